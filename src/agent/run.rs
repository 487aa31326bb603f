//! Startup, task setup, reloads and shutdown.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tracing::{info, warn};

use super::cluster::coordination::{Coordination, logins};
use super::cluster::renewal::{mirror, watch_guard};
use super::context::TaskContext;
use super::control_loop::ControlLoop;
use super::effects::certificate::watch_certificate;
use super::effects::connections::watch_connections;
use super::effects::events::record_disabled_events;
use super::effects::executors::MysqlExecutor;
use super::effects::fencer::{Fencer, on_panic};
use super::effects::flow_control::{apply_delay, remove_delay};
use super::effects::hooks;
use super::effects::persistence::{persist_high_water_mark, restore_server, watch_fence_marker};
use super::effects::rejoin::watch_rejoins;
use super::effects::unit::watch_unit;
use super::observers::addresses::Addresses;
use super::observers::disk_space::watch_disk_space;
use super::observers::diverged::watch_errant;
use super::observers::last_seen::record_last_seen;
use super::observers::no_ops::watch_no_ops;
use super::observers::rehearsal::rehearse;
use super::observers::remote::watch_remote;
use super::observers::unlogged::watch_unlogged_writes;
use super::observers::watcher::Watcher;
use super::reporting::http;
use super::shared::{Deadline, GuardFile, Shared, now};
use crate::config::Config;
use crate::config::sections::Hooks;
use crate::http::server::Endpoint;
use crate::local_server::directories::trusted_directories;
use crate::local_server::reload::reloads;
use crate::local_server::target::own_target;
use crate::local_server::{fingerprint, home, mysqld};
use crate::os::clock;
use crate::os::files::directory;
use crate::os::files::lease_file::{self, LeaseFile};
use crate::os::files::presence;
use crate::os::mysqld::process::is_dying;
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use crate::os::systemd::notify;
use crate::store::{self, ExitRecord, StateDir, StoreError};
use crate::zookeeper::writer::Writer;
use mysql_ha_core::controller::dispatcher::Dispatcher;
use mysql_ha_core::model::duration::lasting;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::{NodeConfig, Policy};
use mysql_ha_core::model::records::{Mode, Role, Stage};
use mysql_ha_core::model::view::LocalLease;

/// How long a stop waits for ZooKeeper.
const UNREGISTER_TIMEOUT: Duration = Duration::from_millis(500);

/// Identity and policy for the core.
///
/// # Errors
/// The host's boot id cannot be read.
pub fn node_config(config: &Config, instance: &str, managed: bool) -> std::io::Result<NodeConfig> {
    Ok(configured(
        config,
        &clock::boot_id()?,
        directory_id(&config.state_dir),
        instance,
        managed,
    ))
}

/// Builds [`NodeConfig`] from the configuration. Startup and reload both use this, so a reload cannot miss a key. The
/// other arguments are fixed for the process lifetime.
fn configured(config: &Config, boot_id: &str, home: Option<String>, instance: &str, managed: bool) -> NodeConfig {
    NodeConfig {
        cluster: config.cluster.clone(),
        name: config.name.clone(),
        address: config.mysql.advertise.to_string(),
        zone: config.zone.clone(),
        tags: config.tags.clone(),
        boot_id: boot_id.to_owned(),
        home,
        instance: instance.to_owned(),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        mode: config.failover.mode,
        cooldown: config.failover.cooldown,
        priority: config.failover.priority,
        durability: config.failover.durability,
        sync_replicas: config.failover.sync_replicas,
        max_lag: config.failover.max_lag,
        catch_up_timeout: config.failover.catch_up_timeout,
        max_catch_up: config.flow_control.max_catch_up,
        renew_interval: config.zookeeper.renew_interval,
        op_timeout: config.zookeeper.op_timeout,
        fencing_budget: config.fencing.budget,
        kill_connections: config.fencing.kill_connections,
        heartbeat_interval: config.heartbeat.interval,
        heartbeat_timeout: config.heartbeat.timeout,
        replication_user: config.mysql.replication.user.clone(),
        failsafe: config.failover.failsafe,
        fast_takeover: config.failover.fast_takeover,
        non_sync: !config.replica.sync,
        replica_source: config.replica.source.clone(),
        degrade: Policy {
            period: match config.degrade.check_period {
                Duration::ZERO => config.heartbeat.interval * 2,
                period => period,
            },
            times: Some(config.degrade.allow_times).filter(|times| *times > 0),
        },
        rejoin: config.rejoin.policy,
        service_unit: config.mysql.service_unit.clone(),
        pre_promote: config.hooks.pre_promote.is_some(),
        demotion_hooks: config.hooks.pre_demote.is_some() || config.hooks.switchover_aborted.is_some(),
        drain_timeout: config.switchover.drain_timeout,
        managed,
    }
}

