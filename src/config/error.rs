//! Configuration errors, each with a location and a hint.

use std::fmt;

use mysql_ha_core::model::message::Message;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The 1-based line of the key, or of its section if the key is missing. `None` if there is no line to point at, as
    /// for an unreadable file.
    pub line: Option<usize>,
    /// The full key, such as `failover.durability`. Empty if the error concerns the whole file.
    pub key: String,
    /// The problem and its fix. Never contains a secret.
    pub message: Message,
}

/// All errors in one file, sorted by line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors {
    /// The file name, as the caller gave it.
    pub file: String,
    /// The errors. Never empty.
    pub errors: Vec<ConfigError>,
}

impl ConfigErrors {
    pub(super) fn new(file: &str, mut errors: Vec<ConfigError>) -> Self {
        errors.sort_by_key(|error| error.line);
        Self {
            file: file.to_owned(),
            errors,
        }
    }

    /// Returns the printed list of errors. The hints are part of its text, so that each stays next to its error.
    pub fn message(&self) -> Message {
        Message::new(self.to_string())
    }

    /// An error that concerns the whole file.
    pub(super) fn of_file(file: &str, line: Option<usize>, what: &str, hint: &str) -> Self {
        Self::new(
            file,
            vec![ConfigError {
                line,
                key: String::new(),
                message: Message::new(what).with_hint(hint),
            }],
        )
    }
}

impl fmt::Display for ConfigErrors {
    /// Writes one line per error: `agent.yaml:12: failover.durability: <problem>; hint: <fix>`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, error) in self.errors.iter().enumerate() {
            if position > 0 {
                f.write_str("\n")?;
            }

            f.write_str(&self.file)?;
            if let Some(line) = error.line {
                write!(f, ":{line}")?;
            }
            if !error.key.is_empty() {
                write!(f, ": {}", error.key)?;
            }
            write!(f, ": {}", error.message)?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}

impl From<ConfigErrors> for Message {
    fn from(errors: ConfigErrors) -> Self {
        errors.message()
    }
}
