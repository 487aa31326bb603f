//! A connection that carries packets, with or without TLS. It holds no buffer while it is idle.

use std::io;
use std::mem::take;
use std::time::Duration;

use tokio::time::timeout;
use zeroize::{Zeroize, Zeroizing};

use super::tls::{Side, Tls};
use super::wire::{self, HEADER, MAX_PAYLOAD};
use crate::socket::Socket;

/// The most that is encrypted at once.
const CHUNK: usize = 64 * 1024;
/// The limit for a packet of a login. Connection attributes can have 64 KB.
const MAX_LOGIN_PACKET: usize = 128 * 1024;
/// How long a peer may pause within a message. It is the default `net_read_timeout` of mysqld.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout for sending a last packet to a peer that may not be reading.
pub(super) const LAST_PACKET_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Stream {
    pub(super) socket: Socket,
    tls: Option<Box<Tls>>,
    /// Bytes that were received and not consumed.
    pub(super) input: Vec<u8>,
    /// The sequence id of the next packet to send.
    pub(super) sequence: u8,
}

impl Stream {
    pub(super) fn new(socket: Socket) -> Self {
        Self {
            socket,
            tls: None,
            input: Vec::new(),
            sequence: 0,
        }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Performs the TLS handshake. Bytes that have already arrived belong to it.
    pub(super) async fn start_tls(&mut self, side: Side) -> io::Result<()> {
        let tls = self.tls.insert(Box::new(Tls::new(side)));
        tls.incoming = take(&mut self.input);

        loop {
            tls.process(&mut self.input, &[])?;
            self.socket.write_all(&take(&mut tls.outgoing)).await?;
            if tls.is_established {
                return Ok(());
            }
            self.socket.read_into(&mut tls.incoming).await?;
        }
    }

    /// Waits for bytes from the socket, which may add none to `input`. Fails at EOF. Can be cancelled.
    pub(super) async fn fill(&mut self) -> io::Result<()> {
        let Some(tls) = &mut self.tls else {
            return self.socket.read_into(&mut self.input).await;
        };
        self.socket.read_into(&mut tls.incoming).await?;
        tls.process(&mut self.input, &[])
    }

    /// Removes the first `length` bytes from `input`. Copying the rest frees a buffer that a large packet has grown.
    pub(super) fn consume(&mut self, length: usize) {
        self.input = self.input[length..].to_vec();
    }

    /// Sends bytes that are already framed as packets, encrypting them if TLS is on.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(tls) = &mut self.tls else {
            return self.socket.write_all(bytes).await;
        };

        for chunk in bytes.chunks(CHUNK) {
            tls.process(&mut self.input, chunk)?;
            self.socket.write_all(&take(&mut tls.outgoing)).await?;
        }
        Ok(())
    }

    /// Sends the next message of the current exchange. Its copy is wiped, because it may hold a password.
    pub(super) async fn send(&mut self, payload: &[u8]) -> io::Result<()> {
        let (packets, next_sequence) = wire::frame(self.sequence, payload);
        self.sequence = next_sequence;
        self.write(&Zeroizing::new(packets)).await
    }

    /// Waits until `input` begins with a header, and returns its payload length and sequence id.
    pub(super) async fn header(&mut self) -> io::Result<(usize, u8)> {
        loop {
            match wire::header(&self.input) {
                Some(header) => return Ok(header),
                None => self.fill().await?,
            }
        }
    }

    /// Waits for the header of a packet of at most `limit` bytes, and returns its payload length.
    async fn begin_packet(&mut self, limit: usize) -> io::Result<usize> {
        let (length, sequence) = timeout(READ_TIMEOUT, self.header()).await??;
        self.sequence = sequence.wrapping_add(1);
        if length > limit {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the packet is too large"));
        }
        Ok(length)
    }

    /// Receives a message of at most `limit` bytes, which may span packets. If cancelled, a part of it is lost.
    pub(super) async fn receive(&mut self, limit: usize) -> io::Result<Vec<u8>> {
        let mut payload = Vec::new();
        loop {
            let length = self.begin_packet(limit - payload.len()).await?;
            payload.reserve(length);

            // Move the bytes as they arrive. Collecting the packet in `input` would take a second large buffer,
            // which the allocator keeps after it is freed.
            let mut missing = length;
            while self.input.len() < HEADER + missing {
                missing -= self.input.len() - HEADER;
                payload.extend(&self.input[HEADER..]);
                self.input.truncate(HEADER);
                timeout(READ_TIMEOUT, self.fill()).await??;
            }
            payload.extend(&self.input[HEADER..HEADER + missing]);
            self.consume(HEADER + missing);

            if length < MAX_PAYLOAD {
                return Ok(payload);
            }
        }
    }

    /// Receives a packet of a login, and wipes it from the buffer.
    pub(super) async fn receive_secret(&mut self) -> io::Result<Zeroizing<Vec<u8>>> {
        let end = HEADER + self.begin_packet(MAX_LOGIN_PACKET).await?;
        while self.input.len() < end {
            timeout(READ_TIMEOUT, self.fill()).await??;
        }

        let payload = Zeroizing::new(self.input[HEADER..end].to_vec());
        self.input[..end].zeroize();
        self.consume(end);
        Ok(payload)
    }
}
