//! What a fence proves and who lifts it. Most cases were found by simulation.

use std::time::Duration;

use fixtures::world::{
    NOW, T, World, asked, disabling_writes, gtids, led_away, master, primary, replica, request, seen, switching,
    vacant, voted, write,
};
use mysql_ha_core::controller::execution::ReadBack;
use mysql_ha_core::model::action::{ActionError, MysqlAction, Op, Path};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, MemberState, Progress, SwitchoverRequest};
use mysql_ha_core::model::results::Enabling;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{Health, Process};
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::unit::{Termination, Terminator};

use super::scenarios::Add;

const MOMENT: Duration = Duration::from_millis(100);

fn read_at(world: &mut World, age: Duration) {
    world.view.server.facts.as_mut().unwrap().1 = NOW - age;
}

/// db2 was writable, and its fence completed at `NOW`.
fn voter_of_before_the_fence() -> World {
    vacant().with(|w| {
        w.restart_with(|files| files.writable_incarnation = Some("db2/1".into()));
        w.view.server.fence_returned(Reason::LeaseLost, NOW);
    })
}

pub(crate) fn scenarios(case: Add<'_>) {
    readings(case);
    not_manually(case);
    back_as_a_replica(case);
    left_over(case);
    too_far_behind(case);
    not_settled(case);
}

/// Votes and handovers must include the commits that finished during the fence.
fn readings(case: Add<'_>) {
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "read before the fence returned: the vote would lack its last commits",
        {
            voter_of_before_the_fence().with(|w| {
                w.step();
                w.now = NOW + MOMENT;
                w.view.server.fence_returned(Reason::LeaseLost, w.now);
            })
        },
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "the same, read again",
        voter_of_before_the_fence(),
    );
    let closed = |fenced_at| {
        disabling_writes().with(|w| {
            w.facts().super_read_only = true;
            w.view.server.fence_returned(Reason::Switchover, fenced_at);
        })
    };
    case(
        Rule::DisableWrites,
        "switchover",
        "DisableWrites",
        "read-only by a fence, the final set read before",
        closed(NOW + MOMENT),
    );
    case(
        Rule::HandOver,
        "switchover",
        "Release",
        "the same, read since",
        closed(NOW),
    );
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "Release",
        "silent and fenced, not read since",
        {
            primary().with(|w| {
                w.view.server.health = Health::Failed {
                    since: NOW - Duration::from_secs(1),
                    why: "no answer".into(),
                };
                read_at(w, Duration::from_secs(5));
                w.facts().super_read_only = true;
                w.view.server.fence_returned(Reason::MysqlSilent, NOW);
            })
        },
    );
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "Fence",
        "silent, and the guard has begun to fence it: that proves nothing",
        {
            primary().with(|w| {
                w.view.server.health = Health::Failed {
                    since: NOW - Duration::from_secs(1),
                    why: "no answer".into(),
                };
                w.facts().super_read_only = true;
                w.view.server.fence.begin(None, w.now);
            })
        },
    );
}

/// A primary with a valid lease undoes leftover fences, but respects an operator's read-only setting.
fn not_manually(case: Add<'_>) {
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "a fence that was not needed any more has left it offline",
        primary().with(|w| w.facts().offline_mode = true),
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "a fence over the network, sent late by a host that thawed",
        {
            primary().with(|w| {
                w.facts().offline_mode = true;
                w.facts().super_read_only = true;
            })
        },
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "a fence of ours has begun: its first rungs are not an operator's",
        {
            primary().with(|w| {
                w.facts().super_read_only = true;
                w.view.server.fence.begin(None, w.now);
            })
        },
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "read-only for a switchover whose agent died while the statement waited",
        {
            primary().with(|w| {
                led_away(w);
                w.facts().super_read_only = true;
            })
        },
    );
    let enable_writes = || MysqlAction::EnableWrites {
        not_after: NOW + T,
        acknowledgements: 1,
    };
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Members",
        "read-only just after writes were enabled, and no fence is recorded: an operator's",
        primary().with(|w| {
            let enabling = w.start(enable_writes(), NOW - Duration::from_secs(1));
            w.succeed(enabling, NOW - Duration::from_secs(1));
            w.facts().super_read_only = true;
        }),
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "enabling writes has cleared the offline_mode of a remote fence, but not yet its read-only",
        primary().with(|w| {
            (w.facts().super_read_only, w.facts().offline_mode) = (true, true);
            w.start(enable_writes(), NOW);
            w.facts().offline_mode = false;
        }),
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "the statement that enables writes came too late and set read-only, however long ago",
        primary().with(|w| {
            let at = NOW - Duration::from_secs(6);
            let error = ActionError {
                why: "too late".into(),
                touched: true,
                may_still_act: false,
            };
            let read = ReadBack {
                sent: at,
                facts: None,
                fence_report: None,
            };
            w.start(enable_writes(), at)
                .finish(&mut w.view.server, Err(error), read, at);
            w.facts().super_read_only = true;
        }),
    );
    let degraded = |w: &mut World| {
        w.topology().durability.degraded = true;
        w.view.server.health = Health::Failed {
            since: NOW - Duration::from_secs(1),
            why: "no answer".into(),
        };
    };
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "",
        "unresponsive while degraded: no failover is possible, so no kill",
        primary().with(degraded),
    );
}

