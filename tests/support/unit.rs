//! Emulates mysqld's systemd unit with the packaged drop-ins.

use std::time::Duration;

use super::checks::wait_until_settled;
use super::cluster::Cluster;
use super::host::Kind;
use super::subcommands::CommandOutput;

/// Longer than `prestart` keeps a server down while another takes over (`failover.catch_up_timeout`).
const PRESTART_TIMEOUT: Duration = Duration::from_secs(90);

/// The exit code with which `prestart` asks to be run again.
const EXIT_RETRY: i32 = 7;

impl Cluster {
    /// Repeats `prestart` while it asks for a retry, as the drop-in does. Returns its last output.
    pub async fn may_start(&self, host: &str) -> CommandOutput {
        let what = format!("mysqld of {host} may start");
        wait_until_settled(&what, PRESTART_TIMEOUT, async || {
            let output = self.subcommand(host, &["--json", "prestart"]).await;
            if output.code == EXIT_RETRY {
                return Err(output.stdout);
            }
            Ok(output)
        })
        .await
    }

    /// Runs `prestart`, then starts mysqld regardless of the result.
    pub async fn restart_mysqld(&self, host: &str) {
        let output = self.may_start(host).await;
        // This output explains a later failure to rejoin.
        eprintln!("prestart on {host}: {}", output.stdout.trim_end());
        self.start_mysqld(host).await;
    }

    /// Waits until `old` is a replica of `primary`, without operator help. Restarts mysqld if it exits, as its unit
    /// would.
    pub async fn comes_back(&self, old: &str, primary: &str, limit: Duration) {
        if !self.host(old).is_running(Kind::Mysqld) {
            self.restart_mysqld(old).await;
        }
        wait_until_settled(
            &format!("{old} replicates from {primary} automatically"),
            limit,
            async || {
                // A fence may still kill mysqld.
                if !self.host(old).is_running(Kind::Mysqld) {
                    self.restart_mysqld(old).await;
                }

                let topology = self.tree.get("topology").await?.ok_or("there is no topology")?;
                if topology["primary"] == primary && topology["members"][old]["state"] == "READ" {
                    return Ok(());
                }

                let agent = self
                    .tree
                    .get(&format!("agents/{old}"))
                    .await?
                    .ok_or("the agent is not registered")?;
                Err(format!("{topology}; {agent}"))
            },
        )
        .await;
    }
}
