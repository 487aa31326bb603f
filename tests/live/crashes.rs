//! Servers and hosts that die or freeze.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use support::test_bed::{LIMIT, TestBed, at_rest, epoch, lossless, two_leases_pass};
use support::{Cluster, ClusterOptions, Kind, next_heartbeat, run, wait_for};

/// An option file meant for a primary. It would make a replica writable and block its commits on semi-sync forever.
const OF_A_PRIMARY: &str = "[mysqld]\nread_only=OFF\nsuper_read_only=OFF\nrpl_semi_sync_source_enabled=ON\n\
                            rpl_semi_sync_source_timeout=4294967295\nrpl_semi_sync_source_wait_no_replica=ON\n";

/// Returns the enabled scheduled events on `host`.
async fn running_events(cluster: &Cluster, host: &str) -> Result<Vec<String>, String> {
    let sql = "SELECT EVENT_NAME FROM information_schema.EVENTS WHERE STATUS = 'ENABLED'";
    Ok(cluster
        .host(host)
        .try_query::<(String,)>(sql)
        .await?
        .into_iter()
        .map(|(name,)| name)
        .collect())
}

/// The primary's mysqld is killed. It restarts as a read-only replica regardless of its option file. The enabled
/// event runs only on the new primary, and the disabled one stays disabled.
#[test]
#[ignore = "needs servers"]
fn mysqld_killed_and_back_as_a_replica() {
    run("mysqld_killed", async |sandbox| {
        let (mut options, own_file) = (lossless().standalone(), sandbox.folder().join("my.cnf"));
        std::fs::write(&own_file, "").expect("the file is writable");
        options
            .environment
            .push(("MYSQLD_OPTION_FILE".into(), own_file.display().to_string()));
        let bed = TestBed::start(&sandbox, options).await;
        // Create the event disabled. A new event runs at once, and when mysqld 9.7 records that run it can undo a
        // concurrent ALTER EVENT … DISABLE (190 of 4,000 times on a busy machine).
        let [nightly, purge] = [("nightly", "ENABLE"), ("purge", "DISABLE")].map(|(name, state)| {
            format!("CREATE EVENT app.{name} ON SCHEDULE EVERY 1 DAY {state} DO DELETE FROM app.t WHERE id = 0")
        });
        bed.cluster.host("db1").execute(&[&nightly, &purge]).await;
        for replica in ["db2", "db3"] {
            wait_for("the record of the disabled event has replicated", LIMIT, async || {
                let recorded_events =
                    "SELECT name FROM mysql_ha.heartbeat WHERE server_uuid LIKE 'event-%' AND epoch = 1";
                match bed
                    .cluster
                    .host(replica)
                    .try_query::<(String,)>(recorded_events)
                    .await?
                    .len()
                {
                    1 => Ok(()),
                    count => Err(format!("{count} records")),
                }
            })
            .await;
        }
        // Replication and the election must treat a tagged GTID like any other.
        let tagged = [
            "SET gtid_next='AUTOMATIC:nightly'",
            "INSERT INTO app.t (id) VALUES (1000000000)",
        ];
        let has_tags = !bed.cluster.host("db1").is_mysql_8_0().await;
        if has_tags {
            bed.cluster.host("db1").execute(&tagged).await;
        }
        // Kill between client commits and heartbeats. A commit in flight could become errant and prevent the rejoin.
        next_heartbeat(bed.cluster.host("db1")).await;
        let paused = bed.writer.pause_between_writes().await;
        let agent_log = |host: &str| bed.cluster.host(host).log_tail(Kind::Agent, usize::MAX);
        let before = [agent_log("db2"), agent_log("db3")];
        bed.cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        let primary = bed.failed_over_from("db1").await;
        let before = if primary == "db2" { &before[0] } else { &before[1] };
        assert_failover_is_logged(&bed.cluster, &primary, before).await;
        // History is written in the background, and retried after a second if ZooKeeper stalls.
        let history = wait_for("history is written", LIMIT, async || {
            bed.cluster
                .tree
                .get("history/2")
                .await?
                .ok_or_else(|| "not yet".to_owned())
        })
        .await;
        assert_eq!(
            (&history["cause"], &history["from"]),
            (&"mysql_down".into(), &"db1".into()),
            "{history}"
        );
        assert_eq!(
            history["executed"].to_string().contains(":nightly:1"),
            has_tags,
            "the tagged transaction: {history}"
        );
        std::fs::write(&own_file, OF_A_PRIMARY).expect("the file is writable");
        bed.cluster.start_mysqld("db1").await;
        assert!(
            !bed.cluster.host("db1").is_writable().await.expect("db1 answers"),
            "mysqld was writable after a restart"
        );
        at_rest(&bed.cluster, &primary).await;
        wait_for("source-side semi-sync is off on db1", LIMIT, async || {
            let on = "SELECT @@global.rpl_semi_sync_source_enabled";
            match bed.cluster.host("db1").try_query::<(bool,)>(on).await?.first() {
                Some((false,)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        wait_for("the event runs only on the new primary", LIMIT, async || {
            for host in ["db1", "db2", "db3"] {
                let (runs, expected) = (
                    running_events(&bed.cluster, host).await?,
                    &["nightly"][..usize::from(host == primary)],
                );
                if runs != expected {
                    return Err(format!("on {host}: {runs:?}"));
                }
            }
            Ok(())
        })
        .await;
        bed.end().await;
    });
}

/// Asserts that the new primary's `info` log explains the failover in about ten lines.
async fn assert_failover_is_logged(cluster: &Cluster, primary: &str, before: &str) {
    let new_lines = wait_for("the new primary logs the failover", LIMIT, async || {
        let log = cluster.host(primary).log_tail(Kind::Agent, usize::MAX);
        let new_lines: Vec<String> = log.lines().skip(before.lines().count()).map(str::to_owned).collect();
        match new_lines
            .iter()
            .position(|line| line.contains("became primary of epoch 2 in"))
        {
            Some(last) => Ok(new_lines[..=last].to_vec()),
            None => Err(log),
        }
    })
    .await;
    println!("{} lines:\n{}", new_lines.len(), new_lines.join("\n"));
    // Rules `StopIoThread`, `Vote`, `AwaitQuorum`, `Claim`, `EnableWrites`, `Publish` and `RecordHistory` log seven
    // lines. Waits add up to five: `AwaitLeader`, `ApplyRelayLog`, `Fetch`, and a second reason for `AwaitQuorum` and
    // `Claim`. A ZooKeeper stall adds more, so count per connection. Scheduled events may also be logged if publishing
    // the primary is slow.
    let parts = new_lines.split(|line| line.contains("event=\"connected\""));
    let beside = |line: &&String| {
        ["slowly", "event=\"scheduled_events\""]
            .iter()
            .any(|part| line.contains(part))
    };
    let line_count = parts
        .map(|part| part.iter().filter(|line| !beside(line)).count())
        .max()
        .unwrap_or(0);
    assert!(
        line_count <= 12,
        "the failover log is too long: {line_count} lines\n{}",
        new_lines.join("\n")
    );
    let quickly_done = |line: &&String| {
        let done = line.contains("event=\"done\"") || line.contains("event=\"written\"");
        done && !line.contains("slowly")
    };
    assert_eq!(
        new_lines.iter().find(quickly_done),
        None,
        "a quick action was logged although its decision already was"
    );
    for part in ["decided", "racing", "opening"] {
        assert!(
            new_lines.iter().any(|line| line.contains(part)),
            "{part} is missing: {}",
            new_lines.join("\n")
        );
    }
}

/// The primary's mysqld is paused. It is killed before another server becomes writable.
#[test]
#[ignore = "needs servers"]
fn primary_mysqld_frozen() {
    run("mysqld_frozen", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone()).await;
        bed.cluster.host("db1").pause(Kind::Mysqld);
        bed.failed_over_from("db1").await;
        wait_for("the frozen mysqld is killed", LIMIT, async || {
            match bed.cluster.host("db1").is_running(Kind::Mysqld) {
                false => Ok(()),
                true => Err("still running".to_owned()),
            }
        })
        .await;
        bed.end().await;
    });
}

/// a4, m2: the primary's host loses power, along with its ZooKeeper member.
#[test]
#[ignore = "needs servers"]
fn primary_host_killed() {
    run("host_killed", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless()).await;
        let before = epoch(&bed.cluster).await;
        bed.cluster.kill_host("db1");
        bed.failed_over_from("db1").await;
        assert_eq!(epoch(&bed.cluster).await, before + 1);
        bed.end().await;
    });
}

