//! `prestart`: runs before each start of mysqld (`ExecStartPre=` in `packaging/mysql-ha-start.conf`). It rewinds the
//! commits that were in flight at a crash, if they provably were never acknowledged. Otherwise it changes nothing and
//! says why. It needs no running local agent.
//!
//! mysqld waits for this command, so every step has a time limit. The exception is work that grows with the binlog,
//! which continues as long as it makes progress. If roles are unsettled, ZooKeeper is unreachable or the disk stalls,
//! exit code 7 makes the drop-in try again instead of starting mysqld (`successor::remaining_delay`).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};

use super::blocking::{DISK_TIMEOUT, on_blocking_thread, while_progressing};
use super::new_primary::{await_successor, open_session};
use super::report::Report;
use super::stopped_binlog::{Done, SaveOptions, StoppedBinlog, find};
use crate::config::Config;
use crate::operations::session::Tree;
use crate::os::clock;
use crate::store::ExitRecord;
use crate::zookeeper::writer::Outcome;
use mysql_ha_core::model::action::{self, Op, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::records::{Incident, Mode};
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::recovery::rewind::{FileId, NoRewind};
use mysql_ha_core::recovery::successor::{Down, ExitCause, TakeoverTimeouts, exit_time_applies, remaining_delay};

/// How long one run waits for the roles to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(3500);
/// The scan, copy and truncation are abandoned after an interval of this length without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the others may take to start an election after a lost agent's session expires.
const ELECTION_START_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for recording the incident.
const INCIDENT_TIMEOUT: Duration = Duration::from_millis(300);

/// A successful rewind or dry run.
struct Rewound {
    done: Done,
    /// The new primary's name.
    primary: String,
    /// The ZooKeeper session in which the new primary was found.
    tree: Tree,
}

/// Rewinds the binlog if that is safe, and reports whether mysqld may start.
pub(crate) async fn prestart(config: &Config, dry_run: bool) -> Report {
    let start = Instant::now();
    let binlog = match find_binlog(config).await {
        Ok(binlog) => Arc::new(binlog),
        Err(no_rewind) => return Report::not_rewound(no_rewind, dry_run),
    };

    let result = try_rewind(config, &binlog, dry_run, start).await;
    let scan_time = start.elapsed().saturating_sub(DISK_TIMEOUT);

    let mut report = match &result {
        Ok(rewound) => Report::done(rewound.done.clone(), &binlog.file, &rewound.primary, dry_run),
        Err(no_rewind) => Report::not_rewound(no_rewind.clone(), dry_run),
    };
    if dry_run {
        return report;
    }

    if let Err(no_rewind) = &result {
        match start_delay(config, no_rewind, binlog.seen.incarnation, scan_time).await {
            Ok(Some(left)) => {
                // Take as long as a wait for the roles. A service manager gives up after several rapid restarts.
                sleep_until(start + SETTLE_TIMEOUT).await;
                return Report::delayed(no_rewind.clone(), left);
            }
            Ok(None) => {}
            Err(why) => report.warnings.push(why.context("not delaying mysqld startup")),
        }
    }

    // mysqld starts now and may commit the transactions in this binlog, so no later run may rewind it. Record the start
    // last, so that a delayed start is not recorded.
    let state_dir = config.state_dir.clone();
    if let Err(no_rewind) = on_blocking_thread(move || binlog.record_start(&state_dir)).await {
        report.warnings.push(no_rewind.why);
    }

    if let Ok(rewound) = result
        && let Err(warning) = record_incident(config, &rewound.tree, &report).await
    {
        report.warnings.push(warning);
    }
    report
}

/// Locates the stopped server's newest binlog. Also fails if the configuration disables rewinds.
async fn find_binlog(config: &Config) -> Result<StoppedBinlog, NoRewind> {
    if config.failover.mode == Mode::Observe {
        return Err(NoRewind::nothing(RewindRule::Disabled, "failover.mode is observe"));
    }
    if !config.rejoin.rewind {
        return Err(NoRewind::nothing(RewindRule::Disabled, "rejoin.rewind is false"));
    }

    let state_dir = config.state_dir.clone();
    on_blocking_thread(move || find(&state_dir)).await
}

/// Returns how much longer to delay mysqld's start, or `None` if it may start. Records when the delay began, unless a
/// fence or an earlier run already has.
///
/// `scan_time` does not count against the limit: the roles were read before the scan and may have settled since.
///
/// # Errors
/// The record cannot be written. mysqld must then start, because the delay would never expire.
async fn start_delay(
    config: &Config,
    no_rewind: &NoRewind,
    incarnation: FileId,
    scan_time: Duration,
) -> Result<Option<Duration>, Message> {
    let record = ExitRecord::new(config);
    let now = clock::now();
    let timeouts = TakeoverTimeouts {
        catch_up: config.failover.catch_up_timeout,
        begin: config.zookeeper.session_timeout + ELECTION_START_TIMEOUT,
        cooldown: config.failover.cooldown,
    };

    if let Some(mut down) = record.down(incarnation, now)
        && exit_time_applies(no_rewind, down)
    {
        down.ago = down.ago.saturating_sub(scan_time);
        return Ok(remaining_delay(no_rewind, down, timeouts));
    }

    // No recorded exit time applies, so a delay would begin now.
    let recorded_cause = ExitCause::by(no_rewind);
    let down = Down {
        ago: Duration::ZERO,
        recorded_cause,
    };
    let Some(left) = remaining_delay(no_rewind, down, timeouts) else {
        return Ok(None);
    };

    let Ok(written) = on_blocking_thread(move || Ok(record.write(now, recorded_cause))).await else {
        // The write has not finished, so the delay might never expire.
        return Ok(None);
    };
    written.map_err(|error| error.message().context("cannot record the delay in run_dir"))?;
    Ok(Some(left))
}

/// Checks the local conditions, waits for a new primary and rewinds.
async fn try_rewind(
    config: &Config,
    binlog: &Arc<StoppedBinlog>,
    dry_run: bool,
    start: Instant,
) -> Result<Rewound, NoRewind> {
    let examine = {
        let binlog = binlog.clone();
        let state_dir = config.state_dir.clone();
        let cluster = config.cluster.clone();
        move || binlog.examine(&state_dir, &cluster)
    };
    let open = on_blocking_thread(examine).await?;

    let deadline = start + SETTLE_TIMEOUT;
    let mut tree = open_session(config, deadline).await?;
    let successor = await_successor(config, &mut tree, &binlog.seen, open.wrote, deadline).await?;
    let primary = successor.name.clone();

    let binlog = binlog.clone();
    let state_dir = config.state_dir.clone();
    let timestamp = clock::wall().0.replace(':', "");
    let done = while_progressing(STALL_TIMEOUT, move |checkpoint| {
        let options = SaveOptions {
            state_dir: &state_dir,
            at: &timestamp,
            dry_run,
        };
        binlog.rewind(&open, &successor, options, checkpoint)
    })
    .await?;

    Ok(Rewound { done, primary, tree })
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
