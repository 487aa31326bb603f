//! Runs `mysql-ha-agent guard` against a real mysqld. The test acts as the agent and writes the lease file. Each test
//! covers one of the numbered cases in `src/guard/mod.rs`. `tests/live/guard.rs` uses real agents.

mod bench;

use std::time::Duration;

use bench::{BUDGET, Bench, boot_id, is_release};
use mysql_ha_agent::mysql::connection::Connection;
use mysql_ha_agent::os::clock::now;
use mysql_ha_agent::os::files::lease_file::LeaseFile;
use mysql_ha_agent::os::mysqld::process::Mysqld;
use mysql_ha_core::fencing::tracking::FenceProgress;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::rule::GuardRule;
use mysql_ha_core::model::time::Moment;
use support::mysqld::LONG;

/// A lease long enough to do something in, short enough to wait for.
const LEASE: Duration = Duration::from_secs(3);

/// The agent was restarted with a lease that is shorter than the budget which the guard has read.
#[tokio::test]
#[ignore = "needs servers"]
async fn uses_the_budget_of_the_agent() {
    let bench = Bench::managed().await;
    let budget = BUDGET / 4;
    let mut lease = LeaseFile::open(&bench.lease_path(), &boot_id(), "agent", budget).unwrap();
    lease.write(Some(now() + LEASE * 10)).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    let until = now() + BUDGET;
    lease.write(Some(until)).unwrap();
    let (_, closed) = bench.closes().await;
    assert!(
        closed >= until - budget,
        "fenced {:?} too early",
        (until - budget).since(closed)
    );
}

/// 1 and 2: the guard does nothing while the lease is renewed. It then fences between `until − budget` and `until`.
#[tokio::test]
#[ignore = "needs servers"]
async fn fenced_at_the_end_of_the_lease_and_not_before() {
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(Some(now() + LEASE)).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    for _ in 0..3 {
        bench.server.root_runs(&["DO SLEEP(0.5)"]).await;
        lease.write(Some(now() + LEASE)).unwrap();
    }
    let until = now() + LEASE;
    lease.write(Some(until)).unwrap();
    let (last_open, closed) = bench.closes().await;
    assert!(
        closed >= until - BUDGET,
        "fenced {:?} before the fence budget began",
        (until - BUDGET).since(closed)
    );
    assert!(
        last_open <= until,
        "writable {:?} after the lease expired",
        last_open.since(until)
    );
    guard.wait_for_log("the guard fenced the server").await;
    let fence_report = bench.fence_report().unwrap();
    assert_eq!(fence_report.reason, Reason::LeaseLost);
    assert!(
        matches!(fence_report.state, FenceProgress::Returned(at) if at >= last_open && at <= now()),
        "{fence_report:?}"
    );
}

/// 4: the guard reports its fence until it sees the server writable. It does not claim a later read-only state.
#[tokio::test]
#[ignore = "needs servers"]
async fn fence_is_reported_until_a_probe_sees_the_server_writable() {
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(None).unwrap();
    let guard = bench.guard();
    guard.wait_for_log("event=\"fenced\"").await;
    assert!(bench.fence_report().is_some());
    let until = now() + LEASE;
    lease.write(Some(until)).unwrap();
    bench
        .server
        .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF, GLOBAL offline_mode=OFF"])
        .await;
    bench.wait_for_cleared_report().await;
    bench.server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    guard.wait_for_rule(GuardRule::LeaseNotRenewed).await;
    assert_eq!(
        bench.fence_report(),
        None,
        "the guard must not report an operator's read-only as a fence"
    );
}

/// 20: a stalled log reader and a stalled systemd do not delay the fence.
#[tokio::test]
#[ignore = "needs servers"]
async fn fences_in_time_with_a_blocked_log() {
    let bench = Bench::managed().await;
    let until = now() + LEASE;
    bench.lease_file().write(Some(until)).unwrap();
    let (_guard, _silent) = bench.guard_with_blocked_output();
    let (last_open, _) = bench.closes().await;
    assert!(
        last_open <= until,
        "writable {:?} after the lease expired",
        last_open.since(until)
    );
}

