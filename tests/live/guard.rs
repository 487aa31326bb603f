//! The guard fences when the agent is killed, hangs or never restarts.

use std::time::Duration;

use mysql_ha_agent::os::clock::now;
use mysql_ha_agent::os::files::lease_file;
use mysql_ha_core::model::time::Moment;
use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, steady_state_published, two_leases_pass};
use support::{Cluster, ClusterOptions, Host, Kind, assert_nothing_lost, run, wait_for};

/// `fencing.budget` of [`in_time`].
const BUDGET: Duration = Duration::from_secs(1);

/// Raises the budget for tests that assert on fencing deadlines. A busy machine can starve the agent and the guard of
/// CPU for almost a second, just as the lease expires.
pub(super) fn in_time(options: ClusterOptions) -> ClusterOptions {
    options.set("*", "fencing.budget", "1s")
}

/// Like `in_time`, with a single ZooKeeper server.
fn guard_in_time() -> ClusterOptions {
    in_time(lossless().standalone())
}

/// Waits until the agent of `host` publishes whether a guard runs beside it.
pub(super) async fn sees_guard(cluster: &Cluster, host: &str, runs: bool) {
    wait_for(
        &format!("the agent of {host} reports its guard as running: {runs}"),
        LIMIT,
        async || {
            let agent = cluster.tree.get(&format!("agents/{host}")).await?.ok_or("no agent")?;
            if agent["guard"] == Value::Bool(runs) {
                Ok(())
            } else {
                Err(agent["guard"].to_string())
            }
        },
    )
    .await;
}

/// Returns the lease deadline from the file that the guard reads.
pub(crate) fn lease_of(cluster: &Cluster, host: &Host) -> Moment {
    let path = host
        .log(Kind::Guard)
        .with_file_name("run")
        .join(format!("{}-{}.lease", cluster.options.name, host.name));
    let state = lease_file::read(&path)
        .expect("the lease file is readable and valid")
        .expect("the entry exists");
    state.until.expect("the primary holds a lease")
}

/// Waits until the server is read-only or dead. Returns when the last query that found it writable was sent, and when
/// it was first seen fenced.
pub(crate) async fn closes(host: &Host) -> (Moment, Moment) {
    let mut last_open = Moment(0);
    let closed = wait_for(
        &format!("the server of {} is read-only", host.name),
        LIMIT,
        async || {
            let asked = now();
            match host.try_query::<(bool,)>("SELECT @@global.super_read_only").await {
                Ok(rows) if rows.first().is_some_and(|row| !row.0) => {
                    last_open = asked;
                    Err("the server is writable".to_owned())
                }
                Ok(_) => Ok(now()),
                Err(_) if !host.is_running(Kind::Mysqld) => Ok(now()),
                // A fence can block logins, but that does not prove read-only.
                Err(failure) => Err(failure),
            }
        },
    )
    .await;
    (last_open, closed)
}

