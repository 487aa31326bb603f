//! Each test disables one rule and expects a violated guarantee. `--nocapture` prints the counterexample.

use crate::invariants::{HEALS, NOTHING_LOST, ONE_WRITER};
use crate::rules::{Delay, Faults, Rule, Scope, Slow};
use crate::search::needs;
use crate::whole::NO_FAULTS;

fn switchovers() -> Scope {
    Scope {
        switchovers: true,
        kinds: NO_FAULTS,
        ..Scope::small()
    }
}

fn sync_changes() -> Scope {
    Scope {
        sync_changes: true,
        kinds: Faults {
            expiry: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    }
}

/// The lease ends, and nobody makes the server read-only.
#[test]
#[ignore = "slow"]
fn self_fence() {
    needs(Rule::SelfFence, ONE_WRITER, Scope::small());
}

/// The holder counts the TTL from the reply, while the others count it from the write.
#[test]
#[ignore = "slow"]
fn lease_counted_from_sending() {
    needs(
        Rule::LeaseFromSending,
        ONE_WRITER,
        Scope {
            delay: Delay::Answer,
            ..Scope::small()
        },
    );
}

/// The holder and the others count the same TTL on clocks that run at different rates.
#[test]
#[ignore = "slow"]
fn drift() {
    needs(Rule::Drift, ONE_WRITER, Scope::small());
}

#[test]
#[ignore = "slow"]
fn waiting_for_the_old_lease() {
    needs(Rule::WaitOldLease, ONE_WRITER, Scope::small());
}

/// One vote is accepted as a quorum, but the other member of the sync set acknowledged the write.
#[test]
#[ignore = "slow"]
fn quorum_of_votes() {
    needs(Rule::Quorum, NOTHING_LOST, Scope::small());
}

#[test]
#[ignore = "slow"]
fn received_not_executed() {
    needs(
        Rule::Received,
        NOTHING_LOST,
        Scope {
            relay: true,
            ..Scope::small()
        },
    );
}

/// Two members claim from the same `topology`.
#[test]
#[ignore = "slow"]
fn one_claim_for_one_version() {
    needs(
        Rule::OneClaim,
        ONE_WRITER,
        Scope {
            faults: 0,
            delay: Delay::Only(Slow::Claims),
            ..Scope::small()
        },
    );
}

/// See `docs/internals/hazards.md#1-stale-renewal`.
#[test]
#[ignore = "slow"]
fn renewal_must_check_the_lease_version() {
    needs(Rule::RenewOwnVersion, ONE_WRITER, Scope::small());
}

/// See `docs/internals/hazards.md#2-early-release`.
#[test]
#[ignore = "slow"]
fn release_requires_having_enabled_writes() {
    needs(
        Rule::ReleaseOnlyIfEnabled,
        ONE_WRITER,
        Scope {
            epochs: 3,
            faults: 2,
            ..Scope::small()
        },
    );
}

/// During a fence, `super_read_only` already reads ON while commits are still completing.
#[test]
#[ignore = "slow"]
fn release_only_when_read_only_has_come() {
    needs(Rule::ReleaseProven, ONE_WRITER, switchovers());
}

/// A winner accepts a write and loses its lease before deleting its vote. That stale vote then counts as the last
/// writer's. See `docs/internals/hazards.md#3-stale-votes`.
#[test]
#[ignore = "slow"]
fn votes_must_match_the_topology_version() {
    needs(
        Rule::VoteVersion,
        NOTHING_LOST,
        Scope {
            epochs: 3,
            faults: 0,
            ..Scope::small()
        },
    );
}

/// See `docs/internals/hazards.md#3-stale-votes`.
#[test]
#[ignore = "slow"]
fn io_thread_must_stay_stopped_while_a_vote_exists() {
    needs(Rule::ResumeWithoutLock, NOTHING_LOST, Scope::small());
}

/// While a vote is in flight, the primary renews and enables writes again (rule `PrimaryReadOnly`, which does not write
/// `topology`). The voter does not see its vote, resumes replication and acknowledges a write. The vote then arrives
/// and counts without that write. A vote must therefore check both `topology` and `lease`. See
/// `docs/internals/hazards.md#3-stale-votes`.
#[test]
#[ignore = "slow"]
fn delayed_vote_must_check_the_lease() {
    needs(
        Rule::VoteChecksLease,
        NOTHING_LOST,
        Scope {
            faults: 0,
            delay: Delay::Only(Slow::Votes),
            ..Scope::small()
        },
    );
}

/// See `docs/internals/hazards.md#4-ack-after-vote`.
#[test]
#[ignore = "slow"]
fn vote_requires_a_stopped_io_thread() {
    needs(Rule::StopIoBeforeVote, NOTHING_LOST, Scope::small());
}

/// See `docs/internals/hazards.md#4-ack-after-vote`.
#[test]
#[ignore = "slow"]
fn replication_must_not_resume_after_a_restart() {
    needs(
        Rule::StopSurvivesRestart,
        NOTHING_LOST,
        Scope {
            faults: 2,
            ..Scope::small()
        },
    );
}

/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
#[ignore = "slow"]
fn relay_log_must_survive_a_crash() {
    needs(
        Rule::RelaySurvives,
        NOTHING_LOST,
        Scope {
            faults: 2,
            relay: true,
            ..Scope::small()
        },
    );
}

fn power() -> Scope {
    Scope {
        relay: true,
        kinds: Faults {
            power: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    }
}

/// A member votes with only the transactions that survived a power failure. See
/// `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
#[ignore = "slow"]
fn vote_must_come_from_the_recorded_incarnation() {
    needs(Rule::KnownIncarnation, NOTHING_LOST, power());
}

/// A member's vote counts again before it has received the transactions that it lost.
/// See `docs/internals/hazards.md#7-relay-log-loss`.
#[test]
#[ignore = "slow"]
fn new_incarnation_must_catch_up_before_it_counts() {
    needs(Rule::CaughtUp, NOTHING_LOST, power());
}

/// See `docs/internals/hazards.md#13-last-writer-lockout`.
#[test]
#[ignore = "slow"]
fn last_writer_must_have_recorded_writes_enabled() {
    needs(
        Rule::LeaseNamesLastWriter,
        NOTHING_LOST,
        Scope {
            epochs: 3,
            faults: 0,
            ..Scope::small()
        },
    );
}

/// See `docs/internals/hazards.md#14-late-write-enable`.
#[test]
#[ignore = "slow"]
fn enabling_writes_must_include_the_lease_deadline() {
    needs(
        Rule::EnableCarriesDeadline,
        ONE_WRITER,
        Scope {
            faults: 2,
            ..Scope::small()
        },
    );
}

/// See `docs/internals/hazards.md#19-abandoned-switchover`.
#[test]
#[ignore = "slow"]
fn switchover_rollback_must_reclaim_master_first() {
    needs(Rule::UndoTakesMaster, ONE_WRITER, switchovers());
}

/// A claim is applied after it has timed out. Its `master` node blocks all other claims.
/// See `docs/internals/hazards.md#20-ambiguous-write`.
#[test]
#[ignore = "slow"]
fn master_from_a_delayed_claim_must_be_removed() {
    let kinds = Faults {
        lost_answer: true,
        ..NO_FAULTS
    };
    needs(
        Rule::DropStray,
        HEALS,
        Scope {
            delay: Delay::Only(Slow::Claims),
            kinds,
            heals: true,
            ..Scope::small()
        },
    );
}

#[test]
#[ignore = "slow"]
fn recorded_before_it_acknowledges() {
    needs(Rule::RecordBeforeEnabling, NOTHING_LOST, sync_changes());
}

/// Semi-sync is off, but the existing connection keeps acknowledging
/// (`docs/internals/hazards.md#6-incomplete-eviction`).
#[test]
#[ignore = "slow"]
fn member_must_stop_acknowledging_before_removal() {
    needs(Rule::CertainBeforeRemoving, NOTHING_LOST, sync_changes());
}

/// No member of the new sync set has the writes that only the removed member acknowledged.
/// See `docs/internals/hazards.md#5-quorum-change`.
#[test]
#[ignore = "slow"]
fn removal_must_record_a_floor() {
    needs(Rule::FloorOnRemoval, NOTHING_LOST, sync_changes());
}

/// See `docs/internals/hazards.md#18-stale-membership`.
#[test]
#[ignore = "slow"]
fn member_must_publish_intent_before_acknowledging() {
    needs(Rule::IntentBeforeEnabling, NOTHING_LOST, sync_changes());
}

/// A member of the inherited sync set can acknowledge the winner's commits before `topology` names the winner. The new
/// sync set must keep that member.
#[test]
#[ignore = "slow"]
fn new_sync_set_keeps_members_that_may_already_acknowledge() {
    needs(
        Rule::NewSetKeepsMembers,
        NOTHING_LOST,
        Scope {
            epochs: 3,
            ..sync_changes()
        },
    );
}

/// The replica no longer acknowledges to the primary, but it may have the only copy of an earlier write.
/// See `docs/internals/hazards.md#31-early-attach`.
#[test]
#[ignore = "slow"]
fn early_attach_must_not_shrink_the_sync_set() {
    needs(
        Rule::EarlyReplicaStaysInSet,
        NOTHING_LOST,
        Scope {
            early_attach: true,
            ..switchovers()
        },
    );
}