/// 3: a guard that was suspended past the lease expiry fences within a second of resuming.
#[tokio::test]
#[ignore = "needs servers"]
async fn guard_paused_across_lease_expiry() {
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    guard.signal("STOP");
    let until = now() + LEASE;
    lease.write(Some(until)).unwrap();
    bench
        .server
        .root_runs(&[&format!("DO SLEEP({})", LEASE.as_secs_f64())])
        .await;
    assert!(
        now() > until && bench.is_writable().await,
        "a frozen guard cannot have fenced"
    );
    let thawed = now();
    guard.signal("CONT");
    let (last_open, _) = bench.closes().await;
    assert!(
        last_open <= thawed + Duration::from_secs(1),
        "writable {:?} after resuming",
        last_open.since(thawed)
    );
}

/// 5: the guard fences every time writes are enabled again (`docs/internals/hazards.md#14-late-write-enable`).
#[tokio::test]
#[ignore = "needs servers"]
async fn fences_again_when_writes_are_reenabled() {
    let bench = Bench::managed().await;
    bench.lease_file().write(None).unwrap();
    let guard = bench.guard();
    bench.closes().await;
    for _ in 0..3 {
        guard.wait_for_rule(GuardRule::ReadOnly).await;
        guard.forget();
        bench
            .server
            .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
            .await;
        bench.closes().await;
        guard.wait_for_rule(GuardRule::FoundWritable).await;
    }
}

/// 5: a new lease stops the repeated fencing.
#[tokio::test]
#[ignore = "needs servers"]
async fn new_lease_allows_writes_again() {
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(None).unwrap();
    let guard = bench.guard();
    bench.closes().await;
    guard.wait_for_rule(GuardRule::ReadOnly).await;
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    bench
        .server
        .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF, GLOBAL offline_mode=OFF"])
        .await;
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    assert!(bench.is_writable().await);
}

/// 8: the lease file is missing, or is from another boot.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_managed_server_without_a_lease_of_this_boot_is_fenced() {
    let bench = Bench::managed().await;
    let guard = bench.guard();
    bench.closes().await;
    drop(guard);
    let another = "00000000-0000-0000-0000-000000000000";
    let path = bench.lease_path();
    let mut lease = LeaseFile::open(&path, another, "agent", BUDGET).unwrap();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    bench
        .server
        .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
        .await;
    let _guard = bench.guard();
    bench.closes().await;
}

/// 9: a corrupt or deleted file neither shortens nor extends a known lease.
#[tokio::test]
#[ignore = "needs servers"]
async fn lease_file_is_corrupted_and_deleted() {
    let bench = Bench::managed().await;
    let until = now() + LEASE;
    bench.lease_file().write(Some(until)).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    std::fs::write(bench.lease_path(), "torn").unwrap();
    guard.wait_for_log("cannot read the lease file").await;
    std::fs::remove_file(bench.lease_path()).unwrap();
    let (last_open, closed) = bench.closes().await;
    assert!(closed >= until - BUDGET && last_open <= until);
}

/// 21: the guard honours the lease of the agent with the same `state_dir`, even under another name.
#[tokio::test]
#[ignore = "needs servers"]
async fn agent_has_a_different_name() {
    let bench = Bench::managed().await;
    let path = bench.lease_path().with_file_name("c-renamed.lease");
    let mut lease = LeaseFile::open(&path, &boot_id(), "agent", BUDGET).unwrap();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    assert!(bench.is_writable().await);
    let until = now() + LEASE;
    lease.write(Some(until)).unwrap();
    let (last_open, closed) = bench.closes().await;
    assert!(closed >= until - BUDGET && last_open <= until);
}

/// 11: the guard finds a restarted mysqld. Unlike a real managed server, this one starts writable.
#[tokio::test]
#[ignore = "needs servers"]
async fn mysqld_restarts() {
    let mut bench = Bench::managed().await;
    bench.lease_file().write(None).unwrap();
    let guard = bench.guard();
    bench.closes().await;
    bench.server.kill();
    guard.wait_for_rule(GuardRule::ServerDown).await;
    bench.server.restart().await;
    bench.closes().await;
    guard.wait_for_rule(GuardRule::FoundWritable).await;
}

