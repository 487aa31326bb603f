//! Tests loading the semi-sync plugins on servers that started without them.

use std::path::Path;

use mysql_ha_core::model::action::MysqlAction;
use support::mysqld::Server;

use super::control::{act, status};
use super::interleavings::ACKNOWLEDGES;

const CLOSED: &str = "@@global.super_read_only AND @@global.read_only";

async fn refused(server: &Server, action: MysqlAction) -> String {
    let refused = act(server, action).await.unwrap_err().to_string();
    assert_eq!(server.value(CLOSED).await, "1", "{refused}");
    refused
}

/// A replica that is told to acknowledge starts replicating even before it has the plugin.
#[tokio::test]
#[ignore = "needs servers"]
async fn plugins_are_loaded_without_a_restart() {
    let without = |_: &Path| vec!["--plugin-load=clone=mysql_clone.so".to_owned()];
    let (primary, replica) = tokio::join!(Server::start_with(without), Server::start_with(without));
    let follow = MysqlAction::Replicate {
        address: primary.address(),
        server_uuid: primary.uuid().await,
        via: None,
        known: Default::default(),
        acknowledge: true,
    };
    act(&replica, follow).await.unwrap();

    let load = |lift| MysqlAction::LoadPlugins { lift, semi_sync: true };
    let unasked = refused(&replica, load(false)).await;
    assert!(unasked.contains("read-only"), "{unasked}");
    primary
        .root_runs(&["REVOKE INSERT ON mysql.plugin FROM mysql_ha_agent"])
        .await;
    replica.catch_up(&primary).await;
    let not_granted = refused(&replica, load(true)).await;
    assert!(not_granted.contains("grants.sql"), "{not_granted}");
    primary
        .root_runs(&["GRANT INSERT ON mysql.plugin TO mysql_ha_agent"])
        .await;
    replica.catch_up(&primary).await;

    act(&primary, load(false)).await.unwrap();
    act(&replica, load(true)).await.unwrap();
    assert_eq!(replica.value(CLOSED).await, "1");
    assert_eq!(status(&replica, "Replica_SQL_Running").await, "Yes");
    for server in [&primary, &replica] {
        let on = "CONCAT(@@global.rpl_semi_sync_source_enabled, @@global.rpl_semi_sync_replica_enabled)";
        assert_eq!(server.value(on).await, "00");
    }
    act(&replica, MysqlAction::Acknowledge { on: true }).await.unwrap();
    replica.until(ACKNOWLEDGES).await;
    act(&primary, MysqlAction::AwaitAcknowledgements { count: 1 })
        .await
        .unwrap();
    primary
        .root_runs(&["CREATE TABLE app.acknowledged (id INT PRIMARY KEY)"])
        .await;
}
