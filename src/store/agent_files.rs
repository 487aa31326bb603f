//! The files that the agent reads at its start, and then keeps in step with its state.

use std::time::Duration;

use tracing::warn;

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

/// Handles to the only writers of these files. No change blocks. The default has no files behind it.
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
        // `observe` mode must persist nothing that a later run in another mode would rely on.
        let writes = config.failover.mode != Mode::Observe;
        let retrying = writes.then_some::<fn(&_)>(|error| {
            let warning = Message::new("cannot write a state file, retrying").with_hint("repair state_dir");
            warn!(event = "not_noted", %error, "{warning}");
        });
        let unmarked = writes.then_some::<fn(&_)>(|error| {
            let warning = Message::new(
                "cannot mark this server as managed, retrying; until then, neither the guard nor an agent started \
                 without ZooKeeper will fence it",
            )
            .with_hint("make state_dir writable");
            warn!(event = "not_marked", %error, "{warning}");
        });
        let files = Self {
            state: Persisted::open(files::agent_state(config), retrying),
            writable_incarnation: Persisted::open(files::writable_incarnation(config), retrying),
            relaxed: Persisted::open(files::relaxed(&config.state_dir), retrying),
            member: Persisted::open(files::member(&config.state_dir), unmarked),
            filtered: Persisted::open(files::filtered(config), retrying),
        };
        let is_stale = import::is_newer_than(config, files::agent_state(config).path());
        let mut state = files
            .state
            .get()
            .filter(|_| !is_stale)
            .unwrap_or_else(|| import::read(config, boot_id, now));
        state.enter_boot(boot_id, now);
        files.state.set(Some(state));
        if writes {
            let (state, config) = (files.state.clone(), config.clone());
            tokio::spawn(async move {
                // Until then, a reboot needs the old files. Afterwards nothing reads them, so a failure is harmless.
                if state.stored().await {
                    tokio::task::spawn_blocking(move || import::purge(&config));
                }
            });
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
            let begun = server.fence.is_active().then_some(FenceState::Begun);
            state.fence = server.fence.completed().map(FenceState::Fenced).or(begun);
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
