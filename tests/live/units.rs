//! Runs mysqld with the packaged drop-ins under a real systemd in the host's namespaces (`support::systemd`).

use std::time::{Duration, Instant};

use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, ClusterOptions, Kind, MYSQL_PORT, Sandbox, Systemd, next_heartbeat, run, wait_for};

use super::rewinds::{commits_wait, nothing_beyond};

/// Longer than the agent's 10 s delay between unit starts, plus the time for its checks.
const STARTED_BY_THEN: Duration = Duration::from_secs(12);
/// `StartLimitBurst` in [`START_LIMIT`].
const LIMIT_OF_STARTS: u32 = 2;
/// The same rate as systemd's default of five starts in ten seconds, but reached sooner.
const START_LIMIT: &str = "[Unit]\nStartLimitIntervalSec=4\nStartLimitBurst=2\n";

/// A cluster in which systemd runs the mysqld of db1, with these drop-ins.
async fn under_systemd(sandbox: &Sandbox, options: ClusterOptions, drop_ins: &[&str]) -> (TestBed, Systemd) {
    let (mut options, folder) = (options, sandbox.folder().join("systemd"));
    let path = std::env::var("PATH").unwrap_or_default();
    options
        .environment
        .push(("PATH".into(), format!("{}:{path}", folder.display())));
    let cluster = Cluster::start(sandbox, options).await;
    let db1 = cluster.host("db1");
    db1.stop(Kind::Mysqld).await;
    let systemd = Systemd::start(db1, &folder).await;
    // Write this first, so that systemd loads it with the drop-ins below.
    let own = folder.join(format!("{}.d", Systemd::UNIT));
    std::fs::create_dir_all(&own).expect("the drop-in directory can be created");
    std::fs::write(own.join("start-limit.conf"), START_LIMIT).expect("the file is writable");
    for drop_in in drop_ins {
        systemd.install(db1, drop_in);
    }
    systemd.ctl(&["start", Systemd::UNIT]);
    wait_for("mysqld of db1 answers", LIMIT, async || db1.is_writable().await).await;
    (TestBed::of(cluster).await, systemd)
}

async fn repaired(cluster: &Cluster, host: &str) -> Vec<String> {
    let incidents = cluster.tree.children("incidents").await.expect("ZooKeeper answers");
    let of_host = incidents
        .values()
        .filter(|incident| incident["kind"] == "repaired" && incident["subject"] == host);
    of_host
        .filter_map(|incident| incident["detail"].as_str().map(str::to_owned))
        .collect()
}

/// `check` must report the missing `prestart` drop-in, and that a TCP connection does not identify the process that a
/// fence may have to kill.
async fn check_reports_missing_settings(cluster: &Cluster) {
    let check = cluster.subcommand("db1", &["check", "--json"]).await;
    let expected = [
        ("mysqld-process", "pass"),
        ("advertise", "pass"),
        ("prestop", "pass"),
        ("prestart", "warn"),
    ];
    for (rule, verdict) in expected {
        assert!(check.has_finding(rule, verdict), "{rule} is not {verdict}: {check:?}");
    }
    let db2 = cluster.host("db2");
    db2.configure("mysql.socket", serde_json::Value::Null);
    db2.configure("mysql.host", db2.address.to_string());
    db2.configure("mysql.port", MYSQL_PORT);
    let check = cluster.subcommand("db2", &["check", "--json"]).await;
    assert!(check.has_finding("mysqld-process", "fail"), "{check:?}");
}

