//! Finds mysqld by the peer credentials of its unix socket, then watches and kills it through a pidfd.
//!
//! A pidfd always refers to the same process, so pid reuse cannot misdirect a watch or a kill. Peer credentials
//! identify the caller of `listen()`, which is mysqld even under a wrapper such as `mysqld_safe`. The exceptions are
//! socket activation (pid 1), another PID namespace (pid 0) and proxies. These are rejected and need
//! `fencing.mysqld_pid_file`.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use mysql_ha_core::model::message::Message;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, OFlags};
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;

use super::socket::TrustedSocket;
use super::untrusted::RegularFile;
use crate::os::files::private::{GROUP_WRITE, ROOT, WORLD_WRITE};
use crate::os::procfs::{self, start_ticks};

pub use crate::os::procfs::is_dying;

/// Size limit of a pid file. Unit: bytes.
const MAX_PID_FILE: u64 = 64;

/// Makes a pidfd refer to one thread (`pidfd_open(2)`, since Linux 6.9).
const PIDFD_THREAD: PidfdFlags = PidfdFlags::from_bits_retain(OFlags::EXCL.bits());

/// Why the mysqld process was not found.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub enum FindError {
    /// The socket is missing, has no listener, or is another user's.
    NoListener { socket: PathBuf, source: io::Error },
    /// The listener cannot be identified as mysqld.
    Unidentified { socket: PathBuf, why: String },
    /// The listener cannot be identified now, but a retry may succeed.
    Transient { socket: PathBuf, why: &'static str },
    /// `fencing.mysqld_pid_file` does not identify mysqld.
    PidFile { path: PathBuf, why: Message },
}

impl FindError {
    fn unidentified(socket: &Path, why: impl Into<String>) -> Self {
        Self::Unidentified {
            socket: socket.to_owned(),
            why: why.into(),
        }
    }

    fn pid_file(path: &Path, why: impl Into<Message>) -> Self {
        Self::PidFile {
            path: path.to_owned(),
            why: why.into(),
        }
    }

    /// Returns the error with its hints.
    pub fn message(&self) -> Message {
        match self {
            Self::NoListener { socket, source } => {
                Message::new(format!("cannot connect to {}: {source}", socket.display()))
                    .with_hint("check that mysqld is running and mysql.socket is correct")
            }
            Self::Unidentified { socket, why } => Message::new(why)
                .context(format!("cannot identify the process listening on {}", socket.display()))
                .with_hint("set fencing.mysqld_pid_file to mysqld's pid_file"),
            Self::Transient { socket, why } => Message::new(format!(
                "cannot identify the process listening on {} right now: {why}",
                socket.display()
            )),
            Self::PidFile { path, why } => why.clone().context(format!(
                "cannot find mysqld from fencing.mysqld_pid_file {}",
                path.display()
            )),
        }
    }
}

impl From<FindError> for Message {
    fn from(error: FindError) -> Self {
        error.message()
    }
}

/// Identifies a mysqld process within one boot. Includes the pid because start times have a resolution of 10 ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessId {
    started: u64,
    pid: i32,
}

impl ProcessId {
    /// Returns the incarnation string, which includes the boot id (`docs/internals/hazards.md#7-relay-log-loss`).
    pub fn in_boot(&self, boot_id: &str) -> String {
        format!("{boot_id}/{}/{}", self.started, self.pid)
    }
}

/// Returns the pid of an [incarnation](ProcessId::in_boot) if that process is still running.
pub fn running_pid(incarnation: &str, boot_id: &str) -> Option<i32> {
    let last_part = incarnation.rsplit('/').next()?;
    let pid: i32 = last_part.parse().ok()?;
    if pid <= 0 {
        return None;
    }

    // The pid may belong to another process by now.
    let started = start_ticks(Pid::from_raw(pid)?).ok()?;
    let current = ProcessId { started, pid };
    if current.in_boot(boot_id) != incarnation || is_dying(pid.cast_unsigned()) {
        return None;
    }
    Some(pid)
}

/// A handle to one mysqld process.
#[derive(Debug)]
pub struct Mysqld {
    pid: Pid,
    started: u64,
    pidfd: AsyncFd<OwnedFd>,
    /// See [`watch_threads`].
    threads: Vec<AsyncFd<OwnedFd>>,
}

