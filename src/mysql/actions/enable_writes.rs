//! Enables writes on a new primary.
//!
//! The critical path stops the IO thread, checks that the relay log is applied and clears read-only. `STOP REPLICA` and
//! `RESET REPLICA ALL` take longer than all of that, because they sync InnoDB tables and delete relay logs. The applier
//! is idle by then, so they run later (`forget_source`). The exception is a partly received transaction, whose locks
//! would block clients (`partial_transaction`).
//!
//! The last statement includes the lease deadline, so it leaves the server read-only if a stalled agent or a full
//! socket delays it (`docs/internals/hazards.md#14-late-write-enable`). The deadline uses the *server's* clock: a prior
//! reading of that clock, plus the lease time that remained when the reply arrived. It is therefore early by at most
//! one round trip, and never late. Clock skew between hosts and our own wall clock do not matter.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::os::clock;
use mysql_ha_core::model::time::Moment;

use super::control::Control;
use super::{binlog, events, partial_transaction};
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal, within};
use crate::mysql::fencing::containment;
use crate::mysql::replication::semisync;
use crate::mysql::sessions::lock_waits;

/// Interval between checks that the cancelled fence statements have ended.
const CANCEL_POLL: Duration = Duration::from_millis(5);
/// Interval between attempts to stop the applier while the backup lock is held.
const BACKUP_LOCK_POLL: Duration = Duration::from_millis(10);

/// Executes `MysqlAction::EnableWrites`: makes the server writable, unless `not_after` passes first. If
/// `acknowledgements` is not 0, semi-sync is enabled beforehand with that ack count.
pub(crate) async fn enable_writes(
    control: &mut Control,
    not_after: Moment,
    acknowledgements: u32,
) -> Result<ActionResult, ControlError> {
    let was_replica = stop_io_and_check_applied(control).await?;
    // A long rollback blocks only the rows it changed. Writes to other rows need not wait for it.
    partial_transaction::roll_back(control).await?;

    if acknowledgements > 0 {
        semisync::await_acknowledgements(&mut control.conn, acknowledgements).await?;
    }

    if !control.state().await?.fenced {
        // The server may be contained. Its commits would block a rotation until the replicas can connect again.
        end_containment(&mut control.conn).await?;
    } else if let Err(error) = binlog::rotate(&mut control.conn, binlog::URGENT_ROTATE_BYTES).await {
        tracing::debug!(%error, "cannot rotate the binlog; replicas must scan the current file from its start");
    }

    // Clients that connect now briefly see a read-only server.
    control.end_offline_mode().await?;

    let mut reader_locks = BTreeSet::new();
    if was_replica {
        reader_locks = lock_waits::reader_locks(&mut control.killer).await;
        let spare_users = &control.settings.spare_users;
        if let Err(error) = lock_waits::free_connections(&mut control.killer, &reader_locks, spare_users).await {
            tracing::warn!(event = "make_room", %error, "cannot check for free connections");
        }
    }

    clear_read_only(&mut control.conn, not_after).await?;

    tokio::spawn(lock_waits::unblock_first_writes(
        control.conn.target().clone(),
        reader_locks,
    ));
    Ok(ActionResult::Done)
}

/// Cancels the fences' pending statements and waits until they are gone. One that returned later would change the
/// variables again.
async fn end_containment(conn: &mut LazyConnection) -> Result<(), ControlError> {
    let at = conn.address();
    let cancel = async {
        loop {
            let were_pending = containment::cancel_read_only(conn, STATEMENT_TIMEOUT)
                .await
                .or_empty_if(cannot_list_sessions)?;
            if !were_pending {
                return Ok(());
            }
            tokio::time::sleep(CANCEL_POLL).await;
        }
    };

    within(STATEMENT_TIMEOUT, &at, cancel)
        .await
        .doing("cancelling a pending fence")
}

/// Returns whether the error means that the sessions cannot be listed. Such a server is never contained.
fn cannot_list_sessions(error: &MysqlError) -> bool {
    error.is_denied() || matches!(error, MysqlError::NoProcessList { .. })
}

/// Stops the IO thread. Fails if transactions are unapplied, because they would be applied on top of new writes.
/// Returns whether there is a channel.
async fn stop_io_and_check_applied(control: &mut Control) -> Result<bool, ControlError> {
    // Nothing can arrive between this read and enabling writes.
    let position = control.stop_io().await?;

    let missing = position.unapplied();
    if !missing.is_empty() {
        return Err(ControlError::Unapplied {
            what: "enable writes",
            missing,
        });
    }
    Ok(position.channel.is_some())
}

/// Executes `MysqlAction::RemoveSource`: saves the options of the managed channel, and deletes it.
pub(crate) async fn forget_source(control: &mut Control) -> Result<ActionResult, ControlError> {
    // Check again, because `RESET REPLICA ALL` discards unapplied transactions.
    stop_io_and_check_applied(control).await?;
    partial_transaction::ensure_rolled_back(control).await?;

    if control.channel().await?.is_some() {
        control.save_channel_options().await?;
        stop_replication(control).await?;
        control
            .run_on_channel("RESET REPLICA ALL", "removing the replication channel")
            .await?;
    }
    Ok(ActionResult::Done)
}

/// Runs `STOP REPLICA`, which fails at once under a backup lock. A new primary takes that lock itself to enable its
/// [`events`], so this waits for longer than one batch of them. A real backup still makes it fail.
async fn stop_replication(control: &mut Control) -> Result<(), ControlError> {
    let deadline = Instant::now() + events::BATCH_TIME * 2;
    loop {
        match control.run_on_channel("STOP REPLICA", "stopping replication").await {
            Err(ControlError::Mysql { error, .. }) if error.is_locked_for_backup() && Instant::now() < deadline => {
                tokio::time::sleep(BACKUP_LOCK_POLL).await;
            }
            result => return result,
        }
    }
}

/// Makes the server writable and verifies that. Fails with `TooLate` if `not_after` passes first.
async fn clear_read_only(conn: &mut LazyConnection, not_after: Moment) -> Result<(), ControlError> {
    let clock_sql = "SELECT UTC_TIMESTAMP(6) AS now";
    let now = conn
        .row(clock_sql, STATEMENT_TIMEOUT)
        .await
        .doing("reading the server's clock")?
        .text_or_empty("now");
    let remaining = not_after.until(clock::now());
    if remaining.is_zero() {
        return Err(ControlError::TooLate);
    }

    let sql = statement(&now, remaining);
    conn.run(&sql, STATEMENT_TIMEOUT)
        .await
        .doing("making the server writable")?;

    let state = conn.state(STATEMENT_TIMEOUT).await.doing("verifying super_read_only")?;
    if !state.writable {
        return Err(ControlError::TooLate);
    }
    Ok(())
}

/// Returns a statement that enables writes if it runs within `remaining` of `now`, a value of the server's
/// `UTC_TIMESTAMP(6)`. If it runs later, it sets read-only instead.
///
/// Both variables are set from the same timestamp. Retries are safe, including automatic ones after a lost connection,
/// because each execution checks the clock.
pub fn statement(now: &str, remaining: Duration) -> String {
    let too_late = format!(
        "(SELECT UTC_TIMESTAMP(6) > {} + INTERVAL {} MICROSECOND)",
        literal(now),
        remaining.as_micros()
    );
    format!("SET GLOBAL super_read_only={too_late}, GLOBAL read_only={too_late}")
}
