//! Hashes many small tables in one statement. On such a table, each statement costs more than the rows.

use std::collections::BTreeMap;
use std::time::Duration;

use super::column::{self, Column};
use super::reader::{Reader, Summary};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::literal;
use mysql_ha_core::model::rejoin::TableName;

/// About how many InnoDB pages MySQL hashes in a second.
const PAGES_PER_SECOND: f64 = 3000.0;

/// The most pages of a small table.
const MAX_PAGES: u64 = 100;

/// The statement's time limit in milliseconds. The sizes are only statistics.
const TIME_LIMIT_MS: u32 = 1000;

/// The tables of one statement.
#[derive(Default)]
pub(crate) struct Batch {
    pub tables: Vec<TableName>,
    selects: Vec<String>,
    pages: u64,
}

impl Batch {
    /// Returns a summary of each table, in their order.
    pub(crate) async fn read(&self, reader: &mut Reader) -> Result<Vec<Summary>, MysqlError> {
        let selects = self.selects.join(" UNION ALL SELECT ");
        let sql = format!("SELECT /*+ MAX_EXECUTION_TIME({TIME_LIMIT_MS}) */ {selects} ORDER BY position");
        let rows = reader.rows(&sql).await?;
        Ok(rows.iter().map(|row| reader.summary_in(row)).collect())
    }
}

/// Groups those of `tables` that InnoDB knows to be small into batches, each of which should take `time`. All `tables`
/// are in `schema`. `token` is alphanumeric.
pub(crate) async fn batches(
    reader: &mut Reader,
    schema: &str,
    tables: &[&str],
    token: &str,
    time: Duration,
) -> Result<Vec<Batch>, MysqlError> {
    let pages = sizes(reader, schema, tables).await?;
    if pages.is_empty() {
        return Ok(Vec::new());
    }

    let small: Vec<&str> = pages.keys().map(String::as_str).collect();
    let mut columns = columns(reader, schema, &small).await?;
    let max_pages = (time.as_secs_f64() * PAGES_PER_SECOND) as u64;

    let mut batches: Vec<Batch> = Vec::new();
    for &table in tables {
        let Some(columns) = columns.remove(table) else { continue };
        let pages = pages.get(table).copied().unwrap_or(MAX_PAGES);
        if batches.last().is_none_or(|batch| batch.pages + pages > max_pages) {
            batches.push(Batch::default());
        }

        let name = TableName {
            schema: schema.to_owned(),
            table: table.to_owned(),
        };
        let batch = batches.last_mut().expect("there is one by now");
        let position = batch.tables.len();
        let summary = column::summary(&columns, token);
        batch
            .selects
            .push(format!("{position} AS position, {summary} FROM {}", name.quoted()));
        batch.tables.push(name);
        batch.pages += pages;
    }
    Ok(batches)
}

/// Returns the size in pages of those `tables` that are small. Other engines and partitioned tables have no entry.
async fn sizes(reader: &mut Reader, schema: &str, tables: &[&str]) -> Result<BTreeMap<String, u64>, MysqlError> {
    let sql = format!(
        "SELECT table_name AS name, clustered_index_size AS pages FROM mysql.innodb_table_stats \
         WHERE database_name = {} AND table_name IN ({}) AND clustered_index_size <= {MAX_PAGES}",
        literal(schema),
        literals(tables)
    );

    let mut sizes = BTreeMap::new();
    for row in reader.rows(&sql).await? {
        sizes.insert(row.text_or_empty("name"), row.number("pages").unwrap_or(MAX_PAGES));
    }
    Ok(sizes)
}

/// Returns the columns of each of `tables`.
async fn columns(
    reader: &mut Reader,
    schema: &str,
    tables: &[&str],
) -> Result<BTreeMap<String, Vec<Column>>, MysqlError> {
    let sql = format!(
        "SELECT TABLE_NAME, {} FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = {} AND TABLE_NAME IN ({}) AND {}",
        Column::FIELDS,
        literal(schema),
        literals(tables),
        Column::IS_COMPARED
    );

    let mut columns = BTreeMap::<String, Vec<Column>>::new();
    for row in reader.rows(&sql).await? {
        columns
            .entry(row.text_or_empty("TABLE_NAME"))
            .or_default()
            .push(Column::of(&row));
    }
    Ok(columns)
}

fn literals(names: &[&str]) -> String {
    let literals: Vec<String> = names.iter().map(|name| literal(name)).collect();
    literals.join(", ")
}
