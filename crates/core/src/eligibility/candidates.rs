//! Decides which members may be promoted, from the problems that they publish ([`super::problems`]). Elections,
//! switchovers and the readiness report all use these functions.

use super::problems::{self, Eligibility};
use super::stalls;
use super::{non_sync, policy};
use crate::context::Context;
use crate::findings;
use crate::message::describe_errant;
use crate::model::backlog::FAR;
use crate::model::facts::is_purge_error;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, IneligibleKind, Member, MemberState, Mode, ServerRecord, Stance, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::verification;

/// Returns whether an agent's configuration and manual fence state allow it to be promoted without being named.
pub fn allows_promotion(agent: &AgentRecord) -> bool {
    agent.priority > 0 && !agent.non_sync && agent.mode != Mode::Observe && !agent.manually_fenced
}

/// Returns whether `agent` is likely to vote in an election.
pub(crate) fn is_likely_voter(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(topology) = ctx.topology().map(|node| &node.record) else {
        return false;
    };
    let Some(member) = topology.members.get(&agent.name) else {
        return false;
    };

    // `topology` marks a lost primary `NA` before its own record changes. A replica can also be `NA` merely because it
    // must not serve reads.
    let only_lacks_reads = problems::why_stale(agent).is_some() || verification::withholds_reads(topology, &agent.name);
    if member.state == MemberState::Na && !only_lacks_reads {
        return false;
    }

    takes_part(ctx, agent) && can_vote(ctx, agent)
}

