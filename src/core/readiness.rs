//! Failover readiness: whether a failover would succeed now, and what it would lose. Used by the `failover_ready`
//! metric, `status` and `promote --dry-run`.
//!
//! This is a forecast from the agents' published records. A real election uses votes.

use std::time::Duration;

use serde::Serialize;

use super::context::Case;
use super::eligibility::{candidates, filters, no_ops, problems};
use super::quorum::{self, Lock, Standing};
use super::{policy, topology};
use crate::model::gtid::GtidSet;
use crate::model::records::{AgentRecord, DurabilityMode, Fault, HistoryRecord, Limits, Mode, Report, Topology, Vote};
use crate::model::snapshot::{Ensemble, Seen};
use crate::model::time::{Moment, Wall};

/// The expected result of a failover. The codes are metric labels and must stay stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prospect {
    /// Another server would be promoted automatically.
    Ready,
    /// Readiness is unknown because the caller cannot reach ZooKeeper.
    NoZookeeper,
    /// The replica set has not been adopted yet.
    NotAdopted,
    /// There is no primary. A failover is in progress or blocked.
    NoPrimary,
    /// Failover is paused.
    Paused,
    /// Acknowledged writes may exist only on the primary.
    Degraded,
    /// A replica outside the sync set can acknowledge a commit that no member has.
    UnmanagedReplica,
    /// No replica is eligible for promotion.
    NoCandidate,
    /// No candidate has `failover.mode: automatic`.
    NotAutomatic,
    /// `async`: every candidate lags by more than `failover.max_lag`.
    TooFarBehind,
    /// `lossless`: too few members of the sync set could vote.
    NoQuorum,
    /// `failover.cooldown` would delay the failover.
    Cooldown,
    /// Every candidate refuses new logins of the agent or of replicas, so a failover may leave writes blocked.
    LoginRefused,
}

impl Prospect {
    /// All variants.
    pub const ALL: [Prospect; 13] = [
        Prospect::Ready,
        Prospect::NoZookeeper,
        Prospect::NotAdopted,
        Prospect::NoPrimary,
        Prospect::Paused,
        Prospect::Degraded,
        Prospect::UnmanagedReplica,
        Prospect::NoCandidate,
        Prospect::NotAutomatic,
        Prospect::TooFarBehind,
        Prospect::NoQuorum,
        Prospect::Cooldown,
        Prospect::LoginRefused,
    ];

    /// Returns the metric label.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Prospect::Ready => "ready",
            Prospect::NoZookeeper => "no_zookeeper",
            Prospect::NotAdopted => "not_adopted",
            Prospect::NoPrimary => "no_primary",
            Prospect::Paused => "paused",
            Prospect::Degraded => "degraded",
            Prospect::UnmanagedReplica => "unmanaged_replica",
            Prospect::NoCandidate => "no_candidate",
            Prospect::NotAutomatic => "not_automatic",
            Prospect::TooFarBehind => "too_far_behind",
            Prospect::NoQuorum => "no_quorum",
            Prospect::Cooldown => "cooldown",
            Prospect::LoginRefused => "login_refused",
        }
    }
}

/// A readiness report. Serialized as `failover` in `status --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Forecast {
    /// Whether another server would be promoted automatically.
    pub ready: bool,
    /// [`Prospect::code`].
    pub reason: &'static str,
    /// An explanation for the operator.
    pub text: String,
    /// The estimated number of acknowledged transactions that the next primary would lack. `None` if unknown, or if
    /// failover is not ready.
    pub would_be_lost: Option<u64>,
}

impl Forecast {
    /// Returns the readiness and its reason code, as `status` shows them.
    #[must_use]
    pub fn verdict(&self) -> String {
        if self.ready { "failover ready".to_owned() } else { format!("failover NOT READY ({})", self.reason) }
    }
}

