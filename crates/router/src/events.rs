//! The state that `/events` streams: where each port sends new connections (`docs/reference/http.md#events`).

use std::collections::BTreeMap;
use std::time::Duration;

use mysql_ha_client::{NamedDataSource, StateDataSource};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::timeout;

use super::router::Router;

/// Replica lag and connection failures change the destinations without a new `topology`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Event {
    epoch: u64,
    /// The primary, while it drains for a switchover.
    draining: Option<String>,
    /// The servers that may get new connections, by port.
    #[serde(flatten)]
    ports: BTreeMap<&'static str, Vec<String>>,
}

impl Router {
    /// Sends the ports' destinations as JSON whenever they change. Never returns. The ports route by the same
    /// `topology`, so the router already does what an event says.
    pub async fn publish_events(&self, events: &watch::Sender<String>) {
        loop {
            let (event, changed) = self.watcher.observe(|| self.current_event());
            let json = serde_json::to_string(&event).expect("an event has only string keys");
            events.send_if_modified(|published| {
                let is_modified = *published != json;
                *published = json;
                is_modified
            });

            let _ = timeout(POLL_INTERVAL, changed).await;
        }
    }

    fn current_event(&self) -> Event {
        let epoch = self.watcher.epoch();
        let draining = self
            .ports
            .iter()
            .flat_map(|port| port.group.servers())
            .find(StateDataSource::is_draining)
            .map(|server| server.name().to_owned());
        let ports = self
            .ports
            .iter()
            .map(|port| (port.kind.name(), port.destinations()))
            .collect();

        Event { epoch, draining, ports }
    }
}
