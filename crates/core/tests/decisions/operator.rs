//! Operator controls: `failover.mode`, `failover.cooldown`, `pause`, `fence` and manual failover.

use std::time::Duration;

use fixtures::reports::status;
use fixtures::world::{
    NOW, T, VERSION, World, gtids, names, primary, promoted, replica, request, seen, unadopted, vacant, voted, write,
};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::policy::WritableEpoch;
use mysql_ha_core::model::action::{MysqlKind, Op, Path, Record};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Lease, MemberState, Mode, Pause, Progress};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{Health, Process};
use mysql_ha_core::model::snapshot::{Node, Session, UnreadableAgent};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{Ages, estimate_cooldown};

use super::scenarios::Add;

/// The maximum validity of a statement that enables writes.
const ENABLE_WRITES_WITHIN: Duration = Duration::from_secs(5);

/// The primary's agent is gone and its lease has expired.
fn lost() -> World {
    vacant().with(|w| {
        w.lease().released = false;
        w.topology().reason = Reason::AgentLost;
        age_lease(w, T);
    })
}

fn age_lease(world: &mut World, age: Duration) {
    if let Node::Present(lease) = &mut world.view.snapshot.lease {
        lease.first_seen = NOW - age;
    }
}

fn pause(for_ms: Option<u64>) -> Pause {
    Pause {
        operation: "pause".into(),
        at: Wall("2026-11-30T10:00:00.000Z".into()),
        for_ms,
        reason: "disk swap".into(),
    }
}

/// `control/pause` exists and is recorded in the lease.
fn in_pause(world: &mut World) {
    world.view.snapshot.pause = Node::Present(seen(pause(None), 0, Duration::from_secs(5)));
    world.lease().paused = Some("pause".into());
    world.lease().ttl_ms = Lease::FOREVER_MS;
}

/// Requests the promotion of `to` after the primary was lost.
fn request_promotion(world: &mut World, to: &str, force: bool) {
    let mut record = request(Progress::Requested);
    (record.to, record.after_loss, record.force) = (to.into(), true, force);
    world.view.snapshot.switchover = Node::Present(seen(record, 0, Duration::from_secs(1)));
}

fn failover_seen(world: &mut World, age: Duration) {
    let writable = WritableEpoch {
        epoch: 7,
        primary: "db1".into(),
        at: NOW - age,
        failover: true,
        failover_age: Duration::ZERO,
    };
    world.restart_with(|files| files.writable_epoch = Some(writable));
}

fn mysqld_exited(world: &mut World) {
    world.view.server.process = Process::Exited { at: NOW };
    world.view.server.health = Health::Failed {
        since: NOW,
        why: "exited".into(),
    };
}

/// db1 is manually fenced and proven read-only.
fn fenced() -> World {
    primary().with(|w| {
        w.view.server.manually_fenced = true;
        w.restore_fence(Reason::ManualFence);
        w.facts().super_read_only = true;
    })
}

pub(crate) fn scenarios(case: Add<'_>) {
    manual(case);
    cooldown(case);
    pauses(case);
    fences(case);
    manually_read_only(case);
    forced(case);
}

