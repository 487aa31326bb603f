//! `init` repairs the accounts of a running cluster (`docs/reference/init.md#repair`).

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless};
use support::{Cluster, ClusterOptions, CommandOutput, Kind, run};

use super::accounts::kill_agents_connections;
use super::rehearsals::forecast_is;

fn options() -> ClusterOptions {
    ClusterOptions {
        own_accounts: true,
        ..lossless().standalone()
    }
}

async fn init(cluster: &Cluster, host: &str) -> CommandOutput {
    cluster
        .subcommand(host, &["init", "--defaults-file", "/dev/null"])
        .await
}

/// Runs `sql` on db1, and makes every agent and replica log in again once all servers have applied it.
async fn break_everywhere(cluster: &Cluster, sql: &str) {
    cluster.host("db1").execute(&[sql]).await;
    let executed: String = cluster.host("db1").value("SELECT @@global.gtid_executed").await;
    for host in &cluster.hosts {
        assert_eq!(
            host.value::<u8>(&format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 30)"))
                .await,
            0
        );
        kill_agents_connections(&mut host.hold("DO 1").await).await;
    }
    for host in &cluster.hosts[1..] {
        host.execute(&["STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD"])
            .await;
    }
}

async fn repairs(cluster: &Cluster, host: &str) {
    let output = init(cluster, host).await.expect_code(0);
    assert!(output.stdout.contains("repair the MySQL accounts"), "{output:?}");
    at_rest(cluster, "db1").await;
    forecast_is(cluster, "ready", "").await;
    for host in &cluster.hosts[1..] {
        assert!(
            !host
                .value::<bool>("SELECT LOCATE(@@server_uuid, @@global.gtid_executed) > 0")
                .await,
            "errant"
        );
    }
}

#[test]
#[ignore = "needs servers"]
fn the_primary_repairs_every_server() {
    run("account_repair", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let (cluster, before) = (&bed.cluster, epoch(&bed.cluster).await);
        let [two, three] = ["db2", "db3"].map(|host| cluster.options.account(host));
        for sql in [
            format!("ALTER USER agent IDENTIFIED BY 'x', {two} IDENTIFIED BY 'x', {three} IDENTIFIED BY 'x'"),
            format!("DROP USER agent, {two}, {three}"),
            format!("ALTER USER agent, {two} PASSWORD EXPIRE ACCOUNT LOCK"),
            "ALTER USER agent REQUIRE SSL".to_owned(),
            format!("REVOKE REPLICATION SLAVE ON *.* FROM {two}, {three}"),
            "ALTER USER agent WITH MAX_CONNECTIONS_PER_HOUR 1".to_owned(),
            "DROP ROLE mysql_ha_agent".to_owned(),
        ] {
            println!("{sql}");
            break_everywhere(cluster, &sql).await;
            repairs(cluster, "db1").await;
        }

        // As after an upgrade from 0.3.0, when each container runs `init`.
        break_everywhere(cluster, "REVOKE TRIGGER ON *.* FROM mysql_ha_agent").await;
        at_rest(cluster, "db1").await;
        let on_replica = init(cluster, "db2").await.expect_code(0);
        assert!(
            !on_replica.stdout.contains("repair the MySQL accounts"),
            "{on_replica:?}"
        );
        repairs(cluster, "db1").await;

        assert_eq!(epoch(cluster).await, before);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_wrong_file_and_an_eviction_are_left_alone() {
    run("account_repair_limits", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let cluster = &bed.cluster;
        let (db1, db3) = (cluster.host("db1"), cluster.host("db3"));
        for host in [db1, db3] {
            for (key, right) in [
                ("mysql.password", "agent-secret"),
                ("mysql.replication.password", "repl-secret"),
            ] {
                host.configure(key, "mistyped");
                let refused = init(cluster, &host.name).await.expect_code(5);
                assert!(refused.stderr.contains(key), "{refused:?}");
                host.configure(key, right);
            }
        }

        // Only db3 has the wrong password, and its agent has never logged in.
        db3.kill(Kind::Agent);
        let locked = format!(
            "SELECT account_locked FROM mysql.user WHERE User = '{}'",
            cluster.options.account("db3")
        );
        support::wait_for("db3 is evicted", LIMIT, async || {
            (db1.value::<String>(&locked).await == "Y").ok_or_else(|| "not yet".to_owned())
        })
        .await;
        let (lift, restore) = (
            "SET sql_log_bin=0, GLOBAL super_read_only=OFF",
            "SET GLOBAL super_read_only=ON",
        );
        db3.execute(&[lift, "ALTER USER agent IDENTIFIED BY 'x'", restore])
            .await;
        db1.execute(&["ALTER USER agent IDENTIFIED BY 'x'"]).await;
        let partial = init(cluster, "db1").await.expect_code(1);
        assert!(
            partial.stderr.contains("run 'mysql-ha-agent init' on db3"),
            "{partial:?}"
        );
        assert_eq!(db1.value::<String>(&locked).await, "Y");
        db3.start(Kind::Agent);
        support::wait_for("the agent has registered", LIMIT, async || {
            cluster
                .tree
                .get("agents/db3")
                .await?
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;
        repairs(cluster, "db3").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn account_for_another_subnet_is_left_alone() {
    run("account_repair_working", async |sandbox| {
        let bed = TestBed::start(&sandbox, options()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let (user, address) = (cluster.options.account("db2"), cluster.host("db2").address);
        let subnet = format!("RENAME USER {user} TO {user}@'{address}/255.255.255.255'");
        db1.execute(&[&subnet]).await;
        let output = init(cluster, "db1").await.expect_code(0);
        assert!(!output.stdout.contains("repair the MySQL accounts"), "{output:?}");
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn mistyped_password_is_refused_while_the_other_host_is_down() {
    run("account_repair_alone", async |sandbox| {
        let bed = TestBed::start(&sandbox, ClusterOptions { hosts: 2, ..options() }).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        cluster
            .subcommand("db2", &["maintenance", "on", "--allow-degraded"])
            .await
            .expect_code(0);
        cluster.host("db2").stop(Kind::Agent).await;
        cluster.host("db2").stop(Kind::Mysqld).await;
        // A guard that kept running would still know the right password.
        db1.stop(Kind::Guard).await;
        db1.stop(Kind::Agent).await;
        db1.configure("mysql.password", "mistyped");
        cluster.start_agent("db1");
        support::wait_for("only the restarted agent is a witness", LIMIT, async || {
            let refused = init(cluster, "db1").await.expect_code(5);
            refused.stderr.contains("no other agent confirms").ok_or(refused.stderr)
        })
        .await;
    });
}
