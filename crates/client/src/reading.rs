//! Rejects writes on connections from a read-only scope.

use std::sync::Arc;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error as Mysql};

use super::error::{Error, is_read_only};
use super::statement::StatementClass;

const ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION: u16 = 1792;

/// The scope's key, and whether the MySQL session has been set read-only.
pub(super) struct ReadOnlyScope {
    key: Arc<str>,
    session_read_only: bool,
}

impl ReadOnlyScope {
    pub(super) fn new(key: Arc<str>) -> Self {
        Self {
            key,
            session_read_only: false,
        }
    }

    /// Rejects recognizable writes. For an unclassified statement it sets the session read-only, so that the server
    /// decides. On a `writable` server it does so for reads too, because a `SELECT` can call a function that writes.
    /// The pool's session reset undoes the setting.
    pub(super) async fn admit(
        &mut self,
        class: StatementClass,
        writable: bool,
        conn: &mut Conn,
    ) -> mysql_async::Result<()> {
        let may_write = match class {
            StatementClass::Write(keyword) => return Err(self.write_error(format!("{keyword} was not sent"))),
            StatementClass::Hidden => true,
            StatementClass::Read => writable,
        };

        if may_write && !self.session_read_only {
            conn.query_drop("SET SESSION TRANSACTION READ ONLY").await?;
            self.session_read_only = true;
        }
        Ok(())
    }

    /// Converts the server's rejection of a write into `Error::WriteWhileReading`.
    pub(super) fn explain(&self, error: Mysql) -> Mysql {
        match &error {
            Mysql::Server(server)
                if server.code == ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION || is_read_only(&error) =>
            {
                self.write_error(format!("rejected by the server: {}", server.message))
            }
            _ => error,
        }
    }

    fn write_error(&self, what: String) -> Mysql {
        Mysql::Other(Box::new(Error::WriteWhileReading {
            key: self.key.to_string(),
            what,
        }))
    }
}
