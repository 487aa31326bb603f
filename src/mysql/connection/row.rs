//! The rows of a result set.

use std::borrow::Cow;

use mysql_async::Value;
use mysql_async::prelude::FromValue;

use super::error::MysqlError;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::time::Wall;

/// A text protocol row, accessed by column name.
#[derive(Debug, Clone)]
pub struct Row(pub(super) mysql_async::Row);

impl Row {
    /// Returns the column as text, or `None` if it is NULL or missing.
    pub fn text(&self, column: &str) -> Option<String> {
        self.value(column)
    }

    /// The first column as text: for statements whose column names carry data (`SHOW GRANTS`).
    pub fn first_text(&self) -> Option<String> {
        self.0.get_opt(0).and_then(Result::ok)
    }

    /// The column as text, empty for NULL or no such column.
    pub fn text_or_empty(&self, column: &str) -> String {
        self.text(column).unwrap_or_default()
    }

    /// Like [`Row::text_or_empty`], for a column that quotes a client's bytes, which need not be UTF-8.
    pub(in crate::mysql) fn lossy_text(&self, column: &str) -> String {
        String::from_utf8_lossy(&self.bytes(column).unwrap_or_default()).into_owned()
    }

    /// Returns the column as a number, or `None` if it is NULL, missing or not numeric.
    pub fn number(&self, column: &str) -> Option<u64> {
        self.value(column)
    }

    /// Like [`Row::number`], but also returns `None` if the number does not fit into `T`.
    pub(in crate::mysql) fn number_as<T: TryFrom<u64>>(&self, column: &str) -> Option<T> {
        T::try_from(self.number(column)?).ok()
    }

    /// Returns whether the column is `1`, `ON` or `Yes`.
    pub fn is_on(&self, column: &str) -> bool {
        self.text(column)
            .is_some_and(|text| matches!(text.to_ascii_uppercase().as_str(), "1" | "ON" | "YES"))
    }

    /// Returns the column as a GTID set. `at` names the server in an error.
    pub(crate) fn gtids(&self, column: &str, at: &str) -> Result<GtidSet, MysqlError> {
        gtid_set(&self.text_or_empty(column), at)
    }

    /// Returns a `DATETIME(6)`, truncated to milliseconds. Our sessions use UTC. `None` if it is NULL or too short.
    pub(in crate::mysql) fn time(&self, column: &str) -> Option<Wall> {
        const LENGTH_WITH_MILLIS: usize = "2026-11-30T10:00:00.123".len();

        let text = self.text(column)?.replace(' ', "T");
        let truncated = text.get(..LENGTH_WITH_MILLIS)?;
        Some(Wall(format!("{truncated}Z")))
    }

    /// Returns a binary column, or `None` if it is NULL or missing.
    pub(in crate::mysql) fn bytes(&self, column: &str) -> Option<Vec<u8>> {
        self.value(column)
    }

    /// Returns each column's name and bytes, in order.
    pub(in crate::mysql) fn columns(&self) -> impl Iterator<Item = (Cow<'_, str>, Option<&[u8]>)> {
        self.0.columns_ref().iter().enumerate().map(|(index, column)| {
            let value = match self.0.as_ref(index) {
                Some(Value::Bytes(bytes)) => Some(bytes.as_slice()),
                _ => None,
            };
            (column.name_str(), value)
        })
    }

    fn value<T: FromValue>(&self, column: &str) -> Option<T> {
        self.0.get_opt(column).and_then(Result::ok)
    }
}

/// Parses a GTID set from the server.
pub(super) fn gtid_set(text: &str, at: &str) -> Result<GtidSet, MysqlError> {
    text.parse().map_err(|error| MysqlError::Lost {
        at: at.to_owned(),
        why: format!("invalid GTID set in the response: {error}").into(),
    })
}

/// Returns the first row, or an error if there is none. `at` names the server in the error.
pub(super) fn first_row(rows: Vec<Row>, at: &str) -> Result<Row, MysqlError> {
    rows.into_iter().next().ok_or_else(|| MysqlError::Lost {
        at: at.to_owned(),
        why: "empty result set".into(),
    })
}
