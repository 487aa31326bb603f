//! Maintenance of one member, and the orderly shutdown of a replica (`docs/guides/maintenance.md`).
//!
//! An entry in `control/maintenance` makes the member non-sync and `NA`. It then leaves and rejoins
//! the sync set in the usual order, so the checks here affect only availability
//! (`docs/internals/hazards.md#29-unsafe-maintenance`).

use std::collections::BTreeMap;

use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::{candidates, non_sync, problems, rehearsals};
use crate::findings;
use crate::model::action::{Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{
    AgentRecord, IneligibleKind, Maintenance, MemberState, Mode, Role, ServerRecord, Topology,
};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::voting::VotingRules;
use crate::records::topology;
use crate::recovery::preconditions::count_other_acknowledgers;
use crate::verification;

/// The reason of the maintenance that a restore begins with.
pub const RESTORE_REASON: &str = "restore";

/// Describes a member's maintenance, with a hint.
pub(crate) fn describe(snapshot: &ClusterSnapshot, name: &str, entry: &Maintenance) -> Message {
    if entry.restore.is_some() {
        return findings::restore(snapshot, name);
    }

    if entry.reason == RESTORE_REASON {
        let hint = format!("unless it is still running, run 'mysql-ha-agent restore --rejoin' on {name}");
        return Message::new(format!("leaving the service for a restore ({})", entry.by)).with_hint(hint);
    }

    let since = &entry.at.0;
    if entry.stopping.is_some() {
        return format!("out of service since its shutdown at {since}; it returns when mysqld is back").into();
    }

    let until = match &entry.until {
        Some(until) => format!(" until {}", until.0),
        None => String::new(),
    };
    let why = if entry.reason.is_empty() {
        String::new()
    } else {
        format!(": {}", entry.reason)
    };
    Message::new(format!("in maintenance since {since}{until} ({}{why})", entry.by))
        .with_hint(format!("mysql-ha-agent maintenance off {name}"))
}

/// Returns the operation that sets or removes a member's entry. It fails if any entry has changed since `snapshot`.
pub fn set(snapshot: &ClusterSnapshot, name: &str, entry: Option<Maintenance>) -> Op {
    let mut entries: BTreeMap<String, Maintenance> = snapshot.maintenance.record().cloned().unwrap_or_default();
    match entry {
        Some(entry) => entries.insert(name.to_owned(), entry),
        None => entries.remove(name),
    };

    Op::put(
        Path::Maintenance,
        Record::Maintenance(entries),
        snapshot.maintenance.version(),
    )
}

/// Removes the first maintenance entry that this agent should end. `role` is the local server's.
pub(crate) fn end(ctx: &Context<'_>, role: Role) -> Option<Outcome> {
    let snapshot = &ctx.view.snapshot;
    let topology = &ctx.topology()?.record;
    let entries = snapshot.maintenance.record()?;
    let (name, _) = entries
        .iter()
        .find(|(name, entry)| should_end(ctx, topology, role, name, entry))?;

    let outcome = Outcome::wait(role, Reason::Maintenance, format!("ending the maintenance of {name}"));
    Some(outcome.write(Purpose::Maintenance, vec![set(snapshot, name, None)]))
}

/// Returns whether the `entry` of `name` is over, and it is up to this agent to remove it. A member's own agent ends a
/// shutdown, and the primary's agent ends all other entries.
fn should_end(ctx: &Context<'_>, topology: &Topology, role: Role, name: &str, entry: &Maintenance) -> bool {
    if !topology.members.contains_key(name) {
        return role == Role::Primary;
    }

    // The fixed format makes the text sort by time.
    let has_expired = entry.until.as_ref().is_some_and(|until| ctx.view.wall.0 >= until.0);
    let Some(stopped_incarnation) = &entry.stopping else {
        return has_expired && role == Role::Primary;
    };

    let has_restarted = !stopped_incarnation.is_empty()
        && ctx
            .facts()
            .is_some_and(|facts| facts.incarnation != *stopped_incarnation);
    name == ctx.me() && ctx.healthy() && (has_restarted || has_expired)
}

/// Returns `topology`, provided that `name` is a member.
///
/// # Errors
/// It is not, or `topology` is unusable.
pub fn topology_with<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Result<&'a Topology, Message> {
    let topology = snapshot
        .topology
        .record()
        .ok_or_else(|| Message::new("the topology is missing or unreadable").with_hint("mysql-ha-agent status"))?;
    if topology.members.contains_key(name) {
        return Ok(topology);
    }

    let members: Vec<&str> = topology.members.keys().map(String::as_str).collect();
    Err(Message::new(format!("{name} is not a member")).with_hint(format!("name one of {}", members.join(", "))))
}

