//! `init` on hosts without systemd. `tests/packaging/init.rs` covers the rest.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use serde_json::json;
use support::test_bed::{LIMIT, at_rest, lossless, says};
use support::{
    Cluster, ClusterOptions, CommandOutput, Follow, Host, Kind, Tree, Writer, WriterOptions, assert_nothing_lost, run,
    wait_for,
};

use super::documented;

/// Runs a documented command, with the options that place a host in the sandbox.
async fn init(cluster: &Cluster, host: &Host, command: &str, more: &str) -> CommandOutput {
    let (name, folder) = (&host.name, host.folder.display());
    let login = format!(
        "[client]\nuser=dba\npassword=\"dba#secret\"\nsocket={}\n",
        host.socket().display()
    );
    std::fs::write(host.folder.join("my.cnf"), login).expect("the file is writable");
    let secrets = cluster.host("db1").folder.join("agent.secrets");
    let input = command
        .contains("/dev/stdin")
        .then(|| std::fs::read(&secrets).unwrap_or_default());
    // The sandbox has no host names.
    let replicas = ["db2", "db3"]
        .map(|name| format!("{name}={}", cluster.host(name).address))
        .join(",");
    let command = command
        .replace("db2,db3", &replicas)
        .replace("orders", &cluster.options.name)
        .replace("zk1,zk2,zk3", &cluster.in_clear_text())
        .replace("agent.secrets", &secrets.display().to_string());
    let line = format!(
        "{command} {more} --defaults-file {folder}/my.cnf --set name={name} --set state_dir={folder}/state \
         --set run_dir={folder}/run --set http.listen={}:8008",
        host.address
    );
    let args: Vec<&str> = line.split_whitespace().skip(1).collect();
    cluster.subcommand_with_input(name, &args, input.as_deref()).await
}

