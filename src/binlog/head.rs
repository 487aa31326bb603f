//! A file's first two events: the format description and the previous GTIDs.

use std::io::Read;
use std::ops::Range;

use super::event::{BinlogError, Event, HEADER, MAGIC, kind};
use super::origin;
use super::reader::Events;
use mysql_ha_core::model::gtid::GtidSet;

/// `LOG_EVENT_BINLOG_IN_USE_F`: set while the file is open, cleared on close or by crash recovery.
pub const IN_USE: u16 = 1;

// The positions of the fixed fields in the body of a format description event.
const BINLOG_VERSION: Range<usize> = 0..2;
const SERVER_VERSION: Range<usize> = 2..52;
const CREATION_TIME: Range<usize> = 52..56;
const HEADER_LENGTH: usize = 56;
/// Total size of the fixed fields.
const FIXED: usize = HEADER_LENGTH + 1;

/// `binlog_checksum=NONE`.
const NONE: u8 = 0;
/// `binlog_checksum=CRC32`.
const CRC32: u8 = 1;

/// The contents of the format description event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The version of the server that wrote it.
    pub version: (u16, u16, u16),
    /// The file has not been closed.
    pub in_use: bool,
    /// mysqld created the file at startup. Only then is the creation time set.
    pub at_start: bool,
    /// Whether the following events have checksums.
    pub checksums: bool,
    /// Where the first event ends.
    pub end: u64,
}

/// Reads the format description event.
///
/// # Errors
/// The file is not a MySQL binlog with checksums, or the event is incomplete.
pub fn read(file: impl Read, length: u64) -> Result<Head, BinlogError> {
    read_checksummed(&mut Events::open(file, length)?)
}

/// Like `read`, but leaves `events` at the second event.
pub(super) fn read_checksummed(events: &mut Events<impl Read>) -> Result<Head, BinlogError> {
    let head = read_any(events)?;
    if head.checksums {
        Ok(head)
    } else {
        Err(BinlogError::NoChecksums)
    }
}

/// Like `read_checksummed`, but accepts a file without checksums. For callers that only copy and never truncate.
pub(super) fn read_any(events: &mut Events<impl Read>) -> Result<Head, BinlogError> {
    // This event has a checksum even with `binlog_checksum=NONE`.
    let event = match events.read_next()? {
        Some(event) if event.kind == kind::FORMAT_DESCRIPTION => event,
        _ => {
            return Err(BinlogError::Malformed {
                at: MAGIC.len() as u64,
                why: "the format description event is missing",
            });
        }
    };

    let head = parse_format_description(&event)?;
    if !head.checksums {
        events.disable_checksums();
    }
    Ok(head)
}

/// Reads the event after `head`. Returns it with the GTIDs in earlier files.
pub(super) fn read_previous_gtids(
    events: &mut Events<impl Read>,
    head: &Head,
) -> Result<(Event, GtidSet), BinlogError> {
    let event = match events.read_next()? {
        Some(event) if event.kind == kind::PREVIOUS_GTIDS && !event.truncated => event,
        _ => {
            return Err(BinlogError::Malformed {
                at: head.end,
                why: "the Previous_gtids event is missing",
            });
        }
    };

    let Some(gtids) = origin::parse_previous_gtids(&event.body) else {
        return Err(event.malformed("cannot parse the Previous_gtids event"));
    };
    Ok((event, gtids))
}

fn parse_format_description(event: &Event) -> Result<Head, BinlogError> {
    let body = &event.body;
    let is_version_4 =
        body.len() > FIXED && body[BINLOG_VERSION] == 4_u16.to_le_bytes() && usize::from(body[HEADER_LENGTH]) == HEADER;
    if !is_version_4 {
        return Err(event.malformed("the binlog format is not version 4"));
    }

    let padded_version = String::from_utf8_lossy(&body[SERVER_VERSION]);
    let version_text = padded_version.trim_end_matches('\0');
    if version_text.to_ascii_lowercase().contains("mariadb") {
        return Err(event.malformed("the binlog was written by MariaDB"));
    }
    let Some(version) = parse_server_version(version_text) else {
        return Err(event.malformed("invalid server version"));
    };

    // The last byte is the checksum algorithm of the following events.
    let checksums = match body.last() {
        Some(&CRC32) => true,
        Some(&NONE) => false,
        _ => return Err(event.malformed("unknown checksum algorithm")),
    };

    Ok(Head {
        version,
        in_use: event.flags & IN_USE != 0,
        at_start: body[CREATION_TIME] != [0; 4],
        checksums,
        end: event.end(),
    })
}

/// Parses the three numbers at the start of a version such as `8.4.3-log`.
fn parse_server_version(text: &str) -> Option<(u16, u16, u16)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    let patch = numbers.next()?.parse().ok()?;
    Some((major, minor, patch))
}
