//! The server that is being restored, through an administrator's account. Nothing here is logged.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::logs::unused_server_id;
use super::objects::{self, Object, SYSTEM_SCHEMAS};
use crate::mysql::actions::control::{ControlError, Settings};
use crate::mysql::actions::{clone, events, replicate};
use crate::mysql::admin::restored::AdminLogin;
use crate::mysql::connection::dialect::Version;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::WithOperation;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, identifier, literal};
use crate::mysql::facts;
use crate::mysql::replication::channel_options::ChannelOptions;
use crate::mysql::replication::heartbeat_table::{self, Conflict};
use crate::mysql::replication::{channel, semisync};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;
use crate::store;
use mysql_ha_core::model::facts::Channel;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::rejoin::TableName;

/// The channel that replays the logs.
const CHANNEL: &str = "mysql_ha_restore";
/// Dropping a large schema, or rolling back a large transaction, can take long.
const TIMEOUT: Duration = Duration::from_hours(1);
/// The global variables that [`Server::isolate`] or a dump changes.
const OVERRIDDEN_VARIABLES: [&str; 6] = [
    "server_id",
    "innodb_strict_mode",
    "replica_exec_mode",
    "event_scheduler",
    "log_bin_trust_function_creators",
    "innodb_stats_auto_recalc",
];

/// What a restore overrides on the server, and must put back even after an interruption.
#[derive(Serialize, Deserialize)]
pub(crate) struct Original {
    /// Each global variable, with its value in SQL.
    variables: BTreeMap<String, String>,
    pub login: AdminLogin,
    /// See [`Server::other_passwords`].
    #[serde(default)]
    other_passwords: Vec<String>,
    /// See [`Server::extensions`].
    #[serde(default)]
    extensions: Vec<String>,
}

impl Original {
    /// Returns what must follow a dump's schema `mysql` at once, or a crash of mysqld would lock us out.
    pub(crate) fn after_system_tables(&self) -> String {
        let mut statements = vec![self.login.store_password()];
        statements.extend_from_slice(&self.extensions);
        statements.join("; ") + ";"
    }
}

/// What a replay on top of a dump of some schemas is limited to. The default is no limit.
#[derive(Default)]
pub(crate) struct Filters {
    pub schemas: Vec<String>,
    /// Their tables that the dump lacks.
    pub ignored: Vec<TableName>,
}

impl Filters {
    /// Returns the statement that sets them on the replay's channel, if there are any.
    fn statement(&self) -> Option<String> {
        if self.schemas.is_empty() {
            return None;
        }

        let pattern = |schema: &String| {
            let escaped = schema.replace('\\', r"\\").replace('_', r"\_").replace('%', r"\%");
            literal(&format!("{escaped}.%"))
        };
        let wanted: Vec<String> = self.schemas.iter().map(pattern).collect();
        let ignored: Vec<String> = self.ignored.iter().map(TableName::quoted).collect();
        Some(format!(
            "CHANGE REPLICATION FILTER REPLICATE_WILD_DO_TABLE = ({}), REPLICATE_IGNORE_TABLE = ({}) \
             FOR CHANNEL '{CHANNEL}'",
            wanted.join(", "),
            ignored.join(", ")
        ))
    }
}

pub(crate) struct Server {
    conn: LazyConnection,
}

impl Server {
    /// Connects on first use.
    pub(crate) fn new(admin: Target) -> Self {
        Self {
            conn: LazyConnection::without_lock_timeout(admin),
        }
    }

    pub(crate) fn admin(&self) -> &Target {
        self.conn.target()
    }

    /// Returns the connection, which does not log even if it is a new one.
    async fn session(&mut self) -> Result<&mut Connection, MysqlError> {
        self.conn
            .run(&format!("{DISABLE_LOGGING}, foreign_key_checks=0"), STATEMENT_TIMEOUT)
            .await?;
        self.conn.open(STATEMENT_TIMEOUT).await
    }

    pub(crate) async fn run(&mut self, sql: &str) -> Result<(), MysqlError> {
        self.session().await?.run(sql, TIMEOUT).await
    }

