//! Flow control on real servers, and who removes its delay.

use support::test_bed::{LIMIT, TestBed, epoch, lossless, nothing_happened};
use support::{Cluster, Host, Kind, Sandbox, WriterOptions, ask, run, wait_for};

const DELAY: &str = "SELECT @@global.binlog_group_commit_sync_delay";

/// Starts writers that outrun both replicas, which sleep for 10 ms in each commit. The operator's delay on db1
/// is 0.5 ms.
async fn overload(sandbox: &Sandbox) -> TestBed {
    let mut options = lossless().standalone().set("*", "flow_control.max_catch_up", "4s");
    options.mysqld = vec!["--replica-parallel-workers=1".into()];
    let cluster = Cluster::start(sandbox, options).await;
    for (name, delay) in [("db1", 500), ("db2", 10_000), ("db3", 10_000)] {
        set_delay(cluster.host(name), delay).await;
    }
    TestBed::with(
        cluster,
        WriterOptions {
            workers: 2,
            rate: Some(200),
            ..WriterOptions::default()
        },
    )
    .await
}

async fn set_delay(host: &Host, microseconds: u64) {
    host.execute(&[&format!("SET GLOBAL binlog_group_commit_sync_delay = {microseconds}")])
        .await;
}

async fn speed_up_replicas(cluster: &Cluster) {
    for name in ["db2", "db3"] {
        set_delay(cluster.host(name), 0).await;
    }
}

async fn wait_for_delay(host: &Host, what: &str, holds: impl Fn(u64) -> bool) {
    wait_for(what, LIMIT, async || {
        let delay = host.value::<u64>(DELAY).await;
        if holds(delay) {
            Ok(())
        } else {
            Err(format!("the delay is {delay}"))
        }
    })
    .await;
}

async fn throttles(host: &Host) {
    wait_for_delay(host, "flow control exceeds the operator's delay", |delay| delay > 2000).await;
}

async fn wait_for_answer(host: &Host, code: u16) {
    wait_for(&format!("/throttle returns {code}"), LIMIT, async || {
        let answer = ask(host, "/throttle").await?;
        if answer.code == code { Ok(()) } else { Err(answer.body) }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn the_delay_is_reported_and_never_outlives_the_agent() {
    run("flow_control_agent", async |sandbox| {
        let bed = overload(&sandbox).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let before = epoch(cluster).await;
        throttles(db1).await;
        wait_for_answer(cluster.host("db2"), 429).await;
        let status = cluster.subcommand("db2", &["status"]).await.stdout;
        assert!(status.contains("flow control delays commits on db1"), "{status}");
        let check = cluster.subcommand("db2", &["check"]).await.stdout;
        assert!(check.contains("replica_parallel_workers=1"), "{check}");

        // The pause keeps db1 writable without an agent.
        cluster.subcommand("db1", &["pause"]).await.expect_code(0);
        throttles(db1).await;
        db1.kill(Kind::Guard);
        db1.kill(Kind::Agent);
        assert!(db1.value::<u64>(DELAY).await > 500);
        db1.start(Kind::Guard);
        wait_for_delay(db1, "the guard restores the operator's delay", |delay| delay == 500).await;
        db1.kill(Kind::Guard);

        // A value that is set meanwhile becomes the floor, even if it ends like ours.
        db1.start(Kind::Agent);
        throttles(db1).await;
        set_delay(db1, 773).await;
        throttles(db1).await;
        db1.stop(Kind::Agent).await;
        assert_eq!(db1.value::<u64>(DELAY).await, 773);

        db1.start(Kind::Agent);
        throttles(db1).await;
        db1.kill(Kind::Agent);
        db1.configure("flow_control.max_catch_up", serde_json::Value::Null);
        db1.start(Kind::Agent);
        wait_for_delay(db1, "the next agent restores the operator's delay", |delay| {
            delay == 773
        })
        .await;
        wait_for_answer(cluster.host("db2"), 200).await;
        assert_eq!(cluster.host("db2").value::<u64>(DELAY).await, 10_000);
        speed_up_replicas(cluster).await;
        nothing_happened(bed, before).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn the_delay_ends_with_the_role() {
    run("flow_control_role", async |sandbox| {
        let bed = overload(&sandbox).await;
        let db1 = bed.cluster.host("db1");
        throttles(db1).await;
        bed.cluster.subcommand("db1", &["fence"]).await.expect_code(0);
        wait_for_delay(db1, "the operator's delay is restored", |delay| delay == 500).await;
        speed_up_replicas(&bed.cluster).await;
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}
