//! A standalone mysqld for one test.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mysql_ha_agent::mysql::connection::{Connection, Location, Row, Target};

use crate::{mysqld_options, ports, process};

/// A timeout that only a failing test reaches.
pub const LONG: Duration = Duration::from_secs(30);
static NEXT_ID: AtomicU32 = AtomicU32::new(1);

pub struct Server {
    folder: tempfile::TempDir,
    child: Child,
    id: u32,
    port: u16,
}

impl Server {
    /// Starts a writable server from the data template.
    pub async fn start() -> Self {
        Self::start_with(|_| Vec::new()).await
    }

    /// Like `start`, with extra options. The closure receives the server's directory.
    pub async fn start_with(options: impl FnOnce(&Path) -> Vec<String>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        create_data_directory(folder.path());

        let port = ports::free();
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let extra_options = options(folder.path());
        let extra_options: Vec<&str> = extra_options.iter().map(String::as_str).collect();
        let child = launch(folder.path(), port, id, &extra_options);

        let server = Self {
            folder,
            child,
            id,
            port,
        };
        server.wait_until_ready().await;
        server
    }

    /// Restarts the server after [`Server::kill`].
    pub async fn restart(&mut self) {
        self.restart_with(&[]).await;
    }

    /// Like `restart`, with extra options.
    pub async fn restart_with(&mut self, options: &[&str]) {
        self.child = launch(self.folder.path(), self.port, self.id, options);
        self.wait_until_ready().await;
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns the error log, including earlier runs.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log.err")).unwrap()
    }

    /// Restarts the server without waiting, for tests in which it never becomes ready.
    pub fn begin_start(&mut self) {
        self.child = launch(self.folder.path(), self.port, self.id, &[]);
    }

