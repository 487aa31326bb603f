//! Whether a starting agent must refuse to run because of agents that are too old (`docs/internals/upgrades.md`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::format;
use crate::model::message::Message;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;

/// What the nodes of such agents prove so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// There is no such node.
    Admit,
    /// A node may be that of a stopped agent, whose session has yet to expire.
    Wait(Message),
    /// Such an agent is alive.
    Refuse(Message),
}

/// When a node was first seen, and its data version then.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    at: Moment,
    version: i32,
}

/// Watches each such node separately, because the sites are read at different times.
#[derive(Debug)]
pub struct Admission {
    /// How long a dead agent's node can last.
    expiry: Duration,
    /// By the index of the site, and the agent's name.
    first: BTreeMap<(usize, String), Sighting>,
}

impl Admission {
    /// Starts without any sighting.
    #[must_use]
    pub fn new(expiry: Duration) -> Self {
        Self {
            expiry,
            first: BTreeMap::new(),
        }
    }

    /// Assesses the latest readings of our cluster and of the linked one.
    pub fn observe(&mut self, sites: [&ClusterSnapshot; 2], now: Moment) -> Verdict {
        let mut verdict = Verdict::Admit;

        for (site, snapshot) in sites.into_iter().enumerate() {
            for (name, agent) in format::too_old_agents(snapshot) {
                let first = self.first.entry((site, name.clone())).or_insert(Sighting {
                    at: now,
                    version: agent.version,
                });
                let why = format::describe_member(snapshot, name, agent);

                // A dead agent may have had one write in flight.
                let is_refreshed = agent.version > first.version.saturating_add(1);
                if is_refreshed || now.since(first.at) >= self.expiry {
                    return Verdict::Refuse(why);
                }
                verdict = Verdict::Wait(why);
            }
        }
        verdict
    }
}
