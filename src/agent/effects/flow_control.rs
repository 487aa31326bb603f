//! Applies the commit delay that the controller decides on.
//!
//! This has its own task and connection. The MySQL executor must stay free for role changes, and a role change must not
//! keep the delay from being removed.

use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::mysql::actions::commit_delay;
use crate::mysql::connection::LazyConnection;
use crate::store;
use mysql_ha_core::decision::Decision;

/// How often an unchanged delay is verified, and a failure retried.
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);
/// How long an exiting agent tries to remove the delay.
const REMOVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Keeps the server's commit delay at the decided value until the task is aborted. Begins by removing a delay that the
/// previous process has left.
pub(crate) async fn apply_delay(ctx: TaskContext) {
    let mut conn = LazyConnection::new(ctx.target.clone());
    let file = store::commit_delay_floor(&ctx.config);
    let mut decisions = ctx.shared.decision.clone();
    let mut was_failing = false;

    loop {
        let delay = decided_delay(decisions.borrow().as_deref());
        let result = commit_delay::set(&mut conn, &file, delay).await;
        match &result {
            Ok(()) => record(&ctx, delay),
            Err(_) if was_failing => {}
            Err(error) => warn!(event = "flow_control_failed", %error, "cannot update the commit delay; retrying"),
        }
        was_failing = result.is_err();

        let delay_changed = decisions.wait_for(|decision| decided_delay(decision.as_deref()) != delay);
        let control_loop_ended = matches!(timeout(VERIFY_INTERVAL, delay_changed).await, Ok(Err(_)));
        if control_loop_ended {
            return;
        }
    }
}

fn decided_delay(decision: Option<&Decision>) -> Duration {
    decision.map_or(Duration::ZERO, |decision| decision.commit_delay)
}

/// Publishes the delay that is in effect.
fn record(ctx: &TaskContext, delay: Duration) {
    let before = ctx
        .shared
        .server
        .update(|server| std::mem::replace(&mut server.commit_delay, delay));

    let was_delaying = !before.is_zero();
    let is_delaying = !delay.is_zero();
    if is_delaying && !was_delaying {
        info!(event = "flow_control", "delaying commits, because no replica keeps up");
    } else if was_delaying && !is_delaying {
        info!(event = "flow_control", "no longer delaying commits");
    }
}

/// Removes the delay before the agent exits. If that fails, the guard or the next agent does it.
pub(crate) async fn remove_delay(ctx: &TaskContext) {
    let mut conn = LazyConnection::new(ctx.target.clone());
    let file = store::commit_delay_floor(&ctx.config);
    let _ = timeout(REMOVE_TIMEOUT, commit_delay::set(&mut conn, &file, Duration::ZERO)).await;
}
