//! A minimal HTTP server that handles one request per connection.
//!
//! Slow, broken or hostile clients must not exhaust memory or delay other clients:
//!
//! | Input | Handling |
//! | --- | --- |
//! | headers arrive too slowly | 408 |
//! | headers are too large or too many | 431 |
//! | not HTTP | 400 |
//! | not HTTP 1.0 or 1.1 | 505 |
//! | a request body | never buffered; drained briefly so that the response arrives |
//! | the client does not read | closed after the timeout |
//! | more than [`Limits::connections`] | the oldest is closed; real clients need only milliseconds |
//!
//! [`crate::agent`] runs the server on its own thread and runtime, so a flood cannot delay the control loop.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::answer::{Answer, METHODS};

/// Connection limits.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of open connections.
    pub connections: usize,
    /// Timeout for reading the headers, and separately for writing the response.
    pub time: Duration,
}

/// Maximum size of the request line and headers, in bytes.
const HEAD: usize = 8192;
/// Maximum number of headers.
const LINES: usize = 64;
/// Initial buffer size, in bytes.
const FIRST: usize = 512;
/// How long to discard remaining input after the response.
const DRAIN: Duration = Duration::from_secs(1);
/// Interval between attempts to bind.
const AGAIN: Duration = Duration::from_secs(2);

/// Maps a method and target to a response. Must not block.
pub type Handler = Arc<dyn Fn(&str, &str) -> Answer + Send + Sync>;

/// Serves on the address in `listen`, if any, and rebinds when it changes. Returns when the sender is dropped. `who` is
/// the `Server` header, by which `check` recognizes an agent.
pub async fn serve(mut listen: watch::Receiver<Option<String>>, who: String, limits: Limits, handler: Handler) {
    let who: Arc<str> = who.into();
    let mut complained = None;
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
                complained = None;
                info!(event = "http", address, "listening for HTTP");
                tokio::select! {
                    // The listener is dropped before the next bind, which may use the same port.
                    () = accept(listener, &who, limits, &handler) => {}
                    changed = listen.changed() => if changed.is_err() { return },
                }
            }
            Err(error) => {
                // Retries are unlimited, so warn only once per address.
                if complained.as_ref() != Some(&address) {
                    warn!(
                        event = "http_failed", address, %error,
                        "cannot listen for HTTP, retrying every {} s; health checks and metrics are unavailable; \
                         hint: free the port, or change http.listen and reload (router: change route.http and \
                         restart)", AGAIN.as_secs()
                    );
                    complained = Some(address);
                }
                tokio::select! {
                    () = sleep(AGAIN) => {}
                    changed = listen.changed() => if changed.is_err() { return },
                }
            }
        }
    }
}

