//! Brings a server back as a replica, on request or by `rejoin.policy`.

use std::time::Duration;

use super::available::Available;
use super::state::Replica;
use super::{errors, source};
use crate::context::Context;
use crate::decision::Outcome;
use crate::durability::plugins;
use crate::eligibility::filters;
use crate::local_state::LocalState;
use crate::message::describe_errant;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::IoThread;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rejoin::{Policy, RejoinRequest};
use crate::model::results::Enabling;
use crate::model::time::Moment;
use crate::records::topology;
use crate::recovery::clone;
use crate::recovery::preconditions::{self, PendingClone};
use crate::retry;
use crate::standby::ahead;

/// How long `rejoin` waits for replication to start before it reports failure. MySQL keeps retrying afterwards.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long `rejoin` waits for the transactions from before the last promotion.
const PROOF_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the clone to start or to cancel now.
pub(super) fn due_clone<'a>(server: Available<'a>, local: &LocalState) -> Option<PendingClone<'a>> {
    let ctx = server.ctx;
    let pending = preconditions::pending_clone(ctx)?;
    if stale_request(server).is_some() {
        return Some(pending);
    }
    if preconditions::clone_blocker(ctx, &pending).is_some() || local.may_still_commit(ctx) {
        return None;
    }

    // Let rule `Diverged` report the errant transactions first, once they have been saved if possible.
    let errant = &ctx.view.server.errant;
    let reported = local
        .diverged
        .as_ref()
        .is_some_and(|diverged| diverged.extra == *errant && diverged.reported);
    let is_ready = errant.is_empty() || reported || ctx.is_detached();
    is_ready.then_some(pending)
}

/// Starts a clone, after this server has left the sync set.
pub(super) fn start_clone(server: Available<'_>, local: &mut LocalState, pending: &PendingClone<'_>) -> Outcome {
    let Available {
        ctx, facts, topology, ..
    } = server;
    if let Some(request) = stale_request(server) {
        return cancel(request);
    }

    // A server that has never replicated normally may lack it.
    if facts.no_clone_plugin || ctx.actions().running == Some(MysqlKind::LoadPlugins) {
        let load = plugins::load_for_clone(ctx, &mut local.loading, &local.eligibility.progress);
        return clone::await_plugin(ctx, load);
    }
    if preconditions::may_receive(facts) || ctx.actions().enabling != Enabling::No {
        let text = "preparing to clone: stopping the IO thread and semi-sync";
        return clone::waiting(text).mysql(MysqlAction::StopIo).urgent();
    }
    if !preconditions::published_stopped(ctx) {
        return clone::waiting("preparing to clone: recording that this replica no longer acknowledges").urgent();
    }
    if preconditions::is_relied_on(ctx, topology) {
        return clone::waiting(
            "preparing to clone: waiting to leave the sync set (one session timeout plus two heartbeats)",
        );
    }

    let donor_to_avoid = clone::failed_donor(ctx, local.cloning.as_ref());
    match preconditions::donor(ctx, pending.from, donor_to_avoid) {
        Err(reason) => clone::waiting(reason.context("cannot clone yet")),
        Ok(donor) => clone::start(ctx, &mut local.cloning, &donor, pending.operation, pending.from),
    }
}

/// Returns a request from an earlier epoch. No data has been dropped for it yet.
fn stale_request(server: Available<'_>) -> Option<&RejoinRequest> {
    let request = server.ctx.view.server.rejoin.as_ref()?;
    let is_stale = request.epoch.is_some_and(|epoch| epoch != server.topology.epoch);
    is_stale.then_some(request)
}

fn cancel(request: &RejoinRequest) -> Outcome {
    let detail = Message::new("rejoin cancelled because the primary changed")
        .with_hint("check 'mysql-ha-agent status', then try again");
    clone::finish(&request.operation, Reason::WaitingForRejoin, detail)
}

/// Returns the `rejoin` request without `--clone` to carry out or to cancel now. A clone also ends with such a request.
pub(super) fn due_request<'a>(server: Available<'a>, local: &LocalState) -> Option<&'a RejoinRequest> {
    let request = server.ctx.view.server.rejoin.as_ref()?;
    if request.clone {
        return None;
    }

    let is_fenced = !server.facts.writable() && !local.may_still_commit(server.ctx);
    (is_fenced || stale_request(server).is_some()).then_some(request)
}

