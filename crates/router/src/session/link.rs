//! A session's connection to its server, and the move to another.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{Origin, Phase};
use tokio::time::{Instant, timeout};

use super::counters;
use super::end::{End, Reason};
use super::error_code::UNKNOWN_SYSTEM_VARIABLE;
use super::handshake::Request;
use super::login::{self, LoginResult};
use super::registry::{Account, LastLogin, Registration, Sessions};
use super::reports::{self, Reports, TRACKING};
use super::server::{Reply, Server};
use super::sql::Effects;
use super::state::{self, SessionState};
use super::tracker::Tracker;
use super::values::{PARSING, Rows};
use super::wire::{self, Capabilities, ErrorPacket, Outcome};
use crate::connect::{OnRejection, connect_until_handshake};
use crate::port::Port;

/// The time for one side of a login, and for reading or restoring a session's state. It is below the default
/// `connect_timeout` of mysqld, which waits while a client logs in.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the result of a login also applies to other sessions with the same password.
const LOGIN_RESULT_TTL: Duration = Duration::from_secs(60);
/// Errors that depend only on the account: access denied, account locked, password expired, account blocked.
const ACCOUNT_ERRORS: [u16; 4] = [1045, 3118, 1862, 3955];
/// Errors that may pass: too many connections, shutdown, offline mode.
const TRANSIENT_ERRORS: [u16; 3] = [1040, 1053, 3032];
/// The variables that are read before the router changes the session's tracking settings.
const SETTINGS: [&str; 4] = [
    reports::VARIABLES,
    reports::TRANSACTIONS,
    "max_allowed_packet",
    "init_connect",
];
/// Has a row if an agent has disabled writes. Otherwise it leaves `FOUND_ROWS()` as in a new session.
const IS_READ_ONLY: &str = "SELECT 1 FROM DUAL WHERE @@super_read_only LIMIT 1";
/// Releases the user locks and counts them. It is the only way to count them, so it runs last.
const RELEASE_LOCKS: &str = "SELECT CAST(RELEASE_ALL_LOCKS() AS BINARY) LIMIT 1";

/// What a client's session needs to reach the servers of its port.
pub(crate) struct Route<'a> {
    pub(crate) sessions: &'a Sessions,
    pub(crate) port: &'a Port,
    pub(crate) proxy_header: &'a [u8],
}

/// How a session logs in.
pub(super) struct Login<'a> {
    pub(super) route: &'a Route<'a>,
    pub(super) request: Request,
    pub(super) tls: bool,
}

impl Login<'_> {
    /// Logs in on a connection whose greeting has been read.
    pub(super) async fn authenticate(&self, server: &mut Server, password: &[u8]) -> LoginResult {
        let tls = self.tls.then_some(&self.route.sessions.security);
        login::log_in(server, &self.request, password, tls).await
    }

    /// Connects and logs in. Returns the connection and the server's OK packet.
    pub(super) async fn connect(&self, address: &str, password: &[u8]) -> LoginResult<(Server, Vec<u8>)> {
        let proxy_header = self.route.proxy_header;
        let connected = connect_until_handshake(address.to_owned(), proxy_header, OnRejection::KeepConnection).await?;
        let mut server = match Server::greeted(connected).await? {
            Ok(server) => server,
            Err(rejection) => return Ok(Err(rejection)),
        };

        let answer = self.authenticate(&mut server, password).await?;
        Ok(answer.map(|ok_packet| (server, ok_packet)))
    }

    /// Connects and logs in for a move, unless this server has recently denied the account ([`Account::last_login`]).
    /// After an I/O error another attempt may succeed.
    async fn connect_for_move(&self, address: String, account: &Account) -> LoginResult<Server> {
        let last_login = account.last_login.lock().await;
        let recent = last_login
            .as_ref()
            .filter(|last| last.address == address && last.at.elapsed() < LOGIN_RESULT_TTL);
        if let Some(denial) = recent.and_then(|last| last.denial.clone()) {
            return Ok(Err(denial));
        }

        // The first login to a server keeps the lock, so that the others wait for its result.
        let is_first = recent.is_none();
        let held_lock = if is_first {
            Some(last_login)
        } else {
            drop(last_login);
            None
        };

        let answer = self.connect(&address, &account.password).await?;
        let should_remember = match &answer {
            Ok(_) => is_first,
            Err(error) if TRANSIENT_ERRORS.contains(&error.code()) => return Err(io::Error::other(error.to_string())),
            Err(error) => ACCOUNT_ERRORS.contains(&error.code()),
        };

        if should_remember {
            let mut last_login = match held_lock {
                Some(lock) => lock,
                None => account.last_login.lock().await,
            };
            *last_login = Some(LastLogin {
                address,
                at: Instant::now(),
                denial: answer.as_ref().err().cloned(),
            });
        }
        Ok(answer.map(|(server, _ok_packet)| server))
    }
}

