//! `promote`: writes a switchover request. The primary's agent executes it and stores the result in the request.

mod dry_run;
mod failover_plan;
mod handover;
pub(crate) mod plan;
pub(crate) mod request;
mod switchover_plan;

use std::time::Duration;

use serde::Serialize;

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
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::timing;
use mysql_ha_core::readiness;
use mysql_ha_core::records::topology;
use mysql_ha_core::verification::{self, DataState};
use plan::Plan;
use request::{
    GRACE, agent_detail, asked_by, await_released_switchover, await_result, describe_timeout, new_request, submit,
    wait_for_running_switchover, withdraw,
};

/// How long a switchover waits for its target, unless the operator says otherwise.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for the old primary to replicate. Its agent changes the source immediately.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of role changes used to estimate the downtime.
const HISTORY: usize = 50;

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
    let mut tree = session::open(config).await?;
    let node = session::node_config(config, "promote")?;

    let plan = plan_with_side_effects(config, &node, &mut tree, options).await;
    execute(&mut tree, plan, timeout, asked_by(config, None), reporter).await
}

/// Returns what [`promote`] would do.
pub(crate) async fn dry_run(config: &Config, options: Options<'_>) -> Result<Plan, SubcommandError> {
    let mut tree = session::open(config).await?;
    let node = session::node_config(config, "promote")?;

    let mut plan = plan_with_side_effects(config, &node, &mut tree, options).await;
    plan.dry_run_report = Some(dry_run_report(config, &node, &tree, &plan).await);
    Ok(plan)
}

