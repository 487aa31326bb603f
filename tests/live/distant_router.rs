//! Tests a router with `keep_sessions` that learns of switchovers late, or never.

use std::collections::BTreeMap;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};
use serde_json::{Value, json};
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, Router, Sandbox, run, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::documented;

const READ_ONLY: u16 = 1290;
const SESSION_CLOSED: u16 = 1053;

/// Starts a TCP relay to `server`. Returns its address, and the setting for its round-trip time.
async fn start_relay(server: String) -> (String, watch::Sender<Duration>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("it is bound").to_string();
    let (setting, round_trip) = watch::channel(Duration::ZERO);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&server).await.expect("the server listens");
            let (client, server) = (client.into_split(), server.into_split());
            tokio::spawn(delay(client.0, server.1, round_trip.clone()));
            tokio::spawn(delay(server.0, client.1, round_trip.clone()));
        }
    });
    (address, setting)
}

async fn delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, round_trip: watch::Receiver<Duration>) {
    to.as_ref().set_nodelay(true).unwrap_or_default();
    let (queue, mut queued) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            queue
                .send((Instant::now() + *round_trip.borrow() / 2, buffer[..length].to_vec()))
                .unwrap_or_default();
        }
    });
    while let Some((due, bytes)) = queued.recv().await {
        sleep_until(due).await;
        to.write_all(&bytes).await.unwrap_or_default();
    }
}

/// Starts a cluster and a router. Also returns the setting for the router's round-trip time to ZooKeeper.
async fn start(sandbox: &Sandbox) -> (Cluster, Router, watch::Sender<Duration>) {
    let cluster = Cluster::start(sandbox, lossless().standalone()).await;
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    let setup = [
        // There is no unique key on the values, so that a repeated write succeeds.
        "CREATE TABLE app.writes (id SERIAL PRIMARY KEY, client VARCHAR(16), n BIGINT, part INT)",
        "CREATE PROCEDURE app.two_commits(n BIGINT) BEGIN INSERT INTO writes VALUES (NULL, 'Call', n, 1); COMMIT; \
         DO SLEEP(0.3); INSERT INTO writes VALUES (NULL, 'Call', n, 2); END",
        &documented::USER_VARIABLES.text(),
    ];
    cluster.host("db1").execute(&setup).await;
    let (relay, round_trip) = start_relay(cluster.ensemble().remove(0)).await;
    // With the default `op_timeout`, a router that is 2 s away would be cut off.
    let zookeeper = json!({"hosts": [relay], "session_timeout": "30s", "op_timeout": "5s"});
    let router = cluster.start_router_with(json!({"keep_sessions": true}), json!({"zookeeper": zookeeper}));
    leads_to(&router, "db1").await;
    (cluster, router, round_trip)
}

