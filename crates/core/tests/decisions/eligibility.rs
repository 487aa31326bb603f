//! Promotion eligibility and errant transactions.

use std::time::Duration;

use fixtures::reports::data_incarnation;
use fixtures::world::{
    NOW, World, address, asked, gtids, names, primary, replica, request, seen, unadopted, uuid, vacant, voted,
};
use mysql_ha_core::context::Context;
use mysql_ha_core::decision::Decision;
use mysql_ha_core::eligibility::candidates::Overrides;
use mysql_ha_core::eligibility::candidates::why_not_promotable;
use mysql_ha_core::eligibility::filters;
use mysql_ha_core::model::action::{Action, MysqlKind, Op, Path, Record};
use mysql_ha_core::model::filtered::FilteredData;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{
    DurabilityMode, Incident, Ineligibility, IneligibleKind, Limits, MemberState, Mode, Progress, Stance, Topology,
    Vote,
};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{DiskSpace, Examined, Verdict};
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{Ages, estimate_cooldown, forecast};
use mysql_ha_core::switchover::obstacle;

/// What a decision writes to ZooKeeper.
fn ops(decision: &Decision) -> Vec<Op> {
    let written = |action: &Action| match action {
        Action::Write(write) => write.ops.clone(),
        _ => Vec::new(),
    };
    decision.outcome.actions.iter().flat_map(written).collect()
}

pub(crate) fn vote(decision: &Decision) -> Option<Vote> {
    ops(decision).into_iter().find_map(|op| match op {
        Op::Create(Path::NewLock, Record::Vote(vote)) => Some(vote),
        _ => None,
    })
}

fn incident(decision: &Decision) -> Option<Incident> {
    ops(decision).into_iter().find_map(|op| match op {
        Op::Create(Path::NewIncident, Record::Incident(incident)) => Some(incident),
        _ => None,
    })
}

fn topology(decision: &Decision) -> Option<Topology> {
    ops(decision).into_iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(topology), _) => Some(*topology),
        _ => None,
    })
}

/// Advances time past db2's voting delay.
fn votes(world: World) -> World {
    world.with(|w| {
        w.now = NOW + Duration::from_secs(1);
        w.view.server.facts.as_mut().unwrap().1 = w.now;
    })
}

/// Moves to `seconds` after `NOW`, with a fresh probe and lease renewal.
pub(crate) fn later(world: &mut World, seconds: u64) {
    world.now = NOW + Duration::from_secs(seconds);
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    if let Node::Present(lease) = &mut world.view.snapshot.lease {
        lease.first_seen = world.now;
    }
}

fn little_disk_space(world: &mut World) {
    world.view.server.disk_space = Some(DiskSpace {
        path: "/data".into(),
        free: 100 << 20,
        total: 100 << 30,
    });
}

type Change = fn(&mut World);

