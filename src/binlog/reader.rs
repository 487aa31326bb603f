//! Reads binlog events sequentially and verifies their checksums.

use std::io::{self, Read};

use crc32fast::Hasher;

use super::event::{BinlogError, CHECKSUM, Event, HEADER, MAGIC, MAX_BODY_BYTES, Visitor, kind, read_body, read_u32};
use super::payload;

/// The magic number of an encrypted binlog file.
const ENCRYPTED: [u8; 4] = [0xfd, b'b', b'i', b'n'];

/// Size limit of a previous-GTIDs event, which is only useful in full. One million intervals fit. Unit: bytes.
const MAX_PREVIOUS_GTIDS: usize = 16 << 20;

/// Reads the events in the first `length` bytes of a file.
pub(super) struct Events<R> {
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
    pub(super) fn open(mut file: R, length: u64) -> Result<Self, BinlogError> {
        let mut magic = [0; MAGIC.len()];
        if length < MAGIC.len() as u64 {
            return Err(BinlogError::NotBinlog);
        }
        file.read_exact(&mut magic)?;
        match magic {
            MAGIC => Ok(Self {
                file,
                at: MAGIC.len() as u64,
                length,
                checksums: true,
            }),
            ENCRYPTED => Err(BinlogError::Encrypted),
            _ => Err(BinlogError::NotBinlog),
        }
    }

    /// The events from here on have no checksums.
    pub(super) fn disable_checksums(&mut self) {
        self.checksums = false;
    }

    /// Reads the next event. Returns `None` at the end of the file, and for a torn event that extends past it.
    ///
    /// # Errors
    /// An I/O error, an invalid header or a checksum mismatch.
    pub(super) fn read_next(&mut self) -> Result<Option<Event>, BinlogError> {
        self.read_unpacking(None)
    }

    /// Like [`Self::read_next`], but passes the contents of a compressed transaction to `visit` instead of keeping
    /// the body. The checksum is verified last, so what `visit` saw is valid only if this returns `Ok`.
    pub(super) fn read_unpacking(&mut self, visit: Option<Visitor<'_>>) -> Result<Option<Event>, BinlogError> {
        let (at, remaining) = (self.at, self.length - self.at);
        if remaining < HEADER as u64 {
            return Ok(None);
        }
        let malformed = |why| BinlogError::Malformed { at, why };
        let mut header = [0; HEADER];
        self.file.read_exact(&mut header)?;
        let length = u64::from(read_u32(&header, 9));
        let frame = (HEADER + if self.checksums { CHECKSUM } else { 0 }) as u64;
        if length < frame {
            return Err(malformed("the event is shorter than its header"));
        }
        // Compare the low 32 bits, since a file can exceed 4 GiB. Check torn events too, to tell them from garbage.
        if read_u32(&header, 13) != u32::try_from((at + length) & u64::from(u32::MAX)).unwrap_or(0) {
            return Err(malformed("end_log_pos does not match the event's position"));
        }
        if length > remaining {
            return Ok(None);
        }
        let (kind, flags) = (header[4], u16::from_le_bytes([header[17], header[18]]));
        let mut hasher = Hasher::new();
        // MySQL clears the in-use flag in place on close, so the checksum treats it as cleared.
        if kind == kind::FORMAT_DESCRIPTION {
            header[17] &= !1;
        }
        hasher.update(&header);
        let mut reader = Hashing {
            reader: &mut self.file,
            hasher: &mut hasher,
        };
        let (body, truncated) = match (kind, visit) {
            (kind::TRANSACTION_PAYLOAD, Some(visit)) => {
                let mut body = reader.take(length - frame);
                payload::unpack(&mut body, at, length, visit)?;
                if body.limit() > 0 {
                    return Err(malformed("data follows the compressed transaction"));
                }
                (Vec::new(), true)
            }
            (kind::PREVIOUS_GTIDS, _) => read_body(&mut reader, length - frame, MAX_PREVIOUS_GTIDS)?,
            _ => read_body(&mut reader, length - frame, MAX_BODY_BYTES)?,
        };
        if self.checksums {
            let mut checksum = [0; CHECKSUM];
            self.file.read_exact(&mut checksum)?;
            if u32::from_le_bytes(checksum) != hasher.finalize() {
                return Err(BinlogError::Checksum { at });
            }
        }
        self.at += length;
        Ok(Some(Event {
            at,
            kind,
            length,
            flags,
            body,
            truncated,
        }))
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
