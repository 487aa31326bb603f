//! `rejoin`: attaches the local server as a replica, with `--clone` after replacing its data.
//!
//! The subcommand writes a request and shows progress. The local agent does the work
//! ([`crate::agent::effects::rejoin`]), so a clone continues after Ctrl-C.

use std::time::Duration;

use tokio::time::Instant;

use super::Reporter;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::clone_checks::{self, GateError};
use crate::mysql::connection::error::MysqlError;
use crate::operations::session::{self, Tree};
use crate::operations::wait::{GaveUp, Wait};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::store::{self, StoreError};
use mysql_ha_core::context::Context;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::platform::Remedy;
use mysql_ha_core::model::records::{AgentRecord, Mode, RejoinProgress, RejoinRecord, ServerRecord, Topology};
use mysql_ha_core::model::rejoin::RejoinRequest;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::gate::Cleared;
use mysql_ha_core::recovery::preconditions::{PendingClone, clone_plan, cluster_blocker, donor, rejoin_blocker};
use mysql_ha_core::report::status;

/// How long the agent may take to report that it has seen the request.
const ACK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the rejoin may take to start. The server first leaves the sync set or applies its relay log.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the agent may stop reporting before the subcommand gives up.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the applier is watched, unless it catches up sooner.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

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
#[derive(Default)]
pub(crate) struct Options {
    pub clone: bool,
    pub allow_data_loss: bool,
    pub data_complete: bool,
    pub from: Option<String>,
}

/// Runs the subcommand: like [`rejoin`], and then makes sure that the applier gets on.
pub(crate) async fn rejoin_and_apply(
    config: &Config,
    args: &Options,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let result = rejoin(config, args, reporter).await?;

    let name = &config.name;
    let mut tree = session::open(config)
        .await
        .map_err(|error| GaveUp::OutOfTouch.error(error.message))?;
    let watermark = tree.now().lease.record().map(|lease| lease.watermark.clone());
    let received = session::reported_server(&tree.now(), name).map(ServerRecord::received);
    let target = watermark.unwrap_or_default().union(&received.unwrap_or_default());

    let mut wait = Wait::new(APPLY_TIMEOUT);
    loop {
        let snapshot = tree.now();
        let server = session::reported_server(&snapshot, name);
        let source = server.and_then(|server| server.source.as_ref());
        let is_applying = source.is_some_and(|source| source.sql_running && !source.applier_failed);
        if is_applying && server.is_some_and(|server| server.executed.contains(&target)) {
            return Ok(result);
        }

        let detail = findings::agent(&snapshot, name).map_or_else(|absent| absent, |agent| agent.detail.clone());
        match wait.next_change(&mut tree, &detail, reporter).await {
            Ok(()) => {}
            Err(GaveUp::TimedOut) if is_applying => return Ok(format!("{result}{name} has not caught up yet\n")),
            Err(gave_up) => return Err(gave_up.error(detail.context(format!("{name} does not replicate")))),
        }
    }
}

/// Requests a rejoin and waits for it.
pub(crate) async fn rejoin(
    config: &Config,
    args: &Options,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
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
        if let Some(losses) = cleared.accepted_losses() {
            reporter.note(&losses);
        }
    }

    let operation = clock::new_instance()
        .map_err(|error| SubcommandError::new(Exit::Usage, format!("cannot inspect this host: {error}")))?;
    let request = RejoinRequest {
        operation,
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
    if args.clone {
        tree.until(ACK_TIMEOUT, |snapshot| is_recorded(snapshot, &config.name))
            .await;
    }
    Ok(result)
}

/// Returns whether `topology` has the `server_uuid` that the member's agent reports.
fn is_recorded(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let Some(server) = session::reported_server(snapshot, name) else {
        return false;
    };

    let member = snapshot
        .topology
        .record()
        .and_then(|topology| topology.members.get(name));
    member.is_some_and(|member| member.server_uuid == server.server_uuid)
}

/// Returns the epoch for the request, or why it is refused. With `clone_unfinished`, the data cannot be trusted.
fn check_allowed(
    node: &NodeConfig,
    snapshot: &ClusterSnapshot,
    args: &Options,
    clone_unfinished: bool,
) -> Result<u64, Message> {
    let Some(topology) = snapshot.topology.record() else {
        let hint = "for a new cluster, run 'mysql-ha-agent bootstrap' on the intended primary";
        return Err(Message::new("the topology is missing or unreadable").with_hint(hint));
    };

    let agent = findings::agent(snapshot, &node.name)?;
    check_agent_is_ready(node, agent)?;

    let Some(server) = &agent.server else {
        return Err(agent.detail.clone().context("the agent has not connected to MySQL yet"));
    };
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
    let blocker = if args.clone {
        cluster_blocker(&ctx, &pending)
    } else {
        rejoin_blocker(&ctx, &pending)
    };
    if let Some(why) = blocker {
        return Err(why);
    }

    if !args.clone {
        check_data_can_be_kept(topology, server, args, clone_unfinished)?;
    }
    Ok(topology.epoch)
}

