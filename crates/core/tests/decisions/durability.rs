//! The sync set, semi-sync, and changes to the primary's durability settings.

use std::time::Duration;

use fixtures::world::{
    NOW, T, VERSION, World, beat_at, gtids, names, primary, promoted, replica, unadopted, uuid, vacant, voted, write,
};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{MysqlKind, Op, Path, Record};
use mysql_ha_core::model::facts::{DumpThread, SemiSyncReplica};
use mysql_ha_core::model::records::{Durability, DurabilityMode, MemberState, Mode};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::Heartbeat;
use mysql_ha_core::model::snapshot::Node;

use super::scenarios::Add;

pub(crate) fn scenarios(case: Add<'_>) {
    sync_set(case);
    durability_settings(case);
    zones(case);
    incarnations(case);
}

/// The controller set the ack count to `count` a second ago, and a probe has confirmed it.
pub(crate) fn settled(w: &mut World, count: u32) {
    assert_eq!(
        names(&w.step_at(NOW - Duration::from_secs(1), |_| {})),
        ["AwaitAcknowledgements"]
    );
    set_earlier(w, count);
}

/// Like `settled`, by an action that the controller does not remember.
fn set_earlier(w: &mut World, count: u32) {
    w.succeeded(MysqlKind::AwaitAcknowledgements, NOW - Duration::from_secs(1));
    let source = w.facts().semi_sync.source.as_mut().unwrap();
    (source.on, source.count) = (count > 0, count.max(1));
}

/// Every agent is configured for `async`, while `lossless` is in effect.
fn wants_async() -> World {
    primary().with(|w| {
        w.view.config.durability = DurabilityMode::Async;
        for name in ["db1", "db2", "db3"] {
            w.proposes(name, DurabilityMode::Async);
        }
    })
}

/// The primary is configured for `async`, and has recorded `degraded` for that.
fn giving_up() -> World {
    let mut world = wants_async();
    world.step_at(NOW - Duration::from_millis(1500), |past| {
        let Node::Present(topology) = &mut past.view.snapshot.topology else {
            panic!("no topology")
        };
        topology.version = VERSION - 1;
    });
    world.with(|w| w.topology().durability.degraded = true)
}