fn manual(case: Add<'_>) {
    let manual = |w: &mut World| w.view.config.mode = Mode::Manual;
    case(
        Rule::AwaitPermission,
        "not_automatic",
        "",
        "manual: no IO thread stops, no member votes",
        lost().with(manual).with(|w| {
            w.channel().io = mysql_ha_core::model::facts::IoThread::Yes;
        }),
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "manual, another leads: its vote is given all the same",
        vacant().with(manual).lock(2, "db3", 9),
    );
    case(
        Rule::AwaitLeader,
        "another_leads",
        "",
        "manual: the vote given does not lead",
        {
            vacant()
                .with(manual)
                .lock(1, "db2", 9)
                .lock(2, "db3", 9)
                .with(|w| w.vote(1).priority = 0)
        },
    );
    case(
        Rule::Vote,
        "racing",
        "Withdraw",
        "promotion requested since: votes again, to lead",
        {
            voted().with(manual).with(|w| {
                w.vote(1).priority = 0;
                request_promotion(w, "db2", false);
            })
        },
    );
    case(
        Rule::Claim,
        "promoted_by_hand",
        "Claim",
        "promotion requested, with a quorum",
        voted().with(manual).with(|w| request_promotion(w, "db2", false)),
    );
    case(
        Rule::AwaitQuorum,
        "no_quorum",
        "",
        "promotion requested, without a quorum",
        {
            vacant()
                .with(manual)
                .with(|w| request_promotion(w, "db2", false))
                .lock(1, "db2", 9)
        },
    );
    case(
        Rule::Vote,
        "racing",
        "Withdraw",
        "another is named: gives its lead up",
        voted().with(|w| request_promotion(w, "db3", false)),
    );
    case(
        Rule::AwaitPermission,
        "not_automatic",
        "",
        "promotion requested too long ago",
        {
            lost().with(manual).with(|w| {
                request_promotion(w, "db2", false);
                if let Node::Present(request) = &mut w.view.snapshot.switchover {
                    request.first_seen = NOW - Duration::from_secs(30);
                }
            })
        },
    );
    case(
        Rule::StopIoThread,
        "agent_lost",
        "Fence",
        "manual: the last writer reclaims its role once it is read-only",
        {
            lost().with(manual).with(|w| {
                w.topology().last_writer = Some("db2".into());
                w.lease().name = "db2".into();
                w.restart_with(|files| files.writable_incarnation = Some("db2/1".into()));
            })
        },
    );
    case(
        Rule::PrimaryExited,
        "not_automatic",
        "Members",
        "manual, mysqld exited: keeps the role, and clears the primary",
        primary().with(manual).with(mysqld_exited),
    );
    case(
        Rule::PrimaryUnresponsive,
        "not_automatic",
        "",
        "manual, mysqld silent: neither fenced nor given up",
        {
            primary().with(manual).with(|w| {
                w.view.server.health = Health::Failed {
                    since: NOW,
                    why: "silent".into(),
                }
            })
        },
    );
    case(
        Rule::PrimaryExited,
        "mysql_down",
        "Release",
        "manual, mysqld exited, promotion of another server requested",
        primary()
            .with(manual)
            .with(mysqld_exited)
            .with(|w| request_promotion(w, "db2", false)),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "observe: reports what a primary would do, and does nothing",
        primary().with(|w| w.view.config.mode = Mode::Observe),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "observe, nothing adopted: all is well for as long as it is",
        {
            unadopted("db2").with(|w| {
                w.view.config.mode = Mode::Observe;
                // The agent's own record is missing in the first cycle.
                let own = w.view.snapshot.agents.remove("db2");
                w.step();
                w.view.snapshot.agents.extend(own.map(|own| ("db2".into(), own)));
            })
        },
    );
    case(
        Rule::StopIoThread,
        "racing",
        "",
        "observe, not adopted: would start an election if the primary failed",
        {
            unadopted("db2").with(|w| {
                w.view.config.mode = Mode::Observe;
                w.step();
                w.agent("db1").healthy = false;
                w.agent("db1").writable = false;
            })
        },
    );
}

