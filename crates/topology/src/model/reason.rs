//! Reason codes, shared by logs, metric labels, ZooKeeper records and history.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! reasons {
    ($( $(#[doc = $doc:literal])+ $variant:ident = ($code:literal, $number:literal), )+) => {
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

            /// Returns the number used in the `mysql_ha_phase_code` metric.
            #[must_use]
            pub fn phase_code(self) -> u16 {
                match self { $(Reason::$variant => $number,)+ Reason::Unknown => 0 }
            }
        }
    };
}

// A new reason gets the next number. Numbers are never reused: 7 was `zookeeper_lost`.
reasons! {
    /// The agent is starting and its view is incomplete.
    Starting = ("starting", 1),
    /// A running replica set was adopted.
    Adopted = ("adopted", 2),
    /// `bootstrap` chose the first primary of a new cluster.
    Bootstrap = ("bootstrap", 3),
    /// mysqld has exited.
    MysqlDown = ("mysql_down", 4),
    /// mysqld is running but has not responded within the allowed retries.
    MysqlSilent = ("mysql_silent", 5),
    /// The primary's agent or host is lost: its node disappeared or its lease expired.
    AgentLost = ("agent_lost", 6),
    /// The primary was unreachable, and is replaced without waiting for its lease (`failover.fast_takeover`).
    FastTakeover = ("fast_takeover", 68),
    /// A switchover.
    Switchover = ("switchover", 8),
    /// A switchover was rolled back.
    SwitchoverUndone = ("switchover_undone", 9),
    /// A switchover was refused.
    SwitchoverRefused = ("switchover_refused", 10),
    /// This server holds the lease and is writable.
    Primary = ("primary", 11),
    /// The primary runs without semi-sync, or has bypassed it. Automatic failover is off.
    Degraded = ("degraded", 12),
    /// Commits may have returned without the acknowledgements that they needed. Automatic failover is off.
    SemiSyncBypassed = ("semi_sync_bypassed", 77),
    /// A role change lost transactions that the old primary is known to have executed.
    TransactionsLost = ("transactions_lost", 13),
    /// `failover.durability` or `failover.sync_replicas` of a running cluster was changed.
    DurabilityChanged = ("durability_changed", 14),
    /// The old primary has not been confirmed read-only since its agent was lost.
    OldPrimaryUnfenced = ("old_primary_unfenced", 15),
    /// This server replicates from the primary.
    Replicating = ("following", 16),
    /// No session with ZooKeeper.
    NoZookeeper = ("no_zookeeper", 17),
    /// ZooKeeper is unavailable. The primary stays writable while replicas acknowledge (`failover.failsafe`).
    Failsafe = ("failsafe", 18),
    /// The IO thread was stopped early because the primary neither renews its lease nor responds.
    IoThreadStoppedEarly = ("frozen_early", 19),
    /// A record in ZooKeeper cannot be read.
    UnreadableRecord = ("unreadable_record", 20),
    /// No `topology` exists. Waiting for the primary's agent to create it.
    WaitingForAdoption = ("waiting_for_adoption", 21),
    /// No `topology` exists, and no server is writable.
    NoWritableServer = ("no_writable_server", 22),
    /// No `topology` exists, and several servers are writable.
    TwoWritableServers = ("two_writable_servers", 23),
    /// No `topology` exists, and this writable server has no replica with an agent.
    NoReplicas = ("nothing_follows", 24),
    /// Two servers of the cluster have the same `server_uuid`.
    DuplicateUuid = ("duplicate_uuid", 25),
    /// The agent cannot manage this server (MariaDB, Group Replication, no GTIDs).
    Unsupported = ("unsupported", 26),
    /// This server is writable without a lease.
    WritableWithoutLease = ("writable_without_lease", 27),
    /// The lease expired or another member took it.
    LeaseLost = ("lease_lost", 28),
    /// A restarted agent is taking over its predecessor's nodes.
    AgentRestarted = ("agent_restarted", 29),
    /// This agent holds `master` but cannot act as the primary.
    StrayMaster = ("stray_master", 30),
    /// This server is not responding and cannot take part in elections.
    Unhealthy = ("unhealthy", 31),
    /// Election: this server stops its IO thread and votes.
    Electing = ("racing", 32),
    /// Election: another candidate leads.
    AnotherLeads = ("another_leads", 33),
    /// Election: too few votes for a lossless promotion.
    NoQuorum = ("no_quorum", 34),
    /// Election: acknowledged transactions are missing.
    BehindWatermark = ("behind_watermark", 35),
    /// Election: fetching missing transactions from another voter.
    Fetching = ("fetching", 36),
    /// Election: applying the relay log.
    CatchingUp = ("catching_up", 37),
    /// Election: the lag exceeds `failover.max_lag`.
    TooFarBehind = ("too_far_behind", 38),
    /// Election: this server is not promoted (`failover.priority: 0` or `replica.sync: false`).
    NeverPromoted = ("never_promoted", 39),
    /// Election: the applier stopped with an error.
    ApplierBroken = ("applier_broken", 40),
    /// Election: waiting because a switchover targets another member.
    HeldBack = ("held_back", 41),
    /// Election: giving the primary time to renew after a ZooKeeper outage, or while too few members could vote.
    Settling = ("settling", 42),
    /// Automatic role changes are paused.
    Paused = ("paused", 43),
    /// Promoted manually after the primary was lost.
    ManualPromotion = ("promoted_by_hand", 44),
    /// Promoted manually with `--allow-data-loss`.
    Forced = ("forced", 45),
    /// Fenced manually with `fence`, until `unfence`.
    ManualFence = ("fenced_by_hand", 46),
    /// `failover.mode` or `failover.cooldown` prevents an automatic failover.
    NotAutomatic = ("not_automatic", 47),
    /// Promotion: waiting until the old lease can no longer be in use.
    WaitingOldLease = ("waiting_old_lease", 48),
    /// Promotion: enabling writes and publishing the new primary.
    EnablingWrites = ("opening", 49),
    /// Promotion: writes could not be enabled, so the agent gives up the role.
    CannotEnableWrites = ("cannot_open", 66),
    /// Waiting for the new primary to enable writes.
    WaitingForPrimary = ("waiting_for_primary", 50),
    /// Changing the replication source to the primary.
    Repointing = ("repointing", 51),
    /// This server has errant transactions.
    Diverged = ("diverged", 52),
    /// mysqld is running but writes block (missing acknowledgement, backup lock).
    Blocked = ("blocked", 53),
    /// The primary was made read-only manually.
    ManualReadOnly = ("read_only_by_hand", 54),
    /// This server is not recorded in `topology`.
    NotMember = ("not_member", 55),
    /// A replication thread that should be running is not.
    ReplicationBroken = ("replication_broken", 56),
    /// The agent shut down cleanly.
    AgentStopped = ("agent_stopped", 57),
    /// A member without an agent was evicted from the sync set by locking its replication account.
    Evicted = ("shut_out", 58),
    /// A member joined.
    MemberJoined = ("member_joined", 59),
    /// The server was made read-only.
    Fenced = ("fenced", 60),
    /// `prestart` rolled back commits that were in flight when mysqld crashed.
    Rewound = ("rewound", 61),
    /// This server is being cloned from another member (`rejoin --clone`, `rejoin.policy`).
    Rebuilding = ("rebuilding", 62),
    /// Waiting for `rejoin` because of `rejoin.policy: manual`, a failed clone, or a backup restored after one.
    WaitingForRejoin = ("waiting_for_rejoin", 63),
    /// Election: this server is not eligible for promotion (`status` says why).
    NotTrusted = ("not_trusted", 64),
    /// The agent repaired, or failed to repair, a stopped replication thread or a wrong source.
    Repaired = ("repaired", 65),
    /// A hook failed. A failed `pre_promote` or `pre_demote` prevents the role change.
    HookFailed = ("hook_failed", 67),
    /// This server is in maintenance, or is being shut down.
    Maintenance = ("maintenance", 69),
    /// This server leads a standby cluster.
    Standby = ("standby", 70),
    /// A standby takes over from its source without loss.
    SiteSwitchover = ("site_switchover", 71),
    /// The standby was promoted in place of this cluster.
    Superseded = ("superseded", 72),
    /// The cluster may have been replaced while it had no writable primary, and waits for its standby to deny that.
    AwaitingStandby = ("awaiting_standby", 73),
    /// `restore` replaced the cluster's data.
    Restored = ("restored", 74),
    /// `restore` is working on this server, or has stopped the writes.
    Restoring = ("restoring", 75),
    /// The primary kept losing its lease. No rule gives this reason, but stored history may have it.
    UnstableLease = ("unstable_lease", 76),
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
                | Self::Standby
                | Self::AwaitingStandby
                | Self::SiteSwitchover
                | Self::Superseded
                | Self::Restored
                | Self::Restoring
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
        assert_eq!(
            Reason::deserialize(StrDeserializer::<Error>::new(code)),
            Ok(Reason::Unknown)
        );
        assert_eq!(Reason::from_code(code), Reason::Unknown);
        assert!(Reason::Unknown.is_failover());
    }

    #[test]
    fn phase_codes_are_unique() {
        let numbers: std::collections::BTreeSet<u16> = Reason::ALL.iter().map(|reason| reason.phase_code()).collect();
        assert_eq!(numbers.len(), Reason::ALL.len());
        assert!(!numbers.contains(&0) && !numbers.contains(&7));
    }

    /// Existing dashboards and alerts depend on these numbers.
    #[test]
    fn phase_codes_are_stable() {
        for (reason, number) in [
            (Reason::Starting, 1),
            (Reason::Primary, 11),
            (Reason::Replicating, 16),
            (Reason::NoQuorum, 34),
            (Reason::Fenced, 60),
        ] {
            assert_eq!(reason.phase_code(), number, "{reason}");
        }
    }
}
