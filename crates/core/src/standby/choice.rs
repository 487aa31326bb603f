//! Chooses the server of the source from which the standby leader replicates.
//!
//! A primary sends a transaction before any replica has it, and a failover may discard that transaction. The standby
//! would then need a clone. It therefore replicates from a voter, and rather lags than moves to the primary.

use std::time::Duration;

use crate::context::Context;
use crate::eligibility::upstream_replicas::{self, Voter};
use crate::model::action::MysqlKind;
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::records::{AgentRecord, Durability};
use crate::model::remote::RemoteServer;
use crate::retry;

/// How much less another server must lag to replace the current upstream replica.
const LAG_MARGIN: Duration = Duration::from_secs(4);

/// Where the standby leader should replicate from.
#[derive(Debug, PartialEq)]
pub(super) enum Choice {
    /// The voter at this `host:port`.
    Replica(String),
    /// The primary, or the external source. No voter can be expected to serve the standby.
    Primary,
    /// The source's commits depend on a voter that is unavailable now.
    AwaitReplica,
}

/// Chooses the server for a standby leader with these `facts`.
pub(super) fn choose(ctx: &Context<'_>, facts: &ServerFacts) -> Choice {
    let cluster = &ctx.view.server.remote.cluster;
    let durability = cluster.topology.record().map(|topology| &topology.durability);

    let mut usable = Vec::new();
    let mut is_any_unavailable = false;
    for voter in upstream_replicas::voters(cluster, &facts.received()) {
        match voter {
            Voter::Usable(replica) => usable.push(replica),
            Voter::Unavailable => is_any_unavailable = true,
            Voter::Unsuitable => {}
        }
    }

    // A degraded source does not fail over, and the standby may be the only other copy of its writes.
    if durability.is_some_and(|durability| durability.degraded) {
        usable.retain(|replica| lag(replica) <= LAG_MARGIN);
    }

    if let Some(replica) = best_replica(ctx, &usable) {
        return Choice::Replica(replica.address.clone());
    }
    if is_any_unavailable && durability.is_some_and(Durability::is_enforced) {
        return Choice::AwaitReplica;
    }
    Choice::Primary
}

/// Returns the replica with the least lag, and prefers the current one. While the standby leader cannot connect, the
/// replicas take turns.
fn best_replica<'a>(ctx: &Context<'_>, usable: &'a [RemoteServer]) -> Option<&'a RemoteServer> {
    let index_of = |address: &str| usable.iter().position(|replica| replica.address == address);
    if let Some(failed) = unreachable_upstream(ctx).and_then(index_of) {
        return usable.get(failed + 1).or(usable.first());
    }

    let best = usable.iter().min_by_key(|replica| lag(replica))?;
    if let Some(current) = ctx.channel().and_then(|channel| index_of(&channel.source))
        && lag(&usable[current]).saturating_sub(lag(best)) <= LAG_MARGIN
    {
        return Some(&usable[current]);
    }
    Some(best)
}

fn lag(replica: &RemoteServer) -> Duration {
    replica.lag.unwrap_or(Duration::MAX)
}

/// Returns the address of the server to which the standby leader has last failed to connect, if any.
fn unreachable_upstream<'a>(ctx: &Context<'a>) -> Option<&'a str> {
    let attempts = ctx.attempts(MysqlKind::FollowSource);
    let is_receiving = ctx.channel().is_some_and(|channel| channel.io == IoThread::Yes);
    let deserves_another_try = is_receiving && attempts.is_due(retry::FOLLOW_SLOWLY);
    if attempts.failure().is_some() && !deserves_another_try {
        return ctx.view.server.actions.failed_upstream.as_deref();
    }

    let channel = ctx.channel()?;
    let had_time_to_connect = attempts.is_due(retry::FOLLOW_AGAIN);
    (had_time_to_connect && channel.io == IoThread::Connecting).then_some(channel.source.as_str())
}

/// Returns the agent of the source's member that the standby leader's channel points to.
pub(super) fn current<'a>(ctx: &Context<'a>) -> Option<&'a AgentRecord> {
    let channel = ctx.channel()?;
    let agents = ctx.view.server.remote.cluster.agents.values();
    agents
        .map(|node| &node.record)
        .find(|agent| agent.address == channel.source)
}

/// Returns whether the channel points to the source's primary, or to a member with a defect.
pub(super) fn is_current_unsafe(ctx: &Context<'_>) -> bool {
    let Some(topology) = ctx.view.server.remote.cluster.topology.record() else {
        return false;
    };
    let Some(agent) = current(ctx) else { return false };

    topology.primary.as_ref() == Some(&agent.name) || upstream_replicas::defect(topology, agent).is_some()
}
