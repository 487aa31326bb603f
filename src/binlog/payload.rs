//! Streams the events of a compressed transaction (`binlog_transaction_compression`).
//!
//! Layout: MySQL's source, `libs/mysql/binlog/event/codecs/binary.cpp`. Type-length-value fields are followed by one
//! zstd frame. The events in the frame have neither checksums nor file positions.

use std::io::{self, Read};

use ruzstd::decoding::StreamingDecoder;

use super::event::{BinlogError, Event, HEADER, Header, MAX_BODY_BYTES, Visitor, read_body};

const END_OF_FIELDS: u64 = 0;
const COMPRESSION_TYPE: u64 = 2;
const UNCOMPRESSED_SIZE: u64 = 3;
const ZSTD: u64 = 0;

/// Calls `visit` for each event in `body`. They all get the position `at` and `length` of the payload event.
///
/// Memory use is bounded by the zstd window: 2 MiB at MySQL's default level, 128 MiB at level 22.
pub(super) fn unpack(body: &mut dyn Read, at: u64, length: u64, visit: Visitor<'_>) -> Result<(), BinlogError> {
    let malformed = |why| BinlogError::Malformed { at, why };

    let fields = read_fields(body)?;
    let mut remaining = match fields.uncompressed_size {
        Some(size) if fields.compression == Some(ZSTD) => size,
        _ => return Err(malformed("unsupported transaction compression")),
    };

    let mut events = StreamingDecoder::new(body).map_err(|_| malformed("invalid zstd frame"))?;
    while remaining > 0 {
        let header = Header::read(&mut events)?;
        let event_length = header.event_length();
        if event_length < HEADER as u64 || event_length > remaining {
            return Err(malformed("a compressed event has an invalid length"));
        }
        remaining -= event_length;

        let event_body = read_body(&mut events, event_length - HEADER as u64, MAX_BODY_BYTES)?;
        visit(&Event {
            at,
            kind: header.kind(),
            length,
            flags: header.flags(),
            body: event_body.bytes,
            truncated: event_body.truncated,
        })?;
    }

    let has_more = events.read(&mut [0])? > 0;
    if has_more {
        return Err(malformed("the compressed transaction is longer than its header says"));
    }
    Ok(())
}

/// The fields before the compressed data. Each is `None` if the payload lacks it.
#[derive(Default)]
struct Fields {
    compression: Option<u64>,
    uncompressed_size: Option<u64>,
}

/// Reads the type-length-value fields, and leaves `body` at the compressed data.
fn read_fields(mut body: &mut dyn Read) -> io::Result<Fields> {
    let mut fields = Fields::default();
    loop {
        let field_type = packed_integer(body)?;
        if field_type == END_OF_FIELDS {
            return Ok(fields);
        }

        let field_length = packed_integer(body)?;
        let mut value = (&mut body).take(field_length);
        match field_type {
            COMPRESSION_TYPE => fields.compression = Some(packed_integer(&mut value)?),
            UNCOMPRESSED_SIZE => fields.uncompressed_size = Some(packed_integer(&mut value)?),
            _ => {}
        }

        // Skip what is left of the value.
        io::copy(&mut value, &mut io::sink())?;
    }
}

/// Reads a length-encoded integer, as defined by the MySQL client/server protocol.
fn packed_integer(reader: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    reader.read_exact(&mut bytes[..1])?;

    // The first byte is either the value itself, or says how many bytes follow.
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
