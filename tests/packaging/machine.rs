//! A Debian container that runs systemd, built by `tests/servers debian`. It is removed on drop.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use support::repository;

/// A generous timeout. These tests do not assert on durations.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Returns `target/servers`, which a container sees at the same path. Symbolic links would not resolve there.
pub(crate) fn servers() -> PathBuf {
    repository()
        .join("target/servers")
        .canonicalize()
        .expect("tests/servers has run")
}

/// Runs a command and returns its stdout and stderr. Panics if it fails.
pub(crate) fn must(command: &mut Command) -> String {
    let output = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let message = [output.stdout, output.stderr]
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .concat();
    assert!(output.status.success(), "{command:?}: {}\n{message}", output.status);
    message
}

/// Polls `found` until it returns `Ok`.
pub(crate) fn wait_for<T>(what: &str, mut found: impl FnMut() -> Result<T, String>) -> T {
    let since = Instant::now();
    loop {
        match found() {
            Ok(value) => return value,
            Err(last) => assert!(since.elapsed() < PATIENCE, "timed out waiting until {what}: {last}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub(crate) struct Machine {
    boot: Child,
    init: u32,
    folder: tempfile::TempDir,
}

impl Machine {
    /// Must be called on the test's thread: the parent-death signal kills the container when that thread exits.
    pub(crate) fn boot() -> Self {
        must(Command::new(repository().join("tests/servers")).arg("debian"));
        let servers = servers();
        let folder = tempfile::tempdir_in(repository().join("target")).expect("a directory");
        let root = folder.path().join("root");
        must(
            Command::new("cp")
                .args(["-a", "--reflink=auto"])
                .arg(servers.join("debian"))
                .arg(&root),
        );
        let boot = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(repository().join("tests/packaging/boot"))
            .args([&root, &servers])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("the boot script starts");
        let mut machine = Self { boot, init: 0, folder };
        machine.init = wait_for("systemd runs", || machine.systemd());
        // Accept `degraded`: some Debian units fail in a container and are not needed.
        wait_for("the machine is up", || {
            match machine.try_shell("systemctl is-system-running --wait") {
                (_, message) if message.contains("running") || message.contains("degraded") => Ok(()),
                (_, message) => Err(message),
            }
        });
        machine
    }

    /// Returns the host PID of the container's PID 1, found by descending from the boot script.
    fn systemd(&self) -> Result<u32, String> {
        let mut pid = self.boot.id();
        loop {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            if name.trim() == "systemd" {
                return Ok(pid);
            }
            let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
            let child = children.split_whitespace().next().and_then(|child| child.parse().ok());
            pid = child.ok_or_else(|| format!("{name} has no child"))?;
        }
    }

    /// Maps a path in the container to a path on the host.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.folder.path().join("root").join(path.trim_start_matches('/'))
    }

    /// Runs a shell command in the container. Returns whether it succeeded, and its output.
    pub(crate) fn try_shell(&self, line: &str) -> (bool, String) {
        let output = Command::new("nsenter")
            .args([
                "--target",
                &self.init.to_string(),
                "--mount",
                "--pid",
                "--uts",
                "--ipc",
                "--cgroup",
                "--root",
            ])
            .args([
                "--wd",
                "env",
                "-i",
                "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
                "DEBIAN_FRONTEND=noninteractive",
            ])
            .args(["sh", "-c", line])
            .stdin(Stdio::null())
            .output()
            .expect("nsenter runs");
        let message = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .concat();
        (output.status.success(), message)
    }

    /// Like `try_shell`, but returns a `Result` for [`wait_for`].
    pub(crate) fn attempt(&self, line: &str) -> Result<String, String> {
        match self.try_shell(line) {
            (true, message) => Ok(message.trim_end().to_owned()),
            (false, message) => Err(message),
        }
    }

    /// Repeats a subcommand while a safety rule refuses it (exit code 5). Panics on any other failure.
    pub(crate) fn once_allowed(&self, line: &str) {
        wait_for(&format!("`{line}` is allowed"), || {
            match self.try_shell(&format!("{line}; echo \"exit $?\" >&2")).1 {
                output if output.ends_with("exit 0\n") => Ok(()),
                output if output.ends_with("exit 5\n") => Err(output),
                output => panic!("`{line}` failed:\n{output}"),
            }
        });
    }

    /// Like `try_shell`, but panics on failure.
    pub(crate) fn shell(&self, line: &str) -> String {
        let (done, message) = self.try_shell(line);
        assert!(
            done,
            "`{line}` failed:\n{message}\n{}",
            self.try_shell("journalctl --no-pager --lines=40").1
        );
        message.trim_end().to_owned()
    }

    /// Shuts down cleanly, waits for systemd to exit, and returns the end of the journal.
    pub(crate) fn power_off(mut self) -> String {
        self.shell("systemctl poweroff");
        wait_for("the machine is off", || match self.boot.try_wait() {
            Ok(Some(_)) => Ok(()),
            _ => Err(self.journal()),
        });
        // The PID may have been reused.
        self.init = 0;
        self.journal()
    }

    /// Reads the end of the journal from the host, which also works during shutdown.
    fn journal(&self) -> String {
        let mut command = Command::new("journalctl");
        command
            .args(["--no-pager", "--lines=80", "--directory"])
            .arg(self.path("/var/log/journal"));
        String::from_utf8_lossy(&command.output().expect("journalctl runs").stdout).into_owned()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.init != 0 {
            // Killing PID 1 kills all other processes. The boot script then cleans up.
            let _ = Command::new("kill").args(["-KILL", &self.init.to_string()]).status();
        } else {
            let _ = self.boot.kill();
        }
        let _ = self.boot.wait();
    }
}
