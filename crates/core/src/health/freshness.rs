//! Whether a replica demonstrably keeps receiving and applying (`docs/reference/readiness.md#reads`). Every heartbeat
//! advances the lease's watermark, so no cause of a stall has to be known.

use std::time::Duration;

use crate::context::Context;
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::records::Freshness;
use crate::model::time::Moment;

/// How long a replica keeps its reads without progress. A change of source or a repair takes less.
const MAX_STALL: Duration = Duration::from_secs(8);

/// Derives the local replica's [`Freshness`] from consecutive readings.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Tracker {
    /// When the last processed reading started.
    read_at: Option<Moment>,
    /// The watermark at the previous reading.
    watermark: Option<GtidSet>,
    receiver: Progress,
    applier: Progress,
    freshness: Option<Freshness>,
}

/// How far a replication thread has got.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Position {
    /// The number of transactions that the thread has completed.
    transactions: u64,
    /// A counter that also advances within a transaction: bytes for the IO thread, rows for the applier.
    offset: u64,
}

impl Position {
    /// Returns whether the thread has made progress. Repeating the same part of a transaction is no progress.
    fn has_advanced_from(self, earlier: Self) -> bool {
        self.transactions != earlier.transactions || self.offset > earlier.offset
    }
}

/// The progress of one replication thread.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Progress {
    /// The thread has nothing to do.
    #[default]
    Idle,
    /// The thread has work, and has been at `position` since `since`.
    Busy { position: Position, since: Moment },
}

impl Progress {
    /// Records the thread's position. Its stall timer restarts if it has advanced or was idle.
    fn observe(&mut self, has_work: bool, current: Position, now: Moment) {
        if !has_work {
            *self = Self::Idle;
            return;
        }

        let restarts_timer = match *self {
            Self::Idle => true,
            Self::Busy { position, .. } => current.has_advanced_from(position),
        };
        if restarts_timer {
            *self = Self::Busy {
                position: current,
                since: now,
            };
        }
    }

    /// Returns whether the thread has had work for [`MAX_STALL`] without advancing.
    fn is_stalled(self, now: Moment) -> bool {
        matches!(self, Self::Busy { since, .. } if now.since(since) >= MAX_STALL)
    }
}

impl Tracker {
    /// Processes the latest reading, unless it was already processed.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if ctx.healthy()
            && let Some((facts, read_at)) = &ctx.view.server.facts
            && let Some(lease) = ctx.lease_node()
        {
            if self.read_at != Some(*read_at) {
                self.process_reading(ctx, facts, *read_at, &lease.record.watermark);
            }
            return;
        }

        // Nothing shows any more that the replica is caught up. A stall remains on record.
        self.watermark = None;
        if self.freshness == Some(Freshness::CaughtUp) {
            self.freshness = None;
        }
    }

    /// Updates the progress of both replication threads, and the verdict. The replica is caught up if it has applied
    /// what the lease's watermark contained at the previous reading.
    fn process_reading(&mut self, ctx: &Context<'_>, facts: &ServerFacts, read_at: Moment, watermark: &GtidSet) {
        self.read_at = Some(read_at);
        let previous_watermark = self.watermark.replace(watermark.clone());
        let target = previous_watermark.as_ref().unwrap_or(watermark);

        let channel = facts.channel.as_ref();
        let has_primary = ctx.topology().is_some_and(|node| node.record.primary.is_some());
        let should_replicate = has_primary && !facts.writable();

        // Without ZooKeeper the watermark does not advance, and only the connection to the source is evidence.
        let is_cut_off = ctx.connected().is_none() && channel.is_none_or(|channel| channel.io != IoThread::Yes);
        let received = facts.received();
        let must_receive = should_replicate && (is_cut_off || !received.contains(target));
        let receiver_position = Position {
            transactions: received.count(),
            offset: channel.map_or(0, |channel| channel.read_position),
        };
        self.receiver.observe(must_receive, receiver_position, read_at);

        // A delayed replica is meant to lag, so what it has received counts as applied.
        let is_delayed = channel.is_some_and(|channel| !channel.delay.is_zero());
        let applied = if is_delayed { &received } else { &facts.executed };
        let must_apply = should_replicate && !applied.contains(&received);
        let applier_position = Position {
            transactions: applied.count(),
            offset: channel.map_or(0, |channel| channel.row_operations),
        };
        self.applier.observe(must_apply, applier_position, read_at);

        let freshness = if self.receiver.is_stalled(read_at) || self.applier.is_stalled(read_at) {
            Freshness::Stalled
        } else if applied.contains(target) {
            Freshness::CaughtUp
        } else {
            Freshness::Behind
        };
        self.freshness = Some(freshness);
    }

    /// Returns the latest verdict. Without one, the replica counts as behind.
    pub(crate) fn get(&self) -> Freshness {
        self.freshness.unwrap_or(Freshness::Behind)
    }
}
