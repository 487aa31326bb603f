//! Locates errant transactions in the server's binlog files, for [`super::diverged`]. Blocks on disk I/O.

use std::io::{BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use crate::binlog::event::{BinlogError, ENCRYPTION_HEADER};
use crate::binlog::extract::{self, Preamble, ScanResult};
use crate::mysql::connection::Target;
use crate::mysql::restore::download::Download;
use crate::os::diverged::{Log, Part};
use crate::os::mysqld::datadir;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::recovery::divergence::Trace;

/// Maximum number of transactions in one copy.
const MAX_TRANSACTIONS: usize = 100_000;
/// Read buffer size in bytes.
const BUFFER_BYTES: usize = 1 << 18;

/// What it takes to copy from an encrypted log.
pub struct Decryption {
    /// The local server, which alone can read the log.
    pub target: Target,
    /// The key with which the copy is encrypted again.
    pub key_file: PathBuf,
}

/// What the binlogs contain of the errant transactions.
pub(super) struct BinlogFindings {
    pub copy: CopyPlan,
    pub traces: Vec<Trace>,
    /// Whether all errant transactions were found and are agent heartbeats.
    pub only_heartbeats: bool,
}

/// The byte ranges of the binlogs that make up the copy of the errant transactions.
pub(super) struct CopyPlan {
    pub parts: Vec<Part>,
    /// What is not copied, and why. `None` if the copy is complete.
    pub omitted: Option<String>,
}

struct BinlogFile {
    path: PathBuf,
    name: String,
    /// Whether only mysqld can read the file at `path`.
    encrypted: bool,
    preamble: Preamble,
    /// `None` unless the file has been searched for errant transactions.
    scan: Option<Scan>,
}

struct Scan {
    found: ScanResult,
    /// What `found` was read from.
    source: Box<dyn Log>,
}

impl BinlogFindings {
    /// Searches the binlogs for the errant GTIDs `extra`. `schema` has the heartbeat table, and `budget` is the size
    /// limit of the copy in bytes.
    pub(super) fn read(
        files: &ServerFiles,
        server_uuid: &str,
        extra: &GtidSet,
        schema: &str,
        decryption: &Decryption,
        budget: u64,
    ) -> Result<Self, Message> {
        let datadir = Path::new(&files.datadir);
        // If our server is remote or in a container, this path may hold another server's files.
        if datadir::server_uuid(datadir).as_deref() != Some(server_uuid) {
            let datadir = datadir.display();
            let problem = format!("cannot find this server's files in {datadir}");
            let hint = format!("run the agent on the same host as mysqld, with read access to {datadir}");
            return Err(Message::new(problem).with_hint(hint));
        }

        let mut logs = relevant_logs(files, extra, decryption)?;
        for index in 0..logs.len() {
            let log = &logs[index];
            if !may_contain(log, logs.get(index + 1), extra) {
                continue;
            }

            let server = log.encrypted.then_some(&decryption.target);
            let (mut source, length) = open(files, &log.path, server)?;
            let failed = |error: BinlogError| parse_error(&log.path, &error, server.map(|_| extra));

            let found =
                extract::read(buffered(&mut source), length, extra, schema, MAX_TRANSACTIONS).map_err(failed)?;
            // This also closes a download's connection.
            source.rewind().map_err(|error| failed(error.into()))?;
            logs[index].scan = Some(Scan { found, source });
        }

        Ok(Self {
            traces: traces(&logs),
            only_heartbeats: are_all_heartbeats(&logs, extra),
            copy: plan_copy(logs, extra, budget, &decryption.key_file),
        })
    }
}

/// Returns whether `log` may contain any of `gtids`. `next` is the file that follows it, if any.
fn may_contain(log: &BinlogFile, next: Option<&BinlogFile>, gtids: &GtidSet) -> bool {
    let mut candidates = gtids.subtract(&log.preamble.previous);
    // The next file's `Previous_gtids` covers this file.
    if let Some(next) = next {
        candidates = candidates.intersection(&next.preamble.previous);
    }
    !candidates.is_empty()
}

/// Returns the binlogs that may contain `extra`, oldest first, going back to a start of mysqld.
fn relevant_logs(files: &ServerFiles, extra: &GtidSet, decryption: &Decryption) -> Result<Vec<BinlogFile>, Message> {
    let index = Path::new(&files.index);
    let paths = datadir::binary_logs(index, Path::new(&files.datadir)).map_err(|error| read_error(index, &error))?;

    let mut logs = Vec::new();
    for path in paths.iter().rev() {
        let read_preamble = |server| {
            let (source, length) = open(files, path, server)?;
            Ok::<_, Message>(extract::read_preamble(buffered(source), length))
        };
        let mut parsed = read_preamble(None)?;
        let encrypted = matches!(parsed, Err(BinlogError::Encrypted));
        if encrypted {
            parsed = read_preamble(Some(&decryption.target))?;
        }
        let preamble = parsed.map_err(|error| parse_error(path, &error, encrypted.then_some(extra)))?;

        let none_in_older_logs = extra.subtract(&preamble.previous) == *extra;
        let is_oldest_needed = preamble.at_start && none_in_older_logs;
        logs.push(BinlogFile {
            path: path.clone(),
            name: file_name(path),
            encrypted,
            preamble,
            scan: None,
        });
        if is_oldest_needed {
            break;
        }
    }

    logs.reverse();
    Ok(logs)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Opens a log, and returns its current length too. An encrypted one is read through its `server`.
fn open(files: &ServerFiles, path: &Path, server: Option<&Target>) -> Result<(Box<dyn Log>, u64), Message> {
    let file = datadir::open_binary_log(files, path).map_err(|error| read_error(path, &error))?;
    let length = file.metadata().map_err(|error| read_error(path, &error))?.len();

    Ok(match server {
        Some(target) => {
            let download = Download::new(target.clone(), file_name(path));
            (Box::new(download), length.saturating_sub(ENCRYPTION_HEADER))
        }
        None => (Box::new(file), length),
    })
}

fn buffered(source: impl Read) -> impl Read {
    BufReader::with_capacity(BUFFER_BYTES, source)
}

fn read_error(path: &Path, error: &dyn std::fmt::Display) -> Message {
    Message::new(format!("cannot read {}: {error}", path.display()))
        .with_hint("run the agent as root with CAP_DAC_OVERRIDE, or as mysqld's user")
}

/// Explains how to read the log manually. `encrypted` has the errant GTIDs if only mysqld can read it.
fn parse_error(path: &Path, error: &BinlogError, encrypted: Option<&GtidSet>) -> Message {
    let Some(extra) = encrypted else {
        return Message::new(format!("cannot parse {}: {error}", path.display()))
            .with_hint("read the file with mysqlbinlog --include-gtids");
    };

    let name = file_name(path);
    Message::new(format!(
        "{name} is encrypted, and reading it through the server has failed: {error}"
    ))
    .with_hint(format!(
        "mysqlbinlog --read-from-remote-server --user=root --password --verbose --include-gtids='{extra}' {name}"
    ))
}

/// Selects the errant transactions to copy, oldest first, up to `MAX_TRANSACTIONS` and `budget` bytes.
fn plan_copy(logs: Vec<BinlogFile>, extra: &GtidSet, budget: u64, key_file: &Path) -> CopyPlan {
    let mut parts = Vec::new();
    let mut copied = GtidSet::new();
    let mut bytes = 0;
    let mut count = 0;
    let mut reached_limit = false;

    for log in logs {
        let Some(scan) = log.scan else { continue };

        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for transaction in &scan.found.wanted {
            let size = transaction.end - transaction.at;
            if count >= MAX_TRANSACTIONS || bytes + size > budget {
                reached_limit = true;
                break;
            }
            count += 1;
            bytes += size;
            copied = copied.union(&transaction.gtid);

            // Adjacent transactions share a range.
            match ranges.last_mut() {
                Some((_, end)) if *end == transaction.at => *end = transaction.end,
                _ => ranges.push((transaction.at, transaction.end)),
            }
        }

        if !ranges.is_empty() {
            parts.push(Part {
                file: log.path,
                source: scan.source,
                key_file: log.encrypted.then(|| key_file.to_owned()),
                head: log.preamble.head,
                ranges,
            });
        }
        reached_limit |= scan.found.truncated;
        if reached_limit {
            break;
        }
    }

    let omitted = describe_omitted(extra, &copied, reached_limit, budget);
    CopyPlan { parts, omitted }
}

/// Says which of `extra` are not `copied`, and why. Returns `None` if all are.
fn describe_omitted(extra: &GtidSet, copied: &GtidSet, reached_limit: bool, budget: u64) -> Option<String> {
    let missing = extra.subtract(copied);
    if missing.is_empty() {
        return None;
    }

    let description = if reached_limit {
        let copied_count = copied.count();
        let budget_mib = budget >> 20;
        format!(
            "the copy is truncated after {copied_count} transactions (limit: {MAX_TRANSACTIONS} transactions or \
             {budget_mib} MiB) and lacks {missing}"
        )
    } else {
        format!("the copy lacks {missing}: not in this server's binlogs (purged or not yet applied)")
    };
    Some(description)
}

/// Returns whether every transaction in `extra` is a heartbeat.
fn are_all_heartbeats(logs: &[BinlogFile], extra: &GtidSet) -> bool {
    let mut heartbeats = GtidSet::new();
    for scan in logs.iter().filter_map(|log| log.scan.as_ref()) {
        for transaction in &scan.found.wanted {
            if transaction.heartbeat {
                heartbeats = heartbeats.union(&transaction.gtid);
            }
        }
    }
    heartbeats == *extra
}

/// Returns a trace for each past incarnation whose binlog ends with errant transactions.
fn traces(logs: &[BinlogFile]) -> Vec<Trace> {
    let mut traces = Vec::new();
    let mut incarnation_files: Vec<String> = Vec::new();

    for (log, next) in logs.iter().zip(logs.iter().skip(1)) {
        if log.preamble.at_start {
            incarnation_files.clear();
        }
        incarnation_files.push(log.name.clone());

        let is_last_of_incarnation = next.preamble.at_start;
        if is_last_of_incarnation
            && let Some(Scan { found, .. }) = &log.scan
            && !found.suffix.is_empty()
        {
            traces.push(Trace {
                files: incarnation_files.clone(),
                closed: found.closed,
                suffix: found.suffix.clone(),
            });
        }
    }
    traces
}