/// Rebuilds `node` from the configuration in effect after a reload ([`Config::reloaded`]).
fn reconfigured(node: &NodeConfig, config: &Config) -> NodeConfig {
    configured(config, &node.boot_id, node.home.clone(), &node.instance, node.managed)
}

/// Identifies the directory by device and inode, because two agents may spell its path differently.
fn directory_id(state_dir: &std::path::Path) -> Option<String> {
    use std::os::unix::fs::MetadataExt;
    let found = std::fs::metadata(state_dir).ok()?;
    Some(format!("{:x}:{:x}", found.dev(), found.ino()))
}

/// Runs the agent until it is stopped, refuses to continue, or a task fails.
pub(crate) async fn run(config: Config, path: &std::path::Path) -> Result<(), SubcommandError> {
    let panic = on_panic();
    if let Err(why) = super::copies::check(&config) {
        // systemd tries again, because the network may still be starting.
        tokio::time::sleep(Duration::from_secs(2)).await;
        return Err(SubcommandError::new(Exit::No, why));
    }
    Startup::new(config)?.run(panic, path).await
}

/// Returns the error for `observe` mode on the primary, where the agent would let the lease expire without fencing.
pub(crate) fn observed_primary() -> Message {
    Message::new("failover.mode is observe, but this server is the primary and holds a valid lease")
        .with_hint("switch over first with 'mysql-ha-agent promote'")
}

/// State prepared before any task runs.
struct Startup {
    config: Config,
    node: NodeConfig,
    lease_file: Option<LeaseFile>,
    inherited: Option<LocalLease>,
    /// See [`predecessor`].
    predecessor: Option<String>,
}

impl Startup {
    fn new(config: Config) -> Result<Self, SubcommandError> {
        trusted_directories(&config)?;
        mysqld::check_process(&config)?;
        let state_dir = StateDir::take(&config.state_dir).map_err(|error| match error {
            // A killed predecessor stuck in disk I/O still holds the lock. Let systemd retry.
            StoreError::InUse { pid: Some(pid), .. } if is_dying(pid) => {
                SubcommandError::new(Exit::No, error.message().context("the previous agent is still exiting"))
            }
            StoreError::InUse { .. } => SubcommandError::new(Exit::Refused, error),
            // systemd keeps retrying, so the agent starts as soon as the disk recovers.
            _ if error.is_transient() => SubcommandError::new(Exit::No, error),
            _ => usage(error),
        })?;
        // The lock proves to the next agent that this one is dead, so only the exit of the process may release it.
        std::mem::forget(state_dir);
        let marker = store::member(&config.state_dir).try_read().unwrap_or_else(|error| {
            warn!(event = "marker_unreadable", %error, "ignoring the unreadable member.json");
            None
        });
        let managed = marker.is_some_and(|marker| marker.adopted && marker.cluster == config.cluster);
        let host = |error: std::io::Error| usage(format!("cannot read host information: {error}"));
        let instance = clock::new_instance().map_err(host)?;
        let mut node = node_config(&config, &instance, managed).map_err(host)?;
        let path = LeaseFile::path_in(&config.run_dir, &config.cluster, &config.name);
        let inherited = inherited_lease(&path, &node.boot_id);
        let predecessor = predecessor(&path, &node.boot_id);
        // A new `state_dir` has no marker, but a server made writable under our lease is still managed.
        node.managed |= inherited.is_some() && predecessor.is_some();
        if node.mode == Mode::Observe && inherited.is_some() {
            return Err(SubcommandError::new(Exit::Refused, observed_primary()));
        }
        let opened = (node.mode != Mode::Observe).then(|| LeaseFile::open(&path, &node.boot_id, &instance));
        let opened = opened.map(|file| file.map(|file| file.with_budget(node.fencing_budget)));
        let lease_file = opened.transpose().unwrap_or_else(|error| {
            warn!(event = "lease_file", %error, "cannot open the lease file; an agent restart will fence the server");
            None
        });
        Ok(Self {
            config,
            node,
            lease_file,
            inherited,
            predecessor,
        })
    }

