//! Draws a history, a backup and a mistake, and undoes the mistake. See `docs/internals/testing.md#restores`.

mod backup;
mod columns;
mod history;

use std::collections::BTreeSet;
use std::time::Instant;

use fixtures::rng::Rng;
use support::past::{self, Past};
use support::test_bed::{LIMIT, at_rest, lossless};
use support::{
    Cluster, ClusterOptions, CommandOutput, Host, Kind, ReadOnlyProbe, Sandbox, Writer, WriterOptions, Written,
    assert_nothing_lost, light_mysqld, missing, search, wait_for,
};

use self::backup::Backup;
use self::columns::Columns;
use crate::hosts::{catch_up, shell, with_units};
use crate::runner::{Runner, clusters};

/// What the full tier runs. The first has a gap in the primary's logs, and the second in those of both other members.
/// The last five have inexact backups.
const SAMPLE: &str = "dump/exact/update/gtid/discard/3/backup1,clone2,promote2 \
     gzip/text/update/gtid/rejoin/3/backup2,purge1,clone2 gzip+crlf+bom/exact/drop/time/rejoin/1/backup3,ddl,crash \
     files/exact,float/delete/gtid/discard/2/backup3,ddl pipe+crlf+warning/exact/drop/time/discard/old/backup1,ddl \
     gzip+hex/binary/delete/gtid/discard/pair/backup1 \
     dump/float/update/gtid/discard/3/backup1 dump+utf8/text/drop/gtid/discard/3/backup1 \
     dump+unlocked/integers/update/gtid/discard/3/backup1 dump+noroutines+notriggers/times/update/gtid/discard/3/backup2 \
     dump/float/update/gtid/rejoin/stock/backup1";

/// How many histories are drawn without `DRAW`.
const DEFAULT_DRAW: usize = 12;

/// The parts of a case's name.
#[derive(Clone, Copy)]
struct Case<'a> {
    backup: Backup<'a>,
    columns: Columns<'a>,
    mistake: &'a str,
    target: &'a str,
    ending: &'a str,
    /// A host's number, or `old` for the one that made the mistake, or `pair` for the replica in a cluster of two, or
    /// `stock` for db3 in a cluster without the clone plugin.
    host: &'a str,
    history: &'a str,
}

impl<'a> Case<'a> {
    fn parse(name: &'a str) -> Self {
        let [backup, columns, mistake, target, ending, host, history] = name.split('/').collect::<Vec<_>>()[..] else {
            panic!("a case is BACKUP/COLUMNS/MISTAKE/TARGET/ENDING/HOST/HISTORY");
        };
        Self {
            backup: Backup(backup),
            columns: Columns(columns),
            mistake,
            target,
            ending,
            host,
            history,
        }
    }

    /// Returns whether the backup must restore every value.
    fn is_exact(self) -> bool {
        self.backup.has("files") || !(self.backup.has_lossy_option() || self.columns.has("float"))
    }
}

fn draw(rng: &mut Rng) -> String {
    let choices: [&[&str]; 4] = [
        &["update", "delete", "drop"],
        &["gtid", "time"],
        &["rejoin", "discard", "discard"],
        &["1", "2", "3", "old"],
    ];
    let parts = choices.map(|values| values[rng.between(0, values.len() as u64) as usize]);
    [
        Backup::draw(rng),
        Columns::draw(rng),
        parts.join("/"),
        history::draw(rng),
    ]
    .join("/")
}

/// Returns the exact rows, the definitions and the accounts that the test has made.
async fn contents(host: &Host) -> BTreeSet<String> {
    let dump = "mysqldump --skip-comments --single-transaction --routines --set-gtid-purged=OFF --no-data";
    let lists = "SELECT User FROM mysql.user ORDER BY 1; SELECT EVENT_NAME FROM information_schema.EVENTS ORDER BY 1";
    let definitions = shell(host, &format!("{dump} --databases gen app legacy; mysql -e '{lists}'"));

    let mut contents = BTreeSet::from([definitions]);
    for schema in ["gen", "app", "legacy"] {
        contents.extend(past::all_rows(host, schema).await);
    }
    contents
}