fn cooldown(case: Add<'_>) {
    let secs = Duration::from_secs;
    case(
        Rule::AwaitPermission,
        "not_automatic",
        "",
        "a failover was seen 10 s ago",
        lost().with(|w| failover_seen(w, secs(10))),
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "a failover was seen a cooldown ago",
        lost().with(|w| failover_seen(w, secs(60))),
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "the observed promotion was not a failover",
        {
            lost().with(|w| {
                failover_seen(w, secs(10));
                w.restart_with(|files| files.writable_epoch.as_mut().unwrap().failover = false);
            })
        },
    );
    case(
        Rule::AwaitPermission,
        "not_automatic",
        "",
        "started while no server is writable: counts from now",
        lost().with(|w| w.restart_with(|files| files.writable_epoch = None)),
    );
    case(Rule::Vote, "racing", "Vote", "a manual promotion does not wait", {
        lost().with(|w| {
            failover_seen(w, secs(10));
            request_promotion(w, "db2", false);
        })
    });
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "a manually fenced primary is replaced at once",
        {
            vacant().with(|w| {
                failover_seen(w, secs(10));
                w.topology().reason = Reason::ManualFence;
            })
        },
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "a winner that could not enable writes stepped down at once",
        {
            vacant().with(|w| {
                failover_seen(w, secs(10));
                w.topology().reason = Reason::CannotEnableWrites;
            })
        },
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "a winner lost before it was published is replaced at once",
        {
            vacant().with(|w| {
                w.restart_with(|files| files.writable_epoch.as_mut().unwrap().epoch = 6);
                w.lease().name = "db3".into();
            })
        },
    );
    case(
        Rule::AwaitPermission,
        "not_automatic",
        "Withdraw",
        "an old vote is withdrawn if no candidate leads",
        {
            voted().with(|w| {
                failover_seen(w, secs(10));
                w.view.snapshot.locks.remove(&2);
            })
        },
    );
}

fn pauses(case: Add<'_>) {
    let paused_and_gone = || {
        replica().with(in_pause).with(|w| {
            w.view.snapshot.master = Node::Absent;
            age_lease(w, T * 10);
        })
    };
    case(
        Rule::Paused,
        "paused",
        "",
        "paused, the primary's session expired: it stays named",
        paused_and_gone(),
    );
    case(
        Rule::Paused,
        "paused",
        "",
        "resumed, and the primary has not renewed since",
        paused_and_gone().with(|w| w.view.snapshot.pause = Node::Absent),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "the pause was never acknowledged: as ever",
        {
            paused_and_gone().with(|w| {
                w.lease().paused = None;
                w.lease().ttl_ms = 10_000;
            })
        },
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "its time is over",
        paused_and_gone().with(|w| w.lease().ttl_ms = 60_000),
    );
    case(
        Rule::ResumeDuringPause,
        "paused",
        "TakeOver",
        "paused, and the session expired: recreates master in the same epoch",
        {
            primary().with(in_pause).with(|w| {
                w.view.snapshot.master = Node::Absent;
                age_lease(w, T * 10);
            })
        },
    );
    case(
        Rule::PrimaryExited,
        "paused",
        "Members",
        "paused, mysqld of the primary is being restarted",
        primary().with(in_pause).with(mysqld_exited),
    );
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "paused without ZooKeeper: writes go on",
        {
            primary().with(in_pause).with(|w| {
                w.step();
                w.view.snapshot.session = Session::Lost { since: NOW };
            })
        },
    );
    case(
        Rule::ExpirePause,
        "primary",
        "Progress",
        "the pause's own time is over",
        {
            primary().with(in_pause).with(|w| {
                w.view.snapshot.pause = Node::Present(seen(pause(Some(5_000)), 0, Duration::from_secs(5)));
            })
        },
    );
    case(
        Rule::ExpirePause,
        "primary",
        "Progress",
        "the pause is over, and the primary that acknowledged it has failed",
        {
            primary()
                .with(|w| w.view.snapshot.pause = Node::Present(seen(pause(Some(5_000)), 0, Duration::from_secs(5))))
        },
    );
    case(
        Rule::FencePausedPrimary,
        "paused",
        "FenceRemote",
        "manual promotion during a paused lease: fences the old primary first",
        {
            voted().with(|w| {
                past_pause(w);
                request_promotion(w, "db2", false);
            })
        },
    );
    case(
        Rule::FencePausedPrimary,
        "paused",
        "",
        "set read-only, but a statement that enables writes may be in flight",
        {
            voted().with(|w| {
                past_pause(w);
                request_promotion(w, "db2", false);
                w.step();
                w.succeeded(MysqlKind::FenceRemote, NOW);
            })
        },
    );
    case(
        Rule::Claim,
        "promoted_by_hand",
        "Claim",
        "proven read-only and proven again later",
        {
            voted().with(|w| {
                past_pause(w);
                request_promotion(w, "db2", false);
                w.step();
                w.now = NOW + ENABLE_WRITES_WITHIN;
                w.succeeded(MysqlKind::FenceRemote, w.now);
            })
        },
    );
    case(
        Rule::FencePausedPrimary,
        "paused",
        "",
        "the old primary is unreachable: not promoted",
        {
            voted().with(|w| {
                past_pause(w);
                request_promotion(w, "db2", false);
                w.failed(MysqlKind::FenceRemote, "no route", NOW, false);
            })
        },
    );
    let without_member = |force| {
        voted().with(|w| {
            past_pause(w);
            request_promotion(w, "db2", force);
            w.topology().members.remove("db1");
        })
    };
    case(
        Rule::FencePausedPrimary,
        "paused",
        "",
        "the old primary is not a member: not promoted",
        without_member(false),
    );
    case(
        Rule::Claim,
        "forced",
        "Claim",
        "the old primary is not a member, and the promotion is forced",
        without_member(true),
    );
}

