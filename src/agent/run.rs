//! Starts the agent's tasks, supervises them and shuts down.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinHandle};
use tracing::{info, warn};

use super::cluster::coordination::Coordination;
use super::cluster::renewal::{mirror, watch_guard};
use super::context::TaskContext;
use super::control_loop::ControlLoop;
use super::effects::certificate::watch_certificate;
use super::effects::comparison::compare_when_due;
use super::effects::connections::watch_connections;
use super::effects::events::manage_events;
use super::effects::executors::MysqlExecutor;
use super::effects::fencer::{Fencer, PanicFlag, on_panic};
use super::effects::flow_control::{apply_delay, remove_delay};
use super::effects::hooks;
use super::effects::persistence::{persist_high_water_mark, restore_server, watch_fence_marker};
use super::effects::rejoin::watch_rejoins;
use super::effects::saved_data::watch_saved_data;
use super::effects::unit::watch_unit;
use super::observers::addresses::Addresses;
use super::observers::disk_space::watch_disk_space;
use super::observers::diverged::watch_errant;
use super::observers::last_seen::record_last_seen;
use super::observers::lifecycle::watch_lifecycle;
use super::observers::no_ops::watch_no_ops;
use super::observers::rehearsal::rehearse;
use super::observers::remote::watch_remote;
use super::observers::suspicions::watch_suspicions;
use super::observers::watcher::Watcher;
use super::reload::Reloader;
use super::reporting::http;
use super::shared::{Deadline, GuardFile, Shared, now};
use super::startup::Startup;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::local_server::{home, mysqld};
use crate::os::files::directory;
use crate::os::files::presence;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::os::systemd::notify;
use crate::store::ExitRecord;
use crate::zookeeper::registration::Registration;
use mysql_ha_core::controller::dispatcher::Dispatcher;
use mysql_ha_core::fencing::containment::IfBlocked;
use mysql_ha_core::model::duration::lasting;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Mode, Role};

pub use super::node_config::node_config;
pub(crate) use super::startup::observed_primary;

/// How long a stop waits for ZooKeeper.
const UNREGISTER_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause before exiting on a host that seems to be a copy of another.
const COPY_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The capacity of the queues for fence requests, classifications and fatal errors.
const QUEUE_CAPACITY: usize = 4;

/// Runs the agent until it is stopped, refuses to continue, or a task fails.
pub(crate) async fn run(config: Config, path: &Path) -> Result<(), SubcommandError> {
    let panic = on_panic();
    if let Err(why) = super::copies::check(&config) {
        // systemd tries again, because the network may still be starting.
        tokio::time::sleep(COPY_RETRY_DELAY).await;
        return Err(SubcommandError::new(Exit::No, why));
    }

    let startup = Startup::new(config)?;
    let mut agent = start_tasks(startup, path, panic);

    let config = &agent.ctx.config;
    tokio::select! {
        Some(error) = agent.fatal_errors.recv() => Err(error),
        outcome = agent.fencer => Err(failed(outcome)),
        // systemd starts a new process, which takes over.
        why = mysqld::await_moved_socket(config) => Err(SubcommandError::new(Exit::No, why)),
        () = notify::stop_signal() => {
            shut_down(&agent.ctx, agent.flow_control, &agent.deadline, &agent.registration).await;
            Ok(())
        }
        error = agent.reloader.run(Config::clone(config), path.to_owned()) => Err(error),
    }
}

/// The handles with which [`run`] supervises and stops the tasks.
struct RunningAgent {
    ctx: TaskContext,
    /// Reasons to exit, from any task.
    fatal_errors: mpsc::Receiver<SubcommandError>,
    /// The fencing task, which ends only after a panic.
    fencer: JoinHandle<()>,
    /// The task that applies the commit delay. `None` in `observe` mode.
    flow_control: Option<JoinHandle<()>>,
    deadline: Deadline,
    registration: Arc<Registration>,
    reloader: Reloader,
}

