//! Streams a server's response to the client, and a client's file to the server.

use std::io;
use std::mem::replace;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::reports::Reports;
use super::response::{Expect, Response};
use super::stream::Stream;
use super::wire::{self, MAX_PAYLOAD, com};
use crate::port::Port;

/// A packet that closes a statement that does not exist. The server does not respond to it.
const PROBE: [u8; 9] = [5, 0, 0, 0, com::CLOSE, 0, 0, 0, 0];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The default `net_write_timeout` of mysqld.
const DEFAULT_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Streams a response to the client, and a file that the server asks for to the server. Returns `None` once the client
/// has the whole response. A read-only primary's refusal is returned instead of being sent.
pub(super) async fn forward_response(
    response: &mut Response,
    server: &mut Stream,
    client: &mut Stream,
    reports: &mut Reports,
    port: &Port,
) -> io::Result<Option<Vec<u8>>> {
    let mut is_client_open = true;
    loop {
        let length = response.scan(&mut server.input, reports)?;
        if length > 0 {
            let unscanned = server.input.split_off(length);
            let scanned = replace(&mut server.input, unscanned);
            if port.is_for_writes() && response.outcome.is_refusal {
                return Ok(Some(scanned));
            }

            let write_timeout = reports.write_timeout.map_or(DEFAULT_WRITE_TIMEOUT, Duration::from_secs);
            write_while_probing(client, &scanned, server, write_timeout).await?;
            port.metrics
                .bytes_to_clients
                .fetch_add(length as u64, Ordering::Relaxed);
        }

        if response.is_paused() {
            if response.expect == Expect::Nothing {
                return Ok(None);
            }
            Box::pin(upload(client, server)).await?;
            response.expect = Expect::Result;
        }

        tokio::select! {
            biased;
            result = server.fill() => result?,
            result = client.fill(), if is_client_open && client.input.is_empty() => {
                // Some statements, such as a wait for a lock, end when their client disconnects.
                if result.is_err() {
                    is_client_open = false;
                    server.socket.shutdown_write();
                }
            }
        }
    }
}

/// Writes `bytes` to the client. While that blocks, it checks regularly that the server is still connected.
///
/// If the client does not read, the server's EOF is queued behind the result, but a write to the server gets a reset.
/// These probes defer `wait_timeout`, so the router applies `net_write_timeout` itself.
async fn write_while_probing(
    client: &mut Stream,
    bytes: &[u8],
    server: &mut Stream,
    write_timeout: Duration,
) -> io::Result<()> {
    let mut write = pin!(timeout(write_timeout, client.write(bytes)));
    loop {
        if let Ok(finished) = timeout(PROBE_INTERVAL, &mut write).await {
            return finished?;
        }
        server.write(&PROBE).await?;
    }
}

/// Forwards the packets of `LOAD DATA LOCAL`, up to the empty one that ends them.
async fn upload(client: &mut Stream, server: &mut Stream) -> io::Result<()> {
    let mut follows_full_packet = false;
    loop {
        let (length, _sequence) = while_idle(server, client.header()).await?;

        let mut remaining = wire::HEADER + length;
        while remaining > 0 {
            if client.input.is_empty() {
                while_idle(server, client.fill()).await?;
            }
            let available = remaining.min(client.input.len());
            server.write(&client.input[..available]).await?;
            client.consume(available);
            remaining -= available;
        }

        // An empty packet after a full one only ends that message.
        if length == 0 && !follows_full_packet {
            return Ok(());
        }
        follows_full_packet = length == MAX_PAYLOAD;
    }
}

/// Runs `work`, and fails if `server` sends anything meanwhile. An idle server only sends the reason why it
/// disconnects.
pub(super) async fn while_idle<T>(server: &mut Stream, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = pin!(work);
    while server.input.is_empty() {
        tokio::select! {
            biased;
            result = &mut work => return result,
            result = server.fill() => result?,
        }
    }
    Err(io::ErrorKind::ConnectionAborted.into())
}
