//! Serves one client: logs it in, forwards its commands one at a time, and decides when its session moves.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{NamedDataSource, Origin};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::handshake::Request;
use super::link::{Link, Login, Route, in_time};
use super::login;
use super::response::{Expect, Response};
use super::server::Server;
use super::state::SessionState;
use super::stream::Stream;
use super::tracker::{Command, Tracker};
use super::unmovable::{Reason, Unmovable};
use super::wire::{self, Capabilities, ErrorPacket, MAX_PAYLOAD, com};
use crate::busy_poll::BusyPoll;
use crate::socket::Socket;

/// The time for a last packet to a peer that may not read.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle session waits before it moves, so that the busy ones go first.
const IDLE_DELAY: Duration = Duration::from_millis(300);

/// Why a session ends.
enum End {
    /// Either side disconnected or broke the protocol, or the server is gone.
    Disconnected,
    Unmovable(Unmovable),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        debug!(%error, "a session has ended");
        Self::Disconnected
    }
}

impl From<Unmovable> for End {
    fn from(why: Unmovable) -> Self {
        Self::Unmovable(why)
    }
}

impl From<Reason> for End {
    fn from(reason: Reason) -> Self {
        Self::Unmovable(reason.into())
    }
}

struct Session<'a> {
    route: &'a Route<'a>,
    client: Stream,
    /// The nonce of the client's greeting.
    nonce: Vec<u8>,
    link: Link<'a>,
    /// A command that has been received, and sent to no server.
    held: Option<Command>,
    busy_poll: BusyPoll,
}

/// Serves `client`. `server` is a new connection to `address`.
pub(crate) async fn serve(route: &Route<'_>, client: Socket, (server, address): (Socket, String), mut origin: Origin) {
    // The futures that are rarely needed are boxed, which keeps an idle session small.
    let Some(mut session) = Box::pin(Session::start(route, client, server, address, &origin)).await else { return };
    let end = loop {
        let _counted = route.metrics.open.count(origin.server().name());
        let result = tokio::select! {
            biased;
            () = origin.failed() => Err(End::Disconnected),
            result = session.serve_on(&origin) => result,
        };
        match result {
            Ok(next) => origin = next,
            Err(end) => break end,
        }
    };
    Box::pin(timeout(FAREWELL_TIMEOUT, session.close(end))).await.unwrap_or_default();
}

impl<'a> Session<'a> {
    async fn start(
        route: &'a Route<'a>,
        client: Socket,
        server: Socket,
        address: String,
        origin: &Origin,
    ) -> Option<Self> {
        let (security, registry) = (&route.sessions.security, &route.sessions.registry);
        let is_local = client.addresses().is_none_or(|(peer, own)| peer.ip().is_loopback() || peer.ip() == own.ip());
        let mut client = Stream::new(client);
        let mut server = match in_time(Server::greeted(server, address)).await.ok()? {
            Ok(server) => server,
            Err(error) => return client.send(&error.0).await.ok().and(None),
        };
        let registration = registry.register((server.address.clone(), server.greeting.connection_id));
        // A client that requires TLS must not get a session that is in clear text behind the router.
        let offers_tls = server.greeting.capabilities.contains(Capabilities::CLIENT_SSL);
        let greeting = server.greeting.for_client(registration.id, offers_tls);
        let (request, password) = match in_time(login::accept(&mut client, &greeting, security)).await {
            Ok(accepted) => accepted,
            Err(error) => {
                let placeholder = Login { route, request: Request::placeholder(), tls: false };
                let error = ErrorPacket::new(1043, "08S01", &format!("Bad handshake: {error}"));
                let both = async { tokio::join!(client.send(&error.0), placeholder.on(&mut server, &[])) };
                return timeout(FAREWELL_TIMEOUT, both).await.ok().and(None);
            }
        };
        // mysqld must see clear text from another host as such, so that it can enforce REQUIRE SSL.
        let tls = client.is_encrypted() || (is_local && security.verifies_servers());
        let mut login = Login { route, request, tls };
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
        let link = Link { login, account, registration, server, tracker };
        Some(Self { route, client, nonce: greeting.nonce, link, held: None, busy_poll: BusyPoll::default() })
    }

