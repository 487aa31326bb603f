//! Runs the operator's hook programs (`hooks.*`).
//!
//! When a hook exits or times out, all its processes are killed. Its output is logged line by line, up to a limit. The
//! rest is read and discarded, so that the hook never blocks on a full pipe.

use std::io;
use std::time::Duration;

use mysql_ha_core::model::message::Message;
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::net::unix::pipe::Receiver;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{info, warn};

use super::command::{CommandError, Group, prepare};
use crate::os::{clock, procfs};

/// How many bytes of a hook's output are logged.
const MAX_LOGGED_BYTES: u64 = 16 * 1024;
/// Lines longer than this many bytes are split.
const MAX_LINE_BYTES: u64 = 1024;
/// How long to wait for the end of the output. A process that left the group may keep the pipe open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// An environment variable that identifies one hook run. The hook's descendants inherit it.
const RUN_ID_VARIABLE: &str = "MYSQL_HA_HOOK_RUN";

/// How often `/proc` is scanned for a hook's descendants, at most.
const MAX_ORPHAN_SCANS: usize = 10;

/// One invocation of a hook.
#[derive(Debug)]
pub(crate) struct Hook<'a> {
    /// As in `hooks.<name>`, for the log.
    pub name: &'static str,
    pub argv: &'a [String],
    /// Variables to add to the inherited environment.
    pub environment: Vec<(&'static str, String)>,
    /// Variables to remove because they hold passwords.
    pub secret_variables: &'a [String],
    pub limit: Duration,
}

impl Hook<'_> {
    /// Runs the hook to completion and logs the result.
    ///
    /// # Errors
    /// A message if it cannot start, fails or times out.
    pub(crate) async fn run(self) -> Result<(), Message> {
        let Self { name, limit, .. } = self;
        info!(event = "hook", hook = name, "running hooks.{name}");

        if let Err(error) = self.execute().await {
            warn!(
                event = "hook_failed",
                hook = name,
                limit_ms = limit.as_millis(),
                "hooks.{name}: {error}"
            );
            return Err(Message::new(error.to_string()));
        }

        info!(event = "hook_done", hook = name, "hooks.{name} succeeded");
        Ok(())
    }

    /// Starts the hook, logs its output, and kills all of its processes once it has exited or timed out.
    async fn execute(self) -> Result<(), CommandError> {
        let mut command = prepare(self.argv)?;
        for variable in self.secret_variables {
            command.env_remove(variable);
        }

        let run_id = clock::new_instance()?;
        let (reader, writer) = io::pipe()?;
        command
            .envs(self.environment)
            .env(RUN_ID_VARIABLE, &run_id)
            .stdout(writer.try_clone()?)
            .stderr(writer);
        let output = Receiver::from_owned_fd(reader.into())?;

        // The guard has one thread, and the disk with the program on it may hang.
        let spawned = timeout(self.limit, Group::spawn_in_background(command)).await;
        let group = spawned.map_err(|_| CommandError::TimedOut(self.limit))??;
        group.reset_oom_score();

        let hook = self.name;
        let mut logger = tokio::spawn(read_lines(output, move |line| {
            info!(event = "hook_output", hook, "{line}")
        }));
        let result = group.wait_and_kill(self.limit).await;

        // Inspecting a stuck process can block, so limit the wait.
        let _ = timeout(OUTPUT_TIMEOUT, spawn_blocking(move || kill_orphans(&run_id))).await;

        if timeout(OUTPUT_TIMEOUT, &mut logger).await.is_err() {
            logger.abort();
        }
        result
    }
}

/// Kills descendants that left the process group (`setsid`, `nohup` with job control). Finds them by environment.
fn kill_orphans(run_id: &str) {
    let assignment = format!("{RUN_ID_VARIABLE}={run_id}");

    // Repeat while any are found: a forking process can outrun one scan.
    for _ in 0..MAX_ORPHAN_SCANS {
        let found_any = kill_processes_with(&assignment);
        if !found_any {
            return;
        }
    }
}

/// Kills every process that has `assignment` (`NAME=value`) in its environment. Returns whether there was one.
fn kill_processes_with(assignment: &str) -> bool {
    let mut found_any = false;
    for pid in procfs::processes() {
        // Open the pidfd before checking, so that a reused pid is never signalled.
        let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) else {
            continue;
        };

        if procfs::environment_contains(pid, assignment) {
            found_any = true;
            let _ = pidfd_send_signal(&pidfd, Signal::KILL);
        }
    }
    found_any
}

