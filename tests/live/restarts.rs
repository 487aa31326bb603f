//! Agents that stop and start again.

use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use mysql_ha_agent::zookeeper::archive::MAX_INCIDENTS;
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed, two_leases_pass};
use support::{Cluster, Kind, run, wait_for};
use zookeeper_client::{Acls, CreateMode};

/// A killed agent that restarts in time takes over its lease. No role changes and no write fails.
#[test]
#[ignore = "needs servers"]
fn agent_killed_and_back_in_time() {
    run("agent_restarted", async |sandbox| {
        let options = lossless().standalone().set("*", "zookeeper.session_timeout", "6s");
        let bed = TestBed::start(&sandbox, options).await;
        let before = epoch(&bed.cluster).await;
        let old = instance(&bed.cluster).await;
        bed.cluster.host("db1").kill(Kind::Agent);
        bed.cluster.host("db1").start(Kind::Agent);
        wait_for("the new process holds master", LIMIT, async || {
            let new = instance(&bed.cluster).await;
            if new != old {
                Ok(())
            } else {
                Err(format!("master belongs to {new}"))
            }
        })
        .await;
        at_rest(&bed.cluster, "db1").await;
        assert_eq!(epoch(&bed.cluster).await, before, "a role changed");
        let (_, written) = bed.end().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0), "writes failed");
    });
}

/// SIGTERM also leaves the lease in place. The new agent prunes the oldest incidents.
#[test]
#[ignore = "needs servers"]
fn agent_stopped_and_started_in_time() {
    run("agent_stopped", async |sandbox| {
        let options = lossless().standalone().set("*", "zookeeper.session_timeout", "6s");
        let bed = TestBed::start(&sandbox, options).await;
        let before = epoch(&bed.cluster).await;
        many_incidents(&bed.cluster).await;
        let status = bed.cluster.host("db1").stop(Kind::Agent).await;
        assert_eq!(status.code(), Some(0));
        bed.cluster.host("db1").start(Kind::Agent);
        at_rest(&bed.cluster, "db1").await;
        wait_for("the oldest incidents are removed", LIMIT, async || {
            let there = bed.cluster.tree.children("incidents").await?.len();
            // Allow for incidents written after the pruning.
            if there < MAX_INCIDENTS + 30 {
                Ok(())
            } else {
                Err(format!("{there} remain"))
            }
        })
        .await;
        assert_eq!(epoch(&bed.cluster).await, before, "a role changed");
        let (_, written) = bed.end().await;
        assert_eq!(written.counts().1, 0, "writes failed");
    });
}

/// Writes more incidents than the retention limit.
async fn many_incidents(cluster: &Cluster) {
    let path = format!("{}/incidents/incident-", cluster.options.node());
    let options = CreateMode::PersistentSequential.with_acls(Acls::anyone_all());
    wait_for("the incidents are written", LIMIT, async || {
        let client = cluster.tree.client().await?;
        // Pipeline the requests.
        let calls: Vec<_> = (0..MAX_INCIDENTS + 30)
            .map(|_| client.create(&path, b"{}", &options))
            .collect();
        for call in calls {
            call.await.map_err(|error| error.to_string())?;
        }
        Ok(())
    })
    .await;
}

/// A rolling restart, as in an upgrade, changes no role and fails no write.
#[test]
#[ignore = "needs servers"]
fn agents_restarted_one_by_one_while_a_replica_is_down() {
    run("agents_one_by_one", async |sandbox| {
        let options = lossless().standalone().set("*", "zookeeper.session_timeout", "6s");
        let bed = TestBed::start(&sandbox, options).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster.host("db3").kill(Kind::Mysqld);
        for host in ["db3", "db2", "db1"] {
            let old = instance_of(&bed.cluster, &format!("agents/{host}")).await;
            bed.cluster.host(host).stop(Kind::Agent).await;
            bed.cluster.host(host).start(Kind::Agent);
            wait_for("the new process is registered", LIMIT, async || {
                let new = instance_of(&bed.cluster, &format!("agents/{host}")).await;
                if new != old {
                    Ok(())
                } else {
                    Err(format!("the instance is {new}"))
                }
            })
            .await;
        }
        renewed(&bed.cluster, 20).await;
        bed.returns("db3", "db1").await;
        nothing_happened(bed, before).await;
    });
}

