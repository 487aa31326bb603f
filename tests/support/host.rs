//! A test host: process control, files and SQL access.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mysql_async::prelude::{FromRow, Queryable};
use rustix::process::Signal;

use super::network::{Namespace, ZOOKEEPER_PORT};
use super::process::{OrphanPolicy, Process, command};
use super::sql;

/// What runs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The host's member of the ensemble.
    Zookeeper,
    /// The MySQL server.
    Mysqld,
    /// `mysql-ha-agent run`.
    Agent,
    /// `mysql-ha-agent guard`.
    Guard,
}

impl Kind {
    /// All process kinds.
    pub const ALL: [Self; 4] = [Self::Zookeeper, Self::Mysqld, Self::Agent, Self::Guard];

    /// The name of the log in the host's folder.
    pub fn log(self) -> &'static str {
        match self {
            Self::Zookeeper => "zookeeper.log",
            Self::Mysqld => "mysqld.log",
            Self::Agent => "agent.log",
            Self::Guard => "guard.log",
        }
    }
}

/// The client port of a ZooKeeper member that was restarted in standalone mode.
pub const ALONE_PORT: u16 = 22181;

/// The data directory's name in the host's folder.
pub(super) const DATA: &str = "mysql";

/// The command line that starts a process.
pub(super) struct Launch {
    pub(super) program: PathBuf,
    pub(super) arguments: Vec<String>,
}

/// A test host. Processes are tracked by PID and never signalled after they exit.
pub struct Host {
    /// Its name: db1, db2, ….
    pub name: String,
    /// Where its servers listen.
    pub address: Ipv4Addr,
    pub folder: PathBuf,
    pub(super) socket: PathBuf,
    pub(super) orphan_policy: OrphanPolicy,
    /// The host's namespaces, or `None` in loopback mode.
    pub(super) namespace: Option<Namespace>,
    /// Indexed by [`Kind`].
    pub(super) launches: [Launch; 4],
    /// Extra environment variables for the agent, the guard and subcommands.
    pub(super) environment: Vec<(String, String)>,
    /// Whether mysqld requires TLS.
    pub(super) secure: bool,
    /// Options that an operator has added to mysqld's configuration.
    pub(super) added_options: Mutex<Vec<String>>,
    pub(super) processes: Mutex<[Option<Process>; 4]>,
}

impl Host {
    fn processes(&self) -> MutexGuard<'_, [Option<Process>; 4]> {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a process that is not running.
    pub fn start(&self, kind: Kind) {
        self.start_with(kind, &[]);
    }

    /// Like `start`, with extra environment variables.
    pub fn start_with(&self, kind: Kind, extra_env: &[(String, String)]) {
        let slot = &mut self.processes()[kind as usize];
        let running = slot.as_mut().is_some_and(Process::is_running);
        assert!(!running, "{kind:?} on {} is already running", self.name);

        let launch = &self.launches[kind as usize];
        *slot = Some(self.spawn(kind, &launch.program, &launch.arguments, extra_env));
    }

    /// Gives mysqld another option from its next start on.
    pub fn add_mysqld_option(&self, option: &str) {
        self.added_options
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(option.to_owned());
    }

    /// Like `start`, with another build of the agent or the guard.
    pub fn start_build(&self, kind: Kind, program: &Path) {
        assert!(!self.is_running(kind), "{kind:?} on {} is already running", self.name);

        let arguments = &self.launches[kind as usize].arguments;
        let process = self.spawn(kind, program, arguments, &[]);

        self.processes()[kind as usize] = Some(process);
    }

    /// Starts `program` in the host's namespaces, with its output in the log of `kind`.
    fn spawn(&self, kind: Kind, program: &Path, arguments: &[String], extra_env: &[(String, String)]) -> Process {
        let mut arguments = arguments.to_vec();
        if matches!(kind, Kind::Mysqld) {
            arguments.extend_from_slice(&self.added_options.lock().unwrap_or_else(PoisonError::into_inner));
        }

        let namespace = self.namespace.as_ref().map(Namespace::pid);
        Process::start(
            self.orphan_policy,
            namespace,
            program,
            &arguments,
            &[&self.environment, extra_env].concat(),
            &self.log(kind),
        )
    }

    /// Restarts a killed ZooKeeper member in standalone mode with its existing data, on a port that no agent uses.
    pub fn start_zookeeper_alone(&self) {
        let ensemble_config = std::fs::read_to_string(self.folder.join("zoo.cfg")).expect("the file exists");
        let without_peers: String = ensemble_config
            .lines()
            .filter(|line| !line.starts_with("server."))
            .map(|line| format!("{line}\n"))
            .collect();
        let port_line = |port: u16| format!("clientPort={port}\n");
        let config = without_peers.replace(&port_line(ZOOKEEPER_PORT), &port_line(ALONE_PORT));

        let file = self.folder.join("alone.cfg");
        std::fs::write(&file, config).expect("the file is writable");

        let program = &self.launches[Kind::Zookeeper as usize].program;
        let process = self.spawn(Kind::Zookeeper, program, &[file.display().to_string()], &[]);
        self.processes()[Kind::Zookeeper as usize] = Some(process);
    }

