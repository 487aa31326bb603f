//! Records the result of a comparison or a clone in `topology`.

use std::collections::{BTreeMap, BTreeSet};

use super::differences::compared_with;
use super::members::{entry, head_variants, of};
use super::overflow::{MAX_OBJECTS, OTHER_DEFINITIONS, OTHER_TABLES, is_overflow};
use super::unverified;
use super::variant::{Deviation, Kind, relation};
use crate::model::records::{CloneOrigin, Topology, Variants, Verification};
use crate::model::time::Wall;
use crate::model::unknown::UnknownFields;

/// The comparison of one member with the source.
pub struct Compared<'a> {
    /// The objects that differ. A definition must have another name than the rows of its table.
    pub differences: BTreeMap<String, Deviation>,
    /// The differing objects that an operator has accepted.
    pub accepted: BTreeSet<String>,
    /// Whether an object was compared in full.
    pub covers: Box<dyn Fn(&str) -> bool + 'a>,
    /// Whether all objects were compared in full.
    pub is_complete: bool,
}

impl Compared<'_> {
    fn has_unaccepted_difference(&self, object: &str) -> bool {
        self.differences.contains_key(object) && !self.accepted.contains(object)
    }

    /// Returns whether `object` was compared in full. Only a complete comparison covers the overflow entries.
    fn covers(&self, object: &str) -> bool {
        (self.covers)(object) && (self.is_complete || !is_overflow(object))
    }
}

/// Returns `topology` with the results of a comparison that began `at`, by member. The source is the primary, or a
/// standby's source.
pub fn recorded(topology: &Topology, results: &BTreeMap<&str, Compared<'_>>, at: &Wall) -> Topology {
    let mut next = topology.clone();

    // Drop the records of servers that are not members, except clones: those are recorded before they become members.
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
        // `entry` gives the primary a record even after a partial comparison.
        let primary = topology.writer().and_then(|primary| entry(&mut next, primary, &source));
        if let Some(primary) = primary
            && result.is_complete
        {
            mark_verified(primary, at);
        }

        if let Some(record) = entry(&mut next, name, &source) {
            if result.is_complete {
                mark_verified(record, at);
            }
            apply_result(record, result, &source);
            keep_agreements(record, name, topology, results, &source);
        }

        // The rows may have been repaired, or only moved to another table by `RENAME TABLE` or `EXCHANGE PARTITION`.
        let before = differing_rows(topology, name, &source);
        if !result.is_complete && !before.is_subset(&differing_rows(&next, name, &source)) {
            unverified::mark_outdated(&mut next, name, at);
        }
    }

    // A difference that was accepted on the primary while it was a replica now shows on the other members. It stays
    // accepted only if their results accept it too.
    if let Some(primary) = topology.writer().and_then(|name| next.verification.get_mut(name)) {
        for result in results.values() {
            primary
                .accepted
                .retain(|object| !result.has_unaccepted_difference(object));
        }
    }

    forget_settled(&mut next, &source);
    next
}

/// Returns the objects in which a member's rows differ from those of the `source`.
fn differing_rows(topology: &Topology, name: &str, source: &Variants) -> BTreeSet<String> {
    let mut differences = compared_with(topology, name, source);
    differences.retain(|_, kind| *kind != Kind::Definition);
    differences.into_keys().collect()
}

/// Notes in a member's record that all its data was compared `at` that time.
fn mark_verified(record: &mut Verification, at: &Wall) {
    // A long automatic comparison can end after a later manual one.
    record.at = record.at.take().max(Some(at.clone()));
    record.may_have_unlogged_writes = false;
    record.conflict.take_if(|conflict| conflict.at < *at);
    record.outdated_at.take_if(|outdated_at| *outdated_at <= *at);
}

/// Replaces what a member's record says about the compared objects with the new `result`.
fn apply_result(record: &mut Verification, result: &Compared<'_>, source: &Variants) {
    record
        .accepted
        .retain(|object| !result.covers(object) && !result.differences.contains_key(object));
    record.accepted.extend(result.accepted.iter().cloned());

    // An object that was compared in full has the source's variant, unless a difference was found.
    record.variants.retain(|object, _| !result.covers(object));
    for (object, token) in source {
        if result.covers(object) {
            record.variants.insert(object.clone(), token.clone());
        }
    }
    add_differences(record, source, result.differences.clone());
}

/// Adds differences from `source` to those that a record already has. Tables and definitions beyond [`MAX_OBJECTS`] are
/// combined under [`OTHER_TABLES`] and [`OTHER_DEFINITIONS`].
fn add_differences(record: &mut Verification, source: &Variants, differences: BTreeMap<String, Deviation>) {
    let mut overflow = BTreeMap::<&str, Deviation>::new();
    for (object, deviation) in differences {
        let is_definition = deviation.kind == Kind::Definition;
        let in_same_category = record
            .variants
            .values()
            .filter(|token| is_definition_token(token) == is_definition);
        let has_space = in_same_category.count() < MAX_OBJECTS;
        let is_already_named = record.variants.contains_key(&object) || record.accepted.contains(&object);

        if has_space || is_already_named {
            insert_variant(&mut record.variants, source, &object, deviation);
        } else {
            let name = if is_definition { OTHER_DEFINITIONS } else { OTHER_TABLES };
            overflow
                .entry(name)
                .and_modify(|combined| *combined = combined.and(deviation))
                .or_insert(deviation);
        }
    }

    for (name, deviation) in overflow {
        insert_variant(&mut record.variants, source, name, deviation);
    }
}

