//! Decides when hooks run and what they are passed. The controller itself runs those whose result it waits for
//! ([`crate::hooks::pre_promote`], [`crate::hooks::pre_demote`]).
//!
//! Hooks are derived from the current state rather than from transitions, so a late check finds the same event and no
//! hook runs twice. [`HookTracker::term`] is persisted in `state_dir`, so that a restarted agent still releases a
//! virtual IP that its predecessor acquired.

use crate::context::Context;
use crate::decision::Decision;
use crate::eligibility::policy;
use crate::model::action::Demotion;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Progress, Topology};
use crate::model::rule::Rule;
use crate::model::time::Moment;

/// An event that triggers a hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Event {
    /// This server is about to be promoted.
    PrePromote,
    /// This server has become the writable primary.
    PostPromote,
    /// This primary is about to announce a switchover.
    PreDemote,
    /// That attempt has ended without promoting its target.
    SwitchoverAborted,
    /// This former primary is no longer writable, and its lease has expired or been released.
    PostDemote,
    /// This server was made read-only by a fence.
    Fenced,
    /// There is no primary, and no member is taking over.
    FailoverFailed,
}

impl Event {
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns the name used in `hooks.<event>` and `MYSQL_HA_EVENT`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A member, as passed to hooks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HookMember {
    pub name: String,
    /// `host:port`.
    pub address: String,
}

impl HookMember {
    fn of(topology: &Topology, name: &str) -> Self {
        let address = topology.members.get(name).map(|member| member.address.clone());
        Self {
            name: name.to_owned(),
            address: address.unwrap_or_default(),
        }
    }
}

/// A hook invocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    pub event: Event,
    /// The current epoch, or the next one for `pre_promote`.
    pub epoch: u64,
    /// Why the roles change.
    pub reason: Reason,
    /// The previous primary, if known.
    pub old: Option<HookMember>,
    /// The current or designated primary, if any.
    pub new: Option<HookMember>,
}

impl Call {
    /// Creates a call without an epoch or roles, for the guard or an agent that has no topology yet.
    pub fn without_topology(event: Event, reason: Reason) -> Self {
        Self {
            event,
            epoch: 0,
            reason,
            old: None,
            new: None,
        }
    }

    /// Creates a call of `pre_demote` or `switchover_aborted`. Both get the same roles, whatever has changed since.
    pub fn for_demotion(event: Event, config: &NodeConfig, demotion: &Demotion) -> Self {
        Self {
            event,
            epoch: demotion.epoch,
            reason: Reason::Switchover,
            old: Some(HookMember {
                name: config.name.clone(),
                address: config.address.clone(),
            }),
            new: Some(HookMember {
                name: demotion.to.clone(),
                address: demotion.to_address.clone(),
            }),
        }
    }

    /// Returns the hook's environment variables. Unknown values are empty.
    pub fn environment(&self, cluster: &str, name: &str) -> [(&'static str, String); 9] {
        let (old, new) = (
            self.old.clone().unwrap_or_default(),
            self.new.clone().unwrap_or_default(),
        );
        [
            ("MYSQL_HA_EVENT", self.event.name().to_owned()),
            ("MYSQL_HA_CLUSTER", cluster.to_owned()),
            ("MYSQL_HA_NAME", name.to_owned()),
            (
                "MYSQL_HA_EPOCH",
                if self.epoch == 0 {
                    String::new()
                } else {
                    self.epoch.to_string()
                },
            ),
            ("MYSQL_HA_REASON", self.reason.code().to_owned()),
            ("MYSQL_HA_OLD_PRIMARY", old.name),
            ("MYSQL_HA_OLD_PRIMARY_ADDRESS", old.address),
            ("MYSQL_HA_NEW_PRIMARY", new.name),
            ("MYSQL_HA_NEW_PRIMARY_ADDRESS", new.address),
        ]
    }
}

/// Tracks which hooks have run.
#[derive(Debug, Default)]
pub struct HookTracker {
    /// The epoch of the last `post_promote`, until `post_demote` runs.
    term: Option<u64>,
    /// The last fence before that `post_promote`. A later fence undoes the hook's effects, so it must run again.
    fenced_at: Option<Moment>,
    /// The last known primary and its epoch. `previous_primary` is its predecessor.
    primary: Option<(u64, HookMember)>,
    previous_primary: Option<HookMember>,
    /// Set while there is no primary.
    vacancy: Option<Vacancy>,
}

#[derive(Debug)]
struct Vacancy {
    since: Moment,
    reported: bool,
}

impl HookTracker {
    /// Resumes from the `term` persisted during this boot. The effects of hooks do not survive a reboot.
    pub fn new(term: Option<u64>) -> Self {
        Self {
            term,
            ..Self::default()
        }
    }

    /// Returns the epoch to persist: that of the last `post_promote` without a `post_demote`.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Updates the state and returns the hook that is due, if any.
    pub fn observe(&mut self, ctx: &Context<'_>, decision: &Decision) -> Option<Call> {
        self.record_primary(ctx);
        self.role(ctx).or_else(|| self.vacancy(ctx, decision))
    }

    fn record_primary(&mut self, ctx: &Context<'_>) {
        let Some(topology) = ctx.connected().and_then(|_| ctx.topology()).map(|node| &node.record) else {
            return;
        };
        let Some(primary) = &topology.primary else { return };
        let known_epoch = self.primary.as_ref().map(|(epoch, _)| *epoch);
        if known_epoch != Some(topology.epoch) {
            self.previous_primary = self
                .primary
                .replace((topology.epoch, HookMember::of(topology, primary)))
                .map(|(_, member)| member);
        }
    }

