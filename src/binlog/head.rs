//! A file's first two events: the format description and the previous GTIDs.

use std::io::Read;

use super::event::{BinlogError, Event, HEADER, kind};
use super::origin;
use super::reader::Events;
use mysql_ha_core::model::gtid::GtidSet;

/// `LOG_EVENT_BINLOG_IN_USE_F`: set while the file is open, cleared on close or by crash recovery.
pub const IN_USE: u16 = 1;
/// Size of the fixed fields: binlog version, server version, creation time, header length.
const FIXED: usize = 2 + 50 + 4 + 1;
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
    let event = events
        .read_next()?
        .filter(|event| event.kind == kind::FORMAT_DESCRIPTION);
    let head = parse(&event.ok_or(BinlogError::Malformed {
        at: 4,
        why: "the format description event is missing",
    })?)?;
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
    let event = events
        .read_next()?
        .filter(|event| event.kind == kind::PREVIOUS_GTIDS && !event.truncated);
    let event = event.ok_or(BinlogError::Malformed {
        at: head.end,
        why: "the Previous_gtids event is missing",
    })?;
    let gtids =
        origin::parse_previous_gtids(&event.body).ok_or(event.malformed("cannot parse the Previous_gtids event"))?;
    Ok((event, gtids))
}

fn parse(event: &Event) -> Result<Head, BinlogError> {
    let body = &event.body;
    if body.len() <= FIXED || body[..2] != [4, 0] || usize::from(body[FIXED - 1]) != HEADER {
        return Err(event.malformed("the binlog format is not version 4"));
    }
    let text = String::from_utf8_lossy(&body[2..52]);
    let text = text.trim_end_matches('\0');
    if text.to_ascii_lowercase().contains("mariadb") {
        return Err(event.malformed("the binlog was written by MariaDB"));
    }
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    let mut next = || numbers.next().and_then(Result::ok);
    let (Some(major), Some(minor), Some(patch)) = (next(), next(), next()) else {
        return Err(event.malformed("invalid server version"));
    };
    // The last byte is the checksum algorithm of the following events.
    let checksums = match body.last() {
        Some(&CRC32) => true,
        Some(&NONE) => false,
        _ => return Err(event.malformed("unknown checksum algorithm")),
    };
    Ok(Head {
        version: (major, minor, patch),
        in_use: event.flags & IN_USE != 0,
        at_start: body[52..56] != [0; 4],
        checksums,
        end: event.end(),
    })
}
