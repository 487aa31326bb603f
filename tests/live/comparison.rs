//! The comparisons that the agents run themselves: in the background, and before a clone. `tests/generated/drift.rs`
//! crosses them with role changes.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use support::past::{self, Past, TABLES};
use support::test_bed::{LIMIT, TestBed, at_rest, data_is, lossless, renewed};
use support::{Cluster, ClusterOptions, Host, Kind, ask, run, wait_for, wait_until_settled};

use crate::verify::{clone, unlogged};

const DELETE: &str = "DELETE FROM legacy.customers WHERE id BETWEEN 41 AND 60";

fn options(past: Past) -> ClusterOptions {
    ClusterOptions {
        past: Some(past),
        ..lossless().standalone()
    }
}

/// Changes a replica on which no agent runs yet.
async fn drift(host: &Host, statements: &[&str]) {
    let before = ["SET GLOBAL super_read_only = OFF", "SET sql_log_bin = 0"];
    host.execute(&[&before, statements, &["SET GLOBAL super_read_only = ON"]].concat())
        .await;
}

#[test]
#[ignore = "needs servers"]
fn replicas_that_lacked_rows_before_the_adoption_are_found_and_not_promoted() {
    run("comparison_adoption", async |sandbox| {
        let cluster = &Cluster::start(&sandbox, options(Past::Stock)).await;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| cluster.host(name));
        drift(db2, &[DELETE]).await;
        drift(db3, &[DELETE]).await;
        cluster.start_agents();

        let status = wait_for("the agents find the missing rows", LIMIT, async || {
            let status: Value = serde_json::from_str(&ask(db3, "/status").await?.body).unwrap_or_default();
            assert_ne!(status["failover"]["would_be_lost"], 0, "{status}");
            let is_found =
                status["members"][1]["data"] == "missing_rows" && status["failover"]["reason"] == "no_candidate";
            is_found.then_some(status).ok_or(String::new())
        })
        .await;
        assert!(status["problems"].to_string().contains("rejoin --clone"), "{status}");
        data_is(cluster, &["verified", "missing_rows", "missing_rows"]).await;
        let metrics = ask(db2, "/metrics").await.expect("an answer").body;
        assert!(
            metrics.contains(r#"mysql_ha_data_state{state="missing_rows"} 1"#),
            "{metrics}"
        );
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(5);

        let accept = ["verify", "--accept-rows", "legacy.customers"];
        cluster
            .subcommand("db1", &["verify", "--accept-rows", "legacy.none"])
            .await
            .expect_code(2);
        cluster.subcommand("db1", &accept).await.expect_code(0);
        cluster.subcommand("db1", &["verify"]).await.expect_code(0);
        data_is(cluster, &["verified"; 3]).await;
        cluster
            .subcommand("db1", &["verify", "--reset-accepted"])
            .await
            .expect_code(1);

        // Nobody tells the agents about the new name, or about the repair.
        db1.execute(&["RENAME TABLE legacy.customers TO legacy.clients"]).await;
        wait_until_settled("the difference has the new name", LIMIT, async || {
            let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
            let member = &status["members"][1];
            assert_eq!(member["data"], "missing_rows");
            (member["differs"] == json!(["legacy.clients"]))
                .then_some(())
                .ok_or(member["differs"].to_string())
        })
        .await;

        db1.reload_with("verify.interval", "1s");
        db1.execute(&["TRUNCATE TABLE legacy.clients"]).await;
        data_is(cluster, &["verified"; 3]).await;
    });
}

/// Returns how many rows of `shop.t0` a server has read.
async fn rows_read(host: &Host) -> u64 {
    host.value(
        "SELECT COUNT_FETCH FROM performance_schema.table_io_waits_summary_by_table \
         WHERE OBJECT_SCHEMA = 'shop' AND OBJECT_NAME = 't0'",
    )
    .await
}

