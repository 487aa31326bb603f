use std::time::Duration;

use super::*;
use crate::model::action::{Op, Path, Record};
use crate::model::gtid::GtidSet;
use crate::model::records::Lease;
use crate::model::time::Moment;

const CONNECTION: Connection = Connection {
    session: 1,
    granted: Duration::from_secs(10),
};

fn at(ms: u64) -> Moment {
    Moment(0) + Duration::from_millis(ms)
}

fn lease() -> Lease {
    Lease {
        name: "db1".into(),
        epoch: 1,
        sequence: 0,
        ttl_ms: 10_000,
        failsafe_window_ms: 4_000,
        overdue_ms: 0,
        writes_enabled: true,
        watermark: GtidSet::new(),
        mysql_version: String::new(),
        released: false,
        paused: None,
        sent: None,
    }
}

fn applied() -> Outcome {
    Outcome::Done {
        created: Vec::new(),
        versions: Vec::new(),
    }
}

fn unanswered() -> Outcome {
    Outcome::Unknown { why: "timeout".into() }
}

/// Expects a write, and returns the operation and the `lease` node that the write would produce.
fn expect_write<O: Operation>(step: Step<O>) -> (O, LeaseNode) {
    let Step::Write(operation, ops) = step else {
        panic!("expected a write")
    };
    let node = ops.into_iter().find_map(|op| match op {
        Op::Set(Path::Lease, Record::Lease(lease), version) => Some(LeaseNode {
            record: Ok(lease),
            version: version + 1,
        }),
        _ => None,
    });
    (operation, node.unwrap())
}

fn expect_read<O: Operation>(step: Step<O>) -> O {
    let Step::Read(operation) = step else {
        panic!("expected a read")
    };
    operation
}

fn expect_done<O: Operation>(step: Step<O>) -> O::Output {
    let Step::Done(output) = step else {
        panic!("expected a result")
    };
    output
}

fn commit(keeper: &mut Keeper, lease: Lease, now: Moment) -> Step<Commit> {
    Commit::start(
        keeper,
        CONNECTION,
        vec![Op::Set(Path::Lease, Record::Lease(lease), 0)],
        now,
    )
}

fn renew(keeper: &mut Keeper, connection: Connection, now: Moment) -> Step<Renew> {
    Renew::start(keeper, connection, Wanted::default(), GtidSet::new(), None, now)
}

fn new_keeper() -> Keeper {
    Keeper::new("db1".into(), "first".into(), "/mysql-ha/orders".into())
}

/// Returns a keeper that acquired the lease at time 0, and the resulting node.
fn holder() -> (Keeper, LeaseNode) {
    let mut keeper = new_keeper();
    let (claim, node) = expect_write(commit(&mut keeper, lease(), at(0)));
    expect_done(claim.on_write(&mut keeper, applied(), at(10)));
    (keeper, node)
}

fn until(keeper: &Keeper) -> Option<Moment> {
    keeper.lease().map(|local| local.until)
}

#[test]
fn renewal_counts_from_its_sending_once_confirmed() {
    let (mut keeper, _) = holder();
    let (renewal, _) = expect_write(renew(&mut keeper, CONNECTION, at(1_000)));
    assert_eq!(until(&keeper), Some(at(9_800)));
    let result = expect_done(renewal.on_write(&mut keeper, applied(), at(1_500)));
    assert_eq!(
        result,
        Renewal::Renewed {
            took: Duration::from_millis(500)
        }
    );
    assert_eq!(until(&keeper), Some(at(10_800)));
    assert!(
        keeper.lease().unwrap().writes_enabled,
        "the renewal did not ask for it, but must keep it"
    );
}

#[test]
fn unanswered_renewal_is_resolved_by_reading_the_node() {
    let (_, before) = holder();
    let (_, our_node) = expect_write(renew(&mut holder().0, CONNECTION, at(1_000)));
    let other_node = LeaseNode {
        record: Ok(Lease {
            name: "db2".into(),
            ..lease()
        }),
        version: our_node.version,
    };
    for (read, expected) in [
        (Ok(Some(our_node)), Some(at(10_800))),
        (Ok(Some(before)), Some(at(9_800))),
        (Err("timeout".into()), Some(at(9_800))),
        (Ok(Some(other_node)), None),
        // An empty ensemble is no takeover, and no renewal either.
        (Ok(None), Some(at(9_800))),
    ] {
        let (mut keeper, _) = holder();
        let (renewal, _) = expect_write(renew(&mut keeper, CONNECTION, at(1_000)));
        let renewal = expect_read(renewal.on_write(&mut keeper, unanswered(), at(1_300)));
        let result = expect_done(renewal.on_read(&mut keeper, read, at(1_400)));
        assert_eq!(until(&keeper), expected, "{result:?}");
    }
}

