//! What the agent knows about its own server.

use std::collections::BTreeSet;
use std::time::Duration;

use super::ack_evidence::AckEvidence;
use super::backlog::ApplyRate;
use super::facts::ServerFacts;
use super::fence::FenceStatus;
use super::filtered::FilteredData;
use super::gtid::GtidSet;
use super::high_water_mark::HighWaterMark;
use super::lifecycle::Lifecycle;
use super::message::Message;
use super::records::{
    CertificateReport, ComparisonReport, Conflict, DivergenceRecord, Rehearsals, RestoreRun, Rotation, Stage,
};
use super::rejoin::{CloneProgress, CloneRecord, RejoinRequest, RejoinResult};
use super::remote::RemoteView;
use super::results::ActionResults;
use super::service::Service;
use super::time::{Moment, Wall};
use super::unit::{Start, Termination, UnitObservation};

/// A copy of a relay log that could not be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedRelayLog {
    /// The id of the `standby promote` request.
    pub operation: String,
    /// Tells the operator what is saved, and where.
    pub description: Message,
}

/// The binary log of a primary that has shut down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShutdownLog {
    /// Its transactions, at least up to the last one that is not a heartbeat.
    Read(GtidSet),
    /// It is damaged, or it is encrypted and no replica has received all of it.
    Unreadable,
}

/// Our own server as last seen. Apart from `fence` and `actions`, the fields are observations that probes and
/// background tasks fill in.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Server {
    /// Whether the agent or the guard has fenced the server.
    pub fence: FenceStatus,
    /// The results of the controller's actions.
    pub actions: ActionResults,
    /// The failure detector's verdict.
    pub health: Health,
    /// What clients have recently got from the server.
    pub service: Service,
    /// The server denied the login of the last probe.
    pub login_denied: bool,
    /// The process behind the socket.
    pub process: Process,
    /// Why mysqld counts as exited although its process still exists.
    pub lingering: Option<Lingering>,
    /// What mysqld has left behind, if it was the primary and has shut down instead of crashing.
    pub shutdown_log: Option<ShutdownLog>,
    /// The last complete probe result, and when that probe started.
    pub facts: Option<(ServerFacts, Moment)>,
    /// When that result arrived.
    pub answered_at: Option<Moment>,
    /// The `server_uuid` that `member.json` names.
    pub managed_uuid: Option<String>,
    /// An unexpected `server_uuid` of the local server, and whether that server also answers at `mysql.advertise`.
    pub advertised: Option<(String, bool)>,
    /// The server's GTID high-water mark.
    pub high_water: HighWaterMark,
    /// The speed of its applier.
    pub apply_rate: ApplyRate,
    /// The delay that flow control has put into effect ([`crate::flow_control`]).
    pub commit_delay: Duration,
    /// Evidence that the server applied less than it received. `None` if never observed for this data.
    pub filtered: Option<FilteredData>,
    /// The `server_uuid` whose applier has an `UNTIL` condition. mysqld forgets the condition when it restarts.
    pub until_on: Option<String>,
    /// The boot in which log flushing was relaxed, until it is restored ([`crate::flushing`]).
    pub relaxed_in: Option<String>,
    /// The errant GTIDs found by the last `Replicate` or `Compare`.
    pub errant: GtidSet,
    /// Details of the errant transactions. `None` until the binary log has been searched.
    pub examined: Option<Examined>,
    /// The last copy that `DiscardRelayLog` has made.
    pub saved_relay_log: Option<SavedRelayLog>,
    /// Errant heartbeats that have been copied to a primary.
    pub given: GtidSet,
    /// Transactions that change no data and that the primary is not yet known to have. Never part of `errant`.
    pub no_ops: GtidSet,
    /// A binary log scan is running, which may move transactions from `errant` to `no_ops`.
    pub scanning_no_ops: bool,
    /// Space on the disk that the server writes to, if known.
    pub disk_space: Option<DiskSpace>,
    /// This primary has failed to enable the old primary's scheduled events.
    pub events_pending: bool,
    /// Why the server refuses new logins from the agent. Existing connections may still work.
    pub login_refused: Option<Message>,
    /// The grant tables would deny the agent after a restart.
    pub has_replaced_accounts: bool,
    /// When a session last showed a sign of writing without the binary log.
    pub unlogged_write_at: Option<Wall>,
    /// The data conflicts in MySQL's error log.
    pub conflict: Option<Conflict>,
    /// The comparison of data that the agent runs, or has failed to finish.
    pub comparison: Option<ComparisonReport>,
    /// The directories in `state_dir` that have saved data.
    pub saved_data: Vec<String>,
    /// The results of logging in to the other members. `None` if this agent does not rehearse.
    pub rehearsals: Option<Rehearsals>,
    /// The other side of the cluster's link, if it has one.
    pub remote: RemoteView,
    /// The progress of the member's setup. Only a member in a container has it.
    pub lifecycle: Option<Lifecycle>,
    /// The progress of the last rotation of secrets.
    pub rotation: Option<Rotation>,
    /// The fingerprints of the secrets that the agent has loaded.
    pub fingerprints: BTreeSet<String>,
    /// The fingerprints of the secrets that the guard has loaded.
    pub guard_fingerprints: BTreeSet<String>,
    /// What is wrong with mysqld's TLS certificate, if anything.
    pub certificate: Option<CertificateReport>,
    /// The Unix time at which that certificate or its CA expires, if known.
    pub certificate_expiry: Option<u64>,
    /// The mysqld process whose last heartbeat gained no GTID.
    pub unlogged_in: Option<String>,
    /// The last probe attempt failed while mysqld was alive. `health` has the verdict.
    pub probe_retrying: bool,
    /// `health` is still failed, but the server has started to pass its probes again.
    pub recovering: bool,
    /// Why this agent cannot manage the server (MariaDB, Group Replication, `gtid_mode` not ON).
    pub unsupported: Option<Message>,
    /// The last heartbeat that returned, acknowledged or not.
    pub heartbeat: Option<Heartbeat>,
    /// The heartbeats before it, newest first and without GTID sets. The failsafe relies on them while the ack count
    /// is being raised for an unmanaged replica.
    pub earlier_heartbeats: Vec<Heartbeat>,
    /// Whether this server's commits have waited for acknowledgements, in its last epoch as the primary.
    pub ack_evidence: AckEvidence,
    /// Since when the heartbeat, or a client's commit in its place, has awaited an acknowledgement.
    pub unacknowledged: Option<Moment>,
    /// The `fence` subcommand has left its marker in `state_dir`.
    pub manually_fenced: bool,
    /// The pending `rejoin` request on this host.
    pub rejoin: Option<RejoinRequest>,
    /// A clone that has started. While it is set, the local data must not be relied on.
    pub clone_record: Option<CloneRecord>,
    /// Whether `restore` is changing the server, or was interrupted in that. This is known without ZooKeeper.
    pub has_restore_file: bool,
    /// The last `restore` command on this host, unless it has succeeded.
    pub restore_run: Option<RestoreRun>,
    /// The server's clone status. Read only while `clone_record` is set.
    pub cloning: Option<CloneProgress>,
    /// The result of the last `rejoin` request.
    pub rejoined: Option<RejoinResult>,
    /// The mysqld that we last terminated. Cleared when another one is seen.
    pub termination: Option<Termination>,
    /// The state of `mysql.service_unit`. Queried only while the mysqld in `termination` is down.
    pub unit: Option<UnitObservation>,
    /// The result of the last attempt to start the unit.
    pub start: Start,
}

