//! `promote`: writes a switchover request. The primary's agent executes it and stores the result in the request.

mod dry_run;
mod failover_plan;
mod handover;
pub(crate) mod plan;

use std::time::Duration;

use serde::Serialize;
use tokio::signal::ctrl_c;

use crate::config::Config;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree};
use crate::operations::side_effects;
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use dry_run::{Downtime, DryRunReport};
use handover::Stay;
use mysql_ha_core::admin::promote::{Options, can_switch_over, failover_target, switchover_target};
use mysql_ha_core::context::Context;
use mysql_ha_core::eligibility::candidates::only_by_name;
use mysql_ha_core::findings;
use mysql_ha_core::hooks::pre_promote::held_until;
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::{Moment, milliseconds};
use mysql_ha_core::model::timing;
use mysql_ha_core::readiness;
use mysql_ha_core::records::topology;
use mysql_ha_core::switchover::{Obstacle, obstacle};
use mysql_ha_core::verification;
use plan::{Candidate, Plan};

/// How long a switchover waits for its target, unless the operator says otherwise.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A completed promotion; the JSON form of `promote --json`.
#[derive(Serialize)]
pub(crate) struct Promoted {
    from: String,
    to: String,
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "plan::serialize_warnings")]
    warnings: Vec<Message>,
    /// The human-readable result, with the warnings.
    #[serde(skip)]
    pub text: String,
}

/// Switches over, or fails over if no primary can.
pub(crate) async fn promote(
    config: &Config,
    options: Options<'_>,
    timeout: Duration,
    reporter: &dyn Reporter,
) -> Result<Promoted, SubcommandError> {
    let (mut tree, _, plan) = prepare(config, options).await?;
    execute(&mut tree, plan, timeout, asked_by(config, None), reporter).await
}

/// Returns what [`promote`] would do.
pub(crate) async fn dry_run(config: &Config, options: Options<'_>) -> Result<Plan, SubcommandError> {
    let (tree, node, plan) = prepare(config, options).await?;
    Ok(Plan {
        dry_run_report: Some(dry_run_report(config, &node, &tree, &plan).await),
        ..plan
    })
}

async fn prepare(config: &Config, options: Options<'_>) -> Result<(Tree, NodeConfig, Plan), SubcommandError> {
    let (mut tree, node) = (session::open(config).await?, session::node_config(config, "promote")?);
    await_final_reports(&node, &mut tree, options).await;
    let mut plan = plan(&node, &tree.now(), options);
    plan.warnings
        .extend(side_effects::inspect(config, &tree.now(), plan.to.as_deref().or(options.target)).await);
    Ok((tree, node, plan))
}

/// The result of [`handover()`].
pub(crate) enum HandoverOutcome {
    Promoted(Promoted),
    /// Another server is the primary already.
    NotPrimary(Message),
}

/// Switches over to the best candidate if this server is the primary.
pub(crate) async fn handover(config: &Config, reporter: &dyn Reporter) -> Result<HandoverOutcome, SubcommandError> {
    let mut tree = session::open(config).await?;
    let Some(plan) = plan_handover(config, &mut tree, DEFAULT_TIMEOUT).await? else {
        return Ok(HandoverOutcome::NotPrimary(nothing_to_hand_over(config)));
    };

    let by = asked_by(config, Some("handover"));
    let promoted = execute(&mut tree, plan, DEFAULT_TIMEOUT, by, reporter).await?;
    Ok(HandoverOutcome::Promoted(promoted))
}

fn nothing_to_hand_over(config: &Config) -> Message {
    Message::new(format!("{} is not the primary: nothing to hand over", config.name))
}

/// Plans an unattended switchover. It looks for no side effects, because a shutdown must not wait for other members.
/// Returns `None` if another server is the primary.
async fn plan_handover(config: &Config, tree: &mut Tree, limit: Duration) -> Result<Option<Plan>, SubcommandError> {
    let node = session::node_config(config, "promote")?;
    session::check_own_agent(config, &tree.now())?;
    wait_for_running_switchover(tree, limit).await;
    let snapshot = tree.now();
    let plan = plan(&node, &snapshot, Options::default());
    match handover::reason_to_stay(config, &snapshot, &plan) {
        None => Ok(Some(plan)),
        Some(Stay::NotPrimary) => Ok(None),
        Some(Stay::Refused(why)) => Err(SubcommandError::new(Exit::Refused, why)),
    }
}

