//! Fences the old primary over the network.

use std::time::Duration;

use crate::context::Context;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::records::Member;
use crate::model::results::Failure;
use crate::model::time::Moment;

/// Delay between attempts.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The attempts at a remote fence since a rule first requested it. A busy executor drops actions, so the rule repeats
/// its request until [`Self::has_ended`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RemoteFence {
    /// Attempts that started earlier do not count.
    pub(crate) since: Moment,
}

impl RemoteFence {
    /// Returns the action for one attempt. `acknowledged` means that the member's replicas still acknowledge.
    pub(crate) fn action(member: &Member, limit: Duration, acknowledged: bool) -> MysqlAction {
        let (address, server_uuid) = (member.address.clone(), member.server_uuid.clone());
        MysqlAction::FenceRemote { address, server_uuid, limit, acknowledged }
    }

    /// Returns when the last attempt succeeded, or its failure. `None` if none has returned.
    pub(crate) fn result<'a>(self, ctx: &Context<'a>) -> Option<Result<Moment, &'a Failure>> {
        ctx.attempts(MysqlKind::FenceRemote).since(self.since).result()
    }

    /// Returns whether the next attempt is due.
    pub(crate) fn is_due(ctx: &Context<'_>) -> bool {
        !ctx.attempts(MysqlKind::FenceRemote).returned_within(RETRY_DELAY)
    }

    /// Returns whether an attempt has returned, or `timeout` has passed without one.
    pub(crate) fn has_ended(self, ctx: &Context<'_>, timeout: Duration) -> bool {
        self.result(ctx).is_some() || ctx.now >= self.since + timeout
    }
}
