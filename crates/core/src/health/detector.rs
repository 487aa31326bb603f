//! The failure detector: a pure state machine that turns probe outcomes into a `Health`.
//!
//! | Outcome | Effect |
//! | --- | --- |
//! | success | healthy; a failed server needs `recover_after` successful, slow or blocked probes in a row |
//! | no answer, or a full disk | failed after `retries` further failures in a row |
//! | slow (the probe waits, the server makes progress) | only reported |
//! | stalled (the probe waits, no progress), or closing connections for a shutdown | failed after `stall_timeout` |
//! | blocked (the write waits for something external) | only reported |
//! | rejected (the write fails, for a reason that need not affect applications) | only reported |
//! | refused (wrong password, too many connections) | only reported |
//! | mysqld has exited | failed, unless it restarts within `exit_grace` |
//! | a new mysqld process | neither a success nor a failure |
//!
//! A server that has never answered also gets its retries, because the agent may start before mysqld.

use std::time::Duration;

use crate::model::message::Message;
use crate::model::server::{Health, Lingering, Process};
use crate::model::time::Moment;

/// The explanation in [`Health`] between a restart of mysqld and its first answer.
pub(crate) const STARTED: &str = "mysqld has started but has not responded yet";

/// The detector's part of `heartbeat.*`. The caller applies the probe timeouts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Config {
    /// `heartbeat.retries`: extra probes before the server counts as failed.
    pub retries: u32,
    /// `heartbeat.recover_after`: successes in a row before a failed server is healthy again.
    pub recover_after: u32,
    /// `heartbeat.exit_grace`: how long to wait for an exited mysqld to restart.
    pub exit_grace: Duration,
    /// `heartbeat.stall_timeout`: how long a server may answer without making progress.
    pub stall_timeout: Duration,
}

/// The result of a probe, or an event from the process monitor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The probe completed.
    Success,
    /// The server did not answer, or its storage is full or broken.
    Failure {
        /// How the probe failed.
        why: Message,
    },
    /// The probe did not finish, but the server makes progress.
    Slow {
        /// What did not finish.
        why: Message,
    },
    /// The server answers, but the probe did not finish and there is no sign of progress.
    Stalled {
        /// What did not finish.
        why: Message,
    },
    /// mysqld has closed its listeners and still has connections.
    ShuttingDown,
    /// The server is alive, but the write waits for something external.
    Blocked {
        /// What the write waits for.
        by: Message,
    },
    /// The server answers the write with an error that is no evidence of a failure.
    Rejected {
        /// The server's error.
        why: Message,
    },
    /// The server is alive but refuses the connection.
    Refused {
        /// The error with which the connection was refused.
        why: Message,
        /// The account is at fault, rather than a limit, TLS or a privilege.
        login_denied: bool,
    },
    /// The process that we watched has exited, or is [`Lingering`].
    Exited,
    /// A new process is listening on the socket.
    NewProcess,
}

/// When to try again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// At the next regular probe (`heartbeat.interval`).
    Interval,
    /// Within the same probe (`heartbeat.retry_interval`).
    Retry,
}

/// Derives the local server's [`Health`] from the outcomes of its probes.
#[derive(Debug, Clone, Default)]
pub struct FailureDetector {
    config: Config,
    health: Health,
    process: Process,
    /// The number of consecutive failures.
    failures: u32,
    failing_since: Option<Moment>,
    /// The first stalled probe since the last sign of progress.
    stalled_since: Option<Moment>,
    /// The number of consecutive successes.
    successes: u32,
}

impl FailureDetector {
    /// Creates a detector in the state `Health::Unknown`.
    pub fn new(config: Config) -> Self {
        Self {
            config,
            ..Self::default()
        }
    }

    /// Returns the verdict on the outcomes observed so far.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Returns what is known about the mysqld process.
    pub fn process(&self) -> Process {
        self.process
    }

