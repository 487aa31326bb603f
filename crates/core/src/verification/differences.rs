//! Works out from the recorded variants which members are wrong, and how wrong.

use std::collections::{BTreeMap, BTreeSet};

use super::members::{head, head_variants, of};
use super::variant::{Kind, relation};
use super::{conflicts, unverified};
use crate::model::records::{MemberState, Topology, Variants, Verification};

/// Ends the name under which the rows of a MEMORY table are recorded.
pub const IN_MEMORY: &str = " (in memory)";

/// Orders the members by their data, best first. Each field outranks those after it. The numbers count objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    missing_or_changed_rows: usize,
    is_suspected: bool,
    extra_rows: usize,
    definitions: usize,
}

/// How a member differs in each object.
pub(super) type Differences = BTreeMap<String, Kind>;

/// Returns the variants that count as right. They are the primary's, except where the replicas outvote it. On a standby
/// they are those of its source, which has no tokens, so the result is empty.
fn reference(topology: &Topology) -> Variants {
    if topology.standby().is_some() {
        return Variants::new();
    }

    let primary = head_variants(topology);
    let replicas: Vec<&Verification> = topology
        .members
        .keys()
        .filter(|name| head(topology) != Some(name))
        .filter_map(|name| of(topology, name))
        .collect();
    let replica_objects = replicas.iter().flat_map(|record| record.variants.keys());

    let mut reference = Variants::new();
    for object in primary.keys().chain(replica_objects) {
        let right_variant = match outvoting(&replicas, object, primary.get(object)) {
            Some(replica) => replica.variants.get(object),
            None => primary.get(object),
        };
        if let Some(variant) = right_variant {
            reference.insert(object.clone(), variant.clone());
        }
    }
    reference
}

/// Returns a replica that is taken to be right about `object`, against the `primary`'s variant. It has rows that the
/// primary lacks, an independent witness agrees with it, and no replica agrees with the primary.
fn outvoting<'a>(replicas: &[&'a Verification], object: &str, primary: Option<&String>) -> Option<&'a Verification> {
    const MIN_WITNESSES: usize = 2;

    if count_witnesses(replicas, object, primary) > 0 {
        return None;
    }

    let best = replicas
        .iter()
        .max_by_key(|record| count_witnesses(replicas, object, record.variants.get(object)))?;
    let variant = best.variants.get(object);
    if count_witnesses(replicas, object, variant) < MIN_WITNESSES {
        return None;
    }

    let is_intended = best.accepted.contains(object);
    if is_intended || !may_have_extra_rows(variant, primary) {
        return None;
    }
    Some(best)
}

/// Counts the independent replicas that have this `variant` of `object`. Clones of one server count once, because they
/// share its faults and any that cloning causes.
fn count_witnesses(replicas: &[&Verification], object: &str, variant: Option<&String>) -> usize {
    let origins: BTreeSet<&str> = replicas
        .iter()
        .filter(|record| record.variants.get(object) == variant)
        .map(|record| record.origin())
        .collect();
    origins.len()
}

/// Returns whether the variant `one` may have rows that `other` lacks.
fn may_have_extra_rows(one: Option<&String>, other: Option<&String>) -> bool {
    matches!(relation(one, other), Some(Kind::ExtraRows | Kind::ChangedRows))
}

/// Returns whether an operator has accepted that this member and the primary differ in `object`.
pub fn is_accepted(topology: &Topology, name: &str, object: &str) -> bool {
    let is_accepted_on = |member: &str| of(topology, member).is_some_and(|record| record.accepted.contains(object));
    is_accepted_on(name) || head(topology).is_some_and(is_accepted_on)
}

/// Returns how a member differs from `other`, without what has been accepted.
pub(super) fn compared_with(topology: &Topology, name: &str, other: &Variants) -> Differences {
    let Some(Verification { variants, .. }) = of(topology, name) else {
        return Differences::new();
    };

    let mut differences = Differences::new();
    for object in variants.keys().chain(other.keys()) {
        if is_accepted(topology, name, object) {
            continue;
        }
        if let Some(kind) = relation(variants.get(object), other.get(object)) {
            differences.insert(object.clone(), kind);
        }
    }
    differences
}

