//! Decides whether the standby leader may take over. The usual claim and promotion then enable writes.
//!
//! The source is the cluster or external server from which this standby cluster replicates. The standby leader is the
//! local server. When a check does not pass, its `Err` is the outcome to act on instead: a wait or a refusal.

use std::time::Duration;

use super::forced::{self, ForcedPromotion, RelayLog};
use super::upstream::{self, WAIT_SLICE};
use super::{report, sides};
use crate::context::{Context, Term};
use crate::decision::{Checked, Outcome};
use crate::durability::members::acknowledging_members;
use crate::hooks::pre_promote::{self, Approved, PrePromoteState};
use crate::message::describe_errant;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{DurabilityMode, Progress, Role, SwitchoverRequest, Topology};
use crate::model::remote::{RemoteServer, RemoteView};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::records::topology;
use crate::retry;

/// For how long after the request an obstacle refuses a forced promotion. Later, the request stays pending,
/// because a new one would have to wait for the whole grace period again.
const REFUSE_WITHIN: Duration = Duration::from_secs(5);

/// Evidence that the standby leader may take over. It has executed all that the source has committed, or an operator
/// has accepted the loss of the rest.
pub(crate) struct Takeover<'a> {
    /// The operator's request to this cluster. `None` if the source is handing over in a site switchover.
    pub(crate) request: Option<&'a Versioned<SwitchoverRequest>>,
    _approved: Approved,
}

/// Checks whether the standby leader may take over. `None` unless an operator asks for that, or the source offers it.
pub(crate) fn check<'a>(
    ctx: &Context<'a>,
    promotion: &mut Option<ForcedPromotion>,
    term: Term<'_>,
    link: &Link,
) -> Option<Checked<Takeover<'a>>> {
    let node = ctx.view.snapshot.switchover.present();
    let request = node.filter(|node| node.record.site && node.record.progress == Progress::Requested);

    let approved = match request {
        Some(request) => check_request(ctx, promotion, term, link, request),
        None => {
            let final_set = ctx.view.server.remote.offer(link)?;
            check_offer(ctx, link, final_set).map_err(as_outage)
        }
    };
    Some(approved.map(|_approved| Takeover { request, _approved }))
}

/// Checks a takeover that the source has offered in a site switchover. `final_set` is all that it has committed.
fn check_offer(ctx: &Context<'_>, link: &Link, final_set: &GtidSet) -> Checked<Approved> {
    check_caught_up(ctx, link, final_set)?;
    check_hook(ctx, wait)
}

/// Marks a wait as an outage. A source that has made an offer has disabled its writes for good.
fn as_outage(waiting: Outcome) -> Outcome {
    Outcome {
        detail: Message::new("no cluster is active").and(waiting.detail),
        needs_operator: true,
        ..waiting
    }
}

/// Checks an operator's request for a forced promotion, or for the cut-over from an external source. A request that is
/// outdated or has timed out is refused.
fn check_request(
    ctx: &Context<'_>,
    promotion: &mut Option<ForcedPromotion>,
    term: Term<'_>,
    link: &Link,
    request: &Versioned<SwitchoverRequest>,
) -> Checked<Approved> {
    // The cluster may have been active when the request was made.
    let is_for_active_side = link.remote.is_cluster() && !request.record.force;
    if request.record.epoch != term.topology.record.epoch || is_for_active_side {
        return Err(refuse(
            request,
            "the cluster has changed since the request was made".into(),
        ));
    }

    let readiness = if request.record.force {
        check_forced(ctx, ForcedPromotion::track(promotion, request), link, request)
    } else {
        check_cut_over(ctx, link, request)
    };
    let deadline = request.first_seen + Duration::from_millis(request.record.timeout_ms);
    if ctx.now < deadline {
        return readiness;
    }

    let why = match readiness {
        Ok(_) => Message::new("timed out"),
        Err(waiting) => waiting.detail.map_text(|text| format!("timed out {text}")),
    };
    Err(refuse(request, why))
}

