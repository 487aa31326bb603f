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

/// The nodes that are read in one request, so that they are consistent.
const NODES: [Path; 6] = [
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
    /// Has no votes.
    pub snapshot: ClusterSnapshot,
    /// The role change that began the current epoch.
    pub role_change: Option<HistoryRecord>,
    /// ACLs hid some nodes of `snapshot`.
    pub restricted: bool,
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

/// Returns `None` for another application's node, which has neither an `agents` directory nor a valid `topology`.
async fn read_cluster(live: &LiveSession, tree: Tree, clock: Clock) -> Result<Option<ClusterRecords>, CallError> {
    let mut reader = live.client.new_multi_reader();
    NODES
        .iter()
        .try_for_each(|path| reader.add_get_data(&tree.node(path)))
        .map_err(CallError::Zookeeper)?;
    reader
        .add_get_children(&tree.directory(AGENTS))
        .map_err(CallError::Zookeeper)?;
    let mut results = live.limited(reader.commit()).await?;
    let listing = results.pop();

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
    let apply = |cluster: &mut ClusterRecords, path: &Path, answer: Answer| {
        cluster.restricted |= matches!(answer, Answer::Denied);
        contents::apply(&mut cluster.snapshot, &tree, path, &answer, clock());
    };
    for (path, result) in NODES.iter().zip(results) {
        apply(&mut cluster, path, multi_answer(result).map_err(CallError::Zookeeper)?);
    }
    let epoch = cluster.snapshot.topology.record().map(|topology| topology.epoch);
    let agents = match listing {
        Some(MultiReadResult::Children { children }) => children,
        Some(MultiReadResult::Error { err: Error::NoAuth }) => {
            return Ok(Some(ClusterRecords {
                restricted: true,
                ..cluster
            }));
        }
        _ => return Ok(epoch.map(|_| cluster)),
    };

    // The crate sends each request before it is awaited.
    let paths = agents.into_iter().map(Path::Agent).chain(epoch.map(Path::History));
    let requests: Vec<_> = paths
        .map(|path| (live.client.get_data(&tree.node(&path)), path))
        .collect();
    for (request, path) in requests {
        match (&path, live.limited(async { answer(request.await) }).await?) {
            (Path::History(_), Answer::Data(bytes, _)) => cluster.role_change = decode(&bytes).ok(),
            (_, answer) => apply(&mut cluster, &path, answer),
        }
    }
    Ok(Some(cluster))
}
