//! Tables that spoil a later failover. These rules read the data dictionary, and no table's rows.

use std::cmp::Reverse;

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report};
use super::server::Server;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;

/// The estimated number of rows from which a table needs a key.
const LARGE_TABLE_ROWS: u64 = 10_000;
/// The most tables that a finding names.
const MAX_NAMED: usize = 10;

/// Stops a query on the server if there are too many tables. Cached row counts would be up to a day old.
const SESSION: &str = "SET SESSION max_execution_time=2000, information_schema_stats_expiry=0 \
                       /*!80030 , show_gipk_in_create_table_and_information_schema=ON */";

/// A rule that warns about one kind of table.
struct TableRule {
    name: &'static str,
    problem: &'static str,
    hint: &'static str,
}

const MEMORY_TABLES: TableRule = TableRule {
    name: "memory-tables",
    problem: "MEMORY tables create errant transactions after a replica restarts",
    hint: "on the primary: ALTER TABLE … ENGINE=InnoDB",
};

const PRIMARY_KEYS: TableRule = TableRule {
    name: "primary-keys",
    problem: "changes to large tables without a primary key replicate slowly and delay a failover",
    hint: "on the primary: ALTER TABLE … ADD COLUMN my_row_id BIGINT UNSIGNED AUTO_INCREMENT INVISIBLE PRIMARY KEY",
};

/// Warns about MEMORY tables, and large tables without a key. Must run last, because it changes session variables.
pub(super) async fn check(report: &mut Report, server: &mut Server) {
    // MySQL lists only the tables on which the account has a privilege.
    let sees_all_tables = server
        .grants
        .as_ref()
        .is_ok_and(|grants| grants.has("SHOW VIEW") || grants.has("SELECT"));

    let memory_tables = in_memory(&mut server.conn).await;
    let keyless_tables = without_key(&mut server.conn).await;

    MEMORY_TABLES.report(report, memory_tables, sees_all_tables);
    PRIMARY_KEYS.report(report, keyless_tables, sees_all_tables);
}

impl TableRule {
    /// Reports the `affected` tables. An empty list passes only if the account can see all tables.
    fn report(&self, report: &mut Report, affected: Result<Vec<String>, MysqlError>, sees_all_tables: bool) {
        let tables = match affected {
            Ok(tables) => tables,
            Err(error) => {
                let message = error.message().context("not checked");
                return report.warn(self.name, message, "run 'check' on an idle replica");
            }
        };

        if tables.len() > MAX_NAMED {
            let named = tables[..MAX_NAMED].join(", ");
            let message = format!("{}: {named} and {} more", self.problem, tables.len() - MAX_NAMED);
            report.warn(self.name, message, self.hint);
        } else if !tables.is_empty() {
            report.warn(self.name, format!("{}: {}", self.problem, tables.join(", ")), self.hint);
        } else if sees_all_tables {
            report.pass(self.name, "no table is affected");
        } else {
            let message = "not checked: the agent's account needs SHOW VIEW to list tables";
            report.warn(self.name, message, RUN_GRANTS);
        }
    }
}

/// Returns the names of the MEMORY tables. After a restart, MySQL logs that it emptied each of them (manual:
/// "Replication and MEMORY Tables").
async fn in_memory(conn: &mut LazyConnection) -> Result<Vec<String>, MysqlError> {
    const SQL: &str = "SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME) AS name FROM information_schema.TABLES \
                       WHERE ENGINE = 'MEMORY' ORDER BY name";

    conn.run(SESSION, QUERY_TIMEOUT).await?;
    let rows = conn.rows(SQL, QUERY_TIMEOUT).await?;
    Ok(rows.iter().map(|row| row.text_or_empty("name")).collect())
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
    rows.retain(|row| row.number("size") >= Some(LARGE_TABLE_ROWS));
    rows.sort_by_key(|row| Reverse(row.number("size")));

    let mut descriptions = Vec::new();
    for row in rows {
        let name = row.text_or_empty("name");
        let size = row.text_or_empty("size");
        descriptions.push(format!("{name} (about {size} rows)"));
    }
    Ok(descriptions)
}
