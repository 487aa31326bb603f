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

/// Both ends inclusive, as MySQL prints them.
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
            if !is_uuid(&uuid) || from == 0 || to < from || to == u64::MAX {
                return None;
            }
            let origin = Origin {
                uuid: uuid.to_ascii_lowercase(),
                tag: String::new(),
            };
            set.origins.entry(origin).or_default().push((from, to));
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
        let origin = Origin {
            uuid: uuid.to_ascii_lowercase(),
            tag: String::new(),
        };
        let intervals = self.origins.get(&origin).map_or(&[][..], Vec::as_slice);
        intervals
            .get(intervals.partition_point(|(_, to)| *to < number))
            .is_some_and(|(from, _)| *from <= number)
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

    /// Iterates over the individual GTIDs, formatted for `gtid_next`.
    pub fn each(&self) -> impl Iterator<Item = String> {
        let of = |origin: &Origin| match origin.tag.as_str() {
            "" => origin.uuid.clone(),
            tag => format!("{}:{tag}", origin.uuid),
        };
        self.origins.iter().flat_map(move |(origin, intervals)| {
            let of = of(origin);
            intervals
                .iter()
                .flat_map(|(from, to)| *from..=*to)
                .map(move |number| format!("{of}:{number}"))
        })
    }

    /// Returns whether `other` is a subset of this set.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        other.origins.iter().all(|(origin, wanted)| {
            let have = self.origins.get(origin).map_or(&[][..], Vec::as_slice);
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
            let removed = other.origins.get(origin).map_or(&[][..], Vec::as_slice);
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
        let others = self
            .origins
            .iter()
            .filter(|(origin, _)| !origin.uuid.eq_ignore_ascii_case(uuid));
        Self {
            origins: others
                .map(|(origin, intervals)| (origin.clone(), intervals.clone()))
                .collect(),
        }
    }

    /// Returns this UUID's GTIDs, tagged or not.
    #[must_use]
    pub fn of_server(&self, uuid: &str) -> Self {
        let own = self
            .origins
            .iter()
            .filter(|(origin, _)| origin.uuid.eq_ignore_ascii_case(uuid));
        Self {
            origins: own
                .map(|(origin, intervals)| (origin.clone(), intervals.clone()))
                .collect(),
        }
    }

    /// Returns every GTID up to the last one of each origin.
    #[must_use]
    pub fn without_gaps(&self) -> Self {
        let whole =
            |(origin, intervals): (&Origin, &Vec<Interval>)| Some((origin.clone(), vec![(1, intervals.last()?.1)]));
        Self {
            origins: self.origins.iter().filter_map(whole).collect(),
        }
    }

    /// Returns the subset that consists of the first `limit` intervals.
    #[must_use]
    pub fn first_intervals(&self, mut limit: usize) -> Self {
        let origins = self.origins.iter().map_while(|(origin, intervals)| {
            let taken = limit.min(intervals.len());
            limit -= taken;
            (taken > 0).then(|| (origin.clone(), intervals[..taken].to_vec()))
        });
        Self {
            origins: origins.collect(),
        }
    }
}

/// Sorts and merges overlapping and adjacent intervals.
fn normalise(intervals: &mut Vec<Interval>) {
    // The stable sort merges already sorted runs in linear time.
    intervals.sort();
    let mut merged: Vec<Interval> = Vec::with_capacity(intervals.len());
    for &(from, to) in intervals.iter() {
        match merged.last_mut() {
            Some(last) if from <= last.1.saturating_add(1) => last.1 = last.1.max(to),
            _ => merged.push((from, to)),
        }
    }
    *intervals = merged;
}

/// Subtracts one normalised list from another in a single pass over both.
fn subtract_intervals(from: &[Interval], mut removed: &[Interval]) -> Vec<Interval> {
    let mut left = Vec::new();
    for &(start, end) in from {
        let mut next = start;
        while let [(a, b), rest @ ..] = removed
            && *a <= end
        {
            if *a > next {
                left.push((next, *a - 1));
            }
            next = next.max(b.saturating_add(1));
            if *b > end {
                // It may overlap the next interval too.
                break;
            }
            removed = rest;
        }
        if next <= end {
            left.push((next, end));
        }
    }
    left
}

impl FromStr for GtidSet {
    type Err = GtidParseError;

