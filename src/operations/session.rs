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
use crate::zookeeper::viewer::Viewer;
use crate::zookeeper::writer::{Outcome, Refusal, Writer};
use mysql_ha_core::context::Context;
use mysql_ha_core::findings;
use mysql_ha_core::model::action::{Op, Path, Purpose, Write};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::{HistoryRecord, Topology};
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};
use mysql_ha_core::model::view::View;
use mysql_ha_core::readiness::{self, Ages};
use mysql_ha_core::report::status::Status;

/// Returns how long a subcommand waits for ZooKeeper: long enough to try three servers.
pub(crate) fn connect_timeout(config: &Config) -> Duration {
    config.zookeeper.op_timeout * 3 + Duration::from_secs(2)
}

/// A connection to the cluster's ZooKeeper tree.
pub(crate) struct Tree {
    pub viewer: Viewer,
    pub writer: Writer,
    view: watch::Receiver<Arc<ClusterSnapshot>>,
}

/// Connects and reads the whole tree.
///
/// # Errors
/// Exit code 3 and a message, if ZooKeeper is unreachable.
pub(crate) async fn open(config: &Config) -> Result<Tree, SubcommandError> {
    let (viewer, writer) = coordination::open_tree(config, &coordination::connect(config, false));
    let mut view = viewer.view();
    let limit = connect_timeout(config);
    let complete = timeout(limit, view.wait_for(|snapshot| snapshot.complete))
        .await
        .is_ok_and(|result| result.is_ok());
    if !complete {
        let hosts: Vec<String> = config.zookeeper.hosts.iter().map(ToString::to_string).collect();
        let why = writer
            .why_down()
            .unwrap_or_else(|| "connected, but reading the cluster state timed out".into());
        let message = why.context(format!(
            "ZooKeeper cannot be reached at {} within {:.1} s",
            hosts.join(", "),
            limit.as_secs_f64()
        ));
        return Err(SubcommandError::new(Exit::ZooKeeperUnreachable, message));
    }
    Ok(Tree { viewer, writer, view })
}

/// Like [`open`], for a caller that delays a shutdown, and therefore allows for only one failed ZooKeeper server.
pub(crate) async fn open_briefly(config: &Config) -> Result<Tree, Message> {
    let opened = timeout(Duration::from_secs(2), open(config)).await;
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

/// Converts the outcome of an operator's request. With [`Exit::Unknown`], it may still have been stored.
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

/// How often a change of `topology` is tried. The agents write it too.
const ATTEMPTS: usize = 5;

/// Replaces `topology` with what `change` makes of it, and returns that.
pub(crate) async fn update_topology(
    tree: &Tree,
    change: impl Fn(&Topology) -> Result<Topology, Message>,
) -> Result<Topology, SubcommandError> {
    let mut attempt = 1;
    loop {
        let snapshot = tree.now();
        let next = change(findings::topology(&snapshot).map_err(refused)?).map_err(refused)?;
        let outcome = tree
            .write(Op::set_topology(
                next.clone(),
                snapshot.topology.version().unwrap_or_default(),
            ))
            .await;
        let _ = tree.viewer.refresh_all().await;
        if attempt == ATTEMPTS || !matches!(outcome, Outcome::Rejected { .. }) {
            return stored(outcome).map(|()| next);
        }
        attempt += 1;
    }
}

impl Tree {
    pub(crate) fn now(&self) -> Arc<ClusterSnapshot> {
        self.view.borrow().clone()
    }

    /// Waits for a change, but at most one second, because ages grow without any change.
    pub(crate) async fn changed(&mut self) {
        let _ = timeout(Duration::from_secs(1), self.view.changed()).await;
        self.view.mark_unchanged();
    }

    /// Waits up to `limit` for `predicate` to return a value.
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
        self.writer
            .commit(&Write {
                purpose: Purpose::Progress,
                ops: vec![op],
            })
            .await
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
        Some(restore) if restore.phase.owns_server() => {
            Err(refused(findings::restore(name, Some(restore)).context(name)))
        }
        _ => Ok(()),
    }
}

/// Returns whether another host wrote `state_dir`.
pub(crate) fn has_copied_state(config: &Config) -> bool {
    copies::origin(config).is_some()
}

/// Fails unless this host is the member that it names. The shutdown of a copy must not move its origin's role.
pub(crate) fn check_own_agent(config: &Config, snapshot: &ClusterSnapshot) -> Result<(), SubcommandError> {
    let node = node_config(config, "")?;
    match snapshot.agents.get(&config.name).map(|agent| &agent.record) {
        Some(agent) if agent.boot_id != node.boot_id || agent.home != node.home => Err(refused(
            Message::new(format!(
                "the agent {} runs on another host, or with another state_dir",
                config.name
            ))
            .with_hint("check that 'name' is unique"),
        )),
        _ => Ok(()),
    }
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
    let (ages, snapshot) = (clock::ages(node.renew_interval, node.op_timeout), tree.now());
    let newest = if snapshot.is_usable() {
        tree.writer.history(1).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    // A misspelled `cluster` looks like a replica set that has not been adopted yet.
    let unknown = matches!(snapshot.topology, Node::Absent) && snapshot.agents.is_empty() && snapshot.is_usable();
    let misnamed = if unknown { tree.writer.misnamed().await } else { None };
    let mut status = status_of(node, &snapshot, newest.last(), &ages);
    if let Some(why) = misnamed {
        status.problems = vec![Message::new(why)];
    }
    status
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
    Status::of(&ctx, ages, newest, readiness::estimate_cooldown(&ctx, ages, newest))
}

/// Returns the current time and the threshold for judging the age of records.
pub(crate) fn ages(config: &Config) -> Ages {
    clock::ages(config.zookeeper.renew_interval, config.zookeeper.op_timeout)
}
