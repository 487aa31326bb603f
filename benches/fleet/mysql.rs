//! A simulated replica set. Replication is instantaneous and statements never fail, so the benchmark measures only
//! coordination. `crates/core/tests/simulation` has the detailed model that checks safety.

use std::time::Duration;

use mysql_ha_core::model::action::{ActionResult, MysqlAction};
use mysql_ha_core::model::facts::{
    Channel, DumpThread, IoThread, SemiSync, SemiSyncReplica, SemiSyncSource, ServerFacts,
};
use mysql_ha_core::model::gtid::GtidSet;

pub(crate) const HOSTS: usize = 3;
/// The replication account.
pub(crate) const USER: &str = "repl";
/// How many earlier primaries each GTID set contains. They make up much of a ZooKeeper record.
const EARLIER_PRIMARIES: usize = 3;

pub(crate) fn name(host: usize) -> String {
    format!("db{}", host + 1)
}

pub(crate) fn address(host: usize) -> String {
    format!("{}.example.internal:3306", name(host))
}

fn uuid(host: usize) -> String {
    format!("00000000-0000-0000-0000-{:012}", host + 1)
}

pub(crate) struct ReplicaSet {
    pub(crate) servers: [Server; HOSTS],
}

#[derive(Default)]
pub(crate) struct Server {
    pub(crate) down: bool,
    pub(crate) writable: bool,
    executed: GtidSet,
    commits: u64,
    source: Option<usize>,
    io_running: bool,
    acknowledges: bool,
    ack_count: u32,
}

impl ReplicaSet {
    /// Returns a semi-sync replica set with db1 as its primary.
    pub(crate) fn new() -> Self {
        let earlier = (HOSTS..HOSTS + EARLIER_PRIMARIES).map(|host| (uuid(host), 1, 1_000_000_000));
        let executed = GtidSet::of_intervals(earlier).expect("the intervals are valid");
        let servers = std::array::from_fn(|host| {
            let base = Server {
                executed: executed.clone(),
                ..Server::default()
            };
            match host {
                0 => Server {
                    writable: true,
                    ack_count: 1,
                    ..base
                },
                _ => Server {
                    source: Some(0),
                    io_running: true,
                    acknowledges: true,
                    ..base
                },
            }
        });
        Self { servers }
    }

    /// Commits a transaction. Returns false if the server is read-only or too few replicas acknowledge.
    pub(crate) fn commit(&mut self, host: usize) -> bool {
        let acknowledgements = self
            .replicas(host)
            .filter(|replica| self.servers[*replica].acknowledges)
            .count();
        let server = &mut self.servers[host];
        if server.down || !server.writable || acknowledgements < server.ack_count as usize {
            return false;
        }
        server.commits += 1;
        let own = GtidSet::of_intervals([(uuid(host), 1, server.commits)]).expect("the interval is valid");
        server.executed = server.executed.union(&own);
        self.replicate(host);
        true
    }

    /// Executes an action. An error means that the other server is down.
    pub(crate) fn execute(&mut self, host: usize, action: &MysqlAction) -> Result<ActionResult, String> {
        let peer = action
            .peer()
            .and_then(|peer| (0..HOSTS).find(|host| address(*host) == peer));
        if peer.is_some_and(|peer| self.servers[peer].down) {
            return Err("connection refused".to_owned());
        }
        let server = &mut self.servers[host];
        match *action {
            MysqlAction::StopIo => (server.io_running, server.acknowledges) = (false, false),
            MysqlAction::Replicate { acknowledge, .. } => {
                (server.source, server.io_running, server.acknowledges) = (peer, true, acknowledge);
                (server.writable, server.ack_count) = (false, 0);
            }
            MysqlAction::Acknowledge { on } => server.acknowledges = on,
            MysqlAction::AwaitAcknowledgements { count } => server.ack_count = count,
            MysqlAction::EnableWrites { acknowledgements, .. } => {
                (server.writable, server.io_running, server.ack_count) = (true, false, acknowledgements);
            }
            MysqlAction::RemoveSource => server.source = None,
            MysqlAction::WaitApplied { .. }
            | MysqlAction::Reach { .. }
            | MysqlAction::CommitMarker
            | MysqlAction::Evict { .. }
            | MysqlAction::Readmit { .. }
            | MysqlAction::FlushBinaryLog => {}
            MysqlAction::FindLocked => {
                return Ok(ActionResult::Locked {
                    members: Default::default(),
                });
            }
            MysqlAction::FenceRemote { .. } => self.servers[peer.expect("a member")].writable = false,
            _ => return Err(format!("{} is not simulated", action.kind().name())),
        }
        (0..HOSTS).for_each(|source| self.replicate(source));
        Ok(ActionResult::Done)
    }

    pub(crate) fn facts(&self, host: usize) -> ServerFacts {
        let server = &self.servers[host];
        let connected = server
            .source
            .is_some_and(|source| self.replicas(source).any(|replica| replica == host));
        let dump_thread = |replica: usize| DumpThread {
            connection: replica as u64,
            replica: uuid(replica),
            client: format!("{USER}@{}", name(replica)),
            semi_sync: self.servers[replica].acknowledges,
        };
        ServerFacts {
            server_uuid: uuid(host),
            version: "8.4.2".into(),
            read_only: !server.writable,
            super_read_only: !server.writable,
            persisted_read_only: true,
            executed: server.executed.clone(),
            channel: server.source.map(|source| Channel {
                source: address(source),
                user: USER.into(),
                source_uuid: uuid(source),
                io: match (server.io_running, connected) {
                    (false, _) => IoThread::No,
                    (true, false) => IoThread::Connecting,
                    (true, true) => IoThread::Yes,
                },
                sql_running: true,
                retrieved: server.executed.clone(),
                read_log: String::new(),
                read_position: server.executed.count(),
                io_state: Default::default(),
                has_other_retry_options: false,
                lacks_tls_options: false,
                row_operations: 0,
                auto_position: true,
                delay: Duration::ZERO,
                until: false,
                backup: None,
                filters: Vec::new(),
                io_error: String::new(),
                sql_error: String::new(),
                sql_errno: 0,
                worker_table_dropped: false,
                heartbeat_conflict: false,
            }),
            replicas: self.replicas(host).map(uuid).collect(),
            dump_threads: self.replicas(host).map(dump_thread).collect(),
            incarnation: "boot/1".into(),
            synced_commits: true,
            commits_in_order: true,
            heartbeat_age: Some(Duration::ZERO),
            heartbeat_table: true,
            semi_sync: SemiSync {
                source: Some(SemiSyncSource {
                    on: server.ack_count > 0,
                    count: server.ack_count.max(1),
                    strict: true,
                    counters: Default::default(),
                }),
                replica: Some(SemiSyncReplica {
                    enabled: server.acknowledges,
                    active: server.acknowledges && connected,
                }),
            },
            ..ServerFacts::default()
        }
    }

    /// Returns the servers that are connected to `source`.
    fn replicas(&self, source: usize) -> impl Iterator<Item = usize> {
        (0..HOSTS).filter(move |host| {
            let server = &self.servers[*host];
            !self.servers[source].down && !server.down && server.io_running && server.source == Some(source)
        })
    }

    fn replicate(&mut self, source: usize) {
        for replica in self.replicas(source).collect::<Vec<_>>() {
            self.servers[replica].executed = self.servers[source].executed.clone();
        }
    }
}
