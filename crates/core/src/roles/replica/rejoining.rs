//! Brings a server back as a replica, on request or by `rejoin.policy`.

use std::time::Duration;

use super::available::Available;
use super::cascade::Upstream;
use super::state::Replica;
use super::{errors, source};
use crate::context::Context;
use crate::decision::Outcome;
use crate::eligibility::filters;
use crate::local_state::LocalState;
use crate::message::describe_errant;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::{Channel, IoThread};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::Role;
use crate::model::rejoin::{Policy, RejoinRequest};
use crate::model::results::Enabling;
use crate::records::topology;
use crate::recovery::clone;
use crate::recovery::preconditions::{self, PendingClone};
use crate::retry;

/// How long `rejoin` waits for replication to start before it reports failure. MySQL keeps retrying afterwards.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long `rejoin` waits for the transactions from before the last promotion.
const PROOF_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the clone to start or to cancel now.
pub(super) fn due_clone<'a>(server: Available<'a>, local: &LocalState) -> Option<PendingClone<'a>> {
    let ctx = server.ctx;
    let pending = preconditions::pending_clone(ctx)?;
    // Let rule `Diverged` report the errant transactions first, once they have been saved if possible.
    let errant = &ctx.view.server.errant;
    let reported = local
        .diverged
        .as_ref()
        .is_some_and(|diverged| diverged.extra == *errant && diverged.reported);
    let is_ready = preconditions::clone_blocker(ctx, &pending).is_none()
        && !local.may_still_commit(ctx)
        && (errant.is_empty() || reported || ctx.is_detached());
    (is_ready || stale_request(server).is_some()).then_some(pending)
}

/// Starts a clone, after this server has left the sync set.
pub(super) fn start_clone(server: Available<'_>, local: &mut LocalState, pending: &PendingClone<'_>) -> Outcome {
    let Available {
        ctx, facts, topology, ..
    } = server;
    if let Some(request) = stale_request(server) {
        return cancel(request);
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
    match preconditions::donor(ctx, pending.from, clone::failed_donor(ctx, local.cloning.as_ref())) {
        Err(reason) => clone::waiting(reason.context("cannot clone yet")),
        Ok(donor) => clone::start(ctx, &mut local.cloning, &donor, pending.operation, pending.from),
    }
}

/// Returns a request from an earlier epoch. No data has been dropped for it yet.
fn stale_request(server: Available<'_>) -> Option<&RejoinRequest> {
    let request = server.ctx.view.server.rejoin.as_ref()?;
    request
        .epoch
        .is_some_and(|epoch| epoch != server.topology.epoch)
        .then_some(request)
}

fn cancel(request: &RejoinRequest) -> Outcome {
    let detail = Message::new("rejoin cancelled because the primary changed")
        .with_hint("check 'mysql-ha-agent status', then try again");
    clone::finish(&request.operation, Reason::WaitingForRejoin, detail)
}

/// Returns the plain `rejoin` to carry out or to cancel now. The last step of a clone is one too.
pub(super) fn due_request<'a>(server: Available<'a>, local: &LocalState) -> Option<&'a RejoinRequest> {
    let request = server
        .ctx
        .view
        .server
        .rejoin
        .as_ref()
        .filter(|request| !request.clone)?;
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
    let Available {
        ctx,
        facts,
        topology,
        upstream,
    } = server;
    if stale_request(server).is_some() {
        return cancel(request);
    }
    let asked = *replica.rejoining.get_or_insert(ctx.now);
    let errant = &ctx.view.server.errant;
    let channel = facts
        .channel
        .as_ref()
        .filter(|channel| channel.source == upstream.address);
    let end = |reason: Reason, detail: Message| clone::finish(&request.operation, reason, detail);
    if let Some(why) = channel.and_then(errors::describe_purged) {
        return end(Reason::Diverged, why);
    }
    // The next probe would flag the filters again, while the operator believed the server eligible.
    let filters = facts
        .channel
        .as_ref()
        .map(|channel| channel.filters.join(", "))
        .filter(|filters| !filters.is_empty());
    let shared = filters::shared(ctx).join(", ");
    if let Some(filters) = filters.filter(|filters| request.data_complete && *filters != shared)
        // An earlier reading may predate their removal.
        && ctx.facts_at() >= Some(asked)
    {
        let hint = "remove the filters, then run 'mysql-ha-agent rejoin --data-complete'";
        return end(
            Reason::Diverged,
            Message::new(format!("replication filters are still set ({filters})")).with_hint(hint),
        );
    }
    let result = ctx.attempts(MysqlKind::Replicate).since(asked).result();
    if let Some(Ok(_)) = result {
        if !errant.is_empty() {
            let (errant, name) = (describe_errant(errant), &upstream.primary.name);
            let hint = "run 'mysql-ha-agent rejoin --clone' to discard this server's data and rebuild it";
            return end(
                Reason::Diverged,
                Message::new(format!("this server stays read-only: {errant} not on {name}")).with_hint(hint),
            );
        }
        if let Some(why) = local.eligibility.skipped_transactions() {
            return end(Reason::Diverged, why);
        }
        // Running threads do not show whether they skip transactions. A long download is not awaited.
        let is_proven = facts.received().contains(&topology.durability.floor) || ctx.now.since(asked) > PROOF_TIMEOUT;
        if is_proven && channel.is_some_and(|channel| channel.io == IoThread::Yes && channel.sql_running) {
            return end(
                Reason::Replicating,
                format!("replicating from {}", upstream.name).into(),
            );
        }
    }
    // Thread errors from before the change refer to the previous source.
    let error = match result {
        Some(Err(failure)) => Some(failure.why.clone()),
        Some(Ok(_)) => channel.and_then(|channel| errors::describe(channel, upstream)),
        None => None,
    };
    if result.is_some() && ctx.now.since(asked) > CONNECT_TIMEOUT {
        let why = error.unwrap_or_else(|| "replication is not running, and MySQL reports no error".into());
        let seconds = CONNECT_TIMEOUT.as_secs();
        let detail = why.context(format!("not replicating from {} after {seconds} s", upstream.name));
        return end(Reason::ReplicationBroken, detail);
    }

    let step = format!("changing the replication source to {}", upstream.name);
    let text = match error {
        Some(why) => why.context(step),
        None => Message::new(step),
    };
    let due = result.is_none() || source::is_due(ctx, replica, upstream, retry::CHANGE_SOURCE);
    match due {
        true => source::change(ctx, replica, upstream, Reason::Repointing, text),
        false => Outcome::wait(Role::Replica, Reason::Repointing, text),
    }
}