/// Nobody holds `master`, and the lease is paused.
fn past_pause(world: &mut World) {
    world.lease().released = false;
    in_pause(world);
}

fn fences(case: Add<'_>) {
    case(
        Rule::PrimaryManuallyFenced,
        "fenced_by_hand",
        "Fence",
        "the marker of 'fence' was seen",
        primary().with(|w| w.view.server.manually_fenced = true),
    );
    case(
        Rule::PrimaryManuallyFenced,
        "fenced_by_hand",
        "Release",
        "proven read-only: the lease is given up",
        fenced(),
    );
    case(
        Rule::PrimaryManuallyFenced,
        "fenced_by_hand",
        "Release",
        "promoted but still read-only: steps down without enabling writes",
        {
            promoted().with(|w| {
                w.view.server.manually_fenced = true;
                w.restore_fence(Reason::ManualFence);
            })
        },
    );
    case(
        Rule::AwaitPermission,
        "fenced_by_hand",
        "",
        "a fenced replica leads no election",
        lost().with(|w| w.view.server.manually_fenced = true),
    );
    case(Rule::Vote, "racing", "Vote", "a fenced replica votes for another", {
        vacant()
            .with(|w| w.view.server.manually_fenced = true)
            .lock(2, "db3", 9)
    });
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "a fenced replica replicates",
        replica().with(|w| w.view.server.manually_fenced = true),
    );
    case(
        Rule::AwaitPermission,
        "paused",
        "",
        "fenced during a pause: no failover before the pause ends",
        {
            vacant().with(|w| {
                in_pause(w);
                w.lease().released = true;
            })
        },
    );
    case(Rule::Vote, "racing", "Vote", "the time of that pause is over", {
        vacant().with(|w| {
            in_pause(w);
            w.view.snapshot.pause = Node::Present(seen(pause(Some(5_000)), 0, Duration::from_secs(5)));
            w.lease().released = true;
        })
    });
}

/// An operator made the primary read-only. Its agent fenced it for a promotion that then did not happen.
fn manually_read_only(case: Add<'_>) {
    let closed = |w: &mut World| {
        w.restore_fence(Reason::ManualReadOnly);
        w.facts().offline_mode = true;
        w.facts().super_read_only = true;
    };
    let last_writer = |w: &mut World| {
        w.lease().name = "db2".into();
        w.topology().last_writer = Some("db2".into());
    };
    case(
        Rule::AwaitPermission,
        "read_only_by_hand",
        "Withdraw",
        "manually set read-only: the last writer does not reclaim its role",
        voted().with(last_writer).with(closed),
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "the same, and another leads: its vote is given all the same",
        vacant().with(last_writer).with(closed).lock(2, "db3", 9),
    );
    let lapsed = || {
        primary().with(closed).with(|w| {
            w.topology().primary = None;
            w.topology().reason = Reason::ManualReadOnly;
        })
    };
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "",
        "the request expired before the lease was released: stays read-only",
        lapsed(),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "",
        "the same, and the fence has not returned yet",
        {
            lapsed().with(|w| {
                w.lift_fence(NOW);
                w.view.server.fence.begin(Some(Reason::ManualReadOnly), NOW);
            })
        },
    );
}

