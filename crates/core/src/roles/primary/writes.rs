//! The barrier against two writers. [`enable`] is the only way to make the server writable, for a promotion and for a
//! primary that was fenced or restarted. It takes the evidence that the old primary is fenced, and that no standby has
//! taken over.

use std::time::Duration;

use crate::context::{Context, Term};
use crate::decision::{Checked, Outcome};
use crate::eligibility::policy::{self, ENABLE_WRITES_WITHIN};
use crate::flushing;
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::time::Moment;
use crate::model::timers::promotion::{FENCE_TIMEOUT, MAX_FENCE_TIMEOUT};
use crate::model::view::LocalLease;
use crate::retry;
use crate::roles::election::state::Claim;
use crate::standby::witness::ActiveSide;

/// Evidence that the old primary is fenced as far as the protocol requires: the wait that the claim computed is over,
/// or a remote fence has succeeded since the old lease expired. A forced promotion may still leave a second writer.
pub(super) struct OldPrimaryFenced<'a>(Term<'a>);

impl<'a> OldPrimaryFenced<'a> {
    /// Returns the evidence if the promotion of this term is over. Publishing the primary took the same evidence, and
    /// an adopted primary has no predecessor.
    pub(super) fn by_publication(ctx: &Context<'_>, term: Term<'a>) -> Option<Self> {
        let topology = &term.topology.record;
        (is_published(ctx, topology) || is_manually_read_only(topology)).then_some(Self(term))
    }

    /// Returns the term for which this holds.
    pub(super) fn term(&self) -> Term<'a> {
        self.0
    }
}

/// Returns whether `topology` names this server as the primary.
pub(super) fn is_published(ctx: &Context<'_>, topology: &Topology) -> bool {
    topology.primary.as_deref() == Some(ctx.me())
}

/// Returns true if an operator made the primary read-only.
pub(super) fn is_manually_read_only(topology: &Topology) -> bool {
    topology.primary.is_none() && topology.reason == Reason::ManualReadOnly
}

/// Adds the write-enable action once a renewal has recorded `writes_enabled` (`Decision::want_writes_enabled`). It
/// also waits for log flushing to be restored, in case a restarted agent has found an outdated state file.
pub(super) fn enable(
    ctx: &Context<'_>,
    local: &LocalState,
    fenced: &OldPrimaryFenced<'_>,
    _: ActiveSide,
    mut outcome: Outcome,
) -> Outcome {
    outcome.enables_writes = true;

    let Some(lease) = ctx.lease() else { return outcome };
    if !lease.writes_enabled || flushing::is_relaxed(ctx) {
        return outcome;
    }

    outcome.mysql(enable_action(ctx, local, lease, &fenced.term().topology.record))
}

/// Returns the action that enables writes, with its deadline and the number of acknowledgements that commits need.
fn enable_action(ctx: &Context<'_>, local: &LocalState, lease: &LocalLease, topology: &Topology) -> MysqlAction {
    let durability = &topology.durability;
    let acknowledgements = if durability.requires_acks() {
        local.unmanaged.ack_count(durability.sync_replicas)
    } else {
        0
    };

    let mut not_after = lease.until - ctx.view.config.fencing_budget;
    if policy::paused_lease(ctx) {
        // A paused lease is long. Limit the deadline so that an old decision cannot take effect
        // (`docs/internals/hazards.md#14-late-write-enable`).
        not_after = not_after.min(ctx.now + ENABLE_WRITES_WITHIN);
    }

    MysqlAction::EnableWrites {
        not_after,
        acknowledgements,
    }
}

/// The lease that our claim replaced.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct OldLease {
    /// The old primary, unless it is this server.
    holder: Option<String>,
    /// When it expires.
    lease_over: Moment,
    /// When its failsafe window has ended too. The server stays read-only until then.
    wait_until: Moment,
    /// Whether its holder released it, which proves that the old primary is read-only or dead.
    released: bool,
    /// Whether a fast takeover revoked it.
    revoked: bool,
    /// When the remote fence of the old primary was first requested.
    remote_fence: Option<Moment>,
}

/// What may still let the old primary accept writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Risk {
    /// Its lease. A remote fence proves nothing yet, because its agent may enable writes again.
    Lease,
    /// The failsafe, for one window after our quorum stopped its IO threads (`docs/internals/protocol.md#failsafe`). A
    /// remote fence ends this wait, because nothing enables writes without a lease.
    Failsafe,
    /// Only the failure of both its agent and its guard. That is worth one brief remote fence, but no wait.
    Unconfirmed,
}

