//! Named states and their expected decisions.

use std::time::Duration;

use fixtures::world::{
    NOW, T, VERSION, World, asked, disabling_writes, gtids, handed_over, led_away, master, names, old_primary_unfenced,
    primary, primary_since, promoted, promoted_after, promoted_over_lease, replica, request, seen, switching,
    switching_until, unadopted, uuid, vacant, voted, write,
};
use mysql_ha_core::model::action::{MysqlKind, Op, Path, Record};
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{MemberState, Progress};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::{Health, Process};
use mysql_ha_core::model::snapshot::{Node, Session};
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::view::LocalLease;

/// A state and its expected decision.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) rule: Rule,
    pub(crate) reason: &'static str,
    /// As [`fixtures::world::names`] gives them, separated by spaces.
    pub(crate) actions: &'static str,
    pub(crate) world: World,
}

fn failed() -> Health {
    Health::Failed {
        since: NOW - Duration::from_secs(1),
        why: "no answer".into(),
    }
}

pub(crate) fn exited(world: &mut World) {
    world.view.server.process = Process::Exited { at: NOW };
    world.view.server.health = failed();
}

/// All scenarios, in the order of the table.
pub(crate) fn all() -> Vec<Scenario> {
    // Without optimization, every world that a function builds has its own place on the stack.
    std::thread::Builder::new()
        .stack_size(16 << 20)
        .spawn(build)
        .unwrap()
        .join()
        .unwrap()
}

fn build() -> Vec<Scenario> {
    let mut all = Vec::new();
    let mut case = |rule, reason, actions, name, world: World| {
        all.push(Scenario {
            name,
            rule,
            reason,
            actions,
            world,
        })
    };
    case(
        Rule::SemiSyncBypassed,
        "semi_sync_bypassed",
        "ResetSemiSync Members",
        "the primary's commits do not wait",
        super::bypass::skipping(),
    );
    case(
        Rule::RecordLogOrder,
        "semi_sync_bypassed",
        "Members",
        "the lost primary's last binary log sorts before the previous one",
        super::bypass::after_reading(&["binlog.000004", "binlog.000001"], |_| {}),
    );
    case(
        Rule::PrimaryLostData,
        "mysql_down",
        "Release",
        "the primary restarts with older data",
        primary().with(|w| {
            w.lease().watermark = gtids(9);
            (w.facts().executed, w.facts().incarnation, w.facts().super_read_only) = (gtids(5), "db1/2".into(), true);
        }),
    );
    case(
        Rule::Detach,
        "diverged",
        "Members",
        "a replica's history is reset",
        replica().with(super::history::reset),
    );
    for name in ["db1", "db2"] {
        let world = replica()
            .with(|w| super::history::detach(w, name))
            .with(|w| w.channel().io = IoThread::No);
        case(
            Rule::Detached,
            "replication_broken",
            "",
            "no repair across a reset",
            world,
        );
    }
    before_roles(&mut case);
    adoption(&mut case);
    super::containment::scenarios(&mut case);
    super::standby::scenarios(&mut case);
    holder(&mut case);
    switchover(&mut case);
    election(&mut case);
    replicas(&mut case);
    super::adoption::scenarios(&mut case);
    super::durability::scenarios(&mut case);
    super::waiting::scenarios(&mut case);
    super::eviction::scenarios(&mut case);
    super::unmanaged::scenarios(&mut case);
    super::hooks::scenarios(&mut case);
    super::operator::scenarios(&mut case);
    super::repair::scenarios(&mut case);
    super::restart::scenarios(&mut case);
    super::failsafe::scenarios(&mut case);
    super::fences::scenarios(&mut case);
    super::rejoin::scenarios(&mut case);
    super::takeover::scenarios(&mut case);
    super::non_sync::scenarios(&mut case);
    super::restore::scenarios(&mut case);
    super::maintenance::scenarios(&mut case);
    all
}

