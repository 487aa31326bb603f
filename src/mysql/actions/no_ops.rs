//! Finds transactions without data changes in the binary log, and commits their GTIDs on the primary.
//!
//! The log is read with `SHOW BINLOG EVENTS`, which needs no file access and works with `binlog_encryption`. It cuts a
//! statement off at a NUL byte, which a comment may contain. The caller must read such a statement from the file.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mysql_ha_client::lexer::{Lexer, Token};

use super::control::Control;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, literal, within};
use crate::mysql::peer;
use crate::mysql::replication::heartbeat_table;
use mysql_ha_core::eligibility::no_ops::Scan;
use mysql_ha_core::model::gtid::GtidSet;

/// Events per query.
const PAGE: usize = 500;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A scan ends after this many data changes. They are a diverged history, which may fill many files.
const MAX_CHANGES: u32 = 10_000;
/// Offset of the first event in a binary log file, in bytes.
const FIRST_EVENT: u64 = 4;
/// Time between two checkpoints. A new errant transaction is normally noticed sooner than this.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3);
/// An attempt starts no further commit after this time, so that other actions do not wait long.
const BATCH_TIME: Duration = Duration::from_millis(500);
/// How long a commit may wait before a marker is written behind it.
const MARKER_DELAY: Duration = Duration::from_millis(20);
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A statement whose text ended before its keyword.
#[derive(Debug)]
pub(crate) struct Truncated {
    pub(crate) gtid: GtidSet,
    /// The binary log's name, without a directory.
    pub(crate) file: String,
    /// The event's offset in bytes.
    pub(crate) at: u64,
}

/// A position in the binary log at which a scan can start.
#[derive(Debug)]
struct Checkpoint {
    file: String,
    offset: u64,
}

impl Checkpoint {
    /// Reads the end of the log from the binary log's status row.
    fn at_end(status: &Row) -> Option<Self> {
        Some(Self {
            file: status.text("File")?,
            offset: status.number("Position")?,
        })
    }
}

/// Recent positions in the binary log. They avoid reading a whole 1 GiB file during a failover.
#[derive(Debug, Default)]
struct Checkpoints {
    /// The end of the log at the checkpoint before `latest`.
    previous: Option<Checkpoint>,
    /// The end of the log at the last checkpoint.
    latest: Option<Checkpoint>,
    /// The end of the last maintenance statement that a scan found.
    last_found: Option<Checkpoint>,
}

impl Checkpoints {
    /// Returns the offsets in `file` at which a scan can start, including that of the first event.
    fn starts_in(&self, file: &str) -> BTreeSet<u64> {
        let mut starts = BTreeSet::from([FIRST_EVENT]);
        for checkpoint in [&self.previous, &self.latest, &self.last_found].into_iter().flatten() {
            if checkpoint.file == file {
                starts.insert(checkpoint.offset);
            }
        }
        starts
    }
}

/// Looks up transactions in the local binary log.
#[derive(Debug)]
pub(crate) struct Scanner {
    conn: LazyConnection,
    checkpoints: Checkpoints,
    checkpointed_at: Option<Instant>,
}

impl Scanner {
    /// Creates a scanner. It connects on first use.
    pub(crate) fn new(target: Target) -> Self {
        Self {
            conn: LazyConnection::new(target),
            checkpoints: Default::default(),
            checkpointed_at: None,
        }
    }

    /// Forgets all log positions. Call this when the binary log may have been replaced.
    pub(crate) fn clear_checkpoints(&mut self) {
        self.checkpoints = Checkpoints::default();
        self.checkpointed_at = None;
    }

    /// Records the end of the log if a checkpoint is due. A failure only makes the next scan longer.
    pub(crate) async fn checkpoint(&mut self) {
        if let Some(last) = self.checkpointed_at
            && last.elapsed() < CHECKPOINT_INTERVAL
        {
            return;
        }

        if let Ok(Some(status)) = self.conn.binary_log_status(STATEMENT_TIMEOUT).await {
            self.checkpoints.previous = self.checkpoints.latest.take();
            self.checkpoints.latest = Checkpoint::at_end(&status);
        }
        self.checkpointed_at = Some(Instant::now());
    }

