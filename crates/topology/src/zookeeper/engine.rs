//! A client connected to one ZooKeeper server. It has its own runtime, so it can be stopped at any time.
//!
//! The crate reconnects by trying servers in turn. A dead server costs `op_timeout` per round, and the backoff between
//! rounds grows from 100 ms per server to several seconds. When the ZooKeeper leader dies, all agents disconnect, and
//! the slowest reconnect delays the failover (measured: 600 ms, and 4.3 s in total). We therefore probe all servers at
//! once with [`accepting`], and resume the session with a new client.
//!
//! The old client must stop first. Otherwise it also resumes the session, and the new client gets "session moved". Only
//! shutting down its runtime can stop a client that is connecting.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::timeout;
use zookeeper_client::{Client, Connector, Error};

/// How long to wait for more servers after a usable one has accepted.
const GRACE_PERIOD: Duration = Duration::from_millis(5);
/// If only avoided servers have accepted, wait for others for the limit divided by this.
const AVOIDED_WAIT_DIVISOR: u32 = 12;
/// How long to avoid a server that closed the connection. It has no quorum, but may soon have one.
const AVOID_CLOSED: Duration = Duration::from_secs(1);
/// How long to avoid a server that accepted a connection but did not respond in time.
const AVOID_UNRESPONSIVE: Duration = Duration::from_secs(30);
/// How long to avoid a server with inconsistent data. An operator has to repair it.
const AVOID_INCONSISTENT: Duration = Duration::from_mins(10);

/// A client and its runtime.
#[derive(Debug)]
pub(super) struct Engine {
    runtime: Option<Runtime>,
    pub(super) client: Client,
}

/// Shuts the runtime down on drop, which stops a client that never connected.
struct RuntimeGuard(Option<Runtime>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Debug)]
pub(super) enum ConnectError {
    /// The server accepted but did not respond in time.
    Unresponsive,
    Client(Error),
    System(std::io::Error),
}

impl Engine {
    /// Connects to `server` within `limit`, using TLS if `secure`.
    pub(super) async fn start(
        connector: Connector,
        server: &str,
        secure: bool,
        limit: Duration,
    ) -> Result<Self, ConnectError> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("zookeeper").enable_all().build();
        let mut guard = RuntimeGuard(Some(runtime.map_err(ConnectError::System)?));
        let Some(runtime) = &guard.0 else {
            unreachable!("the runtime was just created")
        };

        let server = server.to_owned();
        let connecting = runtime.spawn(async move {
            let connector = connector.with_fail_eagerly();
            if secure {
                connector.secure_connect(&server).await
            } else {
                connector.connect(&server).await
            }
        });

        let Ok(joined) = timeout(limit, connecting).await else {
            return Err(ConnectError::Unresponsive);
        };
        let connected = joined.map_err(|error| ConnectError::System(std::io::Error::other(error)))?;
        let client = connected.map_err(ConnectError::Client)?;

        Ok(Self {
            runtime: guard.0.take(),
            client,
        })
    }

    /// Stops the client but keeps the session. The crate panics if a task still waits on one of its watches.
    pub(super) fn shutdown(mut self) {
        drop(RuntimeGuard(self.runtime.take()));
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Leak the runtime: the process is exiting, and a task may still wait on a watch.
        std::mem::forget(self.runtime.take());
    }
}

/// Servers to try last, and until when.
#[derive(Debug, Default)]
pub(super) struct Avoided(HashMap<String, Instant>);

impl Avoided {
    /// Records that the server accepted but did not respond in time.
    pub(super) fn mark_unresponsive(&mut self, server: &str) {
        self.avoid(server, AVOID_UNRESPONSIVE);
    }

    /// Records that the server accepted and then closed the connection.
    pub(super) fn mark_closed(&mut self, server: &str) {
        self.avoid(server, AVOID_CLOSED);
    }

    /// Records that the server's data differs from the leader's.
    pub(super) fn mark_inconsistent(&mut self, server: &str) {
        self.avoid(server, AVOID_INCONSISTENT);
    }

