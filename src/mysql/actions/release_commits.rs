//! Lets deadlocked commits finish, without an OK for any client (`docs/internals/hazards.md#47-deadlocked-commits`).
//!
//! No login may be possible meanwhile, so this uses only connections that are open already. It leaves the server fenced.
//! Enabling writes lifts that only once commits wait again, so the agent may die at any step.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::control::Control;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, MAX_LOCK_WAIT, STATEMENT_TIMEOUT};
use crate::mysql::fencing::containment::{self, READ_ONLY};
use crate::mysql::replication::semisync;
use crate::mysql::sessions::blockers;

/// How long the barrier needs to begin waiting.
const HEAD_START: Duration = Duration::from_millis(100);
/// How long the commits get to finish.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Executes `MysqlAction::ReleaseCommits`.
pub(super) async fn release(control: &mut Control, count: u32) -> Result<ActionResult, ControlError> {
    let Control { conn, killer, .. } = control;
    if !list(conn).await?.iter().any(blockers::Session::is_committing) {
        return Ok(ActionResult::Done);
    }

    // First, because it also shows a restarted agent that read-only is not an operator's setting.
    containment::go_offline(conn).await.doing("refusing new clients")?;

    let session = killer.open(STATEMENT_TIMEOUT).await.doing("blocking new writes")?;
    let barrier_id = u64::from(session.id());
    let (granted, is_granted) = watch::channel(false);
    let barrier = async {
        let never_time_out = format!("SET SESSION lock_wait_timeout={MAX_LOCK_WAIT}");
        for sql in [never_time_out.as_str(), READ_ONLY] {
            let limit = Duration::from_secs(MAX_LOCK_WAIT);
            session.run(sql, limit).await.doing("blocking new writes")?;
        }
        granted.send_replace(true);
        std::future::pending::<Result<(), ControlError>>().await
    };
    let released = tokio::select! {
        failed = barrier => failed,
        released = release_behind(conn, barrier_id, is_granted) => released,
    };

    // Also after a failure, because semi-sync may be off now.
    let enabled = semisync::await_acknowledgements(conn, count).await;

    // The next deadlock may follow at once, and allow no login.
    *killer = LazyConnection::new(killer.target().clone());
    let _ = killer.open(RECONNECT_TIMEOUT).await;
    released.and(enabled)
}

/// Disconnects every client, disables semi-sync and waits for the commits. Does nothing unless the session `barrier_id`
/// is waiting for them.
async fn release_behind(
    conn: &mut LazyConnection,
    barrier_id: u64,
    mut is_granted: watch::Receiver<bool>,
) -> Result<(), ControlError> {
    sleep(HEAD_START).await;

    // Two lists, because one is not read atomically. The second has every client that got past the barrier.
    let sessions = list(conn).await?;
    let is_pending = sessions
        .iter()
        .any(|session| session.id == barrier_id && session.waits_for_read_lock());
    if !is_pending {
        return Ok(());
    }

    let mut clients = list(conn).await?;
    clients.retain(|session| !session.is_system && session.user != conn.target().user());
    tracing::warn!(
        event = "commits_released",
        clients = clients.len(),
        "disconnecting the clients, and releasing their commits"
    );
    let ids = clients.iter().map(|session| session.id).collect();
    conn.kill(ids).await.doing("disconnecting the clients")?;

    semisync::await_acknowledgements(conn, 0).await?;
    let _ = timeout(FINISH_TIMEOUT, is_granted.wait_for(|is_granted| *is_granted)).await;
    Ok(())
}

async fn list(conn: &mut LazyConnection) -> Result<Vec<blockers::Session>, ControlError> {
    blockers::sessions(conn, STATEMENT_TIMEOUT)
        .await
        .doing("reading the process list")
}
