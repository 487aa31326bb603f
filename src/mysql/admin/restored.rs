//! What a backup has brought from its cluster, as `init` reads it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, Row, STATEMENT_TIMEOUT, identifier, literal};

/// The origin may have had another `heartbeat.schema`.
const HEARTBEATS: &str = "SELECT TABLE_SCHEMA FROM information_schema.COLUMNS WHERE TABLE_NAME = 'heartbeat' \
     AND COLUMN_NAME IN ('server_uuid', 'name', 'epoch', 'sequence', 'written_at') GROUP BY 1 HAVING COUNT(*) = 5";
/// The accounts of `grants.sql`, and the per-host replication accounts.
const ACCOUNTS: &str = "SELECT User, Host, Repl_slave_priv = 'Y' AND User LIKE 'repl%' AS is_replica FROM mysql.user \
     WHERE CONCAT(User, '@', Host) <> CURRENT_USER() AND (User = 'mysql_ha_agent' \
     OR (User, Host) IN (SELECT TO_USER, TO_HOST FROM mysql.role_edges WHERE FROM_USER = 'mysql_ha_agent') \
     OR (User REGEXP '^repl(_|$)' AND Repl_slave_priv = 'Y' AND Select_priv = 'N'))";
const IO_THREADS: &str = "SELECT 1 FROM performance_schema.replication_connection_status WHERE SERVICE_STATE <> 'OFF'";
const EVENTS: &str = "SELECT EVENT_SCHEMA AS db, EVENT_NAME AS name, STATUS = 'DISABLED' AS is_off \
     FROM information_schema.EVENTS ORDER BY 1, 2";
/// An operator turns the scheduler off for the load, and so does an interrupted `init`.
const SCHEDULER: &str = "SELECT @@event_scheduler = 'ON' OR VARIABLE_SOURCE = 'DYNAMIC' AS is_wanted \
     FROM performance_schema.variables_info WHERE VARIABLE_NAME = 'event_scheduler'";
const PERSISTED: &str = "SELECT VARIABLE_NAME FROM performance_schema.persisted_variables \
     WHERE VARIABLE_NAME REGEXP '^(rpl_semi_sync|offline_mode)' OR VARIABLE_VALUE REGEXP 'mysql-ha-[^/]*pem$'";

/// The parts of a server that belong to the cluster in which its data was written.
#[derive(Default)]
pub(crate) struct Leftovers {
    /// The schemas that have a heartbeat table.
    pub heartbeats: Vec<String>,
    /// The user and host of the agents' and the replicas' accounts.
    pub accounts: Vec<(String, String)>,
    /// Whether an agent or a guard is logged in with one of them.
    pub has_agent: bool,
    /// Whether an IO thread is running.
    pub is_replicating: bool,
    /// The name of each scheduled event, and whether it is disabled.
    pub events: Vec<(String, bool)>,
    /// Whether `event_scheduler` should end up on.
    pub wants_scheduler: bool,
    /// The persisted variables that name the cluster's certificates, or belong to a role.
    pub persisted: Vec<String>,
    /// See [`AdminLogin::reload_accounts`].
    pub reload: Vec<String>,
}

/// Reads the server. The session `ours` is not that of an agent.
pub(crate) async fn read(admin: &mut Connection, ours: u32) -> Result<Leftovers, MysqlError> {
    let reload = AdminLogin::read(admin).await?.reload_accounts(admin).await?;
    let mut rows = async |sql: &str| admin.rows(sql, STATEMENT_TIMEOUT).await;
    let texts = |rows: Vec<Row>| rows.iter().filter_map(Row::first_text).collect::<Vec<_>>();
    let sessions = texts(
        rows(&format!(
            "SELECT USER FROM information_schema.PROCESSLIST WHERE ID <> {ours}"
        ))
        .await?,
    );
    let accounts = rows(ACCOUNTS).await?;
    let event = |row: &Row| {
        let [db, name] = ["db", "name"].map(|column| identifier(&row.text_or_empty(column)));
        (format!("{db}.{name}"), row.is_on("is_off"))
    };
    Ok(Leftovers {
        heartbeats: texts(rows(HEARTBEATS).await?),
        has_agent: accounts
            .iter()
            .any(|row| !row.is_on("is_replica") && sessions.contains(&row.text_or_empty("User"))),
        accounts: accounts
            .iter()
            .map(|row| (row.text_or_empty("User"), row.text_or_empty("Host")))
            .collect(),
        is_replicating: !rows(IO_THREADS).await?.is_empty(),
        events: rows(EVENTS).await?.iter().map(event).collect(),
        wants_scheduler: rows(SCHEDULER).await?.iter().any(|row| row.is_on("is_wanted")),
        persisted: texts(rows(PERSISTED).await?),
        reload,
    })
}

/// The account that is logged in. It has no `Debug`, because it contains a password hash.
#[derive(Serialize, Deserialize)]
pub(crate) struct AdminLogin {
    /// The account and its `IDENTIFIED` clause.
    login: String,
    /// Its global `GRANT` statements.
    grants: Vec<String>,
}

