//! Tests `crates/router/examples/java` with Debian's HikariCP, MariaDB Connector/J and Spring.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use support::test_bed::LIMIT;
use support::{Cluster, Kind, free, repository, run, wait_for};

use super::{count_rows, idle_cluster, switch_over, wait_for_rows};

/// Compiles the examples and `main` into `folder`, and returns the class path.
fn compile(folder: &Path, main: &str) -> String {
    let classpath = format!(
        "{}:{}/*",
        folder.display(),
        repository().join("target/servers/java").display()
    );
    let main = format!("tests/live/drains/{main}.java");
    let sources = [
        "crates/router/examples/java/RouterFollower.java",
        "crates/router/examples/java/ReadWriteDataSource.java",
        &main,
    ];
    let mut javac = Command::new("javac");
    let compiled = javac
        .current_dir(repository())
        .args(["-cp", &classpath, "-d"])
        .arg(folder)
        .args(sources)
        .status();
    assert!(
        compiled.is_ok_and(|status| status.success()),
        "javac failed; hint: run 'tests/servers java'"
    );
    classpath
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Switchovers(usize),
    Crash,
}

/// Runs `Load.java` through `event`. Returns its errors, and the rows that it wrote without knowing.
async fn load(cluster: &Cluster, classpath: &str, follows: bool, pool_size: u32, event: Event) -> (u64, u64) {
    let reads = free();
    let router = cluster.start_router(json!({"reads": format!("127.0.0.1:{reads}")}));
    wait_for("the router is up", LIMIT, async || router.ask("/status").await).await;
    let what = format!(
        "HikariCP with {pool_size} connections, {} RouterFollower",
        if follows { "with" } else { "without" }
    );
    let events = if follows {
        format!("http://127.0.0.1:{}/events", router.http)
    } else {
        "none".to_owned()
    };
    let stop = cluster.host("db1").folder.join(format!("stop-{reads}"));
    let (before, first_id) = (count_rows(cluster).await, u64::from(reads) << 32);
    let args = [
        router.port.to_string(),
        reads.to_string(),
        events,
        pool_size.to_string(),
        first_id.to_string(),
    ];
    let java = [
        "-Xmx128m",
        "-XX:+UseSerialGC",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        classpath,
        "Load",
    ];
    let args: Vec<&str> = java
        .into_iter()
        .chain(args.iter().map(String::as_str))
        .chain(stop.to_str())
        .collect();
    let program = cluster.start_program(&format!("java-{reads}"), Path::new("java"), &args);
    match event {
        Event::Switchovers(count) => switch_over(cluster, &what, count, 100).await,
        Event::Crash => {
            wait_for_rows(cluster, 100).await;
            cluster.host("db1").kill(Kind::Mysqld);
            let is_replaced = |topology: &Value| topology["primary"].as_str().is_some_and(|name| name != "db1");
            cluster.wait_for_topology("db1 is replaced", LIMIT, is_replaced).await;
            wait_for_rows(cluster, 100).await;
        }
    }
    std::fs::write(&stop, "").expect("the file can be written");
    let (committed, errors): (u64, u64) = wait_for("the application ends", LIMIT, async || {
        let log = program.log();
        let result = log
            .lines()
            .find_map(|line| line.strip_prefix("result ")?.split_once(' '));
        result
            .and_then(|(committed, errors)| committed.parse().ok().zip(errors.parse().ok()))
            .ok_or(log)
    })
    .await;
    println!("{what}: {event:?}, {committed} commits, {errors} errors");
    program
        .log()
        .lines()
        .filter(|line| line.starts_with("error "))
        .for_each(|line| println!("  {line:.250}"));
    assert!(!program.log().contains("Duplicate entry"), "a transaction was replayed");
    let unreported = (count_rows(cluster).await - before).checked_sub(committed);
    (errors, unreported.expect("no committed row is lost"))
}

#[test]
#[ignore = "needs servers"]
fn hikari_pool_sees_no_error_in_switchovers() {
    run("drain_java", async |sandbox| {
        let classpath = compile(sandbox.folder(), "Load");
        let cluster = idle_cluster(&sandbox).await;
        assert_eq!(
            load(&cluster, &classpath, true, 16, Event::Switchovers(20)).await,
            (0, 0)
        );
        // Threads are already waiting for a connection when the drain begins.
        assert_eq!(load(&cluster, &classpath, true, 4, Event::Switchovers(3)).await, (0, 0));
        let (errors, _) = load(&cluster, &classpath, false, 16, Event::Switchovers(3)).await;
        assert!(errors > 0, "the load does not show what RouterFollower prevents");
    });
}

#[test]
#[ignore = "needs servers"]
fn hikari_pool_reports_interrupted_transactions_after_a_crash() {
    run("drain_java_crash", async |sandbox| {
        let classpath = compile(sandbox.folder(), "Load");
        let cluster = idle_cluster(&sandbox).await;
        let (errors, unreported) = load(&cluster, &classpath, true, 16, Event::Crash).await;
        assert!(
            errors > 0 && unreported <= errors,
            "{errors} errors, {unreported} rows without a reported commit"
        );
    });
}

#[test]
#[ignore = "needs servers"]
fn hikari_pool_is_never_left_suspended() {
    let folder = tempfile::tempdir().expect("a directory can be created");
    let status = Command::new("java")
        .args(["-cp", &compile(folder.path(), "Suspension"), "Suspension"])
        .status();
    assert!(status.expect("java starts").success());
}
