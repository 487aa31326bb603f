//! Generates a schema, and one change to it.

use fixtures::rng::Rng;

use super::columns::{TYPES, Type};

pub(super) struct Case {
    /// The shape of the table, and the kind of change.
    pub name: String,
    /// Statements that replicate.
    pub setup: Vec<String>,
    /// Statements that do not.
    pub change: Vec<String>,
    pub changes_accounts: bool,
}

/// Each shape's name, and its definitions after the columns. `{}` stands for the key columns.
const SHAPES: [(&str, &str); 10] = [
    ("primary-key", ", PRIMARY KEY ({}))"),
    ("primary-key", ", PRIMARY KEY ({}))"),
    ("integer-key", ", PRIMARY KEY (n))"),
    ("unique-key", ", UNIQUE KEY u ({}))"),
    ("nullable-key", ", spare INT, UNIQUE KEY u (spare, {}))"),
    (
        "prefix-key",
        ", spare VARCHAR(9) NOT NULL DEFAULT 'abc', PRIMARY KEY (spare(2), n))",
    ),
    ("no-key", ")"),
    (
        "invisible-key",
        ", id SERIAL INVISIBLE, twice INT AS (n * 2) STORED, more INT AS (n + 1))",
    ),
    (
        "partitioned",
        ", PRIMARY KEY (n DESC)) PARTITION BY HASH (n) PARTITIONS 3",
    ),
    ("myisam", ", PRIMARY KEY (n)) ENGINE=MyISAM"),
];

const OBJECTS: [&str; 11] = [
    "CREATE TABLE parent (id INT PRIMARY KEY)",
    "CREATE TABLE child (id INT PRIMARY KEY, p INT, s VARCHAR(9) DEFAULT 'a', KEY (p, s), \
     CONSTRAINT f FOREIGN KEY (p) REFERENCES parent (id), CONSTRAINT c CHECK (id > 0))",
    "CREATE VIEW v AS SELECT id FROM parent WHERE id > 1",
    "CREATE TRIGGER g BEFORE INSERT ON parent FOR EACH ROW SET @a = 'a'",
    "CREATE PROCEDURE p(a INT) SELECT 'a'",
    "CREATE FUNCTION p(a INT) RETURNS INT DETERMINISTIC RETURN 1",
    "CREATE EVENT e ON SCHEDULE EVERY 1 DAY STARTS '2037-01-01' DO SET @a = 'a'",
    "CREATE USER gen_user IDENTIFIED BY 'a'",
    "CREATE ROLE gen_role",
    "GRANT SELECT ON gen.* TO gen_user",
    "GRANT INSERT (s) ON gen.child TO gen_user",
];

/// Statements are separated by semicolons.
const DEFINITIONS: [&str; 28] = [
    "DROP TABLE t",
    "DROP SCHEMA gen",
    "CREATE SCHEMA gen_more",
    "ALTER SCHEMA gen COLLATE utf8mb4_bin",
    "CREATE TABLE more (id INT)",
    "RENAME TABLE t TO T",
    "ALTER TABLE t ADD COLUMN hidden INT INVISIBLE",
    "ALTER TABLE t ADD INDEX (n)",
    "ALTER TABLE t MODIFY n INT UNSIGNED NOT NULL",
    "ALTER TABLE t COMMENT 'a'",
    "ALTER TABLE child ALTER s SET DEFAULT 'A'",
    "ALTER TABLE child MODIFY s VARCHAR(9) COLLATE utf8mb4_bin DEFAULT 'a'",
    "ALTER TABLE child ALTER CHECK c NOT ENFORCED",
    "ALTER TABLE child DROP FOREIGN KEY f",
    "ALTER TABLE child DROP FOREIGN KEY f; ALTER TABLE child ADD CONSTRAINT f FOREIGN KEY (p) REFERENCES parent (id) \
     ON DELETE CASCADE",
    "ALTER TABLE child ROW_FORMAT=COMPACT",
    "ALTER VIEW v AS SELECT id FROM parent WHERE id > 2",
    "ALTER SQL SECURITY INVOKER VIEW v AS SELECT id FROM parent WHERE id > 1",
    "ALTER ALGORITHM=TEMPTABLE VIEW v AS SELECT id FROM parent WHERE id > 1",
    "ALTER VIEW v (other) AS SELECT id FROM parent WHERE id > 1",
    "DROP TRIGGER g",
    "DROP TRIGGER g; CREATE TRIGGER g BEFORE INSERT ON parent FOR EACH ROW SET @a = 'A'",
    "DROP PROCEDURE p; CREATE PROCEDURE p(a INT) SELECT 'A'",
    "DROP PROCEDURE p; CREATE PROCEDURE p(a BIGINT) SELECT 'a'",
    "DROP FUNCTION p",
    "ALTER EVENT e DO SET @a = 'A'",
    "ALTER EVENT e ON SCHEDULE EVERY 2 DAY STARTS '2037-01-01'",
    // The table that sysbench and the DDL work on.
    "INSERT INTO app.sbtest1 (id, k, c, pad) VALUES (-1, 1, '', '')",
];

const ACCOUNTS: [&str; 10] = [
    "CREATE USER gen_more; GRANT REPLICATION SLAVE ON *.* TO gen_more; GRANT SELECT ON gen.* TO gen_more",
    "DROP USER gen_user",
    "CREATE USER gen_more",
    "ALTER USER gen_user IDENTIFIED BY 'b'",
    "ALTER USER gen_user ACCOUNT LOCK",
    "GRANT gen_role TO gen_user",
    "GRANT BACKUP_ADMIN ON *.* TO gen_user",
    "GRANT PROCESS ON *.* TO gen_role",
    "REVOKE SELECT ON gen.* FROM gen_user",
    "GRANT INSERT (p) ON gen.child TO gen_user",
];

