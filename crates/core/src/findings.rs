//! Detects and describes the problems that the agent, `status`, `check`, `init` and dry runs have in common. They only
//! select among these, and lay them out.
//!
//! Problems of a server's own settings are in [`super::eligibility`], and failover readiness is in
//! [`super::readiness`].

use super::message::describe_errant;
use crate::model::format;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::platform::{Platform, Remedy};
use crate::model::records::{
    AgentRecord, Durability, DurabilityMode, DurabilitySettings, IoStall, Restore, RestorePhase, RestoreRun, Rotation,
    ServerRecord, Stage, Topology,
};
use crate::model::service::SLOW_COMMIT;
use crate::model::snapshot::{ClusterSnapshot, Node, UnreadableAgent};

/// The ways to end a wait for replicas.
pub const DEGRADE_HINT: &str = "bring a replica back, or run 'mysql-ha-agent degrade' to go on until then with the \
                                only copy of new writes on the primary";

/// Returns the `topology` record, or why there is none.
pub fn topology(snapshot: &ClusterSnapshot) -> Result<&Topology, Message> {
    match &snapshot.topology {
        Node::Present(topology) => Ok(&topology.record),
        Node::Absent => {
            let hint = if snapshot.agents.is_empty() {
                "start the agent on each host"
            } else {
                "each agent's log says what it is waiting for"
            };
            Err(Message::new("no topology yet: the replica set has not been adopted").with_hint(hint))
        }
        Node::Unreadable { why, .. } => Err(why
            .clone()
            .context("role changes are blocked: cannot read the topology znode")
            .with_hint("restore the znode, or delete it while the primary is writable to adopt the cluster again")),
    }
}

/// Returns the primary's name, or why there is none. The error has no hint, because the agents' messages give the fix.
pub fn primary(topology: &Topology) -> Result<&str, Message> {
    if let Some(primary) = &topology.primary {
        return Ok(primary);
    }

    let problem = if topology.standby().is_some() {
        "the standby has no leader"
    } else {
        "no server is writable"
    };
    let last_primary = match &topology.last_writer {
        Some(name) => format!("; the last {} was {name}", topology.title()),
        None => String::new(),
    };
    Err(Message::new(format!("{problem} ({}){last_primary}", topology.reason)))
}

/// Returns the record of the agent on `name`, or why there is none.
pub fn agent<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Result<&'a AgentRecord, Message> {
    if let Some(agent) = snapshot.agents.get(name) {
        return Ok(&agent.record);
    }

    let why = match snapshot.unreadable_agents.get(name) {
        Some(UnreadableAgent::TooOld(agent)) => format::describe("the agent", agent),
        Some(UnreadableAgent::Invalid(why)) => {
            let hint = format!("check the agent's version on {name}, and what else writes the znode agents/{name}");
            why.clone().context("cannot read the agent's record").with_hint(hint)
        }
        None => {
            let hint = Platform::of_member(snapshot, name).hint(Remedy::StartAgentOn(name));
            Message::new("the agent is not running or cannot reach ZooKeeper").with_hint(hint)
        }
    };
    Err(why)
}

/// Returns a finding for each node in [`ClusterSnapshot::damaged`].
pub fn damaged_records(snapshot: &ClusterSnapshot) -> impl Iterator<Item = Message> {
    snapshot.damaged.iter().map(|(path, why)| {
        let hint = match path.as_str() {
            "lease" | "master" => {
                "the primary's agent rewrites it; if that agent is down and no failover follows, make sure that its \
                 server is read-only or stopped, then delete the znode"
            }
            "control/pause" => "run 'mysql-ha-agent pause' or 'mysql-ha-agent resume'",
            _ => "delete the znode",
        };
        why.clone()
            .context(format!("cannot read the {path} znode"))
            .with_hint(hint)
    })
}

/// Describes what keeps the clients of a running server from logging in, or from committing in reasonable time.
pub(crate) fn poor_service(server: &ServerRecord) -> Vec<Message> {
    let mut findings = Vec::new();
    if !server.healthy {
        return findings;
    }

    if server.refuses_connections && !server.unacknowledged.is_empty() {
        findings.push(
            Message::new(
                "new clients are refused: too many connections (error 1040 or 1203) while commits wait for a replica",
            )
            .with_hint(
                "check the replicas and their network; until one is back, the agent lowers max_user_connections",
            ),
        );
    } else if server.refuses_connections {
        findings.push(
            Message::new(
                "new clients are refused: too many connections (error 1040), or no thread or file descriptor is left",
            )
            .with_hint("see who holds them with SHOW PROCESSLIST, then shrink that pool or raise max_connections"),
        );
    }

    if server.logins_hang {
        findings.push(
            Message::new("new logins time out")
                .with_hint("check the server's load, and SHOW PROCESSLIST for ACL locks"),
        );
    }

    if server.commits_slow {
        findings.push(
            Message::new(format!(
                "commits are slow: they keep taking more than {} ms",
                SLOW_COMMIT.as_millis()
            ))
            .with_hint("check the disk's latency (iostat -x), the server's load, and the network to the replicas"),
        );
    }
    findings
}

