//! Inspects the volume, the secret, the local server and the cluster. Changes nothing.

use std::path::Path;

use strum::VariantArray;

use super::accounts::{FIND_EXPORTER, root_target};
use super::files::AGENT_YAML;
use super::passwords::{self, Password};
use super::plan::{Cluster, Input, Login, Peer, Progress, Secret, Server, ServerFacts};
use super::state::Phase;
use super::{environment, initial_data, volume};
use crate::config::{self, Config};
use crate::mysql::admin::standby::is_empty;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::operations::session::Tree;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::lifecycle::LifecycleStage;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// Loads the configuration that `configure` has written, and that a rotation changes.
pub(super) fn config() -> Result<Config, Message> {
    Ok(config::load(Path::new(AGENT_YAML))?)
}

/// Returns all that the plan needs.
///
/// # Errors
/// A file is unreadable, or ZooKeeper is unreachable.
pub(super) async fn observe(config: &Config, tree: &Tree, progress: Progress) -> Result<Input, Message> {
    let snapshot = &tree.now();
    if !snapshot.is_usable() {
        return Err("waiting for ZooKeeper".into());
    }

    let volume = volume::observe(config)?;
    let mut input = Input {
        name: config.name.clone(),
        members: environment::members()?,
        restore: environment::restore()?,
        initial_version: initial_data::version(),
        secret: secret().unwrap_or_else(Secret::Invalid),
        cluster: cluster(config, snapshot, volume.server_uuid.as_deref()),
        volume,
        server: Server::Unknown,
        progress,
    };
    if !input.cluster.is_member && input.needs_server() {
        input.cluster.rejects_password = tree.denies_writes().await == Some(true) || tree.writer.root_is_closed().await;
    }
    if input.needs_server() {
        input.server = server(config, &input).await?;
    }
    Ok(input)
}

fn secret() -> Result<Secret, Message> {
    let mut changed = Vec::new();
    for password in Password::VARIANTS {
        if password.has_changed()? {
            changed.push(*password);
        }
    }

    Ok(if changed.is_empty() {
        Secret::InUse
    } else if changed.contains(&Password::Root) {
        Secret::RootChanged
    } else {
        Secret::OthersChanged
    })
}

fn cluster(config: &Config, snapshot: &ClusterSnapshot, server_uuid: Option<&str>) -> Cluster {
    let topology = snapshot.topology.record();
    let is_member = |name: &str, uuid: &str| {
        let member = topology.and_then(|topology| topology.members.get(name));
        member.is_some_and(|member| member.server_uuid == uuid)
    };
    let has_rotation = snapshot.agents.values().any(|agent| agent.record.rotation.is_some());

    let mut cluster = Cluster {
        exists: !matches!(snapshot.topology, Node::Absent),
        primary: topology.and_then(|topology| topology.primary.clone()),
        is_member: server_uuid.is_some_and(|uuid| is_member(&config.name, uuid)),
        rotates_without_us: has_rotation && config.rotation().is_none(),
        has_restore: snapshot.agents.keys().any(|name| snapshot.restore_of(name).is_some()),
        ..Cluster::default()
    };

    for (name, agent) in &snapshot.agents {
        let Some(server) = agent.record.server.as_ref().filter(|server| server.healthy) else {
            continue;
        };
        let stage = agent.record.lifecycle.as_ref().map(|lifecycle| lifecycle.stage);
        let is_being_set_up = matches!(stage, Some(LifecycleStage::Forming | LifecycleStage::Joining));
        let peer = Peer {
            received: server.received(),
            is_joining: is_being_set_up && !is_member(name, &server.server_uuid),
        };
        cluster.servers.insert(name.clone(), peer);
    }
    cluster
}

/// Logs in as root, with each password that it may have.
async fn server(config: &Config, input: &Input) -> Result<Server, Message> {
    let mut logins = Vec::new();
    if input.secret == Secret::RootChanged {
        logins.push((Login::Wanted, Password::Root.wanted()?));
    }
    logins.push((Login::InUse, Password::Root.in_use()?));
    if matches!(input.volume.phase(), Phase::Initialising | Phase::Copied) {
        logins.push((Login::Temporary, passwords::temporary()?));
    }

    for (login, password) in logins {
        let mut conn = LazyConnection::new(root_target(config, &password));
        match read_server(config, &mut conn, login).await {
            Ok(server) => return Ok(server),
            Err(MysqlError::AccessDenied { .. }) => {}
            Err(error) if error.is_connection_broken() => return Ok(Server::Unknown),
            Err(error) => return Err(error.message().context("root cannot inspect the server")),
        }
    }
    Ok(Server::DeniesRoot)
}

async fn read_server(config: &Config, conn: &mut LazyConnection, login: Login) -> Result<Server, MysqlError> {
    let is_temporary_server = conn.is_on("skip_networking", STATEMENT_TIMEOUT).await?;
    if is_temporary_server {
        return Ok(Server::Unknown);
    }

    let gtids = conn.gtids(STATEMENT_TIMEOUT).await?;
    let wants_exporter = environment::variable("MYSQL_HA_EXPORTER").is_some();
    Ok(Server::Running(ServerFacts {
        login,
        executed: gtids.executed,
        applicable: applicable(conn).await?,
        has_user_schemas: !is_empty(conn, &config.heartbeat.schema).await?,
        is_fenced: gtids.state.fenced,
        is_writable: gtids.state.writable,
        lacks_exporter: wants_exporter && conn.rows(FIND_EXPORTER, STATEMENT_TIMEOUT).await?.is_empty(),
    }))
}

async fn applicable(conn: &mut LazyConnection) -> Result<GtidSet, MysqlError> {
    let channels = conn.rows("SHOW REPLICA STATUS", STATEMENT_TIMEOUT).await?;
    match channels.as_slice() {
        [channel] if channel.number("SQL_Delay") == Some(0) && channel.number("Last_SQL_Errno") == Some(0) => {
            channel.gtids("Retrieved_Gtid_Set", &conn.address())
        }
        _ => Ok(GtidSet::new()),
    }
}
