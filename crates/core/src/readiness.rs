//! Failover readiness: whether a failover would succeed now, how long it would take and what it would lose. Used by
//! the metrics, `status` and `promote --dry-run`.
//!
//! This is a forecast from the agents' published records. A real election uses votes.

use std::time::Duration;

use serde::Serialize;

use super::context::Context;
use super::eligibility::{candidates, filters, no_ops, non_sync, policy, problems, rehearsals, stalls};
use super::quorum::{self, Lock, Ranking};
use super::records::topology;
use crate::model::backlog::Backlog;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{
    AgentRecord, DurabilityMode, HistoryRecord, IneligibleKind, Mode, Rehearsal, Report, Topology, Vote,
};
use crate::model::snapshot::{ClusterSnapshot, Node, Versioned};
use crate::model::time::{Moment, Wall, milliseconds};
use crate::model::timing;
use crate::model::voting::VotingRules;
use crate::verification;

/// A failover that is estimated to take longer is reported as slow. The packaged alert has the same threshold.
const SLOW_FAILOVER_MS: u64 = 10_000;

/// A replica with less lag has received about as much as any other.
const SMALL_LAG_MS: u64 = 5_000;

/// The expected result of a failover. The codes are metric labels and must stay stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Readiness {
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
    /// The primary has `failover.mode: manual`, or no candidate has `automatic`.
    NotAutomatic,
    /// `async`: every voter lags by more than `failover.max_lag`.
    TooFarBehind,
    /// `lossless`: too few members of the sync set could vote.
    NoQuorum,
    /// `failover.cooldown` would delay the failover.
    Cooldown,
    /// A candidate refuses the logins that it needs in order to commit.
    LoginRefused,
    /// There is no recent evidence for something that a failover needs.
    Unproven,
    /// `lossless`: the next primary would have too few replicas, and may not degrade.
    WouldBlock,
    /// A candidate would have to ask the standby, which does not answer it.
    AwaitingStandby,
}

impl Readiness {
    /// All variants.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns the metric label.
    #[must_use]
    pub fn code(self) -> &'static str {
        self.into()
    }
}

/// A readiness report. Serialized as `failover` in `status --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Forecast {
    /// Whether another server would be promoted automatically.
    pub ready: bool,
    /// [`Readiness::code`].
    pub reason: &'static str,
    /// An explanation for the operator.
    pub text: Message,
    /// The estimated number of acknowledged transactions that the next primary would lack. `None` if unknown, or if
    /// failover is not ready.
    pub would_be_lost: Option<u64>,
    /// The estimated failover time in milliseconds, without the time to detect the failure. `None` if unknown, or if
    /// failover is not ready.
    pub estimated_ms: Option<u64>,
}

impl Forecast {
    /// Returns the readiness and its reason code, as `status` shows them.
    pub fn verdict(&self) -> String {
        match self.estimated_ms {
            _ if !self.ready => format!("failover NOT READY ({})", self.reason),
            _ if !self.may_be_slow() => "failover ready".to_owned(),
            Some(_) => "failover ready but SLOW".to_owned(),
            None => "failover ready but possibly SLOW".to_owned(),
        }
    }

    /// Returns the verdict with its explanation.
    pub fn summary(&self) -> Message {
        self.text.clone().context(self.verdict())
    }

    /// Reports a failover that would not happen, or may be slow.
    pub fn finding(&self) -> Option<Message> {
        if self.may_be_slow() {
            let hint = "check the replicas for locks, large transactions or overload";
            return Some(Message::new("a failover would wait for the replicas to apply their backlog").with_hint(hint));
        }
        (!self.ready).then(|| self.summary())
    }

    pub fn is_one_of(&self, reasons: &[Readiness]) -> bool {
        reasons.iter().any(|readiness| readiness.code() == self.reason)
    }

