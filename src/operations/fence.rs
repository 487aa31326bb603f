//! `fence` and `unfence`. Both act locally and need neither ZooKeeper nor a running agent.
//!
//! `fence` writes its marker first, so that the agent does not enable writes again. It then fences the server, even if
//! that write failed. A running agent sees the marker after 100 ms, verifies read-only, runs `hooks.fenced` and
//! releases the lease. Without an agent, the lease expires.

use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;

use crate::config::Config;
use crate::local_server::mysqld;
use crate::mysql::fencing::fence::Fenced;
use crate::operations::local_lease::may_write_for;
use crate::operations::session;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::store;
use mysql_ha_core::eligibility::candidates;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Remedy;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::server::Lingering;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Timeout for finding the mysqld process, which only the last fencing step needs.
const FIND_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for the agent to release the lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a successful `fence`, as printed by `--json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct FenceOutput {
    /// `read_only` or `dead`.
    pub server: &'static str,
    /// The last fencing step that was needed.
    #[serde(rename = "rung")]
    pub fence_step: Option<&'static str>,
    /// Whether the marker that keeps the agent from enabling writes was written.
    pub marked: bool,
    pub lease: Lease,
    /// The human-readable result.
    pub text: String,
}

/// What became of this server's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Lease {
    GivenUp,
    NotHeld,
    Held,
    /// ZooKeeper is unreachable.
    Unknown,
}

/// Fences the local server, escalating as far as necessary.
pub(crate) async fn fence(config: &Config) -> Result<FenceOutput, SubcommandError> {
    mysqld::check_process(config)?;

    // Check first: the marker makes the agent release the lease, after which we could not tell that it held one.
    let held_lease = may_write_for(config).is_some();

    // Each of these steps runs even if the one before has failed.
    let marked = store::manual_fence(&config.state_dir).write(&());
    let fenced = escalate(config).await;
    let (lease, mut consequences) = wait_for_release(config, held_lease).await;

    if let Err(error) = &marked {
        let risk = Message::new("a running agent may make the server writable again")
            .with_hint(store::platform(config).hint(Remedy::StopAgent));
        consequences = format!("FENCE MARKER NOT WRITTEN: {error}\n{risk}\n{consequences}");
    }

    // A failure prints the whole report too, with each hint below its own line.
    let fenced = fenced.map_err(|error| SubcommandError::new(error.exit, format!("{error}\n{consequences}")))?;
    let text = format!("{}\n{consequences}", fenced.description);
    if marked.is_err() {
        return Err(SubcommandError::new(Exit::No, text));
    }

    Ok(FenceOutput {
        server: fenced.state,
        fence_step: fenced.last_step.map(FenceStep::code),
        marked: true,
        lease,
        text,
    })
}

/// A server that no longer accepts writes.
struct FencedServer {
    /// `read_only` or `dead`.
    state: &'static str,
    /// The last fencing step that was needed, if any.
    last_step: Option<FenceStep>,
    description: Message,
}

/// Runs the fencing steps until the server is read-only or dead. After an error, it may still be writable.
async fn escalate(config: &Config) -> Result<FencedServer, SubcommandError> {
    let mut process = mysqld::watch_process(config);
    let search = process.wait_for(Option::is_some);
    let is_process_found = matches!(timeout(FIND_TIMEOUT, search).await, Ok(Ok(_)));

    let mut fence = mysqld::fence(config, process);
    let connect_timeout = config.fencing.budget.max(Duration::from_secs(1));
    let connected = fence.keep_open(connect_timeout).await;
    if !is_process_found && let Err(error) = &connected {
        let message = error.message().map_text(|why| {
            format!(
                "cannot connect to mysqld or find its process: {why}\n\
                 the fence marker tells a running agent to make the server read-only as soon as it can"
            )
        });
        return Err(SubcommandError::new(Exit::MysqlUnreachable, message));
    }

    let is_still_wanted = || true;
    let report = fence
        .escalate(config.fencing.budget, IfBlocked::Kill, is_still_wanted)
        .await;
    let problems = Message::merge(report.problems);

    match report.fenced {
        Fenced::ReadOnly => Ok(FencedServer {
            state: "read_only",
            last_step: report.fence_step,
            description: with_problems("the server is read-only".into(), problems),
        }),
        Fenced::Dead if fence.is_dumping_core() => Ok(FencedServer {
            state: "dead",
            last_step: report.fence_step,
            description: with_problems(Lingering::DumpingCore.message(), problems),
        }),
        Fenced::Dead => Ok(FencedServer {
            state: "dead",
            last_step: report.fence_step,
            description: with_problems(
                "mysqld was killed or had already exited; it will restart read-only".into(),
                problems,
            ),
        }),
        // Not expected: a manual fence neither is cancelled nor stops at containment.
        Fenced::Withdrawn | Fenced::Contained => Err(SubcommandError::new(
            Exit::Unknown,
            "fencing was cancelled before it completed",
        )),
        Fenced::Failed(error) => {
            let why = with_problems(error, problems).context("THE SERVER MAY STILL BE WRITABLE");
            Err(SubcommandError::new(Exit::Unknown, why))
        }
    }
}

/// Appends the problems of a fence to its result, in parentheses.
pub(super) fn with_problems(result: Message, problems: Option<Message>) -> Message {
    let Some(problems) = problems else {
        return result;
    };

    let mut result = result.map_text(|text| format!("{text} ({})", problems.text()));
    for hint in problems.hints() {
        result = result.with_hint(hint);
    }
    result
}

/// Waits for the agent to release the lease. Returns what became of the lease, and a description of the consequences.
/// `held_lease` is whether the agent held it before the fence.
async fn wait_for_release(config: &Config, held_lease: bool) -> (Lease, String) {
    let Ok(mut tree) = session::open_as_is(config).await else {
        let text = "ZooKeeper is unreachable: if this server holds the lease, failover waits until the lease is \
             released or expires\n";
        return (Lease::Unknown, text.to_owned());
    };

    let holds_lease = |snapshot: &ClusterSnapshot| {
        snapshot
            .master
            .record()
            .is_some_and(|master| master.name == config.name)
    };
    let held_lease = held_lease || holds_lease(&tree.now());
    tree.until(RELEASE_TIMEOUT, |snapshot| !holds_lease(snapshot)).await;

    let snapshot = tree.now();
    let lease = if holds_lease(&snapshot) {
        Lease::Held
    } else if held_lease {
        Lease::GivenUp
    } else {
        Lease::NotHeld
    };
    (lease, role_consequence(&config.name, lease, &snapshot))
}

/// Describes the effect on the primary role and what happens next.
fn role_consequence(name: &str, lease: Lease, snapshot: &ClusterSnapshot) -> String {
    let next = describe_successor(name, lease, snapshot);
    let role = match lease {
        Lease::GivenUp => format!("lease released: this server is no longer the primary\n{next}"),
        Lease::Held => format!("lease not released yet (is the agent running?)\nafter the lease expires: {next}"),
        Lease::NotHeld | Lease::Unknown => format!("no role change: this server did not hold the lease\n{next}"),
    };

    format!("{role}\nthis server replicates and votes, but cannot be promoted until 'mysql-ha-agent unfence'\n")
}

/// Says which server other than the fenced member `name` is the primary, or else how one will be promoted.
fn describe_successor(name: &str, lease: Lease, snapshot: &ClusterSnapshot) -> Message {
    if let Some(primary) = session::primary_name(snapshot)
        && primary != name
    {
        return match lease {
            Lease::GivenUp => Message::new(format!("{primary} has taken over")),
            _ => Message::new(format!("{primary} is the primary")),
        };
    }

    let is_paused = snapshot.lease.record().is_some_and(|lease| lease.paused.is_some());
    if is_paused {
        return Message::new("automatic failover is paused")
            .with_hint("run 'mysql-ha-agent resume' or 'mysql-ha-agent promote NAME'");
    }

    let has_automatic_candidate = snapshot
        .agents
        .values()
        .map(|node| &node.record)
        .any(|agent| agent.name != name && agent.mode == Mode::Automatic && candidates::allows_promotion(agent));
    if !has_automatic_candidate {
        return Message::new("no other agent is eligible for automatic failover (failover.mode)")
            .with_hint("mysql-ha-agent promote NAME");
    }

    Message::new("the best replica will be promoted automatically")
}

/// Clears the manual fence.
pub(crate) fn unfence(config: &Config) -> Result<String, SubcommandError> {
    match store::manual_fence(&config.state_dir).remove() {
        Ok(true) => {
            let text = "unfenced: the agent decides whether the server becomes writable\n\
                 without a running agent, the server stays read-only and offline_mode is unchanged\n";
            Ok(text.to_owned())
        }
        Ok(false) => Ok("the server was not manually fenced\n".to_owned()),
        Err(error) => Err(SubcommandError::new(Exit::No, error.message().context("still fenced"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::seen;
    use mysql_ha_core::model::records::AgentRecord;
    use mysql_ha_core::model::snapshot::Node;

    /// db1 was fenced, and db2's agent is running.
    fn snapshot(primary: Option<&str>, mode: &str) -> ClusterSnapshot {
        let topology = serde_json::json!({
            "format": 1, "cluster": "c", "epoch": 2, "primary": primary, "since": "", "reason": "fenced_by_hand",
            "members": {}, "last_writer": "db1", "durability": {"mode": "async", "sync_replicas": 1},
        });
        let agent: AgentRecord = serde_json::from_value(serde_json::json!({
            "name": "db2", "address": "", "boot_id": "", "instance": "", "agent_version": "", "at": "", "priority": 100,
            "format": 1, "intervals": {"renew_ms": 1000, "heartbeat_ms": 1000},
            "proposes": {"durability": "async", "sync_replicas": 1}, "replication_user": "repl",
            "limits": {"cooldown_ms": 60_000, "max_lag_ms": 30_000},
            "mode": mode, "role": "replica", "row": "", "reason": "following", "detail": "",
        }))
        .unwrap();
        ClusterSnapshot {
            topology: Node::Present(seen(serde_json::from_value(topology).unwrap())),
            agents: [("db2".to_owned(), seen(agent))].into(),
            ..ClusterSnapshot::default()
        }
    }

    #[test]
    fn describes_the_effect_on_the_primary_role() {
        for (lease, primary, mode, parts) in [
            (
                Lease::GivenUp,
                None,
                "automatic",
                ["lease released", "promoted automatically"],
            ),
            (Lease::GivenUp, None, "manual", ["lease released", "promote NAME"]),
            (
                Lease::GivenUp,
                Some("db2"),
                "manual",
                ["lease released", "db2 has taken over"],
            ),
            (
                Lease::Held,
                Some("db1"),
                "automatic",
                ["not released yet", "after the lease expires"],
            ),
            (
                Lease::NotHeld,
                Some("db2"),
                "automatic",
                ["no role change", "db2 is the primary"],
            ),
        ] {
            let text = role_consequence("db1", lease, &snapshot(primary, mode));
            assert!(
                parts.iter().all(|part| text.contains(part)) && text.contains("unfence"),
                "{lease:?}: {text}"
            );
        }
    }
}
