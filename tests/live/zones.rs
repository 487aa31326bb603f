//! m4: zone failures.

use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless};
use support::{ClusterOptions, Kind, run};

fn in_zones(hosts: u8, zones: &[(&str, &str)]) -> ClusterOptions {
    let options = ClusterOptions { hosts, ..lossless() };
    zones.iter().fold(options, |options, (host, zone)| options.set(host, "zone", *zone))
}

/// Three zones have 2 + 2 + 1 hosts, each with a ZooKeeper member. The primary's zone loses power. The replica in that
/// zone would acknowledge first, so it must not be in the sync set.
#[test]
#[ignore = "needs servers"]
fn zone_of_the_primary_fails() {
    run("room", async |stage| {
        let zones = [("db1", "a"), ("db2", "a"), ("db3", "b"), ("db4", "b"), ("db5", "c")];
        let scene = TestBed::start(&stage, in_zones(5, &zones)).await;
        let before = epoch(&scene.cluster).await;
        for host in ["db1", "db2"] {
            scene.cluster.kill_host(host);
        }
        let primary = scene.failed_over_from("db1").await;
        assert_eq!(epoch(&scene.cluster).await, before + 1);
        // The old primary goes last: its rewind needs db2 to be replicating again.
        for host in ["db2", "db1"] {
            scene.cluster.start_host(host, true).await;
            scene.cluster.comes_back(host, &primary, LIMIT).await;
        }
        at_rest(&scene.cluster, &primary).await;
        scene.end().await;
    });
}

/// While the only remote replica is down, the local one joins the sync set so that commits continue. The cluster
/// neither fails over nor degrades.
#[test]
#[ignore = "needs servers"]
fn primary_zone_acknowledges_while_no_other_zone_does() {
    run("room_steps_in", async |stage| {
        let options = in_zones(3, &[("db1", "a"), ("db2", "a"), ("db3", "b")]);
        let scene = TestBed::start(&stage, options.standalone()).await;
        let before = epoch(&scene.cluster).await;
        // db2 must join before the cluster degrades, now after 5 s. Setting this earlier could delay adoption.
        scene.cluster.host("db1").reload_with("degrade.check_period", "500ms");
        scene.cluster.host("db3").kill(Kind::Mysqld);
        let joined =
            |topology: &Value| topology["durability"]["sync"].as_array().is_some_and(|s| s.contains(&json!("db2")));
        let topology = scene.cluster.wait_for_topology("db2 joins the sync set", LIMIT, joined).await;
        assert_eq!(topology["durability"]["degraded"], false, "{topology}");
        scene.writer.wait_for_acknowledged(50).await;
        scene.cluster.start_mysqld("db3").await;
        at_rest(&scene.cluster, "db1").await;
        scene.writer.wait_for_acknowledged(50).await;
        assert_eq!(epoch(&scene.cluster).await, before);
        scene.end().await;
    });
}
