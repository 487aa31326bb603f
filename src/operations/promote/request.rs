//! The life cycle of a request in `control/switchover`: submitting it, waiting for its result, and withdrawing it.

use std::time::Duration;

use tokio::signal::ctrl_c;

use crate::config::Config;
use crate::operations::Reporter;
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::hooks::pre_promote::held_until;
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::{Moment, milliseconds};
use mysql_ha_core::model::unknown::UnknownFields;

/// Time allowed beyond the timeout for a switchover to complete or roll back.
pub(super) const GRACE: Duration = Duration::from_secs(15);

/// A failover request is withdrawn this long before it expires, while the agent still reports what blocks it.
const WITHDRAW_MARGIN: Duration = Duration::from_millis(500);

/// Delay before printing what the command is waiting for.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

/// How the wait for a request has ended.
pub(crate) struct Answer {
    /// The final record in ZooKeeper, which may be that of a later request. `None` if the outcome is unknown.
    pub record: Option<SwitchoverRequest>,
    /// Whether the operator's Ctrl-C withdrew the request, or ended the wait.
    pub is_cancelled: bool,
}

/// Returns a request without options.
pub(crate) fn new_request(epoch: u64, from: String, to: String, timeout: Duration, by: String) -> SwitchoverRequest {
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
        discard_unapplied: false,
        saved: None,
        attach: Vec::new(),
        drain: None,
        unknown: UnknownFields::default(),
    }
}

/// Describes the requesting user and host, for `history`. `subcommand` is `None` for `promote`.
pub(crate) fn asked_by(config: &Config, subcommand: Option<&str>) -> String {
    let requester = format!("{} on {}", user_name(), config.name);
    match subcommand {
        Some(subcommand) => format!("{subcommand} by {requester}"),
        None => requester,
    }
}

/// Returns the name of the user who runs this command or has invoked `sudo`, or else the user id.
fn user_name() -> String {
    for variable in ["SUDO_USER", "LOGNAME", "USER"] {
        if let Ok(name) = std::env::var(variable)
            && !name.is_empty()
        {
            return name;
        }
    }

    let uid = rustix::process::getuid();
    if uid.is_root() {
        "root".to_owned()
    } else {
        format!("uid {}", uid.as_raw())
    }
}

