//! Finds errant transactions by comparing this server's GTIDs with the primary's.

use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

use super::change_source::{Account, replication_login};
use super::control::{Control, MAX_INTERVALS_IN_SQL, READING_GTIDS};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ActionResult, ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, literal};
use crate::mysql::peer;

/// How long to wait for the primary to commit a transaction that this server has already received, in seconds.
const COMMIT_WAIT_SECONDS: f64 = 1.0;

/// Executes `MysqlAction::Compare`: returns `Diverged` if the primary at `address` lacks transactions of this server.
pub(crate) async fn compare(
    control: &mut Control,
    address: &str,
    server_uuid: &str,
) -> Result<ActionResult, ControlError> {
    let local = gtids_to_compare(control, server_uuid, &GtidSet::new()).await?;
    let comparison = async {
        let primary = connect_to_compare(control, address, server_uuid).await?;
        errant_gtids(primary, &local).await
    };
    let errant = control.unless_interrupted(comparison).await?;

    if errant.is_empty() {
        return Ok(ActionResult::Done);
    }
    Ok(ActionResult::Diverged { extra: errant })
}

/// Returns the local received set, minus what the primary is known to have or is about to have.
pub(super) async fn gtids_to_compare(
    control: &mut Control,
    primary_uuid: &str,
    assumed: &GtidSet,
) -> Result<GtidSet, ControlError> {
    let position = control.position().await?;
    let no_ops = control.no_ops.of_others(primary_uuid);
    let local = position.received().subtract(assumed).subtract(&no_ops);

    let source_is_primary = position
        .channel
        .is_some_and(|channel| channel.source_uuid == primary_uuid);
    if !source_is_primary {
        return Ok(local);
    }

    // The source sends a transaction before adding it to gtid_executed, and a missing acknowledgement prolongs that
    // gap. Its own GTIDs are therefore not errant.
    Ok(local.subtract(&GtidSet::all_of(primary_uuid)))
}

/// Returns the GTIDs in `local` that the primary has not executed and is not committing.
pub(super) async fn errant_gtids(mut primary: Connection, local: &GtidSet) -> Result<GtidSet, ControlError> {
    if local.is_empty() {
        return Ok(GtidSet::new());
    }

    // A pending commit waits for an acknowledgement, possibly from this server.
    let before_wait = primary.gtids(STATEMENT_TIMEOUT).await.doing(READING_GTIDS)?;
    let extra = before_wait.lacks(local);
    if extra.is_empty() {
        return Ok(extra);
    }

    // Another replica may have relayed a transaction that the primary is still committing.
    let part = extra.first_intervals(MAX_INTERVALS_IN_SQL);
    let wait = format!(
        "SELECT WAIT_FOR_EXECUTED_GTID_SET({}, {COMMIT_WAIT_SECONDS})",
        literal(&part.to_string())
    );
    primary
        .rows(&wait, STATEMENT_TIMEOUT)
        .await
        .doing("waiting for the primary's commits")?;

    let after_wait = primary.gtids(STATEMENT_TIMEOUT).await.doing(READING_GTIDS)?;
    Ok(after_wait.lacks(local))
}

/// Connects to the primary to read its GTID sets, which needs no privileges.
///
/// Falls back to the replication account if the agent's is refused (expired, locked or changed). Otherwise no replica
/// would attach to a new primary, and its commits would block until it degrades.
pub(super) async fn connect_to_compare(
    control: &Control,
    address: &str,
    server_uuid: &str,
) -> Result<Connection, ControlError> {
    let as_agent = control.connect_to(address, server_uuid).await;
    let is_denied = matches!(
        as_agent,
        Err(ControlError::Mysql {
            error: MysqlError::AccessDenied { .. },
            ..
        })
    );
    if !is_denied {
        return as_agent;
    }

    let Some(login) = replication_login(control, address)? else {
        return as_agent;
    };

    // If both accounts fail, report the error of the agent's account.
    let as_replica = peer::connect(&login, server_uuid, STATEMENT_TIMEOUT).await;
    as_replica.or(as_agent)
}

/// Connects to the primary of another site over TLS. Uses the replication account, because a source without an agent
/// has no other account.
pub(super) async fn connect_to_other_site(
    control: &Control,
    address: &str,
    server_uuid: &str,
) -> Result<Connection, ControlError> {
    let Account { user, password } = Account::for_replication(&control.settings);
    let login = control.conn.target().account_at(address, &user, &password)?.encrypted();

    match peer::connect(&login, server_uuid, STATEMENT_TIMEOUT).await {
        Err(ControlError::Mysql {
            error: MysqlError::AccessDenied { message, .. },
            ..
        }) => {
            let hint = format!("give '{user}' on the source the password in mysql.replication");
            Err(ControlError::NotInForce(Message::new(message).with_hint(hint)))
        }
        result => result,
    }
}
