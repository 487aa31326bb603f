//! Fences the previous primary over the network until it is known to be read-only.

use std::time::Duration;

use crate::core::context::Context;
use crate::core::local_state::LocalState;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::Member;
use crate::model::time::Moment;

/// Retry interval and timeout (`RETRY_TIMEOUT`) for remote fences after the promotion. Each attempt occupies the
/// executor, but must allow a dozen cross-zone round trips to a server that just resumed. Retries matter because a
/// suspended VM's clock may have stopped too, so its agent would allow writes for the rest of its lease.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn fence_action(old: &Member, limit: Duration) -> MysqlAction {
    MysqlAction::FenceRemote {
        address: old.address.clone(),
        server_uuid: old.server_uuid.clone(),
        limit,
        acknowledged: false,
    }
}

/// Returns whether the last remote fence since `asked` succeeded, or `None` if there is no result.
pub(super) fn fence_result(ctx: &Context<'_>, asked: Moment) -> Option<bool> {
    ctx.view.server.result_of(MysqlKind::FenceRemote, asked).map(|result| result.is_ok())
}

/// Returns the old primary's name, and a remote fence if one is due, until its agent or a fence confirms it read-only.
pub(super) fn retry_fence(ctx: &Context<'_>, local: &mut LocalState) -> Option<(String, Option<MysqlAction>)> {
    let name = local.unfenced.clone().filter(|name| name != ctx.me())?;
    let confirmed_by_agent = ctx.server_of(&name).is_some_and(|server| !server.writable);
    let member = ctx.topology()?.record.members.get(&name);
    let (Some(member), false) = (member, confirmed_by_agent || fence_result(ctx, Moment(0)) == Some(true)) else {
        local.unfenced = None;
        return None;
    };
    let last = ctx.view.server.failure_of(MysqlKind::FenceRemote);
    let due = last.is_none_or(|failure| ctx.now.since(failure.at) >= RETRY_DELAY);
    Some((name, due.then(|| fence_action(member, RETRY_TIMEOUT))))
}
