//! A rolling upgrade of both sites (`docs/guides/standby.md#upgrade-both-sites`).

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use support::test_bed::{LIMIT, at_rest};
use support::{Cluster, Kind, Sandbox, SiteWriters, Sites, run, wait_until_settled};
use tokio::time::sleep;

use super::bed::{
    Bed, command, command_of_build, command_on, create_accounts, default_options, drop_application, follow_line, head,
    reports, writer,
};
use crate::upgrades::{CREATE_ORDERS, OperatorState, gate_opens, previous_version, start_agents, upgrade};

const PROMOTE: &str = "standby promote --allow-data-loss";

/// Starts both sites with the `previous` release, which also links them.
async fn start_linked(sandbox: &Sandbox, previous: &Path) -> Bed {
    let options = default_options().set("*", "failover.catch_up_timeout", "5s");
    let sites = Sites::start(sandbox, options.clone(), options).await;
    let [east, west] = sites.both();
    drop_application(west).await;
    east.host("db1").execute(&[CREATE_ORDERS]).await;
    start_agents(east, previous);
    start_agents(west, previous);
    at_rest(east, "db1").await;
    at_rest(west, "db4").await;
    create_accounts(east.host("db1"), west).await;

    command_of_build(west, previous, "db4", &follow_line(east))
        .await
        .expect_code(0);

    let writers = SiteWriters::start(&sites, [writer(), writer()]);
    let bed = Bed { sites, writers };
    bed.ready().await;
    bed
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

async fn assert_no_failed_write(bed: &Bed) {
    // A write in flight counts as unknown.
    let _paused = bed.writers.pause_between_writes().await;
    let (_, failed, unknown) = bed.writers.so_far().counts();
    assert_eq!((failed, unknown), (0, 0), "the upgrade failed a write");
}

/// Lets east commit writes that west does not get.
async fn cut_off(bed: &Bed) {
    bed.sites.cut();
    sleep(Duration::from_secs(4)).await;
}

/// Starts east's servers while the sites are apart, and then heals the network.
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
        gate_opens(cluster).await;
        command(cluster, "verify").await.expect_code(0);
        // The other site must see the result.
        bed.writers.wait_for_acknowledged(150).await;
    }

    bed.ready().await;
    command(east, "standby switchover").await.expect_code(0);
    healthy_for(&bed, previous).await;
    bed.end().await;
}

#[test]
#[ignore = "needs root"]
fn rolling_upgrade_keeps_the_pause_maintenance_and_findings_of_both_sites() {
    let previous = previous_version();
    run("standby_upgrade", async |sandbox| {
        let bed = start_linked(&sandbox, &previous).await;
        let [east, west] = bed.sites.both();

        // The standby must not replicate from the member that is going to differ.
        let topology = west.tree.get("topology").await.unwrap().unwrap();
        let db3: String = east.host("db3").value("SELECT @@server_uuid").await;
        let is_upstream = topology["link"]["feeders"].to_string().contains(&db3);
        let states = [
            (west, OperatorState::create(west, &previous, "db6").await),
            (
                east,
                OperatorState::create(east, &previous, if is_upstream { "db2" } else { "db3" }).await,
            ),
        ];

        for (cluster, hosts) in [(east, ["db3", "db2", "db1"]), (west, ["db6", "db5", "db4"])] {
            for host in hosts {
                upgrade_hosts(&bed, cluster, &[host]).await;
                for (cluster, state) in &states {
                    state.assert_kept(cluster, &previous).await;
                }
            }
            gate_opens(cluster).await;
        }
        assert_no_failed_write(&bed).await;
        assert_eq!([&head(east).await.name, &head(west).await.name], ["db1", "db4"]);

        for (cluster, state) in &states {
            state.end(cluster).await;
            command_on(cluster, &state.member, "rejoin --clone")
                .await
                .expect_code(0);
        }
        bed.ready().await;
        command(west, "standby switchover").await.expect_code(0);
        bed.end().await;
    });
}

/// The sites change roles in both directions while only one of them is upgraded. Then the upgraded one is lost.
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
        assert_no_failed_write(&bed).await;

        bed.ready().await;
        command_of_build(west, &previous, "db4", "standby switchover")
            .await
            .expect_code(0);
        bed.ready().await;
        command(east, "standby switchover").await.expect_code(0);
        bed.ready().await;

        cut_off(&bed).await;
        east.hosts.iter().for_each(|host| host.kill(Kind::Mysqld));
        command_of_build(west, &previous, "db4", PROMOTE).await.expect_code(0);
        bring_east_back(&mut bed).await;

        let [east, west] = bed.sites.both();
        command(east, "standby follow").await.expect_code(0);
        healthy_for(&bed, &previous).await;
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
        assert_no_failed_write(&bed).await;

        cut_off(&bed).await;
        for host in east.hosts.iter().chain(&east.members) {
            host.kill_all();
        }
        command(west, PROMOTE).await.expect_code(0);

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
