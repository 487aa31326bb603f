//! Restores the agent's state from the state files ([`crate::store`]), and keeps the two in step.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::agent::shared::{ServerCell, ServerWriters, now};
use crate::config::Config;
use crate::core::controller::dispatcher::Persist;
use crate::core::eligibility::policy::WritableEpoch;
use crate::core::local_state::DurableState;
use crate::model::action::Demotion;
use crate::model::filtered::FilteredData;
use crate::model::high_water_mark::HighWaterMark;
use crate::model::records::Mode;
use crate::model::rejoin::CloneRecord;
use crate::model::time::Moment;
use crate::store::{self, InBoot, Member, Persisted, StateFile};

/// Restores the server state that the previous process persisted. Call before any task runs, so that a restarted agent
/// cannot lift a manual fence.
pub fn restore_server(config: &Config, boot_id: &str) -> ServerCell {
    let fence = store::fenced(config).read();
    // The time serves as a loss count that `topology` cannot contain yet.
    let unknown_high_water = HighWaterMark::unknown(jiff::Timestamp::now().as_millisecond().unsigned_abs());
    let high_water =
        read_or(store::high_water(config), unknown_high_water, "not counting its vote until it has caught up");
    let filtered = read_or(store::filtered(config), FilteredData::unknown(), "treating its data as filtered");
    let relaxed_in = read_or(store::relaxed(&config.state_dir), "unknown".to_owned(), "distrusting its data");
    let clone_record =
        read_or(store::clone_state(&config.state_dir), CloneRecord::unknown(), "treating its data as incomplete");
    let termination = store::ended(config).read().filter(|end| end.is_from(boot_id));
    let marker = store::manual_fence(&config.state_dir);
    let manually_fenced = marker.path().try_exists().unwrap_or_else(|error| {
        warn!(
            event = "marker_unreadable", %error, marker = %marker.path().display(),
            "cannot check for a manual fence; assuming there is none"
        );
        false
    });
    // `observe` mode must persist nothing that a later run in another mode would rely on.
    let writers = (config.failover.mode != Mode::Observe).then(|| ServerWriters::start(config));
    let cell = ServerCell::new(fence, high_water.unwrap_or_default(), writers);
    cell.update(|server| {
        server.managed_uuid = store::member(&config.state_dir).read().map(|marker| marker.server_uuid);
        server.filtered = filtered;
        server.relaxed_in = relaxed_in;
        server.until_on = store::until(config).read();
        server.termination = termination;
        server.manually_fenced = manually_fenced;
        server.clone_record = clone_record;
    });
    cell
}

/// Reads a file that can speak against the server's data. Assumes `worst_case` if it is unreadable.
fn read_or<T>(file: StateFile<T>, worst_case: T, effect: &str) -> Option<T> {
    file.try_read().unwrap_or_else(|error| {
        warn!(event = "note_unreadable", %error, "cannot read a state file of this server; {effect}");
        Some(worst_case)
    })
}

/// Tracks the manual fence marker. `fence` makes the server read-only itself. The marker tells the agent to keep it so
/// and to release the lease.
///
/// This is a separate task, so that a stalled `state_dir` cannot block decisions. They use the last known value
/// meanwhile.
pub(crate) async fn watch_fence_marker(state_dir: PathBuf, mut changes: watch::Receiver<()>, server: ServerCell) {
    let marker = store::manual_fence(&state_dir).path().to_owned();
    let mut warned = false;
    while changes.changed().await.is_ok() {
        match tokio::fs::try_exists(&marker).await {
            Ok(exists) => {
                warned = false;
                // Compare with the view, so that each check corrects a wrong value.
                if server.inspect(|server| server.manually_fenced) != exists {
                    info!(event = "fence_marker", fenced = exists, "the manual fence was set or cleared");
                    server.update(|server| server.manually_fenced = exists);
                }
            }
            Err(error) if !warned => {
                warned = true;
                warn!(
                    event = "marker_unreadable", %error, marker = %marker.display(),
                    "cannot check for a manual fence; keeping the last known state"
                );
            }
            Err(_) => {}
        }
    }
}

/// Interval for persisting the GTID high-water mark. If the agent is killed, the loss of newer GTIDs goes unnoticed.
const HIGH_WATER_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically persists the GTID high-water mark.
pub async fn persist_high_water_mark(server: ServerCell) {
    loop {
        sleep(HIGH_WATER_INTERVAL).await;
        server.persist_high_water();
    }
}

/// Reads the persisted epoch. A timestamp from another boot is meaningless and is replaced by the later `now`.
pub fn writable_epoch(file: &StateFile<InBoot<WritableEpoch>>, boot_id: &str, now: Moment) -> Option<WritableEpoch> {
    let stored = file.read()?;
    Some(if stored.boot_id == boot_id { stored.value } else { WritableEpoch { at: now, ..stored.value } })
}

/// The only writers of the controller's state files.
#[derive(Debug)]
pub struct ControllerFiles {
    /// Shared with the MySQL executor, which waits for it before it enables writes.
    pub writable_incarnation: Persisted<String>,
    /// Shared with the hook runner, which waits for it before `pre_demote`.
    pub demotion: Persisted<Demotion>,
    epoch: Persisted<InBoot<WritableEpoch>>,
    unmanaged: Persisted<String>,
    member: Persisted<Member>,
    cluster: String,
    boot_id: String,
}

impl ControllerFiles {
    /// Reads the files and starts their writers. Must run within tokio.
    pub fn open(config: &Config, boot_id: &str) -> (Self, DurableState) {
        let (writable_incarnation, epoch, unmanaged) =
            (store::writable_incarnation(config), store::epoch(config), store::unmanaged_replicas(config));
        let demotion = store::demotion(config);
        let state = DurableState {
            writable_incarnation: writable_incarnation.read(),
            writable_epoch: writable_epoch(&epoch, boot_id, now()),
            unmanaged: unmanaged.read(),
            demotion: demotion.read(),
        };
        let member = Persisted::start_with_warning(store::member(&config.state_dir), |error| {
            warn!(
                event = "not_marked", %error,
                "cannot mark this server as managed, retrying; until then, neither the guard nor an agent \
                 started without ZooKeeper will fence it; hint: make state_dir writable"
            );
        });
        let files = Self {
            writable_incarnation: Persisted::start(writable_incarnation),
            demotion: Persisted::start(demotion),
            epoch: Persisted::start(epoch),
            unmanaged: Persisted::start(unmanaged),
            member,
            cluster: config.cluster.clone(),
            boot_id: boot_id.to_owned(),
        };
        (files, state)
    }

    /// Submits a change without blocking.
    pub fn write(&self, change: Persist) {
        match change {
            Persist::WritableIncarnation(incarnation) => self.writable_incarnation.set(incarnation),
            Persist::WritableEpoch(value) => self.epoch.set(Some(InBoot { boot_id: self.boot_id.clone(), value })),
            Persist::Unmanaged(replicas) => self.unmanaged.set(replicas),
            Persist::Demotion(demotion) => self.demotion.set(demotion),
            Persist::Managed(server_uuid) => {
                self.member.set(Some(Member { cluster: self.cluster.clone(), server_uuid, adopted: true }));
            }
        }
    }
}
