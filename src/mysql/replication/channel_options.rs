//! Carries the operator's channel options over to a channel that the agent creates. See `docs/reference/channels.md`.
//!
//! An existing channel needs nothing: `CHANGE REPLICATION SOURCE` keeps the options that it does not name.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use super::channel;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::outcome::{ControlError, WithOperation};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, literal};
use crate::store::{self, StateFile, StoreError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long to wait for another member or for the disk. Either may hang.
const OPTIONAL_STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// How a value is written in SQL.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    Flag,
    Number,
    Keyword,
    Account,
}

/// Each option of `CHANGE REPLICATION SOURCE` that is carried over, with its column in `performance_schema`.
const OPTIONS: [(&str, &str, Kind); 21] = [
    ("SOURCE_SSL", "SSL_ALLOWED", Kind::Flag),
    ("SOURCE_SSL_CA", "SSL_CA_FILE", Kind::Text),
    ("SOURCE_SSL_CAPATH", "SSL_CA_PATH", Kind::Text),
    ("SOURCE_SSL_CERT", "SSL_CERTIFICATE", Kind::Text),
    ("SOURCE_SSL_KEY", "SSL_KEY", Kind::Text),
    ("SOURCE_SSL_CIPHER", "SSL_CIPHER", Kind::Text),
    ("SOURCE_SSL_CRL", "SSL_CRL_FILE", Kind::Text),
    ("SOURCE_SSL_CRLPATH", "SSL_CRL_PATH", Kind::Text),
    (
        "SOURCE_SSL_VERIFY_SERVER_CERT",
        "SSL_VERIFY_SERVER_CERTIFICATE",
        Kind::Flag,
    ),
    ("SOURCE_TLS_VERSION", "TLS_VERSION", Kind::Text),
    ("SOURCE_TLS_CIPHERSUITES", "TLS_CIPHERSUITES", Kind::Text),
    ("SOURCE_PUBLIC_KEY_PATH", "PUBLIC_KEY_PATH", Kind::Text),
    ("SOURCE_COMPRESSION_ALGORITHMS", "COMPRESSION_ALGORITHM", Kind::Text),
    ("SOURCE_ZSTD_COMPRESSION_LEVEL", "ZSTD_COMPRESSION_LEVEL", Kind::Number),
    ("SOURCE_BIND", "NETWORK_INTERFACE", Kind::Text),
    ("NETWORK_NAMESPACE", "NETWORK_NAMESPACE", Kind::Text),
    ("SOURCE_DELAY", "DESIRED_DELAY", Kind::Number),
    ("PRIVILEGE_CHECKS_USER", "PRIVILEGE_CHECKS_USER", Kind::Account),
    ("REQUIRE_ROW_FORMAT", "REQUIRE_ROW_FORMAT", Kind::Flag),
    (
        "REQUIRE_TABLE_PRIMARY_KEY_CHECK",
        "REQUIRE_TABLE_PRIMARY_KEY_CHECK",
        Kind::Keyword,
    ),
    ("GTID_ONLY", "GTID_ONLY", Kind::Flag),
];

/// Options that describe one host and are never copied from another member.
const HOST_SPECIFIC: [&str; 3] = ["SOURCE_BIND", "NETWORK_NAMESPACE", "SOURCE_DELAY"];

/// The server's own TLS files, by the name of the option that may refer to each.
const TLS_FILES: &str = "SELECT @@global.ssl_ca AS SOURCE_SSL_CA, @@global.ssl_cert AS SOURCE_SSL_CERT, \
     @@global.ssl_key AS SOURCE_SSL_KEY";

/// How well a channel is protected. A greater value is stricter, and checking the host name outranks having a CA.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    Unencrypted,
    Encrypted { checks_host_name: bool, has_ca: bool },
}

/// A channel's name and options. The values are untrusted until [`ChannelOptions::clauses`] quotes them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChannelOptions {
    pub(crate) name: String,
    values: BTreeMap<String, String>,
}