/// Transitional states: a vote that waits for a running action, a refused login after a restart, and a new epoch.
fn not_settled(case: Add<'_>) {
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "an action that is to acknowledge is under way: it starts the IO thread last",
        vacant().with(|w| w.view.server.actions.enabling = Enabling::UnderWay),
    );
    let refused = || {
        primary().with(|w| {
            w.view.server.facts = None;
            w.view.server.process = Process::Alive;
            w.view.server.health = Health::Unreachable {
                why: "access denied".into(),
            };
        })
    };
    case(
        Rule::ResumeAfterRestart,
        "agent_restarted",
        "TakeOver",
        "the password in its file is wrong: no reason for a change of roles",
        refused().with(|w| w.view.snapshot.master = Node::Present(seen(master("db1", 7), 99, T))),
    );
    case(
        Rule::SteadyPrimary,
        "unhealthy",
        "",
        "the same, with the lease taken over",
        refused(),
    );
    let begun = |owner: &str| {
        primary().with(|w| {
            w.topology().epoch = 8;
            w.view.snapshot.master = Node::Present(seen(master(owner, 8), if owner == "db1" { 1 } else { 2 }, T));
        })
    };
    case(
        Rule::WritableWithoutLease,
        "adopted",
        "",
        "has begun the epoch itself; ZooKeeper's answer is on its way",
        begun("db1"),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "another has begun it",
        begun("db2"),
    );
}

/// The previous agent died while fencing. Blocked commits may keep `super_read_only` waiting forever.
fn back_as_a_replica(case: Add<'_>) {
    let was_writable = || {
        replica().with(|w| {
            w.channel().io = IoThread::No;
            w.channel().source = "db3:3306".into();
            w.restart_with(|files| files.writable_incarnation = Some("db2/1".into()));
        })
    };
    case(
        Rule::ChangeSource,
        "repointing",
        "Fence",
        "another is primary, and no fence of ours is known to have returned",
        was_writable(),
    );
    case(Rule::ChangeSource, "repointing", "Replicate", "the same, fenced", {
        was_writable().with(|w| w.restore_fence(Reason::LeaseLost))
    });
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "the same, mysqld was restarted",
        was_writable().with(|w| w.facts().incarnation = "db2/2".into()),
    );
}

/// A switchover was requested while the primary became read-only for another reason.
fn left_over(case: Add<'_>) {
    let manual = |w: &mut World| {
        w.topology().primary = None;
        w.topology().reason = Reason::ManualReadOnly;
        w.topology().members.get_mut("db1").unwrap().state = MemberState::Read;
    };
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "a switchover is requested, but the server has been fenced",
        {
            switching().with(manual).with(|w| {
                w.facts().super_read_only = true;
                w.restore_fence(Reason::LeaseLost);
            })
        },
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "named again long after it was asked for",
        {
            asked().with(|w| {
                let age = Duration::from_millis(request(Progress::Requested).timeout_ms);
                w.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, age));
                w.view.snapshot.agents.get_mut("db2").unwrap().first_seen = NOW + MOMENT;
            })
        },
    );
}

