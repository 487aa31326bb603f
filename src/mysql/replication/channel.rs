//! Identifies the replication channel that the agent manages. All other channels belong to the operator.

use std::time::Duration;

use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Row, identifier};

/// `SOURCE_RETRY_COUNT`: 100 days at one attempt per second. The default in 9.x is only 10. The value also identifies a
/// channel that the agent has configured.
pub(crate) const RETRY_COUNT: u32 = 8_640_000;

/// A server's channels, without those of group replication.
pub(crate) struct Channels {
    /// The `SHOW REPLICA STATUS` row of the channel that replicates within the cluster.
    pub(crate) managed: Option<Row>,
    /// The names of the other channels.
    pub(crate) extra: Vec<String>,
}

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
    let managed = find_managed(connection, &status, schema, limit)
        .await?
        .map(|index| status.remove(index));
    Ok(Channels {
        managed,
        extra: status.iter().map(name).collect(),
    })
}

/// Uses only the server's own state, so that all processes agree, also after a restart and without ZooKeeper.
async fn find_managed(
    connection: &mut impl Queries,
    status: &[Row],
    schema: &str,
    limit: Duration,
) -> Result<Option<usize>, MysqlError> {
    let default = status.iter().position(|row| name(row).is_empty());
    let configured_by_agent = status
        .iter()
        .position(|row| row.number("Source_Retry_Count") == Some(RETRY_COUNT.into()));
    if configured_by_agent.is_some() || status.iter().all(|row| name(row).is_empty()) {
        return Ok(configured_by_agent.or(default));
    }
    // Every current or former primary has a row in the heartbeat table.
    let sql = format!(
        "SELECT /*+ MAX_EXECUTION_TIME({}) */ server_uuid, server_uuid = @@server_uuid AS own FROM {}.heartbeat",
        (limit / 4).as_millis().max(1),
        identifier(schema)
    );
    let primaries = match connection.query(&sql, limit).await {
        // A locked table must not stall a server that has only one channel.
        Err(MysqlError::Server { .. }) if status.len() == 1 => Vec::new(),
        other => other.or_empty_if(MysqlError::is_missing_table)?,
    };
    let from_primary = |row: &Row| {
        primaries
            .iter()
            .any(|primary| primary.text("server_uuid") == row.text("Source_UUID"))
    };
    // A primary's only channel may import data from outside the cluster.
    let was_primary = primaries.iter().any(|primary| primary.is_on("own"));
    let only = (status.len() == 1 && !was_primary).then_some(0);
    Ok(status.iter().position(from_primary).or(default).or(only))
}
