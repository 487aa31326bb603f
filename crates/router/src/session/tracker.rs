//! What the router knows about a session from its commands and responses. Uses no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::response::{Outcome, Response};
use super::sql::{Counts, Effects, MAX_NAMES};
use super::unmovable::Reason;
use super::values::Context;
use super::wire::{self, Capabilities, ParseBuf, StatusFlags, com};

/// A syntax error or an unknown variable. The statement did not run, so the server has not counted it.
const PARSE_ERRORS: [u16; 2] = [1064, 1193];
/// The flag of `COM_STMT_EXECUTE` that announces a parameter count for a statement without parameters.
const PARAMETER_COUNT_AVAILABLE: u8 = 8;

/// A prepared statement. After a move it is prepared again when it is first used.
#[derive(Debug)]
pub(super) struct Statement {
    /// Its `COM_STMT_PREPARE`.
    pub(super) command: Vec<u8>,
    /// Where it was prepared. `None` as long as that is still the session's context.
    pub(super) context: Option<Arc<Context>>,
    /// Its id on the current server.
    pub(super) server_id: Option<u32>,
    effects: Arc<Effects>,
    parameters: u16,
    /// The parameter types as last sent. Clients send them only when they change.
    types: Vec<u8>,
    server_has_types: bool,
    /// It has an open cursor, or long data for its next execution.
    in_use: bool,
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
}

/// The warnings of the client's last statement.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Warnings {
    #[default]
    None,
    Present,
    /// A statement of the router has replaced them.
    Lost,
}

/// One session.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    pub(super) statements: BTreeMap<u32, Statement>,
    pub(super) user_variables: BTreeSet<Vec<u8>>,
    pub(super) variables: BTreeSet<String>,
    /// What the current server connection has run, as far as the router has seen it.
    pub(super) seen: Counts,
    pub(super) took_user_lock: bool,
    /// The last command failed, so `status` may be out of date.
    pub(super) status_is_stale: bool,
    /// The router has run statements of its own since the client's last one.
    row_count_lost: bool,
    /// The router has run statements of its own since the client's last `SELECT`.
    found_rows_lost: bool,
    status: u16,
    last_id: u32,
    locks_tables: bool,
    configured_transaction: bool,
    warnings: Warnings,
}

impl Tracker {
    /// Takes the status flags of an OK packet.
    pub(super) fn set_status(&mut self, status: StatusFlags) {
        (self.status, self.status_is_stale) = (status.bits(), false);
        self.configured_transaction &= !self.has(StatusFlags::SERVER_STATUS_IN_TRANS);
    }

    fn has(&self, flag: StatusFlags) -> bool {
        self.status & flag.bits() != 0
    }

    /// Returns why the session is not at a transaction boundary. The client must go on to reach one.
    pub(super) fn unfinished(&self) -> Option<Reason> {
        if self.has(StatusFlags::SERVER_STATUS_IN_TRANS) || self.configured_transaction {
            Some(Reason::Transaction)
        } else if self.locks_tables {
            Some(Reason::Lock)
        } else {
            self.statements.values().any(|statement| statement.in_use).then_some(Reason::Cursor)
        }
    }

    /// Whether `command` asks about the previous statement.
    fn reads_diagnostics(&self, command: &Command) -> bool {
        command.effects.reads_row_count
            || command.effects.reads_found_rows
            || (command.effects.reads_warnings && self.warnings != Warnings::None)
    }

    /// Whether `command` would get an answer about one of the router's statements instead.
    pub(super) fn lacks_diagnostics_for(&self, command: &Command) -> bool {
        let Effects { reads_row_count, reads_found_rows, reads_warnings, .. } = *command.effects;
        let is_lost = (reads_row_count && self.row_count_lost)
            || (reads_found_rows && self.found_rows_lost)
            || (reads_warnings && self.warnings == Warnings::Lost);
        is_lost && command.kind() != Some(com::PREPARE)
    }