/// The primary's configured durability differs from the recorded one.
fn durability_settings(case: Add<'_>) {
    let wants = |k: u32| primary().with(|w| w.view.config.sync_replicas = k);
    let beat = |w: &mut World, after: u64, by: u32| {
        let beat = beat_at(NOW + Duration::from_millis(after));
        w.view.server.heartbeat = Some(Heartbeat {
            acknowledged_by: Some(by),
            ..beat
        });
    };
    case(
        Rule::ChangeAckCount,
        "durability_changed",
        "AwaitAcknowledgements",
        "ack count raised: on the server first",
        wants(2),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the same, set, and no reading since",
        {
            wants(2).with(|w| {
                settled(w, 2);
                w.succeeded(MysqlKind::AwaitAcknowledgements, NOW);
            })
        },
    );
    case(
        Rule::ChangeAckCount,
        "durability_changed",
        "AwaitAcknowledgements",
        "two are waited for, by a reading from before our action",
        wants(2).with(|w| set_earlier(w, 2)),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "two are waited for, and the last heartbeat is from before",
        {
            wants(2).with(|w| {
                settled(w, 2);
                beat(w, 0, 2);
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "two are waited for, and the last heartbeat has waited for one",
        {
            wants(2).with(|w| {
                settled(w, 2);
                beat(w, 1, 1);
            })
        },
    );
    case(
        Rule::ChangeAckCount,
        "primary",
        "Members",
        "two are waited for, and a heartbeat sent since is acknowledged",
        {
            wants(2).with(|w| {
                settled(w, 2);
                beat(w, 1, 2);
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "ack count raised, but too few members acknowledge",
        wants(2).with(|w| w.agent("db3").acknowledging = false),
    );
    case(
        Rule::EnforceSemiSync,
        "primary",
        "AwaitAcknowledgements",
        "ack count raised on the server, and a member fails before it is recorded",
        {
            wants(2).with(|w| {
                settled(w, 2);
                w.agent("db3").acknowledging = false;
            })
        },
    );
    let lowered = || {
        primary().with(|w| {
            w.topology().durability.sync_replicas = 2;
            w.facts().semi_sync.source.as_mut().unwrap().count = 2;
        })
    };
    case(
        Rule::ChangeAckCount,
        "primary",
        "Members",
        "ack count lowered: recorded first",
        lowered(),
    );
    case(
        Rule::EnforceSemiSync,
        "primary",
        "AwaitAcknowledgements",
        "then the server",
        lowered().with(|w| w.topology().durability.sync_replicas = 1),
    );
    case(
        Rule::ChangeAckCount,
        "primary",
        "Members AwaitAcknowledgements",
        "degraded: the ack count is lowered at once",
        lowered().with(|w| w.topology().durability.degraded = true),
    );
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "degraded: the ack count is raised only after the restore",
        wants(2).with(|w| w.topology().durability.degraded = true),
    );

    case(
        Rule::ChangeDurability,
        "primary",
        "Members",
        "async: recorded as degraded first",
        wants_async(),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "async, and the file of another asks for lossless",
        wants_async().with(|w| w.proposes("db3", DurabilityMode::Lossless)),
    );
    case(
        Rule::ChangeDurability,
        "primary",
        "Members",
        "async, and an observer's file asks for lossless",
        {
            wants_async().with(|w| {
                w.proposes("db3", DurabilityMode::Lossless);
                w.view.snapshot.agents.get_mut("db3").unwrap().record.mode = Mode::Observe;
            })
        },
    );
    let degraded = || wants_async().with(|w| w.topology().durability.degraded = true);
    case(
        Rule::ChangeDurability,
        "primary",
        "Members",
        "was degraded, and the restore may still be applied: superseded first",
        degraded(),
    );
    case(
        Rule::ChangeDurability,
        "durability_changed",
        "AwaitAcknowledgements",
        "then commits stop waiting",
        giving_up(),
    );
    case(
        Rule::ChangeDurability,
        "durability_changed",
        "AwaitAcknowledgements",
        "off by a reading from before our action",
        giving_up().with(|w| set_earlier(w, 0)),
    );
    case(
        Rule::ChangeDurability,
        "primary",
        "Members",
        "then async is recorded",
        giving_up().with(|w| settled(w, 0)),
    );
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "the file is back at lossless in between: restored",
        giving_up().with(|w| w.view.config.durability = DurabilityMode::Lossless),
    );

    let in_async = || {
        primary().with(|w| {
            w.topology().durability.mode = DurabilityMode::Async;
            w.topology().durability.sync.clear();
            w.facts().semi_sync.source.as_mut().unwrap().on = false;
        })
    };
    case(
        Rule::ChangeDurability,
        "primary",
        "Members",
        "lossless: recorded as degraded, with all members in the sync set",
        in_async(),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "LoadPlugins",
        "lossless, and the plugin is not loaded",
        in_async().with(|w| w.facts().semi_sync.source = None),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "lossless, with fewer replicas than the ack count",
        in_async().with(|w| w.view.config.sync_replicas = 3),
    );
}

/// The recorded sync set and semi-sync.
fn sync_set(case: Add<'_>) {
    let source_off = |w: &mut World| w.facts().semi_sync.source.as_mut().unwrap().on = false;
    case(
        Rule::EnforceSemiSync,
        "primary",
        "AwaitAcknowledgements",
        "commits do not wait as recorded",
        primary().with(source_off),
    );
    let degraded = || primary().with(|w| w.topology().durability.degraded = true);
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "degraded, enough acknowledge",
        degraded().with(source_off),
    );
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "the same after a restart of our agent",
        degraded().with(source_off).with(World::restart_agent),
    );
    case(
        Rule::SteadyPrimary,
        "degraded",
        "",
        "degraded, no replica acknowledges",
        {
            degraded().with(source_off).with(|w| {
                for replica in ["db2", "db3"] {
                    w.agent(replica).acknowledges = false;
                    w.agent(replica).acknowledging = false;
                }
            })
        },
    );
    let beat = |w: &mut World, after: u64| {
        w.view.server.heartbeat = Some(beat_at(NOW + Duration::from_millis(after)));
    };
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "commits wait, but an earlier action may still undo that",
        degraded().with(|w| beat(w, 1)),
    );
    let settled = |w: &mut World| settled(w, 1);
    case(
        Rule::SteadyPrimary,
        "degraded",
        "",
        "commits wait, and the last heartbeat is from before",
        degraded().with(settled).with(|w| beat(w, 0)),
    );
    case(
        Rule::RestoreSemiSync,
        "primary",
        "Members",
        "commits wait, and one has been acknowledged",
        degraded().with(settled).with(|w| beat(w, 1)),
    );

    // Three periods of 2 s without an acknowledgement.
    let unacknowledged = |periods: u64| {
        let mut world = primary();
        world.step();
        for period in 0..=periods {
            world.now = NOW + Duration::from_secs(2 * period);
            world.view.server.unacknowledged = Some(NOW);
            world.view.lease.as_mut().unwrap().until = world.now + Duration::from_secs(9);
            if period < periods {
                world.step();
            }
        }
        world
    };
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "acknowledgements are missing, not long enough",
        unacknowledged(1),
    );
    case(
        Rule::WriteMarker,
        "blocked",
        "CommitMarker",
        "for three seconds: a replica may have reconnected unnoticed",
        unacknowledged(2),
    );
    case(
        Rule::Degrade,
        "primary",
        "Members CommitMarker",
        "acknowledgements are missing three times in a row",
        unacknowledged(3),
    );
    case(
        Rule::Degrade,
        "primary",
        "Members CommitMarker",
        "the same where the record did not get out",
        {
            unacknowledged(3).with(|w| {
                w.step();
            })
        },
    );
    let recorded = |w: &mut World| {
        w.step();
        w.topology().durability.degraded = true;
        if let Node::Present(topology) = &mut w.view.snapshot.topology {
            topology.version += 1;
        }
    };
    let degraded_since = || unacknowledged(3).with(recorded);
    case(
        Rule::Degrade,
        "degraded",
        "AwaitAcknowledgements",
        "recorded as degraded: commits stop waiting",
        degraded_since(),
    );
    case(
        Rule::Degrade,
        "degraded",
        "AwaitAcknowledgements",
        "the same beside an old primary that cannot be fenced, which is tried every second",
        {
            degraded_since().with(|w| {
                let (kind, why) = (MysqlKind::FenceRemote, "no answer");
                w.failed(kind, why, w.now, true);
            })
        },
    );
    // The replicas return, and fail again just after the restore was sent.
    let restore_sent = |w: &mut World| {
        w.view.server.unacknowledged = None;
        while w.step().rule != Rule::RestoreSemiSync {
            w.wait(Duration::from_secs(1));
            assert!(w.now < NOW + Duration::from_secs(30), "not restored");
        }
        w.succeeded(MysqlKind::AwaitAcknowledgements, w.now);
        w.wait(Duration::from_millis(1));
        w.view.server.heartbeat = Some(beat_at(w.now + Duration::from_millis(1)));
        assert!(names(&w.step()).contains(&"Members".to_owned()));
        w.agent("db2").acknowledging = false;
        w.agent("db3").acknowledging = false;
    };
    case(
        Rule::Degrade,
        "primary",
        "Members",
        "its end was recorded on this topology and may land: replaced first",
        degraded_since().with(restore_sent),
    );
    case(
        Rule::Degrade,
        "degraded",
        "AwaitAcknowledgements",
        "the same, replaced",
        degraded_since().with(restore_sent).with(recorded),
    );
    case(
        Rule::Degrade,
        "primary",
        "Members",
        "degraded before the agent restarted: its pending actions are unknown",
        degraded_since().with(World::restart_agent).with(|w| {
            w.step();
            w.succeeded(MysqlKind::CommitMarker, w.now);
            w.wait(Duration::from_secs(2));
        }),
    );
    case(Rule::SteadyPrimary, "primary", "", "degrade.allow_times 0: blocks", {
        unacknowledged(2).with(|w| {
            w.view.config.degrade.times = None;
            w.step();
            w.succeeded(MysqlKind::CommitMarker, w.now);
            w.step();
            w.now = w.now + Duration::from_secs(2);
        })
    });
    let came_back = || {
        unacknowledged(1).with(|w| {
            w.agent("db2").acknowledging = false;
            w.agent("db3").acknowledging = false;
            w.step();
            w.agent("db3").acknowledging = true;
        })
    };
    case(
        Rule::WriteMarker,
        "blocked",
        "CommitMarker",
        "commits wait, and a replica has begun to acknowledge",
        came_back(),
    );
    case(
        Rule::WriteMarker,
        "blocked",
        "CommitMarker",
        "the same before the heartbeat has timed out",
        {
            came_back().with(|w| {
                let sent = w.view.server.unacknowledged.take();
                w.step();
                w.view.server.unacknowledged = sent;
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the same, and the marker is committed",
        {
            came_back().with(|w| {
                w.step();
                w.succeeded(MysqlKind::CommitMarker, w.now);
            })
        },
    );

    // db3's applier has stopped, but its agent is running.
    let failing = |world: World| {
        world.with(|w| {
            w.agent("db3").source.as_mut().unwrap().sql_running = false;
            w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
        })
    };
    let missed = |since: Duration| failing(primary()).with(|w| drop(w.step_at(NOW - since, |_| {})));
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "a sync set member fails for less than the lease TTL",
        missed(T),
    );
    case(
        Rule::RetireMember,
        "primary",
        "Members",
        "a sync set member fails for longer than the lease TTL",
        missed(T + Duration::from_millis(1)),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the same, and no other member is left",
        {
            missed(T * 2).with(|w| {
                w.agent("db2").source.as_mut().unwrap().sql_running = false;
                w.topology().members.get_mut("db2").unwrap().state = MemberState::Na;
            })
        },
    );
    let retiring = |world: World| world.with(|w| w.topology().durability.retiring = vec!["db3".into()]);
    case(
        Rule::RetireMember,
        "primary",
        "Members",
        "a retiring member replicates again",
        retiring(primary()),
    );
    let receives_nothing = |w: &mut World| w.agent("db3").source.as_mut().unwrap().io_running = false;
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "connected but receives nothing: stays retiring",
        retiring(primary()).with(receives_nothing),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "connected but receives nothing: does not join",
        {
            primary()
                .with(receives_nothing)
                .with(|w| w.topology().durability.forget("db3"))
        },
    );
    let confirmed = |after: u64| {
        retiring(failing(primary())).with(|w| {
            w.agent("db3").acknowledges = false;
            w.step();
            beat(w, after);
        })
    };
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "retiring, and still able to acknowledge",
        retiring(failing(primary())).with(|w| beat(w, 1)),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "confirmed, no heartbeat sent since has been acknowledged",
        confirmed(0),
    );
    case(
        Rule::RemoveRetiredMember,
        "primary",
        "Members",
        "confirmed, and a heartbeat sent since has been acknowledged",
        confirmed(1),
    );
    let still_listed = |semi_sync| {
        let thread = DumpThread {
            connection: 1,
            replica: uuid("db3"),
            client: "db3".into(),
            semi_sync,
        };
        confirmed(1).with(|w| w.facts().dump_threads.push(thread))
    };
    case(
        Rule::RemoveRetiredMember,
        "primary",
        "DisconnectReplicas",
        "its old semi-sync dump thread remains",
        still_listed(true),
    );
    case(Rule::SteadyPrimary, "primary", "", "that thread was just killed", {
        still_listed(true).with(|w| w.succeeded(MysqlKind::DisconnectReplicas, w.now))
    });
    case(
        Rule::RemoveRetiredMember,
        "primary",
        "Members",
        "only its asynchronous dump thread remains",
        still_listed(false),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "confirmed and acknowledged, but its agent is gone again",
        confirmed(1).with(|w| w.view.snapshot.agents.retain(|name, _| name != "db3")),
    );

    let silent = |w: &mut World| {
        w.facts().semi_sync.replica = Some(SemiSyncReplica {
            enabled: false,
            active: false,
        });
    };
    case(
        Rule::ReconcileAcks,
        "following",
        "Acknowledge",
        "recorded, and has published its intent",
        replica().with(silent),
    );
    case(
        Rule::ReconcileAcks,
        "following",
        "",
        "recorded, and has not published its intent yet",
        replica().with(silent).with(|w| w.agent("db2").acknowledges = false),
    );
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "not recorded: switches off",
        replica().with(|w| w.topology().durability.sync.retain(|name| name != "db2")),
    );
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "retiring: switches off",
        replica().with(|w| w.topology().durability.retiring = vec!["db2".into()]),
    );
    let retiring = |w: &mut World| w.topology().durability.retiring = vec!["db2".into()];
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "retiring, with errant transactions",
        replica().with(retiring).with(|w| w.view.server.errant = gtids(3)),
    );
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "retiring, and its applier needs repair",
        {
            replica().with(retiring).with(|w| {
                w.channel().sql_running = false;
                w.channel().sql_error = "disk full".into();
            })
        },
    );
    case(
        Rule::Diverged,
        "diverged",
        "Replicate",
        "errant transactions, and not acknowledging",
        {
            replica()
                .with(retiring)
                .with(silent)
                .with(|w| w.view.server.errant = gtids(3))
        },
    );
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "semi-sync is off, but the IO thread was not restarted",
        {
            replica().with(|w| {
                w.topology().durability.sync.retain(|name| name != "db2");
                w.facts().semi_sync.replica = Some(SemiSyncReplica {
                    enabled: false,
                    active: true,
                });
            })
        },
    );
}

