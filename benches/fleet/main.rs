//! Measures a fleet of clusters on one ZooKeeper ensemble: `cargo bench --bench fleet -- --help`.
//!
//! ZooKeeper is real. The agents run the production decision core and ZooKeeper tasks, each with its own session, in
//! this process. **MySQL is simulated.** The lease lasts 10 s, and the agents authenticate with one password.
//!
//! After measuring the idle fleet, it crashes mysqld on a third of the primaries, kills the hosts of another third, and
//! kills the ZooKeeper leader. The output is Markdown. Timings are not asserted. The number of other role changes and
//! of fenced primaries must be 0.

#![allow(clippy::cast_precision_loss, reason = "the numbers are for people")]

mod agent;
mod ensemble;
mod mysql;

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Parser;
use mysql_ha_agent::config::{self, Config};
use mysql_ha_agent::os::clock;
use mysql_ha_agent::os::runtime::limits;
use mysql_ha_agent::zookeeper::archive::MAX_INCIDENTS;
use mysql_ha_core::model::action::{Op, Path, Purpose, Record, Write};
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Incident, Topology};
use mysql_ha_core::model::time::Moment;
use serde_json::json;
use support::statistics::percentile;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::sleep;

use agent::{Agent, Measurements};
use ensemble::Ensemble;
use mysql::{HOSTS, ReplicaSet};

/// The timeout for a cluster to start or recover.
const LIMIT: Duration = Duration::from_secs(120);
/// How long the fleet gets to settle after it has started or recovered. Longer than a lease, so that a late fence is counted.
const AFTERMATH: Duration = Duration::from_secs(12);
/// The resolution of the recovery times.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Measures many clusters on one ZooKeeper ensemble. MySQL is simulated.
#[derive(Parser)]
struct Options {
    /// Number of clusters, each with three agents.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u16).range(3..))]
    clusters: u16,
    /// How long to measure the idle fleet, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// `zookeeper.renew_interval`.
    #[arg(long, default_value = "400ms")]
    renew_interval: String,
    /// `zookeeper.op_timeout`. An idle session pings after three eighths of it.
    #[arg(long, default_value = "600ms")]
    op_timeout: String,
    /// Given by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

struct Cluster {
    agents: Vec<Agent>,
}

struct Fleet {
    clusters: Vec<Cluster>,
    measurements: Arc<Measurements>,
}

#[tokio::main]
async fn main() {
    let options = Options::parse();
    let count = usize::from(options.clusters);
    // Each session has a socket and a runtime.
    limits::raise_open_files(u64::from(options.clusters) * 50);
    let (crashed, killed) = (0..count / 3, count / 3..count / 3 * 2);
    let mut ensemble = Ensemble::start(env!("CARGO_TARGET_TMPDIR").as_ref()).await;
    // Shutting this runtime down ends its agents without closing their sessions.
    let doomed: Runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let fleet = Fleet::start(&options, &ensemble, |cluster, host| {
        match host == 0 && killed.contains(&cluster) {
            true => doomed.handle().clone(),
            false => Handle::current(),
        }
    })
    .await;

    println!("{count} clusters of {HOSTS} agents on three ZooKeeper members. MySQL is simulated.\n");
    fleet
        .measure_idle(&ensemble, Duration::from_secs(options.seconds))
        .await;
    println!(
        "\n| Fault | Recovery median, ms | Slowest, ms | Renewal p99, ms | Other role changes | Fenced primaries |\n\
         | --- | ---: | ---: | ---: | ---: | ---: |"
    );
    let crash = || {
        fleet.clusters[crashed.clone()]
            .iter()
            .for_each(|cluster| cluster.agents[0].crash_mysqld())
    };
    fleet
        .measure_fault(&format!("{} mysqld crashes", crashed.len()), crashed.clone(), crash)
        .await;
    let kill = || {
        doomed.shutdown_background();
        fleet.clusters[killed.clone()]
            .iter()
            .for_each(|cluster| cluster.agents[0].mysql().servers[0].down = true);
    };
    fleet
        .measure_fault(&format!("{} dead hosts", killed.len()), killed.clone(), kill)
        .await;
    fleet
        .measure_fault("ZooKeeper's leader killed", 0..0, || ensemble.kill_leader())
        .await;
    drop(ensemble);
    // Dropping the runtimes would stop the ZooKeeper clients while tasks wait on their watches.
    std::process::exit(0);
}

fn agent_config(options: &Options, ensemble: &Ensemble, cluster: usize, host: usize) -> Config {
    let file = json!({
        "cluster": format!("cluster-{cluster:04}"),
        "name": mysql::name(host),
        "zookeeper": {
            "hosts": ensemble.hosts(),
            "renew_interval": options.renew_interval,
            "op_timeout": options.op_timeout,
            "auth": {"user": "mysql-ha", "password": "secret"},
        },
        "mysql": {
            "user": "agent",
            "password": "secret",
            "advertise": mysql::address(host),
            "replication": {"user": mysql::USER, "password": "secret"},
        },
        "failover": {"durability": "lossless"},
    });
    config::parse(&file.to_string(), "agent.yaml", &|_| None).unwrap_or_else(|errors| panic!("{errors}"))
}

impl Fleet {
    /// Starts every cluster, and waits until it can fail over. `runtime` places an agent by its cluster and host.
    async fn start(options: &Options, ensemble: &Ensemble, runtime: impl Fn(usize, usize) -> Handle) -> Self {
        let mut fleet = Self {
            clusters: Vec::new(),
            measurements: Arc::default(),
        };
        for cluster in 0..usize::from(options.clusters) {
            let (mysql, mut agents) = (Arc::new(Mutex::new(ReplicaSet::new())), Vec::new());
            for host in 0..HOSTS {
                // Real agents start at unrelated times, which spreads their renewals over the interval.
                sleep(Duration::from_millis(37)).await;
                let (config, runtime) = (agent_config(options, ensemble, cluster, host), runtime(cluster, host));
                let _entered = runtime.enter();
                agents.push(Agent::start(&config, host, mysql.clone(), fleet.measurements.clone()));
            }
            fleet.clusters.push(Cluster { agents });
        }
        fleet.times_until(0..fleet.clusters.len(), Cluster::is_protected).await;
        for cluster in &fleet.clusters {
            cluster.fill_incidents().await;
        }
        fleet
    }

