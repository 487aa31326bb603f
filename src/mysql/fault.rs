//! What can go wrong with a statement, sorted by what it says of the server.

use std::io;
use std::time::Duration;

use mysql_async::{DriverError, Error, IoError};

use crate::tls::files::Files;
use crate::tls::words;

/// Why a connection or a statement failed. Each text says what happened, to which server, and what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The server lives and does not accept our account.
    #[error(
        "{at}: access denied ({message}); \
         hint: check mysql.user and mysql.password, and that the account is not locked or expired"
    )]
    RefusedPassword {
        /// The server.
        at: String,
        /// Its words.
        message: String,
    },
    /// The server lives, and TLS stands between it and us: a certificate, or one of the two wants it and the other does not.
    #[error("{at}: {why}")]
    Tls {
        /// The server.
        at: String,
        /// What is wrong, and what to do.
        why: String,
    },
    /// The server lives and has no connection left for us.
    #[error(
        "{at}: connection limit reached ({message}); \
         hint: raise max_connections, or set mysql.admin to the server's admin_address"
    )]
    TooManyConnections {
        /// The server.
        at: String,
        /// Its words.
        message: String,
    },
    /// A write met `read_only`, `super_read_only` or a read-only transaction.
    #[error("{at}: the server is read-only ({message})")]
    ReadOnly {
        /// The server.
        at: String,
        /// Its words.
        message: String,
    },
    /// The server lives, and shows nobody's sessions: who is not among them may wait all the same.
    #[error(
        "{at}: cannot list sessions: performance_schema is OFF; \
         hint: set performance_schema=ON in my.cnf and restart mysqld"
    )]
    Blind {
        /// The server.
        at: String,
    },
    /// Any other error that the server reported.
    #[error("{at}: error {code}: {message}")]
    Server {
        /// The server.
        at: String,
        /// MySQL's error number.
        code: u16,
        /// Its words.
        message: String,
    },
    /// The connection broke: killed, or the server is gone. What became of the statement is not known.
    #[error("{at}: connection lost ({why}); statement outcome unknown")]
    Lost {
        /// The server.
        at: String,
        /// What was seen.
        why: String,
    },
    /// No answer in time. What became of the statement is not known.
    #[error("{at}: no response within {} ms", after.as_millis())]
    Timeout {
        /// The server.
        at: String,
        /// The limit.
        after: Duration,
    },
    /// Nobody listens there.
    #[error("{at}: cannot connect ({why}); hint: check that mysqld is running and the address is correct")]
    Refused {
        /// The server.
        at: String,
        /// What the system said.
        why: String,
    },
}

/// Error numbers of MySQL that mean something to us (mysqld_error.h).
pub(crate) mod code {
    pub(crate) const NO_SUCH_DATABASE: u16 = 1049;
    pub(crate) const NO_SUCH_THREAD: u16 = 1094;
    pub(crate) const NO_SUCH_TABLE: u16 = 1146;
    pub(crate) const UNKNOWN_VARIABLE: u16 = 1193;
    pub(crate) const LOCK_WAIT_TIMEOUT: u16 = 1205;
    pub(crate) const DEADLOCK: u16 = 1213;
    pub(crate) const INTERRUPTED: u16 = 1317;
    pub(crate) const QUERY_TIMEOUT: u16 = 3024;
    pub(crate) const OFFLINE_MODE: u16 = 3032;
}

impl Fault {
    /// What a connection that failed says of TLS, where it says anything: `host` is what the server was called, `files` what was
    /// used.
    pub(crate) fn of_tls(error: &Error, at: &str, host: &str, files: Option<&Files>) -> Option<Self> {
        // ER_SECURE_TRANSPORT_REQUIRED.
        const PLAIN_REFUSED: u16 = 3159;
        let why = match (error, files) {
            (Error::Server(server), None) if server.code == PLAIN_REFUSED => {
                format!("the server requires TLS ({}); hint: set mysql.tls.ca_file", server.message)
            }
            (Error::Driver(DriverError::NoClientSslFlagFromServer), _) => {
                "the server has TLS disabled; hint: set ssl_ca, ssl_cert and ssl_key in my.cnf, or remove mysql.tls"
                    .to_owned()
            }
            (Error::Io(IoError::Io(error)), Some(files)) => words::of_io(error, host, files)?,
            (Error::Io(IoError::Tls(error)), _) => format!("TLS failed: {error}; hint: check the files in mysql.tls"),
            _ => return None,
        };
        Some(Self::Tls { at: at.to_owned(), why })
    }