/// Passes the lines to `emit`, up to the log limit, and discards the rest.
async fn read_lines(output: impl AsyncRead + Unpin, mut emit: impl FnMut(&str)) -> io::Result<()> {
    let mut logged = BufReader::new(output).take(MAX_LOGGED_BYTES);
    let mut line = Vec::new();
    while (&mut logged).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await? > 0 {
        if line != b"\n" {
            emit(String::from_utf8_lossy(&line).trim_end_matches('\n'));
        }
        line.clear();
    }

    let omitted = tokio::io::copy(&mut logged.into_inner(), &mut tokio::io::sink()).await?;
    if omitted > 0 {
        emit(&format!("({omitted} more bytes omitted)"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn script(text: &str) -> Vec<String> {
        ["sh", "-c", text].map(str::to_owned).to_vec()
    }

    async fn run(argv: &[String], limit: Duration) -> Result<(), String> {
        let environment = vec![("MYSQL_HA_EVENT", "fenced".to_owned())];
        Hook {
            name: "fenced",
            argv,
            environment,
            secret_variables: &["HOME".to_owned()],
            limit,
        }
        .run()
        .await
        .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn hook_gets_its_environment_without_secrets() {
        assert!(std::env::var_os("HOME").is_some(), "the test needs HOME to be set");
        assert_eq!(
            run(
                &script("test \"$MYSQL_HA_EVENT\" = fenced && test -z \"${HOME+x}\""),
                LONG
            )
            .await,
            Ok(())
        );
        assert_eq!(run(&script("exit 3"), LONG).await, Err("exit status: 3".to_owned()));
        let missing = run(&["/no/such/hook".to_owned()], LONG).await.unwrap_err();
        assert!(missing.contains("could not be started: No such file"), "{missing}");
    }

    /// A megabyte is more than any pipe holds.
    #[tokio::test]
    async fn hook_with_huge_output_completes() {
        assert_eq!(run(&script("head -c 10000000 /dev/zero && exit 0"), LONG).await, Ok(()));
    }

    #[tokio::test]
    async fn huge_output_is_truncated_in_the_log() {
        let (max_line, max_logged) = (MAX_LINE_BYTES as usize, MAX_LOGGED_BYTES as usize);
        let mut lines = Vec::new();
        let rest = format!(" and a half\n{}", "x".repeat(3 * max_logged));
        let output = "one\n\ntwo".as_bytes().chain(rest.as_bytes());
        read_lines(output, |line| lines.push(line.to_owned())).await.unwrap();
        assert_eq!(
            lines[..3],
            ["one".to_owned(), "two and a half".to_owned(), "x".repeat(max_line)]
        );
        assert!(
            lines.iter().map(String::len).sum::<usize>() < max_logged + 100,
            "too much output was logged"
        );
        let rest = lines.last().unwrap();
        assert!(rest.ends_with("more bytes omitted)"), "{rest}");
    }

    /// Waits until the file holds a complete pid, and returns it.
    async fn await_pid(file: &std::path::Path) -> String {
        loop {
            match std::fs::read_to_string(file) {
                Ok(pid) if pid.ends_with('\n') => return pid.trim().to_owned(),
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    }

    /// Waits until the process is gone or a zombie.
    async fn await_exit(pid: &str) {
        while std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z")) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn hanging_or_forking_hook_leaves_no_processes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        // The hook exits, leaving a child with the output pipe open.
        let forks = script(&format!("sleep 1000 & echo $! > {}", file.display()));
        assert_eq!(run(&forks, LONG).await, Ok(()));
        await_exit(&await_pid(&file).await).await;
        std::fs::remove_file(&file).unwrap();
        let hangs = script(&format!("sleep 1000 & echo $! > {}; wait", file.display()));
        // The child leaves the process group, so killing the group misses it.
        let detaches = script(&format!(
            "setsid sh -c 'echo $$ > {0}; exec sleep 1000' & until test -s {0}; do sleep 0.01; done",
            file.display()
        ));
        assert_eq!(run(&detaches, LONG).await, Ok(()));
        await_exit(&await_pid(&file).await).await;
        std::fs::remove_file(&file).unwrap();
        // The hook times out after its child has started.
        let (result, pid) = tokio::join!(run(&hangs, Duration::from_secs(3)), await_pid(&file));
        assert_eq!(result, Err("timed out after 3000 ms and was killed".to_owned()));
        await_exit(&pid).await;
    }
}
