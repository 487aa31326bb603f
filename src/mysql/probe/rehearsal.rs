//! Rehearses a failover: logs in to another member as the IO thread would, but does not read its binary log.

use std::path::PathBuf;
use std::time::Duration;

use mysql_async::SslOpts;
use mysql_ha_topology::tls::diagnosis::StrictRejection;
use mysql_ha_topology::tls::files::Material;

use super::certificate::read_pem;
use crate::mysql::admin::grants::{self, Grants};
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, Row, Target, ssl_options};
use crate::mysql::replication::channel;
use crate::mysql::replication::channel_options::{ChannelOptions, offers_tls};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::SourceState;

/// The statements after which a refused login may succeed. The applier counts them too.
const ACCOUNT_CHANGES: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_alter_user', 'Com_create_user', \
     'Com_drop_user', 'Com_rename_user', 'Com_set_password', 'Com_flush', 'Com_alter_instance')";

/// The privileges that only a role change uses. `SUPER` can replace them.
const ROLE_CHANGE: [&str; 3] = ["REPLICATION_SLAVE_ADMIN", "SYSTEM_VARIABLES_ADMIN", "CONNECTION_ADMIN"];

/// The local server's side of a rehearsal.
#[derive(Debug)]
pub(crate) struct LocalServer {
    /// What the other members need to know about it.
    pub state: SourceState,
    /// `None` without a replication channel.
    options: Option<ChannelOptions>,
    datadir: PathBuf,
    /// `@@replica_compressed_protocol`, which overrides the channel's compression.
    uses_zlib: bool,
}

impl LocalServer {
    /// Reads the server. `incarnation` identifies its process, and `limit` applies to each statement.
    pub(crate) async fn read(
        conn: &mut LazyConnection,
        schema: &str,
        incarnation: &str,
        limit: Duration,
    ) -> Result<Self, MysqlError> {
        const SQL: &str = "SELECT IF(LENGTH(@@global.gtid_purged) < 8192, @@global.gtid_purged, '') AS purged, \
             @@global.datadir AS datadir, \
             @@global.protocol_compression_algorithms AS compression, \
             @@global.transaction_read_only AS read_only, @@global.sql_select_limit = 0 AS no_rows, \
             @@global.binlog_error_action AS error_action, \
             @@global.require_secure_transport AS requires_tls, @@global.replica_compressed_protocol AS zlib, \
             @@global.server_id AS server_id, CURRENT_ROLE() AS roles";

        let row = conn.row(SQL, limit).await?;
        let grants = grants::with_roles(conn, grants::roles_in(&row), limit).await?;
        let counters = conn.rows(ACCOUNT_CHANGES, limit).await?;
        let changes: u64 = counters.iter().filter_map(|row| row.number("Value")).sum();

        let connection = conn.open(limit).await?;
        let status = channel::read(connection, schema, limit).await?.managed;
        let options = ChannelOptions::read(connection, status.as_ref()).await?;

        // Reading the log's status waits for large commits, so do it only where the log can have stopped.
        let ignores_log_errors = row.text_or_empty("error_action") == "IGNORE_ERROR";
        let has_log_stopped = ignores_log_errors && connection.binary_log_status(limit).await?.is_none();
        let obstacle = if has_log_stopped {
            Some(Message::new("its binary log has stopped").with_hint("see MySQL's error log, then restart mysqld"))
        } else {
            configuration_obstacle(&row, status.as_ref(), &grants)
        };

        let state = SourceState {
            obstacle,
            accounts_version: format!("{incarnation}/{changes}"),
            purged: row.gtids("purged", connection.at())?,
            requires_tls: row.is_on("requires_tls"),
            offers_tls: offers_tls(connection).await?,
            compression: row.text_or_empty("compression"),
        };
        Ok(Self {
            state,
            options,
            datadir: row.text_or_empty("datadir").into(),
            uses_zlib: row.is_on("zlib"),
        })
    }

