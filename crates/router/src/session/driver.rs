//! Serves one client: forwards its commands one at a time, and decides when its session moves.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{NamedDataSource, Origin, Phase};
use tokio::sync::{OwnedSemaphorePermit, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use super::accept::{LoggedIn, change_user, log_in_client};
use super::end::{End, Reason};
use super::error_code::{NO_OPEN_CURSOR, PACKET_TOO_LARGE, SERVER_SHUTDOWN, UNKNOWN_COMMAND};
use super::forward::{forward_response, while_idle};
use super::link::{Link, Reconnect, Route, Trackers, with_step_timeout};
use super::server::Server;
use super::stream::{LAST_PACKET_TIMEOUT, Stream};
use super::tracker::{Command, Tracker};
use super::values::COLLATION;
use super::wire::{self, Capabilities, ErrorPacket, MAX_PAYLOAD, Outcome, com};
use crate::busy_poll::BusyPoll;
use crate::connect::Connected;
use crate::port::Port;
use crate::socket::Socket;

/// How long a session is left alone after its last statement or its server's demotion. It may still ask about that
/// statement, and the busy sessions move first.
const GRACE: Duration = Duration::from_millis(300);
/// How often the router checks whether a read-only primary is writable again.
const READ_ONLY_POLL: Duration = Duration::from_millis(100);
/// Commands above this size need a permit ([`super::registry::Account::large_commands`]), and are not kept once sent.
const LARGE_COMMAND: usize = 1 << 20;
/// The argument of `COM_SET_OPTION` that allows several statements in one query.
const MULTI_STATEMENTS_ON: u8 = 0;

struct Session<'a> {
    route: &'a Route<'a>,
    client: Stream,
    /// The nonce of the greeting that the client got.
    nonce: Vec<u8>,
    link: Link<'a>,
    /// A command that has been received, and has had no effect on any server.
    held: Option<Command>,
    /// Present while the held command is large.
    large_command_permit: Option<OwnedSemaphorePermit>,
    /// Present while a drain must wait for this session.
    drain_blocker: Option<watch::Receiver<()>>,
    /// Counts the commands for [`super::SessionOptions::move_every`].
    commands: u32,
    busy_poll: BusyPoll,
}

/// The phase of a session's server as the session last saw it, and the session's grace period on that server.
struct ServerState {
    phase: Phase,
    /// When [`GRACE`] began: at the session's last activity or, in [`Phase::Ended`], when it saw the demotion.
    grace_start: Instant,
}

impl ServerState {
    /// Records the server's phase, and returns whether it has changed. [`Phase::Ended`] is final.
    fn update(&mut self, phase: Phase) -> bool {
        if phase == self.phase || self.has_ended() {
            return false;
        }

        self.phase = phase;
        if self.has_ended() {
            self.grace_start = Instant::now();
        }
        true
    }

    /// Restarts the grace period. After a demotion, activity no longer extends it.
    fn record_activity(&mut self) {
        if !self.has_ended() {
            self.grace_start = Instant::now();
        }
    }

    fn requires_move(&self) -> bool {
        self.phase != Phase::Serving
    }

    fn has_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    fn is_move_overdue(&self) -> bool {
        self.has_ended() && self.grace_start.elapsed() >= GRACE
    }
}

/// What ends the wait of an idle session.
enum Wakeup<'a> {
    /// The client has begun to send a command.
    Command,
    PhaseChanged,
    /// The session may move, and must keep the permit until it has.
    TurnToMove(Option<SemaphorePermit<'a>>),
}

/// The result of forwarding one command.
struct Forwarded {
    outcome: Outcome,
    /// The error of a read-only primary, which has not been sent to the client.
    refusal: Option<Vec<u8>>,
}

/// Logs `client` in, and serves its session on one server after another until it ends.
pub(crate) async fn serve(route: &Route<'_>, client: Socket, server: Connected, mut origin: Origin) {
    // The futures that are rarely needed are boxed, which keeps an idle session small.
    let Some(mut session) = Box::pin(Session::start(route, client, server, &origin)).await else {
        return;
    };

    let end = loop {
        let _counted = route.port.metrics.count_connection(origin.server().name());
        let result = tokio::select! {
            biased;
            () = origin.failed() => Err(io::Error::other("the server has failed").into()),
            result = session.serve_on(&origin) => result,
        };
        match result {
            Ok(next) => origin = next,
            Err(end) => break end,
        }
    };

    let _ = Box::pin(timeout(LAST_PACKET_TIMEOUT, session.close(end))).await;
}