fn forced(case: Add<'_>) {
    case(Rule::Claim, "forced", "Claim", "--allow-data-loss needs no votes", {
        vacant().lock(1, "db2", 9).with(|w| {
            request_promotion(w, "db2", true);
            w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
        })
    });
    case(
        Rule::Claim,
        "forced",
        "Claim",
        "--allow-data-loss past the watermark",
        {
            vacant().lock(1, "db2", 9).lock(2, "db3", 9).with(|w| {
                request_promotion(w, "db2", true);
                w.lease().watermark = gtids(20);
            })
        },
    );
}

/// Until it renews its lease, the primary may not know that the pause has ended and may still be writable.
/// See `docs/internals/hazards.md#12-unseen-resume`.
#[test]
fn no_election_while_a_paused_lease_may_be_in_use() {
    let resumed = |ttl_ms, paused: Option<&str>| {
        replica().with(in_pause).with(|w| {
            w.view.snapshot.master = Node::Absent;
            w.view.snapshot.pause = Node::Absent;
            age_lease(w, T * 10);
            (w.lease().ttl_ms, w.lease().paused) = (ttl_ms, paused.map(str::to_owned));
        })
    };
    assert_eq!(resumed(Lease::FOREVER_MS, Some("pause")).step().rule, Rule::Paused);
    assert_eq!(
        resumed(60_000, Some("pause")).step().rule,
        Rule::ClearPrimary,
        "the paused lease has expired"
    );
    assert_eq!(
        resumed(10_000, None).step().rule,
        Rule::ClearPrimary,
        "the lease was renewed without the pause and then lost"
    );
}

#[test]
fn a_manual_vote_is_cast_with_priority_0_and_counts() {
    let mut world = vacant().with(|w| w.view.config.mode = Mode::Manual).lock(2, "db3", 9);
    let decision = world.step();
    let Some(Op::Create(Path::NewLock, Record::Vote(vote))) = write(&decision).ops.last() else {
        panic!("{decision:?}")
    };
    assert_eq!(
        (vote.priority, vote.io_thread_stopped, &vote.received),
        (0, true, &gtids(9))
    );
}

#[test]
fn manual_claim_answers_the_request_and_a_forced_one_marks_the_epoch() {
    for force in [false, true] {
        let mut world = voted().with(|w| request_promotion(w, "db2", force));
        let decision = world.step();
        let ops = &write(&decision).ops;
        let answered = ops.iter().any(|op| {
            matches!(op, Op::Set(Path::Switchover, Record::Switchover(request), VERSION) if request.progress == Progress::Released)
        });
        let forced = ops.iter().find_map(|op| match op {
            Op::Set(Path::Topology, Record::Topology(topology), _) => Some((topology.forced, topology.kept_since)),
            _ => None,
        });
        assert!(answered, "{ops:?}");
        // `prestart` relies on this: `kept_since` is set only if the new epoch has every acknowledged write.
        assert_eq!(forced, Some(if force { (Some(8), None) } else { (None, Some(7)) }));
    }
}

/// An operator made the last primary read-only. It stepped down for a promotion that then did not happen.
#[test]
fn winner_enables_writes_after_a_manually_read_only_primary() {
    let claim = voted().with(|w| w.topology().reason = Reason::ManualReadOnly).step();
    let reason = write(&claim).ops.iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(next), _) => Some(next.reason),
        _ => None,
    });
    let mut holder = promoted().with(|w| {
        w.topology().reason = reason.expect("a claim");
        w.local_lease().writes_enabled = true;
    });
    let decision = holder.step();
    assert_eq!(
        (decision.rule, names(&decision).join(" ")),
        (Rule::EnableWrites, "EnableWrites".to_owned()),
        "{reason:?}"
    );
}

