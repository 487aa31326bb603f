//! Tests operator controls: modes, cooldown, pauses, fences and manual promotions.

use serde_json::Value;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, two_leases_pass};
use support::{
    Cluster, ClusterOptions, Host, Kind, ReadOnlyProbe, Writer, WriterOptions, next_heartbeat, run, wait_for,
    wait_until_settled,
};

use super::switchovers::{idle_client, wait_for_disconnect};

/// Waits until `status` on `host` exits with 1 and prints all of `parts`.
pub(super) async fn status_reports(cluster: &Cluster, host: &str, parts: &[&str]) {
    wait_until_settled(&format!("status on {host} reports {parts:?}"), LIMIT, async || {
        let status = cluster.subcommand(host, &["status", "--json"]).await;
        match status.code == 1 && parts.iter().all(|part| status.stdout.contains(part)) {
            true => Ok(()),
            false => Err(format!("exit code {}: {}", status.code, status.stdout)),
        }
    })
    .await;
}

async fn agent(cluster: &Cluster, host: &str) -> Result<Value, String> {
    cluster
        .tree
        .get(&format!("agents/{host}"))
        .await?
        .ok_or_else(|| format!("the agent of {host} is not registered"))
}

/// Waits until the ZooKeeper session of the agent on `host` has expired.
async fn session_ends(cluster: &Cluster, host: &str) {
    let node = format!("agents/{host}");
    wait_for(
        &format!("the session of {host} has ended"),
        LIMIT,
        async || match cluster.tree.get(&node).await? {
            None => Ok(()),
            Some(agent) => Err(agent.to_string()),
        },
    )
    .await;
}

/// Waits for the history record of `epoch` and returns it.
pub(super) async fn history(cluster: &Cluster, epoch: u64) -> Value {
    wait_for("the history is written", LIMIT, async || {
        cluster
            .tree
            .get(&format!("history/{epoch}"))
            .await?
            .ok_or_else(|| "not yet".to_owned())
    })
    .await
}

/// Waits until `check` on a host gives this verdict on a rule.
async fn check_reports(cluster: &Cluster, host: &str, rule: &str, verdict: &str) {
    wait_until_settled(&format!("check on {host}: {rule} is {verdict}"), LIMIT, async || {
        let report = cluster.subcommand(host, &["check", "--json"]).await.json();
        let mut findings = report["findings"].as_array().ok_or("no findings")?.iter();
        match findings.find(|finding| finding["rule"] == rule) {
            Some(finding) if finding["verdict"] == verdict => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Asserts that `handover` fails with the reason `why`, which also stops `handover && reboot`.
async fn keeps_its_role(cluster: &Cluster, host: &str, why: &str) {
    let asked = cluster.subcommand(host, &["handover"]).await.expect_code(5);
    assert!(asked.stderr.contains(why), "{asked:?}");
}

async fn no_locks(cluster: &Cluster) {
    let locks = cluster.tree.children("election").await.expect("ZooKeeper answers");
    assert!(locks.is_empty(), "a member voted: {locks:?}");
}

async fn io_runs(cluster: &Cluster, host: &str) -> bool {
    let sql = "SELECT SERVICE_STATE FROM performance_schema.replication_connection_status";
    let state: String = cluster.host(host).value(sql).await;
    state != "OFF"
}

/// In `manual` mode a restarted mysqld regains its role. Replacing a lost one takes `promote NAME` and a quorum.
#[test]
#[ignore = "needs servers"]
fn manual_mode_promotes_only_on_request() {
    run("manual", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "failover.mode", "manual")).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        // A deliberately chosen mode must not cause a permanent warning.
        check_reports(cluster, "db2", "failover-ready", "pass").await;
        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        status_reports(
            cluster,
            "db2",
            &["no server is writable (mysql_down)", "failover.mode is manual"],
        )
        .await;
        keeps_its_role(cluster, "db1", "failover.mode").await;
        no_locks(cluster).await;
        cluster.start_mysqld("db1").await;
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before, "a role changed automatically");

        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.kill_host("db1");
        drop(paused);
        // Even after the lease expires, no replica votes or stops its IO thread.
        wait_for("db2 waits for the operator", LIMIT, async || {
            match agent(cluster, "db2").await? {
                agent if agent["reason"] == "not_automatic" => Ok(()),
                agent => Err(agent.to_string()),
            }
        })
        .await;
        no_locks(cluster).await;
        assert!(
            io_runs(cluster, "db2").await && io_runs(cluster, "db3").await,
            "a replica's IO thread was stopped"
        );
        cluster
            .subcommand("db3", &["promote", "db3", "--dry-run"])
            .await
            .expect_code(0);
        cluster.subcommand("db3", &["promote", "db3"]).await.expect_code(0);
        cluster
            .wait_for_topology("db3 is the primary", LIMIT, |topology| topology["primary"] == "db3")
            .await;
        assert_eq!(epoch(cluster).await, before + 1);
        assert_eq!(history(cluster, 2).await["cause"], "promoted_by_hand");
        bed.end().await;
    });
}