    pub(crate) async fn variable(&mut self, name: &str) -> Result<String, MysqlError> {
        let row = self
            .conn
            .row(&format!("SELECT @@global.{name}"), STATEMENT_TIMEOUT)
            .await?;
        Ok(row.first_text().unwrap_or_default())
    }

    pub(crate) async fn version(&mut self) -> Result<Version, MysqlError> {
        Ok(Version::parse(&self.variable("version").await?).unwrap_or(Version::OLDEST))
    }

    pub(crate) async fn executed(&mut self) -> Result<GtidSet, MysqlError> {
        Ok(self.conn.gtids(TIMEOUT).await?.executed)
    }

    /// Returns the replication channels.
    pub(crate) async fn channels(&mut self) -> Result<Vec<Channel>, MysqlError> {
        let rows = self.conn.rows("SHOW REPLICA STATUS", TIMEOUT).await?;
        rows.iter()
            .map(|row| facts::channel(row, &self.conn.address()))
            .collect()
    }

    /// Returns the replication channels, except the one that an interrupted replay has left.
    pub(crate) async fn own_channels(&mut self) -> Result<Vec<Channel>, MysqlError> {
        let rows = self.conn.rows("SHOW REPLICA STATUS", TIMEOUT).await?;
        rows.iter()
            .filter(|row| channel::name(row) != CHANNEL)
            .map(|row| facts::channel(row, &self.conn.address()))
            .collect()
    }

    /// Reads what [`Self::isolate`] and a dump would change. `saved` is the result of an interrupted run.
    pub(crate) async fn original(&mut self, saved: Option<Original>) -> Result<Original, MysqlError> {
        let mut variables = BTreeMap::new();
        for name in OVERRIDDEN_VARIABLES {
            variables.insert(name.to_owned(), self.variable(name).await?);
        }
        // `event_scheduler=DISABLED` cannot be changed at runtime.
        variables.retain(|_, value| value != "DISABLED");

        // The interrupted run may have used another administrator, or have left the grant tables unreadable.
        let login = AdminLogin::read(self.session().await?).await;
        if let Some(saved) = saved {
            variables.extend(saved.variables);
            return Ok(Original {
                variables,
                login: login.unwrap_or(saved.login),
                ..saved
            });
        }

        Ok(Original {
            variables,
            login: login?,
            other_passwords: self.other_passwords().await?,
            extensions: self.extensions().await?,
        })
    }

    /// Returns statements that record the plugins and components that are installed now. A dump has those of another
    /// server and another time.
    async fn extensions(&mut self) -> Result<Vec<String>, MysqlError> {
        const INSERTS: &str = "SELECT CONCAT('INSERT INTO mysql.plugin VALUES (', QUOTE(name), ', ', QUOTE(dl), ')') \
             FROM mysql.plugin UNION ALL SELECT CONCAT('INSERT INTO mysql.component VALUES (', component_id, ', ', \
             component_group_id, ', ', QUOTE(component_urn), ')') FROM mysql.component";

        let mut statements = vec![
            "DELETE FROM mysql.plugin".to_owned(),
            "DELETE FROM mysql.component".to_owned(),
        ];
        statements.extend(self.conn.first_column(INSERTS, STATEMENT_TIMEOUT).await?);
        Ok(statements)
    }

    /// Loads the clone plugin, unless the server has it, and adds it to what the `original` keeps.
    pub(crate) async fn load_clone_plugin(&mut self, original: &mut Original) -> Result<(), MysqlError> {
        if clone::has_plugin(self.admin()).await? {
            return Ok(());
        }

        self.allow_changes().await?;
        // An interrupted load may have left the row of the dump's server.
        self.run("DELETE FROM mysql.plugin WHERE name = 'clone'").await?;
        self.run(clone::INSTALL).await?;

        let keep = "REPLACE INTO mysql.plugin VALUES ('clone', 'mysql_clone.so')";
        original.extensions.push(keep.to_owned());
        Ok(())
    }

