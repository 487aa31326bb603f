//! Starts a test cluster with replication and semi-sync.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::{Pid, setpriority_process};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::certificates::Authority;
use super::checks::wait_for;
use super::host::{DATA, Host, Kind, Launch};
use super::mysqld_options::QUICK;
use super::network::{MYSQL_PORT, ZOOKEEPER_PORT};
use super::options::ClusterOptions;
use super::process::OrphanPolicy;
use super::sandbox::{LEFT_RUNNING, Sandbox};
use super::tree::Tree;

/// The timeout for a server to start or a replica to connect on a busy machine.
const START: Duration = Duration::from_secs(60);

/// Serializes cluster startup. One startup saturates two cores for seconds, and more load could expire the sessions of
/// a running cluster.
pub(super) async fn lock_startup() -> std::fs::File {
    tokio::task::spawn_blocking(|| super::lock("startup"))
        .await
        .expect("the lock can be taken")
}

/// Repeats `query` until it succeeds, or returns `None` if mysqld is not running. Skipping a silent server
/// would exempt it from the checks that end a test.
async fn answer_unless_exited<T>(host: &Host, query: impl AsyncFn() -> Result<T, String>) -> Option<T> {
    wait_for(&format!("{} answers or has exited", host.name), START, async || {
        if host.is_running(Kind::Mysqld) {
            query().await.map(Some)
        } else {
            Ok(None)
        }
    })
    .await
}

/// A running cluster. Its processes are killed on drop, unless it was started under `run_kept`.
pub struct Cluster {
    /// The options that the cluster was started with.
    pub options: ClusterOptions,
    /// The hosts, db1 first.
    pub hosts: Vec<Arc<Host>>,
    /// The hosts that run ZooKeeper: all of `hosts`, or one dedicated host ([`ClusterOptions::standalone`]).
    pub members: Vec<Arc<Host>>,
    /// A reader of the tree in ZooKeeper.
    pub tree: Arc<Tree>,
    pub(super) sandbox: Sandbox,
}

impl Cluster {
    /// Starts ZooKeeper and MySQL, and sets up replication from db1 as configured. Does not start the agents.
    pub async fn start(sandbox: &Sandbox, options: ClusterOptions) -> Self {
        let number = sandbox.next_cluster();
        sandbox.network().add_bridge(number);
        let own = 1..=options.hosts;
        let with_member = if options.standalone {
            options.hosts + 1..=options.hosts + 1
        } else {
            own.clone()
        };
        let ensemble: Vec<Ipv4Addr> = with_member
            .clone()
            .map(|host| sandbox.network().address(number, host))
            .collect();
        let folder = sandbox.folder().join(&options.name);
        let authority = Authority::new("live");
        let make = |host| {
            Arc::new(make_host(
                sandbox, &options, &authority, number, host, &ensemble, &folder,
            ))
        };
        let hosts: Vec<Arc<Host>> = own.map(make).collect();
        let members = if options.standalone {
            with_member.map(make).collect()
        } else {
            hosts.clone()
        };
        let addresses: Vec<String> = ensemble
            .iter()
            .map(|member| format!("{member}:{ZOOKEEPER_PORT}"))
            .collect();
        let tree = Arc::new(Tree::new(addresses.join(","), options.node(), options.zookeeper_auth()));
        let cluster = Self {
            hosts,
            members,
            tree,
            sandbox: sandbox.clone(),
            options,
        };

        let starting = lock_startup().await;
        for member in &cluster.members {
            member.start(Kind::Zookeeper);
        }
        cluster.create_servers().await;
        cluster.wait_for_ensemble().await;
        drop(starting);
        cluster
    }

