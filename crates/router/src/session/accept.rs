//! Starts a session: obtains a client's credentials, and logs in to its server with them.

use std::io;
use std::time::Duration;

use mysql_ha_client::{NamedDataSource, Origin, Phase};
use tokio::time::timeout;
use tracing::warn;

use super::error_code::BAD_HANDSHAKE;
use super::handshake::Request;
use super::link::{Link, Login, Route, Trackers, with_step_timeout};
use super::login;
use super::response::Response;
use super::server::Server;
use super::stream::{LAST_PACKET_TIMEOUT, Stream};
use super::tracker::Tracker;
use super::wire::{self, Capabilities, ErrorPacket};
use crate::connect::Connected;
use crate::socket::Socket;

/// How long a new session on a read-only primary waits for the topology to change. The session then starts anyway,
/// because it may only want to read.
const READ_ONLY_LOGIN_WAIT: Duration = Duration::from_secs(1);

/// A client that its server has accepted.
pub(super) struct LoggedIn<'a> {
    pub(super) client: Stream,
    /// The nonce of the greeting that the client got.
    pub(super) nonce: Vec<u8>,
    pub(super) link: Link<'a>,
}

/// Logs `client` in to `server`. Returns `None` if that fails, after telling the client why if possible.
pub(super) async fn log_in_client<'a>(
    route: &'a Route<'a>,
    client: Socket,
    server: Connected,
    origin: &Origin,
) -> Option<LoggedIn<'a>> {
    let security = &route.sessions.security;
    let registry = &route.sessions.registry;
    let is_local = is_on_this_host(&client);
    let mut client = Stream::new(client);

    let mut server = match with_step_timeout(Server::greeted(server)).await.ok()? {
        Ok(server) => server,
        Err(rejection) => {
            let _ = client.send(&rejection.0).await;
            return None;
        }
    };

    let registration = registry.register(server.location());
    let greeting = server.greeting.for_client(registration.id);
    let (mut request, password) = match with_step_timeout(login::accept(&mut client, &greeting, security)).await {
        Ok(credentials) => credentials,
        Err(error) => {
            abort_handshake(route, &mut client, &mut server, &error).await;
            return None;
        }
    };
    if route.port.is_for_writes() {
        request.router.push_str(&route.sessions.name);
    }

    // mysqld must see clear text from another host as such, so that it can enforce REQUIRE SSL.
    let tls = client.is_encrypted() || (is_local && security.verifies_servers());
    let mut login = Login { route, request, tls };
    let result = tokio::select! {
        result = with_step_timeout(login.authenticate(&mut server, &password)) => result,
        () = origin.failed() => return None,
    };
    let answer = match result {
        Ok(answer) => answer,
        Err(error) => {
            let text = format!("the router cannot log in to {}: {error}", origin.server().name());
            warn!(event = "login_failed", "{text}");
            Err(ErrorPacket::connection_error(BAD_HANDSHAKE, &text))
        }
    };

    let tracker = conclude_login(&mut client, answer, &mut login.request).await.ok()?;
    let account = registry.account(&login.request.user, password);
    let mut link = Link {
        login,
        account,
        registration,
        server,
        tracker,
    };

    let is_read_only = with_step_timeout(link.enable_trackers(Trackers::All)).await.ok()?;
    if is_read_only && route.port.is_for_writes() {
        let _ = timeout(READ_ONLY_LOGIN_WAIT, origin.leaves(Phase::Serving)).await;
    }
    Some(LoggedIn {
        client,
        nonce: greeting.nonce,
        link,
    })
}

/// Returns whether `client` connects from the router's host. A Unix socket, which has no addresses, does.
fn is_on_this_host(client: &Socket) -> bool {
    client
        .addresses()
        .is_none_or(|(peer, local)| peer.ip().is_loopback() || peer.ip() == local.ip())
}

/// Reports `error` to the client, and completes the server's handshake with a [`Request::placeholder`].
async fn abort_handshake(route: &Route<'_>, client: &mut Stream, server: &mut Server, error: &io::Error) {
    let placeholder = Login {
        route,
        request: Request::placeholder(),
        tls: false,
    };
    let error = ErrorPacket::connection_error(BAD_HANDSHAKE, &format!("Bad handshake: {error}"));

    let both = async { tokio::join!(client.send(&error.0), placeholder.authenticate(server, &[])) };
    let _ = timeout(LAST_PACKET_TIMEOUT, both).await;
}

/// Handles `COM_CHANGE_USER`: replaces the session by a new one on the same server. As in mysqld, a failure closes the
/// connection.
pub(super) async fn change_user(
    client: &mut Stream,
    nonce: &[u8],
    link: &mut Link<'_>,
    command: &[u8],
) -> io::Result<()> {
    let sessions = link.login.route.sessions;
    let Some(request) = link.login.request.change_user(command) else {
        return Err(wire::malformed("COM_CHANGE_USER"));
    };
    link.login.request = request;
    let password = login::ask_for_password(client, nonce, None, &sessions.security).await?;

    // End the old session, and wait until the server closes its connection.
    link.server.quit().await?;
    while link.server.stream.fill().await.is_ok() {}

    let answer = match link.login.connect(&link.server.address, &password).await? {
        Ok((server, ok_packet)) => {
            link.server = server;
            Ok(ok_packet)
        }
        Err(denial) => Err(denial),
    };
    link.registration.relocate(link.server.location());

    link.tracker = conclude_login(client, answer, &mut link.login.request).await?;
    link.account = sessions.registry.account(&link.login.request.user, password);
    link.enable_trackers(Trackers::All).await?;
    Ok(())
}

/// Passes the server's answer to the client, and returns the new session's tracker. Fails if the login was denied.
async fn conclude_login(client: &mut Stream, mut answer: login::Answer, request: &mut Request) -> io::Result<Tracker> {
    let mut tracker = Tracker::default();
    tracker.reports.are_wanted = request.capabilities.contains(Capabilities::CLIENT_SESSION_TRACK);

    // Like any OK packet, this one can have reports, which are recorded and filtered.
    let (Ok(payload) | Err(ErrorPacket(payload))) = &mut answer;
    Response::to(&[], request.capabilities).process_packet(payload, &mut tracker.reports);
    client.send(payload).await?;

    // A move selects the schema that is current by then.
    request.schema = Vec::new();

    if answer.is_err() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(tracker)
}