/// Fails unless `agent` reads this host's `state_dir`, and is free to act on a request there.
fn check_agent_is_ready(node: &NodeConfig, agent: &AgentRecord) -> Result<(), Message> {
    if agent.home != node.home {
        let hint = "check that 'name' is unique and that this is the agent's configuration file";
        return Err(Message::new("the running agent with this name uses a different state_dir").with_hint(hint));
    }
    if agent.mode == Mode::Observe {
        return Err("the agent makes no changes while failover.mode is observe".into());
    }
    if is_cloning(agent) {
        return Err(agent.detail.clone().context("a clone is already in progress"));
    }
    Ok(())
}

/// Returns whether the agent reports that its server is receiving a clone.
pub(super) fn is_cloning(agent: &AgentRecord) -> bool {
    let rejoin = agent.rejoin.as_ref();
    rejoin.is_some_and(|rejoin| rejoin.progress == RejoinProgress::Copying)
}

/// Fails if the server's data may be incomplete after a failed clone, or has errant transactions.
fn check_data_can_be_kept(
    topology: &Topology,
    server: &ServerRecord,
    args: &Options,
    clone_unfinished: bool,
) -> Result<(), Message> {
    if clone_unfinished {
        if server.executed.is_empty() {
            return Err(empty_after_clone());
        }
        if !args.data_complete {
            return Err(incomplete_after_clone());
        }
        // Errant GTIDs found before the clone refer to data that is gone.
        return Ok(());
    }

    let errant = &server.errant;
    if errant.is_empty() {
        return Ok(());
    }

    let count = errant.count();
    let plural = if count == 1 { "" } else { "s" };
    let primary = topology.primary.as_deref().unwrap_or("the primary");
    let why = format!("this server has {count} errant transaction{plural} missing on {primary} ({errant})");
    Err(Message::new(why).with_hint("run 'mysql-ha-agent rejoin --clone', which discards all data on this server"))
}

/// Runs the safety checks of a clone before the agent does, so that a refusal does not cost the server its place in
/// the sync set.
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

    let agent = findings::agent(snapshot, &node.name)?;
    let is_data_gone = agent.rejoin.as_ref().is_some_and(|rejoin| rejoin.dropped);
    let mut plan = clone_plan(&ctx, &donor, is_data_gone);
    plan.allow_data_loss |= args.allow_data_loss;

    let recipient = own_target(config);
    let donor = recipient.at(&donor.address)?;

    match clone_checks::check(&plan, &recipient, &donor, &config.heartbeat.schema).await {
        Err(GateError::Mysql(MysqlError::AccessDenied { .. })) if agent.login_denied => {
            Err(Message::new("this server denies the agent's login")
                .with_hint("to repair the account, run 'mysql-ha-agent init'")
                .with_hint("if the data directory is new, run 'mysql-ha-agent init --join FILE --clone'"))
        }
        result => result.map_err(Message::from),
    }
}

/// Shows progress until the rejoin ends, and describes the result.
pub(crate) async fn wait_for_rejoin(
    config: &Config,
    tree: &mut Tree,
    request: &RejoinRequest,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut start_watch = StartWatch::default();
    let mut started = Instant::now();
    let mut report_deadline = Instant::now() + ACK_TIMEOUT;

    let result = loop {
        let snapshot = tree.now();
        if let Some(record) = reported_progress(&snapshot, &config.name, request) {
            match record.progress {
                RejoinProgress::Done => break Ok(describe_success(&snapshot, &config.name, record)),
                RejoinProgress::Failed => {
                    let why = record.detail.clone().context(&config.name);
                    break Err(SubcommandError::new(Exit::No, why));
                }
                _ => reporter.rejoin(Some(record)),
            }

            // The comparison before a clone takes as long as reading the data.
            if let Some(comparison) = &snapshot.agents[&config.name].record.comparison {
                reporter.progress(&format!("comparing data {}", comparison.detail));
                started = Instant::now();
            }
            if start_watch.timed_out(record.progress, started.elapsed()) {
                break Err(withdraw(config, request, &record.detail));
            }
            report_deadline = Instant::now() + SILENCE_TIMEOUT;
        } else if Instant::now() > report_deadline {
            let why = "outcome unknown: the agent is not reporting progress\n\
                the request is saved in state_dir (rejoin.json) and resumes when the agent is back";
            let message = Message::new(why)
                .with_hint("check 'mysql-ha-agent status'")
                .with_hint(store::platform(config).hint(Remedy::ReadLog));
            break Err(SubcommandError::new(Exit::Unknown, message));
        }

        tree.changed().await;
    };

    reporter.rejoin(None);
    result
}

/// Describes a completed rejoin, and the data that is saved on its host.
fn describe_success(snapshot: &ClusterSnapshot, name: &str, record: &RejoinRecord) -> String {
    let mut text = format!("{name}: {}\n", record.detail);
    if let Some(warning) = status::saved_data(&snapshot.agents[name].record) {
        text.push_str(&format!("warning: {warning}\n"));
    }
    text
}

/// Returns what the agent on `name` reports about `request`. `None` without such a report or a complete snapshot.
fn reported_progress<'a>(
    snapshot: &'a ClusterSnapshot,
    name: &str,
    request: &RejoinRequest,
) -> Option<&'a RejoinRecord> {
    if !snapshot.complete {
        return None;
    }

    let rejoin = snapshot.agents.get(name)?.record.rejoin.as_ref();
    rejoin.filter(|rejoin| rejoin.operation == request.operation)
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
