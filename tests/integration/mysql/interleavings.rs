//! Reproduces the MySQL behaviour behind `docs/internals/hazards.md` on real servers, and verifies the countermeasures.

use fixtures::reports::data_incarnation;
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_agent::mysql::facts::Reading;
use mysql_ha_agent::mysql::fencing::fence::Fenced;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::escalation::FenceStep;
use mysql_ha_core::health::detector::Outcome;
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::gtid::GtidSet;
use std::time::Duration;
use support::mysqld::{LONG, Server};

use super::control::{act, executed, held_back, pair, status};
use super::fence::{fence_of, hanging, server};
use super::probe::{LIMIT, no_acknowledgement, outcome, primary, prober, reading, tried};

/// The state of a session whose commit waits.
pub(crate) const WAITS: &str = "Waiting for semi-sync ACK";
pub(crate) const ACKNOWLEDGES: &str = "(SELECT VARIABLE_VALUE FROM performance_schema.global_status \
                            WHERE VARIABLE_NAME = 'Rpl_semi_sync_replica_status') = 'ON'";
const IO_RUNS: &str = "(SELECT SERVICE_STATE FROM performance_schema.replication_connection_status) = 'ON'";

/// Returns a semi-sync primary and its one acknowledging replica.
pub(crate) async fn acknowledging_pair() -> (Server, Server) {
    let (primary, replica) = pair().await;
    act(&replica, MysqlAction::Acknowledge { on: true }).await.unwrap();
    replica.until(ACKNOWLEDGES).await;
    act(&primary, MysqlAction::AwaitAcknowledgements { count: 1 })
        .await
        .unwrap();
    (primary, replica)
}

/// Commits a row and expects an OK.
async fn commits(server: &Server, id: u32) {
    let mut client = Connection::open(&server.app(), LONG).await.unwrap();
    client
        .run(&format!("INSERT INTO app.x VALUES ({id})"), LONG)
        .await
        .unwrap();
}

/// See `docs/internals/hazards.md#4-ack-after-vote`.
#[tokio::test]
#[ignore = "needs servers"]
async fn disabled_semi_sync_acknowledges_until_the_io_thread_restarts() {
    let (primary, replica) = acknowledging_pair().await;
    replica
        .root_runs(&["SET GLOBAL rpl_semi_sync_replica_enabled=OFF"])
        .await;
    commits(&primary, 1).await;
    act(&replica, MysqlAction::Acknowledge { on: false }).await.unwrap();
    replica.until(IO_RUNS).await;
    let commit = hanging(&primary, &primary.app(), "INSERT INTO app.x VALUES (2)", WAITS).await;
    assert!(!commit.is_finished());
}

/// Shows why a member leaves the sync set only after its agent confirms, or after a full eviction: lock the account,
/// kill the dump thread, verify that it is gone. See `docs/internals/hazards.md#6-incomplete-eviction`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_locked_account_or_an_ended_dump_thread_alone_stops_no_acknowledgement() {
    let (primary, replica) = acknowledging_pair().await;
    let end_dump = async || {
        let dump =
            "SELECT CAST(ID AS CHAR) AS id FROM performance_schema.processlist WHERE COMMAND LIKE 'Binlog Dump%'";
        let id = primary.row(dump).await.text_or_empty("id");
        primary.root_runs(&[&format!("KILL {id}")]).await;
        primary
            .until(&format!(
                "NOT EXISTS (SELECT 1 FROM performance_schema.processlist WHERE ID = {id})"
            ))
            .await;
    };
    primary.root_runs(&["ALTER USER repl ACCOUNT LOCK"]).await;
    commits(&primary, 1).await;
    primary.root_runs(&["ALTER USER repl ACCOUNT UNLOCK"]).await;
    end_dump().await;
    commits(&primary, 2).await;
    primary.root_runs(&["ALTER USER repl ACCOUNT LOCK"]).await;
    end_dump().await;
    replica
        .until("(SELECT LAST_ERROR_NUMBER FROM performance_schema.replication_connection_status) <> 0")
        .await;
    let commit = hanging(&primary, &primary.app(), "INSERT INTO app.x VALUES (3)", WAITS).await;
    assert!(!commit.is_finished());
}