/// Creates the channels between the tasks, and starts the tasks. The control loop starts last.
fn start_tasks(startup: Startup, config_path: &Path, panic: PanicFlag) -> RunningAgent {
    let config = startup.config;
    let mode = startup.node.mode;
    let boot_id = startup.node.boot_id.clone();

    // The persisted state.
    let server = restore_server(&config, &boot_id);
    tokio::spawn(persist_high_water_mark(server.clone()));
    let state_changes = directory::changes(config.state_dir.clone());
    tokio::spawn(watch_fence_marker(
        config.state_dir.clone(),
        state_changes.clone(),
        server.clone(),
    ));

    // The state that all tasks share.
    let (node_sender, node) = watch::channel(Arc::new(startup.node));
    let (decision_sender, decision) = watch::channel(None);
    let (watermark_sender, watermark) = watch::channel(GtidSet::new());
    let (classify, classify_requests) = mpsc::channel(QUEUE_CAPACITY);
    let guard_path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    let shared = Shared {
        config: node,
        server,
        decision,
        watermark,
        guard: GuardFile::new(guard_path.clone(), &boot_id),
        metrics: Arc::default(),
        classify,
    };
    let (guard_sender, guard_running) = watch::channel(None);
    tokio::spawn(watch_guard(guard_path, guard_sender, shared.server.clone()));

    // ZooKeeper.
    let (fatal, fatal_errors) = mpsc::channel(QUEUE_CAPACITY);
    let coordination = Coordination::start(
        &config,
        &shared,
        startup.predecessor,
        startup.inherited.is_some(),
        guard_running.clone(),
        fatal.clone(),
    );
    let zookeeper = coordination.executor;
    let ctx = TaskContext {
        config: Arc::new(config.clone()),
        shared: shared.clone(),
        target: own_target(&config),
        mysqld: mysqld::watch_process(&config),
        snapshot: zookeeper.viewer.view(),
    };

    // Hooks and fencing.
    let (cycle_sender, last_cycle) = watch::channel(None);
    let (hook_config_sender, hook_config) = watch::channel(config.hooks.clone());
    let hooks = hooks::start(&ctx, hook_config, last_cycle.clone(), coordination.archive.clone());
    let deadline = Deadline::new(zookeeper.keeper.until());
    let (fence_sender, fence_requests) = mpsc::channel(QUEUE_CAPACITY);
    let fencer = start_fencer(&ctx, deadline.clone(), fence_requests, panic, hooks.clone());

    // The lease file.
    let (lease_sender, lease) = watch::channel(None);
    let (failsafe_sender, failsafe_deadline) = watch::channel(None);
    tokio::spawn(mirror(
        zookeeper.keeper.lease(),
        failsafe_deadline,
        startup.lease_file,
        lease_sender,
    ));

    // The tasks that read the control loop's last view.
    let addresses = Addresses {
        ctx: ctx.clone(),
        last_cycle: last_cycle.clone(),
    };
    tokio::spawn(addresses.run());
    let listen = http::start(&ctx, last_cycle, guard_running, coordination.history);

    protect_from_swapping();

    // The tasks that work on MySQL.
    let (verify_sender, verify) = watch::channel(config.verify.clone());
    let (rotation_sender, rotated_config) = watch::channel(config);
    let (rejoin_sender, rejoin_results) = mpsc::channel(1);
    let (start_sender, start_requests) = mpsc::channel(1);
    let mysql = MysqlExecutor::new(ctx.clone());
    let mut flow_control = None;
    if mode == Mode::Observe {
        // Close the queue, so that no reading waits for a classification.
        drop(classify_requests);
    } else {
        // `observe` mode skips these. It must persist nothing that a later run in another mode would rely on.
        start_recorders(&ctx);
        tokio::spawn(watch_rejoins(ctx.clone(), state_changes, rejoin_results));
        tokio::spawn(watch_unit(mysql.clone(), start_requests));
        tokio::spawn(watch_no_ops(ctx.clone(), classify_requests));
        tokio::spawn(compare_when_due(ctx.clone(), config_path.to_owned(), verify));
        flow_control = Some(tokio::spawn(apply_delay(ctx.clone())));
    }
    start_monitors(&ctx, rotated_config, watermark_sender);
    tokio::spawn(mysql.clone().keep_open());

    let reloader = Reloader {
        node: node_sender,
        hooks: hook_config_sender,
        verify: verify_sender,
        listen,
        rotated_config: rotation_sender,
        writer: zookeeper.writer.clone(),
        mysql: mysql.clone(),
    };

    let control_loop = ControlLoop {
        shared: shared.clone(),
        snapshot: zookeeper.viewer.view(),
        dispatcher: Dispatcher::restore(shared.server.files().controller(), startup.inherited),
        lease,
        deadline: deadline.clone(),
        acknowledged: failsafe_sender,
        decisions: decision_sender,
        snapshots: cycle_sender,
        zookeeper,
        mysql,
        archive: coordination.archive,
        starts: start_sender,
        fence: fence_sender,
        hooks,
        rejoined: rejoin_sender,
        renew: coordination.renew,
    };
    tokio::spawn(async move {
        let refusal = control_loop.run().await;
        let _ = fatal.send(SubcommandError::new(Exit::Refused, refusal)).await;
    });

    RunningAgent {
        ctx,
        fatal_errors,
        fencer,
        flow_control,
        deadline,
        registration: coordination.registration,
        reloader,
    }
}

fn start_fencer(
    ctx: &TaskContext,
    deadline: Deadline,
    requests: mpsc::Receiver<(Reason, IfBlocked)>,
    panic: PanicFlag,
    hooks: mpsc::Sender<hooks::HookRequest>,
) -> JoinHandle<()> {
    let mut fence = mysqld::fence(&ctx.config, ctx.mysqld.clone());
    fence.retarget(&ctx.target);
    fence.share_proofs(mysqld::shared_proof(&ctx.config, &ctx.shared.config.borrow().boot_id));

    let fencer = Fencer {
        shared: ctx.shared.clone(),
        fence,
        deadline,
        requests,
        panic,
        killed: ExitRecord::new(&ctx.config),
        hooks,
        last_fence: None,
    };
    tokio::spawn(fencer.run())
}

