//! A subcommand's short-lived ZooKeeper session.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::agent::cluster::coordination;
use crate::agent::copies;
use crate::config::Config;
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::store;
use crate::zookeeper::viewer::Viewer;
use crate::zookeeper::writer::{Outcome, Refusal, Writer};
use mysql_ha_core::context::Context;
use mysql_ha_core::findings;
use mysql_ha_core::model::action::{Op, Path, Purpose, Write};
use mysql_ha_core::model::format;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::platform::Platform;
use mysql_ha_core::model::records::{HistoryRecord, ServerRecord, Topology};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};
use mysql_ha_core::model::view::View;
use mysql_ha_core::readiness::{self, Ages};
use mysql_ha_core::report::status::Status;

/// How often a conditional write is tried. The agents write the same records, so it can conflict.
pub(super) const WRITE_ATTEMPTS: usize = 5;
/// How long [`open_briefly`] waits for ZooKeeper.
const BRIEF_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns how long a subcommand waits for ZooKeeper: long enough to try three servers.
pub(crate) fn connect_timeout(config: &Config) -> Duration {
    config.zookeeper.op_timeout * 3 + Duration::from_secs(2)
}

/// A connection to the cluster's ZooKeeper tree.
#[derive(Clone)]
pub(crate) struct Tree {
    pub viewer: Viewer,
    pub writer: Writer,
    view: watch::Receiver<Arc<ClusterSnapshot>>,
}

/// Connects and reads the whole tree.
///
/// # Errors
/// Exit code 3 if ZooKeeper is unreachable, and 5 if the cluster's agents are too old for this release.
pub(crate) async fn open(config: &Config) -> Result<Tree, SubcommandError> {
    let tree = open_as_is(config).await?;
    match format::why_unsupported(&tree.now(), &config.name) {
        Some(why) => Err(refused(why)),
        None => Ok(tree),
    }
}

/// Like [`open`], whatever the age of the agents. It is for a caller that only reports, or protects the local server.
pub(crate) async fn open_as_is(config: &Config) -> Result<Tree, SubcommandError> {
    let (viewer, writer) = coordination::open_tree(config, &coordination::connect(config, false));
    let mut view = viewer.view();

    let limit = connect_timeout(config);
    let first_read = view.wait_for(|snapshot| snapshot.complete);
    let is_complete = matches!(timeout(limit, first_read).await, Ok(Ok(_)));
    if is_complete {
        return Ok(Tree { viewer, writer, view });
    }

    let hosts: Vec<String> = config.zookeeper.hosts.iter().map(ToString::to_string).collect();
    let why = writer
        .why_down()
        .unwrap_or_else(|| "connected, but reading the cluster state timed out".into());
    let message = why.context(format!(
        "ZooKeeper cannot be reached at {} within {:.1} s",
        hosts.join(", "),
        limit.as_secs_f64()
    ));
    Err(SubcommandError::new(Exit::ZooKeeperUnreachable, message))
}

/// Like [`open_as_is`], for a caller that delays a shutdown, and therefore allows for only one failed ZooKeeper server.
pub(crate) async fn open_briefly(config: &Config) -> Result<Tree, Message> {
    let opened = timeout(BRIEF_CONNECT_TIMEOUT, open_as_is(config)).await;
    opened
        .map_err(|_| "timed out waiting for ZooKeeper")?
        .map_err(|error| error.message)
}

/// Returns the result of a subcommand whose write may or may not have been applied.
pub(crate) fn unanswered(why: impl Into<Message>, hint: &str) -> SubcommandError {
    let message = why
        .into()
        .map_text(|why| format!("outcome unknown: no response from ZooKeeper ({why})"))
        .with_hint(hint);
    SubcommandError::new(Exit::Unknown, message)
}

/// Converts the outcome of a write to a subcommand's result. With [`Exit::Unknown`], it may still have been applied.
pub(crate) fn stored(outcome: Outcome) -> Result<(), SubcommandError> {
    const HINT: &str = "check 'mysql-ha-agent status' and try again";

    match outcome {
        Outcome::Done { .. } => Ok(()),
        Outcome::Rejected { why, .. } => Err(refused(
            Message::new(format!("conflict with a concurrent request ({why})")).with_hint(HINT),
        )),
        Outcome::NotDone { why } => Err(SubcommandError::new(
            Exit::ZooKeeperUnreachable,
            why.context("cannot send the request").with_hint(HINT),
        )),
        Outcome::Unknown { why } => Err(unanswered(why, HINT)),
    }
}

