//! Decides whether `prestart` may roll back the commits that were in flight when mysqld died
//! (`docs/internals/hazards.md#11-unsafe-rewind`).
//!
//! With the AFTER_SYNC wait point, a commit that awaits its acknowledgement is in the newest binlog but only *prepared*
//! in the engine. Crash recovery commits a prepared transaction if it is in that file, and otherwise rolls it back.
//! Truncation is therefore safe only for transactions that were neither acknowledged nor committed in the engine. The
//! file is truncated only if every rule below passes.
//!
//! **A transaction missing on the new primary was never acknowledged.** Every later epoch began with all acknowledged
//! writes (`Topology::kept_since`), and acknowledgements follow binlog order.
//! The new primary's executed set must be read *after* `topology` names it. It gets our transactions only by
//! replication, applies them all before enabling writes, and then has no source. An earlier read could miss a
//! transaction that the cluster keeps.
//!
//! **Rewound GTIDs are reused.** A server that received the old transaction would skip the new one and diverge
//! permanently. So every other member's received set must be known (`UnknownReceiver` in [`super::successor`]), none
//! may contain a rewound GTID (`ReceivedElsewhere`), and no unmanaged replica may have been connected
//! (`UnmanagedReplicas`).
//!
//! The engine may have committed a transaction anyway, if a shutdown released it before mysqld was killed. Its GTID is
//! then in `mysql.gtid_executed`, so the agent reports the restarted server as diverged.

use serde::{Deserialize, Serialize};

use crate::model::facts::ServerFiles;
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::rule::RewindRule;
use crate::model::snapshot::ClusterSnapshot;

/// `state_dir/server.json`: facts recorded while mysqld ran, for use when it is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeen {
    /// The name of the cluster that the agent was configured for.
    pub cluster: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// The server's file paths.
    pub files: ServerFiles,
    /// The InnoDB temporary tablespace. Each start recreates it before binlog recovery, so it identifies the
    /// incarnation.
    #[serde(rename = "life")]
    pub incarnation: FileId,
    /// The binary log and the redo log were enabled, and synced at each commit.
    pub synced: bool,
    /// The last period in which this incarnation was writable, if any.
    pub wrote: Option<WriteConditions>,
    /// UUIDs of the unmanaged replicas connected at the last probe.
    #[serde(rename = "strangers")]
    pub unmanaged_replicas: Vec<String>,
    /// The name of a binlog file written by this incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// Since the last successful probe, none has failed while mysqld was running. There is thus no sign of a clean
    /// shutdown, which would release waiting commits.
    pub answers: bool,
    /// A shutdown had begun: mysqld was running but no longer listened on its socket.
    pub ending: bool,
    /// The most recent earlier incarnation that was writable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<FormerIncarnation>,
}

impl LastSeen {
    /// Returns the summary to keep after a restart: of this incarnation if it was writable, otherwise the previous one.
    pub fn as_former(&self) -> Option<FormerIncarnation> {
        if let Some(wrote) = self.wrote
            && let Some(log) = &self.log
        {
            return Some(FormerIncarnation {
                log: log.clone(),
                wrote,
                answers: self.answers,
                unmanaged_replicas: !self.unmanaged_replicas.is_empty(),
            });
        }

        self.former.clone()
    }
}

/// What the agent observed of an earlier mysqld incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerIncarnation {
    /// The name of one of its binary log files.
    pub log: String,
    /// The last period in which it was writable.
    pub wrote: WriteConditions,
    /// The final value of [`LastSeen::answers`].
    pub answers: bool,
    /// An unmanaged replica was connected at the last probe.
    #[serde(rename = "strangers")]
    pub unmanaged_replicas: bool,
}

/// Distinguishes a file from others that had the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileId {
    /// The inode number. A later file may reuse it.
    pub inode: u64,
    /// The creation time, in nanoseconds since the Unix epoch.
    pub born: u64,
}

/// `state_dir/started_on`: the newest binlog file when `prestart` last let mysqld start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedOn {
    /// The binlog file's path.
    pub path: String,
    /// The file's identity, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<FileId>,
}

/// The conditions under which an incarnation was last the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteConditions {
    /// The last epoch in which it was the primary.
    pub epoch: u64,
    /// `topology` said `lossless`, not degraded.
    pub lossless: bool,
    /// At the last probe, semi-sync waited before the engine commit and without a timeout, and was not bypassed.
    pub waited: bool,
}