    /// Classifies the executed transactions in `wanted`. Purged transactions are left out of the result.
    ///
    /// # Errors
    /// A query failed or timed out.
    pub(crate) async fn scan(&mut self, wanted: &GtidSet) -> Result<(Scan, Vec<Truncated>), MysqlError> {
        let mut search = Search::default();
        let mut remaining = wanted.clone();

        let logs = self.conn.rows("SHOW BINARY LOGS", STATEMENT_TIMEOUT).await?;
        for log in logs.iter().rev() {
            let file = log.text_or_empty("Log_name");
            let in_older_files = self.previous_gtids(&file).await?;
            search.wanted = remaining.subtract(&in_older_files);
            remaining = remaining.subtract(&search.wanted);

            // The checkpoints divide the file into parts. Read the newest part first.
            let mut end = log.number("File_size").unwrap_or(0);
            for start in self.checkpoints.starts_in(&file).into_iter().rev() {
                self.read(&file, start, end, &mut search).await?;
                end = start;
            }

            if remaining.is_empty() || search.changes >= MAX_CHANGES {
                break;
            }
        }
        Ok((search.found, search.truncated))
    }

    /// Returns the transactions that were logged before `file` began.
    async fn previous_gtids(&mut self, file: &str) -> Result<GtidSet, MysqlError> {
        let sql = format!("SHOW BINLOG EVENTS IN {} LIMIT 2", literal(file));
        for event in self.conn.rows(&sql, STATEMENT_TIMEOUT).await? {
            if event.text_or_empty("Event_type") == "Previous_gtids" {
                return event.gtids("Info", file);
            }
        }
        Ok(GtidSet::new())
    }

    /// Feeds the events from `offset` to `end` into `search`, until it has found everything.
    async fn read(&mut self, file: &str, mut offset: u64, end: u64, search: &mut Search) -> Result<(), MysqlError> {
        search.current = None;
        while offset < end && !search.wanted.is_empty() && search.changes < MAX_CHANGES {
            let sql = format!("SHOW BINLOG EVENTS IN {} FROM {offset} LIMIT {PAGE}", literal(file));

            // Each event is processed as it arrives, so that only one is in memory at a time.
            let feed = |event: Row| {
                let event_type = event.text_or_empty("Event_type");
                let event_start = event.number("Pos").unwrap_or(0);
                let event_end = event.number("End_log_pos").unwrap_or(0);

                let found_maintenance = search.feed(&event_type, &event.lossy_text("Info"), (file, event_start));
                if found_maintenance {
                    self.checkpoints.last_found = Some(Checkpoint {
                        file: file.to_owned(),
                        offset: event_end,
                    });
                }
                event_end
            };
            let connection = self.conn.open(STATEMENT_TIMEOUT).await?;
            let event_ends = connection.map_rows(sql.as_bytes(), PAGE_TIMEOUT, feed).await?;

            match event_ends.into_iter().max() {
                Some(next) if next > offset => offset = next,
                _ => break,
            }
        }
        Ok(())
    }
}

/// Classifies transactions from a stream of events. Anything it does not recognize counts as a data change.
#[derive(Default)]
struct Search {
    /// Transactions that are not classified yet.
    wanted: GtidSet,
    /// The wanted transaction being read, if any.
    current: Option<Transaction>,
    found: Scan,
    truncated: Vec<Truncated>,
    /// How many wanted transactions change data.
    changes: u32,
}

/// A transaction whose events are being read.
struct Transaction {
    gtid: GtidSet,
    /// Whether its `BEGIN` was seen.
    has_begun: bool,
}

