//! `agents/<name>`: what an agent publishes about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::durability::DurabilitySettings;
use super::lease::Sent;
use super::serde_helpers::is_false;
use super::server::ServerRecord;
use crate::model::lifecycle::Lifecycle;
use crate::model::link::LinkReport;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::time::Wall;

/// `agents/<name>`: an agent's latest observation of its server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentRecord {
    /// The agent's name.
    pub name: String,
    /// The server's `host:port`.
    pub address: String,
    /// The host's boot id.
    pub boot_id: String,
    /// Device and inode of `state_dir`. Its lock proves that a predecessor is dead, so only an agent with the same
    /// directory can take over. None if it cannot be examined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// The agent process.
    pub instance: String,
    /// The program's version.
    pub agent_version: String,
    /// The records and the protocol that the agent understands ([`crate::model::format`]).
    pub format: u32,
    /// When this was observed.
    pub at: Wall,
    /// The configured `zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// `failover.priority`.
    pub priority: u32,
    /// `failover.mode`.
    #[serde(default, skip_serializing_if = "Mode::is_automatic")]
    pub mode: Mode,
    /// Fenced manually with `fence`. The server votes and replicates but cannot be promoted.
    #[serde(rename = "fenced_by_hand", default, skip_serializing_if = "is_false")]
    pub manually_fenced: bool,
    /// Free-form labels set by the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// The server's role according to its agent.
    pub role: Role,
    /// The name of the rule that matched last. It is for people: no decision may depend on it.
    #[serde(rename = "row")]
    pub rule: String,
    /// The decision's reason code.
    pub reason: Reason,
    /// A human-readable explanation.
    pub detail: Message,
    /// What the other members must know about this agent's part in an election.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stance: Option<Stance>,
    /// An action keeps failing, as `detail` explains. This is a problem whatever the reason code.
    #[serde(default, skip_serializing_if = "is_false")]
    pub needs_operator: bool,
    /// The configured durability settings, which may not be in effect.
    pub proposes: DurabilitySettings,
    /// The configured promotion limits, used to assess failover readiness.
    pub limits: Limits,
    /// How often the agent reports.
    pub intervals: Intervals,
    /// Unless something changes, the next record follows only after [`Intervals::idle`].
    #[serde(default, skip_serializing_if = "is_false")]
    pub idle: bool,
    /// The configured `mysql.replication.user`.
    pub replication_user: String,
    /// Whether a guard is running on this host, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<bool>,
    /// The current or last operation started by `rejoin` or `rejoin.policy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejoin: Option<RejoinRecord>,
    /// The `pre_promote` hook's result for a switchover. None without that hook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_promote: Option<PrePromoteRecord>,
    /// `failover.fast_takeover`.
    #[serde(default, skip_serializing_if = "is_false")]
    pub fast_takeover: bool,
    /// The pre-vote for a fast takeover: the `lease` version whose holder this agent finds unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspects: Option<i32>,
    /// The epoch in which this agent has seen `failover.cooldown` run out. An agent that has missed the failover cannot
    /// tell that from its own clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cooled_down_epoch: Option<u64>,
    /// `replica.sync` is false, or the member is in maintenance.
    #[serde(default, skip_serializing_if = "is_false")]
    pub non_sync: bool,
    /// `replica.source`. [`ServerRecord::source`] is the source in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_source: Option<String>,
    /// `degrade.allow_times` is 0.
    #[serde(default, skip_serializing_if = "is_false")]
    pub never_degrades: bool,
    /// The server denied the agent's last login.
    #[serde(default, skip_serializing_if = "is_false")]
    pub login_denied: bool,
    /// The server's state. None until it first responds.
    pub server: Option<ServerRecord>,
    /// The last rotation of secrets that this agent has taken part in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
    /// Keyed hashes of the logins that the agent and its guard have loaded.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fingerprints: BTreeSet<String>,
    /// The state of the cluster's link. Only the lease holder publishes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<LinkReport>,
    /// For how many more seconds this agent could enable writes. Set only while the standby does not answer it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_grace_s: Option<u64>,
    /// When that time ends at the earliest, on the clock of the agent process that holds the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_grace_end: Option<Sent>,
    /// The progress of the member's setup. Only a member in a container has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<Lifecycle>,
    /// The comparison of data that this agent runs, or has failed to finish.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<ComparisonReport>,
    /// The directories on this host that have saved data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saved_data: Vec<String>,
    /// The last `restore` command on this host, unless it has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreRun>,
}

/// The state of a `restore` command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreRun {
    /// Whether its process lives.
    pub is_running: bool,
    /// What it is doing, or was doing when it was killed.
    pub progress: String,
    /// About how many more seconds that takes, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining_s: Option<u64>,
    /// Why it has ended, with the ways on. None if it is running, or was killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<Message>,
}

