//! Headless Chromium, controlled through ChromeDriver with the W3C WebDriver protocol.

use std::path::Path;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::checks::wait_for;
use super::cluster::{Cluster, lock_startup};
use super::ports;
use super::program::Program;
use super::test_bed::LIMIT;

/// A browser with one tab. Killed on drop.
pub struct Browser {
    port: u16,
    /// The path of the WebDriver session.
    session: String,
    _driver: Program,
}

impl Cluster {
    /// Starts a browser in the test's own network namespace.
    pub async fn start_browser(&self) -> Browser {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let binary = std::env::split_paths(&paths)
            .map(|path| path.join("chromium"))
            .find(|path| path.exists());
        let binary = binary.expect("chromium is not on the PATH; hint: run 'tests/servers browser'");

        // The browser must not starve the servers of a concurrent test.
        let _startup_lock = lock_startup().await;
        let port = ports::free();
        let arguments = ["-n", "10", "chromedriver", &format!("--port={port}")];
        let driver = self.start_program("chromedriver", Path::new("nice"), &arguments);
        wait_for("ChromeDriver listens", LIMIT, async || {
            call(port, "GET", "/status", "").await
        })
        .await;

        let session = start_session(port, &binary, &self.sandbox.folder().join("chromium")).await;
        Browser {
            port,
            session,
            _driver: driver,
        }
    }
}

/// Has the ChromeDriver on `port` start Chromium, and returns the path of the new WebDriver session.
async fn start_session(port: u16, binary: &Path, profile_directory: &Path) -> String {
    let profile = format!("--user-data-dir={}", profile_directory.display());
    let mut flags = vec![
        "--headless",
        "--window-size=1280,900",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-first-run",
        // These keep Chromium off the network.
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-quic",
        "--disable-sync",
        "--no-proxy-server",
        // Chromium exits when this pipe closes, so it cannot outlive a killed test.
        "--remote-debugging-pipe",
        &profile,
    ];
    // Chromium refuses to start as root with its sandbox.
    if rustix::process::geteuid().is_root() {
        flags.push("--no-sandbox");
    }

    let capabilities = json!({"capabilities": {"alwaysMatch": {
        "goog:chromeOptions": {"binary": binary, "args": flags},
        "goog:loggingPrefs": {"browser": "ALL"},
    }}});
    let session = call(port, "POST", "/session", &capabilities.to_string())
        .await
        .unwrap_or_else(|error| panic!("cannot start Chromium: {error}"));

    let id = session["sessionId"].as_str().expect("a session has an id");
    format!("/session/{id}")
}

impl Browser {
    /// Loads a page.
    pub async fn open(&self, url: &str) {
        self.command("url", json!({"url": url})).await;
    }

    /// Returns the value of a JavaScript expression in the page.
    pub async fn evaluate(&self, expression: &str) -> Value {
        self.command(
            "execute/sync",
            json!({"script": format!("return {expression}"), "args": []}),
        )
        .await
    }

    /// Returns the text of each visible element that matches a CSS selector.
    pub async fn texts(&self, selector: &str) -> Vec<String> {
        let found = format!("[...document.querySelectorAll({})]", json!(selector));
        let expression = format!("{found}.filter(e => e.checkVisibility()).map(e => e.textContent)");
        let texts = self.evaluate(&expression).await;
        serde_json::from_value(texts).expect("a list of strings")
    }

    /// Returns and clears the console's entries. Each has a `source` and a `message`.
    pub async fn console(&self) -> Vec<Value> {
        serde_json::from_value(self.command("se/log", json!({"type": "browser"})).await).expect("a list")
    }

    /// Runs a WebDriver command in this session, and returns its result. Panics if it fails.
    async fn command(&self, name: &str, body: Value) -> Value {
        let path = format!("{}/{name}", self.session);
        let answer = call(self.port, "POST", &path, &body.to_string()).await;
        answer.unwrap_or_else(|error| panic!("the browser failed at {name} {body}: {error}"))
    }
}

/// Sends one request to ChromeDriver, and returns the `value` of its response.
async fn call(port: u16, method: &str, path: &str, body: &str) -> Result<Value, String> {
    let mut response = tokio::time::timeout(2 * LIMIT, exchange(port, method, path, body))
        .await
        .map_err(|_| "no answer")?
        .map_err(|error| error.to_string())?;

    if !response.is_ok {
        return Err(response.body.to_string());
    }
    Ok(response.body["value"].take())
}

struct DriverResponse {
    /// Whether the HTTP status is 200.
    is_ok: bool,
    body: Value,
}

/// Sends an HTTP request on a new connection, and reads the response.
async fn exchange(port: u16, method: &str, path: &str, body: &str) -> std::io::Result<DriverResponse> {
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}",
        body.len()
    );
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;

    read_response(stream).await
}

async fn read_response(mut stream: BufReader<TcpStream>) -> std::io::Result<DriverResponse> {
    // The head ends at the first empty line.
    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    let head = head.to_lowercase();

    // ChromeDriver keeps the connection open, so the body ends at its declared length.
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;

    Ok(DriverResponse {
        is_ok: head.starts_with("http/1.1 200"),
        body: serde_json::from_slice(&body)?,
    })
}