impl ChannelOptions {
    /// Reads the options of the channel whose `SHOW REPLICA STATUS` row is `status`. `None` without a channel.
    pub(crate) async fn read(connection: &mut impl Queries, status: Option<&Row>) -> Result<Option<Self>, MysqlError> {
        let Some(name) = status.map(channel::name) else {
            return Ok(None);
        };

        // All columns, because they differ between versions.
        let sql = format!(
            "SELECT * FROM performance_schema.replication_connection_configuration \
             JOIN performance_schema.replication_applier_configuration USING (CHANNEL_NAME) WHERE CHANNEL_NAME = {}",
            literal(&name)
        );
        let Some(row) = connection.query(&sql, STATEMENT_TIMEOUT).await?.pop() else {
            return Ok(None);
        };

        let mut options = Self {
            name,
            values: BTreeMap::new(),
        };
        for (option, column, _) in OPTIONS {
            let value = row.text_or_empty(column);
            if !value.is_empty() {
                options.set(option, &value);
            }
        }
        Ok(Some(options))
    }

    pub(crate) fn get(&self, option: &str) -> Option<&str> {
        self.values.get(option).map(String::as_str)
    }

    pub(crate) fn set(&mut self, option: &str, value: &str) {
        self.values.insert(option.to_owned(), value.to_owned());
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.get("SOURCE_SSL") == Some("YES")
    }

    /// Returns how strict the TLS options are.
    fn protection(&self) -> Protection {
        if !self.uses_tls() {
            return Protection::Unencrypted;
        }

        Protection::Encrypted {
            checks_host_name: self.get("SOURCE_SSL_VERIFY_SERVER_CERT") == Some("YES"),
            has_ca: self.get("SOURCE_SSL_CA").is_some() || self.get("SOURCE_SSL_CAPATH").is_some(),
        }
    }

    /// Takes the TLS options of `other` if they are stricter.
    fn upgrade_tls(&mut self, other: Self) {
        if other.protection() <= self.protection() {
            return;
        }

        for (option, value) in other.values {
            if option.starts_with("SOURCE_SSL") || option.starts_with("SOURCE_TLS") {
                self.values.insert(option, value);
            }
        }
    }

    /// Returns `, OPTION=value` for each option.
    pub(crate) fn clauses(&self) -> String {
        let mut clauses = String::new();
        for (option, _, kind) in OPTIONS {
            if let Some(sql) = self.sql_value(option, kind) {
                clauses.push_str(&format!(", {option}={sql}"));
            }
        }
        clauses
    }

    /// Returns an option's value as safe SQL. `None` if it is unset, malformed, or a flag that can be left out.
    fn sql_value(&self, option: &str, kind: Kind) -> Option<String> {
        let value = self.get(option)?;

        match kind {
            Kind::Text => Some(literal(value)),
            Kind::Flag if value == "YES" || value == "1" => Some("1".to_owned()),
            // Only SOURCE_SSL is ever on by default (9.x), and 8.0.26 does not know GTID_ONLY.
            Kind::Flag if option == "SOURCE_SSL" => Some("0".to_owned()),
            Kind::Flag => None,
            Kind::Number => value.parse::<u32>().ok().map(|number| number.to_string()),
            Kind::Keyword if value.bytes().all(|byte| byte.is_ascii_uppercase()) => Some(value.to_owned()),
            Kind::Keyword => None,
            Kind::Account => {
                let (user, host) = parse_account(value)?;
                Some(format!("{}@{}", literal(&user), literal(&host)))
            }
        }
    }
}

