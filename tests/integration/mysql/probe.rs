//! Tests probe outcomes on real servers. Missing acknowledgements, backup locks and refused logins must not count as
//! failures, while a dead server must.

use std::time::Duration;

use mysql_ha_agent::mysql::actions::control::{Control, Settings};
use mysql_ha_agent::mysql::connection::error::MysqlError;
use mysql_ha_agent::mysql::connection::{Connection, LazyConnection, Location, Target};
use mysql_ha_agent::mysql::facts::{self, Reading};
use mysql_ha_agent::mysql::probe::{Beat, ProbeResult, Prober};
use mysql_ha_agent::mysql::sessions::blockers;
use mysql_ha_agent::os::mysqld::process::Mysqld;
use mysql_ha_core::eligibility::problems;
use mysql_ha_core::health::detector::Outcome;
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::records::DurabilityMode;
use support::mysqld::{LONG, Server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;

/// The probe timeout when the write is expected to block.
pub(crate) const LIMIT: Duration = Duration::from_millis(500);

fn settings() -> Settings {
    Settings {
        schema: "mysql_ha".into(),
        replication_user: "repl".into(),
        replication_password: "repl-secret".into(),
        replication_tls: None,
        spare_users: Vec::new(),
    }
}

/// A writable server with the heartbeat table.
pub(crate) async fn primary() -> Server {
    let server = Server::start().await;
    Control::new(server.agent(), settings())
        .execute(&MysqlAction::CreateHeartbeatTable)
        .await
        .unwrap();
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    server
}

pub(crate) fn prober(server: &Server) -> Prober {
    Prober::new(server.agent(), None, "mysql_ha".into())
}

pub(crate) async fn tried(prober: &mut Prober, limit: Duration) -> ProbeResult {
    let beat = Beat {
        name: "db1".into(),
        epoch: 7,
    };
    prober.probe(Some(&beat), "life", limit).await
}

pub(crate) async fn outcome(prober: &mut Prober, limit: Duration) -> Outcome {
    tried(prober, limit).await.outcome
}

fn blocked_by(outcome: &Outcome, part: &str) -> bool {
    matches!(outcome, Outcome::Blocked { by } if by.to_string().contains(part))
}

async fn session(target: &Target, statements: &[&str]) -> Connection {
    let mut session = Connection::open_waiting(target, LONG, 60).await.unwrap();
    for sql in statements {
        session
            .run(sql, LONG)
            .await
            .unwrap_or_else(|fault| panic!("{sql}: {fault}"));
    }
    session
}

/// Commits wait for an acknowledgement that never comes: there is no replica.
pub(crate) async fn no_acknowledgement(server: &Server) {
    let sql = "SET GLOBAL rpl_semi_sync_source_enabled=ON, GLOBAL rpl_semi_sync_source_timeout=4294967295, \
               GLOBAL rpl_semi_sync_source_wait_no_replica=ON";
    server.root_runs(&[sql]).await;
}

/// Starts a client commit and leaves it waiting for an acknowledgement.
async fn waiting_commit(server: &Server, id: u32) -> JoinHandle<()> {
    let mut client = Connection::open(&server.app(), LONG).await.unwrap();
    let waiting =
        tokio::spawn(async move { drop(client.run(&format!("INSERT INTO app.x VALUES ({id})"), LONG).await) });
    server
        .until(
            "(SELECT COUNT(*) FROM performance_schema.processlist WHERE STATE LIKE 'Waiting for semi-sync ACK%') > 0",
        )
        .await;
    waiting
}

async fn sessions_of_the_agent(server: &Server) -> String {
    server
        .value("(SELECT COUNT(*) FROM performance_schema.processlist WHERE USER = 'agent')")
        .await
}

/// See `docs/internals/hazards.md#17-inflated-watermark`.
#[tokio::test]
#[ignore = "needs servers"]
async fn watermark_precedes_the_heartbeat_that_proves_it() {
    let server = primary().await;
    let mut prober = prober(&server);
    let before = server.value("@@global.gtid_executed").await;
    assert_eq!(prober.probe(None, "life", LONG).await.outcome, Outcome::Success);
    assert_eq!(
        server.value("@@global.gtid_executed").await,
        before,
        "a probe without a heartbeat must not write"
    );
    let first = tried(&mut prober, LONG).await;
    assert_eq!(first.outcome, Outcome::Success);
    assert_eq!(first.heartbeat.unwrap().executed, before.parse().unwrap());
    let row = server.row("SELECT name, epoch, sequence FROM mysql_ha.heartbeat").await;
    assert_eq!(
        (row.text_or_empty("name"), row.number("epoch"), row.number("sequence")),
        (format!("db1 {}", server.uuid().await), Some(7), Some(1))
    );
    let second = tried(&mut prober, LONG).await;
    assert!(second.facts.unwrap().0.heartbeat_age.is_some());
}

/// A completed heartbeat reports whether it waited for acknowledgements. The failsafe relies on this
/// (`docs/internals/hazards.md#9-semi-sync-fallback`).
#[tokio::test]
#[ignore = "needs servers"]
async fn missing_acknowledgements_are_no_failure() {
    let server = primary().await;
    let mut prober = prober(&server);
    let first = tried(&mut prober, LONG).await;
    assert_eq!(first.outcome, Outcome::Success);
    let heartbeat = first.heartbeat.unwrap();
    assert_eq!(
        (heartbeat.acknowledged_by, heartbeat.epoch),
        (None, 7),
        "semi-sync is off"
    );
    no_acknowledgement(&server).await;
    for _ in 0..3 {
        let shown = tried(&mut prober, LIMIT).await;
        assert!(
            blocked_by(&shown.outcome, "acknowledges") && shown.heartbeat.is_none(),
            "{:?}",
            shown.outcome
        );
    }
    let waiting = "(SELECT COUNT(*) FROM performance_schema.processlist WHERE INFO LIKE 'REPLACE INTO%.heartbeat %')";
    assert_eq!(server.value(waiting).await, "1", "only one heartbeat may wait");
    // Disabling semi-sync makes the heartbeat return unacknowledged. Fencing never does this
    // (`docs/internals/hazards.md#10-released-commits`).
    server.root_runs(&["SET GLOBAL rpl_semi_sync_source_enabled=OFF"]).await;
    server.until(&format!("{waiting} = 0")).await;
    let back = tried(&mut prober, LONG).await;
    assert_eq!(
        (back.outcome, back.heartbeat.unwrap().acknowledged_by),
        (Outcome::Success, None)
    );

    // Behind a client's commit that waits already, the heartbeat's own state is only `waiting for handler commit`.
    no_acknowledgement(&server).await;
    let commit = waiting_commit(&server, 1).await;
    for _ in 0..3 {
        let shown = outcome(&mut prober, LIMIT).await;
        assert!(blocked_by(&shown, "acknowledges"), "behind a commit: {shown:?}");
    }
    // This lock blocks the local write that tests whether InnoDB is alive.
    let _lock = session(&server.root(), &["LOCK TABLES mysql_ha.local READ"]).await;
    for _ in 0..2 {
        let shown = outcome(&mut prober, LIMIT).await;
        assert!(
            matches!(shown, Outcome::Blocked { .. }),
            "during a backup lock: {shown:?}"
        );
    }
    assert!(!commit.is_finished());
    let count: u32 = sessions_of_the_agent(&server).await.parse().unwrap();
    assert!(
        count <= 5,
        "{count} sessions: a hanging probe must not keep opening connections"
    );
}

/// Reading the server's facts also queries the heartbeat table, so it could block like the write.
#[tokio::test]
#[ignore = "needs servers"]
async fn locks_of_others_are_no_failure() {
    let server = primary().await;
    let mut prober = prober(&server);
    assert_eq!(outcome(&mut prober, LONG).await, Outcome::Success);
    for (lock, part) in [
        ("FLUSH TABLES WITH READ LOCK", "global read lock"),
        ("LOCK TABLES mysql_ha.heartbeat WRITE", "heartbeat table"),
    ] {
        let holder = session(&server.root(), &[lock]).await;
        for _ in 0..2 {
            let shown = outcome(&mut prober, LIMIT).await;
            assert!(blocked_by(&shown, part), "{lock}: {shown:?}");
        }
        drop(holder);
        assert_eq!(outcome(&mut prober, LONG).await, Outcome::Success, "after {lock}");
    }
    let backup = session(&server.root(), &["LOCK INSTANCE FOR BACKUP"]).await;
    assert_eq!(outcome(&mut prober, LONG).await, Outcome::Success);
    drop(backup);
    // DDL that waits for a reader blocks all later access to the table.
    let _reader = session(&server.root(), &["BEGIN", "SELECT COUNT(*) FROM mysql_ha.heartbeat"]).await;
    let mut ddl = session(&server.root(), &[]).await;
    tokio::spawn(async move { drop(ddl.run("ALTER TABLE mysql_ha.heartbeat COMMENT 'altered'", LONG).await) });
    let waits = "SELECT 1 FROM performance_schema.processlist \
                 WHERE INFO LIKE 'ALTER TABLE%' AND STATE = 'Waiting for table metadata lock'";
    server.until(&format!("EXISTS ({waits})")).await;
    for _ in 0..2 {
        let shown = outcome(&mut prober, LIMIT).await;
        assert!(blocked_by(&shown, "heartbeat table"), "{shown:?}");
    }
}

/// The prober reopens killed connections and reports refused ones.
#[tokio::test]
#[ignore = "needs servers"]
async fn killed_and_refused_connections_are_no_failure() {
    let server = primary().await;
    let mut killed = prober(&server);
    for _ in 0..3 {
        assert_eq!(outcome(&mut killed, LONG).await, Outcome::Success);
        server.kill_sessions_of("agent").await;
    }
    assert_eq!(outcome(&mut killed, LONG).await, Outcome::Success);
    drop(killed);

    let wrong = Target::new(server.agent().location().clone(), "agent", "wrong");
    let shown = Prober::new(wrong, None, "mysql_ha".into())
        .probe(None, "life", LONG)
        .await
        .outcome;
    assert!(
        matches!(&shown, Outcome::Refused { why, login_denied: true } if why.to_string().contains("mysql.password")),
        "{shown:?}"
    );
    // For an unknown account MySQL still asks for a password. The authentication plugin depends on the name.
    for number in 0..16 {
        let missing = Target::new(server.agent().location().clone(), &format!("missing{number}"), "wrong");
        let shown = Prober::new(missing, None, "mysql_ha".into())
            .probe(None, "life", LONG)
            .await
            .outcome;
        assert!(
            matches!(&shown, Outcome::Refused { why, .. } if why.to_string().contains("mysql.user")),
            "{number}: {shown:?}"
        );
    }

    server
        .root_runs(&["REVOKE INSERT, DELETE, UPDATE ON mysql_ha.* FROM mysql_ha_agent"])
        .await;
    let shown = outcome(&mut prober(&server), LONG).await;
    assert!(
        matches!(shown, Outcome::Refused { .. }),
        "a revoked privilege: {shown:?}"
    );

    server.root_runs(&["SET GLOBAL max_connections=10"]).await;
    // Closing sessions still count towards the limit, so wait for them.
    server
        .until("(SELECT COUNT(*) FROM performance_schema.processlist WHERE USER IN ('root', 'agent')) = 1")
        .await;
    let mut sessions = Vec::new();
    while let Ok(client) = Connection::open(&server.app(), LONG).await {
        sessions.push(client);
    }
    // Also take the connection reserved for CONNECTION_ADMIN.
    while let Ok(root) = Connection::open(&server.root(), LONG).await {
        sessions.push(root);
    }
    let shown = outcome(&mut prober(&server), LONG).await;
    assert!(
        matches!(&shown, Outcome::Refused { why, .. } if why.to_string().contains("mysql.admin")),
        "{shown:?}"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_server_that_hangs_or_is_gone_is_a_failure() {
    let mut server = primary().await;
    let mut probes = prober(&server);
    assert_eq!(outcome(&mut probes, LONG).await, Outcome::Success);
    server.signal("STOP");
    for _ in 0..2 {
        let shown = outcome(&mut probes, LIMIT).await;
        assert!(matches!(shown, Outcome::Failure { .. }), "frozen: {shown:?}");
    }
    server.signal("CONT");
    assert_eq!(outcome(&mut probes, LONG).await, Outcome::Success);

    // A group commit delay simulates a hung binlog disk: commits block without a semi-sync wait, and reads still work.
    let slow = "SET GLOBAL binlog_group_commit_sync_delay=1000000, GLOBAL binlog_group_commit_sync_no_delay_count=0";
    server.root_runs(&[slow]).await;
    let shown = outcome(&mut probes, Duration::from_millis(200)).await;
    assert!(
        matches!(shown, Outcome::Slow { .. } | Outcome::Stalled { .. }),
        "commits hang: {shown:?}"
    );

    // The process is found through the socket, and its exit is noticed.
    let mysqld = Mysqld::from_socket(&server.socket()).unwrap();
    assert!(!mysqld.has_exited());
    server.kill();
    mysqld.exited().await;
    let shown = outcome(&mut prober(&server), LONG).await;
    assert!(matches!(shown, Outcome::Failure { .. }), "gone: {shown:?}");
    server.restart().await;
    let next = Mysqld::from_socket(&server.socket()).unwrap();
    assert_ne!(next.incarnation("boot"), mysqld.incarnation("boot"));
}

pub(crate) async fn reading(server: &Server) -> Reading {
    let mut connection = Connection::open(&server.agent(), LONG).await.unwrap();
    facts::Reader::new("mysql_ha")
        .read(&mut connection, "life", LONG)
        .await
        .unwrap()
}

#[tokio::test]
#[ignore = "needs servers"]
async fn facts_of_a_primary_and_of_its_replica() {
    let (primary, replica) = tokio::join!(primary(), Server::start());
    replica.replicate_from(&primary).await;
    let (Reading::Facts(source), Reading::Facts(copy)) = (reading(&primary).await, reading(&replica).await) else {
        panic!("unsupported")
    };
    assert!(source.writable() && source.channel.is_none() && source.heartbeat_table && !source.persisted_read_only);
    assert_eq!(source.replicas, [replica.uuid().await]);
    let channel = copy.channel.clone().unwrap();
    assert_eq!(
        (channel.source, channel.source_uuid),
        (primary.address(), primary.uuid().await)
    );
    assert!(!copy.writable() && copy.super_read_only && channel.auto_position && channel.sql_running);
    assert_eq!(copy.received(), source.executed);
    no_lag_is_hidden_by_a_heartbeat_from_the_future(&primary, &replica).await;
}

/// The replica has a heartbeat row from its time as primary, when its clock ran ahead.
async fn no_lag_is_hidden_by_a_heartbeat_from_the_future(primary: &Server, replica: &Server) {
    let (source, former) = (primary.uuid().await, replica.uuid().await);
    // `ahead` holds each row's timestamp in seconds from now.
    let age = async |ahead: &[(&String, i32)]| {
        let row = |(uuid, ahead): &(&String, i32)| {
            let epoch = if *uuid == &source { 7 } else { 6 };
            format!("('{uuid}', 'name', {epoch}, 1, UTC_TIMESTAMP(6) + INTERVAL {ahead} SECOND)")
        };
        let rows: Vec<String> = ahead.iter().map(row).collect();
        let insert = format!("INSERT INTO mysql_ha.heartbeat VALUES {}", rows.join(", "));
        primary.root_runs(&["DELETE FROM mysql_ha.heartbeat", &insert]).await;
        replica.catch_up(primary).await;
        facts_of(replica).await.heartbeat_age.unwrap()
    };
    let lags = age(&[(&source, -60), (&former, 3600)]).await;
    assert!(lags >= Duration::from_secs(60), "{lags:?}");
    assert_eq!(
        age(&[(&source, 3600), (&former, -60)]).await,
        Duration::ZERO,
        "the source's clock may run ahead"
    );
    assert_eq!(
        age(&[(&former, 3600)]).await,
        Duration::ZERO,
        "the lag must be known before the new primary writes"
    );
}

/// MySQL can answer an interrupted statement with NULLs, which would read as "off".
#[tokio::test]
#[ignore = "needs servers"]
async fn an_interrupted_reading_fails_instead_of_finding_semi_sync_off() {
    let server = primary().await;
    // Printing this set takes long enough for a kill to arrive.
    let intervals: String = (1..5000).map(|n| format!(":{n}0-{n}5")).collect();
    let purge = format!("SET GLOBAL gtid_purged = '+11111111-1111-1111-1111-111111111111{intervals}'");
    assert_eq!(outcome(&mut prober(&server), LONG).await, Outcome::Success);
    server
        .root_runs(&[&purge, "SET GLOBAL rpl_semi_sync_source_enabled = ON"])
        .await;

    let mut complete = 0;
    let mut killer = Connection::open(&server.root(), LONG).await.unwrap();
    for round in 0..300 {
        // Only a repeated reading combines the GTIDs with subqueries.
        let mut connection = Connection::open(&server.agent(), LONG).await.unwrap();
        let mut reader = facts::Reader::new("mysql_ha");
        reader.read(&mut connection, "life", LONG).await.unwrap();

        let kill = format!("KILL QUERY {}", connection.id());
        let interrupt = async {
            tokio::time::sleep(Duration::from_millis(round % 5)).await;
            killer.run(&kill, LONG).await.unwrap();
        };
        match tokio::join!(reader.read(&mut connection, "life", LONG), interrupt).0 {
            Ok(Reading::Facts(facts)) => {
                assert!(facts.semi_sync.source.is_some_and(|source| source.on), "{round}");
                complete += 1;
            }
            Ok(Reading::Unsupported(why)) => panic!("{why}"),
            Err(error) => assert_eq!(error.code(), Some(1317), "{error}"),
        }
    }
    assert!(complete > 0);
}

/// A repeated reading uses a combined statement, and the first one does not.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_repeated_reading_equals_a_first_one() {
    let server = primary().await;
    assert_eq!(outcome(&mut prober(&server), LONG).await, Outcome::Success);
    let mut repeated = facts::Reader::new("mysql_ha");
    let mut connection = Connection::open(&server.agent(), LONG).await.unwrap();

    for change in [
        "DO 0",
        "INSERT INTO app.x VALUES (1)",
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'elsewhere'",
        "RESET REPLICA ALL",
        "SET GLOBAL rpl_semi_sync_source_enabled = ON",
        "SET GLOBAL rpl_semi_sync_source_enabled = OFF",
        "UNINSTALL PLUGIN rpl_semi_sync_source",
        "DROP TABLE mysql_ha.heartbeat",
    ] {
        server.root_runs(&[change]).await;

        let mut first = facts::Reader::new("mysql_ha");
        let mut readings = Vec::new();
        for reader in [&mut repeated, &mut first] {
            let Reading::Facts(mut facts) = reader.read(&mut connection, "life", LONG).await.unwrap() else {
                panic!("the server is unsupported after {change}");
            };
            let has_age = facts.heartbeat_age.take().is_some();
            readings.push((facts, has_age));
        }
        assert_eq!(readings[0], readings[1], "{change}");
    }
}

/// A reader that has cached the plugin names still sees changes, including an uninstalled plugin.
#[tokio::test]
#[ignore = "needs servers"]
async fn semi_sync_state_is_not_cached() {
    let server = primary().await;
    let mut control = Control::new(server.agent(), settings());
    // The reader caches the names only once read-only is persisted.
    control.execute(&MysqlAction::PersistReadOnly).await.unwrap();
    let mut reader = facts::Reader::new("mysql_ha");
    let mut connection = Connection::open(&server.agent(), LONG).await.unwrap();
    let mut semi_sync = async || match reader.read(&mut connection, "life", LONG).await.unwrap() {
        Reading::Facts(facts) => facts.semi_sync,
        Reading::Unsupported(why) => panic!("{why}"),
    };
    let observed = semi_sync().await;
    assert!(!observed.source.unwrap().on && !observed.replica.unwrap().enabled);
    control
        .execute(&MysqlAction::AwaitAcknowledgements { count: 2 })
        .await
        .unwrap();
    let source = semi_sync().await.source.unwrap();
    assert!(source.on && source.strict && source.count == 2, "{source:?}");
    server
        .root_runs(&["SET GLOBAL rpl_semi_sync_source_timeout=10000, GLOBAL rpl_semi_sync_replica_enabled=ON"])
        .await;
    let observed = semi_sync().await;
    assert!(!observed.source.unwrap().strict);
    let replica = observed.replica.unwrap();
    assert!(replica.enabled && !replica.active, "nothing is received: {replica:?}");
    control
        .execute(&MysqlAction::AwaitAcknowledgements { count: 0 })
        .await
        .unwrap();
    assert!(!semi_sync().await.source.unwrap().on);
    server.root_runs(&["UNINSTALL PLUGIN rpl_semi_sync_source"]).await;
    let observed = semi_sync().await;
    assert!(observed.source.is_none() && observed.replica.is_some(), "{observed:?}");
    // Without the plugin, disabling succeeds and enabling fails.
    control
        .execute(&MysqlAction::AwaitAcknowledgements { count: 0 })
        .await
        .unwrap();
    let refused = control
        .execute(&MysqlAction::AwaitAcknowledgements { count: 1 })
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("plugin is not loaded"), "{refused}");
    // Loads the plugin on a connection other than the reader's.
    control
        .execute(&MysqlAction::LoadPlugins {
            lift: false,
            semi_sync: true,
        })
        .await
        .unwrap();
    assert!(
        semi_sync().await.source.is_some_and(|source| !source.on),
        "the reinstalled plugin was not detected"
    );
}

#[tokio::test]
#[ignore = "needs servers"]
async fn reads_unsupported_settings() {
    let mut server = Server::start().await;
    let found = async |server: &Server| {
        problems::settings(&facts_of(server).await, DurabilityMode::Lossless)
            .into_iter()
            .map(|ineligible| ineligible.why.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(found(&server).await, Vec::<String>::new());
    server
        .root_runs(&["CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1' FOR CHANNEL 'other'"])
        .await;
    assert_eq!(
        found(&server).await,
        Vec::<String>::new(),
        "a single named channel is supported"
    );
    server
        .root_runs(&["CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.2' FOR CHANNEL ''"])
        .await;
    let why = found(&server).await.concat();
    assert!(why.contains("FOR CHANNEL") && why.contains("other"), "{why}");
    server.root_runs(&["RESET REPLICA ALL"]).await;
    for (options, parts) in [
        (&["--skip-log-bin"][..], &["skip_log_bin"][..]),
        (
            &[
                "--log-replica-updates=OFF",
                "--performance-schema=OFF",
                "--binlog-ignore-db=scratch",
            ],
            &["log_replica_updates", "performance_schema"],
        ),
    ] {
        server.kill();
        server.restart_with(options).await;
        let why = found(&server).await;
        let named = why.len() == parts.len() && why.iter().zip(parts).all(|(why, part)| why.contains(part));
        assert!(named, "{options:?}: {why:?}");
    }
    assert_eq!(facts_of(&server).await.log_filters, ["Binlog_Ignore_DB: scratch"]);
    // A member can be restarted without performance_schema. An empty session list then proves nothing.
    let sessions = blockers::sessions(&mut LazyConnection::new(server.agent()), LONG).await;
    assert!(
        matches!(sessions, Err(MysqlError::NoProcessList { .. })),
        "{sessions:?}"
    );
}

pub(crate) async fn facts_of(server: &Server) -> ServerFacts {
    match reading(server).await {
        Reading::Facts(facts) => *facts,
        Reading::Unsupported(why) => panic!("{why}"),
    }
}

/// The values come from `SHOW REPLICA STATUS`, however they were configured.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_delay_and_filters_of_a_replica_are_read() {
    // The source need not be reachable.
    let mut replica = Server::start().await;
    replica
        .root_runs(&["CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT=1"])
        .await;
    let channel = async |server: &Server| facts_of(server).await.channel.unwrap();
    let plain = channel(&replica).await;
    assert!(plain.delay.is_zero() && plain.filters.is_empty(), "{plain:?}");
    let filter = "CHANGE REPLICATION FILTER REPLICATE_WILD_IGNORE_TABLE=('app.tmp%'), REPLICATE_REWRITE_DB=((a, b))";
    replica
        .root_runs(&["CHANGE REPLICATION SOURCE TO SOURCE_DELAY=3600", filter])
        .await;
    let set = channel(&replica).await;
    assert_eq!(set.delay, Duration::from_hours(1));
    assert_eq!(
        set.filters,
        ["Replicate_Wild_Ignore_Table: app.tmp%", "Replicate_Rewrite_DB: (a,b)"]
    );
    replica.kill();
    replica.restart_with(&["--replicate-do-db=app"]).await;
    let set = channel(&replica).await;
    assert_eq!(
        (set.delay, set.filters),
        (Duration::from_hours(1), vec!["Replicate_Do_DB: app".to_owned()])
    );
}

/// Facts without the channel would produce a vote that omits the transactions in the relay log.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_failed_show_replica_status_does_not_hide_the_channel() {
    // A proxy replaces the statement with a failing one of the same length.
    const STATUS: &[u8; 19] = b"SHOW REPLICA STATUS";
    const FAILING: &[u8; 19] = b"KILL QUERY 99999999";
    let server = primary().await;
    let path = server.socket().with_extension("proxy");
    let listener = UnixListener::bind(&path).unwrap();
    let (mut from_server, mut to_server) = UnixStream::connect(server.socket()).await.unwrap().into_split();
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            if let Some(at) = buffer[..length].windows(STATUS.len()).position(|bytes| bytes == STATUS) {
                buffer[at..at + STATUS.len()].copy_from_slice(FAILING);
            }
            to_server.write_all(&buffer[..length]).await.unwrap();
        }
    });

    let mut connection = session(&Target::new(Location::Socket(path), "agent", "agent-secret"), &[]).await;
    let reading = facts::Reader::new("mysql_ha").read(&mut connection, "life", LONG).await;
    assert!(
        matches!(reading, Err(MysqlError::Server { code: 1094, .. })),
        "{reading:?}"
    );
}
