//! The warnings in the status: findings that need attention, but leave the cluster healthy.

use std::time::Duration;

use super::link::{LinkStatus, old_server};
use super::member::{MemberGroups, MemberStatus, is_silenced};
use super::problems::invalid_source;
use crate::admin::maintenance;
use crate::durability::unmanaged::HINT;
use crate::eligibility::{candidates, non_sync, rehearsals};
use crate::findings;
use crate::flow_control;
use crate::model::message::Message;
use crate::model::platform::Platform;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, IneligibleKind};
use crate::model::snapshot::ClusterSnapshot;
use crate::readiness;
use crate::setup;

/// Returns everything that needs attention but causes no harm yet, in the order in which it is shown.
pub(super) fn all_warnings(
    snapshot: &ClusterSnapshot,
    members: &MemberGroups<'_>,
    link: Option<&LinkStatus>,
) -> Vec<Message> {
    let mut warnings = Vec::new();
    warnings.extend(overdue_renewal(snapshot, members.all));
    warnings.extend(link.and_then(standby_problem));
    warnings.extend(link.and_then(lagging_standby));
    warnings.extend(unmonitored_old_server(snapshot));

    for member in members.all {
        let is_a_problem = findings::failed_restore(snapshot, &member.name).is_some();
        if let Some(entry) = &member.maintenance
            && !is_a_problem
        {
            warnings.push(maintenance::describe(snapshot, &member.name, entry).context(&member.name));
        }
    }
    for member in &members.rejoining {
        let message = member.message().context("rejoining as a replica after the switchover");
        warnings.push(message.context(&member.name));
    }
    for member in &members.in_service {
        if !member.is_writable() {
            warnings.extend(member.poor_service());
        }
    }

    warnings.extend(members.all.iter().filter_map(lifecycle_warning));
    warnings.extend(flow_control::describe(snapshot));
    warnings.extend(members.in_service.iter().copied().filter_map(missing_guard));
    warnings.extend(members.all.iter().filter_map(certificate_warning));
    warnings.extend(partial_fast_takeover(members.all));
    for member in members.all {
        warnings.extend(unapplied_replica_keys(snapshot, member));
    }
    warnings.extend(unmanaged_replicas(snapshot));
    warnings.extend(eligibility_warnings(snapshot));
    warnings.extend(members.all.iter().filter_map(unfinished_comparison));
    warnings.extend(
        members
            .all
            .iter()
            .filter_map(|member| saved_data(member.agent.as_ref()?)),
    );
    warnings
}

/// Warns that a member's agent could not compare everything.
fn unfinished_comparison(member: &MemberStatus) -> Option<Message> {
    let report = member.comparison().filter(|report| !report.is_running)?;
    Some(report.detail.clone().context("the automatic comparison is incomplete"))
}

/// Mentions the data that is saved on a member's host, until an operator deletes it.
pub fn saved_data(agent: &AgentRecord) -> Option<Message> {
    if agent.saved_data.is_empty() {
        return None;
    }

    let problem = format!(
        "{} has saved data that the cluster may lack, in {}",
        agent.name,
        agent.saved_data.join(", ")
    );
    let hint = "review it (docs/guides/recovery.md#saved-data), and then delete it";
    Some(Message::new(problem).with_hint(hint))
}

/// Warns about a problem of this cluster's standby. It does not affect this cluster, and the standby's own status lists
/// it as a problem.
fn standby_problem(link: &LinkStatus) -> Option<Message> {
    if link.standby {
        return None;
    }

    let problem = link.report.problem.clone()?;
    Some(problem.context("standby"))
}

/// Warns on both sides about a standby that works, but is so far behind that a disaster would lose much.
fn lagging_standby(link: &LinkStatus) -> Option<Message> {
    const MAX_LAG_MS: u64 = 10_000;

    let lag_ms = link.report.lag_ms?;
    if lag_ms < MAX_LAG_MS || link.report.problem.is_some() {
        return None;
    }

    let text = format!("the standby has not applied the last {} s of its source", lag_ms / 1000);
    Some(Message::new(text).with_hint("check the source's replicas and the standby leader for lag"))
}

