//! Reads who replicates from a server, and tells whether an earlier reading still holds.
//!
//! A replica registers and sets its user variables before it requests the binary log. Its connection runs nothing else
//! afterwards. The same connection ids therefore mean the same replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use mysql_ha_core::model::facts::DumpThread;

use super::semi_sync::has_status;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, Row};
use crate::mysql::sessions::blockers::is_dump_thread;
use crate::mysql::sessions::dump_threads;

/// Lists the connections that have requested the binary log. It includes our own, which proves that the process list
/// works, and that this is the session of the earlier reading.
pub(super) const CONNECTIONS: &str = concat!(
    "(SELECT GROUP_CONCAT(t.PROCESSLIST_ID) FROM performance_schema.threads t \
     WHERE t.PROCESSLIST_ID = CONNECTION_ID() OR t.PROCESSLIST_COMMAND LIKE 'Binlog Dump%' OR ",
    is_dump_thread!(),
    ") AS connections"
);

#[derive(Debug, Clone)]
pub(super) struct Replicas {
    /// The UUIDs of the replicas that have registered with the server.
    pub(super) registered: Vec<String>,
    pub(super) dump_threads: Vec<DumpThread>,
    /// The id of the connection that has read them.
    reader: u32,
}

impl Replicas {
    pub(super) async fn read(connection: &mut Connection, limit: Duration) -> Result<Self, MysqlError> {
        // In this order, the registration of every dump thread is seen.
        let dump_threads = dump_threads::read(connection, limit).await?;
        let rows = connection.rows("SHOW REPLICAS", limit).await?;
        let uuids = rows.iter().filter_map(|row| row.text("Replica_UUID"));

        Ok(Self {
            registered: uuids.filter(|uuid| !uuid.is_empty()).collect(),
            dump_threads,
            reader: connection.id(),
        })
    }

    /// Returns whether `row` proves that nothing has changed. It must have [`CONNECTIONS`] and the semi-sync columns.
    pub(super) fn are_confirmed_by(&self, row: &Row) -> bool {
        if has_status(row, "Performance_schema_thread_instances_lost") {
            return false;
        }

        // A replica without a dump thread could leave unnoticed.
        if !self.registered.iter().all(|uuid| self.has_dump_thread(uuid)) {
            return false;
        }

        let mut known: BTreeSet<u64> = self.dump_threads.iter().map(|thread| thread.connection).collect();
        known.insert(u64::from(self.reader));

        let connections = row.text_or_empty("connections");
        let current: BTreeSet<u64> = connections.split(',').filter_map(|id| id.parse().ok()).collect();
        current == known
    }

    fn has_dump_thread(&self, uuid: &str) -> bool {
        self.dump_threads
            .iter()
            .any(|thread| thread.replica.eq_ignore_ascii_case(uuid))
    }
}
