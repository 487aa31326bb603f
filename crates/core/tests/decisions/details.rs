//! Checks beyond rules and action names: ZooKeeper transaction contents and multi-step sequences.

use std::time::Duration;

use fixtures::world::{
    NOW, VERSION, World, asked, beat_at, disabling_writes, gtids, led_away, names, primary, promoted, replica, request,
    seen, switching, vacant, voted, write,
};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use mysql_ha_core::model::facts::SemiSyncReplica;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, MemberState, Progress, Topology};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::Heartbeat;
use mysql_ha_core::model::snapshot::Node;

use super::durability::settled;

#[test]
fn a_claim_checks_each_counted_lock_and_replaces_exactly_what_was_seen() {
    let decision = voted().step();
    let claim = write(&decision);
    assert_eq!(claim.purpose, Purpose::Claim);
    for sequence in [1, 2] {
        assert!(
            claim.ops.contains(&Op::Check(Path::Lock(sequence), VERSION)),
            "the claim must check every vote: {claim:?}"
        );
    }
    let topology = claim.ops.iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(next), version) => Some((next, *version)),
        _ => None,
    });
    let (next, version) = topology.unwrap();
    assert_eq!((next.epoch, &next.primary, version), (8, &None, VERSION));
    assert_eq!(next.durability.floor, gtids(9), "the claim must record a floor");
    assert!(claim.ops.iter().any(|op| matches!(op, Op::Create(Path::Master, _))));
    let lease = claim.ops.iter().find_map(|op| match op {
        Op::Set(Path::Lease, Record::Lease(lease), VERSION) => Some(lease),
        _ => None,
    });
    assert!(lease.unwrap().writes_enabled, "a released lease needs no wait");
}

/// See `docs/internals/hazards.md#3-stale-votes`.
#[test]
fn vote_checks_its_topology_and_lease_versions() {
    let decision = vacant().step();
    let vote = write(&decision);
    assert_eq!(vote.purpose, Purpose::Vote);
    for path in [Path::Topology, Path::Lease] {
        assert!(vote.ops.contains(&Op::Check(path, VERSION)), "{vote:?}");
    }
}

#[test]
fn claim_over_an_unreleased_lease_does_not_enable_writes() {
    let mut world = voted();
    world.lease().released = false;
    let decision = world.step();
    let writes_enabled = write(&decision)
        .ops
        .iter()
        .any(|op| matches!(op, Op::Set(Path::Lease, Record::Lease(l), _) if l.writes_enabled));
    assert!(
        !writes_enabled,
        "the claim must not record `writes_enabled` before the wait ends"
    );
    assert_eq!(wait_after_claim(world, &decision), Duration::from_secs(9));
}

/// Returns how long the winner waits after its claim at `NOW`, if every remote fence fails.
pub(super) fn wait_after_claim(mut world: World, claim: &Decision) -> Duration {
    assert_eq!(names(claim), ["Claim"]);
    world.commit(claim);
    // Steps 1 ms before each tenth of a second too, so that a wait that ends early is noticed.
    for length in [99, 1].repeat(100) {
        if names(&world.step()) == ["FenceRemote"] {
            world.failed(MysqlKind::FenceRemote, "no answer", world.now, true);
        }
        if world.step().want_writes_enabled {
            return world.now.since(NOW);
        }
        world.wait(Duration::from_millis(length));
    }
    panic!("the winner still waits after 10 s");
}

#[test]
fn a_later_claim_never_waits_shorter_than_an_earlier_one() {
    let mut world = voted();
    world.lease().released = false;
    world.step();
    world.lease().released = true;
    let claim = world.step();
    assert_eq!(wait_after_claim(world, &claim), Duration::from_secs(9));
}

#[test]
fn enabling_writes_expires_before_the_lease_and_requires_acks() {
    let mut world = promoted();
    world.local_lease().writes_enabled = true;
    let until = world.local_lease().until;
    let decision = world.step();
    let expected = MysqlAction::EnableWrites {
        not_after: until - Duration::from_secs(1),
        acknowledgements: 1,
    };
    assert_eq!(
        decision.outcome.actions,
        [Action::Mysql(expected)],
        "enabling writes must include the lease deadline"
    );
}

