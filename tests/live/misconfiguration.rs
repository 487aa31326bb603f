//! Bad input must produce one clear message and the documented exit code, and change nothing.

use std::path::Path;

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, renewed, steady_state_published, two_leases_pass};
use support::{Cluster, ClusterOptions, Kind, run, wait_for, wait_until_settled};

use super::operator::status_reports;

/// Waits until the agent of `host` has ended, and returns its exit code and the end of its log.
async fn ended(cluster: &Cluster, host: &str) -> (Option<i32>, String) {
    let host = cluster.host(host);
    let status = wait_for(&format!("the agent of {} exits", host.name), LIMIT, async || {
        host.exit_status(Kind::Agent)
            .ok_or_else(|| host.log_tail(Kind::Agent, 5))
    })
    .await;
    (status.code(), host.log_tail(Kind::Agent, 5))
}

/// At adoption, both agents exit, name both servers and change nothing.
#[test]
#[ignore = "needs servers"]
fn two_writable_servers_are_refused() {
    run("two_writable", async |sandbox| {
        let options = ClusterOptions {
            semi_sync: false,
            ..lossless().standalone()
        };
        let cluster = Cluster::start(&sandbox, options).await;
        cluster
            .host("db3")
            .execute(&[
                "STOP REPLICA",
                "RESET REPLICA ALL",
                "SET GLOBAL super_read_only=OFF",
                "SET GLOBAL read_only=OFF",
            ])
            .await;
        cluster.start_agents();
        for host in ["db1", "db3"] {
            let (code, log) = ended(&cluster, host).await;
            assert_eq!(code, Some(5), "{log}");
            assert!(log.contains("db1, db3"), "{log}");
            assert!(
                cluster.host(host).is_writable().await.expect("the server answers"),
                "{host} was changed"
            );
        }
        assert_eq!(cluster.tree.get("topology").await.expect("ZooKeeper answers"), None);
    });
}

/// The second agent runs on another host. The first keeps running.
#[test]
#[ignore = "needs servers"]
fn a_second_agent_of_the_same_name_is_refused() {
    run("second_agent", async |sandbox| {
        let options = lossless().standalone().set("db3", "name", "db2");
        let cluster = Cluster::start(&sandbox, options).await;
        for host in ["db1", "db2"] {
            cluster.host(host).start(Kind::Agent);
        }
        cluster
            .wait_for_topology("db1 is adopted", LIMIT, |topology| topology["primary"] == "db1")
            .await;
        cluster.host("db3").start(Kind::Agent);
        let (code, log) = ended(&cluster, "db3").await;
        assert_eq!(code, Some(5), "{log}");
        assert!(cluster.host("db2").is_running(Kind::Agent));
    });
}

/// The second agent has separate directories, so the `state_dir` lock does not stop it. It must not mistake the running
/// agent for a dead predecessor, or fence the lease holder.
#[test]
#[ignore = "needs servers"]
fn duplicate_of_the_primary_agent_is_refused() {
    run("second_agent_beside", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let before = epoch(&bed.cluster).await;
        let file = bed.cluster.host("db1").config();
        let text = std::fs::read_to_string(&file).expect("the agent's configuration can be read");
        let other: Vec<String> = text
            .lines()
            .map(|line| {
                if line.contains("_dir:") {
                    format!("{line}-of-another")
                } else {
                    line.to_owned()
                }
            })
            .collect();
        std::fs::write(&file, other.join("\n")).expect("the agent's configuration can be written");
        let second = bed.cluster.subcommand("db1", &["run"]).await;
        assert_eq!(second.code, 5, "{}", second.stderr);
        std::fs::write(&file, text).expect("the agent's configuration can be written");
        assert_eq!(epoch(&bed.cluster).await, before, "a role changed");
        let (_, written) = bed.end().await;
        let (_, failed, unknown) = written.counts();
        assert_eq!((failed, unknown), (0, 0), "writes failed");
    });
}

/// An invalid or newer-format `topology` is reported. It is not overwritten, and no role changes.
#[test]
#[ignore = "needs servers"]
fn an_unreadable_topology_changes_nothing() {
    run("unreadable_topology", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let good = cluster
            .tree
            .get("topology")
            .await
            .expect("ZooKeeper answers")
            .expect("the entry exists");
        for (bad, expected) in [("not JSON", "JSON"), (r#"{"format": 99, "cluster": "live"}"#, "format")] {
            cluster.tree.put("topology", bad).await;
            wait_until_settled("status reports the problem", LIMIT, async || {
                let status = cluster.subcommand("db2", &["status"]).await;
                let reported = status.stdout.contains(expected) && status.code == 1;
                if reported { Ok(()) } else { Err(status.stdout) }
            })
            .await;
            assert!(
                cluster.host("db1").is_writable().await.expect("db1 answers"),
                "a role changed"
            );
        }
        cluster.tree.put("topology", &good.to_string()).await;
        at_rest(&cluster, "db1").await;
    });
}

