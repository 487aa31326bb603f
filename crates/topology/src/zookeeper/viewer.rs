//! Maintains and publishes the ZooKeeper snapshot.
//!
//! Each new connection reads everything, because events may have been lost (ZOOKEEPER-4698). After that, a recursive
//! watch triggers a read of each changed node. A connection answers reads in order, so a single FIFO queue ensures that
//! older data never overwrites newer data.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Clock;
use super::published::{Answer, apply_published};
use super::reads::{Answered, ReadLimit, Reads};
use super::session::{CallError, Limit, LiveSession, SessionHandle, State};
use super::tree::{ELECTION, Tree};
use crate::model::path::Path;
use crate::model::snapshot::ClusterSnapshot;
use crate::model::time::Moment;

/// Applies the result of reading one node to the snapshot.
pub type Update = fn(&mut ClusterSnapshot, &Tree, &Path, &Answer, Moment);

/// A cheaply cloned handle to the snapshot. Updates stop when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Viewer {
    view: watch::Receiver<Arc<ClusterSnapshot>>,
    commands: mpsc::UnboundedSender<Command>,
}

/// How much of the tree is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    /// Everything that decisions need.
    All,
    /// Like `All`, but ignores changes of the nodes that `zookeeper.auth.readers` cannot read.
    Published,
    /// Only `topology`. A change also rereads the nodes that share its request.
    Topology,
}

/// A refresh failed because the connection is down. A reconnect reloads everything ([`ClusterSnapshot::complete`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot read from ZooKeeper; the cluster state is stale until the connection is restored")]
pub struct NotRead;

#[derive(Debug)]
struct Command {
    /// `None` reads everything.
    paths: Option<Vec<Path>>,
    reply: oneshot::Sender<()>,
}

impl Viewer {
    /// Watches all of `tree` on the current tokio runtime. `update` interprets the nodes.
    pub fn of_all(session_handle: &SessionHandle, tree: Tree, clock: Clock, update: Update) -> Viewer {
        Self::spawn(session_handle, tree, clock, Extent::All, update)
    }

    /// Watches only `topology`, so that thousands of clients cause no reads between its changes. The other nodes stay
    /// empty.
    pub fn of_topology(session_handle: &SessionHandle, tree: Tree, clock: Clock) -> Viewer {
        Self::spawn(session_handle, tree, clock, Extent::Topology, apply_published)
    }

    /// Watches `topology`, `gtid_base` and `agents`. The other nodes stay empty.
    pub fn of_published(session_handle: &SessionHandle, tree: Tree, clock: Clock) -> Viewer {
        Self::spawn(session_handle, tree, clock, Extent::Published, apply_published)
    }

    /// Starts the task that maintains the snapshot.
    fn spawn(session_handle: &SessionHandle, tree: Tree, clock: Clock, extent: Extent, update: Update) -> Viewer {
        let (publish, view) = watch::channel(Arc::default());
        let (sender, commands) = mpsc::unbounded_channel();
        let op_timeout = session_handle.options().op_timeout;

        let task = Task {
            session_state: session_handle.changes(),
            tree,
            extent,
            update,
            clock,
            op_timeout,
            limit: ReadLimit::new(Limit::OpTimeout(op_timeout)),
            snapshot: ClusterSnapshot::default(),
            publish,
            commands,
        };
        tokio::spawn(task.run());

        Viewer { view, commands: sender }
    }

    /// Subscribes to the snapshot.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterSnapshot>> {
        self.view.clone()
    }

    /// Rereads `paths` and waits until the snapshot is updated. It then includes our confirmed writes to those paths.
    pub async fn refresh(&self, paths: Vec<Path>) -> Result<(), NotRead> {
        self.request(Some(paths)).await
    }

    /// Syncs with the leader and rereads everything. Use it after a write whose response was lost.
    pub async fn refresh_all(&self) -> Result<(), NotRead> {
        self.request(None).await
    }

    async fn request(&self, paths: Option<Vec<Path>>) -> Result<(), NotRead> {
        let (reply, done) = oneshot::channel();
        self.commands.send(Command { paths, reply }).map_err(|_| NotRead)?;
        // No timeout is needed: each read has one, and any failure drops the sender.
        done.await.map_err(|_| NotRead)
    }
}

