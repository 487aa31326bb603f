//! `check`: verifies that the agent serves, or could serve, `http.listen`.

use std::net::IpAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::report::Report;
use crate::agent::reporting::http::server_header;
use crate::config::{Config, HostPort};

/// Timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of response bytes read.
const MAX_RESPONSE_BYTES: u64 = 2048;

/// Identifies the listener at `http.listen`. If there is none, tests that the address can be bound.
pub(super) async fn http(config: &Config, report: &mut Report) {
    const RULE: &str = "http";
    const IN_USE_HINT: &str = "stop the other program, or change the port in http.listen and reload the agent";
    const BIND_HINT: &str = "set http.listen to a local address and a free port of 1024 or higher";

    let Some(address) = &config.http.listen else {
        return report.pass(RULE, "http.listen is off: health checks and metrics are disabled");
    };
    let suffix = if is_loopback(address) {
        " (loopback only: remote load balancers cannot connect)"
    } else {
        ""
    };
    let own_header = server_header(&config.cluster, &config.name);

    // Linux connects a wildcard address to loopback.
    match probe(&address.to_string()).await {
        Listener::Http { server } if agent_identity(&server) == agent_identity(&own_header) => {
            report.pass(RULE, format!("the agent is listening on {address}{suffix}"));
        }
        Listener::Http { server } => report.warn(RULE, format!("{address} is in use by `{server}`"), IN_USE_HINT),
        Listener::Unidentified => report.warn(RULE, format!("{address} is in use by another program"), IN_USE_HINT),
        Listener::Absent => match TcpListener::bind(address.to_string()).await {
            Ok(_) => report.pass(RULE, format!("{address} is available for the agent{suffix}")),
            Err(error) => report.warn(RULE, format!("cannot listen on {address}: {error}"), BIND_HINT),
        },
    }
}

/// What listens at an address.
enum Listener {
    /// A program that sends this HTTP `Server` header.
    Http { server: String },
    /// A program that sends no such header, or does not answer in time.
    Unidentified,
    /// The connection has failed.
    Absent,
}

/// Sends an HTTP request to `address` to find out what listens there.
async fn probe(address: &str) -> Listener {
    let Ok(header) = timeout(RESPONSE_TIMEOUT, fetch_server_header(address)).await else {
        return Listener::Unidentified;
    };

    match header {
        Ok(Some(server)) => Listener::Http { server },
        Ok(None) => Listener::Unidentified,
        Err(_) => Listener::Absent,
    }
}

/// Returns the `(cluster/name)` in an agent's `Server` header, or `None` for another program's.
///
/// The version is ignored. After an upgrade the old agent may still run, and the hint must not advise stopping it.
fn agent_identity(header: &str) -> Option<&str> {
    let (_version, identity) = header.strip_prefix("mysql-ha-agent/")?.split_once(' ')?;
    Some(identity)
}

fn is_loopback(address: &HostPort) -> bool {
    address.host == "localhost" || address.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Returns the listener's HTTP `Server` header, if it sends one. Fails only if it cannot connect.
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
    let header = text.lines().find_map(|line| line.strip_prefix("Server: "));
    Ok(header.map(|header| header.trim_end().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::super::report::Verdict;
    use super::*;

    /// Returns whether the rule passes, its message and its hint.
    async fn check_at(address: &str) -> (bool, String, String) {
        let mut report = Report::default();
        http(
            &crate::config::tests::config_with(&format!("http: {{listen: '{address}'}}")),
            &mut report,
        )
        .await;
        let finding = report.findings.remove(0);
        (
            finding.verdict == Verdict::Pass,
            finding.message.to_string(),
            finding.hints.concat(),
        )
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
        let own_response = format!(
            "HTTP/1.1 503 Service Unavailable\r\nServer: {}\r\n\r\n",
            server_header("orders", "db1")
        );
        for (response, passed, expected) in [
            (own_response.leak() as &str, true, "is listening"),
            (
                "HTTP/1.1 200 OK\r\nServer: mysql-ha-agent/0.0.1 (orders/db1)\r\n\r\n",
                true,
                "is listening",
            ),
            (
                "HTTP/1.1 200 OK\r\nServer: mysql-ha-agent/0.1.0 (users/db9)\r\n\r\n",
                false,
                "(users/db9)",
            ),
            ("HTTP/1.1 200 OK\r\n\r\n", false, "another program"),
            ("SSH-2.0-OpenSSH\r\n", false, "another program"),
        ] {
            let result = check_at(&fake_server(response).await).await;
            assert!(
                result.0 == passed && result.1.contains(expected),
                "{response}: {result:?}"
            );
            assert_eq!(result.2.is_empty(), passed, "{result:?}");
        }
    }

    #[tokio::test]
    async fn a_wildcard_address_reaches_the_local_listener() {
        let address = fake_server("HTTP/1.1 200 OK\r\nServer: nginx\r\n\r\n").await;
        let result = check_at(&address.replace("127.0.0.1", "0.0.0.0")).await;
        assert!(result.1.contains("`nginx`"), "{result:?}");
    }

    #[tokio::test]
    async fn reports_a_missing_listener() {
        let free = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .to_string();
        let result = check_at(&free).await;
        assert!(result.0 && result.1.contains("loopback only"), "{result:?}");
        // 192.0.2.0/24 is reserved for documentation.
        let result = check_at("192.0.2.1:8008").await;
        assert!(!result.0, "{result:?}");
        assert!(check_at("off").await.0);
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
    }
}
