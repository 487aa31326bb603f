//! What happens in the demo, step by step.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use test_support::test_bed::{LIMIT, at_rest};
use test_support::{
    Cluster, ClusterOptions, Host, Kind, ReadOnlyProbe, Sandbox, Writer, WriterOptions, missing, next_heartbeat,
    wait_for,
};

use super::live;
use super::report::{Mark, RoleChange};
use super::screen::Screen;
use super::session::Session;

/// Writes between two steps: some two seconds at the client's pace.
const WRITES_BETWEEN_STEPS: usize = 400;

/// A guarantee and whether it held.
pub(crate) struct Verdict {
    what: String,
    held: bool,
}

/// The results of all checks.
#[derive(Default)]
pub(crate) struct Verdicts(Vec<Verdict>);

impl Verdicts {
    fn add(&mut self, what: impl Into<String>, held: bool) {
        self.0.push(Verdict {
            what: what.into(),
            held,
        });
    }

    /// Whether everything held.
    pub(crate) fn all_held(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|verdict| verdict.held)
    }

    /// Formats one line per check.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        for verdict in &self.0 {
            let status = if verdict.held { "ok    " } else { "FAILED" };
            text.push_str(&format!("  {status}  {}\n", verdict.what));
        }
        text
    }
}

/// Starts three hosts with db1 as the primary. Does not start the agents.
pub(crate) async fn set_up(screen: &Screen, sandbox: &Sandbox) -> Cluster {
    let kind = if sandbox.can_partition() {
        "network namespaces"
    } else {
        "loopback addresses"
    };
    screen.say(&format!(
        "starting three hosts ({kind}), each with mysqld and a ZooKeeper server"
    ));

    let options = ClusterOptions {
        name: "demo".into(),
        ..ClusterOptions::default()
    };
    let options = options
        .set("db1", "zone", "a")
        .set("db2", "zone", "b")
        .set("db3", "zone", "c")
        .set("*", "failover.durability", "lossless");
    let cluster = Cluster::start(sandbox, options).await;

    for host in &cluster.hosts {
        let role = if host.name == "db1" {
            "primary"
        } else {
            "replica of db1"
        };
        screen.say(&format!(
            "  {}  {:<12}  MySQL {}, {role}",
            host.name,
            host.address.to_string(),
            version(host).await
        ));
    }
    cluster
}

async fn version(host: &Host) -> String {
    host.value("SELECT VERSION()").await
}

/// Runs the demo and returns the results.
pub(crate) async fn play(screen: &Screen, cluster: &Cluster) -> Verdicts {
    let writer = OnceLock::new();
    let mut verdicts = Verdicts::default();
    let probe = tokio::select! {
        probe = run_role_changes(screen, cluster, &writer, &mut verdicts) => probe,
        () = live::show(screen, cluster, &writer) => unreachable!("the table is drawn until it is dropped"),
    };

    screen.leave_table();
    run_final_checks(cluster, writer, probe, &mut verdicts).await;
    verdicts
}

/// Runs the adoption, failover, rejoin and switchover. Starts the client in `writer`, and returns the running probe.
async fn run_role_changes(
    screen: &Screen,
    cluster: &Cluster,
    writer: &OnceLock<Writer>,
    verdicts: &mut Verdicts,
) -> ReadOnlyProbe {
    screen.say("starting an agent on every host");
    cluster.start_agents();
    at_rest(cluster, "db1").await;
    screen.say("the agents adopted the replica set: db1 is the primary, db2 and db3 are replicas");

    let probe = ReadOnlyProbe::start(cluster);
    let writer = writer.get_or_init(|| Writer::start(cluster, WriterOptions::default()));
    screen.say("a client writes 200 rows/s; a probe checks every 10 ms which servers are writable");
    writer.wait_for_acknowledged(WRITES_BETWEEN_STEPS).await;

    let primary = failover(screen, cluster, writer, verdicts).await;
    rejoin_old_primary(screen, cluster, &primary, verdicts).await;
    writer.wait_for_acknowledged(WRITES_BETWEEN_STEPS).await;
    switch_back(screen, cluster, writer, &primary, verdicts).await;
    probe
}

