//! Lets the demo clean up and exit on SIGINT, SIGTERM or SIGHUP.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// A handle for requesting shutdown. Cheap to clone.
#[derive(Clone)]
pub struct Interrupt(watch::Sender<Option<i32>>);

impl Interrupt {
    /// Listens for signals on a separate thread, because the demo's runtime may not exist yet.
    pub fn listen() -> Self {
        let interrupt = Self(watch::channel(None).0);
        let (ours, (ready, listening)) = (interrupt.clone(), std::sync::mpsc::channel());
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build()
                .expect("a runtime can be built");
            runtime.block_on(async {
                let open = |kind| signal(kind).unwrap_or_else(|error| panic!("cannot listen for signals: {error}"));
                let (mut int, mut term, mut hup) = (
                    open(SignalKind::interrupt()),
                    open(SignalKind::terminate()),
                    open(SignalKind::hangup()),
                );
                let _ = ready.send(());
                loop {
                    // By shell convention, the exit code is 128 plus the signal number.
                    let code = tokio::select! {
                        _ = int.recv() => 130,
                        _ = term.recv() => 143,
                        _ = hup.recv() => 129,
                    };
                    ours.raise(code);
                }
            });
        });
        let _ = listening.recv();
        interrupt
    }

    /// Requests shutdown with this exit code. The first request wins.
    pub fn raise(&self, code: i32) {
        self.0.send_if_modified(|now| {
            let first = now.is_none();
            *now = Some(now.unwrap_or(code));
            first
        });
    }

    /// Returns whether shutdown was requested.
    pub fn is_raised(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits for a shutdown request and returns its exit code.
    pub async fn raised(&self) -> i32 {
        let mut receiver = self.0.subscribe();
        match receiver.wait_for(Option::is_some).await {
            Ok(code) => (*code).unwrap_or(1),
            // Unreachable, because we hold a sender.
            Err(_) => 1,
        }
    }
}
