//! Applies the commit delay that the controller decides on.
//!
//! This has its own task and connection. The MySQL executor must stay free for role changes, and a role change must not
//! keep the delay from being removed.

use std::sync::Arc;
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

/// Runs until it is aborted. Begins by removing a delay that the previous process has left.
pub(crate) async fn apply_delay(ctx: TaskContext) {
    let (mut conn, file) = (
        LazyConnection::new(ctx.target.clone()),
        store::commit_delay_floor(&ctx.config),
    );
    let (mut decisions, mut failing) = (ctx.shared.decision.clone(), false);
    let delay_of = |decision: &Option<Arc<Decision>>| decision.as_ref().map_or(Duration::ZERO, |it| it.commit_delay);
    loop {
        let delay = delay_of(&decisions.borrow());
        let result = commit_delay::set(&mut conn, &file, delay).await;
        match &result {
            Ok(()) => record(&ctx, delay),
            Err(_) if failing => {}
            Err(error) => warn!(event = "flow_control_failed", %error, "cannot update the commit delay; retrying"),
        }
        failing = result.is_err();
        let changed = timeout(
            VERIFY_INTERVAL,
            decisions.wait_for(|decision| delay_of(decision) != delay),
        );
        if matches!(changed.await, Ok(Err(_))) {
            return;
        }
    }
}

/// Publishes the delay that is in effect.
fn record(ctx: &TaskContext, delay: Duration) {
    let before = ctx
        .shared
        .server
        .update(|server| std::mem::replace(&mut server.commit_delay, delay));
    match (before.is_zero(), delay.is_zero()) {
        (true, false) => info!(event = "flow_control", "delaying commits, because no replica keeps up"),
        (false, true) => info!(event = "flow_control", "no longer delaying commits"),
        _ => {}
    }
}

/// Removes the delay before the agent exits. If that fails, the guard or the next agent does it.
pub(crate) async fn remove_delay(ctx: &TaskContext) {
    let (mut conn, file) = (
        LazyConnection::new(ctx.target.clone()),
        store::commit_delay_floor(&ctx.config),
    );
    let _ = timeout(
        Duration::from_millis(500),
        commit_delay::set(&mut conn, &file, Duration::ZERO),
    )
    .await;
}
