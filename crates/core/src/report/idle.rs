//! When a replica's agent may leave out a report that has no news (`docs/reference/zookeeper.md#idle-replicas`).

use std::time::Duration;

use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Progress, Role, ServerRecord};
use crate::model::snapshot::{ClusterSnapshot, Session};
use crate::model::time::{Moment, milliseconds};

/// How long every report is published after a change of `topology`. The next change often waits for one.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// What to do with a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publication {
    /// Publish it.
    Now {
        /// The value for [`AgentRecord::idle`].
        idle: bool,
    },
    /// Leave it out. The published record stands for it until this moment.
    NotBefore(Moment),
}

/// Decides whether an agent without the lease publishes `report`.
pub fn publication(snapshot: &ClusterSnapshot, report: &AgentRecord, now: Moment) -> Publication {
    let has_news = Publication::Now { idle: false };

    let Session::Connected { id, .. } = snapshot.session else {
        return has_news;
    };
    let Some(published) = snapshot.agent_in(&report.name, id) else {
        return has_news;
    };
    let Some(primary) = undisturbed_primary(snapshot, now) else {
        return has_news;
    };

    // The readings are not aligned with the heartbeats or the reports, so each end of the period can add one.
    let elapsed_ms = milliseconds(now.since(published.first_seen));
    let heartbeats = elapsed_ms / primary.intervals.heartbeat_ms.max(1) + 2;
    if report.role != Role::Replica || !differs_only_by_heartbeats(&published.record, report, heartbeats) {
        return has_news;
    }

    let due_at = published.first_seen + published.record.intervals.idle();
    if published.record.idle && now < due_at {
        return Publication::NotBefore(due_at);
    }
    Publication::Now { idle: true }
}

/// Returns the primary's record, unless something is going on that may need the replicas' reports.
fn undisturbed_primary(snapshot: &ClusterSnapshot, now: Moment) -> Option<&AgentRecord> {
    if !snapshot.is_usable() {
        return None;
    }

    let topology = snapshot.topology.present()?;
    if now.since(topology.first_seen) < SETTLE_TIME || topology.record.durability.degraded {
        return None;
    }
    let mut members = topology.record.members.keys();
    if !members.all(|name| snapshot.agents.contains_key(name)) {
        return None;
    }
    if let Some(request) = snapshot.switchover.record()
        && request.progress == Progress::Requested
        && request.epoch == topology.record.epoch
    {
        return None;
    }

    // A primary whose renewal is late learns from our reports whether ZooKeeper works for others.
    let primary = snapshot.agents.get(topology.record.primary.as_ref()?)?;
    if now.since(primary.first_seen) > primary.record.intervals.renew() * 5 / 4 {
        return None;
    }

    let server = primary.record.server.as_ref()?;
    let is_well = primary.record.reason == Reason::Primary && server.unacknowledged.is_empty();
    is_well.then_some(&primary.record)
}

/// Returns whether `report` repeats `published`, apart from its age and at most `heartbeats` replicated transactions.
fn differs_only_by_heartbeats(published: &AgentRecord, report: &AgentRecord, heartbeats: u64) -> bool {
    let Some(before) = &published.server else { return false };
    let Some(server) = &report.server else { return false };
    if server.lag_ms != Some(0) || !server.executed.contains(&before.executed) {
        return false;
    }

    let gained = server.received().subtract(&before.executed);
    if gained.count() > heartbeats || !gained.of_server(&server.server_uuid).is_empty() {
        return false;
    }

    // Comparing whole records makes every other field count, also one that is added later.
    let rest = AgentRecord {
        at: published.at.clone(),
        idle: published.idle,
        server: Some(ServerRecord {
            executed: before.executed.clone(),
            retrieved: before.retrieved.clone(),
            reading_age_ms: before.reading_age_ms,
            ..server.clone()
        }),
        ..report.clone()
    };
    rest == *published
}
