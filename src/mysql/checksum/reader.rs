//! A session that reads digests.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use tokio::time::sleep;

use crate::mysql::admin::grants;
use crate::mysql::admin::tables::{self, Contents, Storage};
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::mysql::sessions::unlogged;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::TableName;

/// The global privileges without which MySQL silently hides objects or their definitions.
pub(crate) const PRIVILEGES: [&str; 4] = ["SELECT", "SHOW VIEW", "TRIGGER", "EVENT"];

/// How long a statement may hold its snapshot and its metadata lock.
pub(crate) const MAX_STATEMENT_TIME: Duration = Duration::from_secs(10);

/// The same for a statement that reads a whole table, and ends early if it is in another session's way.
pub(crate) const MAX_TABLE_TIME: Duration = Duration::from_secs(600);

/// The same for a statement whose result must be of one moment, however large the table is.
const MAX_SCAN_TIME: Duration = Duration::from_hours(24);

/// How often to look for a session that such a statement may keep waiting.
const WAITER_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait for a response. A working server ends the statement itself long before that.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Columns of the grant tables that record when and by whom a change was applied. The password is read separately.
const IGNORED_COLUMNS: [&str; 4] = ["authentication_string", "password_last_changed", "Timestamp", "Grantor"];

/// The leading columns of a result row, as bytes.
pub(crate) type Key = Vec<Vec<u8>>;

/// For each key, a digest of the other columns of all its rows.
pub(crate) type Digests = BTreeMap<Key, u64>;

/// Statements whose rows begin with `key_columns` that name what the other columns describe.
#[derive(Default)]
pub(crate) struct Query {
    pub(super) statements: Vec<String>,
    pub(super) key_columns: usize,
    /// The only other column is a number of rows, which takes the place of the digest.
    pub counts_rows: bool,
    /// It may take up to [`MAX_TABLE_TIME`].
    pub(super) reads_whole_table: bool,
}

impl Query {
    pub(super) fn new(statements: Vec<String>, key_columns: usize) -> Self {
        Self {
            statements,
            key_columns,
            ..Self::default()
        }
    }
}

/// The rows in a range of a table's key.
pub(crate) struct Summary {
    pub count: u64,
    /// `None` if it may not cover all of the rows.
    pub digest: Option<String>,
}

impl Summary {
    /// Returns whether both are known to stand for the same rows.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        self.digest.is_some() && self.digest == other.digest
    }
}

/// A foreign key, and which changes of the parent it passes on to the child.
pub(crate) struct ForeignKey {
    pub child: TableName,
    pub parent: TableName,
    pub follows_updates: bool,
    pub follows_deletes: bool,
}

/// A connection with the session settings that hashing needs.
pub(crate) struct Reader {
    pub(super) connection: Connection,
    /// Interrupts a long statement of `connection`.
    watcher: LazyConnection,
    /// How many rows the last [`Query`] has returned.
    pub rows_returned: u64,
}

impl Reader {
    /// Connects. The inner error lists the `privileges` that the account lacks.
    pub(crate) async fn open(
        target: &Target,
        privileges: &[&'static str],
    ) -> Result<Result<Self, Vec<&'static str>>, MysqlError> {
        let grants = grants::of_session(&mut LazyConnection::new(target.clone()), STATEMENT_TIMEOUT).await?;
        let mut missing = privileges.to_vec();
        missing.retain(|privilege| !grants.has_everywhere(privilege));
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

        Ok(Ok(Self {
            connection,
            watcher: LazyConnection::new(target.clone()),
            rows_returned: 0,
        }))
    }

    pub(crate) async fn server_uuid(&mut self) -> Result<String, MysqlError> {
        Ok(self.connection.state(RESPONSE_TIMEOUT).await?.uuid)
    }

    /// Returns the names of the privileges that this version has.
    pub(crate) async fn known_privileges(&mut self) -> Result<BTreeSet<String>, MysqlError> {
        let names = self
            .connection
            .first_column("SHOW PRIVILEGES", RESPONSE_TIMEOUT)
            .await?;
        Ok(names.into_iter().collect())
    }

    /// Returns every transaction that is visible here or on a replica. One that is committing may already be either.
    pub(crate) async fn position(&mut self) -> Result<GtidSet, MysqlError> {
        let gtids = self.connection.gtids(RESPONSE_TIMEOUT).await?;
        Ok(gtids.executed.union(&gtids.committing))
    }

    /// Returns the transactions that every later statement will see.
    pub(crate) async fn executed(&mut self) -> Result<GtidSet, MysqlError> {
        Ok(self.connection.gtids(RESPONSE_TIMEOUT).await?.executed)
    }

    /// Returns whether the binary log has the changes that a foreign key passes on, as it can since 9.6.
    pub(crate) async fn logs_cascades(&mut self) -> Result<bool, MysqlError> {
        let rows = self
            .rows("SHOW GLOBAL VARIABLES LIKE 'innodb_native_foreign_keys'")
            .await?;
        Ok(rows.iter().any(|row| row.text_or_empty("Value") == "OFF"))
    }

