//! Whether equal GTIDs mean that a standby has its source's data (`docs/internals/standby.md#the-data`).
//!
//! They do only if every *upstream* has passed on all transactions unchanged. An upstream is a server through which
//! transactions reach the standby's members: the standby leader, and the server that it replicates from, which is
//! usually an upstream replica at the source. A defect shows only in a later report of that server's agent, so
//! `link.upstreams` lists each upstream until such a report has cleared it.

use std::collections::BTreeSet;

use super::gaps::{self, Gap};
use super::upstream;
use crate::context::Context;
use crate::eligibility::{problems, upstream_replicas};
use crate::model::facts::{IoThread, ServerFacts};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, IneligibleKind, MemberState, Topology};
use crate::model::snapshot::Versioned;
use crate::model::unverified::{Unverified, UpstreamDefect};
use crate::verification::{self, conflicts, unverified};

/// Returns why the standby's data may not be the source's: a member was found to differ, or the data of the standby
/// leader is unverified. `None` if neither applies, or if the cluster is not a standby.
pub fn unverified_data(topology: &Topology, leader: &str) -> Option<Message> {
    topology.standby()?;

    for name in topology.members.keys() {
        if let Some(difference) = verification::finding(topology, name) {
            return Some(difference.context(name));
        }
    }

    if let Some(conflict) = conflicts::finding(topology, leader) {
        return Some(conflict.context(leader));
    }

    let why = unverified::reason(topology, leader)?;
    let message = Message::new(format!("the standby's data is not verified, and {why}"));
    Some(message.with_hint("run 'mysql-ha-agent verify' on the standby"))
}

/// Returns `topology` with its list of upstreams updated. If the standby may have received wrong or incomplete data,
/// the result also marks it as unverified, which voids all earlier comparisons. The standby leader calls this.
///
/// Returns `None` if nothing changes, if the cluster is not a standby, or until both the local server and the source
/// have been read.
pub(crate) fn track_upstreams(ctx: &Context<'_>, topology: &Topology) -> Option<Topology> {
    let facts = ctx.facts()?;
    let mut link = topology.link.clone()?;
    if !link.standby || ctx.view.server.remote.read_at.is_none() {
        return None;
    }

    // An upstream leaves the list only if it is clean, or if the data becomes unverified.
    let mut upstreams = BTreeSet::new();
    let mut unverified_because = None;
    for uuid in &link.upstreams {
        match assess(ctx, topology, uuid) {
            Assessment::Clean => {}
            Assessment::AwaitingReport => {
                upstreams.insert(uuid.clone());
            }
            Assessment::Faulty(cause) => unverified_because = Some(cause),
            Assessment::Gone => {
                // Only one cause is recorded, and a known defect takes precedence.
                unverified_because.get_or_insert(Unverified::UpstreamReplaced);
            }
        }
    }

    // The servers that pass on transactions now are always listed, whatever their last report said.
    if upstream::is_connected(ctx)
        && let Some(channel) = &facts.channel
        && !channel.source_uuid.is_empty()
    {
        upstreams.insert(channel.source_uuid.clone());
    }
    if !facts.server_uuid.is_empty() {
        upstreams.insert(facts.server_uuid.clone());
    }
    link.upstreams = upstreams;

    // A reconnect fetches skipped transactions later, out of order, and then the GTIDs show nothing.
    let has_skipped = matches!(gaps::find(ctx), Some(Gap::Skipped(_)));
    if has_skipped || is_skipping(ctx, facts) {
        unverified_because = Some(Unverified::FaultyUpstream {
            member: ctx.me().to_owned(),
            defect: UpstreamDefect::MissingTransactions,
        });
    }

    // No upstream can pass on what the source's primary has not logged.
    if source_may_have_unlogged_writes(ctx) {
        unverified_because = Some(Unverified::UnloggedWritesOnSource);
    }

    let mut next = topology.clone();
    next.link = Some(link);
    if let Some(cause) = unverified_because {
        unverified::suspect(&mut next, cause, None);
    }
    (next != *topology).then_some(next)
}

/// Returns whether the local server replicates with a `server_id` of the source, whose transactions MySQL then skips.
fn is_skipping(ctx: &Context<'_>, facts: &ServerFacts) -> bool {
    let is_receiving = ctx.channel().is_some_and(|channel| channel.io == IoThread::Yes);
    is_receiving && ctx.view.server.remote.server_ids.contains(&facts.server_id)
}

/// What is known about a listed upstream.
enum Assessment {
    /// Its agent has checked it since the standby leader last changed its source, and found no defect.
    Clean,
    /// It still exists, but no report has cleared it yet.
    AwaitingReport,
    /// It has a defect.
    Faulty(Unverified),
    /// Neither side has this server any more, so it can never be checked.
    Gone,
}

