//! `rejoin`: attaches the local server as a replica, with `--clone` after replacing its data.
//!
//! The subcommand writes a request and shows progress. The local agent does the work ([`crate::agent::effects::rejoin`]), so a
//! clone continues after Ctrl-C.

use std::time::Duration;

use tokio::time::Instant;

use super::Reporter;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::clone_checks;
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::store::{self, StoreError};
use mysql_ha_core::context::Context;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::{Mode, RejoinProgress};
use mysql_ha_core::model::rejoin::RejoinRequest;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::gate::Cleared;
use mysql_ha_core::recovery::preconditions::{PendingClone, clone_plan, cluster_blocker, donor, rejoin_blocker};

/// How long the agent may take to report that it has seen the request.
const ACK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the rejoin may take to start. The server first leaves the sync set or applies its relay log.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the agent may stop reporting before the subcommand gives up.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

fn empty_after_clone() -> Message {
    Message::new("a failed clone left this server without data").with_hint(
        "run 'mysql-ha-agent rejoin --clone', or restore a full backup and run 'mysql-ha-agent rejoin \
             --data-complete'",
    )
}

fn incomplete_after_clone() -> Message {
    Message::new("this server's data may be incomplete after a failed clone").with_hint(
        "run 'mysql-ha-agent rejoin --clone', or 'mysql-ha-agent rejoin --data-complete' if you have \
             since restored a full backup",
    )
}

/// The options of `rejoin`, which `docs/reference/cli.md` describes.
pub(crate) struct Options {
    pub clone: bool,
    pub allow_data_loss: bool,
    pub data_complete: bool,
    pub from: Option<String>,
}

/// Requests a rejoin and waits for it.
pub(crate) async fn rejoin(
    config: &Config,
    args: &Options,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    let host_error =
        |error: std::io::Error| SubcommandError::new(Exit::Usage, format!("cannot inspect this host: {error}"));
    let node = session::node_config(config, "rejoin")?;
    let snapshot = tree.now();
    session::check_not_restoring(&snapshot, &config.name)?;
    // A corrupt state file also means an unfinished clone. After an I/O error, writing the request fails anyway.
    let clone_unfinished = !matches!(
        store::clone_state(&config.state_dir).try_read(),
        Ok(None) | Err(StoreError::Io { .. })
    );
    let epoch = check_allowed(&node, &snapshot, args, clone_unfinished).map_err(refused)?;
    if args.clone {
        let cleared = check_clone(config, &node, &snapshot, args).await.map_err(refused)?;
        cleared.accepted_losses().inspect(|losses| reporter.note(losses));
    }

    let request = RejoinRequest {
        operation: clock::new_instance().map_err(host_error)?,
        clone: args.clone,
        allow_data_loss: args.allow_data_loss,
        data_complete: args.data_complete,
        from: args.from.clone(),
        epoch: Some(epoch),
    };
    store::rejoin_request(&config.state_dir)
        .write(&request)
        .map_err(|error| SubcommandError::new(Exit::No, error))?;
    let result = wait_for_rejoin(config, &mut tree, &request, reporter).await?;

    // The next command may be `verify`, which compares only recorded servers.
    tree.until(ACK_TIMEOUT, |snapshot| {
        !args.clone || is_recorded(snapshot, &config.name)
    })
    .await;
    Ok(result)
}

/// Returns whether `topology` has the `server_uuid` that the member's agent reports.
fn is_recorded(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let member = snapshot
        .topology
        .record()
        .and_then(|topology| topology.members.get(name));
    let server = snapshot.agents.get(name).and_then(|agent| agent.record.server.as_ref());
    member
        .zip(server)
        .is_some_and(|(member, server)| member.server_uuid == server.server_uuid)
}

/// Returns the epoch for the request, or why it is refused. With `clone_unfinished`, the data cannot be trusted.
fn check_allowed(
    node: &NodeConfig,
    snapshot: &ClusterSnapshot,
    args: &Options,
    clone_unfinished: bool,
) -> Result<u64, Message> {
    let topology = snapshot.topology.record().ok_or(
        Message::new("the topology is missing or unreadable")
            .with_hint("for a new cluster, run 'mysql-ha-agent bootstrap' on the intended primary"),
    )?;
    let agent = findings::agent(snapshot, &node.name)?;
    if agent.home != node.home {
        return Err(
            Message::new("the running agent with this name uses a different state_dir")
                .with_hint("check that 'name' is unique and that this is the agent's configuration file"),
        );
    }
    if agent.mode == Mode::Observe {
        return Err("the agent makes no changes while failover.mode is observe".into());
    }
    if agent
        .rejoin
        .as_ref()
        .is_some_and(|rejoin| rejoin.progress == RejoinProgress::Copying)
    {
        return Err(agent.detail.clone().context("a clone is already in progress"));
    }
    let server = agent
        .server
        .as_ref()
        .ok_or_else(|| agent.detail.clone().context("the agent has not connected to MySQL yet"))?;
    if server.writable {
        if topology.primary.as_ref() == Some(&node.name) {
            return Err(Message::new("this server is the primary").with_hint("run 'mysql-ha-agent promote' first"));
        }
        return Err(
            Message::new("this server is writable but is not the primary").with_hint("SET GLOBAL super_read_only=ON")
        );
    }
    let view = session::view(node, snapshot);
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };
    let pending = PendingClone {
        operation: "asked",
        from: args.from.as_deref(),
        manual: true,
    };
    let blocker = if args.clone { cluster_blocker } else { rejoin_blocker };
    if let Some(why) = blocker(&ctx, &pending) {
        return Err(why);
    }
    match args.clone {
        true => Ok(topology.epoch),
        false if clone_unfinished && server.executed.is_empty() => Err(empty_after_clone()),
        false if clone_unfinished && !args.data_complete => Err(incomplete_after_clone()),
        // Errant GTIDs found before the clone refer to data that is gone.
        false if clone_unfinished || server.errant.is_empty() => Ok(topology.epoch),
        false => Err(Message::new(format!(
            "this server has {} errant transaction{} missing on {} ({})",
            server.errant.count(),
            if server.errant.count() == 1 { "" } else { "s" },
            topology.primary.as_deref().unwrap_or("the primary"),
            server.errant
        ))
        .with_hint("run 'mysql-ha-agent rejoin --clone', which discards all data on this server")),
    }
}

