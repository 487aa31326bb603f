//! Locates transactions in a binlog and reports how the file began and ended. Used to save errant transactions, and
//! after a shutdown.
//!
//! Unlike [`super::tail`], this does not need to understand a transaction, which is copied verbatim. It only identifies
//! agent heartbeats.

use std::io::Read;

use super::event::{BinlogError, Event, kind};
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
    /// Whether it contains only an agent heartbeat.
    pub heartbeat: bool,
}

/// What [`read`] found in one file.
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
    let closed = for_each_transaction(&mut events, schema, |transaction| match transaction {
        Some(extent) => result.push(extent, wanted, max_count),
        // An anonymous transaction cannot be wanted, so it breaks the suffix.
        None => result.suffix = GtidSet::new(),
    })?;
    Ok(ScanResult { closed, ..result })
}

/// Returns the GTIDs of this file and the earlier ones, without the heartbeats at its end.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn up_to_last_write(file: impl Read, length: u64, schema: &str) -> Result<GtidSet, BinlogError> {
    let mut events = Events::open(file, length)?;
    let mut all = parse_preamble(&mut events)?.previous;
    let mut last_heartbeats = GtidSet::new();

    for_each_transaction(&mut events, schema, |transaction| {
        let Some(extent) = transaction else { return };
        all = all.union(&extent.gtid);
        last_heartbeats = if extent.heartbeat {
            last_heartbeats.union(&extent.gtid)
        } else {
            GtidSet::new()
        };
    })?;
    Ok(all.subtract(&last_heartbeats))
}

/// Calls `visit` with each remaining transaction, or with `None` for an anonymous one. Returns whether the file was
/// closed.
fn for_each_transaction(
    events: &mut Events<impl Read>,
    schema: &str,
    mut visit: impl FnMut(Option<Extent>),
) -> Result<bool, BinlogError> {
    let mut current: Option<OpenTransaction> = None;
    let mut closed = false;

    while let Some(event) = events.read_next()? {
        closed = matches!(event.kind, kind::STOP | kind::ROTATE);

        // A transaction extends to the start of the next one, or to the event that closes the file.
        let starts_transaction = matches!(event.kind, kind::GTID | kind::GTID_TAGGED | kind::ANONYMOUS_GTID);
        if (closed || starts_transaction)
            && let Some(finished) = current.take()
        {
            visit(Some(finished.extent));
        }

        match event.kind {
            kind::GTID | kind::GTID_TAGGED => current = Some(OpenTransaction::begin(&event, schema)?),
            kind::ANONYMOUS_GTID => visit(None),
            _ => {
                if let Some(transaction) = &mut current {
                    transaction.append(&event, schema);
                }
            }
        }
    }

    if let Some(last) = current {
        visit(Some(last.extent));
    }
    Ok(closed)
}

/// The transaction that the scan is reading.
struct OpenTransaction {
    extent: Extent,
    changes: Changes,
}

impl OpenTransaction {
    /// Starts a transaction at its GTID event. `schema` is the heartbeat schema.
    fn begin(event: &Event, schema: &str) -> Result<Self, BinlogError> {
        let gtid = origin::parse_gtid(event).ok_or(event.malformed("invalid GTID"))?;
        let extent = Extent {
            at: event.at,
            end: event.end(),
            gtid,
            heartbeat: false,
        };

        Ok(Self {
            extent,
            changes: Changes::Nothing.and(event, schema),
        })
    }

    /// Extends the transaction by `event`, and updates whether it is only a heartbeat.
    fn append(&mut self, event: &Event, schema: &str) {
        self.changes = self.changes.and(event, schema);
        self.extent.end = event.end();
        self.extent.heartbeat = self.changes == Changes::Heartbeat;
    }
}

impl ScanResult {
    /// Records a transaction. A wanted one extends the suffix and is listed, up to `max_count`. Any other resets the
    /// suffix.
    fn push(&mut self, extent: Extent, wanted: &GtidSet, max_count: usize) {
        if !wanted.contains(&extent.gtid) {
            self.suffix = GtidSet::new();
            return;
        }

        self.suffix = self.suffix.union(&extent.gtid);
        if self.wanted.len() < max_count {
            self.wanted.push(extent);
        } else {
            self.truncated = true;
        }
    }
}
