//! Linked sites during an upgrade from 0.3.0 (`docs/internals/standby.md#mixed-versions`).

use crate::eligibility::candidates::series;
use crate::model::link::Link;
use crate::model::message::Message;
use crate::model::remote::RemoteView;
use crate::model::snapshot::ClusterSnapshot;

/// The first release whose agents know the grace period, and track whether a standby's data is verified.
const MINIMUM: (u16, u16) = (0, 4);

/// Returns whether an agent's `version` is older than 0.4.0.
pub fn is_outdated(version: &str) -> bool {
    series(version).is_some_and(|release| release < MINIMUM)
}

/// Explains that `error` has stopped the applier of a standby leader whose agent cannot save its relay log.
pub fn describe_blocked(leader: &str, error: &str) -> Message {
    Message::new(format!(
        "{leader} cannot apply its relay log, and its agent is too old to save it: {error}"
    ))
    .with_hint(format!("fix the cause, and run START REPLICA SQL_THREAD on {leader}"))
    .with_hint(format!(
        "to use --discard-unapplied, first upgrade the agent on {leader}"
    ))
}

/// Replaces a 0.3.0 standby leader's advice to discard its relay log, which may have acknowledged writes.
pub fn with_safe_hints(leader: &str, refusal: Message) -> Message {
    if refusal
        .hints()
        .iter()
        .any(|hint| hint.contains("discard the relay log with RESET"))
    {
        return describe_blocked(leader, refusal.text());
    }
    refusal
}

/// Describes an agent of `cluster` that is older than 0.4.0, if one is running.
pub fn outdated_agent(cluster: &ClusterSnapshot) -> Option<Message> {
    let cluster_name = &cluster.topology.record()?.cluster;

    for (name, agent) in &cluster.agents {
        let version = &agent.record.agent_version;
        if is_outdated(version) {
            let text = format!("the agent on {name} of cluster {cluster_name} is too old ({version})");
            return Some(Message::new(text).with_hint("upgrade every agent of both sites first"));
        }
    }
    None
}

/// Returns [`Link::remote_outdated`], corrected by what the last reading of the other side proves.
pub(super) fn is_remote_outdated(link: &Link, remote: &RemoteView) -> bool {
    let Some(other) = remote.counterpart(link) else {
        return link.remote_outdated;
    };

    // A source that we have replaced cannot be promoted before it has become our standby.
    if !link.standby && other.generation < link.generation {
        return false;
    }

    let cluster = &remote.cluster;
    if outdated_agent(cluster).is_some() {
        return true;
    }

    // An agent that is down may return with the version that it had.
    let have_all_reported = cluster
        .topology
        .record()
        .is_some_and(|topology| topology.members.keys().all(|name| cluster.agents.contains_key(name)));
    link.remote_outdated && !have_all_reported
}

/// Warns of what older agents on the other side of `link` mean for this side. `None` if there are none.
pub fn warning(link: &Link) -> Option<Message> {
    if !link.remote.is_cluster() || !link.remote_outdated {
        return None;
    }

    let cause = format!("{} may have agents older than 0.4.0", link.remote);
    let warning = if link.standby {
        Message::new(format!("{cause}, which can enable writes without asking this cluster"))
            .with_hint("after a disaster, stop or restart those agents before their MySQL servers return")
    } else {
        Message::new(format!("{cause}, so a failover here needs an answer from that site"))
            .with_hint("upgrade and start every agent of both sites")
            .with_hint("if that site is lost, run 'mysql-ha-agent standby remove' while this cluster is writable")
    };
    Some(warning)
}
