//! Checks write access to ZooKeeper, and that its members are reachable, consistent and quick to replace a leader.

use std::time::Duration;

use futures_util::future::join_all;

use super::report::Report;
use crate::agent::cluster::coordination;
use crate::config::Config;
use crate::operations::session;
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// Delay between comparisons. Members do not all see a role change or an agent restart at the same time.
const RECHECK_DELAY: Duration = Duration::from_millis(700);
const MAX_COMPARISONS: u32 = 3;
/// Two ticks of 500 ms. With the usual `syncLimit` of 5 to 10, longer ticks hide a dead leader for several seconds.
const SHORT_SESSION: Duration = Duration::from_secs(1);

const INCONSISTENT_HINT: &str = "stop only the inconsistent member, move version-2 out of its dataDir and \
                                 dataLogDir, and start it; upgrade to ZooKeeper 3.9.3 (ZOOKEEPER-4712, ZOOKEEPER-4785)";

/// Describes the cluster's ephemeral nodes on one member. These are the nodes that have been seen to diverge.
fn ephemeral_nodes(snapshot: &ClusterSnapshot) -> String {
    let master = snapshot
        .master
        .present()
        .map_or("none", |master| master.record.name.as_str());
    let agents: Vec<&str> = snapshot.agents.keys().map(String::as_str).collect();
    let locks: String = snapshot
        .locks
        .keys()
        .map(|number| format!(", election lock {number}"))
        .collect();
    format!("primary {master}, agents {}{locks}", agents.join(" "))
}

/// Checks that the ACLs let the agent write the cluster's znodes. Reports nothing if that cannot be determined.
pub(super) async fn write_access(tree: &session::Tree, report: &mut Report) {
    const RULE: &str = "zookeeper-rights";
    const HINT: &str = "use the same zookeeper.auth.user and password as the other agents";

    // Without nodes there are no ACLs to test.
    if matches!(tree.now().topology, Node::Absent) {
        return;
    }

    match tree.denies_writes().await {
        Some(false) => report.pass(RULE, "the agent can write the cluster's znodes"),
        Some(true) => report.fail(RULE, "the agent cannot write the cluster's znodes", HINT),
        None => {}
    }
}

/// Queries each ZooKeeper member separately. A lone member is skipped, since it was already reached.
pub(super) async fn members(config: &Config, report: &mut Report) {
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

    report_reachability(report, &results);
    match disagreements(&results) {
        None => report.pass("zookeeper-agrees", "all reachable ZooKeeper members are consistent"),
        Some(message) => report.fail("zookeeper-agrees", message, INCONSISTENT_HINT),
    }

    tick_time(config, report).await;
}

/// Warns about the members for which [`read_members`] has no result.
fn report_reachability(report: &mut Report, results: &[(String, Option<String>)]) {
    const RULE: &str = "zookeeper-members";

    let count = results.len();
    let unreachable: Vec<&str> = results
        .iter()
        .filter(|(_, nodes)| nodes.is_none())
        .map(|(member, _)| member.as_str())
        .collect();
    if unreachable.is_empty() {
        return report.pass(RULE, format!("all {count} ZooKeeper members are reachable"));
    }

    let message = format!(
        "{} of {count} ZooKeeper members unreachable: {}",
        unreachable.len(),
        unreachable.join(", ")
    );
    report.warn(RULE, message, "restore these members before ZooKeeper loses its quorum");
}

/// Estimates `tickTime` from the shortest session that ZooKeeper grants, which is two ticks by default. Clients cannot
/// read `tickTime` or `syncLimit` unless the `conf` command is enabled.
async fn tick_time(config: &Config, report: &mut Report) {
    const RULE: &str = "zookeeper-tick";
    const HINT: &str = "use the timing of packaging/zoo.cfg on all ZooKeeper servers, without minSessionTimeout";

    let mut short = config.clone();
    short.zookeeper.session_timeout = SHORT_SESSION;
    let keep_session = false;
    let handle = coordination::connect(&short, keep_session);
    let Ok(live) = handle.connected(session::connect_timeout(config)).await else {
        return;
    };

    if live.granted <= SHORT_SESSION {
        return report.pass(
            RULE,
            "ZooKeeper grants a session of 1 s, which suggests a short tickTime",
        );
    }
    let message = format!(
        "ZooKeeper's shortest session suggests tickTime={}: if its leader's host dies, lease renewals and failovers \
         wait for syncLimit such ticks",
        live.granted.as_millis() / 2
    );
    report.warn(RULE, message, HINT);
}

/// Returns each member's address, and its [`ephemeral_nodes`] if it is reachable.
async fn read_members(config: &Config) -> Vec<(String, Option<String>)> {
    let requests = config.zookeeper.hosts.iter().map(|member| async move {
        let mut single = config.clone();
        single.zookeeper.hosts = vec![member.clone()];
        let nodes = session::open_as_is(&single)
            .await
            .ok()
            .map(|tree| ephemeral_nodes(&tree.now()));
        (member.to_string(), nodes)
    });
    join_all(requests).await
}

/// Describes the reachable members that disagree with the majority, or all of them if there is no majority. Returns
/// `None` if they all agree.
fn disagreements(results: &[(String, Option<String>)]) -> Option<String> {
    let answers: Vec<&String> = results.iter().filter_map(|(_, nodes)| nodes.as_ref()).collect();
    let votes_for = |nodes: &String| answers.iter().filter(|answer| **answer == nodes).count();

    let most_common = *answers.iter().max_by_key(|nodes| votes_for(nodes))?;
    let votes = votes_for(most_common);
    if votes == answers.len() {
        return None;
    }

    let has_majority = votes * 2 > answers.len();
    let mut clauses = Vec::new();
    for (member, nodes) in results {
        let Some(nodes) = nodes else { continue };
        let is_in_majority = has_majority && nodes == most_common;
        if !is_in_majority {
            clauses.push(format!("{member} reports {nodes}"));
        }
    }
    if has_majority {
        clauses.push(format!("the majority reports {most_common}"));
    }
    Some(clauses.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_with(member: &str, agents: &[&str]) -> (String, Option<String>) {
        (
            member.to_owned(),
            Some(format!("primary db1, agents {}", agents.join(" "))),
        )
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