/// Which of the server's session trackers to enable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trackers {
    /// All of them, in a session that is new or has been reset.
    All,
    /// Only that of system variables, after the client has set `session_track_system_variables`.
    SystemVariables,
}

/// When a session gets a new server connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reconnect {
    IfServerChanged,
    /// Even to the same server, for [`super::SessionOptions::move_every`].
    Always,
}

/// The server that a port has chosen for a session.
enum Destination {
    /// The session keeps its connection.
    CurrentServer,
    /// The session needs a new connection, but cannot move, so no login was tried.
    NotTried,
    Denied(ErrorPacket),
    LoggedIn(Server),
}

/// A session on its current server.
pub(super) struct Link<'a> {
    pub(super) login: Login<'a>,
    pub(super) account: Arc<Account>,
    pub(super) registration: Registration<'a>,
    pub(super) server: Server,
    pub(super) tracker: Tracker,
}

impl Link<'_> {
    pub(super) fn capabilities(&self) -> Capabilities {
        self.login.request.capabilities
    }

    /// Runs the router's own commands in the client's session.
    pub(super) async fn run(&mut self, commands: Vec<Vec<u8>>) -> io::Result<Vec<Reply>> {
        let capabilities = self.capabilities();
        self.tracker.reports.expects_tracking_change = true;
        let replies = self
            .server
            .run(&commands, capabilities, &mut self.tracker.reports)
            .await?;

        for (payload, reply) in commands.into_iter().zip(&replies) {
            let outcome = match reply {
                Ok(rows) => rows.outcome,
                Err(error) => {
                    // These statements are well-formed, so the server counts them unless it lacks a variable.
                    let is_counted = error.code() != UNKNOWN_SYSTEM_VARIABLE;
                    Outcome {
                        completed: usize::from(is_counted),
                        warnings: 1,
                        ..Outcome::default()
                    }
                }
            };
            let command = self.tracker.read(payload, capabilities);
            self.tracker.record_router_command(&command, outcome);
        }
        Ok(replies)
    }

    /// Runs the router's `queries` in one round trip, and returns the reply to each.
    async fn queries<const N: usize>(&mut self, queries: [&str; N]) -> io::Result<[Reply; N]> {
        let commands = queries.map(|sql| wire::query(self.capabilities(), sql));
        let replies = self.run(commands.into()).await?;
        replies.try_into().map_err(|_| wire::malformed("response"))
    }

    /// Runs one query of the router. Fails if the server answers with an error.
    async fn query(&mut self, sql: &str) -> Result<Rows, End> {
        let [rows] = self.queries([sql]).await?;
        Ok(rows?)
    }

    /// Returns whether an agent has disabled writes on the server.
    pub(super) async fn is_read_only(&mut self) -> Result<bool, End> {
        let result = self.query(IS_READ_ONLY).await?;
        Ok(!result.rows.is_empty())
    }

    /// Records which reports the client wants, and enables `trackers`. Returns whether the server is read-only.
    pub(super) async fn enable_trackers(&mut self, trackers: Trackers) -> io::Result<bool> {
        let enable = match trackers {
            Trackers::All => reports::tracking_statement(&TRACKING),
            Trackers::SystemVariables => reports::tracking_statement(&[reports::TRACK_ALL_VARIABLES]),
        };
        let read_settings = format!(
            "SELECT {} LIMIT 1",
            SETTINGS.map(|name| format!("CAST(@@{name} AS BINARY)")).join(", ")
        );

        // The last statement also clears the warnings about deprecated values.
        let replies = self
            .queries([&read_settings, &enable, IS_READ_ONLY, "SET autocommit = @@autocommit"])
            .await?;
        let [Ok(settings), Ok(_), Ok(read_only), Ok(_)] = replies else {
            // A session with an expired password can run no query.
            self.tracker.reports.are_incomplete = true;
            return Ok(false);
        };

        let [
            tracked_variables,
            transaction_tracking,
            max_allowed_packet,
            init_connect,
        ] = std::array::from_fn(|column| settings.texts(column).collect::<String>());
        self.tracker.reports.wanted_variables = tracked_variables;
        self.tracker.max_allowed_packet = max_allowed_packet.parse().map_err(io::Error::other)?;

        if trackers == Trackers::All {
            self.tracker.reports.wants_transactions = transaction_tracking != "OFF";
            self.record_init_connect(&init_connect).await?;
            self.tracker.lost_diagnostics = 0;
        }
        Ok(!read_only.rows.is_empty())
    }

    /// Records the user variables and statement counts of `init_connect`, which the server runs at each login.
    async fn record_init_connect(&mut self, init_connect: &str) -> io::Result<()> {
        let effects = Effects::of(init_connect.as_bytes(), &self.tracker.reports.context);
        self.tracker.record_user_variables(&effects);

        if !init_connect.is_empty()
            && let [Ok(counters)] = self.queries([counters::QUERY]).await?
        {
            self.tracker.seen = Default::default();
            self.tracker.seen.add_initial(&counters);
        }
        Ok(())
    }

    /// Makes the server report the collation after a `SET NAMES`, because statements are prepared with it.
    pub(super) async fn complete_context(&mut self) -> io::Result<()> {
        let lost_before = self.tracker.lost_diagnostics;
        let _replies = self.queries([&reports::tracking_statement(&[])]).await?;

        // This loses no diagnostics: the row count stays 0, and the next command must replace the warnings.
        self.tracker.lost_diagnostics = lost_before;
        Ok(())
    }

    /// Replaces the remembered context with what the server reports now. A stored program can switch the tracker off,
    /// without a report. The context then stays incomplete.
    async fn refresh_context(&mut self) -> io::Result<()> {
        Arc::make_mut(&mut self.tracker.reports.context).values.clear();
        let _replies = self.queries([&reports::tracking_statement(&[])]).await?;
        Ok(())
    }

    /// Prepares the statement `id` on this server, with the schema and settings that it was first prepared with.
    /// Returns the server's error if it rejects the statement.
    pub(super) async fn prepare_again(&mut self, id: u32) -> Result<Option<ErrorPacket>, End> {
        // Returning to an outdated context would overwrite the session's settings.
        if self.tracker.statements[&id].context != self.tracker.reports.context {
            self.refresh_context().await?;
        }

        let statement = &self.tracker.statements[&id];
        let current = &self.tracker.reports.context;

        let mut commands = vec![statement.command.clone()];
        let mut prepare_index = 0;
        if statement.context != *current {
            // The session must be able to return to its current context. It cannot deselect a schema.
            let must_deselect_schema = current.schema.is_empty() && !statement.context.schema.is_empty();
            let knows_current = current.values.len() == PARSING.len() && !self.tracker.reports.are_incomplete;
            if must_deselect_schema || !knows_current {
                return Err(Reason::Unsupported.because("a statement cannot be prepared as it was"));
            }

            let enter_original = statement.context.enter(current, self.capabilities());
            let return_to_current = current.enter(&statement.context, self.capabilities());
            prepare_index = enter_original.len();
            commands = [enter_original, commands, return_to_current].concat();
        }

        let mut replies = self.run(commands).await?;
        let prepare_reply = replies.remove(prepare_index);
        for context_reply in replies {
            context_reply?;
        }

        if let Some(statement) = self.tracker.statements.get_mut(&id) {
            statement.server_id = match &prepare_reply {
                Ok(result) => result.outcome.prepared.map(|(server_id, _parameters)| server_id),
                Err(_) => None,
            };
        }
        Ok(prepare_reply.err())
    }

    /// Waits until no session of this router blocks the drain, and then tells the primary's agent. Does nothing if the
    /// server is not draining, stops draining, or `route.wait` passes first.
    pub(super) async fn acknowledge_drain(&mut self, origin: &Origin) -> io::Result<()> {
        let Route { sessions, port, .. } = self.login.route;
        let is_drained = tokio::select! {
            biased;
            () = origin.leaves(Phase::Draining) => false,
            drained = timeout(port.options.wait, sessions.drain_blockers.closed()) => drained.is_ok(),
        };

        // The primary's agent waits for this lock (`docs/internals/protocol.md#draining`).
        if is_drained {
            let take_drain_lock = format!("DO GET_LOCK('{}', 0)", sessions.name);
            let _replies = with_step_timeout(self.queries([&take_drain_lock])).await?;
        }
        Ok(())
    }

    /// Reads the session's state. Fails if it has state that cannot move. The session remains usable.
    pub(super) async fn capture(&mut self) -> Result<SessionState, End> {
        self.tracker.check_movable()?;
        // The list comes first, so that a refusal does not remain in the session's warnings. `DO` gets the last
        // reports, which are then checked too.
        let [user_variables, differences, _] = self
            .queries([state::LIST_USER_VARIABLES, state::LIST_DIFFERENCES, "DO 0"])
            .await?;
        self.tracker.check_movable()?;

        let server_list = user_variables.ok().filter(|list| !list.rows.is_empty());
        if let Some(list) = &server_list {
            self.tracker.user_variables = list.texts(0).filter(|name| !name.is_empty()).collect();
        }

        let mut state = SessionState::new(&self.tracker.reports, &self.tracker.user_variables, &differences?)?;
        let values = self.query(&state.query()).await?;
        state.read(&values)?;

        // Without the server's list, the router must have read every statement that can set a user variable.
        let saw_all_statements = self.check_counters(&state).await?;
        let knows_all_names = server_list.is_some() || (saw_all_statements && !self.tracker.has_unread_names);
        if !knows_all_names {
            return Err(Reason::UserVariables.into());
        }
        Ok(state)
    }

    /// Compares the server's statement counters with the router's. Returns whether only the client's own statements
    /// can have set user variables, and fails if the counters show state that cannot move.
    async fn check_counters(&mut self, state: &SessionState) -> Result<bool, End> {
        let select_limit = state.lift_limit();
        if let Some(limit) = &select_limit {
            self.query(&limit.lift).await?;
        }

        let counters = self.query(counters::QUERY).await;
        // Copy the router's counts before the next statement adds to them.
        let seen = self.tracker.seen.clone();

        if let Some(limit) = &select_limit {
            self.query(&limit.restore).await?;
        }
        seen.check(&counters?, self.tracker.reports.is_autocommit)
    }

    /// Waits until the port has a destination, and moves the session there. Returns its new origin. An error in
    /// `captured` is ignored if the session keeps its connection.
    pub(super) async fn move_to_destination(
        &mut self,
        captured: Result<SessionState, End>,
        reconnect: Reconnect,
    ) -> Result<Origin, End> {
        let Route { port, sessions, .. } = self.login.route;
        let can_move = captured.is_ok();
        let opened = port
            .group
            .open(|address| self.try_destination(address, reconnect, can_move))
            .await;
        let (destination, origin) = opened.map_err(|error| Reason::NoServer.because(error))?;

        let release_drain_lock = format!("DO RELEASE_LOCK('{}')", sessions.name);
        let server = match destination {
            Destination::CurrentServer => {
                let _replies = with_step_timeout(self.queries([&release_drain_lock])).await?;
                return Ok(origin);
            }
            Destination::NotTried => return Err(captured.err().unwrap_or_else(|| Reason::Login.into())),
            Destination::Denied(error) => return Err(Reason::Login.because(error)),
            Destination::LoggedIn(server) => server,
        };

        let state = captured?;
        with_step_timeout(async { Ok(self.move_to(server, &state, &release_drain_lock).await) }).await??;

        if let Some(moved) = &port.metrics.sessions_moved {
            moved.fetch_add(1, Ordering::Relaxed);
        }
        Ok(origin)
    }

    /// Logs in at `address`, if the session needs a new connection and can move to it.
    async fn try_destination(&self, address: String, reconnect: Reconnect, can_move: bool) -> io::Result<Destination> {
        if address == self.server.address && reconnect == Reconnect::IfServerChanged {
            return Ok(Destination::CurrentServer);
        }
        if !can_move {
            return Ok(Destination::NotTried);
        }

        match self.login.connect_for_move(address, &self.account).await? {
            Ok(server) => Ok(Destination::LoggedIn(server)),
            Err(denial) => Ok(Destination::Denied(denial)),
        }
    }

    /// Restores `state` on `server`, and closes the old connection. Fails if the session held a user lock, or if the
    /// restored values differ.
    async fn move_to(&mut self, server: Server, state: &SessionState, release_drain_lock: &str) -> Result<(), End> {
        // From here on `KILL` goes to the new connection. One that hit the old connection fails the query below.
        self.registration.relocate(server.location());
        let mut old_server = std::mem::replace(&mut self.server, server);
        self.tracker.moved();

        let capabilities = self.capabilities();
        let release = [release_drain_lock, RELEASE_LOCKS].map(|sql| wire::query(capabilities, sql));
        let mut restore = vec![wire::query(capabilities, counters::QUERY)];
        restore.extend(state.restore(capabilities));

        let mut ignored_reports = Reports::default();
        let (restored, released) = tokio::join!(
            self.run(restore),
            old_server.run(&release, capabilities, &mut ignored_reports)
        );
        let _ = old_server.quit().await;

        let lock_count = last_result(released?)?;
        let held_no_user_lock = lock_count.texts(0).eq(["0"]);
        if !held_no_user_lock {
            return Err(Reason::Lock.into());
        }

        let mut restored = restored?;
        let initial_counters = restored.remove(0)?;
        self.tracker.seen.add_initial(&initial_counters);
        state.verify(&last_result(restored)?)
    }
}

/// Returns the rows of the last reply. Fails if that reply is an error.
fn last_result(mut replies: Vec<Reply>) -> Result<Rows, End> {
    let reply = replies.pop().ok_or(Reason::Failed)?;
    Ok(reply?)
}

/// Runs `work`, and fails if it takes longer than [`STEP_TIMEOUT`].
pub(super) async fn with_step_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, work).await?
}
