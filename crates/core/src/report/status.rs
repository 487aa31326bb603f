//! Builds the cluster status report for `status` and `/status`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;

use crate::admin::maintenance;
use crate::context::Context;
use crate::durability::eviction;
use crate::durability::unmanaged::HINT;
use crate::eligibility::problems::{self, why_stale};
use crate::eligibility::{candidates, non_sync, policy, rehearsals};
use crate::findings;
use crate::flow_control;
use crate::model::gtid::GtidSet;
use crate::model::link::{LinkReport, Remote};
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{
    AgentRecord, HistoryRecord, IneligibleKind, Lease, Maintenance, MemberState, Mode, Progress, Role, ServerRecord,
    Topology,
};
use crate::model::snapshot::ClusterSnapshot;
use crate::readiness::{self, Ages, Forecast, Readiness};
use crate::verification;

/// A snapshot of the cluster, as printed by `status --json`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Status {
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
    /// Members that cannot be promoted without a fix or `--allow-newer`, with the reason. Lesser issues are warnings.
    pub not_promoted: BTreeMap<String, Message>,
    /// All known servers, including those not in `topology`.
    pub members: Vec<MemberStatus>,
}

/// A link between two sites, as one of them sees it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LinkStatus {
    /// Whether this cluster is the standby.
    pub standby: bool,
    /// The other side, such as `cluster orders`.
    pub(crate) remote: String,
    /// This cluster's leader, if it is the standby.
    pub leader: Option<String>,
    /// Whether `standby switchover` would succeed now.
    pub switchover_ready: bool,
    #[serde(flatten)]
    pub report: LinkReport,
}

impl LinkStatus {
    /// Returns `None` without a link, or after the cut-over from an outside server.
    pub fn of(snapshot: &ClusterSnapshot) -> Option<Self> {
        let topology = snapshot.topology.record()?;
        let link = topology
            .link
            .as_ref()
            .filter(|link| link.standby || link.remote.is_cluster())?;
        let report = topology
            .primary
            .as_ref()
            .and_then(|name| snapshot.agents.get(name)?.record.link.clone());
        let obstacle = Some(format!("this cluster has no {}", topology.title()).into());
        let report = report.unwrap_or(LinkReport {
            obstacle,
            ..LinkReport::default()
        });
        Some(Self {
            standby: link.standby,
            remote: link.remote.to_string(),
            leader: topology.primary.clone().filter(|_| link.standby),
            switchover_ready: report.obstacle.is_none(),
            report,
        })
    }

    /// Describes the two sides.
    pub fn sides(&self) -> String {
        if self.standby {
            format!("standby of {}", self.remote)
        } else {
            format!("{} is the standby", self.remote)
        }
    }

    /// Describes the lag, and whether a site switchover would succeed.
    pub fn details(&self) -> [String; 2] {
        let LinkReport {
            lag_ms,
            problem,
            obstacle,
        } = &self.report;
        let lag = lag_ms.map_or("lag unknown".to_owned(), |ms| {
            format!("lag {:.1} s", ms as f64 / 1000.0)
        });
        let readiness = match obstacle {
            None => "site switchover ready".to_owned(),
            // It is listed already.
            Some(_) if problem.is_some() => "site switchover NOT READY".to_owned(),
            Some(why) => format!("site switchover NOT READY: {why}"),
        };
        [lag, readiness]
    }
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MemberStatus {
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
    /// When `verify` last compared all of its data.
    pub(crate) verified_at: Option<String>,
    /// The objects in which `verify` has found its data to differ.
    pub(crate) differs: BTreeSet<String>,
}

impl MemberStatus {
    fn server(&self) -> Option<&ServerRecord> {
        self.agent.as_ref()?.server.as_ref()
    }

    fn is_writable(&self) -> bool {
        self.server().is_some_and(|server| server.writable)
    }

