//! Tests that a contained server acknowledges no write, and resumes in the same process
//! (`docs/internals/protocol.md#containment`).

use std::sync::Arc;
use std::time::Duration;

use mysql_ha_agent::mysql::connection::{Connection, Location, Target};
use mysql_ha_agent::mysql::fencing::fence::{Fence, Fenced, SharedProof};
use mysql_ha_agent::os::clock;
use mysql_ha_agent::os::mysqld::process::Mysqld;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::fencing::kill::KillReason;
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::timers::fencing::PROOF_INTERVAL;
use support::mysqld::{LONG, Server};
use tokio::sync::watch;

use super::fence::{fence_of, hanging, server, session};
use super::probe::no_acknowledgement;

const BUDGET: Duration = Duration::from_secs(3);
const BARRIERS: &str = "FROM performance_schema.processlist WHERE INFO LIKE 'SET GLOBAL super_read_only%'";

/// Returns a server with an application's commit that waits for an acknowledgement. The task has its result.
async fn blocked() -> (Server, tokio::task::JoinHandle<bool>) {
    let server = server().await;
    let commit = block_a_commit(&server).await;
    (server, commit)
}

async fn block_a_commit(server: &Server) -> tokio::task::JoinHandle<bool> {
    let never = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    server.root_runs(&never).await;
    let commit = hanging(
        server,
        &server.app(),
        "INSERT INTO app.x VALUES (1)",
        "Waiting for semi-sync ACK",
    )
    .await;
    tokio::spawn(async { commit.await.unwrap().is_ok() })
}

async fn assert_contains(fence: &mut Fence) {
    let report = fence.escalate(BUDGET, IfBlocked::Contain, || true).await;
    assert_eq!(report.fenced, Fenced::Contained, "{report:?}");
}

/// See `docs/internals/hazards.md#35-privileged-writers`.
#[tokio::test]
#[ignore = "needs servers"]
async fn administrators_cannot_write() {
    let lock_instrument_off = "UPDATE performance_schema.setup_instruments SET ENABLED = 'NO' WHERE NAME LIKE '%/mdl'";
    let sessions_uninstrumented = "UPDATE performance_schema.setup_actors SET ENABLED = 'NO'";
    for setup in ["DO 0", lock_instrument_off, sessions_uninstrumented] {
        let (server, commit) = blocked().await;
        server.root_runs(&[setup]).await;
        let unlogged = "SET sql_log_bin = 0";
        let mut open = session(&server.root(), &[unlogged, "BEGIN", "INSERT INTO app.x VALUES (2)"]).await;
        let mut reader = session(&server.root(), &["BEGIN", "SELECT * FROM app.x"]).await;
        let mut fence = fence_of(&server, true).await;
        assert_contains(&mut fence).await;
        assert!(!commit.await.unwrap(), "{setup}");
        assert!(open.run("COMMIT", LONG).await.is_err(), "{setup}");
        assert!(Connection::open(&server.app(), LONG).await.is_err(), "{setup}");
        assert_eq!(
            reader.run("DO 1", LONG).await.is_ok(),
            setup != lock_instrument_off,
            "{setup}"
        );

        let mut late = session(&server.root(), &[unlogged]).await;
        let late = tokio::spawn(async move { late.run("INSERT INTO app.x VALUES (3)", LONG).await });
        server
            .until("EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'INSERT%(3)')")
            .await;
        // The agent's usual lock_wait_timeout is a second.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(!late.is_finished(), "{setup}");
        assert_contains(&mut fence).await;
        assert!(late.await.unwrap().is_err(), "{setup}");
        assert_eq!(server.value("(SELECT COUNT(*) FROM app.x)").await, "0", "{setup}");
    }
}

/// See `docs/internals/hazards.md#36-lost-barrier`.
#[tokio::test]
#[ignore = "needs servers"]
async fn containment_is_restored_and_a_server_that_cannot_prove_it_is_killed() {
    let (server, _commit) = blocked().await;
    let mut fence = fence_of(&server, true).await;
    assert_contains(&mut fence).await;
    let barrier = server.value(&format!("(SELECT ID {BARRIERS})")).await;
    server
        .root_runs(&[&format!("KILL {barrier}"), "SET GLOBAL offline_mode = OFF"])
        .await;
    server.until(&format!("NOT EXISTS (SELECT 1 {BARRIERS})")).await;
    assert_contains(&mut fence).await;
    assert_eq!(
        server
            .value(&format!("(SELECT COUNT(*) {BARRIERS}) AND @@global.offline_mode"))
            .await,
        "1"
    );
    server.signal("STOP");
    assert_eq!(
        fence.escalate(BUDGET, IfBlocked::Contain, || true).await.fenced,
        Fenced::Dead
    );
}

