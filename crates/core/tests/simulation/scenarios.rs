//! Hazards that random runs once found, as scripts. A hazard that a single decision shows is in `tests/decisions`.
//!
//! Scripts wait for states, not for times or rules, so they keep their meaning when the implementation changes.

use mysql_ha_core::model::action::{Action, MysqlAction, Op, Path, Record};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Mode, Progress};
use mysql_ha_core::model::server::Health;

use super::disk::DiskFault;
use super::hooks::Hook;
use super::mysqld::Tx;
use super::plan::Plan;
use super::script::run;
use super::throughput::MB;
use super::world::World;

const DB1: usize = 0;
const DB2: usize = 1;
const DB3: usize = 2;

fn lossless() -> Plan {
    Plan::three_hosts(DurabilityMode::Lossless)
}

fn asynchronous() -> Plan {
    Plan::three_hosts(DurabilityMode::Async)
}

fn other_replica(replica: usize) -> usize {
    if replica == DB2 { DB3 } else { DB2 }
}

fn replicas_have_stopped(w: &World) -> bool {
    w.source(DB2).is_none() && w.source(DB3).is_none()
}

/// Commits a client's transaction on db1 that only db3 receives.
fn write_past_db2(w: &mut World) {
    w.partition(DB1, DB2);
    let (tx, _) = w.servers[DB1].commit(w.t, true).expect("db1 is writable");
    w.run_until("db3 has the transaction", |w| w.servers[DB3].has_received(tx));
    assert!(!w.servers[DB2].has_received(tx));
}

/// The renewal uses a decision from before the claim, which did not ask for `writes_enabled`.
#[test]
fn renewal_right_after_a_claim_keeps_writes_enabled() {
    run(lossless, |w| {
        w.crash_mysqld(DB1);
        let winner = w.run_until_claim_is_sent();
        assert!(!w.agents[winner].decision.as_ref().unwrap().want_writes_enabled);
        w.agents[winner].schedule.request();
        w.run_until("the claim is applied", |w| w.epoch() == 2);
        let claimed = w.lease().unwrap().sequence;
        w.assert_for(500, "the lease records that writes are enabled", |w| {
            w.lease().unwrap().writes_enabled
        });
        assert!(w.lease().unwrap().sequence > claimed);
    });
}

/// The IO thread is still stopped, but not because an operator stopped it.
#[test]
fn dropped_source_change_is_repeated_at_once() {
    run(lossless, |w| {
        w.crash_mysqld(DB1);
        w.run_until("a claim is applied", |w| w.epoch() == 2);
        let winner = w.master().unwrap();
        let replica = other_replica(winner);
        w.occupy_executor(replica, 60_000);
        w.run_until("the executor drops the source change", |w| {
            let actions = &w.agents[replica].decision.as_ref().unwrap().outcome.actions;
            actions
                .iter()
                .any(|action| matches!(action, Action::Mysql(MysqlAction::Replicate { .. })))
        });
        assert_eq!(w.source(replica), None);
        w.occupy_executor(replica, 0);
        w.run_for(400);
        assert_eq!(w.source(replica), Some(winner));
    });
}

fn two_hosts() -> Plan {
    Plan {
        hosts: 2,
        modes: vec![Mode::Automatic; 2],
        ..lossless()
    }
}

/// Waiting for missed acknowledgements would take 2 s here.
#[test]
fn new_primary_does_not_wait_for_a_replica_that_is_down() {
    for fault in [World::crash_mysqld, World::cut_power] {
        run(two_hosts, |w| {
            fault(w, DB1);
            w.run_until("db2 is the primary", |w| w.primary() == Some(DB2));
            w.run_for(400);
            assert!(is_degraded(w));
            assert!(
                matches!(w.servers[DB2].commit(w.t, true), Some((_, true))),
                "the commit returns at once"
            );
        });
    }
}

