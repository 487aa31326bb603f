//! `promote`: writes a switchover request. The primary's agent executes it and stores the result in the request.

use std::time::Duration;

use super::foresight::{self, Foresight, Gap};
use super::handover;
use super::loss;
use super::plan::{Candidate, Plan};
use super::session::{self, Tree};
use crate::config::Config;
use crate::core::context::Case;
use crate::core::hooks::pre_promote::held_until;
use crate::core::switchover::{max_target_lag, obstacle};
use crate::core::{readiness, topology};
use crate::host::clock;
use crate::host::exit::Exit;
use crate::model::action::{Op, Path, Record};
use crate::model::node_config::Own;
use crate::model::reason::Reason;
use crate::model::records::{Progress, SwitchoverRequest, Topology};
use crate::model::snapshot::Ensemble;
use crate::model::time::Moment;
use crate::zookeeper::writer::Outcome;

/// Evaluates the candidates and plans the promotion.
#[must_use]
pub fn plan(own: &Own, ensemble: &Ensemble, wanted: Option<&str>, force: bool, allow_newer: bool) -> Plan {
    let view = session::view(own, ensemble);
    let case = Case { view: &view, now: clock::now() };
    let mut plan = Plan {
        from: None,
        to: None,
        refused: None,
        held_up: None,
        candidates: Vec::new(),
        would_be_lost: "nothing".to_owned(),
        after_loss: false,
        forced: force,
        allow_newer,
        foresight: None,
        second_writer: None,
        warnings: Vec::new(),
    };
    let Some(topology) = ensemble.topology.record() else {
        plan.refused = Some(
            "the topology is unreadable, or the cluster has not been adopted yet; \
                 hint: mysql-ha-agent status"
                .to_owned(),
        );
        return plan;
    };
    if !loss::hands_over(&case, topology) {
        return loss::plan(plan, &case, topology, wanted);
    }
    plan.from = topology.primary.clone();
    plan.held_up = plan.from.as_ref().and_then(|name| case.agent(name)?.server.as_ref()?.blocked.clone());
    plan.candidates = candidates(&case, topology, allow_newer);
    plan.refused = if force {
        Some("a switchover is possible without data loss; hint: omit --allow-data-loss".to_owned())
    } else {
        let against = wanted.and_then(|name| obstacle(&case, topology, name, allow_newer));
        against.filter(|against| !against.passes).map(|against| against.why)
    };
    if plan.refused.is_none() {
        plan.to = wanted.map(str::to_owned).or_else(|| best(&case, &plan.candidates));
        if plan.to.is_none() {
            plan.refused = Some("no replica can be promoted".to_owned());
        }
    }
    plan
}

fn candidates(case: &Case<'_>, topology: &Topology, allow_newer: bool) -> Vec<Candidate> {
    let others = topology.members.keys().filter(|name| topology.primary.as_ref() != Some(name));
    others
        .map(|name| {
            let against = obstacle(case, topology, name, allow_newer);
            let lag = case.agent(name).and_then(|agent| agent.server.as_ref()?.lag_ms);
            let follows = match lag {
                Some(ms) => format!("replicating, last heartbeat {ms} ms ago"),
                None => "replicating, lag unknown".to_owned(),
            };
            let (fit, soon) = (against.is_none(), against.as_ref().is_some_and(|against| against.passes));
            Candidate { name: name.clone(), fit, soon, why: against.map_or(follows, |against| against.why) }
        })
        .collect()
}

/// Returns the best candidate. Eligible ones come before those eligible soon, then lag, priority and name decide.
///
/// Caught-up candidates count as having no lag. Their heartbeat ages and received sets only reflect when they last
/// published.
fn best(case: &Case<'_>, candidates: &[Candidate]) -> Option<String> {
    let key = |candidate: &&Candidate| {
        let (name, agent) = (&candidate.name, case.agent(&candidate.name));
        let lag = agent.and_then(|agent| agent.server.as_ref()?.lag_ms).map_or(Duration::MAX, Duration::from_millis);
        let behind = if lag <= max_target_lag(case) { Duration::ZERO } else { lag };
        (candidate.soon, behind, std::cmp::Reverse(agent.map_or(0, |agent| agent.priority)), name.clone())
    };
    let able = candidates.iter().filter(|candidate| candidate.fit || candidate.soon);
    able.min_by_key(key).map(|candidate| candidate.name.clone())
}

