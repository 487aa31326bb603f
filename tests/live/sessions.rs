//! Tests `route.keep_sessions` (`docs/reference/sessions.md`).

use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder, Row, SslOpts, Value as Sql};
use serde_json::{Value, json};
use support::certificates::{self, Authority};
use support::manual_topology::{LIMIT, ManualTopology, app};
use support::test_bed::{at_rest, lossless};
use support::{Cluster, ClusterOptions, Router, run, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::documented;

async fn start_router(cluster: &Cluster, config: Value) -> Router {
    let router = cluster.start_router_with(json!({"keep_sessions": true, "drain": "1s"}), config);
    wait_for("the router listens", LIMIT, async || {
        router.ask("/status").await.map(drop)
    })
    .await;
    router
}

fn through(router: &Router) -> OptsBuilder {
    app()
        .ip_or_hostname("127.0.0.1")
        .tcp_port(router.port)
        .prefer_socket(false)
}

async fn session(options: OptsBuilder, statements: &[&str]) -> Conn {
    let mut conn = Conn::new(options).await.expect("the login succeeds");
    for statement in statements {
        conn.query_drop(*statement)
            .await
            .unwrap_or_else(|error| panic!("{statement}: {error}"));
    }
    conn
}

async fn row(conn: &mut Conn, sql: &str) -> Vec<Sql> {
    let row: Option<Row> = conn
        .exec_first(sql, ())
        .await
        .unwrap_or_else(|error| panic!("{sql}: {error}"));
    row.expect("there is a row").unwrap()
}

async fn server_id(conn: &mut Conn) -> u32 {
    conn.query_first("SELECT @@server_id LIMIT 1")
        .await
        .expect("the session is alive")
        .expect("there is a row")
}

async fn status(router: &Router, port: &str) -> Value {
    let status: Value = serde_json::from_str(&router.ask("/status").await.expect("it answers").body).expect("JSON");
    status["ports"][port].clone()
}

/// Waits until no session is left on `server`.
async fn emptied(router: &Router, server: &str) {
    wait_for("all sessions have left", LIMIT, async || {
        match status(router, "writes").await {
            status if status["open"][server] == 0 => Ok(()),
            status => Err(status.to_string()),
        }
    })
    .await;
}

#[test]
#[ignore = "needs servers"]
fn a_session_moves_with_all_its_state() {
    run("session_state", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let setup = [
            "CREATE DATABASE other",
            "CREATE ROLE reader",
            "GRANT ALL ON other.* TO reader",
            "GRANT reader TO app",
            &documented::USER_VARIABLES.text(),
            "CREATE TABLE app.s (id INT AUTO_INCREMENT PRIMARY KEY, v VARCHAR(20))",
            "CREATE PROCEDURE app.hide() BEGIN DECLARE n INT; SET n = 7; SELECT n INTO @hidden; END",
            "CREATE PROCEDURE app.configure() SET default_week_format = 3",
            "CREATE FUNCTION app.assign() RETURNS INT NO SQL RETURN @assigned := 8",
        ];
        cluster.host("db1").execute(&setup).await;
        let router = start_router(&cluster, json!({})).await;
        let insert = "INSERT INTO s (v) VALUES ('a')";
        let mut conn = session(through(&router), &["SET ROLE reader", insert]).await;
        let statement = conn
            .prep("SELECT v, ? + 1 FROM s WHERE \"a\" = v LIMIT 1")
            .await
            .expect("it is prepared");
        let changes = [
            "USE other",
            "SET NAMES latin1 COLLATE latin1_bin, sql_mode = 'ANSI_QUOTES', time_zone = '+03:00'",
            "SET long_query_time = 1.5, @@max_join_size = 4711, character_set_results = NULL, sql_select_limit = 1",
            "SET @i = -5, @u = 18446744073709551615, @f = 0.1e0, @d = 1.50, @`a b` = _utf16 x'00e9', @b = x'00ff'",
            "SELECT 'x' INTO @selected",
            "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            "SET autocommit = 0",
        ];
        for change in changes {
            conn.query_drop(change).await.expect(change);
        }
        let mut called = session(
            through(&router),
            &[
                "SET ROLE reader",
                "SET div_precision_increment = 9",
                "CALL hide()",
                "CALL configure()",
            ],
        )
        .await;
        // No counter shows this assignment. The client names the variable only after the last move.
        let mut assigned = session(through(&router), &["DO assign()"]).await;
        let state = "SELECT DATABASE(), CURRENT_ROLE(), LAST_INSERT_ID(), @@sql_mode, @@time_zone, @@autocommit, \
            @@collation_connection, @@character_set_results, @@long_query_time, @@max_join_size, @@sql_select_limit, \
            @@transaction_isolation, @i, @u, @f, @d, HEX(@`a b`), COLLATION(@`a b`), @b, @selected, COLLATION(@selected)";
        let (before, first) = (row(&mut conn, state).await, server_id(&mut conn).await);
        for (from, to) in [("db1", "db2"), ("db2", "db3")] {
            cluster.subcommand(to, &["promote", to]).await.expect_code(0);
            let request = cluster
                .tree
                .get("control/switchover")
                .await
                .expect("ZooKeeper answers")
                .expect("a request");
            assert!(
                request["drain"]["timed_out"] == false,
                "the router did not acknowledge: {request}"
            );
            emptied(&router, from).await;
            assert_eq!(row(&mut conn, state).await, before, "{}", router.log());
            assert_ne!(server_id(&mut conn).await, first);
            assert_eq!(
                conn.exec_first(&statement, (41,)).await.expect("it runs"),
                Some(("a".to_owned(), 42))
            );
            conn.query_drop("COMMIT").await.expect("it commits");
            assert_eq!(
                row(&mut conn, state).await,
                before,
                "preparing again left the session as it was"
            );
            let hidden = called
                .query_first("SELECT @@div_precision_increment, @hidden, @@default_week_format")
                .await;
            assert_eq!(hidden.expect("the session is alive"), Some((9, 7, 3)));
            at_rest(&cluster, to).await;
        }
        assert_eq!(
            row(&mut assigned, "SELECT CAST(@assigned AS SIGNED)").await,
            [Sql::Int(8)]
        );
        let kill = format!("KILL QUERY {}", called.id());
        let cancel = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            session(through(&router), &[&kill]).await
        };
        let (slept, _) = tokio::join!(called.query_first("SELECT SLEEP(60)"), cancel);
        assert_eq!(
            slept.expect("the session is alive"),
            Some(1),
            "SLEEP returns 1 when it is interrupted"
        );
        cluster.subcommand("db3", &["fence"]).await.expect_code(0);
        emptied(&router, "db3").await;
        assert!(called.ping().await.is_err(), "a failover closes the connection");
    });
}

