//! Tests which `Host` headers the agent and the router answer on loopback.

use std::process::Stdio;

use serde_json::json;
use support::wait_for;
use support::zookeeper::PATIENCE;
use tokio::process::{Child, Command};

use super::sockets::{exchange, free_address, listens};

const FOREIGN: [&str; 7] = [
    "evil.example",
    "evil.example.:8008",
    "localhost.evil.example",
    "127.0.0.1.evil.example",
    "dash.example.org.evil.example",
    "evillocalhost.example",
    "not a.name",
];
const ALLOWED: [&str; 9] = [
    "localhost:9999",
    "db1.localhost",
    "127.0.0.1",
    "[::1]:9999",
    "10.0.0.11:8008",
    "upstream",
    "",
    "db1.example.org",
    "Dash.Example.org.:443",
];

/// The agent or the router, without MySQL and ZooKeeper.
struct Program {
    address: String,
    _process: Child,
    _folder: tempfile::TempDir,
}

impl Program {
    async fn start(subcommand: &str) -> Self {
        let (folder, address) = (tempfile::tempdir().unwrap(), free_address());
        let (file, state) = (folder.path().join("agent.yaml"), folder.path().join("state"));
        let config = json!({
            "cluster": "orders", "name": "db1.example.org", "state_dir": state, "run_dir": folder.path().join("run"),
            "zookeeper": {"hosts": ["127.0.0.1:1"]}, "failover": {"durability": "lossless"},
            "mysql": {"socket": "/nowhere/s", "user": "agent", "password": "a", "advertise": "127.0.0.1:3306",
                      "replication": {"user": "repl", "password": "b"}},
            "http": {"listen": address, "allowed_hosts": ["dash.example.org"]},
            "route": {"http": address, "writes": folder.path().join("writes"), "reads": "off", "state_dir": state},
        });
        std::fs::write(&file, config.to_string()).unwrap();
        let mut command = Command::new(support::binary());
        command
            .args([subcommand, "--config"])
            .arg(file)
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let process = command.spawn().unwrap();
        listens(&address).await;
        Self {
            address,
            _process: process,
            _folder: folder,
        }
    }

    /// A rebinding page can add the headers of a proxy.
    async fn get(&self, path: &str, host: &str) -> (u16, String) {
        let forged = "X-Forwarded-Host: localhost\r\nX-Forwarded-For: 127.0.0.1\r\nForwarded: host=localhost";
        exchange(
            &self.address,
            format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{forged}\r\n\r\n").as_bytes(),
        )
        .await
    }

    async fn assert_protects(&self, paths: &[&str]) {
        for host in FOREIGN {
            for path in paths {
                let (code, text) = self.get(path, host).await;
                assert_eq!(code, 403, "{host} {path}: {text}");
                assert_no_data(&text);
            }
        }
        for host in ALLOWED {
            let (code, text) = self.get("/metrics", host).await;
            assert!(code == 200 && text.contains("mysql_ha_"), "{host}: {text}");
        }
        assert_eq!(exchange(&self.address, b"GET /metrics HTTP/1.0\r\n\r\n").await.0, 200);
    }
}

#[track_caller]
fn assert_no_data(response: &str) {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(
        body.lines().count() == 1 && body.contains("http.allowed_hosts") && !head.contains("orders"),
        "{response}"
    );
}

#[tokio::test]
async fn agent_gives_a_foreign_host_only_the_status_of_health_checks() {
    let agent = Program::start("run").await;
    agent
        .assert_protects(&["/status", "/topology", "/history", "/metrics", "/ui", "/ui/state"])
        .await;
    wait_for("the control loop runs", PATIENCE, async || {
        match agent.get("/liveness", "localhost").await {
            (200, _) => Ok(()),
            (_, text) => Err(text),
        }
    })
    .await;
    for path in [
        "/liveness",
        "/",
        "/primary",
        "/read-write",
        "/replica?lag=5s",
        "/read-only",
        "/health",
    ] {
        let expected = if path == "/liveness" { 200 } else { 503 };
        let (code, text) = agent.get(path, "balancer.example").await;
        assert_eq!(code, expected, "{path}: {text}");
        assert_no_data(&text);
        assert_eq!(
            exchange(&agent.address, format!("OPTIONS {path} HTTP/1.0\r\n\r\n").as_bytes())
                .await
                .0,
            expected
        );
    }
}

#[tokio::test]
async fn router_refuses_a_foreign_host() {
    Program::start("route")
        .await
        .assert_protects(&["/status", "/metrics", "/events"])
        .await;
}