/// Predicts the result of losing the primary now. `cooling` means that `failover.cooldown` has not elapsed.
#[must_use]
pub fn failover(case: &Case<'_>, cooling: bool) -> Prospect {
    if !case.view.ensemble.is_usable() {
        return Prospect::NoZookeeper;
    }
    let Some(topology) = case.topology().map(|seen| &seen.record) else { return Prospect::NotAdopted };
    let Some(primary) = &topology.primary else { return Prospect::NoPrimary };
    // Refused logins are only reported. They impair a failover, but must not keep it from being attempted.
    let refuses_logins = |agent: &&AgentRecord| problems::has(agent, Fault::LoginRefused);
    match failover_from(case, topology, primary, cooling) {
        Prospect::Ready if takers(case, topology, primary).iter().all(refuses_logins) => Prospect::LoginRefused,
        prospect => prospect,
    }
}

fn failover_from(case: &Case<'_>, topology: &Topology, primary: &str, cooling: bool) -> Prospect {
    if policy::paused_lease(case) {
        return Prospect::Paused;
    }
    let lossless = topology.durability.mode == DurabilityMode::Lossless;
    if lossless && (topology.durability.degraded || topology.durability.sync.is_empty()) {
        return Prospect::Degraded;
    }
    if unmanaged_on_primary(&case.view.ensemble).is_some_and(|report| !report.protected) {
        return Prospect::UnmanagedReplica;
    }
    let candidates = candidates(case, topology, primary);
    if candidates.is_empty() {
        return Prospect::NoCandidate;
    }
    // Check this before the mode. `promote` needs a quorum too, and manual mode would otherwise hide the problem.
    if quorum::votes_missing(case, &ExpectedVotes::without(case, Some(primary)).locks()).is_some() {
        return Prospect::NoQuorum;
    }
    if !candidates.iter().any(|agent| agent.mode == Mode::Automatic) {
        return Prospect::NotAutomatic;
    }
    if takers(case, topology, primary).is_empty() {
        return Prospect::TooFarBehind;
    }
    if cooling { Prospect::Cooldown } else { Prospect::Ready }
}

/// Returns why fencing the local primary, which has been failing `since`, would not lead to a timely failover.
pub(super) fn failover_obstacle(case: &Case<'_>, since: Moment, cooling: bool) -> Option<String> {
    let own = &case.view.own;
    let mut view = case.view.clone();
    // Agents publish once per renewal interval. The record of a dead host remains until its session expires.
    view.ensemble.agents.retain(|_, seen| case.now.since(seen.first_seen) <= own.renew_interval * 2 + own.op_timeout);
    // A failed primary writes no heartbeats, so the published lag grows even on a replica that has everything.
    let last_heartbeat = case.view.server.heartbeat.as_ref().map_or(since, |heartbeat| heartbeat.sent);
    let watermark = case.lease_node().map(|lease| &lease.record.watermark).filter(|set| !set.is_empty());
    for seen in view.ensemble.agents.values_mut() {
        let Some(server) = &mut seen.record.server else { continue };
        let silence = u64::try_from(seen.first_seen.since(last_heartbeat).as_millis()).unwrap_or(u64::MAX);
        let caught_up = watermark.is_some_and(|set| server.executed.contains(set));
        server.lag_ms = if caught_up { Some(0) } else { server.lag_ms.map(|lag| lag.saturating_sub(silence)) };
    }
    let case = &Case { view: &view, now: case.now };
    let topology = &case.topology()?.record;
    match failover_from(case, topology, case.me(), cooling) {
        Prospect::Ready => {}
        // During a promotion the recorded sync set is still the previous primary's, and includes this server.
        Prospect::NoQuorum if topology.durability.sync.iter().any(|name| name == case.me()) => {}
        prospect => return Some(in_words(case, prospect, None)),
    }
    // Replicas apply their backlog whether or not the primary is fenced. Give the primary as long to recover.
    let backlog = takers(case, topology, case.me()).into_iter().map(|agent| applier_backlog(case, agent)).min()?;
    (backlog > case.now.since(since))
        .then(|| format!("the best candidate has an applier backlog of about {} s", backlog.as_secs()))
}