#[test]
#[ignore = "needs servers"]
fn a_session_that_cannot_move_is_closed_and_counted() {
    run("session_closed", async |sandbox| {
        let manual = ManualTopology::start(&sandbox).await;
        let setup = [
            "CREATE TABLE app.s (id INT PRIMARY KEY)",
            "CREATE TABLE app.locked (id INT PRIMARY KEY)",
            "CREATE PROCEDURE app.temporary() CREATE TEMPORARY TABLE x (id INT)",
            "CREATE FUNCTION app.remember() RETURNS INT NO SQL BEGIN SET @hidden = 1; RETURN 1; END",
            "CREATE PROCEDURE app.configure() SET TRANSACTION READ ONLY",
            "CREATE FUNCTION app.pick() RETURNS INT NO SQL BEGIN SELECT 1 INTO @hidden; RETURN 1; END",
            "CREATE FUNCTION app.take() RETURNS INT NO SQL RETURN GET_LOCK('hidden', 0)",
        ];
        manual.cluster.host("db1").execute(&setup).await;
        let router = start_router(&manual.cluster, json!({})).await;
        let cases: [(&[&str], &str); 16] = [
            (&["BEGIN", "INSERT INTO s VALUES (1)"], "transaction"),
            (&["SET autocommit = 0", "SELECT * FROM s"], "transaction"),
            (&["SET TRANSACTION READ ONLY"], "transaction"),
            (&["SET autocommit = 0", "SAVEPOINT s"], "transaction"),
            (&["XA START 'x'"], "transaction"),
            (&["CREATE TEMPORARY TABLE x (id INT)"], "temporary_table"),
            (&["CALL temporary()"], "temporary_table"),
            (&["LOCK TABLES locked READ"], "lock"),
            (&["DO take()"], "lock"),
            (&["PREPARE p FROM 'DO 1'"], "unsupported"),
            (&["SET timestamp = 1"], "unsupported"),
            (&["SET session_track_transaction_info = OFF"], "unsupported"),
            (
                &["SET session_track_system_variables = ''", "SET rand_seed1 = 1"],
                "unsupported",
            ),
            (&["DO remember()"], "user_variables"),
            (&["CALL configure()"], "transaction"),
            (&["SELECT pick()"], "user_variables"),
        ];
        let mut pinned = Vec::new();
        for (statements, _) in cases {
            pinned.push(session(through(&router), statements).await);
        }
        let finished = [
            "LOCK TABLES locked READ",
            "UNLOCK TABLES",
            "SET session_track_system_variables = 'time_zone', @a = 1",
            "CREATE TABLE y (id INT PRIMARY KEY)",
            "(SELECT 1) UNION (SELECT 2); TABLE y; VALUES ROW(1); WITH c AS (SELECT 1) SELECT * FROM c",
            "EXPLAIN SELECT 1; SHOW TABLES; SHOW VARIABLES; DESCRIBE y; INSERT INTO y SELECT 1; SHOW INDEX FROM y",
        ];
        let mut free = session(through(&router), &finished).await;
        let mut counting = session(through(&router), &["SELECT 1"]).await;
        let first = server_id(&mut free).await;

        // An aborted switchover releases all sessions where they are.
        manual.start_draining().await;
        wait_for("the router sees the drain", LIMIT, async || {
            match status(&router, "writes").await {
                status if status["leads_to"] == json!([]) => Ok(()),
                status => Err(status.to_string()),
            }
        })
        .await;
        let abort = async {
            wait_for("two sessions are held", LIMIT, async || {
                match status(&router, "writes").await {
                    status if status["held"] == 2 => Ok(()),
                    status => Err(status.to_string()),
                }
            })
            .await;
            manual.publish_under(1, ["READ_WRITE", "READ"]).await;
        };
        let (stayed, temporary, ()) =
            tokio::join!(server_id(&mut free), pinned[5].query_drop("SELECT * FROM x"), abort);
        assert_eq!((stayed, temporary.ok()), (first, Some(())));

        manual.publish(["READ", "READ_WRITE"]).await;
        emptied(&router, "db1").await;
        for (conn, case) in pinned.iter_mut().zip(cases) {
            assert!(conn.ping().await.is_err(), "{case:?} continues");
        }
        assert_ne!(server_id(&mut free).await, first);
        counting.query_drop("BEGIN").await.expect("the session has moved");
        let error = counting
            .query_drop("SELECT FOUND_ROWS()")
            .await
            .expect_err("the count is lost");
        assert!(error.to_string().contains("row count"), "{error}");
        let closed = status(&router, "writes").await["sessions_closed"].clone();
        for (_, reason) in cases {
            assert_eq!(
                closed[reason],
                cases.iter().filter(|case| case.1 == reason).count(),
                "{reason}: {closed}"
            );
        }
    });
}

