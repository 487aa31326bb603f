//! Keeps the request of `standby promote` pending, because a new request would wait for the grace period again.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::operations::Reporter;
use crate::operations::promote::request::{agent_detail, submit};
use crate::operations::session::{self, Tree};
use crate::os::runtime::exit::SubcommandError;
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest};

/// How often the standby leader's report is read.
const POLL: Duration = Duration::from_secs(1);

/// How long before its timeout the request is renewed.
const RENEW_BEFORE: Duration = Duration::from_secs(20);

/// How long an operator has to remove an obstacle. Messages state it as "10 minutes".
const MAX_BLOCKED: Duration = Duration::from_mins(10);

/// Submits `request`, or gives its options to a forced promotion that is already pending. Returns the stored request.
pub(super) async fn submit_or_join(
    tree: &Tree,
    request: SwitchoverRequest,
    reporter: &dyn Reporter,
) -> Result<SwitchoverRequest, SubcommandError> {
    let snapshot = tree.now();
    let pending = snapshot.switchover.present().filter(|node| {
        let current = &node.record;
        current.site && current.force && current.epoch == request.epoch && current.progress == Progress::Requested
    });
    let Some(pending) = pending else {
        submit(tree, &request).await?;
        return Ok(request);
    };

    reporter.note(&format!(
        "continuing the promotion that {} has requested",
        pending.record.by
    ));
    let joined = SwitchoverRequest {
        discard_unapplied: request.discard_unapplied,
        ..pending.record.clone()
    };
    let op = Op::Set(Path::Switchover, Record::Switchover(joined.clone()), pending.version);
    session::stored(tree.write(op).await)?;
    Ok(joined)
}

/// Renews `request` while the standby leader works on it, and reports obstacles. Returns only to say why it gives up.
pub(super) async fn attend(tree: Tree, request: &SwitchoverRequest, reporter: &dyn Reporter) -> Message {
    let leader = &request.from;
    let timeout = Duration::from_millis(request.timeout_ms);
    let mut renewed = Instant::now();
    let mut blocked_since: Option<Instant> = None;
    let mut last_executed = None;
    let mut reported = BTreeSet::new();

    while renewed.elapsed() < timeout {
        sleep(POLL).await;
        let snapshot = tree.now();
        let agent = match snapshot.agents.get(leader) {
            Some(agent) if agent.record.reason == Reason::SiteSwitchover => &agent.record,
            _ => continue,
        };

        let executed = agent.server.as_ref().map(|server| server.executed.count());
        if executed != last_executed {
            last_executed = executed;
            blocked_since = None;
        }

        if agent.needs_operator {
            let first_report = *blocked_since.get_or_insert_with(Instant::now);
            if first_report.elapsed() > MAX_BLOCKED {
                break;
            }
            if reported.insert(agent.detail.text().to_owned()) {
                let hint = "leave this command running, and use another terminal: it waits up to 10 minutes";
                reporter.note(&agent.detail.clone().with_hint(hint).to_string());
            }
        }

        if renewed.elapsed() + RENEW_BEFORE >= timeout && renew(&tree, request).await {
            renewed = Instant::now();
            reporter.note(&format!("{leader}: {} ...", agent.detail.text()));
        }
    }

    agent_detail(&tree.now(), leader).context(format!("the request timed out and was withdrawn; {leader}"))
}

/// Restarts the timeout of `request`, if it is still pending. Returns whether that has succeeded.
async fn renew(tree: &Tree, request: &SwitchoverRequest) -> bool {
    let snapshot = tree.now();
    let Some(current) = snapshot.switchover.present() else {
        return false;
    };
    if current.record.operation != request.operation || current.record.progress != Progress::Requested {
        return false;
    }

    let op = Op::Set(
        Path::Switchover,
        Record::Switchover(current.record.clone()),
        current.version,
    );
    session::stored(tree.write(op).await).is_ok()
}