/// Plans a promotion that an operator has asked for, with warnings about what it would break or leave behind.
async fn plan_with_side_effects(config: &Config, node: &NodeConfig, tree: &mut Tree, options: Options<'_>) -> Plan {
    await_final_reports(node, tree, options).await;
    let mut plan = plan(node, &tree.now(), options);

    let target = plan.to.as_deref().or(options.target);
    let warnings = side_effects::inspect(config, &tree.now(), target).await;
    plan.warnings.extend(warnings);
    plan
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

/// Like [`handover()`], for `prestop`, which has no time for a grace period. Returns the new primary's name. The
/// request is withdrawn after `limit`, which includes waiting for another switchover.
///
/// # Errors
/// Why the role did not move. A switchover whose lease was already released may still complete.
pub(super) async fn before_stop(config: &Config, tree: &mut Tree, limit: Duration) -> Result<String, Message> {
    let started = clock::now();
    let plan = match plan_handover(config, tree, limit).await {
        Ok(Some(plan)) => plan,
        Ok(None) => return Err(nothing_to_hand_over(config)),
        Err(error) => return Err(error.full_message()),
    };

    let limit = limit.saturating_sub(clock::now().since(started));
    let by = asked_by(config, Some("prestop"));
    let request = request_for(tree, &plan, limit, by).map_err(|error| error.full_message())?;
    submit(tree, &request).await.map_err(|error| error.full_message())?;

    let final_result = |snapshot: &ClusterSnapshot| {
        let current = snapshot.switchover.record()?;
        if current.operation != request.operation {
            return None;
        }

        match current.progress {
            Progress::Requested | Progress::Released => None,
            Progress::Done => Some(Ok(request.to.clone())),
            Progress::Refused | Progress::Undone => Some(Err(current.detail.clone())),
        }
    };
    if let Some(result) = tree.wait(limit, final_result).await {
        return result;
    }

    withdraw(tree, &request, describe_timeout(tree, &request)).await;
    Err(format!("{} was not promoted within {limit:?}", request.to).into())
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
    let mut plan = Plan {
        would_be_lost: "nothing".to_owned(),
        forced: options.force,
        allow_newer: options.allow_newer,
        ..Plan::default()
    };

    let topology = match findings::topology(snapshot) {
        Ok(topology) => topology,
        Err(missing) => {
            plan.refused = Some(missing);
            return plan;
        }
    };

    plan.after_loss = !can_switch_over(&ctx, topology);
    let target = if plan.after_loss {
        failover_target(&ctx, topology, options)
    } else {
        switchover_target(&ctx, topology, options)
    };
    match target {
        Ok(target) => {
            add_data_warning(&mut plan, &ctx, topology, &target);
            plan.to = Some(target);
        }
        Err(why) => plan.refused = Some(why),
    }

    if plan.after_loss {
        failover_plan::describe(plan, &ctx, topology, options.target)
    } else {
        switchover_plan::describe(plan, &ctx, topology, options.target)
    }
}

/// Adds the expected loss unless `target` is known to have the primary's rows, and a warning if they may differ.
fn add_data_warning(plan: &mut Plan, ctx: &Context<'_>, topology: &Topology, target: &str) {
    if let Some(data) = verification::loss(topology, target) {
        let warning = Message::new(format!("this gives up {data}")).with_hint("see docs/guides/verify.md#repair");
        plan.warnings.push(warning);
        plan.would_be_lost = data;
        return;
    }

    // A standby is verified against its source, whichever member leads it.
    if topology.standby().is_some() {
        return;
    }

    if let Some(suspicion) = verification::suspicion(topology, target) {
        plan.warnings.push(suspicion.context(target));
        plan.would_be_lost = format!("any rows that never reached {target}");
    } else if ctx.data_state(target) == DataState::Uncompared {
        plan.would_be_lost = "no transaction, but the rows have not been compared yet".to_owned();
    }
}

/// Gives the replicas time to report what they received just before the primary failed. Their earlier records lack
/// those transactions, and the plan would call them lost.
async fn await_final_reports(node: &NodeConfig, tree: &mut Tree, options: Options<'_>) {
    let unforced = Options {
        force: false,
        ..options
    };
    let is_settled = |snapshot: &ClusterSnapshot| {
        let plan = plan(node, snapshot, unforced);
        let is_failover_refused = plan.after_loss && plan.refused.is_some();
        !is_failover_refused
    };

    let limit = timing::report_age(&tree.now());
    tree.until(limit, is_settled).await;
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

    let cooldown = readiness::estimate_cooldown(&ctx, &ages);
    let lease_left = failover_plan::silent_lease(&snapshot, &ages);
    let expects_switchover = !plan.after_loss && lease_left.is_none();
    let mut report = DryRunReport {
        held_up_by: None,
        not_asked: None,
        drain: None,
        lease_left_ms: lease_left.and_then(|left| u64::try_from(left.as_millis()).ok()),
        expected_gap: Downtime::of(&history, expects_switchover),
        failover: readiness::forecast(&ctx, cooldown),
    };

    // Only a primary that can switch over is asked for its sessions.
    if !plan.after_loss
        && let Some(name) = &plan.from
        && let Some(topology) = snapshot.topology.record()
        && let Some(primary) = topology.members.get(name)
    {
        match dry_run::sessions(config, &primary.address).await {
            Ok((blocking, drain)) => {
                report.held_up_by = Some(blocking);
                report.drain = Some(drain);
            }
            Err(why) => report.not_asked = Some(why),
        }
    }

    report
}

/// Executes the plan on behalf of `by`, unless it is refused.
pub(super) async fn execute(
    tree: &mut Tree,
    plan: Plan,
    timeout: Duration,
    by: String,
    reporter: &dyn Reporter,
) -> Result<Promoted, SubcommandError> {
    let request = request_for(tree, &plan, timeout, by)?;
    let started = clock::now();

    if plan.forced {
        // Show the operator the risks before acting.
        reporter.note(&plan.text());
    }
    if plan.after_loss {
        await_released_switchover(tree, reporter).await?;
    }

    submit(tree, &request).await?;
    let answer = await_result(tree, &request, timeout, reporter).await;
    let Some(result) = answer.record else {
        let why = "outcome unknown: the request timed out or was interrupted";
        return Err(with_status_hint(Exit::Unknown, why));
    };

    // An election that starts a new epoch voids the request. The target may still be its winner.
    let never_started = matches!(result.progress, Progress::Requested | Progress::Refused);
    if never_started && current_epoch(tree).is_some_and(|epoch| epoch > request.epoch) {
        tree.until(GRACE, |snapshot| session::primary_name(snapshot).is_some())
            .await;
    }
    let elapsed = clock::now().since(started);

    let mut text = describe_result(tree, &request, &result, answer.is_cancelled, elapsed).await?;
    if let Some(warning) = drain_warning(&result) {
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

/// Describes a successful promotion, or returns why it has failed. `result` is the record that ZooKeeper finally had
/// in place of our `request`.
async fn describe_result(
    tree: &mut Tree,
    request: &SwitchoverRequest,
    result: &SwitchoverRequest,
    is_cancelled: bool,
    elapsed: Duration,
) -> Result<String, SubcommandError> {
    if result.operation != request.operation {
        let why = format!(
            "this request was superseded by another ({} to {})",
            result.from, result.to
        );
        return Err(with_status_hint(Exit::Unknown, &why));
    }

    let to = &request.to;
    let title = tree.now().topology.record().map_or("primary", Topology::title);
    let ms = elapsed.as_secs_f64() * 1000.0;
    let detail = result.detail.clone();

    match result.progress {
        Progress::Done if request.after_loss => Ok(format!("{to} is the {title} ({ms:.0} ms)\n")),
        Progress::Done => {
            let old_primary = describe_old_primary(tree, &request.from, to).await;
            Ok(format!("{to} is the {title} ({ms:.0} ms); {old_primary}\n"))
        }
        Progress::Requested | Progress::Refused if is_primary(tree, to) => Ok(format!(
            "{to} is the {title}: another role change completed first ({ms:.0} ms)\n"
        )),
        Progress::Requested => Err(with_status_hint(Exit::No, "another server was promoted first")),
        Progress::Refused if is_cancelled => Err(SubcommandError::new(Exit::No, detail)),
        Progress::Refused if request.after_loss => Err(SubcommandError::new(Exit::No, detail.context("not promoted"))),
        Progress::Refused => Err(refused(detail)),
        Progress::Undone | Progress::Released => {
            Err(SubcommandError::new(Exit::No, detail.context("switchover rolled back")))
        }
    }
}

/// Returns a warning if the switchover waited for open transactions, and gave up.
fn drain_warning(result: &SwitchoverRequest) -> Option<Message> {
    let drain = result.drain.as_ref()?;
    if !drain.timed_out || drain.ms == 0 {
        return None;
    }

    let warning = format!(
        "the drain timed out after {} ms, so open transactions may have failed",
        drain.ms
    );
    let hint = "end forgotten transactions first (see 'promote --dry-run'), check that each router with \
        keep_sessions runs and reaches ZooKeeper, or raise switchover.drain_timeout";
    Some(Message::new(warning).with_hint(hint))
}

fn with_status_hint(exit: Exit, why: &str) -> SubcommandError {
    SubcommandError::new(exit, Message::new(why).with_hint("mysql-ha-agent status"))
}

fn current_epoch(tree: &Tree) -> Option<u64> {
    tree.now().topology.record().map(|topology| topology.epoch)
}

/// Converts the plan to a request, unless it is refused.
fn request_for(tree: &Tree, plan: &Plan, timeout: Duration, by: String) -> Result<SwitchoverRequest, SubcommandError> {
    if plan.refused.is_none()
        && let Some(from) = &plan.from
        && let Some(to) = &plan.to
        && let Some(epoch) = current_epoch(tree)
    {
        return Ok(SwitchoverRequest {
            after_loss: plan.after_loss,
            force: plan.forced,
            allow_newer: plan.allow_newer,
            ..new_request(epoch, from.clone(), to.clone(), timeout, by)
        });
    }

    // The whole plan is printed, with each hint below its own line.
    Err(SubcommandError::new(Exit::Refused, plan.text()))
}

fn is_primary(tree: &Tree, name: &str) -> bool {
    session::primary_name(&tree.now()) == Some(name)
}

/// Describes whether the old primary replicates. The new primary may reject its login.
async fn describe_old_primary(tree: &mut Tree, from: &str, to: &str) -> Message {
    let is_replicating = |snapshot: &ClusterSnapshot| replicates_from(snapshot, from, to);
    if tree.until(REPLICATE_TIMEOUT, is_replicating).await {
        return format!("{from} is replicating").into();
    }

    agent_detail(&tree.now(), from).context(format!("{from} is not replicating yet"))
}

/// Returns whether the agent on `replica` reports that its server replicates from the member `source`.
fn replicates_from(snapshot: &ClusterSnapshot, replica: &str, source: &str) -> bool {
    let topology = snapshot.topology.record();
    let Some(source) = topology.and_then(|topology| topology.members.get(source)) else {
        return false;
    };
    let Some(agent) = snapshot.agents.get(replica) else {
        return false;
    };

    topology::is_attached(snapshot, &agent.record, &source.server_uuid) && topology::receives(&agent.record)
}

#[cfg(test)]
mod tests {
    use super::plan::Candidate;
    use super::*;
    use crate::operations::tests::switched;
    use mysql_ha_core::model::records::SourceRecord;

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
        assert!(!replicates_from(&snapshot, "db1", "db2"), "is not pointed there yet");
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
            assert_eq!(replicates_from(&snapshot, "db1", "db2"), io_running);
        }
    }
}
