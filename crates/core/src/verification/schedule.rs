//! Decides when the agents compare the data themselves, and where a comparison continues
//! (`docs/internals/verify.md#the-automatic-comparison`).

use std::collections::{BTreeMap, BTreeSet};

use super::conflicts;
use super::differences::{compared_with, differences};
use super::members::{head_variants, of};
use super::overflow::is_overflow;
use super::state::is_compared;
use super::unverified::{is_delayed, known_at};
use crate::model::reason::Reason;
use crate::model::records::{Freshness, Pass, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Wall;

/// What to compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// All data.
    NewPass,
    /// What the pass in `topology.comparison` has left.
    RestOfPass,
    /// The definitions, and the tables that are known to differ. An operator may have repaired them.
    Recheck,
}

/// A comparison that is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Due {
    /// What to compare.
    pub work: Work,
    /// The members to compare with the primary, or with a standby's source.
    pub members: Vec<String>,
    /// Those of them for whose sake it runs.
    pub needed: Vec<String>,
    /// Some replica cannot be compared now. It would need a pass of its own later.
    pub leaves_out_replica: bool,
}

/// Returns the comparison that the cluster needs now, if any. One that began before `outdated_before` is too old.
pub fn due(snapshot: &ClusterSnapshot, outdated_before: &Wall) -> Option<Due> {
    let topology = snapshot.topology.record()?;
    let is_seeding = topology.standby().is_some_and(|link| link.seed.is_some());
    if topology.primary.is_none() || topology.draining || is_seeding || snapshot.has_pause_request() {
        return None;
    }

    let mut members: Vec<String> = topology.members.keys().cloned().collect();
    members.retain(|name| can_be_compared(snapshot, topology, name));

    let replicas = topology.members.keys().filter(|name| topology.writer() != Some(name));
    let leaves_out_replica = members.len() < replicas.count();

    let mut needed = members.clone();
    needed.retain(|name| needs_pass(topology, name, outdated_before));

    let work = if needed.is_empty() {
        needed.clone_from(&members);
        needed.retain(|name| !in_question(topology, name).is_empty());
        Work::Recheck
    } else if let Some(pass) = &topology.comparison
        && can_continue(topology, pass, &needed, outdated_before)
    {
        members.retain(|name| takes_part(topology, pass, name));
        needed.retain(|name| members.contains(name));
        Work::RestOfPass
    } else {
        // The source is read anyway, so every replica takes part.
        Work::NewPass
    };

    (!needed.is_empty()).then_some(Due {
        work,
        members,
        needed,
        leaves_out_replica,
    })
}

/// Returns whether a member replicates, and nobody is working on it.
fn can_be_compared(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> bool {
    let Some(agent) = snapshot.agents.get(name).map(|node| &node.record) else {
        return false;
    };
    let Some(server) = &agent.server else { return false };
    let Some(source) = &server.source else { return false };

    let is_replica = topology.writer().is_none_or(|primary| primary != name);
    let is_recorded_server = topology.members[name].server_uuid == server.server_uuid && !topology.is_detached(name);
    let keeps_up = source.io_running && source.sql_running && server.freshness != Freshness::Stalled;
    let is_left_alone = snapshot.maintenance_of(name).is_none() && agent.reason != Reason::Rebuilding;
    is_replica && is_recorded_server && server.healthy && keeps_up && is_left_alone && !is_delayed(snapshot, name)
}

/// Returns whether all of a member's data has to be compared.
fn needs_pass(topology: &Topology, name: &str, outdated_before: &Wall) -> bool {
    let is_outdated = of(topology, name).and_then(known_at) < Some(outdated_before);

    // Only a whole pass can clear the differences that are not recorded by name.
    let objects = in_question(topology, name);
    let has_only_unnamed = !objects.is_empty() && objects.iter().all(|object| is_overflow(object));

    !is_compared(topology, name) || is_outdated || has_only_unnamed
}

/// Returns the objects in which a member differs from the primary, or from the variants that count as right.
pub fn in_question(topology: &Topology, name: &str) -> BTreeSet<String> {
    let mut objects = differences(topology, name);
    objects.extend(compared_with(topology, name, &head_variants(topology)).into_keys());
    objects
}

fn takes_part(topology: &Topology, pass: &Pass, name: &str) -> bool {
    let member = topology.members.get(name);
    member.is_some_and(|member| pass.servers.contains_key(&member.server_uuid))
}

/// Returns whether `pass` can still verify members that are `unverified`. It survives a role change, because the tables
/// that it has read were compared on all of its servers.
fn can_continue(topology: &Topology, pass: &Pass, unverified: &[String], outdated_before: &Wall) -> bool {
    if topology.writer().is_some_and(|name| !takes_part(topology, pass, name)) {
        return false;
    }

    let mut participants = topology.members.keys().filter(|name| takes_part(topology, pass, name));
    if participants.any(|name| conflicts::of(topology, name).is_some_and(|conflict| conflict.at >= pass.began)) {
        return false;
    }

    let would_gain =
        |name: &String| takes_part(topology, pass, name) && of(topology, name).and_then(known_at) < Some(&pass.began);

    // A table that can never be compared must not keep a new pass from starting.
    if pass.has_read_all {
        return pass.began >= *outdated_before && unverified.iter().all(would_gain);
    }
    unverified.iter().any(would_gain)
}

/// Returns a new pass for `members` and the primary, which `began` then.
pub fn new_pass(topology: &Topology, members: &[String], began: Wall) -> Pass {
    let mut servers = BTreeMap::new();
    for name in members.iter().chain(topology.writer()) {
        if let Some(member) = topology.members.get(name) {
            servers.insert(member.server_uuid.clone(), BTreeSet::new());
        }
    }

    let last = topology.comparison.as_ref().map(|earlier| earlier.last.clone());
    Pass {
        began,
        servers,
        last: last.unwrap_or_default(),
        ..Pass::default()
    }
}