    /// Waits for the server to exit.
    pub async fn ended(&mut self) -> ExitStatus {
        let ended = async {
            loop {
                match self.child.try_wait().unwrap() {
                    Some(status) => return status,
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        tokio::time::timeout(LONG, ended).await.expect("mysqld exits in time")
    }

    /// Sends SIGTERM and returns the exit status, even if the server had already exited.
    pub async fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.ended().await
    }

    /// Sends a signal. For `STOP`, waits until all threads have stopped, since each first finishes its kernel work.
    pub fn signal(&self, name: &str) {
        let sent = Command::new("kill")
            .args(["-s", name, &self.child.id().to_string()])
            .status();
        assert!(sent.unwrap().success());

        if name == "STOP" {
            process::wait_until_stalled(self.child.id());
        }
    }

    async fn wait_until_ready(&self) {
        let trying = async {
            while Connection::open(&self.root(), LONG).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if tokio::time::timeout(LONG, trying).await.is_err() {
            panic!("mysqld did not start:\n{}", self.log());
        }
    }

    /// Returns the server's temporary directory.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn socket(&self) -> PathBuf {
        self.folder.path().join("s")
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the login of the agent's account, through the socket.
    pub fn agent(&self) -> Target {
        Target::new(Location::Socket(self.socket()), "agent", "agent-secret")
    }

    /// Returns the login of root, through the socket.
    pub fn root(&self) -> Target {
        Target::new(Location::Socket(self.socket()), "root", "")
    }

    /// Returns the login of the application's account, through the socket.
    pub fn app(&self) -> Target {
        Target::new(Location::Socket(self.socket()), "app", "app-secret")
    }

    /// Connects as root, with retries. A fence also kills administrator logins in progress. The next login may then get
    /// the killed connection's handshake and hang (see `fence` in `src/mysql/peer.rs`).
    pub async fn login(&self) -> Connection {
        for _ in 0..2 {
            if let Ok(connection) = Connection::open(&self.root(), LONG / 3).await {
                return connection;
            }
        }
        Connection::open(&self.root(), LONG).await.unwrap()
    }

    /// Runs statements in order as root.
    pub async fn root_runs(&self, statements: &[&str]) {
        let mut root = self.login().await;
        for sql in statements {
            root.run(sql, LONG)
                .await
                .unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
    }

    /// Kills all sessions of `user`, ignoring those that have already ended.
    pub async fn kill_sessions_of(&self, user: &str) {
        const NO_SUCH_THREAD: u16 = 1094;
        let mut root = self.login().await;
        let sessions = format!("SELECT ID AS id FROM performance_schema.processlist WHERE USER = '{user}'");
        for session in root.rows(&sessions, LONG).await.unwrap() {
            match root.run(&format!("KILL {}", session.text_or_empty("id")), LONG).await {
                Err(error) if error.code() == Some(NO_SUCH_THREAD) => {}
                other => other.unwrap(),
            }
        }
    }

    /// Runs a query as root, and returns its row.
    pub async fn row(&self, sql: &str) -> Row {
        self.login().await.row(sql, LONG).await.unwrap()
    }

    /// Evaluates an SQL expression as text.
    pub async fn value(&self, expression: &str) -> String {
        value(&mut self.login().await, expression).await
    }

    /// Undoes a fence: enables writes and clears `offline_mode`.
    pub async fn reopen(&self) {
        self.root_runs(&["SET GLOBAL super_read_only=OFF, GLOBAL read_only=OFF, GLOBAL offline_mode=OFF"])
            .await;
    }

    pub async fn uuid(&self) -> String {
        self.value("@@server_uuid").await
    }

    /// Waits until an SQL condition is true.
    pub async fn until(&self, condition: &str) {
        until(&mut self.login().await, condition).await;
    }

    /// Starts replicating from `source` and waits to catch up.
    ///
    /// The replica reconnects every second, like those that the agent configures. By default it would wait a minute
    /// after finding a fenced source offline. The default of ten retries (9.x) is also too few on a busy machine.
    pub async fn replicate_from(&self, source: &Server) {
        let change = format!(
            "CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT={}, SOURCE_USER='repl', \
             SOURCE_PASSWORD='repl-secret', SOURCE_AUTO_POSITION=1, GET_SOURCE_PUBLIC_KEY=1, SOURCE_CONNECT_RETRY=1, \
             SOURCE_RETRY_COUNT=1000",
            source.port
        );
        self.root_runs(&[&change, "START REPLICA", "SET GLOBAL super_read_only=ON"])
            .await;
        self.catch_up(source).await;
    }

    /// Waits until this server has applied all that `source` has executed so far.
    pub async fn catch_up(&self, source: &Server) {
        let executed = source.value("@@global.gtid_executed").await;
        self.until(&format!("WAIT_FOR_EXECUTED_GTID_SET('{executed}', 1) = 0"))
            .await;
    }
}

/// Evaluates an SQL expression as text.
async fn value(connection: &mut Connection, expression: &str) -> String {
    let sql = format!("SELECT CAST({expression} AS CHAR) AS v");
    connection.row(&sql, LONG).await.unwrap().text_or_empty("v")
}

/// Waits until an SQL condition is true, using an existing connection.
pub async fn until(connection: &mut Connection, condition: &str) {
    let waiting = async {
        while value(connection, condition).await != "1" {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LONG, waiting)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for: {condition}"));
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes a keyring configuration in `folder` and returns the options for binary log encryption.
pub fn encrypted(folder: &Path) -> Vec<String> {
    add_keyring(&folder.join("data"));
    vec!["--binlog-encryption=ON".to_owned()]
}

/// Gives the data directory `data` a keyring, whose keys are beside it.
pub fn add_keyring(data: &Path) {
    let manifest = r#"{"components": "file://component_keyring_file"}"#;
    std::fs::write(data.join("mysqld.my"), manifest).unwrap();

    let keys = data.with_file_name("keys");
    let config = format!(r#"{{"path": "{}", "read_only": false}}"#, keys.display());
    std::fs::write(data.join("component_keyring_file.cnf"), config).unwrap();
}

/// Copies the data template to `data` in `folder`, and assigns a random `server_uuid`.
fn create_data_directory(folder: &Path) {
    let template = path_from_env("MYSQLD_TEMPLATE", "target/servers/data-template");
    // Copy sparsely: three quarters of the template are zeros.
    let copied = Command::new("cp")
        .args(["-a", "--reflink=auto", "--sparse=always"])
        .arg(template)
        .arg(folder.join("data"))
        .status();
    assert!(copied.unwrap().success(), "no data template: run tests/servers first");

    // Servers that start simultaneously may generate the same UUID, which prevents replication between them.
    let uuid = mysql_ha_agent::os::clock::new_instance().unwrap();
    std::fs::write(folder.join("data/auto.cnf"), format!("[auto]\nserver-uuid={uuid}\n")).unwrap();
}

/// Spawns mysqld with its files in `folder` and with `id` as its `server_id`. Does not wait for it.
fn launch(folder: &Path, port: u16, id: u32, options: &[&str]) -> Child {
    let path_of = |name: &str| folder.join(name).display().to_string();

    // The parent-death signal kills mysqld however the test exits.
    Command::new("setpriv")
        .args(["--pdeathsig", "KILL"])
        .arg(path_from_env("MYSQLD", "target/servers/bin/mysqld"))
        .args([
            format!("--datadir={}", path_of("data")),
            format!("--socket={}", path_of("s")),
        ])
        .args([
            format!("--log-error={}", path_of("log.err")),
            format!("--port={port}"),
            format!("--server-id={id}"),
        ])
        .args([
            "--bind-address=127.0.0.1",
            "--gtid-mode=ON",
            "--enforce-gtid-consistency=ON",
            "--log-bin=binlog",
        ])
        .args(["--relay-log=relay", "--relay-log-recovery=OFF", "--event-scheduler=OFF"])
        .args(mysqld_options::QUICK)
        // These tests do not use the statement history.
        .args(["", "-long"].map(|which| format!("--performance-schema-events-statements-history{which}-size=0")))
        .arg("--plugin-load-add=rpl_semi_sync_source=semisync_source.so;rpl_semi_sync_replica=semisync_replica.so")
        .args(options)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Returns the path in an environment variable, or else `default` relative to the repository.
fn path_from_env(variable: &str, default: &str) -> PathBuf {
    match std::env::var_os(variable) {
        Some(path) => PathBuf::from(path),
        None => crate::repository().join(default),
    }
}
