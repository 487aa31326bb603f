//! Tells a member's host from a copy of it, such as a snapshot of the machine. The copy has the same files, but on the
//! same network it must have another IP address.

use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use tracing::debug;

use crate::config::Config;
use crate::store::{self, Home};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the addresses of `host:port`, or `None` if the lookup fails.
fn resolve(address: &str) -> Option<Vec<SocketAddr>> {
    address.to_socket_addrs().ok().map(Iterator::collect)
}

fn is_local(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Returns the first of `addresses` that only this host has.
fn own_ip(addresses: &[SocketAddr]) -> Option<IpAddr> {
    addresses.iter().map(SocketAddr::ip).find(|ip| !ip.is_loopback() && is_local(*ip))
}

/// Records this host's address in `state_dir`. Behind NAT it records none. Blocks on DNS and the disk.
pub(crate) fn record(config: &Config) {
    let advertise = config.mysql.advertise.to_string();
    let Some(addresses) = resolve(&advertise) else { return };
    // Debian gives the host's own name a loopback address. Connecting a UDP socket sends nothing.
    let source = |peer| UdpSocket::bind("0.0.0.0:0").and_then(|it| it.connect(peer).and(it.local_addr())).ok();
    let routed = || {
        let peers = config.zookeeper.hosts.iter().filter_map(|host| resolve(&host.to_string())).flatten();
        own_ip(&peers.filter_map(source).collect::<Vec<_>>())
    };
    let ip = if addresses.iter().all(|it| it.ip().is_loopback()) { routed() } else { own_ip(&addresses) };
    let file = store::home(&config.state_dir);
    if let Err(error) = ip.map_or_else(|| file.remove().map(drop), |ip| file.write(&Home { advertise, ip })) {
        debug!(%error, "cannot record this host's address");
    }
}

/// Returns the `mysql.advertise` of the host that wrote `state_dir`, if that is another one. Uses DNS only if this host
/// lacks the recorded IP address, as a restarted container does.
pub(crate) fn origin(config: &Config) -> Option<String> {
    let Home { advertise, ip } = store::home(&config.state_dir).try_read().ok()??;
    if is_local(ip) {
        return None;
    }
    let addresses = resolve(&advertise).unwrap_or_default();
    let is_elsewhere = match addresses.first().filter(|_| addresses.iter().all(|it| it.ip().is_loopback())) {
        // The name says nothing, and the member itself may have been renumbered.
        Some(own) => TcpStream::connect_timeout(&(ip, own.port()).into(), CONNECT_TIMEOUT).is_ok(),
        None => own_ip(&addresses).is_none(),
    };
    is_elsewhere.then_some(advertise)
}

/// Fails if the configuration came with a copy of another host, whose place in the cluster this one would take.
pub(crate) fn check(config: &Config) -> Result<(), String> {
    let Some(origin) = origin(config).filter(|it| *it == config.mysql.advertise.to_string()) else { return Ok(()) };
    Err(format!(
        "this host is a copy of {}, or has lost its IP address: {origin} no longer leads here; hint: if this is the \
         member itself, correct the network or mysql.advertise, or remove {}; hint: to start a new cluster from a \
         copy, run 'mysql-ha-agent init --cluster NAME --zookeeper HOSTS --bootstrap'",
        config.name,
        store::home(&config.state_dir).path().display()
    ))
}
