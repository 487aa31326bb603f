//! What an agent's record says about a server that runs, but makes no progress.

use crate::model::records::{AgentRecord, IneligibleKind, IoStall};

/// Returns whether a replica's IO thread is stalled, or its server no longer says what that thread does.
pub(crate) fn is_stalled(agent: &AgentRecord) -> bool {
    is_silent(agent) || agent.server.as_ref().is_some_and(|server| server.io_stall.is_some())
}

/// Returns whether a replica's IO thread waits for the disk, so that it cannot be stopped for a vote.
pub(crate) fn waits_for_disk(agent: &AgentRecord) -> bool {
    agent
        .server
        .as_ref()
        .is_some_and(|server| server.io_stall == Some(IoStall::Disk))
}

/// Returns whether a server could not commit as the primary.
pub(crate) fn cannot_write(agent: &AgentRecord) -> bool {
    waits_for_disk(agent) || agent.server.as_ref().is_some_and(|server| server.disk_full)
}

/// Returns whether a replica would not acknowledge another source either.
pub(crate) fn cannot_attach(agent: &AgentRecord) -> bool {
    cannot_write(agent) || is_silent(agent)
}

/// Returns whether the agent has been unable to read its server. A denied login does not count, because it says nothing
/// about the server's condition.
fn is_silent(agent: &AgentRecord) -> bool {
    let mut problems = agent.server.iter().flat_map(|server| &server.ineligible);
    !agent.login_denied && problems.any(|problem| problem.kind == IneligibleKind::Unobserved)
}
