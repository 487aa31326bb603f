//! Tests that all connections use TLS and that no secret leaks.

use std::os::unix::fs::PermissionsExt;

use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, ClusterOptions, Kind, Sandbox, ask, binary, next_heartbeat, run, wait_for};

use super::rejoin::KeptRunning;

/// Enables TLS for all agent connections, and ZooKeeper authentication.
fn secure() -> ClusterOptions {
    with_password(ClusterOptions {
        secure: true,
        ..lossless()
    })
}

fn with_password(options: ClusterOptions) -> ClusterOptions {
    options
        .set("*", "zookeeper.auth.user", "ha")
        .set("*", "zookeeper.auth.password", "zookeeper-secret")
}

/// Fails over from db1, restarts it and switches back.
async fn there_and_back(bed: &TestBed) {
    next_heartbeat(bed.cluster.host("db1")).await;
    let paused = bed.writer.pause_between_writes().await;
    bed.cluster.host("db1").kill(Kind::Mysqld);
    drop(paused);
    let primary = bed.failed_over_from("db1").await;
    bed.cluster.start_mysqld("db1").await;
    at_rest(&bed.cluster, &primary).await;
    bed.cluster.subcommand("db3", &["promote", "db1"]).await.expect_code(0);
    at_rest(&bed.cluster, "db1").await;
}

async fn checked(cluster: &Cluster, host: &str) -> Value {
    cluster.subcommand(host, &["check", "--json"]).await.json()
}

/// Returns the `check` report once it includes the `zookeeper-rights` rule.
async fn checked_with_rights(cluster: &Cluster, host: &str) -> Value {
    wait_for("check has verified the ZooKeeper permissions", LIMIT, async || {
        let report = checked(cluster, host).await;
        let asked = report.to_string().contains("\"zookeeper-rights\"");
        if asked { Ok(report) } else { Err(report.to_string()) }
    })
    .await
}

/// Returns the finding for `rule`.
fn verdict<'a>(report: &'a Value, rule: &str) -> &'a Value {
    let found = report["findings"]
        .as_array()
        .and_then(|all| all.iter().find(|finding| finding["rule"] == rule));
    found.unwrap_or_else(|| panic!("no rule {rule}: {report}"))
}

/// Asserts that all TCP connections to MySQL use TLS, and that each replica verifies its source.
async fn assert_all_is_encrypted(cluster: &Cluster) {
    for host in &cluster.hosts {
        let plain = "SELECT COUNT(*) FROM performance_schema.threads WHERE CONNECTION_TYPE = 'TCP/IP'";
        assert_eq!(
            host.value::<u64>(plain).await,
            0,
            "a client is connected to {} without TLS",
            host.name
        );
    }
    for host in ["db2", "db3"] {
        let checks = "SELECT COUNT(*) FROM performance_schema.replication_connection_configuration \
                      WHERE SSL_ALLOWED = 'YES' AND SSL_VERIFY_SERVER_CERTIFICATE = 'YES' AND SSL_CA_FILE LIKE '%/tls/ca.pem'";
        assert_eq!(
            cluster.host(host).value::<u64>(checks).await,
            1,
            "{host} does not verify its source's certificate"
        );
    }
}

/// `secrets_are_never_exposed` covers cloning over TLS.
#[test]
#[ignore = "needs servers"]
fn failover_and_switchover_over_tls() {
    run("over_tls", async |sandbox| {
        let bed = TestBed::start(&sandbox, secure()).await;
        there_and_back(&bed).await;
        assert_all_is_encrypted(&bed.cluster).await;
        for host in &bed.cluster.hosts {
            let report = checked_with_rights(&bed.cluster, &host.name).await;
            for rule in [
                "zookeeper",
                "zookeeper-rights",
                "zookeeper-tls-files",
                "mysql-tls-files",
                "replication-tls",
                "replication-account",
            ] {
                let found = verdict(&report, rule);
                assert_eq!(found["verdict"], "pass", "{}: {found}", host.name);
            }
        }
        // `check` reports a wrong CA.
        let unknown_ca = support::certificates::Authority::new("stranger");
        let file = support::certificates::write(sandbox.folder(), "stranger.pem", &unknown_ca.pem);
        let db3 = bed.cluster.host("db3");
        db3.configure("zookeeper.tls.ca_file", file.display().to_string());
        let report = checked(&bed.cluster, "db3").await;
        let found = verdict(&report, "zookeeper");
        let output = found["found"].as_str().unwrap_or_default();
        assert!(output.contains("not signed by a trusted CA"), "{found}");
        assert!(found.to_string().contains("zookeeper.tls.ca_file"), "{found}");
        db3.configure(
            "zookeeper.tls.ca_file",
            db3.folder.join("tls/ca.pem").display().to_string(),
        );
        bed.end().await;
    });
}

