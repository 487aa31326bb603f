//! What a member in a container reports about its setup (`docs/reference/cli.md#status-in-containers`).

use serde::{Deserialize, Serialize};

use super::message::Message;

/// The report of the process that sets up a member in a container. The agent publishes it in its record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifecycle {
    /// How far the member is.
    pub stage: LifecycleStage,
    /// A full sentence with its own hints, without the member's name. Empty for [`LifecycleStage::Running`].
    #[serde(default)]
    pub detail: Message,
}

/// The stages of a [`Lifecycle`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LifecycleStage {
    /// A new cluster is starting.
    Forming,
    /// The first member waits for an operator to load a dump.
    AwaitingDump,
    /// The first member is loading its data.
    Loading,
    /// The initial SQL has failed, and an operator must correct it.
    InitialSqlFailed,
    /// The member is joining the cluster.
    Joining,
    /// The member cannot continue without an operator.
    Blocked,
    /// The member is set up, but does not use the passwords of the secret yet.
    PasswordPending,
    /// The member is set up.
    Running,
    /// A stage that a newer version has added.
    #[serde(other)]
    Unknown,
}

impl LifecycleStage {
    /// Returns whether the member's setup is known to be unfinished.
    #[must_use]
    pub fn is_unfinished(self) -> bool {
        !matches!(self, Self::PasswordPending | Self::Running | Self::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_stage_is_readable() {
        let lifecycle: Lifecycle = serde_json::from_str(r#"{"stage": "upgrading", "detail": "why"}"#).unwrap();

        assert_eq!(lifecycle.stage, LifecycleStage::Unknown);
        assert_eq!(lifecycle.detail.text(), "why");
    }
}
