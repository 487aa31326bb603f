//! Setting up a standby, rotating its secrets, and migrating from a server without an agent.

use std::path::Path;
use std::sync::Arc;

use support::test_bed::{LIMIT, at_rest};
use support::{
    Cluster, ClusterOptions, Follow, Host, Kind, MYSQL_PORT, SiteWriters, Sites, WriterOptions, assert_nothing_lost,
    run, wait_for,
};

use super::bed::{
    Bed, command, command_on, create_accounts, follow_external, head, is_ready, options, start_empty, writer,
};
use crate::{documented, rotation};

/// Runs `init`, starts the services as systemd would, and runs it again.
async fn init(cluster: &Cluster, host: &Host, more: &str) {
    let (name, folder) = (&host.name, host.folder.display());
    std::fs::write(
        host.folder.join("my.cnf"),
        format!("[client]\nsocket={}\n", host.socket().display()),
    )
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
    run("standby_init", async |sandbox| {
        let options = ClusterOptions {
            hosts: 2,
            replicate: false,
            own_accounts: false,
            ..options()
        };
        let mut sites = Sites::start(&sandbox, options.clone(), options).await;
        let (east, west) = (&sites.east, &sites.west);
        let secrets = |cluster: &Cluster| cluster.hosts[0].folder.join("agent.secrets").display().to_string();
        // The sandbox has no host names.
        let [db2, db4, db5] =
            [&east.hosts[1], &west.hosts[0], &west.hosts[1]].map(|it| format!("{}={}", it.name, it.address));
        let [first, join] = documented::BOOTSTRAP
            .init_commands()
            .map(|line| line.replace("mysql-ha-agent ", ""));
        let first = first
            .replace("orders", "east")
            .replace("zk1,zk2,zk3", &east.in_clear_text());
        // The test servers already have an account named `agent`.
        init(
            east,
            &east.hosts[0],
            &format!(
                "{} --set mysql.user=ha --set degrade.allow_times=10",
                first.replace("db2,db3", &db2)
            ),
        )
        .await;
        init(east, &east.hosts[1], &join.replace("agent.secrets", &secrets(east))).await;

        let [accounts, first, join, follow] = documented::STANDBY.arguments().map(|line| {
            let line = line
                .replace("db4,db5,db6", &format!("{db4},{db5}"))
                .replace("db5,db6", &db5);
            let line = line
                .replace("orders-dr", "west")
                .replace("zk4,zk5,zk6", &west.ensemble().join(","));
            line.replace("orders", "east")
                .replace("zk1,zk2,zk3", &east.ensemble().join(","))
        });
        west.hosts[0].execute(&["SET sql_log_bin=0", "DROP SCHEMA app"]).await;
        init(west, &west.hosts[0], &first.replace("agent.secrets", &secrets(east))).await;
        init(west, &west.hosts[1], &join.replace("agent.secrets", &secrets(west))).await;
        let refused = command(west, &follow).await.expect_code(5);
        assert!(refused.stderr.contains(&accounts), "{refused:?}");
        let next = command(east, &format!("{accounts} --defaults-file /dev/null"))
            .await
            .expect_code(0)
            .stdout;
        assert!(next.contains("init --share agent.secrets"), "{next}");
        command(west, &follow).await.expect_code(0);
        use_present_password(&mut sites);

        let mut bed = Bed {
            writers: SiteWriters::start(&sites, [writer(), writer()]),
            sites,
        };
        bed.ready().await;
        let file = bed.sites.west.hosts[1]
            .folder
            .join("agent.secrets.new")
            .display()
            .to_string();
        command_on(&bed.sites.west, "db5", "rotate --defaults-file /dev/null")
            .await
            .expect_code(0);
        for (cluster, host) in bed.sites.hosts().filter(|(_, host)| host.name != "db5") {
            let early = command_on(&bed.sites.west, "db5", "rotate --finish")
                .await
                .expect_code(5);
            assert!(early.stderr.contains(&host.name), "{early:?}");
            command_on(
                cluster,
                &host.name,
                &format!("rotate --join {file} --defaults-file /dev/null"),
            )
            .await
            .expect_code(0);
        }
        bed.ready().await;
        let mut last = String::new();
        for (cluster, host) in bed.sites.hosts() {
            last = command_on(cluster, &host.name, "rotate --finish")
                .await
                .expect_code(0)
                .stdout;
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
    run("standby_migration", async |sandbox| {
        let plain = ClusterOptions {
            hosts: 1,
            own_accounts: false,
            version: Some("8.0.33"),
            ..options()
        };
        let sites = Sites::start(
            &sandbox,
            plain,
            ClusterOptions {
                version: Some("8.4.2"),
                ..options()
            },
        )
        .await;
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
        follow_external(west, old, &follow).await;
        let writers = SiteWriters::start(
            &sites,
            [
                WriterOptions {
                    follow: Follow::Fixed("db1".into()),
                    ..writer()
                },
                writer(),
            ],
        );
        let ready = async || wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        writers.wait_for_acknowledged(50).await;
        command(west, "verify").await.expect_code(0);
        ready().await;
        command(west, "promote").await.expect_code(0);
        ready().await;
        let leader = head(west).await.name.clone();
        west.kill_host(&leader);
        west.wait_for_topology("it has failed over", LIMIT, |it| {
            it["members"][&leader]["state"] == "NA"
        })
        .await;
        west.start_host(&leader, true).await;
        ready().await;

        assert!(
            command(west, "standby switchover")
                .await
                .expect_code(5)
                .stderr
                .contains("super_read_only=ON")
        );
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
            written
                .longest_gap_since(since - std::time::Duration::from_secs(1))
                .length()
        );
        probed.assert_one_writer();
        assert_nothing_lost(west, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_cluster_that_was_loaded_from_a_dump_follows_with_keep_data() {
    run("standby_dump", async |sandbox| {
        let plain = ClusterOptions {
            hosts: 1,
            own_accounts: false,
            ..options()
        };
        let sites = Sites::start(&sandbox, plain, ClusterOptions { hosts: 2, ..options() }).await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        let insert = "INSERT INTO app.t VALUES (1 << 40, '2026-01-01')";
        old.execute(&[
            insert,
            "FLUSH BINARY LOGS",
            "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY",
        ])
        .await;
        create_accounts(old, west).await;
        let follow = format!("standby follow {}:{MYSQL_PORT}", old.address);
        let dumped: String = old.value("SELECT @@global.gtid_executed").await;
        west.start_agents();
        at_rest(west, "db4").await;
        let keep = format!("{follow} --keep-data");
        assert!(
            command(west, &keep)
                .await
                .expect_code(5)
                .stderr
                .contains("purged binary logs")
        );

        // The statements that mysqldump writes.
        for host in &west.hosts {
            host.stop(Kind::Guard).await;
            host.stop(Kind::Agent).await;
        }
        for host in &west.hosts {
            let restore = format!("SET GLOBAL super_read_only={}", host.name != "db4");
            let gtids = format!("SET GLOBAL gtid_purged='+{dumped}'");
            host.execute(&[
                "SET sql_log_bin=0",
                "SET GLOBAL super_read_only=OFF",
                &gtids,
                insert,
                &restore,
            ])
            .await;
        }

        west.start_agents();
        at_rest(west, "db4").await;
        assert!(
            command(west, &follow)
                .await
                .expect_code(5)
                .stderr
                .contains("--keep-data")
        );
        command(west, &keep).await.expect_code(0);

        let writers = SiteWriters::start(
            &sites,
            [
                WriterOptions {
                    follow: Follow::Fixed("db1".into()),
                    ..writer()
                },
                writer(),
            ],
        );
        writers.wait_for_acknowledged(50).await;
        command(west, "verify").await.expect_code(0);
        wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        old.execute(&["SET PERSIST super_read_only=ON"]).await;
        command(west, "standby switchover").await.expect_code(0);
        writers.wait_for_acknowledged(50).await;
        let (written, probed) = writers.stop().await;
        probed.assert_one_writer();
        assert_nothing_lost(west, &written).await;
    });
}

/// Runs a shell script in `folder`, with the clients of `version` logged in to `host`.
fn shell(host: &Host, version: &str, folder: &Path, script: &str) {
    let bin = support::repository().join(format!("target/servers/{version}/mysql-{version}/bin"));
    let (bin, socket) = (bin.display(), host.socket().display());
    let clients = ["mysql", "mysqldump"]
        .map(|name| format!("{name}() {{ '{bin}/{name}' --no-defaults -uroot -S '{socket}' \"$@\"; }}\n"));
    host.run(&[
        "bash",
        "-eo",
        "pipefail",
        "-c",
        &format!("{}cd '{}'\n{script}", clients.concat(), folder.display()),
    ]);
}

#[test]
#[ignore = "needs root"]
fn the_documented_dump_moves_everything_from_8_0_to_8_4() {
    ["8.0.33", "8.4.2"].into_iter().for_each(support::install_mysql);
    run("standby_mysqldump", async |sandbox| {
        let plain = ClusterOptions {
            hosts: 1,
            replicate: false,
            own_accounts: false,
            ..options()
        };
        let mut new = ClusterOptions {
            hosts: 2,
            version: Some("8.4.2"),
            ..plain.clone()
        };
        let settings = support::doc_blocks::block_in("ini", &["mysql_native_password"]);
        new.mysqld.extend(
            settings
                .lines()
                .skip(1)
                .filter_map(|line| Some(format!("--{}", line.split(' ').next()?))),
        );
        let mut sites = Sites::start(
            &sandbox,
            ClusterOptions {
                version: Some("8.0.33"),
                ..plain
            },
            new,
        )
        .await;
        let (old, west) = (sites.east.host("db1"), &sites.west);
        for (_, host) in sites.hosts() {
            host.execute(&["SET sql_log_bin=0", "DROP USER agent, repl", "DROP ROLE mysql_ha_agent"])
                .await;
        }
        for host in &west.hosts {
            host.execute(&["SET sql_log_bin=0", "DROP SCHEMA app", "DROP USER app"])
                .await;
        }
        let legacy = support::repository().join("tests/live/standby/legacy.sql");
        let load = format!(
            "mysql --comments --default-character-set=utf8mb4 < '{}'",
            legacy.display()
        );
        shell(old, "8.0.33", &old.folder, &load);
        let on_old = WriterOptions {
            follow: Follow::Fixed("db1".into()),
            ..writer()
        };
        let early = support::Writer::start(&sites.east, on_old.clone());
        early.wait_for_acknowledged(20).await;
        old.execute(&["FLUSH BINARY LOGS", "PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"])
            .await;

        shell(old, "8.0.33", &old.folder, &documented::DUMP.text());
        shell(&west.hosts[0], "8.4.2", &old.folder, &documented::LOAD.text());
        let [first, join] = documented::BOOTSTRAP
            .init_commands()
            .map(|line| line.replace("mysql-ha-agent ", ""));
        let first = first
            .replace("orders", "west")
            .replace("zk1,zk2,zk3", &west.in_clear_text());
        let first = first
            .replace("db2,db3", &format!("db5={}", west.hosts[1].address))
            .replace(
                "--bootstrap",
                "--bootstrap --keep-certificates --set degrade.allow_times=0",
            );
        init(west, &west.hosts[0], &first).await;
        let secrets = west.hosts[0].folder.join("agent.secrets").display().to_string();
        init(west, &west.hosts[1], &join.replace("agent.secrets", &secrets)).await;
        let [follow] = documented::MIGRATE.arguments();
        let follow = follow.replace("old-db:3306", &format!("{}:{MYSQL_PORT} --keep-data", old.address));
        follow_external(west, old, &follow).await;
        west.hosts[0].execute(&["SET GLOBAL event_scheduler=ON"]).await;
        let later = "CREATE FUNCTION app.latest() RETURNS BIGINT RETURN (SELECT MAX(id) FROM app.orders)";
        old.execute(&[
            later,
            "CREATE USER late IDENTIFIED WITH mysql_native_password BY 'late-secret'",
        ])
        .await;
        assert!(
            command(west, "standby switchover --dry-run")
                .await
                .expect_code(5)
                .stderr
                .contains("verify")
        );
        command(west, "verify").await.expect_code(0);
        let mut written = early.stop().await;

        sites.west.tree = Arc::new(rotation::tree(&sites.west, &rotation::config(&sites.west.hosts[0])));
        let (old, west) = (sites.east.host("db1"), &sites.west);
        let writers = SiteWriters::start(&sites, [on_old, writer()]);
        wait_for("the standby is ready", LIMIT, async || is_ready(west).await).await;
        old.execute(&["SET PERSIST super_read_only=ON"]).await;
        command(west, "standby switchover").await.expect_code(0);
        writers.wait_for_acknowledged(50).await;
        let primary = head(west).await;
        wait_for("the event runs on the new primary", LIMIT, async || {
            let count: u64 = primary
                .value("SELECT COUNT(*) FROM app.ticks WHERE server = @@server_id")
                .await;
            if count > 0 { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        let login = "mysql -ulegacy -plegacy-secret -Ne 'SELECT total FROM app.best' | grep -x 9.99";
        shell(primary, "8.4.2", &old.folder, login);
        command(west, "verify").await.expect_code(0);
        let (late, probed) = writers.stop().await;
        probed.assert_one_writer();
        written.writes.extend(late.writes);
        assert_nothing_lost(west, &written).await;
    });
}
