//! Reads the session's privileges, including those of its active roles.
//!
//! `information_schema.USER_PRIVILEGES` omits privileges from roles (observed on 9.7), so this parses `SHOW GRANTS …
//! USING`. Its format, one privilege list and level per row, is unchanged since 8.0.

use std::time::Duration;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, Row, identifier};

/// The two parts of `GRANT privileges ON level`, as the server quotes them.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Grant {
    privileges: String,
    level: String,
}

/// A session's effective privileges.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Grants {
    granted: Vec<Grant>,
    /// The partial revokes, which exempt a schema from a global privilege.
    revoked: Vec<Grant>,
}

/// Reads the privileges of the session's account and its active roles.
pub async fn of_session(conn: &mut LazyConnection, limit: Duration) -> Result<Grants, MysqlError> {
    let roles = active_roles(conn, limit).await?;
    with_roles(conn, roles, limit).await
}

/// Like [`of_session`], if the [`active_roles`] are known.
pub(crate) async fn with_roles(
    conn: &mut LazyConnection,
    roles: Option<String>,
    limit: Duration,
) -> Result<Grants, MysqlError> {
    let sql = match roles {
        None => "SHOW GRANTS FOR CURRENT_USER()".to_owned(),
        Some(roles) => format!("SHOW GRANTS FOR CURRENT_USER() USING {roles}"),
    };
    let rows = conn.rows(&sql, limit).await?;
    Ok(Grants::of(rows.iter().filter_map(Row::first_text)))
}

/// Returns the session's active roles as a list quoted by the server, if there are any.
pub async fn active_roles(conn: &mut LazyConnection, limit: Duration) -> Result<Option<String>, MysqlError> {
    let row = conn.row("SELECT CURRENT_ROLE() AS roles", limit).await?;
    Ok(roles_in(&row))
}

/// Parses the column `CURRENT_ROLE() AS roles`.
pub(crate) fn roles_in(row: &Row) -> Option<String> {
    row.text("roles").filter(|roles| !roles.is_empty() && roles != "NONE")
}

impl Grants {
    /// Parses the output of `SHOW GRANTS`. Ignores role grants.
    pub fn of(statements: impl IntoIterator<Item = String>) -> Self {
        let mut granted = Vec::new();
        let mut revoked = Vec::new();
        for statement in statements {
            granted.extend(Grant::parse(&statement, "GRANT ", " TO "));
            revoked.extend(Grant::parse(&statement, "REVOKE ", " FROM "));
        }
        Self { granted, revoked }
    }

    /// Whether `privilege` is granted on `*.*`, and no schema is exempt.
    pub(crate) fn has_everywhere(&self, privilege: &str) -> bool {
        self.has(privilege) && !self.revoked.iter().any(|revoke| revoke.includes(privilege))
    }

    /// Whether `privilege` is granted on `*.*`.
    pub fn has(&self, privilege: &str) -> bool {
        self.granted
            .iter()
            .any(|grant| grant.level == "*.*" && grant.includes(privilege))
    }

    /// Whether `privilege` is granted on the schema or on `*.*`.
    pub fn has_on(&self, schema: &str, privilege: &str) -> bool {
        if self.has(privilege) {
            return true;
        }
        self.granted
            .iter()
            .any(|grant| grant.covers_schema(schema) && grant.includes(privilege))
    }

    /// Whether any grant allows INSERT on the table.
    pub fn can_insert(&self, schema: &str, table: &str) -> bool {
        self.has_on(schema, "INSERT") || self.on_table(schema, table).any(|grant| grant.includes("INSERT"))
    }

    /// Whether the grants allow SELECT on all these columns.
    pub fn reads(&self, schema: &str, table: &str, columns: &[&str]) -> bool {
        let is_readable = |column: &&str| self.on_table(schema, table).any(|grant| grant.selects(column));
        self.has_on(schema, "SELECT") || columns.iter().all(is_readable)
    }

    fn on_table(&self, schema: &str, table: &str) -> impl Iterator<Item = &Grant> {
        let level = format!("{}.{}", identifier(schema), identifier(table));
        self.granted.iter().filter(move |grant| grant.level == level)
    }
}

impl Grant {
    /// Parses a `GRANT … TO` or a `REVOKE … FROM`, given those two keywords. Returns `None` for any other statement.
    fn parse(statement: &str, keyword: &str, preposition: &str) -> Option<Self> {
        let grant = statement.strip_prefix(keyword)?;

        // A role grant starts with the quoted name, which may contain ` ON `.
        if grant.starts_with('`') {
            return None;
        }

        let (privileges, rest) = grant.split_once(" ON ")?;
        let (level, _account) = rest.split_once(preposition)?;
        Some(Self {
            privileges: privileges.to_owned(),
            level: level.to_owned(),
        })
    }

    /// Whether the level is `pattern.*`, with a pattern that matches `schema`.
    fn covers_schema(&self, schema: &str) -> bool {
        self.level
            .strip_suffix(".*")
            .is_some_and(|pattern| is_like(pattern, &identifier(schema)))
    }

    /// Whether `privilege` is granted for the whole level, and not only for some columns.
    fn includes(&self, privilege: &str) -> bool {
        self.privileges
            .split(',')
            .map(str::trim)
            .any(|name| name == privilege || name == "ALL PRIVILEGES")
    }

    /// Whether SELECT is granted for the whole level, or for this column.
    fn selects(&self, column: &str) -> bool {
        if self.includes("SELECT") {
            return true;
        }

        let columns = self.select_column_list().unwrap_or_default();
        columns.split(',').any(|name| name.trim().trim_matches('`') == column)
    }

    /// Returns the text between the parentheses of `SELECT (a, b)`, if the grant has that form.
    fn select_column_list(&self) -> Option<&str> {
        let (_, rest) = self.privileges.split_once("SELECT (")?;
        let (columns, _) = rest.split_once(')')?;
        Some(columns)
    }
}

/// Matches a schema name against a `LIKE` pattern with `_`, `%` and backslash escapes.
fn is_like(pattern: &str, name: &str) -> bool {
    let mut pattern_chars = pattern.chars();
    let mut name_chars = name.chars();

    let first_matches = match pattern_chars.next() {
        None => return name.is_empty(),
        Some('%') => {
            let mut suffixes = name.char_indices().map(|(start, _)| &name[start..]).chain([""]);
            return suffixes.any(|suffix| is_like(pattern_chars.as_str(), suffix));
        }
        Some('_') => name_chars.next().is_some(),
        Some('\\') => {
            // A trailing backslash stands for itself.
            let escaped = pattern_chars.next().unwrap_or('\\');
            name_chars.next() == Some(escaped)
        }
        Some(literal) => name_chars.next() == Some(literal),
    };

    first_matches && is_like(pattern_chars.as_str(), name_chars.as_str())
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
        for name in [
            "RELOAD",
            "REPLICATION CLIENT",
            "CREATE USER",
            "EVENT",
            "BACKUP_ADMIN",
            "SYSTEM_USER",
        ] {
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
        assert!(
            !grants.has_on("mysql", "SELECT"),
            "a table grant does not cover its schema"
        );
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
        assert!(Grants::of(["GRANT SELECT ON `a``b`.* TO `a`@`%`".to_owned()]).has_on("a`b", "SELECT"));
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
