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

/// Runs until the program ends. This is a separate task because its writes can block like any commit.
pub(crate) async fn record_disabled_events(
    TaskContext {
        config, shared, target, ..
    }: TaskContext,
) {
    let schema = &config.heartbeat.schema;
    let mut conn = LazyConnection::new(target.clone());
    let (mut already_waited, mut refused) = (false, false);
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(epoch) = shared.heartbeat_epoch() else {
            (already_waited, refused) = (false, false);
            continue;
        };
        let remaining = record_disabled(&mut conn, schema, POLL_TIMEOUT).await;
        let is_pending = remaining == Ok(true) && already_waited && epoch > 1;
        shared.server.update(|server| server.events_pending = is_pending);
        match remaining {
            // The promotion may still be enabling them.
            Ok(true) if !already_waited => {
                already_waited = true;
                sleep(RETRY_DELAY).await;
            }
            // Skip an adopted cluster (epoch 1): its events were already disabled, and nobody missed them.
            Ok(true) if !refused && epoch > 1 => {
                // Report a refusal once. An operator must resolve it.
                refused = !enable(target.clone(), schema.clone()).await;
                sleep(RETRY_DELAY).await;
            }
            Ok(true) => {}
            Ok(false) => (already_waited, refused) = (false, false),
            Err(error) => {
                debug!(%error, "cannot record which scheduled events are disabled");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}
