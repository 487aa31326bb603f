//! Hashes a table's rows by ranges of its key.
//!
//! Every value enters the hash as its exact bytes. A token that is new in each run separates the values and stands for
//! NULL, so no data can imitate either. The hash is SHA-256: CRC32 has collisions in ordinary data, and 9.6 has removed
//! `MD5()`.

use std::collections::BTreeMap;

use super::reader::{Key, Query, Reader};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Row, identifier, literal};

/// The keys above `after` up to and including `to`, in the index's order. `None` is open.
#[derive(Debug, Clone, Default)]
pub(crate) struct Range {
    pub after: Option<Key>,
    pub to: Option<Key>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Column {
    /// Quoted.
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
        match self.kind.as_str() {
            _ if self.is_float() => format!("CAST({} AS DOUBLE)", self.name),
            "enum" | "set" | "bit" => format!("CAST({} AS UNSIGNED)", self.name),
            _ => self.name.clone(),
        }
    }

    /// Returns an expression for bytes that determine the value.
    fn bytes(&self) -> String {
        // MySQL rounds the text of a floating-point number. A point has it as it is stored.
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

    fn is_number(&self) -> bool {
        self.exact() != self.name
            || ["tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "year"].contains(&self.kind.as_str())
    }

    fn is_time(&self) -> bool {
        ["date", "time", "datetime", "timestamp"].contains(&self.kind.as_str())
    }

    /// Returns what enters the hash. A value that may be large is hashed on its own.
    fn hashed(&self, token: &str) -> String {
        let is_string = ["char", "varchar", "binary", "varbinary"].contains(&self.kind.as_str());
        let value = match self.exact() {
            // The definition shows every label beyond `utf8mb3` as `?`.
            _ if self.charset.is_some() && self.is_number() => format!("CONCAT({}, ':', {})", self.bytes(), self.name),
            exact if exact != self.name => self.bytes(),
            name if self.is_number() || self.is_time() || is_string => name,
            name => format!("SHA2({name}, 256)"),
        };
        if self.is_nullable {
            format!("IFNULL({value}, CAST('N{token}' AS BINARY))")
        } else {
            value
        }
    }

    /// Returns the SQL literal for a result of [`Self::bytes`].
    fn literal(&self, value: &[u8]) -> String {
        if let Some(stored) = value.last_chunk().filter(|_| self.is_float()) {
            return format!("{:e}", f64::from_le_bytes(*stored));
        }
        let hex = || value.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let text = str::from_utf8(value)
            .ok()
            .filter(|text| !text.contains(char::is_control));
        match (text, self.charset.as_deref()) {
            (Some(number), _) if self.is_number() => number.to_owned(),
            (Some(text), charset) if self.is_time() || charset.is_some_and(|it| it.starts_with("utf8")) => {
                literal(text)
            }
            (Some(text), Some("ascii" | "latin1")) if text.is_ascii() => literal(text),
            (_, Some(charset)) => format!("_{charset} x'{}'", hex()),
            (_, None) => format!("x'{}'", hex()),
        }
    }
}

/// A unique index without NULLs, which orders the rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    name: String,
    /// Each column, and whether it is descending.
    parts: Vec<(Column, bool)>,
}

/// A table as the source has it.
pub(crate) struct Table {
    /// Quoted, with its schema.
    name: String,
    /// Those that are compared.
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
        let this = format!("TABLE_SCHEMA = {} AND TABLE_NAME = {}", literal(schema), literal(name));
        let sql = format!(
            "SELECT COLUMN_NAME, DATA_TYPE, CHARACTER_SET_NAME, COLLATION_NAME, IS_NULLABLE \
             FROM information_schema.COLUMNS \
             WHERE {this} AND (EXTRA NOT LIKE '%VIRTUAL GENERATED%' OR ORDINAL_POSITION = 1) ORDER BY ORDINAL_POSITION"
        );
        let column = |row: &Row| Column {
            name: identifier(&row.text_or_empty("COLUMN_NAME")),
            kind: row.text_or_empty("DATA_TYPE"),
            charset: row.text("CHARACTER_SET_NAME"),
            collation: row.text("COLLATION_NAME"),
            is_nullable: row.is_on("IS_NULLABLE"),
        };
        let columns: Vec<Column> = reader.rows(&sql).await?.iter().map(column).collect();
        let sql = format!(
            "SELECT INDEX_NAME, COLUMN_NAME, COLLATION = 'D' AS is_descending, SUB_PART FROM information_schema.STATISTICS \
             WHERE {this} AND NON_UNIQUE = 0 AND IS_VISIBLE = 'YES' AND INDEX_TYPE = 'BTREE' ORDER BY SEQ_IN_INDEX"
        );
        let mut indexes = BTreeMap::<_, Vec<_>>::new();
        for row in reader.rows(&sql).await? {
            let (index, name) = (
                row.text_or_empty("INDEX_NAME"),
                identifier(&row.text_or_empty("COLUMN_NAME")),
            );
            let column = columns.iter().find(|column| column.name == name && !column.is_nullable);
            let part = column.filter(|_| row.text("SUB_PART").is_none());
            let part = part.map(|column| (column.clone(), row.is_on("is_descending")));
            indexes
                .entry((index != "PRIMARY", identifier(&index)))
                .or_default()
                .push(part);
        }
        let usable = indexes.into_iter().filter_map(|((_, name), parts)| {
            Some(Index {
                name,
                parts: parts.into_iter().collect::<Option<_>>()?,
            })
        });
        // MySQL finds a range only by a plain first column.
        let index = usable
            .into_iter()
            .find(|index| index.parts[0].0.exact() == index.parts[0].0.name);
        let name = format!("{}.{}", identifier(schema), identifier(name));
        Ok((!columns.is_empty()).then_some(Self {
            name,
            columns,
            token: token.to_owned(),
            index,
        }))
    }

