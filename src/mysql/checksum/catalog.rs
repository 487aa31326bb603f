//! Definitions and accounts.
//!
//! `information_schema` says what an object is, where `SHOW CREATE` also shows how it was spelled. No query names a
//! column with statistics, because MySQL would compute and store them ("INFORMATION_SCHEMA TABLES Table" in the
//! manual).

use std::collections::BTreeSet;

use super::reader::{Key, Query};
use crate::mysql::connection::literal;

/// The schemas that each server has for itself.
pub(crate) const SYSTEM_SCHEMAS: [&str; 4] = ["information_schema", "mysql", "performance_schema", "sys"];

/// The accounts that the installation creates on each server.
pub(crate) const SYSTEM_USERS: [&str; 5] = [
    "root",
    "debian-sys-maint",
    "mysql.infoschema",
    "mysql.session",
    "mysql.sys",
];

/// The accounts that have `REPLICATION SLAVE`, and no more than `packaging/grants.sql` gives a replication account.
const ONLY_REPLICATE: &str = "SELECT User, Host FROM mysql.user WHERE Repl_slave_priv = 'Y' \
     AND 'Y' NOT IN (Select_priv, Insert_priv, Update_priv, Delete_priv, Create_priv, Drop_priv, Alter_priv, \
     Index_priv, Execute_priv, Trigger_priv, Event_priv, Create_view_priv, Create_routine_priv, Alter_routine_priv, \
     Create_user_priv, Grant_priv, Super_priv, Reload_priv, Shutdown_priv, Process_priv, File_priv) \
     AND (User, Host) NOT IN (SELECT User, Host FROM mysql.db \
     UNION SELECT User, Host FROM mysql.tables_priv UNION SELECT User, Host FROM mysql.procs_priv \
     UNION SELECT User, Host FROM mysql.global_grants WHERE PRIV <> 'CONNECTION_ADMIN' \
     UNION SELECT TO_User, TO_Host FROM mysql.role_edges)";

/// The [`Object::subject`] of an account's password. That of its options and privileges is empty.
pub(crate) const PASSWORD: &str = "password";

/// Each query here starts with the three fields of an [`Object`].
const KEY_COLUMNS: usize = 3;

/// What a key of these queries names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Object {
    /// Such as `table`, `trigger` or `account`.
    pub kind: String,
    pub name: String,
    /// A trigger's table, a part of an account, or else the name.
    pub subject: String,
}

impl Object {
    pub(crate) fn of(key: &Key) -> Self {
        let text = |column: usize| String::from_utf8_lossy(&key[column]).into_owned();
        Self {
            kind: text(0),
            name: text(1),
            subject: text(2),
        }
    }
}

/// Returns the query that lists the schemas with their default collation and encryption.
pub(crate) fn schemas() -> Query {
    let sql = "SELECT 'schema', SCHEMA_NAME, SCHEMA_NAME, REPLACE(DEFAULT_COLLATION_NAME, 'utf8mb3', 'utf8'), \
         DEFAULT_ENCRYPTION FROM information_schema.SCHEMATA";
    Query::new(vec![sql.to_owned()], KEY_COLUMNS)
}

const TABLES: &str =
    "SELECT 'table', TABLE_NAME, TABLE_SCHEMA FROM information_schema.TABLES WHERE TABLE_TYPE = 'BASE TABLE'";

/// Returns the query that lists the tables of all schemas. The subject of each is its schema.
pub(crate) fn tables() -> Query {
    Query::new(vec![TABLES.to_owned()], KEY_COLUMNS)
}

/// Like [`tables`], for the `count` tables that were created last.
pub(crate) fn newest_tables(count: usize) -> Query {
    let sql = format!("{TABLES} AND TABLE_SCHEMA NOT IN ('mysql', 'performance_schema') ORDER BY CREATE_TIME DESC");
    Query::new(vec![format!("{sql} LIMIT {count}")], KEY_COLUMNS)
}

/// Returns the query for the definitions of everything in `schema`.
///
/// It leaves out what replication does not keep equal: the next `AUTO_INCREMENT` value, an event's status, and times of
/// creation. It hides what depends on the version that created a table: the name of `utf8mb3`, and display widths.
/// MySQL also changes the character set of an expression's literals when it loads a dump (8.0.33 into 8.4.2).
pub(crate) fn objects(schema: &str) -> Query {
    let mut templates = table_templates();
    templates.extend(VIEW_AND_PROGRAM_TEMPLATES.map(str::to_owned));

    let schema = literal(schema);
    let statements = templates
        .iter()
        .map(|sql| sql.replace("@.", "information_schema.").replace('?', &schema))
        .collect();
    Query::new(statements, KEY_COLUMNS)
}

/// Returns the query for the parts of views and triggers that no statement about another object can change.
pub(crate) fn bodies(schema: &str) -> Query {
    let schema = literal(schema);
    let statements = vec![
        format!(
            "SELECT 'view', TABLE_NAME, '', VIEW_DEFINITION, CHECK_OPTION, DEFINER, SECURITY_TYPE \
             FROM information_schema.VIEWS WHERE TABLE_SCHEMA = {schema}"
        ),
        format!(
            "SELECT 'trigger', TRIGGER_NAME, '', EVENT_MANIPULATION, ACTION_TIMING, ACTION_STATEMENT, SQL_MODE, DEFINER \
             FROM information_schema.TRIGGERS WHERE TRIGGER_SCHEMA = {schema}"
        ),
    ];
    Query::new(statements, KEY_COLUMNS)
}

