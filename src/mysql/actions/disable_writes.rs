//! Makes a server read-only gracefully, and gives up after a timeout.
//!
//! `SET GLOBAL super_read_only=ON` waits for commits in flight and for lock holders, and blocks new writes meanwhile.
//! It is therefore not attempted if a session has held a conflicting lock for over a second (`LOCK TABLES`, a read
//! lock, a long statement).
//!
//! An interrupted statement may leave `read_only` set, which must be undone to resume writes. An unknown outcome must
//! be read back.

use std::time::Duration;

use mysql_ha_core::model::message::Message;
use tokio::time::Instant;

use super::control::Control;
use super::events;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::{Gtids, Queries};
use crate::mysql::connection::{Row, STATEMENT_TIMEOUT};
use crate::mysql::sessions::{blockers, xa};

const READ_ONLY: &str = "SET GLOBAL super_read_only=ON";

/// Reads whether XA was used since startup, and the newest session id. One query, because each gathers all status.
const COUNTERS: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_xa_start', 'Connections')";

/// Timeout for each statement that records disabled events.
const EVENTS_TIMEOUT: Duration = Duration::from_millis(500);

/// How long [`precheck_switchover`] stays valid. `DisableWrites` repeats its scans only after a long drain or hook.
const PRECHECK_VALID: Duration = Duration::from_millis(200);

/// Whether to look for blocking sessions before setting read-only.
#[derive(PartialEq, Eq)]
enum BlockerCheck {
    Needed,
    AlreadyPassed,
}

/// Executes `MysqlAction::DisableWrites`: makes the server read-only, waits for XA transactions, and returns the final
/// GTID set. If they do not finish, the server stays read-only and the caller re-enables writes under its lease.
pub(crate) async fn disable_writes_for_switchover(
    control: &mut Control,
    limit: Duration,
) -> Result<ActionResult, ControlError> {
    let prechecked_at = control.prechecked_at.take();
    let blocker_check = if prechecked_at.is_some_and(|at| at.elapsed() < PRECHECK_VALID) {
        BlockerCheck::AlreadyPassed
    } else {
        record_disabled_events(control).await;
        BlockerCheck::Needed
    };

    let started = Instant::now();
    set_read_only(control, limit, blocker_check).await?;

    // Writes are down from here on, so use both connections at once.
    let (gtids, counters) = tokio::join!(
        control.conn.gtids(STATEMENT_TIMEOUT),
        control.killer.rows(COUNTERS, STATEMENT_TIMEOUT)
    );
    let writes_disabled = final_gtids(gtids.doing("verifying super_read_only")?)?;
    let counters = counters.doing("checking for XA transactions")?;
    control.last_session_as_primary = status_value(&counters, "Connections");

    // XA transactions that start later cannot write. Those from before mysqld started failed the precheck.
    if status_value(&counters, "Com_xa_start") == Some(0) {
        return Ok(writes_disabled);
    }

    let remaining = limit.saturating_sub(started.elapsed());
    let is_drained = xa::drain(&mut control.conn, remaining)
        .await
        .doing("waiting for XA transactions")?;
    if !is_drained {
        let limit = limit.as_millis();
        let why = format!("XA transactions did not finish within {limit} ms");
        return Err(ControlError::NotInForce(why.into()));
    }

    let gtids = control.conn.gtids(STATEMENT_TIMEOUT).await;
    final_gtids(gtids.doing("reading the final GTID set")?)
}

/// Returns a counter from the rows of `SHOW GLOBAL STATUS`, or `None` if it is not listed.
fn status_value(rows: &[Row], name: &str) -> Option<u64> {
    let row = rows.iter().find(|row| row.text_or_empty("Variable_name") == name)?;
    row.number("Value")
}

/// Makes the local server read-only.
pub(crate) async fn disable_writes(control: &mut Control, limit: Duration) -> Result<ActionResult, ControlError> {
    set_read_only(control, limit, BlockerCheck::Needed).await?;

    let gtids = control.conn.gtids(STATEMENT_TIMEOUT).await;
    final_gtids(gtids.doing("verifying super_read_only")?)
}

