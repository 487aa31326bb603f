//! `gtid_base`: a long GTID set that is stored once, so that `lease` and `agents/<name>` need not repeat it
//! (`docs/reference/zookeeper.md#the-gtid-base`).
//!
//! Only the stored form of a record is abbreviated. Decisions always see whole sets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::records::{AgentRecord, Lease};

/// The record of `gtid_base`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GtidBases {
    /// The base for new records.
    pub current: GtidBase,
    /// The base before that. Records refer to it until they are written again.
    pub previous: Option<GtidBase>,
}

/// A set that other sets are stored relative to. It says nothing about what any server has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GtidBase {
    /// Never used for another set.
    pub id: String,
    /// The set.
    pub gtids: GtidSet,
}

/// The field `gtid_base` of an abbreviated record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abbreviation {
    /// See [`GtidBase::id`].
    pub id: String,
    /// For each abbreviated field, the GTIDs of the base that it lacks. The field itself has those outside the base.
    pub except: BTreeMap<String, GtidSet>,
}

/// A record whose GTID sets can be abbreviated.
pub trait Abbreviable {
    /// Returns the sets that grow with the cluster's history, with the names of their fields.
    fn long_sets(&mut self) -> Vec<(&'static str, &mut GtidSet)>;
}

impl Abbreviable for Lease {
    fn long_sets(&mut self) -> Vec<(&'static str, &mut GtidSet)> {
        vec![("watermark", &mut self.watermark)]
    }
}

impl Abbreviable for AgentRecord {
    fn long_sets(&mut self) -> Vec<(&'static str, &mut GtidSet)> {
        let Some(server) = &mut self.server else {
            return Vec::new();
        };

        let mut sets = vec![("executed", &mut server.executed), ("retrieved", &mut server.retrieved)];
        if let Some(rehearsals) = &mut server.rehearsals {
            sets.push(("purged", &mut rehearsals.source.purged));
        }
        sets
    }
}

impl GtidBases {
    /// Returns the base with this `id`, if it is one of the two.
    #[must_use]
    pub fn find(&self, id: &str) -> Option<&GtidBase> {
        std::iter::once(&self.current)
            .chain(&self.previous)
            .find(|base| base.id == id)
    }
}

impl GtidBase {
    /// Returns the number of intervals in which `set` differs from this base.
    #[must_use]
    pub fn distance(&self, set: &GtidSet) -> usize {
        set.subtract(&self.gtids).interval_count() + self.gtids.subtract(set).interval_count()
    }

    /// Takes this base out of each set of `record` that gets shorter by it. Returns `None` if none does.
    pub fn abbreviate(&self, record: &mut impl Abbreviable) -> Option<Abbreviation> {
        let mut except = BTreeMap::new();
        for (field, set) in record.long_sets() {
            let extra = set.subtract(&self.gtids);
            let lacking = self.gtids.subtract(set);
            if extra.interval_count() + lacking.interval_count() < set.interval_count() {
                *set = extra;
                except.insert(field.to_owned(), lacking);
            }
        }

        if except.is_empty() {
            return None;
        }
        Some(Abbreviation {
            id: self.id.clone(),
            except,
        })
    }

    /// Undoes [`Self::abbreviate`].
    ///
    /// # Panics
    /// If `abbreviation` refers to another base.
    pub fn expand(&self, record: &mut impl Abbreviable, abbreviation: &Abbreviation) {
        assert_eq!(self.id, abbreviation.id, "another base would falsify the sets");

        for (field, set) in record.long_sets() {
            if let Some(lacking) = abbreviation.except.get(field) {
                *set = self.gtids.subtract(lacking).union(set);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Abbreviable for GtidSet {
        fn long_sets(&mut self) -> Vec<(&'static str, &mut GtidSet)> {
            vec![("set", self)]
        }
    }

    fn sets(max_intervals: usize) -> impl Strategy<Value = GtidSet> {
        let interval = (0..20u8, 1..30u64, 0..10u64)
            .prop_map(|(server, first, more)| (format!("00000000-0000-0000-0000-{server:012}"), first, first + more));
        proptest::collection::vec(interval, 0..max_intervals).prop_map(|all| GtidSet::of_intervals(all).unwrap())
    }

    proptest! {
        #[test]
        fn an_abbreviated_set_is_a_subset_and_expands_to_the_whole(gtids in sets(40), gained in sets(5), lost in sets(5)) {
            let whole = gtids.union(&gained).subtract(&lost);
            let base = GtidBase { id: "a".into(), gtids };

            let mut stored = whole.clone();
            if let Some(abbreviation) = base.abbreviate(&mut stored) {
                // A reader that ignores the base must not see a transaction that the server lacks.
                prop_assert!(whole.contains(&stored));
                base.expand(&mut stored, &abbreviation);
            }
            prop_assert_eq!(stored, whole);
        }
    }
}