/// 12: the guard kills a server that hangs at lease expiry, but leaves a hung server without a lease alone.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_hanging_server_is_killed_only_after_a_lease() {
    let mut bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    let mysqld = Mysqld::from_socket(&bench.server.socket()).unwrap();
    bench.server.signal("STOP");
    // Shorten the lease only now. A server that still responded at expiry would be made read-only instead.
    let until = now() + LEASE;
    lease.write(Some(until)).unwrap();
    guard.wait_for_log(r#"server="down""#).await;
    assert!(now() >= until - BUDGET);
    mysqld.exited().await;
    // Reap the process. A new mysqld would treat the zombie as the owner of the socket lock.
    bench.server.kill();
    // Both this guard and the next know that the old lease does not cover the new process.
    bench.server.restart().await;
    bench.server.root_runs(&["SET GLOBAL super_read_only=ON"]).await;
    guard.wait_for_rule(GuardRule::ReadOnly).await;
    drop(guard);
    // The guard may have fenced the restarted server before the test made it read-only.
    bench.server.root_runs(&["SET GLOBAL offline_mode=OFF"]).await;
    bench.server.signal("STOP");
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::Unresponsive).await;
    bench.server.signal("CONT");
    guard.wait_for_rule(GuardRule::ReadOnly).await;
    assert_eq!(bench.server.value("@@global.offline_mode").await, "0");
}

/// 13: the guard can still fence after a password change, a reload and the loss of its connections.
#[tokio::test]
#[ignore = "needs servers"]
async fn the_password_is_rotated() {
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    bench
        .server
        .root_runs(&["ALTER USER agent IDENTIFIED BY 'rotated'"])
        .await;
    bench.configure("rotated");
    guard.signal("HUP");
    guard.wait_for_log("event=\"reloaded\"").await;
    // Wait for all connections first. On a busy machine, one may have timed out.
    bench
        .server
        .until("(SELECT COUNT(*) FROM performance_schema.processlist WHERE USER = 'agent') = 3")
        .await;
    bench.server.kill_sessions_of("agent").await;
    bench
        .server
        .until("(SELECT COUNT(*) FROM performance_schema.processlist WHERE USER = 'agent') = 3")
        .await;
    let until = now() + LEASE;
    lease.write(Some(until)).unwrap();
    let (last_open, _) = bench.closes().await;
    assert!(last_open <= until);
    guard.wait_for_log("step=\"super_read_only\"").await;
}

/// 14: no marker; the marker of another server; `observe`.
#[tokio::test]
#[ignore = "needs servers"]
async fn unmanaged_server_is_left_alone() {
    for (uuid, mode, rule) in [
        (None, "automatic", GuardRule::Unmanaged),
        (Some("another"), "automatic", GuardRule::UuidChanged),
        (Some(""), "observe", GuardRule::ObserveOnly),
    ] {
        let bench = Bench::start().await;
        match uuid {
            Some("") => bench.mark(&bench.server.uuid().await),
            Some(other) => bench.mark(other),
            None => {}
        }
        bench.configure_mode("agent-secret", mode);
        // A long-expired lease would be the strongest reason to fence.
        bench.lease_file().write(Some(Moment(1))).unwrap();
        let guard = bench.guard();
        guard.wait_for_rule(rule).await;
        assert!(bench.is_writable().await && bench.fence_report().is_none(), "{rule:?}");
        assert_eq!(bench.server.value("@@global.offline_mode").await, "0", "{rule:?}");
    }
}

/// 16: the guard leaves a read-only server alone, and even a fence keeps replica-side semi-sync enabled
/// (`docs/internals/hazards.md#6-incomplete-eviction`).
#[tokio::test]
#[ignore = "needs servers"]
async fn a_replica_keeps_its_semi_sync() {
    let bench = Bench::managed().await;
    bench
        .server
        .root_runs(&[
            "SET GLOBAL rpl_semi_sync_replica_enabled=ON",
            "SET GLOBAL super_read_only=ON",
        ])
        .await;
    bench.lease_file().write(None).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::ReadOnly).await;
    assert_eq!(bench.server.value("@@global.offline_mode").await, "0");
    bench
        .server
        .root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF"])
        .await;
    bench.closes().await;
    assert_eq!(bench.server.value("@@global.rpl_semi_sync_replica_enabled").await, "1");
}

