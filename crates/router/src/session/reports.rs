//! What the server's session trackers have reported ("Server Tracking of Client Session State" in the manual). Uses no
//! I/O.
//!
//! The router turns them on for every session, and passes on only the reports that the client has asked for.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::sql::MAX_NAMES;
use super::values::{COLLATION, Context, PARSING};
use super::wire::{BufMutExt, ParseBuf};

/// The variables that configure the trackers, and the values that the router needs.
pub(super) const TRACKING: [(&str, &str); 3] = [(VARIABLES, "*"), (TRANSACTIONS, "CHARACTERISTICS"), (SCHEMA, "ON")];
pub(super) const VARIABLES: &str = "session_track_system_variables";
pub(super) const TRANSACTIONS: &str = "session_track_transaction_info";
const SCHEMA: &str = "session_track_schema";
/// These make the server record the session's statements, and the records cannot move.
const RECORDING: [&str; 2] = ["optimizer_trace", "profiling"];

/// Builds the statement that makes `settings`, and has the server report the [`Context`] and `net_write_timeout`.
pub(super) fn track(settings: &[(&str, &str)]) -> String {
    let settings = settings.iter().map(|(name, value)| format!("{name} = '{value}'"));
    format!(
        "SET {}",
        settings
            .chain(
                PARSING
                    .iter()
                    .chain(&["net_write_timeout"])
                    .map(|name| format!("{name} = @@{name}"))
            )
            .collect::<Vec<_>>()
            .join(", ")
    )
}

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The system variables that were set, except those that have a field of their own.
    pub(super) variables: BTreeSet<String>,
    pub(super) context: Arc<Context>,
    /// The status flag is wrong in a session that began without autocommit.
    pub(super) is_autocommit: bool,
    /// `net_write_timeout`, in seconds.
    pub(super) write_timeout: Option<u64>,
    pub(super) locks_tables: bool,
    /// It has begun or configured a transaction.
    pub(super) has_characteristics: bool,
    /// The session has state that the router does not know, for example because a tracker was off.
    pub(super) are_incomplete: bool,
    /// The current command is the router's, or one after which the router turns the trackers on again.
    pub(super) is_expected: bool,
    /// Whether the client has `CLIENT_SESSION_TRACK`.
    pub(super) are_wanted: bool,
    /// The client's own value of [`VARIABLES`].
    pub(super) wanted_variables: String,
    pub(super) wants_transactions: bool,
}

impl Reports {
    /// Takes the session state information of an OK packet. Returns the part of it that the client gets.
    pub(super) fn take(&mut self, information: &[u8]) -> Option<Vec<u8>> {
        let (mut buf, mut passed) = (ParseBuf(information), Vec::new());
        while let Some(kind) = buf.checked_eat_u8() {
            let data = buf.checked_eat_lenenc_str()?;
            let mut fields = ParseBuf(data);
            // The numbers are `enum_session_state_type`.
            let is_wanted = match (kind, fields.checked_eat_lenenc_str()) {
                (0, name) => self.take_variable(str::from_utf8(name?).ok()?, fields.checked_eat_lenenc_str()?),
                (1, schema) => {
                    Arc::make_mut(&mut self.context).schema = schema?.to_vec();
                    true
                }
                (4, statements) => {
                    self.has_characteristics = !statements?.is_empty();
                    self.wants_transactions
                }
                (5, state) => {
                    self.locks_tables = state?.contains(&b'L');
                    self.wants_transactions
                }
                _ => true,
            };
            if is_wanted && self.are_wanted {
                passed.push(kind);
                passed.put_lenenc_str(data);
            }
        }
        Some(passed)
    }

    /// Returns whether the client tracks this variable.
    fn take_variable(&mut self, name: &str, value: &[u8]) -> bool {
        // Every statement changes this one.
        if name != "statement_id" {
            let value = String::from_utf8_lossy(value).into_owned();
            if !self.is_expected && TRACKING.iter().any(|(tracking, _)| *tracking == name) {
                self.are_incomplete |= name == VARIABLES || !TRACKING.contains(&(name, &value));
                self.wants_transactions |= name == TRANSACTIONS;
            }
            self.are_incomplete |= self.variables.len() > MAX_NAMES || RECORDING.contains(&name);
            match (name, PARSING.into_iter().find(|it| *it == name)) {
                (_, Some(name)) => drop(Arc::make_mut(&mut self.context).values.insert(name, value)),
                ("autocommit", _) => self.is_autocommit = value == "ON",
                ("net_write_timeout", _) => self.write_timeout = value.parse().ok(),
                // It changes the collation without a report.
                ("character_set_connection", _) => drop(Arc::make_mut(&mut self.context).values.remove(COLLATION)),
                _ => drop(self.variables.insert(name.to_owned())),
            }
        }
        // After a change of the list, the server reports by the client's new one.
        self.is_expected
            || self
                .wanted_variables
                .split(',')
                .any(|wanted| wanted == "*" || wanted.trim().eq_ignore_ascii_case(name))
    }
}
