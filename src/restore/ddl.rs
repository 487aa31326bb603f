//! Reads which objects a logged statement creates or drops.

use mysql_ha_client::lexer::{Lexer, Token};

use crate::binlog::statement::has_ddl_xid;
use crate::mysql::restore::logs::Statement;
use crate::mysql::restore::objects::Object;

/// The keywords of objects in a schema.
pub(super) const KINDS: [&str; 6] = ["TABLE", "VIEW", "PROCEDURE", "FUNCTION", "TRIGGER", "EVENT"];
/// The other keywords that end the options after `CREATE`, such as `DEFINER`.
const OTHER_KINDS: [&str; 8] = [
    "TABLESPACE",
    "USER",
    "ROLE",
    "INDEX",
    "DATABASE",
    "SCHEMA",
    "TEMPORARY",
    "TABLES",
];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Creates(Object),
    Drops(Object),
}

/// Returns the effects of a statement, in order. A rename drops one object and creates another.
pub(super) fn effects(statement: &Statement) -> Vec<Effect> {
    // `CREATE TABLE … SELECT` is logged only if it creates the table.
    let has_changed_something = has_ddl_xid(statement.body) || statement.text.ends_with("START TRANSACTION");
    parse(&statement.text, &statement.schema, has_changed_something).unwrap_or_default()
}

/// Returns the effects of the SQL `text`, or `None` if it has none or is not understood. `schema` is the default
/// schema, and `has_changed_something` says whether the log shows that the statement was not a no-op.
fn parse(text: &str, schema: &str, has_changed_something: bool) -> Option<Vec<Effect>> {
    let mut tokens = Tokens {
        rest: split(text).into_iter().peekable(),
        schema,
    };
    let operation = tokens.keyword(&["CREATE", "DROP", "RENAME", "ALTER"])?;
    let kind = tokens.skip_to(&[KINDS.as_slice(), &OTHER_KINDS].concat())?;

    // MySQL logs a statement with `IF [NOT] EXISTS` even if it does nothing.
    if tokens.keyword(&["IF"]).is_some() {
        tokens.skip_to(&["EXISTS"])?;
        if !has_changed_something || kind == "USER" {
            return None;
        }
    }

    match (operation, kind) {
        ("CREATE", _) => Some(vec![Effect::Creates(tokens.object(kind)?)]),
        ("DROP", _) => parse_drops(&mut tokens, kind),
        ("ALTER", "TABLE" | "EVENT") => {
            let old = tokens.object(kind)?;
            let new = tokens.new_name(kind)?;
            Some(vec![Effect::Drops(old), Effect::Creates(new)])
        }
        ("RENAME", "TABLE" | "TABLES") => parse_renames(&mut tokens),
        _ => None,
    }
}

/// Parses the list `a, b, …` of a `DROP` statement. Returns `None` if it is malformed.
fn parse_drops(tokens: &mut Tokens<'_>, kind: &str) -> Option<Vec<Effect>> {
    let mut effects = Vec::new();
    loop {
        effects.push(Effect::Drops(tokens.object(kind)?));
        if tokens.keyword(&[","]).is_none() {
            return Some(effects);
        }
    }
}

/// Parses the list `a TO b, …` of a `RENAME TABLE` statement. Returns `None` if it is malformed.
fn parse_renames(tokens: &mut Tokens<'_>) -> Option<Vec<Effect>> {
    let mut effects = Vec::new();
    loop {
        let old = tokens.object("TABLE")?;
        tokens.keyword(&["TO"])?;
        let new = tokens.object("TABLE")?;

        // The statement does not say whether it renames a table or a view.
        for kind in ["TABLE", "VIEW"] {
            effects.push(Effect::Drops(Object {
                kind: kind.to_owned(),
                ..old.clone()
            }));
            effects.push(Effect::Creates(Object {
                kind: kind.to_owned(),
                ..new.clone()
            }));
        }

        if tokens.keyword(&[","]).is_none() {
            return Some(effects);
        }
    }
}

