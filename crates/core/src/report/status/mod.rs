//! Builds the cluster status report for `status` and `/status`.

mod link;
mod member;
mod problems;
mod warnings;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

pub use self::link::LinkStatus;
use self::member::{MemberGroups, all_members};
pub use self::member::{MemberStatus, is_silenced};
use self::problems::all_problems;
pub(super) use self::problems::{lacks_agents, topology_problem};
use self::warnings::all_warnings;
pub use self::warnings::{saved_data, unmanaged_replicas};
use crate::context::Context;
use crate::eligibility::candidates::{self, Overrides};
use crate::eligibility::ranking::{self, Occasion};
use crate::model::gtid::GtidSet;
use crate::model::lifecycle::Lifecycle;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{HistoryRecord, Topology};
use crate::model::snapshot::{ClusterSnapshot, Node};
use crate::readiness::{self, Ages, Forecast, Readiness};
use crate::setup;

/// A snapshot of the cluster, as printed by `status --json`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// True if there are no problems.
    pub healthy: bool,
    /// Current problems, worst first.
    pub problems: Vec<Message>,
    /// Issues that need attention but cause no harm yet.
    pub warnings: Vec<Message>,
    /// The epoch; 0 before adoption.
    pub epoch: u64,
    /// The writable server, if any.
    pub primary: Option<String>,
    /// When the roles last changed.
    pub since: Option<String>,
    /// The reason code of that change.
    pub reason: Option<String>,
    /// Failover readiness, time and expected data loss, if requested.
    pub failover: Option<Forecast>,
    /// The link to the cluster's source or standby, if it has one.
    pub link: Option<LinkStatus>,
    /// The full `topology` record.
    pub(crate) topology: Option<Topology>,
    /// Transactions known to be lost in the promotion that began this epoch.
    pub(crate) lost: GtidSet,
    /// Members that cannot be promoted without a fix or an override, or that yield to a better one, with the reason.
    pub not_promoted: BTreeMap<String, Message>,
    /// All known servers, including those not in `topology`.
    pub members: Vec<MemberStatus>,
}

/// Failover obstacles that are already reported as problems.
const ALREADY_REPORTED: [Readiness; 5] = [
    Readiness::NoZookeeper,
    Readiness::NotAdopted,
    Readiness::NoPrimary,
    Readiness::Paused,
    Readiness::Degraded,
];

impl Status {
    /// Builds the whole report, for the subcommands, `/status` and the dashboard. `newest` is the last role change, and
    /// `cooldown` the rest of `failover.cooldown`.
    pub fn of(ctx: &Context<'_>, ages: &Ages, newest: Option<&HistoryRecord>, cooldown: Option<Duration>) -> Self {
        let snapshot = &ctx.view.snapshot;
        let status = status(&ctx.view.config.cluster, snapshot, ages).with_history(newest);
        let status = status.with_failover(readiness::forecast(ctx, cooldown));
        if snapshot.is_usable() {
            status
        } else {
            status.mark_stale(snapshot.lost_for(ctx.now))
        }
    }

    /// Shows the report of the caller's own container, the member `name`, if ZooKeeper does not know the cluster yet.
    #[must_use]
    pub fn with_local_lifecycle(mut self, snapshot: &ClusterSnapshot, name: &str, lifecycle: Lifecycle) -> Self {
        let is_unknown = snapshot.is_usable() && matches!(snapshot.topology, Node::Absent) && self.members.is_empty();
        if is_unknown && lifecycle.stage.is_unfinished() {
            let unregistered = Message::new("the cluster is forming, and no agent has registered yet")
                .with_hint("if this persists, read the log of the agent's container");
            self.problems = vec![unregistered, lifecycle.detail.context(name)];
        }
        self
    }

    /// Adds failover readiness. An obstacle that is not yet reported becomes the first warning.
    #[must_use]
    fn with_failover(mut self, forecast: Forecast) -> Self {
        if let Some(finding) = forecast.finding()
            && !forecast.is_one_of(&ALREADY_REPORTED)
        {
            self.warnings.insert(0, finding);
        }
        self.failover = Some(forecast);
        self
    }

