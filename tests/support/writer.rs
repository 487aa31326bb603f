//! A client that writes continuously, like an application with a failover-aware driver.
//!
//! It watches `topology` and keeps a connection to every member, because connecting takes 25 ms. Each worker inserts
//! rows sequentially on the current primary. When the primary changes, the worker abandons a blocked write, but a late
//! reply is still recorded.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, oneshot, watch};
use tokio::task::JoinSet;

use super::checks::wait_for;
use super::cluster::Cluster;
use super::network::MYSQL_PORT;
use super::writer_connection::{Answer, Endpoint, Pool, WriteRequest, WriterConnection};
use super::written::{Write, Written};

/// Where the writer finds the primary.
#[derive(Clone, Debug)]
pub enum Follow {
    /// `topology` in ZooKeeper.
    Topology,
    /// Always this host: for a cluster without agents.
    Fixed(String),
    /// Nowhere: each host gets its own workers and the whole rate, and read-only servers refuse the writes.
    All,
}

/// Options for a writer.
#[derive(Clone, Debug)]
pub struct WriterOptions {
    /// The number of concurrent workers, each with its own connections.
    pub workers: u32,
    /// Total writes per second. `None` is unlimited.
    pub rate: Option<u32>,
    /// Where the primary is found.
    pub follow: Follow,
    /// After this time, a write's outcome is unknown and its connection is closed.
    pub timeout: Duration,
    /// Whether a worker uses only one connection to a server, and sends it nothing after a write has failed.
    pub stops_at_error: bool,
    /// The lowest row id to use.
    pub first_id: u64,
}

impl Default for WriterOptions {
    fn default() -> Self {
        let timeout = Duration::from_secs(20);
        Self {
            workers: 1,
            rate: Some(200),
            follow: Follow::Topology,
            timeout,
            stops_at_error: false,
            first_id: 1,
        }
    }
}

/// All writes by their ids.
pub(super) type Log = Arc<Mutex<BTreeMap<u64, Write>>>;

/// Locks the log; a panic elsewhere must not hide what was written.
pub(super) fn entries(log: &Log) -> MutexGuard<'_, BTreeMap<u64, Write>> {
    log.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Shared by all writers in the process, so that their row ids do not collide.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// A running writer.
pub struct Writer {
    log: Log,
    started: Instant,
    /// Each write in flight holds a read lock. Taking the write lock pauses the writer.
    gate: Arc<RwLock<()>>,
    stop: watch::Sender<bool>,
    workers: JoinSet<()>,
}

