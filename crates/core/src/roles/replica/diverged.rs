//! Finds and reports errant transactions on a replica.

use super::available::Available;
use super::source;
use super::state::{Comparison, Replica};
use crate::decision::Outcome;
use crate::findings;
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rejoin::Policy;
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

    let blocker = preconditions::pending_clone(ctx)
        .filter(|pending| !pending.manual)
        .and_then(|pending| preconditions::clone_blocker(ctx, &pending));
    // The command in our hint gives the blocker's own hints.
    let blocker = blocker
        .map(|why| format!("; rejoin.policy cannot rebuild it now: {}", why.text()))
        .unwrap_or_default();
    let channel = ctx.channel();
    let stopped = channel.filter(|channel| !channel.sql_running && channel.sql_errno != 0);
    let applier = stopped.map(|channel| format!("the applier stopped with error {}; ", channel.sql_errno));
    let consequence = format!("{}this server cannot be promoted{blocker}", applier.unwrap_or_default());
    let mut text = summary.clone().and(consequence);
    for hint in finding.hints() {
        text = text.with_hint(hint);
    }

    // A requested clone waits for a current comparison.
    let manual = ctx.view.config.rejoin == Policy::Manual && ctx.view.server.rejoin.is_none();
    let due = !manual && source::is_due(ctx, replica, upstream, retry::COMPARE);
    let outcome = if due {
        source::change(ctx, replica, upstream, Reason::Diverged, text)
    } else {
        Outcome::wait(Role::Replica, Reason::Diverged, text)
    };
    errant::report_once(ctx, &mut local.diverged, examined.is_some(), outcome, summary)
}

/// Checks a running replica for transactions that the primary has not published, such as a write between two probes or
/// before an agent restart.
///
/// This precedes enabling semi-sync, since a diverged member cannot vote. The published set may be stale, for example
/// after an operator injects an empty transaction, so we query the primary directly.
pub(super) fn compare(server: Available<'_>, replica: &mut Replica) -> Option<Outcome> {
    let Available {
        ctx, facts, upstream, ..
    } = server;
    // Changing the source includes its own comparison.
    let replicates = !source::needs_change(facts, upstream);
    // A requested clone needs one, but this policy does not change the source for it.
    let is_for_clone = ctx.view.config.rejoin == Policy::Manual && ctx.view.server.rejoin.is_some();
    let extra = topology::unpublished_gtids(ctx).filter(|extra| (replicates || is_for_clone) && !extra.is_empty());
    let Some(extra) = extra else {
        replica.compared = None;
        return None;
    };
    let attempts = ctx.attempts(MysqlKind::Compare);
    let is_current = |known: &Comparison| {
        let attempts = attempts.since(known.asked);
        known.extra == extra && (!attempts.has_returned() || !attempts.is_due(retry::COMPARE))
    };
    let known = replica.compared.take().filter(is_current);
    let asked = replica
        .compared
        .insert(known.unwrap_or(Comparison {
            extra: extra.clone(),
            asked: ctx.now,
        }))
        .asked;
    let primary = upstream.primary;
    let text = format!("checking whether {} also has {extra}", primary.name);
    let compare = MysqlAction::Compare {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
    };
    (!attempts.since(asked).has_returned())
        .then(|| Outcome::wait(Role::Replica, Reason::Replicating, text).mysql(compare))
}
