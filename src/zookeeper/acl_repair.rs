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
    /// The nodes whose ACL differs. The `agents` directory comes first, because it is restricted first.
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
            let has_our_credentials = match acl {
                NodeAcl::Visible(acl, _) => acl.iter().any(|entry| own.contains(entry.auth_id())),
                NodeAcl::Missing | NodeAcl::Hidden => false,
            };
            if !has_our_credentials {
                blockers.push(name);
            }
        }
        Ok(blockers)
    }

    /// Returns our digest identities, without which no ACL can be compared.
    async fn digests(&self, live: &LiveSession) -> Result<Vec<AuthId>, Message> {
        let ids = self.policy.identities(live, &self.tree).await?;

        let are_digests = ids.first().is_some_and(|id| id.scheme() == "digest");
        if !are_digests || !self.policy.confirms_encoding(live, &self.tree).await? {
            let hint = "allow this user to create nodes, use an ASCII password, \
                        and SHA1, SHA-256, SHA-512 or SHA3-256 as ZooKeeper's digestAlg";
            return Err(Message::new("ZooKeeper does not confirm the digest of zookeeper.auth").with_hint(hint));
        }
        Ok(ids)
    }

    /// Compares the whole ACL of `<root>/<cluster>` and of every node below it with the configuration.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn audit_acls(&self) -> Result<Audit, Message> {
        let live = self.session_handle.live()?;
        let writers = Writers::Only(self.digests(&live).await?);

        let mut audit = Audit::default();
        let mut queue = vec![self.tree.base().to_owned()];
        while !queue.is_empty() {
            // Send a batch of reads before waiting for the first response.
            let batch: Vec<_> = queue.drain(..queue.len().min(BATCH)).collect();
            let mut reads = Vec::new();
            for node in &batch {
                reads.push((node, read_acl(&live, node)));
            }

            for (node, read) in reads {
                let wanted = self.policy.acl(node, &self.tree, &writers);
                let found = read.await?;
                let difference = match &found {
                    NodeAcl::Missing => continue,
                    NodeAcl::Hidden => Some("denies us access".to_owned()),
                    NodeAcl::Visible(actual, _) => difference(actual, &wanted),
                };
                audit.nodes += 1;

                if let NodeAcl::Visible(_, stat) = found
                    && stat.num_children > 0
                {
                    match children(&live, node).await {
                        Ok(names) => queue.extend(names.iter().map(|name| format!("{node}/{name}"))),
                        // The ACL may lack READ. The audit after the repair finds the children.
                        Err(_) if difference.is_some() => {}
                        Err(why) => return Err(why),
                    }
                }

                if let Some(difference) = difference {
                    audit.wrong.push(WrongAcl {
                        node: node.clone(),
                        difference,
                        wanted,
                    });
                }
            }
        }

        // Move `agents` to the front.
        let agents = self.tree.directory(AGENTS);
        audit.wrong.sort_by_key(|wrong| wrong.node != agents);
        Ok(audit)
    }

    /// Applies the configured ACLs, and returns the nodes on which we lack ADMIN. Check [`Writer::acl_blockers`]
    /// first.
    ///
    /// A `dry_run` tries only some nodes, and uses a wrong version so that nothing changes. That still reveals a
    /// missing permission, which ZooKeeper checks before the version.
    ///
    /// # Errors
    /// ZooKeeper does not answer.
    pub async fn repair_acls<'a>(&self, wrong: &'a [WrongAcl], dry_run: bool) -> Result<Vec<&'a WrongAcl>, Message> {
        let live = self.session_handle.live()?;
        let version = if dry_run { Some(WRONG_VERSION) } else { None };
        let max_nodes = if dry_run { BATCH } else { wrong.len() };

        let mut denied = Vec::new();
        for wrong_acl in wrong.iter().take(max_nodes) {
            let request = live.client.set_acl(&wrong_acl.node, &wrong_acl.wanted, version);
            match live.limited(request).await {
                Ok(_) | Err(CallError::Zookeeper(Error::NoNode | Error::BadVersion)) => {}
                Err(CallError::Zookeeper(Error::NoAuth)) => denied.push(wrong_acl),
                Err(error) => {
                    let text = format!("setting the ACL of {}: {error}", wrong_acl.node);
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
        let ids = self.digests(&live).await?;
        let [old, new] = &ids[..] else {
            return Ok(Vec::new());
        };

        let mut shared = Vec::new();
        let mut is_shared = false;
        for node in node_and_ancestors(self.tree.base()).skip(1) {
            let NodeAcl::Visible(mut acl, stat) = read_acl(&live, node).await? else {
                break;
            };
            // A second child may be another cluster, which then shares this node and all nodes above it.
            is_shared |= stat.num_children > 1;

            let Some(permission) = acl.iter().find(|entry| entry.auth_id() == old).map(Acl::permission) else {
                continue;
            };
            if !is_shared {
                acl.retain(|entry| entry.auth_id() != old);
            }
            acl.retain(|entry| entry.auth_id() != new);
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
    /// Returns `None` if no such ancestor is found.
    ///
    /// # Errors
    /// ZooKeeper cannot be read.
    pub async fn open_ancestor(&self) -> Result<Option<String>, Message> {
        let live = self.session_handle.live()?;
        let own = self.digests(&live).await?;

        // The permission on `node` with which others could replace its child, which the previous iteration examined.
        let mut needed = None;
        for node in node_and_ancestors(self.tree.base()) {
            let (acl, stat) = match read_acl(&live, node).await? {
                NodeAcl::Missing => {
                    needed = Some(Permission::CREATE);
                    continue;
                }
                NodeAcl::Hidden => break,
                NodeAcl::Visible(acl, stat) => (acl, stat),
            };

            if let Some(needed) = needed
                && let Some(entry) = foreign_grant(&acl, &own, needed)
            {
                return Ok(Some(format!("{node} grants {}", describe(entry))));
            }

            // A node with children cannot be deleted, so the ACLs above it do not matter.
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

/// Iterates over the paths from `node` up to `/`.
fn node_and_ancestors(node: &str) -> impl Iterator<Item = &str> {
    std::path::Path::new(node)
        .ancestors()
        .filter_map(|ancestor| ancestor.to_str())
}

/// Returns the first entry that grants `permission` or ADMIN to an identity other than our `own`.
fn foreign_grant<'a>(acl: &'a [Acl], own: &[AuthId], permission: Permission) -> Option<&'a Acl> {
    let sufficient = permission | Permission::ADMIN;
    acl.iter().find(|entry| {
        let is_foreign = !own.contains(entry.auth_id());
        let grants_any = (entry.permission() & sufficient) != Permission::NONE;
        is_foreign && grants_any
    })
}

/// Describes one difference between two ACLs. Returns `None` if they have the same entries.
fn difference(actual: &[Acl], wanted: &[Acl]) -> Option<String> {
    // Without ADMIN our own digest is masked. Sort digests last, to prefer an entry that is certainly foreign.
    let mut actual = actual.to_vec();
    actual.sort_by_key(|entry| entry.scheme() == "digest");

    if let Some(extra) = actual.iter().find(|entry| !wanted.contains(entry)) {
        return Some(format!("grants {}", describe(extra)));
    }
    if let Some(missing) = wanted.iter().find(|entry| !actual.contains(entry)) {
        return Some(format!("does not grant {}", describe(missing)));
    }
    None
}

/// Describes an ACL entry. Omits a digest's hash, from which the password could be guessed.
fn describe(entry: &Acl) -> String {
    let id = match entry.id().split_once(':') {
        Some((user, _hash)) if entry.scheme() == "digest" => user,
        _ => entry.id(),
    };
    format!("{} to {}:{}", entry.permission(), entry.scheme(), id.escape_debug())
}
