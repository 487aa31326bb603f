//! GTID sets, the only way in which replication positions are compared.
//!
//! The text form follows the MySQL manual, "GTID Sets": `uuid:1-5:7,uuid:tag:1-3`. Tags exist since 8.3, and
//! `uuid:1-3:tag:1-5` lists both kinds in one entry. Binary log names and offsets are not comparable, because they
//! differ between servers that have the same transactions.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The source of a GTID: a server or group UUID, and an optional tag.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Origin {
    uuid: String,
    tag: String,
}

impl Origin {
    /// Creates an origin in lowercase, because MySQL ignores the case of both parts.
    fn new(uuid: &str, tag: &str) -> Self {
        Self {
            uuid: uuid.to_ascii_lowercase(),
            tag: tag.to_ascii_lowercase(),
        }
    }

    fn untagged(uuid: &str) -> Self {
        Self::new(uuid, "")
    }
}

/// Writes `uuid` or `uuid:tag`.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.uuid)?;
        if !self.tag.is_empty() {
            write!(f, ":{}", self.tag)?;
        }
        Ok(())
    }
}

/// The longest tag that MySQL accepts.
const MAX_TAG_LENGTH: usize = 32;
/// How many characters of the input a [`GtidParseError`] quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// The first and last number of a range of transactions. Both ends are inclusive, as MySQL prints them.
type Interval = (u64, u64);

/// A set of GTIDs. The intervals of an origin are sorted, disjoint and not adjacent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct GtidSet {
    origins: BTreeMap<Origin, Vec<Interval>>,
}

/// Text that is not a GTID set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not a GTID set: {why}")]
pub struct GtidParseError {
    text: String,
    why: &'static str,
}

impl GtidSet {
    /// The empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether no transaction is in the set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    /// Returns whether any GTID in the set has a tag.
    #[must_use]
    pub fn has_tags(&self) -> bool {
        self.origins.keys().any(|origin| !origin.tag.is_empty())
    }

    /// Builds an untagged set from `(uuid, first, last)` intervals. Returns `None` if any is invalid.
    #[must_use]
    pub fn of_intervals(intervals: impl IntoIterator<Item = (String, u64, u64)>) -> Option<Self> {
        let mut set = Self::new();
        for (uuid, from, to) in intervals {
            if !is_uuid(&uuid) || !is_valid_interval(from, to) {
                return None;
            }
            set.intervals_mut(Origin::untagged(&uuid)).push((from, to));
        }

        set.origins.values_mut().for_each(normalise);
        Some(set)
    }

    /// Returns all possible untagged GTIDs of `server_uuid`. Empty if that is not a UUID.
    #[must_use]
    pub fn all_of(server_uuid: &str) -> Self {
        // The largest number of a GTID is 2^63 - 2.
        format!("{server_uuid}:1-{}", i64::MAX - 1).parse().unwrap_or_default()
    }

    /// Returns whether the set contains the untagged GTID `uuid:number`.
    #[must_use]
    pub fn includes(&self, uuid: &str, number: u64) -> bool {
        let intervals = self.intervals(&Origin::untagged(uuid));

        // Only the first interval that does not end before `number` can contain it.
        let index = intervals.partition_point(|(_, to)| *to < number);
        intervals.get(index).is_some_and(|(from, _)| *from <= number)
    }

