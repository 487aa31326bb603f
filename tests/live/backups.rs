//! Long backup locks are reported but change nothing. They outlast both failure detection and the time to
//! degrade. `LASTING=60` holds them for a minute.

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, TestBed, epoch, lasting, lossless, nothing_happened, renewed, says};
use support::{Cluster, WriterOptions, run};

use super::accounts::wait_for_problem;
use super::eligibility::both_warn;

/// Asserts for `length` that the lease is renewed and the cluster does not degrade.
async fn wait_a_while(bed: &TestBed, length: Duration) {
    let began = Instant::now();
    while began.elapsed() < length {
        renewed(&bed.cluster, 10).await;
        let topology = bed
            .cluster
            .wait_for_topology("the topology exists", LIMIT, |_| true)
            .await;
        assert_eq!(topology["durability"]["degraded"], false, "{topology}");
    }
}

/// `FLUSH TABLES WITH READ LOCK`: every write waits for it.
#[test]
#[ignore = "needs servers"]
fn a_backup_holds_the_global_read_lock() {
    run("backup_read_lock", async |sandbox| {
        // The client's timeout must outlast the backup.
        let client = WriterOptions {
            timeout: Duration::from_secs(180),
            ..WriterOptions::default()
        };
        let bed = TestBed::with(Cluster::start(&sandbox, lossless().standalone()).await, client).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1");
        // Set only now, because such a short period could delay adoption.
        db1.configure("degrade.allow_times", 10);
        db1.reload_with("degrade.check_period", "500ms");
        let lock = db1.hold("FLUSH TABLES WITH READ LOCK").await;
        says(&bed.cluster, "db1", "blocked").await;
        // Over twice the time to degrade (5 s here).
        wait_a_while(&bed, lasting(Duration::from_secs(12))).await;
        drop(lock);
        says(&bed.cluster, "db1", "primary").await;
        nothing_happened(bed, before).await;
    });
}

/// `LOCK INSTANCE FOR BACKUP` does not block writes. A read lock also blocks db2's applier, which must be reported
/// although both replication threads are running.
#[test]
#[ignore = "needs servers"]
fn a_backup_holds_the_instance_lock() {
    run("backup_instance_lock", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let lock = bed.cluster.host("db1").hold("LOCK INSTANCE FOR BACKUP").await;
        let reader = bed.cluster.host("db2").hold("LOCK TABLES app.t READ").await;
        wait_a_while(&bed, lasting(Duration::from_secs(25))).await;
        bed.writer.wait_for_acknowledged(50).await;
        wait_for_problem(&bed.cluster, "db2", "applier has made no progress").await;
        both_warn(&bed.cluster, "db2", "applier has made no progress").await;
        drop((lock, reader));
        nothing_happened(bed, before).await;
    });
}