/// Evaluates the candidates and plans the promotion.
pub(crate) fn plan(node: &NodeConfig, snapshot: &ClusterSnapshot, options: Options<'_>) -> Plan {
    let view = session::view(node, snapshot);
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };
    let Options { force, allow_newer, .. } = options;
    let mut plan = Plan {
        would_be_lost: "nothing".to_owned(),
        forced: force,
        allow_newer,
        ..Plan::default()
    };
    let topology = match findings::topology(snapshot) {
        Ok(topology) => topology,
        Err(missing) => {
            return Plan {
                refused: Some(missing),
                ..plan
            };
        }
    };
    plan.after_loss = !can_switch_over(&ctx, topology);
    let choose_target = if plan.after_loss {
        failover_target
    } else {
        switchover_target
    };
    match choose_target(&ctx, topology, options) {
        Ok(target) => plan.to = Some(target),
        Err(why) => plan.refused = Some(why),
    }
    if let Some(data) = plan.to.as_ref().and_then(|to| verification::loss(topology, to)) {
        plan.warnings
            .push(Message::new(format!("this gives up {data}")).with_hint("see docs/guides/verify.md#repair"));
        plan.would_be_lost = data;
    } else if let Some(finding) = verification::unverified::finding(snapshot)
        && plan
            .to
            .as_ref()
            .is_some_and(|to| verification::unverified::reason(topology, to).is_some())
    {
        plan.warnings.push(finding);
        plan.would_be_lost = "any writes that were not logged".to_owned();
    }
    if plan.after_loss {
        return failover_plan::describe(plan, &ctx, topology, options.target);
    }
    plan.from = topology.primary.clone();
    plan.held_up = plan
        .from
        .as_ref()
        .and_then(|name| ctx.agent(name)?.server.as_ref()?.blocked.clone());
    let replicas = topology
        .members
        .keys()
        .filter(|name| topology.primary.as_ref() != Some(name));
    let obstacle = |name: &str| {
        let unnamed = only_by_name(snapshot, name).filter(|_| options.target != Some(name));
        unnamed
            .map(|why| Obstacle { why, transient: false })
            .or_else(|| obstacle(&ctx, topology, name, allow_newer))
    };
    plan.candidates = replicas.map(|name| candidate(&ctx, name, obstacle(name))).collect();
    plan
}

/// Gives the replicas time to report what they received just before the primary failed. Their earlier records lack
/// those transactions, and the plan would call them lost.
async fn await_final_reports(node: &NodeConfig, tree: &mut Tree, options: Options<'_>) {
    let is_settled = |snapshot: &ClusterSnapshot| {
        let plan = plan(
            node,
            snapshot,
            Options {
                force: false,
                ..options
            },
        );
        !plan.after_loss || plan.refused.is_none()
    };
    tree.until(timing::report_age(&tree.now()), is_settled).await;
}

fn candidate(ctx: &Context<'_>, name: &str, obstacle: Option<Obstacle>) -> Candidate {
    let (fit, soon) = (
        obstacle.is_none(),
        obstacle.as_ref().is_some_and(|obstacle| obstacle.transient),
    );
    let why = match (
        obstacle,
        ctx.agent(name).and_then(|agent| agent.server.as_ref()?.lag_ms),
    ) {
        (Some(obstacle), _) => obstacle.why,
        (None, Some(ms)) => format!("replicating, lag {:.1} s", ms as f64 / 1000.0).into(),
        (None, None) => "replicating, lag unknown".into(),
    };
    Candidate {
        name: name.to_owned(),
        fit,
        soon,
        why,
    }
}

