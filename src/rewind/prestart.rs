//! `prestart`: runs before each start of mysqld (`ExecStartPre=` in `packaging/mysql-ha-start.conf`). It rewinds the
//! commits that were in flight at a crash, if they provably were never acknowledged. Otherwise it changes nothing and
//! says why. It needs no running local agent.
//!
//! mysqld waits for this command, so every step has a time limit. The exception is work that grows with the binlog,
//! which continues as long as it makes progress. If roles are unsettled, ZooKeeper is unreachable or the disk stalls,
//! exit code 7 makes the drop-in try again instead of starting mysqld (`successor::remaining_delay`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::Serialize;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::config::Config;
use crate::local_server::target::own_target;
use crate::mysql::peer;
use crate::operations::session::{self, Tree};
use crate::os::clock;
use crate::os::runtime::exit::Exit;
use crate::rewind::stopped_binlog::{Done, OpenBinlog, SaveOptions, StoppedBinlog, Successor, find};
use crate::store::ExitRecord;
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::context::Context;
use mysql_ha_core::model::action::{self, Op, Record};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Incident, Mode};
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::model::timing;
use mysql_ha_core::readiness;
use mysql_ha_core::recovery::rewind::{FileId, LastSeen, NoRewind, NoRewindKind, WriteConditions};
use mysql_ha_core::recovery::successor::{
    self, Down, DownServer, ExitCause, MayMove, NewPrimary, TakeoverProgress, TakeoverTimeouts, exit_time_applies,
    remaining_delay, takeover_progress,
};

/// Time limit for a step that only touches small files.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one run waits for the roles to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(3500);
/// The scan, copy and truncation are abandoned after an interval of this length without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for one final check after a deadline.
const FINAL_CHECK_TIME: Duration = Duration::from_millis(200);
/// How long the others may take to start an election after a lost agent's session expires.
const ELECTION_START_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for querying the new primary.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for recording the incident.
const INCIDENT_TIMEOUT: Duration = Duration::from_millis(300);

/// The result of `prestart`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// Whether the binlog was truncated or, with `--dry-run`, would be.
    cut: bool,
    /// Whether `--dry-run` was given.
    dry_run: bool,
    /// The rule that prevented a rewind, if any (`crates/core/src/recovery/rewind.rs`).
    #[serde(rename = "row", skip_serializing_if = "Option::is_none")]
    rule: Option<&'static str>,
    /// The human-readable result.
    text: Message,
    /// The binary log file.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<PathBuf>,
    /// Its length after truncation.
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<u64>,
    /// The rewound GTIDs.
    #[serde(skip_serializing_if = "GtidSet::is_empty")]
    gtids: GtidSet,
    /// The file in which the rewound transactions were saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    copy: Option<PathBuf>,
    /// What else the operator should know.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<Message>,
    /// The exit code, unless the binlog was rewound.
    #[serde(skip)]
    exit: Option<Exit>,
}

impl Report {
    /// The exit code.
    pub(crate) fn exit(&self) -> Exit {
        self.exit.unwrap_or(Exit::Done)
    }

    /// Renders the result and any warnings.
    pub(crate) fn text(&self) -> String {
        let warnings: String = self
            .warnings
            .iter()
            .map(|warning| format!("warning: {warning}\n"))
            .collect();
        format!("{}\n{warnings}", self.text)
    }

    fn not_rewound(no_rewind: NoRewind, dry_run: bool) -> Self {
        let exit = match no_rewind.kind {
            NoRewindKind::Nothing => Exit::Done,
            NoRewindKind::Refused => Exit::Refused,
            NoRewindKind::ZooKeeper => Exit::ZooKeeperUnreachable,
            NoRewindKind::Mysql => Exit::MysqlUnreachable,
            NoRewindKind::Unknown => Exit::Unknown,
        };
        let text = match no_rewind.kind {
            NoRewindKind::Unknown => no_rewind.why,
            _ => no_rewind.why.context("nothing was changed"),
        };
        Self {
            dry_run,
            rule: Some(no_rewind.rule.name()),
            text,
            exit: Some(exit),
            ..Self::default()
        }
    }

    /// Reports that mysqld must wait for at most `left`.
    fn delayed(no_rewind: NoRewind, left: Duration) -> Self {
        let left = left.as_secs();
        let text = no_rewind
            .why
            .clone()
            .map_text(|why| {
                format!(
                    "delaying mysqld startup for up to {left} s: {why}\n\
             starting now could commit unacknowledged transactions and require a clone"
                )
            })
            .with_hint("try again, or set rejoin.rewind: false to start immediately");
        Self {
            text,
            exit: Some(Exit::NotYet),
            ..Self::not_rewound(no_rewind, false)
        }
    }

