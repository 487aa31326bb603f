//! Child processes that do not outlive the test.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

/// What may happen to a process when the test's own process ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrphanPolicy {
    /// The kernel kills it, even if the test was killed.
    Bound,
    /// It keeps running (`tests/demo --keep`).
    Free,
}

/// A child process in its own process group.
pub(crate) struct Process {
    child: Child,
}

impl Process {
    /// Starts `program`, in the namespaces of the PID `namespace` if given. Appends stdout and stderr to `log`.
    pub(crate) fn start(
        orphan_policy: OrphanPolicy,
        namespace: Option<u32>,
        program: &Path,
        arguments: &[String],
        environment: &[(String, String)],
        log: &Path,
    ) -> Self {
        // Everything below ends in an `exec`, so that the child's pid is the program's own.
        let mut args: Vec<String> = Vec::new();
        if orphan_policy == OrphanPolicy::Bound {
            args.extend(["setpriv", "--pdeathsig", "KILL"].map(String::from));
        }
        if let Some(pid) = namespace {
            args.push("nsenter".into());
            args.extend(super::network::enter(pid));
        }
        args.push(program.display().to_string());
        args.extend_from_slice(arguments);

        let open_log = || {
            File::options()
                .create(true)
                .append(true)
                .open(log)
                .unwrap_or_else(|error| panic!("cannot open the log {}: {error}", log.display()))
        };
        let mut command = Command::new(&args[0]);
        command.envs(environment.iter().cloned());
        command
            .args(&args[1..])
            .stdin(Stdio::null())
            .stdout(open_log())
            .stderr(open_log())
            .process_group(0);
        Self {
            child: spawn_from_spawner_thread(command),
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.exit_status().is_none()
    }

    /// Returns the exit status if the process has exited.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child process can be waited for")
    }

    /// Signals the process group. Does nothing if the process has exited, because its PID may have been reused.
    pub(crate) fn signal(&mut self, signal: Signal) {
        if self.is_running() {
            // If the process exits after the check, it remains our zombie and keeps its PID.
            let _ = kill_process_group(Pid::from_child(&self.child), signal);
        }
    }

    /// Sends SIGKILL, which also works on a stopped process, and waits for the exit.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits for the exit. Panics after `limit`.
    pub(crate) async fn terminate(&mut self, what: &str, limit: Duration) -> ExitStatus {
        self.signal(Signal::TERM);

        let since = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(
                since.elapsed() < limit,
                "{what} (pid {}) did not exit within {limit:?} of SIGTERM",
                self.pid()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Spawns every child from one permanent thread. The kernel sends the parent-death signal when the forking *thread*
/// exits, and an async runtime's threads can exit early.
fn spawn_from_spawner_thread(command: Command) -> Child {
    static SPAWNER: OnceLock<Mutex<mpsc::Sender<SpawnRequest>>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| Mutex::new(start_spawner_thread()));

    let program = command.get_program().to_os_string();
    let (reply, answer) = mpsc::channel();
    spawner
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .send(SpawnRequest { command, reply })
        .expect("the spawner thread is running");

    let spawned = answer.recv().expect("the spawner thread replies");
    spawned.unwrap_or_else(|error| panic!("cannot start {}: {error}", program.display()))
}

struct SpawnRequest {
    command: Command,
    reply: mpsc::Sender<std::io::Result<Child>>,
}

/// Starts a thread that spawns each command that is sent to the returned channel.
fn start_spawner_thread() -> mpsc::Sender<SpawnRequest> {
    let (sender, requests) = mpsc::channel::<SpawnRequest>();
    std::thread::Builder::new()
        .name("nursery".into())
        .spawn(move || {
            for mut request in requests {
                let _ = request.reply.send(request.command.spawn());
            }
        })
        .expect("a thread can be started");
    sender
}

/// `VmRSS` of a process, in kB.
pub fn resident_kb(pid: u32) -> u64 {
    memory_kb(pid, "VmRSS:")
}

/// The greatest resident size that a process has had, in kB.
pub fn peak_resident_kb(pid: u32) -> u64 {
    memory_kb(pid, "VmHWM:")
}

fn memory_kb(pid: u32, field: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .expect("a process has a resident size");
    line.trim().trim_end_matches(" kB").parse().expect("a size is a number")
}

/// Returns the processor time that a process has used, in steps of 10 ms.
pub fn cpu_time(pid: u32) -> Duration {
    const FIELDS_BETWEEN_NAME_AND_UTIME: usize = 11;

    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is running");
    // The name, in brackets, may contain anything.
    let (_, fields) = text.rsplit_once(')').expect("the name is in brackets");
    let user_and_system = fields.split_whitespace().skip(FIELDS_BETWEEN_NAME_AND_UTIME).take(2);
    let ticks: u64 = user_and_system
        .map(|field| field.parse::<u64>().expect("a number"))
        .sum();

    // `USER_HZ` is 100 on every Linux that Rust runs on.
    Duration::from_millis(ticks * 10)
}

/// Runs a command and returns its stdout. Panics if it fails.
pub(crate) fn command(args: &[&str]) -> String {
    let output = Command::new(args[0])
        .args(&args[1..])
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("cannot start {}: {error}", args[0]));
    assert!(
        output.status.success(),
        "`{}` failed ({}): {}{}",
        args.join(" "),
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Blocks until all threads of a process have stopped after a SIGSTOP.
pub(crate) fn wait_until_stalled(pid: u32) {
    while !is_stalled(pid) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns whether all threads have stopped. SIGSTOP is asynchronous: each thread first finishes its kernel work.
pub fn is_stalled(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process is running");
    threads.flatten().all(|thread| is_thread_stopped(&thread.path()))
}

/// Returns whether the thread with this `/proc` directory is stopped by a signal.
fn is_thread_stopped(directory: &Path) -> bool {
    let Ok(stat) = std::fs::read_to_string(directory.join("stat")) else {
        return false;
    };

    // The format is "ID (NAME) STATE …".
    stat.rsplit_once(") ")
        .is_some_and(|(_, after_name)| after_name.starts_with('T'))
}
