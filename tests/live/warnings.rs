//! Routine operations log no warning, and faults do (`docs/guides/operations.md`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::process::Signal;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless, renewed, steady_state_published};
use support::{Cluster, Host, Kind, ask, next_heartbeat, run, wait_for, wait_until_settled};

use super::rotation;

/// Phrases that report a fault, at any log level.
const ALARMS: [&str; 4] = ["has failed", "applier stopped", "allow-data-loss", "rejects"];

/// The logs of all agents and guards.
#[derive(Default)]
struct Logs {
    lines_read: BTreeMap<PathBuf, usize>,
    unexpected: Vec<String>,
}

impl Logs {
    /// Returns the lines since the last call.
    fn read(&mut self, cluster: &Cluster) -> Vec<String> {
        let mut lines = Vec::new();
        for (host, kind) in cluster
            .hosts
            .iter()
            .flat_map(|host| [(host, Kind::Agent), (host, Kind::Guard)])
        {
            let log = std::fs::read_to_string(host.log(kind)).expect("the log exists");
            let seen = self.lines_read.insert(host.log(kind), log.lines().count()).unwrap_or(0);
            lines.extend(
                log.lines()
                    .skip(seen)
                    .map(|line| format!("{} {kind:?} {line}", host.name)),
            );
        }
        println!("{}", lines.join("\n"));
        lines
    }

    /// Records every false alarm since the last call. The `loud` warnings are required instead.
    fn check(&mut self, cluster: &Cluster, operation: &str, loud: &[&str]) {
        println!("== {operation}");
        let mut lines = self.read(cluster);
        for phrase in loud {
            match lines.iter().position(|line| is_warning(line) && line.contains(phrase)) {
                Some(index) => drop(lines.remove(index)),
                None => self.unexpected.push(format!("{operation}: no warning says '{phrase}'")),
            }
        }
        // Whether memory can be locked depends on the machine.
        lines.retain(|line| !line.contains("event=\"memory\""));
        lines.retain(|line| is_warning(line) || ALARMS.iter().any(|alarm| line.contains(alarm)) || lasts_days(line));
        self.unexpected
            .extend(lines.iter().map(|line| format!("{operation}: {line}")));
    }

    /// Like `check`, once the cluster is at rest. Returns the primary.
    async fn settled(&mut self, cluster: &Cluster, operation: &str, loud: &[&str]) -> Arc<Host> {
        let topology = cluster
            .wait_for_topology("there is a primary", LIMIT, |now| now["primary"].is_string())
            .await;
        let primary = topology["primary"].as_str().expect("a name");
        let replicas: Vec<&str> = ["db1", "db2", "db3"]
            .into_iter()
            .filter(|name| *name != primary)
            .collect();
        at_rest(cluster, primary).await;
        steady_state_published(cluster, primary, &replicas).await;
        self.check(cluster, operation, loud);
        cluster.host(primary).clone()
    }
}

fn is_warning(line: &str) -> bool {
    line.contains(" WARN ") || line.contains(" ERROR ")
}

/// Returns whether the line has a duration of more than a day, as `N s`, `Ns`, `N ms` or `…ms=N`.
fn lasts_days(line: &str) -> bool {
    line.replace(" ms", "ms")
        .replace(" s", "s ")
        .split([' ', ';', ',', '(', ')'])
        .any(|word| {
            let exceeds =
                |number: Option<&str>, limit: f64| number.is_some_and(|n| n.parse().is_ok_and(|n: f64| n > limit));
            let ms = word
                .strip_suffix("ms")
                .or(word.split_once("ms=").map(|(_, number)| number));
            exceeds(ms, 86_400_000.0) || (!word.contains('e') && exceeds(word.strip_suffix('s'), 86_400.0))
        })
}

async fn restart(cluster: &Cluster, host: &Host, kind: Kind) {
    assert!(host.stop(kind).await.success());
    match kind {
        Kind::Mysqld => cluster.start_mysqld(&host.name).await,
        _ => host.start(kind),
    }
    renewed(cluster, 2).await;
}

async fn operate(cluster: &Cluster, host: &str, line: &str) {
    cluster
        .subcommand(host, &line.split(' ').collect::<Vec<_>>())
        .await
        .expect_code(0);
}