impl Mysqld {
    /// Finds the process that listens on `socket`. Never blocks. Requires a tokio runtime.
    pub fn from_socket(socket: &Path) -> Result<Self, FindError> {
        let Some(pid) = listener(socket)? else {
            return Err(FindError::unidentified(
                socket,
                "the process is in another PID namespace",
            ));
        };
        if pid.is_init() {
            return Err(FindError::unidentified(socket, "systemd opened the socket"));
        }

        let mysqld = Self::open(pid)
            .map_err(|error| FindError::unidentified(socket, format!("pid {}: {error}", pid.as_raw_nonzero())))?;
        let owner_check = fs::symlink_metadata(socket).and_then(|metadata| mysqld.check_owner(metadata.uid()));

        // The pid may have been reused before the pidfd was opened. Verify that the process is still the listener.
        // The result of the owner check only counts if it is.
        if listener(socket)? != Some(pid) || mysqld.has_exited() {
            return Err(FindError::Transient {
                socket: socket.to_owned(),
                why: "the process changed during the lookup",
            });
        }

        owner_check.map_err(|error| FindError::unidentified(socket, error.to_string()))?;
        Ok(mysqld)
    }

    /// Finds mysqld by its socket. Returns `None` if neither path is given.
    ///
    /// A pid file can be stale, so it is only a fallback: for another PID namespace, a full listen backlog, a proxy or
    /// a renamed binary.
    pub fn find(socket: Option<&Path>, pid_file: Option<&Path>) -> Option<Result<Self, FindError>> {
        match socket {
            Some(socket) => Some(Self::by_socket_or_pid_file(socket, pid_file)),
            None => pid_file.map(|path| Self::by_pid_file(path, None)),
        }
    }

    /// Finds mysqld by its socket. Falls back to `pid_file` if a process listens, but cannot be identified as mysqld.
    fn by_socket_or_pid_file(socket: &Path, pid_file: Option<&Path>) -> Result<Self, FindError> {
        let mut listener_pid = None;
        let socket_error = match Self::from_socket(socket) {
            Ok(process) if is_mysqld(process.pid) => return Ok(process),
            // The listener may be a proxy. Its restart would look like a mysqld crash and cause a failover while the
            // real server is still writable.
            Ok(other) => {
                listener_pid = Some(other.pid);
                FindError::unidentified(socket, format!("pid {} is not mysqld", other.pid()))
            }
            Err(error @ (FindError::Unidentified { .. } | FindError::Transient { .. })) => error,
            Err(error) => return Err(error),
        };

        match pid_file {
            Some(path) => Self::by_pid_file(path, listener_pid),
            None if matches!(socket_error, FindError::Transient { .. }) => {
                Self::dumping_core_at(socket).ok_or(socket_error)
            }
            None => Err(socket_error),
        }
    }

    /// Finds the mysqld of `socket` if it is dumping core. It accepts no connections then, so its backlog fills up.
    /// mysqld writes its pid to the socket's lock file before it listens.
    fn dumping_core_at(socket: &Path) -> Option<Self> {
        // A stalled disk also fills the backlog, and reading a file from it would block.
        if !procfs::processes().any(procfs::is_dumping_core) {
            return None;
        }

        let mut lock_file = fs::canonicalize(socket).ok()?.into_os_string();
        lock_file.push(".lock");
        let mysqld = Self::by_pid_file(Path::new(&lock_file), None).ok()?;
        mysqld.is_dumping_core().then_some(mysqld)
    }

    /// Finds the process named in `fencing.mysqld_pid_file`. `listener` is the socket's listener, if known. Requires a
    /// tokio runtime.
    ///
    /// # Errors
    /// [`FindError::PidFile`]: the file is unreadable or invalid, or the process is not a mysqld of the file's owner.
    fn by_pid_file(path: &Path, listener: Option<Pid>) -> Result<Self, FindError> {
        let PidFile { pid, owner } = PidFile::read(path)?;
        let mysqld = Self::open(pid)
            .map_err(|error| FindError::pid_file(path, format!("pid {}: {error}", pid.as_raw_nonzero())))?;

        // After a crash, the pid may have been reused. Skip the name check only if the socket confirms the pid.
        if listener != Some(pid) && !is_mysqld(pid) {
            let why = format!("pid {} is not mysqld", pid.as_raw_nonzero());
            return Err(FindError::pid_file(path, why));
        }

        mysqld
            .check_owner(owner)
            .map_err(|error| FindError::pid_file(path, error.to_string()))?;
        Ok(mysqld)
    }

