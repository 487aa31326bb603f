//! Whether a replica is fresh enough for reads (`docs/reference/readiness.md#reads`). `topology`, which the router and
//! the library follow, and `/replica` both get their answer here.

use std::fmt;
use std::time::Duration;

use crate::model::records::{Freshness, IneligibleKind, MemberState, ServerRecord, Topology};
use crate::model::snapshot::ClusterSnapshot;

/// A replica that lags by more loses its reads to a fresher server.
const MAX_LAG: Duration = Duration::from_secs(60);

/// Why a replica gets no reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Staleness {
    Delayed,
    Stalled,
    Behind,
}

impl fmt::Display for Staleness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Delayed => "no reads, because it has a SOURCE_DELAY",
            Self::Stalled => "no reads, because replication makes no progress",
            Self::Behind => "no reads until it has caught up",
        })
    }
}

/// How far a replica has got.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Progress {
    pub(crate) is_delayed: bool,
    pub(crate) freshness: Freshness,
    pub(crate) lag: Option<Duration>,
}

impl Progress {
    /// Returns the progress that a replica's agent has published.
    pub(crate) fn of(server: &ServerRecord) -> Self {
        let mut problems = server.ineligible.iter();
        Self {
            is_delayed: problems.any(|problem| problem.kind == IneligibleKind::SourceDelay),
            freshness: server.freshness,
            lag: server.lag_ms.map(Duration::from_millis),
        }
    }

    /// Returns why the replica is not up to date, if it is not.
    pub(crate) fn staleness(self) -> Option<Staleness> {
        match self.freshness {
            Freshness::Stalled => Some(Staleness::Stalled),
            _ if self.is_delayed => Some(Staleness::Delayed),
            Freshness::Behind => Some(Staleness::Behind),
            Freshness::CaughtUp => None,
        }
    }
}

/// Returns why the replica `name` must not serve reads. One that is behind keeps its reads up to [`MAX_LAG`], and
/// regains them once it has caught up. It serves them regardless while no fresher server exists.
pub(crate) fn why_none(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    progress: Progress,
) -> Option<Staleness> {
    let staleness = progress.staleness()?;
    if staleness != Staleness::Behind {
        return Some(staleness);
    }

    let member = topology.members.get(name);
    let has_reads = member.is_some_and(|member| member.state != MemberState::Na);
    if has_reads && progress.lag.is_none_or(|lag| lag <= MAX_LAG) {
        return None;
    }

    let mut others = topology.members.keys().filter(|other| *other != name);
    let has_fresher = topology.primary.is_some() || others.any(|other| is_fresher(snapshot, topology, other, progress));
    has_fresher.then_some(staleness)
}

/// Returns whether the member `name` can serve reads, and is clearly ahead of a replica that is `behind`.
fn is_fresher(snapshot: &ClusterSnapshot, topology: &Topology, name: &str, behind: Progress) -> bool {
    let Some(server) = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref()) else {
        return false;
    };
    if !server.healthy || snapshot.maintenance_of(name).is_some() {
        return false;
    }

    let progress = Progress::of(server);
    match progress.staleness() {
        None => topology.members[name].state == MemberState::Read,
        // The margin keeps two replicas with a similar lag from trading the reads.
        Some(Staleness::Behind) => progress
            .lag
            .zip(behind.lag)
            .is_some_and(|(less, more)| less + MAX_LAG < more),
        Some(Staleness::Delayed | Staleness::Stalled) => false,
    }
}
