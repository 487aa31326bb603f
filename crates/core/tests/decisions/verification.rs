//! What follows from the findings of `verify`.

use std::collections::BTreeMap;
use std::time::Duration;

use fixtures::world::{NOW, World, primary, vacant};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::records::{Ineligibility, IneligibleKind, MemberState, Mode, Topology};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::{best_candidate, forecast};
use mysql_ha_core::verification::{Compared, differs, of, recorded};

use super::details::next_topology;
use super::eligibility::vote;

/// Records a comparison of `scope`, which is empty for everything. Each member has a variant of `app.t`, or is equal.
fn compare(topology: &mut Topology, scope: &'static str, results: &[(&'static str, Option<&str>)]) {
    let result = |(name, variant): &(&'static str, Option<&str>)| {
        let differences = variant.iter().map(|variant| ("app.t".to_owned(), (*variant).to_owned())).collect();
        (
            *name,
            Compared { differences, covers: Box::new(move |it| it.starts_with(scope)), is_complete: scope.is_empty() },
        )
    };
    let primary = Topology { primary: topology.primary.clone().or(topology.last_writer.clone()), ..topology.clone() };
    let results: BTreeMap<_, _> = results.iter().map(result).collect();
    topology.verification = recorded(&primary, &results, &Wall("now".into())).verification;
}

fn differing(topology: &Topology) -> Vec<&str> {
    topology.members.keys().map(String::as_str).filter(|name| differs(topology, name)).collect()
}

#[test]
fn the_primary_is_wrong_only_if_all_replicas_agree() {
    for (db2, db3, expected) in [
        (None, None, &[][..]),
        (Some("a"), None, &["db2"]),
        (Some("a"), Some("b"), &["db2", "db3"]),
        (Some("a"), Some("a"), &["db1"]),
    ] {
        let mut world = primary();
        compare(world.topology(), "", &[("db2", db2), ("db3", db3)]);
        assert_eq!(differing(world.topology()), expected);
    }
}

#[test]
fn a_comparison_of_one_replica_does_not_shift_the_blame() {
    let mut world = primary();
    let topology = world.topology();
    compare(topology, "", &[("db2", Some("a")), ("db3", Some("a"))]);
    compare(topology, "", &[("db2", Some("b"))]);
    assert_eq!(differing(topology), ["db1"]);
    topology.verification.get_mut("db3").unwrap().variants.insert("app.other".into(), "c".into());
    assert_eq!(differing(topology), ["db1", "db3"]);
    compare(topology, "", &[("db2", Some("d")), ("db3", Some("e"))]);
    assert_eq!(differing(topology), ["db2", "db3"]);
}

#[test]
fn an_operator_gets_the_equal_replica_in_manual_mode() {
    let mut world = vacant();
    compare(world.topology(), "", &[("db2", Some("a")), ("db3", None)]);
    world.view.snapshot.agents.values_mut().for_each(|agent| agent.record.mode = Mode::Manual);
    let topology = world.topology().clone();
    assert_eq!(best_candidate(&Context { view: &world.view, now: world.now }, &topology, false), Some("db3"));
}

#[test]
fn findings_follow_a_role_change() {
    let mut world = primary();
    let topology = world.topology();
    compare(topology, "", &[("db2", Some("a")), ("db3", Some("b"))]);
    topology.primary = Some("db2".into());
    assert_eq!(differing(topology), ["db1", "db3"]);
    compare(topology, "app", &[("db3", None)]);
    assert_eq!(differing(topology), ["db1"]);
    compare(topology, "", &[("db1", None)]);
    assert!(topology.verification.values().all(|record| record.variants.is_empty()), "{topology:?}");
}

#[test]
fn only_what_was_compared_is_cleared_or_counts_as_verified() {
    let mut world = primary();
    let topology = world.topology();
    compare(topology, "app", &[("db2", Some("a")), ("db3", None)]);
    compare(topology, "other", &[("db2", None)]);
    compare(topology, "", &[("db3", None)]);
    assert_eq!(differing(topology), ["db2"]);
    assert_eq!(["db2", "db3"].map(|name| of(topology, name).unwrap().at.is_some()), [false, true]);
    topology.members.get_mut("db3").unwrap().server_uuid = "another".into();
    assert_eq!(of(topology, "db3"), None);
}

#[test]
fn a_replica_that_differs_loses_its_reads_only_to_another_replica() {
    let mut world = primary();
    compare(world.topology(), "", &[("db2", Some("a")), ("db3", None)]);
    let next = next_topology(&world.step());
    assert_eq!((next.members["db2"].state, &next.durability), (MemberState::Na, &world.topology().durability.clone()));
    *world.topology() = next;
    world.agent("db3").healthy = false;
    world.wait(Duration::from_secs(1));
    assert_eq!(next_topology(&world.step()).members["db2"].state, MemberState::Read);
}

#[test]
fn a_replica_that_differs_leads_only_as_a_last_resort() {
    let priority = |change: fn(&mut World)| {
        let mut world = vacant().with(change);
        compare(world.topology(), "", &[("db2", Some("a"))]);
        world.now = NOW + Duration::from_secs(1);
        world.view.server.facts.as_mut().unwrap().1 = world.now;
        vote(&world.step()).unwrap().priority
    };
    assert_eq!(priority(|_| {}), 0);
    assert_eq!(
        priority(|w| w.agent("db3").ineligible = vec![Ineligibility::new(IneligibleKind::DiskNearlyFull, "")]),
        0
    );
    assert_eq!(priority(|w| w.agent("db3").ineligible = vec![Ineligibility::new(IneligibleKind::NoProgress, "")]), 100);
    assert_eq!(priority(|w| w.agent("db3").healthy = false), 100);
    assert_eq!(priority(|w| compare(w.topology(), "", &[("db3", Some("b"))])), 100);
}

#[test]
fn the_forecast_does_not_vouch_for_a_successor_that_differs() {
    let text = |db3| {
        let mut world = primary();
        compare(world.topology(), "", &[("db2", Some("a")), ("db3", db3)]);
        let forecast = forecast(&Context { view: &world.view, now: world.now }, None);
        assert_eq!((forecast.ready, forecast.would_be_lost), (true, db3.is_none().then_some(0)));
        forecast.text
    };
    assert_eq!(text(None), "db3 would be promoted automatically; no acknowledged writes would be lost");
    assert!(text(Some("b")).ends_with("that would lose db1's version of app.t, which differs on db2"));
}