/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[tokio::test]
#[ignore = "needs servers"]
async fn relay_log_recovery_throws_away_what_was_acknowledged() {
    let (mut primary, mut replica) = acknowledging_pair().await;
    // Keeps replication stopped after each restart.
    act(&replica, MysqlAction::PersistReadOnly).await.unwrap();
    let _lock = held_back(&primary, &replica, 1).await;
    let acknowledged = executed(&primary).await;
    primary.kill();
    for recovery in ["OFF", "ON"] {
        replica.kill();
        replica
            .restart_with(&[&format!("--relay-log-recovery={recovery}")])
            .await;
        let retrieved: GtidSet = status(&replica, "Retrieved_Gtid_Set").await.parse().unwrap();
        let has_all = retrieved.union(&executed(&replica).await).contains(&acknowledged);
        assert_eq!(has_all, recovery == "OFF", "relay_log_recovery={recovery}");
    }
}

/// The facts show which restarts can lose received transactions, and whether a host crash can lose commits.
/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[tokio::test]
#[ignore = "needs servers"]
async fn restart_risks_are_detected() {
    let mut server = server().await;
    let facts = async |server: &Server| match reading(server).await {
        Reading::Facts(facts) => *facts,
        Reading::Unsupported(why) => panic!("{why}"),
    };
    let keeps = ServerFacts {
        incarnation: "boot/start/pid".into(),
        ..facts(&server).await
    };
    assert_eq!(
        (data_incarnation(&keeps).as_str(), keeps.synced_commits),
        ("boot", true)
    );
    server.root_runs(&["SET GLOBAL sync_binlog=0"]).await;
    assert!(!facts(&server).await.synced_commits);
    server.kill();
    server.restart_with(&["--relay-log-recovery=ON"]).await;
    let loses = ServerFacts {
        incarnation: "boot/start/pid".into(),
        ..facts(&server).await
    };
    assert_eq!(
        (data_incarnation(&loses).as_str(), loses.synced_commits),
        ("boot/start/pid", true)
    );
}

/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
fn the_shipped_settings_keep_relay_logs() {
    let settings = include_str!("../../../packaging/mysql-ha.cnf");
    let keeps_relay_logs = settings
        .lines()
        .any(|line| line.replace(' ', "") == "relay_log_recovery=OFF");
    assert!(
        keeps_relay_logs,
        "packaging/mysql-ha.cnf: a killed replica would lose what it has acknowledged"
    );
}

/// Compares a clean shutdown with a fence while a commit is unacknowledged. The client is an administrator, because
/// `offline_mode` does not disconnect those. See `docs/internals/hazards.md#8-clean-shutdown`.
#[tokio::test]
#[ignore = "needs servers"]
async fn shutdown_returns_ok_and_a_fence_does_not() {
    for fenced in [false, true] {
        let server = server().await;
        no_acknowledgement(&server).await;
        let commit = hanging(&server, &server.root(), "INSERT INTO app.x VALUES (1)", WAITS).await;
        if fenced {
            let report = fence_of(&server, true)
                .await
                .escalate(Duration::from_secs(5), IfBlocked::Kill, || true)
                .await;
            assert_eq!(
                (&report.fenced, report.fence_step),
                (&Fenced::Dead, Some(FenceStep::KillProcess)),
                "{report:?}"
            );
        } else {
            server.signal("TERM");
        }
        assert_eq!(commit.await.unwrap().is_ok(), !fenced, "fenced: {fenced}");
    }
}

