//! The decisions of a standby cluster (`docs/internals/standby.md`).

use std::time::Duration;

use fixtures::world::{NOW, World, address, gtids, names, primary, promoted, replica, request, seen, uuid, vacant};
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::MysqlKind;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::link::{ForgottenGtids, GtidReset, Link, Remote};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{DurabilityMode, Progress, Sent, SwitchoverRequest};
use mysql_ha_core::model::rejoin::RejoinRequest;
use mysql_ha_core::model::remote::{RemoteServer, RemoteView};
use mysql_ha_core::model::results::HookRun;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::server::SavedRelayLog;
use mysql_ha_core::model::snapshot::Node;
use mysql_ha_core::model::time::{Moment, Wall};
use mysql_ha_core::readiness::{self, Readiness};
use mysql_ha_core::report::agent_record::agent_record;
use mysql_ha_core::standby::follow::{self, Data, Sides};
use mysql_ha_core::standby::sides;

use super::repair::later;

pub(crate) fn link(generation: u32, standby: bool) -> Link {
    Link::new(
        "link".into(),
        Remote::Cluster {
            name: "other".into(),
            zookeeper: Vec::new(),
        },
        generation,
        standby,
    )
}

/// The other side once it offers the writes in a site switchover.
fn offering(final_set: GtidSet) -> Link {
    let mut other = link(1, false).with_role(2, true);
    other.final_set = Some(final_set);
    other
}

fn sees(world: &mut World, other: Link) {
    let (address, server_uuid, writable) = (address("db9"), uuid("db9"), !other.standby);
    let head = Some(RemoteServer {
        address,
        server_uuid,
        writable,
        executed: gtids(9),
        ..RemoteServer::default()
    });
    world.view.server.remote = RemoteView {
        addresses: [fixtures::world::address("db9")].into(),
        read_at: Some(NOW),
        link: Some(other),
        head,
        ..RemoteView::default()
    };
}

/// db1 leads a standby, and replicates from db9.
pub(crate) fn leader() -> World {
    let channel = replica().channel().clone();
    primary().with(|w| {
        *w.topology() = sides::as_standby(w.topology(), link(1, true), Reason::Standby, Wall::default());
        sees(w, link(1, false));
        w.topology()
            .link
            .iter_mut()
            .for_each(|link| link.servers = [address("db9")].into());
        w.topology()
            .link
            .iter_mut()
            .for_each(|link| link.upstreams = [uuid("db1"), uuid("db9")].into());
        w.restart_with(|state| state.writable_incarnation = None);
        (w.facts().read_only, w.facts().super_read_only, w.facts().channel) = (true, true, Some(channel));
        (w.channel().source, w.channel().source_uuid) = (address("db9"), uuid("db9"));
        w.facts()
            .semi_sync
            .source
            .iter_mut()
            .for_each(|source| source.on = false);
    })
}

