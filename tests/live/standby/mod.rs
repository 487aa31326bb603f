//! A standby cluster at another site (`docs/guides/standby.md`).

mod bed;
mod data;
mod faults;
mod grace;
mod kept_data;
mod lag;
mod reads;
mod relay_log;
mod setup;
mod takeover;
mod upgrades;

use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use serde_json::json;
use support::test_bed::{LIMIT, epoch, says, two_leases_pass};
use support::{Cluster, Host, Kind, Outcome, Span, ask, missing, run, wait_for, wait_until_settled};

use self::bed::{Bed, command, command_on, head, options, reports};
use super::documented;

/// Cuts the power of a whole site, including its ZooKeeper.
fn power_off(cluster: &Cluster) {
    cluster
        .hosts
        .iter()
        .chain(&cluster.members)
        .for_each(|host| host.kill_all());
}

/// Makes the `agent.json` of a stopped agent date from an earlier boot. The test's hosts share one kernel.
fn simulate_reboot(host: &Host) {
    let script = r#"for file in "$0"/agent.json "$1"/run/*agent.json.pending; do
        [ ! -e "$file" ] || sed -i "s/$(cat /proc/sys/kernel/random/boot_id)/earlier/g" "$file"
    done"#;
    let state_dir = host.state_directory();
    host.run(&[
        "sh",
        "-c",
        script,
        &state_dir.to_string_lossy(),
        &host.folder.to_string_lossy(),
    ]);
}

async fn power_on(cluster: &Cluster) {
    cluster.members.iter().for_each(|host| host.start(Kind::Zookeeper));
    cluster.start_agents();
    futures_util::future::join_all(cluster.hosts.iter().map(|host| cluster.restart_mysqld(&host.name))).await;
}

