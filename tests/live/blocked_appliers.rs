//! Failover while reports and backups block the appliers of the replicas.

use mysql_async::prelude::Queryable;
use support::test_bed::{TestBed, lossless};
use support::{Host, Kind, run};

use super::large_data::wait_until;

/// db2 is the only candidate, and a reader's row lock blocks its applier. It needs the vote of db3, where a
/// `STOP REPLICA` waits for an applier that a table lock blocks.
#[test]
#[ignore = "needs servers"]
fn row_locks_and_a_pending_stop_replica_do_not_block_a_failover() {
    run("blocked_appliers", async |sandbox| {
        let options = lossless()
            .standalone()
            .default_timing()
            .set("db3", "failover.priority", 0);
        let bed = TestBed::start(&sandbox, options).await;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| bed.cluster.host(name));
        db1.execute(&[
            "CREATE TABLE app.u (id INT PRIMARY KEY, v INT)",
            "INSERT INTO app.u VALUES (1, 1)",
        ])
        .await;
        for replica in [db2, db3] {
            wait_until(replica, "EXISTS (SELECT 1 FROM app.u)").await;
        }
        let mut bystander = db2.hold("START TRANSACTION WITH CONSISTENT SNAPSHOT").await;
        let mut report = db2.hold("BEGIN").await;
        report.query_drop("SELECT * FROM app.u FOR SHARE").await.unwrap();
        let _backup = db3.hold("LOCK TABLES app.u READ").await;
        db1.execute(&["UPDATE app.u SET v = 2"]).await;
        wait_until(db2, "EXISTS (SELECT 1 FROM performance_schema.data_lock_waits)").await;
        wait_until(
            db3,
            "EXISTS (SELECT 1 FROM performance_schema.metadata_locks WHERE LOCK_STATUS = 'PENDING')",
        )
        .await;
        let mut operator = db3.hold("DO 0").await;
        tokio::spawn(async move { operator.query_drop("STOP REPLICA SQL_THREAD").await });
        wait_until(
            db3,
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'STOP REPLICA%')",
        )
        .await;

        db1.kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        assert_eq!(db2.value::<u64>("SELECT v FROM app.u").await, 2);
        bystander
            .query_drop("COMMIT")
            .await
            .expect("a reader without locks stays connected");
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_session_that_owns_a_gtid_does_not_block_a_failover() {
    run("owned_gtid", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("db3", "failover.priority", 0)).await;
        let (db1, db2) = (bed.cluster.host("db1"), bed.cluster.host("db2"));
        let own = "SET gtid_next = '3e11fa47-71ca-11e1-9e33-c80aa9429562:1'";
        let _owner = db2.hold(own).await;
        db1.execute(&[own, "CREATE TABLE app.u (id INT PRIMARY KEY)"]).await;
        wait_until(
            db2,
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE STATE LIKE '%for GTID%')",
        )
        .await;
        db1.kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}

/// Starts a long report on `table`, and leaves the table marked for a flush that waits for the report.
async fn report_behind_a_flush(host: &Host, table: &str) {
    wait_until(host, &format!("EXISTS (SELECT 1 FROM {table})")).await;
    let (mut report, sql) = (host.hold("DO 0").await, format!("SELECT SLEEP(600) FROM {table}"));
    let running =
        format!("EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO = '{sql}' AND STATE = 'User sleep')");
    tokio::spawn(async move { report.query_drop(sql).await });
    wait_until(host, &running).await;
    let mut flush = host.hold("SET lock_wait_timeout = 1").await;
    flush
        .query_drop(format!("FLUSH NO_WRITE_TO_BINLOG TABLES {table}"))
        .await
        .expect_err("the flush times out");
}

/// The appliers wait for a flush of `u`. Only the first writes on db2 need `v` and `w`.
#[test]
#[ignore = "needs servers"]
fn readers_block_neither_a_failover_nor_the_first_writes() {
    run("blocked_by_readers", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("db3", "failover.priority", 0)).await;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| bed.cluster.host(name));
        for table in ["x", "w", "v", "u"] {
            db1.execute(&[
                &format!("CREATE TABLE app.{table} (id INT PRIMARY KEY)"),
                &format!("INSERT INTO app.{table} VALUES (1)"),
            ])
            .await;
        }
        for replica in [db2, db3] {
            report_behind_a_flush(replica, "app.u").await;
        }
        report_behind_a_flush(db2, "app.v").await;
        let _dump = db2.hold("LOCK TABLES app.w READ").await;
        let mut bystander = db2.hold("BEGIN").await;
        bystander.query_drop("SELECT * FROM app.x").await.unwrap();
        db1.execute(&["INSERT INTO app.u VALUES (2)"]).await;
        for replica in [db2, db3] {
            wait_until(
                replica,
                "EXISTS (SELECT 1 FROM performance_schema.threads WHERE PROCESSLIST_STATE = 'Waiting for table flush')",
            )
            .await;
        }

        db1.kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        let writes = ["x", "v", "w"].map(|table| format!("INSERT INTO app.{table} VALUES (2)"));
        db2.execute(&["SET lock_wait_timeout = 5", &writes[0], &writes[1], &writes[2]])
            .await;
        bystander
            .query_drop("COMMIT")
            .await
            .expect("a reader that blocks nothing stays connected");
        // The election may have ended before db3 had to free its applier.
        let reports = "SELECT ID FROM performance_schema.processlist WHERE STATE = 'User sleep'";
        for (id,) in db3.try_query::<(u64,)>(reports).await.unwrap() {
            db3.execute(&[&format!("KILL {id}")]).await;
        }
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_lock_on_the_replication_tables_does_not_block_a_failover() {
    run("blocked_statements", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let paused = bed.writer.pause_between_writes().await;
        let dump = "LOCK TABLES mysql.slave_master_info READ, mysql.slave_relay_log_info READ";
        let _dumps = (
            bed.cluster.host("db2").hold(dump).await,
            bed.cluster.host("db3").hold(dump).await,
        );
        bed.cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}
