//! A replica's state.

use super::cascade::Cascade;
use crate::model::gtid::GtidSet;
use crate::model::time::Moment;
use crate::roles::election::takeover::Checks;

/// The role of a member that replicates, or waits for a primary to replicate from.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Replica {
    /// The last attempt to change the replication source.
    pub(super) source_change: Option<SourceChange>,
    /// The replication repair in progress.
    pub(super) repair: Option<Repair>,
    /// The check of possibly errant transactions against the primary.
    pub(super) compared: Option<Comparison>,
    /// When `rejoin` started to change this server's source to the primary.
    pub(crate) rejoining: Option<Moment>,
    /// The checks of a primary whose renewal is overdue, for a fast takeover.
    pub(crate) checks: Option<Checks>,
    /// Recent faults of `replica.source`.
    pub(super) cascade: Cascade,
    /// Whether the connection to the primary has stopped delivering.
    pub(super) silence: Option<Silence>,
}

impl Replica {
    /// Returns whether replication from `source` was seen running in this incarnation of the local server.
    pub(super) fn has_replicated_from(&self, source: &str, incarnation: &str) -> bool {
        self.last_change_to(source)
            .is_some_and(|change| change.ran && change.incarnation == incarnation)
    }

    /// Returns the last attempt to change the source, if it was to the address `source`.
    pub(super) fn last_change_to(&self, source: &str) -> Option<&SourceChange> {
        self.source_change.as_ref().filter(|change| change.source == source)
    }
}

/// A period in which the primary awaits an acknowledgement of transactions that do not arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Silence {
    /// The IO thread's position throughout.
    pub(super) position: u64,
    pub(super) since: Moment,
    pub(super) phase: Phase,
}

/// What the replica is doing about a [`Silence`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Checking that the primary is reachable. `was_down` means that a check has failed.
    Checking { due: Moment, was_down: bool },
    /// Restarting the IO thread. This happens only once, because a new connection can be silent too while the source
    /// searches its binary log.
    Reconnecting { since: Moment },
}

/// An attempt to change the replication source.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct SourceChange {
    pub(super) source: String,
    /// The local server's incarnation.
    pub(super) incarnation: String,
    /// When the attempt was requested.
    pub(super) at: Moment,
    /// Whether replication has been seen running since. A busy executor may have dropped the request.
    pub(super) ran: bool,
}

impl SourceChange {
    pub(super) fn new(source: &str, incarnation: &str, at: Moment) -> Self {
        Self {
            source: source.to_owned(),
            incarnation: incarnation.to_owned(),
            at,
            ran: false,
        }
    }
}

/// A check of transactions that the primary was not known to have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Comparison {
    /// The GTIDs to check.
    pub(super) extra: GtidSet,
    /// When the comparison was first requested.
    pub(crate) asked: Moment,
}

/// A replication repair in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Repair {
    pub(super) kind: ReplicationFailure,
    /// When the fault was last seen.
    pub(super) seen: Moment,
    pub(super) tries: u32,
    /// When the next attempt is due.
    pub(super) due: Moment,
}

/// A repairable replication fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicationFailure {
    /// The IO thread is stopped.
    Receiver,
    /// The applier is stopped, with or without an error.
    Applier,
    /// The source is wrong or missing.
    Source,
}
