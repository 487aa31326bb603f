//! Reads replication and binlog filters, in a form that can be compared between servers.

use std::time::Duration;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, Row};

/// The columns of `SHOW REPLICA STATUS` that name replication filters.
pub(super) const FILTERS: [&str; 7] = [
    "Replicate_Do_DB",
    "Replicate_Ignore_DB",
    "Replicate_Do_Table",
    "Replicate_Ignore_Table",
    "Replicate_Wild_Do_Table",
    "Replicate_Wild_Ignore_Table",
    "Replicate_Rewrite_DB",
];

/// Formats the non-empty filter columns.
pub(super) fn filters_in(row: &Row, columns: &[&str]) -> Vec<String> {
    columns
        .iter()
        .filter_map(|column| format_filter(column, &row.text_or_empty(column)))
        .collect()
}

/// Formats a filter so that equivalent settings compare equal. Returns `None` if `list` is empty.
fn format_filter(name: &str, list: &str) -> Option<String> {
    if list.is_empty() {
        return None;
    }

    let mut values: Vec<&str> = list.split(',').collect();
    // Order matters only for rewrite rules.
    if name != "Replicate_Rewrite_DB" {
        values.sort_unstable();
        values.dedup();
    }

    Some(format!("{name}: {}", values.join(",")))
}

/// Reads the global replication filters, which `SHOW REPLICA STATUS` does not show on a primary.
pub(super) async fn global_filters(connection: &mut Connection, limit: Duration) -> Result<Vec<String>, MysqlError> {
    const SQL: &str = "SELECT FILTER_NAME, FILTER_RULE FROM performance_schema.replication_applier_global_filters";
    let rows = connection.rows(SQL, limit).await?;

    let mut filters = Vec::new();
    for name in FILTERS {
        let row = rows
            .iter()
            .find(|row| row.text_or_empty("FILTER_NAME").eq_ignore_ascii_case(name));
        if let Some(row) = row
            && let Some(formatted) = format_filter(name, &row.text_or_empty("FILTER_RULE"))
        {
            filters.push(formatted);
        }
    }
    Ok(filters)
}

/// Reads the binlog filters, which no system variable exposes.
pub(super) async fn log_filters(connection: &mut Connection, limit: Duration) -> Result<Vec<String>, MysqlError> {
    let Some(status) = connection.binary_log_status(limit).await? else {
        return Ok(Vec::new());
    };
    Ok(filters_in(&status, &["Binlog_Do_DB", "Binlog_Ignore_DB"]))
}
