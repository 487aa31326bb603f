//! Serves one client: logs it in, forwards its commands one at a time, and decides when its session moves.

use std::io;
use std::mem::replace;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{NamedDataSource, Origin, Phase};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use super::end::{End, Reason};
use super::handshake::Request;
use super::link::{IS_READ_ONLY, Link, Login, Route, in_time};
use super::login;
use super::reports::Reports;
use super::response::{Expect, Response};
use super::server::Server;
use super::stream::Stream;
use super::tracker::{Command, Tracker};
use super::values::COLLATION;
use super::wire::{self, Capabilities, ErrorPacket, MAX_PAYLOAD, com};
use crate::busy_poll::BusyPoll;
use crate::connect::Connected;
use crate::port::{Options, Port};
use crate::socket::Socket;

/// The time for a last packet to a peer that may not read.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a session is left alone after its last statement or its server's demotion. It may still ask about that
/// statement, and the busy sessions move first.
const GRACE: Duration = Duration::from_millis(300);
/// How long a new session on a read-only primary waits for the topology to say why. It may only want to read.
const LOGIN_PATIENCE: Duration = Duration::from_secs(1);
/// How often a read-only primary is asked again.
const READ_ONLY_POLL: Duration = Duration::from_millis(100);
/// Commands above this size take turns ([`super::registry::Account::large_commands`]), and are not kept once sent.
const LARGE_COMMAND: usize = 1 << 20;
/// Closes a statement that does not exist, which has no response.
const PROBE: [u8; 9] = [5, 0, 0, 0, com::CLOSE, 0, 0, 0, 0];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

struct Session<'a> {
    route: &'a Route<'a>,
    client: Stream,
    /// The nonce of the client's greeting.
    nonce: Vec<u8>,
    link: Link<'a>,
    /// A command that has been received, and has had no effect on any server.
    held: Option<Command>,
    /// Present while that command is large.
    turn: Option<OwnedSemaphorePermit>,
    /// Present while a drain must wait for this session.
    busy: Option<watch::Receiver<()>>,
    /// Counts the commands for [`super::SessionOptions::move_every`].
    commands: u32,
    busy_poll: BusyPoll,
}

