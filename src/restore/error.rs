//! Why a step of a restore has ended early.

use super::dump::DumpError;
use crate::mysql::actions::control::ControlError;
use crate::mysql::admin::clone_checks::GateError;
use crate::mysql::connection::BadAddress;
use crate::mysql::connection::error::MysqlError;
use crate::os::runtime::exit::{Exit, SubcommandError, refused, usage};
use crate::store::StoreError;
use mysql_ha_core::model::message::Message;

#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(super) enum RestoreError {
    /// A check has not passed.
    Obstacle(Message),
    /// The binary logs do not fit the server's data. Another attempt would fail in the same way.
    Mismatch(Message),
    Dump(#[from] DumpError),
    Gate(#[from] GateError),
    Mysql(#[from] MysqlError),
    Control(#[from] ControlError),
    Address(#[from] BadAddress),
    Store(#[from] StoreError),
    /// The failure of another subcommand. Its exit code does not account for what the restore has changed.
    Operation(#[from] SubcommandError),
}

impl RestoreError {
    pub(super) fn obstacle(problem: impl Into<Message>, hint: impl Into<String>) -> Self {
        Self::Obstacle(problem.into().with_hint(hint))
    }

    pub(super) fn message(&self) -> Message {
        match self {
            Self::Obstacle(why) => why.clone(),
            Self::Mismatch(why) => why.clone().context("cannot roll forward"),
            Self::Dump(error) => error.message(),
            Self::Gate(error) => error.message(),
            Self::Mysql(error) => error.message(),
            Self::Control(error) => error.message(),
            Self::Address(error) => error.message(),
            Self::Store(error) => error.message(),
            Self::Operation(error) => error.step_message(),
        }
    }

    /// Converts an error that occurred before the restore changed anything, and chooses its exit code.
    pub(super) fn before_changes(self) -> SubcommandError {
        match self {
            Self::Operation(error) => error,
            Self::Mysql(_) | Self::Control(_) => SubcommandError::new(Exit::MysqlUnreachable, self),
            Self::Dump(DumpError::Open { .. } | DumpError::NotAFile) => usage(self),
            _ => refused(self),
        }
    }
}

impl From<Message> for RestoreError {
    fn from(why: Message) -> Self {
        Self::Obstacle(why)
    }
}

impl From<RestoreError> for Message {
    fn from(error: RestoreError) -> Self {
        error.message()
    }
}
