//! Hashes a table's rows by ranges of its key.
//!
//! Every value enters the hash as its exact bytes. A token that is new in each run separates the values and stands for
//! NULL, so no data can imitate either. The hash is SHA-256: CRC32 has collisions in ordinary data, and 9.6 has removed
//! `MD5()`.

use std::collections::BTreeMap;
use std::iter::zip;

use super::column::{self, Column};
use super::reader::{Key, MAX_TABLE_TIME, Query, Reader};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Row, identifier, literal};
use mysql_ha_core::model::rejoin::TableName;

/// Into how many buckets the rows of a table without a usable key are grouped.
const BUCKETS: u32 = 16_384;

/// The keys above `after` up to and including `to`, in the index's order. `None` means no bound.
#[derive(Debug, Clone, Default)]
pub(crate) struct Range {
    pub after: Option<Key>,
    pub to: Option<Key>,
}

/// A unique index without NULLs, which orders the rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    name: String,
    parts: Vec<KeyPart>,
}

impl Index {
    /// Builds an index from its rows in `information_schema.STATISTICS`. Returns `None` if it cannot divide the table
    /// into ranges.
    fn usable(name: String, rows: &[Row], columns: &[Column]) -> Option<Self> {
        let mut parts = Vec::new();
        for row in rows {
            let column_name = identifier(&row.text_or_empty("COLUMN_NAME"));
            let column = columns
                .iter()
                .find(|column| column.name == column_name && !column.is_nullable)?;

            let is_prefix = row.text("SUB_PART").is_some();
            if is_prefix {
                return None;
            }

            parts.push(KeyPart {
                column: column.clone(),
                is_descending: row.is_on("is_descending"),
            });
        }

        // MySQL finds a range only by a plain first column.
        if parts.first()?.column.needs_cast() {
            return None;
        }
        Some(Self { name, parts })
    }

    /// Returns whether `other` has the same name, and puts the rows in the same order.
    fn is_equivalent(&self, other: &Self) -> bool {
        self.name == other.name
            && self.parts.len() == other.parts.len()
            && zip(&self.parts, &other.parts).all(|(ours, theirs)| ours.sorts_like(theirs))
    }
}

/// One column of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
struct KeyPart {
    column: Column,
    is_descending: bool,
}

impl KeyPart {
    fn sorts_like(&self, other: &Self) -> bool {
        self.column.exact() == other.column.exact()
            && self.column.is_number() == other.column.is_number()
            && self.column.collation == other.column.collation
            && self.is_descending == other.is_descending
    }

    /// Returns whether the column's values grow when the index is read in `direction`.
    fn ascends(&self, direction: Direction) -> bool {
        match direction {
            Direction::Forward => !self.is_descending,
            Direction::Backward => self.is_descending,
        }
    }
}

/// A direction in the order of an index.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

/// A table as the source has it.
pub(crate) struct Table {
    /// The quoted name, with its schema.
    pub(super) name: String,
    /// The columns that are compared.
    pub(super) columns: Vec<Column>,
    token: String,
    /// Whether it is in InnoDB, the only engine that can keep showing an earlier state.
    pub has_snapshots: bool,
    /// `None` if no index can divide the table into ranges.
    pub index: Option<Index>,
}

impl Table {
    /// Reads the columns and chooses an index. `None` if there is no such table. `token` is alphanumeric.
    pub(crate) async fn read(reader: &mut Reader, name: &TableName, token: &str) -> Result<Option<Self>, MysqlError> {
        let table_filter = format!(
            "TABLE_SCHEMA = {} AND TABLE_NAME = {}",
            literal(&name.schema),
            literal(&name.table)
        );
        let sql = format!(
            "SELECT {}, (SELECT ENGINE = 'InnoDB' FROM information_schema.TABLES WHERE {table_filter}) AS is_innodb \
             FROM information_schema.COLUMNS WHERE {table_filter} AND {} ORDER BY ORDINAL_POSITION",
            Column::FIELDS,
            Column::IS_COMPARED
        );

        let rows = reader.rows(&sql).await?;
        let columns: Vec<Column> = rows.iter().map(Column::of).collect();
        let index = choose_index(reader, &table_filter, &columns).await?;

        Ok(rows.first().map(|first| Self {
            name: name.quoted(),
            columns,
            token: token.to_owned(),
            has_snapshots: first.is_on("is_innodb"),
            index,
        }))
    }

    /// Makes the following statements of `reader` see this table as it is now, until [`Reader::end_snapshot`].
    pub(crate) async fn begin_snapshot(&self, reader: &mut Reader) -> Result<(), MysqlError> {
        reader.begin_snapshot(&self.name).await
    }

