//! Runs on the primary. Enables the scheduled events after a promotion, and records the disabled ones for the next
//! primary ([`crate::mysql::actions::events`]).

use std::time::Duration;

use tokio::time::timeout;
use tracing::debug;

use crate::agent::context::TaskContext;
use crate::mysql::actions::events::{enable, record_disabled};
use crate::mysql::connection::LazyConnection;
use mysql_ha_core::model::server::Server;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry delay. A failure usually means that the commit is waiting for an acknowledgement.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Enables and records scheduled events until the program ends. This is a separate task because its writes can block
/// like any commit.
pub(crate) async fn manage_events(ctx: TaskContext) {
    let schema = &ctx.config.heartbeat.schema;
    let mut conn = LazyConnection::new(ctx.target.clone());
    let mut decisions = ctx.shared.decision.clone();
    // The epoch in which each event was tried. A refusal is reported once, and an operator must resolve it.
    let mut tried_in = None;
    let mut were_any_left = true;

    loop {
        let Some(epoch) = ctx.shared.heartbeat_epoch() else {
            if decisions.changed().await.is_err() {
                return;
            }
            continue;
        };
        // Enable nothing in an adopted cluster (epoch 1): its events were already disabled, and nobody missed them.
        // `bootstrap` also begins with that epoch, but enables writes.
        let has_enabled_writes = |server: &Server| server.actions.writes_enabled_at.is_some();
        let was_promoted = epoch > 1 || ctx.shared.server.inspect(has_enabled_writes);

        let mut delay = POLL_INTERVAL;
        if was_promoted && tried_in != Some(epoch) {
            let should_retry = enable(ctx.target.clone(), schema.clone()).await;
            if should_retry {
                delay = RETRY_DELAY;
            } else {
                tried_in = Some(epoch);
            }
        }

        match record_disabled(&mut conn, schema, POLL_TIMEOUT).await {
            Ok(are_any_left) => {
                // Replication from outside the cluster has brought new ones.
                let are_new = are_any_left && !were_any_left;
                if are_new {
                    tried_in = None;
                }
                were_any_left = are_any_left;

                let is_pending = are_any_left && !are_new && was_promoted;
                ctx.shared.server.update(|server| server.events_pending = is_pending);
            }
            Err(error) => {
                debug!(%error, "cannot record which scheduled events are disabled");
                delay = RETRY_DELAY;
            }
        }

        // A new term does not wait for the delay of the last one.
        let next_term = decisions.wait_for(|decision| decision.as_ref().is_some_and(|it| it.epoch != epoch));
        let _ = timeout(delay, next_term).await;
    }
}
