//! Injects and reverts faults.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use support::{Cluster, Direction, Host, Kind, Span, wait_until_settled};

use super::plan::{Fault, FaultKind, Place};
use super::shutdown::Shutdown;
use super::{disk, password};

/// How long a suspended host may stay writable after it resumes (`docs/internals/protocol.md#guarantees`).
const THAWED: Duration = Duration::from_secs(1);
/// How long before the end of a pause the epoch is checked.
const BEFORE_END: Duration = Duration::from_millis(300);
/// The restart delay of a service.
const RESTART: Duration = Duration::from_millis(500);
/// The timeout for mysqld to answer after a clean shutdown.
const STARTUP: Duration = Duration::from_secs(90);

/// State shared by concurrent faults.
#[derive(Default)]
pub(crate) struct FaultState {
    /// Processes that must not be restarted.
    down: Wanted,
    /// Suspended processes. Each resumes only when the last fault that suspended it ends.
    frozen: Wanted,
    /// Active partitions. Healing a host removes all of its partitions, so the remaining ones are reapplied.
    cuts: Mutex<Vec<Cut>>,
    /// Periods in which a host is exempt from the single-writer check.
    forgiven: Mutex<Vec<(String, Span, Why)>>,
    /// Periods in which an agent or guard was down or suspended.
    gone: Mutex<Vec<(String, Kind, Span)>>,
    /// Exit codes of the switchovers.
    pub(crate) switches: Mutex<Vec<i32>>,
    /// For each pause that took effect, the first epoch that began during it.
    pub(crate) pauses: Mutex<Vec<Option<u64>>>,
    /// Whether the agents' password still has to be restored.
    pub(crate) rotated: AtomicBool,
    /// The host that has lost its disk and has not been cloned yet.
    lost_disk: Mutex<Option<String>>,
}

/// A partition: host, kind and peer.
type Cut = (String, FaultKind, String);

/// Why a second writable server violates no guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// A resumed host has one second to fence itself.
    Thawed,
    /// The host's agent and guard were both down.
    Unwatched,
    /// A fast takeover has replaced the host, whose lease may still run.
    Deposed,
}

fn open<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of active faults for each process.
type Wanted = Mutex<BTreeMap<(String, usize), u32>>;

fn count_up(wanted: &Wanted, host: &Host, kind: Kind) {
    *open(wanted).entry((host.name.clone(), kind as usize)).or_default() += 1;
}

/// Returns the remaining count.
fn count_down(wanted: &Wanted, host: &Host, kind: Kind) -> u32 {
    let mut all = open(wanted);
    let count = all.entry((host.name.clone(), kind as usize)).or_default();
    *count = count.saturating_sub(1);
    *count
}

impl FaultState {
    fn hold(&self, host: &Host, kind: Kind) {
        count_up(&self.down, host, kind);
    }

    fn release(&self, host: &Host, kind: Kind) {
        count_down(&self.down, host, kind);
    }

    fn is_held(&self, host: &Host, kind: Kind) -> bool {
        open(&self.down)
            .get(&(host.name.clone(), kind as usize))
            .is_some_and(|count| *count > 0)
    }

    fn freeze(&self, host: &Host, kind: Kind) {
        self.hold(host, kind);
        count_up(&self.frozen, host, kind);
        host.signal_if_running(kind, Signal::STOP);
    }

    fn thaw(&self, host: &Host, kind: Kind) {
        self.release(host, kind);
        if count_down(&self.frozen, host, kind) == 0 {
            host.signal_if_running(kind, Signal::CONT);
        }
    }

    pub(crate) fn exempt_from_writer_check(&self, host: &Host, from: Instant, to: Instant, why: Why) {
        open(&self.forgiven).push((host.name.clone(), Span { from, to }, why));
    }

    pub(crate) fn lost_disk(&self) -> Option<String> {
        open(&self.lost_disk).clone()
    }

    pub(crate) fn forget_lost_disk(&self) {
        *open(&self.lost_disk) = None;
    }

    /// Runs `work` with the host's agent and guard down.
    pub(crate) async fn unwatched<T>(&self, host: &Host, work: impl Future<Output = T>) -> T {
        for kind in [Kind::Guard, Kind::Agent] {
            self.hold(host, kind);
            host.kill(kind);
        }
        let done = work.await;
        self.release(host, Kind::Agent);
        self.release(host, Kind::Guard);
        done
    }

