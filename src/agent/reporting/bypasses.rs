//! Logs and counts each time that semi-sync is found bypassed. A repair takes less time than a scrape interval.

use tracing::{info, warn};

use crate::http::metrics::Metrics;
use mysql_ha_core::context::Context;
use mysql_ha_core::model::ack_evidence::Finding;
use mysql_ha_core::model::records::Bypass;

/// Tracks which bypasses have been reported.
#[derive(Debug, Default)]
pub struct Bypasses {
    /// The last finding of the local probes, and its epoch.
    finding: Option<(u64, Finding)>,
    /// Whether semi-sync was bypassed at the last step.
    was_bypassed: bool,
}

impl Bypasses {
    /// Reports the beginning or the end of a bypass.
    pub fn observe(&mut self, ctx: &Context<'_>, metrics: &Metrics) {
        let Some(topology) = ctx.topology() else { return };
        let durability = &topology.record.durability;

        // A finding counts even if a heartbeat has covered it before this step.
        let evidence = &ctx.view.server.ack_evidence;
        let finding = evidence.last_finding.map(|finding| (evidence.epoch, finding));
        let mut begun = None;
        // The agent itself switches semi-sync off to end a deadlock.
        let is_own_release = durability.bypass == Some(Bypass::Deadlock);
        if finding != self.finding && durability.requires_acks() && !is_own_release {
            begun = finding.map(|(_, finding)| finding.bypass);
        }
        self.finding = finding;

        // The primary has reported its findings before `topology` shows them.
        let current = ctx.bypass();
        let is_own_finding = ctx.last_writer() == Some(ctx.me()) && durability.bypass.is_some_and(Bypass::is_probed);
        let is_known = self.was_bypassed || is_own_finding;
        if begun.is_none() && !is_known {
            begun = current;
        }

        if let Some(bypass) = begun {
            metrics.bypasses.with_label_values(&[bypass.code()]).inc();
            warn!(event = "semi_sync_bypassed", reason = bypass.code(), "{bypass}");
        }

        let has_ended = current.is_none() && (self.was_bypassed || begun.is_some());
        if has_ended && durability.is_enforced() {
            info!(event = "semi_sync_restored", "commits wait for the replicas again");
        }
        self.was_bypassed = current.is_some();
    }
}
