//! Becoming read-only in an orderly way: within a limit, or not at all.
//!
//! Before it is tried the sessions are looked at: whoever has held a lock for more than a second that read-only has to wait for
//! (`LOCK TABLES`, a read lock, a long statement) would only cost the others their writes for the length of the limit.
//!
//! `SET GLOBAL super_read_only=ON` waits for commits in flight and for sessions with locks, and keeps new writes
//! waiting meanwhile. Ended half way it may have set `read_only` already; whoever goes back to writing has to undo
//! that too, and an outcome that is not known has to be read back.
//!
//! **Only both variables together say that it is in force.** The statement sets `read_only` first, then `super_read_only`, and waits in
//! each step; meanwhile the variable that is being set shows what it will be or what it was, whoever said it and in whatever
//! words, while sessions with locks go on writing: `super_read_only` alone reads ON in the first step (seen on 9.7, also beside a
//! `LOCK TABLES` that went on inserting), and `read_only` alone in the second. So no statement of others that waits is taken for
//! done by its text, which may be anything.

use std::time::Duration;

use tokio::time::Instant;

use super::connect::Row;
use super::control::{Control, ControlError, Doing, Done, STEP};
use super::fault::Fault;
use super::follow::{connect_to, killer_for};
use super::{blockers, facts, xa};

const READ_ONLY: &str = "SET GLOBAL super_read_only=ON";
const STATE: &str = "SELECT @@global.super_read_only AND @@global.read_only AS closed, @@global.read_only AS read_only, @@global.gtid_executed AS executed";

/// Both from one look, for which the server gathers all of its status: whether any branch was begun since mysqld's start, and how many connections
/// there were, which is the newest session's number.
const COUNTED: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_xa_start', 'Connections')";

/// See [`crate::core::action::MysqlAction::Close`]. Where two-phase commits stay open the server stays read-only, and the caller opens it
/// again under its lease.
pub(crate) async fn close_for_switch(control: &mut Control, limit: Duration) -> Result<Done, ControlError> {
    let begun = Instant::now();
    let done = close(control, limit).await?;
    // Asked now: no later branch can write. One from before mysqld's start has kept the switch from coming this far.
    let counted = control.line.rows(COUNTED, STEP).await.doing("checking for XA transactions")?;
    let count = |name: &str| {
        counted.iter().find(|row| row.text_or_empty("Variable_name") == name).and_then(|row| row.number("Value"))
    };
    control.newest_at_close = count("Connections");
    if count("Com_xa_start") == Some(0) {
        return Ok(done);
    }
    let left = limit.saturating_sub(begun.elapsed());
    if !xa::settle(&mut control.line, left).await.doing("waiting for XA transactions")? {
        let limit = limit.as_millis();
        let why = format!("XA transactions did not finish within {limit} ms");
        return Err(ControlError::NotInForce(why));
    }
    let after = control.line.row(STATE, STEP).await.doing("reading the final GTID set")?;
    if after.is_on("closed") { closed(control, &after) } else { Err(cleared()) }
}

fn cleared() -> ControlError {
    ControlError::NotInForce("another client turned super_read_only off again".into())
}

/// Makes our server read-only.
pub(crate) async fn close(control: &mut Control, limit: Duration) -> Result<Done, ControlError> {
    let before = control.line.row(STATE, STEP).await.doing("reading super_read_only")?;
    if before.is_on("closed") {
        return closed(control, &before);
    }
    look(control).await?;
    let mut connection = match control.line.take() {
        Some(connection) => connection,
        None => super::connect::Connection::open(control.line.target(), STEP).await.doing("connecting")?,
    };
    let outcome = connection.run_or_kill(READ_ONLY, limit, &mut control.killer).await;
    control.line.put(connection);
    match outcome {
        Ok(()) => {}
        Err(Fault::Timeout { .. } | Fault::Lost { .. }) => {
            return settle(control, limit, before.is_on("read_only")).await;
        }
        Err(fault) => return Err(fault).doing("making the server read-only"),
    }
    let after = control.line.row(STATE, STEP).await.doing("verifying super_read_only")?;
    if after.is_on("closed") {
        return closed(control, &after);
    }
    Err(cleared())
}

