//! Recognises a server that was restored from a backup (`docs/guides/backup.md`).

use std::path::{Path, PathBuf};

use super::observe::{has_user, unreachable};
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

/// Where the content of `state_dir` comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AgentState {
    OwnOrAbsent,
    /// Another host wrote it.
    FromOtherHost,
    /// This host wrote it in another cluster, or with an earlier `agent.yaml`.
    FromOtherSetup,
}

impl Host<'_> {
    /// Returns what the server has from a backup, or `None` if `init` must leave its data as it is.
    ///
    /// # Errors
    /// Exit code 5 if the server may be in use.
    pub(super) async fn backup(&self, admin: &mut Connection) -> Result<Option<Backup>, SubcommandError> {
        let mut agent_session = Connection::open(&own_target(self.config), STATEMENT_TIMEOUT).await;
        let login = classify_login(&mut agent_session).await;
        let Some(purpose) = self.purpose(login) else {
            return Ok(None);
        };
        check_no_dump_is_loading(admin).await.map_err(refused)?;

        let own_session_id = agent_session.as_ref().map_or(0, Connection::id);
        let leftovers = restored::read(admin, own_session_id).await.map_err(unreachable)?;
        if purpose == Purpose::Accounts {
            return Ok(Some(Backup {
                purpose,
                leftovers,
                discards_state: false,
                files: Vec::new(),
            }));
        }

        let state = self.agent_state();
        let discards_state = state != AgentState::OwnOrAbsent;
        let is_dump = login == Login::Stale || restored::has_stale_login(admin, STATEMENT_TIMEOUT).await;
        let is_copy = discards_state || is_dump || self.has_foreign_data(&leftovers, login);
        if !is_copy {
            return Ok(None);
        }

        self.check_unused(&leftovers, state).map_err(refused)?;
        let files = issued_files(Path::new(self.server.variable("datadir")));
        Ok(Some(Backup {
            purpose,
            leftovers,
            discards_state,
            files,
        }))
    }

    /// Returns the kind of clean-up that this run may do, or `None` if it may do none.
    fn purpose(&self, login: Login) -> Option<Purpose> {
        let Self { args, cluster, .. } = *self;

        let topology = cluster.topology.record();
        let member = topology.and_then(|topology| topology.members.get(&self.config.name));
        let is_member = member.is_some_and(|member| member.server_uuid == self.server.variable("server_uuid"));
        let starts_cluster = args.bootstrap && args.share.is_none() && matches!(cluster.topology, Node::Absent);

        if is_member && login == Login::Stale {
            Some(Purpose::Accounts)
        } else if !is_member && (starts_cluster || args.clone) {
            Some(Purpose::Copy)
        } else {
            None
        }
    }

    fn agent_state(&self) -> AgentState {
        if session::has_copied_state(self.config) {
            return AgentState::FromOtherHost;
        }

        match self.adoption_record() {
            Some(member) if !self.has_config || member.cluster != self.config.cluster => AgentState::FromOtherSetup,
            _ => AgentState::OwnOrAbsent,
        }
    }

    /// Returns the state file that says that an agent has adopted this server, or `None` if there is no readable one.
    fn adoption_record(&self) -> Option<Member> {
        match store::member(&self.config.state_dir).try_read() {
            Ok(Some(member)) if member.adopted => Some(member),
            _ => None,
        }
    }

    /// Returns whether the data was written in another cluster. A heartbeat table alone does not prove that. This
    /// cluster's own data has one too, after the loss of ZooKeeper's data, and on a clone that has yet to join.
    fn has_foreign_data(&self, leftovers: &Leftovers, login: Login) -> bool {
        let accepts_our_agent = login != Login::Denied;
        let is_own_data = if self.args.bootstrap {
            self.adoption_record().is_some()
        } else {
            accepts_our_agent || self.replicates_from_member()
        };
        if is_own_data {
            return false;
        }

        // A run creates the accounts last, so they show that an earlier run has finished its clean-up.
        let is_cleaned_up = accepts_our_agent && has_user(self.server, &self.config.mysql.replication.user);
        !leftovers.heartbeats.is_empty() || (self.args.restore && !is_cleaned_up)
    }

    fn replicates_from_member(&self) -> bool {
        let Some(topology) = self.cluster.topology.record() else {
            return false;
        };

        let is_member = |address: &String| topology.members.values().any(|member| member.address == *address);
        self.server.sources.iter().any(|(address, _)| is_member(address))
    }

    /// Fails if the server may be a working part of the other cluster, and not a copy.
    fn check_unused(&self, leftovers: &Leftovers, state: AgentState) -> Result<(), Message> {
        let config = self.config;
        if session::check_not_a_copy(config).is_err() {
            let text = format!(
                "{} is the address of the host from which this one was copied",
                config.mysql.advertise
            );
            return Err(Message::new(text).with_hint("change the host name, or add --set mysql.advertise=HOST:PORT"));
        }

        // An unmanaged replica has the heartbeat table too.
        if leftovers.is_replicating && state == AgentState::OwnOrAbsent && !self.args.restore {
            return Err(Message::new("this server is replicating from another cluster")
                .with_hint("check the host")
                .with_hint("if it is a copy, run STOP REPLICA and repeat the command"));
        }

        let runs_our_agent = self.cluster.agents.contains_key(&config.name);
        let is_managed_by_other_cluster = leftovers.has_agent && state != AgentState::FromOtherHost && !runs_our_agent;
        if is_managed_by_other_cluster || self.server.replicas > 0 {
            return Err(Message::new(
                "this server has another cluster's data, and an agent or a replica is connected to it",
            )
            .with_hint("check the host")
            .with_hint("if it is a copy, stop its agent and its guard, and repeat the command"));
        }
        Ok(())
    }
}

/// Classifies an attempt to log in as the agent. An error other than a denial does not count against the account.
async fn classify_login(attempt: &mut Result<Connection, MysqlError>) -> Login {
    let session = match attempt {
        Ok(session) => session,
        Err(MysqlError::AccessDenied { .. }) => return Login::Denied,
        Err(_) => return Login::Works,
    };

    if restored::has_stale_login(session, STATEMENT_TIMEOUT).await {
        Login::Stale
    } else {
        Login::Works
    }
}

/// Fails if a session has binary logging off, as one that loads a dump does.
async fn check_no_dump_is_loading(admin: &mut Connection) -> Result<(), Message> {
    let unlogged_sessions = unlogged::session_ids(admin, STATEMENT_TIMEOUT)
        .await
        .unwrap_or_default();
    if let Some(id) = unlogged_sessions.first() {
        return Err(
            Message::new(format!("a dump may still be loading: session {id} has sql_log_bin off"))
                .with_hint("repeat the command when it has ended"),
        );
    }
    Ok(())
}

/// Returns the certificates and keys that `init` or `rotate` has written.
fn issued_files(datadir: &Path) -> Vec<PathBuf> {
    let is_issued = |name: &str| name.starts_with("mysql-ha-") && name.ends_with("pem");
    let Ok(entries) = datadir.read_dir() else {
        return Vec::new();
    };

    let files = entries.filter_map(Result::ok);
    files
        .filter(|file| is_issued(&file.file_name().to_string_lossy()))
        .map(|file| file.path())
        .collect()
}