/// In `async` mode, the lag limit applies to the combined transactions of all candidates.
fn too_far_behind(case: Add<'_>) {
    let behind = |world: World| {
        world.with(|w| {
            w.topology().durability.mode = DurabilityMode::Async;
            w.lease().watermark = gtids(12);
            w.facts().heartbeat_age = Some(Duration::from_mins(10));
        })
    };
    case(
        Rule::Fetch,
        "fetching",
        "Fetch",
        "async, behind, and another candidate has more",
        behind(vacant().lock(1, "db2", 9).lock(2, "db3", 11).only_candidate()),
    );
    case(
        Rule::ApplyRelayLog,
        "catching_up",
        "WaitApplied",
        "async, behind by unapplied transactions",
        behind(voted()).with(|w| w.facts().executed = gtids(7)),
    );
    case(
        Rule::AwaitQuorum,
        "too_far_behind",
        "",
        "async, behind, and no other server has more",
        behind(voted()),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "async, has all that was published: its heartbeat is old by the clocks alone",
        behind(voted()).with(|w| w.lease().watermark = gtids(9)),
    );
    case(
        Rule::AwaitQuorum,
        "too_far_behind",
        "",
        "async, behind, and the lease node was deleted",
        behind(voted()).with(|w| w.view.snapshot.lease = Node::Absent),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "async, behind, and the last writer has voted: nothing is missing",
        behind(vacant().lock(1, "db2", 9).lock(2, "db1", 9).lock(3, "db3", 9)),
    );
}

/// Asserts that `rule` matches, and returns whether it releases the lease.
fn releases(world: &World, rule: Rule) -> bool {
    let decision = world.clone().step();
    assert_eq!(decision.rule, rule);
    write(&decision)
        .ops
        .iter()
        .any(|op| matches!(op, Op::Set(Path::Lease, ..)))
}

/// A hung disk keeps a killed mysqld from exiting. The lease is still released, unless mysqld would restart writable.
#[test]
fn killed_server_releases_its_role_before_it_exits() {
    let mut killed = primary().with(|w| {
        let failed = Health::Failed {
            since: NOW - Duration::from_secs(1),
            why: "a write hangs in the server".into(),
        };
        w.view.server.health = failed;
        w.view.server.termination = Some(Termination {
            terminator: Terminator::Fence,
            incarnation: "db1/1".into(),
        });
        w.view.server.fence_returned(Reason::MysqlSilent, NOW);
    });
    assert!(releases(&killed, Rule::PrimaryUnresponsive));
    killed.facts().persisted_read_only = false;
    assert!(
        !releases(&killed, Rule::PrimaryUnresponsive),
        "the server would be writable after its next start"
    );
}

/// An in-flight statement may enable writes after the fence, so the others must wait for the lease to expire.
/// See `docs/internals/hazards.md#2-early-release`.
#[test]
fn lease_is_not_released_while_writes_are_being_enabled() {
    type Change = fn(&mut World);
    let causes: [(Rule, Change); 3] = [
        (Rule::PrimaryManuallyFenced, |w| w.view.server.manually_fenced = true),
        (Rule::PrimaryUnresponsive, |w| {
            w.view.server.health = Health::Failed {
                since: NOW - Duration::from_secs(1),
                why: "no answer".into(),
            };
        }),
        (Rule::PrimaryReadOnly, |w| {
            w.topology().primary = None;
            w.topology().reason = Reason::ManualReadOnly;
            let another = SwitchoverRequest {
                after_loss: true,
                ..request(Progress::Requested)
            };
            w.view.snapshot.switchover = Node::Present(seen(another, 0, Duration::ZERO));
        }),
    ];
    for (rule, cause) in causes {
        let mut world = primary().with(cause).with(|w| {
            w.facts().super_read_only = true;
            w.restore_fence(Reason::Fenced);
        });
        assert!(releases(&world, rule), "{rule:?}");
        let open = MysqlAction::EnableWrites {
            not_after: NOW + Duration::from_secs(8),
            acknowledgements: 1,
        };
        let running = world.start(open, NOW);
        assert!(
            !releases(&world, rule),
            "{rule:?}: the pending action may still enable writes"
        );
        world.succeed(running, NOW);
        assert!(
            releases(&world, rule),
            "{rule:?}: the action has finished and the server is read-only"
        );
    }
}
