//! Tests the failsafe's decisions, and what happens without each of its rules (`docs/internals/protocol.md#failsafe`).

use std::time::Duration;

use fixtures::world::{
    NOW, T, VERSION, World, beat_at, gtids, master, names, primary, promoted_after, replica, request, seen, uuid,
    vacant, voted, write,
};
use mysql_ha_core::model::action::{Action, MysqlAction, MysqlKind, Op, Path, Record};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::records::{DurabilityMode, Lease, Mode, Progress, Stance, SwitchoverRequest, Topology};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::Heartbeat;
use mysql_ha_core::model::snapshot::{Node, Session};
use mysql_ha_core::model::time::Moment;

use super::details::wait_after_claim;
use super::scenarios::Add;

const P: Duration = Duration::from_secs(4);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Enables the failsafe and records a 4 s window in the lease.
fn with_failsafe(mut world: World) -> World {
    world.lease().failsafe_window_ms = 4000;
    world.view.config.failsafe = true;
    if let Some(lease) = &mut world.view.lease {
        lease.failsafe_window = P;
    }
    world
}

/// db1's lease expired 30 s ago in a ZooKeeper outage. Its last acknowledged heartbeat was sent a second ago.
pub(crate) fn outage() -> World {
    with_failsafe(primary()).with(|w| {
        w.local_lease().until = NOW - T * 3;
        w.view.snapshot.session = Session::Lost { since: NOW - T * 4 };
        w.view.snapshot.complete = false;
        w.view.server.heartbeat = Some(beat_at(NOW - ms(1000)));
    })
}

/// After the outage, db1 has a new session. `master` expired with the old one.
fn back() -> World {
    outage().with(|w| {
        w.view.snapshot.session = Session::Connected {
            since: NOW,
            granted: T,
            id: 1,
        };
        w.view.snapshot.complete = true;
        w.view.snapshot.master = Node::Absent;
    })
}

fn beat(world: &mut World) -> &mut Heartbeat {
    world.view.server.heartbeat.as_mut().unwrap()
}

/// db2's view: db1 has not renewed for `age`, but `master` still exists.
fn unrenewed(age: Duration) -> World {
    with_failsafe(replica()).with(|w| first_seen(w, NOW - age))
}

fn first_seen(world: &mut World, at: Moment) {
    if let Node::Present(lease) = &mut world.view.snapshot.lease {
        lease.first_seen = at;
    }
}

/// db1's session has expired without a lease release. db2's IO thread still runs.
fn cut_off() -> World {
    with_failsafe(vacant()).with(|w| {
        w.lease().released = false;
        w.channel().io = IoThread::Yes;
        first_seen(w, NOW - T);
    })
}

fn no_answer(world: &mut World, kind: MysqlKind, at: Moment) {
    world.failed(kind, "no answer", at, true);
}

/// Lets db2's received set grow at `at`. Its snapshot was incomplete then, so that no role has decided anything.
fn grew(world: &mut World, at: Moment) {
    for (at, received) in [(at - ms(1), 8), (at, 9)] {
        world.step_at(at, |past| {
            past.view.snapshot.complete = false;
            past.facts().executed = gtids(received);
            past.channel().retrieved = gtids(received);
        });
    }
}

/// A false alarm makes the replica wait for a longer silence. A real failover must not.
#[test]
fn only_the_checked_primarys_writes_show_a_false_alarm() {
    for (epoch, expected) in [(7, &[][..]), (8, &["StopIo"][..])] {
        let mut world = unrenewed(ms(6000));
        world.assert_step(&["Reach"]);
        no_answer(&mut world, MysqlKind::Reach, NOW + ms(300));

        world.topology().epoch = epoch;
        world.lease().epoch = epoch;
        if let Node::Present(master) = &mut world.view.snapshot.master {
            master.record.epoch = epoch;
        }
        let mut receive = |after: u64, last: u64| {
            world.wait(ms(after));
            first_seen(&mut world, NOW + ms(500));
            world.facts().executed = gtids(last);
            world.channel().retrieved = gtids(last);
            world.step();
        };
        receive(500, 100);
        receive(4500, 101);

        world.wait(ms(1500));
        world.assert_step(&["Reach"]);
        world.wait(ms(300));
        let failed_at = world.now;
        no_answer(&mut world, MysqlKind::Reach, failed_at);
        world.assert_step(expected);
    }
}

