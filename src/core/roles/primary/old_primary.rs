//! Fences the previous primary over the network until it is known to be read-only.

use std::time::Duration;

use crate::core::context::Context;
use crate::core::fencing::remote::RemoteFence;
use crate::core::local_state::LocalState;
use crate::model::action::MysqlAction;
use crate::model::time::Moment;

/// Timeout for remote fences after the promotion. Each attempt occupies the executor, but must allow a dozen cross-zone
/// round trips to a server that just resumed. Retries matter because a suspended VM's clock may have stopped too, so
/// its agent would allow writes for the rest of its lease.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the old primary's name, and a remote fence if one is due, until its agent or a fence confirms it read-only.
pub(super) fn retry_fence(ctx: &Context<'_>, local: &mut LocalState) -> Option<(String, Option<MysqlAction>)> {
    let name = local.unfenced.clone().filter(|name| name != ctx.me())?;
    let confirmed_by_agent = ctx.server_of(&name).is_some_and(|server| !server.writable);
    let member = ctx.topology()?.record.members.get(&name);
    // The promotion's own attempts count too.
    let fence = RemoteFence { since: Moment(0) };
    let (Some(member), false) = (member, confirmed_by_agent || matches!(fence.result(ctx), Some(Ok(_)))) else {
        local.unfenced = None;
        return None;
    };
    Some((name, fence.is_due(ctx).then(|| RemoteFence::action(member, RETRY_TIMEOUT, false))))
}
