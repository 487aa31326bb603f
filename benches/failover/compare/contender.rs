//! One system's cluster, and one run on it.

use std::time::{Duration, Instant};

use support::statistics::percentile;
use support::test_bed::{LIMIT, at_rest, lossless, steady_state_published};
use support::{
    Cluster, ClusterOptions, Follow, Kind, Outcome, Program, Sandbox, Writer, WriterOptions, Written, missing, sysbench,
};

use super::{Case, Plan, System, group};
use crate::cases::random_phase;
use crate::timeline::{self, ms};

/// One applier thread cannot keep up with 32 writers. The other two are MySQL's defaults, which the harness lowers.
const SLOW_APPLIER: [&str; 3] = [
    "--replica-parallel-workers=1",
    "--innodb-buffer-pool-size=128M",
    "--loose-innodb-redo-log-capacity=100M",
];

/// A running cluster of one system.
pub(super) struct Contender<'a> {
    pub(super) system: System,
    case: Case,
    plan: &'a Plan,
    cluster: Cluster,
    primary: String,
    /// The host that the last run crashed.
    crashed: Option<String>,
    _relay: Option<Program>,
}

impl<'a> Contender<'a> {
    /// Starts a cluster with db1 as its primary.
    pub(super) async fn start(sandbox: &Sandbox, plan: &'a Plan, case: Case, system: System) -> Self {
        let options = options(plan, case, system);
        let cluster = if system == System::Group {
            group::start(sandbox, options).await
        } else {
            let cluster = Cluster::start(sandbox, options).await;
            // An agent that rejects a key would otherwise only cause a timeout.
            cluster.subcommand("db1", &["config", "test"]).await.expect_code(0);
            cluster
        };
        if case == Case::Backlog {
            prepare_tables(&cluster).await;
        }
        let is_distant = matches!(case, Case::DistantSwitchover | Case::DistantCrash);
        let relay = if is_distant {
            Some(cluster.add_latency(plan.comparison.round_trip()).await)
        } else {
            None
        };
        if system != System::Group {
            cluster.start_agents();
        }
        Self {
            system,
            case,
            plan,
            cluster,
            primary: "db1".into(),
            crashed: None,
            _relay: relay,
        }
    }

    /// Brings back what the last run crashed, and waits until the cluster is ready for the next.
    pub(super) async fn prepare(&mut self) {
        if let Some(crashed) = self.crashed.take() {
            self.restart(&crashed).await;
        }
        if self.system == System::Group {
            return group::at_rest(&self.cluster).await;
        }
        at_rest(&self.cluster, &self.primary).await;
        if self.case.kills_host() {
            self.cluster.wait_for_ensemble().await;
            let leader = self.cluster.zookeeper_leader().await.name.clone();
            let fits = |name: &&String| (**name == leader) != (self.case == Case::Host);
            if !fits(&&self.primary) {
                let next = self
                    .cluster
                    .hosts
                    .iter()
                    .map(|host| &host.name)
                    .find(fits)
                    .expect("three hosts")
                    .clone();
                self.promote(&next).await;
                at_rest(&self.cluster, &next).await;
                self.primary = next;
            }
        }
        let names = self.cluster.hosts.iter().map(|host| host.name.as_str());
        let replicas: Vec<&str> = names.filter(|name| *name != self.primary).collect();
        steady_state_published(&self.cluster, &self.primary, &replicas).await;
    }

    async fn restart(&self, name: &str) {
        let (cluster, host) = (&self.cluster, self.cluster.host(name));
        if self.system == System::Group && self.case.is_outage() {
            return;
        }
        if self.system == System::Group {
            cluster.heal(name);
            cluster.start_mysqld(name).await;
            return group::join(cluster, host, false).await;
        }
        if self.case.kills_host() {
            cluster.start_host(name, true).await;
        }
        cluster.comes_back(name, &self.primary, LIMIT).await;
    }

    /// Runs the fault. Returns the client's write gap in ms, and a description of the run.
    ///
    /// # Panics
    /// If the primary should have changed and did not, or lacks an acknowledged write.
    pub(super) async fn run(&mut self) -> (f64, String) {
        let (load, throughput) = match self.case {
            Case::Backlog => self.start_load().await,
            _ => (None, String::new()),
        };
        let mut client = WriterOptions {
            follow: Follow::All,
            ..WriterOptions::default()
        };
        if self.case.is_outage() {
            // Otherwise the gap would be that of TCP's retransmissions on the client's connection.
            client.timeout = Duration::from_millis(500);
        }
        let writer = Writer::start(&self.cluster, client);
        writer.wait_for_acknowledged(25).await;
        random_phase().await;

        let fault = Instant::now();
        self.fault().await;
        drop(load);
        writer.wait_for_acknowledged(10).await;
        // `stop` would wait for the write to a dead host.
        let written = writer.so_far();
        drop(writer);

        let commits = commits(&written);
        let before = &commits[..commits.partition_point(|commit| commit.acknowledged <= fault)];
        let gap = written.longest_gap_since(before.last().expect("writes preceded the fault").acknowledged);
        let next = commits.last().expect("writes followed the fault").host;
        assert!(
            next != self.primary || self.case.is_outage(),
            "the primary did not change"
        );
        if self.case.is_outage() {
            let runs = self.cluster.host(&self.primary).is_running(Kind::Mysqld);
            assert!(runs || next != self.primary, "the primary was killed");
            self.crashed = (next != self.primary).then(|| self.primary.clone());
        }
        let lost = missing(self.cluster.host(next), &written.acknowledged_ids()).await;
        assert_eq!(lost, Ok([].into()), "{next} must have every acknowledged write");
        if self.plan.setup.timeline {
            timeline::print(&self.cluster, &written, gap);
        }
        let usual = percentile(
            &mut before.iter().map(|commit| ms(commit.took)).collect::<Vec<_>>(),
            0.5,
        );
        let old = std::mem::replace(&mut self.primary, next.to_owned());
        (
            ms(gap.length()),
            format!("{old} to {next}; before it, {usual:.1} ms per commit{throughput}"),
        )
    }