/// See `docs/internals/hazards.md#40-busy-containment`. Missing privileges stand in for a lack of processor time.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_fence_accepts_a_fresh_proof_of_the_other_fence() {
    let server = server().await;
    let account = [
        "CREATE USER blind IDENTIFIED BY 'secret'",
        "GRANT SYSTEM_VARIABLES_ADMIN, CONNECTION_ADMIN, PROCESS ON *.* TO blind",
    ];
    server.root_runs(&account).await;
    let _commit = block_a_commit(&server).await;

    let shared_proof = || SharedProof::new(server.folder().join("contained"), "boot");
    let mut prover = fence_of(&server, true).await;
    prover.share_proofs(shared_proof());
    let mysqld = Arc::new(Mysqld::from_socket(&server.socket()).unwrap());
    let login = Target::new(Location::Socket(server.socket()), "blind", "secret");
    let mut blind = Fence::new(&login, Vec::new(), watch::channel(Some(mysqld)).1);
    blind.share_proofs(shared_proof());
    blind.keep_open(LONG).await.unwrap();

    // The proof came after the fence was due, and before its late start.
    blind.set_due_since(Some(clock::now()));
    assert_contains(&mut prover).await;
    assert_contains(&mut blind).await;

    // The proof comes during the fence.
    let prove = async {
        tokio::time::sleep(BUDGET / 10).await;
        assert_contains(&mut prover).await;
    };
    tokio::join!(assert_contains(&mut blind), prove);

    let report = blind.escalate(BUDGET, IfBlocked::Contain, || true).await;
    assert_eq!(report.kill_reason, Some(KillReason::MayAcknowledge), "{report:?}");
    assert_eq!(report.fenced, Fenced::Dead);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn read_only_takes_effect_when_the_commits_end() {
    let (server, commit) = blocked().await;
    let mut fence = fence_of(&server, true).await;
    assert_contains(&mut fence).await;
    server
        .root_runs(&["SET GLOBAL rpl_semi_sync_source_enabled = OFF"])
        .await;
    server.until("@@global.read_only AND @@global.super_read_only").await;
    assert_eq!(
        fence.escalate(BUDGET, IfBlocked::Contain, || true).await.fenced,
        Fenced::ReadOnly
    );
    assert!(!commit.await.unwrap());
}

/// The barrier outlasts the process that placed it.
#[tokio::test]
#[ignore = "needs servers"]
async fn enabling_writes_ends_every_containment() {
    let (server, commit) = blocked().await;
    let (mut running, mut ended) = (fence_of(&server, true).await, fence_of(&server, true).await);
    tokio::join!(assert_contains(&mut running), assert_contains(&mut ended));
    drop(ended);
    assert!(!commit.await.unwrap());
    assert_eq!(server.value(&format!("(SELECT COUNT(*) {BARRIERS})")).await, "2");

    let enable = MysqlAction::EnableWrites {
        not_after: clock::now() + LONG,
        acknowledgements: 1,
    };
    super::control::act(&server, enable).await.unwrap();
    assert_eq!(
        server.value("(SELECT COUNT(*) FROM app.x)").await,
        "0",
        "the commit was released"
    );
    let replica = Server::start().await;
    replica
        .root_runs(&["SET GLOBAL rpl_semi_sync_replica_enabled=ON"])
        .await;
    replica.replicate_from(&server).await;
    session(&server.app(), &["INSERT INTO app.x VALUES (2)"]).await;
    assert_eq!(server.value("(SELECT COUNT(*) FROM app.x)").await, "2");
    assert_eq!(
        server.value("@@global.read_only OR @@global.super_read_only").await,
        "0"
    );
}

