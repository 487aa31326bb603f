//! Measures the lag behind an external source, which writes no heartbeats. The agent samples the source's executed set,
//! and the lag is the age of the newest sample that the local server has executed. This needs only the local clock.

use std::collections::VecDeque;
use std::time::Duration;

use crate::context::Context;
use crate::model::gtid::GtidSet;
use crate::model::time::Moment;

/// The most samples to keep. A long lag is known less precisely.
const MAX_SAMPLES: usize = 64;

/// A server that has executed a sample this recent is up to date. The source is read once a second.
const UP_TO_DATE_AGE: Duration = Duration::from_millis(2500);

/// Samples of the source's executed set.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SourceSamples {
    /// When the newest sample that the local server has executed was taken.
    applied: Option<Moment>,
    /// The later samples, oldest first.
    pending: VecDeque<Sample>,
}

#[derive(Debug, Clone, PartialEq)]
struct Sample {
    read_at: Moment,
    executed: GtidSet,
}

impl SourceSamples {
    /// Samples the latest reading of the source, and drops the samples that the local server has executed.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if !applies(ctx) {
            *self = Self::default();
            return;
        }

        let remote = &ctx.view.server.remote;
        if let Some(read_at) = remote.read_at
            && let Some(source) = &remote.head
        {
            self.add_if_newer(read_at, &source.executed);
        }

        let Some(facts) = ctx.facts() else { return };
        while let Some(oldest) = self.pending.front()
            && facts.executed.contains(&oldest.executed)
        {
            self.applied = Some(oldest.read_at);
            self.pending.pop_front();
        }
    }

    fn add_if_newer(&mut self, read_at: Moment, executed: &GtidSet) {
        let newest = self.pending.back().map(|sample| sample.read_at).or(self.applied);
        if newest.is_some_and(|newest| read_at <= newest) {
            return;
        }

        // Make room by dropping every second sample.
        if self.pending.len() >= MAX_SAMPLES {
            self.pending = std::mem::take(&mut self.pending).into_iter().step_by(2).collect();
        }
        self.pending.push_back(Sample {
            read_at,
            executed: executed.clone(),
        });
    }

    /// Returns the local server's lag, or `None` if it has not executed any sample yet.
    pub(crate) fn lag(&self, now: Moment) -> Option<Duration> {
        let age = now.since(self.applied?);
        if age <= UP_TO_DATE_AGE {
            Some(Duration::ZERO)
        } else {
            Some(age)
        }
    }
}

/// Returns whether this cluster is the standby of an external source.
pub(crate) fn applies(ctx: &Context<'_>) -> bool {
    ctx.standby().is_some_and(|link| !link.remote.is_cluster())
}