#[test]
#[ignore = "needs servers"]
fn routine_operations_log_no_warning_and_faults_do() {
    const PRIMARY_STOPS: &str = "stopping the primary's agent";
    run("warnings", async |sandbox| {
        // With shorter timeouts, a busy machine or a replica that reconnects causes true warnings.
        let cluster = Cluster::start(&sandbox, rotation::options().long_lease()).await;
        let (mut bed, mut logs) = (TestBed::of(cluster).await, Logs::default());
        let [db1, db2, db3] = ["db1", "db2", "db3"].map(|name| bed.cluster.host(name).clone());
        logs.settled(&bed.cluster, "first start", &[]).await;
        assert!(
            ask(&db1, "/metrics")
                .await
                .expect("the agent answers")
                .body
                .contains("\nmysql_ha_disk_free_bytes ")
        );

        rotation::both_rounds(&bed.cluster, "").await;
        bed.cluster.tree = Arc::new(rotation::tree(&bed.cluster, &rotation::config(&db1)));
        let cluster = &bed.cluster;
        logs.settled(cluster, "rotate", &[]).await;

        operate(cluster, "db1", "handover").await;
        let primary = logs.settled(cluster, "handover", &[]).await;
        operate(cluster, &primary.name, "prestop").await;
        restart(cluster, &primary, Kind::Mysqld).await;
        let primary = logs.settled(cluster, "prestop and restart of the primary", &[]).await;
        operate(cluster, &primary.name, "maintenance on").await;
        restart(cluster, &primary, Kind::Mysqld).await;
        operate(cluster, &primary.name, "maintenance off").await;
        let primary = logs.settled(cluster, "maintenance of the primary", &[]).await;
        let (primary, replica) = if primary.name == "db1" { (db2, db1) } else { (db1, db2) };
        operate(cluster, "db3", &format!("promote {}", primary.name)).await;
        logs.settled(cluster, "switchover", &[]).await;

        restart(cluster, &replica, Kind::Mysqld).await;
        logs.settled(cluster, "restart of a replica", &[]).await;

        for host in [&primary, &replica] {
            host.signal(Kind::Agent, Signal::HUP);
            host.signal(Kind::Guard, Signal::HUP);
        }
        restart(cluster, &db3, Kind::Guard).await;
        restart(cluster, &db3, Kind::Agent).await;
        logs.check(cluster, "reloads, and restarts of a replica's agent and guard", &[]);
        restart(cluster, &primary, Kind::Agent).await;
        logs.settled(cluster, "restart of the primary's agent", &[PRIMARY_STOPS])
            .await;

        operate(cluster, "db3", "pause").await;
        restart(cluster, &primary, Kind::Agent).await;
        operate(cluster, "db3", "resume").await;
        logs.settled(cluster, "restart of the primary's agent in a pause", &[])
            .await;

        // Without a write in flight, the server can rejoin.
        next_heartbeat(&primary).await;
        let paused = bed.writer.pause_between_writes().await;
        primary.kill(Kind::Mysqld);
        drop(paused);
        let successor = bed.failed_over_from(&primary.name).await;
        let lines = logs.read(cluster);
        let failure = lines
            .iter()
            .any(|line| is_warning(line) && line.contains("the server has failed"));
        assert!(failure, "the crash of the primary logged no warning");
        logs.unexpected
            .extend(lines.into_iter().filter(|line| line.contains("allow-data-loss")));
        bed.returns(&primary.name, &successor).await;
        logs.read(cluster);

        primary.stop(Kind::Agent).await;
        primary.stop(Kind::Guard).await;
        operate(cluster, &primary.name, "leave").await;
        renewed(cluster, 4).await;
        logs.check(cluster, "leave", &[]);
        assert!(logs.unexpected.is_empty(), "{}", logs.unexpected.join("\n"));
        bed.end().await;
    });
}

/// The old primary blocks reads of its variables for about a second, which is longer than the default probe timeout.
#[test]
#[ignore = "needs servers"]
fn disabling_semi_sync_after_a_switchover_logs_no_warning() {
    run("warnings_demoted", async |sandbox| {
        // With this interval, a probe starts early in that second.
        let options = lossless()
            .standalone()
            .default_timing()
            .set("*", "heartbeat.interval", "100ms");
        let (bed, mut logs) = (TestBed::start(&sandbox, options).await, Logs::default());
        let cluster = &bed.cluster;
        renewed(cluster, 4).await;
        logs.read(cluster);
        for target in ["db2", "db3", "db1"] {
            operate(cluster, "db3", &format!("promote {target}")).await;
            logs.settled(cluster, "switchover", &[]).await;
        }
        assert!(logs.unexpected.is_empty(), "{}", logs.unexpected.join("\n"));
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_replica_that_crashes_and_then_denies_the_login_is_reported_as_such() {
    run("warnings_denied", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        let (cluster, db3) = (&bed.cluster, bed.cluster.host("db3"));
        let lock = [
            "SET sql_log_bin=0",
            "SET GLOBAL super_read_only=OFF",
            "ALTER USER agent ACCOUNT LOCK",
        ];
        for kind in [Kind::Agent, Kind::Guard] {
            db3.pause(kind);
        }
        db3.execute(&lock).await;
        db3.kill(Kind::Mysqld);
        for kind in [Kind::Agent, Kind::Guard] {
            db3.resume(kind);
        }
        let warns = async |phrase: &str| {
            for kind in [Kind::Agent, Kind::Guard] {
                wait_for(&format!("{kind:?} warns: {phrase}"), LIMIT, async || {
                    let log = db3.log_tail(kind, usize::MAX);
                    if log.lines().any(|line| is_warning(line) && line.contains(phrase)) {
                        Ok(())
                    } else {
                        Err(log)
                    }
                })
                .await;
            }
        };
        warns("mysqld has exited").await;
        cluster.start_mysqld("db3").await;
        warns("access denied").await;
        wait_until_settled("status reports the denial and nothing else", LIMIT, async || {
            let status = cluster.subcommand("db1", &["status", "--json"]).await.stdout;
            let is_false = ["has exited", "not responding", "not running"]
                .iter()
                .any(|text| status.contains(text));
            if status.contains("access denied") && !is_false {
                Ok(())
            } else {
                Err(status)
            }
        })
        .await;
    });
}
