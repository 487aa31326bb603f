//! Reads the session's privileges, including those of its active roles.
//!
//! `information_schema.USER_PRIVILEGES` omits privileges from roles (observed on 9.7), so this parses `SHOW GRANTS …
//! USING`. Its format, one privilege list and level per row, is unchanged since 8.0.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, Row};

#[derive(Debug, Clone, PartialEq, Eq)]
enum Level {
    /// `*.*`.
    Global,
    /// A schema, as a `LIKE` pattern.
    Schema(String),
    /// A table (or a routine) of a schema.
    Table(String, String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Grant {
    privileges: BTreeSet<String>,
    level: Level,
}

/// A session's effective privileges.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Grants(Vec<Grant>);

/// Reads the privileges of the session's account and its active roles.
pub async fn of_session(conn: &mut LazyConnection, limit: Duration) -> Result<Grants, MysqlError> {
    let sql = match active_roles(conn, limit).await? {
        None => "SHOW GRANTS FOR CURRENT_USER()".to_owned(),
        Some(roles) => format!("SHOW GRANTS FOR CURRENT_USER() USING {roles}"),
    };
    let rows = conn.rows(&sql, limit).await?;
    Ok(Grants::of(rows.iter().filter_map(Row::first_text)))
}

/// Returns the session's active roles as a list quoted by the server, if there are any.
pub async fn active_roles(conn: &mut LazyConnection, limit: Duration) -> Result<Option<String>, MysqlError> {
    let roles = conn.row("SELECT CURRENT_ROLE() AS roles", limit).await?.text_or_empty("roles");
    Ok(Some(roles).filter(|roles| !matches!(roles.as_str(), "NONE" | "")))
}

impl Grants {
    /// Parses the output of `SHOW GRANTS`. Ignores role grants, `PROXY` and partial revokes.
    pub fn of(statements: impl IntoIterator<Item = String>) -> Self {
        Self(statements.into_iter().filter_map(|statement| grant(&statement)).collect())
    }

    /// Whether `privilege` is granted on `*.*`.
    pub fn has(&self, privilege: &str) -> bool {
        self.0.iter().any(|grant| grant.level == Level::Global && grant.includes(privilege))
    }

    /// Whether `privilege` is granted on the schema or on `*.*`.
    pub fn has_on(&self, schema: &str, privilege: &str) -> bool {
        let covers = |level: &Level| matches!(level, Level::Schema(pattern) if is_like(pattern, schema));
        self.has(privilege) || self.0.iter().any(|grant| covers(&grant.level) && grant.includes(privilege))
    }

    /// Whether any grant allows INSERT on the table.
    pub fn can_insert(&self, schema: &str, table: &str) -> bool {
        let is_table = |level: &Level| matches!(level, Level::Table(s, t) if s == schema && t == table);
        self.has_on(schema, "INSERT") || self.0.iter().any(|grant| is_table(&grant.level) && grant.includes("INSERT"))
    }

    /// Whether the grants allow SELECT on all these columns.
    pub fn reads(&self, schema: &str, table: &str, columns: &[&str]) -> bool {
        let is_table = |level: &Level| matches!(level, Level::Table(s, t) if s == schema && t == table);
        let by_column = |column: &&str| {
            let column_privilege = format!("SELECT ({column})");
            self.0
                .iter()
                .any(|grant| is_table(&grant.level) && (grant.includes("SELECT") || grant.includes(&column_privilege)))
        };
        self.has_on(schema, "SELECT") || columns.iter().all(by_column)
    }
}

impl Grant {
    fn includes(&self, privilege: &str) -> bool {
        self.privileges.contains(privilege) || self.privileges.contains("ALL PRIVILEGES")
    }
}

/// Parses a privilege grant. Returns `None` for any other statement.
fn grant(statement: &str) -> Option<Grant> {
    let rest = statement.strip_prefix("GRANT ")?;
    // Skip role grants first, because a quoted role name may contain ` ON `.
    if rest.starts_with('`') || rest.starts_with("PROXY ") {
        return None;
    }
    let (list, rest) = rest.split_once(" ON ")?;
    let rest = ["TABLE ", "PROCEDURE ", "FUNCTION "].iter().find_map(|kind| rest.strip_prefix(kind)).unwrap_or(rest);
    Some(Grant { privileges: privileges(list), level: level(rest)? })
}

/// Splits a privilege list. Column privileges become one entry per column, such as `SELECT (x)`.
fn privileges(list: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut rest = list;
    while !rest.is_empty() {
        let end = rest.find([',', '(']).unwrap_or(rest.len());
        let name = rest[..end].trim();
        rest = &rest[end..];
        if let Some(columns) = rest.strip_prefix('(') {
            let (inside, after) = columns.split_once(')').unwrap_or((columns, ""));
            all.extend(inside.split(',').map(|column| format!("{name} ({})", column.trim().trim_matches('`'))));
            rest = after;
        } else if !name.is_empty() {
            all.insert(name.to_owned());
        }
        rest = rest.strip_prefix(',').unwrap_or(rest).trim_start();
    }
    all
}

fn level(text: &str) -> Option<Level> {
    if text.starts_with("*.*") {
        return Some(Level::Global);
    }
    let (schema, rest) = identifier(text)?;
    match rest.strip_prefix('.')? {
        all if all.starts_with('*') => Some(Level::Schema(schema)),
        table => Some(Level::Table(schema, identifier(table)?.0)),
    }
}

/// Parses a backtick-quoted identifier and returns it with the remaining text.
fn identifier(text: &str) -> Option<(String, &str)> {
    let inside = text.strip_prefix('`')?;
    let mut name = String::new();
    let mut chars = inside.char_indices();
    while let Some((at, char)) = chars.next() {
        match char {
            '`' if inside[at + 1..].starts_with('`') => drop(chars.next()),
            '`' => return Some((name, &inside[at + 1..])),
            _ => {}
        }
        name.push(char);
    }
    None
}

/// Matches a schema name against a `LIKE` pattern with `_`, `%` and backslash escapes.
fn is_like(pattern: &str, name: &str) -> bool {
    let mut chars = pattern.chars();
    let Some(first) = chars.next() else { return name.is_empty() };
    let rest = chars.as_str();
    let mut name_chars = name.chars();
    match first {
        '%' => name.char_indices().map(|(at, _)| &name[at..]).chain([""]).any(|end| is_like(rest, end)),
        '_' => name_chars.next().is_some() && is_like(rest, name_chars.as_str()),
        '\\' if !rest.is_empty() => {
            let mut literal = rest.chars();
            literal.next() == name_chars.next() && is_like(literal.as_str(), name_chars.as_str())
        }
        char => name_chars.next() == Some(char) && is_like(rest, name_chars.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of 9.7 for an account with a default role.
    const SHOWN: [&str; 7] = [
        "GRANT RELOAD, PROCESS, REPLICATION SLAVE, REPLICATION CLIENT, CREATE USER, EVENT ON *.* TO `agent`@`%`",
        "GRANT BACKUP_ADMIN,CONNECTION_ADMIN,SYSTEM_USER ON *.* TO `agent`@`%` WITH GRANT OPTION",
        "GRANT SELECT, INSERT, UPDATE ON `mysql\\_ha`.* TO `agent`@`%`",
        "GRANT SELECT ON `performance_schema`.* TO `agent`@`%`",
        "GRANT SELECT (`Host`, `User`, `account_locked`), INSERT ON `mysql`.`user` TO `agent`@`%`",
        "GRANT `mysql ON *.* ha`@`%` TO `agent`@`%`",
        "GRANT PROXY ON ``@`` TO `agent`@`%` WITH GRANT OPTION",
    ];

    fn sample_grants() -> Grants {
        Grants::of(SHOWN.map(str::to_owned))
    }

    #[test]
    fn parses_static_and_dynamic_global_privileges() {
        for name in ["RELOAD", "REPLICATION CLIENT", "CREATE USER", "EVENT", "BACKUP_ADMIN", "SYSTEM_USER"] {
            assert!(sample_grants().has(name), "{name}");
        }
        for name in ["REPLICATION", "SELECT", "SHUTDOWN", "ALL PRIVILEGES", "SYSTEM"] {
            assert!(!sample_grants().has(name), "{name}");
        }
    }

    #[test]
    fn schema_is_covered_by_pattern_and_global_grants() {
        let grants = sample_grants();
        assert!(grants.has_on("mysql_ha", "UPDATE") && !grants.has_on("mysql_ha", "DROP"));
        assert!(!grants.has_on("mysqlxha", "SELECT"), "an escaped underscore is literal");
        assert!(grants.has_on("performance_schema", "SELECT") && grants.has_on("performanceXschema", "SELECT"));
        assert!(!grants.has_on("mysql", "SELECT"), "a table grant does not cover its schema");
        let root = Grants::of(["GRANT ALL PRIVILEGES ON *.* TO `root`@`localhost` WITH GRANT OPTION".to_owned()]);
        assert!(root.has("CLONE_ADMIN") && root.has_on("any", "DROP") && root.reads("mysql", "user", &["User"]));
    }

    #[test]
    fn parses_column_and_table_grants() {
        let grants = sample_grants();
        assert!(grants.reads("mysql", "user", &["User", "Host", "account_locked"]));
        assert!(!grants.reads("mysql", "user", &["User", "authentication_string"]));
        assert!(!grants.reads("mysql", "db", &["User"]));
        assert!(grants.can_insert("mysql", "user") && grants.can_insert("mysql_ha", "any"));
        assert!(!grants.can_insert("mysql", "plugin"));
        let table = Grants::of(["GRANT SELECT ON `mysql`.`user` TO `a`@`%`".to_owned()]);
        assert!(table.reads("mysql", "user", &["User", "Host"]));
    }

    #[test]
    fn other_lines_are_not_grants() {
        let other = [
            "GRANT USAGE ON *.* TO `a`@`%`",
            "GRANT `app`@`%` TO `a`@`%`",
            "REVOKE SELECT ON `mysql`.* FROM `a`@`%`",
            "GRANT EXECUTE ON PROCEDURE `app`.`p` TO `a`@`%`",
            "GRANT SELECT ON `unfinished",
            "",
        ];
        let grants = Grants::of(other.map(str::to_owned));
        assert!(!grants.has("SELECT") && !grants.has_on("app", "EXECUTE") && !grants.has_on("mysql", "SELECT"));
    }

    #[test]
    fn quoted_names_and_patterns_match_like_mysql() {
        assert_eq!(identifier("`a``b`.*"), Some(("a`b".to_owned(), ".*")));
        for (pattern, name, expected) in [
            ("my%", "mysql_ha", true),
            ("%ha", "mysql_ha", true),
            ("%", "", true),
            ("my_ql", "mysql", true),
            ("my\\%", "mysql", false),
            ("m", "my", false),
        ] {
            assert_eq!(is_like(pattern, name), expected, "{pattern} {name}");
        }
    }
}
