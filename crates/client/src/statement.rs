//! Classifies SQL statements as reads or writes before they are sent.

/// A statement's class, judging by its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StatementClass {
    /// A single statement that starts with a read keyword.
    Read,
    /// A write, with its first keyword.
    Write(&'static str),
    /// Unknown, so the server must decide.
    Hidden,
}

const READS: &[&str] = &[
    "SELECT",
    "SHOW",
    "DESCRIBE",
    "DESC",
    "EXPLAIN",
    "TABLE",
    "VALUES",
    "USE",
    "SET",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT",
    "RELEASE",
    "UNLOCK",
    "HELP",
];
const WRITES: &[&str] = &[
    "INSERT", "UPDATE", "DELETE", "REPLACE", "CREATE", "ALTER", "DROP", "TRUNCATE", "RENAME", "GRANT", "REVOKE",
    "LOAD", "IMPORT",
];

/// Classifies `statement` by its first keyword.
pub(super) fn classify(statement: &[u8]) -> StatementClass {
    let text = skip_comments(statement);
    let end = text.iter().position(|byte| !byte.is_ascii_alphabetic()).unwrap_or(text.len());
    let keyword = std::str::from_utf8(&text[..end]).unwrap_or_default();
    let among = |keywords: &[&'static str]| keywords.iter().copied().find(|known| keyword.eq_ignore_ascii_case(known));
    match among(WRITES) {
        Some(keyword) => StatementClass::Write(keyword),
        None if among(READS).is_some() && !may_be_multiple(text) => StatementClass::Read,
        None => StatementClass::Hidden,
    }
}

/// Whether `statement` is a single statement that changes rows. If read-only rejects it, it has had no effect.
pub(super) fn is_single_write(statement: &[u8]) -> bool {
    let changes_rows = matches!(classify(statement), StatementClass::Write("INSERT" | "UPDATE" | "DELETE" | "REPLACE"));
    changes_rows && !may_be_multiple(statement)
}

/// An inner semicolon may separate statements or be part of a string.
fn may_be_multiple(text: &[u8]) -> bool {
    text.trim_ascii_end().strip_suffix(b";").unwrap_or(text).contains(&b';')
}

/// Skips leading whitespace, parentheses and comments. `/*!` and `/*+` do not count as comments.
fn skip_comments(mut text: &[u8]) -> &[u8] {
    loop {
        text = text.trim_ascii_start();
        let end = match text {
            [b'(', ..] => Some(1),
            [b'/', b'*', next, ..] if !b"!+".contains(next) => end_of(text, b"*/"),
            [b'#', ..] | [b'-', b'-', ..] => end_of(text, b"\n"),
            _ => None,
        };
        match end {
            Some(end) => text = &text[end..],
            None => return text,
        }
    }
}

fn end_of(text: &[u8], marker: &[u8]) -> Option<usize> {
    text.windows(marker.len()).position(|part| part == marker).map(|at| at + marker.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_write_is_known_to_have_had_no_effect() {
        assert!(is_single_write(b"/* order */ insert into t values (1);"));
        for statement in ["INSERT INTO t VALUES (1); DELETE FROM t", "CALL p()", "COMMIT", "DROP TABLE a, b"] {
            assert!(!is_single_write(statement.as_bytes()), "{statement}");
        }
    }

    #[test]
    fn classifies_statements_by_their_text() {
        for (statement, expected) in [
            ("SELECT 1", StatementClass::Read),
            ("  (select 1) union (select 2);", StatementClass::Read),
            ("/* INSERT */ -- DELETE\n # DROP\nSHOW TABLES", StatementClass::Read),
            ("insert into t values (1)", StatementClass::Write("INSERT")),
            ("/**/UPDATE t SET a = ';'", StatementClass::Write("UPDATE")),
            ("TRUNCATE t", StatementClass::Write("TRUNCATE")),
            ("SELECT 1; DELETE FROM t", StatementClass::Hidden),
            ("WITH c AS (SELECT 1) DELETE FROM t", StatementClass::Hidden),
            ("CALL p()", StatementClass::Hidden),
            ("BEGIN", StatementClass::Hidden),
            ("/*!80000 INSERT INTO t VALUES (1) */", StatementClass::Hidden),
            ("/* never closed", StatementClass::Hidden),
            ("INSERTED", StatementClass::Hidden),
            ("", StatementClass::Hidden),
        ] {
            assert_eq!(classify(statement.as_bytes()), expected, "{statement}");
        }
    }
}
