//! One side of a TLS connection. Uses no I/O.
//!
//! rustls's unbuffered interface lets an idle connection hold no buffer, which saves 8 KB per session.

use std::io;

use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};

use super::wire::malformed;

/// More than the largest handshake message.
const MAX_INCOMPLETE: usize = 128 * 1024;

pub(super) enum Side {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

pub(super) struct Tls {
    side: Side,
    /// Received records that have not been processed.
    pub(super) incoming: Vec<u8>,
    /// Records to send.
    pub(super) outgoing: Vec<u8>,
    pub(super) is_established: bool,
}

impl Tls {
    pub(super) fn new(side: Side) -> Self {
        Self {
            side,
            incoming: Vec::new(),
            outgoing: Vec::new(),
            is_established: false,
        }
    }

    /// Decrypts `incoming` into `received`, and encrypts `message` into `outgoing`. A message needs an established
    /// connection.
    pub(super) fn process(&mut self, received: &mut Vec<u8>, message: &[u8]) -> io::Result<()> {
        let Self {
            side,
            incoming,
            outgoing,
            ..
        } = self;
        self.is_established = loop {
            let (consumed, progress) = match side {
                Side::Client(side) => step(side.process_tls_records(incoming), received, message, outgoing)?,
                Side::Server(side) => step(side.process_tls_records(incoming), received, message, outgoing)?,
            };
            incoming.drain(..consumed);

            match progress {
                Progress::Continue => {}
                Progress::AwaitingHandshake => break false,
                Progress::Established => break true,
            }
        };
        incoming.shrink_to_fit();

        let is_message_unsent = !self.is_established && !message.is_empty();
        if incoming.len() > MAX_INCOMPLETE || is_message_unsent {
            return Err(malformed("TLS record"));
        }
        Ok(())
    }
}

/// The state of a connection after one [`step`].
enum Progress {
    /// Another step is possible without new input.
    Continue,
    /// The handshake needs more bytes from the peer.
    AwaitingHandshake,
    /// All complete records have been processed, and the message has been encrypted.
    Established,
}

/// Does what rustls asks for next. Returns how many incoming bytes were consumed, and how to go on.
fn step<Data>(
    UnbufferedStatus { mut discard, state }: UnbufferedStatus<'_, '_, Data>,
    received: &mut Vec<u8>,
    message: &[u8],
    outgoing: &mut Vec<u8>,
) -> io::Result<(usize, Progress)> {
    let end = outgoing.len();

    // `encode` and `encrypt` are first called with an empty buffer, to learn the required size.
    match state.map_err(io::Error::other)? {
        ConnectionState::ReadTraffic(mut state) => {
            while let Some(record) = state.next_record() {
                let record = record.map_err(io::Error::other)?;
                received.extend(record.payload);
                discard += record.discard;
            }
        }
        ConnectionState::EncodeTlsData(mut state) => {
            if let Err(EncodeError::InsufficientSize(size)) = state.encode(&mut []) {
                outgoing.resize(end + size.required_size, 0);
                state.encode(&mut outgoing[end..]).map_err(io::Error::other)?;
            }
        }
        ConnectionState::WriteTraffic(mut state) => {
            match state.encrypt(message, &mut []) {
                Err(EncryptError::InsufficientSize(size)) => {
                    outgoing.resize(end + size.required_size, 0);
                    state.encrypt(message, &mut outgoing[end..]).map_err(io::Error::other)?;
                }
                Err(error) => return Err(io::Error::other(error)),
                Ok(_) => {}
            }
            return Ok((discard, Progress::Established));
        }
        ConnectionState::TransmitTlsData(state) => state.done(),
        ConnectionState::BlockedHandshake => return Ok((discard, Progress::AwaitingHandshake)),
        // The socket's EOF follows.
        ConnectionState::PeerClosed => {}
        _ => return Err(io::ErrorKind::UnexpectedEof.into()),
    }
    Ok((discard, Progress::Continue))
}