pub(crate) fn scenarios(case: Add<'_>) {
    entered_at(case);
    zookeeper_is_back(case);
    the_others(case);
}

fn entered_at(case: Add<'_>) {
    case(
        Rule::AwaitZookeeper,
        "failsafe",
        "",
        "no ZooKeeper, a lease long over, an acknowledged heartbeat",
        outage(),
    );
    // The limit is 4 s minus the drift and the fencing budget.
    let at = |age: u64| outage().with(move |w| beat(w).sent = NOW - ms(age));
    case(
        Rule::AwaitZookeeper,
        "failsafe",
        "",
        "just before the proof ends",
        at(2919),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "the proof ends: it counts from the heartbeat's sending",
        at(2920),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "no heartbeat",
        outage().with(|w| w.view.server.heartbeat = None),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "degraded",
        outage().with(|w| w.topology().durability.degraded = true),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "async",
        outage().with(|w| w.topology().durability.mode = DurabilityMode::Async),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "empty sync set",
        outage().with(|w| w.topology().durability.sync.clear()),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "failover.failsafe: false",
        outage().with(|w| w.view.config.failsafe = false),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "no acknowledgement within the failsafe window",
        outage().with(|w| w.local_lease().failsafe_window = Duration::ZERO),
    );
    let unproven = outage().with(|w| beat(w).acknowledged_by = None);
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "the heartbeat returned, perhaps unacknowledged",
        unproven,
    );
    let fewer = outage().with(|w| w.topology().durability.sync_replicas = 2);
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "acknowledged by fewer than are recorded",
        fewer,
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "a heartbeat of an earlier epoch",
        outage().with(|w| beat(w).epoch = 6),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "another epoch has begun",
        outage().with(|w| w.topology().epoch = 8),
    );
    let foreign = outage().with(|w| w.view.snapshot.master = Node::Present(seen(master("db2", 7), 2, T)));
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "another holds master",
        foreign,
    );
    let inherited = outage().with(|w| w.local_lease().inherited = true);
    assert!(
        !inherited.clone().step().want_writes_enabled,
        "an inherited lease must not let a later claim skip its wait"
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "a restarted agent knows of no proof",
        inherited,
    );
    let new_session = back().with(|w| {
        w.topology().epoch = 8;
        w.view.config.managed = false;
        w.view.snapshot.agents.remove("db1");
    });
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "the next epoch, read in a session in which our name is not taken",
        new_session,
    );
    let lost = |w: &mut World| {
        w.view.config.managed = false;
        w.view.lease = None;
        w.view.snapshot.complete = false;
    };
    case(
        Rule::WritableWithoutLease,
        "writable_without_lease",
        "Fence",
        "the lease is found lost, and ZooKeeper is lost before anything is read",
        outage().with(|w| drop(w.step())).with(lost),
    );
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "the same without ever having held one: perhaps a second agent",
        outage().with(lost),
    );
    let read_only = outage().with(|w| w.facts().super_read_only = true);
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "read-only, once come, is not undone by a proof",
        read_only,
    );
}

