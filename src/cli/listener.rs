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
const LIMIT: Duration = Duration::from_secs(2);
/// Maximum number of response bytes read.
const MAX_RESPONSE_BYTES: u64 = 2048;

/// Whether the rule passed, the finding, and the hint.
pub(super) type CheckResult = (bool, String, &'static str);

const TAKEN: &str = "stop the other program, or change the port in http.listen and reload the agent";

/// Identifies the listener at `http.listen`. If there is none, tests that the address can be bound.
pub(super) async fn http(config: &Config) -> CheckResult {
    let Some(address) = &config.http.listen else {
        return (true, "http.listen is off: health checks and metrics are disabled".to_owned(), "");
    };
    let note = match only_this_host(address) {
        true => " (loopback only: remote load balancers cannot connect)",
        false => "",
    };
    match timeout(LIMIT, server_at(&probe_address(address))).await {
        Ok(Ok(server)) if server.as_deref().and_then(whose) == whose(&server_header(&config.cluster, &config.name)) => {
            (true, format!("the agent is listening on {address}{note}"), "")
        }
        Ok(Ok(Some(other))) => (false, format!("{address} is in use by `{other}`"), TAKEN),
        Ok(Ok(None)) | Err(_) => (false, format!("{address} is in use by another program"), TAKEN),
        Ok(Err(_)) => could_listen(address, note).await,
    }
}

/// Extracts `(cluster/name)` and ignores the version. After an upgrade the old agent may still run, and the hint must
/// not advise stopping it.
fn whose(server: &str) -> Option<&str> {
    Some(server.strip_prefix("mysql-ha-agent/")?.split_once(' ')?.1)
}

async fn could_listen(address: &HostPort, note: &str) -> CheckResult {
    match TcpListener::bind(address.to_string()).await {
        Ok(_) => (true, format!("{address} is available for the agent{note}"), ""),
        Err(error) if error.kind() == ErrorKind::AddrInUse => (false, format!("{address} is already in use"), TAKEN),
        Err(error) => (
            false,
            format!("cannot listen on {address}: {error}"),
            "set http.listen to a local address and a port of 1024 or higher",
        ),
    }
}

fn only_this_host(address: &HostPort) -> bool {
    address.host == "localhost" || address.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Maps a wildcard address to loopback.
fn probe_address(address: &HostPort) -> String {
    let host = match address.host.parse() {
        Ok(IpAddr::V4(all)) if all.is_unspecified() => "127.0.0.1".to_owned(),
        Ok(IpAddr::V6(all)) if all.is_unspecified() => "::1".to_owned(),
        _ => address.host.clone(),
    };
    HostPort { host, port: address.port }.to_string()
}

/// Returns the listener's HTTP `Server` header, if it sends one.
async fn server_at(address: &str) -> std::io::Result<Option<String>> {
    let mut stream = TcpStream::connect(address).await?;
    let mut answer = Vec::new();
    let said = async {
        stream.write_all(b"GET /liveness HTTP/1.0\r\n\r\n").await?;
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut answer).await
    };
    // The connection alone proves that the port is in use.
    let _ = said.await;
    let text = String::from_utf8_lossy(&answer);
    Ok(text.lines().find_map(|line| line.strip_prefix("Server: ")).map(|name| name.trim_end().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listening_at(address: &str) -> Config {
        let text = format!(
            "cluster: orders\nname: db1\nzookeeper: {{hosts: ['zk1:2181']}}\nmysql: {{user: agent, password: a, advertise: \
             'db1:3306', replication: {{user: repl, password: b}}}}\nfailover: {{durability: lossless}}\nhttp: {{listen: \
             '{address}'}}\n"
        );
        crate::config::parse(&text, "agent.yaml", &|_| None).unwrap()
    }

    /// Starts a server that replies with `says` and disconnects. Returns its address.
    async fn somebody(says: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 64]).await;
                let _ = stream.write_all(says.as_bytes()).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn identifies_the_listener() {
        let ours = format!("HTTP/1.1 503 Service Unavailable\r\nServer: {}\r\n\r\n", server_header("orders", "db1"));
        for (says, good, expected) in [
            (ours.leak() as &str, true, "is listening"),
            ("HTTP/1.1 200 OK\r\nServer: mysql-ha-agent/0.0.1 (orders/db1)\r\n\r\n", true, "is listening"),
            ("HTTP/1.1 200 OK\r\nServer: mysql-ha-agent/0.1.0 (users/db9)\r\n\r\n", false, "(users/db9)"),
            ("HTTP/1.1 200 OK\r\n\r\n", false, "another program"),
            ("SSH-2.0-OpenSSH\r\n", false, "another program"),
        ] {
            let found = http(&listening_at(&somebody(says).await)).await;
            assert!(found.0 == good && found.1.contains(expected), "{says}: {found:?}");
            assert_eq!(found.2.is_empty(), good, "{found:?}");
        }
    }

    #[tokio::test]
    async fn reports_a_missing_listener() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let found = http(&listening_at(&free)).await;
        assert!(found.0 && found.1.contains("loopback only"), "{found:?}");
        // 192.0.2.0/24 is reserved for documentation.
        let found = http(&listening_at("192.0.2.1:8008")).await;
        assert!(!found.0, "{found:?}");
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
            assert_eq!(only_this_host(&address.parse().unwrap()), expected, "{address}");
        }
        assert_eq!(probe_address(&"0.0.0.0:8008".parse().unwrap()), "127.0.0.1:8008");
        assert_eq!(probe_address(&"[::]:8008".parse().unwrap()), "[::1]:8008");
    }
}
