//! The benchmark's faults and measurements.

use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use clap::{Args, ValueEnum};
use serde_json::Value;
use support::applications::Applications;
use support::test_bed::{LIMIT, at_rest, epoch, lossless};
use support::{
    Cluster, ClusterOptions, Gap, Kind, Outcome, ReadOnlyProbe, Sandbox, Writer, WriterOptions, Written, missing,
    sysbench, wait_for,
};

use crate::timeline::{self, ms, ms_between};

/// The cluster and its load.
#[derive(Args)]
pub(crate) struct Setup {
    /// Number of hosts. Fewer than three use one ZooKeeper server and support only `mysqld` and `switchover`.
    #[arg(long, default_value_t = 3)]
    hosts: u8,
    /// Set a key of agent.yaml. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    set: Vec<(String, Value)>,
    /// Pass an option to mysqld. Can be repeated.
    #[arg(long, value_name = "OPTION", allow_hyphen_values = true)]
    mysqld: Vec<String>,
    /// Add a line to zoo.cfg. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    zookeeper: Vec<String>,
    /// Also run sysbench's oltp_read_write at full speed, from 3 s before each fault.
    #[arg(long, value_name = "THREADS")]
    sysbench: Option<u32>,
    /// Print what the agents and servers logged during each gap, on stderr.
    #[arg(long)]
    pub(crate) timeline: bool,
}

impl Setup {
    /// Applies `--set`, `--mysqld`, `--zookeeper` and `--timeline`.
    pub(crate) fn apply(&self, mut options: ClusterOptions) -> ClusterOptions {
        options.mysqld.extend_from_slice(&self.mysqld);
        options.zookeeper.extend_from_slice(&self.zookeeper);
        let options = self
            .set
            .iter()
            .fold(options, |options, (key, value)| options.set("*", key, value.clone()));
        if self.timeline {
            timeline::verbose(options)
        } else {
            options
        }
    }
}

fn setting(text: &str) -> Result<(String, Value), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.parse().unwrap_or_else(|_| value.into())))
}

/// What happens to the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Case {
    /// Its mysqld is killed.
    Mysqld,
    /// Its host loses power, including a ZooKeeper follower.
    Host,
    /// Its host loses power, including the ZooKeeper leader. The next ZooKeeper leader restarts all session timeouts.
    Leader,
    /// A switchover with `promote`.
    Switchover,
    /// Its mysqld is suspended. Connections stay open but get no response.
    Frozen,
    /// All processes of its host are suspended, including a ZooKeeper follower. The kernel still accepts connections.
    Stalled,
    /// Its agent is killed and not started again; a guard runs.
    Agent,
    /// Agent and guard are killed and not started again.
    Unwatched,
    /// Only the primary loses its connection to ZooKeeper.
    Zookeeper,
    /// Its host is disconnected from the network.
    Cable,
}

impl Case {
    pub(crate) const ALL: [Self; 10] = [
        Self::Mysqld,
        Self::Host,
        Self::Leader,
        Self::Switchover,
        Self::Frozen,
        Self::Stalled,
        Self::Agent,
        Self::Unwatched,
        Self::Zookeeper,
        Self::Cable,
    ];
}

impl fmt::Display for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Mysqld => "mysqld killed",
            Self::Host => "host killed",
            Self::Leader => "ZooKeeper leader's host killed",
            Self::Switchover => "switchover",
            Self::Frozen => "mysqld frozen",
            Self::Stalled => "all processes of the host frozen",
            Self::Agent => "agent killed and kept down",
            Self::Unwatched => "agent and guard killed and kept down",
            Self::Zookeeper => "primary cut off from ZooKeeper alone",
            Self::Cable => "host's cable pulled",
        })
    }
}

/// The phases that `history` records, in their order.
const RECORDED: [&str; 6] = ["raced", "caught_up", "claimed", "waited", "promoted", "published"];

/// The result of one run. Durations are in ms.
pub(crate) struct Run {
    /// The client's longest gap.
    pub(crate) gap: f64,
    /// The longest gaps through the client library and through the router.
    pub(crate) applications: [f64; 2],
    /// Errors returned to the application that uses the router.
    pub(crate) refused: u64,
    /// The phases between the last write on the old primary and the first on the new one, in order.
    pub(crate) phases: Vec<(&'static str, f64)>,
    /// Acknowledged writes that the new primary does not have.
    pub(crate) lost: usize,
    /// Two servers were certainly writable at once.
    pub(crate) overlap: bool,
}

impl fmt::Display for Run {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [library, router] = self.applications;
        write!(
            out,
            "gap {:.0} ms, through the library {library:.0}, through the router {router:.0}",
            self.gap
        )?;
        for (name, ms) in &self.phases {
            write!(out, ", {name} {ms:.0}")?;
        }
        write!(
            out,
            "; refused {}, lost {}, two writers {}",
            self.refused, self.lost, self.overlap
        )
    }
}

