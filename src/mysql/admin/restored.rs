//! What a backup has brought from its cluster, as `init` reads it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT, identifier, literal};

/// Finds heartbeat tables by their columns, because the backup's cluster may have had another `heartbeat.schema`.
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

/// Reads the leftovers. `ours` is the id of the caller's own session, which must not be mistaken for an agent's.
pub(crate) async fn read(admin: &mut Connection, ours: u32) -> Result<Leftovers, MysqlError> {
    let login = AdminLogin::read(admin).await?;
    let reload = login.reload_accounts(admin).await?;

    let sql = format!("SELECT USER FROM information_schema.PROCESSLIST WHERE ID <> {ours}");
    let connected_users = admin.first_column(&sql, STATEMENT_TIMEOUT).await?;

    let mut accounts = Vec::new();
    let mut has_agent = false;
    for account in admin.rows(ACCOUNTS, STATEMENT_TIMEOUT).await? {
        let user = account.text_or_empty("User");
        if !account.is_on("is_replica") && connected_users.contains(&user) {
            has_agent = true;
        }
        accounts.push((user, account.text_or_empty("Host")));
    }

    let heartbeats = admin.first_column(HEARTBEATS, STATEMENT_TIMEOUT).await?;
    let io_threads = admin.rows(IO_THREADS, STATEMENT_TIMEOUT).await?;
    let events = scheduled_events(admin).await?;
    let scheduler = admin.rows(SCHEDULER, STATEMENT_TIMEOUT).await?;
    let persisted = admin.first_column(PERSISTED, STATEMENT_TIMEOUT).await?;

    Ok(Leftovers {
        heartbeats,
        accounts,
        has_agent,
        is_replicating: !io_threads.is_empty(),
        events,
        wants_scheduler: scheduler.iter().any(|row| row.is_on("is_wanted")),
        persisted,
        reload,
    })
}

/// Returns the quoted name of each scheduled event, and whether it is disabled.
async fn scheduled_events(admin: &mut Connection) -> Result<Vec<(String, bool)>, MysqlError> {
    let mut events = Vec::new();
    for row in admin.rows(EVENTS, STATEMENT_TIMEOUT).await? {
        let db = identifier(&row.text_or_empty("db"));
        let name = identifier(&row.text_or_empty("name"));
        events.push((format!("{db}.{name}"), row.is_on("is_off")));
    }
    Ok(events)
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
    /// Reads the session's account as the server has loaded it, whatever the grant tables contain now.
    pub(crate) async fn read(admin: &mut Connection) -> Result<Self, MysqlError> {
        let create_user = loaded_account(admin, STATEMENT_TIMEOUT).await?;
        let account = create_user.trim_start_matches("CREATE USER ");

        // The account's roles may not be in the backup.
        let without_roles = text_before(account, " DEFAULT ROLE ");
        let mut login = text_before(without_roles, " REQUIRE ").to_owned();

        // A plugin without a hash would expire the password.
        let has_hash = login.contains("' AS ");
        if !has_hash {
            login.push_str(" AS ''");
        }

        let mut grants = admin.first_column("SHOW GRANTS", STATEMENT_TIMEOUT).await?;
        grants.retain(|grant| grant.contains(" ON *.* TO "));

        Ok(Self { login, grants })
    }

    /// Returns a statement that only stores this password in `mysql.user`, where a restart finds it.
    pub(crate) fn store_password(&self) -> String {
        let hash = self.login.split_once("' AS ").map_or("''", |(_, hash)| hash);
        format!(
            "UPDATE mysql.user SET plugin = {}, authentication_string = {hash} \
             WHERE CONCAT(User, '@', Host) = CURRENT_USER()",
            literal(self.plugin())
        )
    }

    /// Returns the name of the authentication plugin, or an empty string if the login names none.
    fn plugin(&self) -> &str {
        let from_name = self.login.split(" IDENTIFIED WITH '").nth(1).unwrap_or_default();
        text_before(from_name, "'")
    }

    /// Returns the statements that put the grant tables into effect, and keep this account as it is.
    pub(crate) async fn reload_accounts(&self, admin: &mut Connection) -> Result<Vec<String>, MysqlError> {
        const STORED_ACCOUNT: &str = "SELECT 1 FROM mysql.user WHERE CONCAT(User, '@', Host) = CURRENT_USER()";

        // The dump has replaced `mysql.plugin` too, and Debian's root needs `auth_socket` after a restart.
        let keep_plugin = format!(
            "INSERT IGNORE INTO mysql.plugin SELECT PLUGIN_NAME, PLUGIN_LIBRARY FROM information_schema.PLUGINS \
             WHERE PLUGIN_LIBRARY IS NOT NULL AND PLUGIN_NAME = {}",
            literal(self.plugin())
        );

        let login = &self.login;
        let is_missing = admin.rows(STORED_ACCOUNT, STATEMENT_TIMEOUT).await?.is_empty();
        let mut keep_account = Vec::new();
        if is_missing {
            keep_account.push(format!("CREATE USER IF NOT EXISTS {login}"));
            keep_account.extend_from_slice(&self.grants);
        } else {
            keep_account.push(format!("ALTER USER {login} PASSWORD EXPIRE DEFAULT ACCOUNT UNLOCK"));
        }

        // These form one request, so that an interruption does not leave the backup's password.
        let reload = format!("FLUSH LOCAL PRIVILEGES; {}", keep_account.join("; "));
        Ok(vec![keep_plugin, reload])
    }
}

