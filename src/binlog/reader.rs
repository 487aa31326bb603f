//! Reads binlog events sequentially and verifies their checksums.

use std::io::{self, Read};

use crc32fast::Hasher;

use super::event::{
    BinlogError, Body, CHECKSUM, Event, HEADER, Header, MAGIC, MAX_BODY_BYTES, Visitor, kind, read_body,
};
use super::payload;

/// The magic number of an encrypted binlog file.
const ENCRYPTED: [u8; 4] = [0xfd, b'b', b'i', b'n'];

/// Size limit of a previous-GTIDs event, which is only useful in full. One million intervals fit. Unit: bytes.
const MAX_PREVIOUS_GTIDS: usize = 16 << 20;

/// Reads the events in the first `length` bytes of a file.
pub(super) struct Events<R> {
    file: R,
    /// The offset of the next event.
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
        if length < MAGIC.len() as u64 {
            return Err(BinlogError::NotBinlog);
        }

        let mut magic = [0; MAGIC.len()];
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
        let Some(header) = self.read_header()? else {
            return Ok(None);
        };

        let mut hasher = Hasher::new();
        hasher.update(&header.checksummed_bytes());
        let body = self.read_hashed_body(&header, &mut hasher, visit)?;
        if self.checksums {
            self.verify_checksum(hasher.finalize())?;
        }

        let event = Event {
            at: self.at,
            kind: header.kind(),
            length: header.event_length(),
            flags: header.flags(),
            body: body.bytes,
            truncated: body.truncated,
        };
        self.at = event.end();
        Ok(Some(event))
    }

    /// Reads and validates the next event's header. Returns `None` if the file ends before that event does.
    fn read_header(&mut self) -> Result<Option<Header>, BinlogError> {
        let remaining = self.length - self.at;
        if remaining < HEADER as u64 {
            return Ok(None);
        }

        let header = Header::read(&mut self.file)?;
        let length = header.event_length();
        if length < self.framing_length() {
            return Err(self.malformed("the event is shorter than its header"));
        }

        // Compare the low 32 bits, since a file can exceed 4 GiB. Check torn events too, to tell them from garbage.
        let expected_end = (self.at + length) & u64::from(u32::MAX);
        if header.end_position() != expected_end {
            return Err(self.malformed("end_log_pos does not match the event's position"));
        }

        if length > remaining {
            return Ok(None);
        }
        Ok(Some(header))
    }

    /// Reads the body that follows `header`, and adds all of it to `hasher`. If there is a visitor, a compressed
    /// transaction is passed to it and not kept.
    fn read_hashed_body(
        &mut self,
        header: &Header,
        hasher: &mut Hasher,
        visit: Option<Visitor<'_>>,
    ) -> Result<Body, BinlogError> {
        let body_length = header.event_length() - self.framing_length();
        let mut reader = Hashing {
            reader: &mut self.file,
            hasher,
        };

        if header.kind() == kind::TRANSACTION_PAYLOAD
            && let Some(visit) = visit
        {
            let mut compressed = reader.take(body_length);
            payload::unpack(&mut compressed, self.at, header.event_length(), visit)?;

            let unread_bytes = compressed.limit();
            if unread_bytes > 0 {
                return Err(self.malformed("data follows the compressed transaction"));
            }
            return Ok(Body {
                bytes: Vec::new(),
                truncated: true,
            });
        }

        let limit = match header.kind() {
            kind::PREVIOUS_GTIDS => MAX_PREVIOUS_GTIDS,
            _ => MAX_BODY_BYTES,
        };
        Ok(read_body(&mut reader, body_length, limit)?)
    }

    /// Reads the checksum at the end of an event, and fails unless it equals `computed`.
    fn verify_checksum(&mut self, computed: u32) -> Result<(), BinlogError> {
        let mut stored = [0; CHECKSUM];
        self.file.read_exact(&mut stored)?;

        if u32::from_le_bytes(stored) != computed {
            return Err(BinlogError::Checksum { at: self.at });
        }
        Ok(())
    }

    /// Returns how many bytes of each event are not its body.
    fn framing_length(&self) -> u64 {
        let checksum_length = if self.checksums { CHECKSUM } else { 0 };
        (HEADER + checksum_length) as u64
    }

    fn malformed(&self, why: &'static str) -> BinlogError {
        BinlogError::Malformed { at: self.at, why }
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
