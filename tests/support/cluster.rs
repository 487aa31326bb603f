//! Starts a test cluster with replication and semi-sync.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, setpriority_process};
use serde_json::Value;

use super::certificates::Authority;
use super::checks::wait_for;
use super::host::{Host, Kind};
use super::network::ZOOKEEPER_PORT;
use super::options::ClusterOptions;
use super::past::Past;
use super::process::OrphanPolicy;
use super::provision::{empty_directories, fill_data_directory, make_host};
use super::sandbox::{LEFT_RUNNING, Sandbox};
use super::tree::Tree;

/// The timeout for a server to start or a replica to connect on a busy machine.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Serializes cluster startup. One startup saturates two cores for seconds, and more load could expire the sessions of
/// a running cluster.
pub(super) async fn lock_startup() -> std::fs::File {
    tokio::task::spawn_blocking(|| super::lock("startup"))
        .await
        .expect("the lock can be taken")
}

/// Repeats `query` until it succeeds, or returns `None` if mysqld is not running. Skipping a silent server
/// would exempt it from the checks that end a test.
pub(super) async fn answer_unless_exited<T>(host: &Host, query: impl AsyncFn() -> Result<T, String>) -> Option<T> {
    let what = format!("{} answers or has exited", host.name);
    wait_for(&what, START_TIMEOUT, async || {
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
    pub async fn start(sandbox: &Sandbox, mut options: ClusterOptions) -> Self {
        // A cluster that is yet to be formed, or to become a standby, must be empty.
        let must_be_empty = !options.replicate || options.first > 1;
        let drawn = if must_be_empty {
            Past::None
        } else {
            Past::of_test(sandbox.name())
        };
        options.past.get_or_insert(drawn);

        let cluster = Self::provision(sandbox, options);

        let startup_lock = lock_startup().await;
        for member in &cluster.members {
            member.start(Kind::Zookeeper);
        }
        cluster.create_servers().await;
        cluster.wait_for_ensemble().await;
        drop(startup_lock);

        cluster
    }

    /// Creates the cluster's network and hosts, without starting any server.
    fn provision(sandbox: &Sandbox, options: ClusterOptions) -> Self {
        let cluster_number = sandbox.next_cluster();
        sandbox.network().add_bridge(cluster_number);

        let host_numbers: Vec<u8> = (1..=options.hosts).collect();
        let member_numbers = if options.standalone {
            vec![options.hosts + 1]
        } else {
            host_numbers.clone()
        };
        let ensemble: Vec<Ipv4Addr> = member_numbers
            .iter()
            .map(|number| sandbox.network().address(cluster_number, *number))
            .collect();

        let folder = sandbox.folder().join(&options.name);
        let authority = Authority::new("live");
        let new_host = |number| {
            let host = make_host(
                sandbox,
                &options,
                &authority,
                cluster_number,
                number,
                &ensemble,
                &folder,
            );
            Arc::new(host)
        };
        let hosts: Vec<Arc<Host>> = host_numbers.into_iter().map(new_host).collect();
        let members = if options.standalone {
            member_numbers.into_iter().map(new_host).collect()
        } else {
            hosts.clone()
        };

        let addresses: Vec<String> = ensemble
            .iter()
            .map(|member| format!("{member}:{ZOOKEEPER_PORT}"))
            .collect();
        let tree = Arc::new(Tree::new(addresses.join(","), options.node(), options.zookeeper_auth()));

        Self {
            hosts,
            members,
            tree,
            sandbox: sandbox.clone(),
            options,
        }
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

        let _startup_lock = lock_startup().await;
        self.tree.clear().await;
        self.create_servers().await;
    }

    /// Starts mysqld with a new data directory on every host, and sets up replication.
    async fn create_servers(&self) {
        self.on_each(async |cluster, host| {
            let template = cluster.sandbox.mysql(cluster.options.version, "data-template");
            if let Some(megabytes) = cluster.options.small_disks {
                cluster.mount_data_disk(&host.name, megabytes);
            }
            tokio::task::block_in_place(|| fill_data_directory(host, &template));
            cluster.start_mysqld(&host.name).await;
        })
        .await;

        self.set_up_replication().await;
        self.create_own_accounts().await;
        if self.options.past != Some(Past::None) {
            self.create_past().await;
        }
    }

    /// Returns the `host:port` of each ZooKeeper member.
    pub fn ensemble(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| format!("{}:{ZOOKEEPER_PORT}", member.address))
            .collect()
    }

    /// Returns the value of `init --zookeeper` for the plain ports, followed by the option that accepts them.
    pub fn in_clear_text(&self) -> String {
        format!("{} --set zookeeper.clear_text=true", self.ensemble().join(","))
    }

    /// Sets the nice value of this cluster's processes and of this test's threads. Raising the priority needs root,
    /// and has no effect otherwise.
    pub fn renice(&self, nice: i32) {
        let mut threads = Vec::new();
        for host in self.hosts.iter().chain(&self.members) {
            for kind in Kind::ALL {
                if let Some(pid) = host.pid(kind) {
                    threads.extend(threads_of(pid));
                }
            }
        }

        // The sandbox names all of a test's threads after the test.
        let test_name = thread_name(Path::new("/proc/thread-self"));
        for thread in threads_of(std::process::id()) {
            if thread_name(&thread) == test_name {
                threads.push(thread);
            }
        }

        for thread in threads {
            if let Some(id) = thread_id(&thread) {
                // The thread may have ended.
                setpriority_process(Some(id), nice).unwrap_or_default();
            }
        }
    }

    /// Returns the host of that name. Panics if there is none.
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

        let host = self.host(name);
        let template = self.sandbox.mysql(self.options.version, "data-template");
        empty_directories(host);
        fill_data_directory(host, &template);
    }

    /// Kills a host's mysqld and gives it a new data directory. The agent, the guard and their state remain.
    pub fn erase_data(&self, name: &str) {
        let host = self.host(name);
        host.kill(Kind::Mysqld);

        let template = self.sandbox.mysql(self.options.version, "data-template");
        std::fs::remove_dir_all(host.data_directory()).expect("the data directory can be deleted");
        fill_data_directory(host, &template);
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

        let what = format!("mysqld on {} answers", host.name);
        wait_for(&what, START_TIMEOUT, async || {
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

    /// Returns the writable host. Panics unless there is exactly one.
    pub async fn writable_host(&self) -> Arc<Host> {
        let mut writable = Vec::new();
        for host in &self.hosts {
            let is_writable = answer_unless_exited(host, async || host.is_writable().await).await;
            if is_writable == Some(true) {
                writable.push(Arc::clone(host));
            }
        }

        let names: Vec<&str> = writable.iter().map(|host| host.name.as_str()).collect();
        assert_eq!(names.len(), 1, "expected exactly one writable server, found {names:?}");
        writable.remove(0)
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

    /// Runs `action` on all hosts concurrently.
    pub(super) async fn on_each(&self, action: impl AsyncFn(&Self, &Host)) {
        futures_util::future::join_all(self.hosts.iter().map(|host| action(self, host))).await;
    }

    /// Writes the PIDs of the running processes to a marker file, so that later tests do not delete their directories.
    fn mark_as_left_running(&self) {
        let mut pids = Vec::new();
        for host in &self.hosts {
            for kind in Kind::ALL {
                if host.is_running(kind)
                    && let Some(pid) = host.pid(kind)
                {
                    pids.push(pid.to_string());
                }
            }
        }

        for folder in [self.sandbox.folder(), self.sandbox.sockets()] {
            std::fs::write(folder.join(LEFT_RUNNING), pids.join(" ")).unwrap_or_default();
        }
    }

    /// Prints each server's state and the end of each agent's log.
    fn print_diagnostics(&self) {
        for host in &self.hosts {
            eprintln!("\n---- {}\n{}", host.name, host.server_diagnostics());
            let tail = host.log_tail(Kind::Agent, 25);
            if !tail.is_empty() {
                eprintln!("\n---- the end of {}\n{tail}", host.log(Kind::Agent).display());
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_diagnostics();
        } else if self.sandbox.orphan_policy() == OrphanPolicy::Free {
            self.mark_as_left_running();
            return;
        }

        for host in self.hosts.iter().chain(&self.members) {
            host.kill_all();
        }
    }
}

/// Returns the `/proc` directory of each thread of a process. The list is empty if the process is gone.
fn threads_of(pid: u32) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
        return Vec::new();
    };
    entries.flatten().map(|entry| entry.path()).collect()
}

/// Reads a thread's name from its `/proc` directory. Returns `None` if the thread has ended.
fn thread_name(directory: &Path) -> Option<Vec<u8>> {
    std::fs::read(directory.join("comm")).ok()
}

/// Parses a thread's id from the name of its `/proc` directory.
fn thread_id(directory: &Path) -> Option<Pid> {
    let name = directory.file_name()?.to_str()?;
    Pid::from_raw(name.parse().ok()?)
}
