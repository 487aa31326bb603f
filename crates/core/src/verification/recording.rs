//! Records the result of a comparison or a clone in `topology`.

use std::collections::{BTreeMap, BTreeSet};

use super::members::{entry, head_variants, of};
use super::unverified;
use super::variant::{Deviation, Kind, relation};
use crate::model::records::{CloneOrigin, Topology, Variants, Verification};
use crate::model::time::Wall;

/// How many tables, and how many definitions, are recorded by name for one member. Every client reads `topology`.
pub const MAX_OBJECTS: usize = 20;

/// These stand for the objects beyond [`MAX_OBJECTS`]. Only a comparison of everything clears them.
const OTHER_TABLES: &str = "(others)";
const OTHER_DEFINITIONS: &str = "(other definitions)";

pub(super) fn is_overflow(object: &str) -> bool {
    object == OTHER_TABLES || object == OTHER_DEFINITIONS
}

/// The comparison of one member with the source.
pub struct Compared<'a> {
    /// The objects that differ. A definition must have another name than the rows of its table.
    pub differences: BTreeMap<String, Deviation>,
    /// Those of them that an operator has accepted.
    pub accepted: BTreeSet<String>,
    /// Whether an object was compared in full.
    pub covers: Box<dyn Fn(&str) -> bool + 'a>,
    /// Whether everything was.
    pub is_complete: bool,
}

impl Compared<'_> {
    fn covers(&self, object: &str) -> bool {
        if is_overflow(object) {
            self.is_complete
        } else {
            (self.covers)(object)
        }
    }
}

/// Returns `topology` with the results of a comparison that began `at`, by member. The source is the primary, or a
/// standby's source.
pub fn recorded(topology: &Topology, results: &BTreeMap<&str, Compared<'_>>, at: &Wall) -> Topology {
    let mut next = topology.clone();
    // A clone is recorded before its server becomes a member.
    next.verification
        .retain(|name, record| of(topology, name).is_some() || record.clone.is_some());
    let source = if topology.writer().is_some() {
        head_variants(topology)
    } else {
        Variants::new()
    };
    if results.values().any(|result| result.is_complete) {
        unverified::make_primary_the_reference(&mut next);
    }

    for (name, result) in results {
        for name in [*name].into_iter().chain(topology.writer().map(String::as_str)) {
            if let Some(record) = entry(&mut next, name, &source)
                && result.is_complete
            {
                record.at = Some(at.clone());
                record.may_have_unlogged_writes = false;
            }
        }

        let Some(record) = entry(&mut next, name, &source) else {
            continue;
        };
        record
            .accepted
            .retain(|object| !result.covers(object) && !result.differences.contains_key(object));
        record.accepted.extend(result.accepted.iter().cloned());
        record.variants.retain(|object, _| !result.covers(object));
        record
            .variants
            .extend(source.clone().into_iter().filter(|(object, _)| result.covers(object)));
        add(record, &source, result.differences.clone());
        keep_agreements(record, name, topology, results, &source);
    }

    // What was accepted for the primary as a replica now shows on the other members.
    if let Some(primary) = topology.writer().and_then(|name| next.verification.get_mut(name)) {
        let is_rejected = |object: &String| {
            results
                .values()
                .any(|result| result.differences.contains_key(object) && !result.accepted.contains(object))
        };
        primary.accepted.retain(|object| !is_rejected(object));
    }
    forget_settled(&mut next, &source);
    next
}

/// Adds differences from `source` to those that a record already has.
fn add(record: &mut Verification, source: &Variants, differences: BTreeMap<String, Deviation>) {
    let mut overflow = BTreeMap::<&str, Deviation>::new();
    for (object, deviation) in differences {
        let is_definition = deviation.kind == Kind::Definition;
        let is_alike = |token: &&String| (relation(Some(token), None) == Some(Kind::Definition)) == is_definition;
        let has_space = record.variants.values().filter(is_alike).count() < MAX_OBJECTS;
        if has_space || record.variants.contains_key(&object) || record.accepted.contains(&object) {
            insert(&mut record.variants, source, &object, deviation);
        } else {
            let name = if is_definition { OTHER_DEFINITIONS } else { OTHER_TABLES };
            overflow
                .entry(name)
                .and_modify(|sum| *sum = sum.and(deviation))
                .or_insert(deviation);
        }
    }

    for (name, deviation) in overflow {
        insert(&mut record.variants, source, name, deviation);
    }
}

