//! Tables with columns of the drawn types, and values that are easy to get wrong.

use fixtures::rng::Rng;
use support::Host;

/// A column's type, and three values.
type Type = (&'static str, [&'static str; 3]);

/// Each kind of column has a name in a case, and one or more types.
const KINDS: [(&str, &[Type]); 8] = [
    (
        "integers",
        &[
            ("TINYINT", ["-128", "127", "0"]),
            ("MEDIUMINT", ["-8388608", "-1", "8388607"]),
            ("INT(8) UNSIGNED ZEROFILL", ["4294967295", "7", "0"]),
            ("BIGINT", ["-9223372036854775808", "-1", "1"]),
            ("YEAR", ["0", "1901", "2155"]),
            ("BIGINT UNSIGNED", ["18446744073709551615", "1", "0"]),
            ("BIT(11)", ["b'10000000001'", "0", "b'111'"]),
        ],
    ),
    (
        "fractions",
        &[
            ("DECIMAL(30, 10)", ["-0.5", "12345678901234567890.0123456789", "0"]),
            ("DECIMAL(9) ZEROFILL", ["0", "12", "999999999"]),
            ("DECIMAL(3, 3)", ["0.001", "-0.999", "0"]),
            ("DOUBLE", ["1.7976931348623157e308", "-1.2345678901234567e-300", "0.1"]),
        ],
    ),
    ("float", &[("FLOAT", ["1234567", "0.1234567", "-16777215"])]),
    (
        "text",
        &[
            ("VARCHAR(300)", ["'O''Neil \\\\ 🦀'", "''", "'a\\r\\nb '"]),
            ("CHAR(100)", ["'é '", "''", "'💾'"]),
            ("CHAR(3) CHARSET latin1", ["'é'", "' a'", "''"]),
            ("CHAR(3) CHARSET utf16", ["'🦀'", "'a '", "''"]),
            ("MEDIUMTEXT", ["REPEAT('🦀', 20000)", "''", "'?'"]),
            ("ENUM('b', 'a')", ["'a'", "'b'", "'a'"]),
            (
                "SET('1', '2', '3', '4', '5', '6', '7', '8', 'x')",
                ["'1,x'", "''", "'x'"],
            ),
        ],
    ),
    (
        "binary",
        &[
            ("BINARY(4)", ["x'00ff'", "x'20'", "''"]),
            ("VARBINARY(9)", ["x'0d0a2700'", "''", "x'ff'"]),
            ("BLOB", ["x'00ff0a0d1a5c'", "''", "REPEAT(x'f0', 999)"]),
            (
                "GEOMETRY",
                ["POINT(1.5, -2)", "LINESTRING(POINT(0, 0), POINT(1, 1))", "POINT(0, 0)"],
            ),
        ],
    ),
    (
        "times",
        &[
            ("DATE", ["'0000-00-00'", "'9999-12-31'", "'0001-02-00'"]),
            (
                "DATETIME(3)",
                ["'2027-01-31 04:05:06.007'", "'0000-00-00'", "'1000-01-01'"],
            ),
            ("TIME", ["'-838:59:59'", "'00:00:01'", "'100:00:00'"]),
            ("TIME(6)", ["'-00:00:00.000001'", "'25:00:00.5'", "'00:00:00'"]),
        ],
    ),
    (
        "timestamps",
        &[
            (
                "TIMESTAMP(6) NULL",
                ["FROM_UNIXTIME(2147483647.999999)", "FROM_UNIXTIME(1.01)", "0"],
            ),
            ("TIMESTAMP NULL", ["FROM_UNIXTIME(1700000000)", "0", "FROM_UNIXTIME(1)"]),
        ],
    ),
    (
        "json",
        &[(
            "JSON",
            [
                r#"'{"bb": [1, -2.5, 1e30, 1e-7, 100.0], "c": null, "🦀": "\\"\\n\\u0001", "a": {"x": true}}'"#,
                // A dump turns these into strings, so only the rows after the mistake have them.
                "IF(id BETWEEN 200 AND 299, JSON_ARRAY(CAST('2027-01-31' AS DATE), NOW(), x'ff00', 1.50), '[1]')",
                "'\"\"'",
            ],
        )],
    ),
];

/// `untouched` never changes. `busy` and `log` are written to before and after the mistake, and `log` has no key.
const TABLES: [(&str, &str); 4] = [
    ("orders", "id INT PRIMARY KEY"),
    ("untouched", "id INT PRIMARY KEY"),
    ("busy", "id INT PRIMARY KEY"),
    ("log", "id INT"),
];