    /// Returns the number of transactions, at most `u64::MAX`.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.origins
            .values()
            .flatten()
            .map(|(from, to)| to - from + 1)
            .fold(0, u64::saturating_add)
    }

    /// Returns the number of intervals, which determines the length of the text.
    #[must_use]
    pub fn interval_count(&self) -> usize {
        self.origins.values().map(Vec::len).sum()
    }

    /// Iterates over the individual GTIDs, formatted for `gtid_next`.
    pub fn each(&self) -> impl Iterator<Item = String> {
        self.origins.iter().flat_map(|(origin, intervals)| {
            let numbers = intervals.iter().flat_map(|(from, to)| *from..=*to);
            numbers.map(move |number| format!("{origin}:{number}"))
        })
    }

    /// Returns whether `other` is a subset of this set.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        other.origins.iter().all(|(origin, wanted)| {
            let have = self.intervals(origin);
            subtract_intervals(wanted, have).is_empty()
        })
    }

    /// Returns the GTIDs that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut all = self.clone();
        for (origin, intervals) in &other.origins {
            let entry = all.origins.entry(origin.clone()).or_default();
            let new = subtract_intervals(intervals, entry);
            if !new.is_empty() {
                entry.extend(new);
                normalise(entry);
            }
        }
        all
    }

    /// Returns the GTIDs that are not in `other`.
    #[must_use]
    pub fn subtract(&self, other: &Self) -> Self {
        let mut rest = Self::new();
        for (origin, intervals) in &self.origins {
            let removed = other.intervals(origin);
            let left = subtract_intervals(intervals, removed);
            if !left.is_empty() {
                rest.origins.insert(origin.clone(), left);
            }
        }
        rest
    }

    /// Returns the GTIDs that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.subtract(&self.subtract(other))
    }

    /// Returns the set without this UUID's GTIDs, tagged or not.
    #[must_use]
    pub fn of_others(&self, uuid: &str) -> Self {
        self.filter_origins(|origin| !origin.uuid.eq_ignore_ascii_case(uuid))
    }

    /// Returns this UUID's GTIDs, tagged or not.
    #[must_use]
    pub fn of_server(&self, uuid: &str) -> Self {
        self.filter_origins(|origin| origin.uuid.eq_ignore_ascii_case(uuid))
    }

    /// Returns every GTID up to the last one of each origin.
    #[must_use]
    pub fn without_gaps(&self) -> Self {
        let mut filled = Self::new();
        for (origin, intervals) in &self.origins {
            if let Some(&(_, last)) = intervals.last() {
                filled.origins.insert(origin.clone(), vec![(1, last)]);
            }
        }
        filled
    }

    /// Returns each origin's GTIDs from number 1 up to the first one that is missing.
    #[must_use]
    pub fn before_first_gap(&self) -> Self {
        let mut prefix = Self::new();
        for (origin, intervals) in &self.origins {
            if let Some(&(1, last)) = intervals.first() {
                prefix.origins.insert(origin.clone(), vec![(1, last)]);
            }
        }
        prefix
    }

    /// Returns the subset that consists of the first `limit` intervals.
    #[must_use]
    pub fn first_intervals(&self, limit: usize) -> Self {
        let mut subset = Self::new();
        let mut remaining = limit;

        for (origin, intervals) in &self.origins {
            let taken = remaining.min(intervals.len());
            if taken == 0 {
                break;
            }
            subset.origins.insert(origin.clone(), intervals[..taken].to_vec());
            remaining -= taken;
        }
        subset
    }

    /// Returns the GTIDs whose origin satisfies `keep`.
    fn filter_origins(&self, keep: impl Fn(&Origin) -> bool) -> Self {
        let mut subset = Self::new();
        for (origin, intervals) in &self.origins {
            if keep(origin) {
                subset.origins.insert(origin.clone(), intervals.clone());
            }
        }
        subset
    }

    /// Returns the intervals of `origin`, which are empty if the set has no GTID from it.
    fn intervals(&self, origin: &Origin) -> &[Interval] {
        self.origins.get(origin).map_or(&[], Vec::as_slice)
    }

    /// Returns the intervals of `origin`, and adds the origin if necessary. The caller must [`normalise`] them.
    fn intervals_mut(&mut self, origin: Origin) -> &mut Vec<Interval> {
        self.origins.entry(origin).or_default()
    }
}

/// Sorts and merges overlapping and adjacent intervals.
fn normalise(intervals: &mut Vec<Interval>) {
    // The stable sort merges already sorted runs in linear time.
    intervals.sort();

    let mut merged: Vec<Interval> = Vec::with_capacity(intervals.len());
    for &(from, to) in intervals.iter() {
        match merged.last_mut() {
            Some((_, last_end)) if from <= last_end.saturating_add(1) => *last_end = to.max(*last_end),
            _ => merged.push((from, to)),
        }
    }
    *intervals = merged;
}

