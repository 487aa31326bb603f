//! Flow control with the simulated appliers, reports and heartbeats. `tests/decisions/flow_control.rs` varies the load.

use std::time::Duration;

use mysql_ha_core::model::records::DurabilityMode;
use mysql_ha_core::model::server::Health;

use super::plan::Plan;
use super::script::run;
use super::throughput::{MB, SMALL};
use super::world::{TICK, World};

const DB1: usize = 0;
const REPLICAS: [usize; 2] = [1, 2];
/// `flow_control.max_catch_up`, in seconds.
const BOUND: f64 = 5.0;
/// A tenth of the simulation's `heartbeat.timeout`.
const CAP: Duration = Duration::from_millis(30);

/// Writers that each commit every 20 ms, plus the commit delay.
struct Load {
    writers: u32,
    bytes: u64,
}

/// What one tick showed.
struct Sample {
    /// The smaller of the replicas' backlogs.
    backlog: usize,
    delay: Duration,
}

fn lossless() -> Plan {
    Plan::three_hosts(DurabilityMode::Lossless)
}

impl Load {
    /// Writes to db1 for `ms` milliseconds. Requires it to stay a healthy `lossless` primary.
    fn run(&self, w: &mut World, ms: u64) -> Vec<Sample> {
        w.agents
            .iter_mut()
            .for_each(|agent| agent.config.max_catch_up = Some(Duration::from_secs_f64(BOUND)));
        let mut due = 0.0;
        let tick = |_| {
            let delay = w.servers[DB1].commit_delay;
            due += f64::from(self.writers) * TICK as f64 / (20.0 + delay.as_secs_f64() * 1000.0);
            while due >= 1.0 {
                w.servers[DB1]
                    .commit_bytes(w.t, true, self.bytes)
                    .expect("db1 is writable");
                due -= 1.0;
            }
            w.tick();
            assert!(w.epoch() == 1 && !w.topology().unwrap().durability.degraded);
            assert_eq!(w.agents[DB1].server.health, Health::Healthy);
            Sample {
                backlog: w.servers[1].relay.len().min(w.servers[2].relay.len()),
                delay,
            }
        };
        (0..ms / TICK).map(tick).collect()
    }
}

/// `rate` is what the appliers manage per second.
fn assert_settles(load: &Load, rate: f64, slow_down: impl Fn(&mut World, usize)) {
    run(lossless, |w| {
        REPLICAS.into_iter().for_each(|i| slow_down(w, i));
        let (onset, settled) = (load.run(w, 20_000), load.run(w, 20_000));
        for sample in &onset {
            assert!(sample.backlog as f64 / rate <= BOUND, "{} transactions", sample.backlog);
        }
        for sample in &settled {
            let share = sample.backlog as f64 / rate / BOUND;
            assert!((0.3..0.7).contains(&share), "the catch-up is {share} of the bound");
            assert!(!sample.delay.is_zero() && sample.delay < CAP, "{:?}", sample.delay);
        }
        w.run_until("the delay ends with the load", |w| {
            w.servers[DB1].commit_delay.is_zero()
        });
    });
}

#[test]
fn an_applier_that_is_limited_by_commits_stays_within_the_bound() {
    assert_settles(
        &Load {
            writers: 7,
            bytes: SMALL,
        },
        200.0,
        |_, _| {},
    );
}

#[test]
fn an_applier_that_is_limited_by_bytes_stays_within_the_bound() {
    assert_settles(
        &Load {
            writers: 2,
            bytes: MB / 8,
        },
        64.0,
        |w, i| w.servers[i].speeds.applier = 8,
    );
}

#[test]
fn one_replica_that_keeps_up_is_enough() {
    run(lossless, |w| {
        w.servers[1].slow = true;
        assert!(
            Load {
                writers: 2,
                bytes: SMALL
            }
            .run(w, 10_000)
            .iter()
            .all(|sample| sample.delay.is_zero())
        );
        w.servers[1].slow = false;
    });
}

#[test]
fn stalled_appliers_do_not_slow_the_primary() {
    run(lossless, |w| {
        REPLICAS.into_iter().for_each(|i| w.servers[i].stalled = true);
        assert!(
            Load {
                writers: 2,
                bytes: SMALL
            }
            .run(w, 10_000)
            .iter()
            .all(|sample| sample.delay.is_zero())
        );
        REPLICAS.into_iter().for_each(|i| w.servers[i].stalled = false);
    });
}

#[test]
fn the_capped_delay_disturbs_nothing_and_ends_with_the_role() {
    run(lossless, |w| {
        REPLICAS.into_iter().for_each(|i| w.servers[i].slow = true);
        let samples = Load {
            writers: 3,
            bytes: SMALL,
        }
        .run(w, 12_000);
        assert_eq!(samples.iter().map(|sample| sample.delay).max(), Some(CAP));
        assert_eq!(w.servers[DB1].commit_delay, CAP);
        w.isolate(DB1);
        w.run_until("db1 is fenced", |w| {
            w.servers[DB1].super_read_only || w.servers[DB1].is_held
        });
        assert!(w.servers[DB1].commit_delay.is_zero());
        REPLICAS.into_iter().for_each(|i| w.servers[i].slow = false);
    });
}
