//! In `async` mode, losses are bounded by `failover.max_lag` and reported. There is still only one writer.

use std::time::Instant;

use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, renewed};
use support::{ClusterOptions, Follow, Kind, Span, Writer, WriterOptions, run, wait_for, wait_until_settled};

use super::frozen::THAWED;
use super::guard::closes;
use super::operator::status_reports;

fn asynchronous() -> ClusterOptions {
    ClusterOptions {
        semi_sync: false,
        ..ClusterOptions::default()
    }
    .standalone()
}

/// Stops replication on both replicas while clients keep writing.
async fn fall_behind(bed: &TestBed) {
    for host in ["db2", "db3"] {
        bed.cluster.host(host).execute(&["STOP REPLICA"]).await;
    }
    bed.writer.wait_for_acknowledged(100).await;
    renewed(&bed.cluster, 3).await;
}

/// The best replica is promoted although it lacks the latest writes. The lost GTIDs appear in `history`, an incident
/// and `status`, and as errant on the returning primary.
#[test]
#[ignore = "needs servers"]
fn promotion_reports_lost_transactions() {
    run("async_lost", async |sandbox| {
        let bed = TestBed::start(&sandbox, asynchronous()).await;
        let cluster = &bed.cluster;
        fall_behind(&bed).await;
        let lease = cluster
            .tree
            .get("lease")
            .await
            .expect("ZooKeeper answers")
            .expect("there is a lease");
        let watermark = lease["watermark"].as_str().expect("a set").to_owned();
        cluster.host("db1").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;
        let server = cluster.host(&primary);
        let epoch = epoch(cluster).await;
        let history = wait_for("the role change is recorded", LIMIT, async || {
            cluster
                .tree
                .get(&format!("history/{epoch}"))
                .await?
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;
        let lost = history["lost"]
            .as_str()
            .expect("the history lists lost transactions")
            .to_owned();
        let none_here = format!("SELECT GTID_SUBTRACT('{lost}', @@global.gtid_executed) = GTID_SUBTRACT('{lost}', '')");
        assert!(server.value::<bool>(&none_here).await, "{primary} has some of {lost}");
        let known = format!("SELECT GTID_SUBSET(GTID_SUBTRACT('{watermark}', @@global.gtid_executed), '{lost}')");
        assert!(
            server.value::<bool>(&known).await,
            "more than {lost} is missing from {watermark}"
        );
        // The incident is written separately, after the history.
        wait_for("an incident reports the lost transactions", LIMIT, async || {
            let incidents = cluster.tree.children("incidents").await?;
            let mut of_loss = incidents
                .values()
                .filter(|incident| incident["kind"] == "transactions_lost");
            let named = of_loss.any(|incident| incident["detail"].to_string().contains(&lost));
            if named { Ok(()) } else { Err(format!("{incidents:?}")) }
        })
        .await;
        // `status` omits the history if ZooKeeper stalls for half a second.
        wait_until_settled("status reports the lost transactions", LIMIT, async || {
            let status = cluster.subcommand("db2", &["--json", "status"]).await.json();
            if status["lost"] == lost.as_str() {
                Ok(())
            } else {
                Err(status.to_string())
            }
        })
        .await;

        cluster.start_mysqld("db1").await;
        let agent = wait_for("db1 reports its errant transactions", LIMIT, async || {
            let agent = cluster.tree.get("agents/db1").await?.ok_or("db1 has no agent")?;
            if agent["reason"] == "diverged" {
                Ok(agent)
            } else {
                Err(agent["detail"].to_string())
            }
        })
        .await;
        let errant = agent["server"]["errant"].as_str().expect("a set").to_owned();
        let all = format!("SELECT GTID_SUBSET('{lost}', '{errant}')");
        assert!(
            cluster.host("db1").value::<bool>(&all).await,
            "of {lost} only {errant} is on db1"
        );
        assert!(
            !cluster.host("db1").is_writable().await.expect("db1 answers"),
            "the server is writable"
        );
        bed.probe.stop().await.assert_one_writer();
    });
}

/// If all replicas exceed `failover.max_lag`, none is promoted and `status` says why. The election completes without
/// loss once the old primary returns.
#[test]
#[ignore = "needs servers"]
fn replica_beyond_max_lag_is_not_promoted() {
    run("async_max_lag", async |sandbox| {
        let bed = TestBed::start(&sandbox, asynchronous().set("*", "failover.max_lag", "1s")).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        fall_behind(&bed).await;
        wait_for("both replicas lag by more than max_lag", LIMIT, async || {
            for host in ["agents/db2", "agents/db3"] {
                let lag = cluster.tree.get(host).await?.ok_or("no agent")?["server"]["lag_ms"].clone();
                if lag.as_u64().is_none_or(|lag| lag < 2_000) {
                    return Err(format!("{host}: {lag}"));
                }
            }
            Ok(())
        })
        .await;
        cluster.host("db1").kill(Kind::Mysqld);
        wait_for("a candidate reports too_far_behind", LIMIT, async || {
            let agents = cluster.tree.children("agents").await?;
            let says = agents.values().any(|agent| agent["reason"] == "too_far_behind");
            if says { Ok(()) } else { Err(format!("{agents:?}")) }
        })
        .await;
        // Wait for the final verdict: after a late vote with more transactions, the leader first fetches those.
        status_reports(cluster, "db2", &["no server is writable", "failover.max_lag"]).await;
        assert_eq!(epoch(cluster).await, before, "a replica was promoted");
        cluster.start_mysqld("db1").await;
        // The leader can fetch missing transactions from db1.
        let again = |topology: &Value| topology["primary"].is_string() && topology["epoch"].as_u64() > Some(before);
        let topology = cluster
            .wait_for_topology("a server is writable again", LIMIT, again)
            .await;
        let primary = topology["primary"].as_str().expect("a name").to_owned();
        // Undo the manual STOP REPLICA.
        for host in ["db2", "db3"].into_iter().filter(|host| *host != primary) {
            cluster.host(host).execute(&["START REPLICA"]).await;
        }
        if primary != "db1" {
            // In `async` mode, db1's last writes may be errant.
            cluster.rejoin_with_errant("db1", &primary, LIMIT).await;
        }
        at_rest(cluster, &primary).await;
        bed.end().await;
    });
}

/// Without semi-sync, an unfenced old primary keeps acknowledging writes. It must be fenced before its lease expires if
/// it loses ZooKeeper, and within a second if its host resumes after a failover.
#[test]
#[ignore = "needs root"]
fn async_old_primary_is_fenced_in_time() {
    run("async_one_writer", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, asynchronous().without_guards()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        cluster.cut_zookeeper("db1");
        // Its own agent fences it while the others wait for the lease. The probe verifies the timing.
        closes(db1).await;
        let next = bed.failed_over_from("db1").await;
        cluster.heal("db1");
        // The old primary's last writes may be errant.
        cluster.rejoin_with_errant("db1", &next, LIMIT).await;
        at_rest(cluster, &next).await;

        cluster.freeze_host(&next);
        let last = bed.failed_over_from(&next).await;
        let from = Instant::now();
        cluster.thaw_host(&next);
        let to = Instant::now() + THAWED;
        // This client ignores role changes. It starts only now, because older connections would spend seconds in TCP
        // retransmission backoff.
        let follow = Follow::Fixed(next.clone());
        let direct_writer = Writer::start(
            cluster,
            WriterOptions {
                follow,
                ..WriterOptions::default()
            },
        );
        cluster.rejoin_with_errant(&next, &last, LIMIT).await;
        at_rest(cluster, &last).await;
        let direct_writes = direct_writer.stop().await;
        assert_eq!(
            direct_writes.acknowledged_after(to),
            0,
            "{next} acknowledged writes more than {THAWED:?} after it resumed"
        );
        bed.probe
            .stop()
            .await
            .without(&next, Span { from, to })
            .assert_one_writer();
    });
}
