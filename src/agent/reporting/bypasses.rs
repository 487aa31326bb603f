//! Logs and counts each time that semi-sync is found bypassed. A repair takes less time than a scrape interval.

use tracing::{info, warn};

use crate::http::metrics::Metrics;
use mysql_ha_core::context::Context;

/// Tracks whether the current bypass has been reported.
#[derive(Debug, Default)]
pub struct Bypasses {
    is_reported: bool,
}

impl Bypasses {
    /// Reports the beginning or the end of a bypass.
    pub fn observe(&mut self, ctx: &Context<'_>, metrics: &Metrics) {
        let Some(topology) = ctx.topology() else { return };

        let current = ctx.bypass();
        match current {
            Some(bypass) if !self.is_reported => {
                metrics.bypasses.with_label_values(&[bypass.code()]).inc();
                warn!(event = "semi_sync_bypassed", reason = bypass.code(), "{bypass}");
            }
            None if self.is_reported && topology.record.durability.is_enforced() => {
                info!(event = "semi_sync_restored", "commits wait for the replicas again");
            }
            _ => {}
        }
        self.is_reported = current.is_some();
    }
}
