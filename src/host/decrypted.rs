//! Reads encrypted binary logs (`binlog_encryption`). Only mysqld has the key, so `mysqlbinlog` downloads raw copies
//! from it into a temporary directory.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::datadir::disk_space;
use super::diverged::{TOOL, private_folder};

/// The interval between checks of the tool's progress.
const POLL: Duration = Duration::from_millis(10);

/// The tool is killed if its output does not grow for this long.
const STALL: Duration = Duration::from_secs(120);

/// How many bytes to download for a file's header. The `Previous_gtids` event is its largest part.
const HEAD: u64 = 4 << 20;

/// Prefix of downloaded files. `mysqlbinlog --raw` appends a name that the server sends. No directory starts with
/// this prefix, so a name such as `../x` fails to resolve instead of leaving the folder.
const PREFIX: &str = "raw-";

/// The client tool, and how it logs in.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    /// The program, normally [`TOOL`].
    pub tool: &'a Path,
    /// An option file's text with an account that may replicate ([`crate::mysql::connect::Target::option_file`]).
    pub login: &'a str,
}

/// Decrypted copies of binary logs. They are deleted on drop.
pub struct Decrypted<'a> {
    client: Client<'a>,
    folder: PathBuf,
}

impl Drop for Decrypted<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Deletes plaintext copies that a killed process left in `state_dir`.
///
/// # Errors
/// They cannot be deleted.
pub fn clear(state_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder(state_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn folder(state_dir: &Path) -> PathBuf {
    state_dir.join("decrypted")
}

impl<'a> Decrypted<'a> {
    /// Prepares to download into a subdirectory of `state_dir`.
    #[must_use]
    pub fn new(state_dir: &Path, client: Client<'a>) -> Self {
        Self { client, folder: folder(state_dir) }
    }

    /// Parses a file's decrypted header with `begin`. Stops the download once it has enough, and deletes it.
    /// Downloading a long history in full would take too much time and space.
    ///
    /// # Errors
    /// A message if the download or `begin` fails.
    pub fn head<T>(&self, encrypted: &Path, begin: impl Fn(&Path) -> Result<T, String>) -> Result<T, String> {
        // If the header does not parse by then, it never will.
        let long = |path: &Path| fs::metadata(path).is_ok_and(|file| file.len() >= HEAD);
        let path = self.read(encrypted, HEAD, &|path: &Path| begin(path).is_ok() || long(path))?;
        let beginning = begin(&path);
        let _ = fs::remove_file(&path);
        beginning
    }

    /// Downloads the whole file and returns the path of the decrypted copy.
    ///
    /// # Errors
    /// A message if the download fails.
    pub fn file(&self, encrypted: &Path) -> Result<PathBuf, String> {
        let length = fs::metadata(encrypted).map_err(|error| error.to_string())?.len();
        self.read(encrypted, length, &|_: &Path| false)
    }

    /// Downloads until the tool exits or `enough` accepts the partial file. `length` is the space needed, in bytes.
    fn read(&self, encrypted: &Path, length: u64, enough: &dyn Fn(&Path) -> bool) -> Result<PathBuf, String> {
        let name = encrypted.file_name().ok_or("the binlog path has no file name")?;
        private_folder(&self.folder).map_err(|error| format!("{}: {error}", self.folder.display()))?;
        // Leave space for the agent's state files.
        if disk_space(&self.folder).is_ok_and(|disk_space| disk_space.free / 2 < length) {
            return Err(format!("not enough disk space in {} for {} MiB", self.folder.display(), length >> 20));
        }
        let path = self.folder.join(format!("{PREFIX}{}", name.display()));
        // A leftover file would be mistaken for the new output.
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(format!("{}: {error}", path.display()));
        }
        let to = self.folder.join(PREFIX);
        let mut command = Command::new(self.client.tool);
        command.args(["--defaults-file=/dev/stdin", "--read-from-remote-server", "--raw", "--result-file"]).arg(to);
        // The tool always reads ~/.mylogin.cnf, and reads it last. It could redirect us to another server.
        command.env("MYSQL_TEST_LOGIN_FILE", "/dev/null");
        let started =
            command.arg("--").arg(name).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut running = started.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!("{TOOL} is not on the PATH"),
            _ => error.to_string(),
        })?;
        let read = self.log_in(&mut running).and_then(|()| end(&mut running, &path, enough));
        // `kill` does nothing if the tool has already exited.
        let _ = running.kill();
        let _ = running.wait();
        read.map(|()| path)
    }

    /// The password goes through a pipe: arguments and environments can be read by others.
    fn log_in(&self, running: &mut Child) -> Result<(), String> {
        let mut input = running.stdin.take().ok_or("cannot open mysqlbinlog's stdin")?;
        input.write_all(self.client.login.as_bytes()).map_err(|error| format!("{TOOL}: {error}"))
    }
}

fn end(running: &mut Child, output: &Path, enough: &dyn Fn(&Path) -> bool) -> Result<(), String> {
    let (mut length, mut grew) = (0, Instant::now());
    loop {
        if let Some(file) = fs::metadata(output).ok().filter(|file| file.len() > length) {
            (length, grew) = (file.len(), Instant::now());
        }
        match running.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                let said = running.stderr.take().and_then(|stderr| io::read_to_string(stderr).ok()).unwrap_or_default();
                return Err(format!("{TOOL} failed with {status}: {}", said.trim()));
            }
            None if enough(output) => return Ok(()),
            None if grew.elapsed() > STALL => return Err(format!("{TOOL} made no progress for {} s", STALL.as_secs())),
            None => sleep(POLL),
        }
    }
}
