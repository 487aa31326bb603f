//! `rotate` under writes (`docs/guides/tls.md#rotate-secrets`).

use std::sync::Arc;
use std::time::Duration;

use mysql_async::{Conn, OptsBuilder, SslOpts};
use mysql_ha_agent::config::{self, Config};
use serde_json::json;
use support::test_bed::{LIMIT, TestBed, epoch, lossless, nothing_happened};
use support::{Cluster, ClusterOptions, CommandOutput, Host, Kind, MYSQL_PORT, Tree, ask, run, wait_for};

use super::documented;
use super::rehearsals::forecast_is;

pub(super) fn options() -> ClusterOptions {
    ClusterOptions {
        own_accounts: true,
        ..lossless().standalone()
    }
    .set("*", "zookeeper.auth.user", "ha")
    .set("*", "zookeeper.auth.password", "zookeeper-secret")
}

pub(super) fn config(host: &Host) -> Config {
    config::load(&host.config()).expect("the file is valid")
}

/// Runs `rotate` with `options`. The rotation starts on db2, which is a replica at first.
async fn rotate(cluster: &Cluster, host: &str, options: &str) -> CommandOutput {
    let file = cluster
        .host("db2")
        .folder
        .join("agent.secrets.new")
        .display()
        .to_string();
    let line = format!(
        "rotate {} --defaults-file /dev/null",
        options.replace("agent.secrets.new", &file)
    );
    cluster
        .subcommand(host, &line.split_whitespace().collect::<Vec<_>>())
        .await
}

/// Runs the documented commands, each twice. `more` is added to the first.
pub(super) async fn both_rounds(cluster: &Cluster, more: &str) {
    let block = documented::ROTATE.text();
    let commands: Vec<&str> = block
        .lines()
        .filter_map(|line| line.strip_prefix("mysql-ha-agent rotate"))
        .collect();
    let [first, join, finish] = commands[..] else {
        panic!("expected three commands: {block}")
    };
    let first = format!("{first} {more}");
    let steps = [
        ("db2", &*first),
        ("db1", join),
        ("db3", join),
        ("db3", finish),
        ("db1", finish),
        ("db2", finish),
    ];
    for (host, options) in steps {
        for _ in 0..2 {
            println!("{}", rotate(cluster, host, options).await.expect_code(0).stdout);
        }
    }
}

async fn metrics(host: &Host) -> String {
    ask(host, "/metrics").await.expect("the agent answers").body
}