/// The kind, the change that causes it, and a part of its message.
type Problem = (IneligibleKind, Change, &'static str);

/// Problems that prevent a promotion.
const HARD: &[Problem] = &[
    (
        IneligibleKind::SourceDelay,
        |w| w.channel().delay = Duration::from_hours(1),
        "3600 s",
    ),
    (
        IneligibleKind::Address,
        |w| w.view.config.address = address("db1"),
        "mysql.advertise db1:3306",
    ),
    (
        IneligibleKind::SemiSync,
        |w| w.facts().semi_sync.source = None,
        "packaging/mysql-ha.cnf",
    ),
];

/// Problems that also keep a server from joining.
const UNSUITABLE: &[Problem] = &[
    (
        IneligibleKind::BinaryLog,
        |w| w.facts().no_binary_log = true,
        "skip_log_bin",
    ),
    (
        IneligibleKind::BinaryLog,
        |w| w.facts().no_replica_updates = true,
        "log_replica_updates",
    ),
    (
        IneligibleKind::SeveralSources,
        |w| w.facts().channels = vec!["other".into()],
        "FOR CHANNEL",
    ),
    (
        IneligibleKind::PerformanceSchema,
        |w| w.facts().no_performance_schema = true,
        "performance_schema is OFF",
    ),
];

fn all_hard() -> impl Iterator<Item = Problem> {
    HARD.iter().chain(UNSUITABLE).copied()
}

const FILTERS: [Change; 2] = [
    |w| w.channel().filters = vec!["Replicate_Do_DB: app".into()],
    |w| w.facts().log_filters = vec!["Binlog_Ignore_DB: scratch".into()],
];

#[test]
fn ineligibility_is_reported_and_does_not_stop_replication() {
    let filters = FILTERS.map(|change| (IneligibleKind::MissingData, change, "rejoin --clone"));
    let disk_space: Problem = (IneligibleKind::DiskNearlyFull, little_disk_space, "/data");
    let login: Problem = (
        IneligibleKind::LoginRefused,
        |w| w.view.server.login_refused = Some("access denied".into()),
        "access denied",
    );
    for (fault, change, part) in all_hard().chain(filters).chain([disk_space, login]) {
        let decision = replica().with(change).step();
        let found: Vec<(IneligibleKind, bool)> = decision
            .ineligible
            .iter()
            .map(|one| (one.kind, one.why.to_string().contains(part)))
            .collect();
        assert_eq!(
            (decision.rule, found),
            (Rule::SteadyReplica, vec![(fault, true)]),
            "{:?}",
            decision.ineligible
        );
    }
    assert_eq!(replica().step().ineligible, vec![]);
}

#[test]
fn unsuitable_server_is_not_admitted() {
    for (_, change, part) in UNSUITABLE.iter().copied() {
        let decision = unadopted("db2").with(change).step();
        assert_eq!(
            (decision.rule, names(&decision)),
            (Rule::UnsupportedServer, vec!["Refuse".to_owned()]),
            "{}",
            decision.outcome.detail
        );
        assert!(decision.outcome.detail.to_string().contains(part));
    }
}

/// A long query on a replica can block a replicated `ALTER`, and with it the promotion.
#[test]
fn stalled_applier_is_handled() {
    let mut world = voted().with(|w| w.facts().executed = gtids(7));
    for (seconds, expected) in [(0, "WaitApplied"), (1, "WaitApplied"), (4, "StartApplier")] {
        later(&mut world, seconds);
        assert_eq!(names(&world.step()), [expected], "after {seconds} s");
    }
    world.succeeded(MysqlKind::StartApplier, world.now);
    assert_eq!(
        names(&world.step()),
        ["WaitApplied"],
        "the action must not repeat on every step"
    );
}

/// Changing to a new source takes tenths of a second and must not disconnect readers.
#[test]
fn replica_stays_readable_while_changing_source() {
    let state = |age: u64, healthy: bool| {
        let mut world = primary();
        world.agent("db3").source.as_mut().unwrap().server_uuid = Some(uuid("db2"));
        world.agent("db3").healthy = healthy;
        let Node::Present(master) = &mut world.view.snapshot.master else {
            panic!("expected a `master` node")
        };
        master.first_seen = NOW - Duration::from_secs(age);
        topology(&world.step()).map_or(MemberState::Read, |next| next.members["db3"].state)
    };
    assert_eq!(state(1, true), MemberState::Read);
    assert_eq!(state(1, false), MemberState::Na);
    assert_eq!(state(6, true), MemberState::Na);
}

/// Upgrading a replica's agent must not affect readers.
#[test]
fn replica_stays_readable_during_an_agent_restart() {
    let gone = primary().with(|world| drop(world.view.snapshot.agents.remove("db3")));
    let back = primary().with(|world| world.view.snapshot.agents.get_mut("db3").unwrap().record.server = None);
    for mut world in [gone, back] {
        assert!(topology(&world.step()).is_none_or(|next| next.members["db3"].state == MemberState::Read));
        world.wait(Duration::from_secs(4));
        assert_eq!(topology(&world.step()).unwrap().members["db3"].state, MemberState::Na);
    }
}

/// This applies even if the server already counts as the last writer.
#[test]
fn failure_to_enable_writes_defers_to_other_candidates() {
    let mut gave_up = voted();
    let claim = gave_up.step();
    gave_up.commit(&claim);
    gave_up.assert_step(&["EnableWrites"]);
    gave_up.wait(Duration::from_secs(5));
    gave_up.failed(MysqlKind::EnableWrites, "no plugin", gave_up.now, true);
    gave_up.assert_step(&["Release"]);
    gave_up.view = vacant().view;
    gave_up.restore_fence(Reason::CannotEnableWrites);
    gave_up.topology().last_writer = Some("db2".into());
    let priority_after = |mut world: World, seconds| {
        world.wait(Duration::from_secs(seconds));
        vote(&world.step()).unwrap().priority
    };
    assert_eq!(priority_after(gave_up.clone(), 1), 0);
    assert_eq!(
        priority_after(gave_up.clone().with(|w| w.agent("db3").healthy = false), 1),
        100
    );

    // Only purged logs show that db3 could not take over.
    for (error, priority) in [
        ("Error reconnecting to source", 0),
        ("Got fatal error 1236: the source purged required binary logs", 100),
    ] {
        let mut world = gave_up.clone();
        world.lease().name = "db2".into();
        let source = world.agent("db3").source.as_mut().unwrap();
        source.address = address("db2");
        source.error = Some(error.into());
        assert_eq!(priority_after(world, 1), priority, "{error}");
    }
    assert_eq!(priority_after(gave_up, 60), 100);
}

/// An election must not wait out `SOURCE_DELAY` for transactions that only the delayed replica has. If other voters
/// have them too, the delay stays.
#[test]
fn delayed_replica_with_the_only_copy_applies_immediately() {
    let delayed = |others: u64, seconds: u64| {
        let mut world = vacant().lock(1, "db3", others).lock(2, "db2", 9);
        world.vote(2).incarnation = data_incarnation(world.facts());
        world.facts().executed = gtids(5);
        world.channel().delay = Duration::from_hours(1);
        world.vote(2).priority = 0;
        world.step();
        world.now = NOW + Duration::from_secs(seconds);
        let decision = world.step();
        (decision.rule, names(&decision))
    };
    assert_eq!(delayed(8, 2), (Rule::AwaitLeader, vec!["LiftDelay".to_owned()]));
    assert_eq!(delayed(8, 1), (Rule::AwaitLeader, vec![]), "others may still vote");
    assert_eq!(delayed(9, 2), (Rule::AwaitLeader, vec![]));
}

#[test]
fn ineligible_candidate_still_votes() {
    assert_eq!(vote(&votes(vacant()).step()).unwrap().priority, 100);
    for (fault, change, _) in all_hard() {
        let vote = vote(&votes(vacant().with(change)).step()).unwrap_or_else(|| panic!("{fault:?} does not vote"));
        assert_eq!((vote.priority, &vote.received), (0, &gtids(9)), "{fault:?}");
    }
    // With no other candidate, the agent reports why it is not promoted.
    let alone = votes(vacant().with(HARD[0].1)).lock(1, "db2", 9).with(|w| {
        (w.vote(1).priority, w.vote(1).incarnation) = (0, data_incarnation(w.facts()));
    });
    let decision = alone.clone().step();
    assert_eq!(
        (decision.rule, decision.outcome.reason),
        (Rule::AwaitLeader, Reason::NotTrusted),
        "{}",
        decision.outcome.detail
    );
    assert!(
        decision.outcome.detail.to_string().contains("delay"),
        "{}",
        decision.outcome.detail
    );
    // The last writer stays eligible despite these faults.
    for change in all_hard().map(|(_, change, _)| change).chain(FILTERS) {
        let last = votes(vacant().with(change)).with(|w| {
            w.topology().last_writer = Some("db2".into());
            w.lease().writes_enabled = false;
        });
        assert_eq!(vote(&last.clone().step()).map(|vote| vote.priority), Some(100));
    }
}

#[test]
fn filtered_replica_does_not_vote() {
    for change in FILTERS {
        let decision = voted().with(change).step();
        assert_eq!(
            (decision.rule, decision.outcome.reason),
            (Rule::Abstain, Reason::NotTrusted),
            "{}",
            decision.outcome.detail
        );
        assert_eq!(
            names(&decision),
            ["Withdraw"],
            "its received transactions cannot all be fetched"
        );
    }
}

/// Writes that a filter skipped are missing permanently, and later probes cannot detect that.
#[test]
fn removed_filter_counts_until_the_data_is_replaced() {
    let read = |w: &mut World, at: u64, change: Change| {
        change(w);
        let facts = w.facts().clone();
        let at = w.now + Duration::from_millis(at);
        w.now = at;
        w.view.server.take_reading(facts, at, None, at);
    };
    let gone: Change = |w| w.channel().filters.clear();
    let add_filter = |w: &mut World| {
        read(w, 1, FILTERS[0]);
        read(w, 1, gone);
    };
    let reported = replica().with(add_filter).step().ineligible;
    assert_eq!(
        reported.iter().map(|ineligible| ineligible.kind).collect::<Vec<_>>(),
        [IneligibleKind::MissingData]
    );
    for part in [
        "Replicate_Do_DB: app",
        "earlier replication filter",
        "rejoin --clone",
        "--data-complete",
    ] {
        assert!(reported[0].why.to_string().contains(part), "{}", reported[0].why);
    }
    let decision = voted().with(add_filter).step();
    assert_eq!(
        (decision.rule, names(&decision)),
        (Rule::Abstain, vec!["Withdraw".to_owned()]),
        "{}",
        decision.outcome.detail
    );
    // The next agent process reads this from the state file. If `state_dir` is lost, it uses the old agent record.
    let recorded = replica().with(add_filter).view.server.filtered.unwrap();
    assert_eq!(FilteredData::parse(&recorded.text()), Some(recorded.clone()));
    let lost = replica().with(|w| {
        let record = &mut w.view.snapshot.agents.get_mut("db2").unwrap().record;
        record.instance = "before".into();
        record.server.as_mut().unwrap().filtered = Some(recorded.filters.clone());
    });
    assert_eq!(
        filters::inherited(&Context {
            view: &lost.view,
            now: lost.now
        }),
        Some(recorded)
    );
    // A filter does not count if the applier was stopped, or if the data has been replaced.
    let stopped = replica().with(|w| {
        read(w, 1, |w| {
            w.channel().sql_running = false;
            FILTERS[0](w);
        });
        read(w, 1, |w| {
            w.channel().sql_running = true;
            w.channel().filters.clear();
        });
    });
    assert_eq!(stopped.clone().step().ineligible, vec![]);
    let fresh = replica()
        .with(add_filter)
        .with(|w| read(w, 1, |w| w.facts().server_uuid = uuid("db9")));
    assert_eq!(fresh.view.server.filtered, None);
}

#[test]
fn binlog_filters_shared_by_all_members_are_accepted() {
    let alike = |w: &mut World| {
        FILTERS[1](w);
        let log_filters = w.facts().log_filters.clone();
        for name in ["db1", "db3"] {
            w.agent(name).log_filters = log_filters.clone();
        }
    };
    assert_eq!(replica().with(alike).step().ineligible, vec![]);
    assert_ne!(voted().with(alike).step().rule, Rule::Abstain);
}

fn filters(world: &mut World, name: &str) {
    world.agent(name).ineligible = vec![Ineligibility {
        kind: IneligibleKind::MissingData,
        why: "filters".into(),
    }];
}

#[test]
fn a_filtered_replica_neither_joins_the_sync_set_nor_stays_in_it() {
    let outside = primary().with(|w| {
        w.topology().durability.sync = vec!["db2".into()];
        w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
    });
    let joined = topology(&outside.clone().step()).expect("db3 is recorded as a replica");
    assert_eq!(joined.durability.sync, ["db2", "db3"]);
    let joined = topology(&outside.with(|w| filters(w, "db3")).step()).expect("db3 is recorded as a replica");
    assert_eq!(
        (joined.durability.sync, joined.members["db3"].state),
        (vec!["db2".to_owned()], MemberState::Read)
    );
    let decision = primary().with(|w| filters(w, "db3")).step();
    assert_eq!(
        (decision.rule, topology(&decision).unwrap().durability.retiring),
        (Rule::RetireMember, vec!["db3".to_owned()])
    );
    // It is not readmitted while it has the filter.
    let asked = primary().with(|w| {
        w.topology().durability.retiring = vec!["db3".into()];
        filters(w, "db3");
    });
    assert_ne!(
        asked.clone().step().rule,
        Rule::RetireMember,
        "{:?}",
        asked.clone().step()
    );
}

#[test]
fn cluster_wide_problems_only_lower_the_priority() {
    let priority = |world: World| vote(&votes(world.with(little_disk_space)).step()).unwrap().priority;
    assert_eq!(priority(vacant()), 0);
    let ineligible = |w: &mut World| {
        let why = "full".into();
        w.agent("db3").ineligible = vec![Ineligibility {
            kind: IneligibleKind::DiskNearlyFull,
            why,
        }];
    };
    assert_eq!(priority(vacant().with(ineligible)), 100, "all disks are full");
    assert_eq!(
        priority(vacant().with(|w| w.agent("db3").healthy = false)),
        100,
        "no other candidate is healthy"
    );
    // Both have received transactions up to `last`; db3 has applied 9 of them.
    let behind = |last: u64, applies: bool| {
        vacant().with(|w| {
            w.agent("db2").executed = gtids(last);
            let server = w.agent("db3");
            server.retrieved = gtids(last);
            server.source.as_mut().unwrap().sql_running = applies;
        })
    };
    assert_eq!(
        priority(behind(9, false)),
        0,
        "the applier has stopped without a backlog"
    );
    assert_eq!(
        priority(behind(12, true)),
        0,
        "the applier is applying the last three transactions"
    );
    assert_eq!(
        priority(behind(12, false)),
        100,
        "the applier has stopped with a backlog"
    );
    assert_eq!(priority(behind(1_000, true)), 100, "the backlog is too large");
    let cannot_fetch = |w: &mut World| {
        let source = w.agent("db3").source.as_mut().unwrap();
        (source.address, source.error) = (address("db2"), Some("error 1236".into()));
    };
    assert_eq!(
        priority(vacant().with(cannot_fetch)),
        100,
        "db3 has failed to fetch from this server"
    );
}

/// The agents cannot tell which replica's address is wrong. The primary's is right, since replicas connect to it.
#[test]
fn replicas_sharing_an_address_lead_as_a_last_resort() {
    let shares = |w: &mut World, name: &str| {
        w.view.snapshot.agents.get_mut("db3").unwrap().record.address = address(name);
        w.agent("db3").ineligible = vec![Ineligibility {
            kind: IneligibleKind::SharedAddress,
            why: "".into(),
        }];
    };
    let reported = replica().with(|w| shares(w, "db2")).step().ineligible;
    assert!(
        reported.len() == 1
            && reported[0].kind == IneligibleKind::SharedAddress
            && reported[0].why.to_string().starts_with("db3 has"),
        "{reported:?}"
    );
    let priority = |world: World| vote(&votes(world).step()).unwrap().priority;
    assert_eq!(priority(vacant().with(|w| shares(w, "db2"))), 100);
    assert_eq!(primary().with(|w| shares(w, "db1")).step().ineligible, vec![]);
}

/// The record of db3's server shows no problem, but its agent will not vote.
#[test]
fn a_last_resort_does_not_yield_to_a_member_that_abstains() {
    let priority = |world: World| vote(&votes(world.with(little_disk_space)).step()).unwrap().priority;
    assert_eq!(priority(vacant()), 0);

    let abstaining = vacant().with(|w| w.publishes_stance("db3", Stance::Abstains));
    assert_eq!(priority(abstaining), 100);
}

#[test]
fn stalled_threads_are_reported_after_a_delay() {
    let mut world = replica();
    let read = |world: &mut World, second: u64| {
        later(world, second);
        world
            .step()
            .ineligible
            .into_iter()
            .map(|ineligible| (ineligible.kind, ineligible.why))
            .collect::<Vec<_>>()
    };
    world.facts().executed = gtids(5);
    for second in 0..30 {
        assert_eq!(read(&mut world, second), vec![], "{second}");
    }
    // The stall counts from the second probe, one second after the first.
    let reported = read(&mut world, 31);
    assert!(
        reported[0].0 == IneligibleKind::NoProgress && reported[0].1.to_string().contains("applier"),
        "{reported:?}"
    );
    world.facts().executed = gtids(6);
    assert_eq!(read(&mut world, 32), vec![], "the applier is making progress");
    // The IO thread receives nothing although the primary is ahead.
    let mut world = replica();
    world.facts().executed = gtids(9);
    world.lease().watermark = gtids(12);
    let reported = (0..40).fold(Vec::new(), |_, second| read(&mut world, second));
    assert!(
        reported[0].0 == IneligibleKind::NoProgress && reported[0].1.to_string().contains("IO thread"),
        "{reported:?}"
    );
    // `SOURCE_DELAY` is not a stall.
    let mut world = replica();
    world.facts().executed = gtids(5);
    world.channel().delay = Duration::from_secs(60);
    let reported = (0..40).fold(Vec::new(), |_, second| read(&mut world, second));
    assert_eq!(
        reported.iter().map(|reported| reported.0).collect::<Vec<_>>(),
        [IneligibleKind::SourceDelay]
    );
}

#[test]
fn newer_version_leads_only_with_allow_newer() {
    let newer = |w: &mut World| w.agent("db2").version = "10.0.1".into();
    let mut world = primary().with(newer);
    let against = |world: &World, allow: bool| {
        let ctx = Context {
            view: &world.view,
            now: world.now,
        };
        let record = ctx.topology().unwrap().record.clone();
        let overrides = Overrides {
            allow_newer: allow,
            ..Overrides::default()
        };
        let switch = obstacle(&ctx, &record, "db2", overrides).map(|against| against.why);
        (
            switch,
            why_not_promotable(&world.view.snapshot, &record, "db2", overrides),
        )
    };
    let (switch, election) = against(&world, false);
    for why in [switch.unwrap(), election.unwrap()] {
        assert!(
            why.to_string().contains("db1 (9.7.0), db3 (9.7.0)") && why.to_string().contains("--allow-newer"),
            "{why}"
        );
    }
    assert_eq!(against(&world, true), (None, None));
    for version in ["9.7.9", "9.6.0", "8.4.5-log"] {
        world.agent("db2").version = version.into();
        assert_eq!(against(&world, false), (None, None), "{version}");
    }
    // In a failover, the lost primary's version does not matter.
    let lost = vacant().with(newer);
    assert_eq!(
        vote(&votes(lost.clone()).step()).unwrap().priority,
        0,
        "db3 could not replicate from it"
    );
    let rest = lost.with(|w| w.agent("db3").version = "10.0.0".into());
    assert_eq!(vote(&votes(rest).step()).unwrap().priority, 100);
    // The primary's agent honours `--allow-newer`.
    let refused = asked().with(newer).step();
    assert_eq!(
        refused.outcome.reason,
        Reason::SwitchoverRefused,
        "{}",
        refused.outcome.detail
    );
    let meant = asked().with(newer).with(|w| {
        let mut record = request(Progress::Requested);
        record.allow_newer = true;
        w.view.snapshot.switchover = Node::Present(seen(record, 0, Duration::ZERO));
    });
    assert_eq!(meant.clone().step().outcome.reason, Reason::Switchover);
}

#[test]
fn server_with_a_different_uuid_is_not_the_member() {
    let world = primary().with(|w| w.agent("db2").server_uuid = uuid("db9"));
    let Node::Present(topology) = &world.view.snapshot.topology else {
        panic!()
    };
    let why = why_not_promotable(&world.view.snapshot, &topology.record, "db2", Overrides::default())
        .unwrap()
        .to_string();
    assert!(
        why.contains("server_uuid of db2 has changed") && why.contains(&uuid("db9")),
        "{why}"
    );
}

#[test]
fn diverged_server_is_reported_once_with_details() {
    let mut world = replica().with(|w| w.view.server.errant = gtids(2));
    assert_eq!(
        incident(&world.step()),
        None,
        "the incident must wait for the binlog analysis"
    );
    let verdict = Verdict {
        unacknowledged: gtids(2),
        why: String::new(),
    };
    let examined = |extra| Examined {
        extra,
        verdict: verdict.clone(),
        copy: Some("/state/diverged/1".into()),
        whole: true,
        error: None,
        heartbeats: false,
    };
    world.view.server.examined = Some(examined(gtids(1)));
    assert_eq!(incident(&world.step()), None, "the analysis is for another GTID set");
    world.view.server.examined = Some(examined(gtids(2)));
    let decision = world.step();
    let reported = incident(&decision).expect("an incident");
    assert_eq!((reported.kind, reported.subject.as_str()), (Reason::Diverged, "db2"));
    for part in ["2 errant transactions", "never acknowledged", "/state/diverged/1"] {
        assert!(
            reported.detail.to_string().contains(part) && decision.outcome.detail.to_string().contains(part),
            "{reported:?}"
        );
    }
    assert_eq!(incident(&world.step()), None, "once");
    world.view.server.errant = gtids(3);
    assert_eq!(incident(&world.step()), None);
    later(&mut world, 11);
    assert_eq!(
        incident(&world.step()).map(|reported| reported.kind),
        Some(Reason::Diverged),
        "a hanging disk must not delay the incident"
    );
}

/// `status` lists only the candidates for automatic promotion.
#[test]
fn readiness_finds_automatic_candidates() {
    let detail_after = |change: fn(&mut World)| {
        let world = primary().with(change);
        forecast(
            &Context {
                view: &world.view,
                now: world.now,
            },
            None,
        )
        .text
    };
    let manual = |w: &mut World| w.view.snapshot.agents.get_mut("db3").unwrap().record.mode = Mode::Manual;
    assert!(
        detail_after(|_| ())
            .to_string()
            .starts_with("db2 or db3 would be promoted automatically"),
        "{}",
        detail_after(|_| ())
    );
    assert!(
        detail_after(manual)
            .to_string()
            .starts_with("db2 would be promoted automatically"),
        "{}",
        detail_after(manual)
    );
    let copied = |w: &mut World| {
        w.agent("db3").ineligible = vec![Ineligibility {
            kind: IneligibleKind::Address,
            why: "".into(),
        }]
    };
    assert!(
        detail_after(copied)
            .to_string()
            .starts_with("db2 would be promoted automatically"),
        "{}",
        detail_after(copied)
    );
    let late = |w: &mut World| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.agent("db2").lag_ms = Some(30_001);
        w.agent("db3").lag_ms = Some(0);
    };
    assert!(
        detail_after(late)
            .to_string()
            .starts_with("db2 or db3 would be promoted automatically"),
        "the leader catches up before its lag is judged: {}",
        detail_after(late)
    );
}