#[test]
fn new_primary_still_waits_if_degrading_is_disabled() {
    run(two_hosts, |w| {
        w.agents[DB2].config.degrade.times = None;
        w.crash_mysqld(DB1);
        w.run_until("db2 is the primary", |w| w.primary() == Some(DB2));
        w.assert_for(5_000, "the cluster is not degraded", |w| !is_degraded(w));
        w.agents[DB2].config.degrade.times = Some(5);
    });
}

#[test]
fn new_primary_waits_for_a_running_replica() {
    run(lossless, |w| {
        w.crash_mysqld(DB1);
        w.run_until("a claim is applied", |w| w.epoch() == 2);
        let replica = other_replica(w.master().unwrap());
        w.occupy_executor(replica, 1_000);
        w.assert_for(3_000, "the cluster is not degraded", |w| !is_degraded(w));
    });
}

#[test]
fn established_primary_waits_for_a_replica_that_goes_down() {
    run(two_hosts, |w| {
        w.crash_mysqld(DB2);
        w.assert_for(1_500, "the cluster is not degraded", |w| !is_degraded(w));
    });
}

#[test]
fn writes_are_not_enabled_until_that_is_persisted() {
    run(lossless, |w| {
        w.crash_mysqld(DB1);
        let winner = w.run_until_claim_is_sent();
        w.hosts[winner].disk.fault = Some((DiskFault::StateAndRunDir, u64::MAX));
        w.run_until("the other replica is the primary", |w| {
            assert!(w.servers[winner].super_read_only);
            w.primary() == Some(other_replica(winner))
        });
    });
}

#[test]
fn failover_and_agent_restart_work_with_a_full_state_dir() {
    run(lossless, |w| {
        w.hosts
            .iter_mut()
            .for_each(|host| host.disk.fault = Some((DiskFault::StateDir, u64::MAX)));
        w.crash_mysqld(DB1);
        w.run_until("a replica is the primary", |w| w.epoch() == 2 && w.primary().is_some());
        let primary = w.primary().unwrap();
        w.crash_agent(primary);
        w.restart_agent(primary);
        w.assert_for(5_000, "it stays the primary", |w| {
            w.epoch() == 2 && !w.servers[primary].super_read_only
        });
    });
}

#[test]
fn errant_transactions_in_the_relay_log_are_detected() {
    run(asynchronous, |w| {
        w.servers[DB3].stalled = true;
        w.run_for(200);
        write_past_db2(w);
        w.cut_power(DB1);
        w.cut_zookeeper(DB3);
        w.run_until("db2 is the primary", |w| w.primary() == Some(DB2));
        assert!(
            w.servers[DB2]
                .executed
                .gtids()
                .contains(&w.servers[DB3].executed.gtids())
        );
        w.reconnect(DB3);
        w.run_until("db3 reports errant transactions", |w| w.is_diverged(DB3));
        w.assert_for(1_000, "db3 does not replicate from db2", |w| w.source(DB3) != Some(DB2));
    });
}

/// Every `master` has version 0, so that version cannot protect the next holder's node.
#[test]
fn late_removal_of_a_stray_master_spares_the_next_holder() {
    let removal_is_in_transit = |w: &World| w.is_in_transit(DB1, |op| matches!(op, Op::Delete(Path::Master, _)));
    run(lossless, |w| {
        // A foreign write makes db1 lose the lease while it still owns `master`.
        let mut foreign = w.lease().unwrap().clone();
        foreign.sent = None;
        w.write(Path::Lease, Record::Lease(foreign));
        w.run_until("db1 has lost the lease", |w| w.agents[DB1].lease.is_none());
        w.hosts[DB1].calls_delayed = true;
        w.run_until("db1 removes its master node", removal_is_in_transit);
        w.run_until("another server is the primary", |w| {
            w.epoch() == 2 && w.primary().is_some()
        });
        assert!(removal_is_in_transit(w));
        let holder = w.master();
        w.hosts[DB1].calls_delayed = false;
        w.assert_for(500, "the new primary owns master", |w| w.master() == holder);
        assert!(!removal_is_in_transit(w));
    });
}

