//! Errant no-ops, shared filters and refused logins.

use std::time::Duration;

use fixtures::reports::best_candidate;
use fixtures::world::{
    NOW, T, World, beat_at, gtids, handed_over, names, primary, replica, uuid, vacant, voted, write,
};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::no_ops::Scan;
use mysql_ha_core::model::action::MysqlKind;
use mysql_ha_core::model::action::{Op, Record};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::filtered::FilteredData;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Ineligibility, IneligibleKind, Mode};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::Health;
use mysql_ha_core::readiness::{ExpectedVotes, forecast};
use mysql_ha_core::report::agent_record::agent_record;

const SHARED: &str = "Replicate_Ignore_DB: scratch";

fn gtid(origin: &str) -> GtidSet {
    format!("{}:1", uuid(origin)).parse().unwrap()
}

fn execute(world: &mut World, origin: &str) {
    world.topology().durability.floor = gtids(1);
    world.facts().executed = world.facts().executed.union(&gtid(origin));
}

fn flush(world: &mut World) {
    execute(world, "db2");
    world.view.server.no_ops = gtid("db2");
}

#[test]
fn only_proven_no_ops_are_tolerated_in_a_promotion() {
    for world in [voted(), handed_over("db2")] {
        let diverged = |change: fn(&mut World)| world.clone().with(change).step().outcome.reason == Reason::Diverged;
        assert!(diverged(|w| execute(w, "db2")));
        assert!(!diverged(flush));
        assert!(diverged(|w| {
            flush(w);
            execute(w, "db3");
        }));
        assert!(!diverged(|w| {
            execute(w, "db3");
            w.agent("db3").no_ops = gtid("db3");
        }));
    }
}

#[test]
fn no_ops_are_published_before_they_are_reconciled() {
    let mut world = replica().with(flush);
    assert!(names(&world.step()).is_empty());
    world.agent("db2").no_ops = gtid("db2");
    assert!(names(&world.clone().with(|w| w.topology().draining = true).step()).is_empty());
    assert_eq!(names(&world.step()), ["ReconcileNoOps"]);
    assert_eq!(
        names(&world.step()),
        ["ReconcileNoOps"],
        "a busy executor may have dropped it"
    );
    world.succeeded(MysqlKind::ReconcileNoOps, world.now);
    assert!(names(&world.step()).is_empty(), "attempts are spaced out");
}

/// The leader would have to fetch and run it.
#[test]
fn a_vote_omits_a_no_op_until_it_is_in_the_watermark() {
    let offers_no_op = |mut world: World| {
        let is_complete =
            |op: &Op| matches!(op, Op::Create(_, Record::Vote(vote)) if vote.received.contains(&gtid("db2")));
        write(&world.step()).ops.iter().any(is_complete)
    };
    let acknowledge = |world: &mut World| world.lease().watermark = gtids(9).union(&gtid("db2"));
    assert!(!offers_no_op(vacant().with(flush)));
    assert!(offers_no_op(vacant().with(flush).with(acknowledge)));
    assert_eq!(names(&voted().with(flush).step()), ["Claim"]);
    assert_eq!(names(&voted().with(flush).with(acknowledge).step()), ["Withdraw"]);
}

#[test]
fn what_the_old_primary_logs_after_a_handover_must_be_proven() {
    let mut world = handed_over("db2").with(|w| (w.channel().io, w.channel().retrieved) = (IoThread::Yes, gtids(10)));
    assert_eq!(names(&world.step()), ["StopIo"]);
    world.channel().io = IoThread::No;
    assert_eq!(names(&world.step()), ["WaitApplied"]);
    world.facts().executed = gtids(10);
    assert_eq!(world.step().outcome.reason, Reason::Diverged);
    world.view.server.no_ops = gtids(10).subtract(&gtids(9));
    assert_eq!(names(&world.step()), ["Claim"]);
}

#[test]
fn a_restart_invalidates_proofs() {
    let mut world = replica().with(flush);
    let mut facts = world.facts().clone();
    facts.incarnation = "db2/2".into();
    let later = NOW + Duration::from_secs(1);
    world.view.server.take_reading(facts, later, None, later);
    assert!(world.view.server.no_ops.is_empty());
}

#[test]
fn an_empty_transaction_that_may_replace_a_real_one_is_not_proven() {
    let scan = Scan {
        empty: gtid("db2").union(&gtid("db3")).union(&gtid("db9")),
        ..Scan::default()
    };
    let proven = |world: World| scan.proven(&world.view.server, &world.view.snapshot);
    assert_eq!(proven(replica()), gtid("db2").union(&gtid("db9")));
    assert_eq!(proven(replica().with(|w| apply_with(w, SHARED))), gtid("db2"));
}