/// Checks that the hook approves `request`, and that the source has not been reported writable `since` it was made.
fn check_no_objection(
    ctx: &Context<'_>,
    link: &Link,
    request: &Versioned<SwitchoverRequest>,
    since: Moment,
) -> Checked<Approved> {
    let approved = check_hook(ctx, |why| refuse(request, why))?;

    let source = source_reported_after(&ctx.view.server.remote, since);
    if source.is_some_and(|source| source.writable) {
        return Err(refuse(request, format!("{} is writable", link.remote).into()));
    }
    Ok(approved)
}

/// Checks the cut-over from an external source, which must lose nothing.
fn check_cut_over(ctx: &Context<'_>, link: &Link, request: &Versioned<SwitchoverRequest>) -> Checked<Approved> {
    let approved = check_no_objection(ctx, link, request, request.first_seen)?;

    let Some(source) = source_reported_after(&ctx.view.server.remote, request.first_seen) else {
        return Err(wait(format!("waiting for an answer from {}", link.remote)));
    };
    if let Some(why) = report::problem(ctx, link) {
        return Err(refuse(request, why));
    }
    if let Some(why) = report::ineligible(ctx) {
        return Err(refuse(request, why));
    }
    check_caught_up(ctx, link, &source.executed)?;

    Ok(approved)
}

/// Returns the source server if its state was reported after `moment`. An earlier report proves nothing, because the
/// record of a dead primary lasts until its session expires.
fn source_reported_after(remote: &RemoteView, moment: Moment) -> Option<&RemoteServer> {
    let reported_at = match &remote.agent {
        Some(agent) => agent.first_seen,
        None => remote.read_at?,
    };
    if reported_at <= moment {
        return None;
    }
    remote.head.as_ref()
}

/// Checks a forced promotion: the source's grace period is over, and the standby leader has applied its relay log.
///
/// During the grace period ([`Link::grace`]), the source may enable writes without asking this standby cluster whether
/// it has taken over. The applier works meanwhile. Afterwards we stop the local IO thread, and apply the rest. That
/// wait is `exclusive`: it pauses the upkeep, in which [`upstream::follow`] would start the IO thread again.
fn check_forced(
    ctx: &Context<'_>,
    promotion: &mut ForcedPromotion,
    link: &Link,
    request: &Versioned<SwitchoverRequest>,
) -> Checked<Approved> {
    let since = promotion.since;
    check_copy_is_named(ctx, request)?;
    let approved = check_no_objection(ctx, link, request, since)?;

    let mut to_discard = None;
    let applier_action = match promotion.relay_log(ctx) {
        RelayLog::Applied => None,
        RelayLog::Applying(action) => action,
        RelayLog::Blocked { unapplied, restart, .. } if request.record.discard_unapplied => {
            to_discard = Some(unapplied);
            restart
        }
        RelayLog::Blocked {
            unapplied,
            error,
            restart,
        } => {
            let why = forced::describe_blocked(ctx.me(), &unapplied, error);
            return Err(obstacle(ctx, request, since, why, restart));
        }
    };

    if !source_grace_is_over(ctx, link, &request.record.operation, since) {
        if to_discard.is_some() {
            check_can_save(ctx, request, since, applier_action.clone())?;
        }

        let seconds = link.grace().as_secs();
        let text = format!(
            "waiting {seconds} s, after which {} enables no writes without asking",
            link.remote
        );
        return Err(wait(text).maybe_mysql(applier_action));
    }

    let Err(next_action) = upstream::drain_relay_log(ctx, since) else {
        return Ok(approved);
    };

    // A failure to discard stays reported while the applier has another try.
    let applying = match ctx.attempts(MysqlKind::DiscardRelayLog).since(since).failure() {
        Some(failure) if to_discard.is_some() => wait_for_operator(failure.why.clone()),
        _ => wait("applying the relay log"),
    };
    let outcome = match (next_action, to_discard) {
        (MysqlAction::StopIo, _) => applying.mysql(MysqlAction::StopIo),
        (MysqlAction::StartApplier, Some(unapplied)) => {
            discard(ctx, &request.record.operation, since, unapplied, applier_action)
        }
        (MysqlAction::StartApplier, None) => applying.maybe_mysql(applier_action),
        (wait_applied, _) => applying.mysql(applier_action.unwrap_or(wait_applied)),
    };
    Err(outcome.exclusive())
}

