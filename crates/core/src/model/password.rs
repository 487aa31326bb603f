//! The passwords that MySQL can use. No error contains the password.

/// The limit of `caching_sha2_password`.
const MAX_BYTES: usize = 256;
/// The limit of `CHANGE REPLICATION SOURCE TO`. Its error 3056 speaks of characters, but it counts bytes.
const MAX_REPLICATION_BYTES: usize = 32;

/// Why a password cannot be used. The text follows the password's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// It has no characters.
    #[error("is empty")]
    Empty,
    /// MySQL would cut it off at a NUL.
    #[error("contains a NUL character")]
    Nul,
    /// It has more than this many bytes.
    #[error("is longer than MySQL's limit of {0} bytes")]
    TooLong(usize),
    /// `CHANGE REPLICATION SOURCE TO` would fail with error 1525.
    #[error("contains a line break, which MySQL refuses for replication")]
    LineBreak,
    /// `CLONE` and `CHANGE REPLICATION SOURCE TO` convert it to `utf8mb3`, which silently turns a character into `?`.
    #[error("contains a 4-byte character, such as an emoji, which MySQL cannot use for replication or a clone")]
    FourByteCharacter,
}

/// Returns the password in a file, which is its text without a byte order mark and trailing line breaks.
pub fn in_file(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

/// Checks any password, such as ZooKeeper's.
///
/// # Errors
/// Why it cannot be used.
pub fn check(password: &str) -> Result<(), PasswordError> {
    if password.is_empty() {
        return Err(PasswordError::Empty);
    }
    if password.contains('\0') {
        return Err(PasswordError::Nul);
    }
    Ok(())
}

/// Checks the password of an ordinary MySQL account.
///
/// # Errors
/// Why it cannot be used.
pub fn check_account(password: &str) -> Result<(), PasswordError> {
    if password.len() > MAX_BYTES {
        return Err(PasswordError::TooLong(MAX_BYTES));
    }
    check(password)
}

/// Checks the password of the agent's account, with which one mysqld logs in to another for a clone.
///
/// # Errors
/// Why it cannot be used.
pub fn check_agent(password: &str) -> Result<(), PasswordError> {
    if password.chars().any(|character| character.len_utf8() == 4) {
        return Err(PasswordError::FourByteCharacter);
    }
    check_account(password)
}

/// Checks the password of a replication channel.
///
/// # Errors
/// Why it cannot be used.
pub fn check_replication(password: &str) -> Result<(), PasswordError> {
    if password.len() > MAX_REPLICATION_BYTES {
        return Err(PasswordError::TooLong(MAX_REPLICATION_BYTES));
    }
    if password.contains('\n') {
        return Err(PasswordError::LineBreak);
    }
    check_agent(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_editor_does_not_change_a_password() {
        for saved in ["a b ", "a b \n", "a b \r\n\r\n", "\u{feff}a b \n\n"] {
            assert_eq!(in_file(saved), "a b ");
        }
    }

    #[test]
    fn only_what_mysql_cannot_use_is_refused() {
        assert_eq!(check_replication(" '\"\\#$:\t\ré€ "), Ok(()));
        assert_eq!(check_agent("a\nb"), Ok(()));
        assert_eq!(check_account("\u{1f600}"), Ok(()));

        assert_eq!(check_replication(&"é".repeat(17)), Err(PasswordError::TooLong(32)));
        assert_eq!(check_replication("a\nb"), Err(PasswordError::LineBreak));
        assert_eq!(check_replication("a\0b"), Err(PasswordError::Nul));
        assert_eq!(check_agent("\u{1f600}"), Err(PasswordError::FourByteCharacter));
        assert_eq!(check_account(&"a".repeat(257)), Err(PasswordError::TooLong(256)));
    }
}
