//! Database accounts and local users cannot harm the cluster, or learn its secrets. See `docs/reference/security.md`.

use std::os::unix::fs::lchown;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_ha_core::model::gtid::GtidSet;
use support::stalled_client::{BINLOG_DUMP, stall};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed, says};
use support::{Cluster, ClusterOptions, Host, Kind, ask, run, wait_for, wait_until_settled};
use tokio::task::JoinSet;

use super::large_data::wait_until;

/// Returns all that ZooKeeper and the HTTP ports show.
async fn published(cluster: &Cluster) -> String {
    let mut all = cluster.tree.everything().await.expect("ZooKeeper responds");
    for host in &cluster.hosts {
        for path in ["/status", "/health", "/primary", "/replica", "/history", "/metrics"] {
            all += &ask(host, path).await.expect("the agent responds").body;
        }
    }
    all
}

#[test]
#[ignore = "needs servers"]
fn denied_dump_requests_are_not_counted_as_replicas() {
    run("denied_dumps", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (db1, before) = (bed.cluster.host("db1"), epoch(&bed.cluster).await);
        db1.execute(&["CREATE USER nobody"]).await;
        let _clients = [(); 30].map(|()| stall(db1.socket(), "nobody", &["SET @rpl_semi_sync_replica=1"], BINLOG_DUMP));
        wait_until(
            db1,
            "(SELECT COUNT(*) FROM performance_schema.threads WHERE PROCESSLIST_COMMAND = 'Binlog Dump') = 30",
        )
        .await;
        renewed(&bed.cluster, 10).await;
        assert_eq!(
            db1.value::<u32>("SELECT @@global.rpl_semi_sync_source_wait_for_replica_count")
                .await,
            1
        );
        bed.cluster.subcommand("db2", &["status"]).await.expect_code(0);
        nothing_happened(bed, before).await;
    });
}

/// What `super_read_only` lets an application log, in the forms that are hardest to recognize.
const MAINTENANCE: [&[u8]; 7] = [
    b"REPAIR TABLE app.other",
    b"ANALYZE TABLE app.missing",
    b"/*!50000 REPAIR */ TABLE app.other",
    b"/*!99999 /* DROP */ x */--\n/* \xff */ REPAIR TABLE app.other",
    b"/* \0 */ REPAIR TABLE app.other",
    b"CREATE TEMPORARY TABLE IF NOT EXISTS app.scratch (id INT)",
    b"OPTIMIZE TABLE app.scratch",
];