/// Warns if the primary cannot monitor the external source that this cluster has replaced.
fn unmonitored_old_server(snapshot: &ClusterSnapshot) -> Option<Message> {
    let why = old_server(snapshot)?.obstacle.as_ref()?;
    let problem = format!("writes on the old server would go unnoticed: {}", why.text());
    Some(Message::new(problem).with_hint("once it is retired, run 'mysql-ha-agent standby remove'"))
}

/// Warns that the primary has stopped renewing its lease. A newly connected subcommand can only compare wall clocks.
/// This is therefore just a warning, so that clock skew pages no one.
fn overdue_renewal(snapshot: &ClusterSnapshot, members: &[MemberStatus]) -> Option<Message> {
    let primary = snapshot.topology.record()?.primary.as_ref()?;
    let lease = snapshot.lease.record()?;

    // Age means nothing without ZooKeeper, and a paused lease stays valid without renewals.
    let needs_renewals = lease.name == *primary && !lease.released && lease.paused.is_none();
    if !snapshot.is_usable() || !needs_renewals {
        return None;
    }

    // The renewal is overdue only if the primary's record is stale.
    let member = members.iter().find(|member| member.name == *primary)?;
    let age_ms = member.stale_ms?;

    let seconds = |ms: u64| Duration::from_millis(ms).as_secs_f64();
    Some(Message::new(format!(
        "{primary} (primary) has not renewed its lease for {:.0} s; the lease expires in {:.0} s",
        seconds(age_ms),
        seconds(lease.ttl_ms.saturating_sub(age_ms))
    )))
}

/// Warns about what the container of a member that is set up reports, such as a pending password.
fn lifecycle_warning(member: &MemberStatus) -> Option<Message> {
    let lifecycle = member.lifecycle()?;
    if lifecycle.stage.is_unfinished() || lifecycle.detail.is_empty() {
        return None;
    }
    Some(lifecycle.detail.clone().context(&member.name))
}

/// Warns that a member's guard is not running. This is only a warning, because the cluster works without a guard, and
/// its restart must not page anyone.
fn missing_guard(member: &MemberStatus) -> Option<Message> {
    let is_guard_running = member.agent.as_ref()?.guard?;
    if is_guard_running {
        return None;
    }
    Some(findings::guard_missing(&member.name, Platform::of(member.lifecycle())).context(&member.name))
}

/// Warns about a fault in a member's certificate that does not keep other members from connecting.
fn certificate_warning(member: &MemberStatus) -> Option<Message> {
    let report = member.server()?.certificate.as_ref()?;
    if report.blocks_members {
        return None;
    }
    Some(report.why.clone().context(&member.name))
}

/// Warns about a replica whose `replica.sync` or `replica.source` is not in effect.
fn unapplied_replica_keys(snapshot: &ClusterSnapshot, member: &MemberStatus) -> Option<Message> {
    let name = &member.name;
    if member.non_sync && member.in_sync_set {
        let hint = "it leaves once enough other replicas acknowledge and the primary's agent supports the setting";
        let cause = non_sync::cause(snapshot, name);
        return Some(Message::new(format!("{name} {cause}, but is still in the sync set")).with_hint(hint));
    }

    // `Repointing` counts too, so that the warning does not clear during each attempt to return to the source.
    let agent = member.agent.as_ref()?;
    if !matches!(agent.reason, Reason::Replicating | Reason::Repointing) {
        return None;
    }

    // An invalid source is reported as a problem instead.
    let uses_other_source = agent.replica_source.is_some() && agent.replica_source != member.source;
    if !uses_other_source || invalid_source(snapshot, member).is_some() {
        return None;
    }
    Some(member.message().context(name))
}

