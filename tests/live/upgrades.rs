//! Rolling upgrades from the last release (`docs/internals/upgrades.md`). `standby::upgrades` has those of two sites.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mysql_ha_core::model::format;
use serde_json::{Value, json};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, nothing_happened, renewed, steady_state_published};
use support::{
    Cluster, ClusterOptions, CommandOutput, Kind, Sandbox, WriterOptions, binary, repository, run, stored, wait_for,
};
use zookeeper_client::{Acls, CreateMode};

use crate::restarts::instance_of;
use crate::verify::unlogged;

/// Returns `MYSQL_HA_AGENT_PREVIOUS`, or else the release that `tests/support/previous` builds.
pub(crate) fn previous_version() -> PathBuf {
    let previous = match std::env::var_os("MYSQL_HA_AGENT_PREVIOUS") {
        Some(path) => PathBuf::from(path),
        None => {
            let built = Command::new(repository().join("tests/support/previous"))
                .output()
                .expect("the script runs");
            assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
            PathBuf::from(String::from_utf8_lossy(&built.stdout).trim_end())
        }
    };
    let [old, new] = [&previous, &binary()].map(|program| {
        let output = Command::new(program)
            .arg("--version")
            .output()
            .expect("the binary runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
    });
    assert_ne!(old, new, "an upgrade to the same build proves nothing");
    println!("upgrading from {old} to {new}");
    previous
}

pub(crate) fn start_agents(cluster: &Cluster, program: &Path) {
    for host in &cluster.hosts {
        host.start_build(Kind::Guard, program);
        host.start_build(Kind::Agent, program);
    }
}

fn options() -> ClusterOptions {
    lossless().standalone().set("*", "zookeeper.session_timeout", "6s")
}

/// Starts a cluster in which every agent and guard runs `program`.
async fn start_with(sandbox: &Sandbox, options: ClusterOptions, program: &Path) -> TestBed {
    let cluster = Cluster::start(sandbox, options).await;
    start_agents(&cluster, program);
    TestBed::with_running_agents(cluster, WriterOptions::default()).await
}

/// Restarts the guard and the agent of `host` with the binary under test.
pub(crate) async fn upgrade(cluster: &Cluster, host: &str) {
    restart_with(cluster, host, &binary()).await;
}

async fn restart_with(cluster: &Cluster, host: &str, program: &Path) {
    let node = format!("agents/{host}");
    let old = instance_of(cluster, &node).await;
    for kind in [Kind::Guard, Kind::Agent] {
        cluster.host(host).stop(kind).await;
        cluster.host(host).start_build(kind, program);
    }

    wait_for("the new agent has registered", LIMIT, async || {
        let new = instance_of(cluster, &node).await;
        if new != old {
            Ok(())
        } else {
            Err(format!("the instance is {new}"))
        }
    })
    .await;
}

async fn command(cluster: &Cluster, program: &Path, host: &str, line: &str) -> CommandOutput {
    let arguments = Vec::from_iter(line.split_whitespace());
    cluster.subcommand_of_build(program, host, &arguments, LIMIT).await
}

/// Waits until `topology` has the current format for every member, which opens the gate.
pub(crate) async fn gate_opens(cluster: &Cluster) {
    let is_current = |member: &Value| member["agent_format"] == format::CURRENT;
    let are_current = |topology: &Value| topology["members"].as_object().unwrap().values().all(is_current);
    cluster
        .wait_for_topology("every member has the current format", LIMIT, are_current)
        .await;
}

/// A pause, a maintenance and a finding of `verify`, which an upgrade must keep.
pub(crate) struct OperatorState {
    /// The member that differs, and is in maintenance.
    pub member: String,
    records: [Value; 3],
}

impl OperatorState {
    /// Creates them with `program`. The table `app.orders` must have rows, which `member` then lacks.
    pub(crate) async fn create(cluster: &Cluster, program: &Path, member: &str) -> Self {
        unlogged(cluster, member, "DELETE FROM app.orders").await;
        command(cluster, program, member, "verify").await.expect_code(1);
        for line in ["maintenance on --reason disks", "pause --for 1h --reason network"] {
            command(cluster, program, member, line).await.expect_code(0);
        }

        Self {
            member: member.to_owned(),
            records: Self::read(cluster).await,
        }
    }

    async fn read(cluster: &Cluster) -> [Value; 3] {
        let get = async |node: &str| cluster.tree.get(node).await.unwrap().unwrap();
        [
            get("control/pause").await,
            get("control/maintenance").await,
            get("topology").await["verification"].take(),
        ]
    }

    /// Asserts that the records are unchanged, and that the `status` of each release shows all three.
    pub(crate) async fn assert_kept(&self, cluster: &Cluster, previous: &Path) {
        assert_eq!(Self::read(cluster).await, self.records);

        for program in [previous, &binary()] {
            let status = command(cluster, program, &self.member, "status --json").await.json();
            let members = status["members"].as_array().unwrap();
            let member = members.iter().find(|it| it["name"] == self.member).unwrap();
            let problems = status["problems"].to_string();
            assert!(
                problems.contains("failover paused since") && problems.contains("network"),
                "{problems}"
            );
            assert_eq!(member["maintenance"]["reason"], "disks", "{member}");
            assert_eq!(member["differs"], json!(["app.orders"]), "{member}");
            assert_eq!(member["state"], "NA", "{member}");
        }
    }

    /// Ends the pause and the maintenance with the binary under test.
    pub(crate) async fn end(&self, cluster: &Cluster) {
        for line in ["resume", "maintenance off"] {
            command(cluster, &binary(), &self.member, line).await.expect_code(0);
        }
    }
}

pub(crate) const CREATE_ORDERS: &str = "CREATE TABLE app.orders (id INT PRIMARY KEY) SELECT 1 AS id";

/// Upgrades host by host, under writes, and then goes back in the same way.
#[test]
#[ignore = "needs servers"]
fn rolling_upgrade_changes_no_role_and_fails_no_write() {
    let previous = previous_version();
    run("rolling_upgrade", async |sandbox| {
        let bed = start_with(&sandbox, options(), &previous).await;
        let before = epoch(&bed.cluster).await;
        for host in ["db3", "db2", "db1"] {
            upgrade(&bed.cluster, host).await;
            // Longer than a lease, so that the mixed versions have to work together.
            renewed(&bed.cluster, 25).await;
        }
        at_rest(&bed.cluster, "db1").await;
        gate_opens(&bed.cluster).await;

        for host in ["db3", "db2", "db1"] {
            restart_with(&bed.cluster, host, &previous).await;
            renewed(&bed.cluster, 15).await;
        }
        at_rest(&bed.cluster, "db1").await;
        nothing_happened(bed, before).await;
    });
}

/// db3 would win the failover by its priority, if the finding were lost.
#[test]
#[ignore = "needs servers"]
fn rolling_upgrade_keeps_a_pause_a_maintenance_and_the_findings_of_verify() {
    let previous = previous_version();
    run("upgrade_keeps_state", async |sandbox| {
        let bed = start_with(&sandbox, options().set("db3", "failover.priority", 200), &previous).await;
        let cluster = &bed.cluster;
        cluster.host("db1").execute(&[CREATE_ORDERS]).await;
        steady_state_published(cluster, "db1", &["db2", "db3"]).await;
        let state = OperatorState::create(cluster, &previous, "db3").await;
        let before = epoch(cluster).await;

        for host in ["db3", "db2", "db1"] {
            upgrade(cluster, host).await;
            renewed(cluster, 15).await;
            state.assert_kept(cluster, &previous).await;
        }
        gate_opens(cluster).await;
        assert_eq!(epoch(cluster).await, before, "a role changed");
        assert_eq!(bed.writer.so_far().first_error(), None);

        // The pause is still in force, and not only on record.
        cluster.host("db1").kill(Kind::Mysqld);
        renewed(cluster, 15).await;
        assert_eq!(epoch(cluster).await, before, "a failover ran during the pause");
        cluster.restart_mysqld("db1").await;
        bed.writer.wait_for_acknowledged(50).await;

        state.end(cluster).await;
        steady_state_published(cluster, "db1", &["db2", "db3"]).await;
        cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}

/// Only db2 is upgraded. The role moves to it and back, and then an agent of each version takes part in an election.
#[test]
#[ignore = "needs servers"]
fn rolling_upgrade_in_progress_allows_switchovers_and_a_failover() {
    let previous = previous_version();
    run("mixed_versions", async |sandbox| {
        let bed = start_with(&sandbox, options(), &previous).await;
        upgrade(&bed.cluster, "db2").await;
        steady_state_published(&bed.cluster, "db1", &["db2", "db3"]).await;
        for (target, replicas) in [("db2", ["db1", "db3"]), ("db1", ["db2", "db3"])] {
            bed.cluster.subcommand("db2", &["promote", target]).await.expect_code(0);
            at_rest(&bed.cluster, target).await;
            steady_state_published(&bed.cluster, target, &replicas).await;
        }
        bed.cluster.subcommand("db2", &["status"]).await.expect_code(0);
        bed.cluster.host("db1").kill(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        bed.end().await;
    });
}

/// Registers a record that 0.3.0 has published as the agent `name`, and returns it.
async fn register_old_agent(cluster: &Cluster, name: &str) -> String {
    let record = stored::scene("920adbed", "zookeeper/paused").files["agents/db2"].clone();
    let agents = format!("{}/agents", cluster.options.node());
    let client = cluster.tree.client().await.unwrap();

    let persistent = CreateMode::Persistent.with_acls(Acls::anyone_all());
    client.mkdir(&agents, &persistent).await.unwrap();
    let ephemeral = CreateMode::Ephemeral.with_acls(Acls::anyone_all());
    client
        .create(&format!("{agents}/{name}"), record.as_bytes(), &ephemeral)
        .await
        .unwrap();
    record
}

#[test]
#[ignore = "needs servers"]
fn rolling_upgrade_of_the_primary_is_not_delayed_by_a_stray_old_agent() {
    let previous = previous_version();
    run("stray_old_agent", async |sandbox| {
        let bed = start_with(&sandbox, options(), &previous).await;
        let before = epoch(&bed.cluster).await;
        upgrade(&bed.cluster, "db3").await;
        upgrade(&bed.cluster, "db2").await;

        register_old_agent(&bed.cluster, "db9").await;
        upgrade(&bed.cluster, "db1").await;
        renewed(&bed.cluster, 15).await;
        nothing_happened(bed, before).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn an_agent_refuses_to_start_beside_one_that_is_too_old() {
    run("too_old", async |sandbox| {
        let cluster = Cluster::start(&sandbox, options()).await;
        let db1 = cluster.host("db1");
        let record = register_old_agent(&cluster, "db2").await;

        let executed = "SELECT @@global.gtid_executed";
        let before: String = db1.value(executed).await;
        db1.start(Kind::Agent);
        let status = wait_for("the agent exits", LIMIT, async || {
            cluster.tree.put("agents/db2", &record).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
            db1.exit_status(Kind::Agent).ok_or_else(|| db1.log_tail(Kind::Agent, 5))
        })
        .await;
        assert_eq!(status.code(), Some(5));

        let mut outputs = vec![db1.log_tail(Kind::Agent, 5)];
        for line in [
            "config test --online",
            "promote --dry-run",
            "remove db2",
            "bootstrap",
            "verify",
        ] {
            outputs.push(command(&cluster, &binary(), "db1", line).await.expect_code(5).stderr);
        }
        outputs.push(command(&cluster, &binary(), "db1", "check").await.expect_code(1).stdout);
        for output in outputs {
            assert!(output.contains("the agent on db2 is too old (0.3.0"), "{output}");
            assert!(output.contains("to 0.4.0 first"), "{output}");
        }
        assert_eq!(db1.value::<String>(executed).await, before);
        assert!(db1.is_writable().await.unwrap());
        assert_eq!(cluster.tree.get("topology").await.unwrap(), None);

        // The node of a stopped agent only delays the start, however long its session is.
        cluster.start_agents();
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert_eq!(cluster.tree.children("agents").await.unwrap().len(), 1);
        cluster.tree.delete("agents/db2").await;
        let bed = TestBed::with_running_agents(cluster, WriterOptions::default()).await;
        bed.end().await;
    });
}
