//! The `pre_promote` veto, and the timing and environment of the other hooks.

use std::time::Duration;

use mysql_ha_agent::core::context::Case;
use mysql_ha_agent::core::hooks::events::{Call, Event, Story};
use mysql_ha_agent::core::hooks::pre_promote::ASK_AGAIN;
use mysql_ha_agent::model::reason::Reason;
use mysql_ha_agent::model::records::{MemberState, PermissionRecord, Progress};
use mysql_ha_agent::model::server::{Answer, Asked, Process};
use mysql_ha_agent::model::snapshot::{Node, Session};
use mysql_ha_agent::model::time::Moment;
use support::world::{
    NOW, T, World, address, asked, handed_over, names, primary, replica, request, seen, vacant, voted,
};

use super::scenarios::Add;

fn with_hook(world: &mut World) {
    world.view.own.pre_promote = true;
}

/// Records that the hook ran for `occasion`, and its result if it has finished.
fn said(occasion: &str, answer: Option<Answer>) -> impl FnOnce(&mut World) {
    let asked = Asked { occasion: occasion.into(), at: NOW, answer: answer.map(|answer| (answer, NOW)) };
    |world| {
        with_hook(world);
        world.view.server.asked = Some(asked);
    }
}

fn no() -> Option<Answer> {
    Some(Err("exit status: 1".into()))
}

/// Sets the hook result that the switchover target has published.
fn target_says(operation: &str, refused: Option<&str>) -> impl FnOnce(&mut World) {
    let record = PermissionRecord { operation: operation.into(), refused: refused.map(str::to_owned) };
    |world| world.view.ensemble.agents.get_mut("db2").unwrap().record.pre_promote = Some(record)
}

pub(crate) fn scenarios(case: Add<'_>) {
    case("R17", "racing", "AskHook", "leads with everything: asks its hook", voted().with(with_hook));
    case("R17", "racing", "", "the hook has not answered", voted().with(said("epoch 8", None)));
    case("R14", "mysql_down", "Claim", "the hook agrees", voted().with(said("epoch 8", Some(Ok(())))));
    case("R17", "racing", "AskHook", "it agreed to another epoch", voted().with(said("epoch 7", Some(Ok(())))));
    case("R17", "hook_failed", "Withdraw", "the hook refuses: another goes on", voted().with(said("epoch 8", no())));
    case("R17", "hook_failed", "", "the hook refuses, and nobody else may lead", {
        voted().with(said("epoch 8", no())).with(|w| w.vote(2).priority = 0)
    });
    case("R12", "catching_up", "WaitApplied AskHook", "asked while it applies what was received", {
        voted().with(with_hook).with(|w| w.facts().executed = support::world::gtids(5))
    });
    case("R14", "mysql_down", "Claim", "the last writer takes its own role back: no hook is asked", {
        voted().with(with_hook).with(|w| {
            w.topology().last_writer = Some("db2".into());
            w.lease().name = "db2".into();
        })
    });
    case(
        "F7",
        "following",
        "FlushBinaryLog AskHook",
        "a planned switch to this server: asks while the primary takes writes",
        {
            replica().with(with_hook).with(|w| {
                w.view.ensemble.switchover = Node::Here(seen(request(Progress::Requested), 0, Duration::ZERO));
            })
        },
    );
    case("W1", "switchover", "", "the target's hook has not answered", asked().with(target_says("", None)));
    case("W1", "switchover_refused", "Progress", "the target's hook refuses: nothing was touched", {
        asked().with(target_says("op", Some("exit status: 1")))
    });
    let released = |w: &mut World| {
        w.view.ensemble.switchover = Node::Here(seen(request(Progress::Released), 0, Duration::ZERO));
    };
    case("R4", "racing", "AskHook", "handed over by a primary that knows of no hooks: asked now", {
        handed_over("db2").with(with_hook).with(released)
    });
    case("R4", "hook_failed", "", "handed over, and it refuses: the old primary takes the role back", {
        handed_over("db2").with(said("op", no())).with(released)
    });
    case("R4", "mysql_down", "Claim", "handed over, and it had agreed before", {
        handed_over("db2").with(said("op", Some(Ok(())))).with(released)
    });
    case("R17", "racing", "AskHook", "handed over, and its time is over: it races, and asks for that", {
        let late = handed_over("db2").with(said("op", Some(Ok(())))).with(released);
        late.lock(1, "db2", 9).lock(2, "db3", 9).with(|w| w.topology().handover.as_mut().unwrap().hold_ms = 1_000)
    });
}

