//! Decides whether `prestart` may roll back the commits that were in flight when mysqld died
//! (`docs/hazards.md#11-unsafe-rewind`).
//!
//! With semi-sync's AFTER_SYNC wait point a commit that waits for its acknowledgement stands in the newest binary log file and is only
//! *prepared* in the engine. A start commits what it finds in that file; where the file ends before a transaction, the engine takes the
//! prepared one back. Cutting is thus right for a transaction that nobody was told of and that the engine has not committed, and wrong
//! for every other. Why each condition is there stands at its row; without all of them nothing is cut.
//!
//! **Missing on the new primary means acknowledged by nobody.** Each epoch since ours began with all that had been acknowledged
//! ([`Topology::kept_since`](super::records::Topology::kept_since)), and acknowledgements come in the order of the file. The set is read from the new primary's server *after*
//! `topology` has named it: transactions of our server's UUID reach it by replication alone, all it had received is executed before it
//! opens, and it replicates from nobody afterwards. So a set read then cannot lack one that it gets later; one read before could, and
//! would cut a transaction that the cluster has.
//!
//! **The numbers are used again.** Our server numbers its next transactions from the first free one. A server that had received one of those
//! taken back would then pass the new one over and differ for ever. So of every other member it has to be known what it has received of ours (C9
//! in [`super::successor`]), none may hold any of them (T8), and no replica outside the cluster may have been connected (L12).
//!
//! What the engine had committed all the same (an end that answered the waiting commits, then a kill) is in its own table of executed
//! GTIDs: after the start the agent finds it beyond the new primary's set, and the server stays out as diverged.

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::view::Ensemble;

/// `state_dir/server.json`: what the agent has noted of its server while it ran, since nobody can be asked once it is dead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeen {
    /// `cluster`.
    pub cluster: String,
    /// `@@server_uuid`.
    pub server_uuid: String,
    /// Its files.
    pub files: ServerFiles,
    /// The engine's temporary tablespace, which each start makes anew before it looks at the binary log: names this life.
    pub life: FileId,
    /// `sync_binlog` and `innodb_flush_log_at_trx_commit` are 1.
    pub synced: bool,
    /// When it took writes last in this life; none where it has not.
    pub wrote: Option<Wrote>,
    /// UUIDs of replicas that are no members, connected when it was read last.
    pub strangers: Vec<String>,
    /// The name of a binary log file of this life.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// It has not failed to answer a probe while its process lived, since it last answered one: so no orderly end of mysqld, which
    /// answers what waits, is known to have begun.
    #[serde(default)]
    pub answers: bool,
    /// It was told to end: while its process lived, nobody listened on its socket any more.
    #[serde(default)]
    pub ending: bool,
    /// The last life before this one in which it took writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<Former>,
}

impl LastSeen {
    /// What is kept of this life once another has begun; of one in which it took no writes, what was kept before it.
    #[must_use]
    pub fn as_former(&self) -> Option<Former> {
        let of_this = self.wrote.zip(self.log.clone()).map(|(wrote, log)| Former {
            log,
            wrote,
            answers: self.answers,
            strangers: !self.strangers.is_empty(),
        });
        of_this.or_else(|| self.former.clone())
    }
}

/// A life that is over, as far as the agent has seen it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Former {
    /// The name of one of its binary log files.
    pub log: String,
    /// As what it took writes last.
    pub wrote: Wrote,
    /// [`LastSeen::answers`] at its end.
    pub answers: bool,
    /// A replica that is no member was connected when it was read last.
    pub strangers: bool,
}

/// Where a server keeps its files, all absolute.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServerFiles {
    /// `@@datadir`; relative names in the index count from here.
    pub datadir: String,
    /// `@@log_bin_index`.
    pub index: String,
    /// `@@relay_log_basename`.
    #[serde(default)]
    pub relay: String,
    /// The first file of `innodb_data_file_path`, which a running server keeps locked.
    pub system: String,
    /// The file of `innodb_temp_data_file_path`.
    pub temporary: String,
    /// `@@log_bin_basename`. Empty in the state files of older versions.
    #[serde(default)]
    pub basename: String,
    /// The uid of the mysqld process, if known. It comes from the kernel, so the server cannot forge it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<u32>,
}

