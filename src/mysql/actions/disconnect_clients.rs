//! Disconnects the clients of a former primary, so that applications reconnect to the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use mysql_ha_core::model::message::Message;

use super::control::Control;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::mysql::sessions::blockers::{self, Session};
use crate::mysql::sessions::drain;
use crate::mysql::sessions::spared::is_exempt;

/// Further sessions are killed in the background. Thousands take seconds, and the new primary's commits may be waiting
/// for this server to start replicating.
const MAX_INLINE_KILLS: usize = 50;

/// Grace period for running statements after a demotion. Equals the default of `route.drain`.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// Executes `MysqlAction::DisconnectClients`: kills the sessions that were opened while this server was the primary.
/// Those that a router will move are killed only if it fails to do so.
pub(super) async fn disconnect(control: &mut Control) -> Result<ActionResult, ControlError> {
    let mut sessions = old_client_sessions(control).await?;
    let old_ids: BTreeSet<u64> = sessions.iter().map(|session| session.id).collect();

    // A router with `keep_sessions` reads each session's state, and then closes it.
    let mut routed = drain::routed_sessions(&mut control.conn)
        .await
        .doing("reading connection attributes")?;
    let routed_ids: BTreeSet<u64> = routed.values().flatten().copied().collect();
    sessions.retain(|session| !routed_ids.contains(&session.id));

    // A router's read port has no name, and its sessions may have a reason to stay.
    routed.remove("");
    for ids in routed.values_mut() {
        ids.retain(|id| old_ids.contains(id));
    }
    let background_conn = LazyConnection::new(control.conn.target().clone());
    tokio::spawn(end_abandoned_sessions(background_conn, routed));

    kill_gracefully(&mut control.conn, &sessions)
        .await
        .doing("killing client connections")?;
    Ok(ActionResult::Done)
}

/// Lists the client sessions from before writes were disabled, except those of the agent and of `fencing.spare_users`.
async fn old_client_sessions(control: &mut Control) -> Result<Vec<Session>, ControlError> {
    let mut sessions = blockers::sessions(&mut control.conn, STATEMENT_TIMEOUT)
        .await
        .doing("reading the process list")?;

    let agent_user = control.conn.target().user();
    sessions.retain(|session| !session.is_system && !is_exempt(session, agent_user, &control.settings.spare_users));

    // The server counts as a replica as soon as it is read-only, so newer sessions are readers and may stay. After an
    // agent restart the cutoff is unknown, and they are killed too.
    if let Some(last_id) = control.last_session_as_primary {
        sessions.retain(|session| session.id <= last_id);
    }
    Ok(sessions)
}

/// Kills the idle sessions at once, and the busy ones after [`DRAIN_TIME`]. Waits only for the first
/// [`MAX_INLINE_KILLS`] idle sessions. The rest happens in the background, so that it does not block the executor.
async fn kill_gracefully(conn: &mut LazyConnection, sessions: &[Session]) -> Result<(), MysqlError> {
    let mut first_idle = Vec::new();
    let mut more_idle = Vec::new();
    let mut busy = Vec::new();
    for session in sessions {
        if !session.is_idle() {
            busy.push(session.id);
        } else if first_idle.len() < MAX_INLINE_KILLS {
            first_idle.push(session.id);
        } else {
            more_idle.push(session.id);
        }
    }

    let mut background_conn = LazyConnection::new(conn.target().clone());
    let drain_deadline = Instant::now() + DRAIN_TIME;
    tokio::spawn(async move {
        background_conn.kill(more_idle).await?;
        sleep_until(drain_deadline).await;
        background_conn.kill(busy).await
    });

    conn.kill(first_idle).await
}

/// Kills the sessions of each router that moves none of them for [`DRAIN_TIME`]. It may never learn of the switchover.
async fn end_abandoned_sessions(
    mut conn: LazyConnection,
    mut routed: BTreeMap<String, Vec<u64>>,
) -> Result<(), MysqlError> {
    while routed.values().any(|ids| !ids.is_empty()) {
        sleep(DRAIN_TIME).await;
        let still_routed = drain::routed_sessions(&mut conn).await?;
        let remaining: BTreeSet<u64> = still_routed.into_values().flatten().collect();

        for (router, ids) in routed.iter_mut().filter(|(_, ids)| !ids.is_empty()) {
            let before = ids.len();
            ids.retain(|id| remaining.contains(id));

            let moved_none = ids.len() == before;
            if moved_none {
                let warning = Message::new("closing the sessions that a router has not moved")
                    .with_hint("check that it runs and reaches ZooKeeper");
                tracing::warn!(event = "router_late", ?router, sessions = before, "{warning}");
                conn.kill(std::mem::take(ids)).await?;
            }
        }
    }
    Ok(())
}
