//! Runs the `prestop` subcommand on a real server, before the SIGTERM that systemd would send.

use std::process::Output;
use std::time::{Duration, Instant};

use support::mysqld::{LONG, Server};

use super::containment::waiting_heartbeat;
use super::control::pair;
use super::fence::{hanging, server, session};
use super::probe::no_acknowledgement;

const WAITS: &str = "Waiting for semi-sync ACK";
/// The longest that `prestop` may delay a shutdown, with a margin for a busy machine.
const BOUND: Duration = Duration::from_secs(10);

/// Runs `prestop` with a configuration in which only the server's socket exists.
async fn prestop(server: &Server, password: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("agent.yaml");
    let path = folder.path().display();
    let socket = server.socket();
    let config = format!(
        "cluster: c\nname: db1\nzookeeper: {{hosts: ['127.0.0.1:1']}}\nfailover: {{durability: lossless}}\n\
         state_dir: {path}/state\nrun_dir: {path}/run\n\
         mysql: {{socket: {}, user: agent, password: {password}, advertise: '127.0.0.1:3306', \
         replication: {{user: repl, password: x}}}}\n",
        socket.display()
    );
    std::fs::write(&file, config).unwrap();
    let mut subcommand = tokio::process::Command::new(env!("CARGO_BIN_EXE_mysql-ha-agent"));
    let begun = Instant::now();
    let output = subcommand
        .arg("--config")
        .arg(&file)
        .arg("prestop")
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    assert!(begun.elapsed() < BOUND, "{:?}: {output:?}", begun.elapsed());
    assert!(
        !folder.path().join("state").exists(),
        "prestop must not create state: {output:?}"
    );
    output
}

fn output_text(output: &Output) -> String {
    format!(
        "{:?} {}{}",
        output.status.code(),
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// An ordinary client and an administrator, whom `offline_mode` spares, each have an unacknowledged commit. A plain
/// shutdown returns OK to at least one. After `prestop` neither gets an OK. See
/// `docs/internals/hazards.md#8-clean-shutdown`.
#[tokio::test]
#[ignore = "needs servers"]
async fn shutdown_returns_ok_unless_prestop_runs_first() {
    for ahead in [false, true] {
        let server = server().await;
        no_acknowledgement(&server).await;
        let client = hanging(&server, &server.app(), "INSERT INTO app.x VALUES (1)", WAITS).await;
        let two = "INSERT INTO app.x VALUES (2)";
        let mut admin = session(&server.root(), &[]).await;
        let admin = tokio::spawn(async move { admin.run(two, LONG * 10).await });
        // The second commit queues behind the first, so its state does not mention semi-sync.
        let waiting = format!(
            "(SELECT COUNT(*) FROM performance_schema.processlist \
             WHERE STATE LIKE '{WAITS}%' OR STATE LIKE 'waiting for handler commit%') = 2"
        );
        server.until(&waiting).await;
        if ahead {
            let output = prestop(&server, "agent-secret").await;
            assert!(
                output_text(&output).starts_with("Some(0) mysqld was killed"),
                "{}",
                output_text(&output)
            );
        }
        server.signal("TERM");
        let answers = [client.await.unwrap(), admin.await.unwrap()];
        assert_eq!(
            answers.iter().any(Result::is_ok),
            !ahead,
            "prestop: {ahead}, {answers:?}"
        );
    }
}

/// `prestop` disconnects the clients, mysqld exits cleanly, and no setting survives the restart.
/// See `docs/internals/hazards.md#8-clean-shutdown`.
#[tokio::test]
#[ignore = "needs servers"]
async fn without_waiting_commits_mysqld_ends_cleanly() {
    let mut server = server().await;
    let mut client = session(&server.app(), &["INSERT INTO app.x VALUES (1)"]).await;
    let _locks = session(&server.root(), &["LOCK TABLES app.x WRITE"]).await;
    let output = prestop(&server, "agent-secret").await;
    assert!(
        output_text(&output).starts_with("Some(0) mysqld can be stopped"),
        "{}",
        output_text(&output)
    );
    assert!(
        client.run("SELECT 1", LONG).await.is_err(),
        "a remaining client could commit before the shutdown"
    );
    assert_eq!(server.value("@@global.offline_mode").await, "1");
    assert!(server.terminate().await.success(), "mysqld did not shut down cleanly");
    assert!(output_text(&prestop(&server, "agent-secret").await).starts_with("Some(0) mysqld is not running"));
    server.restart().await;
    assert_eq!(
        server
            .value("CONCAT(@@global.offline_mode, @@global.super_read_only)")
            .await,
        "00",
        "the fence was persisted"
    );
}

/// A replica's clients stay connected until mysqld exits. See `docs/internals/hazards.md#8-clean-shutdown`.
#[tokio::test]
#[ignore = "needs servers"]
async fn prestop_leaves_a_replica_unchanged() {
    let (_primary, mut replica) = pair().await;
    let mut reader = session(&replica.app(), &["SELECT 1"]).await;
    let output = prestop(&replica, "agent-secret").await;
    assert!(
        output_text(&output).starts_with("Some(0) mysqld can be stopped"),
        "{}",
        output_text(&output)
    );
    reader.run("SELECT 1", LONG).await.unwrap();
    let flags = "CONCAT(@@global.offline_mode, @@global.super_read_only)";
    assert_eq!(replica.value(flags).await, "01");
    assert!(replica.terminate().await.success());
}

/// An unresponsive server may have waiting commits and is killed. One that refuses the login is only reported.
/// See `docs/internals/hazards.md#8-clean-shutdown`.
#[tokio::test]
#[ignore = "needs servers"]
async fn without_a_login_only_an_unresponsive_server_is_killed() {
    let mut server = server().await;
    let refused = output_text(&prestop(&server, "wrong").await);
    assert!(
        refused.starts_with("Some(4) mysqld was left running") && refused.contains("access denied"),
        "{refused}"
    );
    server.signal("STOP");
    let silent = output_text(&prestop(&server, "agent-secret").await);
    assert!(silent.starts_with("Some(0) mysqld was killed"), "{silent}");
    assert!(!server.terminate().await.success());
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_waiting_heartbeat_is_no_reason_to_kill() {
    for ack_count in [1, 2] {
        let mut server = server().await;
        let _heartbeat = waiting_heartbeat(&server).await;
        let count = format!("SET GLOBAL rpl_semi_sync_source_wait_for_replica_count = {ack_count}");
        server.root_runs(&[&count]).await;

        let output = output_text(&prestop(&server, "agent-secret").await);
        assert!(output.starts_with("Some(0) mysqld can be stopped"), "{output}");
        assert!(server.terminate().await.success(), "mysqld did not shut down cleanly");
    }
}
