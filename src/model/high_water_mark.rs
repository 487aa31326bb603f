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

use super::facts::ServerFacts;
use super::gtid::GtidSet;
use super::time::Moment;

/// All GTIDs that a server has been seen to have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HighWaterMark {
    /// The `server_uuid`.
    uuid: String,
    high_water: GtidSet,
    /// When this process last applied a reading.
    taken: Option<Moment>,
    /// How many times the server has lost transactions.
    losses: u64,
}

impl HighWaterMark {
    /// Applies a reading that started at `asked`, and stores the loss count in it for `ServerFacts::data_incarnation`.
    /// Returns the missing GTIDs if it detects a loss.
    pub fn observe(&mut self, facts: &mut ServerFacts, asked: Moment, now: Moment) -> Option<GtidSet> {
        let received = facts.received();
        let missing = self.high_water.subtract(&received);
        let another = !self.uuid.is_empty() && self.uuid != facts.server_uuid;
        // Overlapping readings can arrive out of order. Only compare one that started after the last was applied.
        let comparable = self.taken.is_none_or(|taken| asked > taken);
        let lost = another || (comparable && !missing.is_empty());
        self.high_water = if lost { received } else { self.high_water.union(&received) };
        self.losses += u64::from(lost);
        self.taken = Some(now);
        self.uuid.clone_from(&facts.server_uuid);
        facts.losses = self.losses;
        lost.then_some(missing)
    }

    /// Returns how many times the server has lost transactions.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses
    }

    /// Returns whether there is a mark to persist.
    #[must_use]
    pub fn is_known(&self) -> bool {
        !self.uuid.is_empty()
    }

    /// Serializes the mark for the state file.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{} {} {}", self.losses, self.uuid, self.high_water)
    }

    /// Parses the state file. Returns `None` if it is malformed. The GTID set may be empty.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (losses, rest) = text.split_once(' ')?;
        let (uuid, most) = rest.split_once(' ').unwrap_or((rest, ""));
        Some(Self { uuid: uuid.to_owned(), high_water: most.parse().ok()?, taken: None, losses: losses.parse().ok()? })
    }

    /// Replaces an unreadable mark, which may hide a loss. `losses` must differ from every earlier count.
    #[must_use]
    pub fn unknown(losses: u64) -> Self {
        Self { losses, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(last: u64) -> ServerFacts {
        let executed = if last == 0 { GtidSet::new() } else { format!("{UUID}:1-{last}").parse().unwrap() };
        ServerFacts { server_uuid: UUID.into(), executed, incarnation: "boot/7/9".into(), ..ServerFacts::default() }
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
        assert_eq!(incarnation(&mut high_water, &[0, 3]), "boot+1", "a copy that was broken off");
        assert_eq!(incarnation(&mut high_water, &[9, 12]), "boot+1", "it has caught up: the life stays");
        assert_eq!(incarnation(&mut high_water, &[11]), "boot+2", "an older backup");
    }

    #[test]
    fn high_water_mark_survives_an_agent_restart() {
        let mut before = HighWaterMark::default();
        incarnation(&mut before, &[9, 0, 7]);
        let mut after = HighWaterMark::parse(&before.text()).unwrap();
        assert_eq!(incarnation(&mut after, &[8]), "boot+1");
        let mut after = HighWaterMark::parse(&before.text()).unwrap();
        assert_eq!(incarnation(&mut after, &[6]), "boot+2");
        for text in ["", "1", "x y z", "1 uuid no-set"] {
            assert_eq!(HighWaterMark::parse(text), None, "{text}");
        }
        assert!(!HighWaterMark::default().is_known());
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
        let mut other = ServerFacts { server_uuid: UUID.replace('1', "2"), ..facts(9) };
        assert!(high_water.observe(&mut other, Moment(9), Moment(9)).is_some());
        assert_eq!(other.data_incarnation(), "boot+1");
    }
}
