//! Checks write access to ZooKeeper, and that its members are reachable and consistent.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use tokio::task::JoinSet;

use super::report::Report;
use crate::cli::session;
use crate::config::Config;
use crate::model::snapshot::{ClusterSnapshot, Node};

/// Delay between comparisons. Members do not all see a role change or an agent restart at the same time.
const RECHECK_DELAY: Duration = Duration::from_millis(700);
const MAX_COMPARISONS: u32 = 3;

const INCONSISTENT_HINT: &str = "stop only the inconsistent member, move version-2 out of its dataDir and \
                                 dataLogDir, and start it; upgrade to ZooKeeper 3.9.3 (ZOOKEEPER-4712, ZOOKEEPER-4785)";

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

async fn write_access(tree: &session::Tree, report: &mut Report) {
    // Without nodes there are no ACLs to test.
    if matches!(tree.now().topology, Node::Absent) {
        return;
    }
    let Some(denied) = tree.denies_writes().await else { return };
    let message =
        if denied { "the agent cannot write the cluster's znodes" } else { "the agent can write the cluster's znodes" };
    report.must(
        "zookeeper-rights",
        !denied,
        message,
        "use the same zookeeper.auth.user and password as the other agents",
    );
}

/// Queries each ZooKeeper member separately. A lone member is skipped, since it was already reached.
pub(super) async fn members(config: &Config, report: &mut Report) {
    if let Ok(tree) = session::open(config).await {
        write_access(&tree, report).await;
        super::security::acls(config, &tree, report).await;
    }
    if config.zookeeper.hosts.len() < 2 {
        return;
    }
    let mut results = read_members(config).await;
    for _ in 1..MAX_COMPARISONS {
        if disagreements(&results).is_none() {
            break;
        }
        tokio::time::sleep(RECHECK_DELAY).await;
        results = read_members(config).await;
    }
    let unreachable: Vec<&str> =
        results.iter().filter(|(_, nodes)| nodes.is_none()).map(|(member, _)| member.as_str()).collect();
    let message = match unreachable.as_slice() {
        [] => format!("all {} ZooKeeper members are reachable", results.len()),
        unreachable => format!(
            "{} of {} ZooKeeper members unreachable: {}",
            unreachable.len(),
            results.len(),
            unreachable.join(", ")
        ),
    };
    report.should(
        "zookeeper-members",
        unreachable.is_empty(),
        message,
        "restore these members before ZooKeeper loses its quorum",
    );
    let mismatch = disagreements(&results);
    let message = mismatch.clone().unwrap_or_else(|| "all reachable ZooKeeper members are consistent".to_owned());
    report.must("zookeeper-agrees", mismatch.is_none(), message, INCONSISTENT_HINT);
}

async fn read_members(config: &Config) -> Vec<(String, Option<EphemeralNodes>)> {
    let mut tasks = JoinSet::new();
    for member in config.zookeeper.hosts.clone() {
        let mut single = config.clone();
        single.zookeeper.hosts = vec![member.clone()];
        tasks.spawn(async move {
            let nodes = session::open(&single).await.ok().map(|tree| EphemeralNodes::of(&tree.now()));
            (member.to_string(), nodes)
        });
    }
    let mut results = tasks.join_all().await;
    results.sort();
    results
}

/// Describes the members that disagree with the majority, or all members if there is no majority.
fn disagreements(results: &[(String, Option<EphemeralNodes>)]) -> Option<String> {
    let reachable: Vec<(&str, &EphemeralNodes)> =
        results.iter().filter_map(|(member, nodes)| Some((member.as_str(), nodes.as_ref()?))).collect();
    let count_equal = |nodes: &EphemeralNodes| reachable.iter().filter(|(_, other)| *other == nodes).count();
    let (_, majority) = reachable.iter().max_by_key(|(_, nodes)| count_equal(nodes))?;
    if count_equal(majority) == reachable.len() {
        return None;
    }
    let describe = |(member, nodes): &(&str, &EphemeralNodes)| format!("{member} reports {nodes}");
    if count_equal(majority) * 2 <= reachable.len() {
        return Some(reachable.iter().map(describe).collect::<Vec<_>>().join("; "));
    }
    let others: Vec<String> = reachable.iter().filter(|(_, nodes)| nodes != majority).map(describe).collect();
    Some(format!("{}; the majority reports {majority}", others.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_with(member: &str, agents: &[&str]) -> (String, Option<EphemeralNodes>) {
        let agents = agents.iter().map(|&name| name.to_owned()).collect();
        (member.to_owned(), Some(EphemeralNodes { master: Some("db1".to_owned()), agents, locks: BTreeSet::new() }))
    }

    #[test]
    fn reports_members_that_disagree() {
        let (one, two) = (member_with("z1", &["db1", "db2"]), member_with("z2", &["db1", "db2"]));
        let unreachable = ("z4".to_owned(), None);
        assert_eq!(disagreements(&[one.clone(), two.clone(), unreachable.clone()]), None);
        assert_eq!(
            disagreements(&[one.clone(), two, member_with("z3", &["db1"]), unreachable.clone()]).as_deref(),
            Some("z3 reports primary db1, agents db1; the majority reports primary db1, agents db1 db2")
        );
        assert_eq!(
            disagreements(&[one, member_with("z3", &["db1"]), unreachable.clone()]).as_deref(),
            Some("z1 reports primary db1, agents db1 db2; z3 reports primary db1, agents db1")
        );
        assert_eq!(disagreements(&[unreachable]), None);
    }
}
