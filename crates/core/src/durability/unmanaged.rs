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
use crate::model::gtid::GtidSet;
use crate::model::reason::Reason;
use crate::model::records::{Report, Role, Topology};
use crate::model::time::Moment;

/// How long a disconnected replica still counts. Longer than the ten minutes for which MySQL 8.4 retries by default.
pub const RETENTION: Duration = Duration::from_secs(15 * 60);

/// The fix that `status`, `check` and the log suggest.
pub const HINT: &str =
    "set rpl_semi_sync_replica_enabled=OFF on that replica and restart its IO thread, or run an agent on it";

/// The unmanaged replicas for which the ack count is raised.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Tracker {
    /// When each was first seen disconnected; `None` while it is connected.
    replicas: BTreeMap<String, Option<Moment>>,
    /// When `replicas` last changed.
    changed: Option<Moment>,
    /// Commits found blocked since then. A snapshot, because new commits keep queuing behind them.
    blocked: GtidSet,
    /// When this stall's dump threads were first ordered killed.
    disconnecting: Option<Moment>,
}

impl Tracker {
    /// Restores the result of [`Tracker::persisted`].
    pub fn restore(replicas: Vec<String>) -> Self {
        Self {
            replicas: replicas.into_iter().map(|id| (id, None)).collect(),
            ..Self::default()
        }
    }

    /// The state that must survive an agent restart.
    pub(crate) fn persisted(&self) -> Vec<String> {
        self.replicas.keys().cloned().collect()
    }

    /// The server's ack count that guarantees `members` acknowledgements from the sync set. 0 (off) stays 0.
    pub fn ack_count(&self, members: u32) -> u32 {
        if members == 0 {
            0
        } else {
            members.saturating_add(saturate(self.replicas.len()))
        }
    }

    /// Updates the tracker from the latest facts. Runs before every decision.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let (Some(topology), Some((facts, read_at))) = (ctx.topology(), &ctx.view.server.facts) else {
            return;
        };
        let (topology, before) = (&topology.record, self.replicas.clone());
        let connected = connected(ctx);
        let guards_commits = topology.durability.is_enforced() && is_writer(ctx, topology);
        self.replicas.retain(|id, disconnected| {
            let since = *disconnected.get_or_insert(*read_at);
            let reconfigured = facts
                .dump_threads
                .iter()
                .any(|thread| thread.replica == *id && !thread.semi_sync);
            // A later heartbeat proves that no commit still waits with this replica's acknowledgement.
            let drained = ctx
                .view
                .server
                .heartbeat
                .as_ref()
                .is_some_and(|heartbeat| heartbeat.sent > since + grace(ctx));
            let gone = drained && (reconfigured || read_at.since(since) > RETENTION);
            guards_commits && !gone && !in_sync_set(topology, id)
        });
        self.replicas.extend(connected.into_keys().map(|id| (id, None)));
        if self.replicas != before {
            self.changed = Some(*read_at);
        }
        if ctx.view.server.unacknowledged.is_none() {
            self.disconnecting = None;
        }
        let stalled = ctx
            .view
            .server
            .unacknowledged
            .is_some_and(|sent| *read_at > sent.max(self.changed.unwrap_or(sent)) + grace(ctx))
            && !self.replicas.is_empty()
            && facts
                .semi_sync
                .waits_for_exactly(self.ack_count(topology.durability.ack_count()));
        if !stalled {
            self.blocked = GtidSet::new();
        } else if facts.executed.contains(&self.blocked) {
            self.blocked = facts.committing.subtract(&facts.executed);
        }
        let disconnected = self
            .replicas
            .iter()
            .filter_map(|(id, since)| Some(((*since)?, id.clone())))
            .min();
        if let Some((_, id)) = disconnected.filter(|_| self.blocks_needlessly(ctx)) {
            self.replicas.remove(&id);
            (self.changed, self.blocked) = (Some(ctx.now), GtidSet::new());
        }
    }

    /// Whether commits are blocked although enough members have received them. A partition never looks like this.
    fn blocks_needlessly(&self, ctx: &Context<'_>) -> bool {
        let Some(topology) = ctx.topology().filter(|_| !self.blocked.is_empty()) else {
            return false;
        };
        let durability = &topology.record.durability;
        let others = durability.sync.iter().filter(|name| *name != ctx.me());
        let servers = others.filter_map(|name| ctx.server_of(name));
        durability.is_enough(
            servers
                .filter(|server| server.received().contains(&self.blocked))
                .count(),
        )
    }
}

