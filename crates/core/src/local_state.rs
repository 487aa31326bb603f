//! The controller state that outlasts a role. Each part belongs to the feature that defines its type.
//!
//! Safety decisions use fresh data from ZooKeeper and the server, so a restarted agent needs only [`DurableState`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::context::Context;
use super::durability::counters::Counters;
use super::durability::history::History;
use super::durability::log_order::LogOrder;
use super::durability::plugins::Loading;
use super::durability::unmanaged::Tracker;
use super::eligibility::policy::{self, Epochs, WritableEpoch};
use super::eligibility::problems::Eligibility;
use super::fencing::failsafe::{self, Receiver};
use super::health::freshness;
use super::hooks::pre_demote::DemotionHooks;
use super::lease::PauseTerm;
use super::recovery::clone::{self, Attempt};
use super::recovery::errant::Diverged;
use super::recovery::restart::{self, Restart};
use super::standby::forced::ForcedPromotion;
use super::standby::lag::SourceSamples;
use super::standby::witness::{SavedGrace, Witness};
use super::switchover::Switchover;
use crate::model::action::Demotion;
use crate::model::link::Link;
use crate::model::time::Moment;

/// What the controller knows about its own node, in any role.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct LocalState {
    /// The incarnation that this agent made or found writable. None for a replica. If the primary is read-only without
    /// our fence, the same incarnation means that an operator set it, and a different one means a restart
    /// (`docs/internals/hazards.md#13-last-writer-lockout`).
    pub(crate) writable_incarnation: Option<String>,
    /// Whether this process has held a lease that allowed writes. A lost lease has no deadline, so without this a
    /// second disconnect would leave MySQL unfenced.
    pub(crate) had_lease: bool,
    /// Recent epochs.
    pub(crate) epochs: Epochs,
    /// The pause to record in our lease.
    pub(crate) pause: Option<PauseTerm>,
    /// When this primary entered the failsafe. Cleared once its lease is valid again.
    pub(crate) failsafe_since: Option<Moment>,
    /// The counts towards degrading and restoring. They outlast the role, which a lost lease interrupts.
    pub(crate) acks: Counters,
    /// The IO thread.
    pub(crate) receiver: Receiver,
    /// Problems that one reading does not show.
    pub(crate) eligibility: Eligibility,
    /// Whether replication keeps up.
    pub(crate) freshness: freshness::Tracker,
    /// The server's GTID history.
    pub(crate) history: History,
    /// The names of the primary's binary logs.
    pub(crate) log_order: LogOrder,
    /// Semi-sync replicas outside the sync set.
    pub(crate) unmanaged: Tracker,
    /// While this agent holds the lease: the members without a server report, and since when.
    pub(crate) unreported_since: BTreeMap<String, Moment>,
    /// A switchover away from this server.
    pub(crate) switchover: Switchover,
    /// The hooks of that switchover.
    pub(crate) demotion_hooks: DemotionHooks,
    /// An old primary that lost its agent and is not proven read-only yet.
    pub(crate) unfenced: Option<String>,
    /// The pending installation of missing semi-sync plugins.
    pub(crate) loading: Option<Loading>,
    /// A pending start of `mysql.service_unit`.
    pub(crate) restart: Option<Restart>,
    /// The last requested clone attempt.
    pub(crate) cloning: Option<Attempt>,
    /// Our side of the link. `bootstrap` restores it if ZooKeeper has lost its data.
    pub(crate) link: Option<Link>,
    /// Whether the standby can have been promoted unnoticed.
    pub(crate) witness: Witness,
    /// The progress of an external source.
    pub(crate) source_samples: SourceSamples,
    /// The last `standby promote` that this agent has seen as the standby leader.
    pub(crate) forced_promotion: Option<ForcedPromotion>,
    /// The last known errant transactions.
    pub(crate) diverged: Option<Diverged>,
}