/// Records an acknowledged heartbeat, sent `after` ms from `NOW` and preceded by transactions up to `executed`.
fn acknowledged(w: &mut World, after: u64, executed: u64) {
    let beat = beat_at(NOW + Duration::from_millis(after));
    w.view.server.heartbeat = Some(Heartbeat {
        executed: gtids(executed),
        ..beat
    });
}

/// db3's host has rebooted, which the primary noticed at `NOW`.
fn rebooted_member() -> World {
    primary().with(|w| {
        w.agent("db3").incarnation = "db3 anew".into();
        acknowledged(w, 0, 9);
        w.step();
    })
}

/// The recorded incarnations of sync set members (`docs/internals/hazards.md#7-relay-log-loss`).
fn incarnations(case: Add<'_>) {
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "a member has a new incarnation: no later heartbeat is acknowledged",
        rebooted_member(),
    );
    case(
        Rule::RecordIncarnation,
        "primary",
        "Members",
        "one is, and it has received all that was executed before",
        rebooted_member().with(|w| acknowledged(w, 1, 9)),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "one is, and it has not caught up",
        rebooted_member().with(|w| acknowledged(w, 1, 10)),
    );
    case(
        Rule::RecordIncarnation,
        "primary",
        "Members",
        "caught up, and the next heartbeat is already ahead of it",
        {
            rebooted_member().with(|w| {
                acknowledged(w, 1, 9);
                w.agent("db3").retrieved = gtids(8);
                w.agent("db3").executed = gtids(8);
                w.step();
                acknowledged(w, 2, 11);
                w.agent("db3").retrieved = gtids(10);
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "caught up, and restarted again: counted from then",
        {
            rebooted_member().with(|w| {
                acknowledged(w, 1, 9);
                w.now = NOW + Duration::from_millis(2);
                w.agent("db3").incarnation = "db3 once more".into();
            })
        },
    );
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "degraded: acknowledgements from others prove nothing",
        {
            rebooted_member().with(|w| {
                acknowledged(w, 1, 9);
                w.topology().durability.degraded = true;
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "a member without a recorded incarnation is accepted",
        primary().with(|w| drop(w.topology().durability.incarnations.remove("db3"))),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "our own commits are not synced: recorded",
        primary().with(|w| w.facts().synced_commits = false),
    );

    let another = |sequence: i64| move |w: &mut World| w.vote(sequence).incarnation = "another life".into();
    case(
        Rule::AwaitQuorum,
        "no_quorum",
        "",
        "a vote from an incarnation other than the recorded one",
        voted().with(another(2)),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the same, and a heartbeat later it had been recorded",
        {
            voted().with(another(2)).with(|w| {
                w.topology()
                    .durability
                    .incarnations
                    .insert("db3".into(), "another life".into());
            })
        },
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the same, and no incarnation is recorded yet",
        {
            voted()
                .with(another(2))
                .with(|w| w.topology().durability.incarnations.clear())
        },
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the same, and the last writer votes",
        voted().with(another(2)).with(|w| w.lease().name = "db2".into()),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the same, and the last epoch never enabled writes: its floor has everything",
        {
            voted().with(another(2)).with(|w| {
                w.lease().writes_enabled = false;
                w.topology().durability.floor = gtids(9);
            })
        },
    );
    let cloned_once = |incarnation: &'static str| {
        voted().with(|w| {
            w.lease().writes_enabled = false;
            w.topology().durability.floor = gtids(9);
            w.topology()
                .durability
                .incarnations
                .insert("db3".into(), "boot+1".into());
            w.vote(2).incarnation = incarnation.into();
        })
    };
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "unfinished promotion: a voter that was once cloned counts",
        cloned_once("boot+1"),
    );
    case(
        Rule::AwaitQuorum,
        "no_quorum",
        "",
        "unfinished promotion: a voter lost its data again",
        cloned_once("boot+2"),
    );
    let unsynced = |w: &mut World| {
        w.lease().name = "db2".into();
        w.topology()
            .durability
            .incarnations
            .insert("db2".into(), "the life in which it wrote".into());
    };
    case(
        Rule::AwaitQuorum,
        "no_quorum",
        "",
        "the last writer's commits were not synced, and it has a new incarnation",
        vacant().lock(1, "db2", 9).with(unsynced),
    );
    case(
        Rule::Fetch,
        "fetching",
        "Fetch",
        "a vote from another incarnation has received more: still fetched from",
        {
            vacant()
                .lock(1, "db2", 9)
                .lock(2, "db3", 11)
                .only_candidate()
                .with(another(2))
                .with(|w| w.lease().name = "db2".into())
        },
    );
    let fetches = || {
        vacant()
            .lock(1, "db2", 9)
            .lock(2, "db3", 11)
            .only_candidate()
            .with(|w| {
                w.step();
                w.vote(2).received = gtids(9);
                w.now = NOW + Duration::from_millis(100);
            })
    };
    case(
        Rule::Claim,
        "fetching",
        "",
        "whose vote promised more is gone: the fetch may be under way still",
        fetches(),
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "the fetch has returned, and its result has been read",
        {
            fetches().with(|w| {
                w.succeeded(MysqlKind::Fetch, w.now);
                w.view.server.facts.as_mut().unwrap().1 = w.now;
            })
        },
    );
    case(
        Rule::Claim,
        "mysql_down",
        "Claim",
        "nothing has come back for longer than it may take",
        fetches().with(|w| w.now = NOW + Duration::from_secs(3)),
    );
    case(
        Rule::Vote,
        "racing",
        "Withdraw",
        "this server's vote is from an earlier incarnation",
        vacant().lock(1, "db2", 9).with(another(1)),
    );
    case(
        Rule::AwaitLeader,
        "another_leads",
        "",
        "only mysqld was restarted: received transactions are kept",
        {
            vacant()
                .lock(1, "db3", 9)
                .lock(2, "db2", 9)
                .with(|w| w.facts().incarnation = "db2/2".into())
        },
    );
    case(
        Rule::Vote,
        "racing",
        "Withdraw",
        "the same, and relay_log_recovery throws it away",
        {
            vacant().lock(1, "db3", 9).lock(2, "db2", 9).with(|w| {
                w.facts().incarnation = "db2/2".into();
                w.facts().relay_log_recovery = true;
            })
        },
    );
}

/// Puts db1 and db2 in zone a, and db3 in zone b.
fn in_zones(world: World) -> World {
    world.with(|w| {
        w.view.config.zone = Some("a".into());
        for (name, zone) in [("db1", "a"), ("db2", "a"), ("db3", "b")] {
            w.view.snapshot.agents.get_mut(name).unwrap().record.zone = Some(zone.into());
        }
    })
}

/// The sync set excludes the primary's zone (`docs/internals/protocol.md#zones`).
fn zones(case: Add<'_>) {
    let long = |w: &mut World| drop(w.step_at(NOW - T - Duration::from_millis(1), |_| {}));
    let db3_fails = |w: &mut World| {
        w.agent("db3").source.as_mut().unwrap().io_running = false;
    };
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "enough acknowledge in another zone, for less than the lease TTL",
        in_zones(primary()),
    );
    case(
        Rule::RetireMember,
        "primary",
        "Members",
        "the same for longer: the member in this zone retires",
        in_zones(primary()).with(long),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the same, and no other member's zone is known",
        {
            in_zones(primary()).with(long).with(|w| {
                w.view.snapshot.agents.get_mut("db3").unwrap().record.zone = None;
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "the same, and the member elsewhere does not acknowledge",
        in_zones(primary()).with(long).with(db3_fails),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "two are to acknowledge, one is elsewhere",
        {
            in_zones(primary()).with(long).with(|w| {
                w.topology().durability.sync_replicas = 2;
                w.view.config.sync_replicas = 2;
                w.facts().semi_sync.source.as_mut().unwrap().count = 2;
            })
        },
    );
    let retiring = || in_zones(primary()).with(|w| w.topology().durability.retiring = vec!["db2".into()]);
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "retiring, and still replicating: stays retiring",
        retiring(),
    );
    case(
        Rule::RetireMember,
        "primary",
        "Members",
        "retiring, and too few acknowledge in other zones: reinstated",
        retiring().with(db3_fails),
    );
    let filtered = || {
        in_zones(primary()).with(|w| {
            w.topology().durability.sync = vec!["db3".into()];
            w.topology().durability.incarnations.remove("db2");
        })
    };
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "excluded: replicates and does not join",
        filtered(),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "left out, and too few elsewhere acknowledge: it joins",
        filtered().with(db3_fails),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "left out, and the file asks for more than are elsewhere: it joins",
        filtered().with(|w| w.view.config.sync_replicas = 2),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "left out, and an acknowledgement is missing for a period: it joins",
        {
            filtered().with(|w| {
                w.step();
                w.now = NOW + Duration::from_secs(2);
                w.view.server.unacknowledged = Some(NOW);
            })
        },
    );
}

/// The durability that a decision records.
fn recorded(decision: &Decision) -> Durability {
    let found = write(decision).ops.iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(next), _) => Some(next.durability.clone()),
        _ => None,
    });
    found.expect("a record")
}