/// Builds the dry-run report.
async fn dry_run_report(config: &Config, node: &NodeConfig, tree: &Tree, plan: &Plan) -> DryRunReport {
    let snapshot = tree.now();
    let view = session::view(node, &snapshot);
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };
    let ages = session::ages(config);
    let history = tree.writer.history(HISTORY).await.unwrap_or_default();
    let cooldown = readiness::estimate_cooldown(&ctx, &ages, history.last());
    let primary = plan.from.as_ref().filter(|_| !plan.after_loss);
    let member = primary.and_then(|name| snapshot.topology.record()?.members.get(name));
    let (held_up_by, drain, not_asked) = match member {
        Some(member) => match dry_run::sessions(config, &member.address).await {
            Ok((blocking, drain)) => (Some(blocking), Some(drain), None),
            Err(why) => (None, None, Some(why)),
        },
        None => (None, None, None),
    };
    let lease_left = failover_plan::silent_lease(&snapshot, &ages);
    DryRunReport {
        held_up_by,
        not_asked,
        drain,
        lease_left_ms: lease_left.and_then(|left| u64::try_from(left.as_millis()).ok()),
        expected_gap: Downtime::of(&history, !plan.after_loss && lease_left.is_none()),
        failover: readiness::forecast(&ctx, cooldown),
    }
}

/// Number of role changes used to estimate the downtime.
const HISTORY: usize = 50;

/// Describes the requesting user and host, for `history`. `subcommand` is `None` for `promote`.
pub(crate) fn asked_by(config: &Config, subcommand: Option<&str>) -> String {
    let env_var = |variable| std::env::var(variable).ok().filter(|name| !name.is_empty());
    let account = ["SUDO_USER", "LOGNAME", "USER"].into_iter().find_map(env_var);
    let account = account.unwrap_or_else(|| match rustix::process::getuid() {
        uid if uid.is_root() => "root".to_owned(),
        uid => format!("uid {}", uid.as_raw()),
    });
    let subcommand = subcommand
        .map(|subcommand| format!("{subcommand} by "))
        .unwrap_or_default();
    format!("{subcommand}{account} on {}", config.name)
}

/// Executes the plan on behalf of `by`, unless it is refused.
pub(super) async fn execute(
    tree: &mut Tree,
    plan: Plan,
    timeout: Duration,
    by: String,
    reporter: &dyn Reporter,
) -> Result<Promoted, SubcommandError> {
    let request = request(tree, &plan, timeout, by)?;
    let (from, to, started) = (&request.from, &request.to, clock::now());
    if plan.forced {
        // Show the operator the risks before acting.
        reporter.note(&plan.text());
    }
    if plan.after_loss {
        await_released_switchover(tree, reporter).await?;
    }
    submit(tree, &request).await?;
    let (result, is_cancelled) = await_result(tree, &request, timeout, reporter).await;
    let voided = |current: &SwitchoverRequest| {
        let epoch = tree.now().topology.record().map(|topology| topology.epoch);
        matches!(current.progress, Progress::Requested | Progress::Refused) && epoch > Some(request.epoch)
    };
    // An election started a new epoch and voided the request. The target may still be its winner.
    if result.as_ref().is_some_and(voided) {
        tree.wait(GRACE, |snapshot| snapshot.topology.record()?.primary.clone())
            .await;
    }
    let ms = clock::now().since(started).as_secs_f64() * 1000.0;
    let see_status =
        |exit: Exit, why: &str| SubcommandError::new(exit, Message::new(why).with_hint("mysql-ha-agent status"));
    let current = result.ok_or_else(|| {
        see_status(
            Exit::Unknown,
            "outcome unknown: the request timed out or was interrupted",
        )
    })?;
    if current.operation != request.operation {
        let why = format!(
            "this request was superseded by another ({} to {})",
            current.from, current.to
        );
        return Err(see_status(Exit::Unknown, &why));
    }
    let detail = current.detail;
    let title = tree.now().topology.record().map_or("primary", Topology::title);
    let mut text = match current.progress {
        Progress::Done if plan.after_loss => Ok(format!("{to} is the {title} ({ms:.0} ms)\n")),
        Progress::Done => Ok(format!(
            "{to} is the {title} ({ms:.0} ms); {}\n",
            describe_old_primary(tree, from, to).await
        )),
        Progress::Requested | Progress::Refused if is_primary(tree, to) => Ok(format!(
            "{to} is the {title}: another role change completed first ({ms:.0} ms)\n"
        )),
        Progress::Requested => Err(see_status(Exit::No, "another server was promoted first")),
        Progress::Refused if is_cancelled => Err(SubcommandError::new(Exit::No, detail)),
        Progress::Refused if plan.after_loss => Err(SubcommandError::new(Exit::No, detail.context("not promoted"))),
        Progress::Refused => Err(refused(detail)),
        _ => Err(SubcommandError::new(Exit::No, detail.context("switchover rolled back"))),
    }?;
    if let Some(drain) = current.drain.filter(|drain| drain.timed_out && drain.ms > 0) {
        let warning = Message::new(format!(
            "the drain timed out after {} ms, so open transactions may have failed",
            drain.ms
        ))
        .with_hint(
            "end forgotten transactions first (see 'promote --dry-run'), check that each router with \
             keep_sessions runs and reaches ZooKeeper, or raise switchover.drain_timeout",
        );
        text.push_str(&format!("warning: {warning}\n"));
    }
    text.push_str(&plan.warnings_text());
    Ok(Promoted {
        from: request.from,
        to: request.to,
        warnings: plan.warnings,
        text,
    })
}