/// The other members may have seen the write before the node disappeared, and would then wait less.
#[test]
fn missing_node_ends_a_lease_that_an_unanswered_write_may_have_shortened() {
    let shorter = Lease {
        ttl_ms: 1_000,
        ..lease()
    };
    for record in [
        shorter,
        Lease {
            failsafe_window_ms: 500,
            ..lease()
        },
        Lease {
            released: true,
            ..lease()
        },
    ] {
        let (mut keeper, _) = holder();
        expect_write(commit(&mut keeper, record.clone(), at(100)));
        let renewal = expect_read(renew(&mut keeper, CONNECTION, at(300)));
        let result = expect_done(renewal.on_read(&mut keeper, Ok(None), at(400)));
        assert!(
            matches!(result, Renewal::Lost { .. }) && !keeper.may_hold(),
            "{record:?}: {result:?}"
        );
    }
}

#[test]
fn unanswered_claim_is_resolved_only_by_a_conclusive_read() {
    let resolve = |read: ReadResult| {
        let mut keeper = new_keeper();
        let (claim, _) = expect_write(commit(&mut keeper, lease(), at(0)));
        let claim = expect_read(claim.on_write(&mut keeper, unanswered(), at(300)));
        (
            expect_done(claim.on_read(&mut keeper, read, at(400))),
            until(&keeper),
            keeper.may_hold(),
        )
    };
    let other_node = |version| {
        Ok(Some(LeaseNode {
            record: Ok(Lease {
                name: "db2".into(),
                ..lease()
            }),
            version,
        }))
    };
    let done = Outcome::Done {
        created: Vec::new(),
        versions: vec![(Path::Lease, 1)],
    };
    assert_eq!(resolve(Ok(Some(holder().1))), (done, Some(at(9_800)), true));
    assert!(matches!(resolve(other_node(0)), (Outcome::NotDone { .. }, None, false)));
    for read in [other_node(1), other_node(2), Ok(None), Err("timeout".into())] {
        assert_eq!(resolve(read), (unanswered(), None, true));
    }
}

/// See `docs/internals/hazards.md#48-shrinking-window`.
#[test]
fn a_window_above_the_ttl_stays_on_record_until_it_has_been_unused_for_its_length() {
    let mut keeper = new_keeper();
    let (claim, _) = expect_write(commit(&mut keeper, lease(), at(0)));
    expect_done(claim.on_write(&mut keeper, applied(), at(10)));

    // In seconds: the time, and the window that is wanted, recorded, used before the reply and used after it.
    for (now, wanted, recorded, used_before, used_after) in [
        (1, 12, 12, 4, 12),
        (2, 6, 12, 6, 6),
        (3, 12, 12, 12, 12),
        (4, 6, 12, 6, 6),
        (15, 6, 12, 6, 6),
        (16, 6, 6, 6, 6),
    ] {
        let wanted = Wanted {
            failsafe_window: Some(Duration::from_secs(wanted)),
            ..Wanted::default()
        };
        let step = Renew::start(&mut keeper, CONNECTION, wanted, GtidSet::new(), None, at(now * 1000));
        let (renewal, node) = expect_write(step);
        assert_eq!(node.record.unwrap().failsafe_window_ms, recorded * 1000, "{now}");
        assert_eq!(keeper.lease().unwrap().failsafe_window.as_secs(), used_before, "{now}");

        expect_done(renewal.on_write(&mut keeper, applied(), at(now * 1000 + 10)));
        assert_eq!(keeper.lease().unwrap().failsafe_window.as_secs(), used_after, "{now}");
    }
}

#[test]
fn failsafe_window_shrinks_only_after_writes_are_enabled() {
    for (writes_enabled, expected_ms) in [(false, 4_000), (true, 1_000)] {
        let mut keeper = new_keeper();
        let (claim, _) = expect_write(commit(
            &mut keeper,
            Lease {
                writes_enabled,
                ..lease()
            },
            at(0),
        ));
        expect_done(claim.on_write(&mut keeper, applied(), at(10)));
        let wanted = Wanted {
            failsafe_window: Some(Duration::from_secs(1)),
            ..Wanted::default()
        };
        let (_, node) = expect_write(Renew::start(
            &mut keeper,
            CONNECTION,
            wanted,
            GtidSet::new(),
            None,
            at(1_000),
        ));
        assert_eq!(node.record.unwrap().failsafe_window_ms, expected_ms);
    }
}