/// A file that is this one and no other of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileId {
    /// The inode.
    pub inode: u64,
    /// When it was made, by the file system. Unit: nanoseconds since 1970.
    pub born: u64,
}

/// `state_dir/started_on`: the binary log file that was the newest when `prestart` let mysqld start last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedOn {
    /// Its path.
    pub path: String,
    /// Which file of that name; none where it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<FileId>,
}

/// The role of primary as a life of a server had it last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wrote {
    /// In this epoch.
    pub epoch: u64,
    /// `topology` said `lossless`, not degraded.
    pub lossless: bool,
    /// Each commit waited for acknowledgements without end, before the engine committed it, when it was read last.
    pub waited: bool,
}

impl ServerFiles {
    /// From the server's variables. None: they do not name one file each (raw devices, for example).
    #[must_use]
    pub fn of(
        datadir: &str,
        index: &str,
        relay: &str,
        data_home: Option<&str>,
        data_path: &str,
        temp_path: &str,
    ) -> Option<Self> {
        let below = |folder: &str, name: &str| {
            if name.starts_with('/') { name.to_owned() } else { format!("{}/{name}", folder.trim_end_matches('/')) }
        };
        let home =
            data_home.filter(|home| !home.is_empty()).map_or_else(|| datadir.to_owned(), |home| below(datadir, home));
        // `name:size[:autoextend[:max:size]]`, several of them divided by semicolons.
        let first = |path: &str| {
            let name = path.split(';').next()?.split(':').next()?.trim();
            (!name.is_empty()).then(|| below(&home, name))
        };
        let known = datadir.starts_with('/') && !index.is_empty() && !data_path.contains("raw");
        let files = Self {
            datadir: datadir.to_owned(),
            index: below(datadir, index),
            relay: below(datadir, relay),
            system: first(data_path)?,
            temporary: first(temp_path)?,
            ..Self::default()
        };
        known.then_some(files)
    }
}

/// The newest binary log file, from where the new primary has not everything any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tail {
    /// All that stands in earlier files.
    pub previous: GtidSet,
    /// Where the first transaction of the file stands, or would.
    pub head: u64,
    /// The whole transactions from the first one that the new primary lacks, in the order of the file.
    pub transactions: Vec<Transaction>,
    /// Where the last whole transaction ends: behind it nothing, or one that was not written to its end.
    pub whole: u64,
    /// The file's length.
    pub length: u64,
}

/// A transaction in the tail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// Where it begins.
    pub at: u64,
    /// UUID, tag (or none) and number, as MySQL writes a GTID.
    pub gtid: GtidSet,
    /// The new primary lacks it.
    pub missing: bool,
    /// How it ends.
    pub ending: Ending,
}

/// How a transaction ends, and so whether the engine takes it back when it is not found in the binary log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// An XID: the commit of a transactional engine.
    Xid,
    /// `XA PREPARE`, or an XA transaction of one phase.
    XaPrepare,
    /// A definition that the engine's own transaction carries.
    Definition,
    /// Anything else, in words.
    Other(String),
}

/// The first version whose engine takes back an `XA PREPARE` that is not in the binary log.
pub const XA_SINCE: (u16, u16, u16) = (8, 0, 30);

/// Nothing is changed, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leave {
    /// The row of this module that decided.
    pub row: &'static str,
    /// What that means.
    pub kind: Kind,
    /// In words.
    pub why: String,
}

/// What it means that nothing is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// There is nothing to take back.
    Nothing,
    /// There may be, and it cannot be shown to be safe.
    Refused,
    /// ZooKeeper cannot be asked.
    ZooKeeper,
    /// The new primary's server cannot be asked.
    Mysql,
    /// The disk does not answer: what was done is not known.
    Unknown,
}

