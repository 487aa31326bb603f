//! Eviction and readmission of a member without an agent, and the tracking of its replication accounts.

use std::collections::BTreeSet;
use std::time::Duration;

use fixtures::world::{
    NOW, T, VERSION, World, account, address, beat_at, gtids, names, old_primary_unfenced, primary, replica, seen,
    uuid, voted, write,
};
use mysql_ha_core::decision::Decision;
use mysql_ha_core::model::action::{MysqlAction, MysqlKind, Op, Path, Record};
use mysql_ha_core::model::records::{DurabilityMode, MemberState, Pause, Topology};
use mysql_ha_core::model::results::{AccountChange, LockedFor};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::Wall;

use super::scenarios::Add;

pub(crate) fn scenarios(case: Add<'_>) {
    account_discovery(case);
    eviction(case);
    readmission(case);
    locks_taken_over(case);
    used_as_recorded(case);
}

fn one(name: &str) -> BTreeSet<String> {
    [name.to_owned()].into()
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn account_discovery(case: Add<'_>) {
    case(
        Rule::RecordAccounts,
        "primary",
        "Members",
        "by which account a member replicates is not recorded",
        primary().with(|w| drop(w.topology().durability.accounts.remove("db3"))),
    );
    case(
        Rule::RecordAccounts,
        "primary",
        "Members",
        "its channel uses another account than its file names",
        primary().with(|w| w.agent("db3").source.as_mut().unwrap().user = "repl".into()),
    );
    case(
        Rule::RecordAccounts,
        "primary",
        "Members",
        "its channel names no account: the entry is removed",
        primary().with(|w| w.agent("db3").source.as_mut().unwrap().user.clear()),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "its agent has just started and not seen its server: the entry stays",
        primary().with(|w| w.view.snapshot.agents.get_mut("db3").unwrap().record.server = None),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "a server outside the sync set reports no account",
        {
            primary().with(|w| {
                w.topology().durability.forget("db3");
                w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
                w.agent("db3").source.as_mut().unwrap().sql_running = false;
                w.topology().durability.accounts.remove("db3");
            })
        },
    );
}

/// db3 is retiring, and its agent has been gone for `since`.
fn gone(since: Duration) -> World {
    primary().with(|w| {
        w.view.snapshot.agents.remove("db3");
        w.facts().replicas.retain(|connected| *connected != uuid("db3"));
        let topology = w.topology();
        topology.members.get_mut("db3").unwrap().state = MemberState::Na;
        topology.durability.retiring = vec!["db3".into()];
        // The cluster was degraded then. Otherwise db3 would also be due to retire.
        w.step_at(NOW - since, |past| {
            past.topology().durability.degraded = true;
            past.agent("db2").acknowledging = false;
        });
    })
}

fn long_gone() -> World {
    gone(T + ms(1))
}

/// `topology` records that db1 evicts db3.
fn recorded() -> World {
    gone(T * 2).with(|w| w.topology().durability.evicted = [("db3".into(), one("db1"))].into())
}

/// Like `recorded`, 2 s after db1 asked to lock the account in `epoch`.
fn locking(epoch: u64) -> World {
    let mut world = recorded();
    assert_eq!(names(&world.step_at(NOW - ms(2_000), in_epoch(epoch))), ["Evict"]);
    world
}

/// Moves db1's term to `epoch`.
fn in_epoch(epoch: u64) -> impl FnOnce(&mut World) {
    move |w| {
        let Node::Present(master) = &mut w.view.snapshot.master else {
            panic!("no master")
        };
        master.record.epoch = epoch;
        (w.topology().epoch, w.lease().epoch, w.local_lease().epoch) = (epoch, epoch, epoch);
    }
}

fn evicted(users: BTreeSet<String>) -> MysqlAction {
    MysqlAction::Evict {
        member: "db3".into(),
        users,
    }
}

/// Records an account change. `begun` and `ended` are in ms before `NOW`.
fn changed(w: &mut World, action: MysqlAction, begun: u64, ended: u64) {
    w.view.server.actions.accounts = Some(AccountChange {
        action,
        begun: NOW - ms(begun),
        ended: NOW - ms(ended),
    });
}

/// db3's account was locked in this epoch, and a heartbeat was sent `beat` ms ago.
fn done(beat: u64) -> World {
    done_in(7, beat)
}

fn done_in(epoch: u64, beat: u64) -> World {
    locking(epoch).with(|w| {
        changed(w, evicted(one(&account("db3"))), 1_000, 500);
        w.view.server.heartbeat = Some(beat_at(NOW - ms(beat)));
    })
}

fn failed(w: &mut World, age: Duration) {
    w.failed(MysqlKind::Evict, "denied", NOW - age, true);
}

fn eviction(case: Add<'_>) {
    case(
        Rule::Evict,
        "primary",
        "Members",
        "its agent is gone: recorded first",
        long_gone(),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "its agent has been gone for the lease TTL",
        gone(T),
    );
    case(Rule::SteadyPrimary, "primary", "", "its account is ours too", {
        long_gone().with(|w| {
            w.view.snapshot.agents.get_mut("db1").unwrap().record.replication_user = account("db3");
        })
    });
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "it shares its account with a server outside the sync set",
        {
            long_gone().with(|w| {
                let mut other = w.view.snapshot.agents["db2"].clone();
                other.record.name = "db4".into();
                other.record.replication_user = account("db3");
                other.record.server = None;
                w.view.snapshot.agents.insert("db4".into(), other);
            })
        },
    );
    case(Rule::SteadyPrimary, "primary", "", "its account was never recorded", {
        long_gone().with(|w| drop(w.topology().durability.accounts.remove("db3")))
    });
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "no other member would be left",
        long_gone().with(|w| w.agent("db2").acknowledging = false),
    );
    case(
        Rule::RestoreSemiSync,
        "degraded",
        "AwaitAcknowledgements",
        "degraded",
        long_gone().with(|w| w.topology().durability.degraded = true),
    );
    let pause = || Pause {
        operation: "op".into(),
        at: Wall::default(),
        for_ms: None,
        reason: String::new(),
    };
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "a pause: agents may be away on purpose",
        long_gone().with(|w| w.view.snapshot.pause = Node::Present(seen(pause(), 0, Duration::ZERO))),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "not retiring yet",
        long_gone().with(|w| w.topology().durability.retiring.clear()),
    );

    case(Rule::Evict, "shut_out", "Evict", "recorded: locked", recorded());
    case(
        Rule::Evict,
        "primary",
        "Members",
        "another primary has recorded itself: we too",
        recorded().with(|w| w.topology().durability.evicted = [("db3".into(), one("db2"))].into()),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "it has failed just now",
        recorded().with(|w| failed(w, ms(5_001))),
    );
    // The two actions have independent retry delays.
    let both_fail = |kinds: [MysqlKind; 2]| {
        World {
            view: recorded().view,
            ..old_primary_unfenced()
        }
        .with(move |w| {
            w.step();
            w.wait(T + ms(1));
            for (kind, age) in kinds.into_iter().zip([900, 400]) {
                w.failed(kind, "no answer", w.now - ms(age), true);
            }
        })
    };
    case(
        Rule::SteadyPrimary,
        "old_primary_unfenced",
        "",
        "it has failed just now, and a fence over the network since",
        both_fail([MysqlKind::Evict, MysqlKind::FenceRemote]),
    );
    case(
        Rule::SteadyPrimary,
        "old_primary_unfenced",
        "",
        "the same the other way round",
        both_fail([MysqlKind::FenceRemote, MysqlKind::Evict]),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Evict",
        "it has failed a minute ago",
        recorded().with(|w| failed(w, ms(60_001))),
    );
    case(
        Rule::Evict,
        "shut_out",
        "Evict",
        "done before it was recorded: done again",
        locking(7).with(|w| changed(w, evicted(one(&account("db3"))), 2_001, 500)),
    );
    case(
        Rule::Evict,
        "shut_out",
        "Evict",
        "done in an earlier epoch",
        done_in(6, 400),
    );
    case(Rule::Evict, "shut_out", "Evict", "another account was locked", {
        locking(7).with(|w| changed(w, evicted(one("repl")), 1_000, 500))
    });
    case(Rule::Evict, "shut_out", "Evict", "readmitted since", {
        done(400).with(|w| changed(w, MysqlAction::Readmit { member: "db3".into() }, 300, 200))
    });
    case(
        Rule::Evict,
        "primary",
        "Members",
        "done, and a later heartbeat is acknowledged: leaves the sync set",
        done(499),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "done, and the heartbeat was sent before",
        done(500),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "done, and it is connected all the same",
        done(499).with(|w| w.facts().replicas.push(uuid("db3"))),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "done, and the server was not read since",
        done(499).with(|w| w.view.server.facts.as_mut().unwrap().1 = NOW - ms(500)),
    );
    case(
        Rule::EnforceSemiSync,
        "primary",
        "AwaitAcknowledgements",
        "done, and commits do not wait any more",
        done(499).with(|w| w.facts().semi_sync.source.as_mut().unwrap().on = false),
    );
}