/// Serves `client`.
pub(crate) async fn serve(route: &Route<'_>, client: Socket, server: Connected, mut origin: Origin) {
    // The futures that are rarely needed are boxed, which keeps an idle session small.
    let Some(mut session) = Box::pin(Session::start(route, client, server, &origin)).await else {
        return;
    };
    let end = loop {
        let _counted = route
            .port
            .metrics
            .open
            .with(origin.server().name(), |open| open.count());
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
    Box::pin(timeout(FAREWELL_TIMEOUT, session.close(end)))
        .await
        .unwrap_or_default();
}

impl<'a> Session<'a> {
    async fn start(route: &'a Route<'a>, client: Socket, server: Connected, origin: &Origin) -> Option<Self> {
        let (security, registry) = (&route.sessions.security, &route.sessions.registry);
        let is_local = client
            .addresses()
            .is_none_or(|(peer, own)| peer.ip().is_loopback() || peer.ip() == own.ip());
        let mut client = Stream::new(client);
        let mut server = match in_time(Server::greeted(server)).await.ok()? {
            Ok(server) => server,
            Err(error) => return client.send(&error.0).await.ok().and(None),
        };
        let registration = registry.register((server.address.clone(), server.greeting.connection_id));
        let greeting = server.greeting.for_client(registration.id);
        let (request, password) = match in_time(login::accept(&mut client, &greeting, security)).await {
            Ok(accepted) => accepted,
            Err(error) => {
                let placeholder = Login {
                    route,
                    request: Request::placeholder(),
                    tls: false,
                };
                let error = ErrorPacket::new(1043, "08S01", &format!("Bad handshake: {error}"));
                let both = async { tokio::join!(client.send(&error.0), placeholder.on(&mut server, &[])) };
                return timeout(FAREWELL_TIMEOUT, both).await.ok().and(None);
            }
        };
        // mysqld must see clear text from another host as such, so that it can enforce REQUIRE SSL.
        let tls = client.is_encrypted() || (is_local && security.verifies_servers());
        let mut login = Login { route, request, tls };
        login
            .request
            .router
            .extend(route.port.writes.then_some(&*route.sessions.name));
        let verdict = tokio::select! {
            verdict = in_time(login.on(&mut server, &password)) => verdict,
            () = origin.failed() => return None,
        };
        let verdict = verdict.unwrap_or_else(|error| {
            let text = format!("the router cannot log in to {}: {error}", origin.server().name());
            warn!(event = "login_failed", "{text}");
            Err(ErrorPacket::new(1043, "08S01", &text))
        });
        let tracker = conclude_login(&mut client, verdict, &mut login.request).await.ok()?;
        let account = registry.account(&login.request.user, password);
        let mut link = Link {
            login,
            account,
            registration,
            server,
            tracker,
        };
        if in_time(link.track(true)).await.ok()? && route.port.writes {
            let _ = timeout(LOGIN_PATIENCE, origin.leaves(Phase::Serving)).await;
        }
        let (nonce, busy_poll) = (greeting.nonce, BusyPoll::default());
        Some(Self {
            route,
            client,
            nonce,
            link,
            held: None,
            turn: None,
            busy: None,
            commands: 0,
            busy_poll,
        })
    }

    /// Serves the session on one server. Returns its next origin.
    async fn serve_on(&mut self, origin: &Origin) -> Result<Origin, End> {
        let Route {
            sessions,
            port:
                &Port {
                    writes,
                    options: Options { drain, .. },
                    ..
                },
            ..
        } = *self.route;
        // `since` is when the session was last active, or else when its server was demoted.
        let (mut phase, mut since) = (Phase::Serving, Instant::now());
        let mut changed = pin!(origin.leaves(phase));
        let mut overdue = pin!(async {
            origin.ended().await;
            sleep(drain).await;
        });
        loop {
            // This precedes the look at the phase, so a drain waits for every session that has not seen it.
            if writes && self.held.is_some() {
                self.busy.get_or_insert_with(|| sessions.busy.subscribe());
            }
            if let Some(next) = Some(origin.phase()).filter(|next| *next != phase && phase != Phase::Ended) {
                (phase, since) = (next, if next == Phase::Ended { Instant::now() } else { since });
                changed.set(origin.leaves(phase));
            }
            let (must_move, has_ended) = (phase != Phase::Serving, phase == Phase::Ended);
            let is_test = self.held.is_some() && sessions.move_every > 0 && self.commands >= sessions.move_every;
            let can_hold = |command| self.link.tracker.can_hold(command) || (has_ended && since.elapsed() >= GRACE);
            let is_due = (must_move || is_test) && self.held.as_ref().is_none_or(can_hold);
            if is_due && self.link.tracker.is_stale {
                // Gets the status flags and reports that the last response did not have.
                Box::pin(in_time(self.link.run(vec![vec![com::PING]]))).await?;
            }
            let unfinished = self.link.tracker.unfinished();
            // A demoted primary cannot commit. A read may finish within the drain.
            if let Some(reason) = unfinished.filter(|_| is_due && has_ended && writes) {
                return Err(reason.into());
            }
            let (can_move, why) = (
                is_due && unfinished.is_none(),
                unfinished.unwrap_or(Reason::RunningStatement),
            );
            if self.held.is_none() {
                self.busy.take_if(|_| unfinished.is_none());
                // During a drain, the first idle sessions are held too, so that one of them acknowledges it.
                let turn = async {
                    sleep_until(since + GRACE).await;
                    sessions.idle_moves[usize::from(writes)].acquire().await
                };
                tokio::select! {
                    biased;
                    result = while_idle(&mut self.link.server.stream, self.client.header()) => drop(result?),
                    () = &mut changed, if !has_ended => changed.set(origin.leaves(phase)),
                    _turn = turn, if can_move => return Box::pin(self.hold(origin)).await,
                    () = &mut overdue, if unfinished.is_some() => return Err(why.into()),
                }
                if wire::header(&self.client.input).is_none() {
                    continue;
                }
                // A client that is slow to send its command must not stay behind.
                if can_move && has_ended && since.elapsed() >= GRACE {
                    return Box::pin(self.hold(origin)).await;
                }
                tokio::select! {
                    biased;
                    result = self.receive() => result?,
                    () = &mut overdue => return Err(Reason::RunningStatement.into()),
                }
                continue;
            }
            if can_move && must_move {
                return Box::pin(self.hold(origin)).await;
            }
            if can_move
                && !self.link.tracker.took_user_lock
                && let Ok(state) = Box::pin(self.link.capture()).await
            {
                self.commands = 0;
                return Box::pin(self.link.follow(Ok(state), true)).await;
            }
            tokio::select! {
                biased;
                result = self.execute(origin) => result?,
                () = &mut overdue => return Err(why.into()),
            }
            since = if has_ended { since } else { Instant::now() };
        }
    }

    /// Receives a whole command, and holds it.
    async fn receive(&mut self) -> io::Result<()> {
        let Self { client, turn, link, .. } = self;
        let payload = while_idle(&mut link.server.stream, async {
            match client.header().await? {
                (..=LARGE_COMMAND, 0) => {}
                (_, 0) => *turn = Arc::clone(&link.account.large_commands).acquire_owned().await.ok(),
                _ => return Err(wire::malformed("sequence id")),
            }
            client.receive(link.tracker.max_allowed_packet + MAX_PAYLOAD).await
        });
        let payload = payload.await;
        if payload
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::FileTooLarge)
        {
            let error = ErrorPacket::new(1153, "08S01", "Got a packet bigger than 'max_allowed_packet' bytes");
            in_time(client.send(&error.0)).await?;
        }
        self.held = Some(link.tracker.read(payload?, link.capabilities()));
        self.commands = self.commands.saturating_add(1);
        Ok(())
    }

    /// Holds the session until the port leads somewhere. It acknowledges a drain once no session is in a transaction.
    async fn hold(&mut self, origin: &Origin) -> Result<Origin, End> {
        (self.busy, self.turn) = (None, None);
        let Self {
            route: Route { sessions, port, .. },
            client,
            link,
            held,
            ..
        } = self;
        // An idle session does not wait until its client sends something.
        let waiting = async {
            let _counted = (held.is_some() || client.header().await.is_ok()).then(|| port.metrics.waiting.count());
            std::future::pending().await
        };
        let moving = async {
            let is_drained = tokio::select! {
                biased;
                () = origin.leaves(Phase::Draining) => false,
                drained = timeout(port.options.wait, sessions.busy.closed()) => drained.is_ok(),
            };
            // The primary's agent waits for this lock (`docs/internals/protocol.md#draining`).
            if is_drained {
                in_time(link.queries([&format!("DO GET_LOCK('{}', 0)", sessions.name)]))
                    .await
                    .map(drop)?;
            }
            let state = in_time(async { Ok(link.capture().await) }).await?;
            link.follow(state, false).await
        };
        let result = tokio::select! {
            result = waiting => result,
            result = moving => result,
        };
        let Err(End::Disconnected(error)) = result else {
            return result;
        };
        Err(Reason::Failed.because(format!("its connection to the old or the new server failed: {error}")))
    }

    /// Runs the held command. It is still held afterwards if a read-only server has refused it.
    async fn execute(&mut self, origin: &Origin) -> Result<(), End> {
        let Some(command) = &self.held else { return Ok(()) };
        let (kind, kills) = (command.kind(), command.effects.kills);
        let (link, registry) = (&mut self.link, &self.route.sessions.registry);
        let is_known = !link.tracker.reports.context.get(COLLATION).is_empty() || link.tracker.reports.are_incomplete;
        if !is_known && command.effects.reads == 0 && link.tracker.can_hold(command) {
            Box::pin(link.complete_context()).await?;
        }
        if let Some(id) = command
            .statement
            .filter(|_| !matches!(kind, Some(com::CLOSE | com::RESET)))
            && link
                .tracker
                .statements
                .get(&id)
                .is_some_and(|statement| statement.server_id.is_none())
            && let Some(error) = Box::pin(link.prepare_again(id)).await?
        {
            // The statement would have failed in the same way, for example because its table was dropped.
            if kind == Some(com::SEND_LONG_DATA) {
                return Err(error.into());
            }
            return Ok(Box::pin(self.answer(&error)).await?);
        }
        if link.tracker.lacks_diagnostics_for(command) {
            return Err(Reason::Diagnostics.into());
        }
        // Later commands, such as that of the clone plugin, switch to protocols of their own.
        if kind > Some(com::RESET_CONNECTION) {
            return Ok(Box::pin(self.answer(&ErrorPacket::new(1047, "08S01", "Unknown command"))).await?);
        }
        let Some(mut command) = self.held.take() else {
            return Ok(());
        };
        if kind == Some(com::CHANGE_USER) {
            return Ok(Box::pin(in_time(self.change_user(&command.payload))).await?);
        }
        let (capabilities, mut elsewhere) = (link.capabilities(), None);
        if let Some((is_query, id)) = kills.filter(|_| matches!(kind, Some(com::QUERY | com::PROCESS_KILL)))
            && let Some((address, id)) = registry.locate(id)
        {
            let sql = format!("KILL {} {id}", if is_query { "QUERY" } else { "CONNECTION" });
            command.payload = wire::query(capabilities, &sql);
            if address != link.server.address {
                match Box::pin(in_time(link.login.at(&address, &link.account.password))).await? {
                    Ok((server, _)) => elsewhere = Some(Box::new(server)),
                    Err(error) => return Ok(Box::pin(self.answer(&error)).await?),
                }
            }
        }
        let is_large = command.payload.len() > LARGE_COMMAND && kind != Some(com::PREPARE);
        let can_repeat = !is_large && link.tracker.can_repeat(&command);
        let is_stream = matches!(kind, Some(com::BINLOG_DUMP | com::BINLOG_DUMP_GTID));
        self.busy
            .take_if(|_| is_stream || (can_repeat && link.tracker.needs_no_drain(&command)));
        if is_stream {
            self.client.socket.reset_on_close(true);
        }
        let mut response = link.tracker.send(&mut command, capabilities);
        let server = &mut elsewhere.as_deref_mut().unwrap_or(&mut link.server).stream;
        server.sequence = 0;
        // If this fails, the server may still have sent the reason.
        let _ = server.send(&command.payload).await;
        self.route
            .port
            .metrics
            .bytes_to_servers
            .fetch_add(command.payload.len() as u64, Ordering::Relaxed);
        if is_large {
            command.payload = command.payload[..2].to_vec();
        }
        self.turn = None;
        response.sequence_shift = self.client.sequence.wrapping_sub(server.sequence);
        if !response.is_paused() {
            self.busy_poll.wait(&self.client.socket, &server.socket);
        }
        let refusal = forward(
            &mut response,
            server,
            &mut self.client,
            &mut link.tracker.reports,
            self.route,
        )
        .await?;
        if is_stream {
            self.client.socket.reset_on_close(false);
        }
        let succeeded = response.outcome.error.is_none();
        match (elsewhere, &command.payload[..]) {
            (Some(mut server), _) => return Ok(server.quit().await?),
            (None, [com::QUIT, ..]) => return Err(io::Error::other("the client has quit").into()),
            (None, [com::SET_OPTION, off, ..]) if succeeded => {
                link.login
                    .request
                    .capabilities
                    .set(Capabilities::CLIENT_MULTI_STATEMENTS, *off == 0);
            }
            _ => {}
        }
        link.tracker.finish(&mut command, response.outcome);
        let is_new = kind == Some(com::RESET_CONNECTION);
        if succeeded && (is_new || link.tracker.reports.is_expected) {
            Box::pin(link.track(is_new)).await?;
        }
        let Some(refusal) = refusal else { return Ok(()) };
        if Box::pin(link.query(IS_READ_ONLY)).await?.rows.is_empty() {
            return Ok(in_time(self.client.write(&refusal)).await?);
        }
        self.held = Some(command);
        if !can_repeat || link.tracker.unfinished().is_some() {
            return Err(Reason::Transaction.because("the primary became read-only during its transaction or procedure"));
        }
        Box::pin(self.await_topology(origin)).await
    }

    /// Answers the held command with an error.
    async fn answer(&mut self, error: &ErrorPacket) -> io::Result<()> {
        (self.held, self.turn) = (None, None);
        in_time(self.client.send(&error.0)).await
    }

    /// Waits until the topology explains why the primary is read-only, or until it is writable again.
    async fn await_topology(&mut self, origin: &Origin) -> Result<(), End> {
        self.busy = None;
        let Port { options, metrics, .. } = self.route.port;
        let (deadline, _waiting) = (Instant::now() + options.wait, metrics.waiting.count());
        while timeout(READ_ONLY_POLL, origin.leaves(Phase::Serving)).await.is_err()
            && !self.link.query(IS_READ_ONLY).await?.rows.is_empty()
        {
            if Instant::now() >= deadline {
                return Err(Reason::NoServer.because("the primary is read-only"));
            }
        }
        Ok(())
    }

    /// Replaces the session by a new one on the same server. As in mysqld, a failure closes the connection.
    async fn change_user(&mut self, command: &[u8]) -> io::Result<()> {
        let (link, sessions) = (&mut self.link, self.route.sessions);
        link.login.request = link
            .login
            .request
            .change_user(command)
            .ok_or_else(|| wire::malformed("COM_CHANGE_USER"))?;
        let password = login::ask_for_password(&mut self.client, &self.nonce, None, &sessions.security).await?;
        link.server.quit().await?;
        while link.server.stream.fill().await.is_ok() {}
        let verdict = link
            .login
            .at(&link.server.address, &password)
            .await?
            .map(|(server, ok)| {
                link.server = server;
                ok
            });
        link.registration
            .relocate((link.server.address.clone(), link.server.greeting.connection_id));
        link.tracker = conclude_login(&mut self.client, verdict, &mut link.login.request).await?;
        link.account = sessions.registry.account(&link.login.request.user, password);
        link.track(true).await.map(drop)
    }

    async fn close(mut self, end: End) {
        let End::Unmovable(reason, why) = end else {
            debug!(%end, "a session has ended");
            return self
                .client
                .write(&self.link.server.stream.input)
                .await
                .unwrap_or_default();
        };
        self.route
            .port
            .metrics
            .sessions_closed
            .with(reason.into(), |count| *count += 1);
        let user = String::from_utf8_lossy(&self.link.login.request.user).into_owned();
        warn!(
            event = "session_closed",
            reason = <&str>::from(reason),
            ?user,
            "closing a session that cannot move: {why}"
        );
        if self.held.is_some() {
            let text = format!("The router closed this session, which cannot move to another server: {why}");
            let _ = self.client.send(&ErrorPacket::new(1053, "08S01", &text).0).await;
        }
    }
}