    /// Returns statements that store the present passwords of the administrator's accounts for other hosts, such as
    /// `root@'%'`. They create no account, because the replay would stop at its `CREATE USER`.
    ///
    /// Omits an account with two passwords. A replayed `RETAIN CURRENT PASSWORD` would keep the wrong one.
    async fn other_passwords(&mut self) -> Result<Vec<String>, MysqlError> {
        let user = literal(self.admin().user());
        let sql = format!(
            "SELECT Host, plugin, HEX(authentication_string) AS hash FROM mysql.user \
             WHERE User = {user} AND CONCAT(User, '@', Host) <> CURRENT_USER() \
             AND User_attributes->'$.additional_password' IS NULL"
        );

        let mut statements = Vec::new();
        for account in self.conn.rows(&sql, STATEMENT_TIMEOUT).await? {
            let host = literal(&account.text_or_empty("Host"));
            let plugin = literal(&account.text_or_empty("plugin"));
            let hash = account.text_or_empty("hash");
            statements.push(format!(
                "UPDATE mysql.user SET plugin = {plugin}, authentication_string = X'{hash}' \
                 WHERE User = {user} AND Host = {host}"
            ));
        }
        Ok(statements)
    }

    /// Saves the options of this member's own channel, from which the agent later creates it again.
    pub(crate) async fn save_channel(&mut self, user: &str, state_dir: &Path) -> Result<(), ControlError> {
        const DOING: &str = "reading the channel options";

        let channels = self.conn.rows("SHOW REPLICA STATUS", TIMEOUT).await.doing(DOING)?;
        let own_channel = channels
            .iter()
            .find(|row| channel::name(row) != CHANNEL && row.text_or_empty("Source_User") == user);

        let Some(options) = ChannelOptions::read(&mut self.conn, own_channel).await.doing(DOING)? else {
            return Ok(());
        };
        store::channel_options(state_dir)
            .write(&options)
            .map_err(|error| ControlError::NotInForce(error.message()))
    }

    /// Stops everything else that could change the data or hold a lock. Spares the sessions of `agent_user`.
    ///
    /// The server gets an unused `server_id`, or replication would skip the transactions that it has once written.
    pub(crate) async fn isolate(&mut self, original: &Original, agent_user: &str) -> Result<(), ControlError> {
        const DOING: &str = "preparing the server";

        if original.variables.contains_key("event_scheduler") {
            self.run("SET GLOBAL event_scheduler=OFF").await.doing(DOING)?;
        }
        self.disconnect_clients(agent_user).await.doing(DOING)?;
        self.remove_channels().await.doing(DOING)?;
        semisync::set_replica(&mut self.conn, false).await?;
        semisync::disable_source(&mut self.conn).await?;

        let server_id = unused_server_id();
        let sql = format!(
            "SET GLOBAL read_only=ON, offline_mode=OFF, log_bin_trust_function_creators=ON, innodb_strict_mode=OFF, \
             replica_exec_mode=STRICT, server_id={server_id}"
        );
        self.run(&sql).await.doing(DOING)
    }

    /// Undoes [`Self::isolate`], except that the server has no channel.
    pub(crate) async fn reset_settings(&mut self, original: &Original) -> Result<(), MysqlError> {
        self.remove_channels().await?;
        self.run("SET PERSIST super_read_only=ON").await?;
        for (name, value) in &original.variables {
            self.run(&format!("SET GLOBAL {name}={value}")).await?;
        }
        Ok(())
    }

    async fn disconnect_clients(&mut self, agent_user: &str) -> Result<(), MysqlError> {
        let sql = format!(
            "SELECT ID FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() \
             AND USER NOT IN ({}, 'system user', 'event_scheduler')",
            literal(agent_user)
        );
        let sessions = self.conn.rows(&sql, STATEMENT_TIMEOUT).await?;

        let ids = sessions.iter().filter_map(|row| row.number("ID")).collect();
        self.conn.kill(ids).await
    }

    pub(crate) async fn remove_channels(&mut self) -> Result<(), MysqlError> {
        self.run("STOP REPLICA").await?;
        self.run("RESET REPLICA ALL").await
    }

    /// Lets administrators write. `read_only` stays on.
    async fn allow_changes(&mut self) -> Result<(), MysqlError> {
        self.run("SET GLOBAL super_read_only=OFF").await
    }

