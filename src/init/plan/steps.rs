//! The plan, and the actions that it consists of.

use std::path::PathBuf;

use super::input::Input;
use super::role::Role;
use crate::init::layout::Units;

/// A change to the host or its server. Has no `Debug`, because files and statements contain passwords.
pub(crate) enum Action {
    /// Writes a file that has the owner and group of its directory.
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
    },
    /// Runs statements as the administrator. Unless `logged`, they bypass the binary log.
    Sql {
        statements: Vec<String>,
        logged: bool,
    },
    /// Loads and persists the certificate and key that earlier steps wrote to the data directory.
    UseCertificate,
    RepairAccounts,
    Remove(PathBuf),
    DiscardState,
    /// Disables every scheduled event. With `enable_scheduler`, the scheduler is on afterwards.
    DisableEvents {
        enable_scheduler: bool,
    },
    /// Ends the sessions of the agent's account.
    Reconnect,
    ReloadSystemd,
    /// Stops the agent and the guard.
    Stop(Units),
    /// Enables and starts the guard, agent and handover units.
    Start(Units),
    Bootstrap,
    /// Runs `rejoin`, with a clone of `donor` if there is one.
    Rejoin {
        donor: Option<String>,
        allow_data_loss: bool,
    },
}

pub(crate) struct Step {
    /// What the step does, without secrets.
    pub text: String,
    pub action: Action,
}

pub(crate) struct Plan {
    pub role: Role,
    pub steps: Vec<Step>,
    /// Whether an agent runs, or the steps start one.
    pub has_agent: bool,
    /// What is left for the operator.
    pub next: Vec<String>,
}

impl Plan {
    pub(super) fn new(role: Role) -> Self {
        Self {
            role,
            steps: Vec::new(),
            has_agent: false,
            next: Vec::new(),
        }
    }

    /// Returns whether a clone will replace this server's data.
    pub(super) fn will_clone(&self, input: &Input<'_>) -> bool {
        self.role == Role::NotYetReplicating && input.args.clone
    }

    pub(super) fn add(&mut self, text: impl Into<String>, action: Action) {
        self.steps.push(Step {
            text: text.into(),
            action,
        });
    }

    /// Adds a step that writes a file. `what` tells the operator its purpose.
    pub(super) fn write(&mut self, what: &str, path: PathBuf, text: String, mode: u32) {
        let description = format!("write {} ({what})", path.display());
        self.add(description, Action::Write { path, text, mode });
    }

    /// Adds a step that writes a world-readable file, unless the file exists. Returns whether the step was added.
    pub(super) fn write_if_missing(&mut self, input: &Input<'_>, what: &str, (path, text): (PathBuf, String)) -> bool {
        if input.file_exists(&path) {
            return false;
        }

        self.write(what, path, text, 0o644);
        true
    }

    /// Adds statements that bypass the binary log, and so affect only this server.
    pub(super) fn local_sql(&mut self, text: impl Into<String>, statements: Vec<String>) {
        self.add(
            text,
            Action::Sql {
                statements,
                logged: false,
            },
        );
    }

    /// Adds one local statement. It is shown to the operator, so it must not contain a secret.
    pub(super) fn statement(&mut self, sql: String) {
        self.local_sql(sql.clone(), vec![sql]);
    }
}
