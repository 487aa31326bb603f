//! TCP ports for the servers that tests start.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

/// Ports below those that the system hands out by itself (`net.ipv4.ip_local_port_range`, 32768 on): one of those could be
/// somebody's outgoing connection a moment later, and the server that was to have it would not start.
const FIRST: u32 = 10_000;
const MANY: u32 = 22_000;

/// One that nobody listens on, and that no other test of this process gets.
pub fn free() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        // Test programs that run at the same time begin apart from each other.
        let next = std::process::id().wrapping_mul(613).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = u16::try_from(FIRST + next % MANY).expect("below 32000");
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
