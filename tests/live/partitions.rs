//! Networks that fail. All need namespaces; with loopback addresses they say so and pass over.

use support::scene::{LIMIT, Scene, at_rest, epoch, lossless, nothing_happened, renewed};
use support::{Kind, next_heartbeat, run, wait_for};

/// a3: the primary's agent loses ZooKeeper. Its server is read-only before another takes writes, and follows later.
#[test]
#[ignore = "needs root"]
fn a3_zookeeper_traffic_of_the_primary_dropped() {
    run("a3_zookeeper_dropped", async |stage| {
        stage.require_namespaces();
        let scene = Scene::start(&stage, lossless().standalone()).await;
        scene.cluster.cut_zookeeper("db1");
        let primary = scene.failed_over_from("db1").await;
        scene.cluster.heal("db1");
        scene.returns("db1", &primary).await;
        scene.end().await;
    });
}

/// m3: the primary's host is cut off from everything. Its agent's heartbeat waits for an acknowledgement when the fence comes, so that mysqld is
/// killed, and commits it as it starts again. It is back by itself all the same.
#[test]
#[ignore = "needs root"]
fn m3_host_cut_off() {
    run("m3_host_cut_off", async |stage| {
        stage.require_namespaces();
        let scene = Scene::start(&stage, lossless()).await;
        let primary = db1_dies_with_a_heartbeat(&scene).await;
        at_rest(&scene.cluster, &primary).await;
        scene.end().await;
    });
}

/// The same where db1 is the only replica that the new primary could have, and commits wait without end for one (`degrade.allow_times: 0`): the
/// heartbeat that db1 alone holds waits among them, and db1 follows all the same.
#[test]
#[ignore = "needs root"]
fn m3_host_cut_off_whose_server_is_the_only_replica() {
    run("m3_only_replica", async |stage| {
        stage.require_namespaces();
        let scene = Scene::start(&stage, lossless().standalone().set("*", "degrade.allow_times", 0)).await;
        scene.cluster.host("db3").kill(Kind::Mysqld);
        let left = |topology: &serde_json::Value| topology["durability"]["sync"] == serde_json::json!(["db2"]);
        scene.cluster.wait_for_topology("db3 has left the sync set", LIMIT, left).await;
        let primary = db1_dies_with_a_heartbeat(&scene).await;
        scene.cluster.comes_back("db1", &primary, LIMIT).await;
        scene.writer.wait_for_acknowledged(50).await;
        scene.returns("db3", &primary).await;
        scene.end().await;
    });
}

/// Its host is cut off until another takes writes, and back. Its server was started again without `prestart`, and holds a heartbeat of its own.
async fn db1_dies_with_a_heartbeat(scene: &Scene) -> String {
    let cluster = &scene.cluster;
    let db1 = cluster.host("db1");
    // What a client has in flight keeps the server out, and rightly so.
    let paused = scene.writer.pause_between_writes().await;
    // The next one is half a second away then. One of which the cut loses no more than the acknowledgement would be on the next primary, too, and
    // db1 would hold none of its own: no other is sent while one waits.
    next_heartbeat(db1).await;
    cluster.cut_host("db1");
    wait_for("the fence has killed mysqld", LIMIT, async || match db1.is_running(Kind::Mysqld) {
        true => Err("it runs".to_owned()),
        false => Ok(()),
    })
    .await;
    drop(paused);
    let another = |topology: &serde_json::Value| topology["primary"].is_string() && topology["primary"] != "db1";
    let topology = cluster.wait_for_topology("another server takes writes", LIMIT, another).await;
    let primary = topology["primary"].as_str().unwrap_or_default().to_owned();
    cluster.start_mysqld("db1").await;
    let there: String = cluster.host(&primary).value("SELECT @@global.gtid_executed").await;
    let own: String = db1.value(&format!("SELECT GTID_SUBTRACT(@@global.gtid_executed, '{there}')")).await;
    assert_ne!(own, "", "no heartbeat was in flight");
    cluster.heal("db1");
    primary
}

/// The ZooKeeper member that the primary's agent uses goes silent: no role changes, no write fails.
#[test]
#[ignore = "needs root"]
fn silent_zookeeper_member() {
    run("silent_member", async |stage| {
        stage.require_namespaces();
        let scene = Scene::start(&stage, lossless()).await;
        let before = epoch(&scene.cluster).await;
        for member in scene.cluster.members_used_by("db1").await {
            scene.cluster.silence_member("db1", &member);
        }
        // For 6 s: two leases.
        renewed(&scene.cluster, 20).await;
        nothing_happened(scene, before).await;
    });
}

/// The ensemble's leader is killed: no role changes, no write fails, and `check` tells that a member is missing.
#[test]
#[ignore = "needs servers"]
fn zookeeper_leader_killed() {
    run("leader_killed", async |stage| {
        // Longer than an election takes, as it has to be in production.
        let options = lossless().set("*", "zookeeper.session_timeout", "8s").set("*", "zookeeper.op_timeout", "900ms");
        let scene = Scene::start(&stage, options).await;
        let before = epoch(&scene.cluster).await;
        scene.cluster.zookeeper_leader().await.kill(Kind::Zookeeper);
        // Another has been elected.
        renewed(&scene.cluster, 3).await;
        // For 9 s: longer than the lease that the primary had. `check` gives the dead member some of them to answer.
        let (check, ()) = tokio::join!(scene.cluster.verb("db1", &["check", "--json"]), renewed(&scene.cluster, 30));
        assert!(check.has_finding("zookeeper-members", "warn"), "{check:?}");
        nothing_happened(scene, before).await;
    });
}
