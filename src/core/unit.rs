//! The state of mysqld's systemd unit (`mysql.service_unit`): which process we terminated, what systemd reports, and
//! the result of a start. [`super::rows::restart`] has the rules and race conditions. `agent::unit` does the I/O.

use super::time::Moment;
use super::view::{Process, Server};

/// Which hand of ours has ended a mysqld.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hand {
    /// A fence of the agent or of the guard, by `fencing.command` or SIGKILL.
    Fence,
    /// A copy that is complete: mysqld then ends where nothing restarts it (error 3707).
    Copy,
}

/// A life of mysqld that our own hand has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnEnd {
    /// Whose.
    pub hand: Hand,
    /// Which ([`super::view::ServerFacts::incarnation`]).
    pub life: String,
}

impl OwnEnd {
    /// As it is noted for the next process.
    #[must_use]
    pub fn text(&self) -> String {
        let hand = match self.hand {
            Hand::Fence => "fence",
            Hand::Copy => "copy",
        };
        format!("{hand} {}", self.life)
    }

    /// What a note says; none where it is of another boot, in which every mysqld was started anew, or makes no sense.
    #[must_use]
    pub fn of(text: &str, boot_id: &str) -> Option<Self> {
        let (hand, life) = text.split_once(' ')?;
        let hand = match hand {
            "fence" => Hand::Fence,
            "copy" => Hand::Copy,
            _ => return None,
        };
        life.strip_prefix(boot_id)?.starts_with('/').then(|| Self { hand, life: life.to_owned() })
    }
}

/// The value of `key` in the lines that `systemctl show` prints.
#[must_use]
pub fn property<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let line = text.lines().find_map(|line| line.split_once('=').filter(|(name, _)| *name == key));
    line.map(|(_, value)| value.trim())
}

/// What systemd says of a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unit {
    /// It gave no answer. Why, in words.
    Silent(String),
    /// No unit that can be started: unknown, masked, faulty. In systemd's words.
    Unusable(String),
    /// Something is being done with it: it starts, stops, waits for its restart, or a job for it waits. In systemd's words.
    Busy(String),
    /// It runs.
    Active,
    /// It has ended otherwise than it should have: killed, a start that failed, too many starts.
    Failed,
    /// It has ended as it should have, or was stopped.
    Inactive,
}

impl Unit {
    /// From the lines of `systemctl show -p LoadState,ActiveState,SubState,Job`.
    #[must_use]
    pub fn of(text: &str) -> Self {
        let value = |key| property(text, key).unwrap_or_default();
        let (load, active, sub, job) = (value("LoadState"), value("ActiveState"), value("SubState"), value("Job"));
        // A job that waits is somebody's wish already: a stop above all.
        let waits = !matches!(job, "" | "0");
        match active {
            "" => Self::Silent(format!("no ActiveState in '{}'", text.trim().replace('\n', " "))),
            _ if load != "loaded" => Self::Unusable(load.to_owned()),
            _ if waits => Self::Busy(format!("{active}, job pending")),
            "active" => Self::Active,
            "failed" => Self::Failed,
            "inactive" => Self::Inactive,
            _ => Self::Busy(if sub.is_empty() { active.to_owned() } else { format!("{active}, {sub}") }),
        }
    }

    /// Whether a unit whose mysqld was ended by this hand is to be started as it stands. One that is merely inactive after a fence was
    /// stopped by somebody since: what is killed ends as failed.
    #[must_use]
    pub fn may_start(&self, hand: Hand) -> bool {
        match self {
            Self::Failed => true,
            Self::Inactive => hand == Hand::Copy,
            _ => false,
        }
    }
}

/// The same as it was seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitSeen {
    /// What was said.
    pub unit: Unit,
    /// When that was asked for.
    pub at: Moment,
}

/// What became of the last start of the unit that was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Start {
    /// None was.
    #[default]
    None,
    /// `systemctl` has not come back.
    UnderWay,
    /// It came back: with success, or with words.
    Answered {
        /// When.
        at: Moment,
        /// How.
        answer: Result<(), String>,
    },
}

impl Server {
    /// A mysqld of this life is there: what ended another is over.
    pub fn found_life(&mut self, life: &str) {
        if self.own_end.as_ref().is_some_and(|end| end.life != life) {
            (self.own_end, self.unit, self.start) = (None, None, Start::None);
        }
    }

    /// Whether no mysqld runs as far as is known: it was seen to exit, or none has answered since this agent started.
    #[must_use]
    pub fn is_down(&self) -> bool {
        match self.process {
            Process::Exited { .. } => true,
            Process::Unknown => self.facts.is_none(),
            Process::Alive | Process::Started => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_systemd_says_is_understood() {
        let of = |load: &str, active: &str, sub: &str, job: &str| {
            Unit::of(&format!("LoadState={load}\nActiveState={active}\nSubState={sub}\n{job}"))
        };
        assert_eq!(of("loaded", "failed", "failed", ""), Unit::Failed);
        assert_eq!(of("loaded", "failed", "failed", "Job=0\n"), Unit::Failed);
        assert_eq!(of("loaded", "inactive", "dead", ""), Unit::Inactive);
        assert_eq!(of("loaded", "active", "running", ""), Unit::Active);
        assert_eq!(of("loaded", "activating", "auto-restart", ""), Unit::Busy("activating, auto-restart".into()));
        assert_eq!(of("loaded", "deactivating", "stop", "Job=7\n"), Unit::Busy("deactivating, job pending".into()));
        assert_eq!(of("loaded", "failed", "failed", "Job=7\n"), Unit::Busy("failed, job pending".into()));
        assert_eq!(of("not-found", "inactive", "dead", ""), Unit::Unusable("not-found".into()));
        assert_eq!(of("masked", "failed", "failed", ""), Unit::Unusable("masked".into()));
        assert!(matches!(Unit::of(""), Unit::Silent(_)));
        assert!(matches!(Unit::of("System has not been booted with systemd\n"), Unit::Silent(_)));
    }

    #[test]
    fn a_note_counts_in_its_boot_alone() {
        for hand in [Hand::Fence, Hand::Copy] {
            let end = OwnEnd { hand, life: "boot/7/9".into() };
            assert_eq!(OwnEnd::of(&end.text(), "boot"), Some(end.clone()));
            assert_eq!(OwnEnd::of(&end.text(), "boo"), None);
            assert_eq!(OwnEnd::of(&end.text(), "another"), None);
        }
        for text in ["", "fence", "hand boot/7/9", "fence boot"] {
            assert_eq!(OwnEnd::of(text, "boot"), None, "{text}");
        }
    }

    #[test]
    fn the_end_of_a_life_is_over_when_another_is_there() {
        let end = OwnEnd { hand: Hand::Fence, life: "boot/7/9".into() };
        let mut server = Server { own_end: Some(end.clone()), ..Server::default() };
        server.found_life("boot/7/9");
        assert_eq!(server.own_end, Some(end));
        server.found_life("boot/8/10");
        assert_eq!(server.own_end, None);
    }
}