/// Time for a live replica to reconnect, or for released commits to finish. Ends before the next probe.
fn grace(ctx: &Context<'_>) -> Duration {
    ctx.view.config.heartbeat_interval / 2
}

fn is_writer(ctx: &Context<'_>, topology: &Topology) -> bool {
    topology.last_writer.as_deref() == Some(ctx.me())
}

/// Also runs on replicas, so that a promotion starts with the right count. Members are ignored there: a former primary
/// still lists the dump thread of its successor for a while.
fn connected(ctx: &Context<'_>) -> BTreeMap<String, String> {
    let topology = ctx
        .topology()
        .map(|node| &node.record)
        .filter(|topology| topology.durability.has_sync_set());
    let Some((topology, facts)) = topology.zip(ctx.facts()) else {
        return BTreeMap::new();
    };
    let expected = |uuid: &str| match is_writer(ctx, topology) {
        true => in_sync_set(topology, uuid),
        false => topology
            .members
            .values()
            .any(|member| member.server_uuid.eq_ignore_ascii_case(uuid)),
    };
    let threads = facts
        .dump_threads
        .iter()
        .filter(|thread| thread.semi_sync && !expected(&thread.replica));
    threads
        .map(|thread| (thread.replica.clone(), thread.client.clone()))
        .collect()
}

pub(crate) fn report(ctx: &Context<'_>) -> Option<Report> {
    let replicas = Some(connected(ctx)).filter(|replicas| !replicas.is_empty())?;
    let needed = ctx
        .topology()?
        .record
        .durability
        .ack_count()
        .saturating_add(saturate(replicas.len()));
    Some(Report {
        replicas,
        protected: ctx.facts()?.semi_sync.waits_for(needed),
    })
}

/// Raises the ack count. Needs no ZooKeeper session, so it also works under the failsafe.
pub(crate) fn raise_ack_count(ctx: &Context<'_>, tracker: &Tracker) -> Option<Outcome> {
    let durability = &ctx.topology()?.record.durability;
    let count = tracker.ack_count(durability.ack_count());
    let too_low =
        count > durability.ack_count() && !durability.degraded && ctx.facts()?.semi_sync.waits_for_any()? < count;
    let backing_off = ctx.attempts(MysqlKind::AwaitAcknowledgements).is_withheld();
    (too_low && ctx.may_write() && ctx.writable() && ctx.healthy() && !backing_off).then(|| {
        let text = format!("unmanaged semi-sync replica detected; raising the ack count to {count}");
        Outcome::wait(Role::Primary, Reason::Primary, text).mysql(MysqlAction::AwaitAcknowledgements { count })
    })
}

/// Kills the dump threads of unmanaged replicas that block commits. Live ones reconnect at once. It happens once per
/// stall, so that a slow replica can finish receiving a large transaction.
pub(crate) fn disconnect_stalled(ctx: &Context<'_>, tracker: &mut Tracker) -> Option<Outcome> {
    if !ctx.leased() || !tracker.blocks_needlessly(ctx) {
        return None;
    }
    let since = *tracker.disconnecting.get_or_insert(ctx.now);
    let returned = ctx.attempts(MysqlKind::DisconnectReplicas).since(since).has_returned();
    (!returned && ctx.now.since(since) <= ctx.view.config.heartbeat_interval).then(|| {
        let action = MysqlAction::DisconnectReplicas {
            replicas: tracker.replicas.keys().cloned().collect(),
        };
        let text = "commits wait only for unmanaged semi-sync replicas; disconnecting them";
        Outcome::wait(Role::Primary, Reason::Blocked, text).mysql(action)
    })
}
