//! Why a step of a restore has ended early.

use super::dump::DumpError;
use crate::mysql::actions::control::ControlError;
use crate::mysql::admin::clone_checks::GateError;
use crate::mysql::connection::BadAddress;
use crate::mysql::connection::error::MysqlError;
use crate::os::runtime::exit::{Exit, ExitMessage, refused, usage};
use crate::store::StoreError;
use mysql_ha_core::model::finding::Finding;

#[derive(Debug, thiserror::Error)]
pub(super) enum RestoreError {
    /// A check has not passed.
    #[error("{0}")]
    Obstacle(Finding),
    /// The logs do not lead on from the server's data. Another attempt would end in the same way.
    #[error("cannot roll forward: {0}")]
    Mismatch(Finding),
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error(transparent)]
    Gate(#[from] GateError),
    #[error(transparent)]
    Mysql(#[from] MysqlError),
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error(transparent)]
    Address(#[from] BadAddress),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The failure of another subcommand. Whether anything has changed is for us to say.
    #[error("{}", .0.1.trim_end().replace(", nothing was changed", ""))]
    Operation(ExitMessage),
}

impl RestoreError {
    pub(super) fn obstacle(problem: impl ToString, hint: impl ToString) -> Self {
        Self::Obstacle(Finding::new(problem, hint))
    }

    /// Returns the result of a subcommand that has changed nothing.
    pub(super) fn before_changes(self) -> ExitMessage {
        match self {
            Self::Operation(message) => message,
            Self::Mysql(_) | Self::Control(_) => (Exit::MysqlUnreachable, self.to_string()),
            Self::Dump(DumpError::Open { .. } | DumpError::NotAFile) => usage(self.to_string()),
            _ => refused(self.to_string()),
        }
    }
}

impl From<Finding> for RestoreError {
    fn from(finding: Finding) -> Self {
        Self::Obstacle(finding)
    }
}

impl From<ExitMessage> for RestoreError {
    fn from(message: ExitMessage) -> Self {
        Self::Operation(message)
    }
}
