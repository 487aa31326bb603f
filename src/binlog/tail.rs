//! Lists a binlog's transactions from the first one that another server lacks. The file is read in one pass, and
//! earlier transactions are not kept in memory.

use std::io::Read;

use super::event::{BinlogError, Event, kind};
use super::head;
use super::origin::{FORMAT_OFFSET, UNTAGGED_FORMAT, UntaggedGtid, format_uuid, parse_untagged};
use super::reader::Events;
use super::statement::Query;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::recovery::rewind::{Ending, Tail, Transaction};

/// Upper bound on in-flight transactions. Each needs its own session.
const MAX_TRANSACTIONS: usize = 100_000;

/// Reads a file of `length` bytes, and returns its transactions from the first one that is not in `executed`, the other
/// server's executed set.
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
    let (previous_event, previous) = head::read_previous_gtids(&mut events, &head)?;
    if previous_event.body.get(FORMAT_OFFSET) != Some(&UNTAGGED_FORMAT) {
        return Err(previous_event.malformed("tagged GTIDs in the Previous_gtids event are not supported"));
    }

    let transactions_start = previous_event.end();
    let mut reader = TailReader {
        executed,
        origin: None,
        open: None,
        transactions: Vec::new(),
        complete_end: transactions_start,
    };
    while reader.advance(&mut events, &mut cancelled)? {
        if cancelled() {
            return Err(BinlogError::Cancelled);
        }
    }

    Ok(Tail {
        previous,
        head: transactions_start,
        transactions: reader.transactions,
        whole: reader.complete_end,
        length,
    })
}

/// Groups events into transactions, and collects them from the first one that is not in `executed`.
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
    /// Empty if the transaction precedes the first missing one, and so is not collected.
    gtid: GtidSet,
    /// The other server lacks this transaction.
    missing: bool,
    /// `BEGIN` or an equivalent has been read.
    in_body: bool,
}

impl OpenTransaction {
    /// Handles a query event. Returns how it ends the transaction, or `None` if the transaction continues.
    fn feed_query(&mut self, event: &Event) -> Result<Option<Ending>, BinlogError> {
        let query = Query::read(&event.body).ok_or(event.malformed("cannot parse the Query event"))?;

        if self.in_body {
            if query.ends_transaction() {
                return Ok(Some(Ending::Other("a write to a non-transactional table".into())));
            }
            return Ok(None);
        }

        if query.starts_transaction() {
            self.in_body = true;
            return Ok(None);
        }

        // Without a `BEGIN`, this statement is the whole transaction.
        let ending = if event.truncated {
            Ending::Other("a statement too long to inspect".into())
        } else if let Some(why) = query.rewind_refusal() {
            Ending::Other(why)
        } else {
            Ending::Definition
        };
        Ok(Some(ending))
    }
}

impl TailReader<'_> {
    /// Reads and handles the next event. Returns false at the end of the file.
    fn advance(
        &mut self,
        events: &mut Events<impl Read>,
        cancelled: &mut impl FnMut() -> bool,
    ) -> Result<bool, BinlogError> {
        // Only a transaction that may be cut needs to be decompressed.
        let should_unpack = self.open.as_ref().is_some_and(|open| open.missing && !open.in_body);
        let next = if should_unpack {
            let mut visit = |inner_event: &Event| {
                if cancelled() {
                    return Err(BinlogError::Cancelled);
                }
                self.feed_compressed(inner_event)
            };
            events.read_unpacking(Some(&mut visit))?
        } else {
            events.read_next()?
        };
        let Some(event) = next else {
            return Ok(false);
        };

        if should_unpack && event.kind == kind::TRANSACTION_PAYLOAD {
            // The events inside have been handled, and must have ended the transaction.
            if self.open.is_some() {
                return Err(event.malformed("the compressed transaction is incomplete"));
            }
        } else {
            self.feed(&event)?;
        }
        Ok(true)
    }

    /// Handles one event. Fails if it is unsupported or out of order.
    fn feed(&mut self, event: &Event) -> Result<(), BinlogError> {
        match event.kind {
            // A closed file cannot hold in-flight transactions. They would be in a newer one.
            kind::ROTATE | kind::STOP => Err(event.malformed("the binlog was closed")),
            kind::GTID if self.open.is_none() => self.begin(event),
            kind::GTID | kind::PREVIOUS_GTIDS => Err(event.malformed("the previous transaction is incomplete")),
            kind::GTID_TAGGED => Err(event.malformed("tagged GTIDs are not supported")),
            kind::ANONYMOUS_GTID => Err(event.malformed("the transaction has no GTID")),
            kind::QUERY | kind::XID | kind::XA_PREPARE | kind::TRANSACTION_PAYLOAD => self.feed_possible_ending(event),
            within if kind::WITHIN.contains(&within) => {
                if self.open.is_none() {
                    return Err(event.malformed("the event is outside a transaction"));
                }
                Ok(())
            }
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

    /// Opens a transaction at its GTID event.
    fn begin(&mut self, event: &Event) -> Result<(), BinlogError> {
        let invalid_gtid = || event.malformed("invalid GTID");
        let UntaggedGtid { uuid, number } = parse_untagged(&event.body).ok_or_else(invalid_gtid)?;
        let uuid_text = match self.origin.take() {
            Some((cached_uuid, text)) if cached_uuid == uuid => text,
            _ => format_uuid(&uuid),
        };

        // Collect transactions only from the first missing one onwards.
        let missing = !self.executed.includes(&uuid_text, number);
        let is_collected = missing || !self.transactions.is_empty();
        let gtid = if is_collected {
            GtidSet::of_intervals([(uuid_text.clone(), number, number)]).ok_or_else(invalid_gtid)?
        } else {
            GtidSet::new()
        };

        self.origin = Some((uuid, uuid_text));
        self.open = Some(OpenTransaction {
            at: event.at,
            gtid,
            missing,
            in_body: false,
        });
        Ok(())
    }

    /// Handles an event that can end the open transaction: an Xid, `XA PREPARE`, a compressed payload or a query.
    fn feed_possible_ending(&mut self, event: &Event) -> Result<(), BinlogError> {
        let Some(open) = &mut self.open else {
            return Err(event.malformed("the event is outside a transaction"));
        };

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
            _ => match open.feed_query(event)? {
                Some(ending) => ending,
                None => return Ok(()),
            },
        };
        self.end(event, ending)
    }

    /// Ends the open transaction at `event`, and collects it unless it precedes the first missing one.
    fn end(&mut self, event: &Event, ending: Ending) -> Result<(), BinlogError> {
        self.complete_end = event.end();
        let Some(OpenTransaction { at, gtid, missing, .. }) = self.open.take() else {
            return Ok(());
        };

        let precedes_first_missing = gtid.is_empty();
        if precedes_first_missing {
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
