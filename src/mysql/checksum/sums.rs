//! Sums of rows' hashes, to which the changes in a binary log can be added (`docs/internals/restore.md#rows`).
//!
//! A row has the same hash whether MySQL reads it from its table, or we read it from a row event. So each type has two
//! definitions of its bytes here: [`Encoding::in_sql`] and [`Encoding::in_log`]. If they disagree, sums differ that
//! should be equal, but never the reverse.

use std::ops::{AddAssign, Sub, SubAssign};

use aws_lc_rs::digest::{self, Context, SHA256};
use jiff::Timestamp;
use mysql_async::Value;
use mysql_async::binlog::row::BinlogRow;
use mysql_async::binlog::value::BinlogValue;

use super::json_text::{decimal, json_text};
use super::reader::Reader;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Row, identifier, literal};
use mysql_ha_core::model::rejoin::TableName;

/// The first 128 bits of a row's SHA-256.
pub(crate) type RowHash = u128;

/// Stands for some rows, in any order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    pub rows: i64,
    hash: u128,
}

impl From<RowHash> for Sum {
    fn from(hash: RowHash) -> Self {
        Self { rows: 1, hash }
    }
}

impl AddAssign for Sum {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.hash = self.hash.wrapping_add(other.hash);
    }
}

impl SubAssign for Sum {
    fn sub_assign(&mut self, other: Self) {
        self.rows -= other.rows;
        self.hash = self.hash.wrapping_sub(other.hash);
    }
}

impl Sub for Sum {
    type Output = Self;

    fn sub(mut self, other: Self) -> Self {
        self -= other;
        self
    }
}

/// How the values of a column enter the hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    /// A virtual column has no data.
    Omitted,
    /// The bits under this mask. The log does not reliably say whether a number has a sign.
    Integer(u64),
    Year,
    Decimal,
    Floating,
    Bit,
    Enum,
    Set,
    DateTime,
    Timestamp,
    Time,
    /// The log leaves out the padding of `BINARY`.
    Padded,
    Short,
    /// It is hashed on its own, because `CONCAT` has a limit.
    Long,
    Json,
}

impl Encoding {
    fn of(data_type: &str) -> Self {
        match data_type {
            "tinyint" => Self::Integer(0xff),
            "smallint" => Self::Integer(0xffff),
            "mediumint" => Self::Integer(0xff_ffff),
            "int" => Self::Integer(0xffff_ffff),
            "bigint" => Self::Integer(u64::MAX),
            "year" => Self::Year,
            "decimal" => Self::Decimal,
            "float" | "double" => Self::Floating,
            "bit" => Self::Bit,
            "enum" => Self::Enum,
            "set" => Self::Set,
            "date" | "datetime" => Self::DateTime,
            "timestamp" => Self::Timestamp,
            "time" => Self::Time,
            "binary" => Self::Padded,
            "char" | "varchar" | "varbinary" => Self::Short,
            "json" => Self::Json,
            _ => Self::Long,
        }
    }

    /// Returns the expression for the bytes of the column `name`, which is quoted and not NULL.
    fn in_sql(self, name: &str) -> String {
        match self {
            Self::Omitted => "''".to_owned(),
            Self::Integer(mask) => format!("{name} & {mask}"),
            Self::Year | Self::Decimal => format!("{name} + 0"),
            // MySQL rounds the text of a floating-point number. A `POINT` ends with its exact bytes.
            Self::Floating => format!("RIGHT(CAST(POINT(0, {name}) AS BINARY), 8)"),
            Self::Bit | Self::Enum | Self::Set => format!("CAST({name} AS UNSIGNED)"),
            Self::DateTime => format!("DATE_FORMAT({name}, '%Y %c %e %k %i %s %f')"),
            Self::Timestamp => format!("CAST(UNIX_TIMESTAMP({name}) * 1000000 AS UNSIGNED)"),
            Self::Time => format!("CAST({name} AS TIME(6))"),
            Self::Padded => format!("TRIM(TRAILING x'00' FROM {name})"),
            Self::Short => name.to_owned(),
            Self::Long | Self::Json => format!("UNHEX(SHA2({name}, 256))"),
        }
    }

    /// Returns the same bytes for a value in a row event. `None` if it is of another type, or only a part of a value.
    fn in_log(self, value: BinlogValue<'_>) -> Option<Vec<u8>> {
        let value = match value {
            BinlogValue::Value(value) => value,
            BinlogValue::Jsonb(json) => return Some(sha256(json_text(&json.parse().ok()?).as_bytes())),
            BinlogValue::JsonDiff(_) => return None,
        };

        let text = match (self, value) {
            (Self::Short | Self::Padded, Value::Bytes(bytes)) => return Some(bytes),
            (Self::Long, Value::Bytes(bytes)) => return Some(sha256(&bytes)),
            (Self::Floating, Value::Float(number)) => return Some(f64::from(number).to_le_bytes().to_vec()),
            (Self::Floating, Value::Double(number)) => return Some(number.to_le_bytes().to_vec()),

            (Self::Integer(mask), Value::Int(number)) => (number.cast_unsigned() & mask).to_string(),
            (Self::Integer(mask), Value::UInt(number)) => (number & mask).to_string(),
            (Self::Enum, Value::Int(number)) => number.to_string(),
            (Self::Bit, Value::Bytes(bytes)) => big_endian(bytes.iter()).to_string(),
            (Self::Set, Value::Bytes(bytes)) => big_endian(bytes.iter().rev()).to_string(),
            (Self::Decimal, Value::Bytes(text)) => decimal(str::from_utf8(&text).ok()?),
            // The driver reads the year 0 as 1900, which no column can hold.
            (Self::Year, Value::Bytes(text)) => str::from_utf8(&text).ok()?.replace("1900", "0"),
            (Self::Timestamp, Value::Bytes(seconds)) => {
                let time = Timestamp::strptime("%s%.f", &seconds).ok()?;
                time.as_microsecond().to_string()
            }
            (Self::DateTime, Value::Date(year, month, day, hour, minute, second, micros)) => {
                format!("{year:04} {month} {day} {hour} {minute:02} {second:02} {micros:06}")
            }
            // The driver garbles a negative time with one or two decimals, which shows in its fraction.
            (Self::Time, Value::Time(is_negative, days, hours, minutes, seconds, micros @ ..1_000_000)) => {
                let sign = if is_negative { "-" } else { "" };
                let hours = days * 24 + u32::from(hours);
                format!("{sign}{hours:02}:{minutes:02}:{seconds:02}.{micros:06}")
            }
            _ => return None,
        };
        Some(text.into_bytes())
    }
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest::digest(&SHA256, bytes).as_ref().to_vec()
}

