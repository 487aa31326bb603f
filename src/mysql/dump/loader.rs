//! Runs MySQL's own client, which defines how a dump is split into statements. All of it blocks the thread.

use std::io::{self, BufWriter, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Output, Stdio};

use crate::mysql::connection::{Location, Target};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;
use mysql_ha_core::model::message::Message;

/// The largest `max_allowed_packet`.
const MAX_PACKET: u64 = 1 << 30;

/// Tables must keep their definitions, whatever the server now requires of new ones. A pipe may pause for long.
const SESSION: &str = "autocommit=ON, sql_require_primary_key=OFF, innodb_strict_mode=OFF, \
     explicit_defaults_for_timestamp=ON, wait_timeout=31536000 \
     /*!80030 , sql_generate_invisible_primary_key=OFF */ /*!80400 , restrict_fk_on_non_standard_key=OFF */";

/// Whether the load goes into the binary log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Logging {
    Off,
    /// A dump with GTIDs turns it off.
    AsInDump,
}

#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(crate) enum LoadError {
    CannotRun(#[from] io::Error),
    /// The client has ended with this output, which may quote rows.
    Failed(String),
}

impl LoadError {
    /// Returns MySQL's error number, from a line such as `ERROR 1062 (23000) at line 55: Duplicate entry`.
    fn code(&self) -> Option<u32> {
        let Self::Failed(output) = self else { return None };
        let (_, rest) = output.split_once("ERROR ")?;
        rest.split([' ', ':']).next()?.parse().ok()
    }

    /// Returns whether the server has rejected a statement for what it says, so that another attempt would fail too.
    pub(crate) fn is_about_the_dump(&self) -> bool {
        // A full disk, a shutdown, a denied login, an interrupted statement, a lock, and the client's own errors.
        let is_circumstance = |code: u32| {
            matches!(
                code,
                3 | 1021 | 1030 | 1114 | 1053 | 1045 | 1317 | 1205 | 1213 | 1290 | 2000..=2999
            )
        };
        self.code().is_some_and(|code| !is_circumstance(code))
    }

    /// Describes the failure without quoting rows.
    pub(crate) fn summary(&self) -> Message {
        match self.code() {
            Some(code) => Message::new(format!("loading the backup has failed with MySQL's error {code}")),
            None => Message::new("the mysql client has failed"),
        }
    }

    pub(crate) fn message(&self) -> Message {
        match self {
            Self::CannotRun(error) => {
                Message::new(format!("cannot run the mysql client: {error}")).with_hint("install it, and check PATH")
            }
            Self::Failed(output) => Message::new(format!("the mysql client has failed: {output:.500}")),
        }
    }
}

/// Runs one statement through the client, and returns what it prints.
pub(crate) fn query(admin: &Target, sql: &str) -> Result<String, LoadError> {
    let output = client(admin).arg("--skip-column-names").arg("-e").arg(sql).output()?;
    check_exit(&output)?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A running client that takes a dump.
pub(crate) struct Loader {
    child: Child,
    input: BufWriter<ChildStdin>,
}

impl Loader {
    /// Starts the client. `schema` is for a dump that selects none.
    pub(crate) fn start(admin: &Target, logging: Logging, schema: Option<&str>) -> Result<Self, LoadError> {
        // A session keeps the limit with which it began, so the client puts the server's own back at once.
        let raise = format!("SELECT @@global.max_allowed_packet; SET GLOBAL max_allowed_packet={MAX_PACKET}");
        let limit = query(admin, &raise)?;
        let setup = match logging {
            Logging::Off => format!("{DISABLE_LOGGING}, {SESSION}, GLOBAL max_allowed_packet={limit}"),
            Logging::AsInDump => format!("SET SESSION {SESSION}, GLOBAL max_allowed_packet={limit}"),
        };

        let mut command = client(admin);
        command
            .arg(format!("--init-command={setup}"))
            .args(schema.map(|schema| format!("--database={schema}")))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());

        let mut child = command.spawn()?;
        let input = BufWriter::new(child.stdin.take().expect("stdin is a pipe"));
        Ok(Self { child, input })
    }

    /// Passes on a part of the dump. After an error, [`Self::finish`] has the better explanation.
    pub(crate) fn write(&mut self, sql: &[u8]) -> Result<(), LoadError> {
        Ok(self.input.write_all(sql)?)
    }

    /// Waits until the client has run everything.
    pub(crate) fn finish(mut self) -> Result<(), LoadError> {
        let flushed = self.input.flush();
        drop(self.input);

        check_exit(&self.child.wait_with_output()?)?;
        Ok(flushed?)
    }
}

/// Builds a `mysql` command that logs in as `admin`.
fn client(admin: &Target) -> Command {
    let mut command = Command::new("mysql");
    // `--binary-mode` also disables the client's commands, such as `system`.
    command.args([
        "--batch",
        "--binary-mode",
        "--comments",
        "--skip-force",
        "--skip-reconnect",
        "--default-character-set=utf8mb4",
    ]);
    command.arg(format!("--max-allowed-packet={MAX_PACKET}"));

    command.arg(format!("--user={}", admin.user()));
    match admin.location() {
        Location::Socket(path) => command
            .args(["--protocol=SOCKET", "--host=localhost", "--socket"])
            .arg(path),
        Location::Tcp { host, port } => command
            .args(["--protocol=TCP", "--get-server-public-key", "--host", host])
            .arg(format!("--port={port}")),
    };

    // Only our own user can read the environment. A login in the home directory would override it.
    command.env("MYSQL_PWD", admin.password()).env("HOME", "/nonexistent");
    // A closed terminal sends SIGHUP to our process group.
    command.process_group(0);
    command
}

fn check_exit(output: &Output) -> Result<(), LoadError> {
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(LoadError::Failed(format!("{} ({})", stderr.trim(), output.status)))
}
