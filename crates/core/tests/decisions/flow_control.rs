//! When the primary delays its commits, and how the delay settles. The loop runs with the default timing.

use std::time::Duration;

use fixtures::reports::server_record;
use fixtures::world::{World, gtids, primary, replica};
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::server::Health;
use mysql_ha_core::model::server::Server;

const SECOND: Duration = Duration::from_secs(1);
const CAP: Duration = Duration::from_millis(100);
const REPLICAS: [&str; 2] = ["db2", "db3"];

/// db1 with writers that wait for each commit, and two equal replicas whose reports are a second old.
#[derive(Clone)]
struct Cluster {
    world: World,
    writers: f64,
    /// The time between two commits of a writer without a delay, in milliseconds.
    cycle: f64,
    /// Transactions per second.
    applier: u64,
    written: u64,
    applied: u64,
    meter: Server,
    delay: Duration,
}

impl Cluster {
    fn new(bound: u32, (writers, cycle, applier): (f64, f64, u64)) -> Self {
        let world = primary().with(|w| w.view.config.max_catch_up = Some(SECOND * bound));
        let (meter, delay) = (Server::default(), Duration::ZERO);
        Self {
            world,
            writers,
            cycle,
            applier,
            written: 9,
            applied: 9,
            meter,
            delay,
        }
    }

    /// The writers could commit twice as much as the replicas apply.
    fn throttled() -> Self {
        let mut cluster = Self::new(5, (32.0, 16.0, 1000));
        cluster.run(30);
        assert!(!cluster.delay.is_zero());
        cluster
    }

    /// Returns the true catch-up time in seconds, and the delay, after each second.
    fn run(&mut self, seconds: usize) -> Vec<(f64, Duration)> {
        (0..seconds).map(|_| self.second()).collect()
    }

    fn second(&mut self) -> (f64, Duration) {
        let (executed, retrieved) = (gtids(self.applied), gtids(self.written));
        let mut reading = replica();
        (reading.facts().executed, reading.channel().retrieved) = (executed.clone(), retrieved.clone());
        self.meter
            .take_reading(reading.facts().clone(), self.world.now, None, self.world.now);
        self.world.wait(SECOND);
        for name in REPLICAS {
            let server = self.world.agent(name);
            (server.executed, server.retrieved) = (executed.clone(), retrieved.clone());
            server.apply_rate = server_record(&self.meter).apply_rate;
            self.world.view.snapshot.agents.get_mut(name).unwrap().first_seen = self.world.now;
        }
        self.written += (self.writers * 1000.0 / (self.cycle + self.delay.as_secs_f64() * 1000.0)) as u64;
        self.applied = self.written.min(self.applied + self.applier);
        self.world.facts().executed = gtids(self.written);
        self.delay = self.world.step().commit_delay;
        ((self.written - self.applied) as f64 / self.applier as f64, self.delay)
    }

    /// Returns the delay after `change`, without waiting for a new reading.
    fn delay_after(&self, change: impl FnOnce(&mut World)) -> Duration {
        self.world.clone().with(change).step().commit_delay
    }
}

/// Writers, their cycle and the applier's rate. The overloads range from 10% to four times.
const LOADS: [(f64, f64, u64); 7] = [
    (32.0, 29.0, 1000),
    (32.0, 16.0, 1000),
    (32.0, 8.0, 1000),
    (4.0, 1.0, 2000),
    (2.0, 0.5, 2000),
    (200.0, 80.0, 2200),
    (8.0, 20.0, 150),
];

#[test]
fn the_catch_up_settles_at_half_the_bound_and_the_writers_at_the_apply_rate() {
    for (bound, load) in [2, 5, 20].into_iter().flat_map(|bound| LOADS.map(|load| (bound, load))) {
        let mut cluster = Cluster::new(bound, load);
        let (bound, onset) = (f64::from(bound), cluster.run(180));
        // A sudden overload runs unchecked until it has been reported.
        let peak = onset.iter().map(|(catch_up, _)| *catch_up).fold(0.0, f64::max);
        assert!(
            peak <= bound.max(load.0 * 1000.0 / load.1 / load.2 as f64 * 3.0),
            "{bound} {load:?}: {peak}"
        );
        assert!(
            onset[30..].iter().all(|(catch_up, _)| *catch_up <= bound),
            "{bound} {load:?}: {onset:?}"
        );
        for (catch_up, delay) in cluster.run(60) {
            let rate = load.0 * 1000.0 / (load.1 + delay.as_secs_f64() * 1000.0);
            assert!((catch_up / bound - 0.5).abs() < 0.05, "{bound} {load:?}: {catch_up}");
            assert!((rate / load.2 as f64 - 1.0).abs() < 0.02, "{bound} {load:?}: {rate}");
        }
    }
}

