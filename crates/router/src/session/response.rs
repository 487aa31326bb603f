//! Follows a response as it streams past, to find its end and the server's status. Uses no I/O.

use std::io;

use super::wire::{self, Capabilities, EOF, ERR, HEADER, LOCAL_INFILE, MAX_PAYLOAD, OK, ParseBuf, StatusFlags, com};

/// Everything that decides the next state is within this many bytes of a payload.
const PREFIX: usize = 32;

/// What the next packet is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expect {
    /// OK, an error, a request for a file, or a column count.
    Result,
    /// This many column definitions.
    Columns(u64),
    /// The EOF packet after the columns.
    ColumnsEnd,
    /// A row, or the packet that ends them.
    Rows,
    /// The reply to `COM_STMT_PREPARE`.
    Prepared,
    /// This many packets whose contents do not matter.
    Last(u32),
    /// The client's file. Call [`Response::uploaded`] after it.
    Upload,
    /// The response is complete.
    Nothing,
}

/// What a response has said so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Outcome {
    /// From the last OK or EOF packet. An error packet has none.
    pub(super) status: Option<StatusFlags>,
    pub(super) warnings: u16,
    pub(super) error: Option<u16>,
    /// The server's id and the parameter count of a newly prepared statement.
    pub(super) prepared: Option<(u32, u16)>,
}

/// The response to one command.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) expect: Expect,
    pub(super) outcome: Outcome,
    /// Replaces the id of a newly prepared statement.
    pub(super) statement_id: u32,
    /// Is added to sequence ids, if the command was forwarded in another number of packets.
    pub(super) sequence_shift: u8,
    deprecate_eof: bool,
    /// Bytes of the current packet that have not passed yet.
    remaining: usize,
    /// Whether the next packet continues the current one.
    continued: bool,
}

impl Response {
    pub(super) fn to(command: &[u8], capabilities: Capabilities) -> Self {
        let expect = match command.first().copied() {
            Some(com::QUIT | com::SEND_LONG_DATA | com::CLOSE) => Expect::Nothing,
            Some(com::FIELD_LIST | com::FETCH | com::BINLOG_DUMP | com::BINLOG_DUMP_GTID) => Expect::Rows,
            Some(com::STATISTICS) => Expect::Last(1),
            Some(com::PREPARE) => Expect::Prepared,
            _ => Expect::Result,
        };
        let (outcome, deprecate_eof) = (Outcome::default(), capabilities.contains(Capabilities::CLIENT_DEPRECATE_EOF));
        Self { expect, outcome, statement_id: 0, sequence_shift: 0, deprecate_eof, remaining: 0, continued: false }
    }

    /// Whether the server has sent all that it will send for now.
    pub(super) fn is_paused(&self) -> bool {
        self.remaining == 0 && !self.continued && matches!(self.expect, Expect::Nothing | Expect::Upload)
    }

    pub(super) fn uploaded(&mut self) {
        self.expect = Expect::Result;
    }

    /// Examines and rewrites the next `bytes` from the server. Returns how many of them may be forwarded. The others
    /// must be passed again.
    pub(super) fn scan(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut at = 0;
        loop {
            let passed = self.remaining.min(bytes.len() - at);
            (at, self.remaining) = (at + passed, self.remaining - passed);
            let Some((length, sequence)) = wire::header(&bytes[at..]).filter(|_| !self.is_paused()) else {
                return Ok(at);
            };
            let Some(prefix) = bytes.get_mut(at + HEADER..at + HEADER + length.min(PREFIX)) else { return Ok(at) };
            if !self.continued {
                self.expect = self.next(prefix, length).ok_or_else(|| wire::malformed("response"))?;
            }
            bytes[at + 3] = sequence.wrapping_add(self.sequence_shift);
            (self.remaining, self.continued) = (HEADER + length, length == MAX_PAYLOAD);
        }
    }

    /// Takes the beginning of a payload of `length` bytes, and returns what follows it.
    pub(super) fn next(&mut self, payload: &mut [u8], length: usize) -> Option<Expect> {
        let mut buf = ParseBuf(payload);
        Some(match (self.expect, buf.checked_eat_u8()?) {
            (_, ERR) => {
                self.outcome.error = Some(buf.checked_eat_u16_le()?);
                Expect::Nothing
            }
            (Expect::Result, OK) => self.end_result(buf, true)?,
            (Expect::Result, LOCAL_INFILE) => Expect::Upload,
            // A row begins with this byte only if it has 16 MB or more.
            (Expect::Result | Expect::Rows, EOF) if length < MAX_PAYLOAD => self.end_result(buf, self.deprecate_eof)?,
            (Expect::Result, _) => Expect::Columns(ParseBuf(payload).checked_eat_lenenc_int()?),
            (Expect::Columns(1), _) if !self.deprecate_eof => Expect::ColumnsEnd,
            (Expect::Columns(1) | Expect::Rows, _) => Expect::Rows,
            (Expect::Columns(count), _) => Expect::Columns(count.checked_sub(1)?),
            (Expect::ColumnsEnd, EOF) => {
                self.end_result(buf, false)?;
                let has_cursor = self.outcome.status?.contains(StatusFlags::SERVER_STATUS_CURSOR_EXISTS);
                if has_cursor { Expect::Nothing } else { Expect::Rows }
            }
            (Expect::Prepared, OK) => {
                let id = buf.checked_eat_u32_le()?;
                let (columns, parameters) = (buf.checked_eat_u16_le()?, buf.checked_eat_u16_le()?);
                self.outcome.prepared = Some((id, parameters));
                self.outcome.warnings = buf.checked_eat_u8().and_then(|_| buf.checked_eat_u16_le()).unwrap_or(0);
                payload[1..5].copy_from_slice(&self.statement_id.to_le_bytes());
                let packets = |count: u16| u32::from(count) + u32::from(count > 0 && !self.deprecate_eof);
                last(packets(columns) + packets(parameters))
            }
            (Expect::Last(count), _) => last(count - 1),
            (Expect::ColumnsEnd | Expect::Prepared | Expect::Upload | Expect::Nothing, _) => return None,
        })
    }

    fn end_result(&mut self, mut buf: ParseBuf<'_>, is_ok_packet: bool) -> Option<Expect> {
        if is_ok_packet {
            buf.checked_eat_lenenc_int()?;
            buf.checked_eat_lenenc_int()?;
        }
        let (first, second) = (buf.checked_eat_u16_le()?, buf.checked_eat_u16_le()?);
        let (status, warnings) = if is_ok_packet { (first, second) } else { (second, first) };
        let status = StatusFlags::from_bits_truncate(status);
        (self.outcome.status, self.outcome.warnings) = (Some(status), warnings);
        Some(if status.contains(StatusFlags::SERVER_MORE_RESULTS_EXISTS) { Expect::Result } else { Expect::Nothing })
    }
}

fn last(packets: u32) -> Expect {
    if packets == 0 { Expect::Nothing } else { Expect::Last(packets) }
}
