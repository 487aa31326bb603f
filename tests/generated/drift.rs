//! Lets the rows of a stock replica set drift apart, changes the roles, and follows the hints. Nobody runs `verify`. See
//! `docs/internals/testing.md#drift`.

use std::collections::BTreeSet;
use std::time::Duration;

use fixtures::rng::Rng;
use serde_json::Value;
use support::past::{self, Past, TABLES};
use support::test_bed::{LIMIT, data_is, lossless};
use support::{Cluster, ClusterOptions, Host, Kind, Sandbox, light_mysqld, search, wait_for, wait_until_settled};
use tokio::time::timeout;

use crate::hosts::{catch_up, shell, with_units, write};
use crate::operator::Operator;
use crate::runner::{Runner, clusters};
use crate::{items, status};

/// What the full tier runs. It has every origin, drift, table and timing.
const SAMPLE: &str = "replicas/missing/customers/early replicas/missing/audit/late replica/extra/orders/late \
     primary/changed/customers/late primary/extra/audit/early skip/extra/customers/early skip/changed/audit/late \
     dump/extra/orders/late dump/missing/customers/early local/extra/audit/early hidden/changed/orders/late";

/// How the drift arises. The first three name the servers that were changed before the adoption. With `skip`, db2
/// skips a transaction after a conflict. With `dump`, the primary does not log it. With `local`, db2 is changed in an
/// unlogged session. With `hidden`, that leaves no sign, so only the regular comparison finds it.
const ORIGINS: [&str; 7] = ["replica", "replicas", "primary", "skip", "dump", "local", "hidden"];

const DRIFTS: [&str; 3] = ["missing", "extra", "changed"];

/// Whether the roles change at once, or after the agents have had time to compare.
const TIMINGS: [&str; 2] = ["early", "late"];

#[derive(Clone, Copy)]
struct Case {
    origin: &'static str,
    drift: &'static str,
    table: &'static str,
    timing: &'static str,
}

impl Case {
    fn name(self) -> String {
        format!("{}/{}/{}/{}", self.origin, self.drift, self.table, self.timing)
    }

    fn statement(self) -> String {
        let table = self.table;
        match self.drift {
            "missing" => format!("DELETE FROM legacy.{table} WHERE id BETWEEN 41 AND 60"),
            "extra" => past::insert(table, 1001, 1020),
            // A dump would show the same number.
            _ => format!("UPDATE legacy.{table} SET score = score + 0.00001 WHERE id = 42"),
        }
    }
}

fn options(case: Case) -> ClusterOptions {
    let digests = vec!["--performance-schema-digests-size=1000".to_owned()];
    let options = ClusterOptions {
        past: Some(Past::Stock),
        mysqld: [light_mysqld(), digests].concat(),
        ..lossless().standalone().long_lease()
    };

    let interval = if case.origin == "hidden" { "10s" } else { "168h" };
    options.set("*", "verify.interval", interval)
}

async fn rows(host: &Host) -> BTreeSet<String> {
    past::rows(host, "legacy").await
}

/// Waits for a status that meets `condition`, and returns it.
async fn await_status(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_until_settled(what, LIMIT, async || {
        let status = status(cluster.hosts.iter().map(|host| &**host)).await;
        if condition(&status) {
            return Ok(status);
        }
        Err(format!(
            "{} {} {}",
            status["problems"], status["warnings"], status["failover"]
        ))
    })
    .await
}

