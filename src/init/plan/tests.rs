//! Each test changes one thing in a host whose settings are suitable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::steps::Step;
use super::*;
use crate::cli::args::init_args;
use crate::config::DEFAULT_PATH;
use crate::init::authority::Identity;
use crate::init::layout;
use crate::init::settings::secrets_path;
use crate::mysql::admin::provision::Server;
use crate::operations::tests::{at, seen};
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

#[derive(Clone)]
struct Host {
    name: &'static str,
    /// The `failover` section of `agent.yaml`.
    failover: &'static str,
    server: Server,
    accounts: BTreeMap<String, Account>,
    cluster: ClusterSnapshot,
    is_agent_local: bool,
    login_error: Option<Message>,
    /// With `--tls`: whether the server has its own certificate.
    has_certificate: Option<bool>,
    /// The CA in the secrets file.
    ca: &'static str,
    /// The content of `mysqld-auto.cnf`.
    persisted: &'static str,
    has_systemd: bool,
    /// Whether `init` has written its files and started the units.
    is_done: bool,
    /// The files of an unfinished run.
    files: BTreeMap<PathBuf, String>,
    is_corrected: bool,
}

impl Host {
    /// A server without a source or replicas, in a cluster that does not exist.
    fn new(name: &'static str) -> Self {
        let variables = [
            ("server_uuid", name),
            ("server_id", "1"),
            ("gtid_mode", "ON"),
            ("log_bin", "ON"),
            ("log_replica_updates", "ON"),
            ("performance_schema", "ON"),
            ("sync_binlog", "1"),
            ("innodb_flush_log_at_trx_commit", "1"),
            ("replica_net_timeout", "5"),
            ("bind_address", "*"),
            ("datadir", "/var/lib/mysql/"),
        ];
        let server = Server {
            variables: variables
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            plugins: ["rpl_semi_sync_source", "rpl_semi_sync_replica", "clone"]
                .map(str::to_owned)
                .into(),
            ..Server::default()
        };
        Self {
            name,
            failover: "durability: lossless",
            server,
            accounts: BTreeMap::new(),
            cluster: ClusterSnapshot::default(),
            is_agent_local: true,
            login_error: None,
            has_certificate: None,
            ca: "CA",
            persisted: r#"{"ssl_cert": {"Value": "/var/lib/mysql/mysql-ha-cert.pem"}}"#,
            has_systemd: true,
            is_done: false,
            files: BTreeMap::new(),
            is_corrected: false,
        }
    }

    fn primary() -> Self {
        let mut host = Self::new("db1");
        host.server.replicas = 2;
        host
    }

    fn replica() -> Self {
        let mut host = Self::new("db2")
            .with_agent("db1", "db1")
            .with_account("agent", Account::Ready);
        host.server.sources.push(("10.0.0.1:3306".to_owned(), "db1".to_owned()));
        host
    }

    fn empty() -> Self {
        Self::new("db2").with_agent("db1", "db1").with_topology(&["db1"])
    }

    fn with(mut self, variable: &str, value: &str) -> Self {
        self.server.variables.insert(variable.to_owned(), value.to_owned());
        self
    }

    fn with_account(mut self, user: &str, account: Account) -> Self {
        self.accounts.insert(user.to_owned(), account);
        self
    }

    /// Adds a running agent. Only db1 is writable.
    fn with_agent(mut self, name: &str, uuid: &str) -> Self {
        let record = json!({
            "name": name, "address": format!("{name}:3306"), "boot_id": "b", "instance": "i", "agent_version": "0",
            "format": 1, "intervals": {"renew_ms": 1000, "heartbeat_ms": 1000},
            "proposes": {"durability": "async", "sync_replicas": 1}, "replication_user": "repl",
            "limits": {"cooldown_ms": 60_000, "max_lag_ms": 30_000},
            "at": at(0), "priority": 100, "role": "replica", "row": "SteadyReplica",
            "reason": "following", "detail": "",
            "server": {"server_uuid": uuid, "server_id": 7, "version": "9.7.0", "healthy": true,
                "read_only": false, "freshness": "caught_up",
                       "replicas": [], "acknowledges": false, "acknowledging": false, "incarnation": "boot",
                       "writable": name == "db1", "executed": "", "retrieved": ""},
        });
        self.cluster
            .agents
            .insert(name.to_owned(), seen(serde_json::from_value(record).unwrap()));
        self
    }

