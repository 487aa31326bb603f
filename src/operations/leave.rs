//! `leave`: removes the local server from the cluster.
//!
//! A replica must stay in the sync set for as long as it can acknowledge (`docs/internals/protocol.md#sync-set`). It
//! leaves in this order:
//!
//! 1. Verify that its agent is stopped, by locking `state_dir`.
//! 2. Disable semi-sync, stop the IO thread, and read both back.
//! 3. Wait until other members acknowledge two more heartbeats. They then have everything that only this replica
//!    acknowledged. If the wait fails, undo everything.
//! 4. Remove it from the members and the sync set in one transaction, conditional on the `topology` version and the
//!    same `master`. The primary's executed set becomes the floor.
//! 5. Remove our persisted settings and files.
//!
//! A replica keeps the heartbeat schema, because dropping it would be an errant transaction. The primary leaves last,
//! drops the schema and deletes the ZooKeeper tree.

use std::time::Duration;

use tokio::time::timeout;

use super::remove::secrets_left_on;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::actions::{accounts, commit_delay, flushing};
use crate::mysql::admin::leave;
use crate::mysql::connection::LazyConnection;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree, WRITE_ATTEMPTS};
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::store::{self, StateDir, StoreError, cluster_mismatch};
use mysql_ha_core::admin::membership::{self, commits_would_block};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Remedy;
use mysql_ha_core::model::records::{Member, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Timeout for one query or wait.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the hint for a failure before the member is removed, when the operator can still either leave or stay. Until
/// then, the server has no agent and might not replicate.
fn unfinished(config: &Config) -> String {
    let enable = store::platform(config).hint(Remedy::EnableServices);
    format!("run 'mysql-ha-agent leave' again, or stay in the cluster with {enable}")
}

/// Returns the error for a MySQL failure while the server may still be a member.
fn mysql_error(config: &Config, error: impl Into<Message>) -> SubcommandError {
    SubcommandError::new(Exit::MysqlUnreachable, error.into().with_hint(unfinished(config)))
}

/// Returns the error for a MySQL failure after the member is removed. Its hint does not offer to stay: without
/// `topology`, an agent would fence the last member's server.
fn after_removal(error: impl Into<Message>) -> SubcommandError {
    SubcommandError::new(
        Exit::MysqlUnreachable,
        error.into().with_hint("run 'mysql-ha-agent leave' again"),
    )
}

/// Returns the error for a `leave` that has given up, with the server still a member.
fn rolled_back(config: &Config, why: impl Into<Message>) -> SubcommandError {
    SubcommandError::new(
        Exit::No,
        why.into().context("leave rolled back").with_hint(unfinished(config)),
    )
}

/// Removes the local server from the cluster, cleans up this host, and describes the result.
pub(crate) async fn leave_cluster(config: &Config, reporter: &dyn Reporter) -> Result<String, SubcommandError> {
    // In the wrong cluster's tree the server would look like a non-member and lose its read-only settings.
    if let Some(why) = cluster_mismatch(&config.state_dir, &config.cluster) {
        return Err(refused(why));
    }

    let _lock = lock_state_dir(config)?;
    let mut tree = session::open(config).await?;
    let mut conn = LazyConnection::new(own_target(config));
    let server_uuid = leave::server_uuid(&mut conn)
        .await
        .map_err(|error| mysql_error(config, error))?;

    let snapshot = tree.now();
    check_membership_is_known(config, &snapshot, &mut conn).await?;
    let topology = snapshot.topology.record();

    let text = if is_member(config, topology, &server_uuid)? {
        leave_as_member(config, &mut tree, &mut conn, reporter).await?
    } else {
        // A non-member must not acknowledge, but an interrupted `leave` may have left semi-sync on. Before adoption,
        // semi-sync is not ours to change.
        if topology.is_some() {
            let before = leave::stop_acknowledging(&mut conn)
                .await
                .map_err(|error| mysql_error(config, error))?;
            leave::restore_receiving(&mut conn, before, false)
                .await
                .map_err(|error| mysql_error(config, error))?;
        }
        "this server is not a cluster member".to_owned()
    };

    clean_up_host(config, &mut conn, reporter).await?;

    let has_other_members = topology.is_some_and(|topology| topology.members.keys().any(|name| *name != config.name));
    let secrets = if has_other_members {
        secrets_left_on(config, &config.name)
    } else {
        String::new()
    };
    let warning = Message::new("mysqld will be writable after a restart unless my.cnf sets read_only")
        .with_hint("if this server stays a replica, run SET PERSIST super_read_only=ON");
    Ok(format!(
        "{text}\n{secrets}\
         the agent's persisted MySQL settings were reset; current values apply until mysqld restarts\n\
         {warning}\n"
    ))
}

/// Locks `state_dir`, which proves that the agent is stopped.
fn lock_state_dir(config: &Config) -> Result<StateDir, SubcommandError> {
    match StateDir::take(&config.state_dir) {
        Ok(lock) => Ok(lock),
        Err(StoreError::InUse { pid, .. }) => {
            let holder = pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default();
            let why = format!(
                "state_dir {} is in use by another process{holder}",
                config.state_dir.display()
            );
            let hint = store::platform(config).hint(Remedy::DisableServices);
            Err(refused(Message::new(why).with_hint(hint)))
        }
        Err(error) => Err(SubcommandError::new(Exit::Usage, error)),
    }
}

/// Fails if the topology is unreadable, or is missing although this server belongs to a cluster. A member would
/// otherwise pass for a non-member, and lose its read-only settings.
async fn check_membership_is_known(
    config: &Config,
    snapshot: &ClusterSnapshot,
    conn: &mut LazyConnection,
) -> Result<(), SubcommandError> {
    if snapshot.topology.is_unreadable() {
        return Err(refused(
            Message::new("cannot read the topology").with_hint("mysql-ha-agent status"),
        ));
    }

    let marker = store::member(&config.state_dir).read();
    let was_adopted = marker.is_some_and(|marker| marker.adopted);
    if !was_adopted || snapshot.topology.record().is_some() {
        return Ok(());
    }

    // The last member drops the heartbeat table before it deletes the topology.
    let has_heartbeats = leave::has_heartbeats(conn, &config.heartbeat.schema)
        .await
        .map_err(|error| mysql_error(config, error))?;
    if !has_heartbeats {
        return Ok(());
    }

    let why = Message::new("this server is a member, but ZooKeeper has no topology of its cluster");
    let hint = format!(
        "check zookeeper.hosts and zookeeper.root, or remove {}/member.json if the cluster is gone",
        config.state_dir.display()
    );
    Err(refused(why.with_hint(hint)))
}

/// Returns whether the server is a member under this host's name. Fails if it is a member under another name.
fn is_member(config: &Config, topology: Option<&Topology>, server_uuid: &str) -> Result<bool, SubcommandError> {
    let Some(topology) = topology else {
        return Ok(false);
    };

    for (name, member) in &topology.members {
        if *name != config.name && member.server_uuid == server_uuid {
            let why = Message::new(format!("this server is registered as member {name}"))
                .with_hint(format!("set `name: {name}` in agent.yaml and try again"));
            return Err(refused(why));
        }
    }

    let member = topology.members.get(&config.name);
    Ok(member.is_some_and(|member| member.server_uuid == server_uuid))
}

/// Resets the MySQL settings that the agent has changed, and deletes the agent's files.
async fn clean_up_host(
    config: &Config,
    conn: &mut LazyConnection,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    // An agent that was stopped during a catch-up has left the flush settings relaxed.
    let may_be_relaxed = !matches!(store::relaxed(&config.state_dir).try_read(), Ok(None));
    if may_be_relaxed {
        flushing::restore(conn).await.map_err(after_removal)?;
    }

    commit_delay::set(conn, &store::commit_delay_floor(config), Duration::ZERO)
        .await
        .map_err(after_removal)?;
    leave::reset_persisted_variables(conn).await.map_err(after_removal)?;

    // A read-only server rejects account statements, so the operator must unlock these later.
    let locked = accounts::locked_for_members(conn, QUERY_TIMEOUT)
        .await
        .unwrap_or_default();
    let locked: Vec<String> = locked.into_iter().map(|(account, _)| account).collect();
    if !locked.is_empty() {
        reporter.note(&format!(
            "warning: accounts that the agent locked on this server are still locked: {}\n\
             hint: ALTER USER … ACCOUNT UNLOCK",
            locked.join(", ")
        ));
    }

    // Best effort: leftover files are harmless unless an agent runs here again.
    for error in store::remove_all(config) {
        reporter.note(&format!("warning: {error}"));
    }
    Ok(())
}

/// Ends this server's membership, and describes the result. The last member deletes the cluster.
async fn leave_as_member(
    config: &Config,
    tree: &mut Tree,
    conn: &mut LazyConnection,
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let snapshot = tree.now();
    let Some(topology) = snapshot.topology.present() else {
        return Err(refused("cannot read the topology"));
    };

    if topology.record.members.len() == 1 {
        delete_cluster(config, tree, conn).await?;
        return Ok("the last member has left; the cluster was deleted from ZooKeeper".to_owned());
    }

    leave_as_replica(config, tree, conn, reporter).await?;
    Ok(format!(
        "{} has left the cluster; replication continues without semi-sync",
        config.name
    ))
}

/// Cleans up the last member's server, then deletes the cluster's ZooKeeper tree.
async fn delete_cluster(config: &Config, tree: &Tree, conn: &mut LazyConnection) -> Result<(), SubcommandError> {
    leave::clean_up_primary(conn, &config.heartbeat.schema)
        .await
        .map_err(|error| mysql_error(config, error))?;

    tree.writer.remove_tree().await.map_err(|why| {
        let message = why
            .context("cannot delete the cluster's znodes")
            .with_hint(unfinished(config));
        SubcommandError::new(Exit::No, message)
    })
}

/// Stops acknowledging commits, removes this replica from the topology, and resumes replication.
async fn leave_as_replica(
    config: &Config,
    tree: &mut Tree,
    conn: &mut LazyConnection,
    reporter: &dyn Reporter,
) -> Result<(), SubcommandError> {
    // Give a replica that has just returned time to report that it acknowledges.
    let others_suffice = |snapshot: &ClusterSnapshot| commits_would_block(&config.name, snapshot).is_none();
    tree.until(QUERY_TIMEOUT, others_suffice).await;

    let snapshot = tree.now();
    let primary = membership::may_leave(&config.name, &snapshot).map_err(refused)?;

    let before = leave::stop_acknowledging(conn)
        .await
        .map_err(|error| mysql_error(config, error))?;
    let removal = remove_when_safe(config, tree, primary).await;

    // Always resume replication, but restore semi-sync only if the server is known to remain in the sync set. The
    // removal may have succeeded without a reply, and no local agent would notice uncounted acknowledgements.
    let still_in_sync_set = removal.is_err() && reread(tree).await && is_in_sync_set(&tree.now(), &config.name);
    leave::restore_receiving(conn, before, still_in_sync_set)
        .await
        .map_err(|error| mysql_error(config, error))?;

    // A marker transaction releases the commits that blocked while this replica did not acknowledge.
    if still_in_sync_set
        && let Ok(target) = own_target(config).at(&primary.address)
        && let Err(error) = leave::mark(&mut LazyConnection::new(target), &config.heartbeat.schema).await
    {
        let warning = format!("warning: blocked commits on the primary must wait for its next commit: {error}");
        reporter.note(&warning);
    }

    removal
}

/// Waits until others have everything that only this server acknowledged, then removes it from `topology`.
async fn remove_when_safe(config: &Config, tree: &mut Tree, primary: &Member) -> Result<(), SubcommandError> {
    let target = own_target(config)
        .at(&primary.address)
        .map_err(|error| mysql_error(config, error))?;
    let mut primary_conn = LazyConnection::new(target);
    let server_uuid = leave::server_uuid(&mut primary_conn)
        .await
        .map_err(|error| mysql_error(config, error))?;
    if server_uuid != primary.server_uuid {
        return Err(rolled_back(
            config,
            format!(
                "the server at {} does not have the primary's server_uuid",
                primary.address
            ),
        ));
    }

    let limit = config.heartbeat.interval * 4 + Duration::from_secs(10);
    let acknowledged = leave::await_acknowledged_gtids(&mut primary_conn, &config.heartbeat.schema, limit)
        .await
        .map_err(|error| mysql_error(config, error))?;
    let Some(floor) = acknowledged else {
        let why = Message::new("the remaining replicas did not acknowledge commits in time")
            .with_hint("run 'mysql-ha-agent check' on the other replicas");
        return Err(rolled_back(config, why));
    };

    remove_from_topology(config, tree, primary, &floor).await
}

/// Removes the local member, provided that `primary` still has its role. The remaining members have acknowledged
/// the transactions in `floor`.
async fn remove_from_topology(
    config: &Config,
    tree: &mut Tree,
    primary: &Member,
    floor: &GtidSet,
) -> Result<(), SubcommandError> {
    let name = config.name.as_str();
    for _ in 0..WRITE_ATTEMPTS {
        let snapshot = tree.now();
        let Some(topology) = snapshot.topology.present() else {
            break;
        };

        let master = snapshot.master.record();
        let is_same_primary = master.is_some_and(|master| master.server_uuid == primary.server_uuid);
        if !is_same_primary || topology.record.primary.is_none() {
            return Err(rolled_back(config, "the primary changed"));
        }

        let write = membership::leave(topology, &snapshot, name, floor);
        let _ = tree.writer.commit(&write).await;

        // Judge by reading back: the reply can be lost, or another write can intervene. A late record from the stopped
        // agent can also make the primary add this host again.
        if !reread(tree).await {
            let message = Message::new("outcome unknown: no response from ZooKeeper")
                .with_hint("check 'mysql-ha-agent status', then run 'mysql-ha-agent leave' again");
            return Err(SubcommandError::new(Exit::Unknown, message));
        }
        if is_gone(&tree.now(), name) {
            return Ok(());
        }
    }

    Err(rolled_back(
        config,
        "the topology kept changing, or ZooKeeper did not accept the write",
    ))
}

/// Rereads the tree in sync with the ZooKeeper leader, retrying across reconnects. Returns false on timeout.
async fn reread(tree: &mut Tree) -> bool {
    let refresh = async {
        while tree.viewer.refresh_all().await.is_err() {
            tree.changed().await;
        }
    };
    timeout(QUERY_TIMEOUT, refresh).await.is_ok()
}

/// Returns whether `name` is in the sync set.
fn is_in_sync_set(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let topology = snapshot.topology.record();
    topology.is_some_and(|topology| topology.durability.sync.iter().any(|member| member == name))
}

/// Returns whether `name` is neither a member nor a registered agent, which the primary would add again.
fn is_gone(snapshot: &ClusterSnapshot, name: &str) -> bool {
    let Some(topology) = snapshot.topology.present() else {
        return false;
    };
    !topology.record.members.contains_key(name) && !snapshot.agents.contains_key(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::switched;
    use mysql_ha_core::model::records::DurabilityMode;
    use mysql_ha_core::model::snapshot::Node;

    #[test]
    fn failed_leave_restores_semi_sync_only_in_the_sync_set() {
        let mut snapshot = switched("following");
        assert!(!is_in_sync_set(&snapshot, "db1"), "a member, and not of the sync set");
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        topology.record.durability.sync = vec!["db1".into()];
        assert!(is_in_sync_set(&snapshot, "db1"));
        assert!(
            !is_in_sync_set(&ClusterSnapshot::default(), "db1"),
            "nothing is known of it"
        );
    }

    #[test]
    fn only_acknowledging_replica_cannot_leave() {
        let mut snapshot = switched("following");
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        let durability = &mut topology.record.durability;
        (durability.mode, durability.sync) = (DurabilityMode::Lossless, vec!["db1".into(), "db3".into()]);
        assert!(
            commits_would_block("db1", &snapshot).is_some(),
            "db3 is recorded, and its agent is gone"
        );
        let mut db3 = snapshot.agents["db1"].clone();
        snapshot.agents.insert("db3".into(), db3.clone());
        assert!(
            commits_would_block("db1", &snapshot).is_some(),
            "its agent says that it does not acknowledge"
        );
        db3.record.server.as_mut().unwrap().acknowledging = true;
        snapshot.agents.insert("db3".into(), db3);
        assert_eq!(commits_would_block("db1", &snapshot), None);
    }
}
