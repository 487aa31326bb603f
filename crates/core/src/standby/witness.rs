//! Keeps a site that was down from coming back as a second writer (`docs/internals/standby.md#asking-the-standby`).

use std::time::Duration;

use crate::context::Context;
use crate::decision::{Checked, Outcome};
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::time::Moment;

/// An agent that has seen nothing of its cluster for this long may have missed a promotion of the standby.
const OUTAGE: Duration = Duration::from_secs(5);

/// How long the standby's answer is good.
const ANSWER_LIFETIME: Duration = Duration::from_secs(3);

/// How often the watermark must grow to show a working primary. A renewal from before an outage can arrive after it.
const GROWTHS: u8 = 3;

/// Whether this agent has watched its cluster without a break since it last knew which side is active.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Witness {
    /// Until when that has held.
    until: Option<Moment>,
    /// The size of the watermark in the last step, how often it has grown, and when that step was.
    watermark: Option<(u64, u8, Moment)>,
}

impl Witness {
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let is_connected = ctx.connected().is_some();
        let before = self.watermark.take().filter(|(.., at)| ctx.now.since(*at) < OUTAGE);
        self.watermark = ctx.lease_node().filter(|lease| is_connected && lease.record.writes_enabled).map(|lease| {
            let size = lease.record.watermark.count();
            (size, before.map_or(0, |(last, growths, _)| growths.saturating_add(u8::from(size > last))), ctx.now)
        });
        let sees_writes = self.watermark.is_some_and(|(_, growths, _)| growths >= GROWTHS);
        let is_watching = is_connected && (sees_writes || ctx.standby().is_some() || self.is_unbroken(ctx.now));
        if is_watching || (ctx.may_write() && ctx.writable()) {
            self.until = Some(ctx.now);
        }
    }

    fn is_unbroken(&self, now: Moment) -> bool {
        self.until.is_some_and(|until| now.since(until) < OUTAGE)
    }

    /// Checks that the other side has not taken over. Only a cluster that was wholly down needs an answer from it, so
    /// that the loss of a standby does not block a failover.
    pub(crate) fn check(&self, ctx: &Context<'_>) -> Checked<ActiveSide> {
        let Some(link) = ctx.link() else { return Ok(ActiveSide(())) };
        if !ctx.is_active_side() {
            return Err(Outcome::wait(Role::Replica, Reason::Standby, "this cluster is a standby").urgent());
        }
        let remote = &ctx.view.server.remote;
        let has_answered = remote.is_within(ANSWER_LIFETIME, ctx.now) && remote.counterpart(link).is_some();
        if !link.remote.is_cluster() || self.is_unbroken(ctx.now) || has_answered || link.overridden {
            return Ok(ActiveSide(()));
        }
        let why = match &remote.error {
            Some(error) => error,
            None if remote.is_within(ANSWER_LIFETIME, ctx.now) => "it has no link to this cluster",
            None => "it has not answered yet",
        };
        let text = format!(
            "writes stay disabled, because {} may have been promoted while this cluster was down: {why}; \
             hint: restore the connection; if you are sure that it was not promoted, run 'mysql-ha-agent standby \
             override'",
            link.remote
        );
        Err(Outcome::wait(Role::Replica, Reason::AwaitingStandby, text))
    }
}

/// Evidence that this cluster has no link, or is its active side.
pub(crate) struct ActiveSide(());
