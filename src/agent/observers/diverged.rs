//! Finds errant transactions in the binlog, determines whether they may have been acknowledged
//! ([`mysql_ha_core::recovery::divergence`]), and saves a copy ([`crate::os::diverged`]).
//!
//! File I/O runs on a blocking thread, so a full or stalled disk delays neither decisions nor lease renewals. The
//! result goes to [`Server::examined`], and the rule for diverged servers reports it.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::agent::shared::ServerCell;
use crate::binlog::event::BinlogError;
use crate::binlog::extract::{self, Preamble, ScanResult};
use crate::os::clock;
use crate::os::diverged::decrypted::{self, Client, Decrypted};
use crate::os::diverged::{self, About, MAX_DECODE_BYTES, Part, TOOL};
use crate::os::mysqld::datadir;
use crate::store;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::server::{Examined, Server, Verdict};
use mysql_ha_core::recovery::divergence::{Trace, classify};
use mysql_ha_core::recovery::rewind::FormerIncarnation;

/// Maximum number of transactions in one copy.
const MAX_TRANSACTIONS: usize = 100_000;
/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Read buffer size in bytes.
const BUFFER_BYTES: usize = 1 << 18;

/// Examines and saves errant transactions until the program ends.
pub(crate) async fn watch_errant(ctx: TaskContext) {
    let mut changes = ctx.shared.server.changes();
    // A killed process may have left decrypted binlogs, and there may be no later examination to remove them.
    let state_dir = ctx.config.state_dir.clone();
    if let Ok(Err(error)) = spawn_blocking(move || decrypted::clear(&state_dir)).await {
        warn!(event = "diverged", %error, "cannot remove leftover decrypted binlogs from state_dir");
    }
    let mut last_attempt: Option<Instant> = None;
    while changes.changed().await.is_ok() {
        // Borrow the state: cloning it on every change is too costly for an idle agent.
        let (request, stale) = {
            let server = changes.borrow_and_update();
            let known = server
                .examined
                .as_ref()
                .filter(|examined| examined.extra == server.errant);
            // Retry a failure: the disk may have space now, or the binlog may be readable.
            let retry = known.is_some_and(|known| known.copy.is_none() && !known.heartbeats)
                && last_attempt.is_none_or(|last_attempt| last_attempt.elapsed() >= RETRY_INTERVAL);
            let request = examine_request(&server, &ctx.config.heartbeat.schema);
            let stale = request.is_none() && server.examined.is_some();
            (request.filter(|_| known.is_none() || retry), stale)
        };
        if stale {
            ctx.shared.server.update(|server| server.examined = None);
        }
        if let Some(request) = request {
            examine_in_background(&ctx, request).await;
            // Count from the end. Otherwise a slow attempt would be retried immediately.
            last_attempt = Some(Instant::now());
        }
    }
}

async fn examine_in_background(ctx: &TaskContext, request: ExamineRequest) {
    let topology = ctx.snapshot.borrow().topology.record().cloned();
    let (state_dir, target) = (ctx.config.state_dir.clone(), ctx.target.clone());
    let examined = spawn_blocking(move || {
        // Only encrypted logs need the login. Without it, the tool fails and its error is reported.
        let verified = target.verified();
        let login = verified
            .as_ref()
            .map(|(target, _socket)| target.option_file())
            .unwrap_or_default();
        let client = Client {
            tool: TOOL.as_ref(),
            login: &login,
        };
        examine(&state_dir, &request, topology.as_ref(), client)
    });
    let Ok(examined) = examined.await else { return };
    if store_result(&ctx.shared.server, &examined) {
        let (extra, text) = (&examined.extra, examined.text());
        match &examined.error {
            None => info!(event = "diverged", %extra, "found errant transactions: {text}"),
            Some(_) => warn!(event = "diverged", %extra, "found errant transactions: {text}"),
        }
    }
}

/// Stores the result and returns whether it changed, so that repeated failures are logged once.
fn store_result(server: &ServerCell, examined: &Examined) -> bool {
    server
        .update(|server| server.examined.replace(examined.clone()))
        .as_ref()
        != Some(examined)
}

#[derive(Debug, Clone)]
pub struct ExamineRequest {
    /// The errant GTIDs.
    pub extra: GtidSet,
    /// `@@server_uuid`.
    pub server_uuid: String,
    pub files: Option<ServerFiles>,
    /// The heartbeat table's schema.
    pub schema: String,
}

fn examine_request(server: &Server, schema: &str) -> Option<ExamineRequest> {
    let (facts, _) = server.facts.as_ref().filter(|_| !server.errant.is_empty())?;
    let (server_uuid, files) = (facts.server_uuid.clone(), facts.files.clone());
    Some(ExamineRequest {
        extra: server.errant.clone(),
        server_uuid,
        files,
        schema: schema.to_owned(),
    })
}