/// Returns a finding for each server that has unmanaged semi-sync replicas.
pub fn unmanaged_replicas(snapshot: &ClusterSnapshot) -> impl Iterator<Item = Message> {
    snapshot.agents.iter().filter_map(|(name, agent)| {
        let report = agent.record.server.as_ref()?.unmanaged_semi_sync.as_ref()?;
        Some(Message::new(report.describe()).with_hint(HINT).context(name))
    })
}

/// Returns warnings for eligibility problems. Deliberate exclusions (`failover.priority`, `fence`) are omitted.
fn eligibility_warnings(snapshot: &ClusterSnapshot) -> Vec<Message> {
    let mut warnings = Vec::new();
    for (name, node) in &snapshot.agents {
        if is_silenced(snapshot, name) || setup::of(snapshot, name).is_some() {
            continue;
        }

        let subject = format!("{name} has an eligibility problem");
        for ineligible in node.record.server.iter().flat_map(|server| &server.ineligible) {
            // A dump is reported as a problem instead.
            if ineligible.kind != IneligibleKind::Dump {
                warnings.push(ineligible.why.clone().context(&subject));
            }
        }
        if let Some(why) = version_too_new(snapshot, name) {
            warnings.push(why.context(&subject));
        }

        if !node.record.non_sync {
            // If the candidate cannot do without a replica, that refusal is already an eligibility problem.
            let mut refusals = replication_refusals(snapshot, name);
            refusals.retain(|refusal| !warnings.iter().any(|warning| repeats(warning, refusal)));
            warnings.extend(refusals);
        }
    }
    warnings
}

/// Returns why a replica's MySQL version is too new for a promotion. `None` if it is not, or `name` is no replica.
fn version_too_new(snapshot: &ClusterSnapshot, name: &str) -> Option<Message> {
    let topology = snapshot.topology.record()?;
    if !topology.members.contains_key(name) || topology.primary.as_deref() == Some(name) {
        return None;
    }

    let in_election = readiness::as_in_election(topology);
    candidates::too_new(snapshot, &in_election, name, in_election.last_writer.as_deref())
}

/// Returns a message for each replica that would be refused if it tried to replicate from `candidate`. There are none
/// unless another server is the primary.
fn replication_refusals(snapshot: &ClusterSnapshot, candidate: &str) -> Vec<Message> {
    let Some(primary) = snapshot
        .topology
        .record()
        .and_then(|topology| topology.primary.as_ref())
    else {
        return Vec::new();
    };
    if primary == candidate {
        return Vec::new();
    }

    let mut refusals = Vec::new();
    for (name, replica) in &snapshot.agents {
        if name != primary
            && setup::of(snapshot, name).is_none()
            && let Some(obstacle) = rehearsals::between(&replica.record, candidate)
            && obstacle.refused
        {
            refusals.push(obstacle.why);
        }
    }
    refusals
}

/// Returns whether `warning` is `cause`, with or without some context before it.
fn repeats(warning: &Message, cause: &Message) -> bool {
    warning.text().ends_with(cause.text()) && warning.hints().ends_with(cause.hints())
}

/// Reports members without `failover.fast_takeover` if others have it. That would otherwise show only in an outage.
fn partial_fast_takeover(members: &[MemberStatus]) -> Option<Message> {
    let agents = members
        .iter()
        .filter(|member| !member.non_sync)
        .filter_map(|member| member.agent.as_ref());
    let without: Vec<&str> = agents
        .clone()
        .filter(|agent| !agent.fast_takeover)
        .map(|agent| agent.name.as_str())
        .collect();
    if without.is_empty() || without.len() == agents.count() {
        return None;
    }

    let problem = format!(
        "failover.fast_takeover is off on {}, so a failover may wait for the lease",
        without.join(", ")
    );
    Some(Message::new(problem).with_hint("use the same setting on every host, and restart those agents"))
}
