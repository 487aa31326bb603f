//! The Prometheus text format, version 0.0.4.
//!
//! The available libraries write OpenMetrics, whose `info` and `stateset` types `promtool check metrics` rejects.

use std::fmt::Write;

use super::answer::Answer;
use super::tally::{BOUNDS, Counts, Histogram};

/// Builds a metrics page. Prefixes every name with `mysql_ha_`.
#[derive(Debug)]
pub struct Page(String);

impl Page {
    /// Starts a page with `build_info`.
    #[must_use]
    pub fn begin() -> Self {
        let mut page = Self(String::new());
        page.head("build_info", "gauge", "Build information; always 1.");
        page.sample("build_info", &format!("{{version=\"{}\"}}", env!("CARGO_PKG_VERSION")), 1.0);
        page
    }

    /// Writes a metric's HELP and TYPE lines.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP mysql_ha_{name} {help}\n# TYPE mysql_ha_{name} {kind}\n");
    }

    /// Writes a sample. `labels` is empty or includes the braces.
    pub fn sample(&mut self, name: &str, labels: &str, value: f64) {
        let _ = writeln!(self.0, "mysql_ha_{name}{labels} {value}");
    }

    /// Writes a gauge, unless `value` is `None`.
    pub fn gauge(&mut self, name: &str, help: &str, value: Option<f64>) {
        if let Some(value) = value {
            self.head(name, "gauge", help);
            self.sample(name, "", value);
        }
    }

    /// Writes a counter for each value of `label`.
    pub fn counts(&mut self, name: &str, label: &str, help: &str, counts: &Counts) {
        self.head(name, "counter", help);
        for (value, count) in counts.read() {
            self.sample(name, &format!("{{{label}=\"{value}\"}}"), count as f64);
        }
    }

    /// Writes a histogram's buckets, sum and count.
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

    /// Converts the page to an HTTP response.
    #[must_use]
    pub fn answer(self) -> Answer {
        Answer { media_type: "text/plain; version=0.0.4; charset=utf-8", ..Answer::line(200, self.0) }
    }
}

/// Returns 1 for true and 0 for false.
#[must_use]
pub fn flag(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}
