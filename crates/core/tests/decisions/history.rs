//! Resets of the GTID history, dumps and rehearsals.

use std::time::Duration;

use fixtures::world::{T, World, gtids, names, primary, replica, uuid, voted, write};
use mysql_ha_core::context::Context;
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{Op, Record};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::{DurabilityMode, IneligibleKind, Rehearsal, Rehearsals, Topology};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::readiness::forecast;

/// Gives the world a later reading with this many transactions.
fn read(world: &mut World, executed: u64) {
    world.now = world.now + Duration::from_millis(10);
    world.facts().executed = gtids(executed);
    world.view.server.facts.as_mut().unwrap().1 = world.now;
}

pub(crate) fn reset(world: &mut World) {
    world.step();
    read(world, 1);
}

pub(crate) fn detach(world: &mut World, name: &str) {
    world.topology().detached.insert(uuid(name));
}

fn written(decision: &Decision) -> Topology {
    let topology = write(decision).ops.iter().find_map(|op| match op {
        Op::Set(_, Record::Topology(topology), _) => Some((**topology).clone()),
        _ => None,
    });
    topology.unwrap()
}

fn detached(topology: &Topology) -> Vec<&str> {
    topology
        .members
        .keys()
        .map(String::as_str)
        .filter(|name| topology.is_detached(name))
        .collect()
}

#[test]
fn a_reset_primary_keeps_its_role_and_forgets_the_old_watermark() {
    let mut world = primary().with(|w| w.topology().durability.floor = gtids(5)).with(reset);
    let decision = world.step();
    let next = written(&decision);
    assert_eq!((detached(&next), next.durability.degraded), (vec!["db2", "db3"], true));
    assert_eq!(
        decision.watermark_limit, None,
        "the replicas may still be needed until the write succeeds"
    );
    *world.topology() = next;
    let decision = world.step();
    assert_ne!(decision.rule, Rule::Detach);
    assert_eq!(decision.watermark_limit, Some(gtids(1)));
}

#[test]
fn a_primary_that_may_not_degrade_detaches_itself_unless_it_has_committed() {
    let never = primary().with(|w| w.view.config.degrade.times = None);
    let was_reset = never.clone().with(reset);
    let next = written(&was_reset.clone().with(|w| w.facts().executed = GtidSet::new()).step());
    assert_eq!((detached(&next), next.durability.degraded), (vec!["db1"], false));
    assert_eq!(
        detached(&written(&was_reset.clone().step())),
        ["db2", "db3"],
        "it has committed since"
    );

    let mut world = never.with(|w| w.view.server.unlogged_in = Some(w.facts().incarnation.clone()));
    let next = written(&world.step());
    assert_eq!((detached(&next), next.durability.degraded), (vec!["db2", "db3"], true));
    *world.topology() = next;
    assert_eq!(names(&world.step()), ["Fence"]);
}

#[test]
fn a_reset_is_noticed_after_an_agent_restart() {
    let mut world = primary()
        .with(|w| w.lease().watermark = gtids(9))
        .with(|w| w.facts().executed = gtids(1));
    assert_ne!(
        world.step().rule,
        Rule::Detach,
        "the first reading may be older than the lease"
    );
    read(&mut world, 2);
    assert_eq!(world.step().rule, Rule::Detach);
}

#[test]
fn overlapping_readings_and_restarts_are_no_reset() {
    let mut world = replica();
    world.step();
    world.facts().executed = gtids(8);
    assert_ne!(world.step().rule, Rule::Detach);
    world.facts().incarnation = "another".into();
    read(&mut world, 5);
    assert_ne!(world.step().rule, Rule::Detach);
    // The process is unknown.
    world.facts().uptime = Some(Duration::ZERO);
    read(&mut world, 1);
    assert_ne!(world.step().rule, Rule::Detach);
}

