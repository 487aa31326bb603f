//! Finds a member's record in `topology`.

use crate::model::records::{Topology, Variants, Verification};

/// Returns a member's record, unless its server has been replaced since.
pub fn of<'a>(topology: &'a Topology, name: &str) -> Option<&'a Verification> {
    let member = topology.members.get(name)?;
    topology
        .verification
        .get(name)
        .filter(|record| record.server_uuid == member.server_uuid)
}

/// Returns the name of the primary, or of the last writer while there is no primary.
pub(super) fn head(topology: &Topology) -> Option<&str> {
    topology.primary.as_deref().or(topology.last_writer.as_deref())
}

/// Returns the variants of the primary or last writer. They are empty if it has no record.
pub(super) fn head_variants(topology: &Topology) -> Variants {
    let record = head(topology).and_then(|name| of(topology, name));
    record.map(|record| record.variants.clone()).unwrap_or_default()
}

/// Returns a member's record for an update. If its current server has none, creates one with the variants of `source`.
/// Returns `None` if `name` is not a member.
pub(super) fn entry<'a>(topology: &'a mut Topology, name: &str, source: &Variants) -> Option<&'a mut Verification> {
    if of(topology, name).is_none() {
        let server_uuid = topology.members.get(name)?.server_uuid.clone();
        let new = Verification {
            server_uuid,
            variants: source.clone(),
            ..Verification::default()
        };
        topology.verification.insert(name.to_owned(), new);
    }
    topology.verification.get_mut(name)
}
