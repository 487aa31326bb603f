//! Carries a fault out, and takes it back.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use support::{Cluster, Host, Kind, Span, Way};

use super::password;
use super::plan::{Fault, Place, What};

/// How long a suspended host may stay writable after it resumes (`docs/protocol.md#guarantees`).
const THAWED: Duration = Duration::from_secs(1);
/// So long before the end of a pause it is looked at what has begun in it.
const BEFORE_END: Duration = Duration::from_millis(300);
/// Between the end of a service and its next start.
const RESTART: Duration = Duration::from_millis(500);

/// What the faults of a round share: what is held down, and what is forgiven.
#[derive(Default)]
pub(crate) struct Struck {
    /// Processes that nothing may start, and how many faults want it so.
    down: Wanted,
    /// Processes that stand still, and how many faults want it so: what stands still within a frozen host does not go on before the
    /// host does.
    frozen: Wanted,
    /// The cuts that are in force. One that ends takes all of its host's with it, so the rest is
    /// made anew.
    cuts: Mutex<Vec<Cut>>,
    /// Where and when a server may seem writable beside another, and why.
    forgiven: Mutex<Vec<(String, Span, Why)>>,
    /// Which agents and guards were gone or stood still, and when.
    gone: Mutex<Vec<(String, Kind, Span)>>,
    /// How the planned switches ended, by exit code.
    pub(crate) switches: Mutex<Vec<i32>>,
    /// The pauses that were in force, each with the first epoch that began before its end.
    pub(crate) pauses: Mutex<Vec<Option<u64>>>,
    /// Whether the agents' password was changed and is not yet as it was.
    pub(crate) rotated: AtomicBool,
}

/// A cut: host, what, and the other end.
type Cut = (String, What, String);

/// Why two writable servers are no broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// A host that stood still has a second to fence itself.
    Thawed,
    /// Its agent and its guard were gone at once: nobody on that host watches over its server.
    Unwatched,
}

fn open<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How many faults want something of a process.
type Wanted = Mutex<BTreeMap<(String, usize), u32>>;

fn count_up(wanted: &Wanted, host: &Host, kind: Kind) {
    *open(wanted).entry((host.name.clone(), kind as usize)).or_default() += 1;
}

/// How many are left.
fn count_down(wanted: &Wanted, host: &Host, kind: Kind) -> u32 {
    let mut all = open(wanted);
    let count = all.entry((host.name.clone(), kind as usize)).or_default();
    *count = count.saturating_sub(1);
    *count
}

impl Struck {
    fn hold(&self, host: &Host, kind: Kind) {
        count_up(&self.down, host, kind);
    }

    fn release(&self, host: &Host, kind: Kind) {
        count_down(&self.down, host, kind);
    }