    fn role(&mut self, ctx: &Context<'_>) -> Option<Call> {
        let topology = &ctx.topology()?.record;
        if ctx.may_write() && ctx.writable() {
            let fenced_at = ctx.view.server.fence.took_effect_at();
            let already_ran = self.term == Some(topology.epoch) && self.fenced_at == fenced_at;
            return (topology.primary.as_deref() == Some(ctx.me()) && !already_ran).then(|| {
                (self.term, self.fenced_at) = (Some(topology.epoch), fenced_at);
                self.call(ctx, Event::PostPromote, topology.reason)
            });
        }
        let read_only = ctx.exited() || (!ctx.reading_is_stale() && ctx.facts().is_some_and(|facts| !facts.writable()));
        if self.term.is_none() || ctx.may_write() || !read_only {
            return None;
        }
        let is_published = topology.writer().is_some_and(|name| name == ctx.me());
        // Wait for `topology` to show the demotion and its reason.
        if is_published && ctx.connected().is_some() {
            return None;
        }
        self.term = None;
        let fence_reason = ctx.view.server.fence.completed().unwrap_or(Reason::LeaseLost);
        Some(self.call(
            ctx,
            Event::PostDemote,
            if is_published { fence_reason } else { topology.reason },
        ))
    }

    /// Returns `failover_failed` when due, only on the first agent by name. Waits longer while an agent makes progress.
    fn vacancy(&mut self, ctx: &Context<'_>, decision: &Decision) -> Option<Call> {
        let (_, session_timeout) = ctx.connected()?;
        let topology = &ctx.topology()?.record;
        let has_primary = topology.primary.is_some() || ctx.view.snapshot.master.present().is_some();
        if has_primary || policy::paused(ctx).is_some() || ctx.standby().is_some_and(|link| link.seed.is_some()) {
            self.vacancy = None;
            return None;
        }
        let vacancy = self.vacancy.get_or_insert(Vacancy {
            since: ctx.now,
            reported: false,
        });
        let timeout = match ctx
            .view
            .snapshot
            .agents
            .values()
            .any(|node| makes_progress(&node.record))
        {
            true => session_timeout + ctx.view.config.catch_up_timeout,
            false => session_timeout,
        };
        let is_first_agent = ctx
            .view
            .snapshot
            .agents
            .keys()
            .next()
            .is_some_and(|name| name == ctx.me());
        if vacancy.reported || !is_first_agent || ctx.now < vacancy.since + timeout {
            return None;
        }
        vacancy.reported = true;
        // The election leader's reason says what blocks the failover.
        let own_reason = Some(decision.outcome.reason).filter(|_| !decision.non_sync);
        let others = ctx.others().filter(|agent| !agent.non_sync).map(|agent| agent.reason);
        let reason = own_reason
            .into_iter()
            .chain(others)
            .find(|reason| *reason != Reason::AnotherLeads);
        Some(self.call(ctx, Event::FailoverFailed, reason.unwrap_or(topology.reason)))
    }

    /// Returns the reason for promoting this server.
    pub fn cause(ctx: &Context<'_>) -> Reason {
        if ctx.own_master().and(ctx.standby()).is_some() {
            let request = ctx
                .view
                .snapshot
                .switchover
                .record()
                .filter(|it| it.progress == Progress::Requested);
            return if request.is_some_and(|it| it.force) {
                Reason::Forced
            } else {
                Reason::SiteSwitchover
            };
        }
        let vacancy = ctx
            .topology()
            .map(|node| &node.record)
            .filter(|topology| topology.primary.is_none());
        vacancy.map_or(Reason::Switchover, |topology| topology.reason)
    }

    /// Builds the call for an event that the caller has detected.
    pub fn call(&self, ctx: &Context<'_>, event: Event, reason: Reason) -> Call {
        let topology = ctx.topology().map(|node| &node.record);
        let epoch = topology.map_or(0, |topology| topology.epoch);
        let new = match event {
            Event::PrePromote | Event::PostPromote => Some(ctx.me()),
            _ => topology.and_then(|topology| {
                let target = topology.handover.as_ref().map(|handover| handover.to.as_str());
                // The claim clears `handover`, and `primary` is set only once the target is writable.
                let request = ctx.view.snapshot.switchover.record();
                let claimant = request.filter(|it| it.epoch + 1 == epoch && topology.reason == Reason::Switchover);
                topology
                    .primary
                    .as_deref()
                    .or(target)
                    .or(claimant.map(|it| it.to.as_str()))
                    .filter(|name| *name != ctx.me())
            }),
        };
        // If the new primary is already published in this epoch, the old one is its predecessor.
        let primary = self.primary.as_ref().map(|(epoch, member)| (Some(*epoch), member));
        let old = match primary {
            // The old primary is at the other site. A hook must not take an earlier leader for it.
            _ if event == Event::PrePromote && ctx.own_master().and(ctx.standby()).is_some() => None,
            Some((at, member)) if at != Some(epoch) || new != Some(member.name.as_str()) => Some(member.clone()),
            _ => self.previous_primary.clone(),
        };
        Call {
            event,
            epoch: epoch + u64::from(event == Event::PrePromote),
            reason,
            old,
            new: new.map(|name| topology.map_or_else(HookMember::default, |topology| HookMember::of(topology, name))),
        }
    }
}

/// Returns whether an agent is moving towards a promotion.
fn makes_progress(agent: &AgentRecord) -> bool {
    let awaits_hook = agent.reason == Reason::Electing && agent.rule == Rule::AwaitHook.name();
    awaits_hook
        || matches!(
            agent.reason,
            Reason::CatchingUp
                | Reason::Fetching
                | Reason::HeldBack
                | Reason::EnablingWrites
                | Reason::Settling
                | Reason::WaitingOldLease
        )
}
