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
use crate::host::presence::StopNote;
use crate::host::systemctl::Systemctl;
use crate::local::mysqld::Watched;
use crate::model::server::Server;
use crate::model::unit::{Hand, OwnEnd, Start, UnitSeen};

/// Polling interval.
const LOOK: Duration = Duration::from_secs(1);

/// The task that watches and starts mysqld's unit.
#[derive(Debug)]
pub struct Units {
    /// The unit's name.
    pub name: String,
    /// Runs `systemctl`.
    pub systemctl: Systemctl,
    /// Receives the results.
    pub shared: Shared,
    /// Requests to start the unit.
    pub orders: mpsc::Receiver<()>,
    /// The mysqld process.
    pub mysqld: Watched,
    /// Changes when a clone completes and mysqld shuts itself down.
    pub copied: watch::Receiver<u32>,
    /// The file in which `prestop` records the incarnation that is being stopped.
    pub stop_note: Arc<StopNote>,
}

impl Units {
    /// Runs until the program ends.
    pub async fn run(mut self) {
        loop {
            tokio::select! {
                Some(()) = self.orders.recv() => self.start().await,
                // CLONE reported that no supervisor will restart mysqld.
                Ok(()) = self.copied.changed() => self.copied(),
                // The unit, the guard's report and the `prestop` file send no notifications.
                () = sleep(LOOK) => self.look().await,
            }
        }
    }

    fn copied(&self) {
        self.shared.server.change(|server| {
            let life = server.copy.as_ref().map(|copy| copy.life.clone());
            server.own_end = life.map(|life| OwnEnd { hand: Hand::Copy, life }).or(server.own_end.take());
        });
    }

    async fn look(&mut self) {
        if !self.shared.server.look(Server::is_down) {
            return;
        }
        let Some(end) = self.end().await else { return };
        let at = now();
        let unit = self.systemctl.look(&self.name).await;
        self.shared.server.change(|server| {
            if server.own_end.as_ref() == Some(&end) {
                server.unit = Some(UnitSeen { unit, at });
            }
        });
    }

    /// Returns the mysqld incarnation that we terminated, according to our fences, the guard's report and the `prestop`
    /// state file (cases 2 and 4 in [`crate::core::recovery::restart`]).
    async fn end(&mut self) -> Option<OwnEnd> {
        let known = self.shared.server.look(|server| server.own_end.clone());
        let guards = match known {
            Some(_) => None,
            None => self.shared.guard.killed().await.map(|killed| OwnEnd { hand: Hand::Fence, life: killed.life }),
        };
        let boot_id = self.shared.own.borrow().boot_id.clone();
        let stopped = self.stop_note.read().await.map(|stopped| stopped.life);
        let last = self.mysqld.borrow().as_ref().map(|mysqld| mysqld.incarnation(&boot_id));
        let holds =
            |end: &OwnEnd| last.as_ref().is_none_or(|last| *last == end.life) && stopped.as_ref() != Some(&end.life);
        let end = known.clone().or(guards).filter(holds);
        if end != known {
            tracing::debug!(
                event = "own_end",
                process = end.as_ref().map(|end| end.life.as_str()),
                "updated the record of which mysqld process a fence or clone stopped"
            );
            self.shared.server.change(|server| {
                if server.own_end == known {
                    server.own_end.clone_from(&end);
                }
            });
        }
        end
    }

    async fn start(&mut self) {
        // Check again: mysqld may have started, or `prestop` may have run, since the request.
        let Some(end) = self.end().await.filter(|_| self.shared.server.look(Server::is_down)) else { return };
        warn!(event = "starting_unit", unit = self.name, "starting mysqld, which is still down after a fence or clone");
        self.shared.server.change(|server| server.start = Start::UnderWay);
        let answer = self.systemctl.start(&self.name, |unit| unit.may_start(end.hand)).await;
        match &answer {
            Ok(()) => info!(event = "unit_started", unit = self.name, "started mysqld's unit"),
            Err(why) => warn!(event = "unit_not_started", unit = self.name, %why, "cannot start mysqld's unit"),
        }
        let at = now();
        self.shared.server.change(|server| {
            // The result is irrelevant if mysqld is already back.
            let open = server.own_end.is_some();
            server.start = if open { Start::Answered { at, answer } } else { Start::None };
        });
    }
}
