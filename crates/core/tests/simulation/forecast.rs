//! Checks that the failover readiness in `status` agrees with what happens when the primary fails.
//!
//! Each seed selects a configuration and impairs some replicas. Once the cluster has settled, the primary fails.
//! `SIM_SEEDS`, `SIM_FIRST` and `SIM_SEED` select seeds as in the other tests.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fixtures::rng::Rng;
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{Path, Record};
use mysql_ha_core::model::records::{Conflict, DurabilityMode, Mode};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Session};
use mysql_ha_core::model::time::{Moment, Wall};
use mysql_ha_core::model::view::View;
use mysql_ha_core::readiness::{self, Ages, Forecast};
use mysql_ha_core::verification::{Compared, Deviation, Kind, recorded};

use super::ensemble::{GRANTED, T};
use super::non_sync::ReplicaKeys;
use super::number;
use super::plan::{Accounts, Plan, below};
use super::world::{World, host_of};
use super::zones::ZONES;

const SEEDS: u64 = 60;

/// Covers the expiry of the lease and the session, the election and a failed remote fence.
const FAILOVER_TIME: u64 = 3 * T;

/// Longer than any run.
const COOLDOWN: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy)]
enum Impairment {
    HostDown,
    MysqldDown,
    AgentDown,
    PriorityZero,
    ManualMode,
    ManuallyFenced,
    ErrantTransaction,
    CutOffFromPrimary,
}

const IMPAIRMENTS: [Impairment; 8] = [
    Impairment::HostDown,
    Impairment::MysqldDown,
    Impairment::AgentDown,
    Impairment::PriorityZero,
    Impairment::ManualMode,
    Impairment::ManuallyFenced,
    Impairment::ErrantTransaction,
    Impairment::CutOffFromPrimary,
];

/// What is known about a replica's rows. The order is that of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Data {
    Equal,
    ExtraRows,
    Conflict,
    MissingRows,
}

const BAD_DATA: [Data; 3] = [Data::ExtraRows, Data::Conflict, Data::MissingRows];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    Mysqld,
    Host,
}

impl World {
    fn start_cluster(&mut self) {
        self.run_until("the cluster is adopted", |w| w.primary().is_some());
        self.run_for(1_000);
    }

    fn impair(&mut self, i: usize, impairment: Impairment) {
        self.log(i, format!("--- {impairment:?}"));
        match impairment {
            Impairment::HostDown => self.cut_power(i),
            Impairment::MysqldDown => self.crash_mysqld(i),
            Impairment::AgentDown => self.crash_agent(i),
            Impairment::PriorityZero => self.agents[i].config.priority = 0,
            Impairment::ManualMode => self.agents[i].config.mode = Mode::Manual,
            Impairment::ManuallyFenced => self.hosts[i].manually_fenced = true,
            Impairment::ErrantTransaction => {
                let server = &mut self.servers[i];
                server.super_read_only = false;
                server.commit(self.t, false);
                server.super_read_only = true;
            }
            Impairment::CutOffFromPrimary => self.partition(self.primary().unwrap(), i),
        }
    }

    /// Records a comparison that has found `data` on host `i`, or a conflict since then.
    fn record_data(&mut self, i: usize, data: Data) {
        self.log(i, format!("--- {data:?}"));
        let name = self.agents[i].config.name.clone();
        let kind = match data {
            Data::ExtraRows => Some(Kind::ExtraRows),
            Data::MissingRows => Some(Kind::MissingRows),
            Data::Equal | Data::Conflict => None,
        };
        let compared = Compared {
            differences: kind
                .map(|kind| ("app.t".to_owned(), Deviation { kind, id: i as u64 }))
                .into_iter()
                .collect(),
            accepted: BTreeSet::new(),
            covers: Box::new(|_| true),
            is_complete: true,
        };

        let results = [(name.as_str(), compared)].into();
        let mut next = recorded(self.topology().unwrap(), &results, &Wall("1".into()));
        if data == Data::Conflict
            && let Some(record) = next.verification.get_mut(&name)
        {
            record.conflict = Some(Conflict::default());
        }
        self.write(Path::Topology, Record::Topology(next.into()));
    }

