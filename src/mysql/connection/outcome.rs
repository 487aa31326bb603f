//! The results and errors of MySQL actions.

use std::time::Duration;

use mysql_ha_core::model::action::ActionError;
pub use mysql_ha_core::model::action::ActionResult;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

use super::BadAddress;
use super::error::MysqlError;

/// Why an action failed. Nothing needs undoing.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub enum ControlError {
    Mysql {
        doing: &'static str,
        #[source]
        error: MysqlError,
    },
    Address(#[from] BadAddress),
    /// The server at the address has an unexpected `server_uuid`.
    WrongServer {
        address: String,
        expected: String,
        found: String,
    },
    /// The lease expired before writes were enabled. The server is still read-only.
    TooLate,
    /// `prestop` has prepared the server for a shutdown.
    BeingStopped,
    /// `fence` has disabled writes.
    ManuallyFenced,
    /// The action is unsafe while the relay log has unapplied transactions.
    Unapplied {
        /// The refused operation.
        what: &'static str,
        missing: GtidSet,
    },
    /// The server did not become read-only in time; it is as writable as before.
    WritesNotDisabled {
        limit: Duration,
        blockers: Message,
    },
    /// Read-only was not attempted, because it would block and stall all writes.
    Blocked {
        blockers: Message,
    },
    /// The action was not attempted, because this session's backup would block it.
    Backup(String),
    /// A replication thread stopped with an error.
    Replication(String),
    /// A precondition failed, or a change did not take effect.
    NotInForce(Message),
}

impl ControlError {
    /// Returns the error with its hints.
    pub fn message(&self) -> Message {
        match self {
            Self::Mysql { doing, error } => error.message().context(doing),
            Self::Address(error) => error.message(),
            Self::WrongServer {
                address,
                expected,
                found,
            } => Message::new(format!("{address} has server_uuid {found}, expected {expected}"))
                .with_hint("check mysql.advertise on every host"),
            Self::TooLate => Message::new("the lease expired before writes were enabled; the server stays read-only"),
            Self::BeingStopped => Message::new("mysqld is being stopped (mysql-ha-agent prestop)"),
            Self::ManuallyFenced => {
                Message::new("cannot enable writes: the server is manually fenced").with_hint("mysql-ha-agent unfence")
            }
            Self::Unapplied { what, missing } => Message::new(format!(
                "cannot {what}: unapplied transactions in the relay log ({missing})"
            ))
            .with_hint("wait for the applier, or fix the error in SHOW REPLICA STATUS"),
            Self::WritesNotDisabled { limit, blockers } => blockers.clone().context(format!(
                "the server did not become read-only within {} ms and stays writable; blockers",
                limit.as_millis()
            )),
            Self::Blocked { blockers } => blockers
                .clone()
                .map_text(|blockers| format!("super_read_only would be blocked by {blockers}")),
            Self::Backup(session) => {
                Message::new(format!("waiting for {session}")).with_hint("let the backup finish, or kill that session")
            }
            Self::Replication(why) => Message::new(format!("replication: {why}")).with_hint("run SHOW REPLICA STATUS"),
            Self::NotInForce(why) => why.clone(),
        }
    }
}

impl From<ControlError> for Message {
    fn from(error: ControlError) -> Self {
        error.message()
    }
}

impl From<&ControlError> for ActionError {
    fn from(error: &ControlError) -> Self {
        use MysqlError::{Lost, Timeout};

        let was_not_attempted = matches!(
            error,
            ControlError::Blocked { .. }
                | ControlError::Backup(_)
                | ControlError::BeingStopped
                | ControlError::ManuallyFenced
        );
        let is_outcome_unknown = matches!(
            error,
            ControlError::Mysql {
                error: Timeout { .. } | Lost { .. },
                ..
            }
        );

        Self {
            why: error.message(),
            touched: !was_not_attempted,
            may_still_act: is_outcome_unknown,
        }
    }
}

/// Adds the current operation to an error.
pub(crate) trait WithOperation<T> {
    fn doing(self, doing: &'static str) -> Result<T, ControlError>;
}

impl<T> WithOperation<T> for Result<T, MysqlError> {
    fn doing(self, doing: &'static str) -> Result<T, ControlError> {
        self.map_err(|error| ControlError::Mysql { doing, error })
    }
}
