//! Puts back what an action has stopped or lifted for the time that it runs.

use mysql_ha_core::model::action::MysqlKind;

use super::control::Control;
use crate::mysql::connection::Row;
use crate::mysql::connection::outcome::ControlError;

/// What the running action has changed for its own duration.
#[derive(Debug, Default)]
pub(super) struct Undo {
    /// Whether the action means to start the IO thread again. Otherwise it stops it for good.
    restarts_io_thread: bool,
    /// Likewise for the applier.
    restarts_applier: bool,
    /// The host and port from which the IO thread was receiving.
    io_thread: Option<[String; 2]>,
    applier: bool,
    super_read_only: bool,
}

impl Undo {
    /// Returns the empty record for an action of this kind.
    pub(super) fn for_action(kind: MysqlKind) -> Self {
        // A voter must not go back to the old primary (`docs/internals/hazards.md#4-ack-after-vote`).
        let restarts_both = kind.restarts_replication() && kind != MysqlKind::Fetch;
        Self {
            restarts_io_thread: restarts_both,
            restarts_applier: restarts_both || kind == MysqlKind::LiftDelay,
            ..Self::default()
        }
    }

    /// Records the running threads that `statement` stops, if any. `status` is the channel's row from before it.
    pub(super) fn record(&mut self, statement: &str, status: &Row) {
        let Some(threads) = statement.strip_prefix("STOP REPLICA") else {
            return;
        };
        let stops_io_thread = !threads.contains("SQL_THREAD") && status.text_or_empty("Replica_IO_Running") != "No";
        if stops_io_thread && self.restarts_io_thread {
            self.io_thread = Some(source_of(status));
        }
        let stops_applier = !threads.contains("IO_THREAD") && status.is_on("Replica_SQL_Running");
        self.applier |= stops_applier && self.restarts_applier;
    }

    /// Leaves both threads stopped, whatever becomes of the action.
    pub(super) fn keep_stopped(&mut self) {
        self.io_thread = None;
        self.applier = false;
    }
}

fn source_of(status: &Row) -> [String; 2] {
    ["Source_Host", "Source_Port"].map(|column| status.text_or_empty(column))
}

impl Control {
    /// Turns `super_read_only` off until [`Self::restore_super_read_only`], or until the action fails. `read_only` stays
    /// on. `purpose` completes "to …" in the log.
    pub(super) async fn lift_super_read_only(&mut self, purpose: &str) -> Result<(), ControlError> {
        tracing::info!(
            event = "super_read_only_lifted",
            "briefly disabling super_read_only to {purpose}; read_only stays ON"
        );
        self.undo.super_read_only = true;
        self.run("SET GLOBAL super_read_only=OFF", "disabling super_read_only")
            .await
    }

    /// Turns `super_read_only` on again, if the action has lifted it.
    pub(super) async fn restore_super_read_only(&mut self) -> Result<(), ControlError> {
        if self.undo.super_read_only {
            self.run("SET GLOBAL super_read_only=ON", "making the server read-only again")
                .await?;
            self.undo.super_read_only = false;
        }
        Ok(())
    }

    /// Starts the replication threads that the action has stopped.
    pub(super) async fn restart_threads(&mut self) -> Result<(), ControlError> {
        // First, because commits may be waiting for it. Whether it may acknowledge another source was not decided here.
        if let Some(source) = self.undo.io_thread.clone()
            && self
                .replica_status()
                .await?
                .is_some_and(|status| source_of(&status) == source)
        {
            self.run_on_channel("START REPLICA IO_THREAD", "starting the IO thread")
                .await?;
        }
        if self.undo.applier {
            self.start_applier().await?;
        }
        Ok(())
    }
}
