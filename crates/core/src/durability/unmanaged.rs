//! Protects commits from semi-sync replicas outside the sync set ("unmanaged replicas").
//!
//! MySQL counts an acknowledgement from any replica, but an election consults only the sync set. So the primary waits
//! for one extra acknowledgement per unmanaged replica. `docs/reference/readiness.md#unmanaged-semi-sync-replicas`
//! lists the windows that remain; `unmanaged.rs` in `crates/model` is the model.
//!
//! | hazard | rule |
//! | --- | --- |
//! | The replica reconnects between two probes. | It still counts while it is disconnected. |
//! | Too few replicas remain for the raised count. | Forget disconnected ones, one at a time, while commits block. |
//! | MySQL keeps its last acknowledgement, so a lower count releases commits. | Members must have those first. |
//! | Its host dies and leaves the dump thread behind. | Kill the thread while commits block. |
//! | It acknowledges a heartbeat before the count is raised. | Discount it (`context::member_acks`). |

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::{Context, in_sync_set, saturate};
use crate::decision::Outcome;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Report, Role, Topology};
use crate::model::time::Moment;

/// How long a disconnected replica still counts. Longer than the ten minutes for which MySQL 8.4 retries by default.
const RETENTION: Duration = Duration::from_mins(15);

/// The fix that `status`, `check` and the log suggest.
pub const HINT: &str =
    "set rpl_semi_sync_replica_enabled=OFF on that replica and restart its IO thread, or run an agent on it";

/// The unmanaged replicas for which the ack count is raised.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Tracker {
    /// When each was first seen disconnected; `None` while it is connected.
    replicas: BTreeMap<String, Option<Moment>>,
    /// When `replicas` last changed.
    changed_at: Option<Moment>,
    /// Commits found blocked since then. A snapshot, because new commits keep queuing behind them.
    blocked: GtidSet,
    /// When this stall's dump threads were first ordered killed.
    disconnecting_since: Option<Moment>,
}

impl Tracker {
    /// Restores the result of [`Tracker::persisted`].
    pub(crate) fn restore(replicas: Vec<String>) -> Self {
        Self {
            replicas: replicas.into_iter().map(|id| (id, None)).collect(),
            ..Self::default()
        }
    }

    /// Returns the ids of the tracked replicas, which must survive an agent restart.
    pub(crate) fn persisted(&self) -> Vec<String> {
        self.replicas.keys().cloned().collect()
    }

    /// Returns the ack count that MySQL needs to guarantee `members` acknowledgements from the sync set. 0, which
    /// disables semi-sync, stays 0.
    pub(crate) fn ack_count(&self, members: u32) -> u32 {
        if members == 0 {
            0
        } else {
            members.saturating_add(saturate(self.replicas.len()))
        }
    }

    /// Updates the tracker from the latest facts. Runs before every decision.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let Some(topology) = ctx.topology() else { return };
        let Some((facts, read_at)) = &ctx.view.server.facts else {
            return;
        };

        let replicas = self.replicas_to_count(ctx, &topology.record, facts, *read_at);
        if replicas != self.replicas {
            self.replicas = replicas;
            self.changed_at = Some(*read_at);
        }

        if ctx.view.server.unacknowledged.is_none() {
            self.disconnecting_since = None;
        }

        if !self.commits_are_stalled(ctx, &topology.record, facts, *read_at) {
            self.blocked = GtidSet::new();
        } else if facts.executed.contains(&self.blocked) {
            // No commit of the last snapshot still waits, so take a new one.
            self.blocked = facts.committing.subtract(&facts.executed);
        }

        // Forgetting a replica lowers the ack count by one.
        if self.blocks_needlessly(ctx)
            && let Some(id) = self.longest_disconnected()
        {
            self.replicas.remove(&id);
            self.changed_at = Some(ctx.now);
            self.blocked = GtidSet::new();
        }
    }

    /// Returns the next value of `replicas`: those that are connected, and the disconnected ones that still count.
    fn replicas_to_count(
        &self,
        ctx: &Context<'_>,
        topology: &Topology,
        facts: &ServerFacts,
        read_at: Moment,
    ) -> BTreeMap<String, Option<Moment>> {
        let mut replicas: BTreeMap<_, _> = connected(ctx).into_keys().map(|id| (id, None)).collect();

        let commits_wait_here = topology.durability.requires_acks() && is_writer(ctx, topology);
        if !commits_wait_here {
            return replicas;
        }

        let heartbeat = ctx.view.server.heartbeat.as_ref();
        for (id, disconnected_at) in &self.replicas {
            let is_connected = replicas.contains_key(id);
            if is_connected || in_sync_set(topology, id) {
                continue;
            }

            let disconnected_at = disconnected_at.unwrap_or(read_at);
            let has_expired = read_at.since(disconnected_at) > RETENTION;
            let is_now_async = facts
                .dump_threads
                .iter()
                .any(|thread| thread.replica == *id && !thread.semi_sync);

            // A later heartbeat proves that no commit still waits with this replica's acknowledgement.
            let is_drained = heartbeat.is_some_and(|heartbeat| heartbeat.sent > disconnected_at + grace(ctx));
            let may_forget = is_drained && (is_now_async || has_expired);
            if !may_forget {
                replicas.insert(id.clone(), Some(disconnected_at));
            }
        }
        replicas
    }

    /// Returns whether a heartbeat has waited for longer than [`grace`] under the current, raised ack count.
    fn commits_are_stalled(
        &self,
        ctx: &Context<'_>,
        topology: &Topology,
        facts: &ServerFacts,
        read_at: Moment,
    ) -> bool {
        let Some(sent_at) = ctx.view.server.unacknowledged else {
            return false;
        };
        if self.replicas.is_empty() {
            return false;
        }

        let waiting_since = self.changed_at.map_or(sent_at, |changed_at| changed_at.max(sent_at));
        let raised_count = self.ack_count(topology.durability.ack_count());
        read_at > waiting_since + grace(ctx) && facts.semi_sync.waits_for_exactly(raised_count)
    }

    /// Returns the id of the replica that has been disconnected for longest, or `None` if all are connected.
    fn longest_disconnected(&self) -> Option<String> {
        let disconnected = self.replicas.iter().filter(|(_, since)| since.is_some());
        let (id, _) = disconnected.min_by_key(|(_, since)| **since)?;
        Some(id.clone())
    }

    /// Returns whether commits are blocked although enough members have received them. A network partition never looks
    /// like this.
    fn blocks_needlessly(&self, ctx: &Context<'_>) -> bool {
        if self.blocked.is_empty() {
            return false;
        }
        let Some(topology) = ctx.topology() else { return false };

        let durability = &topology.record.durability;
        let others = durability.sync.iter().filter(|name| *name != ctx.me());
        let receivers = others
            .filter_map(|name| ctx.server_of(name))
            .filter(|server| server.received().contains(&self.blocked));
        durability.is_enough(receivers.count())
    }
}

