//! Makes a standby the active cluster. Its leader begins a new epoch, and the usual promotion enables writes.

use std::time::Duration;

use super::upstream::{self, WAIT_SLICE};
use super::{report, sides};
use crate::context::{Context, Term};
use crate::decision::{Checked, Outcome};
use crate::durability::members::acknowledging_members;
use crate::message::describe_errant;
use crate::model::action::{MysqlAction, MysqlKind, Op, Path, Purpose, Record};
use crate::model::gtid::GtidSet;
use crate::model::link::Link;
use crate::model::reason::Reason;
use crate::model::records::{DurabilityMode, Progress, Role, SwitchoverRequest};
use crate::model::snapshot::Versioned;
use crate::records::ownership::{own_lease, own_master, write_lease};
use crate::records::topology;

/// A primary whose report is younger than this still runs.
const ALIVE: Duration = Duration::from_millis(1500);

/// What entitles the leader to take over.
enum Mandate {
    /// The source accepts no more writes, and the leader has executed all of them.
    CaughtUp,
    /// An operator has given up what the leader has not received.
    Forced,
}

/// Takes over if the source offers that, or an operator asks for it.
pub(crate) fn step(ctx: &Context<'_>, term: Term<'_>, link: &Link) -> Option<Outcome> {
    let node = ctx.view.snapshot.switchover.present();
    let request = node.filter(|node| node.record.site && node.record.progress == Progress::Requested);
    let offer = ctx.view.server.remote.counterpart(link).and_then(|other| link.offer(other));
    let mandate = match (request, offer) {
        (Some(request), _) => requested(ctx, term, link, request),
        (None, Some(final_set)) => caught_up(ctx, link, final_set),
        (None, None) => return None,
    };
    Some(match mandate {
        Ok(mandate) => claim(ctx, term, link, &mandate, request).unwrap_or_else(|| wait("waiting for the lease")),
        Err(outcome) => outcome,
    })
}

fn wait(text: &str) -> Outcome {
    Outcome::wait(Role::Replica, Reason::SiteSwitchover, format!("taking over: {text}"))
}

/// Checks a request for a forced promotion, or for the cut-over from an outside server.
fn requested(ctx: &Context<'_>, term: Term<'_>, link: &Link, node: &Versioned<SwitchoverRequest>) -> Checked<Mandate> {
    let (request, remote) = (&node.record, &ctx.view.server.remote);
    let refuse = |detail: String| {
        let outcome = Outcome::wait(Role::Replica, Reason::SwitchoverRefused, format!("not taking over: {detail}"));
        let record = Record::Switchover(SwitchoverRequest { progress: Progress::Refused, detail, ..request.clone() });
        outcome.write(Purpose::Progress, vec![Op::Set(Path::Switchover, record, node.version)]).urgent()
    };
    // The cluster may have been active when the request was made.
    if request.epoch != term.topology.record.epoch || (link.remote.is_cluster() && !request.force) {
        return Err(refuse("the cluster has changed since the request was made".to_owned()));
    }
    // The record of a dead primary lasts until its session expires.
    let is_alive = remote.report.as_ref().is_some_and(|(_, seen)| ctx.now.since(*seen) < ALIVE);
    if is_alive && remote.head.as_ref().is_some_and(|head| head.writable) {
        return Err(refuse(format!(
            "{} was writable a moment ago; hint: if it has just failed, try again",
            link.remote
        )));
    }
    let mandate = match remote.head.as_ref().filter(|_| remote.read_at > Some(node.first_seen)) {
        Some(head) if head.writable && !link.remote.is_cluster() => Err(refuse(format!("{} is writable", link.remote))),
        _ if request.force => upstream::stopped(ctx, node.first_seen).map(|_| Mandate::Forced).map_err(|action| {
            let error = ctx.channel().map(|channel| channel.sql_error.as_str()).filter(|error| !error.is_empty());
            match error {
                Some(error) if ctx.attempts(MysqlKind::StartApplier).since(node.first_seen).has_returned() => refuse(
                    format!("{error}; hint: fix that, or discard the relay log with RESET REPLICA ALL on {}", ctx.me()),
                ),
                _ => wait("applying the relay log").mysql(action).exclusive(),
            }
        }),
        Some(head) => report::problem(ctx, link)
            .or_else(|| report::ineligible(ctx))
            .map_or_else(|| caught_up(ctx, link, &head.executed), |why| Err(refuse(why))),
        None => Err(wait(&format!("waiting for an answer from {}", link.remote))),
    };
    let is_late = ctx.now >= node.first_seen + Duration::from_millis(request.timeout_ms);
    match mandate {
        _ if is_late => {
            Err(refuse(mandate.err().map_or("timed out".to_owned(), |it| format!("timed out {}", it.detail))))
        }
        mandate => mandate,
    }
}

/// Checks that the leader has executed the source's `final_set`, and nothing that the source lacks.
fn caught_up(ctx: &Context<'_>, link: &Link, final_set: &GtidSet) -> Checked<Mandate> {
    let errant = &ctx.view.server.errant;
    if !errant.is_empty() {
        return Err(wait(&format!("blocked by {}", describe_errant(errant))));
    }
    if ctx.facts().is_some_and(|facts| facts.executed.contains(final_set)) {
        return Ok(Mandate::CaughtUp);
    }
    // A change of source needs the executor.
    let action = MysqlAction::WaitApplied { set: final_set.clone(), limit: WAIT_SLICE };
    let action = upstream::follow(ctx, link).is_none().then_some(action).filter(|_| upstream::is_connected(ctx));
    Err(wait("waiting for the source's last transactions").maybe_mysql(action))
}

/// Builds the transaction that begins the first writable epoch. It also answers `request`, which can therefore only be
/// withdrawn before.
fn claim(
    ctx: &Context<'_>,
    Term { topology, .. }: Term<'_>,
    link: &Link,
    mandate: &Mandate,
    request: Option<&Versioned<SwitchoverRequest>>,
) -> Option<Outcome> {
    let master = ctx.own_master().filter(|_| ctx.leased() && ctx.healthy())?;
    let cause = match mandate {
        Mandate::CaughtUp => Reason::SiteSwitchover,
        Mandate::Forced => Reason::Forced,
    };
    // No commit depends on what a member has acknowledged so far.
    let mut before = topology.record.clone();
    before.durability.incarnations.clear();
    let mut next = topology::claimed(&before, ctx, cause);
    let (epoch, durability) = (next.epoch, &before.durability);
    next.link = Some(sides::activated(link, ctx.view.server.remote.counterpart(link)));
    next.forced = next.forced.max(matches!(mandate, Mandate::Forced).then_some(epoch));
    if durability.has_sync_set() {
        next.durability.mode = DurabilityMode::Lossless;
    }
    next.durability.degraded = durability.has_sync_set()
        && ctx.view.config.degrade.times.is_some()
        && !durability.is_enough(acknowledging_members(ctx, durability).count());
    let mut ops = vec![
        Op::set_topology(next, topology.version),
        Op::Delete(Path::Master, master.version),
        Op::Create(Path::Master, Record::Master(own_master(ctx, epoch)?)),
        write_lease(ctx, own_lease(ctx, epoch, true)?),
    ];
    ops.extend(request.map(|node| {
        let released = SwitchoverRequest { progress: Progress::Released, ..node.record.clone() };
        Op::Set(Path::Switchover, Record::Switchover(released), node.version)
    }));
    let text = format!("taking over from {} in epoch {epoch}", link.remote);
    Some(Outcome::wait(Role::Replica, cause, text).write(Purpose::Claim, ops).exclusive())
}