fn zookeeper_is_back(case: Add<'_>) {
    case(
        Rule::ResumeAfterFailsafe,
        "failsafe",
        "RecreateMaster",
        "back, without master",
        back(),
    );
    let old = back().with(|w| w.view.snapshot.master = Node::Present(seen(master("db1", 7), 99, T)));
    case(
        Rule::ResumeAfterFailsafe,
        "failsafe",
        "RecreateMaster",
        "back, with the node of our last session",
        old.clone(),
    );
    let unnamed = back().with(|w| w.topology().primary = None);
    case(
        Rule::ResumeAfterFailsafe,
        "failsafe",
        "RecreateMaster",
        "reconnected, and the others have cleared the primary",
        unnamed,
    );
    let holds = old.with(|w| {
        w.local_lease().until = NOW + ms(5000);
        first_seen(w, NOW - ms(4000));
    });
    case(
        Rule::ResumeAfterRestart,
        "agent_restarted",
        "TakeOver",
        "the session alone was lost: topology stays as it is",
        holds,
    );
    let released = back().with(|w| w.lease().released = true);
    case(
        Rule::StopIoThread,
        "primary",
        "Fence",
        "a released lease is not reclaimed",
        released.with(|w| w.topology().primary = None),
    );
    // The session survived, so `master` still exists. Nothing is published until the lease is renewed.
    let resumed = outage().with(|w| {
        w.view.snapshot.session = Session::Connected {
            since: NOW,
            granted: T,
            id: 1,
        };
        w.view.snapshot.complete = true;
        w.agent("db3").healthy = false;
    });
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "its session is alive: a failing member is not recorded yet",
        resumed.clone(),
    );
    let renewed = resumed.with(|w| {
        w.step();
        w.local_lease().until = NOW + ms(9000);
    });
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members Incident",
        "renewed: the outage is written down",
        renewed,
    );
    let offline = with_failsafe(primary()).with(|w| {
        w.facts().super_read_only = true;
        w.facts().offline_mode = true;
    });
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "fenced over the network and back in time: not attributed to an operator",
        offline,
    );
}