/// Leaves the replica set as an operator would have it, with a strict password policy.
async fn is_unprepared(cluster: &Cluster) {
    for host in &cluster.hosts {
        std::fs::remove_file(host.config()).expect("the file exists");
    }
    let statements = [
        "DROP ROLE mysql_ha_agent",
        "CREATE USER dba@localhost IDENTIFIED BY 'dba#secret'",
        "GRANT ALL ON *.* TO dba@localhost WITH GRANT OPTION",
        "INSTALL COMPONENT 'file://component_validate_password'",
        "SET GLOBAL validate_password.policy=STRONG, GLOBAL validate_password.length=20",
    ];
    cluster.host("db1").execute(&statements).await;
    // `read_only` stays on.
    cluster.host("db2").execute(&["SET GLOBAL super_read_only=OFF"]).await;
    cluster.host("db3").execute(&["SET GLOBAL read_only=OFF"]).await;
    for host in &cluster.hosts {
        wait_for("the administrator's account has replicated", LIMIT, async || {
            let sql = "SELECT 1 FROM mysql.user WHERE User = 'dba' AND Grant_priv = 'Y'";
            host.try_query::<(u8,)>(sql)
                .await?
                .pop()
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;
    }
}

#[test]
#[ignore = "needs servers"]
fn running_replica_set_is_adopted_without_a_restart_or_a_failed_write() {
    run("init_adopts", async |sandbox| {
        let mysqld = ["--plugin-load=", "--sync-binlog=0", "--relay-log-recovery=ON"]
            .map(str::to_owned)
            .into();
        let mut cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                mysqld,
                ..lossless().standalone()
            },
        )
        .await;
        let hosts = cluster.hosts.clone();
        let [db1, db2, db3] = &hosts[..] else {
            panic!("expected three hosts")
        };
        is_unprepared(&cluster).await;
        let client = Writer::start(
            &cluster,
            WriterOptions {
                follow: Follow::Fixed("db1".into()),
                ..WriterOptions::default()
            },
        );
        client.wait_for_acknowledged(50).await;

        let [first, join] = documented::INIT.init_commands();
        let piped = join.replace("agent.secrets", "/dev/stdin");
        let empty = init(&cluster, db3, &piped, "").await.expect_code(2);
        assert!(empty.stderr.contains("/dev/stdin is empty"), "{empty:?}");
        let early = init(&cluster, db2, &first, "").await.expect_code(5);
        assert!(early.stderr.contains("on the primary first"), "{early:?}");
        // The test servers already have an account named `agent`.
        let taken = init(&cluster, db1, &first, "").await.expect_code(5);
        assert!(taken.stderr.contains("--set mysql.user=NAME"), "{taken:?}");
        let first = format!("{first} --set mysql.user=ha");
        let misspelled = init(&cluster, db1, &first, "--replicas bd4.invalid")
            .await
            .expect_code(2);
        assert!(
            misspelled.stderr.contains("cannot resolve bd4.invalid"),
            "{misspelled:?}"
        );
        let planned = init(&cluster, db1, &first, "--dry-run --json")
            .await
            .expect_code(0)
            .json();
        assert_eq!(planned["changed"], true);
        for host in [db1, db2] {
            assert!(
                !host.config().exists() && !host.folder.join("agent.secrets").exists(),
                "{}",
                host.name
            );
        }

        let commands = [(db1, &first), (db2, &join), (db3, &piped)];
        let mut printed = String::new();
        for (host, command) in commands {
            // The second run corrects the first. Neither can start the agent.
            for zone in ["wrong", "a"] {
                let output = init(&cluster, host, command, &format!("--set zone={zone}"))
                    .await
                    .expect_code(1);
                assert!(
                    output.stdout.contains("NOT FINISHED: the agent is not running"),
                    "{output:?}"
                );
                printed += &(output.stdout + &output.stderr);
            }
            assert!(std::fs::read_to_string(host.config()).unwrap().contains("zone: a\n"));
            host.start(Kind::Guard);
            host.start(Kind::Agent);
            if host.name == "db1" {
                use_the_generated_password(&mut cluster);
            }
            let node = format!("agents/{}", host.name);
            wait_for("the agent has registered", LIMIT, async || {
                cluster.tree.get(&node).await?.ok_or_else(|| "not yet".to_owned())
            })
            .await;
            init(&cluster, host, command, "").await.expect_code(0);
            if host.name == "db1" {
                says(&cluster, "db1", "nothing_follows").await;
                wrong_secrets_change_nothing(&cluster, db2).await;
            } else {
                let topology = cluster.tree.get("topology").await.unwrap().expect("the set is adopted");
                assert_eq!(topology["members"][&host.name]["state"], "READ");
            }
        }
        println!("{printed}");
        at_rest(&cluster, "db1").await;
        secrets_are_private(db1, &printed);
        for (host, command) in commands {
            changes_nothing(&cluster, host, command).await;
        }
        let written = client.stop().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0), "writes failed during adoption");
        for host in &hosts {
            // Nothing in the sandbox starts a mysqld that has exited.
            assert!(host.is_running(Kind::Mysqld), "mysqld on {} was stopped", host.name);
            let own: bool = host
                .value("SELECT LOCATE(@@server_uuid, @@global.gtid_executed) > 0")
                .await;
            assert_eq!(
                own,
                host.name == "db1",
                "only the primary may log transactions: {}",
                host.name
            );
        }

        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(&cluster, "db2").await;
        for (host, command) in commands {
            changes_nothing(&cluster, host, command).await;
        }
        assert_nothing_lost(&cluster, &written).await;

        let add = format!("mysql-ha-agent init --replicas db4={}", db3.address);
        let added = init(&cluster, db2, &add, "").await.expect_code(0);
        assert!(added.stdout.contains("--join agent.secrets --clone"), "{added:?}");

        // Its record is still in ZooKeeper.
        db3.kill(Kind::Agent);
        let check = cluster.subcommand("db3", &["check", "--json"]).await.expect_code(1);
        assert!(check.has_finding("agent", "fail"), "{check:?}");

        assert!(db3.value::<bool>("SELECT @@relay_log_recovery").await);
        db3.kill(Kind::Mysqld);
        db3.start(Kind::Mysqld);
        let restarted = async || db3.try_query::<bool>("SELECT @@relay_log_recovery").await;
        assert_eq!(wait_for("mysqld has restarted", LIMIT, restarted).await, [false]);
    });
}

/// Tries to join with each password outdated, and with a file that lacks the CA's key.
async fn wrong_secrets_change_nothing(cluster: &Cluster, host: &Host) {
    let db1 = cluster.host("db1");
    let read = |name: &str| std::fs::read_to_string(db1.folder.join(name)).expect("the file is readable");
    let secrets = read("agent.secrets");
    let passwords = secrets
        .lines()
        .filter_map(|line| line.trim().strip_prefix("password: "));
    let keys = [
        "zookeeper.auth.password",
        "mysql.password",
        "mysql.replication.password",
    ];
    let outdated = passwords
        .zip(keys)
        .map(|(password, key)| (secrets.replace(password, "outdated"), 5, key));
    let file = host.folder.join("copy");
    for (text, code, hint) in outdated.chain([(read("agent.yaml"), 2, "agent.secrets")]) {
        std::fs::write(&file, text).expect("the file is writable");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("the mode can be set");
        let more = format!("--join {} --clone", file.display());
        let refused = init(cluster, host, "mysql-ha-agent init", &more)
            .await
            .expect_code(code);
        assert!(
            refused.stderr.contains(hint) && !host.config().exists(),
            "{hint}: {refused:?}"
        );
    }
}