    /// Kills everything but ZooKeeper, and returns to the state after [`Cluster::start`]. Not for `small_disks`.
    pub async fn start_over(&self) {
        for host in &self.hosts {
            for kind in [Kind::Guard, Kind::Agent, Kind::Mysqld] {
                host.kill(kind);
                std::fs::remove_file(host.log(kind)).unwrap_or_default();
            }
            empty_directories(host);
        }
        let _starting = lock_startup().await;
        self.tree.clear().await;
        self.create_servers().await;
    }

    async fn create_servers(&self) {
        self.on_each(async |cluster, host| {
            let from = cluster.sandbox.mysql(cluster.options.version, "data-template");
            if let Some(megabytes) = cluster.options.small_disks {
                cluster.mount_data_disk(&host.name, megabytes);
            }
            tokio::task::block_in_place(|| fill_data_directory(host, &from));
            cluster.start_mysqld(&host.name).await;
        })
        .await;
        self.replicate().await;
        self.make_own_accounts().await;
    }

    /// Creates the per-host replication accounts on db1, from where they replicate.
    async fn make_own_accounts(&self) {
        for host in self.hosts.iter().filter(|_| self.options.own_accounts) {
            let user = self.options.account(&host.name);
            let create = format!("CREATE USER {user} IDENTIFIED BY 'repl-secret'");
            self.hosts[0]
                .execute(&[&create, &format!("GRANT REPLICATION SLAVE ON *.* TO {user}")])
                .await;
        }
    }