#[test]
fn history_lists_the_loss_of_a_forced_promotion() {
    let mut world = vacant().lock(1, "db2", 9).with(|w| {
        request_promotion(w, "db2", true);
        w.lease().watermark = gtids(20);
        w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
    });
    let claim = world.step();
    world.commit(&claim);
    world.step();
    world.topology().primary = Some("db2".into());
    (world.facts().read_only, world.facts().super_read_only) = (false, false);
    let lost = write(&world.step()).ops.iter().find_map(|op| match op {
        Op::Create(Path::History(_), Record::History(history)) => Some(history.lost.clone()),
        _ => None,
    });
    assert_eq!(lost, Some(gtids(20).subtract(&gtids(9))));
}

#[test]
fn acknowledged_pause_survives_a_disconnect() {
    let mut world = primary().with(|w| {
        w.view.snapshot.pause = Node::Present(seen(pause(Some(60_000)), 0, Duration::from_secs(1)));
    });
    let term = world.step().pause.expect("acknowledged");
    assert_eq!(
        (term.operation.as_str(), term.until),
        ("pause", NOW + Duration::from_secs(59))
    );
    world.view.snapshot.session = Session::Lost { since: NOW };
    assert_eq!(world.step().pause, Some(term));
    let mut resumed = primary().with(in_pause).with(|w| w.view.snapshot.pause = Node::Absent);
    assert_eq!(resumed.step().pause, None, "the next renewal ends the pause");
}

#[test]
fn restarted_agent_continues_the_remaining_pause() {
    let mut world = primary().with(in_pause).with(|w| {
        w.view.snapshot.pause = Node::Present(seen(pause(Some(60_000)), 0, Duration::ZERO));
        w.lease().ttl_ms = 20_000;
    });
    // The lease was seen a second ago.
    assert_eq!(world.step().pause.unwrap().until, NOW + Duration::from_secs(19));
}

#[test]
fn no_fetch_while_a_claim_is_pending() {
    let mut world = voted();
    assert_eq!(names(&world.step()), ["Claim"]);
    world = world.lock(3, "db3", 12).only_candidate().with(|w| {
        w.view.snapshot.locks.remove(&2);
        w.now = NOW + Duration::from_millis(100);
    });
    let waits = world.step();
    assert_eq!((waits.rule, names(&waits)), (Rule::Fetch, vec![]));
    world.now = NOW + Duration::from_secs(2);
    assert_eq!(names(&world.step()), ["Fetch"]);
}

#[test]
fn cooldown_reports_its_remaining_time_and_expires() {
    let mut world = lost().with(|w| failover_seen(w, Duration::from_secs(10)));
    assert!(
        world.step().outcome.detail.to_string().contains("in 50 s"),
        "{}",
        world.step().outcome.detail
    );
    world.now = NOW + Duration::from_secs(50);
    assert_eq!(names(&world.step()), ["StopIo"], "the IO thread is stopped next");
}