    /// Returns whether a failover would succeed, but after a long or unknown time.
    pub fn may_be_slow(&self) -> bool {
        self.ready && self.estimated_ms.is_none_or(|ms| ms > SLOW_FAILOVER_MS)
    }

    /// Describes [`Self::estimated_ms`] of a failover that is ready.
    pub fn describe_estimate(&self) -> String {
        let time = match self.estimated_ms {
            Some(..1000) => "under 1 s, plus failure detection".to_owned(),
            Some(ms) => format!("about {} s to apply the backlog, plus failure detection", ms / 1000),
            None => "unknown, because every candidate has a backlog and no measurable apply rate".to_owned(),
        };
        format!("estimated failover time: {time}")
    }
}

/// Predicts the result of losing the primary now. `cooling` means that `failover.cooldown` has not elapsed.
pub fn failover(ctx: &Context<'_>, cooling: bool) -> Readiness {
    match election(ctx, cooling) {
        Readiness::Ready => missing_proof(ctx).map_or(Readiness::Ready, |(readiness, _)| readiness),
        readiness => readiness,
    }
}

/// Predicts whether an election would promote another server.
fn election(ctx: &Context<'_>, cooling: bool) -> Readiness {
    if !ctx.view.snapshot.is_usable() {
        return Readiness::NoZookeeper;
    }
    let Some(topology) = ctx.topology().map(|seen| &seen.record) else {
        return Readiness::NotAdopted;
    };
    let Some(primary) = &topology.primary else {
        return Readiness::NoPrimary;
    };
    match failover_from(ctx, topology, primary, cooling) {
        // Such a primary keeps its role if only mysqld fails (`policy::failover_blocker`).
        Readiness::Ready if is_manual(ctx, primary) => Readiness::NotAutomatic,
        readiness => readiness,
    }
}

/// Returns what keeps us from knowing that the records are true, and that the winner of an election could commit. This
/// changes only the forecast. It never keeps a failover from being attempted.
fn missing_proof(ctx: &Context<'_>) -> Option<(Readiness, Message)> {
    let topology = &ctx.topology()?.record;
    let (primary, durability) = (topology.primary.as_ref()?, &topology.durability);
    for name in durability.sync.iter().chain([primary]) {
        let mut problems = ctx.server_of(name).into_iter().flat_map(|server| &server.ineligible);
        if let Some(problem) = problems.find(|problem| problem.kind == IneligibleKind::Unobserved) {
            return Some((Readiness::Unproven, problem.why.clone().context(name)));
        }
    }
    let seen_by_primary = ctx.server_of(primary).and_then(|server| server.rehearsals.as_ref());
    let is_silent =
        |name: &&String| seen_by_primary.is_some_and(|seen| seen.results.get(*name) == Some(&Rehearsal::Silent));
    if let Some(name) = durability.sync.iter().find(is_silent) {
        return Some((
            Readiness::Unproven,
            Message::new(format!("the agent on {name} has stopped reporting")),
        ));
    }
    // A report can be older than the watermark, so each replica must have seen for itself that it is behind.
    let is_behind = |agent: &&AgentRecord| agent.server.as_ref().is_some_and(|server| server.receives_nothing);
    if voters(ctx, Some(primary), false).iter().all(is_behind)
        && let Some(why) = ExpectedVotes::without(ctx, Some(primary)).obstacle(ctx, topology)
    {
        let hint = "check SHOW REPLICA STATUS on each replica for a stopped IO thread or IGNORE_SERVER_IDS";
        let why = why.map_text(|why| format!("{why}, except {primary}"));
        return Some((Readiness::Unproven, why.with_hint(hint)));
    }
    if let Some(name) = stalled_voter(ctx, topology, primary) {
        return Some((
            Readiness::Unproven,
            Message::new(format!(
                "a failover needs the vote of {name}, whose IO thread is stalled"
            )),
        ));
    }
    let (snapshot, candidates) = (&ctx.view.snapshot, automatic_candidates(ctx, topology, primary));
    // Any of them may win.
    for agent in &candidates {
        if agent
            .standby_grace_s
            .is_some_and(|left| left <= failover_time(ctx).unwrap_or_default().as_secs())
        {
            let text = format!(
                "{} would enable no writes without an answer from the standby",
                agent.name
            );
            return Some((Readiness::AwaitingStandby, text.into()));
        }
        if let Some(found) = rehearsals::obstacle(snapshot, &agent.name) {
            return Some((
                if found.refused {
                    Readiness::LoginRefused
                } else {
                    Readiness::Unproven
                },
                found.why,
            ));
        }
        let replicas = rehearsals::future_replicas(snapshot, &agent.name).len();
        if topology.is_lossless() && agent.never_degrades && !durability.is_enough(replicas) {
            let (name, count) = (&agent.name, durability.ack_count());
            let text =
                format!("{name} would have {replicas} of {count} required replicas, and degrade.allow_times is 0");
            return Some((Readiness::WouldBlock, text.into()));
        }
    }
    let text = Message::new("every candidate refuses new logins of its agent").with_hint("mysql-ha-agent check");
    let refuses_logins = |agent: &&AgentRecord| problems::has(agent, IneligibleKind::LoginRefused);
    candidates
        .iter()
        .all(refuses_logins)
        .then_some((Readiness::LoginRefused, text))
}

