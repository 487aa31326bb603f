//! Records the findings and the progress of the automatic comparison while it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::objects::ListedTable;
use super::record::{Findings, server_uuid};
use super::report::{Difference, Report, is_about_rows, path_of};
use super::servers::{Comparison, FIRST_MEMBER};
use crate::operations::session;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Pass, Topology};
use mysql_ha_core::model::time::Wall;
use mysql_ha_core::verification::{self, MAX_OBJECTS, schedule, unverified};

/// The time to the first checkpoint. It doubles up to [`MAX_INTERVAL`], because every client reads `topology` again.
const FIRST_INTERVAL: Duration = Duration::from_secs(4);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// The least time between checkpoints, if there are new differences.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// What has been compared since the last checkpoint.
pub(super) struct Checkpoints {
    /// The pass that this run works on. `None` in a recheck.
    pub pass: Option<Pass>,
    /// Whether this run has done all of the pass.
    pub is_whole_pass: bool,
    began: Wall,
    /// `topology` at the last checkpoint, or at the start.
    stored: Topology,
    /// For each member, the tables whose rows are to be compared there.
    tables_by_member: BTreeMap<String, BTreeSet<String>>,
    has_compared_definitions: bool,
    compared_tables: BTreeSet<String>,
    /// The tables of all checkpoints so far.
    known_tables: BTreeSet<String>,
    /// How many of the report's differences have been recorded.
    differences: usize,
    written_at: Instant,
    interval: Duration,
}

/// Whether the run should go on after a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    Continue,
    /// A new suspicion has ended the pass.
    Stop,
}

impl Checkpoints {
    /// Starts after the definitions have been compared, which has listed `tables`. The run `began` before that.
    pub(super) fn new(comparison: &Comparison<'_>, tables: &[ListedTable], pass: Option<Pass>, began: Wall) -> Self {
        let mut tables_by_member = BTreeMap::<String, BTreeSet<String>>::new();
        for table in tables {
            for &member in &table.members {
                let name = comparison.servers[member].name.clone();
                tables_by_member.entry(name).or_default().insert(table.name.to_string());
            }
        }

        Self {
            began: pass.as_ref().map_or(began, |pass| pass.began.clone()),
            is_whole_pass: pass.as_ref().is_some_and(|pass| pass.done == 0),
            pass,
            stored: comparison.roles.topology.clone(),
            tables_by_member,
            has_compared_definitions: true,
            compared_tables: BTreeSet::new(),
            known_tables: BTreeSet::new(),
            differences: 0,
            written_at: Instant::now(),
            interval: FIRST_INTERVAL,
        }
    }

    /// Notes that the rows of `table` have been compared. Only the first time counts: the pass does not read a
    /// suspected table again, and a second checkpoint would take the lack of a new difference for a repair.
    pub(super) fn add(&mut self, table: &ListedTable) {
        let path = table.name.to_string();
        if self.known_tables.insert(path.clone()) {
            self.compared_tables.insert(path);
        }
    }

    /// Writes a checkpoint if one is due. A new difference makes it due at once, because it may have to stop a failover.
    pub(super) async fn write_if_due(&mut self, comparison: &Comparison<'_>) -> Result<Next, Message> {
        let has_new_difference = comparison.report.differences.len() > self.differences;
        let is_first_difference = has_new_difference && self.differences == 0;
        let elapsed = self.written_at.elapsed();

        if is_first_difference || (has_new_difference && elapsed >= MIN_INTERVAL) || elapsed >= self.interval {
            return self.write(comparison).await;
        }
        Ok(Next::Continue)
    }

    /// Records what has been found since the last checkpoint, and how far the pass has come.
    pub(super) async fn write(&mut self, comparison: &Comparison<'_>) -> Result<Next, Message> {
        self.note_gaps(comparison);

        let written = session::update_topology(&comparison.roles.tree, |now| self.updated(comparison, now)).await;
        let written = written.map_err(|error| error.message.context("the result was not recorded"))?;

        self.has_compared_definitions = false;
        self.compared_tables.clear();
        self.differences = comparison.report.differences.len();
        self.written_at = Instant::now();
        self.interval = (self.interval * 2).min(MAX_INTERVAL);

        let is_abandoned = self.pass.is_some() && written.comparison != self.pass;
        self.stored = written;
        Ok(if is_abandoned { Next::Stop } else { Next::Continue })
    }