#[test]
fn replica_with_errant_gtids_joins_only_after_the_comparison() {
    let world = || {
        primary().with(|w| {
            w.topology().durability.sync = vec!["db2".into()];
            w.topology().durability.incarnations.remove("db3");
        })
    };
    let manual =
        |w: &mut World| w.agent("db3").executed = format!("{}:1-9,{}:1", uuid("db1"), uuid("db3")).parse().unwrap();
    assert_eq!(recorded(&world().step()).sync, ["db2", "db3"]);
    assert_eq!(names(&world().with(manual).step()), [""; 0]);
    let retiring = || primary().with(|w| w.topology().durability.retiring = vec!["db3".into()]);
    assert_eq!(
        recorded(&retiring().step()).retiring,
        [""; 0],
        "the member must replicate again"
    );
    assert_eq!(names(&retiring().with(manual).step()), [""; 0]);
}

#[test]
fn joining_the_sync_set_checks_the_agent_node() {
    let mut world = primary().with(|w| drop(w.topology().members.remove("db3")));
    let decision = world.step();
    let checked = write(&decision)
        .ops
        .iter()
        .any(|op| matches!(op, Op::Check(Path::Agent(name), _) if name == "db3"));
    assert!(checked, "the member may have left since it was read: {decision:?}");
}

