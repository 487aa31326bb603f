//! How many votes an election needs, and whose votes count, according to the `durability` record.

use super::records::{Durability, DurabilityMode};

/// Wildcard that matches any host boot in [`Durability::incarnations`].
const ANY_BOOT: char = '*';

/// Returns the data replacement counter of an incarnation (`ServerFacts::data_incarnation`), if it has one.
fn losses(incarnation: &str) -> Option<&str> {
    incarnation.rsplit_once('+').map(|(_, losses)| losses)
}

/// The election's rules for [`Durability`]. They are kept apart from the record, which clients compile too.
pub trait VotingRules {
    /// Returns the election quorum. Each commit is on k members of the sync set S, so any |S| − k + 1 include one.
    fn votes_needed(&self) -> usize;

    /// Returns true if this incarnation is certain to have everything that the server ever acknowledged
    /// (`docs/internals/hazards.md#7-relay-log-loss`). Without an entry, any incarnation qualifies unless its data was
    /// replaced. The last writer needs no entry as long as its data was never replaced.
    fn retains_acked_writes(&self, name: &str, incarnation: &str) -> bool;

    /// Records the primary's own incarnation if needed. A primary has executed everything it acknowledged, so its vote
    /// normally suffices in any incarnation (`docs/internals/hazards.md#13-last-writer-lockout`). If its commits are
    /// not `synced`, a host crash can lose the latest ones.
    fn record_own_incarnation(&mut self, name: &str, incarnation: String, synced: bool);

    /// Lets votes count even if the voter's host has rebooted. Data replaced since it was recorded still does not.
    fn accept_any_boot(&mut self);
}

impl VotingRules for Durability {
    fn votes_needed(&self) -> usize {
        let ack_count = usize::try_from(self.ack_count()).unwrap_or(usize::MAX);
        (self.sync.len() + 1).saturating_sub(ack_count).max(1)
    }

    fn retains_acked_writes(&self, name: &str, incarnation: &str) -> bool {
        match self.incarnations.get(name) {
            None => losses(incarnation).is_none(),
            Some(known) if known.starts_with(ANY_BOOT) => losses(known) == losses(incarnation),
            Some(known) => known == incarnation,
        }
    }

    fn record_own_incarnation(&mut self, name: &str, incarnation: String, synced: bool) {
        self.incarnations.remove(name);
        if self.mode == DurabilityMode::Async {
            return;
        }

        if !synced {
            self.incarnations.insert(name.to_owned(), incarnation);
        } else if let Some(losses) = losses(&incarnation) {
            // Valid across reboots, until the data is replaced again.
            self.incarnations
                .insert(name.to_owned(), format!("{ANY_BOOT}+{losses}"));
        }
    }

    fn accept_any_boot(&mut self) {
        // A server whose data was never replaced needs no entry: without one, any boot qualifies.
        let recorded = std::mem::take(&mut self.incarnations);
        for (name, incarnation) in recorded {
            if let Some(losses) = losses(&incarnation) {
                self.incarnations.insert(name, format!("{ANY_BOOT}+{losses}"));
            }
        }
    }
}
