//! Determines how this server relates to the cluster, and refuses a server that cannot join it.

use serde::Serialize;

use super::input::{Account, Input, primary};
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::AgentRecord;

/// How this server relates to the cluster. This follows from the servers' state and not from the options, so the same
/// command is still correct after a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// It will be the first primary. The agent adopts it as it is if it is writable and has connected replicas.
    /// Otherwise it needs a bootstrap.
    Primary,
    /// It already replicates from the primary, but is not in the cluster's topology yet.
    Replica,
    /// It does not replicate yet, and will become a replica. It need not be empty: it holds a restored backup, or
    /// `--clone` will replace its data.
    #[serde(rename = "new")]
    NotYetReplicating,
    /// It is in the cluster's topology.
    Member,
}

/// Returns the role of this server, or why it can neither start the cluster nor join it.
pub(super) fn determine(input: &Input<'_>) -> Result<Role, Message> {
    let Input { config, cluster, .. } = input;
    let name = &config.name;
    let uuid = input.server.variable("server_uuid");

    let has_new_secrets = input.secrets.is_some();
    if has_new_secrets && (input.cluster_exists() || !cluster.agents.is_empty()) {
        return Err(
            Message::new(format!("the cluster '{}' already exists in ZooKeeper", config.cluster))
                .with_hint("run 'mysql-ha-agent init --join FILE' with its secrets file, or choose another name"),
        );
    }

    let member = cluster
        .topology
        .record()
        .and_then(|topology| topology.members.get(name));
    if member.is_some_and(|member| member.server_uuid == uuid) {
        if input.is_corrected {
            return Err(
                Message::new("this host has joined, and its agent.yaml differs from the command")
                    .with_hint("correct the command, or edit the file and restart the agent and the guard"),
            );
        }
        return Ok(Role::Member);
    }

    // The configuration may be a copy of another member's. But if the data directory was replaced under a running
    // agent, that agent reports the old server until this run lets it in.
    if !input.is_agent_locked_out()
        && let Some(duplicate) = findings::duplicate_name(cluster, name, uuid)
    {
        return Err(duplicate);
    }

    // The data directory may be a copy too.
    if let Some(duplicate) = findings::duplicate_uuid(input.other_agents(), uuid) {
        return Err(duplicate);
    }

    match primary(cluster, name) {
        Some(primary) => joining_role(input, primary),
        None => {
            check_first_primary(input)?;
            Ok(Role::Primary)
        }
    }
}

/// Checks that this server may become the first primary, given that no other host has one.
fn check_first_primary(input: &Input<'_>) -> Result<(), Message> {
    let Input { args, server, .. } = input;

    if input.cluster_exists() {
        return Err(Message::new("the cluster has no writable primary").with_hint("mysql-ha-agent status"));
    }
    if let Some((source, _)) = server.sources.first() {
        return Err(
            Message::new(format!("this server replicates from {source}, which has no agent"))
                .with_hint("run 'mysql-ha-agent init' on the primary first, then use --join here")
                .with_hint("if this is the primary, run RESET REPLICA ALL")
                .with_hint("if it is a backup from which a new cluster starts, add --bootstrap"),
        );
    }
    if args.join.is_some() {
        return Err(
            Message::new("the primary's agent is not running").with_hint("run 'mysql-ha-agent init' there first")
        );
    }

    if input.is_writable_with_replicas() || args.bootstrap {
        return Ok(());
    }

    if server.expects_replicas && !server.is_on("read_only") {
        return Err(Message::new(
            "no replica is connected; after a restart or an outage, each waits for its SOURCE_CONNECT_RETRY \
             (60 s by default)",
        )
        .with_hint("wait, or run STOP REPLICA IO_THREAD and START REPLICA on one, and repeat the command")
        .with_hint("if this server has no replicas, see 'mysql-ha-agent init --help' for a new cluster"));
    }
    Err(Message::new("this server has no connected replicas, or is read-only")
        .with_hint("add --bootstrap to start a new cluster from it; this briefly interrupts its writes"))
}

/// Returns the role in which this server joins the cluster of `primary`, or why it cannot.
fn joining_role(input: &Input<'_>, primary: &AgentRecord) -> Result<Role, Message> {
    let name = &primary.name;
    let sources = input.server.sources.as_slice();

    let primary_uuid = primary.server.as_ref().map(|server| &server.server_uuid);
    if let [(source, source_uuid)] = sources
        && primary_uuid != Some(source_uuid)
    {
        return Err(wrong_source(input, source, primary));
    }

    // With an outdated password, the advice below would mislead.
    if let Some(error) = &input.login_error {
        return Err(error.clone());
    }

    match sources {
        [] => {
            check_new_replica(input, primary)?;
            Ok(Role::NotYetReplicating)
        }
        [_] if has_agent_account(input) => Ok(Role::Replica),
        [_] => Err(
            Message::new(format!("the agent's account has not arrived from {name}")).with_hint(
                "check the threads and filters in SHOW REPLICA STATUS, and try again when this server has caught up",
            ),
        ),
        _ => Err(Message::new("this server has several replication channels").with_hint("remove the extra ones")),
    }
}

/// Returns the refusal for a server that replicates from `source` instead of `primary`.
fn wrong_source(input: &Input<'_>, source: &str, primary: &AgentRecord) -> Message {
    let name = &primary.name;
    Message::new(format!(
        "this server replicates from {source} instead of {name}, the primary of the cluster '{}'",
        input.config.cluster
    ))
    .with_hint("check that this is the right cluster's secrets file")
    .with_hint(format!(
        "if it is, change the source to {} (CHANGE REPLICATION SOURCE TO, with SOURCE_AUTO_POSITION=1) \
         and repeat the command",
        primary.address
    ))
    .with_hint("to have the agent restore a cascade, also add --set replica.sync=false --set replica.source=MEMBER")
}

/// Checks that a server without a replication channel can become a replica, through a clone or a restored backup.
fn check_new_replica(input: &Input<'_>, primary: &AgentRecord) -> Result<(), Message> {
    let Input { args, server, .. } = input;
    let name = &primary.name;

    if server.replicas > 0 {
        let text = format!("this server has replicas of its own, but the primary is {name}");
        return Err(Message::new(text).with_hint("check the host"));
    }
    if !input.cluster_exists() {
        let hint = format!("run 'init --join' on one of them first, or 'mysql-ha-agent bootstrap' on {name}");
        return Err(Message::new(format!("{name} is waiting for its replicas")).with_hint(hint));
    }

    if args.clone {
        if let Some(from) = &args.from
            && !input.cluster.agents.contains_key(from)
        {
            return Err(Message::new(format!("{from} has no agent in this cluster")).with_hint("correct --from"));
        }
        return Ok(());
    }

    // A restored backup has the account and some of the cluster's transactions.
    let looks_restored = has_agent_account(input) && !server.variable("gtid_executed").is_empty();
    if !looks_restored {
        let hint = format!("add --clone to REPLACE ALL ITS DATA and restart mysqld, or restore a backup of {name}");
        return Err(Message::new(format!("this server does not replicate from {name}")).with_hint(hint));
    }

    // A former member that now serves another application has them too.
    if !server.is_on("read_only") {
        let hint =
            format!("if it is a restored backup of {name}, run SET PERSIST super_read_only=ON and repeat the command");
        return Err(Message::new("this server is writable and does not replicate").with_hint(hint));
    }
    Ok(())
}

/// Returns whether the agent's MySQL account is ready for use on this server.
fn has_agent_account(input: &Input<'_>) -> bool {
    input.accounts.get(&input.config.mysql.user) == Some(&Account::Ready)
}
