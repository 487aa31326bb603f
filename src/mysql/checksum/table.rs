//! Hashes a table's rows by ranges of its key.
//!
//! Every value enters the hash as its exact bytes. A token that is new in each run separates the values and stands for
//! NULL, so no data can imitate either. The hash is SHA-256: CRC32 has collisions in ordinary data, and 9.6 has removed
//! `MD5()`.

use std::collections::BTreeMap;
use std::iter::zip;

use super::reader::{Key, Query, Reader};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Row, identifier, literal};

/// The keys above `after` up to and including `to`, in the index's order. `None` means no bound.
#[derive(Debug, Clone, Default)]
pub(crate) struct Range {
    pub after: Option<Key>,
    pub to: Option<Key>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Column {
    /// The quoted name.
    name: String,
    /// `DATA_TYPE`.
    kind: String,
    charset: Option<String>,
    collation: Option<String>,
    is_nullable: bool,
}

impl Column {
    /// Returns an expression that compares with a literal exactly as the column sorts.
    fn exact(&self) -> String {
        if self.is_float() {
            return format!("CAST({} AS DOUBLE)", self.name);
        }

        match self.kind.as_str() {
            "enum" | "set" | "bit" => format!("CAST({} AS UNSIGNED)", self.name),
            _ => self.name.clone(),
        }
    }

    /// Returns whether [`Self::exact`] is a cast, and not the plain column.
    fn needs_cast(&self) -> bool {
        self.exact() != self.name
    }

    /// Returns an expression for bytes that determine the value.
    fn bytes(&self) -> String {
        // MySQL rounds the text of a floating-point number. A `POINT` contains its exact bytes.
        let value = if self.is_float() {
            format!("POINT(0, {})", self.name)
        } else {
            self.exact()
        };
        format!("CAST({value} AS BINARY)")
    }

    fn is_float(&self) -> bool {
        ["float", "double"].contains(&self.kind.as_str())
    }

