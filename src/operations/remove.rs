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
use crate::operations::session::{self, Tree, WRITE_ATTEMPTS, unanswered};
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::admin::membership;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How long one server may take to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a warning that the removed `hosts` still have the secrets with which to act as members.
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

/// Removes the members `names` in one transaction, and describes the result.
pub(crate) async fn remove(
    config: &Config,
    names: &[String],
    reporter: &dyn Reporter,
) -> Result<String, SubcommandError> {
    let mut tree = session::open(config).await?;
    await_eviction(config, &mut tree, names, reporter).await;

    for _ in 0..WRITE_ATTEMPTS {
        let snapshot = tree.now();
        let Some(topology) = snapshot.topology.present() else {
            let why = Message::new("the topology is missing or unreadable").with_hint("mysql-ha-agent status");
            return Err(refused(why));
        };

        for name in names {
            // `None` if no account must be dropped: the member is outside the sync set without an eviction, or the
            // cluster is not `lossless`.
            let evicted_users = membership::check_removable(&topology.record, &snapshot, name).map_err(refused)?;
            if let Some(users) = evicted_users {
                check_no_access(config, &topology.record, &snapshot, name, users, names)
                    .await
                    .map_err(refused)?;
            }
        }

        let write = membership::remove(topology, &snapshot, names);
        match tree.writer.commit(&write).await {
            Outcome::Done { .. } => {
                let hosts = match names {
                    [name] => name.as_str(),
                    _ => "each of them",
                };
                let secrets = secrets_left_on(config, hosts);
                return Ok(format!("removed from the cluster: {}\n{secrets}", names.join(", ")));
            }
            Outcome::Unknown { why } => return Err(unanswered(why, "check 'mysql-ha-agent status' and try again")),
            // The topology may have changed, so reread it and retry.
            Outcome::Rejected { .. } | Outcome::NotDone { .. } => {
                let _ = tree.viewer.refresh_all().await;
            }
        }
    }

    let message = Message::new("nothing was changed: the topology kept changing").with_hint("try again");
    Err(SubcommandError::new(Exit::No, message))
}

/// Gives the primary time to evict the members `names`. Each new primary repeats the eviction, one session timeout
/// after its promotion.
async fn await_eviction(config: &Config, tree: &mut Tree, names: &[String], reporter: &dyn Reporter) {
    let is_pending = |snapshot: &ClusterSnapshot| names.iter().any(|name| membership::awaits_eviction(snapshot, name));
    if !is_pending(&tree.now()) {
        return;
    }

    reporter.note("waiting for the primary to evict the member ...");
    let limit = config.zookeeper.session_timeout * 2;
    tree.until(limit, |snapshot| !is_pending(snapshot)).await;
}

/// Verifies that no remaining member accepts the `users` of the evicted member `name`, since any could become the
/// primary. `removed` lists all members that this command removes.
async fn check_no_access(
    config: &Config,
    topology: &Topology,
    snapshot: &ClusterSnapshot,
    name: &str,
    users: &BTreeSet<String>,
    removed: &[String],
) -> Result<(), Message> {
    let local = own_target(config);
    let quoted_users: Vec<String> = users.iter().map(|user| format!("'{user}'")).collect();
    let user_list = quoted_users.join(", ");

    for (other, member) in &topology.members {
        if removed.contains(other) {
            continue;
        }

        let unverified = format!("cannot verify that {other} rejects connections from {name}");
        if !snapshot.agents.contains_key(other) {
            let hint = format!("bring {other} back, or remove both in one command if it is also permanently down");
            return Err(Message::new(format!("{unverified}: the agent on {other} is not running")).with_hint(hint));
        }

        let target = local.at(&member.address)?;
        let access = accounts::remaining_access(&target, &member.server_uuid, users, QUERY_TIMEOUT)
            .await
            .map_err(|error| error.message().context(unverified))?;
        if let Some(access) = access {
            let why =
                format!("{name} is evicted, but could replicate from a future primary: {other} still has {access}");
            let hint = format!(
                "if {name} is permanently down, run DROP USER on the primary for all accounts of {user_list} and \
                 try again"
            );
            return Err(Message::new(why).with_hint(hint));
        }
    }
    Ok(())
}
