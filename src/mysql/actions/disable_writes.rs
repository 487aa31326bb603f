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
use crate::mysql::connection::STATEMENT_TIMEOUT;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::{Gtids, Queries};
use crate::mysql::sessions::{blockers, xa};

const READ_ONLY: &str = "SET GLOBAL super_read_only=ON";

/// Reads whether XA was used since startup, and the newest session id. One query, because each gathers all status.
const COUNTERS: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_xa_start', 'Connections')";

/// Timeout for each statement that records disabled events.
const EVENTS_TIMEOUT: Duration = Duration::from_millis(500);

/// How long [`precheck_switchover`] stays valid. `DisableWrites` repeats its scans only after a long drain or hook.
const PRECHECK_VALID: Duration = Duration::from_millis(200);

/// See `MysqlAction::DisableWrites`. If XA transactions do not finish, the server stays read-only and
/// the caller re-enables writes under its lease.
pub(crate) async fn disable_writes_for_switchover(
    control: &mut Control,
    limit: Duration,
) -> Result<ActionResult, ControlError> {
    let is_checked = control
        .checked_at
        .take()
        .is_some_and(|at| at.elapsed() < PRECHECK_VALID);
    if !is_checked {
        record_disabled_events(control).await;
    }
    let started = Instant::now();
    set_read_only(control, limit, is_checked).await?;
    // Writes are down from here on, so use both connections at once.
    let (after, counters) = tokio::join!(
        control.conn.gtids(STATEMENT_TIMEOUT),
        control.killer.rows(COUNTERS, STATEMENT_TIMEOUT)
    );
    let done = final_gtids(after.doing("verifying super_read_only")?)?;
    // XA transactions that start later cannot write. Those from before mysqld started failed the precheck.
    let counters = counters.doing("checking for XA transactions")?;
    let count = |name: &str| {
        counters
            .iter()
            .find(|row| row.text_or_empty("Variable_name") == name)
            .and_then(|row| row.number("Value"))
    };
    control.newest_at_close = count("Connections");
    if count("Com_xa_start") == Some(0) {
        return Ok(done);
    }
    let remaining = limit.saturating_sub(started.elapsed());
    if !xa::drain(&mut control.conn, remaining)
        .await
        .doing("waiting for XA transactions")?
    {
        let limit = limit.as_millis();
        let why = format!("XA transactions did not finish within {limit} ms");
        return Err(ControlError::NotInForce(why.into()));
    }
    final_gtids(
        control
            .conn
            .gtids(STATEMENT_TIMEOUT)
            .await
            .doing("reading the final GTID set")?,
    )
}

/// Makes the local server read-only.
pub(crate) async fn disable_writes(control: &mut Control, limit: Duration) -> Result<ActionResult, ControlError> {
    set_read_only(control, limit, false).await?;
    final_gtids(
        control
            .conn
            .gtids(STATEMENT_TIMEOUT)
            .await
            .doing("verifying super_read_only")?,
    )
}

/// Runs the statement, which the caller must verify. `is_checked` skips the search for blockers.
async fn set_read_only(control: &mut Control, limit: Duration, is_checked: bool) -> Result<(), ControlError> {
    let before = control.state().await?;
    if before.fenced {
        return Ok(());
    }
    if !is_checked {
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

/// An event that was just disabled must not run on the new primary.
async fn record_disabled_events(control: &mut Control) {
    if let Err(error) = events::record_disabled(&mut control.conn, &control.settings.schema, EVENTS_TIMEOUT).await {
        tracing::warn!(event = "scheduled_events", %error,
            "events disabled within the last second may run on the new primary");
    }
}

/// See `MysqlAction::CheckBlockers`.
pub(crate) async fn precheck_switchover(control: &mut Control) -> Result<ActionResult, ControlError> {
    check_blockers(control).await?;
    match xa::count_abandoned(&mut control.conn)
        .await
        .doing("checking for XA transactions")?
    {
        0 => {
            record_disabled_events(control).await;
            control.checked_at = Some(Instant::now());
            Ok(ActionResult::Done)
        }
        count => Err(ControlError::Blocked {
            blockers: Message::new(format!("{count} prepared XA transaction(s)")).with_hint(
                "run XA RECOVER, then XA COMMIT or XA ROLLBACK (if none is listed, wait for InnoDB crash recovery)",
            ),
        }),
    }
}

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