    /// Returns whether [`Self::exact`] is numeric. That includes ENUM, SET and BIT columns.
    fn is_number(&self) -> bool {
        const EXACT_NUMBERS: [&str; 7] = ["tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "year"];
        self.needs_cast() || EXACT_NUMBERS.contains(&self.kind.as_str())
    }

    fn is_time(&self) -> bool {
        ["date", "time", "datetime", "timestamp"].contains(&self.kind.as_str())
    }

    /// Returns the expression that enters the row's hash. A value that may be large is hashed on its own.
    fn hashed(&self, token: &str) -> String {
        let is_string = ["char", "varchar", "binary", "varbinary"].contains(&self.kind.as_str());
        let is_enum_or_set = self.charset.is_some() && self.is_number();

        let value = if is_enum_or_set {
            // Hash the label too, because the definition shows every label beyond `utf8mb3` as `?`.
            format!("CONCAT({}, ':', {})", self.bytes(), self.name)
        } else if self.needs_cast() {
            self.bytes()
        } else if self.is_number() || self.is_time() || is_string {
            self.name.clone()
        } else {
            format!("SHA2({}, 256)", self.name)
        };

        if self.is_nullable {
            format!("IFNULL({value}, CAST('N{token}' AS BINARY))")
        } else {
            value
        }
    }

    /// Returns the SQL literal for a result of [`Self::bytes`].
    fn literal(&self, value: &[u8]) -> String {
        // The number is the last coordinate of a point.
        if self.is_float()
            && let Some(coordinate) = value.last_chunk()
        {
            return format!("{:e}", f64::from_le_bytes(*coordinate));
        }

        if let Ok(text) = str::from_utf8(value)
            && !text.contains(char::is_control)
        {
            if self.is_number() {
                return text.to_owned();
            }
            if self.can_quote(text) {
                return literal(text);
            }
        }

        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        match &self.charset {
            Some(charset) => format!("_{charset} x'{hex}'"),
            None => format!("x'{hex}'"),
        }
    }

    /// Returns whether a quoted `text` means the same to this column as its bytes do.
    fn can_quote(&self, text: &str) -> bool {
        if self.is_time() {
            return true;
        }

        match self.charset.as_deref() {
            Some("ascii" | "latin1") => text.is_ascii(),
            Some(charset) => charset.starts_with("utf8"),
            None => false,
        }
    }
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
    name: String,
    /// The columns that are compared.
    columns: Vec<Column>,
    token: String,
    /// `None` if no index can divide the table into ranges.
    pub index: Option<Index>,
}

impl Table {
    /// Reads the columns and chooses an index. `None` if there is no such table. `token` is alphanumeric.
    pub(crate) async fn read(
        reader: &mut Reader,
        schema: &str,
        name: &str,
        token: &str,
    ) -> Result<Option<Self>, MysqlError> {
        let table_filter = format!("TABLE_SCHEMA = {} AND TABLE_NAME = {}", literal(schema), literal(name));
        let columns = read_columns(reader, &table_filter).await?;
        let index = choose_index(reader, &table_filter, &columns).await?;
        if columns.is_empty() {
            return Ok(None);
        }

        Ok(Some(Self {
            name: format!("{}.{}", identifier(schema), identifier(name)),
            columns,
            token: token.to_owned(),
            index,
        }))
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

    /// Returns the values of a row, as arguments of `CONCAT`.
    fn row(&self) -> String {
        let token = &self.token;
        let values: String = self
            .columns
            .iter()
            .map(|column| format!(", {}, _binary'{token}'", column.hashed(token)))
            .collect();

        // Unlike a literal, a cast outranks the columns' character sets, so that MySQL converts nothing.
        format!("CAST('' AS BINARY){values}")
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

    /// Returns the `FROM` and `WHERE` clauses for the rows in `range`.
    fn rows_in(&self, range: &Range) -> String {
        let hint = match &self.index {
            Some(index) => format!("FORCE INDEX ({})", index.name),
            None => String::new(),
        };
        format!("FROM {} {hint} WHERE {}", self.name, self.condition(range))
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
        let sql = format!(
            "SELECT {} {} ORDER BY {order} LIMIT {offset}, 1",
            self.key_columns(),
            self.rows_in(range)
        );

        let query = Query {
            statements: vec![sql],
            key_columns: self.parts().len(),
        };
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

    /// Returns the statement for [`Reader::summary`]. One hash of many rows is faster than a hash of each. The rows
    /// normally come in the index's order. If they do not, the digests differ, and the caller compares more closely.
    pub(crate) fn summary(&self, range: &Range) -> String {
        let digest = format!("SHA2(GROUP_CONCAT({} SEPARATOR ''), 256)", self.row());
        format!("SELECT COUNT(*) AS count, {digest} AS digest {}", self.rows_in(range))
    }

    /// Returns the query for a digest of each row in `range`. Without an index, the rows are grouped by their hash
    /// instead, so finely that most groups stay unchanged while the table is written to.
    pub(crate) fn rows(&self, range: &Range) -> Query {
        // `CONCAT` is NULL beyond `max_allowed_packet`. Such a row must never count as equal.
        let hash = format!("SHA2(IFNULL(CONCAT({}), UUID()), 256)", self.row());
        let sql = match self.index {
            Some(_) => format!(
                "SELECT {}, LEFT({hash}, 16) {}",
                self.key_columns(),
                self.rows_in(range)
            ),
            None => format!(
                "SELECT CONV(LEFT({hash}, 4), 16, 10) >> 2, COUNT(*), \
                 SUM(CAST(CONV(RIGHT({hash}, 16), 16, 10) AS UNSIGNED)) {} GROUP BY 1",
                self.rows_in(range)
            ),
        };

        Query {
            statements: vec![sql],
            key_columns: self.parts().len().max(1),
        }
    }
}

/// Reads the columns to compare. `table_filter` selects the table in `information_schema`.
async fn read_columns(reader: &mut Reader, table_filter: &str) -> Result<Vec<Column>, MysqlError> {
    let sql = format!(
        "SELECT COLUMN_NAME, DATA_TYPE, CHARACTER_SET_NAME, COLLATION_NAME, IS_NULLABLE \
         FROM information_schema.COLUMNS WHERE {table_filter} \
         AND (EXTRA NOT LIKE '%VIRTUAL GENERATED%' OR ORDINAL_POSITION = 1) ORDER BY ORDINAL_POSITION"
    );
    let rows = reader.rows(&sql).await?;

    let columns = rows.iter().map(|row| Column {
        name: identifier(&row.text_or_empty("COLUMN_NAME")),
        kind: row.text_or_empty("DATA_TYPE"),
        charset: row.text("CHARACTER_SET_NAME"),
        collation: row.text("COLLATION_NAME"),
        is_nullable: row.is_on("IS_NULLABLE"),
    });
    Ok(columns.collect())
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
