//! Tests the rules of `core::recovery::rewind`, which decide what `prestart` may roll back. db2 died as the primary of
//! epoch 6, and db1 took over in epoch 7.

use std::time::Duration;

use fixtures::world::{NOW, World, primary, uuid, vacant, voted};
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::records::MemberState;
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};
use mysql_ha_core::readiness::Forecast;
use mysql_ha_core::recovery::rewind::{
    Ending, FileId, LastSeen, NoRewind, NoRewindKind, StartedOn, StoppedServer, Tail, Transaction, WriteConditions,
    check_local_state, cut,
};
use mysql_ha_core::recovery::successor::{
    Down, DownServer, ExitCause, MayMove, TakeoverProgress, TakeoverTimeouts, exit_time_applies, expect_failover,
    remaining_delay, takeover_progress,
};

/// How long mysqld's start may be held back.
const HOLD: Duration = Duration::from_mins(15);

const INCARNATION: FileId = FileId { inode: 7, born: 7 };
/// The newest binary log file.
const LOG: FileId = FileId { inode: 8, born: 6 };
const WROTE: WriteConditions = WriteConditions {
    epoch: 6,
    lossless: true,
    waited: true,
};

fn default_last_seen() -> LastSeen {
    LastSeen {
        cluster: "orders".into(),
        server_uuid: uuid("db2"),
        files: ServerFiles::default(),
        incarnation: INCARNATION,
        synced: true,
        wrote: Some(WROTE),
        unmanaged_replicas: vec![],
        log: None,
        answers: false,
        ending: false,
        former: None,
    }
}

fn stopped_server(last_seen: &LastSeen) -> StoppedServer<'_> {
    StoppedServer {
        seen: last_seen,
        cluster: "orders",
        server_uuid: Some(&last_seen.server_uuid),
        incarnation: Some(INCARNATION),
        file: "binlog.000007",
        id: Some(LOG),
        in_use: true,
        is_out_of_order: false,
        started_on: None,
        copied: false,
    }
}