/// What the other members must still provide during a maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Commits, if necessary without acknowledgements.
    Commits,
    /// Commits with the configured durability.
    Durability,
    /// Commits with the configured durability, and an automatic failover.
    Failover,
}

/// Checks that the others could do without `name`, after a switchover if it is the primary.
///
/// # Errors
/// The others could not provide what `needs` asks for. The message has a hint.
pub fn check(snapshot: &ClusterSnapshot, name: &str, needs: Needs) -> Result<(), Message> {
    let topology = topology_with(snapshot, name)?;
    let (primary, primary_member) = topology
        .primary
        .as_ref()
        .and_then(|primary| topology.members.get_key_value(primary))
        .ok_or_else(|| Message::new("the cluster has no primary").with_hint("mysql-ha-agent status"))?;

    if only_observes(snapshot, name) || only_observes(snapshot, primary) {
        return Err("failover.mode is observe, so the agents change nothing".into());
    }
    if name != primary && non_sync::is_outside_sync_set(snapshot, name) {
        return Ok(());
    }

    if needs == Needs::Commits {
        // A degraded primary evicts nobody, so the member's own agent must confirm that it leaves.
        findings::agent(snapshot, name).map_err(|absent| absent.context(name))?;
        return Ok(());
    }

    let mut agents = rehearsals::possible_replicas(snapshot, primary);
    agents.retain(|agent| {
        let replicates = topology::replicates_from(agent, &primary_member.server_uuid) && topology::receives(agent);
        agent.name != name && replicates && !non_sync::is_configured(snapshot, &agent.name)
    });
    let replicas = OtherReplicas {
        agents,
        promoted: usize::from(name == primary),
    };

    check_durability(snapshot, topology, name, replicas.remaining())?;
    if needs == Needs::Failover
        && let Some(why) = failover_obstacle(snapshot, topology, name, &replicas)
    {
        let problem = format!("no failover would work without {name}: {why}");
        return Err(too_few_replicas(snapshot, name, problem)
            .with_hint("add or repair a replica, or accept that with --allow-no-failover"));
    }
    Ok(())
}

/// Returns `problem`, with a hint for each member but `name` that is in maintenance and that an operator may return.
fn too_few_replicas(snapshot: &ClusterSnapshot, name: &str, problem: String) -> Message {
    let mut message = Message::new(problem);
    for (other, entry) in snapshot.maintenance.record().into_iter().flatten() {
        // A shutdown ends by itself, and `maintenance off` would skip the checks of a restore.
        if other != name && entry.stopping.is_none() && entry.restore.is_none() {
            message = message.with_hint(format!(
                "{other} is in maintenance: when that work is done, run 'mysql-ha-agent maintenance off {other}'"
            ));
        }
    }
    message
}

/// The replicas that could acknowledge commits while a member is in maintenance.
struct OtherReplicas<'a> {
    agents: Vec<&'a AgentRecord>,
    /// How many of them a switchover promotes first: 1 if that member is the primary, and otherwise 0.
    promoted: usize,
}

impl OtherReplicas<'_> {
    /// Counts those that are still replicas after any switchover.
    fn remaining(&self) -> usize {
        self.agents.len().saturating_sub(self.promoted)
    }
}

