//! ZooKeeper becomes unreachable for all hosts, or only for the primary (`docs/protocol.md#failsafe`).

use std::time::Duration;

use mysql_ha_agent::host::clock::now;
use support::scene::{LIMIT, Scene, at_rest, epoch, lasting, lossless, nothing_happened, renewed, says};
use support::{Cluster, ClusterOptions, Kind, Way, run};

use super::guard::{closes, guarded, in_time, lease_of};
use super::operator::history;
use super::readme::printed_sql;

/// Longer than in most tests, and so is a heartbeat's limit: P is 4.9 s then, which a machine that is busy with everybody's tests needs.
const T: Duration = Duration::from_secs(7);

fn options() -> ClusterOptions {
    lossless().set("*", "zookeeper.session_timeout", "7s").set("*", "heartbeat.timeout", "1900ms")
}

/// The session timeout of [`without_failsafe`]: no P has to fit into it.
const SHORT: Duration = Duration::from_secs(4);

fn without_failsafe() -> ClusterOptions {
    in_time(lossless().standalone().set("*", "zookeeper.session_timeout", "4s")).set("*", "failover.failsafe", false)
}

/// Every member dies.
fn kill_ensemble(cluster: &Cluster) {
    for member in &cluster.members {
        member.kill(Kind::Zookeeper);
    }
}

/// And starts again, with what it had written.
fn start_ensemble(cluster: &Cluster) {
    for member in &cluster.members {
        member.start(Kind::Zookeeper);
    }
}

/// The ensemble is lost for longer than any session lasts and comes back: no write fails, no role changes.
async fn is_none_of_mysql(scene: Scene, lost: impl Fn(&Cluster), back: impl Fn(&Cluster)) {
    let before = epoch(&scene.cluster).await;
    lost(&scene.cluster);
    // Twice as long as session and lease last, and longer than the 10 s after which agents try less often to reach it.
    tokio::time::sleep(lasting(T * 2)).await;
    // Still then, without ZooKeeper.
    scene.writer.wait_for_acknowledged(100).await;
    let check = scene.cluster.verb("db1", &["check", "--json"]).await;
    assert!(check.stdout.contains("lease allows writes"), "{}", check.stdout);
    back(&scene.cluster);
    renewed(&scene.cluster, 10).await;
    at_rest(&scene.cluster, "db1").await;
    nothing_happened(scene, before).await;
}

/// Every member is killed, and started again: the sessions live on in what they wrote, whoever is elected.
#[test]
#[ignore = "needs servers"]
fn the_whole_ensemble_killed_and_started_again() {
    run("ensemble_killed", async |stage| {
        let scene = guarded(&stage, options()).await;
        is_none_of_mysql(scene, kill_ensemble, start_ensemble).await;
    });
}

/// Every member stands still (a storage that hangs): what was connected stays connected.
#[test]
#[ignore = "needs servers"]
fn the_whole_ensemble_frozen() {
    run("ensemble_frozen", async |stage| {
        let scene = guarded(&stage, options()).await;
        let freeze = |cluster: &Cluster| cluster.members.iter().for_each(|member| member.pause(Kind::Zookeeper));
        let thaw = |cluster: &Cluster| cluster.members.iter().for_each(|member| member.resume(Kind::Zookeeper));
        is_none_of_mysql(scene, freeze, thaw).await;
    });
}

/// In the midst of it the replicas lose the way to the primary for a moment, just when they would stop receiving from a dead one:
/// whoever has stopped goes on as soon as it answers, without ZooKeeper.
#[test]
#[ignore = "needs root"]
fn a_moment_without_the_primary_in_an_outage_of_the_ensemble() {
    run("outage_and_a_moment", async |stage| {
        stage.require_namespaces();
        let scene = guarded(&stage, options().standalone()).await;
        let before = epoch(&scene.cluster).await;
        kill_ensemble(&scene.cluster);
        // Into the stretch from T − P to T after the last renewal.
        tokio::time::sleep(T * 4 / 10).await;
        for replica in ["db2", "db3"] {
            scene.cluster.cut_mysql("db1", replica, &[Way::In, Way::Out]);
        }
        // The fault's length: two looks that find nobody, and two heartbeats that do not come.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        scene.cluster.heal("db1");
        // At a hundred a second they last beyond the lease's end: nobody begins to stop after that.
        scene.writer.wait_for_acknowledged(500).await;
        start_ensemble(&scene.cluster);
        renewed(&scene.cluster, 10).await;
        at_rest(&scene.cluster, "db1").await;
        nothing_happened(scene, before).await;
    });
}

/// The ensemble lives and nobody reaches it: every session expires, and `master` with them.
#[test]
#[ignore = "needs root"]
fn the_whole_ensemble_cut_off_from_all() {
    run("ensemble_cut_off", async |stage| {
        stage.require_namespaces();
        let scene = guarded(&stage, options().standalone()).await;
        let cut = |cluster: &Cluster| cluster.hosts.iter().for_each(|host| cluster.cut_zookeeper(&host.name));
        let heal = |cluster: &Cluster| cluster.hosts.iter().for_each(|host| cluster.heal(&host.name));
        is_none_of_mysql(scene, cut, heal).await;
    });
}

