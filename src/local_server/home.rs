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

/// Returns whether this host has the address `ip`. It is assumed to, unless the kernel says that it does not.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    match UdpSocket::bind((ip, 0)) {
        Ok(_) => true,
        Err(error) => error.kind() != std::io::ErrorKind::AddrNotAvailable,
    }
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

    // Debian gives the host's own name a loopback address.
    let is_only_loopback = addresses.iter().all(|address| address.ip().is_loopback());
    let ip = if is_only_loopback {
        own_ip_towards_zookeeper(config)
    } else {
        own_ip(&addresses)
    };

    let file = store::home(&config.state_dir);
    let result = match ip {
        Some(ip) => file.write(&Home { advertise, ip }),
        None => file.remove().map(drop),
    };
    if let Err(error) = result {
        debug!(%error, "cannot record this host's address");
    }
}

/// Returns the address from which this host reaches ZooKeeper, or `None` if there is none besides loopback.
fn own_ip_towards_zookeeper(config: &Config) -> Option<IpAddr> {
    let mut sources = Vec::new();
    for host in config.zookeeper.hosts.iter() {
        let peers = resolve(&host.to_string()).unwrap_or_default();
        sources.extend(peers.into_iter().filter_map(source_address));
    }
    own_ip(&sources)
}

/// Returns the local address of the IPv4 route to `peer`, if there is one. Connecting a UDP socket sends nothing.
fn source_address(peer: SocketAddr) -> Option<SocketAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok()
}