#[test]
fn diverged_server_leaves_offline_mode() {
    run(asynchronous, |w| {
        w.isolate(DB1);
        w.run_until("another server is the primary", |w| {
            w.epoch() == 2 && w.primary().is_some()
        });
        assert!(w.servers[DB1].offline);
        w.reconnect(DB1);
        w.run_until("db1 reports errant transactions", |w| w.is_diverged(DB1));
        w.run_until("db1 accepts readers", |w| !w.servers[DB1].offline);
        assert!(w.servers[DB1].super_read_only);
    });
}

#[test]
fn unresponsive_primary_stays_published_during_a_pause() {
    let has_failed = |w: &World| matches!(w.agents[DB1].server.health, Health::Failed { .. });
    run(lossless, |w| {
        w.pause(None);
        w.run_until("the lease is paused", |w| w.lease().unwrap().paused.is_some());
        w.servers[DB1].frozen = true;
        w.run_until("db1 has failed", has_failed);
        w.assert_for(4_000, "db1 is the primary", |w| w.primary() == Some(DB1));
        w.hosts[DB1].back.mysqld_thaws = Some(w.t);
        w.run_until("db1 responds", |w| !has_failed(w));
        w.recover();
        assert_eq!(w.epoch(), 1);
    });
}

/// The new agent never saw the server writable, and mysqld always starts read-only.
#[test]
fn restart_of_agent_and_mysqld_is_not_a_manual_read_only() {
    run(lossless, |w| {
        w.crash_agent(DB1);
        w.crash_mysqld(DB1);
        w.run_for(100);
        w.restart_mysqld(DB1);
        w.restart_agent(DB1);
        w.tick();
        w.run_until("the new agent holds the lease", |w| w.agents[DB1].lease.is_some());
        assert!(w.servers[DB1].super_read_only);
        w.assert_for(1_000, "the read-only is not manual", |w| {
            w.topology().unwrap().reason != Reason::ManualReadOnly
        });
        assert!(w.servers[DB1].accepts());
        assert_eq!(w.epoch(), 1);
    });
}

#[test]
fn read_only_just_after_a_promotion_is_undone_only_if_it_is_a_fence() {
    for is_fence in [false, true] {
        run(lossless, |w| {
            w.crash_mysqld(DB1);
            w.run_until("another server is the primary", |w| {
                w.epoch() == 2 && w.primary().is_some()
            });
            let primary = w.primary().unwrap();
            w.run_until("no commit waits", |w| w.servers[primary].waiting.is_empty());
            (w.servers[primary].super_read_only, w.servers[primary].offline) = (true, is_fence);
            if !is_fence {
                w.assert_for(6_000, "the server stays read-only", |w| {
                    w.servers[primary].super_read_only
                });
                assert_eq!(w.topology().unwrap().reason, Reason::ManualReadOnly);
                w.servers[primary].super_read_only = false;
            }
            w.run_until("writes are enabled again", |w| w.servers[primary].accepts());
            assert_eq!(w.epoch(), 2);
        });
    }
}

/// The commits block read-only, so the remote fence ends at `offline_mode`. Only the local agent can escalate.
#[test]
fn commits_that_wait_on_a_remotely_fenced_server_are_ended() {
    run(lossless, |w| {
        w.crash_agent(DB1);
        w.isolate(DB1);
        w.servers[DB1].commit(w.t, true).expect("db1 is writable");
        w.run_until("the replicas have stopped their IO threads", replicas_have_stopped);
        w.reconnect(DB1);
        w.run_until("another server is the primary", |w| {
            w.epoch() == 2 && w.primary().is_some()
        });
        let old = &w.servers[DB1];
        assert!(old.offline && !old.super_read_only && !old.waiting.is_empty());
        w.restart_agent(DB1);
        w.run_until("db1 is read-only", |w| {
            w.servers[DB1].super_read_only && w.servers[DB1].waiting.is_empty()
        });
    });
}