    /// Applies a configuration change by restarting the agent and reloading the guard.
    pub(crate) fn reconfigured(&self, host: &Host) {
        host.signal_if_running(Kind::Guard, Signal::HUP);
        host.signal_if_running(Kind::Agent, Signal::TERM);
        self.was_gone(host, Kind::Agent, Instant::now());
    }

    /// Records an agent or guard outage that lasts until one second after the expected restart.
    fn was_gone(&self, host: &Host, kind: Kind, from: Instant) {
        let to = Instant::now() + RESTART + THAWED;
        open(&self.gone).push((host.name.clone(), kind, Span { from, to }));
    }

    /// Takes this round's exemptions from the single-writer check.
    pub(crate) fn take_forgiven(&self) -> Vec<(String, Span, Why)> {
        let mut forgiven = std::mem::take(&mut *open(&self.forgiven));
        let gone = std::mem::take(&mut *open(&self.gone));
        let of = |kind| gone.iter().filter(move |(_, its, _)| *its == kind);
        for (host, _, agent) in of(Kind::Agent) {
            let guards = of(Kind::Guard).filter(|(its, _, _)| its == host);
            let both = guards.filter_map(|(_, _, guard)| agent.common(*guard));
            forgiven.extend(both.map(|span| (host.clone(), span, Why::Unwatched)));
        }
        forgiven
    }
}