/// The part of [`LocalState`] that must survive an agent restart. Its field names are stored in `agent.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DurableState {
    /// See [`LocalState::writable_incarnation`]. It has its own file, which the guard reads too.
    #[serde(skip)]
    pub writable_incarnation: Option<String>,
    /// See `Epochs::writable`.
    pub writable_epoch: Option<WritableEpoch>,
    /// See `Tracker::persisted`.
    pub unmanaged: Vec<String>,
    /// See [`DemotionHooks::pending`].
    pub demotion: Option<Demotion>,
    /// See [`LocalState::link`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// Until when writes may be enabled without asking the standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby_grace: Option<SavedGrace>,
}

impl LocalState {
    /// Restores the result of [`Self::persisted`].
    pub(crate) fn restore(persisted: DurableState) -> Self {
        Self {
            writable_incarnation: persisted.writable_incarnation,
            epochs: Epochs {
                writable: persisted.writable_epoch,
                last_primary_epoch: None,
            },
            unmanaged: Tracker::restore(persisted.unmanaged),
            demotion_hooks: DemotionHooks::restore(persisted.demotion),
            link: persisted.link,
            witness: Witness::restore(persisted.standby_grace),
            ..Self::default()
        }
    }

    /// Returns what must survive an agent restart.
    pub(crate) fn persisted(&self) -> DurableState {
        DurableState {
            writable_incarnation: self.writable_incarnation.clone(),
            writable_epoch: self.epochs.writable.clone(),
            unmanaged: self.unmanaged.persisted(),
            demotion: self.demotion_hooks.pending.clone(),
            link: self.link.clone(),
            standby_grace: self.witness.persisted(),
        }
    }

    /// Updates the state from the latest observations. Runs before every decision.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        if let Some(lease) = &ctx.view.lease
            && lease.writes_enabled
            && !lease.inherited
        {
            self.had_lease = true;
        }

        policy::record_writable_epoch(ctx, &mut self.epochs);
        policy::record_primary_epoch(ctx, &mut self.epochs);
        self.pause = policy::pause_to_record(ctx, self.pause.as_ref());

        failsafe::observe(ctx, &mut self.failsafe_since);
        failsafe::observe_receiver(ctx, &mut self.receiver);
        if ctx.others_master().is_some() || ctx.exited() {
            self.acks = Counters::default();
        }

        self.eligibility.observe(ctx);
        self.freshness.observe(ctx);
        self.history.observe(ctx);
        self.log_order.observe(ctx);
        self.unmanaged.observe(ctx);
        self.switchover.observe(ctx);

        if let Some(topology) = ctx.topology() {
            self.link.clone_from(&topology.record.link);
        }
        self.witness.observe(ctx);
        self.source_samples.observe(ctx);

        if ctx.view.lease.is_none() {
            self.unreported_since.clear();
        }
        clone::clear_if_finished(ctx, &mut self.cloning);
        restart::reset_backoff(ctx, &mut self.restart);
    }

    /// Returns whether mysqld has restarted since it was last writable.
    pub(crate) fn has_restarted(&self, ctx: &Context<'_>) -> bool {
        if let Some(unfenced_at) = ctx.view.server.fence.lifted_at()
            && ctx.started_after(unfenced_at)
        {
            return true;
        }

        let Some(writable_incarnation) = &self.writable_incarnation else {
            return false;
        };
        ctx.facts()
            .is_some_and(|facts| facts.incarnation != *writable_incarnation)
    }

    /// Returns whether we may have enabled writes in this mysqld process, and no fence has completed since. Commits may
    /// then still succeed, even if `super_read_only` reads ON.
    pub(crate) fn may_still_commit(&self, ctx: &Context<'_>) -> bool {
        let (Some(facts), Some(writable_incarnation)) = (ctx.facts(), &self.writable_incarnation) else {
            return false;
        };
        facts.may_be_from(writable_incarnation) && !ctx.view.server.fence.is_complete()
    }
}
