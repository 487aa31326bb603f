//! Actions whose work grows with the size of a transaction or the number of connections.

use std::time::{Duration, Instant};

use mysql_ha_agent::mysql::connection::{Connection, LazyConnection};
use mysql_ha_agent::mysql::facts::Reading;
use mysql_ha_agent::mysql::fencing::fence::Fenced;
use mysql_ha_agent::mysql::sessions::blockers;
use mysql_ha_agent::os::clock;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::model::action::MysqlAction;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use support::mysqld::{LONG, Server};
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};

use super::control::{act, control, follow, open_until, status};
use super::fence::{fence_of, server, session};

async fn connect_3000(server: &Server) -> Vec<Connection> {
    let mut clients = Vec::new();
    for _ in 0..3000 {
        clients.push(session(&server.app(), &[]).await);
    }
    clients
}

#[tokio::test]
#[ignore = "needs servers"]
async fn thousands_of_clients_are_disconnected_and_mysqld_survives() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files.maximum,
            ..files
        },
    )
    .unwrap();
    let server = Server::start_with(|_| vec!["--max-connections=3100".into()]).await;
    server.root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"]).await;
    let no_clients = "NOT EXISTS (SELECT 1 FROM performance_schema.processlist WHERE USER = 'app')";

    let clients = connect_3000(&server).await;
    let start = Instant::now();
    assert!(
        blockers::sessions(&mut LazyConnection::new(server.agent()), LONG)
            .await
            .unwrap()
            .len()
            >= 3000
    );
    println!("listed after {:?}", start.elapsed());
    act(&server, MysqlAction::DisconnectClients).await.unwrap();
    println!("ready for the next action after {:?}", start.elapsed());
    server.until(no_clients).await;
    drop(clients);

    let _clients = connect_3000(&server).await;
    let _blocker = session(&server.root(), &["LOCK TABLES app.x WRITE"]).await;
    let report = fence_of(&server, true)
        .await
        .escalate(Duration::from_secs(10), IfBlocked::Kill, || true)
        .await;
    println!("{report:?}");
    assert_eq!(report.fenced, Fenced::ReadOnly);
    server.until(no_clients).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn global_query_limits_do_not_hide_sessions() {
    let server = Server::start().await;
    let _clients = [session(&server.app(), &[]).await, session(&server.app(), &[]).await];
    server
        .root_runs(&["SET GLOBAL sql_select_limit = 1, max_join_size = 1"])
        .await;
    let sessions = blockers::sessions(&mut LazyConnection::new(server.agent()), LONG)
        .await
        .unwrap();
    assert_eq!(sessions.iter().filter(|session| session.user == "app").count(), 2);
}

/// Returns the port of a proxy that forwards only the first megabyte from `source`.
async fn truncating_proxy(source: String) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut requests, mut to_replica) = listener.accept().await.unwrap().0.into_split();
        let (events, mut to_source) = TcpStream::connect(source).await.unwrap().into_split();
        let mut events = events.take(1 << 20);
        let _ = tokio::join!(copy(&mut requests, &mut to_source), copy(&mut events, &mut to_replica));
    });
    port
}

#[tokio::test]
#[ignore = "needs servers"]
async fn progress_is_visible_within_a_transaction_and_a_partial_one_is_discarded() {
    let (primary, replica) = (server().await, Server::start().await);
    primary.root_runs(&["CREATE TABLE app.big (v LONGBLOB)"]).await;
    replica.replicate_from(&primary).await;
    replica.catch_up(&primary).await;
    let port = truncating_proxy(primary.address()).await;
    let change = format!("CHANGE REPLICATION SOURCE TO SOURCE_PORT = {port}");
    replica.root_runs(&["STOP REPLICA", &change, "START REPLICA"]).await;

    let lock = session(&replica.root(), &["LOCK TABLES app.big READ"]).await;
    primary
        .root_runs(&[
            "BEGIN",
            "INSERT INTO app.x VALUES (1)",
            "INSERT INTO app.big VALUES ('')",
            "COMMIT",
        ])
        .await;
    replica
        .until("EXISTS (SELECT 1 FROM performance_schema.metadata_locks WHERE LOCK_STATUS = 'PENDING')")
        .await;
    replica
        .until("(SELECT QUEUEING_TRANSACTION = '' FROM performance_schema.replication_connection_status)")
        .await;
    let Reading::Facts(facts) = control(&replica).read("", LONG).await.unwrap() else {
        panic!("unsupported server")
    };
    let channel = facts.channel.unwrap();
    assert!(channel.read_position > 0 && channel.row_operations > 0, "{channel:?}");
    drop(lock);
    replica.catch_up(&primary).await;

    // The transfer ends inside the first row event.
    primary
        .root_runs(&["INSERT INTO app.big VALUES (REPEAT('x', 2000000))"])
        .await;
    let started =
        "(SELECT PROCESSING_TRANSACTION <> '' FROM performance_schema.replication_applier_status_by_coordinator)";
    replica.until(started).await;
    open_until(&replica, clock::now() + LONG).await.unwrap();
    act(&replica, MysqlAction::RemoveSource).await.unwrap();
    assert_eq!(replica.value("(SELECT COUNT(*) FROM app.big)").await, "1");
}

#[tokio::test]
#[ignore = "needs servers"]
async fn channel_by_position_is_converted_in_the_middle_of_a_transaction() {
    let (primary, replica) = (server().await, Server::start().await);
    primary.root_runs(&["CREATE TABLE app.big (v LONGBLOB)"]).await;
    replica.replicate_from(&primary).await;
    replica.catch_up(&primary).await;
    let port = truncating_proxy(primary.address()).await;
    let change = format!("CHANGE REPLICATION SOURCE TO SOURCE_PORT = {port}, SOURCE_AUTO_POSITION = 0");
    replica.root_runs(&["STOP REPLICA", &change, "START REPLICA"]).await;
    let (small, large) = (
        "INSERT INTO app.x VALUES (1)",
        "INSERT INTO app.big VALUES (REPEAT('x', 2000000))",
    );
    primary
        .root_runs(&["INSERT INTO app.x VALUES (0)", "BEGIN", small, large, "COMMIT"])
        .await;
    replica.until("EXISTS (SELECT 1 FROM app.x)").await;
    replica
        .until("EXISTS (SELECT 1 FROM performance_schema.data_locks WHERE OBJECT_NAME = 'x')")
        .await;

    follow(&replica, &primary).await.unwrap();
    replica.catch_up(&primary).await;
    assert_eq!(status(&replica, "Auto_Position").await, "1");
    assert_eq!(replica.value("(SELECT COUNT(*) FROM app.big)").await, "1");
}
