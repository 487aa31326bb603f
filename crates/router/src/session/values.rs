//! Reads values from one session, and writes them as SQL for another. Uses no I/O.

use std::collections::BTreeMap;

use super::wire::field_type::{DECIMAL, DOUBLE, FLOAT, INT24, LONG, LONGLONG, NEWDECIMAL, SHORT, TINY, VAR_STRING};
use super::wire::{self, Capabilities, Outcome, com};

pub(super) const COLLATION: &str = "collation_connection";
/// The variables that take effect when a statement is prepared.
pub(super) const PARSING: [&str; 9] = [
    "character_set_client",
    COLLATION,
    "default_week_format",
    "div_precision_increment",
    "group_concat_max_len",
    "lc_time_names",
    "sql_buffer_result",
    "sql_mode",
    "time_zone",
];

/// [`select`] reads each expression as three columns, which give its type, its bytes and its collation.
const COLUMNS_PER_VALUE: usize = 3;
const UNSIGNED_FLAG: u8 = 32;
const BINARY_COLLATION_ID: u16 = 63;

/// A value of a text result. `None` is NULL.
type Value = Option<Vec<u8>>;
pub(super) type Row = Vec<Value>;

/// The parts of a column definition that the router uses.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) collation_id: u16,
    pub(super) field_type: u8,
    /// The low byte of the flags.
    pub(super) flags: u8,
}

/// The result of one of the router's commands.
#[derive(Debug, Default)]
pub(super) struct Rows {
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Row>,
    pub(super) outcome: Outcome,
}

impl Rows {
    /// Returns the text in the given column of each row, with NULL as the empty string.
    pub(super) fn texts(&self, column: usize) -> impl Iterator<Item = String> {
        self.rows.iter().map(move |row| match row.get(column) {
            Some(Some(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            _ => String::new(),
        })
    }
}

/// Builds a query whose result [`literals`] can read, whatever the session's settings.
pub(super) fn select<'a>(expressions: impl IntoIterator<Item = &'a String>, condition: &str) -> String {
    let columns: String = expressions
        .into_iter()
        .map(|sql| format!("{sql} AS v, CAST({sql} AS BINARY) AS b, CAST(COLLATION(CONCAT({sql})) AS BINARY) AS c, "))
        .collect();
    // The `0` ends the list after its trailing comma.
    format!("SELECT {columns}0 FROM DUAL WHERE {condition} LIMIT 1")
}

/// A value as its bytes, and as SQL of the same type and collation.
pub(super) struct Literal {
    pub(super) bytes: Value,
    pub(super) collation: String,
    /// The expressions to assign, in this order. A NULL keeps the collation that the variable had before.
    pub(super) steps: Vec<String>,
}

impl Literal {
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(self.bytes.as_deref().unwrap_or_default()).into_owned()
    }
}

/// Returns the values in the result of a [`select`]. Returns `None` if it has no row, or if a value cannot be written
/// as SQL.
pub(super) fn literals(result: &Rows) -> Option<Vec<Literal>> {
    let (column_groups, _) = result.columns.as_chunks::<COLUMNS_PER_VALUE>();
    let (value_groups, _) = result.rows.first()?.as_chunks::<COLUMNS_PER_VALUE>();

    let mut literals = Vec::new();
    for (columns, values) in column_groups.iter().zip(value_groups) {
        let bytes = values[1].clone();
        let collation = unquoted_sql(&values[2])?;
        let steps = assignment_steps(&columns[0], &bytes, &collation)?;
        literals.push(Literal {
            bytes,
            collation,
            steps,
        });
    }
    Some(literals)
}

/// Returns the [`Literal::steps`] that give a variable `value`, with the type of `column`. Returns `None` for a
/// malformed number.
fn assignment_steps(column: &Column, value: &Value, collation: &str) -> Option<Vec<String>> {
    let is_null = value.is_none();
    let is_unset_variable = is_null && column.field_type == VAR_STRING && column.collation_id == BINARY_COLLATION_ID;
    if is_unset_variable {
        return Some(Vec::new());
    }

    let bytes = value.as_deref().unwrap_or_default();
    let is_unsigned = column.flags & UNSIGNED_FLAG != 0;
    let number = unquoted_sql(value);
    let expression = match column.field_type {
        TINY | SHORT | INT24 | LONG | LONGLONG if is_unsigned => format!("CAST({} AS UNSIGNED)", number?),
        TINY | SHORT | INT24 | LONG | LONGLONG => format!("CAST({} AS SIGNED)", number?),
        // In SQL, an exponent makes a number a double, and a decimal point alone makes it a decimal.
        FLOAT | DOUBLE if !is_null && !bytes.contains(&b'e') => format!("{}e0", number?),
        FLOAT | DOUBLE => format!("CAST({} AS DOUBLE)", number?),
        DECIMAL | NEWDECIMAL if bytes.contains(&b'.') => number?,
        DECIMAL | NEWDECIMAL => format!("CAST({} AS DECIMAL(65))", number?),
        _ if is_null => "NULL".to_owned(),
        _ => string_sql(bytes, collation),
    };

    if is_null {
        // A NULL keeps the variable's previous collation, so assign an empty string first.
        return Some(vec![string_sql(&[], collation), expression]);
    }
    Some(vec![expression])
}

/// Returns a number, a name or NULL as SQL. Returns `None` if it has a character that is unsafe without quotes.
fn unquoted_sql(value: &Value) -> Option<String> {
    let bytes = value.as_deref().unwrap_or(b"NULL");
    let is_safe = bytes
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte));
    if !is_safe {
        return None;
    }
    Some(String::from_utf8_lossy(bytes).into_owned())
}

/// Returns a hexadecimal string literal with the given collation, whose name begins with that of its character set.
fn string_sql(bytes: &[u8], collation: &str) -> String {
    let charset = collation.split('_').next().unwrap_or(collation);
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("_{charset} x'{hex}' COLLATE `{collation}`")
}

/// Builds the command that selects `schema`.
pub(super) fn use_schema(schema: &[u8]) -> Vec<u8> {
    [&[com::INIT_DB], schema].concat()
}

/// The schema and the settings that give a statement's text its meaning, as the server has reported them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Context {
    /// Empty if there is none.
    pub(super) schema: Vec<u8>,
    /// Those of [`PARSING`] that are known.
    pub(super) values: BTreeMap<&'static str, String>,
}

impl Context {
    /// Returns the value of the variable `name`, or the empty string if it is unknown.
    pub(super) fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    /// Returns the commands that give a session in the context `from` this schema and these settings.
    pub(super) fn enter(&self, from: &Self, capabilities: Capabilities) -> Vec<Vec<u8>> {
        // The schema's name is in UTF-8.
        let mut commands = vec![wire::query(capabilities, "SET character_set_client = utf8mb4")];

        // Selecting even the same schema resets `character_set_database` and `collation_database`.
        if !self.schema.is_empty() && self.schema != from.schema {
            commands.push(use_schema(&self.schema));
        }

        let mut assignments = Vec::new();
        for (name, value) in &self.values {
            assignments.push(match value.parse::<u64>() {
                Ok(number) => format!("{name} = {number}"),
                Err(_) => format!("{name} = '{}'", value.replace('\'', "''")),
            });
        }
        commands.push(wire::query(capabilities, &format!("SET {}", assignments.join(", "))));
        commands
    }
}