    /// Marks the status as stale because ZooKeeper is unavailable. `ago` is the length of the outage, if known.
    #[must_use]
    fn mark_stale(mut self, ago: Option<Duration>) -> Self {
        self.problems
            .insert(0, format!("{}: showing the last known state", outage(ago)).into());
        self.healthy = false;
        self
    }

    /// Adds the lost transactions from the newest history record, if it belongs to the current epoch.
    fn with_history(mut self, newest: Option<&HistoryRecord>) -> Self {
        let Some(record) = newest.filter(|record| record.epoch == self.epoch && !record.lost.is_empty()) else {
            return self;
        };
        // In a restore, an operator has chosen to discard the transactions, and they were saved.
        if record.cause == Reason::Restored {
            return self;
        }

        self.lost = record.lost.clone();
        self.warnings.push(
            format!(
                "the promotion in epoch {} lost {} transactions that {} had executed: {}",
                record.epoch,
                record.lost.count(),
                record.from.as_deref().unwrap_or("the old primary"),
                record.lost
            )
            .into(),
        );
        self
    }
}

/// Builds the status from a ZooKeeper snapshot.
fn status(cluster: &str, snapshot: &ClusterSnapshot, ages: &Ages) -> Status {
    let topology = snapshot.topology.record();
    let members = all_members(snapshot, ages);
    let groups = MemberGroups::of(snapshot, &members, ages);
    let link = LinkStatus::of(snapshot);

    let problems = all_problems(snapshot, &groups);
    let warnings = all_warnings(snapshot, &groups, link.as_ref());

    Status {
        cluster: cluster.to_owned(),
        healthy: problems.is_empty(),
        problems,
        warnings,
        epoch: topology.map_or(0, |topology| topology.epoch),
        primary: topology.and_then(Topology::writer).cloned(),
        since: topology.map(|topology| topology.since.0.clone()),
        reason: topology.map(|topology| topology.reason.code().to_owned()),
        failover: None,
        link,
        topology: topology.cloned(),
        lost: GtidSet::new(),
        not_promoted: not_promoted(snapshot),
        members,
    }
}

/// Returns the members that a failover would not promote, with the reason for each.
fn not_promoted(snapshot: &ClusterSnapshot) -> BTreeMap<String, Message> {
    let Some(topology) = snapshot.topology.record() else {
        return BTreeMap::new();
    };
    let in_election = readiness::as_in_election(topology);

    let mut reasons = BTreeMap::new();
    for name in topology.members.keys() {
        if topology.primary.as_ref() == Some(name) {
            continue;
        }

        if setup::of(snapshot, name).is_some() {
            reasons.insert(name.clone(), Message::new(format!("{name} is being set up")));
        } else if let Some(why) = candidates::why_not_chosen(snapshot, &in_election, name, Overrides::default()) {
            reasons.insert(name.clone(), why);
        } else if let Some(outranked) = ranking::outranked(snapshot, &in_election, name, Occasion::Forecast) {
            reasons.insert(name.clone(), outranked.why);
        }
    }
    reasons
}

/// Describes a ZooKeeper outage that began `ago`, if that is known.
pub fn outage(ago: Option<Duration>) -> String {
    let since = ago
        .map(|ago| format!(" for {:.0} s", ago.as_secs_f64()))
        .unwrap_or_default();
    format!("ZooKeeper unavailable{since}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forecast_warns_unless_it_is_ready_or_already_reported() {
        let ages = Ages {
            now: Default::default(),
            between: |_, _| None,
            fresh_within: Duration::MAX,
        };
        for (reason, warns) in [
            ("no_quorum", true),
            ("no_candidate", true),
            ("paused", false),
            ("ready", false),
        ] {
            let forecast = Forecast {
                ready: reason == "ready",
                reason,
                text: "why".into(),
                would_be_lost: None,
                estimated_ms: Some(0),
            };
            let mut status = status("c", &ClusterSnapshot::default(), &ages);
            status.warnings = vec!["another warning".into()];

            let status = status.with_failover(forecast.clone());
            assert_eq!(status.warnings[0] == forecast.summary(), warns, "{reason}");
            assert_eq!(status.failover, Some(forecast));
        }
    }
}