/// When the guard fences, a commit that waits for an acknowledgement never succeeds
/// (`docs/internals/hazards.md#10-released-commits`).
#[tokio::test]
#[ignore = "needs servers"]
async fn a_waiting_commit_never_returns_ok() {
    let bench = Bench::managed().await;
    let never = [
        "SET GLOBAL rpl_semi_sync_source_timeout=1000000000",
        "SET GLOBAL rpl_semi_sync_source_enabled=ON",
    ];
    bench
        .server
        .root_runs(&["CREATE TABLE app.x (id INT PRIMARY KEY)"])
        .await;
    bench.server.root_runs(&never).await;
    bench.lease_file().write(Some(now() + LEASE)).unwrap();
    let guard = bench.guard();
    guard.wait_for_rule(GuardRule::LeaseValid).await;
    let mut client = Connection::open(&bench.server.app(), LONG).await.unwrap();
    assert!(
        client.run("INSERT INTO app.x VALUES (1)", LONG).await.is_err(),
        "an unacknowledged commit returned success"
    );
    guard.wait_for_log("event=\"fenced\"").await;
}

/// 17: only one guard runs at a time, and killing it frees its lock.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_second_guard_is_refused() {
    let bench = Bench::managed().await;
    bench.lease_file().write(Some(now() + Duration::from_mins(10))).unwrap();
    let first = bench.guard();
    first.wait_for_rule(GuardRule::LeaseValid).await;
    let mut second = bench.guard();
    assert_eq!(second.ends().await, Some(5));
    second.wait_for_log("another guard").await;
    drop(first);
    let third = bench.guard();
    third.wait_for_rule(GuardRule::LeaseValid).await;
    assert!(bench.is_writable().await);
}

/// The guard detects the agent by its lock on the lease file. Here the test holds that lock.
#[tokio::test]
#[ignore = "needs servers"]
async fn logs_when_the_agent_starts_and_stops() {
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    drop(lease);
    // Starting before the agent is normal.
    let guard = bench.guard();
    guard.wait_for_log("event=\"rehearsed\"").await;
    let lease = bench.lease_file();
    guard.wait_for_log("event=\"agent_present\"").await;
    assert!(!guard.log().contains("agent_missing"), "{}", guard.log());
    guard.forget();
    drop(lease);
    guard.wait_for_log("event=\"agent_missing\"").await;
    assert_eq!(boot_id().len(), 36);
}

/// The guard frees unneeded memory after startup and after a fence, and locks the rest. The test prints the usage, and
/// checks a release build against the documented limit.
#[tokio::test]
#[ignore = "needs root"]
async fn resident_memory() {
    assert!(
        rustix::process::geteuid().is_root(),
        "this test needs root, to lock memory beyond RLIMIT_MEMLOCK"
    );
    let bench = Bench::managed().await;
    let mut lease = bench.lease_file();
    lease.write(Some(now() + Duration::from_mins(10))).unwrap();
    let guard = bench.guard_with_small_pages();
    guard.wait_for_log("event=\"rehearsed\"").await;
    let rest = guard.memory();
    println!("guard at rest: {rest:?} kB");
    if is_release() {
        assert!(rest.own <= 2 * 1024, "more than 2 MB of its own: {rest:?}");
        assert!(rest.resident <= 10 * 1024, "more than 10 MB: {rest:?}");
    }
    assert!(rest.resident < rest.most, "no startup memory was released: {rest:?}");
    assert!(rest.locked > rest.resident / 2, "memory is not locked: {rest:?}");
    lease.write(None).unwrap();
    bench.closes().await;
    guard.wait_for_log("event=\"fenced\"").await;
    let began = std::time::Instant::now();
    // The fence's memory is freed once the guard is idle again.
    let after = loop {
        let after = guard.memory();
        if after.locked > 0 && after.resident <= rest.resident + rest.resident / 10 {
            break after;
        }
        assert!(began.elapsed() < LONG, "still {after:?} kB, was {rest:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    println!("guard after a fence: {after:?} kB");
}
