//! Replicas that are behind, broken or gone when the primary is lost.

use serde_json::json;
use support::scene::{LIMIT, Scene, at_rest, epoch, lossless, renewed, says};
use support::{Cluster, ClusterOptions, Kind, Stage, Way, next_heartbeat, run, wait_for};

use super::accounts::kill_agents_connections;
use super::readme::execute_printed;
use super::unfit::both_tell;

/// For tests at whose end db3 takes writes with nobody there to acknowledge them: it degrades after 5 s, and not after 20.
fn db3_degrades_soon() -> ClusterOptions {
    lossless().standalone().set("db3", "degrade.check_period", "500ms")
}

/// A replica that stopped long ago is not promoted, although it is the last one alive; `status` says why. Once one that
/// holds what was acknowledged since is back, the cluster goes on.
#[test]
#[ignore = "needs servers"]
fn a_replica_that_stopped_long_ago_is_not_promoted() {
    run("stopped_long_ago", async |stage| {
        let scene = Scene::start(&stage, lossless().standalone()).await;
        let cluster = &scene.cluster;
        let before = epoch(cluster).await;
        cluster.host("db3").kill(Kind::Mysqld);
        scene.writer.wait_for_acknowledged(200).await;
        let paused = scene.writer.pause_between_writes().await;
        for host in ["db2", "db1"] {
            cluster.host(host).kill(Kind::Mysqld);
        }
        drop(paused);
        cluster.start_mysqld("db3").await;
        says(cluster, "db3", "no_quorum").await;
        let status = cluster.verb("db3", &["status", "--json"]).await;
        assert!(status.code == 1 && status.stdout.contains("waiting for votes"), "{}", status.stdout);
        assert!(!cluster.host("db3").is_writable().await.expect("db3 answers"), "it takes writes");
        assert_eq!(epoch(cluster).await, before, "it was promoted");
        cluster.start_mysqld("db2").await;
        let primary = scene.failed_over_from("db1").await;
        assert_eq!(epoch(cluster).await, before + 1);
        scene.returns("db1", &primary).await;
        scene.end().await;
    });
}

/// db2 has been rotated often: its binary log has a far larger file number than anybody's. By name, too, it would come first. It has received less all
/// the same, and GTID sets alone decide.
#[test]
#[ignore = "needs root"]
fn a_larger_file_number_wins_nothing() {
    run("file_numbers", async |stage| {
        stage.require_namespaces();
        let scene = Scene::start(&stage, lossless().standalone()).await;
        let cluster = &scene.cluster;
        cluster.host("db2").execute(&["FLUSH BINARY LOGS"; 40]).await;
        cluster.cut_mysql("db1", "db2", &Way::BOTH);
        scene.writer.wait_for_acknowledged(100).await;
        renewed(cluster, 3).await;
        let file = "SELECT LOCAL->>'$.binary_log_file' FROM performance_schema.log_status";
        let [of_db2, of_db3]: [String; 2] =
            [cluster.host("db2").value(file).await, cluster.host("db3").value(file).await];
        assert!(of_db2 > of_db3, "{of_db2} and {of_db3}");
        cluster.host("db1").kill(Kind::Mysqld);
        // As a rule db3; on a busy machine db2 may vote first, and then fetches what it lacks before it leads. Nothing may be missing.
        let primary = scene.failed_over_from("db1").await;
        cluster.heal("db1");
        scene.returns("db1", &primary).await;
        scene.end().await;
    });
}