/// Waits until the agent and the guard have each opened their three fence connections, and the guard has probed three
/// times. Any fence rehearsal by the guard would have run by then.
async fn both_watch(host: &Host) {
    // The seventh connection that sends `DO 1` is the prober's.
    let sql = "SELECT COUNT(DISTINCT thread_id) FROM mysql.general_log WHERE argument = 'DO 1' \
               AND EXISTS (SELECT 1 FROM mysql.general_log WHERE argument LIKE 'SELECT @@server_uuid AS uuid%' \
               GROUP BY thread_id HAVING COUNT(*) > 2)";
    wait_for(
        &format!("the agent and the guard monitor {}", host.name),
        LIMIT,
        async || match host.try_query::<(u64,)>(sql).await?.first() {
            Some((lines,)) if *lines >= 7 => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
}

/// Asserts from the general log that the agent and the guard have changed nothing.
async fn assert_only_reads(host: &Host) {
    let sql = "SELECT CONVERT(argument USING utf8mb4) FROM mysql.general_log WHERE user_host LIKE 'agent%' \
               AND command_type IN ('Query', 'Execute') \
               AND CONVERT(argument USING utf8mb4) NOT REGEXP '^(SELECT|WITH tls AS|SHOW|SET SESSION|SET NAMES|DO) ?'";
    let statements = host.query::<(String,)>(sql).await;
    assert!(statements.is_empty(), "{}: {statements:?}", host.name);
    let agent_statements: u64 = host
        .value("SELECT COUNT(*) FROM mysql.general_log WHERE user_host LIKE 'agent%'")
        .await;
    assert!(
        agent_statements > 0,
        "{}: the general log has no statement from the agent",
        host.name
    );
}

/// In `observe` mode, agents and guards change nothing in MySQL and write only `agents/*` in ZooKeeper. When the
/// primary fails, the agents report what they would do.
#[test]
#[ignore = "needs servers"]
fn observers_change_nothing() {
    run("observe", async |sandbox| {
        // Semi-sync is already set up correctly, so the agents have nothing to propose.
        let options = ClusterOptions {
            semi_sync: true,
            ..lossless().standalone()
        };
        let cluster = Cluster::start(&sandbox, options.set("*", "failover.mode", "observe")).await;
        let mut before = Vec::new();
        for host in &cluster.hosts {
            host.execute(&["SET GLOBAL log_output='TABLE'", "SET GLOBAL general_log=ON"])
                .await;
            before.push(host.value::<String>("SELECT @@global.gtid_executed").await);
        }
        cluster.start_agents();
        let wait_for_report = async |host: &str, part: &str| {
            wait_for(&format!("{host} reports {part}"), LIMIT, async || {
                let agent = agent(&cluster, host).await?;
                let detail = agent["detail"].as_str().unwrap_or_default();
                if detail.contains("observe mode") && detail.contains(part) {
                    Ok(())
                } else {
                    Err(agent.to_string())
                }
            })
            .await;
        };
        wait_for_report("db1", "primary of epoch 1").await;
        wait_for_report("db2", "replicating from db1").await;
        for (host, executed) in cluster.hosts.iter().zip(&before) {
            let now: String = host.value("SELECT @@global.gtid_executed").await;
            assert_eq!(now, *executed, "{}: transactions were written", host.name);
            both_watch(host).await;
            assert_only_reads(host).await;
        }
        for node in ["topology", "master", "lease"] {
            assert_eq!(
                cluster.tree.get(node).await.expect("ZooKeeper answers"),
                None,
                "{node} was written"
            );
        }
        cluster.host("db1").kill(Kind::Mysqld);
        wait_for_report("db2", "would do: stop IO thread").await;
        assert!(io_runs(&cluster, "db2").await, "the observer stopped replication");
        no_locks(&cluster).await;
        for host in ["db2", "db3"] {
            assert_only_reads(cluster.host(host)).await;
        }
        check_reports(&cluster, "db2", "topology", "pass").await;
    });
}

/// During `failover.cooldown`, the IO threads keep running and `status` shows the remaining time. The failover then
/// proceeds automatically.
#[test]
#[ignore = "needs servers"]
fn cooldown_delays_the_second_failover() {
    run("cooldown", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "failover.cooldown", "20s")).await;
        let cluster = &bed.cluster;
        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        // The first failover has no cooldown.
        let second = bed.failed_over_from("db1").await;
        cluster.start_mysqld("db1").await;
        at_rest(cluster, &second).await;
        next_heartbeat(cluster.host(&second)).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host(&second).kill(Kind::Mysqld);
        drop(paused);
        cluster
            .wait_for_topology("the topology has no primary", LIMIT, |topology| {
                topology["primary"].is_null()
            })
            .await;
        status_reports(
            cluster,
            "db1",
            &["no server is writable", "failover.cooldown", "next failover in"],
        )
        .await;
        no_locks(cluster).await;
        assert!(io_runs(cluster, "db1").await, "a replica's IO thread is still stopped");
        let third = bed.failed_over_from(&second).await;
        assert_ne!(third, second);
        bed.end().await;
    });
}

