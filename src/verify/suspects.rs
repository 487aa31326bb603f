//! Decides from the digests of successive rounds whether an item, such as a row or a definition, differs.
//!
//! A digest of `None` means that the server does not have the item.

use std::collections::BTreeMap;

use crate::mysql::checksum::reader::{Digests, Key, Query};
use mysql_ha_core::verification::Kind;

/// The number of consecutive rounds with unchanged digests that confirm a difference.
///
/// Three rounds prove a difference, unless the source changes and changes back between its reads. An item that does so
/// at random passes this many with a probability of at most one in a million.
pub(super) const CONFIRMATIONS: u32 = 10;

/// The number of consecutive rounds with the same count on both sides that show it to be equal. The member's second
/// reading then lies between two of the source's.
const EQUAL_COUNTS: u32 = 3;

/// An item in which a member differs, with its digest on each side.
pub(super) struct Mismatch {
    pub key: Key,
    pub on_source: Option<u64>,
    pub on_member: Option<u64>,
}

/// Returns how a member differs in a row with these unequal digests.
pub(super) fn row_kind(on_source: Option<u64>, on_member: Option<u64>) -> Kind {
    if on_member.is_none() {
        Kind::MissingRows
    } else if on_source.is_none() {
        Kind::ExtraRows
    } else {
        Kind::ChangedRows
    }
}

/// The result of a query on one member.
#[derive(Default)]
pub(super) struct Outcome {
    pub mismatches: Vec<Mismatch>,
    /// The items that kept changing, and were never seen to be equal.
    pub undecided: Vec<Key>,
}

/// The items of a query that have not been seen to be equal yet.
pub(super) struct Suspects {
    by_member: BTreeMap<usize, BTreeMap<Key, Suspect>>,
}

impl Suspects {
    /// Collects the items that are unequal in the first round, and that `is_wanted` accepts for the member.
    pub(super) fn find(
        source: &Digests,
        members: BTreeMap<usize, Digests>,
        query: &Query,
        is_wanted: impl Fn(usize, &Key, Kind) -> bool,
    ) -> Self {
        let mut by_member = BTreeMap::<usize, BTreeMap<Key, Suspect>>::new();

        for (member, digests) in members {
            for key in source.keys().chain(digests.keys()) {
                let on_source = source.get(key).copied();
                let on_member = digests.get(key).copied();
                if on_source == on_member || !is_wanted(member, key, row_kind(on_source, on_member)) {
                    continue;
                }

                let mut suspect = Suspect {
                    is_count: query.counts_rows,
                    ..Suspect::default()
                };
                suspect.observe([on_source, on_member]);
                by_member.entry(member).or_default().insert(key.clone(), suspect);
            }
        }
        Self { by_member }
    }

    /// Returns the members that need another round, because they have a suspect that is not confirmed yet.
    pub(super) fn undecided_members(&self) -> Vec<usize> {
        self.by_member
            .iter()
            .filter(|(_, suspects)| !suspects.values().all(Suspect::is_confirmed))
            .map(|(member, _)| *member)
            .collect()
    }

    /// Records the digests of a later round, and forgets the items that have turned out to be equal.
    pub(super) fn observe_round(&mut self, source: &Digests, members: &BTreeMap<usize, Digests>) {
        for (member, suspects) in &mut self.by_member {
            let Some(digests) = members.get(member) else {
                continue;
            };

            suspects.retain(|key, suspect| {
                let on_source = source.get(key).copied();
                let on_member = digests.get(key).copied();
                suspect.observe([on_source, on_member])
            });
        }
    }

    /// Confirms every suspect, because all servers were read at the same transaction.
    pub(super) fn confirm_all(&mut self) {
        for suspect in self.by_member.values_mut().flat_map(BTreeMap::values_mut) {
            suspect.stable_rounds = CONFIRMATIONS;
        }
    }

