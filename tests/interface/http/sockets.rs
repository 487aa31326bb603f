//! Tests the HTTP server with valid and invalid input: status codes, memory limits and isolation between clients.

use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, StatusCode, Uri};
use mysql_ha_agent::http::response::{self, read_only};
use mysql_ha_agent::http::server::{Endpoint, Limits, Reply, serve};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

const PATIENCE: Duration = Duration::from_secs(30);

/// A test server that echoes requests for `/`.
struct Served {
    address: String,
    listen: watch::Sender<Option<Endpoint>>,
    /// The value that `/events` streams.
    state: watch::Sender<String>,
}

fn endpoint(address: &str) -> Option<Endpoint> {
    Some(Endpoint {
        address: address.to_owned(),
        hosts: Vec::new(),
    })
}

pub(super) fn free_address() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

async fn served(limits: Limits) -> Served {
    let address = free_address();
    let (listen, address_of) = watch::channel(endpoint(&address));
    let (state, states) = watch::channel("first".to_owned());
    let handler = Arc::new(move |method: &Method, uri: &Uri| match uri.path() {
        "/" => response::text(StatusCode::OK, format!("{method} {uri}")).into(),
        "/events" => Reply::Events(states.clone()),
        "/large" => response::text(StatusCode::OK, "x".repeat(4_000_000)).into(),
        _ => read_only(method, || response::text(StatusCode::SERVICE_UNAVAILABLE, "no")).into(),
    });
    tokio::spawn(serve(address_of, "agent (orders/db1)".to_owned(), limits, handler));
    listens(&address).await;
    Served { address, listen, state }
}

pub(super) async fn listens(address: &str) {
    let connected = async {
        while TcpStream::connect(address).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, connected)
        .await
        .expect("the server is listening");
}

fn limits(connections: usize, timeout: Duration) -> Limits {
    Limits {
        connections,
        streams: 2,
        timeout,
    }
}

fn usual() -> Limits {
    limits(64, Duration::from_secs(5))
}

/// Sends `bytes` and returns the status code and the full response.
pub(super) async fn exchange(address: &str, bytes: &[u8]) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The server may respond and close before the request is fully sent.
    let _ = stream.write_all(bytes).await;
    read(&mut stream).await
}

async fn read(stream: &mut TcpStream) -> (u16, String) {
    let mut all = Vec::new();
    let _ = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut all))
        .await
        .expect("the response ends");
    let text = String::from_utf8_lossy(&all).into_owned();
    let code = text
        .strip_prefix("HTTP/1.")
        .and_then(|rest| rest.get(2..5))
        .and_then(|code| code.parse().ok());
    (code.unwrap_or(0), text)
}