/// Assesses the upstream whose `server_uuid` is `uuid`. `topology` is the standby's.
fn assess(ctx: &Context<'_>, topology: &Topology, uuid: &str) -> Assessment {
    let Some(report) = find_report(ctx, uuid) else {
        if exists_on_either_side(ctx, topology, uuid) {
            return Assessment::AwaitingReport;
        }
        return Assessment::Gone;
    };

    let agent = &report.agent.record;
    if let Some(defect) = upstream_replicas::defect(report.topology, agent) {
        let member = agent.name.clone();
        return Assessment::Faulty(Unverified::FaultyUpstream { member, defect });
    }

    if !upstream::is_connected(ctx) || agent.reason == Reason::Starting {
        return Assessment::AwaitingReport;
    }

    // Only a reading from after the change of source covers everything that a former upstream has passed on.
    match upstream::source_unchanged_since(ctx) {
        Some(since) if report.agent.has_read_since(since) => Assessment::Clean,
        _ => Assessment::AwaitingReport,
    }
}

/// What an upstream's agent has published.
struct UpstreamReport<'a> {
    agent: &'a Versioned<AgentRecord>,
    /// The `topology` of that agent's cluster.
    topology: &'a Topology,
}

/// Looks for the agent that reports on the server `uuid`, first on the other side and then on ours.
fn find_report<'a>(ctx: &Context<'a>, uuid: &str) -> Option<UpstreamReport<'a>> {
    for cluster in [&ctx.view.server.remote.cluster, &ctx.view.snapshot] {
        let Some(topology) = cluster.topology.record() else {
            continue;
        };

        for agent in cluster.agents.values() {
            if let Some(server) = &agent.record.server
                && server.server_uuid == uuid
            {
                return Some(UpstreamReport { agent, topology });
            }
        }
    }
    None
}

/// Returns whether the server `uuid` is a member of either cluster, or is the source server itself.
fn exists_on_either_side(ctx: &Context<'_>, own: &Topology, uuid: &str) -> bool {
    let remote = &ctx.view.server.remote;
    let has_member = |topology: &Topology| topology.members.values().any(|member| member.server_uuid == uuid);
    let is_source_server = remote.head.as_ref().is_some_and(|head| head.server_uuid == uuid);

    has_member(own) || remote.cluster.topology.record().is_some_and(has_member) || is_source_server
}

/// Returns whether the source cluster has recorded that its primary may have writes outside the binary log.
fn source_may_have_unlogged_writes(ctx: &Context<'_>) -> bool {
    let Some(source) = ctx.view.server.remote.cluster.topology.record() else {
        return false;
    };
    let Some(primary) = source.writer() else { return false };

    verification::of(source, primary).is_some_and(|record| record.may_have_unlogged_writes)
}

/// Returns why one of the standby's upstreams may not have passed on all of `final_set`, or `None` if there is no such
/// upstream. The active side calls this before it hands over the writes.
pub(crate) fn unproven_upstream(ctx: &Context<'_>, final_set: &GtidSet) -> Option<String> {
    let standby_link = ctx.view.server.remote.link.as_ref()?;
    standby_link
        .upstreams
        .iter()
        .find_map(|uuid| match find_report(ctx, uuid) {
            Some(report) => why_report_is_no_proof(&report, final_set),
            None => describe_newly_silent(ctx, uuid),
        })
}

/// Describes an upstream that runs but cannot be read, if there is one. [`unproven_upstream`] would wait in vain for
/// its report, with writes disabled.
pub(super) fn unobserved_upstream(ctx: &Context<'_>, upstreams: &BTreeSet<String>) -> Option<Message> {
    for report in upstreams.iter().filter_map(|uuid| find_report(ctx, uuid)) {
        let agent = &report.agent.record;
        let is_running = agent.server.as_ref().is_some_and(|server| server.healthy);
        if is_running && let Some(why) = problems::published(agent, IneligibleKind::Unobserved) {
            let subject = format!(
                "the standby has replicated from {}, which cannot be checked",
                agent.name
            );
            return Some(why.clone().context(subject));
        }
    }
    None
}

/// Returns why the report on an upstream does not prove that it has passed on `final_set`. `None` if it does, or
/// if that server is down and has no known defect.
fn why_report_is_no_proof(report: &UpstreamReport<'_>, final_set: &GtidSet) -> Option<String> {
    let agent = &report.agent.record;
    let name = &agent.name;
    let server = agent.server.as_ref()?;

    if let Some(defect) = upstream_replicas::defect(report.topology, agent) {
        return Some(format!("{name}, the standby's upstream replica, {defect}"));
    }

    if !server.healthy {
        return None;
    }

    // A defect shows only in a report that covers those transactions.
    if !server.executed.contains(final_set) {
        return Some(format!(
            "{name}, the standby's upstream replica, has not reported the last transactions"
        ));
    }
    None
}

/// Describes an upstream without a report, if it is one of our members and fell silent during this switchover.
fn describe_newly_silent(ctx: &Context<'_>, uuid: &str) -> Option<String> {
    let members = &ctx.topology()?.record.members;
    let (name, member) = members.iter().find(|(_, member)| member.server_uuid == uuid)?;

    // A member that was lost before this switchover is no longer `Read`.
    if member.state != MemberState::Read {
        return None;
    }
    Some(format!("{name}, the standby's upstream replica, is silent"))
}