/// Starts the agents, and makes the drift before or after that.
async fn adopt_with_drift(cluster: &Cluster, case: Case) {
    let statement = case.statement();
    let changed_before: &[&str] = match case.origin {
        "replica" => &["db2"],
        "replicas" => &["db2", "db3"],
        "primary" => &["db1"],
        _ => &[],
    };
    for name in changed_before {
        write(cluster.host(name), false, &statement).await;
    }

    cluster.start_agents();
    let has_sync_set = |topology: &Value| items(&topology["durability"], "sync").count() == 2;
    cluster.wait_for_topology("the adoption", LIMIT, has_sync_set).await;
    if !changed_before.is_empty() {
        return;
    }

    data_is(cluster, &["verified"; 3]).await;
    let [db1, db2] = ["db1", "db2"].map(|name| cluster.host(name));
    match case.origin {
        "local" => write(db2, false, &statement).await,
        // The agent ignores this spelling.
        "hidden" => write(db2, true, &format!("SET sql_log_bin := 0; {statement}")).await,
        "dump" => db1.execute(&["SET @@SESSION.SQL_LOG_BIN= 0", &statement]).await,
        _ => {
            write(db2, false, "INSERT INTO legacy.customers (id) VALUES (5000)").await;
            let conflicting = past::insert("customers", 5000, 5000);
            db1.execute(&["BEGIN", &conflicting, &statement, "COMMIT"]).await;
            skip_failed_transaction(db2).await;

            let is_noticed = |status: &Value| status["members"][1]["data"] != "verified";
            await_status(cluster, "the conflict is noticed", is_noticed).await;
        }
    }
}

/// Does what many guides advise after a conflict, as fast as a script.
async fn skip_failed_transaction(host: &Host) {
    const FAILED: &str = "SELECT APPLYING_TRANSACTION FROM performance_schema.replication_applier_status_by_worker \
         WHERE LAST_ERROR_NUMBER = 1062 AND SERVICE_STATE = 'OFF'";

    let failed = async || host.try_query::<String>(FAILED).await?.pop().ok_or(String::new());
    let gtid = wait_for("the applier stops", LIMIT, failed).await;
    let skip = format!("SET gtid_next = '{gtid}'");
    host.execute(&[
        "STOP REPLICA SQL_THREAD",
        &skip,
        "BEGIN",
        "COMMIT",
        "SET gtid_next = AUTOMATIC",
        "START REPLICA",
    ])
    .await;
}

/// Crashes the primary or switches over, as `rng` draws it. Either may be refused. Returns the next primary.
async fn change_roles<'a>(operator: &Operator<'a>, old: &Host, rng: &mut Rng) -> &'a Host {
    let cluster = operator.cluster;

    if rng.percent(50) {
        println!("{} crashes", old.name);
        old.kill(Kind::Mysqld);
        let is_replaced = |topology: &Value| topology["primary"].is_string() && topology["primary"] != *old.name;
        let failover = cluster.wait_for_topology("a failover", LIMIT, is_replaced);
        drop(timeout(Duration::from_secs(5), failover).await);
        cluster.restart_mysqld(&old.name).await;
    } else {
        let targets = ["", "db1", "db2", "db3"];
        let target = targets[rng.between(0, 3) as usize];
        let output = operator.run(&old.name, &format!("promote {target} --timeout 5s")).await;
        assert!([0, 1, 5].contains(&output.code), "{output:?}");
    }

    wait_until_settled("a primary is writable", LIMIT, async || {
        let topology = cluster.tree.get("topology").await?.unwrap_or_default();
        let primary = cluster.host(topology["primary"].as_str().ok_or("there is none")?);
        primary.is_writable().await?.then_some(&**primary).ok_or(String::new())
    })
    .await
}

/// Returns the rows in the files that a host's agent has saved. Each is loaded into empty tables of `primary`.
async fn saved_rows(host: &Host, primary: &Host) -> BTreeSet<String> {
    let mut saved = BTreeSet::new();
    for file in shell(host, "find \"$PWD/state\" -path '*/rows/*.sql'").lines() {
        let tables = TABLES.map(|table| format!("CREATE TABLE scratch.{table} LIKE legacy.{table};"));
        let reset = format!(
            "DROP SCHEMA IF EXISTS scratch; CREATE SCHEMA scratch; {}",
            tables.concat()
        );
        shell(
            primary,
            &format!("mysql -e '{reset}'; sed 's/`legacy`/`scratch`/' {file} | mysql"),
        );
        saved.extend(past::rows(primary, "scratch").await);
    }
    saved
}

