//! Protects loopback connections from DNS rebinding.
//!
//! A web page can point its own domain at 127.0.0.1, and then read from a local port or an SSH tunnel. It can set
//! `X-Forwarded-*`, but not `Host`.

use std::net::IpAddr;

use hyper::StatusCode;
use hyper::header::HeaderValue;
use hyper::http::uri::Authority;

use super::response::{Response, text};
use mysql_ha_core::model::message::Message;

/// Marks a response whose status code any `Host` may see. Load balancers send arbitrary names.
#[derive(Debug, Clone, Copy)]
pub(super) struct PublicStatus;

/// Returns whether `header` is in `allowed`, or is a name that nobody can register in the public DNS.
pub(super) fn is_allowed(header: &HeaderValue, allowed: &[String]) -> bool {
    let Some(name) = host_name(header.as_bytes()) else {
        return header.is_empty();
    };

    let is_outside_public_dns = !name.contains('.') || name.ends_with(".localhost") || name.parse::<IpAddr>().is_ok();
    if is_outside_public_dns {
        return true;
    }

    allowed
        .iter()
        .filter_map(|entry| host_name(entry.as_bytes()))
        .any(|allowed_name| allowed_name == name)
}

/// Returns the host in lower case, without a port, brackets or a trailing dot. `None` if `authority` is malformed.
fn host_name(authority: &[u8]) -> Option<String> {
    let authority = Authority::try_from(authority).ok()?;
    let host = authority.host().trim_matches(['[', ']', '.']);
    Some(host.to_ascii_lowercase())
}

/// Returns what a request gets instead of `response` if its `Host` is not allowed.
pub(super) fn refusal<B>(response: &hyper::Response<B>) -> Response {
    let is_public = response.extensions().get::<PublicStatus>().is_some();
    let status = if is_public {
        response.status()
    } else {
        StatusCode::FORBIDDEN
    };

    let message = Message::new("no data is served for this Host header")
        .with_hint("use localhost or an IP address, or add the name to http.allowed_hosts");
    text(status, message.to_string())
}
