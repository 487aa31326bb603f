//! Collects the measurements, and prints their table in Markdown.

use std::collections::{BTreeMap, BTreeSet};

use support::statistics::percentile;

use super::case::{Case, System};

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Milliseconds,
    /// The row's title names the unit.
    Number,
}

impl Unit {
    fn format(self, value: f64) -> String {
        match self {
            Self::Milliseconds if value >= 1000.0 => format!("{:.1} s", value / 1000.0),
            Self::Milliseconds => format!("{} ms", rounded(value)),
            Self::Number => rounded(value),
        }
    }
}

fn rounded(value: f64) -> String {
    if value >= 20.0 || value == 0.0 {
        format!("{value:.0}")
    } else if value >= 2.0 {
        format!("{value:.1}")
    } else {
        format!("{value:.2}")
    }
}

/// One run's value for one row.
pub(super) struct Sample {
    title: String,
    unit: Unit,
    value: f64,
}

impl Sample {
    pub(super) fn new(title: impl Into<String>, unit: Unit, value: f64) -> Self {
        Self {
            title: title.into(),
            unit,
            value,
        }
    }
}

struct Row {
    title: String,
    unit: Unit,
    values: BTreeMap<System, Vec<f64>>,
}

impl Row {
    /// Formats a percentile of a system's runs. It is empty without runs.
    fn cell(&self, system: System, share: f64) -> String {
        match self.values.get(&system) {
            Some(values) => self.unit.format(percentile(&mut values.clone(), share)),
            None => String::new(),
        }
    }
}

#[derive(Default)]
pub(super) struct Results {
    /// By case and position within the case.
    rows: BTreeMap<(Case, usize), Row>,
    pub(super) versions: BTreeSet<String>,
    pub(super) failed: Vec<Case>,
}

impl Results {
    /// Adds one run, and prints it on stderr.
    pub(super) fn record(&mut self, case: Case, system: System, samples: Vec<Sample>) {
        for (position, Sample { title, unit, value }) in samples.into_iter().enumerate() {
            eprintln!("{title}: {}: {}", system.title(), unit.format(value));
            let empty = Row {
                title,
                unit,
                values: BTreeMap::new(),
            };
            let row = self.rows.entry((case, position)).or_insert(empty);
            row.values.entry(system).or_default().push(value);
        }
    }

    /// Prints a case's medians and ranges on stderr.
    pub(super) fn print_ranges(&self, case: Case, systems: &[System]) {
        for (_, row) in self.rows.range((case, 0)..(case, usize::MAX)) {
            for &system in systems {
                let [min, median, max] = [0.0, 0.5, 1.0].map(|share| row.cell(system, share));
                let runs = row.values.get(&system).map_or(0, Vec::len);
                eprintln!(
                    "== {}: {}: {median} ({min} to {max}; {runs})",
                    row.title,
                    system.title()
                );
            }
        }
    }

    pub(super) fn print_table(&self) {
        let systems: BTreeSet<System> = self.rows.values().flat_map(|row| row.values.keys().copied()).collect();
        let titles: Vec<&str> = systems.iter().map(|system| system.title()).collect();
        println!("| Case | {} | Runs |", titles.join(" | "));
        println!("| --- |{}", " ---: |".repeat(systems.len() + 1));

        for row in self.rows.values() {
            let cells: Vec<String> = systems.iter().map(|system| row.cell(*system, 0.5)).collect();
            let runs = row.values.values().map(Vec::len).min().unwrap_or(0);
            println!("| {} | {} | {runs} |", row.title, cells.join(" | "));
        }

        println!("\nEach figure is the median of its runs. That of an event is the write downtime.");
        for version in &self.versions {
            println!("{version}");
        }
        for case in &self.failed {
            println!("FAILED, so its rows are incomplete or missing: {case:?}");
        }
    }
}
