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
use test_support::{Cluster, Sandbox};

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
    let keeper = std::env::var(saved::KEEPER).ok();
    let code = match keeper {
        None if keep => saved::front(&interrupt, terminal),
        None => perform(&interrupt, Screen::new(terminal), None),
        Some(output) => {
            let staying = saved::end_with_front(&interrupt);
            perform(&interrupt, Screen::new(output == "terminal"), Some(staying))
        }
    };
    std::process::exit(code);
}

/// Runs the demo and returns the exit code. With `staying`, a successful run sets it and keeps the cluster running.
fn perform(interrupt: &Interrupt, screen: Screen, staying: Option<Arc<AtomicBool>>) -> i32 {
    report_panics(interrupt.clone(), screen.clone());
    let mut places = Vec::new();
    let staying = staying.as_deref().map(|staying| (staying, dashboard::listen()));
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let (places, screen) = (&mut places, &screen);
        test_support::run("demo", async move |stage: Sandbox| {
            places.extend([stage.folder().to_owned(), stage.sockets().to_owned()]);
            tokio::select! {
                code = demo(screen, &stage, staying) => code,
                code = interrupt.raised() => {
                    screen.leave_table();
                    screen.print("\ninterrupted: stopping the cluster\n");
                    code
                }
            }
        })
    }));
    if interrupt.is_raised() {
        remove(&places);
    }
    outcome.unwrap_or(1)
}

async fn demo(screen: &Screen, stage: &Sandbox, staying: Option<(&AtomicBool, TcpListener)>) -> i32 {
    screen.print(INTRODUCTION);
    let cluster: Cluster = story::set_up(screen, stage).await;
    let verdicts = story::play(screen, &cluster).await;
    screen.print(&format!("\n{}\n", verdicts.text()));
    if !verdicts.all_held() {
        screen.print("Some checks failed: see above.\n");
        return 1;
    }
    if let Some((staying, listener)) = staying {
        staying.store(true, Ordering::SeqCst);
        saved::stay(screen, &cluster, stage, &dashboard::serve(listener, &cluster)).await;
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
        let payload = panic.payload();
        let text = payload
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(payload.downcast_ref::<&str>().copied());
        eprintln!("\nThe demo failed: {}", text.unwrap_or("unknown error"));
    }));
}

/// Removes files that a running copy recreated after the cleanup. Call it once all threads have ended.
fn remove(places: &[PathBuf]) {
    for place in places {
        let _ = std::fs::remove_dir_all(place);
    }
}
