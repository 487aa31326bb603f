//! Finds out which servers answer at the members' addresses, for [`replaced`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::warn;

use crate::agent::context::TaskContext;
use crate::agent::shared::now;
use crate::mysql::actions::control::ControlError;
use crate::mysql::connection::{LazyConnection, Target};
use crate::mysql::peer;
use mysql_ha_core::context::Context;
use mysql_ha_core::fencing::replaced;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Mode;
use mysql_ha_core::report::health_checks::LoopSnapshot;

const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a refusal. A server may count failed logins against the account or this host.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Addresses {
    pub ctx: TaskContext,
    pub last_cycle: watch::Receiver<Option<Arc<LoopSnapshot>>>,
}

impl Addresses {
    /// Starts the checks that each step of the control loop calls for, until the program ends. Each address has its own
    /// task, so that a dead host delays no other.
    pub(crate) async fn run(mut self) {
        // The running checks, by the UUID or the address that they are about.
        let mut tasks: BTreeMap<String, JoinHandle<()>> = BTreeMap::new();
        let mut reported_addresses = BTreeSet::new();

        while self.last_cycle.changed().await.is_ok() {
            tasks.retain(|_, task| !task.is_finished());
            let Some(cycle) = self.last_cycle.borrow().clone() else {
                continue;
            };
            let ctx = Context {
                view: &cycle.view,
                now: now(),
            };

            if let Some(uuid) = ctx.unexpected_uuid()
                && replaced::is_advertised(&ctx) != Some(true)
                && !tasks.contains_key(uuid)
            {
                let task = tokio::spawn(self.clone().identify(uuid.clone()));
                tasks.insert(uuid.clone(), task);
            }

            reported_addresses.extend(ctx.others().map(|agent| agent.address.clone()));
            if ctx.view.config.mode == Mode::Observe {
                continue;
            }

            for address in replaced::unattended(&ctx) {
                // An entry in `topology` alone must not make us query a server
                // (`docs/reference/security.md#untrusted-input`).
                let is_trusted = reported_addresses.contains(address) || self.ctx.target.tls().is_some();
                if is_trusted && !tasks.contains_key(address) {
                    let task = tokio::spawn(self.clone().watch(address.to_owned()));
                    tasks.insert(address.to_owned(), task);
                }
            }
        }
    }

    /// Returns whether `condition` holds in the control loop's last view. It does not before the first step.
    fn holds(&self, condition: impl FnOnce(&Context<'_>) -> bool) -> bool {
        let Some(cycle) = self.last_cycle.borrow().clone() else {
            return false;
        };
        condition(&Context {
            view: &cycle.view,
            now: now(),
        })
    }

    /// Records whether the local server, which has this UUID, answers at `mysql.advertise`.
    async fn identify(self, uuid: String) {
        let address = self.ctx.config.mysql.advertise.to_string();
        let Ok(target) = self.ctx.target.at(&address) else {
            return;
        };

        let answers = match peer::connect(&target, &uuid, TIMEOUT).await {
            Ok(_) => Some(true),
            Err(ControlError::WrongServer { .. }) => Some(false),
            // A new data directory has neither our certificate nor, perhaps, an account for the network.
            Err(ControlError::Mysql { error, .. }) if error.is_login_refused() => {
                peer::greets_at(&self.ctx.target, &uuid, &address, TIMEOUT).await
            }
            // The name may not resolve yet.
            Err(_) => None,
        };
        let Some(answers) = answers else {
            sleep(INTERVAL).await;
            return;
        };

        self.ctx
            .shared
            .server
            .update(|server| server.advertised = Some((uuid, answers)));
        sleep(RETRY_DELAY).await;
    }

    /// Fences any server that takes the place of the member at `address`, until an agent reports that member again.
    async fn watch(self, address: String) {
        let Ok(mut conn) = self.ctx.target.at(&address).map(LazyConnection::new) else {
            return;
        };
        let mut was_denied = false;

        // A restarted agent is usually back by then.
        sleep(INTERVAL).await;
        while self.holds(|ctx| replaced::unattended(ctx).contains(address.as_str())) {
            match peer::unmanaged_writer(&mut conn, &self.ctx.config.heartbeat.schema, TIMEOUT).await {
                Ok(Some(uuid)) if self.holds(|ctx| replaced::must_fence(ctx, &address, &uuid)) => {
                    fence_replacement(conn.target(), &address, &uuid).await;
                }
                Err(error) if error.is_login_refused() => {
                    if !was_denied {
                        was_denied = true;
                        warn!(event = "replaced", %error, "cannot check that the server at {address} is read-only");
                    }
                    sleep(RETRY_DELAY).await;
                }
                Ok(_) | Err(_) => {}
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Fences the writable server `uuid`, which has taken a member's `address`, and warns about it. Pauses after a failure.
async fn fence_replacement(target: &Target, address: &str, uuid: &str) {
    let found = Message::new(format!(
        "the server at {address} is not the recorded member, and was writable"
    ));

    let acknowledged = false;
    match peer::fence(target, uuid, TIMEOUT, acknowledged).await {
        Ok(()) => {
            let warning = found.and("fenced it").with_hint("start its agent");
            warn!(event = "replaced", uuid, "{warning}");
        }
        Err(error) => {
            let warning = found.with_hint("SET PERSIST super_read_only=ON");
            warn!(event = "replaced", uuid, %error, "{warning}");
            sleep(TIMEOUT).await;
        }
    }
}