fn hand_over_to_db2(w: &mut World) {
    w.ask_for_a_switchover(DB2);
    w.run_until("db1 has released the lease to db2", |w| {
        w.switchover_progress() == Some(Progress::Released)
    });
    assert_eq!((w.epoch(), w.master()), (1, None));
}

/// The target is gone, and the old primary's new agent knows nothing of the switchover.
#[test]
fn switchover_ends_after_both_agents_crash() {
    run(lossless, |w| {
        hand_over_to_db2(w);
        w.crash_agent(DB1);
        w.crash_agent(DB2);
        w.run_for(100);
        w.restart_agent(DB1);
        w.run_until("there is a primary", |w| w.primary().is_some());
        assert_eq!(w.switchover_progress(), Some(Progress::Undone));
    });
}

/// No replica's vote counts after the reboot, so the old primary's must.
#[test]
fn cluster_recovers_from_a_power_failure_during_a_switchover() {
    run(lossless, |w| {
        hand_over_to_db2(w);
        [DB1, DB2, DB3].into_iter().for_each(|i| w.cut_power(i));
        w.run_for(500);
        assert_eq!((w.epoch(), w.primary()), (1, None));
    });
}

#[test]
fn agent_suspended_during_its_claim_publishes_in_its_next_session() {
    run(lossless, |w| {
        w.crash_mysqld(DB1);
        let winner = w.run_until_claim_is_sent();
        w.suspend_agent(winner);
        w.run_until("the claim is applied", |w| w.master() == Some(winner));
        w.restart_mysqld(DB1);
        w.run_until("another server is the primary", |w| {
            w.epoch() == 3 && w.primary().is_some()
        });
        w.run_until("the session has expired", |w| w.agent_node_version(winner).is_none());
        w.resume_agent(winner);
        w.run_until("the agent keeps publishing", |w| {
            w.agent_node_version(winner) >= Some(5)
        });
        assert_eq!(w.agents[winner].lease, None);
    });
}

/// The replicas cannot wait for a renewal, because the primary's agent is the last to reconnect.
#[test]
fn replicas_resume_when_zookeeper_returns_during_a_brief_partition() {
    run(lossless, |w| {
        [DB1, DB2, DB3].into_iter().for_each(|i| w.cut_zookeeper(i));
        w.run_for(600);
        w.isolate(DB1);
        w.run_until("the replicas have stopped their IO threads", replicas_have_stopped);
        w.reconnect(DB2);
        w.reconnect(DB3);
        w.run_until("the replicas have reconnected", |w| {
            [DB2, DB3].iter().all(|i| w.agents[*i].snapshot.is_usable())
        });
        assert!(replicas_have_stopped(w));
        w.hosts[DB1].network_cut = false;
        w.run_until("the replicas have resumed", |w| {
            w.source(DB2) == Some(DB1) && w.source(DB3) == Some(DB1)
        });
        assert!(!w.agents[DB1].connected);
        w.recover();
        assert_eq!(w.epoch(), 1);
    });
}

/// Forces the promotion of db2, which lacks a transaction of db3 and crashes before it enables writes. Returns once db3
/// has claimed the next epoch, while it still considers that transaction errant.
fn claim_after_an_abandoned_forced_promotion(w: &mut World) {
    write_past_db2(w);
    w.cut_power(DB1);
    w.cut_zookeeper(DB3);
    w.run_until("there is no primary", |w| w.primary().is_none());
    w.promote(DB2, true);
    w.run_until("db2 has claimed the role", |w| w.master() == Some(DB2));
    w.crash_agent(DB2);
    w.reconnect(DB3);
    w.run_until("db3 reports errant transactions", |w| w.is_diverged(DB3));
    w.run_until("db2's session has expired", |w| w.master().is_none());
    assert!(!w.lease().unwrap().writes_enabled);
    w.restart_agent(DB2);
    w.run_until("db3 has claimed the role", |w| w.master() == Some(DB3));
    assert!(w.is_diverged(DB3));
}

