//! A listening port of the router.

use std::fmt;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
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
use super::refusal::{NO_SERVER, TOO_MANY, packet};
use super::relay::relay;
use super::session::{self, Route, Sessions};
use super::socket::Socket;

/// Timeout for sending an error packet to a rejected client.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
    /// Present with `route.keep_sessions`.
    pub(super) sessions: Option<Arc<Sessions>>,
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
        let (proxy_header, writes) = (&proxy_header[..], self.name != READS);
        let connect = |address: String| async move {
            connect_until_handshake(&address, proxy_header, !writes).await.map(|server| (server, address))
        };
        let result = tokio::select! {
            result = self.group.open(connect) => result,
            () = disconnected(&client) => return,
        };
        drop(waiting);
        match result {
            Ok((server, origin)) => {
                let Self { group, drain, metrics, .. } = &*self;
                metrics.forwarded.fetch_add(1, Ordering::Relaxed);
                if let Some(sessions) = &self.sessions {
                    let route = Route { sessions, group, writes, drain: *drain, metrics, proxy_header };
                    return Box::pin(session::serve(&route, client, server, origin)).await;
                }
                let _guard = metrics.open.count(origin.server().name());
                relay(&client, &server.0, &origin, *drain, metrics).await;
            }
            Err(error) => {
                self.metrics.refused_no_server.fetch_add(1, Ordering::Relaxed);
                refuse(&client, NO_SERVER, &error.to_string()).await;
            }
        }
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
