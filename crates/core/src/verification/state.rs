//! The one answer about a member's data, and what the member may do with it (`docs/reference/verify.md#data-states`).

use serde::Serialize;

use super::differences::{differs, is_suspected, lacking};
use super::members::head;
use super::unverified::is_settled;
use crate::model::records::{IneligibleKind, ServerRecord, Topology};
use crate::model::snapshot::ClusterSnapshot;

/// What is known about a member's data. If several states apply, the last one counts. The codes are metric labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::IntoStaticStr, strum::VariantArray)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum DataState {
    /// A comparison or a clone has shown that it has the primary's data.
    Verified,
    /// Only its GTIDs speak for it.
    Uncompared,
    /// It is known to differ, but has every row of the primary.
    Differs,
    /// There was a data conflict or an unlogged session, and no comparison since.
    Suspected,
    /// It is known to lack rows of the primary, or their latest values.
    MissingRows,
    /// A filter that the other members do not share may have left out rows.
    Filtered,
    /// It may lack transactions that its GTIDs claim: they were skipped, or lost in a reboot, or it is being restored.
    MissingTransactions,
    /// Its GTIDs belong to another history than the cluster's.
    Detached,
    /// It is detached because `restore` or `standby follow` has given up its data.
    Discarded,
}

impl DataState {
    /// Derives the state of the member `name` from `topology` and from its agent's report.
    pub fn of(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Self {
        let server = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref());
        let recorded_uuid = topology.members.get(name).map(|member| &member.server_uuid);
        let Some(uuid) = server.map(|server| &server.server_uuid).or(recorded_uuid) else {
            return Self::Uncompared;
        };

        if topology.detached.contains(uuid) {
            let discarded = topology.standby().map_or(&topology.discarded, |link| &link.discarded);
            return if discarded.contains(uuid) {
                Self::Discarded
            } else {
                Self::Detached
            };
        }
        if let Some(state) = server.and_then(Self::reported) {
            return state;
        }

        // What was compared is another server.
        if recorded_uuid != Some(uuid) {
            return Self::Uncompared;
        }
        Self::compared(topology, name)
    }

    /// Returns the state that only the server's own agent can know, if one applies.
    fn reported(server: &ServerRecord) -> Option<Self> {
        if server.lacks_rows {
            return Some(Self::MissingTransactions);
        }

        let mut problems = server.ineligible.iter();
        let is_filtered = problems.any(|problem| problem.kind == IneligibleKind::MissingData);
        is_filtered.then_some(Self::Filtered)
    }

    /// Returns the state according to the comparisons and suspicions.
    fn compared(topology: &Topology, name: &str) -> Self {
        if !lacking(topology, name).is_empty() {
            Self::MissingRows
        } else if is_suspected(topology, name) {
            Self::Suspected
        } else if differs(topology, name) {
            Self::Differs
        } else if is_compared(topology, name) {
            Self::Verified
        } else {
            Self::Uncompared
        }
    }

    /// Returns the metric label.
    #[must_use]
    pub fn code(self) -> &'static str {
        self.into()
    }

    /// Returns whether the member may vote, and acknowledge commits. That needs only its logs, which must have every
    /// transaction that its GTIDs claim. The last writer's data is authoritative, whatever its filters are.
    pub(crate) fn may_vote(self, is_last_writer: bool) -> bool {
        match self {
            Self::Verified | Self::Uncompared | Self::Differs | Self::Suspected | Self::MissingRows => true,
            Self::Filtered | Self::MissingTransactions => is_last_writer,
            Self::Detached | Self::Discarded => false,
        }
    }

    /// Returns whether the member may serve reads. One that differs does so only while no better replica can.
    pub(crate) fn may_serve_reads(self) -> bool {
        !matches!(self, Self::MissingTransactions | Self::Detached | Self::Discarded)
    }

    /// Returns whether the member may be cloned. A clone inherits what comparisons have found, but would not know of
    /// what keeps its donor from voting.
    pub(crate) fn may_donate(self, is_last_writer: bool) -> bool {
        self.may_vote(is_last_writer)
    }

    /// Returns whether the member may become the primary without `--allow-data-loss`.
    pub(crate) fn may_be_promoted(self) -> bool {
        self != Self::MissingRows && self.may_vote(false)
    }

    /// Returns whether a clone may erase the member without comparing its rows first.
    pub(crate) fn may_be_erased(self) -> bool {
        matches!(self, Self::Verified | Self::Discarded)
    }
}

/// Returns whether all of a member's data, and the primary's, has been compared or cloned since the last suspicion.
pub(crate) fn is_compared(topology: &Topology, name: &str) -> bool {
    is_settled(topology, name) && head(topology).is_some_and(|primary| is_settled(topology, primary))
}