    fn is_held(&self, host: &Host, kind: Kind) -> bool {
        open(&self.down).get(&(host.name.clone(), kind as usize)).is_some_and(|count| *count > 0)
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

    fn forgive(&self, host: &Host, from: Instant, to: Instant, why: Why) {
        open(&self.forgiven).push((host.name.clone(), Span { from, to }, why));
    }

    /// Does something while nobody on the host watches over its server.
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

    /// Agent and guard of a host go by what their file says now: the one by a restart, the other by a reload.
    pub(crate) fn reconfigured(&self, host: &Host) {
        host.signal_if_running(Kind::Guard, Signal::HUP);
        host.signal_if_running(Kind::Agent, Signal::TERM);
        self.was_gone(host, Kind::Agent, Instant::now());
    }

    /// An agent or a guard was gone, until a second after it may have been back.
    fn was_gone(&self, host: &Host, kind: Kind, from: Instant) {
        let to = Instant::now() + RESTART + THAWED;
        open(&self.gone).push((host.name.clone(), kind, Span { from, to }));
    }

    /// What is forgiven in this round.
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

/// systemd on every host: starts again what has ended and is not held down. Ends only when an agent or a guard has panicked, which its
/// restart would hide: which one.
pub(crate) async fn supervise(cluster: &Cluster, struck: &Struck) -> String {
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

/// Whether a panic has ended it: an agent that has fenced for that ends with 1, and with that for nothing else; all others with 101.
fn panicked(host: &Host, kind: Kind) -> bool {
    let code = host.exit_status(kind).and_then(|status| status.code());
    matches!((kind, code), (Kind::Agent | Kind::Guard, Some(1 | 101)))
}

/// The room of a host: 2 + 2 + 1 of five, each its own of three.
pub(crate) fn room(host: &str, hosts: usize) -> &str {
    match host {
        own if hosts < 5 => own,
        "db1" | "db2" => "a",
        "db3" | "db4" => "b",
        _ => "c",
    }
}

/// A fault at its place.
#[derive(Clone, Copy)]
pub(crate) struct Strike<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) struck: &'a Struck,
    pub(crate) host: &'a Arc<Host>,
    pub(crate) fault: &'a Fault,
}

/// The host that a fault strikes now.
pub(crate) async fn host_of(cluster: &Cluster, place: Place) -> &Arc<Host> {
    let name = match place {
        Place::Host(number) => format!("db{number}"),
        Place::Primary => {
            let topology = cluster.tree.get("topology").await.ok().flatten().unwrap_or_default();
            let name = topology["primary"].as_str().or(topology["last_writer"].as_str());
            name.unwrap_or("db1").to_owned()
        }
    };
    cluster.host(&name)
}

impl Strike<'_> {
    /// Does it, waits for its length, and takes it back.
    pub(crate) async fn run(&self) {
        let length = self.fault.length;
        match self.fault.what {
            What::Kill(kind) => self.down(&[kind], Signal::KILL).await,
            What::Stop(kind) => self.down(&[kind], Signal::TERM).await,
            What::KillHost => self.power_cut().await,
            What::KillRoom => {
                let hosts = &self.cluster.hosts;
                let room = |host: &Arc<Host>| room(&host.name, hosts.len()).to_owned();
                let mates = hosts.iter().filter(|host| room(host) == room(self.host));
                let strikes: Vec<Strike<'_>> = mates.map(|host| Strike { host, ..*self }).collect();
                join_all(strikes.iter().map(Strike::power_cut)).await;
            }
            What::Freeze(kind) => self.freeze(&[kind], None).await,
            What::FreezeWatchers => self.freeze(&[Kind::Guard, Kind::Agent], None).await,
            What::FreezeHost => {
                let cut = self.cut(What::CutHost);
                self.freeze(&Kind::ALL, Some(&cut)).await;
            }
            What::FreezeEnsemble => {
                self.cluster.hosts.iter().for_each(|host| self.struck.freeze(host, Kind::Zookeeper));
                tokio::time::sleep(length).await;
                self.cluster.hosts.iter().for_each(|host| self.struck.thaw(host, Kind::Zookeeper));
            }
            What::ReadLock => self.lock("FLUSH TABLES WITH READ LOCK").await,
            What::InstanceLock => self.lock("LOCK INSTANCE FOR BACKUP").await,
            What::KillConnections => self.kill_connections().await,
            What::TakeConnections => self.take_connections().await,
            What::StopApplier => self.stop_replica("SQL_THREAD").await,
            What::StopReceiver => self.stop_replica("IO_THREAD").await,
            What::RotatePassword => self.rotate_password().await,
            What::FillDisk => {
                self.cluster.fill_disk(&self.host.name);
                tokio::time::sleep(length).await;
                self.cluster.empty_disk(&self.host.name);
            }
            What::Promote => self.promote().await,
            What::Pause => self.pause().await,
            What::CutHost
            | What::CutZookeeper
            | What::CutZookeeperOneWay(_)
            | What::CutMysql
            | What::CutMysqlOneWay(_)
            | What::CutMysqlAll => {
                let cut = self.cut(self.fault.what);
                tokio::time::sleep(length).await;
                self.end(&cut);
            }
        }
    }

    async fn power_cut(&self) {
        let cut = self.cut(What::CutHost);
        self.down(&Kind::ALL, Signal::KILL).await;
        self.end(&cut);
    }