/// The task behind a [`Viewer`].
struct Task {
    session_state: watch::Receiver<State>,
    tree: Tree,
    extent: Extent,
    update: Update,
    clock: Clock,
    op_timeout: Duration,
    /// Starts afresh on each connection.
    limit: ReadLimit,
    snapshot: ClusterSnapshot,
    publish: watch::Sender<Arc<ClusterSnapshot>>,
    commands: mpsc::UnboundedReceiver<Command>,
}

/// Why the task has stopped watching or waiting.
enum WatchEnd {
    /// The connection was lost or replaced.
    SessionChanged,
    /// A call failed on a live connection.
    Failed(String),
    /// All handles were dropped.
    Closed,
}

impl WatchEnd {
    /// Interprets the result of waiting for the session's state. That fails once the session's task has ended.
    fn of_session_change(changed: Result<(), watch::error::RecvError>) -> Self {
        match changed {
            Ok(()) => Self::SessionChanged,
            Err(_) => Self::Closed,
        }
    }
}

impl Task {
    /// Watches the tree on one connection after another, until all handles are dropped.
    async fn run(mut self) {
        loop {
            let state = self.session_state.borrow_and_update().clone();
            if let State::Up(live) = &state
                && self.snapshot.session != state.session()
            {
                self.limit = ReadLimit::new(live.connection_timeout);
            }
            self.snapshot.session = state.session();
            self.mark_incomplete();

            let mut end = match state {
                State::Up(live) => self.watch_tree(&live).await,
                State::Down { .. } => self.wait(None).await,
            };

            if let WatchEnd::Failed(why) = end {
                warn!(
                    event = "reads_anew",
                    why, "cannot read from ZooKeeper; reloading the cluster state"
                );
                self.mark_incomplete();
                let retry_delay = self.op_timeout / 4;
                end = self.wait(Some(retry_delay)).await;
            }

            if matches!(end, WatchEnd::Closed) {
                return;
            }
        }
    }

    /// Marks the snapshot as stale. Keeps the last known records and their `first_seen` times.
    fn mark_incomplete(&mut self) {
        self.snapshot.complete = false;
        self.publish();
    }

    fn publish(&self) {
        self.publish.send_replace(Arc::new(self.snapshot.clone()));
    }

    /// Waits up to `limit` for the connection state to change. Refresh requests fail meanwhile.
    async fn wait(&mut self, limit: Option<Duration>) -> WatchEnd {
        let pause = async {
            match limit {
                Some(limit) => sleep(limit).await,
                None => std::future::pending().await,
            }
        };
        tokio::pin!(pause);

        loop {
            tokio::select! {
                changed = self.session_state.changed() => return WatchEnd::of_session_change(changed),
                () = &mut pause => return WatchEnd::SessionChanged,
                command = self.commands.recv() => if command.is_none() { return WatchEnd::Closed },
            }
        }
    }

