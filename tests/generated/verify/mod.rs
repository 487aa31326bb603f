//! Changes one thing behind replication's back, under load. See `docs/internals/testing.md#data-differences`.

mod case;
mod columns;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use case::Case;
use mysql_async::prelude::Queryable;
use support::test_bed::{at_rest, lossless};
use support::{Cluster, ClusterOptions, Host, Kind, Sandbox, light_mysqld, repository, search, sysbench};
use tokio::process::Command;
use tokio::time::sleep;

use crate::runner::{Runner, lock};

/// What the full tier runs.
const SAMPLE: &str = "0-19";

const ALL: &str = "0-359";

/// Allows the zero dates and the invalid ones.
const SESSION: [&str; 2] = ["SET sql_mode = 'ALLOW_INVALID_DATES'", "SET time_zone = '+00:00'"];

const RESET: [&str; 5] = [
    "DROP SCHEMA IF EXISTS gen",
    "DROP SCHEMA IF EXISTS gen_more",
    "DROP USER IF EXISTS gen_user, gen_role, gen_more",
    "DELETE FROM app.sbtest1 WHERE id < 0",
    "CREATE SCHEMA gen",
];

const DDL: [&str; 12] = [
    "CREATE TABLE churn (id INT PRIMARY KEY, a INT)",
    "INSERT INTO churn SELECT id, k FROM sbtest2 WHERE id < 1500",
    "ALTER TABLE counter ADD COLUMN more INT DEFAULT 7",
    "ALTER TABLE churn DROP PRIMARY KEY, ADD PRIMARY KEY (a, id)",
    "CREATE VIEW churning AS SELECT id FROM churn",
    "CREATE USER churn",
    "ALTER TABLE sbtest1 RENAME INDEX k_1 TO k",
    "RENAME TABLE churn TO churned",
    "ALTER TABLE counter DROP COLUMN more, ALGORITHM=COPY",
    "ALTER TABLE sbtest1 RENAME INDEX k TO k_1",
    "DROP VIEW churning",
    "DROP TABLE churned; DROP USER churn",
];

/// Rows that never rest: a counter, a flag that flips back, and a queue without a key.
const HOT: &str = "UPDATE counter SET n = IF(id = 1, n + 1, 1 - n); INSERT INTO queue VALUES (RAND() * 9); \
     DELETE FROM queue WHERE job = FLOOR(RAND() * 9) ORDER BY job";

/// Runs `statements` over and over.
async fn repeat(host: &Host, statements: &[&str], pause: Duration) {
    let mut connection = host.hold("USE app").await;
    for statement in statements.iter().cycle().flat_map(|statement| statement.split("; ")) {
        // sysbench's locks can make DDL the victim of a deadlock.
        while let Err(error) = connection.query_drop(statement).await {
            assert!(error.to_string().contains("1213"), "{statement}: {error}");
        }
        sleep(pause).await;
    }
}