/// Asks the gate now, so that a refusal does not cost the server its place in the sync set.
async fn check_clone(
    config: &Config,
    node: &NodeConfig,
    snapshot: &ClusterSnapshot,
    args: &Options,
) -> Result<Cleared, Message> {
    let view = session::view(node, snapshot);
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };
    let donor = donor(&ctx, args.from.as_deref(), None)?;

    let dropped = findings::agent(snapshot, &node.name)?
        .rejoin
        .as_ref()
        .is_some_and(|rejoin| rejoin.dropped);
    let mut plan = clone_plan(&ctx, &donor, dropped);
    plan.allow_data_loss |= args.allow_data_loss;

    let recipient = own_target(config);
    let donor = recipient.at(&donor.address)?;
    clone_checks::check(&plan, &recipient, &donor, &config.heartbeat.schema)
        .await
        .map_err(Message::from)
}

/// Shows progress until the rejoin ends.
pub(crate) async fn wait_for_rejoin(
    config: &Config,
    tree: &mut Tree,
    request: &RejoinRequest,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut start = StartWatch::default();
    let (started, mut deadline) = (Instant::now(), Instant::now() + ACK_TIMEOUT);
    let result = loop {
        let snapshot = tree.now();
        let agent = snapshot.agents.get(&config.name).filter(|_| snapshot.complete);
        let record = agent.and_then(|agent| agent.record.rejoin.as_ref());
        if let Some(record) = record.filter(|record| record.operation == request.operation) {
            match record.progress {
                RejoinProgress::Done => break Ok(format!("{}: {}\n", config.name, record.detail)),
                RejoinProgress::Failed => {
                    break Err(SubcommandError::new(
                        Exit::No,
                        record.detail.clone().context(&config.name),
                    ));
                }
                _ => reporter.rejoin(Some(record)),
            }
            if start.timed_out(record.progress, started.elapsed()) {
                break Err(withdraw(config, request, &record.detail));
            }
            deadline = Instant::now() + SILENCE_TIMEOUT;
        } else if Instant::now() > deadline {
            let message = Message::new(
                "outcome unknown: the agent is not reporting progress\n\
             the request is saved in state_dir (rejoin.json) and resumes when the agent is back",
            )
            .with_hint("check 'mysql-ha-agent status' and 'journalctl -u mysql-ha-agent'");
            break Err(SubcommandError::new(Exit::Unknown, message));
        }
        tree.changed().await;
    };
    reporter.rejoin(None);
    result
}

/// Withdraws a request that has not started, so that it cannot drop data later.
fn withdraw(config: &Config, request: &RejoinRequest, detail: &Message) -> SubcommandError {
    let outcome = match store::rejoin_request(&config.state_dir).remove() {
        Ok(_) => Message::new("was withdrawn"),
        Err(error) => error.message().map_text(|why| format!("cannot be withdrawn ({why})")),
    };
    let operation = &request.operation;
    let seconds = START_TIMEOUT.as_secs();

    let mut message = detail.clone().context(format!(
        "rejoin request {operation} did not start within {seconds} s and {}",
        outcome.text()
    ));
    for hint in outcome.hints() {
        message = message.with_hint(hint);
    }
    SubcommandError::new(Exit::No, message)
}

/// Notices a rejoin that does not start.
#[derive(Default)]
struct StartWatch {
    clone_started: bool,
}

impl StartWatch {
    /// Returns whether the rejoin failed to start in time. After a clone the state is `Asked` again until replication
    /// starts, and the agent enforces its own timeout for that.
    fn timed_out(&mut self, progress: RejoinProgress, waited: Duration) -> bool {
        self.clone_started |= progress == RejoinProgress::Copying;
        progress == RejoinProgress::Asked && !self.clone_started && waited > START_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unstarted_rejoin_times_out() {
        let mut watch = StartWatch::default();
        let over = START_TIMEOUT + Duration::from_secs(1);
        assert!(!watch.timed_out(RejoinProgress::Asked, START_TIMEOUT));
        assert!(watch.timed_out(RejoinProgress::Asked, over));
        assert!(!watch.timed_out(RejoinProgress::Copying, over));
        assert!(!watch.timed_out(RejoinProgress::Asked, over), "the clone is complete");
    }
}
