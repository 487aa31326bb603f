//! What holds for a connection that was given inside a reading scope.

use std::sync::Arc;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error as Mysql};

use super::error::{Error, is_read_only};
use super::statement::Shown;

/// The scope's key, and whether the server knows that this session only reads.
pub(super) struct Reading {
    key: Arc<str>,
    sealed: bool,
}

impl Reading {
    pub(super) fn new(key: Arc<str>) -> Self {
        Self { key, sealed: false }
    }

    /// Refuses what shows that it writes. What does not show it is left to the server, which refuses it then, be it a replica or the
    /// primary as the last resort, where a `SELECT` of a function may write as well (`writable`). A pool takes that back with everything else that
    /// belongs to the session.
    pub(super) async fn admit(&mut self, shown: Shown, writable: bool, conn: &mut Conn) -> mysql_async::Result<()> {
        match shown {
            Shown::Write(word) => Err(self.refusal(format!("{word} was not sent"))),
            Shown::Hidden | Shown::Read if !self.sealed && (writable || shown == Shown::Hidden) => {
                conn.query_drop("SET SESSION TRANSACTION READ ONLY").await?;
                self.sealed = true;
                Ok(())
            }
            Shown::Hidden | Shown::Read => Ok(()),
        }
    }

    /// In our own words where the server has refused a write.
    pub(super) fn explain(&self, error: Mysql) -> Mysql {
        match &error {
            // Cannot execute statement in a READ ONLY transaction.
            Mysql::Server(refusal) if refusal.code == 1792 || is_read_only(&error) => {
                self.refusal(format!("rejected by the server: {}", refusal.message))
            }
            _ => error,
        }
    }

    fn refusal(&self, what: String) -> Mysql {
        Mysql::Other(Box::new(Error::WriteWhileReading { key: self.key.to_string(), what }))
    }
}