    async fn measure_idle(&self, ensemble: &Ensemble, length: Duration) {
        sleep(AFTERMATH).await;
        let (before, own_cpu, started) = (
            ensemble.counters(),
            support::cpu_time(std::process::id()),
            Instant::now(),
        );
        self.take_renewals();
        sleep(length).await;
        let (after, mut renewals, seconds) = (
            ensemble.counters(),
            self.take_renewals(),
            started.elapsed().as_secs_f64(),
        );
        let rate = |count: u64| count as f64 / seconds;
        let percent = |cpu: Duration| cpu.as_secs_f64() / seconds * 100.0;
        let [median, p99, max] = [0.5, 0.99, 1.0].map(|share| percentile(&mut renewals, share));
        println!("| At rest, {seconds:.0} s | |\n| --- | ---: |");
        println!(
            "| Requests/s, with pings | {:.0} |",
            rate(after.requests - before.requests)
        );
        println!("| Writes/s | {:.0} |", rate(after.writes - before.writes));
        println!(
            "| Transaction log, kB/s per member | {:.0} |",
            rate(after.log_bytes - before.log_bytes) / 1000.0
        );
        println!(
            "| Data, MB | {:.1} |",
            ensemble.each("zk_approximate_data_size")[0] as f64 / 1e6
        );
        println!(
            "| Connections per member | {:?} |",
            ensemble.each("zk_num_alive_connections")
        );
        println!(
            "| CPU of the three members, % of a core | {:.0} |",
            percent(after.cpu - before.cpu)
        );
        println!(
            "| CPU of the agents, % of a core | {:.0} |",
            percent(support::cpu_time(std::process::id()) - own_cpu)
        );
        println!("| Lease renewal median, p99 and maximum, ms | {median:.1}, {p99:.1}, {max:.1} |");
    }