/// Kills the primary and makes `behind` vote first without the latest acknowledged writes. `ahead` has them, and its
/// agent is left paused.
pub(super) async fn votes_first_with_less(bed: &TestBed, primary: &str, behind: &str, ahead: &str) {
    let cluster = &bed.cluster;
    let paused = bed.writer.pause_between_writes().await;
    cluster.host(behind).pause(Kind::Agent);
    cluster.host(behind).execute(&["STOP REPLICA IO_THREAD"]).await;
    drop(paused);
    bed.writer.wait_for_acknowledged(5).await;
    let paused = bed.writer.pause_between_writes().await;
    cluster.host(ahead).pause(Kind::Agent);
    cluster.host(primary).kill(Kind::Mysqld);
    drop(paused);
    cluster.host(behind).resume(Kind::Agent);
    votes(cluster, behind).await;
}

/// Waits until the agent of `host` has voted.
pub(super) async fn votes(cluster: &Cluster, host: &str) {
    wait_for(&format!("{host} votes"), LIMIT, async || {
        let locks = cluster.tree.children("election").await?;
        if locks.values().any(|lock| lock["name"] == host) {
            Ok(())
        } else {
            Err(format!("{locks:?}"))
        }
    })
    .await;
}

/// The election leader fetches missing transactions from an ineligible voter before it promotes.
#[test]
#[ignore = "needs servers"]
fn leader_with_fewer_transactions_fetches_the_rest() {
    run("lower_lock_fetches", async |sandbox| {
        let bed = TestBed::start(&sandbox, lossless().standalone().set("db3", "failover.priority", 0)).await;
        votes_first_with_less(&bed, "db1", "db2", "db3").await;
        bed.cluster.host("db3").resume(Kind::Agent);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.end().await;
    });
}