    /// Returns the quoted names of the columns that `other` lacks.
    pub(crate) fn columns_beyond(&self, other: &Self) -> Vec<String> {
        let is_own = |column: &&Column| other.columns.iter().all(|theirs| theirs.name != column.name);
        self.columns
            .iter()
            .filter(is_own)
            .map(|column| column.name.clone())
            .collect()
    }

    /// Keeps only the columns and the index that a member's definition of the table has too.
    pub(crate) fn restrict_to(&mut self, other: &Self) {
        let own = self.columns_beyond(other);
        self.columns.retain(|column| !own.contains(&column.name));
        // The member may have NULL where the source cannot.
        self.columns.iter_mut().for_each(|column| column.is_nullable = true);

        let order = |index: &Index| {
            let parts = index
                .parts
                .iter()
                .map(|(it, down)| (it.exact(), it.is_number(), it.collation.clone(), *down));
            (index.name.clone(), parts.collect::<Vec<_>>())
        };
        if self.index.as_ref().map(order) != other.index.as_ref().map(order) {
            self.index = None;
        }
    }

    /// Returns the values of a row, as arguments of `CONCAT`.
    fn row(&self) -> String {
        let token = &self.token;
        let values: String = self
            .columns
            .iter()
            .map(|it| format!(", {}, _binary'{token}'", it.hashed(token)))
            .collect();
        // Unlike a literal, a cast outranks the columns' character sets, so that MySQL converts nothing.
        format!("CAST('' AS BINARY){values}")
    }

    fn parts(&self) -> &[(Column, bool)] {
        self.index.as_ref().map_or(&[], |index| &index.parts)
    }

    fn list(&self, item: impl Fn(&(Column, bool)) -> String) -> String {
        self.parts().iter().map(item).collect::<Vec<_>>().join(", ")
    }

    /// Returns the condition for one key.
    pub(crate) fn describe(&self, key: &Key) -> String {
        self.equalities(key).join(" AND ")
    }

    fn equalities(&self, key: &Key) -> Vec<String> {
        self.parts()
            .iter()
            .zip(key)
            .map(|((it, _), value)| format!("{} = {}", it.exact(), it.literal(value)))
            .collect()
    }

    /// Returns the condition for the keys after `key`, or else for all others. MySQL would not use the index for a row
    /// constructor ("Row Constructor Expression Optimization" in the manual).
    fn side(&self, key: &Key, is_after: bool) -> String {
        let equalities = self.equalities(key);
        let term = |(position, ((column, is_descending), value)): (usize, (&(Column, bool), &Vec<u8>))| {
            let operator = if is_after == *is_descending { "<" } else { ">" };
            let or_equal = if !is_after && position + 1 == key.len() {
                "="
            } else {
                ""
            };
            let comparison = format!("{} {operator}{or_equal} {}", column.exact(), column.literal(value));
            [&equalities[..position], &[comparison]].concat().join(" AND ")
        };
        let terms: Vec<String> = self.parts().iter().zip(key).enumerate().map(term).collect();
        if terms.len() == 1 {
            terms.concat()
        } else {
            format!("({})", terms.join(" OR "))
        }
    }

    /// Returns the condition for a range. It is `TRUE` for the whole table.
    pub(crate) fn condition(&self, range: &Range) -> String {
        let sides = [(&range.after, true), (&range.to, false)];
        let sides: Vec<_> = sides
            .iter()
            .filter_map(|(key, is_after)| Some(self.side(key.as_ref()?, *is_after)))
            .collect();
        if sides.is_empty() {
            "TRUE".to_owned()
        } else {
            sides.join(" AND ")
        }
    }

    fn rows_in(&self, range: &Range) -> String {
        let hint = self
            .index
            .iter()
            .map(|index| format!("FORCE INDEX ({})", index.name))
            .collect::<String>();
        format!("FROM {} {hint} WHERE {}", self.name, self.condition(range))
    }

    fn key_columns(&self) -> String {
        self.list(|(column, _)| column.bytes())
    }

    /// Returns the key of the last of the first `rows` rows in `range`, or `None` if there are fewer.
    pub(crate) async fn key_at(
        &self,
        reader: &mut Reader,
        range: &Range,
        rows: u64,
    ) -> Result<Option<Key>, MysqlError> {
        self.find_key(reader, range, false, rows.max(1) - 1).await
    }

    pub(crate) async fn last_key(&self, reader: &mut Reader, range: &Range) -> Result<Option<Key>, MysqlError> {
        self.find_key(reader, range, true, 0).await
    }

    async fn find_key(
        &self,
        reader: &mut Reader,
        range: &Range,
        is_reversed: bool,
        offset: u64,
    ) -> Result<Option<Key>, MysqlError> {
        let direction = |is_descending: bool| if is_descending == is_reversed { "ASC" } else { "DESC" };
        let order = self.list(|(column, is_descending)| format!("{} {}", column.name, direction(*is_descending)));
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

    /// Returns the statement for [`Reader::summary`]. One hash of many rows is faster than a hash of each. The rows come
    /// in the index's order, and if they do not, the caller only has to look more closely.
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
                "SELECT CONV(LEFT({hash}, 4), 16, 10) >> 2, COUNT(*), SUM(CAST(CONV(RIGHT({hash}, 16), 16, 10) AS UNSIGNED)) \
                 {} GROUP BY 1",
                self.rows_in(range)
            ),
        };
        Query {
            statements: vec![sql],
            key_columns: self.parts().len().max(1),
        }
    }
}