/// Returns whether an election expects this agent's vote, provided that it [can vote](can_vote).
pub(crate) fn takes_part(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    !agent.non_sync || non_sync::vote_is_wanted(ctx, &agent.name)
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

/// Returns why `to` is not promoted unless an operator names it.
pub fn only_by_name(snapshot: &ClusterSnapshot, to: &str) -> Option<Message> {
    if !non_sync::is_configured(snapshot, to) || snapshot.maintenance_of(to).is_some() {
        return None;
    }
    Some(format!("{to} has replica.sync: false and is promoted only by 'promote {to}'").into())
}

/// Like [`why_not_promotable`], for a promotion that does not name its target.
pub fn why_not_chosen(snapshot: &ClusterSnapshot, topology: &Topology, to: &str, allow_newer: bool) -> Option<Message> {
    why_not_promotable(snapshot, topology, to, allow_newer).or_else(|| only_by_name(snapshot, to))
}

/// Returns whether a promotion could choose `name` without being told to, and without `--allow-newer`.
pub(crate) fn may_be_chosen(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> bool {
    let allow_newer = false;
    why_not_chosen(snapshot, topology, name, allow_newer).is_none()
}

/// Returns why `name` would yield to another candidate in an election.
pub(crate) fn yields(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    if let Some(why) = yields_for_data(snapshot, topology, name, Mode::Automatic) {
        return Some(why);
    }
    if let Some(why) = yields_for_backup(snapshot, topology, name) {
        return Some(why);
    }
    yields_for_series(snapshot, topology, name)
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

    let has_better_candidate = possible_leaders(snapshot)
        .filter(|other| other.mode == Mode::Automatic || mode == Mode::Manual)
        .filter(|other| can_finish_election(topology, other, name))
        .filter(|other| verification::is_worse(topology, name, &other.name))
        .any(|other| may_be_chosen(snapshot, topology, &other.name));
    if !has_better_candidate {
        return None;
    }
    Some(finding.context(format!("{name} is only a last resort")))
}

/// Returns the agents that a candidate might yield to: all except the last writer's and those that abstain.
fn possible_leaders(snapshot: &ClusterSnapshot) -> impl Iterator<Item = &AgentRecord> {
    let agents = snapshot.agents.values().map(|node| &node.record);
    agents.filter(|agent| snapshot.last_writer() != Some(&agent.name) && !abstains(agent))
}

/// Returns whether `candidate` could finish an election in place of the member `yielding`. It must not have failed to
/// fetch from that member, and may have no problem other than a nearly full disk.
fn can_finish_election(topology: &Topology, candidate: &AgentRecord, yielding: &str) -> bool {
    let Some(server) = &candidate.server else { return false };

    if let Some(source) = &server.source
        && let Some(member) = topology.members.get(yielding)
        && source.address == member.address
        && source.error.is_some()
    {
        return false;
    }

    server
        .ineligible
        .iter()
        .all(|problem| problem.kind == IneligibleKind::DiskNearlyFull)
}

/// Returns why `name` yields if it runs an older MySQL series than the primary and another candidate does not. The data
/// and the applications may need the newer series.
pub(crate) fn yields_for_series(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    let why = downgrade(snapshot, name)?;

    let has_newer_candidate = possible_leaders(snapshot)
        .filter(|other| other.mode == Mode::Automatic && has_ready_server(other))
        .filter(|other| downgrade(snapshot, &other.name).is_none())
        .filter(|other| !verification::is_worse(topology, &other.name, name))
        .any(|other| may_be_chosen(snapshot, topology, &other.name));
    if !has_newer_candidate {
        return None;
    }
    Some(Message::new(format!("{name} is only a last resort: {why}")))
}

/// Describes the downgrade if `name` has an older MySQL release series than the last writer.
pub(crate) fn downgrade(snapshot: &ClusterSnapshot, name: &str) -> Option<String> {
    let own = version(snapshot, name)?;
    let writer = writer_version(snapshot)?;
    if series(own)? >= series(writer)? {
        return None;
    }
    Some(format!(
        "{name} runs MySQL {own}, an older series than the primary's {writer}"
    ))
}

/// Returns the MySQL version that the agent `name` has published, if any.
fn version<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a str> {
    Some(&snapshot.agents.get(name)?.record.server.as_ref()?.version)
}

/// Returns the last writer's MySQL version, from its agent's record or else from its lease.
fn writer_version(snapshot: &ClusterSnapshot) -> Option<&str> {
    let writer = snapshot.last_writer()?;
    if let Some(version) = version(snapshot, writer) {
        return Some(version);
    }

    let lease = snapshot.lease.record()?;
    (lease.name == writer).then_some(&lease.mysql_version)
}

/// Returns why `name` yields if its applier is stopped for a backup.
fn yields_for_backup(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    let why = stopped_for_backup(snapshot, name)?;

    let has_other_candidate = topology
        .members
        .keys()
        .filter(|other| topology.primary.as_ref() != Some(*other))
        .filter(|other| stopped_for_backup(snapshot, other).is_none())
        .filter(|other| !verification::is_worse(topology, other, name))
        .any(|other| may_be_chosen(snapshot, topology, other));
    if !has_other_candidate {
        return None;
    }
    Some(why.clone().context(format!("{name} is only a last resort")))
}

/// Returns what `name` has published about a backup, which appears as a `NoProgress` problem with a stopped applier.
fn stopped_for_backup<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a Message> {
    let agent = &snapshot.agents.get(name)?.record;
    let source = agent.server.as_ref()?.source.as_ref()?;
    if source.sql_running {
        return None;
    }
    problems::published(agent, IneligibleKind::NoProgress)
}

/// Returns why `to` cannot lead an election, or `None` if it can. This does not require a primary. `allow_newer` is
/// `--allow-newer`, which skips the comparison of MySQL versions.
pub fn why_not_promotable(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    to: &str,
    allow_newer: bool,
) -> Option<Message> {
    let Some(member) = topology.members.get(to) else {
        let members: Vec<&str> = topology.members.keys().map(String::as_str).collect();
        return Some(format!("{to} is not a cluster member (members: {})", members.join(", ")).into());
    };
    if let Some(restore) = snapshot.restore_of(to) {
        return Some(findings::restore(to, Some(restore)).context(to));
    }
    if snapshot.maintenance_of(to).is_some() {
        let problem = format!("{to} {}", non_sync::cause(snapshot, to));
        return Some(Message::new(problem).with_hint(format!("mysql-ha-agent maintenance off {to}")));
    }

    let agent = match findings::agent(snapshot, to) {
        Ok(agent) => agent,
        Err(absent) => return Some(format!("{to} cannot be promoted: {}", absent.text()).into()),
    };
    let Some(server) = &agent.server else {
        return Some(format!("the agent on {to} has not reached MySQL yet").into());
    };

    if let Some(why) = excluded_by_operator(agent, to) {
        return Some(why);
    }
    if let Some(why) = server_obstacle(server, member, to) {
        return Some(why);
    }

    let failed_primary = topology.last_writer.as_deref();
    if !allow_newer && let Some(why) = too_new(snapshot, topology, to, failed_primary) {
        return Some(why.context(format!("{to} cannot be promoted")));
    }
    None
}

/// Describes the setting or manual fence that forbids promoting `to`, if there is one.
fn excluded_by_operator(agent: &AgentRecord, to: &str) -> Option<Message> {
    if agent.mode == Mode::Observe {
        return Some(format!("{to} is in observe mode (failover.mode: observe)").into());
    }
    if agent.manually_fenced {
        let hint = format!("run 'mysql-ha-agent unfence' on {to}");
        return Some(Message::new(format!("{to} was manually fenced")).with_hint(hint));
    }
    if agent.priority == 0 {
        return Some(format!("{to} has failover.priority 0 and is never promoted").into());
    }
    None
}

/// Describes the state of MySQL on `to` that rules out a promotion, if there is one.
fn server_obstacle(server: &ServerRecord, member: &Member, to: &str) -> Option<Message> {
    if !server.healthy {
        let why = server.blocked.as_ref().map_or("no probe has finished", Message::text);
        return Some(format!("MySQL on {to} is unavailable: {why}").into());
    }
    if !server.errant.is_empty() {
        return Some(format!("{to} has {}", describe_errant(&server.errant)).into());
    }

    if server.server_uuid != member.server_uuid {
        let problem = format!(
            "the server_uuid of {to} has changed (now {}, recorded {})",
            server.server_uuid, member.server_uuid
        );
        let hint = format!("run 'mysql-ha-agent rejoin' on {to} once there is a primary");
        return Some(Message::new(problem).with_hint(hint));
    }

    if let Some(problem) = server.ineligible.iter().find(|problem| !problem.is_last_resort()) {
        return Some(problem.why.clone().context(format!("{to} cannot be promoted")));
    }

    // An election restarts a stopped applier, but one with an error needs an operator.
    let has_backlog = !server.executed.contains(&server.retrieved);
    if has_backlog
        && let Some(source) = &server.source
        && !source.sql_running
        && let Some(error) = &source.error
    {
        return Some(format!("replication on {to} has failed: {error}").into());
    }
    None
}

/// Returns whether an agent's record shows that it can vote. That does not make it promotable, and its vote may not
/// count towards the quorum (`quorum::check`).
pub(crate) fn can_vote(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(topology) = ctx.topology() else { return false };
    let Some(member) = topology.record.members.get(&agent.name) else {
        return false;
    };
    let Some(server) = &agent.server else { return false };

    let can_stop_io_thread = agent.mode != Mode::Observe && server.healthy && !stalls::waits_for_disk(agent);
    let is_recorded_server = server.server_uuid == member.server_uuid;
    let shares_history = server.errant.is_empty() && !topology.record.is_detached(&agent.name);
    // The last writer's data is authoritative, whatever its filters are.
    let has_complete_data = !problems::lacks_data(agent) || ctx.last_writer() == Some(&agent.name);

    can_stop_io_thread && is_recorded_server && shares_history && has_complete_data
}

/// Returns why this server votes with priority 0, or `None` if it may lead.
pub(crate) fn deprioritized(ctx: &Context<'_>, state: &Eligibility) -> Option<Message> {
    let snapshot = &ctx.view.snapshot;
    let me = ctx.me();

    // The last writer may resume its role, since that changes nothing, unless it has just failed in that role.
    let has_failed = problems::write_enable_failed(ctx, state).is_some() || state.renewals.is_unstable();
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

    // The remaining reasons apply only while there is a better candidate.
    if let Some(why) = yields_for_data(snapshot, topology, me, Mode::Automatic) {
        return Some(why);
    }

    let is_named_by_operator = policy::promotion_for_us(ctx).is_some();
    if !is_named_by_operator
        && has_candidate_without_downgrade(ctx, topology)
        && let Some(why) = yields_for_series(snapshot, topology, me)
    {
        return Some(why);
    }

    if let Some(problem) = problems.first()
        && let Some(better) = other_eligible(ctx, topology)
    {
        let subject = format!("{} is preferred over this server", better.name);
        return Some(problem.why.clone().context(subject));
    }
    None
}

/// Returns whether another replica is fully eligible and runs no older MySQL series than the last writer.
fn has_candidate_without_downgrade(ctx: &Context<'_>, topology: &Topology) -> bool {
    ctx.others()
        .filter(|agent| ctx.last_writer() != Some(&agent.name))
        .filter(|agent| downgrade(&ctx.view.snapshot, &agent.name).is_none())
        .any(|agent| is_eligible(ctx, topology, agent))
}

/// Returns another agent that is fully eligible for promotion.
pub(crate) fn other_eligible<'a>(ctx: &Context<'a>, topology: &Topology) -> Option<&'a AgentRecord> {
    ctx.others().find(|agent| is_eligible(ctx, topology, agent))
}

