//! `prestop`: runs before mysqld stops (`ExecStop=` in `packaging/mysql-ha-stop.conf`). It persists nothing that
//! affects mysqld's next start.
//!
//! A primary first attempts a switchover, which interrupts writes for tens of milliseconds instead of seconds. This is
//! best effort. The fence that follows provides the guarantee, and needs neither ZooKeeper nor an agent.
//!
//! A replica, including the one that a switchover has just demoted, then leaves the sync set. That is best effort too.
//!
//! Before fencing, `prestop` records the stopping incarnation in `run_dir`. The agent then does not start the unit,
//! even if a fence kills mysqld, and does not enable writes again. Without the record, an agent that still holds the
//! lease would clear `offline_mode` as the leftover of a fence. Clients could write again, and the clean shutdown would
//! confirm commits that no replica has (observed in a live test).
//!
//! A second record, written last, keeps the agent from starting replication.
//!
//! The process is found only through the socket. `prestop` may kill it, and a pid file can be stale during a stop.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Reporter, fence, maintenance, promote};
use crate::config::Config;
use crate::local_server::mysqld;
use crate::mysql::fencing::stop::Stop;
use crate::operations::local_lease;
use crate::operations::session;
use crate::os::clock;
use crate::os::files::presence;
use crate::os::mysqld::process::{FindError, Mysqld};
use crate::os::runtime::exit::{Exit, SubcommandError};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{DurabilityMode, Mode};
use mysql_ha_core::model::server::Lingering;
use mysql_ha_core::model::timing;

/// Time allowed for the switchover after the target has published a fresh observation.
const SWITCHOVER_TIME: Duration = Duration::from_secs(1);
/// Extra time for submitting and withdrawing the request.
const REQUEST_TIME: Duration = Duration::from_secs(1);
/// Budget for all fencing steps. Fencing delays a shutdown by at most this plus two checks.
const BUDGET: Duration = Duration::from_secs(5);
/// How often to check whether the agent has finished starting replication.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Prepares the local server for a shutdown.
pub(crate) async fn prestop(config: &Config, reporter: &dyn Reporter) -> Result<String, SubcommandError> {
    // An agent that holds a lease was started in another mode, and its commits still need the fence.
    if config.failover.mode == Mode::Observe && local_lease::may_write_for(config).is_none() {
        return Ok("nothing was changed: failover.mode is observe\n".to_owned());
    }
    mysqld::check_process(config)?;

    // Record the stop before the switchover too. If a fence kills mysqld meanwhile, it must not be restarted.
    let Ok(mysqld) = find_and_record_stop(config, reporter) else {
        return Ok("mysqld is not running\n".to_owned());
    };
    if mysqld.as_deref().is_some_and(Mysqld::is_dumping_core) {
        return Ok(format!("{}\n", Lingering::DumpingCore.message()));
    }

    let handover_text = leave_service(config).await;
    let fenced = fence_for_stop(config, reporter).await;
    if let Some(mysqld) = &mysqld {
        end_replication_changes(config, mysqld, reporter).await;
    }

    match fenced {
        Ok(text) => Ok(handover_text + &text),
        Err(why) => Err(SubcommandError::new(
            Exit::MysqlUnreachable,
            why.map_text(|why| handover_text + why),
        )),
    }
}

