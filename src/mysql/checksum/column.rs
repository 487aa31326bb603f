//! The SQL for one column's exact value.

use crate::mysql::connection::{Row, identifier, literal};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Column {
    /// The quoted name.
    pub name: String,
    /// `DATA_TYPE`.
    pub kind: String,
    pub charset: Option<String>,
    pub collation: Option<String>,
    pub is_nullable: bool,
    pub is_generated: bool,
}

impl Column {
    /// Selects what [`Self::of`] needs from `information_schema.COLUMNS`.
    pub(super) const FIELDS: &str = "COLUMN_NAME, DATA_TYPE, CHARACTER_SET_NAME, COLLATION_NAME, IS_NULLABLE, EXTRA";

    /// The condition for the columns that are compared. A virtual one has no data, but a table needs one column.
    pub(super) const IS_COMPARED: &str = "(EXTRA NOT LIKE '%VIRTUAL GENERATED%' OR ORDINAL_POSITION = 1)";

    pub(super) fn of(row: &Row) -> Self {
        let extra = row.text_or_empty("EXTRA");
        Self {
            name: identifier(&row.text_or_empty("COLUMN_NAME")),
            kind: row.text_or_empty("DATA_TYPE"),
            charset: row.text("CHARACTER_SET_NAME"),
            collation: row.text("COLLATION_NAME"),
            is_nullable: row.is_on("IS_NULLABLE"),
            is_generated: extra.contains("STORED GENERATED") || extra.contains("VIRTUAL GENERATED"),
        }
    }

    /// Returns this column, with an `ENUM` or a `SET` as text. Another server may number their labels differently.
    pub(super) fn by_label(&self) -> Self {
        let mut column = self.clone();
        if ["enum", "set"].contains(&self.kind.as_str()) {
            "varchar".clone_into(&mut column.kind);
        }
        column
    }

    /// Returns whether a value may have megabytes.
    pub(super) fn may_be_large(&self) -> bool {
        let is_string = ["char", "varchar", "binary", "varbinary"].contains(&self.kind.as_str());
        !self.is_number() && !self.is_time() && !is_string
    }

    /// Returns an expression that compares with a literal exactly as the column sorts.
    pub(super) fn exact(&self) -> String {
        if self.is_float() {
            return format!("CAST({} AS DOUBLE)", self.name);
        }

        match self.kind.as_str() {
            "enum" | "set" | "bit" => format!("CAST({} AS UNSIGNED)", self.name),
            _ => self.name.clone(),
        }
    }

    /// Returns whether [`Self::exact`] is a cast, and not the plain column.
    pub(super) fn needs_cast(&self) -> bool {
        self.exact() != self.name
    }

    /// Returns an expression for bytes that determine the value.
    pub(super) fn bytes(&self) -> String {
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
    pub(super) fn is_number(&self) -> bool {
        const EXACT_NUMBERS: [&str; 7] = ["tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "year"];
        self.needs_cast() || EXACT_NUMBERS.contains(&self.kind.as_str())
    }

    fn is_time(&self) -> bool {
        ["date", "time", "datetime", "timestamp"].contains(&self.kind.as_str())
    }

    /// Returns the expression that enters the row's hash. A value that may be large is hashed on its own.
    pub(super) fn hashed(&self, token: &str) -> String {
        let is_enum_or_set = self.charset.is_some() && self.is_number();

        let value = if is_enum_or_set {
            // Hash the label too, because the definition shows every label beyond `utf8mb3` as `?`.
            format!("CONCAT({}, ':', {})", self.bytes(), self.name)
        } else if self.needs_cast() {
            self.bytes()
        } else if self.may_be_large() {
            format!("SHA2({}, 256)", self.name)
        } else {
            self.name.clone()
        };

        if self.is_nullable {
            format!("IFNULL({value}, CAST('N{token}' AS BINARY))")
        } else {
            value
        }
    }

    /// Returns the SQL literal for a result of [`Self::bytes`].
    pub(super) fn literal(&self, value: &[u8]) -> String {
        // The number is the last coordinate of a point.
        if self.is_float()
            && let Some(coordinate) = value.last_chunk()
        {
            return format!("{:e}", f64::from_le_bytes(*coordinate));
        }

        // MySQL does not take bytes for JSON.
        if self.kind == "json" {
            return literal(&String::from_utf8_lossy(value));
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

/// Returns the values of a row as arguments of `CONCAT`. `token` separates them.
pub(super) fn concatenated(columns: &[Column], token: &str) -> String {
    let values: String = columns
        .iter()
        .map(|column| format!(", {}, _binary'{token}'", column.hashed(token)))
        .collect();

    // Unlike a literal, a cast outranks the columns' character sets, so that MySQL converts nothing.
    format!("CAST('' AS BINARY){values}")
}

/// Returns the select list that counts and hashes rows. One hash of many rows is faster than a hash of each. The rows
/// normally come in the same order on every server. If they do not, the digests differ, and the caller looks closer.
pub(super) fn summary(columns: &[Column], token: &str) -> String {
    let row = concatenated(columns, token);
    format!("COUNT(*) AS count, SHA2(GROUP_CONCAT({row} SEPARATOR ''), 256) AS digest")
}
