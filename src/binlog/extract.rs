//! Locates transactions in a binlog and reports how the file began and ended. Used to save errant transactions.
//!
//! Unlike [`super::tail`], this does not need to understand a transaction, which is copied verbatim. It only identifies
//! agent heartbeats.

use std::io::Read;

use super::event::{BinlogError, kind};
use super::heartbeat::Changes;
use super::reader::Events;
use super::{head, origin};
use mysql_ha_core::model::gtid::GtidSet;

/// Information from a file's first two events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preamble {
    /// mysqld created the file at startup, not by rotation.
    pub at_start: bool,
    /// The GTIDs in earlier files.
    pub previous: GtidSet,
    /// The offset at which transactions start.
    pub head: u64,
}

/// A transaction's location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    pub at: u64,
    pub end: u64,
    pub gtid: GtidSet,
    /// Whether the caller requested it.
    pub wanted: bool,
    /// Whether it contains only an agent heartbeat.
    pub heartbeat: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanResult {
    /// The wanted transactions in the order of the file.
    pub wanted: Vec<Extent>,
    /// The unbroken run of wanted transactions at the end of the file.
    pub suffix: GtidSet,
    /// The file was closed by a clean shutdown or a rotation.
    pub closed: bool,
    /// `wanted` was truncated at the limit.
    pub truncated: bool,
}

/// Reads the file's first two events.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn read_preamble(file: impl Read, length: u64) -> Result<Preamble, BinlogError> {
    parse_preamble(&mut Events::open(file, length)?)
}

fn parse_preamble(events: &mut Events<impl Read>) -> Result<Preamble, BinlogError> {
    let head = head::read_any(events)?;
    let (event, previous) = head::read_previous_gtids(events, &head)?;
    Ok(Preamble {
        at_start: head.at_start,
        previous,
        head: event.end(),
    })
}

/// Finds up to `max_count` of the `wanted` transactions. `schema` is the heartbeat schema.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn read(
    file: impl Read,
    length: u64,
    wanted: &GtidSet,
    schema: &str,
    max_count: usize,
) -> Result<ScanResult, BinlogError> {
    let mut events = Events::open(file, length)?;
    parse_preamble(&mut events)?;
    let mut result = ScanResult {
        wanted: Vec::new(),
        suffix: GtidSet::new(),
        closed: false,
        truncated: false,
    };
    let (mut current, mut changes): (Option<Extent>, _) = (None, Changes::Nothing);
    while let Some(event) = events.read_next()? {
        result.closed = matches!(event.kind, kind::STOP | kind::ROTATE);
        if result.closed || matches!(event.kind, kind::GTID | kind::GTID_TAGGED | kind::ANONYMOUS_GTID) {
            result.push(current.take(), max_count);
        }
        match event.kind {
            kind::GTID | kind::GTID_TAGGED => {
                let gtid = origin::parse_gtid(&event).ok_or(event.malformed("invalid GTID"))?;
                let wanted = wanted.contains(&gtid);
                changes = Changes::Nothing.and(&event, schema);
                current = Some(Extent {
                    at: event.at,
                    end: event.end(),
                    gtid,
                    wanted,
                    heartbeat: false,
                });
            }
            // An anonymous transaction cannot be wanted, so it breaks the suffix.
            kind::ANONYMOUS_GTID => result.suffix = GtidSet::new(),
            _ => {
                if let Some(current) = &mut current {
                    current.end = event.end();
                    changes = changes.and(&event, schema);
                    current.heartbeat = changes == Changes::Heartbeat;
                }
            }
        }
    }
    result.push(current, max_count);
    Ok(result)
}

impl ScanResult {
    fn push(&mut self, extent: Option<Extent>, max_count: usize) {
        let Some(extent) = extent else { return };
        if !extent.wanted {
            self.suffix = GtidSet::new();
            return;
        }
        self.suffix = self.suffix.union(&extent.gtid);
        match self.wanted.len() < max_count {
            true => self.wanted.push(extent),
            false => self.truncated = true,
        }
    }
}
