//! The role of the standby leader: a primary that replicates from the source instead of accepting writes.

use super::{old_primary, steady, step_down};
use crate::context::{Context, Term};
use crate::decision::{Outcome, Ruling, try_rule};
use crate::durability::state::SyncState;
use crate::durability::{eviction, history, plugins, sync_set};
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::link::Link;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rule::Rule;
use crate::plan::Plan;
use crate::recovery::errant;
use crate::roles::election::claim;
use crate::standby::{activation, gtid_reset, report, upstream};
use crate::switchover;

/// Replicates from the source and keeps the members ready to take over, or gives up the role.
pub(super) fn step(
    ctx: &Context<'_>,
    sync: &mut SyncState,
    local: &mut LocalState,
    term: Term<'_>,
    link: &Link,
) -> Ruling {
    let procedure = procedure(ctx, local, term, link);
    let is_steady = procedure.is_none();
    let lead = procedure.unwrap_or_else(|| status(ctx, local, link).by(Rule::LeadStandby));
    if lead.outcome.exclusive {
        return lead;
    }

    // A fence has ended any commit that was in flight here.
    local.writable_incarnation = None;

    let mut plan = Plan::new(ctx, lead);
    plan.add(Rule::WithdrawWinningVote, steady::withdraw_vote(ctx));
    plan.add(Rule::FollowSource, upstream::follow(ctx, link));
    plan.add(Rule::RetireMember, sync_set::retire(ctx, sync, &local.acks));
    plan.add(Rule::RemoveRetiredMember, sync_set::remove(ctx, sync));
    plan.add(Rule::RecordAccounts, eviction::record_accounts(ctx));
    steady::maintain_records(ctx, local, term, steady::Upkeep::Membership, &mut plan);
    maintain_server(ctx, local, link, &mut plan);

    // A site switchover can follow a failover whose old primary is still suspended.
    old_primary::retry_fence(ctx, local, &mut plan);

    // In the steady state, a rule that acts replaces the status. A retry must not hide the problem that way.
    if is_steady && report::problem(ctx, link).is_none() {
        plan.in_steady_state()
    } else {
        plan.beside_procedure()
    }
}

/// Adds the routine actions on the local server, if it is healthy.
fn maintain_server(ctx: &Context<'_>, local: &mut LocalState, link: &Link, plan: &mut Plan<'_>) {
    let Some(facts) = ctx.facts() else { return };
    if !ctx.healthy() {
        return;
    }

    plan.mysql(disconnect_clients(ctx, local, link));
    if !facts.persisted_read_only {
        plan.mysql(Some(MysqlAction::PersistReadOnly));
    }

    let lift_read_only = true;
    let load_plugins = plugins::load(ctx, &mut local.loading, &local.eligibility.progress, lift_read_only);
    plan.mysql(load_plugins);
    plan.mysql(upstream::reconcile(ctx, link));
}

/// Returns the ruling of the first procedure that is under way, or `None` in the steady state.
fn procedure(ctx: &Context<'_>, local: &mut LocalState, term: Term<'_>, link: &Link) -> Option<Ruling> {
    if let Some(ruling) = step_down::step(ctx, local, term) {
        return Some(ruling);
    }
    if local.may_still_commit(ctx) {
        let text = "this cluster is a standby now; fencing its former primary";
        return Some(step_down::fence(Reason::Standby, text).by(Rule::WritableWithoutLease));
    }

    try_rule!(Rule::Detach, history::detach_self(ctx, &mut local.history));
    if ctx.is_detached() {
        let text = "the GTID history was reset or edited; stepping down as the standby leader";
        try_rule!(Rule::Detach, step_down::release(ctx, term, Reason::Diverged, text));
    }

    if !local.switchover.is_disabling_writes()
        && let Some(checked) = activation::check(ctx, &mut local.forced_promotion, term, link)
    {
        let outcome = match checked {
            Ok(takeover) => claim::as_standby(ctx, takeover),
            Err(wait) => wait,
        };
        return Some(outcome.by(Rule::Activate));
    }

    let Some(mut ruling) = switchover::step(ctx, &mut local.switchover) else {
        return Some(gtid_reset::begin(ctx, link)?.by(Rule::ResetGtids));
    };
    ruling.outcome.exclusive = local.switchover.is_disabling_writes();
    Some(ruling)
}

/// Describes a standby leader that has no procedure under way. Errant transactions are also recorded as an incident.
fn status(ctx: &Context<'_>, local: &mut LocalState, link: &Link) -> Outcome {
    let Some(problem) = report::problem(ctx, link) else {
        let text = format!("leader of the standby of {}", link.remote);
        return Outcome::wait(Role::Replica, Reason::Standby, text);
    };
    if ctx.view.server.errant.is_empty() {
        return Outcome::wait(Role::Replica, Reason::ReplicationBroken, problem);
    }

    let outcome = Outcome::wait(Role::Replica, Reason::Diverged, problem.clone());
    let is_examined = errant::examined(ctx).is_some();
    errant::report_once(ctx, &mut local.diverged, is_examined, outcome, problem)
}

/// Disconnects the clients after a site switchover, once they can find the new primary.
fn disconnect_clients(ctx: &Context<'_>, local: &mut LocalState, link: &Link) -> Option<MysqlAction> {
    let asked = local.switchover.demoted_at?;
    if ctx.attempts(MysqlKind::DisconnectClients).since(asked).has_returned() {
        local.switchover.demoted_at = None;
        return None;
    }

    let is_source_known = upstream::source(ctx, link).is_some();
    is_source_known.then_some(MysqlAction::DisconnectClients)
}