/// The pause begins in the first step, and ends between the last chance of a proof and the end of the budget.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_pause_of_the_host_during_the_fence_kills_nothing() {
    let (server, _commit) = blocked().await;
    let mut fence = fence_of(&server, true).await;
    let pause = async {
        tokio::time::sleep(BUDGET / 10).await;
        server.signal("STOP");
        // The fence runs on this thread.
        std::thread::sleep(BUDGET * 7 / 10);
        server.signal("CONT");
    };
    tokio::join!(assert_contains(&mut fence), pause);
}

/// A statement that is logged waits for the disk. See `docs/internals/hazards.md#40-busy-containment`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_fence_writes_to_no_query_log() {
    let (server, _commit) = blocked().await;
    let mut fence = fence_of(&server, true).await;
    fence.set_has_lease(true);
    fence.keep_open(LONG).await.unwrap();

    let log_all =
        "SET GLOBAL log_output = 'TABLE', general_log = 1, slow_query_log = 1, log_queries_not_using_indexes = 1";
    server.root_runs(&[log_all]).await;
    assert_contains(&mut fence).await;
    assert_contains(&mut fence).await;

    for log in ["general_log", "slow_log"] {
        let count = format!("(SELECT COUNT(*) FROM mysql.{log} WHERE user_host LIKE 'agent%')");
        assert_eq!(server.value(&count).await, "0", "{log}");
    }
}

/// See `docs/internals/protocol.md#killing-mysqld`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_former_primary_is_killed_for_a_commit_of_a_client() {
    let (server, commit) = blocked().await;
    let mut fence = fence_of(&server, true).await;
    let report = fence.escalate(BUDGET, IfBlocked::Retire, || true).await;
    assert_eq!(
        (report.fenced, report.kill_reason),
        (Fenced::Dead, Some(KillReason::StuckCommit))
    );
    assert!(!commit.await.unwrap());
}

/// Repeats the fence of a former primary while it is contained. Returns how often it was.
async fn retire_until_read_only(server: &Server, budget: Duration) -> u32 {
    let mut fence = fence_of(server, true).await;
    let retire = async {
        let mut times_contained = 0;
        loop {
            let report = fence.escalate(budget, IfBlocked::Retire, || true).await;
            if report.fenced != Fenced::Contained {
                assert_eq!(report.fenced, Fenced::ReadOnly, "{report:?}");
                return times_contained;
            }
            times_contained += 1;
            tokio::time::sleep(PROOF_INTERVAL).await;
        }
    };
    tokio::time::timeout(LONG * 2, retire).await.unwrap()
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_former_primary_does_not_disable_semi_sync_for_a_heartbeat() {
    let server = server().await;
    let _heartbeat = waiting_heartbeat(&server).await;
    let mut fence = fence_of(&server, true).await;
    let report = fence.escalate(BUDGET, IfBlocked::Retire, || true).await;
    assert_eq!(
        (report.fenced, report.kill_reason),
        (Fenced::Dead, Some(KillReason::StuckHeartbeat))
    );
}

/// Leaves a write of the agent waiting for an acknowledgement.
pub(crate) async fn waiting_heartbeat(server: &Server) -> impl Sized + use<> {
    server
        .root_runs(&[
            "CREATE DATABASE IF NOT EXISTS mysql_ha",
            "CREATE TABLE mysql_ha.beat (id INT PRIMARY KEY)",
        ])
        .await;
    no_acknowledgement(server).await;
    let sql = "REPLACE INTO `mysql_ha`.beat VALUES (1)";
    hanging(server, &server.agent(), sql, "Waiting for semi-sync ACK").await
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_former_primary_is_not_killed_for_a_rollback() {
    let server = server().await;
    let endless = "INSERT /*+ SET_VAR(cte_max_recursion_depth = 1000000) */ INTO app.x SELECT a.n * 100000 + b.n FROM \
                   (WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 900) SELECT n FROM s) a, \
                   (WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 90000) SELECT n FROM s) b";
    let mut batch = session(&server.app(), &[]).await;
    let batch = tokio::spawn(async move { batch.run(endless, LONG * 2).await });
    server
        .until("EXISTS (SELECT 1 FROM information_schema.INNODB_TRX WHERE trx_rows_modified > 500000) OR SLEEP(0.2)")
        .await;

    assert!(retire_until_read_only(&server, Duration::from_millis(900)).await > 0);
    assert!(batch.await.unwrap().is_err());
    assert_eq!(server.value("(SELECT COUNT(*) FROM app.x)").await, "0");
}
