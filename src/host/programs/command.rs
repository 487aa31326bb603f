//! Runs a command (`fencing.command`, `systemctl`, a hook) with a timeout and without a shell.
//!
//! The command gets its own process group, which is killed as a whole. Otherwise a killed script's child could still
//! carry out the abandoned action.

use std::fmt;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::host::mysqld::process::watch;

#[derive(Debug)]
pub(crate) enum CommandResult {
    /// It exited within the timeout.
    Exit(ExitStatus),
    /// It exceeded this timeout and was killed.
    TimedOut(Duration),
    /// It could not be started: no such program, not executable.
    NotStarted(io::Error),
}

impl CommandResult {
    /// Whether it exited with status 0.
    pub(crate) fn is_success(&self) -> bool {
        matches!(self, CommandResult::Exit(status) if status.success())
    }
}

impl fmt::Display for CommandResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CommandResult::Exit(status) => write!(f, "{status}"),
            CommandResult::TimedOut(limit) => write!(f, "timed out after {} ms and was killed", limit.as_millis()),
            CommandResult::NotStarted(error) => write!(f, "could not be started: {error}"),
        }
    }
}

/// How long to wait for a killed process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The most bytes read from each of stdout and stderr.
const MAX_OUTPUT_BYTES: u64 = 16 * 1024;

/// A process group that is killed on drop, unless its leader has been reaped.
pub(super) struct Group(Child);

impl Group {
    /// Spawning blocks until the kernel has loaded the program, from a disk that may hang. It runs on a background
    /// thread, so that a fence can go on to SIGKILL. A command that starts after the caller gave up is killed at once.
    pub(super) async fn spawn_in_background(mut command: Command) -> Result<Self, CommandResult> {
        let started = spawn_blocking(move || command.stdin(Stdio::null()).process_group(0).spawn().map(Group)).await;
        started.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(CommandResult::NotStarted)
    }

    /// Waits up to `limit` for the leader, then kills the whole group.
    pub(super) async fn wait_and_kill(mut self, limit: Duration) -> CommandResult {
        let leader = self.leader();
        let exited = async {
            match leader.map(watch) {
                Some(Ok(leader)) => drop(leader.readable().await),
                _ => drop(self.0.wait().await),
            }
        };
        let in_time = timeout(limit, exited).await.is_ok();
        // Kill before reaping, while the pid cannot be reused.
        self.kill();
        // A process blocked on a disk dies only when the I/O completes.
        match timeout(EXIT_TIMEOUT, self.0.wait()).await {
            Ok(Ok(status)) if in_time => CommandResult::Exit(status),
            Ok(Err(error)) => CommandResult::NotStarted(error),
            _ => CommandResult::TimedOut(limit),
        }
    }

