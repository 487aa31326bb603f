//! Tests of the protocol without a server. `tests/live`, `tests/run moves` and `tests/run drivers` use real ones.

mod fuzz;
mod responses;
mod statements;

use super::wire::{self, Capabilities, EOF, OK};

const MODERN: Capabilities = Capabilities::CLIENT_DEPRECATE_EOF.union(Capabilities::CLIENT_QUERY_ATTRIBUTES);
const CLASSIC: Capabilities = Capabilities::empty();

const COLUMN: &[u8] = b"\x03def\0\0\0\x01v\0\x0c\x3f\0\x01\0\0\0\x08\0\0\0\0\0";
const DEADLOCK: &[u8] = b"\xff\xbd\x04#40001Deadlock";

fn ok(status: u8) -> Vec<u8> {
    vec![OK, 0, 0, status, 0, 0, 0]
}

/// The packet that ends the rows.
fn end(capabilities: Capabilities, status: u8) -> Vec<u8> {
    if capabilities == MODERN {
        vec![EOF, 0, 0, status, 0, 0, 0]
    } else {
        vec![EOF, 0, 0, status, 0]
    }
}

/// The payloads of a result set with one column.
fn result_set(capabilities: Capabilities, rows: &[&[u8]], status: u8) -> Vec<Vec<u8>> {
    let mut payloads = vec![vec![1], COLUMN.to_vec()];
    payloads.extend((capabilities == CLASSIC).then(|| end(CLASSIC, 0)));
    payloads.extend(rows.iter().map(|row| row.to_vec()));
    payloads.push(end(capabilities, status));
    payloads
}

fn framed(payloads: &[Vec<u8>]) -> Vec<u8> {
    let mut sequence = 1;
    let frame = |payload: &Vec<u8>| {
        let packets;
        (packets, sequence) = wire::frame(sequence, payload);
        packets
    };
    payloads.iter().flat_map(frame).collect()
}

/// An OK packet that reports a system variable and a schema.
fn reporting(message: &[u8]) -> Vec<u8> {
    [
        b"\0\0\0\x02\x40\0\0",
        &[message.len() as u8][..],
        message,
        b"\x0a\0\x04\x01a\x011\x01\x02\x01s",
    ]
    .concat()
}
