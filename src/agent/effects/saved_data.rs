//! Tracks the saved data in `state_dir`, which is reported until an operator deletes it.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::agent::context::TaskContext;
use crate::store;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Polls `state_dir` until the program ends. Subcommands save data too.
pub(crate) async fn watch_saved_data(ctx: TaskContext) {
    loop {
        refresh(&ctx).await;
        sleep(POLL_INTERVAL).await;
    }
}

/// Updates `Server::saved_data`.
pub(crate) async fn refresh(ctx: &TaskContext) {
    let state_dir = ctx.config.state_dir.clone();
    let Ok(paths) = spawn_blocking(move || store::saved_data(&state_dir)).await else {
        return;
    };

    if ctx.shared.server.inspect(|server| server.saved_data != paths) {
        ctx.shared.server.update(|server| server.saved_data = paths);
    }
}