#[tokio::test]
async fn connection_closes_after_the_response() {
    let server = served(usual()).await;
    let (code, text) = exchange(&server.address, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(code, 200);
    for part in [
        "Server: agent (orders/db1)\r\n",
        "Content-Length: 6\r\n",
        "Connection: close\r\n",
        "Cache-Control: no-store\r\n",
        "\r\n\r\nGET /\n",
    ] {
        assert!(text.contains(part), "{part:?} in {text}");
    }
    // Only HEAD gets a Content-Length without a body.
    for (method, body, allow) in [("HEAD", "", false), ("OPTIONS", "no\n", true)] {
        let (code, text) = exchange(&server.address, format!("{method} /no HTTP/1.0\r\n\r\n").as_bytes()).await;
        assert_eq!((code, text.contains("Allow: ")), (503, allow), "{text}");
        assert!(
            text.contains("Content-Length: 3\r\n") && text.ends_with(&format!("\r\n\r\n{body}")),
            "{text}"
        );
    }
    let (_, text) = exchange(&server.address, b"GET /large HTTP/1.1\r\n\r\n").await;
    assert!(text.len() > 4_000_000);
}

#[tokio::test]
async fn malformed_and_huge_requests_get_the_right_status() {
    let server = served(usual()).await;
    let long = [b"GET /".as_slice(), &[b'a'; 20_000], b" HTTP/1.1\r\n\r\n"].concat();
    let header = [b"GET / HTTP/1.1\r\nX: ".as_slice(), &[b'a'; 1_000_000], b"\r\n\r\n"].concat();
    let lines = [
        b"GET / HTTP/1.1\r\n".to_vec(),
        b"X: y\r\n".repeat(200),
        b"\r\n".to_vec(),
    ]
    .concat();
    let body = [
        b"POST / HTTP/1.1\r\nContent-Length: 3000000\r\n\r\n".as_slice(),
        &[b'a'; 3_000_000],
    ]
    .concat();
    for (what, bytes, expected) in [
        ("garbage", b"\x16\x03\x01\x02\x00\x01\x00".as_slice(), 400),
        ("no HTTP", b"hello, is anybody there?\r\n\r\n", 400),
        ("a header without a name", b"GET / HTTP/1.1\r\n: x\r\n\r\n", 400),
        ("no method", b" / HTTP/1.1\r\n\r\n", 400),
        ("no target", b"GET  HTTP/1.1\r\n\r\n", 400),
        ("a NUL", b"GET /\0 HTTP/1.1\r\n\r\n", 400),
        ("HTTP/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        ("a long target", &long, 431),
        ("a long header", &header, 431),
        ("many headers", &lines, 431),
        ("a body", &body, 200),
        (
            "two requests at once",
            b"GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\n\r\n",
            200,
        ),
    ] {
        let (code, text) = exchange(&server.address, bytes).await;
        assert_eq!(code, expected, "{what}: {text}");
    }
    let (code, _) = exchange(&server.address, b"GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!(code, 200, "the server must still respond");
}

#[tokio::test]
async fn header_limits_are_exact() {
    let server = served(usual()).await;
    let request = |headers: String| format!("GET / HTTP/1.1\r\n{headers}\r\n");
    let overhead = request("X: \r\n".to_owned()).len();
    for (excess, expected) in [(0, 200), (1, 431)] {
        let large = request(format!("X: {}\r\n", "a".repeat(8192 - overhead + excess)));
        assert_eq!(
            exchange(&server.address, large.as_bytes()).await.0,
            expected,
            "{} bytes",
            large.len()
        );
        let many = request("X: y\r\n".repeat(64 + excess));
        assert_eq!(
            exchange(&server.address, many.as_bytes()).await.0,
            expected,
            "{} headers",
            64 + excess
        );
    }
}

/// HAProxy's default check is `OPTIONS / HTTP/1.0` and ends with a reset. Other checkers half-close.
#[tokio::test]
async fn health_checkers_may_reset_or_half_close() {
    let server = served(usual()).await;
    let request = b"OPTIONS / HTTP/1.0\r\n\r\n";
    for sent in [0, 9, request.len()] {
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        stream.write_all(&request[..sent]).await.unwrap();
        rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
        drop(stream);

        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        stream.write_all(request).await.unwrap();
        stream.shutdown().await.unwrap();
        let (code, text) = read(&mut stream).await;
        assert!(code == 200 && text.ends_with("\r\n\r\nOPTIONS /\n"), "{text}");
    }
}

#[tokio::test]
async fn fragmented_and_slow_requests() {
    let server = served(limits(64, Duration::from_millis(500))).await;
    let mut stream = TcpStream::connect(&server.address).await.unwrap();
    for byte in b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" {
        stream.write_all(&[*byte]).await.unwrap();
    }
    assert_eq!(read(&mut stream).await.0, 200, "one byte at a time");

    let mut stream = TcpStream::connect(&server.address).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let (code, text) = read(&mut stream).await;
    assert_eq!(code, 408, "an incomplete request head: {text}");

    let mut idle = TcpStream::connect(&server.address).await.unwrap();
    assert_eq!(read(&mut idle).await.0, 408, "a client that sends nothing");

    // A client that does not read a large response is disconnected.
    let mut deaf = TcpStream::connect(&server.address).await.unwrap();
    deaf.write_all(b"GET /large HTTP/1.1\r\n\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let (_, text) = read(&mut deaf).await;
    assert!(text.len() < 4_000_000, "the whole response was sent: {}", text.len());
}

/// Slow clients that exceed the connection limit must not delay a normal request.
#[tokio::test]
async fn oldest_connection_is_closed_at_the_limit() {
    let server = served(limits(16, PATIENCE)).await;
    let mut slow = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        stream.write_all(b"GET / HT").await.unwrap();
        slow.push(stream);
        let (code, _) = exchange(&server.address, b"GET / HTTP/1.1\r\n\r\n").await;
        assert_eq!(code, 200, "with {} slow clients", slow.len());
    }
    // The oldest connection was dropped, and the newest still works.
    let mut rest = Vec::new();
    let _ = slow[0].read_to_end(&mut rest).await;
    assert!(rest.is_empty());
    let last = slow.last_mut().unwrap();
    last.write_all(b"TP/1.1\r\n\r\n").await.unwrap();
    assert_eq!(read(last).await.0, 200);
}

/// Idle connections are not evicted below the connection limit.
#[tokio::test]
async fn a_thousand_open_connections_are_all_answered() {
    let server = served(limits(1100, PATIENCE)).await;
    let mut open = Vec::new();
    for _ in 0..1000 {
        open.push(TcpStream::connect(&server.address).await.unwrap());
    }
    assert_eq!(exchange(&server.address, b"GET / HTTP/1.1\r\n\r\n").await.0, 200);
    for stream in &mut open {
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        assert_eq!(read(stream).await.0, 200);
    }
}

/// The server retries a busy port until it is free. A reload can move or disable the listener.
#[tokio::test]
async fn rebinds_and_retries_a_busy_port() {
    let server = served(usual()).await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let wanted = taken.local_addr().unwrap().to_string();
    server.listen.send_replace(endpoint(&wanted));
    gone(&server.address).await;
    drop(taken);
    listens(&wanted).await;
    assert_eq!(exchange(&wanted, b"GET / HTTP/1.1\r\n\r\n").await.0, 200);
    server.listen.send_replace(None);
    gone(&wanted).await;
    server.listen.send_replace(endpoint(&server.address));
    listens(&server.address).await;
}

async fn gone(address: &str) {
    let refused = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, refused)
        .await
        .expect("the listener is closed");
}

/// Reads from an event stream until `expected` has arrived, and returns what was read.
async fn read_until(stream: &mut TcpStream, expected: &str) -> String {
    let mut text = String::new();
    while !text.contains(expected) {
        text.push(
            tokio::time::timeout(PATIENCE, stream.read_u8())
                .await
                .expect("data arrives")
                .unwrap()
                .into(),
        );
    }
    text
}

async fn subscribe(server: &Served) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(&server.address).await.unwrap();
    stream
        .write_all(b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let head = read_until(&mut stream, "\r\n\r\n").await;
    (stream, head)
}

#[tokio::test]
async fn stream_sends_the_state_its_changes_and_keep_alives_beyond_the_timeout() {
    let server = served(limits(64, Duration::from_millis(900))).await;
    let (mut stream, head) = subscribe(&server).await;
    assert!(head.contains("Content-Type: text/event-stream\r\n"), "{head}");
    read_until(&mut stream, "data: first\n\n").await;
    read_until(&mut stream, ": keep-alive\n\n").await;
    server.state.send_replace("second".to_owned());
    read_until(&mut stream, "data: second\n\n").await;
}

#[tokio::test]
async fn streams_and_other_requests_do_not_displace_each_other() {
    let server = served(limits(1, PATIENCE)).await;
    let mut streams = [subscribe(&server).await.0, subscribe(&server).await.0];
    assert!(subscribe(&server).await.1.starts_with("HTTP/1.1 503"));
    assert_eq!(exchange(&server.address, b"GET / HTTP/1.0\r\n\r\n").await.0, 200);
    server.state.send_replace("second".to_owned());
    for stream in &mut streams {
        read_until(stream, "data: second\n\n").await;
    }
}

#[tokio::test]
async fn client_that_closes_or_stops_reading_frees_its_stream() {
    let server = served(limits(64, Duration::from_secs(1))).await;
    let (_stalled, _) = subscribe(&server).await;
    drop(subscribe(&server).await);
    // Fills the stalled client's window. Each receiver but the handler's belongs to a stream.
    let freed = async {
        while server.state.receiver_count() > 1 {
            server.state.send_replace("x".repeat(100_000));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, freed).await.expect("both streams end");
    assert!(subscribe(&server).await.1.starts_with("HTTP/1.1 200"));
}
