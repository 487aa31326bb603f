//! Tests fencing escalation against everything that can block `super_read_only`.

use std::sync::Arc;
use std::time::Duration;

use mysql_ha_agent::mysql::connection::error::MysqlError;
use mysql_ha_agent::mysql::connection::{Connection, Location, Target};
use mysql_ha_agent::mysql::fencing::fence::{Fence, Fenced, Report};
use mysql_ha_agent::os::mysqld::process::Mysqld;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::FenceStep;
use support::mysqld::{LONG, Server};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Generous, so that a busy machine does not cause escalation. Tests that expect the first step to succeed use
/// [`LONG`], because they never wait for a step to time out.
const BUDGET: Duration = Duration::from_secs(5);

pub(crate) async fn server() -> Server {
    let server = Server::start().await;
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    server
}

pub(crate) async fn fence_of(server: &Server, known: bool) -> Fence {
    let mysqld = known.then(|| Arc::new(Mysqld::from_socket(&server.socket()).unwrap()));
    let (_, receiver) = watch::channel(mysqld);
    let mut fence = Fence::new(&server.agent(), vec!["spared".into()], receiver);
    fence.keep_open(LONG).await.unwrap();
    fence
}

/// Returns an open session that has executed `statements`.
pub(crate) async fn session(target: &Target, statements: &[&str]) -> Connection {
    let mut session = Connection::open_waiting(target, LONG, 1000).await.unwrap();
    for sql in statements {
        session.run(sql, LONG).await.unwrap();
    }
    session
}

/// Runs `sql` in the background and waits until a session is in `state`.
pub(crate) async fn hanging(
    server: &Server,
    target: &Target,
    sql: &'static str,
    state: &str,
) -> JoinHandle<Result<(), MysqlError>> {
    let mut connection = session(target, &[]).await;
    let statement = tokio::spawn(async move { connection.run(sql, LONG * 10).await });
    server
        .until(&format!(
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE STATE LIKE '{state}%')"
        ))
        .await;
    statement
}