/// Converts the plan to a request, unless it is refused.
fn request(tree: &Tree, plan: &Plan, timeout: Duration, by: String) -> Result<SwitchoverRequest, SubcommandError> {
    let epoch = tree.now().topology.record().map(|topology| topology.epoch);
    let (None, Some(from), Some(to), Some(epoch)) = (&plan.refused, plan.from.clone(), plan.to.clone(), epoch) else {
        // The whole plan is printed, with each hint below its own line.
        return Err(SubcommandError::new(Exit::Refused, plan.text()));
    };
    let (after_loss, force, allow_newer) = (plan.after_loss, plan.forced, plan.allow_newer);
    Ok(SwitchoverRequest {
        after_loss,
        force,
        allow_newer,
        ..new_request(epoch, from, to, timeout, by)
    })
}

/// Returns a request without options.
pub(super) fn new_request(epoch: u64, from: String, to: String, timeout: Duration, by: String) -> SwitchoverRequest {
    SwitchoverRequest {
        operation: clock::new_instance().unwrap_or_else(|_| clock::wall().0),
        epoch,
        from,
        to,
        by,
        timeout_ms: milliseconds(timeout),
        at: clock::wall(),
        progress: Progress::Requested,
        detail: Message::default(),
        after_loss: false,
        site: false,
        force: false,
        allow_newer: false,
        attach: Vec::new(),
        drain: None,
    }
}

/// Like [`handover()`], for `prestop`, which has no time for a grace period. Returns the new primary's name. The request
/// is withdrawn after `limit`, which includes waiting for another switchover.
///
/// # Errors
/// Why the role did not move. A switchover whose lease was already released may still complete.
pub(super) async fn before_stop(config: &Config, tree: &mut Tree, limit: Duration) -> Result<String, Message> {
    let started = clock::now();
    let plan = plan_handover(config, tree, limit)
        .await
        .map_err(|error| error.full_message())?;
    let plan = plan.ok_or_else(|| nothing_to_hand_over(config))?;

    let limit = limit.saturating_sub(clock::now().since(started));
    let request =
        request(tree, &plan, limit, asked_by(config, Some("prestop"))).map_err(|error| error.full_message())?;
    submit(tree, &request).await.map_err(|error| error.full_message())?;
    let result = tree.wait(limit, |snapshot| {
        let current = snapshot
            .switchover
            .record()
            .filter(|current| current.operation == request.operation)?;
        match current.progress {
            Progress::Done => Some(Ok(request.to.clone())),
            Progress::Requested | Progress::Released => None,
            _ => Some(Err(current.detail.clone())),
        }
    });
    if let Some(result) = result.await {
        return result;
    }
    withdraw(tree, &request, describe_timeout(tree, &request)).await;
    Err(format!("{} was not promoted within {limit:?}", request.to).into())
}