    /// Runs until the sessions of dead agents have expired and `topology` has stopped changing.
    fn settle(&mut self) {
        if self.plan.accounts == Accounts::Own {
            // An eviction starts only after a delay.
            self.run_for(2 * T);
        }
        for _ in 0..10 {
            let before = self.topology().cloned();
            self.run_for(T + 500);
            let is_writing = self.agents.iter().any(|agent| agent.alive && agent.executor.is_some());
            if self.topology() == before.as_ref() && !is_writing {
                return;
            }
        }
        panic!("the topology keeps changing");
    }

    /// Returns the forecast as `status` computes it: from ZooKeeper alone. If its text exempts `failure` from the
    /// cooldown, returns the forecast without the cooldown.
    fn forecast(&self, failure: Failure) -> Forecast {
        let now = Moment(0);
        let session = Session::Connected {
            since: now,
            granted: GRANTED,
            id: 0,
        };
        let snapshot = self.zk.view(ClusterSnapshot::default(), session, now);
        let own = self.agents[0].config.clone();
        let view = View {
            config: own,
            snapshot,
            server: Server::default(),
            lease: None,
            wall: Wall::default(),
        };
        let ctx = Context { view: &view, now };
        // There is no wall clock. Any age gives the same result, because the cooldown is zero or outlasts the run.
        let ages = Ages {
            now: Wall::default(),
            between: |_, _| Some(Duration::ZERO),
            fresh_within: GRANTED,
        };
        let forecast = readiness::forecast(&ctx, readiness::estimate_cooldown(&ctx, &ages));
        if failure == Failure::Host && forecast.text.text().contains("replacement of a dead host") {
            return readiness::forecast(&ctx, None);
        }
        forecast
    }

    /// Kills the primary for good, and returns the server that replaces it, if any.
    fn fail_primary(&mut self, failure: Failure) -> Option<usize> {
        let primary = self.primary().unwrap();
        self.log(primary, format!("--- the primary fails: {failure:?}"));
        match failure {
            Failure::Mysqld => self.crash_mysqld(primary),
            Failure::Host => self.cut_power(primary),
        }
        let successor = |w: &World| w.primary().filter(|i| *i != primary && w.servers[*i].accepts());
        let deadline = self.t + FAILOVER_TIME;
        while self.t < deadline && successor(self).is_none() {
            self.tick();
        }
        successor(self)
    }

    /// Fails the settled primary, compares the outcome with the forecast, and returns the forecast's reason.
    fn check_forecast(&mut self, failure: Failure) -> &'static str {
        self.settle();
        let forecast = self.forecast(failure);
        let successor = self.fail_primary(failure);
        assert_eq!(
            successor.is_some(),
            forecast.ready,
            "{forecast:?}, promoted host {successor:?}"
        );
        if let Some(successor) = successor {
            let (names, _) = forecast.text.text().split_once(" would be promoted").unwrap();
            assert!(
                names.split(" or ").any(|name| host_of(name) == successor),
                "{forecast:?}, promoted host {successor}"
            );
        }
        forecast.reason
    }
}

fn random_plan(rng: &mut Rng) -> Plan {
    let durability = if rng.percent(60) {
        DurabilityMode::Lossless
    } else {
        DurabilityMode::Async
    };
    let hosts = if rng.percent(35) { 5 } else { 3 };
    Plan {
        hosts,
        k: if rng.percent(25) { 2 } else { 1 },
        max_lag: Duration::from_secs(2),
        cooldown: if rng.percent(40) { COOLDOWN } else { Duration::ZERO },
        modes: vec![Mode::Automatic; hosts],
        guards: rng.percent(50),
        zones: if hosts == 5 && rng.percent(50) {
            ZONES.to_vec()
        } else {
            Vec::new()
        },
        accounts: if rng.percent(30) {
            Accounts::Own
        } else {
            Accounts::Shared
        },
        ..Plan::three_hosts(durability)
    }
}

