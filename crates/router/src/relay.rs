//! Relays one connection between a client and its server.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use mysql_ha_client::{NamedDataSource, Origin};
use tokio::time::sleep;

use super::busy_poll::BusyPoll;
use super::metrics::PortMetrics;
use super::port::Port;
use super::socket::Socket;

/// Forwards both ways until the server closes, the client aborts or the server is lost. A read connection to the
/// primary also ends, `drain` after a replica can serve it. Replication lag only affects new connections.
pub(super) async fn relay(client: &Socket, server: &Socket, origin: &Origin, drain: Duration, metrics: &PortMetrics) {
    // The drain below resumes this future. Dropping it would lose bytes that were read but not yet written.
    let mut responses = pin!(server.forward(client, &metrics.bytes_to_clients, || {}));
    let mut busy_poll = BusyPoll::default();
    let requests = async {
        let after_request = || busy_poll.wait(client, server);
        let result = client.forward(server, &metrics.bytes_to_servers, after_request).await;
        if result.is_ok() {
            // The client half-closed. Keep forwarding the server's response.
            server.shutdown_write();
            pending::<()>().await;
        }
    };
    // The connection still works, so a pool that follows `/events` gets time to replace it.
    let replica_available = async {
        origin.outgrown().await;
        sleep(drain).await;
    };

    tokio::select! {
        _ = &mut responses => return,
        () = requests => return,
        () = origin.lost() => {}
        () = replica_available => {}
    }

    // Drain the connection. On EOF, mysqld answers the running statement and then ends the session.
    server.shutdown_write();
    tokio::select! {
        biased;
        () = origin.gone() => {}
        _ = responses => return,
        () = sleep(drain) => {}
    }
    client.reset_on_close(true);
}

/// Forwards both ways for a binary log client, and stops at once if `port` no longer routes to the server.
pub(super) async fn relay_binlog(client: &Socket, server: &Socket, origin: &Origin, port: &Port) {
    // Set this first, so that the client also gets a reset if the router's process ends.
    client.reset_on_close(true);

    let responses = async {
        let _ = server.forward(client, &port.metrics.bytes_to_clients, || {}).await;
        // A reset discards unsent data, so give the client time to read its last packet and close first.
        sleep(port.options.drain).await;
    };
    tokio::select! {
        biased;
        () = origin.lost() => {}
        () = port.stops_routing_to(origin.server().name()) => {}
        _ = client.forward(server, &port.metrics.bytes_to_servers, || {}) => {}
        () = responses => {}
    }
}
