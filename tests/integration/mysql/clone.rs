//! Tests cloning, from the first statement until the old data is dropped.

use std::time::Duration;

use mysql_ha_agent::mysql::actions::clone::status;
use mysql_ha_agent::mysql::actions::control::{ActionResult, Control, ControlError};
use mysql_ha_agent::mysql::connection::{LazyConnection, Target};
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::rejoin::CloneParams;
use support::mysqld::{LONG, Server};

use super::control::settings;

/// Starts cloning `donor` onto the server at `own`.
pub(crate) async fn copy(own: Target, donor: &Server) -> Result<ActionResult, ControlError> {
    let begin = CloneParams {
        plan: Default::default(),
        donor: "donor".into(),
        address: donor.address(),
        server_uuid: donor.uuid().await,
        operation: "op".into(),
        from: None,
        attempt: 1,
        dropped: false,
    };
    Control::new(own, settings(false))
        .execute(&MysqlAction::Clone(Box::new(begin)))
        .await
}

/// Asserts that the server still has its data and is read-only.
pub(crate) async fn assert_unchanged(server: &Server) {
    let tables = "(SELECT COUNT(*) FROM information_schema.TABLES WHERE TABLE_NAME = 'of_its_own')";
    assert_eq!(server.value(tables).await, "1");
    assert_eq!(server.value("@@global.super_read_only").await, "1");
}

pub(crate) const RECIPIENT_SETUP: [&str; 3] = [
    "INSTALL PLUGIN clone SONAME 'mysql_clone.so'",
    "CREATE TABLE app.of_its_own (id INT PRIMARY KEY)",
    "SET GLOBAL super_read_only=ON",
];

/// Waits until the server reports clone progress. Panics if the clone finishes first, because mysqld then exits.
async fn wait_for_progress(conn: &mut LazyConnection) {
    let progress_reported = async {
        while !status(conn, LONG)
            .await
            .map(|progress| progress.bytes > 0 && progress.of > 0)
            .unwrap()
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, progress_reported)
        .await
        .expect("the clone reports progress");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn clone_reports_whether_data_was_dropped() {
    let (donor, mut server) = tokio::join!(Server::start(), Server::start());
    let [plugin, table, read_only] = RECIPIENT_SETUP;
    server.root_runs(&[table, read_only]).await;
    // If the action installed the plugin, the clone would drop it, and the clone status with it.
    let refused = copy(server.agent(), &donor).await.unwrap_err().to_string();
    assert!(
        refused.contains("clone not started") && refused.contains("mysql-ha.cnf"),
        "{refused}"
    );
    assert_unchanged(&server).await;
    server
        .root_runs(&["SET GLOBAL super_read_only=OFF", plugin, read_only])
        .await;
    // A refusal by the donor leaves the data intact.
    donor
        .root_runs(&["REVOKE BACKUP_ADMIN ON *.* FROM mysql_ha_agent"])
        .await;
    let refused = copy(server.agent(), &donor).await;
    assert!(
        matches!(refused, Ok(ActionResult::Cloning { dropped: false }) | Err(_)),
        "{refused:?}"
    );
    assert_unchanged(&server).await;
    donor.root_runs(&["GRANT BACKUP_ADMIN ON *.* TO mysql_ha_agent"]).await;
    // Connect before the clone starts, as the agent does.
    let mut conn = LazyConnection::new(server.agent());
    conn.open(LONG).await.unwrap();
    // In MiB/s. Slow enough to observe progress on a busy machine.
    server.root_runs(&["SET GLOBAL clone_max_data_bandwidth = 30"]).await;
    assert_eq!(
        copy(server.agent(), &donor).await.unwrap(),
        ActionResult::Cloning { dropped: true }
    );
    wait_for_progress(&mut conn).await;
    server.ended().await;
}
