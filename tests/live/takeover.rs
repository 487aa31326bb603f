//! Tests `failover.fast_takeover` (`docs/guides/fast-takeover.md`).

use std::time::{Duration, Instant};

use support::test_bed::{TestBed, at_rest, epoch, lossless, nothing_happened, renewed, steady_state_published};
use support::{ClusterOptions, Direction, Follow, Kind, Span, Writer, WriterOptions, run};
use tokio::time::sleep;

/// The lease TTL. It is long, so that a takeover cannot be mistaken for an expired lease.
const TTL: Duration = Duration::from_secs(10);

/// Long enough for a takeover, and too short for the lease to expire.
const STALL: Duration = Duration::from_secs(3);

fn options() -> ClusterOptions {
    lossless().long_lease().set("*", "failover.fast_takeover", true)
}

/// Waits until every replica could vote, and returns just after a renewal.
async fn ready(bed: &TestBed, primary: &str) {
    let names = bed.cluster.hosts.iter().map(|host| host.name.as_str());
    steady_state_published(
        &bed.cluster,
        primary,
        &names.filter(|name| *name != primary).collect::<Vec<_>>(),
    )
    .await;
}

/// Waits for a fast takeover from `old`, prints the write gap, and returns the new primary.
async fn taken_over(bed: &TestBed, old: &str, since: Instant) -> String {
    let primary = bed.failed_over_from(old).await;
    let gap = bed.writer.so_far().longest_gap_since(since).length();
    let history = bed
        .cluster
        .subcommand(&primary, &["history"])
        .await
        .expect_code(0)
        .stdout;
    let record = bed
        .cluster
        .tree
        .get(&format!("history/{}", epoch(&bed.cluster).await))
        .await;
    let record = record.ok().flatten().expect("the role change is recorded");
    println!("write gap: {} ms; phases: {}", gap.as_millis(), record["phases"]);
    assert!(
        record["cause"] == "fast_takeover" && history.contains("fast_takeover"),
        "{record}\n{history}"
    );
    primary
}

/// Kills the primary's host `KILLS` times. The first kill follows a renewal, which is the slowest case.
async fn hosts_die(bed: TestBed, with_zookeeper_leader: bool) {
    let cluster = &bed.cluster;
    let mut primary = "db1".to_owned();
    for round in 0..std::env::var("KILLS").map_or(1, |kills| kills.parse::<u64>().expect("a number")) {
        let leader = cluster.zookeeper_leader().await.name.clone();
        if (primary == leader) != with_zookeeper_leader {
            let follower = if leader == "db1" { "db2" } else { "db1" };
            primary = if with_zookeeper_leader {
                leader
            } else {
                follower.to_owned()
            };
            cluster
                .subcommand(&primary, &["promote", &primary])
                .await
                .expect_code(0);
            at_rest(cluster, &primary).await;
        }
        let mut clients = Vec::new();
        for host in cluster.hosts.iter().filter(|host| host.name != primary) {
            if cluster.members_used_by(&host.name).await.contains(&primary) {
                clients.push(&host.name);
            }
        }
        println!("killing {primary}; ZooKeeper leader: {with_zookeeper_leader}; its ZooKeeper clients: {clients:?}");
        let since = Instant::now();
        ready(&bed, &primary).await;
        sleep(Duration::from_millis(round * 400 % 1000)).await;
        cluster.kill_host(&primary);
        let next = taken_over(&bed, &primary, since).await;
        cluster.start_host(&primary, true).await;
        bed.returns(&primary, &next).await;
        cluster.wait_for_ensemble().await;
        primary = next;
    }
    bed.end().await;
}

#[test]
#[ignore = "needs root"]
fn dead_host_is_replaced_within_its_lease() {
    run("takeover", async |sandbox| {
        sandbox.require_namespaces();
        hosts_die(TestBed::start(&sandbox, options()).await, false).await;
    });
}

#[test]
#[ignore = "needs root"]
fn dead_host_was_the_zookeeper_leader() {
    run("takeover_leader", async |sandbox| {
        sandbox.require_namespaces();
        hosts_die(TestBed::start(&sandbox, options()).await, true).await;
    });
}

/// mysqld and its agent die together, and the kernel answers with resets.
#[test]
#[ignore = "needs servers"]
fn stopped_container_is_replaced_within_its_lease() {
    run("takeover_container", async |sandbox| {
        let bed = TestBed::start(&sandbox, options().standalone()).await;
        let since = Instant::now();
        ready(&bed, "db1").await;
        bed.cluster.host("db1").kill_all();
        let primary = taken_over(&bed, "db1", since).await;
        bed.cluster.start_host("db1", true).await;
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// Clients still reach the old primary, but none of their commits is acknowledged, even after the partition ends. It is
/// then fenced and rewound. See `docs/internals/hazards.md#22-restored-acknowledgements`.
#[test]
#[ignore = "needs root"]
fn isolated_primary_acknowledges_nothing() {
    run("takeover_isolated", async |sandbox| {
        sandbox.require_namespaces();
        let mut bed = TestBed::start(&sandbox, options().standalone()).await;
        let cluster = &bed.cluster;
        let direct = WriterOptions {
            workers: 4,
            follow: Follow::Fixed("db1".into()),
            ..WriterOptions::default()
        };
        let (early, since) = (Writer::start(cluster, direct.clone()), Instant::now());
        ready(&bed, "db1").await;
        for replica in ["db2", "db3"] {
            cluster.cut_mysql("db1", replica, &[Direction::In, Direction::Out]);
        }
        cluster.cut_zookeeper("db1");
        let cut = Instant::now();
        let primary = taken_over(&bed, "db1", since).await;
        let late = Writer::start(cluster, direct);
        sleep(Duration::from_millis(500)).await;
        cluster.heal("db1");
        bed.returns("db1", &primary).await;
        let late = late.stop().await;
        let (acknowledged, _, unknown) = late.counts();
        assert_eq!(acknowledged, 0);
        assert!(
            unknown > 0,
            "no commit blocked, so db1 was not writable after the takeover"
        );
        bed.remember(early.stop().await);
        bed.exempt_from_writer_check(
            "db1",
            Span {
                from: cut,
                to: cut + TTL,
            },
        );
        bed.end().await;
    });
}

/// Each fault delays a renewal. See `docs/internals/hazards.md#23-needless-takeover`.
#[test]
#[ignore = "needs root"]
fn reachable_primary_is_not_deposed() {
    run("takeover_needless", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        ready(&bed, "db1").await;

        // The agent restarts while one replica has a bad link.
        cluster.cut_mysql("db2", "db1", &[Direction::In, Direction::Out]);
        db1.kill(Kind::Agent);
        sleep(STALL).await;
        let pre_vote = async |name| cluster.tree.get(name).await.ok().flatten().expect("a record")["suspects"].is_i64();
        assert_eq!(
            (pre_vote("agents/db2").await, pre_vote("agents/db3").await),
            (true, false)
        );
        db1.start(Kind::Agent);
        cluster.heal("db2");
        renewed(cluster, 2).await;

        // The host is so busy that only its kernel responds.
        let stalled = [Kind::Agent, Kind::Mysqld];
        stalled.into_iter().for_each(|kind| db1.pause(kind));
        sleep(STALL).await;
        stalled.into_iter().for_each(|kind| db1.resume(kind));
        renewed(cluster, 2).await;

        // ZooKeeper's leader hangs, and the others elect a new one.
        cluster.zookeeper_leader().await.pause(Kind::Zookeeper);
        renewed(cluster, 3).await;
        nothing_happened(bed, before).await;
    });
}
