//! Connects to the source, and to the members that are compared with it.

use std::collections::BTreeSet;

use super::objects::Scope;
use super::report::{Gap, Report, Subject};
use super::roles::{Roles, Source};
use super::servers::{Server, describe};
use crate::config::Config;
use crate::local_server::target::{own_target, remote_replica};
use crate::mysql::checksum::reader::{PRIVILEGES, Reader};
use crate::mysql::connection::{Target, literal};
use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{IneligibleKind, Member, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// The MySQL role that holds the agent's privileges.
const AGENT_ROLE: &str = "mysql_ha_agent";

/// Returns the scope of a comparison of everything.
pub(super) fn scope(config: &Config, roles: &Roles) -> Scope {
    Scope {
        paths: Vec::new(),
        heartbeat_schema: config.heartbeat.schema.clone(),
        managed_users: managed_users(config, &roles.topology, &roles.tree.now()),
        accepted_rows: roles.topology.accepted_rows.clone(),
    }
}

/// Returns the names of the replication accounts, and of the agent's account and role.
pub(crate) fn managed_users(config: &Config, topology: &Topology, snapshot: &ClusterSnapshot) -> BTreeSet<String> {
    let mut users: BTreeSet<String> = topology.durability.accounts.values().flatten().cloned().collect();
    for agent in snapshot.agents.values() {
        users.insert(agent.record.replication_user.clone());
    }

    users.insert(config.mysql.user.clone());
    users.insert(AGENT_ROLE.to_owned());
    users
}

/// Returns the source, followed by each of `report.members` that can be read. Reports the others as not compared.
///
/// # Errors
/// The source cannot be read.
pub(super) async fn open_servers(
    config: &Config,
    roles: &Roles,
    source: &Source,
    report: &mut Report,
) -> Result<Vec<Server>, SubcommandError> {
    let snapshot = roles.tree.now();
    let topology = &roles.topology;

    let source_reader = open_source(config, topology, source).await.map_err(|why| {
        let message = why.context(format!("cannot read {}", source.name));
        SubcommandError::new(Exit::MysqlUnreachable, message)
    })?;
    let mut servers = vec![Server::new(&source.name, source_reader, Vec::new())];

    for (name, member) in &topology.members {
        if !report.members.contains(name) {
            continue;
        }

        match open_member(config, &snapshot, name, member).await {
            Ok(reader) => {
                let mut filters = intended_filters(&snapshot, topology, name);
                filters.extend_from_slice(&source.log_filters);
                servers.push(Server::new(name, reader, filters));
            }
            Err(why) => report.not_compared.push(Gap {
                member: name.clone(),
                subject: Subject::everything("everything"),
                why,
            }),
        }
    }
    Ok(servers)
}

/// Connects to the source with the agent's account. An external source may have only the replication accounts, so
/// ours is tried next there.
async fn open_source(config: &Config, topology: &Topology, source: &Source) -> Result<Reader, Message> {
    let mut target = own_target(config).at(&source.address)?;
    if topology.standby().is_some() {
        target = target.encrypted();
    }

    let as_agent = open_reader(&target, source.server_uuid.as_deref()).await;
    let is_managed = source.server_uuid.is_some();
    if as_agent.is_ok() || is_managed {
        return as_agent;
    }

    let target = remote_replica(config, &source.address, &config.mysql.replication.user)?;
    open_reader(&target, None).await
}

/// Connects to a member. The error says why it cannot be compared.
async fn open_member(
    config: &Config,
    snapshot: &ClusterSnapshot,
    name: &str,
    member: &Member,
) -> Result<Reader, Message> {
    if let Some(agent) = snapshot.agents.get(name)
        && let Some(server) = &agent.record.server
        && server
            .ineligible
            .iter()
            .any(|reason| reason.kind == IneligibleKind::SourceDelay)
    {
        return Err("it has a SOURCE_DELAY, so it never has the source's data".into());
    }

    let target = own_target(config).at(&member.address)?;
    open_reader(&target, Some(&member.server_uuid)).await
}

/// Returns the replication filters that a member is meant to have. Those are the cluster's, unless it is a non-sync
/// replica outside maintenance. On a member that can be promoted, additional filters are a fault.
fn intended_filters(snapshot: &ClusterSnapshot, topology: &Topology, name: &str) -> Vec<String> {
    if let Some(agent) = snapshot.agents.get(name)
        && let Some(server) = &agent.record.server
        && agent.record.non_sync
        && snapshot.maintenance_of(name).is_none()
    {
        return server.filters.clone();
    }
    topology.filters.clone()
}

/// Connects to a server, and checks the account's privileges and the server's identity. `expected_uuid` is `None` for
/// an external source.
async fn open_reader(target: &Target, expected_uuid: Option<&str>) -> Result<Reader, Message> {
    let mut reader = match Reader::open(target, &PRIVILEGES).await {
        Ok(Ok(reader)) => reader,
        Ok(Err(missing_privileges)) => {
            let problem = format!("the account {} lacks {}", target.user(), missing_privileges.join(", "));
            let hint = match expected_uuid {
                Some(_) => grant_hint_for_members(),
                None => grant_hint("there", target.user()),
            };
            return Err(Message::new(problem).with_hint(hint));
        }
        Err(error) => return Err(describe(&error)),
    };

    let uuid = reader.server_uuid().await.map_err(|error| describe(&error))?;
    if expected_uuid.is_some_and(|expected| expected != uuid) {
        let problem = format!("{} is not the recorded server", target.location());
        return Err(Message::new(problem).with_hint("see 'mysql-ha-agent status'"));
    }
    Ok(reader)
}

/// Tells the operator how to let the agent read all data on all members.
pub(crate) fn grant_hint_for_members() -> String {
    grant_hint("on the primary", AGENT_ROLE)
}

/// Tells the operator where and how to grant the privileges that `verify` needs.
fn grant_hint(place: &str, grantee: &str) -> String {
    let grant = format!("GRANT {} ON *.* TO {}", PRIVILEGES.join(", "), literal(grantee));
    format!("run {place}: {grant}")
}