/// Estimates how long a candidate needs to apply its relay log.
fn applier_backlog(case: &Case<'_>, agent: &AgentRecord) -> Duration {
    let behind = agent.server.as_ref().filter(|server| !server.executed.contains(&server.retrieved));
    let Some(server) = behind else { return Duration::ZERO };
    let timeout = case.view.own.catch_up_timeout;
    let lag = server.lag_ms.map_or(timeout, Duration::from_millis);
    let applying = server.source.as_ref().is_some_and(|source| source.sql_running)
        && !server.unfit.iter().any(|unfit| unfit.fault == Fault::NoProgress);
    // Waiting does not help a stopped or blocked applier. An election restarts it and kills its blockers.
    if applying { lag } else { lag.min(timeout) }
}

/// Estimates whether `failover.cooldown` is still running by comparing two hosts' wall clocks. This is for callers that
/// did not see the failover. Agents use `policy::cooldown_left`. `newest` is the last `history` record, if readable.
#[must_use]
pub fn cooling_by(case: &Case<'_>, ages: &Ages, newest: Option<&HistoryRecord>) -> bool {
    let topology = case.topology().map(|seen| &seen.record);
    let primary = topology.and_then(|topology| topology.primary.as_ref());
    let Some((topology, primary)) = topology.zip(primary) else { return false };
    // Prefer `history`. A mysqld restart during a pause updates `topology` without a failover or a new epoch.
    let (failover, since) = match newest.filter(|record| record.epoch == topology.epoch) {
        Some(record) => (record.cause.is_failover() && record.from.as_ref() != Some(&record.to), &record.at),
        None => (topology.reason.is_failover(), &topology.since),
    };
    let Some(age) = (ages.between)(since, &ages.now).filter(|_| failover) else { return false };
    // The first candidate whose cooldown ends starts the election.
    let cools = |agent: &&AgentRecord| age.as_millis() < u128::from(limits(case, agent).cooldown_ms);
    takers(case, topology, primary).iter().all(cools)
}

/// Returns the limits that a candidate publishes. The caller's own may be mere defaults, so they are only a fallback
/// for older agents.
fn limits(case: &Case<'_>, agent: &AgentRecord) -> Limits {
    agent.limits.unwrap_or_else(|| case.view.own.limits())
}

/// Returns the result of [`failover`] with an explanation and the estimated loss.
#[must_use]
pub fn forecast(case: &Case<'_>, cooling: bool) -> Forecast {
    let prospect = failover(case, cooling);
    let topology = case.topology().map(|seen| &seen.record);
    let lost = topology.filter(|_| prospect == Prospect::Ready).and_then(|topology| would_be_lost(case, topology));
    Forecast {
        ready: prospect == Prospect::Ready,
        reason: prospect.code(),
        text: in_words(case, prospect, lost),
        would_be_lost: lost,
    }
}

