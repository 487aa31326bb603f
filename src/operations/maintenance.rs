//! `maintenance` writes `control/maintenance`, and waits until the agents have acted on it.

use std::time::Duration;

use tokio::signal::ctrl_c;
use tokio::time::Instant;

use super::promote;
use crate::config::Config;
use crate::local_server::mysqld;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree};
use crate::operations::side_effects;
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
use mysql_ha_core::readiness::{Forecast, Readiness};

/// How long the replicas get to report their new source after a switchover.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `off` waits for the agent to resolve a problem, such as a replication error.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(15);
/// How long `off` waits for the evidence that a failover needs, such as a rehearsal.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting command says what it is waiting for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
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
        // Maintenance of a replica with `replica.sync: false` makes no difference to a failover.
        let never_counted = snapshot.maintenance_of(name).is_none()
            && snapshot.last_writer() != Some(name)
            && non_sync::is_outside(snapshot, name);
        match self.allow_degraded {
            true if maintenance::check(snapshot, name, Needs::Durability).is_err() => Needs::Commits,
            false if !self.allow_no_failover && !never_counted => Needs::Failover,
            _ => Needs::Durability,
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
    let (mut tree, node) = (
        session::open(config).await?,
        session::node_config(config, "maintenance")?,
    );
    promote::wait_for_running_switchover(&mut tree, promote::DEFAULT_TIMEOUT).await;
    let snapshot = tree.now();
    if let Some(restore) = snapshot.restore_of(name) {
        return Err(refused(findings::restore(name, Some(restore)).context(name)));
    }
    let previous = snapshot.maintenance_of(name).cloned();
    let is_primary = snapshot.last_writer() == Some(name);
    let needs = args.needs(&snapshot, name);
    let check = |snapshot: &ClusterSnapshot| check_replica(snapshot, name, needs);
    let mut done = String::new();
    if is_primary {
        maintenance::check(&snapshot, name, needs).map_err(refused)?;
        done = switch_over(config, &node, &mut tree, args, reporter).await?;
    }
    settle(&mut tree, |snapshot| check(snapshot).is_ok()).await;
    let entry = Maintenance {
        at: clock::wall(),
        until: args.length.and_then(clock::wall_after),
        reason: args.reason.unwrap_or_default().to_owned(),
        by: promote::asked_by(config, None),
        stopping: None,
        degrades: needs == Needs::Commits,
        restore: None,
    };
    store(&tree, name, Some(&entry), check)
        .await
        .map_err(|error| match error.exit {
            Exit::Refused if !is_primary => refused(error.message),
            Exit::Refused => SubcommandError::new(
                Exit::No,
                error.message.context(format!("{done}{name} is NOT in maintenance")),
            ),
            exit => SubcommandError::new(exit, error.message.map_text(|why| format!("{done}{why}"))),
        })?;

    let mut wait = Wait::new(args.timeout);
    // The operator has chosen not to fail over automatically in these cases.
    let chosen = [Readiness::Paused, Readiness::NotAutomatic];
    // Routers give running statements this long after the last read. It must not use up a short request.
    let drain = config
        .route
        .drain
        .min(args.length.unwrap_or(Duration::MAX).min(args.timeout) / 4);
    let gets_reads = |snapshot: &ClusterSnapshot| {
        maintenance::topology_with(snapshot, name).is_ok_and(|topology| topology.members[name].state != MemberState::Na)
    };
    let (mut got_reads, mut last_read) = (gets_reads(&snapshot), None);
    let why = loop {
        let snapshot = tree.now();
        if std::mem::replace(&mut got_reads, gets_reads(&snapshot)) {
            last_read = Some(Instant::now());
        }
        if snapshot.maintenance_of(name) != Some(&entry) {
            return Err(SubcommandError::new(
                Exit::No,
                format!("{done}the request has expired, or another one has replaced it"),
            ));
        }
        let why = match (
            maintenance::why_not_out(&snapshot, name),
            session::status(&mut tree, &node).await.failover,
        ) {
            (Some(why), _) => why,
            (None, Some(forecast)) if needs == Needs::Failover && !forecast.ready && !forecast.is_one_of(&chosen) => {
                forecast.summary()
            }
            (None, _) if last_read.is_some_and(|at| at.elapsed() < drain) => {
                "running reads get route.drain to finish".into()
            }
            (None, forecast) => {
                let until = entry
                    .until
                    .map(|until| format!(" until {}", until.0))
                    .unwrap_or_default();
                let failover = forecast.as_ref().map(Forecast::summary).unwrap_or_default();
                return Ok(format!(
                    "{done}{name} is in maintenance{until}, and can be stopped\n{failover}\n"
                ));
            }
        };
        if !wait.goes_on(&mut tree, &why, reporter).await {
            break why;
        }
    };
    Err(match withdraw(&tree, name, &entry, previous.as_ref()).await {
        true => SubcommandError::new(
            Exit::No,
            why.context(format!("{done}request withdrawn, do NOT stop {name}")),
        ),
        false => SubcommandError::new(
            Exit::Unknown,
            why.context(format!("{done}outcome unknown, do NOT stop {name}"))
                .with_hint("mysql-ha-agent status"),
        ),
    })
}

