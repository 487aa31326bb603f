//! Checks whether an election would have a winner, and whether that winner could commit.

use super::estimates::failover_time;
use super::members::{ExpectedVotes, automatic_candidates, candidates, voters};
use super::verdict::Readiness;
use crate::context::Context;
use crate::eligibility::{policy, problems, rehearsals, stalls};
use crate::model::message::Message;
use crate::model::records::{AgentRecord, IneligibleKind, Mode, Rehearsal, Report, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::quorum;

/// Predicts the result of losing the primary now. `cooling` means that `failover.cooldown` has not elapsed.
pub fn failover(ctx: &Context<'_>, cooling: bool) -> Readiness {
    let readiness = election(ctx, cooling);
    if readiness == Readiness::Ready
        && let Some(missing) = missing_proof(ctx)
    {
        return missing.readiness;
    }
    readiness
}

/// Predicts whether an election would promote another server.
pub(super) fn election(ctx: &Context<'_>, cooling: bool) -> Readiness {
    if !ctx.view.snapshot.is_usable() {
        return Readiness::NoZookeeper;
    }
    let Some(topology) = ctx.topology().map(|node| &node.record) else {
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

/// Returns whether the agent `name` has published `failover.mode: manual`.
pub(super) fn is_manual(ctx: &Context<'_>, name: &str) -> bool {
    ctx.agent(name).is_some_and(|agent| agent.mode == Mode::Manual)
}

/// Predicts the election that would follow once `primary` has lost its role. Returns the first obstacle, or `Ready`.
pub(super) fn failover_from(ctx: &Context<'_>, topology: &Topology, primary: &str, cooling: bool) -> Readiness {
    if policy::paused_lease(ctx) {
        return Readiness::Paused;
    }
    let is_degraded = topology.durability.degraded || ctx.detected_bypass().is_some();
    if topology.is_lossless() && is_degraded {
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

/// Returns the primary's report of semi-sync replicas outside the sync set, if it has published one.
pub fn unmanaged_on_primary(snapshot: &ClusterSnapshot) -> Option<&Report> {
    let primary = snapshot.topology.record()?.primary.as_ref()?;
    let server = snapshot.agents.get(primary)?.record.server.as_ref()?;
    server.unmanaged_semi_sync.as_ref()
}

/// Why a failover is not reported as ready although an election is expected to have a winner.
pub(super) struct MissingProof {
    readiness: Readiness,
    pub(super) why: Message,
}

impl MissingProof {
    fn new(readiness: Readiness, why: impl Into<Message>) -> Self {
        Self {
            readiness,
            why: why.into(),
        }
    }
}

/// Returns what keeps us from knowing that the records are true, and that the winner of an election could commit. This
/// changes only the forecast. It never keeps a failover from being attempted.
pub(super) fn missing_proof(ctx: &Context<'_>) -> Option<MissingProof> {
    let topology = &ctx.topology()?.record;
    let primary = topology.primary.as_ref()?;

    for check in [unobserved_server, silent_agent, unreceived_transactions, stalled_voter] {
        if let Some(why) = check(ctx, topology, primary) {
            return Some(MissingProof::new(Readiness::Unproven, why));
        }
    }

    // Any of the candidates may win.
    let candidates = automatic_candidates(ctx, topology, primary);
    for candidate in &candidates {
        if let Some(missing) = commit_obstacle(ctx, topology, candidate) {
            return Some(missing);
        }
    }

    let all_refuse_logins = candidates
        .iter()
        .all(|agent| problems::has(agent, IneligibleKind::LoginRefused));
    if all_refuse_logins {
        let why = Message::new("every candidate refuses new logins of its agent").with_hint("mysql-ha-agent check");
        return Some(MissingProof::new(Readiness::LoginRefused, why));
    }
    None
}

/// Reports a member of the sync set, or the primary, whose agent cannot read its server.
fn unobserved_server(ctx: &Context<'_>, topology: &Topology, primary: &str) -> Option<Message> {
    let sync_set = topology.durability.sync.iter().map(String::as_str);
    for name in sync_set.chain([primary]) {
        if let Some(agent) = ctx.agent(name)
            && let Some(why) = problems::published(agent, IneligibleKind::Unobserved)
        {
            return Some(why.clone().context(name));
        }
    }
    None
}

/// Reports a member of the sync set whose agent has stopped reporting, as the primary sees it.
fn silent_agent(ctx: &Context<'_>, topology: &Topology, primary: &str) -> Option<Message> {
    let results = &ctx.server_of(primary)?.rehearsals.as_ref()?.results;
    let is_silent = |name: &&String| results.get(*name) == Some(&Rehearsal::Silent);

    let name = topology.durability.sync.iter().find(is_silent)?;
    Some(format!("the agent on {name} has stopped reporting").into())
}

/// Reports acknowledged transactions that only the primary has, if all voters have stopped receiving.
fn unreceived_transactions(ctx: &Context<'_>, topology: &Topology, primary: &str) -> Option<Message> {
    // A report can be older than the watermark, so each replica must have seen for itself that it is behind.
    let all_are_behind = voters(ctx, Some(primary))
        .iter()
        .all(|agent| agent.server.as_ref().is_some_and(|server| server.receives_nothing));
    if !all_are_behind {
        return None;
    }

    let why = ExpectedVotes::without(ctx, Some(primary)).obstacle(ctx, topology)?;
    let hint = "check SHOW REPLICA STATUS on each replica for a stopped IO thread or IGNORE_SERVER_IDS";
    Some(why.map_text(|why| format!("{why}, except {primary}")).with_hint(hint))
}

/// Reports a stalled member of the sync set, unless the others are a quorum. Its IO thread may not stop for a vote.
fn stalled_voter(ctx: &Context<'_>, topology: &Topology, primary: &str) -> Option<Message> {
    let name = topology
        .durability
        .sync
        .iter()
        .find(|name| ctx.agent(name).is_some_and(stalls::is_stalled))?;

    let mut others = voters(ctx, Some(primary));
    others.retain(|agent| !stalls::is_stalled(agent));
    if quorum::check_current(ctx, &ExpectedVotes::of(others).locks()).is_ok() {
        return None;
    }
    Some(format!("a failover needs the vote of {name}, whose IO thread is stalled").into())
}

/// Returns why `candidate` might be unable to commit after it has won an election.
fn commit_obstacle(ctx: &Context<'_>, topology: &Topology, candidate: &AgentRecord) -> Option<MissingProof> {
    let snapshot = &ctx.view.snapshot;
    let name = &candidate.name;

    if let Some(grace_seconds) = candidate.standby_grace_s
        && grace_seconds <= failover_time(ctx).unwrap_or_default().as_secs()
    {
        let why = format!("{name} would enable no writes without an answer from the standby");
        return Some(MissingProof::new(Readiness::AwaitingStandby, why));
    }

    if let Some(obstacle) = rehearsals::obstacle(snapshot, name) {
        let readiness = if obstacle.refused {
            Readiness::LoginRefused
        } else {
            Readiness::Unproven
        };
        return Some(MissingProof::new(readiness, obstacle.why));
    }

    let replicas = rehearsals::future_replicas(snapshot, name).len();
    if topology.is_lossless() && candidate.never_degrades && !topology.durability.is_enough(replicas) {
        let count = topology.durability.ack_count();
        let why = format!(
            "{name} would be promoted with {replicas} of {count} required replicas, so its commits would wait until \
             one is back or you run 'mysql-ha-agent degrade'"
        );
        return Some(MissingProof::new(Readiness::WouldBlock, why));
    }
    None
}
