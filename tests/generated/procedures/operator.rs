//! An operator who knows the procedure's commands, and otherwise does only what a hint says.

use std::time::{Duration, Instant};

use serde_json::Value;
use support::test_bed::LIMIT;
use support::{CommandOutput, Kind};

use super::bench::{Bench, SETTLE, Secrets, ensure, within};
use crate::items;

/// How long the agents get before the operator acts on `status`.
const PATIENCE: Duration = Duration::from_secs(3);
/// How many hints in a row may lead to another.
const DEPTH: usize = 2;
const HOSTS: [&str; 3] = ["db1", "db2", "db3"];

impl Bench {
    /// Without systemd, a successful `init` asks the operator to start the services.
    pub(crate) async fn has_succeeded(&self, command: &str, output: &CommandOutput) -> bool {
        let needs_agent = output.stdout.contains("NOT FINISHED: the agent is not running");
        if needs_agent {
            self.start_agent(host_of(command)).await;
        }
        needs_agent || output.code == 0
    }

    /// Runs the remaining commands. A mistake may have started the procedure anew, so after one it may run all again.
    pub(crate) async fn complete(&self, rest: &[&str], old: &[Secrets], had_mistake: bool) {
        let mut result = Ok(());
        for commands in [rest].into_iter().chain(had_mistake.then_some(self.procedure.commands)) {
            for command in commands {
                self.insist(command, DEPTH).await;
            }
            result = within(SETTLE, async || self.procedure.is_complete(self, old).await).await;
            if result.is_ok() {
                break;
            }
        }
        result.unwrap_or_else(|why| panic!("the hints do not complete the procedure: {why}"));
    }

    /// Runs a command. If it fails, follows its hints and repeats it.
    async fn insist(&self, command: &str, depth: usize) {
        let output = self.run(command).await;
        if !self.has_succeeded(command, &output).await && depth > 0 {
            let message = if output.stderr.contains("hint: ") {
                &output.stderr
            } else {
                &output.stdout
            };
            if self.follow(message, host_of(command), depth - 1).await {
                Box::pin(self.insist(command, depth - 1)).await;
            }
        }
    }

    /// Follows a message's hints. Returns whether there was anything to do.
    async fn follow(&self, message: &str, here: &str, depth: usize) -> bool {
        let status = self.status().await;
        let mut commands = commands_in(message, here, status["primary"].as_str().unwrap_or(here));
        commands.retain(|command| self.cluster.hosts.iter().any(|host| host.name == host_of(command)));
        for command in &commands {
            match command.split(' ').collect::<Vec<_>>()[..] {
                [host, "start"] if self.cluster.host(host).is_running(Kind::Agent) => self.start_services(host),
                [host, "start"] => self.start_agent(host).await,
                [host, "stop"] => self.stop_services(host).await,
                [_, "status"] => self.follow_status(&status, depth).await,
                _ => Box::pin(self.insist(command, depth)).await,
            }
        }
        !commands.is_empty()
    }

    async fn follow_status(&self, status: &Value, depth: usize) {
        for message in ["problems", "warnings"]
            .iter()
            .flat_map(|list| items(status, list))
            .filter_map(Value::as_str)
        {
            self.note(&format!("status: {message}"));
            if depth > 0 {
                Box::pin(self.follow(message, hosts_in(message).first().unwrap_or(&"db1"), depth - 1)).await;
            }
        }
    }

    /// Follows the hints of `status` until the cluster is healthy and failover is ready.
    pub(crate) async fn reach_readiness(&self) {
        self.follow_status_until("failover ready", is_ready).await;
    }

    /// Returns to a cluster in which db1 is the primary, and every host is in service.
    pub(crate) async fn come_to_rest(&self) {
        let serves = |member: &&Value| {
            let server = &member["agent"]["server"];
            let has_own_account = server["source"]["user"]
                .as_str()
                .is_some_and(|user| user.starts_with("repl_"));
            let acknowledges = member["in_sync_set"] == true && server["acknowledging"] == true;
            member["state"] == "READ" && has_own_account && (acknowledges || self.cluster.hosts.len() == 2)
        };
        let replicas = self.cluster.hosts.len() - 1;
        // After a switchover, a replica's record may still describe its former source.
        let is_attached = |status: &Value, member: &Value| {
            let primary = &status["topology"]["members"][status["primary"].as_str().unwrap_or_default()];
            let source = &member["agent"]["server"]["source"];
            source["server_uuid"] == primary["server_uuid"] && source["io_running"] == true
        };
        let is_at_rest = |it: &Value| {
            is_ready(it)
                && items(it, "members")
                    .filter(serves)
                    .filter(|one| is_attached(it, one))
                    .count()
                    == replicas
        };
        self.follow_status_until("a cluster at rest", is_at_rest).await;
        if self.status().await["primary"] != "db1" {
            self.run("db1 promote db1").await.expect_code(0);
            self.follow_status_until("a cluster at rest", is_at_rest).await;
        }
    }