/// Returns a stalled member of the sync set, if the others are no quorum. Its IO thread may not stop.
fn stalled_voter<'a>(ctx: &Context<'_>, topology: &'a Topology, primary: &str) -> Option<&'a String> {
    let name = topology
        .durability
        .sync
        .iter()
        .find(|name| ctx.agent(name).is_some_and(stalls::is_stalled))?;

    let mut others = voters(ctx, Some(primary), false);
    others.retain(|agent| !stalls::is_stalled(agent));
    quorum::check_current(ctx, &ExpectedVotes::of(others).locks())
        .is_err()
        .then_some(name)
}

fn is_manual(ctx: &Context<'_>, name: &str) -> bool {
    ctx.agent(name).is_some_and(|agent| agent.mode == Mode::Manual)
}

fn failover_from(ctx: &Context<'_>, topology: &Topology, primary: &str, cooling: bool) -> Readiness {
    if policy::paused_lease(ctx) {
        return Readiness::Paused;
    }
    if topology.is_lossless() && (topology.durability.degraded || topology.durability.sync.is_empty()) {
        return Readiness::Degraded;
    }
    if unmanaged_on_primary(&ctx.view.snapshot).is_some_and(|report| !report.protected) {
        return Readiness::UnmanagedReplica;
    }
    let candidates = candidates(ctx, topology, primary);
    if candidates.is_empty() {
        return Readiness::NoCandidate;
    }
    // Check this before the mode. `promote` needs a quorum too, and manual mode would otherwise hide the problem.
    if quorum::check_current(ctx, &ExpectedVotes::without(ctx, Some(primary)).locks()).is_err() {
        return Readiness::NoQuorum;
    }
    if !candidates.iter().any(|agent| agent.mode == Mode::Automatic) {
        return Readiness::NotAutomatic;
    }
    if automatic_candidates(ctx, topology, primary).is_empty() {
        return Readiness::TooFarBehind;
    }
    if cooling { Readiness::Cooldown } else { Readiness::Ready }
}