/// Returns the lines of a dump in sorted order, without what replication is not meant to keep equal.
async fn dump(host: &Host, what: &[&str]) -> Vec<Vec<u8>> {
    let mut command = Command::new(repository().join("target/servers/bin/mysqldump"));
    command
        .arg(format!("--socket={}", host.socket().display()))
        .args(["--user=root", "--skip-comments", "--hex-blob"]);
    command.args([
        "--set-gtid-purged=OFF",
        "--skip-lock-tables",
        "--skip-extended-insert",
        "--no-tablespaces",
        "--default-character-set=binary",
        "--force",
    ]);
    let output = command.args(what).output().await.expect("mysqldump runs");
    let text = output.stdout.escape_ascii().to_string();
    let text = text
        .replace("DISABLE ON REPLICA", "ENABLE")
        .replace("DISABLE ON SLAVE", "ENABLE");
    let words = |line: &str| {
        line.split(' ')
            .filter(|it| !it.starts_with("AUTO_INCREMENT="))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let mut lines: Vec<Vec<u8>> = text.split("\\n").map(|line| words(line).into_bytes()).collect();
    assert!(lines.len() > 10, "{}", String::from_utf8_lossy(&output.stderr));
    lines.sort_unstable();
    lines
}

/// Stops all writes, and returns whether `mysqldump` shows a difference.
async fn judge(cluster: &Cluster, what: &[&str]) -> bool {
    let (primary, replica) = (cluster.host("db1"), cluster.host("db2"));
    let lock = primary.hold("FLUSH TABLES WITH READ LOCK").await;
    let executed: String = primary.value("SELECT @@global.gtid_executed").await;
    assert!(
        !replica
            .value::<bool>(&format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 15)"))
            .await
    );
    let (left, right) = tokio::join!(dump(primary, what), dump(replica, what));
    lock.disconnect().await.expect("the lock is released");
    left != right
}

/// Runs statements on one server only.
async fn unlogged(host: &Host, statements: &[&str]) {
    let is_replica = host.name != "db1";
    let [before, after] = ["OFF", "ON"].map(|value| format!("SET GLOBAL super_read_only = {value}"));
    let (before, after) = if is_replica {
        (vec![before.as_str()], vec![after.as_str()])
    } else {
        Default::default()
    };
    // The agent would end the session.
    if is_replica {
        host.pause(Kind::Agent);
    }
    host.execute(&[&before, &SESSION[..], &["SET sql_log_bin = 0"], statements, &after].concat())
        .await;
    host.resume(Kind::Agent);
}

/// Runs `verify` before and after the change. Returns whether the change made a difference.
async fn trial(runner: &Runner<Vec<usize>>, cluster: &Cluster, number: usize, case: &Case) -> bool {
    let what: &[&str] = match case.changes_accounts {
        true => &[
            "--no-create-info",
            "mysql",
            "user",
            "db",
            "columns_priv",
            "global_grants",
            "role_edges",
        ],
        false if case.change[0].contains("app.") => &["app"],
        false if case.change[0].contains("SCHEMA") => &["--databases", "gen", "gen_more"],
        false => &["--routines", "--events", "--databases", "gen"],
    };
    let setup: Vec<&str> = case.setup.iter().map(String::as_str).collect();
    cluster
        .host("db1")
        .execute(&[&SESSION[..], &RESET[4..], &["USE gen"], &setup].concat())
        .await;
    let (host, mut differs) = (&cluster.hosts[number / 2 % 2], false);
    for is_changed in [false, true] {
        if is_changed {
            unlogged(
                host,
                &["USE gen"]
                    .into_iter()
                    .chain(case.change.iter().map(String::as_str))
                    .collect::<Vec<_>>(),
            )
            .await;
        }
        let output = cluster.subcommand("db1", &["verify"]).await;
        differs = judge(cluster, what).await;
        assert!(is_changed || !differs, "the dumps differ before the change");
        let is_named = |line: &str| ["gen", "app.sbtest1"].iter().any(|name| line.contains(name));
        if output.code != i32::from(differs) || !output.stdout.lines().filter(|it| it.starts_with("DIFF")).all(is_named)
        {
            let when = if is_changed {
                format!("after {:.300?} on {}", case.change, host.name)
            } else {
                "before".to_owned()
            };
            let text = format!(
                "{}, {when}: the dumps differ: {differs}; {}: {output:?}",
                case.name, case.setup[0]
            );
            runner.report(&number.to_string(), &text);
        }
    }
    for host in &cluster.hosts {
        unlogged(host, &RESET[..4]).await;
    }
    differs
}

async fn work(
    runner: &Runner<Vec<usize>>,
    results: &Mutex<Vec<(String, bool)>>,
    sandbox: &Sandbox,
    left: &mut Vec<usize>,
) {
    let cluster = &Cluster::start(
        sandbox,
        ClusterOptions {
            hosts: 2,
            mysqld: light_mysqld(),
            ..lossless().standalone().long_lease()
        },
    )
    .await;
    let primary = cluster.host("db1");
    cluster.start_agents();
    at_rest(cluster, "db1").await;
    sysbench::prepare(primary);
    let tables = [
        "CREATE TABLE app.counter (id INT PRIMARY KEY, n INT)",
        "CREATE TABLE app.queue (job INT)",
    ];
    primary
        .execute(&[tables[0], tables[1], "INSERT INTO app.counter VALUES (1, 0), (2, 0)"])
        .await;
    let mut load = sysbench::start(
        cluster,
        primary,
        "oltp_write_only --threads=2 --time=0 --db-ps-mode=disable --rate=50",
    );
    let has_vectors = primary.value::<bool>("SELECT VERSION() >= '9'").await;
    let cases = async {
        while let Some(&number) = left.first() {
            let case = case::generate(runner.seed, number, has_vectors);
            let differs = trial(runner, cluster, number, &case).await;
            lock(results).push((case.name, differs));
            left.remove(0);
        }
        assert!(!judge(cluster, &["app"]).await, "the load has made a difference");
    };
    tokio::select! {
        () = cases => assert!(load.is_running(), "sysbench has ended"),
        () = repeat(primary, &DDL, Duration::from_millis(50)) => {}
        () = repeat(primary, &[HOT], Duration::from_millis(5)) => {}
    }
}

#[test]
#[ignore = "needs servers"]
fn verify_agrees_with_mysqldump() {
    let (runner, results) = (&Runner::new("verify", SAMPLE), &Mutex::default());
    let numbers = |filter: &str| {
        let (first, last) = filter.split_once('-').unwrap_or((filter, filter));
        let [first, last] = [first, last].map(|it| it.parse::<usize>().expect("a case is a number, or FIRST-LAST"));
        first..=last
    };
    let filters = runner
        .filters
        .iter()
        .map(String::as_str)
        .chain(runner.filters.is_empty().then_some(ALL));
    let work = async |sandbox: &Sandbox, left: &mut Vec<usize>| work(runner, results, sandbox, left).await;
    runner.run(
        1,
        [search::draw(filters.flat_map(numbers))].into_iter(),
        work,
        |left, text| {
            runner.report(&left.first().map(usize::to_string).unwrap_or_default(), &text);
            runner.with_jobs(|jobs| {
                jobs.extend(
                    left.get(1..)
                        .filter(|rest| !rest.is_empty() && runner.findings() < 5)
                        .map(Vec::from),
                )
            });
        },
    );
    let results = lock(results);
    let unchanged: BTreeSet<&String> = results
        .iter()
        .filter(|(_, differs)| !differs)
        .map(|(name, _)| name)
        .collect();
    let differing = results.iter().filter(|(_, differs)| *differs).count();
    println!(
        "{} runs with a difference, and {} without; no effect: {unchanged:#?}",
        differing,
        2 * results.len() - differing
    );
    runner.assert_no_findings();
    assert!(differing * 2 > results.len(), "most changes should make a difference");
}
