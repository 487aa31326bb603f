//! Setting up a standby, rotating its secrets, and migrating from a server without an agent.

use std::sync::Arc;

use support::test_bed::{LIMIT, at_rest};
use support::{
    Cluster, ClusterOptions, Follow, Host, Kind, MYSQL_PORT, SiteWriters, Sites, WriterOptions, assert_nothing_lost,
    run_alone, wait_for,
};

use super::bed::{Bed, command, command_on, create_accounts, head, is_ready, options, start_empty, writer};
use crate::{documented, rotation};

/// Runs `init`, starts the services as systemd would, and runs it again.
async fn init(cluster: &Cluster, host: &Host, more: &str) {
    let (name, folder) = (&host.name, host.folder.display());
    std::fs::write(host.folder.join("my.cnf"), format!("[client]\nsocket={}\n", host.socket().display()))
        .expect("the file is writable");
    let line = format!(
        "{more} --defaults-file {folder}/my.cnf --set name={name} --set state_dir={folder}/state \
         --set run_dir={folder}/run --set http.listen={}:8008",
        host.address
    );
    std::fs::remove_file(host.config()).expect("the file exists");
    command_on(cluster, name, &line).await.expect_code(1);
    host.start(Kind::Guard);
    host.start(Kind::Agent);
    let url = "/status";
    wait_for("the agent runs", LIMIT, async || {
        match support::ask(host, url).await?.body.contains(host.name.as_str()) {
            true => Ok(()),
            false => Err("it has not registered".to_owned()),
        }
    })
    .await;
    command_on(cluster, name, &line).await.expect_code(0);
}

fn use_present_password(sites: &mut Sites) {
    for cluster in [&mut sites.east, &mut sites.west] {
        cluster.tree = Arc::new(rotation::tree(cluster, &rotation::config(&cluster.hosts[0])));
    }
}

