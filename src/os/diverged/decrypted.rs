//! Reads encrypted binary logs (`binlog_encryption`). Only mysqld has the key, so `mysqlbinlog` downloads raw copies
//! from it into a temporary directory.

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
        // If the header does not parse by then, it never will.
        let is_full_size = |path: &Path| fs::metadata(path).is_ok_and(|file| file.len() >= HEADER_BYTES);
        let path = self.download(encrypted, HEADER_BYTES, &|path: &Path| {
            parse(path).is_ok() || is_full_size(path)
        })?;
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
        self.download(encrypted, length, &|_: &Path| false)
    }

    /// Downloads until the tool exits or `is_enough` accepts the partial file. `length` is the space needed, in bytes.
    fn download(&self, encrypted: &Path, length: u64, is_enough: &dyn Fn(&Path) -> bool) -> Result<PathBuf, Message> {
        let name = encrypted.file_name().ok_or("the binlog path has no file name")?;
        create_private_dir(&self.dir).map_err(|error| format!("{}: {error}", self.dir.display()))?;
        // Leave space for the agent's state files.
        if copy_budget(&self.dir) < length {
            return Err(Message::new(format!(
                "not enough disk space in {} for {} MiB",
                self.dir.display(),
                length >> 20
            )));
        }
        let path = self.dir.join(format!("{PREFIX}{}", name.display()));
        // A leftover file would be mistaken for the new output.
        if_exists(fs::remove_file(&path)).map_err(|error| format!("{}: {error}", path.display()))?;
        let mut command = Command::new(self.client.tool);
        command.args([
            "--defaults-file=/dev/stdin",
            "--read-from-remote-server",
            "--raw",
            "--result-file",
        ]);
        command.arg(self.dir.join(PREFIX)).arg("--").arg(name);
        // The tool always reads ~/.mylogin.cnf, and reads it last. It could redirect us to another server.
        command.env("MYSQL_TEST_LOGIN_FILE", "/dev/null");
        let mut child = spawn_tool(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::piped()),
        )?;
        let result = self
            .send_login(&mut child)
            .and_then(|()| wait_for_download(&mut child, &path, is_enough));
        // `kill` does nothing if the tool has already exited.
        let _ = child.kill();
        let _ = child.wait();
        result.map(|()| path)
    }

    /// The password goes through a pipe: arguments and environments can be read by others.
    fn send_login(&self, child: &mut Child) -> Result<(), Message> {
        let mut input = child.stdin.take().ok_or("cannot open mysqlbinlog's stdin")?;
        input
            .write_all(self.client.login.as_bytes())
            .map_err(|error| Message::new(format!("{TOOL}: {error}")))
    }
}

fn wait_for_download(child: &mut Child, output: &Path, is_enough: &dyn Fn(&Path) -> bool) -> Result<(), Message> {
    let (mut length, mut last_progress) = (0, Instant::now());
    loop {
        if let Some(file) = fs::metadata(output).ok().filter(|file| file.len() > length) {
            (length, last_progress) = (file.len(), Instant::now());
        }
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                let stderr = child
                    .stderr
                    .take()
                    .and_then(|stderr| io::read_to_string(stderr).ok())
                    .unwrap_or_default();
                return Err(Message::new(format!("{TOOL} failed with {status}: {}", stderr.trim())));
            }
            None if is_enough(output) => return Ok(()),
            None if last_progress.elapsed() > STALL_TIMEOUT => {
                return Err(Message::new(format!(
                    "{TOOL} made no progress for {} s",
                    STALL_TIMEOUT.as_secs()
                )));
            }
            None => sleep(POLL),
        }
    }
}
