//! Runs each MySQL action against real servers.

use std::time::Duration;

use mysql_ha_agent::mysql::actions::control::{ActionResult, Control, ControlError, Settings};
use mysql_ha_agent::mysql::actions::enable_writes;
use mysql_ha_agent::mysql::actions::events::{self, record_disabled};
use mysql_ha_agent::mysql::admin::grants;
use mysql_ha_agent::mysql::connection::{Connection, LazyConnection, Target};
use mysql_ha_agent::os::clock;
use mysql_ha_core::model::action::{ActionError, MysqlAction, Tries};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::time::Moment;
use support::mysqld::{LONG, Server, until};

use super::fence::{server, session};

/// The timeout for waits that are expected to fail.
const SHORT: Duration = Duration::from_millis(300);

pub(crate) fn settings(replication_tls: bool) -> Settings {
    Settings {
        schema: "mysql_ha".into(),
        replication_user: "repl".into(),
        replication_password: "repl-secret".into(),
        replication_tls: Some(replication_tls),
        spare_users: vec!["root".into()],
    }
}

pub(crate) fn control(server: &Server) -> Control {
    Control::new(server.agent(), settings(false))
}

pub(crate) async fn act(server: &Server, action: MysqlAction) -> Result<ActionResult, ControlError> {
    control(server).execute(&action).await
}

pub(crate) async fn follow(server: &Server, primary: &Server) -> Result<ActionResult, ControlError> {
    let action = MysqlAction::Replicate {
        address: primary.address(),
        server_uuid: primary.uuid().await,
        via: None,
        known: Default::default(),
        acknowledge: false,
    };
    act(server, action).await
}

/// Does what the agent's task does after a promotion.
pub(crate) async fn enable_events(server: &Server) {
    let should_retry = events::enable(server.agent(), "mysql_ha".into()).await;
    assert!(!should_retry);
}

async fn fetch(server: &Server, from: &Server, set: &GtidSet, limit: Duration) -> Result<ActionResult, ControlError> {
    act(
        server,
        MysqlAction::Fetch {
            from: from.address(),
            set: set.clone(),
            limit,
        },
    )
    .await
}

pub(crate) async fn open_until(server: &Server, not_after: Moment) -> Result<ActionResult, ControlError> {
    act(
        server,
        MysqlAction::EnableWrites {
            not_after,
            acknowledgements: 0,
        },
    )
    .await
}

pub(crate) async fn executed(server: &Server) -> GtidSet {
    server.value("@@global.gtid_executed").await.parse().unwrap()
}

pub(crate) async fn status(server: &Server, column: &str) -> String {
    server.row("SHOW REPLICA STATUS").await.text_or_empty(column)
}

async fn is_read_only(server: &Server) -> bool {
    server.value("@@global.super_read_only").await == "1"
}

async fn hold(target: &Target, statements: &[&str]) -> Connection {
    let mut session = Connection::open(target, LONG).await.unwrap();
    for sql in statements {
        session.run(sql, LONG).await.unwrap();
    }
    session
}

/// A primary with `app.x`, and a replica of it.
pub(crate) async fn pair() -> (Server, Server) {
    let (primary, replica) = tokio::join!(Server::start(), Server::start());
    primary.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    replica.replicate_from(&primary).await;
    (primary, replica)
}

/// Inserts rows that the replica receives but cannot apply until the returned connection is dropped.
pub(crate) async fn held_back(primary: &Server, replica: &Server, rows: u32) -> Connection {
    let lock = hold(&replica.root(), &["LOCK TABLES app.x READ"]).await;
    let inserts: Vec<String> = (1..=rows)
        .map(|id| format!("INSERT INTO app.x VALUES ({id})"))
        .collect();
    primary
        .root_runs(&inserts.iter().map(String::as_str).collect::<Vec<_>>())
        .await;
    let all = executed(primary).await;
    let retrieved = async {
        while !status(replica, "Retrieved_Gtid_Set")
            .await
            .parse::<GtidSet>()
            .unwrap()
            .contains(&all)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, retrieved)
        .await
        .expect("the replica receives while its applier waits");
    lock
}

#[tokio::test]
#[ignore = "needs servers"]
async fn stop_io_and_start_applier_are_idempotent() {
    let (primary, replica) = pair().await;
    for _ in 0..2 {
        assert_eq!(act(&replica, MysqlAction::StopIo).await.unwrap(), ActionResult::Done);
        assert_eq!(status(&replica, "Replica_IO_Running").await, "No");
        assert_eq!(status(&replica, "Replica_SQL_Running").await, "Yes");
    }
    replica.root_runs(&["STOP REPLICA"]).await;
    for _ in 0..2 {
        act(&replica, MysqlAction::StartApplier).await.unwrap();
        assert_eq!(status(&replica, "Replica_SQL_Running").await, "Yes");
        assert_eq!(status(&replica, "Replica_IO_Running").await, "No");
    }
    assert_eq!(act(&primary, MysqlAction::StopIo).await.unwrap(), ActionResult::Done);
}