    /// Reads everything and then tracks changes, for the lifetime of one connection.
    async fn watch_tree(&mut self, live: &LiveSession) -> WatchEnd {
        let tree = self.tree.clone();

        // Send the watch request before the first read, so that no change is missed.
        let node = match self.extent {
            Extent::All | Extent::Published => tree.base().to_owned(),
            Extent::Topology => tree.node(&Path::Topology),
        };
        let watching = live.watch(&node);
        let mut reads = Reads::new(&live.client, &tree, self.limit);
        self.read_all(&mut reads, None);

        // The pending watch keeps the old client from being stopped, so do not wait for it after a disconnect.
        let watched = tokio::select! {
            watched = timeout(self.limit.current().length(), watching) => watched,
            changed = self.session_state.changed() => return WatchEnd::of_session_change(changed),
        };
        let mut events = match watched {
            Ok(Ok(events)) => events,
            Ok(Err(error)) => return WatchEnd::Failed(format!("watching {node}: {error}")),
            Err(_) => {
                self.handle_late_load(live);
                return WatchEnd::Failed(format!("watching {node}: timed out"));
            }
        };

        loop {
            // Handle events first. A write's events arrive before its response, so its deletions are queued ahead of
            // the refresh that follows it.
            tokio::select! {
                biased;
                changed = self.session_state.changed() => return WatchEnd::of_session_change(changed),
                event = events.changed() => {
                    if self.ignores(&event.path) {
                        continue;
                    }
                    let session_is_alive = reads.event(&event);
                    if !session_is_alive {
                        // The watcher must not be polled again.
                        return self.wait(None).await;
                    }
                }
                response = reads.next() => match response {
                    Ok(response) => self.apply(&mut reads, response),
                    Err(error) => {
                        // A late update only causes a reload. The server is left if a full load is late.
                        if matches!(error, CallError::TimedOut(_)) && !self.snapshot.complete {
                            self.handle_late_load(live);
                        }
                        return WatchEnd::Failed(error.to_string());
                    }
                },
                command = self.commands.recv() => match command {
                    Some(Command { paths: Some(paths), reply }) => reads.paths(paths, reply),
                    Some(Command { paths: None, reply }) => self.read_all(&mut reads, Some(reply)),
                    None => return WatchEnd::Closed,
                },
            }
        }
    }

    /// Asks for another server. If there is no better one, the next load gets twice as long.
    fn handle_late_load(&mut self, live: &LiveSession) {
        live.report_unresponsive();
        self.limit.extend(live.granted);
    }

    /// Returns whether a change of `node` is ignored, because this viewer watches only the published nodes.
    fn ignores(&self, node: &str) -> bool {
        if self.extent != Extent::Published {
            return false;
        }

        match self.tree.path(node) {
            None | Some(Path::Topology | Path::GtidBase | Path::Agent(_)) => false,
            Some(_) => true,
        }
    }

    fn read_all(&self, reads: &mut Reads<'_>, reply: Option<oneshot::Sender<()>>) {
        match self.extent {
            Extent::All | Extent::Published => reads.all(reply),
            Extent::Topology => reads.topology(reply),
        }
    }

    /// Applies a response to the snapshot. For a directory listing, it queues a read of each child.
    fn apply(&mut self, reads: &mut Reads<'_>, response: Answered) {
        match response {
            Answered::Nodes(nodes) => {
                for (path, answer) in nodes {
                    (self.update)(&mut self.snapshot, &self.tree, &path, &answer, (self.clock)());

                    // The repair of an ACL fires no watch, and the base may not be written again for years.
                    if matches!(path, Path::Agent(_)) && self.snapshot.gtid_base.is_unreadable() {
                        reads.node(Path::GtidBase);
                    }
                }

                // Do not publish a partly loaded snapshot, or wake the subscribers for a read that found nothing new.
                let has_changed = **self.publish.borrow() != self.snapshot;
                if self.snapshot.complete && has_changed {
                    self.publish();
                }
            }
            Answered::Agents(names) => {
                self.snapshot.agents.retain(|name, _| names.contains(name));
                self.snapshot.unreadable_agents.retain(|name, _| names.contains(name));

                for name in names {
                    reads.node(Path::Agent(name));
                }
            }
            Answered::Locks(sequences, reply) => {
                self.snapshot.locks.retain(|sequence, _| sequences.contains(sequence));
                // The damaged locks that still exist are read again.
                self.snapshot.damaged.retain(|path, _| !path.starts_with(ELECTION));

                for sequence in sequences {
                    reads.node(Path::Lock(sequence));
                }
                reads.end_full_read(reply);
            }
            Answered::End { complete, reply } => {
                self.snapshot.complete |= complete;
                self.publish();
                if let Some(reply) = reply {
                    // The caller may have been cancelled.
                    let _ = reply.send(());
                }
            }
            Answered::Synced => {}
        }
    }
}