    /// Drops all user schemas, the binary logs and the GTIDs.
    pub(crate) async fn erase(&mut self) -> Result<(), MysqlError> {
        self.allow_changes().await?;
        for xid in self.prepared_transactions().await? {
            self.run(&format!("XA ROLLBACK {xid}")).await?;
        }

        let sql =
            format!("SELECT SCHEMA_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME NOT IN {SYSTEM_SCHEMAS}");
        for schema in self.conn.first_column(&sql, TIMEOUT).await? {
            self.run(&format!("ALTER SCHEMA {} READ ONLY=0", identifier(&schema)))
                .await?;
            self.run(&format!("DROP DATABASE IF EXISTS {}", identifier(&schema)))
                .await?;
        }

        self.reset_logs().await
    }

    /// Returns the statement that creates `schema` with the collation that it has now, if it exists.
    pub(crate) async fn schema_definition(&mut self, schema: &str) -> Result<String, MysqlError> {
        let sql = format!(
            "SELECT CONCAT('COLLATE ', DEFAULT_COLLATION_NAME) FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = {}",
            literal(schema)
        );
        let collation = self.conn.first_column(&sql, STATEMENT_TIMEOUT).await?.concat();
        Ok(format!("CREATE SCHEMA {} {collation}", identifier(schema)))
    }

    /// Makes the replay leave out these transactions.
    pub(crate) async fn skip(&mut self, gtids: &GtidSet) -> Result<(), MysqlError> {
        let missing = gtids.subtract(&self.executed().await?);
        if missing.is_empty() {
            return Ok(());
        }
        self.run(&format!("SET GLOBAL gtid_purged='+{missing}'")).await
    }

    /// Makes the replay overwrite a row that is already there, and go on if one is missing.
    pub(crate) async fn ignore_conflicts(&mut self) -> Result<(), MysqlError> {
        self.run("SET GLOBAL replica_exec_mode=IDEMPOTENT").await
    }

    /// Drops a general tablespace, if it exists. A dump neither drops nor creates those.
    pub(crate) async fn drop_tablespace(&mut self, name: &str) -> Result<(), MysqlError> {
        let sql = format!(
            "SELECT 1 FROM information_schema.INNODB_TABLESPACES WHERE SPACE_TYPE = 'General' AND NAME = {}",
            literal(name)
        );
        if self.conn.rows(&sql, TIMEOUT).await?.is_empty() {
            return Ok(());
        }

        self.run(&format!("DROP TABLESPACE {}", identifier(name))).await
    }

    /// Resolves a conflict in the heartbeat table of `schema`. Returns whether one has stopped the applier.
    pub(crate) async fn resolve_heartbeat_conflict(
        &mut self,
        source: &Target,
        schema: &str,
    ) -> Result<bool, MysqlError> {
        let Some(conflict) = Conflict::read(&mut self.conn, schema).await? else {
            return Ok(false);
        };

        let local = Connection::open(self.admin(), STATEMENT_TIMEOUT).await?;
        let source = Connection::open(source, STATEMENT_TIMEOUT).await?;
        self.run("SET GLOBAL super_read_only=OFF").await?;
        let resolved = heartbeat_table::resolve(&conflict, local, Some(source), schema).await;
        self.run("SET GLOBAL super_read_only=ON").await?;
        resolved?;
        Ok(true)
    }

    /// See [`objects::list`].
    pub(crate) async fn objects(&mut self, heartbeat: &str) -> Result<Vec<Object>, MysqlError> {
        objects::list(self.session().await?, heartbeat).await
    }

    /// Returns the id of each prepared XA transaction, in SQL.
    pub(crate) async fn prepared_transactions(&mut self) -> Result<Vec<String>, MysqlError> {
        let rows = self.conn.rows("XA RECOVER CONVERT XID", TIMEOUT).await?;
        Ok(rows.iter().filter_map(xid_literal).collect())
    }

    /// Deletes the binary logs and the GTIDs.
    async fn reset_logs(&mut self) -> Result<(), MysqlError> {
        let sql = self.version().await?.reset_binary_logs();
        self.run(sql).await
    }

