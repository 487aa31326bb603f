//! Every column type, with values that are easy to confuse.

pub(super) struct Type {
    pub sql: &'static str,
    /// Whether it can be a part of an index without a prefix length.
    pub is_keyable: bool,
    /// An ordinary value. `#` stands for a number below 10,000.
    pub ordinary: &'static str,
    /// Neighbours differ as little as `mysqldump` can show, or are equal in the collation.
    pub edges: &'static [&'static str],
}

const fn key(sql: &'static str, ordinary: &'static str, edges: &'static [&'static str]) -> Type {
    Type {
        sql,
        is_keyable: true,
        ordinary,
        edges,
    }
}

const fn large(sql: &'static str, ordinary: &'static str, edges: &'static [&'static str]) -> Type {
    Type {
        sql,
        is_keyable: false,
        ordinary,
        edges,
    }
}

/// "plumless" and "buckeroo" have the same CRC32.
const TEXT: &[&str] = &[
    "''",
    "' '",
    "'a'",
    "'a '",
    "'A'",
    "'ä'",
    "'a\\t'",
    "'a\\0'",
    "'plumless'",
    "'buckeroo'",
    "'NULL'",
    "'it''s'",
    "'a\\\\'",
    "'ß'",
    "'ss'",
    "'a,b'",
    "'😀'",
    "'😁'",
    "REPEAT('😀', 12)",
    "CONCAT(REPEAT('😀', 11), '😁')",
    "REPEAT('ä', 40)",
    "CONCAT(REPEAT('ä', 39), 'Ä')",
];
const BYTES: &[&str] = &[
    "''", "x'00'", "x'0000'", "x'20'", "x'ff'", "x'fe'", "x'c328'", "x'c329'", "x'27'", "x'5c'",
];
const LONG: &[&str] = &[
    "''",
    "' '",
    "CONCAT(REPEAT('x', 60000), 'a')",
    "CONCAT(REPEAT('x', 60000), 'A')",
    "REPEAT('x', 60000)",
];
const HUGE: &[&str] = &[
    "''",
    "CONCAT(REPEAT('x', 300000), 'a')",
    "CONCAT(REPEAT('x', 300000), 'b')",
    "x'00'",
];
const WORD: &str = "CONCAT(ELT(# % 4 + 1, 'é', 'E', 'z', '_'), #)";
const HASH: &str = "UNHEX(LEFT(SHA2(#, 256), 12))";

