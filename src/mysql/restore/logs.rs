//! Reads a member's binary logs as a replica would, so encrypted and compressed logs need nothing special.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::time::Duration;

use futures_util::StreamExt;
use jiff::Timestamp;
use mysql_async::binlog::events::{Event, EventData, GtidEvent, RowsEventData, TableMapEvent};
use mysql_async::binlog::row::BinlogRow;
use mysql_async::binlog::{BinlogChecksumAlg, BinlogVersion, EventType};
use mysql_async::{BinlogStream, BinlogStreamRequest};
use mysql_ha_client::driver;

use crate::mysql::checksum::sums::{Layout, RowHash};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target, literal, within};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::TableName;

/// Timeout for one event, which can have a gigabyte.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The offset of a file's first event.
const FIRST_EVENT: u64 = 4;

/// A server's binary logs at one moment.
pub(crate) struct Logs {
    target: Target,
    pub executed: GtidSet,
    /// The executed transactions that are in none of the logs.
    pub purged: GtidSet,
    /// The names of the log files, oldest first.
    files: Vec<String>,
}

/// A place between two transactions.
#[derive(Debug, Clone)]
pub(crate) struct Position {
    pub(super) file: String,
    pub(super) offset: u64,
}

impl Position {
    /// Returns the place after `transaction`, which begins here.
    pub(crate) fn after(&self, transaction: &Transaction) -> Self {
        Self {
            file: self.file.clone(),
            offset: self.offset + transaction.bytes,
        }
    }
}

impl Logs {
    /// Lists the logs of `target`, to which `conn` is connected.
    pub(crate) async fn list(conn: &mut Connection, target: Target) -> Result<Self, MysqlError> {
        let sql = "SELECT @@global.gtid_executed AS executed, @@global.gtid_purged AS purged";
        let row = conn.row(sql, STATEMENT_TIMEOUT).await?;
        let files = conn.rows("SHOW BINARY LOGS", READ_TIMEOUT).await?;

        Ok(Self {
            target,
            executed: row.gtids("executed", conn.at())?,
            purged: row.gtids("purged", conn.at())?,
            files: files.iter().map(|file| file.text_or_empty("Log_name")).collect(),
        })
    }

    /// Returns the start of the file with the last transaction of `known`, or else of the oldest file.
    pub(crate) async fn position_after(&self, known: &GtidSet) -> Result<Position, MysqlError> {
        let mut conn = Connection::open(&self.target, STATEMENT_TIMEOUT).await?;
        for file in self.files.iter().rev() {
            let earlier = gtids_before(&mut conn, file).await?.union(&self.purged);
            let starts_within_known = known.contains(&earlier) && earlier != *known;
            if earlier.is_empty() || starts_within_known {
                return Ok(start_of(file));
            }
        }
        Ok(self.oldest())
    }

    /// Returns a position before which every transaction is older than `time`, or else the oldest one with a GTID.
    pub(crate) async fn position_at(&self, time: Timestamp) -> Result<Position, MysqlError> {
        let mut conn = Connection::open(&self.target, STATEMENT_TIMEOUT).await?;
        for file in self.files.iter().rev() {
            let start = start_of(file);
            let first_transaction = self.read(&start).await?.next_transaction().await?;
            if first_transaction.is_some_and(|transaction| transaction.committed < time) {
                return Ok(start);
            }

            // Go no further back: the server refuses to send files from before `gtid_mode` was ON.
            if gtids_before(&mut conn, file).await?.is_empty() {
                return Ok(start);
            }
        }
        Ok(self.oldest())
    }

    fn oldest(&self) -> Position {
        start_of(self.files.first().map_or("", String::as_str))
    }

    /// Reads from `start` to the end of [`Self::executed`].
    pub(crate) async fn read(&self, start: &Position) -> Result<Reader<'_>, MysqlError> {
        let (stream, at) = open_stream(&self.target, start).await?;
        let first_file = self
            .files
            .iter()
            .position(|file| *file == start.file)
            .unwrap_or(self.files.len());
        Ok(Reader {
            stream,
            at,
            executed: &self.executed,
            files: self.files[first_file..].iter(),
            position: start.clone(),
            place: Place::BetweenTransactions,
        })
    }
}

/// Requests the events from `start` to the end of the logs. Also returns the server's address, for errors.
pub(super) async fn open_stream(target: &Target, start: &Position) -> Result<(BinlogStream, String), MysqlError> {
    let conn = Connection::open(target, STATEMENT_TIMEOUT).await?;
    let at = conn.at().to_owned();

    // The driver registers as a replica. The server would never forget one with the id 0.
    let request = BinlogStreamRequest::new(unused_server_id())
        .with_non_blocking()
        .with_filename(start.file.as_bytes())
        .with_pos(start.offset);
    let stream = timed(&at, conn.into_driver().get_binlog_stream(request)).await?;
    Ok((stream, at))
}