impl Server {
    /// Returns whether the replication channel has yet to get the secrets of a rotation.
    pub(crate) fn is_switching_secrets(&self) -> bool {
        self.rotation
            .as_ref()
            .is_some_and(|rotation| rotation.stage == Stage::Switching)
    }

    /// Returns whether commits wait for replicas that may have to log in first.
    pub fn needs_replicas(&self) -> bool {
        self.unacknowledged.is_some() || self.fence.contained().is_some()
    }

    /// Records a heartbeat that has returned.
    pub fn record_heartbeat(&mut self, beat: Heartbeat) {
        const MAX_EARLIER_HEARTBEATS: usize = 4;

        if let Some(mut previous) = self.heartbeat.replace(beat) {
            previous.executed = GtidSet::new();
            self.earlier_heartbeats.insert(0, previous);
            self.earlier_heartbeats.truncate(MAX_EARLIER_HEARTBEATS);
        }
    }

    /// Records that `incarnation` is running, and forgets the termination of any other.
    pub fn found_incarnation(&mut self, incarnation: &str) {
        if let Some(termination) = &self.termination
            && termination.incarnation != incarnation
        {
            self.termination = None;
            self.unit = None;
            self.start = Start::None;
        }
    }

    /// Whether mysqld appears to be down: it was seen to exit, or has not answered since this agent started.
    #[must_use]
    pub fn is_down(&self) -> bool {
        match self.process {
            Process::Exited { .. } => true,
            Process::Unknown => self.facts.is_none(),
            Process::Alive | Process::Started => false,
        }
    }
}

/// The local server's health, as determined by [`crate::health::detector`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Health {
    /// No probe has finished yet.
    #[default]
    Unknown,
    /// The server passes its probes.
    Healthy,
    /// Answers, but the probe does not finish in time. The server keeps its role.
    Slow {
        /// What does not finish.
        why: Message,
    },
    /// The server is alive, but an external cause blocks writes.
    Blocked {
        /// What blocks them.
        by: Message,
    },
    /// The server refuses the agent (wrong password, too many connections). This is reported but causes no failover.
    Unreachable {
        /// The error message.
        why: Message,
    },
    /// The retries are exhausted, and the server has not yet passed `recover_after` probes in a row.
    Failed {
        /// When it failed.
        since: Moment,
        /// The error message.
        why: Message,
    },
}

