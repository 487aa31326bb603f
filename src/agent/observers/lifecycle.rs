//! Follows the report of a container's setup, so that the agent can publish it.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::agent::context::TaskContext;
use crate::store;
use mysql_ha_core::model::platform::Platform;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls the report until the program ends. If it is missing or unreadable, the last reading applies.
pub(crate) async fn watch_lifecycle(ctx: TaskContext) {
    let server = &ctx.shared.server;

    // A container writes its first report before the agent starts.
    if store::platform(&ctx.config) == Platform::Host {
        return;
    }

    loop {
        let file = store::lifecycle(&ctx.config);
        if let Ok(Ok(Some(lifecycle))) = spawn_blocking(move || file.try_read()).await {
            server.update(|server| server.lifecycle = Some(lifecycle));
        }
        sleep(POLL_INTERVAL).await;
    }
}
