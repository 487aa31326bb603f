//! ZooKeeper becomes unreachable for all hosts, or only for the primary (`docs/internals/protocol.md#failsafe`).

use std::time::Duration;

use mysql_ha_agent::os::clock::now;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lasting, lossless, nothing_happened, renewed};
use support::{Cluster, ClusterOptions, Direction, Kind, run, wait_for};

use super::documented;
use super::guard::{closes, in_time, lease_of};
use super::operator::history;
use super::readme::printed_sql;

/// A longer session timeout than usual. With the longer heartbeat timeout it allows a failsafe window of over 5 s, which
/// a busy test machine needs.
const T: Duration = Duration::from_secs(7);

fn options() -> ClusterOptions {
    lossless()
        .set("*", "zookeeper.session_timeout", "7s")
        .set("*", "heartbeat.timeout", "1900ms")
}

/// The session timeout of [`without_failsafe`], which need not cover a failsafe window.
const SHORT: Duration = Duration::from_secs(4);

fn without_failsafe() -> ClusterOptions {
    in_time(lossless().standalone()).set("*", "failover.failsafe", false)
}

fn kill_ensemble(cluster: &Cluster) {
    for member in &cluster.members {
        member.kill(Kind::Zookeeper);
    }
}

/// Restarts every ZooKeeper member with its existing data.
fn start_ensemble(cluster: &Cluster) {
    for member in &cluster.members {
        member.start(Kind::Zookeeper);
    }
}

/// Asserts that a ZooKeeper outage longer than the session timeout fails no write and changes no role.
async fn assert_outage_is_harmless(bed: TestBed, lost: impl Fn(&Cluster), back: impl Fn(&Cluster)) {
    let before = epoch(&bed.cluster).await;
    lost(&bed.cluster);
    // Twice the lease TTL, and past the 10 s after which the agents slow their reconnects.
    tokio::time::sleep(lasting(T * 2)).await;
    // Writes still succeed without ZooKeeper.
    bed.writer.wait_for_acknowledged(100).await;
    let check = bed.cluster.subcommand("db1", &["check", "--json"]).await;
    assert!(check.stdout.contains("lease allows writes"), "{}", check.stdout);
    back(&bed.cluster);
    renewed(&bed.cluster, 10).await;
    at_rest(&bed.cluster, "db1").await;
    nothing_happened(bed, before).await;
}

/// ZooKeeper restores the sessions from disk, whichever member becomes its leader.
#[test]
#[ignore = "needs servers"]
fn the_whole_ensemble_killed_and_started_again() {
    run("ensemble_killed", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        assert_outage_is_harmless(bed, kill_ensemble, start_ensemble).await;
    });
}

/// Every member stalls, as on hung storage. TCP connections stay open.
#[test]
#[ignore = "needs servers"]
fn the_whole_ensemble_frozen() {
    run("ensemble_frozen", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let freeze = |cluster: &Cluster| cluster.members.iter().for_each(|member| member.pause(Kind::Zookeeper));
        let thaw = |cluster: &Cluster| cluster.members.iter().for_each(|member| member.resume(Kind::Zookeeper));
        assert_outage_is_harmless(bed, freeze, thaw).await;
    });
}

/// The replicas briefly lose the primary just when they would stop their IO threads for a dead one. They must resume
/// without ZooKeeper as soon as it responds.
#[test]
#[ignore = "needs root"]
fn primary_briefly_unreachable_during_a_zookeeper_outage() {
    run("outage_and_a_moment", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options().standalone()).await;
        let before = epoch(&bed.cluster).await;
        kill_ensemble(&bed.cluster);
        // Reach the interval from T − P to T after the last renewal.
        tokio::time::sleep(T * 4 / 10).await;
        for replica in ["db2", "db3"] {
            bed.cluster.cut_mysql("db1", replica, &[Direction::In, Direction::Out]);
        }
        // Long enough for two failed connection checks and two missed heartbeats.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        bed.cluster.heal("db1");
        // At 100 writes per second this outlasts the lease, after which no replica stops its IO thread.
        bed.writer.wait_for_acknowledged(500).await;
        start_ensemble(&bed.cluster);
        renewed(&bed.cluster, 10).await;
        at_rest(&bed.cluster, "db1").await;
        nothing_happened(bed, before).await;
    });
}

