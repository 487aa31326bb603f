//! Stores the result of `verify` in `topology`, where the agents act on it.

use std::collections::{BTreeMap, BTreeSet};

use super::objects::Scope;
use super::report::{Difference, Gap, Report, path_of};
use super::roles::{self, Roles};
use crate::operations::session;
use crate::os::runtime::exit::SubcommandError;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::verification::{self, Compared, Deviation};

/// What a run of `verify` has looked at, and what it has found.
pub(super) struct FinishedRun<'a> {
    pub scope: &'a Scope,
    pub report: &'a Report,
    /// The gaps that `--accept` has removed from the report.
    pub accepted_gaps: &'a [Gap],
    /// The members that `verify` could connect to. Only they have a result.
    pub reached_members: &'a [String],
    pub started: &'a Wall,
}

impl FinishedRun<'_> {
    /// Writes the result to ZooKeeper, and returns the new topology. Fails if the roles have changed during the run.
    pub(super) async fn record(&self, roles: &Roles) -> Result<Topology, SubcommandError> {
        session::update_topology(&roles.tree, |now| self.updated_topology(&roles.topology, now)).await
    }

    /// Returns `now` with the result of each reached member that still has the same server as `at_start`.
    fn updated_topology(&self, at_start: &Topology, now: &Topology) -> Result<Topology, Message> {
        if !roles::is_unchanged(at_start, now) {
            return Err(Message::new("the roles have changed"));
        }

        // On a standby, an upstream replica may have damaged a table after we compared it.
        let unverified_at_start = at_start.standby().map(|link| &link.unverified);
        let unverified_now = now.standby().map(|link| &link.unverified);
        let is_current = unverified_now == unverified_at_start;

        let mut results = BTreeMap::new();
        for member in self.reached_members {
            if server_uuid(now, member) != server_uuid(at_start, member) {
                continue;
            }

            let result = Compared {
                differences: self.deviations(member),
                accepted: self.fully_accepted_names(member),
                is_complete: is_current && self.scope.is_everything() && !self.report.has_gaps(member),
                covers: Box::new(move |record_name| self.has_compared(member, path_of(record_name))),
            };
            results.insert(member.as_str(), result);
        }
        Ok(verification::recorded(now, &results, self.started))
    }

    /// Combines a member's differences, including the accepted ones, into one deviation for each record name.
    fn deviations(&self, member: &str) -> BTreeMap<String, Deviation> {
        let mut deviations = BTreeMap::<String, Deviation>::new();
        for difference in self.report.differences.iter().chain(&self.report.accepted) {
            if difference.member != member {
                continue;
            }

            let deviation = Deviation {
                kind: difference.kind,
                id: difference.fingerprint,
            };
            deviations
                .entry(difference.record_name.clone())
                .and_modify(|combined| *combined = combined.and(deviation))
                .or_insert(deviation);
        }
        deviations
    }

    /// Returns the record names under which the operator has accepted every difference of `member`.
    fn fully_accepted_names(&self, member: &str) -> BTreeSet<String> {
        let accepted = record_names(&self.report.accepted, member);
        let not_accepted = record_names(&self.report.differences, member);
        &accepted - &not_accepted
    }

    /// Returns whether the object at `path` was compared in full on `member`.
    fn has_compared(&self, member: &str, path: &str) -> bool {
        let mut gaps = self.report.not_compared.iter().chain(self.accepted_gaps);
        self.scope.contains(path) && !gaps.any(|gap| gap.affects(member, path))
    }
}

/// Returns the record names of those `differences` that concern `member`.
fn record_names(differences: &[Difference], member: &str) -> BTreeSet<String> {
    differences
        .iter()
        .filter(|difference| difference.member == member)
        .map(|difference| difference.record_name.clone())
        .collect()
}

fn server_uuid<'a>(topology: &'a Topology, name: &str) -> Option<&'a str> {
    topology.members.get(name).map(|member| member.server_uuid.as_str())
}
