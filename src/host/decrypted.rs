//! Encrypted binary log files (`binlog_encryption`). mysqld alone has the key: the client tool reads them through it, byte for byte, into
//! a folder that goes when nobody needs it any more.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::datadir::room;
use super::diverged::{TOOL, private_folder};

/// Between two looks at the tool; without a limit there would be nothing to look for.
const POLL: Duration = Duration::from_millis(10);

/// The tool is killed if its output does not grow for this long.
const STALL: Duration = Duration::from_secs(120);

/// So much of a file is read for how it begins. The list of what stands in earlier files is the longest of that.
const HEAD: u64 = 4 << 20;

/// Prefix of downloaded files. `mysqlbinlog --raw` appends a name that the server sends. No directory starts with
/// this prefix, so a name such as `../x` fails to resolve instead of leaving the folder.
const PREFIX: &str = "raw-";

/// The client tool, and how it logs in.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    /// The program, [`TOOL`] as a rule.
    pub tool: &'a Path,
    /// An option file's text with an account that may replicate ([`crate::mysql::connect::Target::option_file`]).
    pub login: &'a str,
}

/// What was read through the server; removed when this is dropped.
pub struct Decrypted<'a> {
    client: Client<'a>,
    folder: PathBuf,
}

impl Drop for Decrypted<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Removes what a process that was killed has left below `state_dir`: it is in the clear, and mysqld keeps it encrypted.
///
/// # Errors
/// The file system says no.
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
    /// Nothing is read yet. `state_dir`: below it everything comes to stand.
    #[must_use]
    pub fn new(state_dir: &Path, client: Client<'a>) -> Self {
        Self { client, folder: folder(state_dir) }
    }

    /// What `begin` makes of how a file begins, as its server reads it. The tool is ended as soon as enough of it is there, and nothing is
    /// kept: whole, the files of a long life would take more time and room than there is.
    ///
    /// # Errors
    /// Why there is none, in words.
    pub fn head<T>(&self, encrypted: &Path, begin: impl Fn(&Path) -> Result<T, String>) -> Result<T, String> {
        // What is not understood by then never will be.
        let long = |path: &Path| fs::metadata(path).is_ok_and(|file| file.len() >= HEAD);
        let path = self.read(encrypted, HEAD, &|path: &Path| begin(path).is_ok() || long(path))?;
        let beginning = begin(&path);
        let _ = fs::remove_file(&path);
        beginning
    }

    /// The whole file as its server reads it.
    ///
    /// # Errors
    /// Why there is none, in words.
    pub fn file(&self, encrypted: &Path) -> Result<PathBuf, String> {
        let length = fs::metadata(encrypted).map_err(|error| error.to_string())?.len();
        self.read(encrypted, length, &|_: &Path| false)
    }

    /// Until the tool has ended, or `enough` says so of what is there. `length`: so much room it takes.
    fn read(&self, encrypted: &Path, length: u64, enough: &dyn Fn(&Path) -> bool) -> Result<PathBuf, String> {
        let name = encrypted.file_name().ok_or("the binlog path has no file name")?;
        private_folder(&self.folder).map_err(|error| format!("{}: {error}", self.folder.display()))?;
        // What the agent keeps there is to have room, too.
        if room(&self.folder).is_ok_and(|room| room.free / 2 < length) {
            return Err(format!("not enough disk space in {} for {} MiB", self.folder.display(), length >> 20));
        }
        let path = self.folder.join(format!("{PREFIX}{}", name.display()));
        // What was left there would pass for what the tool is about to write.
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(format!("{}: {error}", path.display()));
        }
        let to = self.folder.join(PREFIX);
        let mut command = Command::new(self.client.tool);
        command.args(["--defaults-file=/dev/stdin", "--read-from-remote-server", "--raw", "--result-file"]).arg(to);
        // It reads ~/.mylogin.cnf all the same, and last: what stands there for all clients would lead it to another server.
        command.env("MYSQL_TEST_LOGIN_FILE", "/dev/null");
        let started =
            command.arg("--").arg(name).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut running = started.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => format!("{TOOL} is not on the PATH"),
            _ => error.to_string(),
        })?;
        let read = self.log_in(&mut running).and_then(|()| end(&mut running, &path, enough));
        // Nothing is sent to one that has ended by itself.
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
