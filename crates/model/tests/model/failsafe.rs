//! Model checks of the failsafe (`docs/internals/protocol.md#failsafe`). S is the sync set, k the ack count, T the
//! lease TTL and P the failsafe window.
//!
//! If k members of S acknowledge a heartbeat sent at time t, their IO threads were running at t. A quorum consists of
//! |S| − k + 1 members with stopped IO threads, so it includes one that stopped after t. The old primary is then
//! read-only by t + P − drift. A winner that waits P after its quorum stopped therefore enables writes later.
//!
//! The search is exhaustive for T = P = 2 ticks and for T = 3, P = 2. It passes under the conditions below. Each
//! condition that the model can disable has a test that shows the resulting violation.
//!
//! # Conditions
//!
//! *Primary.*
//!
//! 1. It may be writable until `max(lease_until, t + P − drift(P))`, less `fencing.budget`. t is taken *before* the
//!    last acknowledged heartbeat was sent ([`a_heartbeat_counts_from_its_sending`]). The fencing task, the guard and
//!    the lease file use that maximum. A heartbeat counts only if it is proven to have waited for the recorded ack
//!    count (`bypass.rs`).
//! 2. The failsafe only *extends* a writable period. Enabling writes always needs a lease (`PrimaryReadOnly`,
//!    `EnableWrites`). A mysqld restart cancels the window. A new holder has no window until its own first heartbeat is
//!    acknowledged.
//! 3. The failsafe ends as soon as the primary *sees* a later epoch or another agent's `master`. A missing `master`, an
//!    expired session or a rejected renewal in the same epoch does not end it. The primary then reclaims `master` in
//!    one transaction, if it is still `Case::last_writer`: check the versions of `topology` and `lease`, rewrite both,
//!    and create `master`. Without the version check, two servers become writable
//!    ([`reclaiming_master_checks_the_topology_version`]). Rewriting `topology` invalidates pending votes
//!    (`docs/internals/hazards.md#3-stale-votes`); the model does not disable that rule separately. No votes are
//!    needed, and the epoch is unchanged. After a lost reply, the result is read back as for any lease write.
//! 4. Without a lease it publishes nothing else: no members, no primary, no change of S or k. Otherwise the search
//!    finds a livelock in which it sets `topology.primary` and the other members clear it.
//! 5. The failsafe requires undegraded `lossless` mode and a non-empty S.
//!
//! *Member of S.*
//!
//! 6. It keeps replicating and acknowledging while it cannot reach ZooKeeper, regardless of the lease. It stops or
//!    starts its IO thread, enables semi-sync or changes its source only after a fresh read in a live session.
//! 7. It stops its IO thread when there is no primary (`StopIoThread`). It may stop early if `master` exists and it has
//!    seen `lease` unchanged for T − P in a live session. An early stop is not a vote and does not affect safety. The
//!    member resumes if the lease is renewed.
//! 8. The IO thread stays stopped across mysqld and agent restarts ([`frozen_also_after_a_restart`]). Otherwise it
//!    acknowledges a heartbeat after the vote, and the winner enables writes within the old primary's window.
//! 9. **Its vote checks the versions of `topology` and `lease` that it is based on**
//!    ([`a_vote_from_before_the_primary_was_back`]). Otherwise the primary can renew and enable writes while the vote
//!    is in flight (`PrimaryReadOnly` does not write `topology`). The member resumes and acknowledges a heartbeat. The
//!    vote then arrives and counts, with a stop time before that heartbeat. `lossless` mode also needs this check
//!    without the failsafe (`each_rule.rs`).
//! 10. It restarts its IO thread only once its vote is known to be gone ([`unfrozen_only_without_a_vote`]).
//!
//! *Winner.*
//!
//! 11. Its quorum counts only members of the *recorded* S, at the version that its claim checks
//!     ([`quorum_intersects_all_acknowledgers`]). Quorum intersection covers a member of S that did not vote, but not a
//!     server that acknowledges from outside S ([`only_the_recorded_sync_set_acknowledges`]). S must therefore be
//!     maintained as in `sync_set.rs`, or contain all other members.
//! 12. It enables writes at `max(end of the old lease, time its quorum was complete + P)` on its own clock
//!     ([`winner_waits_the_failsafe_window`]). Each vote may report the time since its IO thread last stopped, on the
//!     voter's clock. The second term is then `max over the counted members of S (vote first seen − stopped for) + P`.
//!     With an early stop this is no later than the first term, so the failsafe does not delay a failover.
//! 13. It need not wait P if `lease` is *released* or the last writer's vote is counted. That server is read-only, and
//!     no other can have a window, so mysqld crashes and switchovers are not delayed. The winner's own successful
//!     remote fence also replaces the wait, if it *began after the old lease expired*
//!     ([`remote_fence_counts_only_after_the_lease`]). Before that, the old agent could enable writes
//!     again and keep using its window.
//! 14. This argument does not cover a promotion without a quorum (`--allow-data-loss`). That must fence the old
//!     primary, or report that it cannot rule out a second writer.
//!
//! # Additional timing constraints
//!
//! - A healthy primary must extend its window in time: `heartbeat.interval + heartbeat.timeout + fencing.budget +
//!   drift(P) ≤ P`. The defaults give 0.4 + 0.8 + 0.8 + 0.04 s. With less, one slow heartbeat would fence a healthy
//!   primary.
//! - A healthy primary's replicas must not stop early: `renew_interval + 3 × op_timeout + drift(T) ≤ T − P`. The
//!   defaults give P ≤ 4 − 2.28 = 1.72 s.
//! - P ≤ T, so that a primary without ZooKeeper and replicas is read-only within the session timeout
//!   ([`without_ensemble_and_replicas_it_is_read_only_within_the_ttl`]). Only slow commits make it longer
//!   (`window.rs`).
//! - All agents must use the same P, so `lease` records it.
//!
//! The agents use `model::timing::failsafe_window` (2.86 s by default), which also allows a full timeout for reading the
//! server's state before each heartbeat. If no P fits, the failsafe is off and `check` reports it. The agents do not
//! need the second constraint: they stop early only if the primary's host is unreachable and nothing is received.
//!
//! # Liveness
//!
//! When ZooKeeper returns, all sessions have expired and `master` is gone. Members wait (`AwaitRenewal`) *before
//! stopping their IO threads or clearing the primary*, because stopping blocks a healthy primary's commits. The wait
//! exceeds the `renew_interval + 2 × op_timeout` that the primary needs to return. That rule's shortcut for a primary
//! that went silent earlier must check replication progress (`Growth`). If an election stopped a quorum before the
//! outage, the primary still becomes read-only after P.