#[test]
#[ignore = "needs servers"]
fn unreadable_records_are_repaired_or_named() {
    run("unreadable_records", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, tree) = (&bed.cluster, &bed.cluster.tree);
        let before = epoch(cluster).await;
        for node in ["lease", "master", "agents/db1", "agents/db2"] {
            // Valid JSON, because the test's own reader accepts nothing else.
            for garbage in ["[]", "{}"] {
                tree.put(node, garbage).await;
            }
            wait_for(&format!("{node} is rewritten"), LIMIT, async || {
                match tree.get(node).await? {
                    Some(record) if record["name"].is_string() => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
            renewed(cluster, 3).await;
        }
        tree.delete("lease").await;
        wait_for("the lease is recreated", LIMIT, async || {
            tree.get("lease").await?.ok_or_else(String::new)
        })
        .await;
        renewed(cluster, 3).await;
        cluster.subcommand("db2", &["pause"]).await.expect_code(0);
        tree.put("control/pause", "{").await;
        renewed(cluster, 3).await;
        status_reports(
            cluster,
            "db2",
            &["cannot read the control/pause znode", "failover is paused"],
        )
        .await;
        assert!(
            cluster
                .subcommand("db2", &["check", "--json"])
                .await
                .has_finding("zookeeper-records", "fail")
        );
        cluster.subcommand("db2", &["resume"]).await.expect_code(0);
        at_rest(cluster, "db1").await;
        assert_eq!(epoch(cluster).await, before);

        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        at_rest(cluster, "db2").await;
        tree.put("control/switchover", "{").await;
        cluster.subcommand("db2", &["promote", "db1"]).await.expect_code(0);
        at_rest(cluster, "db1").await;

        for directory in ["election", "incidents", "history", "control"] {
            tree.delete_all(directory).await;
        }
        // Nobody is left to repair it.
        cluster.kill_host("db1");
        // Let the replicas read the last renewal first.
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        tree.put("lease", "{").await;
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// The documented repair of an unreadable `lease` ends in a failover. See `docs/internals/hazards.md#30-deleted-lease`.
#[test]
#[ignore = "needs servers"]
fn failover_follows_a_deleted_lease() {
    run("deleted_lease", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        bed.cluster.kill_host("db1");
        bed.cluster.tree.delete("lease").await;
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// `check` exits with code 4 for a wrong password or a stopped server. No role changes.
#[test]
#[ignore = "needs servers"]
fn a_wrong_password_is_reported_and_changes_nothing() {
    run("wrong_password", async |sandbox| {
        let options = lossless().standalone().set("db2", "mysql.password", "wrong");
        let cluster = Cluster::start(&sandbox, options).await;
        cluster.start_agents();
        cluster
            .wait_for_topology("db1 is adopted", LIMIT, |topology| topology["primary"] == "db1")
            .await;
        let check = cluster.subcommand("db2", &["check"]).await;
        assert_eq!(check.code, 4, "{}", check.stdout);
        assert!(check.stdout.contains("access denied"), "{}", check.stdout);
        steady_state_published(&cluster, "db1", &["db3"]).await;
        cluster.subcommand("db1", &["check"]).await.expect_code(0);
        cluster.host("db2").kill(Kind::Mysqld);
        let check = cluster.subcommand("db2", &["check", "--json"]).await;
        assert_eq!(check.code, 4, "{}", check.stdout);
    });
}

/// `check` reports each setting under which a restart or crash would violate a guarantee
/// (`docs/internals/hazards.md#4-ack-after-vote`, `docs/internals/hazards.md#7-relay-log-loss`).
#[test]
#[ignore = "needs servers"]
fn check_finds_each_setting_that_breaks_a_guarantee() {
    run("bad_settings", async |sandbox| {
        let bad = [
            ("--relay-log-recovery=ON", "relay-log-recovery"),
            ("--sync-binlog=0", "durable-commits"),
            ("--read-only=OFF", "read-only-command-line"),
            ("--skip-replica-start=OFF", "read-only-command-line"),
            ("--rpl-semi-sync-replica-enabled=ON", "acknowledges-by-itself"),
            ("--persisted-globals-load=OFF", "read-only-at-boot"),
            ("--replica-net-timeout=60", "replica-net-timeout"),
            ("--skip-name-resolve=OFF", "name-resolution"),
            ("--performance-schema=OFF", "mysql-server"),
            ("--log-replica-updates=OFF", "binary-log"),
            ("--require-secure-transport=ON", "replication-tls"),
            ("--rpl-semi-sync-source-enabled=OFF", "acknowledgements"),
        ];
        let options = ClusterOptions {
            hosts: 1,
            replicate: false,
            semi_sync: false,
            ..lossless().standalone()
        };
        let cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                mysqld: bad.map(|(option, _)| option.into()).into(),
                ..options
            },
        )
        .await;
        let report = cluster.subcommand("db1", &["check", "--json"]).await.json();
        let all = report["findings"].as_array().unwrap();
        for (option, rule) in bad {
            let finding = all.iter().find(|finding| finding["rule"] == rule);
            let finding = finding.unwrap_or_else(|| panic!("no rule {rule}: {report}"));
            assert_ne!(finding["verdict"], "pass", "{option}: {finding}");
        }
        for finding in all.iter().filter(|finding| finding["verdict"] != "pass") {
            assert!(
                finding["mend"].as_str().is_some_and(|hint| !hint.is_empty()),
                "no hint: {finding}"
            );
        }
        let command_line = all
            .iter()
            .find(|finding| finding["rule"] == "read-only-command-line")
            .unwrap();
        assert!(
            command_line.to_string().contains("skip_replica_start"),
            "{command_line}"
        );
        check_finds_runtime_problems(&cluster).await;
    });
}

/// Triggers findings about accounts, replication and `agent.yaml`. Leaves the server read-only.
async fn check_finds_runtime_problems(cluster: &Cluster) {
    let db1 = cluster.host("db1");
    db1.configure("heartbeat.timeout", "2s");
    db1.execute(&[
        // Grant just enough for `check` to read the server, without a role.
        "GRANT SELECT, PROCESS, REPLICATION CLIENT, REPLICATION SLAVE ON *.* TO agent",
        "SET DEFAULT ROLE NONE TO agent",
        r#"ALTER USER repl ACCOUNT LOCK ATTRIBUTE '{"mysql_ha_agent": {"shut_out": "db9"}}'"#,
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT=1, SOURCE_AUTO_POSITION=0",
        "SET GLOBAL server_id=0",
        "SET GLOBAL super_read_only=ON",
    ])
    .await;
    let check = cluster.subcommand("db1", &["check", "--json"]).await;
    for rule in [
        "failsafe",
        "active-role",
        "privileges",
        "shut-out-privileges",
        "locked-accounts",
        "replication-account",
        "replication",
        "auto-position",
        "server-id",
        "mysql-server",
        "topology",
    ] {
        let named = check.has_finding(rule, "fail") || check.has_finding(rule, "warn");
        assert!(named, "{rule}: {check:?}");
    }
}

/// All errors are reported together, with exit code 2.
#[test]
#[ignore = "needs servers"]
fn invalid_configuration_stops_every_subcommand() {
    run("broken_configuration", async |sandbox| {
        let options = ClusterOptions {
            hosts: 1,
            replicate: false,
            semi_sync: false,
            ..lossless().standalone()
        };
        let options = options
            .set("db1", "heartbeat.interva", "1s")
            .set("db1", "zookeeper.session_timeout", "1s");
        let cluster = Cluster::start(&sandbox, options.set("db1", "zookeeper.op_timeout", "500ms")).await;
        for subcommand in ["run", "status", "check"] {
            let end = cluster.subcommand("db1", &[subcommand]).await;
            assert_eq!(end.code, 2, "{}", end.stderr);
            assert!(
                end.stderr.contains("did you mean") && end.stderr.contains("op_timeout"),
                "{}",
                end.stderr
            );
        }
    });
}

/// Returns the environment that makes libfaketime read its offset from the file `offset`. Returns `None` if the library
/// is missing (`tests/servers` installs it as root).
fn fake_clock_environment(offset: &Path) -> Option<Vec<(String, String)>> {
    let libraries = std::fs::read_dir("/usr/lib").ok()?.flatten();
    let library = libraries
        .map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"))
        .find(|path| path.exists())?;
    let entry = |name: &str, value: String| (name.to_owned(), value);
    Some(vec![
        entry("LD_PRELOAD", library.display().to_string()),
        entry("FAKETIME_TIMESTAMP_FILE", offset.display().to_string()),
        entry("FAKETIME_NO_CACHE", "1".into()),
        entry("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ])
}

/// Setting back the wall clock of every agent and guard changes no role and does not affect the next failover.
#[test]
#[ignore = "needs root"]
fn the_clock_is_set_back_an_hour() {
    run("clock_back", async |sandbox| {
        let offset = sandbox.folder().join("clock");
        std::fs::write(&offset, "+0").expect("the file is writable");
        let fake_clock =
            fake_clock_environment(&offset).expect("this test needs libfaketime: run tests/servers as root");
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let cluster = &bed.cluster;
        for host in &cluster.hosts {
            host.stop(Kind::Agent).await;
            host.start_with(Kind::Agent, &fake_clock);
            host.stop(Kind::Guard).await;
            host.start_with(Kind::Guard, &fake_clock);
        }
        at_rest(cluster, "db1").await;
        let (before, hour_ago) = (
            epoch(cluster).await,
            jiff::Timestamp::now() - jiff::SignedDuration::from_mins(50),
        );
        std::fs::write(&offset, "-1h").expect("the file is writable");
        let is_an_hour_old = |line: &str| {
            let at = line.split(' ').next().and_then(|at| at.parse::<jiff::Timestamp>().ok());
            at.is_some_and(|at| at < hour_ago)
        };
        two_leases_pass().await;
        assert_eq!(epoch(cluster).await, before, "a role has changed");
        at_rest(cluster, "db1").await;
        let paused = bed.writer.pause_between_writes().await;
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        let primary = bed.failed_over_from("db1").await;
        // Verify that the fake clock was in effect.
        let log = cluster.host(&primary).log_tail(Kind::Agent, 5);
        assert!(log.lines().any(is_an_hour_old), "{log}");
        bed.end().await;
    });
}
