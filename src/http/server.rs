//! Runs hyper's HTTP/1 server with one request per connection.
//!
//! Slow, broken or hostile clients must not exhaust memory or delay other clients:
//!
//! | Input | Handling |
//! | --- | --- |
//! | headers arrive too slowly | 408 |
//! | headers are too large or too many | 431 |
//! | not HTTP/1.0 or 1.1 | 400, or 505 for the HTTP/2 preface |
//! | a foreign `Host` on loopback | 403, or only the status code of a health check ([`super::host`]) |
//! | a request body | never buffered; drained briefly so that the response arrives |
//! | the client does not read | closed after the timeout |
//! | more than [`Limits::connections`] | the oldest is closed; real clients need only milliseconds |
//! | more than [`Limits::streams`] | 503; streams and other connections never displace each other |
//! | a stream's client does not read | it skips states, and is closed once its window has been full for the timeout |
//!
//! [`crate::agent`] runs the server on its own thread and runtime, so a flood cannot delay the control loop.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::header::{CACHE_CONTROL, HOST, HeaderValue, SERVER};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::io::{self, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::events::{Body, event_stream};
use super::host;
use super::response::{Response, text};
use mysql_ha_core::model::message::Message;

/// Bounds the resources that clients can hold.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of open connections, without streams.
    pub connections: usize,
    /// Maximum number of event streams.
    pub streams: usize,
    /// Timeout for reading the headers, and separately for writing the response. For a stream, it limits how long the
    /// client may accept no data.
    pub timeout: Duration,
}

/// Where to listen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// `host:port`.
    pub address: String,
    /// Further names that a request on loopback may have as its `Host`. The one in `address` is always allowed.
    pub hosts: Vec<String>,
}

/// What a handler answers.
#[derive(Debug)]
pub enum Reply {
    Page(Response),
    /// Server-sent events: the current value at once, and then each change. A value is a single line.
    Events(watch::Receiver<String>),
}

impl From<Response> for Reply {
    fn from(response: Response) -> Self {
        Self::Page(response)
    }
}

/// Maximum size of the request line and headers. hyper accepts no lower limit.
const MAX_HEADER_BYTES: usize = 8192;
const MAX_HEADERS: usize = 64;
/// How long to discard remaining input after the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Maps a request to a reply. Must not block.
pub type Handler = Arc<dyn Fn(&Method, &Uri) -> Reply + Send + Sync>;

/// What all connections share.
struct Service {
    handler: Handler,
    /// The value of the `Server` header.
    name: HeaderValue,
    limits: Limits,
    /// Free slots for streams.
    streams: Arc<Semaphore>,
}

