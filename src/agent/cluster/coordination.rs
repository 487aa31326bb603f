//! Starts the agent's ZooKeeper session and every task that uses it. None of them needs MySQL, so the fleet benchmark
//! runs them too.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tracing::{debug, error};

use super::admission::AdmissionCheck;
use super::renewal::RenewalTask;
use crate::agent::effects::executors::{ZookeeperExecutor, write_archive_records};
use crate::agent::shared::{BusyFlag, Shared};
use crate::config::Config;
use crate::config::sections::Readers;
use crate::local_server::target::files;
use crate::os::clock;
use crate::os::runtime::exit::{SubcommandError, usage};
use crate::zookeeper::lease_keeper::LeaseKeeper;
use crate::zookeeper::registration::Registration;
use crate::zookeeper::session::{self, Auth, SessionHandle};
use crate::zookeeper::tree::Tree;
use crate::zookeeper::viewer::{Viewer, watch_cluster};
use crate::zookeeper::writer::Writer;
use mysql_ha_core::model::action::Write;
use mysql_ha_core::model::records::{HistoryRecord, Mode};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::records::gtid_base;

/// Number of role changes served, as in `history`.
const HISTORY_LENGTH: usize = 20;
/// History refresh interval when nothing has changed.
const HISTORY_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How many incident and history records can wait to be written.
const ARCHIVE_QUEUE_CAPACITY: usize = 64;

/// The latest role changes. `None` until they have been read once.
pub(crate) type History = watch::Receiver<Option<Arc<Vec<HistoryRecord>>>>;

/// The control loop's handles to the ZooKeeper tasks.
#[derive(Debug)]
pub struct Coordination {
    /// Writes transactions, and has the snapshot and the lease.
    pub executor: ZookeeperExecutor,
    /// Queues incident and history records.
    pub archive: mpsc::Sender<Write>,
    /// Asks for a renewal or publication now.
    pub renew: mpsc::Sender<()>,
    /// The latest role changes.
    pub(crate) history: History,
    /// Our node below `agents`.
    pub(crate) registration: Arc<Registration>,
}

impl Coordination {
    /// Connects in the background. `predecessor` is a dead process whose registration may be replaced. `guard` is
    /// whether a guard runs on this host. `fatal` receives a reason to exit.
    pub fn start(
        config: &Config,
        shared: &Shared,
        predecessor: Option<String>,
        has_inherited_lease: bool,
        guard: watch::Receiver<Option<bool>>,
        fatal: mpsc::Sender<SubcommandError>,
    ) -> Self {
        let keep_session = true;
        let session_handle = connect(config, keep_session);
        let (viewer, writer) = open_tree(config, &session_handle);
        let writer = writer.abbreviating(viewer.view());

        let registration =
            Arc::new(Registration::new(writer.clone(), config.name.clone(), clock::now).after(predecessor));
        let instance = shared.config.borrow().instance.clone();
        let keeper = LeaseKeeper::new(
            writer.clone(),
            registration.clone(),
            config.name.clone(),
            instance,
            clock::now,
        );
        let keeper = Arc::new(keeper);

        let (renew, publish_now) = mpsc::channel(1);
        let renewals = RenewalTask {
            shared: shared.clone(),
            keeper: keeper.clone(),
            registration: registration.clone(),
            writer: writer.clone(),
            snapshot: viewer.view(),
            admission: Some(AdmissionCheck {
                shared: shared.clone(),
                snapshot: viewer.view(),
                has_inherited_lease,
            }),
            registered_session: 0,
            registration_error: None,
            missing_since: None,
            guard,
            publish_now,
            fatal: fatal.clone(),
        };
        tokio::spawn(renewals.run());

        let (archive, archive_queue) = mpsc::channel(ARCHIVE_QUEUE_CAPACITY);
        tokio::spawn(write_archive_records(writer.clone(), archive_queue));
        let (history_sender, history) = watch::channel(None);
        tokio::spawn(cache_history(writer.clone(), viewer.view(), history_sender));

        if config.failover.mode != Mode::Observe {
            tokio::spawn(prune(session_handle.clone(), writer.clone()));
            tokio::spawn(maintain_gtid_base(writer.clone(), viewer.view()));
            if config.zookeeper.auth().is_some() {
                tokio::spawn(super::acl::maintain(config.name.clone(), writer.clone(), viewer.view()));
            }
        }
        tokio::spawn(watch_timing(session_handle, config.clone(), fatal));

        let executor = ZookeeperExecutor {
            busy: BusyFlag::default(),
            keeper,
            viewer,
            writer,
            refused: Arc::default(),
        };
        Self {
            executor,
            archive,
            renew,
            history,
            registration,
        }
    }
}

/// Starts watching the cluster's tree.
pub(crate) fn open_tree(config: &Config, session_handle: &SessionHandle) -> (Viewer, Writer) {
    let tree = Tree::new(&config.zookeeper.root, &config.cluster);
    let viewer = watch_cluster(session_handle, tree.clone(), clock::now);
    let writer = Writer::new(session_handle, tree);
    (viewer, writer)
}

/// Stores a new GTID base whenever one is due. A failed write only leaves the records long, and is tried again.
async fn maintain_gtid_base(writer: Writer, snapshots: watch::Receiver<Arc<ClusterSnapshot>>) {
    const INTERVAL: Duration = Duration::from_secs(1);

    loop {
        sleep(INTERVAL).await;
        let snapshot = snapshots.borrow().clone();
        if let Some(write) = gtid_base::replacement(&snapshot) {
            writer.commit(&write).await;
        }
    }
}

