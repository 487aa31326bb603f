//! Partial faults under a steady stream of clients, with plain MySQL as the oracle. See
//! `docs/internals/testing.md#gray-failures`.

mod case;
mod injection;

use std::time::{Duration, Instant};

use case::{Case, Clients, Ending, Fault, Place, Policy};
use injection::Injection;
use mysql_async::Conn;
use rustix::process::Signal;
use serde_json::Value;
use support::test_bed::{LIMIT, at_rest, lossless, steady_state_published};
use support::{
    Cluster, ClusterOptions, Kind, Outcome, ReadOnlyProbe, Sandbox, Writer, Written, light_mysqld, missing, search,
    wait_for,
};
use tokio::time::sleep;

use crate::runner::{Runner, clusters};
use crate::{items, status};

/// What the full tier runs.
const SAMPLE: &str = "full-disk/replica/few/degrade/crash loss/primary/few/degrade/heal outage/all/few/block/heal \
     outage/all/pooled/degrade/heal hung-disk/all/pooled/block/heal slow-disk/primary/few/degrade/heal \
     connections/primary/few/block/crash";

const REQUESTS_PER_SECOND: u32 = 100;
const POOLED_CONNECTIONS: usize = 2000;

/// How much longer than without agents a gap may be, and how soon after the fault writes must resume.
const MARGIN: Duration = Duration::from_secs(5);

/// `status` is read once a second, this often, at the end of the fault.
const READINGS: u64 = 4;

/// Settings that are common in production, and that the other tests lack.
const PRODUCTION: [&str; 6] = [
    "--slow-query-log=ON",
    "--long-query-time=0.1",
    "--log-queries-not-using-indexes=ON",
    "--log-slow-admin-statements=ON",
    "--log-error-verbosity=3",
    "--replica-net-timeout=5",
];

fn options(sandbox: &Sandbox, case: Case) -> ClusterOptions {
    let mut options = ClusterOptions {
        mysqld: light_mysqld(),
        ..lossless().default_timing()
    };
    options.mysqld.extend(PRODUCTION.map(String::from));
    if case.clients == Clients::Pooled {
        // This process needs a file descriptor for each connection with which it fills up to six servers.
        let limit = if case.fault == Fault::Connections { 2200 } else { 5000 };
        options.mysqld.push(format!("--max-connections={limit}"));
    }

    match case.fault {
        Fault::SlowDisk => options
            .environment
            .push(("LD_PRELOAD".to_owned(), injection::build_slow_disk(sandbox))),
        Fault::FullDisk | Fault::HungDisk => options.small_disks = Some(400),
        _ => {}
    }
    options.ext4 = case.fault == Fault::HungDisk;

    // Only a member with its own account can be evicted. Half of the cases have to do without that.
    options.own_accounts = case.clients == Clients::Pooled;
    match case.policy {
        Policy::Degrade => options.set("*", "degrade.allow_times", 10),
        Policy::Block => options.set("*", "degrade.allow_times", 0),
    }
}

async fn start_managed(sandbox: &Sandbox, options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(sandbox, options).await;
    injection::allocate_files(&cluster);
    cluster.start_agents();
    at_rest(&cluster, "db1").await;
    steady_state_published(&cluster, "db1", &["db2", "db3"]).await;
    cluster
}

/// Starts semi-sync without agents. It waits for a replica as long as the agents would.
async fn start_plain(sandbox: &Sandbox, options: ClusterOptions, policy: Policy) -> Cluster {
    let options = ClusterOptions {
        name: "plain".to_owned(),
        semi_sync: true,
        ..options.standalone()
    };
    let cluster = Cluster::start(sandbox, options).await;
    injection::allocate_files(&cluster);
    if policy == Policy::Degrade {
        cluster
            .host("db1")
            .execute(&["SET GLOBAL rpl_semi_sync_source_timeout = 20000"])
            .await;
    }
    cluster
}

/// A cluster's clients.
struct Load {
    writer: Writer,
    _pool: Vec<Conn>,
}

impl Load {
    async fn start(cluster: &Cluster, clients: Clients) -> Self {
        let mut pool = Vec::new();
        while clients == Clients::Pooled && pool.len() < POOLED_CONNECTIONS {
            pool.push(
                wait_for("a client connects", LIMIT, async || {
                    cluster.host("db1").connect(true).await
                })
                .await,
            );
        }

        let writer = Writer::arriving(cluster, REQUESTS_PER_SECOND);
        writer.wait_for_acknowledged(100).await;
        Self { writer, _pool: pool }
    }
}