/// Returns whether an agent has no eligibility problems and could be promoted automatically.
fn is_eligible(ctx: &Context<'_>, topology: &Topology, agent: &AgentRecord) -> bool {
    if cannot_fetch_from_us(ctx, agent) {
        return false;
    }

    let allows_failover = allows_promotion(agent) && agent.mode == Mode::Automatic;
    if !allows_failover || abstains(agent) || !can_vote(ctx, agent) || !has_ready_server(agent) {
        return false;
    }

    let has_worse_data = verification::is_worse(topology, &agent.name, ctx.me());
    let is_too_new = too_new(&ctx.view.snapshot, topology, &agent.name, ctx.last_writer()).is_some();
    !has_worse_data && !is_too_new
}

/// Returns whether an agent has failed to replicate from this server, and so could not finish an election.
fn cannot_fetch_from_us(ctx: &Context<'_>, agent: &AgentRecord) -> bool {
    let Some(source) = agent.server.as_ref().and_then(|server| server.source.as_ref()) else {
        return false;
    };
    let Some(error) = &source.error else { return false };
    if source.address != ctx.view.config.address {
        return false;
    }

    // Every replica of a failed primary has a connection error, which says nothing about a fetch.
    let is_last_writer = ctx.last_writer() == Some(ctx.me());
    !is_last_writer || is_purge_error(error)
}