    fn with_topology(mut self, members: &[&str]) -> Self {
        let member = |name: &&str| {
            (
                name.to_string(),
                json!({"address": "a:1", "server_uuid": name, "state": "READ"}),
            )
        };
        let topology = json!({
            "format": 1, "cluster": "orders", "epoch": 1, "primary": "db1", "since": at(0), "reason": "adopted",
            "members": members.iter().map(member).collect::<serde_json::Map<_, _>>(),
            "durability": {"mode": "lossless", "sync_replicas": 1},
        });
        self.cluster.topology = Node::Present(seen(serde_json::from_value(topology).unwrap()));
        self
    }

    fn plan(&self, options: &str) -> Result<Plan, Message> {
        let Self { name, failover, .. } = self;
        let tls = if self.has_certificate.is_some() {
            "tls: {ca_file: /etc/ca.pem}, "
        } else {
            ""
        };
        let uses_tls = self.has_certificate.is_some();
        let text = format!(
            "cluster: orders\nname: {name}\nzookeeper: {{hosts: ['zk1:2181']}}\nfailover: {{{failover}}}\n\
             mysql: {{{tls}socket: /s, user: agent, password: secret-a, advertise: '{name}:3306', \
             replication: {{user: repl_{name}, password: secret-r, tls: {uses_tls}}}}}\n"
        );
        let (args, path) = (init_args(options), Path::new(DEFAULT_PATH));
        let read = |path: &Path| match path == Path::new("/etc/mysql/my.cnf") {
            true => Some("!includedir /etc/mysql/conf.d/".to_owned()),
            false if path.ends_with("mysqld-auto.cnf") => Some(self.persisted.to_owned()),
            false => self
                .files
                .get(path)
                .cloned()
                .or_else(|| self.is_done.then(|| "CA".to_owned())),
        };
        let identity = Identity {
            certificate: "certificate".to_owned(),
            key: "secret-k".to_owned(),
        };
        let (unit, units) = ("mysql.service".to_owned(), layout::units(path));
        let is_new = read(path).is_none();
        plan(&Input {
            args: &args,
            config: &crate::config::parse(&text, "", &|_| None).unwrap(),
            path,
            agent_yaml: (is_new || self.is_corrected).then(|| text.clone()),
            ensemble_ca: None,
            is_corrected: self.is_corrected,
            secrets: (is_new && args.join.is_none() && read(&secrets_path(path)).is_none()).then(|| text.clone()),
            tls: self.has_certificate.map(|has_certificate| Tls {
                ca: self.ca.to_owned(),
                server_cas: self.ca.to_owned(),
                identity,
                has_certificate,
            }),
            server: &self.server,
            backup: None,
            accounts: self.accounts.clone(),
            broken: Ok(Vec::new()),
            cluster: &self.cluster,
            is_agent_local: self.is_agent_local,
            login_error: self.login_error.clone(),
            defaults_file: None,
            systemd: self.has_systemd.then_some(Systemd {
                unit,
                needs_reload: false,
                units,
                started: self.is_done,
            }),
            read: &read,
        })
    }

    fn steps(&self, options: &str) -> String {
        self.plan(options)
            .unwrap()
            .steps
            .iter()
            .map(|step| format!("{}\n", step.text))
            .collect()
    }