#[test]
#[ignore = "needs servers"]
fn a_comparison_shows_its_progress_and_continues_after_a_restart_and_a_switchover() {
    run("comparison_resumed", async |sandbox| {
        let bed = TestBed::start(&sandbox, options(Past::None).set("*", "verify.automatic", false)).await;
        let cluster = &bed.cluster;
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| cluster.host(name));
        db1.execute(&["CREATE SCHEMA shop"]).await;
        for table in ["t0", "t1", "t2", "t3"] {
            db1.execute(&[&format!(
                "CREATE TABLE shop.{table} (id INT PRIMARY KEY) SELECT 1 AS id"
            )])
            .await;
        }
        cluster
            .subcommand("db1", &["verify", "--schema", "shop"])
            .await
            .expect_code(0);
        unlogged(cluster, "db3", "DELETE FROM shop.t3").await;

        // The locks hold the pass at a table. The first one lasts until a checkpoint is due.
        let first_lock = db1.hold("LOCK TABLES shop.t1 WRITE").await;
        let second_lock = db1.hold("LOCK TABLES shop.t2 WRITE").await;
        db1.reload_with("verify.automatic", true);
        shows(cluster, "db1 is comparing data: table 3 of 5: shop.t1").await;
        tokio::time::sleep(Duration::from_secs(8)).await;
        first_lock.disconnect().await.expect("the lock is released");

        let has_read_t1 = |topology: &Value| topology["comparison"]["last"] == "shop.t1";
        let pass = cluster.wait_for_topology("a checkpoint", LIMIT, has_read_t1).await["comparison"].take();
        let read = rows_read(db3).await;
        assert!(read > 0);

        db1.kill(Kind::Agent);
        db1.start(Kind::Agent);
        renewed(cluster, 5).await;
        shows(cluster, "db1 is comparing data: table 4 of 5: shop.t2").await;
        shows(cluster, "the rows have not been compared yet").await;

        db1.reload_with("verify.automatic", false);
        db2.reload_with("verify.automatic", true);
        wait_for("db1 stops comparing", LIMIT, async || {
            let agent = cluster.tree.get("agents/db1").await?.ok_or("it is absent")?;
            agent["comparison"].is_null().then_some(()).ok_or(String::new())
        })
        .await;
        second_lock.disconnect().await.expect("the lock is released");
        cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(0);

        let status = data_is(cluster, &["verified", "verified", "missing_rows"]).await;
        assert_eq!(status["members"][0]["verified_at"], pass["began"]);
        assert_eq!(rows_read(db3).await, read, "the first table was read again");
        bed.end().await;
    });
}

/// Waits until the text of `status` has `part`, however its lines are wrapped.
async fn shows(cluster: &Cluster, part: &str) {
    wait_until_settled(&format!("status says '{part}'"), LIMIT, async || {
        let status = cluster.subcommand("db2", &["status"]).await.stdout;
        let words: Vec<&str> = status.split_whitespace().collect();
        words.join(" ").contains(part).then_some(()).ok_or(status)
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn a_clone_saves_the_rows_that_only_an_uncompared_server_has() {
    run("comparison_gate", async |sandbox| {
        let cluster = &Cluster::start(&sandbox, options(Past::Data).set("*", "verify.automatic", false)).await;
        let [db1, db3] = ["db1", "db3"].map(|name| cluster.host(name));
        let extra = TABLES.map(|table| past::insert(table, 1001, 1020));
        drift(db3, &extra.each_ref().map(String::as_str)).await;
        let own_table = "CREATE TABLE legacy.own (value VARCHAR(20)) SELECT 'only here' AS value";
        let third_copy = "INSERT INTO legacy.audit SELECT * FROM legacy.audit WHERE id = 10 LIMIT 1";
        drift(db3, &[own_table, third_copy]).await;
        let before = past::rows(db3, "legacy").await;
        cluster.start_agents();
        at_rest(cluster, "db1").await;

        unlogged(cluster, "db1", "REVOKE SELECT ON *.* FROM mysql_ha_agent").await;
        let refused = cluster.subcommand("db3", &["rejoin", "--clone"]).await;
        assert!(refused.code != 0 && refused.stderr.contains("SELECT"), "{refused:?}");
        assert_eq!(past::rows(db3, "legacy").await, before);
        unlogged(cluster, "db1", "GRANT SELECT ON *.* TO mysql_ha_agent").await;
        at_rest(cluster, "db1").await;

        clone(cluster, "db3", &[]).await;
        let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
        let directory = status["members"][2]["agent"]["saved_data"][0].as_str().expect("a path");
        assert!(status["warnings"].to_string().contains(directory), "{status}");
        let file = &std::fs::read_dir(directory)
            .unwrap()
            .next()
            .expect("a file")
            .unwrap()
            .path();
        assert_ne!(&before - &past::rows(db1, "legacy").await, BTreeSet::new());

        db1.execute(&[&std::fs::read_to_string(file).expect("the file is text")])
            .await;
        assert_eq!(past::rows(db1, "legacy").await, before);
        assert_eq!(db1.value::<String>("SELECT value FROM legacy.own").await, "only here");

        std::fs::remove_file(file).expect("the file can be deleted");
        wait_until_settled("the warning ends", LIMIT, async || {
            let status = cluster.subcommand("db1", &["status"]).await.stdout;
            if status.contains("saved") { Err(status) } else { Ok(()) }
        })
        .await;
    });
}
