//! Events one by one. Layout: MySQL's source, `libs/mysql/binlog/event`; all numbers little-endian.

use std::io::{self, Read};

use crc32fast::Hasher;

use super::payload;

/// How a file begins.
pub const MAGIC: [u8; 4] = [0xfe, b'b', b'i', b'n'];
/// How an encrypted one begins.
const ENCRYPTED: [u8; 4] = [0xfd, b'b', b'i', b'n'];
/// The common header: when, type, server, length, end, flags.
pub const HEADER: usize = 19;
/// The checksum behind each event.
pub const CHECKSUM: usize = 4;
/// Of an event's body so much is kept; what is longer is read for its checksum alone.
pub const KEPT: usize = 1 << 20;
/// Size limit of a previous-GTIDs event, which is only useful in full. One million intervals fit. Unit: bytes.
const MAX_PREVIOUS_GTIDS: usize = 16 << 20;

/// Receives the events inside a compressed transaction.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&Event) -> Result<(), Fault>;

/// Event types that matter here.
pub mod kind {
    /// A statement, `BEGIN`, `COMMIT` or a definition.
    pub const QUERY: u8 = 2;
    /// The file was closed in an orderly way.
    pub const STOP: u8 = 3;
    /// The file was closed for the next one.
    pub const ROTATE: u8 = 4;
    /// The first event.
    pub const FORMAT_DESCRIPTION: u8 = 15;
    /// Which table the rows behind it belong to.
    pub const TABLE_MAP: u8 = 19;
    /// The statement as text, ahead of its rows.
    pub const ROWS_QUERY: u8 = 29;
    /// The commit of a transactional engine.
    pub const XID: u8 = 16;
    /// Rows of tables named before: written, changed, deleted.
    pub const ROWS: [u8; 3] = [30, 31, 32];
    /// The GTID that a transaction begins with.
    pub const GTID: u8 = 33;
    /// The same without a number (`gtid_mode` was not ON).
    pub const ANONYMOUS_GTID: u8 = 34;
    /// What stands in earlier files.
    pub const PREVIOUS_GTIDS: u8 = 35;
    /// `XA PREPARE`.
    pub const XA_PREPARE: u8 = 38;
    /// A compressed transaction.
    pub const TRANSACTION_PAYLOAD: u8 = 40;
    /// A GTID with a tag, since 8.3.
    pub const GTID_TAGGED: u8 = 42;
    /// What stands between a transaction's beginning and its end: values for the next statement, the statement as text, tables, rows
    /// (two generations, whole and in part), and the file blocks of a statement-based `LOAD DATA`.
    pub const WITHIN: [u8; 16] = [5, 9, 11, 13, 14, 17, 18, 19, 23, 24, 25, 29, 30, 31, 32, 39];
}

/// A file that is not understood.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The file system says no.
    #[error("cannot read the binlog: {0}")]
    Io(#[from] io::Error),
    /// Another kind of file.
    #[error("not a binlog file")]
    NoBinaryLog,
    /// `binlog_encryption`.
    #[error("the binlog is encrypted (binlog_encryption)")]
    Encrypted,
    /// `binlog_checksum=NONE`.
    #[error("the binlog has no checksums (binlog_checksum)")]
    NoChecksums,
    /// A checksum that is wrong.
    #[error("checksum mismatch in the event at offset {at}")]
    Checksum {
        /// Where the event begins.
        at: u64,
    },
    /// A length or an order that cannot be.
    #[error("unexpected event at offset {at}: {why}")]
    Malformed {
        /// Where the event begins.
        at: u64,
        /// What is wrong.
        why: &'static str,
    },
    /// A type that this program does not know.
    #[error("unsupported event type {kind} at offset {at}")]
    Unknown {
        /// Where the event begins.
        at: u64,
        /// Its type.
        kind: u8,
    },
    /// More than is kept in memory.
    #[error("more than {0} transactions would be rewound")]
    TooMany(usize),
    /// The caller cancelled the scan.
    #[error("the scan was cancelled")]
    Late,
}

/// An event that stands whole in the file, with a right checksum where the file has them.
#[derive(Debug)]
pub struct Event {
    /// Where it begins.
    pub at: u64,
    /// Its type.
    pub kind: u8,
    /// Its whole length.
    pub length: u64,
    /// The flags of its header.
    pub flags: u16,
    /// Its body without the checksum; of a long one the first [`KEPT`] bytes.
    pub body: Vec<u8>,
    /// The body is longer.
    pub long: bool,
}

impl Event {
    /// Where the next one begins.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.at + self.length
    }
}

/// What stands at a place.
#[derive(Debug)]
pub enum Next {
    /// A whole event.
    Event(Event),
    /// An event that the file's end cuts short.
    Torn,
    /// The file's end.
    End,
}

/// Reads a file from its beginning; `length` is what counts as its end.
pub struct Events<R> {
    file: R,
    at: u64,
    length: u64,
    /// Each event has one; the first has in any case.
    checksums: bool,
}

impl<R: Read> Events<R> {
    /// Begins with the magic.
    ///
    /// # Errors
    /// Another kind of file.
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

    /// The next event.
    ///
    /// # Errors
    /// A header that cannot be, or a wrong checksum. An event that ends behind the file's end is [`Next::Torn`].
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
        // The low half of it: a file can be longer than 4 GiB. A torn event has it too, so that garbage is not taken for one.
        if number32(&header, 13) != u32::try_from((at + length) & u64::from(u32::MAX)).unwrap_or(0) {
            return Err(malformed("end_log_pos does not match the event's position"));
        }
        if length > left {
            return Ok(Next::Torn);
        }
        let (kind, flags) = (header[4], u16::from_le_bytes([header[17], header[18]]));
        let mut hasher = Hasher::new();
        // The flag is cleared in place when the file is closed, so the checksum counts it as cleared.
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
