//! Tests XA transactions during a switchover. Read-only does not stop them.

use std::time::Duration;

use mysql_ha_agent::mysql::actions::control::{ActionResult, ControlError};
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_core::model::action::{ActionError, MysqlAction};
use support::mysqld::{LONG, Server};

use super::control::{act, executed};
use super::fence::session;

async fn branch(server: &Server, name: &str, row: u8) -> Connection {
    let [start, end] = ["START", "END"].map(|keyword| format!("XA {keyword} '{name}'"));
    session(
        &server.app(),
        &[&start, &format!("INSERT INTO app.x VALUES ({row})"), &end],
    )
    .await
}

/// A late XA transaction is either in the final GTID set or does not commit.
#[tokio::test]
#[ignore = "needs servers"]
async fn xa_transactions_finish_before_the_final_set_is_read() {
    let server = Server::start().await;
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    let mut active = branch(&server, "a", 1).await;
    active.run("XA PREPARE 'a'", LONG).await.unwrap();
    let closing = async { act(&server, MysqlAction::DisableWrites { limit: LONG }).await };
    let ending = async {
        server.until("@@global.super_read_only").await;
        active.run("XA COMMIT 'a'", LONG).await.unwrap();
    };
    let closed = tokio::join!(closing, ending).0.unwrap();
    assert_eq!(
        closed,
        ActionResult::WritesDisabled {
            executed: executed(&server).await
        }
    );

    server
        .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
        .await;
    let mut open = branch(&server, "b", 2).await;
    act(
        &server,
        MysqlAction::DisableWrites {
            limit: Duration::from_secs(4),
        },
    )
    .await
    .unwrap();
    open.run("XA PREPARE 'b'", LONG)
        .await
        .expect_err("the session was killed");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn unfinished_xa_transaction_prevents_a_switchover() {
    let server = Server::start().await;
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    branch(&server, "a", 1).await.run("XA PREPARE 'a'", LONG).await.unwrap();
    let error = act(
        &server,
        MysqlAction::DisableWrites {
            limit: Duration::from_millis(300),
        },
    )
    .await
    .unwrap_err();
    assert!(
        error.to_string().contains("XA transactions") && ActionError::from(&error).touched,
        "{error}"
    );
    server
        .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
        .await;
    // Once the branch has been prepared for two seconds, the precheck fails without changing anything.
    let error = loop {
        match act(&server, MysqlAction::CheckBlockers).await {
            Ok(_) => tokio::time::sleep(Duration::from_millis(200)).await,
            Err(error) => break error,
        }
    };
    assert!(
        matches!(error, ControlError::Blocked { .. }) && error.to_string().contains("XA RECOVER"),
        "{error}"
    );
}