    /// Ends processes and keeps them down; whoever supervises starts them again afterwards.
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
            // The cable first, as in `Cluster::thaw_host`.
            self.end(cut);
        }
        kinds.iter().for_each(|kind| self.struck.thaw(self.host, *kind));
        if cut.is_some() {
            // Its second begins only here: to plug the cable in and make its other cuts anew takes a busy machine some tenths of one.
            self.struck.forgive(self.host, thawed, Instant::now() + THAWED, Why::Thawed);
        }
        self.was_gone(kinds, from);
    }

    /// Of a whole host nothing is to be forgiven: its server was gone, too.
    fn was_gone(&self, kinds: &[Kind], from: Instant) {
        if !kinds.contains(&Kind::Mysqld) {
            kinds.iter().for_each(|kind| self.struck.was_gone(self.host, *kind, from));
        }
    }

    fn cut(&self, what: What) -> Cut {
        let cut = (self.host.name.clone(), what, self.peer());
        open(&self.struck.cuts).push(cut.clone());
        self.make(&cut);
        cut
    }

    fn make(&self, (name, what, peer): &Cut) {
        match what {
            What::CutHost => self.cluster.cut_host(name),
            What::CutZookeeper => self.cluster.cut_zookeeper(name),
            What::CutZookeeperOneWay(way) => self.cluster.cut_zookeeper_one_way(name, *way),
            What::CutMysqlOneWay(way) => self.cluster.cut_mysql(name, peer, &[*way]),
            What::CutMysql => self.cluster.cut_mysql(name, peer, &Way::BOTH),
            _ => {
                for other in self.cluster.hosts.iter().filter(|other| other.name != *name) {
                    self.cluster.cut_mysql(name, &other.name, &Way::BOTH);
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
        cuts.iter().filter(|other| other.0 == cut.0).for_each(|other| self.make(other));
    }

    /// The other end of a partial partition.
    fn peer(&self) -> String {
        let hosts = &self.cluster.hosts;
        let own = hosts.iter().position(|host| host.name == self.host.name).unwrap_or_default();
        hosts[(own + usize::from(self.fault.peer)) % hosts.len()].name.clone()
    }

    /// Holds a lock, where the server lets us.
    async fn lock(&self, statement: &str) {
        let Ok(mut conn) = self.host.connect(false).await else { return };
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

    /// Applications that take every connection they get, and keep it.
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

    /// On a primary nothing happens by that.
    async fn stop_replica(&self, thread: &str) {
        let Ok(mut conn) = self.host.connect(false).await else { return };
        let stop = conn.query_drop(format!("STOP REPLICA {thread}"));
        let _ = tokio::time::timeout(self.fault.length, stop).await;
    }

    /// An operator changes it on whoever is the primary, and comes to the files afterwards.
    async fn rotate_password(&self) {
        self.struck.rotated.store(true, Ordering::Relaxed);
        let change = async {
            while password::change(self.cluster).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let length = self.fault.length;
        let _ = tokio::join!(tokio::time::timeout(length, change), tokio::time::sleep(length));
        // Who does not answer now gets it when all faults are over.
        let _ = password::hand_out(self.cluster, self.struck).await;
    }

    async fn promote(&self) {
        let end = self.cluster.verb(&self.host.name, &["promote", "--timeout", "5s"]).await;
        // 2 is a fault of ours: the command line is right, and so is the file.
        assert_ne!(end.code, 2, "promote: {end:?}");
        open(&self.struck.switches).push(end.code);
    }

    /// An operator wants no role to change for a while.
    async fn pause(&self) {
        let topology = self.cluster.tree.follow_topology();
        // A moment before its end: the primary's agent counts from when it has seen the request.
        let until = Instant::now() + self.fault.length;
        let length = format!("{}ms", self.fault.length.as_millis());
        let acknowledged = async {
            let end = self.cluster.verb(&self.host.name, &["pause", "--for", &length]).await;
            assert_ne!(end.code, 2, "pause: {end:?}");
            // By the lease that carries it: what is read of `topology` may be older than the pause.
            let lease = self.cluster.tree.get("lease").await.ok().flatten()?;
            lease["epoch"].as_u64().filter(|_| end.code == 0 && lease["paused"].is_string())
        };
        let Ok(Some(epoch)) = tokio::time::timeout_at(until.into(), acknowledged).await else { return };
        tokio::time::sleep_until((until - BEFORE_END).into()).await;
        let newest = topology.borrow().as_ref().and_then(|topology| topology["epoch"].as_u64());
        // Woken late, by another fault's commands or a machine that stood still, it may have seen one that rightly began after the pause.
        let in_time = Instant::now() < until;
        open(&self.struck.pauses).push(newest.filter(|newest| in_time && *newest > epoch).map(|_| epoch + 1));
    }
}
