//! Reads binlog events sequentially. Layout: MySQL's `libs/mysql/binlog/event`. Integers are little-endian.

use std::io::{self, Read};

use crc32fast::Hasher;

use super::payload;

/// The magic number of a binlog file.
pub const MAGIC: [u8; 4] = [0xfe, b'b', b'i', b'n'];
/// The magic number of an encrypted binlog file.
const ENCRYPTED: [u8; 4] = [0xfd, b'b', b'i', b'n'];
/// Size in bytes of the common header: timestamp, type, server id, length, end position, flags.
pub const HEADER: usize = 19;
/// Size in bytes of the checksum after each event.
pub const CHECKSUM: usize = 4;
/// Maximum body bytes kept in memory. The rest is only checksummed.
pub const KEPT: usize = 1 << 20;
/// Size limit of a previous-GTIDs event, which is only useful in full. One million intervals fit. Unit: bytes.
const MAX_PREVIOUS_GTIDS: usize = 16 << 20;

/// Receives the events inside a compressed transaction.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Event) -> Result<(), Fault>;

/// Event types that matter here.
pub mod kind {
    /// A statement, including `BEGIN`, `COMMIT` and DDL.
    pub const QUERY: u8 = 2;
    /// The server shut down cleanly.
    pub const STOP: u8 = 3;
    /// The log continues in the next file.
    pub const ROTATE: u8 = 4;
    /// The first event.
    pub const FORMAT_DESCRIPTION: u8 = 15;
    /// Identifies the table of the following row events.
    pub const TABLE_MAP: u8 = 19;
    /// The statement text, before its row events.
    pub const ROWS_QUERY: u8 = 29;
    /// The commit of a transactional engine.
    pub const XID: u8 = 16;
    /// Row events: write, update and delete.
    pub const ROWS: [u8; 3] = [30, 31, 32];
    /// The GTID that a transaction begins with.
    pub const GTID: u8 = 33;
    /// Starts a transaction without a GTID (`gtid_mode` was not ON).
    pub const ANONYMOUS_GTID: u8 = 34;
    /// The GTIDs in earlier files.
    pub const PREVIOUS_GTIDS: u8 = 35;
    /// `XA PREPARE`.
    pub const XA_PREPARE: u8 = 38;
    /// A compressed transaction.
    pub const TRANSACTION_PAYLOAD: u8 = 40;
    /// A GTID with a tag, since 8.3.
    pub const GTID_TAGGED: u8 = 42;
    /// Events inside a transaction: statement context, statement text, table maps, rows (v1, v2 and partial updates),
    /// and the file blocks of a statement-based `LOAD DATA`.
    pub const WITHIN: [u8; 16] = [5, 9, 11, 13, 14, 17, 18, 19, 23, 24, 25, 29, 30, 31, 32, 39];
}

/// An error reading or parsing a binlog.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// An I/O error.
    #[error("cannot read the binlog: {0}")]
    Io(#[from] io::Error),
    /// The file is not a binlog.
    #[error("not a binlog file")]
    NoBinaryLog,
    /// `binlog_encryption`.
    #[error("the binlog is encrypted (binlog_encryption)")]
    Encrypted,
    /// `binlog_checksum=NONE`.
    #[error("the binlog has no checksums (binlog_checksum)")]
    NoChecksums,
    /// A checksum mismatch.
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
        /// What is wrong.
        why: &'static str,
    },
    /// An unsupported event type.
    #[error("unsupported event type {kind} at offset {at}")]
    Unknown {
        /// Where the event begins.
        at: u64,
        /// Its type.
        kind: u8,
    },
    /// The transaction limit was exceeded.
    #[error("more than {0} transactions would be rewound")]
    TooMany(usize),
    /// The caller cancelled the scan.
    #[error("the scan was cancelled")]
    Late,
}

/// A complete event. Its checksum, if any, has been verified.
#[derive(Debug)]
pub struct Event {
    /// The start offset.
    pub at: u64,
    /// The event type.
    pub kind: u8,
    /// The total length in bytes.
    pub length: u64,
    /// The flags of its header.
    pub flags: u16,
    /// The body without the checksum, normally truncated to [`KEPT`] bytes.
    pub body: Vec<u8>,
    /// Whether `body` is truncated.
    pub long: bool,
}

impl Event {
    /// Returns the offset of the next event.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.at + self.length
    }
}

/// The result of reading the next event.
#[derive(Debug)]
pub enum Next {
    /// A complete event.
    Event(Event),
    /// An event truncated by the end of the file.
    Torn,
    /// The end of the file.
    End,
}

