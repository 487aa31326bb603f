//! Parses and formats `host:port` addresses.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use mysql_ha_core::model::message::Message;

/// The longest name that DNS allows.
const MAX_HOST_NAME_BYTES: usize = 253;

/// A host name or IP address with a port. IPv6 addresses are written in brackets: `[::1]:3306`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    /// Name or address, without brackets.
    pub host: String,
    /// TCP port, never 0.
    pub port: u16,
}

/// A text that is not a valid `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{address}` {cause}")]
pub struct AddressError {
    address: String,
    cause: SyntaxError,
}

impl From<AddressError> for Message {
    fn from(error: AddressError) -> Self {
        Self::new(error.to_string())
    }
}

/// What is wrong with an address. Each text continues a sentence that begins with the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("is a URL")]
    Url,
    #[error("has no port")]
    NoPort,
    #[error("has an invalid IPv6 address in brackets")]
    InvalidIpv6,
    #[error("is an IPv6 address without brackets")]
    UnbracketedIpv6,
    #[error("needs a port from 1 to 65535")]
    InvalidPort,
    #[error("has no host")]
    NoHost,
    #[error("has a host name of more than 253 characters")]
    HostTooLong,
    #[error("has a host with characters other than letters, digits, `-`, `.` and `_`")]
    InvalidHost,
}

impl HostPort {
    pub(super) fn loopback(port: u16) -> Self {
        Self {
            host: "127.0.0.1".to_owned(),
            port,
        }
    }

    /// Parses an address on the command line, which may omit the `port`.
    pub(crate) fn parse_or(text: &str, port: u16) -> Result<Self, AddressError> {
        let has_port = text.contains(':') && !text.ends_with(']');
        if has_port {
            text.parse()
        } else {
            format!("{text}:{port}").parse()
        }
    }
}

/// A placeholder for `mysql.advertise` in a configuration without a server.
impl Default for HostPort {
    fn default() -> Self {
        Self {
            host: "nowhere.invalid".to_owned(),
            port: 1,
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for HostPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        parse_address(text).map_err(|cause| AddressError {
            address: text.to_owned(),
            cause,
        })
    }
}

/// Parses `host:port`, or `[address]:port` for IPv6.
fn parse_address(text: &str) -> Result<HostPort, SyntaxError> {
    if text.contains("//") {
        return Err(SyntaxError::Url);
    }
    let (host, port) = text.rsplit_once(':').ok_or(SyntaxError::NoPort)?;

    let in_brackets = host.strip_circumfix('[', ']');
    let host = match in_brackets {
        Some(address) if address.parse::<Ipv6Addr>().is_ok() => address,
        Some(_) => return Err(SyntaxError::InvalidIpv6),
        None if host.contains(':') => return Err(SyntaxError::UnbracketedIpv6),
        None => host_name(host)?,
    };

    Ok(HostPort {
        host: host.to_owned(),
        port: tcp_port(port)?,
    })
}

/// Checks the syntax of a host name or IPv4 address, without resolving it.
pub(super) fn host_name(host: &str) -> Result<&str, SyntaxError> {
    if host.is_empty() {
        Err(SyntaxError::NoHost)
    } else if host.len() > MAX_HOST_NAME_BYTES {
        Err(SyntaxError::HostTooLong)
    } else if !host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)) {
        // `_` is not legal in host names, but container networks use it.
        Err(SyntaxError::InvalidHost)
    } else {
        Ok(host)
    }
}

/// Parses a port from 1 to 65535. Accepts only digits, unlike `u16::from_str`, which accepts `+3306`.
fn tcp_port(text: &str) -> Result<u16, SyntaxError> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(SyntaxError::InvalidPort);
    }

    match text.parse() {
        Ok(0) | Err(_) => Err(SyntaxError::InvalidPort),
        Ok(port) => Ok(port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in [
            "db1:3306",
            "10.0.0.1:1",
            "zk-1.example_x.org:65535",
            "[::1]:2181",
            "[fe80::1:2]:9",
        ] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_addresses_are_rejected_with_a_reason() {
        for (text, why) in [
            ("db1", "no port"),
            ("db1:", "1 to 65535"),
            ("db1:0", "1 to 65535"),
            ("db1:65536", "1 to 65535"),
            ("db1:+80", "1 to 65535"),
            (":3306", "no host"),
            ("::1:3306", "without brackets"),
            ("[db1]:3306", "invalid IPv6 address"),
            ("db 1:3306", "characters"),
            ("tcp://db1:3306", "URL"),
            ("a/b:3306", "characters"),
        ] {
            let invalid = text.parse::<HostPort>().unwrap_err();
            assert!(invalid.to_string().contains(why), "{text}: {invalid}");
        }
    }
}
