//! Draws a history, a backup and a mistake, and undoes the mistake. See `docs/internals/testing.md#restores`.

mod history;

use std::time::Instant;

use fixtures::rng::Rng;
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{
    Cluster, ClusterOptions, CommandOutput, Host, Kind, ReadOnlyProbe, Sandbox, Writer, WriterOptions, Written,
    assert_nothing_lost, light_mysqld, missing, search, wait_for,
};

use crate::hosts::{catch_up, shell, with_units};
use crate::runner::{Runner, clusters};

/// What the full tier runs. The first has a gap in the primary's logs, and the second in those of both other members.
const SAMPLE: &str = "dump/update/gtid/discard/3/backup1,clone2,promote2 gzip/update/gtid/rejoin/3/backup2,purge1,clone2 \
     gzip/drop/time/rejoin/1/backup3,ddl,crash files/delete/gtid/discard/2/backup3,ddl \
     dump/drop/time/discard/old/backup1,ddl gzip/delete/gtid/discard/pair/backup1";

/// How many histories are drawn without `DRAW`.
const DEFAULT_DRAW: usize = 12;

/// The parts of a case's name.
#[derive(Clone, Copy)]
struct Case<'a> {
    backup: &'a str,
    mistake: &'a str,
    target: &'a str,
    ending: &'a str,
    /// A host's number, or `old` for the one that made the mistake, or `pair` for the replica in a cluster of two.
    host: &'a str,
    history: &'a str,
}

impl<'a> Case<'a> {
    fn parse(name: &'a str) -> Self {
        let [backup, mistake, target, ending, host, history] = name.split('/').collect::<Vec<_>>()[..] else {
            panic!("a case is BACKUP/MISTAKE/TARGET/ENDING/HOST/HISTORY");
        };
        Self {
            backup,
            mistake,
            target,
            ending,
            host,
            history,
        }
    }
}

fn draw(rng: &mut Rng) -> String {
    let choices: [&[&str]; 5] = [
        &["dump", "gzip", "files"],
        &["update", "delete", "drop"],
        &["gtid", "time"],
        &["rejoin", "discard"],
        &["1", "2", "3", "old"],
    ];
    let parts = choices.map(|values| values[rng.between(0, values.len() as u64) as usize]);
    format!("{}/{}", parts.join("/"), history::draw(rng))
}

/// Returns the rows, the definitions and the accounts that the test has made.
fn contents(host: &Host) -> String {
    let dump = "mysqldump --skip-comments --single-transaction --routines --set-gtid-purged=OFF --databases gen app";
    let lists = "SELECT User FROM mysql.user ORDER BY 1; SELECT EVENT_NAME FROM information_schema.EVENTS ORDER BY 1";
    shell(host, &format!("{dump}; mysql -e '{lists}'"))
}

async fn restore(cluster: &Cluster, host: &Host, options: &str) -> CommandOutput {
    let line = format!("restore --defaults-file /dev/null {options}");
    let arguments: Vec<&str> = line.split_whitespace().collect();
    with_units(cluster, cluster.subcommand_within(&host.name, &arguments, LIMIT * 3)).await
}

fn start_writer(cluster: &Cluster) -> Writer {
    Writer::start(
        cluster,
        WriterOptions {
            workers: 2,
            rate: Some(20),
            ..WriterOptions::default()
        },
    )
}

/// The moment before the mistake.
struct Expected {
    contents: String,
    written: Written,
    /// The value of `--before`.
    target: String,
}