    /// Returns an option of the managed channel, or `None` if it is unset or there is no channel.
    fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name)
    }

    /// Returns the channel's compression algorithms if `source` allows none of them.
    pub(crate) fn unsupported_compression(&self, source: &SourceState) -> Option<&str> {
        let wanted = if self.uses_zlib {
            "zlib"
        } else {
            self.option("SOURCE_COMPRESSION_ALGORITHMS")?
        };

        for allowed in source.compression.split(',') {
            if wanted.split(',').any(|name| name.eq_ignore_ascii_case(allowed)) {
                return None;
            }
        }
        Some(wanted)
    }

    /// Returns whether the IO thread is known to connect without TLS. `tls` is `mysql.replication.tls`.
    pub(crate) fn replicates_in_clear_text(&self, tls: Option<bool>) -> bool {
        tls.or(self.options.as_ref().map(ChannelOptions::uses_tls)) == Some(false)
    }

    /// Returns how the IO thread would log in, or `None` if the agent cannot do the same. `tls` is
    /// `mysql.replication.tls`, and `own` has the files of `mysql.tls`, with which every server must be verified.
    pub(crate) async fn login(&self, tls: Option<bool>, own: Option<&Material>) -> Option<Login> {
        // The account may be limited to the address from which the channel connects.
        if self.option("SOURCE_BIND").is_some() || self.option("NETWORK_NAMESPACE").is_some() {
            return None;
        }

        let channel_uses_tls = self.options.as_ref().is_some_and(ChannelOptions::uses_tls);
        let needs_tls = own.is_some() || tls.unwrap_or(channel_uses_tls);
        if !needs_tls {
            return Some(Login {
                tls: None,
                is_clear_text: self.replicates_in_clear_text(tls),
                checks_name: false,
            });
        }

        Some(Login {
            tls: Some(self.tls_options(own).await?),
            is_clear_text: false,
            checks_name: self.option("SOURCE_SSL_VERIFY_SERVER_CERT") == Some("YES"),
        })
    }

    /// Returns the TLS options for [`Self::login`], or `None` if the agent cannot use the channel's files.
    async fn tls_options(&self, agent_tls: Option<&Material>) -> Option<SslOpts> {
        let identity = match self.option("SOURCE_SSL_CERT") {
            Some(chain_file) => {
                let chain = self.pem(chain_file).await?;
                let key = self.pem(self.option("SOURCE_SSL_KEY")?).await?;
                Some((chain, key))
            }
            None => agent_tls.and_then(|material| material.identity.clone()),
        };

        if let Some(material) = agent_tls {
            let ca = material.ca.clone();
            return Some(ssl_options(&Material { ca, identity }));
        }
        if let Some(ca_file) = self.option("SOURCE_SSL_CA") {
            let ca = self.pem(ca_file).await?;
            return Some(ssl_options(&Material { ca, identity }));
        }

        // The password must not go to a server that the channel would not trust.
        if self.option("SOURCE_SSL_CAPATH").is_some() {
            return None;
        }

        // Without any CA, the channel accepts every certificate.
        let without_ca = Material {
            ca: String::new(),
            identity,
        };
        let unverified = ssl_options(&without_ca)
            .with_root_certs(Vec::new())
            .with_disable_built_in_roots(false)
            .with_danger_accept_invalid_certs(true);
        Some(unverified)
    }

    /// Reads a file that the channel names.
    async fn pem(&self, name: &str) -> Option<String> {
        read_pem(&self.datadir.join(name)).await
    }
}

/// Returns the first setting or missing privilege that would keep the server from changing its role. `channel` is the
/// managed channel's row of `SHOW REPLICA STATUS`.
fn configuration_obstacle(globals: &Row, channel: Option<&Row>, grants: &Grants) -> Option<Message> {
    // The agent's sessions override these defaults, but those of replication and of applications do not.
    if globals.is_on("read_only") {
        return Some(Message::new("transaction_read_only is ON").with_hint("turn it off"));
    }
    if globals.number("server_id") == Some(0) {
        return Some(Message::new("server_id is 0").with_hint("set a unique one"));
    }
    if globals.is_on("no_rows") {
        return Some(Message::new("sql_select_limit is 0").with_hint("set it to DEFAULT"));
    }

    // Such a channel can change its source only with an empty relay log.
    if let Some(channel) = channel
        && !channel.is_on("Auto_Position")
        && channel.number("SQL_Delay") > Some(0)
    {
        return Some(Message::new("it has a delay without auto-positioning").with_hint("set SOURCE_AUTO_POSITION=1"));
    }

    privilege_obstacle(grants)
}