    /// Restarts the ZooKeeper member without its data, so that it resyncs from the leader.
    pub fn empty_zookeeper(&self) {
        self.kill(Kind::Zookeeper);
        let data = self.folder.join("zookeeper/version-2");
        std::fs::remove_dir_all(&data).unwrap_or_else(|error| panic!("{}: {error}", data.display()));
        self.start(Kind::Zookeeper);
    }

    /// Sends SIGKILL and waits for the exit. Does nothing if the process is not running.
    pub fn kill(&self, kind: Kind) {
        if let Some(process) = &mut self.processes()[kind as usize] {
            process.kill();
        }
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&self, kind: Kind) -> ExitStatus {
        let process = self.processes()[kind as usize].take();
        let mut process = process.unwrap_or_else(|| panic!("{kind:?} on {} was never started", self.name));

        // A shutdown can cut off a transaction that is being received. The applier then waits 60 s for the rest
        // (`SLAVE_WAIT_GROUP_DONE` in MySQL's source).
        let limit = Duration::from_secs(if matches!(kind, Kind::Mysqld) { 90 } else { 30 });
        process.terminate(&format!("{kind:?} on {}", self.name), limit).await
    }

    /// Sends SIGSTOP. The process keeps its connections but does not respond.
    pub fn pause(&self, kind: Kind) {
        self.signal(kind, Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self, kind: Kind) {
        self.signal(kind, Signal::CONT);
    }

    /// Sends any other signal to a running process.
    pub fn signal(&self, kind: Kind, signal: Signal) {
        assert!(self.is_running(kind), "{kind:?} on {} is not running", self.name);
        if let Some(process) = &mut self.processes()[kind as usize] {
            process.signal(signal);
        }
    }

    /// Crashes a mysqld that runs with `--core-file`, and lets it write up to `max_bytes` of its core.
    pub fn crash_with_core(&self, max_bytes: u64) {
        let pid = self.pid(Kind::Mysqld).expect("mysqld was started");
        command(&["prlimit", &format!("--pid={pid}"), &format!("--core={max_bytes}")]);
        self.signal(Kind::Mysqld, Signal::SEGV);
    }

    /// Sends a signal unless the process has exited, for example because of another fault.
    pub fn signal_if_running(&self, kind: Kind, signal: Signal) {
        if let Some(process) = &mut self.processes()[kind as usize] {
            process.signal(signal);
        }
    }

    /// Starts the process if it is not running, as systemd would.
    pub fn start_if_ended(&self, kind: Kind) {
        if !self.is_running(kind) {
            self.start(kind);
        }
    }

    /// Returns whether the process was started and `stop` has not been called since.
    pub fn was_started(&self, kind: Kind) -> bool {
        self.processes()[kind as usize].is_some()
    }

    /// Returns whether the process is running.
    pub fn is_running(&self, kind: Kind) -> bool {
        self.processes()[kind as usize]
            .as_mut()
            .is_some_and(Process::is_running)
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&self, kind: Kind) -> Option<ExitStatus> {
        self.processes()[kind as usize].as_mut().and_then(Process::exit_status)
    }

    /// The pid of a process that was started.
    pub fn pid(&self, kind: Kind) -> Option<u32> {
        self.processes()[kind as usize].as_ref().map(Process::pid)
    }

    /// Pauses all processes, as in a suspended VM.
    pub fn pause_all(&self) {
        for process in self.processes().iter_mut().flatten() {
            process.signal(Signal::STOP);
        }
    }

    /// Resumes all processes.
    pub fn resume_all(&self) {
        for process in self.processes().iter_mut().flatten() {
            process.signal(Signal::CONT);
        }
    }

    /// Kills all processes at once, by signalling all of them before waiting for any.
    pub fn kill_all(&self) {
        let mut processes = self.processes();
        // The agent dies before mysqld, or it could notice the exit and release its lease.
        for process in processes.iter_mut().rev().flatten() {
            process.signal(Signal::KILL);
        }
        for process in processes.iter_mut().flatten() {
            process.kill();
        }
    }

    /// Runs a command in the host's namespaces and returns its stdout. Panics if it fails.
    pub fn run(&self, args: &[&str]) -> String {
        match &self.namespace {
            Some(namespace) => namespace.run(args),
            None => command(args),
        }
    }

    /// Returns mysqld's data directory. Read it through [`Host::run`], because it may be a mount of this host only.
    pub fn data_directory(&self) -> PathBuf {
        self.folder.join(DATA)
    }

    /// Returns the agent's `state_dir`. Read it through [`Host::run`], because it may be a mount of this host only.
    pub fn state_directory(&self) -> PathBuf {
        self.folder.join("state")
    }

    /// Where the output of a process goes.
    pub fn log(&self, kind: Kind) -> PathBuf {
        self.folder.join(kind.log())
    }

    /// The configuration file of the agent.
    pub fn config(&self) -> PathBuf {
        self.folder.join("agent.yaml")
    }

    /// Changes a key in the agent's configuration file, without reloading.
    pub fn configure(&self, key: &str, value: impl Into<serde_json::Value>) {
        super::options::change(&self.config(), key, value.into());
    }

    /// Changes a key in the agent's configuration file and sends SIGHUP.
    pub fn reload_with(&self, key: &str, value: impl Into<serde_json::Value>) {
        self.configure(key, value);
        self.signal(Kind::Agent, Signal::HUP);
    }

    /// The server's Unix socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Runs a query as root.
    pub async fn try_query<T: FromRow + Send + 'static>(&self, statement: &str) -> Result<Vec<T>, sql::Failure> {
        sql::query(&self.socket, statement)
            .await
            .map_err(|failure| format!("{}: {failure}", self.name))
    }

