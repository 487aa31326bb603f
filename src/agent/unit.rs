//! mysqld's systemd unit (`mysql.service_unit`): looked at while a mysqld that our own hand has ended is down, and started by order of the
//! decision loop. A task of its own, which nothing waits for: systemd may hang, and a start may take minutes. The rules stand in
//! [`crate::core::rows::restart`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use super::shared::{Shared, now};
use super::watcher::Watched;
use crate::core::unit::{Hand, OwnEnd, Start, UnitSeen};
use crate::core::view::Server;
use crate::host::presence::StopNote;
use crate::host::systemctl::Systemctl;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);

/// The unit of this host's mysqld.
#[derive(Debug)]
pub struct Units {
    /// Its name.
    pub name: String,
    /// Who asks systemd.
    pub systemctl: Systemctl,
    /// Where it is told.
    pub shared: Shared,
    /// Orders to start it.
    pub orders: mpsc::Receiver<()>,
    /// The process as the watch on it knows it.
    pub mysqld: Watched,
    /// Changes when a copy is complete and mysqld ends by itself.
    pub copied: watch::Receiver<u32>,
    /// Where `prestop` notes which life it is about to end.
    pub stop_note: Arc<StopNote>,
}

impl Units {
    /// Runs until the program ends.
    pub async fn run(mut self) {
        loop {
            tokio::select! {
                // The decision loop wants it started.
                Some(()) = self.orders.recv() => self.start().await,
                // CLONE has said that nobody restarts mysqld.
                Ok(()) = self.copied.changed() => self.copied(),
                // The unit, the guard's word and the note of `prestop` change without a sign.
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
    /// state file (cases 2 and 4 in [`crate::core::rows::restart`]).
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
            info!(event = "own_end", ?end, "updated the record of which mysqld process a fence or clone stopped");
            self.shared.server.change(|server| {
                if server.own_end == known {
                    server.own_end.clone_from(&end);
                }
            });
        }
        end
    }

    async fn start(&mut self) {
        // Once more: it may have been started, or its stop noted, since the order.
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
            // One that is there by now has ended the matter.
            let open = server.own_end.is_some();
            server.start = if open { Start::Answered { at, answer } } else { Start::None };
        });
    }
}
