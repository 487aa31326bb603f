//! Follows a response as it streams past, to find its end and the server's status. Uses no I/O.

use std::io;

use super::error_code::OPTION_PREVENTS_STATEMENT;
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
    answers_reset: bool,
    /// Whether the current rows are a procedure's OUT parameters, according to the EOF packet after their columns.
    has_out_parameters: bool,
    /// Bytes of the current packet that have not passed yet.
    remaining: usize,
    /// Whether the next packet continues the current one.
    continued: bool,
}

impl Response {
    /// Returns the state before the first packet of the response to `command`.
    pub(super) fn to(command: &[u8], capabilities: Capabilities) -> Self {
        let expect = match command.first().copied() {
            Some(com::QUIT | com::SEND_LONG_DATA | com::CLOSE) => Expect::Nothing,
            Some(com::FIELD_LIST | com::FETCH | com::BINLOG_DUMP | com::BINLOG_DUMP_GTID) => Expect::Rows,
            Some(com::STATISTICS) => Expect::Last(1),
            Some(com::PREPARE) => Expect::Prepared,
            _ => Expect::Result,
        };

        Self {
            expect,
            outcome: Outcome::default(),
            statement_id: 0,
            sequence_shift: 0,
            deprecate_eof: capabilities.contains(Capabilities::CLIENT_DEPRECATE_EOF),
            answers_reset: command.first() == Some(&com::RESET),
            has_out_parameters: false,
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
        let mut scanned = 0;
        loop {
            // Skip as much of the current packet as has arrived.
            let skipped = self.remaining.min(bytes.len() - scanned);
            scanned += skipped;
            self.remaining -= skipped;

            if self.is_paused() {
                return Ok(scanned);
            }
            let Some((mut length, sequence)) = wire::header(&bytes[scanned..]) else {
                return Ok(scanned);
            };
            let payload_start = scanned + HEADER;

            // Rows are streamed. Any other packet must be complete, because it is parsed and may be rewritten.
            let is_streamed = self.continued || self.is_row(length, &bytes[payload_start..]);
            if !is_streamed {
                let payload_end = payload_start + length;
                let Some(mut payload) = bytes.get(payload_start..payload_end).map(Vec::from) else {
                    return Ok(scanned);
                };
                self.expect = self
                    .process_packet(&mut payload, reports)
                    .ok_or_else(|| wire::malformed("response"))?;
                length = payload.len();
                bytes.splice(payload_start..payload_end, payload);
            }

            let header = wire::encode_header(length, sequence.wrapping_add(self.sequence_shift));
            bytes[scanned..payload_start].copy_from_slice(&header);
            self.remaining = HEADER + length;
            self.continued = length == MAX_PAYLOAD;
        }
    }

    /// Returns whether a payload of `length` bytes is known to be a row. `received` has the bytes after its header.
    fn is_row(&self, length: usize, received: &[u8]) -> bool {
        if self.expect != Expect::Rows || length == 0 {
            return false;
        }
        // A row begins with the byte of an EOF packet only if it has 16 MB or more.
        received
            .first()
            .is_some_and(|first| *first < EOF || length == MAX_PAYLOAD)
    }

    /// Records a packet in the outcome, and rewrites it for the client. Returns what follows it, or `None` if it is
    /// malformed or unexpected.
    pub(super) fn process_packet(&mut self, payload: &mut Vec<u8>, reports: &mut Reports) -> Option<Expect> {
        let marker = *payload.first()?;
        match (self.expect, marker) {
            (_, ERR) => self.process_error(payload),

            (Expect::Result, OK) => self.process_ok(payload, reports),
            (Expect::Result, LOCAL_INFILE) => Some(Expect::Upload),
            // With `CLIENT_DEPRECATE_EOF`, this marker begins an OK packet.
            (Expect::Result | Expect::Rows, EOF) if self.deprecate_eof => self.process_ok(payload, reports),
            (Expect::Result | Expect::Rows, EOF) => self.process_eof(payload),
            (Expect::Result, _) => ParseBuf(payload).checked_eat_lenenc_int().map(Expect::Columns),

            (Expect::Columns(1), _) if !self.deprecate_eof => Some(Expect::ColumnsEnd),
            (Expect::Columns(1) | Expect::Rows, _) => Some(Expect::Rows),
            (Expect::Columns(count), _) => count.checked_sub(1).map(Expect::Columns),
            (Expect::ColumnsEnd, EOF) => self.process_columns_end(payload),

            (Expect::Prepared, OK) => self.process_prepared(payload),
            (Expect::Last(count), _) => Some(expect_last(count - 1)),
            (Expect::ColumnsEnd | Expect::Prepared | Expect::Upload | Expect::Nothing, _) => None,
        }
    }

    /// Processes an error packet, which ends the response.
    fn process_error(&mut self, payload: &[u8]) -> Option<Expect> {
        const READ_ONLY_OPTION: &[u8] = b"-read-only";

        let mut buf = ParseBuf(&payload[1..]);
        let code = buf.checked_eat_u16_le()?;
        let message = buf.0;
        self.outcome.error = Some(code);

        // Other options give this error too. Each language's message names the option.
        let is_read_only_error = code == OPTION_PREVENTS_STATEMENT
            && message
                .windows(READ_ONLY_OPTION.len())
                .any(|text| text == READ_ONLY_OPTION);
        let is_whole_response = self.expect == Expect::Result && self.outcome.completed == 0;
        self.outcome.is_refusal = is_read_only_error && is_whole_response;
        Some(Expect::Nothing)
    }

    /// Processes an OK packet, which ends a result. Removes the reports that the client has not asked for.
    fn process_ok(&mut self, payload: &mut Vec<u8>, reports: &mut Reports) -> Option<Expect> {
        let mut buf = ParseBuf(&payload[1..]);
        let _affected_rows = buf.checked_eat_lenenc_int()?;
        let _last_insert_id = buf.checked_eat_lenenc_int()?;

        let status_offset = payload.len() - buf.len();
        let status_bits = buf.checked_eat_u16_le()?;
        // A stored program's handler ends a result with a short packet (observed on 9.7).
        let mut warnings = buf.checked_eat_u16_le().unwrap_or(0);

        // `COM_STMT_RESET` counts no warnings, but a ping that stands in for it repeats the last count.
        if self.answers_reset {
            warnings = 0;
        }

        let status = StatusFlags::from_bits_truncate(status_bits);
        if status.contains(StatusFlags::SERVER_SESSION_STATE_CHANGED) {
            let message = buf.checked_eat_lenenc_str()?;
            let client_reports = reports.record(buf.checked_eat_lenenc_str()?)?;
            let tail = encode_ok_tail(status_bits, warnings, message, &client_reports);
            payload.splice(status_offset.., tail);
        } else if self.answers_reset {
            payload.splice(status_offset.., encode_ok_tail(status_bits, warnings, &[], &[]));
        }
        Some(self.end_result(status, warnings))
    }

    /// Processes an EOF packet that ends a result. Like an OK packet, it may be short.
    fn process_eof(&mut self, payload: &[u8]) -> Option<Expect> {
        let mut buf = ParseBuf(&payload[1..]);
        let warnings = buf.checked_eat_u16_le()?;
        let mut status = StatusFlags::from_bits_truncate(buf.checked_eat_u16_le().unwrap_or(0));

        // The result of the `CALL` follows its OUT parameters, but only their first EOF packet says so.
        if std::mem::take(&mut self.has_out_parameters) {
            status.insert(StatusFlags::SERVER_MORE_RESULTS_EXISTS);
        }
        Some(self.end_result(status, warnings))
    }

    /// Processes the EOF packet after the columns. With a cursor it ends the result, and the client fetches the rows.
    fn process_columns_end(&mut self, payload: &[u8]) -> Option<Expect> {
        let mut buf = ParseBuf(&payload[1..]);
        let warnings = buf.checked_eat_u16_le()?;
        let status = StatusFlags::from_bits_truncate(buf.checked_eat_u16_le()?);

        if status.contains(StatusFlags::SERVER_STATUS_CURSOR_EXISTS) {
            return Some(self.end_result(status, warnings));
        }

        self.has_out_parameters = status.contains(StatusFlags::SERVER_PS_OUT_PARAMS);
        Some(Expect::Rows)
    }

    /// Processes the reply to `COM_STMT_PREPARE`, and replaces the server's statement id by the router's.
    fn process_prepared(&mut self, payload: &mut [u8]) -> Option<Expect> {
        let mut buf = ParseBuf(&payload[1..]);
        let server_id = buf.checked_eat_u32_le()?;
        let columns = buf.checked_eat_u16_le()?;
        let parameters = buf.checked_eat_u16_le()?;
        let _filler = buf.checked_eat_u8();

        self.outcome.warnings = buf.checked_eat_u16_le().unwrap_or(0);
        self.outcome.prepared = Some((server_id, parameters));
        payload[wire::STATEMENT_ID].copy_from_slice(&self.statement_id.to_le_bytes());

        let packets = self.definition_packets(columns) + self.definition_packets(parameters);
        Some(expect_last(packets))
    }

    /// Returns the number of packets that define `count` columns or parameters.
    fn definition_packets(&self, count: u16) -> u32 {
        let ends_with_eof = count > 0 && !self.deprecate_eof;
        u32::from(count) + u32::from(ends_with_eof)
    }

    /// Records a result that has ended without an error. Returns what follows it.
    fn end_result(&mut self, status: StatusFlags, warnings: u16) -> Expect {
        self.outcome.status = Some(status);
        self.outcome.warnings = warnings;
        self.outcome.completed += 1;

        if status.contains(StatusFlags::SERVER_MORE_RESULTS_EXISTS) {
            Expect::Result
        } else {
            Expect::Nothing
        }
    }
}

/// Encodes an OK packet from its status flags onward. Empty fields at its end are omitted.
fn encode_ok_tail(mut status_bits: u16, warnings: u16, message: &[u8], reports: &[u8]) -> Vec<u8> {
    if reports.is_empty() {
        status_bits &= !StatusFlags::SERVER_SESSION_STATE_CHANGED.bits();
    }

    let mut tail = [status_bits.to_le_bytes(), warnings.to_le_bytes()].concat();
    if !reports.is_empty() {
        tail.put_lenenc_str(message);
        tail.put_lenenc_str(reports);
    } else if !message.is_empty() {
        tail.put_lenenc_str(message);
    }
    tail
}

/// Returns the state of a response that ends after this many more packets.
fn expect_last(packets: u32) -> Expect {
    if packets == 0 {
        Expect::Nothing
    } else {
        Expect::Last(packets)
    }
}
