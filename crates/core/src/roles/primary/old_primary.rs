//! Fences the previous primary over the network until it is known to be read-only.

use crate::context::Context;
use crate::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::message::Message;
use crate::model::records::Member;
use crate::model::time::Moment;
use crate::model::timers::promotion::REPEATED_FENCE_TIMEOUT;
use crate::plan::Plan;
use crate::retry;

/// Returns the old primary, until its agent or a fence confirms it read-only.
pub(super) fn unfenced<'a>(ctx: &Context<'a>, local: &LocalState) -> Option<(&'a String, &'a Member)> {
    let name = local.unfenced.as_ref()?;
    let confirmed_by_agent = ctx.server_of(name).is_some_and(|server| !server.writable);
    if name == ctx.me() || confirmed_by_agent {
        return None;
    }

    // The old primary's agent could undo a fence from before our promotion ended, so only a later one counts.
    let promoted_at = ctx.actions().writes_enabled_at.unwrap_or(Moment(0));
    let later_fences = ctx.attempts(MysqlKind::FenceRemote).since(promoted_at);
    if later_fences.succeeded_at().is_some() {
        return None;
    }

    ctx.topology()?.record.members.get_key_value(name)
}

/// Repeats the remote fence of an old primary that may still be writable, and reports that.
pub(super) fn retry_fence(ctx: &Context<'_>, local: &mut LocalState, plan: &mut Plan<'_>) {
    let Some((name, member)) = unfenced(ctx, local) else {
        local.unfenced = None;
        return;
    };

    let seconds = retry::REMOTE_FENCE.delay.as_secs();
    let text = format!("the old primary {name} may still be writable, retrying the fence every {seconds} s");
    let hint = "no action is needed if that host is powered off";
    plan.report(Some(Message::new(text).with_hint(hint)));

    if ctx.attempts(MysqlKind::FenceRemote).is_due(retry::REMOTE_FENCE) {
        let acknowledged = false;
        plan.mysql(Some(MysqlAction::fence_remote(
            member,
            REPEATED_FENCE_TIMEOUT,
            acknowledged,
        )));
    }
}