/// The cooldown outlasts the test, so no failover can have waited for it.
#[test]
#[ignore = "needs servers"]
fn dead_hosts_are_replaced_during_the_cooldown_once_all_members_are_back() {
    run("cooldown-host", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("*", "failover.cooldown", "1h")).await;
        let cluster = &bed.cluster;

        let mut primary = "db1".to_owned();
        for _ in 0..3 {
            next_heartbeat(cluster.host(&primary)).await;
            let paused = bed.writer.pause_between_writes().await;
            cluster.kill_host(&primary);
            drop(paused);

            let successor = bed.failed_over_from(&primary).await;
            cluster.start_host(&primary, true).await;
            at_rest(cluster, &successor).await;
            primary = successor;
        }

        // A crash still waits, even after the primary has resumed its role in a new epoch.
        let replica = if primary == "db1" { "db2" } else { "db1" };
        for _ in 0..2 {
            cluster.host(&primary).kill(Kind::Mysqld);
            status_reports(cluster, replica, &["no server is writable", "failover.cooldown"]).await;
            cluster.start_mysqld(&primary).await;
            at_rest(cluster, &primary).await;
            bed.writer.wait_for_acknowledged(50).await;
        }
        let status = cluster.subcommand(replica, &["status", "--json"]).await;
        assert!(status.stdout.contains("failover.cooldown"), "{}", status.stdout);
        bed.end().await;
    });
}

