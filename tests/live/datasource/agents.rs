//! Tests applications through failovers and switchovers with real agents.

use std::time::Duration;

use support::applications::Applications;
use support::manual_topology::LIMIT;
use support::test_bed::{TestBed, lossless};
use support::{Cluster, ClusterOptions, Kind, Sandbox, wait_for};

use super::packaged::Example;
use super::reads;

/// Runs a mysqld crash, a switchover and a host failure in turn.
pub(crate) async fn waiting_clients_see_no_error(sandbox: Sandbox) {
    sandbox.require_namespaces();
    let bed = TestBed::start(&sandbox, ClusterOptions { hosts: 4, ..lossless() }).await;
    let cluster: &Cluster = &bed.cluster;
    reads::reads_are_spread_over_current_replicas(cluster).await;
    reads::each_key_routes_to_its_server(cluster).await;
    let example = Example::start(cluster).await;
    example.wait_for_writes(cluster.host("db1")).await;
    let applications = Applications::start(cluster, Duration::ZERO).await;
    applications.wait_for_progress().await;
    cluster.host("db1").kill(Kind::Mysqld);
    // Failed servers stay down: they may hold writes that the applications have since retried.
    let second = bed.failed_over_from("db1").await;
    applications.wait_for_progress().await;
    example.wait_for_writes(cluster.host(&second)).await;
    cluster.subcommand(&second, &["promote"]).await.expect_code(0);
    let third = bed.failed_over_from(&second).await;
    no_writes_are_left_behind(cluster, &second, &third).await;
    applications.wait_for_progress().await;
    example.wait_for_writes(cluster.host(&third)).await;
    cluster.kill_host(&third);
    bed.failed_over_from(&third).await;
    applications.wait_for_progress().await;
    drop(example);
    let written = applications.stop().await;
    let (cluster, _) = bed.end().await;
    let host = cluster.writable_host().await;
    println!(
        "closing servers answered the application through the router {} times",
        written[1].refused()
    );
    for progress in written {
        assert_eq!(host.value::<u64>(&progress.count()).await, progress.so_far());
    }
}

/// Asserts that the new primary has every transaction of the old one after a switchover.
async fn no_writes_are_left_behind(cluster: &Cluster, old: &str, new: &str) {
    let executed: String = cluster.host(old).value("SELECT @@global.gtid_executed").await;
    let extra = format!("SELECT GTID_SUBTRACT('{executed}', @@global.gtid_executed)");
    // The old primary already replicates, so it may have a transaction that the new one is still committing.
    wait_for(
        &format!("{new} has all transactions of {old}"),
        LIMIT,
        async || match cluster.host(new).try_query::<(String,)>(&extra).await?.first() {
            Some((extra,)) if extra.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
}
