//! `container server` and `container member`: the container's main process.
//!
//! mysqld ends if this process does, so all other work is done by child processes.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::files::{self, cannot};
use super::log::log;
use super::state::Phase;
use super::{observe, volume};
use mysql_ha_core::model::message::Message;

const SERVICE_RESTART_DELAY: Duration = Duration::from_millis(200);
const MYSQLD_RESTART_DELAY: Duration = Duration::from_secs(1);
/// With this code, mysqld asks for a restart, after a clone or `RESTART` ("RESTART Statement" in the manual).
const RESTART_EXIT_CODE: i32 = 16;

/// What runs the container.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Orchestrator {
    /// Kubernetes runs the agent, the guard and `prestop`, and restarts the container when mysqld exits.
    Kubernetes,
    /// This process does all of that.
    Compose,
}

/// Runs mysqld with `options` until the container must end, and returns mysqld's exit code.
pub(crate) async fn supervise(orchestrator: Orchestrator, options: &[String]) -> Result<ExitCode, Message> {
    let program = files::program()?;
    // `pkill mysql-ha-agent` must not stop mysqld.
    let _ = rustix::thread::set_name(c"entrypoint");
    let stop_requested = stop_request()?;
    tokio::pin!(stop_requested);

    tokio::spawn(keep_running(program.clone(), &["container", "lifecycle"]));
    if orchestrator == Orchestrator::Compose {
        add_to_path(&program)?;
        tokio::spawn(keep_running(program.clone(), &["guard"]));
        tokio::spawn(keep_running(program.clone(), &["run"]));
    }

    let mut start = Command::new(&program);
    start.args(["container", "start"]).args(options);
    start.env("MYSQLD_PARENT_PID", std::process::id().to_string());
    loop {
        let mut mysqld = start.spawn().map_err(cannot("run", &program))?;
        let status = tokio::select! {
            status = mysqld.wait() => status.map_err(cannot("wait for", "mysqld"))?,
            () = &mut stop_requested => return stop(orchestrator, &program, mysqld).await,
        };

        if status.code() == Some(RESTART_EXIT_CODE) {
            continue;
        }
        // The stock image's temporary server may still be running. It ends with the container.
        if orchestrator == Orchestrator::Kubernetes || is_initialising()? {
            return Ok(exit_code(status));
        }
        sleep(MYSQLD_RESTART_DELAY).await;
    }
}

/// Returns a future that completes after SIGTERM or SIGINT.
fn stop_request() -> Result<impl Future<Output = ()>, Message> {
    let mut terminate = signal(SignalKind::terminate()).map_err(cannot("handle", "SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(cannot("handle", "SIGINT"))?;
    // SIGHUP is meant for the agent or for mysqld. Tokio keeps ignoring it after the listener is dropped.
    drop(signal(SignalKind::hangup()));

    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

fn add_to_path(program: &Path) -> Result<(), Message> {
    let link = Path::new("/usr/local/bin/mysql-ha-agent");
    if link.exists() {
        return Ok(());
    }
    files::link(link, program)
}

/// Restarts a subcommand whenever it exits, as its systemd unit would.
async fn keep_running(program: PathBuf, arguments: &[&str]) {
    loop {
        run(&program, arguments).await;
        sleep(SERVICE_RESTART_DELAY).await;
    }
}

async fn run(program: &Path, arguments: &[&str]) {
    if let Err(error) = Command::new(program).args(arguments).status().await {
        log(cannot("run", program)(error));
    }
}

async fn stop(orchestrator: Orchestrator, program: &Path, mut mysqld: Child) -> Result<ExitCode, Message> {
    if orchestrator == Orchestrator::Compose {
        run(program, &["prestop"]).await;
    }

    if let Some(pid) = mysqld.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        let _ = kill_process(pid, Signal::TERM);
    }
    mysqld.wait().await.map(exit_code).map_err(cannot("wait for", "mysqld"))
}

fn is_initialising() -> Result<bool, Message> {
    Ok(volume::observe(&observe::config()?)?.phase() == Phase::Initialising)
}

/// Follows the shell's convention for a process that a signal has ended.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from)
}