/// Returns the statements that read the definitions of tables. In them, `@` stands for `information_schema`, and `?`
/// for the schema's name.
fn table_templates() -> Vec<String> {
    const TABLE: &str = "'table', TABLE_NAME, TABLE_NAME";

    let generated = without_charset_introducers("GENERATION_EXPRESSION");
    let indexed = without_charset_introducers("EXPRESSION");
    let checked = without_charset_introducers("CHECK_CLAUSE");

    vec![
        format!(
            "SELECT {TABLE}, ENGINE, REPLACE(TABLE_COLLATION, 'utf8mb3', 'utf8'), CREATE_OPTIONS, TABLE_COMMENT \
             FROM @.TABLES WHERE TABLE_TYPE = 'BASE TABLE' AND TABLE_SCHEMA = ?"
        ),
        format!(
            "SELECT {TABLE}, ORDINAL_POSITION, COLUMN_NAME, IS_NULLABLE, COLUMN_DEFAULT, EXTRA, COLUMN_COMMENT, \
             SRS_ID, {generated}, REPLACE(COLLATION_NAME, 'utf8mb3', 'utf8'), \
             IF(DATA_TYPE LIKE '%int' OR DATA_TYPE = 'year', DATA_TYPE, COLUMN_TYPE), COLUMN_TYPE LIKE '% unsigned%', \
             IF(COLUMN_TYPE LIKE '% zerofill', COLUMN_TYPE, '') FROM @.COLUMNS WHERE TABLE_SCHEMA = ? \
             AND TABLE_NAME NOT IN (SELECT /*+ SUBQUERY(MATERIALIZATION) */ TABLE_NAME \
             FROM @.VIEWS WHERE TABLE_SCHEMA = ?)"
        ),
        format!(
            "SELECT {TABLE}, INDEX_NAME, SEQ_IN_INDEX, COLUMN_NAME, {indexed}, NON_UNIQUE, COLLATION, SUB_PART, \
             INDEX_TYPE, IS_VISIBLE, INDEX_COMMENT FROM @.STATISTICS WHERE TABLE_SCHEMA = ?"
        ),
        format!(
            "SELECT {TABLE}, CONSTRAINT_NAME, ORDINAL_POSITION, COLUMN_NAME, REFERENCED_TABLE_SCHEMA, \
             REFERENCED_TABLE_NAME, REFERENCED_COLUMN_NAME FROM @.KEY_COLUMN_USAGE WHERE TABLE_SCHEMA = ?"
        ),
        format!(
            "SELECT {TABLE}, CONSTRAINT_NAME, UPDATE_RULE, DELETE_RULE FROM @.REFERENTIAL_CONSTRAINTS \
             WHERE CONSTRAINT_SCHEMA = ?"
        ),
        format!(
            "SELECT {TABLE}, CONSTRAINT_NAME, {checked}, ENFORCED FROM @.CHECK_CONSTRAINTS JOIN @.TABLE_CONSTRAINTS \
             USING (CONSTRAINT_SCHEMA, CONSTRAINT_NAME) WHERE CONSTRAINT_TYPE = 'CHECK' AND CONSTRAINT_SCHEMA = ?"
        ),
        format!(
            "SELECT {TABLE}, PARTITION_NAME, SUBPARTITION_NAME, PARTITION_METHOD, SUBPARTITION_METHOD, \
             PARTITION_EXPRESSION, SUBPARTITION_EXPRESSION, PARTITION_DESCRIPTION FROM @.PARTITIONS \
             WHERE PARTITION_NAME IS NOT NULL AND TABLE_SCHEMA = ?"
        ),
    ]
}

/// Returns SQL for the expression in `column`, without the character sets of its literals, as in `_utf8mb4'a'`.
fn without_charset_introducers(column: &str) -> String {
    let mut sql = column.to_owned();
    for charset in ["utf8mb4", "utf8mb3", "utf8", "latin1"] {
        sql = format!(r"REPLACE({sql}, '_{charset}\\''', '\\''')");
    }
    sql
}

