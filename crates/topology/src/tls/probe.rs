//! Diagnostic TLS handshakes. The ZooKeeper client does not report why a connection failed.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{Error, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use super::diagnosis::{self, PLAIN_PORT};
use super::files::{Files, Material, trusting};
use crate::model::message::Message;

/// Tries a handshake with `address` (`host:port`). Returns the TLS problem, if one is found within `limit`.
pub async fn find_error(address: &str, files: &Files, limit: Duration) -> Option<Message> {
    let material = match files.current().await {
        Ok(material) => material,
        Err(error) => return Some(error.message()),
    };
    let client = material.client().ok()?;
    let name = host(address);
    let server = ServerName::try_from(name.to_owned()).ok()?;

    let handshake = async {
        let stream = TcpStream::connect(address).await?;
        let mut stream = TlsConnector::from(Arc::new(client)).connect(server, stream).await?;
        // A TLS 1.3 server rejects a bad or missing client certificate only after the handshake.
        stream.read(&mut [0]).await.map(drop)
    };
    let Ok(Err(error)) = timeout(limit, handshake).await else {
        return None;
    };

    if let Some(message) = diagnosis::of_io(&error, name, files) {
        return Some(message);
    }

    // A plaintext ZooKeeper port reads the first TLS bytes as a message length and disconnects.
    if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) {
        let text = format!("{address} closed the connection during the TLS handshake");
        return Some(Message::new(text).with_hint(PLAIN_PORT));
    }
    None
}

/// What a ZooKeeper server shows a client that trusts its certificate.
#[derive(Debug)]
pub struct Examined {
    /// Its certificate, and any intermediate CAs.
    pub chain: Vec<CertificateDer<'static>>,
    /// Whether it serves clients, which it does only as part of a quorum.
    pub is_serving: bool,
}

/// Asks the ZooKeeper server at `address` for its state. Returns `None` unless the handshake succeeds within `limit`.
pub async fn examine(address: &str, material: &Material, limit: Duration) -> Option<Examined> {
    const MAX_ANSWER_BYTES: u64 = 4096;

    let connector = TlsConnector::from(Arc::new(material.client().ok()?));
    let server = ServerName::try_from(host(address).to_owned()).ok()?;
    let deadline = Instant::now() + limit;

    let handshake = async { connector.connect(server, TcpStream::connect(address).await?).await };
    let mut stream = timeout_at(deadline, handshake).await.ok()?.ok()?;
    let chain = stream.get_ref().1.peer_certificates()?.to_vec();

    // What has arrived counts, even if the server then closes the connection uncleanly.
    let mut answer = Vec::new();
    let request = async {
        stream.write_all(b"srvr").await?;
        stream.take(MAX_ANSWER_BYTES).read_to_end(&mut answer).await
    };
    let _ = timeout_at(deadline, request).await;

    let is_serving = String::from_utf8_lossy(&answer).contains("\nMode: ");
    Some(Examined { chain, is_serving })
}

/// Returns whether `address` uses TLS. This can explain why it closed a plaintext connection.
pub async fn speaks_tls(address: &str, limit: Duration) -> bool {
    let Ok(server) = ServerName::try_from(host(address).to_owned()) else {
        return false;
    };

    // With no trusted CA the handshake always fails, but a certificate or an alert proves TLS.
    let client = trusting(RootCertStore::empty()).with_no_client_auth();
    let handshake = async {
        let stream = TcpStream::connect(address).await?;
        TlsConnector::from(Arc::new(client))
            .connect(server, stream)
            .await
            .map(drop)
    };
    let Ok(Err(error)) = timeout(limit, handshake).await else {
        return false;
    };

    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(inner, Some(Error::InvalidCertificate(_) | Error::AlertReceived(_)))
}

/// The host of `host:port`, without brackets.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_the_host_from_an_address() {
        for (address, name) in [("db1:1", "db1"), ("10.0.0.1:1", "10.0.0.1"), ("[fe80::1]:1", "fe80::1")] {
            assert_eq!(host(address), name);
        }
    }
}
