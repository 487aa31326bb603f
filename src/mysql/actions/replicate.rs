//! Starts replication from the primary, or from one of its replicas, and turns acknowledgements on and off.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use mysql_ha_core::model::action::Tries;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

pub(crate) use super::change_source::new_channel_statement;
use super::change_source::{self, Account, POLL, Route, ensure_source};
use super::compare::{connect_to_compare, connect_to_other_site, errant_gtids, gtids_to_compare};
use super::control::{Control, applier_error};
use super::{disable_writes, heartbeat_conflict, relay_log};
use crate::mysql::connection::STATEMENT_TIMEOUT;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::peer;
use crate::mysql::replication::{channel, semisync};

/// How long to wait for a restarted IO thread to connect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a first connection with TLS, whose handshake takes more round trips.
const ENCRYPTED_RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a source other than the primary gets to answer. It is short because a switchover may need the executor.
const REACH_TIMEOUT: Duration = Duration::from_secs(1);

/// Executes `MysqlAction::Replicate`, `ReplicateFromTarget` and `FollowSource`: starts replicating from `source`.
///
/// Returns `Diverged` instead if this server has transactions that the primary at `address` lacks. GTIDs in `assumed`
/// count as present there. Returns `NotYet` if damaged relay logs with unapplied transactions had to be discarded.
pub(super) async fn replicate(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
    source: &str,
    assumed: &GtidSet,
    route: Route,
) -> Result<ActionResult, ControlError> {
    // Disable writes first, even on a diverged server, so that clients cannot add transactions.
    prepare_replica(control).await?;

    // Read the local set first, or transactions committed between the reads would look errant.
    let local = gtids_to_compare(control, server_uuid, assumed).await?;
    // The new primary's first commit waits for this server, and the login costs several round trips.
    let skip_comparison = local.is_empty() && !assumed.is_empty();
    if !skip_comparison {
        let comparison = async {
            let primary = match route {
                Route::Local { .. } => connect_to_compare(control, address, server_uuid).await?,
                Route::Remote => connect_to_other_site(control, address, server_uuid).await?,
            };
            errant_gtids(primary, &local).await
        };

        let errant = control.unless_interrupted(comparison).await?;
        if !errant.is_empty() {
            // An old primary may keep sending no-ops, and no comparison would ever pass.
            if route != Route::Remote && old_source_sends_errant(control, source, &errant).await? {
                leave_old_source(control, address, server_uuid).await?;
            }
            return Ok(ActionResult::Diverged { extra: errant });
        }
    }

    let has_applier_error = control.channel().await?.is_some_and(|channel| channel.sql_errno != 0);
    if has_applier_error {
        heartbeat_conflict::resolve(control, Some(address)).await?;

        let missing = relay_log::reset_if_damaged(control, address, server_uuid).await?;
        if !missing.is_empty() {
            // These may have been acknowledged. The agent must observe the loss before the server receives again, so
            // that its vote does not count until it has caught up (`model::high_water_mark`).
            return Ok(ActionResult::NotYet { missing });
        }
    }

    // The comparison reached only the primary. Do not leave the current source for one behind a firewall, or for a
    // frozen one: an IO thread that waits for the greeting cannot be stopped until `replica_net_timeout`.
    let source_is_primary = source == address;
    if !source_is_primary && control.channel().await?.is_none_or(|channel| channel.source != source) {
        require_greeting(control, source).await?;
    }

    let mut has_source_semi_sync = semisync::check_no_waiting_commits(&mut control.conn).await?;
    if has_source_semi_sync && control.is_applier_running().await? {
        // An applier that waits for an acknowledgement cannot be stopped.
        semisync::disable_source(&mut control.conn).await?;
        has_source_semi_sync = false;
    }
    ensure_source(control, source, Account::for_replication(&control.settings), route).await?;

    let acknowledge = route == Route::Local { acknowledge: true };
    semisync::set_replica(&mut control.conn, acknowledge).await?;
    if has_source_semi_sync {
        start_io_and_disable_source_semi_sync(control).await?;
    }
    start_replication(control).await
}

/// Makes a rejoining server read-only, then clears `offline_mode`.
async fn prepare_replica(control: &mut Control) -> Result<(), ControlError> {
    if !control.state().await?.fenced {
        disable_writes::disable_writes(control, STATEMENT_TIMEOUT).await?;
    }
    control.end_offline_mode().await
}

/// Returns whether the IO thread still runs against a server other than `new_source`, on which some of the `errant`
/// transactions originated.
async fn old_source_sends_errant(
    control: &mut Control,
    new_source: &str,
    errant: &GtidSet,
) -> Result<bool, ControlError> {
    let Some(channel) = control.channel().await? else {
        return Ok(false);
    };

    let receives_from_old_source = channel.source != new_source && channel.io != IoThread::No;
    Ok(receives_from_old_source && !errant.of_server(&channel.source_uuid).is_empty())
}

