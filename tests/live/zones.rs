//! Zone failures.

use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless};
use support::{ClusterOptions, Kind, run};

fn in_zones(hosts: u8, zones: &[(&str, &str)]) -> ClusterOptions {
    let options = ClusterOptions { hosts, ..lossless() };
    zones
        .iter()
        .fold(options, |options, (host, zone)| options.set(host, "zone", *zone))
}

/// Three zones have 2 + 2 + 1 hosts, each with a ZooKeeper member. The primary's zone loses power. The replica in that
/// zone would acknowledge first, so it must not be in the sync set.
#[test]
#[ignore = "needs servers"]
fn zone_of_the_primary_fails() {
    run("room", async |sandbox| {
        let zones = [("db1", "a"), ("db2", "a"), ("db3", "b"), ("db4", "b"), ("db5", "c")];
        let bed = TestBed::start(&sandbox, in_zones(5, &zones)).await;
        let before = epoch(&bed.cluster).await;
        // db2 goes first. If it received a commit that no voter has, it would need a clone.
        for host in ["db2", "db1"] {
            bed.cluster.kill_host(host);
        }
        let primary = bed.failed_over_from("db1").await;
        assert_eq!(epoch(&bed.cluster).await, before + 1);
        // The old primary goes last: its rewind needs db2 to be replicating again.
        for host in ["db2", "db1"] {
            bed.cluster.start_host(host, true).await;
            bed.cluster.comes_back(host, &primary, LIMIT).await;
        }
        at_rest(&bed.cluster, &primary).await;
        bed.end().await;
    });
}

/// While the only remote replica is down, the local one joins the sync set so that commits continue. The cluster
/// neither fails over nor degrades.
#[test]
#[ignore = "needs servers"]
fn primary_zone_acknowledges_while_no_other_zone_does() {
    run("room_steps_in", async |sandbox| {
        let options = in_zones(3, &[("db1", "a"), ("db2", "a"), ("db3", "b")]);
        let bed = TestBed::start(&sandbox, options.standalone()).await;
        let before = epoch(&bed.cluster).await;
        // db2 must join before the cluster degrades, now after 5 s. Setting this earlier could delay adoption.
        bed.cluster.host("db1").configure("degrade.allow_times", 10);
        bed.cluster.host("db1").reload_with("degrade.check_period", "500ms");
        bed.cluster.host("db3").kill(Kind::Mysqld);
        let joined = |topology: &Value| {
            topology["durability"]["sync"]
                .as_array()
                .is_some_and(|s| s.contains(&json!("db2")))
        };
        let topology = bed
            .cluster
            .wait_for_topology("db2 joins the sync set", LIMIT, joined)
            .await;
        assert_eq!(topology["durability"]["degraded"], false, "{topology}");
        bed.writer.wait_for_acknowledged(50).await;
        bed.cluster.start_mysqld("db3").await;
        at_rest(&bed.cluster, "db1").await;
        bed.writer.wait_for_acknowledged(50).await;
        assert_eq!(epoch(&bed.cluster).await, before);
        bed.end().await;
    });
}