/// Returns the time allowed for a live replica to reconnect, or for released commits to finish. It ends before the next
/// probe.
fn grace(ctx: &Context<'_>) -> Duration {
    ctx.view.config.heartbeat_interval / 2
}

fn is_writer(ctx: &Context<'_>, topology: &Topology) -> bool {
    topology.last_writer.as_deref() == Some(ctx.me())
}

/// Returns the unmanaged replicas that are connected to the local server, as a map from id to client.
///
/// This also runs on replicas, so that a promotion starts with the right ack count.
fn connected(ctx: &Context<'_>) -> BTreeMap<String, String> {
    let Some(topology) = ctx.topology() else {
        return BTreeMap::new();
    };
    let Some(facts) = ctx.facts() else {
        return BTreeMap::new();
    };
    if !topology.record.durability.has_sync_set() {
        return BTreeMap::new();
    }

    facts
        .dump_threads
        .iter()
        .filter(|thread| thread.semi_sync && !is_expected(ctx, &topology.record, &thread.replica))
        .map(|thread| (thread.replica.clone(), thread.client.clone()))
        .collect()
}

/// Returns whether the server `uuid` is expected to have a semi-sync connection to the local server.
fn is_expected(ctx: &Context<'_>, topology: &Topology, uuid: &str) -> bool {
    if is_writer(ctx, topology) {
        return in_sync_set(topology, uuid);
    }

    // A replica expects any member, because a former primary still lists the dump thread of its successor for a while.
    topology
        .members
        .values()
        .any(|member| member.server_uuid.eq_ignore_ascii_case(uuid))
}

/// Returns the connected unmanaged replicas, and whether the ack count makes up for them. `None` if there are none.
pub(crate) fn report(ctx: &Context<'_>) -> Option<Report> {
    let replicas = connected(ctx);
    if replicas.is_empty() {
        return None;
    }

    let durability = &ctx.topology()?.record.durability;
    let needed = durability.ack_count().saturating_add(saturate(replicas.len()));
    let protected = ctx.facts()?.semi_sync.waits_for(needed);
    Some(Report { replicas, protected })
}

/// Raises MySQL's ack count if it is too low for the unmanaged replicas. This needs no ZooKeeper session, so it also
/// works under the failsafe.
pub(crate) fn raise_ack_count(ctx: &Context<'_>, tracker: &Tracker) -> Option<Outcome> {
    let durability = &ctx.topology()?.record.durability;
    let count = tracker.ack_count(durability.ack_count());
    let has_unmanaged = count > durability.ack_count();
    if !has_unmanaged || !durability.requires_acks() {
        return None;
    }

    let current_count = ctx.facts()?.semi_sync.waits_for_any()?;
    if current_count >= count {
        return None;
    }

    let is_writable_primary = ctx.may_write() && ctx.writable() && ctx.healthy();
    let is_backing_off = ctx.attempts(MysqlKind::AwaitAcknowledgements).is_withheld();
    if !is_writable_primary || is_backing_off {
        return None;
    }

    let text = format!("unmanaged semi-sync replica detected; raising the ack count to {count}");
    Some(Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::AwaitAcknowledgements { count }))
}

/// Kills the dump threads of unmanaged replicas that block commits. Live ones reconnect at once. It happens once per
/// stall, so that a slow replica can finish receiving a large transaction.
pub(crate) fn disconnect_stalled(ctx: &Context<'_>, tracker: &mut Tracker) -> Option<Outcome> {
    if !ctx.leased() || !tracker.blocks_needlessly(ctx) {
        return None;
    }

    let since = *tracker.disconnecting_since.get_or_insert(ctx.now);
    let has_returned = ctx.attempts(MysqlKind::DisconnectReplicas).since(since).has_returned();
    let has_timed_out = ctx.now.since(since) > ctx.view.config.heartbeat_interval;
    if has_returned || has_timed_out {
        return None;
    }

    let action = MysqlAction::DisconnectReplicas {
        replicas: tracker.replicas.keys().cloned().collect(),
    };
    let text = "commits wait only for unmanaged semi-sync replicas; disconnecting them";
    Some(Outcome::wait(Role::Primary, Reason::Blocked, text).mysql(action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_restored_replica_raises_the_ack_count() {
        assert_eq!(Tracker::restore(vec!["a".into()]).ack_count(1), 2);
        assert_eq!(Tracker::restore(vec!["a".into(), "b".into()]).ack_count(1), 3);
    }
}