/// With `mysql.service_unit`, the agent restarts a mysqld that a fence killed, but not one killed externally.
#[test]
#[ignore = "needs root"]
fn only_a_mysqld_killed_by_a_fence_is_restarted() {
    run("service_unit", async |sandbox| {
        Systemd::require();
        let options = lossless().standalone().set("db1", "mysql.service_unit", Systemd::UNIT);
        let (bed, systemd) = under_systemd(&sandbox, options, &["mysql-ha-stop.conf"]).await;
        let cluster = &bed.cluster;
        check_reports_missing_settings(cluster).await;
        let db1 = cluster.host("db1");
        // Stop between commits. One in flight could become errant and prevent the rejoin.
        next_heartbeat(db1).await;
        let paused = bed.writer.pause_between_writes().await;
        // The fence kills the unresponsive mysqld.
        systemd.ctl(&["kill", "--kill-whom=main", "-s", "STOP", Systemd::UNIT]);
        drop(paused);
        let primary = bed.failed_over_from("db1").await;
        wait_for("db1 is started by its unit", LIMIT, async || {
            match systemd.property("ActiveState").as_str() {
                // It must come up read-only.
                "active" if !db1.is_writable().await? => Ok(()),
                state => Err(format!("{state}: {}", db1.log_tail(Kind::Agent, 5))),
            }
        })
        .await;
        at_rest(cluster, &primary).await;
        let incidents = repaired(cluster, "db1").await;
        assert!(
            incidents
                .iter()
                .any(|incidents| incidents.contains("stopped by a fence") && incidents.contains(Systemd::UNIT)),
            "{incidents:?}"
        );
        // After an external kill the server stays down, although the unit's state is the same.
        systemd.ctl(&["kill", "--kill-whom=main", "-s", "KILL", Systemd::UNIT]);
        let since = Instant::now();
        wait_for("the restart delay has passed", LIMIT, async || match since.elapsed() {
            passed if passed > STARTED_BY_THEN => Ok(()),
            passed => Err(format!("{passed:?}")),
        })
        .await;
        assert_eq!(systemd.property("ActiveState"), "failed");
        systemd.ctl(&["start", Systemd::UNIT]);
        at_rest(cluster, &primary).await;
        // After a clone, mysqld restarts itself or, without a supervisor, exits. The agent then starts the unit.
        cluster.subcommand("db1", &["rejoin", "--clone"]).await.expect_code(0);
        at_rest(cluster, &primary).await;
        bed.end().await;
    });
}

/// An isolated primary crashes with commits in flight. An immediate restart would commit them and require a
/// clone. The drop-in keeps mysqld down, without hitting systemd's start limit, until the cluster is reachable.
/// `prestart` then rewinds it and it rejoins.
#[test]
#[ignore = "needs root"]
fn fenced_primary_stays_down_until_the_cluster_state_is_known() {
    run("kept_down", async |sandbox| {
        sandbox.require_namespaces();
        Systemd::require();
        let options = lossless().standalone().set("*", "degrade.allow_times", 0);
        let drop_ins = ["mysql-ha-start.conf", "mysql-ha-stop.conf"];
        let (bed, systemd) = under_systemd(&sandbox, options, &drop_ins).await;
        let cluster = &bed.cluster;
        commits_wait(&bed, "db1").await;
        cluster.cut_host("db1");
        let next = bed.failed_over_from("db1").await;
        assert_eq!(
            systemd.property("NRestarts"),
            "0",
            "the fence should only have contained mysqld"
        );
        systemd.ctl(&["kill", "--kill-whom=main", "-s", "KILL", Systemd::UNIT]);
        wait_for("systemd has retried beyond its start limit", LIMIT, async || {
            let tried: u32 = systemd
                .property("NRestarts")
                .parse()
                .map_err(|error| format!("{error}"))?;
            assert_ne!(
                systemd.property("ActiveState"),
                "failed",
                "systemd has given up after {tried} tries"
            );
            if tried > LIMIT_OF_STARTS {
                Ok(())
            } else {
                Err(format!("{tried} tries"))
            }
        })
        .await;
        assert!(cluster.host("db1").is_writable().await.is_err(), "mysqld was started");
        cluster.heal("db1");
        wait_for("systemd has started mysqld", LIMIT, async || {
            cluster.host("db1").is_writable().await
        })
        .await;
        nothing_beyond(cluster, "db1", &next).await;
        at_rest(cluster, &next).await;
        bed.end().await;
    });
}