    /// Records commands that the router runs in the session.
    pub(super) fn interrupt(&mut self, commands: &[Vec<u8>], capabilities: Capabilities) {
        let queries = commands.iter().filter(|command| command.first() == Some(&com::QUERY));
        for text in queries.filter_map(|command| wire::query_text(capabilities, command)) {
            self.seen += Counts { queries: 1, ..Effects::of(text, true).counts };
            (self.row_count_lost, self.found_rows_lost) = (true, true);
            if self.warnings == Warnings::Present {
                self.warnings = Warnings::Lost;
            }
        }
    }

    /// Whether the session can be held before `command`. Only a statement makes the previous one's diagnostics
    /// obsolete, and nothing else can fail on a read-only server.
    pub(super) fn can_hold(&self, command: &Command) -> bool {
        matches!(command.kind(), Some(com::QUERY | com::PREPARE | com::EXECUTE | com::SEND_LONG_DATA))
            && !self.reads_diagnostics(command)
    }

    /// Whether the context must be recorded before `command`, for statements that were prepared in it.
    pub(super) fn needs_context(&self, command: &Command) -> bool {
        let changes = command.kind() == Some(com::INIT_DB)
            || (command.effects.changes_context && command.kind() != Some(com::PREPARE));
        changes && self.statements.values().any(|statement| statement.context.is_none())
    }

    pub(super) fn record_context(&mut self, context: Context) {
        let context = Arc::new(context);
        for statement in self.statements.values_mut() {
            statement.context.get_or_insert_with(|| Arc::clone(&context));
        }
    }

    /// Reads a command. A malformed one has no effects, and is left for the server to reject.
    pub(super) fn read(&self, payload: Vec<u8>, capabilities: Capabilities) -> Command {
        let lex = |text| Arc::new(Effects::of(text, !self.has(StatusFlags::SERVER_STATUS_NO_BACKSLASH_ESCAPES)));
        let id = payload.get(1..).and_then(<[u8]>::first_chunk).map(|id| u32::from_le_bytes(*id));
        let (effects, statement) = match payload.first().copied() {
            Some(com::QUERY) => (wire::query_text(capabilities, &payload).map(lex), None),
            Some(com::PREPARE) => (Some(lex(&payload[1..])), None),
            Some(com::EXECUTE) => (id.and_then(|id| self.statements.get(&id)).map(|it| Arc::clone(&it.effects)), id),
            Some(com::SEND_LONG_DATA | com::CLOSE | com::RESET | com::FETCH) => (None, id),
            Some(com::PROCESS_KILL) => {
                (Some(Arc::new(Effects { kills: id.map(|id| (false, id)), ..Effects::default() })), None)
            }
            _ => (None, None),
        };
        Command { effects: effects.unwrap_or_default(), statement, payload }
    }

    /// Rewrites `command` for the current server, and returns the state machine for its response.
    pub(super) fn send(&mut self, command: &mut Command, capabilities: Capabilities) -> Response {
        if let Some(id) = command.statement {
            let statement = self.statements.get_mut(&id);
            // No statement has the id 0. The client's own id could name another statement on this server.
            let server_id = statement.as_ref().and_then(|statement| statement.server_id).unwrap_or(0);
            command.payload[1..5].copy_from_slice(&server_id.to_le_bytes());
            match (statement, command.kind()) {
                (Some(statement), Some(com::EXECUTE)) => drop(statement.bind_types(&mut command.payload, capabilities)),
                // There is nothing to reset yet, and preparing could fail.
                (Some(_), Some(com::RESET)) if server_id == 0 => command.payload = vec![com::PING],
                _ => {}
            }
        }
        let mut response = Response::to(&command.payload, capabilities);
        response.statement_id = self.last_id.wrapping_add(1);
        response
    }