impl Service {
    /// Returns the handler's response, or a refusal if the request's `Host` is not allowed.
    fn respond(&self, method: &Method, uri: &Uri, is_host_allowed: bool) -> hyper::Response<Body> {
        let mut response = match (self.handler)(method, uri) {
            Reply::Page(page) => page.map(Body::Page),
            Reply::Events(values) => match self.streams.clone().try_acquire_owned() {
                Ok(slot) => event_stream(values, slot),
                Err(_) => {
                    let why = format!("too many event streams: the limit is {}", self.limits.streams);
                    text(StatusCode::SERVICE_UNAVAILABLE, why).map(Body::Page)
                }
            },
        };

        if is_host_allowed {
            response.headers_mut().insert(SERVER, self.name.clone());
        } else {
            response = host::refusal(&response).map(Body::Page);
        }

        response
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

/// How far a connection has come.
#[derive(Default)]
struct Progress {
    /// Notified when the request's headers have arrived.
    request_received: Notify,
    /// Set once the connection has become an event stream.
    streaming: AtomicBool,
}

impl Progress {
    fn is_streaming(&self) -> bool {
        self.streaming.load(Ordering::Acquire)
    }
}

/// A connection that counts towards [`Limits::connections`].
struct OpenConnection {
    task: JoinHandle<()>,
    progress: Arc<Progress>,
}

/// What a client was too slow for.
enum TimedOut {
    SendingRequest,
    ReadingResponse,
}

/// Serves on the endpoint in `listen`, if any, and rebinds when it changes. Returns when the sender is dropped. `name`
/// is the `Server` header, by which `check` recognizes an agent.
pub async fn serve(mut listen: watch::Receiver<Option<Endpoint>>, name: String, limits: Limits, handler: Handler) {
    let name = HeaderValue::try_from(name).expect("invariant: configured names have no control characters");
    let service = Arc::new(Service {
        handler,
        name,
        limits,
        streams: Arc::new(Semaphore::new(limits.streams)),
    });

    loop {
        let endpoint = listen.borrow_and_update().clone();
        // The listener is dropped before the next bind, which may use the same port.
        tokio::select! {
            () = accept(endpoint, &service) => {}
            changed = listen.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns a listener on `address`. Retries without limit, and therefore warns only once.
async fn bind(address: &str) -> TcpListener {
    let mut warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(_) if warned => {}
            Err(error) => {
                let text = format!(
                    "cannot listen for HTTP, retrying every {} s; health checks and metrics are unavailable",
                    BIND_RETRY_INTERVAL.as_secs()
                );
                let hint = "free the port, or change http.listen (router: route.http) and reload";
                warn!(event = "http_failed", address, %error, "{}", Message::new(text).with_hint(hint));
            }
        }

        warned = true;
        sleep(BIND_RETRY_INTERVAL).await;
    }
}

/// Listens on `endpoint`, if any, and serves each connection in a task of its own. Never returns.
async fn accept(endpoint: Option<Endpoint>, service: &Arc<Service>) {
    let Some(Endpoint { address, hosts }) = endpoint else {
        return std::future::pending().await;
    };

    let listener = bind(&address).await;
    info!(event = "http", address, "listening for HTTP");
    let hosts: Arc<[String]> = hosts.into_iter().chain([address]).collect();

    // The oldest connection comes first.
    let mut open: VecDeque<OpenConnection> = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // Usually the process is out of file descriptors.
            Err(error) => {
                warn!(event = "http_failed", %error, "cannot accept a connection");
                sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };

        // At the limit, close the oldest connection. Event streams have a separate limit.
        open.retain(|connection| !connection.task.is_finished() && !connection.progress.is_streaming());
        if open.len() >= service.limits.connections
            && let Some(oldest) = open.pop_front()
        {
            oldest.task.abort();
        }

        let progress = Arc::new(Progress::default());
        let connection = serve_connection(stream, service.clone(), hosts.clone(), progress.clone());
        let task = tokio::spawn(connection);
        open.push_back(OpenConnection { task, progress });
    }
}

/// Answers one request within the timeouts, and closes the connection.
async fn serve_connection(mut stream: TcpStream, service: Arc<Service>, hosts: Arc<[String]>, progress: Arc<Progress>) {
    let limit = service.limits.timeout;

    // Both options are for streams: an event must not wait for an acknowledgement, and a dead client must free its
    // slot.
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_tcp_user_timeout(&stream, u32::try_from(limit.as_millis()).unwrap_or(u32::MAX));

    let rejection = tokio::select! {
        biased;
        result = answer_request(&mut stream, &service, &hosts, &progress) => match result {
            Err(error) if error.is_parse_version_h2() => Some(StatusCode::HTTP_VERSION_NOT_SUPPORTED),
            // Connection errors are not logged: HAProxy ends every health check with a reset.
            Ok(()) | Err(_) => None,
        },
        timed_out = wait_for_timeout(limit, &progress) => match timed_out {
            TimedOut::SendingRequest => Some(StatusCode::REQUEST_TIMEOUT),
            TimedOut::ReadingResponse => return,
        },
    };

    let _ = timeout(DRAIN_TIMEOUT, close(stream, rejection)).await;
}

/// Reads one request and writes its response. On loopback, the `Host` header is checked against `hosts`.
async fn answer_request(
    stream: &mut TcpStream,
    service: &Service,
    hosts: &[String],
    progress: &Progress,
) -> hyper::Result<()> {
    // Use the connection's address, not the listener's: a tunnel also reaches a wildcard listener on loopback.
    let is_remote = stream
        .local_addr()
        .is_ok_and(|local| !local.ip().to_canonical().is_loopback());

    let respond = service_fn(|request| {
        progress.request_received.notify_one();

        let host_headers = request.headers().get_all(HOST);
        let is_host_allowed = is_remote || host_headers.iter().all(|header| host::is_allowed(header, hosts));
        let response = service.respond(request.method(), request.uri(), is_host_allowed);

        if matches!(response.body(), Body::Events(_)) {
            progress.streaming.store(true, Ordering::Release);
        }
        std::future::ready(Ok::<_, !>(response))
    });

    // Wait for input first: hyper allocates 16 KB of buffers, which an idle client does not need.
    let _ = stream.readable().await;

    let connection = http1::Builder::new()
        .keep_alive(false)
        // Some health checkers close their sending side right after the request.
        .half_close(true)
        // `check` matches `Server:` case-sensitively.
        .title_case_headers(true)
        .max_buf_size(MAX_HEADER_BYTES)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), respond);
    connection.await
}

/// Returns once the request, or after it the response, has taken longer than `limit`. An event stream never times out.
///
/// hyper has no write timeout, and its header timeout sends no response.
async fn wait_for_timeout(limit: Duration, progress: &Progress) -> TimedOut {
    if timeout(limit, progress.request_received.notified()).await.is_err() {
        return TimedOut::SendingRequest;
    }

    sleep(limit).await;
    if progress.is_streaming() {
        return std::future::pending().await;
    }
    TimedOut::ReadingResponse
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