    /// Injects a fault that ends db1 in the `failed` clusters, and waits until they commit on a new primary. If none
    /// fails, it waits until every primary renews its lease again.
    async fn measure_fault(&self, title: &str, failed: Range<usize>, inject: impl FnOnce()) {
        let epochs = || {
            self.clusters
                .iter()
                .map(|cluster| cluster.topology().map(|it| it.epoch))
                .collect::<Vec<_>>()
        };
        let before = epochs();
        self.take_renewals();
        inject();
        let injected = clock::now();
        let mut times = match failed.is_empty() {
            true => {
                self.times_until(0..self.clusters.len(), |cluster| cluster.renewed_since(injected))
                    .await
            }
            false => self.times_until(failed.clone(), Cluster::has_failed_over).await,
        };
        sleep(AFTERMATH).await;
        let expected = |cluster: usize| before[cluster].map(|epoch| epoch + u64::from(failed.contains(&cluster)));
        let others = epochs()
            .into_iter()
            .enumerate()
            .filter(|(cluster, epoch)| *epoch != expected(*cluster))
            .count();
        let [median, slowest] = [0.5, 1.0].map(|share| percentile(&mut times, share));
        let p99 = percentile(&mut self.take_renewals(), 0.99);
        let fences = self.measurements.fences.swap(0, Ordering::Relaxed);
        println!("| {title} | {median:.0} | {slowest:.0} | {p99:.0} | {others} | {fences} |");
    }

    /// Returns the milliseconds until `condition` held for each of `clusters`.
    async fn times_until(&self, clusters: Range<usize>, condition: impl Fn(&Cluster) -> bool) -> Vec<f64> {
        let (started, mut times, mut waiting) = (Instant::now(), Vec::new(), Vec::from_iter(clusters.clone()));
        while let Some(&first) = waiting.first() {
            assert!(
                started.elapsed() < LIMIT,
                "cluster {first} is stuck: {:#?}",
                self.clusters[first].states()
            );
            sleep(POLL_INTERVAL).await;
            waiting.retain(|cluster| !condition(&self.clusters[*cluster]));
            times.resize(clusters.len() - waiting.len(), started.elapsed().as_secs_f64() * 1000.0);
        }
        times
    }

    fn take_renewals(&self) -> Vec<f64> {
        std::mem::take(&mut self.measurements.renewals.lock().expect("no holder has panicked"))
    }
}

impl Cluster {
    /// Returns `topology` as db3 sees it. No fault ends that agent.
    fn topology(&self) -> Option<Topology> {
        self.agents[HOSTS - 1].snapshot.borrow().topology.record().cloned()
    }

    fn is_protected(&self) -> bool {
        self.topology()
            .is_some_and(|topology| !topology.durability.degraded && topology.durability.sync.len() == 2)
    }

    /// Returns whether a client of the published primary gets a commit acknowledged, and that primary is not db1.
    fn has_failed_over(&self) -> bool {
        let primary = self.topology().and_then(|topology| topology.primary);
        (1..HOSTS).any(|host| primary == Some(mysql::name(host)) && self.agents[host].mysql().commit(host))
    }

    fn renewed_since(&self, since: Moment) -> bool {
        self.agents
            .iter()
            .any(|agent| agent.renewal_sent().is_some_and(|sent| sent > since))
    }

    /// Gives the tree as many incidents as an old cluster has.
    async fn fill_incidents(&self) {
        let incident = Incident {
            at: clock::wall(),
            kind: Reason::AgentLost,
            subject: mysql::name(0),
            noticed_by: mysql::name(1),
            detail: "lost the primary of epoch 1".into(),
        };
        let ops = vec![Op::Create(Path::NewIncident, Record::Incident(incident)); MAX_INCIDENTS];
        self.agents[0]
            .writer
            .commit(&Write {
                purpose: Purpose::Incident,
                ops,
            })
            .await;
    }

    fn states(&self) -> Vec<Option<String>> {
        let state = |agent: &Agent| Some(agent.shared.decision.borrow().as_ref()?.outcome.detail.to_string());
        self.agents.iter().map(state).collect()
    }
}
