//! Tests evicting a replica by locking its account, and readmitting it.

use std::collections::BTreeSet;
use std::time::Duration;

use mysql_ha_agent::mysql::actions::control::{ActionResult, ControlError};
use mysql_ha_agent::mysql::connection::{Connection, Location, Target};
use mysql_ha_core::model::action::MysqlAction;
use support::mysqld::{LONG, Server};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::control::{act, executed, pair, status};
use super::fence::hanging;
use super::interleavings::{ACKNOWLEDGES, WAITS, acknowledging_pair};

/// An evicted replica tries to log in once a second. Until the server refuses it, that attempt is listed as `Connect`.
const CONNECTED: &str =
    "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE USER LIKE 'repl%' AND COMMAND <> 'Connect')";
const LOCKED: &str = "(SELECT account_locked FROM mysql.user WHERE User = 'repl' AND Host = '%') = 'Y'";

fn users(users: &[&str]) -> BTreeSet<String> {
    users.iter().map(|user| (*user).to_owned()).collect()
}

async fn evicted(server: &Server, of: &[&str]) -> Result<ActionResult, ControlError> {
    act(
        server,
        MysqlAction::Evict {
            member: "db3".into(),
            users: users(of),
        },
    )
    .await
}

async fn readmit(server: &Server, member: &str) {
    act(server, MysqlAction::Readmit { member: member.into() })
        .await
        .unwrap();
}

/// Eviction writes no binlog, so it works when no other replica can acknowledge. After readmission, the replica
/// acknowledges the waiting commits together with the next one. See `docs/internals/hazards.md#6-incomplete-eviction`.
#[tokio::test]
#[ignore = "needs servers"]
async fn evicted_replica_stops_acknowledging_and_is_readmitted() {
    let (primary, replica) = acknowledging_pair().await;
    act(&primary, MysqlAction::CreateHeartbeatTable).await.unwrap();
    let before = executed(&primary).await;
    for _ in 0..2 {
        assert_eq!(evicted(&primary, &["repl"]).await.unwrap(), ActionResult::Done);
        assert_eq!(primary.value(CONNECTED).await, "0");
        assert_eq!(primary.value(LOCKED).await, "1");
    }
    let found = |members: &[&str]| ActionResult::Locked {
        members: users(members),
    };
    assert_eq!(
        act(&primary, MysqlAction::FindLocked).await.unwrap(),
        found(&["db3"]),
        "the lock must be marked for later agents"
    );
    replica
        .until("(SELECT LAST_ERROR_NUMBER FROM performance_schema.replication_connection_status) <> 0")
        .await;
    let commit = hanging(&primary, &primary.app(), "INSERT INTO app.x VALUES (1)", WAITS).await;
    assert_eq!(primary.value(CONNECTED).await, "0");
    // A waiting commit must not block these actions.
    evicted(&primary, &["repl"]).await.unwrap();
    readmit(&primary, "db2").await;
    assert_eq!(
        primary.value(LOCKED).await,
        "1",
        "another member's account must stay locked"
    );
    readmit(&primary, "db3").await;
    assert_eq!(act(&primary, MysqlAction::FindLocked).await.unwrap(), found(&[]));
    assert_eq!(executed(&primary).await, before, "the eviction must not be binlogged");
    replica.until(ACKNOWLEDGES).await;
    act(&primary, MysqlAction::CommitMarker).await.unwrap();
    tokio::time::timeout(LONG, commit)
        .await
        .expect("commits are acknowledged again")
        .unwrap()
        .unwrap();
}

/// Waits until a paused replica's socket has unread data from `server`. A waiting commit does not prove that the dump
/// thread has sent it.
async fn is_sent(server: &Server) {
    let port: u16 = server.address().rsplit_once(':').unwrap().1.parse().unwrap();
    let (other_end, nothing) = (format!(":{port:04X}"), ":00000000");
    // Columns: sl, local_address, rem_address, st, tx_queue:rx_queue.
    let remains = |line: &str| {
        let args: Vec<&str> = line.split_whitespace().collect();
        args[2].ends_with(&other_end) && !args[4].ends_with(nothing)
    };
    let sent = async {
        while !std::fs::read_to_string("/proc/net/tcp").unwrap().lines().any(remains) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, sent)
        .await
        .expect("the source sends data in time");
}

