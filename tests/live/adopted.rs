//! An adopted cluster behaves like one that `init` has set up, whatever its old tools still do to it.

use std::time::{Duration, Instant};

use support::past::Past;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, ClusterOptions, Kind, MYSQL_PORT, run, wait_for};

use super::rejoin::KeptRunning;

#[test]
#[ignore = "needs servers"]
fn commits_go_on_while_a_statement_stops_every_applier() {
    run("adopted_ddl", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");

        let columns: Vec<String> = (0..260).map(|number| format!("c{number} VARCHAR(50)")).collect();
        let create = format!("CREATE TABLE app.wide (id INT PRIMARY KEY, {})", columns.join(", "));
        db1.execute(&["SET SESSION innodb_strict_mode=0", &create]).await;

        // Two repairs of each replica.
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(8) {
            support::next_heartbeat(db1).await;
        }
        for name in ["db2", "db3"] {
            let threads = "SELECT CONCAT(io.SERVICE_STATE, ' ', applier.SERVICE_STATE, ' ', CONNECTION_RETRY_COUNT) \
                 FROM performance_schema.replication_connection_status io, \
                 performance_schema.replication_applier_status applier, \
                 performance_schema.replication_connection_configuration";
            wait_for("only the applier is stopped", LIMIT, async || {
                let state: String = bed.cluster.host(name).value(threads).await;
                if state == "ON OFF 8640000" { Ok(()) } else { Err(state) }
            })
            .await;
            bed.cluster
                .host(name)
                .execute(&["SET GLOBAL innodb_strict_mode=0", "START REPLICA"])
                .await;
        }

        at_rest(&bed.cluster, "db1").await;
        assert_eq!(bed.end().await.1.first_error(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn a_server_that_started_without_the_clone_plugin_can_be_cloned() {
    run("adopted_clone", async |sandbox| {
        let stock = ClusterOptions {
            past: Some(Past::Stock),
            ..lossless().standalone()
        };
        let bed = TestBed::start(&sandbox, stock).await;
        let cluster = &bed.cluster;
        let db3 = cluster.host("db3");

        // The clone then brings a `mysql.plugin` that lacks it, as from a donor that loads it through an option.
        for host in &cluster.hosts {
            let row = "SELECT name FROM mysql.plugin WHERE name = 'clone'";
            let is_installed = async || host.try_query::<String>(row).await?.pop().ok_or(String::new());
            wait_for("the agent installs the plugin", LIMIT, is_installed).await;
        }
        let forget = ["SET sql_log_bin=0", "DELETE FROM mysql.plugin WHERE name = 'clone'"];
        cluster.host("db1").execute(&forget).await;

        let _supervisor = KeptRunning::start(db3);
        let rejoin = ["rejoin", "--clone", "--from", "db1"];
        cluster.subcommand("db3", &rejoin).await.expect_code(0);
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// Makes the primary db1 replicate from db2, and waits until `status` reports that.
async fn form_ring(cluster: &Cluster) {
    let change = format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST='{}', SOURCE_PORT={MYSQL_PORT}, SOURCE_USER='repl', \
         SOURCE_PASSWORD='repl-secret', SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1; START REPLICA",
        cluster.host("db2").address
    );
    wait_for("status reports the ring", LIMIT, async || {
        // The agent removes a channel that it finds stopped.
        let _ = cluster.host("db1").try_query::<u8>(&change).await;
        let status = cluster.subcommand("db3", &["status"]).await;
        let is_reported = status.stdout.contains("replicates from db2, which forms a ring");
        is_reported.then_some(()).ok_or(status.stdout)
    })
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_ring_ends_when_it_is_stopped_or_the_role_moves() {
    run("adopted_ring", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;

        form_ring(cluster).await;
        cluster.host("db1").execute(&["STOP REPLICA"]).await;
        at_rest(cluster, "db1").await;
        assert_eq!(bed.writer.so_far().first_error(), None);

        // The old primary's running channel has the right source in one case, and must change in the other.
        for target in ["db2", "db3"] {
            form_ring(cluster).await;
            for primary in [target, "db1"] {
                cluster.subcommand("db3", &["promote", primary]).await.expect_code(0);
                bed.writer.wait_for_acknowledged(50).await;
                at_rest(cluster, primary).await;
            }
        }
        bed.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_primary_with_a_ring_rejoins_after_a_failover() {
    run("adopted_ring_failover", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        form_ring(&bed.cluster).await;

        // mysqld stays up, and its applier receives the new primary's commits while no agent demotes it.
        db1.kill(Kind::Agent);
        let primary = bed.failed_over_from("db1").await;
        wait_for("the old primary's applier waits", LIMIT, async || {
            let waits = "SELECT 1 FROM performance_schema.processlist \
                         WHERE USER = 'system user' AND STATE LIKE 'Waiting for semi-sync ACK%'";
            db1.try_query::<u8>(waits).await?.pop().ok_or(String::new())
        })
        .await;

        let pid = db1.pid(Kind::Mysqld);
        db1.start(Kind::Agent);
        at_rest(&bed.cluster, &primary).await;
        assert_eq!(db1.pid(Kind::Mysqld), pid);
        bed.end().await;
    });
}
