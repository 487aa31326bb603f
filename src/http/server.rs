//! Runs hyper's HTTP/1 server with one request per connection.
//!
//! Slow, broken or hostile clients must not exhaust memory or delay other clients:
//!
//! | Input | Handling |
//! | --- | --- |
//! | headers arrive too slowly | 408 |
//! | headers are too large or too many | 431 |
//! | not HTTP/1.0 or 1.1 | 400, or 505 for the HTTP/2 preface |
//! | a request body | never buffered; drained briefly so that the response arrives |
//! | the client does not read | closed after the timeout |
//! | more than [`Limits::connections`] | the oldest is closed; real clients need only milliseconds |
//!
//! [`crate::agent`] runs the server on its own thread and runtime, so a flood cannot delay the control loop.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{CACHE_CONTROL, HeaderValue, SERVER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::io::{self, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::response::Response;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of open connections.
    pub connections: usize,
    /// Timeout for reading the headers, and separately for writing the response.
    pub timeout: Duration,
}

/// Maximum size of the request line and headers. hyper accepts no lower limit.
const MAX_HEADER_BYTES: usize = 8192;
const MAX_HEADERS: usize = 64;
/// How long to discard remaining input after the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Maps a request to a response. Must not block.
pub type Handler = Arc<dyn Fn(&Method, &Uri) -> Response + Send + Sync>;

/// Serves on the address in `listen`, if any, and rebinds when it changes. Returns when the sender is dropped. `name`
/// is the `Server` header, by which `check` recognizes an agent.
pub async fn serve(mut listen: watch::Receiver<Option<String>>, name: String, limits: Limits, handler: Handler) {
    let name = HeaderValue::try_from(name).expect("invariant: configured names have no control characters");
    let handler: Handler = Arc::new(move |method, uri| {
        let mut response = handler(method, uri);
        response.headers_mut().insert(SERVER, name.clone());
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    });
    let mut warned = None;
    loop {
        let address = listen.borrow_and_update().clone();
        let Some(address) = address else {
            if listen.changed().await.is_err() {
                return;
            }
            continue;
        };
        match TcpListener::bind(&address).await {
            Ok(listener) => {
                warned = None;
                info!(event = "http", address, "listening for HTTP");
                tokio::select! {
                    // The listener is dropped before the next bind, which may use the same port.
                    () = accept(listener, limits, &handler) => {}
                    changed = listen.changed() => if changed.is_err() { return },
                }
            }
            Err(error) => {
                // Retries are unlimited, so warn only once per address.
                if warned.as_ref() != Some(&address) {
                    warn!(
                        event = "http_failed", address, %error,
                        "cannot listen for HTTP, retrying every {} s; health checks and metrics are unavailable; \
                         hint: free the port, or change http.listen and reload (router: change route.http and \
                         restart)", BIND_RETRY_INTERVAL.as_secs()
                    );
                    warned = Some(address);
                }
                tokio::select! {
                    () = sleep(BIND_RETRY_INTERVAL) => {}
                    changed = listen.changed() => if changed.is_err() { return },
                }
            }
        }
    }
}

async fn accept(listener: TcpListener, limits: Limits, handler: &Handler) {
    // Oldest first.
    let mut open: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                open.retain(|task| !task.is_finished());
                if open.len() >= limits.connections
                    && let Some(oldest) = open.pop_front()
                {
                    oldest.abort();
                }
                open.push_back(tokio::spawn(serve_connection(stream, limits.timeout, handler.clone())));
            }
            // Usually the process is out of file descriptors.
            Err(error) => {
                warn!(event = "http_failed", %error, "cannot accept a connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve_connection(mut stream: TcpStream, limit: Duration, handler: Handler) {
    let received = Notify::new();
    let service = service_fn(|request| {
        received.notify_one();
        std::future::ready(Ok::<_, Infallible>(handler(request.method(), request.uri())))
    });
    let exchange = async {
        // hyper allocates 16 KB of buffers, which an idle client does not need.
        let _ = stream.readable().await;
        let connection = http1::Builder::new()
            .keep_alive(false)
            // Some health checkers close their sending side right after the request.
            .half_close(true)
            // `check` matches `Server:` case-sensitively.
            .title_case_headers(true)
            .max_buf_size(MAX_HEADER_BYTES)
            .max_headers(MAX_HEADERS)
            .serve_connection(TokioIo::new(&mut stream), service);
        connection.await
    };
    // hyper has no write timeout, and its header timeout sends no response.
    let deadline = async {
        timeout(limit, received.notified()).await?;
        sleep(limit).await;
        Ok::<_, tokio::time::error::Elapsed>(())
    };
    // Connection errors are not logged: HAProxy ends every health check with a reset.
    let rejection = tokio::select! {
        biased;
        result = exchange => {
            result.is_err_and(|error| error.is_parse_version_h2()).then_some(StatusCode::HTTP_VERSION_NOT_SUPPORTED)
        }
        request = deadline => match request {
            Ok(()) => return,
            Err(_) => Some(StatusCode::REQUEST_TIMEOUT),
        },
    };
    let _ = timeout(DRAIN_TIMEOUT, close(stream, rejection)).await;
}

/// Sends `rejection`, if any, and discards remaining input. Closing with unread input resets the connection, which
/// could lose the response.
async fn close(mut stream: TcpStream, rejection: Option<StatusCode>) -> io::Result<u64> {
    if let Some(status) = rejection {
        let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
    }
    io::copy(&mut stream, &mut io::sink()).await
}
