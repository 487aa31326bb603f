//! `rejoin`, `rejoin.policy`, and a server whose data is being replaced.

use std::time::Duration;

use mysql_ha_agent::core::decision::Decision;
use mysql_ha_agent::core::report::agent_record::agent_record;
use mysql_ha_agent::model::action::{Action, MysqlAction, MysqlKind};
use mysql_ha_agent::model::facts::IoThread;
use mysql_ha_agent::model::gtid::GtidSet;
use mysql_ha_agent::model::reason::Reason;
use mysql_ha_agent::model::records::{DurabilityMode, Handover, RejoinProgress};
use mysql_ha_agent::model::rejoin::{ATTEMPTS, Copy, CopySeen, CopyState, CopyStatus, Policy, Wish};
use mysql_ha_agent::model::server::{Examined, Failure, Health, Process, Verdict};
use mysql_ha_agent::model::snapshot::Node;
use mysql_ha_agent::model::time::Wall;
use support::world::{NOW, World, address, gtids, names, primary, replica, uuid, vacant};

use super::scenarios::Add;

/// If the replication account is locked, for example, `rejoin` fails and reports the cause.
#[test]
fn a_rejoin_that_the_primary_does_not_let_in_says_why_and_ends() {
    let locked = "error connecting: Account is locked";
    let mut world = replica().with(|world| world.view.server.rejoin = Some(wish(false)));
    world.channel().io = IoThread::No;
    assert_eq!(world.step().row, "C3");
    let later = |world: &mut World, seconds: u32| {
        world.now = NOW + SECOND * seconds;
        world.view.server.facts.as_mut().unwrap().1 = world.now;
        if let Node::Here(lease) = &mut world.view.ensemble.lease {
            lease.first_seen = world.now;
        }
    };
    later(&mut world, 2);
    world.view.server.done = Some((MysqlKind::Follow, world.now));
    (world.channel().io, world.channel().io_error) = (IoThread::Connecting, locked.into());
    let decision = world.step();
    assert_eq!(decision.row, "C3");
    assert!(decision.outcome.detail.contains(locked), "{}", decision.outcome.detail);
    later(&mut world, 61);
    let decision = world.step();
    let ended = decision.outcome.actions.iter().find_map(|action| match action {
        Action::Rejoined(ended) => Some(ended),
        _ => None,
    });
    assert!(ended.is_some_and(|ended| !ended.done && ended.detail.contains(locked)), "{decision:?}");
}