/// They would otherwise exclude it from the election after its own epoch.
#[test]
fn primary_forgets_transactions_that_were_errant_against_an_abandoned_claim() {
    run(lossless, |w| {
        claim_after_an_abandoned_forced_promotion(w);
        w.run_until("db3 is the primary", |w| w.primary() == Some(DB3));
        assert!(!w.is_diverged(DB3));
    });
}

/// db3 counts as the last writer, but never enabled writes and so still considers its transaction errant.
#[test]
fn transactions_in_the_floor_do_not_exclude_their_claimant() {
    run(lossless, |w| {
        claim_after_an_abandoned_forced_promotion(w);
        w.crash_agent(DB2);
        w.occupy_executor(DB3, 60_000);
        w.run_until("the lease records that writes are enabled", |w| {
            w.lease().unwrap().writes_enabled
        });
        w.cut_zookeeper(DB3);
        w.run_until("db3's session has expired", |w| w.master().is_none());
        assert!(w.is_diverged(DB3) && w.servers[DB3].super_read_only);
        w.occupy_executor(DB3, 0);
        w.reconnect(DB3);
        w.run_until("db3 is the primary", |w| w.primary() == Some(DB3));
        assert_eq!(w.epoch(), 4);
    });
}

fn commit_megabytes(w: &mut World, megabytes: u64) -> Tx {
    w.servers[DB1]
        .commit_bytes(w.t, true, megabytes * MB)
        .expect("db1 is writable")
        .0
}

fn db1_keeps_its_role(w: &World) -> bool {
    w.epoch() == 1 && w.primary() == Some(DB1) && w.servers[DB1].accepts() && w.servers[DB1].incarnation == 1
}

fn is_degraded(w: &World) -> bool {
    w.topology().unwrap().durability.degraded
}

/// Returns whether the agent reports a reason against promoting its server.
fn is_ineligible(w: &World, i: usize) -> bool {
    !w.agents[i].decision.as_ref().unwrap().ineligible.is_empty()
}

/// The write and the sync each take longer than `heartbeat.stall_timeout`. No counter moves during the sync.
#[test]
fn large_commit_causes_no_fence_or_role_change() {
    run(lossless, |w| {
        (w.servers[DB1].speeds.disk, w.servers[DB2].speeds.link) = (12, 1_000);
        let tx = commit_megabytes(w, 400);
        let executed = w.servers[DB1].executed.all.len();
        w.run_for(1_000);
        w.assert_for(65_000, "db1 is a slow primary", |w| {
            db1_keeps_its_role(w) && matches!(w.agents[DB1].server.health, Health::Slow { .. })
        });
        assert!(w.servers[DB1].executed.all.len() <= executed + 1, "later commits wait");
        w.assert_for(3_000, "db1 is a lossless primary", |w| {
            db1_keeps_its_role(w) && !is_degraded(w)
        });
        assert!(w.servers[DB1].executed.all.contains(&tx));
    });
}

/// Unlike a large commit, this wait shows no progress.
#[test]
fn hung_disk_causes_a_failover_after_the_stall_timeout() {
    run(lossless, |w| {
        w.servers[DB1].speeds.disk = 0;
        w.assert_for(29_000, "db1 is the primary", db1_keeps_its_role);
        w.run_until("another server is the primary", |w| {
            w.epoch() == 2 && w.primary().is_some()
        });
        w.servers[DB1].speeds = w.plan.speeds;
    });
}

/// The documented limit in `docs/reference/failure-modes.md#limits`.
#[test]
fn slow_transfer_degrades_the_cluster_without_a_role_change() {
    run(lossless, |w| {
        (w.servers[DB2].speeds.link, w.servers[DB3].speeds.link) = (5, 5);
        let tx = commit_megabytes(w, 40);
        w.assert_for(6_000, "db1 is the primary", db1_keeps_its_role);
        assert!(is_degraded(w) && w.servers[DB1].executed.all.contains(&tx) && !w.servers[DB2].has_received(tx));
        w.assert_for(10_000, "db1 is the primary", db1_keeps_its_role);
        assert!(!is_degraded(w));
    });
}

