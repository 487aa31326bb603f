//! Keeps a site that was down from coming back as a second writer (`docs/internals/standby.md#asking-the-standby`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::decision::{Checked, Outcome};
use crate::model::link::Link;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{Role, Sent};
use crate::model::remote::RemoteView;
use crate::model::time::Moment;

/// How long the standby's answer stays valid.
const ANSWER_LIFETIME: Duration = Duration::from_secs(3);

/// How often the end of the grace period is persisted within one such period. That is every 5 s by default.
const SAVES_PER_GRACE_PERIOD: u32 = 12;

/// Tracks the grace period after this cluster's last write, in which it may enable writes without asking its standby.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Witness {
    /// When this cluster is last known to have had a writable primary. The grace period counts from here.
    writable_at: Option<Moment>,
    /// The lease's watermark as last seen.
    watermark: Option<WatermarkSize>,
    /// When the watermark was last seen to grow.
    last_growth: Option<Moment>,
    /// When it was seen to grow before that.
    previous_growth: Option<Moment>,
    /// The end of the grace period according to the previous agent process or another member.
    inherited_end: Option<Moment>,
    /// What the next agent process will know.
    saved: Option<SavedGrace>,
    /// When this process last updated `saved`.
    saved_at: Option<Moment>,
}

/// The end of the grace period, as stored in `agent.json`. An outdated one is too early, and therefore safe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedGrace {
    /// The boot to whose clock `end` refers.
    boot_id: String,
    /// A [`Moment`], in nanoseconds.
    end: u64,
}

/// The size of the lease's watermark. Within an epoch, only a heartbeat makes it grow.
#[derive(Debug, Clone, Copy, PartialEq)]
struct WatermarkSize {
    epoch: u64,
    transactions: u64,
}

impl Witness {
    /// Resumes from the result of [`Self::persisted`].
    pub(crate) fn restore(saved: Option<SavedGrace>) -> Self {
        Self {
            saved,
            ..Self::default()
        }
    }

    /// Returns what must survive an agent restart.
    pub(crate) fn persisted(&self) -> Option<SavedGrace> {
        self.saved.clone()
    }

    /// Updates the grace period from the latest observations.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        self.observe_writes(ctx);

        let Some(link) = ctx.link().filter(|link| link.remote.is_cluster()) else {
            return;
        };

        // A restarted agent would not know that the standby was promoted, unless `topology` has recorded it by then.
        if !link.standby && !ctx.is_active_side() {
            *self = Self::default();
            return;
        }

