//! What follows from what is known about the members' data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fixtures::reports::best_candidate;
use fixtures::world::{NOW, World, primary, replica, request, seen, uuid, vacant, voted};
use mysql_ha_core::admin::promote::{Options, failover_target, switchover_target};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::records::{
    CloneOrigin, Conflict, Ineligibility, IneligibleKind, MemberState, Mode, Progress, Stance, SwitchoverRequest,
    Topology,
};
use mysql_ha_core::model::rejoin::{Recipient, UnprovenRows};
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::forecast;
use mysql_ha_core::recovery::gate::{self, Donor, Inspection};
use mysql_ha_core::verification::schedule::{self, Work};
use mysql_ha_core::verification::{Compared, DataState, Deviation, Kind, differs, finding, of, recorded};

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

/// Returns the priority with which db2 votes.
fn own_priority(mut world: World) -> u32 {
    world.now = NOW + Duration::from_secs(1);
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    vote(&world.step()).unwrap().priority
}

/// Records findings in a cluster that has lost its primary since.
fn found_earlier(world: &mut World, differences: &[(&str, &str, Kind)]) {
    let topology = world.topology();
    topology.primary = topology.last_writer.clone();
    found(topology, differences);
    topology.primary = None;
}

#[test]
fn a_replica_that_differs_leads_only_as_a_last_resort() {
    let priority = |change: fn(&mut World)| {
        let world = vacant().with(|w| found_earlier(w, &[("db2", "app.t", Kind::ExtraRows)]));
        own_priority(world.with(change))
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
    let both = |w: &mut World| {
        found_earlier(
            w,
            &[("db2", "app.t", Kind::ExtraRows), ("db3", "app.u", Kind::ExtraRows)],
        )
    };
    assert_eq!(priority(both), 100);
}

#[test]
fn a_replica_that_lacks_rows_leads_only_with_the_override() {
    for kind in [Kind::MissingRows, Kind::ChangedRows] {
        let both = [("db2", "app.t", kind), ("db3", "app.t", kind)];
        let lost = || vacant().with(|w| found_earlier(w, &both));
        assert_eq!(own_priority(lost()), 0, "{kind:?}");

        for force in [false, true] {
            let requested = SwitchoverRequest {
                after_loss: true,
                force,
                ..request(Progress::Requested)
            };
            let world = lost().with(|w| w.view.snapshot.switchover = Node::Present(seen(requested, 0, Duration::ZERO)));
            assert_eq!(own_priority(world) > 0, force, "{kind:?}");

            for target in [None, Some("db2")] {
                let options = Options {
                    target,
                    force,
                    allow_newer: false,
                };
                let world = lost();
                let chosen = failover_target(
                    &context(&world),
                    world.view.snapshot.topology.record().unwrap(),
                    options,
                );
                assert_eq!(chosen.is_ok(), force, "{chosen:?}");

                let world = primary().with(|w| found(w.topology(), &both));
                let chosen = switchover_target(
                    &context(&world),
                    world.view.snapshot.topology.record().unwrap(),
                    options,
                );
                assert_eq!(chosen.is_ok(), force, "{chosen:?}");
            }
        }
    }

    let volatile = ["db2", "db3"].map(|name| (name, "app.cache (in memory)", Kind::MissingRows));
    assert_eq!(own_priority(vacant().with(|w| found_earlier(w, &volatile))), 100);
}

fn context(world: &World) -> Context<'_> {
    Context {
        view: &world.view,
        now: world.now,
    }
}

#[test]
fn the_forecast_promises_only_what_was_compared() {
    let after = |differences: &[(&str, &str, Kind)]| {
        let world = primary().with(|w| found(w.topology(), differences));
        let forecast = forecast(&context(&world), None);
        (forecast.ready, forecast.would_be_lost, forecast.text.to_string())
    };
    let missing = |name| (name, "app.t", Kind::MissingRows);

    let clean = "db3 would be promoted automatically; no acknowledged writes would be lost";
    assert_eq!(after(&[missing("db2")]), (true, Some(0), clean.to_owned()));

    let (ready, lost, text) = after(&[missing("db2"), ("db3", "app.u (definition)", Kind::Definition)]);
    assert!(
        ready && lost.is_none() && text.ends_with("version of app.u (definition), which differs on db3"),
        "{text}"
    );

    let (ready, _, text) = after(&[missing("db2"), missing("db3")]);
    assert!(
        !ready && text.contains("run 'mysql-ha-agent rejoin --clone' on db2"),
        "{text}"
    );

    let uncompared = forecast(&context(&primary()), None);
    assert!(uncompared.ready && uncompared.would_be_lost.is_none(), "{uncompared:?}");
}

/// Returns `world` after db2's agent has found a conflict in the error log.
fn after_conflict(mut world: World, at: &str) -> World {
    world.view.server.conflict = Some(Conflict {
        at: Wall(at.into()),
        tables: ["app.t".to_owned()].into(),
        ..Conflict::default()
    });
    *world.topology() = next_topology(&world.step());
    world
}

