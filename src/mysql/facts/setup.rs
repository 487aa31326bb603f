//! Reads the parts of a server's setup that do not move with the primary role. Changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, Target, within};
use crate::mysql::replication::channel;
use crate::mysql::replication::channel_options::{ChannelOptions, offers_tls, parse_account};
use crate::mysql::sessions::dump_threads;
use mysql_ha_core::model::facts::DumpThread;
use mysql_ha_core::model::gtid::GtidSet;

const PLUGINS: &str = "SELECT LOWER(PLUGIN_NAME) AS name, PLUGIN_TYPE AS kind \
     FROM information_schema.PLUGINS WHERE PLUGIN_STATUS = 'ACTIVE'";

const COMPONENTS: &str = "SELECT SUBSTRING_INDEX(component_urn, '/', -1) FROM mysql.component";

const ACCOUNTS: &str = "SELECT CONCAT(User, '@', Host) FROM mysql.user";

const SUMMARY: &str = "SELECT @@global.event_scheduler AS scheduler, \
     @@global.gtid_executed AS executed, @@global.gtid_purged AS purged, \
     EXISTS (SELECT 1 FROM information_schema.EVENTS WHERE STATUS <> 'DISABLED') AS has_events, \
     EXISTS (SELECT 1 FROM performance_schema.replication_connection_configuration \
             WHERE SOURCE_CONNECTION_AUTO_FAILOVER = '1') AS auto_failover";

const FILTERS: &str = "SELECT CHANNEL_NAME AS channel, CONCAT(FILTER_NAME, '=', FILTER_RULE) AS rule \
     FROM performance_schema.replication_applier_filters WHERE CONFIGURED_BY LIKE '%FOR_CHANNEL' AND FILTER_RULE <> ''";

const NEXT_START: &str = "SELECT VARIABLE_NAME AS Variable_name, \
     IF(UPPER(VARIABLE_VALUE) IN ('OFF', '0'), 'OFF', 'ON') AS Value FROM performance_schema.persisted_variables \
     WHERE VARIABLE_NAME = 'relay_log_recovery' AND @@global.persisted_globals_load";

#[derive(Debug, Clone, Default)]
pub struct Setup {
    pub event_scheduler: bool,
    /// Whether any event would run on a primary.
    pub has_events: bool,
    /// Whether the server accepts TLS connections.
    pub offers_tls: bool,
    /// Whether the managed channel has `SOURCE_SSL=1`.
    pub channel_tls: bool,
    /// Whether the managed channel logs in with a fixed RSA key (`SOURCE_PUBLIC_KEY_PATH`).
    pub pinned_key: bool,
    /// Whether a channel has `SOURCE_CONNECTION_AUTO_FAILOVER=1`.
    pub auto_failover: bool,
    /// The managed channel's `PRIVILEGE_CHECKS_USER`, as `user@host`.
    pub applier_account: Option<String>,
    /// All accounts as `user@host`. `None` without the optional privilege to read them.
    pub accounts: Option<Vec<String>>,
    /// Filters that are set for the managed channel only.
    pub channel_filters: Vec<String>,
    /// The names of the channels that the agent does not manage.
    pub extra_channels: Vec<String>,
    /// The clients that stream the binary log.
    pub binlog_clients: Vec<DumpThread>,
    pub executed: GtidSet,
    /// The transactions that are not in its binary logs.
    pub purged: GtidSet,
    /// All global variables.
    pub variables: BTreeMap<String, String>,
    /// The active plugins and the components, with their types.
    pub plugins: BTreeMap<String, String>,
}

/// Connects to `target` and reads its setup, all within `limit`. `schema` is `heartbeat.schema`.
///
/// # Errors
/// Returns the [`MysqlError`] of the login or of the first query that fails.
pub async fn read(target: &Target, schema: &str, limit: Duration) -> Result<Setup, MysqlError> {
    let work = async {
        let mut server = Connection::open(target, limit).await?;
        query(&mut server, schema, limit).await
    };
    within(limit, &target.location().to_string(), work).await
}

/// Reads the setup on an open connection. `limit` applies to each statement.
async fn query(server: &mut Connection, schema: &str, limit: Duration) -> Result<Setup, MysqlError> {
    let channels = channel::read(server, schema, limit).await?;
    let managed_name = channels.managed.as_ref().map(channel::name);
    let options = ChannelOptions::read(server, channels.managed.as_ref())
        .await?
        .unwrap_or_default();

    let summary = server.subqueries(SUMMARY, limit).await?;
    let mut filters = server.rows(FILTERS, limit).await?;
    filters.retain(|row| row.text("channel") == managed_name);

    let variables = variables(server, limit).await?;
    let plugins = plugins_and_components(server, &variables, limit).await?;
    let accounts = server.first_column(ACCOUNTS, limit).await.ok();
    let applier = options.get("PRIVILEGE_CHECKS_USER").and_then(parse_account);

    Ok(Setup {
        event_scheduler: summary.is_on("scheduler"),
        has_events: summary.is_on("has_events"),
        offers_tls: offers_tls(server).await?,
        channel_tls: options.uses_tls(),
        pinned_key: !options.uses_tls() && options.get("SOURCE_PUBLIC_KEY_PATH").is_some(),
        auto_failover: summary.is_on("auto_failover"),
        applier_account: applier.map(|(user, host)| format!("{user}@{host}")),
        accounts,
        channel_filters: filters.iter().map(|row| row.text_or_empty("rule")).collect(),
        extra_channels: channels.extra,
        binlog_clients: dump_threads::read(server, limit).await?,
        executed: summary.gtids("executed", server.at())?,
        purged: summary.gtids("purged", server.at())?,
        variables,
        plugins,
    })
}

/// Reads [`Setup::plugins`]. `variables` are the server's global variables.
async fn plugins_and_components(
    server: &mut Connection,
    variables: &BTreeMap<String, String>,
    limit: Duration,
) -> Result<BTreeMap<String, String>, MysqlError> {
    let mut kinds = BTreeMap::new();
    for plugin in server.rows(PLUGINS, limit).await? {
        if let Some(name) = plugin.text("name")
            && let Some(kind) = plugin.text("kind")
        {
            kinds.insert(name, kind);
        }
    }

    // The privilege on `mysql.component` is optional. Most components also show in the names of their variables.
    let mut components = server.first_column(COMPONENTS, limit).await.unwrap_or_default();
    for variable in variables.keys() {
        if let Some((prefix, _)) = variable.split_once('.') {
            components.push(format!("component_{prefix}"));
        }
    }

    for name in components {
        kinds.insert(name, "COMPONENT".to_owned());
    }
    Ok(kinds)
}

/// Reads all global variables, and the status `innodb_redo_log_enabled`. Values may be secret.
/// `relay_log_recovery` acts only at startup, so its persisted value counts.
pub(crate) async fn variables(
    server: &mut Connection,
    limit: Duration,
) -> Result<BTreeMap<String, String>, MysqlError> {
    let globals = server.rows("SHOW GLOBAL VARIABLES", limit).await?;
    let redo_log = server
        .rows("SHOW GLOBAL STATUS LIKE 'Innodb_redo_log_enabled'", limit)
        .await?;
    // Without access to the table, the current value stands.
    let persisted = server.rows(NEXT_START, limit).await.unwrap_or_default();

    let mut variables = BTreeMap::new();
    for row in globals.iter().chain(&redo_log).chain(&persisted) {
        let name = row.text_or_empty("Variable_name").to_lowercase();
        variables.insert(name, row.lossy_text("Value"));
    }
    Ok(variables)
}