impl Health {
    /// Whether the server answers the agent and has not failed.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self, Self::Healthy | Self::Slow { .. } | Self::Blocked { .. })
    }
}

/// The mysqld process behind the socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Process {
    /// Not known (TCP to another host, or never connected).
    #[default]
    Unknown,
    /// Alive as far as is known.
    Alive,
    /// A new process that has not answered yet. The last probe result describes its predecessor.
    Started,
    /// Certainly gone: the process has exited or is [`Lingering`], and no other has answered since.
    Exited {
        /// When the exit was detected.
        at: Moment,
    },
}

/// What a mysqld that can never answer a client again is doing before its process exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lingering {
    /// It is finishing a clean shutdown, and has closed all sockets.
    ShuttingDown,
    /// It has crashed, and the kernel is writing its core file.
    DumpingCore,
}

impl Lingering {
    /// Describes the state to an operator.
    pub fn message(self) -> Message {
        match self {
            Self::ShuttingDown => Message::new("mysqld is shutting down"),
            Self::DumpingCore => Message::new("mysqld has crashed and is dumping core")
                .with_hint("let it exit before you start it again, because a kill truncates the core file"),
        }
    }
}

/// A heartbeat whose commit has returned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The time just before the commit was sent. The acknowledgement is evidence about this moment.
    pub sent: Moment,
    /// The set executed before the heartbeat, which its acknowledgement also covers
    /// (`docs/internals/hazards.md#17-inflated-watermark`).
    pub executed: GtidSet,
    /// The epoch it was written for.
    pub epoch: u64,
    /// How many acknowledgements it is proven to have ([`crate::health::ack_monitor`]). None without such proof.
    pub acknowledged_by: Option<u32>,
    /// The semi-sync replicas that were connected before it was sent or after it returned.
    pub ack_senders: BTreeSet<String>,
}

/// Disk space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSpace {
    /// The server's path on that disk.
    pub path: String,
    /// Free space in bytes.
    pub free: u64,
    /// Total space in bytes.
    pub total: u64,
}

impl DiskSpace {
    /// Returns whether less is free than the extent by which InnoDB grows its files.
    pub fn is_full(&self) -> bool {
        const INNODB_EXTENT_BYTES: u64 = 1 << 20;

        self.total > 0 && self.free < INNODB_EXTENT_BYTES
    }
}

/// The result of examining and saving errant transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Examined {
    /// The errant GTIDs.
    pub extra: GtidSet,
    /// Whether clients may have seen them commit.
    pub verdict: Verdict,
    /// The directory of the saved copy.
    pub copy: Option<String>,
    /// Whether the copy contains all of the transactions.
    pub whole: bool,
    /// Why the copy is incomplete or missing, with a hint.
    pub error: Option<Message>,
    /// Whether all are agent heartbeats, which contain no client writes and need no copy
    /// (`core::roles::replica::heartbeats`).
    pub heartbeats: bool,
}

impl Examined {
    /// Returns the record for `agents/<name>`.
    #[must_use]
    pub(crate) fn record(&self) -> DivergenceRecord {
        DivergenceRecord {
            unacknowledged: self.verdict.unacknowledged.clone(),
            why: self.verdict.why.clone().into(),
            copy: self.copy.clone(),
            whole: self.whole,
            error: self.error.clone(),
        }
    }

    /// Returns a summary for the operator.
    #[must_use]
    pub fn text(&self) -> Message {
        if self.heartbeats {
            return Message::new("the transactions are agent heartbeats and contain no client writes");
        }

        let Verdict { unacknowledged, why } = &self.verdict;
        let class = if unacknowledged == &self.extra {
            "the transactions were never acknowledged to a client".to_owned()
        } else if unacknowledged.is_empty() {
            format!("the transactions may have been acknowledged to clients ({why})")
        } else {
            format!("{unacknowledged} was never acknowledged to a client, but the rest may have been ({why})")
        };
        let copy = match &self.copy {
            Some(path) => format!("a copy is saved in {path}"),
            None => "no copy was saved".to_owned(),
        };

        let summary = format!("{class}; {copy}");
        let Some(error) = self.error.clone() else {
            return Message::new(summary);
        };

        let separator = if self.copy.is_some() { " but" } else { ":" };
        error.map_text(|error| format!("{summary}{separator} {error}"))
    }
}

/// The classification of a set of errant transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The GTIDs that cannot have been acknowledged to a client.
    pub unacknowledged: GtidSet,
    /// Why the others may have been acknowledged. Empty if there are no others.
    pub why: String,
}
