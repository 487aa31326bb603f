//! Data conflicts of an applier. They show that a replica's rows were not the primary's, and an operator who skips the
//! transaction makes that worse. The member is suspected until it has been compared or cloned.

use super::members::{self, entry, head_variants};
use super::overflow::MAX_OBJECTS;
use super::unverified::{HINT, known_at};
use crate::model::message::Message;
use crate::model::records::{Conflict, Topology};

/// Returns a member's conflicts that no comparison has settled.
pub fn of<'a>(topology: &'a Topology, name: &str) -> Option<&'a Conflict> {
    members::of(topology, name)?.conflict.as_ref()
}

/// Returns `topology` with the `conflict` of the member `name`. `None` if it has that already, or if a comparison or a
/// clone has begun since. The agent therefore need not remember which conflicts it has reported.
pub(crate) fn recorded(topology: &Topology, name: &str, conflict: &Conflict) -> Option<Topology> {
    if let Some(record) = members::of(topology, name) {
        let cloned_at = record.clone.as_ref().map(|clone| &clone.began);
        let reported_at = record.conflict.as_ref().map(|known| &known.at);
        if known_at(record).max(cloned_at).max(reported_at) >= Some(&conflict.at) {
            return None;
        }
    }

    let mut next = topology.clone();
    let record = entry(&mut next, name, &head_variants(topology))?;
    let known = record.conflict.get_or_insert_default();
    known.at = conflict.at.clone();
    let space = MAX_OBJECTS.saturating_sub(known.tables.len());
    known.tables.extend(conflict.tables.iter().take(space).cloned());
    Some(next)
}

/// Describes a member's conflicts that no comparison has settled, if it has any.
pub(crate) fn finding(topology: &Topology, name: &str) -> Option<Message> {
    let tables: Vec<&str> = of(topology, name)?.tables.iter().map(String::as_str).collect();

    let mut problem = "its data is unverified, because its applier has met a data conflict".to_owned();
    if !tables.is_empty() {
        problem.push_str(&format!(" in {}", tables.join(", ")));
    }
    Some(Message::new(problem).with_hint(format!("once {name} replicates, {HINT}")))
}
