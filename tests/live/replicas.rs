//! Replicas that are behind, broken or gone when the primary is lost.

use serde_json::json;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, says};
use support::{Cluster, ClusterOptions, Direction, Kind, Sandbox, next_heartbeat, run, wait_for};

use super::accounts::kill_agents_connections;
use super::documented;
use super::eligibility::both_report_problem;
use super::readme::execute_printed;

/// Lets db3 degrade, for tests that leave it as a primary without replicas.
fn db3_degrades_soon() -> ClusterOptions {
    lossless().standalone().set("db3", "degrade.allow_times", 3)
}

/// A stale replica is not promoted even as the last survivor, and `status` says why. The failover completes once a
/// server with the acknowledged writes returns.
#[test]
#[ignore = "needs servers"]
fn a_replica_that_stopped_long_ago_is_not_promoted() {
    run("stopped_long_ago", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        cluster.host("db3").kill(Kind::Mysqld);
        bed.writer.wait_for_acknowledged(200).await;
        let paused = bed.writer.pause_between_writes().await;
        for host in ["db2", "db1"] {
            cluster.host(host).kill(Kind::Mysqld);
        }
        drop(paused);
        cluster.start_mysqld("db3").await;
        says(cluster, "db3", "no_quorum").await;
        let status = cluster.subcommand("db3", &["status", "--json"]).await;
        assert!(
            status.code == 1 && status.stdout.contains("waiting for votes"),
            "{}",
            status.stdout
        );
        assert!(
            !cluster.host("db3").is_writable().await.expect("db3 answers"),
            "the server is writable"
        );
        assert_eq!(epoch(cluster).await, before, "the replica was promoted");
        cluster.start_mysqld("db2").await;
        let primary = bed.failed_over_from("db1").await;
        assert_eq!(epoch(cluster).await, before + 1);
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// db2 has the highest binlog file number and sorts first by name, but has received less. Only GTID sets may count.
#[test]
#[ignore = "needs root"]
fn higher_binlog_number_gives_no_advantage() {
    run("file_numbers", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.host("db2").execute(&["FLUSH BINARY LOGS"; 40]).await;
        cluster.cut_mysql("db1", "db2", &Direction::BOTH);
        bed.writer.wait_for_acknowledged(100).await;
        renewed(cluster, 3).await;
        let file = "SELECT LOCAL->>'$.binary_log_file' FROM performance_schema.log_status";
        let [of_db2, of_db3]: [String; 2] = [
            cluster.host("db2").value(file).await,
            cluster.host("db3").value(file).await,
        ];
        assert!(of_db2 > of_db3, "{of_db2} and {of_db3}");
        cluster.host("db1").kill(Kind::Mysqld);
        // db3 usually wins. On a busy machine db2 may vote first, but no write may be lost either way.
        let primary = bed.failed_over_from("db1").await;
        cluster.heal("db1");
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// The new primary dies right after its promotion. Once both failed servers return, the next primary has every
/// acknowledged write.
#[test]
#[ignore = "needs servers"]
fn the_new_primary_is_killed_at_once() {
    run("new_primary_killed", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.host("db1").kill(Kind::Mysqld);
        let topology = cluster
            .wait_for_topology("another server is writable", LIMIT, |topology| {
                topology["primary"].is_string() && topology["primary"] != "db1"
            })
            .await;
        let second = topology["primary"].as_str().unwrap_or_default().to_owned();
        cluster.host(&second).kill(Kind::Mysqld);
        for host in ["db1", &second] {
            cluster.start_mysqld(host).await;
        }
        let epoch = topology["epoch"].as_u64();
        let topology = cluster
            .wait_for_topology("a server is writable again", LIMIT, |topology| {
                topology["primary"].is_string() && topology["epoch"].as_u64() > epoch
            })
            .await;
        let third = topology["primary"].as_str().unwrap_or_default().to_owned();
        // Both restarted without a primary to compare with, so recovery committed their transactions in flight. Those
        // may be errant.
        for host in ["db1", "db2", "db3"].into_iter().filter(|host| *host != third) {
            cluster.rejoin_with_errant(host, &third, LIMIT).await;
        }
        at_rest(cluster, &third).await;
        bed.end().await;
    });
}

/// A stopped applier neither blocks the failover nor loses received transactions.
#[test]
#[ignore = "needs servers"]
fn a_replica_whose_applier_was_stopped() {
    run("applier_stopped", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster.host("db2").execute(&["STOP REPLICA SQL_THREAD"]).await;
        // From here on, db2's relay log has the only replicated copy of acknowledged writes.
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db3").execute(&["STOP REPLICA IO_THREAD"]).await;
        bed.writer.wait_for_acknowledged(100).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        cluster.host("db3").resume(Kind::Agent);
        let primary = bed.failed_over_from("db1").await;
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// Starts a cluster in which db2 lacks a row. Updating it stops db2's applier with error 1032, while the IO thread
/// keeps acknowledging.
async fn db2_lacks_a_row(sandbox: &Sandbox) -> TestBed {
    let cluster = Cluster::start(sandbox, db3_degrades_soon().set("db2", "failover.priority", 200)).await;
    let made = [
        "CREATE TABLE app.missing (id INT PRIMARY KEY, n INT)",
        "INSERT INTO app.missing VALUES (1, 1)",
    ];
    cluster.host("db1").execute(&made).await;
    wait_for("db2 has the row", LIMIT, async || {
        let rows = cluster
            .host("db2")
            .try_query::<(u64,)>("SELECT id FROM app.missing")
            .await?;
        if rows.len() == 1 {
            Ok(())
        } else {
            Err(format!("{} rows", rows.len()))
        }
    })
    .await;
    without_replicating(&cluster, "db2", "DELETE FROM app.missing").await;
    TestBed::of(cluster).await
}

/// Runs `statement` on a replica without writing to its binlog.
async fn without_replicating(cluster: &Cluster, host: &str, statement: &str) {
    let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
    cluster
        .host(host)
        .execute(&[open, "SET sql_log_bin=0", statement, close])
        .await;
}

/// Waits until the agent of `host` names the table of the missing row.
async fn reports_the_table(cluster: &Cluster, host: &str) {
    wait_for(&format!("{host} reports the table"), LIMIT, async || {
        let agent = cluster
            .tree
            .get(&format!("agents/{host}"))
            .await?
            .ok_or("the agent is not registered")?;
        let named = agent["detail"]
            .as_str()
            .is_some_and(|detail| detail.contains("app.missing"));
        if named {
            Ok(())
        } else {
            Err(agent["detail"].to_string())
        }
    })
    .await;
}

/// The replica reports the applier's error and yields. Its received transactions still count.
#[test]
#[ignore = "needs servers"]
fn a_replica_whose_applier_is_broken_is_not_promoted() {
    run("applier_broken", async |sandbox| {
        let bed = db2_lacks_a_row(&sandbox).await;
        let cluster = &bed.cluster;
        cluster.host("db1").execute(&["UPDATE app.missing SET n = 2"]).await;
        says(cluster, "db2", "replication_broken").await;
        reports_the_table(cluster, "db2").await;
        both_report_problem(cluster, "db2", "app.missing").await;
        let paused = bed.writer.pause_between_writes().await;
        // Pause the agent between heartbeats. One that only db2 received would block the election, as in the next test.
        next_heartbeat(cluster.host("db1")).await;
        cluster.host("db1").pause(Kind::Agent);
        has_all_of(cluster, "db3", "db1").await;
        cluster.host("db1").kill(Kind::Mysqld);
        cluster.host("db1").resume(Kind::Agent);
        drop(paused);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.end().await;
    });
}

/// Waits until `replica` has executed all that `primary` has.
async fn has_all_of(cluster: &Cluster, replica: &str, primary: &str) {
    let all: String = cluster.host(primary).value("SELECT @@global.gtid_executed").await;
    wait_for(
        &format!("{replica} has all transactions of {primary}"),
        LIMIT,
        async || {
            let missing = format!("SELECT GTID_SUBTRACT('{all}', @@global.gtid_executed)");
            let missing = cluster.host(replica).try_query::<(String,)>(&missing).await?;
            if missing.iter().all(|(set,)| set.is_empty()) {
                Ok(())
            } else {
                Err(format!("missing {missing:?}"))
            }
        },
    )
    .await;
}

/// Kills db1 after only db2 has received `change` and the client's later writes.
async fn db2_alone_receives(bed: &TestBed, change: &str) {
    let cluster = &bed.cluster;
    cluster.host("db3").pause(Kind::Agent);
    cluster.host("db3").execute(&["STOP REPLICA IO_THREAD"]).await;
    cluster.host("db1").execute(&[change]).await;
    bed.writer.wait_for_acknowledged(100).await;
    let paused = bed.writer.pause_between_writes().await;
    cluster.host("db1").kill(Kind::Mysqld);
    drop(paused);
    cluster.host("db3").resume(Kind::Agent);
}

/// Acknowledged writes exist only in the broken replica's relay log. The election waits and preserves them, and
/// completes once the missing row is restored.
#[test]
#[ignore = "needs servers"]
fn waits_for_a_broken_applier_with_the_only_copy() {
    run("applier_alone", async |sandbox| {
        let bed = db2_lacks_a_row(&sandbox).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        db2_alone_receives(&bed, "UPDATE app.missing SET n = 2").await;
        reports_the_table(cluster, "db3").await;
        let status = cluster.subcommand("db3", &["status"]).await;
        assert!(
            status.code == 1 && status.stdout.contains("app.missing"),
            "{}",
            status.stdout
        );
        assert_eq!(
            epoch(cluster).await,
            before,
            "a replica was promoted without the transaction"
        );
        // The agent would fence the server while `super_read_only` is off.
        cluster.host("db2").pause(Kind::Agent);
        without_replicating(cluster, "db2", "INSERT INTO app.missing VALUES (1, 1)").await;
        cluster.host("db2").resume(Kind::Agent);
        cluster.host("db2").execute(&["START REPLICA SQL_THREAD"]).await;
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// Writes held only behind a one-hour replication delay are applied at once, and another replica is promoted.
#[test]
#[ignore = "needs servers"]
fn delayed_replica_with_the_only_copy_does_not_delay_the_failover() {
    run("delayed_alone", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let change = "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600";
        bed.cluster
            .host("db2")
            .execute(&["STOP REPLICA SQL_THREAD", change, "START REPLICA SQL_THREAD"])
            .await;
        db2_alone_receives(&bed, "CREATE TABLE app.late (id INT PRIMARY KEY)").await;
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.end().await;
    });
}

/// Changes the agents' privileges on one server, and kills their sessions so that it takes effect. The local agent is
/// paused, because it would fence the server while `super_read_only` is off.
async fn change_privileges(cluster: &Cluster, host: &str, statement: &str) {
    let server = cluster.host(host);
    server.pause(Kind::Agent);
    without_replicating(cluster, host, statement).await;
    kill_agents_connections(&mut server.hold("DO 1").await).await;
    server.resume(Kind::Agent);
}

/// db2 wins the election but lacks the privilege to enable writes. It gives up the role and db3 takes over (rule
/// `EnableWrites`). db3's agent is paused in between, so that the test can inspect that state.
#[test]
#[ignore = "needs servers"]
fn stuck_failover_is_undone_and_the_next_candidate_continues() {
    run("cannot_open", async |sandbox| {
        // db3's session must outlast the pause, because db2 only yields if another candidate exists.
        let options = lossless().standalone().set("db3", "zookeeper.session_timeout", "30s");
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        // Wait for the vote, because stopping the IO thread for it needs the same privilege.
        says(cluster, "db2", "no_quorum").await;
        change_privileges(
            cluster,
            "db2",
            "REVOKE SYSTEM_VARIABLES_ADMIN ON *.* FROM mysql_ha_agent",
        )
        .await;
        // Confirm that db2 still leads. On a slow machine its session and vote may have expired.
        says(cluster, "db2", "no_quorum").await;
        cluster.host("db3").resume(Kind::Agent);
        // Watch the epoch, because db3's vote is deleted as soon as it has been counted.
        cluster
            .wait_for_topology("db2 has claimed the lease", LIMIT, |topology| topology["epoch"] == 2)
            .await;
        cluster.host("db3").pause(Kind::Agent);
        cluster
            .wait_for_topology("db2 steps down", LIMIT, |topology| topology["reason"] == "cannot_open")
            .await;
        let status = cluster.subcommand("db3", &["status", "--json"]).await;
        assert!(
            status.code == 1 && status.stdout.contains("no server is writable (cannot_open)"),
            "{status:?}"
        );
        // Grant first: db2 needs the privilege to enable semi-sync and acknowledge db3's first commit.
        change_privileges(cluster, "db2", "GRANT SYSTEM_VARIABLES_ADMIN ON *.* TO mysql_ha_agent").await;
        cluster.host("db3").resume(Kind::Agent);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.returns("db1", "db3").await;
        bed.end().await;
    });
}

/// Purges all but the newest binlog. Repeats because MySQL skips a file that a dump thread is reading, with only a
/// warning, and db2 could then catch up from it.
pub(crate) async fn purge_binary_logs(cluster: &Cluster, host: &str) {
    let host = cluster.host(host);
    host.execute(&["FLUSH BINARY LOGS"]).await;
    wait_for(
        &format!("the old binary logs of {} are gone", host.name),
        LIMIT,
        async || {
            host.execute(&["PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"]).await;
            match host.try_query::<mysql_async::Row>("SHOW BINARY LOGS").await?.len() {
                1 => Ok(()),
                count => Err(format!("{count} remain")),
            }
        },
    )
    .await;
}

/// An aborted clone empties a replica, and the others have no old binlogs because they were cloned too. The replica
/// reports that it needs a rebuild, gets a new incarnation and leaves the sync set. If it leads an election, it yields
/// to a complete server. Found by chaos testing. See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
#[ignore = "needs servers"]
fn interrupted_clone_does_not_mislead_the_election() {
    run("broken_copy", async |sandbox| {
        let bed = TestBed::start(&sandbox, db3_degrades_soon()).await;
        let cluster = &bed.cluster;
        let db2 = cluster.host("db2");
        let stopped = db2.stop(Kind::Agent).await;
        assert!(stopped.success(), "{stopped}");
        db2.execute(&["STOP REPLICA", "RESET REPLICA ALL"]).await;
        db2.reset_binary_logs().await;
        for host in ["db1", "db3"] {
            purge_binary_logs(cluster, host).await;
        }
        db2.start(Kind::Agent);
        // The agent may first report a stopped applier while the threads are starting.
        let agent = wait_for("db2 reports that it must be rebuilt", LIMIT, async || {
            let agent = cluster.tree.get("agents/db2").await?.ok_or("db2 has no agent")?;
            let reported =
                agent["reason"] == "replication_broken" && agent["detail"].to_string().contains("purged binlogs");
            if reported { Ok(agent) } else { Err(agent.to_string()) }
        })
        .await;
        let incarnation = agent["server"]["incarnation"].as_str().unwrap_or_default();
        assert!(
            incarnation.ends_with("+1"),
            "the data was replaced, but the incarnation is unchanged: {incarnation}"
        );
        cluster
            .wait_for_topology("db2 has left the sync set", LIMIT, |t| {
                t["durability"]["sync"] == json!(["db3"])
            })
            .await;
        // Make db2 vote first.
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db1").kill(Kind::Mysqld);
        wait_for("db2 leads the election", LIMIT, async || {
            let agent = cluster.tree.get("agents/db2").await?.ok_or("db2 has no agent")?;
            if agent["reason"] == "no_quorum" {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        cluster.host("db3").resume(Kind::Agent);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        cluster.start_mysqld("db1").await;
        // db1 is not rewound, because db2 may have received its commits in flight.
        cluster.rejoin_with_errant("db1", "db3", LIMIT).await;
        assert!(db2.stop(Kind::Agent).await.success());
        db2.stop(Kind::Guard).await;
        cluster.rebuild("db2", "db3").await.expect("the clone succeeds");
        wait_for("mysqld of db2 exits after the clone", LIMIT, async || {
            if db2.is_running(Kind::Mysqld) {
                Err("the process is running".to_owned())
            } else {
                Ok(())
            }
        })
        .await;
        cluster.start_mysqld("db2").await;
        cluster.start_agent("db2");
        at_rest(cluster, "db3").await;
        bed.end().await;
    });
}

/// A sync set member with errant transactions cannot vote. It keeps replicating, but stops acknowledging and leaves the
/// sync set, so the next failover does not wait for it (`docs/internals/hazards.md#4-ack-after-vote`). The disk for the
/// copy of those transactions is full, which is reported and has no other effect.
#[test]
#[ignore = "needs root"]
fn replica_with_errant_transactions_leaves_the_sync_set() {
    run("own_transactions", async |sandbox| {
        sandbox.require_namespaces();
        let cluster = Cluster::start(&sandbox, db3_degrades_soon()).await;
        cluster.mount_state_disk("db2");
        let bed = TestBed::of(cluster).await;
        let cluster = &bed.cluster;
        cluster.fill_state_disk("db2");
        // Simulate a script that restores read-only between two probes. A probe could otherwise fence before the write.
        let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
        let written = [open, "CREATE DATABASE written_by_hand", close];
        cluster.host("db2").pause(Kind::Agent);
        cluster.host("db2").execute(&written).await;
        cluster.host("db2").resume(Kind::Agent);
        says(cluster, "db2", "diverged").await;
        wait_for(
            "db2 reports its errant transactions, and that no copy was saved",
            LIMIT,
            async || {
                let agent = cluster.tree.get("agents/db2").await?.ok_or("db2 has no agent")?;
                let reported = agent["detail"].as_str().is_some_and(|detail| {
                    ["1 errant transaction", "no copy was saved", "No space left"]
                        .iter()
                        .all(|part| detail.contains(part))
                });
                if reported { Ok(()) } else { Err(agent.to_string()) }
            },
        )
        .await;
        cluster
            .wait_for_topology("db2 has left the sync set", LIMIT, |t| {
                t["durability"]["sync"] == json!(["db3"])
            })
            .await;
        let check = cluster.subcommand("db2", &["--json", "check"]).await.json();
        let all = check["findings"].as_array().expect("a list");
        let reported = all
            .iter()
            .find(|finding| finding["rule"] == "own-transactions")
            .expect("the rule has a finding");
        assert_eq!(reported["verdict"], "warn", "{reported}");
        // A restarted agent must detect the errant transaction although replication is running.
        let agent = async || {
            cluster
                .tree
                .get("agents/db2")
                .await?
                .ok_or_else(|| "db2 has no agent".to_owned())
        };
        let killed = agent().await.expect("the entry exists")["instance"].clone();
        cluster.host("db2").kill(Kind::Agent);
        cluster.host("db2").start(Kind::Agent);
        wait_for("the restarted agent of db2 also reports them", LIMIT, async || {
            let agent = agent().await?;
            if agent["instance"] != killed && agent["reason"] == "diverged" {
                Ok(())
            } else {
                Err(agent.to_string())
            }
        })
        .await;
        let topology = cluster
            .tree
            .get("topology")
            .await
            .expect("ZooKeeper answers")
            .expect("the entry exists");
        assert_eq!(
            topology["durability"]["sync"],
            json!(["db3"]),
            "an election would wait for the vote of db2"
        );
        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.end().await;
    });
}

/// A replica with errant transactions at adoption does not enter the sync set. Committing empty transactions with those
/// GTIDs on the primary makes it a normal member.
#[test]
#[ignore = "needs servers"]
fn errant_transactions_from_before_adoption_are_reported() {
    run("written_before", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
        cluster
            .host("db2")
            .execute(&[open, "CREATE DATABASE written_by_hand", close])
            .await;
        cluster.start_agents();
        says(&cluster, "db2", "diverged").await;
        cluster
            .wait_for_topology("commits wait only for db3", LIMIT, |t| {
                t["durability"]["sync"] == json!(["db3"]) && t["durability"]["degraded"] == false
            })
            .await;
        let agent = cluster
            .tree
            .get("agents/db2")
            .await
            .expect("ZooKeeper answers")
            .expect("the entry exists");
        let number = agent["server"]["errant"].as_str().expect("a set");
        both_report_problem(&cluster, "db2", number).await;
        execute_printed(
            cluster.host("db1"),
            documented::EMPTY_TRANSACTION,
            &[("UUID:NUMBER", number)],
        )
        .await;

        // The empty transaction has made only the GTIDs equal.
        support::test_bed::data_is(&cluster, &["verified", "differs", "verified"]).await;
        let accept = ["verify", "--accept", "written_by_hand"];
        cluster.subcommand("db2", &accept).await.expect_code(0);
        at_rest(&cluster, "db1").await;
        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        at_rest(&cluster, "db2").await;
    });
}
