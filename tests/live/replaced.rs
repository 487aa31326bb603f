//! Another server at a member's address, or behind its socket (`docs/internals/hazards.md#33-replaced-host`).

use mysql_async::prelude::Queryable;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless, says, two_leases_pass};
use support::{Cluster, ClusterOptions, Direction, Host, Kind, assert_nothing_lost, run, wait_for};

use super::rejoin::KeptRunning;

async fn becomes_read_only(host: &Host) {
    // A fence may close the connection that asks.
    wait_for("the new server is read-only", LIMIT, async || {
        match host.try_query::<bool>("SELECT @@global.super_read_only").await?[..] {
            [true] => Ok(()),
            _ => Err("writable".to_owned()),
        }
    })
    .await;
}

/// Starts an empty server in a member's place. It runs `statements` before its link comes up, because each of the other
/// agents then fences it, at a moment that the test cannot know.
async fn replace_without_agent(cluster: &Cluster, name: &str, statements: &[&str]) {
    cluster.erase_host(name);
    cluster.start_mysqld(name).await;
    cluster.host(name).execute(statements).await;
    cluster.heal(name);
}

#[test]
#[ignore = "needs servers"]
fn primary_that_returns_empty_within_its_lease_is_fenced_and_cloned() {
    run("replaced_primary", async |sandbox| {
        let options = lossless()
            .standalone()
            .default_timing()
            .set("*", "rejoin.policy", "clone");
        let bed = TestBed::start(&sandbox, options).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        let written = bed.writer.stop().await;
        cluster.erase_host("db1");
        cluster.start_host("db1", true).await;
        becomes_read_only(db1).await;
        let _supervisor = KeptRunning::start(db1);
        let elected = |it: &serde_json::Value| it["primary"].is_string() && it["primary"] != "db1";
        let topology = cluster.wait_for_topology("a replica is promoted", LIMIT, elected).await;
        at_rest(cluster, topology["primary"].as_str().unwrap()).await;
        assert_nothing_lost(cluster, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn server_without_an_agent_is_fenced_and_its_writes_are_saved() {
    run("replaced_replica", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        let written = bed.writer.stop().await;
        replace_without_agent(cluster, "db3", &["CREATE SCHEMA stray"]).await;
        becomes_read_only(db3).await;
        cluster.start_agent("db3");
        says(cluster, "db3", "not_member").await;

        db3.stop(Kind::Agent).await;
        db3.configure("rejoin.policy", "clone");
        db3.start(Kind::Agent);
        let _supervisor = KeptRunning::start(db3);
        at_rest(cluster, "db1").await;
        assert_eq!(
            std::fs::read_dir(db3.state_directory().join("diverged"))
                .unwrap()
                .count(),
            1
        );
        assert_nothing_lost(cluster, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn hints_lead_from_a_replaced_server_with_writes_to_a_clone() {
    run("replaced_hints", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        let written = bed.writer.stop().await;
        replace_without_agent(cluster, "db3", &["CREATE SCHEMA stray"]).await;
        becomes_read_only(db3).await;
        cluster.start_agent("db3");
        says(cluster, "db3", "not_member").await;
        let failed = cluster.subcommand("db3", &["rejoin"]).await.expect_code(1);
        assert!(failed.stderr.contains("rejoin --clone"), "{failed:?}");
        let _supervisor = KeptRunning::start(db3);
        cluster.subcommand("db3", &["rejoin", "--clone"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        assert_nothing_lost(cluster, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn init_clones_into_a_new_data_directory_under_a_running_agent() {
    run("replaced_data", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().long_lease()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        let written = bed.writer.stop().await;

        // The template has the agent's account, which a new server lacks. No agent may get in before it is gone.
        db3.pause(Kind::Agent);
        for peer in ["db1", "db2"] {
            cluster.cut_mysql("db3", peer, &Direction::BOTH);
        }
        cluster.erase_data("db3");
        cluster.start_mysqld("db3").await;
        db3.execute(&["SET sql_log_bin=0", "DROP USER agent, repl", "DROP ROLE mysql_ha_agent"])
            .await;
        cluster.heal("db3");
        db3.resume(Kind::Agent);

        let new_uuid: String = db3.value("SELECT @@server_uuid").await;
        let agent = wait_for("the agent is locked out", LIMIT, async || {
            let agent = cluster.tree.get("agents/db3").await?;
            agent
                .filter(|agent| agent["login_denied"] == true)
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;
        assert!(
            agent["server"]["server_uuid"]
                .as_str()
                .is_some_and(|uuid| uuid != new_uuid)
        );

        let refused = cluster.subcommand("db3", &["rejoin", "--clone"]).await.expect_code(5);
        assert!(refused.stderr.contains("init --join FILE --clone"), "{refused:?}");

        let _supervisor = KeptRunning::start(db3);
        let init = ["init", "--clone", "--defaults-file", "/dev/null"];
        cluster.subcommand_within("db3", &init, LIMIT * 2).await.expect_code(0);
        at_rest(cluster, "db1").await;
        assert_nothing_lost(cluster, &written).await;
    });
}

#[test]
#[ignore = "needs root"]
fn server_that_nobody_can_log_in_to_over_the_network_is_fenced() {
    run("replaced_no_login", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        replace_without_agent(
            cluster,
            "db3",
            &["SET sql_log_bin=0", "RENAME USER agent TO agent@localhost"],
        )
        .await;
        assert_eq!(db3.is_writable().await, Ok(true));
        db3.start(Kind::Agent);
        becomes_read_only(db3).await;
        says(cluster, "db3", "not_member").await;
    });
}

#[test]
#[ignore = "needs servers"]
fn mistyped_socket_does_not_harm_the_other_server() {
    run("mistyped_socket", async |sandbox| {
        let alone = ClusterOptions {
            name: "other".into(),
            hosts: 1,
            ..lossless()
        };
        let other = Cluster::start(&sandbox, alone).await;
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let mut client = other.host("db1").connect(true).await.unwrap();
        for host in ["db3", "db1"].map(|name| bed.cluster.host(name)) {
            host.stop(Kind::Agent).await;
            host.configure("mysql.socket", other.host("db1").socket().to_str().unwrap());
            host.start(Kind::Agent);
            let exit = wait_for("the agent exits", LIMIT, async || {
                host.exit_status(Kind::Agent).ok_or(String::new())
            });
            assert_eq!(exit.await.code(), Some(5));
        }
        two_leases_pass().await;
        assert_eq!(
            client.query_first("SELECT @@global.read_only").await.unwrap(),
            Some(false)
        );
    });
}

#[test]
#[ignore = "needs servers"]
fn mistyped_socket_does_not_kill_a_server_that_denies_the_login() {
    run("mistyped_socket_denied", async |sandbox| {
        let alone = ClusterOptions {
            name: "other".into(),
            hosts: 1,
            ..lossless()
        };
        let other = Cluster::start(&sandbox, alone).await;
        other.host("db1").execute(&["DROP USER agent"]).await;
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let db1 = bed.cluster.host("db1");
        db1.stop(Kind::Guard).await;
        db1.stop(Kind::Agent).await;
        db1.configure("mysql.socket", other.host("db1").socket().to_str().unwrap());
        for kind in [Kind::Agent, Kind::Guard] {
            db1.start(kind);
            let exit = wait_for("it exits", LIMIT, async || db1.exit_status(kind).ok_or(String::new()));
            assert_eq!(exit.await.code(), Some(5));
        }
        for command in [&["fence"][..], &["prestop"], &["config", "test"]] {
            bed.cluster.subcommand("db1", command).await.expect_code(5);
        }
        two_leases_pass().await;
        assert!(!other.host("db1").value::<bool>("SELECT @@global.read_only").await);
    });
}
