//! Whether equal GTIDs mean that a standby has its source's data (`docs/internals/standby.md#the-data`).

use super::upstream;
use crate::context::Context;
use crate::eligibility::feeders;
use crate::model::action::MysqlKind;
use crate::model::reason::Reason;
use crate::model::records::Topology;
use crate::verification;

/// Returns why the leader cannot vouch for the standby's data.
pub(super) fn doubt(topology: &Topology, leader: &str) -> Option<String> {
    let is_verified = verification::of(topology, leader).is_some_and(|record| record.at.is_some());
    let why = topology.standby()?.unverified.as_ref().filter(|_| !is_verified);
    let differing = topology.members.keys().find_map(|name| Some(verification::finding(topology, name)?.on(name)));
    let hint = "run 'mysql-ha-agent verify' on the standby";
    differing
        .map(String::from)
        .or(why.map(|why| format!("the standby's data is not verified, and {why}; hint: {hint}")))
}

/// Returns `topology` with its feeders up to date, or `None` if they are. One that has a defect voids what was known
/// about the data.
pub(crate) fn tracked(ctx: &Context<'_>, topology: &Topology) -> Option<Topology> {
    let (facts, remote, mut next) = (ctx.facts()?, &ctx.view.server.remote, topology.clone());
    let link = next.link.as_mut().filter(|link| link.standby && remote.read_at.is_some())?;
    let source = facts.channel.as_ref().filter(|_| upstream::is_connected(ctx)).map(|channel| &channel.source_uuid);
    let (left_at, mut defect) = (ctx.attempts(MysqlKind::FollowSource).returned_at(), None);
    let sides = [&remote.cluster, &ctx.view.snapshot].map(|it| Some((it, it.topology.record()?)));
    link.feeders.retain(|uuid| {
        for (cluster, topology) in sides.into_iter().flatten() {
            let reports = |name: &&String| cluster.agents[*name].record.server.iter().any(|it| it.server_uuid == *uuid);
            if let Some((name, agent)) = cluster.agents.iter().find(|(name, _)| reports(name)) {
                let found = feeders::defect(topology, &agent.record);
                defect = found.map(|what| format!("{name} {what} while it fed the standby")).or(defect.take());
                // A record is up to one heartbeat interval older than it looks.
                let is_later = left_at.is_none_or(|at| agent.first_seen > at + agent.record.intervals.heartbeat());
                return found.is_none() && !(source.is_some() && is_later && agent.record.reason != Reason::Starting);
            } else if topology.members.values().any(|member| member.server_uuid == *uuid) {
                return true;
            }
        }
        let exists = remote.head.as_ref().is_some_and(|head| head.server_uuid == *uuid);
        defect = defect.take().or((!exists).then(|| "a server that fed it was replaced unchecked".to_owned()));
        exists
    });
    link.feeders.extend(source.into_iter().chain([&facts.server_uuid]).filter(|uuid| !uuid.is_empty()).cloned());
    if defect.is_some() {
        link.unverified = defect;
        next.verification.values_mut().for_each(|record| record.at = None);
    }
    (next != *topology).then_some(next)
}
