//! The `pre_promote` veto, and the timing and environment of the other hooks.

use std::time::Duration;

use fixtures::world::{
    NOW, T, World, address, asked, handed_over, names, primary, replica, request, seen, vacant, voted,
};
use mysql_ha_core::context::Context;
use mysql_ha_core::hooks::events::{Call, Event, HookTracker, UNFINISHED};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{MemberState, PrePromoteRecord, Progress, Stance};
use mysql_ha_core::model::results::{Answer, HookRun};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{Health, Process};
use mysql_ha_core::model::snapshot::{Node, Session};
use mysql_ha_core::model::time::Moment;

use super::scenarios::Add;

/// The delay before a candidate takes another turn in the election.
const ELECTION_TURN: Duration = Duration::from_secs(10);

fn with_hook(world: &mut World) {
    world.view.config.pre_promote = true;
}

/// Records that the hook ran for `occasion`, and its result if it has finished.
fn hook_ran(occasion: &str, answer: Option<Answer>) -> impl FnOnce(&mut World) {
    let asked = HookRun {
        occasion: occasion.into(),
        at: NOW,
        answer: answer.map(|answer| (answer, NOW)),
    };
    |world| {
        with_hook(world);
        world.view.server.actions.pre_promote = Some(asked);
    }
}

fn veto() -> Option<Answer> {
    Some(Err("exit status: 1".into()))
}

/// Sets the hook result that the switchover target has published.
fn target_reports(operation: &str, refused: Option<&str>) -> impl FnOnce(&mut World) {
    let record = PrePromoteRecord {
        operation: operation.into(),
        refused: refused.map(Into::into),
    };
    |world| world.view.snapshot.agents.get_mut("db2").unwrap().record.pre_promote = Some(record)
}

pub(crate) fn scenarios(case: Add<'_>) {
    case(
        Rule::AwaitHook,
        "racing",
        "RunHook",
        "leads with everything: asks its hook",
        voted().with(with_hook),
    );
    case(
        Rule::AwaitHook,
        "racing",
        "",
        "the hook has not answered",
        voted().with(hook_ran("epoch 8", None)),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the hook agrees",
        voted().with(hook_ran("epoch 8", Some(Ok(())))),
    );
    case(
        Rule::AwaitHook,
        "racing",
        "RunHook",
        "the hook approved another epoch",
        voted().with(hook_ran("epoch 7", Some(Ok(())))),
    );
    case(
        Rule::AwaitHook,
        "hook_failed",
        "Withdraw",
        "the hook refuses: another goes on",
        voted().with(hook_ran("epoch 8", veto())),
    );
    case(
        Rule::AwaitHook,
        "hook_failed",
        "",
        "the hook refuses, and no other candidate may lead",
        {
            voted()
                .with(hook_ran("epoch 8", veto()))
                .with(|w| w.vote(2).priority = 0)
        },
    );
    case(
        Rule::ApplyRelayLog,
        "catching_up",
        "WaitApplied RunHook",
        "the hook runs while the relay log is applied",
        {
            voted()
                .with(with_hook)
                .with(|w| w.facts().executed = fixtures::world::gtids(5))
        },
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the last writer reclaims its role: no hook runs",
        {
            voted().with(with_hook).with(|w| {
                w.topology().last_writer = Some("db2".into());
                w.lease().name = "db2".into();
            })
        },
    );
    case(
        Rule::SteadyReplica,
        "following",
        "FlushBinaryLog RunHook",
        "a switchover to this server: the hook runs while the primary is writable",
        {
            replica().with(with_hook).with(|w| {
                w.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, Duration::ZERO));
            })
        },
    );
    case(
        Rule::ValidateSwitchover,
        "switchover",
        "",
        "the target's hook has not answered",
        asked().with(target_reports("", None)),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "the target's hook refuses: nothing was touched",
        asked().with(target_reports("op", Some("exit status: 1"))),
    );
    let released = |w: &mut World| {
        w.view.snapshot.switchover = Node::Present(seen(request(Progress::Released), 0, Duration::ZERO));
    };
    case(
        Rule::AcceptHandover,
        "racing",
        "RunHook",
        "handed over by a primary that knows of no hooks: asked now",
        handed_over("db2").with(with_hook).with(released),
    );
    case(
        Rule::AcceptHandover,
        "hook_failed",
        "",
        "handed over, and it refuses: the old primary takes the role back",
        handed_over("db2").with(hook_ran("op", veto())).with(released),
    );
    case(
        Rule::AcceptHandover,
        "mysql_down",
        "Claim",
        "handed over, and it had agreed before",
        handed_over("db2").with(hook_ran("op", Some(Ok(())))).with(released),
    );
    case(
        Rule::AwaitHook,
        "racing",
        "RunHook",
        "handed over, and its time is over: it races, and asks for that",
        {
            let late = handed_over("db2").with(hook_ran("op", Some(Ok(())))).with(released);
            late.lock(1, "db2", 9)
                .lock(2, "db3", 9)
                .with(|w| w.topology().handover.as_mut().unwrap().hold_ms = 1_000)
        },
    );
}

