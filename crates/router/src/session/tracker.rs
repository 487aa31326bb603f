//! What the router knows about a session from its commands and responses. Uses no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use super::counters::StatementCounts;
use super::end::Reason;
use super::error_code::SYNTAX_ERROR;
use super::reports::{Reports, TRANSACTIONS};
use super::response::Response;
use super::sql::{Effects, FOUND_ROWS, Kind, MAX_NAMES, ROW_COUNT, WARNINGS};
use super::values::Context;
use super::wire::{self, Capabilities, Outcome, ParseBuf, StatusFlags, com};

/// The offsets of the flags and of the parameters in a `COM_STMT_EXECUTE`.
const EXECUTE_FLAGS_OFFSET: usize = 5;
const EXECUTE_PARAMETERS_OFFSET: usize = 10;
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
    /// Returns the command's [`com`] byte, or `None` if it is empty.
    pub(super) fn kind(&self) -> Option<u8> {
        self.payload.first().copied()
    }

    pub(super) fn is_binlog_dump(&self) -> bool {
        matches!(self.kind(), Some(com::BINLOG_DUMP | com::BINLOG_DUMP_GTID))
    }

    fn runs_sql(&self) -> bool {
        matches!(self.kind(), Some(com::QUERY | com::EXECUTE))
    }
}