    /// Fails unless `owner`, the uid that owns a socket or pid file, is root or runs this process. Such a file may only
    /// name a process that its owner could kill without the agent's help.
    fn check_owner(&self, owner: u32) -> io::Result<()> {
        let uid = self.uid()?;
        if owner == ROOT || owner == uid {
            return Ok(());
        }

        let pid = self.pid();
        let why = format!("the file's owner is uid {owner}, but pid {pid} runs as uid {uid}");
        Err(io::Error::other(why))
    }

    /// Returns the real uid of the process. Unlike the effective uid, a setuid program does not change it.
    ///
    /// # Errors
    /// The process no longer exists.
    pub fn uid(&self) -> io::Result<u32> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let uid = status.lines().find_map(|line| {
            let uids = line.strip_prefix("Uid:")?;
            let real_uid = uids.split_whitespace().next()?;
            real_uid.parse().ok()
        });

        uid.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no uid in /proc/PID/status"))
    }

    fn open(pid: Pid) -> io::Result<Self> {
        let pidfd = watch(pid)?;
        let started = start_ticks(pid)?;
        Ok(Self {
            pid,
            started,
            pidfd,
            threads: watch_threads(pid),
        })
    }

    pub fn pid(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Returns the identity of this process within the current boot.
    pub fn process_id(&self) -> ProcessId {
        ProcessId {
            started: self.started,
            pid: self.pid(),
        }
    }

    /// Returns an identifier of this process that is unique across boots.
    pub fn incarnation(&self, boot_id: &str) -> String {
        self.process_id().in_boot(boot_id)
    }

    /// Returns whether the process has exited. A zombie counts as exited.
    pub fn has_exited(&self) -> bool {
        const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

        // A pidfd becomes readable when its process exits.
        let mut fds = [PollFd::new(self.pidfd.get_ref(), PollFlags::IN)];
        poll(&mut fds, Some(&NO_WAIT)).is_ok_and(|ready| ready > 0)
    }

    /// Waits until the process has exited.
    pub async fn exited(&self) {
        // A pidfd stays readable, so readiness need not be cleared. An error means that the runtime is shutting down,
        // which must not be reported as an exit.
        if self.pidfd.readable().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether the process can run no more code. This becomes true earlier than [`Mysqld::has_exited`].
    ///
    /// The kernel reports an exit only after it has freed the memory, which takes longer the larger the buffer pool is.
    /// Until then the process still holds its sockets and file locks.
    pub async fn is_terminated(&self) -> bool {
        if self.has_exited() {
            return true;
        }

        // Use a blocking thread: a reader of /proc can end up with the last reference to the process's memory, and
        // then has to free it.
        let pid = self.pid().cast_unsigned();
        let dying = spawn_blocking(move || is_dying(pid)).await.unwrap_or(false);

        // The process may have vanished from /proc in the meantime.
        dying || self.has_exited()
    }

    /// Waits until [`Mysqld::is_terminated`], and any core dump is complete.
    pub async fn terminated(&self) {
        let thread_exits = self.threads.iter().map(|thread| self.killed_with(thread).boxed());
        let process_exit = self.exited().boxed();
        select_all(thread_exits.chain([process_exit])).await;
    }

    /// Waits until `thread` exits together with the whole process. Never returns if only the thread exits.
    async fn killed_with(&self, thread: &AsyncFd<OwnedFd>) {
        if thread.readable().await.is_err() || !self.is_terminated().await {
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether the process has crashed and the kernel is dumping its core. It then runs no more code, but keeps
    /// its sockets and file locks (`docs/internals/hazards.md#43-core-dump`).
    pub fn is_dumping_core(&self) -> bool {
        // After an exit, the pid may belong to another process.
        procfs::is_dumping_core(self.pid) && !self.has_exited()
    }

    /// Waits until [`Mysqld::is_dumping_core`]. Never returns if the process exits before a dump is seen.
    ///
    /// Checks every `interval`. No pidfd reports a dump, because the threads exit only when it is complete.
    pub async fn began_core_dump(&self, interval: Duration) {
        let pid = self.pid;

        // A thread polls without waking the runtime. It stops when this future, and with it the sender, is dropped.
        let (_sender, cancelled) = mpsc::channel::<()>();
        let polling = spawn_blocking(move || {
            while !procfs::is_dumping_core(pid) {
                if cancelled.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                    return false;
                }
            }
            true
        });

        let saw_dump = polling.await.unwrap_or(false);
        if !saw_dump || self.has_exited() {
            std::future::pending::<()>().await;
        }
    }

    /// Sends SIGKILL. The process is only known to be dead once [`Mysqld::exited`] returns.
    ///
    /// # Errors
    /// Permission is denied. It is not an error if the process has already exited.
    pub fn kill(&self) -> Result<(), Message> {
        match pidfd_send_signal(self.pidfd.get_ref(), Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => {
                let text = format!("cannot send SIGKILL to mysqld (pid {}): {error}", self.pid());
                Err(Message::new(text).with_hint("run the agent as root or as mysqld's user"))
            }
        }
    }
}

/// The content and owner of `fencing.mysqld_pid_file`.
struct PidFile {
    pid: Pid,
    /// The uid of the file's owner.
    owner: u32,
}

impl PidFile {
    /// Reads the file. Fails if other users could have written it, or if it contains no pid above 1.
    fn read(path: &Path) -> Result<Self, FindError> {
        let io_error = |error: io::Error| FindError::pid_file(path, error.to_string());
        let file = RegularFile::find(CWD, path)
            .and_then(RegularFile::without_hard_links)
            .map_err(io_error)?;
        let owner = file.metadata.uid();
        let mode = file.metadata.mode();

        // Root's file may name any process, so no other group may write to it either.
        let world_can_write = mode & WORLD_WRITE != 0;
        let non_root_group_can_write = mode & GROUP_WRITE != 0 && file.metadata.gid() != ROOT;
        if world_can_write || (owner == ROOT && non_root_group_can_write) {
            let why = Message::new("the file is writable by other users").with_hint("run chmod go-w on the file");
            return Err(FindError::pid_file(path, why));
        }

        let text = file.text(MAX_PID_FILE).map_err(io_error)?;
        if let Ok(number) = text.trim().parse::<i32>()
            && number > 1
            && let Some(pid) = Pid::from_raw(number)
        {
            return Ok(Self { pid, owner });
        }
        Err(FindError::pid_file(path, "the file contains no pid"))
    }
}

/// Opens a pidfd, which becomes readable when the process exits, even before it is reaped. Requires a tokio runtime.
pub(crate) fn watch(pid: Pid) -> io::Result<AsyncFd<OwnedFd>> {
    open_pidfd(pid, PidfdFlags::empty())
}

/// Opens pidfds for the two oldest threads after the main one. In mysqld they belong to InnoDB, and run until shutdown.
///
/// Only the last thread to exit is delayed by freeing the memory, so at least one of the two exits promptly. The result
/// is empty before Linux 6.9.
fn watch_threads(pid: Pid) -> Vec<AsyncFd<OwnedFd>> {
    procfs::threads(pid)
        .filter(|thread| *thread != pid)
        .take(2)
        .filter_map(|thread| open_pidfd(thread, PIDFD_THREAD).ok())
        .collect()
}

fn open_pidfd(pid: Pid, flags: PidfdFlags) -> io::Result<AsyncFd<OwnedFd>> {
    let pidfd = pidfd_open(pid, flags)?;
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an OwnedFd keeps its descriptor, which is all that is asked"
    )]
    AsyncFd::with_interest(pidfd, Interest::READABLE)
}

