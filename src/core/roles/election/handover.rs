//! The checks for a claim without votes after a switchover's handover, by its target or by the old primary.

use super::state::{Election, WAIT_SLICE, wait};
use crate::core::context::Context;
use crate::core::decision::Checked;
use crate::core::eligibility::no_ops;
use crate::core::hooks::pre_promote::{self, PrePromoteState};
use crate::core::local_state::LocalState;
use crate::core::message::describe_errant;
use crate::model::action::MysqlAction;
use crate::model::facts::IoThread;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Handover, Progress};

/// Evidence that a handover lets this server claim the role, and that the server has executed its final set.
pub(super) struct FinalSetApplied(GtidSet);

impl FinalSetApplied {
    /// Returns what the server received from the old primary, for the history record. Empty on the old primary.
    pub(super) fn into_received(self) -> GtidSet {
        self.0
    }
}

/// A handover that this server may accept now.
pub(super) struct Offer<'a>(&'a Handover);

/// Returns the handover to this server, until its hold expires. If the server has failed or was fenced since, the old
/// primary reclaims the role.
pub(super) fn offered<'a>(ctx: &Context<'a>) -> Option<Offer<'a>> {
    let topology = ctx.topology()?;
    let handover = topology.record.handover.as_ref().filter(|handover| handover.to == ctx.me())?;
    let is_held = ctx.now < pre_promote::held_until(topology, &handover.operation)?;
    (is_held && ctx.healthy() && !ctx.view.server.manually_fenced).then_some(Offer(handover))
}

/// Makes the target of a switchover apply the final set.
pub(super) fn accept(
    ctx: &Context<'_>,
    election: &mut Election,
    Offer(handover): Offer<'_>,
) -> Checked<FinalSetApplied> {
    election.take_lead(ctx.now);
    let writer = ctx.last_writer().and_then(|name| ctx.topology()?.record.members.get(name));
    let (Some(facts), Some(writer)) = (ctx.facts(), writer) else {
        return Err(wait(Reason::CatchingUp, "switchover: cannot compare this server with the old primary"));
    };
    // The old primary still logs maintenance statements. They can be classified once they are applied.
    let beyond = facts.received().subtract(&handover.final_set);
    let late = beyond.of_server(&writer.server_uuid);
    if !late.is_empty() && ctx.channel().is_some_and(|channel| channel.io != IoThread::No) {
        let text = "switchover: the old primary is still logging statements; stopping the IO thread";
        return Err(wait(Reason::CatchingUp, text).mysql(MysqlAction::StopIo));
    }
    // Anything else outside the final set is errant, and a promotion would spread it to every member.
    let errant = beyond.subtract(&late.subtract(&facts.executed)).subtract(&no_ops::known(ctx));
    if !errant.is_empty() {
        let text = format!("switchover: this server cannot be promoted: {}", describe_errant(&errant));
        return Err(wait(Reason::Diverged, text));
    }
    let set = handover.final_set.union(&late);
    if !facts.executed.contains(&set) {
        let text = "switchover: applying the old primary's last transactions";
        return Err(wait(Reason::CatchingUp, text).mysql(MysqlAction::WaitApplied { set, limit: WAIT_SLICE }));
    }
    // The hook has normally run already. An older primary does not wait for it, and reclaims the role on a refusal.
    match pre_promote::for_switchover(ctx, &handover.operation) {
        PrePromoteState::Approved => Ok(FinalSetApplied(handover.final_set.clone())),
        PrePromoteState::Pending => Err(wait(Reason::Electing, "switchover: waiting for hooks.pre_promote")),
        PrePromoteState::Refused(why) => {
            Err(wait(Reason::HookFailed, format!("switchover: hooks.pre_promote refused the promotion: {why}")))
        }
    }
}

/// Lets the old primary resume its role. It claims `master` before it enables writes
/// (`docs/internals/hazards.md#19-abandoned-switchover`). Until the deadline, the controller keeps it a replica.
pub(super) fn reclaimable(ctx: &Context<'_>, local: &LocalState) -> Option<FinalSetApplied> {
    let handover = ctx.topology()?.record.handover.as_ref()?;
    let is_ours = local.switchover.source_of(handover).is_some();
    let request = ctx.view.snapshot.switchover.record();
    let released = request
        .is_some_and(|request| request.operation == handover.operation && request.progress == Progress::Released);
    let is_eligible = ctx.healthy() && !ctx.view.server.manually_fenced;
    let has_final_set = ctx.facts()?.executed.contains(&handover.final_set);
    (is_ours && released && is_eligible && has_final_set).then(|| FinalSetApplied(GtidSet::new()))
}