fn in_words(case: &Case<'_>, prospect: Prospect, lost: Option<u64>) -> String {
    let topology = case.topology().map(|seen| &seen.record);
    let text = match prospect {
        Prospect::NoPrimary if policy::paused_lease(case) => "no server is writable, and automatic failover is paused",
        Prospect::Ready => {
            let names = topology.zip(topology.and_then(|topology| topology.primary.as_ref()));
            let names = names.map(|(topology, primary)| takers(case, topology, primary)).unwrap_or_default();
            let names: Vec<&str> = names.iter().map(|agent| agent.name.as_str()).collect();
            let lost = match lost {
                Some(0) if has_filters(case) => "only writes that the filters exclude would be lost".to_owned(),
                Some(0) => "no acknowledged writes would be lost".to_owned(),
                Some(count) => format!("about {count} transactions would be lost, as of the last reports"),
                None => "the possible data loss is unknown".to_owned(),
            };
            return format!("{} would be promoted automatically; {lost}", names.join(" or "));
        }
        Prospect::NoZookeeper => "ZooKeeper is unavailable, so failover readiness is unknown",
        Prospect::NotAdopted => "the replica set has not been adopted yet",
        Prospect::NoPrimary => "no server is writable: a failover is in progress or blocked",
        Prospect::Paused => "automatic failover is paused",
        Prospect::Degraded => "durability is degraded: acknowledged writes may exist only on the primary",
        Prospect::UnmanagedReplica => "writes acknowledged only by an unmanaged semi-sync replica would be lost",
        Prospect::LoginRefused => "a password is expired or wrong on every candidate; hint: mysql-ha-agent check",
        Prospect::NoCandidate => "no replica is eligible for promotion",
        Prospect::NotAutomatic => "no candidate has failover.mode set to automatic",
        Prospect::TooFarBehind => "every candidate lags by more than failover.max_lag",
        Prospect::NoQuorum => {
            let Some(topology) = topology else { return String::new() };
            let durability = &topology.durability;
            let votes = ExpectedVotes::without(case, case.last_writer());
            return format!(
                "too few voters: {} available in the sync set ({}), {} required",
                quorum::sync_set_votes(&votes.locks(), durability),
                durability.sync.join(", "),
                durability.votes_needed()
            );
        }
        Prospect::Cooldown => "failover.cooldown has not elapsed since the last failover",
    };
    text.to_owned()
}

/// Returns whether some of the primary's writes are deliberately not replicated.
fn has_filters(case: &Case<'_>) -> bool {
    let primary = case.last_writer().and_then(|name| case.agent(name)?.server.as_ref());
    !filters::shared(case).is_empty() || primary.is_some_and(|server| !server.log_filters.is_empty())
}

/// Returns the eligible replicas, including those in manual mode.
fn candidates<'a>(case: &Case<'a>, topology: &'a Topology, primary: &str) -> Vec<&'a AgentRecord> {
    let fit = |name: &&String| {
        *name != primary && candidates::why_not_promotable(&case.view.ensemble, topology, name, false).is_none()
    };
    topology.members.keys().filter(fit).filter_map(|name| case.agent(name)).collect()
}

/// Returns the candidates that could be promoted automatically.
fn takers<'a>(case: &Case<'a>, topology: &'a Topology, primary: &str) -> Vec<&'a AgentRecord> {
    let mut all = candidates(case, topology, primary);
    let lossless = topology.durability.mode == DurabilityMode::Lossless;
    all.retain(|agent| agent.mode == Mode::Automatic && (lossless || is_recent(case, agent)));
    all
}

/// Returns whether a replica's lag is within its `failover.max_lag`.
fn is_recent(case: &Case<'_>, agent: &AgentRecord) -> bool {
    let lag = agent.server.as_ref().and_then(|server| server.lag_ms);
    lag.is_some_and(|lag| lag <= limits(case, agent).max_lag_ms)
}

/// Estimates the number of transactions that a failover would lose. The quorum makes that 0 in `lossless` mode. In
/// `async` mode only those that no candidate has received are lost, because candidates fetch from each other.
fn would_be_lost(case: &Case<'_>, topology: &Topology) -> Option<u64> {
    if topology.durability.mode == DurabilityMode::Lossless {
        return Some(0);
    }
    let primary = topology.primary.as_ref()?;
    let executed = &case.agent(primary)?.server.as_ref()?.executed;
    let received = candidates(case, topology, primary)
        .iter()
        .filter_map(|agent| agent.server.as_ref())
        .fold(GtidSet::new(), |all, server| all.union(&server.received()));
    Some(executed.subtract(&received).count())
}

/// The votes that the members would cast now, according to their published records.
#[derive(Debug)]
pub struct ExpectedVotes(Vec<Seen<Vote>>);