/// Keeps the writer paused, with no write in flight, until dropped.
pub struct Paused(#[allow(dead_code, reason = "held, not read")] OwnedRwLockWriteGuard<()>);

impl Writer {
    /// Starts writing to a cluster.
    pub fn start(cluster: &Cluster, options: WriterOptions) -> Self {
        let topologies = match &options.follow {
            Follow::Topology => vec![cluster.tree.follow_topology()],
            Follow::Fixed(host) => vec![fixed_topology(host)],
            Follow::All => cluster.hosts.iter().map(|host| fixed_topology(&host.name)).collect(),
        };
        Self::spawn(&endpoints(cluster), &topologies, &options)
    }

    /// Sends `rate` writes a second to every host, however many are still waiting. Each takes an idle connection, or
    /// opens another, as the requests of a web application do.
    pub fn arriving(cluster: &Cluster, rate: u32) -> Self {
        let mut writer = Self::spawn(&[], &[], &WriterOptions::default());
        for endpoint in endpoints(cluster) {
            let mut pool = Pool::new(endpoint, &writer.log);
            let gate = Arc::clone(&writer.gate);
            let stopped = writer.stop.subscribe();

            writer.workers.spawn(async move {
                let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
                while !*stopped.borrow() {
                    ticks.tick().await;
                    let permit = Arc::clone(&gate).read_owned().await;
                    pool.send(WriteRequest {
                        id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
                        reply: oneshot::channel().0,
                        permit,
                    });
                }
            });
        }
        writer
    }

    /// Starts writing to one server or proxy, without TLS. Ignores `options.follow`.
    pub fn at(address: SocketAddrV4, options: WriterOptions) -> Self {
        let endpoint = Endpoint {
            name: address.to_string(),
            address,
            secure: false,
        };
        let topology = fixed_topology(&endpoint.name);
        Self::spawn(&[endpoint], &[topology], &options)
    }

    /// Starts `options.workers` workers for each of the `topologies`.
    fn spawn(endpoints: &[Endpoint], topologies: &[watch::Receiver<Option<Value>>], options: &WriterOptions) -> Self {
        NEXT_ID.fetch_max(options.first_id, Ordering::Relaxed);
        let log = Log::default();
        let gate = Arc::new(RwLock::new(()));
        let (stop, stopped) = watch::channel(false);
        let period = options.rate.map(|rate| Duration::from_secs(1) * options.workers / rate);

        let mut workers = JoinSet::new();
        for topology in topologies {
            for _ in 0..options.workers {
                let worker = Worker {
                    connections: open_connections(endpoints, topology, &log, options),
                    gate: Arc::clone(&gate),
                    topology: topology.clone(),
                    stopped: stopped.clone(),
                    period,
                };
                workers.spawn(worker.work());
            }
        }

        Self {
            log,
            started: Instant::now(),
            gate,
            stop,
            workers,
        }
    }

    /// Waits for all writes in flight, including abandoned ones, and pauses the writer. Call it before killing a server
    /// to keep those writes from becoming errant transactions.
    pub async fn pause_between_writes(&self) -> Paused {
        Paused(Arc::clone(&self.gate).write_owned().await)
    }

    /// Returns the writes so far.
    pub fn so_far(&self) -> Written {
        Written {
            writes: entries(&self.log).clone(),
            started: self.started,
            ended: Instant::now(),
        }
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn wait_for_acknowledged(&self, count: usize) {
        let before = self.acknowledged_count();

        let what = format!("{count} more writes are acknowledged");
        wait_for(&what, Duration::from_secs(120), async || {
            let more = self.acknowledged_count() - before;
            if more < count {
                return Err(format!("only {more}"));
            }
            Ok(())
        })
        .await;
    }

    fn acknowledged_count(&self) -> usize {
        entries(&self.log)
            .values()
            .filter(|write| write.is_acknowledged())
            .count()
    }

    /// Stops each worker after its current write, and returns all writes.
    pub async fn stop(mut self) -> Written {
        let ended = Instant::now();
        self.stop.send_replace(true);
        while let Some(worker) = self.workers.join_next().await {
            worker.expect("a worker does not panic");
        }
        Written { ended, ..self.so_far() }
    }
}

fn endpoints(cluster: &Cluster) -> Vec<Endpoint> {
    let endpoints = cluster.hosts.iter().map(|host| Endpoint {
        name: host.name.clone(),
        address: SocketAddrV4::new(host.address, MYSQL_PORT),
        secure: host.secure,
    });
    endpoints.collect()
}

/// Returns a topology whose primary never changes.
fn fixed_topology(host: &str) -> watch::Receiver<Option<Value>> {
    watch::channel(Some(serde_json::json!({ "primary": host }))).1
}

/// Opens one worker's connections, by host name. With [`Follow::All`], the worker connects only to the host that its
/// `topology` names. Otherwise it connects to every endpoint.
fn open_connections(
    endpoints: &[Endpoint],
    topology: &watch::Receiver<Option<Value>>,
    log: &Log,
    options: &WriterOptions,
) -> BTreeMap<String, WriterConnection> {
    let serves_one_host = matches!(options.follow, Follow::All);
    let primary = primary_of(&topology.borrow());

    let mut connections = BTreeMap::new();
    for endpoint in endpoints {
        if serves_one_host && primary.as_ref() != Some(&endpoint.name) {
            continue;
        }
        connections.insert(endpoint.name.clone(), WriterConnection::open(endpoint, log, options));
    }
    connections
}

/// Returns the primary's name, or `None` if there is no topology or no primary.
fn primary_of(topology: &Option<Value>) -> Option<String> {
    let topology = topology.as_ref()?;
    topology["primary"].as_str().map(String::from)
}

struct Worker {
    connections: BTreeMap<String, WriterConnection>,
    gate: Arc<RwLock<()>>,
    topology: watch::Receiver<Option<Value>>,
    stopped: watch::Receiver<bool>,
    /// The interval between writes, or `None` if the rate is unlimited.
    period: Option<Duration>,
}

impl Worker {
    /// Writes at the configured rate until the writer is stopped.
    async fn work(mut self) {
        let mut ticks = tokio::time::interval(self.period.unwrap_or(Duration::from_nanos(1)));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while !*self.stopped.borrow() {
            if self.period.is_some() {
                ticks.tick().await;
            }
            let permit = Arc::clone(&self.gate).read_owned().await;
            let may_continue = self.write(permit).await;
            if !may_continue {
                self.wait_for_change().await;
            }
        }
    }

    /// Sends one write to the current primary. Returns true if it succeeded or was abandoned for a new primary.
    async fn write(&mut self, permit: OwnedRwLockReadGuard<()>) -> bool {
        let Some(primary) = primary_of(&self.topology.borrow_and_update()) else {
            return false;
        };
        let Some(connection) = self.connections.get(&primary) else {
            return false;
        };

        let (reply, mut answer) = oneshot::channel();
        let request = WriteRequest {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            reply,
            permit,
        };
        if !connection.send(request) {
            // The connection is still blocked by a write that this worker abandoned.
            return false;
        }

        loop {
            tokio::select! {
                answer = &mut answer => return answer == Ok(Answer::Acknowledged),
                Ok(()) = self.topology.changed() => {
                    // Keep waiting while there is no primary. Abandon the write only for a new one.
                    let current_primary = primary_of(&self.topology.borrow());
                    if current_primary.is_some_and(|current| current != primary) {
                        return true;
                    }
                }
            }
        }
    }

    /// Waits for a topology change, but only briefly: a server may become writable before that is published.
    async fn wait_for_change(&mut self) {
        tokio::select! {
            Ok(()) = self.topology.changed() => self.topology.mark_changed(),
            Ok(()) = self.stopped.changed() => {}
            () = tokio::time::sleep(Duration::from_millis(5)) => {}
        }
    }
}
