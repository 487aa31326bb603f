//! Data that may differ although the GTIDs are equal (`docs/guides/verify.md#unverified-data`).
//!
//! A suspicion records its reason, and voids what was known before it. A member then counts as unverified until
//! `verify` has compared it, or it is a clone of one that counts. This changes what we report, and never a role.

use super::members::{entry, head, of};
use crate::model::message::Message;
use crate::model::records::{IneligibleKind, Topology, Variants, Verification};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Wall;
use crate::model::unverified::Unverified;

/// Returns when a member was last compared with the reference, or copied from it.
pub(super) fn known_at(record: &Verification) -> Option<&Wall> {
    record.at.as_ref().max(record.copied_at.as_ref())
}

fn is_known(topology: &Topology, name: &str) -> bool {
    of(topology, name).and_then(known_at).is_some()
}

/// Returns why a member may not have the data of the primary, or of a standby's source.
pub fn reason<'a>(topology: &'a Topology, name: &str) -> Option<&'a Unverified> {
    let (why, is_verified) = match topology.standby() {
        Some(link) => (&link.unverified, is_known(topology, name)),
        None => {
            let primary = head(topology)?;
            (
                &topology.unverified,
                name == primary || (is_known(topology, name) && is_known(topology, primary)),
            )
        }
    };
    if is_verified { None } else { why.as_ref() }
}

/// Describes the unverified replicas of a cluster that is not a standby.
pub fn finding(snapshot: &ClusterSnapshot) -> Option<Message> {
    let topology = snapshot
        .topology
        .record()
        .filter(|topology| topology.standby().is_none())?;
    let can_be_compared = |name: &&str| {
        let server = snapshot
            .agents
            .get(*name)
            .and_then(|agent| agent.record.server.as_ref());
        let is_delayed = server
            .iter()
            .flat_map(|it| &it.ineligible)
            .any(|it| it.kind == IneligibleKind::SourceDelay);
        !is_delayed && !topology.is_detached(name)
    };
    let members = topology.members.keys().map(String::as_str).filter(can_be_compared);
    let names: Vec<&str> = members.filter(|name| reason(topology, name).is_some()).collect();

    let why = reason(topology, names.first()?)?;
    let problem = format!("the data on {} is unverified, because {why}", names.join(", "));
    Some(Message::new(problem).with_hint("run 'mysql-ha-agent verify' once that session has ended"))
}

/// Returns why the logs may lack writes since `time`. A comparison or a clone from before then shows that they do not,
/// because a later suspicion would have voided it.
pub fn unlogged_since<'a>(topology: &'a Topology, time: Option<&Wall>) -> Option<&'a Unverified> {
    let mut known = topology
        .verification
        .values()
        .flat_map(|record| record.at.iter().chain(&record.copied_at));
    if known.any(|at| Some(at) <= time) {
        return None;
    }
    topology.unverified.as_ref()
}

/// Records a suspicion. It voids what was known before `since`, or everything without one.
pub(crate) fn suspect(topology: &mut Topology, why: Unverified, since: Option<&Wall>) {
    match topology.link.as_mut().filter(|link| link.standby) {
        Some(link) => link.unverified = Some(why),
        None => topology.unverified = Some(why),
    }
    void(topology, since);
}

fn void(topology: &mut Topology, since: Option<&Wall>) {
    for record in topology.verification.values_mut() {
        for time in [&mut record.at, &mut record.copied_at] {
            time.take_if(|time| since.is_none_or(|since| *time < *since));
        }
    }
}

/// Returns `topology` after a sign that `name`, as the primary, wrote without logging `at` that time. `None` if nothing
/// changes.
pub(crate) fn after_unlogged_write(topology: &Topology, name: &str, at: &Wall) -> Option<Topology> {
    let mut next = topology.clone();
    let member = name.to_owned();
    suspect(&mut next, Unverified::UnloggedWrites { member }, Some(at));
    if !is_known(&next, name) {
        mark_unreplicated(&mut next, name);
    }

    // A former primary and its successor must not keep replacing each other's reason.
    (topology.unverified.is_none() || next.verification != topology.verification).then_some(next)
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
    is_marked || (has_unverified_primary(topology) && is_known(topology, name))
}

fn has_unverified_primary(topology: &Topology) -> bool {
    topology.unverified.is_some() && topology.writer().is_some_and(|primary| !is_known(topology, primary))
}

/// Prepares to record a comparison with the primary, or a clone of it. If an unverified member has been promoted, what
/// is known of the others refers to its predecessor.
pub(super) fn make_primary_the_reference(topology: &mut Topology) {
    if !has_unverified_primary(topology) {
        return;
    }

    for record in topology.verification.values_mut() {
        record.may_have_unlogged_writes |= known_at(record).is_some();
    }
    void(topology, None);
}