/// Refuses a forced promotion that has only just begun. A later one stays pending, and `next_try` is executed.
fn obstacle(
    ctx: &Context<'_>,
    request: &Versioned<SwitchoverRequest>,
    since: Moment,
    why: Message,
    next_try: Option<MysqlAction>,
) -> Outcome {
    if ctx.now < since + REFUSE_WITHIN {
        return refuse(request, why);
    }
    wait_for_operator(why).maybe_mysql(next_try)
}

/// Checks that the relay log could be saved. Between failed checks, `restart` gives the applier another try.
fn check_can_save(
    ctx: &Context<'_>,
    request: &Versioned<SwitchoverRequest>,
    since: Moment,
    restart: Option<MysqlAction>,
) -> Checked<()> {
    let attempts = ctx.attempts(MysqlKind::CheckRelayLogCopy).since(since);
    let due = attempts
        .is_due(retry::DISCARD_RELAY_LOG)
        .then_some(MysqlAction::CheckRelayLogCopy);

    match attempts.result() {
        None => Err(wait("checking that the relay log can be saved").maybe_mysql(due)),
        Some(Err(failure)) => Err(obstacle(ctx, request, since, failure.why.clone(), due.or(restart))),
        Some(Ok(_)) => Ok(()),
    }
}

/// Saves and discards the unapplied transactions in `set`. After a failure, `restart` gives the applier another try.
fn discard(ctx: &Context<'_>, operation: &str, since: Moment, set: GtidSet, restart: Option<MysqlAction>) -> Outcome {
    let attempts = ctx.attempts(MysqlKind::DiscardRelayLog).since(since);
    let outcome = match attempts.failure() {
        Some(failure) => wait_for_operator(failure.why.clone()),
        None => wait(format!("saving and discarding {}", forced::describe(&set))),
    };
    if !attempts.is_due(retry::DISCARD_RELAY_LOG) {
        return outcome.maybe_mysql(restart);
    }

    let operation = operation.to_owned();
    outcome.mysql(MysqlAction::DiscardRelayLog { operation, set })
}

/// Checks that `request` names the copy of the relay log, if one was made for it. The command prints that.
fn check_copy_is_named(ctx: &Context<'_>, request: &Versioned<SwitchoverRequest>) -> Checked<()> {
    let Some(copy) = &ctx.view.server.saved_relay_log else {
        return Ok(());
    };
    if copy.operation != request.record.operation || request.record.saved.is_some() {
        return Ok(());
    }

    let named = Record::Switchover(SwitchoverRequest {
        saved: Some(copy.description.clone()),
        ..request.record.clone()
    });
    let ops = vec![Op::Set(Path::Switchover, named, request.version)];
    Err(wait("the relay log is saved").write(Purpose::Progress, ops).exclusive())
}

/// Returns whether the source now needs our answer to enable writes, assuming that it has had no writable primary since
/// the request. An external source has no grace period to wait for.
fn source_grace_is_over(ctx: &Context<'_>, link: &Link, operation: &str, since: Moment) -> bool {
    if !link.remote.is_cluster() {
        return true;
    }

    let remote = &ctx.view.server.remote;
    if let Some(other) = remote.counterpart(link) {
        let has_recorded_request = other.challenge.as_deref() == Some(operation);
        let is_standby_too = other.standby && remote.read_at > Some(since);
        if has_recorded_request || is_standby_too {
            return true;
        }
    }

    // The wait counts from the request, because the source may have kept running long after our last contact.
    let clock_drift_margin = link.grace() / 20;
    ctx.now >= since + link.grace() + clock_drift_margin
}