/// Returns the pid that called `listen()` on the socket, if this PID namespace can see it.
fn listener(socket: &Path) -> Result<Option<Pid>, FindError> {
    let stream = connect_without_blocking(socket)?;
    match socket_peercred(&stream) {
        Ok(credentials) => Ok(Some(credentials.pid)),
        Err(error) => Err(FindError::unidentified(socket, error.to_string())),
    }
}

/// Connects to `socket` if its owner is trusted, and returns the connection.
fn connect_without_blocking(socket: &Path) -> Result<OwnedFd, FindError> {
    let no_listener = |source: io::Error| FindError::NoListener {
        socket: socket.to_owned(),
        source,
    };
    let trusted = TrustedSocket::open(socket).map_err(no_listener)?;

    // A frozen server's backlog fills up. A blocking connect would then hang the guard's only thread.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let stream =
        socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).map_err(|error| no_listener(error.into()))?;

    // mysqld counts this as an aborted connect. That is harmless: max_connect_errors does not apply to unix sockets.
    let path = trusted.path().map_err(no_listener)?;
    let connected = SocketAddrUnix::new(path).and_then(|address| connect(&stream, &address));
    match connected {
        Ok(()) => Ok(stream),
        Err(Errno::AGAIN) => Err(FindError::Transient {
            socket: socket.to_owned(),
            why: "the listen backlog is full",
        }),
        Err(error) => Err(no_listener(error.into())),
    }
}