/// Stops the IO thread. Fails instead if the primary at `address` is read-only, because our view may be stale. The
/// current source would then be the new primary, whose commits wait for this server.
async fn leave_old_source(control: &mut Control, address: &str, server_uuid: &str) -> Result<(), ControlError> {
    let mut primary = connect_to_compare(control, address, server_uuid).await?;
    let state = primary.state(STATEMENT_TIMEOUT).await.doing("reading read_only")?;
    if state.read_only {
        let why = Message::new(format!("{address} is read-only, and behind the current source"));
        return Err(ControlError::NotInForce(why));
    }

    control.stop_io().await?;
    Ok(())
}

/// Checks that the mysqld at `address` accepts a connection and sends its greeting.
pub(super) async fn require_greeting(control: &Control, address: &str) -> Result<(), ControlError> {
    let await_greeting = true;
    peer::reach(&control.at(address)?, REACH_TIMEOUT, await_greeting, Tries::One).await
}

/// Lets a former primary receive transactions, and disables its source-side semi-sync. Leaves the applier stopped.
async fn start_io_and_disable_source_semi_sync(control: &mut Control) -> Result<(), ControlError> {
    // Disabling source-side semi-sync can take a second, the ack receiver's poll interval (observed on 9.7). Start
    // the IO thread first, because with two members the new primary's commits wait for this server.
    control
        .run_on_channel("START REPLICA IO_THREAD", "starting the IO thread")
        .await?;
    semisync::disable_source(&mut control.conn).await
}

/// Starts both replication threads, and verifies that the applier runs.
async fn start_replication(control: &mut Control) -> Result<ActionResult, ControlError> {
    control.run_on_channel("START REPLICA", "starting replication").await?;

    match control.channel().await? {
        Some(channel) if !channel.sql_running => Err(ControlError::Replication(applier_error(&channel))),
        Some(_) => Ok(ActionResult::Done),
        None => Err(ControlError::NotInForce(
            "another client reset the new replication channel".into(),
        )),
    }
}

/// Executes `MysqlAction::Acknowledge`: sets replica-side semi-sync, and restarts a running IO thread to apply it.
pub(crate) async fn acknowledge(control: &mut Control, on: bool) -> Result<ActionResult, ControlError> {
    semisync::set_replica(&mut control.conn, on).await?;

    let channel = control.channel().await?;
    let io_thread_runs = channel.is_some_and(|channel| channel.io != IoThread::No);
    if io_thread_runs {
        control
            .run_on_channel("STOP REPLICA IO_THREAD", "stopping the IO thread")
            .await?;
        control
            .run_on_channel("START REPLICA IO_THREAD", "starting the IO thread")
            .await?;
        await_reconnect(control).await?;
    }
    Ok(ActionResult::Done)
}

/// Executes `MysqlAction::SetRetryOptions`.
pub(super) async fn set_retry_options(control: &mut Control) -> Result<ActionResult, ControlError> {
    let status = control.replica_status().await?;
    // Without auto-positioning, a change could lose the position. `Replicate` converts such a channel.
    let Some(status) = status.filter(|status| status.is_on("Auto_Position")) else {
        return Ok(ActionResult::Done);
    };

    change_source::set_retry_options(control, &status).await?;
    control.restart_threads().await?;
    await_reconnect(control).await?;
    Ok(ActionResult::Done)
}

/// Executes `MysqlAction::EncryptChannel`.
pub(super) async fn encrypt_channel(control: &mut Control) -> Result<ActionResult, ControlError> {
    let status = control.replica_status().await?;
    let Some(status) = status.filter(|status| status.is_on("Auto_Position") && channel::lacks_tls_options(status))
    else {
        return Ok(ActionResult::Done);
    };

    change_source::set_tls(control, &status, true).await?;
    control.restart_threads().await?;
    await_connection(control, ENCRYPTED_RECONNECT_TIMEOUT).await?;

    // Nothing would undo the change later, so only a connection counts.
    let status = control.replica_status().await?;
    let Some(status) = status.filter(|status| status.text_or_empty("Replica_IO_Running") != "Yes") else {
        return Ok(ActionResult::Done);
    };

    change_source::set_tls(control, &status, false).await?;
    control.restart_threads().await?;
    await_reconnect(control).await?;

    let error = status.text_or_empty("Last_IO_Error");
    let why = Message::new(format!("replication has not connected with TLS, and stays in clear text. {error}").trim());
    Err(ControlError::NotInForce(
        why.with_hint("compare tls_version and the ciphers of both servers"),
    ))
}

/// Waits briefly for the IO thread to reconnect. Otherwise the next probe would show a disconnected replica, and a
/// switchover to it would be refused.
async fn await_reconnect(control: &mut Control) -> Result<(), ControlError> {
    await_connection(control, RECONNECT_TIMEOUT).await
}

async fn await_connection(control: &mut Control, limit: Duration) -> Result<(), ControlError> {
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        let channel = control.channel().await?;
        let is_connecting = channel.is_some_and(|channel| channel.io == IoThread::Connecting);
        if !is_connecting {
            break;
        }
        sleep(POLL).await;
    }
    Ok(())
}
