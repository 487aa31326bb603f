//! Agents of different releases in one cluster (`docs/internals/upgrades.md`).

use std::time::Duration;

use fixtures::reports::status;
use fixtures::world::{NOW, T, World, primary, write};
use mysql_ha_core::admin::membership;
use mysql_ha_core::admission::{Admission, Verdict};
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::format::{self, CURRENT, OLDEST};
use mysql_ha_core::model::link::Link;
use mysql_ha_core::model::records::{Stance, Topology};
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, TooOld, UnreadableAgent};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::Ages;
use mysql_ha_core::report::agent_record::agent_record;

use crate::scenarios;
use crate::standby::{leader, link};

fn set_format(world: &mut World, name: &str, format: u32) {
    world.view.snapshot.agents.get_mut(name).unwrap().record.format = format;
}

fn stop_agent(world: &mut World, name: &str) {
    world.view.snapshot.agents.remove(name);
}

fn make_too_old(world: &mut World, name: &str) {
    stop_agent(world, name);
    let agent = UnreadableAgent::TooOld(TooOld {
        release: "0.3.0".into(),
        version: 1,
    });
    world.view.snapshot.unreadable_agents.insert(name.into(), agent);
}

fn is_open(world: &World) -> bool {
    format::is_understood(&world.view.snapshot, CURRENT)
}

fn written_topology(ops: &[Op]) -> Option<&Topology> {
    ops.iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(topology), _) => Some(&**topology),
        _ => None,
    })
}

/// Lets the primary update `topology`.
fn record_members(world: &mut World) {
    let decision = world.step();
    *world.topology() = written_topology(&write(&decision).ops).unwrap().clone();
}

#[test]
fn the_gate_opens_with_the_last_upgraded_agent() {
    let mut world = primary().with(|w| set_format(w, "db3", OLDEST));
    assert!(!is_open(&world));
    assert!(format::is_understood(&world.view.snapshot, OLDEST));

    set_format(&mut world, "db3", CURRENT);
    assert!(is_open(&world));
    set_format(&mut world, "db3", CURRENT + 1);
    assert!(is_open(&world));
}

#[test]
fn an_agent_that_is_down_counts_with_its_recorded_format() {
    let mut world = primary().with(|w| set_format(w, "db3", OLDEST));
    record_members(&mut world);
    assert!(!is_open(&world.clone().with(|w| stop_agent(w, "db3"))));

    set_format(&mut world, "db3", CURRENT);
    record_members(&mut world);
    stop_agent(&mut world, "db3");
    assert!(is_open(&world));

    // An agent of 0.4.0 erases the field.
    world.topology().members.get_mut("db3").unwrap().format = 0;
    assert!(!is_open(&world));
}

#[test]
fn an_agent_that_is_too_old_closes_the_gate_until_it_is_upgraded() {
    let mut world = primary().with(|w| make_too_old(w, "db3"));
    assert!(!format::is_understood(&world.view.snapshot, OLDEST));

    record_members(&mut world);
    world.view.snapshot.unreadable_agents.clear();
    assert!(!format::is_understood(&world.view.snapshot, OLDEST));

    let has_admitted = |name| format::has_admitted(&world.view.snapshot, name);
    assert_eq!(["db2", "db3", "db4"].map(has_admitted), [true, false, false]);
}

#[test]
fn status_names_the_release_to_pass_through() {
    let world = primary().with(|w| make_too_old(w, "db3"));
    let ages = Ages {
        now: Wall::default(),
        between: |_, _| None,
        fresh_within: T,
    };

    let problems = status("orders", &world.view.snapshot, &ages).problems;
    let shown = problems[0].to_string();
    assert!(shown.starts_with("db3: the agent is too old (0.3.0)"), "{shown}");
    assert!(shown.ends_with("to 0.4.0 first"), "{shown}");
}

/// Returns a site whose agents are too old, with the versions of their nodes.
fn old_site(versions: &[(&str, i32)]) -> ClusterSnapshot {
    let mut snapshot = ClusterSnapshot::default();
    for (name, version) in versions {
        let agent = UnreadableAgent::TooOld(TooOld {
            release: "0.3.0".into(),
            version: *version,
        });
        snapshot.unreadable_agents.insert((*name).to_owned(), agent);
    }
    snapshot
}