    fn done(done: Done, file: &Path, primary: &str, dry_run: bool) -> Self {
        let Done { cut, copy } = done;
        let action = if dry_run { "would rewind" } else { "rewound" };
        let plural = if cut.count == 1 { "" } else { "s" };
        let saved = copy
            .as_ref()
            .map(|copy| format!("; saved to {}", copy.display()))
            .unwrap_or_default();
        let text = format!(
            "{action} {} in-flight transaction{plural} missing on the new primary {primary}: {} ({} truncated \
             at offset {}){saved}",
            cut.count,
            cut.gtids,
            file.display(),
            cut.at
        );
        let (at, gtids, file) = (Some(cut.at), cut.gtids, Some(file.to_owned()));
        Self {
            cut: true,
            dry_run,
            text: text.into(),
            file,
            at,
            gtids,
            copy,
            ..Self::default()
        }
    }
}

/// Rewinds the binlog if that is safe, and reports whether mysqld may start.
pub(crate) async fn prestart(config: &Config, dry_run: bool) -> Report {
    let start = Instant::now();
    if config.failover.mode == Mode::Observe {
        return Report::not_rewound(
            NoRewind::nothing(RewindRule::Disabled, "failover.mode is observe"),
            dry_run,
        );
    }
    if !config.rejoin.rewind {
        return Report::not_rewound(
            NoRewind::nothing(RewindRule::Disabled, "rejoin.rewind is false"),
            dry_run,
        );
    }
    let state_dir = config.state_dir.clone();
    let found = match on_blocking_thread(move || find(&state_dir)).await {
        Ok(binlog) => Arc::new(binlog),
        Err(no_rewind) => return Report::not_rewound(no_rewind, dry_run),
    };
    let result = try_rewind(config, &found, dry_run, start).await;
    let scan_time = start.elapsed().saturating_sub(DISK_TIMEOUT);
    let mut warnings = Vec::new();
    if let Err(no_rewind) = &result
        && !dry_run
        && let Some(left) = start_delay(config, no_rewind, found.seen.incarnation, scan_time, &mut warnings).await
    {
        // Take as long as a wait for the roles. A service manager gives up after several rapid restarts.
        sleep_until(start + SETTLE_TIMEOUT).await;
        return Report::delayed(no_rewind.clone(), left);
    }
    let (mut report, tree) = match result {
        Ok((done, primary, tree)) => (Report::done(done, &found.file, &primary, dry_run), Some(tree)),
        Err(no_rewind) => (Report::not_rewound(no_rewind, dry_run), None),
    };
    if dry_run {
        return report;
    }
    report.warnings.append(&mut warnings);
    // mysqld starts now, with or without a rewind. Record that last, so that a delayed start is not recorded.
    let state_dir = config.state_dir.clone();
    if let Err(no_rewind) = on_blocking_thread(move || found.record_start(&state_dir)).await {
        report.warnings.push(no_rewind.why);
    }
    if let Some(tree) = tree
        && let Err(warning) = record_incident(config, &tree, &report).await
    {
        report.warnings.push(warning);
    }
    report
}

/// Returns how much longer to delay mysqld's start. Records when the delay began, unless a fence already has.
///
/// `scan_time` does not count against the limit: the roles were read before the scan and may have settled since.
async fn start_delay(
    config: &Config,
    no_rewind: &NoRewind,
    incarnation: FileId,
    scan_time: Duration,
    warnings: &mut Vec<Message>,
) -> Option<Duration> {
    let record = ExitRecord::new(config);
    let now = clock::now();
    let down = record
        .down(incarnation, now)
        .filter(|down| exit_time_applies(no_rewind, *down));
    let down = down.map(|down| Down {
        ago: down.ago.saturating_sub(scan_time),
        ..down
    });
    let recorded_cause = ExitCause::by(no_rewind);
    let timeouts = TakeoverTimeouts {
        catch_up: config.failover.catch_up_timeout,
        begin: config.zookeeper.session_timeout + ELECTION_START_TIMEOUT,
        cooldown: config.failover.cooldown,
    };
    let left = remaining_delay(
        no_rewind,
        down.unwrap_or(Down {
            ago: Duration::ZERO,
            recorded_cause,
        }),
        timeouts,
    )?;
    if down.is_none()
        && let Err(error) = on_blocking_thread(move || Ok(record.write(now, recorded_cause)))
            .await
            .ok()?
    {
        // Without the record, the delay would never expire.
        let why = error.message().context("cannot record the delay in run_dir");
        warnings.push(why.context("not delaying mysqld startup"));
        return None;
    }
    Some(left)
}

