//! Data that may differ although the GTIDs are equal (`docs/guides/verify.md#unverified-data`).
//!
//! A suspicion records its reason, and voids what was known before it. A member then counts as unverified until
//! it has been compared, or it is a clone of one that counts. That lowers its rank, but blocks no failover.

use super::members::{entry, head, of};
use crate::model::message::Message;
use crate::model::records::{IneligibleKind, Topology, Variants, Verification};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Wall;
use crate::model::unverified::Unverified;

/// The hint for every suspicion.
pub(super) const HINT: &str = "wait for the automatic comparison, or run 'mysql-ha-agent verify'";

/// Returns when a member was last compared with the reference, or copied from it.
pub(super) fn known_at(record: &Verification) -> Option<&Wall> {
    record.at.as_ref().max(record.copied_at.as_ref())
}

/// Returns whether a member was compared or cloned after the last event that could have changed its data unnoticed.
pub(super) fn is_settled(topology: &Topology, name: &str) -> bool {
    of(topology, name)
        .is_some_and(|record| known_at(record).is_some() && record.conflict.is_none() && record.outdated_at.is_none())
}

/// Records that only a comparison that begins `at` that time or later can show that `name` has the primary's data.
pub fn mark_outdated(topology: &mut Topology, name: &str, at: &Wall) {
    if let Some(record) = topology.verification.get_mut(name) {
        record.outdated_at = record.outdated_at.take().max(Some(at.clone()));
    }
}

/// Returns `topology` after a session has turned off logging on the replica `name`, `at` that time. `None` if nothing
/// changes. The replica was probably read-only, so this only makes a comparison due.
pub(crate) fn after_session_on_replica(topology: &Topology, name: &str, at: &Wall) -> Option<Topology> {
    let record = of(topology, name)?;
    let cloned_at = record.clone.as_ref().map(|clone| &clone.began);
    if known_at(record).max(cloned_at).max(record.outdated_at.as_ref()) >= Some(at) {
        return None;
    }

    let mut next = topology.clone();
    mark_outdated(&mut next, name, at);
    Some(next)
}

/// Returns whether a member has a complete comparison or a clone on record that no suspicion has invalidated.
fn is_verified(topology: &Topology, name: &str) -> bool {
    of(topology, name).and_then(known_at).is_some()
}

/// Returns why a member may not have the data of the primary, or of a standby's source. `None` if there is no
/// suspicion, or if the member has been verified since.
pub fn reason<'a>(topology: &'a Topology, name: &str) -> Option<&'a Unverified> {
    if let Some(link) = topology.standby() {
        if is_verified(topology, name) {
            return None;
        }
        return link.unverified.as_ref();
    }

    let primary = head(topology)?;
    let are_both_verified = is_verified(topology, name) && is_verified(topology, primary);
    if name == primary || are_both_verified {
        return None;
    }
    topology.unverified.as_ref()
}

/// Describes the unverified replicas of a cluster that is not a standby.
pub fn finding(snapshot: &ClusterSnapshot) -> Option<Message> {
    let topology = snapshot.topology.record()?;
    if topology.standby().is_some() {
        return None;
    }

    let mut names = Vec::new();
    for name in topology.members.keys() {
        let can_be_compared = !is_delayed(snapshot, name) && !topology.is_detached(name);
        if can_be_compared && reason(topology, name).is_some() {
            names.push(name.as_str());
        }
    }

    // The reason is the same for all of them.
    let first = names.first()?;
    let why = reason(topology, first)?;
    let problem = format!("the data on {} is unverified, because {why}", names.join(", "));
    Some(Message::new(problem).with_hint(format!("once that session has ended, {HINT}")))
}

/// Returns whether a member reports that it replicates with a `SOURCE_DELAY`.
pub(super) fn is_delayed(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let Some(server) = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref()) else {
        return false;
    };
    server
        .ineligible
        .iter()
        .any(|problem| problem.kind == IneligibleKind::SourceDelay)
}

/// Returns why the binary logs may lack writes made since `time`, or at any time if that is `None`. A comparison or a
/// clone from before `time` shows that they do not, because a later suspicion would have invalidated it.
pub fn unlogged_since<'a>(topology: &'a Topology, time: Option<&Wall>) -> Option<&'a Unverified> {
    let mut verification_times = topology
        .verification
        .values()
        .flat_map(|record| record.at.iter().chain(&record.copied_at));
    if let Some(time) = time
        && verification_times.any(|verified_at| verified_at <= time)
    {
        return None;
    }
    topology.unverified.as_ref()
}

/// Records why the members' data may differ. That invalidates the comparisons and clones from before `since`, or all of
/// them if it is `None`.
pub(crate) fn suspect(topology: &mut Topology, why: Unverified, since: Option<&Wall>) {
    match topology.link.as_mut().filter(|link| link.standby) {
        Some(link) => link.unverified = Some(why),
        None => topology.unverified = Some(why),
    }
    forget_verifications(topology, since);
}

/// Forgets the comparisons and clones from before `cutoff`, or all of them if it is `None`.
fn forget_verifications(topology: &mut Topology, cutoff: Option<&Wall>) {
    let is_outdated = |time: &Wall| cutoff.is_none_or(|cutoff| time < cutoff);
    for record in topology.verification.values_mut() {
        record.at.take_if(|time| is_outdated(time));
        record.copied_at.take_if(|time| is_outdated(time));
    }

    if let Some(pass) = &mut topology.comparison
        && is_outdated(&pass.began)
    {
        pass.servers.clear();
    }
}

/// Returns `topology` after a sign that `name`, as the primary, wrote without logging `at` that time. `None` if nothing
/// changes.
pub(crate) fn after_unlogged_write(topology: &Topology, name: &str, at: &Wall) -> Option<Topology> {
    let mut next = topology.clone();
    let member = name.to_owned();
    suspect(&mut next, Unverified::UnloggedWrites { member }, Some(at));
    if !is_verified(&next, name) {
        mark_unreplicated(&mut next, name);
    }

    // A former primary and its successor must not keep replacing each other's reason.
    let is_unchanged = next.verification == topology.verification && next.comparison == topology.comparison;
    if topology.unverified.is_some() && is_unchanged {
        return None;
    }
    Some(next)
}

/// Records that a member may have writes that no comparison of GTIDs can find.
pub(crate) fn mark_unreplicated(topology: &mut Topology, name: &str) {
    if let Some(record) = entry(topology, name, &Variants::new()) {
        record.may_have_unlogged_writes = true;
    }
}

/// Returns whether a member may have writes of a former primary that the present one never received.
pub(crate) fn may_be_ahead(topology: &Topology, name: &str) -> bool {
    let is_marked = of(topology, name).is_some_and(|record| record.may_have_unlogged_writes);
    is_marked || (has_unverified_primary(topology) && is_verified(topology, name))
}

fn has_unverified_primary(topology: &Topology) -> bool {
    topology.unverified.is_some() && topology.writer().is_some_and(|primary| !is_verified(topology, primary))
}

/// Prepares to record a comparison with the primary, or a clone of it. If a member that is suspected or was never
/// compared has been promoted, the others were verified against its predecessor. That no longer counts. After unlogged
/// writes, they may also have rows that it lacks.
pub(super) fn make_primary_the_reference(topology: &mut Topology) {
    if topology.writer().is_none_or(|primary| is_settled(topology, primary)) {
        return;
    }

    let follows_unlogged_writes = has_unverified_primary(topology);
    for record in topology.verification.values_mut() {
        record.may_have_unlogged_writes |= follows_unlogged_writes && known_at(record).is_some();
        record.at = None;
        record.copied_at = None;
    }
}
