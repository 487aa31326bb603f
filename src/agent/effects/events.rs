//! Runs on the primary. Records the disabled scheduled events for the next primary, and enables those that the
//! promotion could not ([`crate::mysql::actions::events`]).

use std::time::Duration;

use tokio::time::sleep;
use tracing::debug;

use crate::agent::context::TaskContext;
use crate::mysql::actions::events::{enable, record_disabled};
use crate::mysql::connection::LazyConnection;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry delay. A failure usually means that the commit is waiting for an acknowledgement.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The progress in enabling the events that a promotion has left disabled.
#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// No such events are known.
    Idle,
    /// The promotion has had its time, so this task enables them.
    Enabling,
    /// Another attempt would not help. A refusal is reported once, and an operator must resolve it.
    NotRetrying,
}

/// Records and enables scheduled events until the program ends. This is a separate task because its writes can block
/// like any commit.
pub(crate) async fn record_disabled_events(ctx: TaskContext) {
    let schema = &ctx.config.heartbeat.schema;
    let mut conn = LazyConnection::new(ctx.target.clone());
    let mut phase = Phase::Idle;

    loop {
        sleep(POLL_INTERVAL).await;
        let Some(epoch) = ctx.shared.heartbeat_epoch() else {
            phase = Phase::Idle;
            continue;
        };
        // Enable nothing in an adopted cluster (epoch 1): its events were already disabled, and nobody missed them.
        let was_promoted = epoch > 1;

        let has_events_to_enable = record_disabled(&mut conn, schema, POLL_TIMEOUT).await;
        let is_pending = has_events_to_enable == Ok(true) && phase != Phase::Idle && was_promoted;
        ctx.shared.server.update(|server| server.events_pending = is_pending);

        match has_events_to_enable {
            Ok(false) => phase = Phase::Idle,
            Ok(true) => match phase {
                // Wait once, because the promotion may still be enabling them.
                Phase::Idle => {
                    phase = Phase::Enabling;
                    sleep(RETRY_DELAY).await;
                }
                Phase::Enabling if was_promoted => {
                    let should_retry = enable(ctx.target.clone(), schema.clone()).await;
                    if !should_retry {
                        phase = Phase::NotRetrying;
                    }
                    sleep(RETRY_DELAY).await;
                }
                Phase::Enabling | Phase::NotRetrying => {}
            },
            Err(error) => {
                debug!(%error, "cannot record which scheduled events are disabled");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}
