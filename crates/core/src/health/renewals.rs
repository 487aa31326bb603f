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
    /// Those that were late through a fault of this host, since the last delay that the other agents shared.
    late: Vec<LateRenewal>,
    /// The last version of `topology` under which this agent wanted to keep its role.
    accepted_topology: Option<i32>,
}

#[derive(Debug, Clone, PartialEq)]
struct Renewal {
    at: Moment,
    until: Moment,
    /// The version of each agent's record.
    versions: BTreeMap<String, i32>,
    /// Whether the renewal after this one has been counted as late.
    is_next_counted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct LateRenewal {
    at: Moment,
    /// Whether the lease had stopped allowing writes.
    was_lost: bool,
}

impl Renewals {
    /// Remembers each renewal of our lease that is late although other agents reach ZooKeeper.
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

        // A lost lease counts before it is renewed, because that renewal would end an election.
        if is_new_renewal || ctx.lease().is_none() {
            self.count_if_late(ctx, is_new_renewal);
        }

        if is_new_renewal {
            let agents = ctx.view.snapshot.agents.iter();
            self.last = Some(Renewal {
                at: ctx.now,
                until: term.lease.until,
                versions: agents.map(|(name, agent)| (name.clone(), agent.version)).collect(),
                is_next_counted: false,
            });
        }
    }

    /// Counts the renewal that follows the last one, if it is late through a fault of this host. `is_renewed` says that
    /// the delay is over, so that the snapshot can show what the others did meanwhile.
    fn count_if_late(&mut self, ctx: &Context<'_>, is_renewed: bool) {
        let Some(previous) = self.last.as_mut().filter(|last| !last.is_next_counted) else {
            return;
        };

        let config = &ctx.view.config;
        let is_late = ctx.now.since(previous.at) > config.renew_interval + config.op_timeout;
        if !is_late {
            return;
        }

        match others_since(ctx, previous) {
            Others::KeptReporting => {
                previous.is_next_counted = true;
                self.late.push(LateRenewal {
                    at: ctx.now,
                    was_lost: ctx.now + config.fencing_budget >= previous.until,
                });
            }
            // A failover would not help.
            Others::WereLateToo if is_renewed && ctx.view.snapshot.complete => self.late.clear(),
            Others::WereLateToo | Others::Unclear => {}
        }
    }

    /// Lets a lost lease be renewed under this version of `topology`.
    pub(crate) fn accept_topology(&mut self, version: i32) {
        self.accepted_topology = Some(version);
    }

    /// Returns the version of `topology` that the next renewal must require, if any.
    ///
    /// A lease that is lost after a late renewal may be unstable. Renewing it would then end an election, only for this
    /// primary to give up the role and cause another. Every election begins with a change of `topology`.
    pub(crate) fn required_topology(&self, ctx: &Context<'_>) -> Option<i32> {
        if self.late.is_empty() || ctx.lease().is_some() {
            return None;
        }

        // No election is possible without a readable `topology`.
        if ctx.view.snapshot.complete && ctx.topology().is_none() {
            return None;
        }
        self.accepted_topology
    }

    /// Returns whether several recent renewals were late, and at least one of them so late that the lease stopped
    /// allowing writes. A single outage proves nothing about the next.
    pub(crate) fn is_unstable(&self) -> bool {
        self.late.len() > 1 && self.late.iter().any(|late| late.was_lost)
    }
}

/// What the other agents did while our renewal was late.
enum Others {
    KeptReporting,
    WereLateToo,
    Unclear,
}

/// Compares the reports of the other agents since `renewal` with those that were due.
///
/// Most of them must have kept reporting, because the agent beside ZooKeeper's leader does so even if all links are bad.
fn others_since(ctx: &Context<'_>, renewal: &Renewal) -> Others {
    let elapsed = ctx.now.since(renewal.at);
    let mut total = 0;
    let mut reporting = 0;
    let mut late = 0;

    for (name, agent) in ctx.view.snapshot.agents.iter().filter(|(name, _)| *name != ctx.me()) {
        // Each report increments the version of the agent's znode.
        let earlier_version = renewal.versions.get(name).copied().unwrap_or(agent.version);
        let reports = u32::try_from(agent.version.wrapping_sub(earlier_version)).unwrap_or(0);

        // One more report may be under way.
        let time_covered = agent.record.intervals.renew() * reports.saturating_add(1);
        let silence = elapsed.saturating_sub(time_covered);

        total += 1;
        if silence < elapsed / 4 {
            reporting += 1;
        } else if silence > ctx.view.config.op_timeout {
            late += 1;
        }
    }

    if reporting * 2 > total {
        Others::KeptReporting
    } else if late > 0 && late * 2 >= total {
        Others::WereLateToo
    } else {
        Others::Unclear
    }
}
