//! Failover while reports and backups block the appliers of the replicas.

use mysql_async::prelude::Queryable;
use support::test_bed::{TestBed, lossless};
use support::{Kind, run};

use super::large_data::wait_until;

/// db2 is the only candidate, and a reader's row lock blocks its applier. It needs the vote of db3, where a
/// `STOP REPLICA` waits for an applier that a table lock blocks.
#[test]
#[ignore = "needs servers"]
fn row_locks_and_a_pending_stop_replica_do_not_block_a_failover() {
    run("blocked_appliers", async |sandbox| {
        let options = lossless().standalone().default_timing().set("db3", "failover.priority", 0);
        let bed = TestBed::start(&sandbox, options).await;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| bed.cluster.host(name));
        db1.execute(&["CREATE TABLE app.u (id INT PRIMARY KEY, v INT)", "INSERT INTO app.u VALUES (1, 1)"]).await;
        for replica in [db2, db3] {
            wait_until(replica, "EXISTS (SELECT 1 FROM app.u)").await;
        }
        let mut bystander = db2.hold("START TRANSACTION WITH CONSISTENT SNAPSHOT").await;
        let mut report = db2.hold("BEGIN").await;
        report.query_drop("SELECT * FROM app.u FOR SHARE").await.unwrap();
        let _backup = db3.hold("LOCK TABLES app.u READ").await;
        db1.execute(&["UPDATE app.u SET v = 2"]).await;
        wait_until(db2, "EXISTS (SELECT 1 FROM performance_schema.data_lock_waits)").await;
        wait_until(db3, "EXISTS (SELECT 1 FROM performance_schema.metadata_locks WHERE LOCK_STATUS = 'PENDING')").await;
        let mut operator = db3.hold("DO 0").await;
        tokio::spawn(async move { operator.query_drop("STOP REPLICA SQL_THREAD").await });
        wait_until(db3, "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'STOP REPLICA%')").await;

        db1.kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        assert_eq!(db2.value::<u64>("SELECT v FROM app.u").await, 2);
        bystander.query_drop("COMMIT").await.expect("a reader without locks stays connected");
        bed.end().await;
    });
}