#[test]
fn vetoed_hook_is_retried_after_a_delay() {
    let mut world = voted()
        .with(hook_ran("epoch 8", veto()))
        .with(|w| w.vote(2).priority = 0);
    assert_eq!(names(&world.step()), Vec::<String>::new());
    world.now = NOW + ELECTION_TURN;
    assert_eq!(names(&world.step()), ["RunHook"]);
}

#[test]
fn returning_candidate_runs_immediately_while_others_veto() {
    let queue = |mut world: World, first: i64, order: &[&str]| {
        world.view.snapshot.locks.clear();
        (first..)
            .zip(order)
            .fold(world, |world, (sequence, name)| world.lock(sequence, name, 9))
    };
    let mut world = voted().with(hook_ran("epoch 8", veto()));
    assert_eq!(names(&world.step()), ["Withdraw"]);
    world = queue(world, 2, &["db3", "db2"]);
    assert_eq!(world.step().rule, Rule::AwaitLeader, "db3 leads");
    world = queue(world, 3, &["db2", "db3"]);
    assert_eq!(
        names(&world.step()),
        Vec::<String>::new(),
        "db3 also refuses, so db2 waits for its next hook run"
    );
    world = queue(world, 3, &["db2", "db3", "db1"]);
    assert_eq!(names(&world.step()), ["Withdraw"]);
    world = queue(world, 6, &["db2", "db3", "db1"]);
    assert_eq!(
        names(&world.step()),
        Vec::<String>::new(),
        "db1 also refuses, so no candidate yields to it again"
    );
}

#[test]
fn switchover_hook_result_is_published() {
    let mut world = replica().with(hook_ran("op", veto()));
    assert_eq!(
        world.step().pre_promote_result,
        Some(PrePromoteRecord::default()),
        "no switchover is requested"
    );
    world.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, Duration::ZERO));
    let refused = PrePromoteRecord {
        operation: "op".into(),
        refused: Some("exit status: 1".into()),
    };
    assert_eq!(world.step().pre_promote_result, Some(refused));
    world.view.config.pre_promote = false;
    assert_eq!(world.step().pre_promote_result, None);
}

/// Returns the hook call for one step, and asserts that it is not repeated.
fn hook_call(tracker: &mut HookTracker, world: &mut World) -> Option<Call> {
    let decision = world.step();
    let ctx = Context {
        view: &world.view,
        now: world.now,
    };
    let call = tracker.observe(&ctx, &decision);
    assert_eq!(tracker.observe(&ctx, &decision), None, "the hook was called twice");
    call
}

/// Event, epoch, reason, old and new primary.
fn summary(call: Option<Call>) -> Option<(Event, u64, Reason, String, String)> {
    let name =
        |party: Option<mysql_ha_core::hooks::events::HookMember>| party.map(|party| party.name).unwrap_or_default();
    call.map(|call| (call.event, call.epoch, call.reason, name(call.old), name(call.new)))
}

#[test]
fn primary_runs_post_promote_and_post_demote() {
    let mut tracker = HookTracker::default();
    let mut world = primary();
    let began = summary(hook_call(&mut tracker, &mut world));
    assert_eq!(
        began,
        Some((Event::PostPromote, 7, Reason::Primary, String::new(), "db1".into()))
    );
    // An agent restart does not rerun the hook.
    assert_eq!(hook_call(&mut HookTracker::new(Some(7)), &mut world), None);
    // A fence undid the hook's work. The hook reruns once the server is writable again in the same epoch.
    world.view.server.fence_returned(Reason::LeaseLost, NOW);
    world.lift_fence(NOW);
    (world.facts().read_only, world.facts().super_read_only) = (false, false);
    assert_eq!(
        hook_call(&mut tracker, &mut world).map(|call| call.event),
        Some(Event::PostPromote)
    );
    // Read-only under a valid lease is no demotion. It may be manual, or a switchover that can still roll back.
    world.facts().super_read_only = true;
    assert_eq!(hook_call(&mut tracker, &mut world), None);
    // The lease is released to db2, which is not writable yet.
    world.view.lease = None;
    world.view.snapshot.master = Node::Absent;
    world.topology().primary = None;
    world.topology().reason = Reason::Switchover;
    world.topology().handover = handed_over("db2").topology().handover.clone();
    let mut claimed = world.clone();
    let ended = summary(hook_call(&mut tracker, &mut world));
    assert_eq!(
        ended,
        Some((Event::PostDemote, 7, Reason::Switchover, "db1".into(), "db2".into()))
    );
    // The hook may run only after db2's claim.
    claimed.view.snapshot.switchover = fixtures::world::asked().view.snapshot.switchover;
    (claimed.topology().epoch, claimed.topology().handover) = (8, None);
    let late = hook_call(&mut HookTracker::new(Some(7)), &mut claimed).and_then(|call| call.new);
    assert_eq!(late.map(|member| member.name), Some("db2".into()));
    // The term is over, so `post_demote` does not run again.
    assert_eq!(hook_call(&mut tracker, &mut claimed), None);
}

