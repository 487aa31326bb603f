//! MySQL errors, classified by what they imply about the server.

use std::io::ErrorKind::{ConnectionRefused, NotFound};
use std::time::Duration;

use mysql_async::{DriverError, Error, IoError};
use mysql_ha_client::driver;
use mysql_ha_core::model::message::Message;
use mysql_ha_topology::tls::diagnosis::{self, StrictRejection};
use mysql_ha_topology::tls::files::Files;
use tokio::time::timeout;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub enum MysqlError {
    /// The server is alive but rejects the login.
    AccessDenied { at: String, message: String },
    /// A certificate is invalid, or the two sides disagree on using TLS.
    Tls {
        at: String,
        why: Message,
        /// Set if OpenSSL may accept the certificate.
        rejection: Option<StrictRejection>,
    },
    /// The server is alive but has reached a connection limit.
    TooManyConnections { at: String, message: String },
    /// A write was rejected by `read_only`, `super_read_only` or a read-only transaction.
    ReadOnly { at: String, message: String },
    /// The server is alive but cannot list sessions, so waiting commits cannot be ruled out.
    NoProcessList { at: String },
    /// Any other error that the server reported.
    Server {
        at: String,
        /// MySQL's error number.
        code: u16,
        message: String,
    },
    /// The connection was killed or the server is gone. The statement's outcome is unknown.
    Lost { at: String, why: Message },
    /// The server did not respond in time. The statement's outcome is unknown.
    Timeout { at: String, after: Duration },
    /// The host's name has no address.
    Unresolved { at: String, why: String },
    /// Nothing is listening at the address.
    Refused { at: String, why: Message },
}

/// MySQL error numbers (mysqld_error.h).
pub(crate) mod code {
    /// ER_SPECIFIC_ACCESS_DENIED_ERROR.
    pub(crate) const PRIVILEGE_NEEDED: u16 = 1227;
    /// ER_PLUGIN_IS_NOT_LOADED.
    pub(crate) const PLUGIN_NOT_LOADED: u16 = 1524;
    pub(crate) const NO_SUCH_DATABASE: u16 = 1049;
    pub(crate) const KEY_NOT_FOUND: u16 = 1032;
    pub(crate) const DUPLICATE_ENTRY: u16 = 1062;
    pub(crate) const PARSE_ERROR: u16 = 1064;
    pub(crate) const NO_SUCH_THREAD: u16 = 1094;
    pub(crate) const NO_SUCH_TABLE: u16 = 1146;
    pub(crate) const UNKNOWN_VARIABLE: u16 = 1193;
    pub(crate) const LOCK_WAIT_TIMEOUT: u16 = 1205;
    pub(crate) const DEADLOCK: u16 = 1213;
    pub(crate) const WRONG_VALUE: u16 = 1231;
    pub(crate) const INTERRUPTED: u16 = 1317;
    pub(crate) const TOO_MANY_PREPARED: u16 = 1461;
    pub(crate) const QUERY_TIMEOUT: u16 = 3024;
    pub(crate) const OFFLINE_MODE: u16 = 3032;
    /// `STOP REPLICA` cannot stop the applier while a session holds the backup lock.
    pub(crate) const LOCKED_FOR_BACKUP: u16 = 3857;
}

impl MysqlError {
    /// Returns the error with its hints.
    pub fn message(&self) -> Message {
        match self {
            Self::AccessDenied { at, message } => Message::new(format!("{at}: access denied ({message})"))
                .with_hint("check mysql.user and mysql.password, and that the account is not locked or expired")
                .with_hint("to repair the account, run 'mysql-ha-agent init' on that host"),
            Self::Tls { at, why, .. } => why.clone().context(at),
            Self::TooManyConnections { at, message } => {
                Message::new(format!("{at}: connection limit reached ({message})"))
                    .with_hint("raise max_connections, or set mysql.admin to the server's admin_address")
            }
            Self::ReadOnly { at, message } => Message::new(format!("{at}: the server is read-only ({message})")),
            Self::NoProcessList { at } => {
                Message::new(format!("{at}: cannot list sessions: performance_schema is OFF"))
                    .with_hint("set performance_schema=ON in my.cnf and restart mysqld")
            }
            Self::Server { at, code, message } => Message::new(format!("{at}: error {code}: {message}")),
            Self::Lost { at, why } => why
                .clone()
                .map_text(|why| format!("{at}: connection lost ({why}); statement outcome unknown")),
            Self::Timeout { at, after } => Message::new(format!("{at}: no response within {} ms", after.as_millis())),
            Self::Unresolved { at, why } => {
                Message::new(format!("{at}: the name does not resolve ({why})")).with_hint("check DNS on this host")
            }
            Self::Refused { at, why } => why
                .clone()
                .map_text(|why| format!("{at}: cannot connect ({why})"))
                .with_hint("check that mysqld is running and the address is correct"),
        }
    }

