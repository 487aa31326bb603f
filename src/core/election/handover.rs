//! Claims the role without votes after a switchover's handover, as its target or as the old primary.

use super::claim;
use super::state::{Election, WAIT_SLICE};
use crate::core::context::Context;
use crate::core::decision::Outcome;
use crate::core::eligibility::no_ops;
use crate::core::hooks::pre_promote::{self, PrePromoteState};
use crate::core::local_state::LocalState;
use crate::core::message::describe_errant;
use crate::model::action::MysqlAction;
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{Progress, Role};

/// Promotes a switchover target without an election, once it has applied the final set.
pub(super) fn accept(ctx: &Context<'_>, election: &mut Election, cause: Reason) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let handover = topology.record.handover.as_ref().filter(|handover| handover.to == ctx.me())?;
    if ctx.view.server.manually_fenced {
        return None; // fenced after the handover began; the old primary reclaims the role
    }
    if pre_promote::held_until(topology, &handover.operation).is_none_or(|until| ctx.now >= until) || !ctx.healthy() {
        return None;
    }
    let facts = ctx.facts()?;
    let now = ctx.now;
    election.led.get_or_insert(now);
    election.received = handover.final_set.clone();
    // The old primary still logs maintenance statements. They can be classified once they are applied.
    let (received, writer) = (facts.received(), topology.record.members.get(ctx.last_writer()?)?);
    let beyond = received.subtract(&handover.final_set);
    let late = beyond.of_server(&writer.server_uuid);
    if !late.is_empty() && ctx.channel().is_some_and(|channel| channel.io != IoThread::No) {
        let text = "switchover: the old primary is still logging statements; stopping the IO thread";
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, text).mysql(MysqlAction::StopIo).urgent());
    }
    // Anything else outside the final set is errant, and a promotion would spread it to every member.
    let errant = beyond.subtract(&late.subtract(&facts.executed)).subtract(&no_ops::known(ctx));
    if !errant.is_empty() {
        let text = format!("switchover: this server cannot be promoted: {}", describe_errant(&errant));
        return Some(Outcome::wait(Role::Replica, Reason::Diverged, text).urgent());
    }
    let set = handover.final_set.union(&late);
    if !facts.executed.contains(&set) {
        let text = "switchover: applying the old primary's last transactions";
        let wait = MysqlAction::WaitApplied { set, limit: WAIT_SLICE };
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, text).mysql(wait).urgent());
    }
    // The hook has normally run already. An older primary does not wait for it, and reclaims the role on a refusal.
    match pre_promote::for_switchover(ctx, &handover.operation) {
        PrePromoteState::Approved => {}
        PrePromoteState::Pending => {
            let text = "switchover: waiting for hooks.pre_promote";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        PrePromoteState::Refused(why) => {
            let text = format!("switchover: hooks.pre_promote refused the promotion: {why}");
            return Some(Outcome::wait(Role::Replica, Reason::HookFailed, text).urgent());
        }
    }
    claim::claim_role(ctx, election, cause, &[])
}

/// After the deadline, the old primary resumes its role. It claims `master` before it enables writes
/// (`docs/hazards.md#19-abandoned-switchover`).
pub(super) fn reclaim(ctx: &Context<'_>, election: &mut Election, local: &LocalState) -> Option<Outcome> {
    let topology = ctx.topology()?;
    let handover = topology.record.handover.as_ref()?;
    let is_ours = local.switchover.source_of(handover).is_some();
    let request = ctx.view.snapshot.switchover.record();
    let released = request
        .is_some_and(|request| request.operation == handover.operation && request.progress == Progress::Released);
    if !is_ours
        || !released
        || !ctx.healthy()
        || ctx.view.server.manually_fenced
        || !ctx.facts()?.executed.contains(&handover.final_set)
    {
        return None;
    }
    election.cause = Reason::SwitchoverUndone;
    claim::claim_role(ctx, election, Reason::SwitchoverUndone, &[])
}