/// Returns why fencing the local primary, which has been failing `since`, would not lead to a timely failover.
pub(super) fn failover_obstacle(ctx: &Context<'_>, since: Moment, cooldown: Option<Duration>) -> Option<Message> {
    let mut view = ctx.view.clone();
    // The record of a dead host remains until its session expires.
    view.snapshot
        .agents
        .retain(|_, seen| !timing::has_missed(seen, 2, ctx.view.config.op_timeout, ctx.now));
    // A failed primary writes no heartbeats, so the published lag grows even on a replica that has everything.
    let last_heartbeat = ctx
        .view
        .server
        .heartbeat
        .as_ref()
        .map_or(since, |heartbeat| heartbeat.sent);
    let watermark = ctx
        .lease_node()
        .map(|lease| &lease.record.watermark)
        .filter(|set| !set.is_empty());
    for seen in view.snapshot.agents.values_mut() {
        let Some(server) = &mut seen.record.server else {
            continue;
        };
        let silence = u64::try_from(seen.first_seen.since(last_heartbeat).as_millis()).unwrap_or(u64::MAX);
        let caught_up = watermark.is_some_and(|set| server.executed.contains(set));
        server.lag_ms = if caught_up {
            Some(0)
        } else {
            server.lag_ms.map(|lag| lag.saturating_sub(silence))
        };
    }
    let ctx = &Context {
        view: &view,
        now: ctx.now,
    };
    let topology = &ctx.topology()?.record;
    match failover_from(ctx, topology, ctx.me(), cooldown.is_some()) {
        Readiness::Ready => {}
        // During a promotion the recorded sync set is still the previous primary's, and includes this server.
        Readiness::NoQuorum if topology.durability.sync.iter().any(|name| name == ctx.me()) => {}
        readiness => return Some(describe(ctx, readiness, None, cooldown)),
    }
    // Replicas apply their backlog whether or not the primary is fenced. Give the primary as long to recover.
    let backlog = automatic_candidates(ctx, topology, ctx.me())
        .into_iter()
        .map(|agent| applier_backlog(ctx, agent))
        .min()?;
    (backlog > ctx.now.since(since)).then(|| {
        Message::new(format!(
            "the best candidate has an applier backlog of about {} s",
            backlog.as_secs()
        ))
    })
}

/// Estimates how long a candidate needs to apply its relay log, and in `async` mode what it must fetch first.
fn applier_backlog(ctx: &Context<'_>, agent: &AgentRecord) -> Duration {
    let is_async = ctx
        .topology()
        .is_some_and(|topology| topology.record.durability.mode == DurabilityMode::Async);
    let must_fetch = |lag: Option<u64>| is_async && lag.is_none_or(|lag| lag > agent.limits.max_lag_ms);
    let behind = agent
        .server
        .as_ref()
        .filter(|server| !server.executed.contains(&server.retrieved) || must_fetch(server.lag_ms));
    let Some(server) = behind else { return Duration::ZERO };
    let timeout = ctx.view.config.catch_up_timeout;
    let lag = server.lag_ms.map_or(timeout, Duration::from_millis);
    let applying = server.source.as_ref().is_some_and(|source| source.sql_running)
        && !server
            .ineligible
            .iter()
            .any(|ineligible| ineligible.kind == IneligibleKind::NoProgress);
    // Waiting does not help a stopped or blocked applier. An election restarts it and kills its blockers.
    if applying { lag } else { lag.min(timeout) }
}

/// Estimates the rest of `failover.cooldown`, if any, by comparing two hosts' wall clocks. This is for callers that
/// did not see the failover. Agents use `policy::cooldown_left`. `newest` is the last `history` record, if readable.
pub fn estimate_cooldown(ctx: &Context<'_>, ages: &Ages, newest: Option<&HistoryRecord>) -> Option<Duration> {
    let topology = &ctx.topology()?.record;
    let primary = topology.primary.as_ref()?;
    // Prefer `history`. A mysqld restart during a pause updates `topology` without a failover or a new epoch.
    let (failover, since) = match newest.filter(|record| record.epoch == topology.epoch) {
        Some(record) => (
            record.cause.is_failover() && record.from.as_ref() != Some(&record.to),
            &record.at,
        ),
        None => (topology.reason.is_failover(), &topology.since),
    };
    let age = (ages.between)(since, &ages.now).filter(|_| failover)?;
    // The first candidate whose cooldown ends starts the election.
    let left = |agent: &AgentRecord| Duration::from_millis(agent.limits.cooldown_ms).saturating_sub(age);
    automatic_candidates(ctx, topology, primary)
        .into_iter()
        .map(left)
        .min()
        .filter(|left| !left.is_zero())
}

