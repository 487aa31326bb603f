//! The state of mysqld's systemd unit (`mysql.service_unit`): which process we terminated, what systemd reports, and
//! the result of a start. [`crate::recovery::restart`] has the rules and race conditions. `agent::effects::unit` does
//! the I/O.

use serde::{Deserialize, Serialize};

use super::message::Message;
use super::time::Moment;

/// Which of our operations terminated mysqld.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Terminator {
    /// A fence by the agent or the guard, using `fencing.command` or SIGKILL.
    Fence,
    /// A completed clone. mysqld then exits if no supervisor restarts it (error 3707).
    Clone,
}

/// A mysqld process that we terminated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    /// What terminated it.
    pub terminator: Terminator,
    /// Its `ServerFacts::incarnation`.
    pub incarnation: String,
}

impl Termination {
    /// Returns whether the incarnation ran in this boot.
    #[must_use]
    pub fn is_from(&self, boot_id: &str) -> bool {
        self.incarnation
            .strip_prefix(boot_id)
            .is_some_and(|process| process.starts_with('/'))
    }
}

/// Returns the value of `key` in the `key=value` lines that `systemctl show` prints, or `None` if it is missing.
#[must_use]
pub fn property<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines()
        .filter_map(|line| line.split_once('='))
        .find(|(name, _)| *name == key)
        .map(|(_, value)| value.trim())
}

/// A unit's state as systemd reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unit {
    /// systemd did not answer. Holds the reason.
    Unresponsive(String),
    /// The unit is unknown, masked or invalid. Holds its `LoadState`.
    Unusable(String),
    /// The unit is starting, stopping, awaiting a restart, or has a pending job. Holds its state.
    Busy(String),
    /// The unit is running.
    Active,
    /// The unit was killed, failed to start, or hit its start limit.
    Failed,
    /// The unit exited cleanly or was stopped.
    Inactive,
}

impl Unit {
    /// Parses the output of `systemctl show -p LoadState,ActiveState,SubState,Job`.
    #[must_use]
    pub fn of(text: &str) -> Self {
        let active = property(text, "ActiveState").unwrap_or_default();
        if active.is_empty() {
            return Self::Unresponsive(format!("no ActiveState in '{}'", text.trim().replace('\n', " ")));
        }

        let load = property(text, "LoadState").unwrap_or_default();
        if load != "loaded" {
            return Self::Unusable(load.to_owned());
        }

        // Do not override a pending job, especially a stop.
        let job = property(text, "Job").unwrap_or_default();
        let has_pending_job = !matches!(job, "" | "0");
        if has_pending_job {
            return Self::Busy(format!("{active}, job pending"));
        }

        let sub = property(text, "SubState").unwrap_or_default();
        match active {
            "active" => Self::Active,
            "failed" => Self::Failed,
            "inactive" => Self::Inactive,
            _ if sub.is_empty() => Self::Busy(active.to_owned()),
            _ => Self::Busy(format!("{active}, {sub}")),
        }
    }

    /// Whether the agent may start the unit after `terminator` terminated mysqld. A killed unit ends as failed, so one
    /// that is inactive after a fence was stopped deliberately.
    #[must_use]
    pub fn may_start(&self, terminator: Terminator) -> bool {
        match self {
            Self::Failed => true,
            Self::Inactive => terminator == Terminator::Clone,
            _ => false,
        }
    }
}

impl std::fmt::Display for Unit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unresponsive(text) | Self::Unusable(text) | Self::Busy(text) => text,
            Self::Active => "active",
            Self::Failed => "failed",
            Self::Inactive => "inactive",
        })
    }
}

/// An observation of the unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitObservation {
    /// The reported state.
    pub unit: Unit,
    /// When it was queried.
    pub at: Moment,
}

/// The result of the last attempt to start the unit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Start {
    /// No start was requested.
    #[default]
    None,
    /// `systemctl` is still running.
    UnderWay,
    /// `systemctl` has returned.
    Answered {
        /// When it returned.
        at: Moment,
        /// Success, or the error message.
        answer: Result<(), Message>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::server::Server;

    #[test]
    fn parses_systemctl_output() {
        let of = |load: &str, active: &str, sub: &str, job: &str| {
            Unit::of(&format!(
                "LoadState={load}\nActiveState={active}\nSubState={sub}\n{job}"
            ))
        };
        assert_eq!(of("loaded", "failed", "failed", ""), Unit::Failed);
        assert_eq!(of("loaded", "failed", "failed", "Job=0\n"), Unit::Failed);
        assert_eq!(of("loaded", "inactive", "dead", ""), Unit::Inactive);
        assert_eq!(of("loaded", "active", "running", ""), Unit::Active);
        assert_eq!(
            of("loaded", "activating", "auto-restart", ""),
            Unit::Busy("activating, auto-restart".into())
        );
        assert_eq!(
            of("loaded", "deactivating", "stop", "Job=7\n"),
            Unit::Busy("deactivating, job pending".into())
        );
        assert_eq!(
            of("loaded", "failed", "failed", "Job=7\n"),
            Unit::Busy("failed, job pending".into())
        );
        assert_eq!(
            of("not-found", "inactive", "dead", ""),
            Unit::Unusable("not-found".into())
        );
        assert_eq!(of("masked", "failed", "failed", ""), Unit::Unusable("masked".into()));
        assert!(matches!(Unit::of(""), Unit::Unresponsive(_)));
        assert!(matches!(
            Unit::of("System has not been booted with systemd\n"),
            Unit::Unresponsive(_)
        ));
    }

    #[test]
    fn termination_record_is_valid_only_in_its_boot() {
        let end = |incarnation: &str| Termination {
            terminator: Terminator::Fence,
            incarnation: incarnation.into(),
        };
        assert!(end("boot/7/9").is_from("boot"));
        for (incarnation, boot_id) in [
            ("boot/7/9", "boo"),
            ("boot/7/9", "another"),
            ("boot", "boot"),
            ("", "boot"),
        ] {
            assert!(!end(incarnation).is_from(boot_id), "{incarnation} in {boot_id}");
        }
    }

    #[test]
    fn new_incarnation_clears_the_termination_record() {
        let end = Termination {
            terminator: Terminator::Fence,
            incarnation: "boot/7/9".into(),
        };
        let mut server = Server {
            termination: Some(end.clone()),
            ..Server::default()
        };
        server.found_incarnation("boot/7/9");
        assert_eq!(server.termination, Some(end));
        server.found_incarnation("boot/8/10");
        assert_eq!(server.termination, None);
    }
}
