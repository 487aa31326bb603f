//! Channel options and damaged relay logs, one action at a time.

use std::fs;

use mysql_ha_agent::mysql::actions::control::{ActionResult, Control, Settings};
use mysql_ha_agent::mysql::facts::setup;
use mysql_ha_core::model::action::MysqlAction;
use support::mysqld::{LONG, Server};

use super::control::{executed, follow, settings, status};

const APPLIER_STOPPED: &str = "(SELECT SERVICE_STATE = 'OFF' FROM performance_schema.replication_applier_status)";

#[tokio::test]
#[ignore = "needs servers"]
async fn a_fetch_keeps_options_and_leaves_other_channels_alone() {
    let (source, server) = tokio::join!(Server::start(), Server::start());
    let channel = "CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.2', SOURCE_SSL=1, SOURCE_DELAY=9, \
                   SOURCE_COMPRESSION_ALGORITHMS='zstd' FOR CHANNEL 'main'";
    let filter = "CHANGE REPLICATION FILTER REPLICATE_IGNORE_DB=(scratch) FOR CHANNEL 'main'";
    source.root_runs(&[channel, filter, "CREATE DATABASE one"]).await;
    let found = setup::read(&source.agent(), "mysql_ha", LONG).await.unwrap();
    assert_eq!(found.channel_filters, ["REPLICATE_IGNORE_DB=scratch"]);

    let fetch = MysqlAction::Fetch {
        from: source.address(),
        set: executed(&source).await,
        limit: LONG,
    };
    let mut control = Control::new(
        server.agent(),
        Settings {
            replication_tls: None,
            ..settings(false)
        },
    );
    assert_eq!(control.execute(&fetch).await.unwrap(), ActionResult::Done);
    let options = "(SELECT GROUP_CONCAT(CHANNEL_NAME, ' ', SSL_ALLOWED, ' ', COMPRESSION_ALGORITHM) \
                   FROM performance_schema.replication_connection_configuration)";
    assert_eq!(server.value(options).await, "main YES zstd");
    assert_eq!(status(&server, "SQL_Delay").await, "0");

    server.catch_up(&source).await;
    server
        .root_runs(&["CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.2', SOURCE_SSL=0 FOR CHANNEL 'feed'"])
        .await;
    control.execute(&MysqlAction::RemoveSource).await.unwrap();
    assert_eq!(server.value(options).await, "feed NO uncompressed");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn damaged_relay_logs_are_reset_only_if_the_primary_has_their_transactions() {
    let (primary, replica, empty) = tokio::join!(Server::start(), Server::start(), Server::start());
    follow(&replica, &primary).await.unwrap();
    let damages: [fn(&mut Vec<u8>); 3] = [
        |log| *log.last_mut().unwrap() ^= 0xff,
        |log| log.truncate(log.len() - 10),
        Vec::clear,
    ];
    for (round, damage) in damages.into_iter().enumerate() {
        replica
            .root_runs(&["STOP REPLICA SQL_THREAD", "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=1"])
            .await;
        primary.root_runs(&[&format!("CREATE DATABASE round{round}")]).await;
        let all = executed(&primary).await;
        let received = "SELECT RECEIVED_TRANSACTION_SET FROM performance_schema.replication_connection_status";
        replica
            .until(&format!(
                "GTID_SUBSET(GTID_SUBTRACT('{all}', @@global.gtid_executed), ({received}))"
            ))
            .await;
        let index = fs::read_to_string(replica.data().join("relay.index")).unwrap();
        let file = replica.data().join(index.lines().last().unwrap());
        let mut log = fs::read(&file).unwrap();
        replica.root_runs(&["FLUSH LOCAL RELAY LOGS"]).await;
        damage(&mut log);
        fs::write(&file, log).unwrap();
        replica.root_runs(&["START REPLICA SQL_THREAD"]).await;
        replica.until(APPLIER_STOPPED).await;
        let error = (
            status(&replica, "Last_SQL_Errno").await,
            status(&replica, "Last_SQL_Error").await,
        );

        assert!(matches!(
            follow(&replica, &empty).await,
            Ok(ActionResult::Diverged { .. })
        ));
        assert_ne!(status(&replica, "Retrieved_Gtid_Set").await, "");

        let reset = follow(&replica, &primary).await;
        assert!(
            matches!(reset, Ok(ActionResult::NotYet { .. })),
            "round {round}: {reset:?} after {error:?}"
        );
        assert_eq!(status(&replica, "Replica_IO_Running").await, "No");
        assert_eq!(follow(&replica, &primary).await.unwrap(), ActionResult::Done);
        replica.catch_up(&primary).await;
        assert_eq!(status(&replica, "SQL_Delay").await, "1");
    }
}