/// Waits for a concurrent switchover to end. Refusing instead would let the host shut down in the middle of it.
pub(crate) async fn wait_for_running_switchover(tree: &mut Tree, limit: Duration) {
    tree.until(limit, |snapshot| {
        snapshot.switchover.record().is_none_or(|it| !in_progress(it, snapshot))
    })
    .await;
}

fn is_primary(tree: &Tree, name: &str) -> bool {
    tree.now()
        .topology
        .record()
        .is_some_and(|topology| topology.primary.as_deref() == Some(name))
}

/// How long to wait for the old primary to replicate. Its agent changes the source immediately.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Describes whether the old primary replicates. The new primary may reject its login.
async fn describe_old_primary(tree: &mut Tree, from: &str, to: &str) -> Message {
    if tree
        .wait(REPLICATE_TIMEOUT, |snapshot| replicates_from(snapshot, from, to))
        .await
        .is_some()
    {
        return format!("{from} is replicating").into();
    }
    agent_detail(&tree.now(), from).context(format!("{from} is not replicating yet"))
}

/// Returns what the agent on `name` reports about itself.
pub(super) fn agent_detail(snapshot: &ClusterSnapshot, name: &str) -> Message {
    match snapshot.agents.get(name) {
        Some(agent) => agent.record.detail.clone(),
        None => Message::new("the agent is not running"),
    }
}

/// Returns `Some` if the agent on `from` reports that it replicates from `to`.
fn replicates_from(snapshot: &ClusterSnapshot, from: &str, to: &str) -> Option<()> {
    let primary = snapshot.topology.record()?.members.get(to)?;
    let agent = &snapshot.agents.get(from)?.record;
    (topology::is_attached(snapshot, agent, &primary.server_uuid) && topology::receives(agent)).then_some(())
}

/// Time allowed beyond the timeout for a switchover to complete or roll back.
const GRACE: Duration = Duration::from_secs(15);

/// A failover request is withdrawn this long before it expires, while the agent still reports what blocks it.
const WITHDRAW_MARGIN: Duration = Duration::from_millis(500);

/// Delay before printing what the command is waiting for.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

/// Describes who has not responded. A recently killed agent still has its nodes.
fn describe_wait(snapshot: &ClusterSnapshot, request: &SwitchoverRequest) -> Message {
    if request.after_loss {
        return format!("waiting for {} to win the election ...", request.to).into();
    }
    // The agent has started the switchover and reports its own progress.
    let agent = snapshot.agents.get(&request.from).map(|node| &node.record);
    if let Some(agent) = agent.filter(|agent| matches!(agent.reason, Reason::Switchover | Reason::SiteSwitchover)) {
        return agent
            .detail
            .clone()
            .map_text(|why| format!("{}: {why} ...", request.from));
    }
    Message::new(format!(
        "waiting for the agent on {} to start the switchover",
        request.from
    ))
    .with_hint("mysql-ha-agent status")
}

/// Waits for the result, and withdraws a request that has not started in time, or on Ctrl-C. A release or a claim
/// updates the request in the same transaction, so a withdrawn request cannot be executed. Also returns whether the
/// operator cancelled.
pub(super) async fn await_result(
    tree: &mut Tree,
    request: &SwitchoverRequest,
    limit: Duration,
    reporter: &dyn Reporter,
) -> (Option<SwitchoverRequest>, bool) {
    let finished = |snapshot: &ClusterSnapshot| {
        let current = snapshot.switchover.record()?;
        let open = match current.progress {
            Progress::Requested => snapshot
                .topology
                .record()
                .is_none_or(|topology| topology.epoch == request.epoch),
            Progress::Released => true,
            _ => false,
        };
        (current.operation != request.operation || !open).then(|| current.clone())
    };
    let first_wait = if request.after_loss {
        limit.saturating_sub(WITHDRAW_MARGIN)
    } else {
        limit + GRACE
    };
    let answer = async {
        if let Some(result) = tree.wait(PROGRESS_DELAY.min(first_wait), finished).await {
            return Some(result);
        }
        reporter.note(&describe_wait(&tree.now(), request).to_string());
        tree.wait(first_wait.saturating_sub(PROGRESS_DELAY), finished).await
    };
    let (why, is_cancelled) = tokio::select! {
        result = answer => match result {
            Some(result) => return (Some(result), false),
            None => (describe_timeout(tree, request), false),
        },
        Ok(()) = ctrl_c() => {
            reporter.note("cancelling, unless the role has already been released ...");
            ("the promotion was cancelled".into(), true)
        }
    };
    let last_answer = async {
        let is_withdrawn = withdraw(tree, request, why).await;
        (tree.wait(GRACE, finished).await, is_cancelled && is_withdrawn)
    };
    tokio::select! {
        answer = last_answer => answer,
        Ok(()) = ctrl_c() => (None, true),
    }
}

