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

/// How long to wait for a response. A working server ends the statement itself long before that.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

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

/// A connection with the session settings that hashing needs.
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
            "SET SESSION transaction_isolation='READ-COMMITTED', sql_mode='ALLOW_INVALID_DATES', \
             max_execution_time={}, group_concat_max_len=67108864 \
             /*!80030 , show_gipk_in_create_table_and_information_schema=ON */",
            MAX_STATEMENT_TIME.as_millis()
        );
        connection.run(&settings, STATEMENT_TIMEOUT).await?;

        Ok(Ok(Self(connection)))
    }

    pub(crate) async fn server_uuid(&mut self) -> Result<String, MysqlError> {
        Ok(self.0.state(RESPONSE_TIMEOUT).await?.uuid)
    }

    /// Returns the names of the privileges that this version has.
    pub(crate) async fn known_privileges(&mut self) -> Result<BTreeSet<String>, MysqlError> {
        let names = self.0.first_column("SHOW PRIVILEGES", RESPONSE_TIMEOUT).await?;
        Ok(names.into_iter().collect())
    }

    /// Returns every transaction that is visible here or on a replica. One that is committing may already be either.
    pub(crate) async fn position(&mut self) -> Result<GtidSet, MysqlError> {
        let gtids = self.0.gtids(RESPONSE_TIMEOUT).await?;
        Ok(gtids.executed.union(&gtids.committing))
    }

    /// Waits up to a second for `position`. Returns how many of its transactions are still to be executed.
    pub(crate) async fn catch_up(&mut self, position: &GtidSet) -> Result<u64, MysqlError> {
        let sql = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{position}', 1) AS late");
        let timed_out = self.0.row(&sql, RESPONSE_TIMEOUT).await?.is_on("late");
        if !timed_out {
            return Ok(0);
        }

        let executed = self.0.gtids(RESPONSE_TIMEOUT).await?.executed;
        Ok(position.subtract(&executed).count())
    }

    /// Runs the query's statements, and returns one digest for each key in their results.
    pub(crate) async fn digests(&mut self, query: &Query) -> Result<Digests, MysqlError> {
        let mut digests = Digests::new();
        for sql in &query.statements {
            let add = |row: Row| add_to_digests(&mut digests, &row, query.key_columns);
            self.0.map_rows(sql.as_bytes(), RESPONSE_TIMEOUT, add).await?;
        }
        Ok(digests)
    }

    /// Runs a statement from [`super::table::Table::summary`].
    pub(crate) async fn summary(&mut self, sql: &str) -> Result<Summary, MysqlError> {
        let row = self.0.row(sql, RESPONSE_TIMEOUT).await?;

        // `GROUP_CONCAT` cuts its result with only a warning.
        let digest = if self.0.has_warnings() {
            None
        } else {
            Some(row.text_or_empty("digest"))
        };
        Ok(Summary {
            count: row.number("count").unwrap_or_default(),
            digest,
        })
    }

    /// Returns the ids of the clients' sessions that have `sql_log_bin` off.
    pub(crate) async fn unlogged_sessions(&mut self) -> Result<Vec<u64>, MysqlError> {
        unlogged::session_ids(&mut self.0, RESPONSE_TIMEOUT).await
    }

    /// Returns whether a table, or else any table of the schema, may have rows.
    pub(crate) async fn has_rows(&mut self, schema: &str, table: Option<&str>) -> Result<bool, MysqlError> {
        // Without a table, the condition compares the name with itself.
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
        self.0.rows(sql, RESPONSE_TIMEOUT).await
    }
}

/// Adds a row's hash to the digest of its key. The digest is a sum, so the order of the rows does not matter.
fn add_to_digests(digests: &mut Digests, row: &Row, key_columns: usize) {
    let mut key = Key::new();
    let mut hasher = DefaultHasher::new();
    for (position, (name, value)) in row.columns().enumerate() {
        if position < key_columns {
            key.push(value.unwrap_or_default().to_vec());
        } else if !IGNORED_COLUMNS.contains(&name.as_ref()) {
            value.hash(&mut hasher);
        }
    }

    let digest = digests.entry(key).or_default();
    *digest = digest.wrapping_add(hasher.finish());
}

/// Returns whether a statement may have failed only because of concurrent DDL or a lock.
pub(crate) fn is_transient(error: &MysqlError) -> bool {
    // Unknown column, unknown index, changed definition, changed partitions.
    error.is_lock_wait() || error.is_missing_table() || matches!(error.code(), Some(1054 | 1176 | 1412 | 1735))
}