    /// Serves the session on one server. Returns its next origin.
    async fn serve_on(&mut self, origin: &Origin) -> Result<Origin, End> {
        let (drain, writes) = (self.route.drain, self.route.writes);
        let ended = || async {
            tokio::select! {
                () = origin.lost() => {}
                () = origin.outgrown() => {}
            }
        };
        let mut leaving = pin!(ended());
        let mut overdue = pin!(async {
            ended().await;
            sleep(drain).await;
        });
        let (mut is_leaving, mut is_overdue) = (false, false);
        // A held command is forwarded without another move, so that `move_always` makes progress.
        let mut was_held = self.held.is_some();
        loop {
            let has_command = self.held.is_some() || !self.client.input.is_empty();
            if !has_command && !is_leaving {
                tokio::select! {
                    biased;
                    () = &mut leaving => is_leaving = true,
                    result = self.await_client() => result?,
                }
                continue;
            }
            is_leaving |= !origin.is_good() && is_ready(pin!(origin.lost())).await;
            let must_leave = is_leaving || !origin.is_good();
            let always = self.route.sessions.move_always && !must_leave && !std::mem::take(&mut was_held);
            if must_leave || always {
                Box::pin(self.link.refresh_status()).await?;
            }
            let unfinished = (must_leave || always).then(|| self.link.tracker.unfinished()).flatten();
            // A demoted primary cannot commit. A read may finish within the drain.
            if let Some(reason) = unfinished.filter(|_| is_leaving && (writes || is_overdue)) {
                return Err(reason.into());
            }
            if !has_command {
                let idle_moves = &self.route.sessions.idle_moves;
                let turn = async {
                    sleep(IDLE_DELAY).await;
                    idle_moves.acquire().await
                };
                tokio::select! {
                    biased;
                    result = self.await_client() => result?,
                    _turn = turn, if unfinished.is_none() => return Box::pin(self.hold()).await,
                    () = &mut overdue, if !is_overdue => is_overdue = true,
                }
                continue;
            }
            if self.held.is_none() {
                self.held = Some(self.receive().await?);
                // The server may have changed its role while a long command arrived.
                if !must_leave && !origin.is_good() {
                    continue;
                }
            }
            let tracker = &self.link.tracker;
            if unfinished.is_none() && self.held.as_ref().is_some_and(|command| tracker.can_hold(command)) {
                if must_leave {
                    return Box::pin(self.hold()).await;
                }
                if always
                    && !tracker.took_user_lock
                    && let Ok(state) = Box::pin(self.link.capture()).await
                {
                    return Box::pin(self.follow(Ok(state), true)).await;
                }
            }
            // Past the drain, a statement that cannot be held gets a drain of its own.
            let deadline = async { if is_overdue { sleep(drain).await } else { overdue.as_mut().await } };
            tokio::select! {
                biased;
                result = self.execute() => result?,
                () = deadline => return Err(unfinished.unwrap_or(Reason::RunningStatement).into()),
            }
        }
    }

