//! Change data capture through the router, with Debezium and the settings of `docs/guides/change-data-capture.md`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use support::test_bed::{LIMIT, TestBed, at_rest, lossless};
use support::{Cluster, Kind, Program, Router, WriterOptions, free, repository, run, wait_for};

use super::rewinds::dies_with_commits_in_flight;

/// What the guide guarantees.
const RESUMES_WITHIN: Duration = Duration::from_secs(15);

fn guide(language: &str) -> String {
    let page = std::fs::read_to_string(repository().join("docs/guides/change-data-capture.md")).expect("it exists");
    let (_, block) = page
        .split_once(&format!("```{language}\n"))
        .expect("the guide has such a block");
    block.split_once("```").expect("the block ends").0.to_owned()
}

async fn create_account(cluster: &Cluster) {
    let sql = guide("mysql");
    cluster
        .host("db1")
        .execute(&Vec::from_iter(sql.split_terminator(";\n")))
        .await;
}

fn start_debezium(cluster: &Cluster, folder: &Path, port: u16) -> Program {
    let (file, state) = (folder.join("debezium.properties"), folder.display());
    // Kafka Connect would supply these.
    let engine = format!(
        "name=feed\noffset.storage=org.apache.kafka.connect.storage.FileOffsetBackingStore\n\
         offset.storage.file.filename={state}/offsets\nbootstrap.servers=unused:9092\n\
         schema.history.internal=io.debezium.storage.file.history.FileSchemaHistory\n\
         schema.history.internal.file.filename={state}/history\n"
    );
    let settings = guide("properties")
        .replace("6448", &port.to_string())
        .replace("shop", "app");
    std::fs::write(&file, engine + &settings).expect("the file can be written");
    let [jars, source] = ["target/servers/debezium/*", "tests/live/changes/Feed.java"].map(|it| repository().join(it));
    let [jars, source, file] = [&jars, &source, &file].map(|path| path.to_str().expect("the path is UTF-8"));
    let args = [
        "-Xmx256m",
        "-XX:+UseSerialGC",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        jars,
        source,
        file,
    ];
    cluster.start_program("debezium", Path::new("java"), &args)
}

fn delivered(feed: &Program) -> BTreeSet<u64> {
    feed.log()
        .lines()
        .filter_map(|line| line.strip_prefix("row ")?.parse().ok())
        .collect()
}

/// Waits until the feed has every write that is acknowledged by now, and some more.
async fn catches_up(bed: &TestBed, feed: &Program, what: &str) -> Duration {
    let since = Instant::now();
    bed.writer.wait_for_acknowledged(10).await;
    let wanted = bed.writer.so_far().acknowledged_ids();
    wait_for(&format!("the feed catches up after {what}"), LIMIT, async || {
        let missing = wanted.difference(&delivered(feed)).count();
        if missing == 0 {
            Ok(())
        } else {
            Err(format!("{missing} rows are missing"))
        }
    })
    .await;
    println!("{what}: the feed has caught up after {:.1?}", since.elapsed());
    since.elapsed()
}

/// Returns the server that the feed reads.
async fn source(cluster: &Cluster) -> String {
    wait_for("one server streams to the feed", LIMIT, async || {
        let streams =
            "SELECT ID FROM performance_schema.processlist WHERE USER = 'debezium' AND COMMAND LIKE 'Binlog%'";
        let mut names = Vec::new();
        for host in &cluster.hosts {
            names.extend(host.query::<u64>(streams).await.first().map(|_| host.name.clone()));
        }
        if names.len() == 1 {
            Ok(names.remove(0))
        } else {
            Err(format!("{names:?}"))
        }
    })
    .await
}

async fn start_router(cluster: &Cluster, port: u16) -> Router {
    let router = cluster.start_router(json!({"changes": format!("127.0.0.1:{port}"), "keep_sessions": true}));
    wait_for("the router is up", LIMIT, async || router.ask("/status").await).await;
    router
}

