//! `rejoin`, `rejoin.policy`, and a server whose data is being replaced.

use std::time::Duration;

use fixtures::world::{NOW, World, address, gtids, names, primary, replica, uuid, vacant};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Handover, RejoinProgress};
use mysql_ha_core::model::rejoin::{CloneProgress, CloneRecord, CloneState, CloneStatus, Policy, RejoinRequest};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{Examined, Health, Process, Verdict};
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::recovery::gate;
use mysql_ha_core::report::agent_record::agent_record;

use super::scenarios::Add;

/// The number of clone attempts before the long delay applies.
const ATTEMPTS: u32 = 5;

/// If the replication account is locked, for example, `rejoin` fails and reports the cause.
#[test]
fn rejoin_fails_with_a_reason_if_the_primary_refuses_the_login() {
    let locked = "error connecting: Account is locked";
    let mut world = replica().with(|world| world.view.server.rejoin = Some(request(false)));
    world.channel().io = IoThread::No;
    assert_eq!(world.step().rule, Rule::Rejoin);
    let later = |world: &mut World, seconds: u32| {
        world.now = NOW + SECOND * seconds;
        world.view.server.facts.as_mut().unwrap().1 = world.now;
        if let Node::Present(lease) = &mut world.view.snapshot.lease {
            lease.first_seen = world.now;
        }
    };
    later(&mut world, 2);
    world.succeeded(MysqlKind::Replicate, world.now);
    (world.channel().io, world.channel().io_error) = (IoThread::Connecting, locked.into());
    let decision = world.step();
    assert_eq!(decision.rule, Rule::Rejoin);
    assert!(
        decision.outcome.detail.to_string().contains(locked),
        "{}",
        decision.outcome.detail
    );
    later(&mut world, 61);
    let decision = world.step();
    let ended = decision.outcome.actions.iter().find_map(|action| match action {
        Action::Rejoined(ended) => Some(ended),
        _ => None,
    });
    assert!(
        ended.is_some_and(|ended| !ended.done && ended.detail.to_string().contains(locked)),
        "{decision:?}"
    );
}

/// The first reading after the change of source already has the error, so this server never counts as replicating.
#[test]
fn a_former_primary_whose_replication_fails_at_once_can_be_cloned() {
    let mut world = replica();
    world.restart_with(|files| files.writable_incarnation = Some("db2/1".into()));
    let mut channel = world.facts().channel.take().unwrap();
    world.assert_step(&["Fence"]);
    world.fence_for_switchover();
    world.assert_step(&["Replicate"]);

    world.succeeded(MysqlKind::Replicate, world.now);
    world.lift_fence(world.now);
    channel.io = IoThread::No;
    channel.io_error = "Got fatal error 1236: the source has purged required binary logs".into();
    world.facts().channel = Some(channel);
    world.view.server.rejoin = Some(request(true));

    assert_eq!(world.step().rule, Rule::StartClone);
}

/// A `Replicate` that stops at the GTID comparison succeeds too, but has not checked for waiting commits.
#[test]
fn a_comparison_does_not_end_a_demotion() {
    let mut world = replica();
    world.restart_with(|files| files.writable_incarnation = Some("db2/1".into()));
    let channel = world.facts().channel.take();
    world.fence_for_switchover();
    world.assert_step(&["Replicate"]);

    world.succeeded(MysqlKind::Replicate, world.now);
    world.view.server.errant = gtids(11).subtract(&gtids(10));
    world.facts().channel = channel;
    world.step();

    assert!(world.controller.persisted().writable_incarnation.is_some());
}