fn the_others(case: Add<'_>) {
    let back_since = |since: u64, growth: Option<Moment>| {
        cut_off().with(move |w| {
            w.topology().primary = Some("db1".into());
            w.view.snapshot.session = Session::Connected {
                since: NOW - ms(since),
                granted: T,
                id: 2,
            };
            first_seen(w, NOW - T * 6);
            if let Some(at) = growth {
                grew(w, at);
            }
        })
    };
    let wrote = Some(NOW - ms(800));
    case(
        Rule::AwaitRenewal,
        "settling",
        "",
        "ZooKeeper is back: 1 s + 2 × 1.2 s for the primary",
        back_since(3300, None),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "and no more",
        back_since(3400, None),
    );
    case(
        Rule::AwaitRenewal,
        "settling",
        "",
        "the primary keeps sending: it gets the full lease TTL",
        back_since(9900, wrote),
    );
    case(
        Rule::AwaitPreVotes,
        "settling",
        "",
        "after the lease TTL: db3 is registered, but may have lost ZooKeeper too",
        back_since(10_000, wrote),
    );
    let pre_voted = || back_since(10_000, wrote).with(|w| w.publishes_stance("db3", Stance::ReadyToVote));
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "db3 has pre-voted",
        pre_voted(),
    );
    case(
        Rule::AwaitPreVotes,
        "settling",
        "",
        "db3 has pre-voted, but cannot vote",
        pre_voted().with(|w| w.agent("db3").healthy = false),
    );
    let manual = || pre_voted().with(|w| w.view.config.mode = Mode::Manual);
    case(
        Rule::AwaitPreVotes,
        "settling",
        "",
        "db3 has pre-voted, but this server is not promoted automatically",
        manual(),
    );
    case(
        Rule::AwaitPreVotes,
        "settling",
        "",
        "db3 has pre-voted, but this server has priority 0",
        pre_voted().with(|w| w.view.snapshot.agents.get_mut("db2").unwrap().record.priority = 0),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "db3 has pre-voted, and the replicas run a newer MySQL than the primary, whose record remains",
        pre_voted().with(|w| {
            let primary_record = replica().view.snapshot.agents["db1"].clone();
            w.view.snapshot.agents.insert("db1".into(), primary_record);
            w.agent("db2").version = "10.0.1".into();
            w.agent("db3").version = "10.0.1".into();
        }),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "db3 has pre-voted, and an operator asks for a promotion",
        manual().with(|w| {
            let promotion = SwitchoverRequest {
                after_loss: true,
                ..request(Progress::Requested)
            };
            w.view.snapshot.switchover = Node::Present(seen(promotion, 0, Duration::ZERO));
        }),
    );
    case(
        Rule::AwaitPreVotes,
        "settling",
        "",
        "a stall that the failsafe survives",
        back_since(10_000, Some(NOW - P)),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "a longer stall",
        back_since(10_000, Some(NOW - P - ms(1))),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "a degraded primary has no failsafe",
        back_since(10_000, wrote).with(|w| w.topology().durability.degraded = true),
    );
    let not_a_voter = || back_since(10_000, None).with(|w| w.agent("db2").healthy = false);
    case(
        Rule::AwaitPreVotes,
        "settling",
        "",
        "silence on a server that cannot vote: db3 decides",
        not_a_voter(),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "no member can vote",
        not_a_voter().with(|w| w.agent("db3").healthy = false),
    );
    let short_lease = |w: &mut World| {
        w.lease().ttl_ms = 4000;
        first_seen(w, NOW - ms(4100));
    };
    case(
        Rule::AwaitRenewal,
        "settling",
        "",
        "the primary wrote until the end of its lease, which is shorter than ours",
        back_since(100, wrote).with(short_lease),
    );

    case(
        Rule::FenceBeforeVoting,
        "agent_lost",
        "FenceRemote",
        "the old primary is fenced before the IO thread stops",
        cut_off(),
    );
    let asked = || {
        cut_off().with(|w| {
            w.step();
            w.now = NOW + ms(50);
        })
    };
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "the old primary could not be fenced",
        asked().with(|w| no_answer(w, MysqlKind::FenceRemote, NOW + ms(40))),
    );
    case(
        Rule::FenceBeforeVoting,
        "agent_lost",
        "FenceRemote",
        "no answer yet",
        asked(),
    );
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "none at all",
        asked().with(|w| w.now = NOW + ms(900)),
    );
    let plain = cut_off().with(|w| w.lease().failsafe_window_ms = 0);
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "without a failsafe it has fenced itself by then",
        plain,
    );

    case(
        Rule::SteadyReplica,
        "following",
        "",
        "unrenewed, not for long enough",
        unrenewed(ms(5699)),
    );
    case(
        Rule::ProbePrimary,
        "following",
        "Reach",
        "lease TTL minus the failsafe window and one check",
        unrenewed(ms(5700)),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the same without a failsafe",
        unrenewed(ms(5700)).with(|w| w.lease().failsafe_window_ms = 0),
    );
    // `growth` is the time since the last transaction arrived.
    let after_check = |growth: u64, silent: bool| {
        unrenewed(ms(6000)).with(move |w| {
            grew(w, NOW + ms(500) - ms(growth));
            w.step();
            w.now = NOW + ms(500);
            match silent {
                true => no_answer(w, MysqlKind::Reach, w.now),
                false => w.succeeded(MysqlKind::Reach, w.now),
            }
        })
    };
    case(
        Rule::ProbePrimary,
        "frozen_early",
        "StopIo",
        "its server does not answer",
        after_check(1000, true),
    );
    case(
        Rule::ProbePrimary,
        "following",
        "",
        "a lost packet is no silence while something comes",
        after_check(999, true),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the primary's server answers: the IO thread keeps running",
        after_check(5000, false),
    );
    let again = after_check(5000, false).with(|w| w.now = NOW + ms(1000));
    case(Rule::ProbePrimary, "following", "Reach", "and is checked again", again);
    let io_stopped = after_check(1000, true).with(|w| {
        w.step();
        w.channel().io = IoThread::No;
    });
    case(
        Rule::ProbePrimary,
        "frozen_early",
        "",
        "the IO thread stays stopped",
        io_stopped.clone(),
    );
    let renewed = io_stopped.clone().with(|w| {
        if let Node::Present(lease) = &mut w.view.snapshot.lease {
            (lease.version, lease.first_seen) = (VERSION + 1, w.now);
        }
    });
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "the lease is renewed after all: replication resumes",
        renewed,
    );
    let seen_later = |sent: u64| {
        io_stopped.clone().with(move |w| {
            if let Node::Present(lease) = &mut w.view.snapshot.lease {
                (lease.version, lease.first_seen) = (VERSION + 1, w.now - ms(sent));
            }
        })
    };
    case(
        Rule::ProbePrimary,
        "frozen_early",
        "",
        "a renewal of before, seen after a break, changes nothing",
        seen_later(5700),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "one that is younger does",
        seen_later(5699),
    );
    let blind = |w: &mut World| {
        w.view.snapshot.session = Session::Lost { since: w.now };
        w.view.snapshot.complete = false;
    };
    case(
        Rule::ProbePrimaryWithoutSession,
        "following",
        "Reach",
        "the same as it loses ZooKeeper too",
        unrenewed(ms(5700)).with(blind),
    );
    case(
        Rule::ProbePrimaryWithoutSession,
        "following",
        "Reach",
        "one failed check is not enough",
        after_check(5000, true).with(blind),
    );
    let twice = |growth: u64| {
        after_check(growth - 400, true).with(blind).with(move |w| {
            w.step();
            w.now = NOW + ms(900);
            no_answer(w, MysqlKind::Reach, w.now);
        })
    };
    case(
        Rule::ProbePrimaryWithoutSession,
        "following",
        "",
        "two, while something came lately",
        twice(1999),
    );
    case(
        Rule::ProbePrimaryWithoutSession,
        "frozen_early",
        "StopIo",
        "two, and nothing for two heartbeats",
        twice(2000),
    );
    // Reconnected. The last renewal predates the disconnect.
    let broken_off = |w: &mut World| {
        if let Session::Connected { since, .. } = &mut w.view.snapshot.session {
            *since = NOW;
        }
    };
    case(
        Rule::ProbePrimary,
        "following",
        "Reach",
        "after a gap, one check is not enough",
        after_check(5000, true).with(broken_off),
    );
    let checked_twice = after_check(5000, true).with(broken_off).with(|w| {
        w.step();
        w.now = NOW + ms(900);
        no_answer(w, MysqlKind::Reach, w.now);
    });
    case(Rule::ProbePrimary, "frozen_early", "StopIo", "two are", checked_twice);
    let stopped = twice(2000).with(|w| {
        w.step();
        w.channel().io = IoThread::No;
    });
    case(
        Rule::ProbePrimaryWithoutSession,
        "frozen_early",
        "",
        "the IO thread stays stopped",
        stopped.clone(),
    );
    case(
        Rule::ProbePrimaryWithoutSession,
        "frozen_early",
        "Reach",
        "the next check follows the stop at once",
        {
            twice(2000).with(|w| {
                w.now = w.now + ms(1);
                w.step();
                w.channel().io = IoThread::No;
            })
        },
    );
    let over = |w: &mut World| {
        w.now = NOW + ms(4000);
        w.view.server.actions = Default::default();
    };
    case(
        Rule::ProbePrimaryWithoutSession,
        "frozen_early",
        "Reach",
        "and keeps checking after the lease expires",
        stopped.clone().with(over),
    );
    let back = stopped.with(over).with(|w| {
        w.step();
        w.now = w.now + ms(100);
        w.succeeded(MysqlKind::Reach, w.now);
    });
    case(
        Rule::ProbePrimaryWithoutSession,
        "following",
        "Replicate",
        "the primary answers again: replicates, with or without ZooKeeper",
        back,
    );
    case(
        Rule::ProbePrimaryWithoutSession,
        "frozen_early",
        "",
        "stopped during a session: waits for a new session",
        io_stopped.clone().with(blind),
    );
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "it does not begin then",
        unrenewed(ms(10_000)).with(blind),
    );
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "nor before it is old",
        unrenewed(ms(5699)).with(blind),
    );
    let not_yet = |w: &mut World| w.view.config.instance = "another".into();
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "nor before its name is taken",
        unrenewed(ms(6000)).with(blind).with(not_yet),
    );
    let cooling = unrenewed(ms(6000)).with(|w| {
        w.restart_with(|files| {
            let writable = files.writable_epoch.as_mut().unwrap();
            (writable.failover, writable.at) = (true, NOW);
        });
    });
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "no IO thread stops before a candidate may lead",
        cooling,
    );

    // The old lease has expired, but the failsafe window has not.
    let waiting = promoted_after(|w| {
        (w.lease().released, w.lease().failsafe_window_ms) = (false, 4000);
        first_seen(w, NOW - T - ms(1));
        (w.vote(1).io_thread_stopped_ms, w.vote(2).io_thread_stopped_ms) = (1000, 1000);
    });
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "waits for the failsafe window, and requests the proof that ends the wait",
        waiting.clone(),
    );
    let proven = |begun| {
        waiting
            .clone()
            .with(move |w| w.view.server.actions.fenced_remote = Some((uuid("db3"), begun)))
    };
    case(
        Rule::EnableWrites,
        "opening",
        "",
        "proven read-only, begun after its lease was over",
        proven(NOW),
    );
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "started earlier: writes may have been enabled again",
        proven(NOW - ms(2)),
    );
    let foreign = waiting
        .clone()
        .with(|w| w.view.server.actions.fenced_remote = Some((uuid("db2"), NOW)));
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "another server than the last writer's",
        foreign,
    );
}

