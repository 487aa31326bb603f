//! Gives up the lease when the server has failed or was manually fenced.

use crate::core::context::{Case, Term};
use crate::core::decision::{Outcome, Ruling, try_rule};
use crate::core::local_state::LocalState;
use crate::core::message::join;
use crate::core::ownership::release_ops;
use crate::core::recovery::restart;
use crate::core::{policy, readiness, topology};
use crate::model::action::{Action, Op, Purpose};
use crate::model::reason::Reason;
use crate::model::records::{Role, Topology};
use crate::model::rule::Rule;
use crate::model::server::Health;
use crate::model::snapshot::Seen;
use crate::model::time::Moment;

/// Handles a holder of the lease whose server has failed or was manually fenced.
pub(super) fn step(case: &Case<'_>, local: &mut LocalState, term: Term<'_>) -> Option<Ruling> {
    try_rule!(Rule::PrimaryExited, mysqld_exited(case, local, term));
    try_rule!(Rule::PrimaryUnresponsive, mysqld_unresponsive(case, local, term));
    try_rule!(Rule::PrimaryManuallyFenced, manually_fenced(case, local, term));
    None
}

/// Returns whether mysqld has exited and the failure detector has given up on it.
pub(super) fn has_exited(case: &Case<'_>) -> bool {
    case.exited() && matches!(case.view.server.health, Health::Failed { .. })
}

/// Gives up the role when mysqld has exited. The server is proven dead, so the failover need not wait.
fn mysqld_exited(case: &Case<'_>, local: &mut LocalState, Term { topology, held, .. }: Term<'_>) -> Option<Outcome> {
    if !has_exited(case) {
        return None;
    }
    if let Some(stays) = keeps_role(case, topology, &restart::describe_exit(case)) {
        return Some(restart::as_primary(case, &mut local.restart, stays));
    }
    // If our fence killed mysqld, record the original failure as the cause.
    let cause = case.view.server.exit_cause();
    let text = match cause {
        Reason::MysqlDown => "mysqld is not running; releasing the lease".to_owned(),
        _ => format!("mysqld was stopped by a fence ({cause}); releasing the lease"),
    };
    let outcome = Outcome::wait(Role::Replica, cause, text);
    Some(outcome.write(Purpose::Release, release_ops(case, topology, cause, held.opened)?).urgent())
}

/// Fences an unresponsive mysqld, with SIGKILL if necessary. Gives up the role once the fence is confirmed.
fn mysqld_unresponsive(case: &Case<'_>, local: &LocalState, Term { topology, held, .. }: Term<'_>) -> Option<Outcome> {
    let Health::Failed { since, why } = &case.view.server.health else { return None };
    if let Some(stays) = keeps_role(case, topology, why) {
        return Some(stays);
    }
    // The fence must have completed. The variable already reads ON while the statement waits for commits.
    let server = &case.view.server;
    let seen = case.facts_at().max(server.fenced_at).is_some_and(|at| at > *since);
    let read_only_since = server.fenced.is_some() && seen && !case.writable();
    if read_only_since {
        let text = format!("releasing the lease of the fenced primary: {why}");
        let ops = release_ops(case, topology, Reason::MysqlSilent, case.stays_closed(held))?;
        return Some(Outcome::wait(Role::Replica, Reason::MysqlSilent, text).write(Purpose::Release, ops).urgent());
    }
    if let Some(reason) = reason_not_to_fence(case, local, *since) {
        let text = join(why, &format!("not fencing: {reason}"));
        return Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text));
    }
    let text = format!("fencing the primary: {why}");
    Some(Outcome::wait(Role::Primary, Reason::MysqlSilent, text).act(Action::Fence(Reason::MysqlSilent)).urgent())
}

/// Returns why a primary that has been failing `since` is left running. A stall may end, while a fence may force crash
/// recovery.
fn reason_not_to_fence(case: &Case<'_>, local: &LocalState, since: Moment) -> Option<String> {
    if case.view.server.fenced_by_hand || policy::by_hand(case).is_some() {
        return None;
    }
    if case.view.server.recovering {
        return Some("the server is answering again".to_owned());
    }
    readiness::failover_obstacle(case, since, policy::cooldown_left(case, &local.epochs).is_some())
}

/// Releases the lease of a manually fenced primary once it is proven read-only.
fn manually_fenced(case: &Case<'_>, local: &mut LocalState, Term { topology, held, .. }: Term<'_>) -> Option<Outcome> {
    if !case.view.server.fenced_by_hand {
        return None;
    }
    // The fence must have completed. The variable already reads ON while the statement waits for commits.
    let read_only = case.view.server.fenced.is_some() && case.facts().is_some_and(|facts| facts.super_read_only);
    if !read_only {
        let text = "manually fenced; disabling writes";
        return Some(
            Outcome::wait(Role::Primary, Reason::FencedByHand, text).act(Action::Fence(Reason::FencedByHand)).urgent(),
        );
    }
    local.switchover.switch = None;
    let text = "manually fenced and read-only; releasing the lease";
    let ops = release_ops(case, topology, Reason::FencedByHand, case.stays_closed(held))?;
    Some(Outcome::wait(Role::Replica, Reason::FencedByHand, text).write(Purpose::Release, ops).urgent())
}

/// The primary has failed but keeps its role. If mysqld has exited, `topology` stops naming it
/// (`docs/protocol.md#guarantees`). An unresponsive server stays named, because it may accept writes at any moment.
fn keeps_role(case: &Case<'_>, topology: &Seen<Topology>, why: &str) -> Option<Outcome> {
    let (reason, stays) = policy::role_stays(case)?;
    let outcome = Outcome::wait(Role::Primary, reason, join(why, &stays));
    if topology.record.primary.is_none() || !case.exited() {
        return Some(outcome);
    }
    let next = topology::without_primary(&topology.record, case, Reason::MysqlDown);
    Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]))
}