/// Like [`table_templates`], for views, triggers, routines and events.
const VIEW_AND_PROGRAM_TEMPLATES: [&str; 6] = [
    "SELECT 'view', TABLE_NAME, TABLE_NAME, VIEW_DEFINITION, CHECK_OPTION, IS_UPDATABLE, DEFINER, SECURITY_TYPE \
     FROM @.VIEWS WHERE TABLE_SCHEMA = ?",
    // Reads only the column names that the definition lacks. After a dump is loaded, a view on a view may have no
    // listed columns.
    "SELECT 'view', TABLE_NAME, TABLE_NAME, ORDINAL_POSITION, COLUMN_NAME FROM @.VIEWS JOIN @.COLUMNS \
     USING (TABLE_SCHEMA, TABLE_NAME) WHERE TABLE_SCHEMA = ? \
     AND NOT INSTR(CAST(VIEW_DEFINITION AS BINARY), CONCAT(' AS `', REPLACE(COLUMN_NAME, '`', '``'), '`'))",
    "SELECT 'trigger', TRIGGER_NAME, EVENT_OBJECT_TABLE, EVENT_MANIPULATION, ACTION_TIMING, ACTION_ORDER, \
     ACTION_STATEMENT, SQL_MODE, DEFINER FROM @.TRIGGERS WHERE TRIGGER_SCHEMA = ?",
    "SELECT LOWER(ROUTINE_TYPE), ROUTINE_NAME, ROUTINE_NAME, ROUTINE_DEFINITION, IS_DETERMINISTIC, SQL_DATA_ACCESS, \
     SECURITY_TYPE, SQL_MODE, DEFINER, ROUTINE_COMMENT FROM @.ROUTINES WHERE ROUTINE_SCHEMA = ?",
    "SELECT LOWER(ROUTINE_TYPE), SPECIFIC_NAME, SPECIFIC_NAME, ORDINAL_POSITION, PARAMETER_MODE, PARAMETER_NAME, \
     DTD_IDENTIFIER, REPLACE(COLLATION_NAME, 'utf8mb3', 'utf8') FROM @.PARAMETERS WHERE SPECIFIC_SCHEMA = ?",
    "SELECT 'event', EVENT_NAME, EVENT_NAME, EVENT_DEFINITION, TIME_ZONE, EXECUTE_AT, INTERVAL_VALUE, \
     INTERVAL_FIELD, STARTS, ENDS, ON_COMPLETION, SQL_MODE, DEFINER, EVENT_COMMENT FROM @.EVENTS \
     WHERE EVENT_SCHEMA = ?",
];

/// Reads the accounts with their passwords, privileges and roles. Of the dynamic privileges, it reads only those that
/// are `known` to every version in the comparison.
///
/// It leaves out the `ignored` users, and accounts that can do nothing but replicate. The agent locks those and changes
/// their passwords on each server separately.
pub(crate) fn accounts(ignored: &BTreeSet<String>, known: &BTreeSet<String>) -> Query {
    let is_known = format!("PRIV IN ({})", literal_list(known));
    let selects = [
        AccountSelect::all_of("user"),
        AccountSelect::all_of("db"),
        AccountSelect::all_of("tables_priv"),
        AccountSelect::all_of("columns_priv"),
        AccountSelect::all_of("proxies_priv"),
        AccountSelect {
            condition: &is_known,
            ..AccountSelect::all_of("global_grants")
        },
        AccountSelect {
            part: PASSWORD,
            columns: "authentication_string AS hash",
            ..AccountSelect::all_of("user")
        },
    ];

    let all = selects.into_iter().chain(dependent_selects());
    let statements = all.map(|select| select.to_sql(ignored)).collect();
    Query::new(statements, KEY_COLUMNS)
}

/// Reads the part of [`accounts`] that changes with a routine or a role, without a statement that names the account.
pub(crate) fn dependent_grants(ignored: &BTreeSet<String>) -> Query {
    let statements = dependent_selects()
        .iter()
        .map(|select| select.to_sql(ignored))
        .collect();
    Query::new(statements, KEY_COLUMNS)
}

fn dependent_selects() -> [AccountSelect<'static>; 3] {
    let roles = AccountSelect {
        prefix: "TO_",
        ..AccountSelect::all_of("role_edges")
    };
    [
        AccountSelect::all_of("procs_priv"),
        AccountSelect::all_of("default_roles"),
        roles,
    ]
}

/// A `SELECT` from one of the grant tables.
struct AccountSelect<'a> {
    table: &'a str,
    /// The prefix of the table's `User` and `Host` columns.
    prefix: &'a str,
    /// The [`Object::subject`] of the rows.
    part: &'a str,
    columns: &'a str,
    condition: &'a str,
}

impl<'a> AccountSelect<'a> {
    /// Selects all rows and columns of `table`.
    fn all_of(table: &'a str) -> Self {
        Self {
            table,
            prefix: "",
            part: "",
            columns: "t.*",
            condition: "TRUE",
        }
    }

    /// Returns the statement. It skips the `ignored` users, and the accounts that only replicate.
    fn to_sql(&self, ignored: &BTreeSet<String>) -> String {
        let Self {
            table,
            prefix,
            part,
            columns,
            condition,
        } = self;

        let account = format!("CONCAT(QUOTE({prefix}User), '@', QUOTE({prefix}Host))");
        format!(
            "SELECT 'account', {account}, '{part}', '{table}', {columns} FROM mysql.{table} t WHERE {condition} \
             AND {prefix}User NOT IN ({}) AND ({prefix}User, {prefix}Host) NOT IN ({ONLY_REPLICATE})",
            literal_list(ignored)
        )
    }
}

/// Quotes `names` for an `IN` list.
fn literal_list(names: &BTreeSet<String>) -> String {
    let literals: Vec<String> = names.iter().map(|name| literal(name)).collect();
    literals.join(", ")
}