    /// These are problems on the primary, and warnings on a replica.
    fn poor_service(&self) -> Vec<Message> {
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

/// Grace period for a member to resume replication after a switchover.
const REJOIN_GRACE: Duration = Duration::from_secs(10);

/// Builds the status from a ZooKeeper snapshot.
pub fn status(cluster: &str, snapshot: &ClusterSnapshot, ages: &Ages) -> Status {
    let topology = snapshot.topology.record();
    let mut names: Vec<&String> = topology
        .map(|topology| topology.members.keys().collect())
        .unwrap_or_default();
    names.extend(snapshot.agents.keys().chain(snapshot.unreadable_agents.keys()));
    names.sort_unstable();
    names.dedup();
    let members: Vec<MemberStatus> = names.into_iter().map(|name| member(name, snapshot, ages)).collect();
    let switched = topology.is_some_and(|topology| {
        let planned = matches!(topology.reason, Reason::Switchover | Reason::SwitchoverUndone);
        planned && (ages.between)(&topology.since, &ages.now).is_some_and(|age| age < REJOIN_GRACE)
    });
    let in_service: Vec<&MemberStatus> = members
        .iter()
        .filter(|member| !is_silenced(snapshot, &member.name))
        .collect();
    let (rejoining, others): (Vec<&MemberStatus>, Vec<&MemberStatus>) = in_service
        .iter()
        .copied()
        .partition(|member| switched && is_rejoining(member));
    let mut problems = problems(snapshot, &others);
    let differing = rejoining
        .iter()
        .filter_map(|it| Some(verification::finding(topology?, &it.name)?.context(&it.name)));
    problems.extend(differing);
    let rejoining = rejoining.iter().map(|member| {
        member
            .message()
            .context("rejoining as a replica after the switchover")
            .context(&member.name)
    });
    let link = LinkStatus::of(snapshot);
    // The standby's own status has it as a problem. It does not affect this cluster.
    let standby = link
        .iter()
        .filter(|link| !link.standby)
        .filter_map(|link| link.report.problem.as_ref());
    let warnings = overdue_renewal(snapshot, &members)
        .into_iter()
        .chain(standby.map(|problem| problem.clone().context("standby")))
        .chain(
            old_server(snapshot)
                .and_then(|report| report.obstacle.as_ref())
                .map(|why| {
                    let hint = "once it is retired, run 'mysql-ha-agent standby remove'";
                    Message::new(format!("writes on the old server would go unnoticed: {}", why.text())).with_hint(hint)
                }),
        )
        .chain(members.iter().filter_map(|member| {
            let entry = member.maintenance.as_ref()?;
            Some(maintenance::describe(&member.name, entry).context(&member.name))
        }))
        .chain(rejoining)
        .chain(
            in_service
                .iter()
                .filter(|member| !member.is_writable())
                .flat_map(|member| member.poor_service()),
        )
        .chain(flow_control::describe(snapshot))
        .chain(in_service.iter().copied().filter_map(missing_guard))
        .chain(members.iter().filter_map(|member| certificate(member, false)))
        .chain(partial_fast_takeover(&members))
        .chain(
            members
                .iter()
                .filter_map(|member| unapplied_replica_keys(snapshot, member)),
        )
        .chain(unmanaged_replicas(snapshot))
        .chain(eligibility_warnings(topology, snapshot))
        .collect();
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
        not_promoted: not_promoted(topology, snapshot),
        members,
    }
}

/// Returns whether a member's own problems are not reported. Those of a primary always are.
pub fn is_silenced(snapshot: &ClusterSnapshot, name: &str) -> bool {
    snapshot.planned_maintenance(name).is_some() && snapshot.last_writer() != Some(name)
}

fn member(name: &str, snapshot: &ClusterSnapshot, ages: &Ages) -> MemberStatus {
    let topology = snapshot.topology.record();
    let recorded = topology.and_then(|topology| topology.members.get(name));
    // Without `zookeeper.auth` the fingerprints have no key, so they must not leave ZooKeeper.
    let mut agent = snapshot.agents.get(name).map(|node| AgentRecord {
        fingerprints: [].into(),
        ..node.record.clone()
    });
    let age = agent.as_ref().and_then(|agent| (ages.between)(&agent.at, &ages.now));
    let age_ms = age.and_then(|age| u64::try_from(age.as_millis()).ok());
    if let Some(server) = agent.as_mut().and_then(|agent| agent.server.as_mut())
        && server.lag_ms == Some(0)
        && age > Some(ServerRecord::ZERO_LAG_LIFETIME)
    {
        server.lag_ms = age_ms;
    }
    let server = agent.as_ref().and_then(|agent| agent.server.as_ref());
    MemberStatus {
        name: name.to_owned(),
        address: recorded
            .map(|member| member.address.clone())
            .or_else(|| agent.as_ref().map(|agent| agent.address.clone()))
            .unwrap_or_default(),
        state: recorded.map(|member| member.state),
        wanted: topology.and_then(|topology| wanted(name, topology, snapshot)),
        in_sync_set: topology.is_some_and(|topology| topology.durability.sync.iter().any(|member| member == name)),
        non_sync: non_sync::is_configured(snapshot, name),
        maintenance: snapshot.maintenance_of(name).cloned(),
        source: server.and_then(|server| source_name(snapshot, server)),
        unapplied: server.map(|server| server.retrieved.subtract(&server.executed).count()),
        agent,
        age_ms,
        stale_ms: age_ms.filter(|_| age > Some(ages.fresh_within)),
        verified_at: topology.and_then(|topology| Some(verification::of(topology, name)?.at.clone()?.0)),
        differs: topology
            .map(|topology| verification::differences(topology, name))
            .unwrap_or_default(),
    }
}

fn source_name(snapshot: &ClusterSnapshot, server: &ServerRecord) -> Option<String> {
    // A primary's channel is a leftover.
    let source = server.source.as_ref().filter(|_| !server.writable)?;
    let mut members = snapshot.topology.record()?.members.iter();
    members
        .find(|(_, member)| member.address == source.address)
        .map(|(name, _)| name.clone())
}

/// Returns a member's intended role. A switchover in progress overrides `topology`.
fn wanted(name: &str, topology: &Topology, snapshot: &ClusterSnapshot) -> Option<Role> {
    topology.members.get(name)?;
    let request = snapshot.switchover.record().filter(|request| {
        request.epoch == topology.epoch
            && matches!(request.progress, Progress::Requested | Progress::Released)
            && !request.site
    });
    let primary = request.map(|request| &request.to).or(topology.primary.as_ref());
    Some(
        if primary.is_some_and(|primary| primary == name) && topology.standby().is_none() {
            Role::Primary
        } else {
            Role::Replica
        },
    )
}

/// Returns true if a healthy member is still changing its source to the new primary.
fn is_rejoining(member: &MemberStatus) -> bool {
    let Some(agent) = member.agent.as_ref().filter(|_| member.stale_ms.is_none()) else {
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

/// Returns whether no agent runs, and no pause keeps the primary writable without one.
pub(super) fn lacks_agents(snapshot: &ClusterSnapshot) -> bool {
    snapshot.agents.is_empty() && snapshot.unreadable_agents.is_empty() && paused(snapshot).is_none()
}

/// Returns the worst problem that `topology` alone shows.
pub(super) fn topology_problem(topology: &Topology) -> Option<Message> {
    let degraded = Message::new(
        "durability is degraded: commits do not wait for replicas, and automatic failover is disabled",
    )
    .with_hint(
        "semi-sync resumes once enough replicas have been healthy for degrade.check_period × degrade.allow_times \
         (20 s by default)",
    );
    findings::primary(topology)
        .err()
        .or(topology.durability.degraded.then_some(degraded))
}

/// Returns the primary's report on the outside server that this cluster has replaced.
fn old_server(snapshot: &ClusterSnapshot) -> Option<&LinkReport> {
    let topology = snapshot.topology.record()?;
    topology
        .link
        .as_ref()
        .filter(|link| matches!(link.remote, Remote::Server { .. }))?;
    snapshot.agents.get(topology.writer()?)?.record.link.as_ref()
}

fn problems(snapshot: &ClusterSnapshot, members: &[&MemberStatus]) -> Vec<Message> {
    let leaderless = snapshot
        .topology
        .record()
        .is_some_and(|topology| topology.primary.is_none());
    let no_agents = lacks_agents(snapshot) && !leaderless;
    let worst = match findings::topology(snapshot) {
        Err(missing) => Some(missing),
        // `topology.primary` is stale: without an agent, the server is fenced when its lease expires.
        Ok(_) if no_agents => Some(
            Message::new("no agent is running or reaches ZooKeeper; the primary may be fenced")
                .with_hint("run 'systemctl start mysql-ha-agent' on each host"),
        ),
        Ok(topology) => topology_problem(topology),
    };
    let mut problems: Vec<Message> = worst.into_iter().chain(findings::damaged_records(snapshot)).collect();
    problems.extend(old_server(snapshot).and_then(|report| report.problem.clone()));
    problems.extend(paused(snapshot));
    problems.extend(verification::unverified::finding(snapshot));
    problems.extend(members.iter().filter_map(|member| certificate(member, true)));
    problems.extend(mixed_modes(snapshot));
    problems.extend(mismatched_settings(snapshot));
    problems.extend(members.iter().filter_map(|member| invalid_source(snapshot, member)));
    let evictions = snapshot
        .topology
        .record()
        .map(|topology| eviction::describe_members(topology, &snapshot.agents));
    let evictions = evictions.unwrap_or_default();
    for member in members {
        let (name, topology) = (&member.name, snapshot.topology.record());
        problems.extend(topology.and_then(|topology| Some(verification::finding(topology, name)?.context(name))));
        let is_withheld = topology.is_some_and(|topology| verification::withholds_reads(topology, name));
        let state = if is_withheld {
            Some(MemberState::Read)
        } else {
            member.state
        };
        problems.extend(match (findings::agent(snapshot, name), evictions.get(name)) {
            (Ok(agent), _) => agent_problem(member, state, agent, leaderless).map(|it| it.context(name)),
            (Err(absent), Some(eviction)) => Some(with_eviction(&absent, eviction).context(name)),
            (Err(absent), None) => (!no_agents).then(|| absent.context(name)),
        });

        if member.is_writable() {
            problems.extend(member.poor_service());
        }
        if let Some(stall) = member.server().and_then(|server| server.io_stall) {
            problems.push(findings::io_stall(stall).context(name));
        }
    }
    problems
}

/// Adds the state of a member's eviction to the message that it is absent. The hints about the eviction come first.
fn with_eviction(absent: &Message, eviction: &Message) -> Message {
    let message = Message::new(absent.text()).and(eviction.clone());
    absent.hints().iter().fold(message, Message::with_hint)
}

/// Reasons that are a problem even if the server is available.
const NEEDS_OPERATOR: [Reason; 6] = [
    Reason::AwaitingStandby,
    Reason::OldPrimaryUnfenced,
    Reason::NotAutomatic,
    Reason::ManualFence,
    Reason::Blocked,
    Reason::ReplicationBroken,
];

fn agent_problem(
    member: &MemberStatus,
    state: Option<MemberState>,
    agent: &AgentRecord,
    leaderless: bool,
) -> Option<Message> {
    let message = member.message();
    let is_unwell = agent
        .server
        .as_ref()
        .is_none_or(|server| !server.healthy || !server.errant.is_empty());
    match state {
        _ if problems::dump(agent).is_some() => problems::dump(agent).cloned(),
        _ if NEEDS_OPERATOR.contains(&agent.reason) || agent.needs_operator => Some(message),
        _ if agent.manually_fenced => {
            Some(Message::new("manually fenced, not eligible until 'mysql-ha-agent unfence'").and(message))
        }
        Some(MemberState::Na) | None => {
            Some(why_stale(agent).map_or(message.clone(), |why| Message::new(why).and(message)))
        }
        // Without a primary, show in full what each member is waiting for, since the table is too narrow.
        _ if is_unwell || leaderless => Some(message),
        Some(MemberState::Read) => io_thread_problem(agent).map(|why| Message::new(why).and(message)),
        _ => None,
    }
}

/// Lag, in milliseconds, above which a stopped IO thread is a problem.
const MAX_STOPPED_LAG_MS: u64 = 5_000;

/// Reports a stopped IO thread at once if it has an error, and otherwise once the replica lags. This tolerates the
/// brief restart after a role change.
fn io_thread_problem(agent: &AgentRecord) -> Option<String> {
    let server = agent.server.as_ref()?;
    let source = server.source.as_ref().filter(|source| !source.io_running)?;
    // Lag measures how long the IO thread has been stopped only once the applier has drained the relay log.
    let catching_up =
        source.sql_running && server.ineligible.is_empty() && !server.executed.contains(&server.retrieved);
    match &source.error {
        Some(error) => Some(format!("not replicating from {}: {error}", source.address)),
        None if catching_up => None,
        None if server.lag_ms.is_none_or(|lag| lag > MAX_STOPPED_LAG_MS) => Some(format!(
            "not replicating from {}: the IO thread is not running",
            source.address
        )),
        None => None,
    }
}

/// Warns that the primary has stopped renewing its lease. A newly connected subcommand can only compare wall clocks.
/// This is therefore just a warning, so that clock skew pages no one.
fn overdue_renewal(snapshot: &ClusterSnapshot, members: &[MemberStatus]) -> Option<Message> {
    let primary = snapshot.topology.record()?.primary.as_ref()?;
    // Age means nothing without ZooKeeper, and a paused lease stays valid without renewals.
    let renews = |lease: &&Lease| lease.name == *primary && !lease.released && lease.paused.is_none();
    let lease = snapshot
        .lease
        .record()
        .filter(|_| snapshot.is_usable())
        .filter(renews)?;
    let age_ms = members.iter().find(|member| member.name == *primary)?.stale_ms?;
    let seconds = |ms: u64| Duration::from_millis(ms).as_secs_f64();
    Some(Message::new(format!(
        "{primary} (primary) has not renewed its lease for {:.0} s; the lease expires in {:.0} s",
        seconds(age_ms),
        seconds(lease.ttl_ms.saturating_sub(age_ms))
    )))
}

/// Only a warning: the cluster works without a guard, and its restart must not page anyone.
fn missing_guard(member: &MemberStatus) -> Option<Message> {
    let name = &member.name;
    (member.agent.as_ref()?.guard == Some(false)).then(|| findings::guard_missing(name).context(name))
}

/// Describes the member's certificate if it is a problem, or else if it deserves a warning.
fn certificate(member: &MemberStatus, is_problem: bool) -> Option<Message> {
    let report = member.agent.as_ref()?.server.as_ref()?.certificate.as_ref()?;
    (report.blocks_members == is_problem).then(|| report.why.clone().context(&member.name))
}

fn invalid_source(snapshot: &ClusterSnapshot, member: &MemberStatus) -> Option<Message> {
    let source = member.agent.as_ref()?.replica_source.as_ref()?;
    non_sync::invalid_source(snapshot, &member.name, source).map(|invalid| invalid.context(&member.name))
}

/// Warns about a replica whose `replica.sync` or `replica.source` is not in effect.
fn unapplied_replica_keys(snapshot: &ClusterSnapshot, member: &MemberStatus) -> Option<Message> {
    let name = &member.name;
    if member.non_sync && member.in_sync_set {
        let hint = "it leaves once enough other replicas acknowledge and the primary's agent supports the setting";
        let cause = non_sync::cause(snapshot, name);
        return Some(Message::new(format!("{name} {cause}, but is still in the sync set")).with_hint(hint));
    }
    // The warning must not clear during each attempt to return to the source.
    let agent = member
        .agent
        .as_ref()
        .filter(|agent| matches!(agent.reason, Reason::Replicating | Reason::Repointing))?;
    let is_bypassed = agent.replica_source.is_some() && agent.replica_source != member.source;
    (is_bypassed && invalid_source(snapshot, member).is_none()).then(|| member.message().context(name))
}

/// Returns a finding for each server that has unmanaged semi-sync replicas.
pub fn unmanaged_replicas(snapshot: &ClusterSnapshot) -> impl Iterator<Item = Message> {
    snapshot.agents.iter().filter_map(|(name, agent)| {
        let report = agent.record.server.as_ref()?.unmanaged_semi_sync.as_ref()?;
        Some(Message::new(report.describe()).with_hint(HINT).context(name))
    })
}

/// Returns the members that a failover would not promote, with the reason for each.
fn not_promoted(topology: Option<&Topology>, snapshot: &ClusterSnapshot) -> BTreeMap<String, Message> {
    let Some(topology) = topology else {
        return BTreeMap::new();
    };
    let others = topology
        .members
        .keys()
        .filter(|name| topology.primary.as_ref() != Some(*name));
    let vacant = readiness::as_in_election(topology);
    let why = |name: &str| {
        candidates::why_not_chosen(snapshot, &vacant, name, false)
            .or_else(|| candidates::yields(snapshot, topology, name))
    };
    others.filter_map(|name| Some((name.clone(), why(name)?))).collect()
}

/// Returns warnings for eligibility problems. Deliberate exclusions (`failover.priority`, `fence`) are omitted.
fn eligibility_warnings(topology: Option<&Topology>, snapshot: &ClusterSnapshot) -> Vec<Message> {
    let mut all = Vec::new();
    for (name, node) in snapshot.agents.iter().filter(|(name, _)| !is_silenced(snapshot, name)) {
        let ineligible = node.record.server.iter().flat_map(|server| &server.ineligible);
        // That one is a problem.
        let ineligible = ineligible.filter(|it| it.kind != IneligibleKind::Dump);
        let subject = format!("{name} has an eligibility problem");
        all.extend(ineligible.map(|ineligible| ineligible.why.clone().context(&subject)));
        let primary = topology.and_then(|topology| topology.primary.as_ref());
        let newer = topology.filter(|topology| topology.members.contains_key(name) && primary != Some(name));
        let newer = newer.map(readiness::as_in_election);
        let newer =
            newer.and_then(|vacant| candidates::too_new(snapshot, &vacant, name, vacant.last_writer.as_deref()));
        all.extend(newer.map(|why| why.context(&subject)));
        if primary.is_some_and(|primary| primary != name) && !node.record.non_sync {
            let replicas = snapshot.agents.iter().filter(|(replica, _)| primary != Some(replica));
            let breaks = replicas.filter_map(|(_, replica)| rehearsals::between(&replica.record, name));
            // A break that the candidate cannot afford is already an eligibility problem.
            let is_new = |why: &Message| !all.iter().any(|warning| repeats(warning, why));
            let refusals: Vec<_> = breaks
                .filter(|found| found.refused)
                .map(|found| found.why)
                .filter(is_new)
                .collect();
            all.extend(refusals);
        }
    }
    all
}

/// Returns whether `warning` is `cause`, with or without some context before it.
fn repeats(warning: &Message, cause: &Message) -> bool {
    warning.text().ends_with(cause.text()) && warning.hints().ends_with(cause.hints())
}

/// Reports a pause as a problem, so that it is not forgotten.
fn paused(snapshot: &ClusterSnapshot) -> Option<Message> {
    let lease = snapshot.lease.record().filter(|lease| lease.paused.is_some());
    match (lease, snapshot.pause.record()) {
        (Some(lease), Some(pause)) if lease.paused.as_ref() == Some(&pause.operation) => {
            Some(policy::describe(lease, Some(pause)))
        }
        (_, Some(pause)) => Some(Message::new(format!(
            "the pause requested at {} is NOT in effect: the primary has not acknowledged it",
            pause.at.0
        ))),
        (Some(_), None) if snapshot.pause.is_unreadable() => Some("failover is paused".into()),
        (Some(lease), None) if !lease.released => Some(policy::describe(lease, None)),
        _ => None,
    }
}

/// Reports agents that disagree on `failover.mode`. Each follows its own setting, so a mix is rarely intended.
fn mixed_modes(snapshot: &ClusterSnapshot) -> Option<Message> {
    let mode = |name: &String| snapshot.agents.get(name).map(|node| node.record.mode);
    let differs = snapshot
        .agents
        .keys()
        .any(|name| mode(name) != snapshot.agents.keys().next().and_then(mode));
    let list = || {
        snapshot
            .agents
            .iter()
            .map(|(name, node)| format!("{name} {:?}", node.record.mode).to_lowercase())
    };
    differs.then(|| {
        format!(
            "failover.mode differs between the agents: {}",
            list().collect::<Vec<_>>().join(", ")
        )
        .into()
    })
}

/// Reports members without `failover.fast_takeover` if others have it. That would otherwise show only in an outage.
fn partial_fast_takeover(members: &[MemberStatus]) -> Option<Message> {
    let agents = members
        .iter()
        .filter(|member| !member.non_sync)
        .filter_map(|member| member.agent.as_ref());
    let without: Vec<&str> = agents
        .clone()
        .filter(|agent| !agent.fast_takeover)
        .map(|agent| agent.name.as_str())
        .collect();
    (!without.is_empty() && without.len() < agents.count()).then(|| {
        let problem = format!(
            "failover.fast_takeover is off on {}, so a failover may wait for the lease",
            without.join(", ")
        );
        Message::new(problem).with_hint("use the same setting on every host, and restart those agents")
    })
}

fn mismatched_settings(snapshot: &ClusterSnapshot) -> Option<Message> {
    let agents = snapshot
        .agents
        .values()
        .map(|node| &node.record)
        .filter(|agent| agent.mode != Mode::Observe);
    let hosts = agents.map(|agent| (&agent.name, agent.proposes));
    findings::durability_differs(&snapshot.topology.record()?.durability, hosts)
}

/// Describes a ZooKeeper outage that began `ago`, if that is known.
pub fn outage(ago: Option<Duration>) -> String {
    let since = ago
        .map(|ago| format!(" for {:.0} s", ago.as_secs_f64()))
        .unwrap_or_default();
    format!("ZooKeeper unavailable{since}")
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

    /// Adds failover readiness. An obstacle that is not yet reported becomes the first warning.
    #[must_use]
    pub fn with_failover(mut self, forecast: Forecast) -> Self {
        if let Some(finding) = forecast.finding().filter(|_| !forecast.is_one_of(&ALREADY_REPORTED)) {
            self.warnings.insert(0, finding);
        }
        self.failover = Some(forecast);
        self
    }

    /// Marks the status as stale because ZooKeeper is unavailable. `ago` is the length of the outage, if known.
    #[must_use]
    pub fn mark_stale(mut self, ago: Option<Duration>) -> Self {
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
        // An operator has chosen that, and they were saved.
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
