//! Keeps a site that was down from coming back as a second writer (`docs/internals/standby.md#asking-the-standby`).

use std::time::Duration;

use crate::context::Context;
use crate::decision::{Checked, Outcome};
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::time::Moment;

/// How long the standby's answer is good.
const ANSWER_LIFETIME: Duration = Duration::from_secs(3);

/// When this cluster is last known to have had a writable primary.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Witness {
    writable_at: Option<Moment>,
    /// The epoch and the size of the lease's watermark. Within an epoch, only a heartbeat makes it grow.
    watermark: Option<(u64, u64)>,
    /// When it was last seen to grow, and the time before. These prove nothing yet, because a renewal from before an
    /// outage can arrive after it, and so can our reading of the one before.
    growths: [Option<Moment>; 2],
}

impl Witness {
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if let Some(lease) = ctx.connected().and(ctx.lease_node()) {
            let (epoch, size) = (lease.record.epoch, lease.record.watermark.count());
            if self
                .watermark
                .replace((epoch, size))
                .is_some_and(|before| before.0 == epoch && before.1 < size)
            {
                self.writable_at = self.writable_at.max(self.growths[1]);
                self.growths = [Some(ctx.now), self.growths[0]];
            }
        }
        let own = ctx.facts_at().filter(|_| ctx.may_write() && ctx.writable());
        // The time counts from a standby's takeover. An offer may have been overruled since it was read.
        let (remote, standby) = (&ctx.view.server.remote, ctx.connected().and(ctx.standby()));
        let as_standby = standby.map(|link| remote.offer(link).and(remote.read_at).unwrap_or(ctx.now));
        self.writable_at = self.writable_at.max(own).max(as_standby);
    }

    /// Returns for how much longer writes may be enabled. `None` if there is no limit, as while the standby answers.
    pub(crate) fn grace_left(&self, ctx: &Context<'_>) -> Option<Duration> {
        let link = ctx
            .link()
            .filter(|link| link.remote.is_cluster() && !link.standby && !link.overridden)?;
        let remote = &ctx.view.server.remote;
        // An answer from before a challenge may not show its request.
        let challenged = link
            .challenge
            .as_ref()
            .map(|_| ctx.topology().map_or(ctx.now, |node| node.first_seen));
        let has_answered = remote.is_within(ANSWER_LIFETIME, ctx.now) && remote.read_at > challenged;
        match remote.counterpart(link).filter(|_| has_answered) {
            Some(_) => remote.pending(true).map(|_| Duration::ZERO),
            None if challenged.is_some() => Some(Duration::ZERO),
            None => Some(
                self.writable_at
                    .map_or(Duration::ZERO, |at| (at + link.grace()).until(ctx.now)),
            ),
        }
    }

    /// Checks that the other side has not taken over.
    pub(crate) fn check(&self, ctx: &Context<'_>) -> Checked<ActiveSide> {
        if !ctx.is_active_side() {
            return Err(Outcome::wait(Role::Replica, Reason::Standby, "this cluster is a standby").urgent());
        }
        let must_ask = self.grace_left(ctx) == Some(Duration::ZERO);
        let Some(link) = ctx.link().filter(|_| must_ask) else {
            return Ok(ActiveSide(()));
        };
        let remote = &ctx.view.server.remote;
        let why = match &remote.error {
            Some(error) => error.clone(),
            None if remote.pending(true).is_some() => "'standby promote' is running there".into(),
            None if remote.read_at.is_some() && remote.counterpart(link).is_none() => {
                "it has no link to this cluster".into()
            }
            None => "it has not answered yet".into(),
        };
        let blocked = format!(
            "writes stay disabled, because {} may have been promoted while this cluster was down",
            link.remote
        );
        let hint =
            "restore the connection; if you are sure that it was not promoted, run 'mysql-ha-agent standby override'";
        let text = why.context(blocked).with_hint(hint);
        Err(Outcome::wait(Role::Replica, Reason::AwaitingStandby, text))
    }
}

/// Evidence that this cluster has no link, or is its active side.
pub(crate) struct ActiveSide(());