/// Classifies and saves the errant transactions, unless a copy of this set exists. Blocks on disk I/O. `client` decodes
/// the copy and reads encrypted binlogs.
pub fn examine(
    state_dir: &Path,
    request: &ExamineRequest,
    topology: Option<&Topology>,
    client: Client<'_>,
) -> Examined {
    let ExamineRequest {
        extra,
        server_uuid,
        files,
        schema,
    } = request;
    if let Some((path, about)) = diverged::existing(state_dir, server_uuid, extra) {
        return examined_from_copy(extra, &path, about);
    }
    let budget = datadir::copy_budget(state_dir).max(MAX_DECODE_BYTES);
    // Must live until the copy is made, which reads the decrypted files.
    let decrypted = Decrypted::new(state_dir, client);
    let without_copy = |verdict, error| Examined {
        extra: extra.clone(),
        verdict,
        copy: None,
        whole: false,
        error,
        heartbeats: false,
    };
    let files = files
        .clone()
        .ok_or_else(|| Message::new("cannot locate the data files from the server's variables"));
    let findings = files.and_then(|files| {
        let owner = store::last_seen(state_dir)
            .read()
            .and_then(|last_seen| last_seen.files.owner);
        BinlogFindings::read(
            &ServerFiles { owner, ..files },
            server_uuid,
            extra,
            schema,
            &decrypted,
            budget,
        )
    });
    let findings = match findings {
        Ok(findings) => findings,
        Err(why) => {
            let verdict = Verdict {
                unacknowledged: GtidSet::new(),
                why: "the binlog is unreadable".to_owned(),
            };
            return without_copy(verdict, Some(why));
        }
    };
    if findings.heartbeats {
        let verdict = Verdict {
            unacknowledged: extra.clone(),
            why: String::new(),
        };
        return Examined {
            heartbeats: true,
            ..without_copy(verdict, None)
        };
    }
    let verdict = classify(
        extra,
        server_uuid,
        topology,
        &former_incarnations(state_dir),
        &findings.traces,
    );
    let about = About {
        server_uuid: server_uuid.clone(),
        extra: extra.clone(),
        primary: topology.and_then(|topology| topology.primary.clone()),
        epoch: topology.map_or(0, |topology| topology.epoch),
        unacknowledged: verdict.unacknowledged.clone(),
        why: verdict.why.clone(),
        cut: findings.cut.clone(),
        not_decoded: None,
    };
    let timestamp = clock::wall().0.replace([':', '-'], "");
    match diverged::save(state_dir, &timestamp, about, &findings.parts, client.tool) {
        Ok((path, about)) => examined_from_copy(extra, &path, about),
        Err(error) => {
            let problem = format!(
                "cannot write to {}: {error} (retrying every {} s)",
                state_dir.join("diverged").display(),
                RETRY_INTERVAL.as_secs()
            );
            without_copy(verdict, Some(Message::new(problem).with_hint("free disk space there")))
        }
    }
}

fn examined_from_copy(extra: &GtidSet, path: &Path, about: About) -> Examined {
    let whole = about.cut.is_none();
    let errors = about.cut.map(Message::new).into_iter().chain(about.not_decoded);
    Examined {
        extra: extra.clone(),
        verdict: Verdict {
            unacknowledged: about.unacknowledged,
            why: about.why,
        },
        copy: Some(path.display().to_string()),
        whole,
        error: Message::merge(errors),
        heartbeats: false,
    }
}

/// Returns the earlier incarnations in the state file, which may not describe the current one yet.
fn former_incarnations(state_dir: &Path) -> Vec<FormerIncarnation> {
    let Some(last_seen) = store::last_seen(state_dir).read() else {
        return Vec::new();
    };
    last_seen.as_former().into_iter().chain(last_seen.former).collect()
}

struct BinlogFile {
    path: PathBuf,
    name: String,
    /// Only mysqld can read the file at `path`.
    encrypted: bool,
    preamble: Preamble,
    found: Option<ScanResult>,
    /// The descriptor that `found` was read from.
    source: Option<Arc<File>>,
}

/// What the binlogs contain of the errant transactions.
struct BinlogFindings {
    parts: Vec<Part>,
    traces: Vec<Trace>,
    /// What is not copied, and why.
    cut: Option<String>,
    /// All errant transactions were found and are agent heartbeats.
    heartbeats: bool,
}