/// Subtracts one normalised list from another in a single pass over both.
fn subtract_intervals(from: &[Interval], mut removed: &[Interval]) -> Vec<Interval> {
    let mut remaining = Vec::new();
    for &(start, end) in from {
        // The first number of this interval that has been neither kept nor removed.
        let mut next = start;

        while let Some(&(removed_start, removed_end)) = removed.first()
            && removed_start <= end
        {
            if removed_start > next {
                remaining.push((next, removed_start - 1));
            }
            next = next.max(removed_end.saturating_add(1));

            if removed_end > end {
                // This removed interval may overlap the next interval of `from` too.
                break;
            }
            removed = &removed[1..];
        }

        if next <= end {
            remaining.push((next, end));
        }
    }
    remaining
}

impl FromStr for GtidSet {
    type Err = GtidParseError;

    fn from_str(text: &str) -> Result<Self, GtidParseError> {
        let fail = |why| GtidParseError {
            text: text.chars().take(MAX_QUOTED_CHARS).collect(),
            why,
        };

        let mut set = Self::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let mut tokens = entry.split(':').map(str::trim);
            let uuid = tokens.next().unwrap_or_default();
            if !is_uuid(uuid) {
                return Err(fail("each entry must start with a UUID"));
            }

            // An interval belongs to the last tag before it, if there is one.
            let mut intervals = set.intervals_mut(Origin::untagged(uuid));
            let mut has_interval = false;
            for token in tokens {
                if starts_with_digit(token) {
                    let interval = parse_interval(token).ok_or_else(|| fail("expected 'n' or 'n-m' with 1 ≤ n ≤ m"))?;
                    intervals.push(interval);
                    has_interval = true;
                } else if is_tag(token) {
                    intervals = set.intervals_mut(Origin::new(uuid, token));
                } else {
                    return Err(fail("expected an interval or a tag"));
                }
            }
            if !has_interval {
                return Err(fail("each entry needs at least one interval"));
            }
        }

        set.origins.retain(|_, intervals| !intervals.is_empty());
        set.origins.values_mut().for_each(normalise);
        Ok(set)
    }
}

/// Returns whether `text` has the form of a server UUID.
pub fn is_uuid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        })
}

fn is_tag(text: &str) -> bool {
    (1..=MAX_TAG_LENGTH).contains(&text.len()) && text.bytes().all(|byte| byte == b'_' || byte.is_ascii_alphanumeric())
}

fn starts_with_digit(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_digit())
}

/// Parses `n` or `n-m`. Returns `None` if that is not a valid interval.
fn parse_interval(text: &str) -> Option<Interval> {
    let (from, to) = text.split_once('-').unwrap_or((text, text));
    let from = from.trim().parse().ok()?;
    let to = to.trim().parse().ok()?;
    is_valid_interval(from, to).then_some((from, to))
}

fn is_valid_interval(from: u64, to: u64) -> bool {
    1 <= from && from <= to && to < u64::MAX
}

impl fmt::Display for GtidSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (origin, intervals)) in self.origins.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{origin}")?;

            for (from, to) in intervals {
                if from == to {
                    write!(f, ":{from}")?;
                } else {
                    write!(f, ":{from}-{to}")?;
                }
            }
        }
        Ok(())
    }
}

impl Serialize for GtidSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for GtidSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        match text.strip_prefix(PACKED_PREFIX) {
            Some(entries) => parse_packed(entries).ok_or_else(|| serde::de::Error::custom("invalid packed GTID set")),
            None => text.parse().map_err(serde::de::Error::custom),
        }
    }
}

/// Starts the compact text form for GTID sets that would not fit into a ZooKeeper request.
///
/// The form is `packed:UUID:TAG:NUMBERS,...`, where the tag may be empty. Each interval boundary is stored as its
/// distance from the previous one, in base 32 with the lowest digit first. All digits of a number but the last come
/// from the upper half of [`DIGITS`]. An interval typically takes 2 to 4 bytes, against about 20 in MySQL's form.
const PACKED_PREFIX: &str = "packed:";
const DIGITS: &[u8; 64] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz+/";
const BASE: u64 = 32;

