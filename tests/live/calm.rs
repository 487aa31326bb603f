//! With the default 4 s lease, ordinary disturbances change no role and fail no write (`docs/guides/tuning.md#session-timeout`).

use std::path::Path;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use support::test_bed::{TestBed, at_rest, epoch, lasting, lossless, nothing_happened, renewed};
use support::{Cluster, ClusterOptions, Kind, Sandbox, WriterOptions, run};
use tokio::time::sleep;

/// How long the network or the host is gone.
const BLIP: Duration = Duration::from_millis(1500);

fn options() -> ClusterOptions {
    lossless().default_timing()
}

/// Runs `disturb` on a busy cluster whose primary is db1. A fence would fail writes, and so would a killed mysqld.
async fn stays_calm(sandbox: &Sandbox, options: ClusterOptions, disturb: impl AsyncFnOnce(&Cluster)) {
    sandbox.require_namespaces();
    let cluster = Cluster::start(sandbox, options).await;
    let bed = TestBed::with(
        cluster,
        WriterOptions {
            workers: 4,
            rate: Some(400),
            ..WriterOptions::default()
        },
    )
    .await;
    let before = epoch(&bed.cluster).await;
    disturb(&bed.cluster).await;
    recovered(&bed.cluster).await;
    nothing_happened(bed, before).await;
}

/// Waits for longer than a lease, so that a late reaction would show.
async fn recovered(cluster: &Cluster) {
    renewed(cluster, 12).await;
    at_rest(cluster, "db1").await;
}

/// Waits until just before the next renewal, which leaves the least of the lease.
async fn before_renewal(cluster: &Cluster) {
    renewed(cluster, 1).await;
    sleep(Duration::from_millis(300)).await;
}

#[test]
#[ignore = "needs root"]
fn agent_and_guard_are_restarted() {
    run("calm_restart", async |sandbox| {
        stays_calm(&sandbox, options().standalone(), async |cluster| {
            let db1 = cluster.host("db1");
            before_renewal(cluster).await;
            db1.kill(Kind::Agent);
            // `RestartSec` of the unit.
            sleep(Duration::from_millis(200)).await;
            db1.start(Kind::Agent);
            recovered(cluster).await;
            before_renewal(cluster).await;
            for kind in [Kind::Guard, Kind::Agent] {
                db1.stop(kind).await;
                db1.start(kind);
            }
        })
        .await;
    });
}

/// Each host runs a ZooKeeper server, and one of them is the leader.
#[test]
#[ignore = "needs root"]
fn each_host_is_cut_off_and_paused() {
    run("calm_blips", async |sandbox| {
        stays_calm(&sandbox, options(), async |cluster| {
            for host in &cluster.hosts {
                println!(
                    "{}; ZooKeeper's leader is {}",
                    host.name,
                    cluster.zookeeper_leader().await.name
                );
                before_renewal(cluster).await;
                cluster.cut_host(&host.name);
                sleep(BLIP).await;
                cluster.heal(&host.name);
                recovered(cluster).await;
                before_renewal(cluster).await;
                cluster.freeze_host(&host.name);
                sleep(BLIP).await;
                cluster.thaw_host(&host.name);
                recovered(cluster).await;
            }
        })
        .await;
    });
}

/// Kills ZooKeeper's leader, which closes its connections, and then freezes the next, which does not.
async fn leaders_fail(cluster: &Cluster) {
    let leader = cluster.zookeeper_leader().await;
    leader.kill(Kind::Zookeeper);
    recovered(cluster).await;
    leader.start(Kind::Zookeeper);
    cluster.wait_for_ensemble().await;
    let leader = cluster.zookeeper_leader().await;
    leader.pause(Kind::Zookeeper);
    sleep(Duration::from_secs(1)).await;
    recovered(cluster).await;
    leader.resume(Kind::Zookeeper);
}

#[test]
#[ignore = "needs root"]
fn zookeeper_loses_its_leader() {
    run("calm_leader", async |sandbox| {
        stays_calm(&sandbox, options(), leaders_fail).await
    });
}

/// The followers need 10 s to notice a silent leader.
#[test]
#[ignore = "needs root"]
fn zookeeper_with_its_sample_timing_loses_its_leader() {
    run("calm_sample", async |sandbox| {
        let zookeeper = ["tickTime=2000", "initLimit=10", "syncLimit=5", "cnxTimeout=5000"]
            .map(String::from)
            .into();
        stays_calm(&sandbox, ClusterOptions { zookeeper, ..options() }, leaders_fail).await;
    });
}