    /// Diagnoses a failed connection to `host` that used `files`. Returns `None` if the error is unrelated to TLS.
    pub(crate) fn of_tls(error: &Error, at: &str, host: &str, files: Option<&Files>) -> Option<Self> {
        // ER_SECURE_TRANSPORT_REQUIRED.
        const SECURE_TRANSPORT_REQUIRED: u16 = 3159;

        let why = match (error, files) {
            (Error::Server(server), None) if server.code == SECURE_TRANSPORT_REQUIRED => {
                Message::new(format!("the server requires TLS ({})", server.message))
                    .with_hint("see docs/guides/tls.md")
            }
            (Error::Driver(DriverError::NoClientSslFlagFromServer), _) => Message::new("the server has TLS disabled")
                .with_hint("set ssl_ca, ssl_cert and ssl_key in my.cnf, or remove mysql.tls"),
            (Error::Io(IoError::Io(error)), Some(files)) => diagnosis::of_io(error, host, files)?,
            (Error::Io(IoError::Io(error)), None) => {
                let cause = error.get_ref()?.downcast_ref::<rustls::Error>()?;
                Message::new(format!("TLS failed: {cause}"))
            }
            (Error::Io(IoError::Tls(error)), _) => {
                Message::new(format!("TLS failed: {error}")).with_hint("check the files in mysql.tls")
            }
            _ => return None,
        };

        Some(Self::Tls {
            at: at.to_owned(),
            why,
            rejection: rustls_cause(error).and_then(StrictRejection::of),
        })
    }

    /// Classifies a driver error. `connecting` means that it occurred during connection setup.
    pub(crate) fn of(error: Error, at: &str, connecting: bool) -> Self {
        let at = at.to_owned();
        match error {
            // On 8.4, the auth plugin that MySQL chooses for a missing account may not be loaded.
            Error::Server(error) if connecting && error.code == code::PLUGIN_NOT_LOADED => {
                let message = "the account does not exist, or its authentication plugin is not loaded".to_owned();
                Self::AccessDenied { at, message }
            }
            Error::Server(error) => {
                // A real server sends at most MYSQL_ERRMSG_SIZE bytes, so cut off anything longer.
                let message = format!("{:.512}", error.message).replace(char::is_control, " ");
                Self::of_server(at, error.code, message)
            }
            Error::Io(IoError::Io(error)) if connecting && matches!(error.kind(), ConnectionRefused | NotFound) => {
                Self::Refused {
                    at,
                    why: error.to_string().into(),
                }
            }
            Error::Io(IoError::Io(error)) => Self::Lost {
                at,
                why: error.to_string().into(),
            },
            Error::Driver(DriverError::ConnectionClosed) => Self::Lost {
                at,
                why: "closed by the server".into(),
            },
            // MySQL hides missing accounts by requesting an auth plugin chosen from the user name, sometimes
            // `sha256_password` (observed on 9.7).
            Error::Driver(DriverError::UnknownAuthPlugin { name }) => {
                let message = format!("the account does not exist, or uses {name} instead of caching_sha2_password");
                Self::AccessDenied { at, message }
            }
            other => Self::Lost {
                at,
                why: other.to_string().into(),
            },
        }
    }

    /// Classifies an error that the server has reported, by its number.
    fn of_server(at: String, code: u16, message: String) -> Self {
        match code {
            // The password has expired. MySQL's message for 1820 does not say so, and both can be localized.
            1820 | 1862 => {
                let message = "the password has expired: ALTER USER … IDENTIFIED BY … PASSWORD EXPIRE NEVER".into();
                Self::AccessDenied { at, message }
            }
            // Denied, denied without password, host not allowed, host blocked, account locked.
            1045 | 1698 | 1130 | 1129 | 3118 => Self::AccessDenied { at, message },
            // The server's limit, the account's two limits, the operating system's limit on threads.
            1040 | 1203 | 1226 | 1135 => Self::TooManyConnections { at, message },
            // 1792: a read-only transaction.
            _ if driver::is_read_only(code, &message) || code == 1792 => Self::ReadOnly { at, message },
            // Shutdown in progress, connection killed, disconnected for inactivity.
            1053 | 1927 | 3169 | 4031 => Self::Lost {
                at,
                why: message.into(),
            },
            _ => Self::Server { at, code, message },
        }
    }