/// Splits `'user'@'host'` as `performance_schema` prints it, with backslash escapes.
pub(crate) fn parse_account(text: &str) -> Option<(String, String)> {
    let (user, host) = text.strip_circumfix('\'', '\'')?.rsplit_once("'@'")?;
    let unescape = |part: &str| part.replace(r"\'", "'").replace(r"\\", r"\");
    Some((unescape(user), unescape(host)))
}

/// Where the options for a new channel come from, apart from its source.
#[derive(Debug, Default)]
pub(crate) struct OptionStore {
    /// A copy of the state file, in case the disk fails.
    saved: Option<ChannelOptions>,
    file: Option<StateFile<ChannelOptions>>,
    cluster: Option<watch::Receiver<Arc<ClusterSnapshot>>>,
}

impl OptionStore {
    pub(crate) fn new(state_dir: &Path, cluster: watch::Receiver<Arc<ClusterSnapshot>>) -> Self {
        Self {
            saved: None,
            file: Some(store::channel_options(state_dir)),
            cluster: Some(cluster),
        }
    }

    /// Returns the saved options. `None` if there are none, or if the state file cannot be read.
    pub(crate) async fn load(&self) -> Option<ChannelOptions> {
        match &self.saved {
            Some(saved) => Some(saved.clone()),
            None => self.access_file(StateFile::try_read).await.flatten(),
        }
    }

    pub(crate) async fn save(&mut self, options: ChannelOptions) {
        self.saved = Some(options.clone());
        self.access_file(move |file| file.write(&options)).await;
    }

    /// Drops the saved options once the server has a channel again. They would become stale.
    pub(crate) async fn clear(&mut self) {
        self.saved = None;
        self.access_file(StateFile::remove).await;
    }

    /// Runs `access` on the state file. Returns `None` if no file is configured or the access fails. A failing disk
    /// must not stop a role change, so errors are only logged.
    async fn access_file<T: Send + 'static>(
        &self,
        access: impl FnOnce(&StateFile<ChannelOptions>) -> Result<T, StoreError> + Send + 'static,
    ) -> Option<T> {
        let file = self.file.clone()?;
        let result = store::with_timeout(OPTIONAL_STEP_TIMEOUT, move || access(&file)).await;
        if let Err(error) = &result {
            let warning = Message::new("cannot access channel.json").with_hint("check state_dir");
            tracing::warn!(event = "channel_options", %error, "{warning}");
        }
        result.ok()
    }

    /// Returns the addresses of all members, or none if the topology is unknown.
    fn member_addresses(&self) -> Vec<String> {
        let Some(cluster) = &self.cluster else {
            return Vec::new();
        };
        let snapshot = cluster.borrow().clone();
        let Some(topology) = snapshot.topology.record() else {
            return Vec::new();
        };

        topology.members.values().map(|member| member.address.clone()).collect()
    }
}

/// Returns the options for a new channel to `source`: this server's saved options, or else another member's.
pub(crate) async fn for_new_channel(
    store: &OptionStore,
    conn: &mut LazyConnection,
    schema: &str,
    source: &str,
) -> Result<ChannelOptions, ControlError> {
    const DOING: &str = "reading the source's channel options";

    let local_files = conn
        .row(TLS_FILES, STATEMENT_TIMEOUT)
        .await
        .doing("reading the TLS settings")?;
    let mut connection = Connection::open(&conn.target().at(source)?, STATEMENT_TIMEOUT)
        .await
        .doing(DOING)?;

    // A new primary keeps its channel until a replica connects. So no commit waits while the others are asked.
    let inherited = match inherit(&mut connection, schema, &local_files).await.doing(DOING)? {
        Some(options) => Some(options),
        None => inherit_from_replicas(store, conn.target(), schema, source, &local_files).await,
    };

    if let Some(mut saved) = store.load().await {
        saved.upgrade_tls(inherited.unwrap_or_default());
        return Ok(saved);
    }
    if let Some(inherited) = inherited {
        return Ok(inherited);
    }

    tracing::info!(
        event = "channel_options",
        "no reachable member has a channel; using default options"
    );
    let source_offers_tls = offers_tls(&mut connection).await.doing(DOING)?;
    let mut options = ChannelOptions::default();
    options.set("SOURCE_SSL", if source_offers_tls { "YES" } else { "NO" });
    Ok(options)
}

/// Returns the options of the best protected channel among the members that answer.
async fn inherit_from_replicas(
    store: &OptionStore,
    target: &Target,
    schema: &str,
    source: &str,
    local_files: &Row,
) -> Option<ChannelOptions> {
    let mut addresses = store.member_addresses();
    addresses.retain(|address| address != source);

    let requests = addresses.into_iter().map(|address| {
        timeout(OPTIONAL_STEP_TIMEOUT, async move {
            let member = target.at(&address).ok()?;
            let mut connection = Connection::open(&member, STATEMENT_TIMEOUT).await.ok()?;
            inherit(&mut connection, schema, local_files).await.unwrap_or(None)
        })
    });

    let answers_in_time = join_all(requests).await.into_iter().filter_map(Result::ok);
    answers_in_time.flatten().max_by_key(ChannelOptions::protection)
}

