//! One system's cluster, and one run on it.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use support::cost::add_large_gtid_set;
use support::statistics::percentile;
use support::test_bed::{LIMIT, at_rest, steady_state_published};
use support::{
    Cluster, ClusterOptions, Follow, Kind, Outcome, Program, Sandbox, Writer, WriterOptions, Written, missing, sysbench,
};

use super::case::{Case, System};
use super::core_dump::CoreDump;
use super::plan::Plan;
use super::results::{Sample, Unit};
use super::{group, steady};
use crate::cases::random_phase;
use crate::timeline::{self, ms};

/// MySQL's defaults, which the harness lowers.
const INNODB_DEFAULTS: [&str; 3] = [
    "--innodb-buffer-pool-size=128M",
    "--loose-innodb-redo-log-capacity=100M",
    "--innodb-log-buffer-size=64M",
];

/// A running cluster of one system.
pub(super) struct Contender<'a> {
    pub(super) system: System,
    plan: &'a Plan,
    cluster: Cluster,
    primary: String,
    /// The host that the last run crashed.
    crashed: Option<String>,
    /// Whether there was a failure since the last switchover.
    may_be_in_cooldown: bool,
    core_dump: Option<CoreDump>,
    _relay: Option<Program>,
}

impl<'a> Contender<'a> {
    /// Starts a cluster with db1 as its primary.
    pub(super) async fn start(sandbox: &Sandbox, plan: &'a Plan, case: Case, system: System) -> Self {
        sandbox.require_namespaces();
        let cluster = start_servers(sandbox, options(plan, case, system), system).await;
        if case.uses_sysbench() {
            prepare_tables(&cluster).await;
        }

        let mut relay = None;
        let mut core_dump = None;
        match case {
            Case::DistantSwitchover | Case::DistantCrash => {
                relay = Some(cluster.add_latency(plan.comparison.round_trip()).await);
            }
            Case::CoreDump => core_dump = Some(CoreDump::prepare(&cluster).await),
            Case::LargeGtidCost => add_large_gtid_set(&cluster).await,
            _ => {}
        }

        if system.has_agents() {
            // An agent that rejects a key would otherwise only cause a timeout.
            cluster.subcommand("db1", &["config", "test"]).await.expect_code(0);
            cluster.start_agents();
            at_rest(&cluster, "db1").await;
        }
        if case == Case::Commits {
            steady::warm_up(&cluster).await;
        }

        Self {
            system,
            plan,
            cluster,
            primary: "db1".into(),
            crashed: None,
            may_be_in_cooldown: false,
            core_dump,
            _relay: relay,
        }
    }

    /// Returns the version of each program. The agent's includes its commit.
    pub(super) async fn versions(&self) -> Vec<String> {
        let host = self.cluster.host("db1");
        let mysql: String = host.value("SELECT @@version").await;
        let mut versions = vec![format!("MySQL {mysql}")];

        if self.system.has_agents() {
            let binary = self.cluster.options.binary.display().to_string();
            let agent = host.run(&[&binary, "--version"]);
            versions.push(format!("{:?}: {}, {binary}", self.system, agent.trim()));

            let zookeeper = self.cluster.four_letters("db1", "srvr").await.unwrap_or_default();
            versions.extend(zookeeper.split_once('-').map(|(version, _)| version.to_owned()));
        }
        versions
    }

    /// Makes the cluster ready for a run. A switchover ends the cooldown, so each run measures a first failure.
    pub(super) async fn prepare(&mut self, case: Case) {
        self.repair().await;
        if !self.system.has_agents() {
            return;
        }

        let leader = self.cluster.zookeeper_leader().await.name.clone();
        let fits = |name: &str| match case {
            Case::Host | Case::SecondHost => name != leader,
            Case::LeaderHost | Case::FastTakeover => name == leader,
            _ => true,
        };
        while self.may_be_in_cooldown || !fits(&self.primary) {
            let replicas = self.replicas();
            let next = replicas
                .iter()
                .copied()
                .find(|name| fits(name))
                .unwrap_or(replicas[0])
                .to_owned();
            self.promote(&next).await;
            self.primary = next;
            self.may_be_in_cooldown = false;
            self.wait_until_stable().await;
        }
    }