/// db2 applies one transaction, and db3 receives it, for longer than a replica may stall.
#[test]
fn replicas_that_work_on_a_large_transaction_stay_eligible() {
    run(lossless, |w| {
        (w.servers[DB2].speeds.applier, w.servers[DB3].speeds.link) = (1, 1);
        let tx = commit_megabytes(w, 40);
        w.assert_for(35_000, "both replicas are eligible", |w| {
            !is_ineligible(w, DB2) && !is_ineligible(w, DB3)
        });
        assert!(w.servers[DB2].relay.contains(&tx) && !w.servers[DB3].has_received(tx));
    });
}

/// The backlog takes longer to apply than `failover.catch_up_timeout`.
#[test]
fn failover_with_a_relay_log_backlog_loses_nothing() {
    run(lossless, |w| {
        (w.servers[DB2].speeds.applier, w.servers[DB3].speeds.applier) = (5, 5);
        let tx = commit_megabytes(w, 60);
        w.run_for(2_500);
        let acknowledged = w.servers[DB1].executed.gtids();
        assert!(w.servers[DB1].executed.all.contains(&tx));
        assert!([DB2, DB3].iter().all(|i| w.servers[*i].relay.len() > 5));
        w.crash_mysqld(DB1);
        w.assert_for(8_000, "no server is writable", |w| {
            !w.servers.iter().any(|server| server.accepts())
        });
        w.run_until("another server is the primary", |w| {
            w.epoch() > 1 && w.primary().is_some()
        });
        assert!(w.servers[w.primary().unwrap()].executed.gtids().contains(&acknowledged));
    });
}

/// db2 has no backlog and would be ready sooner, but only db3 has received the acknowledged transaction.
#[test]
fn failover_keeps_a_large_transaction_that_one_replica_received() {
    run(lossless, |w| {
        (w.servers[DB2].speeds.link, w.servers[DB3].speeds.applier) = (5, 5);
        let tx = commit_megabytes(w, 40);
        w.run_until("the commit has returned", |w| w.servers[DB1].executed.all.contains(&tx));
        w.crash_mysqld(DB1);
        assert!(!w.servers[DB2].has_received(tx) && w.servers[DB3].relay.contains(&tx));
        w.run_until("another server is the primary", |w| {
            w.epoch() > 1 && w.primary().is_some()
        });
        assert!(w.servers[w.primary().unwrap()].executed.all.contains(&tx));
    });
}

fn with_hook(takes: u64) -> Plan {
    Plan {
        hook: Some(Hook { takes, vetoes: false }),
        ..lossless()
    }
}

fn with_service_unit() -> Plan {
    Plan {
        service_unit: true,
        ..lossless()
    }
}

fn run_until_hook_starts(w: &mut World) -> usize {
    let running = |w: &World| w.agents.iter().position(|agent| agent.hook_exits.is_some());
    w.run_until("a pre_promote hook runs", |w| running(w).is_some());
    running(w).unwrap()
}

#[test]
fn pre_promote_veto_lets_the_other_candidate_win() {
    run(
        || with_hook(100),
        |w| {
            w.crash_mysqld(DB1);
            let leader = run_until_hook_starts(w);
            w.hosts[leader].hook.as_mut().unwrap().vetoes = true;
            w.run_until("a claim is applied", |w| w.epoch() == 2);
            assert_eq!(w.master(), Some(other_replica(leader)));
        },
    );
}

#[test]
fn election_waits_for_a_slow_pre_promote_hook() {
    run(
        || with_hook(4_000),
        |w| {
            w.crash_mysqld(DB1);
            let leader = run_until_hook_starts(w);
            w.assert_for(3_900, "no claim is applied", |w| w.epoch() == 1);
            w.run_for(1_000);
            assert_eq!(w.primary(), Some(leader));
        },
    );
}

