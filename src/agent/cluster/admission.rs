//! Keeps an agent from starting beside agents that are too old for it (`docs/internals/upgrades.md`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::agent::shared::{Shared, now};
use crate::zookeeper::registration::session_expiry_wait;
use mysql_ha_core::admission::{Admission, Verdict};
use mysql_ha_core::model::format;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the first reading of the linked cluster may take.
const OTHER_SITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The check before an agent's first registration. An unregistered agent makes no decisions.
#[derive(Debug)]
pub(super) struct AdmissionCheck {
    pub shared: Shared,
    pub snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    /// The agent must take over its predecessor's lease, and has no time to wait for another site.
    pub has_inherited_lease: bool,
}

impl AdmissionCheck {
    /// Returns once no agent that is too old is in sight. `session_timeout` is the granted one.
    ///
    /// # Errors
    /// Such an agent is alive: it keeps writing its node, or the node has outlasted a dead agent's session.
    pub(super) async fn run(mut self, session_timeout: Duration) -> Result<(), Message> {
        let config = self.shared.config.borrow().clone();

        // Only a fact may refuse, so the agent starts if a site cannot be read in time.
        let _ = timeout(config.op_timeout, self.snapshot.wait_for(|snapshot| snapshot.complete)).await;
        if format::has_admitted(&self.snapshot.borrow(), &config.name) {
            return Ok(());
        }
        if !self.has_inherited_lease {
            let _ = timeout(OTHER_SITE_TIMEOUT, self.other_site_is_read()).await;
        }

        let mut admission = Admission::new(session_expiry_wait(session_timeout));
        let mut has_warned = false;
        loop {
            let own = self.snapshot.borrow().clone();
            let other = self.shared.server.inspect(|server| server.remote.cluster.clone());
            match admission.observe([&own, &other], now()) {
                Verdict::Admit => return Ok(()),
                Verdict::Refuse(why) => return Err(why),
                Verdict::Wait(why) if !has_warned => {
                    warn!(event = "too_old", "waiting to see whether it still runs: {why}");
                    has_warned = true;
                }
                Verdict::Wait(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns once the linked cluster has been read, or at once if there is none.
    async fn other_site_is_read(&self) {
        let snapshot = self.snapshot.borrow().clone();
        let link = snapshot.topology.record().and_then(|topology| topology.link.as_ref());
        if !link.is_some_and(|link| link.remote.is_cluster()) {
            return;
        }

        while self.shared.server.inspect(|server| server.remote.read_at.is_none()) {
            sleep(POLL_INTERVAL).await;
        }
    }
}