    async fn run(
        self,
        panic: super::effects::fencer::PanicFlag,
        path: &std::path::Path,
    ) -> Result<(), SubcommandError> {
        let Startup {
            config,
            node,
            lease_file,
            inherited,
            predecessor,
        } = self;
        // `observe` mode must persist nothing that a later run in another mode would rely on.
        let observes = node.mode == Mode::Observe;
        let boot_id = node.boot_id.clone();
        let (node, node_receiver) = watch::channel(Arc::new(node));
        let (decisions, decision) = watch::channel(None);
        let (watermarks, watermark) = watch::channel(GtidSet::new());
        let server = restore_server(&config, &boot_id);
        tokio::spawn(persist_high_water_mark(server.clone()));
        let state_changes = directory::changes(config.state_dir.clone());
        tokio::spawn(watch_fence_marker(
            config.state_dir.clone(),
            state_changes.clone(),
            server.clone(),
        ));
        let guard_path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
        let guard = GuardFile::new(guard_path.clone(), &boot_id);
        let metrics = Arc::default();
        let (classify, unclassified) = mpsc::channel(4);
        let unclassified = (!observes).then_some(unclassified);
        let shared = Shared {
            config: node_receiver,
            server,
            decision,
            watermark,
            guard,
            metrics,
            classify,
        };
        let (fatal, mut ended) = mpsc::channel::<SubcommandError>(4);
        let (guards, guard) = watch::channel(None);
        tokio::spawn(watch_guard(guard_path, guards, shared.server.clone()));
        let Coordination {
            executor: zookeeper,
            archive,
            renew,
            history,
            name,
        } = Coordination::start(&config, &shared, predecessor, guard.clone(), fatal.clone());
        let ctx = TaskContext {
            config: Arc::new(config.clone()),
            shared: shared.clone(),
            target: own_target(&config),
            mysqld: mysqld::watch_process(&config),
            snapshot: zookeeper.viewer.view(),
        };

        let (orders, ordered) = mpsc::channel(4);
        let (snapshots, last_cycle) = watch::channel(None);
        let (commands, current_commands) = watch::channel(config.hooks.clone());
        let hooks = hooks::start(&ctx, current_commands, last_cycle.clone(), archive.clone());
        let deadline = Deadline::new(zookeeper.keeper.until());
        let holds_lease = deadline.clone();
        let mut fence = mysqld::fence(&config, ctx.mysqld.clone());
        fence.retarget(&ctx.target);
        let fencer = Fencer {
            shared: shared.clone(),
            fence,
            deadline: deadline.clone(),
            requests: ordered,
            panic,
            killed: ExitRecord::new(&config),
            hooks: hooks.clone(),
            last_fence: None,
        };
        let fenced = tokio::spawn(fencer.run());
        let (mirrored, lease) = watch::channel(None);
        let (acknowledged, acknowledgements) = watch::channel(None);
        tokio::spawn(mirror(zookeeper.keeper.lease(), acknowledgements, lease_file, mirrored));
        tokio::spawn(
            Addresses {
                ctx: ctx.clone(),
                last_cycle: last_cycle.clone(),
            }
            .run(),
        );
        let listen = http::start(&ctx, last_cycle, guard, history);
        if let Err(error) = crate::os::runtime::memory::lock() {
            let warning = Message::new("cannot protect the agent from swapping")
                .with_hint("set LimitMEMLOCK=infinity; in a container, also raise its memlock limit");
            warn!(event = "memory", %error, "{warning}");
        }

        let (rehearsed, configs) = watch::channel(config.clone());
        let (rejoined, rejoin_results) = mpsc::channel(1);
        let (starts, start_requests) = mpsc::channel(1);
        let mysql = MysqlExecutor::new(ctx.clone());
        if !observes {
            let recorded = ctx.config.clone();
            tokio::task::spawn_blocking(move || home::record(&recorded));
            tokio::spawn(record_disabled_events(ctx.clone()));
            tokio::spawn(record_last_seen(ctx.clone()));
            tokio::spawn(watch_errant(ctx.clone()));
            tokio::spawn(watch_rejoins(ctx.clone(), state_changes, rejoin_results));
            tokio::spawn(watch_unit(mysql.clone(), start_requests));
        }
        if let Some(requests) = unclassified {
            tokio::spawn(watch_no_ops(ctx.clone(), requests));
        }
        let flow_control = (!observes).then(|| tokio::spawn(apply_delay(ctx.clone())));
        tokio::spawn(watch_connections(ctx.clone()));
        tokio::spawn(watch_disk_space(shared.server.clone()));
        tokio::spawn(watch_remote(ctx.clone(), configs.clone()));
        tokio::spawn(watch_certificate(ctx.clone(), configs.clone()));
        tokio::spawn(watch_unlogged_writes(ctx.clone()));
        tokio::spawn(rehearse(ctx.clone(), configs));
        tokio::spawn(Watcher::new(ctx.clone(), watermarks).run());
        tokio::spawn(mysql.clone().keep_open());
        let writer = zookeeper.writer.clone();
        let reloader = Reloader {
            node,
            hooks: commands,
            listen,
            rehearsed,
            writer,
            mysql: mysql.clone(),
        };
        let control_loop = ControlLoop {
            shared: shared.clone(),
            snapshot: zookeeper.viewer.view(),
            dispatcher: Dispatcher::restore(shared.server.files().controller(), inherited),
            lease,
            deadline,
            acknowledged,
            decisions,
            snapshots,
            zookeeper,
            mysql,
            archive,
            starts,
            fence: orders,
            hooks,
            rejoined,
            renew,
        };
        tokio::spawn(async move {
            let refusal = control_loop.run().await;
            let _ = fatal.send(SubcommandError::new(Exit::Refused, refusal)).await;
        });
        tokio::select! {
            Some(end) = ended.recv() => Err(end),
            outcome = fenced => Err(failed(outcome)),
            // systemd starts a new process, which takes over.
            why = mysqld::await_moved_socket(&ctx.config) => Err(SubcommandError::new(Exit::No, why)),
            // Leave the lease in place for the next process.
            () = notify::stop_signal() => {
                if let Some(task) = flow_control {
                    task.abort();
                    remove_delay(&ctx).await;
                }
                shared.server.settle().await;
                // The next process may have to learn from the record that data is missing (`filters::inherited`).
                let is_marked = shared.server.inspect(|server| server.filtered.is_some());
                if holds_lease.get().is_none() && !shared.server.may_be_writable() && !is_marked {
                    let _ = tokio::time::timeout(UNREGISTER_TIMEOUT, name.unregister()).await;
                }
                stopped(&shared, holds_lease.get().map(|until| until.until(now())));
                Ok(())
            }
            end = reloader.run(config, path.to_owned()) => Err(end),
        }
    }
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

/// Returns an unexpired lease left by the previous process in this boot. The server may stay writable under it.
fn inherited_lease(path: &std::path::Path, boot_id: &str) -> Option<LocalLease> {
    let state = lease_file::read(path).unwrap_or_else(|error| {
        warn!(event = "lease_file", %error, path = %path.display(), "ignoring the unreadable lease file");
        None
    })?;
    let until = state.until.filter(|until| state.boot_id == boot_id && *until > now())?;
    // The file has no epoch. The core compares epochs only once `topology` is known, and then uses `master`.
    Some(LocalLease {
        epoch: 0,
        until,
        writes_enabled: true,
        inherited: true,
        failsafe_window: Duration::ZERO,
    })
}

/// Returns the instance that last held this agent's lease in this boot, if the unlocked lease file proves it dead. The
/// `state_dir` lock is no proof, since the directory may have been reconfigured. Call before opening the file.
fn predecessor(path: &std::path::Path, boot_id: &str) -> Option<String> {
    let state = lease_file::read(path).ok()?.filter(|state| state.boot_id == boot_id)?;
    // Take the lock instead of querying it: a file system without locks always looks unlocked.
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).ok()?;
    presence::lock(&file).unwrap_or(false).then_some(state.instance)
}

