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
        let _starting = lock_startup().await;
        let port = ports::free();
        let arguments = ["-n", "10", "chromedriver", &format!("--port={port}")];
        let driver = self.start_program("chromedriver", Path::new("nice"), &arguments);
        wait_for("ChromeDriver listens", LIMIT, async || {
            call(port, "GET", "/status", "").await
        })
        .await;

        let profile = format!("--user-data-dir={}", self.sandbox.folder().join("chromium").display());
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
        flags.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "goog:chromeOptions": {"binary": binary, "args": flags},
            "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let started = call(port, "POST", "/session", &capabilities.to_string()).await;
        let started = started.unwrap_or_else(|error| panic!("cannot start Chromium: {error}"));
        let session = format!(
            "/session/{}",
            started["sessionId"].as_str().expect("a session has an id")
        );
        Browser {
            port,
            session,
            _driver: driver,
        }
    }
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
        let texts = self
            .evaluate(&format!(
                "{found}.filter(e => e.checkVisibility()).map(e => e.textContent)"
            ))
            .await;
        serde_json::from_value(texts).expect("a list of strings")
    }

    /// Returns and clears the console's entries. Each has a `source` and a `message`.
    pub async fn console(&self) -> Vec<Value> {
        serde_json::from_value(self.command("se/log", json!({"type": "browser"})).await).expect("a list")
    }

    async fn command(&self, name: &str, body: Value) -> Value {
        let answer = call(
            self.port,
            "POST",
            &format!("{}/{name}", self.session),
            &body.to_string(),
        )
        .await;
        answer.unwrap_or_else(|error| panic!("the browser failed at {name} {body}: {error}"))
    }
}

/// Sends one request to ChromeDriver, and returns the `value` of its response.
async fn call(port: u16, method: &str, path: &str, body: &str) -> Result<Value, String> {
    let exchange = async {
        let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}",
            body.len()
        );
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
        // ChromeDriver keeps the connection open, so the body ends at its declared length.
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let head = head.to_lowercase();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body).await?;
        Ok::<_, std::io::Error>((
            head.starts_with("http/1.1 200"),
            serde_json::from_slice::<Value>(&body)?,
        ))
    };
    match tokio::time::timeout(2 * LIMIT, exchange)
        .await
        .map_err(|_| "no answer")?
    {
        Ok((true, mut answer)) => Ok(answer["value"].take()),
        Ok((false, answer)) => Err(answer.to_string()),
        Err(error) => Err(error.to_string()),
    }
}
