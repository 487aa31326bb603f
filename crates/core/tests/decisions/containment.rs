//! Tests when a server that cannot become read-only is contained, resumes or is killed
//! (`docs/internals/protocol.md#containment`), and how the replicas treat a primary that is back.

use std::time::Duration;

use fixtures::world::{NOW, T, World, gtids, master, primary, replica, seen};
use mysql_ha_core::controller::dispatcher::{Busy, Command, Dispatcher};
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::model::action::MysqlKind;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::{Node, Session};

use super::scenarios::Add;

const SECOND: Duration = Duration::from_secs(1);

/// db1's lease has expired while commits were waiting. It has a new session, and `master` is gone.
fn contained() -> World {
    primary().with(|w| {
        w.step();
        w.local_lease().until = NOW - T;
        w.facts().offline_mode = true;
        w.view.server.fence.set_contained(Some(Reason::LeaseLost), NOW);
        w.view.snapshot.master = Node::Absent;
    })
}

fn disconnected(world: &mut World) {
    world.view.snapshot.session = Session::Lost { since: NOW - T };
}

fn replaced(world: &mut World) {
    (world.topology().epoch, world.lease().epoch, world.lease().name) = (8, 8, "db2".into());
    world.view.snapshot.master = Node::Present(seen(master("db2", 8), 2, T));
}

/// db1 has awaited an acknowledgement for two seconds, of a transaction that has not reached db2.
fn silent(change: fn(&mut World)) -> World {
    replica().with(|w| {
        w.agent("db1").unacknowledged = gtids(10).subtract(&gtids(9));
        w.agent("db1").replicas = vec![fixtures::world::uuid("db2")];
        change(w);
        w.step_at(NOW - SECOND * 2, |_| {});
    })
}

pub(crate) fn scenarios(case: Add<'_>) {
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "contained, without ZooKeeper",
        contained().with(disconnected),
    );
    case(
        Rule::ResumeAfterFailsafe,
        "failsafe",
        "RecreateMaster",
        "contained, and still the holder",
        contained(),
    );
    let during_election = contained().lock(1, "db2", 9).with(|w| w.topology().primary = None);
    case(
        Rule::ResumeAfterFailsafe,
        "failsafe",
        "RecreateMaster",
        "contained, during an election",
        during_election,
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "contained, and replaced",
        contained().with(replaced),
    );
    let renewed = primary().with(|w| w.facts().offline_mode = true);
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "contained, and the lease is valid again",
        renewed,
    );

    case(
        Rule::Reconnect,
        "following",
        "CheckLink",
        "nothing arrives",
        silent(|_| {}),
    );
    let answers = |w: &mut World| w.succeeded(MysqlKind::CheckLink, w.now);
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "nothing arrives over a sound network",
        silent(|_| {}).with(answers),
    );
    let half_open = silent(|w| w.agent("db1").replicas.clear()).with(answers);
    case(
        Rule::Reconnect,
        "following",
        "Acknowledge",
        "the primary has lost the connection",
        half_open.clone(),
    );
    let done = half_open.with(|w| {
        w.step();
        w.succeeded(MysqlKind::Acknowledge, NOW);
    });
    case(Rule::SteadyReplica, "following", "", "one reconnect is enough", done);
    let back = silent(|_| {}).with(|w| {
        w.failed(MysqlKind::CheckLink, "timeout", NOW, true);
        w.step();
        w.wait(SECOND);
        answers(w);
    });
    case(Rule::Reconnect, "following", "Acknowledge", "the network is back", back);
    let lossy = silent(|w| w.agent("db1").replicas.clear()).with(|w| w.succeeded(MysqlKind::Reach, w.now));
    case(
        Rule::Reconnect,
        "following",
        "CheckLink",
        "one answer does not show a sound link",
        lossy,
    );
    let large = silent(|_| {}).with(|w| w.channel().read_position += 1);
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "a large transaction is arriving",
        large,
    );
}

/// Returns how far the first fence of a restarted agent goes.
fn how_far(world: World) -> IfBlocked {
    let mut dispatcher = Dispatcher::restore(world.controller.persisted(), None);
    let mut view = world.view;
    view.server.fence.set_contained(None, NOW);
    match dispatcher.step(&view, Busy::default(), NOW).commands[..] {
        [Command::Fence(_, if_blocked)] => if_blocked,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn a_server_is_retired_only_if_it_cannot_resume() {
    assert_eq!(how_far(contained()), IfBlocked::Contain);
    assert_eq!(how_far(contained().with(disconnected)), IfBlocked::Contain);
    assert_eq!(how_far(contained().with(replaced)), IfBlocked::Retire);
    assert_eq!(
        how_far(contained().with(|w| w.view.snapshot.topology = Node::Absent)),
        IfBlocked::Retire
    );
    assert_eq!(
        how_far(contained().with(|w| w.facts().incarnation = "db1/2".into())),
        IfBlocked::Retire
    );
    assert_eq!(
        how_far(primary().with(|w| w.view.server.manually_fenced = true)),
        IfBlocked::Kill
    );
}

#[test]
fn an_unidentified_process_does_not_count_as_a_restart() {
    for (made_writable, running, expected) in [
        ("db1/1", "db1/unknown", IfBlocked::Contain),
        ("db1/unknown", "db1/1", IfBlocked::Contain),
        ("db1/1", "next-boot/unknown", IfBlocked::Retire),
        ("db1/unknown", "next-boot/1", IfBlocked::Retire),
    ] {
        let mut world = contained();
        world.restart_with(|files| files.writable_incarnation = Some(made_writable.into()));
        world.facts().incarnation = running.into();

        assert_eq!(how_far(world), expected, "{made_writable}, then {running}");
    }
}

#[test]
fn an_unidentified_process_resumes() {
    let mut world = contained().with(|w| w.facts().incarnation = "db1/unknown".into());

    assert_eq!(world.step().rule, Rule::ResumeAfterFailsafe);
}

#[test]
fn a_primary_that_answers_again_gets_time_to_renew() {
    for answers in [false, true] {
        let mut world = replica().with(|w| w.lease().failsafe_window_ms = 4000);
        // The lease ends in two seconds.
        world.wait(T - SECOND * 3);
        world.assert_step(&["Reach"]);
        world.failed(MysqlKind::Reach, "timeout", world.now, true);
        world.wait(SECOND);
        world.assert_step(&["StopIo"]);
        world.channel().io = IoThread::No;
        world.assert_step(&["Reach"]);
        if answers {
            world.succeeded(MysqlKind::Reach, world.now);
            world.assert_step(&[]);
        }
        world.wait(SECOND * 2);
        assert_eq!(
            world.step().rule,
            if answers {
                Rule::ProbePrimary
            } else {
                Rule::ClearPrimary
            }
        );
        world.wait(SECOND * 2);
        assert_eq!(world.step().rule, Rule::ClearPrimary);
    }
}
