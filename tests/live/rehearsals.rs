//! `status` says ready only while the replicas can log in to the next primary
//! (`docs/reference/readiness.md#rehearsals`).

use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, TestBed, lossless, renewed};
use support::{Cluster, ClusterOptions, Host, Kind, run, wait_until_settled};

/// Waits until `status` gives this reason code, and mentions `text` anywhere.
pub(super) async fn forecast_is(cluster: &Cluster, reason: &str, text: &str) {
    wait_until_settled(&format!("the forecast is {reason}: {text}"), LIMIT, async || {
        let status = cluster.subcommand("db1", &["status", "--json"]).await;
        if status.json()["failover"]["reason"] == reason && status.stdout.contains(text) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        Err(status.stdout)
    })
    .await;
}

/// Changes a replica's accounts without a GTID. That needs `super_read_only` off, so the agent is paused.
async fn unlogged(host: &Host, statement: &str) {
    let [off, on] = ["OFF", "ON"].map(|value| format!("SET GLOBAL super_read_only={value}"));
    host.pause(Kind::Agent);
    host.execute(&["SET sql_log_bin=0", &off, statement, &on]).await;
    host.resume(Kind::Agent);
}

#[test]
#[ignore = "needs servers"]
fn each_break_is_named_and_ends_with_its_cause() {
    run("rehearsals", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                own_accounts: true,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| cluster.host(name));
        let account = cluster.options.account("db3");
        forecast_is(cluster, "ready", "").await;
        let (revoke, grant) = (
            format!("REVOKE REPLICATION SLAVE ON *.* FROM {account}"),
            format!("GRANT REPLICATION SLAVE ON *.* TO {account}"),
        );
        let [expire, renew] =
            ["PASSWORD EXPIRE", "IDENTIFIED BY 'repl-secret'"].map(|change| format!("ALTER USER {account} {change}"));
        let admin =
            |statement: &str, to: &str| format!("{statement} REPLICATION_SLAVE_ADMIN ON *.* {to} mysql_ha_agent");
        let set = |setting: &str| format!("SET GLOBAL {setting}");
        let compression = |value: &str| set(&format!("protocol_compression_algorithms={value}"));
        for (host, action, undo, reason, text) in [
            (db1, revoke, grant, "login_refused", "REPLICATION SLAVE privilege"),
            (db1, expire, renew, "login_refused", "the password has expired"),
            (
                db1,
                admin("REVOKE", "FROM"),
                admin("GRANT", "TO"),
                "login_refused",
                "lacks REPLICATION_SLAVE_ADMIN",
            ),
            (
                db2,
                set("transaction_read_only=ON"),
                set("transaction_read_only=OFF"),
                "login_refused",
                "read_only is ON",
            ),
            (
                db2,
                set("gtid_mode=ON_PERMISSIVE"),
                set("gtid_mode=ON"),
                "unproven",
                "gtid_mode",
            ),
            (
                db2,
                compression("'zstd'"),
                compression("DEFAULT"),
                "login_refused",
                "db3 could not replicate from db2",
            ),
        ] {
            let mut root = host.hold(&action).await;
            forecast_is(cluster, reason, text).await;
            root.query_drop(undo).await.unwrap();
            forecast_is(cluster, "ready", "").await;
        }

        assert!(db3.stop(Kind::Agent).await.success());
        assert_eq!(
            cluster.tree.get("agents/db3").await,
            Ok(None),
            "an orderly stop shows at once"
        );
        db3.start(Kind::Agent);
        forecast_is(cluster, "ready", "").await;

        // db2 has the lower name, but only db3 can get a replica.
        unlogged(db2, &format!("DROP USER {account}")).await;
        forecast_is(cluster, "login_refused", "db3 could not replicate from db2").await;
        renewed(cluster, 5).await;
        db1.kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_changed_password_locks_no_account_and_degrades_the_next_primary() {
    run("rehearsal_password", async |sandbox| {
        // The usual way to degrade would outlast the test.
        let options = lossless()
            .standalone()
            .default_timing()
            .set("*", "degrade.allow_times", 1000);
        let bed = TestBed::start(&sandbox, options).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        db1.execute(&["ALTER USER repl IDENTIFIED BY 'another' FAILED_LOGIN_ATTEMPTS 3 PASSWORD_LOCK_TIME 1"])
            .await;
        forecast_is(cluster, "login_refused", "Access denied for user 'repl'").await;
        renewed(cluster, 15).await;
        // This statement would not unlock the account.
        db1.execute(&["ALTER USER repl IDENTIFIED BY 'repl-secret'"]).await;
        forecast_is(cluster, "ready", "").await;

        db1.execute(&["ALTER USER repl IDENTIFIED BY 'another'"]).await;
        forecast_is(cluster, "login_refused", "Access denied for user 'repl'").await;
        renewed(cluster, 3).await;
        db1.kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        forecast_is(cluster, "degraded", "").await;
        let (_, written) = (bed.probe.stop().await, bed.writer.stop().await);
        let primary = cluster.writable_host().await;
        assert_eq!(
            support::missing(&primary, &written.acknowledged_ids()).await,
            Ok([].into())
        );
    });
}

#[test]
#[ignore = "needs servers"]
fn a_full_server_makes_room_for_its_replicas() {
    run("rehearsal_full", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 0)).await;
        let cluster = &bed.cluster;
        let mut idle: Vec<Conn> = Vec::new();
        for host in ["db2", "db3"].map(|name| cluster.host(name)) {
            // A rehearsal can take the slot that MySQL reserves for an administrator.
            let mut admin = host.hold("SET GLOBAL max_connections=60").await;
            while let Ok(conn) = host.connect(true).await {
                idle.push(conn);
            }
            // A rehearsal may have held a connection meanwhile.
            admin.query_drop("SET GLOBAL max_connections=59").await.unwrap();
            idle.push(admin);
        }
        forecast_is(cluster, "login_refused", "Too many connections").await;
        cluster.host("db1").kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        drop(idle);
        bed.end().await;
    });
}
