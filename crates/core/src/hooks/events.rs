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
use crate::model::records::{AgentRecord, Progress, Stance, Topology};
use crate::model::server::Health;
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
    /// Every event for which a hook can be configured.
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
    /// The member's name in `topology`.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

impl HookMember {
    /// Returns the member `name`. Its address is empty if `topology` does not list it.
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
    /// The event, which selects the hook.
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
        let old = self.old.clone().unwrap_or_default();
        let new = self.new.clone().unwrap_or_default();
        let epoch = match self.epoch {
            0 => String::new(),
            epoch => epoch.to_string(),
        };

        [
            ("MYSQL_HA_EVENT", self.event.name().to_owned()),
            ("MYSQL_HA_CLUSTER", cluster.to_owned()),
            ("MYSQL_HA_NAME", name.to_owned()),
            ("MYSQL_HA_EPOCH", epoch),
            ("MYSQL_HA_REASON", self.reason.code().to_owned()),
            ("MYSQL_HA_OLD_PRIMARY", old.name),
            ("MYSQL_HA_OLD_PRIMARY_ADDRESS", old.address),
            ("MYSQL_HA_NEW_PRIMARY", new.name),
            ("MYSQL_HA_NEW_PRIMARY_ADDRESS", new.address),
        ]
    }
}

/// Stands for the epoch of a `post_promote` whose effects may be incomplete. No term has it, so the hook runs again if
/// the server is the primary, and `post_demote` runs if it is not.
pub const UNFINISHED: u64 = 0;

/// Tracks which hooks have run.
#[derive(Debug, Default)]
pub struct HookTracker {
    /// The epoch of the last `post_promote`, until `post_demote` runs.
    term: Option<u64>,
    /// The last fence before that `post_promote`. A later fence undoes the hook's effects, so it must run again.
    fenced_at: Option<Moment>,
    /// `term` comes from an earlier agent process, and the server has not been seen since.
    is_inherited: bool,
    /// The last known primary.
    primary: Option<KnownPrimary>,
    /// The predecessor of `primary`.
    previous_primary: Option<HookMember>,
    /// Set while there is no primary.
    vacancy: Option<Vacancy>,
}

/// A primary that `topology` has published.
#[derive(Debug)]
struct KnownPrimary {
    epoch: u64,
    member: HookMember,
}

/// A period without a primary.
#[derive(Debug)]
struct Vacancy {
    since: Moment,
    /// Whether `failover_failed` has been triggered for it.
    reported: bool,
}

impl HookTracker {
    /// Resumes from the `term` persisted during this boot. The effects of hooks do not survive a reboot.
    pub fn new(term: Option<u64>) -> Self {
        Self {
            term,
            is_inherited: term.is_some(),
            ..Self::default()
        }
    }

    /// Updates the state and returns the hook that is due, if any.
    pub fn observe(&mut self, ctx: &Context<'_>, decision: &Decision) -> Option<Call> {
        self.record_primary(ctx);
        self.check_inherited_term(ctx);

        let topology = ctx.topology().map(|node| &node.record);
        let role_change = if ctx.may_write() {
            self.due_post_promote(ctx, topology?)
        } else {
            self.due_post_demote(ctx, topology)
        };
        if role_change.is_some() {
            return role_change;
        }

        self.due_failover_failed(ctx, topology?, decision)
    }

    /// Distrusts an inherited term if the server has stopped being writable while no agent ran. The guard may have run
    /// `fenced` then.
    fn check_inherited_term(&mut self, ctx: &Context<'_>) {
        if !self.is_inherited || ctx.view.server.health == Health::Unknown {
            return;
        }

        self.is_inherited = false;
        let is_stopped = ctx.view.server.is_down() || ctx.facts().is_some_and(|facts| !facts.writable());
        if is_stopped {
            self.term = self.term.and(Some(UNFINISHED));
        }
    }

    /// Remembers the primary of each new epoch, and its predecessor.
    fn record_primary(&mut self, ctx: &Context<'_>) {
        if ctx.connected().is_none() {
            return;
        }
        let Some(node) = ctx.topology() else { return };
        let topology = &node.record;
        let Some(name) = &topology.primary else { return };

        let is_new_epoch = self.primary.as_ref().is_none_or(|known| known.epoch != topology.epoch);
        if is_new_epoch {
            self.previous_primary = self.primary.take().map(|known| known.member);
            self.primary = Some(KnownPrimary {
                epoch: topology.epoch,
                member: HookMember::of(topology, name),
            });
        }
    }

    /// Returns `post_promote` once a server that may write is writable and published as the primary. The hook is due
    /// once per epoch, and again after each fence.
    fn due_post_promote(&mut self, ctx: &Context<'_>, topology: &Topology) -> Option<Call> {
        let is_published = topology.primary.as_deref() == Some(ctx.me());
        if !ctx.writable() || !is_published {
            return None;
        }

        let fenced_at = ctx.view.server.fence.took_effect_at();
        let already_ran = self.term == Some(topology.epoch) && self.fenced_at == fenced_at;
        if already_ran {
            return None;
        }

        self.term = Some(topology.epoch);
        self.fenced_at = fenced_at;
        Some(self.call(ctx, Event::PostPromote, topology.reason))
    }

