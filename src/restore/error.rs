//! Why a step of a restore has ended early.

use super::dump::DumpError;
use crate::mysql::actions::control::ControlError;
use crate::mysql::admin::clone_checks::GateError;
use crate::mysql::connection::BadAddress;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::dump::loader::LoadError;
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
    /// A kind of mismatch: a replayed row is already there, or is missing.
    Conflict(Message),
    Dump(#[from] DumpError),
    Load(#[from] LoadError),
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
            Self::Mismatch(why) | Self::Conflict(why) => why.clone().context("cannot roll forward"),
            Self::Dump(error) => error.message(),
            Self::Load(error) => error.message(),
            Self::Gate(error) => error.message(),
            Self::Mysql(error) => error.message(),
            Self::Control(error) => error.message(),
            Self::Address(error) => error.message(),
            Self::Store(error) => error.message(),
            Self::Operation(error) => error.step_message(),
        }
    }

    /// Like [`Self::message`], for ZooKeeper. The client's errors may quote rows.
    pub(super) fn without_rows(&self) -> Message {
        match self {
            Self::Load(error @ LoadError::Failed(_)) => error.summary(),
            _ => self.message(),
        }
    }

    /// Returns whether the same command would fail again with the same backup.
    pub(super) fn is_due_to_backup(&self) -> bool {
        match self {
            Self::Mismatch(_) | Self::Conflict(_) => true,
            Self::Load(error) => error.is_about_the_dump(),
            _ => false,
        }
    }

    /// Converts an error that occurred before the restore changed anything, and chooses its exit code.
    pub(super) fn before_changes(self) -> SubcommandError {
        match self {
            Self::Operation(error) => error,
            Self::Mysql(_) | Self::Control(_) => SubcommandError::new(Exit::MysqlUnreachable, self),
            Self::Dump(DumpError::Open { .. } | DumpError::Terminal) => usage(self),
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