    /// Sorts an error of the client crate. `connecting`: while the connection was being made.
    pub(crate) fn of(error: Error, at: &str, connecting: bool) -> Self {
        let at = at.to_owned();
        match error {
            // A real server sends at most MYSQL_ERRMSG_SIZE bytes.
            Error::Server(error) => Self::of_server(at, error.code, format!("{:.512}", error.message)),
            Error::Io(IoError::Io(error)) => Self::of_io(at, &error, connecting),
            Error::Driver(DriverError::ConnectionClosed) => Self::Lost { at, why: "closed by the server".into() },
            // MySQL hides which accounts there are: for one that is missing it asks for the password by a plugin that the name decides,
            // `sha256_password` for some (seen on 9.7).
            Error::Driver(DriverError::UnknownAuthPlugin { name }) => {
                let message = format!("the account does not exist, or uses {name} instead of caching_sha2_password");
                Self::RefusedPassword { at, message }
            }
            other => Self::Lost { at, why: other.to_string() },
        }
    }

    fn of_server(at: String, code: u16, message: String) -> Self {
        match code {
            // The password has expired. MySQL's message for 1820 does not say so, and both can be localized.
            1820 | 1862 => {
                let message = "the password has expired: ALTER USER … IDENTIFIED BY … PASSWORD EXPIRE NEVER".into();
                Self::RefusedPassword { at, message }
            }
            // Denied, denied without password, host not allowed, blocked for connections that were broken off, locked.
            1045 | 1698 | 1130 | 1129 | 3118 => Self::RefusedPassword { at, message },
            // The server's limit, the account's two limits, the operating system's limit on threads.
            1040 | 1203 | 1226 | 1135 => Self::TooManyConnections { at, message },
            // 1290 is said for every option that forbids a statement; only read-only is meant here.
            1290 if message.contains("read-only") || message.contains("read_only") => Self::ReadOnly { at, message },
            1792 | 1836 => Self::ReadOnly { at, message },
            // Shutdown in progress, connection killed, disconnected for inactivity.
            1053 | 1927 | 3169 | 4031 => Self::Lost { at, why: message },
            _ => Self::Server { at, code, message },
        }
    }

    fn of_io(at: String, error: &io::Error, connecting: bool) -> Self {
        let nobody = matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
        match connecting && nobody {
            true => Self::Refused { at, why: error.to_string() },
            false => Self::Lost { at, why: error.to_string() },
        }
    }

    /// The server's error number, where it reported one that is not sorted further.
    #[must_use]
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Server { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Whether the account lacks a privilege: for a schema, a table, a column, a statement or a routine.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self.code(), Some(1044 | 1142 | 1143 | 1227 | 1370))
    }

    /// Whether the connection cannot be used any more.
    #[must_use]
    pub fn breaks(&self) -> bool {
        matches!(self, Self::Lost { .. } | Self::Timeout { .. } | Self::Refused { .. } | Self::Tls { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(code: u16, message: &str) -> Fault {
        Fault::of(
            Error::Server(mysql_async::ServerError { code, message: message.into(), state: "HY000".into() }),
            "db1:3306",
            false,
        )
    }

    #[test]
    fn a_refusal_is_told_from_a_dead_server() {
        assert!(matches!(server(1045, "Access denied"), Fault::RefusedPassword { .. }));
        assert!(matches!(server(1040, "Too many connections"), Fault::TooManyConnections { .. }));
        assert!(matches!(server(1135, "Can't create a new thread"), Fault::TooManyConnections { .. }));
        let io = |kind, connecting| Fault::of(Error::Io(IoError::Io(io::Error::from(kind))), "db1:3306", connecting);
        assert!(matches!(io(io::ErrorKind::ConnectionRefused, true), Fault::Refused { .. }));
        assert!(matches!(io(io::ErrorKind::ConnectionReset, false), Fault::Lost { .. }));
    }

    #[test]
    fn other_options_that_forbid_a_statement_are_not_read_only() {
        let read_only =
            "The MySQL server is running with the --super-read-only option so it cannot execute this statement";
        assert!(matches!(server(1290, read_only), Fault::ReadOnly { .. }));
        let other =
            "The MySQL server is running with the --secure-file-priv option so it cannot execute this statement";
        assert_eq!(server(1290, other).code(), Some(1290));
    }

    #[test]
    fn texts_say_what_to_do() {
        assert!(server(1045, "x").to_string().contains("mysql.password"));
        assert!(server(1040, "x").to_string().contains("mysql.admin"));
    }
}
