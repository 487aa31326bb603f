//! Lists a large compressed transaction through the server. The driver would hold all of it in memory, uncompressed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::logs::{Change, Position, Transaction};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, Row, STATEMENT_TIMEOUT, literal};

/// A transaction that is smaller than this in the log is not worth a query.
const MIN_LOGGED_BYTES: u64 = 8 << 10;
/// A transaction is large if it needs more than this uncompressed.
const MAX_UNCOMPRESSED_BYTES: u64 = 32 << 20;
/// Half of the usual size of a row event.
const EVENT_BYTES: u64 = 4 << 10;
const TIMEOUT: Duration = Duration::from_secs(600);

/// What the server's listing shows of a transaction. It has no counts of rows.
#[derive(Default)]
pub(crate) struct Listing {
    /// Each changed table as `schema.table`, with a kind of change.
    pub changes: BTreeSet<(String, Change)>,
    /// The tables by their ids in the log.
    tables: BTreeMap<String, String>,
    /// Whether it has statements that were logged as text.
    has_statements: bool,
}

impl Listing {
    /// Takes a row of `SHOW BINLOG EVENTS`, whose `Info` is `table_id: 90 (shop.orders)` or `table_id: 90 flags: …`.
    fn read(&mut self, row: &Row) {
        let info = row.lossy_text("Info");
        let change = match row.text_or_empty("Event_type").as_str() {
            "Write_rows" => Some(Change::Insert),
            "Update_rows" | "Update_rows_partial" => Some(Change::Update),
            "Delete_rows" => Some(Change::Delete),
            "Table_map" => None,
            kind => {
                self.has_statements |= kind == "Query" && info != "BEGIN" && !info.starts_with("XA ");
                return;
            }
        };

        let info = info.trim_start_matches("table_id: ");
        let (id, rest) = info.split_once(' ').unwrap_or((info, ""));
        match change {
            Some(change) => self
                .changes
                .extend(self.tables.get(id).map(|table| (table.clone(), change))),
            None => {
                let table = rest.strip_circumfix('(', ')').unwrap_or(rest);
                self.tables.insert(id.to_owned(), table.to_owned());
            }
        }
    }
}

/// Lists the `transaction` at `start` if it is large and compressed, and has only row events. Otherwise returns `None`.
pub(crate) async fn list(
    conn: &mut LazyConnection,
    start: &Position,
    transaction: &Transaction,
) -> Result<Option<Listing>, MysqlError> {
    if transaction.bytes < MIN_LOGGED_BYTES {
        return Ok(None);
    }

    let show = format!("SHOW BINLOG EVENTS IN {} FROM {}", literal(&start.file), start.offset);
    let second_event = conn.rows(&format!("{show} LIMIT 1, 1"), TIMEOUT).await?;
    let size = second_event.first().and_then(uncompressed_size);
    let Some(size) = size.filter(|size| *size > MAX_UNCOMPRESSED_BYTES) else {
        return Ok(None);
    };

    // The statement cannot be told where to end, only after how many events.
    let end = start.offset + transaction.bytes;
    let mut limit = size / EVENT_BYTES;
    loop {
        let mut listing = Listing::default();
        let mut own_events = 0;
        let read = |row: Row| {
            if row.number("End_log_pos").is_some_and(|position| position <= end) {
                own_events += 1;
                listing.read(&row);
            }
        };
        let sql = format!("{show} LIMIT {limit}");
        let conn = conn.open(STATEMENT_TIMEOUT).await?;
        conn.map_rows(sql.as_bytes(), TIMEOUT, read).await?;

        if own_events < limit {
            let is_complete = !listing.has_statements && !listing.changes.is_empty();
            return Ok(is_complete.then_some(listing));
        }
        limit *= 8;
    }
}

/// Reads the size from an event whose `Info` is `compression='ZSTD', decompressed_size=N bytes`.
fn uncompressed_size(event: &Row) -> Option<u64> {
    if event.text("Event_type")? != "Transaction_payload" {
        return None;
    }

    let info = event.text("Info")?;
    let (_, size) = info.split_once("decompressed_size=")?;
    size.trim_end_matches(" bytes").parse().ok()
}
