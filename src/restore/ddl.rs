//! Reads which objects a logged statement creates, changes or drops.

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

/// The words between the verb of a statement that writes rows, and its table.
const ROW_OPTIONS: [&str; 8] = [
    "LOW_PRIORITY",
    "HIGH_PRIORITY",
    "DELAYED",
    "QUICK",
    "IGNORE",
    "INTO",
    "FROM",
    "TABLE",
];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Creates(Object),
    /// Changes the definition, or rows that the log does not have.
    Changes(Object),
    Drops(Object),
    /// The log does not show whether the object existed.
    MayDrop(Object),
}

impl Effect {
    pub(super) fn object(&self) -> &Object {
        let (Self::Creates(object) | Self::Changes(object) | Self::Drops(object) | Self::MayDrop(object)) = self;
        object
    }
}

/// Returns the words of a statement about accounts, unquoted and in lower case. Empty for any other statement.
pub(super) fn account_words(text: &str) -> Vec<String> {
    let mut tokens = Tokens {
        rest: split(text).into_iter().peekable(),
        schema: "",
    };

    let is_about_accounts = match tokens.keyword(&["GRANT", "REVOKE", "CREATE", "DROP", "RENAME", "ALTER", "SET"]) {
        Some("GRANT" | "REVOKE") => true,
        Some(_) => tokens.keyword(&["USER", "ROLE", "PASSWORD", "DEFAULT"]).is_some(),
        None => false,
    };
    if !is_about_accounts {
        return Vec::new();
    }

    // An account often has the name of its schema, which a grant names after `ON`.
    let mut words = Vec::new();
    loop {
        if tokens.keyword(&["ON"]).is_some() {
            tokens.skip_to(&["TO", "FROM"]);
        }
        let Some(word) = tokens.identifier() else { return words };
        words.push(word.to_lowercase());
    }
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
    if tokens
        .keyword(&["TRUNCATE", "INSERT", "REPLACE", "UPDATE", "DELETE"])
        .is_some()
    {
        while tokens.keyword(&ROW_OPTIONS).is_some() {}
        return Some(vec![Effect::Changes(tokens.object("TABLE")?)]);
    }

    let operation = tokens.keyword(&["CREATE", "DROP", "RENAME", "ALTER"])?;
    let kind = match tokens.skip_to(&[KINDS.as_slice(), &OTHER_KINDS].concat())? {
        "DATABASE" => "SCHEMA",
        "TABLES" => "TABLE",
        kind => kind,
    };

    // MySQL logs a statement with `IF [NOT] EXISTS` even if it does nothing.
    let is_conditional = tokens.keyword(&["IF"]).is_some();
    if is_conditional {
        tokens.skip_to(&["EXISTS"])?;
    }
    let is_certain = !is_conditional || (has_changed_something && kind != "USER");

    match (operation, kind) {
        (_, "INDEX") => {
            tokens.skip_to(&["ON"])?;
            Some(vec![Effect::Changes(tokens.object("TABLE")?)])
        }
        ("CREATE", _) if is_certain => Some(vec![Effect::Creates(tokens.object(kind)?)]),
        ("CREATE", "TABLE") => {
            // Only InnoDB's DDL shows in the log whether it has done something.
            let table = tokens.object(kind)?;
            tokens.skip_to(&["ENGINE"])?;
            tokens.keyword(&["="]);
            let is_innodb = tokens.identifier()?.eq_ignore_ascii_case("InnoDB");
            (!is_innodb).then(|| vec![Effect::Creates(table)])
        }
        ("DROP", _) => {
            let objects = parse_list(&mut tokens, kind)?;
            let all_existed = is_certain && (!is_conditional || objects.len() == 1);
            let effect = if all_existed { Effect::Drops } else { Effect::MayDrop };
            Some(objects.into_iter().map(effect).collect())
        }
        ("ALTER", _) => parse_alter(&mut tokens, kind),
        ("RENAME", "TABLE") => parse_renames(&mut tokens),
        _ => None,
    }
}

