//! Role changes and repairs preserve the replication setup, or name what they leave behind.

use std::time::Instant;

use support::test_bed::{LIMIT, TestBed, at_rest, lossless, says};
use support::{Cluster, Kind, next_heartbeat, run, wait_for};

use super::rejoin::KeptRunning;

const OPTIONS: &str = "SELECT CONCAT_WS(' ', CHANNEL_NAME, SSL_ALLOWED, TLS_VERSION, COMPRESSION_ALGORITHM, \
     ZSTD_COMPRESSION_LEVEL, REQUIRE_ROW_FORMAT, PRIVILEGE_CHECKS_USER) \
     FROM performance_schema.replication_connection_configuration \
     JOIN performance_schema.replication_applier_configuration USING (CHANNEL_NAME)";

async fn create_named_channel(cluster: &Cluster, host: &str, zstd_level: u8) {
    let port: u16 = cluster.host("db1").value("SELECT @@port").await;
    let change = format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST='{}', SOURCE_PORT={port}, SOURCE_USER='repl', \
         SOURCE_PASSWORD='repl-secret', SOURCE_AUTO_POSITION=1, SOURCE_SSL=1, SOURCE_TLS_VERSION='TLSv1.2', \
         SOURCE_COMPRESSION_ALGORITHMS='zstd', SOURCE_ZSTD_COMPRESSION_LEVEL={zstd_level}, REQUIRE_ROW_FORMAT=1, \
         PRIVILEGE_CHECKS_USER='root'@'localhost' FOR CHANNEL 'main'",
        cluster.host("db1").address
    );
    cluster
        .host(host)
        .execute(&["STOP REPLICA", "RESET REPLICA ALL", &change, "START REPLICA"])
        .await;
    cluster.wait_for_replica(host, "db1").await;
}

async fn options(cluster: &Cluster, host: &str) -> Vec<String> {
    cluster.host(host).query(OPTIONS).await
}