/// Builds the dry-run report.
pub async fn foresee(config: &Config, own: &Own, tree: &Tree, plan: &Plan) -> Foresight {
    let ensemble = tree.now();
    let view = session::view(own, &ensemble);
    let case = Case { view: &view, now: clock::now() };
    let ages = session::ages(config);
    let history = tree.writer.history(HISTORY).await.unwrap_or_default();
    let cooling = readiness::cooling_by(&case, &ages, history.last());
    let primary = plan.from.as_ref().filter(|_| !plan.after_loss);
    let member = primary.and_then(|name| ensemble.topology.record()?.members.get(name));
    let asked = match member {
        Some(member) => Some(foresight::held_up_by(config, &member.address).await),
        None => None,
    };
    let (held_up_by, not_asked) = match asked {
        Some(Ok(sessions)) => (Some(sessions), None),
        Some(Err(why)) => (None, Some(why)),
        None => (None, None),
    };
    let lease_left = loss::silent_lease(&ensemble, &ages);
    Foresight {
        held_up_by,
        not_asked,
        lease_left_ms: lease_left.and_then(|left| u64::try_from(left.as_millis()).ok()),
        expected_gap: Gap::of(&history, !plan.after_loss && lease_left.is_none()),
        failover: readiness::forecast(&case, cooling),
    }
}

/// Number of role changes used to estimate the downtime.
const HISTORY: usize = 50;

/// Describes the requesting user and host, for `history`. `verb` is the subcommand if it is not `promote`.
#[must_use]
pub fn asked_by(config: &Config, verb: Option<&str>) -> String {
    let named = |variable| std::env::var(variable).ok().filter(|name| !name.is_empty());
    let account = ["SUDO_USER", "LOGNAME", "USER"].into_iter().find_map(named);
    let account = account.unwrap_or_else(|| match rustix::process::getuid() {
        uid if uid.is_root() => "root".to_owned(),
        uid => format!("uid {}", uid.as_raw()),
    });
    let verb = verb.map(|verb| format!("{verb} by ")).unwrap_or_default();
    format!("{verb}{account} on {}", config.name)
}

/// Executes the plan on behalf of `by`. Returns the exit code and a message.
pub async fn promote(tree: &mut Tree, plan: &Plan, timeout: Duration, by: String) -> (Exit, String) {
    let (Some(from), Some(to)) = (&plan.from, &plan.to) else {
        return (Exit::Refused, plan.text());
    };
    let Some(request) = request(tree, plan, timeout, by) else { return (Exit::Refused, plan.text()) };
    let started = clock::now();
    if let Err(answer) = submit(tree, &request).await {
        return answer;
    }
    let operation = request.operation.clone();
    let answer = answered(tree, &request, timeout).await;
    let overtaken = |seen: &SwitchoverRequest| {
        let epoch = tree.now().topology.record().map(|topology| topology.epoch);
        matches!(seen.progress, Progress::Requested | Progress::Refused) && epoch > Some(request.epoch)
    };
    // An election started a new epoch and voided the request. The target may still be its winner.
    if answer.as_ref().is_some_and(overtaken) {
        tree.wait(GRACE, |ensemble| ensemble.topology.record()?.primary.clone()).await;
    }
    let ms = clock::now().since(started).as_secs_f64() * 1000.0;
    match answer {
        Some(seen) if seen.operation != operation => (
            Exit::Unknown,
            format!(
                "this request was superseded by another ({} to {}); hint: mysql-ha-agent status\n",
                seen.from, seen.to
            ),
        ),
        Some(seen) => match seen.progress {
            Progress::Done if plan.after_loss => (Exit::Done, format!("{to} is the primary ({ms:.0} ms)\n")),
            Progress::Done => {
                let back = comes_back(tree, from, to).await;
                (Exit::Done, format!("{to} is the primary ({ms:.0} ms); {back}\n"))
            }
            Progress::Requested | Progress::Refused if is_primary(tree, to) => {
                (Exit::Done, format!("{to} is the primary: a failover from {from} completed first ({ms:.0} ms)\n"))
            }
            Progress::Requested => {
                (Exit::No, "another server was promoted first; hint: mysql-ha-agent status\n".to_owned())
            }
            Progress::Refused if plan.after_loss => (Exit::No, format!("not promoted: {}\n", seen.detail)),
            Progress::Refused => (Exit::Refused, format!("refused, nothing was changed: {}\n", seen.detail)),
            _ => (Exit::No, format!("switchover rolled back: {}\n", seen.detail)),
        },
        None => (Exit::Unknown, "outcome unknown: the request timed out; hint: mysql-ha-agent status\n".to_owned()),
    }
}

