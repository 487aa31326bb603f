//! A Debian of its own with systemd running, from `tests/servers debian`; gone with the value.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use support::repository;

/// A limit for what must happen at some time; nothing is concluded from how long it took.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Runs a command to its end and gives what it said; panics with its words where it fails.
pub(crate) fn must(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{command:?}: {}\n{said}", output.status);
    said
}

/// Waits until `found` gives something.
pub(crate) fn wait_for<T>(what: &str, mut found: impl FnMut() -> Result<T, String>) -> T {
    let since = Instant::now();
    loop {
        match found() {
            Ok(value) => return value,
            Err(last) => assert!(since.elapsed() < PATIENCE, "waited in vain until {what}: {last}"),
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
    /// Ends with the thread that boots it (the kernel's parent-death signal): to be called on the test's own.
    pub(crate) fn boot() -> Self {
        let servers = repository().join("target/servers");
        must(Command::new(repository().join("tests/servers")).arg("debian"));
        let folder = tempfile::tempdir_in(repository().join("target")).expect("a folder");
        let root = folder.path().join("root");
        must(Command::new("cp").args(["-a", "--reflink=auto"]).arg(servers.join("debian")).arg(&root));
        let boot = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(repository().join("tests/packaging/boot"))
            .args([&root, &servers])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("it starts");
        let mut machine = Self { boot, init: 0, folder };
        machine.init = wait_for("systemd runs", || machine.systemd());
        // `degraded` names itself in a failing test: units of Debian's that this machine has no use for.
        wait_for("the machine is up", || match machine.try_shell("systemctl is-system-running --wait") {
            (_, said) if said.contains("running") || said.contains("degraded") => Ok(()),
            (_, said) => Err(said),
        });
        machine
    }

    /// Process 1 in there, by its number out here: the last of a line of only children.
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

    /// The machine's file of this path.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.folder.path().join("root").join(path.trim_start_matches('/'))
    }

    /// Runs a line of the shell in there: whether it succeeded, and all it said.
    pub(crate) fn try_shell(&self, line: &str) -> (bool, String) {
        let output = Command::new("nsenter")
            .args(["--target", &self.init.to_string(), "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--root"])
            .args(["--wd", "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive"])
            .args(["sh", "-c", line])
            .stdin(Stdio::null())
            .output()
            .expect("nsenter runs");
        let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
        (output.status.success(), said)
    }

    /// The same for [`wait_for`]: what it said, as a fault where it failed.
    pub(crate) fn attempt(&self, line: &str) -> Result<String, String> {
        match self.try_shell(line) {
            (true, said) => Ok(said.trim_end().to_owned()),
            (false, said) => Err(said),
        }
    }

    /// The same where it has to succeed.
    pub(crate) fn shell(&self, line: &str) -> String {
        let (done, said) = self.try_shell(line);
        assert!(done, "`{line}` failed:\n{said}\n{}", self.try_shell("journalctl --no-pager --lines=40").1);
        said.trim_end().to_owned()
    }

    /// Shuts it down as an operator does, and waits until its systemd has ended. Gives the end of its journal.
    pub(crate) fn power_off(mut self) -> String {
        self.shell("systemctl poweroff");
        wait_for("the machine is off", || match self.boot.try_wait() {
            Ok(Some(_)) => Ok(()),
            _ => Err(self.journal()),
        });
        // Its number may be another process's by now.
        self.init = 0;
        self.journal()
    }

    /// The end of its journal, read from out here: nothing in there answers for long when it shuts down.
    fn journal(&self) -> String {
        let mut command = Command::new("journalctl");
        command.args(["--no-pager", "--lines=80", "--directory"]).arg(self.path("/var/log/journal"));
        String::from_utf8_lossy(&command.output().expect("journalctl runs").stdout).into_owned()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.init != 0 {
            // With process 1 all others end, and then the script tidies up.
            let _ = Command::new("kill").args(["-KILL", &self.init.to_string()]).status();
        } else {
            let _ = self.boot.kill();
        }
        let _ = self.boot.wait();
    }
}
