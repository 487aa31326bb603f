//! Finds errant transactions in the binlog, determines whether they may have been acknowledged
//! ([`mysql_ha_core::recovery::divergence`]), and saves a copy ([`crate::os::diverged`]).
//!
//! File I/O runs on a blocking thread, so a full or stalled disk delays neither decisions nor lease renewals. The
//! result goes to [`Server::examined`], and the rule for diverged servers reports it.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::errant_binlogs::BinlogFindings;
pub use super::errant_binlogs::Decryption;
use crate::agent::context::TaskContext;
use crate::agent::shared::ServerCell;
use crate::os::clock;
use crate::os::diverged::{self, About, MAX_DECODE_BYTES, TOOL};
use crate::os::mysqld::datadir;
use crate::store;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::server::{Examined, Server, Verdict};
use mysql_ha_core::recovery::divergence::classify;
use mysql_ha_core::recovery::rewind::FormerIncarnation;

/// Retry interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Examines and saves errant transactions until the program ends.
pub(crate) async fn watch_errant(ctx: TaskContext) {
    let mut changes = ctx.shared.server.changes();

    let mut last_attempt: Option<Instant> = None;
    while changes.changed().await.is_ok() {
        // Borrow the state: cloning it on every change is too costly for an idle agent.
        let work = next_work(&changes.borrow_and_update(), &ctx.config.heartbeat.schema, last_attempt);
        match work {
            Work::Nothing => {}
            Work::ForgetResult => ctx.shared.server.update(|server| server.examined = None),
            Work::Examine(request) => {
                examine_in_background(&ctx, *request).await;
                // Count from the end. Otherwise a slow attempt would be retried immediately.
                last_attempt = Some(Instant::now());
            }
        }
    }
}

enum Work {
    Nothing,
    /// Remove `Server::examined`, because there is nothing to examine any more.
    ForgetResult,
    Examine(Box<ExamineRequest>),
}

/// Returns what it takes to bring `Server::examined` up to date. `last_attempt` is when the last examination ended.
fn next_work(server: &Server, schema: &str, last_attempt: Option<Instant>) -> Work {
    let Some(request) = examine_request(server, schema) else {
        return match server.examined {
            Some(_) => Work::ForgetResult,
            None => Work::Nothing,
        };
    };

    let is_due = match &server.examined {
        Some(examined) if examined.extra == server.errant => {
            // Retry a failure: the disk may have space now, or the binlog may be readable.
            let has_failed = examined.copy.is_none() && !examined.heartbeats;
            has_failed && last_attempt.is_none_or(|ended| ended.elapsed() >= RETRY_INTERVAL)
        }
        _ => true,
    };
    if is_due {
        Work::Examine(Box::new(request))
    } else {
        Work::Nothing
    }
}

/// Runs [`examine`] on a blocking thread, and stores and logs its result.
async fn examine_in_background(ctx: &TaskContext, request: ExamineRequest) {
    let topology = ctx.snapshot.borrow().topology.record().cloned();
    let state_dir = ctx.config.state_dir.clone();
    let decryption = Decryption {
        target: ctx.target.clone(),
        key_file: ctx.config.archive_key_file.clone(),
    };

    let examined = spawn_blocking(move || examine(&state_dir, &request, topology.as_ref(), &decryption, TOOL.as_ref()));
    let Ok(examined) = examined.await else { return };

    let previous = ctx.shared.server.inspect(|server| server.examined.clone());
    let has_changed = store_result(&ctx.shared.server, &examined);
    if let Some(copy) = previous
        .as_ref()
        .and_then(|previous| superseded_copy(previous, &examined))
    {
        let _ = spawn_blocking(move || std::fs::remove_dir_all(copy)).await;
    }

    if has_changed {
        let extra = &examined.extra;
        let text = examined.text();
        match &examined.error {
            None => info!(event = "diverged", %extra, "found errant transactions: {text}"),
            Some(_) => warn!(event = "diverged", %extra, "found errant transactions: {text}"),
        }
    }
}

/// Stores the result and returns whether it changed, so that repeated failures are logged once.
fn store_result(server: &ServerCell, examined: &Examined) -> bool {
    let previous = server.update(|server| server.examined.replace(examined.clone()));
    previous.as_ref() != Some(examined)
}