fn only_observes(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let agent = snapshot.agents.get(name);
    agent.is_some_and(|agent| agent.record.mode == Mode::Observe)
}

/// Checks that commits would have the configured durability with the replicas `remaining` without `name`.
fn check_durability(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    remaining: usize,
) -> Result<(), Message> {
    let durability = &topology.durability;
    if topology.is_lossless() && !durability.is_enough(remaining) {
        let problem = format!(
            "commits would block without {name}: {remaining} of {} required replicas would remain \
             (failover.sync_replicas)",
            durability.ack_count()
        );
        return Err(too_few_replicas(snapshot, name, problem)
            .with_hint("add or repair a replica, or do without semi-sync and failover by adding --allow-degraded"));
    }

    if durability.degraded {
        return Err(Message::new("durability is degraded").with_hint("try again when semi-sync has resumed"));
    }
    Ok(())
}

/// Returns why no failover would work while `name` is in maintenance, or `None` if one would.
fn failover_obstacle(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    replicas: &OtherReplicas<'_>,
) -> Option<&'static str> {
    // A failover ignores the MySQL version of a non-sync member, and of the old primary.
    let mut without_member = snapshot.clone();
    without_member.agents.remove(name);
    let without_primary = Topology {
        primary: None,
        ..topology.clone()
    };

    let mut eligible = replicas.agents.clone();
    eligible.retain(|agent| candidates::may_be_chosen(&without_member, &without_primary, &agent.name));
    if eligible.len() <= replicas.promoted {
        return Some("no replica would be eligible for promotion");
    }
    None
}

/// Returns `topology`, or `None` if it is missing or the snapshot is not current.
fn current_topology(snapshot: &ClusterSnapshot) -> Option<&Topology> {
    if !snapshot.is_usable() {
        return None;
    }
    snapshot.topology.record()
}

/// Returns why a member in maintenance is not out of service yet, or `None` once it is.
pub fn why_not_out(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    let Some(member) = current_topology(snapshot).and_then(|topology| topology.members.get(name)) else {
        return Some("the topology is unavailable".into());
    };

    let agent = snapshot.agents.get(name).map(|agent| &agent.record);
    let why = if agent.is_some_and(|agent| !agent.non_sync) {
        Message::new("has not confirmed the request").with_hint("check that its agent is running and up to date")
    } else if member.state != MemberState::Na {
        Message::new("is still available to clients")
            .with_hint("check that the primary's agent is running and up to date")
    } else if non_sync::is_listed(snapshot, name) {
        Message::new("is still in the sync set")
    } else if agent.is_some_and(|agent| agent.server.is_some()) && !member.non_sync {
        Message::new("has not disabled semi-sync yet")
    } else {
        return None;
    };
    Some(why.map_text(|text| format!("{name} {text}")))
}

/// Returns why a member is not back in service after its maintenance. It must have executed `target`.
pub fn why_not_back(snapshot: &ClusterSnapshot, name: &str, target: &GtidSet) -> Option<Message> {
    check_back(snapshot, name, target).err()
}

/// Returns why a member that is back gets no reads, or `None` if it gets them.
pub fn why_no_reads(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    let topology = current_topology(snapshot)?;
    if topology.members.get(name)?.state != MemberState::Na {
        return None;
    }

    if findings::agent(snapshot, name).is_ok_and(|agent| problems::has(agent, IneligibleKind::SourceDelay)) {
        return Some("it has a SOURCE_DELAY".into());
    }
    let other_cause =
        || Message::new("another replica's data is closer to the primary's").with_hint("mysql-ha-agent status");
    Some(verification::finding(topology, name).unwrap_or_else(other_cause))
}

