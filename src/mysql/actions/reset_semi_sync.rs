//! Makes commits wait for acknowledgements again (`docs/internals/hazards.md#45-commits-that-do-not-wait`).
//!
//! The source plugin forgets the last acknowledged position only when it is disabled. That would release waiting
//! commits, so the statement does nothing if there are any.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::control::Control;
use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::replication::semisync;
use crate::mysql::sessions::dump_threads;

/// The time that the statement needs to begin waiting for the plugin's ack receiver thread.
const HEAD_START: Duration = Duration::from_millis(10);

/// Executes `MysqlAction::ResetSemiSync`.
pub(super) async fn reset(control: &mut Control, count: u32) -> Result<ActionResult, ControlError> {
    tracing::warn!(
        event = "semi_sync_reset",
        "resetting semi-sync, so that commits wait again"
    );

    let mut disabled = Ok(());
    if semisync::is_enabled(&mut control.conn, SemiSync::source).await? == Some(true) {
        disabled = disable_and_disconnect(control).await;
    }

    // Also after a failure, because semi-sync may be off now.
    let enabled = semisync::await_acknowledgements(&mut control.conn, count).await;
    disabled.and(enabled)
}

/// Disables semi-sync and ends the replicas' semi-sync connections, unless a commit is waiting.
///
/// A replica may have yet to send an acknowledgement for an old position, which would bring the fault back. Closing
/// the connections also wakes the ack receiver. Otherwise the statement waits for up to a second, and so does every
/// login, while commits return unprotected.
async fn disable_and_disconnect(control: &mut Control) -> Result<(), ControlError> {
    let Control { conn, killer, .. } = control;
    let threads = dump_threads::semi_sync(killer).await?;
    let ids: Vec<u64> = threads.iter().map(|thread| thread.connection).collect();

    let mut disabling = pin!(semisync::disable_source_unless_commits_wait(conn));
    let Ok(is_disabled) = timeout(HEAD_START, &mut disabling).await else {
        let killed = killer.kill(ids).await;
        disabling.await?;
        return killed.doing("disconnecting the semi-sync replicas");
    };

    if is_disabled? {
        killer.kill(ids).await.doing("disconnecting the semi-sync replicas")?;
    }
    Ok(())
}