    /// Brings back what the last run crashed, and waits until the cluster is stable.
    pub(super) async fn repair(&mut self) {
        if let Some(crashed) = self.crashed.take() {
            self.restart(&crashed).await;
        }
        self.wait_until_stable().await;
    }

    async fn wait_until_stable(&self) {
        match self.system {
            System::Agent | System::Previous => {
                self.cluster.wait_for_ensemble().await;
                at_rest(&self.cluster, &self.primary).await;
                steady_state_published(&self.cluster, &self.primary, &self.replicas()).await;
            }
            System::Group => group::at_rest(&self.cluster).await,
            System::SemiSync => {}
        }
    }

    fn replicas(&self) -> Vec<&str> {
        let names = self.cluster.hosts.iter().map(|host| host.name.as_str());
        names.filter(|name| *name != self.primary).collect()
    }

    async fn restart(&self, name: &str) {
        let cluster = &self.cluster;
        let host = cluster.host(name);
        if self.system.has_agents() {
            if !host.is_running(Kind::Zookeeper) {
                cluster.start_host(name, true).await;
            }
            cluster.comes_back(name, &self.primary, LIMIT).await;
        } else if !host.is_running(Kind::Mysqld) {
            cluster.heal(name);
            cluster.start_mysqld(name).await;
            group::join(cluster, host, false).await;
        }
    }

    /// Runs the case once, and returns a sample for each of its rows.
    pub(super) async fn run(&mut self, case: Case) -> Vec<Sample> {
        let title = self.plan.title(case);
        match case {
            Case::Commits => return steady::commits(&self.cluster).await,
            Case::Cost | Case::LargeGtidCost => return steady::cost(&self.cluster, &title).await,
            Case::SecondHost => self.fail_over_and_repair().await,
            _ => {}
        }

        let mut samples = vec![Sample::new(title, Unit::Milliseconds, self.write_gap(case).await)];
        if let Some(core_dump) = &self.core_dump {
            let bytes = core_dump.missing_bytes(&self.cluster).await;
            samples.push(Sample::new(
                "Bytes missing from the core file",
                Unit::Number,
                bytes as f64,
            ));
        }
        samples
    }

    async fn fail_over_and_repair(&mut self) {
        let gap = self.write_gap(Case::Host).await;
        let failed_over = Instant::now();
        self.repair().await;

        let repair = failed_over.elapsed();
        let leader = self.cluster.zookeeper_leader().await.name.clone();
        eprintln!("the first gap was {gap:.0} ms; all were back {repair:.0?} later; {leader} leads ZooKeeper");
    }

