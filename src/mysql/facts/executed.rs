//! One-off query of a server's executed GTIDs.

use std::time::Duration;

use super::set;
use crate::model::gtid::GtidSet;
use crate::mysql::connection::Target;
use crate::mysql::connection::error::MysqlError;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Executed {
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Whether `super_read_only` is in effect (see `actions::disable_writes`).
    pub read_only: bool,
    /// `@@gtid_executed`.
    pub executed: GtidSet,
}

/// Connects and runs the query, all within `limit`.
pub(crate) async fn read(target: &Target, limit: Duration) -> Result<Executed, MysqlError> {
    let sql = "SELECT @@server_uuid AS server_uuid, @@global.super_read_only AND @@global.read_only AS read_only, \
         @@global.gtid_executed AS executed";
    let row = target.query_once(sql, limit).await?;
    let executed = set(&row.text_or_empty("executed"), &target.location().to_string())?;
    Ok(Executed { server_uuid: row.text_or_empty("server_uuid"), read_only: row.is_on("read_only"), executed })
}