    /// Returns `post_demote` once a former primary that may no longer write is read-only or down.
    fn due_post_demote(&mut self, ctx: &Context<'_>, topology: Option<&Topology>) -> Option<Call> {
        let was_promoted = self.term.is_some();
        let is_read_only = !ctx.reading_is_stale() && ctx.facts().is_some_and(|facts| !facts.writable());
        // A restarted agent never sees its mysqld exit.
        let server = &ctx.view.server;
        let is_absent = server.is_down() && matches!(server.health, Health::Failed { .. } | Health::Unreachable { .. });
        let has_stopped_writes = ctx.exited() || is_absent || is_read_only;
        if !was_promoted || !has_stopped_writes {
            return None;
        }

        // Wait for `topology` to show the demotion and its reason.
        let demoted = topology.filter(|topology| topology.writer().is_none_or(|name| name != ctx.me()));
        if demoted.is_none() && ctx.connected().is_some() {
            return None;
        }

        let reason = match demoted {
            Some(topology) => topology.reason,
            None => ctx.view.server.fence.completed().unwrap_or(Reason::LeaseLost),
        };
        self.term = None;
        Some(self.call(ctx, Event::PostDemote, reason))
    }

    /// Returns `failover_failed` once there has been no primary for too long. Only the first agent by name runs it, and
    /// only once. The timeout is longer while an agent makes progress.
    fn due_failover_failed(&mut self, ctx: &Context<'_>, topology: &Topology, decision: &Decision) -> Option<Call> {
        let (_, session_timeout) = ctx.connected()?;

        let has_primary = topology.primary.is_some() || ctx.view.snapshot.master.present().is_some();
        let is_seeding_standby = ctx.standby().is_some_and(|link| link.seed.is_some());
        if has_primary || policy::paused(ctx).is_some() || is_seeding_standby {
            self.vacancy = None;
            return None;
        }
        let vacancy = self.vacancy.get_or_insert(Vacancy {
            since: ctx.now,
            reported: false,
        });

        let agents = &ctx.view.snapshot.agents;
        let timeout = if agents.values().any(|agent| makes_progress(&agent.record)) {
            session_timeout + ctx.view.config.catch_up_timeout
        } else {
            session_timeout
        };
        let is_first_agent = agents.keys().next().is_some_and(|name| name == ctx.me());
        if vacancy.reported || !is_first_agent || ctx.now < vacancy.since + timeout {
            return None;
        }

        vacancy.reported = true;
        let reason = election_leader_reason(ctx, decision).unwrap_or(topology.reason);
        Some(self.call(ctx, Event::FailoverFailed, reason))
    }

    /// Returns the reason for promoting this server.
    pub fn cause(ctx: &Context<'_>) -> Reason {
        if is_standby_leader(ctx) {
            let request = ctx.view.snapshot.switchover.record();
            let is_forced = request.is_some_and(|request| request.progress == Progress::Requested && request.force);
            return if is_forced {
                Reason::Forced
            } else {
                Reason::SiteSwitchover
            };
        }

        match ctx.topology() {
            Some(topology) if topology.record.primary.is_none() => topology.record.reason,
            _ => Reason::Switchover,
        }
    }

    /// Builds the call for an event that the caller has detected.
    pub fn call(&self, ctx: &Context<'_>, event: Event, reason: Reason) -> Call {
        let topology = ctx.topology().map(|node| &node.record);
        let current_epoch = topology.map_or(0, |topology| topology.epoch);

        let new_name = match event {
            Event::PrePromote | Event::PostPromote => Some(ctx.me()),
            _ => current_or_designated_primary(ctx).filter(|name| *name != ctx.me()),
        };
        let new = new_name.map(|name| match topology {
            Some(topology) => HookMember::of(topology, name),
            None => HookMember::default(),
        });

        let old = if event == Event::PrePromote && is_standby_leader(ctx) {
            // The old primary is at the other site. A hook must not mistake an earlier standby leader for it.
            None
        } else {
            self.old_primary(current_epoch, new_name).cloned()
        };

        let epoch = match event {
            Event::PrePromote => current_epoch + 1,
            _ => current_epoch,
        };
        Call {
            event,
            epoch,
            reason,
            old,
            new,
        }
    }

    /// Returns the primary that `new_name` replaces, if known. That is the last known primary, or its predecessor if
    /// `new_name` is already published in this epoch.
    fn old_primary(&self, epoch: u64, new_name: Option<&str>) -> Option<&HookMember> {
        let known = self.primary.as_ref()?;
        let is_new_primary = known.epoch == epoch && new_name == Some(known.member.name.as_str());
        if is_new_primary {
            self.previous_primary.as_ref()
        } else {
            Some(&known.member)
        }
    }
}

fn is_standby_leader(ctx: &Context<'_>) -> bool {
    ctx.own_master().is_some() && ctx.standby().is_some()
}

/// Returns the name of the primary or, during a switchover's handover, of its target. `None` if there is neither.
fn current_or_designated_primary<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    let topology = &ctx.topology()?.record;
    if let Some(primary) = &topology.primary {
        return Some(primary);
    }
    if let Some(handover) = &topology.handover {
        return Some(&handover.to);
    }

    // The claim clears `handover`, and `primary` is set only once the target is writable.
    let request = ctx.view.snapshot.switchover.record()?;
    let target_has_claimed = request.epoch + 1 == topology.epoch && topology.reason == Reason::Switchover;
    target_has_claimed.then_some(request.to.as_str())
}

/// Returns the election leader's reason, which says what blocks the failover. Returns `None` if every agent is non-sync
/// or waits for another one.
fn election_leader_reason(ctx: &Context<'_>, decision: &Decision) -> Option<Reason> {
    if !decision.non_sync && decision.outcome.reason != Reason::AnotherLeads {
        return Some(decision.outcome.reason);
    }

    ctx.others()
        .find(|agent| !agent.non_sync && agent.reason != Reason::AnotherLeads)
        .map(|agent| agent.reason)
}

/// Returns whether an agent is moving towards a promotion.
fn makes_progress(agent: &AgentRecord) -> bool {
    agent.stance == Some(Stance::AwaitsHook)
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
