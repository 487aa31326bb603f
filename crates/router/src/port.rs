//! A listening port of the router.

use std::fmt;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{DataSource, GroupDataSource, NamedDataSource};
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::metrics::PortMetrics;
use super::proxied::header;
use super::refusal::{NO_SERVER, TOO_MANY, packet};
use super::relay::relay;
use super::socket::Socket;

/// Timeout for sending an error packet to a rejected client.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Idle time before the first TCP keepalive probe to a server.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
/// Interval between keepalive probes.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// `TCP_USER_TIMEOUT`: how long a server may leave probes unanswered or accept no data. A healthy mysqld also stops
/// reading while `LOAD DATA LOCAL` waits for a row lock, for up to 50 s with the default `innodb_lock_wait_timeout`.
const USER_TIMEOUT_MS: u32 = 60_000;

pub(super) const READS: &str = "reads";

/// Where a port listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    /// `host:port`.
    Tcp(String),
    /// The path of a Unix socket.
    Socket(PathBuf),
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => f.write_str(address),
            Self::Socket(path) => write!(f, "{}", path.display()),
        }
    }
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
                remove_stale_socket(path).await?;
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

/// Disables Nagle's algorithm.
fn with_nodelay(stream: TcpStream) -> io::Result<OwnedFd> {
    stream.set_nodelay(true)?;
    Ok(stream.into_std()?.into())
}

/// Enables keepalive and disables Nagle's algorithm. A partition between the router and a server does not change
/// `topology`, so without keepalive a client would wait forever.
fn with_keepalive(stream: TcpStream) -> io::Result<OwnedFd> {
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_AFTER)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_EVERY)?;
    // The kernel sends no probes while data is unacknowledged. By default it retransmits for 15 minutes.
    sockopt::set_tcp_user_timeout(&stream, USER_TIMEOUT_MS)?;
    with_nodelay(stream)
}

/// Routes each client to a server of `group`.
pub(super) struct Port {
    /// `writes` or `reads`.
    pub(super) name: &'static str,
    pub(super) listen: Listen,
    pub(super) group: GroupDataSource,
    /// Free connection slots, shared by all ports.
    pub(super) slots: Arc<Semaphore>,
    pub(super) max_connections: usize,
    pub(super) drain: Duration,
    /// Whether to send a PROXY protocol header to the server.
    pub(super) proxy_protocol: bool,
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
        let Ok(_slot) = self.slots.try_acquire() else {
            self.metrics.refused_max_connections.fetch_add(1, Ordering::Relaxed);
            let text =
                format!("Too many connections through this router: route.max_connections is {}", self.max_connections);
            return refuse(&client, TOO_MANY, &text).await;
        };
        let proxy_header = if self.proxy_protocol { header(client.addresses()) } else { Vec::new() };
        let waiting = self.metrics.start_waiting();
        let connect = |address| connect_until_handshake(address, proxy_header.clone(), self.name == READS);
        let result = tokio::select! {
            result = self.group.open(connect) => result,
            () = disconnected(&client) => return,
        };
        drop(waiting);
        match result {
            Ok((server, origin)) => {
                let _guard = self.metrics.open.count(origin.server().name());
                self.metrics.forwarded.fetch_add(1, Ordering::Relaxed);
                relay(&client, &server, &origin, self.drain, &self.metrics).await;
            }
            Err(error) => {
                self.metrics.refused_no_server.fetch_add(1, Ordering::Relaxed);
                refuse(&client, NO_SERVER, &error.to_string()).await;
            }
        }
    }
}

/// Connects, sends `proxy_header` and waits for the handshake. A stalled, starting or stopping server accepts but
/// stays silent. With `fail_on_error_packet`, a rejection (server full, host blocked) is a failure, so that another
/// server can be tried.
async fn connect_until_handshake(
    address: String,
    proxy_header: Vec<u8>,
    fail_on_error_packet: bool,
) -> io::Result<Socket> {
    let server = Socket::new(with_keepalive(TcpStream::connect(address).await?)?)?;
    server.write_all(&proxy_header).await?;
    match server.wait_for_data().await? {
        true if fail_on_error_packet && server.sent_error_packet() => {
            Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the server rejects new connections"))
        }
        true => Ok(server),
        false => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server disconnected before the handshake")),
    }
}

/// Returns when the client disconnects. A client that sends data before the handshake is left for the server to reject.
async fn disconnected(client: &Socket) {
    if let Ok(true) = client.wait_for_data().await {
        std::future::pending().await
    }
}

/// Sends an error packet, best effort.
async fn refuse(client: &Socket, code: u16, text: &str) {
    let _ = timeout(REFUSE_TIMEOUT, client.write_all(&packet(code, text))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keepalive is off by default, and its default idle time is two hours. Unacknowledged data has a separate timeout.
    #[tokio::test]
    async fn unreachable_server_times_out_after_a_minute() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = with_keepalive(stream).unwrap();
        assert!(sockopt::socket_keepalive(&server).unwrap());
        assert_eq!(sockopt::tcp_user_timeout(&server).unwrap(), 60_000);
        let second_probe = sockopt::tcp_keepidle(&server).unwrap() + sockopt::tcp_keepintvl(&server).unwrap();
        assert!(second_probe < Duration::from_secs(60), "{second_probe:?}");
    }
}
