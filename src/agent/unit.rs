//! Polls mysqld's systemd unit (`mysql.service_unit`) after a fence or clone has terminated mysqld, and starts it on
//! request. The rules are in [`crate::core::recovery::restart`].
//!
//! Nothing waits for this task, because systemd can hang and a start can take minutes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use super::shared::{Shared, now};
use crate::host::files::presence::StopFile;
use crate::host::systemd::systemctl::Systemctl;
use crate::local::mysqld::MysqldWatch;
use crate::model::server::Server;
use crate::model::unit::{Start, Termination, Terminator, UnitObservation};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The task that watches and starts mysqld's unit.
#[derive(Debug)]
pub(crate) struct UnitWatcher {
    pub name: String,
    pub systemctl: Systemctl,
    /// Receives the results.
    pub shared: Shared,
    /// Requests to start the unit.
    pub start_requests: mpsc::Receiver<()>,
    pub mysqld: MysqldWatch,
    /// Changes when a clone completes and mysqld shuts itself down.
    pub clone_done: watch::Receiver<u32>,
    /// The file in which `prestop` records the incarnation that is being stopped.
    pub stop_file: Arc<StopFile>,
}

impl UnitWatcher {
    /// Runs until the program ends.
    pub(crate) async fn run(mut self) {
        loop {
            tokio::select! {
                Some(()) = self.start_requests.recv() => self.start().await,
                // CLONE reported that no supervisor will restart mysqld.
                Ok(()) = self.clone_done.changed() => self.on_clone_done(),
                // The unit, the guard's report and the `prestop` file send no notifications.
                () = sleep(POLL_INTERVAL) => self.poll().await,
            }
        }
    }

    fn on_clone_done(&self) {
        self.shared.server.update(|server| {
            let incarnation = server.clone_record.as_ref().map(|copy| copy.incarnation.clone());
            server.termination = incarnation
                .map(|incarnation| Termination { terminator: Terminator::Clone, incarnation })
                .or(server.termination.take());
        });
    }

    async fn poll(&mut self) {
        if !self.shared.server.inspect(Server::is_down) {
            return;
        }
        let Some(termination) = self.termination().await else { return };
        let at = now();
        let unit = self.systemctl.query(&self.name).await;
        self.shared.server.update(|server| {
            if server.termination.as_ref() == Some(&termination) {
                server.unit = Some(UnitObservation { unit, at });
            }
        });
    }

    /// Returns the mysqld incarnation that we terminated, according to our fences, the guard's report and the `prestop`
    /// state file (cases 2 and 4 in [`crate::core::recovery::restart`]).
    async fn termination(&mut self) -> Option<Termination> {
        let known = self.shared.server.inspect(|server| server.termination.clone());
        let by_guard = match known {
            Some(_) => None,
            None => self
                .shared
                .guard
                .killed()
                .await
                .map(|killed| Termination { terminator: Terminator::Fence, incarnation: killed.incarnation }),
        };
        let boot_id = self.shared.config.borrow().boot_id.clone();
        let stopped = self.stop_file.read().await.map(|stopped| stopped.incarnation);
        let last = self.mysqld.borrow().as_ref().map(|mysqld| mysqld.incarnation(&boot_id));
        let applies = |termination: &Termination| {
            last.as_ref().is_none_or(|last| *last == termination.incarnation)
                && stopped.as_ref() != Some(&termination.incarnation)
        };
        let termination = known.clone().or(by_guard).filter(applies);
        if termination != known {
            tracing::debug!(
                event = "own_end",
                process = termination.as_ref().map(|termination| termination.incarnation.as_str()),
                "updated the record of which mysqld process a fence or clone stopped"
            );
            self.shared.server.update(|server| {
                if server.termination == known {
                    server.termination.clone_from(&termination);
                }
            });
        }
        termination
    }

    async fn start(&mut self) {
        // Check again: mysqld may have started, or `prestop` may have run, since the request.
        let Some(termination) = self.termination().await.filter(|_| self.shared.server.inspect(Server::is_down)) else {
            return;
        };
        warn!(event = "starting_unit", unit = self.name, "starting mysqld, which is still down after a fence or clone");
        self.shared.server.update(|server| server.start = Start::UnderWay);
        let answer = self.systemctl.start(&self.name, |unit| unit.may_start(termination.terminator)).await;
        match &answer {
            Ok(()) => info!(event = "unit_started", unit = self.name, "started mysqld's unit"),
            Err(why) => warn!(event = "unit_not_started", unit = self.name, %why, "cannot start mysqld's unit"),
        }
        let at = now();
        self.shared.server.update(|server| {
            // The result is irrelevant if mysqld is already back.
            let still_down = server.termination.is_some();
            server.start = if still_down { Start::Answered { at, answer } } else { Start::None };
        });
    }
}
