//! Handles a primary that has become read-only while it holds the lease.

use super::step_down;
use super::writes::{self, OldPrimaryFenced};
use crate::context::{Context, Term};
use crate::decision::Outcome;
use crate::eligibility::policy;
use crate::local_state::LocalState;
use crate::model::action::{Op, Purpose};
use crate::model::facts::ServerFacts;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{MemberState, Role, Topology};
use crate::model::snapshot::Versioned;
use crate::records::topology;

/// Handles a read-only primary. Re-enables writes after a fence or restart, but respects an operator's setting.
pub(super) fn handle(ctx: &Context<'_>, local: &LocalState, term: Term<'_>) -> Option<Outcome> {
    let topology = term.topology;
    let facts = ctx.facts()?;
    if ctx.accepts_writes() || !ctx.healthy() {
        return None;
    }
    // A switchover has disabled writes, or is about to.
    if local.switchover.is_disabling_writes() {
        return None;
    }

    if writes::is_manually_read_only(&topology.record)
        && let Some(request) = policy::manual_promotion(ctx)
        && request.record.to != ctx.me()
    {
        return release_for_promotion(ctx, term, &request.record.to);
    }

    if was_set_by_operator(ctx, local, facts, &topology.record) {
        return Some(stay_read_only(ctx, local, topology));
    }
    enable_writes_again(ctx, local, term)
}

/// Returns whether an operator has made the server read-only, rather than a restart, a fence or a switchover.
fn was_set_by_operator(ctx: &Context<'_>, local: &LocalState, facts: &ServerFacts, topology: &Topology) -> bool {
    if local.has_restarted(ctx) {
        return false;
    }

    // The fence from `release_for_promotion` must not undo the operator's setting. The promotion request may expire
    // before the lease is released.
    let fence = &ctx.view.server.fence;
    let fence_reason = fence.completed().or(fence.begun_for());
    if fence_reason == Some(Reason::ManualReadOnly) {
        return true;
    }

    // Neither an obsolete local fence nor a late remote one may leave the primary read-only for good. A local fence is
    // recorded before it starts. A remote one sets `offline_mode` in the same request as read-only.
    let was_fenced = fence.is_active() || facts.offline_mode;

    // `draining` is recorded before a switchover disables writes. It may be the only trace if the agent then died.
    !was_fenced && !topology.draining
}

/// Reports the operator's setting, and publishes that this server is readable and that there is no primary.
fn stay_read_only(ctx: &Context<'_>, local: &LocalState, topology: &Versioned<Topology>) -> Outcome {
    let text = match local.witness.check(ctx) {
        Ok(_) => Message::new("the primary was manually set read-only, so no server is writable")
            .with_hint("SET GLOBAL super_read_only=OFF, read_only=OFF"),
        // The standby may have taken over, so following that hint could make a second writer.
        Err(wait) => wait.detail,
    };
    let outcome = Outcome::wait(Role::Primary, Reason::ManualReadOnly, text);
    if !writes::is_published(ctx, &topology.record) {
        return outcome;
    }

    let mut next = topology::without_primary(&topology.record, ctx, Reason::ManualReadOnly);
    if let Some(member) = next.members.get_mut(ctx.me()) {
        member.state = MemberState::Read;
    }
    outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)])
}

/// Enables writes, unless the standby may have taken over. Returns `None` if this term's promotion is not over.
fn enable_writes_again(ctx: &Context<'_>, local: &LocalState, term: Term<'_>) -> Option<Outcome> {
    let fenced = OldPrimaryFenced::by_publication(ctx, term)?;
    let active_side = match local.witness.check(ctx) {
        Ok(active_side) => active_side,
        Err(wait) => {
            // The wait has no limit, so `topology` must not name a primary meanwhile.
            let next = topology::without_primary(&term.topology.record, ctx, wait.reason);
            return Some(wait.write(Purpose::Members, vec![Op::set_topology(next, term.topology.version)]));
        }
    };

    let text = "the primary is read-only but still holds the lease; enabling writes";
    let outcome = Outcome::wait(Role::Primary, Reason::EnablingWrites, text).urgent();
    Some(writes::enable(ctx, local, &fenced, active_side, outcome))
}

/// Gives up the role of a manually read-only primary when an operator promotes another member. An election follows. Our
/// own fence must complete first, since the variable reads ON while the operator's statement waits for commits.
fn release_for_promotion(ctx: &Context<'_>, term: Term<'_>, to: &str) -> Option<Outcome> {
    if !step_down::is_fenced(ctx) {
        let text = format!("manually set read-only; fencing this server so that {to} can be promoted");
        return Some(step_down::fence(Reason::ManualReadOnly, text));
    }

    let text = format!("manually set read-only; releasing the lease so that {to} can be promoted");
    step_down::release(ctx, term, Reason::ManualReadOnly, text)
}

/// Publishes this server as the primary again after an operator clears read-only.
pub(super) fn republish(ctx: &Context<'_>, topology: &Versioned<Topology>) -> Option<Outcome> {
    if !writes::is_manually_read_only(&topology.record) || !ctx.accepts_writes() || !ctx.leased() {
        return None;
    }

    let mut next = topology::published(&topology.record, ctx);
    next.reason = Reason::Primary;
    let ops = vec![Op::set_topology(next, topology.version)];

    let text = "writes are enabled again; publishing this server as primary";
    Some(
        Outcome::wait(Role::Primary, Reason::EnablingWrites, text)
            .write(Purpose::Publish, ops)
            .urgent(),
    )
}
