//! Decodes GTID and `Previous_gtids` events, with or without tags. Layout with tags (since 8.3): MySQL's
//! `libs/mysql/serialization`.

use super::event::{Event, array, kind};
use mysql_ha_core::model::gtid::GtidSet;

/// The longest tag that MySQL accepts. Unit: bytes.
const MAX_TAG: usize = 32;

// The field ids in a tagged GTID event.
const FLAGS_FIELD: u64 = 0;
const UUID_FIELD: u64 = 1;
const NUMBER_FIELD: u64 = 2;
const TAG_FIELD: u64 = 3;

/// The position of the byte that gives the format of a `Previous_gtids` body.
pub(super) const FORMAT_OFFSET: usize = 7;
pub(super) const UNTAGGED_FORMAT: u8 = 0;
const TAGGED_FORMAT: u8 = 1;

/// A GTID without a tag.
pub(super) struct UntaggedGtid {
    pub(super) uuid: [u8; 16],
    pub(super) number: u64,
}

/// Returns the event's GTID, or `None` if it is not a valid GTID event.
pub(super) fn parse_gtid(event: &Event) -> Option<GtidSet> {
    match event.kind {
        kind::GTID => {
            let UntaggedGtid { uuid, number } = parse_untagged(&event.body)?;
            GtidSet::of_intervals([(format_uuid(&uuid), number, number)])
        }
        kind::GTID_TAGGED => parse_tagged(&event.body),
        _ => None,
    }
}

/// Decodes the body of an untagged GTID event. Returns `None` if it is too short.
pub(super) fn parse_untagged(body: &[u8]) -> Option<UntaggedGtid> {
    let mut reader = Reader { body, at: 0 };
    let _flags = reader.bytes::<1>()?;
    let uuid = reader.bytes()?;
    let number = reader.fixed_u64()?;
    Some(UntaggedGtid { uuid, number })
}

/// Decodes the body of a `Previous_gtids` event. Returns `None` if it is malformed.
///
/// It has a UUID count, then each UUID with an interval count and its half-open intervals. In the tagged format, the
/// UUID count's lowest and highest bytes are 1, and a tag follows each UUID.
pub(super) fn parse_previous_gtids(body: &[u8]) -> Option<GtidSet> {
    let with_tags = body.get(FORMAT_OFFSET) == Some(&TAGGED_FORMAT);
    let mut reader = Reader { body, at: 0 };

    let mut uuid_count = reader.fixed_u64()?;
    if with_tags {
        // Drop the highest and the lowest byte.
        uuid_count = (uuid_count << 8) >> 16;
    }

    let mut intervals = Vec::new();
    for _ in 0..uuid_count {
        let uuid = reader.bytes::<16>()?;
        let origin = if with_tags {
            reader.tagged_origin(&uuid)?
        } else {
            format_uuid(&uuid)
        };

        let interval_count = reader.fixed_u64()?;
        for _ in 0..interval_count {
            let first = reader.fixed_u64()?;
            let last = reader.fixed_u64()?.checked_sub(1)?;
            intervals.push(format!("{origin}:{first}-{last}"));
        }
    }

    let has_trailing_bytes = reader.at != body.len();
    if has_trailing_bytes {
        return None;
    }

    // Parse all intervals at once, because a union per interval takes quadratic time.
    intervals.join(",").parse().ok()
}

/// Decodes the body of a tagged GTID event. Returns `None` if it is malformed.
fn parse_tagged(body: &[u8]) -> Option<GtidSet> {
    let mut reader = Reader { body, at: 0 };
    let _version = reader.varint()?;
    let _size = reader.varint()?;
    let _last_mandatory_field = reader.varint()?;

    reader.expect_field(FLAGS_FIELD)?;
    let _flags = reader.varint()?;

    reader.expect_field(UUID_FIELD)?;
    let mut uuid = [0; 16];
    for byte in &mut uuid {
        *byte = u8::try_from(reader.varint()?).ok()?;
    }

    // The number is signed, and its lowest bit is the sign.
    reader.expect_field(NUMBER_FIELD)?;
    let signed_number = reader.varint()?;
    let is_negative = signed_number & 1 != 0;
    if is_negative {
        return None;
    }
    let number = signed_number >> 1;

    reader.expect_field(TAG_FIELD)?;
    let origin = reader.tagged_origin(&uuid)?;
    format!("{origin}:{number}").parse().ok()
}

/// A cursor in an event's body. Its methods return `None` if the body is too short or the value is invalid.
struct Reader<'a> {
    body: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let bytes = array(self.body, self.at)?;
        self.at += N;
        Some(bytes)
    }

    /// Reads a variable-length integer. The first byte's trailing 1 bits count the bytes that follow. The value starts
    /// above those bits and a separator bit.
    fn varint(&mut self) -> Option<u64> {
        let extra_bytes = self.body.get(self.at)?.trailing_ones();
        let length = extra_bytes as usize + 1;
        let encoded = self.body.get(self.at..self.at + length)?;
        self.at += length;

        let mut padded = [0; 16];
        padded[..length].copy_from_slice(encoded);

        // If all bits of the first byte are 1, there is no separator bit.
        let prefix_bits = (extra_bytes + 1).min(8);
        u64::try_from(u128::from_le_bytes(padded) >> prefix_bits).ok()
    }

    fn fixed_u64(&mut self) -> Option<u64> {
        self.bytes().map(u64::from_le_bytes)
    }

    /// Reads the id that precedes a field. Returns `None` unless it is `id`.
    fn expect_field(&mut self, id: u64) -> Option<()> {
        if self.varint()? == id { Some(()) } else { None }
    }

    /// Reads a tag. Returns `uuid:tag`, or only the UUID if the tag is empty.
    fn tagged_origin(&mut self, uuid: &[u8; 16]) -> Option<String> {
        let length = usize::try_from(self.varint()?).ok()?;
        if length > MAX_TAG {
            return None;
        }

        let end = self.at.checked_add(length)?;
        let tag = std::str::from_utf8(self.body.get(self.at..end)?).ok()?;
        self.at = end;

        if tag.is_empty() {
            return Some(format_uuid(uuid));
        }
        Some(format!("{}:{tag}", format_uuid(uuid)))
    }
}

/// Formats a UUID as MySQL does: five groups of lowercase hex digits.
pub(super) fn format_uuid(uuid: &[u8; 16]) -> String {
    let hex: Vec<String> = uuid.iter().map(|byte| format!("{byte:02x}")).collect();
    [&hex[..4], &hex[4..6], &hex[6..8], &hex[8..10], &hex[10..]]
        .map(|part| part.concat())
        .join("-")
}
