//! Tests `rejoin` and `rejoin.policy`, including rebuilds with the CLONE plugin.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, says};
use support::{Cluster, Host, Kind, next_heartbeat, run, wait_for, wait_until_settled};
use tokio::task::JoinHandle;

use super::replicas::purge_binary_logs;
use super::restores::shell;
use super::rewinds::{beyond, nothing_beyond};

/// Restarts mysqld whenever it exits, like a service manager, until dropped.
pub(crate) struct KeptRunning(JoinHandle<()>);

impl KeptRunning {
    pub(crate) fn start(host: &Arc<Host>) -> Self {
        let host = Arc::clone(host);
        Self(tokio::spawn(async move {
            loop {
                host.start_if_ended(Kind::Mysqld);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }))
    }
}

impl Drop for KeptRunning {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The record of a host's agent.
pub(crate) async fn agent(cluster: &Cluster, host: &str) -> Result<Value, String> {
    cluster
        .tree
        .get(&format!("agents/{host}"))
        .await?
        .ok_or_else(|| format!("{host} has no agent"))
}

/// Returns the start time of the server's last clone, or an empty string if it had none.
async fn last_clone(host: &Host) -> String {
    let all: Vec<(String,)> = host
        .query("SELECT IFNULL(CAST(BEGIN_TIME AS CHAR), '') FROM performance_schema.clone_status")
        .await;
    all.into_iter().next().map(|row| row.0).unwrap_or_default()
}

/// Returns a `PATH` that suffices to start an agent but has no `mysqlbinlog`.
fn bare_path(host: &Host) -> (String, String) {
    let folder = host.folder.join("bin").display().to_string();
    let link = format!("mkdir '{folder}' && ln -s \"$(command -v setpriv)\" \"$(command -v nsenter)\" '{folder}'");
    host.run(&["sh", "-c", &link]);
    ("PATH".into(), folder)
}

/// Asserts that db1's errant transactions are saved as a raw binlog when they cannot be decoded.
async fn saves_a_copy(cluster: &Cluster) {
    let divergence = wait_for("a saved copy is reported", LIMIT, async || {
        let divergence = agent(cluster, "db1").await?["server"]["divergence"].clone();
        if divergence["copy"].is_string() {
            Ok(divergence)
        } else {
            Err(divergence.to_string())
        }
    })
    .await;
    assert!(
        divergence["fault"]
            .as_str()
            .is_some_and(|fault| fault.contains("run mysqlbinlog")),
        "{divergence}"
    );
    let copy = divergence["copy"].as_str().expect("a directory");
    let holding = [
        "grep",
        "--text",
        "--recursive",
        "--files-with-matches",
        "CREATE DATABASE of_its_own",
        copy,
    ];
    let files = cluster.host("db1").run(&holding);
    assert!(files.lines().count() == 1 && files.contains("/binlog."), "{files}");
}

/// Fails over, restarts db1 with an errant transaction, and returns the new primary.
async fn diverge_db1(bed: &TestBed) -> String {
    let cluster = &bed.cluster;
    let db1 = cluster.host("db1");
    next_heartbeat(db1).await;
    let paused = bed.writer.pause_between_writes().await;
    db1.kill(Kind::Mysqld);
    drop(paused);
    let primary = bed.failed_over_from("db1").await;
    db1.kill(Kind::Agent);
    cluster.start_mysqld("db1").await;
    let extra = "CREATE DATABASE of_its_own";
    db1.execute(&["SET GLOBAL super_read_only=OFF", extra, "SET GLOBAL super_read_only=ON"])
        .await;
    assert_ne!(beyond(cluster, "db1", &primary).await, "");
    db1.start_with(Kind::Agent, &[bare_path(db1)]);
    primary
}

async fn matches_the_primary(cluster: &Cluster, primary: &str) {
    at_rest(cluster, primary).await;
    nothing_beyond(cluster, "db1", primary).await;
    let own: u64 = cluster
        .host("db1")
        .value("SELECT COUNT(*) FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = 'of_its_own'")
        .await;
    assert_eq!(own, 0, "the errant transactions remain");
}

/// Invalid `rejoin` requests are refused. The old primary is then cloned from a replica and acknowledges again.
#[test]
#[ignore = "needs servers"]
fn a_diverged_old_primary_is_rebuilt_manually() {
    run("rejoin_by_hand", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let on_primary = cluster.subcommand("db1", &["rejoin", "--clone"]).await.expect_code(5);
        assert!(
            on_primary.stderr.contains("this server is the primary"),
            "{on_primary:?}"
        );
        let primary = diverge_db1(&bed).await;
        says(cluster, "db1", "diverged").await;
        saves_a_copy(cluster).await;
        // `--data-complete` does not excuse errant transactions.
        for args in [&["rejoin"][..], &["rejoin", "--data-complete"]] {
            let plain = cluster.subcommand("db1", args).await.expect_code(5);
            assert!(plain.stderr.contains("rejoin --clone"), "{plain:?}");
        }
        cluster
            .subcommand("db1", &["rejoin", "--clone", "--data-complete"])
            .await
            .expect_code(2);
        let strange = cluster
            .subcommand("db1", &["rejoin", "--clone", "--from", "db9"])
            .await
            .expect_code(5);
        assert!(strange.stderr.contains("db9 is not another member"), "{strange:?}");

        let extra = beyond(cluster, "db1", &primary).await;
        let replica = ["db2", "db3"]
            .into_iter()
            .find(|name| *name != primary)
            .expect("one of the two hosts matches");
        let supervisor = KeptRunning::start(cluster.host("db1"));
        let done = cluster.subcommand("db1", &["rejoin", "--clone"]).await.expect_code(0);
        eprintln!("{}{}", done.stderr, done.stdout);
        assert!(
            done.stderr.contains(&format!("cloning from {replica}")),
            "not cloned from the replica: {done:?}"
        );
        drop(supervisor);
        matches_the_primary(cluster, &primary).await;
        cluster.subcommand("db1", &["promote", "db1"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        bed.writer.wait_for_acknowledged(50).await;
        // An absent server may still hold the discarded GTIDs, and would skip new transactions that reused them.
        let db1 = cluster.host("db1");
        let again: String = db1
            .value(&format!("SELECT GTID_SUBTRACT('{extra}', @@global.gtid_executed)"))
            .await;
        assert_eq!(again, extra, "the GTIDs of discarded transactions were reused");
        let uuid: String = db1.value("SELECT @@global.server_uuid").await;
        let marker =
            std::fs::read_to_string(db1.config().with_file_name("state/member.json")).expect("the member file exists");
        assert!(marker.contains(&uuid), "the guard would ignore this server: {marker}");
        bed.end().await;
    });
}

/// The old primary's mysqld keeps running, and has never replicated since it was writable.
#[test]
#[ignore = "needs servers"]
fn an_old_primary_that_needs_purged_logs_can_be_cloned() {
    run("rejoin_purged", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let db1 = cluster.host("db1");

        db1.kill(Kind::Agent);
        let is_replaced = |it: &Value| it["primary"].is_string() && it["primary"] != "db1";
        let topology = cluster.wait_for_topology("db1 is replaced", LIMIT, is_replaced).await;
        let primary = topology["primary"].as_str().expect("a primary is published");
        cluster.host(primary).execute(&["CREATE DATABASE missed"]).await;
        purge_binary_logs(&cluster, primary).await;

        db1.start(Kind::Agent);
        says(&cluster, "db1", "replication_broken").await;

        let _supervisor = KeptRunning::start(db1);
        cluster.subcommand("db1", &["rejoin", "--clone"]).await.expect_code(0);
        at_rest(&cluster, primary).await;
    });
}

/// `rejoin.policy: clone` rebuilds the server automatically.
#[test]
#[ignore = "needs servers"]
fn a_diverged_old_primary_is_rebuilt_by_policy() {
    run("rejoin_policy", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "rejoin.policy", "clone")).await;
        let cluster = &bed.cluster;
        let primary = diverge_db1(&bed).await;
        let supervisor = KeptRunning::start(cluster.host("db1"));
        matches_the_primary(cluster, &primary).await;
        assert_ne!(last_clone(cluster.host("db1")).await, "", "the server was not cloned");
        drop(supervisor);
        bed.end().await;
    });
}