/// See `docs/internals/hazards.md#5-quorum-change`.
#[test]
fn ack_count_is_raised_with_a_floor_and_lowered_without() {
    let mut world = primary().with(|w| {
        w.view.config.sync_replicas = 2;
        settled(w, 2);
        let beat = beat_at(NOW + Duration::from_millis(1));
        w.view.server.heartbeat = Some(Heartbeat {
            executed: gtids(8),
            acknowledged_by: Some(2),
            ..beat
        });
    });
    let raised = recorded(&world.step());
    assert_eq!((raised.sync_replicas, raised.floor), (2, gtids(8)));
    let mut world = primary().with(|w| w.topology().durability.sync_replicas = 2);
    let lowered = recorded(&world.step());
    assert_eq!((lowered.sync_replicas, lowered.floor.is_empty()), (1, true));
}

/// See `docs/internals/hazards.md#5-quorum-change`.
#[test]
fn async_empties_the_sync_set_and_lossless_fills_it() {
    let mut world = giving_up().with(|w| settled(w, 0));
    let next = recorded(&world.step());
    assert_eq!(
        (next.mode, next.degraded, next.sync.len()),
        (DurabilityMode::Async, false, 0)
    );
    let mut world = primary().with(|w| {
        w.topology().durability.mode = DurabilityMode::Async;
        w.topology().durability.sync.clear();
    });
    let next = recorded(&world.step());
    assert_eq!(
        (next.mode, next.degraded),
        (DurabilityMode::Lossless, true),
        "the cluster must stay degraded until commits wait for acknowledgements"
    );
    assert_eq!(next.sync, ["db2", "db3"], "either replica may acknowledge");
}

