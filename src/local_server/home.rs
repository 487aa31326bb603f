//! Records the host's IP address. A copy of the host, such as a snapshot of the machine, has the same files, but on
//! the same network it must have another address.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

use tracing::debug;

use crate::config::Config;
use crate::store::{self, Home};

/// Returns the addresses of `host:port`, or `None` if the lookup fails.
pub(crate) fn resolve(address: &str) -> Option<Vec<SocketAddr>> {
    address.to_socket_addrs().ok().map(Iterator::collect)
}

pub(crate) fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Returns the first of `addresses` that only this host has.
pub(crate) fn own_ip(addresses: &[SocketAddr]) -> Option<IpAddr> {
    addresses
        .iter()
        .map(SocketAddr::ip)
        .find(|ip| !ip.is_loopback() && is_local(*ip))
}

/// Records this host's address in `state_dir`. Behind NAT it records none. Blocks on DNS and the disk.
pub(crate) fn record(config: &Config) {
    let advertise = config.mysql.advertise.to_string();
    let Some(addresses) = resolve(&advertise) else { return };
    // Debian gives the host's own name a loopback address. Connecting a UDP socket sends nothing.
    let source = |peer| {
        UdpSocket::bind("0.0.0.0:0")
            .and_then(|it| it.connect(peer).and(it.local_addr()))
            .ok()
    };
    let routed = || {
        let peers = config
            .zookeeper
            .hosts
            .iter()
            .filter_map(|host| resolve(&host.to_string()))
            .flatten();
        own_ip(&peers.filter_map(source).collect::<Vec<_>>())
    };
    let ip = if addresses.iter().all(|it| it.ip().is_loopback()) {
        routed()
    } else {
        own_ip(&addresses)
    };
    let file = store::home(&config.state_dir);
    if let Err(error) = ip.map_or_else(|| file.remove().map(drop), |ip| file.write(&Home { advertise, ip })) {
        debug!(%error, "cannot record this host's address");
    }
}