#[test]
#[ignore = "needs root"]
fn the_link_survives_role_changes_on_both_sides_and_the_standby_never_writes() {
    run("standby_link", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let event = "CREATE EVENT app.tick ON SCHEDULE EVERY 1 SECOND DO DELETE FROM app.t WHERE id = 0";
        head(east)
            .await
            .execute(&[event, "CREATE USER late IDENTIFIED BY 'late-secret'"])
            .await;

        let leader = head(west).await;
        let tls = "SELECT SSL_ALLOWED FROM performance_schema.replication_connection_configuration";
        assert_eq!(leader.value::<String>(tls).await, "YES");
        assert!(!leader.value::<bool>("SELECT @@rpl_semi_sync_replica_enabled").await);
        for host in &west.hosts {
            assert_eq!(ask(host, "/primary").await.unwrap().code, 503);
            assert_eq!(ask(host, "/replica").await.unwrap().code, 200, "{}", host.name);
        }
        for cluster in [east, west] {
            assert!(
                command(cluster, "status")
                    .await
                    .expect_code(0)
                    .stdout
                    .contains("site switchover ready")
            );
            command(cluster, "check").await.expect_code(0);
            assert!(
                ask(&cluster.hosts[1], "/ui/state")
                    .await
                    .unwrap()
                    .body
                    .contains("site switchover ready")
            );
            let page = ask(&cluster.hosts[1], "/metrics").await.unwrap().body;
            assert!(
                page.contains("mysql_ha_site_switchover_ready 1") && page.contains("mysql_ha_standby_lag_seconds ")
            );
        }
        assert!(
            command(west, "status --all")
                .await
                .expect_code(0)
                .stdout
                .contains("(standby)")
        );
        let router = west.start_router(json!({"wait": "1s"}));
        wait_for("the router serves reads", LIMIT, async || {
            router.reads().await.map_err(|it| it.to_string())
        })
        .await;
        assert!(router.writes().await.is_err(), "a standby's router accepts writes");

        for cluster in [east, west] {
            command(cluster, "promote").await.expect_code(0);
            bed.ready().await;
            let old = head(cluster).await.name.clone();
            cluster.kill_host(&old);
            cluster
                .wait_for_topology("it has failed over", LIMIT, |it| it["members"][&old]["state"] == "NA")
                .await;
            bed.writers.wait_for_acknowledged(50).await;
            let written = bed.writers.so_far().acknowledged_ids();
            wait_for("the standby follows", LIMIT, async || {
                match missing(head(west).await, &written).await?.len() {
                    0 => Ok(()),
                    count => Err(format!("{count} writes are missing")),
                }
            })
            .await;
            cluster.start_host(&old, true).await;
            bed.ready().await;
        }

        let (before, since) = (epoch(east).await, Instant::now());
        bed.sites.cut();
        reports(east, &["standby: cannot read cluster west"]).await;
        reports(west, &["cannot read cluster east"]).await;
        command(east, "status").await.expect_code(0);
        bed.sites.heal();
        bed.ready().await;
        assert_eq!(epoch(east).await, before, "the loss of the standby changed a role");
        let during = bed
            .writers
            .so_far()
            .writes
            .into_values()
            .filter(|write| write.sent > since);
        assert_eq!(during.filter(|write| write.outcome == Outcome::Failed).count(), 0);

        for host in &west.hosts {
            let sql = "SELECT LOCATE(@@server_uuid, @@global.gtid_executed)";
            assert_eq!(host.value::<u64>(sql).await, 0, "{} has written", host.name);
        }
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_site_switchover_loses_nothing_and_keeps_sessions() {
    run("standby_switchover", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let event = "CREATE EVENT app.tick ON SCHEDULE EVERY 1 HOUR DO DELETE FROM app.t WHERE id = 0";
        head(east).await.execute(&[event]).await;
        let standby = json!({"cluster": "west", "zookeeper": west.ensemble()});
        let settings = json!({"keep_sessions": true, "standby": standby});
        let router = east.start_router(settings.clone());
        let connect = async || router.writes().await.map_err(|error| error.to_string());
        let mut session = wait_for("the router listens", LIMIT, connect).await;
        session.query_drop("SET time_zone = '+03:00'").await.unwrap();
        assert!(
            command(east, "standby switchover")
                .await
                .expect_code(5)
                .stderr
                .contains("is not a standby")
        );

        for (row, to) in (1_u64 << 40..).zip([west, east, west, east]) {
            let since = Instant::now();
            for line in documented::DRILL.arguments::<2>() {
                command(to, &line).await.expect_code(0);
            }
            let [active, _] = bed.ready().await;
            assert_eq!(active.options.name, to.options.name);
            println!(
                "the writer's gap: {:?}",
                bed.writers.so_far().longest_gap_since(since).length()
            );
            session
                .query_drop(format!("INSERT INTO t (id) VALUES ({row})"))
                .await
                .expect("the session is alive");
            let primary = head(to).await;
            let found = session
                .query_first("SELECT @@server_id, @@time_zone LIMIT 1")
                .await
                .unwrap();
            assert_eq!(
                found,
                Some((primary.value::<u32>("SELECT @@server_id").await, "+03:00".to_owned()))
            );
            let fresh = east.start_router(settings.clone());
            let connect = async || fresh.writes().await.map_err(|error| error.to_string());
            let mut first = wait_for("a new router listens", LIMIT, connect).await;
            assert_eq!(
                first.query_first("SELECT @@server_id").await.unwrap(),
                found.map(|(id, _)| id)
            );
            let status = "SELECT STATUS FROM information_schema.EVENTS WHERE EVENT_NAME = 'tick'";
            assert_eq!(primary.value::<String>(status).await, "ENABLED");
        }
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_lost_site_returns_read_only_and_becomes_the_standby() {
    run("standby_disaster", async |sandbox| {
        // `prestart` keeps a crashed primary down for this long while its successor waits for the standby.
        let mut bed = Bed::start(&sandbox, options().set("*", "failover.catch_up_timeout", "5s")).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let refused = command(west, "standby promote --allow-data-loss").await.expect_code(5);
        assert!(refused.stderr.contains("the source is writable"), "{refused:?}");

        // Without an answer, a site that has rebooted needs an override even if nothing was promoted.
        bed.sites.cut();
        power_off(east);
        east.hosts.iter().for_each(|host| simulate_reboot(host));
        power_on(east).await;
        reports(
            east,
            &["may have been promoted", "standby override", "no server is writable"],
        )
        .await;
        command(east, &documented::OVERRIDE.arguments::<1>()[0])
            .await
            .expect_code(0);
        bed.writers.wait_for_acknowledged(50).await;

        power_off(east);
        two_leases_pass().await;
        assert!(
            !head(west).await.is_writable().await.unwrap(),
            "the standby has promoted itself"
        );
        let [dry_run, promote] = documented::DISASTER.arguments();
        let plan = command(west, &dry_run).await.expect_code(0).stdout;
        assert!(
            plan.contains("last received transaction: ") && plan.contains(" s ago"),
            "{plan}"
        );
        command(west, "standby promote").await.expect_code(5);
        command(west, &promote).await.expect_code(0);
        assert!(
            command(west, "history")
                .await
                .stdout
                .contains("lost transactions: unknown")
        );
        let (before, probed) = bed.restart_writers().await;
        probed.assert_one_writer();
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let lost = missing(head(west).await, &before.acknowledged_ids()).await.unwrap();
        assert!(!lost.is_empty(), "the test is meant to lose writes");

        power_on(east).await;
        reports(east, &["may have been promoted"]).await;
        bed.sites.heal();
        reports(east, &["has diverged from cluster west", "standby follow"]).await;
        let leader = head(east).await;
        let copy = wait_for("the extra transactions are saved", LIMIT, async || {
            let agent = east
                .tree
                .get(&format!("agents/{}", leader.name))
                .await?
                .unwrap_or_default();
            agent["server"]["divergence"]["copy"]
                .as_str()
                .map(String::from)
                .ok_or(agent.to_string())
        })
        .await;
        let [follow, status] = documented::WAY_BACK.arguments();
        command(east, &follow).await.expect_code(0);
        assert!(command(east, &status).await.stdout.contains("standby of cluster west"));
        assert!(!leader.run(&["ls", &copy]).is_empty());
        bed.ready().await;
        command(east, "standby switchover").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_site_that_was_cut_off_is_fenced_at_first_contact() {
    run("standby_partition", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let (old, from) = (head(east).await, Instant::now());
        bed.sites.cut();
        command(west, "standby promote --allow-data-loss").await.expect_code(0);
        assert!(
            old.is_writable().await.unwrap(),
            "the documentation says that a partition allows two writers"
        );
        bed.sites.heal();
        let healed = Instant::now();
        east.wait_for_topology("it is the standby", LIMIT, |it| it["link"]["standby"] == true)
            .await;
        wait_for("the old primary is fenced", LIMIT, async || {
            match old.is_writable().await? {
                true => Err("writable".to_owned()),
                false => Ok(()),
            }
        })
        .await;
        let span = Span {
            from,
            to: Instant::now(),
        };
        println!("fenced {:?} after the partition", span.to - healed);
        says(east, &head(east).await.name, "diverged").await;
        reports(east, &["has diverged", "saved"]).await;
        assert!(
            command(east, "standby follow --keep-data")
                .await
                .expect_code(5)
                .stderr
                .contains("--clone")
        );
        command(east, "standby follow").await.expect_code(0);
        bed.ready().await;
        let (mut written, probed) = bed.writers.stop().await;
        probed.without(&old.name, span).assert_one_writer();
        written
            .writes
            .retain(|_, write| write.host != old.name || write.sent + Duration::from_secs(1) < from);
        bed::assert_everywhere(&bed.sites, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_wrong_password_and_purged_logs_are_reported_with_a_fix() {
    run("standby_errors", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let leader = head(west).await;
        let user = west.options.account(&leader.name);
        bed.sites.cut();
        head(east)
            .await
            .execute(&[&format!("ALTER USER {user} IDENTIFIED BY 'other'")])
            .await;
        leader.execute(&["STOP REPLICA IO_THREAD"]).await;
        bed.sites.heal();
        reports(west, &["Access denied", "mysql.replication"]).await;
        reports(east, &["standby: not replicating"]).await;
        command(west, "standby switchover --timeout 2s").await.expect_code(5);
        assert!(
            command(west, "standby follow")
                .await
                .expect_code(5)
                .stderr
                .contains("denies replication")
        );
        let promote = command_on(west, &leader.name, "standby promote --dry-run")
            .await
            .expect_code(5);
        assert!(promote.stderr.contains("may be writable"), "{promote:?}");

        for host in &east.hosts {
            host.execute(&[
                "FLUSH NO_WRITE_TO_BINLOG BINARY LOGS",
                "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY",
            ])
            .await;
        }
        head(east)
            .await
            .execute(&[&format!("ALTER USER {user} IDENTIFIED BY 'repl-secret'")])
            .await;
        reports(west, &["purged binary logs", "standby follow --clone"]).await;
        command(west, "standby follow --clone").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_source_that_runs_but_cannot_be_read_blocks_a_forced_promotion() {
    run("standby_no_tls", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let primary = head(&bed.sites.east).await;
        // The first delays every new session of a replication account, and the second ends it.
        for statement in ["DO SLEEP(60)", "KILL CONNECTION_ID()"] {
            primary
                .execute(&[&format!("SET GLOBAL init_connect = '{statement}'")])
                .await;
            let promote = command(&bed.sites.west, "standby promote --dry-run")
                .await
                .expect_code(5);
            assert!(promote.stderr.contains("may be writable"), "{promote:?}");
        }
        // A failed reload turns TLS off for new connections.
        primary
            .execute(&[
                "SET GLOBAL ssl_cert = 'missing'",
                "ALTER INSTANCE RELOAD TLS NO ROLLBACK ON ERROR",
            ])
            .await;
        let promote = command(&bed.sites.west, "standby promote --dry-run")
            .await
            .expect_code(5);
        assert!(
            promote.stderr.contains("may be writable") && promote.stderr.contains("TLS"),
            "{promote:?}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_site_that_has_lost_its_zookeeper_data_is_no_second_writer() {
    run("standby_amnesia", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let old = head(east).await;
        power_off(east);
        two_leases_pass().await;
        command(west, "standby promote --allow-data-loss").await.expect_code(0);
        std::fs::remove_dir_all(east.members[0].folder.join("zookeeper/version-2")).unwrap();
        power_on(east).await;
        says(east, &old.name, "no_writable_server").await;
        command(east, "bootstrap").await;
        east.wait_for_topology("it is the standby", LIMIT, |it| it["link"]["standby"] == true)
            .await;
        bed.writers.wait_for_acknowledged(200).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}

#[test]
#[ignore = "needs root"]
fn a_standby_that_may_lack_rows_does_not_take_over_and_can_be_removed() {
    run("standby_remove", async |sandbox| {
        let bed = Bed::start(&sandbox, options().set("*", "failover.catch_up_timeout", "5s")).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (app.t)";
        head(west)
            .await
            .execute(&["STOP REPLICA SQL_THREAD", filter, "START REPLICA SQL_THREAD"])
            .await;
        wait_until_settled("the source knows of the filter", LIMIT, async || {
            let link = bed::status(&east.hosts[0]).await?["link"].to_string();
            if link.contains("may lack rows") {
                Ok(())
            } else {
                Err(link)
            }
        })
        .await;
        let refused = command(west, "standby switchover --timeout 2s").await.expect_code(5);
        assert!(refused.stderr.contains("may lack rows"), "{refused:?}");

        command(west, "standby remove").await.expect_code(5);
        power_off(west);
        command(east, "standby remove").await.expect_code(0);
        assert!(!command(east, "status").await.expect_code(0).stdout.contains("standby"));
        power_off(east);
        power_on(east).await;
        bed.writers.wait_for_acknowledged(200).await;
        bed.writers.stop().await.1.assert_one_writer();
    });
}
