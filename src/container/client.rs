//! Runs MySQL's client programs as root. Their errors go to our standard error.

use std::io::{self, Read};
use std::process::{Command, ExitStatus, Stdio};

use super::files::cannot;
use super::passwords::Password;
use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::connection::Location;
use crate::os::files::compression::decompressed;
use mysql_ha_core::model::message::Message;

/// Returns a command whose environment leads MySQL's clients to the local server, with root's password.
pub(super) fn with_login(program: &str, config: &Config) -> Result<Command, Message> {
    let mut command = Command::new(program);
    command.env("MYSQL_PWD", Password::Root.in_use()?);
    match own_target(config).location() {
        Location::Socket(path) => command.env("MYSQL_UNIX_PORT", path).env("MYSQL_HOST", "localhost"),
        Location::Tcp { host, port } => command.env("MYSQL_HOST", host).env("MYSQL_TCP_PORT", port.to_string()),
    };
    Ok(command)
}

/// Returns the command for `mysql` or `mysqldump`.
pub(super) fn tool(program: &str, config: &Config) -> Result<Command, Message> {
    let mut command = with_login(program, config)?;
    command.args([
        "--no-defaults",
        "--user=root",
        "--default-character-set=utf8mb4",
        "--max-allowed-packet=1G",
    ]);
    Ok(command)
}

/// Pipes SQL, which may be compressed, into the `mysql` client. It blocks the thread.
pub(super) fn pipe(mut mysql: Command, sql: impl Read) -> Result<(), Message> {
    mysql.args(["--comments", "--skip-reconnect"]).stdin(Stdio::piped());
    let mut child = mysql.spawn().map_err(cannot("run", "mysql"))?;
    let mut input = child.stdin.take().expect("stdin is a pipe");
    let copied = decompressed(sql).and_then(|mut text| io::copy(&mut text, &mut input));
    drop(input);

    // The client's own failure explains a broken pipe.
    check_exit("mysql", child.wait().map_err(cannot("run", "mysql"))?)?;
    copied.map_err(|error| format!("cannot pass on the SQL: {error}"))?;
    Ok(())
}

pub(super) fn check_exit(program: &str, status: ExitStatus) -> Result<(), Message> {
    if status.success() {
        return Ok(());
    }
    Err(format!("{program} has ended with {status}").into())
}
