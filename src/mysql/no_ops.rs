//! Finds transactions without data changes in the binary log, and commits their GTIDs on the primary.
//!
//! The log is read with `SHOW BINLOG EVENTS`, which needs no file access and works with `binlog_encryption`.

use std::time::{Duration, Instant};

use super::connect::{Connection, LazyConnection, STATEMENT_TIMEOUT, Target, literal, within};
use super::control::Control;
use super::dialect::Version;
use super::error::MysqlError;
use super::facts;
use super::outcome::{ActionResult, ControlError, WithOperation};
use super::peer::{connect_to, remote_gtids};
use crate::core::eligibility::no_ops::Scan;
use crate::model::gtid::GtidSet;

/// Events per query.
const PAGE: usize = 500;
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Offset of the first event in a binary log file, in bytes.
const FIRST_EVENT: u64 = 4;
/// Time between two checkpoints. A new errant transaction is normally noticed sooner than this.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3);
/// An attempt starts no further commit after this time, so that other actions do not wait long.
const BATCH_TIME: Duration = Duration::from_millis(500);
/// How long a commit may wait before a marker is written behind it.
const MARKER_DELAY: Duration = Duration::from_millis(20);
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Looks up transactions in the local binary log.
#[derive(Debug)]
pub(crate) struct Scanner {
    conn: LazyConnection,
    /// Two recent ends of the log (file, offset), older first. They spare reading a 1 GiB file during a failover.
    checkpoints: [Option<(String, u64)>; 2],
    checkpointed_at: Option<Instant>,
}

impl Scanner {
    /// Creates a scanner. It connects on first use.
    pub(crate) fn new(target: Target) -> Self {
        Self { conn: LazyConnection::new(target), checkpoints: [None, None], checkpointed_at: None }
    }

    /// Forgets all log positions. Call this when the binary log may have been replaced.
    pub(crate) fn clear_checkpoints(&mut self) {
        (self.checkpoints, self.checkpointed_at) = ([None, None], None);
    }

    /// Records the end of the log if a checkpoint is due. A failure only makes the next scan longer.
    pub(crate) async fn checkpoint(&mut self, version: &str) {
        if self.checkpointed_at.is_some_and(|at| at.elapsed() < CHECKPOINT_INTERVAL) {
            return;
        }
        let statement = Version::parse(version).unwrap_or(Version::OLDEST).binary_log_status();
        if let Ok(row) = self.conn.row(statement, STATEMENT_TIMEOUT).await {
            self.checkpoints = [self.checkpoints[1].take(), row.text("File").zip(row.number("Position"))];
        }
        self.checkpointed_at = Some(Instant::now());
    }

    /// Classifies the executed transactions in `wanted`. Purged transactions are left out of the result.
    ///
    /// # Errors
    /// A query failed or timed out.
    pub(crate) async fn scan(&mut self, wanted: &GtidSet) -> Result<Scan, MysqlError> {
        let mut search = Search::default();
        let mut remaining = wanted.clone();
        for log in self.conn.rows("SHOW BINARY LOGS", STATEMENT_TIMEOUT).await?.iter().rev() {
            let (file, size) = (log.text_or_empty("Log_name"), log.number("File_size").unwrap_or(0));
            search.wanted = remaining.subtract(&self.previous_gtids(&file).await?);
            remaining = remaining.subtract(&search.wanted);
            let checkpoint = self.checkpoints.iter().flatten().find(|(name, _)| *name == file);
            let split = checkpoint.map_or(FIRST_EVENT, |(_, offset)| *offset);
            self.read(&file, split, size, &mut search).await?;
            self.read(&file, FIRST_EVENT, split, &mut search).await?;
            if remaining.is_empty() {
                break;
            }
        }
        Ok(search.found)
    }

    async fn previous_gtids(&mut self, file: &str) -> Result<GtidSet, MysqlError> {
        let events =
            self.conn.rows(&format!("SHOW BINLOG EVENTS IN {} LIMIT 2", literal(file)), STATEMENT_TIMEOUT).await?;
        let previous = events.iter().find(|event| event.text_or_empty("Event_type") == "Previous_gtids");
        facts::set(&previous.map(|event| event.text_or_empty("Info")).unwrap_or_default(), file)
    }

