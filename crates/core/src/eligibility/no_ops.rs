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
use crate::model::link::Link;
use crate::model::records::{Master, Topology};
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
        let Some((facts, _)) = &server.facts else {
            return GtidSet::new();
        };
        let Some(topology) = snapshot.topology.record() else {
            return GtidSet::new();
        };

        let own_empty = self.empty.of_server(&facts.server_uuid);
        let proven = self.maintenance.union(&own_empty);
        if server.filtered.is_some() {
            return proven;
        }

        let mut empty_from_non_members = self.empty.clone();
        for member in topology.members.values() {
            empty_from_non_members = empty_from_non_members.of_others(&member.server_uuid);
        }
        proven.union(&empty_from_non_members)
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
    if !snapshot.is_usable() || server.clone_record.is_some() {
        return None;
    }

    let (facts, _) = server.facts.as_ref()?;
    let topology = snapshot.topology.record()?;
    match topology.standby() {
        Some(link) => not_on_source(server, facts, link),
        None => not_on_primary(server, facts, snapshot, topology),
    }
}

/// Returns the [`candidates`] on a member of a standby.
fn not_on_source(server: &Server, facts: &ServerFacts, link: &Link) -> Option<GtidSet> {
    let source = server.remote.head.as_ref()?;
    let before_link = link.local.as_ref()?;

    let own_since_link = facts.executed.of_server(&facts.server_uuid).subtract(before_link);
    let possibly_errant = own_since_link.union(&server.errant).union(&server.no_ops);
    Some(possibly_errant.subtract(&source.executed))
}

/// Returns the [`candidates`] on a member of a cluster that is not a standby.
fn not_on_primary(
    server: &Server,
    facts: &ServerFacts,
    snapshot: &ClusterSnapshot,
    topology: &Topology,
) -> Option<GtidSet> {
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
    let from_other_origins = unpublished.union(&server.errant).of_others(&writer.server_uuid);

    let after_handover = match &topology.handover {
        Some(handover) => facts.received().subtract(&handover.final_set),
        None => GtidSet::new(),
    };
    Some(from_other_origins.union(&after_handover))
}

/// Returns the GTIDs that a read-only server has assigned between the last reading and `next`.
pub fn newly_logged(server: &Server, next: &ServerFacts) -> GtidSet {
    let Some((last, _)) = &server.facts else {
        return GtidSet::new();
    };

    let stayed_read_only = last.super_read_only && next.super_read_only;
    if !stayed_read_only || last.incarnation != next.incarnation {
        return GtidSet::new();
    }
    next.executed.subtract(&last.executed).of_server(&last.server_uuid)
}

/// Returns the GTIDs that a comparison with the primary ignores. While no-ops are being logged, that includes those
/// logged since the last reading, or no comparison would ever pass. The next reading classifies them.
pub fn not_compared(server: &Server) -> GtidSet {
    if let Some((facts, _)) = &server.facts
        && facts.super_read_only
        && !server.no_ops.is_empty()
    {
        let own_after_reading = GtidSet::all_of(&facts.server_uuid).subtract(&facts.executed);
        return server.no_ops.union(&own_after_reading);
    }
    server.no_ops.clone()
}

/// Returns the GTIDs that this server's vote offers. Its own no-ops are left out, unless they are in `acknowledged`,
/// which the next primary must have.
pub(crate) fn offered(server: &Server, facts: &ServerFacts, acknowledged: &GtidSet) -> GtidSet {
    let own_no_ops = server.no_ops.of_server(&facts.server_uuid);
    let omitted = own_no_ops.subtract(acknowledged);
    facts.received().subtract(&omitted)
}

/// Returns the no-ops that other members have proven. A member is believed only about GTIDs with its own UUID.
pub fn proven_by_peers(snapshot: &ClusterSnapshot, own_uuid: &str) -> GtidSet {
    let mut proven = GtidSet::new();
    for agent in snapshot.agents.values() {
        if let Some(peer) = &agent.record.server
            && peer.server_uuid != own_uuid
        {
            proven = proven.union(&peer.no_ops.of_server(&peer.server_uuid));
        }
    }
    proven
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
    let no_ops = ctx.view.server.no_ops.of_others(&primary.server_uuid);
    if no_ops.is_empty() {
        return None;
    }

    let topology = &ctx.topology()?.record;
    if topology.primary.is_none() || topology.draining {
        return None;
    }

    // Publish first: if the primary dies right after the commit, the other replicas need our proof.
    let is_published = ctx.server_of(ctx.me())?.no_ops.contains(&no_ops);
    let is_due = ctx.attempts(MysqlKind::ReconcileNoOps).is_due(retry::RECONCILE_NO_OPS);
    if !is_published || !is_due {
        return None;
    }

    Some(MysqlAction::ReconcileNoOps {
        address: primary.address.clone(),
        server_uuid: primary.server_uuid.clone(),
        set: no_ops,
    })
}