/// See `docs/internals/hazards.md#2-early-release`.
#[test]
fn holder_that_never_enabled_writes_does_not_release_the_lease() {
    for writes_enabled in [true, false] {
        let mut world = promoted();
        world.local_lease().writes_enabled = writes_enabled;
        world.view.server.process = mysql_ha_core::model::server::Process::Exited { at: NOW };
        world.view.server.health = mysql_ha_core::model::server::Health::Failed {
            since: NOW,
            why: "exited".into(),
        };
        let decision = world.step();
        assert_eq!(decision.rule, Rule::PrimaryExited);
        let released = write(&decision)
            .ops
            .iter()
            .any(|op| matches!(op, Op::Set(Path::Lease, ..)));
        assert_eq!(
            released, writes_enabled,
            "only a holder that enabled writes may release the lease"
        );
    }
}

/// The last writer has every write that it acknowledged, so it can resume without a quorum. Earlier writers cannot.
/// See `docs/internals/hazards.md#13-last-writer-lockout`.
#[test]
fn the_last_writer_needs_no_quorum() {
    for (last_writer, rule) in [("db2", Rule::Claim), ("db1", Rule::AwaitQuorum)] {
        let mut world = vacant().lock(1, "db2", 9).with(|w| {
            w.lease().name = last_writer.into();
            w.topology().last_writer = Some(last_writer.into());
            w.view.snapshot.agents.remove("db3");
        });
        assert_eq!(world.step().rule, rule, "{last_writer}");
    }
}

/// A server may enable writes and die before `topology` names it. Its predecessor may lack those writes.
/// See `docs/internals/hazards.md#13-last-writer-lockout`.
#[test]
fn last_writer_is_the_holder_that_recorded_writes_enabled() {
    let mut world = vacant().lock(1, "db2", 9).with(|w| {
        w.topology().last_writer = Some("db2".into());
        w.view.snapshot.agents.remove("db3");
    });
    assert!(world.lease().writes_enabled && world.lease().name == "db1");
    assert_eq!(world.step().rule, Rule::AwaitQuorum);
}

/// Removing a member or restoring semi-sync needs a later heartbeat that was acknowledged under the new settings. The
/// GTIDs executed before that heartbeat become the floor. See `docs/internals/hazards.md#5-quorum-change`.
#[test]
fn floor_includes_later_acks_before_a_removal_or_restore() {
    for (sent_after, rule) in [(0, Rule::SteadyPrimary), (1, Rule::RemoveRetiredMember)] {
        let mut removing = retiring().with(|w| {
            w.step();
            w.view.server.heartbeat = Some(beat_at(NOW + Duration::from_millis(sent_after)));
        });
        let decision = removing.step();
        assert_eq!(decision.rule, rule);
        if rule == Rule::RemoveRetiredMember {
            let next = next_topology(&decision);
            assert_eq!(
                (next.durability.sync, next.durability.floor),
                (vec!["db2".to_owned()], gtids(9))
            );
        }
    }
    for (sent_after, rule) in [(0, Rule::SteadyPrimary), (1, Rule::RestoreSemiSync)] {
        let mut restoring = primary().with(|w| {
            w.topology().durability.degraded = true;
            settled(w, 1);
            w.view.server.heartbeat = Some(beat_at(NOW + Duration::from_millis(sent_after)));
        });
        let decision = restoring.step();
        assert_eq!(decision.rule, rule);
        if rule == Rule::RestoreSemiSync {
            let next = next_topology(&decision);
            assert_eq!((next.durability.degraded, next.durability.floor), (false, gtids(9)));
        }
    }
}

/// db3 is leaving the sync set and has confirmed that it no longer acknowledges.
fn retiring() -> World {
    primary().with(|w| {
        w.topology().durability.retiring = vec!["db3".into()];
        w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
        w.agent("db3").source.as_mut().unwrap().sql_running = false;
        w.agent("db3").acknowledges = false;
    })
}

