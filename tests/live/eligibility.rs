//! Ineligible replicas are not promoted, and each is reported with its reason.

use serde_json::json;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, says};
use support::{Cluster, ClusterOptions, Kind, next_heartbeat, run, wait_for, wait_until_settled};

/// Waits until `status` and `promote --dry-run` report each reason in `against`, and no candidate remains.
async fn no_candidate_could_lead(cluster: &Cluster, against: &[(&str, &str)]) {
    wait_until_settled(&format!("all reasons are reported: {against:?}"), LIMIT, async || {
        let status = cluster.subcommand("db3", &["--json", "status"]).await.json();
        let plan = cluster.subcommand("db3", &["promote", "--dry-run"]).await;
        let entries = plan.stdout.replace("\n  hint: ", " ");
        for (name, why) in against {
            let in_status = status["not_promoted"][name]
                .as_str()
                .is_some_and(|text| text.contains(why));
            let in_plan = entries
                .lines()
                .any(|line| line.trim().starts_with(name) && line.contains(why));
            if !in_status || !in_plan {
                return Err(format!("{name}: {}\n{}", status["not_promoted"], plan.stdout));
            }
        }
        let nobody =
            plan.code == 5 && !plan.stdout.contains(" can be promoted: ") && !plan.stdout.contains(" is a candidate: ");
        if nobody { Ok(()) } else { Err(format!("{plan:?}")) }
    })
    .await;
}

/// Waits until `status` lists `why` as a problem of `host`, and `promote --dry-run` rejects `host` for it.
pub(super) async fn both_report_problem(cluster: &Cluster, host: &str, why: &str) {
    both_have(cluster, host, "problems", &format!("{host}: "), why).await;
}

/// Like `both_report_problem`, for warnings. Those exclude a server only while another candidate exists.
pub(super) async fn both_warn(cluster: &Cluster, host: &str, why: &str) {
    both_have(
        cluster,
        host,
        "warnings",
        &format!("{host} has an eligibility problem: "),
        why,
    )
    .await;
}

/// `begins` is the start of an entry in the array `list` of `status --json`.
async fn both_have(cluster: &Cluster, host: &str, list: &str, begins: &str, why: &str) {
    let candidate = format!("  {host} ");
    wait_until_settled(
        &format!("status and promote --dry-run report for {host}: {why}"),
        LIMIT,
        async || {
            let status = cluster.subcommand("db3", &["status", "--json"]).await.stdout;
            let plan = cluster.subcommand("db3", &["promote", "--dry-run"]).await.stdout;
            let json: serde_json::Value =
                serde_json::from_str(&status).map_err(|error| format!("{error}: {status}"))?;
            let mut entries = json[list]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|entry| entry.as_str());
            let in_status = entries.any(|line| line.starts_with(begins) && line.contains(why));
            let against = |line: &str| {
                line.starts_with(&candidate) && line.contains(" cannot be promoted: ") && line.contains(why)
            };
            if in_status && plan.lines().any(against) {
                Ok(())
            } else {
                Err(format!("{status}{plan}"))
            }
        },
    )
    .await;
}

/// Tests `rejoin --data-complete` on db3, whose filter skipped nothing. It works only on a replica without filters, and
/// survives an agent restart.
async fn data_is_reported_complete(cluster: &Cluster, primary: &str) {
    let (db3, say) = (cluster.host("db3"), ["rejoin", "--data-complete"]);
    let on_primary = cluster.subcommand(primary, &say).await.expect_code(5);
    assert!(
        on_primary.stderr.contains("this server is the primary"),
        "{on_primary:?}"
    );
    let too_early = cluster.subcommand("db3", &say).await.expect_code(1);
    assert!(too_early.stderr.contains("filters are still set"), "{too_early:?}");
    let none = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE=()";
    db3.execute(&["STOP REPLICA SQL_THREAD", none, "START REPLICA SQL_THREAD"])
        .await;
    wait_until_settled("db3 stays ineligible after its filter is removed", LIMIT, async || {
        let status = cluster.subcommand("db3", &["--json", "status"]).await.json();
        let against = &status["not_promoted"]["db3"];
        let reported = against
            .as_str()
            .is_some_and(|why| why.contains("earlier replication filter"));
        if reported { Ok(()) } else { Err(against.to_string()) }
    })
    .await;
    let done = cluster.subcommand("db3", &say).await.expect_code(0);
    assert!(done.stdout.contains(&format!("replicating from {primary}")), "{done:?}");
    let in_sync_set = |topology: &serde_json::Value| {
        topology["durability"]["sync"]
            .as_array()
            .is_some_and(|sync| sync.contains(&json!("db3")))
    };
    cluster
        .wait_for_topology("db3 is in the sync set again", LIMIT, in_sync_set)
        .await;
    let agent = async || {
        cluster
            .tree
            .get("agents/db3")
            .await?
            .ok_or_else(|| "db3 has no agent".to_owned())
    };
    let killed = agent().await.expect("the entry exists")["instance"].clone();
    db3.kill(Kind::Agent);
    db3.start(Kind::Agent);
    wait_for("the restarted agent of db3 reports no filter", LIMIT, async || {
        let agent = agent().await?;
        let server = &agent["server"];
        let trusted = agent["instance"] != killed && server.is_object() && server["left_out"].is_null();
        if trusted { Ok(()) } else { Err(agent.to_string()) }
    })
    .await;
}

/// Deletes `auto.cnf` and restarts a killed mysqld, which generates a new `server_uuid`.
async fn start_with_another_uuid(cluster: &Cluster, host: &str) {
    let file = cluster.host(host).data_directory().join("auto.cnf");
    cluster.host(host).run(&["rm", file.to_str().expect("a path in UTF-8")]);
    cluster.start_mysqld(host).await;
}

