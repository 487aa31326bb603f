//! Commits that return without their acknowledgements (`docs/internals/protocol.md#bypassed-semi-sync`).

use std::time::Duration;

use fixtures::world::{NOW, World, gtids, names, primary, replica, uuid, vacant, write};
use mysql_ha_core::admin::membership::commits_would_block;
use mysql_ha_core::decision::Decision;
use mysql_ha_core::health::ack_monitor::{AckMonitor, Confirmation, Sample};
use mysql_ha_core::model::ack_evidence::AckEvidence;
use mysql_ha_core::model::action::{MysqlKind, Op, Path, Record};
use mysql_ha_core::model::facts::{AckCounters, SemiSync, SemiSyncSource};
use mysql_ha_core::model::records::{Bypass, Durability};
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::model::snapshot::Session;

/// A primary's plugin, and the monitor that reads it.
struct Probed {
    monitor: AckMonitor,
    source: SemiSyncSource,
    own_transactions: u64,
    epoch: u64,
}

impl Probed {
    fn new() -> Self {
        let mut probed = Self {
            monitor: AckMonitor::default(),
            source: SemiSyncSource {
                on: true,
                count: 2,
                strict: true,
                counters: AckCounters::default(),
            },
            own_transactions: 0,
            epoch: 1,
        };
        assert_eq!(probed.heartbeat(Self::wait), Confirmation::Acknowledged(2));
        probed
    }

    fn sample(&self) -> Sample {
        Sample {
            epoch: self.epoch,
            semi_sync: SemiSync {
                source: Some(self.source),
                replica: None,
            },
            own_transactions: self.own_transactions,
        }
    }

    fn read(&mut self) -> AckEvidence {
        self.monitor.observe(self.sample());
        self.monitor.evidence()
    }

    /// Commits without a wait.
    fn skip(&mut self) {
        self.own_transactions += 1;
        self.source.counters.commits += 1;
    }

    /// Commits with a wait.
    fn wait(&mut self) {
        self.skip();
        self.source.counters.waits += 1;
    }

    fn heartbeat(&mut self, commit: impl FnOnce(&mut Self)) -> Confirmation {
        self.read();
        self.monitor.heartbeat_sent();
        commit(self);
        self.monitor.heartbeat_returned(self.sample())
    }
}

#[test]
fn heartbeats_without_a_wait_prove_nothing_and_eight_prove_a_bypass() {
    let mut probed = Probed::new();
    for _ in 0..3 {
        for _ in 0..7 {
            assert_eq!(probed.heartbeat(Probed::skip), Confirmation::InDoubt);
        }
        assert_eq!(probed.read().bypass, None);
        assert_eq!(probed.heartbeat(Probed::wait), Confirmation::Acknowledged(2));
    }

    for _ in 0..7 {
        probed.heartbeat(Probed::skip);
    }
    assert_eq!(probed.heartbeat(Probed::skip), Confirmation::Skipped);
    assert_eq!(probed.read().bypass, Some(Bypass::NoWait));
}

#[test]
fn heartbeats_that_never_reach_the_plugin_are_a_bypass() {
    let mut probed = Probed::new();
    for _ in 0..8 {
        probed.heartbeat(|probed| probed.own_transactions += 1);
    }
    assert!(probed.read().skips_waits);
}

#[test]
fn clients_reveal_a_bypass_while_the_heartbeat_is_blocked() {
    let mut probed = Probed::new();
    (0..8).for_each(|_| probed.skip());
    assert!(probed.read().skips_waits);
}

#[test]
fn commits_that_need_no_request_are_no_bypass() {
    let mut probed = Probed::new();
    // A replica's no-ops, which it has already.
    probed.source.counters.commits += 300;
    assert_eq!(probed.read().bypass, None);

    // One large group, whose acknowledgement came before the last reading.
    probed.skip();
    probed.own_transactions += 300;
    assert_eq!(probed.read().bypass, None);

    // FLUSH STATUS.
    probed.source.counters = AckCounters::default();
    assert_eq!(probed.read().bypass, None);
    assert_eq!(probed.heartbeat(Probed::wait), Confirmation::Acknowledged(2));
}