impl<'a> Session<'a> {
    /// Returns the session of a new client, or `None` if its login fails.
    async fn start(route: &'a Route<'a>, client: Socket, server: Connected, origin: &Origin) -> Option<Self> {
        let LoggedIn { client, nonce, link } = log_in_client(route, client, server, origin).await?;
        Some(Self {
            route,
            client,
            nonce,
            link,
            held: None,
            large_command_permit: None,
            drain_blocker: None,
            commands: 0,
            busy_poll: BusyPoll::default(),
        })
    }

    /// Serves the session on one server until it moves, and returns its next origin. Each iteration either receives a
    /// command or runs the held one, so the session can move before and after every command.
    async fn serve_on(&mut self, origin: &Origin) -> Result<Origin, End> {
        let Route { sessions, port, .. } = *self.route;
        let mut server = ServerState {
            phase: Phase::Serving,
            grace_start: Instant::now(),
        };
        let mut phase_changed = pin!(origin.leaves(server.phase));
        let mut drain_expired = pin!(async {
            origin.ended().await;
            sleep(port.options.drain).await;
        });

        loop {
            // Do this before reading the phase, so that a drain waits for every session that has not seen it.
            if port.is_for_writes() && self.held.is_some() && self.drain_blocker.is_none() {
                self.drain_blocker = Some(sessions.drain_blockers.subscribe());
            }
            if server.update(origin.phase()) {
                phase_changed.set(origin.leaves(server.phase));
            }

            let can_move = self.is_move_due(&server) && self.is_ready_to_move(&server).await?;

            if self.held.is_none() {
                match self
                    .wait_idle(&server, can_move, &mut phase_changed, &mut drain_expired)
                    .await?
                {
                    Wakeup::Command => {}
                    Wakeup::PhaseChanged => phase_changed.set(origin.leaves(server.phase)),
                    Wakeup::TurnToMove(_permit) => return Box::pin(self.hold_and_move(origin)).await,
                }
                let command_has_begun = wire::header(&self.client.input).is_some();
                if !command_has_begun {
                    continue;
                }

                // A client that is slow to send its command must not stay behind.
                if can_move && server.is_move_overdue() {
                    return Box::pin(self.hold_and_move(origin)).await;
                }
                tokio::select! {
                    biased;
                    result = self.receive() => result?,
                    () = &mut drain_expired => return Err(Reason::RunningStatement.into()),
                }
                continue;
            }

            if can_move && server.requires_move() {
                return Box::pin(self.hold_and_move(origin)).await;
            }
            let expiry_reason = self.link.tracker.unfinished().unwrap_or(Reason::RunningStatement);

            // Only `move_every` asks for this move, so a session that cannot move stays open.
            if can_move
                && !self.link.tracker.took_user_lock
                && let Ok(state) = Box::pin(self.link.capture()).await
            {
                self.commands = 0;
                return Box::pin(self.link.move_to_destination(Ok(state), Reconnect::Always)).await;
            }

            tokio::select! {
                biased;
                result = self.execute(origin) => result?,
                () = &mut drain_expired => return Err(expiry_reason.into()),
            }
            server.record_activity();
        }
    }

    /// Returns whether the session should move before it runs another command.
    fn is_move_due(&self, server: &ServerState) -> bool {
        let Some(command) = &self.held else {
            return server.requires_move();
        };

        let move_every = self.route.sessions.move_every;
        let is_test_move = move_every > 0 && self.commands >= move_every;
        if !server.requires_move() && !is_test_move {
            return false;
        }
        self.link.tracker.can_hold(command) || server.is_move_overdue()
    }

    /// Returns whether the session is at a transaction boundary. Fails if it can no longer reach one.
    async fn is_ready_to_move(&mut self, server: &ServerState) -> Result<bool, End> {
        if self.link.tracker.is_stale {
            // A ping gets the status flags and reports that the last response did not have.
            Box::pin(with_step_timeout(self.link.run(vec![vec![com::PING]]))).await?;
        }

        let Some(reason) = self.link.tracker.unfinished() else {
            return Ok(true);
        };

        // A demoted primary cannot commit. A read may finish within the drain.
        if server.has_ended() && self.route.port.is_for_writes() {
            return Err(reason.into());
        }
        Ok(false)
    }

