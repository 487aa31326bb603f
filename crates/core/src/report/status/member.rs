//! The status of each member.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;

use crate::eligibility::non_sync;
use crate::findings;
use crate::model::lifecycle::Lifecycle;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{
    AgentRecord, ComparisonReport, Maintenance, MemberState, Progress, RejoinProgress, Role, ServerRecord, Topology,
};
use crate::model::snapshot::ClusterSnapshot;
use crate::readiness::Ages;
use crate::setup;
use crate::verification::{self, DataState};

/// Grace period for a member to resume replication after a switchover.
const REJOIN_GRACE: Duration = Duration::from_secs(10);

/// The status of one server. It may have an agent without being in `topology`, or the reverse.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MemberStatus {
    /// The member name, which is `name` in its agent's configuration.
    pub name: String,
    /// The server's `host:port`.
    pub(crate) address: String,
    /// What clients may do with it; none when it is not recorded.
    pub(crate) state: Option<MemberState>,
    /// The intended role, from `topology` or a switchover in progress. `None` for a non-member.
    pub(crate) wanted: Option<Role>,
    /// Whether it is in the sync set.
    pub(crate) in_sync_set: bool,
    /// Whether it has `replica.sync: false`, or is in maintenance.
    pub non_sync: bool,
    /// Its maintenance or orderly shutdown.
    pub(crate) maintenance: Option<Maintenance>,
    /// The member that it replicates from, if that is known.
    pub source: Option<String>,
    /// Its agent's observation; none when no agent is present.
    pub agent: Option<AgentRecord>,
    /// The age of `agent` in milliseconds. For display only, since it compares two hosts' wall clocks. `None` without
    /// an agent, or if its clock is ahead.
    pub(crate) age_ms: Option<u64>,
    /// Received and not yet applied transactions.
    pub(crate) unapplied: Option<u64>,
    /// Equals `age_ms` if the record is older than a live agent would allow.
    #[serde(rename = "last_word_ms", skip_serializing_if = "Option::is_none")]
    pub stale_ms: Option<u64>,
    /// What is known about its data.
    pub data: DataState,
    /// When all of its data was last compared.
    pub(crate) verified_at: Option<String>,
    /// The objects in which `verify` has found its data to differ.
    pub(crate) differs: BTreeSet<String>,
}

impl MemberStatus {
    /// Returns the agent's record, unless it is stale.
    pub(crate) fn fresh_agent(&self) -> Option<&AgentRecord> {
        if self.stale_ms.is_some() {
            return None;
        }
        self.agent.as_ref()
    }

    /// Returns what the agent last published about its server.
    pub(crate) fn server(&self) -> Option<&ServerRecord> {
        self.agent.as_ref()?.server.as_ref()
    }

    /// Returns the state of the comparison that the member's agent runs, or has failed to finish.
    pub(crate) fn comparison(&self) -> Option<&ComparisonReport> {
        self.agent.as_ref()?.comparison.as_ref()
    }

    /// Returns the report of the member's container.
    pub(super) fn lifecycle(&self) -> Option<&Lifecycle> {
        self.agent.as_ref()?.lifecycle.as_ref()
    }

    pub(super) fn is_writable(&self) -> bool {
        self.server().is_some_and(|server| server.writable)
    }

    /// Describes what hinders clients' logins or commits. These are problems on the primary, and warnings on a replica.
    pub(super) fn poor_service(&self) -> Vec<Message> {
        let found = self.server().map(findings::poor_service).unwrap_or_default();
        found.into_iter().map(|finding| finding.context(&self.name)).collect()
    }

    /// Returns the agent's status message, with its age if it is stale.
    pub fn message(&self) -> Message {
        let detail = self
            .agent
            .as_ref()
            .map_or_else(|| "-".into(), |agent| agent.detail.clone());
        match self.stale_ms {
            Some(ms) => detail.context(format!("last report {:.0} s ago", ms as f64 / 1000.0)),
            None => detail,
        }
    }
}

