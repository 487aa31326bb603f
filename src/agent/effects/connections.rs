//! Watches whether clients can connect. If waiting commits use up all connections, frees some for the replicas.
//!
//! This has its own task, and a connection that is open before the server is full.

use std::time::Duration;

use tokio::time::sleep;
use tracing::{debug, warn};

use crate::agent::context::TaskContext;
use crate::mysql::connection::LazyConnection;
use crate::mysql::sessions::limits::Connections;
use mysql_ha_core::model::server::Server;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Samples the connection counts, and admits replicas when necessary, until the program ends.
pub(crate) async fn watch_connections(ctx: TaskContext) {
    let mut conn = LazyConnection::new(ctx.target.clone());
    let mut last_refused_count = None;
    let mut was_admitting = false;

    loop {
        let Some(connections) = read(&ctx, &mut conn).await else {
            sleep(SAMPLE_INTERVAL).await;
            continue;
        };

        let has_refused = last_refused_count.is_some_and(|before| connections.refused > before);
        last_refused_count = Some(connections.refused);
        let rejects_clients = has_refused || connections.is_full();
        ctx.shared
            .server
            .update(|server| server.service.connections.record(rejects_clients));

        let is_admitting = connections.is_nearly_full() && ctx.shared.server.inspect(Server::needs_replicas);
        if is_admitting && !was_admitting {
            warn!(
                event = "admitting_replicas",
                "commits wait on a full server; changing max_connections and max_user_connections until a replica is in"
            );
        }
        was_admitting = is_admitting;

        if !is_admitting {
            sleep(SAMPLE_INTERVAL).await;
        } else if let Err(error) = connections.admit_replicas(&mut conn).await {
            warn!(event = "admitting_replicas", %error, "cannot change max_connections and max_user_connections");
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Returns the connection counts, or `None` if the server is not up or the query fails.
async fn read(ctx: &TaskContext, conn: &mut LazyConnection) -> Option<Connections> {
    // More failed logins could get the account locked.
    if ctx.shared.server.inspect(|server| !server.health.is_up()) {
        return None;
    }

    Connections::read(conn)
        .await
        .inspect_err(|error| debug!(%error, "cannot count the connections"))
        .ok()
}
