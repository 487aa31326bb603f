//! One place where applications connect.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::proxied::header;
use super::refusal::{NO_SERVER, TOO_MANY, packet};
use super::relay::relay;
use super::socket::Socket;
use super::tally::{NO_PLACE, NONE_IN_TIME, Tally};
use crate::config::sections::Listen;
use crate::datasource::{GroupDataSource, NamedDataSource};

/// How long an application may take to hear that it is refused.
const REFUSING: Duration = Duration::from_secs(1);
/// After a connection that could not be accepted: no file descriptor is left, as a rule.
const PAUSE: Duration = Duration::from_millis(100);

/// After so long without a packet from a server its host is asked for a sign of life.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
/// Between two such questions.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// After so many milliseconds without an answer to them, or in which a server has taken nothing of what is sent to it, the connection ends. A mysqld that
/// is well takes nothing either while a `LOAD DATA LOCAL` waits for a locked row: for 50 s at the most, unless `innodb_lock_wait_timeout` was raised.
const GIVEN_UP_AFTER_MS: u32 = 60_000;

/// The name of the port for reading.
pub(super) const READS: &str = "reads";

/// Where applications connect.
pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    pub(super) async fn bind(at: &Listen) -> io::Result<Self> {
        match at {
            Listen::Tcp(address) => TcpListener::bind(address.to_string()).await.map(Self::Tcp),
            Listen::Socket(path) => {
                remove_left_behind(path).await?;
                let listener = UnixListener::bind(path)?;
                // As mysqld's own: who may use the database, its accounts say.
                std::fs::set_permissions(path, PermissionsExt::from_mode(0o777))?;
                Ok(Self::Unix(listener))
            }
        }
    }

    async fn accept(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(listener) => Socket::new(without_delay(listener.accept().await?.0)?),
            Self::Unix(listener) => Socket::new(listener.accept().await?.0.into_std()?),
        }
    }
}

/// The socket of a router that is gone; never one at which somebody listens, nor another file.
async fn remove_left_behind(path: &Path) -> io::Result<()> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    match UnixStream::connect(path).await {
        Err(error) if is_socket && error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path),
        _ => Ok(()),
    }
}

/// Small packets are not kept back until more comes.
fn without_delay(stream: TcpStream) -> io::Result<OwnedFd> {
    stream.set_nodelay(true)?;
    Ok(stream.into_std()?.into())
}

/// The same for a connection to a server. Where only the network between here and there is cut, `topology` does not change: who waits for an answer
/// would wait without end.
fn with_keepalive(stream: TcpStream) -> io::Result<OwnedFd> {
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_AFTER)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_EVERY)?;
    // While a statement is on its way the kernel asks for no sign of life: it sends that again and again, by itself for a quarter of an hour.
    sockopt::set_tcp_user_timeout(&stream, GIVEN_UP_AFTER_MS)?;
    without_delay(stream)
}

/// Leads whoever connects to a server of `group`.
pub(super) struct Port {
    /// `writes` or `reads`.
    pub(super) name: &'static str,
    pub(super) at: Listen,
    pub(super) group: GroupDataSource,
    /// How many more connections there may be, of all ports together.
    pub(super) places: Arc<Semaphore>,
    pub(super) most: usize,
    pub(super) drain: Duration,
    /// Servers are told who connects.
    pub(super) proxied: bool,
    pub(super) tally: Tally,
}

impl Port {
    pub(super) async fn serve(self: Arc<Self>, listener: Listener) {
        loop {
            match listener.accept().await {
                Ok(client) => drop(tokio::spawn(Arc::clone(&self).lead(client))),
                Err(error) => {
                    warn!(event = "accept_failed", %error, "cannot accept a connection");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    async fn lead(self: Arc<Self>, client: Socket) {
        let Ok(_place) = self.places.try_acquire() else {
            self.tally.refused.add(NO_PLACE);
            let text = format!("Too many connections through this router: route.max_connections is {}", self.most);
            return refuse(&client, TOO_MANY, &text).await;
        };
        let first = if self.proxied { header(client.ends()) } else { Vec::new() };
        let held = self.tally.hold();
        let found = tokio::select! {
            found = self.group.open(|address| greeted(address, first.clone(), self.name == READS)) => found,
            () = gone(&client) => return,
        };
        drop(held);
        match found {
            Ok((server, origin)) => {
                let _counted = self.tally.open.count(origin.server().name());
                self.tally.led.fetch_add(1, Ordering::Relaxed);
                relay(&client, &server, &origin, self.drain, &self.tally).await;
            }
            Err(error) => {
                self.tally.refused.add(NONE_IN_TIME);
                refuse(&client, NO_SERVER, &error.to_string()).await;
            }
        }
    }
}

/// A connection to the server at `address` that has greeted: one that is frozen, starts or ends accepts and says nothing. `first`: what it
/// is told before. `choosy`: one that refuses (it is full, or has blocked this host) will not do, since there may be another.
async fn greeted(address: String, first: Vec<u8>, choosy: bool) -> io::Result<Socket> {
    let server = Socket::new(with_keepalive(TcpStream::connect(address).await?)?)?;
    server.write_all(&first).await?;
    match server.speaks().await? {
        true if choosy && server.refuses() => {
            Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the server rejects new connections"))
        }
        true => Ok(server),
        false => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server disconnected before the handshake")),
    }
}

/// Returns when the application has given up. One that speaks before it was greeted is no MySQL client, and the server's matter.
async fn gone(client: &Socket) {
    if let Ok(true) = client.speaks().await {
        std::future::pending().await
    }
}

/// An application that does not take it is closed all the same.
async fn refuse(client: &Socket, code: u16, text: &str) {
    let _ = timeout(REFUSING, client.write_all(&packet(code, text))).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// By itself the kernel asks nobody, and where it is to ask, after two hours. What is on its way has a limit of its own.
    #[tokio::test]
    async fn a_server_that_cannot_be_reached_any_more_is_given_up_after_a_minute() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = with_keepalive(stream).unwrap();
        assert!(sockopt::socket_keepalive(&server).unwrap());
        assert_eq!(sockopt::tcp_user_timeout(&server).unwrap(), 60_000);
        let asked_twice = sockopt::tcp_keepidle(&server).unwrap() + sockopt::tcp_keepintvl(&server).unwrap();
        assert!(asked_twice < Duration::from_secs(60), "{asked_twice:?}");
    }
}
