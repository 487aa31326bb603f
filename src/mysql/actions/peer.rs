//! Connects to other members of the cluster.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::model::gtid::GtidSet;

use super::control::Control;
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::{Connection, LazyConnection, STATEMENT_TIMEOUT, Target, identifier};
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

pub(crate) async fn connect_as(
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

/// Returns whether a connection to `address` arrives at the server `local`, which has this UUID. It needs no login at
/// `address`: the greeting has the connection's id ("Protocol::HandshakeV10" in MySQL's source documentation), and only
/// that server lists the id as a login in progress.
pub(crate) async fn greets_at(local: &Target, server_uuid: &str, address: &str, limit: Duration) -> Option<bool> {
    const PROTOCOL_VERSION: u8 = 10;
    let mut local = connect_as(local, address, server_uuid, limit).await.ok()?;
    let greeting = async {
        let mut stream = BufReader::new(TcpStream::connect(address).await?);
        let (_header, version) = (stream.read_u32().await?, stream.read_u8().await?);
        // An error packet, such as for a host without any account.
        if version != PROTOCOL_VERSION {
            return Ok(None);
        }
        (&mut stream).take(256).read_until(0, &mut Vec::new()).await?;
        std::io::Result::Ok(Some((stream.read_u32_le().await?, stream)))
    };
    let Some((id, _open)) = timeout(limit, greeting).await.ok()?.ok()? else { return Some(false) };
    let sql = format!("SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = {id} AND USER = 'unauthenticated user'");
    Some(!local.rows(&sql, limit).await.ok()?.is_empty())
}

/// Returns the `server_uuid` of a server that applications can write to, unless an agent has written a heartbeat there
/// within a minute. That server is some cluster's primary, which can get a dead member's address.
pub(crate) async fn unmanaged_writer(
    conn: &mut LazyConnection,
    schema: &str,
    limit: Duration,
) -> Result<Option<String>, MysqlError> {
    let row = conn.row("SELECT @@server_uuid AS uuid, @@global.read_only AS read_only", limit).await?;
    if row.is_on("read_only") {
        return Ok(None);
    }
    let sql = format!(
        "SELECT 1 FROM {}.heartbeat WHERE server_uuid = @@server_uuid AND written_at > UTC_TIMESTAMP() - INTERVAL 1 MINUTE",
        identifier(schema)
    );
    let heartbeats = conn.rows(&sql, limit).await.or_empty_if(MysqlError::is_missing_table)?;
    Ok(row.text("uuid").filter(|_| heartbeats.is_empty()))
}
