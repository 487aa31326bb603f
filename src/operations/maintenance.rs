//! `maintenance` writes `control/maintenance`, and waits until the agents have acted on it.

use std::time::Duration;

use tokio::time::Instant;

use super::promote;
use super::promote::request::{asked_by, wait_for_running_switchover};
use crate::config::Config;
use crate::local_server::mysqld;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree, WRITE_ATTEMPTS};
use crate::operations::side_effects;
use crate::operations::wait::{GaveUp, Wait};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::store::lock_holder;
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::admin::maintenance::{self, Needs};
use mysql_ha_core::admin::promote::Options;
use mysql_ha_core::eligibility::non_sync;
use mysql_ha_core::findings;
use mysql_ha_core::model::action::Path;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Maintenance, MemberState, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::unknown::UnknownFields;
use mysql_ha_core::readiness::{Forecast, Readiness};

/// How long the replicas get to report their new source after a switchover.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `off` waits for the agent to resolve a problem, such as a replication error.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(15);
/// How long `off` waits for the evidence that a failover needs, such as a rehearsal.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shutdown waits to leave the sync set. That takes two reports and two heartbeats.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
/// When a member returns to service if the announced shutdown has not happened.
const SHUTDOWN_EXPIRY: Duration = Duration::from_secs(60);

/// The options of `maintenance on`, which `docs/reference/cli.md` describes.
pub(crate) struct Request<'a> {
    pub name: Option<&'a str>,
    pub timeout: Duration,
    pub length: Option<Duration>,
    pub reason: Option<&'a str>,
    pub allow_newer: bool,
    pub allow_no_failover: bool,
    pub allow_degraded: bool,
}

impl Request<'_> {
    /// Returns what the others must still provide without the member `name`.
    pub(crate) fn needs(&self, snapshot: &ClusterSnapshot, name: &str) -> Needs {
        if self.allow_degraded {
            // Degrade only if the others cannot keep the configured durability.
            return match maintenance::check(snapshot, name, Needs::Durability) {
                Ok(()) => Needs::Durability,
                Err(_) => Needs::Commits,
            };
        }

        // Maintenance of a replica with `replica.sync: false` makes no difference to a failover.
        let is_non_sync_replica = snapshot.maintenance_of(name).is_none()
            && snapshot.last_writer() != Some(name)
            && non_sync::is_outside_sync_set(snapshot, name);
        if self.allow_no_failover || is_non_sync_replica {
            Needs::Durability
        } else {
            Needs::Failover
        }
    }
}

/// Takes a member out of service. A request that does not take effect is withdrawn.
pub(crate) async fn on(
    config: &Config,
    args: &Request<'_>,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let name = args.name.unwrap_or(&config.name);
    let mut tree = session::open(config).await?;
    let node = session::node_config(config, "maintenance")?;
    wait_for_running_switchover(&mut tree, promote::DEFAULT_TIMEOUT).await;
    await_replica_reports(&mut tree, name).await;

    let snapshot = tree.now();
    if snapshot.restore_of(name).is_some() {
        return Err(refused(findings::restore(&snapshot, name).context(name)));
    }
    let needs = args.needs(&snapshot, name);
    let check = |snapshot: &ClusterSnapshot| check_replica(snapshot, name, needs);

    // Every later message starts with the result of the switchover, if there is one.
    let mut switched = String::new();
    let was_primary = snapshot.last_writer() == Some(name);
    if was_primary {
        maintenance::check(&snapshot, name, needs).map_err(refused)?;
        switched = switch_over(config, &node, &mut tree, args, reporter).await?;
        settle(&mut tree, |snapshot| check(snapshot).is_ok()).await;
    }

    let entry = Maintenance {
        at: clock::wall(),
        until: args.length.and_then(clock::wall_after),
        reason: args.reason.unwrap_or_default().to_owned(),
        by: asked_by(config, None),
        stopping: None,
        degrades: needs == Needs::Commits,
        restore: None,
        unknown: UnknownFields::default(),
    };
    if let Err(error) = store(&tree, name, Some(&entry), check).await {
        return Err(match error.exit {
            Exit::Refused if !was_primary => refused(error.message),
            // A refusal would tell the operator that nothing was changed.
            Exit::Refused => {
                let message = error.message.context(format!("{switched}{name} is NOT in maintenance"));
                SubcommandError::new(Exit::No, message)
            }
            _ => with_prefix(&switched, error),
        });
    }

    let pending = PendingMaintenance {
        name,
        entry,
        previous: snapshot.maintenance_of(name),
        needs,
        reads: ReadDrain::new(config, args, gets_reads(&snapshot, name)),
    };
    match pending.await_effect(&mut tree, &node, args.timeout, reporter).await {
        Ok(text) => Ok(switched + &text),
        Err(error) => Err(with_prefix(&switched, error)),
    }
}