/// A healthy replica leaves the sync set before a clone drops its data. Its agent, the donor and its mysqld are then
/// killed in turn. Each failed clone is reported and retried, from another donor if possible.
#[test]
#[ignore = "needs servers"]
fn broken_clone_is_retried() {
    run("rejoin_breaks", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "degrade.allow_times", 10)).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        let (db2, db3) = (cluster.host("db2"), cluster.host("db3"));
        let supervisor = KeptRunning::start(db3);
        // Without db2, commits are blocked. The second attempt waits 20 s for the primary to degrade.
        let subcommand = cluster.subcommand_within("db3", &["rejoin", "--clone"], LIMIT * 2);
        let faults = async {
            let copies = async |from: &str| {
                wait_until_settled(&format!("db3 clones from {from}"), LIMIT, async || {
                    let agent = agent(cluster, "db3").await?;
                    let detail = agent["detail"].as_str().unwrap_or_default();
                    let copies = detail.contains(&format!("cloning from {from} ("));
                    if copies { Ok(()) } else { Err(agent.to_string()) }
                })
                .await;
            };
            // The clone takes only two seconds, so pause the donor as soon as it starts.
            let mut session = db3.connect(false).await.expect("the server accepts a login");
            let begun = "SELECT COUNT(*) FROM performance_schema.clone_status WHERE STATE = 'In Progress'";
            wait_for("the clone has started", LIMIT, async || {
                match session.query_first::<u64, _>(begun).await {
                    Ok(Some(1)) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
            db2.pause(Kind::Mysqld);
            copies("db2").await;
            let topology = cluster
                .tree
                .get("topology")
                .await
                .expect("ZooKeeper answers")
                .expect("the entry exists");
            assert_eq!(
                topology["durability"]["sync"],
                serde_json::json!(["db2"]),
                "db3 is in the sync set while its data is replaced"
            );
            // The clone continues without an agent. The next one learns of it from the state file.
            db3.kill(Kind::Agent);
            db3.start(Kind::Agent);
            copies("db2").await;
            let broke = async |attempt: u8| {
                wait_for("the agent reports the failed clone", LIMIT, async || {
                    let agent = agent(cluster, "db3").await?;
                    let detail = agent["detail"].as_str().unwrap_or_default();
                    let reported = detail.contains(&format!("failed (attempt {attempt} of 5"));
                    if reported { Ok(()) } else { Err(agent.to_string()) }
                })
                .await;
            };
            db2.kill(Kind::Mysqld);
            broke(1).await;
            wait_for("the clone is retried from db1", LIMIT, async || {
                let source = "SELECT IFNULL(SOURCE, '') FROM performance_schema.clone_status";
                let all: Vec<(String,)> = db3.try_query(source).await?;
                let address = cluster.host("db1").address.to_string();
                if all.iter().any(|row| row.0.starts_with(&address)) {
                    Ok(())
                } else {
                    Err(format!("{all:?}"))
                }
            })
            .await;
            db3.kill(Kind::Mysqld);
            broke(2).await;
            cluster.start_mysqld("db2").await;
        };
        let (done, ()) = tokio::join!(subcommand, faults);
        let done = done.expect_code(0);
        eprintln!("{}{}", done.stderr, done.stdout);
        drop(supervisor);
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before, "a role changed");
        bed.end().await;
    });
}

