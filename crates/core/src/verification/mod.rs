//! What the cluster knows about its members' data, and what follows from it (`docs/guides/verify.md`).
//!
//! A comparison shows that two servers differ, not which one is right. `topology` therefore records each member's
//! variant of every object in question, and the member at fault is worked out from the current roles. That stays true
//! after a failover or a clone.

mod members;
mod recording;
pub mod unverified;
mod variant;

use std::collections::{BTreeMap, BTreeSet};

pub use self::members::of;
use self::members::{head, head_variants};
pub use self::recording::{Compared, MAX_OBJECTS, recorded};
pub(crate) use self::recording::{CompletedClone, cloned};
use self::variant::relation;
pub use self::variant::{Deviation, Kind};
use crate::model::message::Message;
use crate::model::records::{MemberState, Topology, Variants, Verification};

const GUIDE: &str = "docs/guides/verify.md#repair";

/// How wrong a member's data is. Each field counts objects, and outranks those after it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Weight {
    missing_or_changed_rows: usize,
    extra_rows: usize,
    definitions: usize,
}

/// How a member differs in each object.
type Differences = BTreeMap<String, Kind>;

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
fn compared_with(topology: &Topology, name: &str, other: &Variants) -> Differences {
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
fn faults(topology: &Topology, name: &str) -> Differences {
    compared_with(topology, name, &reference(topology))
}

fn affects_rows(differences: &Differences) -> bool {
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

/// Counts the objects in which a member's data is taken to be wrong, by the kind of difference.
pub(crate) fn weight(topology: &Topology, name: &str) -> Weight {
    let mut weight = Weight::default();
    for kind in faults(topology, name).values() {
        match kind {
            Kind::MissingRows | Kind::ChangedRows => weight.missing_or_changed_rows += 1,
            Kind::ExtraRows => weight.extra_rows += 1,
            Kind::Definition => weight.definitions += 1,
        }
    }
    weight
}

/// Returns whether the data of the member `name` is more wrong than that of `other`.
pub(crate) fn is_worse(topology: &Topology, name: &str, other: &str) -> bool {
    weight(topology, name) > weight(topology, other)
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

/// Describes what the promotion of `name` would lose, if its data is known to differ from the primary's.
pub fn loss(topology: &Topology, name: &str) -> Option<String> {
    let primary = head(topology)?;
    let objects = compared_with(topology, name, &of(topology, primary)?.variants);
    if objects.is_empty() {
        return None;
    }

    Some(format!(
        "{primary}'s version of {}, which differs on {name}",
        list(&objects)
    ))
}

/// Names a few objects, those with differing rows first.
fn list(differences: &Differences) -> String {
    const NAMED: usize = 3;

    let mut names: Vec<&str> = differences.keys().map(String::as_str).collect();
    names.sort_by_key(|name| (differences[*name] == Kind::Definition, recording::is_overflow(name)));

    if names.len() > NAMED {
        return format!("{} and {} more", names[..NAMED].join(", "), names.len() - NAMED);
    }
    names.join(", ")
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

/// Describes how a member's data is wrong, with hints on the repair. `None` if it is not known to be wrong.
pub fn finding(topology: &Topology, name: &str) -> Option<Message> {
    let faults = faults(topology, name);
    if faults.is_empty() {
        return None;
    }

    let primary = head(topology).unwrap_or("the primary");
    let other = match topology.standby() {
        Some(link) => link.remote.to_string(),
        None if name == primary => "all replicas".to_owned(),
        None => primary.to_owned(),
    };
    let problem = format!("its data differs from {other} in {}", list(&faults));
    if !affects_rows(&faults) {
        let hint = "run 'mysql-ha-agent verify', which shows how to repair or accept each difference";
        return Some(Message::new(problem).with_hint(hint).and("no row is known to differ"));
    }

    let RowRepair { repair, alternative } = row_repair(topology, name, primary);
    let alternative = alternative.unwrap_or_default();
    let message = if last_copies(topology, name).is_empty() {
        Message::new(problem)
            .with_hint(repair)
            .with_hint(alternative)
            .with_hint(format!("for a smaller repair, see {GUIDE}"))
    } else {
        Message::new(problem)
            .and(format!("it may have rows that {other} lacks"))
            .with_hint(format!("to keep those rows, see {GUIDE}"))
            .with_hint(format!("otherwise {repair}"))
            .with_hint(alternative)
    };
    Some(message)
}

/// The hints on how to repair a member whose rows differ.
struct RowRepair {
    repair: String,
    /// What to do if `repair` does not apply.
    alternative: Option<String>,
}

/// Returns the repair for a member whose rows differ, and any alternative. Each clone in them must pass
/// [`crate::recovery::gate`].
fn row_repair(topology: &Topology, name: &str, primary: &str) -> RowRepair {
    let durability = &topology.durability;
    let others = durability.sync.iter().filter(|other| *other != name).count();
    let commits_need_it = durability.requires_acks() && !durability.is_enough(others);
    let clone = if commits_need_it {
        "'mysql-ha-agent maintenance on --allow-degraded', 'rejoin --clone' and 'maintenance off'"
    } else {
        "'mysql-ha-agent rejoin --clone'"
    };

    if topology.standby().is_some() && affects_rows(&faults(topology, primary)) {
        let repair = "run 'mysql-ha-agent standby follow --clone' on the standby, which replaces its data";
        let alternative =
            "if the source cannot be cloned, start again from a dump (docs/guides/standby.md#from-a-dump)";
        RowRepair {
            repair: repair.to_owned(),
            alternative: Some(alternative.to_owned()),
        }
    } else if name == primary {
        let repair = format!("if the replicas are right, run 'mysql-ha-agent promote', and then {clone} on {name}");
        let alternative =
            format!("if {name} is right, run 'mysql-ha-agent rejoin --clone --from {name}' on each replica");
        RowRepair {
            repair,
            alternative: Some(alternative),
        }
    } else {
        RowRepair {
            repair: format!("run {clone} on {name}"),
            alternative: None,
        }
    }
}