    /// Makes a loaded dump with these `gtids` effective and durable.
    pub(crate) async fn finish_load(&mut self, original: &Original, gtids: &GtidSet) -> Result<(), MysqlError> {
        self.keep_extensions(original).await?;
        self.keep_login(original).await?;

        self.reset_logs().await?;
        self.run(&format!("SET GLOBAL gtid_purged='{gtids}'")).await?;
        self.run("FLUSH LOCAL TABLES").await?;
        self.run("FLUSH LOCAL ENGINE LOGS").await
    }

    /// Records the plugins and components that the server had before the load.
    pub(crate) async fn keep_extensions(&mut self, original: &Original) -> Result<(), MysqlError> {
        self.allow_changes().await?;
        for sql in &original.extensions {
            match self.run(sql).await {
                // An interrupted load has dropped the table. The clone that must follow brings it back.
                Err(error) if error.is_missing_table() => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Puts the grant tables into effect, with the administrator's present passwords.
    pub(crate) async fn keep_login(&mut self, original: &Original) -> Result<(), MysqlError> {
        self.allow_changes().await?;

        let statements = original.login.reload_accounts(self.session().await?).await?;
        for sql in original.other_passwords.iter().chain(&statements) {
            self.run(sql).await?;
        }
        Ok(())
    }

    /// Makes the events that this server has once owned look inherited, so that its promotion enables them.
    pub(crate) async fn disown_events(&mut self, original: &Original) -> Result<(), MysqlError> {
        let Some(server_id) = original.variables.get("server_id") else {
            return Ok(());
        };

        let version = self.version().await?;
        self.allow_changes().await?;
        events::disown(self.session().await?, server_id, version).await
    }

    /// Replicates from `source` until the first transaction of `stop`.
    pub(crate) async fn start_replay(
        &mut self,
        source: &Target,
        settings: &Settings,
        state_dir: &Path,
        filters: &Filters,
        stop: &GtidSet,
    ) -> Result<(), MysqlError> {
        let mut options: ChannelOptions = store::channel_options(state_dir).read().unwrap_or_default();
        CHANNEL.clone_into(&mut options.name);
        options.set("SOURCE_DELAY", "0");
        let ca = self.variable("ssl_ca").await?;

        self.run("SET GLOBAL super_read_only=ON").await?;
        self.remove_channels().await?;

        let create_channel = replicate::new_channel_statement(source, settings, ca, options);
        self.run(&create_channel).await?;
        if let Some(set_filters) = filters.statement() {
            self.run(&set_filters).await?;
        }

        let start = format!("START REPLICA UNTIL SQL_BEFORE_GTIDS='{stop}' FOR CHANNEL '{CHANNEL}'");
        self.run(&start).await
    }

    /// Stops the IO thread, which would fill the disk with everything after the target.
    pub(crate) async fn stop_receiving(&mut self) -> Result<(), MysqlError> {
        self.run("STOP REPLICA IO_THREAD").await
    }

    /// Asks mysqld's supervisor for a restart. Fails without one.
    pub(crate) async fn restart(&mut self) -> Result<(), MysqlError> {
        self.run("RESTART").await
    }
}

/// Formats a row of `XA RECOVER CONVERT XID` as the argument of `XA ROLLBACK`. Returns `None` if it is malformed.
fn xid_literal(row: &Row) -> Option<String> {
    let data = row.text("data")?;
    let hex = data.strip_prefix("0x")?;

    let global_bytes: usize = row.number_as("gtrid_length")?;
    let (global, branch) = hex.split_at_checked(global_bytes * 2)?;
    Some(format!("X'{global}', X'{branch}', {}", row.number("formatID")?))
}

#[cfg(test)]
mod tests {
    use support::stored;

    use super::*;

    #[test]
    fn the_stored_settings_of_every_release_open() {
        for (commit, scene) in stored::scenes("state/restoring") {
            let text = &scene.files["restore.json"];
            let original: Original = serde_json::from_str(text).expect(&commit);
            assert_eq!(original.variables["server_id"], "3", "{commit}");
            stored::assert_no_value_lost(&commit, text, &serde_json::to_string(&original).unwrap());
        }
    }
}
