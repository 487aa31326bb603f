//! The results and errors of MySQL actions.

use std::time::Duration;

use mysql_ha_core::model::action::ActionError;
pub use mysql_ha_core::model::action::ActionResult;
use mysql_ha_core::model::gtid::GtidSet;

use super::BadAddress;
use super::error::MysqlError;

/// Why an action failed. Nothing needs undoing.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("{doing}: {error}")]
    Mysql {
        doing: &'static str,
        #[source]
        error: MysqlError,
    },
    #[error(transparent)]
    Address(#[from] BadAddress),
    /// The server at the address has an unexpected `server_uuid`.
    #[error("{address} has server_uuid {found}, expected {expected}; hint: check mysql.advertise on every host")]
    WrongServer {
        address: String,
        expected: String,
        found: String,
    },
    /// The lease expired before writes were enabled. The server is still read-only.
    #[error("the lease expired before writes were enabled; the server stays read-only")]
    TooLate,
    /// `prestop` has prepared the server for a shutdown.
    #[error("mysqld is being stopped (mysql-ha-agent prestop)")]
    BeingStopped,
    /// `fence` has disabled writes.
    #[error("cannot enable writes: the server is manually fenced; hint: mysql-ha-agent unfence")]
    ManuallyFenced,
    /// The action is unsafe while the relay log has unapplied transactions.
    #[error(
        "cannot {what}: unapplied transactions in the relay log ({missing}); \
         hint: wait for the applier, or fix the error in SHOW REPLICA STATUS"
    )]
    Unapplied {
        /// The refused operation.
        what: &'static str,
        missing: GtidSet,
    },
    /// The server did not become read-only in time; it is as writable as before.
    #[error(
        "the server did not become read-only within {} ms and stays writable; blockers: {blockers}", limit.as_millis())]
    WritesNotDisabled { limit: Duration, blockers: String },
    /// Read-only was not attempted, because it would block and stall all writes.
    #[error("super_read_only would be blocked by {blockers}")]
    Blocked { blockers: String },
    /// The action was not attempted, because this session's backup would block it.
    #[error("waiting for {0}; hint: let the backup finish, or kill that session")]
    Backup(String),
    /// A replication thread stopped with an error.
    #[error("replication: {0}; hint: run SHOW REPLICA STATUS")]
    Replication(String),
    /// A precondition failed, or a change did not take effect.
    #[error("{0}")]
    NotInForce(String),
}

impl From<&ControlError> for ActionError {
    fn from(error: &ControlError) -> Self {
        use MysqlError::{Lost, Timeout};
        Self {
            why: error.to_string(),
            touched: !matches!(
                error,
                ControlError::Blocked { .. }
                    | ControlError::Backup(_)
                    | ControlError::BeingStopped
                    | ControlError::ManuallyFenced
            ),
            may_still_act: matches!(
                error,
                ControlError::Mysql {
                    error: Timeout { .. } | Lost { .. },
                    ..
                }
            ),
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