#[test]
#[ignore = "needs root"]
fn debezium_gets_exactly_the_rows_that_survive() {
    let installed = Command::new(repository().join("tests/servers"))
        .args(["java", "debezium"])
        .status();
    assert!(
        installed.is_ok_and(|status| status.success()),
        "'tests/servers java debezium' failed"
    );
    run("debezium", async |sandbox| {
        let cluster = Cluster::start(&sandbox, lossless().standalone().set("*", "failover.cooldown", "0s")).await;
        let bed = TestBed::with(
            cluster,
            WriterOptions {
                rate: Some(50),
                ..WriterOptions::default()
            },
        )
        .await;
        let (cluster, port) = (&bed.cluster, free());
        create_account(cluster).await;
        let mut router = start_router(cluster, port).await;
        let feed = start_debezium(cluster, sandbox.folder(), port);
        catches_up(&bed, &feed, "its start").await;
        let resumes = async |what: &str| assert!(catches_up(&bed, &feed, what).await < RESUMES_WITHIN, "{what}");

        let mut primary = "db1".to_owned();
        for promotes_source in [true, false, true] {
            let source = source(cluster).await;
            assert_ne!(source, primary);
            let mut names = cluster.hosts.iter().map(|host| host.name.clone());
            primary = names
                .find(|name| *name != primary && (*name == source) == promotes_source)
                .expect("three hosts");
            cluster
                .subcommand(&primary, &["promote", &primary])
                .await
                .expect_code(0);
            resumes(if promotes_source {
                "a switchover to its server"
            } else {
                "another switchover"
            })
            .await;
            at_rest(cluster, &primary).await;
        }
        for promotes_source in [true, false] {
            let source = source(cluster).await;
            for host in &cluster.hosts {
                host.reload_with(
                    "failover.priority",
                    if (host.name == source) == promotes_source {
                        200
                    } else {
                        100
                    },
                );
            }
            let next = dies_with_commits_in_flight(&bed, &primary).await;
            resumes(if next == source {
                "a failover to its server"
            } else {
                "another failover"
            })
            .await;
            cluster.subcommand(&primary, &["prestart"]).await.expect_code(0);
            cluster.start_mysqld(&primary).await;
            primary = next;
            at_rest(cluster, &primary).await;
        }
        // The only other replica is behind, for longer than Debezium and `route.wait` would wait by default.
        let promoted = source(cluster).await;
        let behind = cluster
            .hosts
            .iter()
            .find(|host| ![&primary, &promoted].contains(&&host.name))
            .expect("a third");
        cluster.host(&promoted).reload_with("failover.priority", 300);
        let lock = behind.hold("LOCK TABLES app.t READ").await;
        bed.writer.wait_for_acknowledged(50).await;
        cluster.host(&primary).kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from(&primary).await, promoted);
        tokio::time::sleep(Duration::from_secs(40)).await;
        drop(lock);
        resumes("a replica's backlog").await;
        cluster.subcommand(&primary, &["prestart"]).await.expect_code(0);
        cluster.start_mysqld(&primary).await;
        primary = promoted;
        at_rest(cluster, &primary).await;

        let lost = source(cluster).await;
        let other = cluster
            .hosts
            .iter()
            .find(|host| ![&primary, &lost].contains(&&host.name))
            .expect("a third");
        // It is behind the feed, but still offered for reads when the feed reconnects.
        let lock = other.hold("LOCK TABLES app.t READ").await;
        catches_up(&bed, &feed, "a lock on the other replica").await;
        cluster.host(&lost).kill(Kind::Mysqld);
        tokio::time::sleep(Duration::from_secs(7)).await;
        drop(lock);
        resumes("the loss of its server while the other was behind").await;
        cluster.start_mysqld(&lost).await;
        at_rest(cluster, &primary).await;
        let lost = source(cluster).await;
        cluster.host(&lost).kill(Kind::Mysqld);
        resumes("the loss of its server").await;
        cluster.start_mysqld(&lost).await;
        at_rest(cluster, &primary).await;
        drop(router);
        router = start_router(cluster, port).await;
        resumes("a killed router").await;

        let paused = bed.writer.pause_between_writes().await;
        let rows = BTreeSet::from_iter(cluster.host(&primary).query::<u64>("SELECT id FROM app.t").await);
        wait_for("the feed has had exactly the table's rows", LIMIT, async || {
            let differing = Vec::from_iter(rows.symmetric_difference(&delivered(&feed)).copied());
            if differing.is_empty() {
                Ok(())
            } else {
                Err(format!("{differing:?}"))
            }
        })
        .await;
        drop((paused, router));
        bed.end().await;
    });
}

#[test]
#[ignore = "needs servers"]
fn a_stream_on_the_write_port_is_reported_and_delays_no_switchover() {
    run("stream_on_write_port", async |sandbox| {
        // A switchover that waited out the drain would outlast its timeout.
        let options = lossless().standalone().set("*", "switchover.drain_timeout", "20s");
        let cluster = Cluster::start(&sandbox, options).await;
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        create_account(&cluster).await;
        let router = start_router(&cluster, free()).await;
        let (file, ..): (String, u64, String) = cluster.host("db1").query("SHOW BINARY LOGS").await.remove(0);
        let args = format!(
            "-R --stop-never -h127.0.0.1 -P{} -udebezium -pPASSWORD {file}",
            router.port
        );
        let program = repository().join("target/servers/bin/mysqlbinlog");
        let mut client = cluster.start_program("mysqlbinlog", &program, &Vec::from_iter(args.split(' ')));
        assert_eq!(source(&cluster).await, "db1");

        let report = cluster.subcommand("db1", &["check", "--json"]).await.json().to_string();
        assert!(
            report.contains("debezium@") && report.contains("route.changes"),
            "{report}"
        );
        cluster
            .subcommand("db2", &["promote", "db2", "--timeout", "10s"])
            .await
            .expect_code(0);
        let has_ended = async || if client.is_running() { Err(router.log()) } else { Ok(()) };
        wait_for("the stream ends", LIMIT, has_ended).await;
    });
}
