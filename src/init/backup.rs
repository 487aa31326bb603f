//! Recognises a server that was restored from a backup (`docs/guides/backup.md`).

use std::path::{Path, PathBuf};

use super::observe::unreachable;
use super::options::Options;
use super::plan::{Backup, Purpose};
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::admin::provision::Server;
use crate::mysql::admin::restored::{self, Leftovers};
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, STATEMENT_TIMEOUT};
use crate::mysql::sessions::unlogged;
use crate::operations::session;
use crate::os::runtime::exit::{SubcommandError, refused};
use crate::store::{self, Member};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// The host on which `init` runs.
pub(super) struct Host<'a> {
    pub args: &'a Options,
    pub config: &'a Config,
    /// Whether `agent.yaml` is older than this run.
    pub has_config: bool,
    pub server: &'a Server,
    pub cluster: &'a ClusterSnapshot,
}

/// The result of a login with this cluster's agent account.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Login {
    Works,
    Denied,
    /// It works only until the grant tables take effect.
    Stale,
}

impl Host<'_> {
    /// Returns what the server has from a backup, or `None` if `init` must leave its data as it is.
    ///
    /// # Errors
    /// Exit code 5 if the server may be in use.
    pub(super) async fn backup(&self, admin: &mut Connection) -> Result<Option<Backup>, SubcommandError> {
        let Self {
            args,
            config,
            server,
            cluster,
            ..
        } = *self;
        let uuid = server.variable("server_uuid");
        let entry = cluster
            .topology
            .record()
            .and_then(|topology| topology.members.get(&config.name));
        let is_member = entry.is_some_and(|member| member.server_uuid == uuid);
        let is_first = args.bootstrap && args.share.is_none() && matches!(cluster.topology, Node::Absent);
        let mut agent = Connection::open(&own_target(config), STATEMENT_TIMEOUT).await;
        let login = match &mut agent {
            Ok(conn) => {
                if restored::has_stale_login(conn, STATEMENT_TIMEOUT).await {
                    Login::Stale
                } else {
                    Login::Works
                }
            }
            Err(MysqlError::AccessDenied { .. }) => Login::Denied,
            Err(_) => Login::Works,
        };
        let purpose = match () {
            () if is_member && login == Login::Stale => Purpose::Accounts,
            () if !is_member && (is_first || args.clone) => Purpose::Copy,
            () => return Ok(None),
        };
        if let Some(id) = unlogged::session_ids(admin, STATEMENT_TIMEOUT)
            .await
            .unwrap_or_default()
            .first()
        {
            return Err(refused(
                Message::new(format!("a dump may still be loading: session {id} has sql_log_bin off"))
                    .with_hint("repeat the command when it has ended"),
            ));
        }
        let leftovers = restored::read(admin, agent.as_ref().map_or(0, Connection::id))
            .await
            .map_err(unreachable)?;
        if purpose == Purpose::Accounts {
            return Ok(Some(Backup {
                purpose,
                leftovers,
                discards_state: false,
                files: Vec::new(),
            }));
        }
        let has_moved = session::has_copied_state(config);
        let marker = self.marker();
        let is_foreign = |member: &Member| !self.has_config || member.cluster != config.cluster;
        let discards_state = has_moved || marker.as_ref().is_some_and(is_foreign);
        let is_dump = login == Login::Stale || restored::has_stale_login(admin, STATEMENT_TIMEOUT).await;
        if !(discards_state || is_dump || self.has_foreign_data(&leftovers, login)) {
            return Ok(None);
        }
        self.check_unused(&leftovers, has_moved, discards_state)
            .map_err(refused)?;
        let files = issued_files(Path::new(server.variable("datadir")));
        Ok(Some(Backup {
            purpose,
            leftovers,
            discards_state,
            files,
        }))
    }

    fn marker(&self) -> Option<Member> {
        store::member(&self.config.state_dir)
            .try_read()
            .ok()
            .flatten()
            .filter(|member| member.adopted)
    }

    /// Returns whether the data was written in another cluster. This one's has heartbeats too: after the loss of
    /// ZooKeeper's data, and on a clone that has yet to join.
    fn has_foreign_data(&self, leftovers: &Leftovers, login: Login) -> bool {
        let Self {
            args,
            config,
            server,
            cluster,
            ..
        } = *self;
        let mut members = cluster
            .topology
            .record()
            .into_iter()
            .flat_map(|topology| topology.members.values());
        let is_replica = members.any(|member| server.sources.iter().any(|(source, _)| *source == member.address));
        let is_own = if args.bootstrap {
            self.marker().is_some()
        } else {
            login != Login::Denied || is_replica
        };
        // An earlier run has created the accounts last.
        let is_done = login != Login::Denied && server.accounts.iter().any(|it| it.0 == config.mysql.replication.user);
        !is_own && (!leftovers.heartbeats.is_empty() || (args.restore && !is_done))
    }

    /// Fails if the server may be a working part of the other cluster, and not a copy.
    fn check_unused(&self, leftovers: &Leftovers, has_moved: bool, has_old_state: bool) -> Result<(), Message> {
        let Self {
            args,
            config,
            server,
            cluster,
            ..
        } = *self;
        let is_managed = leftovers.has_agent && !has_moved && !cluster.agents.contains_key(&config.name);
        Err(if session::check_not_a_copy(config).is_err() {
            Message::new(format!(
                "{} is the address of the host from which this one was copied",
                config.mysql.advertise
            ))
            .with_hint("change the host name, or add --set mysql.advertise=HOST:PORT")
        } else if leftovers.is_replicating && !has_old_state && !args.restore {
            // An unmanaged replica has the heartbeat table too.
            Message::new("this server is replicating from another cluster")
                .with_hint("check the host")
                .with_hint("if it is a copy, run STOP REPLICA and repeat the command")
        } else if is_managed || server.replicas > 0 {
            Message::new("this server has another cluster's data, and an agent or a replica is connected to it")
                .with_hint("check the host")
                .with_hint("if it is a copy, stop its agent and its guard, and repeat the command")
        } else {
            return Ok(());
        })
    }
}

/// Returns the certificates and keys that `init` or `rotate` has written.
fn issued_files(datadir: &Path) -> Vec<PathBuf> {
    let is_issued = |name: &str| name.starts_with("mysql-ha-") && name.ends_with("pem");
    let files = datadir.read_dir().into_iter().flatten().flatten();
    files
        .filter(|file| is_issued(&file.file_name().to_string_lossy()))
        .map(|file| file.path())
        .collect()
}