#[test]
fn pre_promote_veto_refuses_a_switchover_without_downtime() {
    run(
        || with_hook(1_000),
        |w| {
            w.hosts[DB2].hook.as_mut().unwrap().vetoes = true;
            w.ask_for_a_switchover(DB2);
            w.assert_for(2_000, "db1 is the primary", db1_keeps_its_role);
            assert_eq!(w.switchover_progress(), Some(Progress::Refused));
        },
    );
}

/// Starts a switchover to db2 while a client keeps a transaction open, and runs until the drain has begun.
fn start_draining(w: &mut World) {
    w.ask_for_a_switchover(DB2);
    w.servers[DB1].transaction_until = u64::MAX;
    w.run_until("the switchover is announced", |w| {
        w.topology().is_some_and(|topology| topology.draining)
    });
}

#[test]
fn switchover_waits_for_an_open_transaction_until_the_drain_timeout() {
    run(lossless, |w| {
        start_draining(w);
        w.assert_for(450, "db1 is writable", |w| w.servers[DB1].accepts());
        w.run_until("db2 is the primary", |w| w.primary() == Some(DB2));
    });
}

#[test]
fn agent_restart_during_a_drain_resumes_the_proxy() {
    run(
        || with_hook(100),
        |w| {
            start_draining(w);
            assert!(w.hosts[DB1].proxy_drained.is_some());
            w.crash_agent(DB1);
            w.restart_agent(DB1);
            w.run_until("switchover_aborted has run", |w| w.hosts[DB1].proxy_drained.is_none());
            assert!(db1_keeps_its_role(w));
            w.run_until("clients are released", |w| {
                w.topology().is_some_and(|topology| !topology.draining)
            });
        },
    );
}

#[test]
fn primary_that_is_isolated_during_a_drain_is_fenced_and_resumes_the_proxy() {
    run(
        || with_hook(100),
        |w| {
            start_draining(w);
            w.isolate(DB1);
            w.run_until("switchover_aborted has run", |w| w.hosts[DB1].proxy_drained.is_none());
            w.run_until("another server is the primary", |w| {
                w.epoch() == 2 && w.primary().is_some()
            });
        },
    );
}

#[test]
fn pre_demote_veto_refuses_a_switchover_without_downtime() {
    run(
        || with_hook(400),
        |w| {
            w.hosts[DB1].hook.as_mut().unwrap().vetoes = true;
            w.ask_for_a_switchover(DB2);
            w.run_until("pre_demote runs", |w| w.hosts[DB1].proxy_drained.is_some());
            w.assert_for(1_000, "db1 is the primary", db1_keeps_its_role);
            assert_eq!(
                (w.switchover_progress(), w.hosts[DB1].proxy_drained),
                (Some(Progress::Refused), None)
            );
        },
    );
}

/// Isolates db1 with a commit that waits for an acknowledgement, so that its agent kills mysqld once it learns of the
/// successor. Crash recovery later makes that commit an errant transaction.
fn fail_over_from_a_killed_primary(w: &mut World) -> Tx {
    w.isolate(DB1);
    let (tx, _) = w.servers[DB1].commit(w.t, true).expect("db1 is writable");
    w.run_until("another server is the primary", |w| {
        w.epoch() == 2 && w.primary().is_some()
    });
    w.reconnect(DB1);
    w.run_until("the fence has killed mysqld", |w| !w.servers[DB1].up);
    tx
}

#[test]
fn agent_starts_the_unit_after_its_fence_killed_mysqld() {
    run(with_service_unit, |w| {
        fail_over_from_a_killed_primary(w);
        w.assert_for(4_000, "systemd gets time to restart mysqld", |w| !w.servers[DB1].up);
        w.isolate(DB1);
        w.assert_for(8_000, "mysqld stays down without ZooKeeper", |w| !w.servers[DB1].up);
        w.reconnect(DB1);
        w.run_until("mysqld runs", |w| w.servers[DB1].up);
        w.assert_for(1_000, "db1 is read-only", |w| w.servers[DB1].super_read_only);
    });
}

