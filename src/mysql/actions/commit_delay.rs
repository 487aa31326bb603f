//! Sets `binlog_group_commit_sync_delay` for [`mysql_ha_core::flow_control`], and restores the operator's value.
//!
//! A value is ours if it ends in [`SIGNATURE`] and our account has set it. That evidence is in mysqld and changes
//! together with the value, so no crash can separate them. Any other value is the operator's, and becomes the floor.
//! The floor is written to a file before we exceed it. Nothing is persisted in MySQL.

use std::time::Duration;

use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal};
use crate::store::{self, StateFile, StoreError};

const VARIABLE: &str = "binlog_group_commit_sync_delay";
/// The last two digits of our values, in microseconds. The account alone would also match a floor that we restored.
const SIGNATURE: u64 = 73;

/// Makes commits wait for `delay` or the operator's value, whichever is longer. `file` holds that value. Does not
/// connect if `delay` is zero and flow control has never acted.
///
/// # Errors
/// MySQL or the file failed. Repeating the call is safe.
pub(crate) async fn set(conn: &mut LazyConnection, file: &StateFile<u64>, delay: Duration) -> Result<(), ControlError> {
    const DOING: &str = "setting the commit delay";
    let file_error = |error: StoreError| ControlError::NotInForce(error.message());
    let (reader, writer) = (file.clone(), file.clone());
    let recorded = store::with_timeout(STATEMENT_TIMEOUT, move || reader.try_read())
        .await
        .map_err(file_error)?;
    if delay.is_zero() && recorded.is_none() {
        return Ok(());
    }
    let sql = format!(
        "SELECT @@global.{VARIABLE} AS delay, EXISTS (SELECT 1 FROM performance_schema.variables_info \
         WHERE VARIABLE_NAME = '{VARIABLE}' AND (VARIABLE_SOURCE <> 'DYNAMIC' OR SET_USER <> {})) AS theirs",
        literal(conn.target().user())
    );
    let row = conn.row(&sql, STATEMENT_TIMEOUT).await.doing(DOING)?;
    let current = row.number("delay").unwrap_or(0);
    let floor = if current % 100 == SIGNATURE && !row.is_on("theirs") {
        recorded.unwrap_or(0)
    } else {
        current
    };
    let ours = if delay.is_zero() {
        0
    } else {
        delay.as_micros() as u64 / 100 * 100 + SIGNATURE
    };
    if recorded != Some(floor) {
        store::with_timeout(STATEMENT_TIMEOUT, move || writer.write(&floor))
            .await
            .map_err(file_error)?;
    }
    let next = ours.max(floor);
    if next != current {
        // Keep a value that has been set since the query.
        let value = format!("IF(@@global.{VARIABLE} = {current}, {next}, @@global.{VARIABLE})");
        conn.run(
            &format!("SET GLOBAL {VARIABLE} = CAST({value} AS UNSIGNED)"),
            STATEMENT_TIMEOUT,
        )
        .await
        .doing(DOING)?;
    }
    Ok(())
}