#[test]
fn the_nodes_of_stopped_agents_only_delay_a_start() {
    let mut admission = Admission::default();
    let other = old_site(&[("db1", 900)]);
    let none = old_site(&[]);

    // The other site is read late, and each agent has had a write in flight.
    for (own, other) in [
        (&old_site(&[("db1", 7), ("db2", 7)]), None),
        (&old_site(&[("db1", 8), ("db2", 8)]), Some(&other)),
        (&none, Some(&other)),
    ] {
        assert!(matches!(admission.observe(own, other), Verdict::Wait(_)));
    }
    assert_eq!(admission.observe(&none, None), Verdict::Admit);
}

#[test]
fn a_node_that_is_refreshed_refuses_a_start() {
    let mut admission = Admission::default();
    admission.observe(&old_site(&[("db1", 900)]), Some(&old_site(&[("db5", 7)])));

    let verdict = admission.observe(&old_site(&[]), Some(&old_site(&[("db5", 9)])));
    assert!(matches!(verdict, Verdict::Refuse(why) if why.text().contains("on db5 is too old")));
}

#[test]
fn a_site_that_had_old_agents_must_be_read_before_a_start() {
    let mut world = primary().with(|w| w.topology().link = Some(link(1, false)));
    assert_eq!(Admission::default().observe(&world.view.snapshot, None), Verdict::Admit);

    world.topology().link.as_mut().unwrap().unknown = serde_json::from_str(r#"{"remote_outdated": true}"#).unwrap();
    let own = &world.view.snapshot;
    assert!(matches!(Admission::default().observe(own, None), Verdict::Wait(_)));
    assert_eq!(Admission::default().observe(own, Some(&old_site(&[]))), Verdict::Admit);
}

/// Without the field, an agent of 0.4.0 has no grace period.
#[test]
fn a_new_link_tells_the_last_release_that_the_other_site_is_recent() {
    let link = Link::new("id".into(), link(1, false).remote, 1, false);
    for link in [link.with_role(2, true), link] {
        assert_eq!(serde_json::to_value(link).unwrap()["remote_outdated"], false);
    }
}

#[test]
fn a_member_whose_agent_is_too_old_is_not_removed() {
    let world = primary().with(|w| make_too_old(w, "db3"));
    let snapshot = &world.view.snapshot;
    let refusal = membership::check_removable(snapshot.topology.record().unwrap(), snapshot, "db3").unwrap_err();
    assert_eq!(refusal.text(), "the agent on db3 is running");
    assert!(!membership::awaits_eviction(snapshot, "db3"));
}

/// Returns a reading of the other site. Its db3 has an agent that is too old if `has_old_agent`.
fn other_site(is_standby: bool, has_old_agent: bool) -> RemoteView {
    let mut site = primary().with(|w| w.topology().link = Some(link(1, is_standby)));
    if has_old_agent {
        make_too_old(&mut site, "db3");
    }
    RemoteView::of_cluster(&site.view.snapshot, NOW).unwrap()
}

#[test]
fn a_source_has_no_grace_period_beside_a_standby_agent_that_it_cannot_read() {
    for has_old_agent in [false, true] {
        let mut world = primary().with(|w| w.topology().link = Some(link(1, false)));
        world.view.server.remote = other_site(true, has_old_agent);
        world.view.server.remote.read_at = Some(NOW - Duration::from_secs(10));
        assert_eq!(world.step().standby_grace.unwrap().is_zero(), has_old_agent);
    }
}

#[test]
fn either_site_reports_an_agent_at_the_other_that_is_too_old() {
    let mut source = primary().with(|w| w.topology().link = Some(link(1, false)));
    source.view.server.remote = other_site(true, true);
    let mut standby = leader();
    standby.view.server.remote.cluster = other_site(false, true).cluster;

    for mut world in [source, standby] {
        let report = world.step().link.unwrap();
        assert_eq!(report.problem, report.obstacle);
        assert!(report.problem.unwrap().text().contains("is too old"));
    }
}

/// An agent of format 1 takes the stance from the rule's name. It must find what we mean, and we must find what it does.
#[test]
fn both_formats_agree_on_every_stance() {
    let mut stances = Vec::new();
    for mut scenario in scenarios::all() {
        let decision = scenario.world.step();
        let view = &scenario.world.view;
        let current = agent_record(&view.config, &view.server, Some(&decision), Wall::default(), NOW);

        let mut previous = current.clone();
        (previous.format, previous.stance) = (1, None);
        assert_eq!(format::translate(previous).stance, current.stance, "{}", scenario.name);
        assert_eq!(format::translate(current.clone()), current);
        stances.extend(current.stance);
    }

    for stance in [Stance::Abstains, Stance::ReadyToVote, Stance::AwaitsHook] {
        assert!(stances.contains(&stance), "no scenario has {stance:?}");
    }
}
