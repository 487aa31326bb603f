//! Does toward another member what the IO thread would do after a failover, short of reading the binary log.

use std::path::PathBuf;
use std::time::Duration;

use mysql_async::SslOpts;
use mysql_ha_topology::tls::diagnosis::StrictRejection;
use mysql_ha_topology::tls::files::Material;

use super::certificate::read_pem;
use crate::mysql::admin::grants;
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, Target, ssl_options};
use crate::mysql::replication::channel;
use crate::mysql::replication::channel_options::ChannelOptions;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::SourceState;

/// The statements after which a refused login may succeed. The applier counts them too.
const ACCOUNT_CHANGES: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_alter_user', 'Com_create_user', \
     'Com_drop_user', 'Com_rename_user', 'Com_set_password', 'Com_flush', 'Com_alter_instance')";

/// The privileges that only a role change uses. The probes prove the others.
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
             @@global.server_id AS server_id";
        let grants = grants::of_session(conn, limit).await?;
        let counters = conn.rows(ACCOUNT_CHANGES, limit).await?;
        let changes: u64 = counters.iter().filter_map(|row| row.number("Value")).sum();
        let connection = conn.open(limit).await?;
        let row = connection.row(SQL, limit).await?;
        let status = channel::read(connection, schema, limit).await?.managed;
        let options = ChannelOptions::read(connection, status.as_ref()).await?;
        // Such a channel can change its source only with an empty relay log.
        let must_drain = status.is_some_and(|row| !row.is_on("Auto_Position") && row.number("SQL_Delay") > Some(0));
        // The statement waits for large commits, so it runs only where the log can have stopped.
        let is_unlogged =
            row.text_or_empty("error_action") == "IGNORE_ERROR" && connection.binary_log_status(limit).await?.is_none();
        let lacking: Vec<&str> = ROLE_CHANGE
            .into_iter()
            .filter(|name| !grants.has(name) && !grants.has("SUPER"))
            .collect();
        // The agent's sessions override these defaults, but those of replication and of applications do not.
        let obstacle = if is_unlogged {
            Some(Message::new("its binary log has stopped").with_hint("see MySQL's error log, then restart mysqld"))
        } else if row.is_on("read_only") {
            Some(Message::new("transaction_read_only is ON").with_hint("turn it off"))
        } else if row.number("server_id") == Some(0) {
            Some(Message::new("server_id is 0").with_hint("set a unique one"))
        } else if row.is_on("no_rows") {
            Some(Message::new("sql_select_limit is 0").with_hint("set it to DEFAULT"))
        } else if must_drain {
            Some(Message::new("it has a delay without auto-positioning").with_hint("set SOURCE_AUTO_POSITION=1"))
        } else if !lacking.is_empty() {
            let text = format!("the agent's account lacks {}", lacking.join(", "));
            Some(Message::new(text).with_hint("run packaging/grants.sql"))
        } else {
            None
        };

        let state = SourceState {
            obstacle,
            accounts_version: format!("{incarnation}/{changes}"),
            purged: row.gtids("purged", connection.at())?,
            requires_tls: row.is_on("requires_tls"),
            compression: row.text_or_empty("compression"),
        };
        Ok(Self {
            state,
            options,
            datadir: row.text_or_empty("datadir").into(),
            uses_zlib: row.is_on("zlib"),
        })
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.options.as_ref()?.get(name)
    }

    /// Returns the channel's compression algorithms if `source` allows none of them.
    pub(crate) fn unsupported_compression(&self, source: &SourceState) -> Option<&str> {
        let is_allowed = |name: &str| {
            source
                .compression
                .split(',')
                .any(|other| other.eq_ignore_ascii_case(name))
        };
        let wanted = if self.uses_zlib {
            Some("zlib")
        } else {
            self.option("SOURCE_COMPRESSION_ALGORITHMS")
        };
        wanted.filter(|wanted| !wanted.split(',').any(is_allowed))
    }

    /// Returns how the IO thread would log in, or `None` if the agent cannot do the same. `tls` is
    /// `mysql.replication.tls`, and `own` has the files of `mysql.tls`, with which every server must be verified.
    pub(crate) async fn login(&self, tls: Option<bool>, own: Option<&Material>) -> Option<Login> {
        // The account may be limited to that address.
        if self
            .option("SOURCE_BIND")
            .or(self.option("NETWORK_NAMESPACE"))
            .is_some()
        {
            return None;
        }
        if own.is_none() && !tls.unwrap_or(self.options.as_ref().is_some_and(ChannelOptions::uses_tls)) {
            return Some(Login {
                tls: None,
                checks_name: false,
            });
        }
        let identity = match self.option("SOURCE_SSL_CERT") {
            Some(chain) => Some((self.pem(chain).await?, self.pem(self.option("SOURCE_SSL_KEY")?).await?)),
            None => own.and_then(|own| own.identity.clone()),
        };
        let ca = match (own, self.option("SOURCE_SSL_CA")) {
            (Some(own), _) => Some(own.ca.clone()),
            (None, Some(file)) => Some(self.pem(file).await?),
            // The password must not go to a server that the channel would not trust.
            (None, None) if self.option("SOURCE_SSL_CAPATH").is_some() => return None,
            (None, None) => None,
        };
        let mut options = ssl_options(&Material {
            ca: ca.clone().unwrap_or_default(),
            identity,
        });
        if ca.is_none() {
            options = options.with_root_certs(Vec::new()).with_disable_built_in_roots(false);
            options = options.with_danger_accept_invalid_certs(true);
        }
        Some(Login {
            tls: Some(options),
            checks_name: self.option("SOURCE_SSL_VERIFY_SERVER_CERT") == Some("YES"),
        })
    }

    /// Reads a file that the channel names.
    async fn pem(&self, name: &str) -> Option<String> {
        read_pem(&self.datadir.join(name)).await
    }
}

/// The transport of a replication channel.
#[derive(Clone, PartialEq)]
pub(crate) struct Login {
    tls: Option<SslOpts>,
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
        let is_lenient = target.tls().is_none();
        let Err(error) = target.try_replica_login(self.tls.clone(), limit).await else {
            return Ok(());
        };
        // The hints of these errors are about the agent's own account.
        let why = Message::new(error.message().text());

        Err(match error {
            // The login has succeeded, and replication prepares no statements.
            MysqlError::Server {
                code: code::TOO_MANY_PREPARED,
                ..
            } => return Ok(()),
            MysqlError::Tls { rejection, .. } if is_lenient && self.mysqld_may_accept(rejection) => {
                Failure::Unverifiable
            }
            MysqlError::Tls { .. } if self.tls.is_some() => Failure::Denied(why),
            // A blocked host does not get as far as a login.
            MysqlError::AccessDenied { message, .. } if !message.contains("is blocked because") => Failure::Denied(why),
            // A fence has left it on. A promotion or the change to a replica turns it off.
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