/// Ends a member's maintenance. It stays ended even if the member does not come back in time.
pub(crate) async fn off(
    config: &Config,
    name: Option<&str>,
    timeout: Duration,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let name = name.unwrap_or(&config.name);
    let (mut tree, node) = (
        session::open(config).await?,
        session::node_config(config, "maintenance")?,
    );
    let is_member = |snapshot: &ClusterSnapshot| maintenance::topology_with(snapshot, name).map(drop);
    is_member(&tree.now()).map_err(refused)?;
    abandon_restore(&tree, name).await?;
    store(&tree, name, None, is_member).await?;
    let target = tree
        .now()
        .lease
        .record()
        .map(|lease| lease.watermark.clone())
        .unwrap_or_default();
    let (mut wait, mut last_progress) = (Wait::new(timeout), Instant::now());
    while let Some(why) = maintenance::why_not_back(&tree.now(), name, &target) {
        if !maintenance::needs_operator(&tree.now(), name) {
            last_progress = Instant::now();
        }
        if last_progress.elapsed() > REPAIR_TIMEOUT || !wait.goes_on(&mut tree, &why, reporter).await {
            return Err(SubcommandError::new(
                Exit::No,
                why.map_text(|why| format!("maintenance is off, but {why}"))
                    .with_hint("mysql-ha-agent status"),
            ));
        }
    }
    let mut wait = Wait::new(PROOF_TIMEOUT);
    loop {
        let forecast = session::status(&mut tree, &node).await.failover;
        let failover = forecast.as_ref().map(Forecast::summary).unwrap_or_default();
        let is_unproven = forecast.is_some_and(|forecast| forecast.is_one_of(&[Readiness::Unproven]));
        if !is_unproven || !wait.goes_on(&mut tree, &failover, reporter).await {
            return Ok(format!("{name} is in service\n{failover}\n"));
        }
    }
}

/// Leaves the end of a restore to that subcommand, as long as another server runs. Otherwise the restored data may be
/// all that is left. Without a primary it is detached, so that only a forced promotion chooses it.
async fn abandon_restore(tree: &Tree, name: &str) -> Result<(), SubcommandError> {
    let snapshot = tree.now();
    let has_primary = snapshot
        .topology
        .record()
        .is_some_and(|topology| topology.primary.is_some());
    let mut others = snapshot.agents.values().filter(|agent| agent.record.name != name);
    if has_primary || others.any(|agent| agent.record.server.as_ref().is_some_and(|server| server.healthy)) {
        session::check_not_restoring(&snapshot, name)?;
    }
    if has_primary || snapshot.restore_of(name).is_none() {
        return Ok(());
    }

    let detach = |topology: &Topology| {
        let mut next = topology.clone();
        next.detached
            .extend(topology.members.get(name).map(|member| member.server_uuid.clone()));
        Ok(next)
    };
    session::update_topology(tree, detach).await.map(drop)
}

/// Takes the local replica out of the sync set and of reads until mysqld is back, and describes the result. The
/// shutdown continues in any case. Does nothing without an agent, which would have to confirm it.
pub(crate) async fn before_shutdown(config: &Config) -> String {
    if !lock_holder(&config.state_dir).is_some_and(|pid| std::fs::exists(format!("/proc/{pid}")).is_ok_and(|runs| runs))
    {
        return String::new();
    }
    match leave_sync_set(config).await {
        Ok(()) => format!("{} is outside the sync set and gets no reads\n", config.name),
        Err(why) => format!("stopping without leaving the sync set: {why}\n"),
    }
}