#[test]
fn unreadable_lease_is_replaced_only_in_the_same_epoch() {
    let garbage = LeaseNode {
        record: Err("not JSON".into()),
        version: 5,
    };
    let conflict = |keeper: &mut Keeper, epoch, node: &LeaseNode| {
        let wanted = Wanted {
            topology: Some((epoch, 9)),
            ..Wanted::default()
        };
        let (renewal, _) = expect_write(Renew::start(
            keeper,
            CONNECTION,
            wanted,
            GtidSet::new(),
            None,
            at(1_000),
        ));
        let rejected = Outcome::Rejected {
            op: 1,
            path: Path::Lease,
            why: Refusal::BadVersion,
        };
        expect_read(renewal.on_write(keeper, rejected, at(1_000))).on_read(keeper, Ok(Some(node.clone())), at(1_000))
    };
    let (mut keeper, _) = holder();
    assert!(matches!(
        expect_done(conflict(&mut keeper, 2, &garbage)),
        Renewal::NotDone { .. }
    ));
    let Step::Write(renewal, ops) = conflict(&mut keeper, 1, &garbage) else {
        panic!("expected a write")
    };
    assert!(
        matches!(ops[..], [_, Op::Set(Path::Lease, _, 5), Op::Check(Path::Topology, 9)]),
        "{ops:?}"
    );
    let rejected = Outcome::Rejected {
        op: 2,
        path: Path::Topology,
        why: Refusal::BadVersion,
    };
    expect_done(renewal.on_write(&mut keeper, rejected, at(1_100)));
    assert_eq!(until(&keeper), Some(at(9_800)), "neither renewed nor lost");
    let (renewal, _) = expect_write(conflict(&mut keeper, 1, &garbage));
    let renewal = expect_read(renewal.on_write(&mut keeper, unanswered(), at(1_100)));
    expect_done(renewal.on_read(&mut keeper, Ok(Some(garbage.clone())), at(1_100)));
    assert_eq!(
        until(&keeper),
        Some(at(9_800)),
        "an unchanged node shows that the replacement was not applied"
    );
    expect_done(
        expect_write(conflict(&mut keeper, 1, &garbage))
            .0
            .on_write(&mut keeper, applied(), at(1_100)),
    );
    assert_eq!(until(&keeper), Some(at(10_800)));

    let claimed = LeaseNode {
        record: Ok(Lease {
            name: "db2".into(),
            ..lease()
        }),
        version: 7,
    };
    assert!(matches!(
        expect_done(conflict(&mut keeper, 1, &claimed)),
        Renewal::Lost { .. }
    ));
}

#[test]
fn deleted_lease_is_recreated_only_in_the_same_epoch() {
    let deleted = |keeper: &mut Keeper, topology| {
        let wanted = Wanted {
            topology,
            ..Wanted::default()
        };
        let (renewal, _) = expect_write(Renew::start(
            keeper,
            CONNECTION,
            wanted,
            GtidSet::new(),
            None,
            at(1_000),
        ));
        let rejected = Outcome::Rejected {
            op: 1,
            path: Path::Lease,
            why: Refusal::NoNode,
        };
        expect_read(renewal.on_write(keeper, rejected, at(1_000))).on_read(keeper, Ok(None), at(1_000))
    };
    for topology in [None, Some((2, 9))] {
        assert!(matches!(
            expect_done(deleted(&mut holder().0, topology)),
            Renewal::Lost { .. }
        ));
    }
    let (mut keeper, _) = holder();
    let Step::Write(renewal, ops) = deleted(&mut keeper, Some((1, 9))) else {
        panic!("expected a write")
    };
    assert!(matches!(
        ops[..],
        [
            Op::Check(Path::Master, _),
            Op::Create(Path::Lease, _),
            Op::Check(Path::Topology, 9)
        ]
    ));
    expect_done(renewal.on_write(&mut keeper, applied(), at(1_100)));
    assert_eq!(until(&keeper), Some(at(10_800)));
    assert_eq!(expect_write(renew(&mut keeper, CONNECTION, at(2_000))).1.version, 1);
}

#[test]
fn shorter_lease_applies_as_soon_as_it_is_sent() {
    let (mut keeper, _) = holder();
    expect_write(commit(
        &mut keeper,
        Lease {
            ttl_ms: 1_000,
            failsafe_window_ms: 500,
            ..lease()
        },
        at(100),
    ));
    let local = keeper.lease().unwrap();
    assert_eq!(
        (local.until, local.failsafe_window),
        (at(1_080), Duration::from_millis(500))
    );
}

#[test]
fn release_suspends_the_lease_until_it_is_known_to_have_failed() {
    let (mut keeper, before) = holder();
    expect_write(commit(
        &mut keeper,
        Lease {
            released: true,
            ..lease()
        },
        at(100),
    ));
    assert_eq!(keeper.lease(), None);
    let renewal = expect_read(renew(&mut keeper, CONNECTION, at(200)));
    let (renewal, _) = expect_write(renewal.on_read(&mut keeper, Ok(Some(before)), at(300)));
    assert_eq!(keeper.lease(), None, "the release may still land");
    expect_done(renewal.on_write(&mut keeper, applied(), at(310)));
    assert_eq!(until(&keeper), Some(at(10_100)));
}

