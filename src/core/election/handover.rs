//! Claims the role without votes after a switchover's handover, as its target or as the old primary.

use super::claim;
use super::state::{Race, WAIT_SLICE};
use crate::core::context::Case;
use crate::core::decision::Outcome;
use crate::core::eligibility::no_ops;
use crate::core::hooks::pre_promote::{self, Permission};
use crate::core::local_state::LocalState;
use crate::core::message::describe_errant;
use crate::model::action::MysqlAction;
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{Progress, Role};

/// Promotes a switchover target without an election, once it has applied the final set.
pub(super) fn accept(case: &Case<'_>, race: &mut Race, cause: Reason) -> Option<Outcome> {
    let topology = case.topology()?;
    let handover = topology.record.handover.as_ref().filter(|handover| handover.to == case.me())?;
    if case.view.server.fenced_by_hand {
        return None; // fenced after the handover began; the old primary reclaims the role
    }
    if pre_promote::held_until(topology, &handover.operation).is_none_or(|until| case.now >= until) || !case.healthy() {
        return None;
    }
    let facts = case.facts()?;
    let now = case.now;
    race.led.get_or_insert(now);
    race.received = handover.final_set.clone();
    // Anything outside the final set is errant, and a promotion would spread it to every member.
    let extra = facts.received().subtract(&handover.final_set).subtract(&no_ops::known(case));
    if !extra.is_empty() {
        let text = format!("switchover: this server cannot be promoted: {}", describe_errant(&extra));
        return Some(Outcome::wait(Role::Replica, Reason::Diverged, text).urgent());
    }
    if !facts.executed.contains(&handover.final_set) {
        let text = "switchover: applying the old primary's last transactions";
        let wait = MysqlAction::WaitApplied { set: handover.final_set.clone(), limit: WAIT_SLICE };
        return Some(Outcome::wait(Role::Replica, Reason::CatchingUp, text).mysql(wait).urgent());
    }
    // The hook has normally run already. An older primary does not wait for it, and reclaims the role on a refusal.
    match pre_promote::of_switch(case, &handover.operation) {
        Permission::Given => {}
        Permission::Awaited => {
            let text = "switchover: waiting for hooks.pre_promote";
            return Some(Outcome::wait(Role::Replica, Reason::Racing, text).urgent());
        }
        Permission::Refused(why) => {
            let text = format!("switchover: hooks.pre_promote refused the promotion: {why}");
            return Some(Outcome::wait(Role::Replica, Reason::HookFailed, text).urgent());
        }
    }
    let outcome = claim::claim_role(case, race, cause, &[])?;
    // Stop the IO thread in parallel with the claim, so that enabling writes need not wait for it.
    let receives = case.facts()?.channel.as_ref().is_some_and(|channel| channel.io != IoThread::No);
    Some(if receives { outcome.mysql(MysqlAction::StopIo) } else { outcome })
}

/// After the deadline, the old primary resumes its role. It claims `master` before it enables writes
/// (`docs/hazards.md#19-abandoned-switchover`).
pub(super) fn reclaim(case: &Case<'_>, race: &mut Race, local: &LocalState) -> Option<Outcome> {
    let topology = case.topology()?;
    let handover = topology.record.handover.as_ref()?;
    let mine = local.switchover.source_of(handover).is_some();
    let request = case.view.ensemble.switchover.record();
    let released = request
        .is_some_and(|request| request.operation == handover.operation && request.progress == Progress::Released);
    if !mine
        || !released
        || !case.healthy()
        || case.view.server.fenced_by_hand
        || !case.facts()?.executed.contains(&handover.final_set)
    {
        return None;
    }
    race.cause = Reason::SwitchoverUndone;
    claim::claim_role(case, race, Reason::SwitchoverUndone, &[])
}