/// Kills the primary's mysqld and returns the new primary's name.
async fn failover(screen: &Screen, cluster: &Cluster, writer: &Writer, verdicts: &mut Verdicts) -> String {
    let before = Instant::now();
    // Let a few writes through, so that the gap starts inside the measured period.
    writer.wait_for_acknowledged(20).await;

    // Kill between the commits of both the client and the agent. A commit that waits for its ack could become an errant
    // transaction. That violates no guarantee, but blocks the rejoin, because the demo has no `prestart` to rewind it.
    next_heartbeat(cluster.host("db1")).await;
    let paused = writer.pause_between_writes().await;
    let begin = Mark::now();
    cluster.host("db1").kill(Kind::Mysqld);
    drop(paused);
    screen.say("kill -9 of mysqld on db1, the primary (between two commits)");

    let topology = cluster
        .wait_for_topology("another server is writable", LIMIT, |topology| {
            topology["primary"].is_string() && topology["primary"] != "db1"
        })
        .await;
    let primary = topology["primary"].as_str().unwrap_or_default().to_owned();
    screen.say(&format!("{primary} is writable"));
    writer.wait_for_acknowledged(WRITES_BETWEEN_STEPS).await;

    let report = ReportInputs {
        screen,
        cluster,
        writer,
        title: "failover",
        trigger: "the kill",
        begin,
        before,
    };
    report.show(&topology, verdicts).await;
    primary
}

/// Restarts the old primary, and checks that it rejoins as a read-only replica.
async fn rejoin_old_primary(screen: &Screen, cluster: &Cluster, primary: &str, verdicts: &mut Verdicts) {
    screen.say("restarting mysqld on db1");
    cluster.start_mysqld("db1").await;
    at_rest(cluster, primary).await;
    cluster.wait_for_replica("db1", primary).await;

    let read_only = cluster.host("db1").is_writable().await == Ok(false);
    screen.say(&format!("db1 rejoined as a read-only replica of {primary}"));
    verdicts.add(
        format!("the old primary db1 is read-only and replicates from {primary}"),
        read_only,
    );
}

/// Switches over to db1, and checks that a session through the router survives.
async fn switch_back(screen: &Screen, cluster: &Cluster, writer: &Writer, primary: &str, verdicts: &mut Verdicts) {
    let mut session = Session::open(cluster).await;
    let server_before = session
        .execute()
        .await
        .unwrap_or_else(|error| panic!("the prepared statement failed: {error}"));
    screen.say(&format!(
        "a client connects through the router (keep_sessions); its prepared statement runs on {server_before}"
    ));

    let before = Instant::now();
    writer.wait_for_acknowledged(20).await;
    screen.say("switchover: mysql-ha-agent promote db1");
    let begin = Mark::now();
    let answer = cluster.subcommand(primary, &["promote", "db1"]).await;
    let output = format!("{}{}", answer.stdout, answer.stderr);
    screen.say(&format!("exit code {}: {}", answer.code, output.trim()));
    verdicts.add("promote exited with code 0", answer.code == 0);
    if answer.code != 0 {
        return;
    }

    let server_after = session.execute().await;
    match &server_after {
        Ok(server) => screen.say(&format!(
            "the same connection and prepared statement now run on {server}"
        )),
        Err(error) => screen.say(&format!("the prepared statement failed: {error}")),
    }
    let survived = server_before == primary && server_after.is_ok_and(|server| server == "db1");
    verdicts.add(
        "switchover: a connection through the router and its prepared statement survived",
        survived,
    );

    at_rest(cluster, "db1").await;
    writer.wait_for_acknowledged(WRITES_BETWEEN_STEPS).await;
    let topology = cluster
        .wait_for_topology("db1 is writable", LIMIT, |topology| topology["primary"] == "db1")
        .await;

    let report = ReportInputs {
        screen,
        cluster,
        writer,
        title: "switchover",
        trigger: "the command",
        begin,
        before,
    };
    report.show(&topology, verdicts).await;
}