fn describe_timeout(tree: &Tree, request: &SwitchoverRequest) -> Message {
    let snapshot = tree.now();
    let name = if request.site { &request.from } else { &request.to };
    agent_detail(&snapshot, name).context(format!("the request timed out and was withdrawn; {name}"))
}

/// Tries twice, because the primary may just have added `attach`. Once it has released the role, a result will follow.
/// Returns whether our answer is the one that was stored.
pub(super) async fn withdraw(tree: &Tree, request: &SwitchoverRequest, detail: Message) -> bool {
    let mut ours = None;
    for _ in 0..2 {
        let snapshot = tree.now();
        let Some(current) = snapshot.switchover.present() else {
            break;
        };
        if current.record.operation != request.operation || current.record.progress != Progress::Requested {
            break;
        }
        let record = SwitchoverRequest {
            progress: Progress::Refused,
            detail: detail.clone(),
            ..current.record.clone()
        };
        ours = Some(record.clone());
        let _ = tree
            .write(Op::Set(Path::Switchover, Record::Switchover(record), current.version))
            .await;
        let _ = tree.viewer.refresh(vec![Path::Switchover]).await;
    }
    ours.is_some() && tree.now().switchover.record() == ours.as_ref()
}

/// Writes the request to ZooKeeper, unless a switchover is in progress.
pub(super) async fn submit(tree: &Tree, request: &SwitchoverRequest) -> Result<(), SubcommandError> {
    let snapshot = tree.now();
    // After the primary is lost, nobody will answer the old request, so replace it. If one of its two servers still
    // claims the role, the epoch changes and voids ours.
    if let Some(current) = snapshot
        .switchover
        .record()
        .filter(|it| !request.after_loss && in_progress(it, &snapshot))
    {
        let why = format!(
            "a switchover from {} to {} is already in progress",
            current.from, current.to
        );
        return Err(SubcommandError::new(
            Exit::Refused,
            Message::new(why).with_hint("mysql-ha-agent status --watch"),
        ));
    }
    let op = Op::put(
        Path::Switchover,
        Record::Switchover(request.clone()),
        snapshot.switchover.version(),
    );
    let result = session::stored(tree.write(op).await);
    if matches!(
        result,
        Ok(())
            | Err(SubcommandError {
                exit: Exit::Unknown,
                ..
            })
    ) {
        // In a stale snapshot, an earlier request would seem to have superseded ours.
        let _ = tree.viewer.refresh(vec![Path::Switchover]).await;
    }
    // If an unanswered request was stored, it will be executed whether or not we wait.
    let is_stored = tree
        .now()
        .switchover
        .record()
        .is_some_and(|current| current.operation == request.operation);
    if is_stored { Ok(()) } else { result }
}

/// Waits for a switchover that has released the lease, so as not to disturb it. The wait ends with its hold time: if
/// both servers failed, the request stays `released` until an election succeeds, perhaps forever.
async fn await_released_switchover(tree: &mut Tree, reporter: &dyn Reporter) -> Result<(), SubcommandError> {
    let Some(left) = hold_left(&tree.now(), clock::now()) else {
        return Ok(());
    };
    let seconds = left.as_secs_f64().ceil();
    reporter.note(&format!(
        "waiting up to {seconds} s for a switchover to complete or roll back ..."
    ));
    if tree
        .until(left, |snapshot| hold_left(snapshot, clock::now()).is_none())
        .await
    {
        let why = Message::new("promotion not attempted: a concurrent switchover has just ended")
            .with_hint("mysql-ha-agent status");
        return Err(SubcommandError::new(Exit::Refused, why));
    }
    Ok(())
}