/// Describes a running IO thread that makes no progress.
pub(crate) fn io_stall(stall: IoStall) -> Message {
    match stall {
        IoStall::Disk => Message::new("the IO thread cannot write its relay log, so this replica cannot vote")
            .with_hint("check whether the disk is full or hangs; MySQL notices free space within a minute"),
        IoStall::Source => Message::new("the IO thread receives nothing although the primary is ahead")
            .with_hint("check the network to its source, and relay_log_space_limit"),
    }
}

/// Describes a missing guard on `host`.
pub fn guard_missing(host: &str, platform: Platform) -> Message {
    Message::new("the guard is not running, so the server would not be fenced if its agent failed")
        .with_hint(platform.hint(Remedy::StartGuardOn(host)))
}

/// Describes a `lossless` server that lacks a semi-sync plugin.
pub fn semi_sync_missing() -> Message {
    Message::new("a semi-sync plugin is not loaded, but failover.durability is lossless").with_hint(
        "if the agent fails to load it (see its log), include packaging/mysql-ha.cnf in my.cnf and restart mysqld",
    )
}

/// Describes the transactions that `member` has and `source` lacks.
pub fn errant(errant: &GtidSet, member: &str, source: &str) -> Message {
    Message::new(format!("{} not on {source}", describe_errant(errant))).with_hint(format!(
        "run 'mysql-ha-agent rejoin --clone' on {member}, which deletes all data on {member}"
    ))
}

/// Reports the `hosts` whose settings are not in effect. That would otherwise go unnoticed until one became primary.
pub fn durability_differs<'a>(
    durability: &Durability,
    hosts: impl IntoIterator<Item = (&'a String, DurabilitySettings)>,
) -> Option<Message> {
    let mut differing = Vec::new();
    for (name, settings) in hosts {
        if !durability.matches(&settings) {
            differing.push(format!(
                "{name} {} with sync_replicas {}",
                settings.durability, settings.sync_replicas
            ));
        }
    }
    if differing.is_empty() {
        return None;
    }

    let in_effect = match durability.mode {
        DurabilityMode::Async => "async".to_owned(),
        _ => format!("lossless with failover.sync_replicas {}", durability.ack_count()),
    };
    let problem = "failover.durability is configured differently on some hosts";
    let text = format!("{problem}: {}; in effect: {in_effect}", differing.join(", "));
    let hint = "use the same settings on every host and reload; the primary's settings apply";
    Some(Message::new(text).with_hint(hint))
}

/// Reports a rotation between its two rounds.
pub fn unfinished_rotation<'a>(rotations: impl IntoIterator<Item = &'a Rotation>) -> Option<Message> {
    let unfinished = rotations
        .into_iter()
        .find(|rotation| rotation.stage != Stage::Finished)?;

    let id = &unfinished.id;
    let problem = format!("rotation {id} is not finished, so the old secrets still work");
    Some(Message::new(problem).with_hint("run 'mysql-ha-agent rotate --finish' on each host"))
}

/// The fix for a name that two hosts use.
pub const UNIQUE_NAME: &str =
    "set a unique `name` in this host's configuration (default: the host name), or run init with --set name=NAME";

/// Reports that the agent called `name` manages another server than `uuid`.
pub fn duplicate_name(snapshot: &ClusterSnapshot, name: &str, uuid: &str) -> Option<Message> {
    let agent = &snapshot.agents.get(name)?.record;
    let registered_uuid = &agent.server.as_ref()?.server_uuid;
    if registered_uuid == uuid {
        return None;
    }

    let problem = format!(
        "the name {name} is in use by another server ({}, server_uuid {registered_uuid})",
        agent.address
    );
    Some(Message::new(problem).with_hint(UNIQUE_NAME))
}

/// The fix for a `server_uuid` that came with a copy of the data.
pub(crate) const NEW_UUID: &str =
    "stop mysqld, delete auto.cnf from the copied data directory, then start mysqld and the agent";

/// Reports that one of `others` has the `server_uuid` too. Their GTIDs would collide.
pub fn duplicate_uuid<'a>(mut others: impl Iterator<Item = &'a AgentRecord>, uuid: &str) -> Option<Message> {
    let duplicate = others.find(|agent| agent.server.as_ref().is_some_and(|server| server.server_uuid == uuid))?;
    let name = &duplicate.name;

    // The other server may be fine, and this configuration may be a copy that points at it.
    let hint =
        format!("if {name} runs on this host, correct mysql.socket or stop one of the agents; otherwise {NEW_UUID}");
    Some(Message::new(format!("server_uuid {uuid} is already used by {name}")).with_hint(hint))
}