/// Returns the copy of `previous` if that of `next` has all of it. A growing errant set would otherwise fill the disk.
fn superseded_copy(previous: &Examined, next: &Examined) -> Option<String> {
    let has_grown = next.extra != previous.extra && next.extra.contains(&previous.extra);
    let is_superseded = has_grown && next.whole && next.copy.is_some();
    previous.copy.clone().filter(|_| is_superseded)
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

/// Returns what to examine, or `None` if the server has no errant transactions or has not been read.
fn examine_request(server: &Server, schema: &str) -> Option<ExamineRequest> {
    if server.errant.is_empty() {
        return None;
    }

    let (facts, _) = server.facts.as_ref()?;
    Some(ExamineRequest {
        extra: server.errant.clone(),
        server_uuid: facts.server_uuid.clone(),
        files: facts.files.clone(),
        schema: schema.to_owned(),
    })
}

/// Classifies and saves the errant transactions, unless a copy of this set exists. `tool` decodes the copy. Call it on
/// a blocking thread of the runtime.
pub fn examine(
    state_dir: &Path,
    request: &ExamineRequest,
    topology: Option<&Topology>,
    decryption: &Decryption,
    tool: &Path,
) -> Examined {
    let ExamineRequest { extra, server_uuid, .. } = request;
    if let Some((path, about)) = diverged::existing(state_dir, server_uuid, extra) {
        return examined_from_copy(extra, &path, about);
    }

    let budget = datadir::copy_budget(state_dir).max(MAX_DECODE_BYTES);
    let findings = match read_binlogs(state_dir, request, decryption, budget) {
        Ok(findings) => findings,
        Err(why) => {
            let verdict = Verdict {
                unacknowledged: GtidSet::new(),
                why: "the binlog is unreadable".to_owned(),
            };
            return examined_without_copy(extra, verdict, Some(why));
        }
    };

    if findings.only_heartbeats {
        let verdict = Verdict {
            unacknowledged: extra.clone(),
            why: String::new(),
        };
        return Examined {
            heartbeats: true,
            ..examined_without_copy(extra, verdict, None)
        };
    }

    classify_and_save(state_dir, request, topology, findings, tool)
}

/// Looks the errant transactions up in the server's binlogs. `budget` is the size limit of their copy in bytes.
fn read_binlogs(
    state_dir: &Path,
    request: &ExamineRequest,
    decryption: &Decryption,
    budget: u64,
) -> Result<BinlogFindings, Message> {
    let Some(mut files) = request.files.clone() else {
        return Err(Message::new("cannot locate the data files from the server's variables"));
    };
    let last_seen = store::last_seen(state_dir).read();
    files.owner = last_seen.and_then(|last_seen| last_seen.files.owner);

    BinlogFindings::read(
        &files,
        &request.server_uuid,
        &request.extra,
        &request.schema,
        decryption,
        budget,
    )
}

/// Determines which errant transactions were never acknowledged, and saves a copy of all of them in `state_dir`.
fn classify_and_save(
    state_dir: &Path,
    request: &ExamineRequest,
    topology: Option<&Topology>,
    findings: BinlogFindings,
    tool: &Path,
) -> Examined {
    let ExamineRequest { extra, server_uuid, .. } = request;
    let incarnations = former_incarnations(state_dir);
    let verdict = classify(extra, server_uuid, topology, &incarnations, &findings.traces);

    let about = About {
        server_uuid: server_uuid.clone(),
        extra: extra.clone(),
        primary: topology.and_then(|topology| topology.primary.clone()),
        epoch: topology.map_or(0, |topology| topology.epoch),
        unacknowledged: verdict.unacknowledged.clone(),
        why: verdict.why.clone(),
        cut: findings.copy.omitted,
        not_decoded: None,
    };

    let timestamp = clock::wall().0.replace([':', '-'], "");
    match diverged::save(state_dir, &timestamp, about, findings.copy.parts, tool) {
        Ok((path, about)) => examined_from_copy(extra, &path, about),
        Err(error) => {
            let problem = format!(
                "cannot write to {}: {error} (retrying every {} s)",
                state_dir.join("diverged").display(),
                RETRY_INTERVAL.as_secs()
            );
            let why = Message::new(problem).with_hint("free disk space there, or correct what the error names");
            examined_without_copy(extra, verdict, Some(why))
        }
    }
}

fn examined_without_copy(extra: &GtidSet, verdict: Verdict, error: Option<Message>) -> Examined {
    Examined {
        extra: extra.clone(),
        verdict,
        copy: None,
        whole: false,
        error,
        heartbeats: false,
    }
}

/// Builds the result from the description `about` of the copy at `path`.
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::mysql::connection::{Location, Target};

    #[test]
    fn encrypted_binlog_hint_is_given_once() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("auto.cnf"), "[auto]\nserver-uuid=u\n").unwrap();
        fs::write(at("binlog.index"), "./binlog.000007\n./binlog.000008\n").unwrap();
        for file in ["binlog.000007", "binlog.000008"] {
            fs::write(at(file), b"\xfdbin".repeat(200)).unwrap();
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
        let decryption = Decryption {
            target: Target::new(Location::Socket(at("no-server.sock")), "agent", "secret"),
            key_file: at("key"),
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _context = runtime.enter();
        let attempt = || examine(&at("state"), &request, None, &decryption, TOOL.as_ref());
        let error = attempt().error.unwrap().to_string();
        assert!(
            error.ends_with(&format!("--include-gtids='{extra}' binlog.000008")),
            "{error}"
        );
        let server = ServerCell::default();
        assert_eq!(
            [(); 3].map(|()| store_result(&server, &attempt())),
            [true, false, false]
        );
    }

    #[test]
    fn only_a_whole_copy_of_more_replaces_an_earlier_one() {
        let copy = |numbers: &str, whole| {
            let extra = format!("3e11fa47-71ca-11e1-9e33-c80aa9429562:{numbers}")
                .parse()
                .unwrap();
            let verdict = Verdict {
                unacknowledged: GtidSet::new(),
                why: String::new(),
            };
            Examined {
                copy: Some(numbers.to_owned()),
                whole,
                ..examined_without_copy(&extra, verdict, None)
            }
        };
        let replaces = |numbers, whole| superseded_copy(&copy("1-2", true), &copy(numbers, whole));
        assert_eq!(replaces("1-3", true).as_deref(), Some("1-2"));
        for (numbers, whole) in [("1-3", false), ("1-2", true), ("2-3", true)] {
            assert_eq!(replaces(numbers, whole), None, "{numbers}");
        }
    }
}
