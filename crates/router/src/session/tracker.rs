//! What the router knows about a session from its commands and responses. Uses no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use super::counters::Seen;
use super::end::Reason;
use super::reports::{Reports, TRANSACTIONS};
use super::response::Response;
use super::sql::{Effects, FOUND_ROWS, Kind, MAX_NAMES, ROW_COUNT, WARNINGS};
use super::values::Context;
use super::wire::{self, Capabilities, Outcome, ParseBuf, StatusFlags, com};

/// The flag of `COM_STMT_EXECUTE` that announces a parameter count for a statement without parameters.
const PARAMETER_COUNT_AVAILABLE: u8 = 8;
/// The limit for what is kept of a session's prepared statements. Beyond it the session cannot move.
const MAX_STATEMENT_BYTES: usize = 8 << 20;

/// A prepared statement. After a move it is prepared again when it is first used.
#[derive(Debug, Default)]
pub(super) struct Statement {
    /// Its `COM_STMT_PREPARE`.
    pub(super) command: Vec<u8>,
    pub(super) context: Arc<Context>,
    /// Its id on the current server.
    pub(super) server_id: Option<u32>,
    effects: Arc<Effects>,
    parameters: u16,
    /// The parameter types as last sent. Clients send them only when they change.
    types: Vec<u8>,
}

/// A client's command.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) payload: Vec<u8>,
    /// What it does when it runs. Preparing a statement does not run it.
    pub(super) effects: Arc<Effects>,
    /// The client's id of the prepared statement that it uses.
    pub(super) statement: Option<u32>,
}

impl Command {
    pub(super) fn kind(&self) -> Option<u8> {
        self.payload.first().copied()
    }

    fn runs(&self) -> bool {
        matches!(self.kind(), Some(com::QUERY | com::EXECUTE))
    }
}

/// One session.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    pub(super) reports: Reports,
    pub(super) seen: Seen,
    pub(super) statements: BTreeMap<u32, Statement>,
    pub(super) user_variables: BTreeSet<String>,
    /// The client may have named other user variables too.
    pub(super) has_unread_names: bool,
    pub(super) took_user_lock: bool,
    /// The last response had no OK packet, so the end or the beginning of a transaction may not have been reported.
    pub(super) is_stale: bool,
    /// The diagnostics that a statement of the router has replaced.
    pub(super) lost: u8,
    pub(super) max_allowed_packet: usize,
    /// The statements with an open cursor, or with long data for their next execution.
    in_use: BTreeSet<u32>,
    last_id: u32,
    status: u16,
    has_warnings: bool,
    /// The diagnostics that any later command may read, because it may execute a statement of SQL's `PREPARE`.
    prepared_reads: u8,
    /// Without autocommit, a savepoint can precede the status flag of its transaction.
    has_savepoint: bool,
}

impl Tracker {
    fn has(&self, flag: StatusFlags) -> bool {
        self.status & flag.bits() != 0
    }

    /// Returns why the session may not be at a transaction boundary. The client must go on to reach one.
    pub(super) fn unfinished(&self) -> Option<Reason> {
        let in_transaction = self.has(StatusFlags::SERVER_STATUS_IN_TRANS) || self.reports.has_characteristics;
        if in_transaction || self.has_savepoint || self.is_stale {
            Some(Reason::Transaction)
        } else if self.reports.locks_tables {
            Some(Reason::Lock)
        } else {
            (!self.in_use.is_empty()).then_some(Reason::Cursor)
        }
    }

    /// Whether the session can be held before `command`. Only a statement makes the previous one's diagnostics
    /// obsolete, and nothing else can fail on a read-only server.
    pub(super) fn can_hold(&self, command: &Command) -> bool {
        let present = ROW_COUNT | FOUND_ROWS | if self.has_warnings { WARNINGS } else { 0 };
        (command.runs() || matches!(command.kind(), Some(com::PREPARE | com::SEND_LONG_DATA)))
            && (command.effects.reads | self.prepared_reads) & (present | self.lost) == 0
    }

    /// Whether `command` would get an answer about one of the router's statements.
    pub(super) fn lacks_diagnostics_for(&self, command: &Command) -> bool {
        command.runs() && (command.effects.reads | self.prepared_reads) & self.lost != 0
    }

    /// Whether `command` has had no effect if a read-only server refuses it. The server does that before a statement
    /// reads or writes anything, or else when a transaction commits.
    pub(super) fn can_repeat(&self, command: &Command) -> bool {
        match command.effects.kinds.first() {
            // These commit no open transaction. The status after the refusal shows whether there is one.
            Some(Kind::Select | Kind::Write) => command.statement.is_none_or(|id| !self.in_use.contains(&id)),
            Some(Kind::Call) | None => false,
            Some(_) => self.unfinished().is_none(),
        }
    }