pub(super) fn next_topology(decision: &Decision) -> Topology {
    let of = |op: &Op| match op {
        Op::Set(Path::Topology, Record::Topology(next), VERSION) => Some((**next).clone()),
        _ => None,
    };
    write(decision).ops.iter().find_map(of).unwrap()
}

/// A semi-sync wait that can time out guarantees nothing, so a heartbeat committed under it proves nothing.
/// See `docs/internals/hazards.md#9-semi-sync-fallback`.
#[test]
fn semi_sync_timeout_is_repaired_and_proves_nothing() {
    let weak = |w: &mut World| w.facts().semi_sync.source.as_mut().unwrap().strict = false;
    let decision = primary().with(weak).step();
    assert_eq!(
        (decision.rule, names(&decision).join(" ")),
        (Rule::EnforceSemiSync, "AwaitAcknowledgements".to_owned())
    );
    let mut removing = retiring().with(|w| {
        w.step();
        w.view.server.heartbeat = Some(beat_at(NOW + Duration::from_millis(1)));
        weak(w);
        // A recent failed repair lets the later rules run.
        w.failed(MysqlKind::AwaitAcknowledgements, "no", NOW, true);
    });
    assert_eq!(removing.step().rule, Rule::SteadyPrimary);
}

/// A heartbeat can commit while an operator briefly disables semi-sync between two probes.
/// See `docs/internals/hazards.md#9-semi-sync-fallback`.
#[test]
fn unacknowledged_heartbeat_proves_nothing() {
    let leaving = retiring().with(|w| drop(w.step()));
    let degraded = primary().with(|w| {
        w.topology().durability.degraded = true;
        settled(w, 1);
    });
    for (world, proven) in [(leaving, Rule::RemoveRetiredMember), (degraded, Rule::RestoreSemiSync)] {
        for (acknowledged_by, rule) in [(None, Rule::SteadyPrimary), (Some(1), proven)] {
            let beat = Heartbeat {
                acknowledged_by,
                ..beat_at(NOW + Duration::from_millis(1))
            };
            let mut world = world.clone().with(|w| w.view.server.heartbeat = Some(beat));
            assert_eq!(world.step().rule, rule, "{acknowledged_by:?}");
        }
    }
}

/// A sync set member publishes that it may acknowledge, and enables semi-sync only once its snapshot shows that.
/// See `docs/internals/hazards.md#18-stale-membership`.
#[test]
fn member_publishes_before_it_acknowledges() {
    for (output, actions) in [(false, ""), (true, "Acknowledge")] {
        let mut world = replica().with(|w| {
            w.facts().semi_sync.replica = Some(SemiSyncReplica {
                enabled: false,
                active: false,
            });
            w.agent("db2").acknowledges = output;
        });
        let decision = world.step();
        assert_eq!(
            (decision.rule, names(&decision).join(" ")),
            (Rule::ReconcileAcks, actions.to_owned())
        );
        assert!(decision.may_acknowledge, "published with the next renewal");
    }
}

/// See `docs/internals/hazards.md#19-abandoned-switchover`.
#[test]
fn request_from_an_old_epoch_or_past_its_timeout_is_void() {
    let mut ended = request(Progress::Requested);
    ended.epoch = 6;
    let late = Duration::from_millis(ended.timeout_ms);
    for (request, age) in [(ended, Duration::ZERO), (request(Progress::Requested), late)] {
        let mut world = asked().with(|w| {
            w.view.snapshot.switchover = Node::Present(seen(request, 0, age));
            w.view.snapshot.agents.get_mut("db2").unwrap().first_seen = NOW;
        });
        let decision = world.step();
        assert_eq!(
            (decision.rule, decision.outcome.reason),
            (Rule::ValidateSwitchover, Reason::SwitchoverRefused)
        );
    }
}

/// An agent that restarts between its claim and its history record loses its in-memory state. Found by simulation.
#[test]
fn history_records_lost_transactions() {
    let mut world = voted().with(|w| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.lease().watermark = gtids(12);
    });
    let claimed = next_topology(&world.step());
    assert_eq!(claimed.lost, gtids(12).subtract(&gtids(9)));

    let mut restarted = promoted().with(World::restart_agent);
    restarted.topology().lost = claimed.lost.clone();
    restarted.step();
    restarted.topology().primary = Some("db1".into());
    restarted.local_lease().writes_enabled = true;
    restarted.facts().super_read_only = false;
    let history = write(&restarted.step()).ops.iter().find_map(|op| match op {
        Op::Create(Path::History(_), Record::History(history)) => Some(history.lost.clone()),
        _ => None,
    });
    assert_eq!(history, Some(claimed.lost));
}

