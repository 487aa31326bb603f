//! `prestop`: before mysqld is stopped on this host (`ExecStop=` of its unit, `packaging/mysql-ha-stop.conf`). No marker is set and nothing is
//! persisted: the next start of mysqld knows nothing of it.
//!
//! A primary gives its role away first, where another can take it at once: that costs writes some hundredths of a second, and the end of a
//! primary's mysqld some seconds. It is tried only: neither ZooKeeper nor a running agent is needed for what follows, which keeps the promise.
//!
//! Which life of mysqld is about to end is noted in `run_dir`, before it is closed. The agent then never starts its unit, also where a fence has
//! ended it meanwhile, and does not open it again before its end: it holds the lease still, and took `offline_mode` for what a fence had left
//! behind. Clients that were quick wrote again, and got from the orderly end an OK that no replica had earned (found by a live test).
//!
//! The process is found through the socket alone. A pid file may be stale while a unit stops, and this ends what it has found.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::exit::Exit;
use super::{promote, session};
use crate::agent::watcher;
use crate::config::Config;
use crate::config::sections::Endpoint;
use crate::core::records::DurabilityMode;
use crate::host::process::{FindError, Mysqld};
use crate::host::{clock, presence};
use crate::mysql::stop::Stop;

/// How long ZooKeeper may take to show the cluster: one of its members may be down.
const SHOWN: Duration = Duration::from_secs(2);
/// How long the planned switch may take once the target has been heard of.
const SWITCH: Duration = Duration::from_secs(1);
/// How long ZooKeeper may take to be told of the switch, and that it is withdrawn.
const TOLD: Duration = Duration::from_secs(1);
/// The ladder's time, all rungs together. A shutdown is held up no longer than by this and two looks.
const BUDGET: Duration = Duration::from_secs(5);

/// Makes this host's server ready to be told to end.
pub async fn prestop(config: &Config) -> (Exit, String) {
    // Noted before the switch, too: a fence that ends a server meanwhile ends one that is being stopped, and nobody is to start it again.
    if noted(config).is_err() {
        return (Exit::Done, "mysqld is not running\n".to_owned());
    }
    let handed = hand_over(config).await;
    let (exit, text) = close(config).await;
    (exit, handed + &text)
}

/// What has become of the role, in words; nothing where this host's server has none, or is expected back with it.
async fn hand_over(config: &Config) -> String {
    if !config.heartbeat.exit_grace.is_zero() || session::may_write_for(config).is_none() {
        return String::new();
    }
    match switch(config).await {
        Ok(to) => format!("{to} is the primary now\n"),
        Err(why) => format!("stopping without a switchover: {}\n", why.trim_end()),
    }
}

/// To whom, or why not.
async fn switch(config: &Config) -> Result<String, String> {
    let silent = |_| "timed out waiting for ZooKeeper".to_owned();
    let shown = timeout(SHOWN, session::open(config)).await.map_err(silent)?;
    let mut tree = shown.map_err(|(_, why)| why)?;
    // The primary's agent waits for what the target publishes a heartbeat after the request or later, and that comes once in a renewal's interval.
    let limit = config.heartbeat.interval + config.zookeeper.renew_interval + SWITCH;
    let switch = promote::hand_over(config, &mut tree, limit, promote::asked_by(config, Some("prestop")));
    // Longer than its own limit: cut off there, it would leave a request behind that is carried out while mysqld is closed.
    timeout(limit + TOLD, switch).await.map_err(silent)?
}

/// The process, noted as one that is being stopped; none where the socket does not tell.
///
/// # Errors
/// It does not run.
fn noted(config: &Config) -> Result<Option<Arc<Mysqld>>, FindError> {
    let Endpoint::Socket(socket) = &config.mysql.endpoint else { return Ok(None) };
    match Mysqld::find(Some(socket), None) {
        Some(Ok(mysqld)) => {
            note(config, &mysqld);
            Ok(Some(Arc::new(mysqld)))
        }
        Some(Err(gone @ FindError::NobodyListens { .. })) => Err(gone),
        _ => Ok(None),
    }
}

async fn close(config: &Config) -> (Exit, String) {
    let Ok(mysqld) = noted(config) else { return (Exit::Done, "mysqld is no longer running\n".to_owned()) };
    let (_found, watched) = watch::channel(mysqld);
    let may_wait = config.failover.durability == DurabilityMode::Lossless;
    let (stop, report) = watcher::fence(config, watched).before_stop(BUDGET, may_wait).await;
    let trouble =
        if report.trouble.is_empty() { String::new() } else { format!(" (delayed by: {})", report.trouble.join("; ")) };
    match stop {
        Stop::Ready => (
            Exit::Done,
            format!("mysqld can be stopped: no commits are waiting for a semi-sync acknowledgement{trouble}\n"),
        ),
        Stop::Gone => (Exit::Done, "mysqld is no longer running\n".to_owned()),
        Stop::Killed(why) => {
            let text = format!(
                "mysqld was killed because a clean shutdown would report unacknowledged commits as successful: \
                 {why}{trouble}\n"
            );
            (Exit::Done, text)
        }
        Stop::NotSafe(why) => {
            let text = format!(
                "mysqld was left running; a clean shutdown may report unacknowledged commits as successful: \
                 {why}{trouble}\n"
            );
            (Exit::MysqlUnreachable, text)
        }
    }
}

/// By whose hand this life ends. A note that cannot be written stops nobody. Without `run_dir` no agent has run in this boot, and
/// nobody is there to read it.
fn note(config: &Config, mysqld: &Mysqld) {
    let path = presence::stop_path(&config.run_dir, &config.cluster, &config.name);
    let noted =
        clock::boot_id().and_then(|boot_id| presence::note_stop(&path, &mysqld.incarnation(&boot_id), clock::now()));
    if let Err(error) = noted
        && error.kind() != std::io::ErrorKind::NotFound
    {
        eprintln!("warning: cannot record the mysqld shutdown in {}, continuing: {error}", path.display());
    }
}