/// Returns whether a replica detaches itself after these readings of its retrieved and executed sets.
fn detaches(readings: &[(GtidSet, u64)]) -> bool {
    let mut world = replica();
    world.step();
    readings.iter().any(|(retrieved, executed)| {
        world.channel().retrieved = retrieved.clone();
        read(&mut world, *executed);
        world.step().rule == Rule::Detach
    })
}

#[test]
fn a_replica_gains_the_gtids_of_the_primary_only_by_receiving_them() {
    assert!(detaches(&[(gtids(10), 20), (gtids(19), 20)]));
    assert!(
        !detaches(&[(gtids(10), 20), (gtids(20), 30), (gtids(30), 30)]),
        "the retrieved set is read first"
    );
    let refetched = gtids(30).subtract(&gtids(20));
    assert!(
        !detaches(&[(gtids(10), 20), (refetched.clone(), 30), (refetched, 30)]),
        "the relay logs were discarded"
    );
    assert!(!detaches(&[
        (GtidSet::new(), 9),
        (GtidSet::new(), 20),
        (GtidSet::new(), 20)
    ]));
}

#[test]
fn a_server_stays_detached_if_the_topology_is_recreated() {
    let mut world = replica();
    let recreated = world.view.snapshot.topology.clone();
    detach(&mut world, "db2");
    world.step();
    world.view.snapshot.topology = Node::Absent;
    world.step();
    world.view.snapshot.topology = recreated;
    assert_eq!(detached(&written(&world.step())), ["db2"]);
}

#[test]
fn a_detached_server_does_not_vote_even_as_the_last_writer() {
    for last_writer in ["db1", "db2"] {
        let mut world = voted().with(|w| detach(w, "db2"));
        (world.topology().last_writer, world.lease().name) = (Some(last_writer.into()), last_writer.into());
        assert_eq!(world.step().rule, Rule::Abstain);
    }
}

#[test]
fn a_replica_with_a_gap_does_not_vote() {
    let with_gap = |w: &mut World| {
        (w.facts().executed, w.lease().watermark) = (gtids(7).subtract(&gtids(5)).union(&gtids(4)), gtids(9));
    };
    assert_eq!(voted().with(with_gap).step().rule, Rule::Abstain);
    assert_ne!(
        voted()
            .with(with_gap)
            .with(|w| w.facts().commits_in_order = false)
            .step()
            .rule,
        Rule::Abstain
    );
}

fn rehearse(world: &mut World, replica: &str, source: &str, result: Option<Rehearsal>) {
    let results = result.map(|result| (source.to_owned(), result)).into_iter().collect();
    world.agent(replica).rehearsals = Some(Rehearsals {
        results,
        ..Rehearsals::default()
    });
}

fn reason(world: &World) -> &'static str {
    forecast(
        &Context {
            view: &world.view,
            now: world.now,
        },
        None,
    )
    .reason
}

#[test]
fn readiness_needs_a_passed_rehearsal_toward_every_candidate() {
    for (result, expected) in [
        (Some(Rehearsal::Passed), "ready"),
        (None, "unproven"),
        (Some(Rehearsal::Unproven("timeout".into())), "unproven"),
        (Some(Rehearsal::Refused("denied".into())), "login_refused"),
    ] {
        let mut world = replica().with(|w| rehearse(w, "db3", "db2", result));
        assert_eq!(reason(&world), expected);
        let defers = world.step().ineligible.iter().any(|problem| problem.is_last_resort());
        assert_eq!(
            defers,
            expected == "login_refused",
            "missing evidence must not change an election"
        );
    }
}

#[test]
fn readiness_needs_recent_readings() {
    assert_eq!(
        reason(&replica().with(|w| rehearse(w, "db1", "db3", Some(Rehearsal::Silent)))),
        "unproven"
    );
    let mut world = replica().with(|w| w.now = w.now + T);
    let problems = world.step().ineligible;
    assert_eq!(problems[0].kind, IneligibleKind::Unobserved);
    for name in ["db1", "db3"] {
        assert_eq!(
            reason(&replica().with(|w| w.agent(name).ineligible.clone_from(&problems))),
            "unproven"
        );
    }
}