/// Returns a random `server_id` in the upper half of the 32-bit range.
pub(super) fn unused_server_id() -> u32 {
    let random_bits = RandomState::new().hash_one(()) as u32;
    random_bits | (1 << 31)
}

/// Reads a file's second event, `Previous_gtids`.
async fn gtids_before(conn: &mut Connection, file: &str) -> Result<GtidSet, MysqlError> {
    let sql = format!("SHOW BINLOG EVENTS IN {} LIMIT 1, 1", literal(file));
    conn.row(&sql, READ_TIMEOUT).await?.gtids("Info", conn.at())
}

pub(super) fn start_of(file: &str) -> Position {
    Position {
        file: file.to_owned(),
        offset: FIRST_EVENT,
    }
}

/// Runs a driver call with [`READ_TIMEOUT`], and turns its panics into errors. `at` names the server in an error.
pub(super) async fn timed<T>(at: &str, call: impl Future<Output = mysql_async::Result<T>>) -> Result<T, MysqlError> {
    let call = async {
        driver::contained(call)
            .await
            .map_err(|error| MysqlError::of(error, at, false))
    };
    within(READ_TIMEOUT, at, call).await
}

/// The contents of a GTID event.
#[derive(Debug, Clone)]
pub(crate) struct Transaction {
    pub gtid: GtidSet,
    /// The commit time, by the clock of the primary that committed it.
    pub committed: Timestamp,
    /// Its size in the log.
    pub bytes: u64,
}

/// The role of an event in its log file.
pub(crate) enum Part {
    /// The format description, without which the following events cannot be read.
    FileHeader,
    /// The first event of a transaction.
    Start(Transaction),
    /// A further event of that transaction.
    Body,
    /// An event that was unpacked from the last one of [`Self::Body`].
    Unpacked,
}

/// One event.
pub(crate) struct Entry {
    pub part: Part,
    event: Event,
}

/// A logged SQL statement.
pub(crate) struct Statement<'a> {
    /// The session's default schema.
    pub schema: String,
    pub text: String,
    /// The event without its header.
    pub body: &'a [u8],
}

/// What a row event does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub(crate) enum Change {
    Insert,
    Update,
    Delete,
}

/// The contents of a row event.
pub(crate) struct Rows<'a> {
    pub table: TableName,
    pub change: Change,
    data: RowsEventData<'a>,
    map: &'a TableMapEvent<'a>,
}

/// One row before and after a change.
pub(crate) struct ChangedRow {
    pub before: Option<RowHash>,
    pub after: Option<RowHash>,
}

impl Rows<'_> {
    /// Returns the number of rows, or `None` if they cannot be decoded.
    pub(crate) async fn count(&self) -> Option<u64> {
        let count = async {
            let mut count = 0;
            for row in self.data.rows(self.map) {
                row?;
                count += 1;
            }
            Ok(count)
        };
        driver::contained(count).await.ok()
    }

    /// Returns the hashes of the rows. `None` unless the event has all values of all columns of `layout`.
    pub(crate) async fn hashes(&self, layout: &Layout) -> Option<Vec<ChangedRow>> {
        let hash = |image: BinlogRow| layout.hash(image).ok_or(io::Error::from(io::ErrorKind::InvalidData));
        let hashes = async {
            let mut hashes = Vec::new();
            for row in self.data.rows(self.map) {
                let (before, after) = row?;
                hashes.push(ChangedRow {
                    before: before.map(hash).transpose()?,
                    after: after.map(hash).transpose()?,
                });
            }
            Ok(hashes)
        };
        driver::contained(hashes).await.ok()
    }
}

impl Entry {
    /// Writes the event as it is in a binary log.
    pub(crate) fn write(&self, file: impl Write) -> io::Result<()> {
        self.event.write(BinlogVersion::Version4, file)
    }

    /// Returns whether this is the first of the two phases of an XA transaction's commit.
    pub(crate) fn prepares_xa(&self) -> bool {
        let is_one_phase = self.event.data().first() != Some(&0);
        self.event.header().event_type() == Ok(EventType::XA_PREPARE_LOG_EVENT) && !is_one_phase
    }

    /// Returns the SQL statement of a query event, or `None` for any other event.
    pub(crate) fn statement(&self) -> Option<Statement<'_>> {
        let Ok(Some(EventData::QueryEvent(query))) = self.event.read_data() else {
            return None;
        };
        Some(Statement {
            schema: query.schema().into_owned(),
            text: query.query().into_owned(),
            body: self.event.data(),
        })
    }
}

/// Where a [`Reader`] is, relative to the log's transactions.
#[derive(Clone, Copy)]
enum Place {
    BetweenTransactions,
    InTransaction,
    InCompressedTransaction,
}

/// See [`Logs::read`].
pub(crate) struct Reader<'a> {
    stream: BinlogStream,
    at: String,
    executed: &'a GtidSet,
    /// The files whose headers are yet to come.
    files: std::slice::Iter<'a, String>,
    position: Position,
    place: Place,
}

