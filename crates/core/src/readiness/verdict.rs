//! The result of a readiness forecast, as metrics and `status` show it.

use serde::Serialize;

use crate::model::message::Message;

/// A failover that is estimated to take longer is reported as slow. The packaged alert has the same threshold.
const SLOW_FAILOVER_MS: u64 = 10_000;

/// The expected result of a failover. The codes are metric labels and must stay stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Readiness {
    /// Another server would be promoted automatically.
    Ready,
    /// Readiness is unknown because the caller cannot reach ZooKeeper.
    NoZookeeper,
    /// The replica set has not been adopted yet.
    NotAdopted,
    /// There is no primary. A failover is in progress or blocked.
    NoPrimary,
    /// Failover is paused.
    Paused,
    /// Acknowledged writes may exist only on the primary.
    Degraded,
    /// A replica outside the sync set can acknowledge a commit that no member has.
    UnmanagedReplica,
    /// No replica is eligible for promotion.
    NoCandidate,
    /// The primary has `failover.mode: manual`, or no candidate has `automatic`.
    NotAutomatic,
    /// `async`: every voter lags by more than `failover.max_lag`.
    TooFarBehind,
    /// `lossless`: too few members of the sync set could vote.
    NoQuorum,
    /// `failover.cooldown` would delay the failover, at least if only mysqld fails.
    Cooldown,
    /// A candidate refuses the logins that it needs in order to commit.
    LoginRefused,
    /// There is no recent evidence for something that a failover needs.
    Unproven,
    /// `lossless`: the next primary would have too few replicas, and may not degrade.
    WouldBlock,
    /// A candidate would have to ask the standby, which does not answer it.
    AwaitingStandby,
}

impl Readiness {
    /// Returns the metric label.
    #[must_use]
    pub fn code(self) -> &'static str {
        self.into()
    }
}

/// A readiness report. Serialized as `failover` in `status --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Forecast {
    /// Whether another server would be promoted automatically.
    pub ready: bool,
    /// [`Readiness::code`].
    pub reason: &'static str,
    /// An explanation for the operator.
    pub text: Message,
    /// The estimated number of acknowledged transactions that the next primary would lack. `None` if unknown, or if
    /// failover is not ready.
    pub would_be_lost: Option<u64>,
    /// The estimated failover time in milliseconds, without the time to detect the failure. `None` if unknown, or if
    /// failover is not ready.
    pub estimated_ms: Option<u64>,
}

impl Forecast {
    /// Returns the readiness and its reason code, as `status` shows them.
    pub fn verdict(&self) -> String {
        if !self.ready {
            return format!("failover NOT READY ({})", self.reason);
        }
        if !self.may_be_slow() {
            return "failover ready".to_owned();
        }

        match self.estimated_ms {
            Some(_) => "failover ready but SLOW".to_owned(),
            None => "failover ready but possibly SLOW".to_owned(),
        }
    }

    /// Returns the verdict with its explanation.
    pub fn summary(&self) -> Message {
        self.text.clone().context(self.verdict())
    }

    /// Reports a failover that would not happen, or may be slow.
    pub fn finding(&self) -> Option<Message> {
        if !self.ready {
            return Some(self.summary());
        }
        if self.may_be_slow() {
            let hint = "check the replicas for locks, large transactions or overload";
            return Some(Message::new("a failover would wait for the replicas to apply their backlog").with_hint(hint));
        }
        None
    }

    /// Returns whether [`Self::reason`] is the code of one of `reasons`.
    pub fn is_one_of(&self, reasons: &[Readiness]) -> bool {
        reasons.iter().any(|readiness| readiness.code() == self.reason)
    }

    /// Returns whether a failover would succeed, but after a long or unknown time.
    pub fn may_be_slow(&self) -> bool {
        self.ready && self.estimated_ms.is_none_or(|ms| ms > SLOW_FAILOVER_MS)
    }

    /// Describes [`Self::estimated_ms`] of a failover that is ready.
    pub fn describe_estimate(&self) -> String {
        let time = match self.estimated_ms {
            Some(..1000) => "under 1 s, plus failure detection".to_owned(),
            Some(ms) => format!("about {} s to apply the backlog, plus failure detection", ms / 1000),
            None => "unknown, because every candidate has a backlog and no measurable apply rate".to_owned(),
        };
        format!("estimated failover time: {time}")
    }
}
