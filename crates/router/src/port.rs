//! A listening port of the router.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_client::{DataSource, GroupDataSource, NamedDataSource, ZkWatcher};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::connect::with_nodelay;
use super::metrics::PortMetrics;
use super::socket::Socket;

/// The settings of a [`Router`](crate::Router). They have the names of the `route` keys.
#[derive(Clone)]
pub struct Options {
    /// The listener for read-write connections.
    pub writes: Option<Listen>,
    /// The listener for read-only connections.
    pub reads: Option<Listen>,
    /// The listener for clients that read the binary log.
    pub changes: Option<Listen>,
    /// How long a new connection is held while there is no server for it.
    pub wait: Duration,
    /// The lag above which a replica gets no new connections.
    pub max_lag: Option<Duration>,
    /// How long statements may keep running after a server becomes read-only.
    pub drain: Duration,
    /// The maximum number of concurrent connections on all ports.
    pub max_connections: usize,
    /// Whether to send client addresses with the PROXY protocol.
    pub proxy_protocol: bool,
}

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

    pub(super) async fn accept(&self) -> io::Result<Socket> {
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
    /// `writes`, `reads` or `changes`.
    pub(super) name: &'static str,
    pub(super) writes: bool,
    /// Whether it is the port for binary log clients.
    pub(super) streams: bool,
    pub(super) watcher: ZkWatcher,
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

    /// Waits until a new `topology` rules out `server`.
    pub(super) async fn withdraws(&self, server: &str) {
        while let (true, changed) = self.watcher.observe(|| self.group.still_gives(server)) {
            changed.await;
        }
    }
}