/// Reports that one of `others` has the `server_id` too.
pub fn duplicate_server_id<'a>(mut others: impl Iterator<Item = &'a AgentRecord>, id: u32) -> Option<Message> {
    let duplicate = others.find(|agent| agent.server.as_ref().is_some_and(|server| server.server_id == id))?;
    let problem = format!("{id} is also used by {}", duplicate.name);
    Some(Message::new(problem).with_hint("give each server its own server_id in my.cnf"))
}

const REJOIN: &str = "mysql-ha-agent restore --rejoin";

/// Describes the restore on the member `name`, with the next command as a hint.
pub fn restore(snapshot: &ClusterSnapshot, name: &str) -> Message {
    // Without the agent's report, it is unknown whether the subcommand has ended.
    const CAVEAT: &str = "unless it is still running, ";

    let Some(restore) = snapshot.restore_of(name) else {
        return Message::new("a restore is unfinished").with_hint(format!("{CAVEAT}run '{REJOIN}' on {name}"));
    };
    if let Some(problem) = failed_restore(snapshot, name) {
        return problem;
    }

    let Some(run) = restore_run(snapshot, name).filter(|run| run.is_running) else {
        return describe_restore(name, restore, CAVEAT);
    };
    if restore.phase == RestorePhase::Ready {
        return stopped_restore(name, restore).map_text(|text| format!("{text} (now {})", run.describe()));
    }
    Message::new(format!("restore: {}", run.describe()))
}

/// Describes a restore on the member `name` that has ended halfway. `None` if there is none.
pub fn failed_restore(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    let restore = snapshot.restore_of(name)?;
    let run = restore_run(snapshot, name)?;
    if run.is_running || restore.phase == RestorePhase::Ready {
        return None;
    }

    Some(match &run.failure {
        Some(failure) => failure.clone().context("the restore has failed"),
        None => stopped_restore(name, restore)
            .map_text(|_| format!("the restore is no longer running, and is unfinished ({})", run.progress)),
    })
}

fn restore_run<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a RestoreRun> {
    snapshot.agents.get(name)?.record.restore.as_ref()
}

/// Like [`restore`], for a caller that knows that the subcommand has ended.
pub fn stopped_restore(name: &str, restore: &Restore) -> Message {
    describe_restore(name, restore, "")
}

/// Returns the hints after a restore that would fail again with the same backup.
pub fn after_bad_backup(name: &str) -> Vec<String> {
    vec![
        format!("restore another backup with 'mysql-ha-agent restore --from' on {name}"),
        format!("to call it off, run '{REJOIN}' there"),
    ]
}

/// Describes the phase of a restore. `caveat` is put before each hint that says to repeat a subcommand.
fn describe_restore(name: &str, restore: &Restore, caveat: &str) -> Message {
    const DISCARD: &str = "mysql-ha-agent restore --discard-later-writes";

    let repeat = |command: &str| {
        let input = if command.contains(" --from - ") || command.ends_with(" --from -") {
            ", with the dump piped into it"
        } else {
            ""
        };
        format!("{caveat}run '{command}' on {name}{input}")
    };
    let Restore {
        phase, command, target, ..
    } = restore;

    let cancel = format!("to call it off, run '{REJOIN}' there");
    match phase {
        RestorePhase::Loading => Message::new("restore: loading the backup")
            .with_hint(repeat(command))
            .with_hint(cancel),
        RestorePhase::RollingForward => Message::new(format!("restore: rolling forward to {target}"))
            .with_hint(repeat(command))
            .with_hint(cancel),
        RestorePhase::Ready if !restore.schemas.is_empty() => {
            Message::new(format!("partly restored to {target}, and out of service")).with_hint(format!(
                "copy the rows that you need to the primary, then run '{REJOIN}' on {name}, which clones it"
            ))
        }
        RestorePhase::Ready => Message::new(format!("restored to {target}, and out of service"))
            .with_hint(format!(
                "copy the rows that you need to the primary, then run '{REJOIN}' on {name}, which gives up the \
                 restored data"
            ))
            .with_hint(format!(
                "to take the whole cluster back instead, see what '{DISCARD} --dry-run' says there"
            )),
        RestorePhase::StoppingWrites { .. } => Message::new("restore: --discard-later-writes is unfinished")
            .with_hint(repeat(DISCARD))
            .with_hint(cancel),
        RestorePhase::CatchingUp => Message::new("restore: catching up with the primary").with_hint(repeat(REJOIN)),
        RestorePhase::Verifying => {
            Message::new("restore: comparing the data with the primary's").with_hint(repeat(REJOIN))
        }
        RestorePhase::NeedsClone => {
            Message::new("restore: returning to service with a clone").with_hint(repeat(REJOIN))
        }
    }
}
