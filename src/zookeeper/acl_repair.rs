//! Compares the ACLs of a tree with `zookeeper.auth`, and repairs them. [`super::acl`] describes the transition.

use std::collections::BTreeSet;

use zookeeper_client::{Acl, AuthId, Error, Permission};

use super::acl::{NodeAcl, WRONG_VERSION, Writers, read_acl};
use super::removal::children;
use super::session::{CallError, LiveSession};
use super::tree::AGENTS;
use super::writer::Writer;
use mysql_ha_core::model::action::Path;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// ACL reads in flight at once. Lease renewals queue behind them.
const BATCH: usize = 50;

/// A node whose ACL differs from the configuration.
#[derive(Debug)]
pub struct WrongAcl {
    pub node: String,
    /// The first difference, such as `grants ALL to ip:10.0.0.0/8`.
    pub difference: String,
    wanted: Vec<Acl>,
}

/// The result of comparing every ACL of the cluster.
#[derive(Debug, Default)]
pub struct Audit {
    /// The number of nodes.
    pub nodes: u32,
    /// `agents` is first.
    pub wrong: Vec<WrongAcl>,
}

impl Writer {
    /// Returns the members that restricting the tree could lock out: those without a running agent that has our
    /// credentials. Empty if the tree is restricted already.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn acl_blockers(&self, view: &ClusterSnapshot) -> Result<Vec<String>, Message> {
        let live = self.session_handle.live()?;
        let Writers::Transitional(own) = self.policy.writers(&live, &self.tree).await? else {
            return Ok(Vec::new());
        };
        let mut names = BTreeSet::from_iter(children(&live, &self.tree.directory(AGENTS)).await?);
        if let Some(topology) = view.topology.record() {
            names.extend(topology.members.keys().cloned());
        }
        let mut blockers = Vec::new();
        for name in names {
            let acl = read_acl(&live, &self.tree.node(&Path::Agent(name.clone()))).await?;
            if !matches!(acl, NodeAcl::Visible(acl, _) if acl.iter().any(|entry| own.contains(entry.auth_id()))) {
                blockers.push(name);
            }
        }
        Ok(blockers)
    }

    /// Returns our digest identities, without which no ACL can be compared.
    async fn digests(&self, live: &LiveSession) -> Result<Vec<AuthId>, Message> {
        match self.policy.identities(live, &self.tree).await? {
            ids if ids.first().is_some_and(|id| id.scheme() == "digest") => Ok(ids),
            _ => {
                let hint = "allow this user to create nodes, use an ASCII password, \
                            and SHA1, SHA-256, SHA-512 or SHA3-256 as ZooKeeper's digestAlg";
                Err(Message::new("ZooKeeper does not confirm the digest of zookeeper.auth").with_hint(hint))
            }
        }
    }

    /// Compares the whole ACL of `<root>/<cluster>` and of every node below it with the configuration.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn audit_acls(&self) -> Result<Audit, Message> {
        let live = self.session_handle.live()?;
        let writers = Writers::Only(self.digests(&live).await?);
        let (mut audit, mut queue) = (Audit::default(), vec![self.tree.base().to_owned()]);
        while !queue.is_empty() {
            let batch: Vec<_> = queue.drain(..queue.len().min(BATCH)).collect();
            let reads: Vec<_> = batch.iter().map(|node| (node, read_acl(&live, node))).collect();
            for (node, read) in reads {
                let wanted = self.policy.acl(node, &self.tree, &writers);
                let (difference, has_children) = match read.await? {
                    NodeAcl::Missing => continue,
                    NodeAcl::Hidden => (Some("denies us access".to_owned()), false),
                    NodeAcl::Visible(actual, stat) => (difference(&actual, &wanted), stat.num_children > 0),
                };
                audit.nodes += 1;
                if has_children {
                    match children(&live, node).await {
                        Ok(names) => queue.extend(names.iter().map(|name| format!("{node}/{name}"))),
                        // The ACL may lack READ. The audit after the repair finds the children.
                        Err(_) if difference.is_some() => {}
                        Err(why) => return Err(why),
                    }
                }
                audit.wrong.extend(difference.map(|difference| WrongAcl {
                    node: node.clone(),
                    difference,
                    wanted,
                }));
            }
        }
        let agents = self.tree.directory(AGENTS);
        audit.wrong.sort_by_key(|wrong| wrong.node != agents);
        Ok(audit)
    }

    /// Applies the configured ACLs, and returns the nodes on which we lack ADMIN. Check [`Writer::acl_blockers`]
    /// first. A `dry_run` tries only some nodes, with a wrong version. ZooKeeper checks the permission before that.
    ///
    /// # Errors
    /// ZooKeeper does not answer.
    pub async fn repair_acls<'a>(&self, wrong: &'a [WrongAcl], dry_run: bool) -> Result<Vec<&'a WrongAcl>, Message> {
        let (live, version) = (self.session_handle.live()?, dry_run.then_some(WRONG_VERSION));
        let mut denied = Vec::new();
        for each in wrong.iter().take(if dry_run { BATCH } else { usize::MAX }) {
            match live
                .limited(live.client.set_acl(&each.node, &each.wanted, version))
                .await
            {
                Ok(_) | Err(CallError::Zookeeper(Error::NoNode | Error::BadVersion)) => {}
                Err(CallError::Zookeeper(Error::NoAuth)) => denied.push(each),
                Err(error) => {
                    let text = format!("setting the ACL of {}: {error}", each.node);
                    return Err(Message::new(text).with_hint("mysql-ha-agent check"));
                }
            }
        }
        Ok(denied)
    }

    /// Moves the first password's permissions on the ancestors of `<root>/<cluster>` to the second password. Returns
    /// the ancestors on which the first keeps them too, because other clusters may use it.
    ///
    /// # Errors
    /// ZooKeeper does not answer.
    pub async fn hand_over_ancestors(&self) -> Result<Vec<String>, Message> {
        let live = self.session_handle.live()?;
        let (ids, mut shared, mut is_shared) = (self.digests(&live).await?, Vec::new(), false);
        let [old, new] = &ids[..] else { return Ok(shared) };
        for node in std::path::Path::new(self.tree.base())
            .ancestors()
            .skip(1)
            .filter_map(|node| node.to_str())
        {
            let NodeAcl::Visible(mut acl, stat) = read_acl(&live, node).await? else {
                break;
            };
            is_shared |= stat.num_children > 1;
            let Some(permission) = acl.iter().find(|entry| entry.auth_id() == old).map(Acl::permission) else {
                continue;
            };
            acl.retain(|entry| entry.auth_id() != new && (is_shared || entry.auth_id() != old));
            acl.push(Acl::new(permission, new.clone()));
            match live.limited(live.client.set_acl(node, &acl, Some(stat.aversion))).await {
                Ok(_) if !is_shared => {}
                Ok(_) | Err(CallError::Zookeeper(Error::NoAuth)) => shared.push(node.to_owned()),
                // Another host is doing the same.
                Err(CallError::Zookeeper(Error::BadVersion)) => {}
                Err(error) => return Err(Message::new(format!("setting the ACL of {node}: {error}"))),
            }
        }
        Ok(shared)
    }

    /// Describes an ancestor whose ACL lets others create or replace `<root>/<cluster>`. ZooKeeper checks CREATE and
    /// DELETE on the parent only, and deletes only empty nodes. No ancestor can therefore harm a cluster in use.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn open_ancestor(&self) -> Result<Option<String>, Message> {
        let live = self.session_handle.live()?;
        let own = self.digests(&live).await?;
        // The permission with which others could replace the previous node.
        let mut needed = None;
        for node in std::path::Path::new(self.tree.base())
            .ancestors()
            .filter_map(|node| node.to_str())
        {
            let (acl, stat) = match read_acl(&live, node).await? {
                NodeAcl::Missing => {
                    needed = Some(Permission::CREATE);
                    continue;
                }
                NodeAcl::Hidden => break,
                NodeAcl::Visible(acl, stat) => (acl, stat),
            };
            let suffices = |entry: &Acl| {
                needed.is_some_and(|needed| entry.permission() & (needed | Permission::ADMIN) != Permission::NONE)
            };
            if let Some(entry) = acl
                .iter()
                .find(|entry| !own.contains(entry.auth_id()) && suffices(entry))
            {
                return Ok(Some(format!("{node} grants {}", describe(entry))));
            }
            if stat.num_children > 0 {
                break;
            }
            needed = Some(Permission::DELETE);
        }
        Ok(None)
    }
}