pub(crate) type Add<'a> = &'a mut dyn FnMut(Rule, &'static str, &'static str, &'static str, World);

fn before_roles(case: Add<'_>) {
    case(
        Rule::UnsupportedServer,
        "unsupported",
        "Refuse",
        "MariaDB that is no member",
        unadopted("db2").with(|w| {
            w.view.server.unsupported = Some("MariaDB".into());
        }),
    );
    case(
        Rule::DuplicateUuid,
        "duplicate_uuid",
        "Refuse",
        "a copy of a member's data directory",
        replica().with(|w| {
            w.facts().server_uuid = uuid("db3");
        }),
    );
    case(
        Rule::WritableNonMember,
        "not_member",
        "Refuse",
        "a writable unmanaged server",
        replica().with(|w| {
            w.topology().members.remove("db2");
            w.view.config.managed = false;
            (w.facts().super_read_only, w.facts().read_only) = (false, false);
        }),
    );
    case(
        Rule::WritableWithoutLease,
        "writable_without_lease",
        "Fence",
        "a writable replica",
        replica().with(|w| {
            w.facts().super_read_only = false;
        }),
    );
    case(
        Rule::ReplicaUnavailable,
        "unhealthy",
        "",
        "writable in an earlier incarnation; the new mysqld is still starting",
        replica().with(|w| {
            w.facts().super_read_only = false;
            w.view.server.process = Process::Started;
        }),
    );
    let adopted = |since: Moment| primary_since(since).with(|w| w.view.lease = None);
    case(
        Rule::WritableWithoutLease,
        "adopted",
        "",
        "its adoption stands in ZooKeeper, and the answer to it is still to come",
        adopted(NOW),
    );
    case(
        Rule::WritableWithoutLease,
        "writable_without_lease",
        "Fence",
        "the same, and no answer comes",
        adopted(NOW - Duration::from_secs(60)),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "a primary at the end of its lease",
        primary().with(|w| {
            w.local_lease().until = NOW + Duration::from_millis(900);
        }),
    );
    case(
        Rule::WritableWithoutLease,
        "lease_lost",
        "Fence",
        "a primary whose epoch has ended",
        primary().with(|w| {
            w.topology().epoch = 8;
        }),
    );
    case(
        Rule::WritableWithoutLease,
        "writable_without_lease",
        "Fence",
        "managed, writable, and no ZooKeeper since the start",
        replica().with(|w| {
            w.view.snapshot = Default::default();
            w.facts().super_read_only = false;
        }),
    );
    case(
        Rule::AwaitZookeeper,
        "no_zookeeper",
        "",
        "a primary without ZooKeeper, its lease still holds",
        primary().with(|w| {
            w.view.snapshot.session = Session::Lost { since: NOW };
        }),
    );
    case(
        Rule::AwaitZookeeper,
        "starting",
        "",
        "a session in which the name is not taken yet",
        replica().with(|w| {
            w.view.snapshot.agents.get_mut("db2").unwrap().owner = 77;
        }),
    );
    case(
        Rule::UnreadableRecord,
        "unreadable_record",
        "",
        "topology is no JSON",
        primary().with(|w| {
            w.view.snapshot.topology = Node::Unreadable {
                why: "no JSON".into(),
                version: 4,
            };
        }),
    );
    let garbage = || "no JSON".to_owned();
    let unknown_lease = |w: &mut World| {
        w.view.snapshot.lease = Node::Unreadable {
            why: garbage().into(),
            version: 4,
        }
    };
    case(
        Rule::UnreadableRecord,
        "unreadable_record",
        "",
        "an unknown lease has not expired",
        vacant().with(unknown_lease),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "its holder is about to rewrite it",
        replica().with(unknown_lease),
    );
    case(
        Rule::UnreadableRecord,
        "unreadable_record",
        "",
        "an unknown master is not absent",
        {
            replica().with(|w| {
                w.view.snapshot.master = Node::Unreadable {
                    why: garbage().into(),
                    version: 1,
                }
            })
        },
    );
    case(
        Rule::UnreadableRecord,
        "unreadable_record",
        "RecreateMaster",
        "our master was overwritten",
        {
            primary().with(|w| {
                if let Node::Present(master) = &mut w.view.snapshot.master {
                    master.version = 1;
                }
            })
        },
    );
    let stray = |w: &mut World| w.view.snapshot.master = Node::Present(seen(master("db2", 7), 2, Duration::ZERO));
    case(
        Rule::StrayMaster,
        "stray_master",
        "DropStrayMaster",
        "master is ours beside another's lease",
        replica().with(stray),
    );
    let claimed = || replica().with(stray).with(|w| w.lease().name = "db2".into());
    case(
        Rule::StrayMaster,
        "stray_master",
        "",
        "its claim is unanswered: the next renewal shows the outcome",
        claimed(),
    );
    case(
        Rule::StrayMaster,
        "stray_master",
        "DropStrayMaster",
        "a claim that was applied late: no renewal has confirmed it",
        claimed().with(|w| w.now = NOW + Duration::from_secs(4)),
    );
    // The lease keeper has dropped the local lease, which was renewed a second ago.
    let unanswered = || primary().with(exited).with(|w| w.view.lease = None);
    case(
        Rule::StrayMaster,
        "stray_master",
        "",
        "its release is unanswered: the next renewal shows the outcome",
        unanswered(),
    );
    case(
        Rule::StrayMaster,
        "stray_master",
        "DropStrayMaster",
        "the same, and no renewal has shown it",
        unanswered().with(|w| w.now = NOW + Duration::from_secs(4)),
    );
}

fn adoption(case: Add<'_>) {
    case(
        Rule::AwaitFirstProbe,
        "starting",
        "",
        "own server not seen yet",
        unadopted("db2").with(|w| w.view.server.facts = None),
    );
    case(
        Rule::SeveralWritable,
        "two_writable_servers",
        "Refuse",
        "two writable servers, ours is one",
        unadopted("db1").with(|w| {
            w.agent("db2").writable = true;
        }),
    );
    case(
        Rule::SeveralWritable,
        "two_writable_servers",
        "",
        "the same, and the other agent has not seen this one yet",
        unadopted("db1").with(|w| {
            w.agent("db2").writable = true;
            w.agent("db1").writable = false;
        }),
    );
    case(
        Rule::SeveralWritable,
        "two_writable_servers",
        "",
        "two other writable servers",
        unadopted("db2").with(|w| {
            w.agent("db3").writable = true;
        }),
    );
    case(
        Rule::Adopt,
        "adopted",
        "Adopt",
        "the writable server that the others replicate from",
        unadopted("db1"),
    );
    case(
        Rule::Adopt,
        "nothing_follows",
        "",
        "a server without replicas",
        unadopted("db1").with(|w| {
            w.view.snapshot.agents.retain(|name, _| name == "db1");
        }),
    );
    case(
        Rule::Adopt,
        "two_writable_servers",
        "",
        "writable and a replica at once",
        unadopted("db2").with(|w| {
            (w.facts().super_read_only, w.facts().read_only) = (false, false);
            w.agent("db1").writable = false;
        }),
    );
    case(
        Rule::Adopt,
        "waiting_for_adoption",
        "",
        "a connected replica's agent is not there yet",
        unadopted("db1").with(|w| {
            w.view.snapshot.agents.remove("db3");
            w.view.snapshot.session = Session::Connected {
                since: NOW,
                granted: T,
                id: 1,
            };
        }),
    );
    case(
        Rule::AwaitAdoption,
        "waiting_for_adoption",
        "",
        "a replica waits for the primary's agent",
        unadopted("db2"),
    );
    case(
        Rule::AwaitAdoption,
        "no_writable_server",
        "",
        "no server is writable",
        unadopted("db2").with(|w| {
            w.agent("db1").writable = false;
        }),
    );
}

fn holder(case: Add<'_>) {
    case(
        Rule::ResumeAfterRestart,
        "agent_restarted",
        "TakeOver",
        "the nodes of our last process",
        primary().with(|w| {
            w.view.snapshot.master = Node::Present(seen(master("db1", 7), 99, T));
        }),
    );
    case(
        Rule::PrimaryExited,
        "mysql_down",
        "Release",
        "mysqld of the primary has exited",
        primary().with(exited),
    );
    case(
        Rule::PrimaryExited,
        "mysql_silent",
        "Release",
        "unresponsive, and killed by the fence",
        {
            primary()
                .with(exited)
                .with(|w| w.view.server.fence.begin(Some(Reason::MysqlSilent), NOW))
        },
    );
    case(
        Rule::PrimaryExited,
        "fenced_by_hand",
        "Release",
        "killed by a manual fence",
        primary().with(exited).with(|w| w.view.server.manually_fenced = true),
    );
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "Fence",
        "mysqld of the primary is silent",
        primary().with(|w| {
            w.view.server.health = failed();
            w.view.server.facts.as_mut().unwrap().1 = NOW - Duration::from_secs(5);
        }),
    );
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "Release",
        "silent and fenced",
        primary().with(|w| {
            w.view.server.health = failed();
            w.facts().super_read_only = true;
            w.restore_fence(Reason::MysqlSilent);
        }),
    );
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "Fence",
        "silent, reads read-only while the fence still waits for commits in flight",
        primary().with(|w| {
            w.view.server.health = failed();
            w.facts().super_read_only = true;
        }),
    );
    case(
        Rule::PrimaryUnresponsive,
        "mysql_silent",
        "Members",
        "unresponsive, and no replica could take over",
        primary().with(|w| {
            w.view.server.health = failed();
            w.agent("db2").healthy = false;
            w.agent("db3").healthy = false;
        }),
    );
    case(
        Rule::SteadyPrimary,
        "unhealthy",
        "Members",
        "never logged in, and a replica is down: no reads from it",
        {
            primary().with(|w| {
                (w.view.server.facts, w.view.server.health) = (None, Health::Unreachable { why: "denied".into() });
                w.agent("db3").healthy = false;
            })
        },
    );
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "claimed, the old lease may be in use",
        promoted_over_lease(Duration::from_secs(5)),
    );
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "claimed by a process that died: waits the full lease TTL",
        promoted().with(World::restart_agent),
    );
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "the old lease has expired, and its server is not confirmed read-only",
        promoted_over_lease(Duration::ZERO).with(|w| w.local_lease().writes_enabled = true),
    );
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        "the same, and a person has asked for the promotion",
        {
            promoted_over_lease(Duration::ZERO).with(|w| {
                w.topology().reason = Reason::ManualPromotion;
                w.local_lease().writes_enabled = true;
            })
        },
    );
    let fencing = || {
        let mut world = promoted_over_lease(Duration::ZERO).with(|w| w.local_lease().writes_enabled = true);
        world.step();
        world
    };
    let dropped = "asked for, and no answer yet: a busy lane may have dropped it";
    case(
        Rule::AwaitOldLease,
        "waiting_old_lease",
        "FenceRemote",
        dropped,
        fencing(),
    );
    case(
        Rule::EnableWrites,
        "opening",
        "EnableWrites",
        "fenced over the network",
        fencing().with(|w| w.succeeded(MysqlKind::FenceRemote, NOW)),
    );
    case(
        Rule::EnableWrites,
        "opening",
        "EnableWrites",
        "tried to: not longer than that",
        fencing().with(|w| w.now = NOW + Duration::from_millis(400)),
    );
    let manual = |w: &mut World| {
        w.topology().primary = None;
        w.topology().reason = Reason::ManualReadOnly;
    };
    case(
        Rule::Republish,
        "opening",
        "Publish",
        "the operator cleared read-only",
        primary().with(manual),
    );
    let half = |w: &mut World| w.facts().read_only = true;
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Members",
        "read_only alone refuses applications, too",
        primary().with(half),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "",
        "the same, and already reported",
        primary().with(manual).with(half),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Members",
        "manually set read-only",
        primary().with(|w| w.facts().super_read_only = true),
    );
    let without_process = |seconds: u64| {
        primary().with(|w| {
            w.facts().super_read_only = true;
            w.facts().uptime = Some(Duration::from_secs(seconds));
            w.lift_fence(NOW - Duration::from_secs(60));
        })
    };
    let after_outage = |offline_mode: bool| {
        primary().with(|w| {
            w.step_at(NOW - Duration::from_secs(1), |past| {
                past.view = super::failsafe::outage().view
            });
            w.step_at(NOW - Duration::from_secs(1), |_| {});
            (w.facts().super_read_only, w.facts().offline_mode) = (true, offline_mode);
        })
    };
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "fenced over the network just as ZooKeeper returned",
        after_outage(true),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Members",
        "manually set read-only just as ZooKeeper returned",
        after_outage(false),
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "mysqld was restarted, and its process is not known",
        without_process(2),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "Members",
        "manually set read-only, and its process is unknown",
        without_process(3600),
    );
    case(
        Rule::PrimaryReadOnly,
        "read_only_by_hand",
        "",
        "manually set read-only, and no longer published",
        primary().with(manual).with(|w| {
            w.facts().super_read_only = true;
        }),
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "read-only by a fence of ours",
        primary().with(|w| {
            w.facts().super_read_only = true;
            w.restore_fence(Reason::LeaseLost);
        }),
    );
    case(
        Rule::PrimaryReadOnly,
        "opening",
        "EnableWrites",
        "mysqld came back within its grace",
        primary().with(|w| {
            w.facts().super_read_only = true;
            w.facts().incarnation = "db1/2".into();
        }),
    );
    case(
        Rule::EnableWrites,
        "opening",
        "",
        "opened is not recorded yet",
        promoted(),
    );
    case(
        Rule::EnableWrites,
        "opening",
        "EnableWrites",
        "opened is recorded",
        promoted().with(|w| w.local_lease().writes_enabled = true),
    );
    let fails = |seconds: u64| {
        let mut world = promoted().with(|w| w.local_lease().writes_enabled = true);
        world.step();
        world.now = NOW + Duration::from_secs(seconds);
        world.local_lease().until = world.now + Duration::from_secs(3);
        let (kind, why, at) = (
            MysqlKind::EnableWrites,
            "no plugin",
            world.now - Duration::from_millis(100),
        );
        world.failed(kind, why, at, true);
        world
    };
    case(
        Rule::EnableWrites,
        "opening",
        "EnableWrites",
        "failed for a moment",
        fails(4),
    );
    case(
        Rule::EnableWrites,
        "opening",
        "",
        "it has failed just now",
        fails(4).with(|w| w.now = w.now - Duration::from_millis(1)),
    );
    case(
        Rule::EnableWrites,
        "cannot_open",
        "Release",
        "failed for long, and another server could lead",
        fails(5),
    );
    case(
        Rule::EnableWrites,
        "opening",
        "EnableWrites",
        "the same, and no other server could lead",
        {
            fails(5).with(|w| {
                ["db2", "db3"]
                    .into_iter()
                    .for_each(|name| w.agent(name).healthy = false)
            })
        },
    );
    case(
        Rule::Publish,
        "opening",
        "Publish",
        "writable and not named",
        promoted().with(|w| {
            w.local_lease().writes_enabled = true;
            w.facts().super_read_only = false;
        }),
    );
    case(
        Rule::RecordHistory,
        "primary",
        "History",
        "named, history not written",
        {
            let mut w = promoted();
            w.step();
            w.topology().primary = Some("db1".into());
            w.local_lease().writes_enabled = true;
            w.facts().super_read_only = false;
            w
        },
    );
    case(
        Rule::WithdrawWinningVote,
        "primary",
        "Withdraw",
        "its election lock remains",
        primary().lock(1, "db1", 9),
    );
    case(
        Rule::SteadyPrimary,
        "old_primary_unfenced",
        "FenceRemote",
        "the old primary is not confirmed read-only",
        {
            old_primary_unfenced().with(|w| {
                w.view.snapshot.agents.remove("db3");
                w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "old_primary_unfenced",
        "",
        "the same, tried a moment ago",
        {
            old_primary_unfenced().with(|w| {
                w.view.snapshot.agents.remove("db3");
                w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
                w.failed(
                    MysqlKind::FenceRemote,
                    "no answer",
                    NOW - Duration::from_millis(500),
                    true,
                );
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the old primary's agent is back and reports read-only",
        old_primary_unfenced(),
    );
    case(Rule::SteadyPrimary, "primary", "", "steady", primary());
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "a replica's agent has gone, and is not back in a moment",
        primary().with(|w| {
            w.view.snapshot.agents.remove("db3");
            w.step_at(NOW - Duration::from_secs(4), |_| {});
        }),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "PersistReadOnly",
        "read-only is not persisted",
        primary().with(|w| {
            w.facts().persisted_read_only = false;
        }),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "CreateHeartbeatTable",
        "no heartbeat table",
        primary().with(|w| {
            w.facts().heartbeat_table = false;
        }),
    );
    let with_channel = |source: &'static str| {
        primary().with(move |w| {
            let mut channel = replica().facts().channel.clone();
            if let Some(channel) = &mut channel {
                channel.io = IoThread::No;
                channel.source = source.into();
            }
            w.facts().channel = channel;
        })
    };
    let member = primary().topology().members["db2"].address.clone();
    case(
        Rule::SteadyPrimary,
        "primary",
        "RemoveSource",
        "the channel of the replica it was is left",
        with_channel(member.leak()),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "an operator's channel to a server elsewhere",
        with_channel("elsewhere:3306"),
    );
    case(
        Rule::SteadyPrimary,
        "blocked",
        "",
        "a commit waits for its acknowledgement",
        primary().with(|w| {
            w.view.server.health = Health::Blocked {
                by: "no acknowledgement".into(),
            };
        }),
    );
    case(
        Rule::SteadyPrimary,
        "unhealthy",
        "",
        "a refused password",
        primary().with(|w| {
            w.view.server.health = Health::Unreachable {
                why: "access denied".into(),
            };
        }),
    );
}

fn switchover(case: Add<'_>) {
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "for an epoch that has ended",
        asked().with(|w| {
            w.view.snapshot.switchover = Node::Present(seen(
                {
                    let mut other = request(Progress::Requested);
                    other.epoch = 6;
                    other
                },
                0,
                Duration::ZERO,
            ));
        }),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "to a server that does not answer",
        asked().with(|w| {
            w.agent("db2").healthy = false;
        }),
    );
    let written =
        |w: &mut World| w.agent("db2").executed = format!("{}:1-9,{}:1", uuid("db1"), uuid("db2")).parse().unwrap();
    case(
        Rule::ValidateSwitchover,
        "switchover",
        "",
        "to a server whose errant transaction is not classified yet",
        switching().with(written),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "to a server with manual writes",
        {
            asked()
                .with(written)
                .with(|w| w.agent("db2").errant = format!("{}:1", uuid("db2")).parse().unwrap())
        },
    );
    // A returning server reports `Repointing`, and then `Replicating` while its IO thread connects.
    let returning = |reason| {
        move |w: &mut World| {
            w.topology().members.get_mut("db2").unwrap().state = MemberState::Na;
            w.view.snapshot.agents.get_mut("db2").unwrap().record.reason = reason;
            w.agent("db2").source.as_mut().unwrap().io_running = false;
        }
    };
    for reason in [Reason::Repointing, Reason::Replicating] {
        let world = asked().with(returning(reason));
        case(
            Rule::ValidateSwitchover,
            "switchover",
            "Members",
            "the upkeep continues while it waits",
            world.clone(),
        );
        let recorded = world.with(|w| *w.topology() = super::non_sync::next_topology(w));
        case(
            Rule::ValidateSwitchover,
            "switchover",
            "",
            "to a server that is just being pointed at us",
            recorded,
        );
    }
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "which it was not before its time was over",
        switching_until(NOW).with(returning(Reason::Repointing)),
    );
    for reason in [Reason::ReplicationBroken, Reason::WaitingForRejoin] {
        case(
            Rule::ValidateSwitchover,
            "switchover_refused",
            "Progress",
            "to a server that is left as it is",
            asked().with(returning(reason)),
        );
    }
    case(
        Rule::ValidateSwitchover,
        "switchover",
        "",
        "to a server that is behind",
        asked().with(|w| w.agent("db2").lag_ms = Some(60_000)),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "behind at the deadline",
        switching_until(NOW).with(|w| w.agent("db2").lag_ms = None),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover",
        "",
        "the target's record predates the request",
        asked(),
    );
    case(
        Rule::DrainClients,
        "switchover",
        "CheckBlockers",
        "the target has caught up",
        switching(),
    );
    let after_check = |result: Result<(), &str>| {
        switching().with(|w| {
            w.assert_step(&["CheckBlockers"]);
            let kind = MysqlKind::CheckBlockers;
            match result {
                Ok(()) => w.succeeded(MysqlKind::CheckBlockers, NOW),
                Err(why) => w.failed(kind, why, NOW, false),
            }
        })
    };
    case(
        Rule::DrainClients,
        "switchover",
        "Members",
        "no blocking session: clients are drained",
        after_check(Ok(())),
    );
    case(
        Rule::DisableWrites,
        "switchover",
        "",
        "a blocking session: clients stay",
        after_check(Err("LOCK TABLES")),
    );
    case(
        Rule::DrainClients,
        "switchover",
        "Drain",
        "clients finish their transactions",
        switching().with(|w| w.topology().draining = true),
    );
    case(
        Rule::DisableWrites,
        "switchover",
        "DisableWrites",
        "they have finished",
        switching().with(led_away),
    );
    let failed = |touched| {
        disabling_writes().with(|w| {
            let why = "a long statement";
            w.failed(MysqlKind::DisableWrites, why, NOW, touched);
        })
    };
    case(
        Rule::DisableWrites,
        "switchover",
        "",
        "read-only did not come: writes go on for a while",
        failed(true),
    );
    case(
        Rule::DisableWrites,
        "switchover",
        "",
        "a blocking session: waits briefly before retrying",
        failed(false),
    );
    case(
        Rule::DisableWrites,
        "switchover",
        "Members",
        "clients that were led away may come back",
        failed(true).with(led_away),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "drained for a switchover that was refused",
        {
            primary().with(|w| {
                w.topology().draining = true;
            })
        },
    );
    // After an attempt that has blocked writes, the next is due in 4 s.
    let failed_before = |world: World, ago_ms: u64, touched: bool| {
        let at = NOW - Duration::from_millis(ago_ms);
        let mut world = world.disabling_writes_since(at);
        world.failed(MysqlKind::DisableWrites, "a long statement", at, touched);
        world.step_at(at, |_| {});
        world
    };
    case(
        Rule::DisableWrites,
        "switchover",
        "",
        "not yet again",
        failed_before(switching(), 3999, true),
    );
    case(
        Rule::DrainClients,
        "switchover",
        "CheckBlockers",
        "tried again",
        failed_before(switching(), 4000, true),
    );
    for (touched, reason, name) in [
        (true, "switchover_undone", "tried until its time was over: undone"),
        (false, "switchover_refused", "blocked until the timeout: refused"),
    ] {
        case(
            Rule::ValidateSwitchover,
            reason,
            "Progress",
            name,
            failed_before(switching_until(NOW), 4000, touched),
        );
    }
    case(
        Rule::ValidateSwitchover,
        "switchover_undone",
        "Progress",
        "the target fails after a try",
        failed_before(switching(), 4000, true).with(|w| w.agent("db2").healthy = false),
    );
    let blocked = |w: &mut World| {
        w.view.server.health = Health::Blocked {
            by: "a read lock".into(),
        };
        w.agent("db2").lag_ms = Some(60_000);
    };
    case(
        Rule::ValidateSwitchover,
        "switchover",
        "",
        "local writes do not finish: waits and reports it",
        switching().with(blocked),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover",
        "CommitMarker",
        "for want of an acknowledgement: it sees to that itself",
        switching()
            .with(blocked)
            .with(|w| w.view.server.unacknowledged = Some(NOW)),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_refused",
        "Progress",
        "they did not until its time was over",
        switching_until(NOW).with(blocked),
    );
    let closed = |w: &mut World| {
        w.facts().super_read_only = true;
        w.fence_for_switchover();
    };
    let overdue = || {
        switching_until(NOW)
            .disabling_writes_since(NOW - Duration::from_secs(1))
            .with(closed)
    };
    case(
        Rule::HandOver,
        "switchover",
        "Release",
        "read-only",
        disabling_writes().with(closed),
    );
    case(
        Rule::DisableWrites,
        "switchover",
        "DisableWrites",
        "reads read-only while the statement still waits for commits in flight",
        disabling_writes().with(|w| w.facts().super_read_only = true),
    );
    case(
        Rule::HandOver,
        "switchover_undone",
        "Progress",
        "read-only past the deadline",
        overdue(),
    );
    case(
        Rule::ValidateSwitchover,
        "switchover_undone",
        "Progress",
        "the same where that answer did not get out",
        overdue().with(|w| drop(w.step())),
    );
}

fn election(case: Add<'_>) {
    case(
        Rule::AwaitRenewal,
        "settling",
        "",
        "ZooKeeper has just come back",
        vacant().with(|w| {
            w.view.snapshot.session = Session::Connected {
                since: NOW,
                granted: T,
                id: 2,
            };
            w.lease().released = false;
        }),
    );
    // The lease was last renewed 12 s ago and expired 2 s ago. The last transaction arrived `last_growth` ago.
    let back = |last_growth: Duration| {
        vacant().with(|w| {
            w.view.server.facts.as_mut().unwrap().1 = NOW - last_growth - Duration::from_secs(1);
            w.facts().executed = gtids(8);
            w.channel().retrieved = gtids(8);
            w.step();
            w.view.server.facts.as_mut().unwrap().1 = NOW - last_growth;
            w.facts().executed = gtids(9);
            w.channel().retrieved = gtids(9);
            w.step();
            w.view.server.facts.as_mut().unwrap().1 = NOW;
            w.view.snapshot.session = Session::Connected {
                since: NOW,
                granted: T,
                id: 2,
            };
            w.view.snapshot.master = Node::Present(seen(master("db1", 7), 1, T));
            w.topology().primary = Some("db1".into());
            let Node::Present(lease) = &mut w.view.snapshot.lease else {
                panic!("no lease")
            };
            lease.record.released = false;
            lease.first_seen = NOW - Duration::from_secs(12);
        })
    };
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "just back, and the primary had fallen silent early in its lease",
        back(Duration::from_secs(11)),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "just back, and the primary wrote until its lease ended: it may be back with us",
        back(Duration::from_secs(3)).with(|w| w.channel().io = IoThread::Yes),
    );
    case(
        Rule::ClearPrimary,
        "agent_lost",
        "Members",
        "the primary's node has gone",
        vacant().with(|w| {
            w.topology().primary = Some("db1".into());
            w.lease().released = false;
        }),
    );
    case(
        Rule::AwaitHandover,
        "held_back",
        "",
        "a switchover to another server",
        handed_over("db3"),
    );
    let third = || {
        handed_over("db3").with(|w| {
            w.channel().io = IoThread::Yes;
        })
    };
    case(
        Rule::AwaitHandover,
        "held_back",
        "ReplicateFromTarget",
        "a switchover to another server, and this one still replicates",
        third(),
    );
    case(
        Rule::AwaitHandover,
        "held_back",
        "",
        "we hold more than the final set: compared with the new primary first",
        third().with(|w| {
            w.facts().executed = gtids(10);
        }),
    );
    case(
        Rule::AwaitHandover,
        "held_back",
        "",
        "we have voted",
        third().lock(1, "db2", 9),
    );
    let giver = || {
        vacant().with(|w| {
            w.topology().handover = handed_over("db3").topology().handover.clone();
            w.controller = disabling_writes().controller;
            w.view.snapshot.switchover = Node::Present(seen(request(Progress::Released), 0, T));
            w.facts().channel = None;
        })
    };
    case(
        Rule::AwaitHandover,
        "held_back",
        "",
        "switchover from this server: another server can acknowledge",
        {
            giver().with(|w| {
                w.topology().members.get_mut("db1").unwrap().state = MemberState::Read;
            })
        },
    );
    case(
        Rule::AwaitHandover,
        "held_back",
        "ReplicateFromTarget",
        "switchover from this server: only it can acknowledge",
        giver(),
    );
    case(
        Rule::AcceptHandover,
        "mysql_down",
        "Claim",
        "a switchover to this server, with everything applied",
        handed_over("db2"),
    );
    case(
        Rule::AcceptHandover,
        "mysql_down",
        "Claim",
        "the target's IO thread is running, and enabling writes will stop it",
        handed_over("db2").with(|w| w.channel().io = IoThread::Yes),
    );
    case(
        Rule::AcceptHandover,
        "diverged",
        "",
        "the target, with manual writes",
        {
            handed_over("db2")
                .with(|w| w.facts().executed = format!("{}:1-9,{}:1", uuid("db1"), uuid("db2")).parse().unwrap())
        },
    );
    case(
        Rule::AcceptHandover,
        "catching_up",
        "WaitApplied",
        "named, and something is not applied",
        handed_over("db2").with(|w| {
            w.facts().executed = gtids(7);
        }),
    );
    case(
        Rule::ReclaimHandover,
        "switchover_undone",
        "Claim",
        "switchover from this server, past its deadline",
        handed_over("db3").with(|w| {
            w.controller = switching_until(NOW)
                .disabling_writes_since(NOW - Duration::from_secs(1))
                .controller;
            w.view.snapshot.switchover = Node::Present(seen(request(Progress::Released), 0, T));
        }),
    );
    case(
        Rule::Abstain,
        "unhealthy",
        "Withdraw",
        "a vote whose server has died",
        voted().with(exited),
    );
    let foreign = |w: &mut World| {
        w.topology().durability.floor = gtids(5);
        w.facts().executed = format!("{}:1-9,{}:1-2", uuid("db1"), uuid("db3")).parse().unwrap();
    };
    case(
        Rule::Abstain,
        "diverged",
        "",
        "transactions that cannot have come from the last primary",
        vacant().with(foreign),
    );
    case(Rule::Vote, "racing", "Vote", "the same, known to the last primary", {
        vacant()
            .with(foreign)
            .with(|w| w.lease().watermark = format!("{}:1-2", uuid("db3")).parse().unwrap())
    });
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "the same, and a server that has just returned gave it to the last primary",
        {
            vacant()
                .with(foreign)
                .with(|w| w.agent("db3").given = format!("{}:1-2", uuid("db3")).parse().unwrap())
        },
    );
    let given = |w: &mut World| {
        let executed = w.facts().executed.clone();
        ["db2", "db3"]
            .into_iter()
            .for_each(|name| w.agent(name).executed = executed.clone());
    };
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "the same, and another replica of the last primary has them too",
        vacant().with(foreign).with(given),
    );
    case(
        Rule::Abstain,
        "diverged",
        "",
        "the same, and that one has it from elsewhere",
        {
            vacant()
                .with(foreign)
                .with(given)
                .with(|w| w.agent("db3").source.as_mut().unwrap().server_uuid = Some(uuid("db4")))
        },
    );
    case(
        Rule::Abstain,
        "diverged",
        "",
        "errant transactions",
        vacant().with(|w| w.view.server.errant = gtids(3)),
    );
    let distinguished = |errant: &str| {
        let errant = errant.parse().unwrap();
        vacant().with(|w| {
            w.lease().writes_enabled = false;
            w.topology().last_writer = Some("db1".into());
            w.view.server.errant = errant;
        })
    };
    let (writer, other) = (uuid("db1"), uuid("db3"));
    case(
        Rule::Vote,
        "racing",
        "Vote",
        "the last writer's GTIDs, after a claim that never enabled writes",
        distinguished(&format!("{writer}:7-9")),
    );
    case(
        Rule::Abstain,
        "diverged",
        "",
        "the same, and something that the last writer did not number",
        distinguished(&format!("{writer}:7-9,{other}:4")),
    );
    case(
        Rule::Abstain,
        "diverged",
        "",
        "the same, after a claim that enabled writes",
        distinguished(&format!("{writer}:7-9")).with(|w| w.lease().writes_enabled = true),
    );
    case(
        Rule::StopIoThread,
        "mysql_down",
        "Fence",
        "master is gone, but this server is still writable under its lease: it must not vote",
        vacant().with(|w| {
            w.facts().super_read_only = false;
            let until = NOW + Duration::from_secs(60);
            let epoch = w.topology().epoch;
            w.view.lease = Some(LocalLease {
                epoch,
                until,
                writes_enabled: true,
                inherited: false,
                failsafe_window: Duration::ZERO,
            });
        }),
    );
    case(
        Rule::StopIoThread,
        "racing",
        "StopIo",
        "the IO thread runs",
        vacant().with(|w| w.channel().io = IoThread::Connecting),
    );
    case(Rule::Vote, "racing", "Vote", "frozen", vacant());
    case(
        Rule::Vote,
        "racing",
        "",
        "another has received more and goes first",
        vacant().with(|w| {
            w.agent("db3").executed = gtids(11);
        }),
    );
    case(
        Rule::Vote,
        "racing",
        "Withdraw",
        "a vote under an older topology",
        vacant().lock(1, "db2", 9).with(|w| {
            w.view.snapshot.locks.get_mut(&1).unwrap().record.topology_version = VERSION - 1;
        }),
    );
    case(
        Rule::AwaitLeader,
        "another_leads",
        "",
        "another's lock is lower",
        vacant().lock(1, "db3", 9).lock(2, "db2", 9),
    );
    case(
        Rule::AwaitLeader,
        "another_leads",
        "StartApplier",
        "another candidate leads, and will fetch this server's unapplied transactions",
        vacant().lock(1, "db3", 9).lock(2, "db2", 9).with(|w| {
            w.facts().executed = gtids(7);
            w.channel().sql_running = false;
        }),
    );
    case(
        Rule::AwaitLeader,
        "another_leads",
        "",
        "the same, and the applier has failed: only a person can help it",
        vacant().lock(1, "db3", 9).lock(2, "db2", 9).with(|w| {
            w.facts().executed = gtids(7);
            w.channel().sql_running = false;
            w.channel().sql_error = "duplicate key".into();
            w.channel().sql_errno = 1062;
        }),
    );
    case(
        Rule::AwaitLeader,
        "another_leads",
        "StartApplier",
        "the same, and the applier failed with a possibly transient error",
        vacant().lock(1, "db3", 9).lock(2, "db2", 9).with(|w| {
            w.facts().executed = gtids(7);
            w.channel().sql_running = false;
            w.channel().sql_error = "lock wait timeout".into();
            w.channel().sql_errno = 1205;
        }),
    );
    case(
        Rule::AwaitLeader,
        "never_promoted",
        "",
        "no candidate may be promoted",
        vacant().lock(1, "db2", 9).with(|w| {
            w.view.snapshot.locks.get_mut(&1).unwrap().record.priority = 0;
            w.view.config.priority = 0;
        }),
    );
    case(
        Rule::AwaitQuorum,
        "no_quorum",
        "",
        "alone of two",
        vacant().lock(1, "db2", 9),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "one of two, and the other had just enabled writes but was not published yet",
        {
            vacant().lock(1, "db2", 9).with(|w| {
                let epoch = w.topology().epoch;
                let lease = w.lease();
                (lease.name, lease.epoch, lease.writes_enabled) = ("db3".into(), epoch, true);
                w.view.snapshot.agents.remove("db3");
            })
        },
    );
    case(
        Rule::AwaitQuorum,
        "behind_watermark",
        "",
        "no candidate has all acknowledged transactions",
        voted().with(|w| {
            w.lease().watermark = gtids(10);
        }),
    );
    case(
        Rule::AwaitQuorum,
        "too_far_behind",
        "",
        "async and of unknown age",
        voted().with(|w| {
            w.topology().durability.mode = mysql_ha_core::model::records::DurabilityMode::Async;
            w.lease().watermark = gtids(12);
            w.facts().heartbeat_age = None;
        }),
    );
    case(
        Rule::Fetch,
        "fetching",
        "Fetch",
        "async and of unknown age, and the last writer is back with everything behind it in the queue",
        vacant()
            .lock(1, "db2", 9)
            .lock(2, "db3", 9)
            .lock(3, "db1", 12)
            .only_candidate()
            .with(|w| {
                w.topology().durability.mode = mysql_ha_core::model::records::DurabilityMode::Async;
                w.lease().watermark = gtids(12);
                w.facts().heartbeat_age = None;
            }),
    );
    case(
        Rule::Yield,
        "applier_broken",
        "Withdraw",
        "its applier is broken, another can go on",
        voted().with(|w| {
            w.facts().executed = gtids(7);
            w.channel().sql_running = false;
            w.channel().sql_error = "duplicate key".into();
            w.channel().sql_errno = 1062;
        }),
    );
    let far_behind = |w: &mut World| {
        w.facts().executed = gtids(9);
        *w = w.clone().lock(2, "db3", 2000);
        w.agent("db3").executed = gtids(1900);
    };
    case(
        Rule::Yield,
        "catching_up",
        "Withdraw",
        "far behind another candidate",
        voted().with(far_behind),
    );
    case(
        Rule::ApplyRelayLog,
        "catching_up",
        "WaitApplied",
        "the same, and it lacks transactions that only this server has",
        {
            voted().with(|w| {
                *w = w.clone().lock(2, "db3", 1990);
                w.agent("db3").executed = gtids(1990);
                w.channel().retrieved = gtids(2000);
            })
        },
    );
    // It yields once because db3 has received more, and once because db3 will finish sooner.
    let yielded = || voted().with(far_behind).after_both_yielded().after_both_yielded();
    case(
        Rule::Fetch,
        "fetching",
        "Fetch",
        "the same, and it has given way already",
        yielded(),
    );
    case(
        Rule::Yield,
        "catching_up",
        "Withdraw",
        "the same, long ago: the other leader has voted again behind this server",
        {
            yielded().with(|w| {
                w.step();
                w.wait(Duration::from_secs(10));
            })
        },
    );
    let passing = |w: &mut World| {
        w.facts().executed = gtids(7);
        w.channel().sql_running = false;
        w.channel().sql_error = "lock wait timeout".into();
        w.channel().sql_errno = 1205;
    };
    case(
        Rule::Yield,
        "catching_up",
        "StartApplier",
        "its applier stopped with a possibly transient error",
        voted().with(passing),
    );
    case(
        Rule::Yield,
        "applier_broken",
        "Withdraw",
        "the same, and it fails again after a while",
        {
            voted().with(passing).with(|w| {
                w.step();
                w.succeeded(MysqlKind::StartApplier, NOW);
                w.succeeded(MysqlKind::WaitApplied, NOW);
            })
        },
    );
    case(
        Rule::Yield,
        "applier_broken",
        "Withdraw",
        "the same, and a restart did not help",
        {
            voted().with(passing).with(|w| {
                w.step();
                let why = "lock wait timeout".to_owned();
                w.failed(MysqlKind::StartApplier, why, NOW, true);
            })
        },
    );
    let unfetched = |world: World| {
        world.with(|w| {
            w.step();
            let why = "the source purged required binary logs".to_owned();
            w.failed(MysqlKind::Fetch, why, NOW, true);
        })
    };
    case(
        Rule::Yield,
        "fetching",
        "Withdraw",
        "the missing transactions cannot be fetched: the complete candidate takes over",
        unfetched(vacant().lock(1, "db2", 9).lock(2, "db3", 11).after_both_yielded()),
    );
    case(
        Rule::Fetch,
        "fetching",
        "Fetch",
        "the same, and the complete candidate must not be promoted",
        unfetched(
            vacant()
                .lock(1, "db2", 9)
                .lock(2, "db3", 11)
                .with(|w| w.vote(2).priority = 0),
        ),
    );
    case(
        Rule::ApplyRelayLog,
        "catching_up",
        "WaitApplied",
        "received and not applied",
        voted().with(|w| w.facts().executed = gtids(7)),
    );
    case(
        Rule::ApplyRelayLog,
        "catching_up",
        "StartApplier",
        "not applied, the applier has stopped",
        voted().with(|w| {
            w.facts().executed = gtids(7);
            w.channel().sql_running = false;
        }),
    );
    case(
        Rule::AwaitQuorum,
        "racing",
        "",
        "enough votes, but another live member may have more",
        vacant()
            .lock(1, "db2", 9)
            .with(|w| w.topology().durability.sync = vec!["db2".into()]),
    );
    case(
        Rule::Fetch,
        "fetching",
        "Fetch",
        "an ineligible voter has received more",
        vacant().lock(1, "db2", 9).lock(2, "db3", 11).only_candidate(),
    );
    case(
        Rule::Fetch,
        "fetching",
        "",
        "only our own vote has what this server lacks",
        voted().lock(1, "db2", 11),
    );
    case(Rule::Claim, "mysql_down", "Claim", "everything is here", voted());
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the last writer needs no quorum",
        vacant().lock(1, "db2", 9).with(|w| {
            w.lease().name = "db2".into();
            w.view.snapshot.agents.remove("db3");
        }),
    );
    case(
        Rule::AwaitQuorum,
        "no_quorum",
        "",
        "a later holder enabled writes and died unpublished: not the last writer",
        vacant().lock(1, "db2", 9).with(|w| {
            w.topology().last_writer = Some("db2".into());
            w.view.snapshot.agents.remove("db3");
        }),
    );
}

