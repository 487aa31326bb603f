//! The agent must validate its timing against the session timeout that ZooKeeper *grants*, not the configured one.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use support::zookeeper::{Agent, PATIENCE, Server};
use tokio::time::{sleep, timeout};

/// Configures an agent without a mysqld that requests the default 10 s session.
fn configure(folder: &Path, hosts: &[String]) {
    let path = folder.display();
    let text = format!(
        "cluster: c\nname: db1\nzookeeper: {{hosts: {hosts:?}, session_timeout: 10s}}\nstate_dir: {path}/state\n\
         run_dir: {path}/run\nfailover: {{durability: async}}\nhttp: {{listen: 'off'}}\nmysql: {{socket: {path}/none.sock, user: agent, \
         password: x, advertise: '127.0.0.1:3306', replication: {{user: repl, password: x}}}}\n"
    );
    std::fs::write(folder.join("agent.yaml"), text).unwrap();
}

/// Runs `check`, and returns its finding for `rule`, or null.
fn finding(folder: &Path, rule: &str) -> Value {
    let mut check = Command::new(env!("CARGO_BIN_EXE_mysql-ha-agent"));
    check
        .args(["check", "--json", "--config"])
        .arg(folder.join("agent.yaml"));
    let report: Value = serde_json::from_slice(&check.output().unwrap().stdout).unwrap();
    report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .find(|finding| finding["rule"] == rule)
        .cloned()
        .unwrap_or_default()
}

/// Starts an agent that logs to `log` in `folder`.
fn agent(folder: &Path, port: u16) -> Child {
    configure(folder, &[format!("127.0.0.1:{port}")]);
    let log = std::fs::File::create(folder.join("log")).unwrap();
    // The agent must exit even if the test is killed.
    Command::new("setpriv")
        .args([
            "--pdeathsig",
            "KILL",
            env!("CARGO_BIN_EXE_mysql-ha-agent"),
            "run",
            "--config",
        ])
        .arg(folder.join("agent.yaml"))
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap()
}

/// Waits until the log has all of `parts`.
async fn wait_for_log(folder: &Path, parts: &[&str]) {
    let log = || std::fs::read_to_string(folder.join("log")).unwrap();
    let logged = async {
        while !parts.iter().all(|part| log().contains(part)) {
            sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    assert!(
        timeout(PATIENCE, logged).await.is_ok(),
        "timed out waiting for {parts:?} in:\n{}",
        log()
    );
}

fn grants(server: &mut Server, milliseconds: u32) {
    server.kill();
    let file = server.folder().join("zoo.cfg");
    let text = std::fs::read_to_string(&file).unwrap();
    let other_lines: String = text
        .lines()
        .filter(|line| !line.starts_with("maxS"))
        .map(|line| format!("{line}\n"))
        .collect();
    std::fs::write(&file, format!("{other_lines}maxSessionTimeout={milliseconds}\n")).unwrap();
    server.up();
}

#[tokio::test]
#[ignore = "needs servers"]
async fn short_session_timeout_stops_startup_and_is_logged_after_a_reconnect() {
    const SUM: [&str; 2] = [
        "= 5.64s > session_timeout 2s",
        "raise zookeeper.session_timeout to 5800ms",
    ];
    let mut server = Server::start().await;
    let folder = tempfile::tempdir().unwrap();
    grants(&mut server, 2000);
    let mut first = agent(folder.path(), server.port);
    wait_for_log(folder.path(), &SUM).await;
    assert_eq!(first.wait().unwrap().code(), Some(2));
    assert_eq!(finding(folder.path(), "timing")["verdict"], "fail");

    grants(&mut server, 60_000);
    let mut second = agent(folder.path(), server.port);
    wait_for_log(folder.path(), &["granted_ms=10000"]).await;
    grants(&mut server, 2000);
    wait_for_log(folder.path(), &SUM).await;
    assert_eq!(second.try_wait().unwrap(), None, "a running agent must keep running");
    second.kill().unwrap();
    second.wait().unwrap();
}

#[tokio::test]
#[ignore = "needs servers"]
async fn check_warns_about_a_long_tick() {
    let packaged = include_str!("../../../packaging/zoo.cfg")
        .lines()
        .find(|line| line.starts_with("tickTime="));
    let folder = tempfile::tempdir().unwrap();
    for (tick, verdict, text) in [
        (packaged.unwrap(), "pass", "short"),
        ("tickTime=2000", "warn", "tickTime=2000:"),
    ] {
        // -1 restores the default of two ticks.
        let server = Server::start_with(|_| format!("{tick}\nminSessionTimeout=-1\n")).await;
        Agent::new(server.options(), "db1").await;
        let hosts = ["127.0.0.1", "localhost"].map(|host| format!("{host}:{}", server.port));
        configure(folder.path(), &hosts);
        let found = finding(folder.path(), "zookeeper-tick");
        assert!(
            found["verdict"] == verdict && found["found"].as_str().unwrap().contains(text),
            "{found}"
        );

        configure(folder.path(), &hosts[..1]);
        assert_eq!(
            finding(folder.path(), "zookeeper-tick"),
            Value::Null,
            "a single server has no leader to replace"
        );
    }
}
