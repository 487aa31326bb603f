//! Polls mysqld's systemd unit (`mysql.service_unit`) after a fence or clone has terminated mysqld, and starts it on
//! request. The rules are in [`mysql_ha_core::recovery::restart`].
//!
//! Nothing waits for this task, because systemd can hang and a start can take minutes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{info, warn};

use super::executors::MysqlExecutor;
use crate::agent::shared::{Shared, now};
use crate::local_server::mysqld::MysqldWatch;
use crate::os::files::presence::StopFile;
use crate::os::systemd::systemctl::Systemctl;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::unit::{Start, Termination, Terminator, UnitObservation};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls the unit and handles start requests until the program ends. Returns at once if no unit is configured.
pub(crate) async fn watch_unit(mysql: MysqlExecutor, mut start_requests: mpsc::Receiver<()>) {
    let Some(name) = mysql.ctx.config.mysql.service_unit.clone() else {
        return;
    };

    let mut clone_done = mysql.control.lock().await.copied();
    let unit = UnitWatcher {
        name,
        systemctl: Systemctl::default(),
        shared: mysql.ctx.shared,
        mysqld: mysql.ctx.mysqld,
        stop_file: mysql.stop_file,
    };

    loop {
        tokio::select! {
            Some(()) = start_requests.recv() => unit.start().await,
            // CLONE reported that no supervisor will restart mysqld.
            Ok(()) = clone_done.changed() => unit.on_clone_done(),
            // The unit, the guard's report and the `prestop` file send no notifications.
            () = sleep(POLL_INTERVAL) => unit.poll().await,
        }
    }
}

struct UnitWatcher {
    name: String,
    systemctl: Systemctl,
    shared: Shared,
    mysqld: MysqldWatch,
    /// The file in which `prestop` records the incarnation that is being stopped.
    stop_file: Arc<StopFile>,
}

impl UnitWatcher {
    /// Records that the clone has terminated the mysqld incarnation on which it ran.
    fn on_clone_done(&self) {
        self.shared.server.update(|server| {
            if let Some(record) = &server.clone_record {
                server.termination = Some(Termination {
                    terminator: Terminator::Clone,
                    incarnation: record.incarnation.clone(),
                });
            }
        });
    }

    /// Records the unit's state, if mysqld is down because we terminated it.
    async fn poll(&self) {
        if !self.shared.server.inspect(Server::is_down) {
            return;
        }
        let Some(termination) = self.termination().await else {
            return;
        };

        let at = now();
        let unit = self.systemctl.query(&self.name).await;
        self.shared.server.update(|server| {
            if server.termination.as_ref() == Some(&termination) {
                server.unit = Some(UnitObservation { unit, at });
            }
        });
    }

    /// Returns the mysqld incarnation that we terminated, according to our fences, the guard's report and the `prestop`
    /// state file (cases 2 and 4 in [`mysql_ha_core::recovery::restart`]).
    async fn termination(&self) -> Option<Termination> {
        let known = self.shared.server.inspect(|server| server.termination.clone());
        let candidate = match &known {
            Some(termination) => Some(termination.clone()),
            None => self.termination_by_guard().await,
        };

        let boot_id = self.shared.boot_id();
        let stopped = self.stop_file.read().await.map(|stopped| stopped.incarnation);
        let latest = self.mysqld.borrow().as_ref().map(|mysqld| mysqld.incarnation(&boot_id));
        let termination = candidate.filter(|Termination { incarnation, .. }| {
            let has_restarted = latest.as_ref().is_some_and(|latest| latest != incarnation);
            let was_stopped_on_purpose = stopped.as_ref() == Some(incarnation);
            !has_restarted && !was_stopped_on_purpose
        });

        self.shared.server.update(|server| {
            // Keep a value that another task has stored meanwhile.
            if server.termination == known {
                server.termination.clone_from(&termination);
            }
        });
        termination
    }

    /// Returns the mysqld incarnation that the guard reports having killed, if any.
    async fn termination_by_guard(&self) -> Option<Termination> {
        let killed = self.shared.guard.report().await?.killed?;
        Some(Termination {
            terminator: Terminator::Fence,
            incarnation: killed.incarnation,
        })
    }

    /// Starts the unit, and records systemd's answer.
    async fn start(&self) {
        // Check again: mysqld may have started, or `prestop` may have run, since the request.
        let Some(termination) = self.termination().await else {
            return;
        };
        if !self.shared.server.inspect(Server::is_down) {
            return;
        }

        warn!(
            event = "starting_unit",
            unit = self.name,
            "starting mysqld, which is still down after a fence or clone"
        );
        self.shared.server.update(|server| server.start = Start::UnderWay);
        let answer = self
            .systemctl
            .start(&self.name, |unit| unit.may_start(termination.terminator))
            .await;
        match &answer {
            Ok(()) => info!(event = "unit_started", unit = self.name, "started mysqld's unit"),
            Err(why) => warn!(event = "unit_not_started", unit = self.name, %why, "cannot start mysqld's unit"),
        }

        let at = now();
        self.shared.server.update(|server| {
            // The result is irrelevant if mysqld is already back.
            let still_down = server.termination.is_some();
            server.start = if still_down {
                Start::Answered { at, answer }
            } else {
                Start::None
            };
        });
    }
}
