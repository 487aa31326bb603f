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
    /// Processes the latest lease and snapshot.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        self.late.retain(|late| ctx.now.since(late.at) < MEMORY);
        if ctx.others_master().is_some() || ctx.lease_node().is_some_and(|lease| lease.record.released) {
            self.last = None;
        }

        let Some(term) = ctx.term() else { return };
        if self.last.as_ref().is_some_and(|last| last.until == term.lease.until) {
            return;
        }

        let versions = ctx
            .view
            .snapshot
            .agents
            .iter()
            .map(|(name, agent)| (name.clone(), agent.version))
            .collect();
        let Some(previous) = self.last.replace(Renewal {
            at: ctx.now,
            until: term.lease.until,
            versions,
        }) else {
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

    /// Returns whether the lease was lost, and that was not the only trouble. One outage proves nothing about the next.
    pub(crate) fn is_unstable(&self) -> bool {
        self.late.len() > 1 && self.late.iter().any(|late| late.was_lost)
    }
}

/// Returns whether another agent has published more than half of the reports that were due since `renewal`.
fn others_kept_reporting(ctx: &Context<'_>, renewal: &Renewal) -> bool {
    ctx.view.snapshot.agents.iter().any(|(name, agent)| {
        let before = renewal.versions.get(name).copied().unwrap_or(agent.version);
        let reports = u32::try_from(agent.version.wrapping_sub(before)).unwrap_or(0);
        name != ctx.me() && agent.record.intervals.renew() * reports > ctx.now.since(renewal.at) / 2
    })
}