/// Returns whether a result of [`stored`] says that ZooKeeper did not answer. The write may still have been applied.
pub(super) fn is_unanswered(result: &Result<(), SubcommandError>) -> bool {
    result.as_ref().is_err_and(|error| error.exit == Exit::Unknown)
}

/// Applies `change` to the topology, stores the result and returns it. If ZooKeeper rejects the write, it starts again
/// from the latest topology. An error from `change` is a refusal.
pub(crate) async fn update_topology(
    tree: &Tree,
    change: impl Fn(&Topology) -> Result<Topology, Message>,
) -> Result<Topology, SubcommandError> {
    let mut attempt = 1;
    loop {
        let snapshot = tree.now();
        let current = findings::topology(&snapshot).map_err(refused)?;
        let next = change(current).map_err(refused)?;

        let version = snapshot.topology.version().unwrap_or_default();
        let outcome = tree.write(Op::set_topology(next.clone(), version)).await;
        let _ = tree.viewer.refresh_all().await;

        let should_retry = matches!(outcome, Outcome::Rejected { .. }) && attempt < WRITE_ATTEMPTS;
        if !should_retry {
            stored(outcome)?;
            return Ok(next);
        }
        attempt += 1;
    }
}

impl Tree {
    /// Returns the latest snapshot that this session has read.
    pub(crate) fn now(&self) -> Arc<ClusterSnapshot> {
        self.view.borrow().clone()
    }

    /// Waits for a change, but at most one second, because ages grow without any change.
    pub(crate) async fn changed(&mut self) {
        let _ = timeout(Duration::from_secs(1), self.view.changed()).await;
        self.view.mark_unchanged();
    }

    /// Waits up to `limit` for `predicate` to return a value, and returns that. `None` means that the wait timed out.
    pub(crate) async fn wait<T>(
        &mut self,
        limit: Duration,
        mut predicate: impl FnMut(&ClusterSnapshot) -> Option<T>,
    ) -> Option<T> {
        let mut found = None;
        let search = self.view.wait_for(|snapshot| {
            found = predicate(snapshot);
            found.is_some()
        });
        let _ = timeout(limit, search).await;
        found
    }

    /// Waits up to `limit` for `condition`, and returns whether it holds.
    pub(crate) async fn until(&mut self, limit: Duration, condition: impl Fn(&ClusterSnapshot) -> bool) -> bool {
        self.wait(limit, |snapshot| condition(snapshot).then_some(()))
            .await
            .is_some()
    }

    /// Tests write access by deleting a lock that cannot exist. ZooKeeper checks the ACL first. Returns `None` if it
    /// does not answer.
    pub(crate) async fn denies_writes(&self) -> Option<bool> {
        match self.write(Op::Delete(Path::Lock(-1), 0)).await {
            Outcome::Rejected { why, .. } => Some(why == Refusal::NoAuth),
            Outcome::Done { .. } => Some(false),
            Outcome::Unknown { .. } | Outcome::NotDone { .. } => None,
        }
    }

    /// Commits a single operation.
    pub(crate) async fn write(&self, op: Op) -> Outcome {
        let write = Write {
            purpose: Purpose::Progress,
            ops: vec![op],
        };
        self.writer.commit(&write).await
    }
}

/// Returns this host's settings as the core sees them. `subcommand` stands in for the agent's instance id.
pub(crate) fn node_config(config: &Config, subcommand: &str) -> Result<NodeConfig, SubcommandError> {
    crate::agent::run::node_config(config, subcommand, false)
        .map_err(|error| SubcommandError::new(Exit::Usage, format!("cannot inspect this host: {error}")))
}

/// Fails on a copy of a member's host.
pub(crate) fn check_not_a_copy(config: &Config) -> Result<(), SubcommandError> {
    copies::check(config).map_err(refused)
}

