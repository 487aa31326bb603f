//! Connects to other members of the cluster.

use std::time::Duration;

use crate::model::gtid::GtidSet;

use super::control::Control;
use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, Target};
use crate::mysql::facts;

/// Connects to another member and verifies its `server_uuid`.
pub(crate) async fn connect_to(
    control: &Control,
    address: &str,
    server_uuid: &str,
    limit: Duration,
) -> Result<Connection, ControlError> {
    connect_as(&control.conn.target().at(address)?, address, server_uuid, limit).await
}

pub(super) async fn connect_as(
    target: &Target,
    address: &str,
    server_uuid: &str,
    limit: Duration,
) -> Result<Connection, ControlError> {
    let mut connection = Connection::open(target, limit).await.doing("connecting to another cluster member")?;
    let row = connection.row("SELECT @@server_uuid AS uuid", limit).await.doing("reading server_uuid")?;
    let found = row.text_or_empty("uuid");
    if found.eq_ignore_ascii_case(server_uuid) {
        return Ok(connection);
    }
    Err(ControlError::WrongServer { address: address.to_owned(), expected: server_uuid.to_owned(), found })
}

/// Returns another server's `gtid_executed` and `gtid_owned`.
pub(crate) async fn remote_gtids(server: &mut Connection, address: &str) -> Result<(GtidSet, GtidSet), ControlError> {
    const DOING: &str = "reading the primary's gtid_executed";
    let sql = "SELECT @@global.gtid_owned AS owned, @@global.gtid_executed AS executed";
    let row = server.row(sql, STATEMENT_TIMEOUT).await.doing(DOING)?;
    let committing = facts::owned(&row.text_or_empty("owned"), address).doing(DOING)?;
    Ok((facts::set(&row.text_or_empty("executed"), address).doing(DOING)?, committing))
}