    /// Returns the plan's actions, with one statement in each.
    fn actions(&self, options: &str) -> Vec<Action> {
        let split = |step: Step| match step.action {
            Action::Sql { statements, logged } => statements
                .into_iter()
                .map(|sql| Action::Sql {
                    statements: vec![sql],
                    logged,
                })
                .collect(),
            action => vec![action],
        };
        self.plan(options).unwrap().steps.into_iter().flat_map(split).collect()
    }

    /// Changes what the next run observes.
    fn apply(&mut self, action: &Action) {
        match action {
            Action::Write { path, text, .. } => drop(self.files.insert(path.clone(), text.clone())),
            Action::Sql { statements, .. } => statements.iter().for_each(|sql| self.execute(sql)),
            Action::UseCertificate => self.server.certificate = "/var/lib/mysql/mysql-ha-cert.pem".to_owned(),
            Action::Start(_) => self.is_done = true,
            Action::Bootstrap | Action::Rejoin { .. } => *self = self.clone().with_topology(&["db1", self.name]),
            Action::Stop(_) | Action::ReloadSystemd | Action::RepairAccounts => {}
            _ => panic!("the procedures suite covers restored servers"),
        }
    }

    fn execute(&mut self, sql: &str) {
        let words: Vec<&str> = sql.split([' ', '=']).collect();
        assert!(words[0] == "SET" || !self.server.is_on("super_read_only"), "{sql}");
        let quoted = sql.split('\'').nth(1).unwrap_or_default().to_owned();
        match words[..] {
            ["SET", "GLOBAL" | "PERSIST", name, value] if !name.starts_with("rpl_") => {
                self.server.variables.insert(name.to_owned(), value.to_owned());
                if name == "super_read_only" && value == "ON" {
                    self.server.variables.insert("read_only".to_owned(), value.to_owned());
                }
            }
            ["CREATE", "USER", ..] => {
                self.accounts.entry(quoted).or_insert(Account::Incomplete);
            }
            ["ALTER", "USER", _, "DEFAULT", ..] | ["GRANT", "REPLICATION", "SLAVE,", ..] => {
                self.accounts.insert(quoted, Account::Ready);
            }
            ["INSTALL", "PLUGIN", name, ..] => {
                self.server.plugins.insert(name.to_owned());
            }
            ["DELETE", ..] => {
                self.server.option_plugins.insert(quoted);
            }
            _ => {}
        }
    }

    /// Returns the statements, and whether each is logged.
    fn sql(&self, options: &str) -> Vec<(String, bool)> {
        let statements = |step: Step| match step.action {
            Action::Sql { statements, logged } => statements.into_iter().map(|sql| (sql, logged)).collect(),
            _ => Vec::new(),
        };
        self.plan(options)
            .unwrap()
            .steps
            .into_iter()
            .flat_map(statements)
            .collect()
    }
}