impl GtidSet {
    /// Returns the compact text form that starts with `packed:`. Deserialization accepts it; MySQL does not.
    #[must_use]
    pub fn to_packed(&self) -> String {
        let mut entries = Vec::new();
        for (origin, intervals) in &self.origins {
            let mut entry = format!("{}:{}:", origin.uuid, origin.tag);
            let mut previous_end = 0;
            for &(from, to) in intervals {
                write_number(&mut entry, from - previous_end);
                write_number(&mut entry, to - from);
                previous_end = to;
            }
            entries.push(entry);
        }

        PACKED_PREFIX.to_owned() + &entries.join(",")
    }
}

/// Parses the text after [`PACKED_PREFIX`]. Returns `None` if it is malformed.
fn parse_packed(entries: &str) -> Option<GtidSet> {
    let mut set = GtidSet::new();
    for entry in entries.split_terminator(',') {
        let (uuid, rest) = entry.split_once(':')?;
        let (tag, numbers) = rest.split_once(':')?;
        let valid_tag = tag.is_empty() || (is_tag(tag) && !starts_with_digit(tag));
        if !is_uuid(uuid) || !valid_tag || numbers.is_empty() {
            return None;
        }

        let intervals = set.intervals_mut(Origin::new(uuid, tag));
        let mut digits = numbers.as_bytes();
        let mut previous_end = 0;
        while !digits.is_empty() {
            let from = read_number(&mut digits)?.checked_add(previous_end)?;
            let to = read_number(&mut digits)?.checked_add(from)?;
            if !is_valid_interval(from, to) {
                return None;
            }
            intervals.push((from, to));
            previous_end = to;
        }
    }

    set.origins.values_mut().for_each(normalise);
    Some(set)
}

/// Appends `number` in the encoding that [`PACKED_PREFIX`] describes.
fn write_number(text: &mut String, mut number: u64) {
    while number >= BASE {
        text.push(char::from(DIGITS[(BASE + number % BASE) as usize]));
        number /= BASE;
    }
    text.push(char::from(DIGITS[number as usize]));
}

/// Consumes one number that [`write_number`] wrote. Returns `None` if it is malformed, truncated or too large.
fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut weight = 1;
    loop {
        let digit = digit_value(*bytes.split_off_first()?)?;
        number = (digit % BASE).checked_mul(weight)?.checked_add(number)?;

        let is_last_digit = digit < BASE;
        if is_last_digit {
            return Some(number);
        }
        weight = weight.checked_mul(BASE)?;
    }
}

