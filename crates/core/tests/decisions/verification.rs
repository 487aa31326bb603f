//! What follows from the findings of `verify`.

use std::collections::BTreeMap;
use std::time::Duration;

use fixtures::reports::best_candidate;
use fixtures::world::{NOW, World, primary, uuid, vacant};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::records::{CloneOrigin, Ineligibility, IneligibleKind, MemberState, Mode, Stance, Topology};
use mysql_ha_core::model::rejoin::Recipient;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::forecast;
use mysql_ha_core::recovery::gate::{self, Donor, Inspection};
use mysql_ha_core::verification::{Compared, Deviation, Kind, differs, finding, of, recorded};

use super::details::next_topology;
use super::eligibility::vote;

/// Records a comparison of `scope`, which is empty for everything. Each member has a variant of `app.t`, or is equal.
fn compare(topology: &mut Topology, scope: &'static str, results: &[(&'static str, Option<&str>)]) {
    let result = |(name, variant): &(&'static str, Option<&str>)| {
        let differences = variant
            .iter()
            .map(|variant| {
                (
                    "app.t".to_owned(),
                    Deviation {
                        kind: Kind::ChangedRows,
                        id: variant.as_bytes()[0].into(),
                    },
                )
            })
            .collect();
        (
            *name,
            Compared {
                differences,
                accepted: Default::default(),
                covers: Box::new(move |it| it.starts_with(scope)),
                is_complete: scope.is_empty(),
            },
        )
    };
    let primary = Topology {
        primary: topology.primary.clone().or(topology.last_writer.clone()),
        ..topology.clone()
    };
    let results: BTreeMap<_, _> = results.iter().map(result).collect();
    topology.verification = recorded(&primary, &results, &Wall("now".into())).verification;
}

fn differing(topology: &Topology) -> Vec<&str> {
    topology
        .members
        .keys()
        .map(String::as_str)
        .filter(|name| differs(topology, name))
        .collect()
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
    topology
        .verification
        .get_mut("db3")
        .unwrap()
        .variants
        .insert("app.other".into(), "c".into());
    assert_eq!(differing(topology), ["db1", "db3"]);
    compare(topology, "", &[("db2", Some("d")), ("db3", Some("e"))]);
    assert_eq!(differing(topology), ["db2", "db3"]);
}

#[test]
fn an_operator_gets_the_equal_replica_in_manual_mode() {
    let mut world = vacant();
    compare(world.topology(), "", &[("db2", Some("a")), ("db3", None)]);
    world
        .view
        .snapshot
        .agents
        .values_mut()
        .for_each(|agent| agent.record.mode = Mode::Manual);
    assert_eq!(best_candidate(&world).as_deref(), Some("db3"));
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
    assert!(
        topology.verification.values().all(|record| record.variants.is_empty()),
        "{topology:?}"
    );
}

#[test]
fn only_what_was_compared_is_cleared_or_counts_as_verified() {
    let mut world = primary();
    let topology = world.topology();
    compare(topology, "app", &[("db2", Some("a")), ("db3", None)]);
    compare(topology, "other", &[("db2", None)]);
    compare(topology, "", &[("db3", None)]);
    assert_eq!(differing(topology), ["db2"]);
    assert_eq!(
        ["db2", "db3"].map(|name| of(topology, name).unwrap().at.is_some()),
        [false, true]
    );
    topology.members.get_mut("db3").unwrap().server_uuid = "another".into();
    assert_eq!(of(topology, "db3"), None);
}

#[test]
fn a_replica_that_differs_loses_its_reads_only_to_another_replica() {
    let mut world = primary();
    compare(world.topology(), "", &[("db2", Some("a")), ("db3", None)]);
    let next = next_topology(&world.step());
    assert_eq!(
        (next.members["db2"].state, &next.durability),
        (MemberState::Na, &world.topology().durability.clone())
    );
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
    assert_eq!(
        priority(|w| w.agent("db3").ineligible = vec![Ineligibility::new(IneligibleKind::NoProgress, "")]),
        100
    );
    assert_eq!(priority(|w| w.agent("db3").healthy = false), 100);
    assert_eq!(priority(|w| w.publishes_stance("db3", Stance::Abstains)), 100);
    assert_eq!(priority(|w| compare(w.topology(), "", &[("db3", Some("b"))])), 100);
}

#[test]
fn the_forecast_does_not_vouch_for_a_successor_that_differs() {
    let text = |db3| {
        let mut world = primary();
        compare(world.topology(), "", &[("db2", Some("a")), ("db3", db3)]);
        let forecast = forecast(
            &Context {
                view: &world.view,
                now: world.now,
            },
            None,
        );
        assert_eq!(
            (forecast.ready, forecast.would_be_lost),
            (true, db3.is_none().then_some(0))
        );
        forecast.text
    };
    assert_eq!(
        text(None).to_string(),
        "db3 would be promoted automatically; no acknowledged writes would be lost"
    );
    assert!(
        text(Some("b"))
            .to_string()
            .ends_with("that would lose db1's version of app.t, which differs on db2")
    );
}

/// Records a complete comparison of both replicas. Members with the same object and kind differ in the same way.
fn found(topology: &mut Topology, differences: &[(&str, &str, Kind)]) {
    let result = |name: &'static str| {
        let own = differences.iter().filter(|(member, ..)| *member == name);
        let differences = own.map(|(_, object, kind)| {
            (
                (*object).to_owned(),
                Deviation {
                    kind: *kind,
                    id: *kind as u64,
                },
            )
        });
        let covers = Box::new(|_: &str| true);
        (
            name,
            Compared {
                differences: differences.collect(),
                accepted: Default::default(),
                covers,
                is_complete: true,
            },
        )
    };
    *topology = recorded(topology, &["db2", "db3"].map(result).into(), &Wall("2030".into()));
}