    /// Processes an outcome observed at `now`.
    pub fn observe(&mut self, outcome: Outcome, now: Moment) {
        match outcome {
            Outcome::Success => self.responded(Health::Healthy),
            // These may come without facts, so a restarted server stays `server::Process::Started`.
            Outcome::Slow { why } => self.progressed(Health::Slow { why }),
            Outcome::Stalled { why } => self.stalled(Health::Slow { why: why.clone() }, why, now),
            Outcome::ShuttingDown => {
                let why = Lingering::ShuttingDown.message();
                self.stalled(Health::Unreachable { why: why.clone() }, why, now);
            }
            Outcome::Failure { why } => self.failed(why, now),
            Outcome::Blocked { by } | Outcome::Rejected { why: by } => self.responded(Health::Blocked { by }),
            Outcome::Refused { why, .. } => self.refused(why),
            Outcome::Exited => self.exited(now),
            // Finding the first process is not a restart.
            Outcome::NewProcess if self.process == Process::Unknown => self.process = Process::Alive,
            Outcome::NewProcess => {
                self.process = Process::Started;
                self.explain(STARTED);
            }
        }
    }

    /// Marks the server as failed if mysqld has exited and `exit_grace` has elapsed.
    pub fn tick(&mut self, now: Moment) {
        if let Process::Exited { at } = self.process
            && now.since(at) >= self.config.exit_grace
        {
            self.fail(at, "mysqld has exited".into());
        }
    }

    /// Returns when [`FailureDetector::tick`] must be called next, or `None` if no `exit_grace` is running.
    pub fn wake_at(&self) -> Option<Moment> {
        match self.process {
            Process::Exited { at } if !self.is_failed() => Some(at + self.config.exit_grace),
            _ => None,
        }
    }

    /// Returns when to probe next. The retry interval applies after a failure, until the server has failed or exited.
    pub fn next(&self) -> Next {
        let is_retrying = self.failures > 0 && !self.is_failed() && !self.has_exited();
        if is_retrying { Next::Retry } else { Next::Interval }
    }

    /// Whether the server counts as failed only because it has not yet passed `recover_after` probes.
    pub fn is_recovering(&self) -> bool {
        self.is_failed() && self.successes > 0
    }

    fn is_failed(&self) -> bool {
        matches!(self.health, Health::Failed { .. })
    }

    fn has_exited(&self) -> bool {
        matches!(self.process, Process::Exited { .. })
    }

    /// Handles a probe that shows both that mysqld runs and that it makes progress.
    fn responded(&mut self, health: Health) {
        self.answered();
        self.progressed(health);
    }

    /// Counts a probe that showed progress. The verdict becomes `health`, unless a failed server has yet to recover.
    fn progressed(&mut self, health: Health) {
        self.reset_failures();
        self.stalled_since = None;
        self.successes = self.successes.saturating_add(1);

        if self.is_failed() && self.successes < self.config.recover_after {
            self.explain("mysqld answers again, but has yet to pass heartbeat.recover_after probes");
        } else {
            self.health = health;
        }
    }

    fn reset_failures(&mut self) {
        self.failures = 0;
        self.failing_since = None;
    }

    /// Handles a probe that showed no progress. The server fails once that has lasted for `stall_timeout`. Until then
    /// the verdict is `health`, unless the server has already failed.
    fn stalled(&mut self, health: Health, why: Message, now: Moment) {
        self.reset_failures();
        self.explain(why.clone());

        let since = *self.stalled_since.get_or_insert(now);
        if now.since(since) >= self.config.stall_timeout {
            self.successes = 0;
            self.fail(since, why.context("no progress within heartbeat.stall_timeout"));
        } else if !self.is_failed() {
            self.health = health;
        }
    }

    /// Handles a refused connection. That does not show that the server works, so a failed server stays failed.
    fn refused(&mut self, why: Message) {
        self.answered();
        self.reset_failures();
        self.stalled_since = None;
        self.successes = 0;

        self.explain(why.clone());
        if !self.is_failed() {
            self.health = Health::Unreachable { why };
        }
    }

    /// Marks an exited or restarted mysqld as alive. An answer proves that it runs, even if the process monitor has not
    /// found it yet.
    fn answered(&mut self) {
        if self.has_exited() || self.process == Process::Started {
            self.process = Process::Alive;
        }
    }

    /// Counts a failed probe, and marks the server as failed once the retries are exhausted.
    fn failed(&mut self, why: Message, now: Moment) {
        self.successes = 0;
        if self.has_exited() {
            // Do not count retries after an exit. They would cut a longer `exit_grace` short.
            self.tick(now);
            return;
        }

        self.explain(why.clone());
        let since = *self.failing_since.get_or_insert(now);
        self.failures = self.failures.saturating_add(1);
        if self.failures > self.config.retries {
            self.fail(since, why);
        }
    }

