//! Binlog events and errors. Layout: MySQL's `libs/mysql/binlog/event`. Integers are little-endian.

use std::io::{self, Read};

/// The first bytes of an unencrypted binlog file.
pub const MAGIC: [u8; 4] = [0xfe, b'b', b'i', b'n'];
/// Size in bytes of the header of an encrypted file. Positions in the log do not count it.
pub(crate) const ENCRYPTION_HEADER: u64 = 512;
/// Size in bytes of the common header: timestamp, type, server id, length, end position, flags.
pub const HEADER: usize = 19;
/// Size in bytes of the checksum after each event.
pub const CHECKSUM: usize = 4;
/// Maximum body bytes kept in memory. The rest is only checksummed.
pub const MAX_BODY_BYTES: usize = 1 << 20;

/// Receives the events inside a compressed transaction.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Event) -> Result<(), BinlogError>;

/// Event types that matter here.
pub(crate) mod kind {
    /// A statement, including `BEGIN`, `COMMIT` and DDL.
    pub(crate) const QUERY: u8 = 2;
    /// The server shut down cleanly.
    pub(crate) const STOP: u8 = 3;
    /// The log continues in the next file.
    pub(crate) const ROTATE: u8 = 4;
    /// The first event.
    pub(crate) const FORMAT_DESCRIPTION: u8 = 15;
    /// Identifies the table of the following row events.
    pub(crate) const TABLE_MAP: u8 = 19;
    /// The statement text, before its row events.
    pub(crate) const ROWS_QUERY: u8 = 29;
    /// The commit of a transactional engine.
    pub(crate) const XID: u8 = 16;
    /// Row events: write, update and delete.
    pub(crate) const ROWS: [u8; 3] = [30, 31, 32];
    /// The GTID that a transaction begins with.
    pub(crate) const GTID: u8 = 33;
    /// Starts a transaction without a GTID (`gtid_mode` was not ON).
    pub(crate) const ANONYMOUS_GTID: u8 = 34;
    /// The GTIDs in earlier files.
    pub(crate) const PREVIOUS_GTIDS: u8 = 35;
    /// `XA PREPARE`.
    pub(crate) const XA_PREPARE: u8 = 38;
    /// A compressed transaction.
    pub(crate) const TRANSACTION_PAYLOAD: u8 = 40;
    /// A GTID with a tag, since 8.3.
    pub(crate) const GTID_TAGGED: u8 = 42;
    /// Events inside a transaction: statement context, statement text, table maps, rows (v1, v2 and partial updates),
    /// and the file blocks of a statement-based `LOAD DATA`.
    pub(crate) const WITHIN: [u8; 16] = [5, 9, 11, 13, 14, 17, 18, 19, 23, 24, 25, 29, 30, 31, 32, 39];
}

/// Why a binlog cannot be read or is not understood.
#[derive(Debug, thiserror::Error)]
pub enum BinlogError {
    #[error("cannot read the binlog: {0}")]
    Io(#[from] io::Error),
    #[error("not a binlog file")]
    NotBinlog,
    /// `binlog_encryption`.
    #[error("the binlog is encrypted (binlog_encryption)")]
    Encrypted,
    /// `binlog_checksum=NONE`.
    #[error("the binlog has no checksums (binlog_checksum)")]
    NoChecksums,
    #[error("checksum mismatch in the event at offset {at}")]
    Checksum {
        /// Where the event begins.
        at: u64,
    },
    /// An invalid or out-of-order event.
    #[error("unexpected event at offset {at}: {why}")]
    Malformed {
        /// Where the event begins.
        at: u64,
        why: &'static str,
    },
    #[error("unsupported event type {kind} at offset {at}")]
    Unknown {
        /// Where the event begins.
        at: u64,
        kind: u8,
    },
    #[error("more than {0} transactions would be rewound")]
    TooMany(usize),
    #[error("the scan was cancelled")]
    Cancelled,
}

/// The common header with which every event starts.
pub(super) struct Header([u8; HEADER]);

impl Header {
    const KIND_OFFSET: usize = 4;
    const LENGTH_OFFSET: usize = 9;
    const END_POSITION_OFFSET: usize = 13;
    const FLAGS_OFFSET: usize = 17;
    /// The in-use flag within the low byte of the flags.
    const IN_USE_BIT: u8 = 1;

    pub(super) fn read(reader: &mut impl Read) -> io::Result<Self> {
        let mut bytes = [0; HEADER];
        reader.read_exact(&mut bytes)?;
        Ok(Self(bytes))
    }

    pub(super) fn kind(&self) -> u8 {
        self.0[Self::KIND_OFFSET]
    }

    /// Returns the length of the whole event in bytes, including header and checksum.
    pub(super) fn event_length(&self) -> u64 {
        u64::from(read_u32(&self.0, Self::LENGTH_OFFSET))
    }

    /// Returns `end_log_pos`: the low 32 bits of the offset of the next event.
    pub(super) fn end_position(&self) -> u64 {
        u64::from(read_u32(&self.0, Self::END_POSITION_OFFSET))
    }

    pub(super) fn flags(&self) -> u16 {
        u16::from_le_bytes([self.0[Self::FLAGS_OFFSET], self.0[Self::FLAGS_OFFSET + 1]])
    }

    /// Returns the header's bytes as they enter the event's checksum.
    pub(super) fn checksummed_bytes(&self) -> [u8; HEADER] {
        let mut bytes = self.0;
        // MySQL clears the in-use flag in place on close, so the checksum treats it as cleared.
        if self.kind() == kind::FORMAT_DESCRIPTION {
            bytes[Self::FLAGS_OFFSET] &= !Self::IN_USE_BIT;
        }
        bytes
    }
}

/// A complete event. Its checksum, if any, has been verified.
#[derive(Debug)]
pub struct Event {
    /// The file offset at which the event begins.
    pub at: u64,
    /// The event type.
    pub kind: u8,
    /// The total length in bytes.
    pub length: u64,
    pub flags: u16,
    /// The body without the checksum, normally truncated to [`MAX_BODY_BYTES`] bytes.
    pub body: Vec<u8>,
    /// Whether `body` lacks a part of the event's body.
    pub truncated: bool,
}

impl Event {
    /// Returns the offset of the next event.
    pub fn end(&self) -> u64 {
        self.at + self.length
    }

    pub(super) fn malformed(&self, why: &'static str) -> BinlogError {
        BinlogError::Malformed { at: self.at, why }
    }
}

/// The part of an event's body that is kept in memory.
pub(super) struct Body {
    pub(super) bytes: Vec<u8>,
    /// Whether the body is longer than `bytes`.
    pub(super) truncated: bool,
}

/// Consumes a body of `length` bytes, and keeps the first `limit` of them.
pub(super) fn read_body(reader: &mut impl Read, length: u64, limit: usize) -> io::Result<Body> {
    let kept_length = usize::try_from(length).unwrap_or(limit).min(limit);
    let mut bytes = vec![0; kept_length];
    reader.read_exact(&mut bytes)?;

    let excess = length - kept_length as u64;
    let truncated = excess > 0;
    if truncated {
        let skipped = io::copy(&mut reader.take(excess), &mut io::sink())?;
        if skipped < excess {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    Ok(Body { bytes, truncated })
}

/// Returns the little-endian integer at offset `at`, or 0 if `bytes` is too short.
pub(super) fn read_u32(bytes: &[u8], at: usize) -> u32 {
    array(bytes, at).map_or(0, u32::from_le_bytes)
}

/// Returns the `N` bytes at offset `at`, or `None` if `bytes` is too short.
pub(super) fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}