impl ExpectedVotes {
    /// Returns the votes of all members that can vote, except `lost`.
    #[must_use]
    pub fn without(case: &Case<'_>, lost: Option<&str>) -> Self {
        let agents = case.view.ensemble.agents.values().map(|seen| &seen.record);
        let voters = agents.filter(|agent| Some(agent.name.as_str()) != lost && candidates::can_vote(case, agent));
        let vote = |agent: &AgentRecord| {
            let server = agent.server.as_ref()?;
            let record = Vote {
                name: agent.name.clone(),
                received: server.received(),
                priority: agent.priority,
                topology_version: 0,
                incarnation: server.incarnation.clone().unwrap_or_default(),
                frozen: true,
                frozen_ms: 0,
            };
            Some(Seen { record, version: 0, owner: 0, created: 0, first_seen: Moment(0) })
        };
        Self(voters.filter_map(vote).collect())
    }

    /// Returns the votes in the form in which an election counts them.
    #[must_use]
    pub fn locks(&self) -> Vec<Lock<'_>> {
        (0..).zip(&self.0).collect()
    }

    /// Returns why an election with these votes would refuse to promote any server, if it would.
    #[must_use]
    pub fn obstacle(&self, case: &Case<'_>, topology: &Topology) -> Option<String> {
        let locks = self.locks();
        quorum::votes_missing(case, &locks).or_else(|| {
            let lacking = topology::not_received(topology, case, &locks);
            (topology.durability.mode == DurabilityMode::Lossless && !lacking.is_empty())
                .then(|| format!("no available server has the acknowledged transactions {lacking}"))
        })
    }
}

/// Returns the promotable member that an election would rank first.
#[must_use]
pub fn best_candidate<'a>(case: &Case<'a>, topology: &Topology, allow_newer: bool) -> Option<&'a str> {
    let ensemble = &case.view.ensemble;
    let no_ops = no_ops::proven_by_peers(ensemble, "");
    let agents = ensemble.agents.values().map(|seen| &seen.record);
    let promotable =
        agents.filter(|agent| candidates::why_not_promotable(ensemble, topology, &agent.name, allow_newer).is_none());
    let all: Vec<Standing<'a>> = promotable.filter_map(|agent| Standing::of(agent, &no_ops)).collect();
    all.iter().find(|standing| quorum::rank(standing, &all) == 0).map(|standing| standing.name)
}

/// Returns how many sync set members report that they acknowledge and are connected to this server. `None` unless this
/// server is a `lossless` primary.
#[must_use]
pub fn acknowledging(case: &Case<'_>) -> Option<usize> {
    let topology = &case.topology()?.record;
    let (facts, lossless) = (case.facts()?, topology.durability.mode == DurabilityMode::Lossless);
    if topology.primary.as_deref() != Some(case.me()) || !lossless {
        return None;
    }
    let connected = |name: &&String| {
        let server = case.agent(name).and_then(|agent| agent.server.as_ref());
        server.is_some_and(|server| {
            server.acknowledging && facts.replicas.iter().any(|uuid| uuid.eq_ignore_ascii_case(&server.server_uuid))
        })
    };
    Some(topology.durability.sync.iter().filter(connected).count())
}

/// Inputs for computing record ages. They compare two hosts' wall clocks, so the ages are for display only.
#[derive(Debug, Clone)]
pub struct Ages {
    /// The current time.
    pub now: Wall,
    /// Returns the time between two timestamps. `None` if either is invalid or the second is not later.
    pub between: fn(&Wall, &Wall) -> Option<Duration>,
    /// The age at which a record is stale. A live agent publishes once per renewal interval.
    pub lives_within: Duration,
}

/// Returns what the primary's agent has published.
#[must_use]
pub fn unmanaged_on_primary(ensemble: &Ensemble) -> Option<&Report> {
    let primary = ensemble.topology.record()?.primary.as_ref()?;
    ensemble.agents.get(primary)?.record.server.as_ref()?.unmanaged_semi_sync.as_ref()
}
