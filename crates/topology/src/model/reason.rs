//! Reason codes, shared by logs, metric labels, ZooKeeper records and history.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! reasons {
    ($( $(#[doc = $doc:literal])+ $variant:ident = $code:literal, )+) => {
        /// The reason for a decision, a role change or an incident. The codes are stable
        /// (`docs/reference/reason-codes.md`).
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Reason {
            $( $(#[doc = $doc])+ #[serde(rename = $code)] $variant, )+
            /// A retired code, or one written by a newer version.
            #[serde(other, rename = "unknown")]
            Unknown,
        }

        impl Reason {
            /// Every reason of this version.
            pub const ALL: &'static [Reason] = &[$(Reason::$variant,)+];

            /// Parses a code. Returns [`Reason::Unknown`] if this version does not know it.
            #[must_use]
            pub fn from_code(code: &str) -> Self {
                match code { $($code => Reason::$variant,)+ _ => Reason::Unknown }
            }

            /// Returns the code used in records, logs and metrics.
            #[must_use]
            pub fn code(self) -> &'static str {
                match self { $(Reason::$variant => $code,)+ Reason::Unknown => "unknown" }
            }
        }
    };
}

reasons! {
    /// The agent is starting and its view is incomplete.
    Starting = "starting",
    /// A running replica set was adopted.
    Adopted = "adopted",
    /// `bootstrap` chose the first primary of a new cluster.
    Bootstrap = "bootstrap",
    /// mysqld has exited.
    MysqlDown = "mysql_down",
    /// mysqld is running but has not responded within the allowed retries.
    MysqlSilent = "mysql_silent",
    /// The primary's agent or host is lost: its node disappeared or its lease expired.
    AgentLost = "agent_lost",
    /// The primary was unreachable, and is replaced without waiting for its lease (`failover.fast_takeover`).
    FastTakeover = "fast_takeover",
    /// A switchover.
    Switchover = "switchover",
    /// A switchover was rolled back.
    SwitchoverUndone = "switchover_undone",
    /// A switchover was refused.
    SwitchoverRefused = "switchover_refused",
    /// This server holds the lease and is writable.
    Primary = "primary",
    /// The primary runs without semi-sync. Automatic failover is off.
    Degraded = "degraded",
    /// A role change lost transactions that the old primary is known to have executed.
    TransactionsLost = "transactions_lost",
    /// `failover.durability` or `failover.sync_replicas` of a running cluster was changed.
    DurabilityChanged = "durability_changed",
    /// The old primary has not been confirmed read-only since its agent was lost.
    OldPrimaryUnfenced = "old_primary_unfenced",
    /// This server replicates from the primary.
    Replicating = "following",
    /// No session with ZooKeeper.
    NoZookeeper = "no_zookeeper",
    /// ZooKeeper is unavailable. The primary stays writable while replicas acknowledge (`failover.failsafe`).
    Failsafe = "failsafe",
    /// The IO thread was stopped early because the primary neither renews its lease nor responds.
    IoThreadStoppedEarly = "frozen_early",
    /// A record in ZooKeeper cannot be read.
    UnreadableRecord = "unreadable_record",
    /// No `topology` exists. Waiting for the primary's agent to create it.
    WaitingForAdoption = "waiting_for_adoption",
    /// No `topology` exists, and no server is writable.
    NoWritableServer = "no_writable_server",
    /// No `topology` exists, and several servers are writable.
    TwoWritableServers = "two_writable_servers",
    /// No `topology` exists, and this writable server has no replica with an agent.
    NoReplicas = "nothing_follows",
    /// Two servers of the cluster have the same `server_uuid`.
    DuplicateUuid = "duplicate_uuid",
    /// The agent cannot manage this server (MariaDB, Group Replication, no GTIDs).
    Unsupported = "unsupported",
    /// This server is writable without a lease.
    WritableWithoutLease = "writable_without_lease",
    /// The lease expired or another member took it.
    LeaseLost = "lease_lost",
    /// A restarted agent is taking over its predecessor's nodes.
    AgentRestarted = "agent_restarted",
    /// This agent holds `master` but cannot act as the primary.
    StrayMaster = "stray_master",
    /// This server is not responding and cannot take part in elections.
    Unhealthy = "unhealthy",
    /// Election: this server stops its IO thread and votes.
    Electing = "racing",
    /// Election: another candidate leads.
    AnotherLeads = "another_leads",
    /// Election: too few votes for a lossless promotion.
    NoQuorum = "no_quorum",
    /// Election: acknowledged transactions are missing.
    BehindWatermark = "behind_watermark",
    /// Election: fetching missing transactions from another voter.
    Fetching = "fetching",
    /// Election: applying the relay log.
    CatchingUp = "catching_up",
    /// Election: the lag exceeds `failover.max_lag`.
    TooFarBehind = "too_far_behind",
    /// Election: this server is not promoted (`failover.priority: 0` or `replica.sync: false`).
    NeverPromoted = "never_promoted",
    /// Election: the applier stopped with an error.
    ApplierBroken = "applier_broken",
    /// Election: waiting because a switchover targets another member.
    HeldBack = "held_back",
    /// Election: giving the primary time to renew after a ZooKeeper outage.
    Settling = "settling",
    /// Automatic role changes are paused.
    Paused = "paused",
    /// Promoted manually after the primary was lost.
    ManualPromotion = "promoted_by_hand",
    /// Promoted manually with `--allow-data-loss`.
    Forced = "forced",
    /// Fenced manually with `fence`, until `unfence`.
    ManualFence = "fenced_by_hand",
    /// `failover.mode` or `failover.cooldown` prevents an automatic failover.
    NotAutomatic = "not_automatic",
    /// Promotion: waiting until the old lease can no longer be in use.
    WaitingOldLease = "waiting_old_lease",
    /// Promotion: enabling writes and publishing the new primary.
    EnablingWrites = "opening",
    /// Promotion: writes could not be enabled, so the agent gives up the role.
    CannotEnableWrites = "cannot_open",
    /// Waiting for the new primary to enable writes.
    WaitingForPrimary = "waiting_for_primary",
    /// Changing the replication source to the primary.
    Repointing = "repointing",
    /// This server has errant transactions.
    Diverged = "diverged",
    /// mysqld is running but writes block (missing acknowledgement, backup lock).
    Blocked = "blocked",
    /// The primary was made read-only manually.
    ManualReadOnly = "read_only_by_hand",
    /// This server is not recorded in `topology`.
    NotMember = "not_member",
    /// A replication thread that should be running is not.
    ReplicationBroken = "replication_broken",
    /// The agent shut down cleanly.
    AgentStopped = "agent_stopped",
    /// A member without an agent was evicted from the sync set by locking its replication account.
    Evicted = "shut_out",
    /// A member joined.
    MemberJoined = "member_joined",
    /// The server was made read-only.
    Fenced = "fenced",
    /// `prestart` rolled back commits that were in flight when mysqld crashed.
    Rewound = "rewound",
    /// This server is being cloned from another member (`rejoin --clone`, `rejoin.policy`).
    Rebuilding = "rebuilding",
    /// Waiting for `rejoin` because of `rejoin.policy: manual`, a failed clone, or a backup restored after one.
    WaitingForRejoin = "waiting_for_rejoin",
    /// Election: this server is not eligible for promotion (`status` says why).
    NotTrusted = "not_trusted",
    /// The agent repaired, or failed to repair, a stopped replication thread or a wrong source.
    Repaired = "repaired",
    /// A hook failed. A failed `pre_promote` or `pre_demote` prevents the role change.
    HookFailed = "hook_failed",
    /// This server is in maintenance, or is being shut down.
    Maintenance = "maintenance",
}

impl Reason {
    /// Returns true if an epoch with this reason began with an automatic failover, which starts `failover.cooldown`.
    #[must_use]
    pub fn is_failover(self) -> bool {
        !matches!(
            self,
            Self::Adopted
                | Self::Bootstrap
                | Self::Primary
                | Self::Switchover
                | Self::SwitchoverUndone
                | Self::ManualPromotion
                | Self::Forced
                | Self::ManualFence
                | Self::ManualReadOnly
                | Self::Failsafe
        )
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code())
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{Error, StrDeserializer};

    use super::*;

    #[test]
    fn a_retired_code_parses_as_an_unknown_failover() {
        let code = "zookeeper_lost";
        assert_eq!(Reason::deserialize(StrDeserializer::<Error>::new(code)), Ok(Reason::Unknown));
        assert_eq!(Reason::from_code(code), Reason::Unknown);
        assert!(Reason::Unknown.is_failover());
    }
}
