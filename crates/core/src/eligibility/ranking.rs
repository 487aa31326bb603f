//! Decides whether a candidate yields to a better one (`docs/reference/readiness.md#ranking`). The election, the
//! forecast, `status` and `promote` all ask [`outranked`].

use super::candidates::{allows_promotion, data_obstacle, downgrade, may_be_chosen, too_new};
use super::problems::{self, Eligibility};
use super::{non_sync, stalls};
use crate::context::Context;
use crate::model::backlog::FAR;
use crate::model::facts::is_purge_error;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Ineligibility, IneligibleKind, Mode, ServerRecord, Stance, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::verification;

/// Orders the candidates, best first. Each field outranks those after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    data: verification::Rank,
    /// It has a problem that makes it [a last resort](Ineligibility::is_last_resort).
    is_last_resort: bool,
    /// It runs an older MySQL series than the primary. The data and the applications may need the newer one.
    is_downgrade: bool,
}

impl Rank {
    fn of(snapshot: &ClusterSnapshot, topology: &Topology, name: &str, problems: &[Ineligibility]) -> Self {
        Self {
            data: verification::rank(topology, name),
            is_last_resort: !problems.is_empty(),
            is_downgrade: downgrade(snapshot, name).is_some(),
        }
    }
}

/// Who asks. That decides which other members count as rivals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// A voter. The last writer may be able to resume its role.
    Election,
    /// A forecast, which assumes that the primary is gone.
    Forecast,
    /// An operator, who can also promote a member in manual mode.
    Promote,
}

/// A candidate's reason to yield.
pub(crate) struct Outranked {
    pub(crate) why: Message,
    /// A comparison has shown that the rival's data is better.
    pub(crate) has_worse_data: bool,
}

/// Returns why `name` yields to a better candidate, according to the published records.
pub(crate) fn outranked(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    occasion: Occasion,
) -> Option<Outranked> {
    let server = snapshot.agents.get(name)?.record.server.as_ref()?;
    outranked_with(snapshot, topology, name, &server.ineligible, occasion)
}

/// Like [`outranked`], for a candidate that has these `problems`.
fn outranked_with(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    problems: &[Ineligibility],
    occasion: Occasion,
) -> Option<Outranked> {
    let own = Rank::of(snapshot, topology, name, problems);

    let mut better = Vec::new();
    for rival in rivals(snapshot, topology, name, occasion) {
        let Some(server) = &rival.server else { continue };
        let theirs = Rank::of(snapshot, topology, &rival.name, &server.ineligible);

        let can_take_over = if snapshot.last_writer() == Some(&rival.name) {
            // It has just lost its role, so it is preferred only to a last resort.
            occasion == Occasion::Election && own.is_last_resort && is_ready(server)
        } else if theirs.data < own.data {
            // The right data matters more than the time, so a long backlog is no obstacle.
            let mut problems = server.ineligible.iter();
            problems.all(|problem| problem.kind == IneligibleKind::DiskNearlyFull)
        } else {
            is_ready(server)
        };
        if theirs < own && can_take_over {
            better.push((theirs, &rival.name));
        }
    }

    let (theirs, rival) = better.into_iter().min()?;
    let why = if theirs.data < own.data {
        verification::why_ranked_low(topology, name)?
    } else if let Some(problem) = problems.first() {
        problem.why.clone()
    } else {
        downgrade(snapshot, name)?.into()
    };
    Some(Outranked {
        why: why.context(format!("{rival} is preferred, and {name} is only a last resort")),
        has_worse_data: verification::is_worse(topology, name, rival),
    })
}

/// Returns the agents that could be promoted in place of `name`.
fn rivals<'a>(
    snapshot: &'a ClusterSnapshot,
    topology: &Topology,
    name: &str,
    occasion: Occasion,
) -> Vec<&'a AgentRecord> {
    let mut rivals = Vec::new();
    for agent in snapshot.agents.values().map(|node| &node.record) {
        let is_allowed = allows_promotion(agent) && (agent.mode == Mode::Automatic || occasion == Occasion::Promote);
        if agent.name == name || !is_allowed || abstains(agent) || stalls::waits_for_disk(agent) {
            continue;
        }

        let can_finish = !cannot_fetch_from(snapshot, topology, agent, name) && !topology.is_detached(&agent.name);
        if can_finish && may_be_chosen(snapshot, topology, &agent.name) {
            rivals.push(agent);
        }
    }
    rivals
}

/// Returns whether an agent says that it stays out of elections, or that it is replacing its server's data.
///
/// Its server may look eligible meanwhile. For example, an agent that starts without a primary finds errant
/// transactions only in the election, and does not publish them.
///
/// Any other wait, such as a cooldown or a refusal by `hooks.pre_promote`, can end at any moment. It must not hand the
/// role to a last resort, whose data may be worse.
fn abstains(agent: &AgentRecord) -> bool {
    agent.stance == Some(Stance::Abstains)
}

/// Returns whether an agent has failed to replicate from the member `name`, and so could not finish an election.
fn cannot_fetch_from(snapshot: &ClusterSnapshot, topology: &Topology, agent: &AgentRecord, name: &str) -> bool {
    let Some(source) = agent.server.as_ref().and_then(|server| server.source.as_ref()) else {
        return false;
    };
    let Some(error) = &source.error else { return false };
    if topology
        .members
        .get(name)
        .is_none_or(|member| member.address != source.address)
    {
        return false;
    }

    // Every replica of a failed primary has a connection error, which says nothing about a fetch.
    snapshot.last_writer() != Some(name) || is_purge_error(error)
}

/// Returns whether a server has no eligibility problems, and has applied its relay log or soon will. Yielding to one
/// with a stopped applier or a long backlog would prolong the outage.
fn is_ready(server: &ServerRecord) -> bool {
    let backlog = server.retrieved.subtract(&server.executed).count();
    let applier_runs = server.source.as_ref().is_some_and(|source| source.sql_running);
    server.ineligible.is_empty() && (backlog == 0 || (backlog < FAR && applier_runs))
}

/// Returns why this server votes with priority 0, or `None` if it may lead.
pub(crate) fn deprioritized(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    let snapshot = &ctx.view.snapshot;
    let me = ctx.me();

    // The last writer may resume its role, since that changes nothing, unless it has just failed in that role.
    let has_failed = problems::write_enable_failed(ctx, state).is_some();
    if ctx.last_writer() == Some(me) && !has_failed {
        return None;
    }
    if non_sync::is_local(ctx) {
        return Some(format!("it {}", non_sync::cause(snapshot, me)).into());
    }

    let topology = &ctx.topology()?.record;
    let mut problems = problems::local_problems(ctx, state);
    // Missing evidence changes only the forecast. The vote itself needs a new reading.
    problems.retain(|problem| problem.kind != IneligibleKind::Unobserved);
    if let Some(problem) = problems.iter().find(|problem| !problem.is_last_resort()) {
        return Some(problem.why.clone());
    }
    if let Some(why) = too_new(snapshot, topology, me, ctx.last_writer()) {
        return Some(why);
    }
    if let Some(why) = data_obstacle(snapshot, topology, me) {
        return Some(why);
    }

    let outranked = outranked_with(snapshot, topology, me, &problems, Occasion::Election)?;
    Some(outranked.why)
}

/// Returns whether another member would be promoted in place of this one, if this one had `problem` too.
pub(crate) fn would_be_outranked(ctx: &Context<'_>, topology: &Topology, problem: Ineligibility) -> bool {
    outranked_with(&ctx.view.snapshot, topology, ctx.me(), &[problem], Occasion::Election).is_some()
}