/// `rejoin.policy: manual`: a replica whose mysqld was restarted is left alone until `rejoin`, and keeps its data.
#[test]
#[ignore = "needs servers"]
fn manual_waits_for_rejoin() {
    run("rejoin_manual", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "rejoin.policy", "manual")).await;
        let cluster = &bed.cluster;
        let db3 = cluster.host("db3");
        db3.kill(Kind::Mysqld);
        cluster.start_mysqld("db3").await;
        says(cluster, "db3", "waiting_for_rejoin").await;
        let done = cluster.subcommand("db3", &["rejoin"]).await.expect_code(0);
        assert!(done.stdout.contains("replicating from db1"), "{done:?}");
        at_rest(cluster, "db1").await;
        assert_eq!(last_clone(db3).await, "", "the server was cloned");
        // After a switchover, the old primary needs no `rejoin`.
        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_server_from_a_dump_without_the_heartbeat_table_joins() {
    run("partial_dump", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let db1 = cluster.host("db1");
        let db3 = cluster.host("db3");
        shell(
            db1,
            "mysqldump --single-transaction --source-data=2 --databases app > app.sql",
        );

        cluster.replace_host("db3").await;
        db3.execute(&["SET GLOBAL super_read_only=OFF"]).await;
        shell(db3, &format!("mysql < {}/app.sql", db1.folder.display()));
        db3.execute(&["SET GLOBAL super_read_only=ON"]).await;
        db3.start(Kind::Agent);
        says(cluster, "db3", "not_member").await;
        cluster
            .subcommand("db3", &["rejoin", "--data-complete"])
            .await
            .expect_code(0);
        at_rest(cluster, "db1").await;

        // The primary now inserts rows that its replicas already have.
        db1.execute(&["SET sql_log_bin:=0", "DELETE FROM mysql_ha.heartbeat"])
            .await;
        wait_for("the rows are back", LIMIT, async || {
            let count: u64 = db1.value("SELECT COUNT(*) FROM mysql_ha.heartbeat").await;
            (count == 33).ok_or(count.to_string())
        })
        .await;
        let executed: String = db1.value("SELECT @@global.gtid_executed").await;
        wait_for("db3 has applied them", LIMIT, async || {
            let has_all: bool = db3
                .value(&format!("SELECT GTID_SUBSET('{executed}', @@global.gtid_executed)"))
                .await;
            has_all.ok_or(executed.clone())
        })
        .await;

        assert_eq!(last_clone(db3).await, "", "the server was cloned");
        bed.end().await;
    });
}

