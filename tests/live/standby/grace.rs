//! Restarts at a source that cannot reach its standby.

use std::time::Duration;

use support::test_bed::LIMIT;
use support::{Cluster, Kind, run, wait_for};
use tokio::time::sleep;

use super::bed::{Bed, head, options, reports, status};
use super::simulate_reboot;

async fn wait_until_read_only(cluster: &Cluster) {
    for host in &cluster.hosts {
        wait_for("the guard has fenced the server", LIMIT, async || {
            match host.is_writable().await {
                Ok(false) => Ok(()),
                _ => Err(format!("{} is not read-only", host.name)),
            }
        })
        .await;
    }
}

async fn wait_until_recovered(bed: &Bed) {
    bed.writers.wait_for_acknowledged(50).await;
    wait_for("the source is ready for a failover", LIMIT, async || {
        let status = status(&bed.sites.east.hosts[0]).await?;
        if status["failover"]["ready"] == true {
            Ok(())
        } else {
            Err(status["failover"].to_string())
        }
    })
    .await;
}

#[test]
#[ignore = "needs root"]
fn restarted_agents_ask_the_standby_only_after_a_minute() {
    run("standby_grace", async |sandbox| {
        let bed = Bed::start(&sandbox, options().set("*", "failover.cooldown", "1s")).await;
        let east = &bed.sites.east;
        bed.sites.cut();

        // All agents stop for longer than the lease.
        for host in &east.hosts {
            host.stop(Kind::Agent).await;
        }
        wait_until_read_only(east).await;
        east.start_agents();
        wait_until_recovered(&bed).await;

        // All agents and guards are killed. Only a member that cannot be promoted still knows the grace period.
        let primary = head(east).await;
        let survivor = east.hosts.iter().find(|host| host.name != primary.name).unwrap();
        east.hosts.iter().for_each(|host| host.kill(Kind::Agent));
        wait_until_read_only(east).await;
        survivor.configure("failover.priority", 0);
        for host in &east.hosts {
            host.kill(Kind::Guard);
            if host.name != survivor.name {
                simulate_reboot(host);
            }
        }
        east.start_agents();
        wait_until_recovered(&bed).await;

        // The primary's host dies while the replicas' agents restart.
        let old = head(east).await;
        let replicas: Vec<_> = east.hosts.iter().filter(|host| host.name != old.name).collect();
        replicas.iter().for_each(|host| host.kill(Kind::Agent));
        east.kill_host(&old.name);
        replicas.iter().for_each(|host| east.start_agent(&host.name));
        bed.writers.wait_for_acknowledged(50).await;
        east.start_host(&old.name, true).await;

        // The minute passes.
        east.hosts.iter().for_each(|host| host.kill(Kind::Agent));
        sleep(Duration::from_secs(61)).await;
        east.start_agents();
        reports(east, &["may have been promoted", "no server is writable"]).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}
