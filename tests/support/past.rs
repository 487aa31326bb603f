//! What a replica set has that somebody else has run for years, and an oracle for its rows.
//!
//! The harness always sets up replication by hand. A cluster with a past also has the schema `legacy`.

use std::collections::BTreeSet;

use mysql_async::prelude::Queryable;
use mysql_async::{Row, Value};

use crate::{Cluster, Host};

/// How much of a past a cluster has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Past {
    /// It has only the writer's table.
    None,
    /// It has `legacy`.
    Data,
    /// It has `legacy`, and no clone plugin.
    Stock,
}

impl Past {
    /// Returns the past that `MYSQL_HA_PAST` gives the test `name`. `tests/run` sets that to `half` or `all`.
    pub(super) fn of_test(name: &str) -> Self {
        let is_drawn = name.bytes().fold(0, u8::wrapping_add).is_multiple_of(2);
        match std::env::var("MYSQL_HA_PAST").as_deref() {
            Ok("all") => Self::Data,
            Ok("half") if is_drawn => Self::Data,
            _ => Self::None,
        }
    }
}

/// The tables of `legacy`. Each has the columns `id` and `score`, and starts with the ids 1 to 100.
pub const TABLES: [&str; 3] = ["customers", "orders", "audit"];

const SCHEMA: [&str; 8] = [
    "CREATE SCHEMA legacy CHARACTER SET utf8mb4",
    "CREATE TABLE legacy.customers (id INT PRIMARY KEY, score FLOAT, name VARCHAR(40), weight DOUBLE, profile JSON, \
     photo BLOB, tier ENUM('free', 'paid'), seen TIMESTAMP(6) NULL, doubled INT AS (id * 2) STORED)",
    "CREATE TABLE legacy.orders (id INT, score FLOAT, item VARCHAR(20) CHARSET latin1, price DECIMAL(10, 2), \
     PRIMARY KEY (item, id))",
    "CREATE TABLE legacy.audit (id INT, score FLOAT, note TEXT)",
    "CREATE VIEW legacy.paying AS SELECT id, name FROM legacy.customers WHERE tier = 'paid'",
    "CREATE FUNCTION legacy.gross (net DECIMAL(10, 2)) RETURNS DECIMAL(10, 2) DETERMINISTIC RETURN net * 1.19",
    "CREATE PROCEDURE legacy.forget (who INT) DELETE FROM legacy.orders WHERE id = who",
    "CREATE TRIGGER legacy.no_refund BEFORE UPDATE ON legacy.orders FOR EACH ROW SET NEW.price = ABS(NEW.price)",
];

/// Returns the statement that adds the rows with these ids to a table of `legacy`. Their values do not survive rounding,
/// another character set or careless quoting. `audit` has no key, and gets every tenth row twice.
pub fn insert(table: &str, first: u32, last: u32) -> String {
    let (columns, values) = match table {
        "customers" => (
            "name, weight, profile, photo, tier, seen",
            r"CONCAT('O''Neil \\ 🦀 ', n), -1.2345678901234567e-300 * n, JSON_OBJECT('é', n, 'quote', CHAR(34 USING ascii)),
              IF(n % 2, UNHEX('00FF0A27'), NULL), 1 + n % 2, FROM_UNIXTIME(1700000000.123456 + n) FROM numbers",
        ),
        "orders" => ("item, price", "CONCAT('café ', n % 7), n / 4 FROM numbers"),
        _ => (
            "note",
            "CONCAT('💾\\n', n) FROM numbers JOIN (SELECT 1 AS copy UNION SELECT 2) copies ON copy = 1 OR n % 10 = 0",
        ),
    };
    format!(
        "INSERT INTO legacy.{table} (id, score, {columns}) WITH RECURSIVE numbers (n) AS (SELECT {first} UNION ALL \
         SELECT n + 1 FROM numbers WHERE n < {last}) SELECT n, n + 0.1234567e0, {values}"
    )
}

impl Cluster {
    /// Creates `legacy` on db1, and waits until every replica has it.
    pub(super) async fn create_past(&self) {
        let primary = &self.hosts[0];
        let inserts = TABLES.map(|table| insert(table, 1, 100));
        let statements: Vec<&str> = SCHEMA.into_iter().chain(inserts.iter().map(String::as_str)).collect();
        primary.execute(&statements).await;

        let executed: String = primary.value("SELECT @@global.gtid_executed").await;
        for host in &self.hosts {
            let wait = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 30)");
            assert!(!host.value::<bool>(&wait).await, "{} does not replicate", host.name);
        }
    }
}

/// Returns every row of the [`TABLES`] in `schema`, with its table. Copies of a row are numbered.
///
/// The binary protocol transfers each value as it is stored, so this shares nothing with `verify` or `mysqldump`.
pub async fn rows(host: &Host, schema: &str) -> BTreeSet<String> {
    rows_in(host, schema, &TABLES).await
}

/// Like [`rows`], for all tables of `schema`.
pub async fn all_rows(host: &Host, schema: &str) -> BTreeSet<String> {
    let list = format!(
        "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = '{schema}' AND TABLE_TYPE = 'BASE TABLE'"
    );
    let tables: Vec<String> = host.query(&list).await;
    rows_in(host, schema, &Vec::from_iter(tables.iter().map(String::as_str))).await
}

async fn rows_in(host: &Host, schema: &str, tables: &[&str]) -> BTreeSet<String> {
    let mut conn = host.connect(false).await.expect("the server answers");

    let mut rows = BTreeSet::new();
    for table in tables {
        let found: Vec<Row> = conn
            .exec(format!("SELECT * FROM {schema}.{table}"), ())
            .await
            .expect("the table can be read");

        for row in found {
            let values: Vec<String> = row.unwrap().iter().map(exact).collect();
            let mut copy = 1;
            while !rows.insert(format!("{table} {} #{copy}", values.join(" "))) {
                copy += 1;
            }
        }
    }

    conn.disconnect().await.expect("the session ends");
    rows
}

/// `Debug` cuts long strings.
fn exact(value: &Value) -> String {
    match value {
        Value::Bytes(bytes) => bytes.escape_ascii().to_string(),
        Value::Date(..) | Value::Time(..) => value.as_sql(true),
        other => format!("{other:?}"),
    }
}
