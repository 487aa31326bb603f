//! The model's state: the ZooKeeper tree, three hosts, and the history needed to check the guarantees.
//!
//! To keep the state space finite, there are no version numbers or absolute times. A transaction has a flag for each
//! version that it checks, cleared when that node changes. Timers saturate. These omissions lose no behaviour:
//!
//! - **Lost connections**: any step may happen late or never, so a partition is the absence of steps. Only the clock
//!   forces an action (see `time.rs`).
//! - **Watches**: seeing a new lease late only lengthens a wait, which is the same as delaying the next step. Waits
//!   therefore count from the write.
//! - **Vote order**: any voter with a quorum may claim, not only the first. This allows more than the agents do
//!   (`quorum::leader`), so the claim's own checks must ensure safety.

/// A server, with its agent: 0, 1 or 2 (printed as db1, db2, db3).
pub(crate) type Server = u8;
pub(crate) const SERVERS: usize = 3;
/// A set of servers, one bit each.
pub(crate) type Servers = u8;
/// A set of client transactions, one bit each: a GTID set.
pub(crate) type Writes = u8;

/// The bit of a server, or of a write.
pub(crate) const fn bit(index: u8) -> u8 {
    1 << index
}

/// Returns the set of all other servers.
pub(crate) const fn others(server: Server) -> Servers {
    !bit(server) & 0b111
}

/// All servers.
pub(crate) fn servers() -> impl Iterator<Item = Server> {
    0..SERVERS as u8
}

/// One state of the world.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) tree: Tree,
    pub(crate) hosts: [Host; SERVERS],
    /// How many writes clients have sent.
    pub(crate) sent: u8,
    /// The server that originated each write (the UUID in its GTID).
    pub(crate) numbered: [Server; 3],
    /// Writes acknowledged to clients. Used only to check the guarantees.
    pub(crate) acknowledged: Writes,
    /// The server that last enabled writes. Used only to check the guarantees.
    pub(crate) last_writable: Server,
    /// How many more faults this run may have.
    pub(crate) faults: u8,
}

/// A linearizable ZooKeeper tree, reduced to the fields that affect decisions.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Tree {
    /// `topology.epoch`.
    pub(crate) epoch: u8,
    /// `topology.primary`.
    pub(crate) primary: Option<Server>,
    /// `topology.last_writer` (see `role::last_writer`).
    pub(crate) last_writer: Server,
    /// The sync set (`topology.durability.sync`).
    pub(crate) sync: Servers,
    /// `topology.durability.floor`.
    pub(crate) floor: Writes,
    /// The owner of `master`.
    pub(crate) master: Option<Server>,
    pub(crate) lease: Lease,
    /// Each member's latest vote (`election/lock-…`).
    pub(crate) locks: [Option<Lock>; SERVERS],
    /// The servers whose current incarnation is recorded in `topology.durability.incarnations`.
    pub(crate) known: Servers,
    /// The members whose `agents/<name>` announces the intent to acknowledge
    /// (`docs/internals/hazards.md#18-stale-membership`).
    pub(crate) intent: Servers,
}

/// `lease`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Lease {
    pub(crate) name: Server,
    pub(crate) epoch: u8,
    pub(crate) writes_enabled: bool,
    pub(crate) released: bool,
    /// Ticks since this version was written, capped at the lease TTL.
    pub(crate) age: u8,
}

/// One vote.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Lock {
    pub(crate) received: Writes,
    /// The vote's `topology_version` is current.
    pub(crate) current: bool,
    /// The vote comes from the member's recorded incarnation (`docs/internals/hazards.md#7-relay-log-loss`).
    pub(crate) known: bool,
    /// Ticks for which the voter's IO thread is known to have been stopped, capped at the failsafe window.
    pub(crate) io_stopped_for: u8,
}

/// A host: mysqld, agent and guard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Host {
    /// The host is suspended. Its clock keeps running.
    pub(crate) frozen: bool,
    /// The host resumed after its lease expired, and has until the next tick to fence.
    pub(crate) thawing: bool,
    /// mysqld runs.
    pub(crate) up: bool,
    pub(crate) mode: Mode,
    /// `gtid_executed`.
    pub(crate) executed: Writes,
    /// Received into the relay log and not applied.
    pub(crate) relay: Writes,
    /// Commits that wait for acknowledgements.
    pub(crate) waiting: Writes,
    /// Acknowledgements on their way to this server, by sender.
    pub(crate) acks: [Writes; SERVERS],
    /// An unmanaged semi-sync replica of this server.
    pub(crate) unmanaged: Option<crate::unmanaged::Replica>,
    /// The channel's source.
    pub(crate) source: Option<Server>,
    /// The IO thread runs.
    pub(crate) io: bool,
    /// The replica acknowledges: it connected while replica-side semi-sync was on.
    pub(crate) semi: bool,
    /// The member has seen itself in the sync set and will enable `semi`
    /// (`docs/internals/hazards.md#18-stale-membership`).
    pub(crate) enabling: bool,
    /// Ticks since the agent stopped the IO thread for an election, if it did.
    pub(crate) io_stopped_for: Option<u8>,
    /// The agent's lease as it knows it.
    pub(crate) held: Option<LocalLease>,
    /// Ticks until the previous primary can no longer be writable.
    pub(crate) wait: u8,
    /// The part of `wait` that covers the old lease. The rest covers the failsafe window.
    pub(crate) wait_lease: u8,
    /// The checks have passed, but the statement that enables writes is not sent yet
    /// (`docs/internals/hazards.md#14-late-write-enable`).
    pub(crate) enabling_writes: bool,
    /// The transaction in flight.
    pub(crate) request: Option<Request>,
    /// A request that has timed out but may still be applied (`docs/internals/hazards.md#20-ambiguous-write`).
    pub(crate) late: Option<Request>,
    /// Ticks left in the failsafe window.
    pub(crate) failsafe_left: u8,
    /// A pending heartbeat's age, and the servers that have acknowledged it.
    pub(crate) heartbeat: Option<(u8, Servers)>,
}