fn protect_from_swapping() {
    if let Err(error) = crate::os::runtime::memory::lock() {
        let warning = Message::new("cannot protect the agent from swapping")
            .with_hint("set LimitMEMLOCK=infinity; in a container, also raise its memlock limit");
        warn!(event = "memory", %error, "{warning}");
    }
}

/// Starts the tasks that persist what they learn about the host and the server.
fn start_recorders(ctx: &TaskContext) {
    let config = ctx.config.clone();
    tokio::task::spawn_blocking(move || home::record(&config));
    tokio::spawn(manage_events(ctx.clone()));
    tokio::spawn(record_last_seen(ctx.clone()));
    tokio::spawn(watch_errant(ctx.clone()));
}

/// Starts the tasks that monitor the local server and its peers in every mode.
fn start_monitors(ctx: &TaskContext, rotated_config: watch::Receiver<Config>, watermarks: watch::Sender<GtidSet>) {
    tokio::spawn(watch_connections(ctx.clone()));
    tokio::spawn(watch_disk_space(ctx.shared.server.clone()));
    tokio::spawn(watch_saved_data(ctx.clone()));
    tokio::spawn(watch_lifecycle(ctx.clone()));
    tokio::spawn(watch_remote(ctx.clone(), rotated_config.clone()));
    tokio::spawn(watch_certificate(ctx.clone(), rotated_config.clone()));
    tokio::spawn(watch_suspicions(ctx.clone()));
    tokio::spawn(rehearse(ctx.clone(), rotated_config));
    tokio::spawn(Watcher::new(ctx.clone(), watermarks).run());
}

/// Returns the exit status after the fencing task has handled a panic or panicked itself. The latter is like a killed
/// agent: the next process takes over the lease, or the guard fences when it expires.
fn failed(fencing: Result<(), JoinError>) -> SubcommandError {
    let text = match fencing {
        Ok(()) => "an agent task panicked and triggered fencing",
        Err(_) => "the fencing task failed; the server may still be writable",
    };
    SubcommandError::new(Exit::No, Message::new(text).with_hint("see the log above"))
}

/// Prepares for a requested stop. Leaves the lease in place for the next process.
async fn shut_down(
    ctx: &TaskContext,
    flow_control: Option<JoinHandle<()>>,
    deadline: &Deadline,
    registration: &Registration,
) {
    if let Some(task) = flow_control {
        task.abort();
        remove_delay(ctx).await;
    }

    let server = &ctx.shared.server;
    server.settle().await;

    // The next process may have to learn from our record in ZooKeeper that data is missing (`filters::inherited`).
    let has_filtered_data = server.inspect(|server| server.filtered.is_some());
    let has_lease = deadline.get().is_some();
    if !has_lease && !server.may_be_writable() && !has_filtered_data {
        let _ = tokio::time::timeout(UNREGISTER_TIMEOUT, registration.unregister()).await;
    }

    let lease_left = deadline.get().map(|deadline| deadline.until(now()));
    notify::stopping();
    log_stop(&ctx.shared, lease_left);
}

/// Logs that the agent stops, as a warning if that may cause a failover. `lease_left` is `None` without a lease.
fn log_stop(shared: &Shared, lease_left: Option<Duration>) {
    /// A pause that ends sooner leaves too little time for work on the agent.
    const LONG_PAUSE: Duration = Duration::from_secs(60);

    if let Some(left) = lease_left
        && shared.is_paused()
        && left > LONG_PAUSE
    {
        info!(
            event = "stopped",
            "stopping the primary's agent in a pause; its lease lasts {}",
            lasting(left)
        );
    } else if shared.role() == Role::Primary && shared.config.borrow().mode != Mode::Observe {
        let warning = Message::new(
            "stopping the primary's agent; if the lease expires, the server is fenced and the cluster fails over \
             as configured",
        )
        .with_hint("restart the agent now; before a longer stop, run 'mysql-ha-agent promote'");
        warn!(event = "stopped", "{warning}");
    } else {
        info!(event = "stopped", "stopping the agent");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Aborts the task, because a panic would disturb the test of the global panic hook.
    #[tokio::test]
    async fn failed_fencing_task_is_not_reported_as_a_fence() {
        let task = tokio::spawn(std::future::pending::<()>());
        task.abort();
        for (fencing, closed) in [(Ok(()), true), (task.await, false)] {
            let error = failed(fencing);
            let text = error.to_string();
            assert_eq!(
                (error.exit, text.contains("triggered fencing")),
                (Exit::No, closed),
                "{text}"
            );
        }
    }
}