/// Checks the problems that `status` reports for db2.
#[test]
fn a_member_that_receives_nothing_is_a_problem() {
    use mysql_ha_agent::core::readiness::Ages;
    use mysql_ha_agent::core::report::status::status;
    let problems = |change: &dyn Fn(&mut mysql_ha_agent::model::records::ServerRecord)| {
        let mut world = primary();
        change(world.agent("db2"));
        let ages = Ages { now: Default::default(), between: |_, _| None, lives_within: SECOND };
        status("orders", &world.view.ensemble, &ages).problems
    };
    assert_eq!(problems(&|_| {}), Vec::<String>::new());
    let stopped = |server: &mut mysql_ha_agent::model::records::ServerRecord, lag: u64, error: Option<&str>| {
        server.lag_ms = Some(lag);
        let source = server.source.as_mut().unwrap();
        (source.io_running, source.error) = (false, error.map(str::to_owned));
    };
    assert_eq!(problems(&|server| stopped(server, 500, None)), Vec::<String>::new(), "it is being started");
    let with_backlog = problems(&|server| {
        stopped(server, 8_000, None);
        server.retrieved = gtids(1_000_000);
    });
    assert_eq!(with_backlog, Vec::<String>::new(), "the lag comes from the applier");
    for (lag, error, part) in
        [(500, Some("Account is locked"), "Account is locked"), (6_000, None, "IO thread is not running")]
    {
        let told = problems(&|server| stopped(server, lag, error));
        assert!(told.len() == 1 && told[0].starts_with("db2: ") && told[0].contains(part), "{told:?}");
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn wish(clone: bool) -> Wish {
    Wish { operation: "op".into(), clone, data_complete: false, from: None, epoch: Some(7) }
}

/// db2 is ready for a requested clone. It has stopped its IO thread, published that, and left the sync set.
fn ready() -> World {
    replica().with(|world| {
        world.view.server.rejoin = Some(wish(true));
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
    (agent.acknowledges, agent.acknowledging) = (Some(false), false);
    agent.source.as_mut().unwrap().io_running = false;
}

fn copy(attempt: u32) -> Copy {
    Copy {
        operation: "op".into(),
        donor: "db3".into(),
        from: None,
        attempt,
        life: "db2/1".into(),
        before: Some("before".into()),
        dropped: false,
        server_uuid: None,
    }
}

fn seen(state: CopyState) -> CopySeen {
    CopySeen {
        life: "db2/1".into(),
        said: CopyStatus {
            began: Some("now".into()),
            state,
            running: state == CopyState::InProgress,
            dropped: true,
            emptied: true,
            error: if state == CopyState::Failed { "error 3862: donor".into() } else { String::new() },
            stage: "file copy".into(),
            bytes: 50,
            of: 100,
        },
        grew: NOW,
    }
}

/// db2's clone is in `state`.
fn copying(state: CopyState) -> World {
    ready().with(|world| {
        world.view.server.copy = Some(copy(1));
        world.view.server.copying = Some(seen(state));
    })
}

/// Advances time past the retry delay of a failed clone.
fn rested(world: World) -> World {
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
fn apart(world: &mut World, heartbeats: bool) {
    let extra: GtidSet = format!("{}:5-7", uuid("db2")).parse().unwrap();
    let verdict = Verdict { unacknowledged: GtidSet::new(), why: String::new() };
    world.view.server.errant = extra.clone();
    if heartbeats {
        world.agent("db2").given = extra.clone();
    }
    world.view.server.examined = Some(Examined { extra, verdict, copy: None, whole: false, fault: None, heartbeats });
}

pub(crate) fn scenarios(case: Add<'_>) {
    let asked = |clone| replica().with(|world| world.view.server.rejoin = Some(wish(clone)));
    case("C2", "rebuilding", "StopIo", "to be rebuilt: stops receiving first", asked(true));
    case(
        "C2",
        "rebuilding",
        "",
        "stopped, and ZooKeeper does not have it yet",
        ready().with(|world| world.agent("db2").acknowledges = Some(true)),
    );
    case(
        "C2",
        "rebuilding",
        "",
        "counted on still",
        ready().with(|world| world.topology().durability.sync.push("db2".into())),
    );
    case("C2", "rebuilding", "Clone Incident", "nobody counts on it", ready());
    case(
        "C2",
        "rebuilding",
        "",
        "nobody to copy from",
        ready().with(|world| {
            world.agent("db3").healthy = false;
            world.agent("db1").writable = false;
        }),
    );
    case(
        "C2",
        "waiting_for_rejoin",
        "Rejoined",
        "asked for in an epoch that is over",
        ready().with(|world| world.view.server.rejoin.as_mut().unwrap().epoch = Some(6)),
    );
    case("C1", "rebuilding", "", "copies", copying(CopyState::InProgress));
    case("C1", "rebuilding", "ForgetCopied", "complete", copying(CopyState::Completed));
    case("C1", "rebuilding", "", "broken a moment ago", copying(CopyState::Failed));
    case("C1", "rebuilding", "Clone", "broken, and rested", rested(copying(CopyState::Failed)));
    case(
        "C1",
        "rebuilding",
        "EndCopy",
        "the donor is dead and nothing comes",
        copying(CopyState::InProgress).with(|world| {
            world.agent("db3").healthy = false;
            world.view.server.copying.as_mut().unwrap().grew = NOW - SECOND * 11;
        }),
    );
    case(
        "C1",
        "waiting_for_rejoin",
        "",
        "given up, its data gone",
        rested(copying(CopyState::Failed).with(|world| world.view.server.copy = Some(copy(ATTEMPTS)))),
    );
    case(
        "C1",
        "rebuilding",
        "Rejoined",
        "given up, nothing dropped",
        copying(CopyState::None).with(|world| {
            world.view.server.copy = Some(copy(ATTEMPTS));
            world.view.server.copying.as_mut().unwrap().said.began = Some("before".into());
        }),
    );
    case("C3", "repointing", "Follow", "to follow", asked(false).with(|world| world.channel().io = IoThread::No));
    case(
        "C3",
        "following",
        "Rejoined",
        "follows",
        asked(false).with(|world| world.view.server.done = Some((MysqlKind::Follow, NOW))),
    );
    case(
        "C3",
        "diverged",
        "Rejoined",
        "not without a copy",
        asked(false).with(|world| {
            world.view.server.done = Some((MysqlKind::Follow, NOW));
            apart(world, false);
        }),
    );
    case(
        "F16",
        "repointing",
        "GiveHeartbeats Incident",
        "holds heartbeats of an agent alone",
        returned().with(|world| apart(world, true)),
    );
    case(
        "F16",
        "diverged",
        "",
        "asked for, and not known yet what its own transactions are",
        asked(false).with(|world| {
            world.view.server.done = Some((MysqlKind::Follow, NOW));
            world.view.server.errant = gtids(3);
        }),
    );
    case(
        "C4",
        "waiting_for_rejoin",
        "",
        "rejoin.policy: manual, comes back",
        replica().with(|world| {
            world.view.own.rejoin = Policy::Manual;
            world.channel().io = IoThread::No;
            world.channel().sql_running = false;
        }),
    );
}

#[test]
fn a_replica_gives_its_data_before_the_primary_and_one_that_has_failed_after() {
    assert_eq!(from(&ready().step()), Some(("db3".into(), 1, false)));
    let gone = ready().with(|world| drop(world.view.ensemble.agents.remove("db3"))).step();
    assert_eq!(from(&gone), Some(("db1".into(), 1, false)));
    let again = rested(copying(CopyState::Failed)).step();
    assert_eq!(from(&again), Some(("db1".into(), 2, true)), "db3 was it that failed");
    let alone = rested(copying(CopyState::Failed).with(|world| world.agent("db1").writable = false)).step();
    assert_eq!(from(&alone), Some(("db3".into(), 2, true)));
    for (name, change) in [
        ("lags", (|world| world.agent("db3").lag_ms = Some(60_000)) as fn(&mut World)),
        ("lag unknown", |world| world.agent("db3").lag_ms = None),
        ("holds more", |world| world.agent("db3").errant = gtids(1)),
        ("another series", |world| world.agent("db3").version = "8.4.3".into()),
        ("another source", |world| world.agent("db3").source.as_mut().unwrap().server_uuid = Some(uuid("db2"))),
        ("applier stopped", |world| world.agent("db3").source.as_mut().unwrap().sql_running = false),
        ("an IPv6 address", |world| {
            world.view.ensemble.agents.get_mut("db3").unwrap().record.address = "[fe80::3]:3306".into();
        }),
    ] {
        assert_eq!(from(&ready().with(change).step()), Some(("db1".into(), 1, false)), "{name}");
    }
}

#[test]
fn only_who_is_named_is_copied_from() {
    let named = |name: &str| ready().with(|world| world.view.server.rejoin.as_mut().unwrap().from = Some(name.into()));
    assert_eq!(from(&named("db1").step()), Some(("db1".into(), 1, false)));
    assert_eq!(from(&named("db2").step()), None, "itself");
    assert_eq!(from(&named("db9").step()), None);
}

/// In these states the clone request has no effect on the decision.
#[test]
fn nothing_is_begun_while_it_could_do_harm() {
    for (name, change) in [
        ("no primary", (|world| world.view.ensemble.master = Node::Absent) as fn(&mut World)),
        ("nobody takes writes", |world| world.topology().primary = None),
        ("a planned switch", |world| {
            world.topology().handover =
                Some(Handover { operation: "s".into(), to: "db3".into(), final_set: gtids(9), hold_ms: 1000 });
        }),
        ("takes writes", |world| world.facts().super_read_only = false),
        ("does not answer", |world| world.view.server.health = Health::Failed { since: NOW, why: "x".into() }),
        ("counted on, and nobody else acknowledges", |world| {
            world.topology().durability.sync = vec!["db2".into(), "db3".into()];
            world.agent("db3").acknowledging = false;
        }),
        ("votes", |world| *world = world.clone().lock(1, "db2", 9)),
    ] {
        let decision = ready().with(change).step();
        assert!(!decision.row.starts_with('C'), "{name}: {} {}", decision.row, decision.outcome.detail);
        assert_eq!(from(&decision), None, "{name}");
    }
    let mut holder = primary().with(|world| world.view.server.rejoin = Some(wish(true)));
    assert_eq!(holder.step().row, "P11");
}

#[test]
fn whoever_is_to_be_rebuilt_does_not_acknowledge_unless_it_would_be_missed() {
    let asked = replica().with(|world| world.view.server.rejoin = Some(wish(true)));
    assert!(replica().step().may_acknowledge);
    assert!(!asked.clone().step().may_acknowledge);
    let missed = asked.with(|world| world.agent("db3").acknowledging = false).step();
    assert!(missed.may_acknowledge, "nobody else acknowledges: {}", missed.outcome.detail);
    assert!(!copying(CopyState::InProgress).step().may_acknowledge);
}

/// In `async` mode and while degraded, durability does not depend on a replica's acknowledgements.
#[test]
fn who_is_recorded_and_not_counted_on_may_be_rebuilt() {
    let recorded = |change: fn(&mut World)| {
        let mut world = ready().with(|world| world.topology().durability.sync.push("db2".into())).with(change);
        from(&world.step()).is_some()
    };
    assert!(!recorded(|_| {}));
    assert!(recorded(|world| world.topology().durability.degraded = true));
    assert!(recorded(|world| world.topology().durability.mode = DurabilityMode::Async));
    assert!(!recorded(|world| {
        let durability = &mut world.topology().durability;
        durability.sync.retain(|name| name != "db2");
        durability.retiring.push("db2".into());
    }));
}

/// A server that is being cloned takes no part in an election, whatever GTIDs it reports.
#[test]
fn a_server_that_is_being_copied_has_no_vote() {
    let begun = |mut world: World| {
        world.view.server.copy = Some(copy(1));
        world.view.server.copying = Some(seen(CopyState::InProgress));
        world
    };
    assert_eq!(vacant().step().row, "R8");
    let decision = begun(vacant()).step();
    assert!(decision.row == "C1" && decision.outcome.actions.is_empty(), "{} {decision:?}", decision.row);
    let withdrawn = begun(vacant().lock(1, "db2", 9)).step();
    assert_eq!(support::world::names(&withdrawn), ["Withdraw"]);
    // It still votes if the requested clone has not started.
    let asked = vacant().with(|world| world.view.server.rejoin = Some(wish(true))).step();
    assert_eq!(asked.row, "R8");
}

#[test]
fn the_policy_asks_for_a_copy_of_who_is_apart_and_of_nobody_else() {
    let apart = |policy, paused: bool| {
        ready().with(|world| {
            world.view.server.rejoin = None;
            world.view.own.rejoin = policy;
            world.view.server.errant = gtids(2);
            if paused {
                let pause = mysql_ha_agent::model::records::Pause {
                    operation: "p".into(),
                    at: Default::default(),
                    for_ms: None,
                    reason: String::new(),
                };
                world.view.ensemble.pause = Node::Here(support::world::seen(pause, 0, SECOND));
            }
        })
    };
    let mut by_policy = apart(Policy::Clone, false).with(|world| world.view.server.examined = Some(examined(true, 0)));
    assert_eq!(by_policy.step().row, "F4", "what is thrown away is kept and named first");
    assert_eq!(from(&by_policy.step()), Some(("db3".into(), 1, false)));
    assert_eq!(apart(Policy::Clone, true).step().outcome.reason, Reason::Diverged);
    assert_eq!(apart(Policy::Auto, false).step().outcome.reason, Reason::Diverged);
    let purged = ready().with(|world| {
        world.view.server.rejoin = None;
        world.view.own.rejoin = Policy::Clone;
        world.channel().io_error = "Got fatal error 1236: the source has purged required binary logs".into();
    });
    assert!(from(&purged.clone().step()).is_some());
    assert_eq!(replica().with(|world| world.view.own.rejoin = Policy::Clone).step().row, "F7");
}

/// db2's errant transactions. The first `unacknowledged` were never acknowledged to a client.
fn examined(whole: bool, unacknowledged: u64) -> Examined {
    let unacknowledged = if unacknowledged == 0 { GtidSet::new() } else { gtids(unacknowledged) };
    let verdict = Verdict { unacknowledged, why: "by hand".into() };
    Examined { extra: gtids(2), verdict, copy: Some("/state/diverged/1".into()), whole, fault: None, heartbeats: false }
}

/// The policy waits indefinitely for a saved copy, even after the incident has been reported.
#[test]
fn the_policy_never_throws_the_only_copy_away() {
    let rebuilds = |known: Option<Examined>, by_hand: bool, change: fn(&mut World)| {
        let mut world = ready().with(|world| {
            world.view.server.rejoin = by_hand.then(|| wish(true));
            world.view.own.rejoin = Policy::Clone;
            (world.view.server.errant, world.view.server.examined) = (gtids(2), known);
        });
        change(&mut world);
        world.step();
        world.local().diverged.as_mut().expect("F4 has seen it").told = true;
        let decision = world.step();
        (from(&decision).is_some(), decision.outcome.detail)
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
        assert!(begun || detail.contains("rejoin.policy cannot rebuild"), "{detail}");
        assert!(rebuilds(known, true, |_| {}).0, "whoever asks for it has been told");
    }
    let since =
        |world: &mut World| world.facts().executed = format!("{}:1-9,{}:1", uuid("db1"), uuid("db2")).parse().unwrap();
    let (begun, detail) = rebuilds(Some(examined(true, 0)), false, since);
    assert!(!begun && detail.contains("not been checked"), "written since: {detail}");
}

/// Every kind of clone failure is retried. An earlier clone's status is never mistaken for this one's.
#[test]
fn a_copy_that_ended_with_nothing_is_tried_again_within_a_bound() {
    let step = |mut world: World| {
        world.step();
        world.now = NOW + SECOND * 6;
        from(&world.step())
    };
    let next = Some(("db1".to_owned(), 2, true));
    assert_eq!(step(copying(CopyState::Failed)), next);
    let killed = |world: &mut World| world.view.server.copying.as_mut().unwrap().life = "db2/2".into();
    assert_eq!(step(copying(CopyState::InProgress).with(killed)), next, "mysqld was killed in the midst");
    let ended = |world: &mut World| world.view.server.copying.as_mut().unwrap().said.running = false;
    assert_eq!(step(copying(CopyState::InProgress).with(ended)), next);
    let of_before = |world: &mut World| world.view.server.copying.as_mut().unwrap().said.began = Some("before".into());
    let before = step(copying(CopyState::Completed).with(of_before));
    assert_eq!(before, Some(("db1".to_owned(), 2, false)), "an earlier copy is none");
    // CLONE drops tables first and GTIDs last. The remains must not be mistaken for a restored backup.
    let half = |world: &mut World| world.view.server.copy = Some(Copy { dropped: true, ..copy(2) });
    assert_eq!(step(copying(CopyState::Failed).with(half)), Some(("db1".to_owned(), 3, true)));
    let last = copying(CopyState::Failed).with(|world| world.view.server.copy = Some(copy(ATTEMPTS)));
    assert_eq!(step(last.clone()), None);
    let anew = last.with(|world| world.view.server.rejoin = Some(Wish { operation: "later".into(), ..wish(true) }));
    assert_eq!(step(anew), Some(("db1".to_owned(), 1, true)), "asked for again by hand");
    // Occasional retries continue after the limit, because the cause may be gone.
    let after = |copy: Copy, seconds: u32| {
        let mut world = copying(CopyState::Failed);
        (world.view.server.copy, world.view.server.rejoin) = (Some(copy), None);
        world.step();
        world.now = NOW + SECOND * seconds;
        from(&world.step())
    };
    assert_eq!(after(copy(ATTEMPTS), 599), None);
    assert_eq!(after(copy(ATTEMPTS), 600), Some(("db1".to_owned(), ATTEMPTS + 1, true)));
    assert_eq!(after(copy(ATTEMPTS + 1), 599), None);
    assert_eq!(after(Copy::unknown(), 600), None, "there may be good data behind a note that cannot be read");
}

/// Returns the progress that the `rejoin` subcommand sees.
fn progress(world: &mut World) -> RejoinProgress {
    let decision = world.step();
    let record = agent_record(&world.view.own, &world.view.server, Some(&decision), Wall::default(), world.now);
    record.rejoin.expect("a copy was begun").progress
}

/// Otherwise a new `rejoin` would be refused, and a waiting one would never finish.
#[test]
fn a_copy_that_was_given_up_is_under_way_no_more() {
    let last = |world: &mut World| world.view.server.copy = Some(copy(ATTEMPTS));
    let killed = |world: &mut World| world.view.server.copying.as_mut().unwrap().life = "db2/2".into();
    for state in [CopyState::Failed, CopyState::InProgress] {
        let mut world = copying(state).with(last).with(killed);
        assert_eq!(progress(&mut world), RejoinProgress::Copying, "mysqld may just be ending, its copy complete");
        assert_eq!(progress(&mut rested(world)), RejoinProgress::Failed, "{state:?}");
    }
    assert_eq!(progress(&mut rested(copying(CopyState::Failed))), RejoinProgress::Copying, "tried again");
}

/// db2's clone failed after dropping the data, and an operator has restored a backup.
fn restored() -> World {
    copying(CopyState::None).with(|world| {
        // The old UUID was dropped with the data.
        world.view.server.copy = Some(Copy { server_uuid: Some(uuid("db9")), ..copy(1) });
        let seen = world.view.server.copying.as_mut().unwrap();
        (seen.life, seen.said) = ("db2/2".into(), CopyStatus::default());
        world.facts().incarnation = "db2/2".into();
    })
}

#[test]
fn a_backup_that_was_restored_is_not_thrown_away_unasked() {
    let mut left = rested(restored());
    let decision = left.step();
    assert_eq!((from(&decision), decision.outcome.reason), (None, Reason::WaitingForRejoin));
    assert!(decision.outcome.detail.contains("--data-complete"), "{}", decision.outcome.detail);
    assert_eq!(progress(&mut left), RejoinProgress::Failed, "else the verb would be refused");
    let asked = |wish: Wish| left.clone().with(|world| world.view.server.rejoin = Some(wish));
    let again = asked(Wish { operation: "later".into(), ..wish(true) }).step();
    assert_eq!(from(&again), Some(("db1".into(), 1, false)));
    let mut whole = asked(Wish { operation: "whole".into(), data_complete: true, ..wish(false) });
    let ends = |decision: &Decision| {
        let mut actions = decision.outcome.actions.iter();
        actions.any(|action| matches!(action, Action::Rejoined(ended) if ended.operation == "op" && !ended.done))
    };
    assert!(ends(&whole.step()), "the note goes, and the wish stays");
    whole.facts().executed = GtidSet::new();
    let empty = whole.step();
    assert!(!ends(&empty) && from(&empty).is_some(), "what the copy has left is not whole: {empty:?}");
}

/// The agent recorded that CLONE started, but the server's clone status was lost with its data.
#[test]
fn a_copy_that_a_later_mysqld_knows_nothing_of_is_not_waited_for() {
    let mut world = ready();
    assert!(from(&world.step()).is_some());
    world.view.server.done = Some((MysqlKind::Clone, NOW));
    world.view.server.copy = Some(Copy { before: None, ..copy(1) });
    let silent = |life: &str| Some(CopySeen { life: life.into(), said: CopyStatus::default(), grew: NOW });
    world.view.server.copying = silent("db2/1");
    assert!(!world.step().outcome.detail.contains("failed (attempt"), "what was read is older");
    world.view.server.copying = silent("db2/2");
    assert!(world.step().outcome.detail.contains("failed (attempt"));
}

/// While the action that starts CLONE runs, the agent neither retries nor fences for the missing `super_read_only`.
#[test]
fn what_is_being_begun_is_left_to_begin() {
    let mut world = ready();
    assert!(from(&world.step()).is_some());
    world.view.server.copy = Some(copy(1));
    world.now = NOW + SECOND * 10;
    world.facts().super_read_only = false;
    let decision = world.step();
    assert!(decision.row == "C1" && decision.outcome.actions.is_empty(), "{decision:?}");
    let stranger = world.clone().with(|world| {
        world.view.own.managed = false;
        world.topology().members.remove("db2");
    });
    assert_eq!(
        stranger.clone().step().row,
        "C1",
        "a bare server that joins by a copy, and no stranger that takes writes"
    );
    // The action failed and left the data intact.
    let why = "access denied".to_owned();
    world.view.server.failure = Some(Failure { kind: MysqlKind::Clone, why, at: world.now, touched: true });
    assert_eq!(world.step().row, "S4", "not read-only after it has come back");
    world.facts().super_read_only = true;
    let mut earlier = seen(CopyState::None);
    earlier.said.began = Some("before".into());
    world.view.server.copying = Some(earlier);
    let decision = world.step();
    assert!(decision.outcome.detail.contains("access denied"), "{}", decision.outcome.detail);
}

/// The agent restarted while CLONE was dropping tables, which needs `super_read_only` off.
#[test]
fn who_finds_a_copy_under_way_does_not_fence_for_it() {
    let row = |copying: Option<CopySeen>| {
        let mut world = ready().with(|world| {
            (world.view.server.copy, world.view.server.copying) = (Some(copy(1)), copying);
            world.facts().super_read_only = false;
        });
        world.step().row
    };
    assert_eq!(row(None), "C1", "the server has not been asked yet");
    assert_eq!(row(Some(seen(CopyState::InProgress))), "C1");
    assert_eq!(row(Some(seen(CopyState::Failed))), "S4", "it has ended, and nobody has set super_read_only again");
}

#[test]
fn a_copy_says_its_stage_where_there_is_one() {
    let says = |stage: &str| {
        let mut world = copying(CopyState::InProgress);
        world.view.server.copying.as_mut().unwrap().said.stage = stage.into();
        world.step().outcome.detail
    };
    assert!(says("file copy").contains("db3 (file copy, 0 MB"), "{}", says("file copy"));
    assert!(says("").contains("db3 (0 MB"), "{}", says(""));
}

#[test]
fn mysqld_that_has_ended_is_waited_for() {
    let ended = copying(CopyState::InProgress).with(|world| {
        world.view.server.process = Process::Exited { at: NOW };
        world.view.server.health = Health::Failed { since: NOW, why: "mysqld has exited".into() };
    });
    let decision = ended.clone().step();
    assert!(decision.row == "C1" && decision.outcome.detail.contains("start mysqld"), "{}", decision.outcome.detail);
    assert!(decision.outcome.actions.is_empty());
}

/// With `manual`, running replicas still move to a new primary. So does the old primary after a switchover.
#[test]
fn manual_leaves_alone_only_who_has_been_away() {
    let moved = |change: fn(&mut World)| {
        let mut world = replica().with(|world| {
            world.view.own.rejoin = Policy::Manual;
            world.channel().source = address("db9");
        });
        change(&mut world);
        world.step().row
    };
    assert_eq!(moved(|_| {}), "F5");
    assert_eq!(moved(|world| world.channel().io = IoThread::No), "F5", "its applier runs: it had voted");
    let away = |world: &mut World| {
        world.channel().io = IoThread::No;
        world.channel().sql_running = false;
    };
    assert_eq!(moved(away), "C4");
    assert_eq!(
        moved(|world| {
            world.facts().channel = None;
            world.view.server.fenced = Some(Reason::Switchover);
        }),
        "F5"
    );
    assert_eq!(moved(|world| world.facts().channel = None), "C4", "an old primary");
}

/// Only errant heartbeats are committed on the primary. In all other cases the server stays diverged.
#[test]
fn heartbeats_are_given_where_nothing_speaks_against_it() {
    let row = |change: &dyn Fn(&mut World)| {
        let mut world = returned().with(|world| apart(world, true));
        change(&mut world);
        world.step().row
    };
    assert_eq!(row(&|_| {}), "F16");
    assert_eq!(row(&|world| world.view.own.rejoin = Policy::Manual), "F16", "it can be asked for then");
    assert_eq!(row(&|world| world.view.own.rejoin = Policy::Clone), "F16", "no data is thrown away for them");
    assert_eq!(row(&|world| apart(world, false)), "F4");
    assert_eq!(row(&|world| world.view.server.examined = None), "F4");
    assert_eq!(row(&|world| world.view.server.errant = gtids(3)), "F4", "found of another set");
    let of = |world: &mut World, set: String| {
        let set: GtidSet = set.parse().unwrap();
        world.view.server.errant = set.clone();
        world.view.server.examined.as_mut().unwrap().extra = set;
    };
    assert_eq!(row(&|world| of(world, format!("{}:1-101", uuid("db2")))), "F4", "too many");
    assert_eq!(row(&|world| of(world, format!("{}:20", uuid("db1")))), "F4", "the primary has lost its own");
    assert_ne!(row(&|world| world.view.server.rejoin = Some(wish(true))), "F16", "they are to be thrown away");
}

/// The primary may die before it publishes these GTIDs. A replica that received them must not count as diverged.
#[test]
fn heartbeats_are_named_before_they_are_given() {
    let mut world = returned().with(|world| apart(world, true));
    world.agent("db2").given = GtidSet::new();
    let waits = world.step();
    assert_eq!((waits.row, names(&waits)), ("F16", Vec::new()));
    assert!(!waits.outcome.urgent, "published at once");
}

/// A failure is retried after a delay, and reported to a waiting `rejoin`.
#[test]
fn heartbeats_that_cannot_be_given_are_tried_again() {
    let mut world = returned().with(|world| apart(world, true));
    assert_eq!(names(&world.step()), ["GiveHeartbeats", "Incident"]);
    let failure = Failure { kind: MysqlKind::GiveHeartbeats, why: "no answer".into(), at: NOW, touched: true };
    world.view.server.failure = Some(failure);
    let rests = world.step();
    assert_eq!((rests.row, names(&rests)), ("F16", Vec::new()));
    assert!(rests.outcome.detail.contains("no answer"), "{}", rests.outcome.detail);
    let mut asked = world.clone();
    asked.view.server.rejoin = Some(wish(false));
    asked.view.server.done = Some((MysqlKind::Follow, NOW));
    assert_eq!(asked.step().row, "C3");
    // Retry soon: with two servers, the primary's commits are waiting for this one.
    world.now = NOW + SECOND;
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    assert_eq!(names(&world.step()), ["GiveHeartbeats"], "one incident for each set");
}