#[test]
fn cooldown_is_waived_only_for_a_dead_host_in_a_recovered_cluster() {
    let without_agent = |world: World| {
        world.with(|w| {
            w.view.snapshot.agents.remove("db1");
        })
    };
    let crashed = |ago| vacant().with(|w| age_lease(w, ago));
    let deposed = lost().with(|w| w.topology().reason = Reason::FastTakeover);
    let hung = crashed(T).with(|w| w.topology().reason = Reason::MysqlSilent);

    for (what, mut world, recovered, expected) in [
        ("dead host", without_agent(lost()), true, Rule::Vote),
        (
            "a member is missing",
            without_agent(lost()),
            false,
            Rule::AwaitPermission,
        ),
        ("the agent is back", lost(), true, Rule::AwaitPermission),
        ("deposed", deposed, true, Rule::Vote),
        ("crash", crashed(T), true, Rule::AwaitPermission),
        ("hang", hung, true, Rule::AwaitPermission),
        (
            "crash, then an agent restart",
            without_agent(crashed(T / 2)),
            true,
            Rule::AwaitPermission,
        ),
        ("crash, then a dead host", without_agent(crashed(T)), true, Rule::Vote),
    ] {
        failover_seen(&mut world, Duration::from_secs(20));
        world.topology().recovered = recovered;
        assert_eq!(world.step().rule, expected, "{what}");
    }
}

/// This agent first saw epoch 7 only 20 s ago.
#[test]
fn cooldown_ends_when_another_agent_has_counted_it_out() {
    for (what, epoch, cooldown_ms, expected) in [
        ("the same cooldown", 7, 60_000, Rule::Vote),
        ("a shorter cooldown", 7, 59_000, Rule::AwaitPermission),
        ("an earlier failover", 6, 60_000, Rule::AwaitPermission),
    ] {
        let mut world = lost().with(|w| w.view.config.cooldown = Duration::from_secs(60));
        failover_seen(&mut world, Duration::from_secs(20));

        let other = &mut world.view.snapshot.agents.get_mut("db3").unwrap().record;
        other.cooled_down_epoch = Some(epoch);
        other.limits.cooldown_ms = cooldown_ms;
        assert_eq!(world.step().rule, expected, "{what}");
    }
}

#[test]
fn only_failovers_to_another_server_count() {
    for (reason, primary_before, counts) in [
        (Reason::MysqlDown, "db3", true),
        (Reason::AgentLost, "db1", false),
        (Reason::Switchover, "db3", false),
        (Reason::ManualPromotion, "db3", false),
    ] {
        let mut world = replica().with(|w| {
            w.topology().reason = reason;
            let writable = WritableEpoch {
                epoch: 6,
                primary: primary_before.into(),
                at: NOW - T,
                failover: false,
                failover_age: Duration::ZERO,
            };
            w.restart_with(|files| files.writable_epoch = Some(writable));
        });
        world.step();
        let observed = world.controller.persisted().writable_epoch.unwrap();
        assert_eq!(
            (observed.epoch, observed.at, observed.failover),
            (7, NOW, counts),
            "{reason}"
        );
    }
}

/// The failover was 50 s ago, and the primary has already resumed its role once, 20 s ago.
#[test]
fn resumed_role_neither_ends_nor_extends_the_cooldown() {
    for (reason, cooldown, expected) in [
        (Reason::MysqlDown, 51, Rule::AwaitPermission),
        (Reason::MysqlDown, 50, Rule::Vote),
        (Reason::Switchover, 51, Rule::Vote),
    ] {
        let previous = WritableEpoch {
            epoch: 6,
            primary: "db1".into(),
            at: NOW - Duration::from_secs(20),
            failover: true,
            failover_age: Duration::from_secs(30),
        };
        let mut resumed = replica().with(|w| w.topology().reason = reason);
        resumed.restart_with(|files| files.writable_epoch = Some(previous));
        resumed.step();
        let observed = resumed.controller.persisted().writable_epoch.unwrap();
        assert_eq!((observed.epoch, observed.at), (7, NOW));

        let mut world = lost().with(|w| w.view.config.cooldown = Duration::from_secs(cooldown));
        world.restart_with(|files| files.writable_epoch = Some(observed));
        assert_eq!(world.step().rule, expected, "{reason}, {cooldown} s");
    }
}