async fn assert_read_only(server: &Server, report: &Report, fence_step: FenceStep) {
    assert_eq!(
        (&report.fenced, report.fence_step),
        (&Fenced::ReadOnly, Some(fence_step)),
        "{report:?}"
    );
    assert_eq!(server.value("@@global.super_read_only").await, "1");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn idle_server_is_fenced_immediately_and_a_read_only_one_is_untouched() {
    let server = server().await;
    // The fence reconnects if its connections were killed.
    for killed in [true, false] {
        let mut client = session(&server.app(), &["SELECT 1"]).await;
        let mut fence = fence_of(&server, true).await;
        if killed {
            server.kill_sessions_of("agent").await;
        }
        let report = fence.escalate(LONG, IfBlocked::Kill, || true).await;
        assert_read_only(&server, &report, FenceStep::ReadOnly).await;
        assert!(
            client.run("SELECT 1", LONG).await.is_err(),
            "connections killed: {killed}"
        );
        assert!(
            Connection::open(&server.app(), LONG).await.is_err(),
            "connections killed: {killed}"
        );
        server.reopen().await;
    }
    server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    let report = fence_of(&server, true)
        .await
        .escalate(LONG, IfBlocked::Kill, || true)
        .await;
    assert_eq!((report.fenced, report.fence_step), (Fenced::ReadOnly, None));
    assert_eq!(server.value("@@global.offline_mode").await, "0");
}

/// `offline_mode` disconnects an ordinary client, while an administrator needs `KILL`. A global read lock might not
/// block the fence at all.
#[tokio::test]
#[ignore = "needs servers"]
async fn lock_holders_cannot_prevent_a_fence() {
    let server = server().await;
    let (app, root) = (server.app(), server.root());
    for (target, lock, fence_step) in [
        (&app, "LOCK TABLES app.x WRITE", Some(FenceStep::Offline)),
        (&root, "LOCK TABLES app.x WRITE", Some(FenceStep::KillSessions)),
        (&root, "FLUSH TABLES WITH READ LOCK", None),
    ] {
        let holder = session(target, &[lock]).await;
        let report = fence_of(&server, true)
            .await
            .escalate(BUDGET, IfBlocked::Kill, || true)
            .await;
        let case = format!("{lock} of {}: {report:?}", target.user());
        assert_eq!(report.fenced, Fenced::ReadOnly, "{case}");
        assert!(
            fence_step.is_none_or(|fence_step| report.fence_step == Some(fence_step)),
            "{case}"
        );
        assert_eq!(server.value("@@global.super_read_only").await, "1", "{case}");
        drop(holder);
        server.reopen().await;
    }
    // DDL that waits for a metadata lock.
    let _reader = session(&root, &["BEGIN", "SELECT * FROM app.x"]).await;
    let alter = hanging(
        &server,
        &root,
        "ALTER TABLE app.x ADD c INT",
        "Waiting for table metadata lock",
    )
    .await;
    let report = fence_of(&server, true)
        .await
        .escalate(BUDGET, IfBlocked::Kill, || true)
        .await;
    assert_read_only(&server, &report, FenceStep::KillSessions).await;
    assert!(alter.await.unwrap().is_err());
}

/// The first round shows that read-only does not stop `XA COMMIT` of a prepared branch. A fence must therefore
/// disconnect clients, regardless of configured exemptions.
#[tokio::test]
#[ignore = "needs servers"]
async fn prepared_transaction_cannot_commit_after_a_fence() {
    let server = server().await;
    for fenced in [false, true] {
        let insert = format!("INSERT INTO app.x VALUES ({})", u8::from(fenced));
        let mut client = session(
            &server.app(),
            &["XA START 'a'", &insert, "XA END 'a'", "XA PREPARE 'a'"],
        )
        .await;
        if fenced {
            let mut fence = fence_of(&server, true).await;
            fence.set_kill_connections(false);
            let report = fence.escalate(LONG, IfBlocked::Kill, || true).await;
            assert_read_only(&server, &report, FenceStep::ReadOnly).await;
        } else {
            server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
        }
        let commit = client.run("XA COMMIT 'a'", LONG).await;
        assert_eq!(commit.is_ok(), !fenced, "fenced: {fenced}, {commit:?}");
        server
            .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
            .await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn spared_user_stays_connected_unless_it_blocks() {
    let server = server().await;
    server.root_runs(&["CREATE USER spared@localhost"]).await;
    let spared = Target::new(server.root().location().clone(), "spared", "");
    // Neither has CONNECTION_ADMIN. `offline_mode`, the fallback marker for an unrecorded fence, disconnects both.
    for kill_connections in [false, true] {
        let mut client = session(&server.app(), &["SELECT 1"]).await;
        let mut spared = session(&spared, &["SELECT 1"]).await;
        let mut fence = fence_of(&server, true).await;
        fence.set_kill_connections(kill_connections);
        let report = fence.escalate(LONG, IfBlocked::Kill, || true).await;
        assert_read_only(&server, &report, FenceStep::ReadOnly).await;
        assert_eq!(
            client.run("SELECT 1", LONG).await.is_ok(),
            !kill_connections,
            "{report:?}"
        );
        spared.run("SELECT 1", LONG).await.unwrap();
        assert!(report.unmarked);
        fence.mark().await;
        // On a busy server the statement may finish after `mark` returns.
        server.until("@@global.offline_mode").await;
        spared
            .run("SELECT 1", LONG)
            .await
            .expect_err("this read-only state is indistinguishable from an operator's");
        server.reopen().await;
    }
    // With CONNECTION_ADMIN the sessions survive `offline_mode`.
    server.root_runs(&["GRANT ALL ON *.* TO spared@localhost"]).await;
    let mut idle = session(&spared, &["SELECT 1"]).await;
    let mut holder = session(&spared, &["LOCK TABLES app.x WRITE"]).await;
    let report = fence_of(&server, true)
        .await
        .escalate(BUDGET, IfBlocked::Kill, || true)
        .await;
    assert_read_only(&server, &report, FenceStep::KillSessions).await;
    assert!(holder.run("SELECT 1", LONG).await.is_err());
    idle.run("SELECT 1", LONG).await.unwrap();
}

/// The commit must not succeed, whichever fencing step is needed (`docs/internals/hazards.md#10-released-commits`).
#[tokio::test]
#[ignore = "needs servers"]
async fn a_commit_that_waits_for_an_acknowledgement_never_returns_ok() {
    let server = server().await;
    let never = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    server.root_runs(&never).await;
    let commit = hanging(
        &server,
        &server.app(),
        "INSERT INTO app.x VALUES (1)",
        "Waiting for semi-sync ACK",
    )
    .await;
    let mysqld = Mysqld::from_socket(&server.socket()).unwrap();
    let report = fence_of(&server, true)
        .await
        .escalate(BUDGET, IfBlocked::Kill, || true)
        .await;
    assert!(
        commit.await.unwrap().is_err(),
        "an unacknowledged commit returned success"
    );
    match report.fenced {
        Fenced::Dead => mysqld.exited().await,
        Fenced::ReadOnly => assert_eq!(server.value("@@global.super_read_only").await, "1"),
        other => panic!("{other:?}"),
    }
}

/// The usual case: clients keep committing and a replica acknowledges. Disconnecting the replica during a commit would
/// block that commit forever and force a SIGKILL.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_busy_primary_with_a_healthy_replica_is_not_killed() {
    let (server, replica) = tokio::join!(server(), Server::start());
    replica
        .root_runs(&["SET GLOBAL rpl_semi_sync_replica_enabled=ON"])
        .await;
    replica.replicate_from(&server).await;
    let on = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    server.root_runs(&on).await;
    for round in 0..5 {
        let mut fence = fence_of(&server, true).await;
        let mut clients = Vec::new();
        for client in 0..4 {
            // Connect first, because the fence blocks new logins.
            let mut connection = session(&server.app(), &[]).await;
            let first = (round * 4 + client) * 100_000;
            clients.push(tokio::spawn(async move {
                let mut written = 0;
                while connection
                    .run(&format!("INSERT INTO app.x VALUES ({})", first + written), LONG)
                    .await
                    .is_ok()
                {
                    written += 1;
                }
            }));
        }
        server.until("(SELECT COUNT(*) FROM app.x) > 0").await;
        let report = fence.escalate(LONG, IfBlocked::Kill, || true).await;
        assert_eq!(
            (&report.fenced, report.fence_step),
            (&Fenced::ReadOnly, Some(FenceStep::ReadOnly)),
            "{report:?}"
        );
        for client in clients {
            client.await.unwrap();
        }
        server.reopen().await;
        server.until("@@global.rpl_semi_sync_source_enabled AND (SELECT VARIABLE_VALUE FROM performance_schema.global_status \
             WHERE VARIABLE_NAME = 'Rpl_semi_sync_source_clients') = '1'").await;
        server.root_runs(&["DELETE FROM app.x"]).await;
    }
}

/// An operator or a paused agent can leave a read-only change pending while a lock holder keeps writing. The fence must
/// detect and complete it, whatever its syntax and whichever of the two variables is waiting.
#[tokio::test]
#[ignore = "needs servers"]
async fn pending_read_only_does_not_count_as_fenced() {
    let server = server().await;
    server
        .root_runs(&["CREATE TABLE app.locked (id INT PRIMARY KEY)"])
        .await;
    for (before, label) in [
        ("OFF", "SET GLOBAL super_read_only = ON"),
        ("OFF", "SET @@global.super_read_only=ON"),
        ("OFF", "/* ticket 4711 */ SET GLOBAL super_read_only=ON"),
        ("OFF", "SET PERSIST super_read_only=ON"),
        ("OFF", "SET GLOBAL read_only=1, GLOBAL super_read_only=1"),
        ("ON", "SET @@global.super_read_only=1"),
    ] {
        server.root_runs(&[&format!("SET GLOBAL read_only = {before}")]).await;
        let mut holder = session(&server.root(), &["LOCK TABLES app.locked WRITE"]).await;
        let other = hanging(&server, &server.root(), label, "Waiting for global read lock").await;
        holder
            .run("REPLACE INTO app.locked VALUES (1)", LONG)
            .await
            .expect("the lock holder can still write");
        let mut fence = fence_of(&server, true).await;
        assert!(
            !fence.read_state(LONG).await.unwrap().fenced,
            "{label}: a pending read-only was reported as effective"
        );
        // Half the budget suffices, because the earlier steps only time out.
        let report = fence.escalate(BUDGET / 2, IfBlocked::Kill, || true).await;
        assert_eq!(
            (&report.fenced, report.fence_step),
            (&Fenced::ReadOnly, Some(FenceStep::KillSessions)),
            "{label}: {report:?}"
        );
        holder
            .run("INSERT INTO app.locked VALUES (2)", LONG)
            .await
            .expect_err("the lock holder was killed");
        assert!(fence.read_state(LONG).await.unwrap().fenced, "{label}: {report:?}");
        // Wait for the statement, so that it cannot affect the next case.
        let _ = other.await.unwrap();
        server.reopen().await;
    }
}

/// Only SIGKILL can complete this fence.
#[tokio::test]
#[ignore = "needs servers"]
async fn read_only_blocked_by_semi_sync_does_not_count_as_fenced() {
    let server = server().await;
    let never = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    server.root_runs(&never).await;
    let _commit = hanging(
        &server,
        &server.app(),
        "INSERT INTO app.x VALUES (1)",
        "Waiting for semi-sync ACK",
    )
    .await;
    let _other = hanging(&server, &server.agent(), "SET @@global.super_read_only = ON", "").await;
    server.until("@@global.super_read_only").await;
    let report = fence_of(&server, true)
        .await
        .escalate(BUDGET, IfBlocked::Kill, || true)
        .await;
    assert_eq!(
        (&report.fenced, report.fence_step),
        (&Fenced::Dead, Some(FenceStep::KillProcess)),
        "{report:?}"
    );
}

/// If the lease is renewed during fencing, mysqld survives and no pending statement disables writes later.
#[tokio::test]
#[ignore = "needs servers"]
async fn withdrawn_fence_kills_nothing() {
    let server = server().await;
    let never = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    server.root_runs(&never).await;
    let _commit = hanging(
        &server,
        &server.root(),
        "INSERT INTO app.x VALUES (1)",
        "Waiting for semi-sync ACK",
    )
    .await;
    let mysqld = Mysqld::from_socket(&server.socket()).unwrap();
    let report = fence_of(&server, true)
        .await
        .escalate(BUDGET, IfBlocked::Kill, || false)
        .await;
    assert_eq!(
        (&report.fenced, report.fence_step),
        (&Fenced::Withdrawn, Some(FenceStep::KillSessions)),
        "{report:?}"
    );
    assert!(!mysqld.has_exited());
    let closers = "(SELECT COUNT(*) FROM performance_schema.processlist WHERE INFO LIKE 'SET GLOBAL super_read_only%')";
    server.until(&format!("{closers} = 0")).await;
    assert_eq!(server.value("@@global.super_read_only").await, "0");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_frozen_server_is_killed_and_one_that_has_exited_is_dead() {
    let server = Server::start().await;
    let (mut fence, mut next) = (fence_of(&server, true).await, fence_of(&server, true).await);
    let mysqld = Mysqld::from_socket(&server.socket()).unwrap();
    server.signal("STOP");
    // The report waits for the exit. Give a busy kernel time to free the process's memory.
    let report = fence.escalate(Duration::from_secs(5), IfBlocked::Kill, || true).await;
    assert_eq!(
        (&report.fenced, report.fence_step),
        (&Fenced::Dead, Some(FenceStep::KillProcess)),
        "{report:?}"
    );
    mysqld.exited().await;
    let report = next.escalate(BUDGET, IfBlocked::Kill, || true).await;
    assert_eq!((report.fenced, report.fence_step), (Fenced::Dead, None));
}

/// The process watcher may not have found the restarted mysqld, or may be unable to.
#[tokio::test]
#[ignore = "needs servers"]
async fn writable_server_is_fenced_even_if_the_known_process_exited() {
    let mut server = server().await;
    let mut fence = fence_of(&server, true).await;
    server.kill();
    server.restart().await;
    assert!(!fence.process_is_alive());
    let report = fence.escalate(LONG, IfBlocked::Kill, || true).await;
    assert_read_only(&server, &report, FenceStep::ReadOnly).await;
}

/// The process watcher also stays with the original server.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_reload_changes_the_account_and_not_the_server() {
    let server = Server::start().await;
    let mut fence = fence_of(&server, true).await;
    server.root_runs(&["ALTER USER agent IDENTIFIED BY 'rotated'"]).await;
    fence.retarget(&Target::new(
        Location::Socket("/no/such/socket".into()),
        "agent",
        "rotated",
    ));
    server.kill_sessions_of("agent").await;
    assert_eq!(fence.read_state(LONG).await.unwrap().uuid, server.uuid().await);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn keepalives_replace_killed_connections() {
    const SESSIONS: &str = "FROM performance_schema.processlist WHERE USER = 'agent'";
    let count = format!("(SELECT COUNT(*) {SESSIONS})");
    let server = Server::start().await;
    let mut fence = fence_of(&server, true).await;

    server.kill_sessions_of("agent").await;
    server.until(&format!("{count} = 0")).await;
    fence.keep_open(LONG).await.unwrap();
    assert_eq!(server.value(&count).await, "3");

    for _ in 0..3 {
        let oldest = server.value(&format!("(SELECT MIN(ID) {SESSIONS})")).await;
        server.root_runs(&[&format!("KILL {oldest}")]).await;
        server.until(&format!("{count} = 2")).await;

        for _ in 0..3 {
            fence.keep_open(LONG).await.unwrap();
        }
        assert_eq!(server.value(&count).await, "3");
    }
}

/// `fencing.command` runs first. SIGKILL follows if it fails, hangs or falsely reports success.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_frozen_server_is_ended_by_the_command_or_killed_after_it() {
    let expected = "fencing.command";
    for (script, fence_step, output) in [
        ("kill -KILL $0", FenceStep::Command, ""),
        ("exit 0", FenceStep::KillProcess, ""),
        ("exit 3", FenceStep::KillProcess, "exit status: 3"),
        ("sleep 1000", FenceStep::KillProcess, "ms and was killed"),
    ] {
        let server = Server::start().await;
        let mysqld = Mysqld::from_socket(&server.socket()).unwrap();
        let label = ["sh", "-c", script, &mysqld.pid().to_string()].map(str::to_owned);
        let mut fence = fence_of(&server, true).await.with_command(Some(label.to_vec()));
        server.signal("STOP");
        let report = fence.escalate(BUDGET, IfBlocked::Kill, || true).await;
        assert_eq!(
            (&report.fenced, report.fence_step),
            (&Fenced::Dead, Some(fence_step)),
            "{script}: {report:?}"
        );
        let trouble = report
            .problems
            .iter()
            .find(|text| text.to_string().contains(expected))
            .cloned()
            .unwrap_or_default();
        assert!(
            trouble.to_string().contains(output) && trouble.is_empty() == output.is_empty(),
            "{script}: {report:?}"
        );
    }
}

/// The exit cannot be observed, and a successful `fencing.command` is no proof.
#[tokio::test]
#[ignore = "needs servers"]
async fn frozen_server_with_an_unknown_process_is_not_reported_as_fenced() {
    let server = Server::start().await;
    let label = ["sh", "-c", "exit 0"].map(str::to_owned);
    let with = fence_of(&server, false).await.with_command(Some(label.to_vec()));
    let without = fence_of(&server, false).await;
    server.signal("STOP");
    for (mut fence, command) in [(with, true), (without, false)] {
        let report = fence
            .escalate(Duration::from_millis(500), IfBlocked::Kill, || true)
            .await;
        assert_eq!(report.fence_step == Some(FenceStep::Command), command, "{report:?}");
        assert!(
            matches!(&report.fenced, Fenced::Failed(why) if why.to_string().contains("mysqld_pid_file")),
            "{report:?}"
        );
    }
}
