//! Recovers a channel whose relay logs are missing, truncated or corrupt.

use super::control::Control;
use super::peer::{connect_to, remote_gtids};
use crate::model::facts::Channel;
use crate::model::gtid::GtidSet;
use crate::mysql::connection::STATEMENT_TIMEOUT;
use crate::mysql::connection::outcome::ControlError;
use crate::mysql::facts::{FATAL_ERROR, RELAY_LOG_ERRORS};

/// Returns whether the applier stopped because it cannot open or read the relay log.
fn is_damaged(channel: &Channel) -> bool {
    let names_log = ["binary log", "relay log", "log file"].iter().any(|text| channel.sql_error.contains(text));
    !channel.sql_running
        && RELAY_LOG_ERRORS.contains(&channel.sql_errno)
        && (channel.sql_errno != FATAL_ERROR || names_log)
}

/// Discards damaged relay logs, provided that the primary at `address` has everything this server received.
/// Returns the transactions that were discarded unapplied. The IO thread stays stopped after a reset.
pub(super) async fn reset_if_damaged(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
) -> Result<GtidSet, ControlError> {
    let Some(channel) = control.channel().await?.filter(is_damaged) else { return Ok(GtidSet::new()) };
    let mut primary = connect_to(control, address, server_uuid, STATEMENT_TIMEOUT).await?;
    let unapplied = control.stop_receiving().await?.unapplied();
    let (executed, committing) = remote_gtids(&mut primary, address).await?;
    let missing = unapplied.subtract(&executed).subtract(&committing);
    if !missing.is_empty() {
        return Err(ControlError::Unapplied { what: "discard relay logs that the primary cannot replace", missing });
    }
    control.run_on_channel("RESET REPLICA", "discarding the damaged relay logs").await?;
    // The delay is the only option that RESET REPLICA clears.
    if !channel.delay.is_zero() {
        let sql = format!("CHANGE REPLICATION SOURCE TO SOURCE_DELAY={}", channel.delay.as_secs());
        control.run_on_channel(&sql, "restoring the replication delay").await?;
    }
    tracing::warn!(event = "relay_log_reset", error = channel.sql_error, "discarded damaged relay logs");
    control.start_applier().await?;
    Ok(unapplied)
}