impl BinlogFindings {
    fn read(
        files: &ServerFiles,
        server_uuid: &str,
        extra: &GtidSet,
        schema: &str,
        decrypted: &Decrypted<'_>,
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
        let mut logs = logs(files, extra, decrypted)?;
        for index in 0..logs.len() {
            let after = logs.get(index + 1).map(|next| next.preamble.previous.clone());
            let before = logs[index].preamble.previous.clone();
            let within = extra.subtract(&before);
            // The next file's `Previous_gtids` covers this file.
            let within = after.map_or_else(|| within.clone(), |after| within.subtract(&within.subtract(&after)));
            if within.is_empty() {
                continue;
            }
            let opened = if logs[index].encrypted {
                let decrypted_path = decrypted.file(&logs[index].path);
                File::open(decrypted_path.map_err(|why| manual_decryption_hint(&logs[0].path, extra, why))?)
            } else {
                datadir::open_binary_log(files, &logs[index].path)
            };
            let log = &mut logs[index];
            let (mut file, length) = buffered(&log.path, opened)?;
            let read = extract::read(&mut file, length, extra, schema, MAX_TRANSACTIONS);
            log.source = Some(Arc::new(file.into_inner()));
            log.found = Some(read.map_err(|error| parse_error(&log.path, &error))?);
        }
        let (parts, cut) = parts(&logs, extra, budget);
        Ok(Self {
            parts,
            traces: traces(&logs),
            cut,
            heartbeats: heartbeats(&logs, extra),
        })
    }
}

/// Returns the binlogs that may contain `extra`, oldest first, going back to a start of mysqld.
fn logs(files: &ServerFiles, extra: &GtidSet, decrypted: &Decrypted<'_>) -> Result<Vec<BinlogFile>, Message> {
    let index = Path::new(&files.index);
    let paths = datadir::binary_logs(index, Path::new(&files.datadir)).map_err(|error| read_error(index, &error))?;
    let mut logs = Vec::new();
    for path in paths.iter().rev() {
        let (preamble, encrypted) = match read_preamble(path, datadir::open_binary_log(files, path))? {
            Err(BinlogError::Encrypted) => {
                let head = |path: &Path| {
                    read_preamble(path, File::open(path))?.map_err(|error| Message::new(error.to_string()))
                };
                let read = decrypted.head(path, head);
                (read.map_err(|why| manual_decryption_hint(&paths[0], extra, why))?, true)
            }
            found => (found.map_err(|error| parse_error(path, &error))?, false),
        };
        let done = preamble.at_start && extra.subtract(&preamble.previous) == *extra;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        logs.push(BinlogFile {
            path: path.clone(),
            name,
            encrypted,
            preamble,
            found: None,
            source: None,
        });
        if done {
            break;
        }
    }
    logs.reverse();
    Ok(logs)
}

fn read_preamble(path: &Path, opened: io::Result<File>) -> Result<Result<Preamble, BinlogError>, Message> {
    let (file, length) = buffered(path, opened)?;
    Ok(extract::read_preamble(file, length))
}

/// Returns a buffered reader and the file's current length.
fn buffered(path: &Path, opened: io::Result<File>) -> Result<(BufReader<File>, u64), Message> {
    let file = opened.map_err(|error| read_error(path, &error))?;
    let length = file.metadata().map_err(|error| read_error(path, &error))?.len();
    Ok((BufReader::with_capacity(BUFFER_BYTES, file), length))
}

fn read_error(path: &Path, error: &dyn std::fmt::Display) -> Message {
    Message::new(format!("cannot read {}: {error}", path.display()))
        .with_hint("run the agent as root with CAP_DAC_OVERRIDE, or as mysqld's user")
}

fn parse_error(path: &Path, error: &dyn std::fmt::Display) -> Message {
    Message::new(format!("cannot parse {}: {error}", path.display()))
        .with_hint("read the file with mysqlbinlog --include-gtids")
}

/// Explains how to read encrypted binlogs manually. Only mysqld has the key.
fn manual_decryption_hint(oldest: &Path, extra: &GtidSet, why: Message) -> Message {
    let oldest = oldest.file_name().unwrap_or_default().to_string_lossy();
    let command = format!(
        "mysqlbinlog --read-from-remote-server --user=root --password --verbose --include-gtids='{extra}' \
         --to-last-log {oldest}"
    );

    why.context("cannot read the encrypted binlog (binlog_encryption) through the server")
        .with_hint(command)
}

