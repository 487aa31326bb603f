//! `remove NAME…`: removes permanently failed hosts from the cluster.
//!
//! A member can be removed only once it provably cannot acknowledge, for example after its agent confirmed leaving the
//! sync set. Eviction is not enough, because it locks the account on only one server. The next primary needs the
//! member's record to count and evict it again ([`mysql_ha_core::durability::eviction`]). Without that record, a host
//! that resumes and replicates from the next primary would acknowledge without being counted.
//!
//! The operator must therefore run `DROP USER` for the account on the primary. That is acknowledged and replicated, so
//! every later primary applies it before enabling writes. This subcommand verifies that no member still has the account
//! or one of its connections, which survive `DROP USER`. A member whose agent is down cannot be verified, and must
//! return first or be removed in the same command.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::actions::accounts;
use crate::operations::Reporter;
use crate::operations::session::{self, unanswered};
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::admin::membership;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Versioned};

/// How long one server may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Tells the operator that `hosts` can still act as members.
pub(super) fn secrets_left_on(config: &Config, hosts: &str) -> String {
    let zookeeper = if config.zookeeper.auth().is_some() {
        ", the ZooKeeper password"
    } else {
        ""
    };
    let keys = if config.mysql.tls().is_some() {
        ", its TLS key and, if it has agent.secrets, the CA's key"
    } else {
        ""
    };
    let warning = Message::new(format!(
        "{hosts} still knows the password of the MySQL account {}, which controls every member, the \
             replication password{zookeeper}{keys}",
        config.mysql.user
    ))
    .with_hint("unless you trust or erase that host, run 'mysql-ha-agent rotate' on the remaining ones");
    format!("{warning}\n")
}

/// Removes the members.
pub(crate) async fn remove(
    config: &Config,
    names: &[String],
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    // Each new primary repeats the eviction, one session timeout after its promotion.
    let is_due = |snapshot: &ClusterSnapshot| names.iter().any(|name| membership::awaits_eviction(snapshot, name));
    if is_due(&tree.now()) {
        reporter.note("waiting for the primary to evict the member ...");
        tree.until(config.zookeeper.session_timeout * 2, |snapshot| !is_due(snapshot))
            .await;
    }
    for _ in 0..5 {
        let snapshot = tree.now();
        let Some(topology) = snapshot.topology.present() else {
            return Err(refused(
                Message::new("the topology is missing or unreadable").with_hint("mysql-ha-agent status"),
            ));
        };
        for name in names {
            if let Some(users) = membership::check_removable(&topology.record, &snapshot, name).map_err(refused)? {
                check_locked_everywhere(config, topology, &snapshot, (name, names), users)
                    .await
                    .map_err(refused)?;
            }
        }
        match tree
            .writer
            .commit(&membership::remove(topology, &snapshot, names))
            .await
        {
            Outcome::Done { .. } => {
                let secrets = secrets_left_on(
                    config,
                    if let [name] = names {
                        name.as_str()
                    } else {
                        "each of them"
                    },
                );
                return Ok(format!("removed from the cluster: {}\n{secrets}", names.join(", ")));
            }
            Outcome::Unknown { why } => {
                return Err(unanswered(why, "check 'mysql-ha-agent status' and try again"));
            }
            // The topology may have changed, so reread it and retry.
            Outcome::Rejected { .. } | Outcome::NotDone { .. } => drop(tree.viewer.refresh_all().await),
        }
    }
    Err(SubcommandError::new(
        Exit::No,
        Message::new("nothing was changed: the topology kept changing").with_hint("try again"),
    ))
}

/// Verifies that no remaining member accepts the evicted member's accounts, since any could become the primary.
async fn check_locked_everywhere(
    config: &Config,
    topology: &Versioned<Topology>,
    snapshot: &ClusterSnapshot,
    (name, removed): (&str, &[String]),
    users: &BTreeSet<String>,
) -> Result<(), Message> {
    let local = own_target(config);
    let user_list = users
        .iter()
        .map(|user| format!("'{user}'"))
        .collect::<Vec<_>>()
        .join(", ");
    for (other, member) in topology
        .record
        .members
        .iter()
        .filter(|(other, _)| !removed.contains(*other))
    {
        let unverified = format!("cannot verify that {other} rejects connections from {name}");
        if !snapshot.agents.contains_key(other) {
            let hint = format!("bring {other} back, or remove both in one command if it is also permanently down");
            return Err(Message::new(format!("{unverified}: the agent on {other} is not running")).with_hint(hint));
        }
        let target = local.at(&member.address)?;
        let access = accounts::remaining_access(&target, &member.server_uuid, users, QUERY_TIMEOUT).await;
        if let Some(access) = access.map_err(|error| error.message().context(unverified))? {
            return Err(Message::new(format!(
                "{name} is evicted, but could replicate from a future primary: {other} still has {access}"
            ))
            .with_hint(format!(
                "if {name} is permanently down, run DROP USER on the primary for all accounts of {user_list} and \
             try again"
            )));
        }
    }
    Ok(())
}