    fn from_str(text: &str) -> Result<Self, GtidParseError> {
        let fail = |why| GtidParseError {
            text: text.chars().take(200).collect(),
            why,
        };
        let mut set = Self::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let mut tokens = part.split(':').map(str::trim);
            let uuid = tokens.next().unwrap_or_default().to_ascii_lowercase();
            if !is_uuid(&uuid) {
                return Err(fail("each entry must start with a UUID"));
            }
            let mut current = set
                .origins
                .entry(Origin {
                    uuid: uuid.clone(),
                    tag: String::new(),
                })
                .or_default();
            let mut intervals = 0;
            for token in tokens {
                if token.starts_with(|c: char| c.is_ascii_digit()) {
                    let interval = parse_interval(token).ok_or_else(|| fail("expected 'n' or 'n-m' with 1 ≤ n ≤ m"))?;
                    current.push(interval);
                    intervals += 1;
                } else if is_tag(token) {
                    let origin = Origin {
                        uuid: uuid.clone(),
                        tag: token.to_ascii_lowercase(),
                    };
                    current = set.origins.entry(origin).or_default();
                } else {
                    return Err(fail("expected an interval or a tag"));
                }
            }
            if intervals == 0 {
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
    (1..=32).contains(&text.len()) && text.bytes().all(|b| b == b'_' || b.is_ascii_alphanumeric())
}

fn parse_interval(text: &str) -> Option<Interval> {
    let (from, to) = text.split_once('-').unwrap_or((text, text));
    let (from, to) = (from.trim().parse().ok()?, to.trim().parse().ok()?);
    (1 <= from && from <= to && to < u64::MAX).then_some((from, to))
}

impl fmt::Display for GtidSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (origin, intervals)) in self.origins.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{}", origin.uuid)?;
            if !origin.tag.is_empty() {
                write!(f, ":{}", origin.tag)?;
            }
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
        let entry = |(origin, intervals): (&Origin, &Vec<Interval>)| {
            let mut text = format!("{}:{}:", origin.uuid, origin.tag);
            let mut previous = 0;
            for &(from, to) in intervals {
                write_number(&mut text, from - previous);
                write_number(&mut text, to - from);
                previous = to;
            }
            text
        };
        PACKED_PREFIX.to_owned() + &self.origins.iter().map(entry).collect::<Vec<_>>().join(",")
    }
}

/// Parses the text after [`PACKED_PREFIX`]. Returns `None` if it is malformed.
fn parse_packed(entries: &str) -> Option<GtidSet> {
    let mut set = GtidSet::new();
    for entry in entries.split_terminator(',') {
        let (uuid, rest) = entry.split_once(':')?;
        let (tag, numbers) = rest.split_once(':')?;
        let valid_tag = tag.is_empty() || (is_tag(tag) && !tag.starts_with(|c: char| c.is_ascii_digit()));
        if !is_uuid(uuid) || !valid_tag || numbers.is_empty() {
            return None;
        }
        let origin = Origin {
            uuid: uuid.to_ascii_lowercase(),
            tag: tag.to_ascii_lowercase(),
        };
        let intervals = set.origins.entry(origin).or_default();
        let (mut numbers, mut previous) = (numbers.as_bytes(), 0);
        while !numbers.is_empty() {
            let from = read_number(&mut numbers)?
                .checked_add(previous)
                .filter(|from| *from > 0)?;
            let to = read_number(&mut numbers)?
                .checked_add(from)
                .filter(|to| *to < u64::MAX)?;
            intervals.push((from, to));
            previous = to;
        }
    }
    set.origins.values_mut().for_each(normalise);
    Some(set)
}

fn write_number(text: &mut String, mut number: u64) {
    while number >= BASE {
        text.push(char::from(DIGITS[(BASE + number % BASE) as usize]));
        number /= BASE;
    }
    text.push(char::from(DIGITS[number as usize]));
}

fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    let (mut number, mut weight) = (0, 1);
    loop {
        let digit = u64::from(match *bytes.split_off_first()? {
            byte @ b'0'..=b'9' => byte - b'0',
            byte @ b'A'..=b'Z' => byte - b'A' + 10,
            byte @ b'a'..=b'z' => byte - b'a' + 36,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        });
        number = (digit % BASE).checked_mul(weight)?.checked_add(number)?;
        if digit < BASE {
            return Some(number);
        }
        weight = weight.checked_mul(BASE)?;
    }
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