#[test]
#[ignore = "needs servers"]
fn failed_tls_reload_leaves_the_settings_unchanged() {
    run("init_tls_fails", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        let db1 = cluster.host("db1");
        is_unprepared(&cluster).await;
        let command = "mysql-ha-agent init --cluster orders --zookeeper zk1,zk2,zk3 --tls --set mysql.user=ha";
        let settings = "SELECT CONCAT_WS(' ', @@ssl_ca, @@ssl_cert, @@ssl_key)";
        let persisted = "SELECT COUNT(*) FROM performance_schema.persisted_variables WHERE VARIABLE_NAME LIKE 'ssl%'";
        let before: String = db1.value(settings).await;

        db1.execute(&["SET GLOBAL ssl_crl='/nowhere'"]).await;
        let failed = init(&cluster, db1, command, "").await.expect_code(1);
        assert!(failed.stderr.contains("owns the data directory"), "{failed:?}");
        assert_eq!(
            (db1.value::<String>(settings).await, db1.value::<u8>(persisted).await),
            (before, 0)
        );

        db1.execute(&["SET GLOBAL ssl_crl=NULL"]).await;
        let repeated = init(&cluster, db1, command, "").await.expect_code(1);
        assert!(
            repeated.stdout.contains("NOT FINISHED: the agent is not running"),
            "{repeated:?}"
        );
        assert_eq!(db1.value::<u8>(persisted).await, 3);
    });
}

#[test]
#[ignore = "needs servers"]
fn replicas_that_wait_to_reconnect_are_no_reason_to_bootstrap() {
    run("init_waits", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        let db1 = cluster.host("db1");
        is_unprepared(&cluster).await;
        for host in &cluster.hosts[1..] {
            host.execute(&[
                "STOP REPLICA",
                "CHANGE REPLICATION SOURCE TO SOURCE_CONNECT_RETRY=60",
                "START REPLICA",
            ])
            .await;
        }
        db1.kill(Kind::Mysqld);
        db1.start(Kind::Mysqld);
        wait_for("mysqld has restarted", LIMIT, async || {
            db1.try_query::<u8>("SET GLOBAL read_only=OFF").await
        })
        .await;
        let command = "mysql-ha-agent init --cluster orders --zookeeper zk1,zk2,zk3 --set mysql.user=ha --dry-run";
        let refused = init(&cluster, db1, command, "").await.expect_code(5);
        assert!(
            refused.stderr.contains("START REPLICA") && !refused.stderr.contains("--bootstrap"),
            "{refused:?}"
        );
        cluster
            .host("db2")
            .execute(&["STOP REPLICA IO_THREAD", "START REPLICA"])
            .await;
        wait_for("db2 has connected", LIMIT, async || {
            db1.try_query::<mysql_async::Row>("SHOW REPLICAS")
                .await?
                .pop()
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;

        // With one replica in sight, this may be a pair.
        let refused = init(&cluster, db1, command, "").await.expect_code(5);
        assert!(refused.stderr.contains("degrade.allow_times"), "{refused:?}");
        init(&cluster, db1, command, "--set degrade.allow_times=0")
            .await
            .expect_code(0);
    });
}

/// The drop-ins may be left from another mode, or installed manually.
#[test]
#[ignore = "needs servers"]
fn prestop_and_prestart_leave_an_observed_server_alone() {
    run("init_observes", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        let db1 = cluster.host("db1");
        db1.configure("failover.mode", "observe");
        for subcommand in ["prestop", "prestart"] {
            let output = cluster.subcommand("db1", &[subcommand]).await.expect_code(0);
            assert!(output.stdout.contains("failover.mode is observe"), "{output:?}");
        }
        assert_eq!(db1.value::<u8>("SELECT @@offline_mode OR @@read_only").await, 0);
    });
}

/// Lets the test read the tree, which only the agents' ZooKeeper user may.
fn use_the_generated_password(cluster: &mut Cluster) {
    let config = mysql_ha_agent::config::load(&cluster.host("db1").config()).expect("the file is valid");
    let auth = config
        .zookeeper
        .auth()
        .map(|auth| (auth.user.clone(), auth.password.reveal().to_owned()));
    cluster.tree = Arc::new(Tree::new(cluster.ensemble().join(","), cluster.options.node(), auth));
}

fn secrets_are_private(host: &Host, printed: &str) {
    let file = host.folder.join("agent.secrets");
    assert_eq!(
        std::fs::metadata(&file).expect("the file exists").permissions().mode() & 0o777,
        0o600
    );
    let text = std::fs::read_to_string(file).expect("the file is readable");
    let passwords: Vec<&str> = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("password: "))
        .collect();
    assert!(passwords.len() == 3 && passwords.iter().all(|password| !printed.contains(password)));
}

/// Repeats `command`, and also asserts that `check` finds the cluster secured.
async fn changes_nothing(cluster: &Cluster, host: &Host, command: &str) {
    let again = init(cluster, host, command, "--json").await.expect_code(0).json();
    assert_eq!(
        json!([again["changed"], again["steps"], again["role"]]),
        json!([false, [], "member"]),
        "{again}"
    );
    let findings = again["check"]["findings"].as_array().expect("a list of findings");
    for rule in [
        "secrets",
        "zookeeper-auth",
        "zookeeper-acl",
        "mysql-peers",
        "replication-tls",
    ] {
        assert!(
            findings.iter().any(|it| it["rule"] == rule && it["verdict"] == "pass"),
            "{rule}: {again}"
        );
    }
}
