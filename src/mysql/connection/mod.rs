//! MySQL connections with a timeout on every statement.
//!
//! A connection whose statement timed out is closed, or the next statement would receive the old result. Closing it
//! does not stop the statement on the server. If that matters, use [`Connection::run_or_kill`].

pub(crate) mod dialect;
pub mod error;
pub(super) mod job;
pub(super) mod outcome;
pub mod queries;
mod row;
mod target;

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::FutureExt;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use mysql_ha_client::driver;
use tokio::time::{Instant, timeout, timeout_at};

use error::{MysqlError, code};
use row::first_row;

pub(crate) use error::within;
pub use row::Row;
pub use target::{BadAddress, Location, Target};
pub(super) use target::{WAIT_TIMEOUT, ssl_options};

/// Default statement timeout. The slowest statements, which start and stop replication, take about 10 ms on an idle
/// server.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The usual `lock_wait_timeout` of our sessions, in seconds.
const DEFAULT_LOCK_WAIT: u64 = 1;

/// MySQL's maximum `lock_wait_timeout`: one year, in seconds.
pub(super) const MAX_LOCK_WAIT: u64 = 31_536_000;

/// How long to wait for a killed statement to return.
const KILL_GRACE: Duration = Duration::from_millis(200);

/// The `SET` clause for the encoding that [`literal`] and [`identifier`] assume. The handshake is not enough:
/// `init_connect` and `skip-character-set-client-handshake` override it.
pub(super) const UTF8: &str = "NAMES utf8mb4 COLLATE utf8mb4_general_ci";

/// Keeps our statements out of the slow log and of temporary files. They would fill that log, and wait for the disk.
/// It needs SESSION_VARIABLES_ADMIN, which only the agent's account has.
const AVOID_DISK: &str = "min_examined_row_limit=18446744073709551615, big_tables=0";

/// Returns the statement that makes a session independent of the server's defaults.
///
/// With `subquery_to_derived`, a lookup of one thread's user variables would copy those of every session.
fn session_settings(lock_wait: u64) -> String {
    format!(
        "SET SESSION autocommit=1, sql_mode='', time_zone='+00:00', max_execution_time=0, wait_timeout={WAIT_TIMEOUT}, \
         innodb_lock_wait_timeout=1, lock_wait_timeout={lock_wait}, sql_quote_show_create=1, \
         sql_select_limit=18446744073709551615, sql_big_selects=1, sql_safe_updates=0, completion_type='NO_CHAIN', \
         transaction_read_only=0, group_concat_max_len=1048576, \
         /*!80021 optimizer_switch='subquery_to_derived=off', */ {UTF8}"
    )
}

/// A connection with an unfinished statement. Dropping it closes the socket at once.
///
/// `mysql_async` would read the rest of the result in a background task, with no timeout and no way to catch a panic.
struct InFlight(Option<Conn>);

impl InFlight {
    async fn query<T: Send>(
        &mut self,
        sql: &[u8],
        mut map: impl FnMut(Row) -> T + Send,
    ) -> mysql_async::Result<Vec<T>> {
        let conn = self.0.as_mut().expect("the connection is present until finish()");
        driver::contained(conn.query_map(sql, |row| map(Row(row)))).await
    }

    async fn ping(&mut self) -> mysql_async::Result<()> {
        let conn = self.0.as_mut().expect("the connection is present until finish()");
        driver::contained(conn.ping()).await
    }

    /// Returns the connection without closing it.
    fn finish(mut self) -> Conn {
        self.0.take().expect("the connection is present until finish()")
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(conn) = self.0.take() {
            // The first poll marks the connection as disconnected, which prevents the background task.
            let _ = driver::contained(conn.disconnect()).now_or_never();
        }
    }
}

/// One session on a server. It never reconnects.
pub struct Connection {
    /// `None` once the connection is broken.
    conn: Option<Conn>,
    at: String,
    id: u32,
}

impl Drop for Connection {
    /// Sends `COM_QUIT`. `mysql_async` would only close the socket, which the server counts in `Aborted_clients`.
    fn drop(&mut self) {
        drop(InFlight(self.conn.take()));
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({}, id {}, usable: {})", self.at, self.id, self.usable())
    }
}

impl Connection {
    /// Connects, logs in and initializes the session, all within `limit`.
    pub async fn open(target: &Target, limit: Duration) -> Result<Self, MysqlError> {
        Self::open_waiting(target, limit, DEFAULT_LOCK_WAIT).await
    }

    /// Like [`Connection::open`], for statements that may wait longer for metadata locks (in seconds).
    pub async fn open_waiting(target: &Target, limit: Duration, lock_wait: u64) -> Result<Self, MysqlError> {
        let deadline = Instant::now() + limit;
        let addresses = target.resolve(limit).await?;

        let conn = match timeout_at(deadline, open_session(target, addresses, lock_wait)).await {
            Ok(opened) => opened?,
            Err(_) => return Err(target.timeout_error(limit)),
        };

        Ok(Self {
            id: conn.id(),
            conn: Some(conn),
            at: target.location().to_string(),
        })
    }