#[test]
fn a_running_primary_stays_writable() {
    let mut host = Host::primary()
        .with("sync_binlog", "0")
        .with("replica_net_timeout", "60");
    host.has_certificate = Some(false);
    host.server.plugins.clear();
    // Asking for a bootstrap must not interrupt the writes either.
    insta::assert_snapshot!(host.steps("--replicas db1,db2,db3.example.org --bootstrap"), @r"
    write /etc/mysql-ha-agent/agent.secrets (the secrets, for the other hosts)
    write /etc/mysql-ha-agent/agent.yaml (the agent's configuration)
    write /etc/ca.pem (the cluster's CA)
    write /etc/mysql/conf.d/mysql-ha.cnf (for mysqld's next start)
    SET PERSIST sync_binlog=1
    SET PERSIST replica_net_timeout=5
    write /var/lib/mysql/mysql-ha-key.pem (mysqld's private key)
    write /var/lib/mysql/mysql-ha-cert.pem (a certificate for db1)
    write /var/lib/mysql/mysql-ha-ca.pem (the cluster's CA)
    use that certificate for new TLS connections
    create the MySQL accounts agent, repl_db1, repl_db2, repl_db3 (replicated)
    load the plugins rpl_semi_sync_source, rpl_semi_sync_replica, clone
    DELETE FROM mysql.plugin WHERE name IN ('clone') (the option file loads it)
    write /etc/systemd/system/mysql.service.d/mysql-ha-start.conf (rewind after a crash)
    write /etc/systemd/system/mysql.service.d/mysql-ha-stop.conf (switch over before a stop)
    systemctl daemon-reload
    enable and start mysql-ha-guard, mysql-ha-agent, mysql-ha-handover
    ");
    for step in host.plan("").unwrap().steps {
        if let Action::Write { text, mode, .. } = step.action {
            assert!(!text.contains("secret-") || mode & 0o007 == 0, "{}", step.text);
        }
    }
}

#[test]
fn a_running_replica_only_becomes_read_only() {
    let mut host = Host::replica();
    host.server.plugins.clear();
    assert_eq!(
        host.sql("--join f --clone"),
        [("SET PERSIST super_read_only=ON".to_owned(), false)]
    );
    assert!(!host.steps("--join f --clone").contains("clone"));
    let host = host.with("read_only", "ON");
    assert_eq!(
        host.sql("--join f"),
        [("SET PERSIST super_read_only=ON".to_owned(), false)]
    );
    assert_eq!(host.with("super_read_only", "ON").sql("--join f"), []);
}

#[test]
fn an_empty_server_is_cloned_and_logs_nothing() {
    let host = Host::empty()
        .with("gtid_mode", "OFF")
        .with("read_only", "ON")
        .with("super_read_only", "ON");
    insta::assert_snapshot!(host.steps("--join f --clone"), @r"
    write /etc/mysql-ha-agent/agent.yaml (the agent's configuration)
    write /etc/mysql/conf.d/mysql-ha.cnf (for mysqld's next start)
    enable GTIDs
    SET PERSIST server_id=398586149
    SET GLOBAL super_read_only=OFF
    create the MySQL accounts agent, repl_db2 (not logged)
    SET PERSIST super_read_only=ON
    write /etc/systemd/system/mysql.service.d/mysql-ha-start.conf (rewind after a crash)
    write /etc/systemd/system/mysql.service.d/mysql-ha-stop.conf (switch over before a stop)
    systemctl daemon-reload
    enable and start mysql-ha-guard, mysql-ha-agent, mysql-ha-handover
    REPLACE ALL DATA on this server with a clone of db1, and restart mysqld
    ");
    assert!(host.sql("--join f --clone").iter().all(|(_, logged)| !logged));
    assert!(
        !host
            .with("server_id", "2")
            .steps("--join f --clone")
            .contains("server_id")
    );
}

#[test]
fn each_plugin_is_loaded_from_one_place() {
    // Returns the libraries in the option file, and whether rows of mysql.plugin are deleted.
    let places = |mut host: Host, listed: &[&str], by_option: &[&str], options: &str| {
        host.server.plugins = listed.iter().chain(by_option).map(ToString::to_string).collect();
        host.server.option_plugins = by_option.iter().map(ToString::to_string).collect();
        let file = host
            .plan(options)
            .unwrap()
            .steps
            .into_iter()
            .find_map(|step| match step.action {
                Action::Write { path, text, .. } if path.ends_with("mysql-ha.cnf") => Some(text),
                _ => None,
            });
        let file = file.unwrap();
        let lines = file.lines().filter(|line| line.starts_with("plugin-load-add"));
        let libraries: Vec<&str> = lines.filter_map(|line| line.rsplit(' ').next()).collect();
        format!("{} {}", libraries.join(" "), host.steps(options).contains("DELETE"))
    };
    assert_eq!(places(Host::primary(), &[], &[], ""), "mysql_clone.so true");
    assert_eq!(
        places(Host::primary(), &["clone"], &[], ""),
        " false",
        "the operator's rows stay"
    );
    assert_eq!(places(Host::primary(), &[], &["rpl_semi_sync_master"], ""), " false");
    assert_eq!(places(Host::replica(), &[], &[], "--join f"), " false");
    assert_eq!(
        places(Host::empty(), &["clone"], &[], "--join f --clone"),
        "mysql_clone.so false"
    );
    assert_eq!(places(Host::empty(), &[], &["clone"], "--join f --clone"), " false");
    let replica = Host {
        failover: "durability: async",
        ..Host::replica()
    };
    assert_eq!(
        places(replica, &["rpl_semi_sync_replica"], &[], "--join f"),
        "semisync_source.so false"
    );
}

#[test]
fn a_restored_backup_needs_no_clone() {
    let host = Host::empty()
        .with_account("agent", Account::Ready)
        .with("gtid_executed", "db1:1-9");
    assert!(
        host.plan("--join f")
            .is_err_and(|refusal| refusal.to_string().contains("is writable"))
    );
    assert!(
        host.with("read_only", "ON")
            .steps("--join f")
            .ends_with("replicate from db1\n")
    );
}

#[test]
fn a_second_run_has_no_steps_in_any_role() {
    let members = |host: Host| host.with_agent("db1", "db1").with_topology(&["db1", "db2"]);
    let hosts = [
        Host::primary(),
        Host::replica().with("read_only", "ON").with("super_read_only", "ON"),
    ];
    for mut host in hosts
        .clone()
        .into_iter()
        .chain(hosts.map(members))
        .chain([members(Host::new("db2"))])
    {
        host.accounts = ["agent", "repl_db1", "repl_db2"]
            .map(|user| (user.to_owned(), Account::Ready))
            .into();
        host.server.certificate = "/var/lib/mysql/mysql-ha-cert.pem".to_owned();
        (host.is_done, host.has_certificate) = (true, Some(true));
        let may_join = host.name != "db1" || host.cluster.topology.record().is_some();
        for options in ["--replicas db2 --bootstrap"]
            .into_iter()
            .chain(may_join.then_some("--join f --clone"))
        {
            assert_eq!(host.steps(options), "", "{} {options}", host.name);
        }
    }
}

#[test]
fn an_interrupted_run_completes_its_accounts() {
    let host = Host::primary()
        .with_account("agent", Account::Ready)
        .with_account("repl_db1", Account::Incomplete);
    assert!(
        host.steps("")
            .contains("create the MySQL accounts repl_db1 (replicated)")
    );
}

#[test]
fn an_interrupted_run_persists_its_certificate() {
    let mut host = Host {
        is_done: true,
        has_certificate: Some(true),
        persisted: "{}",
        ..Host::primary()
    };
    host.server.certificate = "/var/lib/mysql/mysql-ha-cert.pem".to_owned();
    assert!(host.steps("").contains("use that certificate"));
}

#[test]
fn a_corrected_password_finishes_a_clone() {
    let host = Host::empty()
        .with_account("agent", Account::Foreign)
        .with_account("repl_db2", Account::Ready);
    let host = Host {
        is_done: true,
        is_corrected: true,
        ..host.with("server_id", "2").with("super_read_only", "ON")
    };
    insta::assert_snapshot!(host.steps("--join f --clone"), @r"
    stop the agent and the guard, to correct agent.yaml
    write /etc/mysql-ha-agent/agent.yaml (the agent's configuration)
    SET GLOBAL super_read_only=OFF
    create the MySQL accounts agent (not logged)
    SET PERSIST super_read_only=ON
    enable and start mysql-ha-guard, mysql-ha-agent, mysql-ha-handover
    REPLACE ALL DATA on this server with a clone of db1, and restart mysqld
    ");
    let reset = (
        "ALTER USER 'agent'@'%' IDENTIFIED BY 'secret-a' ACCOUNT UNLOCK".to_owned(),
        false,
    );
    assert!(host.sql("--join f --clone").contains(&reset));
    let member = host.with_topology(&["db1", "db2"]);
    assert!(
        member
            .plan("--join f --clone")
            .is_err_and(|refusal| refusal.to_string().contains("has joined"))
    );
}

/// Stops after each file and each statement. The next run must reach the same state as one that was not interrupted.
#[test]
fn an_interruption_at_any_point_changes_nothing_in_the_result() {
    let fresh = |mut host: Host| {
        host.server.plugins.clear();
        host.has_certificate = Some(false);
        host.with("sync_binlog", "0").with("replica_net_timeout", "60")
    };
    let mha = Host::replica().with("read_only", "ON").with("relay_log_purge", "OFF");
    let empty = Host::empty().with("gtid_mode", "OFF");
    for (host, options) in [
        (Host::primary(), "--replicas db2,db3"),
        (
            Host::new("db1").with("gtid_mode", "OFF"),
            "--replicas db2,db3 --bootstrap",
        ),
        (Host::replica(), "--join f"),
        (mha, "--join f"),
        (empty.clone(), "--join f --clone"),
        (
            empty.with("read_only", "ON").with("super_read_only", "ON"),
            "--join f --clone",
        ),
    ] {
        let host = fresh(host);
        let finish = |mut host: Host| {
            host.actions(options).iter().for_each(|action| host.apply(action));
            assert_eq!(host.steps(options), "", "{options}");
            (
                host.server.variables,
                host.server.plugins,
                host.server.option_plugins,
                host.accounts,
                host.files,
            )
        };
        let (expected, mut interrupted) = (finish(host.clone()), host.clone());
        for (number, action) in host.actions(options).iter().enumerate() {
            interrupted.apply(action);
            assert_eq!(
                finish(interrupted.clone()),
                expected,
                "{options}: after action {number}"
            );
        }
    }
}

#[test]
fn accounts_require_tls_once_the_whole_cluster_uses_it() {
    let required = |host: &Host| {
        let statements = host.sql("").into_iter().map(|(sql, _)| sql);
        statements
            .filter(|sql| sql.contains("REQUIRE SSL") || sql.contains("TO 'agent'@'localhost'"))
            .count()
    };
    assert_eq!(required(&Host::primary()), 0);
    let mut host = Host {
        has_certificate: Some(false),
        ..Host::primary()
    };
    assert_eq!(required(&host), 3);
    host = host
        .with_account("agent", Account::Ready)
        .with_account("repl_db1", Account::Ready);
    host.server.plaintext_users = ["agent", "repl_db1"].map(str::to_owned).into();
    assert_eq!(required(&host), 3, "an interrupted run");
    assert_eq!(
        required(&Host {
            is_done: true,
            ..host.with_topology(&["db1"])
        }),
        0,
        "during rotate --tls"
    );
}

#[test]
fn a_rotated_or_replaced_certificate_is_kept() {
    let mut host = Host::new("db1").with_topology(&["db1"]);
    host = host
        .with_account("agent", Account::Ready)
        .with_account("repl_db1", Account::Ready);
    (host.is_done, host.has_certificate, host.persisted) = (true, Some(true), "/var/lib/mysql/mysql-ha-7-cert.pem");
    for (certificate, ca) in [
        (host.persisted, "CA"),
        ("/etc/own.pem", "CA"),
        ("/etc/own.pem", "other"),
    ] {
        (host.server.certificate, host.ca) = (certificate.to_owned(), ca);
        assert_eq!(host.steps(""), "", "{certificate} {ca}");
    }
}

#[test]
fn only_the_primary_adds_an_account() {
    let mut host = Host::new("db1")
        .with_topology(&["db1"])
        .with_account("agent", Account::Ready);
    host.accounts.insert("repl_db1".to_owned(), Account::Foreign);
    host.is_done = true;
    assert_eq!(
        host.steps("--replicas db4"),
        "create the MySQL accounts repl_db4 (replicated)\n"
    );
    let refusal = host.with("read_only", "ON").plan("--replicas db4").err().unwrap();
    assert!(
        refusal.to_string().contains("run this command on the primary"),
        "{refusal}"
    );
}

#[test]
fn new_accounts_may_be_for_a_standby() {
    let mut host = Host::new("db1")
        .with_topology(&["db1"])
        .with_account("agent", Account::Ready);
    host.is_done = true;
    let next = host.plan("--replicas db4,db5").unwrap().next.remove(0);
    assert!(
        next.contains("standby cluster") && next.contains("init --share"),
        "{next}"
    );
    let next = Host::new("db4")
        .plan("--share f --cluster dr --zookeeper zk4 --replicas db5,db6 --bootstrap")
        .unwrap()
        .next;
    assert!(
        next[0].contains("--join") && !next[0].contains("--share") && next[1].contains("standby follow"),
        "{next:?}"
    );
}

#[test]
fn a_later_primary_names_the_file_that_has_the_ca() {
    let mut host = Host::new("db1")
        .with_topology(&["db1"])
        .with_account("agent", Account::Ready);
    host.files.insert(DEFAULT_PATH.into(), String::new());
    let next = |host: &Host| host.plan("--replicas db4").unwrap().next.remove(0);
    assert!(next(&host).ends_with("--join agent.yaml --clone"));
    for name in ["mysql-ha-cert.pem", "mysql-ha-2026-12-27-0a1b2c3d-cert.pem"] {
        host.server.certificate = format!("/var/lib/mysql/{name}");
        let next = next(&host);
        assert!(
            next.contains("from the host that ran the first init or the last rotate"),
            "{next}"
        );
        assert!(next.ends_with("--join agent.secrets --clone"), "{next}");
    }
}

#[test]
fn a_bootstrap_waits_for_the_agent_without_systemd() {
    let host = Host {
        has_systemd: false,
        ..Host::new("db1")
    };
    assert!(!host.steps("--bootstrap").contains("first primary"));
    assert!(host.plan("--bootstrap").unwrap().next[0].contains("mysql-ha-agent guard"));
    let host = Host {
        is_done: true,
        ..host.with_agent("db1", "db1")
    };
    assert!(host.steps("--bootstrap").contains("first primary"));
}

#[test]
fn observe_mode_leaves_mysqlds_unit_alone() {
    let host = Host {
        failover: "durability: lossless, mode: observe",
        ..Host::primary()
    };
    assert!(!host.steps("").contains("mysql.service.d"));
    let replica = Host {
        failover: host.failover,
        ..Host::replica()
    };
    assert_eq!(
        replica.sql("--join f"),
        [("SET GLOBAL super_read_only=ON".to_owned(), false)]
    );
}

#[test]
fn async_keeps_the_durability_settings() {
    let host = Host::primary()
        .with("sync_binlog", "0")
        .with("relay_log_recovery", "ON");
    assert!(
        !Host {
            failover: "durability: async",
            ..host
        }
        .steps("")
        .contains("sync_binlog")
    );
}

#[test]
fn only_the_servers_own_locked_out_agent_may_report_another_server() {
    fn agent(host: &mut Host) -> &mut AgentRecord {
        &mut host.cluster.agents.get_mut("db2").unwrap().record
    }

    let mut replaced = Host::empty().with_agent("db2", "old");
    agent(&mut replaced).server.as_mut().unwrap().healthy = false;
    assert_eq!(replaced.plan("--join f --clone").unwrap().role, Role::NotYetReplicating);

    let mut other_host = replaced.clone();
    other_host.is_agent_local = false;

    let mut other_instance = replaced.clone();
    agent(&mut other_instance).address = "db2:3307".to_owned();

    let mut working = replaced.clone();
    agent(&mut working).server.as_mut().unwrap().healthy = true;

    for host in [other_host, other_instance, working] {
        let why = host.plan("--join f --clone").map(drop).unwrap_err();
        assert!(why.text().contains("the name db2 is in use"), "{why}");
    }
}

#[test]
fn refusals_name_the_fix() {
    let changed = |mut host: Host, change: fn(&mut Host)| {
        change(&mut host);
        host
    };
    let startup = Host::primary()
        .with("bind_address", "127.0.0.1")
        .with("log_replica_updates", "OFF");
    let observe = "durability: lossless, mode: observe";
    for (host, options, expected) in [
        (
            Host {
                failover: observe,
                ..Host::new("db1")
            },
            "--bootstrap",
            "another failover.mode",
        ),
        (
            Host {
                failover: observe,
                ..Host::empty()
            },
            "--join f --clone",
            "another failover.mode",
        ),
        (
            Host {
                failover: "durability: async, priority: 0",
                ..Host::new("db1")
            },
            "--bootstrap",
            "priority is 0",
        ),
        (
            changed(Host::new("db1"), |host| host.server.expects_replicas = true),
            "",
            "START REPLICA",
        ),
        (Host::new("db1"), "", "add --bootstrap"),
        (Host::primary().with("read_only", "ON"), "", "add --bootstrap"),
        (
            Host::primary().with("gtid_mode", "OFF"),
            "",
            "enable GTIDs on the whole replica set",
        ),
        (
            Host::primary().with_account("agent", Account::Foreign),
            "",
            "--set mysql.user=NAME",
        ),
        (
            Host::primary(),
            "--replicas db.east,db.west",
            "share the account repl_db",
        ),
        (
            Host::primary().with("datadir", "/x\"\nExecStartPre=+/tmp/p\n#"),
            "",
            "control character",
        ),
        (startup, "", "set log_replica_updates=ON, set bind_address"),
        (
            changed(Host::primary(), |host| host.has_certificate = Some(true)),
            "",
            "mysql.tls.ca_file",
        ),
        (
            Host {
                has_certificate: Some(false),
                ca: "other",
                is_done: true,
                ..Host::replica()
            },
            "--join f",
            "the CA in",
        ),
        (Host::replica(), "", "already exists in ZooKeeper"),
        (
            Host::replica().with_agent("db2", "other"),
            "--join f",
            "--set name=NAME",
        ),
        (Host::replica().with_agent("db3", "db2"), "--join f", "delete auto.cnf"),
        (
            changed(Host::replica(), |host| host.cluster.agents.clear()),
            "--join f",
            "on the primary first",
        ),
        (
            changed(Host::replica(), |host| host.accounts.clear()),
            "--join f",
            "has not arrived",
        ),
        (
            changed(Host::replica(), |host| host.server.sources[0].1.clear()),
            "--join f",
            "source to db1:3306",
        ),
        (
            changed(Host::replica(), |host| host.server.sources[0].1 = "db3".into()),
            "--join f",
            "replica.source=",
        ),
        (
            changed(Host::replica(), |host| host.login_error = Some("denied".into())),
            "--join f",
            "denied",
        ),
        (
            changed(Host::empty(), |host| host.login_error = Some("denied".into())),
            "--join f",
            "denied",
        ),
        (Host::new("db2"), "--join f --clone", "there first"),
        (Host::primary(), "--join f", "there first"),
        (
            Host::new("db2").with_topology(&["db1", "db2"]),
            "--join f",
            "run this command on the primary",
        ),
        (Host::empty(), "--join f --clone --from db9", "correct --from"),
        (Host::empty(), "--join f", "add --clone"),
        (
            Host::new("db1"),
            "--replicas db2 --bootstrap",
            "--set degrade.allow_times=0",
        ),
        (
            changed(Host::empty(), |host| host.server.replicas = 1),
            "--join f --clone",
            "replicas of its own",
        ),
        (
            changed(Host::empty(), |host| host.cluster.agents.clear()),
            "--join f --clone",
            "no writable primary",
        ),
    ] {
        let refusal = host
            .plan(options)
            .err()
            .unwrap_or_else(|| panic!("not refused: {expected}"));
        assert!(refusal.to_string().contains(expected), "{expected}: {refusal}");
    }
}