#[test]
fn readiness_needs_acknowledged_writes_to_arrive() {
    let mut world = replica().with(|w| w.lease().watermark = gtids(20));
    assert_eq!(reason(&world), "ready", "the reports may be older than the lease");
    for name in ["db2", "db3"] {
        world.agent(name).lag_ms = Some(6_000);
        assert_eq!(
            reason(&world),
            "ready",
            "the primary may just have finished a long commit"
        );
        world.agent(name).receives_nothing = true;
    }
    assert_eq!(reason(&world), "unproven");
}

#[test]
fn a_primary_that_could_never_commit_is_no_failover() {
    let mut world = replica().with(|w| w.topology().durability.sync_replicas = 2);
    assert_eq!(reason(&world), "ready");
    world.view.snapshot.agents.get_mut("db2").unwrap().record.never_degrades = true;
    assert_eq!(reason(&world), "would_block");
    world.topology().durability.mode = DurabilityMode::Async;
    assert_eq!(reason(&world), "ready");
}

#[test]
fn a_replica_reports_that_it_receives_nothing_only_while_the_primary_is_ahead() {
    let mut world = replica().with(|w| w.lease().watermark = gtids(9));
    let after = |world: &mut World, seconds, executed| {
        world.now = world.now + Duration::from_secs(seconds);
        read(world, executed);
        world.step().receives_nothing
    };
    assert!(!after(&mut world, 0, 9) && !after(&mut world, 1, 9) && !after(&mut world, 4, 9));
    world.lease().watermark = gtids(20);
    assert!(!after(&mut world, 1, 9));
    assert!(after(&mut world, 3, 9));
    assert!(!after(&mut world, 1, 10));
}

fn foreign() -> GtidSet {
    "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5".parse().unwrap()
}

/// Gives the world a later reading, in which the server has the GTIDs of another cluster.
fn gain(world: &mut World, is_purged: bool) {
    read(world, 20);
    world.facts().executed = gtids(20).union(&foreign());
    world.facts().purged = if is_purged { foreign() } else { GtidSet::new() };
}

#[test]
fn a_dump_in_the_primary_detaches_the_replicas_that_lack_it() {
    let running = || primary().with(|w| drop(w.step()));
    assert_eq!(
        detached(&written(&running().with(|w| gain(w, true)).step())),
        ["db2", "db3"]
    );
    let mut restarted = primary()
        .with(|w| w.lease().watermark = gtids(9))
        .with(|w| gain(w, true));
    assert_eq!(detached(&written(&restarted.step())), ["db2", "db3"]);

    let mut logged = running().with(|w| gain(w, false));
    assert_ne!(logged.step().rule, Rule::Detach);
    assert_ne!(
        logged.with(|w| gain(w, true)).step().rule,
        Rule::Detach,
        "its logs have expired"
    );
    let mut everywhere = running().with(|w| {
        ["db2", "db3"]
            .into_iter()
            .for_each(|it| w.agent(it).executed = foreign())
    });
    gain(&mut everywhere, true);
    assert_ne!(everywhere.step().rule, Rule::Detach);
}

#[test]
fn a_replica_without_a_report_is_unverified_until_it_shows_that_it_lacks_the_dump() {
    let mut world = primary().with(|w| drop(w.step()));
    world.agent("db2").executed = foreign();
    let report = world.view.snapshot.agents.get_mut("db3").unwrap().record.server.take();
    gain(&mut world, true);
    while world.topology().unverified.is_none() {
        *world.topology() = super::details::next_topology(&world.step());
    }
    assert!(world.topology().detached.is_empty());

    world.view.snapshot.agents.get_mut("db3").unwrap().record.server = report;
    gain(&mut world, true);
    assert!(detached(&written(&world.step())).contains(&"db3"));
}