/// `lease` is the rest of this agent's lease.
fn stopped(shared: &Shared, lease: Option<Duration>) {
    /// A pause that ends sooner leaves too little time for work on the agent.
    const LONG_PAUSE: Duration = Duration::from_secs(60);
    notify::stopping();
    match lease {
        Some(left) if shared.is_paused() && left > LONG_PAUSE => {
            info!(
                event = "stopped",
                "stopping the primary's agent in a pause; its lease lasts {}",
                lasting(left)
            );
        }
        _ if shared.role() == Role::Primary && shared.config.borrow().mode != Mode::Observe => {
            let warning = Message::new(
                "stopping the primary's agent; if the lease expires, the server is fenced and the cluster fails over \
                 as configured",
            )
            .with_hint("restart the agent now; before a longer stop, run 'mysql-ha-agent promote'");
            warn!(event = "stopped", "{warning}");
        }
        _ => info!(event = "stopped", "stopping the agent"),
    }
}

/// Distributes reloadable settings and rotated secrets to the running tasks.
struct Reloader {
    node: watch::Sender<Arc<NodeConfig>>,
    hooks: watch::Sender<Hooks>,
    listen: watch::Sender<Option<Endpoint>>,
    rehearsed: watch::Sender<Config>,
    writer: Writer,
    mysql: MysqlExecutor,
}

