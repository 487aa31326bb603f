//! TCP ports for the servers that tests start.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

/// Stay below the ephemeral range (`net.ipv4.ip_local_port_range`, from 32768). An outgoing connection could otherwise
/// take the port before the server binds it.
const FIRST: u32 = 10_000;
const MANY: u32 = 22_000;

/// Returns a free port that no other test in this process gets.
pub fn free() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        // Concurrent test processes start at different offsets.
        let next = std::process::id().wrapping_mul(613).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + next % MANY).expect("below 32000");
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