/// During a pause, a long ZooKeeper outage fails no write, and neither it nor agent and mysqld restarts change a role.
/// `resume` restores automatic failover.
#[test]
#[ignore = "needs servers"]
fn pause_suspends_failover_and_resume_restores_it() {
    run("pause", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        check_reports(cluster, "db3", "failover-ready", "pass").await;
        cluster
            .subcommand("db2", &["pause", "--reason", "disk swap"])
            .await
            .expect_code(0);
        status_reports(cluster, "db3", &["paused since", "disk swap"]).await;
        check_reports(cluster, "db3", "failover-ready", "warn").await;
        for member in &cluster.members {
            member.kill(Kind::Zookeeper);
        }
        two_leases_pass().await;
        bed.writer.wait_for_acknowledged(50).await;
        for member in &cluster.members {
            member.start(Kind::Zookeeper);
        }
        at_rest(cluster, "db1").await;
        let between = bed.writer.pause_between_writes().await;
        let (_, failed, unknown) = bed.writer.so_far().counts();
        drop(between);
        assert_eq!((failed, unknown), (0, 0), "writes failed during the pause");

        // Simulate a reboot by restarting the agent and mysqld.
        keeps_its_role(cluster, "db1", "paused").await;
        cluster.host("db1").kill(Kind::Agent);
        cluster.host("db1").start(Kind::Agent);
        at_rest(cluster, "db1").await;
        next_heartbeat(cluster.host("db1")).await;
        let between = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(between);
        status_reports(cluster, "db2", &["paused since", "no server is writable (mysql_down)"]).await;
        cluster.start_mysqld("db1").await;
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before, "a role changed during the pause");

        cluster.subcommand("db3", &["resume"]).await.expect_code(0);
        cluster.subcommand("db3", &["resume"]).await.expect_code(0);
        next_heartbeat(cluster.host("db1")).await;
        let between = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(between);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// A pause takes effect only once the primary sees it. It lasts until the primary sees the resume or is proven fenced
/// (`docs/internals/hazards.md#12-unseen-resume`).
#[test]
#[ignore = "needs root"]
fn resume_after_a_partition_has_one_writer() {
    run("resume_partition", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let before = epoch(cluster).await;
        cluster.subcommand("db2", &["pause"]).await.expect_code(0);
        // `pause` may see the extended lease before the primary does. Cut off then, the primary would use the old one.
        renewed(cluster, 1).await;
        cluster.cut_zookeeper("db1");
        wait_for("the session of db1 expires", LIMIT, async || {
            match cluster.tree.get("master").await? {
                None => Ok(()),
                Some(master) => Err(master.to_string()),
            }
        })
        .await;
        let resumed = cluster.subcommand("db2", &["resume"]).await.expect_code(1);
        assert!(resumed.stderr.contains("failover is blocked"), "{}", resumed.stderr);
        status_reports(cluster, "db2", &["has not renewed its lease since"]).await;
        // db1 is still the only writer, although `resume` waited longer than a normal lease.
        bed.writer.wait_for_acknowledged(100).await;
        assert_eq!(epoch(cluster).await, before);
        // A manual promotion first proves that db1 is read-only.
        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        cluster.heal("db1");
        at_rest(cluster, "db2").await;
        bed.end().await;
    });
}

