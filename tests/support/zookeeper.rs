//! A standalone ZooKeeper for the tests of `src/zookeeper`. It uses a free loopback port and a temporary directory, and
//! is removed on drop.

use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use mysql_ha_agent::zookeeper::lease_keeper::LeaseKeeper;
use mysql_ha_agent::zookeeper::registration::Registration;
use mysql_ha_agent::zookeeper::session::{Auth, Options, SessionHandle};
use mysql_ha_agent::zookeeper::tree::Tree;
use mysql_ha_agent::zookeeper::viewer::{Viewer, watch_cluster};
use mysql_ha_agent::zookeeper::writer::Writer;
use mysql_ha_core::model::action::{Op, Path, Purpose, Record, Write};
use mysql_ha_core::model::format;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{
    AgentRecord, Durability, DurabilityMode, DurabilitySettings, Intervals, Lease, Limits, Master, Role, Topology,
};
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::{Moment, Wall};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::{ports, process};

/// A generous timeout. These tests do not assert on durations.
pub const PATIENCE: Duration = Duration::from_secs(60);

pub struct Server {
    java: Option<Child>,
    directory: tempfile::TempDir,
    pub port: u16,
}

impl Server {
    pub async fn start() -> Server {
        Self::start_with(|_| String::new()).await
    }

    /// Starts a server with extra configuration lines. The closure receives the server's directory.
    pub async fn start_with(extra_lines: impl FnOnce(&std::path::Path) -> String) -> Server {
        let port = ports::free();
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let config = format!(
            "tickTime=100\nminSessionTimeout=200\nmaxSessionTimeout=60000\ndataDir={}\nclientPort={port}\n\
             clientPortAddress=127.0.0.1\nadmin.enableServer=false\n{}",
            data.display(),
            extra_lines(directory.path()),
        );
        std::fs::write(directory.path().join("zoo.cfg"), config).unwrap();

        let mut server = Server {
            java: None,
            directory,
            port,
        };
        server.up();
        server
    }