impl Leave {
    /// There is nothing to take back.
    #[must_use]
    pub fn nothing(row: &'static str, why: impl Into<String>) -> Self {
        Self { row, kind: Kind::Nothing, why: why.into() }
    }

    /// It cannot be shown to be safe.
    #[must_use]
    pub fn refused(row: &'static str, why: impl Into<String>) -> Self {
        Self { row, kind: Kind::Refused, why: why.into() }
    }
}

/// What stands on this host, with mysqld stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site<'a> {
    /// The agent's note.
    pub seen: &'a LastSeen,
    /// `cluster` of the file.
    pub cluster: &'a str,
    /// `server-uuid` in the data directory's `auto.cnf`.
    pub server_uuid: Option<&'a str>,
    /// The temporary tablespace as it is now.
    pub life: Option<FileId>,
    /// The newest binary log file's path.
    pub file: &'a str,
    /// Which file of that name.
    pub id: Option<FileId>,
    /// Nobody has closed it: `LOG_EVENT_BINLOG_IN_USE_F`.
    pub in_use: bool,
    /// The file on which `prestart` let mysqld start last.
    pub started_on: Option<&'a StartedOn>,
    /// It is noted that a copy of another server was begun, in the place of what this one held.
    pub copied: bool,
}

impl Site<'_> {
    /// Whether `prestart` has let mysqld start on this file before. Their numbers begin anew after `RESET BINARY LOGS AND GTIDS` or a restored
    /// backup, so that the name alone tells too little.
    fn tried(&self) -> bool {
        let same = |on: &StartedOn| on.id.zip(self.id).is_none_or(|(noted, found)| noted == found);
        self.started_on.is_some_and(|on| on.path == self.file && same(on))
    }
}

/// What this host alone tells against it; in the order of the rows. With it, as what it took writes last.
///
/// # Errors
/// The first row that says no.
pub fn on_this_host(site: &Site<'_>) -> Result<Wrote, Leave> {
    let seen = site.seen;
    if seen.cluster != site.cluster || site.server_uuid != Some(&seen.server_uuid) {
        // The agent takes the UUID away only when CLONE has dropped the data.
        if site.copied && seen.cluster == site.cluster {
            return Err(Leave::nothing("L18", "the data directory is a fresh clone (rejoin --clone)"));
        }
        let text = format!(
            "the state file (server {}, cluster '{}') does not match this cluster or the data directory {}",
            seen.server_uuid, seen.cluster, seen.files.datadir
        );
        return Err(Leave::refused("L4", text));
    }
    // After an orderly end, after a start that got as far as clearing the flag, and after a full disk at the next file (which closes
    // this one first): what stands here is committed, or about to be by whoever answered it.
    if !site.in_use {
        return Err(Leave::nothing(
            "L6",
            format!("{} was closed cleanly, so all its transactions are committed", site.file),
        ));
    }
    // An orderly end answers what waits for an acknowledgement; a SIGKILL that cuts it short leaves the file open all the same.
    if seen.ending {
        let text = "mysqld was killed during shutdown, which may have released commits waiting for semi-sync";
        return Err(Leave::refused("L17", text));
    }
    let Some(wrote) = seen.wrote else {
        return Err(Leave::nothing(
            "L7",
            "the agent has no record that this server was writable since mysqld last started",
        ));
    };
    // A start that died while it recovered leaves the flag as it was, and may have committed what it found here.
    if site.tried() {
        return Err(Leave::refused(
            "L8",
            format!("an earlier mysqld start may already have committed the transactions in {}", site.file),
        ));
    }
    // The same for a start that nobody told us of. Also where the agent has not seen this life: then its note says nothing of it.
    if site.life != Some(seen.life) {
        let text = format!("mysqld was restarted since the agent last saw it ({} has changed)", seen.files.temporary);
        return Err(Leave::refused("L9", text));
    }
    if !wrote.lossless || !wrote.waited {
        let text = "commits may have returned without a semi-sync acknowledgement (durability was async or degraded, \
             or semi-sync was off)";
        return Err(Leave::refused("L10", text));
    }
    // Without syncing, what is on the disk after a crash of the host is no prefix of what was acknowledged.
    if !seen.synced {
        return Err(Leave::refused("L11", "sync_binlog or innodb_flush_log_at_trx_commit was not 1"));
    }
    if !seen.strangers.is_empty() {
        let text = format!(
            "unmanaged replicas were connected and may have received the in-flight commits: {}",
            seen.strangers.join(", ")
        );
        return Err(Leave::refused("L12", text));
    }
    Ok(wrote)
}

