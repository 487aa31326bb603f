//! Exit codes.

use std::process::ExitCode;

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

/// An exit code and a message for stderr.
pub(crate) type ExitMessage = (Exit, String);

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

/// Returns the result of a subcommand whose arguments, configuration or host are unusable.
pub(crate) fn usage(why: impl Into<String>) -> ExitMessage {
    (Exit::Usage, why.into())
}

/// Returns the result of a subcommand that a safety rule refused before any change.
pub(crate) fn refused(why: impl Into<String>) -> (Exit, String) {
    (Exit::Refused, format!("refused, nothing was changed: {}\n", why.into()))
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
