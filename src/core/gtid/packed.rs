//! A compact text form for GTID sets that would not fit into a ZooKeeper request.
//!
//! The form is `packed:UUID:TAG:NUMBERS,...`, where the tag may be empty. Each interval boundary is stored as its
//! distance from the previous one, in base 32 with the lowest digit first. All digits of a number but the last come
//! from the upper half of [`DIGITS`]. An interval typically takes 2 to 4 bytes, against about 20 in MySQL's form.

use super::{GtidSet, Interval, Origin, is_tag, is_uuid, normalise};

pub(super) const PREFIX: &str = "packed:";
const DIGITS: &[u8; 64] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz+/";
const BASE: u64 = 32;

impl GtidSet {
    /// Returns the packed text form. Deserialization accepts it; MySQL does not.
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
        PREFIX.to_owned() + &self.origins.iter().map(entry).collect::<Vec<_>>().join(",")
    }
}

/// Parses the text after [`PREFIX`]. Returns `None` if it is malformed.
pub(super) fn parse(entries: &str) -> Option<GtidSet> {
    let mut set = GtidSet::new();
    for entry in entries.split_terminator(',') {
        let (uuid, rest) = entry.split_once(':')?;
        let (tag, numbers) = rest.split_once(':')?;
        let valid_tag = tag.is_empty() || (is_tag(tag) && !tag.starts_with(|c: char| c.is_ascii_digit()));
        if !is_uuid(uuid) || !valid_tag || numbers.is_empty() {
            return None;
        }
        let origin = Origin { uuid: uuid.to_ascii_lowercase(), tag: tag.to_ascii_lowercase() };
        let intervals = set.origins.entry(origin).or_default();
        let (mut numbers, mut previous) = (numbers.as_bytes(), 0);
        while !numbers.is_empty() {
            let from = read_number(&mut numbers)?.checked_add(previous).filter(|from| *from > 0)?;
            let to = read_number(&mut numbers)?.checked_add(from).filter(|to| *to < u64::MAX)?;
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