/// The ensemble runs but is unreachable, so every session expires and `master` disappears.
#[test]
#[ignore = "needs root"]
fn the_whole_ensemble_cut_off_from_all() {
    run("ensemble_cut_off", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options().standalone()).await;
        let cut = |cluster: &Cluster| cluster.hosts.iter().for_each(|host| cluster.cut_zookeeper(&host.name));
        let heal = |cluster: &Cluster| cluster.hosts.iter().for_each(|host| cluster.heal(&host.name));
        assert_outage_is_harmless(bed, cut, heal).await;
    });
}

/// Only the primary loses ZooKeeper. The others fence it while they still acknowledge, and before they promote. Its
/// mysqld survives and rejoins without errant transactions.
#[test]
#[ignore = "needs root"]
fn isolated_primary_is_fenced_by_the_others() {
    run("closed_by_others", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options().standalone()).await;
        let db1 = bed.cluster.host("db1");
        let mysqld = db1.pid(Kind::Mysqld);
        bed.cluster.cut_zookeeper("db1");
        let primary = bed.failed_over_from("db1").await;
        bed.cluster.heal("db1");
        bed.cluster.comes_back("db1", &primary, LIMIT).await;
        let log = bed.cluster.host(&primary).log_tail(Kind::Agent, 400);
        assert!(
            !log.contains("reason=frozen_early"),
            "IO threads were stopped early for a reachable host: {log}"
        );
        assert!(
            db1.is_running(Kind::Mysqld) && db1.pid(Kind::Mysqld) == mysqld,
            "mysqld was killed"
        );
        at_rest(&bed.cluster, &primary).await;
        bed.end().await;
    });
}

/// One replica cannot elect a successor, so it must not fence the primary. The agent of db3 stays registered for a
/// moment after the lease has expired.
#[test]
#[ignore = "needs root"]
fn only_one_replica_reaches_zookeeper() {
    run("one_replica_connected", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options().standalone()).await;
        let cut = |cluster: &Cluster| ["db1", "db3"].iter().for_each(|host| cluster.cut_zookeeper(host));
        let heal = |cluster: &Cluster| ["db1", "db3"].iter().for_each(|host| cluster.heal(host));
        assert_outage_is_harmless(bed, cut, heal).await;
    });
}

/// Both replicas can vote, but neither may be promoted, so they must not fence the primary.
#[test]
#[ignore = "needs root"]
fn only_replicas_that_cannot_be_promoted_reach_zookeeper() {
    run("no_candidate_connected", async |sandbox| {
        sandbox.require_namespaces();
        let no_candidate =
            options()
                .standalone()
                .set("db2", "failover.priority", 0)
                .set("db3", "failover.mode", "manual");
        let bed = TestBed::start(&sandbox, no_candidate).await;
        let cut = |cluster: &Cluster| cluster.cut_zookeeper("db1");
        let heal = |cluster: &Cluster| cluster.heal("db1");
        assert_outage_is_harmless(bed, cut, heal).await;
    });
}