fn random_run(w: &mut World, rng: &mut Rng) -> &'static str {
    w.start_cluster();
    // An earlier failover starts the cooldown, and may leave the old primary diverged.
    if rng.percent(20) {
        w.fail_primary(Failure::Mysqld).expect("a healthy cluster fails over");
        w.recover();
    }
    let primary = w.primary().unwrap();
    let mut lacking = Vec::new();
    for i in (0..w.plan.hosts).filter(|i| *i != primary) {
        let data = if rng.percent(35) {
            BAD_DATA[below(rng, BAD_DATA.len())]
        } else {
            Data::Equal
        };
        w.record_data(i, data);
        lacking.extend((data == Data::MissingRows).then_some(i));

        if rng.percent(45) {
            w.impair(i, IMPAIRMENTS[below(rng, IMPAIRMENTS.len())]);
        }
    }
    if rng.percent(5) {
        w.pause(None);
    }
    let reason = w.check_forecast(if rng.percent(50) {
        Failure::Mysqld
    } else {
        Failure::Host
    });
    assert!(
        w.primary().is_none_or(|i| !lacking.contains(&i)),
        "the new primary lacks rows"
    );
    reason
}

#[test]
fn the_replica_with_the_better_data_is_promoted_whatever_its_priority() {
    let all = [Data::Equal, Data::ExtraRows, Data::Conflict, Data::MissingRows];
    for (preferred, other) in all.into_iter().flat_map(|one| all.map(|other| (one, other))) {
        let successor = traced(0, Plan::three_hosts(DurabilityMode::Lossless), |w| {
            w.start_cluster();
            w.agents[1].config.priority = 200;
            w.record_data(1, preferred);
            w.record_data(2, other);
            w.check_forecast(Failure::Mysqld);
            w.primary().filter(|i| *i != 0)
        });

        let best = if preferred <= other { 1 } else { 2 };
        let expected = (preferred.min(other) != Data::MissingRows).then_some(best);
        assert_eq!(successor, Some(expected), "{preferred:?} beside {other:?}");
    }
}

/// Runs `script`, and prints the trace if it fails.
#[must_use = "a failure is returned as `None`"]
fn traced<R>(seed: u64, plan: Plan, script: impl FnOnce(&mut World) -> R) -> Option<R> {
    let mut world = World::scripted(seed, plan);
    let result = catch_unwind(AssertUnwindSafe(|| script(&mut world)));
    result
        .inspect_err(|_| eprintln!("{}\n{:>6} failed with SIM_SEED={seed}", world.recent_trace(), world.t))
        .ok()
}

