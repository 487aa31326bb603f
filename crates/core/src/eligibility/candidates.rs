//! Decides which members may be promoted, from the problems that they publish ([`super::problems`]). Elections,
//! switchovers and the readiness report all use these functions.

use super::problems::{self, Eligibility};
use super::stalls;
use super::{non_sync, policy};
use crate::context::Context;
use crate::findings;
use crate::message::describe_errant;
use crate::model::backlog::FAR;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, IneligibleKind, MemberState, Mode, ServerRecord, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::verification;

/// Returns whether an agent's configuration and manual fence state allow it to be promoted without being named.
pub fn allows_promotion(agent: &AgentRecord) -> bool {
    agent.priority > 0 && !agent.non_sync && agent.mode != Mode::Observe && !agent.manually_fenced
}

/// Returns true if this agent is likely to vote. `topology` marks a lost primary `NA` before its own record changes.
pub(crate) fn is_likely_voter(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(topology) = ctx.topology().map(|node| &node.record) else {
        return false;
    };
    let only_lacks_reads = problems::why_stale(agent).is_some() || verification::withholds_reads(topology, &agent.name);
    topology
        .members
        .get(&agent.name)
        .is_some_and(|member| member.state != MemberState::Na || only_lacks_reads)
        && takes_part(ctx, agent)
        && can_vote(ctx, agent)
}

/// Returns whether an election expects this agent's vote, provided that it [can vote](can_vote).
pub(crate) fn takes_part(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    !agent.non_sync || non_sync::vote_is_wanted(ctx, &agent.name)
}

/// Returns why `to` is not promoted unless an operator names it.
pub fn only_by_name(snapshot: &ClusterSnapshot, to: &str) -> Option<Message> {
    (non_sync::is_configured(snapshot, to) && snapshot.maintenance_of(to).is_none()).then(|| {
        Message::new(format!(
            "{to} has replica.sync: false and is promoted only by 'promote {to}'"
        ))
    })
}

/// Like [`why_not_promotable`], for a promotion that does not name its target.
pub fn why_not_chosen(snapshot: &ClusterSnapshot, topology: &Topology, to: &str, allow_newer: bool) -> Option<Message> {
    why_not_promotable(snapshot, topology, to, allow_newer).or_else(|| only_by_name(snapshot, to))
}

/// Returns why `name` would yield to another candidate in an election.
pub(crate) fn yields(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    yields_for_data(snapshot, topology, name, Mode::Automatic)
        .or_else(|| yields_for_backup(snapshot, topology, name))
        .or_else(|| yields_for_series(snapshot, topology, name))
}

/// Returns why `name` yields if another candidate has better data. It also yields to a candidate with a long
/// backlog, because the right data matters more than the time. `mode` says how the promotion comes about.
pub(crate) fn yields_for_data(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    name: &str,
    mode: Mode,
) -> Option<Message> {
    let finding = verification::finding(topology, name)?;
    let can_finish = |server: &ServerRecord| {
        let address = topology.members.get(name).map(|member| &member.address);
        let fetch = server.source.as_ref().filter(|source| Some(&source.address) == address);
        fetch.is_none_or(|source| source.error.is_none())
            && server
                .ineligible
                .iter()
                .all(|problem| problem.kind == IneligibleKind::DiskNearlyFull)
    };
    let is_preferred = |agent: &AgentRecord| {
        snapshot.last_writer() != Some(&agent.name)
            && (agent.mode == Mode::Automatic || mode == Mode::Manual)
            && agent.server.as_ref().is_some_and(can_finish)
            && verification::is_worse(topology, name, &agent.name)
            && why_not_chosen(snapshot, topology, &agent.name, false).is_none()
    };
    let is_outranked = snapshot.agents.values().any(|agent| is_preferred(&agent.record));
    is_outranked.then(|| finding.context(format!("{name} is only a last resort")))
}

/// Returns why `name` yields if it is older than the primary, whose data and applications may need the newer series.
pub(crate) fn yields_for_series(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    let why = downgrade(snapshot, name)?;
    let is_preferred = |agent: &AgentRecord| {
        snapshot.last_writer() != Some(&agent.name)
            && agent.mode == Mode::Automatic
            && agent
                .server
                .as_ref()
                .is_some_and(|server| server.ineligible.is_empty() && catches_up(server))
            && downgrade(snapshot, &agent.name).is_none()
            && !verification::is_worse(topology, &agent.name, name)
            && why_not_chosen(snapshot, topology, &agent.name, false).is_none()
    };
    let is_outranked = snapshot.agents.values().any(|agent| is_preferred(&agent.record));
    is_outranked.then(|| Message::new(format!("{name} is only a last resort: {why}")))
}

/// Describes the downgrade if `name` has an older MySQL release series than the last writer.
pub(crate) fn downgrade(snapshot: &ClusterSnapshot, name: &str) -> Option<String> {
    let (own, writer) = (version(snapshot, name)?, writer_version(snapshot)?);
    (series(own)? < series(writer)?)
        .then(|| format!("{name} runs MySQL {own}, an older series than the primary's {writer}"))
}

