//! Lets the applier past a write to the heartbeat table that it cannot apply.

use super::control::Control;
use super::disable_writes;
use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT};
use crate::mysql::replication::heartbeat_table::{self, Conflict};

/// Resolves a conflict in the heartbeat table, if that has stopped the applier. `primary` is the address of the
/// primary, if there is one.
pub(super) async fn resolve(control: &mut Control, primary: Option<&str>) -> Result<(), ControlError> {
    const DOING: &str = "completing the heartbeat table";

    let Some(conflict) = Conflict::read(&mut control.conn, &control.settings.schema)
        .await
        .doing(DOING)?
    else {
        return Ok(());
    };

    // This ends by setting `super_read_only`, which must not hit a primary with a leftover channel.
    if !control.state().await?.read_only {
        return Ok(());
    }

    // A blocker would keep `super_read_only` from being restored.
    disable_writes::check_blockers(control).await?;
    let primary = match primary {
        Some(address) => Connection::open(&control.at(address)?, STATEMENT_TIMEOUT).await.ok(),
        None => None,
    };
    let local = Connection::open(control.conn.target(), STATEMENT_TIMEOUT)
        .await
        .doing(DOING)?;

    control.lift_super_read_only("complete the heartbeat table").await?;
    heartbeat_table::resolve(&conflict, local, primary, &control.settings.schema)
        .await
        .doing(DOING)?;
    control.restore_super_read_only().await
}