/// The restored server keeps its `server_id`, so MySQL skips what that server wrote after the backup.
#[test]
#[ignore = "needs servers"]
fn a_restored_server_that_skips_transactions_serves_no_reads() {
    run("restored_with_gap", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let (_, heartbeat): (String, String) = db1.query("SHOW CREATE TABLE mysql_ha.heartbeat").await.remove(0);
        db1.kill(Kind::Mysqld);
        let primary = bed.failed_over_from("db1").await;
        db1.kill(Kind::Agent);
        cluster.replace_host("db1").await;
        let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
        db1.execute(&[
            open,
            "SET sql_log_bin=0",
            "CREATE SCHEMA mysql_ha",
            "USE mysql_ha",
            &heartbeat,
            close,
        ])
        .await;
        db1.start(Kind::Agent);
        says(cluster, "db1", "not_member").await;
        let output = cluster.subcommand("db1", &["rejoin", "--data-complete"]).await;
        assert!(
            output.code != 0 && output.stderr.contains("replication has skipped"),
            "{output:?}"
        );
        cluster.wait_for_replica("db1", &primary).await;
        renewed(cluster, 3).await;
        let topology = cluster.tree.get("topology").await.unwrap().unwrap();
        assert_eq!(topology["members"]["db1"]["state"], "NA");
        assert_eq!(support::ask(db1, "/replica").await.unwrap().code, 503);
    });
}