fn with_prefix(prefix: &str, error: SubcommandError) -> SubcommandError {
    SubcommandError::new(error.exit, error.message.map_text(|why| format!("{prefix}{why}")))
}

/// A maintenance entry that is stored, but may not have taken effect yet.
struct PendingMaintenance<'a> {
    name: &'a str,
    entry: Maintenance,
    /// The member's earlier entry, which a withdrawal restores.
    previous: Option<&'a Maintenance>,
    needs: Needs,
    reads: ReadDrain,
}

impl PendingMaintenance<'_> {
    /// Waits until the member can be stopped, and describes the result. Withdraws the entry on a timeout or Ctrl-C.
    async fn await_effect(
        mut self,
        tree: &mut Tree,
        node: &NodeConfig,
        timeout: Duration,
        reporter: &dyn Reporter,
    ) -> Result<String, SubcommandError> {
        let mut wait = Wait::new(timeout);
        loop {
            let snapshot = tree.now();
            self.reads.observe(gets_reads(&snapshot, self.name));
            if snapshot.maintenance_of(self.name) != Some(&self.entry) {
                let why = "the request has expired, or another one has replaced it";
                return Err(SubcommandError::new(Exit::No, why));
            }

            let forecast = session::status(tree, node).await.failover;
            let Some(obstacle) = self.obstacle(&snapshot, forecast.as_ref()) else {
                return Ok(self.describe_success(forecast.as_ref()));
            };

            if wait.next_change(tree, &obstacle, reporter).await.is_err() {
                return Err(self.withdraw(tree, obstacle).await);
            }
        }
    }

    /// Returns why the member cannot be stopped yet, or `None` if it can.
    fn obstacle(&self, snapshot: &ClusterSnapshot, forecast: Option<&Forecast>) -> Option<Message> {
        // The operator has chosen not to fail over automatically, or to let the next primary wait for a replica.
        const DELIBERATE: [Readiness; 3] = [Readiness::Paused, Readiness::NotAutomatic, Readiness::WouldBlock];

        if let Some(why) = maintenance::why_not_out(snapshot, self.name) {
            return Some(why);
        }

        if self.needs == Needs::Failover
            && let Some(forecast) = forecast
            && !forecast.ready
            && !forecast.is_one_of(&DELIBERATE)
        {
            return Some(forecast.summary());
        }

        if self.reads.is_draining() {
            return Some("running reads get route.drain to finish".into());
        }
        None
    }

    fn describe_success(&self, forecast: Option<&Forecast>) -> String {
        let name = self.name;
        let until = match &self.entry.until {
            Some(until) => format!(" until {}", until.0),
            None => String::new(),
        };
        let failover = forecast.map(Forecast::summary).unwrap_or_default();

        format!("{name} is in maintenance{until}, and can be stopped\n{failover}\n")
    }

    /// Restores the previous entry, unless ours has been replaced. Returns the error with which the subcommand ends.
    async fn withdraw(&self, tree: &Tree, obstacle: Message) -> SubcommandError {
        let name = self.name;
        let check_is_ours = |snapshot: &ClusterSnapshot| {
            if snapshot.maintenance_of(name) == Some(&self.entry) {
                Ok(())
            } else {
                Err(Message::default())
            }
        };

        if store(tree, name, self.previous, check_is_ours).await.is_ok() {
            let message = obstacle.context(format!("request withdrawn, do NOT stop {name}"));
            SubcommandError::new(Exit::No, message)
        } else {
            let message = obstacle.context(format!("outcome unknown, do NOT stop {name}"));
            SubcommandError::new(Exit::Unknown, message.with_hint("mysql-ha-agent status"))
        }
    }
}