#[test]
#[ignore = "needs root"]
fn init_sets_up_both_sites_with_tls_and_a_rotation_covers_them() {
    run_alone("standby_init", async |sandbox| {
        let options = ClusterOptions { hosts: 2, replicate: false, own_accounts: false, ..options() };
        let mut sites = Sites::start(&sandbox, options.clone(), options).await;
        let (east, west) = (&sites.east, &sites.west);
        let secrets = |cluster: &Cluster| cluster.hosts[0].folder.join("agent.secrets").display().to_string();
        // The sandbox has no host names.
        let [db2, db4, db5] =
            [&east.hosts[1], &west.hosts[0], &west.hosts[1]].map(|it| format!("{}={}", it.name, it.address));
        let [first, join] = documented::BOOTSTRAP.init_commands().map(|line| line.replace("mysql-ha-agent ", ""));
        let first = first.replace("orders", "east").replace("zk1,zk2,zk3", &east.ensemble().join(","));
        // The test servers already have an account named `agent`.
        init(east, &east.hosts[0], &format!("{} --set mysql.user=ha", first.replace("db2,db3", &db2))).await;
        init(east, &east.hosts[1], &join.replace("agent.secrets", &secrets(east))).await;

        let [accounts, first, join, follow] = documented::STANDBY.arguments().map(|line| {
            let line = line.replace("db4,db5,db6", &format!("{db4},{db5}")).replace("db5,db6", &db5);
            let line = line.replace("orders-dr", "west").replace("zk4,zk5,zk6", &west.ensemble().join(","));
            line.replace("orders", "east").replace("zk1,zk2,zk3", &east.ensemble().join(","))
        });
        west.hosts[0].execute(&["SET sql_log_bin=0", "DROP SCHEMA app"]).await;
        init(west, &west.hosts[0], &first.replace("agent.secrets", &secrets(east))).await;
        init(west, &west.hosts[1], &join.replace("agent.secrets", &secrets(west))).await;
        let refused = command(west, &follow).await.expect_code(5);
        assert!(refused.stderr.contains(&accounts), "{refused:?}");
        command(east, &format!("{accounts} --defaults-file /dev/null")).await.expect_code(0);
        command(west, &follow).await.expect_code(0);
        use_present_password(&mut sites);

        let mut bed = Bed { writers: SiteWriters::start(&sites, [writer(), writer()]), sites };
        bed.ready().await;
        let file = bed.sites.west.hosts[1].folder.join("agent.secrets.new").display().to_string();
        command_on(&bed.sites.west, "db5", "rotate --defaults-file /dev/null").await.expect_code(0);
        for (cluster, host) in bed.sites.hosts().filter(|(_, host)| host.name != "db5") {
            let early = command_on(&bed.sites.west, "db5", "rotate --finish").await.expect_code(5);
            assert!(early.stderr.contains(&host.name), "{early:?}");
            command_on(cluster, &host.name, &format!("rotate --join {file} --defaults-file /dev/null"))
                .await
                .expect_code(0);
        }
        bed.ready().await;
        let mut last = String::new();
        for (cluster, host) in bed.sites.hosts() {
            last = command_on(cluster, &host.name, "rotate --finish").await.expect_code(0).stdout;
        }
        assert!(last.contains("is complete"), "{last}");
        use_present_password(&mut bed.sites);
        bed.ready().await;
        command(&bed.sites.west, "standby switchover").await.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn plain_mysql_8_0_migrates_into_a_cluster_on_8_4() {
    ["8.0.33", "8.4.2"].into_iter().for_each(support::install_mysql);
    run_alone("standby_migration", async |sandbox| {
        let plain = ClusterOptions { hosts: 1, own_accounts: false, version: Some("8.0.33"), ..options() };
        let sites = Sites::start(&sandbox, plain, ClusterOptions { version: Some("8.4.2"), ..options() }).await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        // The binary log must have everything, because 8.4 cannot clone 8.0.
        old.execute(&[
            "SET sql_log_bin=0",
            "DROP SCHEMA app",
            "DROP USER app, agent, repl",
            "DROP ROLE mysql_ha_agent",
        ])
        .await;
        let table = "CREATE TABLE app.t (id BIGINT UNSIGNED PRIMARY KEY)";
        old.execute(&[
            "CREATE SCHEMA app",
            table,
            "CREATE USER app IDENTIFIED BY 'app-secret'",
            "GRANT ALL ON app.* TO app",
        ])
        .await;
        start_empty(west).await;
        let [follow] = documented::MIGRATE.arguments();
        let follow = follow.replace("old-db:3306", &format!("{}:{MYSQL_PORT}", old.address));
        assert!(command(west, &follow).await.expect_code(5).stderr.contains("CREATE USER IF NOT EXISTS 'repl_db4'"));
        create_accounts(old, west).await;
        command(west, &follow).await.expect_code(0);
        let writers =
            SiteWriters::start(&sites, [WriterOptions { follow: Follow::Fixed("db1".into()), ..writer() }, writer()]);
        let ready = async || wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        writers.wait_for_acknowledged(50).await;
        ready().await;
        command(west, "promote").await.expect_code(0);
        ready().await;
        let leader = head(west).await.name.clone();
        west.kill_host(&leader);
        west.wait_for_topology("it has failed over", LIMIT, |it| it["members"][&leader]["state"] == "NA").await;
        west.start_host(&leader, true).await;
        ready().await;

        assert!(command(west, "standby switchover").await.expect_code(5).stderr.contains("super_read_only=ON"));
        let since = std::time::Instant::now();
        old.execute(&["SET PERSIST super_read_only=ON"]).await;
        command(west, "standby switchover").await.expect_code(0);
        writers.wait_for_acknowledged(50).await;
        at_rest(west, &head(west).await.name).await;
        command(west, "promote").await.expect_code(0);
        ready().await;
        let (written, probed) = writers.stop().await;
        println!(
            "the writer's gap: {:?}",
            written.longest_gap_since(since - std::time::Duration::from_secs(1)).length()
        );
        probed.assert_one_writer();
        assert_nothing_lost(west, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_cluster_that_was_loaded_from_a_dump_follows_with_keep_data() {
    run_alone("standby_dump", async |sandbox| {
        let plain = ClusterOptions { hosts: 1, own_accounts: false, ..options() };
        let sites = Sites::start(&sandbox, plain, ClusterOptions { hosts: 2, ..options() }).await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        let insert = "INSERT INTO app.t (id) VALUES (1 << 40)";
        old.execute(&[insert, "FLUSH BINARY LOGS", "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"]).await;
        create_accounts(old, west).await;
        let follow = format!("standby follow {}:{MYSQL_PORT}", old.address);
        let dumped: String = old.value("SELECT @@global.gtid_executed").await;
        west.start_agents();
        at_rest(west, "db4").await;
        let keep = format!("{follow} --keep-data");
        assert!(command(west, &keep).await.expect_code(5).stderr.contains("purged binary logs"));

        // The statements that mysqldump writes.
        for host in &west.hosts {
            host.stop(Kind::Agent).await;
        }
        for host in &west.hosts {
            let restore = format!("SET GLOBAL super_read_only={}", host.name != "db4");
            let gtids = format!("SET GLOBAL gtid_purged='+{dumped}'");
            host.execute(&["SET sql_log_bin=0", "SET GLOBAL super_read_only=OFF", &gtids, insert, &restore]).await;
        }
        west.start_agents();
        at_rest(west, "db4").await;
        assert!(command(west, &follow).await.expect_code(5).stderr.contains("--keep-data"));
        let (first, runs) = (west.host("db4"), "performance_schema.events_statements_summary_by_program");
        first.execute(&["CREATE EVENT app.tick ON SCHEDULE EVERY 1 HOUR DO DELETE FROM app.t WHERE id = 0"]).await;
        wait_for("the event has run", LIMIT, async || {
            let sql = format!("SELECT COUNT(*) FROM {runs} WHERE OBJECT_TYPE = 'EVENT' AND COUNT_STATEMENTS > 0");
            if first.value::<u64>(&sql).await > 0 { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        assert!(command(west, &keep).await.expect_code(5).stderr.contains("scheduled events have run"));
        first.execute(&["DROP EVENT app.tick"]).await;
        command(west, &keep).await.expect_code(0);

        let writers =
            SiteWriters::start(&sites, [WriterOptions { follow: Follow::Fixed("db1".into()), ..writer() }, writer()]);
        writers.wait_for_acknowledged(50).await;
        wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        old.execute(&["SET PERSIST super_read_only=ON"]).await;
        command(west, "standby switchover").await.expect_code(0);
        writers.wait_for_acknowledged(50).await;
        let (written, probed) = writers.stop().await;
        probed.assert_one_writer();
        assert_nothing_lost(west, &written).await;
    });
}