    /// Whether `command` is a whole transaction that needs no drain, because it either commits or can be repeated.
    pub(super) fn needs_no_drain(&self, command: &Command) -> bool {
        let is_one = matches!(command.effects.kinds[..], [Kind::Select | Kind::Write]);
        is_one && command.runs() && self.reports.is_autocommit && self.unfinished().is_none()
    }

    /// Reads a command. A malformed one has no effects, and is left for the server to reject.
    pub(super) fn read(&self, payload: Vec<u8>, capabilities: Capabilities) -> Command {
        let lex = |text| Arc::new(Effects::of(text, &self.reports.context));
        let id = payload
            .get(1..)
            .and_then(<[u8]>::first_chunk)
            .map(|id| u32::from_le_bytes(*id));
        let (effects, statement) = match payload.first().copied() {
            Some(com::QUERY) => (wire::query_text(capabilities, &payload).map(lex), None),
            Some(com::PREPARE) => (Some(lex(&payload[1..])), None),
            Some(com::EXECUTE) => (
                id.and_then(|id| self.statements.get(&id))
                    .map(|it| Arc::clone(&it.effects)),
                id,
            ),
            Some(com::SEND_LONG_DATA | com::CLOSE | com::RESET | com::FETCH) => (None, id),
            Some(com::PROCESS_KILL) => (
                Some(Arc::new(Effects {
                    kills: id.map(|id| (false, id)),
                    ..Effects::default()
                })),
                None,
            ),
            _ => (None, None),
        };
        Command {
            effects: effects.unwrap_or_default(),
            statement,
            payload,
        }
    }

    /// Rewrites `command` for the current server, and returns the state machine for its response.
    pub(super) fn send(&mut self, command: &mut Command, capabilities: Capabilities) -> Response {
        if let Some(id) = command.statement {
            let statement = self.statements.get_mut(&id);
            // No statement has the id 0. The client's own id could name another statement on this server.
            let server_id = statement
                .as_ref()
                .and_then(|statement| statement.server_id)
                .unwrap_or(0);
            command.payload[1..5].copy_from_slice(&server_id.to_le_bytes());
            match (statement, command.kind()) {
                (Some(statement), Some(com::EXECUTE)) => {
                    statement.bind_types(&mut command.payload, capabilities);
                    // A parameter needs three bytes. Only the names of query attributes can take more.
                    if statement.types.len() > 2 * statement.command.len() + size_of::<Statement>() {
                        (statement.types, self.reports.are_incomplete) = (Vec::new(), true);
                    }
                }
                // There is nothing to reset yet, and preparing could fail.
                (Some(_), Some(com::RESET)) if server_id == 0 => command.payload = vec![com::PING],
                _ => {}
            }
        }
        self.reports.is_expected = command.runs() && !command.effects.untracked.is_empty();
        let mut response = Response::to(&command.payload, capabilities);
        response.statement_id = self.last_id.wrapping_add(1);
        response
    }

    /// Records a client's command that has been answered.
    pub(super) fn finish(&mut self, command: &mut Command, outcome: Outcome) {
        let (kind, succeeded, effects) = (command.kind(), outcome.error.is_none(), &Arc::clone(&command.effects));
        let has_cursor = succeeded
            && outcome.status.is_some_and(|status| {
                status.contains(StatusFlags::SERVER_STATUS_CURSOR_EXISTS)
                    && !status.contains(StatusFlags::SERVER_STATUS_LAST_ROW_SENT)
            });
        match command.statement.filter(|id| self.statements.contains_key(id)) {
            Some(id) if has_cursor || kind == Some(com::SEND_LONG_DATA) => self.in_use.insert(id),
            // Long data survives some errors.
            id => succeeded && id.is_some_and(|id| self.in_use.remove(&id)),
        };
        self.count(command, outcome);
        self.is_stale |=
            !succeeded || (self.reports.has_characteristics && !self.has(StatusFlags::SERVER_STATUS_IN_TRANS));
        if command.runs() {
            // The `mysql` client probes for dollar quoting with a syntax error.
            if (outcome.completed, outcome.error) != (0, Some(1064)) {
                self.note_names(effects);
            }
            self.prepared_reads |= if effects.is_opaque { effects.reads } else { 0 };
            self.took_user_lock |= effects.takes_user_lock;
            let has_selected = effects
                .kinds
                .iter()
                .take(outcome.completed)
                .any(|kind| *kind == Kind::Select);
            self.lost &= if has_selected { 0 } else { FOUND_ROWS };
        }
        if self.reports.is_expected {
            // The trackers may have missed the other assignments of this statement.
            self.reports.are_incomplete |=
                effects.kinds != [Kind::Set] || effects.untracked.iter().any(|name| name == TRANSACTIONS);
            let room = (MAX_NAMES + 1).saturating_sub(self.reports.variables.len());
            self.reports
                .variables
                .extend(effects.untracked.iter().filter(|_| succeeded).take(room).cloned());
        }
        // A diagnostic statement keeps the warnings that it shows.
        let keeps_warnings = effects.reads & WARNINGS != 0 || !(command.runs() || kind == Some(com::PREPARE));
        self.has_warnings = !succeeded || outcome.warnings > 0 || (self.has_warnings && keeps_warnings);
        self.lost &= if kind == Some(com::PREPARE) { !WARNINGS } else { u8::MAX };
        match (kind, command.statement, outcome.prepared) {
            (Some(com::CLOSE), Some(id), _) => drop(self.statements.remove(&id)),
            (Some(com::RESET_CONNECTION), ..) if succeeded => {
                let Reports {
                    context, are_wanted, ..
                } = take(&mut self.reports);
                let reports = Reports {
                    context,
                    are_wanted,
                    ..Reports::default()
                };
                *self = Self {
                    reports,
                    last_id: self.last_id,
                    ..Self::default()
                };
            }
            (.., Some((id, parameters))) => {
                let kept: usize = self
                    .statements
                    .values()
                    .map(|it| size_of::<Statement>() + it.command.len())
                    .sum();
                self.reports.are_incomplete |= kept + command.payload.len() > MAX_STATEMENT_BYTES;
                let command = if self.reports.are_incomplete {
                    Vec::new()
                } else {
                    take(&mut command.payload)
                };
                let (effects, context, server_id) = (Arc::clone(effects), Arc::clone(&self.reports.context), Some(id));
                let statement = Statement {
                    command,
                    context,
                    server_id,
                    effects,
                    parameters,
                    ..Statement::default()
                };
                self.last_id = self.last_id.wrapping_add(1);
                self.statements.insert(self.last_id, statement);
            }
            _ => {}
        }
    }