fn lease_of(ops: &[Op]) -> &Lease {
    let found = ops.iter().find_map(|op| match op {
        Op::Set(Path::Lease, Record::Lease(lease), VERSION) => Some(lease),
        _ => None,
    });
    found.expect("a lease write at the observed version")
}

fn topology_of(ops: &[Op]) -> &Topology {
    let found = ops.iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(topology), VERSION) => Some(topology),
        _ => None,
    });
    found.expect("a topology operation at the observed version")
}

#[test]
fn reclaiming_master_checks_and_rewrites_the_topology() {
    let decision = back().with(|w| w.topology().primary = None).step();
    let ops = &write(&decision).ops;
    let topology = topology_of(ops);
    assert_eq!(
        (topology.epoch, topology.primary.as_deref()),
        (7, Some("db1")),
        "the epoch must not change"
    );
    assert_eq!(topology.durability.sync, ["db2", "db3"], "the sync set must not change");
    assert!(lease_of(ops).writes_enabled && lease_of(ops).sequence == 4);
    assert!(ops.iter().any(|op| matches!(op, Op::Create(Path::Master, _))));
}

/// Returns how long db2 waits after its claim.
fn waits(change: impl FnOnce(&mut World)) -> Duration {
    let mut world = with_failsafe(voted()).with(|w| {
        w.lease().released = false;
        first_seen(w, NOW - T);
    });
    change(&mut world);
    let claim = world.step();
    wait_after_claim(world, &claim)
}