/// In manual mode, the replicas leave a writing primary alone only until an operator asks for a promotion.
#[test]
#[ignore = "needs root"]
fn promote_replaces_a_primary_that_writes_without_zookeeper() {
    run("promote_without_lease", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options().standalone().set("*", "failover.mode", "manual")).await;
        let cluster = &bed.cluster;

        cluster.cut_zookeeper("db1");
        tokio::time::sleep(T * 2).await;
        bed.writer.wait_for_acknowledged(100).await;

        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        cluster.heal("db1");
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

/// The replicas find the primary's host dead and stop their IO threads before its session expires. The failsafe
/// window then adds no delay.
#[test]
#[ignore = "needs root"]
fn replicas_stop_io_threads_early_for_a_dead_host() {
    run("frozen_early", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, options()).await;
        bed.cluster.kill_host("db1");
        bed.failed_over_from("db1").await;
        for replica in ["db2", "db3"] {
            let log = bed.cluster.host(replica).log_tail(Kind::Agent, 200);
            assert!(log.contains("reason=frozen_early"), "{log}");
        }
        let history = history(&bed.cluster, 2).await;
        println!("phases: {}", history["phases"]);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn without_ensemble_and_replicas_it_is_read_only_within_the_session_timeout() {
    run("all_gone", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, in_time(options().standalone())).await;
        let db1 = bed.cluster.host("db1");
        kill_ensemble(&bed.cluster);
        // Past the lease TTL, only the failsafe keeps db1 writable. Then cut off its acknowledgements too.
        tokio::time::sleep(T * 5 / 4).await;
        bed.writer.wait_for_acknowledged(100).await;
        bed.cluster.cut_host("db1");
        let gone = now();
        let (last_open, _) = closes(db1).await;
        let until = lease_of(&bed.cluster, db1);
        assert!(
            until <= gone + T,
            "allowed to write {:?} longer than the session timeout",
            until.since(gone + T)
        );
        assert!(
            last_open <= until,
            "writable {:?} after the deadline",
            last_open.since(until)
        );
        start_ensemble(&bed.cluster);
        bed.cluster.heal("db1");
        // Until writes resume, `topology` may predate the outage.
        bed.writer.wait_for_acknowledged(20).await;
        let topology = bed
            .cluster
            .wait_for_topology("a server is writable", LIMIT, |topology| {
                topology["primary"].is_string()
            })
            .await;
        let primary = topology["primary"].as_str().unwrap_or_default().to_owned();
        for host in &bed.cluster.hosts {
            if host.name != primary {
                bed.cluster.comes_back(&host.name, &primary, LIMIT).await;
            }
        }
        bed.end().await;
    });
}

/// Runs the documented procedure for enabling writes during a long ZooKeeper outage. No write is lost.
#[test]
#[ignore = "needs servers"]
fn manual_writes_without_zookeeper() {
    run("by_hand", async |sandbox| {
        let bed = TestBed::start(&sandbox, without_failsafe()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        kill_ensemble(cluster);
        closes(db1).await;
        for host in &cluster.hosts {
            host.stop(Kind::Guard).await;
            host.stop(Kind::Agent).await;
        }
        let statements = printed_sql(documented::MANUAL_WRITES);
        db1.execute(&statements.iter().map(String::as_str).collect::<Vec<_>>())
            .await;
        bed.writer.wait_for_acknowledged(100).await;
        start_ensemble(cluster);

        // The guide follows only new lines of the log, because the previous agent has logged the same.
        let announcements = || {
            let log = db1.log_tail(Kind::Agent, usize::MAX);
            log.matches("INFO primary of epoch").count()
        };
        let earlier = announcements();
        db1.start(Kind::Agent);
        wait_for("the new agent logs that it is the primary", LIMIT, async || {
            if announcements() > earlier {
                Ok(())
            } else {
                Err(db1.log_tail(Kind::Agent, 1))
            }
        })
        .await;

        db1.start(Kind::Guard);
        for other in ["db2", "db3"] {
            cluster.start_agent(other);
        }
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// With `failover.failsafe: false`, as in `async` mode, the primary is read-only when its lease expires.
#[test]
#[ignore = "needs servers"]
fn without_the_failsafe_a_zookeeper_outage_fences_the_primary() {
    run("no_failsafe", async |sandbox| {
        let bed = TestBed::start(&sandbox, without_failsafe()).await;
        let db1 = bed.cluster.host("db1");
        kill_ensemble(&bed.cluster);
        let gone = now();
        let (last_open, _) = closes(db1).await;
        assert!(
            last_open <= gone + SHORT,
            "writable {:?} after the session timeout",
            last_open.since(gone + SHORT)
        );
        start_ensemble(&bed.cluster);
        bed.writer.wait_for_acknowledged(50).await;
        bed.end().await;
    });
}
