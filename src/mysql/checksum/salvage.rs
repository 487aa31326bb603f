//! Finds the rows that a clone's recipient has and the primary lacks, as `INSERT` statements
//! (`docs/guides/recovery.md#saved-rows`).
//!
//! The recipient has stopped replicating, so the rounds of `verify` cannot be used. A row that the primary has changed
//! or deleted since then looks like one that it never had, and is included too.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::column::Column;
use super::range_size::RangeSize;
use super::reader::{Digests, Key, Reader, is_transient};
use super::table::{Range, Table};
use crate::mysql::admin::tables::{self, Contents, StoredTable};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Row, Target, identifier, literal};
use mysql_ha_core::model::rejoin::{TableName, UnprovenRows};

/// The start of a file with the statements. It sets what their literals assume.
pub(crate) const HEADER: &str = "\
-- Rows that this server had before a clone replaced its data, and that the primary did not have in this form.
-- The primary may have changed or deleted some of them on purpose. Run only the statements that you need.
-- They fire the tables' triggers again, and leave a row with the same key as it is.
SET NAMES utf8mb4, time_zone = '+00:00', foreign_key_checks = 0, sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES';
";

/// How long the recipient should need for one range.
const RANGE_TIME: Duration = Duration::from_millis(100);

/// About how many rows of a table without a key are compared at once. Their hashes are held in memory.
const ROWS_AT_ONCE: u64 = 100_000;