async fn accept(listener: TcpListener, who: &Arc<str>, limits: Limits, handler: &Handler) {
    let mut open = Open::new(limits.connections);
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let (who, handler) = (who.clone(), handler.clone());
                let task = tokio::spawn(async move { converse(stream, &who, limits.time, &handler).await });
                open.admit(task.abort_handle());
            }
            // Usually the process is out of file descriptors.
            Err(error) => {
                warn!(event = "http_failed", %error, "cannot accept a connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// The open connections, oldest first.
struct Open {
    most: usize,
    tasks: VecDeque<AbortHandle>,
}

impl Open {
    fn new(most: usize) -> Self {
        Self { most: most.max(1), tasks: VecDeque::new() }
    }

    fn admit(&mut self, task: AbortHandle) {
        while self.tasks.front().is_some_and(AbortHandle::is_finished) {
            self.tasks.pop_front();
        }
        if self.tasks.len() >= self.most {
            self.tasks.retain(|task| !task.is_finished());
        }
        if self.tasks.len() >= self.most
            && let Some(oldest) = self.tasks.pop_front()
        {
            oldest.abort();
        }
        self.tasks.push_back(task);
    }
}

/// Handles one request.
async fn converse(mut stream: TcpStream, who: &str, limit: Duration, handler: &Handler) {
    let answer = match timeout(limit, head(&mut stream)).await {
        Ok(Some(Ok((method, target)))) => handler(&method, &target),
        Ok(Some(Err(answer))) => answer,
        // The client disconnected.
        Ok(None) => return,
        Err(_) => Answer::line(408, format!("no complete request within {} s", limit.as_secs_f64())),
    };
    let bytes = written(&answer, who);
    if !matches!(timeout(limit, stream.write_all(&bytes)).await, Ok(Ok(()))) {
        return;
    }
    // Closing with unread input resets the connection, which could lose the response.
    if stream.shutdown().await.is_ok() {
        let _ = timeout(DRAIN, drain(&mut stream)).await;
    }
}

/// Reads the method and target. Returns an error response for a bad request, or `None` if the client disconnects.
async fn head(stream: &mut TcpStream) -> Option<Result<(String, String), Answer>> {
    // Allocate no buffer for an idle client.
    stream.readable().await.ok()?;
    let mut bytes = Vec::with_capacity(FIRST);
    loop {
        if bytes.len() >= HEAD {
            return Some(Err(Answer::line(431, format!("the request headers exceed {HEAD} bytes"))));
        }
        let before = bytes.len();
        let room = (HEAD - before) as u64;
        if (&mut *stream).take(room).read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
        // Avoid reparsing after every byte from a slow client.
        if before == 0 || bytes[before..].contains(&b'\n') {
            match parsed(&bytes) {
                Ok(None) => {}
                Ok(Some(request)) => return Some(Ok(request)),
                Err(answer) => return Some(Err(answer)),
            }
        }
    }
}

/// Returns the method and target of a request, or `None` if its head is incomplete.
///
/// # Errors
/// The response to a malformed request.
pub fn parsed(bytes: &[u8]) -> Result<Option<(String, String)>, Answer> {
    let mut lines = [httparse::EMPTY_HEADER; LINES];
    let mut request = httparse::Request::new(&mut lines);
    match request.parse(bytes) {
        Ok(httparse::Status::Partial) => Ok(None),
        Ok(httparse::Status::Complete(_)) => {
            Ok(request.method.zip(request.path).map(|(m, t)| (m.to_owned(), t.to_owned())))
        }
        Err(httparse::Error::TooManyHeaders) => {
            Err(Answer::line(431, format!("the request has more than {LINES} headers")))
        }
        Err(httparse::Error::Version) => Err(Answer::line(505, "only HTTP 1.0 and 1.1 are supported")),
        Err(error) => Err(Answer::line(400, format!("invalid HTTP request: {error}"))),
    }
}

async fn drain(stream: &mut TcpStream) {
    let mut waste = [0; 2048];
    while matches!(stream.read(&mut waste).await, Ok(read) if read > 0) {}
}

fn written(answer: &Answer, who: &str) -> Vec<u8> {
    let Answer { status, media_type, body, .. } = answer;
    let allow = if answer.allow { format!("Allow: {METHODS}\r\n") } else { String::new() };
    let head = format!(
        "HTTP/1.1 {status} {}\r\nServer: {who}\r\nContent-Type: {media_type}\r\nContent-Length: {}\r\nCache-Control: no-store\r\n\
         {allow}Connection: close\r\n\r\n",
        phrase(*status),
        body.len(),
    );
    let mut bytes = head.into_bytes();
    if answer.with_body {
        bytes.extend_from_slice(body.as_bytes());
    }
    bytes
}

fn phrase(status: u16) -> &'static str {
    match status {
        200 => "OK",
        400 => "Bad Request",
        404 => "Not Found",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        431 => "Request Header Fields Too Large",
        503 => "Service Unavailable",
        505 => "HTTP Version Not Supported",
        _ => "Internal Server Error",
    }
}