/// Without earlier failures, semi-sync is enabled as soon as enough replicas acknowledge.
#[test]
fn adoption_and_promotion_need_no_prior_successes() {
    let writable = promoted().with(|w| {
        w.local_lease().writes_enabled = true;
        w.facts().super_read_only = false;
    });
    for mut world in [unadopted("db1"), writable] {
        let rule = world.step().rule;
        // ZooKeeper now shows this server as the primary.
        world.view = primary().view;
        world.step();
        world.topology().durability.degraded = true;
        assert_eq!(world.step().rule, Rule::RestoreSemiSync, "{rule:?}");
    }
}

/// A probe can show the server writable before the action returns, so the last result may be an earlier term's.
#[test]
fn replicas_get_time_to_attach_to_a_reelected_primary() {
    let mut world = promoted().with(|w| {
        w.local_lease().writes_enabled = true;
        w.facts().super_read_only = false;
        w.step();
    });
    world.view = primary().view;
    world.view.server.heartbeat = None;
    world.view.server.actions.writes_enabled_at = Some(NOW - T * 10);
    for name in ["db2", "db3"] {
        let source = world.agent(name).source.as_mut().unwrap();
        (source.io_running, source.error) = (false, Some("the server is in offline mode".into()));
    }
    world.step();
    assert_ne!(world.step().rule, Rule::Degrade);

    let mut timed_out = world.clone();
    for name in ["db2", "db3"] {
        let error = "Can't connect to MySQL server on 'db1:3306' (110)";
        timed_out.agent(name).source.as_mut().unwrap().error = Some(error.into());
    }
    assert_ne!(
        timed_out.step_at(NOW + Duration::from_secs(2), |_| {}).rule,
        Rule::Degrade
    );
    assert_eq!(world.step_at(NOW + Duration::from_secs(2), |_| {}).rule, Rule::Degrade);
}