fn pick<'a, T>(rng: &mut Rng, all: &'a [T]) -> &'a T {
    &all[rng.between(0, all.len() as u64) as usize]
}

/// Returns case `number`. The types and the other changes come in turn, so that a few hundred cases have them all.
pub(super) fn generate(seed: u64, number: usize, has_vectors: bool) -> Case {
    let rng = &mut Rng::new(seed * 1_000_000 + number as u64);
    let (shape, definitions) = *pick(rng, &SHAPES);
    let fits =
        |it: &&Type| (has_vectors || !it.sql.starts_with("VECTOR")) && (shape, it.sql) != ("partitioned", "GEOMETRY");
    let types: Vec<&Type> = TYPES.iter().filter(fits).collect();
    let keyable: Vec<&Type> = TYPES.iter().filter(|it| it.is_keyable).collect();
    // The column that is changed, then those of the key, then others.
    let (mut columns, key_columns) = (
        vec![types[(number - number / 5) % types.len()]],
        rng.between(1, 4) as usize,
    );
    columns.extend((0..key_columns).map(|_| *pick(rng, &keyable)));
    columns.extend((0..rng.between(0, 4)).map(|_| *pick(rng, &types)));
    let is_nullable: Vec<bool> = (0..columns.len())
        .map(|it| !(1..=key_columns).contains(&it) && rng.percent(50))
        .collect();
    let mut key: Vec<String> = (1..=key_columns)
        .map(|it| format!("c{it}{}", pick(rng, &["", "", " DESC"])))
        .collect();
    // With this last part, most rows can have edge values in the others, so that ranges end at them.
    let edge_share = if rng.percent(50) {
        key.push("n".to_owned());
        90
    } else {
        2
    };
    let column = |(it, kind): (usize, &&Type)| {
        format!(
            "c{it} {} {}",
            kind.sql,
            if is_nullable[it] { "NULL" } else { "NOT NULL" }
        )
    };
    let list: Vec<String> = columns.iter().enumerate().map(column).collect();
    let create = format!(
        "CREATE TABLE t (n INT NOT NULL, {}{}",
        list.join(", "),
        definitions.replace("{}", &key.join(", "))
    );
    let names = (0..columns.len())
        .map(|it| format!("c{it}"))
        .collect::<Vec<_>>()
        .join(", ");
    let count = *pick(rng, &[2, 30, 1200, 2600]);
    let mut value = |n: u64, (it, kind): (usize, &&Type)| match () {
        () if is_nullable[it] && rng.percent(10) => "NULL".to_owned(),
        () if rng.between(0, 1000) < if kind.is_keyable { edge_share * 10 } else { 3 } => {
            pick(rng, kind.edges).to_string()
        }
        () => kind.ordinary.replace('#', &(n * 7919 % 9973).to_string()),
    };
    let row = |n| {
        format!(
            "({n}, {})",
            columns
                .iter()
                .enumerate()
                .map(|it| value(n, it))
                .collect::<Vec<_>>()
                .join(", ")
        )
    };
    let rows = (1..=count).map(row).collect::<Vec<_>>().join(", ");
    let mut setup = vec![create, format!("INSERT IGNORE INTO t (n, {names}) VALUES {rows}")];
    // Duplicate keys leave gaps in `n`. The first row is always there.
    let one = format!("WHERE n <= {} ORDER BY n DESC LIMIT 1", rng.between(1, count + 1));
    let (edges, edge) = (columns[0].edges, rng.between(0, 1000) as usize);
    let [before, after] = [0, 1].map(|step| edges[(edge + step) % edges.len()]);
    let set = |value: &str| format!("UPDATE IGNORE t SET c0 = {value} {one}");
    let others: Vec<&str> = DEFINITIONS.iter().chain(&ACCOUNTS).copied().collect();
    let other = others[number / 5 % others.len()];
    let is_other = number % 5 == 4;
    let (kind, change) = match rng.between(0, 12) {
        _ if is_other => {
            setup.extend(OBJECTS.map(str::to_owned));
            (other, other.to_owned())
        }
        0 => ("delete", format!("DELETE FROM t {one}")),
        1 => (
            "duplicate",
            format!(
                "INSERT IGNORE INTO t (n, {names}) SELECT n, {names} FROM t {one}; {}",
                set(after)
            ),
        ),
        2 => (
            "key",
            format!("UPDATE IGNORE t SET c1 = {} {one}", pick(rng, columns[1].edges)),
        ),
        3 => {
            let alternate = |first, second| {
                format!("UPDATE IGNORE t SET c0 = {first} WHERE n = 1; UPDATE IGNORE t SET c0 = {second} WHERE n = 2")
            };
            setup.extend(alternate(before, after).split("; ").map(str::to_owned));
            ("swap", alternate(after, before))
        }
        4 | 5 if is_nullable[0] => {
            setup.push(set(edges[0]));
            ("null", set("NULL"))
        }
        _ => {
            setup.push(set(before));
            ("value", set(after))
        }
    };
    Case {
        name: format!("{shape}, {count} rows, {}: {kind}", columns[0].sql),
        setup,
        change: change.split("; ").map(str::to_owned).collect(),
        changes_accounts: is_other && ACCOUNTS.contains(&other),
    }
}
