//! Reads the connection limit, and lets replicas past it (`docs/internals/hazards.md#41-full-server`).

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};

/// A server with fewer free connections may be full before a replica's next attempt.
const NEARLY_FULL: u64 = 10;

/// How many connections are added, and how many of them one account may take. The agent's own account needs about 20.
const EXTRA_CONNECTIONS: u64 = 200;
const PER_ACCOUNT: u64 = 32;

/// Many accounts, or one with a limit of its own, can take all extra connections. More are then added, up to this many.
const MAX_EXTRA_CONNECTIONS: u64 = 1000;

/// MySQL's largest `max_connections`.
const MAX_CONNECTIONS: u64 = 100_000;

/// How long the limits stay raised. A replica tries to connect once a second.
const RAISED_SECONDS: u32 = 2;

/// A server's connections and their limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Connections {
    connected: u64,
    max_connections: u64,
    /// 0 is unlimited.
    max_user_connections: u64,
    /// The clients that mysqld has turned away since its start, for lack of connections, threads or file descriptors.
    pub(crate) refused: u64,
}

impl Connections {
    pub(crate) async fn read(conn: &mut LazyConnection) -> Result<Self, MysqlError> {
        const SQL: &str = "SELECT @@global.max_connections AS total, @@global.max_user_connections AS per_account, \
             CAST(SUM(IF(VARIABLE_NAME = 'Threads_connected', VARIABLE_VALUE, 0)) AS UNSIGNED) AS connected, \
             CAST(SUM(IF(VARIABLE_NAME = 'Threads_connected', 0, VARIABLE_VALUE)) AS UNSIGNED) AS refused \
             FROM performance_schema.global_status WHERE VARIABLE_NAME IN ('Threads_connected', \
             'Connection_errors_max_connections', 'Connection_errors_internal', 'Connection_errors_accept')";

        let row = conn.row(SQL, STATEMENT_TIMEOUT).await?;
        Ok(Self {
            connected: row.number("connected").unwrap_or(0),
            max_connections: row.number("total").unwrap_or(MAX_CONNECTIONS),
            max_user_connections: row.number("per_account").unwrap_or(0),
            refused: row.number("refused").unwrap_or(0),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.connected >= self.max_connections
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.connected + NEARLY_FULL > self.max_connections
    }

    /// Raises `max_connections` for two seconds, and limits each account so that none can take all the new connections.
    /// Returns once both limits are restored.
    ///
    /// The same request restores the limits, so the server does that even if the agent dies. A value that an operator
    /// sets meanwhile stays.
    pub(crate) async fn admit_replicas(&self, conn: &mut LazyConnection) -> Result<(), MysqlError> {
        let above_limit = self.connected.saturating_sub(self.max_connections);
        let extra = (above_limit + EXTRA_CONNECTIONS).min(MAX_EXTRA_CONNECTIONS);
        let total = (self.max_connections + extra).min(MAX_CONNECTIONS);
        let per_account = match self.max_user_connections {
            0 => PER_ACCOUNT,
            configured => configured.min(PER_ACCOUNT),
        };

        let Self {
            max_connections,
            max_user_connections,
            ..
        } = self;
        let restore_after = |seconds: u32| {
            format!(
                "SET GLOBAL max_connections = CAST(IF(SLEEP({seconds}) >= 0 AND @@global.max_connections = {total}, \
                 {max_connections}, @@global.max_connections) AS UNSIGNED), \
                 GLOBAL max_user_connections = CAST(IF(@@global.max_user_connections = {per_account}, \
                 {max_user_connections}, @@global.max_user_connections) AS UNSIGNED)"
            )
        };

        let raise = format!("SET GLOBAL max_user_connections = {per_account}, GLOBAL max_connections = {total}");
        let raise_then_restore = format!("{raise}; {}", restore_after(RAISED_SECONDS));
        let result = conn.run(&raise_then_restore, STATEMENT_TIMEOUT).await;

        // Restore the limits again, because somebody may have killed the statement.
        conn.run(&restore_after(0), STATEMENT_TIMEOUT).await?;
        result
    }
}
