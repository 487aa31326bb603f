//! Tests the decisions of a fast takeover (`docs/guides/fast-takeover.md`).

use std::time::Duration;

use fixtures::reports::status;
use fixtures::world::{
    NOW, T, VERSION, World, names, primary, promoted_over_lease, replica, request, seen, voted, write,
};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{MysqlKind, Op, Path, Record};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Mode, Progress, Rehearsal, Rehearsals, Report, SwitchoverRequest};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::{Node, Session};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{Ages, forecast};

use super::scenarios::Add;

fn opted_in(world: &mut World) {
    world.view.config.fast_takeover = true;
    world.lease().overdue_ms = 1000;
}

/// db2 saw the last renewal a second ago.
fn overdue() -> World {
    replica().with(opted_in)
}

/// Runs a step, and ends the connection check that it starts.
fn check(world: &mut World, reachable: bool) {
    world.step();
    let asked = world.now;
    world.now = asked + Duration::from_millis(125);
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    match reachable {
        true => world.succeeded(MysqlKind::Reach, asked),
        false => world.failed(MysqlKind::Reach, "timed out", asked, false),
    }
}

/// Two checks by db2 have failed.
fn suspected() -> World {
    overdue().with(|w| (0..2).for_each(|_| check(w, false)))
}

/// db3 suspects db1 too.
fn agreed() -> World {
    suspected().with(|w| w.view.snapshot.agents.get_mut("db3").unwrap().record.suspects = Some(VERSION))
}

/// db1 was deposed with 9 s of its lease left, and both replicas have voted.
fn deposed() -> World {
    voted().with(opted_in).with(|w| {
        (w.lease().released, w.lease().failsafe_window_ms) = (false, 5000);
        w.topology().reason = Reason::FastTakeover;
    })
}

pub(crate) fn scenarios(case: Add<'_>) {
    case(
        Rule::CheckOverduePrimary,
        "following",
        "Reach",
        "the renewal is overdue",
        overdue(),
    );
    case(
        Rule::CheckOverduePrimary,
        "following",
        "Reach",
        "one failed check proves nothing",
        overdue().with(|w| check(w, false)),
    );
    case(
        Rule::DeposePrimary,
        "fast_takeover",
        "Depose",
        "a quorum suspects the primary",
        agreed(),
    );
    case(
        Rule::DeposePrimary,
        "fast_takeover",
        "Depose",
        "its host resets the replicas' connections",
        {
            agreed().with(|w| {
                for (name, other) in [("db2", "db3"), ("db3", "db2")] {
                    let results = [(other.to_owned(), Rehearsal::Passed)].into();
                    w.agent(name).rehearsals = Some(Rehearsals {
                        results,
                        ..Rehearsals::default()
                    });
                    let source = w.agent(name).source.as_mut().unwrap();
                    (source.io_running, source.error) = (false, Some("Can't connect to MySQL server".into()));
                }
            })
        },
    );
    let mut steady = |name, world| case(Rule::SteadyReplica, "following", "", name, world);
    steady("not overdue yet", overdue().with(|w| w.lease().overdue_ms = 1001));
    steady(
        "the primary has not opted in",
        overdue().with(|w| w.lease().overdue_ms = 0),
    );
    steady(
        "this agent has not opted in",
        overdue().with(|w| w.view.config.fast_takeover = false),
    );
    steady("the primary is reachable", overdue().with(|w| check(w, true)));
    steady("only this member suspects it", suspected());
    steady(
        "the only sync replica suspects it",
        suspected().with(|w| w.topology().durability.sync = vec!["db2".into()]),
    );
    steady("db3 would refuse the login of db2", {
        let results = [("db3".to_owned(), Rehearsal::Refused("denied".into()))].into();
        agreed().with(|w| {
            w.agent("db2").rehearsals = Some(Rehearsals {
                results,
                ..Rehearsals::default()
            })
        })
    });
    steady("it still sends", agreed().with(|w| w.channel().read_position += 1));
    steady("degraded", agreed().with(|w| w.topology().durability.degraded = true));
    steady("paused", agreed().with(|w| w.lease().paused = Some("op".into())));
    steady("manual mode", agreed().with(|w| w.view.config.mode = Mode::Manual));
    steady("cooldown", {
        // The checks run before the cooldown is configured.
        let mut world = overdue().with(|w| w.view.config.cooldown = Duration::ZERO);
        world.restart_with(|files| {
            let writable = files.writable_epoch.as_mut().unwrap();
            (writable.at, writable.failover) = (NOW - T, true);
        });
        (0..2).for_each(|_| check(&mut world, false));
        (world.view.snapshot, world.view.config) = (agreed().view.snapshot, agreed().view.config);
        world
    });
    steady(
        "the vote of db3 would not count",
        agreed().with(|w| w.agent("db3").incarnation = "new".into()),
    );
    steady("an unmanaged replica can acknowledge alone", {
        let report = Report {
            replicas: [("id".into(), "repl@host".into())].into(),
            protected: false,
        };
        agreed().with(|w| w.agent("db1").unmanaged_semi_sync = Some(report))
    });
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "deposed: neither a grace period nor a remote fence",
        {
            deposed().with(|w| {
                w.view.snapshot.session = Session::Connected {
                    since: NOW,
                    granted: T,
                    id: 2,
                };
                w.channel().io = IoThread::Yes;
            })
        },
    );
}