/// The end of the newest binlog file, from the first transaction that the new primary lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tail {
    /// The GTIDs in earlier files.
    pub previous: GtidSet,
    /// The offset at which the header events end and transactions begin.
    pub head: u64,
    /// The complete transactions, in binlog order, from the first that the new primary lacks.
    pub transactions: Vec<Transaction>,
    /// The end offset of the last complete transaction. Only a partial transaction can follow.
    pub whole: u64,
    /// The file's length in bytes, including any partial transaction.
    pub length: u64,
}

/// A transaction in the tail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The start offset.
    pub at: u64,
    /// The transaction's GTID, including any tag.
    pub gtid: GtidSet,
    /// The new primary lacks it.
    pub missing: bool,
    /// The kind of event that ends it.
    pub ending: Ending,
}

/// How a transaction ends. This determines whether the engine rolls it back when the binlog lacks it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// An XID: the commit of a transactional engine.
    Xid,
    /// `XA PREPARE`, or a one-phase XA commit.
    XaPrepare,
    /// An atomic DDL statement.
    Definition,
    /// Anything else, with a description.
    Other(String),
}

/// The first MySQL version that rolls back an `XA PREPARE` missing from the binlog.
pub const XA_SINCE: (u16, u16, u16) = (8, 0, 30);

/// A decision not to rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoRewind {
    /// The rule that prevented the rewind.
    pub rule: RewindRule,
    /// Whether a rewind was unnecessary, unsafe, or prevented by a failure.
    pub kind: NoRewindKind,
    /// The explanation for the operator.
    pub why: Message,
}

/// Why no rewind took place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoRewindKind {
    /// There is nothing to roll back.
    Nothing,
    /// A rewind cannot be proven safe.
    Refused,
    /// ZooKeeper is unavailable.
    ZooKeeper,
    /// The new primary cannot be queried.
    Mysql,
    /// The disk is not responding, so the outcome is unknown.
    Unknown,
}

impl NoRewind {
    /// Returns the decision that there is nothing to roll back.
    pub fn nothing(rule: RewindRule, why: impl Into<Message>) -> Self {
        Self {
            rule,
            kind: NoRewindKind::Nothing,
            why: why.into(),
        }
    }

    /// Returns the decision that a rewind cannot be proven safe.
    pub fn refused(rule: RewindRule, why: impl Into<Message>) -> Self {
        Self {
            rule,
            kind: NoRewindKind::Refused,
            why: why.into(),
        }
    }
}

/// The local state while mysqld is stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoppedServer<'a> {
    /// The agent's state file.
    pub seen: &'a LastSeen,
    /// The configured `cluster`.
    pub cluster: &'a str,
    /// `server-uuid` in the data directory's `auto.cnf`.
    pub server_uuid: Option<&'a str>,
    /// The temporary tablespace as it is now.
    pub incarnation: Option<FileId>,
    /// The newest binary log file's path.
    pub file: &'a str,
    /// That file's identity.
    pub id: Option<FileId>,
    /// The file was not closed cleanly (`LOG_EVENT_BINLOG_IN_USE_F`).
    pub in_use: bool,
    /// Its name does not sort after that of the previous binary log.
    pub is_out_of_order: bool,
    /// The newest binlog file when `prestart` last let mysqld start.
    pub started_on: Option<&'a StartedOn>,
    /// A state file shows that a clone was started on this server.
    pub copied: bool,
}

impl StoppedServer<'_> {
    /// Returns true if `prestart` has already let mysqld start on this binlog. The name is not enough, because
    /// numbering restarts after `RESET BINARY LOGS AND GTIDS` or a restore.
    fn was_started_before(&self) -> bool {
        let Some(started) = self.started_on else {
            return false;
        };
        if started.path != self.file {
            return false;
        }

        match (started.id, self.id) {
            (Some(recorded), Some(found)) => recorded == found,
            // Nothing shows that it is another file.
            _ => true,
        }
    }
}

/// Checks the local preconditions for a rewind. Returns the conditions under which the server was last writable.
///
/// # Errors
/// The first rule that fails.
pub fn check_local_state(server: &StoppedServer<'_>) -> Result<WriteConditions, NoRewind> {
    check_identity(server)?;
    check_crashed(server)?;

    let Some(wrote) = server.seen.wrote else {
        return Err(NoRewind::nothing(
            RewindRule::NotWritable,
            "the agent has no record that this server was writable since mysqld last started",
        ));
    };

    check_not_restarted(server)?;
    check_log_order(server)?;
    check_durability(server.seen, wrote)?;
    Ok(wrote)
}

