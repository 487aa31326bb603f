//! Relays one connection between a client and its server.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::busy_poll::BusyPoll;
use super::metrics::PortMetrics;
use super::socket::Socket;
use crate::datasource::{Origin, StateDataSource};

/// Forwards both ways until the server closes, the client aborts or the server is lost. A read connection to the
/// primary also ends once a replica can serve it. Replication lag only affects new connections.
pub(super) async fn relay(client: &Socket, server: &Socket, origin: &Origin, drain: Duration, metrics: &PortMetrics) {
    // The drain below resumes this future. Dropping it would lose bytes that were read but not yet written.
    let mut answers = pin!(server.forward(client, &metrics.answered, || {}));
    let mut answer = BusyPoll::default();
    let questions = async {
        let asked = || answer.wait(client, server);
        if client.forward(server, &metrics.asked, asked).await.is_ok() {
            // The client half-closed. Keep forwarding the server's response.
            server.end();
            pending::<()>().await;
        }
    };
    tokio::select! {
        _ = &mut answers => return,
        () = questions => return,
        () = origin.lost() => {}
        () = origin.outgrown() => {}
    }
    if origin.server().is_available() {
        // On EOF, mysqld answers the running statement and then ends the session.
        server.end();
        tokio::select! {
            _ = timeout(drain, answers) => {}
            () = origin.gone() => {}
        }
    }
}
