//! The queue of in-flight reads.

use std::collections::VecDeque;
use std::future::{Future, pending, ready};
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use zookeeper_client::{Client, Error, EventType, MultiReadResult, Stat, WatchedEvent};

use super::published::Answer;
use super::session::{CallError, Limit};
use super::tree::{AGENTS, ELECTION, Tree};
use crate::model::path::Path;

/// How long a read may take: the connection's timeout, or longer for a while after a late load. With a fixed limit, a
/// slow ensemble could never be read.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadLimit {
    base: Limit,
    /// The longer limit, and when it ends.
    extension: Option<(Duration, Instant)>,
}

impl ReadLimit {
    /// An extension has to end, because it delays the move away from a server that turns bad.
    const EXTENSION_PERIOD: Duration = Duration::from_secs(30);

    pub(super) fn new(base: Limit) -> Self {
        Self { base, extension: None }
    }

    pub(super) fn current(self) -> Limit {
        match self.extension {
            Some((length, until)) if Instant::now() < until => Limit::Extended(length),
            _ => self.base,
        }
    }

    /// Doubles the limit, up to `max`.
    pub(super) fn extend(&mut self, max: Duration) {
        let length = (self.current().length() * 2).min(max).max(self.base.length());
        self.extension = Some((length, Instant::now() + Self::EXTENSION_PERIOD));
    }
}

/// Reads sent over one connection, in response order.
pub(super) struct Reads<'a> {
    client: &'a Client,
    tree: &'a Tree,
    limit: ReadLimit,
    queue: VecDeque<Pending<'a>>,
    /// The latest read of `gtid_base`. It goes before the queue, because a read that was sent earlier can already
    /// return a record that refers to a new base. ZooKeeper delivers the base's event before that response.
    gtid_base: Option<Pending<'a>>,
    /// The latest time to read [`ROLES`], if one of them has changed since they were last requested.
    roles_due: Option<Instant>,
}

struct Pending<'a> {
    answer: Pin<Box<dyn Future<Output = Result<Answered, Error>> + Send + 'a>>,
    limit: Limit,
    deadline: Instant,
}

impl<'a> Pending<'a> {
    fn new(answer: impl Future<Output = Result<Answered, Error>> + Send + 'a, limit: Limit) -> Self {
        Self {
            answer: Box::pin(answer),
            limit,
            deadline: Instant::now() + limit.length(),
        }
    }
}

/// The result of the oldest queued request.
#[derive(Debug)]
pub(super) enum Answered {
    Nodes(Vec<(Path, Answer)>),
    Agents(Vec<String>),
    /// The lock sequence numbers, and the sender to notify once the locks are read.
    Locks(Vec<i64>, Option<oneshot::Sender<()>>),
    Synced,
    /// All earlier requests are answered.
    End {
        /// Those requests have read the whole snapshot.
        complete: bool,
        reply: Option<oneshot::Sender<()>>,
    },
}

/// Nodes that change together and must be read in one request. Otherwise a new `topology` could be seen without its
/// `master`, which looks like a lost primary.
const ROLES: [Path; 4] = [Path::Topology, Path::Master, Path::Lease, Path::Switchover];

/// How long a read of [`ROLES`] may wait for earlier reads. A transaction causes an event for each node, and the
/// events that arrive meanwhile share that read. The limit keeps a distant server from adding a round trip.
const ROLES_DELAY: Duration = Duration::from_millis(2);

impl<'a> Reads<'a> {
    pub(super) fn new(client: &'a Client, tree: &'a Tree, limit: ReadLimit) -> Self {
        Reads {
            client,
            tree,
            limit,
            queue: VecDeque::new(),
            gtid_base: None,
            roles_due: None,
        }
    }

    fn enqueue(&mut self, answer: impl Future<Output = Result<Answered, Error>> + Send + 'a) {
        self.queue.push_back(Pending::new(answer, self.limit.current()));
    }

    /// Reads one node, or all [`ROLES`] if it is one of them. The crate sends the request before it is awaited.
    pub(super) fn node(&mut self, path: Path) {
        if ROLES.contains(&path) {
            return self.roles();
        }

        self.changed_roles();
        let request = self.client.get_data(&self.tree.node(&path));
        let is_gtid_base = path == Path::GtidBase;
        let read = async move {
            let answer = answer(request.await)?;
            Ok(Answered::Nodes(vec![(path, answer)]))
        };

        if is_gtid_base {
            self.gtid_base = Some(Pending::new(read, self.limit.current()));
        } else {
            self.enqueue(read);
        }
    }

    /// Reads [`ROLES`] now if that is due. Call it before queueing anything else, so that the snapshot shows changes in
    /// the order of their events.
    fn changed_roles(&mut self) {
        if self.roles_due.is_some() {
            self.roles();
        }
    }

    /// Reads all [`ROLES`] in one request.
    fn roles(&mut self) {
        self.roles_due = None;

        let mut reader = self.client.new_multi_reader();
        let added = ROLES
            .iter()
            .try_for_each(|path| reader.add_get_data(&self.tree.node(path)));
        let request = reader.commit();

        self.enqueue(async move {
            added?;
            let results = request.await?;

            let mut nodes = Vec::new();
            for (path, result) in ROLES.into_iter().zip(results) {
                nodes.push((path, multi_answer(result)?));
            }
            Ok(Answered::Nodes(nodes))
        });
    }

