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
use crate::model::records::{AgentRecord, IneligibleKind, Maintenance, MemberState, Mode, Role, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::voting::VotingRules;
use crate::records::topology;
use crate::recovery::preconditions::count_other_acknowledgers;
use crate::verification;

/// Describes a member's maintenance, with a hint.
pub(crate) fn describe(name: &str, entry: &Maintenance) -> Message {
    if entry.restore.is_some() {
        return findings::restore(name, entry.restore.as_ref());
    }
    if entry.stopping.is_some() {
        return format!(
            "out of service since its shutdown at {}; it returns when mysqld is back",
            entry.at.0
        )
        .into();
    }
    let until = entry
        .until
        .as_ref()
        .map(|until| format!(" until {}", until.0))
        .unwrap_or_default();
    let why = if entry.reason.is_empty() {
        String::new()
    } else {
        format!(": {}", entry.reason)
    };
    Message::new(format!(
        "in maintenance since {}{until} ({}{why})",
        entry.at.0, entry.by
    ))
    .with_hint(format!("mysql-ha-agent maintenance off {name}"))
}

/// Returns the operation that sets or removes a member's entry. It fails if any entry has changed since `snapshot`.
pub fn set(snapshot: &ClusterSnapshot, name: &str, entry: Option<Maintenance>) -> Op {
    let mut entries: BTreeMap<String, Maintenance> = snapshot.maintenance.record().cloned().unwrap_or_default();
    entries.remove(name);
    entries.extend(entry.map(|entry| (name.to_owned(), entry)));
    Op::put(
        Path::Maintenance,
        Record::Maintenance(entries),
        snapshot.maintenance.version(),
    )
}

/// Removes an entry that is over. A member's own agent ends a shutdown, and the primary's ends all others.
pub(crate) fn end(ctx: &Context<'_>, role: Role) -> Option<Outcome> {
    let (snapshot, members) = (&ctx.view.snapshot, &ctx.topology()?.record.members);
    let is_over = |(name, entry): &(&String, &Maintenance)| {
        // The fixed format makes the text sort by time.
        let expired = entry.until.as_ref().is_some_and(|until| ctx.view.wall.0 >= until.0);
        match &entry.stopping {
            _ if !members.contains_key(*name) => role == Role::Primary,
            None => expired && role == Role::Primary,
            Some(old) => {
                let restarted = !old.is_empty() && ctx.facts().is_some_and(|facts| facts.incarnation != *old);
                *name == ctx.me() && ctx.healthy() && (restarted || expired)
            }
        }
    };
    let (name, _) = snapshot.maintenance.record()?.iter().find(is_over)?;
    let outcome = Outcome::wait(role, Reason::Maintenance, format!("ending the maintenance of {name}"));
    Some(outcome.write(Purpose::Maintenance, vec![set(snapshot, name, None)]))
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
    /// Also a failover.
    Failover,
}

/// Checks that the others could do without `name`, after a switchover if it is the primary.
///
/// # Errors
/// They could not. The message has a hint.
pub fn check(snapshot: &ClusterSnapshot, name: &str, needs: Needs) -> Result<(), Message> {
    let topology = topology_with(snapshot, name)?;
    let (primary, source) = (topology.primary.as_ref())
        .and_then(|primary| topology.members.get_key_value(primary))
        .ok_or_else(|| Message::new("the cluster has no primary").with_hint("mysql-ha-agent status"))?;
    let observes = |name: &str| {
        snapshot
            .agents
            .get(name)
            .is_some_and(|agent| agent.record.mode == Mode::Observe)
    };
    if observes(name) || observes(primary) {
        return Err("failover.mode is observe, so the agents change nothing".into());
    }
    if name != primary && non_sync::is_outside(snapshot, name) {
        return Ok(());
    }
    let mut replicas = rehearsals::possible_replicas(snapshot, primary);
    replicas.retain(|agent| {
        let replicates = topology::replicates_from(agent, &source.server_uuid) && topology::receives(agent);
        agent.name != name && replicates && !non_sync::is_configured(snapshot, &agent.name)
    });
    // A switchover uses up one of them.
    let promoted = usize::from(name == primary);
    let (durability, remaining) = (&topology.durability, replicas.len().saturating_sub(promoted));
    let lossless = topology.is_lossless();
    let may_degrade = snapshot
        .agents
        .iter()
        .all(|(other, agent)| other == name || !agent.record.never_degrades);
    if needs == Needs::Commits && may_degrade {
        // A degraded primary evicts nobody, so the member's own agent must confirm that it leaves.
        return findings::agent(snapshot, name)
            .map(drop)
            .map_err(|absent| absent.context(name));
    }
    if lossless && !durability.is_enough(remaining) {
        let first = if may_degrade {
            ""
        } else {
            ", which needs degrade.allow_times above 0"
        };
        return Err(Message::new(format!(
            "commits would block without {name}: {remaining} of {} required replicas would remain \
             (failover.sync_replicas)",
            durability.ack_count()
        ))
        .with_hint(format!(
            "add or repair a replica, end another member's maintenance, or do without semi-sync and failover by \
             adding --allow-degraded{first}"
        )));
    }
    if durability.degraded {
        return Err(Message::new("durability is degraded").with_hint("try again when semi-sync has resumed"));
    }
    // A failover ignores the MySQL version of a non-sync member, and of the old primary.
    let (mut later, vacant) = (
        snapshot.clone(),
        Topology {
            primary: None,
            ..topology.clone()
        },
    );
    later.agents.remove(name);
    replicas.retain(|agent| candidates::why_not_chosen(&later, &vacant, &agent.name, false).is_none());
    let blocks = |agent: &&AgentRecord| agent.never_degrades && !durability.is_enough(remaining.saturating_sub(1));
    let why = if replicas.len() <= promoted {
        "no replica would be eligible for promotion"
    } else if lossless && replicas.iter().any(blocks) {
        "the next primary would have too few replicas, and degrade.allow_times is 0"
    } else {
        return Ok(());
    };
    let hint = "add or repair a replica, or accept that with --allow-no-failover";
    if needs == Needs::Failover {
        Err(Message::new(format!("no failover would work without {name}: {why}")).with_hint(hint))
    } else {
        Ok(())
    }
}

/// Returns what a member in maintenance has yet to give up, if anything.
pub fn why_not_out(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    let member = snapshot
        .topology
        .record()
        .and_then(|topology| topology.members.get(name));
    let Some(member) = member.filter(|_| snapshot.is_usable()) else {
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
    let topology = snapshot.topology.record().filter(|_| snapshot.is_usable());
    let Some((topology, primary)) = topology.and_then(|topology| Some((topology, topology.primary.as_ref()?))) else {
        return Some("no primary is known".into());
    };
    let agent = match findings::agent(snapshot, name) {
        Ok(agent) => agent,
        Err(absent) => return Some(absent.context(name)),
    };
    if name == primary {
        return None;
    }
    let mut damage = agent
        .server
        .iter()
        .filter(|server| server.lacks_rows)
        .flat_map(|server| &server.ineligible);
    if let Some(problem) = damage.find(|problem| problem.kind == IneligibleKind::Filters) {
        return Some(problem.why.clone().context(format!("{name} is not back")));
    }
    let is_readable = topology
        .members
        .get(name)
        .is_some_and(|member| member.state == MemberState::Read)
        || verification::withholds_reads(topology, name);
    let replicates = agent.reason == Reason::Replicating && topology::receives(agent);
    let Some(server) = agent.server.as_ref().filter(|_| replicates) else {
        return Some(agent.detail.clone().context(format!("{name} is not back yet")));
    };
    let caught_up = match problems::has(agent, IneligibleKind::SourceDelay) {
        true => server.received().contains(target),
        false => server.executed.contains(target),
    };
    if !caught_up || !is_readable {
        let lag = server
            .lag_ms
            .map(|lag| format!(", lag {} s", lag / 1000))
            .unwrap_or_default();
        return Some(format!("{name} is catching up{lag}").into());
    }
    let durability = &topology.durability;
    let is_counted = if non_sync::is_listed(snapshot, name) {
        let votes = topology.standby().is_some() || durability.retains_all(name, &server.incarnation);
        durability.counts_on(name) && server.acknowledging && votes
    } else {
        let is_local = agent.zone.is_some()
            && snapshot
                .agents
                .get(primary)
                .is_some_and(|p| p.record.zone == agent.zone);
        let is_remote = |other: &String| {
            snapshot
                .agents
                .get(other)
                .is_some_and(|node| node.record.zone != agent.zone)
        };
        let others = count_other_acknowledgers(snapshot, topology, name);
        // The sync set leaves out the primary's zone while the others suffice.
        agent.non_sync || (is_local && durability.sync.iter().all(is_remote) && durability.is_enough(others))
    };
    if durability.degraded && durability.is_enough(count_other_acknowledgers(snapshot, topology, primary)) {
        return Some("semi-sync has not resumed yet".into());
    }
    (durability.has_sync_set() && !is_counted).then(|| format!("{name} is not in the sync set yet").into())
}

/// Returns whether a member's agent reports a problem that waiting is unlikely to resolve.
pub fn needs_operator(snapshot: &ClusterSnapshot, name: &str) -> bool {
    snapshot
        .agents
        .get(name)
        .map(|agent| &agent.record)
        .is_some_and(|agent| {
            let reasons = [
                Reason::WaitingForRejoin,
                Reason::Diverged,
                Reason::ReplicationBroken,
                Reason::NotMember,
            ];
            agent.login_denied
                || reasons.contains(&agent.reason)
                || (agent.reason == Reason::Replicating && problems::lacks_data(agent))
        })
}
