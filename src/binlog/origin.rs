//! Decodes GTID and `Previous_gtids` events, with or without tags. Layout with tags (since 8.3): MySQL's
//! `libs/mysql/serialization`.

use super::event::{Event, kind};
use mysql_ha_core::model::gtid::GtidSet;

/// The longest tag that MySQL accepts. Unit: bytes.
const MAX_TAG: usize = 32;

/// Returns the event's GTID, or `None` if it is not a valid GTID event.
pub(super) fn parse_gtid(event: &Event) -> Option<GtidSet> {
    match event.kind {
        kind::GTID => {
            // Flags, UUID, number.
            let (uuid, number) = (
                array::<16>(&event.body, 1)?,
                u64::from_le_bytes(array(&event.body, 17)?),
            );
            GtidSet::of_intervals([(format_uuid(&uuid), number, number)])
        }
        kind::GTID_TAGGED => parse_tagged(&event.body),
        _ => None,
    }
}

/// Decodes `Previous_gtids`: a UUID count, then each UUID with an interval count and its half-open intervals. In the
/// tagged format, the first count's lowest and highest bytes are 1, and a tag follows each UUID.
pub(super) fn parse_previous_gtids(body: &[u8]) -> Option<GtidSet> {
    let first = u64::from_le_bytes(array(body, 0)?);
    let with_tags = first >> 56 == 1;
    let count = if with_tags { (first << 8) >> 16 } else { first };
    let mut reader = Reader { body, at: 8 };
    // Parsed in one pass, because a union per interval takes quadratic time.
    let mut entries = Vec::new();
    for _ in 0..count {
        let uuid = reader.bytes::<16>()?;
        let origin = if with_tags {
            reader.origin(&uuid)?
        } else {
            format_uuid(&uuid)
        };
        for _ in 0..u64::from_le_bytes(reader.bytes()?) {
            let (from, end) = (u64::from_le_bytes(reader.bytes()?), u64::from_le_bytes(reader.bytes()?));
            entries.push(format!("{origin}:{from}-{}", end.checked_sub(1)?));
        }
    }
    entries.join(",").parse().ok().filter(|_| reader.at == body.len())
}

/// Decodes a tagged GTID: version, size and last mandatory field id, then each field prefixed with its id.
fn parse_tagged(body: &[u8]) -> Option<GtidSet> {
    let mut reader = Reader { body, at: 0 };
    for _ in 0..3 {
        reader.number()?;
    }
    let _flags = reader.field(0)?.number()?;
    reader.field(1)?;
    let mut uuid = [0; 16];
    for byte in &mut uuid {
        *byte = u8::try_from(reader.number()?).ok()?;
    }
    // Signed: the lowest bit is the sign.
    let number = reader.field(2)?.number().filter(|number| number & 1 == 0)? >> 1;
    format!("{}:{number}", reader.field(3)?.origin(&uuid)?).parse().ok()
}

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
    fn number(&mut self) -> Option<u64> {
        let extra_bytes = self.body.get(self.at)?.trailing_ones();
        let mut bytes = [0; 16];
        let length = extra_bytes as usize + 1;
        bytes[..length].copy_from_slice(self.body.get(self.at..self.at + length)?);
        self.at += length;
        u64::try_from(u128::from_le_bytes(bytes) >> (extra_bytes + 1).min(8)).ok()
    }

    /// Reads a field's id, which must be `id`.
    fn field(&mut self, id: u64) -> Option<&mut Self> {
        (self.number()? == id).then_some(self)
    }

    /// Reads a tag. Returns `uuid:tag`, or only the UUID if the tag is empty.
    fn origin(&mut self, uuid: &[u8; 16]) -> Option<String> {
        let length = usize::try_from(self.number()?)
            .ok()
            .filter(|length| *length <= MAX_TAG)?;
        let tag = std::str::from_utf8(self.body.get(self.at..self.at.checked_add(length)?)?).ok()?;
        self.at += length;
        Some(if tag.is_empty() {
            format_uuid(uuid)
        } else {
            format!("{}:{tag}", format_uuid(uuid))
        })
    }
}

pub(super) fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at.checked_add(N)?)?.try_into().ok()
}

/// A UUID as MySQL writes it.
pub(super) fn format_uuid(uuid: &[u8; 16]) -> String {
    let hex: Vec<String> = uuid.iter().map(|byte| format!("{byte:02x}")).collect();
    [&hex[..4], &hex[4..6], &hex[6..8], &hex[8..10], &hex[10..]]
        .map(|part| part.concat())
        .join("-")
}