pub(super) const TYPES: &[Type] = &[
    key("TINYINT", "# % 256 - 128", &["-128", "-127", "0", "1", "127"]),
    key("SMALLINT UNSIGNED", "#", &["0", "1", "65534", "65535"]),
    key("MEDIUMINT", "-#", &["-8388608", "-1", "0", "8388607"]),
    key("INT(8) ZEROFILL", "# * 7", &["0", "1", "10", "4294967295"]),
    key(
        "BIGINT",
        "9007199254740000 + #",
        &["-9223372036854775808", "-9223372036854775807", "9223372036854775807"],
    ),
    key(
        "BIGINT UNSIGNED",
        "18446744073709500000 + #",
        &["0", "18446744073709551614", "18446744073709551615"],
    ),
    key(
        "DECIMAL(65,30)",
        "# / 7",
        &[
            "0",
            "1.000000000000000000000000000001",
            "1",
            "-1",
            "-0.000000000000000000000000000001",
        ],
    ),
    key("DECIMAL(6,2)", "# / 100", &["0", "0.01", "-0.01", "9999.99"]),
    key("FLOAT", "# / 7", &["0", "1.00001", "1.00002", "3.4e38", "-1.2e-38"]),
    key("FLOAT(9,3)", "# / 7", &["0", "0.001", "0.002", "-0.001"]),
    key(
        "DOUBLE",
        "# / 7e0",
        &[
            "0.1e0",
            "0.10000000000000002e0",
            "1e308",
            "1.0000000000001e308",
            "-1.2345678901234568e-300",
            "-1.234567890123457e-300",
            "5e-324",
            "0",
        ],
    ),
    key("BIT(1)", "# % 2", &["0", "1"]),
    key(
        "BIT(64)",
        "~#",
        &["0", "1", "48", "18446744073709551614", "18446744073709551615"],
    ),
    key(
        "DATE",
        "'2020-01-01' + INTERVAL # DAY",
        &[
            "'0000-00-00'",
            "'2020-00-00'",
            "'2020-02-31'",
            "'2020-03-02'",
            "'9999-12-31'",
        ],
    ),
    key(
        "TIME(6)",
        "SEC_TO_TIME(# * 7.000001 - 9000)",
        &["'-838:59:59'", "'-00:00:00.000001'", "'00:00:00'", "'00:00:00.000001'"],
    ),
    key(
        "DATETIME(6)",
        "'2020-01-01' + INTERVAL # MICROSECOND",
        &[
            "'0000-00-00 00:00:00'",
            "'2020-02-30 01:00:00'",
            "'2020-02-30 01:00:00.000001'",
            "'9999-12-31 23:59:59.999999'",
        ],
    ),
    key(
        "TIMESTAMP(3)",
        "FROM_UNIXTIME(1603580000 + #)",
        &[
            "'0000-00-00 00:00:00'",
            "FROM_UNIXTIME(1)",
            "FROM_UNIXTIME(1.001)",
            "FROM_UNIXTIME(2147483647)",
        ],
    ),
    key("YEAR", "1901 + # % 255", &["0", "2000", "1901", "2155"]),
    key("CHAR(12)", WORD, TEXT),
    key("VARCHAR(40)", WORD, TEXT),
    key("VARCHAR(40) COLLATE utf8mb4_general_ci", WORD, TEXT),
    key("VARCHAR(40) COLLATE utf8mb4_bin", WORD, TEXT),
    key("VARCHAR(40) CHARACTER SET utf8mb3", WORD, TEXT),
    key("VARCHAR(40) CHARACTER SET latin1", WORD, TEXT),
    key("CHAR(12) COLLATE latin1_german2_ci", WORD, TEXT),
    key("VARCHAR(40) CHARACTER SET utf16", WORD, TEXT),
    key(
        "VARCHAR(40) CHARACTER SET sjis",
        "CONCAT('表', #)",
        &["'表'", "'ソ'", "'a'", "'A'", "''"],
    ),
    // Each pair converts to one Unicode character, or to none.
    key("VARCHAR(40) CHARACTER SET cp932", "#", &["x'8790'", "x'81e0'"]),
    key("VARCHAR(40) CHARACTER SET cp1251", "#", &["x'98'", "'?'", "'ж'"]),
    key("VARCHAR(40) COLLATE utf8mb4_0900_bin", WORD, TEXT),
    key("BINARY(8)", HASH, BYTES),
    key("VARBINARY(20)", HASH, BYTES),
    key("ENUM('z', 'b', 'a', '1')", "# % 4 + 1", &["0", "2", "1", "4", "3"]),
    key("SET('z', 'b', 'a')", "# % 8", &["''", "'z'", "'z,a'", "'z,b,a'"]),
    large("TINYTEXT", WORD, TEXT),
    large("TEXT", WORD, LONG),
    large("MEDIUMTEXT CHARACTER SET latin1", WORD, TEXT),
    large("LONGTEXT", WORD, HUGE),
    large("TINYBLOB", HASH, BYTES),
    large("BLOB", HASH, LONG),
    large("LONGBLOB", HASH, HUGE),
    large(
        "JSON",
        "JSON_OBJECT('n', #)",
        &[
            "'null'",
            "'\"null\"'",
            "'1'",
            "'1.0'",
            "'\"a\"'",
            "'\"A\"'",
            "'[1, 2]'",
            "'[2, 1]'",
            "'{\"a\": {}}'",
            "'{\"a\": []}'",
        ],
    ),
    large(
        "GEOMETRY",
        "POINT(#, 1)",
        &[
            "POINT(0, 0)",
            "ST_SRID(POINT(0, 0), 4326)",
            "POINT(0.1, 0)",
            "POINT(0.10000000000000002e0, 0)",
        ],
    ),
    // Only from 9.0 on. It must be the last.
    large(
        "VECTOR(2)",
        "TO_VECTOR('[#, 1]')",
        &["TO_VECTOR('[1, 1]')", "TO_VECTOR('[1, 1.0000001]')", "TO_VECTOR('[1]')"],
    ),
];