/// Writes the request to ZooKeeper, unless a switchover is in progress.
pub(crate) async fn submit(tree: &Tree, request: &SwitchoverRequest) -> Result<(), SubcommandError> {
    let snapshot = tree.now();

    // After the primary is lost, nobody will answer the old request, so replace it. If one of its two servers still
    // claims the role, the epoch changes and voids ours.
    if !request.after_loss
        && let Some(running) = running_switchover(&snapshot)
    {
        let why = format!(
            "a switchover from {} to {} is already in progress",
            running.from, running.to
        );
        let message = Message::new(why).with_hint("mysql-ha-agent status --watch");
        return Err(SubcommandError::new(Exit::Refused, message));
    }

    let record = Record::Switchover(request.clone());
    let op = Op::put(Path::Switchover, record, snapshot.switchover.version());
    let result = session::stored(tree.write(op).await);
    if result.is_ok() || session::is_unanswered(&result) {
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

/// Waits for the result, and withdraws a request that has not started in time, or on Ctrl-C. A release or a claim
/// updates the request in the same transaction, so a withdrawn request cannot be executed.
pub(crate) async fn await_result(
    tree: &mut Tree,
    request: &SwitchoverRequest,
    limit: Duration,
    reporter: &dyn Reporter,
) -> Answer {
    let first_wait = if request.after_loss {
        limit.saturating_sub(WITHDRAW_MARGIN)
    } else {
        limit + GRACE
    };

    let mut is_interrupted = false;
    let reason_to_withdraw = tokio::select! {
        record = await_final_record(tree, request, first_wait, reporter) => {
            if record.is_some() {
                return Answer { record, is_cancelled: false };
            }
            describe_timeout(tree, request)
        }
        Ok(()) = ctrl_c() => {
            reporter.note("cancelling, unless the role has already been released ...");
            is_interrupted = true;
            Message::new("the promotion was cancelled")
        }
    };

    // The withdrawal may come too late, so wait for the result once more. Ctrl-C ends that wait.
    let last_answer = async {
        let is_withdrawn = withdraw(tree, request, reason_to_withdraw).await;
        let record = tree.wait(GRACE, |snapshot| final_record(snapshot, request)).await;
        Answer {
            record,
            is_cancelled: is_interrupted && is_withdrawn,
        }
    };
    tokio::select! {
        answer = last_answer => answer,
        Ok(()) = ctrl_c() => Answer { record: None, is_cancelled: true },
    }
}

/// Waits up to `limit` for the [`final_record`]. If that takes a while, tells the operator what it is waiting for.
async fn await_final_record(
    tree: &mut Tree,
    request: &SwitchoverRequest,
    limit: Duration,
    reporter: &dyn Reporter,
) -> Option<SwitchoverRequest> {
    let finished = |snapshot: &ClusterSnapshot| final_record(snapshot, request);
    if let Some(record) = tree.wait(PROGRESS_DELAY.min(limit), finished).await {
        return Some(record);
    }

    reporter.note(&describe_wait(&tree.now(), request).to_string());
    tree.wait(limit.saturating_sub(PROGRESS_DELAY), finished).await
}

/// Returns the stored record once `request` is answered, voided by a new epoch, or replaced. `None` until then.
fn final_record(snapshot: &ClusterSnapshot, request: &SwitchoverRequest) -> Option<SwitchoverRequest> {
    let current = snapshot.switchover.record()?;
    let is_replaced = current.operation != request.operation;

    let topology = snapshot.topology.record();
    let has_ended = match current.progress {
        Progress::Requested => topology.is_some_and(|topology| topology.epoch != request.epoch),
        Progress::Released => false,
        Progress::Done | Progress::Refused | Progress::Undone => true,
    };

    if is_replaced || has_ended {
        Some(current.clone())
    } else {
        None
    }
}

/// Describes what an unanswered request is waiting for. An agent that was killed recently still has its znodes.
fn describe_wait(snapshot: &ClusterSnapshot, request: &SwitchoverRequest) -> Message {
    if request.after_loss {
        return format!("waiting for {} to win the election ...", request.to).into();
    }

    // An agent that has started the switchover reports its own progress.
    let from = &request.from;
    if let Some(agent) = snapshot.agents.get(from)
        && matches!(agent.record.reason, Reason::Switchover | Reason::SiteSwitchover)
    {
        return agent.record.detail.clone().map_text(|why| format!("{from}: {why} ..."));
    }

    Message::new(format!("waiting for the agent on {from} to start the switchover")).with_hint("mysql-ha-agent status")
}

/// Says that the request has timed out, and what the agent that it was waiting for reports.
pub(super) fn describe_timeout(tree: &Tree, request: &SwitchoverRequest) -> Message {
    // The target of a site switchover is a cluster, not an agent.
    let name = if request.site { &request.from } else { &request.to };
    agent_detail(&tree.now(), name).context(format!("the request timed out and was withdrawn; {name}"))
}

/// Returns what the agent on `name` reports about itself.
pub(crate) fn agent_detail(snapshot: &ClusterSnapshot, name: &str) -> Message {
    match snapshot.agents.get(name) {
        Some(agent) => agent.record.detail.clone(),
        None => Message::new("the agent is not running"),
    }
}

/// Withdraws `request` by marking it as refused, with `detail` as the reason. Returns whether that refusal was stored.
/// Once the primary has released its role, it is too late, and a result will follow.
pub(crate) async fn withdraw(tree: &Tree, request: &SwitchoverRequest, detail: Message) -> bool {
    let mut last_sent = None;

    // Try twice, because the primary may just have added `attach` to the record.
    for _ in 0..2 {
        let snapshot = tree.now();
        let Some(current) = snapshot.switchover.present() else {
            break;
        };
        let is_ours = current.record.operation == request.operation;
        if !is_ours || current.record.progress != Progress::Requested {
            break;
        }

        let refusal = SwitchoverRequest {
            progress: Progress::Refused,
            detail: detail.clone(),
            ..current.record.clone()
        };
        last_sent = Some(refusal.clone());

        let op = Op::Set(Path::Switchover, Record::Switchover(refusal), current.version);
        let _ = tree.write(op).await;
        let _ = tree.viewer.refresh(vec![Path::Switchover]).await;
    }

    last_sent.is_some_and(|refusal| tree.now().switchover.record() == Some(&refusal))
}

/// Waits for a concurrent switchover to end. Refusing instead would let the host shut down in the middle of it.
pub(crate) async fn wait_for_running_switchover(tree: &mut Tree, limit: Duration) {
    tree.until(limit, |snapshot| running_switchover(snapshot).is_none())
        .await;
}

/// Returns the request of the switchover that is in progress, if any.
fn running_switchover(snapshot: &ClusterSnapshot) -> Option<&SwitchoverRequest> {
    let request = snapshot.switchover.record()?;

    // A request from an older epoch is void (`docs/internals/hazards.md#19-abandoned-switchover`).
    let epoch = snapshot.topology.record().map_or(0, |topology| topology.epoch);
    if request.epoch != epoch {
        return None;
    }

    match request.progress {
        // A request that waits for an election does not count, because its sender may be gone.
        Progress::Requested if request.after_loss => None,
        Progress::Requested | Progress::Released => Some(request),
        Progress::Done | Progress::Refused | Progress::Undone => None,
    }
}

/// Waits for a switchover that has released the lease, so as not to disturb it. The wait ends with its hold time: if
/// both servers failed, the request stays `released` until an election succeeds, perhaps forever.
///
/// # Errors
/// That switchover has ended during the wait, so the caller's plan is out of date.
pub(super) async fn await_released_switchover(tree: &mut Tree, reporter: &dyn Reporter) -> Result<(), SubcommandError> {
    let Some(left) = hold_left(&tree.now(), clock::now()) else {
        return Ok(());
    };

    let seconds = left.as_secs_f64().ceil();
    reporter.note(&format!(
        "waiting up to {seconds} s for a switchover to complete or roll back ..."
    ));

    let has_ended = |snapshot: &ClusterSnapshot| hold_left(snapshot, clock::now()).is_none();
    if tree.until(left, has_ended).await {
        let why = Message::new("promotion not attempted: a concurrent switchover has just ended")
            .with_hint("mysql-ha-agent status");
        return Err(SubcommandError::new(Exit::Refused, why));
    }
    Ok(())
}

/// Returns how much longer the role is reserved for the two servers of a switchover that has released the lease. The
/// time counts from when we first saw that. `None` if there is no such switchover.
fn hold_left(snapshot: &ClusterSnapshot, now: Moment) -> Option<Duration> {
    let request = snapshot.switchover.record()?;
    if request.progress != Progress::Released {
        return None;
    }

    let topology = snapshot.topology.present()?;
    let deadline = held_until(topology, &request.operation)?;
    Some(deadline.until(now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::tests::{at, seen, switched};
    use mysql_ha_core::model::gtid::GtidSet;
    use mysql_ha_core::model::records::Handover;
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
            unknown: Default::default(),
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
}