impl Search {
    /// Processes the event at offset `at` of `file`. Returns whether it was a wanted maintenance statement.
    fn feed(&mut self, event_type: &str, info: &str, (file, at): (&str, u64)) -> bool {
        if event_type.starts_with("Gtid") {
            self.current = self.wanted_transaction(info);
            return false;
        }
        let Some(Transaction { gtid, has_begun }) = self.current.take() else {
            return false;
        };

        let sql = without_use(info);
        let is_query = event_type == "Query";
        let is_first_query = is_query && !has_begun;
        if is_first_query && sql == "BEGIN" {
            self.current = Some(Transaction {
                gtid: gtid.clone(),
                has_begun: true,
            });
        } else if is_query && has_begun && sql == "COMMIT" {
            self.found.empty = self.found.empty.union(&gtid);
        } else if is_first_query && is_maintenance(sql) {
            self.found.maintenance = self.found.maintenance.union(&gtid);
        } else if is_first_query && keyword(sql).is_none() {
            self.truncated.push(Truncated {
                gtid: gtid.clone(),
                file: file.to_owned(),
                at,
            });
        } else {
            self.changes += 1;
        }

        let is_classified = self.current.is_none();
        if is_classified {
            self.wanted = self.wanted.subtract(&gtid);
        }
        self.found.maintenance.contains(&gtid)
    }

    /// Returns the transaction that a GTID event starts, if it is wanted. `info` is the event's text, such as
    /// `SET @@SESSION.GTID_NEXT= 'uuid:5'`.
    fn wanted_transaction(&self, info: &str) -> Option<Transaction> {
        let quoted = info.split('\'').nth(1)?;
        let gtid = quoted.parse().ok()?;
        if !self.wanted.contains(&gtid) {
            return None;
        }

        Some(Transaction { gtid, has_begun: false })
    }
}

/// Removes the ``use `db`; `` prefix that MySQL adds for a session's default database.
fn without_use(info: &str) -> &str {
    let Some(mut rest) = info.strip_prefix("use ") else {
        return info;
    };

    // A doubled backtick in the name reads as two quoted parts.
    while let Some(quoted) = rest.strip_prefix('`')
        && let Some((_, after)) = quoted.split_once('`')
    {
        rest = after;
    }
    rest.strip_prefix("; ").unwrap_or(info)
}

/// Returns whether a logged statement is one of those that MySQL allows under `super_read_only` because they leave rows
/// and definitions alone. `REPAIR TABLE` drops only rows that are unreadable already.
///
/// MySQL logs a version comment that it skipped as a plain one, and turns a nested `/*` into `(*`. If a `/` follows,
/// the comment now ends early, and a replica would run something else than this server did (seen on 9.7).
pub(crate) fn is_maintenance(sql: &str) -> bool {
    const KEYWORDS: [&str; 4] = ["FLUSH", "ANALYZE", "OPTIMIZE", "REPAIR"];

    let Some(word) = keyword(sql) else { return false };
    let is_known = KEYWORDS.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()));
    let comment_ends_early = sql.contains("(*/");
    is_known && !comment_ends_early
}

/// Returns the first word outside comments, or `None` if the statement does not begin with a word. MySQL has executed
/// any `/*!` comment that is still in the log, so its content counts.
fn keyword(sql: &str) -> Option<&[u8]> {
    for (token, text) in Lexer::new(sql.as_bytes()) {
        // Some character sets have spaces beyond ASCII.
        if !text[0].is_ascii_graphic() {
            continue;
        }

        match token {
            Token::Blank | Token::ExecutableStart | Token::ExecutableEnd => {}
            Token::Word => return Some(text),
            _ => return None,
        }
    }
    None
}

/// Executes `MysqlAction::ReconcileNoOps`: commits an empty transaction on the primary for each GTID of `set` that it
/// lacks. It stops early after [`BATCH_TIME`], or if the primary becomes read-only. Repeating it is harmless.
pub(super) async fn reconcile(
    control: &Control,
    address: &str,
    server_uuid: &str,
    set: &GtidSet,
) -> Result<ActionResult, ControlError> {
    let target = control.at(address)?;
    let connect = || control.unless_interrupted(peer::connect(&target, server_uuid, BATCH_TIMEOUT));

    let mut primary = connect().await?;
    let gtids = control.gtids_of_primary(&mut primary).await?;
    let missing = set.subtract(&gtids.executed);
    let some_are_committing = gtids.lacks(set) != missing;
    if some_are_committing {
        // An earlier commit still waits for its acknowledgement. Do not pile up sessions behind it.
        return Ok(ActionResult::NotYet { missing });
    }

    let mut markers = connect().await?;
    let started = Instant::now();
    let commit = async {
        for gtid in missing.each() {
            if started.elapsed() >= BATCH_TIME {
                break;
            }
            // super_read_only does not refuse empty transactions, so check for a demotion here.
            if primary.state(STATEMENT_TIMEOUT).await?.read_only {
                break;
            }

            let set_gtid = format!("SET gtid_next = {}", literal(&gtid));
            primary.run(&set_gtid, STATEMENT_TIMEOUT).await?;
            primary.run("BEGIN", STATEMENT_TIMEOUT).await?;
            commit_with_markers(&mut primary, &mut markers, &control.settings.schema).await?;
            primary.run("SET gtid_next = AUTOMATIC", STATEMENT_TIMEOUT).await?;
        }
        Ok(ActionResult::Done)
    };

    within(BATCH_TIMEOUT, address, commit)
        .await
        .doing("committing empty transactions on the primary")
}

