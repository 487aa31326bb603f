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
            is_established,
        } = self;
        loop {
            let (discard, blocked) = match side {
                Side::Client(side) => step(side.process_tls_records(incoming), received, message, outgoing),
                Side::Server(side) => step(side.process_tls_records(incoming), received, message, outgoing),
            }?;
            incoming.drain(..discard);
            let Some(can_send) = blocked else { continue };
            *is_established = can_send;
            incoming.shrink_to_fit();
            let is_valid = incoming.len() <= MAX_INCOMPLETE && (can_send || message.is_empty());
            return is_valid.then_some(()).ok_or_else(|| malformed("TLS record"));
        }
    }
}

/// Returns how many incoming bytes were used. If it now needs more, also returns whether it can send.
fn step<Data>(
    UnbufferedStatus { mut discard, state }: UnbufferedStatus<'_, '_, Data>,
    received: &mut Vec<u8>,
    message: &[u8],
    outgoing: &mut Vec<u8>,
) -> io::Result<(usize, Option<bool>)> {
    let end = outgoing.len();
    // A call without a buffer tells the required size.
    match state.map_err(io::Error::other)? {
        ConnectionState::ReadTraffic(mut state) => {
            while let Some(record) = state.next_record().transpose().map_err(io::Error::other)? {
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
                    state.encrypt(message, &mut outgoing[end..])
                }
                other => other,
            }
            .map_err(io::Error::other)?;
            return Ok((discard, Some(true)));
        }
        ConnectionState::TransmitTlsData(state) => state.done(),
        ConnectionState::BlockedHandshake => return Ok((discard, Some(false))),
        // The socket's EOF follows.
        ConnectionState::PeerClosed => {}
        _ => return Err(io::ErrorKind::UnexpectedEof.into()),
    }
    Ok((discard, None))
}