    /// Returns the quoted names of the columns that `other` lacks.
    pub(crate) fn columns_beyond(&self, other: &Self) -> Vec<String> {
        let is_unshared = |column: &&Column| other.columns.iter().all(|theirs| theirs.name != column.name);
        self.columns
            .iter()
            .filter(is_unshared)
            .map(|column| column.name.clone())
            .collect()
    }

    /// Keeps only the columns and the index that a member's definition of the table has too.
    pub(crate) fn restrict_to(&mut self, other: &Self) {
        let unshared = self.columns_beyond(other);
        self.columns.retain(|column| !unshared.contains(&column.name));

        self.has_snapshots &= other.has_snapshots;

        // The member may have NULL where the source cannot.
        for column in &mut self.columns {
            column.is_nullable = true;
        }

        let Some(index) = &self.index else { return };
        let is_shared = other.index.as_ref().is_some_and(|theirs| index.is_equivalent(theirs));
        if !is_shared {
            self.index = None;
        }
    }

    /// Returns the expression for the first `digits` hexadecimal digits of a row's hash, as bytes.
    pub(super) fn row_hash(&self, digits: u8) -> String {
        // `CONCAT` is NULL beyond `max_allowed_packet`. Such a row must never count as equal.
        let row = column::concatenated(&self.columns, &self.token);
        format!("UNHEX(LEFT(SHA2(IFNULL(CONCAT({row}), UUID()), 256), {digits}))")
    }

    /// Returns the expression for a row's bucket. It is much cheaper than the hash.
    fn bucket(&self) -> String {
        let row = column::concatenated(&self.columns, &self.token);
        format!("IFNULL(CRC32(CONCAT({row})) % {BUCKETS}, 0)")
    }

    /// Returns the columns of the index, or none if there is no index.
    fn parts(&self) -> &[KeyPart] {
        self.index.as_ref().map_or(&[], |index| &index.parts)
    }

    /// Returns the condition for one key.
    pub(crate) fn describe(&self, key: &Key) -> String {
        self.equalities(key).join(" AND ")
    }

    /// Returns `column = value` for each part of `key`.
    fn equalities(&self, key: &Key) -> Vec<String> {
        zip(self.parts(), key)
            .map(|(part, value)| format!("{} = {}", part.column.exact(), part.column.literal(value)))
            .collect()
    }

    /// Returns the condition for the keys after `key` (forward), or for those up to and including it (backward).
    ///
    /// It has the form `a > 1 OR a = 1 AND b > 2`. MySQL would not use the index for `(a, b) > (1, 2)` ("Row
    /// Constructor Expression Optimization" in the manual).
    fn keys_from(&self, key: &Key, direction: Direction) -> String {
        let equalities = self.equalities(key);

        let mut alternatives = Vec::new();
        for (position, (part, value)) in zip(self.parts(), key).enumerate() {
            let is_last_part = position + 1 == key.len();
            let is_inclusive = is_last_part && direction == Direction::Backward;
            let operator = if part.ascends(direction) { ">" } else { "<" };
            let or_equal = if is_inclusive { "=" } else { "" };
            let column = &part.column;
            let comparison = format!("{} {operator}{or_equal} {}", column.exact(), column.literal(value));

            let mut terms = equalities[..position].to_vec();
            terms.push(comparison);
            alternatives.push(terms.join(" AND "));
        }

        match alternatives.as_slice() {
            [only] => only.clone(),
            several => format!("({})", several.join(" OR ")),
        }
    }

    /// Returns the condition for a range. It is `TRUE` for the whole table.
    pub(crate) fn condition(&self, range: &Range) -> String {
        let mut bounds = Vec::new();
        if let Some(after) = &range.after {
            bounds.push(self.keys_from(after, Direction::Forward));
        }
        if let Some(to) = &range.to {
            bounds.push(self.keys_from(to, Direction::Backward));
        }

        if bounds.is_empty() {
            return "TRUE".to_owned();
        }
        bounds.join(" AND ")
    }

    /// Returns the condition for the rows in these `buckets`, which are keys from [`Self::buckets`].
    pub(crate) fn in_buckets(&self, buckets: &[Key]) -> String {
        let numbers: Vec<_> = buckets
            .iter()
            .flatten()
            .map(|number| String::from_utf8_lossy(number))
            .collect();
        format!("{} IN ({})", self.bucket(), numbers.join(", "))
    }

    /// Returns the statement that selects `list` from the rows that meet `condition`.
    pub(super) fn select(&self, list: &str, condition: &str) -> String {
        let name = &self.name;
        match &self.index {
            Some(index) => format!(
                "SELECT {list} FROM {name} FORCE INDEX ({}) WHERE {condition}",
                index.name
            ),
            None => {
                let limit = MAX_TABLE_TIME.as_millis();
                format!("SELECT /*+ MAX_EXECUTION_TIME({limit}) */ {list} FROM {name} WHERE {condition}")
            }
        }
    }

