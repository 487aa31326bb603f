//! Data source errors, and which of them a role change can cause.

use std::time::Duration;

use mysql_async::{DriverError, Error as Mysql};
use mysql_ha_topology::model::message::Message;

use super::driver;

/// The MySQL errors that a role change or server loss can cause, apart from those about read-only.
const TRANSIENT_CODES: &[u16] = &[
    1040, // Too many connections.
    1053, // Shutdown in progress.
    1077, // Normal shutdown.
    1079, // Shutdown complete.
    3032, // The server is in `offline_mode`.
    3169, // The session was killed.
];

/// The MySQL errors with which every server would refuse the same login.
const ACCOUNT_CODES: &[u16] = &[
    1044, // No access to the database.
    1045, // Wrong password.
    1049, // No such database.
    1698, // No password.
    1862, // The password has expired.
    3118, // The account is locked.
];

/// A failure to obtain or use a connection.
///
/// ```
/// # use mysql_ha_client::*;
/// /// Whether a later retry may succeed.
/// fn is_outage(error: &Error) -> bool {
///     matches!(error, Error::NoneInTime { .. })
/// }
/// assert!(!is_outage(&Error::UnknownKey { key: "slave7".into(), known: "master, slave".into() }));
///
/// use mysql_async::prelude::Queryable;
/// /// `?` converts statement errors.
/// async fn visits(shop: &RoutingDataSource) -> Result<Option<u64>, Error> {
///     let mut connection = shop.get_connection().await?;
///     Ok(connection.query_first("SELECT COUNT(*) FROM visits").await?)
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No suitable server or connection became available in time.
    #[error("timed out after {:.1} s waiting for {wanted}: {seen}", .waited.as_secs_f64())]
    NoneInTime {
        /// What was asked for.
        wanted: String,
        /// How long the call waited.
        waited: Duration,
        /// The known cluster state and the last error.
        seen: String,
    },
    /// An error from MySQL or the client library.
    #[error("{at}: {error}")]
    Mysql {
        /// The server's name in `topology`, if known.
        at: String,
        /// The underlying error.
        #[source]
        error: Mysql,
    },
    /// No data source is known under this key.
    #[error("unknown data source `{key}` (known: {known})")]
    UnknownKey {
        /// The requested key.
        key: String,
        /// The known keys.
        known: String,
    },
    /// A scope tried to change the key inside a transaction.
    #[error("{}", bound_message(.key, .to))]
    Bound {
        /// The requested key.
        key: String,
        /// The transaction's key.
        to: String,
    },
    /// A write in a read-only scope. Arrives wrapped in `mysql_async::Error::Other`.
    #[error("cannot write in read-only scope `{key}`: {what}")]
    WriteWhileReading {
        /// The scope's key.
        key: String,
        /// How the write was rejected.
        what: String,
    },
}

fn bound_message(key: &str, transaction_key: &str) -> Message {
    let text = format!("cannot switch to `{key}` inside a transaction on `{transaction_key}`");
    Message::new(text).with_hint("open the scope before the transaction begins")
}

impl From<Mysql> for Error {
    fn from(error: Mysql) -> Self {
        Self::Mysql {
            at: UNNAMED.to_owned(),
            error,
        }
    }
}

/// The placeholder for an unknown server name.
pub(super) const UNNAMED: &str = "the server";

/// Whether the server rejected a write because it is read-only. The cached `topology` may then be stale.
pub(super) fn is_read_only(error: &Mysql) -> bool {
    matches!(error, Mysql::Server(server) if driver::is_read_only(server.code, &server.message))
}

/// Whether a role change or server loss could explain the error, so that a retry may succeed. Errors about the account
/// or the statement would recur.
pub(super) fn is_transient(error: &Mysql) -> bool {
    match error {
        Mysql::Io(_) => true,
        Mysql::Driver(error) => matches!(error, DriverError::ConnectionClosed | DriverError::PoolDisconnected),
        Mysql::Server(server) => TRANSIENT_CODES.contains(&server.code) || is_read_only(error),
        Mysql::Other(_) | Mysql::Url(_) => false,
    }
}

/// Whether every server would reject this account. Any other error may be specific to one server.
pub(super) fn is_account_error(error: &Mysql) -> bool {
    matches!(error, Mysql::Server(server) if ACCOUNT_CODES.contains(&server.code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_errors_that_a_role_change_can_cause() {
        let server = |code: u16, message: &str| {
            Mysql::Server(mysql_async::ServerError {
                code,
                message: message.into(),
                state: "HY000".into(),
            })
        };
        let read_only =
            "The MySQL server is running with the --super-read-only option so it cannot execute this statement";
        for (error, transient, rejects_writes) in [
            (server(1290, read_only), true, true),
            (
                server(1290, "The MySQL server is running with the --secure-file-priv option"),
                false,
                false,
            ),
            (server(1836, "Running in read-only mode"), true, true),
            (server(3032, "The server is currently in offline mode"), true, false),
            (server(1045, "Access denied for user 'app'"), false, false),
            (server(1062, "Duplicate entry '1' for key 't.PRIMARY'"), false, false),
            (server(1213, "Deadlock found when trying to get lock"), false, false),
            (
                std::io::Error::from(std::io::ErrorKind::ConnectionReset).into(),
                true,
                false,
            ),
            (DriverError::ConnectionClosed.into(), true, false),
            (Mysql::Other("anything".into()), false, false),
        ] {
            assert_eq!(
                (is_transient(&error), is_read_only(&error)),
                (transient, rejects_writes),
                "{error}"
            );
        }
    }
}
