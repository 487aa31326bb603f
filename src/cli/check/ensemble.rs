//! Checks write access to ZooKeeper, and that its members are reachable and consistent.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use tokio::task::JoinSet;

use super::super::session;
use super::report::Report;
use crate::config::Config;
use crate::model::action::{Op, Path};
use crate::model::snapshot::{ClusterSnapshot, Node};
use crate::zookeeper::writer::{Outcome, Refusal};

/// Delay between comparisons. Members do not all see a role change or an agent restart at the same time.
const RECHECK_DELAY: Duration = Duration::from_millis(700);
const LOOKS: u32 = 3;

const OTHER_DATA: &str = "stop only the inconsistent member, move version-2 out of its dataDir and dataLogDir, and \
    start it; upgrade to ZooKeeper 3.9.3 (ZOOKEEPER-4712, ZOOKEEPER-4785)";

/// The cluster's ephemeral nodes on one member. These are the nodes that have been seen to diverge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EphemeralNodes {
    master: Option<String>,
    agents: BTreeSet<String>,
    locks: BTreeSet<i64>,
}

impl EphemeralNodes {
    fn of(snapshot: &ClusterSnapshot) -> Self {
        Self {
            master: snapshot.master.present().map(|master| master.record.name.clone()),
            agents: snapshot.agents.keys().cloned().collect(),
            locks: snapshot.locks.keys().copied().collect(),
        }
    }
}

impl fmt::Display for EphemeralNodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let agents: Vec<&str> = self.agents.iter().map(String::as_str).collect();
        write!(f, "primary {}, agents {}", self.master.as_deref().unwrap_or("none"), agents.join(" "))?;
        if self.locks.is_empty() { Ok(()) } else { write!(f, ", election locks: {}", self.locks.len()) }
    }
}

/// Tests write access by deleting a lock that cannot exist. ZooKeeper checks the ACL first.
async fn write_access(config: &Config, report: &mut Report) {
    let Ok(tree) = session::open(config).await else { return };
    // Without nodes there are no ACLs to test.
    if matches!(tree.now().topology, Node::Absent) {
        return;
    }
    let refused = match tree.write(Op::Delete(Path::Lock(-1), 0)).await {
        Outcome::Rejected { why, .. } => why == Refusal::NoAuth,
        Outcome::Done { .. } => false,
        Outcome::Unknown { .. } | Outcome::NotDone { .. } => return,
    };
    let found = if refused {
        "the agent cannot write the cluster's znodes"
    } else {
        "the agent can write the cluster's znodes"
    };
    report.must(
        "zookeeper-rights",
        !refused,
        found,
        "use the same zookeeper.auth.user and password as the other agents",
    );
    if !refused {
        super::security::acls(config, &tree, report).await;
    }
}

/// Queries each ZooKeeper member separately. A lone member is skipped, since it was already reached.
pub(super) async fn members(config: &Config, report: &mut Report) {
    write_access(config, report).await;
    if config.zookeeper.hosts.len() < 2 {
        return;
    }
    let mut all = read_member(config).await;
    for _ in 1..LOOKS {
        if disagreements(&all).is_none() {
            break;
        }
        tokio::time::sleep(RECHECK_DELAY).await;
        all = read_member(config).await;
    }
    let silent: Vec<&str> = all.iter().filter(|(_, said)| said.is_none()).map(|(member, _)| member.as_str()).collect();
    let found = match silent.as_slice() {
        [] => format!("all {} ZooKeeper members are reachable", all.len()),
        silent => format!("{} of {} ZooKeeper members unreachable: {}", silent.len(), all.len(), silent.join(", ")),
    };
    report.should(
        "zookeeper-members",
        silent.is_empty(),
        found,
        "restore these members before ZooKeeper loses its quorum",
    );
    let odd = disagreements(&all);
    let found = odd.clone().unwrap_or_else(|| "all reachable ZooKeeper members are consistent".to_owned());
    report.must("zookeeper-agrees", odd.is_none(), found, OTHER_DATA);
}

async fn read_member(config: &Config) -> Vec<(String, Option<EphemeralNodes>)> {
    let mut asking = JoinSet::new();
    for member in config.zookeeper.hosts.clone() {
        let mut alone = config.clone();
        alone.zookeeper.hosts = vec![member.clone()];
        asking.spawn(async move {
            let said = session::open(&alone).await.ok().map(|tree| EphemeralNodes::of(&tree.now()));
            (member.to_string(), said)
        });
    }
    let mut all = asking.join_all().await;
    all.sort();
    all
}

/// Describes the members that disagree with the majority, or all members if there is no majority.
fn disagreements(all: &[(String, Option<EphemeralNodes>)]) -> Option<String> {
    let said: Vec<(&str, &EphemeralNodes)> =
        all.iter().filter_map(|(member, said)| Some((member.as_str(), said.as_ref()?))).collect();
    let like = |one: &EphemeralNodes| said.iter().filter(|(_, other)| *other == one).count();
    let (_, usual) = said.iter().max_by_key(|(_, one)| like(one))?;
    if like(usual) == said.len() {
        return None;
    }
    let each = |(member, one): &(&str, &EphemeralNodes)| format!("{member} reports {one}");
    if like(usual) * 2 <= said.len() {
        return Some(said.iter().map(each).collect::<Vec<_>>().join("; "));
    }
    let others: Vec<String> = said.iter().filter(|(_, one)| one != usual).map(each).collect();
    Some(format!("{}; the majority reports {usual}", others.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(member: &str, agents: &[&str]) -> (String, Option<EphemeralNodes>) {
        let agents = agents.iter().map(|&name| name.to_owned()).collect();
        (member.to_owned(), Some(EphemeralNodes { master: Some("db1".to_owned()), agents, locks: BTreeSet::new() }))
    }

    #[test]
    fn reports_members_that_disagree() {
        let (one, two) = (said("z1", &["db1", "db2"]), said("z2", &["db1", "db2"]));
        let silent = ("z4".to_owned(), None);
        assert_eq!(disagreements(&[one.clone(), two.clone(), silent.clone()]), None);
        assert_eq!(
            disagreements(&[one.clone(), two, said("z3", &["db1"]), silent.clone()]).as_deref(),
            Some("z3 reports primary db1, agents db1; the majority reports primary db1, agents db1 db2")
        );
        assert_eq!(
            disagreements(&[one, said("z3", &["db1"]), silent.clone()]).as_deref(),
            Some("z1 reports primary db1, agents db1 db2; z3 reports primary db1, agents db1")
        );
        assert_eq!(disagreements(&[silent]), None);
    }
}
