//! Replaces a standby's data. One member, the *seed*, clones the source and becomes the standby leader. The others
//! then clone the seed ([`crate::recovery::preconditions::pending_clone`]).

use crate::context::Context;
use crate::decision::Outcome;
use crate::model::action::{MysqlAction, Op, Purpose};
use crate::model::facts::ServerFacts;
use crate::model::reason::Reason;
use crate::model::records::{MemberState, Role, Topology};
use crate::quorum;
use crate::records::topology::{new_member, update_member};
use crate::recovery::clone::{self, Attempt};
use crate::recovery::preconditions;

/// Returns what a member does until the seed has the source's data. `None` unless a seed is named.
pub(crate) fn step(ctx: &Context<'_>, attempt: &mut Option<Attempt>) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let link = ctx.standby()?;
    let seed = link.seed.as_ref()?;
    let facts = match ctx.facts() {
        Some(facts) if ctx.healthy() => facts,
        _ => return Some(clone::waiting("waiting for the local MySQL server to respond")),
    };

    let preparing = |text| clone::waiting(format!("preparing to clone: {text}"));
    if let Some(outcome) = take_out_of_service(ctx, facts, preparing) {
        return Some(outcome);
    }
    if seed != ctx.me() {
        return Some(clone::waiting(format!("waiting for {seed} to clone {}", link.remote)));
    }

    // A clone ends with a rejoin request. That request can finish before `topology` shows it, and the server may have
    // kept its UUID, so any of these three signs means that the data has been cloned.
    let server = &ctx.view.server;
    let operation = format!("standby-{}-{}", topology.created, topology.record.epoch);
    let result = server.rejoined.as_ref().filter(|result| result.operation == operation);
    let is_rejoining = server
        .rejoin
        .as_ref()
        .is_some_and(|request| request.operation == operation);
    let has_rejoined = result.is_some_and(|result| result.done);
    let has_new_uuid = !link.discarded.contains(&facts.server_uuid);
    if is_rejoining || has_rejoined || has_new_uuid {
        let next = after_clone(ctx, &topology.record, facts);
        let outcome = clone::finish(&operation, Reason::Replicating, format!("cloned {}", link.remote));
        return Some(outcome.write(Purpose::Members, vec![Op::set_topology(next, topology.version)]));
    }

    if let Some(failed) = result {
        let hint = "fix the cause, and run 'mysql-ha-agent standby follow' again";
        let text = failed.detail.clone().with_hint(hint);
        return Some(Outcome::wait(Role::Replica, Reason::WaitingForRejoin, text));
    }

    let failed_donor = clone::failed_donor(ctx, attempt.as_ref());
    match preconditions::donor(ctx, None, failed_donor) {
        Ok(donor) => Some(clone::start(ctx, attempt, &donor, &operation, None)),
        Err(why) => Some(clone::waiting(why.context("cannot clone yet"))),
    }
}

/// Returns the next step in taking the local server out of service, or `None` once it is ready. `preparing` describes
/// a step.
pub(super) fn take_out_of_service(
    ctx: &Context<'_>,
    facts: &ServerFacts,
    preparing: fn(&'static str) -> Outcome,
) -> Option<Outcome> {
    if let Some(ops) = quorum::withdraw_ops(ctx) {
        return Some(preparing("withdrawing this server's vote").write(Purpose::Withdraw, ops));
    }
    if !facts.super_read_only || ctx.own_master().is_some() {
        return Some(preparing("waiting until this server is read-only and has no role"));
    }
    if preconditions::may_receive(facts) {
        return Some(preparing("stopping the IO thread").mysql(MysqlAction::StopIo));
    }
    None
}

/// Returns `topology` after the local server has cloned the source. It is a member again, and counts as the last
/// writer.
fn after_clone(ctx: &Context<'_>, topology: &Topology, facts: &ServerFacts) -> Topology {
    let mut next = topology.clone();
    let member = new_member(&ctx.view.config.address, &facts.server_uuid, MemberState::Na);
    update_member(&mut next.members, ctx.me(), member);
    next.detached.remove(&facts.server_uuid);

    next.last_writer = Some(ctx.me().to_owned());
    next.durability.floor = facts.executed.clone();
    if let Some(link) = &mut next.link {
        link.seed = None;
    }
    next
}
