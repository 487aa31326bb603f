//! Adds the result of a comparison to `topology`, where the agents act on it.

use std::collections::{BTreeMap, BTreeSet};

use super::report::{Difference, Gap, Report, path_of};
use super::roles;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::verification::{self, Compared, Deviation};

/// What a comparison, or a part of one, has looked at and found.
pub(super) struct Findings<'a> {
    pub report: &'a Report,
    /// The gaps that `--accept` has removed from the report.
    pub accepted_gaps: &'a [Gap],
    /// The members that could be reached. Only they have a result.
    pub reached_members: &'a [String],
    /// Says whether it was to compare a member's object, given by its record name.
    pub includes: &'a dyn Fn(&str, &str) -> bool,
    /// The members on which nothing else remains to be compared.
    pub finished_members: &'a [String],
    pub started: &'a Wall,
}

impl Findings<'_> {
    /// Returns `now` with the result of each reached member that still has the same server as `at_start`. Fails if the
    /// roles have changed.
    pub(super) fn added_to(&self, at_start: &Topology, now: &Topology) -> Result<Topology, Message> {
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
                is_complete: is_current && self.finished_members.contains(member) && !self.report.has_gaps(member),
                covers: Box::new(move |record_name| self.has_compared(member, record_name)),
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

    /// Returns whether the object with this record name was compared in full on `member`.
    fn has_compared(&self, member: &str, record_name: &str) -> bool {
        let mut gaps = self.report.not_compared.iter().chain(self.accepted_gaps);
        (self.includes)(member, record_name) && !gaps.any(|gap| gap.affects(member, path_of(record_name)))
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

pub(super) fn server_uuid<'a>(topology: &'a Topology, name: &str) -> Option<&'a str> {
    topology.members.get(name).map(|member| member.server_uuid.as_str())
}
