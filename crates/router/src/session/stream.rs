//! A connection that carries packets, with or without TLS. It holds no buffer while it is idle.

use std::io;
use std::mem::take;

use zeroize::{Zeroize, Zeroizing};

use super::tls::{Side, Tls};
use super::wire::{self, HEADER, MAX_PAYLOAD};
use crate::socket::Socket;

/// The most that is read at once.
const CHUNK: usize = 32 * 1024;
/// The limit for a packet of a login. Connection attributes can have 64 KB.
const MAX_LOGIN_PACKET: usize = 128 * 1024;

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
        Self { socket, tls: None, input: Vec::new(), sequence: 0 }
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
            read(&self.socket, &mut tls.incoming).await?;
        }
    }

    /// Waits for bytes from the socket, which may add none to `input`. Fails at EOF. Can be cancelled.
    pub(super) async fn fill(&mut self) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return read(&self.socket, &mut self.input).await };
        read(&self.socket, &mut tls.incoming).await?;
        tls.process(&mut self.input, &[])
    }

    pub(super) fn consume(&mut self, length: usize) {
        self.input.drain(..length);
        if self.input.is_empty() {
            self.input = Vec::new();
        }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return self.socket.write_all(bytes).await };
        for chunk in bytes.chunks(2 * CHUNK) {
            tls.process(&mut self.input, chunk)?;
            self.socket.write_all(&take(&mut tls.outgoing)).await?;
        }
        Ok(())
    }

    /// Sends the next message of the current exchange.
    pub(super) async fn send(&mut self, payload: &[u8]) -> io::Result<()> {
        let mut packets = Vec::new();
        self.sequence = wire::frame(&mut packets, self.sequence, payload);
        self.write(&packets).await
    }

    /// Like [`Self::send`], and wipes its copy.
    pub(super) async fn send_secret(&mut self, payload: &[u8]) -> io::Result<()> {
        let mut packets = Zeroizing::new(Vec::new());
        self.sequence = wire::frame(&mut packets, self.sequence, payload);
        self.write(&packets).await
    }

    /// Waits until `input` begins with a whole packet of at most `limit` bytes, and returns its payload length.
    async fn packet(&mut self, limit: usize) -> io::Result<usize> {
        loop {
            match wire::header(&self.input) {
                Some((length, _)) if length > limit => {
                    return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the packet is too large"));
                }
                Some((length, sequence)) if self.input.len() >= HEADER + length => {
                    self.sequence = sequence.wrapping_add(1);
                    return Ok(length);
                }
                _ => self.fill().await?,
            }
        }
    }

    /// Receives a message of at most `limit` bytes, which may span packets.
    pub(super) async fn receive(&mut self, limit: usize) -> io::Result<Vec<u8>> {
        let mut payload = Vec::new();
        loop {
            let length = self.packet(limit - payload.len()).await?;
            payload.extend(&self.input[HEADER..HEADER + length]);
            self.consume(HEADER + length);
            if length < MAX_PAYLOAD {
                return Ok(payload);
            }
        }
    }

    /// Receives a packet of a login, and wipes it from the buffer.
    pub(super) async fn receive_secret(&mut self) -> io::Result<Zeroizing<Vec<u8>>> {
        let end = HEADER + self.packet(MAX_LOGIN_PACKET).await?;
        let payload = Zeroizing::new(self.input[HEADER..end].to_vec());
        self.input[..end].zeroize();
        self.consume(end);
        Ok(payload)
    }
}

async fn read(socket: &Socket, buffer: &mut Vec<u8>) -> io::Result<()> {
    match socket.read_into(buffer, CHUNK).await? {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed")),
        _ => Ok(()),
    }
}