/// Estimates how long the fastest candidate would need to catch up if the primary failed now. A slower leader yields to
/// it. `None` if no candidate's time is known.
pub fn failover_time(ctx: &Context<'_>) -> Option<Duration> {
    let topology = &ctx.topology()?.record;
    let primary = topology.primary.as_deref()?;
    backlogs(ctx, primary, automatic_candidates(ctx, topology, primary))
        .into_iter()
        .filter_map(Backlog::duration)
        .min()
}

/// Returns what each of `candidates` would have to apply if `primary` failed now.
pub(super) fn backlogs(ctx: &Context<'_>, primary: &str, candidates: Vec<&AgentRecord>) -> Vec<Backlog> {
    let all = quorum::received(&ExpectedVotes::without(ctx, Some(primary)).locks());
    let backlog = |agent: &AgentRecord| {
        let server = agent.server.as_ref()?;
        // Records are published at different times, so even a replica that keeps up seems to lack what others have.
        let keeps_up = server.lag_ms.is_some_and(|lag| lag < SMALL_LAG_MS);
        Some(Backlog::of(server, if keeps_up { &server.retrieved } else { &all }))
    };
    candidates.into_iter().filter_map(backlog).collect()
}

/// Returns the result of [`failover`] with an explanation, and the estimated time and loss.
pub fn forecast(ctx: &Context<'_>, cooldown: Option<Duration>) -> Forecast {
    explain(ctx, failover(ctx, cooldown.is_some()), cooldown)
}

fn explain(ctx: &Context<'_>, readiness: Readiness, cooldown: Option<Duration>) -> Forecast {
    let topology = ctx.topology().map(|seen| &seen.record);
    let lost = topology
        .filter(|_| readiness == Readiness::Ready)
        .and_then(|topology| would_be_lost(ctx, topology));
    Forecast {
        ready: readiness == Readiness::Ready,
        reason: readiness.code(),
        text: describe(ctx, readiness, lost, cooldown),
        would_be_lost: lost,
        estimated_ms: failover_time(ctx)
            .filter(|_| readiness == Readiness::Ready)
            .map(milliseconds),
    }
}

/// Returns the [`forecast`] for the local primary after it has crashed. `prestart` waits for an expected failover.
pub fn forecast_after_crash(ctx: &Context<'_>, ages: &Ages, newest: Option<&HistoryRecord>) -> Forecast {
    let mut view = ctx.view.clone();
    // Agents clear the primary before they vote. The forecast needs the state before that.
    if let Node::Present(topology) = &mut view.snapshot.topology
        && topology.record.primary.is_none()
    {
        (topology.record.primary, topology.record.reason) = (Some(ctx.me().to_owned()), Reason::Primary);
    }
    let ctx = &Context {
        view: &view,
        now: ctx.now,
    };
    let cooldown = estimate_cooldown(ctx, ages, newest);
    explain(ctx, election(ctx, cooldown.is_some()), cooldown)
}

