//! Routine maintenance and ordinary settings must not prevent a failover, or `check` must name them.

use std::time::Instant;

use support::test_bed::{LIMIT, TestBed, at_rest, lossless, says};
use support::{Cluster, ClusterOptions, Kind, Writer, WriterOptions, next_heartbeat, run, wait_for};

fn with_options(options: &[&str]) -> ClusterOptions {
    ClusterOptions {
        mysqld: options.iter().map(|&option| option.into()).collect(),
        ..lossless().standalone()
    }
}

/// Asserts that `check` on `host` has these findings: verdict and rule, and a part of the message or its hint.
async fn assert_check(cluster: &Cluster, host: &str, expected: &[(&str, &str, &str)]) {
    let check = cluster.subcommand(host, &["check", "--json"]).await;
    for &(verdict, rule, text) in expected {
        let reported = check.findings(rule).iter().any(|finding| {
            finding["verdict"] == verdict && format!("{} {}", finding["found"], finding["mend"]).contains(text)
        });
        assert!(reported, "{verdict} {rule} {text}: {check:?}");
    }
}

/// Waits until `primary` has everything that `replica` has executed so far.
async fn reconciled(cluster: &Cluster, replica: &str, primary: &str) {
    let executed: String = cluster.host(replica).value("SELECT @@gtid_executed").await;
    let sql = format!("SELECT GTID_SUBTRACT('{executed}', @@gtid_executed)");
    wait_for("the errant transactions are reconciled", LIMIT, async || {
        let missing: String = cluster.host(primary).value(&sql).await;
        if missing.is_empty() { Ok(()) } else { Err(missing) }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn errant_no_ops_are_reconciled_and_block_no_promotion() {
    run("errant_no_ops", async |sandbox| {
        let bed = TestBed::start(&sandbox, with_options(&["--binlog-transaction-compression=ON"])).await;
        let cluster = &bed.cluster;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| cluster.host(name));
        let started = Instant::now();
        db2.execute(&[
            "FLUSH SLOW LOGS",
            "FLUSH BINARY LOGS",
            "USE app",
            "FLUSH PRIVILEGES",
            "FLUSH LOGS",
        ])
        .await;
        db3.execute(&[
            "SET gtid_next='3e11fa47-71ca-11e1-9e33-c80aa9429562:1'",
            "BEGIN",
            "COMMIT",
        ])
        .await;
        reconciled(cluster, "db2", "db1").await;
        reconciled(cluster, "db3", "db1").await;
        println!("reconciled after {:?}", started.elapsed());

        for host in [db2, db3] {
            host.execute(&["FLUSH STATUS"]).await;
        }
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;

        for host in [db1, db3] {
            host.execute(&["FLUSH SLOW LOGS", "FLUSH BINARY LOGS"]).await;
        }
        db2.kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db2").await;
        for replica in ["db1", "db3"] {
            reconciled(cluster, replica, &primary).await;
        }
        bed.end().await;
    });
}

/// The errant transactions predate the agents and are in older binary log files.
#[test]
#[ignore = "needs servers"]
fn old_no_ops_are_reconciled_but_data_changes_stay_errant() {
    run("errant_mixed", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        for (host, last) in [
            ("db2", "FLUSH TABLES"),
            ("db3", "INSERT INTO app.t (id) VALUES (1000000000)"),
        ] {
            let host = cluster.host(host);
            host.execute(&[
                "SET GLOBAL super_read_only=OFF",
                "ANALYZE TABLE app.t",
                "OPTIMIZE TABLE app.t",
            ])
            .await;
            host.execute(&["FLUSH LOGS", last, "FLUSH LOGS", "SET GLOBAL super_read_only=ON"])
                .await;
        }
        cluster.host("db2").execute(&["FLUSH STATUS"; 260]).await;
        cluster.start_agents();
        cluster
            .wait_for_topology("the replica set is adopted", LIMIT, |topology| {
                topology["primary"] == "db1"
            })
            .await;
        // Only db2 acknowledges, and it skips its own GTIDs. That must not stall a client.
        let writer = Writer::start(
            &cluster,
            WriterOptions {
                rate: Some(100),
                ..WriterOptions::default()
            },
        );
        reconciled(&cluster, "db2", "db1").await;
        println!("longest write gap: {:?}", writer.stop().await.longest_gap().length());
        says(&cluster, "db2", "following").await;
        let insert: String = cluster.host("db3").value("SELECT CONCAT(@@server_uuid, ':3')").await;
        wait_for("only the INSERT is errant", LIMIT, async || {
            let agent = cluster.tree.get("agents/db3").await?.ok_or("no agent")?;
            if agent["server"]["errant"] == insert {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        let on_primary = format!("SELECT GTID_SUBSET('{insert}', @@gtid_executed)");
        assert!(!cluster.host("db1").value::<bool>(&on_primary).await);
    });
}

#[test]
#[ignore = "needs servers"]
fn identical_filters_allow_switchover_and_failover() {
    run("identical_filters", async |sandbox| {
        let filters = [
            "--replicate-ignore-db=scratch",
            "--replicate-wild-ignore-table=app.tmp%",
        ];
        let bed = TestBed::start(&sandbox, with_options(&filters)).await;
        let cluster = &bed.cluster;
        cluster.host("db1").execute(&["CREATE DATABASE scratch"]).await;
        support::test_bed::data_is(cluster, &["verified"; 3]).await;
        let expected = [
            ("warn", "replication-filters", "replicate_ignore_db=scratch"),
            ("pass", "failover-ready", "filters"),
        ];
        assert_check(cluster, "db1", &expected).await;
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        cluster.kill_host("db2");
        bed.failed_over_from("db2").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn check_names_settings_that_spoil_a_failover() {
    run("readiness_check", async |sandbox| {
        let options = with_options(&[
            "--binlog-do-db=app",
            "--replicate-wild-do-table=app.%",
            "--default-password-lifetime=90",
            "--binlog-format=STATEMENT",
            "--replica-skip-errors=1062",
        ]);
        let cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                hosts: 1,
                replicate: false,
                ..options
            },
        )
        .await;
        let db1 = cluster.host("db1");
        db1.execute(&["CREATE TABLE app.cache (id INT PRIMARY KEY) ENGINE=MEMORY"])
            .await;
        db1.execute(&["ALTER INSTANCE DISABLE INNODB REDO_LOG"]).await;
        let expected = [
            ("fail", "durable-commits", "redo log is disabled"),
            ("fail", "binlog-filters", "add binlog_do_db=mysql_ha"),
            ("fail", "replication-filters", "add replicate_wild_do_table=mysql_ha.%"),
            ("warn", "memory-tables", "app.cache"),
            ("warn", "binlog-format", "STATEMENT"),
            ("warn", "skipped-errors", "1062"),
            ("pass", "risky-settings", "no risky value"),
            ("pass", "password-expiry", "agent"),
            ("pass", "replication-password", "repl"),
        ];
        assert_check(&cluster, "db1", &expected).await;
        db1.execute(&[
            "ALTER USER agent PASSWORD EXPIRE DEFAULT",
            "ALTER USER repl PASSWORD EXPIRE INTERVAL 7 DAY",
        ])
        .await;
        db1.execute(&["SET GLOBAL replica_type_conversions = 'ALL_LOSSY'"])
            .await;
        let expected = [
            ("warn", "risky-settings", "ALL_LOSSY"),
            ("warn", "password-expiry", "default_password_lifetime=90"),
            ("warn", "replication-password", "7 DAY"),
        ];
        assert_check(&cluster, "db1", &expected).await;
    });
}

/// The cluster may not degrade, so writes resume only if a replica attaches to the new primary.
#[test]
#[ignore = "needs servers"]
fn failover_succeeds_after_the_agents_password_expired() {
    run("expired_password", async |sandbox| {
        let options = with_options(&["--default-password-lifetime=90"]).set("*", "degrade.allow_times", 0);
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        let age = "UPDATE mysql.user SET password_lifetime = NULL, password_last_changed = NOW() - INTERVAL 100 DAY \
                   WHERE user = 'agent'";
        cluster.host("db1").execute(&[age, "FLUSH PRIVILEGES"]).await;
        for replica in ["db2", "db3"] {
            reconciled(cluster, "db1", replica).await;
        }
        assert_check(cluster, "db2", &[("fail", "mysql-connection", "PASSWORD EXPIRE NEVER")]).await;
        cluster.host("db1").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;
        next_heartbeat(cluster.host(&primary)).await;
        says(cluster, &primary, "primary").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn check_names_large_tables_without_a_key() {
    run("readiness_keys", async |sandbox| {
        let options = ClusterOptions {
            hosts: 1,
            replicate: false,
            ..with_options(&[])
        };
        let cluster = Cluster::start(&sandbox, options).await;
        let db1 = cluster.host("db1");
        let tables = [
            ("bare", "a INT", true),
            ("indexed", "a INT NOT NULL, KEY (a)", true),
            ("nullable", "a INT NOT NULL, b INT, UNIQUE (a, b)", true),
            ("keyed", "a INT PRIMARY KEY", false),
            ("equivalent", "a INT NOT NULL UNIQUE", false),
        ];
        for (name, columns, _) in tables {
            db1.execute(&[&format!("CREATE TABLE app.{name} ({columns})")]).await;
        }
        // This caches the sizes of the empty tables.
        db1.execute(&["DO (SELECT SUM(TABLE_ROWS) FROM information_schema.TABLES WHERE TABLE_SCHEMA = 'app')"])
            .await;
        assert_check(&cluster, "db1", &[("pass", "primary-keys", "no table")]).await;
        for (name, ..) in tables {
            let rows = "WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 199) \
                        SELECT x.i * 200 + y.i FROM n x, n y";
            db1.execute(&[&format!("INSERT INTO app.{name} (a) {rows}")]).await;
        }
        let finding = cluster
            .subcommand("db1", &["check", "--json"])
            .await
            .findings("primary-keys")
            .remove(0);
        for (name, _, is_named) in tables {
            let table = format!("app.{name}");
            assert_eq!(finding.to_string().contains(&table), is_named, "{name}: {finding}");
            if is_named {
                let (_, sql) = finding["mend"].as_str().unwrap().split_once(": ").unwrap();
                db1.execute(&[&sql.replace('…', &table)]).await;
            }
        }
        assert_check(&cluster, "db1", &[("pass", "primary-keys", "no table")]).await;
        db1.execute(&["REVOKE SELECT, SHOW VIEW ON *.* FROM mysql_ha_agent"])
            .await;
        assert_check(
            &cluster,
            "db1",
            &["primary-keys", "memory-tables"].map(|rule| ("warn", rule, "SHOW VIEW")),
        )
        .await;
    });
}

/// Whoever first opens a MEMORY table after a restart must log that it is empty. That must be left to the application.
#[test]
#[ignore = "needs servers"]
fn check_does_not_open_memory_tables() {
    run("check_memory", async |sandbox| {
        let options = ClusterOptions {
            hosts: 1,
            replicate: false,
            ..lossless().standalone()
        };
        let cluster = Cluster::start(&sandbox, options).await;
        let db1 = cluster.host("db1");
        db1.execute(&["CREATE TABLE app.cache (id INT) ENGINE=MEMORY"]).await;
        db1.stop(Kind::Mysqld).await;
        cluster.start_mysqld("db1").await;
        let executed = async || db1.value::<String>("SELECT @@gtid_executed").await;
        let before = executed().await;

        assert_check(
            &cluster,
            "db1",
            &[("warn", "memory-tables", "app.cache"), ("pass", "primary-keys", "")],
        )
        .await;
        assert_eq!(executed().await, before, "check caused a transaction");

        db1.execute(&["SELECT * FROM app.cache"]).await;
        assert_ne!(executed().await, before, "replicas would keep the table's rows");
    });
}
