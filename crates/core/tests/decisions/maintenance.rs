//! Tests the decisions about a member in maintenance (`docs/guides/maintenance.md`).

use std::time::Duration;

use fixtures::world::{World, address, gtids, primary, replica, seen, uuid, vacant};
use mysql_ha_core::admin::maintenance::{Needs, check, why_not_back, why_not_out};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Ineligibility, IneligibleKind, Maintenance, MemberState, Restore};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::readiness::forecast;

use super::non_sync::{leave, next_topology, record, status_of};
use super::scenarios::Add;

fn request(world: &mut World, name: &str, entry: Maintenance) {
    world.view.wall = Wall("2026-11-30T10:00:00.000Z".into());
    world.view.snapshot.maintenance = Node::Present(seen([(name.to_owned(), entry)].into(), 0, Duration::ZERO));
}

fn planned(world: &mut World, name: &str) {
    request(
        world,
        name,
        Maintenance {
            reason: "new disk".into(),
            ..Maintenance::default()
        },
    );
}

/// Puts a member in maintenance, and completes its removal from the sync set.
fn out(world: &mut World, name: &str) {
    planned(world, name);
    leave(world, name);
    world.view.config.non_sync = false;
    world.topology().members.get_mut(name).unwrap().state = MemberState::Na;
}

fn until(time: &str) -> Maintenance {
    Maintenance {
        until: Some(Wall(format!("2026-11-30T{time}:00.000Z"))),
        ..Maintenance::default()
    }
}

/// db2 has left the sync set for the shutdown of this mysqld incarnation.
fn shutting_down(expiry: &str) -> World {
    replica().with(|w| {
        out(w, "db2");
        let stopping = Some(w.facts().incarnation.clone());
        request(
            w,
            "db2",
            Maintenance {
                stopping,
                ..until(expiry)
            },
        );
    })
}

fn stop_threads(world: &mut World) {
    (world.channel().io, world.channel().sql_running) = (IoThread::No, false);
}

fn use_old_source(world: &mut World) {
    (world.channel().source, world.channel().source_uuid) = (address("db3"), uuid("db3"));
}

pub(crate) fn scenarios(case: Add<'_>) {
    let held = || replica().with(|w| out(w, "db2"));
    let without_source = held().with(|w| {
        w.facts().channel = None;
        w.facts().semi_sync.replica.as_mut().unwrap().enabled = true;
    });
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "a former primary has no source yet",
        without_source,
    );
    case(
        Rule::InMaintenance,
        "maintenance",
        "",
        "stopped threads stay stopped",
        held().with(stop_threads),
    );
    case(
        Rule::InMaintenance,
        "maintenance",
        "",
        "also after a role change",
        held().with(stop_threads).with(use_old_source),
    );
    case(
        Rule::InMaintenance,
        "maintenance",
        "",
        "a foreign source stays",
        held().with(|w| w.channel().source = "other:3306".into()),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "running replication follows a new primary",
        held().with(use_old_source),
    );
    let leaving = replica().with(|w| planned(w, "db2")).with(stop_threads);
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "a member of the sync set is still repaired",
        leaving,
    );
    case(
        Rule::Abstain,
        "never_promoted",
        "",
        "a member in maintenance does not vote",
        vacant().with(|w| out(w, "db2")),
    );
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "but does until it has left the sync set",
        vacant().with(|w| planned(w, "db2")),
    );

    let mut ends = |name, world| case(Rule::EndMaintenance, "maintenance", "Maintenance", name, world);
    ends(
        "maintenance has expired",
        primary()
            .with(|w| out(w, "db3"))
            .with(|w| request(w, "db3", until("09:59"))),
    );
    ends("the member was removed", primary().with(|w| planned(w, "db9")));
    ends(
        "mysqld is back",
        shutting_down("10:01").with(|w| w.facts().incarnation = "db2/restarted".into()),
    );
    ends("the shutdown did not happen", shutting_down("09:59"));
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the shutdown is still to come",
        shutting_down("10:01"),
    );
}

#[test]
fn stopped_applier_starts_as_soon_as_maintenance_ends() {
    let mut world = replica()
        .with(|w| out(w, "db2"))
        .with(|w| w.channel().sql_running = false);
    assert!(world.step().non_sync);
    world.view.snapshot.maintenance = Node::Absent;
    let decision = world.step();
    assert!(
        !decision.non_sync && decision.outcome.detail.to_string().contains("restarting replication"),
        "{decision:?}"
    );
}

/// See `docs/internals/hazards.md#29-unsafe-maintenance`.
#[test]
fn restarted_agent_does_not_rejoin_the_sync_set_or_get_reads() {
    let mut world = primary().with(|w| out(w, "db3"));
    record(&mut world, "db3").non_sync = false;
    world.topology().members.get_mut("db3").unwrap().state = MemberState::Read;
    let next = next_topology(&mut world);
    assert_eq!(next.durability.sync, ["db2"]);
    assert_eq!(
        (next.members["db3"].state, next.members["db3"].non_sync),
        (MemberState::Na, true)
    );
    assert!(next.members["db3"].draining, "running statements may finish");
}