fn replicas(case: Add<'_>) {
    case(
        Rule::LeaveElection,
        "repointing",
        "Withdraw",
        "the election is decided",
        replica().lock(1, "db2", 9),
    );
    let voted_earlier = || {
        replica().lock(1, "db2", 9).with(|w| {
            w.view
                .snapshot
                .locks
                .values_mut()
                .for_each(|lock| lock.record.topology_version -= 1);
        })
    };
    let stopped = |w: &mut World| w.channel().io = IoThread::No;
    case(
        Rule::LeaveElection,
        "repointing",
        "Withdraw",
        "a vote that could still count",
        replica().lock(1, "db2", 9).with(stopped),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate Withdraw",
        "a vote that the claim has outdated",
        voted_earlier().with(stopped),
    );
    case(
        Rule::ReplicaUnavailable,
        "unhealthy",
        "",
        "own server silent",
        replica().with(|w| w.view.server.health = failed()),
    );
    case(
        Rule::NonMember,
        "not_member",
        "",
        "not a member",
        replica().with(|w| {
            w.topology().members.remove("db2");
        }),
    );
    case(
        Rule::Diverged,
        "diverged",
        "Replicate",
        "errant transactions, to be compared again",
        replica().with(|w| {
            w.view.server.errant = gtids(2);
        }),
    );
    let manual =
        || replica().with(|w| w.facts().executed = format!("{}:1-9,{}:1", uuid("db1"), uuid("db2")).parse().unwrap());
    case(
        Rule::CompareGtids,
        "following",
        "Compare",
        "a manual write between two probes",
        manual(),
    );
    case(
        Rule::CompareGtids,
        "following",
        "Compare",
        "the same, and its applier is broken",
        {
            manual().with(|w| {
                w.channel().sql_running = false;
                w.channel().sql_error = "duplicate key".into();
            })
        },
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the same, and the primary has it",
        manual().with(|w| w.lease().watermark = format!("{}:1-9,{}:1", uuid("db1"), uuid("db2")).parse().unwrap()),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the same, and compared a moment ago",
        {
            manual().with(|w| {
                w.step();
                w.succeeded(MysqlKind::Compare, NOW);
            })
        },
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "has received a transaction that the primary is still committing",
        replica().with(|w| w.facts().executed = gtids(12)),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "replicates from another",
        replica().with(|w| w.channel().source = "db3:3306".into()),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "came back with replication stopped",
        replica().with(|w| {
            w.channel().io = IoThread::No;
            w.channel().sql_running = false;
        }),
    );
    case(
        Rule::ReplicationBroken,
        "replication_broken",
        "Members",
        "the applier has an error, which makes its data suspected",
        replica().with(|w| {
            w.channel().sql_running = false;
            w.channel().sql_error = "duplicate key".into();
            w.channel().sql_errno = 1062;
        }),
    );
    let refused = || {
        replica().with(|w| {
            w.channel().io = IoThread::Connecting;
            w.channel().io_error = "Error connecting to source: Access denied for user 'repl'@'db2'".into();
        })
    };
    let purged = || {
        replica().with(|w| {
            w.channel().io = IoThread::No;
            w.channel().io_error =
                "Got fatal error 1236 from source when reading data from binary log: 'Cannot replicate because \
                                    the source purged required binary logs."
                    .into();
        })
    };
    case(
        Rule::ReplicationBroken,
        "replication_broken",
        "Replicate",
        "the primary purged the missing transactions: rechecks periodically",
        purged(),
    );
    case(
        Rule::ReplicationBroken,
        "replication_broken",
        "",
        "just rechecked",
        purged().with(|w| drop(w.step())),
    );
    case(
        Rule::ReplicationBroken,
        "replication_broken",
        "Replicate",
        "access denied: tries the configured password",
        refused(),
    );
    case(
        Rule::ReplicationBroken,
        "replication_broken",
        "",
        "tried it a moment ago",
        refused().with(|w| drop(w.step())),
    );
    let given = |named: bool| {
        replica().with(|w| {
            w.controller = disabling_writes().controller;
            w.view.snapshot.switchover = Node::Present(seen(request(Progress::Released), 0, T));
            w.topology().primary = named.then(|| "db1".into());
            if named {
                w.view.snapshot.switchover = Node::Present(seen(request(Progress::Done), 0, T));
            }
            w.channel().source = "db3:3306".into();
        })
    };
    case(
        Rule::ChangeSource,
        "repointing",
        "",
        "switchover from this server, and the new primary is not writable yet",
        given(false),
    );
    case(
        Rule::LeaveElection,
        "switchover",
        "DisconnectClients",
        "switchover from this server, and the new primary is published",
        given(true),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "the same, and the clients have been ended",
        given(true).with(|w| w.succeeded(MysqlKind::DisconnectClients, NOW)),
    );
    let cleared = |age| {
        given(false).with(|w| {
            w.view.snapshot.agents.remove("db3");
            w.agent("db2").acknowledges = false;
            let Node::Present(topology) = &mut w.view.snapshot.topology else {
                unreachable!()
            };
            topology.first_seen = NOW - age;
        })
    };
    case(
        Rule::ChangeSource,
        "repointing",
        "",
        "alone with the new primary, and not recorded yet as one that acknowledges",
        cleared(Duration::from_millis(199)),
    );
    case(
        Rule::ChangeSource,
        "repointing",
        "Replicate",
        "that takes too long",
        cleared(Duration::from_millis(200)),
    );
    let named = || {
        replica().with(|w| {
            w.view.snapshot.switchover = Node::Present(seen(request(Progress::Requested), 0, Duration::from_secs(1)));
        })
    };
    case(
        Rule::SteadyReplica,
        "following",
        "FlushBinaryLog",
        "a switchover to this server is requested",
        named(),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the same, prepared",
        named().with(|w| w.succeeded(MysqlKind::FlushBinaryLog, NOW)),
    );
    case(Rule::SteadyReplica, "following", "", "steady", replica());
    case(
        Rule::SteadyReplica,
        "following",
        "PersistReadOnly",
        "read-only is not persisted",
        replica().with(|w| {
            w.facts().persisted_read_only = false;
        }),
    );
    case(
        Rule::AwaitRoles,
        "waiting_for_primary",
        "",
        "master of another epoch than topology",
        replica().with(|w| {
            w.view.snapshot.master = Node::Present(seen(master("db1", 6), 1, T));
        }),
    );
    case(
        Rule::AwaitRoles,
        "waiting_for_primary",
        "",
        "master outlives a lease that still holds",
        replica().with(|w| {
            w.view.snapshot.master = Node::Present(seen(master("db1", 8), 1, T));
            w.now = Moment(NOW.0 + 1);
        }),
    );
}

