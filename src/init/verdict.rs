//! Decides whether `init` has succeeded: the agent runs, the member has joined, and `check` passes.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::plan::{Plan, Role};
use crate::check::report::Report;
use crate::check::{agent, check};
use crate::config::Config;
use crate::operations::session::Tree;
use crate::os::runtime::exit::Exit;
use mysql_ha_core::eligibility::problems;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Freshness, MemberState, Mode};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::verification;

/// How long to wait for the accounts to replicate, and for a new agent to take over its server.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL: Duration = Duration::from_millis(500);

/// Waits for success. Returns the last result of `check`, and why `init` has not succeeded.
pub(super) async fn wait(config: &Config, path: &Path, tree: &Tree, plan: &Plan) -> (Report, Option<Message>) {
    let problem = || {
        let cluster = tree.now();
        agent::problem(config, Some(&*cluster)).or_else(|| join_problem(&cluster, &config.name))
    };
    // Adoption waits one session timeout for the other replicas' agents.
    let deadline = Instant::now() + config.zookeeper.session_timeout + SETTLE_TIMEOUT;
    // A replica's new agent restarts the IO thread a few times, which `check` reports as a failure.
    let may_settle = plan.role != Role::Primary && config.failover.mode != Mode::Observe;
    loop {
        let is_last = !plan.has_agent || Instant::now() > deadline;
        if is_last || problem().is_none() {
            let report = check(config, path).await;
            let (has_failed, problem) = (report.exit() != Exit::Done, problem());
            if is_last || (problem.is_none() && !(has_failed && may_settle)) {
                return (
                    report,
                    problem.or_else(|| has_failed.then(|| Message::new("'check' has failed"))),
                );
            }
        }
        sleep(POLL).await;
    }
}

/// Returns why the member `name` has not joined, in its agent's words.
fn join_problem(cluster: &ClusterSnapshot, name: &str) -> Option<Message> {
    let agent = match findings::agent(cluster, name) {
        Ok(agent) => agent,
        Err(absent) => return Some(absent),
    };
    if let Some(why) = problems::dump(agent) {
        return Some(why.to_owned());
    }
    let has_joined = agent
        .server
        .as_ref()
        .filter(|server| server.healthy)
        .is_some_and(|server| {
            match cluster.topology.record() {
                // Observers adopt nothing.
                _ if agent.mode == Mode::Observe => !matches!(
                    agent.reason,
                    Reason::Starting | Reason::Unsupported | Reason::DuplicateUuid | Reason::TwoWritableServers
                ),
                // The first host can get no further until a replica has an agent.
                None => agent.reason == Reason::NoReplicas,
                Some(topology) if topology.primary.as_deref() == Some(name) => {
                    server.writable || topology.standby().is_some()
                }
                Some(topology) => {
                    let is_attached = topology
                        .members
                        .get(name)
                        .is_some_and(|member| member.state != MemberState::Na || server.freshness == Freshness::Behind);
                    (is_attached || verification::differs(topology, name)) && agent.reason == Reason::Replicating
                }
            }
        });
    (!has_joined).then(|| {
        agent
            .detail
            .clone()
            .context(format!("{name} is not a working member yet"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::switched;
    use mysql_ha_core::model::snapshot::Node;

    #[test]
    fn a_replica_has_joined_once_the_primary_counts_it() {
        let has_joined = |reason: &str, state: Option<MemberState>| {
            let mut cluster = switched(reason);
            match (&mut cluster.topology, state) {
                (Node::Present(topology), Some(state)) => topology.record.members.get_mut("db1").unwrap().state = state,
                (topology, _) => *topology = Node::Absent,
            }
            assert!(join_problem(&cluster, "db9").is_some());
            join_problem(&cluster, "db1").is_none()
        };
        assert!(has_joined("following", Some(MemberState::Read)));
        assert!(!has_joined("following", Some(MemberState::Na)));
        assert!(!has_joined("diverged", Some(MemberState::Read)));
        assert!(!has_joined("waiting_for_adoption", None) && !has_joined("two_writable_servers", None));
        assert!(has_joined("nothing_follows", None), "the first host");
        assert!(
            join_problem(&switched("following"), "db2").is_some(),
            "the primary is read-only"
        );
    }
}
