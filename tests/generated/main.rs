//! Suites that generate their cases and run them on real clusters. See `docs/internals/testing.md#generated-cases`.

mod drift;
mod erasure;
mod gray;
mod hosts;
mod operator;
mod procedures;
mod restore;
mod runner;
mod sweep;
mod switchover;
mod verify;

use serde_json::Value;
use support::{Host, ask};

/// Returns the status from the first agent that answers. That is cheaper than the subcommand.
async fn status(hosts: impl Iterator<Item = &Host>) -> Value {
    for host in hosts {
        if let Ok(Ok(status)) = ask(host, "/status")
            .await
            .map(|response| serde_json::from_str(&response.body))
        {
            return status;
        }
    }
    Value::Null
}

fn items<'a>(status: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    status[key].as_array().into_iter().flatten()
}