/// Returns whether `token` is a variant of a definition, rather than of rows.
fn is_definition_token(token: &String) -> bool {
    relation(Some(token), None) == Some(Kind::Definition)
}

/// Gives `object` a new token, which says that it differs from the source's variant by `deviation`.
fn insert_variant(variants: &mut Variants, source: &Variants, object: &str, mut deviation: Deviation) {
    // The part of the object that was not compared again may still differ as it did before.
    if let Some(earlier) = relation(variants.get(object), source.get(object)) {
        deviation.kind = deviation.kind.and(earlier);
    }
    variants.insert(object.to_owned(), deviation.token(source.get(object)));
}

/// Restores a member's old token for each object in which it differs as it did `before`, if it shared that token with a
/// member that was not compared this time. Each comparison creates new tokens, so the two would otherwise seem to
/// disagree.
fn keep_agreements(
    record: &mut Verification,
    name: &str,
    before: &Topology,
    results: &BTreeMap<&str, Compared<'_>>,
    source: &Variants,
) {
    let Some(earlier) = of(before, name) else { return };

    for (object, deviation) in &results[name].differences {
        let old_token = earlier.variants.get(object);
        let differs_as_before = relation(old_token, source.get(object)) == Some(deviation.kind);
        let is_shared = before.members.keys().filter(|other| *other != name).any(|other| {
            let was_compared = results.get(other.as_str()).is_some_and(|result| result.covers(object));
            let had_same_token = of(before, other).is_some_and(|theirs| theirs.variants.get(object) == old_token);
            !was_compared && had_same_token
        });
        if !differs_as_before || !is_shared {
            continue;
        }

        match old_token {
            Some(token) => record.variants.insert(object.clone(), token.clone()),
            None => record.variants.remove(object),
        };
    }
}

/// Removes from all records each object in which every one of them has the source's variant.
fn forget_settled(topology: &mut Topology, source: &Variants) {
    for (object, token) in source {
        let all_agree = topology
            .verification
            .values()
            .all(|record| record.variants.get(object) == Some(token));
        if all_agree {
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
    /// The donor's member name, or its address if it is not a member.
    pub donor: &'a str,
    /// When the clone started.
    pub began: Wall,
    /// The tables, each `schema.name`, that have rows on the primary and that the clone has left empty.
    pub omitted: &'a [String],
}

/// Returns `topology` with the result of a clone, or `None` if it has that already.
pub(crate) fn cloned(topology: &Topology, clone: &CompletedClone<'_>) -> Option<Topology> {
    if let Some(record) = topology.verification.get(clone.name)
        && record.server_uuid == clone.server_uuid
        && record.clone.as_ref().is_some_and(|known| known.began == clone.began)
    {
        return None;
    }

    let mut next = topology.clone();
    let source = head_variants(topology);
    let is_from_primary = topology.writer().is_some_and(|primary| primary == clone.donor);
    if is_from_primary {
        unverified::make_primary_the_reference(&mut next);
    }

    // `entry` gives the primary a record whoever the donor is, because a difference shows only between two records.
    let primary = topology.writer().and_then(|name| entry(&mut next, name, &source));
    if let Some(primary) = primary
        && is_from_primary
    {
        primary.copied_at = Some(clone.began.clone());
        primary.may_have_unlogged_writes = false;
        primary.conflict = None;
        primary.outdated_at = None;
    }

    let donor = match entry(&mut next, clone.donor, &source) {
        Some(record) => record.clone(),
        // The donor is not a member, so nothing is known about its data.
        None => Verification {
            server_uuid: clone.donor.to_owned(),
            ..Verification::default()
        },
    };
    let record = recipient_record(clone, donor, &source);
    next.verification.insert(clone.name.to_owned(), record);
    Some(next)
}

/// Returns the record of a clone's recipient. It has the donor's differences, and lacks the rows of the omitted tables.
fn recipient_record(clone: &CompletedClone<'_>, donor: Verification, source: &Variants) -> Verification {
    let mut record = Verification {
        server_uuid: clone.server_uuid.to_owned(),
        at: None,
        copied_at: unverified::known_at(&donor).cloned(),
        clone: Some(CloneOrigin {
            origin: donor.origin().to_owned(),
            began: clone.began.clone(),
            unknown: UnknownFields::default(),
        }),
        ..donor
    };

    let left_empty = Deviation {
        kind: Kind::MissingRows,
        // The start time distinguishes this clone's variants from any others.
        id: timestamp_as_id(&clone.began),
    };
    let differences = clone.omitted.iter().map(|table| (table.clone(), left_empty)).collect();
    add_differences(&mut record, source, differences);
    record
}

/// Reads the digits of a timestamp as one decimal number.
fn timestamp_as_id(time: &Wall) -> u64 {
    let mut id = 0_u64;
    for digit in time.0.bytes().filter(u8::is_ascii_digit) {
        id = id.wrapping_mul(10).wrapping_add(u64::from(digit - b'0'));
    }
    id
}
