//! Exit codes, and the error with which a subcommand ends.

use std::fmt;
use std::process::ExitCode;

use mysql_ha_core::model::message::Message;

/// The exit code of a subcommand. The numbers are stable (`docs/reference/cli.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Exit {
    /// 0: success, or healthy.
    Done = 0,
    /// 1: a check failed, the cluster is unhealthy, or an operation was rolled back.
    No = 1,
    /// 2: invalid usage or configuration. Nothing was attempted.
    Usage = 2,
    /// 3: ZooKeeper cannot be reached.
    ZooKeeperUnreachable = 3,
    /// 4: MySQL cannot be reached.
    MysqlUnreachable = 4,
    /// 5: refused by a safety rule. Nothing was changed.
    Refused = 5,
    /// 6: the outcome is unknown. Look at `status` before trying again.
    Unknown = 6,
    /// 7 (`prestart` only): do not start mysqld yet, and try again.
    NotYet = 7,
}

impl Exit {
    #[must_use]
    pub fn code(self) -> u8 {
        self as u8
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit.code())
    }
}

/// Why a subcommand has failed: its exit code, and a message with hints for stderr.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubcommandError {
    pub(crate) exit: Exit,
    pub(crate) message: Message,
    /// Whether to tell the operator that nothing was changed.
    changed_nothing: bool,
}

impl SubcommandError {
    pub(crate) fn new(exit: Exit, message: impl Into<Message>) -> Self {
        Self {
            exit,
            message: message.into(),
            changed_nothing: false,
        }
    }

    /// Returns the message for a caller that ran the subcommand as one of its steps. It does not say that nothing was
    /// changed, because earlier steps may have changed something.
    pub(crate) fn step_message(&self) -> Message {
        let message = self.message.clone().map_text(|text| text.trim_end().to_owned());
        if self.changed_nothing {
            return message.context("refused");
        }
        message
    }

    /// Returns the message as it is printed.
    pub(crate) fn full_message(&self) -> Message {
        if self.changed_nothing {
            return self.message.clone().context("refused, nothing was changed");
        }
        self.message.clone()
    }
}

impl fmt::Display for SubcommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.full_message().fmt(f)
    }
}

impl std::error::Error for SubcommandError {}

/// Returns the error of a subcommand whose arguments, configuration or host are unusable.
pub(crate) fn usage(why: impl Into<Message>) -> SubcommandError {
    SubcommandError::new(Exit::Usage, why)
}

/// Returns the error of a subcommand that a safety rule refused before any change.
pub(crate) fn refused(why: impl Into<Message>) -> SubcommandError {
    SubcommandError {
        exit: Exit::Refused,
        message: why.into(),
        changed_nothing: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_stable() {
        use Exit::{Done, MysqlUnreachable, No, NotYet, Refused, Unknown, Usage, ZooKeeperUnreachable};
        let all = [
            Done,
            No,
            Usage,
            ZooKeeperUnreachable,
            MysqlUnreachable,
            Refused,
            Unknown,
            NotYet,
        ];
        assert_eq!(all.map(Exit::code), [0, 1, 2, 3, 4, 5, 6, 7]);
    }
}
