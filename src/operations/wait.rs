//! How a subcommand waits for the agents: with progress, a deadline, Ctrl-C, and an outcome that may be unknown.

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use super::Reporter;
use super::session::Tree;
use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;

/// How often a wait says what it is waiting for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Why a wait has ended without the state that it was for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GaveUp {
    /// The time is up, and the cluster is not in that state.
    TimedOut,
    /// The time is up, and ZooKeeper does not say in which state the cluster is.
    OutOfTouch,
    Interrupted,
}

impl GaveUp {
    /// Returns the result of a subcommand whose request stands. `why` is what it has last waited for.
    pub(crate) fn error(self, why: Message) -> SubcommandError {
        let (exit, message) = match self {
            Self::TimedOut => (Exit::No, why),
            Self::OutOfTouch => (
                Exit::Unknown,
                why.context("outcome unknown: ZooKeeper does not answer; last seen"),
            ),
            Self::Interrupted => (Exit::Unknown, why.context("interrupted, and the agents go on")),
        };
        SubcommandError::new(exit, message.with_hint("mysql-ha-agent status"))
    }
}

/// A wait for a state of the cluster. Once one has existed, Ctrl-C no longer ends the process.
pub(crate) struct Wait {
    started: Instant,
    reported: Instant,
    limit: Duration,
    /// Also keeps a Ctrl-C that comes between two changes.
    interrupts: Option<Signal>,
}

impl Wait {
    pub(crate) fn new(limit: Duration) -> Self {
        Self {
            started: Instant::now(),
            reported: Instant::now(),
            limit,
            interrupts: signal(SignalKind::interrupt()).ok(),
        }
    }

    /// Starts the time limit again, because something has made progress.
    pub(crate) fn extend(&mut self) {
        self.started = Instant::now();
    }

    /// Waits for the next change, or for a second. `why` is what the state still lacks.
    pub(crate) async fn next_change(
        &mut self,
        tree: &mut Tree,
        why: &Message,
        reporter: &dyn Reporter,
    ) -> Result<(), GaveUp> {
        if self.started.elapsed() >= self.limit {
            return Err(if tree.now().is_usable() {
                GaveUp::TimedOut
            } else {
                GaveUp::OutOfTouch
            });
        }

        if self.reported.elapsed() >= PROGRESS_INTERVAL {
            self.reported = Instant::now();
            reporter.note(&format!("waiting: {why}"));
        }

        let interrupted = async { self.interrupts.as_mut()?.recv().await };
        tokio::select! {
            () = tree.changed() => Ok(()),
            Some(()) = interrupted => Err(GaveUp::Interrupted),
        }
    }
}
