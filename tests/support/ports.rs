//! TCP ports for the servers that tests start.

use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Stay below the ephemeral range (`net.ipv4.ip_local_port_range`, from 32768). An outgoing connection could otherwise
/// take the port before the server binds it.
const PORTS: Range<u16> = 14_000..32_000;

/// Returns a free port that no other test gets while this process runs.
pub fn free() -> u16 {
    for port in PORTS {
        // The kernel keeps the name of an abstract socket unique, and releases it when the process ends.
        let name = SocketAddr::from_abstract_name(format!("mysql-ha-test-port-{port}")).expect("the name is short");
        let Ok(reservation) = UnixDatagram::bind_addr(&name) else {
            continue;
        };

        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            std::mem::forget(reservation);
            return port;
        }
    }
    panic!("no port in {PORTS:?} is free");
}
