//! The candidate role: from the loss of the primary to the claim of a new epoch.
//!
//! The two step functions list the rules in order. Every step repeats all checks, because votes come and go. Each check
//! returns evidence that a later one takes, so an order that skips a check does not compile.

mod applier;
mod claim;
mod handover;
mod leader;
mod remote_fence;
pub mod state;
pub(crate) mod takeover;
pub(crate) mod vacancy;
mod voting;
mod yielding;

use self::state::{Candidate, Election};
use crate::core::context::Context;
use crate::core::decision::{Ruling, require, try_rule};
use crate::core::local_state::LocalState;
use crate::core::quorum;
use crate::core::recovery::restart;
use crate::model::reason::Reason;
use crate::model::rule::Rule;

/// Handles the vacancies in which this member does not vote: a switchover, or a server that is unfit to.
pub(crate) fn step_without_vote(
    ctx: &Context<'_>,
    election: &mut Election,
    local: &mut LocalState,
    cause: Reason,
) -> Option<Ruling> {
    try_rule!(Rule::ClearPrimary, vacancy::clear_primary(ctx, cause));
    if let Some(offer) = handover::offered(ctx) {
        let applied = require!(Rule::AcceptHandover, handover::accept(ctx, election, offer));
        return Some(claim::after_handover(ctx, election, cause, applied).by(Rule::AcceptHandover));
    }
    if let Some(applied) = handover::reclaimable(ctx, local) {
        election.cause = Reason::SwitchoverUndone;
        return Some(claim::after_handover(ctx, election, Reason::SwitchoverUndone, applied).by(Rule::ReclaimHandover));
    }
    try_rule!(Rule::StartWithoutPrimary, restart::without_primary(ctx, &mut local.restart));
    try_rule!(Rule::Abstain, voting::abstain(ctx, local));
    None
}

/// Votes, and claims the primary role if this member leads (`docs/internals/protocol.md#election`). `None`, which makes
/// the controller wait, if `topology` or the local server has not been read.
pub(crate) fn step(ctx: &Context<'_>, election: &mut Election, local: &LocalState, cause: Reason) -> Option<Ruling> {
    let (votes, topology) = quorum::current_votes(ctx)?;
    let candidate = Candidate { ctx, local, facts: ctx.facts()?, topology, votes: &votes };

    let pause = require!(Rule::FencePausedPrimary, remote_fence::paused_primary(candidate, election));
    try_rule!(Rule::FenceBeforeVoting, remote_fence::before_voting(ctx, election, cause));
    let stopped = require!(Rule::StopIoThread, voting::stop_io_thread(candidate, election, cause));
    let voted = require!(Rule::Vote, voting::vote(candidate, election, stopped));
    let leads = require!(Rule::AwaitLeader, voting::await_leader(candidate, election, voted));

    let mandate = require!(Rule::AwaitQuorum, leader::await_quorum(candidate, election, leads));
    try_rule!(Rule::Yield, yielding::if_behind(candidate, election));
    let applied = require!(Rule::ApplyRelayLog, leader::apply_relay_log(candidate));
    let caught_up = require!(Rule::Fetch, leader::fetch(candidate, election, applied));
    let approved = require!(Rule::AwaitHook, leader::await_hook(candidate, election));

    Some(claim::as_leader(ctx, election, pause, mandate, caught_up, approved).by(Rule::Claim))
}
