//! What the state file proves about the data directory, and what follows before mysqld starts.

use crate::container::state::{Failure, Phase, State};

/// What is in the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    Nothing,
    /// No schemas other than MySQL's own.
    SystemFiles,
    UserSchemas,
}

/// The data directory, as far as it can be read without mysqld.
#[derive(Debug, Clone)]
pub(in crate::container) struct Volume {
    pub contents: Contents,
    /// From `auto.cnf`.
    pub server_uuid: Option<String>,
    /// Whether the agent has recorded this server as a member, or that record is unreadable.
    pub was_member: bool,
    pub state: Option<State>,
    /// False if `state` was derived from marker files, or from their absence.
    pub has_state_file: bool,
    /// The `owner` that this member writes.
    pub identity: String,
}

/// Evidence that the data directory has only what our own unfinished setup wrote. Only [`Volume::unfinished`] builds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unfinished(());

/// How mysqld starts.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::container) enum Start {
    Initialise,
    EraseAndInitialise(Unfinished),
    /// Records this phase first.
    After(Phase),
    /// Without replication and scheduled events, which belong to the backup's cluster.
    Backup,
    /// Like `Backup`, and root gets the temporary password.
    Copy,
    Plain,
}

impl Volume {
    /// Returns the state, unless the files have been replaced since it was written. `rm -r *` leaves a hidden file.
    fn valid_state(&self) -> Option<&State> {
        let state = self.state.as_ref()?;
        let describes_these_files = match state.phase {
            Phase::Initialising => self.contents != Contents::UserSchemas,
            _ => self.server_uuid.is_some() && state.server_uuid == self.server_uuid,
        };
        describes_these_files.then_some(state)
    }

    /// Returns the phase. An operator may make a cluster of the server at any time, which ends the setup.
    pub(in crate::container) fn phase(&self) -> Phase {
        if self.contents == Contents::Nothing {
            return Phase::Initialising;
        }
        match self.valid_state() {
            // A bootstrap can still be rolled back after the agent has recorded the membership.
            Some(state) if !self.was_member || state.phase == Phase::Restored => state.phase.clone(),
            _ => Phase::Ready,
        }
    }

    /// A clone changes the UUID, so this does not need a valid state.
    pub(in crate::container) fn is_changing_passwords(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.is_changing_passwords)
    }

    /// Returns the state that puts this server into `phase`.
    pub(in crate::container) fn in_phase(&self, phase: Phase) -> State {
        State {
            phase,
            server_uuid: self.server_uuid.clone(),
            owner: self.identity.clone(),
            is_changing_passwords: self.is_changing_passwords(),
        }
    }

    /// Returns whether the state file says that this server is this member's, and is set up.
    pub(super) fn is_recorded_as_ready(&self) -> bool {
        self.has_state_file && self.state == Some(self.in_phase(Phase::Ready))
    }

    /// Returns whether the state file names a phase that the server has left.
    pub(super) fn has_outdated_phase(&self) -> bool {
        self.valid_state().is_some_and(|state| state.phase != self.phase())
    }

    /// Returns whether there is data that this member has not recorded as its own.
    pub(in crate::container) fn is_foreign(&self) -> bool {
        let is_own = self.valid_state().is_some_and(|state| state.owner == self.identity);
        !is_own && self.unfinished().is_none()
    }

    /// Each of these phases begins on a server without data, and no application can write until it has ended.
    pub(super) fn unfinished(&self) -> Option<Unfinished> {
        let is_unfinished = matches!(self.phase(), Phase::Initialising | Phase::Populating | Phase::Loading);
        is_unfinished.then_some(Unfinished(()))
    }

    pub(in crate::container) fn start(&self) -> Start {
        if self.contents == Contents::Nothing {
            return Start::Initialise;
        }
        if let Some(evidence) = self.unfinished() {
            return Start::EraseAndInitialise(evidence);
        }

        match self.phase() {
            Phase::Copied => Start::Copy,
            Phase::Restored => Start::Backup,
            Phase::InitialSqlFailed(failure) => Start::After(Phase::InitialSqlFailed(Failure {
                version: None,
                ..failure
            })),
            _ => Start::Plain,
        }
    }
}
