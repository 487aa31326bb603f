//! A subcommand's result is true, and its hint ends the problem.

use support::run;
use support::test_bed::{LIMIT, TestBed, lossless, says};

use super::rejoin::KeptRunning;

#[test]
#[ignore = "needs servers"]
fn a_duplicate_key_fails_a_rejoin_and_the_hinted_clone_ends_it() {
    run("on_call_duplicate", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let (db1, db3) = (cluster.host("db1"), cluster.host("db3"));
        let ready = cluster.subcommand("db2", &["status", "--wait"]).await.expect_code(0);
        assert!(ready.stdout.contains("failover ready"), "{ready:?}");

        // Only the primary loses the row, so the replica on which it stays cannot apply its return.
        db1.execute(&[
            "CREATE TABLE app.twice (id INT PRIMARY KEY)",
            "INSERT INTO app.twice VALUES (1)",
        ])
        .await;
        let executed: String = db1.value("SELECT @@global.gtid_executed").await;
        let db2 = cluster.host("db2");
        db2.execute(&[&format!("DO WAIT_FOR_EXECUTED_GTID_SET('{executed}', 30)")])
            .await;
        let delete = ["SET sql_log_bin=0", "DELETE FROM app.twice"];
        db2.pause(support::Kind::Agent);
        db2.execute(
            &[
                &["SET GLOBAL super_read_only=OFF"],
                &delete[..],
                &["SET GLOBAL super_read_only=ON"],
            ]
            .concat(),
        )
        .await;
        db2.resume(support::Kind::Agent);
        db1.execute(&delete).await;
        db1.execute(&["INSERT INTO app.twice VALUES (1)"]).await;
        says(cluster, "db3", "replication_broken").await;

        let waited = cluster
            .subcommand("db2", &["status", "--wait", "2s"])
            .await
            .expect_code(1);
        assert!(waited.stdout.contains("db3: the applier stopped"), "{waited:?}");
        let failed = cluster.subcommand("db3", &["rejoin"]).await.expect_code(1);
        assert!(
            failed.stdout.is_empty() && failed.stderr.contains("'mysql-ha-agent rejoin --clone' on db3"),
            "{failed:?}"
        );

        let supervisor = KeptRunning::start(db3);
        cluster
            .subcommand_within("db3", &["rejoin", "--clone"], LIMIT * 2)
            .await
            .expect_code(0);
        drop(supervisor);
        cluster
            .subcommand("db2", &["status", "--wait", "50s"])
            .await
            .expect_code(0);
        bed.end().await;
    });
}