/// Returns the position of `byte` in [`DIGITS`], or `None` if it is not a digit.
fn digit_value(byte: u8) -> Option<u64> {
    let value = match byte {
        b'0'..=b'9' => byte - b'0',
        b'A'..=b'Z' => byte - b'A' + 10,
        b'a'..=b'z' => byte - b'a' + 36,
        b'+' => 62,
        b'/' => 63,
        _ => return None,
    };
    Some(u64::from(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const A: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
    const B: &str = "4e11fa47-71ca-11e1-9e33-c80aa9429562";

    fn set(text: &str) -> GtidSet {
        text.replace('A', A).replace('B', B).parse().unwrap()
    }

    #[test]
    fn parses_mysql_output() {
        assert_eq!(set("A:1-5:7,\nB:3").to_string(), format!("{A}:1-5:7,{B}:3"));
        assert_eq!(set("A:1-3:4-5:5-9"), set("A:1-9"));
        assert_eq!(set("A:1-3:tag:1-5:7"), set("A:1-3").union(&set("A:tag:1-5:7")));
        assert!(set("").is_empty());
        assert_eq!(
            format!("{}:1", A.to_ascii_uppercase()).parse::<GtidSet>().unwrap(),
            set("A:1")
        );
    }

    #[test]
    fn rejects_invalid_sets() {
        for text in [
            "A",
            "A:",
            "A:0",
            "A:5-1",
            "A:x y",
            "nonsense:1",
            "A:1-18446744073709551615",
        ] {
            assert!(text.replace('A', A).parse::<GtidSet>().is_err(), "{text}");
        }
    }

    #[test]
    fn unordered_intervals_are_accepted_and_validated() {
        let intervals = [(7, 9), (1, 5), (5, 6)].map(|(from, to)| (A.to_ascii_uppercase(), from, to));
        assert_eq!(GtidSet::of_intervals(intervals), Some(set("A:1-9")));
        for (uuid, from, to) in [("x", 1, 1), (A, 0, 1), (A, 2, 1), (A, 1, u64::MAX)] {
            assert_eq!(
                GtidSet::of_intervals([(uuid.to_owned(), from, to)]),
                None,
                "{uuid}:{from}-{to}"
            );
        }
    }

    #[test]
    fn tag_is_a_separate_origin() {
        assert!(!set("A:1-9").contains(&set("A:tag:1")));
        assert_eq!(set("A:1-3:tag:1-5").subtract(&set("A:1-9")), set("A:tag:1-5"));
    }

    fn any_set() -> impl Strategy<Value = GtidSet> {
        proptest::collection::vec((0..2usize, 0..2usize, 1..40u64, 0..6u64), 0..8).prop_map(|parts| {
            let mut all = GtidSet::new();
            for (uuid, tag, from, length) in parts {
                all = all.union(&set(&format!(
                    "{}{}:{from}-{}",
                    ["A", "B"][uuid],
                    ["", ":t"][tag],
                    from + length
                )));
            }
            all
        })
    }

    #[test]
    fn the_first_gap_can_be_at_number_1() {
        assert_eq!(set("A:1-4:6-9,B:2-9").before_first_gap(), set("A:1-4"));
    }

    #[test]
    fn handles_50_000_intervals() {
        let every_other =
            |first: u64| set(&(0..50_000).fold("A".to_owned(), |text, n| text + &format!(":{}", first + 2 * n)));
        let (odd, even, all) = (every_other(1), every_other(2), set("A:1-100000"));
        assert_eq!(odd.union(&even), all);
        assert_eq!(all.subtract(&odd), even);
        assert_eq!(odd.subtract(&even), odd);
        assert!(odd.contains(&odd) && !odd.contains(&even));
        assert_eq!(odd.union(&set("B:1")).first_intervals(2), set("A:1:3"));
    }

    proptest! {
        #[test]
        fn operations_match_those_on_single_gtids(a in any_set(), b in any_set()) {
            let each = |set: &GtidSet| set.each().collect::<std::collections::BTreeSet<_>>();
            prop_assert_eq!(each(&a.subtract(&b)), &each(&a) - &each(&b));
            prop_assert_eq!(each(&a.union(&b)), &each(&a) | &each(&b));
        }

        #[test]
        fn packing_round_trips(a in any_set(), large in 1..i64::MAX) {
            for a in [a.union(&set(&format!("A:{large}"))), a] {
                prop_assert_eq!(parse_packed(&a.to_packed()[PACKED_PREFIX.len()..]), Some(a));
            }
        }

        #[test]
        fn unpacking_garbage_gives_a_valid_set_or_none(digits in "[0-9A-Za-z+/ ]{0,9}/{0,14}[0-9A-F]{0,3}") {
            if let Some(set) = parse_packed(&format!("{A}::{digits}")) {
                prop_assert_eq!(set.to_string().parse(), Ok(set));
            }
        }

        #[test]
        fn algebra_of_sets(a in any_set(), b in any_set()) {
            let union = a.union(&b);
            prop_assert!(union.contains(&a) && union.contains(&b));
            prop_assert_eq!(union.count(), a.count() + b.subtract(&a).count());
            prop_assert!(a.subtract(&b).union(&b) == union);
            prop_assert_eq!(a.contains(&b), b.subtract(&a).is_empty());
            prop_assert_eq!(&a.to_string().parse::<GtidSet>().unwrap(), &a);
            for number in 1..50 {
                let one = GtidSet::of_intervals([(A.to_owned(), number, number)]).unwrap();
                prop_assert_eq!(a.includes(A, number), a.contains(&one));
            }
        }
    }
}