impl Reloader {
    /// Applies each configuration reloaded on SIGHUP. Never completes.
    async fn run(self, mut config: Config, path: std::path::PathBuf) -> SubcommandError {
        let mut reloads = reloads(path);
        let fingerprints = fingerprint::of_agent(&config);
        self.mysql
            .ctx
            .shared
            .server
            .update(|server| server.fingerprints = fingerprints);
        if config.rotation().is_some() {
            self.rotate(&config).await;
        }
        while let Some(next) = reloads.recv().await {
            let changes = config.reload_differences(&next);
            info!(
                event = "reloaded",
                applied = changes.applied.join(","),
                "configuration reloaded"
            );
            if !changes.needs_restart.is_empty() {
                let keys = changes.needs_restart.join(",");
                warn!(event = "needs_restart", keys, "some changed keys require a restart");
            }
            let rotation = config.rotation();
            config = config.reloaded(&next);
            // Hooks first: a promotion that requests `pre_promote` must find its command.
            self.hooks.send_replace(config.hooks.clone());
            self.node
                .send_modify(|node| *node = Arc::new(reconfigured(node, &config)));
            http::listen_at(&self.listen, &config);
            if config.rotation() != rotation {
                self.rotate(&config).await;
            }
        }
        std::future::pending().await
    }