/// Tracks the time that routers give running statements after they stop sending reads to a member.
struct ReadDrain {
    length: Duration,
    /// Whether the member got reads at the previous observation.
    got_reads: bool,
    /// The latest time at which a read may have started. `None` if the member has not got any.
    last_read: Option<Instant>,
}

impl ReadDrain {
    fn new(config: &Config, args: &Request<'_>, gets_reads: bool) -> Self {
        // The drain must not use up a short maintenance or timeout.
        let available = args.length.unwrap_or(Duration::MAX).min(args.timeout);
        Self {
            length: config.route.drain.min(available / 4),
            got_reads: gets_reads,
            last_read: None,
        }
    }

    /// Records whether the member gets reads now. If it did last time, a read may have started at any moment since.
    fn observe(&mut self, gets_reads: bool) {
        if self.got_reads {
            self.last_read = Some(Instant::now());
        }
        self.got_reads = gets_reads;
    }

    fn is_draining(&self) -> bool {
        self.last_read
            .is_some_and(|last_read| last_read.elapsed() < self.length)
    }
}

/// Returns whether the topology lets routers send reads to the member `name`.
fn gets_reads(snapshot: &ClusterSnapshot, name: &str) -> bool {
    maintenance::topology_with(snapshot, name).is_ok_and(|topology| topology.members[name].state != MemberState::Na)
}

/// Ends a member's maintenance. It stays ended even if the member does not come back in time.
pub(crate) async fn off(
    config: &Config,
    name: Option<&str>,
    timeout: Duration,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let name = name.unwrap_or(&config.name);
    let mut tree = session::open(config).await?;
    let node = session::node_config(config, "maintenance")?;

    let check_is_member = |snapshot: &ClusterSnapshot| maintenance::topology_with(snapshot, name).map(drop);
    check_is_member(&tree.now()).map_err(refused)?;
    abandon_restore(&tree, name).await?;
    store(&tree, name, None, check_is_member).await?;

    await_return_to_service(&mut tree, name, timeout, reporter).await?;
    let failover = await_failover_readiness(&mut tree, &node, reporter).await;
    let state = match maintenance::why_no_reads(&tree.now(), name) {
        Some(why) => why.context(format!("{name} replicates again, but gets no reads")),
        None => Message::new(format!("{name} is in service")),
    };
    Ok(format!("{state}\n{failover}\n"))
}

/// Waits until the member is back in service, and has caught up to the lease's current watermark. Gives up early if
/// it has needed an operator for [`REPAIR_TIMEOUT`].
async fn await_return_to_service(
    tree: &mut Tree,
    name: &str,
    timeout: Duration,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    let watermark = tree
        .now()
        .lease
        .record()
        .map(|lease| lease.watermark.clone())
        .unwrap_or_default();
    let mut wait = Wait::new(timeout);
    let mut last_progress = Instant::now();

    while let Some(why) = maintenance::why_not_back(&tree.now(), name, &watermark) {
        if !maintenance::needs_operator(&tree.now(), name) {
            last_progress = Instant::now();
        }

        let failed =
            |gave_up: GaveUp| gave_up.error(why.clone().map_text(|why| format!("maintenance is off, but {why}")));
        if last_progress.elapsed() > REPAIR_TIMEOUT {
            return Err(failed(GaveUp::TimedOut));
        }
        wait.next_change(tree, &why, reporter).await.map_err(failed)?;
    }
    Ok(())
}

/// Returns a summary of the failover readiness. While that is unproven, waits up to [`PROOF_TIMEOUT`] first.
async fn await_failover_readiness(tree: &mut Tree, node: &NodeConfig, reporter: &dyn Reporter) -> Message {
    let mut wait = Wait::new(PROOF_TIMEOUT);
    loop {
        let Some(forecast) = session::status(tree, node).await.failover else {
            return Message::default();
        };

        let summary = forecast.summary();
        let is_unproven = forecast.is_one_of(&[Readiness::Unproven]);
        if !is_unproven || wait.next_change(tree, &summary, reporter).await.is_err() {
            return summary;
        }
    }
}