/// One cluster for all runs.
pub(crate) struct Bench {
    pub(crate) cluster: Cluster,
    primary: String,
    setup: Setup,
}

impl Bench {
    /// Starts the cluster and waits until it is stable.
    pub(crate) async fn start(sandbox: &Sandbox, setup: Setup) -> Self {
        let hosts = setup.hosts;
        // The applications retry an insert whose outcome is unknown. The crashed primary may have that row too, and
        // `heal` keeps its errant transactions.
        let mysqld = vec!["--replica-exec-mode=IDEMPOTENT".into()];
        let options = ClusterOptions {
            name: "bench".into(),
            hosts,
            mysqld,
            ..lossless().default_timing()
        };
        let options = if hosts < 3 { options.standalone() } else { options };
        let cluster = Cluster::start(sandbox, setup.apply(options)).await;
        if setup.sysbench.is_some() {
            sysbench::prepare(cluster.host("db1"));
        }
        cluster.start_agents();
        at_rest(&cluster, "db1").await;
        Self {
            cluster,
            primary: "db1".into(),
            setup,
        }
    }

    /// Injects the fault, measures the gap and restores the cluster.
    pub(crate) async fn run(&mut self, case: Case) -> Run {
        self.choose_primary(case).await;
        let writer = Writer::start(&self.cluster, WriterOptions::default());
        let applications = Applications::start(&self.cluster, Duration::from_millis(5)).await;
        applications.wait_for_progress().await;
        let probe = ReadOnlyProbe::start(&self.cluster);
        writer.wait_for_acknowledged(100).await;
        let before = epoch(&self.cluster).await;
        let load = self.setup.sysbench.map(|threads| {
            let test = format!("oltp_read_write --threads={threads} --time=60");
            sysbench::start(&self.cluster, self.cluster.host(&self.primary), &test)
        });
        if load.is_some() {
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        random_phase().await;

        let clocks = (Instant::now(), SystemTime::now());
        self.fault(case).await;
        let next = self.next_primary(before).await;
        drop(load);
        let acknowledged_by_next = 50;
        writer.wait_for_acknowledged(acknowledged_by_next).await;
        applications.wait_for_progress().await;
        let written = writer.stop().await;
        let applications = applications.stop().await;
        let overlap = probe.stop().await.overlap().is_some();

        let around = clocks.0.checked_sub(Duration::from_millis(200)).unwrap_or(clocks.0);
        let longest = written.longest_gap_since(around);
        let gap = handover_gap(&written, &self.primary, &next).unwrap_or(longest);
        let history = self.history(before + 1).await;
        let new_primary = self.cluster.host(&next);
        let lost = missing(new_primary, &written.acknowledged_ids())
            .await
            .map_or(usize::MAX, |ids| ids.len());
        let refused = applications[1].refused();
        let applications = applications.map(|progress| ms(longest_pause(&progress.answers(), around)));
        let phases = phases(gap, clocks, &history);
        let run = Run {
            gap: ms(longest.length()),
            applications,
            refused,
            phases,
            lost,
            overlap,
        };
        if self.setup.timeline {
            timeline::print(&self.cluster, &written, gap);
        }
        let old = std::mem::replace(&mut self.primary, next);
        self.heal(case, &old).await;
        run
    }

    /// Moves the primary to or from the ZooKeeper leader's host, as the case requires.
    async fn choose_primary(&mut self, case: Case) {
        if !matches!(case, Case::Host | Case::Leader | Case::Stalled) {
            return;
        }
        let leader = self.cluster.zookeeper_leader().await.name.clone();
        let wanted = match case {
            Case::Leader => leader,
            Case::Host | Case::Stalled if leader == self.primary => {
                let other = self.cluster.hosts.iter().find(|host| host.name != leader);
                other.map(|host| host.name.clone()).expect("there is another host")
            }
            _ => return,
        };
        if wanted != self.primary {
            self.cluster
                .subcommand(&wanted, &["promote", &wanted])
                .await
                .expect_code(0);
            at_rest(&self.cluster, &wanted).await;
            self.primary = wanted;
        }
    }

    async fn fault(&self, case: Case) {
        match case {
            Case::Mysqld => self.cluster.host(&self.primary).kill(Kind::Mysqld),
            Case::Host | Case::Leader => self.cluster.kill_host(&self.primary),
            Case::Frozen => self.cluster.host(&self.primary).pause(Kind::Mysqld),
            Case::Stalled => self.cluster.host(&self.primary).pause_all(),
            Case::Agent => self.cluster.host(&self.primary).kill(Kind::Agent),
            Case::Unwatched => {
                self.cluster.host(&self.primary).kill(Kind::Guard);
                self.cluster.host(&self.primary).kill(Kind::Agent);
            }
            Case::Zookeeper => self.cluster.cut_zookeeper(&self.primary),
            Case::Cable => self.cluster.cut_host(&self.primary),
            Case::Switchover => {
                let from = self.cluster.hosts.iter().find(|host| host.name != self.primary);
                let from = from.map(|host| host.name.clone()).expect("there is a replica");
                self.cluster.subcommand(&from, &["promote"]).await.expect_code(0);
            }
        }
    }

    async fn next_primary(&self, before: u64) -> String {
        let changed = |topology: &Value| topology["primary"].is_string() && topology["epoch"].as_u64() > Some(before);
        let topology = self
            .cluster
            .wait_for_topology("a new epoch has a primary", LIMIT, changed)
            .await;
        topology["primary"].as_str().unwrap_or_default().to_owned()
    }

    async fn history(&self, epoch: u64) -> Value {
        let node = format!("history/{epoch}");
        wait_for("the role change is recorded", LIMIT, async || {
            self.cluster
                .tree
                .get(&node)
                .await?
                .ok_or_else(|| format!("there is no {node}"))
        })
        .await
    }

    /// Restores the old primary as a replica and waits until the cluster is stable.
    async fn heal(&self, case: Case, old: &str) {
        match case {
            Case::Mysqld => {
                self.cluster.start_mysqld(old).await;
                self.cluster.inject_empty_transactions(old, &self.primary).await;
            }
            Case::Host | Case::Leader | Case::Stalled => {
                if case == Case::Stalled {
                    self.cluster.kill_host(old);
                }
                self.cluster.start_host(old, false).await;
                self.cluster.inject_empty_transactions(old, &self.primary).await;
                self.cluster.host(old).start(Kind::Agent);
                self.cluster.host(old).start_if_ended(Kind::Guard);
            }
            Case::Switchover => {}
            Case::Agent => self.cluster.host(old).start(Kind::Agent),
            Case::Unwatched => {
                self.cluster.host(old).start(Kind::Agent);
                self.cluster.host(old).start(Kind::Guard);
            }
            Case::Zookeeper | Case::Cable => self.cluster.heal(old),
            // Fencing has killed mysqld.
            Case::Frozen => {}
        }
        if matches!(
            case,
            Case::Frozen | Case::Agent | Case::Unwatched | Case::Zookeeper | Case::Cable
        ) {
            self.cluster.rejoin_with_errant(old, &self.primary, LIMIT).await;
        }
        at_rest(&self.cluster, &self.primary).await;
    }
}

/// Returns the gap between the old primary's last acknowledgement and the new one's first. It is usually the longest.
fn handover_gap(written: &Written, old: &str, new: &str) -> Option<Gap> {
    let times = |host: &str| -> Vec<Instant> {
        let host_writes = written.writes.values().filter(|write| write.host == host);
        host_writes
            .filter_map(|write| {
                if let Outcome::Acknowledged(at) = write.outcome {
                    Some(at)
                } else {
                    None
                }
            })
            .collect()
    };
    Some(Gap {
        from: times(old).into_iter().max()?,
        to: times(new).into_iter().min()?,
    })
}

/// Sleeps for a random time, so that faults do not align with heartbeats or renewals.
pub(crate) async fn random_phase() {
    let nanos = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .subsec_nanos();
    tokio::time::sleep(Duration::from_micros(u64::from(nanos) % 1_000_000)).await;
}

/// Returns the longest gap between responses that ends at or after `since`.
fn longest_pause(answers: &[Instant], since: Instant) -> Duration {
    let pauses = answers
        .array_windows()
        .filter(|[_, later]| *later >= since)
        .map(|&[earlier, later]| later - earlier);
    pauses.max().unwrap_or_default()
}

/// Converts `instant` to wall time. `clocks` is a simultaneous reading of both clocks.
fn wall(instant: Instant, clocks: (Instant, SystemTime)) -> SystemTime {
    match instant.checked_duration_since(clocks.0) {
        Some(later) => clocks.1 + later,
        None => clocks.1 - clocks.0.duration_since(instant),
    }
}

/// Splits the gap into the phases described in [`crate`].
fn phases(gap: Gap, clocks: (Instant, SystemTime), history: &Value) -> Vec<(&'static str, f64)> {
    let recorded: Vec<(&'static str, f64)> = RECORDED
        .into_iter()
        .map(|name| (name, history["phases"][name].as_f64().unwrap_or(f64::NAN)))
        .collect();
    let total: f64 = recorded.iter().map(|(_, ms)| ms).sum();
    let published: jiff::Timestamp = history["at"]
        .as_str()
        .unwrap_or_default()
        .parse()
        .expect("the history record has a timestamp");
    let published = SystemTime::try_from(published).expect("the time is in range");
    let noticed = ms_between(wall(gap.from, clocks), published) - total;
    let writing = ms_between(published, wall(gap.to, clocks));
    [("noticed", noticed)]
        .into_iter()
        .chain(recorded)
        .chain([("writing again", writing)])
        .collect()
}