async fn replicating_without_errant(cluster: &Cluster, name: &str) {
    let executed: String = cluster.host(name).value("SELECT @@gtid_executed").await;
    let executed: GtidSet = executed.parse().expect("a GTID set");
    wait_for(&format!("{name} has classified all"), LIMIT, async || {
        let agent = cluster.tree.get(&format!("agents/{name}")).await?.ok_or("no agent")?;
        let set = |key: &str| {
            agent["server"][key]
                .as_str()
                .unwrap_or_default()
                .parse::<GtidSet>()
                .expect("a set")
        };
        let is_done = set("executed").contains(&executed) && set("errant").is_empty() && !set("no_ops").is_empty();
        if is_done && agent["reason"] == "following" {
            Ok(())
        } else {
            Err(agent.to_string())
        }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn many_and_large_maintenance_statements_leave_the_replicas_promotable() {
    run("maintenance_backlog", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone().default_timing()).await;
        for name in ["db2", "db3"] {
            let mut app = cluster.host(name).connect(true).await.unwrap();
            let large = format!("/* {} */ REPAIR TABLE app.t", "x".repeat(1 << 20)).into_bytes();
            for sql in MAINTENANCE
                .into_iter()
                .chain([&large[..]])
                .chain([MAINTENANCE[0]; 10_001])
            {
                app.query_drop(sql).await.unwrap();
            }
        }
        let bed = TestBed::of(cluster).await;
        for name in ["db2", "db3"] {
            replicating_without_errant(&bed.cluster, name).await;
        }
        bed.cluster.host("db1").kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// Logs maintenance statements on `host` until the result is dropped, and reconnects whenever necessary.
fn keep_logging(host: &Arc<Host>) -> JoinSet<()> {
    let (host, mut tasks) = (host.clone(), JoinSet::new());
    tasks.spawn(async move {
        loop {
            if let Ok(mut app) = host.connect(true).await {
                for sql in MAINTENANCE.iter().cycle() {
                    if app.query_drop(*sql).await.is_err() {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    tasks
}

#[test]
#[ignore = "needs servers"]
fn continuous_maintenance_statements_block_no_role_change() {
    run("maintenance_flood", async |sandbox| {
        let options = lossless()
            .standalone()
            .default_timing()
            .set("*", "degrade.allow_times", 0);
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        let clients: Vec<_> = cluster.hosts.iter().map(keep_logging).collect();
        renewed(cluster, 5).await;
        cluster.subcommand("db1", &["status"]).await.expect_code(0);
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        cluster.host("db2").kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db2").await;
        drop(clients);
        let replica = if primary == "db1" { "db3" } else { "db1" };
        cluster.wait_for_replica(replica, &primary).await;
        assert_eq!(epoch(cluster).await, 3);
        bed.end().await;
    });
}

/// Killing the blocker is not enough: the client is back before the applier's next transaction.
#[test]
#[ignore = "needs servers"]
fn a_client_that_keeps_blocking_the_appliers_does_not_prevent_a_failover() {
    run("blocked_again", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().default_timing()).await;
        let mut clients = JoinSet::new();
        for host in ["db2", "db3"]
            .repeat(4)
            .into_iter()
            .map(|name| bed.cluster.host(name).clone())
        {
            clients.spawn(async move {
                loop {
                    if let Ok(mut app) = host.connect(true).await {
                        let _ = app.query_drop("LOCK TABLES app.t READ; DO SLEEP(600)").await;
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        }
        bed.writer.wait_for_acknowledged(500).await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        let new_epoch = bed
            .cluster
            .wait_for_topology("a claim", LIMIT, |topology| topology["epoch"] == 2)
            .await;
        drop(clients);
        for name in ["db2", "db3"] {
            bed.cluster
                .host(name)
                .execute(&["SET GLOBAL offline_mode=ON", "SET GLOBAL offline_mode=OFF"])
                .await;
        }
        assert_eq!(new_epoch["durability"]["degraded"], false);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn events_that_a_client_holds_up_are_reported() {
    run("events_held_up", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db2) = (&bed.cluster, bed.cluster.host("db2"));
        let event = "CREATE EVENT app.billing ON SCHEDULE EVERY 1 DAY DO DO 1";
        cluster
            .host("db1")
            .execute(&[event, "CREATE TABLE app.held (id INT)"])
            .await;
        wait_until(
            db2,
            "EXISTS (SELECT 1 FROM information_schema.TABLES WHERE TABLE_NAME = 'held')",
        )
        .await;
        let (mut holder, mut waiter) = (db2.connect(true).await.unwrap(), db2.connect(true).await.unwrap());
        holder.query_drop("LOCK TABLES app.held READ").await.unwrap();
        tokio::spawn(async move { waiter.query_drop("REPAIR TABLE app.held").await });
        wait_until(
            db2,
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'REPAIR%')",
        )
        .await;
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);
        wait_until_settled("status reports the events", LIMIT, async || {
            let status = cluster.subcommand("db3", &["status"]).await.stdout;
            if status.contains("scheduled events") {
                Ok(())
            } else {
                Err(status)
            }
        })
        .await;
        holder.query_drop("UNLOCK TABLES").await.unwrap();
        wait_until(
            db2,
            "EXISTS (SELECT 1 FROM information_schema.EVENTS WHERE STATUS = 'ENABLED')",
        )
        .await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_client_cannot_block_an_eviction() {
    run("eviction_lock", async |sandbox| {
        let options = ClusterOptions {
            own_accounts: true,
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        let mut app = cluster.host("db1").connect(true).await.unwrap();
        app.query_drop("SET @mysql_ha_changes_accounts = GET_LOCK('mysql_ha_agent.accounts', 1)")
            .await
            .unwrap();
        cluster.host("db3").kill(Kind::Agent);
        cluster.host("db3").kill(Kind::Mysqld);
        let only_db2 = |topology: &serde_json::Value| topology["durability"]["sync"] == serde_json::json!(["db2"]);
        cluster.wait_for_topology("db3 is evicted", LIMIT, only_db2).await;
        cluster.host("db1").kill(Kind::Mysqld);
        wait_for("db2 is promoted", LIMIT, async || {
            match cluster.host("db2").is_writable().await? {
                true => Ok(()),
                false => Err("read-only".into()),
            }
        })
        .await;
    });
}

#[test]
#[ignore = "needs servers"]
fn statements_and_rows_are_not_published() {
    run("no_data_published", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db1, db2) = (&bed.cluster, bed.cluster.host("db1"), bed.cluster.host("db2"));
        db1.execute(&["CREATE TABLE app.cards (number VARCHAR(20) PRIMARY KEY)"])
            .await;

        // The backup's lock waits for the statement, and the heartbeat waits for the backup.
        let mut app = db1.connect(true).await.unwrap();
        let session = app.id();
        tokio::spawn(async move {
            app.query_drop("INSERT INTO app.cards SELECT 'confidential' WHERE SLEEP(60)")
                .await
        });
        wait_until(
            db1,
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE STATE = 'User sleep')",
        )
        .await;
        let mut backup = db1.hold("DO 0").await;
        let backup = tokio::spawn(async move { backup.query_drop("FLUSH TABLES WITH READ LOCK").await });
        let all = wait_for("the blocker is named", LIMIT, async || {
            let all = published(cluster).await;
            if all.contains(&format!("session {session} of app")) {
                Ok(all)
            } else {
                Err(all)
            }
        })
        .await;
        assert!(!all.contains("confidential"), "{all}");
        db1.execute(&[&format!("KILL {session}")]).await;
        backup.await.unwrap().unwrap();

        let insert = "INSERT INTO app.cards VALUES ('confidential')";
        db2.execute(&[
            "SET GLOBAL super_read_only=OFF, SESSION sql_log_bin=0",
            insert,
            "SET GLOBAL super_read_only=ON",
        ])
        .await;
        db1.execute(&[insert]).await;
        says(cluster, "db2", "replication_broken").await;
        let all = published(cluster).await;
        assert!(
            all.contains("1062") && all.contains("app.cards") && !all.contains("confidential"),
            "{all}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn another_users_socket_gets_no_login() {
    run("foreign_socket", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        let forged = db1.socket().with_extension("new");
        let listener = UnixListener::bind(&forged).unwrap();
        lchown(&forged, Some(65_534), None).unwrap();
        db1.kill(Kind::Mysqld);
        std::fs::rename(forged, db1.socket()).unwrap();
        bed.cluster
            .wait_for_topology("the failover", LIMIT, |topology| topology["epoch"] == 2)
            .await;
        let check = bed.cluster.subcommand("db1", &["check"]).await;
        assert!(check.stdout.contains("uid 65534"), "{check:?}");
        renewed(&bed.cluster, 3).await;
        listener.set_nonblocking(true).unwrap();
        // The test's own probe connects too.
        let own = i32::try_from(std::process::id()).unwrap();
        while let Ok((stream, _)) = listener.accept() {
            let pid = rustix::net::sockopt::socket_peercred(&stream)
                .unwrap()
                .pid
                .as_raw_nonzero()
                .get();
            assert_eq!(pid, own, "a process has connected to the forged socket");
        }
    });
}

/// `check` and the probes read the user variables of replicas. Those of an application can fill the host's memory.
#[test]
#[ignore = "needs servers"]
fn check_does_not_copy_the_user_variables_of_clients() {
    run("user_variables", async |sandbox| {
        let mysqld = vec!["--optimizer-switch=subquery_to_derived=on".into()];
        let cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                mysqld,
                ..lossless().standalone()
            },
        )
        .await;
        let db1 = cluster.host("db1");
        let mut client = db1.connect(true).await.unwrap();
        for number in 0..200 {
            client
                .query_drop(format!("SET @v{number} = REPEAT('x', 1 << 20)"))
                .await
                .unwrap();
        }
        let peak_mib = || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", db1.pid(Kind::Mysqld).unwrap())).unwrap();
            let mut words = status.split_whitespace().skip_while(|word| *word != "VmHWM:");
            words.nth(1).unwrap().parse::<u64>().unwrap() / 1024
        };
        let before = peak_mib();

        let check = cluster.subcommand("db1", &["check", "--json"]).await;
        assert!(!check.findings("primary-keys").is_empty(), "{check:?}");
        assert!(
            peak_mib() < before + 100,
            "mysqld grew from {before} MiB to {} MiB",
            peak_mib()
        );
    });
}
