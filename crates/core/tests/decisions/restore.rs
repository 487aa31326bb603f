//! Tests the decisions during and after `restore`.

use std::time::Duration;

use fixtures::world::{World, primary, replica, seen, uuid, vacant};
use mysql_ha_core::admin::restore;
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Maintenance, Restore, RestorePhase};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;

use super::non_sync::leave;
use super::scenarios::Add;

/// How long a restore may keep writes stopped.
const WRITE_STOP_LIMIT: Duration = Duration::from_secs(15);

fn record(world: &mut World, name: &str, phase: RestorePhase, age: Duration) {
    let entry = Maintenance {
        restore: Some(Restore {
            phase,
            ..Restore::default()
        }),
        ..Maintenance::default()
    };
    world.view.snapshot.maintenance = Node::Present(seen([(name.to_owned(), entry)].into(), 0, age));
}

fn load(world: &mut World) {
    record(world, "db2", RestorePhase::Loading, Duration::ZERO);
    leave(world, "db2");
    world.facts().super_read_only = false;
}

fn stop_writes(world: &mut World, age: Duration) {
    let epoch = world.topology().epoch;
    record(world, "db3", RestorePhase::StoppingWrites { epoch }, age);
}

pub(crate) fn scenarios(case: Add<'_>) {
    case(
        Rule::Restoring,
        "restoring",
        "",
        "administrators may write during the load",
        replica().with(load),
    );
    case(
        Rule::Restoring,
        "restoring",
        "",
        "a restore without a record does not vote",
        vacant().with(|w| w.view.server.has_restore_file = true),
    );
    case(
        Rule::WritableWithoutLease,
        "writable_without_lease",
        "Fence",
        "clients may not write during the load",
        replica().with(load).with(|w| w.facts().read_only = false),
    );

    let asked = || primary().with(|w| stop_writes(w, Duration::ZERO));
    case(
        Rule::StopWritesForRestore,
        "restoring",
        "DisableWrites Members",
        "a restore stops the writes without force",
        asked(),
    );
    case(
        Rule::StopWritesForRestore,
        "restoring",
        "Release",
        "and then gets the lease released",
        {
            asked().with(|w| {
                w.facts().read_only = true;
                w.facts().super_read_only = true;
                w.restore_fence(Reason::Switchover);
            })
        },
    );
    case(
        Rule::AwaitRestore,
        "restoring",
        "",
        "no election meanwhile",
        vacant().with(|w| stop_writes(w, Duration::ZERO)),
    );
}

#[test]
fn an_abandoned_request_stops_the_writes_once_and_briefly() {
    assert_eq!(
        vacant().with(|w| stop_writes(w, WRITE_STOP_LIMIT)).step().rule,
        vacant().step().rule
    );

    let mut next = primary();
    let epoch = next.topology().epoch - 1;
    record(&mut next, "db3", RestorePhase::StoppingWrites { epoch }, Duration::ZERO);
    assert_ne!(next.step().rule, Rule::StopWritesForRestore);
}

#[test]
fn a_member_of_the_sync_set_is_never_erased() {
    let is_allowed =
        |world: World| restore::record(&world.view.snapshot, "db2", &uuid("db2"), Restore::default()).is_ok();
    assert!(!is_allowed(replica()));
    assert!(!is_allowed(replica().with(|w| record(
        w,
        "db2",
        RestorePhase::Loading,
        Duration::ZERO
    ))));
    assert!(is_allowed(replica().with(load)));
}

#[test]
fn data_is_replaced_only_after_a_release_in_the_same_epoch() {
    let mut world = vacant();
    let epoch = world.topology().epoch;
    assert!(restore::writes_stopped(&replica().view.snapshot, epoch).is_none());
    assert!(restore::writes_stopped(&world.view.snapshot, epoch - 1).is_none());

    world.lease().released = false;
    assert!(restore::writes_stopped(&world.view.snapshot, epoch).is_none());
}

#[test]
fn after_a_restore_no_other_member_counts() {
    let mut world = vacant();
    let epoch = world.topology().epoch;
    let stopped = restore::writes_stopped(&world.view.snapshot, epoch).unwrap();
    let executed = world.view.snapshot.agents["db2"]
        .record
        .server
        .as_ref()
        .unwrap()
        .received();
    let server = restore::check_promotable(&world.view.config, &world.view.snapshot, &executed).unwrap();

    let ops = restore::replace_data(
        &world.view.config,
        &stopped,
        &server,
        Default::default(),
        [uuid("db1")].into(),
        Default::default(),
        Default::default(),
    );
    let [
        Op::Set(Path::Lease, Record::Lease(lease), _),
        _,
        Op::Set(_, Record::Topology(next), _),
    ] = &ops[..]
    else {
        panic!("{ops:?}")
    };
    assert!(lease.watermark.is_empty());
    assert_eq!(next.detached, [uuid("db1"), uuid("db3")].into());
    assert_eq!(next.last_writer.as_deref(), Some("db2"));
    assert!(next.durability.sync.is_empty() && next.durability.floor.is_empty() && !next.has_kept_all_since(epoch));

    // A forced promotion of db1 takes back the permission to erase it.
    let mut undone = next.clone();
    undone.detach_all_but("db1");
    assert!(undone.discarded.is_empty());
}

#[test]
#[should_panic(expected = "discarded GTIDs are never used again")]
fn a_server_that_wrote_discarded_transactions_needs_a_new_uuid() {
    let mut world = vacant();
    let epoch = world.topology().epoch;
    let view = &world.view;
    let stopped = restore::writes_stopped(&view.snapshot, epoch).unwrap();
    let executed = view.snapshot.agents["db2"].record.server.as_ref().unwrap().received();
    let server = restore::check_promotable(&view.config, &view.snapshot, &executed).unwrap();

    let lost = GtidSet::all_of(&uuid("db2"));
    let _ = restore::replace_data(
        &view.config,
        &stopped,
        &server,
        lost,
        [].into(),
        Default::default(),
        Default::default(),
    );
}