/// The new primary dies as soon as it takes writes, before anything is at rest. When both servers are back, one of
/// the three is the primary and has everything.
#[test]
#[ignore = "needs servers"]
fn the_new_primary_is_killed_at_once() {
    run("new_primary_killed", async |stage| {
        let scene = Scene::start(&stage, lossless().standalone()).await;
        let cluster = &scene.cluster;
        cluster.host("db1").kill(Kind::Mysqld);
        let topology = cluster
            .wait_for_topology("another server takes writes", LIMIT, |topology| {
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
            .wait_for_topology("a server takes writes again", LIMIT, |topology| {
                topology["primary"].is_string() && topology["epoch"].as_u64() > epoch
            })
            .await;
        let third = topology["primary"].as_str().unwrap_or_default().to_owned();
        // Both were started before there was a primary that could be asked what it lacks, so what was in flight there was committed, and may be there
        // alone.
        for host in ["db1", "db2", "db3"].into_iter().filter(|host| *host != third) {
            cluster.takes_back(host, &third, LIMIT).await;
        }
        at_rest(cluster, &third).await;
        scene.end().await;
    });
}

/// A replica that has received everything and applies nothing is no obstacle, and none that loses anything.
#[test]
#[ignore = "needs servers"]
fn a_replica_whose_applier_was_stopped() {
    run("applier_stopped", async |stage| {
        let scene = Scene::start(&stage, lossless().standalone()).await;
        let cluster = &scene.cluster;
        cluster.host("db2").execute(&["STOP REPLICA SQL_THREAD"]).await;
        // db3 acknowledges nothing: all that is acknowledged from here on is in relay logs of db2 alone.
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db3").execute(&["STOP REPLICA IO_THREAD"]).await;
        scene.writer.wait_for_acknowledged(100).await;
        let paused = scene.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        cluster.host("db3").resume(Kind::Agent);
        let primary = scene.failed_over_from("db1").await;
        scene.returns("db1", &primary).await;
        scene.end().await;
    });
}

/// db2 lacks a row that the others have: its applier stops at the next change of it (error 1032), while its IO thread goes on receiving and
/// acknowledging.
async fn db2_lacks_a_row(stage: &Stage) -> Scene {
    let cluster = Cluster::start(stage, db3_degrades_soon().set("db2", "failover.priority", 200)).await;
    let made = ["CREATE TABLE app.missing (id INT PRIMARY KEY, n INT)", "INSERT INTO app.missing VALUES (1, 1)"];
    cluster.host("db1").execute(&made).await;
    wait_for("db2 has it", LIMIT, async || {
        let rows = cluster.host("db2").try_query::<(u64,)>("SELECT id FROM app.missing").await?;
        if rows.len() == 1 { Ok(()) } else { Err(format!("{} rows", rows.len())) }
    })
    .await;
    without_replicating(&cluster, "db2", "DELETE FROM app.missing").await;
    Scene::of(cluster).await
}

/// By an operator's hand on a replica, without a trace in its binary log.
async fn without_replicating(cluster: &Cluster, host: &str, statement: &str) {
    let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
    cluster.host(host).execute(&[open, "SET sql_log_bin=0", statement, close]).await;
}

/// Waits until the agent of `host` names the table of the missing row.
async fn names_the_table(cluster: &Cluster, host: &str) {
    wait_for(&format!("{host} names the table"), LIMIT, async || {
        let agent = cluster.tree.get(&format!("agents/{host}")).await?.ok_or("it has no agent")?;
        let named = agent["detail"].as_str().is_some_and(|detail| detail.contains("app.missing"));
        if named { Ok(()) } else { Err(agent["detail"].to_string()) }
    })
    .await;
}

/// It is named with the applier's own words, gives way to another, and what it has received is counted.
#[test]
#[ignore = "needs servers"]
fn a_replica_whose_applier_is_broken_is_not_promoted() {
    run("applier_broken", async |stage| {
        let scene = db2_lacks_a_row(&stage).await;
        let cluster = &scene.cluster;
        cluster.host("db1").execute(&["UPDATE app.missing SET n = 2"]).await;
        says(cluster, "db2", "replication_broken").await;
        names_the_table(cluster, "db2").await;
        both_tell(cluster, "db2", "app.missing").await;
        let paused = scene.writer.pause_between_writes().await;
        // A heartbeat that db2 alone had received would be waited for, as in the test after this one. None is on its way when its agent stands still.
        next_heartbeat(cluster.host("db1")).await;
        cluster.host("db1").pause(Kind::Agent);
        has_all_of(cluster, "db3", "db1").await;
        cluster.host("db1").kill(Kind::Mysqld);
        cluster.host("db1").resume(Kind::Agent);
        drop(paused);
        assert_eq!(scene.failed_over_from("db1").await, "db3");
        scene.end().await;
    });
}

/// Waits until `replica` has executed all that `primary` has.
async fn has_all_of(cluster: &Cluster, replica: &str, primary: &str) {
    let all: String = cluster.host(primary).value("SELECT @@global.gtid_executed").await;
    wait_for(&format!("{replica} has all of {primary}"), LIMIT, async || {
        let missing = format!("SELECT GTID_SUBTRACT('{all}', @@global.gtid_executed)");
        let missing = cluster.host(replica).try_query::<(String,)>(&missing).await?;
        if missing.iter().all(|(set,)| set.is_empty()) { Ok(()) } else { Err(format!("it lacks {missing:?}")) }
    })
    .await;
}

/// db1 dies, and what it acknowledged last, this change and what the client wrote after it, is in the relay logs of db2 alone.
async fn db2_alone_receives(scene: &Scene, change: &str) {
    let cluster = &scene.cluster;
    cluster.host("db3").pause(Kind::Agent);
    cluster.host("db3").execute(&["STOP REPLICA IO_THREAD"]).await;
    cluster.host("db1").execute(&[change]).await;
    scene.writer.wait_for_acknowledged(100).await;
    let paused = scene.writer.pause_between_writes().await;
    cluster.host("db1").kill(Kind::Mysqld);
    drop(paused);
    cluster.host("db3").resume(Kind::Agent);
}

/// What was acknowledged last is in the relay logs of such a replica alone. Nobody is promoted without it, and it is not thrown away: once
/// the row is there again it is applied, and the cluster goes on.
#[test]
#[ignore = "needs servers"]
fn what_a_broken_applier_alone_has_received_is_waited_for() {
    run("applier_alone", async |stage| {
        let scene = db2_lacks_a_row(&stage).await;
        let cluster = &scene.cluster;
        let before = epoch(cluster).await;
        db2_alone_receives(&scene, "UPDATE app.missing SET n = 2").await;
        names_the_table(cluster, "db3").await;
        let status = cluster.verb("db3", &["status"]).await;
        assert!(status.code == 1 && status.stdout.contains("app.missing"), "{}", status.stdout);
        assert_eq!(epoch(cluster).await, before, "somebody was promoted without it");
        // Its agent would fence a server that it sees without `super_read_only`, in the midst of this.
        cluster.host("db2").pause(Kind::Agent);
        without_replicating(cluster, "db2", "INSERT INTO app.missing VALUES (1, 1)").await;
        cluster.host("db2").resume(Kind::Agent);
        cluster.host("db2").execute(&["START REPLICA SQL_THREAD"]).await;
        scene.failed_over_from("db1").await;
        scene.end().await;
    });
}

/// The same behind a delay of an hour: what it has received is applied at once, and another takes over.
#[test]
#[ignore = "needs servers"]
fn what_a_delayed_replica_alone_has_received_is_not_waited_for() {
    run("delayed_alone", async |stage| {
        let scene = Scene::start(&stage, lossless().standalone()).await;
        let change = "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600";
        scene.cluster.host("db2").execute(&["STOP REPLICA SQL_THREAD", change, "START REPLICA SQL_THREAD"]).await;
        db2_alone_receives(&scene, "CREATE TABLE app.late (id INT PRIMARY KEY)").await;
        assert_eq!(scene.failed_over_from("db1").await, "db3");
        scene.end().await;
    });
}

/// Changes what the agents may do on this server alone. An open session keeps what it had, so theirs are ended; and its own agent stands still,
/// which would fence a server that it sees without `super_read_only`.
async fn change_privileges(cluster: &Cluster, host: &str, statement: &str) {
    let server = cluster.host(host);
    server.pause(Kind::Agent);
    without_replicating(cluster, host, statement).await;
    kill_agents_connections(&mut server.hold("DO 1").await).await;
    server.resume(Kind::Agent);
}

/// db2 wins the race and cannot be made writable: its agent has lost a privilege that it needs for nothing else by then. It gives the role up,
/// and db3 goes on (row P7). In between db3's agent stands still, so that the moment can be looked at.
#[test]
#[ignore = "needs servers"]
fn a_failover_that_cannot_finish_is_undone_and_the_next_candidate_goes_on() {
    run("cannot_open", async |stage| {
        // Its session outlives that: nobody gives up a role that no other could take.
        let options = lossless().standalone().set("db3", "zookeeper.session_timeout", "30s");
        let scene = Scene::start(&stage, options).await;
        let cluster = &scene.cluster;
        next_heartbeat(cluster.host("db1")).await;
        let paused = scene.writer.pause_between_writes().await;
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        // Its IO thread is stopped by then, which takes the same privilege.
        says(cluster, "db2", "no_quorum").await;
        change_privileges(cluster, "db2", "REVOKE SYSTEM_VARIABLES_ADMIN ON *.* FROM mysql_ha_agent").await;
        // It still leads: on a slow machine its session, and its vote with it, may have ended meanwhile.
        says(cluster, "db2", "no_quorum").await;
        cluster.host("db3").resume(Kind::Agent);
        // Its vote is gone as soon as it has counted.
        cluster.wait_for_topology("db2 has claimed with its vote", LIMIT, |topology| topology["epoch"] == 2).await;
        cluster.host("db3").pause(Kind::Agent);
        cluster.wait_for_topology("db2 gives the role up", LIMIT, |topology| topology["reason"] == "cannot_open").await;
        let status = cluster.verb("db3", &["status", "--json"]).await;
        assert!(status.code == 1 && status.stdout.contains("no server is writable (cannot_open)"), "{status:?}");
        // Ahead of db3's opening: its first commit waits for db2, which acknowledges by the same privilege.
        change_privileges(cluster, "db2", "GRANT SYSTEM_VARIABLES_ADMIN ON *.* TO mysql_ha_agent").await;
        cluster.host("db3").resume(Kind::Agent);
        assert_eq!(scene.failed_over_from("db1").await, "db3");
        scene.returns("db1", "db3").await;
        scene.end().await;
    });
}

/// Throws away all binary logs but the last. One that a replica is still being sent is passed over with a warning, and db2 would find there
/// what it is to lack.
async fn purge_binary_logs(cluster: &Cluster, host: &str) {
    let host = cluster.host(host);
    host.execute(&["FLUSH BINARY LOGS"]).await;
    wait_for(&format!("the old binary logs of {} are gone", host.name), LIMIT, async || {
        host.execute(&["PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY"]).await;
        match host.try_query::<mysql_async::Row>("SHOW BINARY LOGS").await?.len() {
            1 => Ok(()),
            count => Err(format!("{count} are there")),
        }
    })
    .await;
}

/// A replica is emptied by a copy that was broken off, and the servers that have everything have no binary logs of the past any more,
/// since they were cloned themselves. It says that it has to be rebuilt, it lives anew, it leaves the sync set, and when it leads the
/// race nevertheless it gives way to who has everything (found by chaos).
#[test]
#[ignore = "needs servers"]
fn interleaving_07_a_replica_whose_copy_was_broken_off_leads_nobody_astray() {
    run("broken_copy", async |stage| {
        let scene = Scene::start(&stage, db3_degrades_soon()).await;
        let cluster = &scene.cluster;
        let db2 = cluster.host("db2");
        let stopped = db2.stop(Kind::Agent).await;
        assert!(stopped.success(), "{stopped}");
        db2.execute(&["STOP REPLICA", "RESET REPLICA ALL"]).await;
        db2.reset_binary_logs().await;
        for host in ["db1", "db3"] {
            purge_binary_logs(cluster, host).await;
        }
        db2.start(Kind::Agent);
        // Not the first thing that it says: where it looks just as its threads are being started, the applier has stopped.
        let agent = wait_for("db2 says that it has to be rebuilt", LIMIT, async || {
            let agent = cluster.tree.get("agents/db2").await?.ok_or("db2 has no agent")?;
            let told =
                agent["reason"] == "replication_broken" && agent["detail"].to_string().contains("purged binlogs");
            if told { Ok(agent) } else { Err(agent.to_string()) }
        })
        .await;
        let life = agent["server"]["incarnation"].as_str().unwrap_or_default();
        assert!(life.ends_with("+1"), "its data was replaced, and it passes for the same life: {life}");
        cluster
            .wait_for_topology("db2 has left the sync set", LIMIT, |t| t["durability"]["sync"] == json!(["db3"]))
            .await;
        // Its lock is the lowest.
        cluster.host("db3").pause(Kind::Agent);
        cluster.host("db1").kill(Kind::Mysqld);
        wait_for("db2 leads the race", LIMIT, async || {
            let agent = cluster.tree.get("agents/db2").await?.ok_or("db2 has no agent")?;
            if agent["reason"] == "no_quorum" { Ok(()) } else { Err(agent.to_string()) }
        })
        .await;
        cluster.host("db3").resume(Kind::Agent);
        assert_eq!(scene.failed_over_from("db1").await, "db3");
        cluster.start_mysqld("db1").await;
        // Nobody can say whether db2 has received what was in flight there, so that is not taken back.
        cluster.takes_back("db1", "db3", LIMIT).await;
        assert!(db2.stop(Kind::Agent).await.success());
        cluster.rebuild("db2", "db3").await.expect("it is copied");
        wait_for("mysqld of db2 has ended after the copy", LIMIT, async || {
            if db2.is_running(Kind::Mysqld) { Err("it runs".to_owned()) } else { Ok(()) }
        })
        .await;
        cluster.start_mysqld("db2").await;
        db2.start(Kind::Agent);
        at_rest(cluster, "db3").await;
        scene.end().await;
    });
}

/// A sync set member with errant transactions cannot vote. It keeps replicating, but stops acknowledging and leaves the
/// sync set, so the next failover does not wait for it (`docs/hazards.md#4-ack-after-vote`). The disk for the copy of
/// those transactions is full, which is reported and has no other effect.
#[test]
#[ignore = "needs root"]
fn a_replica_with_transactions_of_its_own_leaves_the_sync_set() {
    run("own_transactions", async |stage| {
        stage.require_namespaces();
        let cluster = Cluster::start(&stage, db3_degrades_soon()).await;
        cluster.mount_state_disk("db2");
        let scene = Scene::of(cluster).await;
        let cluster = &scene.cluster;
        cluster.fill_state_disk("db2");
        // As a script does it: read-only again before any probe has looked. One that did would have it fenced, perhaps ahead of the write.
        let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
        let written = [open, "CREATE DATABASE written_by_hand", close];
        cluster.host("db2").pause(Kind::Agent);
        cluster.host("db2").execute(&written).await;
        cluster.host("db2").resume(Kind::Agent);
        says(cluster, "db2", "diverged").await;
        wait_for("what db2 holds is named, and that no copy is kept", LIMIT, async || {
            let agent = cluster.tree.get("agents/db2").await?.ok_or("db2 has no agent")?;
            let told = agent["detail"].as_str().is_some_and(|detail| {
                ["1 errant transaction", "no copy was saved", "No space left"].iter().all(|part| detail.contains(part))
            });
            if told { Ok(()) } else { Err(agent.to_string()) }
        })
        .await;
        cluster
            .wait_for_topology("db2 has left the sync set", LIMIT, |t| t["durability"]["sync"] == json!(["db3"]))
            .await;
        let check = cluster.verb("db2", &["--json", "check"]).await.json();
        let all = check["findings"].as_array().expect("a list");
        let told = all.iter().find(|finding| finding["rule"] == "own-transactions").expect("the rule is there");
        assert_eq!(told["verdict"], "warn", "{told}");
        // It replicates all the while: its next agent finds a server that follows.
        let agent = async || cluster.tree.get("agents/db2").await?.ok_or_else(|| "db2 has no agent".to_owned());
        let killed = agent().await.expect("it is there")["instance"].clone();
        cluster.host("db2").kill(Kind::Agent);
        cluster.host("db2").start(Kind::Agent);
        wait_for("the next agent of db2 names them, too", LIMIT, async || {
            let agent = agent().await?;
            if agent["instance"] != killed && agent["reason"] == "diverged" { Ok(()) } else { Err(agent.to_string()) }
        })
        .await;
        let topology = cluster.tree.get("topology").await.expect("ZooKeeper answers").expect("it is there");
        assert_eq!(topology["durability"]["sync"], json!(["db3"]), "its vote would be waited for");
        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(scene.failed_over_from("db1").await, "db3");
        scene.end().await;
    });
}

/// The same on a set that the agents take over: one that was written to long ago is not counted on from the first moment on. With empty transactions
/// of the same numbers on the primary it is like any other.
#[test]
#[ignore = "needs servers"]
fn a_replica_that_was_written_to_before_the_agents_came_is_named() {
    run("written_before", async |stage| {
        let cluster = Cluster::start(&stage, lossless().standalone()).await;
        let (open, close) = ("SET GLOBAL super_read_only=OFF", "SET GLOBAL super_read_only=ON");
        cluster.host("db2").execute(&[open, "CREATE DATABASE written_by_hand", close]).await;
        cluster.start_agents();
        says(&cluster, "db2", "diverged").await;
        cluster
            .wait_for_topology("commits wait for db3 alone", LIMIT, |t| {
                t["durability"]["sync"] == json!(["db3"]) && t["durability"]["degraded"] == false
            })
            .await;
        let agent = cluster.tree.get("agents/db2").await.expect("ZooKeeper answers").expect("it is there");
        let number = agent["server"]["errant"].as_str().expect("a set");
        both_tell(&cluster, "db2", number).await;
        execute_printed(cluster.host("db1"), "GTID_NEXT", &[("UUID:NUMBER", number)]).await;
        at_rest(&cluster, "db1").await;
        cluster.verb("db2", &["promote", "db2"]).await.expect_code(0);
        at_rest(&cluster, "db2").await;
    });
}
