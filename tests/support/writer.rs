//! A client that writes continuously, like an application with a failover-aware driver.
//!
//! It watches `topology` and keeps a connection to every member, because connecting takes 25 ms. Each worker inserts
//! rows sequentially on the current primary. When the primary changes, the worker abandons a blocked write, but a late
//! reply is still recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, oneshot, watch};
use tokio::task::JoinSet;

use super::cluster::Cluster;
use super::network::MYSQL_PORT;
use super::writer_connection::{Answer, Endpoint, Order, Pool, WriterConnection};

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

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The server returned OK.
    Acknowledged(Instant),
    /// The server was read-only or offline. The write was not committed.
    Failed,
    /// No reply, or an ambiguous error. The write may have been committed.
    Unknown,
}

/// One write.
#[derive(Clone, Debug)]
pub struct Write {
    /// The host it was sent to.
    pub host: String,
    /// When it was sent.
    pub sent: Instant,
    /// `Unknown` until a reply arrives.
    pub outcome: Outcome,
    /// Why it was not acknowledged. `None` while it is in flight.
    pub error: Option<String>,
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
            Follow::Fixed(host) => vec![fixed(host)],
            Follow::All => cluster.hosts.iter().map(|host| fixed(&host.name)).collect(),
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
                    let open = Arc::clone(&gate).read_owned().await;
                    pool.send(Order {
                        id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
                        reply: oneshot::channel().0,
                        open,
                    });
                }
            });
        }
        writer
    }

    /// Starts writing to one server or proxy, without TLS. Ignores `options.follow`.
    pub fn at(address: SocketAddrV4, options: WriterOptions) -> Self {
        let name = address.to_string();
        Self::spawn(
            &[Endpoint {
                name: name.clone(),
                address,
                secure: false,
            }],
            &[fixed(&name)],
            &options,
        )
    }

    fn spawn(endpoints: &[Endpoint], topologies: &[watch::Receiver<Option<Value>>], options: &WriterOptions) -> Self {
        NEXT_ID.fetch_max(options.first_id, Ordering::Relaxed);
        let log = Log::default();
        let gate = Arc::new(RwLock::new(()));
        let (stop, stopped) = watch::channel(false);
        let mut workers = JoinSet::new();
        for topology in topologies
            .iter()
            .flat_map(|topology| (0..options.workers).map(move |_| topology))
        {
            let lines = endpoints
                .iter()
                .filter(|endpoint| !matches!(options.follow, Follow::All) || is_primary(topology, &endpoint.name))
                .map(|endpoint| (endpoint.name.clone(), WriterConnection::open(endpoint, &log, options)));
            let worker = Worker {
                lines: lines.collect(),
                gate: Arc::clone(&gate),
                topology: topology.clone(),
                stopped: stopped.clone(),
                period: options.rate.map(|rate| Duration::from_secs(1) * options.workers / rate),
            };
            workers.spawn(worker.work());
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
        let count_now = || {
            entries(&self.log)
                .values()
                .filter(|write| matches!(write.outcome, Outcome::Acknowledged(_)))
                .count()
        };
        let before = count_now();
        super::checks::wait_for(
            &format!("{count} more writes are acknowledged"),
            Duration::from_secs(120),
            async || {
                let more = count_now() - before;
                if more >= count {
                    Ok(())
                } else {
                    Err(format!("only {more}"))
                }
            },
        )
        .await;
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
fn fixed(host: &str) -> watch::Receiver<Option<Value>> {
    watch::channel(Some(serde_json::json!({ "primary": host }))).1
}

fn is_primary(topology: &watch::Receiver<Option<Value>>, host: &str) -> bool {
    topology
        .borrow()
        .as_ref()
        .is_some_and(|topology| topology["primary"] == host)
}

struct Worker {
    lines: BTreeMap<String, WriterConnection>,
    gate: Arc<RwLock<()>>,
    topology: watch::Receiver<Option<Value>>,
    stopped: watch::Receiver<bool>,
    /// The interval between writes.
    period: Option<Duration>,
}

impl Worker {
    async fn work(mut self) {
        let mut ticks = tokio::time::interval(self.period.unwrap_or(Duration::from_nanos(1)));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !*self.stopped.borrow() {
            if self.period.is_some() {
                ticks.tick().await;
            }
            let open = Arc::clone(&self.gate).read_owned().await;
            if !self.write(open).await {
                self.wait_for_change().await;
            }
        }
    }

    /// Sends one write to the current primary. Returns true if it succeeded or was abandoned for a new primary.
    async fn write(&mut self, open: OwnedRwLockReadGuard<()>) -> bool {
        let primary = self
            .topology
            .borrow_and_update()
            .as_ref()
            .and_then(|t| t["primary"].as_str().map(String::from));
        let Some(line) = primary.as_ref().and_then(|primary| self.lines.get(primary)) else {
            return false;
        };
        let (reply, mut answer) = oneshot::channel();
        if !line.send(Order {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            reply,
            open,
        }) {
            return false; // Left behind with a hanging write; nothing changed since.
        }
        loop {
            tokio::select! {
                answer = &mut answer => return answer == Ok(Answer::Acknowledged),
                Ok(()) = self.topology.changed() => {
                    // Keep waiting while there is no primary. Abandon the write only for a new one.
                    let now = self.topology.borrow().as_ref().and_then(|t| t["primary"].as_str().map(String::from));
                    if now.is_some() && now != primary {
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

/// All that a writer has written.
#[derive(Clone, Debug)]
pub struct Written {
    /// Every write by its id.
    pub writes: BTreeMap<u64, Write>,
    started: Instant,
    ended: Instant,
}

/// An interval in which no write was acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// The last acknowledgement before it.
    pub from: Instant,
    /// The first one after it.
    pub to: Instant,
}

impl Gap {
    /// Its length.
    pub fn length(self) -> Duration {
        self.to - self.from
    }
}

impl Written {
    /// Returns the ids of all acknowledged writes.
    pub fn acknowledged_ids(&self) -> BTreeSet<u64> {
        let acknowledged = self
            .writes
            .iter()
            .filter(|(_, write)| matches!(write.outcome, Outcome::Acknowledged(_)));
        acknowledged.map(|(id, _)| *id).collect()
    }

    /// How many writes this host's server has acknowledged.
    pub fn acknowledged_by(&self, host: &str) -> usize {
        let host_writes = self.writes.values().filter(|write| write.host == host);
        host_writes
            .filter(|write| matches!(write.outcome, Outcome::Acknowledged(_)))
            .count()
    }

    /// How many were acknowledged later than `limit`.
    pub fn acknowledged_after(&self, limit: Instant) -> usize {
        let late = |write: &&Write| matches!(write.outcome, Outcome::Acknowledged(at) if at > limit);
        self.writes.values().filter(late).count()
    }

    /// Returns the error of the first write that had one.
    pub fn first_error(&self) -> Option<&str> {
        self.writes.values().find_map(|write| write.error.as_deref())
    }

    /// Returns the numbers of acknowledged, failed and unknown writes.
    pub fn counts(&self) -> (usize, usize, usize) {
        let mut counts = (0, 0, 0);
        for write in self.writes.values() {
            match write.outcome {
                Outcome::Acknowledged(_) => counts.0 += 1,
                Outcome::Failed => counts.1 += 1,
                Outcome::Unknown => counts.2 += 1,
            }
        }
        counts
    }

    /// Returns the longest gap between the first acknowledgement after `since` and the writer's stop.
    pub fn longest_gap_since(&self, since: Instant) -> Gap {
        let longest = self.gaps_since(since).into_iter().max_by_key(|gap| gap.length());
        longest.unwrap_or(Gap {
            from: since.min(self.ended),
            to: self.ended,
        })
    }

    /// Returns the gaps between the first acknowledgement after `since` and the writer's stop, in order.
    pub fn gaps_since(&self, since: Instant) -> Vec<Gap> {
        let acknowledged = self.writes.values().filter_map(|write| match write.outcome {
            Outcome::Acknowledged(at) => Some(at),
            _ => None,
        });
        let mut times: Vec<Instant> = acknowledged.filter(|at| *at >= since && *at < self.ended).collect();
        // Include the end, or a writer that never recovered would show no gap.
        times.push(self.ended);
        times.sort();
        times
            .windows(2)
            .map(|pair| Gap {
                from: pair[0],
                to: pair[1],
            })
            .collect()
    }

    /// Returns the gap that ended with the first acknowledgement from `host` after `since`.
    pub fn gap_before(&self, host: &str, since: Instant) -> Option<Gap> {
        let acknowledged = self.writes.values().filter_map(|write| match write.outcome {
            Outcome::Acknowledged(at) if at >= since => Some((at, write.host.as_str())),
            _ => None,
        });
        let (to, _) = acknowledged.clone().filter(|(_, by)| *by == host).min()?;
        let (from, _) = acknowledged.filter(|(at, _)| *at < to).max()?;
        Some(Gap { from, to })
    }

    /// Returns the longest gap after the first acknowledgement.
    pub fn longest_gap(&self) -> Gap {
        self.longest_gap_since(self.started)
    }

    /// The first few of these writes, for a report.
    pub(super) fn describe(&self, ids: &BTreeSet<u64>) -> Vec<String> {
        let args = ids.iter().filter_map(|id| {
            let write = self.writes.get(id)?;
            let sent = write.sent.saturating_duration_since(self.started);
            Some(format!("id {id} sent to {} at {:.3} s", write.host, sent.as_secs_f64()))
        });
        args.take(10).collect()
    }
}
