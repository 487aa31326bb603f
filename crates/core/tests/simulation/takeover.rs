//! Scripted scenarios for `failover.fast_takeover` (`docs/guides/fast-takeover.md`).

use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Mode};

use super::plan::Plan;
use super::script::run;
use super::world::World;

const DB1: usize = 0;
const DB2: usize = 1;
const DB3: usize = 2;

/// Long enough for a fast takeover, but too short for the lease to expire or the primary to degrade. In milliseconds.
const WITHIN_LEASE: u64 = 1_500;

fn hosts(hosts: usize, k: u32) -> Plan {
    let (modes, fast_takeover) = (vec![Mode::Automatic; hosts], (0..hosts).collect());
    Plan {
        hosts,
        k,
        modes,
        fast_takeover,
        ..Plan::three_hosts(DurabilityMode::Lossless)
    }
}

fn three() -> Plan {
    hosts(3, 1)
}

fn has_new_primary(w: &World) -> bool {
    w.primary().is_some_and(|primary| primary != DB1)
}

/// Runs until another server has taken over fast, and returns it.
fn taken_over(w: &mut World) -> usize {
    w.run_until("another server is the primary", has_new_primary);
    assert_eq!(w.topology().unwrap().reason, Reason::FastTakeover);
    w.primary().unwrap()
}

fn assert_not_deposed(w: &mut World) {
    w.assert_for(WITHIN_LEASE, "db1 is the primary", |w| w.primary() == Some(DB1));
}

/// With two hosts or an ack count of 2, the winner must not wait for the dead host to acknowledge.
#[test]
fn dead_host_is_replaced_within_its_lease() {
    for (count, k) in [(3, 1), (2, 1), (3, 2), (5, 2)] {
        run(
            || hosts(count, k),
            |w| {
                w.cut_power(DB1);
                let winner = taken_over(w);
                let (tx, _) = w.servers[winner].commit(w.t, true).expect("the winner is writable");
                w.run_until("the commit returns", |w| w.servers[winner].executed.all.contains(&tx));
                assert!(w.agent_node_version(DB1).is_some(), "the session of db1 has expired");
            },
        );
    }
}

/// The invariants check that db1 acknowledges nothing. See `docs/internals/hazards.md#22-restored-acknowledgements`.
#[test]
fn voter_that_restarts_does_not_acknowledge_to_the_old_primary() {
    run(three, |w| {
        w.isolate(DB1);
        let voter = if taken_over(w) == DB2 { DB3 } else { DB2 };
        assert!(w.servers[DB1].accepts(), "the lease of db1 has not expired");
        w.hosts[DB1].network_cut = false;
        w.cut_zookeeper(voter);
        w.crash_agent(voter);
        w.crash_mysqld(voter);
        w.restart_agent(voter);
        w.restart_mysqld(voter);
        w.assert_for(WITHIN_LEASE, "the voter does not replicate from db1", |w| {
            w.source(voter) != Some(DB1)
        });
    });
}

/// Three of four members are a quorum. The fourth alone cannot complete a commit.
#[test]
fn member_that_does_not_vote_keeps_acknowledging() {
    const DB5: usize = 4;
    run(
        || hosts(5, 2),
        |w| {
            w.suspend_agent(DB5);
            w.isolate(DB1);
            taken_over(w);
            w.hosts[DB1].network_cut = false;
            let (tx, _) = w.servers[DB1].commit(w.t, true).expect("db1 is still writable");
            w.run_until("db5 has the commit", |w| w.servers[DB5].has_received(tx));
            assert!(!w.servers[DB1].executed.all.contains(&tx));
        },
    );
}

#[test]
fn primary_that_returns_at_any_step_causes_no_second_writer() {
    for delay in (0..200).step_by(50) {
        run(three, |w| {
            w.isolate(DB1);
            w.run_until("db1 is deposed", |w| w.master() != Some(DB1));
            w.run_for(delay);
            w.reconnect(DB1);
            w.run_for(WITHIN_LEASE);
        });
    }
}

/// See `docs/internals/hazards.md#23-needless-takeover`.
#[test]
fn reachable_primary_is_not_deposed() {
    run(three, |w| {
        w.crash_agent(DB1);
        w.partition(DB1, DB2);
        assert_not_deposed(w);
        assert!(w.source(DB3).is_some());
    });
    run(three, |w| {
        (0..3).for_each(|host| w.cut_zookeeper(host));
        w.run_for(1_000);
        w.reconnect(DB2);
        w.reconnect(DB3);
        w.run_for(700);
        w.reconnect(DB1);
        assert_not_deposed(w);
    });
}

#[test]
fn primary_that_renews_is_not_deposed() {
    run(three, |w| {
        w.hosts[DB1].network_cut = true;
        assert_not_deposed(w);
        w.reconnect(DB1);
    });
}

#[test]
fn one_bad_link_is_not_enough_if_one_vote_is_a_quorum() {
    run(
        || hosts(3, 2),
        |w| {
            w.crash_agent(DB1);
            w.partition(DB1, DB2);
            assert_not_deposed(w);
        },
    );
}

/// See `docs/internals/hazards.md#21-unrevoked-primary`.
#[test]
fn primary_and_quorum_must_have_opted_in() {
    for opted_in in [[DB2, DB3], [DB1, DB2]] {
        run(
            || Plan {
                fast_takeover: opted_in.into(),
                ..three()
            },
            |w| {
                w.isolate(DB1);
                assert_not_deposed(w);
                w.run_until("another server is the primary", has_new_primary);
                assert_eq!(w.topology().unwrap().reason, Reason::AgentLost);
            },
        );
    }
}