fn version<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a str> {
    Some(&snapshot.agents.get(name)?.record.server.as_ref()?.version)
}

fn writer_version(snapshot: &ClusterSnapshot) -> Option<&str> {
    let writer = snapshot.last_writer()?;
    version(snapshot, writer).or_else(|| Some(&snapshot.lease.record().filter(|it| it.name == writer)?.mysql_version))
}

/// Returns why `name` yields if its applier is stopped for a backup.
fn yields_for_backup(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    let backup = |name: &str| {
        let server = snapshot.agents.get(name)?.record.server.as_ref()?;
        server.source.as_ref().filter(|source| !source.sql_running)?;
        server
            .ineligible
            .iter()
            .find(|problem| problem.kind == IneligibleKind::NoProgress)
    };
    let is_preferred = |other: &String| {
        let is_replica = topology.primary.as_ref() != Some(other);
        let is_sound = backup(other).is_none() && !verification::is_worse(topology, other, name);
        is_replica && is_sound && why_not_chosen(snapshot, topology, other, false).is_none()
    };
    let problem = backup(name)?;
    topology
        .members
        .keys()
        .any(is_preferred)
        .then(|| problem.why.clone().context(format!("{name} is only a last resort")))
}

/// Returns why `to` cannot lead an election. This does not require a primary.
pub fn why_not_promotable(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    to: &str,
    allow_newer: bool,
) -> Option<Message> {
    let Some(member) = topology.members.get(to) else {
        return Some(Message::new(format!(
            "{to} is not a cluster member (members: {})",
            topology.members.keys().cloned().collect::<Vec<_>>().join(", ")
        )));
    };
    if let Some(restore) = snapshot.restore_of(to) {
        return Some(findings::restore(to, Some(restore)).context(to));
    }
    if snapshot.maintenance_of(to).is_some() {
        return Some(
            Message::new(format!("{to} {}", non_sync::cause(snapshot, to)))
                .with_hint(format!("mysql-ha-agent maintenance off {to}")),
        );
    }
    let agent = match findings::agent(snapshot, to) {
        Ok(agent) => agent,
        Err(absent) => return Some(Message::new(format!("{to} cannot be promoted: {}", absent.text()))),
    };
    let Some(server) = agent.server.as_ref() else {
        return Some(Message::new(format!("the agent on {to} has not reached MySQL yet")));
    };
    if agent.mode == Mode::Observe {
        return Some(Message::new(format!(
            "{to} is in observe mode (failover.mode: observe)"
        )));
    }
    if agent.manually_fenced {
        return Some(
            Message::new(format!("{to} was manually fenced"))
                .with_hint(format!("run 'mysql-ha-agent unfence' on {to}")),
        );
    }
    if agent.priority == 0 {
        return Some(Message::new(format!(
            "{to} has failover.priority 0 and is never promoted"
        )));
    }
    if !server.healthy {
        let why = server.blocked.as_ref().map_or("no probe has finished", Message::text);
        return Some(Message::new(format!("MySQL on {to} is unavailable: {why}")));
    }
    if !server.errant.is_empty() {
        return Some(Message::new(format!("{to} has {}", describe_errant(&server.errant))));
    }
    if server.server_uuid != member.server_uuid {
        return Some(
            Message::new(format!(
                "the server_uuid of {to} has changed (now {}, recorded {})",
                server.server_uuid, member.server_uuid
            ))
            .with_hint(format!("run 'mysql-ha-agent rejoin' on {to} once there is a primary")),
        );
    }
    if let Some(problem) = server.ineligible.iter().find(|problem| !problem.is_last_resort()) {
        return Some(problem.why.clone().context(format!("{to} cannot be promoted")));
    }
    // An election restarts a stopped applier, but one with an error needs an operator.
    let broken = server
        .source
        .as_ref()
        .filter(|source| !source.sql_running)
        .and_then(|source| source.error.as_ref());
    if let Some(error) = broken.filter(|_| !server.executed.contains(&server.retrieved)) {
        return Some(Message::new(format!("replication on {to} has failed: {error}")));
    }
    let failed_primary = topology.last_writer.as_deref();
    let newer = too_new(snapshot, topology, to, failed_primary).filter(|_| !allow_newer);
    newer.map(|why| why.context(format!("{to} cannot be promoted")))
}

/// Returns whether an agent's record shows that it can vote. That does not make it promotable, and its vote may not
/// count towards the quorum (`quorum::check`).
pub(crate) fn can_vote(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let member = ctx
        .topology()
        .and_then(|topology| topology.record.members.get(&agent.name));
    let usable = agent.server.as_ref().zip(member).is_some_and(|(server, member)| {
        server.healthy && server.errant.is_empty() && server.server_uuid == member.server_uuid
    });
    // The last writer's data is authoritative, whatever its filters are.
    let complete = !problems::lacks_data(agent) || ctx.last_writer() == Some(&agent.name);
    let is_detached = ctx
        .topology()
        .is_some_and(|topology| topology.record.is_detached(&agent.name));
    usable && complete && !stalls::waits_for_disk(agent) && !is_detached && agent.mode != Mode::Observe
}