/// Restarts exited processes as systemd would, unless a fault holds them down. Returns only if an agent or guard
/// panicked, because a restart would hide that.
pub(crate) async fn supervise(cluster: &Cluster, struck: &FaultState) -> String {
    let mut ended: BTreeMap<(String, usize), Instant> = BTreeMap::new();
    loop {
        for host in &cluster.hosts {
            for kind in Kind::ALL.into_iter().filter(|kind| host.was_started(*kind)) {
                let key = (host.name.clone(), kind as usize);
                if host.is_running(kind) || struck.is_held(host, kind) {
                    ended.remove(&key);
                } else if panicked(host, kind) {
                    return format!("{kind:?} on {} has panicked: {}", host.name, host.log_tail(kind, 10));
                } else if ended.entry(key).or_insert_with(Instant::now).elapsed() >= RESTART {
                    host.start_if_ended(kind);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns whether the process panicked. An agent exits with 1 only after fencing on a panic. Other panics give 101.
fn panicked(host: &Host, kind: Kind) -> bool {
    let code = host.exit_status(kind).and_then(|status| status.code());
    matches!((kind, code), (Kind::Agent | Kind::Guard, Some(1 | 101)))
}

/// Returns the host's zone. Five hosts are split 2 + 2 + 1. With fewer, each has its own zone.
pub(crate) fn room(host: &str, hosts: usize) -> &str {
    match host {
        own if hosts < 5 => own,
        "db1" | "db2" => "a",
        "db3" | "db4" => "b",
        _ => "c",
    }
}

/// A fault and its target host.
#[derive(Clone, Copy)]
pub(crate) struct Injection<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) struck: &'a FaultState,
    pub(crate) host: &'a Arc<Host>,
    pub(crate) fault: &'a Fault,
}

/// Resolves a fault's target to a host.
pub(crate) async fn host_of(cluster: &Cluster, place: Place) -> &Arc<Host> {
    match place {
        Place::Host(number) => cluster.host(&format!("db{number}")),
        Place::Primary => cluster.host(&last_primary(cluster).await),
        Place::Replica(index) => hosts_except(cluster, &last_primary(cluster).await)[usize::from(index)],
    }
}

/// Returns the name of the current or most recent primary.
async fn last_primary(cluster: &Cluster) -> String {
    let topology = cluster.tree.get("topology").await.ok().flatten().unwrap_or_default();
    let name = topology["primary"].as_str().or(topology["last_writer"].as_str());
    name.unwrap_or("db1").to_owned()
}

fn hosts_except<'a>(cluster: &'a Cluster, name: &str) -> Vec<&'a Arc<Host>> {
    cluster.hosts.iter().filter(|host| host.name != name).collect()
}

impl Injection<'_> {
    /// Injects the fault, waits for its duration and reverts it.
    pub(crate) async fn run(&self) {
        let length = self.fault.length;
        match self.fault.what {
            FaultKind::Kill(kind) => self.down(&[kind], Signal::KILL).await,
            FaultKind::Stop(kind) => self.down(&[kind], Signal::TERM).await,
            FaultKind::ShutDown(how) => {
                self.struck.hold(self.host, Kind::Mysqld);
                how.run(self.cluster, self.host).await;
                tokio::time::sleep(length).await;
                self.struck.release(self.host, Kind::Mysqld);
            }
            FaultKind::ShutDownCluster(how) => self.shut_down_cluster(how).await,
            FaultKind::KillReplicas => self.kill_replicas().await,
            FaultKind::LoseDisk => self.lose_disk().await,
            FaultKind::KillHost => self.power_cut().await,
            FaultKind::KillZone => {
                let hosts = &self.cluster.hosts;
                let room = |host: &Arc<Host>| room(&host.name, hosts.len()).to_owned();
                let mates = hosts.iter().filter(|host| room(host) == room(self.host));
                let strikes: Vec<Injection<'_>> = mates.map(|host| Injection { host, ..*self }).collect();
                join_all(strikes.iter().map(Injection::power_cut)).await;
            }
            FaultKind::Freeze(kind) => self.freeze(&[kind], None).await,
            FaultKind::FreezeWatchers => self.freeze(&[Kind::Guard, Kind::Agent], None).await,
            FaultKind::FreezeHost => {
                let cut = self.cut(FaultKind::CutHost);
                self.freeze(&Kind::ALL, Some(&cut)).await;
            }
            FaultKind::FreezeEnsemble => {
                self.cluster
                    .hosts
                    .iter()
                    .for_each(|host| self.struck.freeze(host, Kind::Zookeeper));
                tokio::time::sleep(length).await;
                self.cluster
                    .hosts
                    .iter()
                    .for_each(|host| self.struck.thaw(host, Kind::Zookeeper));
            }
            FaultKind::ReadLock => self.lock("FLUSH TABLES WITH READ LOCK").await,
            FaultKind::InstanceLock => self.lock("LOCK INSTANCE FOR BACKUP").await,
            FaultKind::KillConnections => self.kill_connections().await,
            FaultKind::TakeConnections => self.take_connections().await,
            FaultKind::StopApplier => self.stop_replica("SQL_THREAD").await,
            FaultKind::StopReceiver => self.stop_replica("IO_THREAD").await,
            FaultKind::RotatePassword => self.rotate_password().await,
            FaultKind::FillDisk => {
                self.cluster.fill_disk(&self.host.name);
                tokio::time::sleep(length).await;
                self.cluster.empty_disk(&self.host.name);
            }
            FaultKind::Promote => self.promote().await,
            FaultKind::Pause => self.pause().await,
            FaultKind::CutHost
            | FaultKind::CutZookeeper
            | FaultKind::CutZookeeperOneWay(_)
            | FaultKind::CutMysql
            | FaultKind::CutMysqlOneWay(_)
            | FaultKind::CutMysqlAll => {
                let cut = self.cut(self.fault.what);
                tokio::time::sleep(length).await;
                self.end(&cut);
            }
        }
    }

    /// The primary shuts down with waiting commits, and MySQL reports them as successful. Only the primary has them, so
    /// no replica may take over.
    async fn shut_down_cluster(&self, how: Shutdown) {
        let primary = self.host;
        let replicas = hosts_except(self.cluster, &primary.name);
        for host in &self.cluster.hosts {
            self.struck.hold(host, Kind::Mysqld);
        }

        join_all(replicas.iter().map(|replica| how.run(self.cluster, replica))).await;
        // Every client sends a commit in this time.
        tokio::time::sleep(Duration::from_secs(1)).await;
        how.run(self.cluster, primary).await;

        for replica in &replicas {
            self.struck.release(replica, Kind::Mysqld);
        }
        for replica in &replicas {
            let what = format!("mysqld on {} answers", replica.name);
            wait_until_settled(&what, STARTUP, async || replica.is_writable().await).await;
        }

        let until = Instant::now() + self.fault.length;
        while Instant::now() < until {
            for replica in &replicas {
                let is_writable = replica.is_writable().await == Ok(true);
                assert!(
                    !is_writable,
                    "{} was promoted before {} was back",
                    replica.name, primary.name
                );
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        self.struck.release(primary, Kind::Mysqld);
    }

    async fn kill_replicas(&self) {
        let replicas = hosts_except(self.cluster, &self.host.name);
        for replica in &replicas {
            self.struck.hold(replica, Kind::Mysqld);
            replica.signal_if_running(Kind::Mysqld, Signal::KILL);
        }

        tokio::time::sleep(self.fault.length).await;
        for replica in &replicas {
            self.struck.release(replica, Kind::Mysqld);
        }
    }

    async fn lose_disk(&self) {
        // The agent dies before mysqld, or it could notice the exit and release its lease.
        const KINDS: [Kind; 3] = [Kind::Guard, Kind::Agent, Kind::Mysqld];

        let earlier = open(&self.struck.lost_disk).replace(self.host.name.clone());
        assert_eq!(earlier, None, "only one disk may be lost at a time");

        for kind in KINDS {
            self.struck.hold(self.host, kind);
            self.host.kill(kind);
        }
        disk::replace(self.host);

        tokio::time::sleep(self.fault.length).await;
        for kind in KINDS {
            self.struck.release(self.host, kind);
        }
    }

    async fn power_cut(&self) {
        let cut = self.cut(FaultKind::CutHost);
        self.down(&Kind::ALL, Signal::KILL).await;
        self.end(&cut);
    }

    /// Stops processes for the fault's duration. `supervise` restarts them afterwards.
    async fn down(&self, kinds: &[Kind], signal: Signal) {
        let from = Instant::now();
        for kind in kinds {
            self.struck.hold(self.host, *kind);
            self.host.signal_if_running(*kind, signal);
        }
        tokio::time::sleep(self.fault.length).await;
        for kind in kinds {
            self.struck.release(self.host, *kind);
        }
        self.was_gone(kinds, from);
    }

    async fn freeze(&self, kinds: &[Kind], cut: Option<&Cut>) {
        let from = Instant::now();
        kinds.iter().for_each(|kind| self.struck.freeze(self.host, *kind));
        tokio::time::sleep(self.fault.length).await;
        let thawed = Instant::now();
        if let Some(cut) = cut {
            // Restore the network first, as `Cluster::thaw_host` does.
            self.end(cut);
        }
        kinds.iter().for_each(|kind| self.struck.thaw(self.host, *kind));
        if cut.is_some() {
            // Count the second from now. Restoring the network takes tenths of a second on a busy machine.
            self.struck
                .exempt_from_writer_check(self.host, thawed, Instant::now() + THAWED, Why::Thawed);
        }
        self.was_gone(kinds, from);
    }

    /// Records the outage. It gives no exemption if mysqld was down too.
    fn was_gone(&self, kinds: &[Kind], from: Instant) {
        if !kinds.contains(&Kind::Mysqld) {
            kinds
                .iter()
                .for_each(|kind| self.struck.was_gone(self.host, *kind, from));
        }
    }

    fn cut(&self, what: FaultKind) -> Cut {
        let cut = (self.host.name.clone(), what, self.peer());
        open(&self.struck.cuts).push(cut.clone());
        self.make(&cut);
        cut
    }

    fn make(&self, (name, what, peer): &Cut) {
        match what {
            FaultKind::CutHost => self.cluster.cut_host(name),
            FaultKind::CutZookeeper => self.cluster.cut_zookeeper(name),
            FaultKind::CutZookeeperOneWay(way) => self.cluster.cut_zookeeper_one_way(name, *way),
            FaultKind::CutMysqlOneWay(way) => self.cluster.cut_mysql(name, peer, &[*way]),
            FaultKind::CutMysql => self.cluster.cut_mysql(name, peer, &Direction::BOTH),
            _ => {
                for other in self.cluster.hosts.iter().filter(|other| other.name != *name) {
                    self.cluster.cut_mysql(name, &other.name, &Direction::BOTH);
                }
            }
        }
    }

    fn end(&self, cut: &Cut) {
        let mut cuts = open(&self.struck.cuts);
        if let Some(at) = cuts.iter().position(|other| other == cut) {
            cuts.remove(at);
        }
        self.cluster.heal(&cut.0);
        cuts.iter()
            .filter(|other| other.0 == cut.0)
            .for_each(|other| self.make(other));
    }

    /// The other end of a partial partition.
    fn peer(&self) -> String {
        let hosts = &self.cluster.hosts;
        let own = hosts
            .iter()
            .position(|host| host.name == self.host.name)
            .unwrap_or_default();
        hosts[(own + usize::from(self.fault.peer)) % hosts.len()].name.clone()
    }

    /// Holds a lock for the fault's duration, best effort.
    async fn lock(&self, statement: &str) {
        let Ok(mut conn) = self.host.connect(false).await else {
            return;
        };
        let lock = async {
            let _ = conn.query_drop(statement).await;
            // The lock lasts as long as its connection.
            std::future::pending::<()>().await;
        };
        let _ = tokio::time::timeout(self.fault.length, lock).await;
    }

    async fn kill_connections(&self) {
        let until = Instant::now() + self.fault.length;
        while Instant::now() < until {
            let theirs = "SELECT ID FROM performance_schema.processlist WHERE USER = 'agent'";
            let kill = async {
                let mut conn: Conn = self.host.connect(false).await.ok()?;
                for id in conn.query::<u64, _>(theirs).await.ok()? {
                    let _ = conn.query_drop(format!("KILL {id}")).await;
                }
                conn.disconnect().await.ok()
            };
            let _ = tokio::time::timeout(Duration::from_secs(1), kill).await;
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    }

    /// Opens and holds as many application connections as possible.
    async fn take_connections(&self) {
        let until = Instant::now() + self.fault.length;
        let mut taken = Vec::new();
        while Instant::now() < until {
            match self.host.connect(true).await {
                Ok(conn) => taken.push(conn),
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Has no effect on a primary.
    async fn stop_replica(&self, thread: &str) {
        let Ok(mut conn) = self.host.connect(false).await else {
            return;
        };
        let stop = conn.query_drop(format!("STOP REPLICA {thread}"));
        let _ = tokio::time::timeout(self.fault.length, stop).await;
    }

    /// Changes the password on the primary, and updates the configuration files when the fault ends.
    async fn rotate_password(&self) {
        self.struck.rotated.store(true, Ordering::Relaxed);
        let change = async {
            while password::change(self.cluster).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let length = self.fault.length;
        let _ = tokio::join!(tokio::time::timeout(length, change), tokio::time::sleep(length));
        // Unreachable hosts are updated after all faults have ended.
        let _ = password::hand_out(self.cluster, self.struck).await;
    }

    async fn promote(&self) {
        let end = self
            .cluster
            .subcommand(&self.host.name, &["promote", "--timeout", "5s"])
            .await;
        // Exit code 2 would be a bug, because the arguments and configuration are valid.
        assert_ne!(end.code, 2, "promote: {end:?}");
        if end.code != 0 {
            println!("promote did not complete: {end:?}");
        }
        open(&self.struck.switches).push(end.code);
    }

    /// Pauses the cluster and records whether an epoch began during the pause.
    async fn pause(&self) {
        let topology = self.cluster.tree.follow_topology();
        // The pause ends slightly later, because the primary's agent counts from when it sees the request.
        let until = Instant::now() + self.fault.length;
        let length = format!("{}ms", self.fault.length.as_millis());
        let acknowledged = async {
            let end = self
                .cluster
                .subcommand(&self.host.name, &["pause", "--for", &length])
                .await;
            assert_ne!(end.code, 2, "pause: {end:?}");
            // Take the epoch from the lease. Our copy of `topology` may predate the pause.
            let lease = self.cluster.tree.get("lease").await.ok().flatten()?;
            lease["epoch"]
                .as_u64()
                .filter(|_| end.code == 0 && lease["paused"].is_string())
        };
        let Ok(Some(epoch)) = tokio::time::timeout_at(until.into(), acknowledged).await else {
            return;
        };
        tokio::time::sleep_until((until - BEFORE_END).into()).await;
        let newest = topology
            .borrow()
            .as_ref()
            .and_then(|topology| topology["epoch"].as_u64());
        // After a late wakeup, the new epoch may legitimately have begun after the pause.
        let in_time = Instant::now() < until;
        open(&self.struck.pauses).push(newest.filter(|newest| in_time && *newest > epoch).map(|_| epoch + 1));
    }
}
