//! Removes `SOURCE_DELAY` from a replica that has transactions which the next primary needs.
//!
//! Changing the delay requires a stopped applier. The IO thread must stay stopped too, or it could acknowledge
//! (`docs/internals/hazards.md#4-ack-after-vote`). With both stopped, `CHANGE REPLICATION SOURCE` purges the relay
//! logs, including unapplied transactions (documented by MySQL, and seen on 9.7). It keeps them if given a relay log
//! position, which requires auto-positioning to be off. [`super::replicate`] enables that again for the next primary.

use mysql_ha_core::model::message::Message;

use super::control::Control;
use crate::mysql::connection::literal;
use crate::mysql::connection::outcome::{ActionResult, ControlError};

/// Executes `MysqlAction::LiftDelay`: stops the IO thread, and removes any `SOURCE_DELAY` without losing the relay log.
pub(crate) async fn lift(control: &mut Control) -> Result<ActionResult, ControlError> {
    let position = control.stop_io().await?;
    let delay = position.channel.map(|channel| channel.delay).unwrap_or_default();
    if delay.is_zero() {
        return Ok(ActionResult::Done);
    }

    control
        .run_on_channel("STOP REPLICA SQL_THREAD", "stopping the applier")
        .await?;
    remove_delay(control).await?;
    control.restart_threads().await?;

    let seconds = delay.as_secs();
    let warning = Message::new(
        "removed the replication delay: only this replica has transactions the next primary needs",
    )
    .with_hint(format!(
        "after the failover, run STOP REPLICA SQL_THREAD; CHANGE REPLICATION SOURCE TO SOURCE_DELAY={seconds}; START \
         REPLICA SQL_THREAD"
    ));
    tracing::warn!(event = "delay_lifted", "{warning}");
    Ok(ActionResult::Done)
}

/// Sets the delay to 0. The statement names the current relay log position, so that MySQL keeps the relay logs.
async fn remove_delay(control: &mut Control) -> Result<(), ControlError> {
    let Some(row) = control.replica_status().await? else {
        return Ok(());
    };

    let sql = format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_AUTO_POSITION=0, RELAY_LOG_FILE={}, RELAY_LOG_POS={}, SOURCE_DELAY=0",
        literal(&row.text_or_empty("Relay_Log_File")),
        row.number("Relay_Log_Pos").unwrap_or(0)
    );
    control.run_on_channel(&sql, "removing the replication delay").await
}
