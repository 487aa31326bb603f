//! Reads values from one session, and writes them as SQL for another. Uses no I/O.

use std::collections::BTreeMap;

use super::wire::{self, Capabilities, Outcome, com};

pub(super) const COLLATION: &str = "collation_connection";
/// The variables that take effect when a statement is prepared.
pub(super) const PARSING: [&str; 8] = [
    "character_set_client",
    COLLATION,
    "default_week_format",
    "div_precision_increment",
    "group_concat_max_len",
    "lc_time_names",
    "sql_mode",
    "time_zone",
];

/// A value of a text result. `None` is NULL.
type Value = Option<Vec<u8>>;
pub(super) type Row = Vec<Value>;
/// A column's collation, type and low byte of flags.
pub(super) type Column = (u16, u8, u8);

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
        let text = move |row: &Row| row.get(column).cloned().flatten().unwrap_or_default();
        self.rows
            .iter()
            .map(move |row| String::from_utf8_lossy(&text(row)).into_owned())
    }
}

/// Builds a query whose result [`literals`] can read, whatever the session's settings.
pub(super) fn select<'a>(expressions: impl IntoIterator<Item = &'a String>, condition: &str) -> String {
    let columns = |it| format!("{it} AS v, CAST({it} AS BINARY) AS b, CAST(COLLATION(CONCAT({it})) AS BINARY) AS c, ");
    format!(
        "SELECT {}0 FROM DUAL WHERE {condition} LIMIT 1",
        expressions.into_iter().map(columns).collect::<String>()
    )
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

pub(super) fn literals(result: &Rows) -> Option<Vec<Literal>> {
    const UNSIGNED: u8 = 32;
    let literal = |(column, values): (&[Column], &[Value])| {
        let (&(id, kind, flags), bytes) = (&column[0], values[1].clone());
        let word = |value: &Value| {
            let bytes = value.as_deref().unwrap_or(b"NULL");
            let is_plain = bytes
                .iter()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte));
            is_plain.then(|| String::from_utf8_lossy(bytes).into_owned())
        };
        let (number, collation) = (word(&bytes), word(&values[2])?);
        let hex: String = bytes.iter().flatten().map(|byte| format!("{byte:02x}")).collect();
        let string = format!("_{} x'{hex}' COLLATE `{collation}`", collation.split('_').next()?);
        // Integers, floating point numbers, decimals, a user variable that was never set (binary), and strings.
        let typed = match kind {
            1..=3 | 8 | 9 if flags & UNSIGNED != 0 => Some(format!("CAST({} AS UNSIGNED)", number?)),
            1..=3 | 8 | 9 => Some(format!("CAST({} AS SIGNED)", number?)),
            4 | 5 if bytes.as_ref().is_some_and(|text| !text.contains(&b'e')) => Some(format!("{}e0", number?)),
            4 | 5 => Some(format!("CAST({} AS DOUBLE)", number?)),
            0 | 246 if number.as_ref()?.contains('.') => number,
            0 | 246 => Some(format!("CAST({} AS DECIMAL(65))", number?)),
            253 if bytes.is_none() && id == 63 => {
                return Some(Literal {
                    bytes,
                    collation,
                    steps: Vec::new(),
                });
            }
            _ => number.filter(|_| bytes.is_none()),
        };
        let first = Some(string).filter(|_| bytes.is_none() || typed.is_none());
        Some(Literal {
            bytes,
            collation,
            steps: first.into_iter().chain(typed).collect(),
        })
    };
    result
        .columns
        .chunks_exact(3)
        .zip(result.rows.first()?.chunks_exact(3))
        .map(literal)
        .collect()
}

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
    pub(super) fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    /// Returns the commands that enter this context.
    pub(super) fn enter(&self, capabilities: Capabilities) -> Vec<Vec<u8>> {
        let assignment = |(name, value): (_, &String)| match value.parse::<u64>() {
            Ok(number) => format!("{name} = {number}"),
            Err(_) => format!("{name} = '{}'", value.replace('\'', "''")),
        };
        // The schema's name is in UTF-8.
        let mut commands = vec![wire::query(capabilities, "SET character_set_client = utf8mb4")];
        commands.extend((!self.schema.is_empty()).then(|| use_schema(&self.schema)));
        let assignments: Vec<_> = self.values.iter().map(assignment).collect();
        commands.push(wire::query(capabilities, &format!("SET {}", assignments.join(", "))));
        commands
    }
}