/// A switchover target's probe may be one heartbeat old at the claim. It has a newer one when it enables writes.
#[test]
fn downtime_counts_from_the_last_heartbeat() {
    let mut world = promoted();
    world.step();
    world.now = NOW + Duration::from_millis(500);
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    world.facts().heartbeat_age = Some(Duration::from_millis(200));
    world.step();
    world.local_lease().writes_enabled = true;
    world.facts().super_read_only = false;
    assert_eq!(world.step().rule, Rule::Publish);
    world.topology().primary = Some("db1".into());
    let stopped = write(&world.step()).ops.iter().find_map(|op| match op {
        Op::Create(Path::History(_), Record::History(history)) => history.writes_stopped_ms,
        _ => None,
    });
    assert_eq!(stopped, Some(200.0));
}

/// `lost` carries over if the winner never became primary. Otherwise it is already in the history.
#[test]
fn lost_transactions_are_kept_until_a_primary_is_published() {
    let lost = gtids(12).subtract(&gtids(9));
    let mut world = voted().with(|w| w.topology().durability.mode = DurabilityMode::Async);
    world.topology().lost = lost.clone();
    assert_eq!(next_topology(&world.step()).lost, lost);
    let mut world = vacant().with(|w| {
        w.topology().primary = Some("db1".into());
        w.lease().released = false;
    });
    world.topology().lost = lost;
    let decision = world.step();
    assert_eq!(
        (decision.rule, next_topology(&decision).lost),
        (Rule::ClearPrimary, Default::default())
    );
}

/// An inconsistent ZooKeeper server may lack `master`, so the leader must confirm its absence, even without mysqld.
#[test]
fn leader_clears_the_primary_in_the_topology() {
    for with_server in [true, false] {
        let mut world = vacant().with(|w| {
            w.topology().primary = Some("db1".into());
            w.lease().released = false;
        });
        if !with_server {
            world.view.server.facts = None;
        }
        let version = world.view.snapshot.lease.present().expect("a lease").version;
        let decision = world.step();
        let ops = &write(&decision).ops;
        assert!(matches!(ops[0], Op::Create(Path::Master, _)), "{with_server}: {ops:?}");
        assert_eq!(
            ops[1..3],
            [Op::Delete(Path::Master, 0), Op::Check(Path::Lease, version)]
        );
    }
}

