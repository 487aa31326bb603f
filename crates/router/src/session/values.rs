//! Reads values from one session, and writes them as SQL for another. Uses no I/O.

use super::sql::PARSING;
use super::wire::{self, Capabilities, com};

/// A value of a text result. `None` is NULL.
type Value = Option<Vec<u8>>;
pub(super) type Row = Vec<Value>;

/// A result set.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// Each column's type and flags.
    pub(super) columns: Vec<(u8, u16)>,
    pub(super) rows: Vec<Row>,
}

impl Rows {
    /// Returns the text in the given column of each row, with NULL as the empty string.
    pub(super) fn texts(&self, column: usize) -> impl Iterator<Item = String> {
        let text = move |row: &Row| row.get(column).cloned().flatten().unwrap_or_default();
        self.rows.iter().map(move |row| String::from_utf8_lossy(&text(row)).into_owned())
    }
}

/// Builds a query whose result [`literals`] can read, whatever the session's settings.
pub(super) fn select<'a>(expressions: impl IntoIterator<Item = &'a str>) -> String {
    let columns = |it| format!("{it} AS v, CAST({it} AS BINARY) AS b, CAST(COLLATION({it}) AS BINARY) AS c");
    format!("SELECT {} LIMIT 1", expressions.into_iter().map(columns).collect::<Vec<_>>().join(", "))
}

/// A value as its bytes, and as an SQL expression of the same type and collation.
pub(super) struct Literal {
    pub(super) bytes: Value,
    sql: String,
}

pub(super) fn literals(result: &Rows) -> Option<Vec<Literal>> {
    const UNSIGNED: u16 = 32;
    let literal = |(column, values): (&[(u8, u16)], &[Value])| {
        let (&(kind, flags), bytes) = (&column[0], values[1].clone());
        let Some(value) = &bytes else { return Some(Literal { bytes, sql: "NULL".to_owned() }) };
        let word = |bytes: &[u8]| {
            let is_plain = bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte));
            is_plain.then(|| String::from_utf8_lossy(bytes).into_owned())
        };
        // Integers, floating point numbers, decimals and strings.
        let sql = match kind {
            1..=3 | 8 | 9 if flags & UNSIGNED != 0 => format!("CAST({} AS UNSIGNED)", word(value)?),
            1..=3 | 8 | 9 => word(value)?,
            4 | 5 if value.contains(&b'e') => word(value)?,
            4 | 5 => format!("{}e0", word(value)?),
            0 | 246 if value.contains(&b'.') => word(value)?,
            0 | 246 => format!("CAST({} AS DECIMAL(65))", word(value)?),
            _ => {
                let collation = word(values[2].as_ref()?)?;
                let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
                format!("_{} x'{hex}' COLLATE `{collation}`", collation.split('_').next()?)
            }
        };
        Some(Literal { bytes, sql })
    };
    result.columns.chunks_exact(3).zip(result.rows.first()?.chunks_exact(3)).map(literal).collect()
}

pub(super) fn session_variable(name: &str) -> String {
    format!("@@SESSION.`{}`", name.replace('`', "``").replace('.', "`.`"))
}

/// Builds a `SET` statement, unless there is nothing to set.
pub(super) fn set<'a>(assignments: impl Iterator<Item = (&'a String, &'a Literal)>) -> Option<String> {
    let assignments: Vec<_> = assignments.map(|(name, value)| format!("{name} = {}", value.sql)).collect();
    (!assignments.is_empty()).then(|| format!("SET {}", assignments.join(", ")))
}

pub(super) fn use_schema(schema: &[u8]) -> Vec<u8> {
    [&[com::INIT_DB], schema].concat()
}

/// The schema and settings that give a statement's text its meaning.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Context {
    schema: Option<Vec<u8>>,
    set: String,
}

impl Context {
    pub(super) fn query() -> String {
        select(std::iter::once("DATABASE()").chain(PARSING.map(session_variable).iter().map(String::as_str)))
    }

    pub(super) fn read(result: &Rows) -> Option<Self> {
        let values = literals(result)?;
        let (schema, settings) = values.split_first()?;
        Some(Self { schema: schema.bytes.clone(), set: set(PARSING.map(session_variable).iter().zip(settings))? })
    }

    /// Returns the commands that enter this context, of which two are `SET` statements.
    pub(super) fn enter(&self, capabilities: Capabilities) -> Vec<Vec<u8>> {
        // The schema's name is in UTF-8.
        let mut commands = vec![wire::query(capabilities, "SET character_set_client = utf8mb4")];
        commands.extend(self.schema.as_deref().map(use_schema));
        commands.push(wire::query(capabilities, &self.set));
        commands
    }
}