    /// Returns `None` once the leader is reaped, because its pid may be reused.
    fn leader(&self) -> Option<Pid> {
        self.0.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?))
    }

    /// Removes the OOM protection that the child inherits from our units' `OOMScoreAdjust=`.
    pub(super) fn reset_oom_score(&self) {
        if let Some(pid) = self.0.id() {
            // On failure it keeps the inherited value.
            let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        }
    }

    fn kill(&self) {
        if let Some(leader) = self.leader() {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }

    async fn wait(&mut self) -> CommandResult {
        match self.0.wait().await {
            Ok(status) => CommandResult::Exit(status),
            Err(error) => CommandResult::NotStarted(error),
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `argv`, a program and its arguments, for at most `limit`, and discards its output. Cancellation kills it.
pub(crate) async fn run(argv: &[String], limit: Duration) -> CommandResult {
    let outcome = timeout(limit, async {
        match spawn(argv, Stdio::null).await {
            Ok(mut group) => group.wait().await,
            Err(run) => run,
        }
    });
    outcome.await.unwrap_or(CommandResult::TimedOut(limit))
}

/// Like `run`, but also returns up to 16 KB each of stdout and stderr. The output is empty after a timeout.
pub(crate) async fn run_with_output(argv: &[String], limit: Duration) -> (CommandResult, String) {
    let output = timeout(limit, async {
        let mut group = match spawn(argv, Stdio::piped).await {
            Ok(group) => group,
            Err(result) => return (result, String::new()),
        };
        let (out, err) = (group.0.stdout.take(), group.0.stderr.take());
        // Read concurrently, so that neither pipe fills up.
        let (out, err, result) = tokio::join!(read_output(out), read_output(err), group.wait());
        (result, out + &err)
    });
    output.await.unwrap_or((CommandResult::TimedOut(limit), String::new()))
}

async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // Keep partial output after an error.
        let _ = pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn spawn(argv: &[String], output: fn() -> Stdio) -> Result<Group, CommandResult> {
    let Some((program, arguments)) = argv.split_first() else {
        return Err(CommandResult::NotStarted(io::Error::new(io::ErrorKind::InvalidInput, "the command is empty")));
    };
    let mut command = Command::new(program);
    command.args(arguments).stdout(output()).stderr(output());
    Group::spawn_in_background(command).await
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn argv(argv: &[&str]) -> Vec<String> {
        argv.iter().map(ToString::to_string).collect()
    }

    #[tokio::test]
    async fn reports_the_exit_status() {
        let long = Duration::from_secs(60);
        assert!(run(&argv(&["true"]), long).await.is_success());
        assert_eq!(run(&argv(&["false"]), long).await.to_string(), "exit status: 1");
        let missing = run(&argv(&["/no/such/program"]), long).await;
        assert!(matches!(missing, CommandResult::NotStarted(_)), "{missing}");
        assert!(matches!(run(&[], long).await, CommandResult::NotStarted(_)));
    }

    #[tokio::test]
    async fn captures_output() {
        let long = Duration::from_secs(60);
        let (result, text) = run_with_output(&argv(&["sh", "-c", "echo yes; echo but >&2; exit 3"]), long).await;
        assert_eq!((result.to_string().as_str(), text.as_str()), ("exit status: 3", "yes\nbut\n"));
        // The command ends even if its output exceeds the pipe buffer and the read limit.
        let (_, text) = run_with_output(&argv(&["head", "-c", "1000000", "/dev/zero"]), long).await;
        assert_eq!(text.len() as u64, MAX_OUTPUT_BYTES);
        // The timeout also covers an orphan that keeps the pipe open.
        let (result, _) = run_with_output(&argv(&["sh", "-c", "sleep 1000 &"]), Duration::from_millis(50)).await;
        assert!(matches!(result, CommandResult::TimedOut(_)), "{result}");
    }

    /// A file lease (fcntl(2)) blocks anyone who opens the file, which simulates a hung disk.
    #[tokio::test]
    async fn unreadable_program_does_not_block() {
        const HOLD_LEASE: &str = "import fcntl, signal, sys\n\
                             signal.signal(signal.SIGIO, signal.SIG_IGN)\n\
                             file = open(sys.argv[1])\n\
                             fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)\n\
                             print('held', flush=True)\n\
                             sys.stdin.read()";
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("true");
        // Copy in another process. The `systemctl` tests explain why.
        assert!(std::process::Command::new("cp").arg("/bin/true").arg(&program).status().unwrap().success());
        let mut holder = std::process::Command::new("python3")
            .args(["-c", HOLD_LEASE])
            .arg(&program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut ready = [0; 4];
        holder.stdout.as_mut().unwrap().read_exact(&mut ready).unwrap();
        // Longer than the program needs, and far shorter than the kernel's lease break time.
        let result = run(&[program.display().to_string()], Duration::from_secs(1)).await;
        let locks = std::fs::read_to_string("/proc/locks").unwrap();
        let is_held = |line: &str| line.contains("LEASE") && line.contains(&format!(" {} ", holder.id()));
        assert!(locks.lines().any(is_held), "the call blocked until the kernel broke the lease");
        // Closing its stdin would not work: the blocked child has inherited our descriptors.
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(matches!(result, CommandResult::TimedOut(_)), "{result}");
    }

    /// The child of an abandoned script must not complete its action later.
    #[tokio::test]
    async fn timeout_kills_the_process_group() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let script = format!("sleep 1000 & echo $! > {0}.new; mv {0}.new {0}; wait", file.display());
        let script = argv(&["sh", "-c", &script]);
        let mut running = std::pin::pin!(run(&script, Duration::from_secs(60)));
        let pid = loop {
            tokio::select! {
                result = &mut running => panic!("{result}"),
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            }
            if let Ok(pid) = std::fs::read_to_string(&file) {
                break pid;
            }
        };
        let state = || std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        assert!(state().contains("(sleep)"), "{}", state());
        let result = run(&script, Duration::from_millis(20)).await;
        assert!(matches!(result, CommandResult::TimedOut(_)), "{result}");
        // Cancel the command by dropping it.
        running.set(run(&[], Duration::ZERO));
        // Wait until it is gone or a zombie.
        while state().contains("(sleep)") && !state().contains(") Z") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