    /// Returns the driver's connection, which must be [`Self::usable`].
    pub(super) fn into_driver(mut self) -> Conn {
        self.conn.take().expect("the connection is usable")
    }

    /// Returns the connection id, for `KILL`.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns the server's address, for errors.
    pub fn at(&self) -> &str {
        &self.at
    }

    /// Returns whether the connection is open locally. Does not contact the server.
    pub fn usable(&self) -> bool {
        self.conn.is_some()
    }

    /// Returns whether the last statement had a warning.
    pub(super) fn has_warnings(&self) -> bool {
        self.conn.as_ref().is_none_or(|conn| conn.get_warnings() > 0)
    }

    /// Executes a statement without result.
    ///
    /// # Errors
    /// See [`MysqlError`]; after [`MysqlError::is_connection_broken`] the connection is closed.
    pub async fn run(&mut self, sql: &str, limit: Duration) -> Result<(), MysqlError> {
        self.rows(sql, limit).await.map(drop)
    }

    /// Executes a query and returns all its rows.
    ///
    /// # Errors
    /// See [`MysqlError`]; after [`MysqlError::is_connection_broken`] the connection is closed.
    pub async fn rows(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError> {
        self.map_rows(sql.as_bytes(), limit, |row| row).await
    }

    /// Executes a statement that is encoded in the session's `character_set_client`. Holds one row at a time.
    pub(super) async fn map_rows<T: Send>(
        &mut self,
        sql: &[u8],
        limit: Duration,
        map: impl FnMut(Row) -> T + Send,
    ) -> Result<Vec<T>, MysqlError> {
        let mut conn = self.begin_request()?;
        let query = async {
            conn.query(sql, map)
                .await
                .map_err(|error| MysqlError::of(error, &self.at, false))
        };
        let result = within(limit, &self.at, query).await;

        self.end_request(conn, result)
    }

    /// Checks with `COM_PING` that the session still exists. The server runs no statement, and writes to no log.
    pub(super) async fn ping(&mut self, limit: Duration) -> Result<(), MysqlError> {
        let mut conn = self.begin_request()?;
        let ping = async {
            conn.ping()
                .await
                .map_err(|error| MysqlError::of(error, &self.at, false))
        };
        let result = within(limit, &self.at, ping).await;

        self.end_request(conn, result)
    }

    /// Takes the driver's connection until the response has arrived. Cancelling the request then closes it instead of
    /// leaving a response pending.
    fn begin_request(&mut self) -> Result<InFlight, MysqlError> {
        match self.conn.take() {
            Some(conn) => Ok(InFlight(Some(conn))),
            None => Err(MysqlError::Lost {
                at: self.at.clone(),
                why: "closed after an earlier failure".into(),
            }),
        }
    }

    /// Puts the driver's connection back unless it is broken, and passes `result` on.
    fn end_request<T>(&mut self, conn: InFlight, result: Result<T, MysqlError>) -> Result<T, MysqlError> {
        let is_broken = result.as_ref().is_err_and(MysqlError::is_connection_broken);
        if !is_broken {
            self.conn = Some(conn.finish());
        }
        result
    }

    /// Executes a query and returns its first row.
    ///
    /// # Errors
    /// The result is empty or the query fails. After [`MysqlError::is_connection_broken`] the connection is closed.
    pub async fn row(&mut self, sql: &str, limit: Duration) -> Result<Row, MysqlError> {
        first_row(self.rows(sql, limit).await?, &self.at)
    }

    /// Executes a statement. After `limit`, kills it through `killer` and waits for its outcome.
    ///
    /// # Errors
    /// [`MysqlError::Timeout`]: the statement was aborted. [`MysqlError::Lost`]: the outcome is unknown.
    pub async fn run_or_kill(
        &mut self,
        sql: &str,
        limit: Duration,
        killer: &mut LazyConnection,
    ) -> Result<(), MysqlError> {
        let at = self.at.clone();
        let id = self.id;

        let statement = self.run(sql, limit + KILL_GRACE * 2);
        tokio::pin!(statement);
        if let Ok(result) = timeout(limit, &mut statement).await {
            return result.map_err(|error| aborted_as_timeout(error, limit));
        }

        // Only the statement's own result shows whether the KILL worked.
        let _ = killer.run(&format!("KILL QUERY {id}"), KILL_GRACE).await;
        match timeout(KILL_GRACE, statement).await {
            Ok(result) => result.map_err(|error| aborted_as_timeout(error, limit)),
            // Dropping the unfinished statement closes the connection.
            Err(_) => Err(MysqlError::Lost {
                at,
                why: "statement still running after KILL QUERY".into(),
            }),
        }
    }
}

/// Logs in and applies our session settings.
async fn open_session(target: &Target, addresses: Option<Vec<IpAddr>>, lock_wait: u64) -> Result<Conn, MysqlError> {
    let mut conn = InFlight(Some(target.connect(addresses).await?));

    let settings = session_settings(lock_wait);
    let setup = format!("{settings}, {AVOID_DISK}");
    if let Err(error) = conn.query(setup.as_bytes(), drop).await {
        let error = target.classify(error);
        if error.code() != Some(code::PRIVILEGE_NEEDED) {
            return Err(error);
        }

        // An account without the privilege for `AVOID_DISK` can do without it.
        conn.query(settings.as_bytes(), drop)
            .await
            .map_err(|error| target.classify(error))?;
    }

    Ok(conn.finish())
}

/// Turns the error of a statement that was killed, or gave up on a lock, into a timeout after `limit`.
fn aborted_as_timeout(error: MysqlError, limit: Duration) -> MysqlError {
    match error {
        MysqlError::Server {
            at,
            code: code::INTERRUPTED | code::LOCK_WAIT_TIMEOUT,
            ..
        } => MysqlError::Timeout { at, after: limit },
        other => other,
    }
}

/// A dedicated connection that opens on first use and reconnects when lost.
#[derive(Debug)]
pub struct LazyConnection {
    target: Target,
    /// `lock_wait_timeout` of its sessions, in seconds.
    lock_wait: u64,
    connection: Option<Connection>,
}

impl LazyConnection {
    /// Creates the handle without connecting.
    pub fn new(target: Target) -> Self {
        Self {
            target,
            lock_wait: DEFAULT_LOCK_WAIT,
            connection: None,
        }
    }

