//! `remove NAME…`: removes permanently failed hosts from the cluster.
//!
//! A member can be removed only once it provably cannot acknowledge, for example after its agent confirmed leaving the
//! sync set. Eviction is not enough, because it locks the account on only one server. The next primary needs the
//! member's record to count and evict it again ([`crate::core::durability::eviction`]). Without that record, a host
//! that resumes and replicates from the next primary would acknowledge without being counted.
//!
//! The operator must therefore run `DROP USER` for the account on the primary. That is acknowledged and replicated, so
//! every later primary applies it before enabling writes. This subcommand verifies that no member still has the account
//! or one of its connections, which survive `DROP USER`. A member whose agent is down cannot be verified, and must
//! return first or be removed in the same command.

use std::collections::BTreeSet;
use std::time::Duration;

use super::session;
use crate::config::Config;
use crate::core::durability::eviction::dedicated_accounts;
use crate::core::topology;
use crate::host::exit::{Exit, refused};
use crate::local::target::own_target;
use crate::model::action::{Op, Path, Purpose, Write};
use crate::model::records::{DurabilityMode, Topology};
use crate::model::snapshot::{ClusterSnapshot, Versioned};
use crate::mysql::accounts;
use crate::zookeeper::writer::Outcome;

/// How long one server may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes the members. Returns the exit code and a message.
pub async fn remove(config: &Config, names: &[String]) -> (Exit, String) {
    let tree = match session::open(config).await {
        Ok(tree) => tree,
        Err(end) => return end,
    };
    for _ in 0..5 {
        let snapshot = tree.now();
        let Some(topology) = snapshot.topology.present() else {
            return refused("the topology is missing or unreadable; hint: mysql-ha-agent status");
        };
        for name in names {
            match check_removable(topology, &snapshot, name) {
                Ok(None) => {}
                Ok(Some(users)) => {
                    if let Err(why) = check_locked_everywhere(config, topology, &snapshot, (name, names), users).await {
                        return refused(why);
                    }
                }
                Err(why) => return refused(why),
            }
        }
        let write = Write { purpose: Purpose::Members, ops: removal(topology, &snapshot, names) };
        match tree.writer.commit(&write).await {
            Outcome::Done { .. } => return (Exit::Done, format!("removed from the cluster: {}\n", names.join(", "))),
            Outcome::Unknown { why } => {
                return (
                    Exit::Unknown,
                    format!(
                        "outcome unknown: no response from ZooKeeper ({why}); \
                     hint: check 'mysql-ha-agent status' and try again\n"
                    ),
                );
            }
            // The topology may have changed, so reread it and retry.
            Outcome::Rejected { .. } | Outcome::NotDone { .. } => drop(tree.viewer.refresh_all().await),
        }
    }
    (Exit::No, "nothing was changed: the topology kept changing; hint: try again\n".to_owned())
}

/// Checks that the member can be removed. For an evicted member, returns the users that must be dropped first.
fn check_removable<'a>(
    topology: &'a Versioned<Topology>,
    snapshot: &ClusterSnapshot,
    name: &str,
) -> Result<Option<&'a BTreeSet<String>>, String> {
    let record = &topology.record;
    if !record.members.contains_key(name) {
        let all: Vec<&str> = record.members.keys().map(String::as_str).collect();
        return Err(format!("{name} is not a member (members: {})", all.join(", ")));
    }
    if snapshot.agents.contains_key(name) {
        return Err(format!(
            "the agent on {name} is running; hint: stop the agent and run 'mysql-ha-agent leave' on that host"
        ));
    }
    let roles_rest = record.primary.is_some() && record.handover.is_none() && snapshot.master.present().is_some();
    if !roles_rest {
        return Err("the cluster has no primary, and the election may need this member's vote; \
             hint: mysql-ha-agent status"
            .to_owned());
    }
    if record.primary.as_deref() == Some(name) || record.last_writer.as_deref() == Some(name) {
        return Err(format!("{name} is the primary"));
    }
    let durability = &record.durability;
    let counts = durability.sync.iter().any(|member| member == name);
    if durability.mode == DurabilityMode::Async || (!counts && !durability.evicted.contains_key(name)) {
        return Ok(None);
    }
    Err(match dedicated_accounts(record, &snapshot.agents, name) {
        Ok(users) if !counts => return Ok(Some(users)),
        Ok(_) => format!(
            "{name} is still in the sync set; \
             hint: eviction needs enough other replicas that acknowledge writes, so add one if none is left; \
             then try again once the ZooKeeper session of {name} has expired"
        ),
        Err(why) => format!(
            "{name} is in the sync set and cannot be evicted: {why}; \
             hint: bring {name} back and run 'mysql-ha-agent leave' there, or use a separate \
             mysql.replication.user on each host"
        ),
    })
}

/// Verifies that no remaining member accepts the evicted member's accounts, since any could become the primary.
async fn check_locked_everywhere(
    config: &Config,
    topology: &Versioned<Topology>,
    snapshot: &ClusterSnapshot,
    (name, gone): (&str, &[String]),
    users: &BTreeSet<String>,
) -> Result<(), String> {
    let own = own_target(config);
    let dropped = users.iter().map(|user| format!("'{user}'")).collect::<Vec<_>>().join(", ");
    for (other, member) in topology.record.members.iter().filter(|(other, _)| !gone.contains(*other)) {
        if !snapshot.agents.contains_key(other) {
            return Err(format!(
                "cannot verify that {other} rejects connections from {name}: the agent on {other} is not \
                 running; \
                 hint: bring {other} back, or remove both in one command if it is also permanently down"
            ));
        }
        let target = own.at(&member.address).map_err(|error| error.to_string())?;
        match accounts::remaining_access(&target, &member.server_uuid, users, QUERY_TIMEOUT).await {
            Ok(None) => {}
            Ok(Some(what)) => {
                return Err(format!(
                    "{name} is evicted, but could replicate from a future primary: {other} still has {what}; \
                     hint: if {name} is permanently down, run DROP USER on the primary for all accounts of \
                     {dropped} and try again"
                ));
            }
            Err(fault) => {
                return Err(format!("cannot verify that {other} rejects connections from {name}: {fault}"));
            }
        }
    }
    Ok(())
}

fn removal(topology: &Versioned<Topology>, snapshot: &ClusterSnapshot, names: &[String]) -> Vec<Op> {
    let next = names.iter().fold(topology.record.clone(), |next, name| topology::after_remove(next, name));
    let mut ops = vec![Op::set_topology(next, topology.version)];
    ops.extend(snapshot.master.present().map(|master| Op::Check(Path::Master, master.version)));
    ops
}