/// Syncs take less than a call's timeout, then longer, and then longer than the lease.
#[test]
#[ignore = "needs root"]
fn zookeeper_has_a_slow_disk() {
    run("calm_disk", async |sandbox| {
        stays_calm(&sandbox, options().standalone(), async |cluster| {
            let pid = cluster.members[0].pid(Kind::Zookeeper).expect("ZooKeeper runs");
            for delay in ["300ms", "1s", "5s"] {
                let line = format!("-f -p {pid} -e trace=fdatasync -e inject=fdatasync:delay_enter={delay}");
                let strace = cluster.start_program("strace", Path::new("strace"), &line.split(' ').collect::<Vec<_>>());
                sleep(lasting(Duration::from_secs(12))).await;
                assert!(strace.log().contains("(DELAYED)"), "{}", strace.log());
                drop(strace);
                recovered(cluster).await;
            }
        })
        .await;
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_are_60_ms_apart() {
    run("calm_distant", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, options()).await;
        let _relay = cluster.add_latency(Duration::from_millis(60)).await;
        let bed = TestBed::with(
            cluster,
            WriterOptions {
                workers: 4,
                ..WriterOptions::default()
            },
        )
        .await;
        let (cluster, before) = (&bed.cluster, epoch(&bed.cluster).await);
        recovered(cluster).await;
        cluster.host("db1").stop(Kind::Agent).await;
        cluster.host("db1").start(Kind::Agent);
        recovered(cluster).await;
        leaders_fail(cluster).await;
        nothing_happened(bed, before).await;
    });
}

/// The lease is lowered one agent at a time. Then a dead host is replaced.
#[test]
#[ignore = "needs root"]
fn members_have_different_session_timeouts() {
    run("calm_mixed", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            options().standalone().set("*", "zookeeper.session_timeout", "10s"),
        )
        .await;
        let (cluster, before) = (&bed.cluster, epoch(&bed.cluster).await);
        for host in ["db2", "db1"].map(|name| cluster.host(name)) {
            host.configure("zookeeper.session_timeout", "4s");
            host.stop(Kind::Agent).await;
            host.start(Kind::Agent);
            at_rest(cluster, "db1").await;
            sleep(Duration::from_secs(3)).await;
            for _ in 0..10 {
                let status = cluster.subcommand(&host.name, &["status"]).await.expect_code(0).stdout;
                assert!(status.contains("failover ready"), "{status}");
                sleep(Duration::from_millis(170)).await;
            }
        }
        assert_eq!(epoch(cluster).await, before, "a role changed");
        cluster.kill_host("db1");
        let primary = bed.failed_over_from("db1").await;
        cluster.start_host("db1", true).await;
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The next primary would give the same answers.
#[test]
#[ignore = "needs servers"]
fn errors_of_the_heartbeat_are_reported_and_change_no_role() {
    run("heartbeat_errors", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        // The commits of applications would count as progress.
        let idle = bed.writer.pause_between_writes().await;
        let trigger = "CREATE TRIGGER mysql_ha.no BEFORE INSERT ON mysql_ha.heartbeat FOR EACH ROW \
             SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'forbidden'";
        for (statement, undo, cause) in [
            (
                "ALTER DATABASE mysql_ha READ ONLY = 1",
                "ALTER DATABASE mysql_ha READ ONLY = 0",
                "read only",
            ),
            (trigger, "DROP TRIGGER mysql_ha.no", "forbidden"),
        ] {
            db1.execute(&[statement]).await;
            // `heartbeat.stall_timeout` is 5 s.
            sleep(Duration::from_secs(8)).await;
            let status = cluster.subcommand("db2", &["status"]).await;
            assert!(
                status
                    .stdout
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" ")
                    .contains(cause),
                "{status:?}"
            );
            assert_eq!(epoch(cluster).await, before, "{statement}");
            db1.execute(&[undo]).await;
        }
        drop(idle);
        nothing_happened(bed, before).await;
    });
}

/// Monitoring tools alert on these counters.
#[test]
#[ignore = "needs servers"]
fn an_idle_cluster_aborts_no_connections() {
    run("no_aborts", async |sandbox| {
        let cluster = Cluster::start(&sandbox, options().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let mut sessions = Vec::new();
        for host in &cluster.hosts {
            sessions.push(host.hold("DO 1").await);
        }
        let mut counters = async || {
            let mut all: Vec<(String, u64)> = Vec::new();
            for session in &mut sessions {
                all.extend(
                    session
                        .query::<(String, u64), _>("SHOW GLOBAL STATUS LIKE 'Aborted_c%'")
                        .await
                        .unwrap(),
                );
            }
            all
        };
        renewed(&cluster, 3).await;
        let before = counters().await;
        // Several rounds of rehearsals.
        renewed(&cluster, 20).await;
        assert_eq!(counters().await, before);
    });
}