#[test]
fn renewal_that_lands_after_its_read_keeps_the_lease() {
    let conflict = || Outcome::Rejected {
        op: 1,
        path: Path::Lease,
        why: Refusal::BadVersion,
    };
    for next_outcome in [conflict(), unanswered()] {
        let (mut keeper, before) = holder();
        let (renewal, landed) = expect_write(renew(&mut keeper, CONNECTION, at(1_000)));
        let renewal = expect_read(renewal.on_write(&mut keeper, unanswered(), at(1_300)));
        expect_done(renewal.on_read(&mut keeper, Ok(Some(before)), at(1_400)));

        let (next, _) = expect_write(renew(&mut keeper, CONNECTION, at(2_000)));
        let next = expect_read(next.on_write(&mut keeper, next_outcome, at(2_100)));
        let _ = next.on_read(&mut keeper, Ok(Some(landed)), at(2_200));
        assert_eq!(until(&keeper), Some(at(10_800)));
        assert_eq!(keeper.poll_event(), None);
    }
}

/// The controller builds a release from its snapshot, which may predate the last renewal.
#[test]
fn release_keeps_the_watermark_of_the_last_renewal() {
    let (mut keeper, _) = holder();
    let acknowledged: GtidSet = "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-201".parse().unwrap();
    let renewal = Renew::start(
        &mut keeper,
        CONNECTION,
        Wanted::default(),
        acknowledged.clone(),
        None,
        at(100),
    );
    expect_done(expect_write(renewal).0.on_write(&mut keeper, applied(), at(110)));
    let (_, node) = expect_write(commit(
        &mut keeper,
        Lease {
            released: true,
            ..lease()
        },
        at(111),
    ));
    assert_eq!(node.record.unwrap().watermark, acknowledged);
}

#[test]
fn abandoned_claim_is_picked_up_and_voids_the_next_transaction() {
    let mut keeper = new_keeper();
    let (_, node) = expect_write(commit(&mut keeper, lease(), at(0)));
    assert_eq!(keeper.lease(), None);
    let second = expect_read(commit(&mut keeper, lease(), at(500)));
    let outcome = expect_done(second.on_read(&mut keeper, Ok(Some(node)), at(600)));
    assert!(matches!(outcome, Outcome::NotDone { .. }), "{outcome:?}");
    assert_eq!(until(&keeper), Some(at(9_800)));
    assert_eq!(keeper.poll_event(), Some(Event::ClaimConfirmed));
}

#[test]
fn new_session_only_checks_for_a_takeover() {
    let (mut keeper, node) = holder();
    let new_session = Connection {
        session: 2,
        ..CONNECTION
    };
    let mut read = |node| {
        let renewal = expect_read(renew(&mut keeper, new_session, at(100)));
        expect_done(renewal.on_read(&mut keeper, Ok(Some(node)), at(200)))
    };
    assert_eq!(read(node.clone()), Renewal::OtherSession);
    assert!(matches!(
        read(LeaseNode {
            version: node.version + 1,
            ..node
        }),
        Renewal::Lost { .. }
    ));
    assert_eq!(keeper.lease(), None);
}

#[test]
fn requests_do_not_postpone_periodic_renewals() {
    let mut schedule = Schedule::new(Duration::from_secs(1), at(0));
    assert_eq!(schedule.start(at(0)), Some(Trigger::Interval));
    schedule.on_session(7);
    assert_eq!(schedule.start(at(5)), None, "one is running");
    schedule.finish(&Renewal::NotHeld, at(10));
    assert_eq!(schedule.start(at(10)), Some(Trigger::Request));
    schedule.finish(&Renewal::NotHeld, at(20));
    schedule.on_session(7);
    assert_eq!(schedule.start(at(999)), None);
    for (now, next) in [(1_002, 2_000), (4_500, 5_500)] {
        assert_eq!(schedule.start(at(now)), Some(Trigger::Interval));
        schedule.finish(&Renewal::NotHeld, at(now));
        assert_eq!(schedule.deadline(), at(next));
    }
}

#[test]
fn failed_renewal_is_retried_once() {
    let failed = Renewal::Unknown { why: "timeout".into() };
    let mut schedule = Schedule::new(Duration::from_secs(1), at(0));
    schedule.start(at(0));
    schedule.finish(&failed, at(100));
    assert_eq!((schedule.start(at(349)), schedule.deadline()), (None, at(350)));
    assert_eq!(schedule.start(at(350)), Some(Trigger::Retry));
    schedule.finish(&failed, at(450));
    assert_eq!((schedule.start(at(999)), schedule.deadline()), (None, at(1_000)));
}