/// Passes the server's verdict to the client, and fails if it is a refusal.
async fn conclude_login(client: &mut Stream, mut verdict: login::Answer, request: &mut Request) -> io::Result<Tracker> {
    let mut tracker = Tracker::default();
    tracker.reports.are_wanted = request.capabilities.contains(Capabilities::CLIENT_SESSION_TRACK);
    let (Ok(payload) | Err(ErrorPacket(payload))) = &mut verdict;
    Response::to(&[], request.capabilities).next(payload, &mut tracker.reports);
    client.send(payload).await?;
    // A move selects the schema that is current by then.
    request.schema = Vec::new();
    verdict
        .map(|_| tracker)
        .map_err(|_| io::ErrorKind::PermissionDenied.into())
}

/// Does `work` for as long as `server` stays silent. An idle server speaks only to say why it disconnects.
async fn while_idle<T>(server: &mut Stream, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = pin!(work);
    while server.input.is_empty() {
        tokio::select! {
            biased;
            result = &mut work => return result,
            result = server.fill() => result?,
        }
    }
    Err(io::ErrorKind::ConnectionAborted.into())
}

/// Streams a response to the client, and a file that the server asks for to the server. If the response is a read-only
/// primary's refusal, it is returned instead.
async fn forward(
    response: &mut Response,
    server: &mut Stream,
    client: &mut Stream,
    reports: &mut Reports,
    route: &Route<'_>,
) -> io::Result<Option<Vec<u8>>> {
    let mut is_client_open = true;
    loop {
        let length = response.scan(&mut server.input, reports)?;
        if length > 0 {
            let rest = server.input.split_off(length);
            let part = replace(&mut server.input, rest);
            if route.port.writes && response.outcome.is_refusal {
                return Ok(Some(part));
            }
            // If the client does not read, the end of the server's connection is queued behind the result. Writing to
            // it gets a reset instead. That defers `wait_timeout`, so the router applies `net_write_timeout` itself.
            let limit = Duration::from_secs(reports.write_timeout.unwrap_or(60));
            let mut write = pin!(timeout(limit, client.write(&part)));
            while timeout(PROBE_INTERVAL, &mut write)
                .await
                .ok()
                .transpose()?
                .transpose()?
                .is_none()
            {
                server.write(&PROBE).await?;
            }
            route
                .port
                .metrics
                .bytes_to_clients
                .fetch_add(length as u64, Ordering::Relaxed);
        }
        if response.is_paused() && response.expect == Expect::Nothing {
            return Ok(None);
        }
        if response.is_paused() {
            Box::pin(upload(client, server)).await?;
            response.expect = Expect::Result;
        }
        tokio::select! {
            biased;
            result = server.fill() => result?,
            // Some statements, such as a wait for a lock, end when their client disconnects.
            result = client.fill(), if is_client_open && client.input.is_empty() => if result.is_err() {
                is_client_open = false;
                server.socket.shutdown_write();
            },
        }
    }
}

/// Forwards the packets of `LOAD DATA LOCAL`, up to the empty one that ends them.
async fn upload(client: &mut Stream, server: &mut Stream) -> io::Result<()> {
    let mut is_continued = false;
    loop {
        let (length, _) = while_idle(server, client.header()).await?;
        let mut remaining = wire::HEADER + length;
        while remaining > 0 {
            if client.input.is_empty() {
                while_idle(server, client.fill()).await?;
            }
            let part = remaining.min(client.input.len());
            server.write(&client.input[..part]).await?;
            client.consume(part);
            remaining -= part;
        }
        if length == 0 && !is_continued {
            return Ok(());
        }
        is_continued = length == MAX_PAYLOAD;
    }
}
