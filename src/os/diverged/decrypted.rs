//! Reads encrypted binary logs (`binlog_encryption`). Only mysqld has the key, so `mysqlbinlog` downloads raw copies
//! from it into a temporary directory.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mysql_ha_core::model::message::Message;

use super::{TOOL, create_private_dir, spawn_tool};
use crate::os::files::errors::if_exists;
use crate::os::mysqld::datadir::copy_budget;

/// The interval between checks of the tool's progress.
const POLL: Duration = Duration::from_millis(10);

/// The tool is killed if its output does not grow for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// How many bytes to download for a file's header. The `Previous_gtids` event is its largest part.
const HEADER_BYTES: u64 = 4 << 20;

/// Prefix of downloaded files. `mysqlbinlog --raw` appends a name that the server sends. No directory starts with
/// this prefix, so a name such as `../x` fails to resolve instead of leaving the folder.
const PREFIX: &str = "raw-";

/// The client tool, and how it logs in.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    /// The program, normally [`TOOL`].
    pub tool: &'a Path,
    /// An option file's text with an account that may replicate ([`crate::mysql::connection::Target::option_file`]).
    pub login: &'a str,
}

/// Decrypted copies of binary logs. They are deleted on drop.
pub struct Decrypted<'a> {
    client: Client<'a>,
    dir: PathBuf,
}

impl Drop for Decrypted<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Deletes plaintext copies that a killed process left in `state_dir`.
///
/// # Errors
/// They cannot be deleted.
pub fn clear(state_dir: &Path) -> io::Result<()> {
    if_exists(fs::remove_dir_all(download_dir(state_dir))).map(drop)
}

fn download_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("decrypted")
}

impl<'a> Decrypted<'a> {
    /// Prepares to download into a subdirectory of `state_dir`.
    pub fn new(state_dir: &Path, client: Client<'a>) -> Self {
        Self {
            client,
            dir: download_dir(state_dir),
        }
    }

    /// Parses a file's decrypted header with `parse`. Stops the download once it has enough, and deletes it.
    /// Downloading a long history in full would take too much time and space.
    ///
    /// # Errors
    /// A message if the download or `parse` fails.
    pub fn head<T>(&self, encrypted: &Path, parse: impl Fn(&Path) -> Result<T, Message>) -> Result<T, Message> {
        // A header that does not parse after `HEADER_BYTES` never will.
        let is_enough = |partial: &Path| parse(partial).is_ok() || downloaded_bytes(partial) >= HEADER_BYTES;
        let path = self.download(encrypted, HEADER_BYTES, &is_enough)?;

        let header = parse(&path);
        let _ = fs::remove_file(&path);
        header
    }

    /// Downloads the whole file and returns the path of the decrypted copy.
    ///
    /// # Errors
    /// A message if the download fails.
    pub fn file(&self, encrypted: &Path) -> Result<PathBuf, Message> {
        let length = fs::metadata(encrypted).map_err(|error| error.to_string())?.len();
        let never_enough = |_: &Path| false;
        self.download(encrypted, length, &never_enough)
    }

    /// Downloads until the tool exits or `is_enough` accepts the partial file, and returns the path of the copy.
    /// `length` is the space needed, in bytes.
    fn download(&self, encrypted: &Path, length: u64, is_enough: &dyn Fn(&Path) -> bool) -> Result<PathBuf, Message> {
        let name = encrypted.file_name().ok_or("the binlog path has no file name")?;
        let path = self.prepare_destination(name, length)?;

        let mut child = spawn_tool(&mut self.download_command(name))?;
        let result = self
            .send_login(&mut child)
            .and_then(|()| wait_for_download(&mut child, &path, is_enough));

        // `kill` does nothing if the tool has already exited.
        let _ = child.kill();
        let _ = child.wait();
        result.map(|()| path)
    }

    /// Prepares the directory for `length` bytes of the binary log `name`. Returns the path that the tool will write.
    fn prepare_destination(&self, name: &OsStr, length: u64) -> Result<PathBuf, Message> {
        create_private_dir(&self.dir).map_err(|error| format!("{}: {error}", self.dir.display()))?;

        // Leave space for the agent's state files.
        if copy_budget(&self.dir) < length {
            return Err(Message::new(format!(
                "not enough disk space in {} for {} MiB",
                self.dir.display(),
                length >> 20
            )));
        }

        // A leftover file would be mistaken for the new output.
        let path = self.dir.join(format!("{PREFIX}{}", name.display()));
        if_exists(fs::remove_file(&path)).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    }

    /// Returns the command that downloads the binary log `name`. It expects the login on its stdin.
    fn download_command(&self, name: &OsStr) -> Command {
        let mut command = Command::new(self.client.tool);
        command.args(["--defaults-file=/dev/stdin", "--read-from-remote-server", "--raw"]);
        command.arg("--result-file").arg(self.dir.join(PREFIX));
        command.arg("--").arg(name);

        // The tool always reads ~/.mylogin.cnf, and reads it last. It could redirect us to another server.
        command.env("MYSQL_TEST_LOGIN_FILE", "/dev/null");

        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        command
    }

    /// Writes the login to the tool's stdin. Others could read a password in its arguments or environment.
    fn send_login(&self, child: &mut Child) -> Result<(), Message> {
        let mut input = child.stdin.take().ok_or("cannot open mysqlbinlog's stdin")?;
        input
            .write_all(self.client.login.as_bytes())
            .map_err(|error| Message::new(format!("{TOOL}: {error}")))
    }
}

/// Waits until the tool succeeds or `is_enough` accepts the partial file at `output`.
///
/// # Errors
/// The tool fails, or the file does not grow for [`STALL_TIMEOUT`].
fn wait_for_download(child: &mut Child, output: &Path, is_enough: &dyn Fn(&Path) -> bool) -> Result<(), Message> {
    let mut last_length = 0;
    let mut last_progress = Instant::now();

    loop {
        let length = downloaded_bytes(output);
        if length > last_length {
            last_length = length;
            last_progress = Instant::now();
        }

        if let Some(status) = child.try_wait().map_err(|error| error.to_string())? {
            if status.success() {
                return Ok(());
            }
            let stderr = read_stderr(child).unwrap_or_default();
            return Err(Message::new(format!("{TOOL} failed with {status}: {}", stderr.trim())));
        }

        if is_enough(output) {
            return Ok(());
        }
        if last_progress.elapsed() > STALL_TIMEOUT {
            let problem = format!("{TOOL} made no progress for {} s", STALL_TIMEOUT.as_secs());
            return Err(Message::new(problem));
        }

        sleep(POLL);
    }
}

/// Returns the size of a download, or 0 if the file cannot be found yet.
fn downloaded_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

fn read_stderr(child: &mut Child) -> Option<String> {
    let stderr = child.stderr.take()?;
    io::read_to_string(stderr).ok()
}