impl WrongAcl {
    /// Returns how to give the agents ADMIN on the node.
    pub fn admin_hint(&self) -> String {
        format!(
            "check zookeeper.auth; if it is right, log in to zkCli as ZooKeeper's super user or the node's owner, and \
             run 'addauth digest USER:PASSWORD' with its credentials, then 'setAcl {} auth::cdrwa'",
            self.node
        )
    }
}

fn difference(actual: &[Acl], wanted: &[Acl]) -> Option<String> {
    let first_absent = |from: &[Acl], acl: &[Acl]| acl.iter().find(|entry| !from.contains(entry)).map(describe);
    // Without ADMIN our own digest is masked, so prefer an entry that is certainly foreign.
    let mut actual = actual.to_vec();
    actual.sort_by_key(|entry| entry.scheme() == "digest");
    (first_absent(wanted, &actual).map(|entry| format!("grants {entry}")))
        .or_else(|| first_absent(&actual, wanted).map(|entry| format!("does not grant {entry}")))
}

/// Omits a digest's hash, from which the password could be guessed.
fn describe(entry: &Acl) -> String {
    let id = entry
        .id()
        .split_once(':')
        .filter(|_| entry.scheme() == "digest")
        .map_or(entry.id(), |(user, _)| user);
    format!("{} to {}:{}", entry.permission(), entry.scheme(), id.escape_debug())
}