#[tokio::test]
#[ignore = "needs servers"]
async fn applier_wait_ends_on_success_timeout_or_error() {
    let (primary, replica) = pair().await;
    let lock = held_back(&primary, &replica, 2).await;
    let set = executed(&primary).await;
    let wait = |limit| MysqlAction::WaitApplied {
        set: set.clone(),
        limit,
    };
    let missing = set.subtract(&executed(&replica).await);
    assert_eq!(
        act(&replica, wait(SHORT)).await.unwrap(),
        ActionResult::NotYet { missing }
    );
    drop(lock);
    assert_eq!(act(&replica, wait(LONG)).await.unwrap(), ActionResult::Done);

    // A duplicate key stops the applier, so the wait must fail early.
    replica
        .root_runs(&[
            "SET GLOBAL super_read_only=OFF",
            "SET SESSION sql_log_bin=0",
            "INSERT INTO app.x VALUES (77)",
        ])
        .await;
    primary.root_runs(&["INSERT INTO app.x VALUES (77)"]).await;
    let error = act(
        &replica,
        MysqlAction::WaitApplied {
            set: executed(&primary).await,
            limit: LONG * 20,
        },
    )
    .await;
    let text = error.unwrap_err().to_string();
    assert!(text.contains("failed executing transaction"), "{text}");
}

/// Removing the delay keeps the relay logs, although both threads are stopped. Replication then resumes normally.
#[tokio::test]
#[ignore = "needs servers"]
async fn lifting_the_delay_applies_the_relay_log() {
    let (primary, replica) = pair().await;
    let delay = "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600";
    replica
        .root_runs(&["STOP REPLICA SQL_THREAD", delay, "START REPLICA SQL_THREAD"])
        .await;
    drop(held_back(&primary, &replica, 2).await);
    let set = executed(&primary).await;
    assert!(
        !executed(&replica).await.contains(&set),
        "the transactions must be delayed"
    );
    for _ in 0..2 {
        assert_eq!(act(&replica, MysqlAction::LiftDelay).await.unwrap(), ActionResult::Done);
    }
    assert_eq!(
        act(&replica, MysqlAction::WaitApplied { set, limit: LONG })
            .await
            .unwrap(),
        ActionResult::Done
    );
    assert_eq!(status(&replica, "Replica_IO_Running").await, "No");
    assert_eq!(follow(&replica, &primary).await.unwrap(), ActionResult::Done);
    assert_eq!(status(&replica, "Auto_Position").await, "1");
    primary.root_runs(&["INSERT INTO app.x VALUES (3)"]).await;
    replica.catch_up(&primary).await;
}

/// Unapplied transactions survive a source change, even if the old source is gone.
/// See `docs/internals/hazards.md#15-relay-log-purge`.
#[tokio::test]
#[ignore = "needs servers"]
async fn source_change_keeps_the_relay_log() {
    let (mut old, replica) = pair().await;
    let new = Server::start().await;
    new.replicate_from(&old).await;
    let lock = held_back(&old, &replica, 5).await;
    let acknowledged = executed(&old).await;
    new.catch_up(&old).await;
    old.kill();
    new.root_runs(&[
        "STOP REPLICA",
        "RESET REPLICA ALL",
        "SET GLOBAL super_read_only=OFF",
        "SET GLOBAL read_only=OFF",
    ])
    .await;
    assert_eq!(follow(&replica, &new).await.unwrap(), ActionResult::Done);
    assert!(
        !executed(&replica).await.contains(&acknowledged),
        "the applier must be blocked"
    );
    let retrieved: GtidSet = status(&replica, "Retrieved_Gtid_Set").await.parse().unwrap();
    assert!(
        retrieved.union(&executed(&replica).await).contains(&acknowledged),
        "received transactions were purged"
    );
    drop(lock);
    act(
        &replica,
        MysqlAction::WaitApplied {
            set: acknowledged,
            limit: LONG,
        },
    )
    .await
    .unwrap();
    assert_eq!(replica.value("(SELECT COUNT(*) FROM app.x)").await, "5");
    assert_eq!(
        status(&replica, "Source_Port").await,
        new.address().rsplit_once(':').unwrap().1
    );
}

