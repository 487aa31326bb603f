//! The packaged example of an application in Rust, started as its reader would start it.

use std::path::{Path, PathBuf};

use serde_json::json;
use support::manual_topology::{LIMIT, ensemble};
use support::{Cluster, Host, Program, Router, wait_for};

/// It writes by the library, and by the router beside it.
pub(crate) struct Example {
    program: Program,
    _router: Router,
}

impl Example {
    /// Starts both, with what the example asks for; db1 is the primary.
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        cluster.host("db1").execute(&["CREATE TABLE app.visits (id BIGINT UNSIGNED PRIMARY KEY)"]).await;
        // The address that it knows.
        let router = cluster.start_router(json!({"writes": "127.0.0.1:6446"}));
        let (example, hosts) = (built().display().to_string(), ensemble(cluster));
        let words = ["APP_PASSWORD=app-secret", &example, &hosts, &cluster.options.name];
        Self { program: cluster.start_program("application", Path::new("env"), &words), _router: router }
    }

    /// Waits until it has written more in both ways: even numbers by the library, odd ones by the router.
    pub(crate) async fn goes_on(&self, primary: &Host) {
        const ROWS: &str = "SELECT COUNT(IF(id % 2 = 0, 1, NULL)), COUNT(IF(id % 2 = 1, 1, NULL)) FROM app.visits";
        let before = primary.query::<(u64, u64)>(ROWS).await[0];
        wait_for("the packaged example goes on in both ways", LIMIT, async || {
            let now = primary.try_query::<(u64, u64)>(ROWS).await?[0];
            if now.0 >= before.0 + 5 && now.1 >= before.1 + 5 {
                return Ok(());
            }
            Err(format!("{now:?} rows after {before:?}; {}", self.program.log()))
        })
        .await;
    }
}

/// Where cargo puts it beside the tests: it is built with all of them, but not with one alone.
fn built() -> PathBuf {
    let test = std::env::current_exe().expect("this program has a path");
    let folder = test.ancestors().nth(2).expect("tests lie in a folder below");
    let example = folder.join("examples/application");
    assert!(example.exists(), "{} is missing: cargo build --example application", example.display());
    example
}
