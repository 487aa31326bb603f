//! Runs MySQL's own client, which defines how a dump is split into statements.

use std::io::{self, BufWriter, Write};
use std::process::{Command, Output, Stdio};

use super::dump::Dump;
use super::error::RestoreError;
use crate::mysql::admin::restored::AdminLogin;
use crate::mysql::connection::{Location, Target};
use crate::mysql::sessions::unlogged::DISABLE_LOGGING;

/// The session settings for a load. Tables must keep their definitions, whatever the server now requires of new ones.
const SESSION: &str = "sql_require_primary_key=OFF, autocommit=ON /*!80030 , sql_generate_invisible_primary_key=OFF */";

/// Proves that the client works, and reaches the server with this UUID.
pub(super) fn check(admin: &Target, server_uuid: &str) -> Result<(), RestoreError> {
    let output = command(admin)
        .arg("--execute=SELECT @@server_uuid")
        .output()
        .map_err(cannot_run)?;
    check_exit(&output)?;

    if !String::from_utf8_lossy(&output.stdout).contains(server_uuid) {
        return Err(RestoreError::obstacle(
            "the mysql client reaches another server",
            "check [client] in my.cnf",
        ));
    }
    Ok(())
}

/// Loads a dump without logging. It blocks the thread.
///
/// The dump has an old password for `login`. That is replaced at once, or a crash of mysqld would lock us out.
pub(super) fn load(
    admin: &Target,
    login: &AdminLogin,
    dump: &Dump,
    progress: impl Fn(u64),
) -> Result<(), RestoreError> {
    let mut command = command(admin);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(cannot_run)?;

    let mut input = BufWriter::new(child.stdin.take().expect("stdin is a pipe"));
    let mut is_in_mysql_schema = false;
    let sent = dump.read(progress, |line| {
        let changes_schema = line.starts_with(b"USE `");
        if changes_schema {
            // When the dump leaves the `mysql` schema, the old accounts have just been loaded.
            if is_in_mysql_schema {
                writeln!(input, "{};", login.store_password()).map_err(cannot_run)?;
            }
            is_in_mysql_schema = line.starts_with(b"USE `mysql`;");
        }
        input.write_all(line).map_err(cannot_run)
    });
    let flushed = input.flush().map_err(cannot_run);
    drop(input);

    // Report the client's own error first, because it explains a broken pipe.
    let output = child.wait_with_output().map_err(cannot_run)?;
    check_exit(&output)?;
    sent.and(flushed)
}

/// Builds a `mysql` command that logs in as `admin`, with binary logging disabled.
fn command(admin: &Target) -> Command {
    let mut command = Command::new("mysql");
    // `--binary-mode` also disables the client's commands, such as `system`.
    command.args([
        "--batch",
        "--binary-mode",
        "--comments",
        "--skip-force",
        "--skip-reconnect",
        "--max-allowed-packet=1G",
    ]);
    command.arg(format!("--init-command={DISABLE_LOGGING}, {SESSION}"));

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
    command
}

fn check_exit(output: &Output) -> Result<(), RestoreError> {
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let problem = format!(
        "the mysql client has failed ({}): {:.500}",
        output.status,
        stderr.trim()
    );
    Err(RestoreError::Obstacle(problem.into()))
}

fn cannot_run(error: io::Error) -> RestoreError {
    RestoreError::obstacle(
        format!("cannot run the mysql client: {error}"),
        "install it, and check PATH",
    )
}