/// Checks that the state file describes this cluster and this data directory.
fn check_identity(server: &StoppedServer<'_>) -> Result<(), NoRewind> {
    let last_seen = server.seen;
    let is_same_cluster = last_seen.cluster == server.cluster;
    if is_same_cluster && server.server_uuid == Some(&last_seen.server_uuid) {
        return Ok(());
    }

    // The agent discards the UUID only after CLONE has dropped the data.
    if is_same_cluster && server.copied {
        let text = "the data directory is a fresh clone (rejoin --clone)";
        return Err(NoRewind::nothing(RewindRule::FreshClone, text));
    }

    let text = format!(
        "the state file (server {}, cluster '{}') does not match this cluster or the data directory {}",
        last_seen.server_uuid, last_seen.cluster, last_seen.files.datadir
    );
    Err(NoRewind::refused(RewindRule::OtherServer, text))
}

/// Checks that mysqld died with the binlog's in-use flag set, and had not begun to shut down.
fn check_crashed(server: &StoppedServer<'_>) -> Result<(), NoRewind> {
    // A clean shutdown, crash recovery, or a rotation that hit a full disk clears the flag. In each case the
    // transactions are committed, or about to be.
    if !server.in_use {
        return Err(NoRewind::nothing(
            RewindRule::CleanShutdown,
            format!(
                "{} was closed cleanly, so all its transactions are committed",
                server.file
            ),
        ));
    }

    // A shutdown releases waiting commits, yet leaves the flag set if SIGKILL interrupts it.
    if server.seen.ending {
        let text = "mysqld was killed during shutdown, which may have released commits waiting for semi-sync";
        return Err(NoRewind::refused(RewindRule::KilledInShutdown, text));
    }
    Ok(())
}

/// Checks that mysqld has not been started again since the incarnation that the state file describes.
fn check_not_restarted(server: &StoppedServer<'_>) -> Result<(), NoRewind> {
    let last_seen = server.seen;

    // An interrupted crash recovery leaves the in-use flag set, but may have committed transactions.
    if server.was_started_before() {
        return Err(NoRewind::refused(
            RewindRule::InterruptedRecovery,
            format!(
                "an earlier mysqld start may already have committed the transactions in {}",
                server.file
            ),
        ));
    }

    // Catches a start that bypassed `prestart`, and an incarnation that the agent never observed.
    if server.incarnation != Some(last_seen.incarnation) {
        let text = format!(
            "mysqld was restarted since the agent last saw it ({} has changed)",
            last_seen.files.temporary
        );
        return Err(NoRewind::refused(RewindRule::Restarted, text));
    }
    Ok(())
}

/// Checks that the newest binlog's name cannot have kept its commits from waiting. mysqld may have died before the
/// agent noticed that (`docs/internals/hazards.md#46-unreported-bypass`).
fn check_log_order(server: &StoppedServer<'_>) -> Result<(), NoRewind> {
    if !server.is_out_of_order {
        return Ok(());
    }

    let text = format!(
        "the name of {} does not sort after the previous binlog's, so its commits may have returned without a \
         semi-sync acknowledgement",
        server.file
    );
    Err(NoRewind::refused(RewindRule::NotLossless, text))
}

/// Checks that each commit was synced to disk and waited for a replica, and that only managed replicas were connected.
fn check_durability(last_seen: &LastSeen, wrote: WriteConditions) -> Result<(), NoRewind> {
    if !wrote.lossless || !wrote.waited {
        let text = "commits may have returned without a semi-sync acknowledgement (durability was async or degraded, \
             or semi-sync was off or bypassed)";
        return Err(NoRewind::refused(RewindRule::NotLossless, text));
    }

    // Without syncing, a host crash can leave files that are not a prefix of the acknowledged writes.
    if !last_seen.synced {
        return Err(NoRewind::refused(
            RewindRule::UnsyncedCommits,
            "sync_binlog or innodb_flush_log_at_trx_commit was not 1, or the redo log was disabled or not synced",
        ));
    }

    if !last_seen.unmanaged_replicas.is_empty() {
        let text = format!(
            "unmanaged replicas were connected and may have received the in-flight commits: {}",
            last_seen.unmanaged_replicas.join(", ")
        );
        return Err(NoRewind::refused(RewindRule::UnmanagedReplicas, text));
    }
    Ok(())
}

