//! `check`: verifies that the agent serves, or could serve, `http.listen`.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::agent::http::server_header;
use crate::config::{Config, HostPort};

/// Timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of response bytes read.
const MAX_RESPONSE_BYTES: u64 = 2048;

/// Whether the rule passed, the finding, and the hint.
pub(super) type CheckResult = (bool, String, &'static str);

const PORT_IN_USE_HINT: &str = "stop the other program, or change the port in http.listen and reload the agent";

/// Identifies the listener at `http.listen`. If there is none, tests that the address can be bound.
pub(super) async fn http(config: &Config) -> CheckResult {
    let Some(address) = &config.http.listen else {
        return (true, "http.listen is off: health checks and metrics are disabled".to_owned(), "");
    };
    let suffix = match is_loopback(address) {
        true => " (loopback only: remote load balancers cannot connect)",
        false => "",
    };
    match timeout(RESPONSE_TIMEOUT, fetch_server_header(&probe_address(address))).await {
        Ok(Ok(server))
            if server.as_deref().and_then(agent_identity)
                == agent_identity(&server_header(&config.cluster, &config.name)) =>
        {
            (true, format!("the agent is listening on {address}{suffix}"), "")
        }
        Ok(Ok(Some(other))) => (false, format!("{address} is in use by `{other}`"), PORT_IN_USE_HINT),
        Ok(Ok(None)) | Err(_) => (false, format!("{address} is in use by another program"), PORT_IN_USE_HINT),
        Ok(Err(_)) => try_bind(address, suffix).await,
    }
}

/// Extracts `(cluster/name)` and ignores the version. After an upgrade the old agent may still run, and the hint must
/// not advise stopping it.
fn agent_identity(server: &str) -> Option<&str> {
    Some(server.strip_prefix("mysql-ha-agent/")?.split_once(' ')?.1)
}

async fn try_bind(address: &HostPort, suffix: &str) -> CheckResult {
    match TcpListener::bind(address.to_string()).await {
        Ok(_) => (true, format!("{address} is available for the agent{suffix}"), ""),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            (false, format!("{address} is already in use"), PORT_IN_USE_HINT)
        }
        Err(error) => (
            false,
            format!("cannot listen on {address}: {error}"),
            "set http.listen to a local address and a port of 1024 or higher",
        ),
    }
}

fn is_loopback(address: &HostPort) -> bool {
    address.host == "localhost" || address.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Maps a wildcard address to loopback.
fn probe_address(address: &HostPort) -> String {
    let host = match address.host.parse() {
        Ok(IpAddr::V4(ip)) if ip.is_unspecified() => "127.0.0.1".to_owned(),
        Ok(IpAddr::V6(ip)) if ip.is_unspecified() => "::1".to_owned(),
        _ => address.host.clone(),
    };
    HostPort { host, port: address.port }.to_string()
}

/// Returns the listener's HTTP `Server` header, if it sends one.
async fn fetch_server_header(address: &str) -> std::io::Result<Option<String>> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = Vec::new();
    let exchange = async {
        stream.write_all(b"GET /liveness HTTP/1.0\r\n\r\n").await?;
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await
    };
    // The connection alone proves that the port is in use.
    let _ = exchange.await;
    let text = String::from_utf8_lossy(&response);
    Ok(text.lines().find_map(|line| line.strip_prefix("Server: ")).map(|name| name.trim_end().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listening_at(address: &str) -> Config {
        crate::config::tests::config_with(&format!("http: {{listen: '{address}'}}"))
    }

    /// Starts a server that replies with `response` and disconnects. Returns its address.
    async fn fake_server(response: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 64]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn identifies_the_listener() {
        let own_response =
            format!("HTTP/1.1 503 Service Unavailable\r\nServer: {}\r\n\r\n", server_header("orders", "db1"));
        for (response, passed, expected) in [
            (own_response.leak() as &str, true, "is listening"),
            ("HTTP/1.1 200 OK\r\nServer: mysql-ha-agent/0.0.1 (orders/db1)\r\n\r\n", true, "is listening"),
            ("HTTP/1.1 200 OK\r\nServer: mysql-ha-agent/0.1.0 (users/db9)\r\n\r\n", false, "(users/db9)"),
            ("HTTP/1.1 200 OK\r\n\r\n", false, "another program"),
            ("SSH-2.0-OpenSSH\r\n", false, "another program"),
        ] {
            let result = http(&listening_at(&fake_server(response).await)).await;
            assert!(result.0 == passed && result.1.contains(expected), "{response}: {result:?}");
            assert_eq!(result.2.is_empty(), passed, "{result:?}");
        }
    }

    #[tokio::test]
    async fn reports_a_missing_listener() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let result = http(&listening_at(&free)).await;
        assert!(result.0 && result.1.contains("loopback only"), "{result:?}");
        // 192.0.2.0/24 is reserved for documentation.
        let result = http(&listening_at("192.0.2.1:8008")).await;
        assert!(!result.0, "{result:?}");
        assert!(http(&listening_at("off")).await.0);
    }

    #[test]
    fn detects_loopback_only_addresses() {
        for (address, expected) in [
            ("127.0.0.1:8008", true),
            ("127.9.9.9:8008", true),
            ("[::1]:8008", true),
            ("localhost:8008", true),
            ("0.0.0.0:8008", false),
            ("10.0.0.11:8008", false),
            ("db1.example.org:8008", false),
        ] {
            assert_eq!(is_loopback(&address.parse().unwrap()), expected, "{address}");
        }
        assert_eq!(probe_address(&"0.0.0.0:8008".parse().unwrap()), "127.0.0.1:8008");
        assert_eq!(probe_address(&"[::]:8008".parse().unwrap()), "[::1]:8008");
    }
}