#[test]
fn winner_waits_the_failsafe_window_after_its_quorum_stopped() {
    assert_eq!(waits(|_| {}), P, "without stop times, the full window applies");
    let since = |w: &mut World, db2, db3| (w.vote(1).io_thread_stopped_ms, w.vote(2).io_thread_stopped_ms) = (db2, db3);
    assert_eq!(waits(|w| since(w, 6000, 3000)), ms(1000), "the latest stop counts");
    assert_eq!(waits(|w| since(w, 6000, 4000)), Duration::ZERO);
    assert_eq!(waits(|w| w.lease().released = true), Duration::ZERO, "released");
    assert_eq!(
        waits(|w| w.lease().failsafe_window_ms = 0),
        Duration::ZERO,
        "no failsafe"
    );
    let last_writer = waits(|w| *w = w.clone().lock(3, "db1", 9));
    assert_eq!(
        last_writer,
        Duration::ZERO,
        "the last writer has voted, so it is read-only"
    );
    let outside = waits(|w| {
        w.topology().durability.sync = vec!["db2".into()];
        w.vote(1).io_thread_stopped_ms = 6000;
    });
    assert_eq!(
        outside,
        Duration::ZERO,
        "a server outside the sync set has acknowledged nothing"
    );
}

#[test]
fn forced_promotion_without_quorum_waits_the_window_after_notice() {
    let forced = waits(|w| {
        w.view.snapshot.locks.remove(&2);
        w.view.snapshot.agents.remove("db3");
        w.vote(1).io_thread_stopped_ms = 6000;
        let forced_request = SwitchoverRequest {
            after_loss: true,
            force: true,
            ..request(Progress::Requested)
        };
        w.view.snapshot.switchover = Node::Present(seen(forced_request, 0, Duration::ZERO));
    });
    assert_eq!(
        forced,
        P + ms(2 * 1200),
        "a forced promotion also waits for the others to notice"
    );
}

#[test]
fn valid_lease_is_still_awaited() {
    let rest = waits(|w| {
        (w.vote(1).io_thread_stopped_ms, w.vote(2).io_thread_stopped_ms) = (6000, 6000);
        first_seen(w, NOW - ms(9000));
    });
    assert_eq!(rest, ms(1000));
}

