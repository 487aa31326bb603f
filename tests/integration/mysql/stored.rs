//! Opens the heartbeat table that each release has written (`tests/stored`).

use std::time::Duration;

use mysql_ha_agent::mysql::actions::events::record_disabled;
use mysql_ha_agent::mysql::connection::LazyConnection;
use mysql_ha_agent::os::clock;
use mysql_ha_core::health::detector::Outcome;
use mysql_ha_core::model::action::MysqlAction;
use support::mysqld::{LONG, Server};
use support::stored;

use super::control::{act, enable_events, follow, open_until, pair};
use super::probe::{facts_of, outcome, prober};

async fn load(server: &Server, commit: &str) {
    let dump = std::fs::read_to_string(stored::directory(commit).join("heartbeat.sql")).unwrap();
    let mut statements = vec![
        "DROP SCHEMA IF EXISTS mysql_ha",
        "CREATE SCHEMA mysql_ha",
        "USE mysql_ha",
        "SET time_zone = '+00:00'",
    ];
    statements.extend(dump.split_terminator(";\n"));

    // Makes the last heartbeat an hour old, whenever it was recorded.
    statements.extend([
        "SET @age = (SELECT TIMESTAMPDIFF(SECOND, MAX(written_at), NOW()) FROM heartbeat WHERE sequence > 0)",
        "UPDATE heartbeat SET written_at = written_at + INTERVAL @age - 3600 SECOND",
    ]);
    server.root_runs(&statements).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn the_heartbeat_table_of_every_release_keeps_working() {
    const HOUR: Duration = Duration::from_secs(3600);
    let (mut primary, mut replica) = pair().await;

    for commit in stored::commits() {
        println!("{commit}");
        load(&primary, &commit).await;
        primary
            .root_runs(&[
                "DROP EVENT IF EXISTS app.active",
                "DROP EVENT IF EXISTS app.retired",
                "CREATE EVENT app.active ON SCHEDULE EVERY 1 DAY DO DO 1",
                "CREATE EVENT app.retired ON SCHEDULE EVERY 1 DAY DISABLE DO DO 1",
            ])
            .await;
        replica.catch_up(&primary).await;
        let age = facts_of(&replica).await.heartbeat_age.unwrap();
        assert!(age >= HOUR && age < HOUR + LONG, "{age:?}");

        // Only the stored row tells the new primary which event was disabled.
        primary.root_runs(&["SET GLOBAL super_read_only = ON"]).await;
        open_until(&replica, clock::now() + LONG).await.unwrap();
        enable_events(&replica).await;
        follow(&primary, &replica).await.unwrap();
        std::mem::swap(&mut primary, &mut replica);
        let events =
            "(SELECT GROUP_CONCAT(EVENT_NAME, ' ', STATUS ORDER BY EVENT_NAME) FROM information_schema.EVENTS)";
        primary
            .until(&format!("{events} = 'active ENABLED,retired DISABLED'"))
            .await;

        act(&primary, MysqlAction::CreateHeartbeatTable).await.unwrap();
        let mut connection = LazyConnection::new(primary.agent());
        record_disabled(&mut connection, "mysql_ha", LONG).await.unwrap();
        assert_eq!(outcome(&mut prober(&primary), LONG).await, Outcome::Success);

        replica.catch_up(&primary).await;
        assert!(facts_of(&replica).await.heartbeat_age.unwrap() < LONG);
        let disabled =
            "(SELECT GROUP_CONCAT(name) FROM mysql_ha.heartbeat WHERE server_uuid LIKE 'event-%' AND epoch = 1)";
        assert_eq!(replica.value(disabled).await, "`app`.`retired`");
    }
}