/// Drops the numbers of the copies, which a file with only the surplus copies does not keep.
fn without_copy_numbers(rows: &BTreeSet<String>) -> BTreeSet<&str> {
    rows.iter().filter_map(|row| Some(row.rsplit_once(" #")?.0)).collect()
}

async fn trial(sandbox: &Sandbox, case: Case, seed: u64) {
    let rng = &mut Rng::new(
        case.name()
            .bytes()
            .fold(seed, |sum, byte| sum.wrapping_mul(31) ^ u64::from(byte)),
    );
    let cluster = &Cluster::start(sandbox, options(case)).await;
    let mut primary: &Host = cluster.host("db1");
    let mut operator = Operator::new(case.name(), cluster, primary);
    operator.never_verifies = true;

    adopt_with_drift(cluster, case).await;
    catch_up(primary, cluster).await;
    let mut had = BTreeSet::new();
    for host in &cluster.hosts {
        had.extend(rows(host).await);
    }

    if case.timing == "late" {
        let is_found = |status: &Value| items(status, "members").any(|member| items(member, "differs").count() > 0);
        await_status(cluster, "the agents find the drift", is_found).await;
        // The other table of a skipped transaction may still be unread.
        let is_compared = |member: &Value| member["data"] != "suspected" && member["data"] != "uncompared";
        await_status(cluster, "the comparison ends", |status| {
            items(status, "members").all(is_compared)
        })
        .await;
    }

    for round in 0..=rng.between(0, 1) {
        let served = rows(primary).await;
        primary = change_roles(&operator, primary, rng).await;

        if case.timing == "late" && round == 0 {
            let lost = &served - &rows(primary).await;
            assert_eq!(
                lost,
                BTreeSet::new(),
                "{} was promoted without these rows",
                primary.name
            );
        }
    }

    // A former primary that has these rows stops with a conflict.
    if rng.percent(50) {
        let refill = format!(
            "INSERT IGNORE INTO legacy.{} (id, score) VALUES (50, 0), (1010, 0)",
            case.table
        );
        primary.execute(&[&refill]).await;
        had.extend(rows(primary).await);
    }

    // The status is also green before a comparison has found the drift.
    loop {
        with_units(cluster, operator.follow_status(async || true)).await;
        if are_equal(cluster).await {
            break;
        }
        await_status(cluster, "the agents find that the members differ", |status| {
            status["healthy"] == false
        })
        .await;
    }

    let primary = cluster.writable_host().await;
    let mut kept = rows(&primary).await;
    for host in &cluster.hosts {
        kept.extend(saved_rows(host, &primary).await);
    }

    let gone = &without_copy_numbers(&had) - &without_copy_numbers(&kept);
    assert_eq!(gone, BTreeSet::new(), "these rows are gone");
}

async fn are_equal(cluster: &Cluster) -> bool {
    let primary = cluster.writable_host().await;
    catch_up(&primary, cluster).await;

    let mut versions = BTreeSet::new();
    for host in &cluster.hosts {
        versions.insert(rows(host).await);
    }
    versions.len() == 1
}

#[test]
#[ignore = "needs root"]
fn no_row_is_gone() {
    let runner = &Runner::new("drift", SAMPLE);
    let mut cases = Vec::new();
    for origin in ORIGINS {
        for drift in DRIFTS {
            for table in TABLES {
                cases.extend(TIMINGS.map(|timing| Case {
                    origin,
                    drift,
                    table,
                    timing,
                }));
            }
        }
    }
    cases.retain(|case| runner.filters.is_empty() || runner.filters.iter().any(|part| case.name().contains(part)));
    assert!(!cases.is_empty(), "a case is a part of ORIGIN/DRIFT/TABLE/TIMING");

    let run = async |sandbox: &Sandbox, case: &mut Case| {
        trial(sandbox, *case, runner.seed).await;
        println!("{}: passed", case.name());
    };
    runner.run(clusters(2, 2, 8), search::draw(cases).into_iter(), run, |case, text| {
        runner.report(&case.name(), &text)
    });
    runner.assert_no_findings();
}