fn describe(ctx: &Context<'_>, readiness: Readiness, lost: Option<u64>, cooldown: Option<Duration>) -> Message {
    let topology = ctx.topology().map(|seen| &seen.record);
    let text = match readiness {
        Readiness::NoPrimary if policy::paused_lease(ctx) => "no server is writable, and automatic failover is paused",
        Readiness::Ready => {
            let mut names = topology.map(|topology| successors(ctx, topology)).unwrap_or_default();
            let differing = topology.and_then(|topology| differing_data(ctx, topology));
            let lost = match lost {
                _ if ctx.standby().is_some() => "it would lead the standby, and stay read-only".to_owned(),
                Some(0) if has_filters(ctx) => "only writes that the filters exclude would be lost".to_owned(),
                Some(0) => "no acknowledged writes would be lost".to_owned(),
                Some(count) => format!("about {count} transactions would be lost, as of the last reports"),
                None => differing.unwrap_or("the possible data loss is unknown".to_owned()),
            };
            let mut text = format!("{} would be promoted automatically; {lost}", names.join(" or "));
            if let Some(downgrade) = names
                .iter()
                .find_map(|name| candidates::downgrade(&ctx.view.snapshot, name))
            {
                text = format!("{text}; {downgrade}");
            }
            names.retain(|name| ctx.agent(name).is_some_and(|agent| agent.pre_promote.is_some()));
            if names.is_empty() {
                return Message::new(text);
            }
            return Message::new(format!(
                "{text}; hooks.pre_promote can veto the promotion of {}",
                names.join(" and ")
            ));
        }
        Readiness::NoZookeeper => "ZooKeeper is unavailable, so failover readiness is unknown",
        Readiness::NotAdopted => "the replica set has not been adopted yet",
        Readiness::NoPrimary => "no server is writable: a failover is in progress or blocked",
        Readiness::Paused => "automatic failover is paused",
        Readiness::Degraded => "durability is degraded: acknowledged writes may exist only on the primary",
        Readiness::UnmanagedReplica => "writes acknowledged only by an unmanaged semi-sync replica would be lost",
        Readiness::LoginRefused | Readiness::Unproven | Readiness::WouldBlock | Readiness::AwaitingStandby => {
            return missing_proof(ctx).map(|(_, text)| text).unwrap_or_default();
        }
        Readiness::NoCandidate => "no replica is eligible for promotion",
        Readiness::NotAutomatic if ctx.last_writer().is_some_and(|primary| is_manual(ctx, primary)) => {
            "failover.mode is manual on the primary, which keeps its role if mysqld fails"
        }
        Readiness::NotAutomatic => "no candidate has failover.mode set to automatic",
        Readiness::TooFarBehind => "every candidate lags by more than failover.max_lag",
        Readiness::NoQuorum => {
            let Some(topology) = topology else {
                return Message::default();
            };
            let durability = &topology.durability;
            let votes = ExpectedVotes::without(ctx, ctx.last_writer());
            return Message::new(format!(
                "too few voters: {} available in the sync set ({}), {} required",
                quorum::sync_set_votes(&votes.locks(), durability),
                durability.sync.join(", "),
                durability.votes_needed()
            ));
        }
        Readiness::Cooldown => return policy::describe_cooldown(cooldown.unwrap_or_default()).into(),
    };
    Message::new(text)
}

/// Returns the names of the candidates that could win an automatic election.
fn successors<'a>(ctx: &Context<'a>, topology: &'a Topology) -> Vec<&'a str> {
    let all = topology
        .primary
        .iter()
        .flat_map(|primary| automatic_candidates(ctx, topology, primary));
    let mut names: Vec<&str> = all.map(|agent| agent.name.as_str()).collect();
    let is_preferred = |name: &&str| candidates::yields(&ctx.view.snapshot, topology, name).is_none();
    if names.iter().any(is_preferred) {
        names.retain(is_preferred);
    }
    names
}

/// Describes how a possible successor may lack data of the primary although it has every transaction.
fn differing_data(ctx: &Context<'_>, topology: &Topology) -> Option<String> {
    let names = successors(ctx, topology);
    if let Some(data) = names.iter().find_map(|name| verification::loss(topology, name)) {
        return Some(format!("that would lose {data}"));
    }

    let is_unverified = names
        .iter()
        .any(|name| verification::unverified::reason(topology, name).is_some());
    // A standby is unverified against its source, whichever member leads it.
    (is_unverified && topology.standby().is_none())
        .then(|| "the data is unverified, so unlogged writes may be lost".to_owned())
}

