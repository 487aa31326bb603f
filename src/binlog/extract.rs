//! Where wanted transactions stand in a file, and how that file began and ended: for a copy of what a server holds of its own.
//!
//! Unlike [`super::tail`] it asks for no understanding of what a transaction does: it is copied as it stands. Heartbeats of an agent are told
//! apart, as far as they are understood.

use std::io::Read;

use super::event::{Events, Fault, Next, kind};
use super::heartbeat::Touched;
use super::{head, origin};
use crate::core::gtid::GtidSet;

/// How a file begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beginning {
    /// mysqld began it at its own start, not for want of room in the one before.
    pub at_start: bool,
    /// All that stands in earlier files.
    pub previous: GtidSet,
    /// Where the first transaction stands, or would.
    pub head: u64,
}

/// A whole transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// Where it begins.
    pub at: u64,
    /// Where it ends.
    pub end: u64,
    /// Which.
    pub gtid: GtidSet,
    /// It is one of those asked for.
    pub wanted: bool,
    /// It is a heartbeat of an agent, and nothing else.
    pub heartbeat: bool,
}

/// What was found in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The wanted transactions in the order of the file.
    pub wanted: Vec<Extent>,
    /// Those behind which the file has no other transaction: its end, as far as it is wanted.
    pub suffix: GtidSet,
    /// It was closed: by an orderly end of mysqld, or for the next one.
    pub closed: bool,
    /// More were wanted than may be found, so that some are left out.
    pub cut: bool,
}

/// How the file begins.
///
/// # Errors
/// Anything that is not understood.
pub fn beginning(file: impl Read, length: u64) -> Result<Beginning, Fault> {
    begin(&mut Events::open(file, length)?)
}

fn begin(events: &mut Events<impl Read>) -> Result<Beginning, Fault> {
    let head = head::any(events)?;
    match events.read_next()? {
        Next::Event(event) if event.kind == kind::PREVIOUS_GTIDS && !event.long => {
            let why = "cannot parse the Previous_gtids event";
            let previous = origin::previous(&event.body).ok_or(Fault::Malformed { at: event.at, why })?;
            Ok(Beginning { at_start: head.at_start, previous, head: event.end() })
        }
        _ => Err(Fault::Malformed { at: head.end, why: "the Previous_gtids event is missing" }),
    }
}

/// Finds `wanted`, at the most so many. `schema`: where the agents' heartbeats are written. `late`: whether the time is over.
///
/// # Errors
/// Anything that is not understood.
pub fn read(
    file: impl Read,
    length: u64,
    wanted: &GtidSet,
    schema: &str,
    most: usize,
    mut late: impl FnMut() -> bool,
) -> Result<Found, Fault> {
    let mut events = Events::open(file, length)?;
    begin(&mut events)?;
    let mut found = Found { wanted: Vec::new(), suffix: GtidSet::new(), closed: false, cut: false };
    let (mut open, mut touched): (Option<Extent>, _) = (None, Touched::Nothing);
    while let Next::Event(event) = events.read_next()? {
        if late() {
            return Err(Fault::Late);
        }
        match event.kind {
            kind::GTID | kind::GTID_TAGGED | kind::ANONYMOUS_GTID | kind::STOP | kind::ROTATE => {
                found.take(open.take(), most);
            }
            _ => {}
        }
        found.closed = matches!(event.kind, kind::STOP | kind::ROTATE);
        match event.kind {
            kind::GTID | kind::GTID_TAGGED => {
                let why = "invalid GTID";
                let gtid = origin::of(&event).ok_or(Fault::Malformed { at: event.at, why })?;
                let wanted = wanted.contains(&gtid);
                touched = Touched::Nothing.and(&event, schema);
                open = Some(Extent { at: event.at, end: event.end(), gtid, wanted, heartbeat: false });
            }
            // It belongs to nobody who could be asked for, and stands between those that are.
            kind::ANONYMOUS_GTID => found.suffix = GtidSet::new(),
            _ => {
                if let Some(open) = &mut open {
                    open.end = event.end();
                    touched = touched.and(&event, schema);
                    open.heartbeat = touched == Touched::Heartbeat;
                }
            }
        }
    }
    found.take(open, most);
    Ok(found)
}

impl Found {
    fn take(&mut self, done: Option<Extent>, most: usize) {
        let Some(done) = done else { return };
        if !done.wanted {
            self.suffix = GtidSet::new();
            return;
        }
        self.suffix = self.suffix.union(&done.gtid);
        match self.wanted.len() < most {
            true => self.wanted.push(done),
            false => self.cut = true,
        }
    }
}