    /// Lists the foreign keys.
    pub(crate) async fn foreign_keys(&mut self) -> Result<Vec<ForeignKey>, MysqlError> {
        let sql = "SELECT CONSTRAINT_SCHEMA, TABLE_NAME, UNIQUE_CONSTRAINT_SCHEMA, REFERENCED_TABLE_NAME, \
             UPDATE_RULE IN ('CASCADE', 'SET NULL') AS follows_updates, \
             DELETE_RULE IN ('CASCADE', 'SET NULL') AS follows_deletes FROM information_schema.REFERENTIAL_CONSTRAINTS";
        let name = |row: &Row, schema: &str, table: &str| TableName {
            schema: row.text_or_empty(schema),
            table: row.text_or_empty(table),
        };

        let rows = self.rows(sql).await?;
        let keys = rows.iter().map(|row| ForeignKey {
            child: name(row, "CONSTRAINT_SCHEMA", "TABLE_NAME"),
            parent: name(row, "UNIQUE_CONSTRAINT_SCHEMA", "REFERENCED_TABLE_NAME"),
            follows_updates: row.is_on("follows_updates"),
            follows_deletes: row.is_on("follows_deletes"),
        });
        Ok(keys.collect())
    }

    /// Waits up to a second for `position`. Returns how many of its transactions are still to be executed.
    pub(crate) async fn catch_up(&mut self, position: &GtidSet) -> Result<u64, MysqlError> {
        let sql = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{position}', 1) AS late");
        let timed_out = self.connection.row(&sql, RESPONSE_TIMEOUT).await?.is_on("late");
        if !timed_out {
            return Ok(0);
        }

        let executed = self.connection.gtids(RESPONSE_TIMEOUT).await?.executed;
        Ok(position.subtract(&executed).count())
    }

    /// Runs the query's statements, and returns one digest for each key in their results.
    pub(crate) async fn digests(&mut self, query: &Query) -> Result<Digests, MysqlError> {
        let mut digests = Digests::new();
        self.rows_returned = 0;
        for sql in &query.statements {
            let add = |row: Row| add_to_digests(&mut digests, &row, query);
            let rows = self.map_rows(sql, query.reads_whole_table, add).await?;
            self.rows_returned += rows.len() as u64;
        }
        Ok(digests)
    }

    /// Runs a statement, and holds one row at a time. One that `reads_whole_table` is interrupted if a session waits.
    pub(super) async fn map_rows<T: Send>(
        &mut self,
        sql: &str,
        reads_whole_table: bool,
        map: impl FnMut(Row) -> T + Send,
    ) -> Result<Vec<T>, MysqlError> {
        if !reads_whole_table {
            return self.connection.map_rows(sql.as_bytes(), RESPONSE_TIMEOUT, map).await;
        }
        self.map_rows_unless_in_the_way(sql, MAX_TABLE_TIME, map).await
    }

    /// Selects `list` from all of `table`, a quoted name, in one statement. It is interrupted if a session waits.
    pub(super) async fn scan(
        &mut self,
        list: &str,
        table: &str,
        visit: impl FnMut(Row) + Send,
    ) -> Result<(), MysqlError> {
        let limit = MAX_SCAN_TIME.as_millis();
        let sql = format!("SELECT /*+ MAX_EXECUTION_TIME({limit}) */ {list} FROM {table}");
        self.map_rows_unless_in_the_way(&sql, MAX_SCAN_TIME, visit).await?;
        Ok(())
    }

    async fn map_rows_unless_in_the_way<T: Send>(
        &mut self,
        sql: &str,
        limit: Duration,
        map: impl FnMut(Row) -> T + Send,
    ) -> Result<Vec<T>, MysqlError> {
        let id = self.connection.id();
        tokio::select! {
            result = self.connection.map_rows(sql.as_bytes(), limit + RESPONSE_TIMEOUT, map) => result,
            never = interrupt_for_waiters(&mut self.watcher, id) => match never {},
        }
    }

    /// Makes the following statements see `table`, a quoted name, as it is now. Its metadata lock is held until
    /// [`Self::end_snapshot`].
    pub(super) async fn begin_snapshot(&mut self, table: &str) -> Result<(), MysqlError> {
        let first_read = format!("SELECT 1 FROM {table} LIMIT 1");
        for statement in [
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "START TRANSACTION READ ONLY",
            &first_read,
        ] {
            self.connection.run(statement, RESPONSE_TIMEOUT).await?;
        }
        Ok(())
    }

    pub(crate) async fn end_snapshot(&mut self) -> Result<(), MysqlError> {
        self.connection.run("ROLLBACK", RESPONSE_TIMEOUT).await
    }

    /// Runs a statement from [`super::table::Table::summary`].
    pub(crate) async fn summary(&mut self, sql: &str) -> Result<Summary, MysqlError> {
        let row = self.connection.row(sql, RESPONSE_TIMEOUT).await?;
        Ok(self.summary_in(&row))
    }