/// Prepares to end the maintenance of a member that is being restored. Does nothing for any other member.
///
/// While another server runs, only `restore` may release a server that it controls, so this fails. Otherwise the
/// restored data may be all that is left. If there is no primary, the member is detached, so that only a forced
/// promotion chooses it.
async fn abandon_restore(tree: &Tree, name: &str) -> Result<(), SubcommandError> {
    let snapshot = tree.now();
    let has_primary = session::primary_name(&snapshot).is_some();
    let has_other_healthy_server = snapshot
        .agents
        .values()
        .filter(|agent| agent.record.name != name)
        .filter_map(|agent| agent.record.server.as_ref())
        .any(|server| server.healthy);

    if has_primary || has_other_healthy_server {
        session::check_not_restoring(&snapshot, name)?;
    }
    if has_primary || snapshot.restore_of(name).is_none() {
        return Ok(());
    }

    let detach = |topology: &Topology| {
        let mut next = topology.clone();
        if let Some(member) = topology.members.get(name) {
            next.detached.insert(member.server_uuid.clone());
        }
        Ok(next)
    };
    session::update_topology(tree, detach).await?;
    Ok(())
}

/// Takes the local replica out of the sync set and of reads until mysqld is back, and describes the result. The
/// shutdown continues in any case. Does nothing without an agent, which would have to confirm it.
pub(crate) async fn before_shutdown(config: &Config) -> String {
    let agent_pid = lock_holder(&config.state_dir);
    let is_agent_running = agent_pid.is_some_and(|pid| std::fs::exists(format!("/proc/{pid}")).unwrap_or(false));
    if !is_agent_running {
        return String::new();
    }

    match leave_sync_set(config).await {
        Ok(()) => format!("{} is outside the sync set and gets no reads\n", config.name),
        Err(why) => format!("stopping without leaving the sync set: {why}\n"),
    }
}

/// Puts the local member into maintenance for a shutdown, unless it already is. An error says why it is still in
/// service.
async fn leave_sync_set(config: &Config) -> Result<(), Message> {
    let name = config.name.as_str();
    let mut tree = session::open_briefly(config).await?;
    session::check_own_agent(config, &tree.now()).map_err(|error| error.full_message())?;

    if tree.now().last_writer() == Some(name) {
        // This server has given up its lease, but its successor may not have claimed the role yet.
        wait_for_running_switchover(&mut tree, SETTLE_TIMEOUT).await;
    }

    // In a pair, the commits of the new primary need this server, however long we wait.
    let member_count = tree
        .now()
        .topology
        .record()
        .map_or(0, |topology| topology.members.len());
    let check = |snapshot: &ClusterSnapshot| check_replica(snapshot, name, Needs::Durability);
    if member_count > 2 {
        settle(&mut tree, |snapshot| check(snapshot).is_ok()).await;
    }

    if tree.now().maintenance_of(name).is_none() {
        let entry = shutdown_entry(config);
        store(&tree, name, Some(&entry), check)
            .await
            .map_err(|error| error.full_message())?;

        let is_out_of_service = |snapshot: &ClusterSnapshot| maintenance::why_not_out(snapshot, name).is_none();
        tree.until(SHUTDOWN_TIMEOUT, is_out_of_service).await;
    }

    match maintenance::why_not_out(&tree.now(), name) {
        Some(why) => Err(why),
        None => Ok(()),
    }
}

/// Returns the maintenance entry for a shutdown. It names the mysqld incarnation that is stopping, if that is known.
fn shutdown_entry(config: &Config) -> Maintenance {
    let incarnation = if let Some(Ok(process)) = mysqld::find_process(config)
        && let Ok(boot_id) = clock::boot_id()
    {
        process.incarnation(&boot_id)
    } else {
        String::new()
    };

    Maintenance {
        at: clock::wall(),
        until: clock::wall_after(SHUTDOWN_EXPIRY),
        reason: "shutdown".to_owned(),
        degrades: false,
        restore: None,
        by: asked_by(config, None),
        stopping: Some(incarnation),
        unknown: UnknownFields::default(),
    }
}