    /// Starts sysbench, and returns it with its throughput once the backlog has had its time to grow.
    async fn start_load(&self) -> (Option<Program>, String) {
        const COMMITS: &str = "SHOW GLOBAL STATUS LIKE 'Com_commit'";
        let (primary, seconds) = (self.cluster.host(&self.primary), self.plan.comparison.load);
        let commits = async || primary.query::<(String, u64)>(COMMITS).await[0].1;
        let before = commits().await;
        let mut load = sysbench::start(&self.cluster, primary, "oltp_write_only --threads=32 --time=0");
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        assert!(load.is_running(), "sysbench has exited");
        let rate = (commits().await - before) / seconds;
        (Some(load), format!(" and {rate} sysbench transactions/s"))
    }

    async fn fault(&mut self) {
        match self.case {
            Case::Switchover | Case::DistantSwitchover => {
                // Each host in turn, so that ZooKeeper's leader is in each position equally often.
                let mut ring = self
                    .cluster
                    .hosts
                    .iter()
                    .cycle()
                    .skip_while(|host| host.name != self.primary);
                return self.promote(&ring.nth(1).expect("the primary is a host").name).await;
            }
            Case::Backlog | Case::DistantCrash => self.cluster.host(&self.primary).kill(Kind::Mysqld),
            Case::Host | Case::LeaderHost | Case::FastTakeover => self.cluster.kill_host(&self.primary),
            Case::LinkDown => return self.cut(&[&self.primary], Duration::from_millis(3500)).await,
            Case::NetworkDown => return self.cut(&["db1", "db2", "db3"], Duration::from_secs(8)).await,
        }
        self.crashed = Some(self.primary.clone());
    }

    async fn cut(&self, hosts: &[&str], length: Duration) {
        hosts.iter().for_each(|host| self.cluster.cut_host(host));
        tokio::time::sleep(length).await;
        hosts.iter().for_each(|host| self.cluster.heal(host));
        // A few writes can succeed before a reaction to the outage.
        tokio::time::sleep(Duration::from_secs(4)).await;
    }

    async fn promote(&self, name: &str) {
        match self.system {
            System::Group => group::promote(self.cluster.host(name)).await,
            _ => drop(self.cluster.subcommand(name, &["promote", name]).await.expect_code(0)),
        }
    }
}

fn options(plan: &Plan, case: Case, system: System) -> ClusterOptions {
    let mut options = ClusterOptions {
        name: format!("{system:?}").to_lowercase(),
        ..lossless().default_timing()
    };
    if let (System::Previous, Some(previous)) = (system, &plan.comparison.previous) {
        options.binary.clone_from(previous);
    }
    if case == Case::Backlog {
        options.mysqld = SLOW_APPLIER.map(String::from).into();
    }
    plan.setup.apply(match (case, system) {
        (Case::Backlog, System::Agent) => options.set("*", "flow_control.max_catch_up", &*plan.comparison.max_catch_up),
        (Case::FastTakeover, _) => options.set("*", "failover.fast_takeover", true),
        _ => options,
    })
}

/// Creates sysbench's tables on all hosts.
async fn prepare_tables(cluster: &Cluster) {
    let primary = cluster.host("db1");
    sysbench::prepare(primary);
    let prepared: String = primary.value("SELECT @@global.gtid_executed").await;
    for host in &cluster.hosts {
        host.execute(&[&format!("DO WAIT_FOR_EXECUTED_GTID_SET('{prepared}')")])
            .await;
    }
    // The setup's dirty pages are not part of the case.
    primary.run(&["sync"]);
}

struct Commit<'a> {
    acknowledged: Instant,
    took: Duration,
    host: &'a str,
}

/// Returns the acknowledged writes in the order of their acknowledgements.
fn commits(written: &Written) -> Vec<Commit<'_>> {
    let acknowledged = written.writes.values().filter_map(|write| match write.outcome {
        Outcome::Acknowledged(at) => Some(Commit {
            acknowledged: at,
            took: at - write.sent,
            host: &write.host,
        }),
        Outcome::Failed | Outcome::Unknown => None,
    });
    let mut commits: Vec<Commit> = acknowledged.collect();
    commits.sort_by_key(|commit| commit.acknowledged);
    commits
}
