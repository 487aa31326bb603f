//! Decides whether a server that does not become read-only is contained or killed
//! (`docs/internals/protocol.md#containment`).
//!
//! A commit that waits for an acknowledgement or for the disk blocks `super_read_only`, but is harmless once its client
//! is disconnected. Such a server is not read-only: it cannot vote or release its lease, because those commits may
//! still complete. It can only resume as the primary in the same epoch. [`super::kill`] decides what happens otherwise.

use crate::context::Context;
use crate::model::reason::Reason;
use crate::model::server::Server;
use crate::model::snapshot::ClusterSnapshot;

/// What a fence does if the server does not become read-only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfBlocked {
    /// Leave it running, provided that it can acknowledge no write.
    Contain,
    /// Like `Contain`, for a server that will not resume. No replica is going to acknowledge its commits.
    Retire,
    /// Continue the escalation, up to killing mysqld.
    Kill,
}

/// Returns how far a fence for `reason` goes. `may_still_commit` says that this agent may have enabled writes in the
/// running mysqld, and that no fence has completed since.
pub(crate) fn if_blocked(ctx: &Context<'_>, may_still_commit: bool, reason: Reason) -> IfBlocked {
    // These fences make way for another server, and the release needs this one to be read-only or dead.
    let gives_up_role = matches!(
        reason,
        Reason::MysqlSilent | Reason::ManualFence | Reason::ManualReadOnly
    );
    if gives_up_role {
        IfBlocked::Kill
    } else if may_resume(ctx, may_still_commit) {
        IfBlocked::Contain
    } else {
        IfBlocked::Retire
    }
}

/// Returns whether the server is contained, and may still resume as the primary.
pub(crate) fn is_waiting(ctx: &Context<'_>, may_still_commit: bool) -> bool {
    ctx.view.server.fence.contained().is_some() && may_resume(ctx, may_still_commit)
}

/// Returns whether to stop renewing the lease, because the server is fenced and its agent cannot read what it needs to
/// resume. Over a slow link, renewals may still get through. They would only keep the others from taking over.
pub fn withholds_renewal(server: &Server, snapshot: &ClusterSnapshot) -> bool {
    let is_offline = server.facts.as_ref().is_some_and(|(facts, _)| facts.offline_mode);
    let is_fenced = is_offline || server.fence.contained().is_some() || server.fence.is_complete();
    is_fenced && !snapshot.complete
}

/// Returns whether the server may resume as the primary. That is assumed unless it is known to have lost the role.
fn may_resume(ctx: &Context<'_>, may_still_commit: bool) -> bool {
    if !ctx.is_active_side() {
        return false;
    }

    let snapshot = &ctx.view.snapshot;
    let is_unknown = ctx.connected().is_none() || snapshot.topology.is_unreadable() || snapshot.lease.is_unreadable();
    if is_unknown {
        return true;
    }

    let may_be_same_process = ctx.facts().is_none() || may_still_commit;
    ctx.is_lease_holder() && may_be_same_process
}
