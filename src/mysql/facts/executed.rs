//! One-off query of a server's executed GTIDs.

use std::time::Duration;

use super::set;
use crate::model::gtid::GtidSet;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, Target, within};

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
    let at = target.location().to_string();
    let query = async {
        let mut connection = Connection::open(target, limit).await?;
        let sql = "SELECT @@server_uuid AS server_uuid, @@global.super_read_only AND @@global.read_only AS read_only, @@global.gtid_executed AS executed";
        let row = connection.row(sql, limit).await?;
        Ok(Executed {
            server_uuid: row.text_or_empty("server_uuid"),
            read_only: row.is_on("read_only"),
            executed: set(&row.text_or_empty("executed"), &at)?,
        })
    };
    within(limit, &at, query).await
}
