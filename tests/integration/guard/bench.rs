//! Fixture for guard tests: a mysqld, a configuration, a lease file and a membership marker.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mysql_ha_agent::os::clock;
use mysql_ha_agent::os::files::lease_file::LeaseFile;
use mysql_ha_agent::os::files::presence;
use mysql_ha_agent::store::{self, Member, StateDir};
use mysql_ha_core::fencing::tracking::{FenceReport, GuardReport};
use mysql_ha_core::model::rule::GuardRule;
use mysql_ha_core::model::time::Moment;
use support::mysqld::{LONG, Server};
use support::{Unread, binary};

/// `fencing.budget` of these tests.
pub(crate) const BUDGET: Duration = Duration::from_secs(1);

/// Returns whether the binary is a release build, judging by its path.
pub(crate) fn is_release() -> bool {
    !binary().components().any(|part| part.as_os_str() == "debug")
}

pub(crate) fn boot_id() -> String {
    clock::boot_id().unwrap()
}

pub(crate) struct Bench {
    folder: tempfile::TempDir,
    pub(crate) server: Server,
}

impl Bench {
    /// Starts a writable, unmanaged server.
    pub(crate) async fn start() -> Self {
        let bench = Self {
            folder: tempfile::tempdir().unwrap(),
            server: Server::start().await,
        };
        bench.configure("agent-secret");
        bench
    }

    /// Starts a writable, managed server.
    pub(crate) async fn managed() -> Self {
        let bench = Self::start().await;
        bench.mark(&bench.server.uuid().await);
        bench
    }

    pub(crate) fn mark(&self, server_uuid: &str) {
        let marker = Member {
            cluster: "c".into(),
            server_uuid: server_uuid.into(),
            adopted: true,
        };
        let state_dir = self.folder.path().join("state");
        let _lock = StateDir::take(&state_dir).unwrap();
        store::member(&state_dir).write(&marker).unwrap();
    }

    pub(crate) fn configure(&self, password: &str) {
        self.configure_mode(password, "automatic");
    }

    pub(crate) fn configure_mode(&self, password: &str, mode: &str) {
        let (path, socket) = (self.folder.path().display(), self.server.socket());
        let text = format!(
            "cluster: c\nname: db1\nzookeeper: {{hosts: ['127.0.0.1:1']}}\nfailover: {{durability: async, mode: {mode}}}\n\
             fencing: {{budget: {}ms}}\nstate_dir: {path}/state\nrun_dir: {path}/run\n\
             mysql: {{socket: {}, user: agent, password: {password}, advertise: '127.0.0.1:3306', \
             replication: {{user: repl, password: x}}}}\n",
            BUDGET.as_millis(),
            socket.display()
        );
        std::fs::write(self.folder.path().join("agent.yaml"), text).unwrap();
    }

    pub(crate) fn lease_path(&self) -> PathBuf {
        LeaseFile::path_in(&self.folder.path().join("run"), "c", "db1")
    }

    /// Opens the lease file as an agent would, with the current boot id.
    pub(crate) fn lease_file(&self) -> LeaseFile {
        LeaseFile::open(&self.lease_path(), &boot_id(), "agent", BUDGET).unwrap()
    }

    /// Reads the guard's fence report as the agent would.
    pub(crate) fn fence_report(&self) -> Option<FenceReport> {
        let path = presence::guard_path(&self.folder.path().join("run"), "c", "db1");
        GuardReport::parse(&presence::line(&path)?, &boot_id()).fence_report
    }