    /// Returns the `host:port` of each ZooKeeper member.
    pub fn ensemble(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| format!("{}:{ZOOKEEPER_PORT}", member.address))
            .collect()
    }

    /// Sets the nice value of this cluster's processes and of this test's threads. Raising the priority needs root,
    /// and has no effect otherwise.
    pub fn renice(&self, nice: i32) {
        let threads = |pid: u32| {
            std::fs::read_dir(format!("/proc/{pid}/task"))
                .into_iter()
                .flatten()
                .flatten()
        };
        let name = |thread: &std::path::Path| std::fs::read(thread.join("comm")).ok();
        let test = name("/proc/thread-self".as_ref());
        let own = threads(std::process::id()).filter(|thread| name(&thread.path()) == test);
        let hosts = self.hosts.iter().chain(&self.members);
        let pids = hosts.flat_map(|host| Kind::ALL.map(|kind| host.pid(kind)));
        for thread in pids.flatten().flat_map(threads).chain(own) {
            if let Some(id) = thread
                .file_name()
                .to_str()
                .and_then(|id| Pid::from_raw(id.parse().ok()?))
            {
                // The thread may have ended.
                setpriority_process(Some(id), nice).unwrap_or_default();
            }
        }
    }

    /// The host of that name.
    pub fn host(&self, name: &str) -> &Arc<Host> {
        let found = self.hosts.iter().chain(&self.members).find(|host| host.name == name);
        found.unwrap_or_else(|| panic!("there is no host {name}"))
    }

    /// Starts the agent and the guard of every host.
    pub fn start_agents(&self) {
        for host in &self.hosts {
            self.start_agent(&host.name);
        }
    }

    /// Starts a host's agent, and its guard unless that is still running.
    pub fn start_agent(&self, host: &str) {
        let host = self.host(host);
        if self.options.guards {
            host.start_if_ended(Kind::Guard);
        }
        host.start(Kind::Agent);
    }

    /// Replaces a host with a fresh one of the same name and address. Its mysqld starts read-only.
    pub async fn replace_host(&self, name: &str) {
        let host = self.host(name);
        self.erase_host(name);
        // Start read-only, or the probe could see a second writer. This is the format of `SET PERSIST`. MySQL 9.7
        // ignores an entry whose timestamp is not a plausible number of microseconds.
        let on = r#"{"Value": "ON", "Metadata": {"Host": "localhost", "User": "root", "Timestamp": 1797715594473782}}"#;
        let persisted =
            format!(r#"{{"Version": 2, "mysql_dynamic_variables": {{"read_only": {on}, "super_read_only": {on}}}}}"#);
        std::fs::write(host.data_directory().join("mysqld-auto.cnf"), persisted).expect("the file can be written");
        self.heal(name);
        self.start_member_of(host);
        self.start_mysqld(name).await;
        assert!(
            !host.is_writable().await.expect("the server responds"),
            "the new server of {name} started writable"
        );
    }

    /// Kills a host, deletes its state and gives it a new data directory, with which mysqld starts writable.
    pub fn erase_host(&self, name: &str) {
        self.kill_host(name);
        empty_directories(self.host(name));
        fill_data_directory(
            self.host(name),
            &self.sandbox.mysql(self.options.version, "data-template"),
        );
    }

    /// Starts the host's member of ZooKeeper, if it has one.
    pub(super) fn start_member_of(&self, host: &Host) {
        if !self.options.standalone {
            host.start(Kind::Zookeeper);
        }
    }

    /// Starts mysqld on a host and waits until it answers.
    pub async fn start_mysqld(&self, host: &str) {
        let host = self.host(host);
        host.start(Kind::Mysqld);
        wait_for(&format!("mysqld on {} answers", host.name), START, async || {
            assert!(
                host.is_running(Kind::Mysqld),
                "mysqld on {} exited: {}",
                host.name,
                host.log_tail(Kind::Mysqld, 5)
            );
            host.try_query::<(u8,)>("SELECT 1").await
        })
        .await;
    }

    /// Enables source-side semi-sync with no timeout, until the next restart. Use it only on the primary: a replica's
    /// applier would block forever (seen on 9.7). Call [`Cluster::stop_waiting`] when demoting the server.
    pub async fn wait_for_acknowledgements(&self, host: &str) {
        self.host(host)
            .execute(&[
                "SET GLOBAL rpl_semi_sync_source_timeout = 4294967295",
                "SET GLOBAL rpl_semi_sync_source_wait_no_replica = ON",
                "SET GLOBAL rpl_semi_sync_source_enabled = ON",
            ])
            .await;
    }

    /// Undoes [`Cluster::wait_for_acknowledgements`]. Commits that wait return as if they had been acknowledged.
    pub async fn stop_waiting(&self, host: &str) {
        self.host(host)
            .execute(&["SET GLOBAL rpl_semi_sync_source_enabled = OFF"])
            .await;
    }

    /// Enables replica-side semi-sync until the next restart. It takes effect when the IO thread next starts.
    pub async fn acknowledge(&self, host: &str) {
        self.host(host)
            .execute(&["SET GLOBAL rpl_semi_sync_replica_enabled = ON"])
            .await;
    }

    /// Manually makes `host` replicate from `source`.
    pub async fn follow(&self, host: &str, source: &str) {
        let change = format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST='{}', SOURCE_PORT={MYSQL_PORT}, SOURCE_USER='repl', \
             SOURCE_PASSWORD='repl-secret', SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1{}",
            self.host(source).address,
            if self.options.secure { ", SOURCE_SSL=1" } else { "" },
        );
        self.host(host)
            .execute(&["STOP REPLICA", &change, "START REPLICA"])
            .await;
    }

    /// Waits until both replication threads of `host` run and its source is `source`.
    pub async fn wait_for_replica(&self, host: &str, source: &str) {
        let (host, address) = (self.host(host), self.host(source).address.to_string());
        wait_for(&format!("{} replicates from {source}", host.name), START, async || {
            let state = host
                .try_query::<(String, String, String, String)>(REPLICA_STATE)
                .await?;
            match state.first() {
                Some((from, io, sql, _)) if *from == address && io == "ON" && sql == "ON" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// Returns the hosts that replicate from `primary` with both threads running.
    pub async fn replicas_of(&self, primary: &str) -> Vec<Arc<Host>> {
        let address = self.host(primary).address.to_string();
        let mut all = Vec::new();
        for host in self.hosts.iter().filter(|host| host.name != primary) {
            let query = async || host.try_query::<(String, String, String, String)>(REPLICA_STATE).await;
            let state = answer_unless_exited(host, query).await.unwrap_or_default();
            if state
                .iter()
                .any(|(from, io, sql, _)| *from == address && io == "ON" && sql == "ON")
            {
                all.push(Arc::clone(host));
            }
        }
        all
    }

    /// Returns the writable host. Panics unless there is exactly one.
    pub async fn writable_host(&self) -> Arc<Host> {
        let mut all = Vec::new();
        for host in &self.hosts {
            if answer_unless_exited(host, async || host.is_writable().await).await == Some(true) {
                all.push(Arc::clone(host));
            }
        }
        let names: Vec<&str> = all.iter().map(|host| host.name.as_str()).collect();
        assert_eq!(names.len(), 1, "expected exactly one writable server, found {names:?}");
        all.remove(0)
    }

    /// Waits until the published topology satisfies `condition`, and returns it.
    pub async fn wait_for_topology(&self, what: &str, limit: Duration, condition: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("topology: {what}"), limit, async || {
            match self.tree.get("topology").await? {
                Some(topology) if condition(&topology) => Ok(topology),
                Some(topology) => Err(topology.to_string()),
                None => Err("there is no topology".into()),
            }
        })
        .await
    }

    /// The host whose ZooKeeper member leads the ensemble.
    pub async fn zookeeper_leader(&self) -> Arc<Host> {
        wait_for("the ensemble has a leader", START, async || {
            let mut responses = Vec::new();
            for host in self.members.iter().filter(|host| host.is_running(Kind::Zookeeper)) {
                let answer = self
                    .four_letters(&host.name, "srvr")
                    .await
                    .unwrap_or_else(|error| error);
                if answer.contains("Mode: leader") {
                    return Ok(Arc::clone(host));
                }
                responses.push(answer);
            }
            Err(format!("{responses:?}"))
        })
        .await
    }

    /// Returns the ZooKeeper members that `host` is connected to. Needs namespaces to tell clients apart by address.
    pub async fn members_used_by(&self, host: &str) -> Vec<String> {
        let from = format!("/{}:", self.host(host).address);
        let mut all = Vec::new();
        for member in &self.members {
            let answer = self.four_letters(&member.name, "cons").await.unwrap_or_default();
            if answer.lines().any(|line| line.trim().starts_with(&from)) {
                all.push(member.name.clone());
            }
        }
        all
    }

    /// The answer of a ZooKeeper member to a four-letter command.
    pub async fn four_letters(&self, host: &str, command: &str) -> Result<String, String> {
        self.four_letters_at(host, ZOOKEEPER_PORT, command).await
    }

    /// The ephemeral nodes in the data of a ZooKeeper member.
    pub async fn ephemerals(&self, host: &str, port: u16) -> Result<BTreeSet<String>, String> {
        let answer = self.four_letters_at(host, port, "dump").await?;
        // A member that is not serving yet also replies.
        if !answer.contains("ephemeral nodes dump") {
            return Err(answer);
        }
        Ok(answer
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with('/'))
            .map(Into::into)
            .collect())
    }

    async fn four_letters_at(&self, host: &str, port: u16, command: &str) -> Result<String, String> {
        let address = (self.host(host).address, port);
        let exchange = async {
            let mut stream = tokio::net::TcpStream::connect(address).await?;
            stream.write_all(command.as_bytes()).await?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await?;
            Ok::<_, std::io::Error>(answer)
        };
        match tokio::time::timeout(Duration::from_secs(1), exchange).await {
            Ok(answer) => answer.map_err(|error| format!("ZooKeeper on {host}: {error}")),
            Err(_) => Err(format!("ZooKeeper on {host}: no answer to {command} within 1 s")),
        }
    }

    /// Waits until every member of ZooKeeper serves.
    pub async fn wait_for_ensemble(&self) {
        wait_for("every ZooKeeper member serves", START, async || {
            for host in &self.members {
                let answer = self.four_letters(&host.name, "srvr").await?;
                if !answer.contains("Mode: ") {
                    return Err(format!("{}: {answer}", host.name));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Sets up replication from db1 and semi-sync, and makes the replicas read-only.
    async fn replicate(&self) {
        let first = &self.hosts[0].name;
        self.on_each(async |cluster, host| {
            if cluster.options.semi_sync {
                cluster.acknowledge(&host.name).await;
            }
            if cluster.options.replicate && host.name != *first {
                host.execute(&["SET GLOBAL super_read_only = ON"]).await;
                cluster.follow(&host.name, first).await;
                cluster.wait_for_replica(&host.name, first).await;
            }
        })
        .await;
        // Last, so that no commit can wait for a replica that is not there yet.
        if self.options.semi_sync && self.options.replicate {
            self.wait_for_acknowledgements(first).await;
        }
    }

    /// Runs `action` on all hosts concurrently.
    async fn on_each(&self, action: impl AsyncFn(&Self, &Host)) {
        futures_util::future::join_all(self.hosts.iter().map(|host| action(self, host))).await;
    }
}

/// Source, state of the IO thread, state of the applier, last error of either.
/// A single-threaded applier, the default before 8.0.27, has no coordinator. Its error is in the workers' table.
const REPLICA_STATE: &str = "SELECT c.HOST, i.SERVICE_STATE, a.SERVICE_STATE, \
       CONCAT(i.LAST_ERROR_MESSAGE, COALESCE(o.LAST_ERROR_MESSAGE, w.LAST_ERROR_MESSAGE, '')) \
     FROM performance_schema.replication_connection_configuration c \
     JOIN performance_schema.replication_connection_status i USING (CHANNEL_NAME) \
     JOIN performance_schema.replication_applier_status a USING (CHANNEL_NAME) \
     LEFT JOIN performance_schema.replication_applier_status_by_coordinator o USING (CHANNEL_NAME) \
     LEFT JOIN performance_schema.replication_applier_status_by_worker w \
       ON w.CHANNEL_NAME = c.CHANNEL_NAME AND w.WORKER_ID = 0";

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.sandbox.orphan_policy() == OrphanPolicy::Free && !std::thread::panicking() {
            let pids: Vec<String> = self
                .hosts
                .iter()
                .flat_map(|host| Kind::ALL.map(|kind| host.is_running(kind).then(|| host.pid(kind)).flatten()))
                .flatten()
                .map(|pid| pid.to_string())
                .collect();
            for place in [self.sandbox.folder(), self.sandbox.sockets()] {
                std::fs::write(place.join(LEFT_RUNNING), pids.join(" ")).unwrap_or_default();
            }
            return;
        }
        if std::thread::panicking() {
            for host in &self.hosts {
                eprintln!("\n---- {}\n{}", host.name, host.server_diagnostics());
                let tail = host.log_tail(Kind::Agent, 25);
                if !tail.is_empty() {
                    eprintln!("\n---- the end of {}\n{tail}", host.log(Kind::Agent).display());
                }
            }
        }
        for host in self.hosts.iter().chain(&self.members) {
            host.kill_all();
        }
    }
}

/// Creates a host's directory, files and namespace, without starting its servers.
fn make_host(
    sandbox: &Sandbox,
    options: &ClusterOptions,
    authority: &Authority,
    cluster: u8,
    number: u8,
    ensemble: &[Ipv4Addr],
    folder: &Path,
) -> Host {
    let id = options.first + number - 1;
    let name = if number > options.hosts {
        "zk".to_owned()
    } else {
        format!("db{id}")
    };
    let address = sandbox.network().address(cluster, number);
    let folder = folder.join(&name);
    let socket = sandbox.sockets().join(format!("{cluster}-{name}.sock"));
    let write = |file: &str, text: String| {
        let path = folder.join(file);
        std::fs::write(&path, text).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
        path.display().to_string()
    };
    for path in ["zookeeper", "state", "run"] {
        let path = folder.join(path);
        std::fs::create_dir_all(&path).unwrap_or_else(|error| panic!("cannot create {}: {error}", path.display()));
    }
    if options.secure {
        options.write_certificates(authority, address, &folder);
    }
    write("zookeeper/myid", number.to_string());
    let zoo_cfg = write("zoo.cfg", options.zoo_cfg(ensemble, address, &folder));
    let agent_yaml = write(
        "agent.yaml",
        options.agent_yaml(&name, ensemble, address, &folder, &socket),
    );
    let subcommand = |subcommand: &str| {
        (
            options.binary.clone(),
            vec![subcommand.into(), "--config".into(), agent_yaml.clone()],
        )
    };
    Host {
        launches: [
            (sandbox.servers("bin/zookeeper"), vec![zoo_cfg]),
            mysqld(sandbox, options, id, address, &folder, &socket),
            subcommand("run"),
            subcommand("guard"),
        ],
        processes: Mutex::default(),
        namespace: sandbox.network().add_host(sandbox.orphan_policy(), cluster, number),
        orphan_policy: sandbox.orphan_policy(),
        environment: options.environment.clone(),
        secure: options.secure,
        name,
        address,
        folder,
        socket,
    }
}

/// Returns mysqld's command line. Read-only is omitted, because it would override the setting that the agent persists.
fn mysqld(
    sandbox: &Sandbox,
    options: &ClusterOptions,
    number: u8,
    address: Ipv4Addr,
    folder: &Path,
    socket: &Path,
) -> Launch {
    let mut arguments: Vec<String> = [
        "--log-bin=binlog",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--sync-binlog=1",
        "--innodb-flush-log-at-trx-commit=1",
        // A replica must keep acknowledged transactions after a crash.
        "--relay-log=relay",
        "--relay-log-recovery=OFF",
        "--plugin-load-add=rpl_semi_sync_source=semisync_source.so",
        "--plugin-load-add=rpl_semi_sync_replica=semisync_replica.so",
        "--plugin-load-add=clone=mysql_clone.so",
    ]
    .map(String::from)
    .into();
    arguments.extend(QUICK.map(String::from));
    arguments.extend([
        format!("--datadir={}", folder.join(DATA).display()),
        format!("--socket={}", socket.display()),
        format!("--pid-file={}", folder.join("mysqld.pid").display()),
        format!("--bind-address={address}"),
        format!("--port={MYSQL_PORT}"),
        format!("--server-id={number}"),
        format!("--report-host={address}"),
    ]);
    arguments.extend(options.secure_mysqld(folder));
    arguments.extend(options.mysqld.iter().cloned());
    (sandbox.mysql(options.version, "bin/mysqld"), arguments)
}

fn empty_directories(host: &Host) {
    for folder in [DATA, "state", "run"] {
        let folder = host.folder.join(folder);
        let emptied = std::fs::remove_dir_all(&folder).and_then(|()| std::fs::create_dir(&folder));
        emptied.unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    }
}

/// Copies the data template and assigns a random `server_uuid`. Servers that start simultaneously on one network
/// interface can generate the same UUID (seen on 9.7), and then refuse to replicate from each other.
fn fill_data_directory(host: &Host, template: &Path) {
    let to = host.data_directory();
    let script = format!(
        "mkdir -p '{to}' && cp -a --reflink=auto --sparse=always '{from}/.' '{to}/' && \
         printf '[auto]\\nserver-uuid=%s\\n' \"$(cat /proc/sys/kernel/random/uuid)\" > '{to}/auto.cnf'",
        to = to.display(),
        from = template.display(),
    );
    host.run(&["sh", "-c", &script]);
}
