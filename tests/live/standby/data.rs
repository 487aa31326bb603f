//! A standby vouches only for data that it has (`docs/guides/standby.md#the-standbys-data`).

use serde_json::json;
use support::test_bed::LIMIT;
use support::{
    Cluster, ClusterOptions, Host, Kind, MYSQL_PORT, SiteWriters, Sites, WriterOptions, missing, run, wait_for,
    wait_until_settled,
};

use super::bed::{
    Bed, assert_everywhere, command, command_on, create_accounts, follow_external, head, is_ready, options, reports,
    start_empty, status, writer,
};
use crate::restores::shell;

/// Returns the member of the source from which the standby's leader replicates.
async fn feeder(sites: &Sites) -> &Host {
    let sql = "SELECT HOST FROM performance_schema.replication_connection_configuration";
    let address: String = head(&sites.west).await.value(sql).await;
    sites
        .east
        .hosts
        .iter()
        .find(|host| host.address.to_string() == address)
        .expect("it is a member of the source")
}

/// Waits until the feeder is one of the source's replicas other than `former`, and returns it.
async fn next_feeder<'a>(sites: &'a Sites, former: &str) -> &'a Host {
    wait_for("another replica feeds the standby", LIMIT, async || {
        match feeder(sites).await {
            host if host.name == former || host.name == "db1" => Err(host.name.clone()),
            host => Ok(host),
        }
    })
    .await
}

