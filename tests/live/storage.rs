//! Disks that fill up, and disks that hang.

use serde_json::json;
use support::test_bed::{LIMIT, TestBed, epoch, lossless, renewed};
use support::{Cluster, ClusterOptions, Kind, Unread, run, wait_for};

use super::accounts::wait_for_problem;
use super::eligibility::both_warn;

/// The primary's data disk fills up. The server is fenced, by SIGKILL if necessary, and replaced. It rejoins once
/// space is freed.
#[test]
#[ignore = "needs root"]
fn primary_disk_full() {
    run("disk_full", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            small_disks: Some(400),
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options).await;
        bed.cluster.fill_disk("db1");
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.empty_disk("db1");
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The disk with the primary's data and `state_dir` hangs. The killed mysqld cannot exit until the disk responds.
/// The failover must not wait for that, and the server later rejoins.
#[test]
#[ignore = "needs root"]
fn primary_disk_hangs() {
    run("disk_hangs", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        put_on_one_disk(&cluster, "db1").await;
        let bed = TestBed::of(cluster).await;
        let frozen = bed.cluster.freeze_state_disk("db1");
        let primary = bed.failed_over_from("db1").await;
        assert!(
            bed.cluster.host("db1").is_running(Kind::Mysqld),
            "mysqld exited while its disk hung"
        );
        drop(frozen);
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// Moves the initial primary's data and `state_dir` to one file system, as is usual under `/var/lib`.
async fn put_on_one_disk(cluster: &Cluster, name: &str) {
    let host = cluster.host(name);
    host.stop(Kind::Mysqld).await;
    let script = format!(
        "truncate -s 1G '{disk}.image' && mkfs.ext4 -q '{disk}.image' && \
         mkdir '{disk}' && mount -o loop '{disk}.image' '{disk}' && \
         cp -a --sparse=always '{data}' '{disk}/data' && mount --bind '{disk}/data' '{data}' && \
         mkdir '{disk}/state' && mount --bind '{disk}/state' '{state}'",
        disk = host.folder.join("disk").display(),
        data = host.data_directory().display(),
        state = host.state_directory().display(),
    );
    host.run(&["sh", "-c", &script]);
    cluster.start_mysqld(name).await;
    for replica in cluster.hosts.iter().filter(|host| host.name != name) {
        // The IO thread may have run out of retries.
        replica.execute(&["START REPLICA"]).await;
        cluster.wait_for_replica(&replica.name, name).await;
    }
}

/// The preferred candidate's disk is nearly full. That is reported, and another replica is promoted.
#[test]
#[ignore = "needs root"]
fn a_nearly_full_disk_leaves_the_role_to_another() {
    run("disk_nearly_full", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            small_disks: Some(400),
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options.set("db2", "failover.priority", 200)).await;
        bed.cluster.nearly_fill_disk("db2", 50);
        wait_for_problem(&bed.cluster, "db2", "is nearly full").await;
        both_warn(&bed.cluster, "db2", "is nearly full").await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.end().await;
    });
}

/// The other replica has diverged, and its agent restarts while there is no primary to compare it with. The replica
/// with the nearly full disk must not wait for it.
#[test]
#[ignore = "needs root"]
fn a_nearly_full_disk_does_not_leave_the_role_to_a_diverged_replica() {
    run("disk_last_resort", async |sandbox| {
        sandbox.require_namespaces();
        let options = ClusterOptions {
            small_disks: Some(400),
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;

        let db3 = cluster.host("db3");
        db3.execute(&[
            "SET GLOBAL super_read_only=OFF",
            "CREATE DATABASE errant",
            "SET GLOBAL super_read_only=ON",
        ])
        .await;
        let is_retired = |topology: &serde_json::Value| topology["durability"]["sync"] == json!(["db2"]);
        cluster.wait_for_topology("db3 is retired", LIMIT, is_retired).await;

        cluster.nearly_fill_disk("db2", 50);
        wait_for_problem(cluster, "db2", "is nearly full").await;

        let db2 = cluster.host("db2");
        db2.kill(Kind::Agent);
        db3.kill(Kind::Agent);
        cluster.host("db1").kill(Kind::Mysqld);
        let is_vacant = |topology: &serde_json::Value| topology["primary"].is_null();
        cluster.wait_for_topology("there is no primary", LIMIT, is_vacant).await;

        db3.start(Kind::Agent);
        wait_for("db3 abstains", LIMIT, async || {
            let agent = cluster.tree.get("agents/db3").await?.ok_or("db3 has no agent")?;
            if agent["row"] == "Abstain" && agent["reason"] == "diverged" {
                return Ok(());
            }
            Err(agent.to_string())
        })
        .await;

        db2.start(Kind::Agent);
        let is_promoted = |topology: &serde_json::Value| topology["last_writer"] == "db2";
        cluster.wait_for_topology("db2 is promoted", LIMIT, is_promoted).await;

        // Only db1 can acknowledge the commits of db2.
        cluster.start_mysqld("db1").await;
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}

/// Every `state_dir` is full, and the primary's then becomes read-only. No role changes, and agent restarts and
/// failover still work.
#[test]
#[ignore = "needs root"]
fn state_dir_full() {
    run("state_dir_full", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster
            .hosts
            .iter()
            .for_each(|host| cluster.mount_state_disk(&host.name));
        let bed = TestBed::of(cluster).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster
            .hosts
            .iter()
            .for_each(|host| bed.cluster.fill_state_disk(&host.name));
        let db1 = bed.cluster.host("db1");
        db1.stop(Kind::Agent).await;
        db1.start(Kind::Agent);
        // This outlasts the inherited lease.
        renewed(&bed.cluster, 15).await;
        db1.stop(Kind::Agent).await;
        bed.cluster.protect_state_disk("db1");
        db1.start(Kind::Agent);
        // If the agent failed to start, these renewals would come from a new primary.
        renewed(&bed.cluster, 3).await;
        assert_eq!(epoch(&bed.cluster).await, before, "a role changed");
        db1.kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// With every `state_dir` hung, lease renewal, timely fencing and failover still work. The old primary rejoins once its
/// disk recovers.
#[test]
#[ignore = "needs root"]
fn state_dir_hangs() {
    run("state_dir_hangs", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, lossless().standalone().without_guards()).await;
        cluster
            .hosts
            .iter()
            .for_each(|host| cluster.mount_state_file_system(&host.name));
        let bed = TestBed::of(cluster).await;
        let frozen: Vec<_> = bed
            .cluster
            .hosts
            .iter()
            .map(|host| bed.cluster.freeze_state_disk(&host.name))
            .collect();
        renewed(&bed.cluster, 20).await;
        bed.cluster.cut_zookeeper("db1");
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.heal("db1");
        drop(frozen);
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// Every agent's log reader hangs, like journald on a hung disk. Lease renewal, timely fencing, failover and rejoin
/// still work.
#[test]
#[ignore = "needs root"]
fn nobody_reads_the_log() {
    run("log_unread", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, lossless().standalone().without_guards()).await;
        let _unread: Vec<Unread> = cluster
            .hosts
            .iter()
            .map(|host| Unread::at(&host.log(Kind::Agent)))
            .collect();
        let bed = TestBed::of(cluster).await;
        // This outlasts the lease.
        renewed(&bed.cluster, 15).await;
        bed.cluster.cut_zookeeper("db1");
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.heal("db1");
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}
