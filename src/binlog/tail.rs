//! Lists a binlog's transactions from the first one that another server lacks. The file is read in one pass, and
//! earlier transactions are not kept in memory.

use std::io::Read;

use super::event::{BinlogError, Event, kind};
use super::head;
use super::origin::{array, format_uuid};
use super::reader::Events;
use super::statement::Query;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::recovery::rewind::{Ending, Tail, Transaction};

/// Upper bound on in-flight transactions. Each needs its own session.
const MAX_TRANSACTIONS: usize = 100_000;

/// Reads a file of `length` bytes. `executed` is the other server's executed set.
///
/// # Errors
/// The file cannot be read or parsed, or `cancelled` returned true.
pub fn read(
    file: impl Read,
    length: u64,
    executed: &GtidSet,
    mut cancelled: impl FnMut() -> bool,
) -> Result<Tail, BinlogError> {
    let mut events = Events::open(file, length)?;
    let head = head::read_checksummed(&mut events)?;
    let (header, previous) = head::read_previous_gtids(&mut events, &head)?;
    // This byte marks the tagged format.
    if header.body.get(7) != Some(&0) {
        return Err(header.malformed("tagged GTIDs in the Previous_gtids event are not supported"));
    }
    let head = header.end();
    let mut reader = TailReader {
        executed,
        origin: None,
        open: None,
        transactions: Vec::new(),
        complete_end: head,
    };
    loop {
        // Only a transaction that may be cut needs to be decompressed.
        let unpack = reader.open.as_ref().is_some_and(|open| open.missing && !open.in_body);
        let mut visit = |event: &Event| {
            if cancelled() {
                Err(BinlogError::Cancelled)
            } else {
                reader.feed_compressed(event)
            }
        };
        let Some(event) = events.read_unpacking(if unpack { Some(&mut visit) } else { None })? else {
            break;
        };
        if !unpack || event.kind != kind::TRANSACTION_PAYLOAD {
            reader.feed(&event)?;
        } else if reader.open.is_some() {
            return Err(event.malformed("the compressed transaction is incomplete"));
        }
        if cancelled() {
            return Err(BinlogError::Cancelled);
        }
    }
    Ok(Tail {
        previous,
        head,
        transactions: reader.transactions,
        whole: reader.complete_end,
        length,
    })
}

struct TailReader<'a> {
    executed: &'a GtidSet,
    /// Caches the last transaction's UUID as bytes and text, since it rarely changes.
    origin: Option<([u8; 16], String)>,
    /// The transaction being read.
    open: Option<OpenTransaction>,
    transactions: Vec<Transaction>,
    /// The end offset of the last complete transaction.
    complete_end: u64,
}

/// A transaction that has begun and not ended.
struct OpenTransaction {
    at: u64,
    gtid: GtidSet,
    missing: bool,
    /// `BEGIN` or an equivalent has been read.
    in_body: bool,
}

impl TailReader<'_> {
    fn feed(&mut self, event: &Event) -> Result<(), BinlogError> {
        match event.kind {
            // A closed file cannot hold in-flight transactions. They would be in a newer one.
            kind::ROTATE | kind::STOP => Err(event.malformed("the binlog was closed")),
            kind::GTID if self.open.is_none() => self.begin(event),
            kind::GTID | kind::PREVIOUS_GTIDS => Err(event.malformed("the previous transaction is incomplete")),
            kind::GTID_TAGGED => Err(event.malformed("tagged GTIDs are not supported")),
            kind::ANONYMOUS_GTID => Err(event.malformed("the transaction has no GTID")),
            kind::QUERY | kind::XID | kind::XA_PREPARE | kind::TRANSACTION_PAYLOAD => self.statement(event),
            within if kind::WITHIN.contains(&within) => self
                .open
                .as_ref()
                .map(|_| ())
                .ok_or(event.malformed("the event is outside a transaction")),
            kind => Err(BinlogError::Unknown { at: event.at, kind }),
        }
    }

    /// Handles an event inside a compressed transaction. The same rules apply as without compression.
    fn feed_compressed(&mut self, event: &Event) -> Result<(), BinlogError> {
        if self.open.is_none() || event.kind == kind::TRANSACTION_PAYLOAD {
            return Err(event.malformed("the payload holds more than one transaction"));
        }
        self.feed(event)
    }

    fn begin(&mut self, event: &Event) -> Result<(), BinlogError> {
        let malformed = event.malformed("invalid GTID");
        let body = &event.body;
        // Flags, UUID, number.
        let (Some(uuid), Some(number)) = (array::<16>(body, 1), array::<8>(body, 17).map(u64::from_le_bytes)) else {
            return Err(malformed);
        };
        let origin = match self.origin.take().filter(|(bytes, _)| *bytes == uuid) {
            Some(origin) => origin,
            None => (uuid, format_uuid(&uuid)),
        };
        let missing = !self.executed.includes(&origin.1, number);
        // Keep transactions only from the first missing one onwards.
        let gtid = match missing || !self.transactions.is_empty() {
            true => GtidSet::of_intervals([(origin.1.clone(), number, number)]).ok_or(malformed)?,
            false => GtidSet::new(),
        };
        self.origin = Some(origin);
        self.open = Some(OpenTransaction {
            at: event.at,
            gtid,
            missing,
            in_body: false,
        });
        Ok(())
    }

    fn statement(&mut self, event: &Event) -> Result<(), BinlogError> {
        let open = self
            .open
            .as_mut()
            .ok_or(event.malformed("the event is outside a transaction"))?;
        let ending = match event.kind {
            kind::XID | kind::XA_PREPARE if !open.in_body => {
                return Err(event.malformed("XID or XA PREPARE without an open transaction"));
            }
            kind::XID => Ending::Xid,
            kind::XA_PREPARE => Ending::XaPrepare,
            kind::TRANSACTION_PAYLOAD if open.in_body => return Err(event.malformed("nested transaction payload")),
            // The other server has this transaction, so it is never cut.
            kind::TRANSACTION_PAYLOAD => {
                Ending::Other("a compressed transaction (binlog_transaction_compression)".into())
            }
            _ => {
                let query = Query::read(&event.body).ok_or(event.malformed("cannot parse the Query event"))?;
                if !open.in_body && query.starts_transaction() {
                    open.in_body = true;
                    return Ok(());
                }
                if open.in_body && !query.ends_transaction() {
                    return Ok(());
                }
                match (open.in_body, event.truncated, query.rewind_refusal()) {
                    (true, ..) => Ending::Other("a write to a non-transactional table".into()),
                    (false, true, _) => Ending::Other("a statement too long to inspect".into()),
                    (false, false, Some(why)) => Ending::Other(why),
                    (false, false, None) => Ending::Definition,
                }
            }
        };
        self.end(event, ending)
    }

    fn end(&mut self, event: &Event, ending: Ending) -> Result<(), BinlogError> {
        self.complete_end = event.end();
        let Some(OpenTransaction { at, gtid, missing, .. }) = self.open.take() else {
            return Ok(());
        };
        if gtid.is_empty() {
            return Ok(());
        }
        if self.transactions.len() >= MAX_TRANSACTIONS {
            return Err(BinlogError::TooMany(MAX_TRANSACTIONS));
        }
        self.transactions.push(Transaction {
            at,
            gtid,
            missing,
            ending,
        });
        Ok(())
    }
}
