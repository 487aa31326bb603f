//! A command (`fencing.command`, `systemctl`, a hook), run without a shell and never longer than it may take.
//!
//! It is the leader of a process group of its own, and the whole group is ended: a script that is ended while its child goes on
//! would still do what was given up.

use std::fmt;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::process::watch;

/// How a command came out.
#[derive(Debug)]
pub enum Ended {
    /// By itself.
    Exit(ExitStatus),
    /// It took longer than it may, and was killed.
    TooLong(Duration),
    /// It could not be started: no such program, not executable.
    NotStarted(io::Error),
}

impl Ended {
    /// Whether it said that it has done its work.
    #[must_use]
    pub fn is_success(&self) -> bool {
        matches!(self, Ended::Exit(status) if status.success())
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ended::Exit(status) => write!(f, "{status}"),
            Ended::TooLong(limit) => write!(f, "timed out after {} ms and was killed", limit.as_millis()),
            Ended::NotStarted(error) => write!(f, "could not be started: {error}"),
        }
    }
}

/// How long a process that was killed is waited for.
const DIES_WITHIN: Duration = Duration::from_secs(1);

/// As much of each output is read. Unit: bytes.
const MOST: u64 = 16 * 1024;

/// Its group is killed with this, whatever way its caller is left.
pub(super) struct Group(Child);

impl Group {
    /// Starts it. Returns when the kernel has read the program, from a disk that may hang.
    pub(super) fn start(command: &mut Command) -> Result<Self, Ended> {
        command.stdin(Stdio::null()).process_group(0).spawn().map(Group).map_err(Ended::NotStarted)
    }

    /// The same on a thread beside: a fence has a SIGKILL to send while the disk under its command hangs. What starts when nobody waits for it any
    /// more is killed at once.
    pub(super) async fn start_beside(mut command: Command) -> Result<Self, Ended> {
        let started = spawn_blocking(move || Self::start(&mut command)).await;
        started.unwrap_or_else(|error| Err(Ended::NotStarted(io::Error::other(error))))
    }

    /// Waits for the leader, for `limit` at the most, and ends whatever else it has left running.
    pub(super) async fn end_all(mut self, limit: Duration) -> Ended {
        let leader = self.leader();
        let exited = async {
            match leader.map(watch) {
                Some(Ok(leader)) => drop(leader.readable().await),
                _ => drop(self.0.wait().await),
            }
        };
        let in_time = timeout(limit, exited).await.is_ok();
        // Before it is waited for: until then its number is nobody else's.
        self.kill();
        // One that waits for a disk dies when that answers.
        match timeout(DIES_WITHIN, self.0.wait()).await {
            Ok(Ok(status)) if in_time => Ended::Exit(status),
            Ok(Err(error)) => Ended::NotStarted(error),
            _ => Ended::TooLong(limit),
        }
    }

