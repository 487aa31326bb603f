//! Runs a command (`fencing.command`, `systemctl`, a hook) with a timeout and without a shell.
//!
//! The command gets its own process group, which is killed as a whole. Otherwise a killed script's child could still
//! carry out the abandoned action.

use std::ffi::OsStr;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::os::mysqld::process::watch;

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// It exited within the timeout, but not with status 0.
    #[error("{0}")]
    Failed(ExitStatus),
    #[error("timed out after {} ms and was killed", .0.as_millis())]
    TimedOut(Duration),
    /// No such program, or it is not executable.
    #[error("could not be started: {0}")]
    NotStarted(#[from] io::Error),
}

fn check_status(status: ExitStatus) -> Result<(), CommandError> {
    if status.success() {
        Ok(())
    } else {
        Err(CommandError::Failed(status))
    }
}

/// Prepares to run `argv`, a program and its arguments.
pub(super) fn prepare(argv: &[String]) -> io::Result<Command> {
    let (program, arguments) = argv
        .split_first()
        .ok_or_else(|| io::Error::other("the command is empty"))?;

    let mut command = Command::new(program);
    command.args(arguments);
    Ok(command)
}

/// How long to wait for a killed process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The most bytes read from each of stdout and stderr.
const MAX_OUTPUT_BYTES: u64 = 16 * 1024;

/// A process group that is killed on drop, unless its leader has been reaped.
pub(super) struct Group(Child);

impl Group {
    /// Starts `command` as the leader of a new process group.
    ///
    /// Spawning blocks until the kernel has loaded the program, from a disk that may hang. It runs on a background
    /// thread, so that a fence can go on to SIGKILL. A command that starts after the caller gave up is killed at once.
    pub(super) async fn spawn_in_background(mut command: Command) -> io::Result<Self> {
        spawn_blocking(move || command.stdin(Stdio::null()).process_group(0).spawn().map(Group)).await?
    }

    /// Waits up to `limit` for the group leader to exit, then kills the whole group.
    ///
    /// # Errors
    /// The group leader failed, or did not exit in time.
    pub(super) async fn wait_and_kill(mut self, limit: Duration) -> Result<(), CommandError> {
        let exited_in_time = timeout(limit, self.leader_exited()).await.is_ok();

        // Kill before reaping, while the pid cannot be reused.
        self.kill();

        // A process blocked on a disk dies only when the I/O completes.
        match timeout(EXIT_TIMEOUT, self.0.wait()).await {
            Ok(status) if exited_in_time => check_status(status?),
            _ => Err(CommandError::TimedOut(limit)),
        }
    }

    /// Waits until the group leader has exited. Does not reap it, unless no pidfd can be opened.
    async fn leader_exited(&mut self) {
        if let Some(leader) = self.leader()
            && let Ok(pidfd) = watch(leader)
        {
            let _ = pidfd.readable().await;
        } else {
            let _ = self.0.wait().await;
        }
    }