#[test]
fn claim_keeps_the_larger_window_until_writes_are_enabled() {
    let mut world = with_failsafe(voted()).with(|w| {
        w.lease().released = false;
        w.view.config.failsafe = false;
        first_seen(w, NOW - T);
    });
    assert_eq!(
        lease_of(&write(&world.step()).ops).failsafe_window_ms,
        4000,
        "the next winner must wait for the old primary too"
    );
    world.lease().released = true;
    assert_eq!(lease_of(&write(&world.step()).ops).failsafe_window_ms, 0);
}

/// The probe time in ms, the IO thread's state, and the last completed action with its time.
type Reading = (u64, IoThread, Option<(MysqlKind, u64)>);

/// Returns since when db2's IO thread counts as stopped, given these probes.
fn io_stopped_since(readings: &[Reading]) -> Option<Moment> {
    let mut world = cut_off().with(|w| w.topology().primary = Some("db1".into()));
    for (at, io, done) in readings {
        world.now = NOW + ms(*at);
        world.view.server.facts.as_mut().unwrap().1 = world.now;
        world.channel().io = *io;
        if let Some((kind, at)) = done {
            world.succeeded(*kind, NOW + ms(*at));
        }
        world.step();
    }
    stopped_since(&world)
}

/// Returns since when db2's IO thread is stopped according to the vote that it would cast a second from now.
fn stopped_since(world: &World) -> Option<Moment> {
    let mut voter = world.clone();
    voter.view.snapshot = vacant().view.snapshot;
    voter.wait(ms(1000));
    let stopped_for = write(&voter.step()).ops.iter().find_map(|op| match op {
        Op::Create(Path::NewLock, Record::Vote(vote)) => Some(ms(vote.io_thread_stopped_ms)),
        _ => None,
    });
    let stopped_for = stopped_for.expect("a vote");
    (!stopped_for.is_zero()).then(|| voter.now - stopped_for)
}

#[test]
fn stop_time_counts_only_after_every_possible_io_thread_start() {
    use IoThread::{No, Yes};
    let stop = |at| Some((MysqlKind::StopIo, at));
    let at = |at| Some(NOW + ms(at));
    assert_eq!(
        io_stopped_since(&[(0, Yes, None), (10, No, None)]),
        None,
        "the IO thread was not stopped by the agent"
    );
    assert_eq!(io_stopped_since(&[(0, Yes, None), (10, No, stop(5))]), at(5));
    assert_eq!(
        io_stopped_since(&[(0, Yes, None), (10, No, stop(5)), (90, No, stop(80))]),
        at(5),
        "the first stop counts"
    );
    assert_eq!(
        io_stopped_since(&[(0, Yes, None), (10, No, stop(5)), (20, Yes, stop(5)), (30, No, stop(5))]),
        None
    );
    assert_eq!(
        io_stopped_since(&[(0, Yes, None), (10, Yes, stop(10)), (20, No, stop(30))]),
        at(30),
        "a restart of the IO thread resets the time"
    );
}

#[test]
fn stop_time_resets_before_an_action_that_may_start_the_io_thread() {
    let mut world = replica().with(|w| {
        w.channel().io = IoThread::No;
        w.succeeded(MysqlKind::StopIo, NOW - T);
    });
    assert_eq!(stopped_since(&world), Some(NOW - T));
    let decision = world.step();
    assert!(
        matches!(names(&decision).as_slice(), [only] if only == "Replicate"),
        "{decision:?}"
    );
    assert_eq!(stopped_since(&world), None);
    for (stop, expected) in [(NOW, None), (NOW + ms(1), Some(NOW + ms(1)))] {
        world.succeeded(MysqlKind::StopIo, stop);
        assert_eq!(
            stopped_since(&world),
            expected,
            "only a stop after that decision counts"
        );
    }
}

#[test]
fn new_incarnation_needs_its_own_io_thread_stop() {
    let mut world = cut_off().with(|w| {
        w.channel().io = IoThread::No;
        w.succeeded(MysqlKind::StopIo, NOW - T);
    });
    world.step();
    assert_eq!(stopped_since(&world), Some(NOW - T));
    world.facts().incarnation = "db2/2".into();
    world.step();
    assert_eq!(stopped_since(&world), None);
}

