//! Reads a node's zone from the Kubernetes API. Before Kubernetes 1.35, a pod has no other way to learn it.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_topology::tls::files::Files;

use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;

const LABEL: &str = "topology.kubernetes.io/zone";
/// The directory with the service account's `token`, and the API server's `ca.crt`.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the zone of `node`, with a line break.
///
/// # Errors
/// The API server does not show the node, or the node has no zone.
pub(crate) fn node_zone(node: &str) -> Result<String, SubcommandError> {
    let failed = |why: String, hint: &str| {
        let message = Message::new(why).with_hint(format!("{hint}, or turn off agent.zoneFromNode"));
        SubcommandError::new(Exit::No, message)
    };

    let object = get(&format!("/api/v1/nodes/{node}")).map_err(|error| {
        failed(
            format!("cannot read the node {node}: {error}"),
            "let this pod and its service account get nodes",
        )
    })?;

    match object["metadata"]["labels"][LABEL].as_str() {
        Some(zone) => Ok(format!("{zone}\n")),
        None => Err(failed(format!("the node {node} has no label {LABEL}"), "add it")),
    }
}

/// Requests `path` from the API server as the pod's service account, and returns the JSON body.
fn get(path: &str) -> Result<serde_json::Value, Box<dyn Error>> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST")?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT")?.parse()?;
    let token = std::fs::read_to_string(Path::new(ACCOUNT).join("token"))?;
    let tls_files = Files::new("kubernetes", Path::new(ACCOUNT).join("ca.crt"), None);
    let tls_config = tls_files.read()?.client().map_err(|error| format!("{error:?}"))?;

    let socket = TcpStream::connect((host.as_str(), port))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let tls = rustls::ClientConnection::new(Arc::new(tls_config), host.try_into()?)?;
    let mut stream = rustls::StreamOwned::new(tls, socket);

    // With HTTP/1.0, the body is everything up to the end of the connection.
    write!(
        stream,
        "GET {path} HTTP/1.0\r\nAuthorization: Bearer {}\r\n\r\n",
        token.trim()
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;

    if let Some((head, body)) = response.split_once("\r\n\r\n")
        && head.split(' ').nth(1) == Some("200")
    {
        return Ok(serde_json::from_str(body)?);
    }
    let status_line = response.lines().next().unwrap_or("no answer");
    Err(status_line.into())
}