/// Returns the errant transaction and the donor, once a clone of the diverged db1 is running.
fn start_to_rebuild_db1(w: &mut World) -> (Tx, usize) {
    let errant = fail_over_from_a_killed_primary(w);
    w.run_until("db1 reports errant transactions", |w| w.is_diverged(DB1));
    assert!(w.servers[DB1].executed.all.contains(&errant));
    w.request_rejoin(DB1, true);
    w.run_until("the clone runs", |w| w.servers[DB1].clone_job.is_some());
    (errant, w.servers[DB1].clone_job.as_ref().unwrap().donor)
}

fn finish_rebuilding_db1(w: &mut World, errant: Tx) {
    w.run_until("the rejoin has ended", |w| w.agents[DB1].server.rejoined.is_some());
    assert!(w.agents[DB1].server.rejoined.as_ref().unwrap().done);
    assert!(!w.is_diverged(DB1) && !w.servers[DB1].has_received(errant));
    assert_eq!((w.epoch(), w.source(DB1)), (2, w.primary()));
}

/// mysqld exits at the end of the clone, so the agent must also start the unit.
#[test]
fn diverged_server_is_rebuilt_by_a_clone() {
    run(with_service_unit, |w| {
        let (errant, donor) = start_to_rebuild_db1(w);
        assert_eq!(donor, other_replica(w.primary().unwrap()));
        finish_rebuilding_db1(w, errant);
        w.run_until("db1 is in the sync set", |w| {
            w.topology().unwrap().durability.counts_on("db1")
        });
    });
}

#[test]
fn clone_continues_across_an_agent_restart() {
    run(lossless, |w| {
        let (errant, _) = start_to_rebuild_db1(w);
        let began = |w: &World| w.servers[DB1].clone_job.as_ref().unwrap().status.began.clone();
        let first = began(w);
        w.crash_agent(DB1);
        w.run_for(300);
        w.restart_agent(DB1);
        finish_rebuilding_db1(w, errant);
        assert_eq!(began(w), first);
    });
}

#[test]
fn clone_from_a_lost_donor_is_cancelled_and_repeated() {
    run(lossless, |w| {
        let (errant, donor) = start_to_rebuild_db1(w);
        w.cut_power(donor);
        w.run_until("the clone is cancelled", |w| {
            !w.servers[DB1].clone_job.as_ref().unwrap().status.running
        });
        w.assert_for(4_000, "the empty server does not replicate", |w| {
            w.source(DB1).is_none()
        });
        finish_rebuilding_db1(w, errant);
        assert_eq!(w.servers[DB1].clone_job.as_ref().map(|job| job.donor), w.primary());
    });
}

fn is_contained(w: &World) -> bool {
    w.servers[DB1].is_held
}

/// See `docs/internals/protocol.md#containment`.
#[test]
fn contained_primary_resumes_after_a_general_outage() {
    run(lossless, |w| {
        let (epoch, process) = (w.epoch(), w.servers[DB1].incarnation);
        [DB1, DB2, DB3].into_iter().for_each(|i| w.isolate(i));
        w.run_until("db1 is contained", is_contained);
        w.assert_for(8_000, "db1 is contained", |w| w.servers[DB1].up && is_contained(w));
        [DB1, DB2, DB3].into_iter().for_each(|i| w.reconnect(i));
        w.run_until("db1 commits again", |w| {
            w.servers[DB1].accepts() && w.servers[DB1].waiting.is_empty()
        });
        assert_eq!((w.epoch(), w.servers[DB1].incarnation), (epoch, process));
    });
}

#[test]
fn contained_primary_is_killed_when_it_learns_of_its_successor() {
    run(lossless, |w| {
        w.isolate(DB1);
        w.run_until("another server is the primary", |w| {
            w.primary().is_some_and(|i| i != DB1)
        });
        w.assert_for(3_000, "db1 is contained", |w| w.servers[DB1].up && is_contained(w));
        w.reconnect(DB1);
        w.run_until("db1 is killed", |w| !w.servers[DB1].up);
    });
}