/// Where to truncate the binlog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut {
    /// The file's length afterwards.
    pub at: u64,
    /// The offset at which the header events end.
    pub head: u64,
    /// The end offset of the last complete transaction. A saved copy must extend to it.
    pub whole: u64,
    /// The transactions to roll back.
    pub gtids: GtidSet,
    /// The number of transactions to roll back.
    pub count: usize,
}

/// Decides where to truncate the binlog. `executed` is the new primary's set, read after `topology` named it. `version`
/// is the MySQL version that wrote the file.
///
/// # Errors
/// The first rule that fails.
pub fn cut(
    tail: &Tail,
    last_seen: &LastSeen,
    executed: &GtidSet,
    snapshot: &ClusterSnapshot,
    version: (u16, u16, u16),
) -> Result<Cut, NoRewind> {
    let committed = tail.previous.subtract(executed);
    if !committed.is_empty() {
        // MySQL rotates the binlog only after everything in it is committed.
        return Err(NoRewind::refused(
            RewindRule::EarlierFile,
            format!("the new primary lacks {committed}, already committed in an earlier binlog file"),
        ));
    }

    let Some(first) = tail.transactions.first() else {
        return Err(NoRewind::nothing(
            RewindRule::NothingMissing,
            "the new primary has every transaction in this server's binlog",
        ));
    };

    let mut gtids = GtidSet::new();
    for transaction in &tail.transactions {
        let gtid = &transaction.gtid;
        // Acknowledgements follow binlog order, so the new primary cannot have got this from our file.
        if !transaction.missing {
            let text = format!(
                "the new primary has {gtid} but lacks the earlier transaction {}",
                first.gtid
            );
            return Err(NoRewind::refused(RewindRule::NotASuffix, text));
        }

        check_rolls_back(transaction, &last_seen.server_uuid, version)?;
        gtids = gtids.union(gtid);
    }
    check_not_received(snapshot, &gtids, &last_seen.server_uuid)?;

    let cut = Cut {
        at: first.at,
        head: tail.head,
        whole: tail.whole,
        count: tail.transactions.len(),
        gtids,
    };
    assert_safe(&cut, tail, executed);
    Ok(cut)
}

/// Checks that the crash recovery of this MySQL `version` rolls `transaction` back once the binlog lacks it.
fn check_rolls_back(transaction: &Transaction, our_uuid: &str, version: (u16, u16, u16)) -> Result<(), NoRewind> {
    let gtid = &transaction.gtid;

    // Replicated transactions commit without waiting for semi-sync.
    let is_replicated = !gtid.of_others(our_uuid).is_empty();
    if is_replicated {
        let text = format!("the new primary lacks {gtid}, which this server has applied and committed");
        return Err(NoRewind::refused(RewindRule::AlreadyApplied, text));
    }

    match &transaction.ending {
        Ending::Xid | Ending::Definition => Ok(()),
        Ending::XaPrepare if version >= XA_SINCE => Ok(()),
        Ending::XaPrepare => {
            let (major, minor, patch) = version;
            let text = format!("{gtid} is an XA PREPARE, which MySQL {major}.{minor}.{patch} would not roll back");
            Err(NoRewind::refused(RewindRule::XaPrepare, text))
        }
        Ending::Other(what) => {
            let text = format!("{gtid} is {what}: MySQL might not roll it back");
            Err(NoRewind::refused(RewindRule::NotTransactional, text))
        }
    }
}

/// Checks that no other server reports that it has received any of `gtids`.
fn check_not_received(snapshot: &ClusterSnapshot, gtids: &GtidSet, our_uuid: &str) -> Result<(), NoRewind> {
    for agent in snapshot.agents.values() {
        let Some(server) = &agent.record.server else {
            continue;
        };

        let has_received_some = gtids.subtract(&server.received()) != *gtids;
        if server.server_uuid != our_uuid && has_received_some {
            let text = format!("{} has received some of {gtids}", agent.record.name);
            return Err(NoRewind::refused(RewindRule::ReceivedElsewhere, text));
        }
    }
    Ok(())
}

/// Panics, in release builds too, unless `cut` removes only a suffix that the new primary has not `executed`.
fn assert_safe(cut: &Cut, tail: &Tail, executed: &GtidSet) {
    assert!(
        cut.gtids.subtract(executed) == cut.gtids,
        "rewind would remove transactions that the new primary has"
    );
    assert!(
        cut.head <= cut.at && cut.at < cut.whole && cut.whole <= tail.length,
        "rewind offset is out of range"
    );
    assert!(
        u64::try_from(cut.count) == Ok(cut.gtids.count()),
        "duplicate GTID in the binlog"
    );
}