/// See `docs/internals/hazards.md#9-semi-sync-fallback`.
#[tokio::test]
#[ignore = "needs servers"]
async fn semi_sync_times_out_by_default() {
    let server = server().await;
    let semi_sync = async || {
        let Reading::Facts(facts) = reading(&server).await else {
            panic!("unsupported")
        };
        facts.semi_sync
    };
    server
        .root_runs(&["SET GLOBAL rpl_semi_sync_source_timeout=50, GLOBAL rpl_semi_sync_source_enabled=ON"])
        .await;
    let source = semi_sync().await.source.unwrap();
    assert!(
        source.on && !source.strict,
        "this setting must not count as strict: {source:?}"
    );
    // The client gets an OK although no replica has the commit.
    commits(&server, 1).await;
    assert!(!semi_sync().await.source.unwrap().on);

    server.root_runs(&["SET GLOBAL rpl_semi_sync_source_enabled=OFF"]).await;
    act(&server, MysqlAction::AwaitAcknowledgements { count: 1 })
        .await
        .unwrap();
    let source = semi_sync().await.source.unwrap();
    assert!(source.on && source.strict && source.count >= 1);
    let settings = "CONCAT_WS(' ', @@global.rpl_semi_sync_source_timeout, @@global.rpl_semi_sync_source_wait_no_replica, \
                    @@global.rpl_semi_sync_source_wait_point, @@global.rpl_semi_sync_source_wait_for_replica_count)";
    assert_eq!(server.value(settings).await, "4294967295 1 AFTER_SYNC 1");
    let commit = hanging(&server, &server.app(), "INSERT INTO app.x VALUES (2)", WAITS).await;
    assert!(!commit.is_finished());
}

/// With both threads stopped, even changing a retry setting purges the relay log. A running applier prevents that.
/// See `docs/internals/hazards.md#15-relay-log-purge`.
#[tokio::test]
#[ignore = "needs servers"]
async fn source_change_with_both_threads_stopped_purges_the_relay_log() {
    let (primary, replica) = pair().await;
    let received = async || {
        let retrieved: GtidSet = status(&replica, "Retrieved_Gtid_Set").await.parse().unwrap();
        retrieved.union(&executed(&replica).await)
    };
    for (keeps_relay_logs, retries) in [(true, 7), (false, 8)] {
        let lock = if keeps_relay_logs {
            Some(held_back(&primary, &replica, 2).await)
        } else {
            replica.root_runs(&["STOP REPLICA SQL_THREAD"]).await;
            primary.root_runs(&["INSERT INTO app.x VALUES (3)"]).await;
            None
        };
        let all = executed(&primary).await;
        while !received().await.contains(&all) {
            tokio::task::yield_now().await;
        }
        let change = format!("CHANGE REPLICATION SOURCE TO SOURCE_RETRY_COUNT={retries}");
        replica.root_runs(&["STOP REPLICA IO_THREAD", &change]).await;
        assert_eq!(
            received().await.contains(&all),
            keeps_relay_logs,
            "the applier runs: {keeps_relay_logs}"
        );
        if lock.is_some() {
            drop(lock);
            replica.root_runs(&["START REPLICA IO_THREAD"]).await;
            replica.catch_up(&primary).await;
        }
    }
}

/// A commit received before semi-sync was enabled on the replica is only acknowledged together with a later one.
/// See `docs/internals/hazards.md#16-stuck-commits`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_replica_enabled_late_acknowledges_with_the_next_commit() {
    let (primary, replica) = pair().await;
    act(&primary, MysqlAction::CreateHeartbeatTable).await.unwrap();
    act(&primary, MysqlAction::AwaitAcknowledgements { count: 1 })
        .await
        .unwrap();
    let commit = hanging(&primary, &primary.app(), "INSERT INTO app.x VALUES (1)", WAITS).await;
    replica.until("EXISTS (SELECT 1 FROM app.x)").await;
    act(&replica, MysqlAction::Acknowledge { on: true }).await.unwrap();
    replica.until(ACKNOWLEDGES).await;
    assert!(
        !commit.is_finished(),
        "the commit was acknowledged, so the marker is no longer needed"
    );
    act(&primary, MysqlAction::CommitMarker).await.unwrap();
    tokio::time::timeout(LONG, commit)
        .await
        .expect("the marker releases the commit")
        .unwrap()
        .unwrap();
}

