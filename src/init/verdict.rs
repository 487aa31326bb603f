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
use mysql_ha_core::model::records::{AgentRecord, Freshness, IneligibleKind, MemberState, Mode};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::verification;

/// How long to wait for the accounts to replicate, and for a new agent to take over its server.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL: Duration = Duration::from_millis(500);

pub(super) struct Verdict {
    /// The last result of `check`.
    pub report: Report,
    /// Why `init` has not succeeded, or `None` if it has.
    pub problem: Option<Message>,
}

/// Waits for success, up to a deadline. Does not wait if the host has no agent.
pub(super) async fn wait(config: &Config, path: &Path, tree: &Tree, plan: &Plan) -> Verdict {
    // Adoption waits one session timeout for the other replicas' agents.
    let deadline = Instant::now() + config.zookeeper.session_timeout + SETTLE_TIMEOUT;
    // A replica's new agent restarts the IO thread a few times, which `check` reports as a failure.
    let failure_may_be_transient = plan.role != Role::Primary && config.failover.mode != Mode::Observe;

    loop {
        let is_last_attempt = !plan.has_agent || Instant::now() > deadline;
        if is_last_attempt || member_problem(config, tree).is_none() {
            let report = check(config, path).await;
            let check_failed = report.exit() != Exit::Done;
            let mut problem = member_problem(config, tree);

            let is_worth_retrying = problem.is_some() || (check_failed && failure_may_be_transient);
            if is_last_attempt || !is_worth_retrying {
                if problem.is_none() && check_failed {
                    problem = Some(Message::new("'check' has failed"));
                }
                // A plan without an agent leaves out the bootstrap and the clone.
                if problem.is_none() && !plan.has_agent {
                    problem = Some(Message::new("the agent has only just started").with_hint("repeat the command"));
                }
                return Verdict { report, problem };
            }
        }

        sleep(POLL).await;
    }
}

/// Returns why this host's agent is not working or has not joined, or `None` if all is well.
fn member_problem(config: &Config, tree: &Tree) -> Option<Message> {
    let cluster = tree.now();
    agent::problem(config, Some(&*cluster)).or_else(|| join_problem(&cluster, &config.name))
}

/// Returns why the member `name` has not joined, in its agent's words, or `None` if it has joined.
fn join_problem(cluster: &ClusterSnapshot, name: &str) -> Option<Message> {
    let agent = match findings::agent(cluster, name) {
        Ok(agent) => agent,
        Err(absent) => return Some(absent),
    };
    if let Some(why) = problems::accounts_replaced_by_dump(agent) {
        return Some(why.to_owned());
    }

    if has_joined(cluster, name, agent) {
        return None;
    }
    Some(
        agent
            .detail
            .clone()
            .context(format!("{name} is not a working member yet")),
    )
}

/// Returns whether the member `name` has got as far as `init` can take it.
fn has_joined(cluster: &ClusterSnapshot, name: &str, agent: &AgentRecord) -> bool {
    let Some(server) = &agent.server else { return false };
    if !server.healthy {
        return false;
    }

    // An observing agent adopts no server, so it only has to find nothing in its way.
    if agent.mode == Mode::Observe {
        return !matches!(
            agent.reason,
            Reason::Starting | Reason::Unsupported | Reason::DuplicateUuid | Reason::TwoWritableServers
        );
    }

    let Some(topology) = cluster.topology.record() else {
        // The first host can get no further until a replica has an agent.
        return agent.reason == Reason::NoReplicas;
    };
    if topology.primary.as_deref() == Some(name) {
        return server.writable || topology.standby().is_some();
    }

    let mut problems = server.ineligible.iter();
    let is_delayed = problems.any(|problem| problem.kind == IneligibleKind::SourceDelay);
    let is_lagging = is_delayed || server.freshness == Freshness::Behind;
    let member = topology.members.get(name);
    let is_attached = member.is_some_and(|member| member.state != MemberState::Na || is_lagging);
    agent.reason == Reason::Replicating && (is_attached || verification::differs(topology, name))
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