/// Where the file is to be cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut {
    /// The file's length afterwards.
    pub at: u64,
    /// What stands ahead of the file's first transaction ends here.
    pub head: u64,
    /// Where the last whole transaction ends: what a copy has to hold.
    pub whole: u64,
    /// What is taken back.
    pub gtids: GtidSet,
    /// How many transactions.
    pub count: usize,
}

/// What is to be cut. `executed`: the new primary's, read after it was named. `version`: the server's that wrote the file.
///
/// # Errors
/// The first row that says no.
pub fn cut(
    tail: &Tail,
    seen: &LastSeen,
    executed: &GtidSet,
    ensemble: &Ensemble,
    version: (u16, u16, u16),
) -> Result<Cut, Leave> {
    let committed = tail.previous.subtract(executed);
    if !committed.is_empty() {
        // The next file is begun only when everything in the one before is committed.
        return Err(Leave::refused(
            "T2",
            format!("the new primary lacks {committed}, already committed in an earlier binlog file"),
        ));
    }
    let Some(first) = tail.transactions.first() else {
        return Err(Leave::nothing("T3", "the new primary has every transaction in this server's binlog"));
    };
    for transaction in &tail.transactions {
        let gtid = &transaction.gtid;
        // Acknowledgements come in the file's order: one behind a missing one that the new primary has did not come from this file.
        if !transaction.missing {
            return Err(Leave::refused(
                "T4",
                format!("the new primary has {gtid} but lacks the earlier transaction {}", first.gtid),
            ));
        }
        // What a replica applies it commits without waiting.
        if !gtid.of_others(&seen.server_uuid).is_empty() {
            return Err(Leave::refused(
                "T5",
                format!("the new primary lacks {gtid}, which this server has applied and committed"),
            ));
        }
        match &transaction.ending {
            Ending::Xid | Ending::Definition => {}
            Ending::XaPrepare if version >= XA_SINCE => {}
            Ending::XaPrepare => {
                let (a, b, c) = version;
                return Err(Leave::refused(
                    "T7",
                    format!("{gtid} is an XA PREPARE, which MySQL {a}.{b}.{c} would not roll back"),
                ));
            }
            Ending::Other(what) => {
                return Err(Leave::refused("T6", format!("{gtid} is {what}: MySQL might not roll it back")));
            }
        }
    }
    let gtids = tail.transactions.iter().fold(GtidSet::new(), |all, transaction| all.union(&transaction.gtid));
    let received = |server: &super::records::ServerRecord| !gtids.subtract(&server.received()).eq(&gtids);
    let holder = ensemble.agents.values().find(|agent| {
        let server = agent.record.server.as_ref();
        server.is_some_and(|server| server.server_uuid != seen.server_uuid && received(server))
    });
    if let Some(holder) = holder {
        return Err(Leave::refused("T8", format!("{} has received some of {gtids}", holder.record.name)));
    }
    let cut = Cut { at: first.at, head: tail.head, whole: tail.whole, count: tail.transactions.len(), gtids };
    // In release builds too: whatever is cut is missing on the new primary, ours, and the end of the file.
    assert!(cut.gtids.subtract(executed) == cut.gtids, "rewind would remove transactions that the new primary has");
    assert!(cut.head <= cut.at && cut.at < cut.whole && cut.whole <= tail.length, "rewind offset is out of range");
    assert!(u64::try_from(cut.count) == Ok(cut.gtids.count()), "duplicate GTID in the binlog");
    Ok(cut)
}