/// Returns the ranges to copy and a description of anything omitted. `budget` is the size limit in bytes.
fn parts(logs: &[BinlogFile], extra: &GtidSet, budget: u64) -> (Vec<Part>, Option<String>) {
    let (mut parts, mut copied, mut bytes) = (Vec::new(), GtidSet::new(), 0);
    let (mut count, mut full) = (0, false);
    for log in logs {
        let (Some(found), Some(source)) = (&log.found, &log.source) else {
            continue;
        };
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for transaction in &found.wanted {
            full |= count >= MAX_TRANSACTIONS || bytes + (transaction.end - transaction.at) > budget;
            if full {
                break;
            }
            count += 1;
            bytes += transaction.end - transaction.at;
            copied = copied.union(&transaction.gtid);
            match ranges.last_mut() {
                Some((_, end)) if *end == transaction.at => *end = transaction.end,
                _ => ranges.push((transaction.at, transaction.end)),
            }
        }
        full |= found.truncated;
        if !ranges.is_empty() {
            parts.push(Part {
                file: log.path.clone(),
                source: source.clone(),
                head: log.preamble.head,
                ranges,
            });
        }
    }
    let missing = extra.subtract(&copied);
    let cut = (!missing.is_empty()).then(|| match full {
        true => format!(
            "the copy is truncated after {copied_count} transactions (limit: {MAX_TRANSACTIONS} transactions or {} MiB) and \
             lacks {missing}",
            budget >> 20,
            copied_count = copied.count()
        ),
        false => format!("the copy lacks {missing}: not in this server's binlogs (purged or not yet applied)"),
    });
    (parts, cut)
}

/// Returns whether every transaction in `extra` is a heartbeat.
fn heartbeats(logs: &[BinlogFile], extra: &GtidSet) -> bool {
    let found = logs
        .iter()
        .filter_map(|log| log.found.as_ref())
        .flat_map(|found| &found.wanted);
    let heartbeat_gtids = found
        .filter(|transaction| transaction.heartbeat)
        .fold(GtidSet::new(), |all, transaction| all.union(&transaction.gtid));
    heartbeat_gtids == *extra
}

/// Returns a trace for each past incarnation whose binlog ends with errant transactions.
fn traces(logs: &[BinlogFile]) -> Vec<Trace> {
    let mut traces = Vec::new();
    let mut files: Vec<String> = Vec::new();
    for (log, next) in logs.iter().zip(logs.iter().skip(1)) {
        if log.preamble.at_start {
            files.clear();
        }
        files.push(log.name.clone());
        if let Some(found) = log
            .found
            .as_ref()
            .filter(|found| next.preamble.at_start && !found.suffix.is_empty())
        {
            traces.push(Trace {
                files: files.clone(),
                closed: found.closed,
                suffix: found.suffix.clone(),
            });
        }
    }
    traces
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::agent::run;

    /// Covers a host without `mysqlbinlog`.
    #[test]
    fn encrypted_binlog_hint_is_given_once() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("auto.cnf"), "[auto]\nserver-uuid=u\n").unwrap();
        fs::write(at("binlog.index"), "./binlog.000007\n./binlog.000008\n").unwrap();
        for file in ["binlog.000007", "binlog.000008"] {
            fs::write(at(file), b"\xfdbin").unwrap();
        }
        let files = ServerFiles {
            datadir: dir.path().display().to_string(),
            index: at("binlog.index").display().to_string(),
            basename: at("binlog").display().to_string(),
            ..ServerFiles::default()
        };
        let extra: GtidSet = "3e11fa47-71ca-11e1-9e33-c80aa9429562:5".parse().unwrap();
        let request = ExamineRequest {
            extra: extra.clone(),
            server_uuid: "u".into(),
            files: Some(files),
            schema: "mysql_ha".into(),
        };
        let attempt = || {
            examine(
                &at("state"),
                &request,
                None,
                Client {
                    tool: "no-such-tool".as_ref(),
                    login: "",
                },
            )
        };
        let error = attempt().error.unwrap().to_string();
        assert!(
            error.ends_with(&format!("--include-gtids='{extra}' --to-last-log binlog.000007")),
            "{error}"
        );
        let server = ServerCell::default();
        assert_eq!(
            [(); 3].map(|()| store_result(&server, &attempt())),
            [true, false, false]
        );
    }

    #[tokio::test]
    async fn leftover_decrypted_files_are_removed_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let leftover = dir.path().join("decrypted");
        fs::create_dir(&leftover).unwrap();
        let mut config = crate::config::tests::config_with("");
        config.state_dir = dir.path().to_owned();
        let node = run::node_config(&config, "instance", true).unwrap();
        tokio::spawn(watch_errant(TaskContext::idle(config, node)));
        let gone = async {
            while leftover.exists() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(RETRY_INTERVAL, gone)
            .await
            .expect("the directory was not removed");
    }
}