#[test]
fn evidence_lasts_until_a_later_heartbeat_is_acknowledged() {
    let mut probed = Probed::new();
    (0..8).for_each(|_| probed.skip());
    probed.read();

    // The reset.
    probed.source.counters.switch_offs += 1;
    let evidence = probed.read();
    assert_eq!((evidence.bypass, evidence.skips_waits), (Some(Bypass::NoWait), false));

    probed.wait();
    assert_eq!(probed.read().bypass, Some(Bypass::NoWait));
    probed.heartbeat(Probed::wait);
    assert_eq!(probed.read().bypass, None);
}

#[test]
fn semi_sync_that_was_off_only_between_two_readings_is_noticed() {
    let mut probed = Probed::new();
    let released = probed.heartbeat(|probed| {
        probed.wait();
        probed.source.counters.switch_offs += 1;
    });
    assert_eq!(released, Confirmation::NotEnforced);
    assert_eq!(probed.read().bypass, Some(Bypass::SwitchedOff));

    probed.epoch += 1;
    assert_eq!(probed.read().bypass, None, "a new epoch has a new floor");
}

#[test]
fn flush_status_does_not_hide_a_later_switch_off() {
    for earlier in [1, 5] {
        let mut probed = Probed::new();
        probed.source.counters.switch_offs = earlier;
        probed.heartbeat(Probed::wait);
        assert_eq!(probed.read().bypass, None);

        probed.source.counters.commits = 0;
        probed.source.counters.switch_offs = 1;
        assert_eq!(probed.read().bypass, Some(Bypass::SwitchedOff), "{earlier}");
    }
}

#[test]
fn every_switch_off_is_a_finding_except_the_reset() {
    let findings = |probed: &mut Probed| probed.read().last_finding.map(|it| (it.number, it.bypass));
    let mut probed = Probed::new();
    for number in 1..=2 {
        probed.source.counters.switch_offs += 1;
        assert_eq!(findings(&mut probed), Some((number, Bypass::SwitchedOff)));
    }
    probed.heartbeat(Probed::wait);
    assert_eq!(findings(&mut probed), Some((2, Bypass::SwitchedOff)));

    probed.monitor.log_name_went_back(probed.epoch);
    (0..8).for_each(|_| probed.skip());
    assert!(probed.read().skips_waits);
    probed.source.counters.switch_offs += 1;
    assert_eq!(findings(&mut probed), Some((3, Bypass::LogOrder)));
}

#[test]
fn heartbeat_has_the_lowest_ack_count_of_its_wait() {
    let mut probed = Probed::new();
    let confirmation = probed.heartbeat(|probed| {
        probed.source.count = 1;
        probed.read();
        probed.wait();
        probed.source.count = 2;
    });
    assert_eq!(confirmation, Confirmation::Acknowledged(1));
    assert_eq!(probed.read().lowest_count, Some(1));
}

/// Returns a primary whose probes show that commits do not wait.
pub(crate) fn skipping() -> World {
    primary().with(|w| {
        w.view.server.ack_evidence = AckEvidence {
            epoch: w.topology().epoch,
            lowest_count: Some(1),
            bypass: Some(Bypass::NoWait),
            skips_waits: true,
            episodes: 1,
            last_finding: None,
        };
    })
}

fn recorded(decision: &Decision) -> &Durability {
    let topology = write(decision).ops.iter().find_map(|op| match op {
        Op::Set(Path::Topology, Record::Topology(topology), _) => Some(topology),
        _ => None,
    });
    &topology.expect("topology is written").durability
}

#[test]
fn bypass_is_recorded_with_its_cause_and_commits_must_still_wait() {
    let decision = skipping().step();
    let durability = recorded(&decision);
    assert_eq!((durability.degraded, durability.bypass), (true, Some(Bypass::NoWait)));
    assert!(durability.requires_acks() && !durability.is_enforced());
}

#[test]
fn repair_needs_no_zookeeper_and_the_record_no_free_executor() {
    let mut world = skipping().with(|w| w.view.snapshot.session = Session::Lost { since: NOW });
    world.assert_step(&["ResetSemiSync"]);

    let mut world = skipping().with(|w| w.view.server.actions.running = Some(MysqlKind::Evict));
    world.assert_step(&["Members"]);
}