#[test]
#[ignore = "needs servers"]
fn a_named_channel_keeps_its_options_through_failover_switchover_and_clone() {
    run("channel_options", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone().set("db3", "failover.priority", 0)).await;
        create_named_channel(&cluster, "db2", 2).await;
        create_named_channel(&cluster, "db3", 5).await;
        let (of_db2, of_db3) = (options(&cluster, "db2").await, options(&cluster, "db3").await);
        let bed = TestBed::of(cluster).await;
        let cluster = &bed.cluster;

        let paused = bed.writer.pause_between_writes().await;
        next_heartbeat(cluster.host("db1")).await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        wait_for("db2 has deleted its channel", LIMIT, async || {
            match options(cluster, "db2").await.pop() {
                None => Ok(()),
                Some(channel) => Err(channel),
            }
        })
        .await;
        cluster.start_mysqld("db1").await;
        bed.returns("db1", "db2").await;
        assert_eq!(options(cluster, "db3").await, of_db3);
        assert_eq!(
            options(cluster, "db1").await,
            of_db3,
            "the old primary must inherit a replica's channel options"
        );

        // db2 gets its own options back from the state file.
        cluster.host("db2").kill(Kind::Agent);
        cluster.host("db2").start(Kind::Agent);
        support::test_bed::renewed(cluster, 5).await;
        at_rest(cluster, "db2").await;
        cluster.subcommand("db1", &["promote", "db1"]).await.expect_code(0);
        bed.returns("db2", "db1").await;
        assert_eq!(options(cluster, "db2").await, of_db2);

        let _service = KeptRunning::start(cluster.host("db2"));
        cluster.subcommand("db2", &["rejoin", "--clone"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        assert_eq!(options(cluster, "db2").await, of_db2);
        assert_eq!(options(cluster, "db3").await, of_db3);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_replica_recovers_from_lost_relay_logs() {
    run("lost_relay_logs", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("db3", "rejoin.policy", "manual")).await;
        let cluster = &bed.cluster;
        // In the second round the channel already has the agent's settings, so no change of source hides the damage.
        for name in ["db2", "db3", "db2", "db3"] {
            let host = cluster.host(name);
            host.kill(Kind::Mysqld);
            host.run(&["sh", "-c", &format!("rm '{}'/relay.*", host.data_directory().display())]);
            cluster.start_mysqld(name).await;
            let started = Instant::now();
            if name == "db3" {
                says(cluster, name, "waiting_for_rejoin").await;
                cluster.subcommand(name, &["rejoin"]).await.expect_code(0);
            }
            cluster.wait_for_replica(name, "db1").await;
            println!("{name} replicates again after {:?}", started.elapsed());
            at_rest(cluster, "db1").await;
        }
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn check_and_promote_report_side_effects() {
    run("promotion_effects", async |sandbox| {
        let cluster = &Cluster::start(&sandbox, lossless().standalone()).await;
        let (db1, db2) = (cluster.host("db1"), cluster.host("db2"));
        create_named_channel(cluster, "db2", 2).await;
        let expected = options(cluster, "db2").await.remove(0);
        db1.start(Kind::Agent);
        db2.start(Kind::Agent);
        cluster
            .wait_for_topology("db2 acknowledges", LIMIT, |it| it["durability"]["sync"][0] == "db2")
            .await;
        db1.execute(&["CREATE EVENT app.nightly ON SCHEDULE EVERY 1 DAY DO SET @a = 1"])
            .await;
        support::test_bed::renewed(cluster, 10).await;
        db1.execute(&["CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.2' FOR CHANNEL 'sales'"])
            .await;
        db2.execute(&["SET GLOBAL event_scheduler = OFF, GLOBAL time_zone = '+03:00'"])
            .await;

        let unmanaged = format!("unmanaged replica repl@{}", cluster.host("db3").address);
        for command in [&["check"][..], &["promote", "db2", "--dry-run"], &["promote", "db2"]] {
            let output = cluster.subcommand("db2", command).await;
            for part in [
                unmanaged.as_str(),
                "event_scheduler is off on db2",
                "channel 'sales'",
                "time_zone",
            ] {
                assert!(
                    output.stdout.contains(part),
                    "{command:?} does not name {part}: {output:?}"
                );
            }
        }
        says(cluster, "db1", "following").await;
        assert!(options(cluster, "db1").await.contains(&expected));
        let sales = "SELECT CONCAT(HOST, ' ', SERVICE_STATE) FROM performance_schema.replication_applier_status \
             JOIN performance_schema.replication_connection_configuration USING (CHANNEL_NAME) \
             WHERE CHANNEL_NAME = 'sales'";
        assert_eq!(db1.value::<String>(sales).await, "127.0.0.2 OFF");
    });
}

/// Returns the `promotion-effects` warnings of `check` on db1.
async fn promotion_warnings(cluster: &Cluster) -> Vec<String> {
    let check = cluster.subcommand("db1", &["check", "--json"]).await;
    let findings = check.findings("promotion-effects");
    assert!(!findings.is_empty(), "{check:?}");
    findings
        .iter()
        .filter(|finding| finding["verdict"] != "pass")
        .map(|finding| finding["found"].to_string())
        .collect()
}

#[test]
#[ignore = "needs servers"]
fn different_settings_give_one_warning_that_can_be_accepted() {
    run("different_settings", async |sandbox| {
        let cluster = &Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;
        assert_eq!(promotion_warnings(cluster).await, [""; 0]);

        // This component has no variables.
        cluster
            .host("db1")
            .execute(&["INSTALL COMPONENT 'file://component_log_sink_json'"])
            .await;
        cluster
            .host("db2")
            .execute(&["SET GLOBAL div_precision_increment = 6, GLOBAL init_connect = 'DO 4711'"])
            .await;
        cluster
            .host("db3")
            .execute(&["ALTER INSTANCE DISABLE INNODB REDO_LOG"])
            .await;
        let warnings = promotion_warnings(cluster).await;
        let [warning] = &warnings[..] else {
            panic!("{warnings:?}")
        };
        let names = [
            "component_log_sink_json",
            "div_precision_increment",
            "init_connect",
            "innodb_redo_log_enabled",
        ];
        assert!(
            names.iter().all(|name| warning.contains(name)) && !warning.contains("4711"),
            "{warning}"
        );
        let plan = cluster.subcommand("db1", &["promote", "db2", "--dry-run"]).await.stdout;
        assert!(
            plan.contains("div_precision_increment changes from '4' to '6'") && !plan.contains("redo"),
            "{plan}"
        );

        cluster
            .host("db1")
            .configure("failover.accepted_differences", serde_json::json!(names));
        assert_eq!(promotion_warnings(cluster).await, [""; 0]);
    });
}

#[test]
#[ignore = "needs servers"]
fn promote_names_the_member_that_purged_logs_would_strand() {
    run("purged_for_absent", async |sandbox| {
        let cluster = &Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;
        let (db2, db3) = (cluster.host("db2"), cluster.host("db3"));
        let plan = async || cluster.subcommand("db1", &["promote", "db2", "--dry-run"]).await.stdout;
        db3.kill(Kind::Mysqld);
        let before = plan().await;
        assert!(!before.contains("purged"), "{before}");

        next_heartbeat(cluster.host("db1")).await;
        next_heartbeat(cluster.host("db1")).await;
        db2.execute(&[
            "FLUSH LOCAL BINARY LOGS",
            "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY",
        ])
        .await;
        let known = plan().await;
        assert!(known.contains("db3 needs binary logs that db2 has purged"), "{known}");
        db3.kill(Kind::Agent);
        wait_for("db3's record has expired", LIMIT, async || match plan().await {
            plan if plan.contains("db3 is absent and may need binary logs that db2 has purged") => Ok(()),
            plan => Err(plan),
        })
        .await;
    });
}
