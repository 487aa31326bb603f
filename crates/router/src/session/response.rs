//! Follows a response as it streams past, to find its end and the server's status. Uses no I/O.

use std::io;

use super::reports::Reports;
use super::wire::StatusFlags;
use super::wire::{self, BufMutExt, Capabilities, EOF, ERR, HEADER, MAX_PAYLOAD, OK, Outcome, ParseBuf, com};

/// The first byte of a request for a file.
const LOCAL_INFILE: u8 = 0xfb;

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
    /// The client's file. A result follows it.
    Upload,
    /// The response is complete.
    Nothing,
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
        let (outcome, deprecate_eof) = (
            Outcome::default(),
            capabilities.contains(Capabilities::CLIENT_DEPRECATE_EOF),
        );
        Self {
            expect,
            outcome,
            statement_id: 0,
            sequence_shift: 0,
            deprecate_eof,
            remaining: 0,
            continued: false,
        }
    }

    /// Whether the server has sent all that it will send for now.
    pub(super) fn is_paused(&self) -> bool {
        self.remaining == 0 && !self.continued && matches!(self.expect, Expect::Nothing | Expect::Upload)
    }

    /// Examines and rewrites the next `bytes` from the server. Returns how many of them may be forwarded. The others
    /// must be passed again.
    pub(super) fn scan(&mut self, bytes: &mut Vec<u8>, reports: &mut Reports) -> io::Result<usize> {
        let mut at = 0;
        loop {
            let passed = self.remaining.min(bytes.len() - at);
            (at, self.remaining) = (at + passed, self.remaining - passed);
            let Some((mut length, sequence)) = wire::header(&bytes[at..]).filter(|_| !self.is_paused()) else {
                return Ok(at);
            };
            let start = at + HEADER;
            // A row is streamed. It begins with the byte of an EOF packet only if it has 16 MB or more.
            let is_row = self.expect == Expect::Rows
                && bytes
                    .get(start)
                    .is_some_and(|first| length > 0 && (*first < EOF || length == MAX_PAYLOAD));
            if !self.continued && !is_row {
                let Some(mut payload) = bytes.get(start..start + length).map(Vec::from) else {
                    return Ok(at);
                };
                self.expect = self
                    .next(&mut payload, reports)
                    .ok_or_else(|| wire::malformed("response"))?;
                let old = start..start + std::mem::replace(&mut length, payload.len());
                bytes.splice(old, payload);
            }
            bytes[at..start].copy_from_slice(&wire::encode_header(length, sequence.wrapping_add(self.sequence_shift)));
            (self.remaining, self.continued) = (HEADER + length, length == MAX_PAYLOAD);
        }
    }

    /// Takes a payload and rewrites it for the client. Returns what follows it.
    pub(super) fn next(&mut self, payload: &mut Vec<u8>, reports: &mut Reports) -> Option<Expect> {
        let mut buf = ParseBuf(payload);
        Some(match (self.expect, buf.checked_eat_u8()?) {
            (expected, ERR) => {
                self.outcome.error = Some(buf.checked_eat_u16_le()?);
                // Other options give this error too. Each language's message names the option.
                self.outcome.is_refusal = (expected, self.outcome.completed, self.outcome.error)
                    == (Expect::Result, 0, Some(1290))
                    && buf.0.windows(10).any(|text| text == b"-read-only");
                Expect::Nothing
            }
            (Expect::Result, OK) => self.end_result(payload, Some(reports))?,
            (Expect::Result, LOCAL_INFILE) => Expect::Upload,
            (Expect::Result | Expect::Rows, EOF) => self.end_result(payload, self.deprecate_eof.then_some(reports))?,
            (Expect::Result, _) => Expect::Columns(ParseBuf(payload).checked_eat_lenenc_int()?),
            (Expect::Columns(1), _) if !self.deprecate_eof => Expect::ColumnsEnd,
            (Expect::Columns(1) | Expect::Rows, _) => Expect::Rows,
            (Expect::Columns(count), _) => Expect::Columns(count.checked_sub(1)?),
            (Expect::ColumnsEnd, EOF) => {
                let status = StatusFlags::from_bits_truncate(buf.checked_eat_u16_le().and(buf.checked_eat_u16_le())?);
                let has_cursor = status.contains(StatusFlags::SERVER_STATUS_CURSOR_EXISTS);
                if has_cursor {
                    self.end_result(payload, None)?
                } else {
                    Expect::Rows
                }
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

    /// Takes an OK packet, or without `reports` an EOF packet.
    fn end_result(&mut self, payload: &mut Vec<u8>, reports: Option<&mut Reports>) -> Option<Expect> {
        let mut buf = ParseBuf(&payload[1..]);
        if reports.is_some() {
            buf.checked_eat_lenenc_int().and(buf.checked_eat_lenenc_int())?;
        }
        let flags_at = payload.len() - buf.len();
        // A stored program's handler ends a result with a short packet (observed on 9.7).
        let (first, second) = (buf.checked_eat_u16_le()?, buf.checked_eat_u16_le().unwrap_or(0));
        let (bits, warnings) = if reports.is_some() {
            (first, second)
        } else {
            (second, first)
        };
        let (status, changed) = (
            StatusFlags::from_bits_truncate(bits),
            StatusFlags::SERVER_SESSION_STATE_CHANGED,
        );
        if let Some(reports) = reports.filter(|_| status.contains(changed)) {
            let (message, passed) = (
                buf.checked_eat_lenenc_str()?,
                reports.take(buf.checked_eat_lenenc_str()?)?,
            );
            let bits = if passed.is_empty() {
                bits & !changed.bits()
            } else {
                bits
            };
            let mut rest = [bits.to_le_bytes(), warnings.to_le_bytes()].concat();
            let count = if passed.is_empty() {
                usize::from(!message.is_empty())
            } else {
                2
            };
            [message, &passed]
                .into_iter()
                .take(count)
                .for_each(|field| rest.put_lenenc_str(field));
            payload.splice(flags_at.., rest);
        }
        (self.outcome.status, self.outcome.warnings) = (Some(status), warnings);
        self.outcome.completed += 1;
        Some(if status.contains(StatusFlags::SERVER_MORE_RESULTS_EXISTS) {
            Expect::Result
        } else {
            Expect::Nothing
        })
    }
}

fn last(packets: u32) -> Expect {
    if packets == 0 {
        Expect::Nothing
    } else {
        Expect::Last(packets)
    }
}
