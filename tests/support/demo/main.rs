//! Implements `tests/demo`: measures a failover and a switchover on three hosts while a client writes.
//!
//! Exits with 0 if all guarantees held, 1 if not, 2 on a usage error, and the conventional code after a signal.
//! `MYSQL_HA_AGENT` overrides the agent binary (default: the one in the same Cargo profile).

mod dashboard;
mod live;
mod report;
mod saved;
mod screen;
mod session;
mod story;

use std::io::IsTerminal as _;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use test_support::interrupt::Interrupt;
use test_support::{Cluster, Sandbox, panic_message};

use screen::Screen;

fn main() {
    let keep = match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [] => false,
        [option] if option == "--keep" => true,
        other => {
            eprintln!("unknown option: {}\nUsage: tests/demo [--keep]", other.join(" "));
            std::process::exit(2);
        }
    };

    let interrupt = Interrupt::listen();
    let terminal = std::io::stdout().is_terminal();
    let code = if let Ok(front_output) = std::env::var(saved::KEEPER) {
        // This is the background process of `--keep`.
        let staying = saved::end_with_front(&interrupt);
        run_until_interrupted(&interrupt, Screen::new(front_output == "terminal"), Some(staying))
    } else if keep {
        saved::front(&interrupt, terminal)
    } else {
        run_until_interrupted(&interrupt, Screen::new(terminal), None)
    };
    std::process::exit(code);
}

/// What `--keep` needs to leave the cluster running.
struct Keep {
    /// Once this is set, the exit of the front process no longer stops the cluster.
    staying: Arc<AtomicBool>,
    dashboard_listener: TcpListener,
}

/// Runs the demo and returns the exit code. With `staying`, a successful run sets it and keeps the cluster running.
fn run_until_interrupted(interrupt: &Interrupt, screen: Screen, staying: Option<Arc<AtomicBool>>) -> i32 {
    report_panics(interrupt.clone(), screen.clone());
    let keep = staying.map(|staying| Keep {
        staying,
        dashboard_listener: dashboard::listen(),
    });

    let mut folders = Vec::new();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let folders = &mut folders;
        let screen = &screen;
        test_support::run("demo", async move |sandbox: Sandbox| {
            folders.extend([sandbox.folder().to_owned(), sandbox.sockets().to_owned()]);
            tokio::select! {
                code = demo(screen, &sandbox, keep) => code,
                code = interrupt.raised() => {
                    screen.leave_table();
                    screen.print("\ninterrupted: stopping the cluster\n");
                    code
                }
            }
        })
    }));
    if interrupt.is_raised() {
        remove(&folders);
    }
    outcome.unwrap_or(1)
}

/// Runs all steps, prints the verdicts and returns the exit code. With `keep`, a successful run never returns.
async fn demo(screen: &Screen, sandbox: &Sandbox, keep: Option<Keep>) -> i32 {
    screen.print(INTRODUCTION);
    let cluster: Cluster = story::set_up(screen, sandbox).await;
    let verdicts = story::play(screen, &cluster).await;
    screen.print(&format!("\n{}\n", verdicts.text()));
    if !verdicts.all_held() {
        screen.print("Some checks failed: see above.\n");
        return 1;
    }

    if let Some(keep) = keep {
        keep.staying.store(true, Ordering::SeqCst);
        let dashboard_url = dashboard::serve(keep.dashboard_listener, &cluster);
        saved::stay(screen, &cluster, sandbox, &dashboard_url).await;
    }
    0
}

const INTRODUCTION: &str = "
This demo runs a MySQL primary and two replicas, each with an agent. It kills the primary while a
client writes. After the failover, the old primary rejoins as a replica, and a switchover makes it
the primary again. A connection through the router stays open during the switchover.

";

/// The harness reports failures by panicking. Prints only the message, without the source location.
fn report_panics(interrupt: Interrupt, screen: Screen) {
    std::panic::set_hook(Box::new(move |panic| {
        // The teardown after an interrupt makes running steps panic.
        if interrupt.is_raised() {
            return;
        }
        screen.leave_table();
        let text = panic_message(panic.payload());
        eprintln!("\nThe demo failed: {}", text.unwrap_or("unknown error"));
    }));
}

/// Removes files that a running copy recreated after the cleanup. Call it once all threads have ended.
fn remove(folders: &[PathBuf]) {
    for folder in folders {
        let _ = std::fs::remove_dir_all(folder);
    }
}