/// Checks the local conditions, waits for a new primary and rewinds.
async fn try_rewind(
    config: &Config,
    binlog: &Arc<StoppedBinlog>,
    dry_run: bool,
    start: Instant,
) -> Result<(Done, String, Tree), NoRewind> {
    let (shared, state_dir, cluster) = (binlog.clone(), config.state_dir.clone(), config.cluster.clone());
    let open: OpenBinlog = on_blocking_thread(move || shared.examine(&state_dir, &cluster)).await?;
    let (tree, successor) = await_successor(config, &binlog.seen, open.wrote, start + SETTLE_TIMEOUT).await?;
    let (binlog, state_dir, primary) = (binlog.clone(), config.state_dir.clone(), successor.name.clone());
    let at = clock::wall().0.replace(':', "");
    let done = while_progressing(STALL_TIMEOUT, move |checkpoint| {
        let options = SaveOptions {
            state_dir: &state_dir,
            at: &at,
            dry_run,
        };
        binlog.rewind(&open, &successor, options, checkpoint)
    })
    .await?;
    Ok((done, primary, tree))
}

/// Waits for a new primary and reads its executed set. Gives up at `end`, or if no promotion is expected.
async fn await_successor(
    config: &Config,
    seen: &LastSeen,
    wrote: WriteConditions,
    end: Instant,
) -> Result<(Tree, Successor), NoRewind> {
    let unreachable = |why: Message| NoRewind {
        rule: RewindRule::NoZookeeper,
        kind: NoRewindKind::ZooKeeper,
        why,
    };
    let opened = timeout_at(end, session::open(config)).await;
    let opened = opened.map_err(|_| unreachable("cannot determine the primary: ZooKeeper is not responding".into()))?;
    let mut tree = opened.map_err(|error| unreachable(error.message))?;
    let max_age = timing::observation_age(&tree.now());
    let now = clock::now();
    let down_for = ExitRecord::new(config)
        .down(seen.incarnation, now)
        .map_or(Duration::ZERO, |down| down.ago);
    let published_after = now + max_age.saturating_sub(down_for);
    let ours = DownServer {
        name: &config.name,
        seen,
        wrote,
        published_after,
    };
    let may_move = MayMove(config.failover.mode == Mode::Automatic && config.heartbeat.exit_grace.is_zero());
    loop {
        let expired = Instant::now() >= end;
        let snapshot = tree.now();
        let found = match snapshot.complete {
            true => takeover_progress(&snapshot, ours, may_move),
            false => TakeoverProgress::Unsettled(unreachable("the connection to ZooKeeper was lost".into())),
        };
        let known = match found {
            TakeoverProgress::Settled(primary) => Ok((primary, None)),
            TakeoverProgress::Doubtful(primary, doubt) if expired => Ok((primary, Some(doubt))),
            TakeoverProgress::Never(no_rewind) => return Err(no_rewind),
            TakeoverProgress::Doubtful(_, no_rewind) | TakeoverProgress::Unsettled(no_rewind) => Err(no_rewind),
        };
        let no_rewind = match known {
            // Retry on failure: all clients log in at once after a promotion.
            Ok((primary, doubt)) => match read_executed(config, &primary).await {
                Ok(executed) => {
                    return Ok((
                        tree,
                        Successor {
                            name: primary.name,
                            executed,
                            snapshot,
                            doubt,
                        },
                    ));
                }
                Err(no_rewind) => no_rewind,
            },
            Err(no_rewind) => no_rewind,
        };
        // Recheck the clock, because a query to an unresponsive server takes a second.
        if expired || Instant::now() >= end {
            return Err(check_expected_failover(config, &tree, no_rewind).await);
        }
        if timeout_at(end, tree.changed()).await.is_err() {
            // This process may have been paused, so the snapshot may be stale.
            let _ = timeout(FINAL_CHECK_TIME, tree.viewer.refresh_all()).await;
        }
    }
}

/// If there is no new primary yet, decides whether to wait for an imminent one (`successor::expect_failover`).
async fn check_expected_failover(config: &Config, tree: &Tree, no_rewind: NoRewind) -> NoRewind {
    let node = session::node_config(config, "prestart")
        .ok()
        .filter(|_| no_rewind.rule == RewindRule::NoSuccessor);
    let Some(node) = node else { return no_rewind };
    let view = session::view(&node, &tree.now());
    let ctx = Context {
        view: &view,
        now: clock::now(),
    };
    let newest = timeout(FINAL_CHECK_TIME, tree.writer.history(1))
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_default();
    successor::expect_failover(
        no_rewind,
        &readiness::forecast_after_crash(&ctx, &session::ages(config), newest.last()),
    )
}