#[test]
#[ignore = "needs servers"]
fn readers_move_and_a_changed_password_is_tried_once() {
    run("session_logins", async |sandbox| {
        let manual = ManualTopology::start(&sandbox).await;
        let account = "CREATE USER fragile IDENTIFIED BY 'old-secret' FAILED_LOGIN_ATTEMPTS 2 PASSWORD_LOCK_TIME 1";
        manual.cluster.host("db1").execute(&[account]).await;
        let router = start_router(&manual.cluster, json!({})).await;
        let fragile = |password| {
            through(&router)
                .user(Some("fragile"))
                .pass(Some(password))
                .db_name(None::<&str>)
        };
        let mut sessions = Vec::new();
        for _ in 0..5 {
            sessions.push(session(fragile("old-secret"), &[]).await);
        }
        let mut reader = router.reads().await.expect("the login succeeds");
        reader.query_drop("SET @kept = 1").await.expect("it runs");
        let replica = server_id(&mut reader).await;
        let change = [
            "SET sql_log_bin = 0",
            "SET GLOBAL read_only = OFF",
            "ALTER USER IF EXISTS fragile IDENTIFIED BY 'new'",
        ];
        wait_for("the account is replicated", LIMIT, async || {
            manual
                .cluster
                .host("db2")
                .try_query::<(String,)>("SHOW CREATE USER fragile")
                .await
        })
        .await;
        manual.cluster.host("db2").execute(&change).await;
        manual.publish(["READ", "READ_WRITE"]).await;
        emptied(&router, "db1").await;
        assert_eq!(status(&router, "writes").await["sessions_closed"]["login"], 5);
        session(fragile("new"), &[]).await;
        assert_ne!(server_id(&mut reader).await, replica);
        assert_eq!(
            reader.query_first("SELECT @kept").await.expect("the session is alive"),
            Some(1)
        );
        assert!(!router.log().contains("-secret"), "{}", router.log());

        for garbage in [&[0xff; 64][..], &[1, 0, 0, 1, 0], b"GET / HTTP/1.1\r\n\r\n"] {
            let mut client = tokio::net::TcpStream::connect(("127.0.0.1", router.port))
                .await
                .expect("it listens");
            client.write_all(garbage).await.expect("it reads");
            let _ = client.read_to_end(&mut Vec::new()).await;
        }
        reader.ping().await.expect("other sessions are unaffected");
    });
}

