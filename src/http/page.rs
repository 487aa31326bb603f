//! A page of metrics: the Prometheus text format, version 0.0.4.
//!
//! Written here and not by a library: what there is writes OpenMetrics, whose `info` and `stateset` types `promtool check metrics`
//! refuses.

use std::fmt::Write;

use super::answer::Answer;
use super::tally::{BOUNDS, Counts, Histogram};

/// Text in the making. Every name in it begins with `mysql_ha_`.
#[derive(Debug)]
pub struct Page(String);

impl Page {
    /// One that names the program.
    #[must_use]
    pub fn begin() -> Self {
        let mut page = Self(String::new());
        page.head("build_info", "gauge", "Build information; always 1.");
        page.sample("build_info", &format!("{{version=\"{}\"}}", env!("CARGO_PKG_VERSION")), 1.0);
        page
    }

    /// What the samples that follow are.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP mysql_ha_{name} {help}\n# TYPE mysql_ha_{name} {kind}\n");
    }

    /// `labels` with their braces, or empty.
    pub fn sample(&mut self, name: &str, labels: &str, value: f64) {
        let _ = writeln!(self.0, "mysql_ha_{name}{labels} {value}");
    }

    /// Nothing where the value is not known.
    pub fn gauge(&mut self, name: &str, help: &str, value: Option<f64>) {
        if let Some(value) = value {
            self.head(name, "gauge", help);
            self.sample(name, "", value);
        }
    }

    /// A counter for each value of `label`.
    pub fn counts(&mut self, name: &str, label: &str, help: &str, counts: &Counts) {
        self.head(name, "counter", help);
        for (value, count) in counts.read() {
            self.sample(name, &format!("{{{label}=\"{value}\"}}"), count as f64);
        }
    }

    /// Its buckets, sum and count.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.head(name, "histogram", help);
        let (counts, sum) = histogram.read();
        let bounds = BOUNDS.iter().map(ToString::to_string).chain(["+Inf".to_owned()]);
        for (bound, count) in bounds.zip(&counts) {
            self.sample(&format!("{name}_bucket"), &format!("{{le=\"{bound}\"}}"), *count as f64);
        }
        self.sample(&format!("{name}_sum"), "", sum);
        self.sample(&format!("{name}_count"), "", counts.last().map_or(0.0, |count| *count as f64));
    }

    /// The answer that it is.
    #[must_use]
    pub fn answer(self) -> Answer {
        Answer { media_type: "text/plain; version=0.0.4; charset=utf-8", ..Answer::line(200, self.0) }
    }
}

/// Yes is 1.
#[must_use]
pub fn flag(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}
