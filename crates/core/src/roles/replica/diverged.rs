//! Finds and reports errant transactions on a replica: those that it has executed and the primary lacks.

use super::available::Available;
use super::source;
use super::state::{Comparison, Replica};
use crate::context::Context;
use crate::decision::Outcome;
use crate::findings;
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rejoin::Policy;
use crate::model::time::Moment;
use crate::records::topology;
use crate::recovery::{errant, preconditions};
use crate::retry;

/// Reports errant transactions and keeps the server read-only. Repeats the comparison periodically.
pub(super) fn report(server: Available<'_>, replica: &mut Replica, local: &mut LocalState) -> Outcome {
    let Available { ctx, upstream, .. } = server;
    let errant = &ctx.view.server.errant;
    let examined = errant::examined(ctx);
    let finding = findings::errant(errant, ctx.me(), &upstream.primary.name);
    let mut summary = Message::new(finding.text());
    if let Some(examined) = examined {
        summary = summary.and(examined.text());
    }

    let mut text = summary.clone().and(describe_consequences(ctx));
    for hint in finding.hints() {
        text = text.with_hint(hint);
    }

    // An attempt to change the source repeats the comparison. A requested clone waits for one, whatever the policy.
    let may_compare = ctx.view.config.rejoin != Policy::Manual || ctx.view.server.rejoin.is_some();
    let outcome = if may_compare && source::is_due(ctx, replica, upstream, retry::COMPARE) {
        source::change(ctx, replica, upstream, Reason::Diverged, text)
    } else {
        Outcome::wait(Role::Replica, Reason::Diverged, text)
    };
    errant::report_once(ctx, &mut local.diverged, examined.is_some(), outcome, summary)
}

/// Describes what the errant transactions mean for this server, and what blocks an automatic clone.
fn describe_consequences(ctx: &Context<'_>) -> String {
    let mut text = String::new();
    if let Some(channel) = ctx.channel()
        && !channel.sql_running
        && channel.sql_errno != 0
    {
        text += &format!("the applier stopped with error {}; ", channel.sql_errno);
    }
    text += "this server cannot be promoted";

    if let Some(pending) = preconditions::pending_clone(ctx)
        && !pending.manual
        && let Some(blocker) = preconditions::clone_blocker(ctx, &pending)
    {
        // The blocker's hints are left out, because the command in our own hint prints them.
        text += &format!("; rejoin.policy cannot rebuild it now: {}", blocker.text());
    }
    text
}

/// Checks a running replica for transactions that the primary has not published, such as a write between two probes or
/// before an agent restart.
///
/// This precedes enabling semi-sync, since a diverged member cannot vote. The published set may be stale, for example
/// after an operator injects an empty transaction, so we query the primary directly.
///
/// Returns the outcome that requests the comparison and waits for it. `None` means that there is nothing to wait for:
/// no comparison is needed, or the current one has returned, even with an error.
///
/// The result does not come back through this function. Any errant GTIDs arrive in `ctx.view.server.errant`, which the
/// caller checks first, and [`report`] then handles them.
pub(super) fn request_comparison(server: Available<'_>, replica: &mut Replica) -> Option<Outcome> {
    let Available { ctx, upstream, .. } = server;
    let Some(extra) = gtids_to_compare(server) else {
        replica.compared = None;
        return None;
    };

    let requested_at = track_comparison(ctx, replica, &extra);
    if ctx.attempts(MysqlKind::Compare).since(requested_at).has_returned() {
        return None;
    }

    let primary = upstream.primary;
    let text = format!("checking whether {} also has {extra}", primary.name);
    let compare = MysqlAction::Compare {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
    };
    Some(Outcome::wait(Role::Replica, Reason::Replicating, text).mysql(compare))
}

/// Returns our GTIDs that the primary has not published. `None` if there are none, or if they need no separate check.
fn gtids_to_compare(server: Available<'_>) -> Option<GtidSet> {
    let ctx = server.ctx;

    // Changing the source includes its own comparison. A requested clone needs one too, but the manual policy does not
    // change the source for it.
    let is_for_clone = ctx.view.config.rejoin == Policy::Manual && ctx.view.server.rejoin.is_some();
    if source::needs_change(server.facts, server.upstream) && !is_for_clone {
        return None;
    }

    topology::unpublished_gtids(ctx).filter(|extra| !extra.is_empty())
}

/// Returns when the current comparison of `extra` was requested. Begins a new one if the set has changed, or if the
/// last result is outdated.
fn track_comparison(ctx: &Context<'_>, replica: &mut Replica, extra: &GtidSet) -> Moment {
    if let Some(last) = &replica.compared {
        let attempts = ctx.attempts(MysqlKind::Compare).since(last.asked);
        let is_outdated = attempts.has_returned() && attempts.is_due(retry::COMPARE);
        if last.extra == *extra && !is_outdated {
            return last.asked;
        }
    }

    replica.compared = Some(Comparison {
        extra: extra.clone(),
        asked: ctx.now,
    });
    ctx.now
}