    /// Starts the server's process with its existing data. Does not wait until it serves.
    pub fn up(&mut self) {
        let java = Command::new(crate::repository().join("target/servers/bin/zookeeper"))
            .arg(self.directory.path().join("zoo.cfg"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("ZooKeeper is missing: run tests/servers first");
        self.java = Some(java);
    }

    /// Returns the server's directory.
    pub fn folder(&self) -> &std::path::Path {
        self.directory.path()
    }

    pub fn kill(&mut self) {
        if let Some(mut java) = self.java.take() {
            let _ = java.kill();
            let _ = java.wait();
        }
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    pub fn freeze(&self) {
        self.signal("-STOP");
        let pid = self.java.as_ref().unwrap().id();
        process::wait_until_stalled(pid);
    }

    /// Resumes the server after [`Server::freeze`].
    pub fn thaw(&self) {
        self.signal("-CONT");
    }

    fn signal(&self, signal: &str) {
        let pid = self.java.as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().unwrap().success());
    }

    /// Returns the options for a session with this server.
    pub fn options(&self) -> Options {
        Options {
            hosts: vec![format!("127.0.0.1:{}", self.port)],
            session_timeout: Duration::from_secs(20),
            op_timeout: Duration::from_secs(1),
            logins: Vec::new(),
            tls: None,
            keep_session: true,
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A TCP proxy. While shut, it drops existing and new connections.
pub struct Gate {
    pub port: u16,
    shut: watch::Sender<bool>,
    request_delay: watch::Sender<Duration>,
}

impl Gate {
    /// Starts an open proxy to the local port `server`.
    pub async fn to(server: u16) -> Gate {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (shut, is_shut) = watch::channel(false);
        let (request_delay, delay) = watch::channel(Duration::ZERO);

        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward_until_shut(client, server, is_shut.clone(), delay.clone()));
            }
        });
        Gate {
            port,
            shut,
            request_delay,
        }
    }

    pub fn shut(&self) {
        self.shut.send_replace(true);
    }

    pub fn open(&self) {
        self.shut.send_replace(false);
    }

    /// Stops forwarding to the server. What the server sends, such as watch events, still arrives.
    pub fn hold_requests(&self) {
        self.delay_requests(Duration::MAX);
    }

    /// Forwards requests after one to two times `delay`. What the server sends is not delayed.
    pub fn delay_requests(&self, delay: Duration) {
        self.request_delay.send_replace(delay);
    }
}

/// Relays a client's connection to the server, until it ends or the gate is shut.
async fn forward_until_shut(
    mut client: TcpStream,
    server_port: u16,
    mut is_shut: watch::Receiver<bool>,
    request_delay: watch::Receiver<Duration>,
) {
    let forwarding = async {
        let mut server = TcpStream::connect(("127.0.0.1", server_port)).await.unwrap();
        let (mut from_client, mut to_client) = client.split();
        let (mut from_server, mut to_server) = server.split();

        let requests = async {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                let delay = *request_delay.borrow();
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                if to_server.write_all(&buffer[..length]).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = requests => {}
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    };

    tokio::select! {
        biased;
        _ = is_shut.wait_for(|shut| *shut) => {}
        () = forwarding => {}
    }
}

/// Returns the time on a monotonic clock that starts at 1000 s.
pub fn clock() -> Moment {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Moment(0) + Duration::from_secs(1000) + START.elapsed()
}

/// The ZooKeeper components of one agent.
pub struct Agent {
    pub name: String,
    pub session_handle: SessionHandle,
    pub writer: Writer,
    pub viewer: Viewer,
    pub own: Arc<Registration>,
    pub keeper: LeaseKeeper,
    pub view: watch::Receiver<Arc<ClusterSnapshot>>,
}

impl Agent {
    /// Connects and waits for a complete snapshot. Does not create the parent nodes or register the name.
    pub async fn new(options: Options, name: &str) -> Agent {
        let tree = Tree::new("/mysql-ha", "orders");
        let session_handle = SessionHandle::open(options, clock);
        session_handle.connected(PATIENCE).await.unwrap();

        let writer = Writer::new(&session_handle, tree.clone());
        let viewer = watch_cluster(&session_handle, tree, clock);
        let own = Arc::new(Registration::new(writer.clone(), name.to_owned(), clock));
        let keeper = LeaseKeeper::new(writer.clone(), own.clone(), name.to_owned(), "first".to_owned(), clock);
        let view = viewer.view();

        let mut agent = Agent {
            name: name.to_owned(),
            session_handle,
            writer,
            viewer,
            own,
            keeper,
            view,
        };
        agent.until(|view| view.complete).await;
        agent
    }

    /// Like [`Agent::new`], but also creates the parent nodes and registers the name.
    pub async fn ready(server: &Server, name: &str) -> Agent {
        let mut agent = Agent::new(server.options(), name).await;
        agent.writer.prepare().await.unwrap();
        agent
            .own
            .claim(&record(name, "first"), false, &mut agent.view)
            .await
            .unwrap();
        agent
    }

    /// Waits until the snapshot satisfies the predicate.
    pub async fn until(&mut self, mut predicate: impl FnMut(&Arc<ClusterSnapshot>) -> bool) -> Arc<ClusterSnapshot> {
        let snapshot = timeout(PATIENCE, self.view.wait_for(|view| predicate(view)))
            .await
            .map(|view| view.unwrap().clone());
        snapshot.unwrap_or_else(|_| panic!("{} still sees {:#?}", self.name, self.now()))
    }

    /// Returns the latest snapshot, without asking ZooKeeper.
    pub fn now(&self) -> Arc<ClusterSnapshot> {
        self.view.borrow().clone()
    }

    /// Returns a fresh snapshot that includes all earlier writes.
    pub async fn fresh_snapshot(&self) -> Arc<ClusterSnapshot> {
        self.viewer.refresh_all().await.unwrap();
        self.now()
    }

    pub fn record(&self) -> AgentRecord {
        record(&self.name, "first")
    }
}

pub fn write(purpose: Purpose, ops: Vec<Op>) -> Write {
    Write { purpose, ops }
}

/// Returns a `topology` record without a primary or members.
pub fn topology(epoch: u64) -> Record {
    Record::Topology(Box::new(Topology {
        went_back: None,
        link: None,
        verification: Default::default(),
        comparison: None,
        accepted_rows: Default::default(),
        unverified: None,
        format: Topology::FORMAT,
        cluster: "orders".into(),
        epoch,
        primary: None,
        since: Wall("2026-11-30T10:00:00.123Z".into()),
        reason: Reason::Adopted,
        members: Default::default(),
        last_writer: None,
        durability: Durability {
            mode: DurabilityMode::Async,
            degraded: false,
            bypass: None,
            sync: vec![],
            sync_replicas: 1,
            retiring: vec![],
            accounts: Default::default(),
            evicted: Default::default(),
            floor: GtidSet::new(),
            incarnations: Default::default(),
            unknown: Default::default(),
        },
        detached: Default::default(),
        discarded: Default::default(),
        handover: None,
        forced: None,
        kept_since: None,
        failed_over_at: None,
        recovered: false,
        forgotten: None,
        filters: Vec::new(),
        draining: false,
        lost: GtidSet::new(),
        unknown: Default::default(),
    }))
}

/// Returns the `master` record with which `name` claims `epoch`.
pub fn master(name: &str, epoch: u64) -> Record {
    Record::Master(Master {
        name: name.into(),
        epoch,
        address: format!("{name}:3306"),
        server_uuid: "7c2c3a1e-0000-4000-8000-000000000001".into(),
        boot_id: "boot".into(),
        instance: "first".into(),
    })
}

/// Returns a 20 s lease of `name`, which has not enabled writes.
pub fn lease(name: &str, epoch: u64, sequence: u64) -> Lease {
    Lease {
        name: name.into(),
        epoch,
        sequence,
        ttl_ms: 20_000,
        failsafe_window_ms: 0,
        overdue_ms: 0,
        writes_enabled: false,
        watermark: GtidSet::new(),
        mysql_version: String::new(),
        released: false,
        paused: None,
        sent: None,
    }
}

/// Returns the record of an agent that is starting and has not observed its server.
pub fn record(name: &str, instance: &str) -> AgentRecord {
    AgentRecord {
        restore: None,
        link: None,
        needs_operator: false,
        name: name.into(),
        address: format!("{name}:3306"),
        home: Some("home".into()),
        boot_id: "boot".into(),
        instance: instance.into(),
        agent_version: "0".into(),
        at: Wall::default(),
        zone: None,
        priority: 100,
        mode: Default::default(),
        proposes: DurabilitySettings {
            durability: DurabilityMode::Lossless,
            sync_replicas: 1,
        },
        limits: Limits {
            cooldown_ms: 60_000,
            max_lag_ms: 30_000,
        },
        intervals: Intervals {
            renew_ms: 1000,
            heartbeat_ms: 1000,
        },
        replication_user: "repl".into(),
        manually_fenced: false,
        tags: Default::default(),
        role: Role::Unknown,
        rule: String::new(),
        reason: Reason::Starting,
        detail: Default::default(),
        guard: None,
        rejoin: None,
        pre_promote: None,
        fast_takeover: false,
        suspects: None,
        cooled_down_epoch: None,
        non_sync: false,
        replica_source: None,
        never_degrades: false,
        format: format::CURRENT,
        idle: false,
        standby_grace_s: None,
        standby_grace_end: None,
        lifecycle: None,
        comparison: None,
        saved_data: Vec::new(),
        login_denied: false,
        rotation: None,
        fingerprints: Default::default(),
        server: None,
        stance: None,
    }
}

/// Builds the first claim of a cluster, by `name`.
pub fn adopt(name: &str) -> Write {
    write(
        Purpose::Adopt,
        vec![
            Op::Create(Path::Topology, topology(1)),
            Op::Create(Path::Master, master(name, 1)),
            Op::Create(Path::Lease, Record::Lease(lease(name, 1, 1))),
        ],
    )
}

/// Builds a claim of `epoch` by `name`, conditional on the versions in `snapshot`.
pub fn claim(name: &str, epoch: u64, snapshot: &ClusterSnapshot) -> Write {
    let topology_version = snapshot.topology.present().unwrap().version;
    let lease_version = snapshot.lease.present().unwrap().version;

    let ops = vec![
        Op::Set(Path::Topology, topology(epoch), topology_version),
        Op::Create(Path::Master, master(name, epoch)),
        Op::Set(Path::Lease, Record::Lease(lease(name, epoch, 1)), lease_version),
    ];
    write(Purpose::Claim, ops)
}

/// Returns a digest login whose nodes everyone may read.
pub fn auth() -> Auth {
    Auth {
        user: "ha".into(),
        password: "secret".into(),
        readers: mysql_ha_agent::zookeeper::session::Readers::World,
    }
}
