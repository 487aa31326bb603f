//! A client that stops reading, so that mysqld shows it inside a command that was denied.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// `COM_BINLOG_DUMP` from position 4, as server 77.
pub const BINLOG_DUMP: &[u8] = b"\x12\x04\0\0\0\0\0\x4d\0\0\0";
/// `COM_DAEMON`, which only the server's own threads may use.
pub const DAEMON: &[u8] = b"\x1d";

/// Returns the `COM_QUERY` for `sql`.
pub fn query(sql: &str) -> Vec<u8> {
    [b"\x03", sql.as_bytes()].concat()
}

/// Logs in as `user`, who has no password, and runs `statements`. Then repeats `command` without reading the replies,
/// until mysqld blocks in sending one. The session ends when the result is dropped.
pub fn stall(socket: &Path, user: &str, statements: &[&str], command: &[u8]) -> UnixStream {
    // PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH; the packet limit; utf8mb4.
    const HEADER: &[u8] = b"\x00\x82\x08\x00\0\0\0\x01\x2d";
    const RESERVED: [u8; 23] = [0; 23];

    let mut stream = UnixStream::connect(socket).expect("mysqld listens");
    let _greeting = receive(&mut stream);
    let login = [HEADER, &RESERVED, user.as_bytes(), b"\0\0caching_sha2_password\0"].concat();
    send_expecting_ok(&mut stream, &packet(1, &login));

    for sql in statements {
        send_expecting_ok(&mut stream, &packet(0, &query(sql)));
    }

    stream.set_nonblocking(true).expect("the socket is open");
    let sent = stream
        .write(&packet(0, command).repeat(5000))
        .expect("the buffer is empty");
    assert!(
        sent > 1000 * command.len(),
        "too few commands to fill the buffer with replies"
    );
    stream
}

/// Frames a payload of less than 16 MB.
pub fn packet(sequence: u8, payload: &[u8]) -> Vec<u8> {
    [&payload.len().to_le_bytes()[..3], &[sequence], payload].concat()
}

/// Sends a packet, and panics unless the reply is an OK packet.
fn send_expecting_ok(stream: &mut UnixStream, packet: &[u8]) {
    stream.write_all(packet).expect("mysqld reads");
    let reply = receive(stream);
    assert_eq!(reply[0], 0, "{}", String::from_utf8_lossy(&reply));
}

/// Reads a packet of less than 64 kB, and returns its payload.
fn receive(stream: &mut UnixStream) -> Vec<u8> {
    let mut header = [0; 4];
    stream.read_exact(&mut header).expect("mysqld replies");

    let length = u16::from_le_bytes([header[0], header[1]]);
    let mut payload = vec![0; usize::from(length)];
    stream.read_exact(&mut payload).expect("mysqld replies");
    payload
}