    /// Returns the group leader's pid, or `None` once it is reaped, because the pid may then be reused.
    fn leader(&self) -> Option<Pid> {
        let pid = self.0.id()?;
        Pid::from_raw(i32::try_from(pid).ok()?)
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
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `argv`, a program and its arguments, for at most `limit`, and discards its output. Cancellation kills it.
pub(crate) async fn run(argv: &[String], limit: Duration) -> Result<(), CommandError> {
    let (result, _output) = run_with_output(argv, limit, Stdio::null).await;
    result
}

/// Runs this program with `arguments`, without a time limit, and passes each line of its output to `read_line`.
/// Cancellation kills it.
pub(crate) async fn run_self(arguments: &[&OsStr], mut read_line: impl FnMut(&str)) -> Result<(), CommandError> {
    // This is still the running release after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    let (reader, writer) = io::pipe()?;
    command
        .arg0(env!("CARGO_PKG_NAME"))
        .args(arguments)
        .stdout(writer.try_clone()?)
        .stderr(writer);
    let mut lines = BufReader::new(Receiver::from_owned_fd(reader.into())?).lines();

    let group = Group::spawn_in_background(command).await?;
    group.reset_oom_score();
    while let Some(line) = lines.next_line().await? {
        read_line(&line);
    }
    group.wait_and_kill(EXIT_TIMEOUT).await
}

/// Like `run`. With [`Stdio::piped`], also returns up to 16 KB each of stdout and stderr, unless it times out.
pub(crate) async fn run_with_output(
    argv: &[String],
    limit: Duration,
    output: fn() -> Stdio,
) -> (Result<(), CommandError>, String) {
    let mut text = String::new();
    let finished = timeout(limit, async {
        let mut command = prepare(argv)?;
        command.stdout(output()).stderr(output());
        let mut group = Group::spawn_in_background(command).await?;

        // Read concurrently, so that neither pipe fills up.
        let read_stdout = read_output(group.0.stdout.take());
        let read_stderr = read_output(group.0.stderr.take());
        let (stdout, stderr) = tokio::join!(read_stdout, read_stderr);

        // Reap the leader last. After that, a timeout could no longer kill the children that keep a pipe open.
        let status = group.0.wait().await?;
        text = stdout + &stderr;
        check_status(status)
    });

    let result = finished.await.unwrap_or(Err(CommandError::TimedOut(limit)));
    (result, text)
}

/// Reads up to [`MAX_OUTPUT_BYTES`] from `pipe`. Returns an empty string if there is no pipe.
async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // Keep partial output after an error.
        let _ = pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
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
        assert!(run(&argv(&["true"]), long).await.is_ok());
        assert_eq!(
            run(&argv(&["false"]), long).await.unwrap_err().to_string(),
            "exit status: 1"
        );
        let missing = run(&argv(&["/no/such/program"]), long).await;
        assert!(matches!(missing, Err(CommandError::NotStarted(_))), "{missing:?}");
        assert!(matches!(run(&[], long).await, Err(CommandError::NotStarted(_))));
    }

    #[tokio::test]
    async fn captures_output() {
        let long = Duration::from_secs(60);
        let (result, text) = run_with_output(
            &argv(&["sh", "-c", "echo yes; echo but >&2; exit 3"]),
            long,
            Stdio::piped,
        )
        .await;
        assert_eq!(
            (result.unwrap_err().to_string().as_str(), text.as_str()),
            ("exit status: 3", "yes\nbut\n")
        );
        // The command ends even if its output exceeds the pipe buffer and the read limit.
        let (_, text) = run_with_output(&argv(&["head", "-c", "1000000", "/dev/zero"]), long, Stdio::piped).await;
        assert_eq!(text.len() as u64, MAX_OUTPUT_BYTES);
    }

    #[tokio::test]
    async fn a_timeout_kills_an_orphan_that_keeps_the_pipe_open() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("pid");
        let script = format!("sleep 60 & echo $! > {}", file.display());

        let (result, _) = run_with_output(&argv(&["sh", "-c", &script]), Duration::from_secs(2), Stdio::piped).await;
        assert!(matches!(result, Err(CommandError::TimedOut(_))), "{result:?}");

        let stat = format!("/proc/{}/stat", std::fs::read_to_string(file).unwrap().trim());
        let exited = async {
            while std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z")) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(10), exited)
            .await
            .expect("the orphan is killed");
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
        assert!(
            std::process::Command::new("cp")
                .arg("/bin/true")
                .arg(&program)
                .status()
                .unwrap()
                .success()
        );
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
        assert!(
            locks.lines().any(is_held),
            "the call blocked until the kernel broke the lease"
        );
        // Closing its stdin would not work: the blocked child has inherited our descriptors.
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(matches!(result, Err(CommandError::TimedOut(_))), "{result:?}");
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
                result = &mut running => panic!("{result:?}"),
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            }
            if let Ok(pid) = std::fs::read_to_string(&file) {
                break pid;
            }
        };
        let state = || std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        assert!(state().contains("(sleep)"), "{}", state());
        let result = run(&script, Duration::from_millis(20)).await;
        assert!(matches!(result, Err(CommandError::TimedOut(_))), "{result:?}");
        // Cancel the command by dropping it.
        running.set(run(&[], Duration::ZERO));
        // Wait until it is gone or a zombie.
        while state().contains("(sleep)") && !state().contains(") Z") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
