//! A server's GTID high-water mark. If the server later has fewer transactions, it gets a new incarnation
//! (`docs/internals/hazards.md#7-relay-log-loss`).
//!
//! The quorum assumes that a server keeps what it acknowledged or wrote. That holds until the host reboots, because the
//! page cache outlives mysqld. It does not hold after a clone, a restored backup or `RESET BINARY LOGS AND GTIDS`. In a
//! chaos test, an interrupted clone left a sync set member empty, and its vote still counted.
//!
//! The agent therefore persists every GTID that it has seen on the server. A reading that lacks any of them starts a
//! new incarnation, whose votes count once the primary has seen it catch up (`sync_set::record_incarnation`).
//!
//! A loss goes undetected if `state_dir` is lost too, or if it covers only the last seconds before both the agent and
//! the server stopped.

use serde::{Deserialize, Serialize};

use super::facts::ServerFacts;
use super::gtid::GtidSet;
use super::time::Moment;

/// All GTIDs that a server has been seen to have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HighWaterMark {
    /// The `server_uuid`.
    uuid: String,
    gtids: GtidSet,
    /// When this process last applied a reading.
    #[serde(skip)]
    taken: Option<Moment>,
    /// How many times the server has lost transactions.
    losses: u64,
}

impl HighWaterMark {
    /// Creates a mark that no reading of this process has changed. `uuid` is empty if it is unknown.
    #[must_use]
    pub fn new(uuid: String, gtids: GtidSet, losses: u64) -> Self {
        Self {
            uuid,
            gtids,
            taken: None,
            losses,
        }
    }

    /// Applies a reading that started at `asked`, and stores the loss count in it for `ServerFacts::data_incarnation`.
    /// Returns the missing GTIDs if it detects a loss.
    pub(crate) fn observe(&mut self, facts: &mut ServerFacts, asked: Moment, now: Moment) -> Option<GtidSet> {
        let received = facts.received();
        let missing = self.gtids.subtract(&received);

        let is_another_server = !self.uuid.is_empty() && self.uuid != facts.server_uuid;
        // Overlapping readings can arrive out of order. Only compare one that started after the last was applied.
        let is_comparable = self.taken.is_none_or(|taken| asked > taken);
        let has_lost_data = is_another_server || (is_comparable && !missing.is_empty());

        if has_lost_data {
            self.gtids = received;
            self.losses += 1;
        } else {
            self.gtids = self.gtids.union(&received);
        }
        self.taken = Some(now);
        self.uuid.clone_from(&facts.server_uuid);
        facts.losses = self.losses;

        has_lost_data.then_some(missing)
    }

    /// Returns how many times the server has lost transactions.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses
    }

    /// Returns the mark as the next process will read it.
    #[must_use]
    pub fn persisted(&self) -> Self {
        Self {
            taken: None,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(last: u64) -> ServerFacts {
        let executed = if last == 0 {
            GtidSet::new()
        } else {
            format!("{UUID}:1-{last}").parse().unwrap()
        };
        ServerFacts {
            server_uuid: UUID.into(),
            executed,
            incarnation: "boot/7/9".into(),
            ..ServerFacts::default()
        }
    }

    const UUID: &str = "11111111-1111-1111-1111-111111111111";

    /// Returns the incarnation after these non-overlapping readings.
    fn incarnation(high_water: &mut HighWaterMark, readings: &[u64]) -> String {
        let mut incarnation = String::new();
        for last in readings {
            let at = high_water.taken.map_or(1, |taken| taken.0 + 1);
            let mut facts = facts(*last);
            high_water.observe(&mut facts, Moment(at), Moment(at));
            incarnation = facts.data_incarnation();
        }
        incarnation
    }

    /// See `docs/internals/hazards.md#7-relay-log-loss`.
    #[test]
    fn lost_transactions_start_a_new_incarnation() {
        let mut high_water = HighWaterMark::default();
        assert_eq!(incarnation(&mut high_water, &[5, 9, 9]), "boot");
        assert_eq!(
            incarnation(&mut high_water, &[0, 3]),
            "boot+1",
            "a copy that was broken off"
        );
        assert_eq!(
            incarnation(&mut high_water, &[9, 12]),
            "boot+1",
            "it has caught up: the life stays"
        );
        assert_eq!(incarnation(&mut high_water, &[11]), "boot+2", "an older backup");
    }

    #[test]
    fn high_water_mark_survives_an_agent_restart() {
        let mut before = HighWaterMark::default();
        incarnation(&mut before, &[9, 0, 7]);
        let mut after = before.persisted();
        assert_eq!(incarnation(&mut after, &[8]), "boot+1");
        let mut after = before.persisted();
        assert_eq!(incarnation(&mut after, &[6]), "boot+2");
    }

    #[test]
    fn overlapping_readings_are_not_compared() {
        let mut high_water = HighWaterMark::default();
        high_water.observe(&mut facts(9), Moment(5), Moment(8));
        assert_eq!(
            high_water.observe(&mut facts(8), Moment(6), Moment(9)),
            None,
            "begun before the other was taken in"
        );
        assert!(high_water.observe(&mut facts(8), Moment(10), Moment(11)).is_some());
    }

    #[test]
    fn changed_server_uuid_starts_a_new_incarnation() {
        let mut high_water = HighWaterMark::default();
        incarnation(&mut high_water, &[3]);
        let mut other = ServerFacts {
            server_uuid: UUID.replace('1', "2"),
            ..facts(9)
        };
        assert!(high_water.observe(&mut other, Moment(9), Moment(9)).is_some());
        assert_eq!(other.data_incarnation(), "boot+1");
    }
}