/// What the clients and the operator have seen of a fault that ended.
struct Observed {
    readings: Vec<Value>,
    /// Whether the first primary was still running when the fault ended.
    has_survived: bool,
    longest_gap: Duration,
    /// How long ZooKeeper's own election has outlasted the fault.
    without_zookeeper: Duration,
    /// The time from the fault's end to the end of the last gap.
    resumed_after: Duration,
}

/// Waits for the length of the fault, and returns the last readings of `status`.
async fn endure(cluster: &Cluster, case: Case) -> Vec<Value> {
    sleep(case.length() - Duration::from_secs(READINGS)).await;

    let mut readings = Vec::new();
    for _ in 0..READINGS {
        sleep(Duration::from_secs(1)).await;
        readings.push(status([&**cluster.host("db3")].into_iter()).await);
    }
    readings
}

async fn observe(cluster: &Cluster, load: &Load, case: Case) -> Observed {
    let before = Instant::now();
    load.writer.wait_for_acknowledged(5).await;
    let injection = Injection::begin(cluster, case).await;
    let readings = endure(cluster, case).await;
    let has_survived = cluster.host("db1").is_running(Kind::Mysqld);
    injection.end();

    // A primary that has lost its lease cannot know that it is the only writer until ZooKeeper has a leader again.
    let healed = Instant::now();
    if case.place == Place::All {
        cluster.wait_for_ensemble().await;
    }
    let ended = Instant::now();

    // A few writes can succeed before a fence or an election that the fault has caused.
    sleep(MARGIN + Duration::from_secs(3)).await;
    let written = load.writer.so_far();
    let last_gap = written
        .gaps_since(before)
        .into_iter()
        .rfind(|gap| gap.length() > Duration::from_secs(1));
    Observed {
        readings,
        has_survived,
        longest_gap: written.longest_gap_since(before).length(),
        without_zookeeper: ended - healed,
        resumed_after: last_gap.map_or(Duration::ZERO, |gap| gap.to.saturating_duration_since(ended)),
    }
}

/// Checks that every reading names a fault that clients notice, or that takes a replica out of service.
fn check_status(case: Case, readings: &[Value], findings: &mut Vec<String>) {
    for reading in readings {
        let is_on_replica =
            case.place == Place::Replica || (case.place == Place::Primary && reading["primary"] != "db1");
        if is_on_replica && matches!(case.fault, Fault::Loss | Fault::Delay | Fault::SlowDisk) {
            continue;
        }

        let is_named = reading["healthy"] == false || (is_on_replica && items(reading, "warnings").next().is_some());
        if reading.is_null() {
            findings.push("db3 has not answered a request for its status".to_owned());
            return;
        }
        if !is_named {
            findings.push(format!(
                "status names no fault; its warnings are {}",
                reading["warnings"]
            ));
            return;
        }
    }
}

/// Checks that the primary has every acknowledged write, and that no server was killed in vain.
async fn check_servers(cluster: &Cluster, written: &Written, findings: &mut Vec<String>) {
    let last = written
        .writes
        .values()
        .rfind(|write| matches!(write.outcome, Outcome::Acknowledged(_)));
    let primary = cluster.host(&last.expect("writes were acknowledged before the fault").host);
    for host in &cluster.hosts {
        let was_replaced = host.name != primary.name && written.acknowledged_by(&host.name) > 0;
        if !host.is_running(Kind::Mysqld) && !was_replaced {
            findings.push(format!("mysqld on {} has ended without a successor", host.name));
        }
    }

    if findings.is_empty() {
        let acknowledged = written.acknowledged_ids();
        let lost = wait_for("the primary answers", LIMIT * 2, async || {
            missing(primary, &acknowledged).await
        })
        .await;
        assert!(
            lost.is_empty(),
            "{} acknowledged writes are not on {}",
            lost.len(),
            primary.name
        );
    }
}