/// Converts the plan to a request, or returns `None` if there is nothing to execute.
fn request(tree: &Tree, plan: &Plan, timeout: Duration, by: String) -> Option<SwitchoverRequest> {
    Some(SwitchoverRequest {
        operation: clock::new_instance().unwrap_or_else(|_| clock::wall().0),
        epoch: tree.now().topology.record()?.epoch,
        from: plan.from.clone()?,
        to: plan.to.clone()?,
        by: Some(by),
        timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        at: clock::wall(),
        progress: Progress::Requested,
        detail: String::new(),
        after_loss: plan.after_loss,
        force: plan.forced,
        allow_newer: plan.allow_newer,
    })
}

/// Switches over to the best candidate if this server is the primary, and returns its name once it is promoted. The
/// request is withdrawn after `limit`, which includes waiting for another switchover.
///
/// # Errors
/// Why the role did not move. A switchover whose lease was already released may still complete.
pub async fn hand_over(config: &Config, tree: &mut Tree, limit: Duration, by: String) -> Result<String, String> {
    let started = clock::now();
    until_no_switch(tree, limit).await;
    let limit = limit.saturating_sub(clock::now().since(started));
    let own = crate::agent::run::own(config, "promote", false).map_err(|error| error.to_string())?;
    let ensemble = tree.now();
    let plan = plan(&own, &ensemble, None, false, false);
    if let Some((_, why)) = handover::stays(config, &ensemble, &plan) {
        return Err(why);
    }
    let request = request(tree, &plan, limit, by).ok_or_else(|| plan.text())?;
    submit(tree, &request).await.map_err(|(_, why)| why)?;
    let ended = tree.wait(limit, |ensemble| {
        let seen = ensemble.switchover.record().filter(|seen| seen.operation == request.operation)?;
        match seen.progress {
            Progress::Done => Some(Ok(request.to.clone())),
            Progress::Requested | Progress::Released => None,
            _ => Some(Err(seen.detail.clone())),
        }
    });
    match ended.await {
        Some(ended) => ended,
        None => {
            withdraw(tree, &request).await;
            Err(format!("{} was not promoted within {limit:?}", request.to))
        }
    }
}

/// Waits for a concurrent switchover to end. Refusing instead would let the host shut down in the middle of it.
pub async fn until_no_switch(tree: &mut Tree, limit: Duration) {
    let over = |ensemble: &Ensemble| {
        let under_way = ensemble.switchover.record().is_some_and(|request| under_way(request, ensemble));
        (!under_way).then_some(())
    };
    tree.wait(limit, over).await;
}

fn is_primary(tree: &Tree, name: &str) -> bool {
    tree.now().topology.record().is_some_and(|topology| topology.primary.as_deref() == Some(name))
}

/// How long to wait for the old primary to replicate. Its agent changes the source immediately.
const FOLLOWS: Duration = Duration::from_secs(5);

/// Describes whether the old primary replicates. The new primary may reject its login.
async fn comes_back(tree: &mut Tree, from: &str, to: &str) -> String {
    if tree.wait(FOLLOWS, |ensemble| follows(ensemble, from, to)).await.is_some() {
        return format!("{from} is replicating");
    }
    let ensemble = tree.now();
    let says = ensemble.agents.get(from).map_or("the agent is not running", |agent| &agent.record.detail);
    format!("{from} is not replicating yet: {says}")
}

/// Returns `Some` if the agent on `from` reports that it replicates from `to`.
fn follows(ensemble: &Ensemble, from: &str, to: &str) -> Option<()> {
    let primary = ensemble.topology.record()?.members.get(to)?;
    let agent = &ensemble.agents.get(from)?.record;
    (topology::follows(agent, &primary.server_uuid) && topology::receives(agent)).then_some(())
}

/// Time allowed beyond the timeout for a switchover to complete or roll back.
const GRACE: Duration = Duration::from_secs(15);

/// A failover request is withdrawn this long before it expires, while the agent still reports what blocks it.
const AHEAD: Duration = Duration::from_millis(500);

/// Delay before printing what the command is waiting for.
const SILENCE: Duration = Duration::from_secs(2);

/// Describes who has not responded. A recently killed agent still has its nodes.
fn waits_for(ensemble: &Ensemble, request: &SwitchoverRequest) -> String {
    if request.after_loss {
        return format!("waiting for {} to win the election ...", request.to);
    }
    // The agent has started the switchover and reports its own progress.
    let says = ensemble.agents.get(&request.from).map(|seen| &seen.record);
    if let Some(agent) = says.filter(|agent| agent.reason == Reason::Switchover) {
        return format!("{}: {} ...", request.from, agent.detail);
    }
    let seen = ensemble.lease.here().filter(|lease| lease.record.name == request.from && !lease.record.released);
    let renewed = seen.map_or_else(
        || "lease no longer held".to_owned(),
        |lease| {
            let (ago, ttl) = (clock::now().since(lease.first_seen), Duration::from_millis(lease.record.ttl_ms));
            let gone = match lease.record.paused {
                // No failover starts while the primary may rely on a pause.
                Some(_) => "run 'promote' again after its ZooKeeper session expires".to_owned(),
                None => format!("failover starts {:.0} s after that renewal", ttl.as_secs_f64()),
            };
            format!("last lease renewal seen {:.1} s ago; if the agent is down, {gone}", ago.as_secs_f64())
        },
    );
    format!("waiting for the agent on {} to start the switchover ({renewed}) ...", request.from)
}

