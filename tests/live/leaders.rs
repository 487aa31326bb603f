//! Kills the election leader at each step, and checks that the next leader can continue.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, steady_state_published};
use support::{Cluster, Kind, run};

use super::crashes::votes_first_with_less;
use super::guard::sees_guard;

/// The primary failure that makes the leader reach a given step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// mysqld dies.
    Mysqld,
    /// mysqld dies while the replicas have unapplied transactions.
    Unapplied,
    /// mysqld and the agent die, so the lease is not released.
    AgentToo,
    /// Only the guard and the agent die. The server stays writable until it is fenced remotely.
    Unwatched,
}

/// Each step, the `debug` log text that follows it, and the failure that leads to it.
const STEPS: [(&str, &str, Loss); 9] = [
    (
        "IO thread stopped",
        "event=\"done\" action=\"stop IO thread\"",
        Loss::Mysqld,
    ),
    ("voted", "event=\"written\" purpose=\"vote\"", Loss::Mysqld),
    ("applying the relay log", "rule=\"ApplyRelayLog\"", Loss::Unapplied),
    ("claiming", "rule=\"Claim\"", Loss::Mysqld),
    (
        "claimed",
        "event=\"written\" purpose=\"claim primary role\"",
        Loss::Mysqld,
    ),
    ("fencing the old primary", "rule=\"AwaitOldLease\"", Loss::AgentToo),
    (
        "fencing a writable old primary",
        "rule=\"FenceBeforeVoting\"",
        Loss::Unwatched,
    ),
    (
        "writes enabled",
        "event=\"done\" action=\"enable writes\"",
        Loss::Mysqld,
    ),
    (
        "published",
        "event=\"written\" purpose=\"publish primary\"",
        Loss::Mysqld,
    ),
];
/// The step at which the killed agent stays down until another wins. At earlier steps the quorum needs its vote.
const STAYS_DOWN: &str = "published";
/// Simulates systemd's restart delay.
const RESTART: Duration = Duration::from_millis(500);

/// Returns the log from byte offset `from`. Seeks because callers poll long logs.
fn logged_since(log: &Path, from: u64) -> String {
    let mut new = Vec::new();
    let read = File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(from))?;
        file.read_to_end(&mut new)
    });
    read.expect("the agent has a log");
    String::from_utf8_lossy(&new).into_owned()
}

/// Kills the first agent in `among` that logs `what` from now on, and returns its name.
async fn kill_at(cluster: &Cluster, among: &[&str], what: &str) -> String {
    let length = |name: &str| std::fs::metadata(cluster.host(name).log(Kind::Agent)).map_or(0, |file| file.len());
    let from: Vec<u64> = among.iter().map(|name| length(name)).collect();
    let deadline = tokio::time::Instant::now() + LIMIT;
    loop {
        for (name, from) in among.iter().zip(&from) {
            if logged_since(&cluster.host(name).log(Kind::Agent), *from).contains(what) {
                cluster.host(name).kill(Kind::Agent);
                return (*name).to_owned();
            }
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "none of {among:?} logged {what}"
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn lose(bed: &TestBed, primary: &str, others: &[&str], how: Loss) {
    let primary = bed.cluster.host(primary);
    if how == Loss::Unapplied {
        for other in others {
            bed.cluster.host(other).execute(&["STOP REPLICA SQL_THREAD"]).await;
        }
        bed.writer.wait_for_acknowledged(50).await;
    }
    if how == Loss::Unwatched {
        primary.kill(Kind::Guard);
        primary.kill(Kind::Agent);
        let taken = || bed.writer.so_far().acknowledged_by(&primary.name);
        let before = taken();
        bed.writer.wait_for_acknowledged(50).await;
        assert!(
            taken() > before,
            "{} acknowledged no writes, so there is nothing to fence",
            primary.name
        );
        return;
    }
    if how == Loss::AgentToo {
        primary.kill(Kind::Agent);
    }
    primary.kill(Kind::Mysqld);
}

/// Waits until one of `others` is the primary of a settled cluster, and returns its name. `dead` restarts promptly if
/// it is in `others`, and otherwise after the promotion.
async fn wait_for_next_primary(bed: &TestBed, others: &[&str], before: u64, dead: &str, step: &str) -> String {
    let cluster = &bed.cluster;
    eprintln!("killing {dead} at: {step}");
    if others.contains(&dead) {
        tokio::time::sleep(RESTART).await;
        cluster.host(dead).start(Kind::Agent);
    }
    let what = format!("the next primary is writable after {dead} was killed at: {step}");
    let taken = |topology: &serde_json::Value| {
        let next = topology["primary"].as_str();
        next.is_some_and(|next| others.contains(&next)) && topology["epoch"].as_u64() > Some(before)
    };
    let topology = cluster.wait_for_topology(&what, LIMIT, taken).await;
    let next = topology["primary"].as_str().expect("a name").to_owned();
    // Restart `dead` first: the old primary is rewound only once all others are known to replicate from the new one.
    for back in [dead, "db1", "db2", "db3"].into_iter().filter(|name| *name != next) {
        for kind in [Kind::Guard, Kind::Agent] {
            cluster.host(back).start_if_ended(kind);
        }
        cluster.comes_back(back, &next, LIMIT).await;
    }
    bed.writer.wait_for_acknowledged(20).await;
    at_rest(cluster, &next).await;
    next
}

#[test]
#[ignore = "needs servers"]
fn a_leader_that_dies_at_any_step_is_followed_by_the_next() {
    run("leader_dies", async |sandbox| {
        // `recover_after: 1` saves a second on each of the ten rejoins.
        let options = lossless()
            .standalone()
            .set("*", "log.level", "debug")
            .set("*", "heartbeat.recover_after", 1);
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        let others = |primary: &str| {
            ["db1", "db2", "db3"]
                .into_iter()
                .filter(|name| *name != primary)
                .collect::<Vec<_>>()
        };
        let mut primary = "db1".to_owned();
        for (step, what, how) in STEPS {
            let (before, mut others) = (epoch(cluster).await, others(&primary));
            let (dead, ()) = tokio::join!(kill_at(cluster, &others, what), lose(&bed, &primary, &others, how));
            if step == STAYS_DOWN {
                others.retain(|name| *name != dead);
            }
            primary = wait_for_next_primary(&bed, &others, before, &dead, step).await;
        }
        let (before, others) = (epoch(cluster).await, others(&primary));
        votes_first_with_less(&bed, &primary, others[0], others[1]).await;
        let yields = kill_at(cluster, &others[..1], "rule=\"Yield\"");
        let (dead, ()) = tokio::join!(yields, async { cluster.host(others[1]).resume(Kind::Agent) });
        let primary = wait_for_next_primary(
            &bed,
            &others,
            before,
            &dead,
            "yielding to a voter with more transactions",
        )
        .await;
        let mut replicas = vec!["db1", "db2", "db3"];
        for host in &replicas {
            sees_guard(cluster, host, true).await;
        }
        replicas.retain(|name| *name != primary);
        steady_state_published(cluster, &primary, &replicas).await;
        let status = cluster.subcommand("db2", &["status"]).await.expect_code(0).stdout;
        let clean = !status.lines().any(|line| line.starts_with(['!', '~']));
        assert!(clean && status.contains("failover ready"), "{status}");
        bed.end().await;
    });
}