fn insert(variants: &mut Variants, source: &Variants, object: &str, mut deviation: Deviation) {
    // What was not compared again may still differ as it did.
    if let Some(earlier) = relation(variants.get(object), source.get(object)) {
        deviation.kind = deviation.kind.and(earlier);
    }
    variants.insert(object.to_owned(), deviation.token(source.get(object)));
}

/// Lets a member that still differs as `before` keep agreeing with the members that this run has not looked at.
fn keep_agreements(
    record: &mut Verification,
    name: &str,
    before: &Topology,
    results: &BTreeMap<&str, Compared<'_>>,
    source: &Variants,
) {
    let Some(earlier) = of(before, name) else { return };
    for (object, deviation) in &results[name].differences {
        let old = earlier.variants.get(object);
        let is_shared = before.members.keys().filter(|other| *other != name).any(|other| {
            let is_unseen = results.get(other.as_str()).is_none_or(|result| !result.covers(object));
            is_unseen && of(before, other).is_some_and(|theirs| theirs.variants.get(object) == old)
        });
        if is_shared && relation(old, source.get(object)) == Some(deviation.kind) {
            record.variants.remove(object);
            record.variants.extend(old.map(|token| (object.clone(), token.clone())));
        }
    }
}

/// An object is no longer in question once all members agree on it.
fn forget_settled(topology: &mut Topology, source: &Variants) {
    for (object, token) in source {
        if topology
            .verification
            .values()
            .all(|record| record.variants.get(object) == Some(token))
        {
            for record in topology.verification.values_mut() {
                record.variants.remove(object);
                record.accepted.remove(object);
            }
        }
    }
}

/// A clone that has ended.
pub(crate) struct CompletedClone<'a> {
    /// The recipient's member name.
    pub name: &'a str,
    /// Its new UUID.
    pub server_uuid: &'a str,
    pub donor: &'a str,
    pub began: Wall,
    /// The tables, each `schema.name`, that have rows on the primary and that the clone has left empty.
    pub omitted: &'a [String],
}

/// Returns `topology` with the result of a clone, or `None` if it has that already.
pub(crate) fn cloned(topology: &Topology, clone: &CompletedClone<'_>) -> Option<Topology> {
    let current = topology
        .verification
        .get(clone.name)
        .filter(|record| record.server_uuid == clone.server_uuid);
    if current
        .and_then(|record| record.clone.as_ref())
        .is_some_and(|known| known.began == clone.began)
    {
        return None;
    }

    let mut next = topology.clone();
    let source = head_variants(topology);
    let is_from_primary = topology.writer().is_some_and(|primary| primary == clone.donor);
    if is_from_primary {
        unverified::make_primary_the_reference(&mut next);
    }
    // A difference shows only between two records.
    if let Some(primary) = topology.writer().and_then(|name| entry(&mut next, name, &source))
        && is_from_primary
    {
        primary.copied_at = Some(clone.began.clone());
        primary.may_have_unlogged_writes = false;
    }

    // A copy has its original's faults.
    let unknown = Verification {
        server_uuid: clone.donor.to_owned(),
        ..Verification::default()
    };
    let donor = entry(&mut next, clone.donor, &source).map_or(unknown, |record| record.clone());
    let mut record = Verification {
        server_uuid: clone.server_uuid.to_owned(),
        at: None,
        copied_at: unverified::known_at(&donor).cloned(),
        clone: Some(CloneOrigin {
            origin: donor.origin().to_owned(),
            began: clone.began.clone(),
        }),
        ..donor
    };

    // The time tells this clone's variants from any others.
    let digits = clone.began.0.bytes().filter(u8::is_ascii_digit);
    let id = digits.fold(0_u64, |id, digit| {
        id.wrapping_mul(10).wrapping_add(u64::from(digit - b'0'))
    });
    let empty = Deviation {
        kind: Kind::MissingRows,
        id,
    };
    add(
        &mut record,
        &source,
        clone.omitted.iter().map(|table| (table.clone(), empty)).collect(),
    );

    next.verification.insert(clone.name.to_owned(), record);
    Some(next)
}