/// Replicas with a delay, a filter or several sources are not promoted. A newer version needs `--allow-newer`, and the
/// delay survives the source change. Also covers a changed `server_uuid` and a removed filter.
#[test]
#[ignore = "needs servers"]
fn ineligible_replicas_are_not_promoted() {
    run("unfit", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            ClusterOptions {
                hosts: 4,
                ..lossless().standalone()
            },
        )
        .await;
        let cluster = &bed.cluster;
        let change = "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600";
        cluster
            .host("db2")
            .execute(&["STOP REPLICA SQL_THREAD", change, "START REPLICA SQL_THREAD"])
            .await;
        let filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_TABLE=(app.left_out)";
        cluster
            .host("db3")
            .execute(&["STOP REPLICA SQL_THREAD", filter, "START REPLICA SQL_THREAD"])
            .await;
        let channel = "CHANGE REPLICATION SOURCE TO SOURCE_HOST='192.0.2.1' FOR CHANNEL 'sales'";
        cluster.host("db4").execute(&[channel]).await;
        let (delay, filters) = (("db2", "a delay of 3600 s"), ("db3", "app.left_out"));
        no_candidate_could_lead(cluster, &[delay, filters, ("db4", "channels (sales)")]).await;
        let refused = cluster.subcommand("db1", &["promote", "db2"]).await.expect_code(5);
        assert!(
            refused.stdout.contains(delay.1) || refused.stderr.contains(delay.1),
            "{refused:?}"
        );
        // Because of its filter, db3 could not supply everything that it acknowledges.
        let left = |topology: &serde_json::Value| topology["durability"]["sync"] == json!(["db2", "db4"]);
        cluster
            .wait_for_topology("db3 has left the sync set", LIMIT, left)
            .await;

        let before = epoch(cluster).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        says(cluster, "db2", "not_trusted").await;
        says(cluster, "db4", "not_trusted").await;
        cluster.host("db4").fake_version("9.8").await;
        wait_for("the agent reports the new version", LIMIT, async || {
            let agent = cluster
                .tree
                .get("agents/db4")
                .await?
                .ok_or("the agent is not registered")?;
            let detected = agent["server"]["version"]
                .as_str()
                .is_some_and(|version| version.starts_with("9.8."));
            if detected { Ok(()) } else { Err(agent.to_string()) }
        })
        .await;
        cluster
            .host("db4")
            .execute(&["RESET REPLICA ALL FOR CHANNEL 'sales'"])
            .await;
        no_candidate_could_lead(cluster, &[delay, filters, ("db4", "--allow-newer")]).await;
        assert_eq!(epoch(cluster).await, before, "a replica was promoted");
        cluster
            .subcommand("db2", &["promote", "db4", "--allow-newer"])
            .await
            .expect_code(0);
        assert_eq!(bed.failed_over_from("db1").await, "db4");

        // A delayed replica gets no reads.
        cluster.wait_for_replica("db2", "db4").await;
        for host in ["db3", "db1"] {
            cluster.comes_back(host, "db4", LIMIT).await;
        }
        let delayed = "SELECT DESIRED_DELAY FROM performance_schema.replication_applier_configuration";
        assert_eq!(cluster.host("db2").value::<u64>(delayed).await, 3600);

        let before = epoch(cluster).await;
        cluster.host("db1").kill(Kind::Mysqld);
        next_heartbeat(cluster.host("db4")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db4").kill(Kind::Mysqld);
        drop(paused);
        start_with_another_uuid(cluster, "db1").await;
        says(cluster, "db1", "not_member").await;
        no_candidate_could_lead(cluster, &[delay, filters, ("db1", "server_uuid of db1 has changed")]).await;
        assert_eq!(epoch(cluster).await, before, "a replica was promoted");
        cluster.start_mysqld("db4").await;
        cluster
            .wait_for_topology("the last writer is the primary again", LIMIT, |it| {
                it["primary"] == "db4"
            })
            .await;
        // `rejoin` is refused until another replica acknowledges again.
        wait_until_settled("db1 may replicate again", LIMIT, async || {
            let done = cluster.subcommand("db1", &["rejoin"]).await;
            if done.code == 5 { Err(done.stderr) } else { Ok(done) }
        })
        .await
        .expect_code(0);
        cluster.comes_back("db1", "db4", LIMIT).await;
        data_is_reported_complete(cluster, "db4").await;

        let none = "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=0";
        cluster
            .host("db2")
            .execute(&["STOP REPLICA SQL_THREAD", none, "START REPLICA SQL_THREAD"])
            .await;
        bed.end().await;
    });
}

/// One replica has priority 0, and the other cannot be a source without `log_replica_updates`. The cluster waits for
/// the failed primary to return.
#[test]
#[ignore = "needs servers"]
fn priority_zero_and_newer_versions_are_not_promoted() {
    run("unfit_settings", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("db2", "failover.priority", 0)).await;
        let cluster = &bed.cluster;
        let db3 = cluster.host("db3");
        db3.kill(Kind::Mysqld);
        let file = db3.folder.join("my.cnf");
        std::fs::write(&file, "[mysqld]\nlog_replica_updates=OFF\n").expect("the file is writable");
        db3.start_with(
            Kind::Mysqld,
            &[("MYSQLD_OPTION_FILE".into(), file.display().to_string())],
        );
        let against = [("db2", "failover.priority 0"), ("db3", "log_replica_updates")];
        no_candidate_could_lead(cluster, &against).await;
        let before = epoch(cluster).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        says(cluster, "db2", "never_promoted").await;
        says(cluster, "db3", "not_trusted").await;
        assert_eq!(epoch(cluster).await, before, "a replica was promoted");
        cluster.start_mysqld("db1").await;
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}