#[test]
fn old_primary_is_fenced_while_replicas_still_acknowledge() {
    let decision = cut_off().step();
    let gentle = decision.outcome.actions.iter().any(|action| {
        matches!(
            action,
            mysql_ha_core::model::action::Action::Mysql(MysqlAction::FenceRemote { acknowledged: true, .. })
        )
    });
    assert!(gentle, "{decision:?}");
}

/// With a 4 s lease and a 3.07 s failsafe window, probing starts 630 ms after each renewal. Renewals are 1 s apart.
#[test]
fn probing_the_primary_is_reported_only_when_its_renewal_is_overdue() {
    let at_age = |age| {
        unrenewed(ms(age)).with(|w| {
            w.lease().ttl_ms = 4000;
            w.lease().failsafe_window_ms = 3070;
        })
    };
    let mut reported = mysql_ha_core::decision::Reported::default();
    // A renewal is overdue after renew_interval + op_timeout = 2.2 s.
    for (age, rule, is_reported) in [
        (0, Rule::SteadyReplica, true),
        (700, Rule::ProbePrimary, false),
        (0, Rule::SteadyReplica, false),
        (2200, Rule::ProbePrimary, false),
        (2201, Rule::ProbePrimary, true),
        (0, Rule::SteadyReplica, true),
    ] {
        let decision = at_age(age).step();
        assert_eq!(
            (decision.rule, reported.update(&decision)),
            (rule, is_reported),
            "{age} ms"
        );
        assert_eq!(
            names(&decision) == ["Reach"],
            rule == Rule::ProbePrimary,
            "{decision:?}"
        );
        assert_eq!(
            decision.outcome.detail.to_string().contains("lease"),
            age > 2200,
            "{decision:?}"
        );
    }
}

#[test]
fn a_greeting_is_required_once_a_connected_agent_misses_a_renewal() {
    let requires_greeting = |connected_for: u64| {
        let mut world = unrenewed(ms(6000));
        if let Session::Connected { since, .. } = &mut world.view.snapshot.session {
            *since = NOW - ms(connected_for);
        }
        match world.step().outcome.actions[..] {
            [Action::Mysql(MysqlAction::Reach { greeting, .. })] => greeting,
            ref other => panic!("{other:?}"),
        }
    };
    assert!(requires_greeting(7000));
    assert!(requires_greeting(2201), "it has reconnected since the last renewal");
    assert!(
        !requires_greeting(2200),
        "the primary's agent may still be reconnecting"
    );
}

/// Records the window that slow commits give.
fn with_long_window(world: World) -> World {
    world.with(|w| w.lease().failsafe_window_ms = 10_000)
}

#[test]
fn slow_commits_double_the_window() {
    let mut world = with_failsafe(primary());
    let usual = world.step().failsafe_window.unwrap();
    assert!(!usual.is_zero());

    for (took, expected) in [(ms(600), usual * 2), (ms(5), usual)] {
        for _ in 0..25 {
            world.view.server.service.record_commit(took, Duration::ZERO);
        }
        assert_eq!(world.step().failsafe_window, Some(expected));
    }
}

#[test]
fn a_long_window_rules_out_an_early_stop() {
    assert_eq!(unrenewed(ms(6000)).step().rule, Rule::ProbePrimary);
    assert_eq!(with_long_window(unrenewed(ms(6000))).step().rule, Rule::SteadyReplica);
}

#[test]
fn a_primary_with_a_long_window_is_replaced_once_it_is_silent_or_long_without_a_lease() {
    for (without_lease, silent_for, expected) in [
        (39_000, 9_000, Rule::AwaitRenewal),
        (39_000, 11_000, Rule::ClearPrimary),
        (41_000, 9_000, Rule::ClearPrimary),
    ] {
        let mut world = with_long_window(cut_off()).with(|w| {
            w.topology().primary = Some("db1".into());
            w.view.snapshot.session = Session::Connected {
                since: NOW - T * 6,
                granted: T,
                id: 2,
            };
            first_seen(w, NOW - T - ms(without_lease));
            grew(w, NOW - ms(silent_for));
            w.publishes_stance("db3", Stance::ReadyToVote);
        });
        assert_eq!(world.step().rule, expected, "{without_lease}, {silent_for}");

        // The transactions may now come from another voter.
        world.topology().primary = None;
        assert_ne!(world.step().rule, Rule::AwaitRenewal);
    }
}
