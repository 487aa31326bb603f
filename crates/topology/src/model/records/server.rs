//! What an agent publishes about its MySQL server, as part of `agents/<name>`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::eligibility::Ineligibility;
use super::serde_helpers::is_false;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;

/// The part of an agent's observation of its server that other agents and clients need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// `@@server_id`.
    pub server_id: u32,
    /// `@@version`.
    pub version: String,
    /// Whether it answers its probes.
    pub healthy: bool,
    /// Neither `super_read_only` nor `offline_mode` keeps clients from writing.
    pub writable: bool,
    /// `@@read_only`, which does not stop administrators.
    pub read_only: bool,
    /// `@@gtid_executed`.
    pub executed: GtidSet,
    /// Retrieved by the replication channel and perhaps not yet executed.
    pub retrieved: GtidSet,
    /// The replication source, if one is configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceRecord>,
    /// 0 if the replica is up to date, else the age of its newest heartbeat, in milliseconds. `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The time since the server last answered, in milliseconds. Set only by the target of a pending switchover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_age_ms: Option<u64>,
    /// The time from the start of the reading to this record, in milliseconds. A stalled agent or server makes it
    /// arbitrarily long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reading_age_ms: Option<u64>,
    /// Transactions applied per second (`model::backlog::ApplyRate::per_second`), if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apply_rate: Option<u64>,
    /// The delay that flow control imposes on commits, in microseconds. None while it imposes none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_delay_us: Option<u64>,
    /// UUIDs of the replicas connected to it.
    pub replicas: Vec<String>,
    /// Why the server is slow, blocked, unreachable or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Message>,
    /// The commits in progress, once the heartbeat waits for an acknowledgement.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub unacknowledged: GtidSet,
    /// Whether it may acknowledge commits, or is about to. `false` only if it certainly cannot.
    pub acknowledges: bool,
    /// The IO thread is currently connected with semi-sync.
    pub acknowledging: bool,
    /// Connected semi-sync replicas outside the sync set, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmanaged_semi_sync: Option<Report>,
    /// Transactions that the primary does not have.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub errant: GtidSet,
    /// Errant heartbeats that are being, or were, copied to the primary (`core::roles::replica::heartbeats`). Other
    /// members may have replicated them from there.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub given: GtidSet,
    /// Transactions that change no data and that the primary is not yet known to have
    /// (`core::eligibility::no_ops`).
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub no_ops: GtidSet,
    /// Its replication filters. On a primary, those it would have as a replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// Descriptions of its binlog filters, such as `binlog_do_db`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_filters: Vec<String>,
    /// Replication filters seen since the data was last replaced. If set, the server may lack data that its GTIDs
    /// claim.
    #[serde(rename = "left_out", default, skip_serializing_if = "Option::is_none")]
    pub filtered: Option<String>,
    /// Any row may be missing: the host rebooted with unflushed commits, or replication has skipped transactions.
    #[serde(rename = "unflushed", default, skip_serializing_if = "is_false")]
    pub lacks_rows: bool,
    /// It has received no transaction for several seconds, although the lease's watermark was ahead all that time.
    #[serde(default, skip_serializing_if = "is_false")]
    pub receives_nothing: bool,
    /// Why its IO thread makes no progress although it is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io_stall: Option<IoStall>,
    /// Only the IO thread's present connection can still acknowledge (`docs/internals/hazards.md#42-stuck-io-thread`).
    #[serde(default, skip_serializing_if = "is_false")]
    pub on_last_ack_connection: bool,
    /// One of its disks is full.
    #[serde(default, skip_serializing_if = "is_false")]
    pub disk_full: bool,
    /// It keeps turning clients away, for lack of connections.
    #[serde(default, skip_serializing_if = "is_false")]
    pub refuses_connections: bool,
    /// New logins keep timing out.
    #[serde(default, skip_serializing_if = "is_false")]
    pub logins_hang: bool,
    /// Its heartbeats keep taking long.
    #[serde(default, skip_serializing_if = "is_false")]
    pub commits_slow: bool,
    /// Whether its data keeps up with the primary's.
    pub freshness: Freshness,
    /// Problems that affect its eligibility for promotion.
    #[serde(rename = "unfit", default, skip_serializing_if = "Vec::is_empty")]
    pub ineligible: Vec<Ineligibility>,
    /// Details of `errant`. None until the binlog has been scanned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub divergence: Option<DivergenceRecord>,
    /// Changes whenever received transactions may have been lost: with a host reboot, and under `relay_log_recovery`
    /// with a mysqld restart (`docs/internals/hazards.md#7-relay-log-loss`).
    ///
    /// Replacing the data changes it too. It differs from the agent's `ServerFacts::incarnation`, which identifies the
    /// mysqld process and changes with every restart.
    pub incarnation: String,
    /// The last epoch known to have enabled writes before this observation. The record therefore covers everything
    /// received in earlier epochs. None before the first such observation.
    #[serde(rename = "read_in", default, skip_serializing_if = "Option::is_none")]
    pub last_seen_epoch: Option<u64>,
    /// The last epoch in which the server was observed as the primary. It had applied everything by then, and received
    /// nothing more in that epoch. Unlike `last_seen_epoch`, this is kept when mysqld dies.
    #[serde(rename = "led_in", default, skip_serializing_if = "Option::is_none")]
    pub last_primary_epoch: Option<u64>,
    /// Whether it could replicate from each other member. None in `observe` mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsals: Option<Rehearsals>,
    /// What is wrong with its TLS certificate, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateReport>,
}

