//! Lets the demo clean up and exit on SIGINT, SIGTERM or SIGHUP.

use std::sync::mpsc;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// A handle for requesting shutdown. Cheap to clone.
#[derive(Clone)]
pub struct Interrupt(watch::Sender<Option<i32>>);

impl Interrupt {
    /// Listens for signals on a separate thread, because the demo's runtime may not exist yet.
    pub fn listen() -> Self {
        let interrupt = Self(watch::Sender::new(None));
        let listener = interrupt.clone();
        let (ready, listening) = mpsc::channel();

        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build()
                .expect("a runtime can be built");
            runtime.block_on(listener.raise_on_signals(ready));
        });

        let _ = listening.recv();
        interrupt
    }

    /// Requests shutdown whenever a signal arrives. Sends to `ready` once the signal handlers are installed.
    async fn raise_on_signals(&self, ready: mpsc::Sender<()>) {
        let listen_for = |kind| signal(kind).unwrap_or_else(|error| panic!("cannot listen for signals: {error}"));
        let mut sigint = listen_for(SignalKind::interrupt());
        let mut sigterm = listen_for(SignalKind::terminate());
        let mut sighup = listen_for(SignalKind::hangup());
        let _ = ready.send(());

        loop {
            // By shell convention, the exit code is 128 plus the signal number.
            let code = tokio::select! {
                _ = sigint.recv() => 130,
                _ = sigterm.recv() => 143,
                _ = sighup.recv() => 129,
            };
            self.raise(code);
        }
    }

    /// Requests shutdown with this exit code. The first request wins.
    pub fn raise(&self, code: i32) {
        self.0.send_if_modified(|exit_code| {
            let is_first_request = exit_code.is_none();
            if is_first_request {
                *exit_code = Some(code);
            }
            is_first_request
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