    /// Sorts the suspects into confirmed and undecided ones. A member without suspects has no entry in the result.
    pub(super) fn into_outcomes(self) -> BTreeMap<usize, Outcome> {
        let mut outcomes = BTreeMap::<usize, Outcome>::new();

        for (member, suspects) in self.by_member {
            for (key, suspect) in suspects {
                let outcome = outcomes.entry(member).or_default();
                if suspect.is_confirmed() {
                    outcome.mismatches.push(Mismatch {
                        key,
                        on_source: suspect.last_on_source,
                        on_member: suspect.last_on_member,
                    });
                } else {
                    outcome.undecided.push(key);
                }
            }
        }
        outcomes
    }
}

/// The digests so far of an item that has not been seen to be equal yet.
#[derive(Default)]
struct Suspect {
    /// The digests are numbers of rows. One that is too low keeps reaching the source's earlier ones.
    is_count: bool,
    seen_on_source: Vec<Option<u64>>,
    seen_on_member: Vec<Option<u64>>,
    last_on_source: Option<u64>,
    last_on_member: Option<u64>,
    /// In how many consecutive rounds the last two digests were read.
    stable_rounds: u32,
}

impl Suspect {
    /// Records the digests of a round. Returns whether the item is still a suspect, which it is until both sides have
    /// shown the same digest, even in different rounds. A count must be the same in [`EQUAL_COUNTS`] rounds in a row.
    fn observe(&mut self, [on_source, on_member]: [Option<u64>; 2]) -> bool {
        if !self.seen_on_source.contains(&on_source) {
            self.seen_on_source.push(on_source);
        }
        if !self.seen_on_member.contains(&on_member) {
            self.seen_on_member.push(on_member);
        }

        if on_source == self.last_on_source && on_member == self.last_on_member {
            self.stable_rounds += 1;
        } else {
            self.last_on_source = on_source;
            self.last_on_member = on_member;
            self.stable_rounds = 1;
        }

        if self.is_count {
            return on_source != on_member || self.stable_rounds < EQUAL_COUNTS;
        }

        let has_matched = self.seen_on_source.contains(&on_member) || self.seen_on_member.contains(&on_source);
        !has_matched
    }

    fn is_confirmed(&self) -> bool {
        self.stable_rounds >= CONFIRMATIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict on an item with these values on the source and the member: equal, differs, or neither yet.
    fn verdict(rounds: impl IntoIterator<Item = [u64; 2]>) -> Option<bool> {
        let mut suspect = Suspect::default();
        match rounds.into_iter().all(|values| suspect.observe(values.map(Some))) {
            true => suspect.is_confirmed().then_some(false),
            false => Some(true),
        }
    }

    #[test]
    fn a_counter_is_equal_once_both_sides_have_shown_one_value() {
        assert_eq!(verdict([[2, 1], [5, 3], [8, 5]]), Some(true));
        assert_eq!(verdict([[2, 4], [4, 6]]), Some(true));
        assert_eq!(verdict((0..100).map(|count| [2 * count, 2 * count + 1])), None);
    }

    #[test]
    fn a_count_that_trails_the_source_is_not_equal() {
        let stays_suspect = |rounds: &[[u64; 2]]| {
            let mut suspect = Suspect {
                is_count: true,
                ..Suspect::default()
            };
            rounds.iter().all(|counts| suspect.observe(counts.map(Some)))
        };
        assert!(stays_suspect(&[[3, 2], [4, 3], [5, 5], [7, 6], [7, 7], [8, 7]]));
        assert!(!stays_suspect(&[[3, 2], [3, 3], [3, 3], [3, 3]]));
    }

    #[test]
    fn only_unchanged_values_confirm_a_difference() {
        let unchanged = |rounds| std::iter::repeat_n([1, 2], rounds);
        assert_eq!(verdict(unchanged(9)), None);
        assert_eq!(verdict(unchanged(10)), Some(false));
        assert_eq!(verdict(unchanged(9).chain([[3, 2]]).chain(unchanged(9))), None);
    }
}
