//! What an agent knows about the other side of its cluster's link.

use std::collections::BTreeSet;
use std::time::Duration;

use super::gtid::GtidSet;
use super::link::Link;
use super::message::Message;
use super::records::{AgentRecord, Progress, SwitchoverRequest};
use super::snapshot::{ClusterSnapshot, Versioned};
use super::time::Moment;

/// The other side as last seen. It is kept while that side cannot be reached.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemoteView {
    /// When the last successful read was requested. The view is at least this recent.
    pub read_at: Option<Moment>,
    /// Why the last read failed, if it did.
    pub error: Option<Message>,
    /// The link in the other cluster's `topology`. It may lead to a third cluster.
    pub link: Option<Link>,
    /// The other side's primary or standby leader, or the external source. `None` if there is no healthy one.
    pub head: Option<RemoteServer>,
    /// The other cluster's `topology` and `agents`. Empty for an external source.
    pub cluster: Box<ClusterSnapshot>,
    /// The record of the agent of `head`.
    pub agent: Option<Box<Versioned<AgentRecord>>>,
    /// The request to move the writes between the sites, if one was made there in the current epoch.
    pub request: Option<SwitchoverRequest>,
    /// The `host:port` of every server.
    pub addresses: BTreeSet<String>,
    /// The `server_id` of every server that reports one.
    pub server_ids: BTreeSet<u32>,
}

/// A server on the other side.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RemoteServer {
    /// `host:port`.
    pub address: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Whether applications can write to it.
    pub writable: bool,
    /// The transactions that it has executed or is committing.
    pub executed: GtidSet,
    /// The part of `executed` that may not be in its binary log yet.
    pub committing: GtidSet,
    /// `@@gtid_purged`. Empty if unknown.
    pub purged: GtidSet,
    /// Its replication lag, if known.
    pub lag: Option<Duration>,
}

impl RemoteServer {
    /// Returns the server that `agent` reports, or `None` unless it reports a healthy one.
    pub(crate) fn of(agent: &AgentRecord) -> Option<Self> {
        let server = agent.server.as_ref()?;
        if !server.healthy {
            return None;
        }

        let purged = match &server.rehearsals {
            Some(rehearsals) => rehearsals.source.purged.clone(),
            None => GtidSet::new(),
        };
        Some(Self {
            address: agent.address.clone(),
            server_uuid: server.server_uuid.clone(),
            writable: server.writable,
            executed: server.executed.clone(),
            committing: GtidSet::new(),
            purged,
            lag: server.lag_ms.map(Duration::from_millis),
        })
    }
}

impl RemoteView {
    /// Returns the view of a cluster whose `topology` and `agents` were read after `read_at`.
    ///
    /// # Errors
    /// The snapshot is stale, or has no `topology`.
    pub fn of_cluster(snapshot: &ClusterSnapshot, read_at: Moment) -> Result<Self, Message> {
        let topology = match snapshot.topology.record() {
            Some(topology) if snapshot.is_usable() => topology,
            _ => return Err("its topology is missing, or cannot be read".into()),
        };

        let primary_agent = topology.primary.as_ref().and_then(|name| snapshot.agents.get(name));
        let site_request = snapshot
            .switchover
            .record()
            .filter(|request| request.site && request.epoch == topology.epoch);
        let servers = snapshot
            .agents
            .values()
            .filter_map(|agent| agent.record.server.as_ref());

        Ok(Self {
            read_at: Some(read_at),
            error: None,
            link: topology.link.clone(),
            head: primary_agent.and_then(|agent| RemoteServer::of(&agent.record)),
            cluster: Box::new(snapshot.clone()),
            agent: primary_agent.cloned().map(Box::new),
            request: site_request.cloned(),
            addresses: topology.members.values().map(|member| member.address.clone()).collect(),
            server_ids: servers.map(|server| server.server_id).collect(),
        })
    }

    /// Returns the other side's record of our `link`.
    #[must_use]
    pub fn counterpart(&self, link: &Link) -> Option<&Link> {
        self.link.as_ref().filter(|other| other.id == link.id)
    }

    /// Returns the operation id of the other side's unfinished request, if it has one of this kind. `force` selects a
    /// `standby promote` rather than a site switchover.
    pub(crate) fn pending(&self, force: bool) -> Option<&String> {
        let request = self.request.as_ref()?;
        if request.force != force {
            return None;
        }

        let is_unfinished = matches!(request.progress, Progress::Requested | Progress::Released);
        is_unfinished.then_some(&request.operation)
    }

    /// Returns the final GTID set with which the other side hands over to our `link`, or `None` if it does not.
    pub(crate) fn offer(&self, link: &Link) -> Option<&GtidSet> {
        link.offer(self.counterpart(link)?)
    }

    /// Returns whether the view is less than `age` old.
    pub(crate) fn is_within(&self, age: Duration, now: Moment) -> bool {
        self.read_at.is_some_and(|at| now.since(at) < age)
    }
}