impl Reader<'_> {
    /// Returns a position from which another reader would miss nothing that this one has not returned.
    pub(crate) fn position(&self) -> Position {
        self.position.clone()
    }

    /// Returns the next event, or `None` at the end.
    ///
    /// # Errors
    /// The read fails, or the event is corrupt.
    pub(crate) async fn next(&mut self) -> Result<Option<Entry>, MysqlError> {
        while let Some(event) = self.next_event().await? {
            let part = match (event.header().event_type(), self.place) {
                (Ok(EventType::FORMAT_DESCRIPTION_EVENT), _) => {
                    let Some(file) = self.files.next() else { break };
                    self.position = start_of(file);
                    Part::FileHeader
                }
                (Ok(EventType::GTID_EVENT | EventType::GTID_TAGGED_LOG_EVENT), _) => {
                    let transaction = transaction(&event).ok_or_else(|| self.corrupt())?;
                    if !self.executed.contains(&transaction.gtid) {
                        break;
                    }

                    self.position.offset = start_offset(&event);
                    self.place = Place::InTransaction;
                    Part::Start(transaction)
                }
                (Ok(EventType::ROTATE_EVENT | EventType::STOP_EVENT), _) | (_, Place::BetweenTransactions) => {
                    self.place = Place::BetweenTransactions;
                    continue;
                }
                (Ok(EventType::TRANSACTION_PAYLOAD_EVENT), _) => {
                    self.place = Place::InCompressedTransaction;
                    Part::Body
                }
                (_, Place::InTransaction) => Part::Body,
                (_, Place::InCompressedTransaction) => Part::Unpacked,
            };

            let needs_check = matches!(part, Part::Start(_) | Part::Body);
            if needs_check && has_wrong_checksum(&event) {
                return Err(self.corrupt());
            }
            return Ok(Some(Entry { part, event }));
        }
        Ok(None)
    }

    async fn next_event(&mut self) -> Result<Option<Event>, MysqlError> {
        let event = async { self.stream.next().await.transpose() };
        timed(&self.at, event).await
    }

    /// Skips to the start of the next transaction. Returns `None` at the end.
    async fn next_transaction(&mut self) -> Result<Option<Transaction>, MysqlError> {
        while let Some(entry) = self.next().await? {
            if let Part::Start(transaction) = entry.part {
                return Ok(Some(transaction));
            }
        }
        Ok(None)
    }

    /// Returns the rows that the latest entry changes, or `None` if it is no row event.
    pub(crate) fn rows<'a>(&'a self, entry: &'a Entry) -> Option<Rows<'a>> {
        let Ok(Some(EventData::RowsEvent(data))) = entry.event.read_data() else {
            return None;
        };
        let map = self.stream.get_tme(data.table_id())?;

        let change = match data {
            RowsEventData::WriteRowsEvent(_) | RowsEventData::WriteRowsEventV1(_) => Change::Insert,
            RowsEventData::DeleteRowsEvent(_) | RowsEventData::DeleteRowsEventV1(_) => Change::Delete,
            _ => Change::Update,
        };
        Some(Rows {
            table: TableName {
                schema: map.database_name().into_owned(),
                table: map.table_name().into_owned(),
            },
            change,
            data,
            map,
        })
    }

    fn corrupt(&self) -> MysqlError {
        /// `ER_BINLOG_READ_EVENT_CHECKSUM_FAILURE`.
        const CODE: u16 = 1744;

        let message = format!(
            "{} is corrupt after position {}",
            self.position.file, self.position.offset
        );
        MysqlError::Server {
            at: self.at.clone(),
            code: CODE,
            message,
        }
    }
}

/// Parses a GTID event. Returns `None` if it is malformed.
fn transaction(event: &Event) -> Option<Transaction> {
    let start: GtidEvent = event.read_event().ok()?;
    let hex = format!("{:032x}", u128::from_be_bytes(start.sid()));
    let uuid = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
    let tag = start.tag().map(|tag| format!(":{}", tag.as_str())).unwrap_or_default();

    // A transaction from MySQL 5.7 has only the time of this server's commit.
    let microseconds = match start.original_commit_timestamp() {
        0 => start.immediate_commit_timestamp(),
        original => original,
    };

    Some(Transaction {
        gtid: format!("{uuid}{tag}:{}", start.gno()).parse().ok()?,
        committed: Timestamp::from_microsecond(microseconds.try_into().ok()?).ok()?,
        bytes: start.tx_length(),
    })
}

/// Returns the offset at which an event starts. Its header has the offset at which it ends.
pub(super) fn start_offset(event: &Event) -> u64 {
    let header = event.header();
    header.log_pos().wrapping_sub(header.event_size()).into()
}

/// Returns whether the event has a checksum that does not match its contents.
pub(super) fn has_wrong_checksum(event: &Event) -> bool {
    let computed = event.calc_checksum(BinlogChecksumAlg::BINLOG_CHECKSUM_ALG_CRC32);
    event
        .checksum()
        .is_some_and(|stored| u32::from_le_bytes(stored) != computed)
}
