//! Exhaustive searches with all rules enabled. Every guarantee must hold.

use crate::invariants::NOTHING_LOST;
use crate::rules::{Delay, Faults, Rule, Scope, Slow};
use crate::search::{bounds, holds};

/// Disables all faults. A lease can still expire, because renewals are optional.
pub(crate) const NO_FAULTS: Faults = Faults {
    crash: false,
    power: false,
    pause: false,
    expiry: false,
    lost_answer: false,
};

#[test]
#[ignore = "slow"]
fn crashes_and_expired_sessions_are_survived_and_heal() {
    holds(&bounds(
        Scope {
            heals: true,
            ..Scope::small()
        },
        Scope {
            writes: 2,
            ..Scope::small()
        },
    ));
}

#[test]
#[ignore = "slow"]
fn three_epochs() {
    let small = Scope {
        epochs: 3,
        faults: 0,
        ..Scope::small()
    };
    holds(&bounds(small.clone(), Scope { faults: 1, ..small }));
}

#[test]
#[ignore = "slow"]
fn two_acknowledgements() {
    holds(&Scope {
        k: 2,
        kinds: Faults {
            crash: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    });
}

#[test]
#[ignore = "slow"]
fn relay_logs_that_are_not_applied() {
    let small = Scope {
        relay: true,
        kinds: Faults {
            crash: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    };
    holds(&bounds(
        small.clone(),
        Scope {
            kinds: Faults {
                expiry: true,
                ..small.kinds
            },
            ..small
        },
    ));
}

/// A power failure loses acknowledged transactions (`docs/internals/hazards.md#7-relay-log-loss`).
#[test]
#[ignore = "slow"]
fn relay_logs_that_are_lost_with_the_power() {
    let small = Scope {
        relay: true,
        kinds: Faults {
            power: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    };
    holds(&bounds(
        Scope {
            heals: true,
            ..small.clone()
        },
        Scope { faults: 2, ..small },
    ));
}

#[test]
#[ignore = "slow"]
fn hosts_pause_and_resume() {
    holds(&Scope {
        kinds: Faults {
            pause: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    });
}

#[test]
#[ignore = "slow"]
fn switchovers_and_their_outcomes() {
    holds(&Scope {
        switchovers: true,
        heals: true,
        kinds: NO_FAULTS,
        ..Scope::small()
    });
}

/// See `docs/internals/hazards.md#31-early-attach`.
#[test]
#[ignore = "slow"]
fn early_attach_with_switchovers_crashes_and_sync_set_changes() {
    let early = Scope {
        early_attach: true,
        kinds: NO_FAULTS,
        ..Scope::small()
    };
    holds(&Scope {
        switchovers: true,
        heals: true,
        ..early.clone()
    });
    holds(&Scope {
        kinds: Faults {
            crash: true,
            ..NO_FAULTS
        },
        ..early.clone()
    });
    holds(&Scope {
        sync_changes: true,
        ..early
    });
}

#[test]
#[ignore = "slow"]
fn answers_that_come_late() {
    let small = Scope {
        delay: Delay::Answer,
        kinds: Faults {
            expiry: true,
            ..NO_FAULTS
        },
        ..Scope::small()
    };
    holds(&bounds(
        small.clone(),
        Scope {
            kinds: Faults {
                crash: true,
                ..small.kinds
            },
            ..small
        },
    ));
}

/// A claim or vote is applied after it has timed out (`docs/internals/hazards.md#20-ambiguous-write`,
/// `docs/internals/hazards.md#3-stale-votes`).
#[test]
#[ignore = "slow"]
fn claims_that_land_late() {
    let kinds = Faults {
        lost_answer: true,
        ..NO_FAULTS
    };
    holds(&Scope {
        delay: Delay::Only(Slow::Claims),
        kinds,
        ..Scope::small()
    });
}

#[test]
#[ignore = "slow"]
fn votes_that_land_late() {
    holds(&Scope {
        delay: Delay::Only(Slow::Votes),
        faults: 0,
        ..Scope::small()
    });
}

#[test]
#[ignore = "slow"]
fn renewals_that_land_late() {
    let kinds = Faults {
        lost_answer: true,
        ..NO_FAULTS
    };
    let small = Scope {
        delay: Delay::Only(Slow::Renewals),
        kinds,
        faults: 0,
        ..Scope::small()
    };
    holds(&bounds(small.clone(), Scope { faults: 1, ..small }));
}

#[test]
#[ignore = "slow"]
fn members_leave_and_join_the_sync_set() {
    let small = Scope {
        sync_changes: true,
        kinds: NO_FAULTS,
        ..Scope::small()
    };
    let full = Scope {
        delay: Delay::Only(Slow::Removals),
        ..small.clone()
    };
    holds(&bounds(small, full));
}

/// If agent and guard stall while mysqld runs, two servers may be writable. No acknowledged write is lost, because the
/// old primary gets no acknowledgements. The two guarantees rely on separate rules.
#[test]
#[ignore = "slow"]
fn without_any_fence_nothing_acknowledged_is_lost() {
    let unfenced = Scope {
        only: Some(NOTHING_LOST),
        ..Scope::small()
    }
    .without(Rule::SelfFence);
    let kinds = Faults {
        expiry: true,
        ..NO_FAULTS
    };
    holds(&bounds(
        Scope {
            kinds,
            ..unfenced.clone()
        },
        unfenced,
    ));
}