async fn instance(cluster: &Cluster) -> String {
    instance_of(cluster, "master").await
}

/// Waits until `node` exists, and returns the agent instance that created it.
pub(crate) async fn instance_of(cluster: &Cluster, node: &str) -> String {
    let record = wait_for(&format!("{node} exists"), LIMIT, async || {
        cluster.tree.get(node).await?.ok_or_else(|| "it is missing".to_owned())
    })
    .await;
    record["instance"]
        .as_str()
        .expect("the record names an instance")
        .to_owned()
}

/// No role changes when the primary's agent restarts with a renewal interval longer than the old lease, an empty
/// `state_dir`, or a wrong password.
#[test]
#[ignore = "needs servers"]
fn primary_agent_restarts_with_another_configuration() {
    run("another_file", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let db1 = bed.cluster.host("db1");
        let moved = db1.folder.join("state-elsewhere").display().to_string();
        let changes: [&[(&str, &str)]; 3] = [
            &[
                ("zookeeper.session_timeout", "8s"),
                ("zookeeper.renew_interval", "4s"),
                ("zookeeper.op_timeout", "600ms"),
            ],
            &[("zookeeper.renew_interval", "300ms"), ("state_dir", moved.as_str())],
            &[("mysql.password", "wrong")],
        ];
        for changed in changes {
            for (key, value) in changed {
                db1.configure(key, *value);
            }
            db1.stop(Kind::Agent).await;
            db1.start(Kind::Agent);
            renewed(&bed.cluster, 2).await;
        }
        two_leases_pass().await;
        nothing_happened(bed, before).await;
    });
}

/// An agent that has never logged in must still fence when its inherited lease expires. Neither a guard nor a remote
/// fence is available here.
#[test]
#[ignore = "needs root"]
fn agent_with_a_refused_login_fences_at_lease_expiry() {
    run("not_let_in", async |sandbox| {
        sandbox.require_namespaces();
        let bed = TestBed::start(&sandbox, lossless().standalone().without_guards()).await;
        let db1 = bed.cluster.host("db1");
        db1.configure("mysql.password", "wrong");
        db1.stop(Kind::Agent).await;
        db1.start(Kind::Agent);
        renewed(&bed.cluster, 3).await;
        bed.cluster.cut_host("db1");
        wait_for("db1 is read-only", LIMIT, async || match db1.is_writable().await {
            Ok(true) => Err("still true".to_owned()),
            Ok(false) => Ok(()),
            Err(_) if !db1.is_running(Kind::Mysqld) => Ok(()),
            Err(failure) => Err(failure.to_string()),
        })
        .await;
        let primary = bed.failed_over_from("db1").await;
        db1.stop(Kind::Agent).await;
        bed.cluster.heal("db1");
        if !db1.is_running(Kind::Mysqld) {
            bed.cluster.start_mysqld("db1").await;
        }
        // Resolve the commits that were in flight during the partition.
        bed.cluster.inject_empty_transactions("db1", &primary).await;
        db1.configure("mysql.password", "agent-secret");
        db1.start(Kind::Agent);
        bed.returns("db1", &primary).await;
        bed.end().await;
    });
}

