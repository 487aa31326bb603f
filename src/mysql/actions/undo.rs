//! Records what an action has stopped or lifted for the time that it runs, so that it can be put back.

use mysql_ha_core::model::action::MysqlKind;

use crate::mysql::connection::Row;

/// What the running action has changed for its own duration.
#[derive(Debug, Default)]
pub(super) struct Undo {
    /// Whether the action means to start the IO thread again. Otherwise it stops it for good.
    restarts_io_thread: bool,
    /// Likewise for the applier.
    restarts_applier: bool,
    /// The host and port from which the IO thread was receiving.
    io_thread: Option<[String; 2]>,
    pub(super) applier: bool,
    pub(super) super_read_only: bool,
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

    /// Returns whether the action has stopped an IO thread that it means to start again.
    pub(super) fn has_stopped_io_thread(&self) -> bool {
        self.io_thread.is_some()
    }

    /// Returns whether to start the IO thread of the channel with this `status`. Not if the source has changed, because
    /// the action has not yet decided whether it may acknowledge the new one.
    pub(super) fn restarts_io_thread_of(&self, status: &Row) -> bool {
        self.io_thread == Some(source_of(status))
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