/// Returns whether some of the primary's writes are deliberately not replicated.
fn has_filters(ctx: &Context<'_>) -> bool {
    let primary = ctx.last_writer().and_then(|name| ctx.agent(name)?.server.as_ref());
    !filters::shared(ctx).is_empty() || primary.is_some_and(|server| !server.log_filters.is_empty())
}

/// Returns the eligible replicas, including those in manual mode.
pub(super) fn candidates<'a>(ctx: &Context<'a>, topology: &'a Topology, primary: &str) -> Vec<&'a AgentRecord> {
    let vacant = as_in_election(topology);
    let eligible = |name: &&String| {
        *name != primary && candidates::why_not_chosen(&ctx.view.snapshot, &vacant, name, false).is_none()
    };
    // A deposed primary's last record remains until its session expires.
    let is_read_only = |agent: &&AgentRecord| agent.server.as_ref().is_some_and(|server| !server.writable);
    let agents = topology
        .members
        .keys()
        .filter(eligible)
        .filter_map(|name| ctx.agent(name));
    agents
        .filter(is_read_only)
        .filter(|agent| !stalls::cannot_write(agent))
        .collect()
}

/// Returns `topology` as an election sees it: without a primary, whose MySQL version therefore holds no candidate back.
pub(crate) fn as_in_election(topology: &Topology) -> Topology {
    Topology {
        primary: None,
        ..topology.clone()
    }
}

/// Returns the candidates that could be promoted automatically.
fn automatic_candidates<'a>(ctx: &Context<'a>, topology: &'a Topology, primary: &str) -> Vec<&'a AgentRecord> {
    let mut all = candidates(ctx, topology, primary);
    all.retain(|agent| agent.mode == Mode::Automatic);
    if topology.durability.has_sync_set() || topology.standby().is_some() {
        return all;
    }
    let lag = |agent: &AgentRecord| agent.server.as_ref()?.lag_ms;
    let allows = |agent: &AgentRecord, lag: Option<u64>| lag.is_some_and(|lag| lag <= agent.limits.max_lag_ms);
    if all.iter().any(|agent| allows(agent, lag(agent))) {
        all.retain(|agent| allows(agent, lag(agent)));
    } else {
        // A lagging leader fetches from the other voters before its lag is judged.
        let least_lag = voters(ctx, Some(primary), false).into_iter().filter_map(lag).min();
        all.retain(|agent| allows(agent, least_lag));
    }
    all
}

/// Returns the members that would vote, except `lost`. `all` includes non-sync replicas.
fn voters<'a>(ctx: &Context<'a>, lost: Option<&str>, all: bool) -> Vec<&'a AgentRecord> {
    let agents = ctx.view.snapshot.agents.values().map(|seen| &seen.record);
    let agents = agents.filter(|agent| all || candidates::takes_part(ctx, agent));
    agents
        .filter(|agent| Some(agent.name.as_str()) != lost && candidates::can_vote(ctx, agent))
        .collect()
}

/// Estimates the number of transactions that a failover would lose. The quorum makes that 0 in `lossless` mode. In
/// `async` mode only those that no voter has received are lost, because the leader fetches from the others.
fn would_be_lost(ctx: &Context<'_>, topology: &Topology) -> Option<u64> {
    if differing_data(ctx, topology).is_some() {
        return None;
    }
    if topology.durability.has_sync_set() || topology.standby().is_some() {
        return Some(0);
    }
    let primary = topology.primary.as_ref()?;
    let executed = &ctx.agent(primary)?.server.as_ref()?.executed;
    let received = quorum::received(&ExpectedVotes::without(ctx, Some(primary)).locks());
    Some(executed.subtract(&received).count())
}

/// The votes that the members would cast now, according to their published records.
#[derive(Debug)]
pub struct ExpectedVotes(Vec<Versioned<Vote>>);

impl ExpectedVotes {
    /// Returns the votes of all members that would vote, except `lost`.
    pub fn without(ctx: &Context<'_>, lost: Option<&str>) -> Self {
        Self::of(voters(ctx, lost, false))
    }