#[test]
fn local_conditions_rule_out_a_rewind() {
    let recorded = default_last_seen();
    assert_eq!(check_local_state(&stopped_server(&recorded)), Ok(WROTE));
    assert_eq!(
        check_local_state(&StoppedServer {
            copied: true,
            ..stopped_server(&recorded)
        }),
        Ok(WROTE),
        "no data has been dropped for the clone yet"
    );
    type Change = (RewindRule, NoRewindKind, fn(&mut LastSeen), fn(&mut StoppedServer<'_>));
    let none = |_: &mut LastSeen| {};
    let same = |_: &mut StoppedServer<'_>| {};
    let cases: [Change; 15] = [
        (RewindRule::NotLossless, NoRewindKind::Refused, none, |server| {
            server.is_out_of_order = true
        }),
        (
            RewindRule::OtherServer,
            NoRewindKind::Refused,
            |last_seen| last_seen.cluster = "others".into(),
            same,
        ),
        (RewindRule::OtherServer, NoRewindKind::Refused, none, |server| {
            server.server_uuid = Some("another")
        }),
        (RewindRule::OtherServer, NoRewindKind::Refused, none, |server| {
            server.server_uuid = None
        }),
        (RewindRule::FreshClone, NoRewindKind::Nothing, none, |server| {
            (server.server_uuid, server.copied) = (None, true)
        }),
        (RewindRule::CleanShutdown, NoRewindKind::Nothing, none, |server| {
            server.in_use = false
        }),
        (
            RewindRule::KilledInShutdown,
            NoRewindKind::Refused,
            |last_seen| last_seen.ending = true,
            same,
        ),
        (
            RewindRule::NotWritable,
            NoRewindKind::Nothing,
            |last_seen| last_seen.wrote = None,
            same,
        ),
        (RewindRule::Restarted, NoRewindKind::Refused, none, |server| {
            server.incarnation = None
        }),
        (RewindRule::Restarted, NoRewindKind::Refused, none, |server| {
            server.incarnation = Some(FileId { born: 8, ..INCARNATION })
        }),
        (
            RewindRule::NotLossless,
            NoRewindKind::Refused,
            |last_seen| {
                last_seen.wrote = Some(WriteConditions {
                    lossless: false,
                    ..WROTE
                })
            },
            same,
        ),
        (
            RewindRule::NotLossless,
            NoRewindKind::Refused,
            |last_seen| last_seen.wrote = Some(WriteConditions { waited: false, ..WROTE }),
            same,
        ),
        (
            RewindRule::UnsyncedCommits,
            NoRewindKind::Refused,
            |last_seen| last_seen.synced = false,
            same,
        ),
        (
            RewindRule::UnmanagedReplicas,
            NoRewindKind::Refused,
            |last_seen| last_seen.unmanaged_replicas = vec!["unmanaged".into()],
            same,
        ),
        // The first rule that refuses is reported.
        (
            RewindRule::CleanShutdown,
            NoRewindKind::Nothing,
            |last_seen| last_seen.synced = false,
            |stopped_server| stopped_server.in_use = false,
        ),
    ];
    for (rule, kind, change, move_on) in cases {
        let mut last_seen = default_last_seen();
        change(&mut last_seen);
        let mut stopped_server = stopped_server(&last_seen);
        move_on(&mut stopped_server);
        let leave = check_local_state(&stopped_server).unwrap_err();
        assert_eq!((leave.rule, leave.kind), (rule, kind), "{leave:?}");
    }
}

/// `RESET BINARY LOGS AND GTIDS` restarts the numbering, so a recorded file name can be reused.
#[test]
fn only_the_binlog_of_the_last_start_counts_as_tried() {
    let recorded = default_last_seen();
    let rule = |path: &str, then, now| {
        let on = StartedOn {
            path: path.into(),
            id: then,
        };
        check_local_state(&StoppedServer {
            id: now,
            started_on: Some(&on),
            ..stopped_server(&recorded)
        })
        .map_err(|leave| leave.rule)
    };
    let another = Some(FileId { born: 5, ..LOG });
    assert_eq!(rule("binlog.000006", Some(LOG), Some(LOG)), Ok(WROTE));
    assert_eq!(rule("binlog.000007", another, Some(LOG)), Ok(WROTE));
    // If a file id is unknown, only the names are compared.
    for (then, now) in [(Some(LOG), Some(LOG)), (None, Some(LOG)), (another, None)] {
        assert_eq!(
            rule("binlog.000007", then, now),
            Err(RewindRule::InterruptedRecovery),
            "{then:?} {now:?}"
        );
    }
}

/// db1 is the primary of epoch 7 and db3 its replica. No acknowledged write has been lost since epoch 3.
fn taken_over() -> World {
    primary().with(|world| world.topology().kept_since = Some(3))
}

fn takeover_progress_of(
    world: &World,
    name: &str,
    last_seen: &LastSeen,
    wrote: WriteConditions,
    may_move: bool,
) -> TakeoverProgress {
    let ours = DownServer {
        name,
        seen: last_seen,
        wrote,
        published_after: NOW,
    };
    takeover_progress(&world.view.snapshot, ours, MayMove(may_move))
}

fn progress_of_db2(world: &World, may_move: bool) -> TakeoverProgress {
    takeover_progress_of(world, "db2", &default_last_seen(), WROTE, may_move)
}

#[test]
fn rewinds_once_all_others_replicate_from_the_new_primary() {
    let TakeoverProgress::Settled(found) = progress_of_db2(&taken_over(), true) else {
        panic!("{:?}", progress_of_db2(&taken_over(), true))
    };
    assert_eq!((found.name.as_str(), found.server_uuid), ("db1", uuid("db1")));
}

/// Otherwise, primaries that died in succession would each wait for the others to rejoin, and none would start.
#[test]
fn later_primary_need_not_be_replicating() {
    let settled = |led| {
        let world = taken_over().with(|world| {
            let other = world.agent("db3");
            (
                other.source,
                other.healthy,
                other.last_seen_epoch,
                other.last_primary_epoch,
            ) = (None, false, None, Some(led));
        });
        matches!(
            takeover_progress_of(
                &world,
                "db2",
                &default_last_seen(),
                WriteConditions { epoch: 4, ..WROTE },
                true
            ),
            TakeoverProgress::Settled(_)
        )
    };
    assert_eq!([3, 5, 6].map(settled), [false, true, true]);
}

/// A diverged server may not replicate for days. Its old channel may still point at the dead primary, but can receive
/// nothing from it.
#[test]
fn server_without_a_source_has_reported_all_its_gtids() {
    for source in [None, Some("db4"), Some("db2")] {
        let world = taken_over().with(|world| {
            world.view.snapshot.agents.get_mut("db3").unwrap().first_seen = NOW;
            let out = world.agent("db3");
            out.errant = gtid("db3", 1);
            match source {
                None => out.source = None,
                Some(source) => {
                    let out = out.source.as_mut().unwrap();
                    (out.server_uuid, out.io_running) = (Some(uuid(source)), source != "db2");
                }
            }
        });
        assert!(
            matches!(progress_of_db2(&world, true), TakeoverProgress::Settled(_)),
            "{:?}",
            progress_of_db2(&world, true)
        );
    }
}

#[test]
fn waits_only_while_roles_are_unsettled() {
    type Change = fn(&mut World);
    let unsettled: [(RewindRule, Change); 8] = [
        // Nobody has been promoted, or not yet.
        (RewindRule::NoSuccessor, |world| world.topology().epoch = 6),
        (RewindRule::NoSuccessor, |world| {
            (world.topology().epoch, world.topology().primary) = (6, None)
        }),
        // db1 has claimed the epoch and is enabling writes.
        (RewindRule::PromotionInProgress, |world| world.topology().primary = None),
        (RewindRule::PromotionInProgress, |world| {
            world.topology().members.get_mut("db1").unwrap().state = MemberState::Na
        }),
        // db1 was writable and has failed too.
        (RewindRule::SuccessorLost, |world| {
            (world.topology().primary, world.view.snapshot.master) = (None, Node::Absent)
        }),
        (RewindRule::SuccessorLost, |world| {
            world.view.snapshot.master = Node::Absent
        }),
        // db1 has failed, and only db2 is eligible.
        (RewindRule::NoWritableSuccessor, |world| {
            world.view.snapshot.master = Node::Absent;
            for other in ["db1", "db3"] {
                world.view.snapshot.agents.get_mut(other).unwrap().record.priority = 0;
            }
        }),
        // db1 failed before it enabled writes.
        (RewindRule::NoWritableSuccessor, |world| {
            (world.topology().primary, world.view.snapshot.master) = (None, Node::Absent);
            (world.topology().last_writer, world.lease().writes_enabled) = (Some("db2".into()), false);
        }),
    ];
    for (rule, change) in unsettled {
        let world = taken_over().with(change);
        let found = progress_of_db2(&world, true);
        assert!(
            matches!(&found, TakeoverProgress::Unsettled(leave) if leave.rule == rule),
            "{rule:?}: {found:?}"
        );
    }
    let never: [(RewindRule, Change); 7] = [
        (RewindRule::NotInTopology, |world| {
            world.view.snapshot.topology = Node::Absent
        }),
        (RewindRule::NotInTopology, |world| {
            world.topology().members.get_mut("db2").unwrap().server_uuid = "another".into()
        }),
        (RewindRule::NotInTopology, |world| {
            drop(world.topology().members.remove("db2"))
        }),
        (RewindRule::LossyPromotion, |world| world.topology().forced = Some(7)),
        (RewindRule::LossyPromotion, |world| world.topology().kept_since = None),
        (RewindRule::LossyPromotion, |world| {
            world.topology().kept_since = Some(7)
        }),
        // A pause prevents role changes.
        (RewindRule::NoSuccessor, |world| {
            world.topology().epoch = 6;
            world.lease().paused = Some("op".into());
        }),
    ];
    for (rule, change) in never {
        let world = taken_over().with(change);
        assert!(
            matches!(progress_of_db2(&world, true), TakeoverProgress::Never(leave) if leave.rule == rule),
            "{rule:?}: {:?}",
            progress_of_db2(&world, true)
        );
    }
    // A non-member may use any source, because rule `ReceivedElsewhere` checks its received set.
    let joins = taken_over().with(|world| {
        world.topology().members.remove("db3");
        world.agent("db3").source = None;
    });
    assert!(matches!(progress_of_db2(&joins, true), TakeoverProgress::Settled(_)));
    // An earlier forced promotion cannot have lost db2's writes.
    assert!(matches!(
        progress_of_db2(&taken_over().with(|world| world.topology().forced = Some(6)), true),
        TakeoverProgress::Settled(_)
    ));
    // Do not wait in `manual` mode, or if mysqld is expected back before a failover.
    let own = taken_over().with(|world| world.topology().epoch = 6);
    assert!(matches!(
        progress_of_db2(&own, false),
        TakeoverProgress::Never(leave) if leave.rule == RewindRule::NoSuccessor && leave.kind == NoRewindKind::Nothing
    ));
}

/// db3 may have received what db2 had in flight.
#[test]
fn no_rewind_while_a_server_may_have_more() {
    let doubtful: [fn(&mut World); 9] = [
        |world| drop(world.view.snapshot.agents.remove("db3")),
        |world| world.view.snapshot.agents.get_mut("db3").unwrap().record.server = None,
        // db3 is down and has not been primary since, so its published received set may be stale.
        |world| (world.agent("db3").source, world.agent("db3").last_seen_epoch) = (None, None),
        |world| {
            (
                world.agent("db3").last_seen_epoch,
                world.agent("db3").last_primary_epoch,
            ) = (None, Some(5))
        },
        // Data that was in transit when db2 died may still arrive.
        |world| world.agent("db3").source.as_mut().unwrap().server_uuid = Some(uuid("db2")),
        |world| {
            let source = world.agent("db3").source.as_mut().unwrap();
            (source.server_uuid, source.address) = (None, "db2:3306".into());
        },
        // db3 was disconnected, but that report may be from while db2 was only stalled.
        |world| {
            let source = world.agent("db3").source.as_mut().unwrap();
            (source.server_uuid, source.io_running) = (Some(uuid("db2")), false);
        },
        // db3's last report is from epoch 5. It may have replicated from db2 in epoch 6.
        |world| world.agent("db3").last_seen_epoch = Some(5),
        // A server that is not yet a member may also have replicated from db2.
        |world| {
            world.topology().members.remove("db3");
            (world.agent("db3").source, world.agent("db3").last_seen_epoch) = (None, Some(6));
        },
    ];
    for (number, change) in doubtful.into_iter().enumerate() {
        let found = progress_of_db2(&taken_over().with(change), true);
        let right = matches!(&found, TakeoverProgress::Doubtful(primary, leave)
            if primary.name == "db1" && leave.rule == RewindRule::UnknownReceiver);
        assert!(right, "{number}: {found:?}");
    }
}

/// db1 died as the primary of epoch 7, and db2 leads the election. With a quorum, db2 takes over regardless of its
/// backlog or db1's configuration. Without one, db1's vote may be needed.
#[test]
fn waits_for_a_leader_with_a_quorum() {
    let last_seen = LastSeen {
        server_uuid: uuid("db1"),
        ..default_last_seen()
    };
    let since = |epoch, world: World, may_move| match takeover_progress_of(
        &world,
        "db1",
        &last_seen,
        WriteConditions { epoch, ..WROTE },
        may_move,
    ) {
        TakeoverProgress::Unsettled(leave) => (leave.rule, true),
        TakeoverProgress::Never(leave) => (leave.rule, false),
        settled => panic!("{settled:?}"),
    };
    let progress_of = |world, may_move| since(7, world, may_move);
    assert_eq!(progress_of(voted(), true), (RewindRule::PromotionInProgress, true));
    assert_eq!(progress_of(voted(), false), (RewindRule::PromotionInProgress, true));
    let alone = || voted().with(|world| drop(world.view.snapshot.locks.remove(&2)));
    assert_eq!(progress_of(alone(), true), (RewindRule::NoSuccessor, true));
    assert_eq!(progress_of(alone(), false), (RewindRule::NoSuccessor, false));
    // db1's successor has failed too.
    let later = |world: World| since(6, world.with(|world| world.topology().kept_since = Some(3)), true);
    assert_eq!(
        (later(voted()), later(alone())),
        (
            (RewindRule::PromotionInProgress, true),
            (RewindRule::NoWritableSuccessor, true)
        )
    );
    // db1's own stale vote does not count.
    assert_eq!(
        progress_of(vacant().lock(1, "db1", 9), true),
        (RewindRule::NoSuccessor, true)
    );
}

fn gtid(name: &str, number: u64) -> GtidSet {
    format!("{}:{number}", uuid(name)).parse().unwrap()
}

/// The end of db2's binary log, with transactions 5 and 6 in flight.
fn tail(endings: [Ending; 2]) -> Tail {
    let [first, second] = endings;
    let one = |number, at, ending| Transaction {
        at,
        gtid: gtid("db2", number),
        missing: true,
        ending,
    };
    Tail {
        previous: gtid("db2", 1),
        head: 158,
        transactions: vec![one(5, 500, first), one(6, 700, second)],
        whole: 900,
        length: 920,
    }
}

fn executed() -> GtidSet {
    format!("{}:1-9,{}:1-4", uuid("db1"), uuid("db2")).parse().unwrap()
}

#[test]
fn truncates_at_the_first_missing_transaction() {
    let cut = cut(
        &tail([Ending::Xid, Ending::XaPrepare]),
        &default_last_seen(),
        &executed(),
        &ClusterSnapshot::default(),
        (8, 0, 30),
    )
    .unwrap();
    let gtids: GtidSet = format!("{}:5-6", uuid("db2")).parse().unwrap();
    assert_eq!((cut.at, cut.whole, cut.count, cut.gtids), (500, 900, 2, gtids));
}

#[test]
fn binlog_contents_rule_out_a_rewind() {
    type Change = (RewindRule, fn(&mut Tail), fn(&mut World));
    let same = |_: &mut Tail| {};
    let none = |_: &mut World| {};
    let cases: [Change; 10] = [
        (RewindRule::EarlierFile, |tail| tail.previous = gtid("db2", 5), none),
        (RewindRule::EarlierFile, |tail| tail.previous = gtid("db3", 1), none),
        (RewindRule::NothingMissing, |tail| tail.transactions.clear(), none),
        (
            RewindRule::NotASuffix,
            |tail| tail.transactions[1].missing = false,
            none,
        ),
        (
            RewindRule::AlreadyApplied,
            |tail| tail.transactions[1].gtid = gtid("db3", 1),
            none,
        ),
        (
            RewindRule::NotTransactional,
            |tail| tail.transactions[0].ending = Ending::Other("a statement".into()),
            none,
        ),
        (
            RewindRule::NotTransactional,
            |tail| tail.transactions[1].ending = Ending::Other("compressed".into()),
            none,
        ),
        // MySQL 8.0.29 would keep the prepared XA transaction.
        (
            RewindRule::XaPrepare,
            |tail| tail.transactions[1].ending = Ending::XaPrepare,
            none,
        ),
        (RewindRule::ReceivedElsewhere, same, |world| {
            world.agent("db3").retrieved = gtid("db2", 6)
        }),
        (RewindRule::ReceivedElsewhere, same, |world| {
            world.agent("db3").executed = gtid("db2", 5)
        }),
    ];
    for (rule, change, elsewhere) in cases {
        let mut tail = tail([Ending::Xid, Ending::Definition]);
        change(&mut tail);
        let world = taken_over().with(elsewhere);
        let leave = cut(
            &tail,
            &default_last_seen(),
            &executed(),
            &world.view.snapshot,
            (8, 0, 29),
        )
        .unwrap_err();
        assert_eq!(
            (leave.rule, leave.kind == NoRewindKind::Nothing),
            (rule, rule == RewindRule::NothingMissing),
            "{leave:?}"
        );
    }
}

/// During a takeover, mysqld stays down for a bounded time, because crash recovery would commit transactions that the
/// new primary lacks. If the cluster cannot be queried, a server that a fence killed stays down longer.
#[test]
fn waits_until_the_new_primary_responds() {
    let second = Duration::from_secs(1);
    let timeout = TakeoverTimeouts {
        catch_up: second * 60,
        begin: second * 15,
        cooldown: second * 50,
    };
    let (catch_up, begin) = (Some(timeout.catch_up), Some(timeout.begin));
    for (rule, fenced, died) in [
        (RewindRule::NoZookeeper, Some(HOLD), catch_up),
        (RewindRule::NoWritableSuccessor, catch_up, None),
        (RewindRule::SuccessorUnreachable, Some(HOLD), catch_up),
        (RewindRule::PromotionInProgress, catch_up, catch_up),
        (RewindRule::UnknownReceiver, catch_up, catch_up),
        (RewindRule::FailoverExpected, begin, begin),
        (RewindRule::SuccessorLost, Some(HOLD), Some(second * 110)),
        (RewindRule::DiskStalled, catch_up, catch_up),
        (RewindRule::TimedOut, catch_up, catch_up),
        (RewindRule::NotInTopology, None, None),
        (RewindRule::NoSuccessor, None, None),
        (RewindRule::LossyPromotion, None, None),
        (RewindRule::NoStateFile, None, None),
    ] {
        let leave = refused(rule);
        for (recorded, bound) in [(ExitCause::Fenced, fenced), (ExitCause::by(&leave), died)] {
            let after = |ago| {
                remaining_delay(
                    &leave,
                    Down {
                        ago,
                        recorded_cause: recorded,
                    },
                    timeout,
                )
            };
            assert_eq!(
                after(second),
                bound.map(|bound| bound - second),
                "{rule:?} {recorded:?}"
            );
            assert_eq!(
                after(bound.unwrap_or(second)),
                None,
                "{rule:?} {recorded:?}: the wait must be over"
            );
        }
    }
}

/// The agent died with mysqld, so the lease remains valid for a few seconds.
#[test]
fn server_about_to_be_replaced_is_not_started() {
    let rule = |ready| {
        let forecast = Forecast {
            ready,
            reason: "",
            text: "db2 would take over".into(),
            would_be_lost: None,
            estimated_ms: None,
        };
        expect_failover(NoRewind::nothing(RewindRule::NoSuccessor, "why"), &forecast).rule
    };
    assert_eq!(
        [rule(true), rule(false)],
        [RewindRule::FailoverExpected, RewindRule::NoSuccessor]
    );
}

/// ZooKeeper returns 55 s after a power failure. The successor must still get its full time to catch up.
#[test]
fn waiting_for_zookeeper_does_not_use_up_the_time_for_a_takeover() {
    let recorded = |leave: &NoRewind| Down {
        ago: Duration::from_secs(55),
        recorded_cause: ExitCause::by(leave),
    };
    assert!(exit_time_applies(
        &refused(RewindRule::NoZookeeper),
        recorded(&refused(RewindRule::NoZookeeper))
    ));
    assert!(
        !exit_time_applies(
            &refused(RewindRule::PromotionInProgress),
            recorded(&refused(RewindRule::NoZookeeper))
        ),
        "the timer must restart once"
    );
    assert!(
        exit_time_applies(
            &refused(RewindRule::NoZookeeper),
            recorded(&refused(RewindRule::PromotionInProgress))
        ),
        "the timer must not restart when ZooKeeper is unreachable again"
    );
    assert!(exit_time_applies(
        &refused(RewindRule::PromotionInProgress),
        Down {
            recorded_cause: ExitCause::Fenced,
            ..recorded(&refused(RewindRule::NoZookeeper))
        }
    ));
}

#[test]
fn files_are_located_from_server_variables() {
    let of = |home, data, temp| ServerFiles::of("/var/lib/mysql/", "/log/binlog.index", "relay", home, data, temp);
    let default = of(None, "ibdata1:12M:autoextend", "ibtmp1:12M:autoextend").unwrap();
    assert_eq!(
        (default.system.as_str(), default.temporary.as_str()),
        ("/var/lib/mysql/ibdata1", "/var/lib/mysql/ibtmp1")
    );
    let elsewhere = of(Some("/innodb"), "a/ibdata1:1G;ibdata2:1G", "../tmp/ibtmp1:12M").unwrap();
    assert_eq!(
        (elsewhere.system.as_str(), elsewhere.temporary.as_str()),
        ("/innodb/a/ibdata1", "/innodb/../tmp/ibtmp1")
    );
    let absolute = of(Some(""), "/x/ibdata1:1G", "/y/ibtmp1:1G").unwrap();
    assert_eq!(
        (absolute.system.as_str(), absolute.temporary.as_str()),
        ("/x/ibdata1", "/y/ibtmp1")
    );
    assert_eq!(of(None, "/dev/sdb1:10Gnewraw", "ibtmp1:12M"), None);
    assert_eq!(ServerFiles::of("", "", "", None, "ibdata1", "ibtmp1"), None);
}

fn refused(rule: RewindRule) -> NoRewind {
    NoRewind::refused(rule, "why")
}
