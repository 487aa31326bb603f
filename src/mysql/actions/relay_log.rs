//! Recovers a channel whose relay logs are missing, truncated or corrupt, or cannot be applied.

use super::control::Control;
use crate::mysql::connection::outcome::{ActionResult, ControlError};
use crate::mysql::facts::{FATAL_ERROR, RELAY_LOG_ERRORS};
use mysql_ha_core::model::facts::Channel;
use mysql_ha_core::model::gtid::GtidSet;

/// Returns whether the applier stopped because it cannot open or read the relay log.
fn is_damaged(channel: &Channel) -> bool {
    if channel.sql_running || !RELAY_LOG_ERRORS.contains(&channel.sql_errno) {
        return false;
    }
    if channel.sql_errno != FATAL_ERROR {
        return true;
    }

    // The generic fatal error counts only if its text mentions a log.
    ["binary log", "relay log", "log file"]
        .iter()
        .any(|text| channel.sql_error.contains(text))
}

/// Discards damaged relay logs, provided that the primary at `address` has everything this server received.
/// Returns the transactions that were discarded unapplied. The IO thread stays stopped after a reset.
pub(super) async fn reset_if_damaged(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
) -> Result<GtidSet, ControlError> {
    let Some(channel) = control.channel().await?.filter(is_damaged) else {
        return Ok(GtidSet::new());
    };

    let mut primary = control
        .unless_interrupted(control.connect_to(address, server_uuid))
        .await?;
    let unapplied = control.stop_io().await?.unapplied();
    let primary_gtids = control.gtids_of_primary(&mut primary).await?;
    let missing = primary_gtids.lacks(&unapplied);
    if !missing.is_empty() {
        return Err(ControlError::Unapplied {
            what: "discard relay logs that the primary cannot replace",
            missing,
        });
    }

    reset(control).await?;
    tracing::warn!(
        event = "relay_log_reset",
        error = channel.sql_error,
        "discarded damaged relay logs"
    );
    control.start_applier().await?;
    Ok(unapplied)
}

/// Completes `MysqlAction::DiscardRelayLog`, once the executor has copied the transactions in `saved`.
pub(super) async fn discard(control: &mut Control, saved: &GtidSet) -> Result<ActionResult, ControlError> {
    let missing = control.stop_io().await?.unapplied().subtract(saved);
    if !missing.is_empty() {
        return Err(ControlError::Unapplied {
            what: "discard relay logs that have grown since they were saved",
            missing,
        });
    }

    // MySQL refuses this if an operator has got the applier running meanwhile.
    reset(control).await?;
    Ok(ActionResult::Done)
}

/// Discards the relay logs and the applier's positions, and keeps the channel's options. Both threads must be stopped.
pub(super) async fn reset(control: &mut Control) -> Result<(), ControlError> {
    let channel = control.channel().await?;
    let delay = channel.map(|channel| channel.delay).unwrap_or_default();

    control
        .run_on_channel("RESET REPLICA", "discarding the relay logs")
        .await?;
    // The channel has lost its position, and the agent must notice what it has discarded.
    control.undo.keep_stopped();

    // The delay is the only option that RESET REPLICA clears.
    if !delay.is_zero() {
        let sql = format!("CHANGE REPLICATION SOURCE TO SOURCE_DELAY={}", delay.as_secs());
        control.run_on_channel(&sql, "restoring the replication delay").await?;
    }
    Ok(())
}