/// See [`crate::core::action::MysqlAction::LookBeforeClose`].
pub(crate) async fn look_before_switch(control: &mut Control) -> Result<Done, ControlError> {
    look(control).await?;
    match xa::left_behind(&mut control.line).await.doing("checking for XA transactions")? {
        0 => Ok(Done::Done),
        left => Err(ControlError::HeldUp {
            blockers: format!(
                "{left} prepared XA transaction(s); \
                 hint: run XA RECOVER, then XA COMMIT or XA ROLLBACK (if none is listed, wait for InnoDB crash \
                 recovery)"
            ),
        }),
    }
}

pub(crate) async fn look(control: &mut Control) -> Result<(), ControlError> {
    // The killer is opened before it is needed: 25 ms for a login are too long in the middle of a switch.
    control.killer.open(STEP).await.doing("opening a second connection for KILL QUERY")?;
    // Without the privilege to look it is tried, as far as its limit goes.
    let held_up_by = blockers::holding_up(&mut control.killer, STEP).await.unwrap_or_default();
    if held_up_by.is_empty() {
        return Ok(());
    }
    Err(ControlError::HeldUp { blockers: blockers::in_words(&held_up_by) })
}

/// The final set comes in the row that shows the server read-only: the release waits for nothing else.
fn closed(control: &Control, row: &Row) -> Result<Done, ControlError> {
    let at = control.line.target().place().to_string();
    let executed = facts::set(&row.text_or_empty("executed"), &at).doing("reading gtid_executed")?;
    Ok(Done::Closed { executed })
}

/// After the limit: closed after all, or as writable as before.
async fn settle(control: &mut Control, limit: Duration, was_read_only: bool) -> Result<Done, ControlError> {
    let blockers = match blockers::sessions(&mut control.killer, STEP).await {
        Ok(sessions) => blockers::in_words(&sessions),
        Err(fault) => format!("unknown: {fault}"),
    };
    let after = control.line.row(STATE, STEP).await.doing("verifying super_read_only")?;
    if after.is_on("closed") {
        return closed(control, &after);
    }
    if after.is_on("read_only") && !was_read_only {
        // Half way: read_only came, super_read_only did not. Turning it off waits for nothing.
        control.line.run("SET GLOBAL read_only=OFF", STEP).await.doing("making the server writable again")?;
    }
    Err(ControlError::NotClosed { limit, blockers })
}

/// See [`crate::core::action::MysqlAction::FenceRemote`].
pub(crate) async fn fence_remote(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    limit: Duration,
    acknowledged: bool,
) -> Result<Done, ControlError> {
    const OFFLINE: &str = "SET GLOBAL offline_mode=ON";
    const CUTTING: &str = "disconnecting the old primary's clients";
    let work = async {
        let mut connection = connect_to(control, address, server_uuid, limit).await?;
        if acknowledged {
            // While its replicas still acknowledge, commits in flight end by themselves; `offline_mode` would cut those
            // replicas too, and the heartbeat of an agent that is still there would wait for ever and keep read-only from coming.
            let mut killer = killer_for(control, address)?;
            if let Err(fault) = connection.run_or_kill(READ_ONLY, limit / 2, &mut killer).await {
                tracing::debug!(%fault, "cannot make the old primary read-only; enabling offline_mode");
            }
        }
        // Disconnect clients that wait for an acknowledgement, without an OK. They would block read-only forever. Do
        // this first, because a second login may hang behind blocked commits (`docs/hazards.md#16-stuck-commits`).
        connection.run(OFFLINE, limit).await.doing(CUTTING)?;
        let mut killer = killer_for(control, address)?;
        killer.open(limit).await.doing("connecting to the old primary")?;
        connection.run_or_kill(READ_ONLY, limit, &mut killer).await.doing("making the old primary read-only")?;
        // Looked at again, and last: its agent may have taken its lease over and opened it in between, lifting `offline_mode` before
        // read-only came. That alone would look as if an operator had set it, and be respected for ever (seen: five hosts, chaos).
        // Never said again for nothing: mysqld closes the socket of a login that it cuts while that one's thread still writes, and
        // whoever gets the same descriptor next reads a greeting meant for another (strace, 9.7: his login hangs).
        if !connection.row("SELECT @@global.offline_mode AS offline", limit).await.doing(CUTTING)?.is_on("offline") {
            connection.run(OFFLINE, limit).await.doing(CUTTING)?;
        }
        Ok(())
    };
    let late = Fault::Timeout { at: address.to_owned(), after: limit };
    let outcome = tokio::time::timeout(limit, work).await;
    outcome.unwrap_or_else(|_| Err(late).doing("making the old primary read-only")).map(|()| Done::Done)
}
