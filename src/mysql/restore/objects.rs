//! Lists what a complete dump must define.

use std::fmt;

use crate::mysql::admin::tables::LIST_TIMEOUT;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, literal};

/// The schemas that belong to the server, as an SQL list.
pub(super) const SYSTEM_SCHEMAS: &str = "('mysql', 'sys', 'information_schema', 'performance_schema', 'ndbinfo')";

/// A table, view, routine, trigger or event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Object {
    /// Its keyword in `CREATE`.
    pub kind: String,
    pub schema: String,
    pub name: String,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind == "SCHEMA" {
            return write!(f, "schema {}", self.name);
        }
        write!(f, "{} {}.{}", self.kind.to_lowercase(), self.schema, self.name)
    }
}

/// Returns the replicated objects of a server. `heartbeat` is `heartbeat.schema`.
pub(crate) async fn list(conn: &mut Connection, heartbeat: &str) -> Result<Vec<Object>, MysqlError> {
    const LISTS: [&str; 4] = [
        "IF(TABLE_TYPE = 'VIEW', 'VIEW', 'TABLE'), TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES",
        "ROUTINE_TYPE, ROUTINE_SCHEMA, ROUTINE_NAME FROM information_schema.ROUTINES",
        "'TRIGGER', TRIGGER_SCHEMA, TRIGGER_NAME FROM information_schema.TRIGGERS",
        "'EVENT', EVENT_SCHEMA, EVENT_NAME FROM information_schema.EVENTS",
    ];

    let mut objects = Vec::new();
    for list in LISTS {
        let sql = format!(
            "SELECT * FROM (SELECT {list}) AS o (kind, db, name) \
             WHERE db NOT IN {SYSTEM_SCHEMAS} AND (db <> {} OR name = 'heartbeat')",
            literal(heartbeat)
        );
        for row in conn.rows(&sql, LIST_TIMEOUT).await? {
            objects.push(Object {
                kind: row.text_or_empty("kind"),
                schema: row.text_or_empty("db"),
                name: row.text_or_empty("name"),
            });
        }
    }
    Ok(objects)
}
