//! Backups that lock the primary for long (`LASTING=60`: for a minute): reported, and nothing happens. That is many times what a server that does
//! not answer is given (`heartbeat`'s timeout, retries and all: 3 s here), and longer than missing acknowledgements are until the set degrades.

use std::time::{Duration, Instant};

use support::scene::{LIMIT, Scene, epoch, lasting, lossless, nothing_happened, renewed, says};
use support::{Cluster, WriterOptions, run};

use super::accounts::publishes_against;
use super::unfit::both_warn;

/// Time passes, in which the lease is renewed and the set does not degrade.
async fn a_while_passes(scene: &Scene, length: Duration) {
    let began = Instant::now();
    while began.elapsed() < length {
        renewed(&scene.cluster, 10).await;
        let topology = scene.cluster.wait_for_topology("there is one", LIMIT, |_| true).await;
        assert_eq!(topology["durability"]["degraded"], false, "{topology}");
    }
}

/// `FLUSH TABLES WITH READ LOCK`: every write waits for it.
#[test]
#[ignore = "needs servers"]
fn a_backup_holds_the_global_read_lock() {
    run("backup_read_lock", async |stage| {
        // A client that waits for as long as the backup takes.
        let client = WriterOptions { timeout: Duration::from_secs(180), ..WriterOptions::default() };
        let scene = Scene::with(Cluster::start(&stage, lossless().standalone()).await, client).await;
        let before = epoch(&scene.cluster).await;
        let db1 = scene.cluster.host("db1");
        // So short a period from the start on could delay the adoption.
        db1.reload_with("degrade.check_period", "500ms");
        let lock = db1.hold("FLUSH TABLES WITH READ LOCK").await;
        says(&scene.cluster, "db1", "blocked").await;
        // Twice as long as missing acknowledgements are until the set degrades (5 s there).
        a_while_passes(&scene, lasting(Duration::from_secs(12))).await;
        drop(lock);
        says(&scene.cluster, "db1", "primary").await;
        nothing_happened(scene, before).await;
    });
}

/// `LOCK INSTANCE FOR BACKUP`: writes go on. On db2 a reader's lock holds the applier up all the while: both threads say Yes and nothing comes of
/// it, which is told.
#[test]
#[ignore = "needs servers"]
fn a_backup_holds_the_instance_lock() {
    run("backup_instance_lock", async |stage| {
        let scene = Scene::start(&stage, lossless().standalone()).await;
        let before = epoch(&scene.cluster).await;
        let lock = scene.cluster.host("db1").hold("LOCK INSTANCE FOR BACKUP").await;
        let reader = scene.cluster.host("db2").hold("LOCK TABLES app.t READ").await;
        a_while_passes(&scene, lasting(Duration::from_secs(25))).await;
        scene.writer.wait_for_acknowledged(50).await;
        publishes_against(&scene.cluster, "db2", "applier has made no progress").await;
        both_warn(&scene.cluster, "db2", "applier has made no progress").await;
        drop((lock, reader));
        nothing_happened(scene, before).await;
    });
}