/// The caller's own configuration may be minimal and lack these limits.
#[test]
fn readiness_uses_the_limits_of_the_candidates() {
    let limited = |cooldowns: [u64; 2], max_lag_ms| {
        primary().with(|w| {
            w.topology().reason = Reason::MysqlDown;
            w.topology().failed_over_at = Some(Wall::default());
            for (name, cooldown_ms) in ["db2", "db3"].into_iter().zip(cooldowns) {
                let agent = &mut w.view.snapshot.agents.get_mut(name).unwrap().record;
                agent.limits = Limits {
                    cooldown_ms,
                    max_lag_ms,
                };
            }
        })
    };
    let ages = Ages {
        now: Wall::default(),
        between: |_, _| Some(Duration::from_secs(120)),
        fresh_within: Duration::from_secs(1),
    };
    let text = |cooldowns| {
        let world = limited(cooldowns, 30_000);
        let ctx = Context {
            view: &world.view,
            now: world.now,
        };
        forecast(&ctx, estimate_cooldown(&ctx, &ages)).text
    };
    assert_eq!(
        text([3_600_000, 161_500]).to_string(),
        "failover.cooldown allows the next failover in 42 s"
    );
    assert!(
        text([3_600_000, 60_000]).to_string().contains("would be promoted"),
        "one candidate's cooldown has expired"
    );
    let ready = |max_lag_ms| {
        let mut world = limited([0, 0], max_lag_ms);
        world.lease().watermark = gtids(10);
        world.topology().durability.mode = DurabilityMode::Async;
        forecast(
            &Context {
                view: &world.view,
                now: world.now,
            },
            None,
        )
        .ready
    };
    assert!(ready(500) && !ready(499), "both lag by half a second");
}