    /// Waits until a session without a command has something to do. Fails if either side disconnects, or if the drain
    /// expires while the session is not at a transaction boundary.
    async fn wait_idle(
        &mut self,
        server: &ServerState,
        can_move: bool,
        phase_changed: impl Future<Output = ()>,
        drain_expired: impl Future<Output = ()>,
    ) -> Result<Wakeup<'a>, End> {
        let unfinished = self.link.tracker.unfinished();
        if unfinished.is_none() {
            self.drain_blocker = None;
        }

        // During a drain, the first idle sessions are held too, so that one of them acknowledges it.
        let idle_moves = self.route.sessions.idle_moves(self.route.port);
        let turn_to_move = async {
            sleep_until(server.grace_start + GRACE).await;
            idle_moves.acquire().await.ok()
        };

        tokio::select! {
            biased;
            header = while_idle(&mut self.link.server.stream, self.client.header()) => {
                header?;
                Ok(Wakeup::Command)
            }
            () = phase_changed, if !server.has_ended() => Ok(Wakeup::PhaseChanged),
            permit = turn_to_move, if can_move => Ok(Wakeup::TurnToMove(permit)),
            () = drain_expired, if unfinished.is_some() => Err(unfinished.unwrap_or(Reason::RunningStatement).into()),
        }
    }

    /// Receives a whole command, and holds it.
    async fn receive(&mut self) -> io::Result<()> {
        let Self {
            client,
            large_command_permit,
            link,
            ..
        } = self;
        let received = while_idle(&mut link.server.stream, async {
            let (length, sequence) = client.header().await?;
            if sequence != 0 {
                return Err(wire::malformed("sequence id"));
            }
            if length > LARGE_COMMAND {
                *large_command_permit = Arc::clone(&link.account.large_commands).acquire_owned().await.ok();
            }
            client.receive(link.tracker.max_allowed_packet + MAX_PAYLOAD).await
        })
        .await;

        if let Err(error) = &received
            && error.kind() == io::ErrorKind::FileTooLarge
        {
            let text = "Got a packet bigger than 'max_allowed_packet' bytes";
            let too_large = ErrorPacket::connection_error(PACKET_TOO_LARGE, text);
            with_step_timeout(client.send(&too_large.0)).await?;
        }
        let payload = received?;

        self.held = Some(link.tracker.read(payload, link.capabilities()));
        self.commands = self.commands.saturating_add(1);
        Ok(())
    }

    /// Holds the session until its port has a destination, and moves it there. Returns its new origin.
    async fn hold_and_move(&mut self, origin: &Origin) -> Result<Origin, End> {
        self.drain_blocker = None;
        self.large_command_permit = None;
        let Self {
            route,
            client,
            link,
            held,
            ..
        } = self;

        // An idle session counts as waiting only once its client sends something.
        let count_as_waiting = async {
            let is_client_waiting = held.is_some() || client.header().await.is_ok();
            let _counted = is_client_waiting.then(|| route.port.metrics.waiting.count());
            pending().await
        };
        let moving = async {
            link.acknowledge_drain(origin).await?;
            // A session whose state cannot be captured survives if it stays on this server.
            let captured = with_step_timeout(async { Ok(link.capture().await) }).await?;
            link.move_to_destination(captured, Reconnect::IfServerChanged).await
        };
        let result = tokio::select! {
            never = count_as_waiting => never,
            result = moving => result,
        };

        if let Err(End::Disconnected(error)) = result {
            return Err(Reason::Failed.because(format!("its connection to the old or the new server failed: {error}")));
        }
        result
    }

    /// Runs the held command. It is still held afterwards if a read-only server has refused it.
    async fn execute(&mut self, origin: &Origin) -> Result<(), End> {
        if let Some(error) = self.set_up_for_held_command().await? {
            return Ok(Box::pin(self.answer_with_error(&error)).await?);
        }
        let Some(mut command) = self.held.take() else {
            return Ok(());
        };

        if command.kind() == Some(com::CHANGE_USER) {
            let Self {
                client, nonce, link, ..
            } = self;
            return Ok(Box::pin(with_step_timeout(change_user(client, nonce, link, &command.payload))).await?);
        }

        // Killing a session on another server takes a temporary connection to that server.
        let mut other_server = None;
        if let Some(address) = self.translate_kill(&mut command)
            && address != self.link.server.address
        {
            let Link { login, account, .. } = &self.link;
            match Box::pin(with_step_timeout(login.connect(&address, &account.password))).await? {
                Ok((server, _ok_packet)) => other_server = Some(Box::new(server)),
                Err(error) => return Ok(Box::pin(self.answer_with_error(&error)).await?),
            }
        }

        let can_repeat = !is_too_large_to_keep(&command) && self.link.tracker.can_repeat(&command);
        if command.is_binlog_dump() || (can_repeat && self.link.tracker.needs_no_drain(&command)) {
            self.drain_blocker = None;
        }

        let Forwarded { outcome, refusal } = self.forward_command(&mut command, other_server.as_deref_mut()).await?;
        if let Some(mut server) = other_server {
            return Ok(server.quit().await?);
        }
        self.finish_command(&mut command, outcome).await?;

        let Some(refusal) = refusal else { return Ok(()) };
        if !Box::pin(self.link.is_read_only()).await? {
            // No agent has disabled writes, so the client gets the error.
            return Ok(with_step_timeout(self.client.write(&refusal)).await?);
        }

        self.held = Some(command);
        if !can_repeat || self.link.tracker.unfinished().is_some() {
            return Err(Reason::Transaction.because("the primary became read-only during its transaction or procedure"));
        }
        Box::pin(self.await_topology(origin)).await
    }

    /// Runs the router's statements that must precede the held command, and checks that the command can be forwarded.
    /// Returns the error for the client if it cannot.
    async fn set_up_for_held_command(&mut self) -> Result<Option<ErrorPacket>, End> {
        let Some(command) = &self.held else { return Ok(None) };
        let link = &mut self.link;

        if should_read_collation(&link.tracker, command) {
            Box::pin(link.complete_context()).await?;
        }

        if let Some(id) = link.tracker.statement_to_prepare(command)
            && let Some(error) = Box::pin(link.prepare_again(id)).await?
        {
            return match command.kind() {
                // This command has no response that could carry the error.
                Some(com::SEND_LONG_DATA) => Err(error.into()),
                // A session with an open cursor does not move.
                Some(com::FETCH) => {
                    let message = format!("The statement ({id}) has no open cursor.");
                    Ok(Some(ErrorPacket::new(NO_OPEN_CURSOR, "HY000", &message)))
                }
                // The statement would have failed in the same way, for example because its table was dropped.
                _ => Ok(Some(error)),
            };
        }

        if link.tracker.lacks_diagnostics_for(command) {
            return Err(Reason::Diagnostics.into());
        }

        // Commands with higher numbers, such as that of the clone plugin, switch to protocols of their own.
        if command.kind().is_some_and(|kind| kind > com::RESET_CONNECTION) {
            return Ok(Some(ErrorPacket::connection_error(UNKNOWN_COMMAND, "Unknown command")));
        }
        Ok(None)
    }

    /// Rewrites a command that kills a session of this router, so that it has the server's connection id. Returns that
    /// server's address, or `None` for any other command.
    fn translate_kill(&self, command: &mut Command) -> Option<String> {
        if !matches!(command.kind(), Some(com::QUERY | com::PROCESS_KILL)) {
            return None;
        }
        let (is_kill_query, router_id) = command.effects.kills?;
        let target = self.route.sessions.registry.locate(router_id)?;

        let scope = if is_kill_query { "QUERY" } else { "CONNECTION" };
        let sql = format!("KILL {scope} {}", target.connection_id);
        command.payload = wire::query(self.link.capabilities(), &sql);
        Some(target.address)
    }

    /// Sends `command` to `other_server` or else to the session's server, and streams the response to the client.
    async fn forward_command(
        &mut self,
        command: &mut Command,
        other_server: Option<&mut Server>,
    ) -> io::Result<Forwarded> {
        let Self { client, link, .. } = self;
        let port = self.route.port;
        let is_large = is_too_large_to_keep(command);
        let is_binlog_dump = command.is_binlog_dump();
        if is_binlog_dump {
            client.socket.reset_on_close(true);
        }

        let mut response = link.tracker.send(command, link.capabilities());
        let server = &mut other_server.unwrap_or(&mut link.server).stream;
        server.sequence = 0;
        // If this fails, the server may still have sent the reason.
        let _ = server.send(&command.payload).await;
        port.metrics
            .bytes_to_servers
            .fetch_add(command.payload.len() as u64, Ordering::Relaxed);

        if is_large {
            // Free the memory. Only the first two bytes are read from here on.
            command.payload = command.payload[..2].to_vec();
        }
        self.large_command_permit = None;

        response.sequence_shift = client.sequence.wrapping_sub(server.sequence);
        if !response.is_paused() {
            self.busy_poll.wait(&client.socket, &server.socket);
        }
        let refusal = forward_response(&mut response, server, client, &mut link.tracker.reports, port).await?;

        if is_binlog_dump {
            client.socket.reset_on_close(false);
        }
        Ok(Forwarded {
            outcome: response.outcome,
            refusal,
        })
    }

    /// Records what an answered command has done to the session, and enables the trackers that it may have turned off.
    /// Fails if the client has quit.
    async fn finish_command(&mut self, command: &mut Command, outcome: Outcome) -> io::Result<()> {
        let link = &mut self.link;
        let succeeded = outcome.error.is_none();
        let is_reset = command.kind() == Some(com::RESET_CONNECTION);

        match command.payload[..] {
            [com::QUIT, ..] => return Err(io::Error::other("the client has quit")),
            [com::SET_OPTION, option, ..] if succeeded => {
                let capabilities = &mut link.login.request.capabilities;
                capabilities.set(Capabilities::CLIENT_MULTI_STATEMENTS, option == MULTI_STATEMENTS_ON);
            }
            _ => {}
        }
        link.tracker.finish(command, outcome);

        if succeeded && is_reset {
            Box::pin(link.enable_trackers(Trackers::All)).await?;
        } else if succeeded && link.tracker.reports.expects_tracking_change {
            Box::pin(link.enable_trackers(Trackers::SystemVariables)).await?;
        }
        Ok(())
    }

    /// Discards the held command, and sends `error` as its response.
    async fn answer_with_error(&mut self, error: &ErrorPacket) -> io::Result<()> {
        self.held = None;
        self.large_command_permit = None;
        with_step_timeout(self.client.send(&error.0)).await
    }

    /// Waits until the topology explains why the primary is read-only, or until it is writable again. Fails after
    /// `route.wait`.
    async fn await_topology(&mut self, origin: &Origin) -> Result<(), End> {
        self.drain_blocker = None;
        let Port { options, metrics, .. } = self.route.port;
        let deadline = Instant::now() + options.wait;
        let _counted = metrics.waiting.count();

        loop {
            let phase_has_changed = timeout(READ_ONLY_POLL, origin.leaves(Phase::Serving)).await.is_ok();
            if phase_has_changed || !self.link.is_read_only().await? {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(Reason::NoServer.because("the primary is read-only"));
            }
        }
    }

    /// Logs why the session ends, and tells the client if possible.
    async fn close(mut self, end: End) {
        let End::Unmovable(reason, why) = end else {
            debug!(%end, "a session has ended");
            // The server may have sent the reason why it disconnected.
            let _ = self.client.write(&self.link.server.stream.input).await;
            return;
        };

        let metrics = &self.route.port.metrics;
        metrics.sessions_closed.with(reason.into(), |count| *count += 1);
        let user = String::from_utf8_lossy(&self.link.login.request.user).into_owned();
        warn!(
            event = "session_closed",
            reason = <&str>::from(reason),
            ?user,
            "closing a session that cannot move: {why}"
        );

        if self.held.is_some() {
            let text = format!("The router closed this session, which cannot move to another server: {why}");
            let error = ErrorPacket::connection_error(SERVER_SHUTDOWN, &text);
            let _ = self.client.send(&error.0).await;
        }
    }
}

/// Returns whether the session's collation is unknown, and the router can ask for it without `command` noticing.
fn should_read_collation(tracker: &Tracker, command: &Command) -> bool {
    let is_unknown = tracker.reports.context.get(COLLATION).is_empty();
    let reads_diagnostics = command.effects.reads != 0;
    is_unknown && !tracker.reports.are_incomplete && !reads_diagnostics && tracker.can_hold(command)
}

/// Returns whether the payload of `command` is dropped once sent. A statement's text is needed to prepare it again.
fn is_too_large_to_keep(command: &Command) -> bool {
    command.payload.len() > LARGE_COMMAND && command.kind() != Some(com::PREPARE)
}