#[test]
fn a_refusal_is_asked_for_again_after_a_while() {
    let mut world = voted().with(said("epoch 8", no())).with(|w| w.vote(2).priority = 0);
    assert_eq!(names(&world.step()), Vec::<String>::new());
    world.now = NOW + ASK_AGAIN;
    assert_eq!(names(&world.step()), ["AskHook"]);
}

#[test]
fn who_comes_back_while_all_refuse_has_its_turn_at_once() {
    let queue = |mut world: World, first: i64, order: &[&str]| {
        world.view.ensemble.locks.clear();
        (first..).zip(order).fold(world, |world, (sequence, name)| world.lock(sequence, name, 9))
    };
    let mut world = voted().with(said("epoch 8", no()));
    assert_eq!(names(&world.step()), ["Withdraw"]);
    world = queue(world, 2, &["db3", "db2"]);
    assert_eq!(world.step().row, "R9", "db3 leads");
    world = queue(world, 3, &["db2", "db3"]);
    assert_eq!(names(&world.step()), Vec::<String>::new(), "db3 refuses as well: db2 waits until it is asked again");
    world = queue(world, 3, &["db2", "db3", "db1"]);
    assert_eq!(names(&world.step()), ["Withdraw"]);
    world = queue(world, 6, &["db2", "db3", "db1"]);
    assert_eq!(names(&world.step()), Vec::<String>::new(), "db1 refuses as well: nobody steps back again for it");
}

#[test]
fn what_the_hook_says_of_a_planned_switch_is_published() {
    let mut world = replica().with(said("op", no()));
    assert_eq!(world.step().permission, Some(PermissionRecord::default()), "nobody asks for a switch");
    world.view.ensemble.switchover = Node::Here(seen(request(Progress::Requested), 0, Duration::ZERO));
    let refused = PermissionRecord { operation: "op".into(), refused: Some("exit status: 1".into()) };
    assert_eq!(world.step().permission, Some(refused));
    world.view.own.pre_promote = false;
    assert_eq!(world.step().permission, None);
}

/// Returns the hook call for one step, and asserts that it is not repeated.
fn told(story: &mut Story, world: &mut World) -> Option<Call> {
    let decision = world.step();
    let case = Case { view: &world.view, now: world.now };
    let call = story.note(&case, &decision);
    assert_eq!(story.note(&case, &decision), None, "told twice");
    call
}

/// Event, epoch, reason, old and new primary.
fn brief(call: Option<Call>) -> Option<(Event, u64, Reason, String, String)> {
    let name =
        |party: Option<mysql_ha_agent::core::hooks::events::Party>| party.map(|party| party.name).unwrap_or_default();
    call.map(|call| (call.event, call.epoch, call.reason, name(call.old), name(call.new)))
}

#[test]
fn a_primary_is_told_of_its_term_and_of_its_end() {
    let mut story = Story::default();
    let mut world = primary();
    let began = brief(told(&mut story, &mut world));
    assert_eq!(began, Some((Event::PostPromote, 7, Reason::Primary, String::new(), "db1".into())));
    // An agent restart does not rerun the hook.
    assert_eq!(told(&mut Story::new(story.term()), &mut world), None);
    // A fence undid the hook's work. The hook reruns once the server is writable again in the same epoch.
    world.view.server.fenced_at = Some(NOW);
    assert_eq!(told(&mut story, &mut world).map(|call| call.event), Some(Event::PostPromote));
    // Read-only under a valid lease is no demotion. It may be manual, or a switchover that can still roll back.
    world.facts().super_read_only = true;
    assert_eq!(told(&mut story, &mut world), None);
    // The lease is released to db2, which is not writable yet.
    world.view.held = None;
    world.view.ensemble.master = Node::Absent;
    world.topology().primary = None;
    world.topology().reason = Reason::Switchover;
    world.topology().handover = handed_over("db2").topology().handover.clone();
    let ended = brief(told(&mut story, &mut world));
    assert_eq!(ended, Some((Event::PostDemote, 7, Reason::Switchover, "db1".into(), "db2".into())));
    assert_eq!(story.term(), None);
}

