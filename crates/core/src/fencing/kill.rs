//! Decides whether a fence kills mysqld (`docs/internals/protocol.md#killing-mysqld`). Every fence asks here.

use super::containment::IfBlocked;

/// What keeps a server from becoming read-only, once no client that could commit is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    /// The commit of a client. It waits for an acknowledgement or for the disk.
    ClientCommit,
    /// Something that ends by itself, such as a rollback.
    Transient,
    /// Only the agent's own heartbeats, which contain no data.
    Heartbeat,
}

/// Why mysqld is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub enum KillReason {
    /// Containment could not be proven.
    #[strum(to_string = "it could still have acknowledged a client's commit")]
    MayAcknowledge,
    /// The lease can be released only for a server that is read-only or dead.
    #[strum(to_string = "no other server could take over while it was writable")]
    BlocksSuccessor,
    /// Completing the commit would leave a transaction that the next primary lacks. Only a crash lets it be rewound.
    #[strum(to_string = "a client's commit could not be acknowledged, and only a restart can take it back")]
    StuckCommit,
    /// Disabling semi-sync would end the wait, but let a privileged client write
    /// (`docs/internals/hazards.md#36-lost-barrier`).
    #[strum(
        to_string = "it has been replaced, and a heartbeat that no replica will acknowledge kept it from rejoining"
    )]
    StuckHeartbeat,
}

/// Returns why to kill a server that is not read-only, or `None` to leave it running. `blocker` is `None` unless the
/// server is proven to be contained.
pub fn reason(if_blocked: IfBlocked, blocker: Option<Blocker>) -> Option<KillReason> {
    match (if_blocked, blocker) {
        (IfBlocked::Kill, _) => Some(KillReason::BlocksSuccessor),
        (_, None) => Some(KillReason::MayAcknowledge),
        (IfBlocked::Retire, Some(Blocker::ClientCommit)) => Some(KillReason::StuckCommit),
        (IfBlocked::Retire, Some(Blocker::Heartbeat)) => Some(KillReason::StuckHeartbeat),
        (IfBlocked::Retire | IfBlocked::Contain, Some(_)) => None,
    }
}

/// Returns why to kill a fenced server instead of shutting it down. A shutdown confirms every waiting commit.
pub fn reason_before_shutdown(blocker: Blocker) -> Option<KillReason> {
    (blocker == Blocker::ClientCommit).then_some(KillReason::StuckCommit)
}
