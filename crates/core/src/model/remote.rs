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
    /// The primary, the leader of a standby, or the outside server.
    pub head: Option<RemoteServer>,
    /// Its `topology` and `agents`. Empty for an outside server.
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
    /// `@@gtid_purged`. Empty if unknown.
    pub purged: GtidSet,
    /// Its replication lag, if known.
    pub lag: Option<Duration>,
}

impl RemoteServer {
    pub(crate) fn of(agent: &AgentRecord) -> Option<Self> {
        let server = agent.server.as_ref().filter(|server| server.healthy)?;
        Some(Self {
            address: agent.address.clone(),
            server_uuid: server.server_uuid.clone(),
            writable: server.writable,
            executed: server.executed.clone(),
            purged: server
                .rehearsals
                .as_ref()
                .map(|it| it.source.purged.clone())
                .unwrap_or_default(),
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
        let topology = snapshot.topology.record().filter(|_| snapshot.is_usable());
        let topology = topology.ok_or("its topology is missing, or cannot be read")?;
        let head = topology.primary.as_ref().and_then(|name| snapshot.agents.get(name));
        let agents = || snapshot.agents.values().map(|node| &node.record);
        Ok(Self {
            read_at: Some(read_at),
            error: None,
            link: topology.link.clone(),
            head: head.and_then(|node| RemoteServer::of(&node.record)),
            cluster: Box::new(snapshot.clone()),
            agent: head.cloned().map(Box::new),
            request: snapshot
                .switchover
                .record()
                .filter(|it| it.site && it.epoch == topology.epoch)
                .cloned(),
            addresses: topology.members.values().map(|member| member.address.clone()).collect(),
            server_ids: agents()
                .filter_map(|agent| Some(agent.server.as_ref()?.server_id))
                .collect(),
        })
    }

    /// Returns the other side's record of our `link`.
    #[must_use]
    pub fn counterpart(&self, link: &Link) -> Option<&Link> {
        self.link.as_ref().filter(|other| other.id == link.id)
    }

    /// Returns the id of the other side's unfinished `standby promote` if `force`, or else of its site switchover.
    pub(crate) fn pending(&self, force: bool) -> Option<&String> {
        let request = self.request.as_ref().filter(|request| request.force == force)?;
        matches!(request.progress, Progress::Requested | Progress::Released).then_some(&request.operation)
    }

    /// Returns the final set with which the other side offers the writes to our `link`.
    pub(crate) fn offer(&self, link: &Link) -> Option<&GtidSet> {
        link.offer(self.counterpart(link)?)
    }

    /// Returns whether the view is less than `age` old.
    pub(crate) fn is_within(&self, age: Duration, now: Moment) -> bool {
        self.read_at.is_some_and(|at| now.since(at) < age)
    }
}