    /// Returns the select list that yields a row's [`Key`].
    fn key_columns(&self) -> String {
        let expressions: Vec<String> = self.parts().iter().map(|part| part.column.bytes()).collect();
        expressions.join(", ")
    }

    /// Returns the key of the last of the first `rows` rows in `range`, or `None` if there are fewer.
    pub(crate) async fn key_at(
        &self,
        reader: &mut Reader,
        range: &Range,
        rows: u64,
    ) -> Result<Option<Key>, MysqlError> {
        self.find_key(reader, range, Direction::Forward, rows.max(1) - 1).await
    }

    /// Returns the key of the last row in `range`, or `None` if the range is empty.
    pub(crate) async fn last_key(&self, reader: &mut Reader, range: &Range) -> Result<Option<Key>, MysqlError> {
        self.find_key(reader, range, Direction::Backward, 0).await
    }

    /// Reads `range` in `direction`, skips `offset` rows, and returns the next row's key if there is one.
    async fn find_key(
        &self,
        reader: &mut Reader,
        range: &Range,
        direction: Direction,
        offset: u64,
    ) -> Result<Option<Key>, MysqlError> {
        let order = self.order_by(direction);
        let keys = self.select(&self.key_columns(), &self.condition(range));
        let sql = format!("{keys} ORDER BY {order} LIMIT {offset}, 1");

        let query = Query::new(vec![sql], self.parts().len());
        Ok(reader.digests(&query).await?.into_keys().next())
    }

    /// Returns the `ORDER BY` list that reads the index in `direction`.
    fn order_by(&self, direction: Direction) -> String {
        let mut terms = Vec::new();
        for part in self.parts() {
            let keyword = if part.ascends(direction) { "ASC" } else { "DESC" };
            terms.push(format!("{} {keyword}", part.column.name));
        }
        terms.join(", ")
    }

    /// Returns the statement for [`Reader::summary`].
    pub(crate) fn summary(&self, range: &Range) -> String {
        self.select(&column::summary(&self.columns, &self.token), &self.condition(range))
    }

    /// Returns the query for a digest of each row in `range`, by its key.
    pub(crate) fn rows(&self, range: &Range) -> Query {
        let list = format!("{}, {} AS digest", self.key_columns(), self.row_hash(16));
        Query::new(vec![self.select(&list, &self.condition(range))], self.parts().len())
    }

    /// Returns the query for a digest of each bucket. The rows are grouped so finely that most buckets stay unchanged
    /// while the table is written to. MySQL sends one hash per row, and therefore notices if nobody reads them any more.
    pub(crate) fn buckets(&self) -> Query {
        let list = format!("{} AS bucket, {} AS digest", self.bucket(), self.row_hash(16));
        Query {
            reads_whole_table: true,
            ..Query::new(vec![self.select(&list, "TRUE")], 1)
        }
    }

    /// Returns the query that counts the rows that meet `condition`, by their hash.
    pub(crate) fn row_counts(&self, condition: &str) -> Query {
        let list = format!("{} AS digest, 1 AS count", self.row_hash(32));
        Query {
            counts_rows: true,
            reads_whole_table: self.index.is_none(),
            ..Query::new(vec![self.select(&list, condition)], 1)
        }
    }
}

/// Returns the primary key if it is usable, or else the first usable unique index by name.
async fn choose_index(
    reader: &mut Reader,
    table_filter: &str,
    columns: &[Column],
) -> Result<Option<Index>, MysqlError> {
    let sql = format!(
        "SELECT INDEX_NAME, COLUMN_NAME, COLLATION = 'D' AS is_descending, SUB_PART FROM information_schema.STATISTICS \
         WHERE {table_filter} AND NON_UNIQUE = 0 AND IS_VISIBLE = 'YES' AND INDEX_TYPE = 'BTREE' ORDER BY SEQ_IN_INDEX"
    );

    let mut rows_by_index: BTreeMap<String, Vec<Row>> = BTreeMap::new();
    for row in reader.rows(&sql).await? {
        let name = identifier(&row.text_or_empty("INDEX_NAME"));
        rows_by_index.entry(name).or_default().push(row);
    }

    let usable: Vec<Index> = rows_by_index
        .into_iter()
        .filter_map(|(name, rows)| Index::usable(name, &rows, columns))
        .collect();
    let primary_key = usable.iter().find(|index| index.name == identifier("PRIMARY"));
    Ok(primary_key.or(usable.first()).cloned())
}