impl ServerRecord {
    /// How long a published lag of 0 is believed. A replica that is cut off cannot report that it falls behind.
    pub const ZERO_LAG_LIFETIME: Duration = Duration::from_secs(2);

    /// Returns the union of the executed and retrieved sets.
    #[must_use]
    pub fn received(&self) -> GtidSet {
        self.executed.union(&self.retrieved)
    }
}

/// A replica's view of its source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceRecord {
    /// `host:port` as configured.
    pub address: String,
    /// The account that the channel actually uses.
    pub user: String,
    /// The source's UUID, once it has been connected to.
    pub server_uuid: Option<String>,
    /// The IO thread is running *and* connected.
    pub io_running: bool,
    /// The applier is running.
    pub sql_running: bool,
    /// The applier has stopped with an error.
    #[serde(default, skip_serializing_if = "is_false")]
    pub applier_failed: bool,
    /// The last error of either thread.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// What a running IO thread has been waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoStall {
    /// The relay log's disk. MySQL cannot stop such a thread, so the member cannot vote.
    Disk,
    /// Transactions that the primary has committed. Also a cause from a newer agent version.
    #[serde(other)]
    Source,
}

/// A TLS certificate that expires soon, or whose replacement is unusable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// The description, with a hint.
    pub why: Message,
    /// It has expired, and the members verify it.
    pub blocks_members: bool,
}

/// A member's part in the rehearsals (`docs/reference/readiness.md#rehearsals`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rehearsals {
    /// The latest result, by the name of the source.
    pub results: BTreeMap<String, Rehearsal>,
    /// This server's state as a source. The other members read it here, and send the server no query.
    pub source: SourceState,
}

/// Whether a replica could attach to a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rehearsal {
    /// The replica could attach.
    Passed,
    /// The replica could not attach. The message has the server's error.
    Refused(Message),
    /// The source does not answer. The message has the details.
    Unproven(Message),
    /// The source's agent has stopped reporting. Its record remains until its session expires.
    Silent,
}

/// A server as a replication source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceState {
    /// Changes with each restart, and each statement that may have changed an account or a certificate.
    pub accounts_version: String,
    /// `@@gtid_purged`. Empty if that exceeds 8 KiB.
    pub purged: GtidSet,
    /// `@@protocol_compression_algorithms`. Empty before the first reading.
    pub compression: String,
    /// `@@require_secure_transport`.
    pub requires_tls: bool,
    /// Whether it accepts TLS connections.
    pub offers_tls: bool,
    /// Why it could neither take over nor change its source, if so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<Message>,
}

/// How a replica's data relates to the primary's watermark (`docs/reference/readiness.md#reads`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// It has applied a recent watermark.
    #[default]
    CaughtUp,
    /// It is not known to have applied a recent watermark.
    Behind,
    /// It has stopped receiving or applying.
    Stalled,
}

/// The report on errant transactions that is published in `agents/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceRecord {
    /// The errant GTIDs that cannot have been acknowledged to a client.
    #[serde(default, skip_serializing_if = "GtidSet::is_empty")]
    pub unacknowledged: GtidSet,
    /// Why the others may have been acknowledged.
    #[serde(default, skip_serializing_if = "Message::is_empty")]
    pub why: Message,
    /// The directory of the saved copy on that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// Whether the copy has every errant transaction.
    #[serde(default, skip_serializing_if = "is_false")]
    pub whole: bool,
    /// Why the copy is incomplete or missing.
    #[serde(rename = "fault", default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Message>,
}

/// The unmanaged replicas connected to a server, as its agent publishes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// `user@host` by `DumpThread::replica`. Never empty.
    pub replicas: BTreeMap<String, String>,
    /// Whether commits wait for an extra acknowledgement for each of them.
    pub protected: bool,
}

impl Report {
    /// Describes the replicas in one line for the operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let replicas: Vec<String> = self
            .replicas
            .iter()
            .map(|(id, client)| format!("{id} ({client})"))
            .collect();
        let effect = if self.protected {
            "; commits wait for one extra acknowledgement each"
        } else {
            ""
        };

        format!(
            "unmanaged semi-sync replica outside the sync set: {}{effect}",
            replicas.join(", ")
        )
    }
}