        self.inherit(ctx, link);
        self.save(ctx, link);
    }

    /// Adopts the latest end of the grace period that was persisted in this boot, or that a member has published for
    /// this process ([`Self::end_for_holder`]).
    fn inherit(&mut self, ctx: &Context<'_>, link: &Link) {
        let config = &ctx.view.config;
        let latest_possible = ctx.now + link.grace();

        // Only a wall clock could tell how long a reboot took, and that clock can step back.
        self.saved
            .take_if(|saved| saved.boot_id != config.boot_id || Moment(saved.end) > latest_possible);
        if let Some(saved) = &self.saved {
            self.inherited_end = self.inherited_end.max(Some(Moment(saved.end)));
        }

        for agent in ctx.view.snapshot.agents.values() {
            if let Some(end) = &agent.record.standby_grace_end
                && end.instance == config.instance
                && end.at() <= latest_possible
            {
                self.inherited_end = self.inherited_end.max(Some(end.at()));
            }
        }
    }

    /// Updates the persisted end of the grace period, unless that was done recently. Each update syncs a file.
    fn save(&mut self, ctx: &Context<'_>, link: &Link) {
        let Some(Moment(end)) = self.end(link) else { return };

        let interval = link.grace() / SAVES_PER_GRACE_PERIOD;
        let is_due = self.saved_at.is_none_or(|saved_at| ctx.now >= saved_at + interval);
        let has_moved = self.saved.as_ref().is_none_or(|saved| saved.end < end);
        if is_due && has_moved {
            let boot_id = ctx.view.config.boot_id.clone();
            self.saved = Some(SavedGrace { boot_id, end });
            self.saved_at = Some(ctx.now);
        }
    }

    /// Returns when the grace period ends, or `None` if no write is known.
    fn end(&self, link: &Link) -> Option<Moment> {
        let observed_end = self.writable_at.map(|writable_at| writable_at + link.grace());
        observed_end.max(self.inherited_end)
    }

    /// Moves the start of the grace period forward, as far as the lease, the local server and the link justify.
    fn observe_writes(&mut self, ctx: &Context<'_>) {
        let is_connected = ctx.connected().is_some();
        if is_connected && let Some(lease) = ctx.lease_node() {
            let size = WatermarkSize {
                epoch: lease.record.epoch,
                transactions: lease.record.watermark.count(),
            };
            self.observe_watermark(size, ctx.now);
        }

        if ctx.may_write() && ctx.writable() {
            self.writable_at = self.writable_at.max(ctx.facts_at());
        }

        // A standby's grace period starts when it takes over. If the source has offered the writes, it starts when
        // that offer was read, because the offer may have been overruled since.
        if is_connected && let Some(link) = ctx.standby() {
            let remote = &ctx.view.server.remote;
            let start = match remote.offer(link) {
                Some(_) => remote.read_at.unwrap_or(ctx.now),
                None => ctx.now,
            };
            self.writable_at = self.writable_at.max(Some(start));
        }
    }

    /// Takes a growing watermark as proof of a writable primary, once it has grown twice more. The last two growths
    /// prove nothing yet: a renewal from before an outage can arrive after it, and so can our reading of the renewal
    /// before that one.
    fn observe_watermark(&mut self, size: WatermarkSize, now: Moment) {
        let Some(before) = self.watermark.replace(size) else {
            return;
        };

        let has_grown = before.epoch == size.epoch && before.transactions < size.transactions;
        if has_grown {
            self.writable_at = self.writable_at.max(self.previous_growth);
            self.previous_growth = self.last_growth;
            self.last_growth = Some(now);
        }
    }

    /// Returns for how much longer writes may be enabled. `None` if there is no limit, as while the standby answers.
    pub(crate) fn grace_left(&self, ctx: &Context<'_>) -> Option<Duration> {
        let link = ctx.link()?;
        let has_standby_cluster = link.remote.is_cluster() && !link.standby;
        if !has_standby_cluster || link.overridden {
            return None;
        }

        if has_valid_answer(ctx, link) {
            if is_being_promoted(&ctx.view.server.remote) {
                return Some(Duration::ZERO);
            }
            return None;
        }

        // An agent there whose record we cannot read may take over without waiting for the grace period.
        if !ctx.view.server.remote.cluster.unreadable_agents.is_empty() {
            return Some(Duration::ZERO);
        }

        // A challenge is our record of a forced promotion there. It tells the standby not to wait for the grace period.
        if link.challenge.is_some() {
            return Some(Duration::ZERO);
        }

        match self.end(link) {
            Some(end) => Some(end.until(ctx.now)),
            None => Some(Duration::ZERO),
        }
    }

    /// Returns the end of our grace period on the clock of the lease's holder, whose host may have rebooted. `None` if
    /// the period is over or does not apply.
    ///
    /// The time left now is added to the timestamp of a past renewal. No delay of that renewal or of our report can
    /// therefore extend the period.
    pub(crate) fn end_for_holder(&self, ctx: &Context<'_>) -> Option<Sent> {
        let left = self.grace_left(ctx)?;
        let renewal = ctx.lease_node()?.record.sent.as_ref()?;
        if left.is_zero() || renewal.instance == ctx.view.config.instance {
            return None;
        }

        Some(Sent::new(&renewal.instance, renewal.at() + left))
    }

    /// Checks that the other side has not taken over.
    pub(crate) fn check(&self, ctx: &Context<'_>) -> Checked<ActiveSide> {
        if !ctx.is_active_side() {
            return Err(Outcome::wait(Role::Replica, Reason::Standby, "this cluster is a standby").urgent());
        }

        if let Some(link) = ctx.link()
            && self.grace_left(ctx) == Some(Duration::ZERO)
        {
            let message = describe_wait(&ctx.view.server.remote, link);
            return Err(Outcome::wait(Role::Replica, Reason::AwaitingStandby, message));
        }

        Ok(ActiveSide(()))
    }
}

/// Evidence that this cluster has no link, or is its active side.
pub(crate) struct ActiveSide(());

/// Returns whether we have a recent reading of the standby that shows its side of `link`.
fn has_valid_answer(ctx: &Context<'_>, link: &Link) -> bool {
    let remote = &ctx.view.server.remote;
    if !remote.is_within(ANSWER_LIFETIME, ctx.now) || remote.counterpart(link).is_none() {
        return false;
    }
    if link.challenge.is_none() {
        return true;
    }

    // A reading from before the challenge may not show the forced promotion that caused it.
    let challenged_at = ctx.topology().map_or(ctx.now, |node| node.first_seen);
    remote.read_at > Some(challenged_at)
}

/// Returns whether `standby promote` is running on the other side.
fn is_being_promoted(remote: &RemoteView) -> bool {
    remote.pending(true).is_some()
}

/// Explains why writes stay disabled once the grace period is over.
fn describe_wait(remote: &RemoteView, link: &Link) -> Message {
    let why = if let Some(error) = &remote.error {
        error.clone()
    } else if is_being_promoted(remote) {
        "'standby promote' is running there".into()
    } else if remote.read_at.is_some() && remote.counterpart(link).is_none() {
        "it has no link to this cluster".into()
    } else {
        "it has not answered yet".into()
    };

    let blocked = format!(
        "writes stay disabled, because {} may have been promoted while this cluster was down",
        link.remote
    );
    let hint =
        "restore the connection; if you are sure that it was not promoted, run 'mysql-ha-agent standby override'";
    why.context(blocked).with_hint(hint)
}