/// `prestop` switches over, so mysqld shuts down as a replica.
#[test]
#[ignore = "needs servers"]
fn a_primary_that_is_stopped_hands_over_first() {
    run("hands_over_first", async |sandbox| {
        // The target is judged by what it publishes one heartbeat after the request. Make that the longest wait (the
        // others take 1.3 s).
        let options = lossless().standalone().set("db1", "heartbeat.interval", "1500ms");
        // Let db1 recover after one of these slow probes instead of three.
        let bed = TestBed::start(&sandbox, options.set("db1", "heartbeat.recover_after", 1)).await;
        let db1 = bed.cluster.host("db1");
        // `prestop` waits one second longer than the configured intervals. Raise them for it alone, so that a brief
        // stall does not abort the switchover.
        db1.configure("heartbeat.interval", "3s");
        let output = bed.cluster.subcommand("db1", &["prestop"]).await.expect_code(0).stdout;
        let topology = bed
            .cluster
            .tree
            .get("topology")
            .await
            .expect("ZooKeeper answers")
            .expect("the topology exists");
        let primary = topology["primary"]
            .as_str()
            .expect("the topology has a primary")
            .to_owned();
        assert!(
            primary != "db1" && output.starts_with(&format!("{primary} is the primary now\n")),
            "{output}: {topology}"
        );
        assert!(db1.stop(Kind::Mysqld).await.success(), "mysqld was killed");
        bed.returns("db1", &primary).await;
        let history = bed
            .cluster
            .subcommand("db1", &["history", "--json"])
            .await
            .expect_code(0)
            .stdout;
        assert!(
            history.contains("prestop by") && !history.contains("mysql_down"),
            "{history}"
        );
        bed.end().await;
    });
}

/// Follows `docs/guides/maintenance.md#stop-and-start-the-whole-cluster`.
#[test]
#[ignore = "needs servers"]
fn a_whole_cluster_stops_without_a_kill_and_starts_again() {
    run("whole_cluster", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        cluster
            .host("db1")
            .execute(&["CREATE TABLE app.last (id INT PRIMARY KEY)"])
            .await;

        for name in ["db3", "db2", "db1"] {
            let output = cluster.subcommand(name, &["prestop"]).await.expect_code(0);
            let host = cluster.host(name);
            assert!(host.is_running(Kind::Mysqld), "{name} was killed: {output:?}");
            assert!(host.stop(Kind::Mysqld).await.success(), "{name} was killed");
        }

        for name in ["db2", "db1", "db3"] {
            cluster.subcommand(name, &["prestart"]).await.expect_code(0);
            cluster.host(name).start(Kind::Mysqld);
        }
        let primary = wait_for("the cluster is healthy", LIMIT * 2, async || {
            let status = cluster.subcommand("db1", &["status", "--json"]).await.json();
            match status["primary"].as_str() {
                Some(name) if status["healthy"] == true && status["failover"]["ready"] == true => Ok(name.to_owned()),
                _ => Err(status.to_string()),
            }
        })
        .await;
        cluster
            .host(&primary)
            .execute(&["INSERT INTO app.last VALUES (1)"])
            .await;
    });
}

