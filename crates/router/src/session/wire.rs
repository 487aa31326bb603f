//! Packets of the client/server protocol ("Protocol Basics" in MySQL's source documentation).

use std::io;
use std::ops::Range;

pub(super) use mysql_common::constants::{CapabilityFlags as Capabilities, StatusFlags};
pub(super) use mysql_common::io::{BufMutExt, ParseBuf};

/// The payload length that says "continued in the next packet".
pub(super) const MAX_PAYLOAD: usize = 0xff_ffff;
/// The size of a packet header: three bytes of payload length, and the sequence id.
pub(super) const HEADER: usize = 4;
/// Where the statement id is in a command for a prepared statement, and in the reply to `COM_STMT_PREPARE`.
pub(super) const STATEMENT_ID: Range<usize> = 1..5;

/// The first byte of a response packet.
pub(super) const OK: u8 = 0x00;
pub(super) const EOF: u8 = 0xfe;
pub(crate) const ERR: u8 = 0xff;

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

/// The types of columns and parameters (`enum_field_types`).
pub(super) mod field_type {
    pub(crate) const DECIMAL: u8 = 0;
    pub(crate) const TINY: u8 = 1;
    pub(crate) const SHORT: u8 = 2;
    pub(crate) const LONG: u8 = 3;
    pub(crate) const FLOAT: u8 = 4;
    pub(crate) const DOUBLE: u8 = 5;
    pub(crate) const NULL: u8 = 6;
    pub(crate) const LONGLONG: u8 = 8;
    pub(crate) const INT24: u8 = 9;
    pub(crate) const NEWDECIMAL: u8 = 246;
    pub(crate) const VAR_STRING: u8 = 253;
}

/// Returns the error for a peer that broke the protocol.
pub(super) fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed {what}"))
}

/// Returns the payload length and sequence id of the packet that begins `bytes`, or `None` if its header is incomplete.
pub(super) fn header(bytes: &[u8]) -> Option<(usize, u8)> {
    let &[low, middle, high, sequence] = bytes.first_chunk()?;
    let length = u32::from_le_bytes([low, middle, high, 0]);
    Some((length as usize, sequence))
}

pub(super) fn encode_header(length: usize, sequence: u8) -> [u8; HEADER] {
    (length as u32 | u32::from(sequence) << 24).to_le_bytes()
}

/// Returns `payload` as one or more packets, and the next sequence id. The last packet is never full.
pub(crate) fn frame(mut sequence: u8, payload: &[u8]) -> (Vec<u8>, u8) {
    let packet_count = 1 + payload.len() / MAX_PAYLOAD;
    let mut packets = Vec::with_capacity(payload.len() + HEADER * packet_count);
    for part in payload.chunks(MAX_PAYLOAD) {
        packets.extend(encode_header(part.len(), sequence));
        packets.extend(part);
        sequence = sequence.wrapping_add(1);
    }

    let needs_empty_packet = payload.len().is_multiple_of(MAX_PAYLOAD);
    if needs_empty_packet {
        packets.extend(encode_header(0, sequence));
        sequence = sequence.wrapping_add(1);
    }
    (packets, sequence)
}

/// Reads a NUL-terminated string. Returns `None` if the terminator is missing.
pub(super) fn c_string<'a>(buf: &mut ParseBuf<'a>) -> Option<&'a [u8]> {
    let length = buf.0.iter().position(|byte| *byte == 0)?;
    let text = buf.checked_eat(length)?;
    let _terminator = buf.checked_eat_u8()?;
    Some(text)
}

/// Builds a `COM_QUERY` without attributes.
pub(super) fn query(capabilities: Capabilities, sql: &str) -> Vec<u8> {
    let no_attributes: &[u8] = if capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES) {
        // No parameters, in one parameter set.
        &[0, 1]
    } else {
        &[]
    };
    [&[com::QUERY], no_attributes, sql.as_bytes()].concat()
}

/// Returns the SQL text of a `COM_QUERY`, or `None` if the command is malformed.
pub(super) fn query_text(capabilities: Capabilities, command: &[u8]) -> Option<&[u8]> {
    let mut buf = ParseBuf(command.get(1..)?);
    if capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES) {
        skip_query_attributes(&mut buf)?;
    }
    Some(buf.0)
}

/// Advances `buf` past the attributes of a `COM_QUERY`. Returns `None` if they are malformed.
fn skip_query_attributes(buf: &mut ParseBuf<'_>) -> Option<()> {
    let count = usize::try_from(buf.checked_eat_lenenc_int()?).ok()?;
    let _parameter_set_count = buf.checked_eat_lenenc_int()?;
    if count == 0 {
        return Some(());
    }

    let null_bitmap = buf.checked_eat(count.div_ceil(8))?;
    let _has_types = buf.checked_eat_u8()?;
    let types = parameter_types(buf, count, Capabilities::CLIENT_QUERY_ATTRIBUTES)?;

    for (index, kind) in types.into_iter().enumerate() {
        let is_null = null_bitmap[index / 8] & (1 << (index % 8)) != 0;
        if is_null {
            continue;
        }
        let _value = match kind {
            field_type::NULL => continue,
            field_type::TINY => buf.checked_eat(1)?,
            field_type::SHORT => buf.checked_eat(2)?,
            field_type::LONG | field_type::FLOAT => buf.checked_eat(4)?,
            field_type::DOUBLE | field_type::LONGLONG => buf.checked_eat(8)?,
            _ => buf.checked_eat_lenenc_str()?,
        };
    }
    Some(())
}

/// Reads the types of `count` parameters. Returns `None` if `buf` ends too early.
pub(super) fn parameter_types(buf: &mut ParseBuf<'_>, count: usize, capabilities: Capabilities) -> Option<Vec<u8>> {
    let mut types = Vec::new();
    for _ in 0..count {
        let type_and_flags = buf.checked_eat(2)?;
        if capabilities.contains(Capabilities::CLIENT_QUERY_ATTRIBUTES) {
            let _name = buf.checked_eat_lenenc_str()?;
        }
        types.push(type_and_flags[0]);
    }
    Some(types)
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
    pub(super) fn new(code: u16, sql_state: &str, message: &str) -> Self {
        let fields: [&[u8]; 5] = [
            &[ERR],
            &code.to_le_bytes(),
            b"#",
            sql_state.as_bytes(),
            message.as_bytes(),
        ];
        Self(fields.concat())
    }

    /// Builds an error with the SQLSTATE for a communication failure.
    pub(super) fn connection_error(code: u16, message: &str) -> Self {
        Self::new(code, "08S01", message)
    }

    /// Returns the error code, or 0 if the packet is too short to have one.
    pub(super) fn code(&self) -> u16 {
        match self.0[..] {
            [_marker, low, high, ..] => u16::from_le_bytes([low, high]),
            _ => 0,
        }
    }
}

impl std::fmt::Display for ErrorPacket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The marker and the code take three bytes. A `#` and a five-byte SQLSTATE may follow.
        let has_sql_state = self.0.get(3) == Some(&b'#');
        let start = if has_sql_state { 9 } else { 3 };

        let message = String::from_utf8_lossy(self.0.get(start..).unwrap_or_default());
        write!(f, "error {}: {}", self.code(), message.replace(char::is_control, " "))
    }
}