/// Runs the fault with and without agents, and compares the two.
async fn heal(sandbox: &Sandbox, case: Case, findings: &mut Vec<String>) {
    let options = options(sandbox, case);
    let plain = start_plain(sandbox, options.clone(), case.policy).await;
    let plain_load = Load::start(&plain, case.clients).await;
    let managed = start_managed(sandbox, options).await;
    let load = Load::start(&managed, case.clients).await;
    let probe = ReadOnlyProbe::every(&managed, Duration::from_millis(50));

    let (ours, oracle) = tokio::join!(observe(&managed, &load, case), observe(&plain, &plain_load, case));
    let last = ours.readings.last().expect("status was read");
    println!(
        "{case}: longest gap {:.1?} (plain {:.1?}), resumed after {:.1?} (plain {:.1?}), ZooKeeper late by {:.1?}, \
         primary {}, problems {}",
        ours.longest_gap,
        oracle.longest_gap,
        ours.resumed_after,
        oracle.resumed_after,
        ours.without_zookeeper,
        last["primary"],
        last["problems"]
    );
    drop(plain_load);
    drop(plain);

    if ours.longest_gap > oracle.longest_gap + MARGIN + ours.without_zookeeper {
        findings.push(format!(
            "a gap of {:.1?}, against {:.1?} without agents",
            ours.longest_gap, oracle.longest_gap
        ));
    }
    // MySQL looks for free space only once a minute.
    let waits_for_mysql = case.fault == Fault::FullDisk && case.place == Place::All;
    if ours.resumed_after > MARGIN && !waits_for_mysql {
        findings.push(format!(
            "writes resumed {:.1?} after the fault, or later",
            ours.resumed_after
        ));
    }

    // The failover that follows would hide such a kill from the last check.
    let stalls_all =
        case.place == Place::All && matches!(case.fault, Fault::Outage | Fault::HungDisk | Fault::FullDisk);
    if stalls_all && !ours.has_survived {
        findings.push("the primary was killed, although no other server could be promoted".to_owned());
    }

    check_status(case, &ours.readings, findings);
    probe.stop().await.assert_one_writer();
    check_servers(&managed, &load.writer.stop().await, findings).await;
}

/// Returns whether a reading of `status` says that a failover would be slow.
fn has_warned_of_backlog(reading: &Value) -> bool {
    items(reading, "warnings").any(|warning| warning.to_string().contains("to apply their backlog"))
}

/// Crashes the primary during the fault, if `status` says that a failover is ready.
async fn crash(sandbox: &Sandbox, case: Case, findings: &mut Vec<String>) {
    let cluster = start_managed(sandbox, options(sandbox, case)).await;
    let load = Load::start(&cluster, case.clients).await;
    let probe = ReadOnlyProbe::every(&cluster, Duration::from_millis(50));

    let injection = Injection::begin(&cluster, case).await;
    let readings = endure(&cluster, case).await;
    check_status(case, &readings, findings);

    let last = readings.last().expect("status was read");
    if last["failover"]["ready"] != true {
        println!("{case}: not ready: {}", last["failover"]["text"]);
        // The other replica has everything.
        if (case.fault, case.place, case.policy) == (Fault::FullDisk, Place::Replica, Policy::Degrade) {
            findings.push("one full disk prevents a failover".to_owned());
        }
        return;
    }

    let primary = last["primary"].as_str().expect("a cluster that is ready has a primary");
    // A process on a hung disk cannot be reaped before the fault ends.
    cluster.host(primary).signal_if_running(Kind::Mysqld, Signal::KILL);
    let crashed = Instant::now();
    let has_failed_over = || {
        let written = load.writer.so_far();
        let mut later = written.writes.values().filter(|write| write.sent > crashed);
        later.any(|write| matches!(write.outcome, Outcome::Acknowledged(_)))
    };

    let expect_failover = async || {
        let what = "another server acknowledges a write, as status has promised";
        wait_for(what, LIMIT, async || has_failed_over().ok_or("none has".to_owned())).await;
        println!(
            "{case}: failed over in {:.1?}, problems before {}",
            crashed.elapsed(),
            last["problems"]
        );
    };

    // A slow disk needs minutes for a backlog. If `status` has said so, the failover may outlast the fault.
    if case.fault == Fault::SlowDisk && has_warned_of_backlog(last) {
        while !has_failed_over() && crashed.elapsed() < LIMIT {
            sleep(Duration::from_millis(100)).await;
        }
        injection.end();
        expect_failover().await;
    } else {
        expect_failover().await;
        injection.end();
    }

    cluster.host(primary).kill(Kind::Mysqld);
    probe.stop().await.assert_one_writer();
    check_servers(&cluster, &load.writer.stop().await, findings).await;
}

#[test]
#[ignore = "needs root"]
fn the_agents_make_no_partial_fault_worse() {
    let runner = Runner::new("gray", SAMPLE);
    let mut cases = Case::all();
    cases.retain(|case| runner.filters.is_empty() || runner.filters.iter().any(|filter| case.matches(filter)));
    assert!(!cases.is_empty(), "no case matches {:?}", runner.filters);

    let work = async |sandbox: &Sandbox, case: &mut Case| {
        sandbox.require_namespaces();
        let mut findings = Vec::new();
        match case.ending {
            Ending::Heal => heal(sandbox, *case, &mut findings).await,
            Ending::Crash => crash(sandbox, *case, &mut findings).await,
        }
        assert!(findings.is_empty(), "{}", findings.join("; "));
    };
    let fail = |case: Case, text: String| runner.report(&case.to_string(), &format!("{case}: {text}"));

    // Another case's load would show in the gaps.
    runner.run(clusters(1, 1, 1), search::draw(cases).into_iter(), work, fail);
    runner.assert_no_findings();
}
