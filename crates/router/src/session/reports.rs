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
pub(super) const TRACKING: [(&str, &str); 3] = [TRACK_ALL_VARIABLES, (TRANSACTIONS, "CHARACTERISTICS"), (SCHEMA, "ON")];
pub(super) const TRACK_ALL_VARIABLES: (&str, &str) = (VARIABLES, "*");
pub(super) const VARIABLES: &str = "session_track_system_variables";
pub(super) const TRANSACTIONS: &str = "session_track_transaction_info";
const SCHEMA: &str = "session_track_schema";
/// These make the server record the session's statements, and the records cannot move.
const RECORDING: [&str; 2] = ["optimizer_trace", "profiling"];

// The kinds of report (`enum_session_state_type`).
const SYSTEM_VARIABLE_REPORT: u8 = 0;
const SCHEMA_REPORT: u8 = 1;
const CHARACTERISTICS_REPORT: u8 = 4;
const TRANSACTION_STATE_REPORT: u8 = 5;

/// Builds the statement that applies `settings`, and makes the server report the [`Context`] and `net_write_timeout`.
pub(super) fn tracking_statement(settings: &[(&str, &str)]) -> String {
    let mut assignments = Vec::with_capacity(settings.len() + PARSING.len() + 1);
    for (name, value) in settings {
        assignments.push(format!("{name} = '{value}'"));
    }

    // Assigning a variable to itself makes the server report it.
    for name in PARSING.into_iter().chain(["net_write_timeout"]) {
        assignments.push(format!("{name} = @@{name}"));
    }
    format!("SET {}", assignments.join(", "))
}

/// The session state that the server has reported, and which reports the client wants.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The system variables that were set, except those that have a field of their own.
    pub(super) variables: BTreeSet<String>,
    pub(super) context: Arc<Context>,
    /// The reported `autocommit`. Its status flag is wrong in a session that began without autocommit.
    pub(super) is_autocommit: bool,
    /// `net_write_timeout`, in seconds.
    pub(super) write_timeout: Option<u64>,
    pub(super) locks_tables: bool,
    /// The session has begun or configured a transaction.
    pub(super) has_characteristics: bool,
    /// The session has state that the router does not know, for example because a tracker was off.
    pub(super) are_incomplete: bool,
    /// The current command is the router's, or one after which the router turns the trackers on again.
    pub(super) expects_tracking_change: bool,
    /// Whether the client has `CLIENT_SESSION_TRACK`.
    pub(super) are_wanted: bool,
    /// The client's own value of [`VARIABLES`].
    pub(super) wanted_variables: String,
    pub(super) wants_transactions: bool,
}

impl Reports {
    /// Records the session state information of an OK packet. Returns the part of it that the client gets, or `None`
    /// if it is malformed.
    pub(super) fn record(&mut self, information: &[u8]) -> Option<Vec<u8>> {
        let mut buf = ParseBuf(information);
        let mut for_client = Vec::new();
        while let Some(kind) = buf.checked_eat_u8() {
            let data = buf.checked_eat_lenenc_str()?;
            let client_tracks_it = self.record_one(kind, data)?;

            if client_tracks_it && self.are_wanted {
                for_client.push(kind);
                for_client.put_lenenc_str(data);
            }
        }
        Some(for_client)
    }

    /// Records one report. Returns whether the client tracks its subject, or `None` if it is malformed.
    fn record_one(&mut self, kind: u8, data: &[u8]) -> Option<bool> {
        let mut fields = ParseBuf(data);
        match kind {
            SYSTEM_VARIABLE_REPORT => {
                let name = str::from_utf8(fields.checked_eat_lenenc_str()?).ok()?;
                let value = fields.checked_eat_lenenc_str()?;
                self.record_variable(name, value);
                Some(self.client_tracks_variable(name))
            }
            SCHEMA_REPORT => {
                let schema = fields.checked_eat_lenenc_str()?;
                Arc::make_mut(&mut self.context).schema = schema.to_vec();
                Some(true)
            }
            CHARACTERISTICS_REPORT => {
                let statements = fields.checked_eat_lenenc_str()?;
                self.has_characteristics = !statements.is_empty();
                Some(self.wants_transactions)
            }
            TRANSACTION_STATE_REPORT => {
                let state = fields.checked_eat_lenenc_str()?;
                self.locks_tables = state.contains(&b'L');
                Some(self.wants_transactions)
            }
            _ => Some(true),
        }
    }

    /// Records that the system variable `name` was set to `value`.
    fn record_variable(&mut self, name: &str, value: &[u8]) {
        // Every statement changes this one.
        if name == "statement_id" {
            return;
        }
        let value = String::from_utf8_lossy(value).into_owned();

        let configures_tracker = TRACKING.iter().any(|(variable, _)| *variable == name);
        if configures_tracker && !self.expects_tracking_change {
            let has_required_value = TRACKING.contains(&(name, &value));
            if name == VARIABLES || !has_required_value {
                self.are_incomplete = true;
            }
            if name == TRANSACTIONS {
                self.wants_transactions = true;
            }
        }
        if self.variables.len() > MAX_NAMES || RECORDING.contains(&name) {
            self.are_incomplete = true;
        }

        if let Some(variable) = PARSING.into_iter().find(|variable| *variable == name) {
            Arc::make_mut(&mut self.context).values.insert(variable, value);
            return;
        }
        match name {
            "autocommit" => self.is_autocommit = value == "ON",
            "net_write_timeout" => self.write_timeout = value.parse().ok(),
            // This variable changes the collation without a report.
            "character_set_connection" => {
                Arc::make_mut(&mut self.context).values.remove(COLLATION);
            }
            _ => {
                self.variables.insert(name.to_owned());
            }
        }
    }

    fn client_tracks_variable(&self, name: &str) -> bool {
        // When the client changes its list of tracked variables, the server already reports by the new list.
        if self.expects_tracking_change {
            return true;
        }
        self.wanted_variables
            .split(',')
            .any(|wanted| wanted == "*" || wanted.trim().eq_ignore_ascii_case(name))
    }
}