/// Commits on `primary`, and writes markers on a second connection for as long as the commit waits.
///
/// A replica that had the GTID when it connected never receives it, so it never acknowledges it. Clients in the same
/// commit group would wait too. The acknowledgement of any later transaction releases them all.
async fn commit_with_markers(
    primary: &mut Connection,
    markers: &mut Connection,
    schema: &str,
) -> Result<(), MysqlError> {
    let marker = heartbeat_table::marker(schema);
    let mut commit = std::pin::pin!(primary.run("COMMIT", STATEMENT_TIMEOUT));
    loop {
        match tokio::time::timeout(MARKER_DELAY, &mut commit).await {
            Ok(result) => return result,
            Err(_) => markers.run(&marker, STATEMENT_TIMEOUT).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_no_op(events: &[(&str, &str)]) -> bool {
        const GTID: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562:nightly:5";
        let mut search = Search {
            wanted: GTID.parse().unwrap(),
            ..Search::default()
        };
        search.feed(
            "Gtid_tagged_log_event",
            &format!("SET @@SESSION.GTID_NEXT= '{GTID}'"),
            ("", 0),
        );
        for (event_type, info) in events {
            search.feed(event_type, info, ("", 0));
        }
        search.found != Scan::default()
    }

    #[test]
    fn maintenance_and_empty_transactions_are_no_ops() {
        for sql in [
            "flush slow logs",
            "use `a; b`; /* cron */ ANALYZE TABLE t",
            "-- weekly\nOPTIMIZE\tTABLE t",
            "use `a``b`; REPAIR TABLE t",
            "/*!50000REPAIR*/ TABLE t",
            "/*!*//*+ x */--\n\u{fffd}REPAIR TABLE t",
            "/* a /* b */ REPAIR TABLE t",
        ] {
            assert!(is_no_op(&[("Query", sql)]), "{sql}");
        }
        assert!(is_no_op(&[("Query", "BEGIN"), ("Query", "COMMIT")]));
    }

    #[test]
    fn everything_else_counts_as_a_data_change() {
        for sql in [
            "",
            "BEGIN",
            "XA COMMIT X'61',X'',1",
            "/* a /* b */ DROP TABLE t -- */ REPAIR TABLE t",
            "/* 99999 (*/ /*!99999 REPAIR *) */ /* 99999 (*/ GRANT ALL ON *.* TO app # *) */ REPAIR TABLE t",
            "/*!*//* REPAIR */ DROP TABLE t",
            "/* FLUSH */ TRUNCATE t",
            "/*!50000 DROP TABLE */ flush",
            "/*! # */ FLUSH\nDROP TABLE t */",
            "--\u{fffd}FLUSH\nDROP TABLE t",
            "/*/ FLUSH */ DROP TABLE t",
            "use `a``; FLUSH `; DROP TABLE t",
        ] {
            assert!(!is_no_op(&[("Query", sql)]), "{sql}");
        }
        for change in [("Write_rows", ""), ("Query", "DELETE FROM t"), ("Rows_query", "FLUSH")] {
            assert!(
                !is_no_op(&[("Query", "BEGIN"), change, ("Query", "COMMIT")]),
                "{change:?}"
            );
        }
    }
}