/// Returns whether a returning server waits for `rejoin`, under `rejoin.policy: manual`. Running replicas, and the old
/// primary after a switchover, still change their source automatically.
pub(super) fn needs_request(server: Available<'_>, replica: &Replica, local: &LocalState) -> bool {
    let Available {
        ctx, facts, upstream, ..
    } = server;
    if ctx.view.config.rejoin != Policy::Manual || !source::needs_change(facts, upstream) || local.may_still_commit(ctx)
    {
        return false;
    }
    let ran = replica
        .source_change
        .as_ref()
        .is_some_and(|attempt| attempt.ran && attempt.incarnation == facts.incarnation);
    let running = facts
        .channel
        .as_ref()
        .is_some_and(|channel| channel.io != IoThread::No || channel.sql_running);
    let switched = ctx.view.server.fence.completed() == Some(Reason::Switchover) || local.switchover.active.is_some();
    !(ran || running || switched)
}

pub(super) fn await_request(upstream: &Upstream<'_>) -> Outcome {
    let hint = format!("run 'mysql-ha-agent rejoin' to replicate from {}", upstream.name);
    let text = Message::new("replication is stopped and rejoin.policy is manual").with_hint(hint);
    Outcome::wait(Role::Replica, Reason::WaitingForRejoin, text)
}

/// Returns whether this server must join the cluster before the agent changes its replication.
pub(super) fn is_non_member(ctx: &Context<'_>) -> bool {
    // A clone waits for the later phases to save and report errant transactions. One by policy also has them found.
    let has_extra = || topology::unpublished_gtids(ctx).is_some_and(|extra| !extra.is_empty());
    let awaits_report = |clone: PendingClone<'_>| !ctx.view.server.errant.is_empty() || (!clone.manual && has_extra());
    ctx.member().is_none() && !preconditions::pending_clone(ctx).is_some_and(awaits_report)
}

/// Reports how a server that is not a member can join.
pub(super) fn report_non_member(server: Available<'_>) -> Outcome {
    let Available {
        ctx,
        facts,
        topology,
        upstream,
    } = server;
    let receives = |channel: &Channel| channel.source == upstream.address && channel.io != IoThread::No;
    let recorded = topology.members.contains_key(ctx.me());
    let problem = match recorded {
        true => "this server's server_uuid has changed (new data directory or lost auto.cnf)",
        false => "this server is not a cluster member",
    };
    let text = if facts.channel.as_ref().is_some_and(receives) {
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
