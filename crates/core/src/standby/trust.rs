//! Whether equal GTIDs mean that a standby has its source's data (`docs/internals/standby.md#the-data`).

use std::time::Duration;

use super::upstream;
use crate::context::Context;
use crate::eligibility::feeders;
use crate::model::action::MysqlKind;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, MemberState, Topology};
use crate::model::snapshot::Versioned;
use crate::model::time::Moment;
use crate::model::unverified::Unverified;
use crate::verification::{self, unverified};

/// Returns why the leader cannot vouch for the standby's data.
pub fn doubt(topology: &Topology, leader: &str) -> Option<Message> {
    topology.standby()?;
    let why = unverified::reason(topology, leader);
    let differing = topology
        .members
        .keys()
        .find_map(|name| Some(verification::finding(topology, name)?.context(name)));
    let hint = "run 'mysql-ha-agent verify' on the standby";
    let unverified =
        why.map(|why| Message::new(format!("the standby's data is not verified, and {why}")).with_hint(hint));
    differing.or(unverified)
}

/// Returns the record of the agent, on either side, whose server has this UUID, and its cluster's `topology`.
fn report<'a>(ctx: &Context<'a>, uuid: &str) -> Option<(&'a Topology, &'a Versioned<AgentRecord>)> {
    let has_uuid = |agent: &&Versioned<AgentRecord>| agent.record.server.iter().any(|it| it.server_uuid == uuid);
    let sides = [&ctx.view.server.remote.cluster, &ctx.view.snapshot];
    sides
        .into_iter()
        .find_map(|side| side.topology.record().zip(side.agents.values().find(has_uuid)))
}

/// Returns why a running feeder of the other side may not have passed all of `final_set` on. A defect shows only in a
/// report that covers those transactions.
pub(crate) fn unproven_feeder(ctx: &Context<'_>, final_set: &GtidSet) -> Option<String> {
    ctx.view.server.remote.link.as_ref()?.feeders.iter().find_map(|uuid| {
        let Some((topology, Versioned { record, .. })) = report(ctx, uuid) else {
            // A member that was lost before this switchover is no longer `Read`.
            let (name, member) = ctx
                .topology()?
                .record
                .members
                .iter()
                .find(|(_, it)| it.server_uuid == *uuid)?;
            return (member.state == MemberState::Read).then(|| format!("{name}, which feeds the standby, is silent"));
        };
        let is_behind = !record
            .server
            .as_ref()
            .filter(|server| server.healthy)?
            .executed
            .contains(final_set);

        let name = &record.name;
        if let Some(defect) = feeders::defect(topology, record) {
            return Some(format!("{name}, which feeds the standby, {defect}"));
        }
        is_behind.then(|| format!("{name}, which feeds the standby, has not reported the last transactions"))
    })
}

/// Returns a time since which the standby has had its present feeders, or `None` while the leader changes its source.
fn source_unchanged_since(ctx: &Context<'_>) -> Option<Moment> {
    if ctx.actions().running == Some(MysqlKind::FollowSource) {
        return None;
    }

    // An earlier leader, or an earlier process of this agent, may have changed it at its very end.
    let leading_since = ctx.own_master()?.first_seen;
    ctx.attempts(MysqlKind::FollowSource)
        .returned_at()
        .max(Some(leading_since))
}

/// Returns whether the agent's record shows its server as it was after `moment`. A new record can have an old reading.
fn has_read_since(agent: &Versioned<AgentRecord>, moment: Moment) -> bool {
    let Some(server) = &agent.record.server else {
        return false;
    };
    let reading_age = Duration::from_millis(server.reading_age_ms.unwrap_or(0));

    // A record is up to one heartbeat interval older than it looks.
    agent.first_seen > moment + reading_age + agent.record.intervals.heartbeat()
}

/// Returns `topology` with its feeders up to date, or `None` if they are. One that has a defect voids what was known
/// about the data.
pub(crate) fn tracked(ctx: &Context<'_>, topology: &Topology) -> Option<Topology> {
    let (facts, remote, mut next) = (ctx.facts()?, &ctx.view.server.remote, topology.clone());
    let link = next
        .link
        .as_mut()
        .filter(|link| link.standby && remote.read_at.is_some())?;
    let source = facts
        .channel
        .as_ref()
        .filter(|_| upstream::is_connected(ctx))
        .map(|channel| &channel.source_uuid);
    let left_at = source_unchanged_since(ctx);
    let mut defect = None;
    let sides = [remote.cluster.topology.record(), Some(topology)];
    link.feeders.retain(|uuid| {
        if let Some((topology, agent)) = report(ctx, uuid) {
            let record = &agent.record;
            let found = feeders::defect(topology, record);
            defect = found
                .map(|defect| Unverified::FaultyUpstream {
                    member: record.name.clone(),
                    defect,
                })
                .or(defect.take());
            let is_later = left_at.is_some_and(|at| has_read_since(agent, at));
            return found.is_none() && !(source.is_some() && is_later && record.reason != Reason::Starting);
        }
        let members = sides
            .into_iter()
            .flatten()
            .flat_map(|side| side.members.values().map(|it| &it.server_uuid));
        let exists = members
            .chain(remote.head.iter().map(|head| &head.server_uuid))
            .any(|known| known == uuid);
        if !exists && defect.is_none() {
            defect = Some(Unverified::UpstreamReplaced);
        }
        exists
    });
    link.feeders.extend(
        source
            .into_iter()
            .chain([&facts.server_uuid])
            .filter(|uuid| !uuid.is_empty())
            .cloned(),
    );

    // No feeder passes on what the source's primary has not logged.
    let has_unlogged = |source: &Topology| {
        let primary = source.writer().and_then(|name| verification::of(source, name));
        primary.is_some_and(|record| record.may_have_unlogged_writes)
    };
    if remote.cluster.topology.record().is_some_and(has_unlogged) {
        defect = Some(Unverified::UnloggedWritesOnSource);
    }
    if let Some(why) = defect {
        unverified::suspect(&mut next, why, None);
    }
    (next != *topology).then_some(next)
}