/// Returns how a member differs from the variants that count as right, without what has been accepted.
pub(super) fn faults(topology: &Topology, name: &str) -> Differences {
    compared_with(topology, name, &reference(topology))
}

pub(super) fn affects_rows(differences: &Differences) -> bool {
    differences.values().any(|kind| *kind != Kind::Definition)
}

/// Returns the objects in which a member's data is taken to be wrong.
pub(crate) fn differences(topology: &Topology, name: &str) -> BTreeSet<String> {
    faults(topology, name).into_keys().collect()
}

/// Returns whether a member's data is taken to be wrong.
pub fn differs(topology: &Topology, name: &str) -> bool {
    !faults(topology, name).is_empty()
}

/// Returns whether a member's rows are taken to be wrong, or are not the primary's.
pub(crate) fn rows_differ(topology: &Topology, name: &str) -> bool {
    affects_rows(&faults(topology, name)) || affects_rows(&compared_with(topology, name, &head_variants(topology)))
}

/// Returns a member's rank by what is known about its data, without suspicions.
fn known_rank(topology: &Topology, name: &str) -> Rank {
    let mut rank = Rank::default();
    for kind in faults(topology, name).values() {
        match kind {
            Kind::MissingRows | Kind::ChangedRows => rank.missing_or_changed_rows += 1,
            Kind::ExtraRows => rank.extra_rows += 1,
            Kind::Definition => rank.definitions += 1,
        }
    }
    rank
}

/// Returns a member's rank as a candidate or a donor.
pub(crate) fn rank(topology: &Topology, name: &str) -> Rank {
    Rank {
        is_suspected: is_suspected(topology, name),
        ..known_rank(topology, name)
    }
}

/// Returns whether there is a reason to think that a member's data differs, which no comparison has settled.
pub(super) fn is_suspected(topology: &Topology, name: &str) -> bool {
    conflicts::of(topology, name).is_some() || unverified::reason(topology, name).is_some()
}

/// Returns whether the data of the member `name` is known to be more wrong than that of `other`.
pub(crate) fn is_worse(topology: &Topology, name: &str, other: &str) -> bool {
    known_rank(topology, name) > known_rank(topology, other)
}

/// Returns the objects in which a member is known to lack rows of the primary, or their latest values.
///
/// This holds even if the replicas outvote the primary, because only an operator may give up its rows. MEMORY tables do
/// not count, because the primary loses those rows too when it fails. A standby leader has no rows of its own.
pub(super) fn lacking(topology: &Topology, name: &str) -> Differences {
    if topology.standby().is_some() {
        return Differences::new();
    }

    let mut differences = compared_with(topology, name, &head_variants(topology));
    differences
        .retain(|object, kind| matches!(kind, Kind::MissingRows | Kind::ChangedRows) && !object.ends_with(IN_MEMORY));
    differences
}

/// Returns the objects in which a member is known to have only a part of the primary's rows.
pub(crate) fn incomplete_objects(topology: &Topology, name: &str) -> Vec<String> {
    let mut differences = compared_with(topology, name, &head_variants(topology));
    differences.retain(|_, kind| *kind == Kind::MissingRows);
    differences.into_keys().collect()
}

/// Returns the objects in which a member may have rows that the primary lacks (on a standby, that its source lacks).
/// Accepted differences count too. Another replica is not a safe copy: it is not compared with this one, and may be
/// erased next.
pub(crate) fn last_copies(topology: &Topology, name: &str) -> Vec<String> {
    let Some(Verification { variants, .. }) = of(topology, name) else {
        return Vec::new();
    };
    let source = if topology.standby().is_some() {
        Variants::new()
    } else {
        head_variants(topology)
    };

    let objects: BTreeSet<&String> = variants.keys().chain(source.keys()).collect();
    objects
        .into_iter()
        .filter(|object| may_have_extra_rows(variants.get(*object), source.get(*object)))
        .cloned()
        .collect()
}

/// Returns whether a replica gets no reads, because another replica with better data has them.
pub(crate) fn withholds_reads(topology: &Topology, name: &str) -> bool {
    let primary = head(topology);
    if primary == Some(name) {
        return false;
    }

    topology.members.iter().any(|(other, member)| {
        let is_readable_replica = primary != Some(other) && member.state == MemberState::Read;
        is_readable_replica && !member.non_sync && is_worse(topology, name, other)
    })
}