/// The agents' passwords, which must not appear in any output.
const SECRETS: [&str; 3] = ["agent-secret", "repl-secret", "zookeeper-secret"];

/// Supplies the passwords inline on db1, in files on db2 and in environment variables on db3.
fn three_password_sources(sandbox: &Sandbox) -> ClusterOptions {
    let keys = [
        "mysql.password",
        "mysql.replication.password",
        "zookeeper.auth.password",
    ];
    let mut options = secure().standalone().set("*", "log.level", "trace");
    for (key, secret) in keys.iter().zip(SECRETS) {
        let file = support::certificates::write(sandbox.folder(), key, secret);
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("the file mode can be set");
        let variable = format!("TEST_{}", key.replace('.', "_"));
        options.environment.push((variable.clone(), secret.to_owned()));
        options = options
            .set("db2", key, Value::Null)
            .set("db2", &format!("{key}_file"), file.display().to_string())
            .set("db3", key, Value::Null)
            .set("db3", &format!("{key}_env"), variable);
    }
    // MySQL masks only the passwords that it recognizes, so check its statement logs too.
    options.mysqld.push("--general-log=ON".into());
    options.mysqld.push("--general-log-file=general.log".into());
    options
        .mysqld
        .push("--performance-schema-consumer-events-statements-history-long=ON".into());
    options
}

#[track_caller]
fn nothing_secret(what: &str, text: &str) {
    for line in text.lines() {
        let found = SECRETS.iter().find(|secret| line.contains(*secret));
        assert!(found.is_none(), "{what} shows {found:?}: {line}");
    }
}

/// Clones `host` and returns the process list's text of the CLONE statement, which is sent with the agent's password.
async fn rebuilt(cluster: &Cluster, host: &str) -> String {
    let server = cluster.host(host);
    // In MiB/s. Slow enough that even a stalled test sees the statement.
    server.execute(&["SET GLOBAL clone_max_data_bandwidth = 30"]).await;
    let shown = wait_for("the process list shows CLONE", LIMIT, async || {
        let sql = "SELECT INFO FROM performance_schema.processlist WHERE INFO LIKE 'CLONE INSTANCE%'";
        server
            .try_query::<(String,)>(sql)
            .await?
            .pop()
            .map(|(info,)| info)
            .ok_or_else(|| "not yet".to_owned())
    });
    let supervisor = KeptRunning::start(server);
    let rejoin = async { cluster.subcommand(host, &["rejoin", "--clone"]).await.expect_code(0) };
    let (_, shown) = tokio::join!(rejoin, shown);
    drop(supervisor);
    at_rest(cluster, "db1").await;
    shown
}