/// Starts replication from the primary on request, or reports why not.
pub(super) fn rejoin(
    server: Available<'_>,
    replica: &mut Replica,
    local: &LocalState,
    request: &RejoinRequest,
) -> Outcome {
    let Available { ctx, upstream, .. } = server;
    if stale_request(server).is_some() {
        return cancel(request);
    }

    let asked = *replica.rejoining.get_or_insert(ctx.now);
    if let Some(channel) = server.upstream_channel()
        && let Some(why) = errors::describe_purged(ctx, channel)
    {
        return clone::finish(&request.operation, Reason::Diverged, why);
    }
    if request.data_complete
        && let Some(why) = remaining_filters(server, asked)
    {
        return clone::finish(&request.operation, Reason::Diverged, why);
    }

    let attempts = ctx.attempts(MysqlKind::Replicate).since(asked);
    if attempts.succeeded_at().is_some() {
        if let Some(why) = divergence(server, local) {
            return clone::finish(&request.operation, Reason::Diverged, why);
        }
        if has_rejoined(server, asked) {
            let detail = format!("replicating from {}", upstream.name);
            return clone::finish(&request.operation, Reason::Replicating, detail);
        }
    }

    keep_connecting(server, replica, request, asked)
}

/// Describes the replication filters that contradict a `rejoin --data-complete` which began at `asked`. The next probe
/// would flag them again, while the operator believed the server eligible.
fn remaining_filters(server: Available<'_>, asked: Moment) -> Option<Message> {
    // An earlier reading may predate their removal.
    if server.ctx.facts_at() < Some(asked) {
        return None;
    }

    let filters = server.facts.channel.as_ref()?.filters.join(", ");
    let shared_filters = filters::shared(server.ctx).join(", ");
    if filters.is_empty() || filters == shared_filters {
        return None;
    }

    let hint = format!(
        "remove the filters, then run 'mysql-ha-agent rejoin --data-complete' on {}",
        server.ctx.me()
    );
    Some(Message::new(format!("replication filters are still set ({filters})")).with_hint(hint))
}

/// Describes the errant or skipped transactions that make a `rejoin` fail, if there are any.
fn divergence(server: Available<'_>, local: &LocalState) -> Option<Message> {
    let errant = &server.ctx.view.server.errant;
    if errant.is_empty() {
        return local.eligibility.skips.describe(server.ctx.me());
    }

    let errant = describe_errant(errant);
    let name = &server.upstream.primary.name;
    let hint = format!(
        "run 'mysql-ha-agent rejoin --clone' on {}, which erases and rebuilds that server",
        server.ctx.me()
    );
    Some(Message::new(format!("this server stays read-only: {errant} not on {name}")).with_hint(hint))
}

/// Returns whether the `rejoin` that began at `asked` can report success.
fn has_rejoined(server: Available<'_>, asked: Moment) -> bool {
    let is_running = server
        .upstream_channel()
        .is_some_and(|channel| channel.io == IoThread::Yes && channel.sql_running);

    // Running threads do not show whether they skip transactions, so wait for the floor to arrive. A long download is
    // not awaited.
    let has_floor = server.facts.received().contains(&server.topology.durability.floor);
    let has_waited_enough = server.ctx.now.since(asked) > PROOF_TIMEOUT;
    is_running && (has_floor || has_waited_enough)
}

