//! Streams the events of a compressed transaction (`binlog_transaction_compression`).
//!
//! Layout: MySQL's source, `libs/mysql/binlog/event/codecs/binary.cpp`. Type-length-value fields are followed by one
//! zstd frame. The events in the frame have neither checksums nor file positions.

use std::io::{self, Read};

use ruzstd::decoding::StreamingDecoder;

use super::event::{BinlogError, Event, HEADER, MAX_BODY_BYTES, Visitor, read_body, read_u32};

const END_OF_FIELDS: u64 = 0;
const COMPRESSION_TYPE: u64 = 2;
const UNCOMPRESSED_SIZE: u64 = 3;
const ZSTD: u64 = 0;

/// Calls `visit` for each event in `body`. They all get the position `at` and `length` of the payload event.
///
/// Memory use is bounded by the zstd window: 2 MiB at MySQL's default level, 128 MiB at level 22.
pub(super) fn unpack(mut body: &mut dyn Read, at: u64, length: u64, visit: Visitor<'_>) -> Result<(), BinlogError> {
    let malformed = |why| BinlogError::Malformed { at, why };
    let (mut compression, mut size) = (None, None);
    loop {
        let field = packed_integer(body)?;
        if field == END_OF_FIELDS {
            break;
        }
        let field_length = packed_integer(body)?;
        let mut value = (&mut body).take(field_length);
        match field {
            COMPRESSION_TYPE => compression = Some(packed_integer(&mut value)?),
            UNCOMPRESSED_SIZE => size = Some(packed_integer(&mut value)?),
            _ => {}
        }
        io::copy(&mut value, &mut io::sink())?;
    }
    let (Some(ZSTD), Some(mut remaining)) = (compression, size) else {
        return Err(malformed("unsupported transaction compression"));
    };
    let mut events = StreamingDecoder::new(body).map_err(|_| malformed("invalid zstd frame"))?;
    while remaining > 0 {
        let mut header = [0; HEADER];
        events.read_exact(&mut header)?;
        let size = u64::from(read_u32(&header, 9));
        if !(HEADER as u64..=remaining).contains(&size) {
            return Err(malformed("a compressed event has an invalid length"));
        }
        remaining -= size;
        let (body, truncated) = read_body(&mut events, size - HEADER as u64, MAX_BODY_BYTES)?;
        let flags = u16::from_le_bytes([header[17], header[18]]);
        visit(&Event {
            at,
            kind: header[4],
            length,
            flags,
            body,
            truncated,
        })?;
    }
    if events.read(&mut [0])? > 0 {
        return Err(malformed("the compressed transaction is longer than its header says"));
    }
    Ok(())
}

/// Reads a length-encoded integer, as defined by the MySQL client/server protocol.
fn packed_integer(reader: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    reader.read_exact(&mut bytes[..1])?;
    let width = match bytes[0] {
        0..=250 => return Ok(u64::from(bytes[0])),
        252 => 2,
        253 => 3,
        254 => 8,
        _ => {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "invalid length-encoded integer",
            ));
        }
    };
    reader.read_exact(&mut bytes[..width])?;
    Ok(u64::from_le_bytes(bytes))
}
