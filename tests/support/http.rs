//! A minimal HTTP client for the agents' API.

use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs};

use super::host::Host;

/// The port of `http.listen` on every host.
const PORT: u16 = 8008;

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub code: u16,
    /// The body.
    pub body: String,
}

impl Response {
    /// The body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("invalid JSON ({error}): {}", self.body))
    }

    /// Reads a response until the connection closes.
    pub async fn read(mut stream: TcpStream) -> Result<Self, String> {
        let mut bytes = Vec::new();
        stream
            .read_to_end(&mut bytes)
            .await
            .map_err(|error| error.to_string())?;

        let text = String::from_utf8_lossy(&bytes);
        let (head, body) = text
            .split_once("\r\n\r\n")
            .ok_or_else(|| format!("no answer: {text:?}"))?;
        let code = head.split(' ').nth(1).and_then(|code| code.parse().ok());

        Ok(Self {
            code: code.ok_or_else(|| format!("no status: {head}"))?,
            body: body.to_owned(),
        })
    }
}

/// Connects to the HTTP port of the agent of `host`.
pub async fn open_connection(host: &Host) -> Result<TcpStream, String> {
    TcpStream::connect((host.address, PORT))
        .await
        .map_err(|error| error.to_string())
}

/// Sends a GET request to the host's agent, with a 2 s timeout.
pub async fn ask(host: &Host, target: &str) -> Result<Response, String> {
    ask_at((host.address, PORT), target)
        .await
        .map_err(|error| format!("{}: {error}", host.name))
}

/// Like `ask`, for any address.
pub(super) async fn ask_at(address: impl ToSocketAddrs, target: &str) -> Result<Response, String> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        let request = format!("GET {target} HTTP/1.1\r\nHost: test\r\n\r\n");
        stream
            .write_all(request.as_bytes())
            .await
            .map_err(|error| error.to_string())?;
        Response::read(stream).await
    };

    let answer = tokio::time::timeout(Duration::from_secs(2), exchange).await;
    answer.unwrap_or_else(|_| Err("no answer within 2 s".into()))
}