/// Sets `super_read_only` unless it is in effect, and gives up after `limit`. The caller must verify the result.
async fn set_read_only(
    control: &mut Control,
    limit: Duration,
    blocker_check: BlockerCheck,
) -> Result<(), ControlError> {
    let before = control.state().await?;
    if before.fenced {
        return Ok(());
    }
    if blocker_check == BlockerCheck::Needed {
        check_blockers(control).await?;
    }

    let connection = control.conn.open(STATEMENT_TIMEOUT).await.doing("connecting")?;
    match connection.run_or_kill(READ_ONLY, limit, &mut control.killer).await {
        Err(MysqlError::Timeout { .. } | MysqlError::Lost { .. }) => {
            resolve_timeout(control, limit, before.read_only).await
        }
        other => other.doing("making the server read-only"),
    }
}

/// Records the disabled events, so that one that was just disabled does not run on the new primary. Only logs an error.
async fn record_disabled_events(control: &mut Control) {
    if let Err(error) = events::record_disabled(&mut control.conn, &control.settings.schema, EVENTS_TIMEOUT).await {
        tracing::warn!(event = "scheduled_events", %error,
            "events disabled within the last second may run on the new primary");
    }
}

/// Executes `MysqlAction::CheckBlockers`: fails if a session or an abandoned XA transaction would block a switchover.
/// Otherwise records the disabled events.
pub(crate) async fn precheck_switchover(control: &mut Control) -> Result<ActionResult, ControlError> {
    check_blockers(control).await?;

    let count = xa::count_abandoned(&mut control.conn)
        .await
        .doing("checking for XA transactions")?;
    if count > 0 {
        let blockers = Message::new(format!("{count} prepared XA transaction(s)")).with_hint(
            "run XA RECOVER, then XA COMMIT or XA ROLLBACK (if none is listed, wait for InnoDB crash recovery)",
        );
        return Err(ControlError::Blocked { blockers });
    }

    record_disabled_events(control).await;
    control.prechecked_at = Some(Instant::now());
    Ok(ActionResult::Done)
}

/// Fails with `Blocked` if a session has held a lock that blocks read-only for over a second.
pub(crate) async fn check_blockers(control: &mut Control) -> Result<(), ControlError> {
    // Connect in advance. A 25 ms login is too slow in the middle of a switchover.
    control
        .killer
        .open(STATEMENT_TIMEOUT)
        .await
        .doing("opening a second connection for KILL QUERY")?;

    // If sessions cannot be listed, proceed and rely on the timeout.
    let sessions = blockers::long_blockers(&mut control.killer, STATEMENT_TIMEOUT)
        .await
        .unwrap_or_default();
    if sessions.is_empty() {
        return Ok(());
    }
    Err(ControlError::Blocked {
        blockers: blockers::describe(&sessions).into(),
    })
}

/// Takes the final GTID set from the row that confirms read-only, so that no further query delays the release.
fn final_gtids(Gtids { state, executed, .. }: Gtids) -> Result<ActionResult, ControlError> {
    if !state.fenced {
        return Err(ControlError::NotInForce(
            "another client turned super_read_only off again".into(),
        ));
    }
    Ok(ActionResult::WritesDisabled { executed })
}

/// After a timeout, either confirms that the server is read-only or restores its previous state.
async fn resolve_timeout(control: &mut Control, limit: Duration, was_read_only: bool) -> Result<(), ControlError> {
    let blockers = match blockers::sessions(&mut control.killer, STATEMENT_TIMEOUT).await {
        Ok(sessions) => blockers::describe(&sessions).into(),
        Err(error) => error.message().context("unknown"),
    };

    let after = control.state().await?;
    if after.fenced {
        return Ok(());
    }

    if after.read_only && !was_read_only {
        // Only read_only was set. Turning it off never blocks.
        control
            .run("SET GLOBAL read_only=OFF", "making the server writable again")
            .await?;
    }
    Err(ControlError::WritesNotDisabled { limit, blockers })
}