    /// Records that mysqld has exited, which starts `exit_grace`.
    fn exited(&mut self, now: Moment) {
        self.stalled_since = None;
        self.successes = 0;
        if !self.has_exited() {
            self.process = Process::Exited { at: now };
        }
        self.tick(now);
    }

    /// Replaces the explanation of a failed or unreachable server, because a verdict can outlast its cause.
    fn explain(&mut self, observed: impl Into<Message>) {
        if let Health::Failed { why, .. } | Health::Unreachable { why } = &mut self.health {
            *why = observed.into();
        }
    }

    /// Marks the server as failed, keeping the time of the first failure and the latest reason.
    fn fail(&mut self, since: Moment, why: Message) {
        let since = match self.health {
            Health::Failed { since: first, .. } => first,
            _ => since,
        };
        self.health = Health::Failed { since, why };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: Config = Config {
        retries: 3,
        recover_after: 3,
        exit_grace: Duration::ZERO,
        stall_timeout: Duration::from_secs(30),
    };

    fn at(seconds: u64) -> Moment {
        Moment(seconds * 1_000_000_000)
    }

    fn failure() -> Outcome {
        Outcome::Failure {
            why: "no answer".into(),
        }
    }

    fn healthy(config: Config) -> FailureDetector {
        let mut detector = FailureDetector::new(config);
        detector.observe(Outcome::NewProcess, at(0));
        detector.observe(Outcome::Success, at(0));
        assert_eq!(detector.health(), &Health::Healthy);
        detector
    }

    #[test]
    fn a_failed_server_is_described_by_the_latest_observation() {
        let observations = [
            (Outcome::NewProcess, "has started"),
            (
                Outcome::Refused {
                    why: "denied".into(),
                    login_denied: false,
                },
                "denied",
            ),
            (Outcome::Failure { why: "silent".into() }, "silent"),
            (Outcome::Stalled { why: "stalled".into() }, "stalled"),
            (Outcome::ShuttingDown, "shutting down"),
            (Outcome::Success, "answers again"),
        ];
        for (earlier, _) in &observations {
            for (latest, text) in &observations {
                let mut detector = FailureDetector::new(CONFIG);
                for outcome in [&Outcome::Exited, &Outcome::NewProcess, earlier, latest] {
                    detector.observe(outcome.clone(), at(1));
                }
                assert!(
                    matches!(detector.health(), Health::Failed { why, .. } if why.to_string().contains(text)),
                    "{detector:?}"
                );
            }
        }
    }

    #[test]
    fn fails_after_its_retries_and_not_before() {
        let mut detector = healthy(CONFIG);
        for second in 1..=3 {
            detector.observe(failure(), at(second));
            assert_eq!((detector.health(), detector.next()), (&Health::Healthy, Next::Retry));
        }
        detector.observe(failure(), at(4));
        assert_eq!(
            detector.health(),
            &Health::Failed {
                since: at(1),
                why: "no answer".into()
            }
        );
        assert_eq!(detector.next(), Next::Interval);
    }

    #[test]
    fn the_stall_timeout_runs_from_the_last_progress() {
        let mut detector = healthy(CONFIG);
        let why = || Message::new("waiting");
        for second in 1..=130 {
            let progress = second <= 100 && second % 20 == 0;
            detector.observe(
                if progress {
                    Outcome::Slow { why: why() }
                } else {
                    Outcome::Stalled { why: why() }
                },
                at(second),
            );
            assert_eq!(detector.health(), &Health::Slow { why: why() });
        }
        detector.observe(failure(), at(130));
        detector.observe(Outcome::Stalled { why: why() }, at(131));
        assert!(detector.is_failed() && !detector.is_recovering());
    }

    #[test]
    fn a_failed_server_recovers_without_acknowledgements() {
        let mut detector = healthy(Config { retries: 0, ..CONFIG });
        detector.observe(failure(), at(1));
        for recovering in [true, true, false] {
            detector.observe(Outcome::Blocked { by: "semi-sync".into() }, at(2));
            assert_eq!(detector.is_recovering(), recovering);
        }
        assert!(detector.health().is_up());
    }

    #[test]
    fn success_resets_the_failure_count() {
        let mut detector = healthy(CONFIG);
        for second in 1..20 {
            detector.observe(if second % 4 == 0 { Outcome::Success } else { failure() }, at(second));
            assert_eq!(detector.health(), &Health::Healthy);
        }
    }

    #[test]
    fn recovers_after_consecutive_successes() {
        let mut detector = healthy(CONFIG);
        detector.observe(Outcome::Exited, at(1));
        detector.observe(Outcome::NewProcess, at(2));
        let not_enough = [
            Outcome::Success,
            Outcome::Success,
            failure(),
            Outcome::Success,
            Outcome::Success,
        ];
        for outcome in not_enough {
            detector.observe(outcome, at(3));
            assert!(matches!(detector.health(), Health::Failed { .. }));
        }
        detector.observe(Outcome::Success, at(4));
        assert_eq!(detector.health(), &Health::Healthy);
    }

    #[test]
    fn exited_process_fails_without_retries() {
        let mut detector = healthy(CONFIG);
        detector.observe(Outcome::Exited, at(7));
        assert_eq!(
            detector.health(),
            &Health::Failed {
                since: at(7),
                why: "mysqld has exited".into()
            }
        );
        assert_eq!(detector.process(), Process::Exited { at: at(7) });
    }

    #[test]
    fn failed_probes_do_not_shorten_the_exit_grace() {
        let mut detector = healthy(Config {
            exit_grace: Duration::from_secs(10),
            ..CONFIG
        });
        detector.observe(Outcome::Exited, at(1));
        for second in 2..11 {
            detector.observe(failure(), at(second));
            assert_eq!((detector.health(), detector.next()), (&Health::Healthy, Next::Interval));
        }
        assert_eq!(detector.wake_at(), Some(at(11)));
        detector.tick(at(11));
        assert_eq!(
            detector.health(),
            &Health::Failed {
                since: at(1),
                why: "mysqld has exited".into()
            }
        );
        assert_eq!(detector.wake_at(), None);
    }

    #[test]
    fn restart_within_the_grace_is_no_failure() {
        let mut detector = healthy(Config {
            exit_grace: Duration::from_secs(10),
            ..CONFIG
        });
        detector.observe(Outcome::Exited, at(1));
        detector.observe(Outcome::NewProcess, at(4));
        detector.tick(at(60));
        assert_eq!(
            (detector.health(), detector.process()),
            (&Health::Healthy, Process::Started)
        );
        detector.observe(Outcome::Success, at(61));
        assert_eq!(detector.process(), Process::Alive);
    }

    #[test]
    fn blocked_and_refused_are_reported_and_never_fail() {
        let mut detector = healthy(CONFIG);
        for second in 1..100 {
            detector.observe(Outcome::Blocked { by: "a backup".into() }, at(second));
        }
        assert_eq!(detector.health(), &Health::Blocked { by: "a backup".into() });
        detector.observe(
            Outcome::Refused {
                why: "wrong password".into(),
                login_denied: false,
            },
            at(100),
        );
        assert_eq!(
            detector.health(),
            &Health::Unreachable {
                why: "wrong password".into()
            }
        );
        detector.observe(Outcome::Success, at(101));
        assert_eq!(detector.health(), &Health::Healthy);
    }

    #[test]
    fn a_failed_server_that_refuses_is_still_failed() {
        let mut detector = healthy(CONFIG);
        detector.observe(Outcome::Exited, at(1));
        detector.observe(
            Outcome::Refused {
                why: "all connections taken".into(),
                login_denied: false,
            },
            at(2),
        );
        assert!(matches!(detector.health(), Health::Failed { .. }));
        assert_eq!(detector.process(), Process::Alive);
    }

    #[test]
    fn a_server_never_seen_fails_after_its_retries_too() {
        let mut detector = FailureDetector::new(CONFIG);
        for second in 1..=3 {
            detector.observe(failure(), at(second));
            assert_eq!(detector.health(), &Health::Unknown);
        }
        detector.observe(failure(), at(4));
        assert!(matches!(detector.health(), Health::Failed { .. }));
    }
}
