//! A cluster and its standby have the same accounts, so a rotation treats them as one.

use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// Returns `own` with the hosts of the `other` site, each named `cluster/name`. The primary is the active side's.
pub(super) fn merged(own: &ClusterSnapshot, other: Option<&ClusterSnapshot>) -> ClusterSnapshot {
    let mut all = own.clone();
    let (Node::Present(ours), Some(other)) = (&mut all.topology, other) else {
        return all;
    };
    let Some(theirs) = other
        .topology
        .record()
        .filter(|it| other.is_usable() && it.primary.is_some())
    else {
        return ClusterSnapshot::default();
    };
    let name = |name: &String| format!("{}/{name}", theirs.cluster);
    ours.record
        .members
        .extend(theirs.members.iter().map(|(key, member)| (name(key), member.clone())));
    if ours.record.standby().is_some() {
        ours.record.primary = theirs.writer().map(name);
    }
    for (key, node) in &other.agents {
        all.agents.entry(name(key)).or_insert_with(|| node.clone()).record.name = name(key);
    }
    all
}

/// Returns the cluster of a host at the other site.
pub(super) fn cluster_of(name: &str) -> Option<&str> {
    name.split_once('/').map(|(cluster, _)| cluster)
}
