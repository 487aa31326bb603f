//! Whether a starting agent must refuse to run because of agents that are too old (`docs/internals/upgrades.md`).

use std::collections::BTreeMap;

use crate::model::format;
use crate::model::message::Message;
use crate::model::snapshot::ClusterSnapshot;

/// What the nodes of such agents prove so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing suggests that such an agent runs.
    Admit,
    /// One may be running. A stopped agent's node stays until its session expires.
    Wait(Message),
    /// One keeps writing its node.
    Refuse(Message),
}

/// Watches each such node separately, because the sites are read at different times.
#[derive(Debug, Default)]
pub struct Admission {
    /// The first version of each node, by its cluster and the agent's name.
    first_versions: BTreeMap<(Site, String), i32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Site {
    Own,
    Other,
}

impl Admission {
    /// Assesses our cluster, and the linked one if it has just been read.
    pub fn observe(&mut self, own: &ClusterSnapshot, other: Option<&ClusterSnapshot>) -> Verdict {
        let mut verdict = Verdict::Admit;

        let link = own.topology.record().and_then(|topology| topology.link.as_ref());
        if other.is_none()
            && let Some(link) = link
            && link.had_too_old_agents()
        {
            let problem = format!("{} is unreachable, and had agents that are too old", link.remote);
            let hint = "if that site is lost, run 'mysql-ha-agent standby remove' with the last release";
            verdict = Verdict::Wait(format::with_upgrade_hint(problem).with_hint(hint));
        }

        for (site, snapshot) in [(Site::Own, Some(own)), (Site::Other, other)] {
            let Some(snapshot) = snapshot else { continue };

            for (name, agent) in format::too_old_agents(snapshot) {
                let first = *self.first_versions.entry((site, name.clone())).or_insert(agent.version);
                let why = format::describe_member(snapshot, name, agent);

                // A dead agent may have had one write in flight.
                if agent.version > first.saturating_add(1) {
                    return Verdict::Refuse(why);
                }
                verdict = Verdict::Wait(why);
            }
        }
        verdict
    }
}