/// Keeps the agent from starting replication, and waits for a start that is under way. A shutdown that meets one can
/// deadlock (`docs/internals/hazards.md#8-clean-shutdown`).
async fn end_replication_changes(config: &Config, mysqld: &Mysqld, reporter: &dyn Reporter) {
    let path = presence::stopped_path(&config.run_dir, &config.cluster, &config.name);
    record_stop(&path, mysqld, reporter);

    // The agent holds a lock on that file while it starts replication.
    let finished = async {
        while matches!(presence::lock_stopped(&path), Ok(None)) {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(BUDGET, finished).await.is_err() {
        reporter.note("warning: the agent is still starting replication, continuing");
    }
}

/// Gives up the primary role, then the place in the sync set, and describes the result. A primary keeps its role if
/// `exit_grace` allows a restart.
async fn leave_service(config: &Config) -> String {
    let holds_lease = || local_lease::may_write_for(config).is_some();
    if !holds_lease() {
        return maintenance::before_shutdown(config).await;
    }
    if !config.heartbeat.exit_grace.is_zero() {
        return String::new();
    }

    let role = match switch_over(config).await {
        Ok(to) => format!("{to} is the primary now"),
        Err(why) if holds_lease() => return format!("stopping without a switchover: {}\n", why.to_string().trim_end()),
        // Another switchover has moved the role, or ours is still completing.
        Err(why) => why.to_string().trim_end().to_owned(),
    };

    let sync_set = maintenance::before_shutdown(config).await;
    format!("{role}\n{sync_set}")
}

/// Switches over and returns the new primary's name.
async fn switch_over(config: &Config) -> Result<String, Message> {
    let mut tree = session::open_briefly(config).await?;

    // The primary needs an observation that the target made after the request.
    let observation_time = timing::observation_age(&tree.now());
    let hook_time = if config.hooks.pre_demote.is_some() {
        config.hooks.timeout
    } else {
        Duration::ZERO
    };
    let limit = observation_time + hook_time + config.switchover.drain_timeout + SWITCHOVER_TIME;

    // Leave time to withdraw the request. Otherwise it could be executed while mysqld is being fenced.
    let switchover = promote::before_stop(config, &mut tree, limit);
    timeout(limit + REQUEST_TIME, switchover)
        .await
        .map_err(|_| "timed out waiting for ZooKeeper")?
}

/// Finds mysqld and records that it is stopping. Returns `None` if the socket does not identify it.
///
/// # Errors
/// mysqld is not running.
fn find_and_record_stop(config: &Config, reporter: &dyn Reporter) -> Result<Option<Arc<Mysqld>>, FindError> {
    let Some(socket) = &config.mysql.socket else {
        return Ok(None);
    };

    match Mysqld::find(Some(socket), None) {
        Some(Ok(mysqld)) => {
            let path = presence::stop_path(&config.run_dir, &config.cluster, &config.name);
            record_stop(&path, &mysqld, reporter);
            Ok(Some(Arc::new(mysqld)))
        }
        Some(Err(error @ FindError::NoListener { .. })) => Err(error),
        _ => Ok(None),
    }
}

/// Fences mysqld, and describes the result. An error means that it is not safe to stop.
async fn fence_for_stop(config: &Config, reporter: &dyn Reporter) -> Result<String, Message> {
    let Ok(mysqld) = find_and_record_stop(config, reporter) else {
        return Ok("mysqld is no longer running\n".to_owned());
    };

    let (_sender, process) = watch::channel(mysqld);
    let commits_may_wait = config.failover.durability == DurabilityMode::Lossless;
    let (stop, report) = mysqld::fence(config, process)
        .before_stop(BUDGET, commits_may_wait)
        .await;

    let hazard = "a clean shutdown may report unacknowledged commits as successful";
    let delays = Message::merge(report.problems).map(|problems| problems.context("delayed by"));
    let with_delays = |result| fence::with_problems(result, delays);

    match stop {
        Stop::Gone => Ok("mysqld is no longer running\n".to_owned()),
        Stop::Ready => {
            let ready = Message::new("mysqld can be stopped: no client is waiting for a semi-sync acknowledgement");
            Ok(format!("{}\n", with_delays(ready)))
        }
        Stop::Killed(why) => {
            let killed = Message::new(format!("mysqld was killed because {hazard}: {why}"));
            Ok(format!("{}\n", with_delays(killed)))
        }
        Stop::NotSafe(why) => Err(with_delays(why).context(format!("mysqld was left running; {hazard}"))),
    }
}

/// Records that this incarnation is being stopped. A failure does not block the stop. If `run_dir` is missing, no agent
/// has run since boot, so the record has no reader.
fn record_stop(path: &Path, mysqld: &Mysqld, reporter: &dyn Reporter) {
    let result = clock::boot_id()
        .and_then(|boot_id| presence::write_stop_record(path, &mysqld.incarnation(&boot_id), clock::now()));

    if let Err(error) = result
        && error.kind() != std::io::ErrorKind::NotFound
    {
        reporter.note(&format!(
            "warning: cannot record the mysqld shutdown in {}, continuing: {error}",
            path.display()
        ));
    }
}