#[test]
fn failover_happens_exactly_when_it_is_forecast() {
    let first = number("SIM_FIRST").unwrap_or(0);
    let count = number("SIM_SEEDS").unwrap_or(SEEDS);
    let seeds = number("SIM_SEED").map_or(first..first + count, |seed| seed..seed + 1);
    let (mut reasons, mut failed) = (BTreeSet::new(), Vec::new());
    for seed in seeds.clone() {
        let mut rng = Rng::new(seed ^ 0xF0CA);
        match traced(seed, random_plan(&mut rng), |w| random_run(w, &mut rng)) {
            Some(reason) => drop(reasons.insert(reason)),
            None => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
    let varied = reasons.contains("ready") && reasons.len() > 3;
    assert!(
        varied || seeds.end - seeds.start < SEEDS,
        "the seeds cover only {reasons:?}"
    );
}

#[test]
fn cooldown_delays_a_dead_host_only_until_all_members_have_been_back() {
    let after_failover = |script: fn(&mut World) -> &'static str| {
        let plan = Plan {
            cooldown: COOLDOWN,
            ..Plan::three_hosts(DurabilityMode::Async)
        };
        traced(0, plan, |w| {
            w.start_cluster();
            // Otherwise the old primary would return with errant transactions.
            w.run_until("the replicas have caught up", |w| {
                let written = w.servers[0].log.len();
                w.servers.iter().all(|server| server.log.len() == written)
            });
            w.fail_primary(Failure::Mysqld).expect("the first failover");
            script(w)
        })
    };

    assert_eq!(after_failover(|w| w.check_forecast(Failure::Host)), Some("cooldown"));

    let crash = after_failover(|w| {
        w.recover();
        w.check_forecast(Failure::Mysqld)
    });
    assert_eq!(crash, Some("cooldown"));

    let repeated_crash = after_failover(|w| {
        w.recover();
        let primary = w.primary();
        assert_eq!(w.check_forecast(Failure::Mysqld), "cooldown");
        w.recover();
        assert_eq!(w.primary(), primary);
        assert!(w.topology().unwrap().failed_over_at.is_some());
        w.check_forecast(Failure::Mysqld)
    });
    assert_eq!(repeated_crash, Some("cooldown"));

    let two_dead_hosts = after_failover(|w| {
        w.recover();
        assert_eq!(w.check_forecast(Failure::Host), "ready");
        w.check_forecast(Failure::Host)
    });
    assert_eq!(two_dead_hosts, Some("cooldown"));
}

/// The old primary's host returns after the cooldown, and is then the only candidate.
#[test]
fn a_host_that_missed_the_failover_starts_no_cooldown_of_its_own() {
    let cooldown_ms = 10 * T;
    let plan = Plan {
        cooldown: Duration::from_millis(cooldown_ms),
        ..Plan::three_hosts(DurabilityMode::Async)
    };
    let successor = traced(0, plan, |w| {
        w.start_cluster();
        w.impair(2, Impairment::PriorityZero);
        // Otherwise the old primary would return with errant transactions.
        w.run_until("the replicas have caught up", |w| {
            let written = w.servers[0].log.len();
            w.servers.iter().all(|server| server.log.len() == written)
        });
        assert_eq!(w.fail_primary(Failure::Host), Some(1));

        w.run_for(cooldown_ms);
        w.recover();
        w.settle();
        w.fail_primary(Failure::Mysqld)
    });
    assert_eq!(successor, Some(Some(0)));
}

/// The lagging candidate fetches from the other replica before its lag is judged.
#[test]
fn lagging_candidate_is_ready_if_another_voter_is_recent() {
    let plan = Plan {
        max_lag: Duration::from_secs(2),
        ..Plan::three_hosts(DurabilityMode::Async)
    };
    let reason = traced(0, plan, |w| {
        w.start_cluster();
        w.impair(1, Impairment::CutOffFromPrimary);
        w.impair(2, Impairment::PriorityZero);
        w.check_forecast(Failure::Mysqld)
    });
    assert_eq!(reason, Some("ready"));
}

#[test]
fn lagging_candidate_is_not_ready_without_a_recent_voter() {
    let plan = Plan {
        max_lag: Duration::from_secs(2),
        ..Plan::three_hosts(DurabilityMode::Async)
    };
    let reason = traced(0, plan, |w| {
        w.start_cluster();
        w.impair(1, Impairment::CutOffFromPrimary);
        w.impair(2, Impairment::MysqldDown);
        w.check_forecast(Failure::Mysqld)
    });
    assert_eq!(reason, Some("too_far_behind"));
}

#[test]
fn non_sync_replica_is_neither_a_candidate_nor_a_required_voter() {
    for durability in [DurabilityMode::Lossless, DurabilityMode::Async] {
        let forecast = |down: usize| {
            let replicas = vec![ReplicaKeys::Sync, ReplicaKeys::Sync, ReplicaKeys::NonSync];
            traced(
                0,
                Plan {
                    replicas,
                    ..Plan::three_hosts(durability)
                },
                |w| {
                    w.start_cluster();
                    w.impair(down, Impairment::HostDown);
                    w.check_forecast(Failure::Mysqld)
                },
            )
        };
        assert_eq!(forecast(2), Some("ready"));
        assert!(matches!(forecast(1), Some("no_candidate" | "degraded")));
    }
}

/// Its agent keeps the role when mysqld fails. The loss of the whole host would still cause a failover.
#[test]
fn primary_in_manual_mode_is_not_ready() {
    let reason = traced(0, Plan::three_hosts(DurabilityMode::Lossless), |w| {
        w.start_cluster();
        w.impair(0, Impairment::ManualMode);
        w.check_forecast(Failure::Mysqld)
    });
    assert_eq!(reason, Some("not_automatic"));
}
