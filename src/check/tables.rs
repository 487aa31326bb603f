//! Tables that spoil a later failover. These rules read the data dictionary, and no table's rows.

use std::cmp::Reverse;

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report};
use super::server::Server;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;

/// The estimated number of rows from which a table needs a key.
const LARGE: u64 = 10_000;
/// The most tables that a finding names.
const NAMED: usize = 10;

/// Stops a query on the server if there are too many tables. Cached row counts would be up to a day old.
const SESSION: &str = "SET SESSION max_execution_time=2000, information_schema_stats_expiry=0 \
                       /*!80030 , show_gipk_in_create_table_and_information_schema=ON */";

/// Runs last, because it changes the session.
pub(super) async fn check(report: &mut Report, Server { conn, grants, .. }: &mut Server) {
    // MySQL lists only the tables on which the account has a privilege.
    let sees_all = grants
        .as_ref()
        .is_ok_and(|grants| grants.has("SHOW VIEW") || grants.has("SELECT"));
    for (rule, found, problem, hint) in [
        (
            "memory-tables",
            in_memory(conn).await,
            "MEMORY tables create errant transactions after a replica restarts",
            "on the primary: ALTER TABLE … ENGINE=InnoDB",
        ),
        (
            "primary-keys",
            without_key(conn).await,
            "changes to large tables without a primary key replicate slowly and delay a failover",
            "on the primary: ALTER TABLE … ADD COLUMN my_row_id BIGINT UNSIGNED AUTO_INCREMENT INVISIBLE PRIMARY KEY",
        ),
    ] {
        match found {
            Ok(names) if names.len() > NAMED => {
                let (first, more) = (names[..NAMED].join(", "), names.len() - NAMED);
                report.warn(rule, format!("{problem}: {first} and {more} more"), hint);
            }
            Ok(names) if !names.is_empty() => report.warn(rule, format!("{problem}: {}", names.join(", ")), hint),
            Ok(_) if sees_all => report.pass(rule, "no table is affected"),
            Ok(_) => report.warn(
                rule,
                "not checked: the agent's account needs SHOW VIEW to list tables",
                RUN_GRANTS,
            ),
            Err(error) => report.warn(
                rule,
                error.message().context("not checked"),
                "run 'check' on an idle replica",
            ),
        }
    }
}

/// After a restart MySQL logs that it emptied each MEMORY table (manual: "Replication and MEMORY Tables").
async fn in_memory(conn: &mut LazyConnection) -> Result<Vec<String>, MysqlError> {
    const SQL: &str = "SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME) AS name FROM information_schema.TABLES \
                       WHERE ENGINE = 'MEMORY' ORDER BY name";
    conn.run(SESSION, QUERY_TIMEOUT).await?;
    Ok(conn
        .rows(SQL, QUERY_TIMEOUT)
        .await?
        .iter()
        .map(|row| row.text_or_empty("name"))
        .collect())
}

/// Returns the large tables in which the applier must search for each row, largest first. A visible unique index on
/// `NOT NULL` columns is as good as a primary key (manual: "Replication and Row Searches").
async fn without_key(conn: &mut LazyConnection) -> Result<Vec<String>, MysqlError> {
    // A condition on TABLE_ROWS would fetch the statistics of every table. Fetching them opens the table, which has
    // effects in other engines: a MEMORY table then never logs that a restart emptied it, so replicas keep its rows.
    const SQL: &str = "SELECT CONCAT(t.TABLE_SCHEMA, '.', t.TABLE_NAME) AS name, t.TABLE_ROWS AS size \
        FROM information_schema.TABLES t LEFT JOIN (\
            SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.STATISTICS \
            WHERE NON_UNIQUE = 0 AND IS_VISIBLE = 'YES' GROUP BY TABLE_SCHEMA, TABLE_NAME, INDEX_NAME \
            HAVING MAX(NULLABLE = 'YES' OR COLUMN_NAME IS NULL) = 0\
        ) k USING (TABLE_SCHEMA, TABLE_NAME) \
        WHERE k.TABLE_NAME IS NULL AND t.ENGINE IN ('InnoDB', 'MyISAM') \
        AND t.TABLE_SCHEMA NOT IN ('mysql', 'performance_schema')";
    conn.run(SESSION, QUERY_TIMEOUT).await?;
    let mut rows = conn.rows(SQL, QUERY_TIMEOUT).await?;
    rows.retain(|row| row.number("size") >= Some(LARGE));
    rows.sort_by_key(|row| Reverse(row.number("size")));
    Ok(rows
        .iter()
        .map(|row| {
            format!(
                "{} (about {} rows)",
                row.text_or_empty("name"),
                row.text_or_empty("size")
            )
        })
        .collect())
}