    /// None once it has been waited for: the number may be another's by now.
    fn leader(&self) -> Option<Pid> {
        self.0.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?))
    }

    /// Whatever protects us from the kernel when memory runs out (`OOMScoreAdjust=` of our units) is not for it.
    pub(super) fn is_expendable(&self) {
        if let Some(pid) = self.0.id() {
            // Where it is refused it stays as it was inherited.
            let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        }
    }

    fn kill(&self) {
        if let Some(leader) = self.leader() {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }

    async fn end(&mut self) -> Ended {
        match self.0.wait().await {
            Ok(status) => Ended::Exit(status),
            Err(error) => Ended::NotStarted(error),
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `words`, a program and its arguments, for `limit` at the most; what it prints is not read. May be cancelled: then it is
/// killed.
pub async fn run(words: &[String], limit: Duration) -> Ended {
    let ended = timeout(limit, async {
        match begin(words, Stdio::null).await {
            Ok(mut group) => group.end().await,
            Err(ended) => ended,
        }
    });
    ended.await.unwrap_or(Ended::TooLong(limit))
}

/// The same with what it has printed, on both outputs, 16 KB of each at the most; nothing where it took too long.
pub async fn ask(words: &[String], limit: Duration) -> (Ended, String) {
    let told = timeout(limit, async {
        let mut group = match begin(words, Stdio::piped).await {
            Ok(group) => group,
            Err(ended) => return (ended, String::new()),
        };
        let (out, err) = (group.0.stdout.take(), group.0.stderr.take());
        // Together, so that neither pipe can fill up while the other is waited for.
        let (out, err, ended) = tokio::join!(all_of(out), all_of(err), group.end());
        (ended, out + &err)
    });
    told.await.unwrap_or((Ended::TooLong(limit), String::new()))
}

async fn all_of(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // What was read before it failed is what there is.
        let _ = pipe.take(MOST).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn begin(words: &[String], output: fn() -> Stdio) -> Result<Group, Ended> {
    let Some((program, arguments)) = words.split_first() else {
        return Err(Ended::NotStarted(io::Error::new(io::ErrorKind::InvalidInput, "the command is empty")));
    };
    let mut command = Command::new(program);
    command.args(arguments).stdout(output()).stderr(output());
    Group::start_beside(command).await
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn words(words: &[&str]) -> Vec<String> {
        words.iter().map(ToString::to_string).collect()
    }

    #[tokio::test]
    async fn it_says_how_it_came_out() {
        let long = Duration::from_secs(60);
        assert!(run(&words(&["true"]), long).await.is_success());
        assert_eq!(run(&words(&["false"]), long).await.to_string(), "exit status: 1");
        let missing = run(&words(&["/no/such/program"]), long).await;
        assert!(matches!(missing, Ended::NotStarted(_)), "{missing}");
        assert!(matches!(run(&[], long).await, Ended::NotStarted(_)));
    }

    #[tokio::test]
    async fn it_tells_what_was_printed() {
        let long = Duration::from_secs(60);
        let (ended, text) = ask(&words(&["sh", "-c", "echo yes; echo but >&2; exit 3"]), long).await;
        assert_eq!((ended.to_string().as_str(), text.as_str()), ("exit status: 3", "yes\nbut\n"));
        // More than a pipe holds and than is read: it ends all the same.
        let (_, text) = ask(&words(&["head", "-c", "1000000", "/dev/zero"]), long).await;
        assert_eq!(text.len() as u64, MOST);
        // A child that keeps the pipe open after its parent is gone is not waited for without end.
        let (ended, _) = ask(&words(&["sh", "-c", "sleep 1000 &"]), Duration::from_millis(50)).await;
        assert!(matches!(ended, Ended::TooLong(_)), "{ended}");
    }

    /// Who has a lease on a file holds up everybody who opens it (fcntl(2)), as a disk that hangs does.
    #[tokio::test]
    async fn a_program_that_cannot_be_read_is_not_waited_for() {
        const HOLDS: &str = "import fcntl, signal, sys\n\
                             signal.signal(signal.SIGIO, signal.SIG_IGN)\n\
                             file = open(sys.argv[1])\n\
                             fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)\n\
                             print('held', flush=True)\n\
                             sys.stdin.read()";
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("true");
        // By another process: for the reason see the tests of `systemctl`.
        assert!(std::process::Command::new("cp").arg("/bin/true").arg(&program).status().unwrap().success());
        let mut holder = std::process::Command::new("python3")
            .args(["-c", HOLDS])
            .arg(&program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut held = [0; 4];
        holder.stdout.as_mut().unwrap().read_exact(&mut held).unwrap();
        // Longer than that program takes, and far shorter than the kernel lets a lease hold anybody up.
        let ended = run(&[program.display().to_string()], Duration::from_secs(1)).await;
        let locks = std::fs::read_to_string("/proc/locks").unwrap();
        let holds = |line: &str| line.contains("LEASE") && line.contains(&format!(" {} ", holder.id()));
        assert!(locks.lines().any(holds), "the kernel has ended the lease: it was waited for");
        // Not by closing its input: the program that hangs is a child of ours with all that we have open.
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert!(matches!(ended, Ended::TooLong(_)), "{ended}");
    }

    /// The child of a script that is given up must not do later what it was begun for.
    #[tokio::test]
    async fn what_takes_too_long_ends_with_all_that_it_began() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pid");
        let script = format!("sleep 1000 & echo $! > {0}.new; mv {0}.new {0}; wait", file.display());
        let script = words(&["sh", "-c", &script]);
        let mut running = std::pin::pin!(run(&script, Duration::from_secs(60)));
        let pid = loop {
            tokio::select! {
                ended = &mut running => panic!("{ended}"),
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            }
            if let Ok(pid) = std::fs::read_to_string(&file) {
                break pid;
            }
        };
        let state = || std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        assert!(state().contains("(sleep)"), "{}", state());
        let ended = run(&script, Duration::from_millis(20)).await;
        assert!(matches!(ended, Ended::TooLong(_)), "{ended}");
        // Dropped: cancelled.
        running.set(run(&[], Duration::ZERO));
        // Gone, or dead and not yet taken away by whoever inherits it.
        while state().contains("(sleep)") && !state().contains(") Z") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
