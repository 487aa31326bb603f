//! Makes one server's restored data the cluster's, for `init --restore` (`docs/internals/hazards.md#38-discarded-transactions-return`).

use std::collections::BTreeMap;

use crate::findings;
use crate::model::action::{Op, Path};
use crate::model::gtid::GtidSet;
use crate::model::node_config::NodeConfig;
use crate::model::reason::Reason;
use crate::model::records::{Durability, DurabilityMode, MemberState, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Wall;
use crate::records::topology::new_member;

const FENCE: &str = "hint: run 'mysql-ha-agent pause', and 'mysql-ha-agent fence' on the primary";

/// Returns whether the cluster's data is already that of the server `uuid`, which has `executed`.
#[must_use]
pub fn is_done(snapshot: &ClusterSnapshot, name: &str, uuid: &str, executed: &GtidSet) -> bool {
    let is_ours = |topology: &Topology| topology.members.get(name).is_some_and(|member| member.server_uuid == uuid);
    snapshot.topology.record().is_some_and(|topology| topology.reason == Reason::Restored && is_ours(topology))
        && snapshot.last_writer() == Some(name)
        && snapshot.lease.record().is_none_or(|lease| executed.contains(&lease.watermark))
}

/// Returns the cluster's known transactions that a server with `executed` lacks.
#[must_use]
pub fn discarded(snapshot: &ClusterSnapshot, executed: &GtidSet) -> GtidSet {
    let watermark = snapshot.lease.record().map(|lease| lease.watermark.clone()).unwrap_or_default();
    let servers = snapshot.agents.values().filter_map(|agent| agent.record.server.as_ref());
    servers.fold(watermark, |all, server| all.union(&server.received())).subtract(executed)
}

/// Returns whether the server `uuid`, which has `executed`, could give discarded GTIDs to other transactions.
#[must_use]
pub fn needs_uuid(snapshot: &ClusterSnapshot, uuid: &str, executed: &GtidSet) -> bool {
    snapshot.topology.record().is_some_and(|topology| has_used(topology, uuid))
        || !executed.union(&discarded(snapshot, executed)).of_server(uuid).is_empty()
}

fn has_used(topology: &Topology, uuid: &str) -> bool {
    topology.detached.contains(uuid) || topology.members.values().any(|member| member.server_uuid == uuid)
}

/// Returns the `topology` to replace. `writable` has the answer of each server that could be asked.
///
/// # Errors
/// Why the data must not be replaced now, with a hint.
pub fn check<'a>(
    node: &NodeConfig,
    snapshot: &'a ClusterSnapshot,
    writable: &BTreeMap<String, bool>,
) -> Result<&'a Topology, String> {
    let (topology, me) = (findings::topology(snapshot)?, &node.name);
    let agents = snapshot.agents.values().map(|agent| &agent.record);
    let reported = agents.filter(|agent| agent.server.as_ref().is_some_and(|it| it.writable)).map(|agent| &agent.name);
    let asked = writable.iter().filter(|(_, is_writable)| **is_writable).map(|(name, _)| name);
    // Without the lease, the next primary waits for a whole TTL. That does not end a pause.
    let paused = snapshot.lease.record().filter(|lease| lease.paused.is_some() && !lease.released);
    Err(if topology.standby().is_some() {
        "this cluster is a standby; hint: restore its source, or run 'mysql-ha-agent standby promote' first".to_owned()
    } else if let Some(master) = snapshot.master.record() {
        format!("{} has the primary role; {FENCE}", master.name)
    } else if let Some(name) = reported.chain(asked).next() {
        format!("{name} is writable; hint: run SET GLOBAL read_only=ON there if it has the restored data; {FENCE}")
    } else if let Some(lease) = paused.filter(|lease| !writable.contains_key(&lease.name)) {
        format!("{} may be writable; {FENCE}; hint: if that host is gone, delete the cluster's lease znode", lease.name)
    } else if node.priority == 0 || node.non_sync {
        format!("{me} cannot be promoted; hint: check its failover.priority and replica.sync")
    } else {
        return Ok(topology);
    })
}

/// Returns the transaction after which only the server `uuid` can be elected, and all others need a clone.
///
/// # Panics
/// If `uuid` is a member's, or was detached.
#[must_use]
pub fn transaction(node: &NodeConfig, snapshot: &ClusterSnapshot, old: &Topology, uuid: &str, now: Wall) -> Vec<Op> {
    assert!(!has_used(old, uuid), "the restored server must have a new server_uuid");
    let mut members = old.members.clone();
    members.values_mut().for_each(|member| member.state = MemberState::Na);
    let detached = members.values().map(|member| &member.server_uuid).chain(&old.detached).cloned().collect();
    members.insert(node.name.clone(), new_member(&node.address, uuid, MemberState::Na));
    let degraded = node.durability == DurabilityMode::Lossless;
    let durability = Durability { degraded, ..Durability::without_members(node.durability_settings()) };
    let epoch = old.epoch + 1;
    let next = Topology {
        primary: None,
        // No rewind may reach across this epoch.
        forced: Some(epoch),
        detached,
        filters: old.filters.clone(),
        link: old.link.clone(),
        ..Topology::initial(&old.cluster, epoch, &node.name, now, Reason::Restored, members, durability)
    };
    // The lease's watermark has the discarded transactions. A pause or maintenance would prevent the promotion.
    let obsolete = [
        (Path::Lease, snapshot.lease.version()),
        (Path::Pause, snapshot.pause.version()),
        (Path::Maintenance, snapshot.maintenance_of(&node.name).and(snapshot.maintenance.version())),
    ];
    let deletions = obsolete.into_iter().filter_map(|(path, version)| Some(Op::Delete(path, version?)));
    deletions.chain([Op::set_topology(next, snapshot.topology.version().unwrap_or_default())]).collect()
}