#[test]
fn zone_change_asks_before_removing_and_records_before_adding() {
    let mut leaves = in_zones(primary()).with(|w| drop(w.step_at(NOW - T * 2, |_| {})));
    let next = recorded(&leaves.step());
    assert_eq!(
        (next.sync, next.retiring),
        (vec!["db2".to_owned(), "db3".to_owned()], vec!["db2".to_owned()])
    );
    let mut joins = in_zones(primary()).with(|w| {
        w.topology().durability.sync = vec!["db3".into()];
        w.agent("db3").acknowledging = false;
    });
    assert_eq!(recorded(&joins.step()).sync, ["db3", "db2"]);
}

#[test]
fn reports_configured_durability_that_is_not_in_force() {
    let detail = |change: fn(&mut World)| primary().with(change).step().outcome.detail;
    let more = detail(|w| w.view.config.sync_replicas = 3).to_string();
    assert!(
        more.contains("failover.sync_replicas is 3") && more.contains("1 is in effect"),
        "{more}"
    );
    let less = detail(|w| {
        w.view.config.durability = DurabilityMode::Async;
        w.proposes("db2", DurabilityMode::Lossless);
    });
    assert!(less.to_string().contains("configured on db2"), "{less}");
}

/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
fn new_incarnation_is_recorded_with_a_version_check() {
    let decision = rebooted_member().with(|w| acknowledged(w, 1, 9)).step();
    assert_eq!(recorded(&decision).incarnations["db3"], "db3 anew");
    let checked = write(&decision)
        .ops
        .iter()
        .any(|op| matches!(op, Op::Check(Path::Agent(name), _) if name == "db3"));
    assert!(
        checked,
        "another restart would leave a stale incarnation recorded: {decision:?}"
    );
}

