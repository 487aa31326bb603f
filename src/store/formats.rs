//! The stored types that `core` does not define.

use serde::{Deserialize, Serialize};

use mysql_ha_core::local_state::DurableState;
use mysql_ha_core::model::high_water_mark::HighWaterMark;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::unit::Termination;
use mysql_ha_core::model::unknown::UnknownFields;
use mysql_ha_core::recovery::rewind::FileId;
use mysql_ha_core::recovery::successor::ExitCause;

/// The content of `agent.json`. A missing field has its default, and an unknown one is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentState {
    /// The boot to which the times in this record refer.
    pub boot_id: String,
    /// Tells a restarted agent that it, not an operator, made the server read-only.
    pub fence: Option<FenceState>,
    /// See `Server::termination`.
    pub termination: Option<Termination>,
    /// See `Server::until_on`.
    pub until_on: Option<String>,
    /// See `Server::high_water`.
    pub high_water: HighWaterMark,
    /// The epoch for which `post_promote` has run in this boot, but `post_demote` has not. It is 0 while the effects
    /// of that hook may be incomplete.
    pub promoted_epoch: Option<u64>,
    /// The controller's part.
    pub controller: DurableState,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

impl AgentState {
    /// Returns the state to assume if `agent.json` is unreadable. The file may have recorded a loss of transactions, so
    /// this state reports a new one. The other fields are safe to forget.
    pub(super) fn lost() -> Self {
        // The time serves as a loss count that `topology` cannot contain yet.
        let losses = jiff::Timestamp::now().as_millisecond().unsigned_abs();
        Self {
            high_water: HighWaterMark::new(String::new(), Default::default(), losses),
            ..Self::default()
        }
    }

    /// Drops what a reboot has made meaningless. The cooldown then starts again at `now`.
    pub(super) fn enter_boot(&mut self, boot_id: &str, now: Moment) {
        self.termination.take_if(|termination| !termination.is_from(boot_id));

        if self.boot_id != boot_id {
            boot_id.clone_into(&mut self.boot_id);
            self.promoted_epoch = None;
            if let Some(epoch) = &mut self.controller.writable_epoch {
                epoch.at = now;
            }
        }
    }
}

/// The cluster that manages a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub cluster: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Whether it was part of a `topology`.
    pub adopted: bool,
}

/// The host on which the agent last ran.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// `mysql.advertise`.
    pub advertise: String,
    /// One of the host's addresses, which no other host on the network has.
    pub ip: std::net::IpAddr,
}

/// When a mysqld incarnation went down.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Killed {
    /// `LastSeen::incarnation`.
    #[serde(rename = "life")]
    pub(super) incarnation: FileId,
    /// Nanoseconds on `CLOCK_BOOTTIME`.
    pub(super) at: u64,
    #[serde(rename = "noted")]
    pub(super) cause: ExitCause,
}

/// How far the agent's fence has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceState {
    /// The fence may not have returned. The next process may find the statement still waiting or already complete, and
    /// must not mistake either for an operator's change (case 9 in [`mysql_ha_core::fencing::tracking`]).
    Begun,
    Fenced(Reason),
}
