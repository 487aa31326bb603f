//! A cluster and its standby have the same accounts, so a rotation treats them as one.

use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// Returns `own` with the hosts of the `other` site, each named `cluster/name`. The primary is the active site's.
/// Returns an empty snapshot, which blocks the rotation, if the other site cannot be read or has no primary.
pub(super) fn merged(own: &ClusterSnapshot, other: Option<&ClusterSnapshot>) -> ClusterSnapshot {
    let mut merged = own.clone();
    let Some(other) = other else { return merged };
    let Node::Present(ours) = &mut merged.topology else {
        return merged;
    };

    let Some(theirs) = other.topology.record() else {
        return ClusterSnapshot::default();
    };
    if !other.is_usable() || theirs.primary.is_none() {
        return ClusterSnapshot::default();
    }

    let qualified = |name: &String| format!("{}/{name}", theirs.cluster);
    for (name, member) in &theirs.members {
        ours.record.members.insert(qualified(name), member.clone());
    }
    if ours.record.standby().is_some() {
        ours.record.primary = theirs.writer().map(qualified);
    }

    for (name, node) in &other.agents {
        let agent = merged.agents.entry(qualified(name)).or_insert_with(|| node.clone());
        agent.record.name = qualified(name);
    }
    merged
}

/// Returns the cluster of a host at the other site, or `None` for a host at this site.
pub(super) fn cluster_of(name: &str) -> Option<&str> {
    name.split_once('/').map(|(cluster, _)| cluster)
}