    pub(super) fn note_names(&mut self, effects: &Effects) {
        let is_full = self.user_variables.len() > MAX_NAMES;
        self.user_variables
            .extend(effects.user_variables.iter().filter(|_| !is_full).cloned());
        self.has_unread_names |= effects.is_opaque;
    }

    /// Records a command of the router.
    pub(super) fn interrupt(&mut self, command: &Command, outcome: Outcome) {
        self.count(command, outcome);
        let keeps_found_rows = !command.runs() || command.effects.kinds == [Kind::Set];
        self.lost |= if command.kind() == Some(com::PREPARE) {
            0
        } else {
            ROW_COUNT
        };
        self.lost |= if keeps_found_rows { 0 } else { FOUND_ROWS };
        if command.kind() != Some(com::PING) {
            self.lost = self.lost & !WARNINGS
                | if self.has_warnings || outcome.warnings > 0 {
                    WARNINGS
                } else {
                    0
                };
        }
    }

    /// Records what the server has counted, and its status flags.
    fn count(&mut self, command: &Command, outcome: Outcome) {
        if let Some(status) = outcome.status {
            let was_in_transaction = self.has(StatusFlags::SERVER_STATUS_IN_TRANS);
            (self.status, self.is_stale) = (status.bits(), false);
            self.has_savepoint &= !was_in_transaction || self.has(StatusFlags::SERVER_STATUS_IN_TRANS);
        }
        let kinds = match command.kind() {
            Some(com::QUERY | com::EXECUTE) => &command.effects.kinds[..],
            Some(com::SET_OPTION) => &[Kind::Set],
            Some(com::INIT_DB) => &[Kind::Other],
            _ => return,
        };
        self.seen.ran(kinds, outcome, command.kind() == Some(com::EXECUTE));
        let last = kinds
            .iter()
            .take(outcome.completed)
            .rfind(|kind| matches!(kind, Kind::Savepoint | Kind::End));
        self.has_savepoint =
            !self.reports.is_autocommit && last.map_or(self.has_savepoint, |kind| *kind == Kind::Savepoint);
    }

    /// Forgets what belonged to the previous server connection.
    pub(super) fn moved(&mut self) {
        self.seen = Seen::default();
        self.statements
            .values_mut()
            .for_each(|statement| statement.server_id = None);
    }
}

impl Statement {
    /// Records the parameter types of a `COM_STMT_EXECUTE`, or inserts the last ones, which this server may not have
    /// seen.
    fn bind_types(&mut self, execute: &mut Vec<u8>, capabilities: Capabilities) -> Option<()> {
        let named = capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES);
        let mut buf = ParseBuf(execute.get(10..)?);
        let mut count = usize::from(self.parameters);
        if named && (count > 0 || execute[5] & PARAMETER_COUNT_AVAILABLE != 0) {
            count = usize::try_from(buf.checked_eat_lenenc_int()?).ok()?;
        }
        buf.checked_eat(count.div_ceil(8)).filter(|_| count > 0)?;
        let has_types = buf.checked_eat_u8()? != 0;
        let start = execute.len() - buf.len();
        if has_types {
            wire::parameter_types(&mut buf, count, named)?;
            self.types = execute[start..execute.len() - buf.len()].to_vec();
        } else if !self.types.is_empty() {
            execute[start - 1] = 1;
            execute.splice(start..start, self.types.iter().copied());
        }
        Some(())
    }
}
