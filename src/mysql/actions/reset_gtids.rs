//! Replaces the GTID history of a standby's member (`core::standby::gtid_reset`).

use mysql_ha_core::model::gtid::GtidSet;

use super::control::{Control, READING_GTIDS};
use super::relay_log;
use crate::mysql::connection::dialect::Version;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{STATEMENT_TIMEOUT, literal};
use crate::mysql::replication::semisync;

/// Executes `MysqlAction::ResetGtids`. If it is interrupted, the server may have no GTIDs until it is repeated.
pub(super) async fn reset(control: &mut Control, from: &GtidSet, to: &GtidSet) -> Result<ActionResult, ControlError> {
    const DOING: &str = "resetting the GTIDs";

    // The retrieved set would keep the old GTIDs, and the applier would run their transactions again.
    if control.channel().await?.is_some() {
        control.run_on_channel("STOP REPLICA", "stopping replication").await?;
        relay_log::reset(control).await?;
    }
    semisync::disable_source(&mut control.conn).await?;

    let row = control.row("SELECT @@version AS version", DOING).await?;
    let version = Version::parse(&row.text_or_empty("version")).unwrap_or(Version::OLDEST);
    let gtids = control.conn.gtids(STATEMENT_TIMEOUT).await.doing(READING_GTIDS)?;
    if !gtids.state.fenced || gtids.executed != *from {
        return Err(ControlError::NotInForce(
            "the server is writable, or its GTIDs have changed".into(),
        ));
    }

    let sql = format!(
        "{}; SET GLOBAL gtid_purged={}; FLUSH LOCAL ENGINE LOGS",
        version.reset_binary_logs(),
        literal(&to.to_string())
    );
    control.run(&sql, DOING).await?;
    Ok(ActionResult::Done)
}