/// The command lines of all processes of the binary under test.
fn command_lines() -> String {
    let binary = binary().display().to_string();
    let all = std::fs::read_dir("/proc").expect("/proc can be read").flatten();
    let lines = all.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    let lines = lines.map(|line| String::from_utf8_lossy(&line).replace('\0', " "));
    lines
        .filter(|line| line.contains(&binary))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
#[ignore = "needs servers"]
fn secrets_are_never_exposed() {
    run("secrets", async |sandbox| {
        let bed = TestBed::start(&sandbox, three_password_sources(&sandbox)).await;
        let cluster = &bed.cluster;
        there_and_back(&bed).await;
        nothing_secret("the process list during a clone", &rebuilt(cluster, "db3").await);
        assert_all_is_encrypted(cluster).await;
        let processes = command_lines();
        assert!(processes.lines().count() >= 6, "agents and guards: {processes}");
        nothing_secret("a command line", &processes);
        nothing_secret(
            "ZooKeeper",
            &cluster.tree.everything().await.expect("the tree can be read"),
        );
        for host in &cluster.hosts {
            let name = &host.name;
            for args in [
                &["config", "show"][..],
                &["config", "show", "--json"],
                &["status"],
                &["status", "--json"],
                &["check", "--verbose"],
                &["check", "--json"],
                &["history", "--json"],
                &["promote", "--dry-run"],
            ] {
                let output = cluster.subcommand(name, args).await;
                assert!([0, 1].contains(&output.code), "{name} {args:?}: {output:?}");
                nothing_secret(
                    &format!("{args:?} on {name}"),
                    &format!("{}\n{}", output.stdout, output.stderr),
                );
            }
            for path in ["/status", "/topology", "/history", "/metrics"] {
                let output = wait_for("the agent answers", LIMIT, async || ask(host, path).await).await;
                nothing_secret(&format!("{path} on {name}"), &output.body);
            }
            let statements = "SELECT SQL_TEXT FROM performance_schema.events_statements_history_long";
            let statements: Vec<(Option<String>,)> = host.query(statements).await;
            assert!(
                statements.len() > 1,
                "performance_schema has no statement history on {name}"
            );
            statements
                .iter()
                .flat_map(|(text,)| text)
                .for_each(|text| nothing_secret("performance_schema", text));
            let sessions: Vec<(Option<String>,)> = host.query("SELECT INFO FROM performance_schema.processlist").await;
            sessions
                .iter()
                .flat_map(|(text,)| text)
                .for_each(|text| nothing_secret("the process list", text));
            let general = host.run(&["cat", &host.data_directory().join("general.log").display().to_string()]);
            assert!(
                general.contains("CHANGE REPLICATION SOURCE"),
                "no source change was logged on {name}"
            );
            assert!(
                name != "db3" || general.contains("CLONE INSTANCE FROM"),
                "no clone was logged on {name}"
            );
            nothing_secret("mysqld's statement log", &general);
            for kind in [Kind::Agent, Kind::Guard, Kind::Mysqld] {
                let log = host.log_tail(kind, usize::MAX);
                assert!(!log.is_empty(), "{kind:?} on {name} has no log");
                nothing_secret(&format!("the log of {kind:?} on {name}"), &log);
            }
            let log = host.log_tail(Kind::Agent, usize::MAX);
            // The log must include the ZooKeeper client, which is verbose and handles a password.
            assert!(
                log.contains("DEBUG") && log.contains("sending request"),
                "{name} logs too little for this test"
            );
        }
        for member in &cluster.members {
            let log = member.log_tail(Kind::Zookeeper, usize::MAX);
            assert!(!log.is_empty(), "ZooKeeper has no log");
            nothing_secret("ZooKeeper's log", &log);
        }
        bed.end().await;
    });
}

/// The log and `check` both report a wrong ZooKeeper password.
#[test]
#[ignore = "needs servers"]
fn wrong_zookeeper_password_is_reported() {
    run("zookeeper_password", async |sandbox| {
        let bed = TestBed::start(&sandbox, with_password(lossless().standalone())).await;
        let db3 = bed.cluster.host("db3");
        let starts_with = async |password: &str| {
            db3.configure("zookeeper.auth.password", password);
            db3.stop(Kind::Agent).await;
            db3.start(Kind::Agent);
        };
        starts_with("wrong").await;
        wait_for("the log reports the problem", LIMIT, async || {
            let log = db3.log_tail(Kind::Agent, usize::MAX).replace("\nhint: ", " ");
            let named = |line: &str| line.contains("event=\"nameless\"") && line.contains("zookeeper.auth");
            if log.lines().any(named) {
                Ok(())
            } else {
                Err(log.lines().last().unwrap_or_default().to_owned())
            }
        })
        .await;
        let report = checked_with_rights(&bed.cluster, "db3").await;
        let found = verdict(&report, "zookeeper-rights");
        assert_eq!(found["verdict"], "fail", "{found}");
        starts_with("zookeeper-secret").await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}