/// The switchover timeout only limits waiting. Writes block for a few seconds at most, whatever the timeout.
#[test]
fn switchover_blocks_writes_for_seconds_at_most() {
    let mut world = switching().with(|w| {
        w.local_lease().until = NOW + Duration::from_secs(60);
        led_away(w);
    });
    let decision = world.step();
    let limit = decision.outcome.actions.iter().find_map(|action| match action {
        Action::Mysql(MysqlAction::DisableWrites { limit }) => Some(*limit),
        _ => None,
    });
    assert_eq!(limit, Some(Duration::from_secs(1)));
    // If disabling writes fails, heartbeats and client writes continue. The final result names the blocker.
    world.failed(MysqlKind::DisableWrites, "a lock of app", world.now, true);
    assert!(world.step().heartbeat_write);
    let mut disabled_at = Vec::new();
    for _ in 0..150 {
        world.now = world.now + Duration::from_millis(100);
        let (decision, at) = (world.step(), world.now);
        match names(&decision).join(" ").as_str() {
            "CheckBlockers" => {
                let running = world.start(MysqlAction::CheckBlockers, at);
                world.succeed(running, at);
            }
            "Drain" => world.view.server.actions.drained = Some(at),
            "Members" => world.topology().draining = next_topology(&decision).draining,
            "DisableWrites" => {
                disabled_at.push(at.since(NOW).as_secs());
                world.failed(MysqlKind::DisableWrites, "a lock", at, true);
            }
            _ => {}
        }
    }
    assert_eq!(disabled_at, [4, 8, 13]);
    world.now = NOW + Duration::from_secs(20);
    let decision = world.step();
    assert!(
        decision
            .outcome
            .detail
            .to_string()
            .contains("rolled back: tried 4 times: a lock"),
        "{}",
        decision.outcome.detail
    );
    // If the result is lost, the next step repeats it.
    let again = world.step();
    assert_eq!(
        (again.rule, &again.outcome.detail),
        (Rule::ValidateSwitchover, &decision.outcome.detail)
    );
    // After the release, the other members also wait only a few seconds.
    let mut closed = disabling_writes().with(|w| {
        w.facts().super_read_only = true;
        w.fence_for_switchover();
    });
    let released = closed.step();
    let hold = next_topology(&released).handover.unwrap().hold_ms;
    let own = closed.view.config.op_timeout * 2;
    assert_eq!(Duration::from_millis(hold), Duration::from_secs(4) + own);
    closed.commit(&released);
    closed.wait(Duration::from_millis(3999));
    assert_eq!(closed.step().rule, Rule::AwaitHandover);
    closed.wait(Duration::from_millis(1));
    assert_eq!(
        closed.step().rule,
        Rule::ReclaimHandover,
        "the old primary must reclaim its role before the hold ends"
    );
}

/// The server became read-only, but unfinished XA transactions abort the switchover.
#[test]
fn failed_switchover_enables_writes_again() {
    let mut world = disabling_writes().with(|w| {
        w.facts().super_read_only = true;
        w.view.server.fence.begin(None, NOW - Duration::from_secs(1));
        w.failed(MysqlKind::DisableWrites, "two-phase commits", NOW, true);
    });
    assert_eq!(world.step().rule, Rule::DisableWrites);
    let undone = world.step();
    assert_eq!(
        (undone.rule, undone.outcome.reason),
        (Rule::ValidateSwitchover, Reason::SwitchoverUndone)
    );
    assert!(
        undone.outcome.detail.to_string().contains("two-phase commits"),
        "{}",
        undone.outcome.detail
    );
    world.view.snapshot.switchover = Node::Present(seen(request(Progress::Undone), 0, Duration::ZERO));
    let resumed = world.step();
    assert_eq!(
        (resumed.rule, names(&resumed).join(" ")),
        (Rule::PrimaryReadOnly, "EnableWrites".to_owned())
    );
}

#[test]
fn answered_switchover_is_forgotten() {
    let mut world = switching();
    assert_eq!(
        world.clone().step().rule,
        Rule::DrainClients,
        "a switchover in progress must not be forgotten"
    );
    world.view.snapshot.switchover = Node::Present(seen(request(Progress::Refused), 0, Duration::ZERO));
    world.step();
    // The same request starts over, and waits for a new report from its target.
    world.view.snapshot.switchover = asked().view.snapshot.switchover;
    assert_eq!(
        world.step().rule,
        Rule::ValidateSwitchover,
        "the answered switchover must be forgotten"
    );
}

#[test]
fn heartbeat_needs_a_lease_and_stops_while_disabling_writes() {
    assert!(primary().step().heartbeat_write);
    assert!(!vacant().step().heartbeat_write);
    assert!(!switching().with(led_away).step().heartbeat_write);
}

#[test]
fn deleted_topology_is_readopted_over_our_own_master() {
    let mut world = primary();
    world.view.snapshot.topology = Node::Absent;
    let decision = world.step();
    let adopt = write(&decision);
    assert_eq!(adopt.purpose, Purpose::Adopt);
    assert!(
        adopt.ops.iter().any(|op| matches!(op, Op::Delete(Path::Master, _))),
        "the existing `master` must be deleted: {adopt:?}"
    );
    let epoch = adopt.ops.iter().find_map(|op| match op {
        Op::Create(Path::Topology, Record::Topology(next)) => Some(next.epoch),
        _ => None,
    });
    assert_eq!(epoch, Some(8), "the epoch must exceed the lease's epoch 7");
}