fn big_endian<'a>(bytes: impl Iterator<Item = &'a u8>) -> u64 {
    bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// One column of a [`Layout`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Field {
    pub name: String,
    pub data_type: String,
    pub has_text: bool,
    /// It is an `ENUM` or a `SET` with a label that MySQL shows with `?`, as it does for an emoji.
    pub has_unclear_label: bool,
    encoding: Encoding,
}

impl Field {
    fn of(row: &Row) -> Self {
        let data_type = row.text_or_empty("DATA_TYPE");
        let is_virtual = row.text_or_empty("EXTRA").contains("VIRTUAL GENERATED");
        Self {
            name: row.text_or_empty("COLUMN_NAME"),
            has_text: row.text("CHARACTER_SET_NAME").is_some() || data_type == "json",
            has_unclear_label: row.is_on("has_unclear_label"),
            encoding: if is_virtual {
                Encoding::Omitted
            } else {
                Encoding::of(&data_type)
            },
            data_type,
        }
    }
}

/// A table's columns, in the order of its row events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Layout {
    name: TableName,
    pub fields: Vec<Field>,
    /// Whether no two rows can be equal.
    pub has_key: bool,
    /// Separates the values, and stands for NULL. It is random and alphanumeric.
    token: String,
}

impl Layout {
    /// Returns `None` if the server has no such table.
    pub(crate) async fn read(reader: &mut Reader, name: &TableName, token: &str) -> Result<Option<Self>, MysqlError> {
        // MySQL marks a unique index without NULLs as `PRI` too, if there is no primary key.
        let sql = format!(
            "SELECT COLUMN_NAME, DATA_TYPE, CHARACTER_SET_NAME, EXTRA, COLUMN_KEY = 'PRI' AS is_key, \
             INSTR(COLUMN_TYPE, '?') AND CHARACTER_SET_NAME = 'utf8mb4' AS has_unclear_label \
             FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} ORDER BY ORDINAL_POSITION",
            literal(&name.schema),
            literal(&name.table)
        );
        let rows = reader.rows(&sql).await?;
        if rows.is_empty() {
            return Ok(None);
        }

        Ok(Some(Self {
            name: name.clone(),
            fields: rows.iter().map(Field::of).collect(),
            has_key: rows.iter().any(|row| row.is_on("is_key")),
            token: token.to_owned(),
        }))
    }

    /// Returns the sum of the table's rows at one moment.
    pub(crate) async fn sum(&self, reader: &mut Reader) -> Result<Sum, MysqlError> {
        let mut sum = Sum::default();
        self.each_hash(reader, |hash| sum += hash.into()).await?;
        Ok(sum)
    }

    /// Reads the whole table in one statement, and passes each row's hash to `visit`.
    pub(crate) async fn each_hash(
        &self,
        reader: &mut Reader,
        mut visit: impl FnMut(RowHash) + Send,
    ) -> Result<(), MysqlError> {
        let token = &self.token;
        let mut values = String::new();
        for field in self.fields.iter().filter(|field| field.encoding != Encoding::Omitted) {
            let name = identifier(&field.name);
            let bytes = field.encoding.in_sql(&name);
            values += &format!("IF({name} IS NULL, _binary'N{token}', CAST({bytes} AS BINARY)), _binary'{token}', ");
        }

        // A value that MySQL cannot encode is NULL. Such a row must never count as equal.
        let hash = format!("UNHEX(LEFT(SHA2(IFNULL(CONCAT({values}''), UUID()), 256), 32))");
        let read = |row: Row| {
            let bytes = row.columns().next().and_then(|(_, value)| value);
            visit(first_bits(bytes.unwrap_or_default()));
        };
        reader.scan(&hash, &self.name.quoted(), read).await
    }

    /// Returns the hash of a row in the log. `None` if the log has only a part of it, or it has other columns.
    pub(crate) fn hash(&self, image: BinlogRow) -> Option<RowHash> {
        if image.len() != self.fields.len() {
            return None;
        }

        let mut hasher = Context::new(&SHA256);
        for (field, value) in self.fields.iter().zip(image.unwrap()) {
            if field.encoding == Encoding::Omitted {
                continue;
            }

            if value == BinlogValue::Value(Value::NULL) {
                hasher.update(b"N");
                hasher.update(self.token.as_bytes());
            } else {
                hasher.update(&field.encoding.in_log(value)?);
            }
            hasher.update(self.token.as_bytes());
        }
        Some(first_bits(hasher.finish().as_ref()))
    }
}

fn first_bits(digest: &[u8]) -> RowHash {
    digest.first_chunk().copied().map_or(0, RowHash::from_be_bytes)
}