/// Returns whether the process's command line names mysqld. This also works for renamed packages, and for builds that
/// are started through a loader.
fn is_mysqld(pid: Pid) -> bool {
    fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).is_ok_and(|cmdline| names_mysqld(&cmdline))
}

/// Matches `mysqld` and `mysqld-debug`, but not `mysqld_exporter` or a path under `/var/run/mysqld`.
fn names_mysqld(cmdline: &[u8]) -> bool {
    cmdline.split(|byte| *byte == 0).any(|arg| {
        let name = arg.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        name == b"mysqld" || name.starts_with(b"mysqld-")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;
    use std::process::{Child, Command, Stdio};

    /// A child process that is killed on drop.
    struct Sleeper(Child);

    impl Drop for Sleeper {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn sleeper() -> Sleeper {
        Sleeper(Command::new("sleep").arg("1000").stdout(Stdio::null()).spawn().unwrap())
    }

    fn watch(child: &Sleeper) -> Mysqld {
        Mysqld::open(Pid::from_child(&child.0)).unwrap()
    }

    #[tokio::test]
    async fn finds_the_listening_process() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let _listener = UnixListener::bind(&socket).unwrap();
        let mysqld = Mysqld::from_socket(&socket).unwrap();
        assert_eq!(mysqld.pid(), i32::try_from(std::process::id()).unwrap());
        assert!(!mysqld.has_exited());
    }

    #[tokio::test]
    async fn reports_a_socket_without_listener() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        assert!(matches!(
            Mysqld::from_socket(&socket),
            Err(FindError::NoListener { .. })
        ));
        drop(UnixListener::bind(&socket).unwrap());
        assert!(matches!(
            Mysqld::from_socket(&socket),
            Err(FindError::NoListener { .. })
        ));
    }

    /// A blocking connect would hang on the full backlog.
    #[tokio::test]
    async fn full_backlog_is_reported_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let address = SocketAddrUnix::new(&socket).unwrap();
        let listener = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap();
        rustix::net::bind(&listener, &address).unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let client = || {
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let client = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).unwrap();
            connect(&client, &address).map(|()| client)
        };
        let mut waiting = Vec::new();
        while let Ok(client) = client() {
            waiting.push(client);
        }
        let error = Mysqld::from_socket(&socket).unwrap_err().to_string();
        assert!(error.contains("backlog is full"), "{error}");
    }

    #[tokio::test]
    async fn kill_is_followed_by_the_exit_and_can_be_repeated() {
        let mut child = sleeper();
        let watched = watch(&child);
        watched.kill().unwrap();
        watched.terminated().await;
        watched.exited().await;
        assert!(watched.has_exited());
        child.0.wait().unwrap();
        watched.kill().unwrap();
        watched.exited().await;
    }

    #[tokio::test]
    async fn the_exit_of_one_thread_is_not_a_termination() {
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let (report, reported) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            report.send(rustix::thread::gettid()).unwrap();
            let _ = stopped.recv();
        });
        let Ok(pidfd) = open_pidfd(reported.recv().unwrap(), PIDFD_THREAD) else {
            return eprintln!("SKIPPED: this kernel cannot watch a thread");
        };
        let watched = Mysqld {
            threads: vec![pidfd],
            ..Mysqld::open(rustix::process::getpid()).unwrap()
        };
        drop(stop);
        thread.join().unwrap();
        drop(watched.threads[0].readable().await.unwrap());
        assert!(
            tokio::time::timeout(Duration::from_millis(100), watched.terminated())
                .await
                .is_err()
        );
    }

    #[tokio::test]
    async fn neither_a_pause_nor_a_kill_is_a_core_dump() {
        let child = sleeper();
        let watched = watch(&child);
        let interval = Duration::from_millis(10);
        for signal in [Signal::STOP, Signal::KILL] {
            rustix::process::kill_process(watched.pid, signal).unwrap();
            let began = tokio::time::timeout(interval * 3, watched.began_core_dump(interval)).await;
            assert!(began.is_err() && !watched.is_dumping_core());
        }
    }

    #[tokio::test]
    async fn stale_pid_file_does_not_match_another_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        let child = sleeper();
        for (text, part) in [
            (child.0.id().to_string(), "is not mysqld"),
            ("x".into(), "no pid"),
            ("1".into(), "no pid"),
        ] {
            fs::write(&path, text).unwrap();
            let error = Mysqld::by_pid_file(&path, None).unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
    }

    #[tokio::test]
    async fn pid_file_is_only_a_fallback() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, file) = (dir.path().join("s"), dir.path().join("pid"));
        fs::write(&file, "x").unwrap();
        let find = |socket: Option<&Path>| Mysqld::find(socket, Some(&file)).unwrap();
        assert!(matches!(find(None), Err(FindError::PidFile { .. })));
        assert!(
            matches!(find(Some(&socket)), Err(FindError::NoListener { .. })),
            "mysqld is down"
        );
        let _listener = UnixListener::bind(&socket).unwrap();
        assert!(
            matches!(find(Some(&socket)), Err(FindError::PidFile { .. })),
            "the listener is a proxy"
        );
        let alone = Mysqld::find(Some(&socket), None).unwrap();
        assert!(
            matches!(alone, Err(FindError::Unidentified { .. })),
            "a proxy must not be watched as mysqld"
        );
        fs::write(&file, std::process::id().to_string()).unwrap();
        assert!(find(Some(&socket)).is_ok(), "a renamed mysqld is accepted");
        assert!(
            matches!(find(None), Err(FindError::PidFile { .. })),
            "the pid may have been reused"
        );
    }

    #[tokio::test]
    async fn distinguishes_a_dying_process_from_a_running_one() {
        let child = sleeper();
        let watched = watch(&child);
        watched.kill().unwrap();
        watched.exited().await;
        assert!(is_dying(child.0.id()), "a zombie counts as dying");
        assert!(!is_dying(std::process::id()));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn forged_pid_files_and_sockets_are_refused() {
        use std::os::unix::fs::{PermissionsExt, lchown, symlink};

        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let find = |name: &str| Mysqld::by_pid_file(&at(name), Some(rustix::process::getpid()));
        let refused = |name: &str, reason: &str| {
            let error = find(name).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains("secret"), "{error}");
        };
        for (text, reason) in [
            ("secret", "no pid"),
            ("-1", "no pid"),
            (&"1".repeat(100), "larger than"),
        ] {
            fs::write(at("pid"), text).unwrap();
            refused("pid", reason);
        }
        fs::write(at("pid"), std::process::id().to_string()).unwrap();
        find("pid").unwrap();
        symlink(at("pid"), at("symlink")).unwrap();
        refused("symlink", "symbolic link");
        rustix::fs::mkfifoat(CWD, at("fifo"), rustix::fs::Mode::RWXU).unwrap();
        refused("fifo", "not a regular file");
        fs::copy(at("pid"), at("copy")).unwrap();
        fs::set_permissions(at("copy"), PermissionsExt::from_mode(0o666)).unwrap();
        refused("copy", "other users");
        fs::hard_link(at("copy"), at("link")).unwrap();
        refused("link", "hard links");

        lchown(at("pid"), Some(12_345), None).unwrap();
        refused("pid", "owner is uid 12345");
        let _listener = UnixListener::bind(at("socket")).unwrap();
        symlink(at("socket"), at("redirect")).unwrap();
        Mysqld::from_socket(&at("redirect")).unwrap();
        lchown(at("redirect"), Some(12_345), None).unwrap();
        assert!(
            Mysqld::from_socket(&at("redirect"))
                .unwrap_err()
                .to_string()
                .contains("owner is uid 12345")
        );
    }

    #[test]
    fn recognizes_mysqld_by_name() {
        for (line, expected) in [
            (&b"/usr/sbin/mysqld\0--datadir=/data"[..], true),
            (b"/lib/ld.so\0--argv0\0/opt/mysql/bin/mysqld-debug\0", true),
            (b"/usr/bin/mysqld_exporter\0--web.listen-address=:9104", false),
            (b"tail\0-f\0/run/mysqld/mysqld.pid", false),
            (b"ls\0/run/mysqld/", false),
        ] {
            assert_eq!(names_mysqld(line), expected, "{}", String::from_utf8_lossy(line));
        }
    }

    #[tokio::test]
    async fn incarnations_are_unique() {
        let (first, own) = (
            sleeper(),
            Pid::from_raw(i32::try_from(std::process::id()).unwrap()).unwrap(),
        );
        assert_ne!(
            watch(&first).incarnation("boot"),
            Mysqld::open(own).unwrap().incarnation("boot")
        );
    }
}
