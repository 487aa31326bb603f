//! Builds HTTP responses.

use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::{Method, StatusCode};
use serde::Serialize;

/// An HTTP response. For HEAD, the server sends only the length of the body.
pub type Response = hyper::Response<String>;

/// Returns a plain text response that ends with a newline.
pub fn text(status: StatusCode, body: impl AsRef<str>) -> Response {
    with_content_type(status, "text/plain; charset=utf-8", body.as_ref())
}

/// Returns `value` as a JSON response, or 500 if it cannot be encoded.
pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_string_pretty(value) {
        Ok(body) => with_content_type(status, "application/json", &body),
        Err(error) => text(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot encode the response as JSON: {error}"),
        ),
    }
}

pub(super) fn with_content_type(status: StatusCode, content_type: &'static str, body: &str) -> Response {
    let mut response = Response::new(format!("{}\n", body.trim_end()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Serves `page` for GET, HEAD and OPTIONS. Returns 405 for other methods.
pub fn read_only(method: &Method, page: impl FnOnce() -> Response) -> Response {
    let mut response = match *method {
        Method::GET | Method::HEAD => return page(),
        // HAProxy's plain `option httpchk` sends OPTIONS.
        Method::OPTIONS => page(),
        _ => text(
            StatusCode::METHOD_NOT_ALLOWED,
            "the HTTP API is read-only: only GET, HEAD and OPTIONS are allowed",
        ),
    };

    response
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static("GET, HEAD, OPTIONS"));
    response
}
