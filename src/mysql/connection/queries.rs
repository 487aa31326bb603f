//! The questions that many modules ask a server, local or remote.

use std::time::Duration;

use super::dialect::Version;
use super::error::{MysqlError, OrEmpty, code};
use super::row::{Row, first_row, gtid_set};
use super::{Connection, LazyConnection, STATEMENT_TIMEOUT};
use mysql_ha_core::model::gtid::GtidSet;

const STATE: &str =
    "SELECT @@server_uuid AS uuid, @@global.super_read_only AS super_read_only, @@global.read_only AS read_only";

/// A subquery that is NULL only in an interrupted statement.
const COMPLETE: &str = "(SELECT COUNT(*) FROM performance_schema.setup_consumers) AS complete";

/// Which server this is, and who may write to it.
///
/// **Read-only is in effect only if both variables are ON.** `SET GLOBAL super_read_only=ON` sets `read_only`, then
/// `super_read_only`, and can wait in each step while lock holders keep writing. Only `super_read_only` reads ON in the
/// first step, and only `read_only` in the second (observed on 9.7, with inserts under `LOCK TABLES`). Checking both
/// also covers another client's pending statement, whatever its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// `@@server_uuid`.
    pub uuid: String,
    /// Both variables are ON, so nobody may write.
    pub fenced: bool,
    /// `read_only` is ON, so at most administrators may write.
    pub read_only: bool,
    /// Both variables are OFF.
    pub writable: bool,
}

impl State {
    fn of(row: &Row) -> Self {
        let read_only = row.is_on("read_only");
        let super_read_only = row.is_on("super_read_only");

        Self {
            uuid: row.text_or_empty("uuid"),
            fenced: read_only && super_read_only,
            read_only,
            writable: !read_only && !super_read_only,
        }
    }
}

/// A server's transactions, and its state just before they were read.
#[derive(Debug, Clone)]
pub(crate) struct Gtids {
    pub(crate) state: State,
    /// `@@gtid_executed`.
    pub(crate) executed: GtidSet,
    /// `@@gtid_owned`. Such a commit may be waiting for an acknowledgement.
    pub(crate) committing: GtidSet,
}

impl Gtids {
    /// Returns the part of `set` that the server has not executed and is not committing.
    pub(crate) fn lacks(&self, set: &GtidSet) -> GtidSet {
        set.subtract(&self.executed).subtract(&self.committing)
    }
}