    /// Records a command that has been answered.
    pub(super) fn finish(&mut self, command: Command, outcome: Outcome) {
        let (kind, succeeded) = (command.kind(), outcome.error.is_none());
        let has_cursor = succeeded
            && outcome.status.is_some_and(|status| {
                status.contains(StatusFlags::SERVER_STATUS_CURSOR_EXISTS)
                    && !status.contains(StatusFlags::SERVER_STATUS_LAST_ROW_SENT)
            });
        if let Some(statement) = command.statement.and_then(|id| self.statements.get_mut(&id)) {
            statement.in_use = has_cursor || kind == Some(com::SEND_LONG_DATA);
        }
        match (kind, command.statement, outcome.prepared) {
            (Some(com::QUERY | com::EXECUTE), ..) => self.ran(&command.effects, outcome),
            (Some(com::CLOSE), Some(id), _) => drop(self.statements.remove(&id)),
            (Some(com::RESET_CONNECTION), ..) if succeeded => *self = Self { last_id: self.last_id, ..Self::default() },
            (.., Some((server_id, parameters))) => {
                self.last_id = self.last_id.wrapping_add(1);
                self.warnings = if outcome.warnings > 0 { Warnings::Present } else { Warnings::None };
                let statement = Statement {
                    command: command.payload,
                    context: None,
                    server_id: Some(server_id),
                    effects: command.effects,
                    parameters,
                    types: Vec::new(),
                    server_has_types: false,
                    in_use: false,
                };
                self.statements.insert(self.last_id, statement);
            }
            _ => {}
        }
        if let Some(status) = outcome.status {
            self.set_status(status);
        }
        self.status_is_stale |= !succeeded;
        if !succeeded {
            self.warnings = Warnings::Present;
        }
    }

    fn ran(&mut self, effects: &Effects, outcome: Outcome) {
        let succeeded = outcome.error.is_none();
        // After an error in one of several statements, it is unknown which ones ran.
        if outcome.error.is_none_or(|code| effects.statements == 1 && !PARSE_ERRORS.contains(&code)) {
            self.seen += effects.counts;
        }
        self.seen.queries += 1;
        if succeeded {
            let room = (MAX_NAMES + 1).saturating_sub(self.variables.len());
            self.variables.extend(effects.variables.iter().filter(|name| !name.is_empty()).take(room).cloned());
        }
        if self.user_variables.len() <= MAX_NAMES {
            self.user_variables.extend(effects.user_variables.iter().cloned());
        }
        // Assume the worst of a command that failed part of the way.
        let update = |state: &mut bool, effect: Option<bool>| match effect {
            Some(on) if succeeded => *state = on,
            Some(_) if effects.statements > 1 => *state = true,
            _ => {}
        };
        update(&mut self.locks_tables, effects.locks_tables);
        update(&mut self.configured_transaction, effects.configures_transaction);
        self.took_user_lock |= effects.takes_user_lock;
        // A diagnostic statement keeps the warnings that it shows.
        if outcome.warnings > 0 || !effects.reads_warnings {
            self.warnings = if outcome.warnings > 0 { Warnings::Present } else { Warnings::None };
        }
        self.row_count_lost = false;
        self.found_rows_lost &= !succeeded || effects.counts.selects == 0;
    }

    /// Forgets what belonged to the previous server connection.
    pub(super) fn moved(&mut self) {
        self.seen = Counts::default();
        for statement in self.statements.values_mut() {
            (statement.server_id, statement.server_has_types) = (None, false);
        }
    }
}

impl Statement {
    /// Records the parameter types of a `COM_STMT_EXECUTE`, or inserts them if this server has not seen them.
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
            self.types.clear();
            self.types.extend(&execute[start..execute.len() - buf.len()]);
        } else if !self.server_has_types && !self.types.is_empty() {
            execute[start - 1] = 1;
            execute.splice(start..start, self.types.iter().copied());
        }
        self.server_has_types = true;
        Some(())
    }
}
