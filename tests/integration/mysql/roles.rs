//! Tests scheduled events, tagged GTIDs and heartbeats across role changes.

use std::time::Duration;

use mysql_ha_agent::mysql::actions::control::ActionResult;
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_agent::os::clock;
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::server::Heartbeat;
use support::mysqld::{LONG, Server};

use super::control::{act, enable_events, executed, follow, open_until, pair, status};
use super::fence::session;
use super::probe::{LIMIT, primary, prober, tried};

const EVENT: &str = "(SELECT STATUS FROM information_schema.EVENTS WHERE EVENT_NAME='e')";

/// Promotes `to` and makes `from` replicate from it.
async fn hand_over(from: &Server, to: &Server) {
    from.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    to.catch_up(from).await;
    open_until(to, clock::now() + LONG).await.unwrap();
    enable_events(to).await;
    assert_eq!(follow(from, to).await.unwrap(), ActionResult::Done);
}

/// This also holds after switching back to the server that created the event.
#[tokio::test]
#[ignore = "needs servers"]
async fn events_run_only_on_the_primary() {
    let (first, second) = pair().await;
    first
        .root_runs(&["CREATE EVENT app.e ON SCHEDULE EVERY 1 DAY DO INSERT INTO app.x VALUES (1)"])
        .await;
    second.catch_up(&first).await;
    let disabled = format!("{EVENT} IN ('SLAVESIDE_DISABLED', 'REPLICA_SIDE_DISABLED')");
    let enabled = format!("{EVENT} = 'ENABLED'");
    second.until(&disabled).await;
    for (from, to) in [(&first, &second), (&second, &first)] {
        hand_over(from, to).await;
        to.until(&enabled).await;
        from.until(&disabled).await;
    }

    // A clone has the primary's events enabled, with the primary's server_id, because no applier disabled them. After a
    // switchover they must run only on the new primary.
    second.catch_up(&first).await;
    let (own, other) = (
        second.value("@@global.server_id").await,
        first.value("@@global.server_id").await,
    );
    let as_copied = [
        "SET GLOBAL super_read_only=OFF".to_owned(),
        format!("SET GLOBAL server_id={other}"),
        "SET sql_log_bin=0".to_owned(),
        "ALTER EVENT app.e ENABLE".to_owned(),
        "SET sql_log_bin=1".to_owned(),
        format!("SET GLOBAL server_id={own}"),
        "SET GLOBAL super_read_only=ON".to_owned(),
    ];
    second.root_runs(&as_copied.each_ref().map(String::as_str)).await;
    second.until(&enabled).await;
    hand_over(&first, &second).await;
    first.until(&disabled).await;
    second.until(&enabled).await;

    // MySQL does not replicate a manual DISABLE: on a replica the event looks like any other replicated event.
    second.root_runs(&["ALTER EVENT app.e DISABLE"]).await;
    first.catch_up(&second).await;
    first.until(&disabled).await;
}

/// A new primary enables its events under the backup lock while it removes its old channel.
#[tokio::test]
#[ignore = "needs servers"]
async fn removing_the_source_outlasts_a_brief_backup_lock_but_not_a_backup() {
    let (first, second) = pair().await;
    second.catch_up(&first).await;
    open_until(&second, clock::now() + LONG).await.unwrap();

    let mut holder = session(&second.root(), &["LOCK INSTANCE FOR BACKUP"]).await;
    let error = act(&second, MysqlAction::RemoveSource).await.unwrap_err();
    assert!(error.to_string().contains("locked for backup"), "{error}");

    let unlock = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        holder.run("UNLOCK INSTANCE", LONG).await.unwrap();
    };
    let (removed, ()) = tokio::join!(act(&second, MysqlAction::RemoveSource), unlock);
    assert_eq!(removed.unwrap(), ActionResult::Done);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn tagged_gtids_are_replicated_and_compared() {
    let (source, replica) = pair().await;
    let tagged = |id: u32| {
        [
            "SET gtid_next='AUTOMATIC:moved'".to_owned(),
            format!("INSERT INTO app.x VALUES ({id})"),
        ]
    };
    let write = async |server: &Server, id: u32| {
        let mut session = Connection::open(&server.root(), LONG).await.unwrap();
        for sql in tagged(id) {
            session.run(&sql, LONG).await.unwrap();
        }
    };
    write(&source, 1).await;
    replica.catch_up(&source).await;
    let set = executed(&replica).await;
    assert!(set.to_string().contains(":moved:1"), "{set}");
    assert_eq!(set, executed(&source).await);
    hand_over(&source, &replica).await;
    write(&replica, 2).await;
    source.catch_up(&replica).await;
    assert_eq!(status(&source, "Last_SQL_Errno").await, "0");
    // An errant transaction is detected even if it exists only under a tag.
    source.root_runs(&["SET GLOBAL super_read_only=OFF"]).await;
    write(&source, 3).await;
    let extra: GtidSet = format!("{}:moved:2", source.uuid().await).parse().unwrap();
    assert_eq!(
        follow(&source, &replica).await.unwrap(),
        ActionResult::Diverged { extra }
    );
}

/// A blocked heartbeat must not commit once the server is read-only.
#[tokio::test]
#[ignore = "needs servers"]
async fn read_only_server_logs_no_heartbeat() {
    let server = primary().await;
    let mut prober = prober(&server);
    let written: Option<Heartbeat> = tried(&mut prober, LONG).await.heartbeat;
    assert!(
        written.is_some(),
        "the heartbeat must be written while the server is writable"
    );
    let mut lock = Connection::open(&server.root(), LONG).await.unwrap();
    lock.run("FLUSH TABLES WITH READ LOCK", LONG).await.unwrap();
    assert!(tried(&mut prober, LIMIT).await.heartbeat.is_none());
    server
        .until("EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'REPLACE INTO%.heartbeat %')")
        .await;
    let before = executed(&server).await;
    for sql in ["SET GLOBAL super_read_only=ON", "UNLOCK TABLES"] {
        lock.run(sql, LONG).await.unwrap();
    }
    server
        .until("NOT EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'REPLACE INTO%.heartbeat %')")
        .await;
    for _ in 0..3 {
        assert!(tried(&mut prober, LONG).await.heartbeat.is_none());
    }
    assert_eq!(executed(&server).await, before);
}