/// Returns the tokens, without comments. A quoted one keeps its quotes.
fn split(text: &str) -> Vec<String> {
    let mut tokens: Vec<Vec<u8>> = Vec::new();
    let mut is_in_word = false;
    for (token, bytes) in Lexer::new(text.as_bytes()) {
        // The lexer reports `$` and non-ASCII bytes as symbols, but they can be part of an unquoted name.
        let is_name_symbol = token == Token::Symbol && (bytes == b"$" || !bytes.is_ascii());
        let is_word = token == Token::Word || is_name_symbol;
        let is_skipped = matches!(token, Token::Blank | Token::ExecutableStart | Token::ExecutableEnd);

        let continues_word = is_word && is_in_word;
        if continues_word && let Some(word) = tokens.last_mut() {
            word.extend(bytes);
        } else if !is_skipped {
            tokens.push(bytes.to_vec());
        }
        is_in_word = is_word;
    }

    tokens
        .iter()
        .map(|token| String::from_utf8_lossy(token).into_owned())
        .collect()
}

struct Tokens<'a> {
    rest: std::iter::Peekable<std::vec::IntoIter<String>>,
    /// The default schema.
    schema: &'a str,
}

impl Tokens<'_> {
    /// Takes the next token if it is one of `keywords`.
    fn keyword(&mut self, keywords: &[&'static str]) -> Option<&'static str> {
        let next = self.rest.peek()?;
        let found = keywords.iter().find(|keyword| next.eq_ignore_ascii_case(keyword))?;
        self.rest.next();
        Some(found)
    }

    /// Takes the tokens up to and including the first of `keywords`, and returns that. `None` if there is none.
    fn skip_to(&mut self, keywords: &[&'static str]) -> Option<&'static str> {
        loop {
            if let Some(found) = self.keyword(keywords) {
                return Some(found);
            }
            self.rest.next()?;
        }
    }

    /// Takes the next token, and returns it without quotes. `None` at the end of the statement.
    fn identifier(&mut self) -> Option<String> {
        let token = self.rest.next()?;
        for quote in ["`", "\"", "'"] {
            if let Some(name) = token.strip_circumfix(quote, quote) {
                return Some(name.replace(&quote.repeat(2), quote));
            }
        }
        Some(token)
    }

    /// Reads `name` or `schema.name`.
    fn object(&mut self, kind: &str) -> Option<Object> {
        let mut schema = self.schema.to_owned();
        let mut name = self.identifier()?;

        let is_qualified = self.keyword(&["."]).is_some();
        if is_qualified {
            schema = name;
            name = self.identifier()?;
        }

        Some(Object {
            kind: kind.to_owned(),
            schema,
            name,
        })
    }

    /// Finds the `RENAME` clause that renames the object itself, and returns the new name. `None` if there is none.
    fn new_name(&mut self, kind: &str) -> Option<Object> {
        loop {
            self.skip_to(&["RENAME"])?;
            let renames_a_part = self.keyword(&["COLUMN", "INDEX", "KEY"]).is_some();
            if !renames_a_part {
                self.keyword(&["TO", "AS"]);
                return self.object(kind);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(text: &str, has_changed_something: bool) -> String {
        let effects = parse(text, "app", has_changed_something).unwrap_or_default();
        let words = effects.iter().map(|effect| match effect {
            Effect::Creates(object) => format!("+{object}"),
            Effect::Drops(object) => format!("-{object}"),
        });
        Vec::from_iter(words).join(", ")
    }

    #[test]
    fn only_the_subject_of_a_statement_counts() {
        for (text, expected) in [
            (
                "/* 7 */ create table größe (id int references audit (id))",
                "+table app.größe",
            ),
            (
                "CREATE TABLE IF NOT EXISTS other . `a``b` LIKE audit",
                "+table other.a`b",
            ),
            ("CREATE INDEX event ON audit (id)", "+index app.event"),
            (
                "CREATE DEFINER=`user`@`%` PROCEDURE `p`() CREATE TABLE audit (id INT)",
                "+procedure app.p",
            ),
            (
                "DROP TABLE `a`,`other`.`b` /* generated by server */",
                "-table app.a, -table other.b",
            ),
            (
                "ALTER TABLE a RENAME COLUMN x TO audit, RENAME TO b",
                "-table app.a, +table app.b",
            ),
            ("ALTER TABLE a RENAME KEY x TO audit", ""),
            (
                "RENAME TABLE a TO b",
                "-table app.a, +table app.b, -view app.a, +view app.b",
            ),
        ] {
            assert_eq!(describe(text, true), expected, "{text}");
        }
        assert_eq!(describe("CREATE TABLE IF NOT EXISTS audit (id INT)", false), "");
    }
}