/// What the router knows about one session.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    pub(super) reports: Reports,
    pub(super) seen: StatementCounts,
    pub(super) statements: BTreeMap<u32, Statement>,
    pub(super) user_variables: BTreeSet<String>,
    /// The client may have named other user variables too.
    pub(super) has_unread_names: bool,
    pub(super) took_user_lock: bool,
    /// The last response had no OK packet, so the end or the beginning of a transaction may not have been reported.
    pub(super) is_stale: bool,
    /// The diagnostics that a statement of the router has replaced.
    pub(super) lost_diagnostics: u8,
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
    /// Returns whether the server's last status flags showed an open transaction.
    fn has_transaction_flag(&self) -> bool {
        self.status & StatusFlags::SERVER_STATUS_IN_TRANS.bits() != 0
    }

    /// Returns what the client must finish before its session can move, or `None` at a transaction boundary.
    pub(super) fn unfinished(&self) -> Option<Reason> {
        let in_transaction = self.has_transaction_flag() || self.reports.has_characteristics;
        if in_transaction || self.has_savepoint || self.is_stale {
            Some(Reason::Transaction)
        } else if self.reports.locks_tables {
            Some(Reason::Lock)
        } else if !self.in_use.is_empty() {
            Some(Reason::Cursor)
        } else {
            None
        }
    }

    /// Fails if the session is not at a transaction boundary, or has state that the router does not know.
    pub(super) fn check_movable(&self) -> Result<(), Reason> {
        if let Some(reason) = self.unfinished() {
            return Err(reason);
        }
        if self.reports.are_incomplete {
            return Err(Reason::Unsupported);
        }
        Ok(())
    }

    /// Returns whether `command` can wait for a move: it is a statement that needs no diagnostics of the previous one.
    pub(super) fn can_hold(&self, command: &Command) -> bool {
        // Only a statement makes the previous one's diagnostics obsolete, and nothing else can fail on a read-only
        // server.
        let is_statement = command.runs_sql() || matches!(command.kind(), Some(com::PREPARE | com::SEND_LONG_DATA));
        if !is_statement {
            return false;
        }

        let mut lost_after_move = ROW_COUNT | FOUND_ROWS | self.lost_diagnostics;
        if self.has_warnings {
            lost_after_move |= WARNINGS;
        }
        !self.may_read(command, lost_after_move)
    }

    /// Whether `command` would get an answer about one of the router's statements.
    pub(super) fn lacks_diagnostics_for(&self, command: &Command) -> bool {
        command.runs_sql() && self.may_read(command, self.lost_diagnostics)
    }

    /// Returns whether `command` may read any of these `diagnostics` of an earlier command.
    fn may_read(&self, command: &Command, diagnostics: u8) -> bool {
        (command.effects.reads | self.prepared_reads) & diagnostics != 0
    }

    /// Returns the id of the statement that `command` needs, if it has not been prepared on the current server yet.
    pub(super) fn statement_to_prepare(&self, command: &Command) -> Option<u32> {
        if matches!(command.kind(), Some(com::CLOSE | com::RESET)) {
            return None;
        }

        let id = command.statement?;
        let statement = self.statements.get(&id)?;
        statement.server_id.is_none().then_some(id)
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
        let is_single_statement = matches!(command.effects.kinds[..], [Kind::Select | Kind::Write]);
        is_single_statement && command.runs_sql() && self.reports.is_autocommit && self.unfinished().is_none()
    }

    /// Reads a command. A malformed one has no effects, and is left for the server to reject.
    pub(super) fn read(&self, payload: Vec<u8>, capabilities: Capabilities) -> Command {
        let kind = payload.first().copied();
        // A statement id or a connection id, in the commands that have one.
        let id = payload
            .get(1..)
            .and_then(|arguments| ParseBuf(arguments).checked_eat_u32_le());

        let statement = match kind {
            Some(com::EXECUTE | com::SEND_LONG_DATA | com::CLOSE | com::RESET | com::FETCH) => id,
            _ => None,
        };

        let analyze = |text| Arc::new(Effects::of(text, &self.reports.context));
        let effects = match kind {
            Some(com::QUERY) => wire::query_text(capabilities, &payload).map(analyze),
            Some(com::PREPARE) => Some(analyze(&payload[1..])),
            Some(com::EXECUTE) => {
                let prepared = id.and_then(|id| self.statements.get(&id));
                prepared.map(|prepared| Arc::clone(&prepared.effects))
            }
            Some(com::PROCESS_KILL) => {
                let is_kill_query = false;
                Some(Arc::new(Effects {
                    kills: id.map(|id| (is_kill_query, id)),
                    ..Effects::default()
                }))
            }
            _ => None,
        };

        Command {
            effects: effects.unwrap_or_default(),
            statement,
            payload,
        }
    }

    /// Rewrites `command` for the current server, and returns the state machine for its response.
    pub(super) fn send(&mut self, command: &mut Command, capabilities: Capabilities) -> Response {
        let mut response = Response::to(&command.payload, capabilities);
        response.statement_id = self.last_id.wrapping_add(1);

        if let Some(id) = command.statement {
            self.rewrite_statement_command(id, command, capabilities);
        }
        self.reports.expects_tracking_change = command.runs_sql() && !command.effects.untracked.is_empty();
        response
    }

    /// Gives a command for the prepared statement `id` the server's statement id, and any missing parameter types.
    fn rewrite_statement_command(&mut self, id: u32, command: &mut Command, capabilities: Capabilities) {
        // No statement has this id. The client's own id could name another statement on this server.
        const NOT_PREPARED: u32 = 0;

        let statement = self.statements.get_mut(&id);
        let server_id = statement
            .as_ref()
            .and_then(|statement| statement.server_id)
            .unwrap_or(NOT_PREPARED);
        command.payload[wire::STATEMENT_ID].copy_from_slice(&server_id.to_le_bytes());

        let Some(statement) = statement else { return };
        match command.kind() {
            Some(com::EXECUTE) => {
                statement.bind_types(&mut command.payload, capabilities);

                // A parameter needs three bytes. Only the names of query attributes can take more.
                let max_type_bytes = 2 * statement.command.len() + size_of::<Statement>();
                if statement.types.len() > max_type_bytes {
                    statement.types = Vec::new();
                    self.reports.are_incomplete = true;
                }
            }
            // There is nothing to reset yet, and preparing could fail.
            Some(com::RESET) if server_id == NOT_PREPARED => command.payload = vec![com::PING],
            _ => {}
        }
    }

    /// Records a client's command that has been answered.
    pub(super) fn finish(&mut self, command: &mut Command, outcome: Outcome) {
        let succeeded = outcome.error.is_none();
        self.record_statement_use(command, outcome);
        self.record_status(outcome);
        self.count_statements(command, outcome);

        let is_transaction_uncertain = self.reports.has_characteristics && !self.has_transaction_flag();
        if !succeeded || is_transaction_uncertain {
            self.is_stale = true;
        }

        if command.runs_sql() {
            self.record_effects(&command.effects, outcome);
        }
        if self.reports.expects_tracking_change {
            self.record_tracking_change(&command.effects, outcome);
        }
        self.record_diagnostics(command, outcome);

        if command.kind() == Some(com::CLOSE)
            && let Some(id) = command.statement
        {
            self.statements.remove(&id);
        } else if command.kind() == Some(com::RESET_CONNECTION) && succeeded {
            self.reset();
        } else if let Some((server_id, parameters)) = outcome.prepared {
            // Preparing an assignment already creates the variable.
            self.record_user_variables(&command.effects);
            self.add_statement(command, server_id, parameters);
        }
    }

    /// Records whether the prepared statement of `command` now has an open cursor or pending long data.
    fn record_statement_use(&mut self, command: &Command, outcome: Outcome) {
        let Some(id) = command.statement else { return };
        if !self.statements.contains_key(&id) {
            return;
        }

        let succeeded = outcome.error.is_none();
        let has_open_cursor = outcome.status.is_some_and(|status| {
            status.contains(StatusFlags::SERVER_STATUS_CURSOR_EXISTS)
                && !status.contains(StatusFlags::SERVER_STATUS_LAST_ROW_SENT)
        });

        if (succeeded && has_open_cursor) || command.kind() == Some(com::SEND_LONG_DATA) {
            self.in_use.insert(id);
        } else if succeeded {
            // Only a success frees the statement, because long data survives some errors.
            self.in_use.remove(&id);
        }
    }

    /// Records what the SQL of a command may have left in the session.
    fn record_effects(&mut self, effects: &Effects, outcome: Outcome) {
        // The `mysql` client probes for dollar quoting with a syntax error.
        let failed_to_parse = outcome.completed == 0 && outcome.error == Some(SYNTAX_ERROR);
        if !failed_to_parse {
            self.record_user_variables(effects);
        }

        self.prepared_reads |= effects.prepared_reads;
        self.took_user_lock |= effects.takes_user_lock;
    }

    /// Records a command that sets `session_track_system_variables`. The trackers may have missed its other
    /// assignments, so their names are taken from its text.
    fn record_tracking_change(&mut self, effects: &Effects, outcome: Outcome) {
        let is_single_set = effects.kinds == [Kind::Set];
        let changes_transaction_tracker = effects.untracked.iter().any(|name| name == TRANSACTIONS);
        if !is_single_set || changes_transaction_tracker {
            self.reports.are_incomplete = true;
        }

        if outcome.error.is_none() {
            let variables = &mut self.reports.variables;
            let capacity_left = (MAX_NAMES + 1).saturating_sub(variables.len());
            variables.extend(effects.untracked.iter().take(capacity_left).cloned());
        }
    }

    /// Records which diagnostics a client's command has replaced, so that they no longer count as lost, and whether
    /// the session has warnings.
    fn record_diagnostics(&mut self, command: &Command, outcome: Outcome) {
        let is_prepare = command.kind() == Some(com::PREPARE);
        if command.runs_sql() {
            // A `SELECT` replaces all diagnostics. Any other statement leaves only `FOUND_ROWS()`.
            let mut completed = command.effects.kinds.iter().take(outcome.completed);
            if completed.any(|kind| *kind == Kind::Select) {
                self.lost_diagnostics = 0;
            } else {
                self.lost_diagnostics &= FOUND_ROWS;
            }
        } else if is_prepare {
            self.lost_diagnostics &= !WARNINGS;
        }

        // A diagnostic statement keeps the warnings that it shows.
        let shows_warnings = command.effects.reads & WARNINGS != 0;
        let clears_warnings = (command.runs_sql() || is_prepare) && !shows_warnings;
        if outcome.error.is_some() || outcome.warnings > 0 {
            self.has_warnings = true;
        } else if clears_warnings {
            self.has_warnings = false;
        }
    }

    /// Forgets the state that `COM_RESET_CONNECTION` has discarded.
    fn reset(&mut self) {
        let reports = Reports {
            context: Arc::clone(&self.reports.context),
            are_wanted: self.reports.are_wanted,
            ..Reports::default()
        };
        *self = Self {
            reports,
            last_id: self.last_id,
            ..Self::default()
        };
    }

    /// Stores a newly prepared statement under the next id. Takes the payload of `prepare` if the session can move.
    fn add_statement(&mut self, prepare: &mut Command, server_id: u32, parameters: u16) {
        let stored_bytes: usize = self
            .statements
            .values()
            .map(|statement| size_of::<Statement>() + statement.command.len())
            .sum();
        if stored_bytes + prepare.payload.len() > MAX_STATEMENT_BYTES {
            self.reports.are_incomplete = true;
        }

        let command = if self.reports.are_incomplete {
            Vec::new()
        } else {
            take(&mut prepare.payload)
        };
        let statement = Statement {
            command,
            context: Arc::clone(&self.reports.context),
            server_id: Some(server_id),
            effects: Arc::clone(&prepare.effects),
            parameters,
            types: Vec::new(),
        };

        self.last_id = self.last_id.wrapping_add(1);
        self.statements.insert(self.last_id, statement);
    }

    /// Remembers the user variables that a command names, unless there are already too many.
    pub(super) fn record_user_variables(&mut self, effects: &Effects) {
        if self.user_variables.len() <= MAX_NAMES {
            self.user_variables.extend(effects.user_variables.iter().cloned());
        }
        self.has_unread_names |= effects.is_opaque;
    }

    /// Records a command of the router, and which of the client's diagnostics it has overwritten.
    pub(super) fn record_router_command(&mut self, command: &Command, outcome: Outcome) {
        self.record_status(outcome);
        self.count_statements(command, outcome);

        if command.kind() != Some(com::PREPARE) {
            self.lost_diagnostics |= ROW_COUNT;
        }
        if command.runs_sql() && command.effects.kinds != [Kind::Set] {
            self.lost_diagnostics |= FOUND_ROWS;
        }

        // A ping keeps the warnings. After any other command they are right only if there were none, and are none.
        if command.kind() == Some(com::PING) {
            return;
        }
        if self.has_warnings || outcome.warnings > 0 {
            self.lost_diagnostics |= WARNINGS;
        } else {
            self.lost_diagnostics &= !WARNINGS;
        }
    }

    /// Records the server's status flags, if the response had any.
    fn record_status(&mut self, outcome: Outcome) {
        let Some(status) = outcome.status else { return };

        let was_in_transaction = self.has_transaction_flag();
        self.status = status.bits();
        self.is_stale = false;

        if was_in_transaction && !self.has_transaction_flag() {
            self.has_savepoint = false;
        }
    }

    /// Counts the statements of `command` as the server does, and records whether they leave a savepoint.
    fn count_statements(&mut self, command: &Command, outcome: Outcome) {
        let kinds = match command.kind() {
            Some(com::QUERY | com::EXECUTE) => &command.effects.kinds[..],
            Some(com::SET_OPTION) => &[Kind::Set],
            Some(com::INIT_DB) => &[Kind::Other],
            _ => return,
        };
        let is_prepared = command.kind() == Some(com::EXECUTE);
        self.seen.record(kinds, outcome, is_prepared);

        if self.reports.is_autocommit {
            self.has_savepoint = false;
            return;
        }
        for kind in kinds.iter().take(outcome.completed) {
            match kind {
                Kind::Savepoint => self.has_savepoint = true,
                Kind::End => self.has_savepoint = false,
                _ => {}
            }
        }
    }

    /// Forgets what belonged to the previous server connection.
    pub(super) fn moved(&mut self) {
        self.seen = StatementCounts::default();
        for statement in self.statements.values_mut() {
            statement.server_id = None;
        }
    }
}

