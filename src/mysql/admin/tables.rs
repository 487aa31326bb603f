//! Lists the applications' tables, and finds out whether they have rows. Nothing here causes a GTID.

use std::time::Duration;

use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::{Connection, Row, STATEMENT_TIMEOUT, literal};
use mysql_ha_core::model::rejoin::TableName;

/// A server may have a million tables.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// What the storage engine means for a clone ("Clone Plugin Limitations" in the manual, and observed on 8.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    InnoDb,
    /// MyISAM and CSV. The clone's table is empty.
    Files,
    /// The clone's table is empty, as after any restart.
    Memory,
    /// BLACKHOLE and FEDERATED keep no rows on this server.
    Nothing,
    /// Such as ARCHIVE and MERGE. The clone's table has no files, and cannot be opened.
    Other,
}

#[derive(Debug, Clone)]
pub(crate) struct StoredTable {
    pub name: TableName,
    pub storage: Storage,
}

/// Returns the tables outside the system schemas that meet `condition`, on `information_schema.TABLES`.
pub(crate) async fn list(conn: &mut Connection, condition: &str) -> Result<Vec<StoredTable>, MysqlError> {
    let sql = format!(
        "SELECT TABLE_SCHEMA, TABLE_NAME, ENGINE FROM information_schema.TABLES WHERE TABLE_TYPE = 'BASE TABLE' \
         AND TABLE_SCHEMA NOT IN ('mysql', 'performance_schema', 'sys') AND {condition} ORDER BY 1, 2"
    );
    let table = |row: Row| StoredTable {
        name: TableName {
            schema: row.text_or_empty("TABLE_SCHEMA"),
            table: row.text_or_empty("TABLE_NAME"),
        },
        storage: match row.text_or_empty("ENGINE").as_str() {
            "InnoDB" => Storage::InnoDb,
            "MyISAM" | "CSV" => Storage::Files,
            "MEMORY" => Storage::Memory,
            "BLACKHOLE" | "FEDERATED" => Storage::Nothing,
            _ => Storage::Other,
        },
    };
    conn.map_rows(sql.as_bytes(), LIST_TIMEOUT, table).await
}

pub(crate) async fn find(conn: &mut Connection, name: &TableName) -> Result<Option<StoredTable>, MysqlError> {
    let condition = format!(
        "TABLE_SCHEMA = {} AND TABLE_NAME = {}",
        literal(&name.schema),
        literal(&name.table)
    );
    Ok(list(conn, &condition).await?.pop())
}

/// What a look at a table shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    Empty,
    /// It has rows, or a lock or a missing privilege hides whether it has.
    MayHaveRows,
    FilesMissing,
}

impl StoredTable {
    /// Returns whether this is a MEMORY table that nobody has used since mysqld started. It is empty, and must not be
    /// opened: MySQL would log that it has emptied it, even with `sql_log_bin` off and on a read-only replica
    /// ("Replication and MEMORY Tables" in the manual).
    pub(crate) async fn is_unopened(&self, conn: &mut Connection) -> Result<bool, MysqlError> {
        if self.storage != Storage::Memory {
            return Ok(false);
        }

        // Each of these proves that it was opened. DDL resets the first two.
        let schema = literal(&self.name.schema);
        let table = literal(&self.name.table);
        let this = format!("OBJECT_TYPE = 'TABLE' AND OBJECT_SCHEMA = {schema} AND OBJECT_NAME = {table}");
        let sql = format!(
            "SELECT 1 FROM performance_schema.table_io_waits_summary_by_table WHERE {this} AND COUNT_STAR > 0 \
             UNION SELECT 1 FROM performance_schema.table_handles WHERE {this} \
             UNION SELECT 1 FROM information_schema.TABLES, performance_schema.global_status \
             WHERE TABLE_SCHEMA = {schema} AND TABLE_NAME = {table} AND VARIABLE_NAME = 'Uptime' \
             AND TIMESTAMPDIFF(SECOND, CREATE_TIME, NOW()) BETWEEN 0 AND VARIABLE_VALUE - 2"
        );
        Ok(conn
            .rows(&sql, STATEMENT_TIMEOUT)
            .await
            .or_empty_if(MysqlError::is_denied)?
            .is_empty())
    }

    pub(crate) async fn contents(&self, conn: &mut Connection) -> Result<Contents, MysqlError> {
        /// `ER_FILE_NOT_FOUND`.
        const FILE_NOT_FOUND: u16 = 1017;

        if self.storage == Storage::Nothing || self.is_unopened(conn).await? {
            return Ok(Contents::Empty);
        }
        match conn
            .rows(
                &format!("SELECT 1 FROM {} LIMIT 1", self.name.quoted()),
                STATEMENT_TIMEOUT,
            )
            .await
        {
            Ok(rows) if rows.is_empty() => Ok(Contents::Empty),
            Err(error) if error.is_missing_table() => Ok(Contents::Empty),
            Err(error) if error.code() == Some(FILE_NOT_FOUND) => Ok(Contents::FilesMissing),
            Err(error) if error.is_connection_broken() => Err(error),
            Ok(_) | Err(_) => Ok(Contents::MayHaveRows),
        }
    }
}

/// Returns whether the server has this table, and it may have rows.
pub(crate) async fn has_rows(conn: &mut Connection, name: &TableName) -> Result<bool, MysqlError> {
    match find(conn, name).await? {
        Some(table) => Ok(table.contents(conn).await? == Contents::MayHaveRows),
        None => Ok(false),
    }
}