    /// Runs a query as root. Panics on failure.
    pub async fn query<T: FromRow + Send + 'static>(&self, statement: &str) -> Vec<T> {
        self.try_query(statement)
            .await
            .unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// Runs a single-value query as root. Panics if it fails or returns no row.
    pub async fn value<T: mysql_async::prelude::FromValue + Send + 'static>(&self, statement: &str) -> T {
        let rows: Vec<(T,)> = self.query(statement).await;
        let Some((value,)) = rows.into_iter().next() else {
            panic!("{}: `{statement}` returned no row", self.name);
        };
        value
    }

    /// Runs statements as root on one connection.
    pub async fn execute(&self, statements: &[&str]) {
        let conn = self.connect_and_execute(statements).await;
        let _ = conn.disconnect().await;
    }

    /// Returns the process list and replication status for a failure report. Uses the `mysql` client, because the
    /// caller cannot run async code.
    pub fn server_diagnostics(&self) -> String {
        const QUERIES: &str = "SELECT PROCESSLIST_ID AS ID, PROCESSLIST_USER AS USER, PROCESSLIST_HOST AS HOST, \
              PROCESSLIST_COMMAND AS COMMAND, PROCESSLIST_TIME AS TIME, PROCESSLIST_STATE AS STATE, \
              LEFT(SQL_TEXT, 100) AS LAST_STATEMENT \
            FROM performance_schema.threads LEFT JOIN performance_schema.events_statements_current USING (THREAD_ID) \
            WHERE PROCESSLIST_ID IS NOT NULL; \
            SELECT SERVICE_STATE, LAST_ERROR_MESSAGE, LAST_HEARTBEAT_TIMESTAMP, LAST_QUEUED_TRANSACTION, \
              QUEUEING_TRANSACTION \
            FROM performance_schema.replication_connection_status; \
            SELECT @@global.gtid_executed";

        let client = super::sandbox::repository().join("target/servers/bin/mysql");
        let output = std::process::Command::new("timeout")
            .args(["--signal=KILL", "3"])
            .arg(client)
            .arg(format!("--socket={}", self.socket.display()))
            .args(["--user=root", "--batch", "--execute", QUERIES])
            .output();

        match output {
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            Err(error) => error.to_string(),
        }
    }

    /// Connects as the application over TCP if `client` is set, otherwise as root through the socket.
    pub async fn connect(&self, client: bool) -> Result<mysql_async::Conn, sql::Failure> {
        let address = std::net::SocketAddrV4::new(self.address, super::MYSQL_PORT);
        if client {
            sql::connect_app(address, self.secure).await
        } else {
            sql::connect_root(&self.socket).await
        }
    }

    /// Runs a statement as root and returns the open connection, for example to hold a lock.
    pub async fn hold(&self, statement: &str) -> mysql_async::Conn {
        self.connect_and_execute(&[statement]).await
    }

    /// Runs statements as root on a new connection, and returns it. Panics on failure.
    async fn connect_and_execute(&self, statements: &[&str]) -> mysql_async::Conn {
        let mut conn = sql::connect_root(&self.socket)
            .await
            .unwrap_or_else(|failure| panic!("{}: {failure}", self.name));

        for statement in statements {
            conn.query_drop(*statement)
                .await
                .unwrap_or_else(|error| panic!("{}: `{statement}`: {error}", self.name));
        }
        conn
    }

    /// Whether clients may write: neither read-only nor offline. An error when the server does not answer.
    pub async fn is_writable(&self) -> Result<bool, sql::Failure> {
        let rows: Vec<(bool,)> = self
            .try_query("SELECT NOT @@global.read_only AND NOT @@global.offline_mode")
            .await?;
        Ok(rows.first().is_some_and(|(writable,)| *writable))
    }

    /// Returns the last lines of a log for a failure report, or an empty string if the log cannot be read.
    pub fn log_tail(&self, kind: Kind, lines: usize) -> String {
        let path = self.log(kind);
        // Skip a FIFO, which a test uses to block logging.
        if !path.is_file() {
            return String::new();
        }

        let bytes = std::fs::read(path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let all_lines: Vec<&str> = text.lines().collect();
        let tail_start = all_lines.len().saturating_sub(lines);
        all_lines[tail_start..].join("\n")
    }
}