    async fn follow_status_until(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        let since = Instant::now();
        while within(PATIENCE, async || ensure(condition(&self.status().await), ""))
            .await
            .is_err()
        {
            let status = self.status().await;
            let (problems, failover) = (&status["problems"], &status["failover"]["text"]);
            assert!(
                since.elapsed() < LIMIT,
                "the hints do not lead to {what}: {failover} {problems}"
            );
            self.follow_status(&status, DEPTH).await;
        }
        self.note(what);
    }
}

/// With `failover.mode: manual`, nothing but the mode may prevent a failover.
fn is_ready(status: &Value) -> bool {
    let failover = &status["failover"];
    status["healthy"] == true && (failover["ready"] == true || failover["reason"] == "not_automatic")
}

fn host_of(command: &str) -> &str {
    command.split(' ').next().unwrap_or_default()
}

fn hosts_in(text: &str) -> Vec<&str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| HOSTS.contains(word))
        .collect()
}

/// Returns the commands that a message's hints name. `start` and `stop` stand for `systemctl`. Of alternatives, it
/// takes the first. It never accepts the loss of data.
fn commands_in(message: &str, here: &str, primary: &str) -> Vec<String> {
    let mut parts = message.split("hint: ");
    let (problem, mut commands) = (parts.next().unwrap_or_default(), Vec::new());
    for hint in parts.filter(|hint| !hint.starts_with("or ") && !hint.starts_with("to call it off")) {
        let hint = hint
            .lines()
            .next()
            .and_then(|line| line.split(", or ").next())
            .unwrap_or_default();
        let pieces: Vec<&str> = hint.split('\'').collect();
        for (at, piece) in pieces.iter().enumerate() {
            let args = match piece
                .split(';')
                .next()
                .unwrap_or_default()
                .split_whitespace()
                .collect::<Vec<_>>()[..]
            {
                ["systemctl", "start" | "enable", ..] if piece.contains("mysql-ha-") => "start".to_owned(),
                ["systemctl", "stop" | "disable", ..] if piece.contains("mysql-ha-") => "stop".to_owned(),
                ["mysql-ha-agent", "status", ..] => "status".to_owned(),
                ["mysql-ha-agent", ref args @ ..] if !piece.contains("--allow-data-loss") => args.join(" "),
                _ => continue,
            };
            let place = pieces.get(at + 1).copied().unwrap_or_default();
            let hosts = match hosts_in(place) {
                named if !named.is_empty() => named,
                _ if place.contains(" each ") || place.contains(" every ") => HOSTS.into(),
                _ if place.contains("the other") => HOSTS.into_iter().filter(|host| *host != here).collect(),
                _ if place.contains("the primary") => vec![primary],
                _ if place.contains(" there") => vec![hosts_in(problem).first().copied().unwrap_or(primary)],
                _ => vec![here],
            };
            commands.extend(
                hosts
                    .iter()
                    .map(|host| format!("{host} {args}").replace("agent.secrets.new", "FILE")),
            );
        }
    }
    commands
}

#[test]
fn hints_become_commands() {
    let commands = |message| commands_in(message, "db2", "db1").join("; ");
    assert_eq!(commands("x; hint: mysql-ha-agent rejoin --clone"), "db2 rejoin --clone");
    assert_eq!(
        commands("x\nhint: run 'mysql-ha-agent rotate' on db1, db3\n"),
        "db1 rotate; db3 rotate"
    );
    assert_eq!(
        commands("db3 is down; hint: run 'systemctl start mysql-ha-agent' there"),
        "db3 start"
    );
    assert_eq!(commands("x; hint: start it, or run 'mysql-ha-agent remove db3'"), "");
}