#[test]
fn a_conflict_lowers_the_rank_until_a_later_comparison() {
    let mut world = after_conflict(replica().with(World::verify_all), "2029");
    assert_eq!(context(&world).data_state("db2"), DataState::Suspected);
    assert_eq!(world.step().outcome.actions, [], "it is recorded once");
    assert!(forecast_text(&world).starts_with("db3 would be promoted"));

    let records = world.topology().verification.clone();
    let lost = || vacant().with(|w| w.topology().verification = records.clone());
    assert_eq!(own_priority(lost()), 0);
    assert_eq!(
        own_priority(lost().with(|w| w.agent("db3").healthy = false)),
        100,
        "a suspicion blocks no failover"
    );

    found(world.topology(), &[]);
    assert_eq!(context(&world).data_state("db2"), DataState::Verified);
    assert_eq!(world.step().outcome.actions, []);

    // This one came after the comparison had begun.
    let mut world = after_conflict(world, "2031");
    found(world.topology(), &[]);
    assert_eq!(context(&world).data_state("db2"), DataState::Suspected);
}

#[test]
fn a_primary_that_has_failed_is_compared_again() {
    let mut world = voted().with(World::verify_all);
    *world.topology() = next_topology(&world.step());
    world.topology().primary = Some("db2".into());
    let states = |world: &World| ["db1", "db2", "db3"].map(|name| context(world).data_state(name));
    assert_eq!(
        states(&world),
        [DataState::Uncompared, DataState::Verified, DataState::Verified]
    );

    compare(world.topology(), "", &[("db1", None)]);
    assert_eq!(states(&world), [DataState::Verified; 3]);
}

#[test]
fn a_partial_comparison_that_clears_rows_does_not_verify_the_member() {
    let mut world = primary().with(|w| found(w.topology(), &[("db2", "app.t", Kind::MissingRows)]));
    compare(world.topology(), "app", &[("db2", None), ("db3", None)]);
    let states = ["db2", "db3"].map(|name| context(&world).data_state(name));
    assert_eq!(states, [DataState::Uncompared, DataState::Verified]);
}

#[test]
fn an_unlogged_session_on_a_replica_makes_a_comparison_due() {
    let mut world = replica().with(World::verify_all);
    world.view.server.unlogged_write_at = Some(Wall("2029".into()));
    *world.topology() = next_topology(&world.step());
    assert_eq!(context(&world).data_state("db2"), DataState::Uncompared);
    assert_eq!(world.step().outcome.actions, [], "it is recorded once");

    found(world.topology(), &[]);
    assert_eq!(context(&world).data_state("db2"), DataState::Verified);
    assert_eq!(world.step().outcome.actions, []);
}

#[test]
fn the_gate_compares_whatever_is_not_verified() {
    let unproven = |mut world: World, name| {
        let topology = world.topology().clone();
        let donor = Donor::of(&world.view.snapshot.agents["db3"].record);
        gate::plan(&world.view.snapshot, &topology, name, &donor).unproven
    };
    let verified = || replica().with(World::verify_all);

    assert!(unproven(verified(), "db2").is_empty());
    assert_eq!(unproven(replica(), "db2"), UnprovenRows::All);
    assert_eq!(unproven(after_conflict(verified(), "2029"), "db2"), UnprovenRows::All);

    let promoted = after_conflict(verified(), "2029").with(|w| w.topology().primary = Some("db2".into()));
    assert_eq!(
        unproven(promoted, "db1"),
        UnprovenRows::All,
        "the new primary may lack its rows"
    );

    let tables = BTreeSet::from(["app.local".to_owned()]);
    let accepted = verified().with(|w| w.topology().accepted_rows = tables.clone());
    assert_eq!(unproven(accepted, "db2"), UnprovenRows::Of(tables));
}

#[test]
fn a_comparison_is_due_after_an_adoption_a_suspicion_and_the_interval() {
    let work = |world: &World, outdated_before: &str| {
        schedule::due(&world.view.snapshot, &Wall(outdated_before.into())).map(|due| due.work)
    };
    let compared = |differences: &[_]| primary().with(|w| found(w.topology(), differences));

    assert_eq!(work(&primary(), "2020"), Some(Work::NewPass));
    assert_eq!(work(&compared(&[]), "2020"), None);
    assert_eq!(work(&compared(&[]), "2031"), Some(Work::NewPass));
    assert_eq!(
        work(&compared(&[("db2", "app.t", Kind::MissingRows)]), "2020"),
        Some(Work::Recheck)
    );
    assert_eq!(work(&vacant(), "2020"), None);

    let mut world = primary();
    let members = ["db2".to_owned(), "db3".to_owned()];
    world.topology().comparison = Some(schedule::new_pass(world.topology(), &members, Wall("2028".into())));
    assert_eq!(work(&world, "2020"), Some(Work::RestOfPass));

    let promoted = world.clone().with(|w| w.topology().primary = Some("db2".into()));
    assert_eq!(work(&promoted, "2020"), Some(Work::RestOfPass));

    world.view.server.unlogged_write_at = Some(Wall("2029".into()));
    *world.topology() = next_topology(&world.step());
    assert_eq!(work(&world, "2020"), Some(Work::NewPass));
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