/// Returns the current account as the server has loaded it, in the form of `SHOW CREATE USER`.
async fn loaded_account(conn: &mut Connection, limit: Duration) -> Result<String, MysqlError> {
    conn.run("SET SESSION print_identified_with_as_hex=ON", limit).await?;
    let row = conn.row("SHOW CREATE USER CURRENT_USER()", limit).await?;
    Ok(row.first_text().unwrap_or_default())
}

/// Returns `text` up to the first `separator`, or all of it if there is none.
fn text_before<'a>(text: &'a str, separator: &str) -> &'a str {
    text.split_once(separator).map_or(text, |(before, _)| before)
}

/// Returns whether the grant tables differ from the account that is logged in, as after loading a full dump. They take
/// effect at the next restart ("When Privilege Changes Take Effect" in the manual). False if they cannot be read.
pub(crate) async fn has_stale_login(conn: &mut Connection, limit: Duration) -> bool {
    StaleLoginCheck::default().run(conn, "", limit).await
}

/// Repeats [`has_stale_login`]. Reads the loaded account only if it or the stored one may have changed.
#[derive(Default)]
pub(crate) struct StaleLoginCheck {
    /// The `accounts_version` and the stored password, if the last check found that password loaded.
    matched: Option<(String, StoredPassword)>,
}

impl StaleLoginCheck {
    /// `accounts_version` must change with each account statement and restart.
    pub(crate) async fn run(&mut self, conn: &mut Connection, accounts_version: &str, limit: Duration) -> bool {
        self.differs(conn, accounts_version, limit).await.unwrap_or(false)
    }

    async fn differs(
        &mut self,
        conn: &mut Connection,
        accounts_version: &str,
        limit: Duration,
    ) -> Result<bool, MysqlError> {
        let stored = stored_password(conn, limit).await?;
        if let Some((version, password)) = &self.matched
            && version == accounts_version
            && stored.as_ref() == Some(password)
        {
            return Ok(false);
        }

        self.matched = None;
        let loaded = loaded_account(conn, limit).await?;
        if stored.as_ref().is_some_and(|stored| is_loaded(stored, &loaded)) {
            self.matched = stored.map(|password| (accounts_version.to_owned(), password));
            return Ok(false);
        }

        // An ALTER USER between the two reads would also explain the difference.
        let is_unchanged = stored == stored_password(conn, limit).await?;
        Ok(is_unchanged)
    }
}

/// An account's password as `mysql.user` has it.
#[derive(PartialEq)]
struct StoredPassword {
    plugin: String,
    hash_hex: String,
    hash_text: String,
}

/// Reads the current account's password. Returns `None` if `mysql.user` lacks the account.
async fn stored_password(conn: &mut Connection, limit: Duration) -> Result<Option<StoredPassword>, MysqlError> {
    const STORED: &str = "SELECT plugin, authentication_string AS text, HEX(authentication_string) AS hex \
         FROM mysql.user WHERE CONCAT(User, '@', Host) = CURRENT_USER()";

    let rows = conn.rows(STORED, limit).await?;
    Ok(rows.first().map(|row| StoredPassword {
        plugin: row.text_or_empty("plugin"),
        hash_hex: row.text_or_empty("hex"),
        hash_text: row.text_or_empty("text"),
    }))
}

/// Returns whether `loaded`, the output of `SHOW CREATE USER`, has the stored plugin and hash.
fn is_loaded(stored: &StoredPassword, loaded: &str) -> bool {
    if !loaded.contains(&stored.plugin) {
        return false;
    }
    if stored.hash_hex.is_empty() {
        return !loaded.contains("' AS ");
    }

    // MySQL prints a hash as an escaped string if it is printable, and otherwise in hexadecimal.
    let unquoted = |text: &str| text.replace(['\\', '\''], "");
    loaded.contains(&stored.hash_hex) || unquoted(loaded).contains(&unquoted(&stored.hash_text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_recognised_in_each_form() {
        let matches = |hex: &str, text: &str, shown: &str| {
            let loaded = format!("CREATE USER `a`@`%` IDENTIFIED WITH 'sha2'{shown} REQUIRE NONE");
            let stored = StoredPassword {
                plugin: "sha2".to_owned(),
                hash_hex: hex.to_owned(),
                hash_text: text.to_owned(),
            };
            is_loaded(&stored, &loaded)
        };
        assert!(matches("2441", "$A", " AS 0x2441") && matches("", "", ""));
        assert!(matches("00", r#"$A'b"c\d"#, r#" AS '$A\'b\"c\\d'"#) && matches("00", "$A'b", " AS '$A''b'"));
        assert!(!matches("2442", "$B", " AS 0x2441") && !matches("", "", " AS 0x2441") && !matches("2441", "$A", ""));
    }
}