/// Reads another member's options and adapts them to this host. Returns `None` if the member has no managed channel.
async fn inherit(
    member: &mut Connection,
    schema: &str,
    local_files: &Row,
) -> Result<Option<ChannelOptions>, MysqlError> {
    let status = channel::read(member, schema, STATEMENT_TIMEOUT).await?.managed;
    let Some(mut options) = ChannelOptions::read(member, status.as_ref()).await? else {
        return Ok(None);
    };
    options
        .values
        .retain(|option, _| !HOST_SPECIFIC.contains(&option.as_str()));

    // Where the member's channel uses that server's own TLS file, use this server's corresponding file.
    let member_files = member.row(TLS_FILES, STATEMENT_TIMEOUT).await?;
    for (option, value) in &mut options.values {
        let is_member_file = member_files.text(option).as_ref() == Some(value);
        let local_file = local_files.text_or_empty(option);
        if is_member_file && !local_file.is_empty() {
            *value = local_file;
        }
    }
    Ok(Some(options))
}

/// Returns whether the server accepts TLS connections.
pub(crate) async fn offers_tls(connection: &mut Connection) -> Result<bool, MysqlError> {
    let sql = "SELECT VALUE AS enabled FROM performance_schema.tls_channel_status \
               WHERE CHANNEL = 'mysql_main' AND PROPERTY = 'Enabled'";
    let rows = connection.rows(sql, STATEMENT_TIMEOUT).await?;
    Ok(rows.first().is_none_or(|row| row.is_on("enabled")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_options_of_every_release_open() {
        for (commit, scene) in support::stored::scenes("state/promoted") {
            let text = &scene.files["channel.json"];
            let options: ChannelOptions = serde_json::from_str(text).expect(&commit);
            assert_eq!(options.values["SOURCE_COMPRESSION_ALGORITHMS"], "zstd", "{commit}");
            support::stored::assert_no_value_lost(&commit, text, &serde_json::to_string(&options).unwrap());

            for name in options.values.keys() {
                assert!(OPTIONS.iter().any(|(option, ..)| option == name), "{name} of {commit}");
            }
        }
    }

    fn options(values: &[(&str, &str)]) -> ChannelOptions {
        let values = values
            .iter()
            .map(|(option, value)| ((*option).to_owned(), (*value).to_owned()))
            .collect();
        ChannelOptions {
            name: String::new(),
            values,
        }
    }

    #[test]
    fn hostile_values_are_quoted_or_dropped() {
        let hostile = options(&[
            ("SOURCE_SSL_CA", "'; DO 1"),
            ("SOURCE_DELAY", "1; DO 1"),
            ("REQUIRE_TABLE_PRIMARY_KEY_CHECK", "ON; DO 1"),
            ("PRIVILEGE_CHECKS_USER", r"'a\'b'@'c'; DO '1'"),
            ("SOURCE_HOST", "elsewhere"),
        ]);
        assert_eq!(
            hostile.clauses(),
            ", SOURCE_SSL_CA='''; DO 1', PRIVILEGE_CHECKS_USER='a''b'@'c''; DO ''1'"
        );
    }

    #[test]
    fn saved_options_gain_tls_but_never_lose_it() {
        let mut saved = options(&[("SOURCE_SSL", "NO"), ("SOURCE_ZSTD_COMPRESSION_LEVEL", "7")]);
        saved.upgrade_tls(options(&[
            ("SOURCE_SSL", "YES"),
            ("SOURCE_ZSTD_COMPRESSION_LEVEL", "3"),
        ]));
        saved.upgrade_tls(options(&[("SOURCE_SSL", "NO")]));
        assert_eq!(saved.clauses(), ", SOURCE_SSL=1, SOURCE_ZSTD_COMPRESSION_LEVEL=7");
    }
}