/// Waits for the result, and withdraws a request that has not started in time. A claim updates the request in the same
/// transaction, so a withdrawn request cannot be executed.
async fn answered(tree: &mut Tree, request: &SwitchoverRequest, limit: Duration) -> Option<SwitchoverRequest> {
    let over = |ensemble: &Ensemble| {
        let seen = ensemble.switchover.record()?;
        let open = match seen.progress {
            Progress::Requested => ensemble.topology.record().is_none_or(|topology| topology.epoch == request.epoch),
            Progress::Released => true,
            _ => false,
        };
        (seen.operation != request.operation || !open).then(|| seen.clone())
    };
    let first = if request.after_loss { limit.saturating_sub(AHEAD) } else { limit + GRACE };
    if let Some(answer) = tree.wait(SILENCE.min(first), over).await {
        return Some(answer);
    }
    super::screen::print_stderr(&waits_for(&tree.now(), request));
    if let Some(answer) = tree.wait(first.saturating_sub(SILENCE), over).await {
        return Some(answer);
    }
    withdraw(tree, request).await;
    tree.wait(GRACE, over).await
}

async fn withdraw(tree: &Tree, request: &SwitchoverRequest) {
    let ensemble = tree.now();
    let Some(seen) = ensemble.switchover.here() else { return };
    if seen.record.operation != request.operation || seen.record.progress != Progress::Requested {
        return;
    }
    let says = ensemble.agents.get(&request.to).map_or("the agent is not running", |agent| &agent.record.detail);
    let detail = format!("the request timed out and was withdrawn; {}: {says}", request.to);
    let record = SwitchoverRequest { progress: Progress::Refused, detail, ..seen.record.clone() };
    // A rejection means that execution has started, and a result will follow.
    let _ = tree.write(Op::Set(Path::Switchover, Record::Switchover(record), seen.version)).await;
}

/// Writes the request to ZooKeeper, unless a switchover is in progress.
async fn submit(tree: &mut Tree, request: &SwitchoverRequest) -> Result<(), (Exit, String)> {
    if request.after_loss {
        outlast_hold(tree).await?;
    }
    let ensemble = tree.now();
    let record = Record::Switchover(request.clone());
    let op = match ensemble.switchover.here() {
        // After the primary is lost, nobody will answer the old request, so replace it. If one of its two servers still
        // claims the role, the epoch changes and voids ours.
        Some(seen) if !request.after_loss && under_way(&seen.record, &ensemble) => {
            let text = format!(
                "a switchover from {} to {} is already in progress; hint: mysql-ha-agent status --watch\n",
                seen.record.from, seen.record.to
            );
            return Err((Exit::Refused, text));
        }
        Some(seen) => Op::Set(Path::Switchover, record, seen.version),
        None => Op::Create(Path::Switchover, record),
    };
    match tree.write(op).await {
        Outcome::Done { .. } => {
            // In a stale snapshot, an earlier request would seem to have superseded ours.
            let _ = tree.viewer.refresh(vec![Path::Switchover]).await;
            Ok(())
        }
        Outcome::Rejected { why, .. } => Err((
            Exit::Refused,
            format!(
                "conflict with a concurrent request ({why}); \
                 hint: check 'mysql-ha-agent status' and try again\n"
            ),
        )),
        Outcome::Unknown { why } => {
            // If the request was stored, it will be executed whether or not we wait.
            let _ = tree.viewer.refresh(vec![Path::Switchover]).await;
            let stands = tree.now().switchover.record().is_some_and(|seen| seen.operation == request.operation);
            stands.then_some(()).ok_or_else(|| {
                let text =
                    format!("outcome unknown: no response from ZooKeeper ({why}); hint: mysql-ha-agent status\n");
                (Exit::Unknown, text)
            })
        }
        Outcome::NotDone { why } => Err((Exit::ZooKeeperUnreachable, format!("cannot send the request: {why}\n"))),
    }
}