/// The kinds of column in a case, such as `text,float`. `exact` is all kinds that a dump can preserve.
#[derive(Clone, Copy)]
pub(super) struct Columns<'a>(pub &'a str);

impl Columns<'_> {
    pub(super) fn draw(rng: &mut Rng) -> String {
        let mut names = vec!["integers"];
        for (name, _) in &KINDS[1..] {
            let odds = if *name == "float" { 4 } else { 2 };
            if rng.between(0, odds) == 0 {
                names.push(name);
            }
        }
        names.join(",")
    }

    pub(super) fn has(self, kind: &str) -> bool {
        self.0
            .split(',')
            .any(|name| name == kind || (name == "exact" && kind != "float"))
    }

    fn types(self) -> impl Iterator<Item = &'static Type> {
        let kinds: Vec<_> = KINDS.iter().filter(|(name, _)| self.has(name)).collect();
        kinds.into_iter().flat_map(|(_, types)| *types)
    }

    /// Returns the statement that adds the row `id` to a table. Every fourth row has only NULLs.
    pub(super) fn insert(self, table: &str, id: usize) -> String {
        let values = self.types().map(|(_, values)| *values.get(id % 4).unwrap_or(&"NULL"));
        let values = Vec::from_iter(values).join(", ");
        format!("INSERT IGNORE INTO gen.{table} VALUES ({id}, 7, DEFAULT, {values})")
    }

    /// Creates the tables, each with four rows.
    pub(super) async fn create(self, primary: &Host) {
        let columns = self
            .types()
            .enumerate()
            .map(|(index, (kind, _))| format!("c{index} {kind}"));
        let columns = Vec::from_iter(columns).join(", ");

        let mut statements = vec![
            "SET sql_mode = ''".to_owned(),
            "CREATE SCHEMA gen CHARACTER SET utf8mb4".to_owned(),
        ];
        for (table, key) in TABLES {
            statements.push(format!(
                "CREATE TABLE gen.{table} ({key}, total INT, twice INT AS (total * 2), {columns}, KEY ((total + 1)))"
            ));
            statements.extend((100..104).map(|id| self.insert(table, id)));
        }
        statements.extend(
            [
                "CREATE TABLE gen.child (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES gen.busy (id) ON DELETE CASCADE)",
                "INSERT INTO gen.child VALUES (100), (101)",
            ]
            .map(str::to_owned),
        );

        // The fixture's values need more digits than a dump has.
        if !self.has("float") {
            statements.extend(support::past::TABLES.map(|table| format!("UPDATE legacy.{table} SET score = id")));
        }
        primary
            .execute(&Vec::from_iter(statements.iter().map(String::as_str)))
            .await;
    }

    /// Changes `busy` and `log` in each way that the log records, and runs statements that do nothing.
    pub(super) async fn write_later(self, primary: &Host) {
        let mut statements = vec!["SET sql_mode = ''".to_owned()];
        for table in ["busy", "log"] {
            statements.extend((200..204).map(|id| self.insert(table, id)));
            statements.push(format!("UPDATE gen.{table} SET total = total + 1"));
            statements.push(format!("DELETE FROM gen.{table} WHERE id IN (100, 201)"));
        }

        let others = "XA START 'kept'; UPDATE gen.busy SET total = 1; XA END 'kept'; XA PREPARE 'kept'; XA COMMIT 'kept'; \
             XA START 'undone'; DELETE FROM gen.log; XA END 'undone'; XA PREPARE 'undone'; XA ROLLBACK 'undone'; \
             XA START 'direct'; UPDATE gen.log SET total = 2; XA END 'direct'; XA COMMIT 'direct' ONE PHASE; \
             DROP TABLE IF EXISTS gen.never; DROP VIEW IF EXISTS gen.never; DROP TRIGGER IF EXISTS gen.never; \
             DROP PROCEDURE IF EXISTS gen.never; DROP EVENT IF EXISTS gen.never; DROP SCHEMA IF EXISTS never; \
             CREATE TABLE IF NOT EXISTS gen.busy (id INT); ANALYZE TABLE gen.busy; \
             ALTER USER gen0 IDENTIFIED BY 'later'; DROP TRIGGER gen.g0; ALTER EVENT gen.e0 COMMENT 'later'";
        statements.extend(others.split("; ").map(str::to_owned));
        primary
            .execute(&Vec::from_iter(statements.iter().map(String::as_str)))
            .await;
    }
}