use crate::invariants::ONE_WRITER;
use crate::role::holds as holds_role;
use crate::rules::{Delay, Faults, Rule, Scope, Slow};
use crate::search::{bounds, holds, needs};
use crate::step::{Step, What};
use crate::whole::NO_FAULTS;
use crate::world::{Mode, Server, World};

/// Has no client writes, because only the single-writer guarantee is under test.
fn failsafe() -> Scope {
    Scope {
        failsafe: true,
        writes: 0,
        kinds: Faults {
            expiry: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    }
}

/// Takes one step. Panics if the step is not enabled.
fn then(scope: &Scope, world: &World, server: Server, what: What) -> World {
    scope
        .after(world, Step::Of(server, what))
        .unwrap_or_else(|| panic!("{what:?} is not possible in {world:?}"))
}

fn tick(scope: &Scope, world: &World) -> World {
    scope.after(world, Step::Tick).unwrap_or_else(|| world.clone())
}

/// No write fails during a ZooKeeper outage of any length while the replicas acknowledge. Roles are unchanged when
/// ZooKeeper returns with all sessions expired (`docs/internals/protocol.md#failsafe`).
#[test]
#[ignore = "slow"]
fn zookeeper_outage_does_not_stop_writes() {
    let scope = Scope {
        symmetry: false,
        writes: 1,
        faults: 1,
        ..failsafe()
    };
    let mut world = World::new(scope.lease, scope.faults);
    for _ in 0..60 {
        for (server, what) in [
            (0, What::HeartbeatSent),
            (1, What::HeartbeatReceived),
            (0, What::HeartbeatDone),
        ] {
            world = then(&scope, &world, server, what);
        }
        world = tick(&scope, &world);
        assert_eq!(world.host(0).mode, Mode::Writable);
    }
    for (server, what) in [(0, What::Write), (1, What::Receive), (0, What::Acknowledged)] {
        world = then(&scope, &world, server, what);
    }
    world = then(&scope, &world, 0, What::Expire);
    assert_eq!(world.tree.master, None);
    world = then(&scope, &world, 0, What::ReclaimMaster);
    assert_eq!(
        (world.tree.master, world.tree.epoch, world.host(0).mode),
        (Some(0), 1, Mode::Writable)
    );
    assert!(holds_role(&world, 0));
}

/// Holds because the failsafe window is no longer than the lease TTL.
#[test]
#[ignore = "slow"]
fn without_ensemble_and_replicas_it_is_read_only_within_the_ttl() {
    let scope = Scope {
        symmetry: false,
        ..failsafe()
    };
    let mut world = World::new(scope.lease, scope.faults);
    for (server, what) in [
        (0, What::HeartbeatSent),
        (1, What::HeartbeatReceived),
        (0, What::HeartbeatDone),
    ] {
        world = then(&scope, &world, server, what);
    }
    for _ in 0..scope.lease {
        world = tick(&scope, &world);
    }
    assert_eq!(world.host(0).mode, Mode::ReadOnly);
}

#[test]
#[ignore = "slow"]
fn one_writer_and_healing() {
    holds(&Scope {
        heals: true,
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn one_writer_and_healing_with_early_freezing() {
    holds(&Scope {
        stop_io_early: true,
        heals: true,
        ..failsafe()
    });
}

/// See `docs/internals/hazards.md#31-early-attach`.
#[test]
#[ignore = "slow"]
fn one_writer_with_early_attach() {
    holds(&Scope {
        early_attach: true,
        ..failsafe()
    });
}

/// A voter that attaches to the old primary during the winner's wait would extend that server's failsafe window.
#[test]
#[ignore = "slow"]
fn no_early_attach_during_the_winners_wait() {
    needs(
        Rule::AttachAfterPromotion,
        ONE_WRITER,
        Scope {
            early_attach: true,
            faults: 0,
            ..failsafe()
        },
    );
}

/// T = 3, P = 2: members stop their IO threads early, at T − P = 1.
#[test]
#[ignore = "slow"]
fn early_freezing_within_a_longer_lease() {
    let longer = Scope {
        lease: 3,
        stop_io_early: true,
        faults: 0,
        ..failsafe()
    };
    holds(&bounds(longer.clone(), Scope { faults: 1, ..longer }));
}

#[test]
#[ignore = "slow"]
fn nothing_acknowledged_is_lost() {
    let writes = Scope {
        writes: 1,
        faults: 0,
        stop_io_early: true,
        ..failsafe()
    };
    holds(&bounds(writes.clone(), Scope { faults: 1, ..writes }));
}

#[test]
#[ignore = "slow"]
fn servers_that_crash_and_restart() {
    holds(&Scope {
        stop_io_early: true,
        kinds: Faults {
            crash: true,
            ..NO_FAULTS
        },
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn paused_hosts() {
    holds(&Scope {
        stop_io_early: true,
        kinds: Faults {
            pause: true,
            ..NO_FAULTS
        },
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn two_acknowledgements() {
    holds(&Scope {
        k: 2,
        stop_io_early: true,
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn votes_that_land_late() {
    holds(&Scope {
        faults: 0,
        delay: Delay::Only(Slow::Votes),
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn master_reclaimed_late() {
    holds(&Scope {
        delay: Delay::Only(Slow::MasterRecreations),
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn members_leave_and_join_the_sync_set() {
    holds(&Scope {
        sync_changes: true,
        faults: 0,
        ..failsafe()
    });
}

#[test]
#[ignore = "slow"]
fn winner_waits_the_failsafe_window() {
    needs(Rule::WaitFailsafeWindow, ONE_WRITER, failsafe());
}

#[test]
#[ignore = "slow"]
fn remote_fence_counts_only_after_the_lease() {
    needs(Rule::FenceAfterLease, ONE_WRITER, failsafe());
}

#[test]
#[ignore = "slow"]
fn a_heartbeat_counts_from_its_sending() {
    needs(Rule::WindowFromSending, ONE_WRITER, failsafe());
}

#[test]
#[ignore = "slow"]
fn reclaiming_master_checks_the_topology_version() {
    needs(
        Rule::RecreateMasterVersion,
        ONE_WRITER,
        Scope {
            delay: Delay::Only(Slow::MasterRecreations),
            ..failsafe()
        },
    );
}

/// A member outside the quorum acknowledges the heartbeats.
#[test]
#[ignore = "slow"]
fn quorum_intersects_all_acknowledgers() {
    needs(
        Rule::Quorum,
        ONE_WRITER,
        Scope {
            faults: 0,
            ..failsafe()
        },
    );
}

#[test]
#[ignore = "slow"]
fn votes_of_frozen_members_only() {
    needs(
        Rule::StopIoBeforeVote,
        ONE_WRITER,
        Scope {
            faults: 0,
            ..failsafe()
        },
    );
}

#[test]
#[ignore = "slow"]
fn frozen_also_after_a_restart() {
    needs(
        Rule::StopSurvivesRestart,
        ONE_WRITER,
        Scope {
            kinds: Faults {
                crash: true,
                ..NO_FAULTS
            },
            ..failsafe()
        },
    );
}

#[test]
#[ignore = "slow"]
fn unfrozen_only_without_a_vote() {
    needs(
        Rule::ResumeWithoutLock,
        ONE_WRITER,
        Scope {
            faults: 0,
            ..failsafe()
        },
    );
}

#[test]
#[ignore = "slow"]
fn a_vote_from_before_the_primary_was_back() {
    needs(
        Rule::VoteChecksLease,
        ONE_WRITER,
        Scope {
            faults: 0,
            delay: Delay::Only(Slow::Votes),
            ..failsafe()
        },
    );
}

/// A member outside the recorded sync set acknowledges the heartbeats.
#[test]
#[ignore = "slow"]
fn only_the_recorded_sync_set_acknowledges() {
    needs(
        Rule::RecordBeforeEnabling,
        ONE_WRITER,
        Scope {
            sync_changes: true,
            ..failsafe()
        },
    );
}