/// Returns the probe outcome while an account statement awaits its acknowledgement, and then fences the server. The
/// statement holds the ACL cache lock, so no replica can log in to acknowledge it.
async fn probe_while_an_account_statement_waits(server: &Server) -> Outcome {
    let mut prober = prober(server);
    outcome(&mut prober, LONG).await;
    let mut fence = fence_of(server, true).await;
    no_acknowledgement(server).await;
    let root = server.root();
    let mut observer = Connection::open(&root, LONG).await.unwrap();
    let mut creates = Connection::open(&root, LONG).await.unwrap();
    let account = tokio::spawn(async move { creates.run("CREATE USER waits@localhost", LONG * 10).await });
    let mut count = async |state: &str| {
        let of =
            format!("SELECT COUNT(*) AS n FROM performance_schema.threads WHERE PROCESSLIST_STATE LIKE '{state}%'");
        observer.row(&of, LONG).await.unwrap().number("n")
    };
    while count(WAITS).await != Some(1) {
        tokio::task::yield_now().await;
    }
    let app = server.app();
    let login = tokio::spawn(async move { Connection::open(&app, LONG * 10).await.map(drop) });
    while count("Waiting for acl cache lock").await != Some(1) {
        tokio::task::yield_now().await;
    }
    let shown = outcome(&mut prober, LIMIT).await;
    // The probes must keep their connections through a pause, because they cannot log in again.
    server.signal("STOP");
    assert!(
        matches!(outcome(&mut prober, LIMIT).await, Outcome::Failure { .. }),
        "the probe succeeded on a stalled server"
    );
    server.signal("CONT");
    let again = outcome(&mut prober, LIMIT).await;
    assert_eq!(
        std::mem::discriminant(&again),
        std::mem::discriminant(&shown),
        "{again:?} after {shown:?}"
    );
    let report = fence.escalate(Duration::from_secs(6), IfBlocked::Kill, || true).await;
    assert_eq!(
        (&report.fenced, report.fence_step),
        (&Fenced::Dead, Some(FenceStep::KillProcess)),
        "{report:?}"
    );
    assert!(
        account.await.unwrap().is_err() && login.await.unwrap().is_err(),
        "no client may see success"
    );
    shown
}

/// Sessions with an active role cache their privileges. See `docs/internals/hazards.md#16-stuck-commits`.
#[tokio::test]
#[ignore = "needs servers"]
async fn sessions_with_an_active_role_see_the_account_statement_that_waits() {
    let shown = probe_while_an_account_statement_waits(&primary().await).await;
    assert!(
        matches!(&shown, Outcome::Blocked { by } if by.to_string().contains("prevents all logins")),
        "{shown:?}"
    );
}

/// Without an active role most statements block too, so the probes see a stalled server.
/// See `docs/internals/hazards.md#16-stuck-commits`.
#[tokio::test]
#[ignore = "needs servers"]
async fn waiting_account_statement_blocks_logins_until_mysqld_is_killed() {
    let server = primary().await;
    let mut root = Connection::open(&server.root(), LONG).await.unwrap();
    for sql in [
        "SET sql_log_bin=0",
        "GRANT RELOAD, PROCESS, REPLICATION CLIENT, REPLICATION SLAVE ON *.* TO agent",
        "GRANT SYSTEM_VARIABLES_ADMIN, SESSION_VARIABLES_ADMIN, CONNECTION_ADMIN, SYSTEM_USER ON *.* TO agent",
        "GRANT ALL ON mysql_ha.* TO agent",
        "GRANT SELECT ON performance_schema.* TO agent",
        "ALTER USER agent DEFAULT ROLE NONE",
    ] {
        root.run(sql, LONG).await.unwrap();
    }
    let shown = probe_while_an_account_statement_waits(&server).await;
    assert!(matches!(shown, Outcome::Stalled { .. }), "{shown:?}");
}

/// See `docs/internals/hazards.md#17-inflated-watermark`.
#[tokio::test]
#[ignore = "needs servers"]
async fn gtid_executed_includes_unacknowledged_commits_after_a_crash() {
    let mut server = primary().await;
    let mut prober = prober(&server);
    outcome(&mut prober, LONG).await;
    let watermark = tried(&mut prober, LONG).await.heartbeat.unwrap().executed;
    no_acknowledgement(&server).await;
    let before = executed(&server).await;
    let _commit = hanging(&server, &server.app(), "INSERT INTO app.x VALUES (1)", WAITS).await;
    assert_eq!(
        executed(&server).await,
        before,
        "a waiting commit must not be in gtid_executed"
    );
    server.kill();
    server.restart().await;
    let after = executed(&server).await;
    assert_eq!(
        after.subtract(&before).count(),
        1,
        "crash recovery must commit what is in the binlog"
    );
    assert!(
        before.contains(&watermark),
        "the watermark must exclude unacknowledged commits"
    );
}