/// db1 has locked db3's account, and db3's agent is back.
fn back() -> World {
    primary().with(|w| w.topology().durability.evicted = [("db3".into(), one("db1"))].into())
}

/// Like `back`, with db3 outside the sync set.
fn back_outside(acknowledges: bool) -> World {
    back().with(|w| {
        w.topology().durability.sync.retain(|name| name != "db3");
        w.agent("db3").acknowledges = acknowledges;
        w.agent("db3").acknowledging = acknowledges;
    })
}

fn readmission(case: Add<'_>) {
    case(Rule::Readmit, "primary", "Readmit", "back, and in the sync set", back());
    case(
        Rule::Readmit,
        "primary",
        "Readmit Members",
        "back, and not acknowledging",
        back_outside(false),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "Members",
        "back, and may acknowledge: recorded first",
        back_outside(true),
    );
    case(
        Rule::RetireMember,
        "primary",
        "Members",
        "back, retiring and replicating: reinstated first",
        back().with(|w| w.topology().durability.retiring = vec!["db3".into()]),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "back, retiring, and may acknowledge",
        {
            back().with(|w| {
                w.topology().durability.retiring = vec!["db3".into()];
                w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
                w.agent("db3").source.as_mut().unwrap().sql_running = false;
            })
        },
    );
    case(Rule::SteadyPrimary, "primary", "", "its agent is gone", {
        back().with(|w| {
            w.view.snapshot.agents.remove("db3");
            w.topology().members.get_mut("db3").unwrap().state = MemberState::Na;
            w.topology().durability.sync.retain(|name| name != "db3");
        })
    });
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "another primary has locked it, not we",
        back().with(|w| w.topology().durability.evicted = [("db3".into(), one("db2"))].into()),
    );
    case(Rule::Readmit, "primary", "Readmit", "it has left the cluster", {
        back().with(|w| {
            w.view.snapshot.agents.remove("db3");
            w.topology().members.remove("db3");
            w.topology().durability.forget("db3");
        })
    });
    case(
        Rule::Readmit,
        "primary",
        "Readmit",
        "async: commits wait for no replica",
        {
            back_outside(true).with(|w| {
                w.topology().durability.mode = DurabilityMode::Async;
                w.view.config.durability = DurabilityMode::Async;
                w.topology().durability.sync.clear();
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "it has failed just now",
        back().with(|w| w.failed(MysqlKind::Readmit, "denied", w.now - ms(5_001), true)),
    );
    case(
        Rule::Readmit,
        "primary",
        "Readmit",
        "an eviction has failed just now",
        back().with(|w| failed(w, ms(5_001))),
    );
    case(Rule::Readmit, "primary", "Members", "unlocked: recorded", {
        back().with(|w| changed(w, MysqlAction::Readmit { member: "db3".into() }, 300, 200))
    });
    case(Rule::Readmit, "primary", "Readmit", "another member was unlocked", {
        back().with(|w| changed(w, MysqlAction::Readmit { member: "db2".into() }, 300, 200))
    });
}

/// `topology` was recreated without db3. Its account is still locked on db1, so it cannot connect.
fn refused() -> World {
    back_outside(false).with(|w| {
        w.topology().durability.evicted.clear();
        w.topology().durability.forget("db3");
        w.topology().members.remove("db3");
        let source = w.agent("db3").source.as_mut().unwrap();
        (source.io_running, source.server_uuid) = (false, None);
        source.error = Some("Account is locked.".into());
        w.facts().replicas.retain(|connected| *connected != uuid("db3"));
    })
}

/// Like `refused`, after a lookup has found the accounts of `members` locked.
fn found(members: &[&str]) -> World {
    found_in(7, members)
}

fn found_in(epoch: u64, members: &[&str]) -> World {
    refused().with(|w| {
        let members = members.iter().map(|name| (*name).to_owned()).collect();
        assert_eq!(names(&w.step_at(NOW - ms(500), in_epoch(epoch))), ["FindLocked"]);
        w.view.server.actions.locked = Some(LockedFor {
            members,
            begun: NOW - ms(400),
        });
    })
}

fn locks_taken_over(case: Add<'_>) {
    case(
        Rule::RecoverEvictions,
        "primary",
        "FindLocked",
        "a replica is refused: is it locked out here?",
        refused(),
    );
    case(
        Rule::RecoverEvictions,
        "primary",
        "FindLocked",
        "locked accounts were listed in an earlier term",
        found_in(6, &["db3"]),
    );
    case(
        Rule::RecoverEvictions,
        "primary",
        "Members",
        "locked, but not recorded",
        found(&["db3"]),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "not locked by an agent: the operator's lock stays",
        found(&[]),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "locked, and may acknowledge outside the sync set",
        found(&["db3"]).with(|w| w.agent("db3").acknowledges = true),
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "another member is locked, and its agent is gone",
        found(&["db4"]),
    );
    case(Rule::Readmit, "primary", "Readmit", "recorded: the ordinary way", {
        found(&["db3"]).with(|w| w.topology().durability.evicted = [("db3".into(), one("db1"))].into())
    });
    case(
        Rule::Readmit,
        "primary",
        "Readmit",
        "the same, readmitted before this server was cloned",
        {
            found(&["db3"]).with(|w| {
                w.topology().durability.evicted = [("db3".into(), one("db1"))].into();
                changed(w, MysqlAction::Readmit { member: "db3".into() }, 900, 800);
            })
        },
    );
    case(
        Rule::SteadyPrimary,
        "primary",
        "",
        "a replica is refused by another server than ours",
        refused().with(|w| w.agent("db3").source.as_mut().unwrap().address = address("db2")),
    );
}

fn used_as_recorded(case: Add<'_>) {
    let entry = |w: &mut World, user: &str| drop(w.topology().durability.accounts.insert("db2".into(), one(user)));
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "the recorded account is another than the file's: switches off",
        replica().with(|w| entry(w, "repl")),
    );
    case(
        Rule::DisableAcks,
        "following",
        "Acknowledge",
        "the recorded account is another than the channel's: switches off",
        replica().with(|w| w.channel().user = "repl".into()),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "no account is recorded: it keeps acknowledging",
        replica().with(|w| w.topology().durability.accounts.clear()),
    );
    let both = || {
        replica().with(|w| {
            w.channel().user = "repl".into();
            w.topology()
                .durability
                .accounts
                .get_mut("db2")
                .unwrap()
                .insert("repl".into());
        })
    };
    case(
        Rule::SteadyReplica,
        "following",
        "Replicate",
        "the file names another account, and both are recorded",
        both(),
    );
    case(
        Rule::SteadyReplica,
        "following",
        "",
        "the same, and not readmitted by this server",
        {
            both().with(|w| {
                w.failed(MysqlKind::Replicate, "denied", NOW - ms(59_999), true);
            })
        },
    );

    let adopted = || {
        both().with(|w| {
            let semi_sync = w.facts().semi_sync.replica.as_mut().unwrap();
            semi_sync.enabled = false;
            semi_sync.active = false;
            w.topology().durability.degraded = true;
        })
    };
    case(
        Rule::ReconcileAcks,
        "following",
        "Replicate",
        "the account changes before commits depend on this replica",
        adopted(),
    );
    case(
        Rule::ReconcileAcks,
        "following",
        "Acknowledge",
        "commits may be waiting: it acknowledges before it changes the account",
        adopted().with(|w| w.topology().durability.degraded = false),
    );
    case(
        Rule::ReconcileAcks,
        "following",
        "Acknowledge",
        "the change of account has failed: it acknowledges with the old one",
        adopted().with(|w| w.failed(MysqlKind::Replicate, "denied", NOW - ms(1), true)),
    );
}

/// Returns the `topology` that a decision writes, and the transaction's other operations.
fn next(decision: &Decision) -> (Topology, Vec<Op>) {
    let ops = write(decision).ops.clone();
    let (set, checks): (Vec<Op>, Vec<Op>) = ops
        .into_iter()
        .partition(|op| matches!(op, Op::Set(Path::Topology, ..)));
    match set.into_iter().next() {
        Some(Op::Set(_, Record::Topology(next), VERSION)) => (*next, checks),
        other => panic!("no topology is recorded: {other:?}"),
    }
}

/// See `docs/internals/hazards.md#18-stale-membership`.
#[test]
fn account_is_recorded_with_a_version_check() {
    let reported = primary().with(|w| {
        w.topology().durability.accounts.remove("db3");
        w.agent("db3").source.as_mut().unwrap().user = "repl".into();
    });
    let (topology, checks) = next(&reported.clone().step());
    let both: BTreeSet<String> = ["repl".to_owned(), account("db3")].into();
    assert_eq!(
        topology.durability.accounts["db3"], both,
        "expected the configured account and the channel's account"
    );
    assert_eq!(checks, [Op::Check(Path::Agent("db3".into()), VERSION)]);
}

/// See `docs/internals/hazards.md#6-incomplete-eviction`.
#[test]
fn evicted_member_leaves_the_sync_set_with_a_floor() {
    let (topology, beside) = next(&done(499).step());
    let reported =
        |op: &Op| matches!(op, Op::Create(Path::NewIncident, Record::Incident(reported)) if reported.subject == "db3");
    assert!(
        beside.iter().all(reported) && beside.len() == 1,
        "the incident must be written with the record: {beside:?}"
    );
    let durability = topology.durability;
    assert_eq!((durability.sync, durability.retiring), (vec!["db2".to_owned()], vec![]));
    assert_eq!(
        durability.floor,
        gtids(9),
        "the floor must be the set executed before the heartbeat"
    );
    assert_eq!(
        durability.evicted["db3"],
        one("db1"),
        "the record must list where the account is locked"
    );
    assert_eq!(
        durability.accounts["db3"],
        one(&account("db3")),
        "the next primary must also lock the account"
    );
}

/// The account is locked only on the previous primary. See `docs/internals/hazards.md#6-incomplete-eviction`.
#[test]
fn eviction_carries_over_to_the_next_primary() {
    let claim = |change: fn(&mut World)| {
        let mut world = voted().with(|w| {
            w.topology().durability.sync = vec!["db2".into()];
            w.topology().durability.evicted = [("db3".into(), one("db1"))].into();
        });
        world = world.with(change);
        let decision = world.step();
        assert_eq!(decision.rule, Rule::Claim, "{}", decision.outcome.detail);
        next(&decision).0.durability.sync
    };
    let gone = claim(|w| drop((w.view.snapshot.agents.remove("db3"), w.view.snapshot.locks.remove(&2))));
    assert_eq!(gone, ["db2", "db3"]);
    assert_eq!(claim(|w| w.agent("db3").acknowledges = true), ["db2", "db3"]);
    assert_eq!(
        claim(|w| w.agent("db3").acknowledges = false),
        ["db2"],
        "db3 reports that it does not acknowledge"
    );
}

#[test]
fn status_reports_evicted_and_unevictable_members() {
    let detail = |mut world: World| world.step().outcome.detail;
    let shared = detail(long_gone().with(|w| {
        w.view.snapshot.agents.get_mut("db1").unwrap().record.replication_user = account("db3");
    }));
    assert!(shared.to_string().contains("'repl_db3' is shared with db1"), "{shared}");
    let out = detail(recorded().with(|w| w.topology().durability.sync = vec!["db2".into()])).to_string();
    assert!(out.contains("db3: evicted") && out.contains("locked on db1"), "{out}");
    let denied = detail(recorded().with(|w| failed(w, ms(1)))).to_string();
    assert!(denied.contains("denied"), "{denied}");
}

#[test]
fn readmitted_member_is_no_longer_locked() {
    let mut w = found(&["db3", "db4"]);
    let readmit = MysqlAction::Readmit { member: "db3".into() };
    let running = w.start(readmit, NOW - ms(2));
    w.succeed(running, NOW - ms(1));
    assert_eq!(
        w.view.server.actions.locked.unwrap().members,
        one("db4"),
        "the member would otherwise be recorded again"
    );
}
