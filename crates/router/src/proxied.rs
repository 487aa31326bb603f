//! Encodes the PROXY protocol v2 header, which tells a server the client's address.

use std::net::{IpAddr, SocketAddr};

const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, connection made on behalf of a client.
const PROXY: u8 = 0x21;
/// Version 2, connection to be treated as the router's own.
const LOCAL: u8 = 0x20;

// The values of the byte that gives the address family and the transport protocol.
const UNSPECIFIED: u8 = 0x00;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// Returns the header that starts a connection. `endpoints` is the client's source and destination address, or `None`
/// for a Unix socket.
pub(super) fn header(endpoints: Option<(SocketAddr, SocketAddr)>) -> Vec<u8> {
    let Some((source, destination)) = endpoints else {
        return [SIGNATURE, &[LOCAL, UNSPECIFIED, 0, 0]].concat();
    };

    let (family, addresses) = match (source.ip(), destination.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (TCP_OVER_IPV4, [from.octets(), to.octets()].concat()),
        (from, to) => (TCP_OVER_IPV6, [as_v6(from), as_v6(to)].concat()),
    };
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();

    // The length field has two bytes, of which the high one is always 0.
    let length = u8::try_from(addresses.len() + ports.len()).unwrap_or(u8::MAX);
    [SIGNATURE, &[PROXY, family, 0, length], &addresses, &ports].concat()
}

fn as_v6(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(from: &str, to: &str) -> Vec<u8> {
        header(Some((from.parse().unwrap(), to.parse().unwrap())))[12..].to_vec()
    }

    #[test]
    fn header_uses_one_address_family() {
        assert_eq!(
            of("10.0.0.9:258", "127.0.0.1:3"),
            [0x21, 0x11, 0, 12, 10, 0, 0, 9, 127, 0, 0, 1, 1, 2, 0, 3]
        );
        let both = of("[::1]:258", "127.0.0.1:3");
        assert_eq!((&both[..4], both.len()), (&[0x21, 0x21, 0, 36][..], 40));
        assert_eq!(both[30..], [0xff, 0xff, 127, 0, 0, 1, 1, 2, 0, 3]);
        assert_eq!(header(None)[12..], [0x20, 0, 0, 0]);
    }
}
