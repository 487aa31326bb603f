//! Whether a replica demonstrably keeps receiving and applying (`docs/reference/readiness.md#reads`). Every heartbeat
//! advances the lease's watermark, so no cause of a stall has to be known.

use std::time::Duration;

use crate::context::Context;
use crate::model::facts::IoThread;
use crate::model::gtid::GtidSet;
use crate::model::records::Freshness;
use crate::model::time::Moment;

/// How long a replica keeps its reads without progress. A change of source or a repair takes less.
const MAX_STALL: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Tracker {
    read_at: Option<Moment>,
    /// The watermark at the previous reading.
    watermark: Option<GtidSet>,
    receiver: Progress,
    applier: Progress,
    freshness: Option<Freshness>,
}

/// A thread's transactions and its position within one, and since when they have not advanced although it has work.
/// Repeating the same part of a transaction is no progress.
#[derive(Debug, Clone, Default, PartialEq)]
struct Progress(Option<((u64, u64), Moment)>);

impl Progress {
    fn is_stalled(&mut self, has_work: bool, position: (u64, u64), now: Moment) -> bool {
        self.0 = has_work.then(|| {
            self.0
                .filter(|(last, _)| last.0 == position.0 && last.1 >= position.1)
                .unwrap_or((position, now))
        });
        self.0.is_some_and(|(_, since)| now.since(since) >= MAX_STALL)
    }
}

impl Tracker {
    /// Processes the latest reading, unless it was already processed.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let Some(((facts, at), lease)) = ctx
            .view
            .server
            .facts
            .as_ref()
            .zip(ctx.lease_node())
            .filter(|_| ctx.healthy())
        else {
            self.watermark = None;
            self.freshness.take_if(|freshness| *freshness == Freshness::CaughtUp);
            return;
        };
        if self.read_at.replace(*at) == Some(*at) {
            return;
        }
        let watermark = &lease.record.watermark;
        let target = self
            .watermark
            .replace(watermark.clone())
            .unwrap_or_else(|| watermark.clone());
        let (received, channel) = (facts.received(), facts.channel.as_ref());
        // A delayed replica is meant to lag.
        let applied = if channel.is_some_and(|channel| !channel.delay.is_zero()) {
            &received
        } else {
            &facts.executed
        };
        // Without ZooKeeper the watermark does not advance, and only the connection to the source is evidence.
        let is_cut_off = ctx.connected().is_none() && channel.is_none_or(|channel| channel.io != IoThread::Yes);
        let has_primary = ctx.topology().is_some_and(|node| node.record.primary.is_some()) && !facts.writable();
        let must_receive = has_primary && (is_cut_off || !received.contains(&target));
        let must_apply = has_primary && !applied.contains(&received);
        let (position, rows) = channel.map_or((0, 0), |channel| (channel.read_position, channel.row_operations));
        let is_stalled = self
            .receiver
            .is_stalled(must_receive, (received.count(), position), *at)
            | self.applier.is_stalled(must_apply, (applied.count(), rows), *at);
        self.freshness = Some(match applied.contains(&target) {
            _ if is_stalled => Freshness::Stalled,
            true => Freshness::CaughtUp,
            false => Freshness::Behind,
        });
    }

    pub(crate) fn get(&self) -> Freshness {
        self.freshness.unwrap_or(Freshness::Behind)
    }
}