fn apply_with(world: &mut World, filter: &str) {
    world.channel().filters = vec![filter.into()];
    let (facts, at) = world.view.server.facts.take().unwrap();
    world.view.server.take_reading(facts, at, None, at);
}

#[test]
fn shared_filters_do_not_hide_an_earlier_filter() {
    let mut world = voted().with(|w| w.topology().filters = vec![SHARED.into()]);
    for (filter, excluded) in [(SHARED, false), ("Replicate_Ignore_DB: app", true), (SHARED, true)] {
        apply_with(&mut world, filter);
        assert_eq!(world.clone().step().rule == Rule::Abstain, excluded, "{filter}");
    }
    world.view.server.filtered = FilteredData::after_data_complete(world.facts());
    assert_ne!(world.step().rule, Rule::Abstain);
}

#[test]
fn filters_are_recorded_once_every_member_has_them() {
    let mut world = primary().with(|w| w.facts().global_filters = vec![SHARED.into()]);
    world.agent("db2").filters = vec![SHARED.into()];
    assert!(names(&world.step()).is_empty());
    world.agent("db3").filters = vec![SHARED.into()];
    let records = |op: &Op| matches!(op, Op::Set(_, Record::Topology(next), _) if next.filters == [SHARED]);
    assert!(write(&world.step()).ops.iter().any(records));
    world.topology().filters = vec![SHARED.into()];
    world.agent("db3").filters.clear();
    assert!(
        names(&world.step()).is_empty(),
        "one deviating replica changes nothing for the others"
    );
    world.facts().global_filters.clear();
    assert!(
        names(&world.step()).is_empty(),
        "an unfiltered primary changes nothing either"
    );
}

#[test]
fn an_unlogged_heartbeat_does_not_extend_the_failsafe() {
    let mut world = primary().with(|w| w.local_lease().failsafe_window = T);
    world.view.config.failsafe = true;
    world.view.server.heartbeat = Some(beat_at(NOW));
    assert!(world.clone().step().acknowledged_until.is_some());
    world.facts().heartbeat_not_logged = Some(Default::default());
    assert!(world.clone().step().acknowledged_until.is_none());
}

#[test]
fn failover_is_not_ready_when_every_candidate_refuses_logins() {
    let mut world = primary();
    for (name, reason) in [("db2", "ready"), ("db3", "login_refused")] {
        world.agent(name).ineligible = vec![Ineligibility {
            kind: IneligibleKind::LoginRefused,
            why: "expired".into(),
        }];
        assert_eq!(
            forecast(
                &Context {
                    view: &world.view,
                    now: NOW
                },
                None
            )
            .reason,
            reason
        );
    }
}

/// The replicas are upgraded first, and an election ignores the version of the lost primary.
#[test]
fn failover_is_ready_when_only_the_primary_runs_an_older_series() {
    let mut world = primary();
    for (name, expected) in [("db2", "db3 would be"), ("db3", "db2 or db3 would be")] {
        world.agent(name).version = "10.0.1".into();
        let text = forecast(
            &Context {
                view: &world.view,
                now: NOW,
            },
            None,
        )
        .text
        .to_string();
        assert!(text.starts_with(expected), "{text}");
    }
}

/// db1 and db2 are upgraded. db3 already replicates from the newer series, so it holds db2 back no more.
#[test]
fn an_older_series_than_the_primary_is_a_last_resort() {
    let upgrade = |w: &mut World| {
        ["db1", "db2"]
            .into_iter()
            .for_each(|name| w.agent(name).version = "10.0.1".into())
    };
    let text = |world: &World| {
        forecast(
            &Context {
                view: &world.view,
                now: NOW,
            },
            None,
        )
        .text
    };
    let mut world = primary().with(upgrade);
    assert!(text(&world).to_string().starts_with("db2 would be"), "{}", text(&world));
    world.agent("db2").version = "9.7.0".into();
    assert!(
        text(&world).to_string().starts_with("db2 or db3 would be")
            && text(&world).to_string().contains("older series"),
        "{}",
        text(&world)
    );

    // The election agrees, even if the primary's record has gone with its host.
    for (older, priority) in [("db3", 100), ("db2", 0)] {
        let mut world = fixtures::world::vacant();
        world.view.snapshot.agents.remove("db1");
        world.lease().mysql_version = "10.0.1".into();
        for name in ["db2", "db3"].into_iter().filter(|name| *name != older) {
            world.agent(name).version = "10.0.1".into();
        }
        world.step();
        world.wait(std::time::Duration::from_secs(1));
        assert_eq!(super::eligibility::vote(&world.step()).unwrap().priority, priority);
    }
}