async fn work(sandbox: &Sandbox, case: Case<'_>) -> &'static str {
    let options = lossless().standalone().long_lease().set("*", "failover.cooldown", "0s");
    let options = options
        .set("*", "route.drain", "100ms")
        .set("*", "degrade.allow_times", 5);
    let hosts = if case.host == "pair" { 2 } else { 3 };
    let cluster = &Cluster::start(
        sandbox,
        ClusterOptions {
            hosts,
            mysqld: light_mysqld(),
            ..options
        },
    )
    .await;
    cluster.start_agents();
    at_rest(cluster, "db1").await;

    let expected = live_through(cluster, case).await;
    let host = choose_host(cluster, case).await;
    let probe = ReadOnlyProbe::every(cluster, std::time::Duration::from_millis(200));
    let writer = start_writer(cluster);

    let is_restored = bring_to_target(cluster, host, case, &expected).await;
    if is_restored && case.ending == "discard" {
        discard(cluster, host, writer, &expected).await;
    } else {
        if is_restored {
            rejoin(cluster, host).await;
        }
        writer.wait_for_acknowledged(1).await;
        let written = writer.stop().await;
        assert_eq!(written.first_error(), None);
        assert_nothing_lost(cluster, &written).await;
    }

    probe.stop().await.assert_one_writer();
    if !is_restored {
        return "refused";
    }
    at_rest(cluster, &cluster.writable_host().await.name).await;
    cluster.subcommand("db1", &["verify"]).await.expect_code(0);
    "restored"
}

/// Runs the history and the mistake under writes.
async fn live_through(cluster: &Cluster, case: Case<'_>) -> Expected {
    let db1 = cluster.host("db1");
    db1.execute(&[
        "CREATE SCHEMA gen",
        "CREATE TABLE gen.orders (id INT PRIMARY KEY, total INT)",
    ])
    .await;
    history::define_objects(db1, 0).await;
    catch_up(db1, cluster).await;

    let writer = start_writer(cluster);
    for (index, event) in (1..).zip(case.history.split(',')) {
        let applied = history::apply(cluster, index, event, case.backup);
        if event.starts_with("clone") {
            with_units(cluster, applied).await
        } else {
            applied.await
        }
        cluster
            .writable_host()
            .await
            .execute(&[&format!("INSERT INTO gen.orders VALUES ({index}, 7)")])
            .await;
        writer.wait_for_acknowledged(3).await;
    }

    let primary = cluster.writable_host().await;
    let paused = writer.pause_between_writes().await;
    let mut expected = Expected {
        contents: contents(&primary),
        written: writer.so_far(),
        target: jiff::Timestamp::now().to_string(),
    };
    let mistake = match case.mistake {
        "update" => "UPDATE gen.orders SET total = 0",
        "delete" => "DELETE FROM gen.orders",
        _ => "DROP TABLE gen.orders",
    };
    primary.execute(&[mistake]).await;
    drop(paused);

    history::define_objects(&primary, 99).await;
    writer.wait_for_acknowledged(3).await;
    writer.stop().await;

    let found = restore(
        cluster,
        db1,
        &format!("--find gen.orders --since {} --json", expected.target),
    )
    .await
    .json();
    let first = &found["transactions"][0];
    assert!(
        found["total"] == 1 && first["kinds"][0] == case.mistake.to_uppercase(),
        "{found}"
    );
    assert!(
        case.mistake == "drop" || first["rows"] == case.history.split(',').count(),
        "{found}"
    );
    if case.target == "gtid" {
        first["gtid"]
            .as_str()
            .expect("it has a GTID")
            .clone_into(&mut expected.target);
    }
    expected
}

async fn choose_host<'a>(cluster: &'a Cluster, case: Case<'_>) -> &'a Host {
    match case.host {
        "pair" => history::replica(cluster, "2").await,
        "old" => {
            let old = cluster.writable_host().await;
            history::apply(cluster, 0, "promote1", "").await;
            cluster.host(&old.name)
        }
        number => history::replica(cluster, number).await,
    }
}

/// Returns whether the host has the expected data. Otherwise the logs have a gap, and nothing has changed.
async fn bring_to_target(cluster: &Cluster, host: &Host, case: Case<'_>, expected: &Expected) -> bool {
    let mut options = format!("--before {}", expected.target);
    let backup: String = if case.backup == "files" {
        replace_files(cluster, host).await;
        host.value("SELECT @@global.gtid_executed").await
    } else {
        options += &format!(" --from {}/../backup", host.folder.display());
        shell(
            host,
            "zcat -f ../backup | tr -d '\\n' | grep -ao 'GTID_PURGED=[^;]*' | cut -d \"'\" -f 4",
        )
    };
    if case.host == "pair" {
        assert!(
            restore(cluster, host, &options)
                .await
                .expect_code(5)
                .stderr
                .contains("--allow-degraded")
        );
        options += " --allow-degraded";
    }

    let mut has_logs = false;
    for other in cluster.hosts.iter().filter(|other| other.name != host.name) {
        has_logs |= other
            .value::<bool>(&format!("SELECT GTID_SUBSET(@@global.gtid_purged, '{backup}')"))
            .await;
    }

    let state = async || {
        let server = shell(
            host,
            "mysqldump --skip-comments --set-gtid-purged=OFF gen; mysql -e 'SELECT @@gtid_purged'",
        );
        (server, cluster.tree.get("control/maintenance").await)
    };
    let primary = cluster.writable_host().await;
    if case.backup != "files" {
        catch_up(&primary, cluster).await;
    }
    let before = state().await;
    restore(cluster, host, &format!("{options} --dry-run"))
        .await
        .expect_code(if has_logs { 0 } else { 5 });
    if !has_logs {
        assert!(
            restore(cluster, host, &options)
                .await
                .expect_code(5)
                .stderr
                .contains("binary logs")
        );
    }
    assert_eq!(state().await, before);
    if !has_logs {
        return false;
    }

    restore(cluster, host, &options).await.expect_code(0);
    assert_eq!(contents(host), expected.contents);
    assert_eq!(missing(host, &expected.written.acknowledged_ids()).await, Ok([].into()));
    assert!(
        cluster
            .subcommand("db1", &["status"])
            .await
            .stdout
            .contains("restore --rejoin")
    );
    true
}

async fn replace_files(cluster: &Cluster, host: &Host) {
    cluster
        .subcommand(&host.name, &["maintenance", "on"])
        .await
        .expect_code(0);
    host.stop(Kind::Mysqld).await;
    shell(
        host,
        "cp -a mysql/mysqld-auto.cnf mysql/*.pem ../backup; rm -r mysql; mv ../backup mysql",
    );
    cluster.start_mysqld(&host.name).await;
}

async fn rejoin(cluster: &Cluster, host: &Host) {
    let identity = async || {
        host.value::<String>("SELECT CONCAT(@@server_uuid, @@server_id, @@event_scheduler)")
            .await
    };
    let before = identity().await;
    let output = restore(cluster, host, "--rejoin").await.expect_code(0);
    assert_eq!(
        identity().await,
        before,
        "a good backup needs no clone: {}",
        output.stdout
    );
}

async fn discard(cluster: &Cluster, host: &Host, writer: Writer, expected: &Expected) {
    let plan = restore(cluster, host, "--discard-later-writes --dry-run")
        .await
        .expect_code(0)
        .stdout;
    writer.wait_for_acknowledged(1).await;
    if plan.contains("restart mysqld") {
        // These servers have no supervisor.
        assert!(
            restore(cluster, host, "--discard-later-writes")
                .await
                .expect_code(1)
                .stderr
                .contains("restart mysqld")
        );
        host.stop(Kind::Mysqld).await;
        cluster.start_mysqld(&host.name).await;
    }

    // The gap is measured from a write after this moment. The command can stop writes before the next one is due.
    let chosen = Instant::now();
    writer.wait_for_acknowledged(1).await;
    assert_eq!(writer.so_far().first_error(), None);

    restore(cluster, host, "--discard-later-writes").await.expect_code(0);
    writer.wait_for_acknowledged(1).await;
    let mut written = writer.stop().await;
    let history = cluster.subcommand("db1", &["history", "--last", "1"]).await.stdout;
    assert!(
        history.contains("restored") && !history.contains("none known"),
        "{history}"
    );
    println!(
        "writes stopped for {:.1?}",
        written
            .gap_before(&host.name, chosen)
            .expect("the role has moved")
            .length()
    );

    // Each write is in the archive or in the new data, and never in both.
    let archive = shell(
        host,
        "mysqlbinlog --verify-binlog-checksum --verbose state/discarded/*.binlog | grep -a '^### '",
    );
    let acknowledged = written.acknowledged_ids();
    let discarded = missing(host, &acknowledged).await.expect("the primary answers");
    for id in &acknowledged {
        let is_old = written.writes[id].host != host.name;
        assert_eq!(
            [discarded.contains(id), archive.contains(&format!("@1={id}\n"))],
            [is_old; 2],
            "write {id}"
        );
    }
    assert!(archive.contains("`gen`.`t99`"), "a compressed transaction is saved too");
    written.writes.retain(|_, write| write.host == host.name);
    assert_nothing_lost(cluster, &written).await;

    host.execute(&[&format!(
        "DELETE FROM app.t WHERE id >= {}",
        written.writes.keys().min().expect("it has written")
    )])
    .await;
    catch_up(host, cluster).await;
    cluster
        .hosts
        .iter()
        .for_each(|member| assert_eq!(contents(member), expected.contents, "{}", member.name));
    wait_for("the events run", LIMIT, async || {
        let sql = "SELECT MIN(STATUS = 'ENABLED') AND @@event_scheduler = 'ON' FROM information_schema.EVENTS";
        host.value::<bool>(sql).await.ok_or_else(String::new)
    })
    .await;
}

#[test]
#[ignore = "needs root"]
fn a_restore_has_exactly_the_writes_before_the_mistake() {
    let runner = &Runner::new("restore", SAMPLE);
    let mut cases = runner.filters.clone();
    if cases.is_empty() {
        let mut rng = Rng::new(runner.seed);
        cases.extend((0..search::draw_size().unwrap_or(DEFAULT_DRAW)).map(|_| draw(&mut rng)));
    }

    let run = async |sandbox: &Sandbox, name: &mut String| {
        let result = Box::pin(work(sandbox, Case::parse(name))).await;
        println!("{name}: {result}");
    };
    runner.run(clusters(1, 2, 8), cases.into_iter(), run, |name, text| {
        runner.report(&name, &text)
    });
    runner.assert_no_findings();
}
