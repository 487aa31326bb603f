//! Collects the samples for one `/metrics` request.
//!
//! Each request gets a new registry, so a series disappears as soon as its value is unknown.

use hyper::StatusCode;
use prometheus::core::Collector;
use prometheus::{GaugeVec, Opts, Registry, TextEncoder};

use super::response::{Response, text, with_content_type};

/// The prometheus crate rejects only malformed or duplicate definitions.
pub(super) const VALID: &str = "invariant: metric definitions are valid constants";

/// The metrics of one response. Every name gets the prefix `mysql_ha_`.
pub(crate) struct Scrape(Registry);

impl Scrape {
    /// Creates a scrape that contains only `build_info`.
    pub(crate) fn new() -> Self {
        let scrape = Self(Registry::new_custom(Some("mysql_ha".to_owned()), None).expect(VALID));
        let build = scrape.gauge_vec("build_info", "Build information; always 1.", &["version"]);
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1.0);
        scrape
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.0
    }

    /// Adds a gauge without labels, unless `value` is `None`.
    pub(crate) fn gauge(&self, name: &str, help: &str, value: Option<impl Into<f64>>) {
        let Some(value) = value else { return };

        let gauge = prometheus::Gauge::new(name, help).expect(VALID);
        self.register(&gauge).set(value.into());
    }

    /// Adds a gauge with `labels`, and returns a handle for setting its values.
    pub(crate) fn gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.register(&GaugeVec::new(Opts::new(name, help), labels).expect(VALID))
    }

    /// Adds a metric and returns a handle to it.
    pub(super) fn register<M: Collector + Clone + 'static>(&self, metric: &M) -> M {
        self.0.register(Box::new(metric.clone())).expect(VALID);
        metric.clone()
    }

    pub(crate) fn into_response(self) -> Response {
        match TextEncoder.encode_to_string(&self.0.gather()) {
            Ok(body) => with_content_type(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", &body),
            Err(error) => text(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("cannot encode the metrics: {error}"),
            ),
        }
    }
}
