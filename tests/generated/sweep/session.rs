//! A MySQL session that survives the settings under test.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use support::Host;

/// A statement that takes longer is left running.
const PATIENCE: Duration = Duration::from_secs(8);

/// Overrides the global values that would falsify the sweep's own queries.
const DEFAULTS: &str = "SET autocommit = 1, sql_select_limit = 1000000000, sql_big_selects = 1, \
    max_execution_time = 0, transaction_read_only = 0, wait_timeout = 28800";

#[derive(Debug, thiserror::Error)]
pub(crate) enum SqlError {
    #[error("error {0}: {1}")]
    Refused(u16, String),
    /// The statement was sent. It is blocked, or the connection has closed.
    #[error("no answer")]
    NoAnswer,
    #[error("{0}")]
    NotSent(String),
}

pub(crate) struct Session {
    pub(crate) host: Arc<Host>,
    pub(crate) by_app: bool,
    /// The id of the latest connection.
    pub(crate) id: Option<u32>,
    conn: Option<Conn>,
}

impl Session {
    /// Creates a session that connects when it is first used, and again after its connection has closed.
    pub(crate) fn new(host: &Arc<Host>, by_app: bool) -> Self {
        Self {
            host: Arc::clone(host),
            by_app,
            id: None,
            conn: None,
        }
    }

    pub(crate) async fn connect(&mut self) -> Result<&mut Conn, SqlError> {
        if let Some(mut conn) = self.conn.take()
            && matches!(tokio::time::timeout(PATIENCE, conn.ping()).await, Ok(Ok(())))
        {
            return Ok(self.conn.insert(conn));
        }
        // The application's login has a timeout of only 500 ms.
        let mut conn = match self.host.connect(self.by_app).await {
            Ok(conn) => conn,
            Err(_) => self.host.connect(self.by_app).await.map_err(SqlError::NotSent)?,
        };
        conn.query_drop(DEFAULTS)
            .await
            .map_err(|error| SqlError::NotSent(error.to_string()))?;
        self.id = Some(conn.id());
        Ok(self.conn.insert(conn))
    }

    /// Returns the rows as text.
    pub(crate) async fn rows(&mut self, sql: &str) -> Result<Vec<Vec<Option<String>>>, SqlError> {
        let text = |value| mysql_async::from_value::<Option<Vec<u8>>>(value).map(|bytes| lossy(&bytes));
        match tokio::time::timeout(PATIENCE, self.connect().await?.query::<Row, _>(sql)).await {
            Ok(Ok(rows)) => Ok(rows
                .into_iter()
                .map(|row| row.unwrap().into_iter().map(text).collect())
                .collect()),
            Ok(Err(mysql_async::Error::Server(error))) => Err(SqlError::Refused(error.code, error.message)),
            _ => {
                self.conn = None;
                Err(SqlError::NoAnswer)
            }
        }
    }

    /// Returns the last column.
    pub(crate) async fn column(&mut self, sql: &str) -> Result<Vec<String>, SqlError> {
        Ok(self
            .rows(sql)
            .await?
            .into_iter()
            .filter_map(|mut row| row.pop()?)
            .collect())
    }

    /// Returns a single value, or `None` for NULL.
    pub(crate) async fn value(&mut self, sql: &str) -> Result<Option<String>, SqlError> {
        Ok(self.column(sql).await?.pop())
    }

    /// Waits until MySQL has counted the last statement, which it does after the reply.
    pub(crate) async fn finish_statement(&mut self) {
        if let Some(conn) = &mut self.conn {
            drop(tokio::time::timeout(PATIENCE, conn.ping()).await);
        }
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Formats a variable's value as SQL.
pub(crate) fn literal(value: Option<&str>) -> String {
    match value {
        None => "NULL".to_owned(),
        Some(number) if number.parse::<f64>().is_ok() => number.to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', "''")),
    }
}
