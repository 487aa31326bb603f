//! Stable numeric reason codes for the `mysql_ha_phase_code` metric. See `docs/reference/reason-codes.md`.

use super::reason::Reason;

/// Returns the number of a reason. A new reason gets the next number, and numbers are never reused.
#[must_use]
pub fn phase_code(reason: Reason) -> u16 {
    match reason {
        Reason::Unknown => 0,
        Reason::Starting => 1,
        Reason::Adopted => 2,
        Reason::Bootstrap => 3,
        Reason::MysqlDown => 4,
        Reason::MysqlSilent => 5,
        Reason::AgentLost => 6,
        // 7 was `zookeeper_lost`.
        Reason::Switchover => 8,
        Reason::SwitchoverUndone => 9,
        Reason::SwitchoverRefused => 10,
        Reason::Primary => 11,
        Reason::Degraded => 12,
        Reason::TransactionsLost => 13,
        Reason::DurabilityChanged => 14,
        Reason::OldPrimaryUnfenced => 15,
        Reason::Replicating => 16,
        Reason::NoZookeeper => 17,
        Reason::Failsafe => 18,
        Reason::IoThreadStoppedEarly => 19,
        Reason::UnreadableRecord => 20,
        Reason::WaitingForAdoption => 21,
        Reason::NoWritableServer => 22,
        Reason::TwoWritableServers => 23,
        Reason::NoReplicas => 24,
        Reason::DuplicateUuid => 25,
        Reason::Unsupported => 26,
        Reason::WritableWithoutLease => 27,
        Reason::LeaseLost => 28,
        Reason::AgentRestarted => 29,
        Reason::StrayMaster => 30,
        Reason::Unhealthy => 31,
        Reason::Electing => 32,
        Reason::AnotherLeads => 33,
        Reason::NoQuorum => 34,
        Reason::BehindWatermark => 35,
        Reason::Fetching => 36,
        Reason::CatchingUp => 37,
        Reason::TooFarBehind => 38,
        Reason::NeverPromoted => 39,
        Reason::ApplierBroken => 40,
        Reason::HeldBack => 41,
        Reason::Settling => 42,
        Reason::Paused => 43,
        Reason::ManualPromotion => 44,
        Reason::Forced => 45,
        Reason::ManualFence => 46,
        Reason::NotAutomatic => 47,
        Reason::WaitingOldLease => 48,
        Reason::EnablingWrites => 49,
        Reason::WaitingForPrimary => 50,
        Reason::Repointing => 51,
        Reason::Diverged => 52,
        Reason::Blocked => 53,
        Reason::ManualReadOnly => 54,
        Reason::NotMember => 55,
        Reason::ReplicationBroken => 56,
        Reason::AgentStopped => 57,
        Reason::Evicted => 58,
        Reason::MemberJoined => 59,
        Reason::Fenced => 60,
        Reason::Rewound => 61,
        Reason::Rebuilding => 62,
        Reason::WaitingForRejoin => 63,
        Reason::NotTrusted => 64,
        Reason::Repaired => 65,
        Reason::CannotEnableWrites => 66,
        Reason::HookFailed => 67,
        Reason::FastTakeover => 68,
        Reason::Maintenance => 69,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_codes_are_unique() {
        let numbers: std::collections::BTreeSet<u16> = Reason::ALL.iter().map(|reason| phase_code(*reason)).collect();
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
            assert_eq!(phase_code(reason), number, "{reason}");
        }
    }
}