    /// Runs the fault, and returns the client's write gap in ms.
    ///
    /// # Panics
    /// If the primary should have changed and did not, or lacks an acknowledged write.
    async fn write_gap(&mut self, case: Case) -> f64 {
        let load = if case.is_overload() {
            Some(self.start_load().await)
        } else {
            None
        };
        let mut client = WriterOptions {
            follow: Follow::All,
            ..WriterOptions::default()
        };
        if case.is_outage() {
            // Otherwise the gap would be that of TCP's retransmissions on the client's connection.
            client.timeout = Duration::from_millis(500);
        }
        let writer = Writer::start(&self.cluster, client);
        writer.wait_for_acknowledged(25).await;
        random_phase().await;

        let fault = Instant::now();
        self.fault(case).await;
        drop(load);
        writer.wait_for_acknowledged(10).await;
        // `stop` would wait for the write to a dead host.
        let written = writer.so_far();
        drop(writer);

        let commits = commits(&written);
        let before = &commits[..commits.partition_point(|commit| commit.acknowledged <= fault)];
        let gap = written.longest_gap_since(before.last().expect("writes preceded the fault").acknowledged);
        let next = commits.last().expect("writes followed the fault").host;
        assert!(next != self.primary || case.is_outage(), "the primary did not change");
        if case.is_outage() {
            let runs = self.cluster.host(&self.primary).is_running(Kind::Mysqld);
            assert!(runs || next != self.primary, "the primary was killed");
            self.may_be_in_cooldown = true;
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
        eprintln!("{old} to {next}; before it, {usual:.1} ms per commit");
        ms(gap.length())
    }

    /// Starts sysbench, and returns it once the backlog has had its time to grow.
    async fn start_load(&self) -> Program {
        let (primary, seconds) = (self.cluster.host(&self.primary), self.plan.comparison.load);
        let commits = async || steady::global_status(primary, "Com_commit").await;
        let before = commits().await;
        let mut load = sysbench::start(&self.cluster, primary, "oltp_write_only --threads=32 --time=0");
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        assert!(load.is_running(), "sysbench has exited");
        let rate = (commits().await - before) / seconds;
        eprintln!("sysbench ran {rate} transactions/s");
        load
    }

    async fn fault(&mut self, case: Case) {
        match case {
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
            Case::Crash | Case::DistantCrash | Case::Backlog | Case::FlowControl => {
                self.cluster.host(&self.primary).kill(Kind::Mysqld)
            }
            Case::Host | Case::LeaderHost | Case::FastTakeover | Case::SecondHost => {
                self.cluster.kill_host(&self.primary)
            }
            Case::CoreDump => self.segfault().await,
            Case::LinkDown => return self.cut(&[&self.primary], Duration::from_millis(3500)).await,
            Case::NetworkDown => return self.cut(&["db1", "db2", "db3"], Duration::from_secs(8)).await,
            Case::Commits | Case::Cost | Case::LargeGtidCost => unreachable!("{case:?} has no fault"),
        }
        self.crashed = Some(self.primary.clone());
        self.may_be_in_cooldown = true;
    }

    /// Also waits for the failover, because mysqld keeps committing while its signal handler prints a stack trace.
    async fn segfault(&self) {
        let old = self.primary.as_str();
        self.cluster.host(old).signal(Kind::Mysqld, Signal::SEGV);

        let is_replaced = |topology: &Value| topology["primary"].is_string() && topology["primary"] != old;
        self.cluster
            .wait_for_topology("another server is the primary", LIMIT, is_replaced)
            .await;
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

async fn start_servers(sandbox: &Sandbox, options: ClusterOptions, system: System) -> Cluster {
    match system {
        System::Agent | System::Previous => Cluster::start(sandbox, options).await,
        System::Group => group::start(sandbox, options).await,
        System::SemiSync => {
            let cluster = Cluster::start(sandbox, options.standalone()).await;
            cluster.members[0].kill(Kind::Zookeeper);
            cluster
        }
    }
}

fn options(plan: &Plan, case: Case, system: System) -> ClusterOptions {
    let mut options = ClusterOptions {
        name: format!("{system:?}").to_lowercase(),
        semi_sync: system == System::SemiSync,
        // This replaces the overrides of the tests. The key is required, and has no default.
        settings: vec![("*".into(), "failover.durability".into(), "lossless".into())],
        ..ClusterOptions::default()
    };
    if let (System::Previous, Some(previous)) = (system, &plan.comparison.previous) {
        options.binary.clone_from(previous);
    }

    if case.uses_sysbench() {
        options.mysqld.extend(INNODB_DEFAULTS.map(String::from));
    }
    if case.is_overload() {
        // One applier thread cannot keep up with 32 writers.
        options.mysqld.push("--replica-parallel-workers=1".into());
    }
    if case == Case::CoreDump {
        options.mysqld.push("--core-file".into());
    }

    plan.setup.apply(match case {
        Case::FlowControl => options.set("*", "flow_control.max_catch_up", &*plan.comparison.max_catch_up),
        Case::FastTakeover => options.set("*", "failover.fast_takeover", true),
        _ => options,
    })
}

/// Creates sysbench's tables on all hosts.
async fn prepare_tables(cluster: &Cluster) {
    let primary = cluster.host("db1");
    sysbench::prepare(primary);
    steady::wait_until_applied(cluster).await;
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
