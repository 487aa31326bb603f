//! `--compare`: the agent beside Group Replication, and optionally beside another build, all with default timing.
//!
//! The client knows neither system. It offers a write to every server every 5 ms, and read-only servers refuse it.
//!
//! In a short case, each system keeps one cluster. They take turns, so that a change in the machine's speed affects all
//! alike, and are repaired together between rounds. The backlog case needs the whole machine, and starts a new cluster
//! for each run.

mod contender;
mod group;

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use support::statistics::percentile;

use self::contender::Contender;
use crate::cases::Setup;

/// The options of `--compare`.
#[derive(Args)]
#[group(requires = "compare", multiple = true)]
#[command(next_help_heading = "Options of --compare")]
pub(crate) struct Comparison {
    /// The cases to run. The default is all.
    #[arg(long, value_enum, value_delimiter = ',')]
    cases: Vec<Case>,
    /// The systems to run. The default is all.
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<System>,
    /// The binary of the system `previous`.
    #[arg(long, value_name = "PATH", value_parser = existing, required_if_eq("systems", "previous"))]
    previous: Option<PathBuf>,
    /// The latency between hosts in the distant cases.
    #[arg(long, value_name = "MS", default_value_t = 20)]
    round_trip: u64,
    /// Runs of the backlog case.
    #[arg(long, value_name = "RUNS", default_value_t = 1)]
    backlog_runs: u32,
    /// How long sysbench runs in the backlog case.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    load: u64,
    /// `flow_control.max_catch_up` in the backlog case.
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    max_catch_up: String,
    /// Keep the short cases on disk too, instead of a tmpfs. The logs of a failed run then remain.
    #[arg(long)]
    on_disk: bool,
}

/// Returns an absolute path, because the hosts have another working directory.
fn existing(path: &str) -> std::io::Result<PathBuf> {
    std::fs::canonicalize(path)
}

impl Comparison {
    fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip)
    }
}

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Case {
    /// mysqld is killed after sysbench has outrun the appliers. On disk.
    Backlog,
    /// A switchover with latency between the hosts.
    DistantSwitchover,
    /// A switchover.
    Switchover,
    /// mysqld is killed, with latency between the hosts.
    DistantCrash,
    /// The primary's host loses power. It runs a ZooKeeper follower.
    Host,
    /// The same, but the host runs ZooKeeper's leader.
    LeaderHost,
    /// The same with fast takeover.
    FastTakeover,
    /// The primary's link is down for 3.5 s.
    LinkDown,
    /// No host reaches any other for 8 s.
    NetworkDown,
}

impl Case {
    fn is_outage(self) -> bool {
        matches!(self, Self::LinkDown | Self::NetworkDown)
    }

    fn kills_host(self) -> bool {
        matches!(self, Self::Host | Self::LeaderHost | Self::FastTakeover)
    }
}

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum System {
    /// The agent. It has flow control in the backlog case.
    Agent,
    /// The agent without flow control. Only in the backlog case.
    Unthrottled,
    /// The binary given by `--previous`. Only in the short cases.
    Previous,
    /// Group Replication.
    Group,
}

impl System {
    fn title(self) -> &'static str {
        match self {
            Self::Agent => "Agent",
            Self::Unthrottled => "Agent without flow control",
            Self::Previous => "Previous agent",
            Self::Group => "Group Replication",
        }
    }
}

/// What to measure.
pub(crate) struct Plan {
    pub(crate) comparison: Comparison,
    pub(crate) setup: Setup,
    /// Runs of each short case.
    pub(crate) runs: u32,
}

/// The measured write gaps, in ms.
type Gaps = BTreeMap<(Case, System), Vec<f64>>;

impl Plan {
    /// Prints each run on stderr, and the table so far on stdout after each case. A failure ends only its case.
    pub(crate) fn measure(&self) -> ExitCode {
        if !self.comparison.on_disk {
            restart_on_tmpfs();
        }
        eprintln!("the agent is {}", support::binary().display());
        let (mut gaps, mut exit) = (Gaps::new(), ExitCode::SUCCESS);
        for case in selected(&self.comparison.cases) {
            let started = Instant::now();
            let measured = catch_unwind(AssertUnwindSafe(|| match case {
                Case::Backlog => self.measure_backlog(&mut gaps),
                _ => self.measure_short(case, &mut gaps),
            }));
            if measured.is_err() {
                println!("\nFAILED, so its row is incomplete: {}", self.title(case));
                exit = ExitCode::FAILURE;
            }
            eprintln!("{case:?} took {} s", started.elapsed().as_secs());
            self.print_table(&gaps);
        }
        exit
    }