#[test]
fn a_primary_whose_mysqld_is_gone_is_told_of_its_end() {
    let mut world = primary();
    let mut story = Story::new(Some(7));
    world.view.server.process = Process::Exited { at: NOW };
    assert_eq!(told(&mut story, &mut world), None, "its lease still holds");
    world.view.held = None;
    assert_eq!(
        told(&mut story, &mut world),
        None,
        "why it was given up stands in ZooKeeper, and has not been read yet"
    );
    let mut alone = world.clone();
    world.topology().primary = None;
    world.topology().reason = Reason::MysqlDown;
    let ended = brief(told(&mut story, &mut world));
    assert_eq!(ended, Some((Event::PostDemote, 7, Reason::MysqlDown, "db1".into(), String::new())));
    // Without ZooKeeper, the agent only knows that it lost the lease.
    alone.view.ensemble.session = Session::Lost { since: NOW };
    let ended = told(&mut Story::new(Some(7)), &mut alone).map(|call| (call.event, call.reason));
    assert_eq!(ended, Some((Event::PostDemote, Reason::LeaseLost)));
    // An unprobed server may still be writable.
    world.view.server.process = Process::Unknown;
    world.view.server.facts = None;
    assert_eq!(told(&mut Story::new(Some(7)), &mut world), None);
}

#[test]
fn the_new_primary_learns_who_was_before() {
    let mut story = Story::default();
    let mut world = primary();
    world.topology().primary = Some("db3".into());
    world.topology().epoch = 6;
    assert_eq!(told(&mut story, &mut world), None, "db3 is the primary");
    world = primary();
    world.topology().reason = Reason::AgentLost;
    let call = told(&mut story, &mut world).unwrap();
    assert_eq!(call.old.clone().map(|old| (old.name, old.address)), Some(("db3".into(), address("db3"))));
    let environment = call.environment("orders", "db1").map(|(name, value)| format!("{name}={value}"));
    assert_eq!(
        environment,
        [
            "MYSQL_HA_EVENT=post_promote",
            "MYSQL_HA_CLUSTER=orders",
            "MYSQL_HA_NAME=db1",
            "MYSQL_HA_EPOCH=7",
            "MYSQL_HA_REASON=agent_lost",
            "MYSQL_HA_OLD_PRIMARY=db3",
            "MYSQL_HA_OLD_PRIMARY_ADDRESS=db3:3306",
            "MYSQL_HA_NEW_PRIMARY=db1",
            "MYSQL_HA_NEW_PRIMARY_ADDRESS=db1:3306",
        ]
    );
}

/// One agent runs the hook once, and waits longer while a candidate is catching up.
#[test]
fn a_failover_that_comes_to_nothing_is_told_by_one_agent() {
    let lost = |me: &str| {
        vacant().with(|w| {
            w.view.own.name = me.into();
            let id = w.view.ensemble.agents[me].owner;
            w.view.ensemble.session = Session::Connected { since: Moment(0), granted: T, id };
            w.view.ensemble.agents.remove("db1");
            w.topology().members.get_mut("db1").unwrap().state = MemberState::Na;
        })
    };
    let after = |world: &mut World, story: &mut Story, length: Duration| {
        world.now = Moment(NOW.0) + length;
        told(story, world).map(|call| (call.event, call.new))
    };
    let (mut story, mut world) = (Story::default(), lost("db2"));
    assert_eq!(after(&mut world, &mut story, Duration::ZERO), None);
    assert_eq!(after(&mut world, &mut story, T - Duration::from_millis(1)), None);
    assert_eq!(after(&mut world, &mut story, T), Some((Event::FailoverFailed, None)));
    assert_eq!(after(&mut world, &mut story, T * 20), None);
    let (mut story, mut world) = (Story::default(), lost("db3"));
    assert_eq!(after(&mut world, &mut story, Duration::ZERO), None);
    assert_eq!(after(&mut world, &mut story, T * 20), None, "db2 is there, too");
    let (mut story, mut world) = (Story::default(), lost("db2"));
    world.view.ensemble.agents.get_mut("db3").unwrap().record.reason = Reason::CatchingUp;
    assert_eq!(after(&mut world, &mut story, Duration::ZERO), None);
    assert_eq!(after(&mut world, &mut story, T), None, "db3 gets on");
    assert!(after(&mut world, &mut story, T * 20).is_some());
}