#[test]
fn transactions_on_a_voter_that_cannot_lead_are_not_lost() {
    let mut world = primary()
        .with(World::verify_all)
        .with(|w| w.topology().durability.mode = DurabilityMode::Async);
    world.agent("db1").executed = gtids(12);
    world.agent("db3").retrieved = gtids(12);
    world.view.snapshot.agents.get_mut("db3").unwrap().record.priority = 0;
    assert_eq!(
        forecast(
            &Context {
                view: &world.view,
                now: NOW
            },
            None
        )
        .would_be_lost,
        Some(0)
    );
}

#[test]
fn failover_is_not_ready_when_the_primary_is_in_manual_mode() {
    let mut world = primary();
    world.view.snapshot.agents.get_mut("db1").unwrap().record.mode = Mode::Manual;
    assert_eq!(
        forecast(
            &Context {
                view: &world.view,
                now: NOW
            },
            None
        )
        .reason,
        "not_automatic"
    );
}

#[test]
fn leader_does_not_yield_for_a_no_op() {
    let mut world = voted();
    world.vote(2).received = world.facts().received().union(&gtid("db3"));
    assert_eq!(names(&world.clone().step()), ["Withdraw"]);
    world.agent("db3").no_ops = gtid("db3");
    assert_eq!(names(&world.step()), ["Fetch"]);
}

#[test]
fn a_member_is_expected_to_vote_exactly_if_it_votes() {
    type Change = fn(&mut World);
    let changes: [(&str, Change, bool); 6] = [
        ("healthy", |_| {}, true),
        ("delayed", |w| w.channel().delay = T, true),
        (
            "unreachable",
            |w| {
                w.view.server.health = Health::Unreachable {
                    why: "access denied".into(),
                }
            },
            false,
        ),
        ("errant", |w| w.view.server.errant = gtid("db2"), false),
        ("filtered", |w| w.channel().filters = vec![SHARED.into()], false),
        ("new server_uuid", |w| w.facts().server_uuid = uuid("db9"), false),
    ];
    for (name, change, votes) in changes {
        let mut world = vacant().with(change);
        let decision = world.step();
        assert_eq!(
            names(&decision) == ["Vote"],
            votes,
            "{name}: {}",
            decision.outcome.detail
        );

        let record = agent_record(
            &world.view.config,
            &world.view.server,
            Some(&decision),
            world.view.wall.clone(),
            NOW,
        );
        world.view.snapshot.agents.get_mut("db2").unwrap().record = record;
        let expected = ExpectedVotes::for_promotion(
            &Context {
                view: &world.view,
                now: NOW,
            },
            None,
            false,
        );
        assert_eq!(
            expected.locks().iter().any(|(_, lock)| lock.record.name == "db2"),
            votes,
            "{name}"
        );
    }
}

#[test]
fn promote_picks_the_member_that_would_vote_first() {
    let mut world = vacant();
    assert_eq!(best_candidate(&world).as_deref(), Some("db2"));
    assert_eq!(names(&world.clone().step()), ["Vote"]);

    world.agent("db3").retrieved = gtids(10);
    assert_eq!(best_candidate(&world).as_deref(), Some("db3"));
    assert!(names(&world.step()).is_empty());
}

#[test]
fn forecast_names_the_candidates_whose_hook_can_veto() {
    let mut world = primary().with(World::verify_all);
    for (name, ending) in [
        ("db1", "would be lost"),
        ("db3", "hooks.pre_promote can veto the promotion of db3"),
    ] {
        world.view.snapshot.agents.get_mut(name).unwrap().record.pre_promote = Some(Default::default());
        let forecast = forecast(
            &Context {
                view: &world.view,
                now: NOW,
            },
            None,
        );
        assert!(
            forecast.verdict() == "failover ready" && forecast.text.to_string().ends_with(ending),
            "{forecast:?}"
        );
    }
}

#[test]
fn only_a_blocked_election_hints_at_data_loss() {
    let hints = |world: &mut World| {
        let outcome = world.step().outcome;
        assert_eq!(outcome.reason, Reason::NoQuorum, "{outcome:?}");
        outcome.detail.to_string().contains("--allow-data-loss")
    };
    let mut world = voted().with(|w| w.view.snapshot.locks.retain(|_, lock| lock.record.name == "db2"));
    assert!(!hints(&mut world), "db3 is about to vote");
    assert!(hints(
        &mut world
            .clone()
            .with(|w| w.view.snapshot.agents.retain(|name, _| name == "db2"))
    ));
    world.wait(Duration::from_secs(6));
    assert!(hints(&mut world), "the vote is overdue");
}