/// Parses the list `a, b, …` of a `DROP` statement. Returns `None` if it is malformed.
fn parse_list(tokens: &mut Tokens<'_>, kind: &str) -> Option<Vec<Object>> {
    let mut objects = Vec::new();
    loop {
        objects.push(tokens.object(kind)?);
        if tokens.keyword(&[","]).is_none() {
            return Some(objects);
        }
    }
}

/// Parses an `ALTER` statement from the object's name on.
fn parse_alter(tokens: &mut Tokens<'_>, kind: &str) -> Option<Vec<Effect>> {
    const SCHEMA_OPTIONS: [&str; 6] = ["DEFAULT", "CHARACTER", "CHARSET", "COLLATE", "ENCRYPTION", "READ"];

    if kind == "SCHEMA" && tokens.keyword(&SCHEMA_OPTIONS).is_some() {
        return Some(vec![Effect::Changes(schema_object(tokens.schema))]);
    }

    let object = tokens.object(kind)?;
    while let Some(clause) = tokens.skip_to(&["RENAME", "WITH", "DO"]) {
        match (kind, clause) {
            ("TABLE" | "EVENT", "RENAME") if tokens.keyword(&["COLUMN", "INDEX", "KEY"]).is_none() => {
                tokens.keyword(&["TO", "AS"]);
                return Some(vec![Effect::Drops(object), Effect::Creates(tokens.object(kind)?)]);
            }
            // `EXCHANGE PARTITION p WITH TABLE other`.
            ("TABLE", "WITH") if tokens.keyword(&["TABLE"]).is_some() => {
                return Some(vec![Effect::Changes(object), Effect::Changes(tokens.object(kind)?)]);
            }
            ("EVENT", "DO") => break,
            _ => {}
        }
    }
    Some(vec![Effect::Changes(object)])
}

fn schema_object(name: &str) -> Object {
    Object {
        kind: "SCHEMA".to_owned(),
        schema: name.to_owned(),
        name: name.to_owned(),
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
        if kind == "SCHEMA" {
            return Some(schema_object(&name));
        }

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
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(text: &str, has_changed_something: bool) -> String {
        let effects = parse(text, "app", has_changed_something).unwrap_or_default();
        let words = effects.iter().map(|effect| match effect {
            Effect::Creates(object) => format!("+{object}"),
            Effect::Changes(object) => format!("~{object}"),
            Effect::Drops(object) => format!("-{object}"),
            Effect::MayDrop(object) => format!("?{object}"),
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
            ("CREATE INDEX event ON audit (id)", "~table app.audit"),
            ("truncate audit", "~table app.audit"),
            ("DELETE QUICK FROM other.audit WHERE id = 1", "~table other.audit"),
            ("DROP TABLE IF EXISTS a, b", "?table app.a, ?table app.b"),
            ("DROP DATABASE shop", "-schema shop"),
            ("ALTER DATABASE CHARSET latin1", "~schema app"),
            (
                "ALTER TABLE a EXCHANGE PARTITION p WITH TABLE b",
                "~table app.a, ~table app.b",
            ),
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
            ("ALTER TABLE a RENAME KEY x TO audit", "~table app.a"),
            (
                "RENAME TABLE a TO b",
                "-table app.a, +table app.b, -view app.a, +view app.b",
            ),
        ] {
            assert_eq!(describe(text, true), expected, "{text}");
        }
        assert_eq!(describe("CREATE TABLE IF NOT EXISTS audit (id INT)", false), "");
        assert_eq!(
            describe("CREATE TABLE IF NOT EXISTS m (id INT) ENGINE=MEMORY", false),
            "+table app.m"
        );
    }

    #[test]
    fn a_grant_names_accounts_outside_its_scope() {
        assert_eq!(
            account_words("GRANT SELECT ON shop.* TO 'Ann'@'%'"),
            ["select", "ann", "@'%'"]
        );
        assert!(account_words("DROP TABLE ann").is_empty());
    }
}