    /// Returns the votes in a manual promotion. `force` is `--allow-data-loss`.
    pub fn for_promotion(ctx: &Context<'_>, target: Option<&str>, force: bool) -> Self {
        Self::of(voters(
            ctx,
            None,
            non_sync::all_vote(&ctx.view.snapshot, target.unwrap_or_default(), force),
        ))
    }

    fn of(voters: Vec<&AgentRecord>) -> Self {
        let vote = |agent: &AgentRecord| {
            let server = agent.server.as_ref()?;
            let record = Vote {
                name: agent.name.clone(),
                received: server.received(),
                priority: agent.priority,
                topology_version: 0,
                incarnation: server.incarnation.clone(),
                io_thread_stopped: true,
                io_thread_stopped_ms: 0,
                yielded: false,
            };
            Some(Versioned {
                record,
                version: 0,
                owner: 0,
                created: 0,
                first_seen: Moment(0),
            })
        };
        Self(voters.into_iter().filter_map(vote).collect())
    }

    /// Returns the votes in the form in which an election counts them.
    pub fn locks(&self) -> Vec<Lock<'_>> {
        (0..).zip(&self.0).collect()
    }

    /// Returns why an election with these votes would refuse to promote any server, if it would.
    pub(crate) fn obstacle(&self, ctx: &Context<'_>, topology: &Topology) -> Option<Message> {
        let locks = self.locks();
        quorum::check_current(ctx, &locks)
            .err()
            .map(|shortfall| shortfall.message())
            .or_else(|| {
                let lacking = topology::not_received(topology, ctx, &locks);
                (topology.durability.has_sync_set() && !lacking.is_empty()).then(|| {
                    Message::new(format!(
                        "no available server has the acknowledged transactions {lacking}"
                    ))
                })
            })
    }
}

/// Returns the promotable member that an election would rank first.
pub fn best_candidate<'a>(ctx: &Context<'a>, topology: &Topology, allow_newer: bool) -> Option<&'a str> {
    let snapshot = &ctx.view.snapshot;
    let no_ops = no_ops::proven_by_peers(snapshot, "");
    let agents = snapshot.agents.values().map(|seen| &seen.record);
    let promotable =
        agents.filter(|agent| candidates::why_not_chosen(snapshot, topology, &agent.name, allow_newer).is_none());
    let promotable = promotable
        .filter(|agent| candidates::yields_for_data(snapshot, topology, &agent.name, Mode::Manual).is_none())
        .filter(|agent| candidates::yields_for_series(snapshot, topology, &agent.name).is_none());
    let all: Vec<Ranking<'a>> = promotable.filter_map(|agent| Ranking::of(agent, &no_ops)).collect();
    all.iter()
        .find(|standing| quorum::rank(standing, &all) == 0)
        .map(|standing| standing.name)
}

/// Returns how many sync set members report that they acknowledge and are connected to this server. `None` unless this
/// server is a `lossless` primary.
pub fn acknowledging(ctx: &Context<'_>) -> Option<usize> {
    let topology = &ctx.topology()?.record;
    let facts = ctx
        .facts()
        .filter(|_| topology.primary.as_deref() == Some(ctx.me()) && topology.is_lossless())?;
    let connected = |name: &&String| {
        let server = ctx.agent(name).and_then(|agent| agent.server.as_ref());
        server.is_some_and(|server| {
            server.acknowledging
                && facts
                    .replicas
                    .iter()
                    .any(|uuid| uuid.eq_ignore_ascii_case(&server.server_uuid))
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
    pub fresh_within: Duration,
}

/// Returns what the primary's agent has published.
pub fn unmanaged_on_primary(snapshot: &ClusterSnapshot) -> Option<&Report> {
    let primary = snapshot.topology.record()?.primary.as_ref()?;
    snapshot
        .agents
        .get(primary)?
        .record
        .server
        .as_ref()?
        .unmanaged_semi_sync
        .as_ref()
}