/// A shutdown that meets `START REPLICA` can deadlock mysqld. See `docs/internals/hazards.md#8-clean-shutdown`.
#[test]
#[ignore = "needs servers"]
fn prestop_waits_for_a_change_of_source_that_is_under_way() {
    const CHANGING: &str = "SELECT COUNT(*) FROM performance_schema.processlist WHERE INFO LIKE 'CHANGE REPLICATION%'";
    run("changes_source_before_stop", async |sandbox| {
        let mut options = lossless()
            .standalone()
            .default_timing()
            .set("*", "fencing.spare_users", ["root"]);
        // Otherwise `prestop` would also wait to leave the sync set.
        options = options.set("*", "failover.durability", "async");
        let bed = TestBed::start(&sandbox, options).await;
        let (cluster, db1) = (&bed.cluster, bed.cluster.host("db1"));
        // Stands in for a slow disk.
        let lock = db1.hold("LOCK TABLES mysql.slave_master_info READ").await;
        let stop = async {
            wait_for("the agent changes the source", LIMIT, async || {
                match db1.value::<u8>(CHANGING).await {
                    0 => Err("it has not begun".to_owned()),
                    _ => Ok(()),
                }
            })
            .await;
            let release = async {
                tokio::time::sleep(Duration::from_millis(1500)).await;
                assert_eq!(db1.value::<u8>(CHANGING).await, 1);
                drop(lock);
                Instant::now()
            };
            let prestop = async {
                cluster.subcommand("db1", &["prestop"]).await.expect_code(0);
                Instant::now()
            };
            let (released, returned) = tokio::join!(release, prestop);
            assert!(
                returned > released,
                "prestop returned {:?} too early",
                released - returned
            );
        };
        let (promoted, ()) = tokio::join!(cluster.subcommand("db3", &["promote", "db2"]), stop);
        promoted.expect_code(0);
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn replication_is_not_started_after_prestop() {
    const THREADS: &str = "SELECT COUNT(*) FROM performance_schema.threads WHERE NAME LIKE 'thread/sql/replica%'";
    run("no_start_after_prestop", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        db3.kill(Kind::Agent);
        db3.kill(Kind::Mysqld);
        cluster.start_mysqld("db3").await;
        cluster.subcommand("db3", &["prestop"]).await.expect_code(0);
        db3.start(Kind::Agent);
        wait_for("the agent refuses to start replication", LIMIT, async || {
            match db3.log_tail(Kind::Agent, 20) {
                log if log.contains("mysqld is being stopped") => Ok(()),
                log => Err(log),
            }
        })
        .await;
        assert_eq!(db3.value::<u8>(THREADS).await, 0);
        // No shutdown follows.
        at_rest(cluster, "db1").await;
        bed.end().await;
    });
}

/// With `heartbeat.exit_grace`, `prestop` does not switch over. No unacknowledged commit gets an OK, failover is
/// immediate, and the server rejoins without `unfence`. See `docs/internals/hazards.md#8-clean-shutdown`.
#[test]
#[ignore = "needs servers"]
fn busy_primary_shuts_down_cleanly() {
    run("orderly_stop", async |sandbox| {
        let bed = TestBed::start(
            &sandbox,
            lossless().standalone().set("*", "heartbeat.exit_grace", "1ms"),
        )
        .await;
        let db1 = bed.cluster.host("db1");
        let output = bed.cluster.subcommand("db1", &["prestop"]).await.expect_code(0);
        assert!(output.stdout.contains("mysqld can be stopped"), "{output:?}");
        // Simulate the second fencing step. The agent holds the lease but must not enable writes again, or the shutdown
        // could return OK for unacknowledged commits.
        let mut root = db1.hold("SET GLOBAL offline_mode=ON").await;
        wait_for("the agent keeps the server read-only", LIMIT, async || {
            match db1.log_tail(Kind::Agent, usize::MAX) {
                log if log.contains("mysqld is being stopped") => Ok(()),
                log => Err(log.lines().last().unwrap_or_default().to_owned()),
            }
        })
        .await;
        // Use the same connection. `offline_mode` interrupts the replicas' logins, and mysqld can send the rest of
        // their TLS handshakes to a new connection, which then hangs.
        let is_writable = root
            .query_first("SELECT NOT @@global.read_only AND NOT @@global.offline_mode")
            .await
            .expect("db1 answers");
        assert_eq!(is_writable, Some(false), "writes were enabled again");
        root.disconnect().await.expect("db1 answers");
        // Ignore the exit status. mysqld closes its socket first, and an agent that cannot verify read-only may kill
        // it.
        db1.stop(Kind::Mysqld).await;
        let primary = bed.failed_over_from("db1").await;
        bed.returns("db1", &primary).await;
        assert!(
            !db1.value::<bool>("SELECT @@global.offline_mode").await,
            "offline_mode is still on"
        );
        bed.end().await;
    });
}