#[test]
fn pre_vote_ends_with_a_renewal_or_without_a_new_check() {
    let mut world = suspected();
    assert_eq!(world.step().suspects, Some(VERSION));
    assert_eq!(
        world
            .clone()
            .with(|w| w.now = w.now + Duration::from_secs(1))
            .step()
            .suspects,
        None
    );
    let Node::Present(lease) = &mut world.view.snapshot.lease else {
        unreachable!()
    };
    lease.version += 1;
    assert_eq!(world.step().suspects, None);
}

/// See `docs/internals/hazards.md#23-needless-takeover`.
#[test]
fn deposition_checks_the_lease_and_the_topology() {
    let decision = agreed().step();
    let ops = &write(&decision).ops;
    assert!(matches!(
        ops[..3],
        [
            Op::Check(Path::Lease, VERSION),
            Op::Set(Path::Topology, _, VERSION),
            Op::Delete(Path::Master, _)
        ]
    ));
}

/// Returns the reason in the claim, and whether it enables writes without a wait.
fn claim(mut world: World) -> (Reason, bool) {
    // The leader waits briefly for the votes of other candidates.
    world.step();
    world.now = NOW + Duration::from_secs(1);
    let decision = world.step();
    let enables_writes = |op: &Op| matches!(op, Op::Set(_, Record::Lease(lease), _) if lease.writes_enabled);
    (decision.outcome.reason, write(&decision).ops.iter().any(enables_writes))
}

/// See `docs/internals/hazards.md#21-unrevoked-primary`.
#[test]
fn winner_skips_the_wait_only_if_the_votes_revoke_the_lease() {
    assert_eq!(claim(deposed()), (Reason::FastTakeover, true));
    let changes: [fn(&mut World); 5] = [
        |w| w.lease().overdue_ms = 0,
        |w| w.view.config.fast_takeover = false,
        |w| w.topology().durability.mode = DurabilityMode::Async,
        |w| w.topology().reason = Reason::AgentLost,
        |w| w.lease().writes_enabled = false,
    ];
    for change in changes {
        assert_eq!(claim(deposed().with(change)), (Reason::AgentLost, false));
    }
    let forced = deposed().with(|w| {
        w.view.snapshot.locks.remove(&2);
        let request = SwitchoverRequest {
            after_loss: true,
            force: true,
            ..request(Progress::Requested)
        };
        w.view.snapshot.switchover = Node::Present(seen(request, 0, Duration::from_secs(3)));
    });
    assert_eq!(claim(forced), (Reason::Forced, false));
}

#[test]
fn old_primary_is_fenced_after_writes_are_enabled() {
    let mut world = promoted_over_lease(Duration::ZERO).with(|w| w.topology().reason = Reason::FastTakeover);
    assert_eq!(world.step().rule, Rule::EnableWrites);
    let decision = world
        .published()
        .with(|w| drop(w.view.snapshot.agents.remove("db3")))
        .step();
    assert_eq!(names(&decision), ["FenceRemote"]);
    assert!(
        decision.outcome.detail.to_string().contains("the old primary db3"),
        "{decision:?}"
    );
}

#[test]
fn status_warns_while_only_some_members_have_the_setting() {
    let warning = |hosts: &[&str]| {
        let mut snapshot = primary().view.snapshot;
        snapshot
            .agents
            .iter_mut()
            .for_each(|(name, agent)| agent.record.fast_takeover = hosts.contains(&name.as_str()));
        let ages = Ages {
            now: Wall::default(),
            between: |_, _| None,
            fresh_within: Duration::MAX,
        };
        status("orders", &snapshot, &ages)
            .warnings
            .into_iter()
            .find(|warning| warning.to_string().contains("fast_takeover"))
    };
    assert_eq!((warning(&[]), warning(&["db1", "db2", "db3"])), (None, None));
    assert!(warning(&["db1", "db2"]).is_some_and(|warning| warning.to_string().contains("off on db3,")));
}

#[test]
fn a_deposed_primary_is_no_candidate() {
    let world = primary().with(|w| w.agent("db3").writable = true);
    let text = forecast(
        &Context {
            view: &world.view,
            now: world.now,
        },
        None,
    )
    .text
    .to_string();
    assert!(text.contains("would be promoted") && !text.contains("db3"), "{text}");
}