/// Checks that a member is the primary, or a replica that has caught up with `target` and has its place in the sync
/// set.
fn check_back(snapshot: &ClusterSnapshot, name: &str, target: &GtidSet) -> Result<(), Message> {
    const NO_PRIMARY: &str = "no primary is known";

    let topology = current_topology(snapshot).ok_or(NO_PRIMARY)?;
    let primary = topology.primary.as_ref().ok_or(NO_PRIMARY)?;
    let agent = findings::agent(snapshot, name).map_err(|absent| absent.context(name))?;
    if name == primary {
        return Ok(());
    }

    let server = check_caught_up(topology, name, agent, target)?;

    let durability = &topology.durability;
    if durability.degraded && durability.is_enough(count_other_acknowledgers(snapshot, topology, primary)) {
        return Err("semi-sync has not resumed yet".into());
    }

    let is_sync_set_settled = if non_sync::is_listed(snapshot, name) {
        let vote_counts = topology.standby().is_some() || durability.retains_acked_writes(name, &server.incarnation);
        durability.counts_on(name) && server.acknowledging && vote_counts
    } else {
        agent.non_sync || is_left_out_for_its_zone(snapshot, topology, name, agent, primary)
    };
    if durability.has_sync_set() && !is_sync_set_settled {
        return Err(format!("{name} is not in the sync set yet").into());
    }
    Ok(())
}

/// Checks that a replica replicates, has caught up with `target`, and is ready for reads. Returns its server's record.
fn check_caught_up<'a>(
    topology: &Topology,
    name: &str,
    agent: &'a AgentRecord,
    target: &GtidSet,
) -> Result<&'a ServerRecord, Message> {
    if let Some(server) = &agent.server
        && server.lacks_rows
        && let Some(problem) = server
            .ineligible
            .iter()
            .find(|problem| problem.kind == IneligibleKind::MissingData)
    {
        return Err(problem.why.clone().context(format!("{name} is not back")));
    }

    let replicates = agent.reason == Reason::Replicating && topology::receives(agent);
    let server = match &agent.server {
        Some(server) if replicates => server,
        _ => return Err(agent.detail.clone().context(format!("{name} is not back yet"))),
    };

    let is_delayed = problems::has(agent, IneligibleKind::SourceDelay);
    let is_caught_up = if is_delayed {
        server.received().contains(target)
    } else {
        server.executed.contains(target)
    };
    let has_reads = topology
        .members
        .get(name)
        .is_some_and(|member| member.state == MemberState::Read);
    let awaits_reads = !has_reads && !is_delayed && !verification::withholds_reads(topology, name);
    if !is_caught_up || awaits_reads {
        let lag = match server.lag_ms {
            Some(lag_ms) => format!(", lag {} s", lag_ms / 1000),
            None => String::new(),
        };
        return Err(format!("{name} is catching up{lag}").into());
    }
    Ok(server)
}

/// Returns whether a replica stays outside the sync set because it is in the primary's zone. The sync set leaves out
/// that zone while the other zones suffice.
fn is_left_out_for_its_zone(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    agent: &AgentRecord,
    primary: &str,
) -> bool {
    let primary_zone = snapshot.agents.get(primary).and_then(|node| node.record.zone.as_ref());
    if agent.zone.is_none() || agent.zone.as_ref() != primary_zone {
        return false;
    }

    let durability = &topology.durability;
    let is_sync_set_elsewhere = durability.sync.iter().all(|member| {
        let node = snapshot.agents.get(member);
        node.is_some_and(|node| node.record.zone != agent.zone)
    });
    is_sync_set_elsewhere && durability.is_enough(count_other_acknowledgers(snapshot, topology, name))
}

/// Returns whether a member's agent reports a problem that waiting is unlikely to resolve.
pub fn needs_operator(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let Some(node) = snapshot.agents.get(name) else {
        return false;
    };
    let agent = &node.record;
    if agent.login_denied {
        return true;
    }

    match agent.reason {
        Reason::WaitingForRejoin | Reason::Diverged | Reason::ReplicationBroken | Reason::NotMember => true,
        Reason::Replicating => problems::lacks_data(agent),
        _ => false,
    }
}