/// How often a table is tried, and the pause between two attempts.
const ATTEMPTS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Why the rows could not be collected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvageError {
    #[error("they could not be compared: {}", .0.message().text())]
    Mysql(#[from] MysqlError),
    #[error("the agent's account lacks the SELECT privilege")]
    NoPrivilege,
    #[error("those that differ from the primary's need more than {} MB", .0 / 1_000_000)]
    TooLarge(u64),
    #[error("MySQL does not return all of {0}")]
    Unreadable(String),
}

/// The statements so far.
pub(crate) struct Salvaged {
    pub statements: String,
    pub rows: u64,
    max_bytes: u64,
}

impl Salvaged {
    fn is_full(&self) -> bool {
        self.statements.len() as u64 > self.max_bytes
    }
}

/// One comparison of a recipient with the primary.
pub(crate) struct Salvage {
    recipient: Reader,
    primary: Reader,
    /// Separates the values in a hash. It is random and alphanumeric.
    token: String,
    pub found: Salvaged,
}

impl Salvage {
    /// Connects to both servers. The statements may take up to `max_bytes`.
    pub(crate) async fn open(
        recipient: &Target,
        primary: &Target,
        token: String,
        max_bytes: u64,
    ) -> Result<Self, SalvageError> {
        let open = async |target| {
            Reader::open(target, &["SELECT"])
                .await?
                .or(Err(SalvageError::NoPrivilege))
        };
        Ok(Self {
            recipient: open(recipient).await?,
            primary: open(primary).await?,
            token,
            found: Salvaged {
                statements: String::new(),
                rows: 0,
                max_bytes,
            },
        })
    }

    /// Lists the recipient's tables with `unproven` rows. `heartbeat` is `heartbeat.schema`.
    pub(crate) async fn tables(
        &mut self,
        unproven: &UnprovenRows,
        heartbeat: &str,
    ) -> Result<Vec<StoredTable>, SalvageError> {
        let condition = format!("TABLE_SCHEMA <> {}", literal(heartbeat));
        let mut tables = tables::list(&mut self.recipient.connection, &condition).await?;
        tables.retain(|table| unproven.contains(&table.name));
        Ok(tables)
    }

    /// Adds the rows of one of the recipient's tables that the primary lacks. Starts over after DDL or a lock wait.
    pub(crate) async fn compare(&mut self, stored: &StoredTable) -> Result<(), SalvageError> {
        let length = self.found.statements.len();
        let rows = self.found.rows;

        for _ in 1..ATTEMPTS {
            match self.compare_once(stored).await {
                Err(SalvageError::Mysql(error)) if is_transient(&error) => sleep(RETRY_DELAY).await,
                result => return result,
            }
            self.found.statements.truncate(length);
            self.found.rows = rows;
        }
        self.compare_once(stored).await
    }

    async fn compare_once(&mut self, stored: &StoredTable) -> Result<(), SalvageError> {
        let name = &stored.name;
        if stored.contents(&mut self.recipient.connection).await? != Contents::MayHaveRows {
            return Ok(());
        }
        let Some(mut table) = Table::read(&mut self.recipient, name, &self.token).await? else {
            return Ok(());
        };

        let on_primary = Table::read(&mut self.primary, name, &self.token).await?;
        if on_primary.is_none() {
            self.add_definition(name).await?;
        }

        // If the primary lacks a column, it has none of the rows.
        let on_primary = on_primary.filter(|theirs| table.columns_beyond(theirs).is_empty());
        let is_comparable = on_primary.is_some() && !self.primary.is_unopened(name).await?;
        if let Some(theirs) = &on_primary {
            table.restrict_to(theirs);
        }

        if table.index.is_some() {
            self.compare_ranges(&table, is_comparable).await
        } else if is_comparable {
            self.compare_buckets(&table).await
        } else {
            self.add_rows(&table, "TRUE", Digests::new()).await
        }
    }

    /// Adds the statements that create a table which the primary lacks.
    async fn add_definition(&mut self, name: &TableName) -> Result<(), SalvageError> {
        let rows = self
            .recipient
            .rows(&format!("SHOW CREATE TABLE {}", name.quoted()))
            .await?;
        let definition = rows
            .first()
            .map(|row| row.lossy_text("Create Table"))
            .unwrap_or_default();

        let schema = identifier(&name.schema);
        let create = definition.replacen("CREATE TABLE", "CREATE TABLE IF NOT EXISTS", 1);
        let statements = format!("CREATE SCHEMA IF NOT EXISTS {schema};\nUSE {schema};\n{create};\n");
        self.found.statements.push_str(&statements);
        Ok(())
    }

    /// Goes through a table with a usable key, up to the recipient's last row.
    async fn compare_ranges(&mut self, table: &Table, is_comparable: bool) -> Result<(), SalvageError> {
        let mut size = RangeSize::new(table, RANGE_TIME);
        let mut rest = Range::default();
        rest.to = table.last_key(&mut self.recipient, &rest).await?;

        while rest.after != rest.to {
            let end = table.key_at(&mut self.recipient, &rest, size.rows).await?;
            let range = Range {
                after: rest.after.clone(),
                to: end.or_else(|| rest.to.clone()),
            };
            if range.to == range.after {
                return Err(SalvageError::Unreadable(table.name.clone()));
            }

            let started = Instant::now();
            let on_primary = if is_comparable {
                self.rows_unless_equal(table, &range).await?
            } else {
                Some(Digests::new())
            };
            if let Some(on_primary) = on_primary {
                self.add_rows(table, &table.condition(&range), on_primary).await?;
            }

            size.adjust(size.rows, started.elapsed(), Duration::ZERO);
            rest.after = range.to;
        }
        Ok(())
    }

    /// Returns the counts of the primary's rows in `range`, or `None` if the recipient has the same rows.
    async fn rows_unless_equal(&mut self, table: &Table, range: &Range) -> Result<Option<Digests>, MysqlError> {
        let sql = table.summary(range);
        let (ours, theirs) = tokio::try_join!(self.recipient.summary(&sql), self.primary.summary(&sql))?;
        if ours.matches(&theirs) {
            return Ok(None);
        }

        let query = table.row_counts(&table.condition(range));
        self.primary.digests(&query).await.map(Some)
    }

    /// Goes through a table without a usable key.
    async fn compare_buckets(&mut self, table: &Table) -> Result<(), SalvageError> {
        let query = table.buckets();
        let (mut ours, theirs) = tokio::try_join!(self.recipient.digests(&query), self.primary.digests(&query))?;

        let rows_per_bucket = self.primary.rows_returned / theirs.len().max(1) as u64;
        let buckets_at_once = ROWS_AT_ONCE / rows_per_bucket.max(1);

        ours.retain(|bucket, digest| theirs.get(bucket) != Some(digest));
        let unequal: Vec<Key> = ours.into_keys().collect();
        for buckets in unequal.chunks(buckets_at_once.max(1) as usize) {
            let condition = table.in_buckets(buckets);
            let on_primary = self.primary.digests(&table.row_counts(&condition)).await?;
            self.add_rows(table, &condition, on_primary).await?;
        }
        Ok(())
    }

    /// Adds the recipient's rows that meet `condition`, except as many of each as are counted `on_primary`.
    async fn add_rows(&mut self, table: &Table, condition: &str, mut on_primary: Digests) -> Result<(), SalvageError> {
        let mut columns: Vec<Column> = table.columns.iter().map(Column::by_label).collect();
        columns.retain(|column| !column.is_generated);
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        let insert = format!("INSERT IGNORE INTO {} ({})", table.name, names.join(", "));

        let mut list = vec![format!("{} AS digest", table.row_hash(32))];
        list.extend(columns.iter().map(|column| column.bytes()));
        let sql = table.select(&list.join(", "), condition);

        let found = &mut self.found;
        let add = |row: Row| {
            let mut values = row.columns().map(|(_, value)| value);
            let hash = vec![values.next().flatten().unwrap_or_default().to_vec()];
            if let Some(count @ 1..) = on_primary.get_mut(&hash) {
                *count -= 1;
            } else if !found.is_full() {
                let literals: Vec<String> = values
                    .zip(&columns)
                    .map(|(value, column)| value.map_or("NULL".to_owned(), |value| column.literal(value)))
                    .collect();
                found
                    .statements
                    .push_str(&format!("{insert} VALUES ({});\n", literals.join(", ")));
                found.rows += 1;
            }
        };
        self.recipient.map_rows(&sql, table.index.is_none(), add).await?;

        if self.found.is_full() {
            return Err(SalvageError::TooLarge(self.found.max_bytes));
        }
        // A value beyond `max_allowed_packet` becomes NULL, with only a warning.
        if self.recipient.connection.has_warnings() {
            return Err(SalvageError::Unreadable(table.name.clone()));
        }
        Ok(())
    }
}