/// Waits until the guard logs its fence. `super_read_only` already reads ON while the statement is blocked.
async fn guard_fenced(host: &Host) {
    wait_for(&format!("the guard of {} logs a fence", host.name), LIMIT, async || {
        let log = host.log_tail(Kind::Guard, 30);
        if log.contains("event=\"fenced\"") {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await;
}

/// The guard fences within the last `fencing.budget` of the lease, before another server becomes writable.
#[test]
#[ignore = "needs servers"]
fn agent_killed_and_kept_down() {
    run("agent_kept_down", async |sandbox| {
        let bed = TestBed::start(&sandbox, guard_in_time()).await;
        let db1 = bed.cluster.host("db1");
        db1.kill(Kind::Agent);
        let until = lease_of(&bed.cluster, db1);
        let (last_open, closed) = closes(db1).await;
        assert!(
            closed >= until - BUDGET,
            "fenced {:?} too early",
            (until - BUDGET).since(closed)
        );
        assert!(
            last_open <= until,
            "writable {:?} after the lease expired",
            last_open.since(until)
        );
        guard_fenced(db1).await;
        let primary = bed.failed_over_from("db1").await;
        // The restarted agent must not mistake the guard's fence for a manual read-only.
        db1.start(Kind::Agent);
        at_rest(&bed.cluster, &primary).await;
        bed.end().await;
    });
}

/// The host is partitioned, so a remote fence is impossible and only the guard can act.
#[test]
#[ignore = "needs root"]
fn agent_killed_on_a_host_that_is_cut_off() {
    run("agent_cut_off", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, guard_in_time()).await;
        let db1 = bed.cluster.host("db1");
        let until = lease_of(&bed.cluster, db1);
        db1.kill(Kind::Agent);
        bed.cluster.cut_host("db1");
        let until = until.max(lease_of(&bed.cluster, db1));
        let (last_open, _) = closes(db1).await;
        assert!(
            last_open <= until,
            "writable {:?} after the lease expired",
            last_open.since(until)
        );
        guard_fenced(db1).await;
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// The guard fences for a hung agent. Once resumed, the agent rejoins its server as a replica.
#[test]
#[ignore = "needs servers"]
fn agent_frozen() {
    run("agent_frozen", async |sandbox| {
        let bed = TestBed::start(&sandbox, guard_in_time()).await;
        let db1 = bed.cluster.host("db1");
        db1.pause(Kind::Agent);
        let until = lease_of(&bed.cluster, db1);
        let (last_open, closed) = closes(db1).await;
        assert!(
            closed >= until - BUDGET && last_open <= until,
            "{last_open:?} {closed:?} {until:?}"
        );
        guard_fenced(db1).await;
        let primary = bed.failed_over_from("db1").await;
        db1.resume(Kind::Agent);
        at_rest(&bed.cluster, &primary).await;
        bed.end().await;
    });
}

/// The agent resumes after the guard's fence but before a takeover, so it may still renew its lease. Either it enables
/// writes again or another server is promoted. The fence must not be mistaken for a manual read-only.
#[test]
#[ignore = "needs servers"]
fn agent_frozen_and_back_before_another_takes_over() {
    run("agent_back_late", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        // A commit left waiting after the replicas stop their IO threads would force a SIGKILL.
        let paused = bed.writer.pause_between_writes().await;
        db1.pause(Kind::Agent);
        closes(db1).await;
        db1.resume(Kind::Agent);
        drop(paused);
        bed.writer.wait_for_acknowledged(50).await;
        let topology = bed
            .cluster
            .wait_for_topology("a server is writable", LIMIT, |topology| {
                topology["primary"].is_string()
            })
            .await;
        at_rest(&bed.cluster, topology["primary"].as_str().unwrap_or_default()).await;
        bed.end().await;
    });
}

/// The agent *and* the guard are paused on a partitioned host. The server stays writable but cannot acknowledge
/// commits. It is fenced within a second after they resume.
#[test]
#[ignore = "needs root"]
fn agent_and_guard_frozen_and_thawed() {
    run("both_frozen", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        // A commit in flight during the partition would become errant.
        let paused = bed.writer.pause_between_writes().await;
        db1.pause(Kind::Agent);
        db1.pause(Kind::Guard);
        bed.cluster.cut_host("db1");
        drop(paused);
        let primary = bed.failed_over_from("db1").await;
        assert!(
            db1.is_writable().await.expect("db1 answers"),
            "db1 was fenced although no process could fence it"
        );
        let thawed = now();
        db1.resume(Kind::Guard);
        db1.resume(Kind::Agent);
        let (last_open, _) = closes(db1).await;
        assert!(
            last_open <= thawed + Duration::from_secs(1),
            "writable {:?} after resuming",
            last_open.since(thawed)
        );
        bed.cluster.heal("db1");
        bed.cluster
            .wait_for_topology("the roles are unchanged", LIMIT, |topology| {
                topology["primary"] == primary.as_str()
            })
            .await;
        // Skip the single-writer check in `end`: db1 stayed writable, though it acknowledged nothing.
        let written = bed.writer.stop().await;
        bed.probe.stop().await;
        assert_nothing_lost(&bed.cluster, &written).await;
    });
}

/// During a pause, a ZooKeeper outage longer than the session timeout causes no fence. Nor does a guard restart or an
/// equally long absence of the agent.
#[test]
#[ignore = "needs root"]
fn paused_neither_agent_nor_guard_fences() {
    run("pause_guarded", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        cluster.subcommand("db2", &["pause"]).await.expect_code(0);
        // `pause` may see the extended lease before the primary does. Cut off then, the primary would use the old one.
        renewed(cluster, 1).await;
        for host in &cluster.hosts {
            cluster.cut_zookeeper(&host.name);
        }
        two_leases_pass().await;
        let db1 = cluster.host("db1");
        db1.kill(Kind::Guard);
        db1.start(Kind::Guard);
        db1.kill(Kind::Agent);
        two_leases_pass().await;
        bed.writer.wait_for_acknowledged(50).await;
        for kind in [Kind::Agent, Kind::Guard] {
            let log = db1.log_tail(kind, 1000);
            assert!(log.contains("event=") && !log.contains("event=\"fenc"), "{log}");
        }
        db1.start(Kind::Agent);
        for host in &cluster.hosts {
            cluster.heal(&host.name);
        }
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before, "a role changed during the pause");
        cluster.subcommand("db3", &["resume"]).await.expect_code(0);
        let (_, written) = bed.end().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0), "writes failed during the pause");
    });
}