/// Reads the events in the first `length` bytes of a file.
pub struct Events<R> {
    file: R,
    at: u64,
    length: u64,
    /// Whether events have checksums. The first event always has one.
    checksums: bool,
}

impl<R: Read> Events<R> {
    /// Reads and checks the magic number.
    ///
    /// # Errors
    /// The file is unreadable, encrypted or not a binlog.
    pub fn open(mut file: R, length: u64) -> Result<Self, Fault> {
        let mut magic = [0; MAGIC.len()];
        if length < MAGIC.len() as u64 {
            return Err(Fault::NoBinaryLog);
        }
        file.read_exact(&mut magic)?;
        match magic {
            MAGIC => Ok(Self { file, at: MAGIC.len() as u64, length, checksums: true }),
            ENCRYPTED => Err(Fault::Encrypted),
            _ => Err(Fault::NoBinaryLog),
        }
    }

    /// The events from here on have no checksums.
    pub(super) fn without_checksums(&mut self) {
        self.checksums = false;
    }

    /// Reads the next event. One that extends past the end of the file is [`Next::Torn`].
    ///
    /// # Errors
    /// An I/O error, an invalid header or a checksum mismatch.
    pub fn read_next(&mut self) -> Result<Next, Fault> {
        self.read_unpacking(None)
    }

    /// Like [`Self::read_next`], but passes the contents of a compressed transaction to `visit` instead of keeping
    /// the body. The checksum is verified last, so what `visit` saw is valid only if this returns `Ok`.
    pub(super) fn read_unpacking(&mut self, visit: Option<Visitor<'_>>) -> Result<Next, Fault> {
        let (at, left) = (self.at, self.length - self.at);
        if left == 0 {
            return Ok(Next::End);
        }
        if left < HEADER as u64 {
            return Ok(Next::Torn);
        }
        let malformed = |why| Fault::Malformed { at, why };
        let mut header = [0; HEADER];
        self.file.read_exact(&mut header)?;
        let length = u64::from(number32(&header, 9));
        let frame = (HEADER + if self.checksums { CHECKSUM } else { 0 }) as u64;
        if length < frame {
            return Err(malformed("the event is shorter than its header"));
        }
        // Compare the low 32 bits, since a file can exceed 4 GiB. Check torn events too, to tell them from garbage.
        if number32(&header, 13) != u32::try_from((at + length) & u64::from(u32::MAX)).unwrap_or(0) {
            return Err(malformed("end_log_pos does not match the event's position"));
        }
        if length > left {
            return Ok(Next::Torn);
        }
        let (kind, flags) = (header[4], u16::from_le_bytes([header[17], header[18]]));
        let mut hasher = Hasher::new();
        // MySQL clears the in-use flag in place on close, so the checksum treats it as cleared.
        if kind == kind::FORMAT_DESCRIPTION {
            header[17] &= !1;
        }
        hasher.update(&header);
        let mut reader = Hashing { reader: &mut self.file, hasher: &mut hasher };
        let (body, long) = match (kind, visit) {
            (kind::TRANSACTION_PAYLOAD, Some(visit)) => {
                let mut body = reader.take(length - frame);
                payload::unpack(&mut body, at, length, visit)?;
                if body.limit() > 0 {
                    return Err(malformed("data follows the compressed transaction"));
                }
                (Vec::new(), true)
            }
            (kind::PREVIOUS_GTIDS, _) => read_body(&mut reader, length - frame, MAX_PREVIOUS_GTIDS)?,
            _ => read_body(&mut reader, length - frame, KEPT)?,
        };
        if self.checksums {
            let mut checksum = [0; CHECKSUM];
            self.file.read_exact(&mut checksum)?;
            if u32::from_le_bytes(checksum) != hasher.finalize() {
                return Err(Fault::Checksum { at });
            }
        }
        self.at += length;
        Ok(Next::Event(Event { at, kind, length, flags, body, long }))
    }
}

/// Adds every byte that is read to a checksum.
struct Hashing<'a, R> {
    reader: &'a mut R,
    hasher: &'a mut Hasher,
}

impl<R: Read> Read for Hashing<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

/// Consumes `length` bytes. Returns the first `limit` of them, and whether there were more.
pub(super) fn read_body(reader: &mut impl Read, length: u64, limit: usize) -> io::Result<(Vec<u8>, bool)> {
    let mut body = vec![0; usize::try_from(length).unwrap_or(limit).min(limit)];
    reader.read_exact(&mut body)?;
    let rest = length - body.len() as u64;
    if rest > 0 && io::copy(&mut reader.take(rest), &mut io::sink())? < rest {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((body, rest > 0))
}

pub(super) fn number32(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..at + 4).and_then(|part| part.try_into().ok()).map_or(0, u32::from_le_bytes)
}
