//! One member's container.

use std::fmt;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use serde_json::Value;

use crate::checks::wait_for;
use crate::http::ask_at;
use crate::network::Namespace;
use crate::process::{OrphanPolicy, Process, command};
use crate::sandbox::repository;
use crate::sql::{Failure, connect};
use crate::subcommands::CommandOutput;

pub(super) const HTTP_PORT: u16 = 8008;
const COMMAND_LIMIT: Duration = Duration::from_secs(240);
const SQL_LIMIT: Duration = Duration::from_secs(20);
const VOLUMES: [&str; 2] = ["data", "state"];

/// What happens at a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The step returns an error.
    Fail,
    /// The process is killed after the step.
    Kill,
    /// The whole container is killed after the step.
    Crash,
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Fail => "fail",
            Self::Kill => "kill",
            Self::Crash => "crash",
        })
    }
}

/// A container and its volumes. It is killed on drop.
pub struct Container {
    pub name: &'static str,
    pub(super) address: Ipv4Addr,
    folder: PathBuf,
    namespace: Namespace,
    engine: Option<Process>,
}

impl Container {
    pub(super) fn new(parent: &Path, name: &'static str, address: Ipv4Addr, namespace: Namespace) -> Self {
        let container = Self {
            name,
            address,
            folder: parent.join(name),
            namespace,
            engine: None,
        };
        container.empty_volumes();
        container
    }

    /// Starts the container, and restarts it whenever it ends. Does not wait for it.
    pub fn start(&mut self) {
        assert!(self.engine.is_none(), "{} is running", self.name);
        self.engine = Some(Process::start(
            OrphanPolicy::Bound,
            Some(self.namespace.pid()),
            &engine_script(),
            &["run".to_owned(), self.folder.display().to_string()],
            &[],
            &self.folder.join("container.log"),
        ));
    }

    /// Kills the container, and waits until its processes have ended.
    pub async fn kill(&mut self) {
        self.engine.take().expect("the container is running").kill();

        // Process 1 becomes a zombie only after all the others have ended.
        let status_file = self.init_process().join("status");
        wait_for(
            "the container has ended",
            COMMAND_LIMIT,
            async || match fs::read_to_string(&status_file) {
                Ok(status) if !status.contains("(zombie)") => Err(status),
                _ => Ok(()),
            },
        )
        .await;
        fs::remove_file(self.folder.join("pid")).unwrap_or_default();
    }

    /// Returns the volume that is mounted at `/var/lib/mysql`.
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Returns the volume that is mounted at `/var/lib/mysql-ha-agent`.
    pub fn state_directory(&self) -> PathBuf {
        self.folder.join("state")
    }

    /// Gives a stopped container new volumes.
    pub fn empty_volumes(&self) {
        for volume in VOLUMES {
            fs::remove_dir_all(self.folder.join(volume)).unwrap_or_default();
            fs::create_dir_all(self.folder.join(volume)).unwrap();
        }
    }

    /// Copies the volumes of a stopped container into this one's, which must be empty.
    pub fn copy_volumes_of(&self, origin: &Container) {
        let destination = self.folder.display().to_string();
        for volume in VOLUMES {
            let source = origin.folder.join(volume).display().to_string();
            command(&["cp", "-a", "--sparse=always", &source, &destination]);
        }
    }

    /// From now on, interrupts the first step whose name contains each text. An empty text selects every step, and
    /// the seed then turns some kills into crashes. `!TEXT` does the same, but spares the steps with that text.
    /// `image/interrupt.py` names the steps.
    pub fn interrupt_at(&self, faults: &[(Fault, &str)]) {
        let mut lines = vec![crate::search::seed().to_string()];
        for (fault, part) in faults {
            lines.push(format!("{fault} {part}"));
        }
        fs::write(self.folder.join("faults"), lines.join("\n")).unwrap();
    }

    /// Returns `FAULT STEP` for each interruption so far.
    pub fn interruptions(&self) -> Vec<String> {
        self.read("interrupted").lines().map(str::to_owned).collect()
    }

    /// Returns the container's output, including that of earlier starts.
    pub fn log(&self) -> String {
        self.read("container.log")
    }

    /// Runs a subcommand in the container.
    pub async fn subcommand(&self, args: &[&str]) -> CommandOutput {
        self.subcommand_with_input(args, Stdio::null()).await
    }