async fn leave_sync_set(config: &Config) -> Result<(), Message> {
    let name = config.name.as_str();
    let mut tree = session::open_briefly(config).await?;
    session::check_own_agent(config, &tree.now()).map_err(|error| error.full_message())?;
    if tree.now().last_writer() == Some(name) {
        // This server has given up its lease, but its successor may not have claimed the role yet.
        promote::wait_for_running_switchover(&mut tree, SETTLE_TIMEOUT).await;
    }
    let check = |snapshot: &ClusterSnapshot| check_replica(snapshot, name, Needs::Durability);
    // In a pair, the commits of the new primary need this server, however long we wait.
    if tree
        .now()
        .topology
        .record()
        .is_some_and(|topology| topology.members.len() > 2)
    {
        settle(&mut tree, |snapshot| check(snapshot).is_ok()).await;
    }
    if tree.now().maintenance_of(name).is_some() {
        return maintenance::why_not_out(&tree.now(), name).map_or(Ok(()), Err);
    }
    let process = mysqld::find_process(config)
        .and_then(Result::ok)
        .zip(clock::boot_id().ok());
    let entry = Maintenance {
        at: clock::wall(),
        until: clock::wall_after(SHUTDOWN_EXPIRY),
        reason: "shutdown".to_owned(),
        degrades: false,
        restore: None,
        by: promote::asked_by(config, None),
        stopping: Some(
            process
                .map(|(mysqld, boot_id)| mysqld.incarnation(&boot_id))
                .unwrap_or_default(),
        ),
    };
    store(&tree, name, Some(&entry), check)
        .await
        .map_err(|error| error.full_message())?;
    tree.until(SHUTDOWN_TIMEOUT, |snapshot| {
        maintenance::why_not_out(snapshot, name).is_none()
    })
    .await;
    maintenance::why_not_out(&tree.now(), name).map_or(Ok(()), Err)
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

/// Waits briefly for `condition` if a switchover has just happened, because the replicas report it with a delay.
async fn settle(tree: &mut Tree, condition: impl Fn(&ClusterSnapshot) -> bool) {
    let snapshot = tree.now();
    let switched = snapshot
        .topology
        .record()
        .filter(|topology| topology.reason == Reason::Switchover);
    if switched.is_some_and(|topology| clock::between(&topology.since, &clock::wall()) < Some(promote::DEFAULT_TIMEOUT))
    {
        tree.until(SETTLE_TIMEOUT, condition).await;
    }
}

async fn switch_over(
    config: &Config,
    node: &NodeConfig,
    tree: &mut Tree,
    args: &Request<'_>,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let snapshot = tree.now();
    let mut plan = promote::plan(
        node,
        &snapshot,
        Options {
            allow_newer: args.allow_newer,
            ..Options::default()
        },
    );
    if plan.after_loss {
        return Err(refused(
            Message::new("the primary cannot hand over: it is not responding").with_hint("mysql-ha-agent status"),
        ));
    }
    plan.warnings = side_effects::inspect(config, &snapshot, plan.to.as_deref()).await;
    let by = promote::asked_by(config, Some("maintenance"));
    Ok(
        promote::execute(tree, plan, args.timeout.min(promote::DEFAULT_TIMEOUT), by, reporter)
            .await?
            .text,
    )
}

/// Sets or removes a member's entry if `check` passes. Of two concurrent requests, one sees the other's entry.
async fn store(
    tree: &Tree,
    name: &str,
    entry: Option<&Maintenance>,
    check: impl Fn(&ClusterSnapshot) -> Result<(), Message>,
) -> Result<(), SubcommandError> {
    let mut failure = SubcommandError::new(Exit::No, Message::default());
    for _ in 0..5 {
        let snapshot = tree.now();
        if snapshot.maintenance_of(name) == entry && !snapshot.maintenance.is_unreadable() {
            return Ok(());
        }
        check(&snapshot).map_err(|why| SubcommandError::new(Exit::Refused, why))?;
        failure = match tree.write(maintenance::set(&snapshot, name, entry.cloned())).await {
            Outcome::Done { .. } => {
                let refreshed = tree.viewer.refresh(vec![Path::Maintenance]).await;
                return refreshed.map_err(|error| {
                    let why = Message::new(error.to_string()).with_hint("repeat the command");
                    SubcommandError::new(Exit::Unknown, why)
                });
            }
            Outcome::Unknown { why } => session::unanswered(why, "repeat the command"),
            // An earlier attempt may still be applied.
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

/// Replaces our `entry` with `previous`. Returns whether that succeeded.
async fn withdraw(tree: &Tree, name: &str, entry: &Maintenance, previous: Option<&Maintenance>) -> bool {
    let is_ours = |snapshot: &ClusterSnapshot| {
        if snapshot.maintenance_of(name) == Some(entry) {
            Ok(())
        } else {
            Err(Message::default())
        }
    };
    store(tree, name, previous, is_ours).await.is_ok()
}

/// A wait that reports its progress.
struct Wait {
    started: Instant,
    reported: Instant,
    limit: Duration,
}

impl Wait {
    fn new(limit: Duration) -> Self {
        Self {
            started: Instant::now(),
            reported: Instant::now(),
            limit,
        }
    }

    /// Waits for the next change. Returns false after the time limit, or on Ctrl-C.
    async fn goes_on(&mut self, tree: &mut Tree, why: &Message, reporter: &dyn Reporter) -> bool {
        if self.started.elapsed() >= self.limit {
            return false;
        }
        if self.reported.elapsed() >= PROGRESS_INTERVAL {
            self.reported = Instant::now();
            reporter.note(&format!("waiting: {why}"));
        }
        tokio::select! {
            () = tree.changed() => true,
            Ok(()) = ctrl_c() => false,
        }
    }
}