    /// Avoids `server` for `length`, unless it is already avoided for longer.
    fn avoid(&mut self, server: &str, length: Duration) {
        let until = Instant::now() + length;
        let known = self.0.entry(server.to_owned()).or_insert(until);
        *known = until.max(*known);
    }

    /// Returns whether `server` is avoided now.
    pub(super) fn contains(&self, server: &str) -> bool {
        self.0.get(server).is_some_and(|until| Instant::now() < *until)
    }
}

/// Probes all servers concurrently. Returns those that accept within `limit`, fastest first and avoided ones last.
/// Skips names that do not resolve.
pub(super) async fn accepting(servers: &[String], avoided: &Avoided, limit: Duration) -> Vec<String> {
    // Among equally near servers the order of the probes decides. Shuffle it, or a whole fleet would choose one server.
    let random = RandomState::new();
    let mut servers = servers.to_vec();
    servers.sort_by_key(|server| random.hash_one(server));

    let mut probes = JoinSet::new();
    for server in servers {
        probes.spawn(async move {
            match timeout(limit, TcpStream::connect(server.as_str())).await {
                Ok(Ok(_)) => Some(server),
                Ok(Err(_)) | Err(_) => None,
            }
        });
    }

    collect_fastest(probes, avoided, limit).await
}

/// Collects accepting servers until one is worth trying. The fastest alone is not enough: if it hangs or has no quorum,
/// it would be retried forever.
async fn collect_fastest(mut probes: JoinSet<Option<String>>, avoided: &Avoided, limit: Duration) -> Vec<String> {
    let total = probes.len();
    let mut accepted: Vec<String> = Vec::new();
    let mut wait = limit;

    while let Ok(Some(probe)) = timeout(wait, probes.join_next()).await {
        let Ok(Some(server)) = probe else {
            continue;
        };
        accepted.push(server);

        // Every majority contains a quorum member, so there is no need to wait for a dead host.
        let has_majority = accepted.len() * 2 > total;
        let is_enough = has_majority || accepted.iter().any(|server| !avoided.contains(server));
        wait = if is_enough {
            GRACE_PERIOD
        } else {
            limit / AVOIDED_WAIT_DIVISOR
        };
    }

    accepted.sort_by_key(|server| avoided.contains(server));
    accepted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepting_servers_are_listed_with_avoided_ones_last() {
        let listen = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (one, other, gone) = (listen().await, listen().await, listen().await);
        let name = |it: &tokio::net::TcpListener| it.local_addr().unwrap().to_string();
        let servers = [
            name(&gone),
            name(&one),
            name(&other),
            "no.such.name.invalid:2181".to_owned(),
        ];
        drop(gone);
        let mut avoided = Avoided::default();
        for (penalized, mark) in [
            (&one, Avoided::mark_unresponsive as fn(&mut Avoided, &str)),
            (&other, Avoided::mark_inconsistent),
        ] {
            avoided = Avoided::default();
            mark(&mut avoided, &name(penalized));
            let found = accepting(&servers, &avoided, Duration::from_secs(5)).await;
            assert_eq!(found.last(), Some(&name(penalized)), "{found:?}");
            assert_eq!(found.len(), 2);
        }
        assert!(
            accepting(&servers[..1], &avoided, Duration::from_secs(5))
                .await
                .is_empty()
        );
    }

    #[tokio::test]
    async fn nearest_server_ends_the_search_only_if_not_avoided() {
        let mut avoided = Avoided::default();
        avoided.mark_inconsistent("near");
        // A shorter penalty must not replace a longer one.
        avoided.mark_closed("near");
        assert!(avoided.0["near"] > Instant::now() + AVOID_UNRESPONSIVE);
        let mut probes = JoinSet::new();
        probes.spawn(async { Some("near".to_owned()) });
        probes.spawn(async {
            tokio::time::sleep(GRACE_PERIOD * 10).await;
            Some("far".to_owned())
        });
        assert_eq!(
            collect_fastest(probes, &avoided, Duration::from_mins(10)).await,
            ["far", "near"]
        );
    }
}
