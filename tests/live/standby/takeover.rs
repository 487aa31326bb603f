//! What a takeover waits for, and what it must not hold up.

use std::time::{Duration, Instant};

use serde_json::json;
use support::test_bed::{LIMIT, epoch};
use support::{ClusterOptions, Kind, MYSQL_PORT, Sites, run, wait_for};
use tokio::time::sleep;

use super::bed::{Bed, command, create_accounts, head, is_ready, options, reports, start_empty, status};

#[test]
#[ignore = "needs root"]
fn servers_that_stopped_while_the_sites_were_apart_stay_read_only() {
    run("standby_stopped", async |sandbox| {
        let bed = Bed::start(&sandbox, options().set("*", "failover.catch_up_timeout", "5s")).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        bed.sites.cut();
        // The standby's last contact is earlier than the source's last write.
        sleep(Duration::from_secs(10)).await;
        east.hosts.iter().for_each(|host| host.kill(Kind::Mysqld));
        command(west, "standby promote --allow-data-loss").await.expect_code(0);
        futures_util::future::join_all(east.hosts.iter().map(|host| east.restart_mysqld(&host.name))).await;
        reports(east, &["may have been promoted"]).await;
        bed.writers.wait_for_acknowledged(100).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}

#[test]
#[ignore = "needs root"]
fn servers_that_hung_while_the_sites_were_apart_do_not_wake_up_writable() {
    run("standby_hung", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        bed.sites.cut();
        east.hosts.iter().for_each(|host| host.pause(Kind::Mysqld));
        command(west, "standby promote --allow-data-loss").await.expect_code(0);
        east.hosts
            .iter()
            .for_each(|host| host.signal_if_running(Kind::Mysqld, rustix::process::Signal::CONT));
        bed.writers.wait_for_acknowledged(300).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}

#[test]
#[ignore = "needs root"]
fn a_failover_during_a_zookeeper_outage_needs_no_standby() {
    run("standby_apart", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let east = &bed.sites.east;
        bed.sites.cut();
        reports(east, &["standby: cannot read cluster west"]).await;
        assert_eq!(status(&east.hosts[1]).await.unwrap()["failover"]["ready"], true);
        let old = head(east).await.name.clone();
        east.kill_host(&old);
        east.members[0].kill(Kind::Zookeeper);
        sleep(Duration::from_secs(8)).await;
        east.members[0].start(Kind::Zookeeper);
        let has_failed_over = |it: &serde_json::Value| it["primary"].as_str().is_some_and(|name| name != old);
        east.wait_for_topology("it has failed over", LIMIT, has_failed_over)
            .await;
        bed.writers.wait_for_acknowledged(50).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}

#[test]
#[ignore = "needs root"]
fn a_lock_on_the_leader_rolls_a_site_switchover_back() {
    run("standby_lock", async |sandbox| {
        // Runs just before the source disables writes, and waits until the leader's applier is blocked.
        let [asked, locked] = ["asked", "locked"].map(|name| sandbox.folder().join(name));
        let hook = json!([
            "sh",
            "-c",
            "touch $0; until [ -e $1 ]; do sleep 0.02; done",
            asked,
            locked
        ]);
        let bed = Bed::start(&sandbox, options().set("*", "hooks.pre_demote", hook)).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let (leader, since) = (head(west).await, Instant::now());
        let lock = async {
            wait_for("the hook runs", LIMIT, async || {
                asked.metadata().map_err(|error| error.to_string())
            })
            .await;
            let session = leader.hold("LOCK TABLES app.t READ").await;
            bed.writers.wait_for_acknowledged(2).await;
            std::fs::write(&locked, "").unwrap();
            session
        };
        let (output, session) = tokio::join!(command(west, "standby switchover"), lock);
        assert!(
            output
                .expect_code(1)
                .stderr
                .contains("has not applied the last transactions")
        );
        bed.writers.wait_for_acknowledged(50).await;
        let gap = bed.writers.so_far().longest_gap_since(since).length();
        assert!(gap < Duration::from_secs(8), "writes stopped for {gap:?}");
        session.disconnect().await.unwrap();
        assert_eq!(bed.ready().await[0].options.name, east.options.name);

        let since = Instant::now();
        command(west, "standby switchover").await.expect_code(0);
        bed.ready().await;
        println!(
            "the writer's gap: {:?}",
            bed.writers.so_far().longest_gap_since(since).length()
        );
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn pre_promote_vetoes_a_takeover_and_a_fenced_source_does_not() {
    run("standby_veto", async |sandbox| {
        let [veto, calls] = ["veto", "calls"].map(|name| sandbox.folder().join(name));
        let hook = json!(["sh", "-c", "echo $MYSQL_HA_REASON >> $1; test ! -e $0", veto, calls]);
        let bed = Bed::start(&sandbox, options().set("*", "hooks.pre_promote", hook)).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        assert_eq!(
            status(&west.hosts[0]).await.unwrap()["topology"]["durability"]["mode"],
            "standby"
        );
        std::fs::write(&calls, "").unwrap();
        std::fs::write(&veto, "").unwrap();
        let before = epoch(west).await;
        assert!(
            command(west, "standby switchover")
                .await
                .expect_code(5)
                .stderr
                .contains("hooks.pre_promote")
        );
        std::fs::remove_file(&veto).unwrap();
        command(west, "standby switchover").await.expect_code(0);
        assert_eq!(epoch(west).await, before + 1);
        bed.ready().await;

        command(west, "pause").await.expect_code(0);
        west.subcommand(&head(west).await.name, &["fence"]).await.expect_code(0);
        std::fs::write(&veto, "").unwrap();
        let promote = "standby promote --allow-data-loss";
        assert!(
            command(east, promote)
                .await
                .expect_code(5)
                .stderr
                .contains("hooks.pre_promote")
        );
        std::fs::remove_file(&veto).unwrap();
        let since = Instant::now();
        command(east, promote).await.expect_code(0);
        assert!(
            since.elapsed() < Duration::from_secs(20),
            "the source's agents could confirm the request"
        );
        let calls = std::fs::read_to_string(calls).unwrap();
        assert_eq!(calls, "site_switchover\nsite_switchover\nforced\nforced\n");
        bed.writers.wait_for_acknowledged(50).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}

#[test]
#[ignore = "needs root"]
fn writes_on_the_old_server_after_a_cut_over_are_reported() {
    run("standby_old_server", async |sandbox| {
        let plain = ClusterOptions {
            hosts: 1,
            own_accounts: false,
            ..options()
        };
        let sites = Sites::start(&sandbox, plain, ClusterOptions { hosts: 2, ..options() }).await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        start_empty(west).await;
        create_accounts(old, west).await;
        command(west, &format!("standby follow {}:{MYSQL_PORT}", old.address))
            .await
            .expect_code(0);
        wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        old.execute(&["SET GLOBAL read_only=ON"]).await;
        command(west, "standby switchover").await.expect_code(0);
        wait_for("the cluster is healthy", LIMIT, async || is_ready(west).await).await;

        old.execute(&["INSERT INTO app.t (id) VALUES (1 << 40)"]).await;
        reports(west, &["the old server", "has 1 transaction that this cluster lacks"]).await;
        command(west, "status").await.expect_code(1);
        old.kill(Kind::Mysqld);
        reports(west, &["would go unnoticed", "standby remove"]).await;
        command(west, "standby remove").await.expect_code(0);
        command(west, "status").await.expect_code(0);
    });
}
