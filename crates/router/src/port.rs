//! A listening port of the router.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{DataSource, GroupDataSource, NamedDataSource};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::connect::{connect_until_handshake, with_nodelay};
use super::metrics::PortMetrics;
use super::proxied::header;
use super::relay::relay;
use super::router::Options;
use super::session::{self, Route, frame};
use super::socket::Socket;

/// Timeout for sending an error packet to a rejected client.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The longest message, in bytes, that clients show in full.
const MAX_MESSAGE_BYTES: usize = 500;

/// Where a port listens.
#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub enum Listen {
    /// `host:port`.
    #[strum(to_string = "{0}")]
    Tcp(String),
    /// The path of a Unix socket.
    #[strum(to_string = "{0}")]
    Socket(String),
}

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    pub(super) async fn bind(listen: &Listen) -> io::Result<Self> {
        match listen {
            Listen::Tcp(address) => TcpListener::bind(address.as_str()).await.map(Self::Tcp),
            Listen::Socket(path) => {
                remove_stale_socket(path.as_ref()).await?;
                let listener = UnixListener::bind(path)?;
                // Same mode as mysqld's socket. MySQL accounts control access.
                std::fs::set_permissions(path, PermissionsExt::from_mode(0o777))?;
                Ok(Self::Unix(listener))
            }
        }
    }

    async fn accept(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(listener) => Socket::new(with_nodelay(listener.accept().await?.0)?),
            Self::Unix(listener) => Socket::new(listener.accept().await?.0.into_std()?),
        }
    }
}

/// Removes a stale socket file. Never removes a socket that has a listener, or any other kind of file.
async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    match UnixStream::connect(path).await {
        Err(error) if is_socket && error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path),
        _ => Ok(()),
    }
}

/// Routes each client to a server of `group`.
pub(super) struct Port {
    /// `writes` or `reads`.
    pub(super) name: &'static str,
    pub(super) writes: bool,
    pub(super) listen: Listen,
    pub(super) group: GroupDataSource,
    /// Free connection slots, shared by all ports.
    pub(super) slots: Arc<Semaphore>,
    pub(super) options: Options,
    pub(super) metrics: PortMetrics,
}

impl Port {
    /// Returns the servers that may get new connections. If there are none, new connections wait.
    pub(super) fn destinations(&self) -> Vec<String> {
        let names = self.group.servers().into_iter().map(|server| server.name().to_owned());
        names.filter(|name| self.group.still_gives(name)).collect()
    }

    pub(super) async fn serve(self: Arc<Self>, listener: Listener) {
        loop {
            match listener.accept().await {
                Ok(client) => drop(tokio::spawn(Arc::clone(&self).route(client))),
                Err(error) => {
                    warn!(event = "accept_failed", %error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn route(self: Arc<Self>, client: Socket) {
        let Self { writes, group, options, metrics, .. } = &*self;
        let Ok(_slot) = self.slots.try_acquire() else {
            let limit = options.max_connections;
            let text = format!("Too many connections through this router: route.max_connections is {limit}");
            return self.refuse(&client, "max_connections", 1040, &text).await;
        };
        let proxy_header = &if options.proxy_protocol { header(client.addresses()) } else { Vec::new() };
        let waiting = metrics.waiting.count();
        let connect = |address| connect_until_handshake(address, proxy_header, !writes);
        let result = tokio::select! {
            result = group.open(connect) => result,
            // A client that sends data before the handshake is left for the server to reject.
            Ok(false) | Err(_) = client.wait_for_data() => return,
        };
        drop(waiting);
        let (server, origin) = match result {
            Ok(opened) => opened,
            Err(error) => return self.refuse(&client, "no_server", 2003, &error.to_string()).await,
        };
        metrics.forwarded.fetch_add(1, Ordering::Relaxed);
        if let Some(sessions) = &options.keep_sessions {
            let route = Route { sessions, port: &self, proxy_header };
            return Box::pin(session::serve(&route, client, server, origin)).await;
        }
        let _counted = metrics.open.with(origin.server().name(), |open| open.count());
        relay(&client, &server.0, &origin, options.drain, metrics).await;
    }

    /// Sends an error instead of the handshake, best effort. MySQL rejects connections this way, so all clients show
    /// it.
    async fn refuse(&self, client: &Socket, reason: &str, code: u16, text: &str) {
        self.metrics.refused.with(reason, |count| *count += 1);
        let _ = timeout(REFUSE_TIMEOUT, client.write_all(&refusal(code, text))).await;
    }
}

/// Encodes an error packet. It has no SQLSTATE, because that is negotiated in the handshake.
fn refusal(code: u16, text: &str) -> Vec<u8> {
    let end = (0..=MAX_MESSAGE_BYTES).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
    frame(0, &[&[0xff][..], &code.to_le_bytes(), &text.as_bytes()[..end]].concat()).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_packet_has_the_right_length() {
        assert_eq!(refusal(1040, "no"), [5, 0, 0, 0, 0xff, 0x10, 0x04, b'n', b'o']);
        let long = refusal(2003, &"ü".repeat(1000));
        assert_eq!(
            (usize::from(long[0]) + 256 * usize::from(long[1]), long.len()),
            (3 + MAX_MESSAGE_BYTES, 4 + 3 + MAX_MESSAGE_BYTES)
        );
    }
}