impl Statement {
    /// Records the parameter types of a `COM_STMT_EXECUTE`. If it has none, inserts the last ones, which this server
    /// may not have seen. Returns `None` if the command is malformed or has no parameters.
    fn bind_types(&mut self, execute: &mut Vec<u8>, capabilities: Capabilities) -> Option<()> {
        let mut buf = ParseBuf(execute.get(EXECUTE_PARAMETERS_OFFSET..)?);
        let announces_count = execute[EXECUTE_FLAGS_OFFSET] & PARAMETER_COUNT_AVAILABLE != 0;
        let has_attributes = capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES);
        let count = if has_attributes && (self.parameters > 0 || announces_count) {
            usize::try_from(buf.checked_eat_lenenc_int()?).ok()?
        } else {
            usize::from(self.parameters)
        };
        if count == 0 {
            return None;
        }

        let _null_bitmap = buf.checked_eat(count.div_ceil(8))?;
        let has_types_offset = execute.len() - buf.len();
        let has_types = buf.checked_eat_u8()? != 0;
        let types_start = has_types_offset + 1;

        if has_types {
            wire::parameter_types(&mut buf, count, capabilities)?;
            let types_end = execute.len() - buf.len();
            self.types = execute[types_start..types_end].to_vec();
        } else if !self.types.is_empty() {
            execute[has_types_offset] = 1;
            execute.splice(types_start..types_start, self.types.iter().copied());
        }
        Some(())
    }
}