    /// Returns the error number of an otherwise unclassified server error.
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Server { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Whether the server is alive, but the login failed on the account or on TLS. Repeating it can lock the account.
    pub(crate) fn is_login_refused(&self) -> bool {
        matches!(self, Self::AccessDenied { .. } | Self::Tls { .. })
    }

    /// Whether the account lacks a privilege: for a schema, a table, a column, a statement or a routine.
    pub fn is_denied(&self) -> bool {
        matches!(self.code(), Some(1044 | 1142 | 1143 | code::PRIVILEGE_NEEDED | 1370))
    }

    /// Whether the statement gave up on a lock that another session holds.
    pub(crate) fn is_lock_wait(&self) -> bool {
        matches!(self.code(), Some(code::LOCK_WAIT_TIMEOUT | code::DEADLOCK))
    }

    /// Whether the applier could not be stopped because of `LOCK INSTANCE FOR BACKUP`.
    pub(crate) fn is_locked_for_backup(&self) -> bool {
        self.code() == Some(code::LOCKED_FOR_BACKUP)
    }

    /// Whether a table or its schema does not exist.
    pub(crate) fn is_missing_table(&self) -> bool {
        matches!(self.code(), Some(code::NO_SUCH_DATABASE | code::NO_SUCH_TABLE))
    }

    /// Whether `KILL` found that the session had ended already.
    pub(crate) fn is_missing_session(&self) -> bool {
        self.code() == Some(code::NO_SUCH_THREAD)
    }

    /// Whether the server did not answer. An error message is an answer too.
    pub(crate) fn is_unanswered(&self) -> bool {
        matches!(
            self,
            Self::Lost { .. } | Self::Timeout { .. } | Self::Unresolved { .. } | Self::Refused { .. }
        )
    }

    /// Whether the connection cannot be used any more.
    pub fn is_connection_broken(&self) -> bool {
        self.is_unanswered() || matches!(self, Self::Tls { .. })
    }
}

impl From<MysqlError> for Message {
    fn from(error: MysqlError) -> Self {
        error.message()
    }
}

/// Returns the rustls error inside a driver error, from the handshake or from loading the certificates.
fn rustls_cause(error: &Error) -> Option<&rustls::Error> {
    match error {
        Error::Io(IoError::Io(error)) => error.get_ref()?.downcast_ref(),
        Error::Io(IoError::Tls(error)) => std::error::Error::source(error)?.downcast_ref(),
        _ => None,
    }
}

/// Applies one timeout to work that takes several round trips.
pub(crate) async fn within<T>(
    limit: Duration,
    at: &str,
    work: impl Future<Output = Result<T, MysqlError>>,
) -> Result<T, MysqlError> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        Err(MysqlError::Timeout {
            at: at.to_owned(),
            after: limit,
        })
    })
}

/// Turns an expected error into an empty result.
pub(crate) trait OrEmpty {
    fn or_empty_if(self, is_expected: fn(&MysqlError) -> bool) -> Self;
}

impl<T: Default> OrEmpty for Result<T, MysqlError> {
    fn or_empty_if(self, is_expected: fn(&MysqlError) -> bool) -> Self {
        match self {
            Err(error) if is_expected(&error) => Ok(T::default()),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn server(code: u16, message: &str) -> MysqlError {
        MysqlError::of(
            Error::Server(mysql_async::ServerError {
                code,
                message: message.into(),
                state: "HY000".into(),
            }),
            "db1:3306",
            false,
        )
    }

    #[test]
    fn distinguishes_a_refusal_from_a_dead_server() {
        assert!(matches!(server(1045, "Access denied"), MysqlError::AccessDenied { .. }));
        assert!(matches!(
            server(1040, "Too many connections"),
            MysqlError::TooManyConnections { .. }
        ));
        assert!(matches!(
            server(1135, "Can't create a new thread"),
            MysqlError::TooManyConnections { .. }
        ));
        let io =
            |kind, connecting| MysqlError::of(Error::Io(IoError::Io(io::Error::from(kind))), "db1:3306", connecting);
        assert!(matches!(
            io(io::ErrorKind::ConnectionRefused, true),
            MysqlError::Refused { .. }
        ));
        assert!(matches!(
            io(io::ErrorKind::ConnectionReset, false),
            MysqlError::Lost { .. }
        ));
    }

    #[test]
    fn other_options_that_forbid_a_statement_are_not_read_only() {
        let read_only =
            "The MySQL server is running with the --super-read-only option so it cannot execute this statement";
        assert!(matches!(server(1290, read_only), MysqlError::ReadOnly { .. }));
        let other =
            "The MySQL server is running with the --secure-file-priv option so it cannot execute this statement";
        assert_eq!(server(1290, other).code(), Some(1290));
    }

    #[test]
    fn messages_include_hints() {
        assert!(server(1045, "x").to_string().contains("mysql.password"));
        assert!(server(1040, "x").to_string().contains("mysql.admin"));
    }
}
