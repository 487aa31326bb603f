//! Runs the example Rust application as a user would.

use std::path::Path;

use serde_json::json;
use support::manual_topology::{LIMIT, ensemble};
use support::{Cluster, Host, Program, Router, wait_for};

/// The example application and its router.
pub(crate) struct Example {
    program: Program,
    _router: Router,
}

impl Example {
    /// Creates the example's table and starts both processes. db1 must be the primary.
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        cluster
            .host("db1")
            .execute(&["CREATE TABLE app.visits (id BIGINT UNSIGNED PRIMARY KEY)"])
            .await;
        // The example hardcodes this address.
        let router = cluster.start_router(json!({"writes": "127.0.0.1:6446"}));
        let (example, hosts) = (
            support::built("examples/application").display().to_string(),
            ensemble(cluster),
        );
        let args = ["APP_PASSWORD=app-secret", &example, &hosts, &cluster.options.name];
        Self {
            program: cluster.start_program("application", Path::new("env"), &args),
            _router: router,
        }
    }

    /// Waits for more writes through both the library (even ids) and the router (odd ids).
    pub(crate) async fn wait_for_writes(&self, primary: &Host) {
        const ROWS: &str = "SELECT COUNT(IF(id % 2 = 0, 1, NULL)), COUNT(IF(id % 2 = 1, 1, NULL)) FROM app.visits";
        let before = primary.query::<(u64, u64)>(ROWS).await[0];
        wait_for("the packaged example keeps writing on both paths", LIMIT, async || {
            let now = primary.try_query::<(u64, u64)>(ROWS).await?[0];
            if now.0 >= before.0 + 5 && now.1 >= before.1 + 5 {
                return Ok(());
            }
            Err(format!("{now:?} rows after {before:?}; {}", self.program.log()))
        })
        .await;
    }
}
