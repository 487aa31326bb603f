//! Configuration errors, each with a location and a hint.

use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The 1-based line of the key, or of its section if the key is missing. `None` if there is no line to point at, as
    /// for an unreadable file.
    pub line: Option<usize>,
    /// The full key, such as `failover.durability`. Empty if the error concerns the whole file.
    pub key: String,
    /// The problem. Never contains a secret.
    pub what: String,
    /// How to fix the problem.
    pub hint: String,
}

/// All errors in one file, sorted by line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors {
    /// The file name, as the caller gave it.
    pub file: String,
    /// The errors. Never empty.
    pub faults: Vec<ConfigError>,
}

impl ConfigErrors {
    pub(super) fn new(file: &str, mut faults: Vec<ConfigError>) -> Self {
        faults.sort_by_key(|fault| fault.line);
        Self { file: file.to_owned(), faults }
    }
}

impl ConfigErrors {
    #[must_use]
    pub fn first(&self) -> String {
        self.faults.first().map(|fault| self.in_line(fault)).unwrap_or_default()
    }

    /// Formats an error as `agent.yaml:12: failover.durability: <problem>; hint: <fix>`.
    fn in_line(&self, fault: &ConfigError) -> String {
        let line = fault.line.map(|line| format!(":{line}")).unwrap_or_default();
        let key = if fault.key.is_empty() { String::new() } else { format!(": {}", fault.key) };
        format!("{}{line}{key}: {}; hint: {}", self.file, fault.what, fault.hint)
    }
}

impl fmt::Display for ConfigErrors {
    /// Writes one line per error.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = self.faults.iter().map(|fault| self.in_line(fault)).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for ConfigErrors {}
