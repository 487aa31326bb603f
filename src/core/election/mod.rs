//! The candidate role: from the loss of the primary to the claim of a new epoch.

mod applier;
mod claim;
mod handover;
mod leader;
mod remote_fence;
pub mod state;
pub(super) mod vacancy;
mod voting;

use crate::core::context::Context;
use crate::core::decision::{Ruling, try_rule};
use crate::core::election::state::Election;
use crate::core::local_state::LocalState;
use crate::core::recovery::restart;
use crate::model::reason::Reason;
use crate::model::rule::Rule;

/// Handles the vacancies in which this member does not vote: a switchover, or a server that is unfit to.
pub(super) fn step_without_vote(
    ctx: &Context<'_>,
    election: &mut Election,
    local: &mut LocalState,
    cause: Reason,
) -> Option<Ruling> {
    try_rule!(Rule::ClearPrimary, vacancy::clear_primary(ctx, cause));
    try_rule!(Rule::AcceptHandover, handover::accept(ctx, election, cause));
    try_rule!(Rule::ReclaimHandover, handover::reclaim(ctx, election, local));
    try_rule!(Rule::StartWithoutPrimary, restart::without_primary(ctx, &mut local.restart));
    try_rule!(Rule::Abstain, voting::abstain(ctx, local));
    None
}

/// Votes, and claims the primary role if this member leads (`docs/protocol.md#election`).
pub(super) fn step(ctx: &Context<'_>, election: &mut Election, local: &LocalState, cause: Reason) -> Option<Ruling> {
    try_rule!(Rule::FencePausedPrimary, remote_fence::paused_primary(ctx, election));
    try_rule!(Rule::FenceBeforeVoting, remote_fence::before_voting(ctx, election, cause));
    try_rule!(Rule::StopIoThread, voting::stop_io_thread(ctx, election, local, cause));
    try_rule!(Rule::Vote, voting::vote(ctx, election, local));
    try_rule!(Rule::AwaitLeader, voting::await_leader(ctx, election, local));
    // From here on, this member is the leader.
    try_rule!(Rule::AwaitQuorum, leader::await_quorum(ctx, election));
    try_rule!(Rule::Yield, leader::yield_if_behind(ctx, election, local));
    try_rule!(Rule::ApplyRelayLog, leader::catch_up(ctx, local));
    try_rule!(Rule::Fetch, leader::fetch(ctx, election));
    try_rule!(Rule::AwaitHook, leader::await_hook(ctx, election, local));
    try_rule!(Rule::Claim, claim::claim_as_leader(ctx, election));
    None
}
