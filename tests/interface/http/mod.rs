//! Tests the HTTP API (`docs/reference/http.md`): every path in every role, malformed requests, the metrics, and the
//! packaged files that use them.

mod answers;
mod dashboard;
mod hosts;
mod metrics;
mod packaging;
mod schema;
mod sockets;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use fixtures::world;
use mysql_ha_agent::http::metrics::Metrics;
use mysql_ha_agent::http::response::Response;
use mysql_ha_agent::http::routes::{AgentState, route};
use mysql_ha_core::model::records::HistoryRecord;
use mysql_ha_core::model::server::Server;
use mysql_ha_core::model::time::{Moment, Wall};
use mysql_ha_core::readiness::Ages;
use mysql_ha_core::report::health_checks::LoopSnapshot;

/// The state behind an agent's HTTP responses: the last control loop snapshot and later observations.
struct AgentFixture {
    last_cycle: Option<LoopSnapshot>,
    server: Server,
    history: Option<Vec<HistoryRecord>>,
    guard: Option<bool>,
    metrics: Metrics,
    now: Moment,
}

impl AgentFixture {
    /// Returns the state right after one control loop cycle.
    fn of(mut world: world::World) -> Self {
        let decision = world.step();
        let server = world.view.server.clone();
        let last_cycle = Some(LoopSnapshot {
            view: world.view,
            decision,
            at: world.now,
            cooldown: None,
        });
        Self {
            last_cycle,
            server,
            history: Some(Vec::new()),
            guard: Some(true),
            metrics: Metrics::default(),
            now: world.now,
        }
    }

    fn ask(&self, method: &str, target: &str) -> Response {
        // The fixture's records have no wall-clock times.
        let ages = Ages {
            now: Wall::default(),
            between: |_, _| None,
            fresh_within: Duration::ZERO,
        };
        let state = AgentState {
            last_cycle: self.last_cycle.as_ref(),
            server: &self.server,
            history: self.history.as_deref(),
            guard: self.guard,
            metrics: &self.metrics,
            ages: &ages,
            now: self.now,
        };
        route(&method.parse().unwrap(), &target.parse().unwrap(), &state)
    }

    fn code(&self, target: &str) -> u16 {
        self.ask("GET", target).status().as_u16()
    }
}

/// Returns the path of a tool, running `tests/servers` first if it is missing.
fn tool(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let path = root.join("target/servers/bin").join(name);
    if !path.exists() {
        let status = Command::new(root.join("tests/servers"))
            .arg("tools")
            .status()
            .expect("tests/servers can be started");
        assert!(
            status.success() && path.exists(),
            "tests/servers did not provide {name}"
        );
    }
    path
}
