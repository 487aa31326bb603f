//! `--keep`: leaves the cluster running after the command returns.
//!
//! The shell waits for the **front** process, which relays the output of its child, the **keeper**. The keeper has its
//! own process group, and all servers die with it. If the demo succeeds, the keeper prints [`KEPT`] and the front
//! exits. The keeper then restarts killed processes, as systemd would. If the front exits earlier, so does the keeper.

use std::io::{PipeReader, PipeWriter, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use test_support::interrupt::Interrupt;
use test_support::{Cluster, Host, Kind, Sandbox, repository};

use super::screen::Screen;

/// Environment variable that marks the keeper. Its value is "terminal" if the front writes to one.
pub(crate) const KEEPER: &str = "MYSQL_HA_DEMO_KEEPER";

/// Tells the front to exit. No other output contains this byte.
const KEPT: &str = "\0";

/// The restart delay, like `RestartSec=5`. Long enough to observe a failover.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// The conventional exit code after SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// Runs the front process and returns its exit code.
#[expect(
    clippy::zombie_processes,
    reason = "a keeper that stays outlives the front; init reaps it"
)]
pub(crate) fn front(interrupt: &Interrupt, terminal: bool) -> i32 {
    let (output, writer) = std::io::pipe().expect("a pipe can be made");
    let mut keeper = start_keeper(writer, terminal);

    // EOF on stdin tells the keeper that the front has exited or was interrupted.
    let keeper_stdin = keeper.stdin.take();
    let shutdown = interrupt.clone();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("a runtime can be built");
        runtime.block_on(shutdown.raised());
        drop(keeper_stdin);
    });

    let keeper_stays = relay_output(output);
    if keeper_stays {
        return 0;
    }

    let code = keeper.wait().ok().and_then(|status| status.code()).unwrap_or(1);
    if interrupt.is_raised() { EXIT_INTERRUPTED } else { code }
}

/// Runs this program again as the keeper, with its stdout and stderr in `output`.
fn start_keeper(output: PipeWriter, terminal: bool) -> Child {
    let program = std::env::current_exe().expect("a program knows its own file");
    let errors = output.try_clone().expect("a pipe can be shared");
    let mut command = Command::new(program);
    // Redirect both streams. An inherited one would keep `tests/demo --keep | tee log` from ending.
    command
        .stdin(Stdio::piped())
        .stdout(output)
        .stderr(errors)
        .process_group(0);
    command.env(KEEPER, if terminal { "terminal" } else { "lines" });
    command
        .spawn()
        .unwrap_or_else(|error| panic!("cannot start the background process: {error}"))
}

/// Relays the keeper's output. Returns true if it stays running, and false if it exits.
fn relay_output(mut output: PipeReader) -> bool {
    let mut bytes = [0; 4096];
    loop {
        let count = match output.read(&mut bytes) {
            Ok(0) | Err(_) => return false,
            Ok(count) => count,
        };

        let marker_index = bytes[..count].iter().position(|byte| KEPT.as_bytes().contains(byte));
        let text = &bytes[..marker_index.unwrap_or(count)];
        let mut out = std::io::stdout().lock();
        let _ = out.write_all(text).and_then(|()| out.flush());

        if marker_index.is_some() {
            return true;
        }
    }
}

/// Interrupts the keeper when the front exits, unless the returned flag is set by then. Set it before [`stay`].
pub(crate) fn end_with_front(interrupt: &Interrupt) -> Arc<AtomicBool> {
    let staying = Arc::new(AtomicBool::new(false));

    let interrupt = interrupt.clone();
    let is_staying = Arc::clone(&staying);
    std::thread::spawn(move || {
        // This blocks until the front closes the pipe.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        if !is_staying.load(Ordering::SeqCst) {
            interrupt.raise(EXIT_INTERRUPTED);
        }
    });

    staying
}

/// Prints example commands and releases the front. Then restarts killed processes until interrupted.
pub(crate) async fn stay(screen: &Screen, cluster: &Cluster, sandbox: &Sandbox, dashboard: &str) {
    write_commands(cluster, sandbox.folder());
    screen.print(&commands(sandbox.folder(), dashboard));
    screen.print(KEPT);

    let mut supervisors = Vec::new();
    for host in &cluster.hosts {
        for kind in Kind::ALL {
            supervisors.push(supervise(host, kind));
        }
    }
    futures_util::future::join_all(supervisors).await;
}

/// Restarts a process whenever it has exited. Never returns.
async fn supervise(host: &Host, kind: Kind) {
    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    loop {
        ticks.tick().await;
        if !host.is_running(kind) {
            tokio::time::sleep(RESTART_DELAY).await;
            host.start(kind);
        }
    }
}

/// Writes wrapper scripts for the agent binary and the MySQL client of each host.
fn write_commands(cluster: &Cluster, folder: &Path) {
    for host in &cluster.hosts {
        let line: Vec<String> = cluster
            .subcommand_line(&host.name, &["$@"])
            .iter()
            .map(|word| format!("\"{word}\""))
            .collect();
        write_script(&folder.join(&host.name), &format!("exec {}", line.join(" ")));

        let client = repository().join("target/servers/bin/mysql");
        let line = format!(
            "exec \"{}\" -uroot -S \"{}\" \"$@\"",
            client.display(),
            host.socket().display()
        );
        write_script(&folder.join(format!("{}-mysql", host.name)), &line);
    }
}

fn write_script(path: &Path, line: &str) {
    let written = std::fs::write(path, format!("#!/bin/sh\n{line}\n"))
        .and_then(|()| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)));
    written.unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
}

/// Returns the instructions for using the running cluster. Paths are relative to the current directory if possible.
fn commands(folder: &Path, dashboard: &str) -> String {
    let folder = std::env::current_dir()
        .ok()
        .and_then(|here| folder.strip_prefix(here).ok())
        .unwrap_or(folder);
    let at = folder.display();
    format!(
        "
The cluster is still running. Watch it in your browser:

  {dashboard}

Each host has a wrapper script that runs mysql-ha-agent there:

  {at}/db1 status                      show roles and problems
  {at}/db1 status --watch              refresh until Ctrl-C
  {at}/db1 promote db2 --dry-run       preview a switchover
  {at}/db1 promote db2                 switch over to db2
  {at}/db1 history                     show past role changes
  kill -9 $(cat {at}/demo/db1/mysqld.pid)
                                       crash db1; mysqld restarts after {restart} s
  {at}/db1-mysql -e 'SELECT COUNT(*) FROM app.t'
                                       run a query as root
  tail -f {at}/demo/db1/agent.log      follow the log (also mysqld.log, zookeeper.log)

The demo's client has stopped. A killed primary may restart with an unacknowledged commit, such as
a heartbeat. `status` reports it as an errant transaction, and the server does not rejoin.

To stop and delete the cluster:

  kill {pid}
",
        restart = RESTART_DELAY.as_secs(),
        pid = std::process::id(),
    )
}
