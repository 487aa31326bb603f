//! Errant transactions that change no data, such as `FLUSH SLOW LOGS` on a replica.
//!
//! Once the binary log proves that a transaction is a no-op, it stops counting as errant. The agent then commits an
//! empty transaction with the same GTID on the primary. A vote omits the voter's own no-ops, so that the leader
//! does not run them. See `docs/internals/hazards.md#34-false-no-op`.
//!
//! An application's account can log such statements without pause. Each reading is therefore classified before it is
//! used ([`newly_logged`]), or the server would be errant for a moment after each.

use crate::context::Context;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::ServerFacts;
use crate::model::gtid::GtidSet;
use crate::model::records::Master;
use crate::model::server::Server;
use crate::model::snapshot::ClusterSnapshot;
use crate::retry;

/// The transactions without data changes that a scan of the binary log found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scan {
    /// `FLUSH`, `ANALYZE TABLE`, `OPTIMIZE TABLE` and `REPAIR TABLE` statements.
    pub maintenance: GtidSet,
    /// Transactions with nothing between `BEGIN` and `COMMIT`.
    pub empty: GtidSet,
}

impl Scan {
    /// Returns the GTIDs that change no data on any member.
    ///
    /// An empty transaction can replace a real one that a filter or an operator skipped. It therefore counts only if
    /// this server is its origin, or if no member is its origin and this server has never filtered.
    pub fn proven(&self, server: &Server, snapshot: &ClusterSnapshot) -> GtidSet {
        let Some(((facts, _), topology)) = server.facts.as_ref().zip(snapshot.topology.record()) else {
            return GtidSet::new();
        };
        let proven = self.maintenance.union(&self.empty.of_server(&facts.server_uuid));
        if server.filtered.is_some() {
            return proven;
        }
        let members = topology.members.values();
        proven.union(&members.fold(self.empty.clone(), |rest, member| rest.of_others(&member.server_uuid)))
    }
}

/// Returns whether a proof made for `before` still holds. A crash, clone or GTID reset lets MySQL reuse GTIDs.
pub fn proofs_survive(before: &ServerFacts, now: &ServerFacts) -> bool {
    before.server_uuid == now.server_uuid && before.incarnation == now.incarnation && before.losses == now.losses
}

/// Returns the GTIDs on this server that the primary is not known to have, or `None` if that cannot be told now.
///
/// GTIDs with the primary's own UUID are excluded, because it may assign those numbers to clients at any time. The
/// exception is what it logs after a handover. For a standby, the source is the primary.
pub fn candidates(server: &Server, snapshot: &ClusterSnapshot) -> Option<GtidSet> {
    let (facts, _) = server
        .facts
        .as_ref()
        .filter(|_| snapshot.is_usable() && server.clone_record.is_none())?;
    let topology = snapshot.topology.record()?;
    if let Some(link) = topology.standby() {
        let (known, local) = (server.remote.head.as_ref()?, link.local.as_ref()?);
        let own = facts.executed.of_server(&facts.server_uuid).subtract(local);
        return Some(
            own.union(&server.errant)
                .union(&server.no_ops)
                .subtract(&known.executed),
        );
    }
    let writer = topology.members.get(snapshot.last_writer()?)?;
    if writer.server_uuid == facts.server_uuid {
        return Some(GtidSet::new());
    }
    let on_primary = snapshot.lease.record()?.watermark.union(&topology.durability.floor);
    // Right after adoption the primary has published nothing, and the whole history would be a candidate.
    let unpublished = if on_primary.is_empty() {
        server.no_ops.clone()
    } else {
        facts.received().subtract(&on_primary)
    };
    let late = topology
        .handover
        .as_ref()
        .map(|handover| facts.received().subtract(&handover.final_set));
    Some(
        unpublished
            .union(&server.errant)
            .of_others(&writer.server_uuid)
            .union(&late.unwrap_or_default()),
    )
}

/// Returns the GTIDs that a read-only server has assigned between the last reading and `next`.
pub fn newly_logged(server: &Server, next: &ServerFacts) -> GtidSet {
    match &server.facts {
        Some((last, _)) if last.super_read_only && next.super_read_only && last.incarnation == next.incarnation => {
            next.executed.subtract(&last.executed).of_server(&last.server_uuid)
        }
        _ => GtidSet::new(),
    }
}

/// Returns the GTIDs that a comparison with the primary ignores. While no-ops are being logged, that includes those
/// logged since the last reading, or no comparison would ever pass. The next reading classifies them.
pub fn not_compared(server: &Server) -> GtidSet {
    match &server.facts {
        Some((facts, _)) if facts.super_read_only && !server.no_ops.is_empty() => server
            .no_ops
            .union(&GtidSet::all_of(&facts.server_uuid).subtract(&facts.executed)),
        _ => server.no_ops.clone(),
    }
}

/// Returns the GTIDs that this server's vote offers. Its own no-ops are left out, unless they are in `acknowledged`,
/// which the next primary must have.
pub(crate) fn offered(server: &Server, facts: &ServerFacts, acknowledged: &GtidSet) -> GtidSet {
    facts
        .received()
        .subtract(&server.no_ops.of_server(&facts.server_uuid).subtract(acknowledged))
}

/// Returns the no-ops that other members have proven. A member is believed only about GTIDs with its own UUID.
pub fn proven_by_peers(snapshot: &ClusterSnapshot, own_uuid: &str) -> GtidSet {
    let peers = snapshot
        .agents
        .values()
        .filter_map(|agent| agent.record.server.as_ref());
    peers
        .filter(|peer| peer.server_uuid != own_uuid)
        .fold(GtidSet::new(), |all, peer| {
            all.union(&peer.no_ops.of_server(&peer.server_uuid))
        })
}

/// Returns the no-ops proven by this agent or its peers.
pub(crate) fn known(ctx: &Context<'_>) -> GtidSet {
    let Some(facts) = ctx.facts() else {
        return GtidSet::new();
    };
    ctx.view
        .server
        .no_ops
        .union(&proven_by_peers(&ctx.view.snapshot, &facts.server_uuid))
}

/// Returns the action that commits this replica's no-ops on the primary, if one is due.
pub(crate) fn reconcile(ctx: &Context<'_>, primary: &Master) -> Option<MysqlAction> {
    let set = ctx.view.server.no_ops.of_others(&primary.server_uuid);
    let topology = &ctx.topology()?.record;
    let stable = topology.primary.is_some() && !topology.draining;
    // Publish first: if the primary dies right after the commit, the other replicas need our proof.
    let published = ctx.server_of(ctx.me())?.no_ops.contains(&set);
    let due = ctx.attempts(MysqlKind::ReconcileNoOps).is_due(retry::RECONCILE_NO_OPS);
    if set.is_empty() || !stable || !published || !due {
        return None;
    }
    Some(MysqlAction::ReconcileNoOps {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
        set,
    })
}