/// Idempotent statements, which both kinds of connection can run. `limit` applies to each statement.
pub(crate) trait Queries {
    /// Returns the rows of a query.
    async fn query(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError>;

    /// Returns the server's address, for errors.
    fn address(&self) -> String;

    /// Returns the first column of a query's rows as text. Skips NULLs.
    async fn first_column(&mut self, sql: &str, limit: Duration) -> Result<Vec<String>, MysqlError> {
        let rows = self.query(sql, limit).await?;
        Ok(rows.iter().filter_map(Row::first_text).collect())
    }

    /// Returns the row of a `SELECT` that has subqueries and no `FROM` clause.
    ///
    /// After `KILL QUERY` or a timeout, such a statement can succeed without a warning, with NULL for each subquery
    /// that had not ended (observed on 9.7). One more subquery at the end proves that the others are complete.
    async fn subqueries(&mut self, select: &str, limit: Duration) -> Result<Row, MysqlError> {
        let at = self.address();
        let row = first_row(self.query(&format!("{select}, {COMPLETE}"), limit).await?, &at)?;

        if row.number("complete").is_none() {
            return Err(MysqlError::Server {
                at,
                code: code::INTERRUPTED,
                message: "Query execution was interrupted".to_owned(),
            });
        }
        Ok(row)
    }

    /// Reads the state. It opens no table, so a fence can rely on it.
    async fn state(&mut self, limit: Duration) -> Result<State, MysqlError> {
        let rows = self.query(STATE, limit).await?;
        let row = first_row(rows, &self.address())?;
        Ok(State::of(&row))
    }

    /// Reads the state and the GTIDs in one round trip.
    async fn gtids(&mut self, limit: Duration) -> Result<Gtids, MysqlError> {
        let sql = format!("{STATE}, @@global.gtid_owned AS owned, @@global.gtid_executed AS executed");
        let at = self.address();
        let row = first_row(self.query(&sql, limit).await?, &at)?;

        let committing = owned(&row.text_or_empty("owned"), &at)?;
        Ok(Gtids {
            state: State::of(&row),
            executed: row.gtids("executed", &at)?,
            committing,
        })
    }

    /// Returns whether a global variable is ON.
    async fn is_on(&mut self, variable: &str, limit: Duration) -> Result<bool, MysqlError> {
        let rows = self
            .query(&format!("SELECT @@global.{variable} AS value"), limit)
            .await?;
        Ok(first_row(rows, &self.address())?.is_on("value"))
    }

    /// Returns the binary log's position and filters, or `None` if nothing is logged. It waits for large commits.
    async fn binary_log_status(&mut self, limit: Duration) -> Result<Option<Row>, MysqlError> {
        let rows = self.query("SELECT @@version", limit).await?;
        let version_text = rows.first().and_then(Row::first_text).unwrap_or_default();
        let version = Version::parse(&version_text).unwrap_or(Version::OLDEST);

        let mut status = self.query(version.binary_log_status(), limit).await?;
        Ok(status.pop())
    }

    /// Kills the sessions with these ids. Ignores those that have ended already.
    async fn kill(&mut self, ids: Vec<u64>) -> Result<(), MysqlError> {
        for id in ids {
            self.query(&format!("KILL {id}"), STATEMENT_TIMEOUT)
                .await
                .or_empty_if(MysqlError::is_missing_session)?;
        }
        Ok(())
    }
}

impl Queries for Connection {
    async fn query(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError> {
        self.rows(sql, limit).await
    }

    fn address(&self) -> String {
        self.at.clone()
    }
}

impl Queries for LazyConnection {
    async fn query(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError> {
        self.rows(sql, limit).await
    }

    fn address(&self) -> String {
        self.target.location().to_string()
    }
}

/// Parses `@@gtid_owned`, such as `UUID:5#12:6#13`. Each `#` precedes a thread id, which the next UUID may follow
/// without a separator.
///
/// Read it before `gtid_executed`, or a transaction that commits in between is in neither set.
pub(crate) fn owned(text: &str, at: &str) -> Result<GtidSet, MysqlError> {
    // The UUID, with its tag if any, to which the following numbers belong.
    let mut origin = String::new();
    let mut gtids = Vec::new();

    for part in text.split(':') {
        if let Some((number, rest)) = part.split_once('#') {
            gtids.push(format!("{origin}:{number}"));
            if let Some(next_uuid) = trailing_uuid(rest) {
                origin = next_uuid.to_owned();
            }
        } else if let Some(uuid) = trailing_uuid(part) {
            origin = uuid.to_owned();
        } else {
            // This part is a tag.
            origin = format!("{origin}:{part}");
        }
    }

    gtid_set(&gtids.join(","), at)
}

/// Returns the UUID at the end of `text`, if there is one.
fn trailing_uuid(text: &str) -> Option<&str> {
    const UUID_LENGTH: usize = 36;

    let start = text.len().checked_sub(UUID_LENGTH)?;
    text.get(start..).filter(|tail| tail.contains('-'))
}

#[cfg(test)]
mod tests {
    use super::owned;

    #[test]
    fn parses_gtid_owned() {
        const A: &str = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
        const B: &str = "4e11fa47-71ca-11e1-9e33-c80aa9429562";
        for (text, set) in [
            (String::new(), String::new()),
            (format!("{A}:5#12"), format!("{A}:5")),
            (format!("{A}:5#12:6#13{B}:7#14"), format!("{A}:5-6,{B}:7")),
            (format!("{A}:5#12,\n{B}:moved:7#14"), format!("{A}:5,{B}:moved:7")),
        ] {
            assert_eq!(owned(&text, "s").unwrap(), set.parse().unwrap(), "{text}");
        }
    }
}
