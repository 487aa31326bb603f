//! Tests of the protocol without a server. `tests/live/sessions.rs` and `tests/drivers` use real ones.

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
    if capabilities == MODERN { vec![EOF, 0, 0, status, 0, 0, 0] } else { vec![EOF, 0, 0, status, 0] }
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
    let mut bytes = Vec::new();
    payloads.iter().fold(1, |sequence, payload| wire::frame(&mut bytes, sequence, payload));
    bytes
}