fn forecast_text(world: &World) -> String {
    forecast(
        &Context {
            view: &world.view,
            now: world.now,
        },
        None,
    )
    .text
    .to_string()
}

/// Returns whether the records let a clone of the primary erase `name`.
fn may_erase(world: &mut World, name: &str) -> bool {
    let topology = world.topology().clone();
    let donor = Donor::of(&world.view.snapshot.agents[topology.primary.as_ref().unwrap()].record);
    gate::check(
        &gate::plan(&world.view.snapshot, &topology, name, &donor),
        Inspection::default(),
    )
    .is_ok()
}

#[test]
fn rows_outrank_any_number_of_definitions() {
    let accounts: Vec<String> = (0..50).map(|number| format!("a{number}@% (account)")).collect();
    for (worse, better) in [("db2", "db3"), ("db3", "db2")] {
        let mut differences = vec![
            (worse, "shop.t", Kind::MissingRows),
            (better, "shop.u", Kind::ExtraRows),
        ];
        differences.extend(
            accounts
                .iter()
                .flat_map(|it| [worse, better].map(|name| (name, &**it, Kind::Definition))),
        );
        let mut world = primary();
        found(world.topology(), &differences);

        assert!(forecast_text(&world).starts_with(&format!("{better} would be promoted")));
        assert_eq!(next_topology(&world.step()).members[worse].state, MemberState::Na);
        assert!(finding(world.topology(), worse).unwrap().text().contains("in shop.t, "));
    }
}

#[test]
fn the_primary_is_not_outvoted_by_clones_or_by_missing_rows() {
    let both = |kind| primary().with(|w| found(w.topology(), &[("db2", "app.t", kind), ("db3", "app.t", kind)]));
    assert_eq!(differing(both(Kind::MissingRows).topology()), ["db2", "db3"]);
    assert_eq!(differing(both(Kind::Definition).topology()), ["db2", "db3"]);

    let mut world = both(Kind::ChangedRows);
    assert_eq!(differing(world.topology()), ["db1"]);
    let origin = CloneOrigin {
        origin: uuid("db2"),
        began: Wall::default(),
        unknown: Default::default(),
    };
    world.topology().verification.get_mut("db3").unwrap().clone = Some(origin);
    assert_eq!(differing(world.topology()), ["db2", "db3"]);
}

#[test]
fn the_last_copy_of_a_row_is_not_erased() {
    let one = |kind| {
        may_erase(
            &mut primary().with(|w| found(w.topology(), &[("db2", "app.t", kind)])),
            "db2",
        )
    };
    assert_eq!(
        [Kind::Definition, Kind::MissingRows, Kind::ExtraRows, Kind::ChangedRows].map(one),
        [true, true, false, false]
    );

    let both = |kind| primary().with(|w| found(w.topology(), &[("db2", "app.t", kind), ("db3", "app.t", kind)]));
    assert!(!may_erase(&mut both(Kind::ExtraRows), "db2"), "db3 is no safe copy");

    let mut failed_over = both(Kind::MissingRows).with(|w| w.topology().primary = Some("db2".into()));
    assert!(!may_erase(&mut failed_over, "db1"));
    assert!(may_erase(&mut failed_over, "db3"));
}

#[test]
fn a_sign_of_an_unlogged_write_lasts_until_a_later_comparison() {
    let mut world = primary();
    let before = world.topology().clone();
    world.view.server.unlogged_write_at = Some(Wall("2029".into()));
    let next = next_topology(&world.step());
    assert_eq!(
        (&next.members, &next.durability, &next.detached),
        (&before.members, &before.durability, &before.detached)
    );

    *world.topology() = next.clone();
    assert!(forecast_text(&world).contains("unverified"));
    let mut failed_over = primary().with(|w| {
        *w.topology() = Topology {
            primary: Some("db2".into()),
            ..next
        }
    });
    assert!(!may_erase(&mut failed_over, "db1"));

    found(world.topology(), &[]);
    assert!(forecast_text(&world).ends_with("no acknowledged writes would be lost"));
    assert_eq!(world.step().outcome.actions, []);

    // The dump has ended after the comparison began.
    world.view.server.unlogged_write_at = Some(Wall("2031".into()));
    *world.topology() = next_topology(&world.step());
    assert!(forecast_text(&world).contains("unverified"));
}

#[test]
fn comparing_one_replica_does_not_release_the_primary_for_a_clone() {
    let mut world = primary().with(|w| w.view.server.unlogged_write_at = Some(Wall("2029".into())));
    *world.topology() = next_topology(&world.step());
    compare(world.topology(), "", &[("db2", Some("a"))]);

    world.topology().primary = Some("db3".into());
    assert!(!may_erase(&mut world, "db1"));
    compare(world.topology(), "", &[("db2", None)]);
    assert!(!may_erase(&mut world, "db1"));
    compare(world.topology(), "", &[("db1", None)]);
    assert!(may_erase(&mut world, "db1"));
}

#[test]
fn a_replaced_server_is_examined_like_an_unmanaged_one() {
    let mut world = primary().with(|w| w.agent("db3").server_uuid = uuid("db9"));
    let topology = world.topology().clone();
    let donor = Donor::of(&world.view.snapshot.agents["db1"].record);
    let recipient = |name| gate::plan(&world.view.snapshot, &topology, name, &donor).recipient;
    assert_eq!(["db2", "db3"].map(recipient), [Recipient::Member, Recipient::Unmanaged]);
}