    /// Like [`Self::subcommand`], with `input` on stdin.
    pub async fn subcommand_with_input(&self, args: &[&str], input: Stdio) -> CommandOutput {
        let mut command = tokio::process::Command::new(engine_script());
        command.arg("exec").arg(&self.folder).arg("mysql-ha-agent").args(args);
        command.stdin(input).kill_on_drop(true);

        let output = tokio::time::timeout(COMMAND_LIMIT, command.output())
            .await
            .unwrap_or_else(|_| panic!("{args:?} did not exit within {COMMAND_LIMIT:?}"))
            .expect("the engine can be started");
        CommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns the status from the agent, which is cheaper than the subcommand.
    pub async fn status(&self) -> Result<Value, Failure> {
        let response = ask_at((self.address, HTTP_PORT), "/status").await?;
        serde_json::from_str(&response.body).map_err(|_| response.body.clone())
    }

    /// Logs in through the socket.
    pub async fn login(&self, user: &str, password: &str) -> Result<Conn, Failure> {
        let socket = self.init_process().join("root/run/mysqld/mysqld.sock");
        let options = OptsBuilder::default().user(Some(user)).pass(Some(password));
        connect(options.socket(socket.to_str()), SQL_LIMIT).await
    }

    /// Runs SQL as root, with the password that the member has in use. A result must have one column.
    pub async fn query(&self, sql: &str) -> Result<Vec<String>, Failure> {
        let mut connection = self.login("root", &self.password_in_use("root")).await?;

        let answer = tokio::time::timeout(SQL_LIMIT, connection.query::<String, _>(sql)).await;
        let rows = answer.map_err(|_| format!("{}: `{sql}`: no answer", self.name))?;
        let _ = connection.disconnect().await;
        rows.map_err(|error| format!("{}: `{sql}`: {error}", self.name))
    }

    /// Returns the single value of a query.
    pub async fn value(&self, sql: &str) -> String {
        self.query(sql).await.unwrap().concat()
    }

    /// Returns the volume's state file, or null.
    pub(super) fn state(&self) -> Value {
        serde_json::from_str(&self.read("data/.mysql-ha-state")).unwrap_or_default()
    }

    /// Returns a password that the member keeps in its volume.
    pub(super) fn password_in_use(&self, kind: &str) -> String {
        let stem = match kind {
            "agent" => "agent.mysql",
            "replication" => "agent.mysql.replication",
            "zookeeper" => "agent.zookeeper.auth",
            other => other,
        };
        let text = self.read(&format!("state/config/{stem}.password"));
        text.trim_end_matches('\n').to_owned()
    }

    /// Returns the directory in `/proc` of the container's process 1.
    fn init_process(&self) -> PathBuf {
        Path::new("/proc").join(self.read("pid").trim())
    }

    fn read(&self, file: &str) -> String {
        let bytes = fs::read(self.folder.join(file)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn print_diagnostics(&self) {
        let files = [
            ("data/.mysql-ha-state", 10),
            ("steps", 15),
            ("mysqld.log", 8),
            ("container.log", 50),
        ];
        for (file, count) in files {
            let text = self.read(file);
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines[lines.len().saturating_sub(count)..].join("\n");
            eprintln!("\n---- {}\n{tail}", self.folder.join(file).display());
        }

        eprintln!("\n---- status on {}", self.name);
        let mut status = std::process::Command::new(engine_script());
        status.arg("exec").arg(&self.folder);
        status.args(["timeout", "10", "mysql-ha-agent", "status"]);
        let _ = status.stdout(std::io::stderr()).status();
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let Some(mut engine) = self.engine.take() else { return };
        if std::thread::panicking() {
            self.print_diagnostics();
        }
        engine.kill();
    }
}

/// Logs in over TCP.
pub(super) async fn login_at(address: Ipv4Addr, user: &str, password: &str) -> Result<Conn, Failure> {
    let options = OptsBuilder::default()
        .ip_or_hostname(address.to_string())
        .prefer_socket(false);
    connect(options.user(Some(user)).pass(Some(password)), Duration::from_secs(5)).await
}

fn engine_script() -> PathBuf {
    repository().join("tests/support/containers/image/engine")
}