#[test]
fn a_burst_that_fits_the_bound_is_not_slowed() {
    let mut cluster = Cluster::new(60, (32.0, 16.0, 1000));
    assert!(cluster.run(20).iter().all(|(_, delay)| delay.is_zero()));
}

#[test]
fn the_delay_ends_when_the_load_falls_or_the_applier_speeds_up() {
    let throttled = Cluster::throttled();
    for mut cluster in [
        Cluster {
            writers: 8.0,
            ..throttled.clone()
        },
        Cluster {
            applier: 5000,
            ..throttled
        },
    ] {
        assert!(cluster.run(20)[10..].iter().all(|(_, delay)| delay.is_zero()));
    }
}

#[test]
fn writers_keep_half_of_the_apply_rate_behind_any_backlog() {
    let mut cluster = Cluster::throttled();
    cluster.written += 1_000_000;
    // 32 writers commit 500 transactions per second if each takes 64 ms.
    assert_eq!(
        cluster.run(30)[29]
            .1
            .as_secs_f64()
            .mul_add(1000.0, cluster.cycle)
            .round(),
        64.0
    );
}

#[test]
fn the_delay_is_a_fraction_of_every_timeout_that_includes_a_commit() {
    let mut cluster = Cluster::new(5, (1000.0, 16.0, 1000));
    assert_eq!(cluster.run(20).into_iter().map(|(_, delay)| delay).max(), Some(CAP));
    let timeouts: [fn(&mut World) -> &mut Duration; 3] = [
        |w| &mut w.view.config.heartbeat_timeout,
        |w| &mut w.view.config.degrade.period,
        |w| &mut w.view.config.fencing_budget,
    ];
    for timeout in timeouts {
        let mut cluster = cluster.clone();
        *timeout(&mut cluster.world) = SECOND / 5;
        assert_eq!(cluster.second().1, CAP / 5);
    }
}

#[test]
fn only_a_working_candidate_is_waited_for() {
    type Change = fn(&mut World, &str);
    let cluster = Cluster::throttled();
    let changes: [(&str, Change); 8] = [
        ("stopped applier", |w, name| {
            w.agent(name).source.as_mut().unwrap().sql_running = false
        }),
        ("blocked applier", |w, name| w.agent(name).apply_rate = Some(0)),
        ("stopped receiver", |w, name| {
            w.agent(name).source.as_mut().unwrap().io_running = false
        }),
        ("stalled receiver", |w, name| w.agent(name).receives_nothing = true),
        ("failed", |w, name| w.agent(name).healthy = false),
        ("non-sync", |w, name| {
            w.view.snapshot.agents.get_mut(name).unwrap().record.non_sync = true
        }),
        ("priority 0", |w, name| {
            w.view.snapshot.agents.get_mut(name).unwrap().record.priority = 0
        }),
        ("silent agent", |w, name| {
            w.view.snapshot.agents.get_mut(name).unwrap().first_seen = w.now - SECOND * 4
        }),
    ];
    for (what, change) in changes {
        assert_eq!(
            cluster.delay_after(|w| change(w, "db2")),
            cluster.delay,
            "{what}: db3 remains"
        );
        assert!(
            cluster
                .delay_after(|w| REPLICAS.into_iter().for_each(|name| change(w, name)))
                .is_zero(),
            "{what}"
        );
    }
}

#[test]
fn the_delay_ends_at_once_with_the_role_or_at_any_sign_of_trouble() {
    type Change = fn(&mut World);
    let cluster = Cluster::throttled();
    let changes: [(&str, Change); 9] = [
        ("turned off", |w| w.view.config.max_catch_up = None),
        ("observe mode", |w| w.view.config.mode = Mode::Observe),
        ("no lease", |w| w.view.lease = None),
        ("read-only", |w| w.facts().super_read_only = true),
        ("no ZooKeeper", |w| w.view.snapshot.complete = false),
        ("a slow heartbeat", |w| {
            w.view.server.health = Health::Slow { why: "".into() }
        }),
        ("a failed probe", |w| w.view.server.probe_retrying = true),
        ("a missing acknowledgement", |w| {
            w.view.server.unacknowledged = Some(w.now)
        }),
        ("a restarted agent", World::restart_agent),
    ];
    for (what, change) in changes {
        assert!(cluster.delay_after(change).is_zero(), "{what}");
    }
}
