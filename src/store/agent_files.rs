//! The files that the agent reads at its start, and then keeps in step with its state.

use std::time::Duration;

use tracing::warn;

use super::error::StoreError;
use super::file::StateFile;
use super::formats::{AgentState, FenceState, Member};
use super::persisted::Persisted;
use super::{files, import};
use crate::config::Config;
use mysql_ha_core::local_state::DurableState;
use mysql_ha_core::model::fence::FenceStatus;
use mysql_ha_core::model::filtered::FilteredData;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::Moment;

/// How long an exiting agent waits for `state_dir`. Its successor needs the rest of the lease.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// Handles to the only writers of these files. Changing a value never blocks. The default has no files behind it.
#[derive(Debug, Clone, Default)]
pub struct AgentFiles {
    /// See [`files::agent_state`].
    pub state: Persisted<AgentState>,
    /// See [`files::writable_incarnation`].
    pub writable_incarnation: Persisted<String>,
    /// See [`files::relaxed`].
    pub relaxed: Persisted<String>,
    /// See [`files::member`].
    pub member: Persisted<Member>,
    filtered: Persisted<FilteredData>,
}

impl AgentFiles {
    /// Reads the files and starts their writers. Blocks on the disk, and must run within tokio.
    pub fn open(config: &Config, boot_id: &str, now: Moment) -> Self {
        let files = Self {
            state: open_file(config, files::agent_state(config), warn_not_written),
            writable_incarnation: open_file(config, files::writable_incarnation(config), warn_not_written),
            relaxed: open_file(config, files::relaxed(&config.state_dir), warn_not_written),
            member: open_file(config, files::member(&config.state_dir), warn_not_marked),
            filtered: open_file(config, files::filtered(config), warn_not_written),
        };

        // Without `agent.json`, the state may be in the files of 0.2.0.
        let mut state = files.state.get().unwrap_or_else(|| import::read(config, boot_id, now));
        state.enter_boot(boot_id, now);
        files.state.set(Some(state));

        if may_persist(config) {
            tokio::spawn(purge_imported_files(files.state.clone(), config.clone()));
        }
        files
    }

    /// Returns a server that has only the persisted state.
    pub fn server(&self, now: Moment) -> Server {
        let AgentState {
            fence,
            termination,
            until_on,
            high_water,
            ..
        } = self.state.get().unwrap_or_default();

        let mut server = Server {
            termination,
            until_on,
            high_water,
            filtered: self.filtered.get(),
            relaxed_in: self.relaxed.get(),
            managed_uuid: self.member.get().map(|member| member.server_uuid),
            ..Server::default()
        };

        match fence {
            Some(FenceState::Begun) => server.fence.begin(None, now),
            Some(FenceState::Fenced(reason)) => server.fence = FenceStatus::restore(reason),
            None => {}
        }
        server
    }

    /// Persists the state of the server. A growing high-water mark waits for [`Self::save_high_water`].
    pub fn save_server(&self, server: &Server) {
        self.filtered.set(server.filtered.clone());
        self.relaxed.set(server.relaxed_in.clone());

        self.state.update(|state| {
            state.fence = match server.fence.completed() {
                Some(reason) => Some(FenceState::Fenced(reason)),
                None if server.fence.is_active() => Some(FenceState::Begun),
                None => None,
            };
            state.termination.clone_from(&server.termination);
            state.until_on.clone_from(&server.until_on);

            // A restarted agent must not mistake this incarnation for the previous one.
            if state.high_water.losses() != server.high_water.losses() {
                state.high_water = server.high_water.persisted();
            }
        });
    }

    /// Persists the GTID high-water mark.
    pub fn save_high_water(&self, server: &Server) {
        self.state
            .update(|state| state.high_water = server.high_water.persisted());
    }

    /// Returns the persisted state of the controller.
    pub fn controller(&self) -> DurableState {
        let state = self.state.get().unwrap_or_default();
        DurableState {
            writable_incarnation: self.writable_incarnation.get(),
            ..state.controller
        }
    }

    /// Persists the state of the controller.
    pub fn save_controller(&self, mut controller: DurableState) {
        self.writable_incarnation.set(controller.writable_incarnation.take());
        self.state.update(|state| state.controller = controller);
    }

    /// Waits briefly until `state_dir` has every change.
    pub async fn flush(&self) {
        let Self {
            state,
            writable_incarnation,
            relaxed,
            member,
            filtered,
        } = self;

        let stored = async {
            tokio::join!(
                state.stored(),
                writable_incarnation.stored(),
                relaxed.stored(),
                member.stored(),
                filtered.stored()
            )
        };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, stored).await;
    }
}

/// Returns false in `observe` mode, which must persist nothing that a later run in another mode would rely on.
fn may_persist(config: &Config) -> bool {
    config.failover.mode != Mode::Observe
}

/// Reads `file` and starts its writer, which reports failures to `warn`. In `observe` mode, changes stay in memory.
fn open_file<T>(config: &Config, file: StateFile<T>, warn: fn(&StoreError)) -> Persisted<T>
where
    T: Clone + PartialEq + Send + Sync + 'static,
{
    if may_persist(config) {
        Persisted::open(file, Some(warn))
    } else {
        Persisted::open(file, None)
    }
}

fn warn_not_written(error: &StoreError) {
    let warning = Message::new("cannot write a state file, retrying").with_hint("repair state_dir");
    warn!(event = "not_noted", %error, "{warning}");
}

fn warn_not_marked(error: &StoreError) {
    let warning = Message::new(
        "cannot mark this server as managed, retrying; until then, neither the guard nor an agent started \
         without ZooKeeper will fence it",
    )
    .with_hint("make state_dir writable");
    warn!(event = "not_marked", %error, "{warning}");
}

/// Removes the files of 0.2.0 once `state` is on disk. Until then, the agent would need them after a reboot. Afterwards
/// nothing reads them, so a failure is harmless.
async fn purge_imported_files(state: Persisted<AgentState>, config: Config) {
    if state.stored().await {
        tokio::task::spawn_blocking(move || import::purge(&config));
    }
}
