//! Lets a test inject a fault at an exact decision (`docs/internals/testing.md#switchover-faults`). Not in release
//! builds.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;

use mysql_ha_core::decision::Decision;

/// Sends a changed decision to the test's socket before it is executed, and waits until the test disconnects.
pub(super) async fn report(name: &str, last: &watch::Sender<Option<Arc<Decision>>>, next: &Decision) {
    let Some(socket) = std::env::var_os("MYSQL_HA_BREAKPOINT_SOCKET") else {
        return;
    };
    if next.outcome.routine {
        return;
    }

    let describe = |decision: &Decision| format!("{name} {} {}\n", decision.rule.name(), decision.outcome.detail);
    let line = describe(next);
    let last_line = last.borrow().as_deref().map(describe);
    if last_line.as_ref() == Some(&line) {
        return;
    }

    if let Ok(mut test) = UnixStream::connect(socket).await {
        let _ = test.write_all(line.as_bytes()).await;
        let _ = test.read_u8().await;
    }
}
