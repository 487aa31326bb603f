//! Opens connections to servers.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

use super::socket::Socket;

/// Idle time before the first TCP keepalive probe to a server.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(30);
/// Interval between keepalive probes.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// `TCP_USER_TIMEOUT`: how long a server may leave probes unanswered or accept no data. A healthy mysqld also stops
/// reading while `LOAD DATA LOCAL` waits for a row lock, for up to 50 s with the default `innodb_lock_wait_timeout`.
const USER_TIMEOUT_MS: u32 = 60_000;

/// A new connection to a server, and its `host:port`.
pub(super) type Connected = (Socket, String);

/// Disables Nagle's algorithm.
pub(super) fn with_nodelay(stream: TcpStream) -> io::Result<OwnedFd> {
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

/// What to do if a server sends an error instead of its handshake, because it is full or has blocked this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnRejection {
    /// Return the connection, from which the error can be read.
    KeepConnection,
    /// Fail, so that another server can be tried.
    Fail,
}

/// Connects, sends `proxy_header`, and waits for the handshake without consuming it. A stalled, starting or stopping
/// server accepts connections but stays silent.
pub(super) async fn connect_until_handshake(
    address: String,
    proxy_header: &[u8],
    on_rejection: OnRejection,
) -> io::Result<Connected> {
    let stream = TcpStream::connect(&address).await?;
    let server = Socket::new(with_keepalive(stream)?)?;
    server.write_all(proxy_header).await?;

    let has_answered = server.wait_for_data().await?;
    if !has_answered {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the server disconnected before the handshake",
        ));
    }
    if on_rejection == OnRejection::Fail && server.sent_error_packet() {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "the server rejects new connections",
        ));
    }
    Ok((server, address))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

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
