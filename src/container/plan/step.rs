//! What the plan can decide.

use super::volume::Unfinished;
use crate::container::state::Phase;
use mysql_ha_core::model::lifecycle::LifecycleStage;
use mysql_ha_core::model::message::Message;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::container) enum Step {
    Record(Phase),
    /// Gives a newly initialised server its settings and accounts, and an empty GTID set.
    Provision,
    /// Gives a copy this cluster's root password. An agent account lets its agent report its transactions.
    OpenCopy {
        with_agent: bool,
    },
    MakeReadOnly,
    /// Creates the application's database and account, and runs the initial files.
    Populate,
    /// Stops mysqld, so that its next start erases the data.
    StartAfresh(Unfinished),
    /// Runs `init --bootstrap`.
    Bootstrap {
        from_backup: bool,
    },
    /// Starts the applier of the first member's copy.
    ApplyRelayLog,
    /// Turns the event scheduler on again, and records that the backup is a cluster now.
    FinishRestore,
    /// Removes a copy's replication channel and persisted settings, and records that it is superseded.
    GiveUpCopy,
    /// Runs `init --clone`, which refuses to erase rows that the primary lacks.
    Clone,
    /// Runs `init`, which does only what is missing.
    Init,
    CreateExporter,
    Finish,
    /// Records that root has the password of the secret.
    StoreRootPassword,
    ChangeRootPassword,
    /// Gives an empty server the passwords of the secret, without a rotation.
    ReplacePasswords,
    /// Runs `rotate --to`.
    Rotate,
}

/// What to do, and what to tell the operator meanwhile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::container) struct Decision {
    pub stage: LifecycleStage,
    pub detail: Message,
    /// `None` to wait.
    pub step: Option<Step>,
}

impl Decision {
    pub(in crate::container) fn wait(stage: LifecycleStage, detail: impl Into<Message>) -> Self {
        Self {
            stage,
            detail: detail.into(),
            step: None,
        }
    }

    pub(super) fn run(step: Step, stage: LifecycleStage, detail: impl Into<Message>) -> Self {
        Self {
            step: Some(step),
            ..Self::wait(stage, detail)
        }
    }

    pub(super) fn idle() -> Self {
        Self::wait(LifecycleStage::Running, Message::default())
    }
}