#[test]
fn deleted_lease_starts_no_election_while_master_exists() {
    let mut world = replica().with(|w| w.view.snapshot.lease = Node::Absent);
    let decision = world.step();
    assert_eq!((decision.rule, names(&decision)), (Rule::SteadyReplica, vec![]));
    world.view.snapshot.master = Node::Absent;
    assert_eq!(world.step().rule, Rule::ClearPrimary);
}

/// See `docs/internals/hazards.md#30-deleted-lease`.
#[test]
fn claim_over_a_deleted_lease_waits_a_full_ttl() {
    let mut world = promoted_after(|w| w.view.snapshot.lease = Node::Absent);
    assert_eq!(
        world.step_at(NOW + T - Duration::from_millis(1), |_| {}).rule,
        Rule::AwaitOldLease
    );
    let decision = voted().with(|w| w.view.snapshot.lease = Node::Absent).step();
    let enables_writes = write(&decision).ops.iter().find_map(|op| match op {
        Op::Create(Path::Lease, Record::Lease(lease)) => Some(lease.writes_enabled),
        _ => None,
    });
    assert_eq!(enables_writes, Some(false));
}

#[test]
fn refused_login_is_reported_before_adoption() {
    let mut world = unadopted("db2");
    world.view.server.facts = None;
    world.view.server.health = Health::Unreachable {
        why: "access denied".into(),
    };
    let decision = world.step();
    assert!(
        decision.rule == Rule::AwaitFirstProbe && decision.outcome.detail.to_string().contains("access denied"),
        "{}",
        decision.outcome.detail
    );
}

#[test]
fn errant_replica_reports_its_stopped_applier() {
    let mut world = replica();
    world.view.server.errant = gtids(2);
    let channel = world.view.server.facts.as_mut().unwrap().0.channel.as_mut().unwrap();
    (channel.sql_running, channel.sql_errno) = (false, 1062);
    let decision = world.step();
    assert!(
        decision.rule == Rule::Diverged && decision.outcome.detail.to_string().contains("error 1062"),
        "{}",
        decision.outcome.detail
    );
}
