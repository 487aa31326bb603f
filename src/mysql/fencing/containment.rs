//! Proves that a server which is not read-only can acknowledge no write (`docs/internals/protocol.md#containment`).
//!
//! | Who | Is stopped by |
//! | --- | --- |
//! | ordinary clients and replicas | `offline_mode` |
//! | a new write by an account with CONNECTION_ADMIN | the pending read-only statement, which it queues behind |
//! | such an account's commit or open transaction | `KILL`, which closes the socket even if the thread cannot end |
//!
//! The proof writes nothing and needs no temporary table on disk, because the disk may be what hangs.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::sessions::blockers::{self, Session};

/// The local fence's statement. No other part of the agent spells it this way.
pub(crate) const READ_ONLY: &str = "SET GLOBAL super_read_only = ON";

/// Disconnects every client that could still commit. Returns what blocks read-only if the server is contained, and
/// `None` if it is not.
pub(super) async fn prove(conn: &mut LazyConnection, limit: Duration) -> Result<Option<String>, MysqlError> {
    let is_offline = conn.is_on("offline_mode", limit).await?;
    let sessions = blockers::sessions(conn, limit).await?;
    let is_barrier = |session: &&Session| session.agent_statement == READ_ONLY && session.waits_for_read_lock();
    let Some(barrier) = sessions.iter().find(is_barrier).filter(|_| is_offline) else { return Ok(None) };
    let may_write = |session: &&Session| match session.user == conn.target().user() {
        // A killed heartbeat would keep its row lock, and hide that it awaits an acknowledgement.
        true => {
            session.may_write
                && !["REPLACE INTO `", "SET GLOBAL "].iter().any(|own| session.agent_statement.starts_with(own))
        }
        // If the barrier's own lock is not listed, the instrument is off, and any session may be writing.
        false => session.may_write || !barrier.may_write,
    };
    let clients = sessions.iter().filter(|session| !session.is_system);
    let mut writers: BTreeSet<u64> = clients.filter(may_write).map(|session| session.id).collect();
    // Thousands of disconnected commits may be waiting. Only this list marks them.
    let listed = conn.rows("SHOW PROCESSLIST", limit).await?;
    for id in listed.iter().filter(|row| row.text_or_empty("Command") == "Killed").filter_map(|row| row.number("Id")) {
        writers.remove(&id);
    }
    conn.kill(writers.into_iter().collect()).await?;
    Ok(Some(blockers::describe(&sessions)))
}

/// Cancels the pending read-only statements of all local fences, including those of processes that have ended. They
/// would block every write, and then take effect. Returns whether there were any.
pub(crate) async fn cancel_read_only(conn: &mut LazyConnection, limit: Duration) -> Result<bool, MysqlError> {
    let mut pending = blockers::sessions(conn, limit).await?;
    pending.retain(|session| session.agent_statement == READ_ONLY);
    for session in &pending {
        match conn.run(&format!("KILL QUERY {}", session.id), limit).await {
            Err(error) if !error.is_missing_session() => return Err(error),
            _ => {}
        }
    }
    Ok(!pending.is_empty())
}
