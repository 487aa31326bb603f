//! Tests the router with clients that know only its address.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures_util::FutureExt;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, SslOpts};
use serde_json::{Value, json};
use support::manual_topology::{LIMIT, ManualTopology, app, ensemble};
use support::{Host, Kind, MYSQL_PORT, Router, free, repository, resident_kb, wait_for};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::states::{Requests, freeze, sessions};

/// Waits until the router sends writes to `server`, and returns that connection.
pub(crate) async fn forwards_to(router: &Router, server: &str) -> Conn {
    wait_for(&format!("the router forwards to {server}"), LIMIT, async || {
        let mut conn = router.writes().await.map_err(|error| error.to_string())?;
        match name(&mut conn).await {
            Ok(now) if now == server => Ok(conn),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

pub(crate) async fn name(conn: &mut Conn) -> mysql_async::Result<String> {
    let id: Option<u8> = conn.query_first("SELECT @@server_id").await?;
    Ok(format!("db{}", id.unwrap_or_default()))
}

/// Waits until `/status` contains `expected`.
pub(crate) async fn shows(router: &Router, what: &str, expected: &Value) {
    wait_for(what, LIMIT, async || match router.ask("/status").await?.json() {
        status if includes(&status, expected) => Ok(()),
        status => Err(status.to_string()),
    })
    .await;
}

/// Waits until `session` is in `state`.
async fn wait_for_state(host: &Host, session: u32, state: &str) {
    let find = format!("SELECT ID FROM performance_schema.processlist WHERE ID = {session} AND STATE = '{state}'");
    wait_for(
        &format!("the statement is running: {state}"),
        LIMIT,
        async || match host.try_query::<(u64,)>(&find).await?.len() {
            0 => Err("not yet".to_owned()),
            _ => Ok(()),
        },
    )
    .await;
}

/// Large packets pass in both directions. Reads go to the replica, and fall back to the primary if the replica is full
/// or lost.
pub(crate) async fn forwards_to_the_right_server(manual: &ManualTopology) {
    let router = manual.cluster.start_router(json!({}));
    let mut writing = forwards_to(&router, "db1").await;
    let text = "x".repeat(3_000_000);
    let length: Option<u64> = writing
        .exec_first("SELECT LENGTH(?)", (&text,))
        .await
        .expect("the router forwards a large packet");
    assert_eq!(length, Some(3_000_000));
    let back: Option<String> = writing
        .query_first("SELECT REPEAT('x', 3000000)")
        .await
        .expect("the router forwards a large packet");
    assert!(back.as_ref() == Some(&text), "the response was altered");
    // The router must survive a SIGHUP meant for an agent on the same host.
    let hung_up = Command::new("kill")
        .args(["-HUP", &router.pid().to_string()])
        .status()
        .expect("kill runs");
    assert!(hung_up.success());
    writing.ping().await.expect("the router keeps running");

    let mut reading = router.reads().await.expect("db2 is available");
    assert_eq!(name(&mut reading).await.expect("db2 answers"), "db2");
    // The reader has the only slot and root has the reserved one, so new connections get an error instead of a
    // greeting.
    let mut root = manual.cluster.host("db2").hold("SET GLOBAL max_connections = 1").await;
    let mut other = router.reads().await.expect("db1 is available");
    assert_eq!(name(&mut other).await.expect("db1 answers"), "db1");
    root.query_drop("SET GLOBAL max_connections = DEFAULT")
        .await
        .expect("db2 answers");
    manual.publish(["READ_WRITE", "NA"]).await;
    assert!(ends(&mut reading).await);
    let mut reading = router.reads().await.expect("db1 is available");
    assert_eq!(name(&mut reading).await.expect("db1 answers"), "db1");
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// Readers stay on a new primary only until a replica is available. Writers stay connected.
pub(crate) async fn readers_leave_a_server_that_has_become_the_primary(manual: &ManualTopology) {
    let router = manual.cluster.start_router(json!({}));
    drop(forwards_to(&router, "db1").await);
    let mut reading = router.reads().await.expect("db2 is available");
    assert_eq!(name(&mut reading).await.expect("db2 answers"), "db2");
    let epoch = manual.publish(["NA", "READ_WRITE"]).await;
    let mut writing = forwards_to(&router, "db2").await;
    reading
        .ping()
        .await
        .expect("the reader stays connected while no replica is available");
    let mut last_resort = router.reads().await.expect("db2 is available");
    assert_eq!(name(&mut last_resort).await.expect("db2 answers"), "db2");
    // A new epoch would count as another promotion and close all connections to db2.
    manual.publish_under(epoch, ["READ", "READ_WRITE"]).await;
    assert!(ends(&mut reading).await && ends(&mut last_resort).await);
    let mut reading = router.reads().await.expect("db1 is available");
    assert_eq!(name(&mut reading).await.expect("db1 answers"), "db1");
    writing.ping().await.expect("db2 is still writable");
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// Waits until an idle connection is closed. Panics if it stays open.
async fn ends(conn: &mut Conn) -> bool {
    wait_for("the connection is closed", LIMIT, async || match conn.ping().await {
        Ok(()) => Err("the server responds".to_owned()),
        Err(_) => Ok(true),
    })
    .await
}

/// A paused db1 accepts connections but sends no greeting. A waiting client is routed to the next primary. One that has
/// disconnected is not, because MySQL blocks a host after many aborted handshakes.
pub(crate) async fn forwards_held_clients_that_are_still_connected(manual: &ManualTopology) {
    // Long enough that no client times out.
    let router = manual.cluster.start_router(json!({"wait": "5m"}));
    drop(forwards_to(&router, "db1").await);
    let db1 = manual.cluster.host("db1");
    freeze(db1).await;
    let mut waiting = router.writes().boxed();
    assert!((&mut waiting).now_or_never().is_none());
    let impatient = TcpStream::connect(("127.0.0.1", router.port))
        .await
        .expect("the router listens");
    shows(&router, "both are held", &json!({"ports": {"writes": {"held": 2}}})).await;
    drop(impatient);
    shows(&router, "one has given up", &json!({"ports": {"writes": {"held": 1}}})).await;
    manual.publish(["NA", "READ_WRITE"]).await;
    let mut led = waiting.await.expect("db2 is writable");
    assert_eq!(name(&mut led).await.expect("db2 answers"), "db2");
    db1.resume(Kind::Mysqld);
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// A switchover closes idle connections at once, and busy ones after their response. A failure closes all at once. New
/// clients are held until there is a primary.
pub(crate) async fn closes_lost_connections_and_holds_new_ones(manual: &ManualTopology) {
    let router = manual.cluster.start_router(json!({"drain": "1m"}));
    let mut idle = forwards_to(&router, "db1").await;
    let mut busy = forwards_to(&router, "db1").await;
    let db1 = manual.cluster.host("db1");
    let lock = db1.hold("DO GET_LOCK('answer', 0)").await;
    let session = busy.id();
    let mut answer = busy
        .query_first::<(u8, u8), _>("SELECT GET_LOCK('answer', 60), @@server_id")
        .boxed();
    assert!((&mut answer).now_or_never().is_none());
    wait_for_state(db1, session, "User lock").await;
    manual.publish(["READ", "READ_WRITE"]).await;
    assert!(ends(&mut idle).await);
    let mut lost = forwards_to(&router, "db2").await;
    drop(lock);
    assert_eq!(answer.await.expect("the running statement completes"), Some((1, 1)));
    assert!(busy.ping().await.is_err(), "db1 received a new statement");

    let mut sleeping = lost.query_drop("DO SLEEP(1000)").boxed();
    assert!((&mut sleeping).now_or_never().is_none());
    manual.publish(["READ", "NA"]).await;
    sleeping.await.expect_err("db2 is down");
    // The router now knows that there is no primary.
    let mut pending = router.writes().boxed();
    let moment = tokio::time::timeout(Duration::from_millis(200), &mut pending).await;
    assert!(moment.is_err(), "the router did not hold the connection: {moment:?}");
    manual.publish(["READ_WRITE", "READ"]).await;
    let mut pending = pending.await.expect("db1 is writable");
    assert_eq!(name(&mut pending).await.expect("db1 answers"), "db1");
}

/// Reads an event stream until `expected` arrives.
async fn wait_for_event(stream: &mut BufReader<TcpStream>, expected: Value) {
    let (mut lines, mut seen) = (stream.lines(), Vec::new());
    let arrived = async {
        while seen.last() != Some(&expected) {
            let line = lines
                .next_line()
                .await
                .expect("the stream works")
                .expect("the stream stays open");
            seen.extend(
                line.strip_prefix("data: ")
                    .map(|data| serde_json::from_str::<Value>(data).expect("JSON")),
            );
        }
    };
    let arrived = tokio::time::timeout(LIMIT, arrived).await;
    assert!(arrived.is_ok(), "expected {expected}, but got {seen:?}");
}

/// A transaction can commit during a drain, while new clients are held. An aborted drain closes nothing.
pub(crate) async fn streams_a_drain_and_keeps_its_connections(manual: &ManualTopology) {
    let epoch = manual.publish(["READ_WRITE", "READ"]).await;
    let router = manual.cluster.start_router(json!({}));
    let mut open = forwards_to(&router, "db1").await;
    open.query_drop("BEGIN").await.expect("db1 answers");
    shows(&router, "HTTP is served", &json!({"epoch": epoch})).await;
    let mut events = BufReader::new(
        TcpStream::connect(("127.0.0.1", router.http))
            .await
            .expect("the router listens"),
    );
    events
        .write_all(b"GET /events HTTP/1.0\r\n\r\n")
        .await
        .expect("the request is sent");
    let steady = json!({"epoch": epoch, "draining": null, "writes": ["db1"], "reads": ["db2"]});
    wait_for_event(&mut events, steady.clone()).await;
    manual.start_draining().await;
    wait_for_event(
        &mut events,
        json!({"epoch": epoch, "draining": "db1", "writes": [], "reads": ["db2"]}),
    )
    .await;
    let mut held = router.writes().boxed();
    assert!((&mut held).now_or_never().is_none());
    shows(
        &router,
        "the new client is held",
        &json!({"ports": {"writes": {"held": 1}}}),
    )
    .await;
    open.query_drop("COMMIT").await.expect("the connection stays open");
    manual.publish_under(epoch, ["READ_WRITE", "READ"]).await;
    wait_for_event(&mut events, steady).await;
    held.await.expect("db1 is writable");
    open.ping().await.expect("the connection stays open");
}

/// A connection is closed if its response takes longer than `route.drain`. The test uses a lock wait because, unlike
/// SLEEP, it does not detect the disconnect.
pub(crate) async fn waits_for_responses_only_until_the_timeout(manual: &ManualTopology) {
    let router = manual.cluster.start_router(json!({"drain": "100ms"}));
    let mut busy = forwards_to(&router, "db1").await;
    let db1 = manual.cluster.host("db1");
    let lock = db1.hold("LOCK TABLES app.t WRITE").await;
    let session = busy.id();
    let mut answer = busy.query_drop("SELECT COUNT(*) FROM t").boxed();
    assert!((&mut answer).now_or_never().is_none());
    wait_for_state(db1, session, "Waiting for table metadata lock").await;
    manual.publish(["READ", "READ_WRITE"]).await;
    let ended = tokio::time::timeout(LIMIT, answer)
        .await
        .expect("the router keeps waiting");
    ended.expect_err("the table is locked");
    drop(lock);
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// TLS runs end to end between the application and the server.
pub(crate) async fn passes_tls_through(manual: &ManualTopology) {
    let router = manual.cluster.start_router(json!({}));
    drop(forwards_to(&router, "db1").await);
    // Skip verification, because mysqld's certificate is self-signed.
    let careless = SslOpts::default().with_danger_accept_invalid_certs(true);
    let options = app()
        .ip_or_hostname("127.0.0.1")
        .tcp_port(router.port)
        .prefer_socket(false)
        .ssl_opts(careless);
    let mut conn = Conn::new(options).await.expect("db1 supports TLS");
    let status = conn
        .query_first::<(String, String), _>("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
        .await;
    let (_, cipher) = status.expect("db1 answers").expect("the status variable exists");
    assert!(!cipher.is_empty(), "the connection is not encrypted");
}

/// The budget is 150 MB for 5,000 idle connections, or 3 MB for 100.
pub(crate) async fn idle_connections_use_little_memory(manual: &ManualTopology) {
    const MORE_KB: u64 = 3_000;
    let router = manual.cluster.start_router(json!({}));
    // The first connection triggers one-time allocations.
    let mut idle = vec![forwards_to(&router, "db1").await];
    let before = resident_kb(router.pid());
    for _ in 0..100 {
        idle.push(router.writes().await.expect("db1 is writable"));
    }
    let now = resident_kb(router.pid());
    assert!(
        now <= before + MORE_KB,
        "{now} kB resident with {} connections, {before} kB with one",
        idle.len()
    );
}

/// With fewer file descriptors than `route.max_connections` needs, the surplus clients are refused and do not hang.
pub(crate) async fn refuses_clients_before_it_runs_out_of_files(manual: &ManualTopology) {
    let router = manual
        .cluster
        .start_router_under(&["--nofile=100"], json!({}), json!({}));
    let mut accepted = vec![forwards_to(&router, "db1").await];
    let mut refused = 0;
    for _ in 0..100 {
        match tokio::time::timeout(LIMIT, router.writes()).await.expect("an answer") {
            Ok(conn) => accepted.push(conn),
            Err(Error::Server(error)) if error.code == 1040 => refused += 1,
            Err(other) => panic!("{other}"),
        }
    }

    assert!(refused > 50 && accepted.len() > 10, "{refused}");
    assert_eq!(name(&mut accepted[0]).await.unwrap(), "db1");
    assert!(router.log().contains("the open file limit is 100"));
}

/// A refused client gets a MySQL error instead of the greeting.
pub(crate) async fn reports_why_it_cannot_forward(manual: &ManualTopology) {
    let router = manual
        .cluster
        .start_router(json!({"wait": "100ms", "max_connections": 1}));
    let error_of = |refused: mysql_async::Result<Conn>| match refused {
        Err(Error::Server(error)) => (error.code, error.message),
        other => panic!("{other:?}"),
    };
    let mut only = forwards_to(&router, "db1").await;
    let (code, text) = error_of(router.reads().await);
    assert!(
        code == 1040 && text.contains("route.max_connections is 1"),
        "{code} {text}"
    );
    manual.publish(["NA", "READ"]).await;
    assert!(ends(&mut only).await);
    let (code, text) = wait_for("a connection slot is free", LIMIT, async || {
        match error_of(router.writes().await) {
            (1040, text) => Err(text),
            other => Ok(other),
        }
    })
    .await;
    assert!(
        code == 2003 && text.contains("waiting for a writable server in cluster live"),
        "{code} {text}"
    );
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// `/status` and `/metrics` report routes, held clients and refusals.
pub(crate) async fn exposes_status_and_metrics(manual: &ManualTopology) {
    let router = manual.cluster.start_router(json!({"max_connections": 2}));
    let mut writing = forwards_to(&router, "db1").await;
    let reading = router.reads().await.expect("db2 is available");
    router.reads().await.expect_err("both connection slots are in use");
    let open = json!({
        "cluster": "live", "topology_age_seconds": 0.0, "servers": {"db1": "READ_WRITE", "db2": "READ"}, "ports": {
            "writes": {"leads_to": ["db1"], "open": {"db1": 1}, "held": 0, "refused": {"max_connections": 0}},
            "reads": {"leads_to": ["db2"], "open": {"db2": 1}, "led": 1, "refused": {"max_connections": 1, "no_server": 0}},
        },
    });
    shows(&router, "two connections are open", &open).await;
    manual.publish(["NA", "READ"]).await;
    assert!(ends(&mut writing).await);
    let mut pending = router.writes().boxed();
    assert!((&mut pending).now_or_never().is_none());
    let third = json!({"ports": {"writes": {"leads_to": [], "open": {"db1": 0}, "held": 1}}});
    shows(&router, "a third is held", &third).await;

    let page = router.ask("/metrics").await.expect("the server responds").body;
    for sample in [
        "router_leads_to{port=\"writes\",server=\"db1\"} 0",
        "router_connections{port=\"reads\",server=\"db2\"} 1",
        "router_held{port=\"writes\"} 1",
        "router_refused_total{port=\"reads\",reason=\"max_connections\"} 1",
        "router_topology_age_seconds 0",
    ] {
        assert!(page.contains(&format!("\nmysql_ha_{sample}\n")), "{sample}: {page}");
    }
    approved_by_promtool(&page);
    alerts_use_existing_metrics(&page);
    drop(reading);
    manual.publish(["READ_WRITE", "READ"]).await;
    pending.await.expect("db1 is writable");
}

/// A real HAProxy behind the router parses the PROXY protocol header and logs the application's address.
pub(crate) async fn sends_the_client_address_to_servers(manual: &ManualTopology) {
    let db1 = manual.cluster.host("db1").address;
    let at = format!("127.0.0.1:{}", free());
    let mut file = tempfile::NamedTempFile::new().expect("the file can be created");
    let text = format!(
        "global\n log stderr format raw local0\ndefaults\n mode tcp\n log global\n log-format \"from %ci:%cp\"\n timeout connect 5s\n \
         timeout client 1m\n timeout server 1m\nlisten receiver\n bind {at} accept-proxy\n server db1 {db1}:{MYSQL_PORT}\n"
    );
    file.write_all(text.as_bytes()).expect("the file is writable");
    let haproxy = repository().join("target/servers/bin/haproxy");
    let receiver =
        manual
            .cluster
            .start_program("receiver", &haproxy, &["-db", "-f", &file.path().display().to_string()]);
    let mut topology = manual
        .cluster
        .tree
        .get("topology")
        .await
        .expect("the read succeeds")
        .expect("the entry exists");
    topology["members"]["db1"]["address"] = json!(at);
    manual.cluster.tree.put("topology", &topology.to_string()).await;

    let router = manual.cluster.start_router(json!({"proxy_protocol": true}));
    drop(forwards_to(&router, "db1").await);
    let mut application = TcpStream::connect(("127.0.0.1", router.port))
        .await
        .expect("the router listens");
    application.read_u8().await.expect("db1 sends its handshake");
    let own = application.local_addr().expect("the socket has a local address");
    drop(application);
    wait_for("HAProxy has logged the connection", LIMIT, async || {
        match receiver.log() {
            log if log.contains(&format!("from {own}")) => Ok(()),
            log => Err(log),
        }
    })
    .await;
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// Returns whether `whole` contains every field of `part`, recursively.
fn includes(whole: &Value, part: &Value) -> bool {
    match part {
        Value::Object(part) => part.iter().all(|(key, value)| includes(&whole[key], value)),
        part => whole == part,
    }
}

fn approved_by_promtool(page: &str) {
    let mut promtool = Command::new(repository().join("target/servers/bin/promtool"))
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("tests/servers installed promtool");
    promtool
        .stdin
        .take()
        .expect("stdin is piped")
        .write_all(page.as_bytes())
        .expect("the read succeeds");
    let output = promtool.wait_with_output().expect("the process exits");
    let error_of = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && error_of.trim().is_empty(),
        "{error_of}\n{page}"
    );
}

/// An alert on a metric that the router does not export would never fire.
fn alerts_use_existing_metrics(page: &str) {
    let rules =
        std::fs::read_to_string(repository().join("packaging/prometheus-rules.yml")).expect("the read succeeds");
    for last_requests in rules.split("mysql_ha_router_").skip(1) {
        let name = last_requests
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .next()
            .unwrap_or_default();
        assert!(
            page.contains(&format!("\n# TYPE mysql_ha_router_{name} ")),
            "router_{name}: {page}"
        );
    }
}

/// Returns the last request id of each ZooKeeper session that is not in `before`.
async fn last_requests(manual: &ManualTopology, before: &BTreeMap<String, Requests>) -> Result<Vec<String>, String> {
    let mut now = sessions(manual).await?;
    now.retain(|id, _| !before.contains_key(id));
    Ok(now.into_values().map(|requests| requests.number).collect())
}

/// Makes the new session read two topologies whose primary it must not use. One has an old epoch, as from a lagging
/// ZooKeeper member. The other announces a switchover.
async fn unusable_topologies_are_read(manual: &ManualTopology, before: &BTreeMap<String, Requests>) {
    let topology = manual
        .cluster
        .tree
        .get("topology")
        .await
        .expect("the read succeeds")
        .expect("the entry exists");
    for (key, value) in [("epoch", json!(1)), ("closing", json!(true))] {
        let earlier = wait_for("the client's session appears", LIMIT, async || {
            last_requests(manual, before).await
        })
        .await;
        let mut other = topology.clone();
        other[key] = value;
        other["members"]["db2"]["address"] = json!("nowhere:3306");
        manual.cluster.tree.put("topology", &other.to_string()).await;
        wait_for(
            &format!("the client reads the topology with a changed `{key}`"),
            LIMIT,
            async || match last_requests(manual, before).await? {
                now if now != earlier => Ok(()),
                same => Err(format!("{same:?}")),
            },
        )
        .await;
    }
}

/// The Python example watches `topology`. It ignores an old epoch and a primary that is about to switch over.
pub(crate) async fn python_example_follows_the_primary(manual: &ManualTopology) {
    let before = wait_for("ZooKeeper lists its sessions", LIMIT, async || sessions(manual).await).await;
    let example = repository()
        .join("crates/client/examples/follow.py")
        .display()
        .to_string();
    let python = repository().join("target/servers/python/bin/python");
    let args = [example, ensemble(&manual.cluster), manual.cluster.options.node()];
    let application = manual
        .cluster
        .start_program("follow", &python, &args.each_ref().map(String::as_str));
    let mut expected = String::new();
    for (states, name) in [
        (["READ_WRITE", "READ"], "db1"),
        (["READ", "READ_WRITE"], "db2"),
        (["READ_WRITE", "READ"], "db1"),
    ] {
        manual.publish(states).await;
        expected += &format!("writes go to {}:{MYSQL_PORT}\n", manual.cluster.host(name).address);
        wait_for(
            &format!("the client reports {name} as writable"),
            LIMIT,
            async || match application.log() {
                log if log == expected => Ok(()),
                log => Err(log),
            },
        )
        .await;
        // Acting on either would print an extra line and fail the next round.
        if name == "db2" {
            unusable_topologies_are_read(manual, &before).await;
        }
    }
}
