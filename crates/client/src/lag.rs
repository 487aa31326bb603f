//! Replication lag, as estimated from the agents' reports.

use std::time::Duration;

use mysql_ha_topology::model::records::{AgentRecord, ServerRecord};
use mysql_ha_topology::model::snapshot::Versioned;
use mysql_ha_topology::model::time::Moment;

/// A replica's published lag, and when it was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lag {
    published: Duration,
    observed_at: Moment,
}

impl Lag {
    /// Returns the lag in an agent's record, or `None` if its server is unhealthy or the lag is unknown.
    pub(super) fn published_by(agent: &Versioned<AgentRecord>) -> Option<Self> {
        let server = agent.record.server.as_ref()?;
        if !server.healthy {
            return None;
        }

        Some(Self {
            published: Duration::from_millis(server.lag_ms?),
            observed_at: agent.first_seen,
        })
    }

    /// Returns the lag plus the age of the report, since a stopped agent cannot report that its replica falls behind.
    /// A recent report of zero lag still counts as zero.
    pub(super) fn at(self, now: Moment) -> Duration {
        let age = now.since(self.observed_at);
        if self.published.is_zero() && age <= ServerRecord::ZERO_LAG_LIFETIME {
            return Duration::ZERO;
        }
        self.published + age
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_report_proves_zero_lag() {
        let at = |published, age| {
            let lag = Lag {
                published: Duration::from_millis(published),
                observed_at: Moment(0),
            };
            lag.at(Moment(0) + Duration::from_millis(age)).as_millis()
        };
        assert_eq!([at(0, 2_000), at(0, 2_001), at(300, 1_000)], [0, 2_001, 1_300]);
    }
}
