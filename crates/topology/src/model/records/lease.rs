//! `master` and `lease`: which member may be writable, and for how long.

use serde::{Deserialize, Serialize};

use super::serde_helpers::{counter, is_zero};
use crate::model::gtid::GtidSet;
use crate::model::time::Moment;

/// `master`: ephemeral node of the primary's agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Master {
    /// The agent's name.
    pub name: String,
    /// The epoch it holds.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// The server's `host:port`.
    pub address: String,
    /// The server's UUID.
    pub server_uuid: String,
    /// The host's boot id (`/proc/sys/kernel/random/boot_id`).
    pub boot_id: String,
    /// Identifies the agent process. A restarted agent recognizes its predecessor's nodes by name and boot id.
    pub instance: String,
}

/// `lease`: a persistent node that every renewal rewrites. It is independent of the session
/// (`docs/internals/protocol.md#lease`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The holder's name.
    pub name: String,
    /// The holder's epoch.
    #[serde(deserialize_with = "counter")]
    pub epoch: u64,
    /// Counts renewals.
    #[serde(deserialize_with = "counter")]
    pub sequence: u64,
    /// How long other agents wait after first seeing this version, in milliseconds. During a pause, it is at least the
    /// remaining pause time.
    pub ttl_ms: u64,
    /// The failsafe window in milliseconds (`failover.failsafe`), or 0 if disabled. The holder may stay writable this
    /// long after an acknowledged heartbeat. A successor waits as long after its quorum stopped replicating.
    #[serde(rename = "proof_ms", default, skip_serializing_if = "is_zero")]
    pub failsafe_window_ms: u64,
    /// How long after this version a renewal is overdue, in milliseconds. Above 0 only if the holder consents to being
    /// replaced before its lease expires (`failover.fast_takeover`).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub overdue_ms: u64,
    /// Whether the holder has made its server writable (or is about to).
    #[serde(rename = "opened")]
    pub writes_enabled: bool,
    /// Transactions known to be executed *and* acknowledged. A candidate that lacks any has lost writes.
    #[serde(default)]
    pub watermark: GtidSet,
    /// The holder's MySQL version when it took the role. It outlasts the holder's agent record.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mysql_version: String,
    /// The holder had enabled writes, is now proven read-only or dead, and gave up the lease. A successor need not
    /// wait.
    #[serde(default)]
    pub released: bool,
    /// The operation id of the pause that the holder has acknowledged. The lease then lasts for `ttl_ms` without
    /// renewal, and no election starts until the holder renews it without this field
    /// (`docs/internals/hazards.md#12-unseen-resume`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<String>,
    /// When this version was sent, on the holder's clock (`timing::sent_by`). The lease keeper sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<Sent>,
}

impl Lease {
    /// `ttl_ms` of an indefinite pause: 100 years, which every JSON reader can represent.
    pub const FOREVER_MS: u64 = 100 * 365 * 24 * 3_600_000;
}

/// A timestamp from one agent process. Only timestamps from the same process are comparable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// The agent process.
    pub instance: String,
    /// Microseconds, rounded down. Nanoseconds since boot can exceed the integer range of some JSON readers.
    pub at_us: u64,
}

impl Sent {
    /// Creates a timestamp for the process `instance`.
    #[must_use]
    pub fn new(instance: &str, at: Moment) -> Self {
        Sent {
            instance: instance.to_owned(),
            at_us: at.0 / 1000,
        }
    }

    /// Returns the time on that process's clock.
    #[must_use]
    pub fn at(&self) -> Moment {
        Moment(self.at_us.saturating_mul(1000))
    }
}
