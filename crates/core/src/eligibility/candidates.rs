//! Decides which members may be promoted, from their data and the problems that they publish ([`super::problems`]).
//! Elections, switchovers and the readiness report all use these functions. [`super::ranking`] orders the members.

use super::{non_sync, problems, stalls};
use crate::context::Context;
use crate::findings;
use crate::message::describe_errant;
use crate::model::message::Message;
use crate::model::records::{AgentRecord, Member, MemberState, Mode, ServerRecord, SwitchoverRequest, Topology};
use crate::model::snapshot::ClusterSnapshot;
use crate::verification::{self, DataState};

/// The rules that an operator has waived for one promotion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overrides {
    /// `--allow-newer`: the target may run a newer MySQL series than other members.
    pub allow_newer: bool,
    /// `--allow-data-loss`: the target may lack rows.
    pub allow_data_loss: bool,
}

impl Overrides {
    /// Returns what the operator has waived in `request`.
    pub(crate) fn of(request: &SwitchoverRequest) -> Self {
        Self {
            allow_newer: request.allow_newer,
            allow_data_loss: request.force,
        }
    }
}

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

/// Returns why `to` is not promoted unless an operator names it.
pub fn only_by_name(snapshot: &ClusterSnapshot, to: &str) -> Option<Message> {
    if !non_sync::is_configured(snapshot, to) || snapshot.maintenance_of(to).is_some() {
        return None;
    }
    Some(format!("{to} has replica.sync: false and is promoted only by 'promote {to}'").into())
}

/// Like [`why_not_promotable`], for a promotion that does not name its target.
pub fn why_not_chosen(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    to: &str,
    overrides: Overrides,
) -> Option<Message> {
    why_not_promotable(snapshot, topology, to, overrides).or_else(|| only_by_name(snapshot, to))
}

/// Returns whether a promotion could choose `name` without being told to, and without an override.
pub(crate) fn may_be_chosen(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> bool {
    why_not_chosen(snapshot, topology, name, Overrides::default()).is_none()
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

/// Returns why `to` cannot lead an election, or `None` if it can. This does not require a primary.
pub fn why_not_promotable(
    snapshot: &ClusterSnapshot,
    topology: &Topology,
    to: &str,
    overrides: Overrides,
) -> Option<Message> {
    let Some(member) = topology.members.get(to) else {
        let members: Vec<&str> = topology.members.keys().map(String::as_str).collect();
        return Some(format!("{to} is not a cluster member (members: {})", members.join(", ")).into());
    };
    if snapshot.restore_of(to).is_some() {
        return Some(findings::restore(snapshot, to).context(to));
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
    if !overrides.allow_newer
        && let Some(why) = too_new(snapshot, topology, to, failed_primary)
    {
        return Some(why.context(format!("{to} cannot be promoted")));
    }
    if !overrides.allow_data_loss
        && let Some(why) = data_obstacle(snapshot, topology, to)
    {
        return Some(why.context(format!("{to} cannot be promoted")));
    }
    None
}

/// Describes the rows that `name` is known to lack, if any. Its agent reports the other states that rule out a promotion
/// among its problems.
pub(crate) fn data_obstacle(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Option<Message> {
    if DataState::of(snapshot, topology, name).may_be_promoted() || snapshot.last_writer() == Some(name) {
        return None;
    }

    // The hint depends on whether there really is a primary, which a forecast removes from its `topology`.
    verification::lack_of_rows(snapshot.topology.record()?, name)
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
    let data = DataState::of(&ctx.view.snapshot, &topology.record, &agent.name);
    let is_last_writer = ctx.last_writer() == Some(&agent.name);

    can_stop_io_thread && is_recorded_server && server.errant.is_empty() && data.may_vote(is_last_writer)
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
