//! The listening sockets. They outlast a router, so that no client is refused while another one replaces it.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

use mysql_ha_topology::model::message::Message;
use tokio::net::{TcpListener, UnixListener, UnixStream};

use super::connect::with_nodelay;
use super::port::{Listen, Options, PortKind};
use super::socket::Socket;

/// A port cannot listen.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub struct BindError {
    port: &'static str,
    listen: Listen,
    error: io::Error,
    hint: &'static str,
}

impl BindError {
    pub(super) fn new(kind: PortKind, listen: &Listen, error: io::Error) -> Self {
        let hint = if error.kind() == io::ErrorKind::NotFound {
            "create the socket's directory"
        } else {
            "free the address"
        };
        Self {
            port: kind.name(),
            listen: listen.clone(),
            error,
            hint,
        }
    }

    /// Returns the problem and its hint.
    pub fn message(&self) -> Message {
        Message::new(format!("cannot listen on {}: {}", self.listen, self.error))
            .with_hint(format!("{}, or change route.{}", self.hint, self.port))
    }
}

impl From<BindError> for Message {
    fn from(error: BindError) -> Self {
        error.message()
    }
}

/// Non-blocking sockets that listen, by the text of their [`Listen`].
#[derive(Debug, Default)]
pub struct Listeners(pub BTreeMap<String, OwnedFd>);

impl Listeners {
    /// Returns the sockets for `options`. It shares those that these listeners have, and binds the others.
    pub async fn open(&self, options: &Options) -> Result<Self, BindError> {
        let mut sockets = BTreeMap::new();
        for (kind, listen) in options.ports() {
            let address = listen.to_string();
            let socket = match self.0.get(&address) {
                _ if sockets.contains_key(&address) => Err(io::ErrorKind::AddrInUse.into()),
                Some(socket) => socket.try_clone(),
                None => bind(listen).await,
            };
            sockets.insert(address, socket.map_err(|error| BindError::new(kind, listen, error))?);
        }
        Ok(Self(sockets))
    }

    pub(super) fn get(&self, listen: &Listen) -> io::Result<Listener> {
        let socket = self
            .0
            .get(&listen.to_string())
            .ok_or(io::ErrorKind::NotConnected)?
            .try_clone()?;
        match listen {
            Listen::Tcp(_) => TcpListener::from_std(socket.into()).map(Listener::Tcp),
            Listen::Socket(_) => UnixListener::from_std(socket.into()).map(Listener::Unix),
        }
    }
}

async fn bind(listen: &Listen) -> io::Result<OwnedFd> {
    match listen {
        Listen::Tcp(address) => Ok(TcpListener::bind(address.as_str()).await?.into_std()?.into()),
        Listen::Socket(path) => {
            remove_stale_socket(path.as_ref()).await?;
            let listener = UnixListener::bind(path)?;
            // Same mode as mysqld's socket. MySQL accounts control access.
            std::fs::set_permissions(path, PermissionsExt::from_mode(0o777))?;
            Ok(listener.into_std()?.into())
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

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Waits for the next client.
    pub(super) async fn accept(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _peer) = listener.accept().await?;
                Socket::new(with_nodelay(stream)?)
            }
            Self::Unix(listener) => {
                let (stream, _peer) = listener.accept().await?;
                Socket::new(stream.into_std()?)
            }
        }
    }
}