/// This agent last saw db1 as the primary of epoch 5, long ago. In epoch 6, another server may have had the role.
#[test]
fn a_missed_epoch_can_hide_a_failover() {
    for (was_failover, has_failed_over, expected) in [
        (true, true, Rule::AwaitPermission),
        (false, true, Rule::AwaitPermission),
        (false, false, Rule::Vote),
    ] {
        let what = format!("epoch 5 by failover: {was_failover}, epoch 7: {has_failed_over}");
        let cooldown = Duration::from_secs(60);
        let previous = WritableEpoch {
            epoch: 5,
            primary: "db1".into(),
            at: NOW - 2 * cooldown,
            failover: was_failover,
            failover_age: Duration::ZERO,
        };
        let mut returned = replica().with(|w| {
            w.view.config.cooldown = cooldown;
            w.topology().reason = Reason::MysqlDown;
            w.topology().failed_over_at = has_failed_over.then(Wall::default);
        });
        returned.restart_with(|files| files.writable_epoch = Some(previous));
        assert_eq!(returned.step().cooled_down_epoch, None, "{what}");

        let observed = returned.controller.persisted().writable_epoch;
        let mut world = lost().with(|w| w.view.config.cooldown = cooldown);
        world.restart_with(|files| files.writable_epoch = observed);
        assert_eq!(world.step().rule, expected, "{what}");
    }
}

/// A mysqld restart during a pause resets `since` in the same epoch. Here it is 5 s old, and the failover 78 s.
#[test]
fn status_counts_the_cooldown_from_the_failover() {
    let world = primary().with(|w| {
        w.topology().reason = Reason::MysqlDown;
        w.topology().since = Wall("restart".into());
    });
    let ages = Ages {
        now: Wall::default(),
        between: |earlier, _| Some(Duration::from_secs(if earlier.0 == "restart" { 5 } else { 78 })),
        fresh_within: Duration::from_secs(1),
    };
    let cools = |failed_over_at: Option<&str>| {
        let mut world = world.clone();
        world.topology().failed_over_at = failed_over_at.map(|at| Wall(at.into()));
        let ctx = Context {
            view: &world.view,
            now: world.now,
        };
        estimate_cooldown(&ctx, &ages).is_some()
    };
    assert!(!cools(Some("failover")));
    assert!(cools(Some("restart")), "a recent failover starts the cooldown");
    assert!(!cools(None), "reclaiming the role starts no cooldown");
}

#[test]
fn status_reports_a_primary_that_stopped_renewing() {
    let first = |world: World, lives_within| {
        let lives_within = Duration::from_secs(lives_within);
        let ages = Ages {
            now: Wall::default(),
            between: |_, _| Some(Duration::from_secs(9)),
            fresh_within: lives_within,
        };
        status("orders", &world.view.snapshot, &ages)
            .warnings
            .into_iter()
            .next()
    };
    let detail = first(primary(), 4).unwrap_or_default().to_string();
    assert!(
        detail.starts_with("db1 (primary) has not renewed its lease for 9 s") && detail.contains("expires in 1 s"),
        "{detail}"
    );
    assert_eq!(first(primary(), 10), None, "the last renewal is recent");
    assert_eq!(first(primary().with(in_pause), 4), None);
    let cut_off = primary().with(|w| w.view.snapshot.session = Session::Lost { since: NOW });
    assert_eq!(first(cut_off, 4), None, "no renewal is possible without ZooKeeper");
}

#[test]
fn status_reports_an_unreadable_agent_record() {
    let ages = Ages {
        now: Wall::default(),
        between: |_, _| None,
        fresh_within: T,
    };
    let mut snapshot = primary().view.snapshot;
    snapshot.agents.clear();
    snapshot.unreadable_agents = ["db1", "db2", "db3", "db4"]
        .map(|name| (name.into(), UnreadableAgent::Invalid("not JSON".into())))
        .into();
    let status = status("orders", &snapshot, &ages);
    assert_eq!(status.problems.len(), 4, "{status:?}");
    for text in status.problems.iter().chain(status.not_promoted.values()) {
        assert!(
            text.to_string().contains("cannot read") && text.to_string().contains("not JSON"),
            "{text}"
        );
    }
}