/// The leader is applying a long transaction. After `failover.catch_up_timeout` it yields to a faster candidate.
#[test]
#[ignore = "needs servers"]
fn leader_yields_after_the_catch_up_timeout() {
    run("catch_up_timeout", async |sandbox| {
        let options =
            lossless()
                .standalone()
                .set("*", "failover.catch_up_timeout", "1s")
                .set("db2", "failover.priority", 200);
        let bed = TestBed::start(&sandbox, options).await;
        let cluster = &bed.cluster;
        // With statement-based replication this is slow only on db2, where it takes six times the timeout.
        let slow = "INSERT INTO app.late SELECT IF(@@server_id = 2, SLEEP(6), 0)";
        let make = "CREATE TABLE app.late (n INT)";
        cluster
            .host("db1")
            .execute(&[make, "SET SESSION binlog_format = STATEMENT", slow])
            .await;
        let paused = bed.writer.pause_between_writes().await;
        // A leader that alone has a transaction does not yield.
        let all: String = cluster.host("db1").value("SELECT @@global.gtid_executed").await;
        assert_eq!(
            cluster
                .host("db3")
                .value::<u8>(&format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{all}', 3)"))
                .await,
            0
        );
        cluster.host("db1").kill(Kind::Mysqld);
        drop(paused);
        assert_eq!(bed.failed_over_from("db1").await, "db3");
        bed.returns("db1", "db3").await;
        bed.end().await;
    });
}

/// No replica is left to acknowledge, so the new primary degrades without first missing acknowledgements.
#[test]
#[ignore = "needs servers"]
fn crash_with_two_members_degrades_at_once() {
    run("crash_of_two", async |sandbox| {
        // Waiting for missed acknowledgements would outlast the test.
        let options = ClusterOptions {
            hosts: 2,
            ..lossless().standalone()
        }
        .set("*", "degrade.allow_times", 100);
        let bed = TestBed::start(&sandbox, options).await;
        bed.cluster.host("db1").kill(Kind::Mysqld);
        assert_eq!(bed.failed_over_from("db1").await, "db2");
        bed.cluster
            .wait_for_topology("degraded", LIMIT, |topology| topology["durability"]["degraded"] == true)
            .await;
        bed.end().await;
    });
}

/// The primary crashes, and a frozen disk holds up its core dump. It is replaced meanwhile, and nothing kills it.
#[test]
#[ignore = "needs servers"]
fn mysqld_is_replaced_while_it_dumps_core() {
    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").expect("the pattern is readable");
    if !pattern.starts_with("core") {
        return eprintln!("SKIPPED: kernel.core_pattern does not lead to the data directory");
    }

    run("mysqld_dumps_core", async |sandbox| {
        sandbox.require_namespaces();
        let mut options = ClusterOptions {
            small_disks: Some(400),
            ext4: true,
            ..lossless().standalone()
        };
        options.mysqld.push("--core-file".into());
        let bed = TestBed::start(&sandbox, options).await;
        let db1 = bed.cluster.host("db1");

        let disk = bed.cluster.freeze_data_disk("db1");
        db1.crash_with_core(1 << 20);
        bed.failed_over_from("db1").await;
        two_leases_pass().await;

        for subcommand in ["status", "prestop", "fence"] {
            let output = bed.cluster.subcommand("db1", &[subcommand]).await.stdout;
            assert!(output.contains("is dumping core"), "{subcommand}: {output}");
        }

        // The socket then no longer identifies the process.
        fill_backlog(db1.socket());
        for subcommand in ["prestop", "fence"] {
            let output = bed.cluster.subcommand("db1", &[subcommand]).await;
            assert!(output.stdout.contains("is dumping core"), "{subcommand}: {output:?}");
        }

        assert_new_socket_owner_is_watched(&bed.cluster, "db1").await;

        // A SIGKILL would stay pending for as long as the disk is frozen.
        let pid = db1.pid(Kind::Mysqld).expect("mysqld was started");
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("mysqld still exists");
        assert!(status.contains("ShdPnd:\t0000000000000000"), "{status}");

        drop(disk);
        let exit = wait_for("mysqld exits", LIMIT, async || {
            db1.exit_status(Kind::Mysqld).ok_or_else(|| "not yet".to_owned())
        })
        .await;
        assert!(exit.core_dumped(), "{exit}");
        bed.end().await;
    });
}

/// Fills the backlog of a socket that accepts no connections. A closed connection keeps its place there.
fn fill_backlog(socket: &Path) {
    let address = SocketAddrUnix::new(socket).expect("the path fits");
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;

    loop {
        let stream = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).expect("a new socket");
        if let Err(error) = connect(&stream, &address) {
            assert_eq!(error, Errno::AGAIN);
            return;
        }
    }
}

/// Lets a process that passes for mysqld take over the socket on `name`, and waits until that process is watched.
async fn assert_new_socket_owner_is_watched(cluster: &Cluster, name: &str) {
    const LISTENER: &str = "
import os, socket, sys
os.unlink(sys.argv[1])
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
while True:
    listener.accept()[0].close()
";

    let host = cluster.host(name);
    let socket = host.socket().display().to_string();
    let listener = cluster.start_program("listener", Path::new("python3"), &["-c", LISTENER, &socket, "mysqld"]);
    let pid = format!("pid={}", listener.pid());

    // The first of the two to find the process may kill it, because it cannot be made read-only.
    wait_for("the agent or the guard watches the new process", LIMIT, async || {
        for kind in [Kind::Agent, Kind::Guard] {
            let log = host.log_tail(kind, usize::MAX);
            if log
                .lines()
                .any(|line| line.contains("mysqld_found") && line.contains(&pid))
            {
                return Ok(());
            }
        }
        Err(format!("neither has logged {pid}; its output: {}", listener.log()))
    })
    .await;
}