#[test]
fn maintenance_is_refused_if_the_others_could_not_commit_or_fail_over() {
    let refusal = |world: World, name, needs_failover| {
        check(
            &world.view.snapshot,
            name,
            if needs_failover {
                Needs::Failover
            } else {
                Needs::Durability
            },
        )
        .err()
    };
    let refuses = |world, name, needs_failover, why: &str| {
        let found = refusal(world, name, needs_failover).unwrap_or_default().to_string();
        assert!(found.contains(why), "{why}: {found}");
    };
    for name in ["db1", "db2"] {
        assert_eq!(refusal(primary(), name, true), None);
        refuses(
            primary().with(|w| planned(w, "db3")),
            name,
            false,
            "commits would block",
        );
        refuses(
            primary().with(|w| w.agent("db3").healthy = false),
            name,
            false,
            "commits would block",
        );
        refuses(
            primary().with(|w| w.topology().durability.sync_replicas = 2),
            name,
            false,
            "1 of 2 required",
        );
        refuses(
            primary().with(|w| w.topology().durability.degraded = true),
            name,
            false,
            "degraded",
        );
        let never_degrades = primary().with(|w| record(w, "db3").never_degrades = true);
        assert_eq!(refusal(never_degrades, name, true), None);
        let no_candidate = || primary().with(|w| record(w, "db3").priority = 0);
        refuses(no_candidate(), name, true, "no replica would be eligible");
        assert_eq!(refusal(no_candidate(), name, false), None);
    }
    refuses(primary(), "bd2", false, "not a member");
    refuses(vacant(), "db2", false, "no primary");
    let alone = primary()
        .with(|w| out(w, "db3"))
        .with(|w| w.topology().durability.mode = DurabilityMode::Async);
    assert_eq!(refusal(alone, "db2", false), None);
}

#[test]
fn refusal_offers_to_end_only_a_maintenance_that_an_operator_began() {
    let refusal = |entry| {
        let world = primary().with(|w| request(w, "db3", entry));
        let message = check(&world.view.snapshot, "db2", Needs::Failover).unwrap_err();
        message.to_string()
    };
    assert!(refusal(Maintenance::default()).contains("'mysql-ha-agent maintenance off db3'"));

    let restore = Maintenance {
        restore: Some(Restore::default()),
        ..Maintenance::default()
    };
    assert!(!refusal(restore).contains("maintenance off"));

    let shutdown = Maintenance {
        stopping: Some("incarnation".into()),
        ..Maintenance::default()
    };
    assert!(!refusal(shutdown).contains("maintenance off"));
}

#[test]
fn commands_wait_for_each_step() {
    let pending = |world: World| why_not_out(&world.view.snapshot, "db3").unwrap_or_default();
    let done = || primary().with(|w| out(w, "db3"));
    assert_eq!(pending(done()).to_string(), "");
    assert!(
        pending(primary().with(|w| planned(w, "db3")))
            .to_string()
            .contains("has not confirmed")
    );
    assert!(
        pending(done().with(|w| w.topology().durability.sync.push("db3".into())))
            .to_string()
            .contains("in the sync set")
    );

    let back = || {
        primary().with(|w| {
            record(w, "db3").reason = Reason::Replicating;
            (w.agent("db3").lag_ms, w.agent("db3").acknowledging) = (Some(0), true);
        })
    };
    let missing = |world: World, target| why_not_back(&world.view.snapshot, "db3", &target).unwrap_or_default();
    assert_eq!(missing(back(), GtidSet::new()).to_string(), "");
    assert!(missing(back(), gtids(1_000)).to_string().contains("catching up"));
    assert!(
        missing(back().with(|w| w.topology().durability.forget("db3")), GtidSet::new())
            .to_string()
            .contains("sync set")
    );
    let rebooted = back().with(|w| {
        w.topology()
            .durability
            .incarnations
            .insert("db3".into(), "boot 1".into());
        w.agent("db3").incarnation = "boot 2".into();
    });
    assert!(
        missing(rebooted, GtidSet::new()).to_string().contains("sync set"),
        "its vote does not count yet"
    );
}

#[test]
fn only_planned_maintenance_silences_a_member() {
    let mut world = primary()
        .with(|w| out(w, "db3"))
        .with(|w| drop(w.view.snapshot.agents.remove("db3")));
    let status = status_of(&world);
    assert!(
        status.healthy
            && status
                .warnings
                .iter()
                .any(|warning| warning.to_string().contains("new disk")),
        "{status:?}"
    );
    assert!(status.not_promoted["db3"].to_string().contains("maintenance off db3"));
    request(
        &mut world,
        "db3",
        Maintenance {
            stopping: Some(String::new()),
            ..Maintenance::default()
        },
    );
    assert!(!status_of(&world).healthy);
}

#[test]
fn replica_under_a_backup_is_not_listed_as_the_next_primary() {
    let world = primary().with(|w| {
        w.agent("db3").source.as_mut().unwrap().sql_running = false;
        w.agent("db3").ineligible = vec![Ineligibility {
            kind: IneligibleKind::NoProgress,
            why: "a backup".into(),
        }];
    });
    assert!(status_of(&world).not_promoted["db3"].to_string().contains("a backup"));
    let text = forecast(
        &Context {
            view: &world.view,
            now: world.now,
        },
        None,
    )
    .text
    .to_string();
    assert!(text.starts_with("db2 would be promoted"), "{text}");
}
