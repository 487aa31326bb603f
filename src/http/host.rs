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
    let Some(name) = name(header.as_bytes()) else {
        return header.is_empty();
    };
    !name.contains('.')
        || name.ends_with(".localhost")
        || name.parse::<IpAddr>().is_ok()
        || allowed
            .iter()
            .any(|allowed| self::name(allowed.as_bytes()).as_ref() == Some(&name))
}

/// Returns the host in lower case, without a port, brackets or a trailing dot.
fn name(authority: &[u8]) -> Option<String> {
    Some(
        Authority::try_from(authority)
            .ok()?
            .host()
            .trim_matches(['[', ']', '.'])
            .to_ascii_lowercase(),
    )
}

/// Returns what a request with another `Host` gets instead of `response`.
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