/// Returns why this server votes with priority 0, or `None` if it may lead.
pub(crate) fn deprioritized(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    // The last writer may resume its role, since that changes nothing, unless it has just failed in that role.
    let has_failed = problems::write_enable_failed(ctx, state).is_some() || state.renewals.is_unstable();
    if ctx.last_writer() == Some(ctx.me()) && !has_failed {
        return None;
    }
    if non_sync::is_local(ctx) {
        return Some(Message::new(format!(
            "it {}",
            non_sync::cause(&ctx.view.snapshot, ctx.me())
        )));
    }
    let topology = &ctx.topology()?.record;
    let mut problems = problems::local_problems(ctx, state);
    // Missing evidence changes only the forecast. The vote itself needs a new reading.
    problems.retain(|problem| problem.kind != IneligibleKind::Unobserved);
    if let Some(problem) = problems.iter().find(|problem| !problem.is_last_resort()) {
        return Some(problem.why.clone());
    }
    if let Some(why) = too_new(&ctx.view.snapshot, topology, ctx.me(), ctx.last_writer()) {
        return Some(why);
    }
    if let Some(why) = yields_for_data(&ctx.view.snapshot, topology, ctx.me(), Mode::Automatic) {
        return Some(why);
    }
    let is_newer = |agent: &AgentRecord| {
        ctx.last_writer() != Some(&agent.name) && downgrade(&ctx.view.snapshot, &agent.name).is_none()
    };
    // An operator may choose it all the same.
    if policy::promotion_for_us(ctx).is_none()
        && ctx
            .others()
            .any(|agent| is_newer(agent) && is_eligible(ctx, topology, agent))
        && let Some(why) = yields_for_series(&ctx.view.snapshot, topology, ctx.me())
    {
        return Some(why);
    }
    let problem = problems.first()?;
    let better = other_eligible(ctx, topology)?;
    Some(
        problem
            .why
            .clone()
            .context(format!("{} is preferred over this server", better.name)),
    )
}

/// Returns another agent that is fully eligible for promotion.
pub(crate) fn other_eligible<'a>(ctx: &Context<'a>, topology: &Topology) -> Option<&'a AgentRecord> {
    ctx.others().find(|agent| is_eligible(ctx, topology, agent))
}

/// Returns whether an agent has no eligibility problems and could be promoted automatically.
fn is_eligible(ctx: &Context<'_>, topology: &Topology, agent: &AgentRecord) -> bool {
    // A leader that has failed to fetch from us cannot finish the election.
    let source = agent.server.as_ref().and_then(|server| server.source.as_ref());
    let source =
        source.filter(|source| source.address == ctx.view.config.address && ctx.last_writer() != Some(ctx.me()));
    source.is_none_or(|source| source.error.is_none())
        && allows_promotion(agent)
        && agent.mode == Mode::Automatic
        && can_vote(ctx, agent)
        && !verification::is_worse(topology, &agent.name, ctx.me())
        && agent
            .server
            .as_ref()
            .is_some_and(|server| server.ineligible.is_empty() && catches_up(server))
        && too_new(&ctx.view.snapshot, topology, &agent.name, ctx.last_writer()).is_none()
}

/// Returns whether a server has applied its relay log or soon will. Yielding to one with a stopped applier or a long
/// backlog would prolong the outage.
fn catches_up(server: &ServerRecord) -> bool {
    let backlog = server.retrieved.subtract(&server.executed).count();
    backlog == 0 || (backlog < FAR && server.source.as_ref().is_some_and(|source| source.sql_running))
}

/// Describes the members whose MySQL release series is older than that of `to`. MySQL does not support replicating from
/// a newer series. A failover ignores `failed_primary` and non-sync replicas, so that they cannot block it. A series that
/// the primary already has is not too new, because its promotion would change nothing for those members.
pub(crate) fn too_new(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    to: &str,
    failed_primary: Option<&str>,
) -> Option<Message> {
    let series_of = |name: &str| version(snapshot, name).and_then(|text| Some((series(text)?, text)));
    let (target_series, text) = series_of(to)?;
    if writer_version(snapshot).and_then(series) >= Some(target_series) {
        return None;
    }
    let is_exempt = |name: &str| failed_primary == Some(name) || non_sync::is_configured(snapshot, name);
    let is_replica = |name: &&String| *name != to && !(topology.primary.is_none() && is_exempt(name));
    let older: Vec<String> = topology
        .members
        .keys()
        .filter(is_replica)
        .filter_map(|name| Some((name, series_of(name)?)))
        .filter(|(_, (other, _))| *other < target_series)
        .map(|(name, (_, text))| format!("{name} ({text})"))
        .collect();
    (!older.is_empty()).then(|| {
        Message::new(format!(
            "{} cannot replicate from the newer MySQL {text}",
            older.join(", ")
        ))
        .with_hint("upgrade the older members first, or run 'promote NAME --allow-newer'")
    })
}

/// Returns the release series, such as `(8, 4)` for `8.4.5-log`.
pub fn series(version: &str) -> Option<(u16, u16)> {
    let mut numbers = version.split('.').map(|part| part.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}
