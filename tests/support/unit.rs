//! mysqld's own unit, with the drop-ins that the package ships.

use std::time::Duration;

use super::checks::wait_for;
use super::cluster::Cluster;
use super::host::Kind;
use super::verbs::VerbOutput;

/// Longer than `prestart` keeps a server down while another takes over (`failover.catch_up_timeout`).
const HELD: Duration = Duration::from_secs(90);

impl Cluster {
    /// Runs `prestart` again and again while it says not yet, as the drop-in does.
    pub async fn may_start(&self, host: &str) -> VerbOutput {
        wait_for(&format!("mysqld of {host} may start"), HELD, async || {
            match self.verb(host, &["--json", "prestart"]).await {
                again if again.code == 7 => Err(again.stdout),
                done => Ok(done),
            }
        })
        .await
    }

    /// Starts a mysqld that has ended, whatever comes of `prestart`.
    pub async fn restart_mysqld(&self, host: &str) {
        let said = self.may_start(host).await;
        // Where the server does not come back by itself, this is the reason.
        eprintln!("prestart on {host}: {}", said.stdout.trim_end());
        self.start_mysqld(host).await;
    }

    /// Waits until the server of `old` follows `primary`, as far as its agent says. It is back by itself: a mysqld that has ended is started
    /// again by its unit, and nobody decides anything.
    pub async fn comes_back(&self, old: &str, primary: &str, limit: Duration) {
        if !self.host(old).is_running(Kind::Mysqld) {
            self.restart_mysqld(old).await;
        }
        wait_for(&format!("{old} follows {primary} by itself"), limit, async || {
            // A fence may have to end it yet.
            if !self.host(old).is_running(Kind::Mysqld) {
                self.restart_mysqld(old).await;
            }
            let topology = self.tree.get("topology").await?.ok_or("there is no topology")?;
            if topology["primary"] == primary && topology["members"][old]["state"] == "READ" {
                return Ok(());
            }
            let agent = self.tree.get(&format!("agents/{old}")).await?.ok_or("its agent is missing")?;
            Err(format!("{topology}; {agent}"))
        })
        .await;
    }
}
