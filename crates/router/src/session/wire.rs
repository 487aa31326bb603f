//! Packets of the client/server protocol ("Protocol Basics" in MySQL's source documentation).

use std::io;

pub(super) use mysql_common::constants::{CapabilityFlags as Capabilities, StatusFlags};
pub(super) use mysql_common::io::{BufMutExt, ParseBuf};

/// The payload length that says "continued in the next packet".
pub(super) const MAX_PAYLOAD: usize = 0xff_ffff;
pub(super) const HEADER: usize = 4;

/// The first byte of a response packet.
pub(super) const OK: u8 = 0x00;
pub(super) const EOF: u8 = 0xfe;
pub(super) const ERR: u8 = 0xff;

/// The first byte of a command.
pub(super) mod com {
    pub(crate) const QUIT: u8 = 0x01;
    pub(crate) const INIT_DB: u8 = 0x02;
    pub(crate) const QUERY: u8 = 0x03;
    pub(crate) const FIELD_LIST: u8 = 0x04;
    pub(crate) const STATISTICS: u8 = 0x09;
    pub(crate) const PROCESS_KILL: u8 = 0x0c;
    pub(crate) const PING: u8 = 0x0e;
    pub(crate) const CHANGE_USER: u8 = 0x11;
    pub(crate) const BINLOG_DUMP: u8 = 0x12;
    pub(crate) const PREPARE: u8 = 0x16;
    pub(crate) const EXECUTE: u8 = 0x17;
    pub(crate) const SEND_LONG_DATA: u8 = 0x18;
    pub(crate) const CLOSE: u8 = 0x19;
    pub(crate) const RESET: u8 = 0x1a;
    pub(crate) const SET_OPTION: u8 = 0x1b;
    pub(crate) const FETCH: u8 = 0x1c;
    pub(crate) const BINLOG_DUMP_GTID: u8 = 0x1e;
    pub(crate) const RESET_CONNECTION: u8 = 0x1f;
}

/// The peer broke the protocol.
pub(super) fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed {what}"))
}

/// Returns the payload length and sequence id of the packet that begins `bytes`.
pub(super) fn header(bytes: &[u8]) -> Option<(usize, u8)> {
    let &[a, b, c, sequence] = bytes.first_chunk()?;
    Some((u32::from_le_bytes([a, b, c, 0]) as usize, sequence))
}

pub(super) fn encode_header(length: usize, sequence: u8) -> [u8; HEADER] {
    (length as u32 | u32::from(sequence) << 24).to_le_bytes()
}

/// Returns `payload` as one or more packets, and the next sequence id. The last packet is never full.
pub(crate) fn frame(mut sequence: u8, payload: &[u8]) -> (Vec<u8>, u8) {
    let mut packets = Vec::with_capacity(payload.len() + HEADER * (1 + payload.len() / MAX_PAYLOAD));
    for part in payload
        .chunks(MAX_PAYLOAD)
        .chain(payload.len().is_multiple_of(MAX_PAYLOAD).then_some(&[][..]))
    {
        packets.extend(encode_header(part.len(), sequence));
        packets.extend(part);
        sequence = sequence.wrapping_add(1);
    }
    (packets, sequence)
}

/// Reads a string that must end with NUL.
pub(super) fn c_string<'a>(buf: &mut ParseBuf<'a>) -> Option<&'a [u8]> {
    let text = buf.checked_eat(buf.0.iter().position(|byte| *byte == 0)?)?;
    buf.checked_skip(1).then_some(text)
}

/// Builds a `COM_QUERY` without attributes.
pub(super) fn query(capabilities: Capabilities, sql: &str) -> Vec<u8> {
    let no_attributes: &[u8] = if capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES) {
        &[0, 1]
    } else {
        &[]
    };
    [&[com::QUERY], no_attributes, sql.as_bytes()].concat()
}

/// Returns the SQL text of a `COM_QUERY`, which follows its attributes.
pub(super) fn query_text(capabilities: Capabilities, command: &[u8]) -> Option<&[u8]> {
    let mut buf = ParseBuf(command.get(1..)?);
    if !capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES) {
        return Some(buf.0);
    }
    let count = usize::try_from(buf.checked_eat_lenenc_int()?).ok()?;
    buf.checked_eat_lenenc_int()?;
    if count > 0 {
        let nulls = buf.checked_eat(count.div_ceil(8))?;
        buf.checked_eat_u8()?;
        let types = parameter_types(&mut buf, count, true)?;
        for (_, kind) in types
            .into_iter()
            .enumerate()
            .filter(|(i, _)| nulls[i / 8] & (1 << (i % 8)) == 0)
        {
            // NULL, TINY, SHORT, LONG and FLOAT, DOUBLE and LONGLONG. All others begin with their length.
            match kind {
                6 => buf.checked_eat(0),
                1 => buf.checked_eat(1),
                2 => buf.checked_eat(2),
                3 | 4 => buf.checked_eat(4),
                5 | 8 => buf.checked_eat(8),
                _ => buf.checked_eat_lenenc_str(),
            }?;
        }
    }
    Some(buf.0)
}

/// Reads the types of `count` parameters, which have names if query attributes were negotiated.
pub(super) fn parameter_types(buf: &mut ParseBuf<'_>, count: usize, named: bool) -> Option<Vec<u8>> {
    let one = |_| {
        let kind = buf.checked_eat(2)?[0];
        (!named || buf.checked_eat_lenenc_str().is_some()).then_some(kind)
    };
    (0..count).map(one).collect()
}

/// What a response has said so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Outcome {
    /// From the last OK or EOF packet. An error packet has none.
    pub(super) status: Option<StatusFlags>,
    pub(super) warnings: u16,
    /// The number of results that have ended without an error.
    pub(super) completed: usize,
    pub(super) error: Option<u16>,
    /// The whole response is the error of a read-only server.
    pub(super) is_refusal: bool,
    /// The server's id and the parameter count of a newly prepared statement.
    pub(super) prepared: Option<(u32, u16)>,
}

/// The payload of an error packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ErrorPacket(pub(super) Vec<u8>);

impl ErrorPacket {
    pub(super) fn new(code: u16, state: &str, message: &str) -> Self {
        Self(
            [
                &[ERR][..],
                &code.to_le_bytes(),
                b"#",
                state.as_bytes(),
                message.as_bytes(),
            ]
            .concat(),
        )
    }

    pub(super) fn code(&self) -> u16 {
        self.0
            .get(1..)
            .and_then(<[u8]>::first_chunk)
            .map_or(0, |code| u16::from_le_bytes(*code))
    }
}

impl std::fmt::Display for ErrorPacket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let start = if self.0.get(3) == Some(&b'#') { 9 } else { 3 };
        let message = String::from_utf8_lossy(self.0.get(start..).unwrap_or_default());
        write!(f, "error {}: {}", self.code(), message.replace(char::is_control, " "))
    }
}