async fn assert_has(host: &Host, expected: &BTreeSet<String>) {
    let found = contents(host).await;
    let differing: Vec<&String> = found.symmetric_difference(expected).take(4).collect();
    assert!(differing.is_empty(), "{} differs: {differing:.9000?}", host.name);
}

async fn restore(cluster: &Cluster, host: &Host, options: &str) -> CommandOutput {
    let line = format!("restore --defaults-file /dev/null {options}");
    let arguments: Vec<&str> = line.split_whitespace().collect();
    if !options.contains("--from - ") {
        return with_units(cluster, cluster.subcommand_within(&host.name, &arguments, LIMIT * 3)).await;
    }

    let pipe = format!("cat {}/../backup | \"$@\"", host.folder.display());
    cluster
        .wrapped_subcommand(&["sh", "-c", &pipe, "sh"], &host.name, &arguments)
        .await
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
    contents: BTreeSet<String>,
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
            past: Some(if case.host == "stock" { Past::Stock } else { Past::Data }),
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
    let goes_back = is_restored && case.ending == "discard" && may_discard(cluster, host, case, &expected).await;
    if goes_back {
        discard(cluster, host, writer, &expected).await;
    } else {
        if is_restored {
            rejoin(cluster, host, case).await;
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

    let primary = cluster.writable_host().await;
    at_rest(cluster, &primary.name).await;
    catch_up(&primary, cluster).await;
    let present = contents(&primary).await;
    for member in &cluster.hosts {
        assert_has(member, &present).await;
    }
    cluster.subcommand("db1", &["verify"]).await.expect_code(0);
    if goes_back { "gone back" } else { "rejoined" }
}

/// Runs the history and the mistake under writes.
async fn live_through(cluster: &Cluster, case: Case<'_>) -> Expected {
    let db1 = cluster.host("db1");
    case.columns.create(db1).await;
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
            .execute(&[
                "SET sql_mode = ''",
                &case.columns.insert("orders", index),
                &case.columns.insert("busy", index),
            ])
            .await;
        writer.wait_for_acknowledged(3).await;
    }

    let primary = cluster.writable_host().await;
    let paused = writer.pause_between_writes().await;
    let mut expected = Expected {
        contents: contents(&primary).await,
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
    case.columns.write_later(&primary).await;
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
        case.mistake == "drop" || first["rows"] == 4 + case.history.split(',').count(),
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
        "stock" => history::replica(cluster, "3").await,
        "old" => {
            let old = cluster.writable_host().await;
            history::apply(cluster, 0, "promote1", case.backup).await;
            cluster.host(&old.name)
        }
        number => history::replica(cluster, number).await,
    }
}

/// Returns whether the host is at the target. Otherwise the logs have a gap, and nothing has changed.
async fn bring_to_target(cluster: &Cluster, host: &Host, case: Case<'_>, expected: &Expected) -> bool {
    let mut options = format!("--before {}", expected.target);
    let backup: String = if case.backup.has("files") {
        replace_files(cluster, host).await;
        host.value("SELECT @@global.gtid_executed").await
    } else {
        if case.backup.has("pipe") {
            options = format!("--from - {options}");
        } else {
            options += &format!(" --from {}/../backup", host.folder.display());
        }
        shell(
            host,
            "zcat -f ../backup | tr -d '\\r\\n' | grep -ao 'GTID_PURGED=[^;]*' | cut -d \"'\" -f 4",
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

    // What is missing from a dump is found before hours of loading it. The operator wants the rows anyway.
    let lacks_objects = ["noroutines", "noevents", "notriggers"]
        .iter()
        .any(|part| case.backup.has(part));
    if has_logs && lacks_objects {
        let refusal = restore(cluster, host, &options).await.expect_code(5).stderr;
        assert!(refusal.contains("neither the backup nor the logs create"), "{refusal}");
        options += " --allow-data-loss";
    }

    let state = async || {
        let server = shell(
            host,
            "mysqldump --skip-comments --set-gtid-purged=OFF gen; mysql -e 'SELECT @@gtid_purged'",
        );
        (server, cluster.tree.get("control/maintenance").await)
    };
    let primary = cluster.writable_host().await;
    if !case.backup.has("files") {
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

    let mut output = restore(cluster, host, &options).await;
    if case.backup.has("unlocked") && output.code == 1 {
        assert!(output.stderr.contains("without --single-transaction"), "{output:?}");
        output = restore(cluster, host, &format!("{options} --allow-data-loss")).await;
    }

    let stderr = output.expect_code(0).stderr;
    if case.is_exact() {
        assert_has(host, &expected.contents).await;
    } else if case.columns.has("float") {
        assert!(stderr.contains("gen.untouched"), "{stderr}");
    }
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

async fn rejoin(cluster: &Cluster, host: &Host, case: Case<'_>) {
    let identity = async || {
        host.value::<String>("SELECT CONCAT(@@server_uuid, @@server_id, @@event_scheduler)")
            .await
    };
    let before = identity().await;
    let output = restore(cluster, host, "--rejoin").await.expect_code(0);
    if case.is_exact() {
        assert_eq!(
            identity().await,
            before,
            "a good backup needs no clone: {}",
            output.stdout
        );
    }
}

/// Returns whether `--discard-later-writes` accepts the restored data. It must refuse it if a value is wrong.
async fn may_discard(cluster: &Cluster, host: &Host, case: Case<'_>, expected: &Expected) -> bool {
    let plan = restore(cluster, host, "--discard-later-writes --allow-degraded --dry-run").await;
    if plan.code == 0 || case.is_exact() {
        assert_has(host, &expected.contents).await;

        // Only a cascade or DDL may hide rows from the comparison.
        let plan = plan.expect_code(0).stdout;
        let unseen = plan.lines().find(|line| line.starts_with("NOT COMPARED"));
        let mut names = unseen
            .unwrap_or_default()
            .split([' ', ','])
            .filter(|word| word.contains("gen."));
        assert!(
            names.all(|name| name.starts_with("gen.child") || (case.mistake == "drop" && name.starts_with("gen.orders"))),
            "{plan}"
        );
        return true;
    }

    let refusal = restore(cluster, host, "--discard-later-writes --allow-degraded")
        .await
        .expect_code(5)
        .stderr;
    assert!(
        refusal.contains("does not have the data that the cluster had"),
        "{refusal}"
    );
    assert!(
        refusal.contains("Likely cause") || case.backup.has("notriggers"),
        "{refusal}"
    );
    println!("{refusal}");
    false
}

async fn discard(cluster: &Cluster, host: &Host, writer: Writer, expected: &Expected) {
    let plan = restore(cluster, host, "--discard-later-writes --allow-degraded --dry-run")
        .await
        .expect_code(0)
        .stdout;
    writer.wait_for_acknowledged(1).await;
    if plan.contains("restart mysqld") {
        // These servers have no supervisor.
        assert!(
            restore(cluster, host, "--discard-later-writes --allow-degraded")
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

    restore(cluster, host, "--discard-later-writes --allow-degraded")
        .await
        .expect_code(0);
    writer.wait_for_acknowledged(1).await;
    let mut written = writer.stop().await;
    let history = cluster.subcommand("db1", &["history", "--last", "1"]).await.stdout;
    assert!(
        history.contains("restored") && !history.contains("none known"),
        "{history}"
    );
    assert!(history.contains("requested by: "), "{history}");

    let gap = written
        .gap_before(&host.name, chosen)
        .expect("the role has moved")
        .length();
    let records = cluster
        .subcommand("db1", &["history", "--last", "1", "--json"])
        .await
        .json();
    let recorded_ms = records[0]["writes_stopped_ms"].as_f64().expect("the downtime is known");
    assert!(recorded_ms < chosen.elapsed().as_secs_f64() * 1000.0, "{records}");
    println!("writes stopped for {gap:.1?}; the history says {recorded_ms} ms");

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
    for member in &cluster.hosts {
        assert_has(member, &expected.contents).await;
    }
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