/// Reads the new primary's executed set from its server.
async fn read_executed(config: &Config, primary: &NewPrimary) -> Result<GtidSet, NoRewind> {
    let unreachable = |why: Message| NoRewind {
        rule: RewindRule::SuccessorUnreachable,
        kind: NoRewindKind::Mysql,
        why: why.context(format!("{} at {}", primary.name, primary.address)),
    };
    let target = own_target(config)
        .at(&primary.address)
        .map_err(|error| unreachable(error.into()))?;
    let found = peer::gtids(&target, QUERY_TIMEOUT)
        .await
        .map_err(|error| unreachable(error.into()))?;
    if found.state.uuid != primary.server_uuid || found.state.fenced {
        return Err(unreachable(
            "the server is read-only or its server_uuid does not match the topology".into(),
        ));
    }
    Ok(found.executed)
}

/// Records the rewind as an incident, so that operators can trace the transactions.
async fn record_incident(config: &Config, tree: &Tree, report: &Report) -> Result<(), Message> {
    let incident = Incident {
        at: clock::wall(),
        kind: Reason::Rewound,
        subject: config.name.clone(),
        noticed_by: config.name.clone(),
        detail: report.text.clone(),
    };
    let write = tree.write(Op::Create(action::Path::NewIncident, Record::Incident(incident)));
    let why = match timeout(INCIDENT_TIMEOUT, write).await {
        Ok(Outcome::Done { .. }) => return Ok(()),
        Ok(Outcome::Rejected { why, .. }) => why.to_string().into(),
        Ok(Outcome::Unknown { why } | Outcome::NotDone { why }) => why,
        Err(_) => "timed out".into(),
    };
    Err(why.context("cannot record the rewind incident in ZooKeeper"))
}

/// A timeout cannot interrupt disk I/O. The worker keeps the lock until this process exits.
fn timed_out() -> NoRewind {
    let why = Message::new("disk I/O timed out: the binlog may or may not have been truncated");
    NoRewind {
        rule: RewindRule::TimedOut,
        kind: NoRewindKind::Unknown,
        why,
    }
}

/// Runs a short step on the disk, for at most [`DISK_TIMEOUT`].
async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NoRewind> + Send + 'static,
) -> Result<T, NoRewind> {
    while_progressing(DISK_TIMEOUT, |_| work()).await
}

/// Runs blocking `work` until it finishes, or until it does not call its checkpoint for a whole `interval`.
/// From then on the checkpoint returns true, which tells the work to stop.
async fn while_progressing<T: Send + 'static>(
    interval: Duration,
    work: impl FnOnce(&(dyn Fn() -> bool + Sync)) -> Result<T, NoRewind> + Send + 'static,
) -> Result<T, NoRewind> {
    let (progressed, cancelled) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let checkpoint = {
        let (progressed, cancelled) = (progressed.clone(), cancelled.clone());
        move || {
            progressed.store(true, Ordering::Relaxed);
            cancelled.load(Ordering::Relaxed)
        }
    };
    let mut task = spawn_blocking(move || work(&checkpoint));
    let finished = 'waiting: loop {
        // The second wait lets the worker run if this whole process was paused during the first.
        for wait in [interval, FINAL_CHECK_TIME] {
            if let Ok(finished) = timeout(wait, &mut task).await {
                break 'waiting finished;
            }
        }
        if !progressed.swap(false, Ordering::Relaxed) {
            cancelled.store(true, Ordering::Relaxed);
            return Err(timed_out());
        }
    };
    // The worker panics only on a broken invariant, before the truncation.
    finished.map_err(|error| NoRewind::refused(RewindRule::InternalError, format!("internal error: {error}")))?
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn work_continues_while_it_progresses_and_is_cancelled_when_it_stalls() {
        let (resume, stalled) = channel();
        let (report, cancelled) = channel();
        let result = while_progressing(Duration::from_secs(1), move |checkpoint| {
            let early = (0..30).any(|_| {
                std::thread::sleep(Duration::from_millis(100));
                checkpoint()
            });
            stalled.recv().unwrap();
            report.send((early, checkpoint())).unwrap();
            Ok(())
        });
        assert_eq!(result.await, Err(timed_out()));
        resume.send(()).unwrap();
        assert_eq!(cancelled.recv(), Ok((false, true)));
    }
}