#[test]
fn readiness_counts_the_loss_in_async_mode() {
    let world = primary().with(|w| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.agent("db1").executed = gtids(12);
    });
    let found = forecast(
        &Context {
            view: &world.view,
            now: world.now,
        },
        None,
    );
    assert_eq!(found.would_be_lost, Some(3), "{}", found.text);
    assert!(
        found.text.to_string().contains("about 3 transactions would be lost"),
        "{}",
        found.text
    );
}

/// The floor rises when the member leaves the sync set. If that hid the gap, the member would be added again.
#[test]
fn skipped_transactions_are_reported_until_they_are_executed() {
    let skipped = format!("{}:1-3", uuid("db2")).parse().unwrap();
    let mut world = replica().with(|w| w.lease().watermark = gtids(8).union(&skipped));
    assert!(world.step().lacks_rows);
    world.lease().watermark = gtids(12).union(&skipped);
    assert!(world.step().lacks_rows, "the replica is behind the watermark");
    world.facts().executed = gtids(9).union(&skipped);
    assert!(!world.step().lacks_rows);
}

/// Returns whether a replica that has db1's transactions `on_replica` reports a skip, once db1 has `on_primary`.
fn has_skipped(world: &mut World, on_primary: &str, on_replica: &str) -> bool {
    world.lease().watermark = format!("{}:{on_primary}", uuid("db1")).parse().unwrap();
    world.facts().executed = format!("{}:{on_replica}", uuid("db1")).parse().unwrap();
    world.step().lacks_rows
}