#[test]
fn post_demote_runs_when_mysqld_exits() {
    let mut world = primary();
    let mut tracker = HookTracker::new(Some(7));
    world.view.server.process = Process::Exited { at: NOW };
    assert_eq!(hook_call(&mut tracker, &mut world), None, "the lease is still valid");
    world.view.lease = None;
    assert_eq!(
        hook_call(&mut tracker, &mut world),
        None,
        "the reason for stepping down has not been read from ZooKeeper yet"
    );
    let mut alone = world.clone();
    world.topology().primary = None;
    world.topology().reason = Reason::MysqlDown;
    let ended = summary(hook_call(&mut tracker, &mut world));
    assert_eq!(
        ended,
        Some((Event::PostDemote, 7, Reason::MysqlDown, "db1".into(), String::new()))
    );
    // Without ZooKeeper, the agent only knows that it lost the lease.
    alone.view.snapshot.session = Session::Lost { since: NOW };
    let ended = hook_call(&mut HookTracker::new(Some(7)), &mut alone).map(|call| (call.event, call.reason));
    assert_eq!(ended, Some((Event::PostDemote, Reason::LeaseLost)));
    // An unprobed server may still be writable.
    world.view.server.process = Process::Unknown;
    world.view.server.facts = None;
    world.view.server.health = Health::default();
    assert_eq!(hook_call(&mut HookTracker::new(Some(7)), &mut world), None);
    // It has died before this agent started, which had not finished `post_promote` either.
    world.view.server.health = Health::Unreachable { why: "refused".into() };
    let ended = hook_call(&mut HookTracker::new(Some(UNFINISHED)), &mut world);
    assert_eq!(ended.map(|call| call.event), Some(Event::PostDemote));
}

#[test]
fn post_promote_runs_again_if_mysqld_has_stopped_while_no_agent_ran() {
    let mut tracker = HookTracker::new(Some(7));
    let mut restarted = primary().with(|w| w.facts().super_read_only = true);
    assert_eq!(hook_call(&mut tracker, &mut restarted), None);

    let call = hook_call(&mut tracker, &mut primary());
    assert_eq!(call.map(|call| call.event), Some(Event::PostPromote));
}

#[test]
fn post_promote_gets_the_old_primary() {
    let mut tracker = HookTracker::default();
    let mut world = primary();
    world.topology().primary = Some("db3".into());
    world.topology().epoch = 6;
    assert_eq!(hook_call(&mut tracker, &mut world), None, "db3 is the primary");
    world = primary();
    world.topology().reason = Reason::AgentLost;
    let call = hook_call(&mut tracker, &mut world).unwrap();
    assert_eq!(
        call.old.clone().map(|old| (old.name, old.address)),
        Some(("db3".into(), address("db3")))
    );
    let environment = call
        .environment("orders", "db1")
        .map(|(name, value)| format!("{name}={value}"));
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
fn failover_failed_runs_on_one_agent() {
    let lost = |me: &str| {
        vacant().with(|w| {
            w.view.config.name = me.into();
            let id = w.view.snapshot.agents[me].owner;
            w.view.snapshot.session = Session::Connected {
                since: Moment(0),
                granted: T,
                id,
            };
            w.view.snapshot.agents.remove("db1");
            w.topology().members.get_mut("db1").unwrap().state = MemberState::Na;
        })
    };
    let after = |world: &mut World, tracker: &mut HookTracker, length: Duration| {
        world.now = Moment(NOW.0) + length;
        hook_call(tracker, world).map(|call| (call.event, call.new))
    };
    let (mut tracker, mut world) = (HookTracker::default(), lost("db2"));
    assert_eq!(after(&mut world, &mut tracker, Duration::ZERO), None);
    assert_eq!(after(&mut world, &mut tracker, T - Duration::from_millis(1)), None);
    assert_eq!(after(&mut world, &mut tracker, T), Some((Event::FailoverFailed, None)));
    assert_eq!(after(&mut world, &mut tracker, T * 20), None);
    let (mut tracker, mut world) = (HookTracker::default(), lost("db3"));
    assert_eq!(after(&mut world, &mut tracker, Duration::ZERO), None);
    assert_eq!(after(&mut world, &mut tracker, T * 20), None, "db2 is also a candidate");
    let (mut tracker, mut world) = (HookTracker::default(), lost("db2"));
    let leader = &mut world.view.snapshot.agents.get_mut("db3").unwrap().record;
    (leader.reason, leader.stance) = (Reason::Electing, Some(Stance::AwaitsHook));
    assert_eq!(after(&mut world, &mut tracker, Duration::ZERO), None);
    assert_eq!(
        after(&mut world, &mut tracker, T),
        None,
        "pre_promote still runs on db3"
    );
    let (mut tracker, mut world) = (HookTracker::default(), lost("db2"));
    world.view.snapshot.agents.get_mut("db3").unwrap().record.reason = Reason::CatchingUp;
    assert_eq!(after(&mut world, &mut tracker, Duration::ZERO), None);
    assert_eq!(after(&mut world, &mut tracker, T), None, "db3 is making progress");
    assert!(after(&mut world, &mut tracker, T * 20).is_some());
}