impl AdminLogin {
    pub(crate) async fn read(admin: &mut Connection) -> Result<Self, MysqlError> {
        let create = loaded_account(admin, STATEMENT_TIMEOUT).await?;
        let account = create.trim_start_matches("CREATE USER ");
        // Its roles may not be in the backup.
        let login = account
            .split(" DEFAULT ROLE ")
            .next()
            .and_then(|it| it.split(" REQUIRE ").next())
            .unwrap_or(account);
        // A plugin without a hash would expire the password.
        let login = if login.contains("' AS ") {
            login.to_owned()
        } else {
            format!("{login} AS ''")
        };

        let grants = admin.rows("SHOW GRANTS", STATEMENT_TIMEOUT).await?;
        let grants = grants
            .iter()
            .filter_map(Row::first_text)
            .filter(|grant| grant.contains(" ON *.* TO "))
            .collect();
        Ok(Self { login, grants })
    }

    /// Returns a statement that only stores this password in `mysql.user`, where a restart finds it.
    pub(crate) fn store_password(&self) -> String {
        let hash = self.login.split_once("' AS ").map_or("''", |(_, hash)| hash);
        format!(
            "UPDATE mysql.user SET plugin = {}, authentication_string = {hash} WHERE CONCAT(User, '@', Host) = CURRENT_USER()",
            literal(self.plugin())
        )
    }

    fn plugin(&self) -> &str {
        self.login
            .split(" IDENTIFIED WITH '")
            .nth(1)
            .and_then(|it| it.split('\'').next())
            .unwrap_or_default()
    }

    /// Returns the statements that put the grant tables into effect, and keep this account as it is.
    pub(crate) async fn reload_accounts(&self, admin: &mut Connection) -> Result<Vec<String>, MysqlError> {
        let Self { login, grants } = self;
        // The dump has replaced that table too, and Debian's root needs `auth_socket` after a restart.
        let keep_plugin = format!(
            "INSERT IGNORE INTO mysql.plugin SELECT PLUGIN_NAME, PLUGIN_LIBRARY FROM information_schema.PLUGINS \
         WHERE PLUGIN_LIBRARY IS NOT NULL AND PLUGIN_NAME = {}",
            literal(self.plugin())
        );
        let exists = "SELECT 1 FROM mysql.user WHERE CONCAT(User, '@', Host) = CURRENT_USER()";
        let mut statements = vec![format!("ALTER USER {login} PASSWORD EXPIRE DEFAULT ACCOUNT UNLOCK")];
        if admin.rows(exists, STATEMENT_TIMEOUT).await?.is_empty() {
            statements = [format!("CREATE USER IF NOT EXISTS {login}")]
                .into_iter()
                .chain(grants.clone())
                .collect();
        }
        // The last is one request, so that an interruption does not leave the backup's password.
        Ok(vec![
            keep_plugin,
            format!("FLUSH LOCAL PRIVILEGES; {}", statements.join("; ")),
        ])
    }
}

/// Returns the current account as the server has loaded it, in the form of `SHOW CREATE USER`.
async fn loaded_account(conn: &mut Connection, limit: Duration) -> Result<String, MysqlError> {
    conn.run("SET SESSION print_identified_with_as_hex=ON", limit).await?;
    Ok(conn
        .row("SHOW CREATE USER CURRENT_USER()", limit)
        .await?
        .first_text()
        .unwrap_or_default())
}

/// Returns whether the grant tables differ from the account that is logged in, as after loading a full dump. They take
/// effect at the next restart ("When Privilege Changes Take Effect" in the manual). False if they cannot be read.
pub(crate) async fn has_stale_login(conn: &mut Connection, limit: Duration) -> bool {
    const STORED: &str = "SELECT plugin, authentication_string AS text, HEX(authentication_string) AS hex \
         FROM mysql.user WHERE CONCAT(User, '@', Host) = CURRENT_USER()";
    let compare = async {
        let login = |rows: Vec<Row>| {
            rows.first()
                .map(|row| ["plugin", "hex", "text"].map(|it| row.text_or_empty(it)))
        };
        let (stored, loaded) = (
            login(conn.rows(STORED, limit).await?),
            loaded_account(conn, limit).await?,
        );
        let matches = stored.as_ref().is_some_and(|stored| is_loaded(stored, &loaded));
        // An ALTER USER may have come in between.
        Ok::<_, MysqlError>(!matches && stored == login(conn.rows(STORED, limit).await?))
    };
    compare.await.unwrap_or(false)
}

/// `SHOW CREATE USER` prints a hash as an escaped string if it is printable, and otherwise in hexadecimal.
fn is_loaded([plugin, hex, text]: &[String; 3], loaded: &str) -> bool {
    let unquoted = |text: &str| text.replace(['\\', '\''], "");
    let has_hash = match hex.is_empty() {
        true => !loaded.contains("' AS "),
        false => loaded.contains(hex) || unquoted(loaded).contains(&unquoted(text)),
    };
    has_hash && loaded.contains(plugin)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_recognised_in_each_form() {
        let matches = |hex: &str, text: &str, shown: &str| {
            let loaded = format!("CREATE USER `a`@`%` IDENTIFIED WITH 'sha2'{shown} REQUIRE NONE");
            is_loaded(&["sha2", hex, text].map(str::to_owned), &loaded)
        };
        assert!(matches("2441", "$A", " AS 0x2441") && matches("", "", ""));
        assert!(matches("00", r#"$A'b"c\d"#, r#" AS '$A\'b\"c\\d'"#) && matches("00", "$A'b", " AS '$A''b'"));
        assert!(!matches("2442", "$B", " AS 0x2441") && !matches("", "", " AS 0x2441") && !matches("2441", "$A", ""));
    }
}