#[test]
fn lag_behind_a_primary_that_fills_a_gap_in_its_own_gtids_is_no_skip() {
    let mut world = replica();

    assert!(!has_skipped(&mut world, "1-12:20-30", "1-10:20-30"));
    assert!(
        !has_skipped(&mut world, "1-35", "1-18:20-30"),
        "the primary has filled it"
    );
    assert!(!has_skipped(&mut world, "1-35", "1-32"));
}

#[test]
fn a_skip_is_found_although_the_primary_has_had_a_gap_in_its_own_gtids() {
    for (case, on_primary, on_replica) in [
        ("while the primary fills its gap", "1-15:20-30", "1-10:12:20-30"),
        ("the last number of that gap", "1-35", "1-18:20-31"),
    ] {
        let mut world = replica();
        assert!(!has_skipped(&mut world, "1-10:20-30", "1-10:20-30"));
        assert!(has_skipped(&mut world, on_primary, on_replica), "{case}");
    }
}

#[test]
fn a_replica_gets_no_reads_while_it_prepares_to_clone() {
    let mut world = primary();
    world.view.snapshot.agents.get_mut("db2").unwrap().record.reason = Reason::Rebuilding;
    assert_eq!(topology(&world.step()).unwrap().members["db2"].state, MemberState::Na);
}

/// The primary logged a GTID with another UUID just before its crash. db3 leads, and has changed its source to fetch.
#[test]
fn a_voter_stays_while_the_leader_that_vouched_for_its_gtids_fetches() {
    let received = gtids(9).union(&format!("{}:1", uuid("db9")).parse().unwrap());
    let mut world = vacant().lock(1, "db3", 9).lock(2, "db2", 9);
    world.topology().durability.floor = gtids(1);
    world.facts().executed = received.clone();
    world.agent("db3").source.as_mut().unwrap().server_uuid = Some(uuid("db2"));
    assert_eq!(world.clone().step().outcome.reason, Reason::Diverged);
    world
        .view
        .snapshot
        .locks
        .values_mut()
        .for_each(|lock| lock.record.received = received.clone());
    assert_eq!(world.step().outcome.reason, Reason::AnotherLeads);
}
