//! Predicts which members would vote in an election, and which could win it.

use std::time::Duration;

use crate::context::Context;
use crate::eligibility::candidates::{self, Overrides};
use crate::eligibility::ranking::{self, Occasion};
use crate::eligibility::{no_ops, non_sync, policy, stalls};
use crate::model::backlog::FAR;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Mode, ServerRecord, Topology, Vote};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::quorum::{self, Lock, Ranking};
use crate::records::topology;
use crate::verification;

/// Returns the promotable member that an election would rank first.
pub(crate) fn best_candidate<'a>(ctx: &Context<'a>, topology: &Topology, overrides: Overrides) -> Option<&'a str> {
    let snapshot = &ctx.view.snapshot;
    // No server has an empty UUID, so this includes the no-ops of every member.
    let no_ops = no_ops::proven_by_peers(snapshot, "");

    let mut agents: Vec<&AgentRecord> = snapshot.agents.values().map(|node| &node.record).collect();
    agents.retain(|agent| candidates::why_not_chosen(snapshot, topology, &agent.name, overrides).is_none());
    agents.retain(|agent| ranking::outranked(snapshot, topology, &agent.name, Occasion::Promote).is_none());

    // A member that lacks rows outranks nobody, so with `--allow-data-loss` several of them may be left.
    let best_data = agents
        .iter()
        .map(|agent| verification::rank(topology, &agent.name))
        .min()?;
    agents.retain(|agent| verification::rank(topology, &agent.name) == best_data);

    let rankings: Vec<Ranking<'a>> = agents
        .into_iter()
        .filter_map(|agent| Ranking::of(agent, &no_ops))
        .collect();
    let best = rankings.iter().find(|ranking| quorum::rank(ranking, &rankings) == 0)?;
    Some(best.name)
}

/// Returns the names of the candidates that could win an automatic election.
pub(super) fn successors<'a>(ctx: &Context<'a>, topology: &'a Topology) -> Vec<&'a str> {
    let Some(primary) = &topology.primary else {
        return Vec::new();
    };
    let agents = automatic_candidates(ctx, topology, primary);
    let all: Vec<&str> = agents.into_iter().map(|agent| agent.name.as_str()).collect();

    let in_election = as_in_election(topology);
    let mut preferred = all.clone();
    preferred.retain(|name| ranking::outranked(&ctx.view.snapshot, &in_election, name, Occasion::Forecast).is_none());
    if preferred.is_empty() { all } else { preferred }
}

/// Returns the candidates that could be promoted automatically.
pub(super) fn automatic_candidates<'a>(
    ctx: &Context<'a>,
    topology: &'a Topology,
    primary: &str,
) -> Vec<&'a AgentRecord> {
    let mut automatic = candidates(ctx, topology, primary);
    automatic.retain(|agent| agent.mode == Mode::Automatic);

    let max_lag_applies = !topology.durability.has_sync_set() && topology.standby().is_none();
    if !max_lag_applies {
        return automatic;
    }

    // The leader fetches from the other voters, and applies it all, before its lag is judged.
    let voters = voters(ctx, Some(primary));
    let servers: Vec<&ServerRecord> = voters.iter().filter_map(|agent| agent.server.as_ref()).collect();
    let received = quorum::received(&ExpectedVotes::of(voters).locks());
    let least_lag = servers.iter().filter_map(|server| lag_once_applied(server)).min();

    automatic.retain(|agent| {
        let max_lag = Duration::from_millis(agent.limits.max_lag_ms);
        policy::is_recent_enough(ctx, &received, least_lag, max_lag)
    });
    automatic
}

/// Estimates a server's lag after it has applied its relay log. The published lag includes the applier's part, which is
/// taken to be all of it if a long backlog is still growing.
fn lag_once_applied(server: &ServerRecord) -> Option<Duration> {
    let is_receiving = server.source.as_ref().is_some_and(|source| source.io_running) && !server.receives_nothing;
    if is_receiving && server.retrieved.subtract(&server.executed).count() >= FAR {
        return Some(Duration::ZERO);
    }
    server.lag_ms.map(Duration::from_millis)
}