/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
fn missing_quorum_lists_rejected_votes_and_a_hint() {
    let detail = voted()
        .with(|w| w.vote(2).incarnation = "another life".into())
        .step()
        .outcome
        .detail
        .to_string();
    for part in [
        "1 of 2",
        "not counted: db3",
        "last primary (db1) back",
        "--allow-data-loss",
    ] {
        assert!(detail.contains(part), "{detail}");
    }
}

/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
fn removal_drops_the_incarnation_and_a_winner_needs_none() {
    let mut leaves = primary().with(|w| {
        w.topology().durability.retiring = vec!["db3".into()];
        w.agent("db3").source.as_mut().unwrap().sql_running = false;
        w.agent("db3").acknowledges = false;
        w.step();
        acknowledged(w, 1, 9);
    });
    assert!(!recorded(&leaves.step()).incarnations.contains_key("db3"));
    // After a reboot the winner votes as the last writer. The floor covers what it acknowledged as a replica.
    assert!(!recorded(&voted().step()).incarnations.contains_key("db2"));
}

#[test]
fn a_successful_action_backs_off_while_the_server_cannot_be_read() {
    let mut world = replica();
    world.topology().durability.sync.retain(|name| name != "db2");
    world.view.server.unsupported = Some("gtid_mode is ON_PERMISSIVE".into());
    assert_eq!(world.step().rule, Rule::DisableAcks);

    world.now = world.now + Duration::from_millis(100);
    world.succeeded(MysqlKind::Acknowledge, world.now);
    assert!(world.step().outcome.actions.is_empty());

    // A new reading shows that somebody has enabled semi-sync again.
    world.view.server.facts.as_mut().unwrap().1 = world.now;
    assert_eq!(world.step().rule, Rule::DisableAcks);
}