/// Waits for a switchover that has released the lease, so as not to disturb it. The wait ends with its hold time: if
/// both servers failed, the request stays `released` until an election succeeds, perhaps forever.
async fn outlast_hold(tree: &mut Tree) -> Result<(), (Exit, String)> {
    let Some(left) = hold_left(&tree.now(), clock::now()) else { return Ok(()) };
    let seconds = left.as_secs_f64().ceil();
    eprintln!("waiting up to {seconds} s for a switchover to complete or roll back ...");
    match tree.wait(left, |ensemble| hold_left(ensemble, clock::now()).is_none().then_some(())).await {
        Some(()) => {
            let text = "promotion not attempted: a concurrent switchover has just ended; hint: mysql-ha-agent status\n";
            Err((Exit::Refused, text.to_owned()))
        }
        None => Ok(()),
    }
}

/// Returns the remaining hold time of a released switchover, counted from when we first saw it.
fn hold_left(ensemble: &Ensemble, now: Moment) -> Option<Duration> {
    let request = ensemble.switchover.record().filter(|request| request.progress == Progress::Released)?;
    Some(held_until(ensemble.topology.here()?, &request.operation)?.until(now))
}

/// Returns true for an unanswered request of the current epoch. Older requests are void
/// (`docs/hazards.md#19-abandoned-switchover`). A request that waits for an election does not count either, because its
/// sender may be gone.
fn under_way(request: &SwitchoverRequest, ensemble: &Ensemble) -> bool {
    let epoch = ensemble.topology.record().map_or(0, |topology| topology.epoch);
    if request.after_loss && request.progress == Progress::Requested {
        return false;
    }
    request.epoch == epoch && matches!(request.progress, Progress::Requested | Progress::Released)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::made_up::{at, seen, switched};
    use crate::model::gtid::GtidSet;
    use crate::model::records::{Handover, SourceRecord};
    use crate::model::snapshot::Node;

    /// If the primary fails after the release and no election can succeed, a manual promotion must still work.
    #[test]
    fn a_released_switch_is_waited_for_no_longer_than_its_hold() {
        let mut ensemble = switched("following");
        let Node::Here(topology) = &mut ensemble.topology else { unreachable!("made up above") };
        let (operation, to) = ("op".to_owned(), "db1".to_owned());
        topology.record.handover = Some(Handover { operation, to, final_set: GtidSet::new(), hold_ms: 7_000 });
        let request = |progress: &str| {
            let json = serde_json::json!({
                "operation": "op", "epoch": 2, "from": "db2", "to": "db1", "timeout_ms": 30_000, "at": at(10),
                "progress": progress,
            });
            Node::Here(seen(serde_json::from_value(json).unwrap()))
        };
        let left = |ensemble: &Ensemble, second: u64| {
            hold_left(ensemble, Moment(0) + Duration::from_secs(second)).map(|left| left.as_secs())
        };
        ensemble.switchover = request("released");
        assert_eq!((left(&ensemble, 2), left(&ensemble, 9)), (Some(5), Some(0)));
        ensemble.switchover = request("undone");
        assert_eq!(left(&ensemble, 2), None);
    }

    #[test]
    fn text_distinguishes_a_forced_failover_from_a_refused_one() {
        let mut plan = Plan {
            from: Some("db1".into()),
            to: Some("db3".into()),
            refused: None,
            held_up: None,
            candidates: vec![Candidate { name: "db3".into(), fit: true, soon: false, why: String::new() }],
            would_be_lost: "nothing".into(),
            after_loss: true,
            forced: true,
            allow_newer: false,
            foresight: None,
            second_writer: None,
            warnings: Vec::new(),
        };
        assert!(plan.text().starts_with("forcing a failover") && plan.text().contains("can be promoted"));
        plan.refused = Some("too few votes".into());
        assert!(plan.text().starts_with("refused") && plan.text().contains("is a candidate"));
    }

    #[test]
    fn the_old_primary_follows_once_it_is_connected() {
        let mut ensemble = switched("repointing");
        assert_eq!(follows(&ensemble, "db1", "db2"), None, "is not pointed there yet");
        let server_uuid = ensemble.topology.record().map(|topology| topology.members["db2"].server_uuid.clone());
        for io_running in [false, true] {
            let address = "10.0.0.1:3306".to_owned();
            let server_uuid = server_uuid.clone();
            let source = SourceRecord { address, user: None, server_uuid, io_running, sql_running: true, error: None };
            ensemble.agents.get_mut("db1").unwrap().record.server.as_mut().unwrap().source = Some(source);
            assert_eq!(follows(&ensemble, "db1", "db2").is_some(), io_running);
        }
    }
}