/// Waits until the write port leads to `server`, and returns its status.
async fn leads_to(router: &Router, server: &str) -> Value {
    wait_for(&format!("the router leads to {server}"), LIMIT, async || {
        let status: Value = serde_json::from_str(&router.ask("/status").await?.body).expect("JSON");
        let port = &status["ports"]["writes"];
        if port["leads_to"] == json!([server]) {
            Ok(port.clone())
        } else {
            Err(port.to_string())
        }
    })
    .await
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Client {
    Text,
    Prepared,
    Transaction,
    NoAutocommit,
    /// Opens a connection for each transaction.
    Reconnecting,
    Call,
}

/// The result of each of a client's writes, which are numbered from 0.
type Results = Vec<mysql_async::Result<()>>;

impl Client {
    fn parts(self) -> u64 {
        if matches!(self, Self::Text | Self::Prepared) {
            1
        } else {
            2
        }
    }

    async fn write(self, conn: &mut Conn, n: usize) -> mysql_async::Result<()> {
        let insert = |n: &str, part| format!("INSERT INTO writes VALUES (NULL, '{self:?}', {n}, {part})");
        let [first, second] = [1, 2].map(|part| insert(&n.to_string(), part));
        match self {
            Self::Text => conn.query_drop(first).await,
            Self::Prepared => conn.exec_drop(insert("?", 1), (n,)).await,
            Self::Call => conn.query_drop(format!("CALL two_commits({n})")).await,
            Self::Transaction | Self::NoAutocommit | Self::Reconnecting => {
                let begin = if self == Self::NoAutocommit {
                    "SET autocommit = 0"
                } else {
                    "BEGIN"
                };
                for statement in [begin, &first, &second] {
                    conn.query_drop(statement).await?;
                    sleep(Duration::from_millis(20)).await;
                }
                conn.query_drop("COMMIT").await
            }
        }
    }

    /// Writes until `stop` is set. After an error, it continues with the next write on a new connection.
    async fn run(self, router: &Router, stop: &watch::Sender<bool>) -> Results {
        let (mut results, mut kept) = (Vec::new(), None);
        while !*stop.borrow() {
            let write = async {
                let mut conn = if let Some(conn) = kept.take() {
                    conn
                } else {
                    router.writes().await?
                };
                self.write(&mut conn, results.len()).await?;
                kept = (self != Self::Reconnecting).then_some(conn);
                Ok(())
            };
            let result = write.await;
            sleep(Duration::from_millis(if result.is_ok() { 10 } else { 100 })).await;
            results.push(result);
        }
        results
    }

    /// Asserts that each acknowledged write is complete, and that no write has run twice.
    async fn check_writes(self, cluster: &Cluster, results: &Results) {
        let query = format!("SELECT n, COUNT(*), SUM(part) FROM app.writes WHERE client = '{self:?}' GROUP BY n");
        let rows: Vec<(usize, u64, u64)> = cluster.writable_host().await.query(&query).await;
        let stored: BTreeMap<_, _> = rows.into_iter().map(|(n, count, sum)| (n, (count, sum))).collect();
        let complete = (self.parts(), (1..=self.parts()).sum());
        for (n, result) in results.iter().enumerate() {
            let is_correct = match stored.get(&n) {
                None => result.is_err(),
                Some((1, 1)) if self == Self::Call => result.is_err(),
                Some(found) => *found == complete,
            };
            assert!(
                is_correct,
                "{self:?} {n} returned {result:?}. Its rows and their sum: {:?}",
                stored.get(&n)
            );
        }
        assert!(
            self != Self::Call || stored.values().any(|rows| *rows == (1, 1)),
            "no CALL was interrupted halfway"
        );
    }
}

/// Waits until each client has written four more rows.
async fn wait_for_writes(cluster: &Cluster, primary: &str, clients: &[Client]) {
    for client in clients {
        let query = format!("SELECT COUNT(*) FROM app.writes WHERE client = '{client:?}'");
        let wanted = cluster.host(primary).value::<u64>(&query).await + 4;
        wait_for(&format!("{client:?} writes on {primary}"), LIMIT, async || {
            let count: u64 = cluster.host(primary).value(&query).await;
            if count >= wanted {
                Ok(())
            } else {
                Err(format!("{count} rows"))
            }
        })
        .await;
    }
}

/// Runs `clients` through switchovers and checks their writes. Returns their errors, and the write port's status.
async fn switch_over(
    sandbox: &Sandbox,
    distance: Duration,
    switchovers: usize,
    clients: &[Client],
) -> (Vec<(Client, Error)>, Value) {
    let (cluster, router, round_trip) = start(sandbox).await;
    round_trip.send_replace(distance);
    let (stop, mut primary) = (watch::Sender::new(false), "db1");
    let operator = async {
        wait_for_writes(&cluster, primary, clients).await;
        for to in ["db2", "db3", "db1"].into_iter().cycle().take(switchovers) {
            cluster.subcommand(to, &["promote", to]).await.expect_code(0);
            primary = to;
            leads_to(&router, to).await;
            wait_for_writes(&cluster, to, clients).await;
            at_rest(&cluster, to).await;
        }
        stop.send_replace(true);
    };
    let load = futures_util::future::join_all(clients.iter().map(|client| client.run(&router, &stop)));
    let (all, ()) = tokio::join!(load, operator);
    let mut errors = Vec::new();
    for (client, results) in clients.iter().zip(all) {
        client.check_writes(&cluster, &results).await;
        errors.extend(
            results
                .into_iter()
                .filter_map(Result::err)
                .map(|error| (*client, error)),
        );
    }
    let mut counts = BTreeMap::<String, usize>::new();
    for (client, error) in &errors {
        *counts.entry(format!("{client:?}: {error}")).or_default() += 1;
    }
    println!("errors: {counts:#?}\n{}", router.log());
    (errors, leads_to(&router, primary).await)
}

fn code(error: &Error) -> Option<u16> {
    if let Error::Server(error) = error {
        Some(error.code)
    } else {
        None
    }
}

#[test]
#[ignore = "needs servers"]
fn clients_of_a_router_100_ms_from_zookeeper_see_no_error() {
    use Client::{NoAutocommit, Prepared, Reconnecting, Text, Transaction};
    run("router_100_ms", async |sandbox| {
        let clients = [Text, Prepared, Transaction, NoAutocommit, Reconnecting];
        let (errors, status) = switch_over(&sandbox, Duration::from_millis(100), 10, &clients).await;
        assert!(
            errors.is_empty(),
            "{} errors, the first is {:?}",
            errors.len(),
            errors[0]
        );
        let closed = status["sessions_closed"]
            .as_object()
            .expect("it has a count for each reason");
        assert!(closed.values().all(|count| count == 0), "{status}");
    });
}

#[test]
#[ignore = "needs servers"]
fn a_router_that_misses_the_drain_hides_error_1290_and_repeats_no_write() {
    use Client::{Call, NoAutocommit, Prepared, Text, Transaction};
    run("router_2_s", async |sandbox| {
        let clients = [Text, Prepared, Transaction, NoAutocommit, Call];
        let (errors, _) = switch_over(&sandbox, Duration::from_secs(2), 3, &clients).await;
        for (client, error) in &errors {
            let is_closed = matches!(code(error), None | Some(SESSION_CLOSED));
            assert!(
                *client == Call || (client.parts() > 1 && is_closed),
                "{client:?}: {error}"
            );
        }
    });
}

#[test]
#[ignore = "needs servers"]
fn sessions_of_a_router_without_zookeeper_do_not_stay_on_the_old_primary() {
    run("router_cut_off", async |sandbox| {
        let (cluster, router, round_trip) = start(&sandbox).await;
        let connect = async || router.writes().await.expect("the login succeeds");
        let repeat = async |mut conn: Conn, sql: &'static str| {
            while conn
                .query_drop(sql)
                .await
                .err()
                .is_none_or(|error| code(&error) == Some(READ_ONLY))
            {
                sleep(Duration::from_millis(20)).await;
            }
        };
        let mut idle = connect().await;
        let reader = tokio::spawn(repeat(connect().await, "SELECT COUNT(*) FROM writes"));
        tokio::spawn(repeat(connect().await, "INSERT INTO writes () VALUES ()"));
        round_trip.send_replace(Duration::from_hours(1));
        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        wait_for(
            "db1 has no session of the router",
            Duration::from_secs(13),
            async || {
                let sessions = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'app'";
                match cluster.host("db1").value::<u64>(sessions).await {
                    0 => Ok(()),
                    count => Err(format!("{count} sessions")),
                }
            },
        )
        .await;
        let notice = tokio::time::timeout(Duration::from_secs(3), async { tokio::join!(reader, idle.ping()) });
        let (_, ping) = notice.await.expect("the router closes the clients' connections");
        assert!(ping.is_err(), "the idle session continues");
    });
}