/// Whether a server is writable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Mode {
    ReadOnly,
    Writable,
    /// Read-only is pending. New writes are blocked, but waiting commits may still return OK.
    DisablingWrites,
}

/// A lease as its holder knows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LocalLease {
    pub(crate) epoch: u8,
    /// The record is known to say `writes_enabled`.
    pub(crate) writes_enabled: bool,
    /// Ticks until expiry, on the slowest allowed clock.
    pub(crate) left: u8,
}

/// A transaction on its way to ZooKeeper and back.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Request {
    pub(crate) kind: Kind,
    /// These four flags say whether `topology`, `lease`, the counted votes and `agents/…` are unchanged.
    pub(crate) topology: bool,
    pub(crate) lease: bool,
    pub(crate) locks: bool,
    pub(crate) agents: bool,
    /// Ticks since the request was sent, capped at the lease TTL.
    pub(crate) age: u8,
    /// Whether the transaction succeeded. `None` until it reaches ZooKeeper.
    pub(crate) landed: Option<bool>,
}

/// What a transaction is for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    /// `LeaseKeeper::renew`.
    Renew { writes_enabled: bool },
    /// Rule `Vote`.
    Vote { received: Writes, io_stopped_for: u8 },
    /// Rules `AcceptHandover`, `ReclaimHandover` and `Claim`.
    Claim {
        counted: Servers,
        epoch: u8,
        writes_enabled: bool,
    },
    /// Failsafe: the primary of the current epoch reclaims `master`.
    ReclaimMaster { epoch: u8 },
    /// A member leaves the sync set.
    Remove { member: Server, floor: Writes },
}

impl World {
    /// Three healthy servers: db1 is the primary of epoch 1, and db2 and db3 form the sync set.
    pub(crate) fn new(lease: u8, faults: u8) -> Self {
        let replica = Host {
            frozen: false,
            thawing: false,
            up: true,
            mode: Mode::ReadOnly,
            executed: 0,
            relay: 0,
            waiting: 0,
            acks: [0; SERVERS],
            unmanaged: None,
            source: Some(0),
            io: true,
            semi: true,
            enabling: false,
            io_stopped_for: None,
            held: None,
            wait: 0,
            wait_lease: 0,
            enabling_writes: false,
            request: None,
            late: None,
            failsafe_left: 0,
            heartbeat: None,
        };
        let primary = Host {
            mode: Mode::Writable,
            source: None,
            io: false,
            semi: false,
            held: Some(LocalLease {
                epoch: 1,
                writes_enabled: true,
                left: lease,
            }),
            ..replica.clone()
        };
        World {
            tree: Tree {
                epoch: 1,
                primary: Some(0),
                last_writer: 0,
                sync: others(0),
                floor: 0,
                master: Some(0),
                lease: Lease {
                    name: 0,
                    epoch: 1,
                    writes_enabled: true,
                    released: false,
                    age: 0,
                },
                locks: [None, None, None],
                known: 0b111,
                intent: others(0),
            },
            hosts: [primary, replica.clone(), replica],
            sent: 0,
            numbered: [0; 3],
            acknowledged: 0,
            last_writable: 0,
            faults,
        }
    }

    pub(crate) fn host(&self, server: Server) -> &Host {
        &self.hosts[server as usize]
    }

    pub(crate) fn host_mut(&mut self, server: Server) -> &mut Host {
        &mut self.hosts[server as usize]
    }

    /// Returns all pending and timed-out requests.
    pub(crate) fn requests_mut(&mut self) -> impl Iterator<Item = &mut Request> {
        self.hosts
            .iter_mut()
            .flat_map(|host| host.request.iter_mut().chain(host.late.iter_mut()))
    }

    /// Marks all votes and transactions based on the previous `topology` as stale.
    pub(crate) fn topology_changed(&mut self) {
        for lock in self.tree.locks.iter_mut().flatten() {
            lock.current = false;
        }
        self.requests_mut().for_each(|request| request.topology = false);
    }

    /// `lease` was written.
    pub(crate) fn lease_changed(&mut self) {
        self.requests_mut().for_each(|request| request.lease = false);
    }

    /// A member's lock was created or deleted.
    pub(crate) fn lock_changed(&mut self, of: Server) {
        self.requests_mut()
            .filter(|request| matches!(request.kind, Kind::Claim { counted, .. } if counted & bit(of) != 0))
            .for_each(|request| request.locks = false);
    }

    /// `agents/<name>` of a member was written.
    pub(crate) fn agent_changed(&mut self, of: Server) {
        self.requests_mut()
            .filter(|request| matches!(request.kind, Kind::Remove { member, .. } if member == of))
            .for_each(|request| request.agents = false);
    }
}

impl Host {
    /// Returns the executed and retrieved transactions (`ServerFacts::received`).
    pub(crate) fn received(&self) -> Writes {
        self.executed | self.relay
    }

    /// Clients' commits can return OK here.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.up && self.mode != Mode::ReadOnly
    }

    /// Disables writes. Waiting commits can no longer return OK.
    pub(crate) fn make_read_only(&mut self) {
        self.mode = Mode::ReadOnly;
        self.waiting = 0;
        self.acks = [0; SERVERS];
        // Its state does not matter while read-only, and every state is reachable again afterwards.
        self.unmanaged = self.unmanaged.map(|_| Default::default());
        self.heartbeat = None;
        self.failsafe_left = 0;
        self.thawing = false;
    }
}