impl RestoreRun {
    /// Returns the state of a command that is at work.
    pub fn running(progress: impl Into<String>, remaining: Option<Duration>) -> Self {
        Self {
            is_running: true,
            progress: progress.into(),
            remaining_s: remaining.map(|remaining| remaining.as_secs()),
            failure: None,
        }
    }

    /// Describes the progress and the remaining time.
    #[must_use]
    pub fn describe(&self) -> String {
        let progress = &self.progress;
        match self.remaining_s {
            None => progress.clone(),
            Some(seconds @ ..120) => format!("{progress}, about {seconds} s to go"),
            Some(seconds) => format!("{progress}, about {} min to go", seconds / 60),
        }
    }
}

/// The state of a comparison that an agent runs: an automatic one, or the one before a clone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonReport {
    /// False if the last attempt has left something uncompared.
    pub is_running: bool,
    /// Its progress, or else what went wrong.
    pub detail: Message,
}

impl AgentRecord {
    /// Returns the time after which the next record is due.
    #[must_use]
    pub fn next_due_after(&self) -> Duration {
        if self.idle {
            self.intervals.idle()
        } else {
            self.intervals.renew()
        }
    }
}

/// A server's role according to its own agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Holds the lease and is writable.
    Primary,
    /// Replicates, or is about to.
    Replica,
    /// Not decided yet.
    Unknown,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Primary => "primary",
            Self::Replica => "replica",
            Self::Unknown => "unknown",
        })
    }
}

/// An agent's part in an election, where its vote does not show that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stance {
    /// It stays out of elections, or is replacing its server's data.
    Abstains,
    /// It finds the primary's lease expired, and votes once enough members are ready too.
    ReadyToVote,
    /// It leads the election, and waits for `hooks.pre_promote`.
    AwaitsHook,
    /// A stance of a newer release.
    #[serde(other)]
    Unknown,
}

/// How much an agent does automatically (`failover.mode`). Each agent follows its own setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Promote automatically.
    #[default]
    Automatic,
    /// Fence and report; promote only when told to.
    Manual,
    /// Write nothing to MySQL; log what would be done.
    Observe,
}

impl Mode {
    fn is_automatic(&self) -> bool {
        *self == Mode::Automatic
    }
}

/// Configured limits that can prevent the automatic promotion of a healthy server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// `failover.cooldown`. Unit: milliseconds.
    pub cooldown_ms: u64,
    /// `failover.max_lag`. Unit: milliseconds.
    pub max_lag_ms: u64,
}

/// How often an agent reports. Members may differ, so others must judge the age of its record by these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intervals {
    /// `zookeeper.renew_interval`: the time between two records. Unit: milliseconds.
    pub renew_ms: u64,
    /// `heartbeat.interval`: the time between two readings of its server. Unit: milliseconds.
    pub heartbeat_ms: u64,
}

impl Intervals {
    /// Returns [`Self::renew_ms`].
    #[must_use]
    pub fn renew(self) -> Duration {
        Duration::from_millis(self.renew_ms)
    }

    /// Returns the time between two records of an idle replica.
    #[must_use]
    pub fn idle(self) -> Duration {
        const MAX_RENEWALS: u32 = 5;
        const DELIVERY_TIME: Duration = Duration::from_millis(300);

        // Clients must get the next record while they still believe its lag.
        let longest = ServerRecord::ZERO_LAG_LIFETIME.saturating_sub(DELIVERY_TIME);
        longest.clamp(self.renew(), self.renew() * MAX_RENEWALS)
    }

    /// Returns [`Self::heartbeat_ms`].
    #[must_use]
    pub fn heartbeat(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }
}

/// One host's progress in a rotation of secrets (`docs/guides/tls.md#rotate-secrets`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Names the rotation. With `rotate --to` it is a fingerprint of all passwords together.
    pub id: String,
    /// How far the host is.
    pub stage: Stage,
}

/// The stages of a [`Rotation`], in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The host uses the old secrets, and can work with hosts that use the new ones.
    Prepared,
    /// The agent uses the new secrets. The replication channel may still have the old ones.
    Switching,
    /// The channel has the new secrets too.
    Reconnected,
    /// Nothing on the host needs the old secrets.
    Finished,
}

/// The hook's result for the current switchover, as published in `agents/<name>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrePromoteRecord {
    /// The switchover's operation id. Empty if there is no result.
    pub operation: String,
    /// The reason for the veto, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Message>,
}

/// The progress of a rejoin request, published in `agents/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinRecord {
    /// The operation id.
    pub operation: String,
    /// The current state.
    pub progress: RejoinProgress,
    /// A human-readable description.
    pub detail: Message,
    /// The old data has been dropped.
    #[serde(default, skip_serializing_if = "is_false")]
    pub dropped: bool,
    /// Bytes copied so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Estimated total bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of: Option<u64>,
}

/// See [`RejoinRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RejoinProgress {
    /// Requested. No data has been dropped.
    Asked,
    /// A clone has started.
    Copying,
    /// The server replicates from the primary.
    Done,
    /// The agent gave up.
    Failed,
}