/// Names the privileges that the agent's account lacks for a role change, if any.
fn privilege_obstacle(grants: &Grants) -> Option<Message> {
    let mut lacking: Vec<&str> = ROLE_CHANGE
        .into_iter()
        .filter(|privilege| !grants.has(privilege) && !grants.has("SUPER"))
        .collect();

    // `SHOW REPLICAS` needs this one, and a probe runs that only after a change.
    if !grants.has("REPLICATION SLAVE") {
        lacking.push("REPLICATION SLAVE");
    }
    if !lacking.is_empty() {
        let text = format!("the agent's account lacks {}", lacking.join(", "));
        return Some(Message::new(text).with_hint("run packaging/grants.sql"));
    }

    None
}

/// The transport of a replication channel.
#[derive(Clone, PartialEq)]
pub(crate) struct Login {
    tls: Option<SslOpts>,
    /// With neither this nor `tls`, there is no channel yet. A new one uses TLS if its source can.
    is_clear_text: bool,
    checks_name: bool,
}

/// Why a rehearsal failed.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// Repeating it could get the account locked or delayed, or this host blocked (`max_connect_errors`).
    Denied(Message),
    /// Like `Denied`, but only the agent objects to the certificate. mysqld may accept it.
    Unverifiable,
    /// The server has answered with another error.
    Refused(Message),
    NoAnswer(Message),
}

impl Login {
    /// Logs in to `target`, and checks that the account has `REPLICATION SLAVE`.
    pub(crate) async fn attempt(&self, target: Target, limit: Duration) -> Result<(), Failure> {
        // With `mysql.tls`, the agent must accept the certificate too.
        let agent_must_verify = target.tls().is_some();
        let target = if self.is_clear_text {
            target.in_clear_text()
        } else {
            target
        };
        let Err(error) = target.try_replica_login(self.tls.clone(), limit).await else {
            return Ok(());
        };

        // The login has succeeded, and replication prepares no statements.
        if error.code() == Some(code::TOO_MANY_PREPARED) {
            return Ok(());
        }

        // Drop the hints, because they are about the agent's own account.
        let why = Message::new(error.message().text());
        Err(match error {
            MysqlError::Tls { rejection, .. } if !agent_must_verify && self.mysqld_may_accept(rejection) => {
                Failure::Unverifiable
            }
            MysqlError::Tls { .. } if self.tls.is_some() => Failure::Denied(why),
            // A blocked host does not get as far as a login.
            MysqlError::AccessDenied { message, .. } if !message.contains("is blocked because") => Failure::Denied(why),
            // A fence has left `offline_mode` on. A promotion or the change to a replica turns it off.
            MysqlError::Server {
                code: code::OFFLINE_MODE,
                ..
            } => Failure::NoAnswer(why),
            _ if error.is_unanswered() => Failure::NoAnswer(why),
            _ => Failure::Refused(why),
        })
    }

    /// Returns whether the IO thread may accept a certificate that the agent has rejected.
    fn mysqld_may_accept(&self, rejection: Option<StrictRejection>) -> bool {
        match rejection {
            Some(StrictRejection::Unsupported | StrictRejection::NoAlternativeName) => true,
            Some(StrictRejection::NameMismatch) => !self.checks_name,
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn obstacle_with(privileges: &str) -> Option<Message> {
        privilege_obstacle(&Grants::of([format!("GRANT {privileges} ON *.* TO `agent`@`%`")]))
    }

    #[test]
    fn no_other_privilege_replaces_replication_slave() {
        for others in [ROLE_CHANGE.join(","), "SUPER".to_owned()] {
            let obstacle = obstacle_with(&others).expect("a privilege is missing");
            assert_eq!(obstacle.text(), "the agent's account lacks REPLICATION SLAVE");
            assert!(obstacle_with(&format!("{others}, REPLICATION SLAVE")).is_none());
        }
    }
}