/// The inputs for a role change report.
struct ReportInputs<'a> {
    screen: &'a Screen,
    cluster: &'a Cluster,
    writer: &'a Writer,
    title: &'a str,
    trigger: &'a str,
    begin: Mark,
    /// A time shortly before the old primary's last writes.
    before: Instant,
}

impl ReportInputs<'_> {
    /// Prints the timeline of the change that `topology` shows, and checks that no acknowledged write was lost.
    async fn show(&self, topology: &Value, verdicts: &mut Verdicts) {
        let primary = topology["primary"].as_str().unwrap_or_default();
        let record = self.record(topology["epoch"].as_u64().unwrap_or_default()).await;

        // Collect the acknowledged ids before querying, so that a concurrent write cannot count as lost.
        let written = self.writer.so_far();
        let acknowledged = written.acknowledged_ids();
        let lost = count_missing(self.cluster, primary, &acknowledged).await;

        let longest = written.longest_gap_since(self.before);
        let change = RoleChange {
            trigger: self.trigger,
            begin: self.begin,
            record: &record,
            gap: written.gap_before(primary, self.before).unwrap_or(longest),
            longest,
            acknowledged: acknowledged.len(),
            lost,
        };
        self.screen.print(&change.text());
        self.screen.print("\n");

        verdicts.add(
            format!(
                "{}: no acknowledged write lost ({lost} of {})",
                self.title,
                acknowledged.len()
            ),
            lost == 0,
        );
    }

    /// Waits for an epoch's history record, which is written shortly after `topology`.
    async fn record(&self, epoch: u64) -> Value {
        wait_for(&format!("history/{epoch} is written"), LIMIT, async || {
            self.cluster
                .tree
                .get(&format!("history/{epoch}"))
                .await?
                .ok_or_else(|| "no such znode".to_owned())
        })
        .await
    }
}

/// Returns how many of the acknowledged writes the server of `host` lacks.
async fn count_missing(cluster: &Cluster, host: &str, acknowledged: &BTreeSet<u64>) -> usize {
    missing(cluster.host(host), acknowledged)
        .await
        .unwrap_or_else(|failure| panic!("{failure}"))
        .len()
}

/// Stops the client and the probe, and runs the final checks.
async fn run_final_checks(cluster: &Cluster, writer: OnceLock<Writer>, probe: ReadOnlyProbe, verdicts: &mut Verdicts) {
    let Some(writer) = writer.into_inner() else {
        panic!("the client was never started")
    };
    let acknowledged = writer.stop().await.acknowledged_ids();
    let probed = probe.stop().await;

    let answers: usize = cluster.hosts.iter().map(|host| probed.answers(&host.name)).sum();
    let all_answered = cluster.hosts.iter().all(|host| probed.answers(&host.name) > 0);
    let what = match probed.overlap() {
        None => format!("at most one writable server ({answers} probes)"),
        Some((one, other, _)) => format!("split brain: {one} and {other} were writable at the same time"),
    };
    verdicts.add(what, probed.overlap().is_none() && all_answered);

    for host in &cluster.hosts {
        let lost = missing_after_catch_up(cluster, &host.name, &acknowledged).await;
        verdicts.add(
            format!("{} has all {} acknowledged writes", host.name, acknowledged.len()),
            lost == 0,
        );
    }
}

/// Waits for a server to catch up, and returns how many acknowledged writes it still lacks.
async fn missing_after_catch_up(cluster: &Cluster, host: &str, acknowledged: &BTreeSet<u64>) -> usize {
    let since = Instant::now();
    loop {
        let lost = count_missing(cluster, host, acknowledged).await;
        if lost == 0 || since.elapsed() > LIMIT {
            return lost;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