/// Checks that the standby leader has executed the source's `final_set`, and nothing that the source lacks.
fn check_caught_up(ctx: &Context<'_>, link: &Link, final_set: &GtidSet) -> Checked<()> {
    let errant = &ctx.view.server.errant;
    if !errant.is_empty() {
        return Err(wait(format!("blocked by {}", describe_errant(errant))));
    }
    if ctx.facts().is_some_and(|facts| facts.executed.contains(final_set)) {
        return Ok(());
    }

    // Waiting for the applier occupies the MySQL executor, so leave that free if the source may have to be changed.
    let waiting = wait("waiting for the source's last transactions");
    if upstream::follow(ctx, link).is_some() || !upstream::is_connected(ctx) {
        return Err(waiting);
    }

    Err(waiting.mysql(MysqlAction::WaitApplied {
        set: final_set.clone(),
        limit: WAIT_SLICE,
    }))
}

/// Checks the result of `hooks.pre_promote`. If the hook has refused, `on_veto` turns its message into the outcome.
fn check_hook(ctx: &Context<'_>, on_veto: impl FnOnce(Message) -> Outcome) -> Checked<Approved> {
    let me = ctx.me();
    match pre_promote::for_takeover(ctx) {
        PrePromoteState::Approved(approved) => Ok(approved),
        PrePromoteState::Pending => Err(wait("waiting for hooks.pre_promote")),
        PrePromoteState::Refused(why) => {
            let refused = format!("hooks.pre_promote on {me} refused the promotion");
            Err(on_veto(why.clone().context(refused)))
        }
    }
}

/// Returns the outcome of a takeover that has to wait.
fn wait(text: impl Into<Message>) -> Outcome {
    let detail = text.into().context("taking over");
    Outcome::wait(Role::Replica, Reason::SiteSwitchover, detail)
}

/// Returns the outcome of a takeover that stays pending until an operator has removed an obstacle.
fn wait_for_operator(why: Message) -> Outcome {
    Outcome {
        needs_operator: true,
        ..wait(why)
    }
}

/// Returns the outcome that marks `request` as refused in ZooKeeper.
fn refuse(request: &Versioned<SwitchoverRequest>, why: Message) -> Outcome {
    let refused = Record::Switchover(SwitchoverRequest {
        progress: Progress::Refused,
        detail: why.clone(),
        ..request.record.clone()
    });
    let ops = vec![Op::Set(Path::Switchover, refused, request.version)];

    Outcome::wait(Role::Replica, Reason::SwitchoverRefused, why.context("not taking over"))
        .write(Purpose::Progress, ops)
        .urgent()
}

/// Makes `next` the topology of the active side.
pub(crate) fn activate(ctx: &Context<'_>, next: &mut Topology, _: &Takeover<'_>) {
    if let Some(link) = &mut next.link {
        let other = ctx.view.server.remote.counterpart(link);
        *link = sides::activated(link, other);
    }

    // If the source has sent nothing since the reset, our own members would look like copies from before it.
    if let Some(facts) = ctx.facts() {
        next.forgotten
            .take_if(|forgotten| forgotten.before.contains(&facts.executed));
    }

    let durability = &mut next.durability;
    if durability.mode == DurabilityMode::Standby {
        let has_enough = durability.is_enough(acknowledging_members(ctx, durability).count());
        let may_degrade = ctx.view.config.degrade.times.is_some();
        durability.mode = DurabilityMode::Lossless;
        durability.degraded = !has_enough && may_degrade;
    }

    // No commit depends on what a member has acknowledged so far.
    durability.incarnations.clear();
    topology::record_incarnations_at_claim(durability, ctx);
}