#[test]
#[ignore = "needs servers"]
fn tls_works_on_both_sides_and_servers_are_verified() {
    run("session_tls", async |sandbox| {
        let cluster = Cluster::start(
            &sandbox,
            ClusterOptions {
                secure: true,
                ..lossless().standalone()
            },
        )
        .await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        let db1 = cluster.host("db1");
        let ca = db1.config().with_file_name("tls").join("ca.pem");
        let config = |ca| {
            let tls = |name: &str| db1.config().with_file_name("tls").join(name);
            json!({"mysql": {"tls": {"ca_file": ca, "cert_file": tls("agent-cert.pem"), "key_file": tls("agent-key.pem")}}})
        };
        let router = start_router(&cluster, config(ca.clone())).await;
        let tls = SslOpts::default()
            .with_danger_accept_invalid_certs(true)
            .with_danger_skip_domain_validation(true);
        let mut encrypted = session(through(&router).ssl_opts(tls.clone()), &[]).await;
        let mut local = session(through(&router), &[]).await;
        cluster.subcommand("db2", &["promote", "db2"]).await.expect_code(0);
        assert_eq!(server_id(&mut encrypted).await, server_id(&mut local).await);

        cluster
            .host("db2")
            .execute(&["CREATE USER certified IDENTIFIED BY 'x' REQUIRE X509"])
            .await;
        let certified = through(&router)
            .user(Some("certified"))
            .pass(Some("x"))
            .db_name(None::<&str>);
        let error = Conn::new(certified.ssl_opts(tls.clone()))
            .await
            .expect_err("the router lends no certificate");
        assert!(error.to_string().contains("Access denied"), "{error}");

        // A client on another host must not benefit from the router's own TLS.
        sandbox.require_namespaces();
        cluster
            .host("db2")
            .execute(&["CREATE USER strict IDENTIFIED BY 'x' REQUIRE SSL"])
            .await;
        let (port, own_address) = (
            support::ports::free(),
            format!("{}.1", db1.address.to_string().rsplit_once('.').expect("IPv4").0),
        );
        let settings = json!({"keep_sessions": true, "writes": format!("0.0.0.0:{port}")});
        let remote = cluster.start_router_with(settings, config(ca));
        wait_for("the router listens", LIMIT, async || {
            remote.ask("/status").await.map(drop)
        })
        .await;
        let client = support::repository().join("target/servers/bin/mysql");
        for (mode, expected) in [("REQUIRED", "accepted"), ("DISABLED", "Access denied")] {
            let login = format!("-h{own_address} -P{port} -ustrict -px --ssl-mode={mode} --get-server-public-key");
            let output = db1.run(&[
                "sh",
                "-c",
                &format!("{} {login} -e 'SELECT \"accepted\"' 2>&1; true", client.display()),
            ]);
            assert!(output.contains(expected), "{mode}: {output}");
        }

        let other = certificates::write(sandbox.folder(), "other.pem", &Authority::new("other").pem);
        let distrustful = start_router(&cluster, config(other)).await;
        let error = Conn::new(through(&distrustful).ssl_opts(tls))
            .await
            .expect_err("the server is not trusted");
        assert!(error.to_string().contains("certificate"), "{error}");
    });
}
