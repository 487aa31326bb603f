//! A connected socket that forwards bytes directly to another socket.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, Shutdown};
use tokio::io::unix::AsyncFd;

/// The buffer space that is reserved for one read.
const BUFFER_BYTES: usize = 64 * 1024;

/// A connected stream, TCP or Unix.
pub(super) struct Socket(AsyncFd<OwnedFd>);

impl Socket {
    /// `stream` must be non-blocking, as tokio's streams are.
    #[allow(
        deprecated,
        reason = "unsound only for what may give its descriptor up before it is dropped, which OwnedFd does not"
    )]
    pub(super) fn new(stream: impl Into<OwnedFd>) -> io::Result<Self> {
        AsyncFd::new(stream.into()).map(Self)
    }

    /// Returns the peer and local addresses, or `None` for a Unix or closed socket.
    pub(super) fn addresses(&self) -> Option<(SocketAddr, SocketAddr)> {
        let peer = rustix::net::getpeername(&self.0).ok()??;
        let local = rustix::net::getsockname(&self.0).ok()?;
        Some((peer.try_into().ok()?, local.try_into().ok()?))
    }

    /// Waits for data without consuming it. Returns false on EOF.
    pub(super) async fn wait_for_data(&self) -> io::Result<bool> {
        loop {
            let mut ready = self.0.readable().await?;
            let peek = ready.try_io(|fd| Ok(rustix::net::recv(fd, &mut [0_u8; 1], RecvFlags::PEEK)?));
            if let Ok(peeked) = peek {
                return peeked.map(|(_, length)| length > 0);
            }
        }
    }

    /// Returns whether the first packet is an error instead of a handshake. The marker follows the 4-byte header.
    pub(super) fn sent_error_packet(&self) -> bool {
        let mut packet = [0_u8; 5];
        let peeked = rustix::net::recv(&self.0, &mut packet, RecvFlags::PEEK);
        peeked.is_ok_and(|(_, length)| length == packet.len()) && packet[4] == 0xff
    }

    /// Returns whether either socket has data or EOF to read. Does not block.
    pub(super) fn any_readable(sockets: [&Self; 2]) -> bool {
        let mut fds = sockets.map(|socket| PollFd::new(&socket.0, PollFlags::IN));
        poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).is_ok_and(|ready| ready > 0)
    }

    /// Forwards data to `to` until EOF and counts it in `bytes`. Calls `forwarded` after each chunk.
    pub(super) async fn forward(&self, to: &Self, bytes: &AtomicU64, mut forwarded: impl FnMut()) -> io::Result<()> {
        loop {
            let mut chunk = Vec::new();
            match self.read_into(&mut chunk).await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                read => read?,
            }

            bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            to.write_all(&chunk).await?;
            forwarded();
        }
    }

    /// Waits for data and appends it to `buffer`, which takes no memory until then. Fails at EOF.
    pub(super) async fn read_into(&self, buffer: &mut Vec<u8>) -> io::Result<()> {
        // A continuous transfer would otherwise starve the other tasks.
        tokio::task::consume_budget().await;

        loop {
            let mut ready = self.0.readable().await?;
            buffer.reserve(BUFFER_BYTES);
            let read = ready.try_io(|fd| Ok(rustix::io::read(fd, rustix::buffer::spare_capacity(buffer))?));
            if buffer.is_empty() {
                // Nothing has arrived, so release the reserved memory.
                *buffer = Vec::new();
            }

            let length = match read {
                Ok(result) => result?,
                Err(_would_block) => continue,
            };
            if length == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            // A short read drained the socket, so skip the empty read that would follow. This is safe: epoll
            // reports each later arrival, and EOF readiness is never cleared.
            if length < BUFFER_BYTES {
                ready.clear_ready();
            }
            return Ok(());
        }
    }

    pub(super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let mut ready = self.0.writable().await?;
            if let Ok(written) = ready.try_io(|fd| Ok(rustix::io::write(fd, bytes)?)) {
                bytes = &bytes[written?..];
            }
        }
        Ok(())
    }

    /// Sets whether closing the socket sends a TCP reset. A binary log client such as Debezium does not treat an
    /// orderly close as an error, and reconnects only at its next keepalive.
    pub(super) fn reset_on_close(&self, resets: bool) {
        let _ = rustix::net::sockopt::set_socket_linger(&self.0, resets.then_some(Duration::ZERO));
    }

    /// Shuts down the write half. Ignores errors, because the socket may already be closed.
    pub(super) fn shutdown_write(&self) {
        let _ = rustix::net::shutdown(&self.0, Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio::time::timeout;

    use super::*;

    /// Catches a missed wakeup. Not a performance requirement.
    const LIMIT: Duration = Duration::from_secs(30);

    fn socket(stream: UnixStream) -> Socket {
        Socket::new(stream.into_std().unwrap()).unwrap()
    }

    /// All data is queued before the first read, so there is only one readiness event.
    #[tokio::test]
    async fn forwards_all_data_and_then_eof() {
        for length in [1, BUFFER_BYTES - 1, BUFFER_BYTES, BUFFER_BYTES + 1, 2 * BUFFER_BYTES] {
            let (mut application, client) = UnixStream::pair().unwrap();
            let (server, mut mysqld) = UnixStream::pair().unwrap();
            let (client, server, bytes) = (socket(client), socket(server), AtomicU64::new(0));
            timeout(LIMIT, application.write_all(&vec![7; length]))
                .await
                .expect("the socket buffer is large enough")
                .unwrap();
            drop(application);
            let mut parts = 0;
            let forwarding = async {
                client.forward(&server, &bytes, || parts += 1).await.unwrap();
                server.shutdown_write();
            };
            let mut got = Vec::new();
            let both = async { tokio::join!(forwarding, mysqld.read_to_end(&mut got)) };
            let ((), read) = timeout(LIMIT, both)
                .await
                .unwrap_or_else(|_| panic!("{length} bytes do not all arrive"));
            assert_eq!((read.unwrap(), bytes.into_inner()), (length, length as u64));
            assert!(parts > 0 && got.iter().all(|byte| *byte == 7));
        }
    }

    #[tokio::test]
    async fn detects_data_and_eof_on_either_side() {
        let (mut application, client) = UnixStream::pair().unwrap();
        let (server, mysqld) = UnixStream::pair().unwrap();
        let (client, server) = (socket(client), socket(server));
        let wait_for_data = || Socket::any_readable([&client, &server]);
        assert!(!wait_for_data());
        application.write_all(b"?").await.unwrap();
        assert!(wait_for_data());
        client.read_into(&mut Vec::new()).await.unwrap();
        assert!(!wait_for_data());
        drop(mysqld);
        assert!(wait_for_data());
    }
}
