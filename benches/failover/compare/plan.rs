//! What `--compare` is asked to measure.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::case::{Case, System};
use crate::cases::Setup;

/// The options of `--compare`.
#[derive(Args)]
#[group(requires = "compare", multiple = true)]
#[command(next_help_heading = "Options of --compare")]
pub(crate) struct Comparison {
    /// The cases to run. The default is the README's table: `crash` to `commits`.
    #[arg(long, value_enum, value_delimiter = ',')]
    cases: Vec<Case>,
    /// The systems to run. The default is all.
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<System>,
    /// The binary of the system `previous`.
    #[arg(long, value_name = "PATH", value_parser = existing, required_if_eq("systems", "previous"))]
    pub(super) previous: Option<PathBuf>,
    /// The latency between hosts in the distant cases.
    #[arg(long, value_name = "MS", default_value_t = 20)]
    round_trip: u64,
    /// How long sysbench runs in the cases `backlog` and `flow-control`.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) load: u64,
    /// `flow_control.max_catch_up` in the case `flow-control`.
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    pub(super) max_catch_up: String,
    /// Keep the data of all cases on disk, instead of a tmpfs.
    #[arg(long)]
    pub(super) on_disk: bool,
}

/// Returns an absolute path, because the hosts have another working directory.
fn existing(path: &str) -> std::io::Result<PathBuf> {
    std::fs::canonicalize(path)
}

impl Comparison {
    pub(super) fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip)
    }
}

/// What to measure.
pub(crate) struct Plan {
    pub(crate) comparison: Comparison,
    pub(crate) setup: Setup,
    /// Overrides each case's number of runs.
    pub(crate) runs: Option<u32>,
}

impl Plan {
    /// Returns the selected cases that apply to a selected system.
    pub(super) fn cases(&self) -> Vec<Case> {
        let mut cases = selected(&self.comparison.cases);
        if self.comparison.cases.is_empty() {
            cases.retain(|case| case.is_in_readme());
        }
        cases.retain(|case| !self.systems(*case).is_empty());
        cases
    }

    pub(super) fn systems(&self, case: Case) -> Vec<System> {
        let mut systems = selected(&self.comparison.systems);
        if self.comparison.previous.is_none() {
            systems.retain(|system| *system != System::Previous);
        }
        systems.retain(|system| case.applies_to(*system));
        systems
    }

    pub(super) fn runs_of(&self, case: Case) -> u32 {
        self.runs.unwrap_or(case.default_runs())
    }

    pub(super) fn title(&self, case: Case) -> String {
        let Comparison {
            round_trip,
            load,
            max_catch_up,
            ..
        } = &self.comparison;
        match case {
            Case::Crash => "mysqld killed".into(),
            Case::Host => "Host killed".into(),
            Case::LeaderHost => "Host killed with ZooKeeper's leader".into(),
            Case::Switchover => "Switchover".into(),
            Case::DistantSwitchover => format!("Switchover, {round_trip} ms round trip"),
            Case::DistantCrash => format!("mysqld killed, {round_trip} ms round trip"),
            Case::Backlog => format!("mysqld killed after {load} s of overload"),
            Case::LinkDown => "The primary's link is down for 3.5 s".into(),
            Case::NetworkDown => "No host reaches any other for 8 s".into(),
            Case::Commits => "Commits".into(),
            Case::FastTakeover => "Host killed with ZooKeeper's leader, fast takeover".into(),
            Case::FlowControl => format!("mysqld killed after {load} s of overload, `max_catch_up: {max_catch_up}`"),
            Case::CoreDump => "mysqld crashes with `core-file`, at 5 GB".into(),
            Case::SecondHost => "Host killed after a failover, once all members are back".into(),
            Case::Cost => "New cluster".into(),
            Case::LargeGtidCost => "GTID set of 48 kB".into(),
        }
    }
}

/// Returns the given values, or all if there are none.
fn selected<T: ValueEnum>(given: &[T]) -> Vec<T> {
    if given.is_empty() { T::value_variants() } else { given }.to_vec()
}
