//! Reads every cluster under the root once, without watches.

use futures_util::{StreamExt, TryStreamExt, stream};
use mysql_ha_topology::zookeeper::published::Answer;
use mysql_ha_topology::zookeeper::reads::{answer, multi_answer};
use zookeeper_client::{Error, MultiReadResult};

use super::Clock;
use super::contents;
use super::session::{CallError, LiveSession, SessionHandle, State};
use super::tree::{AGENTS, Tree, decode};
use mysql_ha_core::model::action::Path;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::HistoryRecord;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How many clusters are read at once. A short queue keeps each call within `zookeeper.op_timeout`, and cannot delay
/// the lease renewals on the same server.
const CONCURRENCY: usize = 16;

/// The nodes that are read in one request, so that they are consistent. `lease` needs `gtid_base` before it.
const NODES: [Path; 7] = [
    Path::GtidBase,
    Path::Topology,
    Path::Master,
    Path::Lease,
    Path::Switchover,
    Path::Pause,
    Path::Maintenance,
];

/// One cluster's records.
#[derive(Debug)]
pub(crate) struct ClusterRecords {
    pub name: String,
    /// The cluster's nodes, except for the votes.
    pub snapshot: ClusterSnapshot,
    /// The role change that began the current epoch.
    pub role_change: Option<HistoryRecord>,
    /// ACLs hid some nodes of `snapshot`.
    pub restricted: bool,
}

impl ClusterRecords {
    /// Adds the result of reading one node to the snapshot.
    fn apply(&mut self, tree: &Tree, path: &Path, answer: &Answer, clock: Clock) {
        if matches!(answer, Answer::Denied) {
            self.restricted = true;
        }
        contents::apply(&mut self.snapshot, tree, path, answer, clock());
    }
}

#[derive(Debug)]
pub(crate) enum FleetError {
    /// ACLs forbid listing the root.
    Denied,
    /// ZooKeeper is disconnected, or a call failed.
    Unavailable(Message),
}

impl From<CallError> for FleetError {
    fn from(error: CallError) -> Self {
        Self::Unavailable(error.into())
    }
}

/// Returns the clusters under `root` in no particular order. Each takes two round trips.
pub(crate) async fn read(session: &SessionHandle, root: &str, clock: Clock) -> Result<Vec<ClusterRecords>, FleetError> {
    let live = &session.live().map_err(FleetError::Unavailable)?;
    live.limited(live.client.sync("/")).await?;

    let names = match live.limited(live.client.list_children(root)).await {
        Err(CallError::Zookeeper(Error::NoNode)) => Vec::new(),
        Err(CallError::Zookeeper(Error::NoAuth)) => return Err(FleetError::Denied),
        names => names?,
    };

    let reads = stream::iter(names).map(|name| read_cluster(live, Tree::new(root, &name), clock));
    let clusters: Vec<_> = reads.buffer_unordered(CONCURRENCY).try_collect().await?;
    Ok(clusters.into_iter().flatten().collect())
}

/// Reads the records of one cluster.
///
/// Returns `None` for another application's node, which has neither an `agents` directory nor a valid `topology`.
async fn read_cluster(live: &LiveSession, tree: Tree, clock: Clock) -> Result<Option<ClusterRecords>, CallError> {
    let mut reader = live.client.new_multi_reader();
    for path in &NODES {
        reader.add_get_data(&tree.node(path)).map_err(CallError::Zookeeper)?;
    }
    reader
        .add_get_children(&tree.directory(AGENTS))
        .map_err(CallError::Zookeeper)?;

    let mut results = live.limited(reader.commit()).await?;
    let agents_listing = results.pop();

    let session = State::Up(live.clone()).session();
    let snapshot = ClusterSnapshot {
        session,
        complete: true,
        ..ClusterSnapshot::default()
    };
    let mut cluster = ClusterRecords {
        name: tree.cluster().to_owned(),
        snapshot,
        role_change: None,
        restricted: false,
    };
    for (path, result) in NODES.iter().zip(results) {
        let answer = multi_answer(result).map_err(CallError::Zookeeper)?;
        cluster.apply(&tree, path, &answer, clock);
    }

    match agents_listing {
        Some(MultiReadResult::Children { children }) => {
            read_agents_and_role_change(live, &tree, children, &mut cluster, clock).await?;
        }
        Some(MultiReadResult::Error { err: Error::NoAuth }) => cluster.restricted = true,
        _ if cluster.snapshot.topology.record().is_none() => return Ok(None),
        _ => {}
    }
    Ok(Some(cluster))
}

/// Adds the records of `agents`, and the history record of the current epoch, to `cluster`.
async fn read_agents_and_role_change(
    live: &LiveSession,
    tree: &Tree,
    agents: Vec<String>,
    cluster: &mut ClusterRecords,
    clock: Clock,
) -> Result<(), CallError> {
    let mut paths: Vec<Path> = agents.into_iter().map(Path::Agent).collect();
    if let Some(topology) = cluster.snapshot.topology.record() {
        paths.push(Path::History(topology.epoch));
    }

    // `zookeeper-client` sends each request before it is awaited, so they take one round trip together.
    let mut requests = Vec::new();
    for path in &paths {
        requests.push(live.client.get_data(&tree.node(path)));
    }

    for (path, request) in paths.iter().zip(requests) {
        let answer = live.limited(async { answer(request.await) }).await?;
        if let Path::History(_) = path
            && let Answer::Data(bytes, _) = &answer
        {
            cluster.role_change = decode(bytes).ok();
        } else {
            cluster.apply(tree, path, &answer, clock);
        }
    }
    Ok(())
}