/// Never returns.
async fn stays_ready(host: &Host) {
    loop {
        let page = metrics(host).await;
        assert!(page.contains("mysql_ha_failover_ready{reason=\"ready\"} 1\n"), "{page}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Verifies the server's name if `ca` is given.
async fn logs_in(address: (&str, u16), user: &str, password: &str, ca: Option<&str>) -> bool {
    let tls = ca.map(|ca| SslOpts::default().with_root_certs(vec![ca.as_bytes().to_vec().into()]));
    let options = OptsBuilder::default()
        .ip_or_hostname(address.0)
        .tcp_port(address.1)
        .prefer_socket(false);
    Conn::new(options.user(Some(user)).pass(Some(password)).ssl_opts(tls))
        .await
        .is_ok()
}

pub(super) fn tree(cluster: &Cluster, config: &Config) -> Tree {
    let auth = config
        .zookeeper
        .auth()
        .map(|auth| (auth.user.clone(), auth.password.reveal().to_owned()));
    Tree::new(cluster.ensemble().join(","), cluster.options.node(), auth)
}

#[test]
#[ignore = "needs servers"]
fn tls_is_turned_on_and_every_secret_is_replaced_under_writes() {
    run("rotation", async |sandbox| {
        let mut bed = TestBed::start(&sandbox, options()).await;
        let (hosts, before) = (bed.cluster.hosts.clone(), epoch(&bed.cluster).await);
        let pids = || {
            Vec::from_iter(
                hosts
                    .iter()
                    .map(|host| [Kind::Mysqld, Kind::Agent].map(|kind| host.pid(kind))),
            )
        };
        let (started, mut old_ca) = (pids(), None::<String>);
        for more in ["--tls", ""] {
            let old: Vec<Config> = hosts.iter().map(|host| config(host)).collect();
            forecast_is(&bed.cluster, "ready", "").await;
            tokio::select! {
                () = both_rounds(&bed.cluster, more) => {}
                () = stays_ready(&hosts[0]) => {}
            }
            bed.cluster.tree = Arc::new(tree(&bed.cluster, &config(&hosts[0])));
            assert!(bed.cluster.tree.get("lease").await.is_ok());
            assert!(
                tree(&bed.cluster, &old[0]).is_denied("lease").await,
                "the old ZooKeeper password works"
            );

            let ca = std::fs::read_to_string(hosts[0].folder.join("agent.ca.pem")).unwrap();
            assert_eq!(ca.matches("BEGIN CERTIFICATE").count(), 1);
            let executed: String = hosts[0].value("SELECT @@global.gtid_executed").await;
            for (host, old) in hosts.iter().zip(&old) {
                assert_eq!(
                    host.value::<u8>(&format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 30)"))
                        .await,
                    0
                );
                let (address, old, new) = (host.address.to_string(), &old.mysql, config(host).mysql);
                let at = (address.as_str(), MYSQL_PORT);
                for (user, old, new) in [
                    (&new.user, &old.password, &new.password),
                    (
                        &new.replication.user,
                        &old.replication.password,
                        &new.replication.password,
                    ),
                ] {
                    assert!(
                        logs_in(at, user, new.reveal(), Some(&ca)).await,
                        "{user} on {}",
                        host.name
                    );
                    assert!(
                        !logs_in(at, user, old.reveal(), Some(&ca)).await,
                        "the old password of {user} works"
                    );
                    assert!(
                        !logs_in(at, user, new.reveal(), None).await,
                        "{user} does not require TLS"
                    );
                }
                if let Some(old_ca) = &old_ca {
                    assert!(
                        !logs_in(at, &new.user, new.password.reveal(), Some(old_ca)).await,
                        "the old CA verifies"
                    );
                }
                let stored = host
                    .query::<(String,)>("SELECT User_password FROM mysql.slave_master_info")
                    .await;
                assert!(
                    stored
                        .iter()
                        .all(|(password,)| password == new.replication.password.reveal()),
                    "{}",
                    host.name
                );
                assert_eq!(host.folder.join("agent.secrets").exists(), host.name == "db2");
                assert!(!host.folder.join("agent.secrets.new").exists());
            }
            let router = bed.cluster.start_router(json!({}));
            wait_for("a client verifies the primary through the router", LIMIT, async || {
                let verified = logs_in(("127.0.0.1", router.port), "app", "app-secret", Some(&ca)).await;
                if verified { Ok(()) } else { Err("refused".to_owned()) }
            })
            .await;
            old_ca = Some(ca);
        }
        assert_eq!(pids(), started);
        let check = bed.cluster.subcommand("db1", &["check", "--json"]).await;
        assert!(
            ["certificate-expiry", "zookeeper-acl"]
                .iter()
                .all(|rule| check.has_finding(rule, "pass")),
            "{check:?}"
        );
        assert!(
            metrics(&hosts[0])
                .await
                .contains("\nmysql_ha_certificate_expiry_timestamp_seconds ")
        );
        nothing_happened(bed, before).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn mistakes_are_refused_and_a_failover_between_the_steps_works() {
    run("rotation_mistakes", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let refused = async |host: &str, options: &str, hint: &str| {
            let output = rotate(cluster, host, options).await.expect_code(5);
            assert!(output.stderr.contains(hint), "{output:?}");
        };
        refused("db2", "--finish", "first round").await;
        refused("db2", "--only ca", "--tls").await;
        rotate(cluster, "db2", "--only agent,replication --tls")
            .await
            .expect_code(0);
        refused("db3", "", "--join").await;
        refused("db2", "--finish", "db1, db3").await;
        let add = ["init", "--replicas", "db4=127.0.0.1", "--defaults-file", "/dev/null"];
        let added = cluster.subcommand("db1", &add).await.expect_code(5);
        assert!(added.stderr.contains("rotate --finish"), "{added:?}");
        assert!(
            cluster
                .subcommand("db2", &["check", "--json"])
                .await
                .has_finding("rotation", "warn")
        );
        for host in ["db3", "db1"] {
            rotate(cluster, host, "--join agent.secrets.new").await.expect_code(0);
        }
        rotate(cluster, "db3", "--finish").await.expect_code(0);
        refused("db3", "", "--finish").await;

        // Only db3 uses the new secrets.
        forecast_is(cluster, "ready", "").await;
        cluster.host("db1").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;
        refused("db2", "--finish", "db1 is down").await;
        bed.returns("db1", &primary).await;
        for host in ["db1", "db2"] {
            rotate(cluster, host, "--finish").await.expect_code(0);
        }
        forecast_is(cluster, "ready", "").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn only_passwords_that_nothing_uses_are_revoked() {
    run("rotation_proofs", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let (cluster, before) = (&bed.cluster, epoch(&bed.cluster).await);
        let (db1, db3) = (cluster.host("db1"), cluster.host("db3"));
        let address = db1.address.to_string();
        let works = async |password: &str| logs_in((address.as_str(), MYSQL_PORT), "agent", password, None).await;
        for host in &cluster.hosts {
            host.start_if_ended(Kind::Guard);
            host.execute(&["SET GLOBAL password_history=5"]).await;
        }
        let planned = rotate(cluster, "db1", "--dry-run").await.expect_code(0);
        assert!(
            planned.stdout.contains("add the new passwords to agent, "),
            "{planned:?}"
        );
        assert!(!db1.folder.join("agent.secrets.new").exists() && config(db1).rotation().is_none());

        // The password in use is the secondary one, in both rounds.
        let stray = |password: &str| format!("ALTER USER agent IDENTIFIED BY '{password}' RETAIN CURRENT PASSWORD");
        db1.execute(&[&stray("abandoned")]).await;
        both_rounds(cluster, "--only agent,replication").await;
        let current = config(db1).mysql.password.reveal().to_owned();
        db1.execute(&[&stray("stray")]).await;
        rotate(cluster, "db2", "--finish --dry-run").await.expect_code(0);

        // Every stage says `finished`, but one process on db3 has loaded the other password.
        let file = std::fs::read_to_string(db3.config()).unwrap();
        for kind in [Kind::Guard, Kind::Agent] {
            for (password, code) in [("stray", 5), (current.as_str(), 0)] {
                std::fs::write(db3.config(), file.replace(&current, password)).unwrap();
                db3.stop(kind).await;
                db3.start(kind);
                wait_for("db3 has published its login", LIMIT, async || {
                    let output = rotate(cluster, "db2", "--finish --dry-run").await;
                    let text = if code == 0 { "Dry run" } else { "on db3 does not use" };
                    format!("{output:?}").contains(text).ok_or(format!("{output:?}"))
                })
                .await;
                rotate(cluster, "db1", "--dry-run").await.expect_code(code);
                if code != 0 {
                    rotate(cluster, "db2", "--finish").await.expect_code(1);
                }
                assert!(works("stray").await && works(&current).await);
            }
        }
        let repeated = rotate(cluster, "db2", "--finish").await.expect_code(0);
        assert!(!repeated.stdout.contains("is complete"), "{repeated:?}");
        assert!(works(&current).await && !works("stray").await);
        forecast_is(cluster, "ready", "").await;
        nothing_happened(bed, before).await;
    });
}
