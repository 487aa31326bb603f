//! Classifies SQL statements as reads or writes before they are sent.

use super::lexer::{Lexer, Token};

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
    let mut tokens = Lexer::new(statement);
    let first = tokens.find(|(token, text)| *token != Token::Blank && *text != b"(");
    let Some((Token::Word, keyword)) = first else {
        return StatementClass::Hidden;
    };

    let is_keyword = |known: &str| keyword.eq_ignore_ascii_case(known.as_bytes());
    if let Some(write) = WRITES.iter().find(|known| is_keyword(known)) {
        return StatementClass::Write(write);
    }

    let starts_with_read = READS.iter().any(|known| is_keyword(known));
    if starts_with_read && !may_be_multiple(tokens.rest()) {
        StatementClass::Read
    } else {
        StatementClass::Hidden
    }
}

/// Whether `statement` is a single statement that changes rows. If read-only rejects it, it has had no effect.
pub(super) fn is_single_write(statement: &[u8]) -> bool {
    let changes_rows = matches!(
        classify(statement),
        StatementClass::Write("INSERT" | "UPDATE" | "DELETE" | "REPLACE")
    );
    changes_rows && !may_be_multiple(statement)
}

/// Whether `text` may hold several statements. An inner semicolon may separate statements or be part of a string. Only
/// the session's `sql_mode` could tell which.
fn may_be_multiple(text: &[u8]) -> bool {
    let without_terminator = text.trim_ascii_end().strip_suffix(b";").unwrap_or(text);
    without_terminator.contains(&b';')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_write_is_known_to_have_had_no_effect() {
        assert!(is_single_write(b"/* order */ insert into t values (1);"));
        for statement in [
            "INSERT INTO t VALUES (1); DELETE FROM t",
            "CALL p()",
            "COMMIT",
            "DROP TABLE a, b",
        ] {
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