    fn measure_backlog(&self, gaps: &mut Gaps) {
        for _ in 0..self.comparison.backlog_runs {
            for system in self.systems(Case::Backlog) {
                support::run_on_disk("compare_backlog", async |sandbox| {
                    let mut contender = Contender::start(&sandbox, self, Case::Backlog, system).await;
                    contender.prepare().await;
                    record(gaps, Case::Backlog, &mut contender).await;
                });
            }
        }
    }

    fn measure_short(&self, case: Case, gaps: &mut Gaps) {
        support::run(&format!("compare_{case:?}"), async |sandbox| {
            // Group Replication first: it then forms its group while the other servers start.
            let systems = self.systems(case).into_iter().rev();
            let mut contenders = join_all(systems.map(|system| Contender::start(&sandbox, self, case, system))).await;
            for _ in 0..self.runs {
                join_all(contenders.iter_mut().map(Contender::prepare)).await;
                for contender in &mut contenders {
                    record(gaps, case, contender).await;
                }
                let first = contenders.len().min(1);
                contenders.rotate_left(first);
            }
        });
    }

    fn systems(&self, case: Case) -> Vec<System> {
        let mut systems = selected(&self.comparison.systems);
        systems.retain(|system| match system {
            System::Agent | System::Group => true,
            System::Unthrottled => case == Case::Backlog,
            System::Previous => case != Case::Backlog && self.comparison.previous.is_some(),
        });
        systems
    }

    fn title(&self, case: Case) -> String {
        let Comparison {
            round_trip,
            load,
            max_catch_up,
            ..
        } = &self.comparison;
        match case {
            Case::Backlog => format!("mysqld killed after {load} s of overload, `max_catch_up: {max_catch_up}`"),
            Case::DistantSwitchover => format!("Switchover, {round_trip} ms round trip"),
            Case::Switchover => "Switchover, no added latency".into(),
            Case::DistantCrash => format!("mysqld killed, {round_trip} ms round trip"),
            Case::Host => "Host killed".into(),
            Case::LeaderHost => "Host killed with ZooKeeper's leader".into(),
            Case::FastTakeover => "Host killed with ZooKeeper's leader, fast takeover".into(),
            Case::LinkDown => "The primary's link is down for 3.5 s".into(),
            Case::NetworkDown => "No host reaches any other for 8 s".into(),
        }
    }

    fn print_table(&self, gaps: &Gaps) {
        let mut systems = System::value_variants().to_vec();
        systems.retain(|system| gaps.keys().any(|(_, measured)| measured == system));
        let titles: Vec<&str> = systems.iter().map(|system| system.title()).collect();
        println!("\n| Write gap in ms: median (range; runs) | {} |", titles.join(" | "));
        println!("| --- |{}", " ---: |".repeat(systems.len()));
        for &case in Case::value_variants()
            .iter()
            .filter(|case| gaps.keys().any(|(measured, _)| measured == *case))
        {
            let cell = |system: &System| gaps.get(&(case, *system)).cloned().map(summary).unwrap_or_default();
            println!(
                "| {} | {} |",
                self.title(case),
                systems.iter().map(cell).collect::<Vec<_>>().join(" | ")
            );
        }
    }
}

async fn record(gaps: &mut Gaps, case: Case, contender: &mut Contender<'_>) {
    let (gap, description) = contender.run().await;
    let runs = gaps.entry((case, contender.system)).or_default();
    runs.push(gap);
    eprintln!(
        "{case:?}, {}, run {}: {gap:.0} ms ({description})",
        contender.system.title(),
        runs.len()
    );
}

fn summary(mut gaps: Vec<f64>) -> String {
    let [min, median, max] = [0.0, 0.5, 1.0].map(|share| percentile(&mut gaps, share));
    format!("{median:.0} ({min:.0} to {max:.0}; {})", gaps.len())
}

/// Returns the given values, or all if there are none.
fn selected<T: ValueEnum>(given: &[T]) -> Vec<T> {
    if given.is_empty() { T::value_variants() } else { given }.to_vec()
}

/// Runs this program again with a tmpfs on `target/live`. Its own mount namespace leaves no mount behind.
fn restart_on_tmpfs() {
    const MARKER: &str = "BENCH_IN_MEMORY";
    if std::env::var_os(MARKER).is_some() {
        return;
    }
    let error = Command::new("unshare")
        .args([
            "--mount",
            "sh",
            "-c",
            r#"mkdir -p "$0" && mount -t tmpfs tmpfs "$0" && exec "$@""#,
        ])
        .arg(support::repository().join("target/live"))
        .args(std::env::args_os())
        .env(MARKER, "1")
        .exec();
    panic!("cannot start unshare: {error}; hint: install util-linux");
}
