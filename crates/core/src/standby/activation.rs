//! Decides whether the leader of a standby may take over. The usual claim and promotion then enable writes.

use std::time::Duration;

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
use crate::model::snapshot::Versioned;
use crate::records::topology;

/// Evidence that the leader may take over. It has executed all that the source has committed, or an operator has given
/// up the rest.
pub(crate) struct Takeover<'a> {
    /// The operator's request to this cluster. An offer needs none.
    pub(crate) request: Option<&'a Versioned<SwitchoverRequest>>,
    _approved: Approved,
}

/// Checks a takeover, if the source offers one or an operator asks for it.
pub(crate) fn check<'a>(ctx: &Context<'a>, term: Term<'_>, link: &Link) -> Option<Checked<Takeover<'a>>> {
    let node = ctx.view.snapshot.switchover.present();
    let request = node.filter(|node| node.record.site && node.record.progress == Progress::Requested);
    let approved = match request {
        Some(request) => requested(ctx, term, link, request),
        // The source has given up its writes for good, so this wait is an outage.
        None => {
            let is_caught_up = caught_up(ctx, link, ctx.view.server.remote.offer(link)?);
            let outage = |it: Outcome| Outcome {
                detail: Message::new("no cluster is active").and(it.detail),
                needs_operator: true,
                ..it
            };
            is_caught_up.and_then(|()| approved(ctx, wait)).map_err(outage)
        }
    };
    Some(approved.map(|_approved| Takeover { request, _approved }))
}

/// Checks the result of `hooks.pre_promote`.
fn approved(ctx: &Context<'_>, vetoed: impl FnOnce(Message) -> Outcome) -> Checked<Approved> {
    let me = ctx.me();
    match pre_promote::for_takeover(ctx) {
        PrePromoteState::Approved(approved) => Ok(approved),
        PrePromoteState::Pending => Err(wait("waiting for hooks.pre_promote")),
        PrePromoteState::Refused(why) => {
            let refused = format!("hooks.pre_promote on {me} refused the promotion");
            Err(vetoed(why.clone().context(refused)))
        }
    }
}

fn wait(text: impl Into<Message>) -> Outcome {
    Outcome::wait(
        Role::Replica,
        Reason::SiteSwitchover,
        text.into().context("taking over"),
    )
}

/// Checks a request for a forced promotion, or for the cut-over from an outside server.
fn requested(ctx: &Context<'_>, term: Term<'_>, link: &Link, node: &Versioned<SwitchoverRequest>) -> Checked<Approved> {
    let (request, remote) = (&node.record, &ctx.view.server.remote);
    let refuse = |detail: Message| {
        let outcome = Outcome::wait(
            Role::Replica,
            Reason::SwitchoverRefused,
            detail.clone().context("not taking over"),
        );
        let record = Record::Switchover(SwitchoverRequest {
            progress: Progress::Refused,
            detail,
            ..request.clone()
        });
        outcome
            .write(Purpose::Progress, vec![Op::Set(Path::Switchover, record, node.version)])
            .urgent()
    };
    // The cluster may have been active when the request was made.
    if request.epoch != term.topology.record.epoch || (link.remote.is_cluster() && !request.force) {
        return Err(refuse("the cluster has changed since the request was made".into()));
    }
    // Only a later report counts, because the record of a dead primary lasts until its session expires.
    let (since, reported) = (
        node.first_seen,
        remote.agent.as_ref().map(|agent| agent.first_seen).or(remote.read_at),
    );
    let caught_up = || match remote.head.as_ref().filter(|_| reported > Some(since)) {
        Some(head) if head.writable => Err(refuse(format!("{} is writable", link.remote).into())),
        _ if request.force && !source_must_ask(ctx, link, node) => {
            let seconds = link.grace().as_secs();
            Err(wait(format!(
                "waiting {seconds} s, after which {} enables no writes without asking",
                link.remote
            )))
        }
        _ if request.force => upstream::stopped(ctx, since).map(drop).map_err(|action| {
            let hint = format!(
                "fix that, or discard the relay log with RESET REPLICA ALL on {}",
                ctx.me()
            );
            let has_retried = ctx.attempts(MysqlKind::StartApplier).since(since).has_returned();
            match ctx
                .channel()
                .filter(|channel| has_retried && !channel.sql_error.is_empty())
            {
                Some(channel) => refuse(Message::new(&channel.sql_error).with_hint(hint)),
                None => wait("applying the relay log").mysql(action).exclusive(),
            }
        }),
        Some(head) => report::problem(ctx, link)
            .or_else(|| report::ineligible(ctx))
            .map_or_else(|| caught_up(ctx, link, &head.executed), |why| Err(refuse(why))),
        None => Err(wait(format!("waiting for an answer from {}", link.remote))),
    };
    let checked = approved(ctx, refuse).and_then(|approved| caught_up().map(|()| approved));
    if ctx.now < since + Duration::from_millis(request.timeout_ms) {
        return checked;
    }

    let why = match checked {
        Ok(_) => Message::new("timed out"),
        Err(waiting) => waiting.detail.map_text(|text| format!("timed out {text}")),
    };
    Err(refuse(why))
}

/// Returns whether a source that has had no writable primary since the request can enable no writes without our answer.
/// The wait does not count from the last contact, because the source may have outlived that by any time.
fn source_must_ask(ctx: &Context<'_>, link: &Link, node: &Versioned<SwitchoverRequest>) -> bool {
    let remote = &ctx.view.server.remote;
    let (operation, is_fresh) = (Some(&node.record.operation), remote.read_at > Some(node.first_seen));
    let says_so = |other: &Link| other.challenge.as_ref() == operation || (other.standby && is_fresh);
    let has_said_so = remote.counterpart(link).is_some_and(says_so);
    // The margin is for the drift of the two clocks.
    !link.remote.is_cluster() || has_said_so || ctx.now >= node.first_seen + link.grace() + link.grace() / 20
}

/// Checks that the leader has executed the source's `final_set`, and nothing that the source lacks.
fn caught_up(ctx: &Context<'_>, link: &Link, final_set: &GtidSet) -> Checked<()> {
    let errant = &ctx.view.server.errant;
    if !errant.is_empty() {
        return Err(wait(format!("blocked by {}", describe_errant(errant))));
    }
    if ctx.facts().is_some_and(|facts| facts.executed.contains(final_set)) {
        return Ok(());
    }
    // A change of source needs the executor.
    let action = MysqlAction::WaitApplied {
        set: final_set.clone(),
        limit: WAIT_SLICE,
    };
    let action = upstream::follow(ctx, link)
        .is_none()
        .then_some(action)
        .filter(|_| upstream::is_connected(ctx));
    Err(wait("waiting for the source's last transactions").maybe_mysql(action))
}

/// Makes `next` the topology of the active side.
pub(crate) fn activate(ctx: &Context<'_>, next: &mut Topology, _: &Takeover<'_>) {
    next.link = next
        .link
        .as_ref()
        .map(|link| sides::activated(link, ctx.view.server.remote.counterpart(link)));
    let durability = &mut next.durability;
    if durability.mode == DurabilityMode::Standby {
        let has_enough = durability.is_enough(acknowledging_members(ctx, durability).count());
        durability.mode = DurabilityMode::Lossless;
        durability.degraded = !has_enough && ctx.view.config.degrade.times.is_some();
    }
    // No commit depends on what a member has acknowledged so far.
    durability.incarnations.clear();
    topology::record_incarnations_at_claim(durability, ctx);
}
