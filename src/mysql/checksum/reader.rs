//! A session that reads digests.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use crate::mysql::admin::grants;
use crate::mysql::admin::tables::{self, Contents};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::sessions::unlogged;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::TableName;

/// The global privileges without which MySQL silently hides objects or their definitions.
pub(crate) const PRIVILEGES: [&str; 4] = ["SELECT", "SHOW VIEW", "TRIGGER", "EVENT"];

/// How long a statement may hold its snapshot and its metadata lock.
pub(crate) const MAX_STATEMENT_TIME: Duration = Duration::from_secs(10);

/// When a server counts as silent. It has ended the statement itself long before.
const SILENCE: Duration = Duration::from_secs(30);

/// Columns of the grant tables that record when and by whom a change was applied. The password is read separately.
const IGNORED_COLUMNS: [&str; 4] = ["authentication_string", "password_last_changed", "Timestamp", "Grantor"];

/// The leading columns of a result row, as bytes.
pub(crate) type Key = Vec<Vec<u8>>;

/// For each key, a digest of the other columns of all its rows.
pub(crate) type Digests = BTreeMap<Key, u64>;

/// Statements whose rows begin with `key_columns` that name what the other columns describe.
pub(crate) struct Query {
    pub(super) statements: Vec<String>,
    pub(super) key_columns: usize,
}

/// The rows in a range of a table's key.
pub(crate) struct Summary {
    pub count: u64,
    /// `None` if it may not cover all of the rows.
    pub digest: Option<String>,
}

pub(crate) struct Reader(pub(super) Connection);

impl Reader {
    /// Connects. The inner error lists the [`PRIVILEGES`] that the account lacks.
    pub(crate) async fn open(target: &Target) -> Result<Result<Self, Vec<&'static str>>, MysqlError> {
        let grants = grants::of_session(&mut LazyConnection::new(target.clone()), STATEMENT_TIMEOUT).await?;
        let missing: Vec<_> = PRIVILEGES
            .into_iter()
            .filter(|privilege| !grants.has(privilege))
            .collect();
        if !missing.is_empty() {
            return Ok(Err(missing));
        }
        let mut connection = Connection::open(target, STATEMENT_TIMEOUT).await?;
        let settings = format!(
            "SET SESSION transaction_isolation='READ-COMMITTED', sql_mode='ALLOW_INVALID_DATES', max_execution_time={}, \
             group_concat_max_len=67108864 /*!80030 , show_gipk_in_create_table_and_information_schema=ON */",
            MAX_STATEMENT_TIME.as_millis()
        );
        connection.run(&settings, STATEMENT_TIMEOUT).await?;
        Ok(Ok(Self(connection)))
    }

    pub(crate) async fn server_uuid(&mut self) -> Result<String, MysqlError> {
        Ok(self.0.state(SILENCE).await?.uuid)
    }

    /// Returns the names of the privileges that this version has.
    pub(crate) async fn known_privileges(&mut self) -> Result<BTreeSet<String>, MysqlError> {
        Ok(self
            .rows("SHOW PRIVILEGES")
            .await?
            .iter()
            .filter_map(Row::first_text)
            .collect())
    }

    /// Returns every transaction that is visible here or on a replica. One that is committing may already be either.
    pub(crate) async fn position(&mut self) -> Result<GtidSet, MysqlError> {
        self.0
            .gtids(SILENCE)
            .await
            .map(|gtids| gtids.executed.union(&gtids.committing))
    }

    /// Waits up to a second for `position`. Returns how many of its transactions are still to be executed.
    pub(crate) async fn catch_up(&mut self, position: &GtidSet) -> Result<u64, MysqlError> {
        let sql = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{position}', 1) AS late");
        match self.0.row(&sql, SILENCE).await?.is_on("late") {
            true => Ok(position.subtract(&self.0.gtids(SILENCE).await?.executed).count()),
            false => Ok(0),
        }
    }

    pub(crate) async fn digests(&mut self, query: &Query) -> Result<Digests, MysqlError> {
        let mut digests = Digests::new();
        for sql in &query.statements {
            let add = |row: Row| {
                let mut columns = row.columns();
                let key = columns
                    .by_ref()
                    .take(query.key_columns)
                    .map(|(_, value)| value.unwrap_or_default().to_vec());
                let (digest, mut hasher) = (digests.entry(key.collect()).or_default(), DefaultHasher::new());
                columns
                    .filter(|(name, _)| !IGNORED_COLUMNS.contains(&&**name))
                    .for_each(|(_, value)| value.hash(&mut hasher));
                *digest = digest.wrapping_add(hasher.finish());
            };
            self.0.map_rows(sql.as_bytes(), SILENCE, add).await?;
        }
        Ok(digests)
    }

    /// Runs a statement from [`super::table::Table::summary`].
    pub(crate) async fn summary(&mut self, sql: &str) -> Result<Summary, MysqlError> {
        let row = self.0.row(sql, SILENCE).await?;
        // `GROUP_CONCAT` cuts its result with only a warning.
        let digest = (!self.0.has_warnings()).then(|| row.text_or_empty("digest"));
        Ok(Summary {
            count: row.number("count").unwrap_or_default(),
            digest,
        })
    }

    /// Returns the ids of the clients' sessions that have `sql_log_bin` off.
    pub(crate) async fn unlogged_sessions(&mut self) -> Result<Vec<u64>, MysqlError> {
        unlogged::session_ids(&mut self.0, SILENCE).await
    }

    /// Returns whether a table, or else any table of the schema, may have rows.
    pub(crate) async fn has_rows(&mut self, schema: &str, table: Option<&str>) -> Result<bool, MysqlError> {
        let name = table.map_or("TABLE_NAME".to_owned(), literal);
        let condition = format!("TABLE_SCHEMA = {} AND TABLE_NAME = {name}", literal(schema));
        for table in tables::list(&mut self.0, &condition).await? {
            if table.contents(&mut self.0).await? == Contents::MayHaveRows {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether opening this table would cause a GTID ([`tables::StoredTable::is_unopened`]).
    pub(crate) async fn is_unopened(&mut self, schema: &str, table: &str) -> Result<bool, MysqlError> {
        let name = TableName {
            schema: schema.to_owned(),
            table: table.to_owned(),
        };
        match tables::find(&mut self.0, &name).await? {
            Some(table) => table.is_unopened(&mut self.0).await,
            None => Ok(false),
        }
    }

    pub(super) async fn rows(&mut self, sql: &str) -> Result<Vec<Row>, MysqlError> {
        self.0.rows(sql, SILENCE).await
    }
}

/// Returns whether a statement may have failed only because of concurrent DDL or a lock.
pub(crate) fn is_transient(error: &MysqlError) -> bool {
    // Unknown column, unknown index, changed definition, changed partitions.
    error.is_lock_wait() || error.is_missing_table() || matches!(error.code(), Some(1054 | 1176 | 1412 | 1735))
}
