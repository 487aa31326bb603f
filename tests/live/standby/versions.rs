//! A rolling upgrade of both sites, with a disaster in the middle (`docs/guides/standby.md#upgrade-both-sites`).

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use support::test_bed::{LIMIT, at_rest};
use support::{Cluster, Kind, Sandbox, SiteWriters, Sites, run, wait_until_settled};
use tokio::time::sleep;

use super::bed::{
    Bed, command, command_of_build, create_accounts, drop_application, follow_line, head, options, reports, writer,
};
use crate::restarts::{previous_version, upgrade};

const PROMOTE: &str = "standby promote --allow-data-loss";

fn start_agents(cluster: &Cluster, program: &Path) {
    for host in &cluster.hosts {
        host.start_build(Kind::Guard, program);
        host.start_build(Kind::Agent, program);
    }
}

/// Starts both sites with the `previous` release, which also links them.
async fn start_linked(sandbox: &Sandbox, previous: &Path) -> Bed {
    let options = options().set("*", "failover.catch_up_timeout", "5s");
    let sites = Sites::start(sandbox, options.clone(), options).await;
    let [east, west] = sites.both();
    drop_application(west).await;
    start_agents(east, previous);
    start_agents(west, previous);
    at_rest(east, "db1").await;
    at_rest(west, "db4").await;
    create_accounts(east.host("db1"), west).await;

    assert_too_old(west, &follow_line(east)).await;
    command_of_build(west, previous, "db4", &follow_line(east))
        .await
        .expect_code(0);

    let writers = SiteWriters::start(&sites, [writer(), writer()]);
    let bed = Bed { sites, writers };
    bed.ready().await;
    bed
}

async fn assert_too_old(cluster: &Cluster, line: &str) {
    let refused = command(cluster, line).await.expect_code(5);
    assert!(refused.stderr.contains("is too old"), "{refused:?}");
}

async fn upgrade_hosts(bed: &Bed, cluster: &Cluster, hosts: &[&str]) {
    for host in hosts {
        upgrade(cluster, host).await;
        bed.writers.wait_for_acknowledged(150).await;
    }
}

/// Waits until the `previous` release can read the records of both sites, and finds them healthy.
async fn healthy_for(bed: &Bed, previous: &Path) {
    for cluster in bed.sites.both() {
        wait_until_settled("the previous release finds no problem", LIMIT, async || {
            let output = command_of_build(cluster, previous, &cluster.hosts[0].name, "status").await;
            if output.code == 0 { Ok(()) } else { Err(output.stdout) }
        })
        .await;
    }
}

/// Checks that the upgrade has failed no write, and then lets east commit writes that west does not get.
async fn cut_off(bed: &Bed) {
    let written = bed.writers.so_far();
    assert_eq!(written.counts().1, 0, "the upgrade failed a write");
    bed.sites.cut();
    sleep(Duration::from_secs(4)).await;
}

/// Starts east's servers while the sites are apart, and then makes it the standby.
async fn bring_east_back(bed: &mut Bed) {
    let east = &bed.sites.east;
    join_all(east.hosts.iter().map(|host| east.restart_mysqld(&host.name))).await;
    reports(east, &["may have been promoted"]).await;
    bed.writers.wait_for_acknowledged(100).await;
    bed.restart_writers().await.1.assert_one_writer();

    bed.sites.heal();
    reports(&bed.sites.east, &["has diverged", "saved"]).await;
}

/// Verifies the upgraded sites, and makes east active again.
async fn drill(bed: Bed, previous: &Path) {
    let [east, west] = bed.sites.both();
    for cluster in [west, east] {
        cluster
            .wait_for_topology("the upgrade is recorded", LIMIT, |it| {
                it["link"]["remote_outdated"] == false
            })
            .await;
        command(cluster, "verify").await.expect_code(0);
        // The other site must see the result.
        bed.writers.wait_for_acknowledged(150).await;
    }

    bed.ready().await;
    command(east, "standby switchover").await.expect_code(0);
    healthy_for(&bed, previous).await;
    bed.end().await;
}

/// The old standby leader takes over at once, and the source's servers return within the minute.
#[test]
#[ignore = "needs root"]
fn rolling_upgrade_of_the_source_first_survives_a_disaster() {
    let previous = previous_version();
    run("standby_new_source", async |sandbox| {
        let mut bed = start_linked(&sandbox, &previous).await;
        let [east, west] = bed.sites.both();
        upgrade_hosts(&bed, east, &["db3", "db2", "db1"]).await;
        upgrade_hosts(&bed, west, &["db6"]).await;
        assert_eq!(head(west).await.name, "db4");
        reports(east, &["a failover here needs an answer"]).await;

        assert_too_old(west, "standby follow --keep-data").await;
        assert_too_old(west, "standby switchover").await;
        let refused = command_of_build(west, &previous, "db4", "standby switchover --timeout 5s").await;
        assert!(refused.expect_code(5).stderr.contains("is too old"));

        cut_off(&bed).await;
        east.hosts.iter().for_each(|host| host.kill(Kind::Mysqld));
        command_of_build(west, &previous, "db4", PROMOTE).await.expect_code(0);
        bring_east_back(&mut bed).await;

        let [east, west] = bed.sites.both();
        command(east, "standby follow").await.expect_code(0);
        healthy_for(&bed, &previous).await;
        assert_too_old(east, "standby switchover --timeout 5s").await;
        upgrade_hosts(&bed, west, &["db5", "db4"]).await;
        drill(bed, &previous).await;
    });
}

/// A new standby leader with an old replica takes over from an old source that has lost its power.
#[test]
#[ignore = "needs root"]
fn rolling_upgrade_of_the_standby_first_survives_a_disaster() {
    let previous = previous_version();
    run("standby_old_source", async |sandbox| {
        let mut bed = start_linked(&sandbox, &previous).await;
        let [east, west] = bed.sites.both();
        upgrade_hosts(&bed, west, &["db4", "db5"]).await;
        healthy_for(&bed, &previous).await;

        cut_off(&bed).await;
        for host in east.hosts.iter().chain(&east.members) {
            host.kill_all();
        }
        let promoted = command(west, PROMOTE).await.expect_code(0);
        assert!(promoted.stderr.contains("older than 0.4.0"), "{promoted:?}");

        east.members.iter().for_each(|host| host.start(Kind::Zookeeper));
        start_agents(east, &previous);
        bring_east_back(&mut bed).await;

        let [east, west] = bed.sites.both();
        command_of_build(east, &previous, "db1", "standby follow")
            .await
            .expect_code(0);
        upgrade_hosts(&bed, west, &["db6"]).await;
        upgrade_hosts(&bed, east, &["db3", "db2", "db1"]).await;
        drill(bed, &previous).await;
    });
}
