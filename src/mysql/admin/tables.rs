//! Lists the applications' tables, and finds out whether they have rows. Nothing here causes a GTID.

use std::time::Duration;

use crate::mysql::connection::error::{MysqlError, OrEmpty};
use crate::mysql::connection::{Connection, Row, STATEMENT_TIMEOUT, literal};
use mysql_ha_core::model::rejoin::TableName;

/// The timeout for listing tables. A server may have a million tables.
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

impl Storage {
    fn of_engine(engine: &str) -> Self {
        match engine {
            "InnoDB" => Self::InnoDb,
            "MyISAM" | "CSV" => Self::Files,
            "MEMORY" => Self::Memory,
            "BLACKHOLE" | "FEDERATED" => Self::Nothing,
            _ => Self::Other,
        }
    }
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

    let parse_table = |row: Row| StoredTable {
        name: TableName {
            schema: row.text_or_empty("TABLE_SCHEMA"),
            table: row.text_or_empty("TABLE_NAME"),
        },
        storage: Storage::of_engine(&row.text_or_empty("ENGINE")),
    };
    conn.map_rows(sql.as_bytes(), LIST_TIMEOUT, parse_table).await
}

/// Returns the table with this name, or `None` if the server has none.
pub(crate) async fn find(conn: &mut Connection, name: &TableName) -> Result<Option<StoredTable>, MysqlError> {
    let condition = format!(
        "TABLE_SCHEMA = {} AND TABLE_NAME = {}",
        literal(&name.schema),
        literal(&name.table)
    );
    Ok(list(conn, &condition).await?.pop())
}

/// Whether a table has rows.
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

        // Each of the three queries proves that the table was opened. DDL resets the first two.
        let schema = literal(&self.name.schema);
        let table = literal(&self.name.table);
        let is_this_table = format!("OBJECT_TYPE = 'TABLE' AND OBJECT_SCHEMA = {schema} AND OBJECT_NAME = {table}");
        let sql = format!(
            "SELECT 1 FROM performance_schema.table_io_waits_summary_by_table WHERE {is_this_table} \
             AND COUNT_STAR > 0 \
             UNION SELECT 1 FROM performance_schema.table_handles WHERE {is_this_table} \
             UNION SELECT 1 FROM information_schema.TABLES, performance_schema.global_status \
             WHERE TABLE_SCHEMA = {schema} AND TABLE_NAME = {table} AND VARIABLE_NAME = 'Uptime' \
             AND TIMESTAMPDIFF(SECOND, CREATE_TIME, NOW()) BETWEEN 0 AND VARIABLE_VALUE - 2"
        );

        let signs_of_use = conn
            .rows(&sql, STATEMENT_TIMEOUT)
            .await
            .or_empty_if(MysqlError::is_denied)?;
        Ok(signs_of_use.is_empty())
    }

    /// Tries to read one row, unless the table is known to be empty. A table that has been dropped counts as empty.
    pub(crate) async fn contents(&self, conn: &mut Connection) -> Result<Contents, MysqlError> {
        /// `ER_FILE_NOT_FOUND`.
        const FILE_NOT_FOUND: u16 = 1017;

        if self.storage == Storage::Nothing || self.is_unopened(conn).await? {
            return Ok(Contents::Empty);
        }

        let sql = format!("SELECT 1 FROM {} LIMIT 1", self.name.quoted());
        match conn.rows(&sql, STATEMENT_TIMEOUT).await {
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