    /// Syncs with the leader and reads the whole snapshot. The caller must pass the reply in [`Answered::Locks`] to
    /// [`Reads::end_full_read`].
    pub(super) fn all(&mut self, reply: Option<oneshot::Sender<()>>) {
        self.synced_roles();
        self.node(Path::GtidBase);
        self.node(Path::Pause);
        self.node(Path::Maintenance);

        let agents = self.names(AGENTS);
        self.enqueue(async move { agents.await.map(Answered::Agents) });

        let locks = self.names(ELECTION);
        let tree = self.tree;
        self.enqueue(async move {
            let mut sequences = Vec::new();
            for name in locks.await? {
                let node = format!("{}/{name}", tree.directory(ELECTION));
                if let Some(Path::Lock(sequence)) = tree.path(&node) {
                    sequences.push(sequence);
                }
            }
            Ok(Answered::Locks(sequences, reply))
        });
    }

    /// Syncs with the leader and reads only [`ROLES`], which include `topology`.
    pub(super) fn topology(&mut self, reply: Option<oneshot::Sender<()>>) {
        self.synced_roles();
        self.end_full_read(reply);
    }

    fn synced_roles(&mut self) {
        let syncing = self.client.sync(self.tree.base());
        self.enqueue(async move { syncing.await.map(|()| Answered::Synced) });
        self.roles();
    }

    /// Lists the children of `directory`. A missing or forbidden directory counts as empty.
    fn names(&self, directory: &str) -> impl Future<Output = Result<Vec<String>, Error>> + Send + use<> {
        let request = self.client.get_children(&self.tree.directory(directory));
        async move {
            match request.await {
                Ok((names, _)) => Ok(names),
                // Clients in `zookeeper.auth.readers` cannot list locks and need not. An agent with a wrong password
                // is stopped by the unreadable `master` and `lease`.
                Err(Error::NoNode | Error::NoAuth) => Ok(Vec::new()),
                Err(error) => Err(error),
            }
        }
    }

    /// Reads `paths`, then answers `reply`.
    pub(super) fn paths(&mut self, paths: Vec<Path>, reply: oneshot::Sender<()>) {
        if self.roles_due.is_some() || paths.iter().any(|path| ROLES.contains(path)) {
            self.roles();
        }
        for path in paths.into_iter().filter(|path| !ROLES.contains(path)) {
            self.node(path);
        }

        let end = Answered::End {
            complete: false,
            reply: Some(reply),
        };
        self.enqueue(ready(Ok(end)));
    }

    /// Queues a marker behind all requests so far. The snapshot is complete once the marker is reached.
    pub(super) fn end_full_read(&mut self, reply: Option<oneshot::Sender<()>>) {
        self.changed_roles();
        self.enqueue(ready(Ok(Answered::End { complete: true, reply })));
    }

    /// Schedules a read of the node that `event` reports as changed. Returns false if the session has ended.
    pub(super) fn event(&mut self, event: &WatchedEvent) -> bool {
        if event.event_type == EventType::Session {
            return !event.session_state.is_terminated();
        }

        if let Some(path) = self.tree.path(&event.path) {
            if ROLES.contains(&path) {
                self.roles_due.get_or_insert_with(|| Instant::now() + ROLES_DELAY);
            } else if event.event_type == EventType::NodeDeleted && path != Path::GtidBase {
                self.changed_roles();
                // No read is needed. Queue the deletion, because an older response may still be pending.
                self.enqueue(ready(Ok(Answered::Nodes(vec![(path, Answer::Absent)]))));
            } else {
                self.node(path);
            }
        }
        true
    }

    /// Returns the next response. Waits forever if there is nothing to read. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Answered, CallError> {
        if let Some(due) = self.roles_due
            && !self.queue.is_empty()
            && let Ok(answered) = timeout_at(due, self.oldest()).await
        {
            return answered;
        }

        self.changed_roles();
        self.oldest().await
    }

    /// Returns the response to the oldest request. Waits forever if the queue is empty. Cancel safe.
    async fn oldest(&mut self) -> Result<Answered, CallError> {
        let Some(front) = self.gtid_base.as_mut().or(self.queue.front_mut()) else {
            return pending().await;
        };

        let answered = match timeout_at(front.deadline, &mut front.answer).await {
            Ok(answered) => answered.map_err(CallError::Zookeeper),
            Err(_) => Err(CallError::TimedOut(front.limit)),
        };
        if self.gtid_base.take().is_none() {
            self.queue.pop_front();
        }
        answered
    }
}

/// Like [`answer`], for one result of a multi-read.
pub fn multi_answer(result: MultiReadResult) -> Result<Answer, Error> {
    match result {
        MultiReadResult::Data { data, stat } => answer(Ok((data, stat))),
        MultiReadResult::Error { err } => answer(Err(err)),
        _ => Err(Error::UnexpectedError("no data in the read response".to_owned())),
    }
}

/// Separates a missing or forbidden node from a failed read.
pub fn answer(read: Result<(Vec<u8>, Stat), Error>) -> Result<Answer, Error> {
    match read {
        Ok((bytes, stat)) => Ok(Answer::Data(bytes, stat)),
        Err(Error::NoNode) => Ok(Answer::Absent),
        Err(Error::NoAuth) => Ok(Answer::Denied),
        Err(error) => Err(error),
    }
}