/// The replica is paused during its eviction, and resumes with events buffered in its socket.
/// See `docs/internals/hazards.md#6-incomplete-eviction`.
#[tokio::test]
#[ignore = "needs servers"]
async fn evicted_replica_does_not_acknowledge_after_a_pause() {
    let (primary, replica) = acknowledging_pair().await;
    replica.signal("STOP");
    let commit = hanging(&primary, &primary.app(), "INSERT INTO app.x VALUES (1)", WAITS).await;
    is_sent(&primary).await;
    evicted(&primary, &["repl"]).await.unwrap();
    replica.signal("CONT");
    // The replica receives the buffered events, but cannot reconnect.
    replica
        .until("(SELECT LAST_ERROR_NUMBER FROM performance_schema.replication_connection_status) <> 0")
        .await;
    replica.until("EXISTS (SELECT 1 FROM app.x)").await;
    let late = hanging(&primary, &primary.app(), "INSERT INTO app.x VALUES (2)", WAITS).await;
    assert!(!commit.is_finished() && !late.is_finished());
    assert_eq!(primary.value(CONNECTED).await, "0");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn manually_locked_account_stays_locked() {
    let server = Server::start().await;
    server
        .root_runs(&[
            "CREATE USER repl@'10.0.0.%' IDENTIFIED BY 'x' ATTRIBUTE '{\"team\": \"a\"}'",
            "CREATE USER 're''pl'@localhost ACCOUNT LOCK",
            "ALTER USER repl ACCOUNT LOCK",
        ])
        .await;
    let locked = "(SELECT GROUP_CONCAT(account_locked ORDER BY Host) FROM mysql.user WHERE User = 'repl')";
    assert_eq!(server.value(locked).await, "Y,N");
    evicted(&server, &["repl", "re'pl"]).await.unwrap();
    assert_eq!(
        server.value(locked).await,
        "Y,Y",
        "the account must be locked for every host"
    );
    readmit(&server, "db3").await;
    assert_eq!(
        server.value(locked).await,
        "Y,N",
        "an account that an operator locked must stay locked"
    );
    let attribute =
        "(SELECT ATTRIBUTE FROM information_schema.USER_ATTRIBUTES WHERE USER = 'repl' AND HOST = '10.0.0.%')";
    assert_eq!(
        server.value(attribute).await,
        "{\"team\": \"a\"}",
        "only the agent's attribute must be removed"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn unverifiable_eviction_fails() {
    let server = Server::start().await;
    // A user without an account cannot log in, unless an anonymous account exists.
    evicted(&server, &["nobody"]).await.unwrap();
    server.root_runs(&["CREATE USER ''@'%'"]).await;
    let missing = evicted(&server, &["nobody"]).await.unwrap_err().to_string();
    assert!(
        missing.contains("'nobody' does not exist") && missing.contains("anonymous"),
        "{missing}"
    );
    server.root_runs(&["DROP USER ''@'%'"]).await;
    let own = evicted(&server, &["agent"]).await.unwrap_err().to_string();
    assert!(own.contains("mysql.user"), "{own}");
    server
        .root_runs(&["REVOKE CREATE USER ON *.* FROM mysql_ha_agent"])
        .await;
    assert!(evicted(&server, &["repl"]).await.is_err());
    assert_eq!(server.value(LOCKED).await, "0");
    server
        .root_runs(&[
            "GRANT CREATE USER ON *.* TO mysql_ha_agent",
            "SET GLOBAL super_read_only=ON",
        ])
        .await;
    assert!(
        evicted(&server, &["repl"]).await.is_err(),
        "a read-only server must reject account statements"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn eviction_waits_for_logins_in_progress() {
    let server = Server::start().await;
    // An account change that a dead agent left pending must not be overtaken.
    let mut other = Connection::open(&server.agent(), LONG).await.unwrap();
    other.run("SET @mysql_ha_changes_accounts = 1", LONG).await.unwrap();
    assert!(evicted(&server, &["repl"]).await.is_err());
    assert_eq!(server.value(LOCKED).await, "0");
    drop(other);
    evicted(&server, &["repl"]).await.unwrap();
    // Each action ends its turn by closing its session.
    readmit(&server, "db3").await;

    // An unauthenticated connection may still log in as the replica, so it is killed after a grace period.
    let mut entering = TcpStream::connect(server.address()).await.unwrap();
    let mut greeting = [0; 16];
    entering.read_exact(&mut greeting).await.unwrap();
    let nameless =
        "EXISTS (SELECT 1 FROM information_schema.PROCESSLIST WHERE USER = 'unauthenticated user' OR USER IS NULL)";
    server.until(nameless).await;
    let began = std::time::Instant::now();
    evicted(&server, &["repl"]).await.unwrap();
    assert!(
        began.elapsed() >= Duration::from_millis(400),
        "the action must wait before it gives up"
    );
    assert_eq!(server.value(nameless).await, "0");
    let place = Location::tcp(&server.address()).unwrap();
    assert!(
        Connection::open(&Target::new(place, "repl", "repl-secret"), LONG)
            .await
            .is_err(),
        "locked"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn fetch_uses_an_account_that_is_not_locked() {
    let (primary, replica) = pair().await;
    // The channel changes to the configured account only if that account can log in.
    let create = [
        "CREATE USER old IDENTIFIED BY 'repl-secret'",
        "GRANT REPLICATION SLAVE ON *.* TO old",
    ];
    primary.root_runs(&create).await;
    let change = "CHANGE REPLICATION SOURCE TO SOURCE_USER='old'";
    replica
        .root_runs(&["STOP REPLICA IO_THREAD", change, "START REPLICA IO_THREAD"])
        .await;
    replica
        .until("(SELECT SERVICE_STATE FROM performance_schema.replication_connection_status) = 'ON'")
        .await;
    primary.root_runs(&["ALTER USER repl ACCOUNT LOCK"]).await;
    let server_uuid = primary.uuid().await;
    let follow = MysqlAction::Replicate {
        address: primary.address(),
        server_uuid,
        via: None,
        known: Default::default(),
        acknowledge: false,
    };
    let refused = act(&replica, follow.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("current account stays in use"), "{refused}");
    assert_eq!(status(&replica, "Source_User").await, "old");
    assert_eq!(status(&replica, "Replica_IO_Running").await, "Yes");
    primary.root_runs(&["ALTER USER repl ACCOUNT UNLOCK"]).await;
    act(&replica, follow).await.unwrap();
    assert_eq!(status(&replica, "Source_User").await, "repl");
    replica.catch_up(&primary).await;

    // A read-only former primary cannot unlock accounts, so the fetch uses the agent's account.
    evicted(&primary, &["repl"]).await.unwrap();
    primary
        .root_runs(&["INSERT INTO app.x VALUES (1)", "SET GLOBAL super_read_only=ON"])
        .await;
    let set = executed(&primary).await;
    let fetch = MysqlAction::Fetch {
        from: primary.address(),
        set: set.clone(),
        limit: LONG,
    };
    assert_eq!(act(&replica, fetch).await.unwrap(), ActionResult::Done);
    assert_eq!(status(&replica, "Source_User").await, "agent");
    replica.until("EXISTS (SELECT 1 FROM app.x)").await;
}