#[test]
fn bypass_is_recorded_before_a_dead_primary_releases_its_lease() {
    let mut world = skipping().with(super::scenarios::exited);
    assert!(recorded(&world.step()).degraded);
}

#[test]
fn resets_that_do_not_help_back_off() {
    let reset_after = |episodes| {
        let mut world = skipping();
        world.view.server.ack_evidence.episodes = episodes;
        world.succeeded(MysqlKind::ResetSemiSync, NOW - Duration::from_secs(3));
        names(&world.step()).contains(&"ResetSemiSync".to_owned())
    };
    assert_eq!([2, 3].map(reset_after), [true, false]);
}

/// An adopted primary may have been in this state for years.
#[test]
fn degraded_primary_is_reset_if_semi_sync_is_on_and_does_not_wait() {
    let mut world = skipping().with(|w| w.topology().durability.degraded = true);
    world.assert_step(&["ResetSemiSync"]);

    world.view.server.ack_evidence.skips_waits = false;
    assert_ne!(world.step().rule, Rule::SemiSyncBypassed);
}

#[test]
fn ack_count_below_the_recorded_one_is_a_bypass() {
    let mut world = primary().with(|w| {
        w.topology().durability.sync_replicas = 2;
        w.view.server.ack_evidence.epoch = w.topology().epoch;
        w.view.server.ack_evidence.lowest_count = Some(1);
    });
    let decision = world.step();
    assert_eq!(recorded(&decision).bypass, Some(Bypass::LowAckCount));
    assert_eq!(names(&decision), ["AwaitAcknowledgements", "Members"]);
}

/// Returns a replica that has read these binary logs in turn, and has just lost its primary.
pub(crate) fn after_reading(logs: &[&str], then: impl FnOnce(&mut World)) -> World {
    let mut world = replica();
    for (index, log) in logs.iter().enumerate() {
        world.channel().read_log = (*log).to_owned();
        world.view.server.facts.as_mut().unwrap().1 = NOW - Duration::from_millis(50 - index as u64);
        world.step();
    }
    world.view.snapshot = vacant().view.snapshot;
    world.with(then)
}

#[test]
fn voter_that_saw_the_log_name_go_back_records_it_first() {
    for logs in [["binlog.000004", "binlog.000001"], ["binlog.999999", "binlog.1000000"]] {
        let decision = after_reading(&logs, |_| {}).step();
        assert_eq!(recorded(&decision).bypass, Some(Bypass::LogOrder), "{logs:?}");
    }
}

#[test]
fn log_names_that_are_in_order_or_covered_block_no_election() {
    let worlds = [
        after_reading(&["binlog.000009", "", "binlog.000010"], |_| {}),
        after_reading(&["binlog.000004", "binlog.000001"], |w| {
            w.lease().watermark = gtids(1000)
        }),
        after_reading(&["binlog.000004", "binlog.000001"], |w| w.topology().epoch += 1),
    ];
    for mut world in worlds {
        assert_ne!(world.step().rule, Rule::RecordLogOrder);
    }
}

/// The winner of an election becomes the last writer only after its claim, in the same epoch.
#[test]
fn log_names_of_two_primaries_are_not_compared() {
    let mut world = after_reading(&["binlog.000005"], |w| {
        w.lease().name = "db3".into();
        w.topology().last_writer = Some("db3".into());
        w.channel().source_uuid = uuid("db3");
        w.channel().read_log = "binlog.000001".into();
        w.view.server.facts.as_mut().unwrap().1 = NOW;
    });
    assert_ne!(world.step().rule, Rule::RecordLogOrder);
}

#[test]
fn last_replica_may_not_leave_while_commits_wait_after_a_bypass() {
    let mut world = primary().with(|w| w.topology().durability.sync = vec!["db2".into()]);
    world.topology().durability.degraded = true;
    assert_eq!(commits_would_block("db2", &world.view.snapshot), None);

    world.topology().durability.bypass = Some(Bypass::NoWait);
    assert!(commits_would_block("db2", &world.view.snapshot).is_some());
}