/// Keeps changing the source for a `rejoin` that began at `asked`, and reports failure after [`CONNECT_TIMEOUT`].
fn keep_connecting(server: Available<'_>, replica: &mut Replica, request: &RejoinRequest, asked: Moment) -> Outcome {
    let Available { ctx, upstream, .. } = server;
    let attempts = ctx.attempts(MysqlKind::Replicate).since(asked);
    let error = match attempts.result() {
        Some(Err(failure)) => Some(failure.why.clone()),
        Some(Ok(_)) => server
            .upstream_channel()
            .and_then(|channel| errors::describe(ctx, channel, upstream)),
        // Thread errors from before the change refer to the previous source.
        None => None,
    };

    // A member that waits for the standby's source may never make an attempt.
    let delay = ahead::await_source(ctx, upstream.address).map(|wait| wait.detail);
    if (attempts.has_returned() || delay.is_some()) && ctx.now.since(asked) > CONNECT_TIMEOUT {
        let why = delay
            .or(error)
            .unwrap_or_else(|| "replication is not running, and MySQL reports no error".into());
        let seconds = CONNECT_TIMEOUT.as_secs();
        let detail = why.context(format!("not replicating from {} after {seconds} s", upstream.name));
        return clone::finish(&request.operation, Reason::ReplicationBroken, detail);
    }

    let step = format!("changing the replication source to {}", upstream.name);
    let text = match error {
        Some(why) => why.context(step),
        None => Message::new(step),
    };
    if attempts.has_returned() && !source::is_due(ctx, replica, upstream, retry::CHANGE_SOURCE) {
        return Outcome::wait(Role::Replica, Reason::Repointing, text);
    }

    source::change(ctx, replica, upstream, Reason::Repointing, text)
}

/// Returns whether a returning server waits for `rejoin`, under `rejoin.policy: manual`. Running replicas, and the old
/// primary after a switchover, still change their source automatically.
pub(super) fn needs_request(server: Available<'_>, replica: &Replica, local: &LocalState) -> bool {
    let Available { ctx, facts, .. } = server;
    if ctx.view.config.rejoin != Policy::Manual {
        return false;
    }
    if !source::needs_change(facts, server.upstream) || local.may_still_commit(ctx) {
        return false;
    }

    let has_replicated = replica
        .source_change
        .as_ref()
        .is_some_and(|change| change.ran && change.incarnation == facts.incarnation);
    let has_running_thread = facts
        .channel
        .as_ref()
        .is_some_and(|channel| channel.io != IoThread::No || channel.sql_running);
    let has_switched_over =
        ctx.view.server.fence.completed() == Some(Reason::Switchover) || local.switchover.active.is_some();

    !has_replicated && !has_running_thread && !has_switched_over
}

pub(super) fn await_request(ctx: &Context<'_>) -> Outcome {
    let hint = format!("run 'mysql-ha-agent rejoin' on {}", ctx.me());
    let text = Message::new("replication is stopped and rejoin.policy is manual").with_hint(hint);
    Outcome::wait(Role::Replica, Reason::WaitingForRejoin, text)
}

/// Returns whether this server must join the cluster before the agent changes its replication.
pub(super) fn is_non_member(ctx: &Context<'_>) -> bool {
    if ctx.member().is_some() {
        return false;
    }
    let Some(clone) = preconditions::pending_clone(ctx) else {
        return true;
    };

    // A clone waits until errant transactions have been saved and reported, so the server must reach the later phases
    // that do this. An automatic clone also relies on those phases to find such transactions.
    let has_errant = !ctx.view.server.errant.is_empty();
    let needs_comparison = !clone.manual && topology::unpublished_gtids(ctx).is_some_and(|extra| !extra.is_empty());
    !has_errant && !needs_comparison
}

/// Reports how a server that is not a member can join.
pub(super) fn report_non_member(server: Available<'_>) -> Outcome {
    let Available { ctx, upstream, .. } = server;
    let problem = if server.topology.members.contains_key(ctx.me()) {
        "this server's server_uuid has changed (new data directory or lost auto.cnf)"
    } else {
        "this server is not a cluster member"
    };

    let text = if server.is_receiving() {
        let role = if upstream.is_direct() {
            "its source"
        } else {
            "the primary"
        };
        Message::new(problem).and(format!("waiting for {role} {} to add it", upstream.primary.name))
    } else {
        Message::new(problem).with_hint(format!(
            "run 'mysql-ha-agent rejoin' on {} to replicate from {} ({}), or 'rejoin --clone' \
             if data is missing; a host that 'init' has not set up yet needs 'init --join FILE --clone'",
            ctx.me(),
            upstream.name,
            upstream.address
        ))
    };
    Outcome::wait(Role::Replica, Reason::NotMember, text)
}