/// Returns the status of each server that is in `topology` or has an agent, sorted by name.
pub(super) fn all_members(snapshot: &ClusterSnapshot, ages: &Ages) -> Vec<MemberStatus> {
    let mut names: BTreeSet<&String> = snapshot.agents.keys().collect();
    names.extend(snapshot.unreadable_agents.keys());
    if let Some(topology) = snapshot.topology.record() {
        names.extend(topology.members.keys());
    }

    names
        .into_iter()
        .map(|name| member_status(name, snapshot, ages))
        .collect()
}

fn member_status(name: &str, snapshot: &ClusterSnapshot, ages: &Ages) -> MemberStatus {
    let topology = snapshot.topology.record();
    let recorded = topology.and_then(|topology| topology.members.get(name));
    let verification = topology.and_then(|topology| verification::of(topology, name));
    let verified_at = verification.and_then(|record| record.at.as_ref());

    let published = snapshot.agents.get(name).map(|node| &node.record);
    let server = published.and_then(|agent| agent.server.as_ref());
    let age = published.and_then(|agent| (ages.between)(&agent.at, &ages.now));
    let age_ms = age.and_then(|age| u64::try_from(age.as_millis()).ok());
    let idle_time = published.map_or(Duration::ZERO, idle_time);
    let is_stale = age.is_some_and(|age| age.saturating_sub(idle_time) > ages.fresh_within);

    let address = match recorded {
        Some(member) => member.address.clone(),
        None => published.map(|agent| agent.address.clone()).unwrap_or_default(),
    };

    MemberStatus {
        name: name.to_owned(),
        address,
        state: recorded.map(|member| member.state),
        wanted: topology.and_then(|topology| intended_role(name, topology, snapshot)),
        in_sync_set: topology.is_some_and(|topology| topology.durability.sync.iter().any(|member| member == name)),
        non_sync: non_sync::is_configured(snapshot, name),
        maintenance: snapshot.maintenance_of(name).cloned(),
        source: server.and_then(|server| source_name(snapshot, server)),
        unapplied: server.map(|server| server.retrieved.subtract(&server.executed).count()),
        agent: published.map(|agent| record_for_display(snapshot, agent, age)),
        age_ms,
        stale_ms: if is_stale { age_ms } else { None },
        data: topology.map_or(DataState::Uncompared, |topology| {
            DataState::of(snapshot, topology, name)
        }),
        verified_at: verified_at.map(|at| at.0.clone()),
        differs: topology
            .map(|topology| verification::differences(topology, name))
            .unwrap_or_default(),
    }
}

/// Returns how much older than usual a record may get because its agent is idle. Allowing for all of that keeps the
/// margin for the difference between two hosts' clocks.
fn idle_time(agent: &AgentRecord) -> Duration {
    agent.next_due_after().saturating_sub(agent.intervals.renew())
}

/// Returns the copy of an agent's record that the status shows. `age` is the record's age, if that is known.
fn record_for_display(snapshot: &ClusterSnapshot, published: &AgentRecord, age: Option<Duration>) -> AgentRecord {
    let mut agent = published.clone();
    if let Some(lifecycle) = setup::of(snapshot, &published.name) {
        show_setup(&mut agent, lifecycle);
    }

    // Without `zookeeper.auth` the fingerprints have no key, so they must not leave ZooKeeper.
    agent.fingerprints.clear();

    // A reported lag of zero expires. The record's age then stands in for it.
    if let Some(server) = &mut agent.server
        && server.lag_ms == Some(0)
        && let Some(age) = age
        && age > ServerRecord::ZERO_LAG_LIFETIME + idle_time(published)
    {
        server.lag_ms = u64::try_from(age.as_millis()).ok();
    }
    agent
}

/// Replaces the agent's diagnosis of a server that is being set up with its container's report.
fn show_setup(agent: &mut AgentRecord, lifecycle: &Lifecycle) {
    // Only the agent knows how far a clone is, or why one of its actions keeps failing.
    let progress = agent.rejoin.as_ref().map(|rejoin| rejoin.progress);
    let mut detail = lifecycle.detail.clone();
    if agent.needs_operator || matches!(progress, Some(RejoinProgress::Asked | RejoinProgress::Copying)) {
        detail = detail.and(agent.detail.text());
    }
    agent.detail = detail;

    if let Some(server) = &mut agent.server {
        server.blocked = server.blocked.as_ref().map(|why| Message::new(why.text()));
        server.rehearsals = None;
        for ineligible in &mut server.ineligible {
            ineligible.why = Message::new(ineligible.why.text());
        }
    }
}

