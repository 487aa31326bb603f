//! Identifies the replication channel that the agent manages. All other channels belong to the operator.

use std::time::Duration;

use super::heartbeat_table::WRITER;
use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Row, identifier};

/// `SOURCE_RETRY_COUNT`: 100 days at one attempt per second. The default in 9.x is only 10. The value also identifies a
/// channel that the agent has configured.
const RETRY_COUNT: u32 = 8_640_000;

/// Returns the clauses of `CHANGE REPLICATION SOURCE` with which an IO thread reconnects promptly, and for good.
pub(crate) fn retry_options() -> String {
    format!(
        "GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1, SOURCE_RETRY_COUNT={RETRY_COUNT}, SOURCE_HEARTBEAT_PERIOD=1"
    )
}

/// Returns whether a `SHOW REPLICA STATUS` row shows the retry interval and count of [`retry_options`].
pub(crate) fn has_retry_options(status: &Row) -> bool {
    status.number("Connect_Retry") == Some(1) && status.number("Source_Retry_Count") == Some(RETRY_COUNT.into())
}

/// Returns whether a `SHOW REPLICA STATUS` row shows a channel in clear text that names no TLS file.
pub(crate) fn lacks_tls_options(status: &Row) -> bool {
    const FILES: [&str; 4] = [
        "Source_SSL_CA_File",
        "Source_SSL_CA_Path",
        "Source_SSL_Cert",
        "Source_SSL_Key",
    ];

    let names_file = FILES.iter().any(|column| !status.text_or_empty(column).is_empty());
    !status.is_on("Source_SSL_Allowed") && !status.is_on("Source_SSL_Verify_Server_Cert") && !names_file
}

/// A server's channels, without those of group replication.
pub(crate) struct Channels {
    /// The `SHOW REPLICA STATUS` row of the channel that replicates within the cluster.
    pub(crate) managed: Option<Row>,
    /// The names of the other channels.
    pub(crate) extra: Vec<String>,
}

/// Returns the channel's name from its `SHOW REPLICA STATUS` row. The default channel has an empty name.
pub(crate) fn name(status: &Row) -> String {
    status.text_or_empty("Channel_Name")
}

/// Reads and classifies the server's channels. `limit` applies to each statement.
pub(crate) async fn read(connection: &mut impl Queries, schema: &str, limit: Duration) -> Result<Channels, MysqlError> {
    let status = connection.query("SHOW REPLICA STATUS", limit).await?;
    classify(connection, status, schema, limit).await
}

/// Classifies the rows of `SHOW REPLICA STATUS`. `schema` is `heartbeat.schema`.
pub(crate) async fn classify(
    connection: &mut impl Queries,
    mut status: Vec<Row>,
    schema: &str,
    limit: Duration,
) -> Result<Channels, MysqlError> {
    status.retain(|row| !name(row).starts_with("group_replication_"));

    let managed_index = find_managed(connection, &status, schema, limit).await?;
    let managed = managed_index.map(|index| status.remove(index));
    Ok(Channels {
        managed,
        extra: status.iter().map(name).collect(),
    })
}

/// Returns the index of the managed channel in `status`, or `None` if all channels are the operator's.
///
/// Uses only the server's own state, so that all processes agree, also after a restart and without ZooKeeper.
async fn find_managed(
    connection: &mut impl Queries,
    status: &[Row],
    schema: &str,
    limit: Duration,
) -> Result<Option<usize>, MysqlError> {
    let is_configured_by_agent = |row: &Row| row.number("Source_Retry_Count") == Some(RETRY_COUNT.into());
    if let Some(index) = status.iter().position(is_configured_by_agent) {
        return Ok(Some(index));
    }

    let default_channel = status.iter().position(|row| name(row).is_empty());
    let has_named_channels = status.iter().any(|row| !name(row).is_empty());
    if !has_named_channels {
        return Ok(default_channel);
    }

    // The heartbeat names the last primary, and the source of that primary's leftover channel.
    let sql = format!(
        "SELECT /*+ MAX_EXECUTION_TIME({}) */ CONCAT(server_uuid, ' ', name) AS servers, \
         {WRITER} = @@server_uuid AS own FROM {}.heartbeat",
        (limit / 4).as_millis().max(1),
        identifier(schema)
    );
    let primaries = match connection.query(&sql, limit).await {
        // A locked table must not stall a server that has only one channel.
        Err(MysqlError::Server { .. }) if status.len() == 1 => Vec::new(),
        other => other.or_empty_if(MysqlError::is_missing_table)?,
    };

    for (index, row) in status.iter().enumerate() {
        let source_uuid = row.text_or_empty("Source_UUID");
        let names_source = |primary: &Row| primary.text_or_empty("servers").contains(&source_uuid);
        if !source_uuid.is_empty() && primaries.iter().any(names_source) {
            return Ok(Some(index));
        }
    }

    // A replica's only channel is the managed one. A primary's may import data from outside the cluster.
    let was_primary = primaries.iter().any(|primary| primary.is_on("own"));
    if status.len() == 1 && !was_primary {
        return Ok(Some(0));
    }
    Ok(default_channel)
}