/// a3: the primary alone. The others close its server while they acknowledge: it is read-only before another opens (the probe),
/// its mysqld lives, and it comes back without a transaction of its own.
#[test]
#[ignore = "needs root"]
fn a3_the_primary_alone_is_closed_by_the_others() {
    run("a3_closed_by_others", async |stage| {
        stage.require_namespaces();
        let scene = guarded(&stage, options().standalone()).await;
        let db1 = scene.cluster.host("db1");
        let mysqld = db1.pid(Kind::Mysqld);
        scene.cluster.cut_zookeeper("db1");
        let primary = scene.failed_over_from("db1").await;
        scene.cluster.heal("db1");
        scene.cluster.comes_back("db1", &primary, LIMIT).await;
        let log = scene.cluster.host(&primary).log_tail(Kind::Agent, 400);
        assert!(!log.contains("reason=frozen_early"), "a host that answers is not frozen for: {log}");
        assert!(db1.is_running(Kind::Mysqld) && db1.pid(Kind::Mysqld) == mysqld, "its mysqld was killed");
        at_rest(&scene.cluster, &primary).await;
        scene.end().await;
    });
}

/// a4: a dead host has its quorum frozen before its session ends, so that nothing is waited for on top of that; the others found
/// that nobody is there.
#[test]
#[ignore = "needs root"]
fn a4_a_dead_host_is_frozen_for_early() {
    run("a4_frozen_early", async |stage| {
        stage.require_namespaces();
        let scene = Scene::start(&stage, options()).await;
        scene.cluster.kill_host("db1");
        scene.failed_over_from("db1").await;
        for replica in ["db2", "db3"] {
            let log = scene.cluster.host(replica).log_tail(Kind::Agent, 200);
            assert!(log.contains("reason=frozen_early"), "{log}");
        }
        let history = history(&scene.cluster, 2).await;
        println!("phases: {}", history["phases"]);
        scene.end().await;
    });
}

/// Ensemble *and* replicas gone: read-only within the session timeout.
#[test]
#[ignore = "needs root"]
fn without_ensemble_and_replicas_it_is_read_only_within_the_session_timeout() {
    run("all_gone", async |stage| {
        stage.require_namespaces();
        let scene = guarded(&stage, in_time(options().standalone())).await;
        let db1 = scene.cluster.host("db1");
        kill_ensemble(&scene.cluster);
        // Beyond the lease's end, T after its last renewal, it writes on acknowledgements alone; then those end too.
        tokio::time::sleep(T * 5 / 4).await;
        scene.writer.wait_for_acknowledged(100).await;
        scene.cluster.cut_host("db1");
        let gone = now();
        let (last_open, _) = closes(db1).await;
        let until = lease_of(&scene.cluster, db1);
        assert!(until <= gone + T, "allowed to write {:?} longer than the session timeout", until.since(gone + T));
        assert!(last_open <= until, "open {:?} after that", last_open.since(until));
        start_ensemble(&scene.cluster);
        scene.cluster.heal("db1");
        // Until then `topology` may be that of before the outage.
        scene.writer.wait_for_acknowledged(20).await;
        let topology = scene
            .cluster
            .wait_for_topology("a server takes writes", LIMIT, |topology| topology["primary"].is_string())
            .await;
        let primary = topology["primary"].as_str().unwrap_or_default().to_owned();
        for host in &scene.cluster.hosts {
            if host.name != primary {
                scene.cluster.comes_back(&host.name, &primary, LIMIT).await;
            }
        }
        scene.end().await;
    });
}

/// ZooKeeper stays away, and an operator needs writes: what the documentation has for that. Nothing of what was written meanwhile is lost.
#[test]
#[ignore = "needs servers"]
fn writes_by_hand_without_zookeeper() {
    run("by_hand", async |stage| {
        let scene = Scene::start(&stage, without_failsafe()).await;
        let cluster = &scene.cluster;
        let db1 = cluster.host("db1");
        kill_ensemble(cluster);
        closes(db1).await;
        for host in &cluster.hosts {
            host.stop(Kind::Agent).await;
        }
        let statements = printed_sql("rpl_semi_sync_source_enabled");
        db1.execute(&statements.iter().map(String::as_str).collect::<Vec<_>>()).await;
        scene.writer.wait_for_acknowledged(100).await;
        start_ensemble(cluster);
        db1.start(Kind::Agent);
        says(cluster, "db1", "primary").await;
        for other in ["db2", "db3"] {
            cluster.host(other).start(Kind::Agent);
        }
        at_rest(cluster, "db1").await;
        scene.end().await;
    });
}

/// `failover.failsafe: false`, or `async`: as without it, read-only at the end of the lease.
#[test]
#[ignore = "needs servers"]
fn without_the_failsafe_an_outage_of_the_ensemble_closes_the_primary() {
    run("no_failsafe", async |stage| {
        let scene = Scene::start(&stage, without_failsafe()).await;
        let db1 = scene.cluster.host("db1");
        kill_ensemble(&scene.cluster);
        let gone = now();
        let (last_open, _) = closes(db1).await;
        assert!(last_open <= gone + SHORT, "open {:?} after the session timeout", last_open.since(gone + SHORT));
        start_ensemble(&scene.cluster);
        scene.writer.wait_for_acknowledged(50).await;
        scene.end().await;
    });
}
