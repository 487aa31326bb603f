//! Whether this primary keeps losing its lease while the others reach ZooKeeper
//! (`docs/internals/protocol.md#unstable-lease`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::Context;
use crate::model::time::Moment;

/// How long a late renewal is remembered.
const MEMORY: Duration = Duration::from_secs(60);

/// The recent renewals of our lease.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Renewals {
    /// The epoch of our latest term as primary.
    epoch: u64,
    last: Option<Renewal>,
    /// Those that were late through a fault of this host.
    late: Vec<LateRenewal>,
}

#[derive(Debug, Clone, PartialEq)]
struct Renewal {
    at: Moment,
    until: Moment,
    /// The version of each agent's record.
    versions: BTreeMap<String, i32>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct LateRenewal {
    at: Moment,
    /// Whether the lease had stopped allowing writes.
    was_lost: bool,
}

impl Renewals {
    /// Notices a new renewal of our lease, and remembers it if it was late although other agents reached ZooKeeper.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        self.late.retain(|late| ctx.now.since(late.at) < MEMORY);

        let is_released = ctx.lease_node().is_some_and(|lease| lease.record.released);
        if ctx.others_master().is_some() || is_released {
            self.last = None;
        }

        let Some(term) = ctx.term() else { return };

        // We were promoted although the lease is unstable. Giving up the role again would only repeat that election.
        if term.lease.epoch != self.epoch && self.is_unstable() {
            self.late.clear();
        }
        self.epoch = term.lease.epoch;

        let is_new_renewal = self.last.as_ref().is_none_or(|last| last.until != term.lease.until);
        if !is_new_renewal {
            return;
        }

        let agents = ctx.view.snapshot.agents.iter();
        let current = Renewal {
            at: ctx.now,
            until: term.lease.until,
            versions: agents.map(|(name, agent)| (name.clone(), agent.version)).collect(),
        };
        let Some(previous) = self.last.replace(current) else {
            return;
        };

        let config = &ctx.view.config;
        let is_late = ctx.now.since(previous.at) > config.renew_interval + config.op_timeout;
        if is_late && others_kept_reporting(ctx, &previous) {
            self.late.push(LateRenewal {
                at: ctx.now,
                was_lost: ctx.now + config.fencing_budget >= previous.until,
            });
        }
    }

    /// Returns whether several recent renewals were late, and at least one of them so late that the lease stopped
    /// allowing writes. A single outage proves nothing about the next.
    pub(crate) fn is_unstable(&self) -> bool {
        self.late.len() > 1 && self.late.iter().any(|late| late.was_lost)
    }
}

/// Returns whether another agent has published more than half of the reports that were due since `renewal`.
fn others_kept_reporting(ctx: &Context<'_>, renewal: &Renewal) -> bool {
    let elapsed = ctx.now.since(renewal.at);
    let mut others = ctx.view.snapshot.agents.iter().filter(|(name, _)| *name != ctx.me());

    others.any(|(name, agent)| {
        // Each report increments the version of the agent's znode.
        let earlier_version = renewal.versions.get(name).copied().unwrap_or(agent.version);
        let reports = u32::try_from(agent.version.wrapping_sub(earlier_version)).unwrap_or(0);
        let time_covered = agent.record.intervals.renew() * reports;
        time_covered > elapsed / 2
    })
}