/// The source change starts the applier, which fails at once. With both threads stopped, MySQL would purge the relay
/// log. See `docs/internals/hazards.md#15-relay-log-purge`.
#[tokio::test]
#[ignore = "needs servers"]
async fn source_change_waits_for_a_failing_applier() {
    let (mut old, replica) = pair().await;
    let new = Server::start().await;
    new.replicate_from(&old).await;
    let here = [
        "SET GLOBAL super_read_only=OFF",
        "SET SESSION sql_log_bin=0",
        "INSERT INTO app.x VALUES (77)",
    ];
    replica.root_runs(&here).await;
    replica.root_runs(&["STOP REPLICA SQL_THREAD"]).await;
    old.root_runs(&["INSERT INTO app.x VALUES (77)"]).await;
    drop(held_back(&old, &replica, 2).await);
    new.catch_up(&old).await;
    let received = async || {
        let retrieved: GtidSet = status(&replica, "Retrieved_Gtid_Set").await.parse().unwrap();
        retrieved.union(&executed(&replica).await)
    };
    let before = received().await;
    old.kill();
    new.root_runs(&[
        "STOP REPLICA",
        "RESET REPLICA ALL",
        "SET GLOBAL super_read_only=OFF",
        "SET GLOBAL read_only=OFF",
    ])
    .await;
    for _ in 0..5 {
        let _ = follow(&replica, &new).await;
        assert!(received().await.contains(&before), "received transactions were purged");
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn new_server_replicates_unless_it_has_errant_transactions() {
    let (primary, fresh) = tokio::join!(server(), Server::start());
    fresh.root_runs(&["SET GLOBAL offline_mode=ON"]).await;
    assert_eq!(follow(&fresh, &primary).await.unwrap(), ActionResult::Done);
    fresh.catch_up(&primary).await;
    assert!(is_read_only(&fresh).await);
    assert_eq!(fresh.value("@@global.offline_mode").await, "0");
    // The configuration overrides the server's default, which is TLS in 9.x.
    assert_eq!(status(&fresh, "Source_SSL_Allowed").await, "No");
    let relay_log = status(&fresh, "Relay_Log_File").await;
    assert_eq!(follow(&fresh, &primary).await.unwrap(), ActionResult::Done);
    assert_eq!(
        status(&fresh, "Relay_Log_File").await,
        relay_log,
        "repeating the source change must change nothing"
    );

    let server_uuid = "11111111-1111-1111-1111-111111111111".to_owned();
    let another = MysqlAction::Replicate {
        address: primary.address(),
        server_uuid,
        via: None,
        known: Default::default(),
        acknowledge: false,
    };
    let error = act(&fresh, another).await.unwrap_err();
    assert!(matches!(&error, ControlError::WrongServer { .. }), "{error}");
    assert!(!is_read_only(&primary).await);

    // A diverged server is left unchanged.
    let before = executed(&primary).await;
    fresh
        .root_runs(&[
            "SET GLOBAL super_read_only=OFF",
            "INSERT INTO app.x VALUES (9)",
            "STOP REPLICA",
        ])
        .await;
    let extra = executed(&fresh).await.subtract(&before);
    assert_eq!(extra.count(), 1);
    assert_eq!(
        follow(&fresh, &primary).await.unwrap(),
        ActionResult::Diverged { extra }
    );
    assert_eq!(status(&fresh, "Replica_IO_Running").await, "No");
}

/// An election leader fetches missing transactions from another voter, then stops its IO thread again. The voter is in
/// `offline_mode`, and the leader still has source-side semi-sync enabled, like a former primary.
#[tokio::test]
#[ignore = "needs servers"]
async fn fetches_missing_transactions_from_another_candidate() {
    let (mut primary, ahead) = pair().await;
    let behind = Server::start().await;
    behind.replicate_from(&primary).await;
    act(&behind, MysqlAction::StopIo).await.unwrap();
    primary.root_runs(&["INSERT INTO app.x VALUES (1)"]).await;
    ahead.catch_up(&primary).await;
    let all = executed(&primary).await;
    primary.kill();
    ahead.root_runs(&["SET GLOBAL offline_mode=ON"]).await;
    let waits = [
        "SET GLOBAL rpl_semi_sync_source_timeout=4294967295",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    behind.root_runs(&waits).await;
    assert_eq!(fetch(&behind, &ahead, &all, LONG).await.unwrap(), ActionResult::Done);
    assert_eq!(status(&behind, "Replica_IO_Running").await, "No");
    let applied = act(
        &behind,
        MysqlAction::WaitApplied {
            set: all.clone(),
            limit: LONG,
        },
    )
    .await;
    assert_eq!(applied.unwrap(), ActionResult::Done);
    ahead.root_runs(&["SET GLOBAL offline_mode=OFF"]).await;

    let missing_everywhere: GtidSet = "11111111-1111-1111-1111-111111111111:1".parse().unwrap();
    let not_there = fetch(&behind, &ahead, &missing_everywhere, SHORT).await.unwrap();
    assert_eq!(
        not_there,
        ActionResult::NotYet {
            missing: missing_everywhere
        }
    );
    assert_eq!(
        status(&behind, "Replica_IO_Running").await,
        "Yes",
        "an unfinished fetch continues"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn enabling_writes_needs_an_applied_relay_log_and_ends_replication() {
    let (primary, replica) = pair().await;
    let lock = held_back(&primary, &replica, 1).await;
    let error = open_until(&replica, clock::now() + LONG).await.unwrap_err();
    assert!(
        matches!(&error, ControlError::Unapplied { missing, .. } if missing.count() == 1),
        "{error}"
    );
    assert!(is_read_only(&replica).await);
    let retrieved: GtidSet = status(&replica, "Retrieved_Gtid_Set").await.parse().unwrap();
    assert!(retrieved.contains(&executed(&primary).await.subtract(&executed(&replica).await)));
    drop(lock);
    replica.catch_up(&primary).await;

    replica
        .root_runs(&["START REPLICA IO_THREAD", "SET GLOBAL offline_mode=ON"])
        .await;
    replica
        .until("(SELECT SERVICE_STATE FROM performance_schema.replication_connection_status) = 'ON'")
        .await;
    for _ in 0..2 {
        open_until(&replica, clock::now() + LONG).await.unwrap();
        assert_eq!(
            replica
                .value("CONCAT(@@global.read_only, @@global.super_read_only, @@global.offline_mode)")
                .await,
            "000"
        );
    }
    assert_eq!(status(&replica, "Replica_IO_Running").await, "No");
    for _ in 0..2 {
        act(&replica, MysqlAction::RemoveSource).await.unwrap();
    }
    let channels = "(SELECT COUNT(*) FROM performance_schema.replication_connection_configuration)";
    assert_eq!(replica.value(channels).await, "0");
    Connection::open(&replica.app(), LONG)
        .await
        .unwrap()
        .run("INSERT INTO app.x VALUES (2)", LONG)
        .await
        .unwrap();
}

/// The lease expires before the action starts. See `docs/internals/hazards.md#14-late-write-enable`.
#[tokio::test]
#[ignore = "needs servers"]
async fn expired_lease_cannot_enable_writes() {
    let server = Server::start().await;
    server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    let error = open_until(&server, clock::now() - Duration::from_millis(1))
        .await
        .unwrap_err();
    assert!(matches!(error, ControlError::TooLate), "{error}");
    assert!(is_read_only(&server).await);
}

/// The agent stalls between building and sending the statement. The server itself checks the deadline.
/// See `docs/internals/hazards.md#14-late-write-enable`.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_statement_that_arrives_late_leaves_the_server_read_only() {
    let server = Server::start().await;
    server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    let mut agent = hold(&server.agent(), &[]).await;
    let composed = agent
        .row("SELECT UTC_TIMESTAMP(6) AS now", LONG)
        .await
        .unwrap()
        .text_or_empty("now");
    let both = "CONCAT(@@global.read_only, @@global.super_read_only)";
    agent
        .run(&enable_writes::statement(&composed, Duration::ZERO), LONG)
        .await
        .unwrap();
    assert_eq!(server.value(both).await, "11");
    agent
        .run(&enable_writes::statement(&composed, LONG * 20), LONG)
        .await
        .unwrap();
    assert_eq!(server.value(both).await, "00");
}

/// See `docs/internals/hazards.md#14-late-write-enable`.
#[tokio::test]
#[ignore = "needs servers"]
async fn server_resumed_after_lease_expiry_stays_read_only() {
    let server = Server::start().await;
    server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    let mut control = control(&server);
    assert!(control.warm(LONG).await);
    server.signal("STOP");
    let until = clock::now() + SHORT;
    let opening = tokio::spawn(async move {
        control
            .execute(&MysqlAction::EnableWrites {
                not_after: until,
                acknowledgements: 0,
            })
            .await
    });
    while clock::now() < until {
        tokio::time::sleep(until.until(clock::now())).await;
    }
    server.signal("CONT");
    let result = opening.await.unwrap();
    assert!(matches!(result, Err(ControlError::TooLate)), "{result:?}");
    assert!(is_read_only(&server).await);
}

/// A replica cannot tell which events are disabled on the primary, so the primary records each change. Enabling an
/// event must preserve its definer, SQL mode and time zone.
#[tokio::test]
#[ignore = "needs servers"]
async fn disabled_events_stay_disabled_after_a_promotion() {
    let (primary, replica) = pair().await;
    act(&primary, MysqlAction::CreateHeartbeatTable).await.unwrap();
    let event = |name: &str, how: &str| format!("CREATE EVENT app.{name} ON SCHEDULE EVERY 1 DAY {how} DO DO 1");
    let made = [
        event("made_off", "DISABLE"),
        event("put_off", ""),
        event("put_on", "DISABLE"),
        "SET SESSION sql_mode='ANSI_QUOTES', time_zone='+05:00'".to_owned(),
        event("runs", ""),
    ];
    primary.root_runs(&made.each_ref().map(String::as_str)).await;
    let mut conn = LazyConnection::new(primary.agent());
    record_disabled(&mut conn, "mysql_ha", LONG).await.unwrap();
    primary
        .root_runs(&["ALTER EVENT app.put_off DISABLE", "ALTER EVENT app.put_on ENABLE"])
        .await;
    record_disabled(&mut conn, "mysql_ha", LONG).await.unwrap();
    let before = executed(&primary).await;
    record_disabled(&mut conn, "mysql_ha", LONG).await.unwrap();
    assert_eq!(executed(&primary).await, before, "an unchanged list was written again");
    replica.catch_up(&primary).await;
    let with = |status: &str| {
        format!(
            "(SELECT GROUP_CONCAT(EVENT_NAME ORDER BY EVENT_NAME) FROM information_schema.EVENTS WHERE STATUS = '{status}')"
        )
    };
    assert_eq!(
        replica.value(&with("ENABLED")).await,
        "",
        "replication must disable all events"
    );
    let how =
        "(SELECT CONCAT_WS('|', DEFINER, SQL_MODE, TIME_ZONE) FROM information_schema.EVENTS WHERE EVENT_NAME='runs')";
    let made = replica.value(how).await;
    assert!(made.contains("ANSI_QUOTES|+05:00"), "{made}");
    open_until(&replica, clock::now() + LONG).await.unwrap();
    // The record must be the same whether or not the events are enabled yet.
    record_disabled(&mut LazyConnection::new(replica.agent()), "mysql_ha", LONG)
        .await
        .unwrap();
    enable_events(&replica).await;
    replica
        .until(&format!("{} = 'made_off,put_off'", with("DISABLED")))
        .await;
    replica.until(&format!("{} = 'put_on,runs'", with("ENABLED"))).await;
    assert_eq!(replica.value(how).await, made);
    let recorded = "(SELECT GROUP_CONCAT(name ORDER BY name) FROM mysql_ha.heartbeat WHERE epoch = 1)";
    assert_eq!(replica.value(recorded).await, "`app`.`made_off`,`app`.`put_off`");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn disabling_writes_times_out_and_leaves_the_server_writable() {
    let server = Server::start().await;
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    let mut lock = hold(&server.app(), &["LOCK TABLES app.x WRITE"]).await;
    let error = loop {
        // Keep the lock holder recently active. After a machine stall it looks idle, and no attempt is made.
        lock.run("DO 1", LONG).await.unwrap();
        match act(&server, MysqlAction::DisableWrites { limit: SHORT })
            .await
            .unwrap_err()
        {
            ControlError::Blocked { .. } => {}
            error => break error,
        }
    };
    assert!(
        matches!(&error, ControlError::WritesNotDisabled { .. }) && ActionError::from(&error).touched,
        "{error}"
    );
    assert!(error.to_string().contains("app"), "{error}");
    // The statement must not take effect later. A busy server needs a moment to end it after `KILL`, and shows the
    // variables as set until then.
    server
        .until("NOT EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'SET GLOBAL super%')")
        .await;
    assert_eq!(
        server
            .value("CONCAT(@@global.read_only, @@global.super_read_only)")
            .await,
        "00"
    );
    drop(lock);
    for _ in 0..2 {
        let done = act(&server, MysqlAction::DisableWrites { limit: LONG }).await.unwrap();
        // The final GTID set is returned even if the server was already read-only.
        assert_eq!(
            done,
            ActionResult::WritesDisabled {
                executed: executed(&server).await
            }
        );
        assert!(is_read_only(&server).await);
    }
}

/// A long-held lock is reported up front, because an attempt would block all writes until its timeout.
#[tokio::test]
#[ignore = "needs servers"]
async fn disabling_writes_is_not_attempted_while_a_lock_is_held() {
    let server = server().await;
    server.root_runs(&["CREATE TABLE app.y (id INT PRIMARY KEY)"]).await;
    // An idle open transaction does not block `super_read_only`.
    let _idle = hold(&server.app(), &["BEGIN", "INSERT INTO app.y VALUES (1)"]).await;
    for (statement, target) in [
        ("LOCK TABLES app.x WRITE", server.app()),
        ("FLUSH TABLES WITH READ LOCK", server.root()),
    ] {
        let lock = hold(&target, &[statement]).await;
        let session = format!("SELECT 1 FROM performance_schema.processlist WHERE ID = {}", lock.id());
        server.until(&format!("EXISTS ({session} AND TIME >= 2)")).await;
        let error = act(&server, MysqlAction::DisableWrites { limit: LONG })
            .await
            .unwrap_err();
        assert!(
            matches!(&error, ControlError::Blocked { .. }) && !ActionError::from(&error).touched,
            "{statement}: {error}"
        );
        let named = format!("session {} of {}", lock.id(), target.user());
        assert!(error.to_string().contains(&named), "{statement}: {error}");
        assert_eq!(
            server
                .value("CONCAT(@@global.read_only, @@global.super_read_only)")
                .await,
            "00"
        );
        drop(lock);
        server.until(&format!("NOT EXISTS ({session})")).await;
    }
    assert!(matches!(
        act(&server, MysqlAction::DisableWrites { limit: LONG }).await,
        Ok(ActionResult::WritesDisabled { .. })
    ));
}

/// Only the privileges of active roles count.
#[tokio::test]
#[ignore = "needs servers"]
async fn privileges_include_active_roles() {
    let server = Server::start().await;
    server
        .root_runs(&[
            "CREATE ROLE 'a role'",
            "GRANT RELOAD, SYSTEM_USER ON *.* TO 'a role'",
            "GRANT INSERT ON `mysql\\_ha`.* TO 'a role'",
            "GRANT SELECT (User, Host) ON mysql.user TO 'a role'",
            "CREATE USER active IDENTIFIED BY 'x'",
            "CREATE USER idle IDENTIFIED BY 'x'",
            "GRANT 'a role' TO active, idle",
            "GRANT PROCESS ON *.* TO active, idle",
            "SET DEFAULT ROLE 'a role' TO active",
        ])
        .await;
    for (user, active) in [("active", true), ("idle", false)] {
        let mut conn = LazyConnection::new(Target::new(server.agent().location().clone(), user, "x"));
        let grants = grants::of_session(&mut conn, LONG).await.unwrap();
        assert!(grants.has("PROCESS") && !grants.has("SHUTDOWN"), "{user}: {grants:?}");
        for by_role in [
            grants.has("RELOAD"),
            grants.has("SYSTEM_USER"),
            grants.has_on("mysql_ha", "INSERT"),
            grants.reads("mysql", "user", &["User", "Host"]),
        ] {
            assert_eq!(by_role, active, "{user}: {grants:?}");
        }
        assert!(
            !grants.has_on("mysqlxha", "INSERT") && !grants.reads("mysql", "user", &["plugin"]),
            "{grants:?}"
        );
    }
}

/// The failsafe only checks that the primary is reachable. It does not log in, because a login can hang.
#[tokio::test]
#[ignore = "needs servers"]
async fn reachability_does_not_depend_on_a_login() {
    let server = Server::start().await;
    let reach = |address: String| MysqlAction::Reach {
        address,
        limit: LONG,
        greeting: true,
        tries: Tries::AnyOfSeveral,
    };
    server.root_runs(&["ALTER USER agent ACCOUNT LOCK"]).await;
    assert_eq!(act(&server, reach(server.address())).await.unwrap(), ActionResult::Done);
    let check_link = MysqlAction::CheckLink {
        address: server.address(),
        limit: LONG,
    };
    assert_eq!(act(&server, check_link).await.unwrap(), ActionResult::Done);
    let nobody = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let error = act(&server, reach(nobody.to_string())).await.unwrap_err();
    assert!(
        error.to_string().contains("checking that the host is reachable"),
        "{error}"
    );
    // The empty label makes the lookup fail without a DNS query.
    assert_eq!(
        act(&server, reach("db1..invalid:3306".into())).await.unwrap(),
        ActionResult::Done
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn frozen_server_is_reachable_unless_a_greeting_is_required() {
    let server = Server::start().await;
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = frozen.local_addr().unwrap().to_string();
    let reach = |greeting| MysqlAction::Reach {
        address: address.clone(),
        limit: Duration::from_secs(1),
        greeting,
        tries: Tries::AnyOfSeveral,
    };
    assert_eq!(act(&server, reach(false)).await.unwrap(), ActionResult::Done);
    act(&server, reach(true)).await.unwrap_err();
}

#[tokio::test]
#[ignore = "needs servers"]
async fn remote_fence_leaves_offline_mode_on() {
    let (primary, winner) = tokio::join!(server(), Server::start());
    let uuid = primary.uuid().await;
    let fence = async |server_uuid: &str, acknowledged| {
        let (address, server_uuid) = (primary.address(), server_uuid.to_owned());
        act(
            &winner,
            MysqlAction::FenceRemote {
                address,
                server_uuid,
                limit: LONG,
                acknowledged,
            },
        )
        .await
    };
    let closed = async || {
        (
            is_read_only(&primary).await,
            primary.value("@@global.offline_mode").await == "1",
        )
    };
    let error = fence("11111111-1111-1111-1111-111111111111", false).await.unwrap_err();
    assert!(matches!(&error, ControlError::WrongServer { .. }), "{error}");
    assert_eq!(
        closed().await,
        (false, false),
        "the action was meant for another server"
    );
    // `offline_mode` lets a returning agent distinguish this from an operator's read-only (rule `PrimaryReadOnly`).
    assert_eq!(fence(&uuid, true).await.unwrap(), ActionResult::Done);
    assert_eq!(closed().await, (true, true));
    for acknowledged in [true, false] {
        assert_eq!(
            fence(&uuid, acknowledged).await.unwrap(),
            ActionResult::Done,
            "the server is already offline"
        );
        assert_eq!(closed().await, (true, true));
    }
    primary.reopen().await;

    // The returning agent takes over its lease and enables writes during the fence. The result must still not look like
    // an operator's read-only.
    let mut holder = session(&primary.root(), &["LOCK TABLES app.x WRITE"]).await;
    // Connect first: `offline_mode` also aborts an administrator's login that is in progress.
    let mut other = session(&primary.root(), &[]).await;
    let opening = async {
        until(
            &mut other,
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'SET GLOBAL super_read_only%')",
        )
        .await;
        other.run("SET GLOBAL offline_mode=OFF", LONG).await.unwrap();
        holder.run("UNLOCK TABLES", LONG).await.unwrap();
    };
    assert_eq!(
        tokio::join!(fence(&uuid, false), opening).0.unwrap(),
        ActionResult::Done
    );
    assert_eq!(closed().await, (true, true));
}

/// The fencing host stalls once it has asked for read-only. The result must not look like an operator's read-only.
#[tokio::test]
#[ignore = "needs servers"]
async fn remote_fence_is_recorded_even_if_its_host_stalls() {
    const PENDING: &str =
        "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE INFO LIKE 'SET GLOBAL super_read_only%')";
    let (primary, winner) = tokio::join!(server(), Server::start());
    let mut other = session(&primary.root(), &[]).await;
    for acknowledged in [true, false] {
        let mut holder = session(&primary.root(), &["LOCK TABLES app.x WRITE"]).await;
        let (address, server_uuid) = (primary.address(), primary.uuid().await);
        let action = MysqlAction::FenceRemote {
            address,
            server_uuid,
            limit: LONG,
            acknowledged,
        };
        let mut fence = Box::pin(act(&winner, action));
        tokio::select! {
            result = &mut fence => panic!("the lock must block the fence: {result:?}"),
            () = until(&mut other, PENDING) => {}
        }
        // The fence is not polled from here on. The primary's agent resumes its lease.
        other.run("SET GLOBAL offline_mode=OFF", LONG).await.unwrap();
        holder.run("UNLOCK TABLES", LONG).await.unwrap();
        until(
            &mut other,
            "@@global.super_read_only AND @@global.read_only AND @@global.offline_mode",
        )
        .await;
        assert_eq!(fence.await.unwrap(), ActionResult::Done);
        primary.reopen().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_restarted_server_comes_up_read_only_and_does_not_replicate() {
    let (primary, mut replica) = pair().await;
    for _ in 0..2 {
        act(&replica, MysqlAction::PersistReadOnly).await.unwrap();
    }
    replica
        .root_runs(&["SET GLOBAL super_read_only=OFF", "SET GLOBAL read_only=OFF"])
        .await;
    replica.kill();
    replica.restart().await;
    assert!(is_read_only(&replica).await);
    assert_eq!(status(&replica, "Replica_IO_Running").await, "No");
    assert_eq!(status(&replica, "Replica_SQL_Running").await, "No");
    assert_eq!(follow(&replica, &primary).await.unwrap(), ActionResult::Done);
    replica.catch_up(&primary).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn heartbeat_table_is_created_once() {
    let server = Server::start().await;
    act(&server, MysqlAction::CreateHeartbeatTable).await.unwrap();
    let before = executed(&server).await;
    assert!(!before.is_empty());
    act(&server, MysqlAction::CreateHeartbeatTable).await.unwrap();
    assert_eq!(executed(&server).await, before);
    assert_eq!(server.value("(SELECT COUNT(*) FROM mysql_ha.heartbeat)").await, "0");
}

/// See `docs/internals/hazards.md#4-ack-after-vote`.
#[tokio::test]
#[ignore = "needs servers"]
async fn restarted_server_never_acknowledges() {
    let (_primary, replica) = pair().await;
    act(&replica, MysqlAction::Acknowledge { on: true }).await.unwrap();
    let status = "(SELECT VARIABLE_VALUE FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Rpl_semi_sync_replica_status')";
    replica.until(&format!("{status} = 'ON'")).await;
    act(&replica, MysqlAction::PersistReadOnly).await.unwrap();
    let persisted = "(SELECT VARIABLE_VALUE FROM performance_schema.persisted_variables \
                     WHERE VARIABLE_NAME = 'rpl_semi_sync_replica_enabled')";
    assert_eq!(replica.value(persisted).await, "OFF");
    assert_eq!(
        replica.value("@@global.rpl_semi_sync_replica_enabled").await,
        "1",
        "semi-sync must stay enabled until mysqld restarts"
    );
    act(&replica, MysqlAction::Acknowledge { on: false }).await.unwrap();
    replica.until(&format!("{status} = 'OFF'")).await;
}

/// See `docs/internals/hazards.md#4-ack-after-vote`.
#[tokio::test]
#[ignore = "needs servers"]
async fn stopped_replica_does_not_acknowledge_after_a_manual_start() {
    let (_primary, replica) = pair().await;
    act(&replica, MysqlAction::Acknowledge { on: true }).await.unwrap();
    act(&replica, MysqlAction::StopIo).await.unwrap();
    replica.root_runs(&["START REPLICA IO_THREAD"]).await;
    replica
        .until("(SELECT SERVICE_STATE FROM performance_schema.replication_connection_status) = 'ON'")
        .await;
    let status = "(SELECT VARIABLE_VALUE FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Rpl_semi_sync_replica_status')";
    assert_eq!(
        replica.value(status).await,
        "OFF",
        "the replica must not acknowledge after a manual start"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn only_a_large_binlog_is_rotated_before_a_promotion() {
    let server = Server::start().await;
    let file = async || server.row("SHOW BINARY LOG STATUS").await;
    let before = file().await.text_or_empty("File");
    act(&server, MysqlAction::FlushBinaryLog).await.unwrap();
    assert_eq!(
        file().await.text_or_empty("File"),
        before,
        "a small binlog must not be rotated"
    );
    let long = "INSERT INTO app.long VALUES (REPEAT('x', 100 * 1024))";
    server
        .root_runs(&[
            "CREATE TABLE app.long (x LONGTEXT)",
            long,
            "SET GLOBAL super_read_only=ON",
        ])
        .await;
    let all = executed(&server).await;
    act(&server, MysqlAction::FlushBinaryLog).await.unwrap();
    let after = file().await;
    assert_ne!(after.text_or_empty("File"), before);
    assert!(after.number("Position").unwrap() < 1024, "{after:?}");
    assert_eq!(executed(&server).await, all, "the statement must not be binlogged");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn disconnects_clients_except_replicas_spared_users_and_later_readers() {
    let (primary, replica) = pair().await;
    let mut client = hold(&primary.app(), &["SELECT 1"]).await;
    let mut spared = hold(&primary.root(), &["SELECT 1"]).await;
    let mut asks = hold(&primary.app(), &["SELECT 1"]).await;
    let asked = tokio::spawn(async move {
        let answer = asks.run("DO SLEEP(2)", LONG).await;
        (answer, asks)
    });
    primary
        .until("EXISTS (SELECT 1 FROM performance_schema.processlist WHERE STATE = 'User sleep')")
        .await;
    // The response can arrive before the session shows as idle, and busy sessions get a grace period.
    let command = format!(
        "(SELECT COMMAND FROM performance_schema.processlist WHERE ID = {})",
        client.id()
    );
    primary.until(&format!("{command} = 'Sleep'")).await;
    act(&primary, MysqlAction::DisconnectClients).await.unwrap();
    assert!(client.run("SELECT 1", LONG).await.is_err());
    let (answer, mut asks) = asked.await.unwrap();
    answer.expect("the statement completes");
    primary
        .until("NOT EXISTS (SELECT 1 FROM performance_schema.processlist WHERE USER = 'app')")
        .await;
    assert!(asks.run("SELECT 1", LONG).await.is_err());
    spared.run("INSERT INTO app.x VALUES (3)", LONG).await.unwrap();
    replica.catch_up(&primary).await;

    // Readers may use the old primary as a replica as soon as it is read-only.
    let mut control = control(&primary);
    let mut client = hold(&primary.app(), &["SELECT 1"]).await;
    control
        .execute(&MysqlAction::DisableWrites { limit: LONG })
        .await
        .unwrap();
    let mut reader = hold(&primary.app(), &["SELECT 1"]).await;
    control.execute(&MysqlAction::DisconnectClients).await.unwrap();
    assert!(client.run("SELECT 1", LONG).await.is_err());
    reader.run("SELECT 1", LONG).await.unwrap();
}
