//! Reads which objects a logged statement creates or drops.

use mysql_ha_client::lexer::{Lexer, Token};

use crate::binlog::statement::has_ddl_xid;
use crate::mysql::restore::logs::Statement;
use crate::mysql::restore::objects::Object;

/// The keywords of objects in a schema.
pub(super) const KINDS: [&str; 6] = ["TABLE", "VIEW", "PROCEDURE", "FUNCTION", "TRIGGER", "EVENT"];
/// These also end the options that follow `CREATE`.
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

fn parse(text: &str, schema: &str, has_changed_something: bool) -> Option<Vec<Effect>> {
    let mut tokens = Tokens {
        rest: split(text).into_iter().peekable(),
        schema,
    };
    let operation = tokens.keyword(&["CREATE", "DROP", "RENAME", "ALTER"])?;
    let kind = tokens.skip_to(&[KINDS.as_slice(), &OTHER_KINDS].concat())?;

    // MySQL logs these even if they do nothing.
    if tokens.keyword(&["IF"]).is_some() {
        tokens.skip_to(&["EXISTS"])?;
        if !has_changed_something || kind == "USER" {
            return None;
        }
    }

    let mut effects = Vec::new();
    loop {
        let object = tokens.object(kind)?;
        match (operation, kind) {
            ("CREATE", _) => return Some(vec![Effect::Creates(object)]),
            ("DROP", _) => effects.push(Effect::Drops(object)),
            ("ALTER", "TABLE" | "EVENT") => {
                return Some(vec![Effect::Drops(object), Effect::Creates(tokens.new_name(kind)?)]);
            }
            ("RENAME", "TABLE" | "TABLES") => {
                tokens.keyword(&["TO"])?;
                let new = tokens.object(kind)?;
                for kind in ["TABLE", "VIEW"] {
                    effects.push(Effect::Drops(Object {
                        kind: kind.to_owned(),
                        ..object.clone()
                    }));
                    effects.push(Effect::Creates(Object {
                        kind: kind.to_owned(),
                        ..new.clone()
                    }));
                }
            }
            _ => return None,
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
        let is_word = token == Token::Word || (token == Token::Symbol && (bytes == b"$" || !bytes.is_ascii()));
        match (token, tokens.last_mut()) {
            (Token::Blank | Token::ExecutableStart | Token::ExecutableEnd, _) => {}
            (_, Some(word)) if is_word && is_in_word => word.extend(bytes),
            _ => tokens.push(bytes.to_vec()),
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

    fn skip_to(&mut self, keywords: &[&'static str]) -> Option<&'static str> {
        loop {
            if let Some(found) = self.keyword(keywords) {
                return Some(found);
            }
            self.rest.next()?;
        }
    }

    fn identifier(&mut self) -> Option<String> {
        let token = self.rest.next()?;
        for quote in ["`", "\"", "'"] {
            if let Some(name) = token.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)) {
                return Some(name.replace(&quote.repeat(2), quote));
            }
        }
        Some(token)
    }

    /// Reads `name` or `schema.name`.
    fn object(&mut self, kind: &str) -> Option<Object> {
        let mut object = Object {
            kind: kind.to_owned(),
            schema: self.schema.to_owned(),
            name: self.identifier()?,
        };
        if self.keyword(&["."]).is_some() {
            object.schema = std::mem::replace(&mut object.name, self.identifier()?);
        }
        Some(object)
    }

    /// Reads the target of a `RENAME` clause.
    fn new_name(&mut self, kind: &str) -> Option<Object> {
        loop {
            self.skip_to(&["RENAME"])?;
            if self.keyword(&["COLUMN", "INDEX", "KEY"]).is_none() {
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