/// Starts connecting to the configured ensemble in the background. Set `keep_session` if the session must outlive
/// the process.
pub(crate) fn connect(config: &Config, keep_session: bool) -> SessionHandle {
    let zookeeper = &config.zookeeper;
    let options = session::Options {
        hosts: zookeeper.hosts.iter().map(ToString::to_string).collect(),
        session_timeout: zookeeper.session_timeout,
        op_timeout: zookeeper.op_timeout,
        logins: logins(config),
        tls: zookeeper.tls().map(|tls| files("zookeeper.tls", tls)),
        keep_session,
    };
    SessionHandle::open(options, clock::now)
}

/// Returns an identity for each password in `zookeeper.auth`.
pub(crate) fn logins(config: &Config) -> Vec<Auth> {
    let Some(auth) = config.zookeeper.auth() else {
        return Vec::new();
    };
    let readers = match &auth.readers {
        Readers::World => session::Readers::World,
        Readers::Digests(digests) => session::Readers::Digest(digests.clone()),
    };

    auth.passwords()
        .map(|password| Auth {
            user: auth.user.clone(),
            password: password.reveal().to_owned(),
            readers: readers.clone(),
        })
        .collect()
}

/// Interval for pruning `history` and `incidents`.
const PRUNE_INTERVAL: Duration = Duration::from_hours(1);
/// The interval while more may remain. Each pass removes a limited batch.
const PRUNE_BATCH_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps `history` and `incidents` bounded. Every agent runs this, since an idle pass costs only two listings.
async fn prune(session_handle: SessionHandle, writer: Writer) {
    loop {
        let pruned = match session_handle.connected(PRUNE_INTERVAL).await {
            Ok(_) => writer.prune().await,
            Err(why) => Err(why),
        };
        debug!(
            event = "pruned",
            ?pruned,
            "removed the oldest incidents and role changes"
        );

        let interval = match pruned {
            Ok(0) => PRUNE_INTERVAL,
            Ok(_) | Err(_) => PRUNE_BATCH_INTERVAL,
        };
        sleep(interval).await;
    }
}

/// Checks the lease timing against the granted session timeout, at startup and after each reconnection.
/// A timeout that is too short stops the agent at startup, and is only logged later.
async fn watch_timing(session_handle: SessionHandle, config: Config, fatal: mpsc::Sender<SubcommandError>) {
    let mut changes = session_handle.changes();
    let mut is_first_session = true;
    loop {
        if let Ok(granted) = session_handle.live().map(|live| live.granted) {
            let timing = config.timing(granted);
            match timing.check() {
                Ok(()) => {}
                Err(error) if is_first_session => {
                    let context = format!("ZooKeeper granted a session timeout of {:.1} s", granted.as_secs_f64());
                    let _ = fatal.send(usage(error.message().context(context))).await;
                    return;
                }
                Err(error) => {
                    error!(event = "timing", %error, "ZooKeeper now grants a session timeout that is too short")
                }
            }
            is_first_session = false;
        }

        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Caches the latest role changes. Refreshes after each promotion and periodically.
async fn cache_history(
    writer: Writer,
    mut snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    history_sender: watch::Sender<Option<Arc<Vec<HistoryRecord>>>>,
) {
    let mut retry_delay = Duration::ZERO;
    loop {
        let epoch = primary_epoch(&snapshot.borrow_and_update());
        match writer.history(HISTORY_LENGTH).await {
            Ok(records) => drop(history_sender.send_replace(Some(Arc::new(records)))),
            Err(why) => debug!(why = why.to_string(), "cannot read the history"),
        }

        // The history record is written shortly after the role change becomes visible.
        sleep(Duration::from_secs(1)).await;
        let is_stale = match history_sender.borrow().as_deref() {
            Some(records) => lacks_promotion(records, epoch),
            None => true,
        };

        let delay = if is_stale {
            // Back off, because a record that the primary could not write never appears.
            retry_delay = (retry_delay * 2 + Duration::from_secs(1)).min(HISTORY_REFRESH_INTERVAL);
            retry_delay
        } else {
            retry_delay = Duration::ZERO;
            HISTORY_REFRESH_INTERVAL
        };

        let primary_changed = snapshot.wait_for(|snapshot| primary_epoch(snapshot) != epoch);
        if timeout(delay, primary_changed).await.is_ok() {
            retry_delay = Duration::ZERO;
        }
    }
}

/// Returns the epoch of the current primary, or `None` if there is no primary.
fn primary_epoch(snapshot: &ClusterSnapshot) -> Option<u64> {
    match snapshot.topology.record() {
        Some(topology) if topology.primary.is_some() => Some(topology.epoch),
        _ => None,
    }
}

/// Returns whether `records` should end with the promotion that began `epoch`, but do not. No record is expected for
/// the first epoch.
fn lacks_promotion(records: &[HistoryRecord], epoch: Option<u64>) -> bool {
    let expects_record = epoch.is_some_and(|epoch| epoch > 1);
    let newest_epoch = records.last().map(|record| record.epoch);
    expects_record && newest_epoch != epoch
}
