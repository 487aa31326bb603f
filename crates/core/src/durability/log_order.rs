//! A replica's own evidence that the primary's commits may have stopped waiting
//! (`docs/internals/hazards.md#46-unreported-bypass`).
//!
//! Semi-sync orders positions by the name of their binary log, as text. It takes every position in a log whose name
//! sorts before an earlier one for acknowledged. The primary may fail before it can report that, but its replicas have
//! received the new name.

use super::bypass;
use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::Purpose;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Bypass, Role};
use crate::model::time::Moment;

/// Follows the names of the last writer's binary logs, as the local IO thread reads them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct LogOrder {
    /// The epoch that the other fields refer to.
    epoch: u64,
    /// The last writer's `server_uuid`. It changes within an epoch, when the winner of the election enables writes.
    writer_uuid: String,
    /// The name in the latest reading, and when that reading started.
    latest: Option<(String, Moment)>,
    /// What this server had received when it saw a name go back. `None` once the primary has proven a later commit.
    received_at_inversion: Option<GtidSet>,
}

impl LogOrder {
    /// Processes the latest reading and lease. Runs before every decision.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let Some(topology) = ctx.topology() else { return };
        let Some(writer) = ctx.last_writer().and_then(|name| topology.record.members.get(name)) else {
            return;
        };

        if topology.record.epoch != self.epoch || writer.server_uuid != self.writer_uuid {
            *self = Self {
                epoch: topology.record.epoch,
                writer_uuid: writer.server_uuid.clone(),
                ..Self::default()
            };
        }
        self.compare_names(ctx);

        // A heartbeat that should have waited, and did not, leaves the watermark where it is.
        if let Some(received) = &self.received_at_inversion
            && let Some(lease) = ctx.lease_node()
            && !received.contains(&lease.record.watermark.of_server(&writer.server_uuid))
        {
            self.received_at_inversion = None;
        }
    }

    /// Compares the name in a new reading with the previous one, if the channel's source is the last writer.
    fn compare_names(&mut self, ctx: &Context<'_>) {
        let Some((facts, read_at)) = &ctx.view.server.facts else {
            return;
        };
        let Some(channel) = &facts.channel else { return };

        // The name is empty from a change of source until the IO thread has connected.
        let is_new_reading = self.latest.as_ref().is_none_or(|(_, at)| at < read_at);
        if !is_new_reading || channel.source_uuid != self.writer_uuid || channel.read_log.is_empty() {
            return;
        }

        let previous = self.latest.replace((channel.read_log.clone(), *read_at));
        if previous.is_some_and(|(name, _)| channel.read_log < name) {
            self.received_at_inversion = Some(facts.received());
        }
    }

    /// Marks the cluster as degraded before this member votes, if the lost primary may have committed alone.
    pub(crate) fn record_before_vote(&self, ctx: &Context<'_>) -> Option<Outcome> {
        self.received_at_inversion.as_ref()?;
        let topology = ctx.topology()?;
        let primary = ctx.last_writer()?;

        // Resetting the GTID history renames the logs too, but also resets semi-sync.
        if !topology.record.durability.is_enforced() || topology.record.is_detached(primary) {
            return None;
        }

        let text = format!("{}; only {primary} is known to have all of them", Bypass::LogOrder);
        let ops = bypass::record(ctx, topology, primary, Bypass::LogOrder);
        let outcome = Outcome::wait(Role::Replica, Reason::SemiSyncBypassed, text);
        Some(outcome.write(Purpose::Members, ops).urgent())
    }
}