    /// Waits until the guard clears its fence report.
    pub(crate) async fn wait_for_cleared_report(&self) {
        let limit = clock::now() + LONG;
        while let Some(fence_report) = self.fence_report() {
            assert!(
                clock::now() < limit,
                "timed out after {LONG:?} waiting for the end of {fence_report:?}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) async fn is_writable(&self) -> bool {
        self.server.value("@@global.super_read_only").await == "0"
    }

    /// Waits for read-only. Returns when the last writable probe was sent and when the read-only one returned.
    pub(crate) async fn closes(&self) -> (Moment, Moment) {
        let mut connection = self.server.login().await;
        let mut last_open = Moment(0);
        let limit = clock::now() + LONG;
        loop {
            let asked = clock::now();
            let row = connection
                .row("SELECT @@global.super_read_only AS closed", LONG)
                .await
                .unwrap();
            if row.is_on("closed") {
                return (last_open, clock::now());
            }
            last_open = asked;
            assert!(asked < limit, "timed out after {LONG:?} waiting for read-only");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Starts a guard with its own log file.
    pub(crate) fn guard(&self) -> Guard {
        self.guard_from(&binary())
    }

    /// Starts a guard from a copy of the program that is cached in single pages. Linux may cache a file in folios of up
    /// to 2 MB, depending on how it was written or read, and counts a whole folio as resident once a byte of it is used.
    pub(crate) fn guard_with_small_pages(&self) -> Guard {
        let copy = self.folder.path().join("mysql-ha-agent");
        let status = Command::new("sh")
            .args(["-c", r#"dd if="$0" of="$1" bs=4k status=none && chmod +x "$1""#])
            .arg(binary())
            .arg(&copy)
            .status()
            .unwrap();
        assert!(status.success(), "cannot copy the program");
        self.guard_from(&copy)
    }

    fn guard_from(&self, program: &Path) -> Guard {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let log = self
            .folder
            .path()
            .join(format!("guard-{}.log", NEXT.fetch_add(1, Ordering::Relaxed)));
        let file = std::fs::File::create(&log).unwrap();
        self.guard_with(program, log, file, None)
    }

    /// Starts a guard whose log pipe and systemd socket are full. Both stay blocked while the returned handles live.
    pub(crate) fn guard_with_blocked_output(&self) -> (Guard, (Unread, UnixDatagram)) {
        let (log, systemd) = (
            self.folder.path().join("unread.log"),
            self.folder.path().join("systemd"),
        );
        let unread = Unread::at(&log);
        let silent = UnixDatagram::bind(&systemd).unwrap();
        let args = UnixDatagram::unbound().unwrap();
        args.set_nonblocking(true).unwrap();
        while args.send_to(b"WATCHDOG=1", &systemd).is_ok() {}
        let file = std::fs::File::options().append(true).open(&log).unwrap();
        let nothing = self.folder.path().join("nothing.log");
        std::fs::write(&nothing, "").unwrap();
        (
            self.guard_with(&binary(), nothing, file, Some(&systemd)),
            (unread, silent),
        )
    }

    fn guard_with(&self, program: &Path, log: PathBuf, stderr: std::fs::File, systemd: Option<&Path>) -> Guard {
        // Kill the guard when the test exits for any reason.
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .arg(program)
            .args(["guard", "--config"])
            .arg(self.folder.path().join("agent.yaml"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr)
            .envs(systemd.map(|path| ("NOTIFY_SOCKET", path)))
            .spawn()
            .unwrap();
        Guard {
            child,
            log,
            read: AtomicUsize::new(0),
        }
    }
}

/// A running guard.
pub(crate) struct Guard {
    child: Child,
    log: PathBuf,
    /// The number of log bytes to skip.
    read: AtomicUsize,
}

impl Guard {
    pub(crate) fn log(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap();
        String::from_utf8_lossy(&bytes[self.read.load(Ordering::Relaxed)..]).into_owned()
    }

    /// Ignores everything logged so far.
    pub(crate) fn forget(&self) {
        self.read.fetch_add(self.log().len(), Ordering::Relaxed);
    }

    /// Waits until the log has `part`.
    pub(crate) async fn wait_for_log(&self, part: &str) {
        let limit = clock::now() + LONG;
        while !self.log().contains(part) {
            assert!(
                clock::now() < limit,
                "timed out after {LONG:?} waiting for '{part}' in:\n{}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the guard logs a match of `rule`.
    pub(crate) async fn wait_for_rule(&self, rule: GuardRule) {
        self.wait_for_log(&format!("rule=\"{}\"", rule.name())).await;
    }

    pub(crate) fn signal(&self, name: &str) {
        let sent = Command::new("kill")
            .args(["-s", name, &self.child.id().to_string()])
            .status();
        assert!(sent.unwrap().success());
    }

    /// Waits for the guard to exit and returns its exit code.
    pub(crate) async fn ends(&mut self) -> Option<i32> {
        let limit = clock::now() + LONG;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code();
            }
            assert!(
                clock::now() < limit,
                "timed out after {LONG:?} waiting for the guard to exit:\n{}",
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the guard's memory usage.
    pub(crate) fn memory(&self) -> Memory {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let value = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            line.trim().trim_end_matches(" kB").parse().unwrap()
        };
        Memory {
            resident: value("VmRSS:"),
            own: value("RssAnon:"),
            most: value("VmHWM:"),
            locked: value("VmLck:"),
        }
    }
}

/// In kilobytes.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) resident: u64,
    /// Resident anonymous memory, which is not shared with the agent.
    pub(crate) own: u64,
    /// Peak resident memory.
    pub(crate) most: u64,
    /// Locked address space. Only the touched pages are resident.
    pub(crate) locked: u64,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                std::fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}
