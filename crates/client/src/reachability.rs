//! Finds out which servers answer this client. A lost site cannot say so in its `topology`, and a silent ZooKeeper
//! proves nothing about MySQL.
//!
//! A probe waits for MySQL's greeting, and does not log in. MySQL blocks a host after `max_connect_errors` such
//! connections in a row. A server is therefore probed only after a sign of trouble, and only until it answers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::listener::locked;

/// How long a server may take to answer before it counts as silent. It allows for one lost SYN packet.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// How long a probe keeps its connection to a hung server. Abandoned connections count as errors when that resumes.
const GREETING_TIMEOUT: Duration = Duration::from_secs(300);
/// The delay between two connections to one server.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often [`Reachability::probe_all`] probes a server that this client does not use, unless the reads depend on
/// that server. The default of `max_connect_errors` is 100.
const MAX_PROBES: u32 = 10;

/// Which of the tracked servers are silent. A server counts as answering until a probe has failed.
pub(super) struct Reachability {
    /// What a server expects before it sends its greeting.
    proxy_header: Vec<u8>,
    /// By address.
    servers: Mutex<BTreeMap<String, Server>>,
    changed: Arc<Notify>,
}

#[derive(Default)]
struct Server {
    is_silent: Arc<AtomicBool>,
    probe: Option<ProbeTask>,
    /// The number of probes since the application last connected.
    probes: u32,
}

impl Server {
    fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Relaxed)
    }

    fn is_being_probed(&self) -> bool {
        self.probe.as_ref().is_some_and(|task| !task.0.is_finished())
    }

    fn has_probes_left(&self) -> bool {
        self.probes < MAX_PROBES
    }
}

/// Stops its probe when dropped.
struct ProbeTask(JoinHandle<()>);

impl Drop for ProbeTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Reachability {
    pub(super) fn new(proxy_header: Vec<u8>) -> Self {
        Self {
            proxy_header,
            servers: Mutex::default(),
            changed: Arc::default(),
        }
    }

    /// Tracks the servers at `addresses`, and forgets all others.
    pub(super) fn track(&self, addresses: &BTreeSet<&str>) {
        let mut servers = locked(&self.servers);
        servers.retain(|address, _| addresses.contains(address.as_str()));
        for &address in addresses {
            servers.entry(address.to_owned()).or_default();
        }
    }

    pub(super) fn count_silent(&self) -> usize {
        locked(&self.servers)
            .values()
            .filter(|server| server.is_silent())
            .count()
    }

    /// Waits until a server has become silent, or answers again.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Records that the application has connected to `address`.
    pub(super) fn record_success(&self, address: &str) {
        let mut servers = locked(&self.servers);
        let Some(server) = servers.get_mut(address) else { return };

        let before = std::mem::take(server);
        if before.is_silent() {
            self.changed.notify_one();
        }
    }

    /// Probes the server at `address`, which has not answered the application.
    pub(super) fn record_failure(&self, address: &str) {
        let mut servers = locked(&self.servers);
        let Some(server) = servers.get_mut(address) else { return };

        if !server.is_being_probed() {
            self.start_probe(address, server);
        }
    }

    /// Probes every server that has no probe under way. Servers that have had [`MAX_PROBES`] are probed only if some
    /// server is silent, and they alone still count as answering.
    pub(super) fn probe_all(&self) {
        let mut servers = locked(&self.servers);
        let is_any_silent = servers.values().any(Server::is_silent);
        let mut answering = servers.values().filter(|server| !server.is_silent());
        let ignores_limit = is_any_silent && !answering.any(Server::has_probes_left);

        for (address, server) in servers.iter_mut() {
            if !server.is_being_probed() && (server.has_probes_left() || ignores_limit) {
                self.start_probe(address, server);
            }
        }
    }

    /// Connects to the silent servers anew. A probe may be waiting on a connection to a host that has rebooted since.
    pub(super) fn retry_silent(&self) {
        for (address, server) in locked(&self.servers).iter_mut() {
            if server.is_silent() {
                self.start_probe(address, server);
            }
        }
    }

    fn start_probe(&self, address: &str, server: &mut Server) {
        let probe = Probe {
            address: address.to_owned(),
            proxy_header: self.proxy_header.clone(),
            is_silent: Arc::clone(&server.is_silent),
            changed: Arc::clone(&self.changed),
        };
        server.probes = server.probes.saturating_add(1);
        server.probe = Some(ProbeTask(tokio::spawn(probe.run())));
    }
}

struct Probe {
    address: String,
    proxy_header: Vec<u8>,
    is_silent: Arc<AtomicBool>,
    changed: Arc<Notify>,
}

impl Probe {
    /// Connects until the server answers.
    async fn run(self) {
        loop {
            let has_answered = self.attempt().await.is_ok();
            self.set_silent(!has_answered);

            // Also wait after an answer. No other probe of this server starts meanwhile.
            sleep(PROBE_INTERVAL).await;
            if has_answered {
                return;
            }
        }
    }

    /// Connects once, and marks the server as silent while its answer is overdue.
    async fn attempt(&self) -> io::Result<()> {
        let mut greeting = pin!(self.await_greeting());
        if let Ok(result) = timeout(SILENT_AFTER, &mut greeting).await {
            return result;
        }

        self.set_silent(true);
        greeting.await
    }

    async fn await_greeting(&self) -> io::Result<()> {
        let mut stream = timeout(SILENT_AFTER, TcpStream::connect(self.address.as_str())).await??;
        stream.write_all(&self.proxy_header).await?;
        timeout(GREETING_TIMEOUT, stream.read_u8()).await??;
        Ok(())
    }

    fn set_silent(&self, is_silent: bool) {
        if self.is_silent.swap(is_silent, Ordering::Relaxed) != is_silent {
            self.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_hung_server_is_silent_until_it_greets_and_gets_one_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let reachability = Reachability::new(vec![7]);
        reachability.track(&BTreeSet::from([address.as_str()]));

        reachability.record_failure(&address);
        assert_eq!(reachability.count_silent(), 0, "one failure proves nothing");
        reachability.changed().await;
        assert_eq!(reachability.count_silent(), 1);

        reachability.probe_all();
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7);
        stream.write_all(b"greeting").await.unwrap();
        reachability.changed().await;
        assert_eq!(reachability.count_silent(), 0);
        assert!(timeout(PROBE_INTERVAL * 2, listener.accept()).await.is_err());
    }

    #[tokio::test]
    async fn the_limit_on_probes_holds_until_the_reads_depend_on_the_server() {
        const UNUSED: &str = "127.0.0.1:1";

        for (others_silent, expected) in [(vec![], false), (vec![true, false], false), (vec![true, true], true)] {
            let reachability = Reachability::new(Vec::new());
            locked(&reachability.servers).entry(UNUSED.into()).or_default().probes = MAX_PROBES;
            for (index, &is_silent) in others_silent.iter().enumerate() {
                let other = Server::default();
                other.is_silent.store(is_silent, Ordering::Relaxed);
                locked(&reachability.servers).insert(format!("127.0.0.1:{}", index + 2), other);
            }

            reachability.probe_all();
            let is_probed = locked(&reachability.servers)[UNUSED].is_being_probed();
            assert_eq!(is_probed, expected, "{others_silent:?}");
        }
    }
}
