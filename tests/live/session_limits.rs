//! Tests that no client of a router with `keep_sessions` stays on an old primary, exhausts the router or hangs.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use serde_json::{Value, json};
use support::manual_topology::{LIMIT, ManualTopology};
use support::stalled_client::{packet, query};
use support::test_bed::{at_rest, lossless};
use support::{Cluster, Host, Router, Sandbox, peak_resident_kb, repository, run, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The time in which the router must react.
const SOON: Duration = Duration::from_secs(5);
const MAX_CONNECTIONS: usize = 6;
const MAX_RESIDENT_MB: u64 = 250;
/// Returns over 200 MB.
const HUGE_RESULT: &str = "SELECT REPEAT('x', 1000000) FROM information_schema.COLLATIONS";

async fn start_router(cluster: &Cluster, max_connections: usize) -> Router {
    let router =
        cluster.start_router(json!({"keep_sessions": true, "drain": "1s", "max_connections": max_connections}));
    wait_for("the router listens", LIMIT, async || {
        router.ask("/status").await.map(drop)
    })
    .await;
    router
}

/// Starts servers with the accounts `limited` and `unlimited`. Neither has a password.
async fn start_servers(sandbox: &Sandbox) -> Cluster {
    let cluster = ManualTopology::with(sandbox, vec!["--local-infile=ON".into()])
        .await
        .cluster;
    let accounts = [
        "CREATE USER limited WITH MAX_USER_CONNECTIONS 2",
        "CREATE USER unlimited",
        "GRANT ALL ON app.* TO limited",
    ];
    cluster.host("db1").execute(&accounts).await;
    cluster
}

async fn sessions_of(host: &Host, user: &str) -> Vec<(u64, Option<String>)> {
    host.query(&format!(
        "SELECT ID, STATE FROM information_schema.PROCESSLIST WHERE USER = '{user}'"
    ))
    .await
}

async fn sessions_end(host: &Host, user: &str, limit: Duration) {
    wait_for(
        &format!("{} has no session of {user}", host.name),
        limit,
        async || match sessions_of(host, user).await {
            sessions if sessions.is_empty() => Ok(()),
            sessions => Err(format!("{sessions:?}")),
        },
    )
    .await;
}

fn check_memory(router: &Router) {
    let megabytes = peak_resident_kb(router.pid()) / 1024;
    println!("the router used up to {megabytes} MB");
    assert!(megabytes < MAX_RESIDENT_MB, "the router used {megabytes} MB");
}

/// A client that can stop anywhere in the protocol.
struct RawClient(TcpStream);

impl RawClient {
    /// Connects and reads the greeting.
    async fn connect(router: &Router) -> Self {
        let mut client = Self(
            TcpStream::connect(("127.0.0.1", router.port))
                .await
                .expect("the router listens"),
        );
        let greeting = client.receive().await;
        assert_eq!(greeting[0], 10, "{}", String::from_utf8_lossy(&greeting));
        client
    }

    async fn log_in(router: &Router, user: &str) -> Self {
        let mut client = Self::connect(router).await;
        client.expect(1, &handshake(user, 0), 0).await;
        client
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("the router reads");
    }

    async fn receive(&mut self) -> Vec<u8> {
        let read = async {
            let mut payload = vec![0; (self.0.read_u32_le().await? & 0xff_ffff) as usize];
            self.0.read_exact(&mut payload).await.map(|_| payload)
        };
        timeout(SOON, read)
            .await
            .expect("the router replies in time")
            .expect("the router replies")
    }

    /// Sends a packet, and asserts the first byte of the reply.
    async fn expect(&mut self, sequence: u8, payload: &[u8], kind: u8) {
        self.send(&packet(sequence, payload)).await;
        let reply = self.receive().await;
        assert_eq!(reply[0], kind, "{}", String::from_utf8_lossy(&reply));
    }

    async fn execute(&mut self, sql: &str) {
        self.expect(0, &query(sql), 0).await;
    }

    /// Sends the first 48 MB of a command, or as much as the router accepts in time.
    async fn begin_huge_command(&mut self) {
        // A packet of the greatest length announces another one. Each byte is the code of `COM_QUERY`.
        static PAYLOAD: LazyLock<Vec<u8>> = LazyLock::new(|| vec![3; 0xff_ffff]);
        let send = async {
            for sequence in 0..3 {
                self.0.write_all(&[0xff, 0xff, 0xff, sequence]).await?;
                self.0.write_all(&PAYLOAD).await?;
            }
            std::io::Result::Ok(())
        };
        let _ = timeout(SOON, send).await;
    }
}

/// Returns the handshake response of an account without a password. `flags` are further capabilities.
fn handshake(user: &str, flags: u32) -> Vec<u8> {
    // LOCAL_FILES, PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH.
    let flags = (flags | 0x0008_8280).to_le_bytes();
    [
        &flags[..],
        b"\0\0\0\x04\x2d",
        &[0; 23],
        user.as_bytes(),
        b"\0\0caching_sha2_password\0",
    ]
    .concat()
}

/// Counts the clients' sockets that the router has not closed.
fn client_sockets(router: &Router) -> usize {
    let table = std::fs::read_to_string(format!("/proc/{}/net/tcp", router.pid())).expect("the router runs");
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // The columns are the local address, the state (0A is listening) and the inode (0 once it is closed).
    rows.filter(|row| row[1].ends_with(&format!(":{:04X}", router.port)) && row[3] != "0A" && row[9] != "0")
        .count()
}

/// Who ends a stalled session on the server.
enum End {
    /// This session variable, set to 2 s.
    Timeout(&'static str),
    Kill,
}

/// Stalls as many sessions as the router has slots, two at a time. The clients never disconnect.
fn router_lets_go(name: &str, end: End, stall: impl AsyncFn(&mut RawClient) + Send + Sync) {
    run(name, async |sandbox| {
        let cluster = start_servers(&sandbox).await;
        let (db1, router) = (cluster.host("db1"), start_router(&cluster, MAX_CONNECTIONS).await);
        let mut stalled = Vec::new();
        while stalled.len() < MAX_CONNECTIONS {
            let start = async || {
                let mut client = RawClient::log_in(&router, "limited").await;
                if let End::Timeout(variable) = end {
                    client.execute(&format!("SET {variable} = 2")).await;
                }
                stall(&mut client).await;
                client
            };
            stalled.extend(join_all([start(), start()]).await);
            if let End::Kill = end {
                // A result needs time to fill the socket buffers.
                sleep(Duration::from_secs(1)).await;
                let sessions = sessions_of(db1, "limited").await;
                assert_eq!(sessions.len(), 2, "a session has ended early");
                for (id, _) in sessions {
                    db1.execute(&[&format!("KILL {id}")]).await;
                }
            }
            sessions_end(db1, "limited", LIMIT).await;
        }
        wait_for("the router closes the stalled sessions", 2 * SOON, async || {
            let status: Value = serde_json::from_str(&router.ask("/status").await?.body).expect("JSON");
            match (
                status["ports"]["writes"]["open"]["db1"].as_u64(),
                client_sockets(&router),
            ) {
                (Some(0), 0) => Ok(()),
                (open, sockets) => Err(format!("{open:?} sessions, {sockets} sockets")),
            }
        })
        .await;
        router.writes().await.expect("another account can log in");
        check_memory(&router);
    });
}

#[test]
#[ignore = "needs servers"]
fn an_unfinished_command_ends_with_wait_timeout() {
    router_lets_go("stalled_command", End::Timeout("wait_timeout"), async |client| {
        client.begin_huge_command().await
    });
}

#[test]
#[ignore = "needs servers"]
fn an_unread_result_ends_with_net_write_timeout() {
    router_lets_go("stalled_result", End::Timeout("net_write_timeout"), async |client| {
        client.send(&packet(0, &query(HUGE_RESULT))).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_stalled_upload_ends_with_net_read_timeout() {
    router_lets_go("stalled_upload", End::Timeout("net_read_timeout"), async |client| {
        client
            .expect(0, &query("LOAD DATA LOCAL INFILE 'ids' INTO TABLE app.t (id)"), 0xfb)
            .await;
        client.send(&packet(2, &[b'1'; 1000])[..500]).await;
    });
}

#[test]
#[ignore = "needs servers"]
fn an_unread_result_ends_with_kill() {
    router_lets_go("killed_result", End::Kill, async |client| {
        client.send(&packet(0, &query(HUGE_RESULT))).await
    });
}

#[test]
#[ignore = "needs servers"]
fn an_unfinished_command_ends_with_kill() {
    router_lets_go("killed_command", End::Kill, async |client| {
        client.send(&packet(0, &query("DO 1 + 1"))[..8]).await
    });
}

#[test]
#[ignore = "needs servers"]
fn huge_commands_of_one_account_neither_fill_the_memory_nor_block_another() {
    run("huge_commands", async |sandbox| {
        let cluster = start_servers(&sandbox).await;
        let router = start_router(&cluster, 100).await;
        let mut stalled = join_all((0..20).map(|_| RawClient::log_in(&router, "unlimited"))).await;
        join_all(stalled.iter_mut().map(RawClient::begin_huge_command)).await;
        let mut other = router.writes().await.expect("another account can log in");
        let statement = other.query_first(format!("SELECT LENGTH('{}')", "x".repeat(20_000_000)));
        let length = timeout(4 * SOON, statement).await.expect("the statement does not wait");
        assert_eq!(length.expect("the statement succeeds"), Some(20_000_000));
        check_memory(&router);
    });
}

#[test]
#[ignore = "needs servers"]
fn a_login_with_a_capability_that_is_not_offered_gets_an_error() {
    const SSL: u32 = 1 << 11;
    run("capabilities", async |sandbox| {
        let cluster = start_servers(&sandbox).await;
        let disable_tls = [
            "SET GLOBAL tls_version = ''",
            "ALTER INSTANCE RELOAD TLS NO ROLLBACK ON ERROR",
        ];
        cluster.host("db1").execute(&disable_tls).await;
        let router = start_router(&cluster, 100).await;
        let login = |flags| handshake("unlimited", flags);
        let cases = [
            ("zlib", login(1 << 5)),
            // The last byte is the compression level.
            ("zstd", [login(1 << 26), vec![3]].concat()),
            ("optional metadata", login(1 << 25)),
            ("a request for TLS", login(SSL)[..32].to_vec()),
            ("the TLS flag in a whole response", login(SSL)),
        ];
        let mut accepted = Vec::new();
        for (name, response) in cases {
            let mut client = RawClient::connect(&router).await;
            client.send(&packet(1, &response)).await;
            if client.receive().await[0] != 0xff {
                accepted.push(name);
            }
        }
        assert!(accepted.is_empty(), "there was no error for {accepted:?}");
        RawClient::log_in(&router, "unlimited").await;
    });
}

#[test]
#[ignore = "needs servers"]
fn mysqli_is_told_that_compression_is_not_offered() {
    let installed = Command::new(repository().join("tests/servers")).arg("clients").status();
    assert!(
        installed.is_ok_and(|status| status.success()),
        "'tests/servers clients' failed"
    );
    run("mysqli_compression", async |sandbox| {
        let cluster = start_servers(&sandbox).await;
        let router = start_router(&cluster, 100).await;
        let script = "$db = mysqli_init();
            try { $db->real_connect('127.0.0.1', 'app', 'app-secret', 'app', $argv[1], null, MYSQLI_CLIENT_COMPRESS); }
            catch (mysqli_sql_exception $error) { exit('refused: ' . $error->getMessage()); }
            $db->query('DO 1');";
        let mut php = cluster.start_program("mysqli", Path::new("php"), &["-r", script, &router.port.to_string()]);
        wait_for("PHP exits", SOON, async || {
            if php.is_running() { Err(php.log()) } else { Ok(()) }
        })
        .await;
        let log = php.log().to_lowercase();
        assert!(
            log.split_once("refused: ")
                .is_some_and(|(_, error)| error.contains("compression")),
            "{log}"
        );
    });
}

#[test]
#[ignore = "needs servers"]
fn busy_sessions_leave_the_old_primary() {
    run("busy_sessions", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let table = "CREATE TABLE app.counts (id INT PRIMARY KEY, row_count INT, found_rows INT, warning_count INT)";
        cluster
            .host("db1")
            .execute(&[table, "INSERT INTO app.counts VALUES (1, 0, 0, 0)"])
            .await;
        let router = start_router(&cluster, 100).await;
        let connect = async || router.writes().await.expect("the login succeeds");
        let stop = watch::Sender::new(false);
        let goes_on = async |pause| {
            sleep(Duration::from_millis(pause)).await;
            !*stop.borrow()
        };
        let names_a_column = async |column: &str| {
            let (mut conn, mut count) = (connect().await, 0);
            while goes_on(10).await {
                conn.query_drop(format!("UPDATE counts SET {column} = {column} + 1"))
                    .await
                    .expect(column);
                count += 1;
            }
            let found = conn
                .query_first(format!("SELECT {column}, @@server_id FROM counts"))
                .await;
            assert_eq!(found.expect(column), Some((count, 2)), "{column}");
        };
        let pings = async {
            let mut conn = connect().await;
            while goes_on(50).await {
                conn.ping().await.expect("a session that only pings is not closed");
            }
            assert_eq!(
                conn.query_first("SELECT @@server_id")
                    .await
                    .expect("the session is alive"),
                Some(2)
            );
        };
        // This session may be closed. After a SELECT, the only correct answer is -1.
        let calls_the_function = async {
            let mut conn = connect().await;
            conn.query_drop("SELECT 1").await.expect("it runs");
            while goes_on(10).await
                && let Ok(count) = conn.query_first("SELECT ROW_COUNT()").await
            {
                assert_eq!(count, Some(-1));
            }
        };
        let operator = async {
            wait_for("all sessions are open", LIMIT, async || {
                match sessions_of(cluster.host("db1"), "app").await {
                    sessions if sessions.len() == 5 => Ok(()),
                    sessions => Err(format!("{sessions:?}")),
                }
            })
            .await;
            sleep(Duration::from_millis(500)).await;
            cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
            sessions_end(cluster.host("db1"), "app", SOON).await;
            stop.send_replace(true);
        };
        let columns = join_all(["row_count", "found_rows", "warning_count"].map(names_a_column));
        tokio::join!(columns, pings, calls_the_function, operator);
    });
}