impl OldLease {
    /// Takes the waits from our claim. Without one, as after a restart, they apply in full.
    pub(super) fn new(ctx: &Context<'_>, term: Term<'_>, holder: Option<&str>, claim: Option<&Claim>) -> Self {
        let failsafe_window_ms = ctx.lease_node().map_or(0, |lease| lease.record.failsafe_window_ms);
        let full_wait = term.ttl.max(Duration::from_millis(failsafe_window_ms));

        Self {
            holder: holder.filter(|name| *name != ctx.me()).map(str::to_owned),
            lease_over: claim.map_or(ctx.now + term.ttl, |claim| claim.lease_over),
            wait_until: claim.map_or(ctx.now + full_wait, |claim| claim.wait_until),
            released: claim.is_some_and(|claim| claim.released),
            revoked: term.topology.record.reason == Reason::FastTakeover,
            remote_fence: None,
        }
    }

    /// Waits until this lease can no longer be in use, and tries to fence the old primary meanwhile.
    pub(super) fn wait_for_end<'a>(
        &mut self,
        ctx: &Context<'_>,
        local: &mut LocalState,
        term: Term<'a>,
    ) -> Checked<OldPrimaryFenced<'a>> {
        let fenced_remotely = self.is_fenced_after_expiry(ctx, term);
        // Our lease records `writes_enabled` only once this wait has ended.
        let wait_is_over = fenced_remotely || term.lease.writes_enabled || ctx.now >= self.wait_until;
        if !wait_is_over {
            return Err(self.keep_waiting(ctx, local, term));
        }

        if self.revoked {
            // A revoked primary is unreachable and cannot commit. It is fenced after writes are enabled.
            local.unfenced.clone_from(&self.holder);
            return Ok(OldPrimaryFenced(term));
        }

        // An expired lease does not prove the old primary read-only, in a manual promotion either.
        let is_confirmed = fenced_remotely || self.released;
        let will_enable_writes = ctx.healthy() && !ctx.writable();
        if !is_confirmed
            && will_enable_writes
            && let Some(fence) = self.fence(ctx, local, term, Risk::Unconfirmed)
        {
            let text = "promotion: the old primary did not release its lease; fencing it remotely";
            let outcome = Outcome::wait(Role::Replica, Reason::WaitingOldLease, text);
            return Err(outcome.mysql(fence).urgent());
        }

        Ok(OldPrimaryFenced(term))
    }

    /// Reports the remaining wait, and fences the old primary if an attempt is due.
    fn keep_waiting(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>) -> Outcome {
        let has_expired = ctx.now >= self.lease_over;
        let risk = if has_expired { Risk::Failsafe } else { Risk::Lease };
        let fence = self.fence(ctx, local, term, risk);

        let seconds = self.wait_until.until(ctx.now).as_secs_f64();
        let text = if has_expired {
            format!(
                "promotion: waiting up to {seconds:.1} s until the old primary is fenced or its failsafe window ends"
            )
        } else {
            format!("promotion: waiting {seconds:.1} s for the old primary's lease to expire")
        };
        Outcome::wait(Role::Replica, Reason::WaitingOldLease, text)
            .maybe_mysql(fence)
            .urgent()
    }

    /// Returns true if a remote fence that began after the lease expired made the last writer read-only (case 9 in
    /// [`crate::fencing::failsafe`]).
    fn is_fenced_after_expiry(&self, ctx: &Context<'_>, term: Term<'_>) -> bool {
        let Some((fenced_uuid, started)) = &ctx.actions().fenced_remote else {
            return false;
        };

        let topology = &term.topology.record;
        let last_writer = topology
            .last_writer
            .as_ref()
            .and_then(|name| topology.members.get(name));
        let is_last_writer = last_writer.is_some_and(|member| fenced_uuid.eq_ignore_ascii_case(&member.server_uuid));
        is_last_writer && *started >= self.lease_over
    }

    /// Returns the remote fence of the old primary, if one is due. It is tried once, and repeated only while a success
    /// would end the wait.
    fn fence(&mut self, ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>, risk: Risk) -> Option<MysqlAction> {
        let limit = match risk {
            // Time out before the wait ends, so that the executor is free to enable writes.
            Risk::Lease | Risk::Failsafe => (self.wait_until.until(ctx.now) * 3 / 4).min(MAX_FENCE_TIMEOUT),
            Risk::Unconfirmed => FENCE_TIMEOUT,
        };

        if let Some(asked) = self.remote_fence {
            // A busy executor drops actions, so repeat the request until it completes or times out.
            let tried = ctx.attempts(MysqlKind::FenceRemote).has_ended(asked, limit * 2);
            let began_too_early = asked < self.lease_over;
            let is_retry_due = tried && retry::REMOTE_FENCE.is_due(asked, ctx.now);
            if risk == Risk::Failsafe && (began_too_early || is_retry_due) {
                // Start a new attempt below.
                self.remote_fence = None;
            } else if tried {
                return None;
            }
        }

        let member = term.topology.record.members.get(self.holder.as_ref()?)?;
        self.remote_fence.get_or_insert(ctx.now);
        local.unfenced.clone_from(&self.holder);

        let acknowledged = false;
        Some(MysqlAction::fence_remote(member, limit, acknowledged))
    }
}
