//! The lag behind an outside source, which writes no heartbeats. It needs no clock but ours.

use std::collections::VecDeque;
use std::time::Duration;

use crate::context::Context;
use crate::model::gtid::GtidSet;
use crate::model::time::Moment;

/// The most samples to keep. A long lag is known less precisely.
const MAX_SAMPLES: usize = 64;

/// A server that has a sample this recent is up to date. The source is read once a second.
const CURRENT: Duration = Duration::from_millis(2500);

/// Samples of the source's executed set.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SourceSamples {
    /// When the newest sample that the local server has executed was taken.
    applied: Option<Moment>,
    /// The later samples, oldest first.
    pending: VecDeque<(Moment, GtidSet)>,
}

impl SourceSamples {
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if !applies(ctx) {
            return *self = Self::default();
        }
        let (remote, last) = (
            &ctx.view.server.remote,
            self.pending.back().map(|(at, _)| *at).or(self.applied),
        );
        if let Some((at, head)) = remote
            .read_at
            .zip(remote.head.as_ref())
            .filter(|(at, _)| Some(*at) > last)
        {
            if self.pending.len() >= MAX_SAMPLES {
                self.pending = std::mem::take(&mut self.pending).into_iter().step_by(2).collect();
            }
            self.pending.push_back((at, head.executed.clone()));
        }
        let Some(facts) = ctx.facts() else { return };
        while self
            .pending
            .front()
            .is_some_and(|(_, set)| facts.executed.contains(set))
        {
            self.applied = self.pending.pop_front().map(|(at, _)| at);
        }
    }

    /// Returns how long ago the source had no more than the local server has now. `None` if that is unknown.
    pub(crate) fn lag(&self, now: Moment) -> Option<Duration> {
        self.applied
            .map(|at| now.since(at))
            .map(|age| if age <= CURRENT { Duration::ZERO } else { age })
    }
}

/// Returns whether this cluster is the standby of an outside server.
pub(crate) fn applies(ctx: &Context<'_>) -> bool {
    ctx.standby().is_some_and(|link| !link.remote.is_cluster())
}
