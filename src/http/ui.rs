//! The dashboard's files, embedded from `ui/`. They use only relative URLs, so that a proxy may add a path prefix.

use hyper::StatusCode;
use hyper::header::{CONTENT_SECURITY_POLICY, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS};

use super::response::{Response, text, with_content_type};

/// The page shows untrusted text. It may load only its own files, and Trusted Types make `innerHTML` throw.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types 'none'";

/// Returns the file at `path`, if there is one.
pub(super) fn file(path: &str) -> Option<Response> {
    let (content_type, body) = match path {
        "/ui" => ("text/html; charset=utf-8", include_str!("ui/index.html")),
        "/ui/dashboard.css" => ("text/css; charset=utf-8", include_str!("ui/dashboard.css")),
        "/ui/dashboard.js" => ("text/javascript; charset=utf-8", include_str!("ui/dashboard.js")),
        "/ui/icon.svg" => ("image/svg+xml", include_str!("ui/icon.svg")),
        // The trailing slash would change the meaning of the relative URLs.
        "/ui/" => {
            let mut response = text(StatusCode::PERMANENT_REDIRECT, "the dashboard is at /ui");
            response
                .headers_mut()
                .insert(LOCATION, HeaderValue::from_static("../ui"));
            return Some(response);
        }
        _ => return None,
    };

    let mut response = with_content_type(StatusCode::OK, content_type, body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Some(response)
}