/// Like [`maintenance::check`], for a member that must not be the primary, or about to become it.
fn check_replica(snapshot: &ClusterSnapshot, name: &str, needs: Needs) -> Result<(), Message> {
    maintenance::check(snapshot, name, needs)?;
    if snapshot.last_writer() == Some(name) {
        Err(format!("{name} is the primary").into())
    } else {
        Ok(())
    }
}

/// Waits briefly for the replicas' reports of a recent switchover. Call this before deciding whether the cluster can do
/// without `name`: a replica that still reports the old primary does not count.
pub(crate) async fn await_replica_reports(tree: &mut Tree, name: &str) {
    // No further report can improve on a cluster that passes the strictest check.
    let can_fail_over = |snapshot: &ClusterSnapshot| maintenance::check(snapshot, name, Needs::Failover).is_ok();
    settle(tree, can_fail_over).await;
}

/// Waits briefly for `condition` if a switchover has just happened, because the replicas report it with a delay.
async fn settle(tree: &mut Tree, condition: impl Fn(&ClusterSnapshot) -> bool) {
    let snapshot = tree.now();
    let Some(topology) = snapshot.topology.record() else {
        return;
    };
    if topology.reason != Reason::Switchover {
        return;
    }

    let age = clock::between(&topology.since, &clock::wall());
    let may_be_recent = age.is_none_or(|age| age < promote::DEFAULT_TIMEOUT);
    if may_be_recent {
        tree.until(SETTLE_TIMEOUT, condition).await;
    }
}

/// Switches over to the best candidate, and describes the result. Refuses if that would take a failover.
async fn switch_over(
    config: &Config,
    node: &NodeConfig,
    tree: &mut Tree,
    args: &Request<'_>,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let snapshot = tree.now();
    let options = Options {
        allow_newer: args.allow_newer,
        ..Options::default()
    };

    let mut plan = promote::plan(node, &snapshot, options);
    if plan.after_loss {
        let why = Message::new("the primary cannot hand over: it is not responding").with_hint("mysql-ha-agent status");
        return Err(refused(why));
    }

    let warnings = side_effects::inspect(config, &snapshot, plan.to.as_deref()).await;
    plan.warnings.extend(warnings);

    let by = asked_by(config, Some("maintenance"));
    let timeout = args.timeout.min(promote::DEFAULT_TIMEOUT);
    let promoted = promote::execute(tree, plan, timeout, by, reporter).await?;
    Ok(promoted.text)
}

/// Sets or removes a member's entry if `check` passes. Of two concurrent requests, one sees the other's entry.
async fn store(
    tree: &Tree,
    name: &str,
    entry: Option<&Maintenance>,
    check: impl Fn(&ClusterSnapshot) -> Result<(), Message>,
) -> Result<(), SubcommandError> {
    let mut failure = SubcommandError::new(Exit::No, Message::default());

    for _ in 0..WRITE_ATTEMPTS {
        let snapshot = tree.now();
        let is_stored = snapshot.maintenance_of(name) == entry && !snapshot.maintenance.is_unreadable();
        if is_stored {
            return Ok(());
        }
        check(&snapshot).map_err(|why| SubcommandError::new(Exit::Refused, why))?;

        let op = maintenance::set(&snapshot, name, entry.cloned());
        failure = match tree.write(op).await {
            Outcome::Done { .. } => {
                let refreshed = tree.viewer.refresh(vec![Path::Maintenance]).await;
                return refreshed.map_err(|error| {
                    let why = Message::new(error.to_string()).with_hint("repeat the command");
                    SubcommandError::new(Exit::Unknown, why)
                });
            }
            Outcome::Unknown { why } => session::unanswered(why, "repeat the command"),
            // An earlier attempt may still be applied, so the outcome stays unknown.
            _ if failure.exit == Exit::Unknown => failure,
            Outcome::Rejected { why, .. } => {
                SubcommandError::new(Exit::Refused, format!("ZooKeeper rejected the request: {why}"))
            }
            Outcome::NotDone { why } => SubcommandError::new(
                Exit::ZooKeeperUnreachable,
                why.context("cannot send the request").with_hint("repeat the command"),
            ),
        };

        let _ = tree.viewer.refresh_all().await;
    }

    Err(failure)
}