    /// Parses a row that the last statement has returned for [`super::column::summary`].
    pub(super) fn summary_in(&self, row: &Row) -> Summary {
        // `GROUP_CONCAT` cuts its result with only a warning.
        let digest = if self.connection.has_warnings() {
            None
        } else {
            Some(row.text_or_empty("digest"))
        };
        Summary {
            count: row.number("count").unwrap_or_default(),
            digest,
        }
    }

    /// Returns the ids of the clients' sessions that have `sql_log_bin` off.
    pub(crate) async fn unlogged_sessions(&mut self) -> Result<Vec<u64>, MysqlError> {
        unlogged::session_ids(&mut self.connection, RESPONSE_TIMEOUT).await
    }

    /// Returns whether a table, or else any table of the schema, may have rows.
    pub(crate) async fn has_rows(&mut self, schema: &str, table: Option<&str>) -> Result<bool, MysqlError> {
        // Without a table, the condition compares the name with itself.
        let name = table.map_or("TABLE_NAME".to_owned(), literal);
        let condition = format!("TABLE_SCHEMA = {} AND TABLE_NAME = {name}", literal(schema));

        for table in tables::list(&mut self.connection, &condition).await? {
            if table.contents(&mut self.connection).await? == Contents::MayHaveRows {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether this is a MEMORY table.
    pub(crate) async fn is_in_memory(&mut self, name: &TableName) -> Result<bool, MysqlError> {
        let table = tables::find(&mut self.connection, name).await?;
        Ok(table.is_some_and(|table| table.storage == Storage::Memory))
    }

    /// Returns whether opening this table would cause a GTID ([`tables::StoredTable::is_unopened`]).
    pub(crate) async fn is_unopened(&mut self, name: &TableName) -> Result<bool, MysqlError> {
        match tables::find(&mut self.connection, name).await? {
            Some(table) => table.is_unopened(&mut self.connection).await,
            None => Ok(false),
        }
    }

    pub(super) async fn rows(&mut self, sql: &str) -> Result<Vec<Row>, MysqlError> {
        self.connection.rows(sql, RESPONSE_TIMEOUT).await
    }
}

/// Interrupts the statement of the session `id` whenever it may keep another session waiting. New statements on its
/// table would queue behind a waiting DDL or backup.
async fn interrupt_for_waiters(watcher: &mut LazyConnection, id: u32) -> Infallible {
    // If MySQL lists no metadata locks, not even this statement's own, any session that waits for one counts.
    let waiters = format!(
        "SELECT 1 FROM performance_schema.threads t WHERE PROCESSLIST_STATE LIKE 'Waiting for table %' \
         AND NOT PROCESSLIST_ID <=> {id} AND (PROCESSLIST_STATE <> 'Waiting for table metadata lock' \
           OR NOT EXISTS (SELECT 1 FROM performance_schema.metadata_locks) \
           OR EXISTS (SELECT 1 FROM performance_schema.metadata_locks theirs \
             JOIN performance_schema.metadata_locks ours USING (OBJECT_TYPE, OBJECT_SCHEMA, OBJECT_NAME) \
             WHERE theirs.OWNER_THREAD_ID = t.THREAD_ID AND theirs.LOCK_STATUS = 'PENDING' \
             AND ours.OWNER_THREAD_ID = PS_THREAD_ID({id}))) LIMIT 1"
    );

    loop {
        sleep(WAITER_INTERVAL).await;
        if watcher
            .rows(&waiters, STATEMENT_TIMEOUT)
            .await
            .is_ok_and(|rows| !rows.is_empty())
        {
            // The next turn tries again.
            let _ = watcher.run(&format!("KILL QUERY {id}"), STATEMENT_TIMEOUT).await;
        }
    }
}

/// Adds a row's hash to the digest of its key. The digest is a sum, so the order of the rows does not matter.
fn add_to_digests(digests: &mut Digests, row: &Row, query: &Query) {
    let mut key = Key::new();
    let mut hasher = DefaultHasher::new();
    for (position, (name, value)) in row.columns().enumerate() {
        if position < query.key_columns {
            key.push(value.unwrap_or_default().to_vec());
        } else if !IGNORED_COLUMNS.contains(&name.as_ref()) {
            value.hash(&mut hasher);
        }
    }

    let value = if query.counts_rows {
        row.number("count").unwrap_or_default()
    } else {
        hasher.finish()
    };
    let digest = digests.entry(key).or_default();
    *digest = digest.wrapping_add(value);
}

/// Returns whether a statement may have failed only because of concurrent DDL or a lock.
pub(crate) fn is_transient(error: &MysqlError) -> bool {
    // Unknown column, unknown index, changed definition, changed partitions.
    let has_met_ddl = error.is_missing_table() || matches!(error.code(), Some(1054 | 1176 | 1412 | 1735));
    has_met_ddl || error.is_lock_wait() || error.code() == Some(code::INTERRUPTED)
}