/// Returns the remaining hold time of a released switchover, counted from when we first saw it.
fn hold_left(snapshot: &ClusterSnapshot, now: Moment) -> Option<Duration> {
    let request = snapshot
        .switchover
        .record()
        .filter(|request| request.progress == Progress::Released)?;
    Some(held_until(snapshot.topology.present()?, &request.operation)?.until(now))
}

/// Returns true for an unanswered request of the current epoch. Older requests are void
/// (`docs/internals/hazards.md#19-abandoned-switchover`). A request that waits for an election does not count either,
/// because its sender may be gone.
fn in_progress(request: &SwitchoverRequest, snapshot: &ClusterSnapshot) -> bool {
    let epoch = snapshot.topology.record().map_or(0, |topology| topology.epoch);
    if request.after_loss && request.progress == Progress::Requested {
        return false;
    }
    request.epoch == epoch && matches!(request.progress, Progress::Requested | Progress::Released)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::{at, seen, switched};
    use mysql_ha_core::model::gtid::GtidSet;
    use mysql_ha_core::model::records::{Handover, SourceRecord};
    use mysql_ha_core::model::snapshot::Node;

    /// If the primary fails after the release and no election can succeed, a manual promotion must still work.
    #[test]
    fn released_switchover_is_awaited_only_for_its_hold_time() {
        let mut snapshot = switched("following");
        let Node::Present(topology) = &mut snapshot.topology else {
            unreachable!("made up above")
        };
        let (operation, to) = ("op".to_owned(), "db1".to_owned());
        topology.record.handover = Some(Handover {
            operation,
            to,
            final_set: GtidSet::new(),
            hold_ms: 7_000,
        });
        let request = |progress: &str| {
            let json = serde_json::json!({
                "operation": "op", "epoch": 2, "from": "db2", "to": "db1", "by": "ann", "timeout_ms": 30_000,
                "at": at(10),
                "progress": progress,
            });
            Node::Present(seen(serde_json::from_value(json).unwrap()))
        };
        let left = |snapshot: &ClusterSnapshot, second: u64| {
            hold_left(snapshot, Moment(0) + Duration::from_secs(second)).map(|left| left.as_secs())
        };
        snapshot.switchover = request("released");
        assert_eq!((left(&snapshot, 2), left(&snapshot, 9)), (Some(5), Some(0)));
        snapshot.switchover = request("undone");
        assert_eq!(left(&snapshot, 2), None);
    }

    #[test]
    fn text_distinguishes_a_forced_failover_from_a_refused_one() {
        let mut plan = Plan {
            from: Some("db1".into()),
            to: Some("db3".into()),
            candidates: vec![Candidate {
                name: "db3".into(),
                fit: true,
                soon: false,
                why: Message::default(),
            }],
            would_be_lost: "nothing".into(),
            after_loss: true,
            forced: true,
            ..Plan::default()
        };
        assert!(plan.text().starts_with("forcing a failover") && plan.text().contains("can be promoted"));
        plan.refused = Some("too few votes".into());
        assert!(plan.text().starts_with("refused") && plan.text().contains("is a candidate"));
    }

    #[test]
    fn old_primary_counts_as_replicating_once_connected() {
        let mut snapshot = switched("repointing");
        assert_eq!(
            replicates_from(&snapshot, "db1", "db2"),
            None,
            "is not pointed there yet"
        );
        let server_uuid = snapshot
            .topology
            .record()
            .map(|topology| topology.members["db2"].server_uuid.clone());
        for io_running in [false, true] {
            let address = "10.0.0.1:3306".to_owned();
            let server_uuid = server_uuid.clone();
            let source = SourceRecord {
                address,
                user: "repl".into(),
                server_uuid,
                io_running,
                sql_running: true,
                applier_failed: false,
                error: None,
            };
            snapshot
                .agents
                .get_mut("db1")
                .unwrap()
                .record
                .server
                .as_mut()
                .unwrap()
                .source = Some(source);
            assert_eq!(replicates_from(&snapshot, "db1", "db2").is_some(), io_running);
        }
    }
}