/// Waits until a site switchover is not ready, for a reason with all of `parts`.
async fn is_not_ready(cluster: &Cluster, parts: &[&str]) {
    wait_until_settled(
        &format!("{} is not ready: {parts:?}", cluster.options.name),
        LIMIT,
        async || {
            let link = &status(&cluster.hosts[0]).await?["link"];
            let why = link["obstacle"]
                .as_str()
                .filter(|_| link["switchover_ready"] == false)
                .unwrap_or_default();
            if parts.iter().all(|part| why.contains(part)) {
                Ok(())
            } else {
                Err(link.to_string())
            }
        },
    )
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_filter_on_the_feeder_is_remembered_after_its_clone() {
    run("standby_filter", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let sound = next_feeder(&bed.sites, "").await;
        command_on(east, &sound.name, "rejoin --clone").await.expect_code(0);
        bed.ready().await;

        let feeder = next_feeder(&bed.sites, "").await;
        let filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (app.t)";
        // Its agent reports only when rows are missing already.
        feeder.pause(Kind::Agent);
        feeder
            .execute(&["STOP REPLICA SQL_THREAD", filter, "START REPLICA SQL_THREAD"])
            .await;
        bed.writers.wait_for_acknowledged(20).await;
        feeder.resume(Kind::Agent);
        next_feeder(&bed.sites, &feeder.name).await;
        command_on(east, &feeder.name, "rejoin --clone").await.expect_code(0);
        for cluster in [east, west] {
            is_not_ready(cluster, &[&feeder.name, "mysql-ha-agent verify"]).await;
        }
        let refused = command(west, "standby switchover --timeout 2s").await.expect_code(5);
        assert!(refused.stderr.contains("verify"), "{refused:?}");

        assert!(
            command(west, "verify")
                .await
                .expect_code(1)
                .stdout
                .contains("standby follow --clone")
        );
        is_not_ready(east, &["differs", "app.t"]).await;
        command(west, "standby follow --clone").await.expect_code(0);
        bed.ready().await;
        command(west, "standby switchover").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn transactions_that_the_leader_skipped_are_fetched_and_verified() {
    run("standby_skipped", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let west = &bed.sites.west;
        let leader = head(west).await;
        let own_id: u32 = leader.value("SELECT @@server_id").await;
        let source_id: u32 = head(&bed.sites.east).await.value("SELECT @@server_id").await;

        leader.execute(&[&format!("SET GLOBAL server_id = {source_id}")]).await;
        is_not_ready(west, &["server_id"]).await;
        bed.writers.wait_for_acknowledged(20).await;
        leader.execute(&[&format!("SET GLOBAL server_id = {own_id}")]).await;
        is_not_ready(west, &["has skipped", "STOP REPLICA; START REPLICA"]).await;

        leader.execute(&["STOP REPLICA", "START REPLICA"]).await;
        is_not_ready(west, &["may have left out transactions", "mysql-ha-agent verify"]).await;

        // The writers only insert, so the order makes no difference.
        command(west, "verify").await.expect_code(0);
        bed.ready().await;

        // The source shares a `server_id` with the leader for one update, too briefly for an agent to read it.
        leader.execute(&["SET GLOBAL server_id = 777"]).await;
        let source = head(&bed.sites.east).await;
        source
            .execute(&[
                "CREATE TABLE app.counter (id INT PRIMARY KEY, n INT)",
                "INSERT INTO app.counter VALUES (1, 0)",
                "SET GLOBAL server_id = 777",
                "UPDATE app.counter SET n = 1",
                &format!("SET GLOBAL server_id = {source_id}"),
                "UPDATE app.counter SET n = 2",
            ])
            .await;
        is_not_ready(west, &["has skipped", "STOP REPLICA; START REPLICA"]).await;

        // The reconnect applies the older update last.
        leader.execute(&[&format!("SET GLOBAL server_id = {own_id}")]).await;
        leader.execute(&["STOP REPLICA", "START REPLICA"]).await;
        is_not_ready(west, &["may have left out transactions", "mysql-ha-agent verify"]).await;
        command(west, "verify").await.expect_code(1);
        is_not_ready(west, &["differs", "app.counter"]).await;

        // The clone cannot know which side of a changed row is right.
        command(west, "standby follow --clone --allow-data-loss")
            .await
            .expect_code(0);
        bed.ready().await;
        command(west, "standby switchover").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_filter_that_is_set_during_a_drill_rolls_it_back() {
    run("standby_late_filter", async |sandbox| {
        // Runs just before the source disables writes.
        let [asked, done] = ["asked", "done"].map(|name| sandbox.folder().join(name));
        let hook = json!([
            "sh",
            "-c",
            "touch $0; until [ -e $1 ]; do sleep 0.02; done",
            asked,
            done
        ]);
        let bed = Bed::start(&sandbox, options().set("*", "hooks.pre_demote", hook)).await;
        let feeder = next_feeder(&bed.sites, "").await;
        let filter = async {
            wait_for("the hook runs", LIMIT, async || {
                asked.metadata().map_err(|error| error.to_string())
            })
            .await;
            let filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE = (app.t)";
            feeder.pause(Kind::Agent);
            feeder
                .execute(&["STOP REPLICA SQL_THREAD", filter, "START REPLICA SQL_THREAD"])
                .await;
            bed.writers.wait_for_acknowledged(5).await;
            std::fs::write(&done, "").unwrap();
        };
        let (output, ()) = tokio::join!(command(&bed.sites.west, "standby switchover"), filter);
        assert!(
            output
                .expect_code(1)
                .stderr
                .contains(&format!("{}, the standby's upstream replica", feeder.name))
        );
        feeder.resume(Kind::Agent);
        is_not_ready(&bed.sites.west, &[&feeder.name, "mysql-ha-agent verify"]).await;
        bed.writers.wait_for_acknowledged(20).await;
        let (written, probed) = bed.writers.stop().await;
        probed.assert_one_writer();
        assert!(
            missing(head(&bed.sites.east).await, &written.acknowledged_ids())
                .await
                .unwrap()
                .is_empty()
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_stray_write_on_the_feeder_is_not_hidden_by_an_empty_transaction() {
    run("standby_stray", async |sandbox| {
        let bed = Bed::start(&sandbox, options()).await;
        let (east, west) = (&bed.sites.east, &bed.sites.west);
        let feeder = next_feeder(&bed.sites, "").await;
        let insert = "INSERT INTO app.t (id) VALUES (1 << 40)";
        feeder.pause(Kind::Agent);
        feeder
            .execute(&[
                "SET GLOBAL super_read_only=OFF",
                insert,
                "SET GLOBAL super_read_only=ON",
            ])
            .await;
        feeder.resume(Kind::Agent);
        is_not_ready(west, &["has diverged"]).await;

        // The GTIDs agree again, and the rows do not.
        let next = format!(
            "SET gtid_next='{}:1'",
            feeder.value::<String>("SELECT @@server_uuid").await
        );
        head(east).await.execute(&[&next, "BEGIN", "COMMIT"]).await;
        is_not_ready(west, &["had errant transactions", "mysql-ha-agent verify"]).await;
        command(west, "verify").await.expect_code(1);

        // The source's own comparison keeps the new clone from that replica.
        command(east, "verify").await.expect_code(1);
        assert!(
            command(west, "standby follow --clone")
                .await
                .expect_code(5)
                .stderr
                .contains("rows in app.t")
        );
        command(west, "standby follow --clone --allow-data-loss")
            .await
            .expect_code(0);
        command(west, "verify").await.expect_code(0);
        command_on(east, &feeder.name, "rejoin --clone --allow-data-loss")
            .await
            .expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn what_a_clone_leaves_out_stays_on_record() {
    run("standby_myisam", async |sandbox| {
        let plain = ClusterOptions {
            hosts: 1,
            own_accounts: false,
            ..options()
        };
        let sites = Sites::start(&sandbox, plain, ClusterOptions { hosts: 2, ..options() }).await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        old.execute(&[
            "CREATE TABLE app.isam (id INT PRIMARY KEY) ENGINE=MyISAM",
            "INSERT INTO app.isam VALUES (1)",
        ])
        .await;
        start_empty(west).await;
        create_accounts(old, west).await;
        let follow = format!("standby follow {}:{MYSQL_PORT}", old.address);
        assert!(command(west, &follow).await.expect_code(5).stderr.contains("app.isam"));
        assert!(
            command(west, &format!("{follow} --allow-data-loss"))
                .await
                .expect_code(0)
                .stdout
                .contains("app.isam")
        );
        is_not_ready(west, &["app.isam", "standby follow --clone"]).await;
        command(west, "verify").await.expect_code(1);
        assert!(
            command(west, "standby follow --clone")
                .await
                .expect_code(5)
                .stderr
                .contains("ENGINE=InnoDB")
        );

        old.execute(&["ALTER TABLE app.isam ENGINE=InnoDB"]).await;
        command(west, "standby follow --clone").await.expect_code(0);
        wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        command(west, "verify").await.expect_code(0);
    });
}

#[test]
#[ignore = "needs root"]
fn data_from_before_the_gtids_blocks_the_cut_over() {
    run("standby_late_gtids", async |sandbox| {
        let plain = ClusterOptions {
            hosts: 1,
            own_accounts: false,
            ..options()
        };
        let sites = Sites::start(&sandbox, plain, ClusterOptions { hosts: 2, ..options() }).await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        // The schema `app` is in no binary log, and the server cannot be cloned.
        old.execute(&["SET sql_log_bin=0", "DROP USER agent, repl", "DROP ROLE mysql_ha_agent"])
            .await;
        assert_eq!(old.value::<String>("SELECT @@global.gtid_purged").await, "");
        start_empty(west).await;
        let follow = format!("standby follow {}:{MYSQL_PORT}", old.address);
        assert!(follow_external(west, old, &follow).await.stdout.contains("verify"));
        is_not_ready(west, &["mysql-ha-agent verify"]).await;

        old.execute(&["SET PERSIST super_read_only=ON"]).await;
        assert!(
            command(west, "standby switchover")
                .await
                .expect_code(5)
                .stderr
                .contains("verify")
        );
        let report = command(west, "verify").await.expect_code(1).stdout;
        assert!(
            report.contains("schema app: it is missing") && report.contains("dump"),
            "{report}"
        );
        assert!(
            command(west, "standby switchover")
                .await
                .expect_code(5)
                .stderr
                .contains("differs")
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_standby_does_not_bring_back_what_a_restore_has_discarded() {
    run("standby_restore", async |sandbox| {
        let Bed { sites, writers } = Bed::start(&sandbox, options()).await;
        let (east, west, db1) = (&sites.east, &sites.west, sites.east.host("db1"));
        let (written, _) = writers.stop().await;
        shell(
            db1,
            "mysqldump --all-databases --single-transaction --set-gtid-purged=ON > backup.sql",
        );
        db1.execute(&["DROP TABLE app.t"]).await;
        wait_for("the standby has lost the table", LIMIT, async || {
            head(west)
                .await
                .try_query::<u8>("SELECT 1 FROM app.t")
                .await
                .err()
                .ok_or("not yet".to_owned())
        })
        .await;
        let load = format!(
            "restore --from {}/backup.sql --backup-only --defaults-file /dev/null",
            db1.folder.display()
        );
        let discard = "restore --discard-later-writes --allow-degraded --defaults-file /dev/null";
        assert!(
            command(west, discard)
                .await
                .expect_code(5)
                .stderr
                .contains("is a standby")
        );
        command_on(east, "db2", &load).await.expect_code(0);
        command_on(east, "db2", discard).await.expect_code(0);

        reports(west, &["has diverged"]).await;
        command(west, "standby switchover --timeout 2s").await.expect_code(5);
        command(west, "standby follow --clone").await.expect_code(0);
        let later = || WriterOptions {
            first_id: 1 << 50,
            ..writer()
        };
        let bed = Bed {
            writers: SiteWriters::start(&sites, [later(), later()]),
            sites,
        };
        bed.ready().await;
        command(&bed.sites.west, "standby switchover").await.expect_code(0);
        assert_everywhere(&bed.sites, &written).await;
        bed.end().await;
    });
}