pub(crate) fn scenarios(case: &mut impl FnMut(Rule, &'static str, &'static str, &'static str, World)) {
    let source = |world: World, other| {
        world
            .with(|w| w.topology().link = Some(link(1, false)))
            .with(|w| sees(w, other))
    };
    case(Rule::LeadStandby, "standby", "", "a leader replicates", leader());
    case(
        Rule::FollowSource,
        "standby",
        "FollowSource",
        "the source has a new primary",
        leader().with(|w| w.channel().source = address("db8")),
    );
    let offer = |last| offering(gtids(last));
    case(
        Rule::Activate,
        "site_switchover",
        "Claim",
        "the leader has the final set",
        leader().with(|w| sees(w, offer(9))),
    );
    case(
        Rule::Activate,
        "site_switchover",
        "WaitApplied",
        "it lacks a part",
        leader().with(|w| sees(w, offer(10))),
    );
    case(
        Rule::RecordLink,
        "superseded",
        "Members",
        "the standby was promoted",
        source(replica(), link(2, false)),
    );
    case(
        Rule::WritableWithoutLease,
        "superseded",
        "Fence",
        "the primary learns of it",
        source(primary(), link(2, false)),
    );
    case(
        Rule::EnableWrites,
        "awaiting_standby",
        "",
        "after an outage, the standby is silent",
        {
            let world = source(promoted(), link(1, true));
            world.with(|w| w.view.server.remote.read_at = Some(NOW - Duration::from_secs(60)))
        },
    );
    for (actions, what, executed) in [
        ("ResetGtids", "a member has the GTIDs from before the link", gtids(9)),
        ("ResetGtids", "its reset was interrupted", GtidSet::new()),
        ("Members", "it has other transactions, and stays as it is", gtids(10)),
        ("", "it has finished, and has not published that", gtids(3)),
    ] {
        case(
            Rule::ResetGtids,
            "standby",
            actions,
            what,
            resetting(executed, gtids(3)),
        );
    }
    case(Rule::Seed, "rebuilding", "StopIo", "the data is to be replaced", {
        replica().with(|w| {
            w.topology().link = Some(link(1, true)).map(|mut link| {
                link.seed = Some("db3".into());
                link
            })
        })
    });
}

#[test]
fn data_from_before_a_gtid_reset_never_replicates() {
    let with_reset = |last_forgotten| {
        let mut world = replica();
        let newer: GtidSet = format!("{}:1", uuid("db9")).parse().unwrap();
        world.topology().durability.floor = newer;
        world.topology().forgotten = Some(ForgottenGtids {
            before: gtids(last_forgotten),
            after: GtidSet::new(),
            unknown: Default::default(),
        });
        world
    };
    assert_ne!(with_reset(1).step().rule, Rule::Detach);
    assert_eq!(with_reset(100).step().rule, Rule::Detach);

    let mut removed = with_reset(100);
    removed.topology().members.remove("db2");
    removed.facts().semi_sync.replica = None;
    assert!(removed.step().outcome.detail.text().contains("has reset the GTIDs"));
}

/// db2 is a replica of a source whose standby has never answered.
fn apart() -> World {
    replica().with(|w| w.topology().link = Some(link(1, false)))
}

/// Lets `seconds` pass, after which `change` is seen. Returns for how long writes could then be enabled.
fn grace_after(world: &mut World, seconds: u64, change: impl FnOnce(&mut World)) -> Option<u64> {
    world.wait(Duration::from_secs(seconds));
    change(world);
    world.step().standby_grace.map(|left| left.as_secs())
}

fn heartbeat(world: &mut World) {
    world.lease().watermark = gtids(world.lease().watermark.count() + 1);
}

#[test]
fn a_site_must_ask_a_minute_after_its_last_known_write() {
    let mut world = apart();
    assert_eq!(grace_after(&mut world, 0, |_| {}), Some(0), "a new agent does not know");
    let grace = [1, 1, 1].map(|seconds| grace_after(&mut world, seconds, heartbeat));
    assert_eq!(grace, [Some(0), Some(0), Some(58)]);

    let mut outage = world.clone();
    let session = outage.view.snapshot.clone();
    outage.view.snapshot.complete = false;
    grace_after(&mut outage, 1, |_| {});
    assert_eq!(
        grace_after(&mut outage, 19, |w| w.view.snapshot = session),
        Some(38),
        "ZooKeeper was down"
    );

    assert_eq!(grace_after(&mut world, 60, |_| {}), Some(0));
    for what in ["a late reading", "a late renewal"] {
        assert_eq!(grace_after(&mut world, 1, heartbeat), Some(0), "{what}");
    }
    world.lease().epoch += 1;
    assert_eq!(grace_after(&mut world, 1, heartbeat), Some(0), "a claim");
    assert_eq!(
        grace_after(&mut world, 0, |w| w.topology().link.as_mut().unwrap().overridden = true),
        None
    );
}

/// Like [`apart`], with 58 s of the grace period left.
fn apart_after_writes() -> World {
    let mut world = apart();
    for _ in 0..4 {
        grace_after(&mut world, 1, heartbeat);
    }
    world
}

#[test]
fn the_grace_period_survives_restarts_but_no_reboot() {
    let mut world = apart_after_writes();
    assert_eq!(grace_after(&mut world, 8, World::restart_agent), Some(50));

    let mut rebooted = world.clone().with(|w| w.view.config.boot_id = "another".into());
    assert_eq!(grace_after(&mut rebooted, 0, World::restart_agent), Some(0));

    assert_eq!(grace_after(&mut world, 49, World::restart_agent), Some(1));
    assert_eq!(grace_after(&mut world, 1, World::restart_agent), Some(0));
}

#[test]
fn the_grace_period_is_not_persisted_with_every_heartbeat() {
    let mut world = apart_after_writes();
    let saved = world.controller.persisted().standby_grace;
    for _ in 0..4 {
        grace_after(&mut world, 1, heartbeat);
        assert_eq!(world.controller.persisted().standby_grace, saved);
    }

    assert_eq!(grace_after(&mut world, 1, |_| {}), Some(57));
    assert_eq!(grace_after(&mut world, 0, World::restart_agent), Some(57));
}

#[test]
fn a_superseded_site_has_no_grace_period_after_a_restart() {
    let mut world = apart_after_writes();
    grace_after(&mut world, 0, |w| sees(w, link(2, false)));

    world.view.server.remote = RemoteView::default();
    assert_eq!(grace_after(&mut world, 1, World::restart_agent), Some(0));
}

#[test]
fn a_late_report_of_a_member_does_not_extend_the_grace_period() {
    let renewed_at = Moment(NOW.0 * 2);
    let mut member = apart_after_writes();
    member.lease().sent = Some(Sent::new("holder", renewed_at));
    let end = member.step().standby_grace_end;

    for (instance, delay, left) in [("holder", 1, 57), ("holder", 58, 0), ("its successor", 1, 0)] {
        let mut world = apart();
        world.now = renewed_at;
        world.view.config.instance = instance.into();
        let report = &mut world.view.snapshot.agents.get_mut("db3").unwrap().record;
        report.standby_grace_end.clone_from(&end);
        assert_eq!(grace_after(&mut world, delay, |_| {}), Some(left), "{instance}");
    }
}

#[test]
fn readiness_has_the_candidates_grace() {
    let forecast = |grace| {
        let mut world = primary();
        world
            .view
            .snapshot
            .agents
            .values_mut()
            .for_each(|agent| agent.record.standby_grace_s = grace);
        readiness::failover(
            &Context {
                view: &world.view,
                now: NOW,
            },
            false,
        )
    };
    assert_eq!(
        [None, Some(58), Some(0)].map(forecast),
        [Readiness::Ready, Readiness::Ready, Readiness::AwaitingStandby]
    );
}

fn promotion() -> SwitchoverRequest {
    SwitchoverRequest {
        site: true,
        force: true,
        timeout_ms: 90_000,
        ..request(Progress::Requested)
    }
}

#[test]
fn no_writes_are_enabled_while_the_standby_is_being_promoted() {
    let mut world = promoted()
        .with(|w| w.topology().link = Some(link(1, false)))
        .with(|w| sees(w, link(1, true)));
    world.local_lease().writes_enabled = true;
    assert_eq!(names(&world.clone().step()), ["EnableWrites"]);
    world.view.server.remote.request = Some(promotion());
    let decision = world.step();
    assert_eq!(decision.rule, Rule::RecordLink);
    world.commit(&decision);
    assert_eq!(world.step().outcome.reason, Reason::AwaitingStandby);

    world.view.server.remote.request = None;
    world.wait(Duration::from_secs(1));
    world.view.server.remote.read_at = Some(world.now);
    assert!(
        names(&world.step()).contains(&"EnableWrites".to_owned()),
        "the request was withdrawn"
    );
}

#[test]
fn a_forced_promotion_is_refused_by_a_later_report_of_a_writable_source() {
    let mut world = leader().with(|w| {
        w.view.snapshot.switchover = Node::Present(seen(promotion(), 0, Duration::from_secs(70)));
    });
    assert!(world.clone().step().outcome.detail.to_string().contains("is writable"));
    world.view.server.remote.read_at = Some(NOW - Duration::from_secs(71));
    world.assert_step(&["StopIo"]);
}

/// The source is lost, `request` is `age` seconds old, and a restart has not got the applier past an error.
fn blocked(request: SwitchoverRequest, age: u64) -> World {
    let mut world = leader();
    world.view.snapshot.switchover = Node::Present(seen(request, 0, Duration::from_secs(age)));
    world.view.server.remote = RemoteView::default();
    world.channel().io = IoThread::No;
    world.succeeded(MysqlKind::StopIo, NOW);
    world.channel().retrieved = gtids(12);
    world.channel().sql_running = false;
    world.channel().sql_error = "error 1062".into();

    assert_eq!(names(&world.step())[0], "StartApplier");
    world.succeeded(MysqlKind::StartApplier, NOW);
    world
}

fn discarding() -> SwitchoverRequest {
    SwitchoverRequest {
        discard_unapplied: true,
        ..promotion()
    }
}

#[test]
fn a_failing_applier_refuses_a_forced_promotion_only_before_the_wait() {
    let early = blocked(promotion(), 1).step().outcome;
    assert_eq!(early.reason, Reason::SwitchoverRefused);
    assert!(early.detail.text().contains("cannot apply 3 transactions"), "{early:?}");
    assert!(early.detail.hints()[0].starts_with("fix the cause"));

    for age in [30, 70] {
        let late = blocked(promotion(), age).step().outcome;
        assert_eq!(late.reason, Reason::SiteSwitchover);
        assert_eq!(late.detail.hints(), early.detail.hints());
    }
}

#[test]
fn an_applier_that_has_progressed_is_restarted_before_anything_is_discarded() {
    let mut world = blocked(discarding(), 70);
    world.wait(Duration::from_millis(100));
    world.facts().executed = gtids(10);
    world.assert_step(&["StartApplier"]);
}

#[test]
fn only_the_same_request_keeps_the_time_that_it_has_waited() {
    for (operation, discards) in [(promotion().operation, true), ("another".to_owned(), false)] {
        let mut world = blocked(promotion(), 70);
        let rewritten = SwitchoverRequest {
            operation,
            ..discarding()
        };
        world.view.snapshot.switchover = Node::Present(seen(rewritten, 0, Duration::ZERO));
        world.succeeded(MysqlKind::CheckRelayLogCopy, NOW);
        let decision = world.step();
        assert_eq!(names(&decision) == ["DiscardRelayLog"], discards, "{decision:?}");
        assert_eq!(decision.outcome.detail.text().contains("waiting 60 s"), !discards);
    }
}

/// db2 and then db3 have voted with these received sets. db2 has executed 9 transactions.
fn election(is_standby: bool, last_writer: &str, ours: u64, theirs: u64) -> World {
    let mut world = vacant().lock(1, "db2", ours).lock(2, "db3", theirs);
    world.channel().retrieved = gtids(ours);
    world.lease().name = last_writer.into();
    world.lease().watermark = gtids(ours);
    world.topology().last_writer = Some(last_writer.into());
    if is_standby {
        *world.topology() = sides::as_standby(world.topology(), link(1, true), Reason::MysqlDown, Wall::default());
    }
    world
}

#[test]
fn a_failed_applier_wins_only_in_a_standby_where_no_voter_could_do_better() {
    for (is_standby, last_writer, theirs, rule) in [
        (true, "db2", 9, Rule::Claim),
        (true, "db2", 10, Rule::Yield),
        (true, "db1", 9, Rule::Yield),
        (false, "db2", 9, Rule::Yield),
    ] {
        let mut world = election(is_standby, last_writer, 12, theirs);
        world.channel().sql_running = false;
        world.channel().sql_error = "error 1062".into();
        assert_eq!(world.step().rule, rule, "{is_standby} {last_writer} {theirs}");
    }
}

#[test]
fn a_standby_candidate_yields_instead_of_fetching_from_a_failed_applier() {
    for (is_standby, rule) in [(true, Rule::Yield), (false, Rule::Fetch)] {
        let mut world = election(is_standby, "db3", 9, 12);
        world.vote(2).priority = 0;
        assert_eq!(world.step().rule, Rule::Fetch);

        world.vote(2).priority = 100;
        let channel = world.agent("db3").source.as_mut().unwrap();
        channel.sql_running = false;
        channel.error = Some("error 1062".into());
        assert_eq!(world.step().rule, rule, "{is_standby}");
    }
}

#[test]
fn an_error_counts_during_a_slow_retry_until_the_applier_progresses() {
    let mut world = blocked(promotion(), 70);
    assert!(world.step().outcome.detail.text().contains("cannot apply"));

    world.channel().sql_running = true;
    world.channel().sql_error.clear();
    assert!(world.step().outcome.detail.text().contains("cannot apply"));

    world.view.snapshot.switchover = Node::Present(seen(discarding(), 0, Duration::ZERO));
    world.assert_step(&["WaitApplied"]);

    world.view.snapshot.switchover = Node::Present(seen(promotion(), 0, Duration::ZERO));
    world.facts().executed = gtids(10);
    assert!(!world.step().outcome.detail.text().contains("cannot apply"));
}

#[test]
fn a_relay_log_that_cannot_be_saved_is_reported_before_the_wait_ends() {
    for (age, reason) in [(1, Reason::SwitchoverRefused), (30, Reason::SiteSwitchover)] {
        let mut world = blocked(discarding(), age);
        assert_eq!(names(&world.step())[0], "CheckRelayLogCopy");

        world.failed(MysqlKind::CheckRelayLogCopy, "no space", NOW, false);
        let outcome = world.step().outcome;
        assert_eq!(outcome.reason, reason);
        assert!(outcome.detail.text().contains("no space"), "{outcome:?}");

        world.succeeded(MysqlKind::CheckRelayLogCopy, NOW);
        assert!(world.step().outcome.detail.text().contains("waiting 60 s"));
    }
}

#[test]
fn the_copy_of_a_relay_log_is_named_before_the_claim() {
    let mut world = blocked(discarding(), 70);
    world.channel().retrieved = GtidSet::new();
    world.view.server.saved_relay_log = Some(SavedRelayLog {
        operation: promotion().operation,
        description: "saved".into(),
    });
    let decision = world.step();
    assert_eq!(names(&decision), ["Progress"]);
    world.commit(&decision);
    world.assert_step(&["Claim"]);
}

#[test]
fn pre_promote_can_veto_every_takeover() {
    let offered = leader().with(|w| {
        sees(w, offering(gtids(9)));
        w.view.server.remote.request = Some(SwitchoverRequest {
            site: true,
            ..request(Progress::Done)
        });
    });
    let forced = leader().with(|w| {
        w.view.snapshot.switchover = Node::Present(seen(promotion(), 0, Duration::from_secs(70)));
        w.view.server.remote = RemoteView::default();
    });
    for (mut world, approved, vetoed) in [(offered, "Claim", &[][..]), (forced, "StopIo", &["Progress"])] {
        world.view.config.pre_promote = true;
        world.assert_step(&["RunHook"]);
        let answers = |answer| {
            let run = HookRun {
                occasion: promotion().operation,
                at: NOW,
                answer: Some((answer, NOW)),
            };
            world.clone().with(|w| w.view.server.actions.pre_promote = Some(run))
        };
        answers(Ok(())).assert_step(&[approved]);
        let decision = answers(Err("exit status: 1".into())).step();
        assert_eq!(names(&decision), vetoed);
        assert!(
            decision.outcome.detail.to_string().contains("refused the promotion"),
            "{decision:?}"
        );
    }
}

#[test]
fn a_standby_has_its_own_durability_until_it_takes_over() {
    let mut world = leader().with(|w| sees(w, offering(gtids(9))));
    let durability = &world.topology().durability;
    assert_eq!((durability.mode, durability.degraded), (DurabilityMode::Standby, false));
    let claim = world.step();
    world.commit(&claim);
    assert!(world.topology().durability.is_enforced());
}

#[test]
fn an_offer_that_is_not_taken_is_a_problem() {
    let mut world = leader().with(|w| sees(w, offering(gtids(10))));
    let decision = world.step();
    let record = agent_record(
        &world.view.config,
        &world.view.server,
        Some(&decision),
        Wall::default(),
        NOW,
    );
    assert!(
        record.needs_operator && record.detail.to_string().contains("no cluster is active"),
        "{record:?}"
    );
}

#[test]
fn writes_on_a_replaced_server_are_reported() {
    let problem = |executed: GtidSet, writable| {
        let mut world = primary();
        world.topology().link = Some(Link::new(
            "link".into(),
            Remote::Server {
                address: address("db9"),
            },
            2,
            false,
        ));
        world.view.server.remote.head = Some(RemoteServer {
            executed,
            writable,
            ..RemoteServer::default()
        });
        world.step().link.and_then(|report| report.problem).unwrap_or_default()
    };
    assert_eq!(problem(gtids(10), false).to_string(), "", "it replicates from us");
    assert!(problem(gtids(9), true).to_string().contains("is writable again"));
    assert!(
        problem(format!("{}:1", uuid("db9")).parse().unwrap(), false)
            .to_string()
            .contains("has 1 transaction")
    );
}

#[test]
fn a_former_leader_that_is_ahead_is_not_compared_before_the_source_was_read() {
    let mut world = replica();
    *world.topology() = sides::as_standby(world.topology(), link(1, true), Reason::Standby, Wall::default());
    world.channel().source = address("db9");
    world.channel().retrieved = gtids(500);
    world.assert_step(&["StopIo"]);

    world.channel().io = IoThread::No;
    world.succeeded(MysqlKind::StopIo, NOW - Duration::from_secs(1));
    assert!(
        world
            .step()
            .outcome
            .detail
            .text()
            .contains("is ahead of the standby leader")
    );

    sees(&mut world, link(1, false));
    world.assert_step(&["Replicate"]);
}

/// db2 has replicated from the standby leader, and has more than that has published. It has not read the source.
fn member_ahead() -> World {
    let mut world = replica();
    world.step();
    *world.topology() = sides::as_standby(world.topology(), link(1, true), Reason::Standby, Wall::default());
    world.channel().retrieved = gtids(500);
    world
}

#[test]
fn a_rejoin_waits_for_the_source_and_is_answered_without_it() {
    let mut world = member_ahead();
    world.channel().source = address("db9");
    world.view.server.rejoin = Some(RejoinRequest {
        operation: "op".into(),
        clone: false,
        allow_data_loss: false,
        data_complete: false,
        from: None,
        epoch: None,
    });
    world.assert_step(&["StopIo"]);

    world.channel().io = IoThread::No;
    world.assert_step(&[]);
    world
        .clone()
        .with(|w| sees(w, link(1, false)))
        .assert_step(&["Replicate"]);

    later(&mut world, Duration::from_secs(61));
    world.assert_step(&["Rejoined"]);
}

#[test]
fn a_repair_waits_for_the_source_without_using_up_an_attempt() {
    let mut world = member_ahead();
    world.channel().source = address("db9");
    world.assert_step(&[]);
    later(&mut world, Duration::from_secs(2));
    world.assert_step(&["StopIo"]);

    world.channel().io = IoThread::No;
    world.assert_step(&[]);

    sees(&mut world, link(1, false));
    assert_eq!(names(&world.step())[0], "Replicate");
}

#[test]
fn an_attached_member_is_repaired_without_stopping_its_io_thread() {
    let mut world = member_ahead();
    sees(&mut world, link(1, false));
    world.channel().sql_running = false;
    world.channel().sql_error = "an error".into();
    world.step();

    later(&mut world, Duration::from_secs(2));
    assert_eq!(names(&world.step())[0], "Replicate");
}

#[test]
fn keeping_data_that_shares_no_transaction_with_the_source_is_allowed_with_a_warning() {
    let mut world = replica();
    let topology = world.topology().clone();
    let source = RemoteServer {
        executed: GtidSet::all_of(&uuid("db9")),
        ..RemoteServer::default()
    };

    let with_dump = gtids(9).union(&source.executed);
    for (executed, is_empty, warns) in [
        (gtids(9), false, true),
        (gtids(9), true, false),
        (with_dump, false, false),
    ] {
        world.agent("db1").executed = executed;
        let sides = Sides {
            own: &world.view.snapshot,
            source: &source,
            is_empty,
            clone: Ok(()),
        };
        assert_eq!(
            follow::choose(&sides, &topology, Some(Data::Keep)).ok(),
            Some(Data::Keep)
        );
        assert_eq!(follow::unrelated_data(&sides).is_some(), warns);
    }
}

#[test]
fn data_is_not_replaced_under_a_paused_lease() {
    let choose = |mut world: World| {
        let topology = world.topology().clone();
        let sides = Sides {
            own: &world.view.snapshot,
            source: &RemoteServer::default(),
            is_empty: false,
            clone: Ok(()),
        };
        follow::choose(&sides, &topology, Some(Data::Replace))
    };

    let paused = replica().with(|w| w.lease().paused = Some("pause".into()));
    let refusal = choose(paused.clone()).unwrap_err().to_string();
    assert!(refusal.contains("mysql-ha-agent resume"), "{refusal}");

    // After `fence`, the pause ends with its request.
    assert_eq!(choose(paused.with(|w| w.lease().released = true)), Ok(Data::Replace));
}

/// db2 has `executed`, and is due to reset its GTIDs to `after`.
fn resetting(executed: GtidSet, after: GtidSet) -> World {
    let mut own = link(1, true);
    own.gtid_reset = Some(GtidReset::Running {
        pending: [uuid("db2")].into(),
    });

    let mut world = replica();
    world.topology().link = Some(own);
    world.topology().forgotten = Some(ForgottenGtids {
        before: gtids(9),
        after,
        unknown: Default::default(),
    });
    world.topology().detached.insert(uuid("db2"));
    world.facts().executed = executed;
    world.facts().channel = None;
    world.facts().semi_sync.replica = None;
    world
}

#[test]
fn a_member_is_not_detached_for_the_reset_that_it_was_asked_for() {
    let mut world = resetting(gtids(9), gtids(3));
    world.assert_step(&["ResetGtids"]);

    // The reading that shows the result began no later than that step.
    world.facts().executed = gtids(3);
    world.agent("db2").executed = gtids(3);
    let finished = world.step();
    world.commit(&finished);
    assert!(world.topology().detached.is_empty());

    world.wait(Duration::from_millis(200));
    assert_ne!(world.step().rule, Rule::Detach);
}

#[test]
fn an_erased_member_gets_no_gtids_and_stays_detached() {
    for after in [gtids(3), GtidSet::new()] {
        let mut world = resetting(GtidSet::new(), after);
        world.facts().heartbeat_table = false;

        let decision = world.step();
        assert_eq!(names(&decision), ["Members"]);
        world.commit(&decision);
        assert!(world.topology().detached.contains(&uuid("db2")));
    }
}