/// Checks the problems that `status` reports for db2.
#[test]
fn a_member_that_receives_nothing_is_a_problem() {
    use fixtures::reports::status;
    use mysql_ha_core::readiness::Ages;
    let problems = |change: &dyn Fn(&mut mysql_ha_core::model::records::ServerRecord)| {
        let mut world = primary();
        change(world.agent("db2"));
        let ages = Ages {
            now: Default::default(),
            between: |_, _| None,
            fresh_within: SECOND,
        };
        status("orders", &world.view.snapshot, &ages).problems
    };
    assert_eq!(problems(&|_| {}), Vec::<Message>::new());
    let stopped = |server: &mut mysql_ha_core::model::records::ServerRecord, lag: u64, error: Option<&str>| {
        server.lag_ms = Some(lag);
        let source = server.source.as_mut().unwrap();
        (source.io_running, source.error) = (false, error.map(str::to_owned));
    };
    assert_eq!(
        problems(&|server| stopped(server, 500, None)),
        Vec::<Message>::new(),
        "replication is starting"
    );
    let with_backlog = problems(&|server| {
        stopped(server, 8_000, None);
        server.retrieved = gtids(1_000_000);
    });
    assert_eq!(with_backlog, Vec::<Message>::new(), "the lag comes from the applier");
    for (lag, error, part) in [
        (500, Some("Account is locked"), "Account is locked"),
        (6_000, None, "IO thread is not running"),
    ] {
        let reported = problems(&|server| stopped(server, lag, error));
        assert!(
            reported.len() == 1
                && reported[0].to_string().starts_with("db2: ")
                && reported[0].to_string().contains(part),
            "{reported:?}"
        );
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn request(clone: bool) -> RejoinRequest {
    RejoinRequest {
        operation: "op".into(),
        clone,
        allow_data_loss: false,
        data_complete: false,
        from: None,
        epoch: Some(7),
    }
}

/// db2 is ready for a requested clone. It has stopped its IO thread, published that, and left the sync set.
fn ready() -> World {
    replica().with(|world| {
        world.view.server.rejoin = Some(request(true));
        stop(world);
        world.topology().durability.sync = vec!["db3".into()];
    })
}

fn stop(world: &mut World) {
    world.channel().io = IoThread::No;
    world.channel().sql_running = true;
    let replica = world.facts().semi_sync.replica.as_mut().unwrap();
    (replica.enabled, replica.active) = (false, false);
    let agent = world.agent("db2");
    (agent.acknowledges, agent.acknowledging) = (false, false);
    agent.source.as_mut().unwrap().io_running = false;
}

fn copy(attempt: u32) -> CloneRecord {
    CloneRecord {
        operation: "op".into(),
        donor: "db3".into(),
        from: None,
        attempt,
        incarnation: "db2/1".into(),
        before: Some("before".into()),
        dropped: false,
        server_uuid: None,
    }
}

fn progress_in(state: CloneState) -> CloneProgress {
    CloneProgress {
        incarnation: "db2/1".into(),
        status: CloneStatus {
            no_plugin: false,
            omitted: Vec::new(),
            began: Some("now".into()),
            state,
            running: state == CloneState::InProgress,
            dropped: true,
            emptied: true,
            error: if state == CloneState::Failed {
                "error 3862: donor".into()
            } else {
                "".into()
            },
            stage: "file copy".into(),
            bytes: 50,
            of: 100,
        },
        grew: NOW,
    }
}

/// db2's clone is in `state`.
fn cloning(state: CloneState) -> World {
    ready().with(|world| {
        world.view.server.clone_record = Some(copy(1));
        world.view.server.cloning = Some(progress_in(state));
    })
}

/// Advances time past the retry delay of a failed clone.
fn retry_due(world: World) -> World {
    world.with(|world| {
        world.step();
        world.now = NOW + SECOND * 6;
    })
}

fn from(decision: &Decision) -> Option<(String, u32, bool)> {
    decision.outcome.actions.iter().find_map(|action| match action {
        Action::Mysql(MysqlAction::Clone(begin)) => Some((begin.donor.clone(), begin.attempt, begin.dropped)),
        _ => None,
    })
}

/// db2 was the primary before db1, and has come back.
fn returned() -> World {
    replica().with(|world| world.channel().io = IoThread::No)
}

/// Gives db2 errant transactions with its own UUID.
fn diverge(world: &mut World, heartbeats: bool) {
    let extra: GtidSet = format!("{}:5-7", uuid("db2")).parse().unwrap();
    let verdict = Verdict {
        unacknowledged: GtidSet::new(),
        why: String::new(),
    };
    world.view.server.errant = extra.clone();
    if heartbeats {
        world.agent("db2").given = extra.clone();
    }
    world.view.server.examined = Some(Examined {
        extra,
        verdict,
        copy: None,
        whole: false,
        error: None,
        heartbeats,
    });
}

pub(crate) fn scenarios(case: Add<'_>) {
    let asked = |clone| replica().with(|world| world.view.server.rejoin = Some(request(clone)));
    case(
        Rule::StartClone,
        "rebuilding",
        "StopIo",
        "to be rebuilt: stops receiving first",
        asked(true),
    );
    case(
        Rule::StartClone,
        "rebuilding",
        "",
        "stopped, and ZooKeeper does not have it yet",
        ready().with(|world| world.agent("db2").acknowledges = true),
    );
    case(
        Rule::StartClone,
        "rebuilding",
        "",
        "counted on still",
        ready().with(|world| world.topology().durability.sync.push("db2".into())),
    );
    case(
        Rule::StartClone,
        "rebuilding",
        "Clone Incident",
        "not in the sync set",
        ready(),
    );
    case(
        Rule::StartClone,
        "rebuilding",
        "",
        "no donor",
        ready().with(|world| {
            world.agent("db3").healthy = false;
            world.agent("db1").writable = false;
        }),
    );
    case(
        Rule::StartClone,
        "waiting_for_rejoin",
        "Rejoined",
        "asked for in an epoch that is over",
        ready().with(|world| world.view.server.rejoin.as_mut().unwrap().epoch = Some(6)),
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "",
        "copies",
        cloning(CloneState::InProgress),
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "Members",
        "complete",
        cloning(CloneState::Completed),
    );
    let recorded = cloning(CloneState::Completed).with(|w| *w.topology() = super::details::next_topology(&w.step()));
    case(
        Rule::MonitorClone,
        "rebuilding",
        "FinishClone",
        "complete and recorded",
        recorded,
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "",
        "broken a moment ago",
        cloning(CloneState::Failed),
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "Clone",
        "broken, and rested",
        retry_due(cloning(CloneState::Failed)),
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "CancelClone",
        "the donor is dead and nothing comes",
        cloning(CloneState::InProgress).with(|world| {
            world.agent("db3").healthy = false;
            world.view.server.cloning.as_mut().unwrap().grew = NOW - SECOND * 11;
        }),
    );
    case(
        Rule::MonitorClone,
        "waiting_for_rejoin",
        "",
        "given up, its data gone",
        retry_due(cloning(CloneState::Failed).with(|world| world.view.server.clone_record = Some(copy(ATTEMPTS)))),
    );
    case(
        Rule::MonitorClone,
        "rebuilding",
        "Rejoined",
        "given up, nothing dropped",
        cloning(CloneState::None).with(|world| {
            world.view.server.clone_record = Some(copy(ATTEMPTS));
            world.view.server.cloning.as_mut().unwrap().status.began = Some("before".into());
        }),
    );
    case(
        Rule::Rejoin,
        "repointing",
        "Replicate",
        "requested without a clone",
        asked(false).with(|world| world.channel().io = IoThread::No),
    );
    case(
        Rule::Rejoin,
        "following",
        "Rejoined",
        "follows",
        asked(false).with(|world| world.succeeded(MysqlKind::Replicate, NOW)),
    );
    case(
        Rule::Rejoin,
        "diverged",
        "Rejoined",
        "requested, but needs a clone",
        asked(false).with(|world| {
            world.succeeded(MysqlKind::Replicate, NOW);
            diverge(world, false);
        }),
    );
    case(
        Rule::CopyHeartbeats,
        "repointing",
        "ReconcileHeartbeats Incident",
        "holds heartbeats of an agent alone",
        returned().with(|world| diverge(world, true)),
    );
    case(
        Rule::CopyHeartbeats,
        "diverged",
        "",
        "requested, and the errant transactions are not analysed yet",
        asked(false).with(|world| {
            world.succeeded(MysqlKind::Replicate, NOW);
            world.view.server.errant = gtids(3);
        }),
    );
    case(
        Rule::AwaitRejoin,
        "waiting_for_rejoin",
        "",
        "rejoin.policy: manual, comes back",
        replica().with(|world| {
            world.view.config.rejoin = Policy::Manual;
            world.channel().io = IoThread::No;
            world.channel().sql_running = false;
        }),
    );
}

#[test]
fn donor_order_is_replica_then_primary_then_failed_donor() {
    assert_eq!(from(&ready().step()), Some(("db3".into(), 1, false)));
    let gone = ready()
        .with(|world| drop(world.view.snapshot.agents.remove("db3")))
        .step();
    assert_eq!(from(&gone), Some(("db1".into(), 1, false)));
    let again = retry_due(cloning(CloneState::Failed)).step();
    assert_eq!(
        from(&again),
        Some(("db1".into(), 2, true)),
        "the failed donor db3 must not be reused"
    );
    let alone = retry_due(cloning(CloneState::Failed).with(|world| world.agent("db1").writable = false)).step();
    assert_eq!(from(&alone), Some(("db3".into(), 2, true)));
    for (name, change) in [
        (
            "lags",
            (|world| world.agent("db3").lag_ms = Some(60_000)) as fn(&mut World),
        ),
        ("lag unknown", |world| world.agent("db3").lag_ms = None),
        ("holds more", |world| world.agent("db3").errant = gtids(1)),
        ("another series", |world| world.agent("db3").version = "8.4.3".into()),
        ("another source", |world| {
            world.agent("db3").source.as_mut().unwrap().server_uuid = Some(uuid("db2"))
        }),
        ("applier stopped", |world| {
            world.agent("db3").source.as_mut().unwrap().sql_running = false
        }),
        ("an IPv6 address", |world| {
            world.view.snapshot.agents.get_mut("db3").unwrap().record.address = "[fe80::3]:3306".into();
        }),
    ] {
        assert_eq!(
            from(&ready().with(change).step()),
            Some(("db1".into(), 1, false)),
            "{name}"
        );
    }
}

#[test]
fn named_donor_is_the_only_donor() {
    let named = |name: &str| ready().with(|world| world.view.server.rejoin.as_mut().unwrap().from = Some(name.into()));
    assert_eq!(from(&named("db1").step()), Some(("db1".into(), 1, false)));
    assert_eq!(from(&named("db2").step()), None, "itself");
    assert_eq!(from(&named("db9").step()), None);
}

/// In these states the clone request has no effect on the decision.
#[test]
fn clone_does_not_start_while_it_is_unsafe() {
    for (name, change) in [
        (
            "no primary",
            (|world| world.view.snapshot.master = Node::Absent) as fn(&mut World),
        ),
        ("no server is writable", |world| world.topology().primary = None),
        ("a switchover", |world| {
            world.topology().handover = Some(Handover {
                operation: "s".into(),
                to: "db3".into(),
                final_set: gtids(9),
                hold_ms: 1000,
                unknown: Default::default(),
            });
        }),
        ("writable", |world| world.facts().super_read_only = false),
        ("does not answer", |world| {
            world.view.server.health = Health::Failed {
                since: NOW,
                why: "x".into(),
            }
        }),
        ("in the sync set, and no other replica acknowledges", |world| {
            world.topology().durability.sync = vec!["db2".into(), "db3".into()];
            world.agent("db3").acknowledging = false;
        }),
        ("votes", |world| *world = world.clone().lock(1, "db2", 9)),
    ] {
        let decision = ready().with(change).step();
        let rejoining = [
            Rule::MonitorClone,
            Rule::StartClone,
            Rule::Rejoin,
            Rule::AwaitRejoin,
            Rule::StartAfterClone,
        ];
        assert!(
            !rejoining.contains(&decision.rule),
            "{name}: {:?} {}",
            decision.rule,
            decision.outcome.detail
        );
        assert_eq!(from(&decision), None, "{name}");
    }
    let mut holder = primary().with(|world| world.view.server.rejoin = Some(request(true)));
    assert_eq!(holder.step().rule, Rule::SteadyPrimary);
}

#[test]
fn clone_target_stops_acknowledging_unless_it_is_needed() {
    let asked = replica().with(|world| world.view.server.rejoin = Some(request(true)));
    assert!(replica().step().may_acknowledge);
    assert!(!asked.clone().step().may_acknowledge);
    let missed = asked.with(|world| world.agent("db3").acknowledging = false).step();
    assert!(
        missed.may_acknowledge,
        "no other replica acknowledges: {}",
        missed.outcome.detail
    );
    assert!(!cloning(CloneState::InProgress).step().may_acknowledge);
}

/// In `async` mode and while degraded, durability does not depend on a replica's acknowledgements.
#[test]
fn recorded_member_outside_the_sync_set_may_be_cloned() {
    let recorded = |change: fn(&mut World)| {
        let mut world = ready()
            .with(|world| world.topology().durability.sync.push("db2".into()))
            .with(change);
        from(&world.step()).is_some()
    };
    assert!(!recorded(|_| {}));
    assert!(recorded(|world| world.topology().durability.degraded = true));
    assert!(recorded(
        |world| world.topology().durability.mode = DurabilityMode::Async
    ));
    assert!(!recorded(|world| {
        let durability = &mut world.topology().durability;
        durability.sync.retain(|name| name != "db2");
        durability.retiring.push("db2".into());
    }));
}

/// A server that is being cloned takes no part in an election, whatever GTIDs it reports.
#[test]
fn server_being_cloned_does_not_vote() {
    let begun = |mut world: World| {
        world.view.server.clone_record = Some(copy(1));
        world.view.server.cloning = Some(progress_in(CloneState::InProgress));
        world
    };
    assert_eq!(vacant().step().rule, Rule::Vote);
    let decision = begun(vacant()).step();
    assert!(
        decision.rule == Rule::MonitorClone && decision.outcome.actions.is_empty(),
        "{decision:?}"
    );
    let withdrawn = begun(vacant().lock(1, "db2", 9)).step();
    assert_eq!(fixtures::world::names(&withdrawn), ["Withdraw"]);
    // It still votes if the requested clone has not started.
    let asked = vacant()
        .with(|world| world.view.server.rejoin = Some(request(true)))
        .step();
    assert_eq!(asked.rule, Rule::Vote);
}

#[test]
fn policy_clones_only_diverged_servers() {
    let diverge = |policy, paused: bool| {
        ready().with(|world| {
            world.view.server.rejoin = None;
            world.view.config.rejoin = policy;
            world.view.server.errant = gtids(2);
            if paused {
                let pause = mysql_ha_core::model::records::Pause {
                    operation: "p".into(),
                    at: Default::default(),
                    for_ms: None,
                    reason: String::new(),
                };
                world.view.snapshot.pause = Node::Present(fixtures::world::seen(pause, 0, SECOND));
            }
        })
    };
    let mut by_policy = diverge(Policy::Clone, false)
        .with(|world| world.view.server.examined = Some(examined(true, 0)))
        .with(publish_divergence);
    assert_eq!(
        by_policy.step().rule,
        Rule::Diverged,
        "errant transactions must be saved and reported before the clone"
    );
    assert_eq!(from(&by_policy.step()), Some(("db3".into(), 1, false)));
    assert_eq!(diverge(Policy::Clone, true).step().outcome.reason, Reason::Diverged);
    assert_eq!(diverge(Policy::Auto, false).step().outcome.reason, Reason::Diverged);
    let purged = ready().with(|world| {
        world.view.server.rejoin = None;
        world.view.config.rejoin = Policy::Clone;
        world.channel().io_error = "Got fatal error 1236: the source has purged required binary logs".into();
    });
    assert!(from(&purged.clone().step()).is_some());
    assert_eq!(
        replica()
            .with(|world| world.view.config.rejoin = Policy::Clone)
            .step()
            .rule,
        Rule::SteadyReplica
    );
}

#[test]
fn an_unreadable_pause_prevents_an_automatic_clone() {
    let mut world = ready().with(|world| {
        world.view.server.rejoin = None;
        world.view.config.rejoin = Policy::Clone;
        world.channel().io_error = "Got fatal error 1236: the source has purged required binary logs".into();
    });
    assert!(from(&world.clone().step()).is_some());

    world.view.snapshot.pause = Node::Unreadable {
        why: "not JSON".into(),
        version: 0,
    };
    assert_eq!(from(&world.step()), None);
}

/// db2's errant transactions. The first `unacknowledged` were never acknowledged to a client.
fn examined(whole: bool, unacknowledged: u64) -> Examined {
    let unacknowledged = if unacknowledged == 0 {
        GtidSet::new()
    } else {
        gtids(unacknowledged)
    };
    let verdict = Verdict {
        unacknowledged,
        why: "by hand".into(),
    };
    Examined {
        extra: gtids(2),
        verdict,
        copy: Some("/state/diverged/1".into()),
        whole,
        error: None,
        heartbeats: false,
    }
}

fn publish_divergence(world: &mut World) {
    let record = agent_record(&world.view.config, &world.view.server, None, Default::default(), NOW)
        .server
        .unwrap();
    world.agent("db2").errant = record.errant;
    world.agent("db2").divergence = record.divergence;
}

fn passes_the_gate(decision: &Decision) -> bool {
    decision.outcome.actions.iter().any(|action| match action {
        Action::Mysql(MysqlAction::Clone(params)) => gate::check(&params.plan, Default::default()).is_ok(),
        _ => false,
    })
}

/// Without the override, a clone needs a saved copy, even after the incident has been reported.
#[test]
fn only_the_override_discards_unsaved_transactions() {
    let rebuilds = |known: Option<Examined>, manual: bool, change: fn(&mut World)| {
        let mut world = ready().with(|world| {
            world.view.server.rejoin = manual.then(|| request(true));
            world.view.config.rejoin = Policy::Clone;
            (world.view.server.errant, world.view.server.examined) = (gtids(2), known);
        });
        change(&mut world);
        publish_divergence(&mut world);
        // The incident waits 10 s for the scan.
        if world.view.server.examined.is_none() {
            world.step_at(NOW - SECOND * 11, |_| {});
        }
        assert!(
            names(&world.step()).contains(&"Incident".to_owned()),
            "the divergence must be reported"
        );
        let decision = world.step();
        (passes_the_gate(&decision), decision.outcome.detail)
    };
    for (known, expected) in [
        (None, false),
        (Some(examined(false, 0)), false),
        (Some(examined(false, 1)), false),
        (Some(examined(false, 2)), true),
        (Some(examined(true, 0)), true),
    ] {
        let (begun, detail) = rebuilds(known.clone(), false, |_| {});
        assert_eq!(begun, expected, "{known:?}: {detail}");
        assert!(
            begun || detail.to_string().contains("rejoin.policy cannot rebuild"),
            "{detail}"
        );
        assert_eq!(rebuilds(known.clone(), true, |_| {}).0, expected);
        assert!(
            rebuilds(known, true, |w| w
                .view
                .server
                .rejoin
                .as_mut()
                .unwrap()
                .allow_data_loss = true)
            .0
        );
    }
    let since =
        |world: &mut World| world.facts().executed = format!("{}:1-9,{}:1", uuid("db1"), uuid("db2")).parse().unwrap();
    let (begun, detail) = rebuilds(Some(examined(true, 0)), false, since);
    assert!(
        !begun && detail.to_string().contains("not been checked"),
        "new errant transactions must be checked first: {detail}"
    );
}

/// Every kind of clone failure is retried. An earlier clone's status is never mistaken for this one's.
#[test]
fn failed_clone_is_retried_a_limited_number_of_times() {
    let step = |mut world: World| {
        world.step();
        world.now = NOW + SECOND * 6;
        from(&world.step())
    };
    let next = Some(("db1".to_owned(), 2, true));
    assert_eq!(step(cloning(CloneState::Failed)), next);
    let killed = |world: &mut World| world.view.server.cloning.as_mut().unwrap().incarnation = "db2/2".into();
    assert_eq!(
        step(cloning(CloneState::InProgress).with(killed)),
        next,
        "mysqld was killed during the clone"
    );
    let ended = |world: &mut World| world.view.server.cloning.as_mut().unwrap().status.running = false;
    assert_eq!(step(cloning(CloneState::InProgress).with(ended)), next);
    let earlier_clone =
        |world: &mut World| world.view.server.cloning.as_mut().unwrap().status.began = Some("before".into());
    let before = step(cloning(CloneState::Completed).with(earlier_clone));
    assert_eq!(
        before,
        Some(("db1".to_owned(), 2, false)),
        "the status of an earlier clone must be ignored"
    );
    // CLONE drops tables first and GTIDs last. The remains must not be mistaken for a restored backup.
    let half = |world: &mut World| {
        world.view.server.clone_record = Some(CloneRecord {
            dropped: true,
            ..copy(2)
        })
    };
    assert_eq!(
        step(cloning(CloneState::Failed).with(half)),
        Some(("db1".to_owned(), 3, true))
    );
    let last = cloning(CloneState::Failed).with(|world| world.view.server.clone_record = Some(copy(ATTEMPTS)));
    assert_eq!(step(last.clone()), None);
    let requested_again = last.with(|world| {
        world.view.server.rejoin = Some(RejoinRequest {
            operation: "later".into(),
            ..request(true)
        })
    });
    assert_eq!(
        step(requested_again),
        Some(("db1".to_owned(), 1, true)),
        "a new manual request resets the attempts"
    );
    // Occasional retries continue after the limit, because the cause may be gone.
    let after = |copy: CloneRecord, seconds: u32| {
        let mut world = cloning(CloneState::Failed);
        (world.view.server.clone_record, world.view.server.rejoin) = (Some(copy), None);
        world.step();
        world.now = NOW + SECOND * seconds;
        from(&world.step())
    };
    assert_eq!(after(copy(ATTEMPTS), 599), None);
    assert_eq!(after(copy(ATTEMPTS), 600), Some(("db1".to_owned(), ATTEMPTS + 1, true)));
    assert_eq!(after(copy(ATTEMPTS + 1), 599), None);
    assert_eq!(
        after(CloneRecord::unknown(), 600),
        None,
        "an unreadable clone record may hide valid data"
    );
}

/// Returns the progress that the `rejoin` subcommand sees.
fn progress(world: &mut World) -> RejoinProgress {
    let decision = world.step();
    let record = agent_record(
        &world.view.config,
        &world.view.server,
        Some(&decision),
        Wall::default(),
        world.now,
    );
    record.rejoin.expect("a clone was started").progress
}

/// Otherwise a new `rejoin` would be refused, and a waiting one would never finish.
#[test]
fn abandoned_clone_is_no_longer_in_progress() {
    let last = |world: &mut World| world.view.server.clone_record = Some(copy(ATTEMPTS));
    let killed = |world: &mut World| world.view.server.cloning.as_mut().unwrap().incarnation = "db2/2".into();
    for state in [CloneState::Failed, CloneState::InProgress] {
        let mut world = cloning(state).with(last).with(killed);
        assert_eq!(
            progress(&mut world),
            RejoinProgress::Copying,
            "mysqld may be exiting after a complete clone"
        );
        assert_eq!(progress(&mut retry_due(world)), RejoinProgress::Failed, "{state:?}");
    }
    assert_eq!(
        progress(&mut retry_due(cloning(CloneState::Failed))),
        RejoinProgress::Copying,
        "the clone is retried"
    );
}

/// db2's clone failed after dropping the data, and an operator has restored a backup.
fn restored() -> World {
    cloning(CloneState::None).with(|world| {
        // The old UUID was dropped with the data.
        world.view.server.clone_record = Some(CloneRecord {
            server_uuid: Some(uuid("db9")),
            ..copy(1)
        });
        let clone_progress = world.view.server.cloning.as_mut().unwrap();
        (clone_progress.incarnation, clone_progress.status) = ("db2/2".into(), CloneStatus::default());
        world.facts().incarnation = "db2/2".into();
    })
}

#[test]
fn restored_backup_is_not_discarded_automatically() {
    let mut left = retry_due(restored());
    let decision = left.step();
    assert_eq!(
        (from(&decision), decision.outcome.reason),
        (None, Reason::WaitingForRejoin)
    );
    assert!(
        decision.outcome.detail.to_string().contains("--data-complete"),
        "{}",
        decision.outcome.detail
    );
    assert_eq!(
        progress(&mut left),
        RejoinProgress::Failed,
        "the subcommand would otherwise be refused"
    );
    let asked = |request: RejoinRequest| left.clone().with(|world| world.view.server.rejoin = Some(request));
    let again = asked(RejoinRequest {
        operation: "later".into(),
        ..request(true)
    })
    .step();
    assert_eq!(from(&again), Some(("db1".into(), 1, false)));
    let mut whole = asked(RejoinRequest {
        operation: "whole".into(),
        data_complete: true,
        ..request(false)
    });
    let ends = |decision: &Decision| {
        let mut actions = decision.outcome.actions.iter();
        actions.any(|action| matches!(action, Action::Rejoined(ended) if ended.operation == "op" && !ended.done))
    };
    assert!(
        ends(&whole.step()),
        "the clone record is removed and the request remains"
    );
    whole.facts().executed = GtidSet::new();
    let empty = whole.step();
    assert!(
        !ends(&empty) && from(&empty).is_some(),
        "the cloned data is incomplete: {empty:?}"
    );
}

/// The agent recorded that CLONE started, but the server's clone status was lost with its data.
#[test]
fn clone_unknown_to_a_restarted_mysqld_is_not_awaited() {
    let mut world = ready();
    assert!(from(&world.step()).is_some());
    world.succeeded(MysqlKind::Clone, NOW);
    world.view.server.clone_record = Some(CloneRecord {
        before: None,
        ..copy(1)
    });
    let silent = |incarnation: &str| {
        Some(CloneProgress {
            incarnation: incarnation.into(),
            status: CloneStatus::default(),
            grew: NOW,
        })
    };
    world.view.server.cloning = silent("db2/1");
    assert!(
        !world.step().outcome.detail.to_string().contains("failed (attempt"),
        "the clone status predates this attempt"
    );
    world.view.server.cloning = silent("db2/2");
    assert!(world.step().outcome.detail.to_string().contains("failed (attempt"));
}

#[test]
fn a_clone_waits_for_its_plugin_even_on_a_fenced_server() {
    let mut world = ready().with(|world| {
        world.facts().no_clone_plugin = true;
        world.view.server.manually_fenced = true;
    });
    assert_eq!(names(&world.step()), ["LoadPlugins"]);

    // A probe sees the installation half done.
    world.view.server.actions.running = Some(MysqlKind::LoadPlugins);
    world.view.server.actions.lifts_super_read_only = true;
    world.facts().no_clone_plugin = false;
    world.facts().super_read_only = false;
    let decision = world.step();
    assert_eq!((decision.rule, names(&decision).len()), (Rule::StartClone, 0));
}

/// While the action that starts CLONE runs, the agent neither retries nor fences for the missing `super_read_only`.
#[test]
fn starting_clone_is_not_interrupted() {
    let mut world = ready();
    assert!(from(&world.step()).is_some());
    world.view.server.clone_record = Some(copy(1));
    world.now = NOW + SECOND * 10;
    world.view.server.actions.lifts_super_read_only = true;
    world.facts().super_read_only = false;
    let decision = world.step();
    assert!(
        decision.rule == Rule::MonitorClone && decision.outcome.actions.is_empty(),
        "{decision:?}"
    );
    let joining = world.clone().with(|world| {
        world.view.config.managed = false;
        world.topology().members.remove("db2");
    });
    assert_eq!(
        joining.clone().step().rule,
        Rule::MonitorClone,
        "an empty server that joins by cloning must not be treated as a rogue writer"
    );
    // The action failed and left the data intact.
    let why = "access denied".to_owned();
    world.failed(MysqlKind::Clone, why, world.now, true);
    world.view.server.actions.lifts_super_read_only = false;
    assert_eq!(
        world.step().rule,
        Rule::WritableWithoutLease,
        "the server is writable after the clone returned"
    );
    world.facts().super_read_only = true;
    let mut earlier = progress_in(CloneState::None);
    earlier.status.began = Some("before".into());
    world.view.server.cloning = Some(earlier);
    let decision = world.step();
    assert!(
        decision.outcome.detail.to_string().contains("access denied"),
        "{}",
        decision.outcome.detail
    );
}

/// The agent restarted while CLONE was dropping tables, which needs `super_read_only` off.
#[test]
fn running_clone_causes_no_fence() {
    let rule = |cloning: Option<CloneProgress>| {
        let mut world = ready().with(|world| {
            (world.view.server.clone_record, world.view.server.cloning) = (Some(copy(1)), cloning);
            world.facts().super_read_only = false;
        });
        world.step().rule
    };
    assert_eq!(rule(None), Rule::MonitorClone, "the clone status has not been read yet");
    assert_eq!(rule(Some(progress_in(CloneState::InProgress))), Rule::MonitorClone);
    assert_eq!(
        rule(Some(progress_in(CloneState::Failed))),
        Rule::WritableWithoutLease,
        "the clone has ended and super_read_only is still off"
    );
}

#[test]
fn clone_reports_its_stage() {
    let says = |stage: &str| {
        let mut world = cloning(CloneState::InProgress);
        world.view.server.cloning.as_mut().unwrap().status.stage = stage.into();
        world.step().outcome.detail
    };
    assert!(
        says("file copy").to_string().contains("db3 (file copy, 0 MB"),
        "{}",
        says("file copy")
    );
    assert!(says("").to_string().contains("db3 (0 MB"), "{}", says(""));
}

#[test]
fn clone_waits_for_mysqld_to_restart() {
    let ended = cloning(CloneState::InProgress).with(|world| {
        world.view.server.process = Process::Exited { at: NOW };
        world.view.server.health = Health::Failed {
            since: NOW,
            why: "mysqld has exited".into(),
        };
    });
    let decision = ended.clone().step();
    assert!(
        decision.rule == Rule::MonitorClone && decision.outcome.detail.to_string().contains("start mysqld"),
        "{}",
        decision.outcome.detail
    );
    assert!(decision.outcome.actions.is_empty());
}

/// With `manual`, running replicas still move to a new primary. So does the old primary after a switchover.
#[test]
fn manual_policy_holds_only_returning_servers() {
    let moved = |change: fn(&mut World)| {
        let mut world = replica().with(|world| {
            world.view.config.rejoin = Policy::Manual;
            world.channel().source = address("db9");
        });
        change(&mut world);
        world.step().rule
    };
    assert_eq!(moved(|_| {}), Rule::ChangeSource);
    assert_eq!(
        moved(|world| world.channel().io = IoThread::No),
        Rule::ChangeSource,
        "the applier is running after a vote"
    );
    let away = |world: &mut World| {
        world.channel().io = IoThread::No;
        world.channel().sql_running = false;
    };
    assert_eq!(moved(away), Rule::AwaitRejoin);
    assert_eq!(
        moved(|world| {
            world.facts().channel = None;
            world.fence_for_switchover();
        }),
        Rule::ChangeSource
    );
    assert_eq!(
        moved(|world| world.facts().channel = None),
        Rule::AwaitRejoin,
        "an old primary"
    );
}

/// Only errant heartbeats are committed on the primary. In all other cases the server stays diverged.
#[test]
fn errant_heartbeats_are_reconciled_when_safe() {
    let rule = |change: &dyn Fn(&mut World)| {
        let mut world = returned().with(|world| diverge(world, true));
        change(&mut world);
        world.step().rule
    };
    assert_eq!(rule(&|_| {}), Rule::CopyHeartbeats);
    assert_eq!(
        rule(&|world| world.view.config.rejoin = Policy::Manual),
        Rule::CopyHeartbeats,
        "the manual policy also reconciles heartbeats"
    );
    assert_eq!(
        rule(&|world| world.view.config.rejoin = Policy::Clone),
        Rule::CopyHeartbeats,
        "heartbeats must not trigger a clone"
    );
    assert_eq!(rule(&|world| diverge(world, false)), Rule::Diverged);
    assert_eq!(rule(&|world| world.view.server.examined = None), Rule::Diverged);
    assert_eq!(
        rule(&|world| world.view.server.errant = gtids(3)),
        Rule::Diverged,
        "the analysis is for another GTID set"
    );
    let of = |world: &mut World, set: String| {
        let set: GtidSet = set.parse().unwrap();
        world.view.server.errant = set.clone();
        world.view.server.examined.as_mut().unwrap().extra = set;
    };
    assert_eq!(
        rule(&|world| of(world, format!("{}:1-101", uuid("db2")))),
        Rule::Diverged,
        "too many heartbeats"
    );
    assert_eq!(
        rule(&|world| of(world, format!("{}:20", uuid("db1")))),
        Rule::Diverged,
        "the primary has lost transactions with its own UUID"
    );
    assert_ne!(
        rule(&|world| world.view.server.rejoin = Some(request(true))),
        Rule::CopyHeartbeats,
        "a forced rejoin discards the heartbeats"
    );
}

/// The primary may die before it publishes these GTIDs. A replica that received them must not count as diverged.
#[test]
fn errant_heartbeats_are_published_before_they_are_reconciled() {
    let mut world = returned().with(|world| diverge(world, true));
    world.agent("db2").given = GtidSet::new();
    let waits = world.step();
    assert_eq!((waits.rule, names(&waits)), (Rule::CopyHeartbeats, Vec::new()));
    assert!(!waits.outcome.urgent, "the wait must not be published urgently");
}

/// A failure is retried after a delay, and reported to a waiting `rejoin`.
#[test]
fn failed_heartbeat_reconciliation_is_retried() {
    let mut world = returned().with(|world| diverge(world, true));
    assert_eq!(names(&world.step()), ["ReconcileHeartbeats", "Incident"]);
    world.failed(MysqlKind::ReconcileHeartbeats, "no answer", NOW, true);
    let rests = world.step();
    assert_eq!((rests.rule, names(&rests)), (Rule::CopyHeartbeats, Vec::new()));
    assert!(
        rests.outcome.detail.to_string().contains("no answer"),
        "{}",
        rests.outcome.detail
    );
    let mut asked = world.clone();
    asked.view.server.rejoin = Some(request(false));
    asked.succeeded(MysqlKind::Replicate, NOW);
    asked.failed(MysqlKind::ReconcileHeartbeats, "no answer", NOW, true);
    assert_eq!(asked.step().rule, Rule::Rejoin);
    // Retry soon: with two servers, the primary's commits are waiting for this one.
    world.now = NOW + SECOND;
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    assert_eq!(
        names(&world.step()),
        ["ReconcileHeartbeats"],
        "one incident for each set"
    );
}
