//! Failover with a large backlog, which the leader applies with relaxed log flushing.

use std::path::PathBuf;

use support::test_bed::{LIMIT, TestBed, lossless, renewed, says, steady_state_published};
use support::{Cluster, Host, Kind, Sandbox, ask, run, wait_for, wait_until_settled};

use super::large_data::wait_until;

const BACKLOG: usize = 1_200;
const SETTINGS: &str = "CONCAT(@@global.sync_binlog, ' ', @@global.innodb_flush_log_at_trx_commit)";

/// A replicated statement that calls this function waits on a server until [`OPEN_GATE`]. The agent would kill a
/// session that blocks the applier with a lock.
const GATE: &str = "CREATE FUNCTION app.gate() RETURNS INT DETERMINISTIC BEGIN \
                    WHILE @@global.net_retry_count = 77 DO DO SLEEP(0.02); END WHILE; RETURN 1; END";
const CLOSE_GATE: &str = "SET GLOBAL net_retry_count = 77";
const OPEN_GATE: &str = "SET GLOBAL net_retry_count = DEFAULT";

async fn wait_for_settings(host: &Host, values: &str) {
    wait_until(host, &format!("{SETTINGS} = '{values}'")).await;
}

fn state_file(host: &Host) -> PathBuf {
    host.state_directory().join("relaxed")
}

/// Kills the primary while both replicas have a backlog. Kills the agent of the leader, db2, once it has relaxed
/// flushing. Only db1 and db2 can be promoted from then on.
async fn interrupt_catch_up(sandbox: &Sandbox) -> TestBed {
    let bed = TestBed::start(sandbox, lossless().standalone().set("db3", "failover.priority", 1)).await;
    let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| bed.cluster.host(name));
    steady_state_published(&bed.cluster, "db1", &["db2", "db3"]).await;
    db2.execute(&[CLOSE_GATE]).await;
    db3.execute(&[CLOSE_GATE]).await;
    let mut statements = vec![
        GATE,
        "CREATE TABLE app.u (id INT PRIMARY KEY, v INT)",
        "SET binlog_format = STATEMENT",
        "INSERT INTO app.u VALUES (1, app.gate())",
    ];
    statements.resize(statements.len() + BACKLOG - 1, "UPDATE app.u SET v = v + 1");
    db1.execute(&statements).await;
    wait_until_settled("status warns of the backlog", LIMIT, async || {
        let status = bed.cluster.subcommand("db1", &["status"]).await.stdout;
        if status.contains("failover ready but possibly SLOW") {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;
    // The priority only breaks a tie, so no heartbeat or write may be in transit.
    let paused = bed.writer.pause_between_writes().await;
    db1.pause(Kind::Agent);
    wait_for("both replicas have received everything", LIMIT, async || {
        let received = "SELECT GTID_SUBTRACT(CONCAT(@@global.gtid_executed, ',', RECEIVED_TRANSACTION_SET), '') \
                        FROM performance_schema.replication_connection_status";
        let sets = [db2.value::<String>(received).await, db3.value(received).await];
        let written = db1.value::<String>("SELECT @@global.gtid_executed").await;
        if sets.iter().all(|set| *set == written) {
            Ok(())
        } else {
            Err(format!("{sets:?} of {written}"))
        }
    })
    .await;
    db1.kill(Kind::Mysqld);
    drop(paused);
    db1.resume(Kind::Agent);
    wait_for_settings(db2, "0 2").await;
    db2.kill(Kind::Agent);
    db3.reload_with("failover.priority", 0);
    assert!(state_file(db2).exists());
    bed
}

async fn resume_old_primary(cluster: &Cluster) {
    cluster.host("db3").execute(&[OPEN_GATE]).await;
    cluster.start_mysqld("db1").await;
    steady_state_published(cluster, "db1", &["db3"]).await;
}

#[test]
#[ignore = "needs servers"]
fn flushing_is_restored_after_a_killed_agent_and_before_writes() {
    run("backlog_restart", async |sandbox| {
        let bed = interrupt_catch_up(&sandbox).await;
        let [db2, db3] = ["db2", "db3"].map(|name| bed.cluster.host(name));
        // Without db3's vote, the election cannot continue.
        db3.kill(Kind::Agent);
        db2.start(Kind::Agent);
        says(&bed.cluster, "db2", "no_quorum").await;
        wait_for_settings(db2, "1 1").await;

        db3.configure("failover.priority", 1);
        db3.start(Kind::Agent);
        wait_for_settings(db2, "0 2").await;
        db2.execute(&[OPEN_GATE]).await;
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        db3.execute(&[OPEN_GATE]).await;
        assert_eq!(db2.value::<String>(&format!("SELECT {SETTINGS}")).await, "1 1");
        let last_set = "SELECT VARIABLE_NAME FROM performance_schema.variables_info WHERE VARIABLE_NAME IN \
                        ('sync_binlog', 'innodb_flush_log_at_trx_commit', 'read_only') ORDER BY SET_TIME DESC";
        assert_eq!(db2.value::<String>(last_set).await, "read_only");
        assert_eq!(db2.value::<usize>("SELECT v FROM app.u").await, BACKLOG);
        assert!(!state_file(db2).exists());
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn leave_restores_flushing_but_keeps_what_an_operator_has_set() {
    run("backlog_leave", async |sandbox| {
        let bed = interrupt_catch_up(&sandbox).await;
        let db2 = bed.cluster.host("db2");
        db2.execute(&["SET GLOBAL innodb_flush_log_at_trx_commit = 2", OPEN_GATE])
            .await;
        resume_old_primary(&bed.cluster).await;
        bed.cluster.subcommand("db2", &["leave"]).await.expect_code(0);
        assert_eq!(db2.value::<String>(&format!("SELECT {SETTINGS}")).await, "1 2");
        assert!(!state_file(db2).exists());
        bed.end().await;
    });
}

/// All test hosts share one kernel, so the test changes the recorded boot id. See
/// `docs/internals/hazards.md#24-unflushed-catch-up`.
#[test]
#[ignore = "needs servers"]
fn a_server_that_rebooted_halfway_needs_an_operator() {
    run("backlog_reboot", async |sandbox| {
        let bed = interrupt_catch_up(&sandbox).await;
        let (cluster, db2) = (&bed.cluster, bed.cluster.host("db2"));
        std::fs::write(state_file(db2), "another-boot").unwrap();
        db2.execute(&[OPEN_GATE]).await;
        db2.start(Kind::Agent);
        says(cluster, "db2", "not_trusted").await;
        resume_old_primary(cluster).await;
        let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
        assert!(
            status["not_promoted"]["db2"]
                .as_str()
                .unwrap()
                .contains("rejoin --clone"),
            "{status}"
        );
        wait_for("db2 replicates again", LIMIT, async || {
            let agent = cluster.tree.get("agents/db2").await?.unwrap_or_default();
            if agent["reason"] == "following" {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        renewed(cluster, 3).await;
        assert_eq!(
            cluster.tree.get("topology").await.unwrap().unwrap()["members"]["db2"]["state"],
            "NA"
        );
        let answer = ask(db2, "/replica").await.unwrap();
        assert!(
            answer.code == 503 && answer.body.contains("may lack rows"),
            "{}",
            answer.body
        );

        cluster
            .subcommand("db2", &["rejoin", "--data-complete"])
            .await
            .expect_code(0);
        wait_for_settings(db2, "1 1").await;
        steady_state_published(cluster, "db1", &["db2", "db3"]).await;
        bed.end().await;
    });
}