    /// Like `new`, but statements wait indefinitely for metadata locks. The process list then shows what they wait for,
    /// which a timeout error would not.
    pub fn without_lock_timeout(target: Target) -> Self {
        Self {
            target,
            lock_wait: MAX_LOCK_WAIT,
            connection: None,
        }
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Changes the target for future connections. An open connection stays in use.
    pub fn retarget(&mut self, target: Target) {
        self.target = target;
    }

    /// Returns the connection, opening it within `limit` if necessary.
    pub async fn open(&mut self, limit: Duration) -> Result<&mut Connection, MysqlError> {
        let connection = match self.connection.take().filter(Connection::usable) {
            Some(connection) => connection,
            None => Connection::open_waiting(&self.target, limit, self.lock_wait).await?,
        };
        Ok(self.connection.insert(connection))
    }

    /// Returns the connection id, if connected.
    pub fn id(&self) -> Option<u32> {
        self.connection
            .as_ref()
            .filter(|connection| connection.usable())
            .map(Connection::id)
    }

    /// Executes an idempotent statement. Retries once if an existing connection was lost, because it may just have been
    /// killed while idle.
    pub async fn run(&mut self, sql: &str, limit: Duration) -> Result<(), MysqlError> {
        self.rows(sql, limit).await.map(drop)
    }

    /// Returns the rows of an idempotent query. Retries once if an existing connection was lost.
    pub async fn rows(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, MysqlError> {
        let was_open = self.id().is_some();
        match self.open(limit).await?.rows(sql, limit).await {
            Err(MysqlError::Lost { .. }) if was_open => self.open(limit).await?.rows(sql, limit).await,
            other => other,
        }
    }

    /// Returns the first row of an idempotent query.
    ///
    /// # Errors
    /// The result is empty or the query fails. See [`MysqlError`].
    pub async fn row(&mut self, sql: &str, limit: Duration) -> Result<Row, MysqlError> {
        first_row(self.rows(sql, limit).await?, &self.target.location().to_string())
    }
}

/// Quotes an SQL string literal. Backslash escapes apply, because our sessions have an empty `sql_mode`. Quotes are
/// doubled, so the text cannot end the literal under `NO_BACKSLASH_ESCAPES` either.
pub(crate) fn literal(text: &str) -> String {
    format!(
        "'{}'",
        text.replace('\\', r"\\").replace('\'', "''").replace('\0', r"\0")
    )
}

/// Quotes an SQL identifier.
pub(crate) fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_hides_the_password() {
        let target = Target::new(Location::tcp("db1:3306").unwrap(), "agent", "se\"cret");
        assert!(!format!("{target:?} {:?}", LazyConnection::new(target.clone())).contains("cret"));
    }

    /// A resolver rejects an empty label without asking a server.
    #[tokio::test]
    async fn a_name_that_does_not_resolve_is_no_silent_server() {
        let target = Target::new(Location::tcp("db1..invalid:3306").unwrap(), "agent", "secret");
        let errors = [
            Connection::open(&target, STATEMENT_TIMEOUT).await.unwrap_err(),
            target.try_replica_login(None, STATEMENT_TIMEOUT).await.unwrap_err(),
        ];
        assert!(
            errors
                .iter()
                .all(|error| error.to_string().contains("does not resolve")),
            "{errors:?}"
        );
    }

    #[test]
    fn quoting_cannot_be_escaped() {
        assert_eq!(literal(r"a'b\"), r"'a''b\\'");
        assert_eq!(literal("\\\0"), r"'\\\0'");
        assert_eq!(identifier("a`b"), "`a``b`");
    }
}