/// Fails while `restore` controls the server of the member `name`.
pub(crate) fn check_not_restoring(snapshot: &ClusterSnapshot, name: &str) -> Result<(), SubcommandError> {
    match snapshot.restore_of(name) {
        Some(restore) if restore.phase.owns_server() => Err(refused(findings::restore(snapshot, name).context(name))),
        _ => Ok(()),
    }
}

/// Returns whether this member runs in a container.
pub(crate) fn is_in_container(config: &Config) -> bool {
    store::platform(config) == Platform::Container
}

/// Returns whether another host wrote `state_dir`.
pub(crate) fn has_copied_state(config: &Config) -> bool {
    copies::origin(config).is_some()
}

/// Fails if an agent with this host's name runs elsewhere. Shutting down a copy of a host must not move the role of
/// the original.
pub(crate) fn check_own_agent(config: &Config, snapshot: &ClusterSnapshot) -> Result<(), SubcommandError> {
    let node = node_config(config, "")?;
    let Some(agent) = snapshot.agents.get(&config.name) else {
        return Ok(());
    };

    let runs_here = agent.record.boot_id == node.boot_id && agent.record.home == node.home;
    if runs_here {
        return Ok(());
    }

    let why = format!(
        "the agent {} runs on another host, or with another state_dir",
        config.name
    );
    Err(refused(Message::new(why).with_hint("check that 'name' is unique")))
}

/// Returns what the agent on `name` reports about its server. `None` if the agent is absent or has no such report.
pub(super) fn reported_server<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a ServerRecord> {
    snapshot.agents.get(name)?.record.server.as_ref()
}

/// Returns the primary, or the standby leader. `None` if there is none, or the topology is unavailable.
pub(super) fn primary_name(snapshot: &ClusterSnapshot) -> Option<&str> {
    snapshot.topology.record()?.primary.as_deref()
}

/// Builds a view from ZooKeeper alone, so that subcommands can evaluate the core's rules.
pub(crate) fn view(node: &NodeConfig, snapshot: &ClusterSnapshot) -> View {
    View {
        config: node.clone(),
        snapshot: snapshot.clone(),
        server: Server::default(),
        lease: None,
        wall: clock::wall(),
    }
}

/// Returns the cluster's status. If ZooKeeper is unavailable, returns the last known status, marked as such.
pub(crate) async fn status(tree: &mut Tree, node: &NodeConfig) -> Status {
    let ages = clock::ages(node.renew_interval, node.op_timeout);
    let snapshot = tree.now();
    let newest = if snapshot.is_usable() {
        tree.writer.history(1).await.unwrap_or_default()
    } else {
        Vec::new()
    };

    // A misspelled `cluster` looks like a replica set that has not been adopted yet.
    let is_unknown_cluster =
        matches!(snapshot.topology, Node::Absent) && snapshot.agents.is_empty() && snapshot.is_usable();
    let misnamed = if is_unknown_cluster {
        tree.writer.misnamed().await
    } else {
        None
    };

    let mut status = status_of(node, &snapshot, newest.last(), &ages);
    if let Some(why) = misnamed {
        status.problems = vec![Message::new(why)];
    }
    status
}

/// Like [`status`], with what only this host knows: its container's report, until the agent has published that.
pub(crate) async fn status_on_host(config: &Config, tree: &mut Tree, node: &NodeConfig) -> Status {
    let status = status(tree, node).await;
    match store::lifecycle(config).read() {
        Some(lifecycle) => status.with_local_lifecycle(&tree.now(), &config.name, lifecycle),
        None => status,
    }
}

/// Computes the status of `node.cluster` from its records. `newest` is its last role change.
pub(crate) fn status_of(
    node: &NodeConfig,
    snapshot: &ClusterSnapshot,
    newest: Option<&HistoryRecord>,
    ages: &Ages,
) -> Status {
    let view = view(node, snapshot);
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };

    let cooldown = readiness::estimate_cooldown(&ctx, ages);
    Status::of(&ctx, ages, newest, cooldown)
}

/// Returns the current time and the threshold for judging the age of records.
pub(crate) fn ages(config: &Config) -> Ages {
    clock::ages(config.zookeeper.renew_interval, config.zookeeper.op_timeout)
}
