//! The stored types that `core` does not define.

use serde::{Deserialize, Serialize};

use crate::core::eligibility::policy::WritableEpoch;
use crate::core::recovery::rewind::FileId;
use crate::core::recovery::successor::ExitCause;
use crate::model::reason::Reason;
use crate::model::time::Moment;

/// The cluster that manages a server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub cluster: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Whether it was part of a `topology`.
    pub adopted: bool,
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceState {
    /// The fence may not have returned. The next process may find the statement still waiting or already complete, and
    /// must not mistake either for an operator's change (case 9 in [`crate::core::fencing::tracking`]).
    Begun,
    Fenced(Reason),
}

impl FenceState {
    pub(super) fn encode(&self) -> String {
        if let Self::Fenced(reason) = self { reason.code() } else { "begun" }.to_owned()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        Some(if text == "begun" { Self::Begun } else { Self::Fenced(Reason::from_code(text)) })
    }
}

/// A value that refers to one boot of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InBoot<T> {
    pub boot_id: String,
    pub value: T,
}

pub(super) fn encode_epoch(InBoot { boot_id, value }: &InBoot<WritableEpoch>) -> String {
    let kind = if value.failover { "failover" } else { "asked-for" };
    format!("{} {kind} {boot_id} {} {}", value.epoch, value.at.0, value.primary)
}

pub(super) fn decode_epoch(text: &str) -> Option<InBoot<WritableEpoch>> {
    let [epoch, kind, boot_id, at, primary] = text.splitn(5, ' ').collect::<Vec<_>>()[..] else { return None };
    let (epoch, at) = (epoch.parse().ok()?, Moment(at.parse().ok()?));
    let value = WritableEpoch { epoch, primary: primary.to_owned(), at, failover: kind == "failover" };
    Some(InBoot { boot_id: boot_id.to_owned(), value })
}

pub(super) fn decode_term(text: &str) -> Option<InBoot<u64>> {
    let (boot_id, epoch) = text.split_once(' ')?;
    Some(InBoot { boot_id: boot_id.to_owned(), value: epoch.parse().ok()? })
}
