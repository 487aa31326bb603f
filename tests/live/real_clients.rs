//! Runs unmodified clients through switchovers behind a router with `keep_sessions`.
//!
//! Each program in `real_clients/` inserts 1, 2, 3 and so on into `app.writes` until the file `stop` exists. It then
//! prints `acknowledged N`. It never retries, and exits at the first error.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, Program, Router, repository, run, sysbench, wait_for};

const SWITCHOVERS: usize = 20;

/// The name and shell command of each client. They run in the test's directory.
const CLIENTS: [(&str, &str); 8] = [
    // One thread cannot deadlock. No error has the number 0, so none is ignored.
    (
        "sysbench",
        r#"sysbench "$SOURCES/sysbench.lua" --mysql-host=127.0.0.1 --mysql-port=$PORT --mysql-user=app \
           --mysql-password=app-secret --mysql-db=app --tables=1 --table-size=20000 --db-ps-mode=auto \
           --mysql-ignore-errors=0 --threads=1 --rate=15 --time=0 run"#,
    ),
    (
        "hikari",
        r#"java -Xmx128m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$SERVERS/java/*" "$SOURCES/Hikari.java" $PORT"#,
    ),
    ("pdo", r#"php "$SOURCES/pdo.php" $PORT"#),
    (
        "pymysql",
        r#""$SERVERS/clients/bin/python" "$SOURCES/py_mysql.py" $PORT"#,
    ),
    (
        "django",
        r#""$SERVERS/clients/bin/python" "$SOURCES/django_atomic.py" $PORT"#,
    ),
    (
        "mysql2",
        r#"env NODE_PATH="$SERVERS/clients/node_modules" node "$SOURCES/mysql2.js" $PORT"#,
    ),
    ("go", "./database_sql $PORT"),
    (
        "prompt",
        r#"env PATH="$SERVERS/bin:$PATH" sh "$SOURCES/prompt.sh" $PORT"#,
    ),
];

const SCHEMA: [&str; 2] = [
    // `n` has no unique key, so that a repeated write succeeds.
    "CREATE TABLE app.writes (id SERIAL PRIMARY KEY, client VARCHAR(16) NOT NULL, n BIGINT NOT NULL)",
    // sysbench has no counter. Each transaction inserts one row, and its column `c` begins with 11 random digits.
    "CREATE TRIGGER app.record AFTER INSERT ON app.sbtest1 FOR EACH ROW \
     INSERT INTO app.writes (client, n) VALUES ('sysbench', LEFT(NEW.c, 11))",
];

fn build_go_client(folder: &Path) {
    let mut go = Command::new("go");
    go.current_dir(folder).envs([
        ("GO111MODULE", "off"),
        ("GOPATH", "/usr/share/gocode"),
        ("CGO_ENABLED", "0"),
    ]);
    go.env("GOCACHE", repository().join("target/servers/clients/go-cache"));
    go.arg("build")
        .arg(repository().join("tests/live/real_clients/database_sql.go"));
    assert!(go.status().is_ok_and(|status| status.success()), "go build failed");
}

fn start_clients(cluster: &Cluster, folder: &Path, port: u16) -> [(&'static str, Program); 8] {
    let (sources, servers) = (
        repository().join("tests/live/real_clients"),
        repository().join("target/servers"),
    );
    let (folder, sources, servers) = (folder.display(), sources.display(), servers.display());
    CLIENTS.map(|(name, command)| {
        let script = format!("cd '{folder}'; SOURCES='{sources}' SERVERS='{servers}' PORT={port}; exec {command}");
        (name, cluster.start_program(name, Path::new("sh"), &["-c", &script]))
    })
}

async fn count_writes(cluster: &Cluster) -> BTreeMap<String, u64> {
    let query = "SELECT client, COUNT(*) FROM app.writes GROUP BY client";
    cluster.writable_host().await.query(query).await.into_iter().collect()
}

/// Waits until the idle prompt has written its first row, and every other client five more.
async fn wait_for_writes(cluster: &Cluster, clients: &mut [(&str, Program)], when: &str) {
    let before = count_writes(cluster).await;
    wait_for(&format!("every client writes {when}"), LIMIT, async || {
        let now = count_writes(cluster).await;
        for (name, program) in clients.iter_mut() {
            assert!(program.is_running(), "{name} exited {when}: {}", program.log());
        }
        let wanted = |name: &str| {
            if name == "prompt" {
                1
            } else {
                before.get(name).unwrap_or(&0) + 5
            }
        };
        match clients
            .iter()
            .find(|(name, _)| now.get(*name).is_none_or(|count| *count < wanted(name)))
        {
            Some((name, _)) => Err(format!("{name} does not write: {now:?}")),
            None => Ok(()),
        }
    })
    .await;
}

/// Waits for a client to exit, and asserts that the primary has each of its writes exactly once.
async fn check_writes(cluster: &Cluster, name: &str, program: &mut Program) {
    let has_exited = async || {
        if program.is_running() {
            Err(program.log())
        } else {
            Ok(())
        }
    };
    wait_for(&format!("{name} exits"), LIMIT, has_exited).await;
    let log = program.log();
    let acknowledged = log
        .lines()
        .find_map(|line| line.strip_prefix("acknowledged ")?.parse::<u64>().ok());
    let acknowledged = acknowledged.unwrap_or_else(|| panic!("{name} failed: {log}"));
    println!("{name}: {acknowledged} writes");
    let query = format!("SELECT COUNT(*), COUNT(DISTINCT n), MIN(n), MAX(n) FROM app.writes WHERE client = '{name}'");
    let (rows, distinct, min, max): (u64, u64, u64, u64) = cluster.writable_host().await.query(&query).await[0];
    assert_eq!(
        (rows, distinct),
        (acknowledged, acknowledged),
        "{name} lost or repeated a write"
    );
    if name != "sysbench" {
        assert_eq!((min, max), (1, acknowledged), "{name} wrote a wrong value");
    }
}

/// Asserts that the router moved sessions and closed none. A pool can hide a closed connection from its application.
async fn check_metrics(router: &Router) {
    let metrics = router.ask("/metrics").await.expect("the router answers").body;
    let sum = |metric: &str| -> f64 {
        let samples = metrics
            .lines()
            .filter(|line| !line.starts_with('#') && line.contains(metric));
        samples
            .map(|line| {
                line.rsplit(' ')
                    .next()
                    .and_then(|value| value.parse::<f64>().ok())
                    .expect("a number")
            })
            .sum()
    };
    let moved = sum("router_sessions_moved_total");
    println!("{moved} sessions moved");
    assert!(moved > 0.0, "no session was moved:\n{metrics}");
    assert!(
        sum("router_sessions_closed_total") == 0.0,
        "a session was closed:\n{metrics}"
    );
}

#[test]
#[ignore = "needs servers"]
fn unmodified_clients_see_no_error_in_switchovers() {
    let installed = Command::new(repository().join("tests/servers"))
        .args(["java", "clients"])
        .status();
    assert!(
        installed.is_ok_and(|status| status.success()),
        "'tests/servers java clients' failed"
    );
    run("real_clients", async |sandbox| {
        build_go_client(sandbox.folder());
        let cluster = Cluster::start(&sandbox, lossless().standalone()).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        sysbench::prepare(cluster.host("db1"));
        cluster.host("db1").execute(&SCHEMA).await;
        let router = cluster.start_router(json!({"keep_sessions": true}));
        wait_for("the router is up", LIMIT, async || router.ask("/status").await).await;

        let mut clients = start_clients(&cluster, sandbox.folder(), router.port);
        wait_for_writes(&cluster, &mut clients, "before the first switchover").await;
        for (number, to) in (1..=SWITCHOVERS).zip(["db2", "db3", "db1"].into_iter().cycle()) {
            cluster.subcommand(to, &["promote", to]).await.expect_code(0);
            wait_for_writes(&cluster, &mut clients, &format!("after switchover {number}")).await;
        }
        std::fs::write(sandbox.folder().join("stop"), "").expect("the file can be written");
        for (name, program) in &mut clients {
            check_writes(&cluster, name, program).await;
        }
        check_metrics(&router).await;
    });
}
