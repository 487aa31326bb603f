//! Why commits may have returned without their acknowledgements, although `topology` required them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The evidence that semi-sync was bypassed (`docs/internals/protocol.md#bypassed-semi-sync`). The codes are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bypass {
    /// Semi-sync was on, but commits neither waited nor asked a replica for an acknowledgement.
    NoWait,
    /// Semi-sync was disabled, or fell back to asynchronous replication.
    SwitchedOff,
    /// MySQL's ack count was lower than the recorded one.
    LowAckCount,
    /// The primary began a binary log whose name does not sort after the previous one.
    LogOrder,
    /// The agent has released commits that kept the replicas from attaching.
    Deadlock,
    /// The primary has shut down without enough replicas, and its binary log is unreadable.
    Shutdown,
    /// The primary's GTID history no longer matches that of any replica.
    BrokenHistory,
    /// A code written by a newer version.
    #[serde(other)]
    Unknown,
}

impl Bypass {
    /// The kinds of evidence that this version detects.
    pub const ALL: [Self; 7] = [
        Self::NoWait,
        Self::SwitchedOff,
        Self::LowAckCount,
        Self::LogOrder,
        Self::Deadlock,
        Self::Shutdown,
        Self::BrokenHistory,
    ];

    /// Returns whether the primary's probes find this, as opposed to a rule that records it.
    #[must_use]
    pub fn is_probed(self) -> bool {
        !matches!(self, Self::Deadlock | Self::Shutdown | Self::BrokenHistory)
    }

    /// Returns the code used in records, logs and metrics.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Self::NoWait => "no_wait",
            Self::SwitchedOff => "switched_off",
            Self::LowAckCount => "low_ack_count",
            Self::LogOrder => "log_order",
            Self::Deadlock => "deadlock",
            Self::Shutdown => "shutdown",
            Self::BrokenHistory => "broken_history",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Bypass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoWait => "the primary's commits did not wait for a replica, although semi-sync was ON",
            Self::SwitchedOff => "semi-sync was switched off on the primary",
            Self::LowAckCount => "the primary's commits waited for fewer replicas than failover.sync_replicas",
            Self::LogOrder => {
                "the primary began a binary log whose name does not sort after the previous one, so its commits may \
                 not have waited for a replica"
            }
            Self::Deadlock => {
                "waiting commits kept the replicas from attaching, so the agent disconnected the clients and let those \
                 commits finish"
            }
            Self::Shutdown => "the primary has shut down, and no replica is known to have the end of its binary log",
            Self::BrokenHistory => "no replica has the primary's data until one is cloned",
            Self::Unknown => "the primary's commits may not have waited for a replica",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_and_metrics_use_the_same_codes() {
        for bypass in Bypass::ALL {
            assert_eq!(serde_json::to_value(bypass).unwrap(), bypass.code());
        }
        assert_eq!(serde_json::from_str::<Bypass>("\"newer\"").unwrap(), Bypass::Unknown);
    }
}