/// Returns the member that `server` replicates from. `None` if it is not a replica, or no member has that address.
fn source_name(snapshot: &ClusterSnapshot, server: &ServerRecord) -> Option<String> {
    // A primary's channel is a leftover.
    if server.writable {
        return None;
    }

    let source = server.source.as_ref()?;
    let members = &snapshot.topology.record()?.members;
    let (name, _) = members.iter().find(|(_, member)| member.address == source.address)?;
    Some(name.clone())
}

/// Returns a member's intended role, or `None` for a non-member. A switchover in progress overrides `topology`.
fn intended_role(name: &str, topology: &Topology, snapshot: &ClusterSnapshot) -> Option<Role> {
    if !topology.members.contains_key(name) {
        return None;
    }

    let active_switchover = snapshot.switchover.record().filter(|request| {
        request.epoch == topology.epoch
            && matches!(request.progress, Progress::Requested | Progress::Released)
            && !request.site
    });
    let intended_primary = match active_switchover {
        Some(request) => Some(request.to.as_str()),
        None => topology.primary.as_deref(),
    };

    if intended_primary == Some(name) && topology.standby().is_none() {
        Some(Role::Primary)
    } else {
        Some(Role::Replica)
    }
}

/// The members, grouped by how their findings are reported.
pub(super) struct MemberGroups<'a> {
    pub all: &'a [MemberStatus],
    /// The members outside maintenance that a container is still setting up. They are not expected to work yet.
    pub in_setup: Vec<&'a MemberStatus>,
    /// The other members whose findings no maintenance silences. Each is either `rejoining` or `settled`.
    pub in_service: Vec<&'a MemberStatus>,
    /// The members that are still changing their source just after a switchover. That is only a warning.
    pub rejoining: Vec<&'a MemberStatus>,
    /// The members that should be available.
    pub settled: Vec<&'a MemberStatus>,
}

impl<'a> MemberGroups<'a> {
    pub(super) fn of(snapshot: &ClusterSnapshot, all: &'a [MemberStatus], ages: &Ages) -> Self {
        let is_just_after_switchover = snapshot.topology.record().is_some_and(|topology| {
            let was_switchover = matches!(topology.reason, Reason::Switchover | Reason::SwitchoverUndone);
            was_switchover && (ages.between)(&topology.since, &ages.now).is_some_and(|age| age < REJOIN_GRACE)
        });

        let (in_setup, in_service): (Vec<&MemberStatus>, Vec<&MemberStatus>) = all
            .iter()
            .filter(|member| !is_silenced(snapshot, &member.name))
            .partition(|member| setup::of(snapshot, &member.name).is_some());
        let (rejoining, settled) = in_service
            .iter()
            .copied()
            .partition(|member| is_just_after_switchover && is_rejoining(member));

        Self {
            all,
            in_setup,
            in_service,
            rejoining,
            settled,
        }
    }
}

/// Returns true if a healthy member is still changing its source to the new primary.
fn is_rejoining(member: &MemberStatus) -> bool {
    let Some(agent) = member.fresh_agent() else {
        return false;
    };

    let in_transition = matches!(
        agent.reason,
        Reason::Switchover | Reason::HeldBack | Reason::WaitingForPrimary | Reason::Repointing | Reason::Replicating
    );
    let server = agent.server.as_ref();
    member.state == Some(MemberState::Na)
        && in_transition
        && !agent.manually_fenced
        && server.is_some_and(|server| server.healthy && server.errant.is_empty())
}

/// Returns whether a member's own problems are not reported. Those of a primary always are.
pub fn is_silenced(snapshot: &ClusterSnapshot, name: &str) -> bool {
    snapshot.planned_maintenance(name).is_some() && snapshot.last_writer() != Some(name)
}