    /// Waits for the next bytes of a command. An idle server speaks only to say why it disconnects.
    async fn await_client(&mut self) -> io::Result<()> {
        let server = &mut self.link.server.stream;
        while self.client.input.is_empty() && server.input.is_empty() {
            tokio::select! {
                biased;
                result = self.client.fill() => result?,
                result = server.fill() => result?,
            }
        }
        if server.input.is_empty() {
            return Ok(());
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    /// Receives a whole command. As in mysqld, `max_allowed_packet` bounds the memory for it.
    async fn receive(&mut self) -> Result<Command, End> {
        while wire::header(&self.client.input).is_none() {
            self.client.fill().await?;
        }
        let mut limit = MAX_PAYLOAD;
        match wire::header(&self.client.input) {
            Some((MAX_PAYLOAD, 0)) => {
                let rows = Box::pin(self.link.query("SELECT CAST(@@max_allowed_packet AS BINARY) LIMIT 1")).await?;
                limit += rows.texts(0).find_map(|text| text.parse::<u32>().ok()).unwrap_or(0) as usize;
            }
            Some((_, 0)) => {}
            _ => return Err(wire::malformed("sequence id").into()),
        }
        let payload = self.client.receive(limit).await;
        if payload.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::FileTooLarge) {
            let error = ErrorPacket::new(1153, "08S01", "Got a packet bigger than 'max_allowed_packet' bytes");
            self.client.send(&error.0).await?;
        }
        Ok(self.link.tracker.read(payload?, self.link.capabilities()))
    }

    /// Holds the session until the port leads somewhere. Its state is read meanwhile.
    async fn hold(&mut self) -> Result<Origin, End> {
        let _waiting = self.route.metrics.start_waiting();
        let state = in_time(async { Ok(self.link.capture().await) }).await.map_err(Unmovable::from)?;
        self.follow(state, false).await
    }

    async fn follow(&mut self, state: Result<SessionState, Unmovable>, always: bool) -> Result<Origin, End> {
        let (origin, has_moved) = self.link.follow(state, always).await?;
        self.route.metrics.moved.fetch_add(u64::from(has_moved), Ordering::Relaxed);
        Ok(origin)
    }

    /// Runs the held command.
    async fn execute(&mut self) -> Result<(), End> {
        let Some(command) = &self.held else { return Ok(()) };
        let (kind, kills) = (command.kind(), command.effects.kills);
        let (link, registry) = (&mut self.link, &self.route.sessions.registry);
        if let Some(id) = command.statement.filter(|_| !matches!(kind, Some(com::CLOSE | com::RESET)))
            && link.tracker.statements.get(&id).is_some_and(|statement| statement.server_id.is_none())
            && let Some(error) = Box::pin(link.prepare_again(id)).await?
        {
            // The statement would have failed in the same way, for example because its table was dropped.
            if kind == Some(com::SEND_LONG_DATA) {
                return Err(Unmovable::from(error).into());
            }
            self.held = None;
            return Ok(self.client.send(&error.0).await?);
        }
        if link.tracker.needs_context(command) {
            let context = Box::pin(link.context()).await?;
            link.tracker.record_context(context);
        }
        if link.tracker.lacks_diagnostics_for(command) {
            return Err(Reason::Diagnostics.into());
        }
        let Some(mut command) = self.held.take() else { return Ok(()) };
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
                    Err(error) => return Ok(self.client.send(&error.0).await?),
                }
            }
        }
        let mut response = link.tracker.send(&mut command, capabilities);
        let server = &mut elsewhere.as_deref_mut().unwrap_or(&mut link.server).stream;
        server.sequence = 0;
        // If this fails, the server may still have sent the reason.
        let _ = server.send(&command.payload).await;
        self.route.metrics.bytes_to_servers.fetch_add(command.payload.len() as u64, Ordering::Relaxed);
        response.sequence_shift = self.client.sequence.wrapping_sub(server.sequence);
        if !response.is_paused() {
            self.busy_poll.wait(&self.client.socket, &server.socket);
        }
        forward(&mut response, server, &mut self.client, self.route).await?;
        match (elsewhere, &command.payload[..]) {
            (Some(mut server), _) => {
                server.quit().await;
                return Ok(());
            }
            (None, [com::QUIT, ..]) => return Err(End::Disconnected),
            (None, [com::SET_OPTION, off, ..]) if response.outcome.error.is_none() => {
                link.login.request.capabilities.set(Capabilities::CLIENT_MULTI_STATEMENTS, *off == 0);
            }
            _ => {}
        }
        link.tracker.finish(command, response.outcome);
        Ok(())
    }

    /// Replaces the session by a new one on the same server. As in mysqld, a failure closes the connection.
    async fn change_user(&mut self, command: &[u8]) -> io::Result<()> {
        let (link, sessions) = (&mut self.link, self.route.sessions);
        link.login.request =
            link.login.request.change_user(command).ok_or_else(|| wire::malformed("COM_CHANGE_USER"))?;
        let password = login::ask_for_password(&mut self.client, &self.nonce, None, &sessions.security).await?;
        link.server.quit().await;
        while link.server.stream.fill().await.is_ok() {}
        let verdict = link.login.at(&link.server.address, &password).await?.map(|(server, ok)| {
            link.server = server;
            ok
        });
        link.registration.relocate((link.server.address.clone(), link.server.greeting.connection_id));
        link.tracker = conclude_login(&mut self.client, verdict, &mut link.login.request).await?;
        link.account = sessions.registry.account(&link.login.request.user, password);
        Ok(())
    }

    async fn close(mut self, end: End) {
        let End::Unmovable(Unmovable(reason, why)) = end else {
            let _ = self.client.write(&self.link.server.stream.input).await;
            return;
        };
        self.route.metrics.count_closed(reason.into());
        let user = String::from_utf8_lossy(&self.link.login.request.user).into_owned();
        let name: &str = reason.into();
        warn!(event = "session_closed", reason = name, ?user, "closing a session that cannot move: {why}");
        if self.held.is_some() {
            let text = format!("The router closed this session, which cannot move to another server: {why}");
            let _ = self.client.send(&ErrorPacket::new(1053, "08S01", &text).0).await;
        }
    }
}

/// Passes the server's verdict to the client, and fails if it is a refusal.
async fn conclude_login(client: &mut Stream, verdict: login::Verdict, request: &mut Request) -> io::Result<Tracker> {
    let (Ok(payload) | Err(ErrorPacket(payload))) = &verdict;
    client.send(payload).await?;
    let mut ok = verdict.map_err(|_| io::ErrorKind::PermissionDenied)?;
    let (mut response, length) = (Response::to(&[], request.capabilities), ok.len());
    response.next(&mut ok, length);
    let mut tracker = Tracker::default();
    tracker.set_status(response.outcome.status.ok_or_else(|| wire::malformed("OK packet"))?);
    // A move selects the schema that is current by then.
    request.schema = Vec::new();
    Ok(tracker)
}

/// Streams a response to the client, and a file that the server asks for to the server.
async fn forward(
    response: &mut Response,
    server: &mut Stream,
    client: &mut Stream,
    route: &Route<'_>,
) -> io::Result<()> {
    let mut is_client_open = true;
    loop {
        let length = response.scan(&mut server.input)?;
        if length > 0 {
            client.write(&server.input[..length]).await?;
            server.consume(length);
            route.metrics.bytes_to_clients.fetch_add(length as u64, Ordering::Relaxed);
        }
        if response.is_paused() && response.expect == Expect::Nothing {
            return Ok(());
        }
        if response.is_paused() {
            Box::pin(upload(client, server)).await?;
            response.uploaded();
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
        let Some((length, _)) = wire::header(&client.input) else {
            client.fill().await?;
            continue;
        };
        let mut remaining = wire::HEADER + length;
        while remaining > 0 {
            if client.input.is_empty() {
                client.fill().await?;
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

async fn is_ready(mut future: Pin<&mut impl Future>) -> bool {
    let poll = std::future::poll_fn(|context| future.as_mut().poll(context).is_ready().into());
    tokio::task::unconstrained(poll).await
}
