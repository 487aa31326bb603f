//! Failovers with a large backlog, and faults while the leader applies it with relaxed flushing.
//!
//! `invariants.rs` requires that a writable server is flushed and complete, and that recovery restores the settings.

use mysql_ha_core::model::records::DurabilityMode;

use super::disk::DiskFault;
use super::plan::Plan;
use super::script::run;
use super::world::World;

const DB1: usize = 0;
const REPLICAS: [usize; 2] = [1, 2];

fn lossless() -> Plan {
    Plan::three_hosts(DurabilityMode::Lossless)
}

fn crash_with_backlog(w: &mut World) {
    REPLICAS.into_iter().for_each(|i| w.servers[i].stalled = true);
    while REPLICAS.into_iter().any(|i| w.servers[i].relay.len() < 1_300) {
        (0..50).for_each(|_| assert!(w.servers[DB1].commit(w.t, true).is_some()));
        w.run_for(30);
    }
    // A leader that is ahead of the other replica does not relax flushing.
    w.run_until("no commit is in flight", |w| {
        w.servers[1].received() == w.servers[2].received() && w.servers[DB1].waiting.is_empty()
    });
    w.crash_mysqld(DB1);
    REPLICAS.into_iter().for_each(|i| w.servers[i].stalled = false);
}

/// Returns the leader, once it has unflushed commits, and the other replica.
fn interrupt_catch_up(w: &mut World) -> (usize, usize) {
    crash_with_backlog(w);
    w.run_until("the leader has unflushed commits", |w| {
        w.servers.iter().any(|server| server.unflushed)
    });
    if w.servers[1].unflushed { (1, 2) } else { (2, 1) }
}

fn has_failed_over(w: &World) -> bool {
    w.primary().is_some_and(|primary| primary != DB1)
}

#[test]
fn the_other_replica_acknowledges_before_it_has_applied_its_backlog() {
    run(lossless, |w| {
        let (leader, other) = interrupt_catch_up(w);
        w.run_until("the leader is promoted", |w| w.primary() == Some(leader));
        let (tx, _) = w.servers[leader].commit(w.t, true).expect("it is writable");
        w.run_until("the commit returns", |w| w.servers[leader].executed.all.contains(&tx));
        assert!(w.servers[other].relay.len() > 100 && !w.servers[other].relaxed);
    });
}

#[test]
fn a_restarted_agent_that_loses_the_election_restores_flushing() {
    run(lossless, |w| {
        let (leader, other) = interrupt_catch_up(w);
        w.crash_agent(leader);
        w.restart_mysqld(DB1);
        w.run_until("another server is promoted", |w| {
            w.epoch() > 1 && [Some(DB1), Some(other)].contains(&w.primary())
        });
        assert!(w.servers[leader].relaxed);
    });
}

#[test]
fn a_restarted_mysqld_is_flushed_and_still_trusted() {
    run(lossless, |w| {
        let (leader, _) = interrupt_catch_up(w);
        w.crash_mysqld(leader);
        w.run_for(100);
        w.restart_mysqld(leader);
        w.run_until("a replica is promoted", has_failed_over);
    });
}

/// `async` has no quorum that would reject the rebooted server. See `docs/internals/hazards.md#24-unflushed-catch-up`.
#[test]
fn a_leader_that_loses_power_is_not_promoted_until_it_is_cloned() {
    let plan = || Plan {
        service_unit: true,
        ..Plan::three_hosts(DurabilityMode::Async)
    };
    run(plan, |w| {
        let (leader, other) = interrupt_catch_up(w);
        w.agents[other].config.priority = 0;
        w.host_dies(leader, w.t + 100);
        w.run_until("it has rebooted", |w| {
            w.servers[leader].answers() && w.agents[leader].works()
        });
        w.assert_for(10_000, "no replica is promoted", |w| !has_failed_over(w));
        w.agents[other].config.priority = 100;
        w.recover();
        assert!(w.servers[leader].lacks_rows);
        w.request_rejoin(leader, true);
        w.run_until("the clone has ended", |w| w.agents[leader].server.rejoined.is_some());
        assert!(!w.servers[leader].lacks_rows && w.agents[leader].server.relaxed_in.is_none());
    });
}

#[test]
fn flushing_is_not_relaxed_without_the_state_file() {
    run(lossless, |w| {
        REPLICAS
            .into_iter()
            .for_each(|i| w.hosts[i].disk.fault = Some((DiskFault::StateDir, w.t + 20_000)));
        crash_with_backlog(w);
        w.run_until("a replica is promoted", |w| {
            assert!(w.servers.iter().all(|server| !server.relaxed));
            has_failed_over(w)
        });
    });
}
