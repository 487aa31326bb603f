//! The ways to shut mysqld down.

use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use support::{Cluster, Host, Kind};

/// systemd's default `TimeoutStopSec`. An applier may wait 60 s for the rest of a transaction.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How mysqld is told to exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shutdown {
    /// SIGTERM.
    Signal,
    /// `SHUTDOWN`, which `mysqladmin shutdown` sends.
    Statement,
    /// `prestop` and then SIGTERM, as with the systemd drop-in.
    Prestop,
    /// SIGTERM, and SIGKILL after this time.
    Interrupted(Duration),
}

impl Shutdown {
    /// Returns the name used in the report.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Signal => "SIGTERM",
            Self::Statement => "SHUTDOWN",
            Self::Prestop => "prestop",
            Self::Interrupted(_) => "SIGTERM and SIGKILL",
        }
    }

    /// Shuts mysqld down and waits for its exit. The caller must keep the supervisor from restarting it.
    pub(crate) async fn run(self, cluster: &Cluster, host: &Host) {
        if !host.is_running(Kind::Mysqld) {
            return;
        }

        match self {
            Self::Signal => host.signal_if_running(Kind::Mysqld, Signal::TERM),
            Self::Statement => {
                // Another fault can keep the server from answering.
                if let Err(error) = send_shutdown(host).await {
                    println!("SHUTDOWN failed on {}, sending SIGTERM: {error}", host.name);
                    host.signal_if_running(Kind::Mysqld, Signal::TERM);
                }
            }
            Self::Prestop => {
                let output = cluster.subcommand(&host.name, &["prestop"]).await;
                assert_ne!(output.code, 2, "prestop: {output:?}");
                host.signal_if_running(Kind::Mysqld, Signal::TERM);
            }
            Self::Interrupted(delay) => {
                host.signal_if_running(Kind::Mysqld, Signal::TERM);
                tokio::time::sleep(delay).await;
                host.kill(Kind::Mysqld);
            }
        }

        wait_for_exit(host).await;
    }
}

async fn send_shutdown(host: &Host) -> Result<(), String> {
    let mut conn = host.connect(false).await?;
    match tokio::time::timeout(STATEMENT_TIMEOUT, conn.query_drop("SHUTDOWN")).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no answer within {STATEMENT_TIMEOUT:?}")),
    }
}

/// Kills a mysqld whose shutdown hangs, as systemd would.
async fn wait_for_exit(host: &Host) {
    let since = Instant::now();
    while host.is_running(Kind::Mysqld) {
        if since.elapsed() > STOP_TIMEOUT {
            println!(
                "mysqld on {} did not exit within {STOP_TIMEOUT:?}, sending SIGKILL",
                host.name
            );
            host.kill(Kind::Mysqld);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
