//! A forced promotion whose standby leader has not applied its relay log.

use std::process::Command;
use std::time::{Duration, Instant};

use support::test_bed::LIMIT;
use support::{Host, repository, run, wait_for};
use tokio::time::sleep;

use super::bed::{Bed, command, head, options, reports};

const PROMOTE: &str = "standby promote --allow-data-loss";

/// Changes a read-only server without a trace in its binary log. `read_only` stays on.
async fn tamper(host: &Host, statement: &str) {
    host.execute(&[
        "SET sql_log_bin=0",
        "SET GLOBAL super_read_only=OFF",
        statement,
        "SET GLOBAL super_read_only=ON",
    ])
    .await;
}

async fn wait_until_true(host: &Host, query: &str) {
    wait_for(query, LIMIT, async || {
        let is_true: bool = host.value(query).await;
        if is_true { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_promotion_applies_what_it_can_saves_the_rest_and_waits_once() {
    run("standby_relay_log", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let east = &bed.sites.east;
        let west = &bed.sites.west;
        let primary = head(east).await;
        let leader = head(west).await;
        primary.execute(&["CREATE TABLE app.r (id INT PRIMARY KEY)"]).await;
        wait_until_true(
            leader,
            "SELECT COUNT(*) FROM information_schema.tables WHERE table_name = 'r'",
        )
        .await;

        // Rows 1 and 3 stop the applier.
        tamper(leader, "INSERT INTO app.r VALUES (1), (3)").await;
        for id in [1, 2, 3, 424_242] {
            primary.execute(&[&format!("INSERT INTO app.r VALUES ({id})")]).await;
        }
        let executed: String = primary.value("SELECT @@gtid_executed").await;
        let has_received = format!(
            "SELECT GTID_SUBSET(GTID_SUBTRACT('{executed}', @@gtid_executed), RECEIVED_TRANSACTION_SET) \
             FROM performance_schema.replication_connection_status"
        );
        wait_until_true(leader, &has_received).await;
        east.hosts.iter().chain(&east.members).for_each(|host| host.kill_all());
        wait_until_true(
            leader,
            "SELECT SERVICE_STATE = 'OFF' FROM performance_schema.replication_applier_status",
        )
        .await;

        let plan = command(west, "standby promote --dry-run").await.expect_code(0).stdout;
        assert!(
            plan.contains("last applied transaction") && plan.contains("cannot apply"),
            "{plan}"
        );
        let started = Instant::now();
        let refusal = command(west, PROMOTE).await.expect_code(5).stderr;
        assert!(started.elapsed() < Duration::from_secs(45), "refused after the wait");
        assert!(
            refusal.contains("fix the cause") && !refusal.contains("RESET"),
            "{refusal}"
        );

        // A copy that cannot be stored is refused before the wait too.
        let discard = format!("{PROMOTE} --discard-unapplied");
        let in_the_way = leader.state_directory().join("unapplied");
        std::fs::write(&in_the_way, "").unwrap();
        let refusal = command(west, &discard).await.expect_code(5).stderr;
        assert!(refusal.contains("cannot save its relay log"), "{refusal}");
        std::fs::remove_file(in_the_way).unwrap();

        // The agent restarts the repaired applier, and frees it from a lock.
        tamper(leader, "DELETE FROM app.r WHERE id = 1").await;
        let _lock = leader.hold("LOCK TABLES app.r READ").await;

        // Further commands take the permission back until the request would have timed out, and then give it again.
        let hesitate = async {
            sleep(Duration::from_secs(30)).await;
            command(west, PROMOTE).await
        };
        let decide = async {
            sleep(Duration::from_secs(130)).await;
            reports(west, &["cannot apply"]).await;
            let started = Instant::now();
            let output = command(west, &discard).await;
            assert!(started.elapsed() < Duration::from_secs(45), "waited twice");
            output
        };
        let (first, second, third) = tokio::join!(command(west, &discard), hesitate, decide);
        first.expect_code(0);
        assert!(second.expect_code(0).stderr.contains("leave this command running"));
        let notes = third.expect_code(0).stderr;

        assert!(leader.is_writable().await.unwrap());
        assert_eq!(leader.query::<u32>("SELECT id FROM app.r ORDER BY id").await, [1, 2, 3]);

        let hint = notes.lines().find_map(|line| line.split_once("mysqlbinlog --verbose"));
        let (_, arguments) = hint.expect("the copy is named");
        let tool = repository().join("target/servers/bin/mysqlbinlog");
        let line = format!("{} --verbose {arguments}", tool.display());
        let decoded = Command::new("sh").args(["-c", &line]).output().unwrap();
        assert!(
            String::from_utf8_lossy(&decoded.stdout).contains("@1=424242"),
            "{decoded:?}"
        );
        bed.writers.stop().await.1.assert_one_writer();
    });
}