/// Returns whether `lag_ms` is known, and is at most the agent's `failover.max_lag`.
pub(super) fn is_within_max_lag(agent: &AgentRecord, lag_ms: Option<u64>) -> bool {
    lag_ms.is_some_and(|lag_ms| lag_ms <= agent.limits.max_lag_ms)
}

/// Returns the eligible replicas, including those in manual mode.
pub(crate) fn candidates<'a>(ctx: &Context<'a>, topology: &'a Topology, primary: &str) -> Vec<&'a AgentRecord> {
    let without_primary = as_in_election(topology);

    let mut eligible = Vec::new();
    for name in topology.members.keys() {
        if name == primary || !candidates::may_be_chosen(&ctx.view.snapshot, &without_primary, name) {
            continue;
        }
        let Some(agent) = ctx.agent(name) else { continue };

        // A deposed primary's last record remains until its session expires.
        let is_read_only = agent.server.as_ref().is_some_and(|server| !server.writable);
        if is_read_only && !stalls::cannot_write(agent) {
            eligible.push(agent);
        }
    }
    eligible
}

/// Returns `topology` as an election sees it: without a primary, whose MySQL version therefore holds no candidate back.
pub(crate) fn as_in_election(topology: &Topology) -> Topology {
    Topology {
        primary: None,
        ..topology.clone()
    }
}

/// Returns the members that would vote in an election, except `lost`.
pub(super) fn voters<'a>(ctx: &Context<'a>, lost: Option<&str>) -> Vec<&'a AgentRecord> {
    let mut voters = able_to_vote(ctx);
    voters.retain(|agent| lost != Some(&agent.name) && candidates::takes_part(ctx, agent));
    voters
}

/// Returns the members that can vote, including non-sync replicas, whose votes are usually not wanted.
fn able_to_vote<'a>(ctx: &Context<'a>) -> Vec<&'a AgentRecord> {
    let agents = ctx.view.snapshot.agents.values().map(|node| &node.record);
    agents.filter(|agent| candidates::can_vote(ctx, agent)).collect()
}

/// The votes that the members would cast now, according to their published records.
#[derive(Debug)]
pub struct ExpectedVotes(Vec<Versioned<Vote>>);

impl ExpectedVotes {
    /// Returns the votes of all members that would vote, except `lost`.
    pub(crate) fn without(ctx: &Context<'_>, lost: Option<&str>) -> Self {
        Self::of(voters(ctx, lost))
    }

    /// Returns the votes in a manual promotion. `force` is `--allow-data-loss`.
    pub fn for_promotion(ctx: &Context<'_>, target: Option<&str>, force: bool) -> Self {
        if non_sync::all_vote(&ctx.view.snapshot, target.unwrap_or_default(), force) {
            Self::of(able_to_vote(ctx))
        } else {
            Self::of(voters(ctx, None))
        }
    }

    /// Builds a vote from each voter's published record. The versions and times are placeholders.
    pub(super) fn of(voters: Vec<&AgentRecord>) -> Self {
        let mut votes = Vec::new();
        for agent in voters {
            let Some(server) = &agent.server else { continue };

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
            votes.push(Versioned {
                record,
                version: 0,
                owner: 0,
                created: 0,
                first_seen: Moment(0),
            });
        }
        Self(votes)
    }

    /// Returns the votes in the form in which an election counts them.
    pub fn locks(&self) -> Vec<Lock<'_>> {
        (0..).zip(&self.0).collect()
    }

    /// Returns why an election with these votes would refuse to promote any server, if it would.
    pub(crate) fn obstacle(&self, ctx: &Context<'_>, topology: &Topology) -> Option<Message> {
        let locks = self.locks();
        if let Err(shortfall) = quorum::check_current(ctx, &locks) {
            return Some(shortfall.message());
        }

        let lacking = topology::not_received(topology, ctx, &locks);
        if topology.durability.has_sync_set() && !lacking.is_empty() {
            return Some(format!("no available server has the acknowledged transactions {lacking}").into());
        }
        None
    }
}
