//! A primary whose commits block read-only is contained, and killed only for a successor
//! (`docs/internals/protocol.md#containment`). `stalls.rs` has the generated cases.

use std::time::Instant;

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, two_leases_pass};
use support::{Cluster, Follow, Host, Kind, Writer, WriterOptions, run, wait_for};

/// Waits until the agent or the guard has logged a containment.
async fn is_contained(host: &Host, by: Kind) {
    wait_for(&format!("{} is contained", host.name), LIMIT, async || {
        match host.log_tail(by, 50) {
            log if log.contains("\"contained\"") => Ok(()),
            log => Err(log),
        }
    })
    .await;
}

/// `offline_mode` stops neither the application nor the replicas. See `docs/internals/hazards.md#35-privileged-writers`.
#[test]
#[ignore = "needs root"]
fn privileged_clients_of_a_replaced_primary_get_no_acknowledgement() {
    run("contained_admins", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().default_timing().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        db1.execute(&["GRANT CONNECTION_ADMIN ON *.* TO app"]).await;
        let stubborn = Writer::start(
            cluster,
            WriterOptions {
                follow: Follow::Fixed("db1".into()),
                ..Default::default()
            },
        );
        stubborn.wait_for_acknowledged(20).await;

        // The test's clients still reach db1.
        cluster.cut_zookeeper("db1");
        for replica in ["db2", "db3"] {
            cluster.cut_mysql("db1", replica, &support::Direction::BOTH);
        }
        is_contained(db1, Kind::Agent).await;
        is_contained(db1, Kind::Guard).await;
        let contained = Instant::now();
        let next = bed.failed_over_from("db1").await;
        assert!(db1.is_running(Kind::Mysqld), "db1 cannot know of its successor yet");

        cluster.heal("db1");
        bed.returns("db1", &next).await;
        let written = stubborn.stop().await;
        assert_eq!(written.acknowledged_after(contained), 0);
        let mut bed = bed;
        bed.remember(written);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_restarted_agent_resumes_what_the_guard_has_contained() {
    run("contained_by_guard", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().default_timing().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        ["db2", "db3"].into_iter().for_each(|name| cluster.freeze_host(name));
        db1.kill(Kind::Agent);
        is_contained(db1, Kind::Guard).await;
        db1.kill(Kind::Guard);

        db1.start(Kind::Agent);
        wait_for("db1 is writable", LIMIT, async || {
            db1.is_writable().await?.ok_or("no".into())
        })
        .await;
        ["db2", "db3"].into_iter().for_each(|name| cluster.thaw_host(name));
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before);
        bed.end().await;
    });
}

/// ZooKeeper stays away for longer than an election of its leader takes, so that the lease certainly ends.
#[test]
#[ignore = "needs root"]
fn a_pair_survives_the_loss_of_its_replica_together_with_zookeeper() {
    run("contained_pair", async |sandbox| {
        sandbox.require_namespaces();
        let options = lossless().default_timing().set("*", "degrade.allow_times", 3);
        let mut cluster = Cluster::start(&sandbox, options).await;
        cluster.hosts.pop().unwrap().kill(Kind::Mysqld);
        let bed = TestBed::of(cluster).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        cluster.host("db3").pause(Kind::Zookeeper);
        cluster.kill_host("db2");
        is_contained(db1, Kind::Agent).await;
        cluster.host("db3").resume(Kind::Zookeeper);

        cluster
            .wait_for_topology("the cluster degrades", LIMIT, |it| it["durability"]["degraded"] == true)
            .await;
        assert_eq!(epoch(cluster).await, before);
        bed.end().await;
    });
}

/// The replicas have received every waiting commit, so only their login is missing.
#[test]
#[ignore = "needs root"]
fn replicas_with_a_long_retry_interval_return_after_a_containment() {
    run("contained_slow_retry", async |sandbox| {
        sandbox.require_namespaces();
        let options = lossless()
            .default_timing()
            .standalone()
            .set("*", "degrade.allow_times", 0);
        let cluster = Cluster::start(&sandbox, options).await;
        for replica in &cluster.hosts[1..] {
            let change = "CHANGE REPLICATION SOURCE TO SOURCE_CONNECT_RETRY = 3600";
            replica.execute(&["STOP REPLICA", change, "START REPLICA"]).await;
        }
        let bed = TestBed::of(cluster).await;
        let replicas = &bed.cluster.hosts[1..];

        bed.cluster.members[0].pause(Kind::Zookeeper);
        replicas.iter().for_each(|replica| replica.pause(Kind::Mysqld));
        is_contained(bed.cluster.host("db1"), Kind::Agent).await;

        replicas.iter().for_each(|replica| replica.resume(Kind::Mysqld));
        bed.cluster.members[0].resume(Kind::Zookeeper);
        bed.writer.wait_for_acknowledged(20).await;
        at_rest(&bed.cluster, "db1").await;
        bed.end().await;
    });
}

/// A new login takes seconds on a link that loses packets.
#[test]
#[ignore = "needs root"]
fn replicas_stay_connected_through_a_containment() {
    const DUMP_THREADS: &str = "SELECT GROUP_CONCAT(ID ORDER BY ID) FROM performance_schema.processlist \
                                WHERE COMMAND LIKE 'Binlog Dump%'";

    run("contained_replicas", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().default_timing().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let replicas = &cluster.hosts[1..];
        let before = (epoch(cluster).await, db1.value::<String>(DUMP_THREADS).await);

        cluster.members[0].pause(Kind::Zookeeper);
        replicas.iter().for_each(|replica| replica.pause(Kind::Mysqld));
        is_contained(db1, Kind::Agent).await;
        replicas.iter().for_each(|replica| replica.resume(Kind::Mysqld));
        wait_for(
            "the replicas' acknowledgement lets read-only take effect",
            LIMIT,
            async || {
                let is_read_only: bool = db1.value("SELECT @@global.read_only").await;
                is_read_only.ok_or("not yet".to_owned())
            },
        )
        .await;

        two_leases_pass().await;
        cluster.members[0].resume(Kind::Zookeeper);
        bed.writer.wait_for_acknowledged(20).await;
        at_rest(cluster, "db1").await;
        assert_eq!((epoch(cluster).await, db1.value(DUMP_THREADS).await), before);
        bed.end().await;
    });
}