    /// Feeds the events from `offset` to `end` into `search`, until it has found everything.
    async fn read(&mut self, file: &str, mut offset: u64, end: u64, search: &mut Search) -> Result<(), MysqlError> {
        search.current = None;
        while offset < end && !search.wanted.is_empty() {
            let sql = format!("SHOW BINLOG EVENTS IN {} FROM {offset} LIMIT {PAGE}", literal(file));
            let events = self.conn.rows(&sql, PAGE_TIMEOUT).await?;
            for event in &events {
                search.feed(&event.text_or_empty("Event_type"), &event.text_or_empty("Info"));
            }
            match events.iter().filter_map(|event| event.number("End_log_pos")).max() {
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
    /// The wanted transaction being read, and whether its `BEGIN` was seen.
    current: Option<(GtidSet, bool)>,
    found: Scan,
}

impl Search {
    fn feed(&mut self, event_type: &str, info: &str) {
        if event_type.starts_with("Gtid") {
            // SET @@SESSION.GTID_NEXT= 'uuid:5'
            let gtid = info.split('\'').nth(1).and_then(|gtid| gtid.parse().ok());
            self.current = gtid.filter(|gtid| self.wanted.contains(gtid)).map(|gtid| (gtid, false));
            return;
        }
        let Some((gtid, in_body)) = self.current.take() else { return };
        match (event_type, in_body, without_use(info)) {
            ("Query", false, "BEGIN") => return self.current = Some((gtid, true)),
            ("Query", true, "COMMIT") => self.found.empty = self.found.empty.union(&gtid),
            ("Query", false, sql) if is_maintenance(sql) => {
                self.found.maintenance = self.found.maintenance.union(&gtid)
            }
            _ => {}
        }
        self.wanted = self.wanted.subtract(&gtid);
    }
}

/// Removes the ``use `db`; `` prefix that MySQL adds for a session's default database.
fn without_use(info: &str) -> &str {
    let after_name = info.strip_prefix("use `").and_then(|rest| rest.split_once('`'));
    after_name.and_then(|(_, rest)| rest.strip_prefix("; ")).unwrap_or(info)
}

/// Returns whether `sql` changes neither rows nor definitions. `REPAIR TABLE` is excluded: it can drop rows.
fn is_maintenance(mut sql: &str) -> bool {
    loop {
        sql = sql.trim_start();
        let after_comment = if sql.starts_with("/*!") {
            None // MySQL executes the content of such a comment.
        } else if let Some(comment) = sql.strip_prefix("/*") {
            comment.split_once("*/").filter(|(text, _)| !text.contains("/*"))
        } else if sql.starts_with('#') || sql.starts_with("-- ") {
            sql.split_once('\n')
        } else {
            let keyword = sql.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or_default();
            return ["FLUSH", "ANALYZE", "OPTIMIZE"].iter().any(|known| keyword.eq_ignore_ascii_case(known));
        };
        let Some((_, rest)) = after_comment else { return false };
        sql = rest;
    }
}

/// Executes `MysqlAction::ReconcileNoOps`. Repeating it is harmless.
pub(super) async fn reconcile(
    control: &Control,
    address: &str,
    server_uuid: &str,
    set: &GtidSet,
) -> Result<ActionResult, ControlError> {
    let mut primary = connect_to(control, address, server_uuid, BATCH_TIMEOUT).await?;
    let (executed, committing) = remote_gtids(&mut primary, address).await?;
    let missing = set.subtract(&executed);
    if missing.subtract(&committing) != missing {
        // An earlier commit still waits for its acknowledgement. Do not pile up sessions behind it.
        return Ok(ActionResult::NotYet { missing });
    }
    let mut markers = connect_to(control, address, server_uuid, BATCH_TIMEOUT).await?;
    let started = Instant::now();
    let commit = async {
        for gtid in missing.each().take_while(|_| started.elapsed() < BATCH_TIME) {
            // super_read_only does not refuse empty transactions, so check for a demotion here.
            if primary.row("SELECT @@global.read_only AS read_only", STATEMENT_TIMEOUT).await?.is_on("read_only") {
                break;
            }
            primary.run(&format!("SET gtid_next = {}", literal(&gtid)), STATEMENT_TIMEOUT).await?;
            primary.run("BEGIN", STATEMENT_TIMEOUT).await?;
            commit_with_markers(&mut primary, &mut markers, &control.settings.schema).await?;
            primary.run("SET gtid_next = AUTOMATIC", STATEMENT_TIMEOUT).await?;
        }
        Ok(ActionResult::Done)
    };
    within(BATCH_TIMEOUT, address, commit).await.doing("committing empty transactions on the primary")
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
    let marker = super::heartbeats::marker(schema, "no-op", 0);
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
        let mut search = Search { wanted: GTID.parse().unwrap(), ..Search::default() };
        search.feed("Gtid_tagged_log_event", &format!("SET @@SESSION.GTID_NEXT= '{GTID}'"));
        events.iter().for_each(|(event_type, info)| search.feed(event_type, info));
        search.found != Scan::default()
    }

    #[test]
    fn maintenance_and_empty_transactions_are_no_ops() {
        for sql in ["flush slow logs", "use `a; b`; /* cron */ ANALYZE TABLE t", "-- weekly\nOPTIMIZE\tTABLE t"] {
            assert!(is_no_op(&[("Query", sql)]), "{sql}");
        }
        assert!(is_no_op(&[("Query", "BEGIN"), ("Query", "COMMIT")]));
    }

    #[test]
    fn everything_else_counts_as_a_data_change() {
        for sql in [
            "",
            "BEGIN",
            "REPAIR TABLE t",
            "/* FLUSH */ TRUNCATE t",
            "/*!50000 DROP TABLE */ flush",
            "/*/ FLUSH */ DROP TABLE t",
            "use `a``; FLUSH `; DROP TABLE t",
        ] {
            assert!(!is_no_op(&[("Query", sql)]), "{sql}");
        }
        for change in [("Write_rows", ""), ("Query", "DELETE FROM t"), ("Rows_query", "FLUSH")] {
            assert!(!is_no_op(&[("Query", "BEGIN"), change, ("Query", "COMMIT")]), "{change:?}");
        }
    }
}