    /// Notes in the pass what could not be compared. A member with too many gaps leaves the pass.
    fn note_gaps(&mut self, comparison: &Comparison<'_>) {
        let Some(pass) = &mut self.pass else { return };

        for gap in &comparison.report.not_compared {
            let uuid = server_uuid(&comparison.roles.topology, &gap.member).unwrap_or_default();
            let Some(paths) = pass.servers.get_mut(uuid) else {
                continue;
            };

            paths.insert(gap.subject.path.clone());
            if gap.subject.path.is_empty() || paths.len() > MAX_OBJECTS {
                pass.servers.remove(uuid);
            }
        }
    }

    /// Returns `now` with this checkpoint.
    fn updated(&self, comparison: &Comparison<'_>, now: &Topology) -> Result<Topology, Message> {
        let at_start = &comparison.roles.topology;
        let members: Vec<String> = comparison.servers[FIRST_MEMBER..]
            .iter()
            .map(|server| server.name.clone())
            .collect();

        // Only this run changes the pass, unless a suspicion ends it.
        let pass = self.pass.as_ref().filter(|_| now.comparison == self.stored.comparison);

        let mut finished_members = members.clone();
        finished_members.retain(|member| {
            let gaps = pass.and_then(|pass| pass.servers.get(server_uuid(at_start, member)?));
            pass.is_some_and(|pass| pass.has_read_all) && gaps.is_some_and(BTreeSet::is_empty)
        });

        let findings = Findings {
            report: &self.new_results(comparison.report, now),
            accepted_gaps: &[],
            reached_members: &members,
            includes: &|member, name| {
                self.includes(comparison.report, member, name) && !self.is_superseded(now, member, name)
            },
            finished_members: &finished_members,
            started: &self.began,
        };
        let mut next = findings.added_to(at_start, now)?;

        if self.pass.is_none() {
            for member in &members {
                let mut objects = schedule::in_question(&next, member);
                objects.retain(|name| !verification::is_overflow(name));
                if objects
                    .iter()
                    .any(|name| self.has_vanished(comparison.report, member, name))
                {
                    unverified::mark_outdated(&mut next, member, &self.began);
                }
            }
        }

        if let Some(pass) = pass {
            let is_finished = pass.has_read_all && pass.servers.values().all(BTreeSet::is_empty);
            next.comparison = (!is_finished).then(|| pass.clone());
        }
        Ok(next)
    }

    /// Returns the part of `report` that is to be recorded in `now`.
    fn new_results(&self, report: &Report, now: &Topology) -> Report {
        let mut differences = report.differences[self.differences..].to_vec();
        differences.retain(|difference| !self.is_superseded(now, &difference.member, &difference.record_name));

        let is_accepted = |difference: &mut Difference| {
            difference.accept_as.is_some()
                && verification::is_accepted(now, &difference.member, &difference.record_name)
        };
        Report {
            accepted: differences.extract_if(.., is_accepted).collect(),
            differences,
            not_compared: report.not_compared.clone(),
            ..Report::default()
        }
    }

    /// Returns whether this checkpoint has a result for the object with this record name on `member`.
    fn includes(&self, report: &Report, member: &str, name: &str) -> bool {
        // Such a name also stands for the differences of earlier checkpoints.
        if verification::is_overflow(name) {
            return self.is_whole_pass && report.differences.iter().all(|difference| difference.member != member);
        }

        if !is_about_rows(name) {
            self.has_compared_definitions
        } else if self.has_vanished(report, member, name) {
            self.pass
                .as_ref()
                .is_some_and(|pass| pass.has_read_all && self.is_whole_pass)
        } else {
            self.compared_tables.contains(path_of(name)) && self.is_listed(member, path_of(name))
        }
    }

    fn is_listed(&self, member: &str, path: &str) -> bool {
        self.tables_by_member
            .get(member)
            .is_some_and(|tables| tables.contains(path))
    }

    /// Returns whether the rows with this record name are neither to be compared on `member`, nor known to be on one
    /// side only. They may be in a table with another name now, so only a whole pass can settle them.
    fn has_vanished(&self, report: &Report, member: &str, name: &str) -> bool {
        let mut differences = report.differences.iter();
        let is_reported = differences.any(|difference| difference.member == member && difference.record_name == name);
        is_about_rows(name) && !is_reported && !self.is_listed(member, path_of(name))
    }

    /// Returns whether `verify` has recorded something about a member's object since the last checkpoint. That may be
    /// newer than our result.
    fn is_superseded(&self, now: &Topology, member: &str, name: &str) -> bool {
        let token_in = |topology| verification::of(topology, member)?.variants.get(name);
        token_in(now) != token_in(&self.stored)
    }
}