    /// Applies the secrets of `config`, and then publishes its `rotation`. Other hosts rely on that order. A restart
    /// would interrupt the health checks and failover readiness.
    async fn rotate(&self, config: &Config) {
        let MysqlExecutor { ctx, control, .. } = &self.mysql;
        let mut control = control.lock().await;
        control.settings.replication_password = config.mysql.replication.password.reveal().to_owned();
        control.settings.replication_tls = config.mysql.replication.tls;
        control.has_old_password |= config.rotation().is_some_and(|it| it.stage == Stage::Switching);
        ctx.target.rotate(&own_target(config));
        self.writer.set_logins(logins(config));
        self.rehearsed.send_replace(config.clone());
        let loaded = (config.rotation(), fingerprint::of_agent(config));
        ctx.shared
            .server
            .update(|server| (server.rotation, server.fingerprints) = loaded);
    }
}

/// A moment long past, for tests of the inherited lease.
#[cfg(test)]
const NEVER: mysql_ha_core::model::time::Moment = mysql_ha_core::model::time::Moment(1);

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets each key to a non-default value.
    #[test]
    fn every_reloadable_key_reaches_the_controller() {
        let least = "cluster: orders\nname: db1\nzookeeper: {hosts: ['zk1:2181'], session_timeout: 4s}\n\
                     mysql: {user: agent, password: a, advertise: 'db1:3306', \
                     replication: {user: repl, password: b}}\n";
        let read = |more: &str| {
            let failover = if more.contains("failover: {") {
                ""
            } else {
                "failover: {durability: lossless}\n"
            };
            crate::config::parse(&format!("{least}{failover}{more}"), "agent.yaml", &|_| None).unwrap()
        };
        let before = read("");
        let running = node_config(&before, "instance", true).unwrap();
        for more in [
            "failover: {durability: async}",
            "failover: {durability: lossless, sync_replicas: 2}",
            "failover: {durability: lossless, priority: 7}",
            "failover: {durability: lossless, max_lag: 7s}",
            "failover: {durability: lossless, catch_up_timeout: 7s}",
            "degrade: {check_period: 7s}",
            "degrade: {allow_times: 7}",
            "degrade: {allow_times: 0}",
            "fencing: {kill_connections: false}",
            "tags: {rack: seven}",
            "hooks: {pre_promote: /bin/true}",
            "hooks: {pre_demote: /bin/true}",
            "switchover: {drain_timeout: 7s}",
            "flow_control: {max_catch_up: 7s}",
            "replica: {sync: false}",
            "replica: {sync: false, source: db2}",
        ] {
            let next = read(more);
            let applied = reconfigured(&running, &before.reloaded(&next));
            assert_eq!(
                before.reload_differences(&next).needs_restart,
                Vec::<String>::new(),
                "{more}"
            );
            assert_ne!(applied, running, "{more} is not applied");
            assert_eq!(applied, node_config(&next, "instance", true).unwrap(), "{more}");
        }
        // A key that needs a restart keeps its value, even if a reloadable key changes with it.
        let next = read("failover: {durability: lossless, mode: manual, priority: 7}");
        let applied = reconfigured(&running, &before.reloaded(&next));
        assert_eq!((applied.mode, applied.priority), (running.mode, 7));
    }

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

    #[test]
    fn expired_lease_or_one_from_another_boot_is_not_inherited() {
        let folder = tempfile::tempdir().unwrap();
        let path = LeaseFile::path_in(folder.path(), "orders", "db1");
        assert_eq!(
            (inherited_lease(&path, "boot"), predecessor(&path, "boot")),
            (None, None)
        );
        let mut file = LeaseFile::open(&path, "boot", "one").unwrap();
        let until = now() + std::time::Duration::from_secs(60);
        file.write(Some(until)).unwrap();
        assert_eq!(inherited_lease(&path, "boot").map(|lease| lease.until), Some(until));
        assert_eq!(inherited_lease(&path, "another boot"), None);
        // Only another process can see our lock, so a live holder is not tested here (`os::files::presence`).
        assert_eq!(predecessor(&path, "boot").as_deref(), Some("one"));
        assert_eq!(predecessor(&path, "another boot"), None);
        file.write(Some(NEVER)).unwrap();
        assert_eq!(inherited_lease(&path, "boot"), None);
        file.write(None).unwrap();
        assert_eq!(inherited_lease(&path, "boot"), None);
    }
}
