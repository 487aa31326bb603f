//! Sets `binlog_group_commit_sync_delay` for [`mysql_ha_core::flow_control`], and restores the operator's value.
//!
//! A value is ours if it ends in [`SIGNATURE`] and our account has set it. That evidence is in mysqld and changes
//! together with the value, so no crash can separate them. Any other value is the operator's, and becomes the floor.
//! The floor is written to a file before we exceed it. Nothing is persisted in MySQL.

use std::time::Duration;

use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT, literal};
use crate::store::{self, StateFile};

const VARIABLE: &str = "binlog_group_commit_sync_delay";
/// The last two digits of our values, in microseconds. The account alone would also match a floor that we restored.
const SIGNATURE: u64 = 73;
const SIGNATURE_MODULUS: u64 = 100;

/// Makes commits wait for `delay` or the operator's value, whichever is longer. `file` holds that value. Does not
/// connect if `delay` is zero and flow control has never acted.
///
/// # Errors
/// MySQL or the file failed. Repeating the call is safe.
pub(crate) async fn set(conn: &mut LazyConnection, file: &StateFile<u64>, delay: Duration) -> Result<(), ControlError> {
    const DOING: &str = "setting the commit delay";

    let recorded_floor = read_floor(file).await?;
    if delay.is_zero() && recorded_floor.is_none() {
        return Ok(());
    }

    let sql = format!(
        "SELECT @@global.{VARIABLE} AS delay, EXISTS (SELECT 1 FROM performance_schema.variables_info \
         WHERE VARIABLE_NAME = '{VARIABLE}' AND (VARIABLE_SOURCE <> 'DYNAMIC' OR SET_USER <> {})) AS theirs",
        literal(conn.target().user())
    );
    let row = conn.subqueries(&sql, STATEMENT_TIMEOUT).await.doing(DOING)?;
    let current = row.number("delay").unwrap_or(0);

    let current_is_ours = current % SIGNATURE_MODULUS == SIGNATURE && !row.is_on("theirs");
    let floor = if current_is_ours {
        recorded_floor.unwrap_or(0)
    } else {
        current
    };
    if recorded_floor != Some(floor) {
        write_floor(file, floor).await?;
    }

    let next = micros_with_signature(delay).max(floor);
    if next != current {
        // Keep a value that has been set since the query.
        let value = format!("IF(@@global.{VARIABLE} = {current}, {next}, @@global.{VARIABLE})");
        let sql = format!("SET GLOBAL {VARIABLE} = CAST({value} AS UNSIGNED)");
        conn.run(&sql, STATEMENT_TIMEOUT).await.doing(DOING)?;
    }
    Ok(())
}

/// Returns `delay` in microseconds, with the last two digits replaced by [`SIGNATURE`]. Zero stays zero.
fn micros_with_signature(delay: Duration) -> u64 {
    if delay.is_zero() {
        return 0;
    }

    let micros = delay.as_micros() as u64;
    micros - micros % SIGNATURE_MODULUS + SIGNATURE
}

/// Reads the operator's value from the state file. `None` if flow control has never acted.
async fn read_floor(file: &StateFile<u64>) -> Result<Option<u64>, ControlError> {
    let file = file.clone();
    store::with_timeout(STATEMENT_TIMEOUT, move || file.try_read())
        .await
        .map_err(|error| ControlError::NotInForce(error.message()))
}

/// Writes the operator's value to the state file.
async fn write_floor(file: &StateFile<u64>, floor: u64) -> Result<(), ControlError> {
    let file = file.clone();
    store::with_timeout(STATEMENT_TIMEOUT, move || file.write(&floor))
        .await
        .map_err(|error| ControlError::NotInForce(error.message()))
}
