//! Reads a node's zone from the Kubernetes API. Before Kubernetes 1.35, a pod has no other way to learn it.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use mysql_ha_topology::tls::files::Files;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;

const LABEL: &str = "topology.kubernetes.io/zone";
/// The directory with the service account's `token`, and the API server's `ca.crt`.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(30);

type RequestError = Box<dyn Error + Send + Sync>;

/// Returns the zone of `node`.
///
/// # Errors
/// The API server does not show the node, or the node has no zone.
pub(super) async fn node_zone(node: &str) -> Result<String, SubcommandError> {
    let failed = |why: String, hint: &str| {
        let message = Message::new(why).with_hint(format!("{hint}, or turn off agent.zoneFromNode"));
        SubcommandError::new(Exit::No, message)
    };

    let path = format!("/api/v1/nodes/{node}");
    let answer = match tokio::time::timeout(TIMEOUT, get(&path)).await {
        Ok(answer) => answer,
        Err(_) => Err("the API server does not answer".into()),
    };
    let object = answer.map_err(|error| {
        failed(
            format!("cannot read the node {node}: {error}"),
            "let this pod and its service account get nodes",
        )
    })?;

    match object["metadata"]["labels"][LABEL].as_str() {
        Some(zone) => Ok(zone.to_owned()),
        None => Err(failed(format!("the node {node} has no label {LABEL}"), "add it")),
    }
}

/// Requests `path` from the API server as the pod's service account, and returns the JSON body.
async fn get(path: &str) -> Result<Value, RequestError> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST")?;
    let port: u16 = std::env::var("KUBERNETES_SERVICE_PORT")?.parse()?;
    let token = std::fs::read_to_string(Path::new(ACCOUNT).join("token"))?;
    let tls_files = Files::new("kubernetes", Path::new(ACCOUNT).join("ca.crt"), None);
    let tls_config = tls_files.read()?.client().map_err(|error| format!("{error:?}"))?;

    let socket = TcpStream::connect((host.as_str(), port)).await?;
    let server_name = ServerName::try_from(host)?;
    let stream = TlsConnector::from(Arc::new(tls_config))
        .connect(server_name, socket)
        .await?;
    exchange(stream, path, token.trim()).await
}

/// Sends one request over `stream`, and returns the JSON body.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    path: &str,
    token: &str,
) -> Result<Value, RequestError> {
    let request = Request::get(path)
        .header(HOST, "kubernetes.default.svc")
        .header(AUTHORIZATION, format!("Bearer {token}"))
        .body(String::new())?;

    let (mut sender, connection) = http1::handshake::<_, String>(TokioIo::new(stream)).await?;
    // The task ends once the sender and the response are dropped.
    tokio::spawn(connection);

    let response = sender.send_request(request).await?;
    if response.status() != StatusCode::OK {
        return Err(response.status().to_string().into());
    }

    let body = response.into_body().collect().await?.to_bytes();
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    async fn answer_with(response: &str) -> Result<Value, RequestError> {
        let (client, mut server) = duplex(1024);
        let serve = async {
            server.read_u8().await.unwrap();
            server.write_all(response.as_bytes()).await.unwrap();
        };
        let (result, ()) = tokio::join!(exchange(client, "/", "token"), serve);
        result
    }

    #[tokio::test]
    async fn reads_a_chunked_body_and_reports_a_refusal() {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[1\r\n1\r\n]\r\n0\r\n\r\n";
        assert_eq!(answer_with(chunked).await.unwrap().to_string(), "[1]");

        let refusal = "HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\n{}";
        assert_eq!(answer_with(refusal).await.unwrap_err().to_string(), "403 Forbidden");
    }
}
