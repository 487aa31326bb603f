//! Keeps an agent from starting beside agents that are too old for it (`docs/internals/upgrades.md`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::agent::shared::{Shared, now};
use mysql_ha_core::admission::{Admission, Verdict};
use mysql_ha_core::model::format;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a reading of the linked cluster may take.
const OTHER_SITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The check before an agent's first registration. An unregistered agent makes no decisions.
#[derive(Debug)]
pub(super) struct AdmissionCheck {
    pub shared: Shared,
    pub snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
    pub has_inherited_lease: bool,
}

impl AdmissionCheck {
    /// Returns once no agent that is too old is in sight.
    ///
    /// # Errors
    /// Such an agent keeps writing its node.
    pub(super) async fn run(mut self) -> Result<(), Message> {
        let config = self.shared.config.borrow().clone();

        // Only a fact may refuse, so the agent starts if a site cannot be read in time.
        let _ = timeout(config.op_timeout, self.snapshot.wait_for(|snapshot| snapshot.complete)).await;
        let own = self.snapshot.borrow().clone();

        // Any wait would cost a healthy primary its lease. A predecessor that is too old has no readable record.
        let succeeds_supported_primary = self.has_inherited_lease && own.agents.contains_key(&config.name);
        if succeeds_supported_primary || format::has_admitted(&own, &config.name) {
            return Ok(());
        }
        let _ = timeout(OTHER_SITE_TIMEOUT, self.other_site_is_read()).await;

        let mut admission = Admission::default();
        let mut has_warned = false;
        loop {
            let own = self.snapshot.borrow().clone();
            match admission.observe(&own, self.other_site().as_deref()) {
                Verdict::Admit => return Ok(()),
                Verdict::Refuse(why) => return Err(why),
                Verdict::Wait(why) if !has_warned => {
                    warn!(event = "too_old", "not starting yet: {why}");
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

        while self.other_site().is_none() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the linked cluster, if it has just been read.
    fn other_site(&self) -> Option<Box<ClusterSnapshot>> {
        let remote = self.shared.server.inspect(|server| server.remote.clone());
        let age = now().since(remote.read_at?);
        (age < OTHER_SITE_TIMEOUT).then_some(remote.cluster)
    }
}