/// A missing guard is only reported. Its replacement is detected, and a second guard is refused.
#[test]
#[ignore = "needs servers"]
fn guard_alone_killed() {
    run("guard_killed", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        steady_state_published(cluster, "db1", &["db2", "db3"]).await;
        let status = cluster.subcommand("db2", &["status"]).await.expect_code(0);
        assert!(!status.stdout.contains('~'), "{status:?}");
        let check = cluster.subcommand("db1", &["check", "--json"]).await.expect_code(0);
        assert!(
            check.has_finding("guard", "pass") && check.has_finding("clock", "pass"),
            "{check:?}"
        );

        db1.kill(Kind::Guard);
        sees_guard(cluster, "db1", false).await;
        let status = cluster.subcommand("db2", &["status"]).await.expect_code(0);
        assert!(status.stdout.contains("~  db1: the guard is not running"), "{status:?}");
        let check = cluster.subcommand("db1", &["check", "--json"]).await.expect_code(0);
        assert!(check.has_finding("guard", "warn"), "{check:?}");

        db1.start(Kind::Guard);
        sees_guard(cluster, "db1", true).await;
        let second = cluster.subcommand("db1", &["guard"]).await.expect_code(5);
        assert!(second.stderr.contains("another guard"), "{}", second.stderr);
        assert_eq!(epoch(cluster).await, before, "a role changed");
        let (_, written) = bed.end().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0), "writes failed");
    });
}

/// A crashed host returns without an agent, and writable because its persisted read-only was reset. The guard fences
/// it, and does so again after writes are enabled manually.
#[test]
#[ignore = "needs servers"]
fn agent_never_started_after_a_crash() {
    run("never_started", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        for kind in [Kind::Agent, Kind::Guard] {
            db1.kill(kind);
        }
        db1.execute(&["RESET PERSIST super_read_only", "RESET PERSIST IF EXISTS read_only"])
            .await;
        bed.cluster.kill_host("db1");
        bed.failed_over_from("db1").await;
        // Keep the host partitioned, or a remote fence would preempt the guard.
        bed.cluster.start_mysqld("db1").await;
        db1.start(Kind::Guard);
        closes(db1).await;
        // A fence in progress would also kill the next login.
        guard_fenced(db1).await;
        db1.execute(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
            .await;
        closes(db1).await;
        guard_fenced(db1).await;
        // Skip the single-writer check in `end`: db1 was made writable on purpose.
        let written = bed.writer.stop().await;
        bed.probe.stop().await;
        assert_nothing_lost(&bed.cluster, &written).await;
    });
}

/// A prompt agent restart does not trigger the guard.
#[test]
#[ignore = "needs servers"]
fn agent_restarted_in_time_under_the_guard() {
    run("restarted_guarded", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1");
        for _ in 0..3 {
            db1.kill(Kind::Agent);
            let until = lease_of(&bed.cluster, db1);
            db1.start(Kind::Agent);
            wait_for("the lease is renewed by the new process", LIMIT, async || {
                let renewed = lease_of(&bed.cluster, db1);
                if renewed > until {
                    Ok(())
                } else {
                    Err(format!("{renewed:?}"))
                }
            })
            .await;
        }
        at_rest(&bed.cluster, "db1").await;
        assert_eq!(epoch(&bed.cluster).await, before, "a role changed");
        let (_, written) = bed.end().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0), "writes failed");
    });
}