/// A pause that the primary does not confirm is rolled back and reported.
#[test]
#[ignore = "needs servers"]
fn a_pause_that_is_not_acknowledged_is_not_in_force() {
    run("pause_unheard", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            lossless().standalone().set("*", "zookeeper.session_timeout", "20s"),
        )
        .await;
        let cluster = &bed.cluster;
        cluster.host("db1").pause(Kind::Agent);
        let answer = cluster.subcommand("db2", &["pause"]).await.expect_code(1);
        assert!(answer.stderr.contains("NOT paused"), "{}", answer.stderr);
        assert_eq!(
            cluster.tree.get("control/pause").await.expect("ZooKeeper answers"),
            None
        );
        cluster.host("db1").resume(Kind::Agent);
        at_rest(cluster, "db1").await;
        // A failed pause leaves an earlier one in effect.
        cluster
            .subcommand("db2", &["pause", "--reason", "disk swap"])
            .await
            .expect_code(0);
        cluster.host("db1").pause(Kind::Agent);
        let answer = cluster.subcommand("db3", &["pause"]).await.expect_code(1);
        assert!(answer.stderr.contains("earlier pause stays"), "{}", answer.stderr);
        status_reports(cluster, "db3", &["paused since", "disk swap"]).await;
        cluster.host("db1").resume(Kind::Agent);
        cluster.subcommand("db2", &["resume"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// `fence` makes the primary read-only at once and triggers a failover. The server then replicates, but is ineligible
/// until `unfence`.
#[test]
#[ignore = "needs servers"]
fn manual_fence_causes_a_failover() {
    run("fence", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        let client = idle_client(cluster.host("db1")).await;
        let lock = cluster.host("db1").hold("LOCK TABLES app.t WRITE").await;
        let fenced = cluster
            .subcommand("db1", &["fence", "--json"])
            .await
            .expect_code(0)
            .json();
        drop(lock);
        assert_eq!(fenced["marked"], true, "{fenced}");
        let says = fenced["text"].as_str().unwrap_or_default();
        assert!(
            fenced["lease"] == "given_up" && says.contains("lease released"),
            "{fenced}"
        );
        if let Ok(is_writable) = cluster.host("db1").is_writable().await {
            assert!(!is_writable, "still writable");
        } else {
            // A killed mysqld closes its socket before it has exited.
            let has_exited = async || {
                if cluster.host("db1").is_running(Kind::Mysqld) {
                    Err("running".into())
                } else {
                    Ok(())
                }
            };
            wait_for("the fence has killed mysqld", LIMIT, has_exited).await;
            cluster.start_mysqld("db1").await;
        }
        let primary = bed.failed_over_from("db1").await;
        wait_for_disconnect(client).await;
        status_reports(cluster, "db2", &["db1: manually fenced"]).await;
        cluster.subcommand("db2", &["promote", "db1"]).await.expect_code(5);
        // Killing the agent during the source change would leave an applier that looks manually stopped. The next agent
        // would only start it after 30 s.
        at_rest(cluster, &primary).await;
        // The fence survives an agent restart.
        let killed = agent(cluster, "db1").await.expect("the entry exists")["instance"].clone();
        cluster.host("db1").kill(Kind::Agent);
        cluster.host("db1").start(Kind::Agent);
        wait_for(
            "the restarted agent of db1 is registered",
            LIMIT,
            async || match agent(cluster, "db1").await? {
                next if next["instance"] != killed => Ok(()),
                same => Err(same.to_string()),
            },
        )
        .await;
        at_rest(cluster, &primary).await;
        cluster.subcommand("db2", &["promote", "db1"]).await.expect_code(5);
        cluster.subcommand("db1", &["unfence"]).await.expect_code(0);
        wait_until_settled("db1 is a candidate again", LIMIT, async || {
            match cluster.subcommand("db2", &["promote", "db1", "--dry-run"]).await {
                done if done.code == 0 => Ok(()),
                refused => Err(refused.stdout),
            }
        })
        .await;
        bed.end().await;
    });
}

/// The fence disconnects the replicas, which still report that error when the primary is promoted again.
#[test]
#[ignore = "needs servers"]
fn a_reelected_primary_does_not_degrade() {
    run("reelected", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        for round in 1..=4 {
            let steps: [(&[&str], u64); 5] = [
                (&["pause"], 0),
                (&["fence"], 2),
                (&["unfence"], 1),
                (&["promote", "db1"], 0),
                (&["resume"], 0),
            ];
            for (command, seconds) in steps {
                cluster.subcommand("db1", command).await.expect_code(0);
                tokio::time::sleep(std::time::Duration::from_secs(seconds)).await;
            }
            at_rest(&cluster, "db1").await;
            let incidents = cluster.tree.children("incidents").await.expect("ZooKeeper answers");
            assert!(
                incidents.values().all(|incident| incident["kind"] != "degraded"),
                "round {round}: {incidents:?}"
            );
        }
    });
}

/// `fence` needs neither an agent nor ZooKeeper. It disconnects clients even if nothing blocks read-only.
#[test]
#[ignore = "needs servers"]
fn fence_works_without_the_agent() {
    run("fence_alone", async |sandbox| {
        let options = ClusterOptions {
            hosts: 1,
            replicate: false,
            semi_sync: false,
            ..lossless()
        };
        let cluster = Cluster::start(&sandbox, options).await;
        cluster.host("db1").kill(Kind::Zookeeper);
        assert!(cluster.host("db1").is_writable().await.expect("db1 answers"));
        let client = idle_client(cluster.host("db1")).await;
        let fenced = cluster.subcommand("db1", &["fence"]).await.expect_code(0);
        assert!(
            fenced.stdout.contains("read-only") && fenced.stdout.contains("ZooKeeper is unreachable"),
            "{fenced:?}"
        );
        assert!(!cluster.host("db1").is_writable().await.expect("db1 answers"));
        wait_for_disconnect(client).await;
        cluster.subcommand("db1", &["unfence"]).await.expect_code(0);
    });
}

/// With two of three hosts lost, only a forced promotion succeeds. It reports the risk and marks the epoch.
#[test]
#[ignore = "needs servers"]
fn disaster_recovery_requires_allow_data_loss() {
    run("data_loss", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let writer = Writer::start(&cluster, WriterOptions::default());
        let probe = ReadOnlyProbe::start(&cluster);
        writer.wait_for_acknowledged(50).await;
        cluster
            .subcommand("db3", &["promote", "db3", "--allow-data-loss"])
            .await
            .expect_code(5);
        // ZooKeeper keeps running.
        for host in ["db1", "db2"] {
            cluster.host(host).kill(Kind::Agent);
            cluster.host(host).kill(Kind::Mysqld);
        }
        for host in ["db1", "db2"] {
            session_ends(&cluster, host).await;
        }
        let gone = [
            "waiting for votes: 1 of 2",
            "db1: the agent is not running",
            "db2: the agent is not running",
        ];
        status_reports(&cluster, "db3", &gone).await;
        let refused = cluster.subcommand("db3", &["promote", "db3"]).await.expect_code(5);
        assert!(refused.stderr.contains("1 of 2 votes"), "{}", refused.stderr);
        let plan = cluster
            .subcommand("db3", &["promote", "--allow-data-loss", "--dry-run", "--json"])
            .await
            .expect_code(0)
            .json();
        assert_eq!(
            (&plan["to"], &plan["forced"]),
            (&"db3".into(), &Value::Bool(true)),
            "{plan}"
        );
        assert!(plan["second_writer"].is_string(), "{plan}");
        cluster
            .subcommand("db3", &["promote", "--allow-data-loss"])
            .await
            .expect_code(0);
        let topology = cluster
            .wait_for_topology("db3 is the primary", LIMIT, |topology| topology["primary"] == "db3")
            .await;
        assert_eq!(topology["forced"], topology["epoch"], "{topology}");
        assert_eq!(history(&cluster, 2).await["cause"], "forced");
        assert!(cluster.host("db3").is_writable().await.expect("db3 answers"));
        probe.stop().await.assert_one_writer();
        // Do not wait for the client: no replica is left to acknowledge its last write.
    });
}

/// A primary lost during a pause may stay writable until the pause ends. The agents cannot rule that out, so an
/// operator must force the promotion.
#[test]
#[ignore = "needs root"]
fn host_lost_during_a_pause_is_replaced_manually() {
    run("lost_while_paused", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        cluster
            .subcommand("db2", &["pause", "--for", "1h"])
            .await
            .expect_code(0);
        next_heartbeat(cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.kill_host("db1");
        drop(paused);
        session_ends(cluster, "db1").await;
        let refused = cluster
            .subcommand("db2", &["promote", "db2", "--timeout", "8s"])
            .await
            .expect_code(1);
        assert!(refused.stderr.contains("--allow-data-loss"), "{refused:?}");
        cluster
            .subcommand("db2", &["promote", "db2", "--allow-data-loss"])
            .await
            .expect_code(0);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}