/// Returns whether an agent reports a server that has no eligibility problems and [catches up](catches_up).
fn has_ready_server(agent: &AgentRecord) -> bool {
    let Some(server) = &agent.server else { return false };
    server.ineligible.is_empty() && catches_up(server)
}

/// Returns whether a server has applied its relay log or soon will. Yielding to one with a stopped applier or a long
/// backlog would prolong the outage.
fn catches_up(server: &ServerRecord) -> bool {
    let backlog = server.retrieved.subtract(&server.executed).count();
    backlog == 0 || (backlog < FAR && server.source.as_ref().is_some_and(|source| source.sql_running))
}

/// Describes the members whose MySQL release series is older than that of `to`, or returns `None` if there are none
/// that matter. MySQL does not support replicating from a newer series.
pub(crate) fn too_new(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    to: &str,
    failed_primary: Option<&str>,
) -> Option<Message> {
    let target_version = version(snapshot, to)?;
    let target_series = series(target_version)?;

    // If the primary already has this series, the promotion changes nothing for the older members.
    if let Some(writer_series) = writer_version(snapshot).and_then(series)
        && writer_series >= target_series
    {
        return None;
    }

    let is_failover = topology.primary.is_none();
    let mut older = Vec::new();
    for name in topology.members.keys() {
        // Neither the failed primary nor a non-sync replica may block a failover.
        let is_exempt = is_failover && (failed_primary == Some(name) || non_sync::is_configured(snapshot, name));
        if name == to || is_exempt {
            continue;
        }

        if let Some(member_version) = version(snapshot, name)
            && let Some(member_series) = series(member_version)
            && member_series < target_series
        {
            older.push(format!("{name} ({member_version})"));
        }
    }
    if older.is_empty() {
        return None;
    }

    let problem = format!(
        "{} cannot replicate from the newer MySQL {target_version}",
        older.join(", ")
    );
    Some(Message::new(problem).with_hint("upgrade the older members first, or run 'promote NAME --allow-newer'"))
}

/// Returns the release series, such as `(8, 4)` for `8.4.5-log`.
pub fn series(version: &str) -> Option<(u16, u16)> {
    let mut parts = version.split('.');
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    Some((major, minor))
}
